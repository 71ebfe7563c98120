//! Runs blocking and CPU-intensive work without delaying appends.
//!
//! | work | runs on |
//! | --- | --- |
//! | blocking I/O | tokio's blocking threads |
//! | [`Priority::Normal`] | one thread per core |
//! | [`Priority::Low`] | one thread per core, with `nice` 10 |
//! | [`Priority::Low`], in steps | one thread per core, in the scheduling class `SCHED_IDLE` |
//!
//! Linux lets a thread with `nice` 10 finish its time slice of several milliseconds, but preempts a
//! `SCHED_IDLE` thread as soon as any other thread wakes up. In return, such a thread gets almost
//! no time on a busy machine, and it cannot leave the class without privileges. Work in that class
//! is therefore divided into steps by [`end_step`], so that it can move to another thread.

use std::future::poll_fn;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::pin::{Pin, pin};
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};
use std::thread::available_parallelism;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

/// The `nice` increment for [`Priority::Low`] threads. Under full CPU contention, they get about a
/// tenth of the time.
const NICENESS: i32 = 10;

/// How long `SCHED_IDLE` is avoided after a job has starved in that class.
const STARVATION_BACKOFF: Duration = Duration::from_secs(10);

/// The number of cores that a simulation assumes, so that its result is the same on every machine.
const SIMULATED_CORES: usize = 2;

// A thread cannot raise its priority again after lowering it, so each priority has its own pool.
static NORMAL_PRIORITY_POOL: LazyLock<Runtime> = LazyLock::new(|| pool("background", || {}));
static LOW_PRIORITY_POOL: LazyLock<Runtime> =
    LazyLock::new(|| pool("background-low", lower_priority));
static IDLE_POOL: LazyLock<IdlePool> = LazyLock::new(IdlePool::new);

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
    /// Returns how many background jobs of one priority can run at the same time.
    #[must_use]
    pub fn cores(self) -> usize {
        match self {
            Self::Dedicated => available_parallelism().map_or(1, NonZero::get),
            Self::Inline => SIMULATED_CORES,
        }
    }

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

    /// Runs CPU-intensive work that awaits [`end_step`] every few milliseconds, and nothing else.
    /// Requires a tokio runtime.
    ///
    /// With [`Priority::Low`], the work starts on a `SCHED_IDLE` thread. If it is unfinished after
    /// `idle_time_max`, it continues with `nice` 10, and so does all new work for ten seconds. The
    /// work must not take shared locks or use the disk, because a `SCHED_IDLE` thread can be
    /// preempted for seconds and has the lowest I/O priority.
    ///
    /// Dropping the handle cancels work that has not started or is on a `SCHED_IDLE` thread.
    #[expect(clippy::disallowed_methods, reason = "the handle owns the task")]
    pub fn spawn_steps<T: Send + 'static>(
        self,
        priority: Priority,
        idle_time_max: Duration,
        work: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        if (self, priority) == (Self::Dedicated, Priority::Low) {
            AbortOnDropHandle::new(tokio::spawn(IDLE_POOL.run(Box::pin(work), idle_time_max)))
        } else {
            self.spawn_background(priority, || run_steps(work))
        }
    }
}

/// Ends a step of background work. The next step may run on another thread.
pub async fn end_step() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Runs all steps of `work` on this thread. `work` must wait for nothing but [`end_step`].
pub fn run_steps<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        if let Poll::Ready(output) = run_step(work.as_mut()) {
            return output;
        }
    }
}

fn run_step<F: Future + ?Sized>(work: Pin<&mut F>) -> Poll<F::Output> {
    work.poll(&mut Context::from_waker(Waker::noop()))
}

/// Work that is divided into steps.
type SteppedJob<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The `SCHED_IDLE` threads, which run only while no other thread needs their core.
struct IdlePool {
    threads: Runtime,
    /// When the current or last backoff started.
    starved_at: Mutex<Option<Instant>>,
}

impl IdlePool {
    fn new() -> Self {
        Self { threads: pool("background-idle", enter_idle_class), starved_at: Mutex::new(None) }
    }

    /// Runs `job` in this pool for at most `time_max`, and the remaining steps with `nice` 10.
    async fn run<T: Send + 'static>(&self, mut job: SteppedJob<T>, time_max: Duration) -> T {
        if !self.is_in_backoff() {
            // Dropping `lease` stops the job. Unlike a cancellation token, a channel has no lock.
            let (holder, lease) = oneshot::channel::<()>();
            let running = move || run_until_stopped(job, || holder.is_closed());
            let mut running = pin!(join(self.threads.spawn_blocking(running)));
            let progress = if let Ok(progress) = timeout(time_max, &mut running).await {
                progress
            } else {
                drop(lease);
                self.start_backoff();
                running.await
            };
            match progress {
                ControlFlow::Break(output) => return output,
                ControlFlow::Continue(rest) => job = rest,
            }
        }
        join(LOW_PRIORITY_POOL.spawn_blocking(|| run_steps(job))).await
    }

    fn is_in_backoff(&self) -> bool {
        self.starved_at.lock().is_some_and(|at| at.elapsed() < STARVATION_BACKOFF)
    }

    fn start_backoff(&self) {
        if !self.is_in_backoff() {
            *self.starved_at.lock() = Some(Instant::now());
            tracing::info!(
                seconds = STARVATION_BACKOFF.as_secs(),
                "the CPU is saturated; background work temporarily competes with appends"
            );
        }
    }
}

/// Runs steps on this thread. Returns the output of the job, or the job itself if it is stopped.
fn run_until_stopped<T>(
    mut job: SteppedJob<T>,
    is_stopped: impl Fn() -> bool,
) -> ControlFlow<T, SteppedJob<T>> {
    while !is_stopped() {
        if let Poll::Ready(output) = run_step(job.as_mut()) {
            return ControlFlow::Break(output);
        }
    }
    ControlFlow::Continue(job)
}

/// Waits for a job of a pool, and cancels it on drop unless it has started.
async fn join<T>(job: JoinHandle<T>) -> T {
    // The pools never shut down, so a job fails only by panicking.
    AbortOnDropHandle::new(job).await.unwrap_or_else(|error| resume_unwind(error.into_panic()))
}

/// Creates a pool with one thread per core. The runtime only runs blocking tasks, so it needs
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

/// Moves this thread into the class `SCHED_IDLE`. Where that class is unavailable, as in some
/// sandboxes, it only lowers the priority.
fn enter_idle_class() {
    #[cfg(target_os = "linux")]
    {
        use thread_priority::{NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy};

        let idle = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);
        let thread = thread_priority::thread_native_id();
        // The call also resets `nice`, so it can fail although the class has changed.
        if let Err(error) =
            thread_priority::set_thread_priority_and_policy(thread, ThreadPriority::Min, idle)
        {
            tracing::debug!(%error, "setting the idle scheduling class returned an error");
        }
    }
    lower_priority();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn thread_name() -> String {
        std::thread::current().name().unwrap().to_owned()
    }

    /// Returns a job that signals its start, and then takes steps for as long as it is on a
    /// `SCHED_IDLE` thread. Its output is the name of its last thread.
    fn starving_job(started: oneshot::Sender<()>) -> SteppedJob<String> {
        Box::pin(async {
            started.send(()).unwrap();
            while thread_name() == "background-idle" {
                end_step().await;
            }
            thread_name()
        })
    }

    fn idle_pool() -> &'static IdlePool {
        // A runtime cannot be dropped inside another one.
        Box::leak(Box::new(IdlePool::new()))
    }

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

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn only_steps_with_low_priority_use_the_idle_class() {
        use thread_priority::{NormalThreadSchedulePolicy, ThreadSchedulePolicy};

        let class = || thread_priority::thread_schedule_policy().unwrap();
        let run = |threads: Threads, priority| {
            threads.spawn_steps(priority, Duration::MAX, async move { class() })
        };
        let idle = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);
        assert_eq!(run(Threads::Dedicated, Priority::Low).await.unwrap(), idle);
        assert_eq!(run(Threads::Dedicated, Priority::Normal).await.unwrap(), class());
        assert_eq!(run(Threads::Inline, Priority::Low).await.unwrap(), class());
    }

    #[tokio::test]
    async fn starved_job_moves_and_starts_a_backoff() {
        let (pool, (started, has_started)) = (idle_pool(), oneshot::channel());
        let time_max = Duration::from_secs(3_600);
        let expire = async {
            has_started.await.unwrap();
            tokio::time::pause();
            tokio::time::advance(time_max).await;
        };
        let (moved_to, ()) = tokio::join!(pool.run(starving_job(started), time_max), expire);
        assert_eq!(moved_to, "background-low");

        let next_thread = || pool.run(Box::pin(async { thread_name() }), time_max);
        let millisecond = Duration::from_millis(1);
        tokio::time::advance(STARVATION_BACKOFF.checked_sub(millisecond).unwrap()).await;
        assert_eq!(next_thread().await, "background-low");
        tokio::time::advance(millisecond).await;
        tokio::time::resume();
        assert_eq!(next_thread().await, "background-idle");
    }

    #[tokio::test]
    async fn dropping_the_handle_stops_a_job_between_steps() {
        let (started, has_started) = oneshot::channel();
        let (finished, has_finished) = oneshot::channel();
        let job = async { finished.send(starving_job(started).await) };
        let handle = Threads::Dedicated.spawn_steps(Priority::Low, Duration::MAX, job);
        has_started.await.unwrap();
        drop(handle);
        assert!(has_finished.await.is_err(), "the job must be dropped unfinished");
    }

    #[tokio::test]
    async fn panic_in_a_step_reaches_the_caller() {
        let job = async { panic!("in a step") };
        let handle = Threads::Dedicated.spawn_steps::<()>(Priority::Low, Duration::MAX, job);
        assert!(handle.await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn dropping_the_handle_cancels_background_work() {
        let (sender, receiver) = oneshot::channel();
        drop(Threads::Inline.spawn_background(Priority::Low, move || sender.send(())));
        assert!(receiver.await.is_err(), "the work was not cancelled");
    }
}
