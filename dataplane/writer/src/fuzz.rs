//! Fuzz targets for the decoders of untrusted input. Each one panics if it finds a bug.
//!
//! `make fuzz` searches for such input. The test in this module replays `tests/corpus` as a
//! regression test.

use bytes::BufMut;
use prost::Message;
use pyramid_protocol::checksum::crc32c;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_state::fuzz::check_image;
use pyramid_wal::disk::Disk;
use pyramid_wal::disk::sim::SimDisk;
use sha2::{Digest, Sha256};

use crate::log::data_dir::{decode_identity, encode_identity};
use crate::objects::checkpoint;

/// A fuzz target, which accepts any bytes and panics if they expose a bug.
pub type FuzzTarget = fn(&[u8]);

/// The fuzz targets of this crate, with the names of their corpus directories.
pub const TARGETS: [(&str, FuzzTarget); 2] = [("checkpoint", checkpoint), ("identity", identity)];

/// Fuzzes the identity file of a data directory, with a valid checksum.
fn identity(bytes: &[u8]) {
    let file = [bytes, &crc32c(bytes).to_le_bytes()].concat();
    if let Ok(identity) = decode_identity(&file) {
        assert_eq!(encode_identity(&identity), file);
    }
}

const CLUSTER: [u8; 16] = [7; 16];

/// Fuzzes checkpoint bodies under a valid header and hash. An accepted one must be usable.
fn checkpoint(bytes: &[u8]) {
    let applied = stored::Checkpoint::decode(bytes)
        .ok()
        .and_then(|body| body.state);
    let (term, index) = applied.map_or((1, 1), |state| (state.applied_term, state.applied_index));
    let mut file = Vec::new();
    file.put_slice(b"PYRCKPT1");
    file.put_u64_le(1);
    file.put_slice(&CLUSTER);
    file.put_u64_le(term);
    file.put_u64_le(index);
    file.put_u64_le(4096);
    file.put_u64_le(u64::MAX);
    file.put_u64_le(u64::try_from(bytes.len()).expect("an input is short"));
    file.put_slice(bytes);
    let hash = Sha256::digest(&file);
    file.put_slice(&hash);
    let disk = SimDisk::new();
    disk.create_dir("checkpoint").expect("the disk is empty");
    let created = disk.create(&format!("checkpoint/{index:016x}.ckpt"));
    created
        .and_then(|created| created.write_at(&file, 0))
        .expect("the disk has space");
    let found = match checkpoint::find(&disk, &CLUSTER) {
        Err(checkpoint::Error::Unsupported { .. }) => return,
        found => found.expect("the disk does not fail"),
    };
    if let Some(found) = found.newest {
        check_image(found.image);
    }
}

pyramid_protocol::fuzz_corpus_test!();
