//! The memory of the local port. `docs/reference/limits.md` shows the same sum.

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::limits::{MESSAGE_BYTES_MAX, PUSHER_BYTES_MAX};
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_runtime::net::LOCAL_STREAM_WINDOW_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::pool::{Pool, Share};

/// The default memory limit of the pusher's container.
const CONTAINER_BYTES: usize = 128 << 20;
/// The memory of an idle pusher, with the connections of its port for probes and metrics.
const PROCESS_BYTES: usize = 7 << 20;

/// The memory of all connections and calls. Appends that wait and reused sessions may borrow what is
/// unused.
const CLIENTS_BYTES: usize = 32 << 20;
/// The amount by which clients may exceed [`CLIENTS_BYTES`] while idle ones are being closed.
const CLIENTS_OVERDRAFT_BYTES: usize = 2 << 20;
/// The receive windows of the `Append` calls that wait for [`CLIENTS_BYTES`].
const CLIENTS_QUEUE_BYTES: usize = 1 << 20;
/// The memory of small appends. It is separate, so that they never wait for large ones.
const SMALL_APPENDS_BYTES: usize = 4 << 20;
/// The data that has arrived for small appends that wait.
const SMALL_QUEUE_BYTES: usize = 2 << 20;
/// The memory of large appends. The largest request fits.
const LARGE_APPENDS_BYTES: usize = APPEND_COPIES * MESSAGE_BYTES_MAX;
/// The data that has arrived for large appends that wait.
const LARGE_QUEUE_BYTES: usize = 4 << 20;

const _: () = assert!(
    PROCESS_BYTES
        + PUSHER_BYTES_MAX
        + (CLIENTS_BYTES + CLIENTS_OVERDRAFT_BYTES + CLIENTS_QUEUE_BYTES)
        + (SMALL_APPENDS_BYTES + SMALL_QUEUE_BYTES)
        + (LARGE_APPENDS_BYTES + LARGE_QUEUE_BYTES)
        <= CONTAINER_BYTES
);

/// The buffers and the task of a connection, and for HTTP/1.1 also its request.
const CONNECTION_BYTES: usize = 32 << 10;
/// The task and the buffers of an HTTP/2 call, without its headers.
const CALL_BYTES: usize = 16 << 10;
/// The receive window of an `Append` call.
const WINDOW_BYTES: usize = LOCAL_STREAM_WINDOW_BYTES as usize;
/// What an `Append` call needs in addition: its window, its session and its unsent responses.
const APPEND_CALL_BYTES: usize = WINDOW_BYTES + (64 << 10);
/// The size up to which an append is small.
const SMALL_APPEND_BYTES_MAX: usize = 64 << 10;
/// An append exists as a request, as parsed records and as the message to the Writer.
pub(super) const APPEND_COPIES: usize = 3;

/// The maximum number of concurrent `WaitApplied` calls, which would otherwise take all connections.
const WAITS_MAX: usize = 256;
/// The time after which a new connection uses the overdraft, because all other clients are busy.
const CONNECTION_QUEUE_TIMEOUT: Duration = Duration::from_secs(2);

/// What all clients of the port share.
#[derive(Debug)]
pub(super) struct Limits {
    pub(super) clients: Arc<Pool>,
    small_appends: Arc<Pool>,
    large_appends: Arc<Pool>,
    waits: Arc<Semaphore>,
}

impl Limits {
    pub(super) fn new() -> Arc<Self> {
        let clients = Pool::new(CLIENTS_BYTES, CLIENTS_QUEUE_BYTES, None);
        let appends =
            |bytes, queue_bytes| Pool::new(bytes, queue_bytes, Some(Arc::clone(&clients)));
        Arc::new(Self {
            small_appends: appends(SMALL_APPENDS_BYTES, SMALL_QUEUE_BYTES),
            large_appends: appends(LARGE_APPENDS_BYTES, LARGE_QUEUE_BYTES),
            clients,
            waits: Arc::new(Semaphore::new(WAITS_MAX)),
        })
    }

    /// Waits for room for a connection. It is never refused, because a client cannot tell a closed
    /// connection from a lost response.
    pub(super) async fn admit_connection(&self) -> Share {
        loop {
            let queued = self.clients.acquire(CONNECTION_BYTES, 0);
            let share = timeout(CONNECTION_QUEUE_TIMEOUT, queued)
                .await
                .ok()
                .flatten();
            let overdraw = || {
                self.clients
                    .try_acquire(CONNECTION_BYTES, CLIENTS_OVERDRAFT_BYTES)
            };
            if let Some(share) = share.or_else(overdraw) {
                return share;
            }
        }
    }

    /// Admits an HTTP/2 call. It cannot wait, because its receive window would fill.
    pub(super) fn admit_call(&self, header_bytes: usize) -> Result<Share, Refusal> {
        let share = self
            .clients
            .try_acquire(CALL_BYTES + header_bytes, CLIENTS_OVERDRAFT_BYTES);
        share.ok_or_else(too_many_calls)
    }

    pub(super) async fn admit_append_call(&self) -> Result<Share, Refusal> {
        self.clients
            .acquire(APPEND_CALL_BYTES, WINDOW_BYTES)
            .await
            .ok_or_else(too_many_calls)
    }

    pub(super) fn admit_wait(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        Arc::clone(&self.waits)
            .try_acquire_owned()
            .map_err(|_| too_many_calls())
    }

    /// Returns the pool for an append of `len` bytes.
    pub(super) fn appends(&self, len: usize) -> &Arc<Pool> {
        if len <= SMALL_APPEND_BYTES_MAX {
            &self.small_appends
        } else {
            &self.large_appends
        }
    }
}

pub(super) fn too_many_calls() -> Refusal {
    Refusal::new(
        Reason::ResourceExhausted,
        "the pusher has too many open calls; retry",
    )
}
