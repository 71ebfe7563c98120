//! The write-ahead log of one replica: Raft entries, votes and marks, in a single sequence on one
//! disk.
//!
//! [`Wal::append`] adds an entry to the cache and the queue. The WAL thread, or the caller itself
//! for [`WriteThread::Caller`], drains the queue into one block, writes and syncs it, and runs the
//! callbacks in order. One block is in flight at a time, and no timer is used: requests that
//! arrive during a flush form the next block.
//!
//! ```text
//! wal/0000000000000000.wal   a segment, named after the LSN of its first byte
//! wal/0000000004000000.wal   the next segment
//! wal/spare-7.wal            a future segment: filled or allocated, or recycled after a purge
//! wal/spare-8.tmp            a spare that is still being filled
//! ```
//!
//! The log sequence number (LSN) is the byte position in the unbounded log. Segments contain
//! `block`s, and blocks contain `frame`s. All integers are little endian.
//!
//! - `core` is a state machine without I/O that decides what to write.
//! - `files` decides when segments are created, recycled and removed.
//! - `scrub` tracks which files may still hold entries that must be erased.
//! - `driver` performs the I/O, on a thread or as a task.
//! - `recovery` scans and validates the log at startup.
//! - `log` tracks the readable entries, with a cache and a sparse index.
//! - `read` reads and verifies whole blocks, and `partial` reads parts of one entry.
//! - [`disk`] is the file system, or a simulation of it that can lose power.
//!
//! A purge is recorded as a mark in the log. Once the mark is flushed, the segments before the
//! first remaining entry are recycled or removed.

mod block;
mod core;
pub mod disk;
mod driver;
mod files;
#[cfg(feature = "testing")]
pub mod fixture;
mod frame;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod handle;
mod log;
mod partial;
mod read;
mod recovery;
mod scrub;
mod segment;
mod types;

pub use driver::{TurnOutcome, WalDriver};
pub use handle::{InitialState, LogState, Wal, WriteThread};
pub use partial::PartialEntry;
pub use read::ReadError;
pub use recovery::{OpenError, ScanReport};
pub use segment::{DIR, create, create_after, is_used};
pub use types::{
    AvailableSpace, Callback, CheckpointBase, Config, Error, FatalError, LogEntry, PurgeMark,
    RESERVE_SEGMENTS, Vote, WAL_BYTES_MAX, WalIdentity, WalUsage, default_bytes_max,
};
