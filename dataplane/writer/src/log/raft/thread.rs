//! [`RaftThread`], the single-threaded runtime of Raft, its connections and the appender.

use std::io;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;
use pyramid_runtime::Threads;
use tokio::runtime::{Builder, Handle};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

/// The thread that runs Raft and the appender. It exits on [`RaftThread::stop`] or on drop.
pub(crate) struct RaftThread {
    runtime: Handle,
    stop: CancellationToken,
    /// The thread handle. It is `None` in a simulation, where the tasks run on the caller's
    /// runtime.
    thread: Option<JoinHandle<()>>,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl RaftThread {
    /// Starts the thread. It can use sockets only if it `has_peers`.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot create a thread.
    pub(crate) fn start(threads: Threads, has_peers: bool) -> io::Result<Self> {
        let tasks = Mutex::default();
        if threads == Threads::Inline {
            let runtime = Handle::current();
            let stop = CancellationToken::new();
            return Ok(Self {
                runtime,
                stop,
                thread: None,
                tasks,
            });
        }
        // A single replica needs no I/O driver. Without one, a wake-up is a futex call, or free
        // while the thread is running; with one, every wake-up is a write to the poller.
        let mut builder = Builder::new_current_thread();
        let runtime = if has_peers {
            builder.enable_all()
        } else {
            builder.enable_time()
        }
        .build()?;
        let handle = runtime.handle().clone();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = thread::Builder::new()
            .name("raft".to_owned())
            .spawn(move || runtime.block_on(stopped.cancelled()))?;
        Ok(Self {
            runtime: handle,
            stop,
            thread: Some(thread),
            tasks,
        })
    }

    /// Returns the thread's runtime, for libraries that spawn their own tasks.
    pub(super) fn runtime(&self) -> Handle {
        self.runtime.clone()
    }

    /// Returns a token that is cancelled when the thread stops.
    pub(super) fn stopping(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Spawns a task on the thread.
    pub(crate) fn spawn<F>(&self, task: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let task = self.runtime.spawn(task);
        self.tasks.lock().push(task.abort_handle());
        task
    }

    /// Runs a task on the thread and waits for its result.
    ///
    /// # Panics
    ///
    /// Panics if the task panics.
    pub(crate) async fn run<F>(&self, task: F) -> F::Output
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.spawn(task)
            .await
            .expect("the task must not panic or be cancelled")
    }

    /// Aborts the remaining tasks and joins the thread.
    pub(crate) fn stop(&mut self) {
        self.stop.cancel();
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the raft thread panicked");
        }
    }
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        self.stop();
    }
}
