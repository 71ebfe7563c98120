//! [`UploadSlots`]: how many uploads run at once, which follows what the way to the object store carries.
//!
//! Uploads share the line. On a slow one several at once may each take so long that all of them fail, and
//! start from their first byte again. So each failure that less load may prevent halves their number, down
//! to one, and each success adds one.

use std::sync::{Mutex, PoisonError};

use tokio::sync::{Semaphore, SemaphorePermit};

/// What the result of an upload indicates about the available bandwidth.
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
pub(super) struct UploadSlots {
    permits: Semaphore,
    limit: Mutex<UploadLimit>,
}

impl UploadSlots {
    /// Creates slots for at most `max` concurrent uploads, and for at least one.
    pub(super) fn new(max: usize) -> Self {
        let limit = UploadLimit::new(max);
        Self { permits: Semaphore::new(limit.permits), limit: Mutex::new(limit) }
    }

    /// Waits for a slot. Dropping the permit frees the slot without changing the limit.
    pub(super) async fn acquire(&self) -> SemaphorePermit<'_> {
        self.permits.acquire().await.expect("the semaphore is never closed")
    }

    /// Releases the permit of a finished upload and adjusts the limit.
    pub(super) fn release(&self, permit: SemaphorePermit<'_>, result: UploadResult) {
        let freed = self.limit.lock().unwrap_or_else(PoisonError::into_inner).ended(result);
        permit.forget();
        self.permits.add_permits(freed);
    }
}

/// The state of the concurrency limit.
#[derive(Debug, PartialEq, Eq)]
struct UploadLimit {
    max: usize,
    /// The current limit, from 1 to `max`.
    now: usize,
    /// Used plus free permits. While more than `now` uploads are running, this is their number.
    permits: usize,
}

impl UploadLimit {
    fn new(max: usize) -> Self {
        let max = max.max(1);
        Self { max, now: max, permits: max }
    }

    /// Records a finished upload. Returns how many permits to release in place of its own.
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
            limit.ended(result);
            limit.now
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
