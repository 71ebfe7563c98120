//! The thread that Raft and the appender live on: a runtime of its own, so that elections and group
//! commit never wait behind requests.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use pyramid_protocol::Threads;
use tokio::runtime::{Builder, Handle};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

/// The thread. It ends with [`RaftThread::stop`], or when dropped.
pub(crate) struct RaftThread {
    runtime: Handle,
    stop: CancellationToken,
    /// `None`: its tasks are on the runtime that started it.
    thread: Option<JoinHandle<()>>,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl RaftThread {
    /// Starts it.
    ///
    /// # Errors
    ///
    /// The operating system gives no thread.
    pub(crate) fn start(threads: Threads) -> io::Result<Self> {
        let tasks = Mutex::default();
        if threads == Threads::One {
            let (runtime, stop) = (Handle::current(), CancellationToken::new());
            return Ok(Self { runtime, stop, thread: None, tasks });
        }
        // Nothing there waits for a socket. So a wake is a futex, and none at all while it runs;
        // with sockets each wake would be a write to the poll.
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let handle = runtime.handle().clone();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = thread::Builder::new()
            .name("raft".to_owned())
            .spawn(move || runtime.block_on(stopped.cancelled()))?;
        Ok(Self { runtime: handle, stop, thread: Some(thread), tasks })
    }

    /// Starts a task there.
    pub(crate) fn spawn<F>(&self, task: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let task = self.runtime.spawn(task);
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).push(task.abort_handle());
        task
    }

    /// Runs a task there and waits for it.
    ///
    /// # Panics
    ///
    /// If the task panics.
    pub(crate) async fn run<F>(&self, task: F) -> F::Output
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.spawn(task).await.expect("the task neither panics nor is it cancelled")
    }

    /// Ends the thread, with all tasks that are still there.
    pub(crate) fn stop(&mut self) {
        self.stop.cancel();
        for task in self.tasks.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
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
