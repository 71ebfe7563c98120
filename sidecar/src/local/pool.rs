//! [`Pool`]: memory that stalled holders give back when others need it.
//!
//! The first waiter already counts as a holder. A pool is therefore contended exactly while its
//! holders exceed its capacity, and each holder can watch for that by itself.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{sleep, timeout};

/// The time without progress after which a client loses what others are waiting for.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a request may wait for memory.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// A number of bytes, which are granted in the order of the requests.
#[derive(Debug)]
pub(super) struct Pool {
    capacity: usize,
    /// The bytes of all shares, including that of the first waiter.
    used: watch::Sender<usize>,
    /// Held by the first waiter.
    queue: Mutex<()>,
    /// The memory that waiters occupy while they wait.
    queue_bytes: Semaphore,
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
    pub(super) fn new(capacity: usize, queue_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            used: watch::Sender::new(0),
            queue: Mutex::new(()),
            queue_bytes: Semaphore::new(queue_bytes),
            idle: Mutex::new(()),
        })
    }

    /// Takes `bytes` ahead of all waiters, if that exceeds the capacity by at most `overdraft`.
    pub(super) fn try_acquire(self: &Arc<Self>, bytes: usize, overdraft: usize) -> Option<Share> {
        let fits = self.used.send_if_modified(|used| {
            let fits = *used + bytes <= self.capacity + overdraft;
            *used += if fits { bytes } else { 0 };
            fits
        });
        fits.then(|| Share { pool: Arc::clone(self), bytes })
    }

    /// Waits for `bytes`, or for the whole pool if it is smaller. The caller occupies
    /// `waiting_bytes` until then. Returns `None` if the queue is full, or after [`QUEUE_TIMEOUT`].
    pub(super) async fn acquire(
        self: &Arc<Self>,
        bytes: usize,
        waiting_bytes: usize,
    ) -> Option<Share> {
        let bytes = bytes.min(self.capacity);
        let has_no_waiter = self.queue.try_lock().is_ok();
        if has_no_waiter && let Some(share) = self.try_acquire(bytes, 0) {
            return Some(share);
        }
        let _waiting = self.queue_bytes.try_acquire_many(waiting_bytes.try_into().ok()?).ok()?;
        let granted = async {
            let _first = self.queue.lock().await;
            self.used.send_modify(|used| *used += bytes);
            let share = Share { pool: Arc::clone(self), bytes };
            drop(self.used.subscribe().wait_for(|used| *used <= self.capacity).await);
            share
        };
        timeout(QUEUE_TIMEOUT, granted).await.ok()
    }

    pub(super) fn is_contended(&self) -> bool {
        *self.used.borrow() > self.capacity
    }

    /// Waits until the pool is contended.
    pub(super) async fn contended(&self) {
        drop(self.used.subscribe().wait_for(|used| *used > self.capacity).await);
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
        let pool = Pool::new(10, 0);
        let _all = pool.try_acquire(10, 0).unwrap();
        assert!(!pool.is_contended() && pool.try_acquire(3, 2).is_none());
        let more = pool.try_acquire(2, 2).unwrap();
        assert!(pool.is_contended());
        drop(more);
        assert!(!pool.is_contended());
    }

    #[tokio::test(start_paused = true)]
    async fn queue_is_ordered_and_limited_in_bytes_and_time() {
        let (pool, start) = (Pool::new(10, 5), Instant::now());
        let _held = pool.acquire(6, 100).await.unwrap();
        let mut first = Box::pin(pool.acquire(11, 5));
        assert!((&mut first).now_or_never().is_none());
        assert!(pool.acquire(1, 0).now_or_never().is_none(), "it must not overtake");
        assert!(pool.acquire(1, 1).await.is_none());
        assert_eq!(start.elapsed(), Duration::ZERO);
        assert!(first.await.is_none());
        assert_eq!(start.elapsed(), QUEUE_TIMEOUT);
        assert!(pool.try_acquire(4, 0).is_some(), "a refused waiter holds nothing");
    }
}
