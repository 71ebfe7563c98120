//! The client for an application's push handler, over [`grpc`] or [`http`]. For an at-least-once
//! subscription, the [`adapter`] is that handler.

pub(crate) mod adapter;
pub(crate) mod cursor_request;
mod event;
mod fixed_headers;
mod grpc;
mod health_check;
pub(crate) mod http;
pub(crate) mod identity;
pub(crate) mod negotiation;
mod overlap;
mod position_store;
pub(crate) mod push_size;
mod record_headers;
mod refusal;
pub(crate) mod store_pacer;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use axum::http::Uri;
use bytes::Bytes;
use parking_lot::Mutex;
use pyramid_client::Client;
pub use pyramid_protocol::bootstrap::PushLimits;
use pyramid_protocol::limits::{APPEND_RECORDS_MAX, PUSH_BYTES_MAX};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_runtime::net::Connect;
use pyramid_sql::cause::PushCause;
use pyramid_sql::ticket::{self, Checks, Outcome, SqlResponse};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};

pub use self::fixed_headers::{FixedHeaders, InvalidHeaders};
use self::grpc::GrpcClient;
pub use self::health_check::HealthCheck;
use self::http::HttpClient;
pub(crate) use self::refusal::SEND_TOKEN;
use crate::application::negotiation::truncate_reason;
use crate::application::push_size::{RequestLimit, records_that_fit};

/// The default size limit of a push over HTTP, before it is converted to JSON.
const HTTP_PUSH_BYTES: usize = 1 << 20;

/// The nonce of the next push. All clients of a process share it, because their handlers may share a pool.
static NEXT_NONCE: AtomicU32 = AtomicU32::new(0);

/// Where and how an application receives pushes.
///
/// It is parsed from `PORT` or `HOST:PORT` for gRPC, and from `http://HOST:PORT/PATH` for HTTP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The application's `host:port`.
    pub address: String,
    /// The path and query of its HTTP handler, or `None` for gRPC.
    pub http_path: Option<String>,
    /// The headers of each HTTP request.
    pub headers: FixedHeaders,
    /// Whether an at-least-once endpoint gets many records in one request.
    pub batch: bool,
    /// The request that probes an at-least-once endpoint. Without one, only the port is checked.
    pub health_check: Option<HealthCheck>,
    /// The limits of the pushes.
    pub limits: PushLimits,
}

/// A text is not a [`Target`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected PORT or HOST:PORT for gRPC, or http://HOST:PORT/PATH for HTTP")]
pub struct InvalidTarget;

impl Target {
    /// Returns the target for gRPC at `host:port`, with the default limits.
    #[must_use]
    pub fn grpc(address: String) -> Self {
        Self {
            address,
            http_path: None,
            headers: FixedHeaders::default(),
            batch: false,
            health_check: None,
            limits: PushLimits::default(),
        }
    }

    /// Splits `NAME=TARGET` at the sign that precedes the target. A name and a query can both
    /// contain that sign.
    #[must_use]
    pub fn split_name(text: &str) -> Option<(&str, &str)> {
        let index = text.find("=http://").or_else(|| text.rfind('='))?;
        Some((text.get(..index)?, text.get(index + 1..)?))
    }
}

impl FromStr for Target {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<Self, InvalidTarget> {
        let is_port = text.bytes().all(|byte| byte.is_ascii_digit());
        let text = if is_port {
            format!("127.0.0.1:{text}")
        } else {
            text.to_owned()
        };
        let uri: Uri = text.parse().map_err(|_| InvalidTarget)?;
        let (host, port) = uri.host().zip(uri.port_u16()).ok_or(InvalidTarget)?;
        if host.is_empty() || port == 0 || text.contains(['@', '#']) {
            return Err(InvalidTarget);
        }
        let http_path = match uri.scheme_str() {
            None => None,
            Some("http") => Some(match uri.query() {
                Some(query) => format!("{}?{query}", uri.path()),
                None => uri.path().to_owned(),
            }),
            Some(_) => return Err(InvalidTarget),
        };
        Ok(Self {
            http_path,
            ..Self::grpc(format!("{host}:{port}"))
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.http_path {
            Some(path) => write!(f, "http://{}{path}", self.address),
            None => f.write_str(&self.address),
        }
    }
}

/// A position which shows that an application has applied a stream's records under another name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherPosition {
    /// Its name, without a shard.
    pub(crate) name: String,
    /// Whether it is in a stream of which this stream is a copy.
    pub(crate) is_in_source: bool,
    /// Whether the subscription still receives that source, and so still needs the position.
    pub(crate) is_source_listed: bool,
    /// Whether the database has Pyramid's functions.
    pub(crate) has_functions: bool,
}

/// The reason why a push got no valid response. The last three halt delivery, and the others are retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The application is not listening.
    #[error(
        "the application at {address} cannot be reached: {message}; start it, or configure \
         the port on which it receives pushes"
    )]
    Unreachable { address: String, message: String },
    /// The connection broke during the push, as it does after a crash or an uncaught exception.
    #[error(
        "the application at {address} closed the connection: {message}; see the application's log"
    )]
    Disconnected { address: String, message: String },
    /// Something listens on the port, but it speaks another protocol.
    #[error(
        "the application at {address} does not speak {expected}; check the port, and \
         target.protocol of the Subscription (outside Kubernetes, http://HOST:PORT means HTTP, and \
         a plain port means gRPC)"
    )]
    OtherProtocol {
        address: String,
        expected: &'static str,
    },
    /// The push timed out. The application may still apply it; its position check prevents
    /// duplicates.
    #[error(
        "the application at {address} did not respond within {deadline:?}; check what is \
         blocking it, lower the Subscription's spec.delivery.maxPushRecords, or raise its \
         pushTimeoutSeconds or the pusher's --push-timeout"
    )]
    Timeout { address: String, deadline: Duration },
    /// The application returned an error, or an HTTP response that the protocol does not define.
    #[error("the application at {address} returned {status}: {message}; {advice}")]
    Failed {
        address: String,
        status: String,
        message: String,
        advice: &'static str,
    },
    /// The endpoint of an at-least-once subscription returned an error that a record of the request
    /// may have caused.
    #[error("the application at {address} returned {status}: {message}; {advice}")]
    RecordFailed {
        address: String,
        status: String,
        message: String,
        advice: &'static str,
    },
    /// The handler's database has a revision of Pyramid's SQL that is too old, and changed nothing.
    #[error("the application at {address} cannot take pushes: {advice}")]
    OutdatedSql { address: String, advice: String },
    /// A batch was corrupted in memory, and must be read again.
    #[error("the push is corrupt and was not sent")]
    Corrupt,
    /// A request of an at-least-once subscription timed out.
    #[error(
        "the application at {address} did not finish its response within {deadline:?}; check \
         what is blocking it, or raise the Subscription's spec.delivery.pushTimeoutSeconds"
    )]
    RequestTimeout { address: String, deadline: Duration },
    /// The endpoint of an at-least-once subscription has asked for a later attempt.
    #[error("the application at {address} is not ready, and returned {status}: {message}")]
    NotReady {
        address: String,
        status: String,
        message: String,
        retry_after: Duration,
    },
    /// The Writer has not read or stored a position. This says nothing about the application.
    #[error("{0}")]
    Writer(String),
    /// The stream was rebuilt without the positions of its at-least-once subscriptions.
    #[error("the Writer has lost the subscription's positions; run `pyramid sub replay`")]
    PositionsLost,
    /// A first push was refused, because it would apply records again.
    #[error("the application has applied these records under the name {}", .0.name)]
    AmbiguousStart(OtherPosition),
    /// A response of `pyramid_finish` has the nonce of another push.
    #[error(
        "the handler has returned the response of another push, so it runs the statements of one \
         push on different connections, as pool.query of node-postgres does"
    )]
    MixedConnections,
}

/// What a delivery must know about the handler of its pushes. The default describes an application's
/// own push handler.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandlerProperties {
    /// Whether it keeps its position in the application's database. It then detects a repeated push,
    /// but a rollback or a restore can undo one that it has accepted.
    pub(crate) has_database: bool,
    /// Whether a recovery of the Writer moves its position back together with the records.
    pub(crate) follows_recoveries: bool,
    /// Whether each record of a push has a request, and a timeout, of its own.
    pub(crate) has_request_per_record: bool,
}

impl Default for HandlerProperties {
    fn default() -> Self {
        Self {
            has_database: true,
            follows_recoveries: false,
            has_request_per_record: false,
        }
    }
}

/// The response to a push, or the reason why there is none.
pub(crate) type SendResult = Result<pb::PushResponse, Error>;

/// The reason why a push got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushFailure {
    /// The application is not listening, or the connection broke.
    Unreachable,
    /// The push timed out.
    Timeout,
    /// The application returned a gRPC error status.
    Failed,
}

impl From<&Error> for PushFailure {
    fn from(error: &Error) -> Self {
        match error {
            Error::Unreachable { .. }
            | Error::Disconnected { .. }
            | Error::OtherProtocol { .. } => Self::Unreachable,
            Error::Timeout { .. } | Error::RequestTimeout { .. } => Self::Timeout,
            Error::Failed { .. }
            | Error::RecordFailed { .. }
            | Error::OutdatedSql { .. }
            | Error::Corrupt
            | Error::NotReady { .. }
            | Error::Writer(_)
            | Error::PositionsLost
            | Error::AmbiguousStart(_)
            | Error::MixedConnections => Self::Failed,
        }
    }
}

/// The advice for an error of the application itself.
const SEE_LOG: &str = "see the application's log";
/// The advice for a request that the application refused because of its size.
const TOO_LARGE: &str = "raise the application's limit on the size of a request";

/// A push of several records exceeds what the application accepts, and had no effect.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Oversized {
    /// The number of records to try instead, which is smaller.
    pub(crate) records_max: u64,
}

/// What a response is compared with.
#[derive(Clone, Copy)]
struct SentTicket {
    nonce: u32,
    stream_id: u64,
}

/// A push that is ready to be sent with its transport.
enum EncodedPush<'a> {
    Grpc(&'a GrpcClient, Box<pb::PushRequest>),
    Http {
        client: &'a HttpClient,
        ticket: String,
        body: Bytes,
    },
}

impl EncodedPush<'_> {
    /// Returns the size that the application compares with its limit.
    fn len(&self) -> usize {
        match self {
            Self::Grpc(_, request) => prost::Message::encoded_len(request),
            Self::Http { body, .. } => body.len(),
        }
    }
}

/// A client for one application. Clones share the connections.
#[derive(Clone, Debug)]
pub struct ApplicationClient {
    transport: Transport,
    target: Arc<Target>,
    disconnects: watch::Receiver<u64>,
    request_limit: Arc<Mutex<RequestLimit>>,
    /// The only permit for a trial of the request limit.
    trial: Arc<Semaphore>,
    /// One permit for each request that may be open, if the subscription limits them.
    turns: Option<Arc<Semaphore>>,
    /// The Writer that has the positions, if the subscription is at-least-once.
    writer: Option<Client>,
    /// What each ticket asks of the database besides the push.
    checks: Option<Arc<Checks>>,
    /// Whether the handler has ever returned a response of `pyramid_finish`.
    uses_tickets: Arc<AtomicBool>,
    /// Set by [`Error::MixedConnections`], until an administrator asks for a retry.
    mixes_connections: watch::Sender<bool>,
}

#[derive(Clone, Debug)]
enum Transport {
    Grpc(GrpcClient),
    Http(Box<HttpClient>),
}

/// Counts the events after which the application may be a new process.
#[derive(Clone, Debug)]
struct DisconnectCounter(Arc<watch::Sender<u64>>);

impl DisconnectCounter {
    fn increment(&self) {
        self.0.send_modify(|disconnects| *disconnects += 1);
    }
}

impl ApplicationClient {
    /// Creates a client that connects on the first push.
    ///
    /// # Errors
    ///
    /// Fails if the address or the path is invalid.
    pub fn new(connect: Arc<dyn Connect>, target: &Target) -> Result<Self, InvalidTarget> {
        let (counter, disconnects) = watch::channel(0);
        let counter = DisconnectCounter(Arc::new(counter));
        let transport = match target.http_path {
            Some(_) => Transport::Http(Box::new(HttpClient::new(connect, target, counter)?)),
            None => Transport::Grpc(GrpcClient::new(connect, &target.address, counter)?),
        };
        let target = Arc::new(target.clone());
        let request_limit = Arc::new(Mutex::new(RequestLimit::new()));
        let trial = Arc::new(Semaphore::new(1));
        let turns = target.limits.concurrency_max;
        let turns = turns.map(|it| Arc::new(Semaphore::new(it.max(1) as usize)));
        Ok(Self {
            transport,
            target,
            disconnects,
            request_limit,
            trial,
            turns,
            writer: None,
            checks: None,
            uses_tickets: Arc::default(),
            mixes_connections: watch::Sender::new(false),
        })
    }

    /// Returns a client whose tickets have these checks.
    pub(crate) fn with_checks(&self, checks: Checks) -> Self {
        Self {
            checks: Some(Arc::new(checks)),
            ..self.clone()
        }
    }

    /// Returns whether the handler is known to pass its tickets to PostgreSQL.
    #[must_use]
    pub fn uses_tickets(&self) -> bool {
        self.uses_tickets.load(Ordering::Relaxed)
    }

    /// Subscribes to whether a response has proved that the handler mixes its connections.
    pub(crate) fn mixes_connections(&self) -> watch::Receiver<bool> {
        self.mixes_connections.subscribe()
    }

    /// Trusts the handler again, which may have been replaced.
    pub(crate) fn forget_mixed_connections(&self) {
        self.mixes_connections.send_if_modified(std::mem::take);
    }

    pub(crate) fn address(&self) -> String {
        self.target.to_string()
    }

    /// Returns a client whose [`Self::push`] is answered by `writer`, if that is set. Records must then
    /// be pushed to an [`adapter::Adapter`].
    pub(crate) fn with_positions_in(&self, writer: Option<Client>) -> Self {
        Self {
            writer,
            ..self.clone()
        }
    }

    /// Waits until a push of `records` records may be sent, and returns the permit to hold until it
    /// has ended. There is none without a limit, or if the Writer answers the push.
    pub(crate) async fn wait_for_turn(&self, records: u64) -> Option<OwnedSemaphorePermit> {
        let reaches_application = records > 0 || self.writer.is_none();
        let turns = self.turns.clone().filter(|_| reaches_application)?;
        // The semaphore is never closed.
        turns.acquire_owned().await.ok()
    }

    /// Returns whether an at-least-once endpoint gets each push in one request.
    pub(crate) fn posts_batches(&self) -> bool {
        self.target.batch
    }

    /// Returns the transport of an HTTP application.
    pub(crate) fn http(&self) -> Option<&HttpClient> {
        match &self.transport {
            Transport::Http(client) => Some(client.as_ref()),
            Transport::Grpc(_) => None,
        }
    }

    /// Returns a counter of lost connections. After each loss, the application may be a new process
    /// with a different database, so its position must be checked again.
    pub(crate) fn disconnects(&self) -> watch::Receiver<u64> {
        self.disconnects.clone()
    }

    /// Returns the record limit of a push. JSON adds about 100 bytes to each record, so HTTP always
    /// has one.
    pub(crate) fn push_records_max(&self) -> u64 {
        let of_protocol = self.target.http_path.as_ref().map(|_| APPEND_RECORDS_MAX);
        let limits = self
            .target
            .limits
            .push_records_max
            .into_iter()
            .chain(of_protocol);
        limits
            .min()
            .map_or(u64::MAX, |records| records.max(1).into())
    }

    /// Returns the size limit for the batches of the next push.
    pub(crate) fn push_bytes_max(&self) -> usize {
        let default = self
            .target
            .http_path
            .as_ref()
            .map_or(PUSH_BYTES_MAX, |_| HTTP_PUSH_BYTES);
        let configured = self
            .target
            .limits
            .push_bytes_max
            .and_then(|it| it.try_into().ok());
        configured.unwrap_or(default)
    }

    /// Sends one push, with `deadline` as its `timeout_ms`. A response of `pyramid_finish` is returned
    /// as the `Accepted` or `WrongOffset` that it stands for.
    ///
    /// # Errors
    ///
    /// Fails if no response arrives. The application may have accepted the push nevertheless.
    pub async fn push(
        &self,
        request: pb::PushRequest,
        deadline: Duration,
    ) -> Result<pb::PushResponse, Error> {
        if let Some(writer) = &self.writer {
            let result = Box::pin(position_store::handle(writer, request)).await;
            return result.map(response_with);
        }
        let (push, sent) = self.encode(request, None, deadline)?;
        self.send(push, sent, deadline).await
    }

    /// Sends a push of `records` records, and learns the application's [`RequestLimit`] from the
    /// result. A single record is always sent, because it cannot be split.
    pub(crate) async fn push_within_limit(
        &self,
        request: pb::PushRequest,
        cause: Option<&PushCause>,
        records: u64,
        deadline: Duration,
    ) -> Result<Result<pb::PushResponse, Error>, Oversized> {
        let (push, sent) = match self.encode(request, cause, deadline) {
            Ok(encoded) => encoded,
            Err(error) => return Ok(Err(error)),
        };
        let bytes = push.len();
        let oversized = |bytes_max| Oversized {
            records_max: records_that_fit(records, bytes, bytes_max),
        };
        let limit = self.request_limit.lock().clone();
        let _trial = if records <= 1 || bytes <= limit.safe_bytes() {
            None
        } else {
            let trial = self
                .trial
                .try_acquire()
                .map_err(|_| oversized(limit.safe_bytes()))?;
            let bytes_max = limit.trial_bytes(Instant::now());
            if bytes > bytes_max {
                return Err(oversized(bytes_max));
            }
            Some(trial)
        };
        let result = self.send(push, sent, deadline).await;
        let mut limit = self.request_limit.lock();
        let now = Instant::now();
        match &result {
            Ok(pb::PushResponse {
                result: Some(PushResult::Accepted(_)),
            }) => {
                limit.record_accepted(bytes);
            }
            Err(Error::Failed { advice, .. }) if records > 1 && *advice == TOO_LARGE => {
                limit.record_refusal(bytes, now);
                let bytes_max = limit.trial_bytes(now);
                tracing::info!(
                    "the application at {} refused a push of {bytes} bytes as too large; sending \
                     at most {bytes_max} bytes",
                    self.target
                );
                return Err(oversized(bytes_max));
            }
            Err(Error::Failed { .. } | Error::Unreachable { .. } | Error::Disconnected { .. })
                if records > 1 =>
            {
                limit.record_failure(bytes, now);
            }
            Ok(_) | Err(_) => {}
        }
        Ok(result)
    }

    fn encode(
        &self,
        mut request: pb::PushRequest,
        cause: Option<&PushCause>,
        deadline: Duration,
    ) -> Result<(EncodedPush<'_>, SentTicket), Error> {
        request.timeout_ms = timeout_ms(deadline);
        let sent = SentTicket {
            nonce: NEXT_NONCE.fetch_add(1, Ordering::Relaxed),
            stream_id: request.next.unwrap_or_default().stream_id,
        };
        let ticket = ticket::encode(&request, sent.nonce, self.checks.as_deref(), cause);
        let ticket = ticket.ok_or(Error::Corrupt)?;
        let push = match &self.transport {
            Transport::Grpc(client) => {
                EncodedPush::Grpc(client, Box::new(pb::PushRequest { ticket, ..request }))
            }
            Transport::Http(client) => EncodedPush::Http {
                client,
                ticket,
                body: http::encode(&request)?,
            },
        };
        Ok((push, sent))
    }

    async fn send(
        &self,
        push: EncodedPush<'_>,
        sent: SentTicket,
        deadline: Duration,
    ) -> Result<pb::PushResponse, Error> {
        let result = match push {
            EncodedPush::Grpc(client, request) => timeout(deadline, client.push(*request)).await,
            EncodedPush::Http {
                client,
                ticket,
                body,
            } => timeout(deadline, client.push(ticket, body)).await,
        };
        let response = result.map_err(|_| Error::Timeout {
            address: self.target.to_string(),
            deadline,
        })??;
        if let Some(PushResult::SqlResponse(text)) = &response.result {
            return self.resolve_sql_response(text, sent).map(response_with);
        }
        Ok(response)
    }

    /// Returns the result that a response of `pyramid_finish` stands for.
    fn resolve_sql_response(&self, text: &str, sent: SentTicket) -> Result<PushResult, Error> {
        self.uses_tickets.store(true, Ordering::Relaxed);
        let SqlResponse {
            revision,
            outcome,
            nonce,
        } = ticket::parse_response(text).map_err(|advice| Error::Failed {
            address: self.address(),
            status: "a response".to_owned(),
            message: truncate_reason(text.replace(char::is_control, " ")),
            advice,
        })?;
        if nonce.is_some_and(|it| it != sent.nonce) {
            self.mixes_connections.send_replace(true);
            return Err(Error::MixedConnections);
        }
        match outcome {
            Outcome::Result(result) => Ok(result),
            Outcome::Outdated => Err(Error::OutdatedSql {
                address: self.address(),
                advice: pyramid_sql::upgrade_advice(revision),
            }),
            Outcome::Elsewhere { stream_id, name } => Err(Error::AmbiguousStart(OtherPosition {
                name,
                is_in_source: stream_id != sent.stream_id,
                is_source_listed: self
                    .checks
                    .as_ref()
                    .is_some_and(|it| it.listed_sources.contains(&stream_id)),
                has_functions: true,
            })),
        }
    }
}

fn response_with(result: PushResult) -> pb::PushResponse {
    pb::PushResponse {
        result: Some(result),
    }
}

/// Returns the `timeout_ms` of a push. Databases take a signed 32-bit number, and read 0 as no limit.
fn timeout_ms(deadline: Duration) -> u32 {
    let millis = i32::try_from(deadline.as_millis()).unwrap_or(i32::MAX);
    millis.max(1).unsigned_abs()
}

/// Returns the innermost cause, which is the most specific one.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_of_a_push_is_a_valid_limit_in_a_database() {
        let sent = [0, 1, 30_000, (1 << 31) - 1, 1 << 31]
            .map(Duration::from_millis)
            .map(timeout_ms);
        assert_eq!(sent, [1, 1, 30_000, (1 << 31) - 1, (1 << 31) - 1]);
    }

    #[test]
    fn target_is_a_port_an_address_or_a_url() {
        for (text, expected) in [
            ("50051", "127.0.0.1:50051"),
            ("billing:1", "billing:1"),
            ("[::1]:1", "[::1]:1"),
            ("http://localhost:8081", "http://localhost:8081/"),
            ("http://localhost:8081/a/b", "http://localhost:8081/a/b"),
            (
                "http://localhost:8123?a=b+c",
                "http://localhost:8123/?a=b+c",
            ),
        ] {
            assert_eq!(text.parse::<Target>().unwrap().to_string(), expected);
        }
        for text in
            "|0|65536|a|a:0|:1|a:1/b|http://a|https://a:1|http://a:1/#b|http://u@a:1".split('|')
        {
            assert_eq!(text.parse::<Target>(), Err(InvalidTarget), "{text}");
        }
    }
}
