//! Reads as JSON lines or as server-sent events.
//!
//! The status is sent once the read has started. A later error is the last line or event, and a
//! response with lines is then aborted, so that no client takes it for complete.

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderName, Uri};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use prost::Message as _;
use pyramid_protocol::json::JsonRecord;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Batch, Offset, Position, PositionToken};
use serde::Deserialize;
use serde_json::json;

use super::problem::Problem;
use super::{HttpApi, PathResult, parse_header, parse_query};
use crate::local::read::{Format, LocalRead, Message, ReadLimit};

const EVENT_STREAM: &str = "text/event-stream";

/// The response header with the position at which the read starts.
const START_HEADER: HeaderName = HeaderName::from_static("pyramid-start");

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadQuery {
    from: Option<PositionToken>,
    offset: Option<u64>,
    time_ms: Option<u64>,
    last: Option<u64>,
    follow: Option<bool>,
    max_records: Option<u64>,
    max_bytes: Option<u64>,
}

/// One JSON line or one event for each record.
#[derive(Clone, Copy)]
struct JsonFormat {
    start: Position,
    is_events: bool,
}

pub(super) async fn read(
    State(api): State<HttpApi>,
    stream: PathResult<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let query: ReadQuery = parse_query(&uri)?;
    let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
    let is_events = accept.is_some_and(|accept| accept.contains(EVENT_STREAM));
    let resume_at = parse_header(&headers, "last-event-id", "a position")?;
    let request = pb::ReadRequest {
        stream: stream?.0,
        follow: query.follow.unwrap_or(is_events),
        ..start_of(&query, resume_at)?
    };
    let mut read = LocalRead::open(&api.service, request)?;
    let (start, _) = read.start().await?;
    let limit = ReadLimit::new(query.max_records, query.max_bytes);
    let parts = read.into_parts(start, limit, JsonFormat { start, is_events });
    let start = PositionToken(start).to_string();
    // With this id, a client that reconnects before the first record misses none.
    let first = is_events.then(|| Ok(Bytes::from(format!("id: {start}\n\n"))));
    let content_type = if is_events { EVENT_STREAM } else { "application/x-ndjson" };
    let headers =
        [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store"), (START_HEADER, &start)];
    Ok((headers, Body::from_stream(stream::iter(first).chain(parts))).into_response())
}

/// Returns a request with only the start. A client that reconnects repeats its query, so
/// `resume_at` overrides it.
fn start_of(
    query: &ReadQuery,
    resume_at: Option<PositionToken>,
) -> Result<pb::ReadRequest, Problem> {
    let starts = [
        query.offset.map(Start::Offset),
        query.time_ms.map(Start::TimeMs),
        query.last.map(Start::LastRecords),
    ];
    if starts.iter().flatten().count() + usize::from(query.from.is_some()) > 1 {
        return Err(Problem::invalid("set only one of from, offset, time_ms and last"));
    }
    let from = resume_at.or(query.from).map(|token| token.0);
    let at_position = from.map(|from| Start::Offset(from.offset.get()));
    Ok(pb::ReadRequest {
        stream_id: from.map(|from| from.stream_id.get()),
        epoch: from.map(|from| from.epoch),
        start: at_position.or(starts.into_iter().flatten().next()),
        ..pb::ReadRequest::default()
    })
}

impl JsonFormat {
    fn encode(self, offset: Offset, time_ms: u64, record: &pb::Record) -> Option<Vec<u8>> {
        let record = JsonRecord::new(Some(self.start), offset, time_ms, record);
        let mut bytes = match record.next().filter(|_| self.is_events) {
            Some(next) => format!("id: {next}\ndata: ").into_bytes(),
            None => Vec::new(),
        };
        serde_json::to_writer(&mut bytes, &record).ok()?;
        bytes.extend_from_slice(if self.is_events { b"\n\n" } else { b"\n" });
        Some(bytes)
    }
}

impl Format for JsonFormat {
    fn messages(
        self,
        batches: Vec<Batch>,
        mut limit: ReadLimit,
    ) -> impl Iterator<Item = Result<Message, Refusal>> + Send {
        let records = batches.into_iter().flat_map(|batch| {
            let time_ms = batch.append_time_ms;
            batch.iter().map(move |record| (time_ms, record))
        });
        records.map(move |(time_ms, record)| {
            let corrupt = || Refusal::new(Reason::Damaged, "a record cannot be decoded");
            let (offset, record) = record.map_err(|_| corrupt())?;
            if !limit.admit(1, record.encoded_len()) {
                return Ok(Message { bytes: Vec::new(), next: offset, limit });
            }
            let bytes = self.encode(offset, time_ms, &record).ok_or_else(corrupt)?;
            Ok(Message { bytes, next: Offset::new(offset.get() + 1), limit })
        })
    }

    fn caught_up(self, _next: Offset) -> Vec<u8> {
        Vec::new()
    }

    fn keep_alive(self) -> Vec<u8> {
        if self.is_events { b":\n\n".to_vec() } else { Vec::new() }
    }

    fn failure(self, refusal: Refusal) -> Vec<u8> {
        let problem = Problem::from(refusal).to_json();
        match self.is_events {
            true => format!("event: error\ndata: {problem}\n\n").into_bytes(),
            false => format!("{}\n", json!({ "error": problem })).into_bytes(),
        }
    }

    fn aborts_after_failure(self) -> bool {
        !self.is_events
    }
}
