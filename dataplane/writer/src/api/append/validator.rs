//! [`Validator`] validates the large appends of one session in order, outside the serving threads.
//!
//! The session does not wait for it, and the appends that arrive during one turn share the next. They
//! thus reach the appender together and usually share an entry. None waits for a later one.

use std::iter;

use futures::future::BoxFuture;
use pyramid_protocol::limits::APPEND_BYTES_MAX;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use crate::turns::Turns;

/// A turn takes no further append after this many plain bytes. It therefore holds a thread at most
/// one and a half times as long as the largest append does.
const TURN_BYTES: usize = APPEND_BYTES_MAX / 2;

/// Its task proceeds even if the client stalls the session. Dropping it cancels the jobs that have no
/// turn yet.
pub(super) struct Validator {
    jobs: mpsc::UnboundedSender<Job>,
    /// Each unfinished job holds a receiver.
    unfinished: watch::Sender<()>,
    _task: JoinSet<()>,
}

struct Job {
    plain_bytes: usize,
    work: Box<dyn FnOnce() + Send>,
}

impl Validator {
    pub(super) fn start(turns: Turns) -> Self {
        #[expect(
            clippy::disallowed_methods,
            reason = "each append holds an admission permit"
        )]
        let (jobs, mut queue) = mpsc::unbounded_channel::<Job>();
        let mut task = JoinSet::new();
        task.spawn(async move {
            while let Some(first) = queue.recv().await {
                let mut plain_bytes = first.plain_bytes;
                let waiting = iter::from_fn(|| {
                    let job = (plain_bytes < TURN_BYTES).then(|| queue.try_recv().ok())??;
                    plain_bytes += job.plain_bytes;
                    Some(job)
                });
                let jobs: Vec<Job> = iter::once(first).chain(waiting).collect();
                turns
                    .run(move || jobs.into_iter().for_each(|job| (job.work)()))
                    .await;
            }
        });
        Self {
            jobs,
            unfinished: watch::Sender::default(),
            _task: task,
        }
    }

    /// Runs `work` after all earlier jobs. The result is `None` if the job did not run, because the
    /// process is exiting.
    pub(super) fn run<T: Send + 'static>(
        &self,
        plain_bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> BoxFuture<'static, Option<T>> {
        let (sender, result) = oneshot::channel();
        let unfinished = self.unfinished.subscribe();
        let work = Box::new(move || {
            let output = work();
            drop(unfinished);
            // The session may have closed.
            drop(sender.send(output));
        });
        drop(self.jobs.send(Job { plain_bytes, work }));
        Box::pin(async move { result.await.ok() })
    }

    /// Waits until all jobs have finished.
    pub(super) async fn finished(&self) {
        self.unfinished.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use pyramid_runtime::Threads;
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn waiting_jobs_share_a_turn_of_limited_size() {
        let turns = Turns::new(Threads::Inline, 1);
        let (done, order) = mpsc::channel();
        let taken = turns.take().await;
        let validators = [1, 2].map(|_| Validator::start(turns.clone()));
        for (validator, name) in validators.iter().zip(["a", "b"]) {
            for plain_bytes in [TURN_BYTES - 1, 1, 1] {
                let done = done.clone();
                drop(validator.run(plain_bytes, move || done.send(name)));
            }
        }
        yield_now().await;
        drop(taken);
        for validator in &validators {
            validator.finished().await;
        }
        assert_eq!(order.try_iter().collect::<String>(), "aabbab");
    }
}
