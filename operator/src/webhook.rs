//! The HTTPS server of the admission webhook. No request can bring it down.
//!
//! The API server has no Pyramid certificate, so the listener accepts anonymous [`Protocols::Http`]
//! connections. A request that panics gets a 500 response, a request that hangs times out, and old
//! connections are shut down gracefully.
//!
//! [`Protocols::Http`]: pyramid_tls::Protocols::Http

pub(crate) mod ca_bundle;
pub(crate) mod inject;
pub(crate) mod review;
pub(crate) mod subscriptions;

use std::convert::Infallible;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use futures::FutureExt as _;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use pyramid_runtime::net::{self, Accept, AcceptedConnection, ConnectionAge};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::metrics::Metrics;

/// The timeout for request headers. A new connection must also send its first request within this
/// time.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for handling a request, which is longer than the API server's own timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long requests in flight may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The connection limit; each API server needs only a few. Together with the next limit, this
/// bounds the memory for unread responses to about 80 MiB.
const CONNECTIONS_MAX: usize = 128;
/// The limit of concurrent requests per connection. An API server sends up to 100 before it learns
/// the limit.
const REQUESTS_PER_CONNECTION_MAX: u32 = 100;

/// Serves the webhook until `shutdown`, then finishes the requests in flight.
pub(crate) async fn serve(
    accept: impl Accept,
    router: Router,
    metrics: Metrics,
    shutdown: CancellationToken,
) {
    let age = ConnectionAge::default();
    let incoming = net::incoming_limited(accept, age, CONNECTIONS_MAX);
    let service = WebhookService { router, metrics };
    let serve =
        |connection| serve_connection(connection, service.clone(), age.max, shutdown.clone());
    net::serve_connections(incoming, &shutdown, DRAIN_TIMEOUT, serve).await;
}

#[derive(Clone)]
struct WebhookService {
    router: Router,
    metrics: Metrics,
}

async fn serve_connection(
    connection: AcceptedConnection,
    service: WebhookService,
    max_age: Duration,
    shutdown: CancellationToken,
) {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(REQUESTS_PER_CONNECTION_MAX);
    let peer = connection.peer().clone();
    let has_request = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&has_request);
    let service = service_fn(move |mut request: Request<Incoming>| {
        seen.store(true, Ordering::Relaxed);
        request.extensions_mut().insert(peer.clone());
        let service = service.clone();
        async move { Ok::<_, Infallible>(service.handle(request.map(Body::new)).await) }
    });
    let serving = builder.serve_connection(TokioIo::new(connection), service);
    let mut serving = std::pin::pin!(serving);
    tokio::select! {
        biased;
        _result = &mut serving => return,
        // The header timeout applies neither to HTTP/2 nor to protocol detection.
        () = first_request_timeout(&has_request) => return,
        () = shutdown.cancelled() => {}
        () = sleep(max_age) => {}
    }
    serving.as_mut().graceful_shutdown();
    if let Err(error) = serving.await {
        tracing::debug!(error, "webhook connection failed");
    }
}

/// Completes only if a new connection fails to send a request in time.
async fn first_request_timeout(has_request: &AtomicBool) {
    sleep(HEADER_TIMEOUT).await;
    if has_request.load(Ordering::Relaxed) {
        pending::<()>().await;
    }
}

impl WebhookService {
    async fn handle(self, request: Request<Body>) -> Response {
        let response = AssertUnwindSafe(self.router.oneshot(request)).catch_unwind();
        match timeout(REQUEST_TIMEOUT, response).await {
            Ok(Ok(Ok(response))) => response,
            Ok(Ok(Err(never))) => match never {},
            // The panic hook has already logged the panic.
            Ok(Err(_panic)) => {
                self.metrics.request_panics.inc();
                let text = "internal error; see the operator's log\n";
                (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
            }
            Err(_elapsed) => {
                (StatusCode::SERVICE_UNAVAILABLE, "request timed out\n").into_response()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use axum::routing::get;
    use pyramid_runtime::net::{PipeConnect, pipes};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::task::JoinSet;
    use tokio::time::Instant;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(120);

    struct RunningWebhook {
        port: PipeConnect,
        metrics: Metrics,
        shutdown: CancellationToken,
        tasks: JoinSet<()>,
    }

    fn start() -> RunningWebhook {
        let router = Router::new().route("/ok", get(|| async { "fine" })).route(
            "/panic",
            get(|| async { if true { panic!("a bug") } else { "never" } }),
        );
        let (port, accept) = pipes();
        let metrics = Metrics::default();
        let shutdown = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(accept, router, metrics.clone(), shutdown.clone()));
        RunningWebhook {
            port,
            metrics,
            shutdown,
            tasks,
        }
    }

    /// Sends one request on a new connection and returns the response.
    async fn send_request(port: &PipeConnect, path: &str) -> io::Result<String> {
        let mut connection = port.open(1 << 16).await?;
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
        connection.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        timeout(DEADLINE, connection.read_to_string(&mut response)).await??;
        Ok(response)
    }

    #[tokio::test(start_paused = true)]
    async fn panic_only_fails_its_own_request() {
        let mut running = start();
        for _ in 0..2 {
            let response = send_request(&running.port, "/panic").await.unwrap();
            assert!(response.starts_with("HTTP/1.1 500 "), "{response}");
            let response = send_request(&running.port, "/ok").await.unwrap();
            assert!(
                response.starts_with("HTTP/1.1 200 ") && response.ends_with("fine"),
                "{response}"
            );
        }
        assert_eq!(running.metrics.request_panics.get(), 2);
        running.shutdown.cancel();
        timeout(DEADLINE, running.tasks.join_next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert!(
            send_request(&running.port, "/ok").await.is_err(),
            "the server still runs after shutdown"
        );
    }

    /// Without the timeout, 128 idle clients could occupy all connections for an hour.
    #[tokio::test(start_paused = true)]
    async fn idle_connection_is_closed() {
        let running = start();
        let settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        for sent in [&b""[..], b"GET /ok", settings] {
            let start = Instant::now();
            let mut connection = running.port.open(1 << 16).await.unwrap();
            connection.write_all(sent).await.unwrap();
            connection.read_to_end(&mut Vec::new()).await.unwrap();
            assert!(start.elapsed() < Duration::from_secs(60), "{sent:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_request_times_out() {
        let service = WebhookService {
            router: Router::new()
                .route("/hang", get(|| async { pending::<&'static str>().await }))
                .route("/ok", get(|| async { "fine" })),
            metrics: Metrics::default(),
        };
        for (path, status) in [
            ("/ok", StatusCode::OK),
            ("/hang", StatusCode::SERVICE_UNAVAILABLE),
        ] {
            let request = Request::get(path).body(Body::empty()).unwrap();
            assert_eq!(
                service.clone().handle(request).await.status(),
                status,
                "{path}"
            );
        }
        assert_eq!(service.metrics.request_panics.get(), 0);
    }
}
