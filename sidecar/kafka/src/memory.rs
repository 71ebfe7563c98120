//! [`Memory`]: the parts of the pusher's budget for clients that the port may occupy.
//!
//! A batch takes memory in a fixed order: as received, decompressed, and as appends. Each stage has
//! its own limit, so batches that wait for one stage cannot fill it.

use std::io;
use std::time::Duration;

use pyramid_runtime::{Budget, Reservation};
use tokio::time::{sleep, timeout};

/// The maximum size of a batch's records, before and after decompression.
pub(crate) const BATCH_BYTES_MAX: usize = 8 << 20;
/// The lowest value of that limit in a pusher with little memory. The largest record fits.
pub(crate) const BATCH_LIMIT_BYTES_MIN: usize = 2 << 20;
/// The task, the buffers and the queue of a connection.
pub(crate) const CONNECTION_BYTES: usize = 64 << 10;
/// The time without progress after which a client loses what others are waiting for.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a request may wait for memory.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);

/// The reason for giving up a request that got no memory.
pub(crate) const EXHAUSTED: &str = "the pusher is short of memory; retry, or raise its limit";

pub(crate) struct Memory {
    /// The budget that the port shares with the pusher's other clients.
    clients: Budget,
    connections: Budget,
    received: Budget,
    decompressed: Budget,
}

/// Bytes that count against both the budget for clients and the limit of one stage.
pub(crate) struct StageReservation {
    stage: Reservation,
    clients: Reservation,
}

impl Memory {
    pub(crate) fn new(clients: Budget) -> Self {
        let capacity = clients.capacity();
        Self {
            clients,
            connections: Budget::new(capacity / 3),
            received: Budget::new(capacity / 4),
            decompressed: Budget::new(capacity / 4),
        }
    }

    pub(crate) fn batch_bytes_max(&self) -> usize {
        let capacity = self.received.capacity();
        capacity.clamp(BATCH_LIMIT_BYTES_MIN, BATCH_BYTES_MAX)
    }

    pub(crate) async fn reserve_connection(&self) -> StageReservation {
        self.reserve_in(&self.connections, CONNECTION_BYTES).await
    }

    pub(crate) async fn reserve_received(&self, bytes: usize) -> io::Result<StageReservation> {
        limit_wait(self.reserve_in(&self.received, bytes)).await
    }

    pub(crate) async fn reserve_decompressed(&self, bytes: usize) -> io::Result<StageReservation> {
        limit_wait(self.reserve_in(&self.decompressed, bytes)).await
    }

    /// Reserves memory for a response or a cached producer.
    pub(crate) async fn reserve(&self, bytes: usize) -> io::Result<Reservation> {
        limit_wait(self.clients.reserve(bytes)).await
    }

    async fn reserve_in(&self, stage: &Budget, bytes: usize) -> StageReservation {
        let stage = stage.reserve(bytes).await;
        let clients = self.clients.reserve(stage.bytes()).await;
        StageReservation { stage, clients }
    }

    /// Completes when `delay` has passed, and others wait for memory that a request can hold.
    pub(crate) async fn contended_after(&self, delay: Duration) {
        sleep(delay).await;
        tokio::select! {
            biased;
            () = self.clients.contended() => {}
            () = self.connections.contended() => {}
            () = self.received.contended() => {}
        }
    }
}

impl StageReservation {
    /// Completes when an idle holder must give way to a waiter.
    pub(crate) async fn reclaimed(&mut self) {
        tokio::select! {
            biased;
            () = self.stage.reclaimed_after(STALL_TIMEOUT) => {}
            () = self.clients.reclaimed_after(STALL_TIMEOUT) => {}
        }
    }
}

async fn limit_wait<T>(reserve: impl Future<Output = T>) -> io::Result<T> {
    let reserved = timeout(WAIT_MAX, reserve).await;
    reserved.map_err(|_| io::Error::other(EXHAUSTED))
}
