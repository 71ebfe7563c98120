//! Gives the outbox the routes and budgets of the local port.

use std::sync::Arc;

use pyramid_client::ReadBudget;
use pyramid_outbox::{GracePeriod, Host, Route};
use pyramid_protocol::pb::v1::Refusal;
use pyramid_runtime::Reservation;
use tokio_util::sync::CancellationToken;

use super::LocalService;
use crate::outbox::{self, Outbox};

/// What an append needs besides the copies of its records: its session.
const APPEND_OVERHEAD_BYTES: usize = 64 << 10;

/// Sends the outbox's rows until `stop` is cancelled, and then the waiting rows.
pub(crate) async fn send(
    service: LocalService,
    pod: String,
    outbox: Outbox,
    stop: CancellationToken,
    grace: GracePeriod,
) {
    let Outbox {
        name,
        config,
        status,
    } = outbox;
    // The Writer shows this in the status of a stream, to which several of the outboxes may send.
    let pod = match &name {
        Some(name) => format!("{pod} ({name})"),
        None => pod,
    };
    let host = Arc::new(OutboxHost { service, pod });
    let work = pyramid_outbox::run(host, config, status, stop, grace);
    outbox::with_name(name, work).await;
}

struct OutboxHost {
    service: LocalService,
    pod: String,
}

#[tonic::async_trait]
impl Host for OutboxHost {
    fn pod(&self) -> &str {
        &self.pod
    }

    fn route(&self, stream: &str) -> Result<Route, Refusal> {
        let (stream, upstream) = self.service.route(stream)?;
        let client = upstream.client.clone();
        Ok(Route { stream, client })
    }

    async fn admit_append(&self, len_bytes: usize) -> Option<Reservation> {
        // The rows are still in the database, so waiting takes no memory.
        self.service
            .limits
            .admit_append(len_bytes, APPEND_OVERHEAD_BYTES, 0)
            .await
    }

    fn read_budget(&self) -> ReadBudget {
        self.service.limits.records.clone()
    }
}
