//! Abstractions of the wall clock, randomness and threads, which simulations replace in order to be
//! deterministic.

use std::num::NonZero;
use std::sync::LazyLock;
use std::thread::available_parallelism;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use crate::limits::ID_MAX;

/// A wall clock. Durations are measured with tokio's clock instead, which tests can pause.
pub trait Clock: Send + Sync + 'static {
    /// Returns the milliseconds since the Unix epoch. The value may jump in either direction.
    fn wall_ms(&self) -> u64;
}

/// The system's wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "all wall clock reads go through here")]
    fn wall_ms(&self) -> u64 {
        let since_1970 = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            // A clock before 1970 is clamped to 0. This is safe because log time never goes
            // backwards.
            .unwrap_or_default();
        millis(since_1970)
    }
}

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
#[must_use]
pub fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A source of cryptographically secure random bytes, or of repeatable ones in a simulation.
pub trait Entropy: Send + Sync + 'static {
    /// Fills `bytes` with random data.
    fn fill(&self, bytes: &mut [u8]);

    /// Returns a random `u64`.
    fn u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// Returns an id from 1 to 2^53 - 1, a range that every language can represent exactly.
    fn id53(&self) -> u64 {
        loop {
            let id = self.u64() & ID_MAX;
            if id != 0 {
                return id;
            }
        }
    }
}

/// The operating system's random number generator.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        // Keys cannot be generated safely without it, so the process must not continue.
        getrandom::fill(bytes).expect("the operating system has a random generator");
    }
}

/// A deterministic source, for tests and simulations only.
#[derive(Debug)]
pub struct SeededEntropy(Mutex<StdRng>);

impl SeededEntropy {
    /// Creates a source whose output depends only on `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(StdRng::seed_from_u64(seed)))
    }
}

impl Entropy for SeededEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().fill_bytes(bytes);
    }
}

/// The `nice` increment for [`Priority::Low`] threads. Under full CPU contention, they get about a
/// tenth of the time.
const NICENESS: i32 = 10;

/// The thread pool for [`Priority::Low`].
static LOW_PRIORITY_POOL: LazyLock<Runtime> = LazyLock::new(|| background_pool(lower_priority));

/// The thread pool for [`Priority::Normal`]. It is separate because a thread cannot raise its
/// priority again after lowering it.
static NORMAL_PRIORITY_POOL: LazyLock<Runtime> = LazyLock::new(|| background_pool(|| {}));

/// Creates a pool with one thread per core. The runtime only runs blocking tasks, so it needs
/// neither a driver thread nor a shutdown.
fn background_pool(on_thread_start: fn()) -> Runtime {
    Builder::new_current_thread()
        .thread_name("background")
        .max_blocking_threads(available_parallelism().map_or(1, NonZero::get))
        .on_thread_start(on_thread_start)
        .build()
        .expect("building a runtime without I/O cannot fail")
}

/// The CPU share of background work under contention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The work gets about a tenth of the CPU time.
    Low,
    /// The work gets the same share as any other thread.
    Normal,
}

/// Selects whether blocking and latency-sensitive work runs on dedicated threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Threads {
    /// The work runs on dedicated threads, so it does not delay other tasks.
    #[default]
    Dedicated,
    /// The work runs as ordinary tasks. Only the runtime determines the order of events, which
    /// makes simulations repeatable.
    Inline,
}

impl Threads {
    /// Runs blocking work in the background. Requires a tokio runtime.
    ///
    /// The work runs to completion even if the handle is dropped.
    #[expect(clippy::disallowed_methods, reason = "the caller awaits the handle if needed")]
    pub fn spawn_blocking<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        match self {
            Self::Dedicated => tokio::task::spawn_blocking(work),
            Self::Inline => tokio::spawn(async { work() }),
        }
    }

    /// Runs CPU-intensive work, in FIFO order within each priority and one job per core. Requires a
    /// tokio runtime.
    ///
    /// The work can be preempted for a long time, so it must hold shared locks only for brief
    /// lookups. Dropping the handle cancels work that has not started.
    #[expect(clippy::disallowed_methods, reason = "the handle owns the task")]
    pub fn spawn_background<T: Send + 'static>(
        self,
        priority: Priority,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        AbortOnDropHandle::new(match (self, priority) {
            (Self::Dedicated, Priority::Low) => LOW_PRIORITY_POOL.spawn_blocking(work),
            (Self::Dedicated, Priority::Normal) => NORMAL_PRIORITY_POOL.spawn_blocking(work),
            (Self::Inline, _) => tokio::spawn(async { work() }),
        })
    }
}

/// Lowers the priority of this thread and of the threads it spawns.
fn lower_priority() {
    // On other systems, `nice` affects the whole process.
    if cfg!(target_os = "linux")
        && let Err(error) = rustix::process::nice(NICENESS)
    {
        tracing::warn!(%error, "failed to lower the priority of background work");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_work_runs_on_the_configured_thread() {
        let here = std::thread::current().id();
        let there = |threads: Threads| threads.spawn_blocking(|| std::thread::current().id());
        assert_ne!(there(Threads::Dedicated).await.unwrap(), here);
        assert_eq!(there(Threads::Inline).await.unwrap(), here);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn background_work_runs_at_the_requested_priority() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let usual = niceness();
        let low = Threads::Dedicated.spawn_background(Priority::Low, niceness).await.unwrap();
        assert_eq!(low, (usual + NICENESS).min(19));
        let normal = Threads::Dedicated.spawn_background(Priority::Normal, niceness).await.unwrap();
        assert_eq!([normal, niceness()], [usual; 2]);
        let on_the_runtime = Threads::Inline.spawn_background(Priority::Low, niceness);
        assert_eq!(on_the_runtime.await.unwrap(), usual);
    }

    #[tokio::test]
    async fn dropping_the_handle_cancels_background_work() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        drop(Threads::Inline.spawn_background(Priority::Low, move || sender.send(())));
        assert!(receiver.await.is_err(), "the work was not cancelled");
    }
}
