//! Serves health probes and metrics over plain HTTP, for the kubelet and Prometheus.
//!
//! The port is unauthenticated, so all resources are bounded. A connection carries one request
//! without a body and must finish within [`CONNECTION_TIMEOUT`]. Above [`CONNECTIONS_MAX`], a new
//! connection evicts the oldest one from the address with the most connections, so idle clients
//! cannot block probes. Metrics are collected at most once per [`METRICS_AGE_MAX`].

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Method, Request, Response, StatusCode,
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

struct OpsServer {
    health: Arc<dyn Health>,
    registry: Registry,
    cached_metrics: Mutex<Option<(Instant, Bytes)>>,
}

/// Serves requests until `shutdown` is cancelled.
pub async fn serve(
    accept: impl Accept,
    health: Arc<dyn Health>,
    registry: Registry,
    shutdown: CancellationToken,
) {
    let ops = Arc::new(OpsServer {
        health,
        registry,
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
    let service = service_fn(move |request: Request<Incoming>| {
        let response = ops.handle(request.method(), request.uri().path());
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
    fn handle(&self, method: &Method, path: &str) -> Response<Full<Bytes>> {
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
        match path {
            "/healthz" => probe_response(self.health.alive()),
            "/readyz" => probe_response(self.health.ready()),
            "/startupz" => probe_response(self.health.started()),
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
