//! Runs blocking and CPU-intensive work without delaying appends.
//!
//! | work | runs on |
//! | --- | --- |
//! | blocking I/O | the blocking threads of the [`runtime`] |
//! | [`Priority::Request`] | one thread per core |
//! | [`Priority::Normal`] | one thread per core |
//! | [`Priority::Low`] | one thread per core, with `nice` 10 |
//!
//! A Pod without a CPU limit sees all cores of its node, and each thread retains freed memory. Every
//! pool therefore has a maximum size, so that a memory limit holds on any node.
//!
//! Linux's class `SCHED_IDLE` is deliberately not used: on a busy machine, its threads get no time
//! to make progress or even to exit. See `docs/decisions/0013-chunk-build-priority.md`.

use std::io;
use std::num::NonZero;
use std::sync::LazyLock;
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

/// The `nice` increment for [`Priority::Low`] threads. Under full CPU contention, they get about a
/// tenth of the time.
const NICENESS: i32 = 10;

/// The maximum size of each pool for CPU work in a Writer and in the CLI.
pub const WRITER_CORES_MAX: usize = 8;

/// The number of cores that a simulation assumes, so that its result is the same on every machine.
const SIMULATED_CORES: usize = 2;

/// The maximum number of threads for blocking I/O. Memory grows with their number, and no share of
/// the memory limit covers it. Further work waits in a queue.
const BLOCKING_THREADS_MAX: usize = 64;

// A thread cannot raise its priority again after lowering it, so each priority has its own pool.
static REQUEST_POOL: LazyLock<Runtime> = LazyLock::new(|| pool("request", || {}));
static NORMAL_PRIORITY_POOL: LazyLock<Runtime> = LazyLock::new(|| pool("background", || {}));
static LOW_PRIORITY_POOL: LazyLock<Runtime> =
    LazyLock::new(|| pool("background-low", lower_priority));

/// The CPU share of background work under contention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The work gets about a tenth of the CPU time.
    Low,
    /// The work gets the same share as any other thread.
    Normal,
    /// The same share, for short work that a client waits for. It never queues behind a long job.
    Request,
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
    /// Returns how many background jobs of one priority can run at the same time.
    #[must_use]
    pub fn cores(self) -> usize {
        match self {
            Self::Dedicated => cores_up_to(WRITER_CORES_MAX),
            Self::Inline => SIMULATED_CORES,
        }
    }

    /// Runs blocking work in the background. Requires a tokio runtime.
    ///
    /// The work runs to completion even if the handle is dropped.
    #[expect(
        clippy::disallowed_methods,
        reason = "the caller awaits the handle if needed"
    )]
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
            (Self::Dedicated, Priority::Request) => REQUEST_POOL.spawn_blocking(work),
            (Self::Inline, _) => tokio::spawn(async { work() }),
        })
    }
}

/// Creates the main runtime of a program, with one worker thread per core, up to `workers_max`.
///
/// # Errors
///
/// Fails if the operating system cannot create an I/O driver.
pub fn runtime(workers_max: usize) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .enable_all()
        .worker_threads(cores_up_to(workers_max))
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .build()
}

fn cores_up_to(max: usize) -> usize {
    available_parallelism().map_or(1, NonZero::get).min(max)
}

/// Creates a pool for background work. The runtime only runs blocking tasks, so it needs
/// neither a driver thread nor a shutdown.
fn pool(thread_name: &str, on_thread_start: fn()) -> Runtime {
    Builder::new_current_thread()
        .thread_name(thread_name)
        .max_blocking_threads(Threads::Dedicated.cores())
        .on_thread_start(on_thread_start)
        .build()
        .expect("building a runtime without I/O cannot fail")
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
    use std::collections::HashSet;
    use std::sync::{Arc, Barrier};

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn blocking_work_runs_on_the_configured_thread() {
        let here = std::thread::current().id();
        let there = |threads: Threads| threads.spawn_blocking(|| std::thread::current().id());
        assert_ne!(there(Threads::Dedicated).await.unwrap(), here);
        assert_eq!(there(Threads::Inline).await.unwrap(), here);
    }

    #[test]
    fn blocking_threads_are_limited() {
        let runtime = runtime(1).unwrap();
        let barrier = Arc::new(Barrier::new(BLOCKING_THREADS_MAX));
        let jobs = (0..4 * BLOCKING_THREADS_MAX).map(|_| {
            let barrier = Arc::clone(&barrier);
            runtime.spawn_blocking(move || {
                barrier.wait();
                std::thread::current().id()
            })
        });
        let jobs: Vec<_> = jobs.collect();
        let ids: HashSet<_> = jobs
            .into_iter()
            .map(|job| runtime.block_on(job).unwrap())
            .collect();
        assert_eq!(ids.len(), BLOCKING_THREADS_MAX);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn background_work_runs_at_the_requested_priority() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let usual = niceness();
        let low = Threads::Dedicated
            .spawn_background(Priority::Low, niceness)
            .await
            .unwrap();
        assert_eq!(low, (usual + NICENESS).min(19));
        let normal = Threads::Dedicated
            .spawn_background(Priority::Normal, niceness)
            .await
            .unwrap();
        assert_eq!([normal, niceness()], [usual; 2]);
        let on_the_runtime = Threads::Inline.spawn_background(Priority::Low, niceness);
        assert_eq!(on_the_runtime.await.unwrap(), usual);
    }

    #[tokio::test(start_paused = true)]
    async fn dropping_the_handle_cancels_background_work() {
        let (sender, receiver) = oneshot::channel();
        drop(Threads::Inline.spawn_background(Priority::Low, move || sender.send(())));
        assert!(receiver.await.is_err(), "the work was not cancelled");
    }
}
