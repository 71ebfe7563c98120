//! [`Turns`] limit how much work of one tenant runs, or is ready to run, at the same time.
//!
//! Thread pools and the runtime serve their queues in order. A tenant has only a few places in each,
//! and the rest of its work waits here. Other tenants therefore wait for those few pieces, however
//! many calls are behind them. See `docs/decisions/0063-tenants-take-turns.md`.

use std::collections::BTreeMap;
use std::future::pending;
use std::panic::resume_unwind;
use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use pyramid_runtime::{Priority, Threads};
use pyramid_state::Tenant;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinError, yield_now};
use tokio_util::task::AbortOnDropHandle;

/// Work on at most this many plain bytes stays on the serving thread, because a switch of threads
/// would cost as much as the work.
pub(crate) const INLINE_BYTES_MAX: usize = 16 << 10;

/// The turns of a tenant for short steps on the serving threads.
pub(crate) const STEP_TURNS: usize = 32;

/// The turns of a tenant for large read responses. Each may wait for the disk.
pub(crate) const BULK_TURNS: usize = 8;

/// A step takes one turn for this many streams, producers or cursors.
const ITEMS_PER_TURN: usize = 32;

/// The same number of turns for each tenant. A tenant's own work gets them in order.
#[derive(Debug)]
pub(crate) struct Turns {
    threads: Threads,
    per_tenant: usize,
    tenants: Mutex<BTreeMap<Tenant, Weak<Semaphore>>>,
}

impl Turns {
    pub(crate) fn new(threads: Threads, per_tenant: usize) -> Self {
        Self {
            threads,
            per_tenant,
            tenants: Mutex::default(),
        }
    }

    /// Returns the turns of one tenant, which exist only while they are in use.
    pub(crate) fn of(&self, tenant: &Tenant) -> Arc<Semaphore> {
        let mut tenants = self.tenants.lock();
        if let Some(turns) = tenants.get(tenant).and_then(Weak::upgrade) {
            return turns;
        }
        tenants.retain(|_, turns| turns.strong_count() > 0);
        let turns = Arc::new(Semaphore::new(self.per_tenant));
        tenants.insert(tenant.clone(), Arc::downgrade(&turns));
        turns
    }

    /// Waits for a turn, and lets other tasks run first. Neither this future nor its result may be
    /// kept while the call waits for its client, because that would stop the tenant's other calls.
    pub(crate) async fn take(&self, tenant: &Tenant) -> OwnedSemaphorePermit {
        self.take_for(tenant, 1).await
    }

    /// Works like [`Self::take`] for a step over this many items. The largest steps take all turns,
    /// and so occupy one thread.
    pub(crate) async fn take_for(&self, tenant: &Tenant, items: usize) -> OwnedSemaphorePermit {
        let count = items.div_ceil(ITEMS_PER_TURN).clamp(1, self.per_tenant);
        let count = u32::try_from(count).expect("a tenant has few turns");
        let turn = self.of(tenant).acquire_many_owned(count).await;
        // Without this, each call would find the turns free, and none would ever wait.
        yield_now().await;
        turn.expect("the semaphore is never closed")
    }

    /// Waits until a turn has come and gone. A session may call this although its client can stall
    /// it, because the turn is freed even if the future is not polled again.
    #[expect(clippy::disallowed_methods, reason = "the future owns the task")]
    pub(crate) async fn pass(&self, tenant: &Tenant) {
        let turns = self.of(tenant);
        let task = tokio::spawn(async move {
            let _turn = turns.acquire_owned().await;
            yield_now().await;
        });
        // The task fails only if the runtime is shutting down.
        drop(AbortOnDropHandle::new(task).await);
    }

    /// Runs `work` in a turn, outside the serving threads. It proceeds even if the result is not
    /// polled. Dropping the result cancels work that has not started.
    #[expect(clippy::disallowed_methods, reason = "the result owns the task")]
    pub(crate) fn run<T: Send + 'static>(
        &self,
        tenant: &Tenant,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let turns = self.of(tenant);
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

    /// Returns the tenants of 1,000 calls, and then of one more.
    fn flood() -> impl Iterator<Item = &'static str> {
        std::iter::repeat_n("loud", 1_000).chain(["quiet"])
    }

    #[tokio::test]
    async fn job_does_not_wait_for_the_backlog_of_another_tenant() {
        let turns = Turns::new(Threads::Inline, 2);
        let (done, order) = mpsc::channel();
        let jobs = flood().map(|name| {
            let done = done.clone();
            turns.run(&Tenant::named(name), move || done.send(name).unwrap())
        });
        join_all(jobs).await;
        assert_eq!(order.try_iter().position(|it| it == "quiet"), Some(2));
    }

    #[tokio::test]
    async fn step_does_not_wait_for_the_backlog_of_another_tenant() {
        let turns = Arc::new(Turns::new(Threads::Inline, 2));
        let (done, order) = mpsc::channel();
        let mut calls = JoinSet::new();
        for name in flood() {
            let turns = Arc::clone(&turns);
            let done = done.clone();
            calls.spawn(async move {
                let _turn = turns.take(&Tenant::named(name)).await;
                done.send(name).unwrap();
            });
        }
        calls.join_all().await;
        let place = order.try_iter().position(|it| it == "quiet").unwrap();
        assert!(place <= 4, "{place} steps ran first");
    }

    #[tokio::test]
    async fn step_takes_turns_by_its_size() {
        let turns = Turns::new(Threads::Inline, STEP_TURNS);
        for (items, expected) in [
            (0, 1),
            (ITEMS_PER_TURN, 1),
            (ITEMS_PER_TURN + 1, 2),
            (usize::MAX, STEP_TURNS),
        ] {
            let tenant = Tenant::named(&items.to_string());
            assert_eq!(turns.take_for(&tenant, items).await.num_permits(), expected);
        }
        assert_eq!(turns.tenants.lock().len(), 1, "idle tenants are forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn unpolled_job_proceeds_and_dropped_one_is_cancelled() {
        let turns = Turns::new(Threads::Inline, 1);
        let (done, order) = mpsc::channel();
        let [_unpolled, dropped, last] = [1, 2, 3].map(|number| {
            let done = done.clone();
            turns.run(&Tenant::local(), move || done.send(number).unwrap())
        });
        drop(dropped);
        timeout(Duration::from_secs(1), last).await.unwrap();
        assert_eq!(order.try_iter().collect::<Vec<_>>(), [1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn pass_waits_for_a_turn_and_frees_it_unpolled() {
        let turns = Turns::new(Threads::Inline, 1);
        let tenant = Tenant::local();
        let wait = Duration::from_secs(1);
        let turn = turns.take(&tenant).await;
        let mut stalled = Box::pin(turns.pass(&tenant));
        timeout(wait, &mut stalled).await.unwrap_err();
        drop(turn);
        timeout(wait, turns.pass(&tenant)).await.unwrap();
    }

    #[tokio::test]
    async fn running_job_keeps_its_turn_and_no_serving_thread() {
        let turns = Turns::new(Threads::Dedicated, 1);
        let tenant = Tenant::local();
        let (start, started) = oneshot::channel();
        let (release, released) = mpsc::channel::<()>();
        let job = turns.run(&tenant, move || (start.send(()), released.recv()));
        started.await.unwrap();
        drop(job);
        yield_now().await;
        assert_eq!(turns.of(&tenant).available_permits(), 0);
        drop(release);
        drop(turns.take(&tenant).await);
    }
}
