//! [`Limits`]: what each connection, call and append of the local port costs, and its admission.

use std::time::Duration;

use pyramid_client::ReadBudget;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_runtime::{Budget, Reservation};
use tokio::time::timeout;

use super::gzip::DECODER_BYTES;
use crate::memory::{MemoryShares, RequestShare};

/// The buffers and the task of a connection, and for HTTP/1.1 also its request.
const CONNECTION_BYTES: usize = 32 << 10;
/// The task and the buffers of an HTTP/2 call, without its headers.
const CALL_BYTES: usize = 16 << 10;
/// The receive window of an HTTP/2 call. With the protocol's default of 64 KiB, large appends arrive
/// one by one, and each gets a log entry of its own.
pub(super) const STREAM_WINDOW_BYTES: u32 = 256 << 10;
pub(super) const WINDOW_BYTES: usize = STREAM_WINDOW_BYTES as usize;
/// The most appends of one call that have no response yet.
pub(super) const CALL_APPENDS_MAX: usize = 1_024;
/// The number of unsent responses that the memory of an `Append` call covers, and the size of each.
pub(super) const COVERED_RESPONSES: usize = 256;
pub(super) const RESPONSE_BYTES: usize = 256;
/// What an `Append` call needs in addition: its window, its session and its unsent responses.
const APPEND_CALL_BYTES: usize = WINDOW_BYTES + COVERED_RESPONSES * RESPONSE_BYTES;
/// The size up to which an append is small.
const SMALL_APPEND_BYTES_MAX: usize = 64 << 10;
/// An append exists as a request, as parsed records and as the message to the Writer.
pub(super) const APPEND_COPIES: usize = 3;
/// Local reads leave half of the calls of their connection to the Writer for the pushed streams.
const READS_MAX: usize = 2_048;

/// The time without progress after which a client loses what others are waiting for.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a request may wait for memory.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(30);
/// The time after which a new connection exceeds the budget, because all other clients are busy.
const CONNECTION_WAIT_MAX: Duration = Duration::from_secs(2);

/// The budgets that all clients of the port share. Pushes use none of them.
#[derive(Debug)]
pub(crate) struct Limits {
    clients: RequestBudgets,
    clients_excess_bytes: usize,
    /// Small appends are separate, so that they never wait for large ones.
    small_appends: RequestBudgets,
    large_appends: RequestBudgets,
    /// The part of `clients` that reads may occupy, because they never yield their connections.
    reads: Budget,
    /// The part of `clients` that `WaitApplied` calls may occupy, for the same reason.
    waits: Budget,
    /// The records and chunks of all reads.
    pub(super) records: ReadBudget,
}

#[derive(Debug)]
struct RequestBudgets {
    admitted: Budget,
    waiting: Budget,
}

impl From<RequestShare> for RequestBudgets {
    fn from(share: RequestShare) -> Self {
        Self {
            admitted: Budget::new(share.admitted),
            waiting: Budget::new(share.waiting),
        }
    }
}

impl Limits {
    pub(crate) fn new(shares: MemoryShares) -> Self {
        Self {
            clients: shares.clients.into(),
            clients_excess_bytes: shares.clients_excess,
            small_appends: shares.small_appends.into(),
            large_appends: shares.large_appends.into(),
            reads: Budget::new((shares.clients.admitted / 2).min(READS_MAX * CONNECTION_BYTES)),
            waits: Budget::new(shares.clients.admitted / 4),
            records: shares.local_read_budget(),
        }
    }

    /// Returns the budget of connections and calls.
    pub(super) fn clients(&self) -> &Budget {
        &self.clients.admitted
    }

    /// Waits for room for a connection. It is never refused, because a client cannot tell a closed
    /// connection from a lost response.
    pub(super) async fn admit_connection(&self) -> Reservation {
        loop {
            let waited = timeout(
                CONNECTION_WAIT_MAX,
                self.clients().reserve(CONNECTION_BYTES),
            )
            .await;
            if let Some(memory) = waited.ok().or_else(|| self.try_overdraw(CONNECTION_BYTES)) {
                return memory;
            }
        }
    }

    /// Admits an HTTP/2 call. It cannot wait, because its receive window would fill.
    pub(super) fn admit_call(&self, header_bytes: usize) -> Result<Reservation, Refusal> {
        self.try_overdraw(CALL_BYTES + header_bytes)
            .ok_or_else(too_many_calls)
    }

    pub(super) async fn admit_append_call(&self) -> Result<Reservation, Refusal> {
        let admitted = self.admit_client(APPEND_CALL_BYTES, WINDOW_BYTES);
        admitted.await.ok_or_else(too_many_calls)
    }

    /// Admits the decoder of a compressed body, which runs before the size of its append is known.
    pub(super) async fn admit_decoder(&self, waiting_bytes: usize) -> Option<Reservation> {
        self.admit_client(DECODER_BYTES, waiting_bytes).await
    }

    /// Even the smallest pusher lets one client wait, because only that makes idle ones give way.
    async fn admit_client(&self, bytes: usize, waiting_bytes: usize) -> Option<Reservation> {
        let waiting_bytes = waiting_bytes.min(self.clients.waiting.capacity());
        self.admit(&self.clients, bytes, waiting_bytes).await
    }

    /// Admits an append of `len` bytes, which needs `overhead_bytes` besides their copies.
    pub(super) async fn admit_append(
        &self,
        len: usize,
        overhead_bytes: usize,
        waiting_bytes: usize,
    ) -> Option<Reservation> {
        let budgets = if len <= SMALL_APPEND_BYTES_MAX {
            &self.small_appends
        } else {
            &self.large_appends
        };
        let bytes = APPEND_COPIES * len + overhead_bytes;
        self.admit(budgets, bytes, waiting_bytes).await
    }

    pub(super) fn admit_read(&self) -> Result<Reservation, Refusal> {
        self.reads.try_reserve(CONNECTION_BYTES).ok_or_else(|| {
            let count = self.reads.capacity() / CONNECTION_BYTES;
            let message = format!("this pusher already serves {count} reads; close some, or retry");
            Refusal::new(Reason::ResourceExhausted, message)
        })
    }

    pub(super) fn admit_wait(&self) -> Result<Reservation, Refusal> {
        self.waits
            .try_reserve(CONNECTION_BYTES)
            .ok_or_else(too_many_calls)
    }

    /// Reserves memory that connections and calls do not use, and leaves a sixteenth for new ones.
    pub(super) fn try_reserve_spare(&self, bytes: usize) -> Option<Reservation> {
        let clients = self.clients();
        if clients.free() < bytes + clients.capacity() / 16 {
            return None;
        }
        clients.try_reserve(bytes)
    }

    fn try_overdraw(&self, bytes: usize) -> Option<Reservation> {
        self.clients()
            .try_overdraw(bytes, self.clients_excess_bytes)
    }

    /// Waits for `bytes`, while the request occupies `waiting_bytes`. Returns `None` if there is no
    /// room to wait, or after [`REQUEST_WAIT_MAX`].
    async fn admit(
        &self,
        budgets: &RequestBudgets,
        bytes: usize,
        waiting_bytes: usize,
    ) -> Option<Reservation> {
        let RequestBudgets { admitted, waiting } = budgets;
        if let Some(memory) = admitted.try_reserve(bytes.min(admitted.capacity())) {
            return Some(memory);
        }
        let _waiting = waiting
            .try_reserve(waiting_bytes)
            .or_else(|| self.try_reserve_spare(waiting_bytes))?;
        timeout(REQUEST_WAIT_MAX, admitted.reserve(bytes))
            .await
            .ok()
    }
}

pub(super) fn too_many_calls() -> Refusal {
    Refusal::new(
        Reason::ResourceExhausted,
        "the pusher has too many open calls; retry",
    )
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use tokio::time::Instant;

    use super::*;
    use crate::memory::DEFAULT_MEMORY_BYTES;

    #[test]
    fn more_memory_admits_more_calls_reads_and_waits() {
        for (mib, expected) in [
            (16, [161, 38, 19]),
            (128, [2_176, 512, 256]),
            (256, [4_477, 1_053, 526]),
            (1024, [18_289, 2_048, 2_151]),
        ] {
            let limits = Limits::new(MemoryShares::of(mib << 20));
            let admitted: [Vec<_>; 3] = [
                from_fn(|| limits.admit_call(0).ok()).collect(),
                from_fn(|| limits.admit_read().ok()).collect(),
                from_fn(|| limits.admit_wait().ok()).collect(),
            ];
            assert_eq!(admitted.map(|it| it.len()), expected, "{mib} MiB");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_of_an_append_is_limited_in_bytes_and_time() {
        let limits = Limits::new(MemoryShares::of(DEFAULT_MEMORY_BYTES));
        let _all = limits.admit_append(4 << 20, 0, 0).await.unwrap();
        let spare_bytes = 30 << 20;
        for (waiting_bytes, waited) in [
            (spare_bytes, REQUEST_WAIT_MAX),
            (spare_bytes + 1, Duration::ZERO),
        ] {
            let started_at = Instant::now();
            let admitted = limits.admit_append(1 << 20, 0, waiting_bytes).await;
            assert!(admitted.is_none());
            assert_eq!(started_at.elapsed(), waited);
        }
    }
}
