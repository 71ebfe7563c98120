//! [`ChunkMemory`] is the memory budget that the tasks share for chunks and snapshots.

use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::ChunkRef;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::objects::settings::CHUNK_MEMORY_FACTOR;

/// The minimum memory needed to build a chunk, because of the compression tables.
const BUILD_BYTES_MIN: u64 = 2 << 20;

/// The memory overhead of each batch while a chunk is built.
const BATCH_BYTES: u64 = 128;

/// The size of the smallest encoded batch in bytes.
const BATCH_BYTES_MIN: u64 = 20;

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

impl ChunkContent {
    /// Returns the content of a chunk that is built from stored ones.
    pub(crate) fn of(sources: &[ChunkRef]) -> Self {
        let record_bytes = sources.iter().map(|it| it.plain_bytes).sum();
        let records: u64 = sources
            .iter()
            .map(|it| it.next_offset - it.base_offset)
            .sum();
        Self {
            record_bytes,
            batches_max: records.min(record_bytes / BATCH_BYTES_MIN),
        }
    }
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
        Self {
            free: Arc::new(Semaphore::new(bytes_max)),
            bytes_max,
            reserved_bytes,
        }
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
    pub(crate) fn try_acquire_ahead(&self, content: ChunkContent) -> Option<ChunkPermit> {
        let build_bytes = self.build_bytes(content);
        // Building finishes quickly, so count only the object, which may wait for hours.
        let object_bytes = usize::try_from(u64::from(build_bytes) / CHUNK_MEMORY_FACTOR).ok()?;
        if self.free.available_permits() < self.reserved_bytes.saturating_add(object_bytes) {
            return None;
        }
        Arc::clone(&self.free)
            .try_acquire_many_owned(build_bytes)
            .ok()
            .map(ChunkPermit)
    }

    /// Returns the memory needed to build a chunk. It is capped at the whole budget, because a
    /// single batch may exceed the chunk size.
    fn build_bytes(
        &self,
        ChunkContent {
            record_bytes,
            batches_max,
        }: ChunkContent,
    ) -> u32 {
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

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns `count` MiB of records without batch overhead.
    fn mib(count: u64) -> ChunkContent {
        ChunkContent {
            record_bytes: count * MIB,
            batches_max: 0,
        }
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
    fn batch_overhead_is_counted() {
        let memory = ChunkMemory::new(64 * MIB, 8 * MIB);
        let tiny = ChunkContent {
            record_bytes: 2 * MIB,
            batches_max: 100 << 10,
        };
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
            assert!(
                memory.acquire(mib(largest)).now_or_never().is_some(),
                "{largest} MiB"
            );
        }
    }
}
