//! [`Watchdog`] notices from the Raft thread that the serving threads are stuck.
//!
//! It looks for progress and ignores latency: load would follow the leadership, so it is no reason to
//! hand over. It counts its own checks instead of the time, so a process that is paused or throttled
//! as a whole does not seem stuck.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The serving threads are stuck after this many checks in a row without progress: at least 5 s.
const STUCK_CHECKS: u32 = 20;

/// Watches a runtime from another thread.
pub(super) struct Watchdog {
    runtime: Handle,
    /// An empty task, which shows the progress of a runtime with short queues.
    probe: JoinHandle<()>,
    /// The busy time of all threads, which shows the progress behind long queues. A thread publishes
    /// it only between two tasks.
    busy: Duration,
    checks_without_progress: u32,
}

impl Watchdog {
    pub(super) fn new(runtime: Handle) -> Self {
        Self {
            probe: runtime.spawn(async {}),
            runtime,
            busy: Duration::ZERO,
            checks_without_progress: 0,
        }
    }

    /// Checks for progress since the last call, and returns whether the runtime is stuck.
    pub(super) fn check(&mut self) -> bool {
        let metrics = self.runtime.metrics();
        let busy: Duration = (0..metrics.num_workers())
            .map(|worker| metrics.worker_total_busy_duration(worker))
            .sum();
        let has_run_probe = self.probe.is_finished();
        if has_run_probe {
            self.probe = self.runtime.spawn(async {});
        }
        self.checks_without_progress = if has_run_probe || busy != self.busy {
            0
        } else {
            self.checks_without_progress.saturating_add(1)
        };
        self.busy = busy;
        self.checks_without_progress >= STUCK_CHECKS
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Builder;
    use tokio::task::yield_now;

    use super::*;

    #[test]
    fn runtime_is_stuck_until_it_runs_a_task() {
        let runtime = Builder::new_current_thread().build().unwrap();
        let mut watchdog = Watchdog::new(runtime.handle().clone());
        for _ in 0..2 {
            assert!((1..STUCK_CHECKS).all(|_| !watchdog.check()));
            assert!(watchdog.check());
            runtime.block_on(yield_now());
            assert!(!watchdog.check());
        }
    }

    #[test]
    fn runtime_with_a_long_queue_is_not_stuck() {
        let runtime = Builder::new_current_thread().build().unwrap();
        for _ in 0..10_000 {
            drop(runtime.spawn(async {}));
        }
        let mut watchdog = Watchdog::new(runtime.handle().clone());
        let probe = watchdog.probe.id();
        for _ in 0..2 * STUCK_CHECKS {
            runtime.block_on(yield_now());
            assert!(!watchdog.check());
        }
        assert_eq!(watchdog.probe.id(), probe, "the probe is still queued");
    }
}
