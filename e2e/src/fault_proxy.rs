//! An HTTP proxy in front of an S3 server that fails on purpose.
//!
//! Requests keep their `Host`, so signatures and presigned URLs that name the proxy's address are
//! right for the server, too. Faults are switched while it runs, and each one that was met is
//! counted: a suite asks for the counts, or it may have proved nothing.
//!
//! Which request meets which fault, and what was met.
//!
//! One request after the other: to the server and back, or what the plan says instead.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::process::free_port;

/// How long a request is held by [`Fault::HoldBefore`] and [`Fault::HoldAfter`] before its
/// connection is reset, unless the client gives up sooner.
const HOLD: Duration = Duration::from_millis(200);

/// Kinds of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    Put,
    /// With a signature in its headers.
    Get,
    /// With a signature in its URL.
    Presigned,
    List,
    Delete,
    /// Anything else.
    Other,
}

/// What can go wrong with one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// 500 `InternalError`.
    InternalError,
    /// 503 `SlowDown`.
    SlowDown,
    /// 503 `SlowDown` with `Retry-After`.
    SlowDownRetryAfter,
    /// 429.
    TooManyRequests,
    /// The connection is reset instead of an answer; the server hears nothing.
    Reset,
    /// No answer for a while, then a reset; the server hears nothing.
    HoldBefore,
    /// The server does what is asked, and its answer is withheld for a while, then a reset.
    HoldAfter,
    /// Half of the answer's body with the length of all of it, then a reset.
    CutBody,
    /// One bit of the answer's body is flipped.
    FlipAnswer,
    /// One bit of the body that is put is flipped.
    FlipPut,
    /// The answer's body takes its time.
    SlowBody,
    /// 403, as for a URL whose life is over.
    Expired,
    /// 409 `ConditionalRequestConflict` for a conditional put.
    Conflict,
    /// A conditional put is done, its answer is lost, and the client's library sends it again: 412.
    FailedAfterSuccess,
}

impl Fault {
    /// All of them.
    pub const ALL: [Self; 14] = [
        Self::InternalError,
        Self::SlowDown,
        Self::SlowDownRetryAfter,
        Self::TooManyRequests,
        Self::Reset,
        Self::HoldBefore,
        Self::HoldAfter,
        Self::CutBody,
        Self::FlipAnswer,
        Self::FlipPut,
        Self::SlowBody,
        Self::Expired,
        Self::Conflict,
        Self::FailedAfterSuccess,
    ];

    /// Whether it can happen to such a request.
    #[must_use]
    pub fn fits(self, call: Call, conditional: bool) -> bool {
        let read = matches!(call, Call::Get | Call::Presigned);
        match self {
            Self::InternalError
            | Self::SlowDown
            | Self::SlowDownRetryAfter
            | Self::TooManyRequests
            | Self::Reset
            | Self::HoldBefore
            | Self::HoldAfter => true,
            Self::CutBody | Self::FlipAnswer | Self::SlowBody => read,
            Self::FlipPut => call == Call::Put,
            Self::Expired => call == Call::Presigned,
            Self::Conflict | Self::FailedAfterSuccess => call == Call::Put && conditional,
        }
    }
}

/// At which side of a request everything stands still.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The server hears nothing of it.
    Before,
    /// The server has done it, and the client does not know.
    After,
}

/// The proxy. It ends when this is dropped.
#[derive(Debug)]
pub struct FaultProxy {
    address: SocketAddr,
    server: SocketAddr,
    plan: Arc<Plan>,
    /// `None` while connections are refused.
    serving: Mutex<Option<JoinSet<()>>>,
}

impl FaultProxy {
    /// A proxy of `server` on a port of its own, without faults.
    ///
    /// # Errors
    /// No port is free.
    pub async fn start(server: SocketAddr, seed: u64) -> anyhow::Result<Self> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()?));
        let plan = Arc::new(Plan::new(seed));
        let proxy = Self { address, server, plan, serving: Mutex::new(None) };
        proxy.accept_connections().await?;
        Ok(proxy)
    }

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Where it listens, as a URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// From now on, of 1,000 requests so many meet one of these faults, each that fits the request
    /// as often as any other.
    pub fn fail_at_random(&self, per_mille: u32, faults: &[Fault]) {
        self.plan.fail_at_random(per_mille, faults);
    }

    /// From now on no request fails, except those of [`Self::fail_next`].
    pub fn calm(&self) {
        self.plan.fail_at_random(0, &[]);
    }

    /// The next request of this kind meets this fault; several such are met one after the other.
    pub fn fail_next(&self, call: Call, fault: Fault) {
        self.plan.fail_next(call, fault);
    }

    /// Holds the `number`-th request from now (the next one is 1) and all after it, for ever.
    pub fn hold_at(&self, number: u64, side: Side) {
        self.plan.hold_at(Hold { call: None, path: |_| true, number, side });
    }

    /// As [`Self::hold_at`], but only requests of this kind are counted and held.
    pub fn hold_call_at(&self, call: Call, number: u64, side: Side) {
        self.plan.hold_at(Hold { call: Some(call), path: |_| true, number, side });
    }

    /// Holds the next request of this kind with such a path and query, and all like it after that.
    pub fn hold_next(&self, call: Call, path: fn(&str) -> bool, side: Side) {
        self.plan.hold_at(Hold { call: Some(call), path, number: 1, side });
    }

    /// Returns once a request is held.
    pub async fn held(&self) {
        self.plan.held().await;
    }

    /// Holds no request any more. Those that are held stay so until their client leaves.
    pub fn release(&self) {
        self.plan.release();
    }

    /// Ends all connections and refuses new ones.
    ///
    /// # Errors
    /// A test panicked in it.
    pub async fn refuse_connections(&self) -> anyhow::Result<()> {
        let serving = self.serving()?.take();
        if let Some(mut serving) = serving {
            serving.shutdown().await;
        }
        Ok(())
    }

    /// Takes connections again.
    ///
    /// # Errors
    /// Somebody else has the port by now.
    pub async fn accept_connections(&self) -> anyhow::Result<()> {
        let listener = TcpListener::bind(self.address).await.context("take connections again")?;
        let mut serving = JoinSet::new();
        serving.spawn(Forward::new(self.server, Arc::clone(&self.plan)).serve(listener));
        *self.serving()? = Some(serving);
        Ok(())
    }

    fn serving(&self) -> anyhow::Result<MutexGuard<'_, Option<JoinSet<()>>>> {
        self.serving.lock().map_err(|_poisoned| anyhow::anyhow!("a test panicked here"))
    }

    /// How often each fault was met.
    #[must_use]
    pub fn faults_met(&self) -> BTreeMap<Fault, u64> {
        self.plan.faults_met()
    }

    /// Requests and bytes of each kind of call.
    #[must_use]
    pub fn traffic(&self) -> BTreeMap<Call, Traffic> {
        self.plan.traffic()
    }

    /// Requests of all kinds.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.traffic().values().map(|traffic| traffic.requests).sum()
    }
}

/// What went through, of one kind of call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub requests: u64,
    /// Bodies of requests that reached the server. Unit: bytes.
    pub to_server: u64,
    /// Bodies of answers that reached the client. Unit: bytes.
    pub to_client: u64,
}

#[derive(Debug)]
struct Plan {
    inner: Mutex<Inner>,
    /// Whether a request is held.
    held: watch::Sender<bool>,
}

#[derive(Debug)]
struct Inner {
    rng: StdRng,
    per_mille: u32,
    faults: Vec<Fault>,
    next: BTreeMap<Call, VecDeque<Fault>>,
    hold: Option<Hold>,
    met: BTreeMap<Fault, u64>,
    traffic: BTreeMap<Call, Traffic>,
}

/// Which requests are held.
#[derive(Clone, Copy, Debug)]
struct Hold {
    /// Of this kind only; `None`: of every kind.
    call: Option<Call>,
    /// With such a path only, and what follows it in the URL.
    path: fn(&str) -> bool,
    /// The first one, counted from here.
    number: u64,
    side: Side,
}

impl Hold {
    fn fits(&self, call: Call, path: &str) -> bool {
        self.call.is_none_or(|held| held == call) && (self.path)(path)
    }
}

/// What is done with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Good,
    Fault(Fault),
    Held(Side),
}

impl Plan {
    fn new(seed: u64) -> Self {
        let inner = Inner {
            rng: StdRng::seed_from_u64(seed),
            per_mille: 0,
            faults: Vec::new(),
            next: BTreeMap::new(),
            hold: None,
            met: BTreeMap::new(),
            traffic: BTreeMap::new(),
        };
        Self { inner: Mutex::new(inner), held: watch::Sender::new(false) }
    }

    /// Counters and switches are whole whatever happens to a test.
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fail_at_random(&self, per_mille: u32, faults: &[Fault]) {
        let mut inner = self.inner();
        inner.per_mille = per_mille;
        inner.faults = faults.to_vec();
    }

    fn fail_next(&self, call: Call, fault: Fault) {
        self.inner().next.entry(call).or_default().push_back(fault);
    }

    fn hold_at(&self, hold: Hold) {
        self.inner().hold = Some(hold);
        self.held.send_replace(false);
    }

    fn release(&self) {
        self.inner().hold = None;
        self.held.send_replace(false);
    }

    async fn held(&self) {
        // The sender lives as long as the plan.
        drop(self.held.subscribe().wait_for(|held| *held).await);
    }

    fn tell_held(&self) {
        self.held.send_replace(true);
    }

    /// Decides over a request and counts it. A fault counts as met only once it has happened.
    fn fate(&self, call: Call, path: &str, conditional: bool) -> Fate {
        let mut inner = self.inner();
        inner.traffic.entry(call).or_default().requests += 1;
        if let Some(hold) = inner.hold.as_mut().filter(|hold| hold.fits(call, path)) {
            hold.number = hold.number.saturating_sub(1);
            if hold.number == 0 {
                return Fate::Held(hold.side);
            }
        }
        let planned = inner.next.get_mut(&call).and_then(VecDeque::pop_front);
        if let Some(fault) = planned {
            return Fate::Fault(fault);
        }
        if inner.rng.random_range(0..1000) >= inner.per_mille {
            return Fate::Good;
        }
        let fitting: Vec<Fault> =
            inner.faults.iter().copied().filter(|fault| fault.fits(call, conditional)).collect();
        if fitting.is_empty() {
            return Fate::Good;
        }
        let place = inner.rng.random_range(0..fitting.len());
        fitting.get(place).map_or(Fate::Good, |fault| Fate::Fault(*fault))
    }

    /// A number below `bound`, for the place of a fault.
    fn below(&self, bound: usize) -> usize {
        self.inner().rng.random_range(0..bound.max(1))
    }

    fn met(&self, fault: Fault) {
        *self.inner().met.entry(fault).or_default() += 1;
    }

    fn to_server(&self, call: Call, bytes: usize) {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        self.inner().traffic.entry(call).or_default().to_server += bytes;
    }

    fn to_client(&self, call: Call, bytes: usize) {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        self.inner().traffic.entry(call).or_default().to_client += bytes;
    }

    fn faults_met(&self) -> BTreeMap<Fault, u64> {
        self.inner().met.clone()
    }

    fn traffic(&self) -> BTreeMap<Call, Traffic> {
        self.inner().traffic.clone()
    }
}

/// What a slow body waits between its pieces, and how many it has.
const PIECE_WAIT: Duration = Duration::from_millis(50);
const PIECES: usize = 10;

/// An error resets the connection, be it of the whole answer or of its body.
type Answer = Result<Response<BoxBody<Bytes, io::Error>>, io::Error>;

#[derive(Clone)]
struct Forward {
    server: SocketAddr,
    plan: Arc<Plan>,
    client: Client<HttpConnector, Full<Bytes>>,
}

/// A request, read completely.
struct Asked {
    call: Call,
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Bytes,
}

impl Forward {
    fn new(server: SocketAddr, plan: Arc<Plan>) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new()).build(connector);
        Self { server, plan, client }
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
        // Closed before all is read or written, it is reset.
        if connection.set_nodelay(true).and_then(|()| connection.set_zero_linger()).is_err() {
            return;
        }
        let service = service_fn(move |request| {
            let forward = self.clone();
            async move { forward.answer(request).await }
        });
        let served = hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(connection), service)
            .await;
        // How a connection ends is the client's or the plan's affair.
        drop(served);
    }

    async fn answer(&self, request: Request<Incoming>) -> Answer {
        let asked = read(request).await?;
        let conditional =
            ["if-none-match", "if-match"].iter().any(|name| asked.headers.contains_key(*name));
        match self.plan.fate(asked.call, &asked.path, conditional) {
            Fate::Good => {
                let call = asked.call;
                let (head, body) = self.ask(asked).await?.into_parts();
                let plan = Arc::clone(&self.plan);
                let body = body.map_err(io::Error::other).map_frame(move |frame| {
                    plan.to_client(call, frame.data_ref().map_or(0, Bytes::len));
                    frame
                });
                Ok(Response::from_parts(head, body.boxed()))
            }
            Fate::Fault(fault) => self.fail(fault, asked).await,
            Fate::Held(side) => {
                if side == Side::After {
                    self.ask(asked).await?.into_body().collect().await.map_err(io::Error::other)?;
                }
                self.plan.tell_held();
                std::future::pending().await
            }
        }
    }

    async fn fail(&self, fault: Fault, asked: Asked) -> Answer {
        let call = asked.call;
        let answer = match fault {
            Fault::InternalError => Ok(refuse(StatusCode::INTERNAL_SERVER_ERROR, "InternalError")),
            Fault::SlowDown => Ok(refuse(StatusCode::SERVICE_UNAVAILABLE, "SlowDown")),
            Fault::SlowDownRetryAfter => {
                let mut answer = refuse(StatusCode::SERVICE_UNAVAILABLE, "SlowDown");
                answer.headers_mut().insert(RETRY_AFTER, http::HeaderValue::from_static("1"));
                Ok(answer)
            }
            Fault::TooManyRequests => {
                Ok(refuse(StatusCode::TOO_MANY_REQUESTS, "TooManyRequestsException"))
            }
            Fault::Expired => Ok(refuse(StatusCode::FORBIDDEN, "AccessDenied")),
            Fault::Conflict => Ok(refuse(StatusCode::CONFLICT, "ConditionalRequestConflict")),
            Fault::Reset => Err(reset()),
            Fault::HoldBefore => {
                self.plan.met(fault);
                sleep(HOLD).await;
                return Err(reset());
            }
            Fault::HoldAfter => {
                self.whole(asked).await?;
                self.plan.met(fault);
                sleep(HOLD).await;
                return Err(reset());
            }
            Fault::FailedAfterSuccess => {
                let (head, body) = self.whole(asked).await?;
                // A put that failed by itself is answered as it was.
                if !head.status.is_success() {
                    return Ok(Response::from_parts(head, full(body)));
                }
                Ok(refuse(StatusCode::PRECONDITION_FAILED, "PreconditionFailed"))
            }
            Fault::FlipPut => {
                let body = self.flip(&asked.body);
                let (head, body) = self.whole(Asked { body, ..asked }).await?;
                Ok(Response::from_parts(head, full(body)))
            }
            Fault::CutBody | Fault::FlipAnswer | Fault::SlowBody => {
                let (head, body) = self.whole(asked).await?;
                // An answer without a body has nothing that could be changed.
                if !head.status.is_success() || body.is_empty() {
                    return Ok(Response::from_parts(head, full(body)));
                }
                Ok(Response::from_parts(head, self.changed(fault, &body)))
            }
        };
        self.plan.met(fault);
        if let Ok(answer) = &answer {
            let len = hyper::body::Body::size_hint(answer.body()).exact().unwrap_or(0);
            self.plan.to_client(call, usize::try_from(len).unwrap_or(usize::MAX));
        }
        answer
    }

    fn changed(&self, fault: Fault, body: &Bytes) -> BoxBody<Bytes, io::Error> {
        if fault == Fault::FlipAnswer {
            full(self.flip(body))
        } else if fault == Fault::SlowBody {
            slow(body)
        } else {
            cut(body)
        }
    }

    async fn whole(&self, asked: Asked) -> Result<(http::response::Parts, Bytes), io::Error> {
        let (head, body) = self.ask(asked).await?.into_parts();
        let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
        Ok((head, body))
    }

    async fn ask(&self, asked: Asked) -> Result<Response<Incoming>, io::Error> {
        let Asked { call, method, path, headers, body } = asked;
        self.plan.to_server(call, body.len());
        let uri: Uri = format!("http://{}{path}", self.server).parse().map_err(io::Error::other)?;
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        self.client.request(request).await.map_err(io::Error::other)
    }

    fn flip(&self, body: &Bytes) -> Bytes {
        let mut flipped = body.to_vec();
        if let Some(byte) = flipped.get_mut(self.plan.below(body.len())) {
            *byte ^= 1;
        }
        flipped.into()
    }
}

async fn read(request: Request<Incoming>) -> Result<Asked, io::Error> {
    let (head, body) = request.into_parts();
    let query = head.uri.query().unwrap_or("");
    let call = if head.method == Method::PUT {
        Call::Put
    } else if head.method == Method::DELETE {
        Call::Delete
    } else if head.method != Method::GET {
        Call::Other
    } else if query.contains("X-Amz-Signature=") {
        Call::Presigned
    } else if query.contains("list-type=") {
        Call::List
    } else {
        Call::Get
    };
    let path = head.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    Ok(Asked { call, method: head.method, path, headers: head.headers, body })
}

fn reset() -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}

fn full(body: Bytes) -> BoxBody<Bytes, io::Error> {
    Full::new(body).map_err(|never: Infallible| match never {}).boxed()
}

/// What S3 says when it does not do what is asked.
fn refuse(status: StatusCode, code: &str) -> Response<BoxBody<Bytes, io::Error>> {
    let text = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <Error><Code>{code}</Code><Message>The proxy of the suite says so.</Message></Error>"
    );
    let mut answer = Response::new(full(text.into()));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, http::HeaderValue::from_static("application/xml"));
    answer
}

/// Half of it. The head keeps its `Content-Length`.
fn cut(body: &Bytes) -> BoxBody<Bytes, io::Error> {
    let half = body.slice(..body.len() / 2);
    let frames = futures::stream::iter([Ok(Frame::data(half)), Err(reset())]);
    BodyExt::boxed(StreamBody::new(frames))
}

fn slow(body: &Bytes) -> BoxBody<Bytes, io::Error> {
    let len = body.len().div_ceil(PIECES).max(1);
    let frames = futures::stream::unfold(body.clone(), move |mut rest| async move {
        if rest.is_empty() {
            return None;
        }
        sleep(PIECE_WAIT).await;
        let piece = rest.split_to(len.min(rest.len()));
        Some((Ok(Frame::data(piece)), rest))
    });
    BodyExt::boxed(StreamBody::new(frames))
}

#[cfg(test)]
mod tests;
