//! The HTTP form of the `Local` service. `docs/openapi.yaml` describes it.
//!
//! The port has no authentication, and a web page or a forged request can reach loopback. Neither
//! can set a custom header, except through a host name that the attacker points at loopback. Every
//! request therefore needs [`VERSION_HEADER`] and a known `Host`.

pub(crate) mod body;
mod cursor;
mod key;
mod problem;
pub(crate) mod push;
mod read;
mod split;

use std::str::FromStr;
use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::http::header::{CONNECTION, HOST, IF_MATCH};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, Version};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use http_body_util::BodyExt;
use pyramid_client::append::AppendResult;
use pyramid_protocol::json::{VERSION, VERSION_HEADER};
use pyramid_protocol::pb::v1::local_server::Local;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{PositionToken, Records};
use pyramid_runtime::Reservation;
use pyramid_runtime::net;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tonic::Code;
use tower::ServiceExt as _;

use self::problem::Problem;
use super::session_pool::SessionPool;
use super::upload::{self, Upload};
use super::{LocalService, check_name_len, strip_redirect};
use crate::routes::Upstream;

/// The total size of the names and values of the headers of a request, as for gRPC.
const HEADERS_BYTES_MAX: usize = 16 << 10;

struct HttpApi {
    service: LocalService,
    sessions: Arc<SessionPool>,
}

impl HttpApi {
    /// Returns the qualified name of the stream of an append, and its Writer.
    fn route(&self, stream: &str) -> Result<(String, Arc<Upstream>), Refusal> {
        check_name_len(stream)?;
        self.service
            .route(stream)
            .inspect_err(|it| self.service.record_refusal(stream, it))
    }

    /// Sends an append whose memory is `reservation`, and waits for its result.
    async fn send(
        &self,
        upstream: Arc<Upstream>,
        mut request: pb::AppendRequest,
        reservation: &Arc<Reservation>,
    ) -> AppendResult {
        request.records = Bytes::from_owner(ReservedRecords {
            bytes: request.records,
            _reservation: Arc::clone(reservation),
        });
        self.sessions
            .append(upstream, request)
            .await
            .map_err(strip_redirect)
    }
}

type PathResult<T> = Result<Path<T>, PathRejection>;

/// Serves the API. It uses no middleware, which would box and clone the handler for each request.
pub(super) struct HttpHandler {
    router: Router,
    hosts: Vec<String>,
}

impl HttpHandler {
    /// Creates the handler. Requests may name `hosts` as well as loopback.
    pub(super) fn new(
        service: LocalService,
        hosts: Vec<String>,
        sessions: Arc<SessionPool>,
    ) -> Self {
        let router = router(HttpApi { service, sessions });
        Self { router, hosts }
    }

    /// Responds to a request, with `Connection: close` if its body was not read to the end. The
    /// server may have to close such a connection, and a client that reused it would not know the
    /// outcome of its next append.
    pub(super) async fn handle(&self, mut request: Request) -> Response {
        let mut body_end = None;
        if request.version() < Version::HTTP_2 && !request.body().is_end_stream() {
            let (set_read, read) = oneshot::channel();
            let at_end = async { set_read.send(()).ok().and(None) };
            request = request.map(|body| Body::new(body.with_trailers(at_end)));
            body_end = Some(read);
        }
        let mut response = match refuse_forgery(&self.hosts, &request) {
            Ok(()) => self.router.clone().oneshot(request).await.into_response(),
            Err(problem) => problem.into_response(),
        };
        if body_end.is_some_and(|mut it| it.try_recv().is_err()) {
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

fn router(api: HttpApi) -> Router {
    let no_path = async || {
        let text = "unknown path; use /v1/streams/NAME/records, and write a / in NAME as %2F";
        Problem::invalid(text).with_status(StatusCode::NOT_FOUND)
    };
    let no_method = async || {
        let text = "this path does not support the method; see the Allow header";
        Problem::invalid(text).with_status(StatusCode::METHOD_NOT_ALLOWED)
    };
    Router::new()
        .route("/v1/streams/{stream}", get(get_stream))
        .route("/v1/streams/{stream}/records", get(read::read).post(append))
        .route("/v1/streams/{stream}/push", post(push::append))
        .route("/v1/streams/{stream}/producers/{name}", post(init_producer))
        .route("/v1/streams/{stream}/applied", get(wait_applied))
        .fallback(no_path)
        .method_not_allowed_fallback(no_method)
        .with_state(Arc::new(api))
}

pub(super) fn refusal_response(refusal: Refusal) -> Response {
    Problem::from(refusal).into_response()
}

/// Returns the total size of the names and values.
pub(super) fn header_bytes(headers: &HeaderMap) -> usize {
    headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum()
}

fn refuse_forgery(hosts: &[String], request: &Request) -> Result<(), Problem> {
    let denied = |text| Err(Refusal::new(Reason::Denied, text).into());
    let in_header = || Authority::try_from(request.headers().get(HOST)?.as_bytes()).ok();
    let authority = request.uri().authority().cloned().or_else(in_header);
    let host = authority
        .map(|it| it.host().to_ascii_lowercase())
        .unwrap_or_default();
    if !net::is_loopback(&format!("{host}:0")) && !hosts.contains(&host) {
        return denied(
            "this Host is not allowed; use localhost or 127.0.0.1, or add it with `pyramid dev \
             --expose --allow-host`",
        );
    }
    if request
        .headers()
        .get(VERSION_HEADER)
        .is_none_or(|version| version != VERSION)
    {
        return denied("every request needs the header `Pyramid-Version: 1`");
    }
    if header_bytes(request.headers()) > HEADERS_BYTES_MAX {
        let problem = Problem::invalid(format!("the headers exceed {HEADERS_BYTES_MAX} bytes"));
        return Err(problem.with_status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE));
    }
    Ok(())
}

fn parse_query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Problem> {
    serde_urlencoded::from_str(uri.query().unwrap_or_default())
        .map_err(|error| Problem::invalid(format!("invalid query: {error}")))
}

/// Parses a header that may occur once. Quotes are optional, because `If-Match` usually has them.
fn parse_header<T: FromStr>(
    headers: &HeaderMap,
    name: &str,
    expected: &str,
) -> Result<Option<T>, Problem> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    let parsed = value
        .to_str()
        .ok()
        .and_then(|text| text.trim_matches('"').parse().ok());
    let invalid = || Problem::invalid(format!("invalid header {name}; expected {expected}"));
    parsed
        .filter(|_| values.next().is_none())
        .map(Some)
        .ok_or_else(invalid)
}

fn token(stream_id: u64, epoch: u64, offset: u64) -> Option<PositionToken> {
    pb::Position {
        stream_id,
        epoch,
        offset,
    }
    .try_into()
    .ok()
    .map(PositionToken)
}

/// Returns the value of a cursor, or null if it does not exist.
fn cursor_json(value: &str) -> Value {
    if value.is_empty() {
        Value::Null
    } else {
        value.into()
    }
}

async fn get_stream(
    State(api): State<Arc<HttpApi>>,
    stream: PathResult<String>,
) -> Result<Json<Value>, Problem> {
    let request = tonic::Request::new(pb::GetStreamRequest { stream: stream?.0 });
    let info = api.service.get_stream(request).await?.into_inner();
    let position = |offset| token(info.stream_id, info.epoch, offset);
    Ok(Json(json!({
        "name": info.name,
        "first": position(info.first_offset),
        "next": position(info.next_offset),
        "first_offset": info.first_offset,
        "next_offset": info.next_offset,
        "closed": info.closed,
    })))
}

/// An unknown parameter is refused, because it could be a condition that the caller relies on.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AppendQuery {
    /// Whether the body may become several appends.
    #[serde(default)]
    split: bool,
    /// Reads have this parameter, so its refusal names the header.
    key: Option<IgnoredAny>,
}

/// The value of `Pyramid-Producer`, which is `ID:INSTANCE`.
struct ProducerToken(pb::Producer);

impl FromStr for ProducerToken {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (id, instance) = text.split_once(':').unwrap_or_default();
        Ok(Self(pb::Producer {
            id: id.parse()?,
            instance: instance.parse()?,
            sequence: 0,
        }))
    }
}

/// The `Pyramid-` headers of an append, without that prefix and besides `Pyramid-Header-NAME`.
const APPEND_HEADERS: [&str; 8] = [
    "version",
    "key",
    "unchanged-since",
    "cursor",
    "cursor-base",
    "cursor-next",
    "producer",
    "sequence",
];

/// Returns the conditions, the cursor and the producer of an append, as a request without stream and
/// records.
pub(crate) fn append_options(headers: &HeaderMap) -> Result<pb::AppendRequest, Problem> {
    // A caller would rely on these to prevent a duplicate.
    if let Some(name) = ["if-none-match", "idempotency-key"]
        .iter()
        .find(|it| headers.contains_key(**it))
    {
        let advice = "use If-Match, or Pyramid-Producer and Pyramid-Sequence";
        return Err(Problem::invalid(format!(
            "the header {name} is not supported; {advice}"
        )));
    }
    // A misspelt condition must not become an append without one.
    let mut names = headers
        .keys()
        .filter_map(|name| name.as_str().strip_prefix("pyramid-"));
    if let Some(name) = names.find(|it| !APPEND_HEADERS.contains(it) && !it.starts_with("header-"))
    {
        let advice = "check its spelling, or use Pyramid-Header-NAME to store it with the records";
        return Err(Problem::invalid(format!(
            "an append has no header pyramid-{name}; {advice}"
        )));
    }
    let expected: Option<PositionToken> = parse_header(headers, IF_MATCH.as_str(), "a position")?;
    let since: Option<PositionToken> =
        parse_header(headers, "pyramid-unchanged-since", "a position")?;
    let producer = parse_header(headers, "pyramid-producer", "the `producer` of a response")?;
    let producer = match (
        producer,
        parse_header(headers, "pyramid-sequence", "a number")?,
    ) {
        (Some(ProducerToken(producer)), Some(sequence)) => Some(pb::Producer {
            sequence,
            ..producer
        }),
        (None, None) => None,
        _ => {
            return Err(Problem::invalid(
                "Pyramid-Producer and Pyramid-Sequence need each other",
            ));
        }
    };
    Ok(pb::AppendRequest {
        expected_next: expected.map(|at| at.0.into()),
        producer,
        unchanged_since: since.map(|at| at.0.into()),
        cursor: cursor::from_headers(headers)?,
        ..pb::AppendRequest::default()
    })
}

/// Applies `Content-Encoding` to a body. One that is refused is discarded.
async fn apply_encoding(upload: &mut Upload, headers: &HeaderMap) -> Result<(), Problem> {
    let applied = match body::is_gzip(headers) {
        Ok(true) => upload.decompress().await.map_err(Problem::from),
        other => other.map(drop),
    };
    if applied.is_err() {
        upload.discard().await;
    }
    applied
}

/// Receives a body. One that is refused is discarded, so that the client reads the response.
async fn receive_body(upload: &mut Upload) -> Result<(Bytes, Reservation), upload::Error> {
    let received = upload.receive_body().await;
    if matches!(
        received,
        Err(upload::Error::Busy | upload::Error::TooLarge | upload::Error::InvalidGzip)
    ) {
        upload.discard().await;
    }
    received
}

/// Receives the records of an append, and reserves their memory.
async fn receive(
    mut upload: Upload,
    headers: &HeaderMap,
) -> Result<(Option<Records>, Reservation), Problem> {
    let received = receive_body(&mut upload).await;
    if let Err(error @ upload::Error::TooLarge) = &received {
        let text = format!("{error} uncompressed; split it, {}", body::SPLIT_ADVICE);
        return Err(Problem::too_large(text));
    }
    let (bytes, reservation) = received?;
    let records = body::parse(headers, bytes.clone())?;
    let len = records.as_ref().map_or(0, |records| records.bytes().len());
    if Upload::fits_records(&reservation, len) {
        return Ok((records, reservation));
    }
    // The request's headers, which each record gets, have multiplied the size of the body.
    drop((records, reservation));
    let reservation = upload.reserve(len, bytes.len()).await?;
    Ok((body::parse(headers, bytes)?, reservation))
}

/// The response to an append. The default is that of an empty batch.
#[derive(Default, Serialize)]
struct AppendResponse {
    first_offset: Option<u64>,
    next_offset: Option<u64>,
    next: Option<PositionToken>,
    duplicate: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor_value: Option<Value>,
    /// Only a split body has it, because other records can lie between its offsets.
    #[serde(skip_serializing_if = "Option::is_none")]
    record_count: Option<u64>,
}

/// Returns the [options](append_options) of an append, or `None` if its body is to be split.
fn parse_head(head: &Parts) -> Result<Option<pb::AppendRequest>, Problem> {
    let AppendQuery { split, key } = parse_query(&head.uri)?;
    if key.is_some() {
        return Err(Problem::invalid(
            "an append has no parameter key; use the header Pyramid-Key",
        ));
    }
    let options = append_options(&head.headers)?;
    if split && options != pb::AppendRequest::default() {
        return Err(Problem::invalid(
            "split=true excludes conditions, cursors and producers; split the records yourself",
        ));
    }
    Ok((!split).then_some(options))
}

async fn append(
    State(api): State<Arc<HttpApi>>,
    stream: PathResult<String>,
    request: Request,
) -> Result<Json<AppendResponse>, Problem> {
    let stream = stream?.0;
    let (head, body) = request.into_parts();
    let mut upload = Upload::http(body, head.version, Arc::clone(&api.service.limits));
    let options = parse_head(&head);
    if options.is_err() {
        upload.discard().await;
    }
    let options = options?;
    apply_encoding(&mut upload, &head.headers)
        .await
        .inspect_err(|problem| api.service.record_refusal(&stream, &problem.refusal))?;
    let Some(options) = options else {
        // The box keeps the future of every other append small.
        return Box::pin(split::append(&api, &stream, upload, &head.headers))
            .await
            .map(Json);
    };
    let (records, reservation) = receive(upload, &head.headers)
        .await
        .inspect_err(|problem| api.service.record_refusal(&stream, &problem.refusal))?;
    let (stream, upstream) = api.route(&stream)?;
    if let Some(cursor) = &options.cursor {
        cursor.validate(records.is_some())?;
    } else if records.is_none() {
        if options != pb::AppendRequest::default() {
            return Err(Problem::invalid(
                "an empty batch cannot have a condition or a producer",
            ));
        }
        return Ok(Json(AppendResponse::default()));
    }
    let cursor_value = options
        .cursor
        .as_ref()
        .map(|update| cursor_json(&update.next));
    let request = with_records(pb::AppendRequest { stream, ..options }, records);
    let reservation = Arc::new(reservation);
    let appended = api.send(upstream, request, &reservation).await?;
    Ok(Json(AppendResponse {
        first_offset: appended.first_offset,
        next_offset: appended.next_offset,
        next: appended
            .next_offset
            .and_then(|it| token(appended.stream_id, appended.epoch, it)),
        duplicate: appended.duplicate,
        cursor_value,
        record_count: None,
    }))
}

/// Records that keep their reservation, because a shared session outlives a client that disconnects.
struct ReservedRecords {
    bytes: Bytes,
    _reservation: Arc<Reservation>,
}

impl AsRef<[u8]> for ReservedRecords {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn with_records(request: pb::AppendRequest, records: Option<Records>) -> pb::AppendRequest {
    let Some(records) = records else {
        return request;
    };
    let records_crc32c = Some(records.crc32c());
    let records = records.bytes().clone();
    pb::AppendRequest {
        records,
        records_crc32c,
        ..request
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProducerQuery {
    /// The `producer` of an earlier response.
    resume: Option<String>,
    #[serde(default)]
    allow_restart: bool,
}

async fn init_producer(
    State(api): State<Arc<HttpApi>>,
    path: PathResult<(String, String)>,
    uri: Uri,
) -> Result<Json<Value>, Problem> {
    let (stream, name) = path?.0;
    let ProducerQuery {
        resume,
        allow_restart,
    } = parse_query(&uri)?;
    let invalid = |_| Problem::invalid("invalid resume; expected the `producer` of a response");
    let resume = resume
        .as_deref()
        .map(ProducerToken::from_str)
        .transpose()
        .map_err(invalid)?;
    let resume_id = resume.map(|token| token.0.id);
    let request = tonic::Request::new(pb::InitProducerRequest {
        stream,
        name,
        resume_id,
        allow_restart,
    });
    let pb::InitProducerResponse {
        id,
        instance,
        next_sequence,
        existed,
        ..
    } = api.service.init_producer(request).await?.into_inner();
    let producer = format!("{id}:{instance}");
    Ok(Json(
        json!({ "producer": producer, "next_sequence": next_sequence, "existed": existed }),
    ))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WaitQuery {
    position: PositionToken,
    timeout_ms: Option<u32>,
    /// See [`key::from_query`].
    key: Option<IgnoredAny>,
}

async fn wait_applied(
    State(api): State<Arc<HttpApi>>,
    stream: PathResult<String>,
    uri: Uri,
) -> Result<Json<Value>, Problem> {
    let WaitQuery {
        position,
        timeout_ms,
        key,
    } = parse_query(&uri)?;
    let key = if key.is_some() {
        key::from_query(&uri)?
    } else {
        None
    };
    let request = pb::WaitAppliedRequest {
        stream: stream?.0,
        position: Some(position.0.into()),
        timeout_ms,
        key: key.unwrap_or_default(),
    };
    match api.service.wait_applied(tonic::Request::new(request)).await {
        Ok(response) => {
            let at = response.into_inner().position.unwrap_or_default();
            Ok(Json(
                json!({ "position": token(at.stream_id, at.epoch, at.offset) }),
            ))
        }
        Err(status) if status.code() == Code::DeadlineExceeded => {
            Err(Problem::from(status).with_status(StatusCode::GATEWAY_TIMEOUT))
        }
        Err(status) => Err(status.into()),
    }
}
