//! Decoders that see foreign bytes, as functions that break if the bytes can break them.
//!
//! `make fuzz` looks for such bytes. The test here runs each function over what is kept in
//! `tests/corpus`, so that what was found stays found.

mod applied;
mod log;

use crate::log::data_dir::Identity;

/// Takes any bytes. Panics if they break something.
pub type Target = fn(&[u8]);

/// All of this crate, by the names of their folders.
pub const TARGETS: [(&str, Target); 5] = [
    ("entry", applied::entry),
    ("checkpoint", applied::checkpoint),
    ("wal", log::written),
    ("frames", log::frames),
    ("identity", identity),
];

/// The file that says whose a directory is, with a right checksum.
fn identity(bytes: &[u8]) {
    let file = [bytes, &crc32c::crc32c(bytes).to_le_bytes()].concat();
    if let Ok(identity) = Identity::decode(&file) {
        assert_eq!(identity.encode(), file);
    }
}

pyramid_protocol::fuzz_corpus_test!();
