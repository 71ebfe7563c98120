//! An HTTP proxy that injects faults in front of an S3 server.
//!
//! Requests keep their `Host` header, so signatures and presigned URLs for the proxy's address are
//! also valid for the server. Faults can be switched at runtime. Every injected fault is counted,
//! so that a test can assert that it actually exercised them.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::process::free_port;
use crate::seaweed::{Credentials, signed};

/// How long a request is held by [`Fault::HoldBefore`] and [`Fault::HoldAfter`] before its
/// connection is reset, unless the client gives up sooner.
const HOLD_DURATION: Duration = Duration::from_millis(200);

/// The kind of an S3 request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum S3Operation {
    Put,
    /// A GET that is signed in its headers.
    Get,
    /// A GET that is signed in its URL.
    Presigned,
    List,
    Delete,
    Other,
}

/// A fault that can be injected into one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Responds with 500 `InternalError`.
    InternalError,
    /// Responds with 503 `SlowDown`.
    SlowDown,
    /// Responds with 503 `SlowDown` and `Retry-After`.
    SlowDownRetryAfter,
    /// Responds with 429.
    TooManyRequests,
    /// Resets the connection without forwarding the request.
    Reset,
    /// Stalls and then resets the connection without forwarding the request.
    HoldBefore,
    /// Forwards the request, withholds the response, and then resets the connection.
    HoldAfter,
    /// Sends the full `Content-Length` and half of the response body, then resets the connection.
    TruncateBody,
    /// Flips one bit of the response body.
    CorruptResponse,
    /// Flips one bit of the request body.
    CorruptRequest,
    /// Sends the response body slowly.
    SlowBody,
    /// Responds with 403, as for an expired URL.
    Expired,
    /// Responds to a conditional put with 409 `ConditionalRequestConflict`.
    Conflict,
    /// Performs a conditional put and responds with 412, as if the client library had retried it
    /// after a lost response.
    FailedAfterSuccess,
}

impl Fault {
    /// The list of all faults.
    pub const ALL: [Self; 14] = [
        Self::InternalError,
        Self::SlowDown,
        Self::SlowDownRetryAfter,
        Self::TooManyRequests,
        Self::Reset,
        Self::HoldBefore,
        Self::HoldAfter,
        Self::TruncateBody,
        Self::CorruptResponse,
        Self::CorruptRequest,
        Self::SlowBody,
        Self::Expired,
        Self::Conflict,
        Self::FailedAfterSuccess,
    ];

    /// Returns whether the fault applies to this kind of request.
    #[must_use]
    pub fn applies_to(self, call: S3Operation, conditional: bool) -> bool {
        let read = matches!(call, S3Operation::Get | S3Operation::Presigned);
        match self {
            Self::InternalError
            | Self::SlowDown
            | Self::SlowDownRetryAfter
            | Self::TooManyRequests
            | Self::Reset
            | Self::HoldBefore
            | Self::HoldAfter => true,
            Self::TruncateBody | Self::CorruptResponse | Self::SlowBody => read,
            Self::CorruptRequest => call == S3Operation::Put,
            Self::Expired => call == S3Operation::Presigned,
            Self::Conflict | Self::FailedAfterSuccess => call == S3Operation::Put && conditional,
        }
    }
}

/// The point at which a request is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldPoint {
    /// The server never receives the request.
    Before,
    /// The server has executed the request, but the client gets no response.
    After,
}

/// A running proxy, which stops when it is dropped.
#[derive(Debug)]
pub struct FaultProxy {
    address: SocketAddr,
    server: SocketAddr,
    plan: Arc<FaultPlan>,
    /// The accept task, or `None` while connections are refused.
    serving: Mutex<Option<JoinSet<()>>>,
}

impl FaultProxy {
    /// Starts a proxy for `server` on a free port, with no faults enabled.
    pub async fn start(server: SocketAddr, seed: u64) -> anyhow::Result<Self> {
        Self::start_on(Ipv4Addr::LOCALHOST, server, seed).await
    }

    /// Works like [`Self::start`], but listens inside a [private network](crate::network).
    pub async fn start_on(ip: Ipv4Addr, server: SocketAddr, seed: u64) -> anyhow::Result<Self> {
        let address = SocketAddr::from((ip, free_port()?));
        let plan = Arc::new(FaultPlan::new(seed));
        let proxy = Self {
            address,
            server,
            plan,
            serving: Mutex::new(None),
        };
        proxy.accept_connections().await?;
        Ok(proxy)
    }

    /// Returns the listening address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the listening address as a URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Makes `per_mille` of 1,000 requests fail, with a uniform choice among the applicable faults.
    pub fn fail_at_random(&self, per_mille: u32, faults: &[Fault]) {
        let mut inner = self.plan.inner.lock();
        inner.per_mille = per_mille;
        inner.faults = faults.to_vec();
    }

    /// Disables random faults. Faults queued by [`Self::fail_next`] still apply.
    pub fn clear_random_faults(&self) {
        self.fail_at_random(0, &[]);
    }

    /// Removes the conditions from all further puts, like a store that ignores them.
    pub fn ignore_conditions(&self) {
        self.plan.inner.lock().ignores_conditions = true;
    }

    /// Queues a fault for the next request of this kind.
    pub fn fail_next(&self, call: S3Operation, fault: Fault) {
        self.plan
            .inner
            .lock()
            .next
            .entry(call)
            .or_default()
            .push_back(fault);
    }

    /// Holds the `number`-th request from now, counting from 1, and all later ones indefinitely.
    pub fn hold_at(&self, number: u64, side: HoldPoint) {
        self.set_hold(Some(HoldRule {
            call: None,
            path: |_| true,
            number,
            side,
        }));
    }

    /// Works like [`Self::hold_at`], but counts and holds only requests of this kind.
    pub fn hold_call_at(&self, call: S3Operation, number: u64, side: HoldPoint) {
        // The requests with which a Writer probes its store do not count.
        let path = |path: &str| !path.contains("/probe-");
        self.set_hold(Some(HoldRule {
            call: Some(call),
            path,
            number,
            side,
        }));
    }

    /// Holds all further requests of this kind whose path and query match `path`.
    pub fn hold_next(&self, call: S3Operation, path: fn(&str) -> bool, side: HoldPoint) {
        self.set_hold(Some(HoldRule {
            call: Some(call),
            path,
            number: 1,
            side,
        }));
    }

    /// Waits until a request is held.
    pub async fn wait_until_held(&self) {
        // The sender lives as long as the plan, so the wait cannot fail.
        drop(self.plan.held.subscribe().wait_for(|held| *held).await);
    }

    /// Stops holding new requests. Held requests stay blocked until their client disconnects.
    pub fn release(&self) {
        self.set_hold(None);
    }

    fn set_hold(&self, hold: Option<HoldRule>) {
        self.plan.inner.lock().hold = hold;
        self.plan.held.send_replace(false);
    }

    /// Closes all connections and refuses new ones.
    pub async fn refuse_connections(&self) {
        let serving = self.serving.lock().take();
        if let Some(mut serving) = serving {
            serving.shutdown().await;
        }
    }

    /// Starts accepting connections. This fails if another process has taken the port.
    pub async fn accept_connections(&self) -> anyhow::Result<()> {
        let listener = TcpListener::bind(self.address)
            .await
            .context("bind the proxy port")?;
        let mut serving = JoinSet::new();
        serving.spawn(RequestForwarder::new(self.server, Arc::clone(&self.plan)).serve(listener));
        *self.serving.lock() = Some(serving);
        Ok(())
    }

    /// Returns how often each fault was injected.
    #[must_use]
    pub fn injected_faults(&self) -> BTreeMap<Fault, u64> {
        self.plan.inner.lock().injected.clone()
    }

    /// Returns the number of requests of each kind.
    #[must_use]
    pub fn requests(&self) -> BTreeMap<S3Operation, u64> {
        self.plan.inner.lock().requests.clone()
    }
}

/// The fault configuration and counters that all connections share.
#[derive(Debug)]
struct FaultPlan {
    inner: Mutex<PlanState>,
    /// Whether a request is held.
    held: watch::Sender<bool>,
}

#[derive(Debug)]
struct PlanState {
    rng: StdRng,
    per_mille: u32,
    faults: Vec<Fault>,
    next: BTreeMap<S3Operation, VecDeque<Fault>>,
    hold: Option<HoldRule>,
    ignores_conditions: bool,
    injected: BTreeMap<Fault, u64>,
    requests: BTreeMap<S3Operation, u64>,
}

/// Selects the requests to hold.
#[derive(Clone, Copy, Debug)]
struct HoldRule {
    /// The kind of request to hold, or `None` for all kinds.
    call: Option<S3Operation>,
    /// The filter on the path and query.
    path: fn(&str) -> bool,
    /// The number of matching requests until the first one is held.
    number: u64,
    side: HoldPoint,
}

impl HoldRule {
    fn matches(&self, call: S3Operation, path: &str) -> bool {
        self.call.is_none_or(|held| held == call) && (self.path)(path)
    }
}

/// What the proxy does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProxyAction {
    Forward,
    Fault(Fault),
    Hold(HoldPoint),
}

impl FaultPlan {
    fn new(seed: u64) -> Self {
        let inner = PlanState {
            rng: StdRng::seed_from_u64(seed),
            per_mille: 0,
            faults: Vec::new(),
            next: BTreeMap::new(),
            hold: None,
            ignores_conditions: false,
            injected: BTreeMap::new(),
            requests: BTreeMap::new(),
        };
        Self {
            inner: Mutex::new(inner),
            held: watch::Sender::new(false),
        }
    }

    /// Counts a request and decides what to do with it. A fault is counted later, once it happens.
    fn decide(&self, call: S3Operation, path: &str, conditional: bool) -> ProxyAction {
        let mut inner = self.inner.lock();
        *inner.requests.entry(call).or_default() += 1;
        if let Some(hold) = inner.hold.as_mut().filter(|hold| hold.matches(call, path)) {
            hold.number = hold.number.saturating_sub(1);
            if hold.number == 0 {
                return ProxyAction::Hold(hold.side);
            }
        }
        let planned = inner.next.get_mut(&call).and_then(VecDeque::pop_front);
        if let Some(fault) = planned {
            return ProxyAction::Fault(fault);
        }
        if inner.rng.random_range(0..1000) >= inner.per_mille {
            return ProxyAction::Forward;
        }
        let fitting: Vec<Fault> = inner
            .faults
            .iter()
            .copied()
            .filter(|fault| fault.applies_to(call, conditional))
            .collect();
        if fitting.is_empty() {
            return ProxyAction::Forward;
        }
        let index = inner.rng.random_range(0..fitting.len());
        fitting
            .get(index)
            .map_or(ProxyAction::Forward, |fault| ProxyAction::Fault(*fault))
    }

    /// Returns a random index below `bound`.
    fn random_index(&self, bound: usize) -> usize {
        self.inner.lock().rng.random_range(0..bound.max(1))
    }

    fn record_injected(&self, fault: Fault) {
        *self.inner.lock().injected.entry(fault).or_default() += 1;
    }
}

/// A slow body is sent in [`SLOW_FRAME_COUNT`] pieces with this delay before each.
const SLOW_FRAME_DELAY: Duration = Duration::from_millis(50);
const SLOW_FRAME_COUNT: usize = 10;

/// The result of a request. An error, here or in the body, resets the connection.
type HttpResult = Result<Response<BoxBody<Bytes, io::Error>>, io::Error>;

#[derive(Clone)]
struct RequestForwarder {
    server: SocketAddr,
    plan: Arc<FaultPlan>,
    client: Client<HttpConnector, Full<Bytes>>,
}

/// A request with its complete body.
struct BufferedRequest {
    call: S3Operation,
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Bytes,
}

impl RequestForwarder {
    fn new(server: SocketAddr, plan: Arc<FaultPlan>) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new()).build(connector);
        Self {
            server,
            plan,
            client,
        }
    }

    async fn serve(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let Ok((connection, _)) = accepted else { return };
                    connections.spawn(self.clone().connection(connection));
                }
                Some(_) = connections.join_next() => {}
            }
        }
    }

    async fn connection(self, connection: TcpStream) {
        // With zero linger, closing the socket resets the connection.
        if connection
            .set_nodelay(true)
            .and_then(|()| connection.set_zero_linger())
            .is_err()
        {
            return;
        }
        let service = service_fn(move |request| {
            let forward = self.clone();
            async move { forward.handle(request).await }
        });
        let served = hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(connection), service)
            .await;
        // Connection errors are expected: the client or an injected fault causes them.
        drop(served);
    }

    async fn handle(&self, request: Request<Incoming>) -> HttpResult {
        let mut buffered = read(request).await?;
        let conditional = ["if-none-match", "if-match"]
            .iter()
            .any(|name| buffered.headers.contains_key(*name));
        if conditional && self.plan.inner.lock().ignores_conditions {
            buffered.headers = self
                .unconditional_headers(&buffered)
                .map_err(io::Error::other)?;
        }
        match self.plan.decide(buffered.call, &buffered.path, conditional) {
            ProxyAction::Forward => {
                let response = self.send_upstream(buffered).await?;
                Ok(response.map(|body| body.map_err(io::Error::other).boxed()))
            }
            ProxyAction::Fault(fault) => self.fail(fault, buffered).await,
            ProxyAction::Hold(side) => {
                if side == HoldPoint::After {
                    self.send_and_buffer(buffered).await?;
                }
                self.plan.held.send_replace(true);
                std::future::pending().await
            }
        }
    }

    /// Signs the request again without its conditions, because the client's signature covers them.
    fn unconditional_headers(&self, buffered: &BufferedRequest) -> anyhow::Result<HeaderMap> {
        let mut request = signed::Request::new(buffered.method.clone(), buffered.path.clone());
        if let Some(checksum) = buffered.headers.get("content-md5") {
            request = request.header("content-md5", checksum.to_str()?);
        }
        let request = request.body(buffered.body.clone());
        Ok(request
            .sign(self.server, &Credentials::writer())?
            .into_parts()
            .0
            .headers)
    }

    async fn fail(&self, fault: Fault, buffered: BufferedRequest) -> HttpResult {
        let response = match fault {
            Fault::InternalError => Ok(error_response(
                StatusCode::INTERNAL_SERVER_ERROR,
                "InternalError",
            )),
            Fault::SlowDown => Ok(error_response(StatusCode::SERVICE_UNAVAILABLE, "SlowDown")),
            Fault::SlowDownRetryAfter => {
                let mut response = error_response(StatusCode::SERVICE_UNAVAILABLE, "SlowDown");
                response
                    .headers_mut()
                    .insert(RETRY_AFTER, http::HeaderValue::from_static("1"));
                Ok(response)
            }
            Fault::TooManyRequests => Ok(error_response(
                StatusCode::TOO_MANY_REQUESTS,
                "TooManyRequestsException",
            )),
            Fault::Expired => Ok(error_response(StatusCode::FORBIDDEN, "AccessDenied")),
            Fault::Conflict => Ok(error_response(
                StatusCode::CONFLICT,
                "ConditionalRequestConflict",
            )),
            Fault::Reset => Err(reset()),
            Fault::HoldBefore => {
                self.plan.record_injected(fault);
                sleep(HOLD_DURATION).await;
                return Err(reset());
            }
            Fault::HoldAfter => {
                self.send_and_buffer(buffered).await?;
                self.plan.record_injected(fault);
                sleep(HOLD_DURATION).await;
                return Err(reset());
            }
            Fault::FailedAfterSuccess => {
                let (head, body) = self.send_and_buffer(buffered).await?;
                // A genuine failure of the put is passed through.
                if !head.status.is_success() {
                    return Ok(Response::from_parts(head, full_body(body)));
                }
                Ok(error_response(
                    StatusCode::PRECONDITION_FAILED,
                    "PreconditionFailed",
                ))
            }
            Fault::CorruptRequest => {
                let body = self.flip_bit(&buffered.body);
                let (head, body) = self
                    .send_and_buffer(BufferedRequest { body, ..buffered })
                    .await?;
                Ok(Response::from_parts(head, full_body(body)))
            }
            Fault::TruncateBody | Fault::CorruptResponse | Fault::SlowBody => {
                let (head, body) = self.send_and_buffer(buffered).await?;
                // Errors and empty bodies are passed through.
                if !head.status.is_success() || body.is_empty() {
                    return Ok(Response::from_parts(head, full_body(body)));
                }
                Ok(Response::from_parts(head, self.corrupt(fault, &body)))
            }
        };
        self.plan.record_injected(fault);
        response
    }

    fn corrupt(&self, fault: Fault, body: &Bytes) -> BoxBody<Bytes, io::Error> {
        if fault == Fault::CorruptResponse {
            full_body(self.flip_bit(body))
        } else if fault == Fault::SlowBody {
            slow_body(body)
        } else {
            truncated_body(body)
        }
    }

    async fn send_and_buffer(
        &self,
        buffered: BufferedRequest,
    ) -> Result<(http::response::Parts, Bytes), io::Error> {
        let (head, body) = self.send_upstream(buffered).await?.into_parts();
        let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
        Ok((head, body))
    }

    async fn send_upstream(
        &self,
        buffered: BufferedRequest,
    ) -> Result<Response<Incoming>, io::Error> {
        let BufferedRequest {
            method,
            path,
            headers,
            body,
            ..
        } = buffered;
        let uri: Uri = format!("http://{}{path}", self.server)
            .parse()
            .map_err(io::Error::other)?;
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        self.client.request(request).await.map_err(io::Error::other)
    }

    fn flip_bit(&self, body: &Bytes) -> Bytes {
        let mut flipped = body.to_vec();
        if let Some(byte) = flipped.get_mut(self.plan.random_index(body.len())) {
            *byte ^= 1;
        }
        flipped.into()
    }
}

async fn read(request: Request<Incoming>) -> Result<BufferedRequest, io::Error> {
    let (head, body) = request.into_parts();
    let query = head.uri.query().unwrap_or("");
    let call = if head.method == Method::PUT {
        S3Operation::Put
    } else if head.method == Method::DELETE {
        S3Operation::Delete
    } else if head.method != Method::GET {
        S3Operation::Other
    } else if query.contains("X-Amz-Signature=") {
        S3Operation::Presigned
    } else if query.contains("list-type=") {
        S3Operation::List
    } else {
        S3Operation::Get
    };
    let path = head
        .uri
        .path_and_query()
        .map_or("/", |path| path.as_str())
        .to_owned();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    Ok(BufferedRequest {
        call,
        method: head.method,
        path,
        headers: head.headers,
        body,
    })
}

fn reset() -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}

fn full_body(body: Bytes) -> BoxBody<Bytes, io::Error> {
    Full::new(body)
        .map_err(|never: Infallible| match never {})
        .boxed()
}

/// Builds an S3 error response.
fn error_response(status: StatusCode, code: &str) -> Response<BoxBody<Bytes, io::Error>> {
    let text = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <Error><Code>{code}</Code><Message>Injected by the fault proxy.</Message></Error>"
    );
    let mut response = Response::new(full_body(text.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(
        CONTENT_TYPE,
        http::HeaderValue::from_static("application/xml"),
    );
    response
}

/// Sends half of the body and then fails. The headers keep the full `Content-Length`.
fn truncated_body(body: &Bytes) -> BoxBody<Bytes, io::Error> {
    let half = body.slice(..body.len() / 2);
    let frames = futures::stream::iter([Ok(Frame::data(half)), Err(reset())]);
    BodyExt::boxed(StreamBody::new(frames))
}

fn slow_body(body: &Bytes) -> BoxBody<Bytes, io::Error> {
    let len = body.len().div_ceil(SLOW_FRAME_COUNT).max(1);
    let frames = futures::stream::unfold(body.clone(), move |mut rest| async move {
        if rest.is_empty() {
            return None;
        }
        sleep(SLOW_FRAME_DELAY).await;
        let piece = rest.split_to(len.min(rest.len()));
        Some((Ok(Frame::data(piece)), rest))
    });
    BodyExt::boxed(StreamBody::new(frames))
}

#[cfg(test)]
mod tests;
