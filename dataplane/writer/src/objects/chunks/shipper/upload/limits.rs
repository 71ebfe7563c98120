//! The limits on concurrent builds and uploads of chunks: [`BuildSlots`] and [`UploadSlots`].

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::objects::context::chunk_memory::ChunkPermit;

/// The number of successful uploads that do not raise the limit after it has fallen to one.
const SERIAL_UPLOADS: usize = 8;

/// The number of concurrent uploads beside a slow upload of the archive. It is above one, because the
/// store may be slow for each request, so that fewer chunks would not help the archive.
const UPLOADS_BESIDE_SLOW_ARCHIVE: usize = 4;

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
        BuildPermit {
            _slot: slot.expect("the semaphore is never closed"),
            memory,
        }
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
    /// The chunk is in the object store.
    Stored,
    /// The chunk is in the object store, but may have taken bandwidth from a slow archive upload.
    StoredBesideSlowArchive,
    /// The upload timed out, or the object store did not complete it.
    Overloaded,
    /// The upload failed for another reason, or there was nothing to ship.
    Other,
}

/// An adaptive limit on concurrent uploads, with FIFO permits.
///
/// Uploads share the bandwidth. On a slow link, concurrent uploads can all time out and restart
/// from their first byte. So each overload failure halves the limit, down to one, and each success
/// raises it by one. A limit of one lasts for [`SERIAL_UPLOADS`], because on a link that carries only
/// one upload, every other attempt would fail otherwise. While the archive is slow, successes move the
/// limit towards [`UPLOADS_BESIDE_SLOW_ARCHIVE`] instead.
pub(crate) struct UploadSlots {
    permits: Semaphore,
    limit: Mutex<UploadLimit>,
}

impl UploadSlots {
    /// Creates slots for at most `max` concurrent uploads, and for at least one.
    pub(crate) fn new(max: usize) -> Self {
        let limit = UploadLimit::new(max);
        Self {
            permits: Semaphore::new(limit.permits),
            limit: Mutex::new(limit),
        }
    }

    /// Waits for a slot. Dropping the permit frees the slot without changing the limit.
    pub(super) async fn acquire(&self) -> SemaphorePermit<'_> {
        self.permits
            .acquire()
            .await
            .expect("the semaphore is never closed")
    }

    /// Releases the permit of a finished upload and adjusts the limit.
    pub(super) fn release(&self, permit: SemaphorePermit<'_>, result: UploadResult) {
        let mut limit = self.limit.lock();
        // Take the free permits back too, or a lower limit would not apply to them.
        let free = self.permits.forget_permits(limit.permits);
        permit.forget();
        self.permits.add_permits(limit.record(result, free));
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
    /// The number of successes for which `current` still stays at one.
    serial_uploads: usize,
}

impl UploadLimit {
    fn new(max: usize) -> Self {
        let max = max.max(1);
        Self {
            max,
            current: max,
            permits: max,
            serial_uploads: 0,
        }
    }

    /// Records a finished upload. Returns how many permits to release in place of its own and of the
    /// `free` ones.
    fn record(&mut self, result: UploadResult, free: usize) -> usize {
        let raised = (self.current + 1).min(self.max);
        match result {
            UploadResult::Stored | UploadResult::StoredBesideSlowArchive
                if self.serial_uploads > 0 =>
            {
                self.serial_uploads -= 1;
            }
            UploadResult::Stored => self.current = raised,
            UploadResult::StoredBesideSlowArchive => {
                self.current = (self.current / 2)
                    .max(UPLOADS_BESIDE_SLOW_ARCHIVE)
                    .min(raised);
            }
            UploadResult::Overloaded => {
                self.current = (self.current / 2).max(1);
                self.serial_uploads = if self.current == 1 { SERIAL_UPLOADS } else { 0 };
            }
            UploadResult::Other => {}
        }
        let others = self.permits.saturating_sub(free + 1);
        self.permits = others.max(self.current);
        self.permits - others
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::objects::context::chunk_memory::ChunkMemory;

    const MIB: u64 = 1 << 20;

    #[test]
    fn build_waits_until_a_core_is_free() {
        let memory = ChunkMemory::new(64 * MIB, 8 * MIB);
        let slots = BuildSlots::new(2);
        let reserve = |bytes| memory.acquire_bytes(bytes).now_or_never();
        let start = || slots.acquire(reserve(3 * MIB).unwrap()).now_or_never();
        let first = start().unwrap();
        let _second = start().unwrap();
        assert!(start().is_none(), "both cores are busy");
        let _waits_for_upload = first.finish(MIB);
        let free = (64 - 3 - 1) * MIB;
        assert!(reserve(free + 1).is_none() && reserve(free).is_some());
        assert!(start().is_some(), "a built chunk must not hold its slot");
    }

    #[test]
    fn failure_halves_limit_and_success_adds_one() {
        let mut limit = UploadLimit::new(4);
        let after = [
            UploadResult::Overloaded,
            UploadResult::Other,
            UploadResult::Stored,
            UploadResult::Stored,
            UploadResult::Stored,
            UploadResult::Overloaded,
            UploadResult::Overloaded,
            UploadResult::Overloaded,
        ]
        .map(|result| {
            limit.record(result, 0);
            limit.current
        });
        assert_eq!(after, [2, 2, 3, 4, 4, 2, 1, 1]);
        assert_eq!(UploadLimit::new(0), UploadLimit::new(1));
    }

    #[test]
    fn limit_of_one_outlasts_eight_successes() {
        let mut limit = UploadLimit::new(3);
        limit.record(UploadResult::Overloaded, 0);
        let after = [UploadResult::Stored; 10].map(|result| {
            limit.record(result, 0);
            limit.current
        });
        assert_eq!(after, [1, 1, 1, 1, 1, 1, 1, 1, 2, 3]);
    }

    #[test]
    fn slow_archive_moves_the_limit_to_four_from_both_sides() {
        let record = |limit: &mut UploadLimit| {
            limit.record(UploadResult::StoredBesideSlowArchive, 0);
            limit.current
        };
        let mut limit = UploadLimit::new(64);
        assert_eq!([(); 6].map(|()| record(&mut limit)), [32, 16, 8, 4, 4, 4]);
        limit.record(UploadResult::Overloaded, 0);
        limit.record(UploadResult::Overloaded, 0);
        assert_eq!(
            [(); 12].map(|()| record(&mut limit)),
            [1, 1, 1, 1, 1, 1, 1, 1, 2, 3, 4, 4]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn lower_limit_applies_to_free_slots() {
        let slots = UploadSlots::new(64);
        let _running = slots.acquire().await;
        slots.release(slots.acquire().await, UploadResult::Overloaded);
        assert_eq!(slots.permits.available_permits(), 31);
    }

    #[tokio::test(start_paused = true)]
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
        assert_eq!(end(UploadResult::Stored), 1);
    }
}
