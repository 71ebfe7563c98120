//! How long the log takes to sync, which decides whether a leader's disk is slow.

use std::time::Duration;

use tokio::time::Instant;

/// The largest share of the average that one flush replaces.
const WEIGHT_MAX: f64 = 0.25;

/// A flush that takes this long is slow. One that completes this long after the previous one has
/// [`WEIGHT_MAX`].
pub(crate) const SLOW_FLUSH_MIN: Duration = Duration::from_millis(200);

/// The moving average of the time from an append to its flush.
///
/// A flush is weighted by the time since the previous one. Counted equally, the many fast flushes
/// between two stalls of a throttled volume would hide the stalls.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FlushTime {
    average: Duration,
    last_flush_at: Option<Instant>,
    last_slow_flush_at: Option<Instant>,
}

impl FlushTime {
    /// Adds a flush that has just completed.
    pub(super) fn record(&mut self, appended_at: Instant, now: Instant) {
        let took = now - appended_at;
        let gap = now - self.last_flush_at.replace(now).unwrap_or(appended_at);
        let weight = WEIGHT_MAX * gap.div_duration_f64(SLOW_FLUSH_MIN).min(1.0);
        self.average = self.average.mul_f64(1.0 - weight) + took.mul_f64(weight);
        if took >= SLOW_FLUSH_MIN {
            self.last_slow_flush_at = Some(now);
        }
    }

    pub(crate) fn average(&self) -> Duration {
        self.average
    }

    /// Returns whether a slow flush has completed after `since`.
    pub(crate) fn was_slow_after(&self, since: Instant) -> bool {
        self.last_slow_flush_at.is_some_and(|at| at > since)
    }
}
