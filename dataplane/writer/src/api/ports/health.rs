//! The health of the Writer service for gRPC clients: `grpc.health.v1.Health`.

use pyramid_protocol::pb::v1::writer_server::WriterServer;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::api::service::WriterService;
use crate::member::Phase;

/// Reports `SERVING` while the Writer takes requests, and `NOT_SERVING` before, until `shutdown`.
pub(super) async fn report(
    mut phase: watch::Receiver<Phase>,
    mut health: HealthReporter,
    shutdown: CancellationToken,
) {
    // The empty name stands for the whole port.
    let services = ["", WriterServer::<WriterService>::NAME];
    loop {
        let status = match &*phase.borrow_and_update() {
            Phase::Serving(_) => ServingStatus::Serving,
            Phase::Starting(_) | Phase::Empty => ServingStatus::NotServing,
        };
        for service in services {
            health.set_service_status(service, status).await;
        }
        tokio::select! {
            () = shutdown.cancelled() => break,
            changed = phase.changed() => {
                if changed.is_err() {
                    break;
                }
            }
        }
    }
    // A call of `Watch` ends only when its service is gone, and a port waits for its calls.
    for service in services {
        health.clear_service_status(service).await;
    }
}
