//! How long the log takes to sync, which decides whether a leader's disk is slow.

use std::time::Duration;

use tokio::time::Instant;

/// The largest share of the average that one flush replaces.
const WEIGHT_MAX: f64 = 0.25;

/// A flush has [`WEIGHT_MAX`] if it completes at least this long after the previous one.
const FULL_WEIGHT_AFTER: Duration = Duration::from_millis(200);

/// The moving average of the time from an append to its flush.
///
/// A flush is weighted by the time since the previous one. Counted equally, the many fast flushes
/// between two stalls of a throttled volume would hide the stalls.
#[derive(Debug, Default)]
pub(super) struct FlushTime {
    average: Duration,
    last_flush_at: Option<Instant>,
}

impl FlushTime {
    /// Adds a flush that has just completed.
    pub(super) fn record(&mut self, appended_at: Instant, now: Instant) {
        let gap = now - self.last_flush_at.replace(now).unwrap_or(appended_at);
        let weight = WEIGHT_MAX * gap.div_duration_f64(FULL_WEIGHT_AFTER).min(1.0);
        self.average = self.average.mul_f64(1.0 - weight) + (now - appended_at).mul_f64(weight);
    }

    pub(super) fn average(&self) -> Duration {
        self.average
    }
}
