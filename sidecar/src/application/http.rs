//! Pushes to the application's HTTP handler, as described in `docs/reference/push-protocol.md`.
//!
//! A status alone never counts, because frameworks return 200, 409 and 422 for their own reasons.
//! The body must be a response of `pyramid_finish`, or name a position or an offset.
//! The [`adapter`](super::adapter) shares only the connections.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION, RETRY_AFTER};
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use pyramid_protocol::PositionToken;
use pyramid_protocol::json::{self, JsonPush, TICKET_HEADER, VERSION, VERSION_HEADER};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_runtime::net::{Connect, Connection};
use pyramid_sql::ticket::{RENAMED_POSITION, USE_NEW_NAME, response_in_body};
use serde::Deserialize;
use tokio::time::{Instant, timeout, timeout_at};

use super::refusal::{Refusal, status_text};
use super::{
    DisconnectCounter, Error, FixedHeaders, HealthCheck, InvalidTarget, SEE_LOG, TOO_LARGE, Target,
    response_with, root_cause,
};
use crate::application::negotiation::{REASON_BYTES_MAX, truncate_reason};

/// The rest of a longer response is not read.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The time for the body of a response whose status alone counts.
const EXCERPT_TIMEOUT: Duration = Duration::from_millis(250);

/// The part of each JSON string in a rejection that is kept. An escape takes up to six bytes.
const STRING_BYTES_MAX: usize = 6 * REASON_BYTES_MAX;

/// Servers close idle connections after 2 s or more, which would race with the next push.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(crate) struct HttpClient {
    /// It follows no redirect and uses no proxy.
    client: Client<Connector, Full<Bytes>>,
    uri: Uri,
    headers: FixedHeaders,
    health_check: Option<HealthCheck>,
    connector: Connector,
    counter: DisconnectCounter,
    /// Whether the last post or probe could not connect.
    is_unreachable: Arc<AtomicBool>,
}

/// The body of 200 and 409. The field is required, but may be null.
#[derive(Deserialize)]
struct StoredPosition {
    #[serde(deserialize_with = "Option::deserialize")]
    position: Option<PositionToken>,
}

/// The body of 422.
#[derive(Deserialize)]
struct Rejection {
    offset: u64,
    reason: String,
}

/// Shortens the strings of a JSON text while it arrives. A reason often quotes a whole record, and
/// may precede the offset.
#[derive(Default)]
struct StringShortener {
    /// The index of the opening quote, while a string is being read.
    start: Option<usize>,
    is_escaped: bool,
}

impl StringShortener {
    fn extend(&mut self, json: &mut Vec<u8>, data: &[u8]) {
        for &byte in data {
            let is_quote = byte == b'"' && !self.is_escaped;
            self.is_escaped = byte == b'\\' && !self.is_escaped;
            match self.start {
                None => {
                    self.start = is_quote.then_some(json.len());
                    json.push(byte);
                }
                Some(start) if is_quote => {
                    self.start = None;
                    close_string(json, start);
                }
                Some(start) if json.len() - start <= STRING_BYTES_MAX => json.push(byte),
                Some(_) => {}
            }
        }
    }
}

/// Ends the string that begins at `start` before any character or escape that is incomplete.
fn close_string(json: &mut Vec<u8>, start: usize) {
    json.push(b'"');
    // This ends at the latest with the empty string.
    while json
        .get(start..)
        .is_some_and(|text| serde_json::from_slice::<String>(text).is_err())
    {
        json.truncate(json.len() - 2);
        json.push(b'"');
    }
}

pub(super) fn encode(request: &pb::PushRequest) -> Result<Bytes, Error> {
    let push = JsonPush::try_from(request).map_err(|_| Error::Corrupt)?;
    // This leaves room for Base64 or for escapes, so that a large body is rarely moved as it grows.
    let mut body = Vec::with_capacity(prost::Message::encoded_len(request) * 3 / 2);
    json::write(&mut body, &push).map_err(|_| Error::Corrupt)?;
    Ok(body.into())
}

impl HttpClient {
    pub(super) fn new(
        connect: Arc<dyn Connect>,
        target: &Target,
        counter: DisconnectCounter,
    ) -> Result<Self, InvalidTarget> {
        let connector = Connector {
            connect,
            address: target.address.as_str().into(),
        };
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(connector.clone());
        Ok(Self {
            client,
            uri: target.to_string().parse().map_err(|_| InvalidTarget)?,
            headers: target.headers.clone(),
            health_check: target.health_check.clone(),
            connector,
            counter,
            is_unreachable: Arc::default(),
        })
    }

    pub(super) fn url(&self) -> String {
        self.uri.to_string()
    }

    /// Posts events. Returns `None` once a 2xx response has ended, because a server may send the
    /// status before it does the work.
    pub(super) async fn post(
        &self,
        mut headers: HeaderMap,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Option<Refusal>, Error> {
        // Some servers require the length of an empty body too.
        headers.insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
        let ends_at = Instant::now() + deadline;
        let timed_out = |_| Error::RequestTimeout {
            address: self.url(),
            deadline,
        };
        let result = timeout_at(ends_at, self.client.request(self.request(headers, body))).await;
        let result = result.map_err(timed_out)?;
        let result = result.map_err(|error| classify(&self.uri, &error));
        self.set_unreachable(matches!(result, Err(Error::Unreachable { .. })));
        let (head, body) = result?.into_parts();
        if head.status.is_success() {
            let result = timeout_at(ends_at, discard(body))
                .await
                .map_err(timed_out)?;
            result.map_err(|error| classify(&self.uri, &error))?;
            return Ok(None);
        }
        let header = |name| head.headers.get(name)?.to_str().ok();
        let message = match header(LOCATION).filter(|_| head.status.is_redirection()) {
            Some(location) => self.body_text(format!("to {location}").as_bytes()),
            None => self.body_text(&read_excerpt(body).await),
        };
        Ok(Some(Refusal {
            status: head.status,
            message,
            retry_after: header(RETRY_AFTER).map(str::to_owned),
        }))
    }

    /// Checks that the endpoint accepts connections and passes its health check, if it has one. Its
    /// own path gets no request, because it could treat any as an event.
    pub(crate) async fn probe(&self, deadline: Duration) -> Result<(), Error> {
        let Connector { connect, address } = &self.connector;
        let result = timeout(deadline, connect.connect(address)).await;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        self.set_unreachable(result.is_err());
        // A server with one thread would wait for a request on this connection.
        result.map(drop).map_err(|error| Error::Unreachable {
            address: self.url(),
            message: root_cause(&error),
        })?;
        let Some(check) = &self.health_check else {
            return Ok(());
        };
        let result = timeout(deadline, self.check_health(check)).await;
        result.map_err(|_| Error::RequestTimeout {
            address: check.uri.to_string(),
            deadline,
        })?
    }

    async fn check_health(&self, check: &HealthCheck) -> Result<(), Error> {
        let connector = Connector {
            address: check.address.as_str().into(),
            ..self.connector.clone()
        };
        let client = Client::builder(TokioExecutor::new()).build(connector);
        let mut request = Request::new(Full::<Bytes>::default());
        *request.uri_mut() = check.uri.clone();
        *request.headers_mut() = check.headers.clone();
        if *check.address == *self.connector.address {
            self.headers.add_to(request.headers_mut());
        }
        let response = client.request(request).await;
        let (head, body) = response
            .map_err(|error| classify(&check.uri, &error))?
            .into_parts();
        let message = self.body_text(&read_excerpt(body).await);
        if head.status.is_success() || head.status.is_redirection() {
            return Ok(());
        }
        Err(Error::Failed {
            address: check.uri.to_string(),
            status: status_text(head.status, &message),
            message,
            advice: "see the application's log, or set another target.healthPath",
        })
    }

    /// Counts each outage of an endpoint as one restart. A closed connection is none.
    fn set_unreachable(&self, is_unreachable: bool) {
        let was_unreachable = self.is_unreachable.swap(is_unreachable, Ordering::Relaxed);
        if is_unreachable && !was_unreachable {
            self.counter.increment();
        }
    }

    fn request(&self, mut headers: HeaderMap, body: Bytes) -> Request<Full<Bytes>> {
        self.headers.add_to(&mut headers);
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.uri.clone();
        *request.headers_mut() = headers;
        request
    }

    /// Formats a body as one short line without secrets.
    fn body_text(&self, body: &[u8]) -> String {
        let text = self.headers.redact(&String::from_utf8_lossy(body));
        let words: Vec<_> = text.split_whitespace().collect();
        if words.is_empty() {
            "no body".to_owned()
        } else {
            truncate_reason(words.join(" ").replace(char::is_control, " "))
        }
    }

    pub(super) async fn push(
        &self,
        ticket: String,
        body: Bytes,
    ) -> Result<pb::PushResponse, Error> {
        let ticket = HeaderValue::try_from(ticket).map_err(|_| Error::Corrupt)?;
        let mut headers = HeaderMap::new();
        headers.insert(TICKET_HEADER, ticket);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(VERSION_HEADER, HeaderValue::from_static(VERSION));
        let request = self.request(headers, body);
        let response = self
            .client
            .request(request)
            .await
            .map_err(|error| self.error(&error))?;
        let (head, mut frames) = response.into_parts();
        let mut body = Vec::new();
        let mut shortener = StringShortener::default();
        while body.len() < RESPONSE_BYTES_MAX
            && let Some(frame) = frames.frame().await
        {
            let data = frame
                .map_err(|error| self.error(&error))?
                .into_data()
                .unwrap_or_default();
            if head.status == StatusCode::UNPROCESSABLE_ENTITY {
                shortener.extend(&mut body, &data);
            } else {
                body.extend(data);
            }
        }
        let retry_after = head
            .headers
            .get(RETRY_AFTER)
            .and_then(|value| value.to_str().ok());
        match interpret(head.status, retry_after, &body) {
            Ok(mut result) => {
                if let PushResult::Rejected(rejected) = &mut result {
                    rejected.reason = self.headers.redact(&rejected.reason);
                }
                Ok(response_with(result))
            }
            Err(advice) => {
                let message = self.body_text(&body);
                let address = self.uri.to_string();
                let status = status_text(head.status, &message);
                Err(Error::Failed {
                    address,
                    status,
                    message,
                    advice,
                })
            }
        }
    }

    fn error(&self, error: &(dyn std::error::Error + 'static)) -> Error {
        // Many servers close each connection, so only a failure suggests a new process.
        self.counter.increment();
        classify(&self.uri, error)
    }
}

/// Returns why a request to `uri` got no response.
fn classify(uri: &Uri, error: &(dyn std::error::Error + 'static)) -> Error {
    let address = uri.to_string();
    let cause = error
        .source()
        .and_then(|cause| cause.downcast_ref::<hyper::Error>());
    if cause.is_some_and(hyper::Error::is_parse) {
        return Error::OtherProtocol {
            address,
            expected: "HTTP/1.1",
        };
    }
    let message = root_cause(error);
    if error
        .downcast_ref::<legacy::Error>()
        .is_some_and(legacy::Error::is_connect)
    {
        return Error::Unreachable { address, message };
    }
    Error::Disconnected { address, message }
}

/// Returns the start of a body, which may be huge, slow or broken.
async fn read_excerpt(mut frames: Incoming) -> Vec<u8> {
    let deadline = Instant::now() + EXCERPT_TIMEOUT;
    let mut body = Vec::new();
    while body.len() < RESPONSE_BYTES_MAX
        && let Ok(Some(Ok(frame))) = timeout_at(deadline, frames.frame()).await
    {
        body.extend(frame.into_data().unwrap_or_default());
    }
    body
}

/// Reads a body to its end.
async fn discard(mut frames: Incoming) -> Result<(), hyper::Error> {
    while frames.frame().await.transpose()?.is_some() {}
    Ok(())
}

/// Returns the result that a response stands for, or else advice for the application's developer.
pub(crate) fn interpret(
    status: StatusCode,
    retry_after: Option<&str>,
    body: &[u8],
) -> Result<PushResult, &'static str> {
    // Some frameworks respond to a POST with 201.
    if status.is_success()
        && let Some(text) = response_in_body(body)
    {
        return Ok(PushResult::SqlResponse(text));
    }
    // Serde would also accept an array of the fields.
    let body = if body.trim_ascii_start().starts_with(b"{") {
        body
    } else {
        b""
    };
    let stored = serde_json::from_slice::<StoredPosition>(body).ok();
    let stored = stored.map(|body| body.position.map(|token| pb::Position::from(token.0)));
    match (status.as_u16(), stored) {
        (200, Some(next @ Some(_))) => Ok(PushResult::Accepted(pb::Accepted { next })),
        (200..300, _) => Err(
            "this acknowledges nothing; return only the text of pyramid_finish(), or without \
             PostgreSQL, 200 with {\"position\": the stored `next`}",
        ),
        (300..400, _) => Err("the pusher follows no redirect; configure the handler's exact path"),
        (409, Some(stored)) => Ok(PushResult::WrongOffset(pb::WrongOffset { stored })),
        (409, None) if is_renamed(body) => Err(USE_NEW_NAME),
        (409, None) => Err("return 409 with {\"position\": the unchanged stored string, or null}"),
        (404 | 405, _) => Err("configure the path of the handler, which must accept POST"),
        (413, _) => Err(TOO_LARGE),
        (422, _) => serde_json::from_slice(body)
            .map(|Rejection { offset, reason }| {
                PushResult::Rejected(pb::Rejected { offset, reason })
            })
            .map_err(|_| "to reject a record, return 422 with {\"offset\": N, \"reason\": TEXT}"),
        (429 | 503, _) => {
            let seconds = retry_after
                .and_then(|text| text.parse::<u32>().ok())
                .unwrap_or(0);
            Ok(PushResult::NotReady(pb::NotReady {
                retry_after_ms: seconds.saturating_mul(1_000),
            }))
        }
        _ => Err(SEE_LOG),
    }
}

/// Returns whether a response has the position that a rename leaves under the old name.
fn is_renamed(body: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::Value>(body).is_ok_and(|body| {
        body.get("position")
            .is_some_and(|it| it == RENAMED_POSITION)
    })
}

/// Connects to one address, whatever the URI says.
#[derive(Clone)]
struct Connector {
    connect: Arc<dyn Connect>,
    address: Arc<str>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Connector").field(&self.address).finish()
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Connection<()>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Self { connect, address } = self.clone();
        Box::pin(async move {
            Ok(TokioIo::new(Connection::new(
                connect.connect(&address).await?,
                (),
            )))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(status: u16, body: &str) -> Option<PushResult> {
        interpret(
            StatusCode::from_u16(status).unwrap(),
            Some("2"),
            body.as_bytes(),
        )
        .ok()
    }

    #[test]
    fn status_and_body_together_give_the_result() {
        let at = Some(pb::Position {
            stream_id: 7,
            epoch: 1,
            offset: 3,
        });
        let rejected = pb::Rejected {
            offset: 3,
            reason: "bad".to_owned(),
        };
        for (status, body, expected) in [
            (
                200,
                r#"{"position":"7:1:3"}"#,
                PushResult::Accepted(pb::Accepted { next: at }),
            ),
            (
                409,
                r#"{"position":"7:1:3"}"#,
                PushResult::WrongOffset(pb::WrongOffset { stored: at }),
            ),
            (
                409,
                r#" {"position":null}"#,
                PushResult::WrongOffset(pb::WrongOffset::default()),
            ),
            (
                422,
                r#"{"offset":3,"reason":"bad"}"#,
                PushResult::Rejected(rejected),
            ),
            (
                201,
                "pyramid 1 stored",
                PushResult::SqlResponse("pyramid 1 stored".to_owned()),
            ),
            (
                503,
                "",
                PushResult::NotReady(pb::NotReady {
                    retry_after_ms: 2_000,
                }),
            ),
        ] {
            assert_eq!(result(status, body), Some(expected));
        }
    }

    #[test]
    fn rename_is_not_blamed_on_the_handler() {
        let advice =
            |body: &str| interpret(StatusCode::CONFLICT, None, body.as_bytes()).unwrap_err();
        assert!(advice(r#"{"position": "renamed"}"#).ends_with("#rename-a-subscription"));
        assert!(advice(r#"{"position": "other"}"#).starts_with("return 409"));
    }

    #[test]
    fn responses_of_a_framework_mean_nothing() {
        for status in [200, 409, 422] {
            for body in [
                "",
                "OK",
                "{}",
                "[null]",
                r#"[3,"bad"]"#,
                r#"{"detail":[]}"#,
                r#"{"position":""}"#,
                r#"{"position":"07:1:3"}"#,
            ] {
                assert_eq!(result(status, body), None, "{status} {body}");
            }
        }
        assert_eq!(result(200, r#"{"position":null}"#), None);
        assert_eq!(result(500, "pyramid 1 accepted 7:1:3"), None);
        for status in [201, 202, 204, 307, 400, 500] {
            assert_eq!(result(status, r#"{"position":"7:1:3"}"#), None, "{status}");
        }
    }

    /// Returns the reason of a rejection whose body arrives in small pieces.
    fn shortened(escaped_reason: &str) -> String {
        let mut body = Vec::new();
        let mut shortener = StringShortener::default();
        for data in format!(r#"{{"reason":"{escaped_reason}","offset":3}}"#)
            .as_bytes()
            .chunks(7)
        {
            shortener.extend(&mut body, data);
        }
        assert!(body.len() < RESPONSE_BYTES_MAX);
        match interpret(StatusCode::UNPROCESSABLE_ENTITY, None, &body) {
            Ok(PushResult::Rejected(pb::Rejected { offset: 3, reason })) => reason,
            other => panic!("not the rejection: {other:?}"),
        }
    }

    #[test]
    fn long_reason_is_shortened_at_a_whole_character() {
        let longest = "x".repeat(STRING_BYTES_MAX);
        assert_eq!(shortened(&longest), longest);
        assert_eq!(shortened(&format!("{longest}y")), longest);
        for (escaped, text) in [
            ("é", "é"),
            (r#"\""#, "\""),
            (r"\\", "\\"),
            (r"\u0000", "\0"),
            (r"\ud83d\ude00", "😀"),
        ] {
            for padding in (0..12).map(|len| "x".repeat(len)) {
                let reason = shortened(&format!("{padding}{}", escaped.repeat(STRING_BYTES_MAX)));
                let kept = (STRING_BYTES_MAX - padding.len()) / escaped.len();
                assert_eq!(reason, format!("{padding}{}", text.repeat(kept)));
            }
        }
        assert_eq!(shortened(&"x".repeat(300_000)), longest);
        assert_eq!(
            shortened(r"cut by the application \ud83d"),
            "cut by the application "
        );
    }
}
