//! The values, configuration and errors that all parts of the write-ahead log share.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::LogId;
use pyramid_runtime::{Entropy, Priority};

use crate::disk::Volume;

/// Identifies a replica, its volume and its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalIdentity {
    /// The cluster id, which is chosen at bootstrap.
    pub cluster_id: [u8; 16],
    /// The Raft node id. `u64::MAX` is reserved.
    pub node_id: u64,
    /// The id of the volume.
    pub disk_id: [u8; 16],
    /// The id of the log, which seeds its checksums.
    pub wal_id: [u8; 16],
}

impl WalIdentity {
    /// Generates the identity of a new volume and log.
    #[must_use]
    pub fn generate(cluster_id: [u8; 16], node_id: u64, entropy: &dyn Entropy) -> Self {
        let mut disk_id = [0; 16];
        let mut wal_id = [0; 16];
        entropy.fill(&mut disk_id);
        entropy.fill(&mut wal_id);
        Self {
            cluster_id,
            node_id,
            disk_id,
            wal_id,
        }
    }
}

/// A callback that is called once, when the request is durable or the log has failed.
pub type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The vote that this replica has cast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The term of the vote.
    pub term: u64,
    /// The candidate. `u64::MAX` is reserved to encode "none" on disk.
    pub node_id: u64,
    /// Whether a majority has granted the vote.
    pub committed: bool,
}

/// One Raft entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The term and index of the entry.
    pub id: LogId,
    /// The encoded entry, which is opaque to the WAL.
    pub payload: Bytes,
}

impl LogEntry {
    pub(super) fn payload_bytes(&self) -> u64 {
        self.payload.len() as u64
    }
}

/// A mark that records that the entries up to `upto` are purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PurgeMark {
    /// The last purged entry.
    pub upto: LogId,
    /// The index that must be applied before this replica may serve. Only then is every record at
    /// or below `upto` in a committed chunk.
    pub complete_at: u64,
}

/// The sizes and delays of a log. Tests use small values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// The segment size, a multiple of 4 KiB. It cannot be changed for an existing log.
    pub segment_bytes: u64,
    /// The target size of a block. A larger frame gets a block of its own.
    pub block_bytes_max: u64,
    /// The maximum payload size of an entry. A block with such an entry must fit in a segment.
    pub entry_bytes_max: u64,
    /// The disk budget of the log, including spare segments.
    pub wal_bytes_max: u64,
    /// The memory of the entry cache, of which the positions of older entries may take half.
    /// Unflushed entries stay cached even beyond this limit.
    pub cache_bytes_max: u64,
    /// The time from the end of a data block's sync to the idle block that confirms it. An append
    /// that arrives while an idle block is written waits for two syncs, so this must exceed the
    /// pauses of a busy producer.
    pub idle_after: Duration,
    /// The number of spare segments to keep ready.
    pub spares_min: usize,
}

impl Config {
    /// Returns the production configuration for the given budget and cache size.
    #[must_use]
    pub const fn new(wal_bytes_max: u64, cache_bytes_max: u64) -> Self {
        Self {
            segment_bytes: 64 << 20,
            block_bytes_max: 1 << 20,
            entry_bytes_max: 8 << 20,
            wal_bytes_max,
            cache_bytes_max,
            idle_after: Duration::from_millis(100),
            spares_min: 2,
        }
    }

    /// Returns the disk space that a new log needs for its first segment and its spares. With less
    /// space, the log refuses appends.
    #[must_use]
    pub fn new_log_bytes(&self) -> u64 {
        let files = u64::try_from(1 + self.spares_min).unwrap_or(u64::MAX);
        files.min(self.files_max()) * self.segment_bytes
    }

    /// Returns the number of files, including spares, that the budget allows. The minimum is two:
    /// the current segment and the next.
    pub(super) fn files_max(&self) -> u64 {
        (self.wal_bytes_max / self.segment_bytes).max(2)
    }

    /// Returns the number of spares that appends must leave unused when no more can be created.
    /// They are reserved for entries that free space, and for chunks and checkpoints on the same
    /// volume. Appends need at least two files themselves.
    pub(super) fn spares_reserved(&self) -> u64 {
        u64::from(self.spares_min > 1 && self.files_max() > 2)
    }

    /// Returns the part of the budget that appends may use.
    pub(super) fn append_bytes_max(&self) -> u64 {
        let files = self.files_max() - self.spares_reserved();
        self.wal_bytes_max.min(files * self.segment_bytes)
    }
}

/// The upper limit of the default budget.
pub const WAL_BYTES_MAX: u64 = 32 << 30;

/// Returns the default budget of a log on `volume`.
#[must_use]
pub fn default_bytes_max(volume: Option<Volume>) -> u64 {
    volume.map_or(WAL_BYTES_MAX, |volume| {
        (volume.total_bytes / 10 * 6).min(WAL_BYTES_MAX)
    })
}

/// The number of segments allowed beyond the budget for entries that cannot be refused, such as
/// those of an election.
pub const RESERVE_SEGMENTS: u64 = 4;

/// The log state recorded in a checkpoint, which lets recovery skip the covered entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointBase {
    /// The last entry that the checkpoint covers.
    pub covers: LogId,
    /// The LSN up to which the log was flushed when the checkpoint was written.
    pub flushed_lsn: u64,
    /// The first entry of each term at that time, in ascending order.
    pub terms: Vec<LogId>,
}

/// The reason why a request was rejected. The log is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The entries are not contiguous with the log, which is a bug in the caller.
    #[error("entry {actual} is not contiguous; expected index {expected}")]
    Gap { expected: u64, actual: u64 },

    /// The entry exceeds the maximum payload size.
    #[error("entry {index} has {len_bytes} bytes; the limit is {len_bytes_max}")]
    TooLarge {
        index: u64,
        len_bytes: u64,
        len_bytes_max: u64,
    },

    /// The truncation would remove committed entries. This violates a Raft invariant, and the
    /// replica must stop.
    #[error("truncating the log after {after:?} would remove committed entries up to {committed}")]
    TruncatesCommitted {
        after: Option<LogId>,
        committed: LogId,
    },

    /// The vote is older than the last one. This violates a Raft invariant, and the replica must
    /// stop.
    #[error("the vote for term {term} is older than the last vote, for term {last_term}")]
    StaleVote { term: u64, last_term: u64 },

    /// The log has stopped. See [`Wal::fatal`](super::Wal::fatal).
    #[error("the write-ahead log has stopped")]
    Stopped,
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(io::ErrorKind::InvalidInput, error)
    }
}

/// An error that stops the log permanently. No further writes are acknowledged until a restart has
/// scanned the log.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FatalError {
    /// A disk operation failed, and the result of the last write is unknown.
    #[error("{action} {path}")]
    Io {
        action: &'static str,
        path: String,
        source: Arc<io::Error>,
    },

    /// Both the budget and its reserve are exhausted.
    #[error(
        "the log needs another segment, but its budget of {wal_bytes_max} bytes and the reserve \
         are exhausted; raise the WAL budget"
    )]
    BudgetExhausted { wal_bytes_max: u64 },
}

impl From<FatalError> for io::Error {
    fn from(fatal: FatalError) -> Self {
        let kind = match &fatal {
            FatalError::Io { source, .. } => source.kind(),
            FatalError::BudgetExhausted { .. } => io::ErrorKind::QuotaExceeded,
        };
        Self::new(kind, fatal)
    }
}

/// Appends are refused above this percentage of the budget.
const REFUSE_PERCENT: u64 = 90;

/// Chunks are sealed early above this percentage of the budget.
const PRESSURE_PERCENT: u64 = 70;

/// Chunks and snapshots are built at the priority of appends above this percentage of the budget.
const CATCH_UP_PERCENT: u64 = 50;

/// The usage of the log's budget, which drives throttling and background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalUsage {
    /// The size of the log, plus the live index if [`WalUsage::with_memory`] has added it.
    pub used_bytes: u64,
    /// The part of the budget that appends may use.
    pub max_bytes: u64,
    /// Whether the disk was full when the log last created a spare or wrote a block.
    pub is_disk_full: bool,
    /// Whether the budget was lowered, and the log has not shrunk to it yet. Such a log is under
    /// pressure, but not over its budget.
    pub is_lowered: bool,
}

impl WalUsage {
    /// Adds memory whose size depends on the log. The memory is charged to both the log's budget
    /// and its own limit, and the higher utilization applies.
    #[must_use]
    pub fn with_memory(self, memory_bytes: usize, memory_bytes_max: u64) -> Self {
        let memory_bytes = u64::try_from(memory_bytes).unwrap_or(u64::MAX);
        let share = u128::from(memory_bytes) * u128::from(self.max_bytes);
        let share = u64::try_from(share / u128::from(memory_bytes_max.max(1))).unwrap_or(u64::MAX);
        Self {
            used_bytes: self.used_bytes.saturating_add(memory_bytes).max(share),
            ..self
        }
    }

    /// Returns whether to seal chunks early and throttle appends.
    #[must_use]
    pub fn is_under_pressure(&self) -> bool {
        self.is_disk_full || self.is_above(PRESSURE_PERCENT)
    }

    /// Returns whether appends must get a retryable refusal. Commands that free space continue to
    /// be accepted from a reserve.
    #[must_use]
    pub fn refuses_appends(&self) -> bool {
        self.is_disk_full || self.is_over_budget()
    }

    /// Returns whether appends have used all that they may of the budget.
    #[must_use]
    pub fn is_over_budget(&self) -> bool {
        !self.is_lowered && self.is_above(REFUSE_PERCENT)
    }

    /// Returns the priority for building chunks and snapshots, which are needed to purge the log.
    /// They normally yield to appends, until a filling log shows that they are falling behind.
    #[must_use]
    pub fn background_priority(&self) -> Priority {
        if self.is_disk_full || self.is_half_full() {
            Priority::Normal
        } else {
            Priority::Low
        }
    }

    /// Returns whether the log has used more than half of its budget.
    #[must_use]
    pub fn is_half_full(&self) -> bool {
        self.is_above(CATCH_UP_PERCENT)
    }

    /// Returns how much the log can grow before appends are refused.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        (self.max_bytes / 100 * REFUSE_PERCENT).saturating_sub(self.used_bytes)
    }

    /// Returns a key that orders usages from the emptiest to the fullest.
    #[must_use]
    pub fn fullness(&self) -> impl Ord + use<> {
        let permille = u128::from(self.used_bytes) * 1000 / u128::from(self.max_bytes.max(1));
        (self.is_disk_full, self.is_over_budget(), permille)
    }

    fn is_above(&self, percent: u64) -> bool {
        u128::from(self.used_bytes) * 100 > u128::from(self.max_bytes) * u128::from(percent)
    }
}

/// The space that the log can use before it needs another file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AvailableSpace {
    /// The free space in the existing files.
    pub bytes: u64,
    /// The free space for appends, which must leave one spare if no more can be created.
    pub append_bytes: u64,
    /// The part of the space that is reserved for entries that free space, and for the next
    /// startup.
    pub reserve_bytes: u64,
    /// Whether no further file can be created, because the disk is full or the budget is exhausted.
    pub is_exhausted: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_utilization_of_the_two_budgets_applies() {
        let log = WalUsage {
            used_bytes: 100,
            max_bytes: 1_000,
            is_disk_full: false,
            is_lowered: false,
        };
        let used = [0, 5, 45, 50].map(|memory_bytes| log.with_memory(memory_bytes, 50).used_bytes);
        assert_eq!(used, [100, 105, 900, 1_000]);
    }

    #[test]
    fn lowered_budget_hides_no_full_log() {
        let full = WalUsage {
            used_bytes: 91,
            max_bytes: 100,
            is_disk_full: false,
            is_lowered: false,
        };
        let lowered = WalUsage {
            max_bytes: 10,
            is_lowered: true,
            ..full
        };
        assert!(lowered.is_under_pressure() && !lowered.refuses_appends());
        assert!(full.fullness() > lowered.fullness());
    }

    #[test]
    fn background_priority_rises_before_appends_are_throttled() {
        let usage = |used_bytes| WalUsage {
            used_bytes,
            max_bytes: 1_000,
            is_disk_full: false,
            is_lowered: false,
        };
        assert_eq!(
            [0, 500].map(|used| usage(used).background_priority()),
            [Priority::Low; 2]
        );
        assert_eq!(
            [501, 2_000].map(|used| usage(used).background_priority()),
            [Priority::Normal; 2]
        );
        assert!(!usage(501).is_under_pressure());
        let disk_full = WalUsage {
            is_disk_full: true,
            ..usage(0)
        };
        assert_eq!(disk_full.background_priority(), Priority::Normal);
    }
}
