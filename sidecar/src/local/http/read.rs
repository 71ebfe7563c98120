//! Reads as JSON lines or as server-sent events.
//!
//! The status is sent once the read has started. A later error is the last line or event, and a
//! response with lines is then aborted, so that no client takes it for complete.
//!
//! A client of events gives up after any status but 200, and many give up after a few seconds of
//! silence. A retryable error is therefore always an event, and the response never falls silent.
//!
//! A read of one key reports its position in `progress` events. A client that reconnects would
//! otherwise scan everything since the last record of the key, which may have been trimmed.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderName, Uri};
use axum::response::{IntoResponse, Response};
use futures::{FutureExt as _, Stream, StreamExt as _, future, stream};
use prost::Message as _;
use pyramid_protocol::json::{JsonRecord, write_line};
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Batch, Offset, Position, PositionToken};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::timeout;

use super::problem::Problem;
use super::{HttpApi, PathResult, key, parse_header, parse_query};
use crate::local::read::{Format, LocalRead, Message, ReadLimit};

const EVENT_STREAM: &str = "text/event-stream";
const LAST_EVENT_ID: &str = "last-event-id";
/// Without the charset, some clients assume Latin-1 or guess.
const EVENTS_TYPE: &str = "text/event-stream; charset=utf-8";
const LINES_TYPE: &str = "application/x-ndjson; charset=utf-8";

/// The longest silence in a response with events. The default timeout of httpx is 5 s.
const KEEP_ALIVE: Duration = Duration::from_secs(3);
/// A comment. It has no blank line, which some clients would report as an empty event.
const KEEP_ALIVE_LINE: &[u8] = b":\n";
/// The shortest time that a client of events is asked to wait before it reconnects.
const RETRY_MS_MIN: u32 = 1_000;

/// The response header with the position at which a read of lines starts.
const START_HEADER: HeaderName = HeaderName::from_static("pyramid-start");

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadQuery {
    from: Option<PositionToken>,
    offset: Option<String>,
    time_ms: Option<u64>,
    last: Option<u64>,
    follow: Option<bool>,
    max_records: Option<u64>,
    max_bytes: Option<u64>,
    /// See [`key::from_query`].
    key: Option<IgnoredAny>,
}

/// One JSON line or one event for each record.
#[derive(Clone)]
struct JsonFormat {
    start: Position,
    is_events: bool,
    /// If set, records with other keys are left out.
    key: Option<Bytes>,
}

pub(super) async fn read(
    State(api): State<Arc<HttpApi>>,
    stream: PathResult<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let query: ReadQuery = parse_query(&uri)?;
    let key = key::from_query(&uri)?;
    let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
    let is_events = accept.is_some_and(|accept| accept.contains(EVENT_STREAM));
    // An empty id means that the client has received no event yet.
    let has_id = headers
        .get_all(LAST_EVENT_ID)
        .iter()
        .any(|id| !id.is_empty());
    let resume_at = if has_id {
        parse_header(&headers, LAST_EVENT_ID, "a position")?
    } else {
        None
    };
    let request = pb::ReadRequest {
        stream: stream?.0,
        follow: query.follow.unwrap_or(is_events),
        ..start_of(&query, resume_at)?
    };
    let limit = ReadLimit::new(query.max_records, query.max_bytes);
    let service = api.service.clone();
    let starting = Box::pin(async move {
        let mut read = LocalRead::open(&service, request)?;
        let (start, _) = read.start().await?;
        let parts = read.into_parts(
            start,
            limit,
            JsonFormat {
                start,
                is_events,
                key,
            },
        );
        Ok::<_, Refusal>((PositionToken(start), parts))
    });
    if is_events {
        return respond_with_events(starting).await;
    }
    let (start, parts) = starting.await?;
    let start = start.to_string();
    let headers = [
        (CONTENT_TYPE, LINES_TYPE),
        (CACHE_CONTROL, "no-store"),
        (START_HEADER, start.as_str()),
    ];
    Ok((headers, Body::from_stream(parts)).into_response())
}

/// Responds within [`KEEP_ALIVE`], even if the read has not started by then.
async fn respond_with_events<F, S>(mut starting: F) -> Result<Response, Problem>
where
    F: Future<Output = Result<(PositionToken, S), Refusal>> + Send + Unpin + 'static,
    S: Stream<Item = io::Result<Bytes>> + Send + 'static,
{
    let early = timeout(KEEP_ALIVE, &mut starting).await;
    let started = match early {
        Ok(Err(refusal)) if !refusal.retry => return Err(refusal.into()),
        Ok(started) => future::ready(started).left_future(),
        Err(_elapsed) => starting.right_future(),
    };
    let events = started.map(|started| {
        let (first, rest) = match started {
            Ok((start, parts)) => (position_event("start", start), Some(parts)),
            Err(refusal) => (error_event(refusal), None),
        };
        stream::iter([Ok::<_, io::Error>(Bytes::from(first))]).chain(stream::iter(rest).flatten())
    });
    let body = Body::from_stream(with_keep_alive(Box::pin(events.flatten_stream())));
    Ok((
        [(CONTENT_TYPE, EVENTS_TYPE), (CACHE_CONTROL, "no-store")],
        body,
    )
        .into_response())
}

/// Fills each silence with comments, unless a line is unfinished.
fn with_keep_alive<S>(parts: S) -> impl Stream<Item = io::Result<Bytes>> + Send
where
    S: Stream<Item = io::Result<Bytes>> + Send + Unpin,
{
    stream::unfold((parts, true), |(mut parts, is_line_start)| async move {
        let part = if is_line_start {
            let next = timeout(KEEP_ALIVE, parts.next()).await;
            next.unwrap_or(Some(Ok(Bytes::from_static(KEEP_ALIVE_LINE))))?
        } else {
            parts.next().await?
        };
        let is_line_start = part.as_ref().is_ok_and(|bytes| bytes.ends_with(b"\n"));
        Some((part, (parts, is_line_start)))
    })
}

/// With this id, a client that reconnects before the next record misses none. Some clients ignore
/// the id of an event without data.
fn position_event(name: &str, at: PositionToken) -> String {
    format!(
        "event: {name}\nid: {at}\ndata: {}\n\n",
        json!({ "position": at })
    )
}

fn error_event(refusal: Refusal) -> String {
    let retry_ms = refusal.retry_after_ms.max(RETRY_MS_MIN);
    format!(
        "event: error\nretry: {retry_ms}\ndata: {}\n\n",
        Problem::from(refusal).to_json()
    )
}

/// Returns a request with only the start. A client that reconnects repeats its query, so
/// `resume_at` overrides it.
fn start_of(
    query: &ReadQuery,
    resume_at: Option<PositionToken>,
) -> Result<pb::ReadRequest, Problem> {
    let offset = query
        .offset
        .as_deref()
        .map(str::parse::<u64>)
        .transpose()
        .map_err(|_| {
            Problem::invalid(
                "offset must be a non-negative integer; to start at a position, use from",
            )
        })?;
    let starts = [
        offset.map(Start::Offset),
        query.time_ms.map(Start::TimeMs),
        query.last.map(Start::LastRecords),
    ];
    if starts.iter().flatten().count() + usize::from(query.from.is_some()) > 1 {
        return Err(Problem::invalid(
            "set only one of from, offset, time_ms and last",
        ));
    }
    // A caller would take the response for the last records of the key.
    if query.key.is_some() && query.last.is_some_and(|last| last > 0) {
        return Err(Problem::invalid(
            "with key, last must be 0; use from, offset or time_ms",
        ));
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
    fn encode(&self, offset: Offset, time_ms: u64, record: &pb::Record) -> Option<Vec<u8>> {
        let record = JsonRecord::new(Some(self.start), offset, time_ms, record);
        let mut bytes = match record.next().filter(|_| self.is_events) {
            Some(next) => format!("id: {next}\ndata: ").into_bytes(),
            None => Vec::new(),
        };
        write_line(&mut bytes, &record).ok()?;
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
            let next = Offset::new(offset.get() + 1);
            if self
                .key
                .as_ref()
                .is_some_and(|key| record.erased || *key != record.key)
            {
                return Ok(Message {
                    bytes: Vec::new(),
                    next,
                    limit,
                });
            }
            if !limit.admit(1, record.encoded_len()) {
                return Ok(Message {
                    bytes: Vec::new(),
                    next: offset,
                    limit,
                });
            }
            let bytes = self.encode(offset, time_ms, &record).ok_or_else(corrupt)?;
            Ok(Message { bytes, next, limit })
        })
    }

    fn progress(&self, next: Position) -> Vec<u8> {
        match self.is_events {
            true => position_event("progress", PositionToken(next)).into_bytes(),
            false => Vec::new(),
        }
    }

    fn caught_up(&self, _next: Offset) -> Vec<u8> {
        Vec::new()
    }

    fn failure(&self, refusal: Refusal) -> Vec<u8> {
        let text = match self.is_events {
            true => error_event(refusal),
            false => format!("{}\n", json!({ "error": Problem::from(refusal).to_json() })),
        };
        text.into_bytes()
    }

    fn aborts_after_failure(&self) -> bool {
        !self.is_events
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn comments_never_interrupt_a_line() {
        let parts = stream::iter(["data: a", "b\n\n", "data: c\n\n"]).then(|text| async move {
            sleep(KEEP_ALIVE * 3 / 2).await;
            Ok::<_, io::Error>(Bytes::from_static(text.as_bytes()))
        });
        let sent: Vec<Bytes> = with_keep_alive(Box::pin(parts))
            .map(Result::unwrap)
            .collect()
            .await;
        assert_eq!(sent.concat(), b":\ndata: ab\n\n:\ndata: c\n\n");
    }
}
