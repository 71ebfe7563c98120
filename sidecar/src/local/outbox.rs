//! Gives the outbox the routes and budgets of the local port.

use std::sync::Arc;

use pyramid_client::ReadBudget;
use pyramid_outbox::{Host, Route};
use pyramid_protocol::pb::v1::Refusal;
use pyramid_runtime::Reservation;
use tokio_util::sync::CancellationToken;

use super::LocalService;
use crate::outbox::Config;

/// What an append needs besides the copies of its records: its session.
const APPEND_OVERHEAD_BYTES: usize = 64 << 10;

/// Sends the outbox's rows until shortly after `stop` is cancelled.
pub(crate) async fn send(service: LocalService, config: Config, stop: CancellationToken) {
    let status = service.board.outbox().clone();
    let host = Arc::new(OutboxHost(service));
    pyramid_outbox::run(host, config, status, stop).await;
}

struct OutboxHost(LocalService);

#[tonic::async_trait]
impl Host for OutboxHost {
    fn route(&self, stream: &str) -> Result<Route, Refusal> {
        let (stream, upstream) = self.0.route(stream)?;
        let client = upstream.client.clone();
        Ok(Route { stream, client })
    }

    async fn admit_append(&self, len_bytes: usize) -> Option<Reservation> {
        // The rows are still in the database, so waiting takes no memory.
        self.0
            .limits
            .admit_append(len_bytes, APPEND_OVERHEAD_BYTES, 0)
            .await
    }

    fn read_budget(&self) -> ReadBudget {
        self.0.limits.records.clone()
    }
}
