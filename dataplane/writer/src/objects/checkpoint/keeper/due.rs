//! When something is due. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// The default minimum number of log bytes between two checkpoints.
pub const CHECKPOINT_BYTES: u64 = 64 << 20;

/// The log must also grow by this multiple of the last checkpoint's size.
const IMAGES: u64 = 4;

/// A checkpoint is due at the latest when the log has grown by its budget divided by this.
const BUDGET_PART: u64 = 8;

/// Records that hold up the candidate are sealed when the log has grown by its budget divided by
/// this.
const LATE_PART: u64 = 4;

/// The backoff after a failed checkpoint or snapshot.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The thresholds that trigger a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The minimum number of log bytes between two checkpoints.
    pub log_bytes_min: u64,
    /// The maximum time until a change is included in a checkpoint.
    pub age: Duration,
    /// The size limit of the WAL.
    pub wal_bytes_max: u64,
}

/// The activity since the last checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct Since {
    pub(super) log_bytes: u64,
    /// The size of the last checkpoint.
    pub(super) len_bytes: u64,
    pub(super) age: Duration,
    /// Some change is missing from the checkpoints or from the snapshots.
    pub(super) is_unsaved: bool,
    /// Purging the log or deleting an object is blocked until there is another checkpoint.
    pub(super) is_waited_for: bool,
}

impl Limits {
    pub(super) fn is_due(&self, since: &Since) -> bool {
        let bytes = self.log_bytes_min.max(IMAGES * since.len_bytes);
        let bytes = bytes.min(self.wal_bytes_max / BUDGET_PART);
        since.log_bytes >= bytes
            || (since.is_unsaved && since.age >= self.age)
            || since.is_waited_for
    }

    /// Returns whether the candidate holds back too much log, given the log bytes written since.
    pub(super) fn is_late(&self, log_bytes: u64) -> bool {
        log_bytes >= self.wal_bytes_max / LATE_PART
    }
}

/// Delays the next attempt after a failure, with exponential backoff.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    wait: Option<Duration>,
    until: Option<Instant>,
}

impl Backoff {
    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| until <= now)
    }

    pub(super) fn failed(&mut self, now: Instant) {
        let wait = self.wait.map_or(BACKOFF_MIN, |wait| (wait * 2).min(BACKOFF_MAX));
        (self.wait, self.until) = (Some(wait), Some(now + wait));
    }

    pub(super) fn succeeded(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const AGE: Duration = Duration::from_secs(600);
    const LIMITS: Limits =
        Limits { log_bytes_min: 64 * MIB, age: AGE, wal_bytes_max: 8 * 1024 * MIB };

    const QUIET: Since = Since {
        log_bytes: 0,
        len_bytes: 0,
        age: Duration::from_secs(1 << 20),
        is_unsaved: false,
        is_waited_for: false,
    };

    #[test]
    fn checkpoint_interval_scales_with_checkpoint_size() {
        for (len_bytes, due) in [(0, 64), (16 * MIB, 64), (17 * MIB, 68), (500 * MIB, 1024)] {
            let at = |log_bytes| LIMITS.is_due(&Since { log_bytes, len_bytes, ..QUIET });
            assert_eq!([at(due * MIB - 1), at(due * MIB)], [false, true], "{len_bytes}");
        }
        let small = Limits { wal_bytes_max: 80 * MIB, ..LIMITS };
        assert!(small.is_due(&Since { log_bytes: 10 * MIB, ..QUIET }), "an eighth of the budget");
    }

    #[test]
    fn age_triggers_checkpoint_only_after_a_change() {
        let at = |age, is_unsaved| LIMITS.is_due(&Since { age, is_unsaved, ..QUIET });
        assert_eq!([at(AGE, true), at(AGE - Duration::from_millis(1), true)], [true, false]);
        assert!(!at(AGE * 100, false));
        assert!(LIMITS.is_due(&Since { is_waited_for: true, age: Duration::ZERO, ..QUIET }));
    }

    #[test]
    fn retry_delay_doubles_until_success() {
        let (mut backoff, now) = (Backoff::default(), Instant::now());
        assert!(backoff.is_over(now));
        for wait in [500, 1_000, 2_000].map(Duration::from_millis) {
            backoff.failed(now);
            assert!(!backoff.is_over(now + wait - Duration::from_millis(1)));
            assert!(backoff.is_over(now + wait));
        }
        (0..20).for_each(|_| backoff.failed(now));
        assert!(backoff.is_over(now + BACKOFF_MAX));
        backoff.succeeded();
        assert!(backoff.is_over(now));
    }
}
