//! [`Pool`]: memory that stalled holders give back when others need it.
//!
//! The first waiter already counts as a holder. A pool is therefore contended exactly while its
//! holders exceed its capacity, and each holder can watch for that by itself.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::queue::TwoEndedQueue;

/// The capacity divided by this number is never lent.
const UNLENT_DIVISOR: usize = 16;
/// The time without progress after which a client loses what others are waiting for.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a request may wait for memory.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// A number of bytes, which are granted to one waiter after another.
#[derive(Debug)]
pub(super) struct Pool {
    capacity: usize,
    /// The bytes of all shares, including that of the first waiter.
    used: watch::Sender<usize>,
    /// The first waiter has the turn.
    queue: TwoEndedQueue,
    /// The memory that waiters occupy while they wait.
    queue_bytes: Semaphore,
    /// The pool whose unused memory further waiters occupy.
    lender: Option<Arc<Self>>,
    /// Held by the share that has been idle for the longest time.
    idle: Mutex<()>,
}

/// Bytes of a [`Pool`]. Dropping the share releases them.
#[derive(Debug)]
pub(super) struct Share {
    pool: Arc<Pool>,
    bytes: usize,
}

impl Pool {
    pub(super) fn new(capacity: usize, queue_bytes: usize, lender: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            used: watch::Sender::new(0),
            queue: TwoEndedQueue::default(),
            lender,
            queue_bytes: Semaphore::new(queue_bytes),
            idle: Mutex::new(()),
        })
    }

    /// Takes `bytes` ahead of all waiters, if that exceeds the capacity by at most `overdraft`.
    pub(super) fn try_acquire(self: &Arc<Self>, bytes: usize, overdraft: usize) -> Option<Share> {
        self.try_acquire_up_to(bytes, self.capacity + overdraft)
    }

    /// Lends `bytes` while enough is left for the pool's own users.
    pub(super) fn lend(self: &Arc<Self>, bytes: usize) -> Option<Share> {
        self.try_acquire_up_to(bytes, self.capacity - self.capacity / UNLENT_DIVISOR)
    }

    fn try_acquire_up_to(self: &Arc<Self>, bytes: usize, used_max: usize) -> Option<Share> {
        let fits = self.used.send_if_modified(|used| {
            let fits = *used + bytes <= used_max;
            *used += if fits { bytes } else { 0 };
            fits
        });
        fits.then(|| Share {
            pool: Arc::clone(self),
            bytes,
        })
    }

    /// Waits for `bytes`, or for the whole pool if it is smaller. The caller occupies
    /// `waiting_bytes` until then. Returns `None` if the queue is full, or after [`QUEUE_TIMEOUT`].
    pub(super) async fn acquire(
        self: &Arc<Self>,
        bytes: usize,
        waiting_bytes: usize,
    ) -> Option<Share> {
        let bytes = bytes.min(self.capacity);
        if self.queue.is_empty()
            && let Some(share) = self.try_acquire(bytes, 0)
        {
            return Some(share);
        }
        let waiting = self
            .queue_bytes
            .try_acquire_many(waiting_bytes.try_into().ok()?);
        let _borrowed = match &waiting {
            Ok(_) => None,
            Err(_) => Some(self.lender.as_ref()?.lend(waiting_bytes)?),
        };
        let granted = async {
            let _first = self.queue.turn().await;
            self.used.send_modify(|used| *used += bytes);
            let share = Share {
                pool: Arc::clone(self),
                bytes,
            };
            drop(
                self.used
                    .subscribe()
                    .wait_for(|used| *used <= self.capacity)
                    .await,
            );
            share
        };
        timeout(QUEUE_TIMEOUT, granted).await.ok()
    }

    pub(super) fn is_contended(&self) -> bool {
        *self.used.borrow() > self.capacity
    }

    /// Waits until the pool is contended.
    pub(super) async fn contended(&self) {
        drop(
            self.used
                .subscribe()
                .wait_for(|used| *used > self.capacity)
                .await,
        );
    }
}

impl Share {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Offers an idle share to waiters after [`STALL_TIMEOUT`], and completes when it is taken.
    /// They take only as many shares as they need, the oldest first.
    ///
    /// The future must be polled or dropped, because later offers wait behind it.
    pub(super) async fn reclaimed(&mut self) {
        sleep(STALL_TIMEOUT).await;
        let pool = Arc::clone(&self.pool);
        let _oldest = pool.idle.lock().await;
        pool.contended().await;
        self.release();
    }

    fn release(&mut self) {
        let bytes = take(&mut self.bytes);
        self.pool.used.send_modify(|used| *used -= bytes);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn overdraft_is_limited() {
        let pool = Pool::new(10, 0, None);
        let _all = pool.try_acquire(10, 0).unwrap();
        assert!(!pool.is_contended() && pool.try_acquire(3, 2).is_none());
        let more = pool.try_acquire(2, 2).unwrap();
        assert!(pool.is_contended());
        drop(more);
        assert!(!pool.is_contended());
    }

    #[tokio::test(start_paused = true)]
    async fn queue_is_ordered_and_limited_in_bytes_and_time() {
        let (pool, start) = (Pool::new(10, 5, None), Instant::now());
        let _held = pool.acquire(6, 100).await.unwrap();
        let mut first = Box::pin(pool.acquire(11, 5));
        assert!((&mut first).now_or_never().is_none());
        assert!(
            pool.acquire(1, 0).now_or_never().is_none(),
            "it must not overtake"
        );
        assert!(pool.acquire(1, 1).await.is_none());
        assert_eq!(start.elapsed(), Duration::ZERO);
        assert!(first.await.is_none());
        assert_eq!(start.elapsed(), QUEUE_TIMEOUT);
        assert!(
            pool.try_acquire(4, 0).is_some(),
            "a refused waiter holds nothing"
        );
    }
}
