//! The pusher's memory limit, and its division into instances of [`Budget`].
//!
//! Work that must not wait for other work has an instance of its own.
//! `docs/decisions/0025-shared-resources.md` lists them, and `docs/reference/limits.md` their sizes.

use futures::FutureExt as _;
use pyramid_client::ReadBudget;
use pyramid_protocol::limits::PUSH_BYTES_MAX;
use pyramid_runtime::{Budget, Reservation, cgroup};

const MIB: usize = 1 << 20;

/// The memory of a pusher whose container has no limit.
pub const DEFAULT_MEMORY_BYTES: usize = 128 * MIB;
/// The smallest limit with which a container starts.
const MEMORY_BYTES_MIN: usize = 16 * MIB;
/// More memory would admit more appends than one connection to the Writer has calls.
const MEMORY_BYTES_MAX: usize = 1024 * MIB;
/// The memory of an idle pusher, with the connections of its port for probes and metrics.
const PROCESS_BYTES: usize = 7 * MIB;

/// The smallest size limit of a push. The push slots bound the memory of pushes up to this size.
const PUSH_BYTES_MIN: usize = 64 << 10;
/// The append session in which a record is parked.
const PARKING_SESSION_BYTES: usize = 64 << 10;

/// Logs and returns the memory limit of the pusher's container, or else [`DEFAULT_MEMORY_BYTES`].
pub(crate) fn memory_limit() -> usize {
    let limit = cgroup::own_memory_limit().and_then(|bytes| bytes.try_into().ok());
    let memory_bytes = limit.unwrap_or(DEFAULT_MEMORY_BYTES);
    let has_limit = limit.is_some();
    tracing::info!(memory_bytes, has_limit, "sized the memory budgets");
    memory_bytes
}

/// The division of the memory limit, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryShares {
    /// The records that all streams have read ahead. Prefetched chunks borrow up to half of it.
    read_ahead: usize,
    /// The records of streams that hold nothing else.
    read_reserve: usize,
    /// The frames that the open chunks of streams have decoded ahead.
    chunks: usize,
    /// The pushes in flight, each of which is copied while it is being sent.
    pushes: usize,
    /// The pushes that find `pushes` full.
    push_reserve: usize,
    parking: usize,
    /// The records that local reads have not sent yet, and their prefetched chunks.
    local_reads: usize,
    local_chunks: usize,
    /// The connections and calls of the local port.
    pub(crate) clients: RequestShare,
    /// The amount by which clients may exceed their share while idle ones are being closed.
    pub(crate) clients_excess: usize,
    pub(crate) small_appends: RequestShare,
    pub(crate) large_appends: RequestShare,
}

/// The memory for one kind of request, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestShare {
    pub(crate) admitted: usize,
    /// The data that has arrived for requests that wait.
    pub(crate) waiting: usize,
}

impl MemoryShares {
    /// Divides a limit. All shares grow in proportion to what the idle process leaves of it.
    pub(crate) fn of(memory_bytes: usize) -> Self {
        let available = memory_bytes.clamp(MEMORY_BYTES_MIN, MEMORY_BYTES_MAX) - PROCESS_BYTES;
        // A unit is 1 MiB with the default limit.
        let unit = available / ((DEFAULT_MEMORY_BYTES - PROCESS_BYTES) / MIB);
        Self {
            read_ahead: 20 * unit,
            read_reserve: 6 * unit,
            chunks: 8 * unit,
            pushes: 12 * unit,
            push_reserve: 4 * unit,
            parking: 4 * unit,
            local_reads: 8 * unit,
            local_chunks: 2 * unit,
            clients: RequestShare {
                admitted: 32 * unit,
                waiting: unit,
            },
            clients_excess: 2 * unit,
            small_appends: RequestShare {
                admitted: 4 * unit,
                waiting: 2 * unit,
            },
            large_appends: RequestShare {
                admitted: 12 * unit,
                waiting: 4 * unit,
            },
        }
    }

    /// Returns a function that creates the budgets of one of `count` subscriptions. They share the
    /// two large budgets and divide the others, so that a hung application stops no other one.
    pub(crate) fn subscription_budgets(
        self,
        count: usize,
    ) -> impl Fn() -> (ReadBudget, PushBudget) {
        let count = count.max(1);
        let read_ahead = ReadBudget::new(self.read_ahead);
        let shared = Budget::new(self.pushes);
        move || {
            let reads = read_ahead.partition(self.read_reserve / count, self.chunks / count / MIB);
            let pushes = PushBudget {
                shared: shared.clone(),
                first_attempts: Budget::new(self.push_reserve / count / 2),
                retries: Budget::new(self.push_reserve / count / 2),
                parking: Budget::new(self.parking / count),
            };
            (reads, pushes)
        }
    }

    pub(crate) fn local_read_budget(self) -> ReadBudget {
        // A local read of history holds only a few frames of records.
        let prefetch_bytes_max = self.local_reads / 8 * 7;
        ReadBudget::with_chunks(
            self.local_reads,
            self.local_chunks / MIB,
            prefetch_bytes_max,
        )
    }
}

/// The memory for the pushes of one subscription. Clones share it.
///
/// Pushes get smaller as it fills, so they do not wait for each other. Only a large record, which
/// cannot be split, and a push after a timeout may have to wait.
#[derive(Clone, Debug)]
pub(crate) struct PushBudget {
    shared: Budget,
    first_attempts: Budget,
    /// Pushes after a timeout can hang for minutes, so they have a reserve of their own.
    retries: Budget,
    parking: Budget,
}

/// The memory of one push.
#[derive(Debug)]
pub(crate) struct PushReservation {
    pub(crate) bytes: usize,
    _reservation: Reservation,
}

impl PushBudget {
    /// Returns the size limit for the next push, which is a quarter of the free memory.
    pub(crate) fn push_bytes_max(&self) -> usize {
        (self.shared.free() / 4).clamp(PUSH_BYTES_MIN, PUSH_BYTES_MAX)
    }

    /// Waits for the memory of a push with `bytes` of batches. This method is cancel safe.
    pub(crate) async fn reserve(&self, bytes: usize, is_retry: bool) -> PushReservation {
        let own = if is_retry {
            &self.retries
        } else {
            &self.first_attempts
        };
        let is_charged = is_retry || bytes > PUSH_BYTES_MIN;
        let charged_bytes = if is_charged { bytes } else { 0 };
        let reservation = tokio::select! {
            biased;
            reservation = self.shared.reserve(charged_bytes) => reservation,
            reservation = own.reserve(charged_bytes) => reservation,
        };
        PushReservation {
            bytes,
            _reservation: reservation,
        }
    }

    /// Works like [`Self::reserve`], but returns `None` instead of waiting.
    pub(crate) fn try_reserve(&self, bytes: usize, is_retry: bool) -> Option<PushReservation> {
        tokio::task::unconstrained(self.reserve(bytes, is_retry)).now_or_never()
    }

    /// Waits for the memory to park a record of `bytes`. This method is cancel safe.
    pub(crate) async fn reserve_parking(&self, bytes: usize) -> Reservation {
        self.parking.reserve(bytes + PARKING_SESSION_BYTES).await
    }
}

#[cfg(test)]
mod history_tests;

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use pyramid_protocol::limits::SHARDS_MAX;

    use super::*;

    #[test]
    fn shares_add_up_to_the_limit() {
        for limit in [
            MEMORY_BYTES_MIN,
            100_000_000,
            DEFAULT_MEMORY_BYTES,
            MEMORY_BYTES_MAX,
        ] {
            let MemoryShares {
                read_ahead,
                read_reserve,
                chunks,
                pushes,
                push_reserve,
                parking,
                local_reads,
                local_chunks,
                clients,
                clients_excess,
                small_appends,
                large_appends,
            } = MemoryShares::of(limit);
            let delivery = read_ahead + read_reserve + chunks + pushes + push_reserve + parking;
            let requests =
                [clients, small_appends, large_appends].map(|it| it.admitted + it.waiting);
            let local =
                local_reads + local_chunks + clients_excess + requests.iter().sum::<usize>();
            let total = PROCESS_BYTES + delivery + local;
            assert!(
                (limit - 1024..=limit).contains(&total),
                "{total} of {limit}"
            );
        }
    }

    #[test]
    fn shares_grow_from_16_mib_to_1_gib() {
        let of = MemoryShares::of;
        assert_eq!(of(0), of(16 * MIB));
        assert!(of(16 * MIB).pushes < of(17 * MIB).pushes);
        assert!(of(1023 * MIB).pushes < of(1024 * MIB).pushes);
        assert_eq!(of(1024 * MIB), of(usize::MAX));
    }

    #[test]
    fn pushes_shrink_instead_of_waiting() {
        let (_, budget) = MemoryShares::of(DEFAULT_MEMORY_BYTES).subscription_budgets(1)();
        assert_eq!(budget.push_bytes_max(), PUSH_BYTES_MAX);
        let reserve = |_| budget.try_reserve(budget.push_bytes_max(), false).unwrap();
        let sent: Vec<_> = (0..SHARDS_MAX).map(reserve).collect();
        assert_eq!(sent.last().unwrap().bytes, PUSH_BYTES_MIN);
        assert!(sent.iter().map(|it| it.bytes).sum::<usize>() <= 16 * MIB);
        drop(sent);
        assert_eq!(budget.push_bytes_max(), PUSH_BYTES_MAX);
    }

    #[test]
    fn large_records_wait_only_for_their_own_kind() {
        let budgets = MemoryShares::of(DEFAULT_MEMORY_BYTES).subscription_budgets(2);
        let (_, hung) = budgets();
        let (_, other) = budgets();
        let retries: Vec<_> = from_fn(|| hung.try_reserve(MIB, true)).collect();
        assert_eq!(retries.len(), 13);
        assert!(hung.try_reserve(1, true).is_none());
        let _first = hung.try_reserve(MIB, false).unwrap();
        assert!(hung.try_reserve(PUSH_BYTES_MIN + 1, false).is_none());
        assert!(hung.try_reserve(PUSH_BYTES_MIN, false).is_some());
        assert!(hung.reserve_parking(MIB).now_or_never().is_some());
        assert!(other.try_reserve(2 * MIB, false).is_some());
    }

    #[test]
    fn records_are_parked_in_parallel_by_their_size() {
        let (_, budget) = MemoryShares::of(DEFAULT_MEMORY_BYTES).subscription_budgets(4)();
        for (bytes, expected) in [(1_000, 15), (MIB, 1)] {
            let parked: Vec<_> = from_fn(|| budget.reserve_parking(bytes).now_or_never()).collect();
            assert_eq!(parked.len(), expected);
        }
    }

    #[test]
    fn smallest_limit_leaves_room_for_each_subscription() {
        let budgets = MemoryShares::of(MEMORY_BYTES_MIN).subscription_budgets(64);
        let mut held = Vec::new();
        for _ in 0..64 {
            let (reads, pushes) = budgets();
            held.push((
                reads.share().acquire(MIB).now_or_never().unwrap(),
                pushes.try_reserve(MIB, false).unwrap(),
                pushes.reserve_parking(MIB).now_or_never().unwrap(),
            ));
        }
    }
}
