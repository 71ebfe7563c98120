//! [`UploadSlots`]: how many uploads run at once, which follows what the way to the object store carries.
//!
//! Uploads share the line. On a slow one several at once may each take so long that all of them fail, and
//! start from their first byte again. So each failure that less load may prevent halves their number, down
//! to one, and each success adds one.

use std::sync::{Mutex, PoisonError};

use tokio::sync::{Semaphore, SemaphorePermit};

/// What the end of an upload says about the line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UploadResult {
    /// The chunk is shipped.
    Shipped,
    /// It took too long, or the object store did not complete it.
    Overloaded,
    /// It failed for another reason, or there was nothing to ship.
    Other,
}

/// Permits for uploads, first come, first served.
pub(super) struct UploadSlots {
    permits: Semaphore,
    limit: Mutex<UploadLimit>,
}

impl UploadSlots {
    /// Slots for at most `max` uploads at once, and for at least one.
    pub(super) fn new(max: usize) -> Self {
        let limit = UploadLimit::new(max);
        Self { permits: Semaphore::new(limit.permits), limit: Mutex::new(limit) }
    }

    /// Waits for a slot. A permit that is dropped frees its slot and changes nothing else.
    pub(super) async fn acquire(&self) -> SemaphorePermit<'_> {
        self.permits.acquire().await.expect("the semaphore is never closed")
    }

    /// Takes a permit back after its upload has ended.
    pub(super) fn release(&self, permit: SemaphorePermit<'_>, result: UploadResult) {
        let freed = self.limit.lock().unwrap_or_else(PoisonError::into_inner).ended(result);
        permit.forget();
        self.permits.add_permits(freed);
    }
}

/// The number of uploads at once. Pure.
#[derive(Debug, PartialEq, Eq)]
struct UploadLimit {
    max: usize,
    /// How many may run at once now; from 1 to `max`.
    now: usize,
    /// Permits in use and free ones. While more than `now` uploads run, it is their number.
    permits: usize,
}

impl UploadLimit {
    fn new(max: usize) -> Self {
        let max = max.max(1);
        Self { max, now: max, permits: max }
    }

    /// An upload has ended. Returns how many permits are free in place of its own.
    fn ended(&mut self, result: UploadResult) -> usize {
        self.now = match result {
            UploadResult::Shipped => (self.now + 1).min(self.max),
            UploadResult::Overloaded => (self.now / 2).max(1),
            UploadResult::Other => self.now,
        };
        let others = self.permits.saturating_sub(1);
        self.permits = others.max(self.now);
        self.permits - others
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_halve_the_limit_and_successes_raise_it_by_one() {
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
            limit.ended(result);
            limit.now
        });
        assert_eq!(after, [2, 1, 1, 1, 2, 3, 4, 4]);
        assert_eq!(UploadLimit::new(0), UploadLimit::new(1));
    }

    #[tokio::test]
    async fn no_upload_starts_while_more_than_the_limit_run() {
        let slots = UploadSlots::new(4);
        let mut running = Vec::new();
        for _ in 0..4 {
            running.push(slots.acquire().await);
        }
        let mut end = |result| {
            slots.release(running.pop().unwrap(), result);
            slots.permits.available_permits()
        };
        // The limit is 2, then 1, and 3, 2 and 1 uploads still run.
        assert_eq!(end(UploadResult::Overloaded), 0);
        assert_eq!(end(UploadResult::Overloaded), 0);
        assert_eq!(end(UploadResult::Other), 0);
        // The last one succeeds: 2 may run.
        assert_eq!(end(UploadResult::Shipped), 2);
    }
}
