//! Gives the port for Kafka producers the routes, budgets and metrics of the local port.

use std::net::SocketAddr;
use std::sync::Arc;

use pyramid_client::Client;
use pyramid_client::append::AppendObserver;
use pyramid_kafka::{Host, Port, Route};
use pyramid_protocol::pb::v1::{AppendRequest, Refusal};
use pyramid_runtime::net::Accept;
use pyramid_runtime::{Reservation, SystemEntropy};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::LocalService;
use crate::fault_log::FaultLog;

/// What an append needs besides the copies of its records, including a part of its session.
const APPEND_OVERHEAD_BYTES: usize = 8 << 10;

/// Serves Kafka producers until `stop` is cancelled. `accept` is bound to `address`.
pub(crate) async fn serve(
    service: LocalService,
    accept: impl Accept,
    address: SocketAddr,
    stop: CancellationToken,
) {
    let clients = service.limits.clients().clone();
    let host = Arc::new(KafkaHost {
        service,
        faults: FaultLog::default(),
    });
    let port = Port::new(host, address, clients, Arc::new(SystemEntropy));
    pyramid_kafka::serve(port, accept, stop).await;
}

struct KafkaHost {
    service: LocalService,
    faults: FaultLog,
}

#[tonic::async_trait]
impl Host for KafkaHost {
    fn route(&self, stream: &str) -> Result<Route, Refusal> {
        let (stream, upstream) = self.service.route(stream)?;
        Ok(Route {
            stream,
            writer: Arc::clone(&upstream.writer),
            client: upstream.client.clone(),
        })
    }

    fn writers(&self) -> Result<Vec<Client>, Refusal> {
        self.service.routes.borrow().stream_writers()
    }

    async fn admit_append(&self, len_bytes: usize) -> Option<Reservation> {
        // The port has already charged the batch that waits.
        self.service
            .limits
            .admit_append(len_bytes, APPEND_OVERHEAD_BYTES, 0)
            .await
    }

    fn observe(&self, request: &AppendRequest) -> Box<dyn AppendObserver> {
        self.service.board.appends().track(request)
    }

    fn record_refusal(&self, stream: &str, refusal: &Refusal) {
        self.service.record_refusal(stream, refusal);
    }

    fn admit_log(&self, fault: &str) -> bool {
        self.faults.admit(fault, Instant::now())
    }
}
