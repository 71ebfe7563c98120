//! The HTTP server of an endpoint that receives records at least once.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use pyramid_pusher::application::Target;
use pyramid_runtime::net::Accept;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::application::address;

pub(super) const PATH: &str = "/orders";

const HANDLER_TIME: Duration = Duration::from_millis(20);
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) enum Reply {
    Status(u16),
    RetryAfter,
    Hang,
    Disconnect,
}

/// Checks the requests to all pods, and chooses the replies.
pub(super) trait WebhookHandler: Send + 'static {
    /// Checks a request, and returns the number of its first record. An error fails the run.
    fn receive(&mut self, pod: usize, head: &Parts, body: &[u8]) -> anyhow::Result<usize>;

    /// Chooses the reply to a request that was received a moment ago.
    fn reply(&mut self, pod: usize, number: usize) -> Reply;
}

/// Returns the endpoint of a pod, as its pusher addresses it.
pub(super) fn target(pod: usize) -> Target {
    format!("http://{}{PATH}", address(pod)).parse().unwrap()
}

/// Returns the value of a header, if it is text.
pub(super) fn header<'a>(head: &'a Parts, name: &str) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

/// Serves the endpoint of one pod.
pub(super) async fn serve<H: WebhookHandler>(
    pod: usize,
    port: Box<dyn Accept>,
    handler: Arc<Mutex<H>>,
) {
    let mut connections = JoinSet::new();
    while let Ok(connection) = port.accept().await {
        let handler = Arc::clone(&handler);
        let service = service_fn(move |request| handle(pod, request, Arc::clone(&handler)));
        connections
            .spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service));
    }
}

/// Handles a request. An error closes the connection.
async fn handle<H: WebhookHandler>(
    pod: usize,
    request: Request<Incoming>,
    handler: Arc<Mutex<H>>,
) -> io::Result<Response<String>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    let received = handler.lock().receive(pod, &head, &body);
    let number = received.unwrap_or_else(|error| panic!("pod {pod} got {head:?}: {error:#}"));
    sleep(HANDLER_TIME).await;
    let reply = handler.lock().reply(pod, number);
    let response = match reply {
        Reply::Status(status) => Response::builder()
            .status(status)
            .header("location", "/other"),
        Reply::RetryAfter => Response::builder()
            .status(429_u16)
            .header("retry-after", RETRY_AFTER.as_secs()),
        Reply::Hang => return std::future::pending().await,
        Reply::Disconnect => return Err(io::ErrorKind::ConnectionReset.into()),
    };
    response.body(String::new()).map_err(io::Error::other)
}
