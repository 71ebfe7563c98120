//! The limits on uploads: [`ChunkMemory`] for memory, and [`BuildSlots`] and [`UploadSlots`] for
//! concurrency.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::objects::shipper::plan::CHUNK_MEMORY_FACTOR;

/// The minimum memory needed to build a chunk, because of the compression tables.
const BUILD_BYTES_MIN: u64 = 2 << 20;

/// The memory overhead of each batch while a chunk is built.
const BATCH_BYTES: u64 = 128;

/// The memory budget for chunks and for the snapshot that is being published. One permit is one byte.
///
/// A chunk needs more memory while it is built than afterwards, so its permit shrinks. Streams get
/// memory for their first chunk in FIFO order. Further chunks of a stream are built ahead only if
/// the largest chunk of another stream still fits, so a hanging upload does not block other
/// streams.
#[derive(Clone)]
pub(crate) struct ChunkMemory {
    free: Arc<Semaphore>,
    bytes_max: usize,
    /// Building ahead must leave this much memory free.
    reserved_bytes: usize,
}

/// The size of the input of a chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkContent {
    pub(crate) record_bytes: u64,
    /// An upper bound on the number of batches.
    pub(crate) batches_max: u64,
}

/// The memory of one chunk or snapshot. Dropping it frees the memory.
pub(crate) struct ChunkPermit(OwnedSemaphorePermit);

impl ChunkMemory {
    /// Creates a budget. `chunk_bytes_max` is the record size of the largest chunk.
    pub(crate) fn new(bytes_max: u64, chunk_bytes_max: u64) -> Self {
        let to_usize = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let bytes_max = to_usize(bytes_max).min(Semaphore::MAX_PERMITS);
        let largest = to_usize(chunk_bytes_max.saturating_mul(CHUNK_MEMORY_FACTOR));
        let reserved_bytes = largest.max(bytes_max / 2);
        Self { free: Arc::new(Semaphore::new(bytes_max)), bytes_max, reserved_bytes }
    }

    /// Waits, in FIFO order, for the memory to build a chunk.
    pub(crate) async fn acquire(&self, content: ChunkContent) -> ChunkPermit {
        self.acquire_bytes(self.build_bytes(content).into()).await
    }

    /// Waits, in FIFO order, for this much memory, or for the whole budget if that is less.
    pub(crate) async fn acquire_bytes(&self, bytes: u64) -> ChunkPermit {
        let permit = Arc::clone(&self.free).acquire_many_owned(self.capped(bytes));
        ChunkPermit(permit.await.expect("the semaphore is never closed"))
    }

    /// Reserves the memory to build a chunk ahead, if enough is free now.
    pub(super) fn try_acquire_ahead(&self, content: ChunkContent) -> Option<ChunkPermit> {
        let build_bytes = self.build_bytes(content);
        // Building finishes quickly, so count only the object, which may wait for hours.
        let object_bytes = usize::try_from(u64::from(build_bytes) / CHUNK_MEMORY_FACTOR).ok()?;
        if self.free.available_permits() < self.reserved_bytes.saturating_add(object_bytes) {
            return None;
        }
        Arc::clone(&self.free).try_acquire_many_owned(build_bytes).ok().map(ChunkPermit)
    }

    /// Returns the memory needed to build a chunk. It is capped at the whole budget, because a
    /// single batch may exceed the chunk size.
    fn build_bytes(&self, ChunkContent { record_bytes, batches_max }: ChunkContent) -> u32 {
        let build_bytes = record_bytes
            .saturating_mul(CHUNK_MEMORY_FACTOR)
            .saturating_add(batches_max.saturating_mul(BATCH_BYTES))
            .max(BUILD_BYTES_MIN);
        self.capped(build_bytes)
    }

    fn capped(&self, bytes: u64) -> u32 {
        let bytes_max = u32::try_from(self.bytes_max).unwrap_or(u32::MAX);
        u32::try_from(bytes).unwrap_or(u32::MAX).min(bytes_max)
    }
}

impl ChunkPermit {
    /// Releases all memory except that of the finished object.
    pub(crate) fn shrink_to(&mut self, object_bytes: u64) {
        let object_bytes = usize::try_from(object_bytes).unwrap_or(usize::MAX);
        let unused = self.0.num_permits().saturating_sub(object_bytes);
        drop(self.0.split(unused));
    }
}

/// Limits the chunks that are being read or built to one per core, in FIFO order.
///
/// Additional builds would only wait for a thread with their records in memory. With this limit,
/// the allocator can pass the memory of one build to the next, instead of faulting in new pages.
pub(crate) struct BuildSlots(Arc<Semaphore>);

/// The slot and the memory of a chunk that is being read or built.
pub(super) struct BuildPermit {
    _slot: OwnedSemaphorePermit,
    memory: ChunkPermit,
}

impl BuildSlots {
    pub(crate) fn new(cores: usize) -> Self {
        Self(Arc::new(Semaphore::new(cores)))
    }

    /// Waits for a slot. The memory is reserved first, so that a slot never waits for an upload.
    pub(super) async fn acquire(&self, memory: ChunkPermit) -> BuildPermit {
        let slot = Arc::clone(&self.0).acquire_owned().await;
        BuildPermit { _slot: slot.expect("the semaphore is never closed"), memory }
    }
}

impl BuildPermit {
    /// Releases the slot, and all memory except that of the finished object.
    pub(super) fn finish(self, object_bytes: u64) -> ChunkPermit {
        let mut memory = self.memory;
        memory.shrink_to(object_bytes);
        memory
    }
}

/// The result of an upload, classified by what it indicates about the available bandwidth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UploadResult {
    /// The chunk was shipped.
    Shipped,
    /// The upload timed out, or the object store did not complete it.
    Overloaded,
    /// The upload failed for another reason, or there was nothing to ship.
    Other,
}

/// An adaptive limit on concurrent uploads, with FIFO permits.
///
/// Uploads share the bandwidth. On a slow link, concurrent uploads can all time out and restart
/// from their first byte. So each overload failure halves the limit, down to one, and each success
/// raises it by one.
pub(crate) struct UploadSlots {
    permits: Semaphore,
    limit: Mutex<UploadLimit>,
}

impl UploadSlots {
    /// Creates slots for at most `max` concurrent uploads, and for at least one.
    pub(crate) fn new(max: usize) -> Self {
        let limit = UploadLimit::new(max);
        Self { permits: Semaphore::new(limit.permits), limit: Mutex::new(limit) }
    }

    /// Waits for a slot. Dropping the permit frees the slot without changing the limit.
    pub(super) async fn acquire(&self) -> SemaphorePermit<'_> {
        self.permits.acquire().await.expect("the semaphore is never closed")
    }

    /// Releases the permit of a finished upload and adjusts the limit.
    pub(super) fn release(&self, permit: SemaphorePermit<'_>, result: UploadResult) {
        let freed = self.limit.lock().record(result);
        permit.forget();
        self.permits.add_permits(freed);
    }
}

/// The state of the concurrency limit.
#[derive(Debug, PartialEq, Eq)]
struct UploadLimit {
    max: usize,
    /// The current limit, from 1 to `max`.
    current: usize,
    /// The number of used and free permits. It exceeds `current` only while more uploads than that
    /// are still running.
    permits: usize,
}

impl UploadLimit {
    fn new(max: usize) -> Self {
        let max = max.max(1);
        Self { max, current: max, permits: max }
    }

    /// Records a finished upload. Returns how many permits to release in place of its own.
    fn record(&mut self, result: UploadResult) -> usize {
        self.current = match result {
            UploadResult::Shipped => (self.current + 1).min(self.max),
            UploadResult::Overloaded => (self.current / 2).max(1),
            UploadResult::Other => self.current,
        };
        let others = self.permits.saturating_sub(1);
        self.permits = others.max(self.current);
        self.permits - others
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns `count` MiB of records without batch overhead.
    fn mib(count: u64) -> ChunkContent {
        ChunkContent { record_bytes: count * MIB, batches_max: 0 }
    }

    #[test]
    fn built_chunk_releases_memory() {
        let memory = ChunkMemory::new(64 * MIB, 8 * MIB);
        let free_mib = || memory.free.available_permits() >> 20;
        let mut first = memory.acquire(mib(8)).now_or_never().unwrap();
        assert_eq!(free_mib(), 40);
        first.shrink_to(4 * MIB);
        assert_eq!(free_mib(), 60);
        first.shrink_to(5 * MIB);
        assert_eq!(free_mib(), 60, "a permit never grows");
        drop(first);
        let small = memory.acquire(mib(0)).now_or_never().unwrap();
        assert_eq!(free_mib(), 62);
        drop(small);
        let larger_than_all = memory.acquire(mib(100)).now_or_never().unwrap();
        assert_eq!(free_mib(), 0);
        drop(larger_than_all);
        assert_eq!(free_mib(), 64);
    }

    #[test]
    fn build_waits_until_a_core_is_free() {
        let (memory, slots) = (ChunkMemory::new(64 * MIB, 8 * MIB), BuildSlots::new(2));
        let start = || slots.acquire(memory.acquire(mib(1)).now_or_never().unwrap()).now_or_never();
        let (first, _second) = (start().unwrap(), start().unwrap());
        assert!(start().is_none(), "both cores are busy");
        let _waits_for_upload = first.finish(MIB);
        assert_eq!(memory.free.available_permits(), (64 - 3 - 1) << 20);
        assert!(start().is_some(), "a built chunk must not hold its slot");
    }

    #[test]
    fn batch_overhead_is_counted() {
        let memory = ChunkMemory::new(64 * MIB, 8 * MIB);
        let tiny = ChunkContent { record_bytes: 2 * MIB, batches_max: 100 << 10 };
        let _permit = memory.acquire(tiny).now_or_never().unwrap();
        let batches_bytes = 100 * 1024 * 128;
        assert_eq!(memory.free.available_permits(), (58 << 20) - batches_bytes);
    }

    #[test]
    fn building_ahead_leaves_memory_for_other_streams() {
        // The budget fits two of the largest chunks in one case, and only one in the other.
        for largest in [10, 16] {
            let memory = ChunkMemory::new(60 * MIB, largest * MIB);
            let built_ahead = || {
                let mut permit = memory.try_acquire_ahead(mib(5))?;
                permit.shrink_to(5 * MIB);
                Some(permit)
            };
            let ahead: Vec<_> = std::iter::from_fn(built_ahead).take(100).collect();
            assert!(!ahead.is_empty());
            assert!(memory.acquire(mib(largest)).now_or_never().is_some(), "{largest} MiB");
        }
    }

    #[test]
    fn failure_halves_limit_and_success_adds_one() {
        let mut limit = UploadLimit::new(4);
        let after = [
            UploadResult::Overloaded,
            UploadResult::Overloaded,
            UploadResult::Overloaded,
            UploadResult::Other,
            UploadResult::Shipped,
            UploadResult::Shipped,
            UploadResult::Shipped,
            UploadResult::Shipped,
        ]
        .map(|result| {
            limit.record(result);
            limit.current
        });
        assert_eq!(after, [2, 1, 1, 1, 2, 3, 4, 4]);
        assert_eq!(UploadLimit::new(0), UploadLimit::new(1));
    }

    #[tokio::test]
    async fn no_upload_starts_above_the_limit() {
        let slots = UploadSlots::new(4);
        let mut running = Vec::new();
        for _ in 0..4 {
            running.push(slots.acquire().await);
        }
        let mut end = |result| {
            slots.release(running.pop().unwrap(), result);
            slots.permits.available_permits()
        };
        // The limit drops to 2 and then 1, while 3, 2 and 1 uploads are still running.
        assert_eq!(end(UploadResult::Overloaded), 0);
        assert_eq!(end(UploadResult::Overloaded), 0);
        assert_eq!(end(UploadResult::Other), 0);
        // The last upload succeeds, which raises the limit to 2.
        assert_eq!(end(UploadResult::Shipped), 2);
    }
}
