//! Tests through the public interface of the Writer.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    reason = "tests fail loudly and print their counts"
)]

mod admin;
mod append;
mod attach;
mod bucket;
mod harness;
mod hostile;
mod limits;
mod machine;
mod ops;
mod process;
mod read;
mod recover;
mod retention;
mod rights;
mod shipping;
mod wal;

/// Tells what a test has counted, also when it passes.
fn tell(text: &str) {
    use std::io::Write;

    // There is nobody to tell that standard error is closed.
    drop(writeln!(std::io::stderr(), "{text}"));
}
