//! The window of a `Read` call: the bytes of batches that the Writer may send in it.
//!
//! The window is reserved from the reader's budget before the call, so everything that arrives has
//! a place, and a reader that is not polled leaves nothing waiting at the Writer. When the window
//! is used up, the call ends, and the reader reserves another one.

use std::time::Duration;

use pyramid_protocol::limits::MESSAGE_BYTES_MAX;
use tokio::time::{Instant, sleep_until};

use crate::budget::{BudgetShare, BytePermit};

/// The window that needs no reservation, so that any number of idle readers can wait for records.
const UNRESERVED_BYTES: usize = 16 << 10;

/// The largest window, which equals HTTP/2's. The Writer can therefore always finish a call.
const WINDOW_BYTES_MAX: usize = 4 << 20;

/// A window takes at most a quarter of the free memory, but is not reduced below this size.
const WINDOW_BYTES_MIN: usize = 256 << 10;

/// The time for which a reader that has caught up keeps a reserved window.
const LIFETIME: Duration = Duration::from_secs(2);

/// The window that a reader wants for its next call. The default needs no reservation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WindowRequest {
    /// The size of the next batch, if it is known.
    needed_bytes: usize,
    wanted_bytes: usize,
}

impl WindowRequest {
    fn bytes(self, free_bytes: usize) -> usize {
        let fair_bytes = (free_bytes / 4).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        self.wanted_bytes
            .min(fair_bytes)
            .max(self.needed_bytes)
            .max(UNRESERVED_BYTES)
    }
}

/// The window of one call.
pub(super) struct Window {
    /// The size, or 0 if the reader has no budget.
    pub(super) bytes: usize,
    used_bytes: usize,
    left_bytes: usize,
    /// The part of the reservation that no batch has taken yet.
    reserved: Option<BytePermit>,
    opened_at: Instant,
    /// Whether the call has reached the end of the stream.
    pub(super) is_caught_up: bool,
}

impl Window {
    /// Waits until the budget has room for the window.
    pub(super) async fn reserve(share: &BudgetShare, request: WindowRequest) -> Self {
        let budget = share.budget();
        let bytes = if budget.is_limited() {
            request.bytes(budget.free())
        } else {
            0
        };
        let reserved = if bytes > UNRESERVED_BYTES {
            Some(share.acquire(bytes).await)
        } else {
            None
        };
        Self {
            bytes,
            used_bytes: 0,
            left_bytes: bytes,
            reserved,
            opened_at: Instant::now(),
            is_caught_up: false,
        }
    }

    /// Returns the memory for batches that have arrived. Only an unreserved window has to wait.
    pub(super) async fn take(&mut self, share: &BudgetShare, bytes: usize) -> BytePermit {
        self.used_bytes += bytes;
        self.left_bytes = self.left_bytes.saturating_sub(bytes);
        match &mut self.reserved {
            Some(reserved) => reserved.split(bytes),
            None => share.acquire(bytes).await,
        }
    }

    /// Gives the reservation back, because the Writer sends no batches after a chunk location.
    pub(super) fn release(&mut self) {
        self.reserved = None;
        self.left_bytes = 0;
    }

    /// Returns the request for the next call after the Writer has held back a batch of
    /// `batch_bytes`, or `None` if that batch would have fit.
    pub(super) fn after_refusal(&self, batch_bytes: u64) -> Option<WindowRequest> {
        let needed_bytes = usize::try_from(batch_bytes)
            .ok()
            .filter(|it| *it <= MESSAGE_BYTES_MAX)?;
        (needed_bytes > self.left_bytes).then(|| self.next_request(needed_bytes))
    }

    /// A reader that is behind wants the largest window, and one that has caught up wants twice
    /// what it has just used.
    fn next_request(&self, needed_bytes: usize) -> WindowRequest {
        let wanted_bytes = if !self.is_caught_up {
            WINDOW_BYTES_MAX
        } else if self.reserved.is_some() || self.opened_at.elapsed() < LIFETIME {
            2 * self.used_bytes
        } else {
            0
        };
        WindowRequest {
            needed_bytes,
            wanted_bytes,
        }
    }

    /// Waits until a reader that has caught up must give its reservation back, and returns the
    /// request for the next call. This method is cancel safe.
    pub(super) async fn expired(&self, share: &BudgetShare) -> WindowRequest {
        if !self.is_caught_up || self.reserved.is_none() {
            return std::future::pending().await;
        }
        tokio::select! {
            biased;
            () = share.budget().wait_for_memory_contention() => WindowRequest::default(),
            () = sleep_until(self.opened_at + LIFETIME) => self.next_request(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_fits_the_next_batch_and_the_free_memory() {
        for (needed_bytes, wanted_bytes, free_bytes, expected) in [
            (0, 0, 64 << 20, UNRESERVED_BYTES),
            (100, UNRESERVED_BYTES + 1, 0, UNRESERVED_BYTES + 1),
            (100, usize::MAX, 64 << 20, WINDOW_BYTES_MAX),
            (100, usize::MAX, 8 << 20, 2 << 20),
            (100, usize::MAX, 0, WINDOW_BYTES_MIN),
            (2 << 20, 0, 0, 2 << 20),
        ] {
            let request = WindowRequest {
                needed_bytes,
                wanted_bytes,
            };
            assert_eq!(
                request.bytes(free_bytes),
                expected,
                "{request:?}, {free_bytes} free"
            );
        }
    }
}
