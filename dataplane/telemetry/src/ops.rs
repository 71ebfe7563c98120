//! Serves health probes and metrics over plain HTTP, for the kubelet and Prometheus.
//!
//! Anyone may connect to the port, so all resources are bounded. A connection carries one request
//! without a body and must finish within [`CONNECTION_TIMEOUT`]. Above [`CONNECTIONS_MAX`], a new
//! connection evicts the oldest one from the address with the most connections, so idle clients
//! cannot block probes. Metrics are collected at most once per [`METRICS_AGE_MAX`].

use std::{
    convert::Infallible,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Method, Request, Response, StatusCode, Uri,
    body::Incoming,
    header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use pyramid_runtime::fair_limit::{FairLimit, Permit};
use pyramid_runtime::net::{Accept, AcceptedConnection};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    health::{Health, ProbeResult},
    metrics::{self, Registry},
};

/// The maximum number of concurrent connections. It is low enough that file descriptors remain
/// available for probes while the process refuses other connections.
pub const CONNECTIONS_MAX: usize = 64;
/// The timeout for receiving the request headers.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum lifetime of a connection, including sending the response to a slow reader.
pub const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of the request line and headers in bytes.
pub const HEAD_BYTES_MAX: usize = 16 << 10;
/// How long encoded metrics are cached.
pub const METRICS_AGE_MAX: Duration = Duration::from_millis(100);

/// The maximum number of request headers.
const HEADERS_MAX: usize = 64;
/// How long in-flight responses may take to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay after a failed accept.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

const PATHS: &str = "/healthz  liveness probe\n\
                     /readyz   readiness probe\n\
                     /startupz startup probe\n\
                     /metrics  metrics in OpenMetrics format\n";

const UID_MISSING: &str = "request /metrics?pod_uid=UID with this Pod's metadata.uid; \
                           see docs/guides/monitor.md#who-may-read-the-metrics\n";

/// The clients that may read the metrics, which name streams and subscriptions. By default, every
/// client that reaches the port may.
#[derive(Debug, Default)]
pub struct MetricsAccess {
    /// Empty outside Kubernetes.
    pod_uid: String,
}

impl MetricsAccess {
    /// Admits clients on localhost, and those that send this UID as the parameter `pod_uid`. An empty
    /// UID admits every client.
    ///
    /// A Pod's UID is random, and only a client with a role in the Pod's namespace can look it up. A
    /// token for all Pods would not work, because a scraper would also send it to each tenant's Pods.
    #[must_use]
    pub fn with_pod_uid(pod_uid: String) -> Self {
        Self { pod_uid }
    }

    fn admits(&self, source: IpAddr, query: &str) -> bool {
        // Istio's proxy forwards foreign requests from another loopback address.
        let source = source.to_canonical();
        let is_local = source == Ipv4Addr::LOCALHOST || source == Ipv6Addr::LOCALHOST;
        let is_uid = |parameter: &str| parameter.strip_prefix("pod_uid=") == Some(&self.pod_uid);
        self.pod_uid.is_empty() || is_local || query.split('&').any(is_uid)
    }
}

struct OpsServer {
    health: Arc<dyn Health>,
    registry: Registry,
    access: MetricsAccess,
    cached_metrics: Mutex<Option<(Instant, Bytes)>>,
}

/// Serves requests until `shutdown` is cancelled.
pub async fn serve(
    accept: impl Accept,
    health: Arc<dyn Health>,
    registry: Registry,
    access: MetricsAccess,
    shutdown: CancellationToken,
) {
    let ops = Arc::new(OpsServer {
        health,
        registry,
        access,
        cached_metrics: Mutex::default(),
    });
    let mut connections = JoinSet::new();
    let limit = FairLimit::new(CONNECTIONS_MAX);
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            // Reap finished tasks. They log their own errors.
            Some(_ended) = connections.join_next() => {}
            accepted = accept.accept() => match accepted {
                Ok(connection) => {
                    let permit = limit.grant(connection.peer().source(), 1);
                    connections.spawn(serve_connection(Arc::clone(&ops), connection, permit));
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a connection on the metrics port");
                    sleep(ACCEPT_BACKOFF).await;
                }
            },
        }
    }
    let drained = async { while connections.join_next().await.is_some() {} };
    if timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        connections.shutdown().await;
    }
}

async fn serve_connection(ops: Arc<OpsServer>, connection: AcceptedConnection, mut permit: Permit) {
    let source = connection.peer().source();
    let service = service_fn(move |request: Request<Incoming>| {
        let response = ops.handle(source, request.method(), request.uri());
        async move { Ok::<_, Infallible>(response) }
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .keep_alive(false)
        .max_buf_size(HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .serve_connection(TokioIo::new(connection), service);
    let served = tokio::select! {
        biased;
        () = permit.revoked() => return,
        served = timeout(CONNECTION_TIMEOUT, serving) => served,
    };
    match served {
        Ok(Ok(())) => {}
        // Malformed requests and disconnects are client errors.
        Ok(Err(error)) => tracing::trace!(%error, "connection on the metrics port failed"),
        Err(_elapsed) => tracing::debug!("connection on the metrics port timed out"),
    }
}

impl OpsServer {
    fn handle(&self, source: IpAddr, method: &Method, uri: &Uri) -> Response<Full<Bytes>> {
        if *method != Method::GET && *method != Method::HEAD {
            let mut response = text(
                StatusCode::METHOD_NOT_ALLOWED,
                "only GET and HEAD are allowed\n",
            );
            response
                .headers_mut()
                .insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return response;
        }
        match uri.path() {
            "/healthz" => probe_response(self.health.alive()),
            "/readyz" => probe_response(self.health.ready()),
            "/startupz" => probe_response(self.health.started()),
            "/metrics" if !self.access.admits(source, uri.query().unwrap_or_default()) => {
                text(StatusCode::FORBIDDEN, UID_MISSING)
            }
            "/metrics" => {
                let mut response = Response::new(Full::new(self.metrics()));
                let kind = HeaderValue::from_static(metrics::CONTENT_TYPE);
                response.headers_mut().insert(CONTENT_TYPE, kind);
                response
            }
            _ => text(StatusCode::NOT_FOUND, PATHS),
        }
    }

    /// Returns the cached metrics. They are collected under the lock, so concurrent scrapes share
    /// the work.
    fn metrics(&self) -> Bytes {
        let mut cached_metrics = self.cached_metrics.lock();
        match &*cached_metrics {
            Some((at, text)) if at.elapsed() < METRICS_AGE_MAX => text.clone(),
            Some(_) | None => {
                let text = Bytes::from(metrics::text(&self.registry));
                *cached_metrics = Some((Instant::now(), text.clone()));
                text
            }
        }
    }
}

fn probe_response(result: ProbeResult) -> Response<Full<Bytes>> {
    match result {
        Ok(()) => text(StatusCode::OK, "ok\n"),
        Err(why) => text(StatusCode::SERVICE_UNAVAILABLE, format!("no: {why}\n")),
    }
}

fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_clients_need_the_uid_of_the_pod() {
        for (uid, source, query, expected) in [
            ("u-1", "10.0.0.7", "pod_uid=u-1", true),
            ("u-1", "fd00::7", "format=text&pod_uid=u-1", true),
            ("u-1", "127.0.0.1", "", true),
            ("u-1", "::ffff:127.0.0.1", "", true),
            ("u-1", "::1", "", true),
            ("u-1", "10.0.0.7", "", false),
            ("u-1", "10.0.0.7", "pod_uid=u-12", false),
            ("u-1", "10.0.0.7", "pod_uid=u-", false),
            ("u-1", "127.0.0.6", "", false),
            ("u-1", "10.0.0.7", "pod_uid=", false),
            ("", "10.0.0.7", "", true),
        ] {
            let access = MetricsAccess::with_pod_uid(uid.to_owned());
            let is_admitted = access.admits(source.parse().unwrap(), query);
            assert_eq!(is_admitted, expected, "{source} with {query:?}");
        }
    }
}
