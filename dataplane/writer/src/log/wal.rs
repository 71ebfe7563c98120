//! The write-ahead log of one replica: Raft's entries, votes and marks, in one
//! order, on one disk.
//!
//! The way of an entry: [`Wal::append`] puts it into the live cache and the
//! queue; the WAL's thread, or the one that calls [`Wal::append_here`], takes
//! what is queued, builds one block, writes and syncs it, and then reports in
//! order. There is one block in flight and no
//! timer: what queues during a flush is the next block.
//!
//! ```text
//! wal/0000000000000000.wal   a segment; its name is the LSN of its first byte
//! wal/0000000004000000.wal   the next one, one segment size further
//! wal/spare-7.wal            zero-filled and synced ahead, or a segment that was purged: the next one
//! wal/spare-8.tmp            a spare that is still being filled
//! ```
//!
//! The LSN is the byte position in an endless log. Segments hold [`block`]s,
//! blocks hold [`frame`]s. All integers are little endian.
//!
//! - [`core`] decides: a step machine without I/O.
//! - [`driver`] carries out, on a thread of its own or as a task.
//! - [`recovery`] reads the log at the start and gives the verdict.
//! - [`log`] is what is readable: ids, the live cache and a sparse index.
//!
//! A purge is a mark in the log. Once that is flushed, segments before the next
//! entry are used again or removed.

pub mod block;
pub mod core;
pub mod driver;
pub mod files;
#[cfg(test)]
pub(crate) mod fixture;
pub mod frame;
mod handle;
mod log;
mod read;
pub mod recovery;
mod segment;

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub use driver::{Driver, Turn};
pub use handle::{LogState, Wal};
use pyramid_protocol::Priority;
pub use read::ReadError;
pub use recovery::{OpenError, Report};
pub(crate) use segment::is_used;
pub use segment::{DIR, create, create_after};

use crate::log::disk::Volume;

/// The name of a Raft entry: who led when it was made, and its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    /// Raft's term.
    pub term: u64,
    /// The place in the log. `u64::MAX` is none on disk and never an index.
    pub index: u64,
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.index)
    }
}

/// Whose directory it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster, drawn when it was bootstrapped.
    pub cluster_id: [u8; 16],
    /// The member of the cluster. `u64::MAX` is no node.
    pub node_id: u64,
    /// This volume.
    pub disk_id: [u8; 16],
    /// The log on it; seeds its checksums.
    pub wal_id: [u8; 16],
}

/// Told once: the request is durable, or the log has failed.
pub type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Whom this replica voted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vote {
    /// Raft's term.
    pub term: u64,
    /// The candidate. `u64::MAX` is none on disk and never a node.
    pub node_id: u64,
    /// Whether a majority granted it.
    pub committed: bool,
}

/// One Raft entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Its name.
    pub id: LogId,
    /// Opaque here.
    pub payload: Bytes,
}

/// Entries up to `upto` are gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Purged {
    /// The last one that is gone.
    pub upto: LogId,
    /// The index that must be applied before this replica serves: only then is
    /// every record at or below `upto` in a committed chunk.
    pub complete_at: u64,
}

/// Sizes and waits. Tests use small ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// Unit: bytes, a multiple of 4 KiB. Fixed for the life of a log.
    pub segment_bytes: u64,
    /// What is queued is cut into blocks of about this size; a larger frame
    /// goes alone. Unit: bytes.
    pub block_bytes_max: u64,
    /// The largest payload of an entry. A block with it must fit in a segment.
    /// Unit: bytes.
    pub entry_bytes_max: u64,
    /// The budget of the log on its volume, with its spare files. Unit: bytes.
    pub wal_bytes_max: u64,
    /// Payloads kept in memory for readers; what is not flushed is kept beyond
    /// it. Unit: bytes.
    pub cache_bytes_max: u64,
    /// How long a data block stays the last one before an idle block follows.
    pub idle_after: Duration,
    /// Zero-filled segments kept ready.
    pub spares_min: usize,
}

impl Config {
    /// The sizes of the format, for a given budget and cache.
    #[must_use]
    pub const fn new(wal_bytes_max: u64, cache_bytes_max: u64) -> Self {
        Self {
            segment_bytes: 64 << 20,
            block_bytes_max: 1 << 20,
            entry_bytes_max: 8 << 20,
            wal_bytes_max,
            cache_bytes_max,
            idle_after: Duration::from_millis(2),
            spares_min: 2,
        }
    }
}

impl Config {
    /// # Panics
    ///
    /// If the largest block does not fit in a segment, or blocks do not fill
    /// one.
    fn check(&self) {
        let frames = self.block_bytes_max.max(self.entry_bytes_max + 32);
        // Besides a head of 168 bytes and a commit mark of 48.
        let largest = block::block_len(frames + 216);
        let segment_bytes = self.segment_bytes;
        assert!(
            largest <= segment_bytes && segment_bytes.is_multiple_of(block::ALIGN_LSN),
            "a block of {largest} bytes in a segment of {segment_bytes}"
        );
    }

    /// What a new log needs on its volume: a file to write to, and the spare ones. With less it refuses
    /// appends. Unit: bytes.
    #[must_use]
    pub fn new_log_bytes(&self) -> u64 {
        let files = u64::try_from(1 + self.spares_min).unwrap_or(u64::MAX);
        files.min(self.files_max()) * self.segment_bytes
    }

    /// Files that the budget allows, with the spare ones: at least one to write to and one to continue in.
    fn files_max(&self) -> u64 {
        (self.wal_bytes_max / self.segment_bytes).max(2)
    }

    /// Spare files that appends leave when no more can be made: for entries that free space, and for
    /// chunks and checkpoints that find no room on the same volume. Appends need two files themselves.
    fn spares_reserved(&self) -> u64 {
        u64::from(self.spares_min > 1 && self.files_max() > 2)
    }

    /// The part of the budget that appends may use. Unit: bytes.
    fn append_bytes_max(&self) -> u64 {
        let files = self.files_max() - self.spares_reserved();
        self.wal_bytes_max.min(files * self.segment_bytes)
    }
}

/// The default budget of the log, whatever the volume. Unit: bytes.
pub const WAL_BYTES_MAX: u64 = 32 << 30;

/// The budget of a log on a volume, if none was chosen. Unit: bytes.
#[must_use]
pub fn default_bytes_max(volume: Option<Volume>) -> u64 {
    volume.map_or(WAL_BYTES_MAX, |volume| (volume.total_bytes / 10 * 6).min(WAL_BYTES_MAX))
}

/// Segments beyond the budget, for entries that cannot be refused, such as those of an election.
pub const RESERVE_SEGMENTS: u64 = 4;

/// What a checkpoint knows of the log: what it holds need not be read again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    /// The last entry that is in the checkpoint.
    pub covers: LogId,
    /// The log was flushed up to here when the checkpoint was written. Unit: bytes of log.
    pub flushed_lsn: u64,
    /// Where terms began in the log then, rising in index.
    pub terms: Vec<LogId>,
}

/// What a log held when it was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opened {
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last commit mark; never beyond the last entry.
    pub committed: Option<LogId>,
    /// What is gone.
    pub purged: Option<Purged>,
    /// The last entry, or what was purged last if no entry is left.
    pub last: Option<LogId>,
    /// The first entry that can be read, if there is one.
    pub first_index: Option<u64>,
    /// The last index held at the first open since this volume was last
    /// compared with the bucket; `None` if the log was empty then.
    pub opened_at: Option<u64>,
    /// What the scan found, for the operator's log.
    pub report: Report,
}

/// Why a request was not taken. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The entries do not continue the log. The caller is wrong about it.
    #[error("entry {got} does not follow, the log continues at {expected}")]
    Gap {
        /// The index that the log takes next.
        expected: u64,
        /// The index that was to be appended.
        got: u64,
    },

    /// The entry can never be stored.
    #[error("entry {index} has {len_bytes} bytes, at most {len_bytes_max} fit")]
    TooLarge {
        /// Its place.
        index: u64,
        /// Its payload. Unit: bytes.
        len_bytes: u64,
        /// Unit: bytes.
        len_bytes_max: u64,
    },

    /// The cut would remove an entry that is committed: a broken invariant of
    /// Raft. The replica must stop.
    #[error("cutting the log after {after:?} would remove committed entries up to {committed}")]
    CutsCommitted {
        /// Where the cut was to be.
        after: Option<LogId>,
        /// The commit mark.
        committed: LogId,
    },

    /// The vote is older than the last one: a broken invariant of Raft. The
    /// replica must stop.
    #[error("vote of term {term} after one of term {last_term}")]
    VoteWentBack {
        /// The new one.
        term: u64,
        /// The last one.
        last_term: u64,
    },

    /// The log has stopped, see [`Wal::fatal`].
    #[error("the log has stopped")]
    Stopped,
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(io::ErrorKind::InvalidInput, error)
    }
}

/// Why the log stopped for good. Nothing after it is acknowledged; only a new
/// start, which scans the log, can go on.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Fatal {
    /// The disk refused. What was written last is unknown.
    #[error("{action} {path}")]
    Io {
        /// What was tried, as a verb.
        action: &'static str,
        /// The file or directory.
        path: String,
        /// What the operating system said.
        source: Arc<io::Error>,
    },

    /// The budget and its reserve are used up. Raise the budget.
    #[error(
        "the log needs another segment, but its budget of {wal_bytes_max} bytes and the reserve \
         are used up; raise the WAL budget"
    )]
    BudgetUsedUp {
        /// Unit: bytes.
        wal_bytes_max: u64,
    },
}

impl From<Fatal> for io::Error {
    fn from(fatal: Fatal) -> Self {
        let kind = match &fatal {
            Fatal::Io { source, .. } => source.kind(),
            Fatal::BudgetUsedUp { .. } => io::ErrorKind::QuotaExceeded,
        };
        Self::new(kind, fatal)
    }
}

// How much of its budget the log uses, and what follows for appends and for background work.

/// Appends are refused above this share of the budget. Unit: percent.
const REFUSE_PERCENT: u64 = 90;

/// Chunks are sealed sooner above this share of the budget. Unit: percent.
const PRESSURE_PERCENT: u64 = 70;

/// Chunks and snapshots are made with the priority of appends above this share of the budget. Unit: percent.
const CATCH_UP_PERCENT: u64 = 50;

/// How much of the budget is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// Unit: bytes of log, and of the live index where it was added.
    pub used_bytes: u64,
    /// The part of the budget that appends may use. Unit: bytes.
    pub max_bytes: u64,
    /// The disk had no room for a segment made ahead.
    pub is_short_of_room: bool,
}

impl Usage {
    /// The same with what is kept in memory because of the log. It counts twice: in the budget of the
    /// log, and in one of its own, whichever is used more.
    #[must_use]
    pub fn with(self, memory_bytes: usize, memory_bytes_max: u64) -> Self {
        let memory_bytes = u64::try_from(memory_bytes).unwrap_or(u64::MAX);
        let share = u128::from(memory_bytes) * u128::from(self.max_bytes);
        let share = u64::try_from(share / u128::from(memory_bytes_max.max(1))).unwrap_or(u64::MAX);
        Self { used_bytes: self.used_bytes.saturating_add(memory_bytes).max(share), ..self }
    }

    /// Whether to seal sooner and to slow down.
    #[must_use]
    pub fn is_under_pressure(&self) -> bool {
        self.is_short_of_room || self.is_above(PRESSURE_PERCENT)
    }

    /// Whether appends must be refused, retryably. Commands that free space go
    /// on, from a reserve.
    #[must_use]
    pub fn refuses_appends(&self) -> bool {
        self.is_short_of_room || self.is_above(REFUSE_PERCENT)
    }

    /// The priority of chunks and snapshots, without which the log gets no shorter. Usually they wait for
    /// appends. A log that fills up shows that they do not keep up then.
    #[must_use]
    pub fn background_priority(&self) -> Priority {
        if self.is_short_of_room || self.is_above(CATCH_UP_PERCENT) {
            Priority::Normal
        } else {
            Priority::Low
        }
    }

    /// How much of what is usually let in should be let in, so that the log fills slower and
    /// slower between pressure and refusal. Unit: per mille.
    #[must_use]
    pub fn admitted_permille(&self) -> u32 {
        let used = u128::from(self.used_bytes) * 1000 / u128::from(self.max_bytes.max(1));
        let (pressure, refuse) =
            (u128::from(PRESSURE_PERCENT) * 10, u128::from(REFUSE_PERCENT) * 10);
        let left = refuse.saturating_sub(used).min(refuse - pressure);
        u32::try_from(left * 1000 / (refuse - pressure)).unwrap_or(0)
    }

    fn is_above(&self, percent: u64) -> bool {
        u128::from(self.used_bytes) * 100 > u128::from(self.max_bytes) * u128::from(percent)
    }
}

/// What the log may take before it needs a file that is not there yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// Unit: bytes.
    pub bytes: u64,
    /// The same for appends, which leave a spare file if it may be the last one. Unit: bytes.
    pub append_bytes: u64,
    /// How much of it appends leave, for what frees space and for the next start. Unit: bytes.
    pub kept_bytes: u64,
    /// There will be no other file for now: the disk is full, or the budget is used up.
    pub is_last: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_that_is_used_more_counts() {
        let log = Usage { used_bytes: 100, max_bytes: 1_000, is_short_of_room: false };
        let used = [0, 5, 45, 50].map(|memory_bytes| log.with(memory_bytes, 50).used_bytes);
        assert_eq!(used, [100, 105, 900, 1_000]);
    }

    #[test]
    fn background_work_has_the_priority_of_appends_before_they_are_slowed_down() {
        let of = |used_bytes| Usage { used_bytes, max_bytes: 1_000, is_short_of_room: false };
        assert_eq!([0, 500].map(|used| of(used).background_priority()), [Priority::Low; 2]);
        assert_eq!([501, 2_000].map(|used| of(used).background_priority()), [Priority::Normal; 2]);
        assert!(!of(501).is_under_pressure());
        let short_of_room = Usage { is_short_of_room: true, ..of(0) };
        assert_eq!(short_of_room.background_priority(), Priority::Normal);
    }

    #[test]
    fn less_and_less_is_admitted_between_pressure_and_refusal() {
        let permille = [0, 699, 700, 705, 800, 899, 900, 901, 2_000].map(|used_bytes| {
            Usage { used_bytes, max_bytes: 1_000, is_short_of_room: false }.admitted_permille()
        });
        assert_eq!(permille, [1_000, 1_000, 1_000, 975, 500, 5, 0, 0, 0]);
    }
}
