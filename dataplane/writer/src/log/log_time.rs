//! The leader's two clocks. The appender stamps every entry with both.
//!
//! Log time is the timestamp of records. It follows the wall clock but never goes backwards. If it
//! is ahead, because the wall clock was once wrong, it runs at half speed until the wall clock
//! catches up.
//!
//! Running time measures the age of records, of objects awaiting deletion, and of idle producers.
//! It resumes from the newest log entry and advances with the monotonic clock only. It therefore
//! pauses while no replica leads, and a jump of the wall clock cannot expire anything.

use std::time::Duration;

use pyramid_runtime::millis;
use tokio::time::Instant;

/// The minimum time between two comparisons of log time with the wall clock.
const RESYNC_INTERVAL: Duration = Duration::from_secs(600);

/// Differences between log time and the wall clock are logged above this threshold.
const SKEW_LOG_THRESHOLD: Duration = Duration::from_secs(60);

/// The leader's source of log time and running time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogTime {
    /// The instant at which the three values below were sampled.
    sampled_at: Instant,
    log_ms: u64,
    wall_ms: u64,
    running_ms: u64,
}

impl LogTime {
    /// Starts the clocks for a new term from the times of the newest applied entry.
    #[must_use]
    pub fn start(log_ms: u64, running_ms: u64, wall_ms: u64, now: Instant) -> Self {
        // The wall clock is always ahead after downtime, so this is not a warning.
        if log_ms > 0 && is_far_ahead(wall_ms, log_ms) {
            tracing::info!(wall_ms, log_ms, "advancing log time to the wall clock");
        }
        warn_if_ahead(log_ms, wall_ms);
        Self {
            sampled_at: now,
            log_ms: log_ms.max(wall_ms),
            wall_ms,
            running_ms,
        }
    }

    /// Returns the log time in milliseconds since the Unix epoch.
    #[must_use]
    pub fn log_ms(&self, now: Instant) -> u64 {
        let elapsed_ms = self.elapsed_ms(now);
        let at_half_speed = self.log_ms.saturating_add(elapsed_ms / 2);
        at_half_speed.max(self.wall_ms.saturating_add(elapsed_ms))
    }

    /// Returns the running time in milliseconds.
    #[must_use]
    pub fn running_ms(&self, now: Instant) -> u64 {
        self.running_ms.saturating_add(self.elapsed_ms(now))
    }

    /// Resynchronizes log time with the wall clock if that is due.
    #[must_use]
    pub fn resync(self, now: Instant, wall_ms: impl FnOnce() -> u64) -> Self {
        if now.saturating_duration_since(self.sampled_at) < RESYNC_INTERVAL {
            return self;
        }
        let log_ms = self.log_ms(now);
        let wall_ms = wall_ms();
        if is_far_ahead(wall_ms, log_ms) {
            tracing::warn!(
                wall_ms,
                log_ms,
                "the wall clock jumped forward; advancing log time"
            );
        }
        warn_if_ahead(log_ms, wall_ms);
        let running_ms = self.running_ms(now);
        Self {
            sampled_at: now,
            log_ms: log_ms.max(wall_ms),
            wall_ms,
            running_ms,
        }
    }

    fn elapsed_ms(&self, now: Instant) -> u64 {
        millis(now.saturating_duration_since(self.sampled_at))
    }
}

fn warn_if_ahead(log_ms: u64, wall_ms: u64) {
    if is_far_ahead(log_ms, wall_ms) {
        tracing::warn!(
            log_ms,
            wall_ms,
            "log time is ahead of the wall clock, which was fast earlier or is slow now; records \
             get future timestamps until the wall clock catches up"
        );
    }
}

fn is_far_ahead(time_ms: u64, other_ms: u64) -> bool {
    Duration::from_millis(time_ms.saturating_sub(other_ms)) > SKEW_LOG_THRESHOLD
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const MINUTE_MS: u64 = 60_000;
    const DAY_MS: u64 = 86_400_000;

    #[tokio::test(start_paused = true)]
    async fn both_times_advance_with_the_monotonic_clock() {
        let start = Instant::now();
        let time = LogTime::start(0, 70, 5_000, start);
        assert_eq!((time.log_ms(start), time.running_ms(start)), (5_000, 70));
        let later = start + MINUTE;
        assert_eq!(
            (time.log_ms(later), time.running_ms(later)),
            (65_000, 60_070)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn log_time_never_starts_before_the_newest_entry() {
        let start = Instant::now();
        assert_eq!(LogTime::start(9_000, 0, 5_000, start).log_ms(start), 9_000);
        assert_eq!(LogTime::start(4_000, 0, 5_000, start).log_ms(start), 5_000);
    }

    #[tokio::test(start_paused = true)]
    async fn log_time_runs_at_half_speed_while_it_is_ahead() {
        // Log time is one hour ahead, so the wall clock needs two hours to catch up.
        let mut now = Instant::now();
        let ahead_ms = 60 * MINUTE_MS;
        let mut time = LogTime::start(ahead_ms, 0, 0, now);
        for minute in 1..=150 {
            now += MINUTE;
            let wall_ms = minute * MINUTE_MS;
            time = time.resync(now, || wall_ms);
            let expected_ms = wall_ms.max(ahead_ms + wall_ms / 2);
            assert_eq!(time.log_ms(now), expected_ms, "after {minute} minutes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn resync_is_periodic_and_never_moves_log_time_back() {
        let start = Instant::now();
        let time = LogTime::start(0, 0, 1_000, start);
        let early = start + RESYNC_INTERVAL - Duration::from_millis(1);
        assert_eq!(
            time.resync(early, || panic!("the wall clock was read too early")),
            time
        );
        let due = start + RESYNC_INTERVAL;
        assert_eq!(time.resync(due, || 0).log_ms(due), 601_000);
        assert_eq!(time.resync(due, || 700_000).log_ms(due), 700_000);
    }

    #[tokio::test(start_paused = true)]
    async fn wall_clock_jumps_do_not_affect_running_time() {
        let start = Instant::now();
        let due = Instant::now() + RESYNC_INTERVAL;
        for wall_ms in [0, DAY_MS, 9 * DAY_MS, 9_000 * DAY_MS] {
            let time = LogTime::start(4 * DAY_MS, 70, wall_ms, start);
            assert_eq!(time.running_ms(start), 70);
            for jumped_ms in [0, 9_999 * DAY_MS] {
                let time = time.resync(due, || jumped_ms);
                assert_eq!(time.running_ms(due), 600_070);
                assert_eq!(time.running_ms(due + MINUTE), 660_070);
            }
        }
    }
}
