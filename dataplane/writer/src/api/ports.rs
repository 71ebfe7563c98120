//! The ports of a replica and what is served there.

mod counted;
mod health;
mod limited;

use std::io;
use std::sync::Arc;

use futures::StreamExt as _;
use pyramid_protocol::limits::MESSAGE_BYTES_MAX;
use pyramid_protocol::net::{self, Accept};
use pyramid_protocol::pb::v1::admin_server::AdminServer;
use pyramid_protocol::pb::v1::writer_server::WriterServer;
use pyramid_tls::Tls;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::service::interceptor::InterceptedService;
use tonic_health::server::health_reporter;

use self::counted::Counted;
use self::limited::Limited;
use crate::api::admin::{AdminService, Founding};
use crate::api::service::WriterService;
use crate::member::Phase;
use crate::member::rights;
use crate::memory::Memory;
use crate::metrics::Port;
use crate::ops::Ops;

/// Longest request for the health of a service, which has only its name. Unit: bytes.
const HEALTH_BYTES_MAX: usize = 1 << 10;

/// A port cannot be served any more. The process must end.
#[derive(Debug, thiserror::Error)]
#[error("serve {port}")]
pub struct Error {
    port: &'static str,
    source: tonic::transport::Error,
}

/// Serves both ports in every phase, until `shutdown`; then waits for the calls that are there.
pub(crate) fn serve(
    phase: watch::Receiver<Phase>,
    founding: Founding,
    ops: &Ops,
    [writer, admin]: [Box<dyn Accept>; 2],
    tls: Option<Tls>,
    memory: &Memory,
    shutdown: &CancellationToken,
) -> JoinSet<Result<(), Error>> {
    let writer_service = WriterServer::new(WriterService::new(phase.clone()))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let (health, health_service) = health_reporter();
    let health_service = health_service.max_decoding_message_size(HEALTH_BYTES_MAX);
    // The other port lets only the operator send a request.
    let clients = &memory.clients;
    let writer_service = Limited { service: writer_service, memory: Arc::clone(clients) };
    let health_service = Limited { service: health_service, memory: Arc::clone(clients) };
    let reporting = health::report(phase.clone(), health, shutdown.clone());
    let admin_service = AdminServer::new(AdminService::new(phase, founding, tls))
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let fence = rights::Fence::default();
    let of_leader = move |request: Request<()>| {
        let request = rights::operator_only(request)?;
        fence.check(request.metadata())?;
        Ok(request)
    };
    let admin_service = InterceptedService::new(admin_service, of_leader);
    let metrics = Arc::clone(&ops.metrics);
    let (writer, admin) = (ops.counted(Port::Writer, writer), ops.counted(Port::Admin, admin));
    let writer_service = Counted { service: writer_service, metrics: Arc::clone(&metrics) };
    let admin_service = Counted { service: admin_service, metrics };
    let incoming = |accept: Box<dyn Accept>| {
        let clients = Arc::clone(clients);
        net::incoming(accept).map(move |accepted| {
            accepted.and_then(|accepted| clients.accept(accepted).map_err(io::Error::other))
        })
    };
    let (writer, admin) = (incoming(writer), incoming(admin));
    let mut servers = JoinSet::new();
    servers.spawn(async move {
        reporting.await;
        Ok(())
    });
    let serve = net::server().add_service(writer_service).add_service(health_service);
    let stop = shutdown.clone().cancelled_owned();
    servers.spawn(async move {
        let served = serve.serve_with_incoming_shutdown(writer, stop).await;
        served.map_err(|source| Error { port: "the Writer service", source })
    });
    let serve = net::server().add_service(admin_service);
    let stop = shutdown.clone().cancelled_owned();
    servers.spawn(async move {
        let served = serve.serve_with_incoming_shutdown(admin, stop).await;
        served.map_err(|source| Error { port: "the Admin service", source })
    });
    servers
}
