//! A memory limit that several readers share. Readers that hold no memory get priority.
//!
//! It combines three instances of [`Budget`]: a pool, a reserve and the open chunks.
//!
//! All partitions of a budget share one pool. A reader whose consumer has stalled keeps its bytes,
//! and must not starve the others. Each partition therefore has its own reserve, which only readers
//! that hold nothing may use, so a stalled partition cannot block another one. Within a partition,
//! the budget reports when such a reader waits. The owner of a stalled reader then drops it, and
//! later opens another one at the same position.
//!
//! Chunks are decoded a few frames ahead of their reader. These frames are not counted; instead,
//! the number of open chunks per partition is limited. A small chunk counts as a fraction of one,
//! by its size, so many of them can be fetched in parallel.
//!
//! Prefetched chunks borrow from the pool, and are evicted as soon as records need their memory.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt as _;
use pyramid_runtime::{Budget, Reservation};
use tokio::sync::{Notify, watch};

use crate::prefetch::{Downloads, Prefetcher};

/// The limit on prefetched chunks in a large or unlimited budget.
const PREFETCH_BYTES_MAX: usize = 64 << 20;

/// The default number of concurrently open chunks.
const CHUNKS_MAX: usize = 4;

/// An open chunk counts as a multiple of this size, which also covers a connection.
const CHUNK_BYTES_MIN: usize = 64 << 10;

/// The memory of a large open chunk, which covers the frames that are decoded ahead.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// A limit on buffered bytes. Clones are cheap and share the limit.
#[derive(Clone, Debug)]
pub struct ReadBudget {
    pool: Budget,
    downloads: Arc<Downloads>,
    /// The memory for the readers of a partition that hold nothing.
    reserve: Option<Budget>,
    chunks: Budget,
    /// The readers of the partition that hold nothing and wait to open a chunk.
    chunk_waiters: WaiterCount,
}

#[derive(Clone, Debug, Default)]
struct WaiterCount(watch::Sender<usize>);

/// Counts one waiter until it is dropped.
struct Waiter<'a>(&'a WaiterCount);

impl WaiterCount {
    fn add(&self) -> Waiter<'_> {
        self.0.send_modify(|count| *count += 1);
        Waiter(self)
    }

    fn is_positive(&self) -> bool {
        *self.0.borrow() > 0
    }

    async fn wait_until_positive(&self) {
        // This count owns the sender, so the wait cannot fail.
        drop(self.0.subscribe().wait_for(|count| *count > 0).await);
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}

/// One reader's account in a [`ReadBudget`].
#[derive(Debug)]
pub struct BudgetShare {
    budget: ReadBudget,
    usage: Arc<ShareUsage>,
}

#[derive(Debug, Default)]
struct ShareUsage {
    bytes: AtomicUsize,
    /// Signals that `bytes` has dropped to 0.
    empty_notify: Notify,
}

/// Bytes reserved from a budget. Dropping the permit releases them.
#[derive(Debug)]
pub struct BytePermit {
    reservation: Reservation,
    bytes: usize,
    usage: Arc<ShareUsage>,
}

impl ReadBudget {
    /// Creates a budget of `bytes` with a single partition and no reserve. Prefetched chunks may
    /// borrow half of it, up to 64 MiB.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self::with_chunks(bytes, CHUNKS_MAX, (bytes / 2).min(PREFETCH_BYTES_MAX))
    }

    /// Works like [`Self::new`], with at most `chunks_max` open large chunks, and at least 1.
    /// Prefetched chunks may borrow `prefetch_bytes_max`.
    #[must_use]
    pub fn with_chunks(bytes: usize, chunks_max: usize, prefetch_bytes_max: usize) -> Self {
        let pool = Budget::new(bytes);
        Self {
            downloads: Arc::new(Downloads::new(pool.clone(), prefetch_bytes_max)),
            pool,
            reserve: None,
            chunks: chunk_budget(chunks_max),
            chunk_waiters: WaiterCount::default(),
        }
    }

    /// Creates a budget that limits only chunks. Its readers need fewer calls to the Writer, but
    /// each one that is not polled keeps up to 4 MiB in its connection.
    #[must_use]
    pub fn unlimited() -> Self {
        Self::new(usize::MAX)
    }

    /// Creates a partition with an additional `reserve_bytes` for readers that hold nothing, and at
    /// most `chunks_max` open large chunks. Both values are raised to at least 1.
    #[must_use]
    pub fn partition(&self, reserve_bytes: usize, chunks_max: usize) -> Self {
        Self {
            pool: self.pool.clone(),
            downloads: Arc::clone(&self.downloads),
            reserve: Some(Budget::new(reserve_bytes)),
            chunks: chunk_budget(chunks_max),
            chunk_waiters: WaiterCount::default(),
        }
    }

    /// Returns the last resort of a reader that holds nothing.
    fn reserve_or_pool(&self) -> &Budget {
        self.reserve.as_ref().unwrap_or(&self.pool)
    }

    /// Creates an empty account for one reader.
    #[must_use]
    pub fn share(&self) -> BudgetShare {
        BudgetShare {
            budget: self.clone(),
            usage: Arc::default(),
        }
    }

    /// Returns whether at least half of the pool is free.
    #[must_use]
    pub fn is_half_free(&self) -> bool {
        self.free() >= self.pool.capacity() / 2
    }

    /// Returns the number of free bytes in the pool, including those of prefetched chunks.
    #[must_use]
    pub fn free(&self) -> usize {
        self.downloads.available_bytes()
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.pool.capacity() < usize::MAX
    }

    /// Returns whether a reader of this partition holds nothing, and waits for memory or a chunk.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.reserve_or_pool().is_contended() || self.chunk_waiters.is_positive()
    }

    /// Waits until a reader of this partition holds nothing and waits for memory. Without a
    /// reserve, any waiting reader counts.
    pub async fn wait_for_memory_contention(&self) {
        self.reserve_or_pool().contended().await;
    }

    /// Waits until a reader of this partition holds nothing and waits to open a chunk.
    pub async fn wait_for_chunk_contention(&self) {
        self.chunk_waiters.wait_until_positive().await;
    }

    pub(crate) fn prefetcher(&self) -> Prefetcher {
        Prefetcher::new(&self.downloads)
    }

    async fn reserve_from_pool(&self, bytes: usize) -> Reservation {
        // Join the queue first, so that no new download takes the memory of an evicted one.
        let mut waiting = pin!(self.pool.reserve(bytes));
        if let Some(reservation) = waiting.as_mut().now_or_never() {
            return reservation;
        }
        self.downloads.yield_to_waiters();
        waiting.await
    }
}

fn chunk_budget(chunks_max: usize) -> Budget {
    Budget::new(chunks_max.max(1) * CHUNK_BYTES_MAX)
}

fn open_chunk_bytes(plain_bytes: u64) -> usize {
    let bytes = usize::try_from(plain_bytes).unwrap_or(usize::MAX);
    bytes
        .clamp(1, CHUNK_BYTES_MAX)
        .next_multiple_of(CHUNK_BYTES_MIN)
}

impl BudgetShare {
    /// Waits until `bytes` are free and reserves them.
    pub async fn acquire(&self, bytes: usize) -> BytePermit {
        let from_reserve = async {
            let reserve = self.budget.reserve.as_ref()?;
            self.wait_until_empty().await;
            Some(reserve.reserve(bytes).await)
        };
        let reservation = tokio::select! {
            biased;
            reservation = self.budget.reserve_from_pool(bytes) => reservation,
            Some(reservation) = from_reserve => reservation,
        };
        self.usage.bytes.fetch_add(bytes, Ordering::AcqRel);
        BytePermit {
            reservation,
            bytes,
            usage: Arc::clone(&self.usage),
        }
    }

    /// Waits for the memory to open a chunk that decodes to `plain_bytes`.
    pub(crate) async fn open_chunk(&self, plain_bytes: u64) -> Reservation {
        let count_as_waiter = async {
            self.wait_until_empty().await;
            let _waiter = self.budget.chunk_waiters.add();
            std::future::pending().await
        };
        tokio::select! {
            biased;
            reservation = self.budget.chunks.reserve(open_chunk_bytes(plain_bytes)) => reservation,
            never = count_as_waiter => never,
        }
    }

    pub(crate) fn budget(&self) -> &ReadBudget {
        &self.budget
    }

    async fn wait_until_empty(&self) {
        loop {
            // Register before loading `bytes`, so that no notification is missed.
            let emptied = self.usage.empty_notify.notified();
            if self.usage.bytes.load(Ordering::Acquire) == 0 {
                return;
            }
            emptied.await;
        }
    }
}

impl BytePermit {
    /// Splits off a permit for up to `bytes`.
    #[must_use]
    pub fn split(&mut self, bytes: usize) -> Self {
        let reservation = self.reservation.split(bytes);
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self {
            reservation,
            bytes,
            usage: Arc::clone(&self.usage),
        }
    }

    /// Keeps the bytes reserved, but no longer counts them as held by their reader. This is for a
    /// reader with several consumers, of which one may stall.
    pub fn detach(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if bytes > 0 && self.usage.bytes.fetch_sub(bytes, Ordering::AcqRel) == bytes {
            self.usage.empty_notify.notify_waiters();
        }
    }
}

impl Drop for BytePermit {
    fn drop(&mut self) {
        self.detach();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn try_acquire(share: &BudgetShare, bytes: usize) -> Option<BytePermit> {
        share.acquire(bytes).now_or_never()
    }

    #[tokio::test(start_paused = true)]
    async fn budget_is_never_exceeded() {
        let budget = ReadBudget::new(10);
        let first = budget.share();
        let second = budget.share();
        let held = first.acquire(6).await;
        assert!(try_acquire(&second, 5).is_none());
        assert!(try_acquire(&second, 4).is_some());
        drop(held);
        assert!(try_acquire(&second, 5).is_some());
        assert_eq!(budget.free(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn oversized_item_takes_the_whole_budget() {
        let budget = ReadBudget::new(10);
        let held = budget.share().acquire(11).await;
        assert_eq!(budget.free(), 0);
        drop(held);
        assert_eq!(budget.free(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn split_permit_is_released_separately() {
        let budget = ReadBudget::new(10);
        let mut held = budget.share().acquire(6).await;
        drop(held.split(2));
        assert_eq!(budget.free(), 6);
        drop(held.split(9));
        assert_eq!(budget.free(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn only_empty_readers_may_use_the_reserve() {
        let budget = ReadBudget::new(10);
        let part = budget.partition(5, 1);
        let greedy = part.share();
        let modest = part.share();
        let _all = greedy.acquire(10).await;
        assert!(try_acquire(&greedy, 1).is_none());
        let held = try_acquire(&modest, 3);
        assert!(held.is_some());
        assert!(
            try_acquire(&modest, 1).is_none(),
            "the reader already holds bytes"
        );
        assert!(
            try_acquire(&part.share(), 3).is_none(),
            "the reserve is limited too"
        );
        assert!(
            try_acquire(&budget.partition(5, 1).share(), 3).is_some(),
            "each partition has a reserve"
        );
        drop(held);
        assert!(try_acquire(&modest, 5).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn detached_bytes_do_not_bar_a_reader_from_the_reserve() {
        let budget = ReadBudget::new(10);
        let share = budget.partition(5, 1).share();
        let mut held = share.acquire(10).await;
        assert!(try_acquire(&share, 1).is_none());
        held.detach();
        let _part = held.split(4);
        drop(held);
        assert_eq!(budget.free(), 6);
        let _pool = budget.share().acquire(6).await;
        assert!(try_acquire(&share, 5).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_reader_uses_the_reserve_once_empty() {
        let budget = ReadBudget::new(10);
        let part = budget.partition(5, 1);
        let greedy = part.share();
        let modest = part.share();
        let _all = greedy.acquire(10).await;
        let held = try_acquire(&modest, 3);
        let mut waiting = Box::pin(modest.acquire(4));
        assert!((&mut waiting).now_or_never().is_none());
        drop(held);
        assert!(waiting.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_empty_reader_causes_contention() {
        let part = ReadBudget::new(10).partition(5, 1);
        let greedy = part.share();
        let modest = part.share();
        let _all = (greedy.acquire(10).await, greedy.open_chunk(8 << 20).await);
        let _reserve = part.share().acquire(4).await;
        let wanted = || {
            let memory = part.wait_for_memory_contention().now_or_never();
            (
                memory.is_some(),
                part.wait_for_chunk_contention().now_or_never().is_some(),
            )
        };
        let held = modest.acquire(1).await;
        let mut for_memory = Box::pin(modest.acquire(4));
        let mut for_chunk = Box::pin(modest.open_chunk(1));
        assert!((&mut for_memory).now_or_never().is_none());
        assert!((&mut for_chunk).now_or_never().is_none());
        assert_eq!(wanted(), (false, false));
        drop(held);
        assert!((&mut for_memory).now_or_never().is_none());
        assert_eq!(wanted(), (true, false));
        assert!((&mut for_chunk).now_or_never().is_none());
        drop(for_memory);
        assert_eq!(wanted(), (false, true));
        drop(for_chunk);
        assert!(!part.is_contended());
    }

    #[tokio::test(start_paused = true)]
    async fn open_chunks_are_limited() {
        let part = ReadBudget::new(10).partition(5, 1);
        let open = part.share().open_chunk(8 << 20).await;
        assert!(part.share().open_chunk(8 << 20).now_or_never().is_none());
        drop(open);
        assert!(part.share().open_chunk(8 << 20).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn small_chunks_are_opened_by_their_size() {
        for (plain_bytes, expected) in [(0, 64), (64 << 10, 64), ((64 << 10) + 1, 32), (1 << 20, 4)]
        {
            let share = ReadBudget::new(10).share();
            let open: Vec<_> =
                std::iter::from_fn(|| share.open_chunk(plain_bytes).now_or_never()).collect();
            assert_eq!(open.len(), expected, "{plain_bytes} bytes");
        }
    }
}
