//! [`InFlightMemory`]: limits the total size of the pushes in flight, each of which is copied while
//! it is being sent.
//!
//! Pushes get smaller as the memory fills, so they do not wait for each other. Only a large record,
//! which cannot be split, and a push after a timeout may have to wait.

use pyramid_client::ByteBudget;
use pyramid_client::budget::BytePermit;
use pyramid_protocol::limits::PUSH_BYTES_MAX;

/// The memory of all pushes in flight.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = (SHARED_BYTES + RESERVE_BYTES) as usize;
const SHARED_BYTES: u32 = 12 << 20;
/// The part that is divided among the subscriptions, so that one that hangs stops no other.
const RESERVE_BYTES: u32 = 4 << 20;
/// The smallest size limit. The push slots bound the memory of pushes up to this size.
const PUSH_BYTES_MIN: usize = 64 << 10;

/// The memory for the pushes of one subscription. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct InFlightMemory {
    first_attempts: ByteBudget,
    /// Pushes after a timeout can hang for minutes, so they have a reserve of their own.
    retries: ByteBudget,
}

/// The memory of one push.
#[derive(Debug)]
pub(crate) struct PushReservation {
    pub(crate) bytes: usize,
    _permit: Option<BytePermit>,
}

impl InFlightMemory {
    /// Returns a function that creates the memory of one of `subscriptions` subscriptions.
    pub(crate) fn factory(subscriptions: usize) -> impl Fn() -> Self {
        let shared = ByteBudget::new(SHARED_BYTES);
        let reserve = RESERVE_BYTES / 2 / u32::try_from(subscriptions).unwrap_or(u32::MAX).max(1);
        move || Self {
            first_attempts: shared.partition(reserve, 1),
            retries: shared.partition(reserve, 1),
        }
    }

    /// Returns the size limit for the next push, which is a quarter of the free memory.
    pub(crate) fn push_bytes_max(&self) -> usize {
        (self.first_attempts.free() / 4).clamp(PUSH_BYTES_MIN, PUSH_BYTES_MAX)
    }

    /// Waits for the memory of a push with `bytes` of batches.
    pub(crate) fn reserve(
        &self,
        bytes: usize,
        is_retry: bool,
    ) -> impl Future<Output = PushReservation> + use<> {
        let share = if is_retry {
            &self.retries
        } else {
            &self.first_attempts
        }
        .share();
        async move {
            let needs_permit = is_retry || bytes > PUSH_BYTES_MIN;
            let permit = if needs_permit {
                Some(share.acquire(bytes).await)
            } else {
                None
            };
            PushReservation {
                bytes,
                _permit: permit,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::config::DEFAULT_PUSHES_MAX;

    #[test]
    fn pushes_shrink_instead_of_waiting() {
        let memory = InFlightMemory::factory(1)();
        assert_eq!(memory.push_bytes_max(), PUSH_BYTES_MAX);
        let reserve = |_| {
            memory
                .reserve(memory.push_bytes_max(), false)
                .now_or_never()
                .unwrap()
        };
        let sent: Vec<_> = (0..DEFAULT_PUSHES_MAX).map(reserve).collect();
        assert_eq!(sent.last().unwrap().bytes, PUSH_BYTES_MIN);
        assert!(sent.iter().map(|it| it.bytes).sum::<usize>() <= IN_FLIGHT_BYTES_MAX);
        drop(sent);
        assert_eq!(memory.push_bytes_max(), PUSH_BYTES_MAX);
    }

    #[test]
    fn large_records_wait_only_for_their_own_kind() {
        let factory = InFlightMemory::factory(2);
        let (hung, other) = (factory(), factory());
        let reserve = |memory: &InFlightMemory, bytes, is_retry| {
            memory.reserve(bytes, is_retry).now_or_never()
        };
        let retries: Vec<_> = std::iter::from_fn(|| reserve(&hung, 1 << 20, true)).collect();
        assert_eq!(retries.len(), 13);
        assert!(reserve(&hung, 1, true).is_none());
        let _first = reserve(&hung, 1 << 20, false).unwrap();
        assert!(reserve(&hung, PUSH_BYTES_MIN + 1, false).is_none());
        assert!(reserve(&hung, PUSH_BYTES_MIN, false).is_some());
        assert!(reserve(&other, 2 << 20, false).is_some());
    }
}
