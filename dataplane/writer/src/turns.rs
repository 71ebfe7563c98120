//! [`Turns`] limit how much work of one tenant runs, or is ready to run, at the same time.
//!
//! Thread pools and the runtime serve their queues in order. A tenant has only a few places in each,
//! and the rest of its work waits here. Other tenants therefore wait for those few pieces, however
//! many calls are behind them. See `docs/decisions/0025-shared-resources.md#tenants`.

use std::future::pending;
use std::panic::resume_unwind;
use std::sync::Arc;

use futures::future::BoxFuture;
use pyramid_runtime::{Priority, Threads};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinError, yield_now};
use tokio_util::task::AbortOnDropHandle;

/// Work on at most this many plain bytes stays on the serving thread, because a switch of threads
/// would cost as much as the work.
pub(crate) const INLINE_BYTES_MAX: usize = 16 << 10;

/// A step takes one turn for this many streams, producers or cursors.
const ITEMS_PER_TURN: usize = 32;

/// A fixed number of turns, which work gets in order of arrival. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Turns {
    threads: Threads,
    count: usize,
    semaphore: Arc<Semaphore>,
}

impl Turns {
    pub(crate) fn new(threads: Threads, count: usize) -> Self {
        Self {
            threads,
            count,
            semaphore: Arc::new(Semaphore::new(count)),
        }
    }

    /// Returns the semaphore, which has one permit for each turn.
    pub(crate) fn semaphore(&self) -> Arc<Semaphore> {
        Arc::clone(&self.semaphore)
    }

    /// Returns whether any work holds a turn or may still take one.
    pub(crate) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.semaphore) > 1
    }

    /// Waits for a turn, and lets other tasks run first. Neither this future nor its result may be
    /// kept while the call waits for its client, because that would stop the tenant's other calls.
    pub(crate) async fn take(&self) -> OwnedSemaphorePermit {
        self.take_for(1).await
    }

    /// Works like [`Self::take`] for a step over this many items. The largest steps take all turns,
    /// and so occupy one thread.
    pub(crate) fn take_for(
        &self,
        items: usize,
    ) -> impl Future<Output = OwnedSemaphorePermit> + use<> {
        let count = items.div_ceil(ITEMS_PER_TURN).clamp(1, self.count);
        let count = u32::try_from(count).expect("there are few turns");
        let turns = self.semaphore();
        async move {
            let turn = turns.acquire_many_owned(count).await;
            // Without this, each call would find the turns free, and none would ever wait.
            yield_now().await;
            turn.expect("the semaphore is never closed")
        }
    }

    /// Waits until the turn for this many items has come and gone. A session may call this although its
    /// client can stall it, because the turn is freed even if the future is not polled again.
    #[expect(clippy::disallowed_methods, reason = "the future owns the task")]
    pub(crate) async fn pass_for(&self, items: usize) {
        let turn = self.take_for(items);
        let task = tokio::spawn(async move { drop(turn.await) });
        // The task fails only if the runtime is shutting down.
        drop(AbortOnDropHandle::new(task).await);
    }

    /// Runs `work` in a turn, outside the serving threads. It proceeds even if the result is not
    /// polled. Dropping the result cancels work that has not started.
    #[expect(clippy::disallowed_methods, reason = "the result owns the task")]
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let turns = self.semaphore();
        let threads = self.threads;
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let turn = turns.acquire_owned().await;
            // The work owns the turn, so that cancelling a call does not free it early.
            let work = move || {
                let _turn = turn;
                work()
            };
            threads.spawn_background(Priority::Request, work).await
        }));
        Box::pin(async move {
            match task.await.flatten().map_err(JoinError::try_into_panic) {
                Ok(result) => result,
                Err(Ok(panic)) => resume_unwind(panic),
                // The runtime is shutting down, and drops the caller too.
                Err(Err(_cancelled)) => pending().await,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::sync::oneshot;
    use tokio::task::JoinSet;
    use tokio::time::timeout;

    use super::*;

    /// Returns 1,000 calls that share two turns, and then one that has its own.
    fn flood() -> impl Iterator<Item = (&'static str, Arc<Turns>)> {
        let [loud, quiet] =
            ["loud", "quiet"].map(|name| (name, Arc::new(Turns::new(Threads::Inline, 2))));
        std::iter::repeat_n(loud, 1_000).chain([quiet])
    }

    #[tokio::test]
    async fn job_does_not_wait_for_the_backlog_of_another_tenant() {
        let (done, order) = mpsc::channel();
        let jobs = flood().map(|(name, turns)| {
            let done = done.clone();
            turns.run(move || done.send(name).unwrap())
        });
        join_all(jobs).await;
        assert_eq!(order.try_iter().position(|it| it == "quiet"), Some(2));
    }

    #[tokio::test]
    async fn step_does_not_wait_for_the_backlog_of_another_tenant() {
        let (done, order) = mpsc::channel();
        let mut calls = JoinSet::new();
        for (name, turns) in flood() {
            let done = done.clone();
            calls.spawn(async move {
                let _turn = turns.take().await;
                done.send(name).unwrap();
            });
        }
        calls.join_all().await;
        let place = order.try_iter().position(|it| it == "quiet").unwrap();
        assert!(place <= 4, "{place} steps ran first");
    }

    #[tokio::test]
    async fn step_takes_turns_by_its_size() {
        let turns = Turns::new(Threads::Inline, 8);
        for (items, expected) in [
            (0, 1),
            (ITEMS_PER_TURN, 1),
            (ITEMS_PER_TURN + 1, 2),
            (usize::MAX, 8),
        ] {
            assert_eq!(turns.take_for(items).await.num_permits(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unpolled_job_proceeds_and_dropped_one_is_cancelled() {
        let turns = Turns::new(Threads::Inline, 1);
        let (done, order) = mpsc::channel();
        let [_unpolled, dropped, last] = [1, 2, 3].map(|number| {
            let done = done.clone();
            turns.run(move || done.send(number).unwrap())
        });
        drop(dropped);
        timeout(Duration::from_secs(1), last).await.unwrap();
        assert_eq!(order.try_iter().collect::<Vec<_>>(), [1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn pass_waits_for_a_turn_and_frees_it_unpolled() {
        let turns = Turns::new(Threads::Inline, 1);
        let wait = Duration::from_secs(1);
        let turn = turns.take().await;
        let mut stalled = Box::pin(turns.pass_for(1));
        timeout(wait, &mut stalled).await.unwrap_err();
        drop(turn);
        timeout(wait, turns.pass_for(1)).await.unwrap();
    }

    #[tokio::test]
    async fn running_job_keeps_its_turn_and_no_serving_thread() {
        let turns = Turns::new(Threads::Dedicated, 1);
        let (start, started) = oneshot::channel();
        let (release, released) = mpsc::channel::<()>();
        let job = turns.run(move || (start.send(()), released.recv()));
        started.await.unwrap();
        drop(job);
        yield_now().await;
        assert_eq!(turns.semaphore.available_permits(), 0);
        drop(release);
        drop(turns.take().await);
    }
}
