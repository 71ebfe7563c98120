//! Tests through the public interface of the Writer.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    reason = "tests fail loudly and print their counts"
)]

mod admin;
mod allocations;
mod append;
mod attach;
mod audit;
mod authorization;
mod capacity;
mod chunk_rate;
mod compression;
mod conditions;
mod cursors;
mod erase;
mod eraser;
mod flushes;
mod golden;
mod harness;
mod history;
#[cfg(target_os = "linux")]
mod hostile;
mod lag;
mod limits;
mod machine;
mod ops;
mod outboxes;
mod ownership;
mod positions;
mod process;
mod producers;
mod read;
mod recover;
mod replicas;
mod retention;
mod shipping;
mod skips;
mod store;
mod suffixes;
mod tenants;
mod turns;
mod wrong_reads;

/// Prints a test's statistics to standard error, bypassing the output capture.
fn print_stats(text: &str) {
    use std::io::Write;

    // A closed standard error cannot be reported anywhere.
    drop(writeln!(std::io::stderr(), "{text}"));
}
