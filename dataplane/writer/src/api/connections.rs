//! The life of a connection to the Writer or Admin port.
//!
//! A connection is charged to its tenant. If it does not fit, it stays open just long enough for its
//! calls to be refused, because only a call can carry the reason.
//!
//! Each connection has a server of its own, because tonic sends `GOAWAY` only to all connections of
//! a server, or at the same age.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, stream};
use pyramid_protocol::SpiffeId;
use pyramid_protocol::pb::v1::Refusal;
use pyramid_runtime::audit::AuditLog;
use pyramid_runtime::fair_limit::FairLimit;
use pyramid_runtime::net::{self, Accept, AcceptedConnection, ConnectionAge};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use crate::api::audit::ConnectionAudit;
use crate::api::frames::FrameMeter;
use crate::api::stalls::ConnectionWindow;
use crate::memory::ClientMemory;
use crate::metrics::{Call, Metrics, Port};

/// The number of connections per port that wait for their refusal. They use no pool. A further one
/// closes the oldest of the IP address that has the most.
const REFUSED_CONNECTIONS_MAX: usize = 128;

/// The time after which such a connection is closed.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Lifetimes are shortened by up to this many seconds. All Pods connect at once after a failover,
/// and would otherwise also replace their connections at once, which takes twice the memory.
const AGE_SPREAD_SECONDS: u64 = 1_800;

/// Serves one port.
pub(super) struct PortServer {
    pub(super) port: Port,
    pub(super) routes: Routes,
    pub(super) clients: Arc<ClientMemory>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) audit: AuditLog,
    pub(super) shutdown: CancellationToken,
}

impl PortServer {
    /// Serves until the shutdown, and then until the open calls have finished.
    pub(super) async fn run(self, accept: Box<dyn Accept>) {
        let refused = FairLimit::new(REFUSED_CONNECTIONS_MAX);
        let meter = FrameMeter::default();
        let count = AtomicU64::new(0);
        let serve = |accepted| {
            let age = lifetime(count.fetch_add(1, Ordering::Relaxed));
            self.serve(accepted, age, &refused, &meter)
        };
        let incoming = net::incoming_unlimited(accept).boxed();
        net::serve_connections(incoming, &self.shutdown, Duration::MAX, serve)
            .boxed()
            .await;
    }

    fn serve(
        &self,
        mut accepted: AcceptedConnection,
        age: ConnectionAge,
        refused: &FairLimit,
        meter: &FrameMeter,
    ) -> BoxFuture<'static, ()> {
        let peer = accepted.peer();
        let account = self.clients.account(peer);
        let audit = ConnectionAudit::new(self.audit.clone(), peer.clone(), account.clone());
        // Administrators use no pool, so that no tenant can keep them out.
        let is_exempt =
            self.port == Port::Admin && peer.identity.as_ref().is_none_or(SpiffeId::is_operator);
        let (evicted, refusal) = match (!is_exempt).then(|| account.open_connection()) {
            None => (pending().boxed(), None),
            Some(Ok(permit)) => (async move { permit.evicted().await }.boxed(), None),
            Some(Err(exhausted)) => {
                let mut permit = refused.grant(peer.source(), 1);
                let revoked = async move { permit.revoked().await };
                (revoked.boxed(), Some(Refusal::from(exhausted)))
            }
        };
        let close_after = if refusal.is_some() {
            REFUSAL_TIMEOUT
        } else {
            age.max + age.grace
        };
        if !is_exempt {
            accepted = meter.wrap(accepted, account.clone());
        }
        let retired = account.retired().clone();
        // The server ends with its connection.
        let open = retired.clone().drop_guard();
        let accepted = accepted.close_when(async move {
            let _open = open;
            timeout(close_after, evicted).await.unwrap_or_default();
        });

        let window = ConnectionWindow::default();
        let metrics = Arc::clone(&self.metrics);
        let admit = move |mut request: tonic::Request<()>| {
            if let Some(refusal) = &refusal {
                metrics.refused(Call::Other, refusal);
                account.retired().cancel();
                return Err(refusal.clone().into_status());
            }
            request.extensions_mut().insert(account.clone());
            request.extensions_mut().insert(window.clone());
            request.extensions_mut().insert(audit.clone());
            Ok(request)
        };
        let service = InterceptedService::new(self.routes.clone(), admit);

        let shutdown = self.shutdown.clone();
        let stop = async move {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {}
                () = retired.cancelled() => {}
            }
        };
        let mut server = net::server_with_age(age);
        if self.port == Port::Writer {
            server = server.http2_keepalive_interval(Some(net::CLIENT_PING_INTERVAL));
        }
        let incoming = stream::iter([Ok::<_, Infallible>(accepted)]).chain(stream::pending());
        let served = server.serve_with_incoming_shutdown(service, incoming, stop);
        served
            .unwrap_or_else(|error| tracing::warn!(%error, "serving a connection failed"))
            .boxed()
    }
}

/// Returns the lifetime of the connection with this number.
fn lifetime(number: u64) -> ConnectionAge {
    let age = ConnectionAge::default();
    ConnectionAge {
        max: age.max - Duration::from_secs(number % AGE_SPREAD_SECONDS),
        ..age
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_of_a_failover_expire_over_half_an_hour() {
        let seconds = [0, 1, 1_799, 1_800].map(|number| lifetime(number).max.as_secs());
        assert_eq!(seconds, [3_600, 3_599, 1_801, 3_600]);
    }
}
