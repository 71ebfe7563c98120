//! The gRPC servers of a replica: the Writer port and the Admin port.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use pyramid_protocol::limits::MESSAGE_BYTES_MAX;
use pyramid_protocol::pb::v1::Refusal;
use pyramid_protocol::pb::v1::admin_server::AdminServer;
use pyramid_protocol::pb::v1::writer_server::WriterServer;
use pyramid_runtime::net::Accept;
use pyramid_tls::Tls;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Status};
use tonic_health::ServingStatus;
use tonic_health::server::{HealthReporter, health_reporter};

use crate::api::admin::{AdminService, Bootstrapper};
use crate::api::audit::ConnectionAudit;
use crate::api::audited::Audited;
use crate::api::connections::PortServer;
use crate::api::history::HistoryCheck;
use crate::api::limits::LimitedService;
use crate::api::service::WriterService;
use crate::log::raft::health_service_name;
use crate::member::MemberPhase;
use crate::memory::Memory;
use crate::metrics::{Call, Metrics, Port};
use crate::ops::Ops;
use crate::permissions;

/// The maximum size of a health check request, which contains only a service name.
const HEALTH_BYTES_MAX: usize = 1 << 10;

/// How often the gRPC health status is updated.
const HEALTH_INTERVAL: Duration = Duration::from_millis(250);

/// Serves both ports in every phase. After `shutdown`, the servers drain their open calls.
pub(crate) fn serve(
    phase: watch::Receiver<MemberPhase>,
    bootstrapper: Bootstrapper,
    ops: &Ops,
    [writer, admin]: [Box<dyn Accept>; 2],
    tls: Option<Tls>,
    memory: &Memory,
    shutdown: &CancellationToken,
) -> JoinSet<()> {
    let writer_service = WriterServer::new(Audited(WriterService::new(phase.clone())))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let (health, health_service) = health_reporter();
    let health_service = health_service.max_decoding_message_size(HEALTH_BYTES_MAX);
    // The Admin port charges no requests, because it reads only those of the operator.
    let writer_service = LimitedService {
        service: writer_service,
    };
    let writer_service = HistoryCheck {
        service: writer_service,
        phase: phase.clone(),
    };
    let health_service = LimitedService {
        service: health_service,
    };
    let reporting = report_health(phase.clone(), health, shutdown.clone());
    let admin_service = AdminServer::new(Audited(AdminService::new(phase, bootstrapper, tls)))
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let fence = permissions::OperatorFence::default();
    let authorize = move |request: tonic::Request<()>| {
        let request = permissions::operator_only(request)?;
        fence.check(request.metadata())?;
        Ok(request)
    };
    let admin_service = InterceptedService::new(admin_service, authorize);
    let metrics = Arc::clone(&ops.metrics);
    let writer = ops.count_connections(Port::Writer, writer);
    let admin = ops.count_connections(Port::Admin, admin);
    let writer_service = CountRefusals {
        service: writer_service,
        port: Port::Writer,
        metrics: Arc::clone(&metrics),
    };
    let admin_service = CountRefusals {
        service: admin_service,
        port: Port::Admin,
        metrics,
    };
    let mut servers = JoinSet::new();
    servers.spawn(reporting);
    let writer_routes = Routes::new(writer_service).add_service(health_service);
    for (port, routes, accept) in [
        (Port::Writer, writer_routes, writer),
        (Port::Admin, Routes::new(admin_service), admin),
    ] {
        let server = PortServer {
            port,
            routes: routes.prepare(),
            clients: Arc::clone(&memory.clients),
            metrics: Arc::clone(&ops.metrics),
            audit: ops.audit.clone(),
            shutdown: shutdown.clone(),
        };
        servers.spawn(server.run(accept));
    }
    servers
}

/// A layer that counts the calls that are refused with a status. Refusals within a streaming call
/// are messages, and are counted where they are created. It also audits the denials of the Admin port,
/// which never reach the service.
#[derive(Clone)]
struct CountRefusals<S> {
    service: S,
    port: Port,
    metrics: Arc<Metrics>,
}

impl<S: NamedService> NamedService for CountRefusals<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B, R> Service<Request<B>> for CountRefusals<S>
where
    S: Service<Request<B>, Response = Response<R>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<R>;
    type Error = Infallible;
    type Future = BoxFuture<Response<R>, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let metrics = Arc::clone(&self.metrics);
        let audit = request.extensions().get::<ConnectionAudit>();
        let admin_call = audit
            .filter(|_| self.port == Port::Admin)
            .map(|audit| (audit.clone(), request.uri().clone()));
        let response = self.service.call(request);
        Box::pin(async move {
            let response = response.await?;
            // A call that is refused before it starts carries its status in the headers.
            let status = Status::from_header_map(response.headers());
            if let Some(status) = status.filter(|status| status.code() != Code::Ok) {
                let refusal = Refusal::from_status(&status);
                metrics.refused(Call::Other, &refusal);
                if let Some((audit, uri)) = admin_call {
                    audit.admin_refused(uri.path(), refusal.reason());
                }
            }
            Ok(response)
        })
    }
}

/// Reports the status for `grpc.health.v1.Health` until `shutdown`: `SERVING` while this replica
/// serves calls as the leader, so that a load balancer can find it. A member also reports it under its
/// own name, by which the replicas check where its address leads.
async fn report_health(
    mut phase: watch::Receiver<MemberPhase>,
    mut health: HealthReporter,
    shutdown: CancellationToken,
) {
    // The empty name denotes the whole server.
    let mut services = BTreeSet::from(["", WriterServer::<WriterService>::NAME].map(str::to_owned));
    let mut reported = None;
    loop {
        let member = phase.borrow_and_update().member();
        let is_new = member
            .as_ref()
            .is_ok_and(|it| services.insert(health_service_name(it.node_id)));
        let is_serving = member.is_ok_and(|it| it.is_read_only || it.check_serving().is_ok());
        if reported.replace(is_serving) != Some(is_serving) || is_new {
            let status = if is_serving {
                ServingStatus::Serving
            } else {
                ServingStatus::NotServing
            };
            for service in &services {
                health.set_service_status(service, status).await;
            }
        }
        tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Ok(()) = phase.changed() => {}
            () = sleep(HEALTH_INTERVAL) => {}
        }
    }
    // A health `Watch` call finishes only when its service is removed, and would otherwise block
    // the server's shutdown.
    for service in &services {
        health.clear_service_status(service).await;
    }
}
