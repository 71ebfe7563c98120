//! Building blocks for health probes: heartbeats and stall detection.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// A thread or a startup phase is considered hung after this long without progress.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How often an idle thread sends a heartbeat. It is well below [`STALL_TIMEOUT`].
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a probe. The error is a one-line reason that must not contain stream names, keys
/// or addresses.
pub type ProbeResult = Result<(), String>;

/// The health probes of a process. Implementations must not block.
#[expect(
    clippy::missing_errors_doc,
    reason = "the result type documents the error"
)]
pub trait Health: Send + Sync + 'static {
    /// Checks that startup is making progress or has finished. Repeated failures restart the
    /// process.
    fn started(&self) -> ProbeResult;

    /// Checks that the process is not hung. Repeated failures restart the process.
    fn alive(&self) -> ProbeResult;

    /// Checks that the process should receive requests.
    fn ready(&self) -> ProbeResult;
}

/// A cheap heartbeat counter for one thread or task. Clones share the counter.
#[derive(Clone, Debug, Default)]
pub struct HeartbeatCounter(Arc<AtomicU64>);

impl HeartbeatCounter {
    /// Records a heartbeat.
    pub fn beat(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of heartbeats so far.
    #[must_use]
    pub fn beats(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Records a heartbeat every [`HEARTBEAT_INTERVAL`] forever, which shows that the runtime still
    /// runs tasks and timers.
    pub async fn run_heartbeat(self) {
        let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.beat();
        }
    }
}

/// Measures how long a progress counter has remained unchanged.
#[derive(Debug)]
pub struct StallMonitor(Mutex<LastProgress>);

/// The latest counter value and the time at which it was first observed.
#[derive(Debug)]
struct LastProgress {
    counter: u64,
    at: Instant,
}

impl StallMonitor {
    /// Starts monitoring at the current counter value.
    #[must_use]
    pub fn new(counter: u64) -> Self {
        Self(Mutex::new(LastProgress {
            counter,
            at: Instant::now(),
        }))
    }

    /// Records the current counter value and returns the time since it last changed. A change is
    /// dated when it is observed, so infrequent calls can only underestimate a stall.
    pub fn stalled_for(&self, counter: u64) -> Duration {
        let mut last = self.0.lock();
        if last.counter != counter {
            *last = LastProgress {
                counter,
                at: Instant::now(),
            };
        }
        last.at.elapsed()
    }
}

/// Checks that `what` has made progress within [`STALL_TIMEOUT`].
///
/// # Errors
///
/// Returns a message with the length of the stall.
pub fn check_progress(what: &str, stalled_for: Duration) -> ProbeResult {
    if stalled_for <= STALL_TIMEOUT {
        Ok(())
    } else {
        Err(format!(
            "{what} has made no progress for {} s",
            stalled_for.as_secs()
        ))
    }
}

/// Tracks when a condition last held, so that probes can tolerate a brief interruption.
#[derive(Debug, Default)]
pub struct OutageTimer(Mutex<Option<Instant>>);

impl OutageTimer {
    /// Records the current state and returns how long the condition has been false. Returns zero
    /// while it holds, and `None` if it never has.
    pub fn outage_duration(&self, is_true: bool) -> Option<Duration> {
        let mut last = self.0.lock();
        if is_true {
            *last = Some(Instant::now());
            return Some(Duration::ZERO);
        }
        last.map(|last| last.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn stall_is_measured_from_the_last_change() {
        let pulse = HeartbeatCounter::default();
        let monitor = StallMonitor::new(pulse.beats());
        let verdict = || check_progress("the disk", monitor.stalled_for(pulse.beats()));
        advance(STALL_TIMEOUT).await;
        assert_eq!(verdict(), Ok(()));
        advance(SECOND).await;
        assert_eq!(
            verdict(),
            Err("the disk has made no progress for 61 s".to_owned())
        );
        pulse.beat();
        assert_eq!(verdict(), Ok(()));
        advance(SECOND).await;
        assert_eq!(monitor.stalled_for(pulse.beats()), SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn runtime_beats_every_second() {
        let pulse = HeartbeatCounter::default();
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(pulse.clone().run_heartbeat());
        tokio::time::sleep(10 * HEARTBEAT_INTERVAL + HEARTBEAT_INTERVAL / 2).await;
        assert_eq!(pulse.beats(), 11);
    }

    #[tokio::test(start_paused = true)]
    async fn outage_is_measured_from_the_last_success() {
        let last = OutageTimer::default();
        assert_eq!(last.outage_duration(false), None);
        assert_eq!(last.outage_duration(true), Some(Duration::ZERO));
        advance(SECOND).await;
        assert_eq!(last.outage_duration(false), Some(SECOND));
        assert_eq!(last.outage_duration(true), Some(Duration::ZERO));
    }
}
