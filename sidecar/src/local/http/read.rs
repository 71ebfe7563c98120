//! Reads as JSON lines or as server-sent events.
//!
//! The status is sent once the read has started. A later error is the last line or event, and a
//! response with lines is then aborted, so that no client takes it for complete.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderName, Uri};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use prost::Message as _;
use pyramid_client::Reader;
use pyramid_protocol::json::JsonRecord;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Batch, Offset, Position, PositionToken};
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;

use super::problem::Problem;
use super::{HttpApi, PathResult, parse_header, parse_query};
use crate::local::{ResponseStream, read_responses};

/// The size from which a part of the response is sent. The JSON of a whole batch of small records
/// could be fifty times as large as the batch.
const PART_BYTES: usize = 64 << 10;

/// The idle time after which a comment is sent, so that both sides notice a dead connection.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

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
    max_bytes: Option<usize>,
}

/// A record with its offset and time, or `None` if it is corrupt.
type DecodedRecord = Option<(Offset, u64, pb::Record)>;

/// A read whose status has been sent.
struct OpenRead {
    items: ResponseStream<pb::ReadResponse>,
    /// The records that were received and not sent yet.
    records: Box<dyn Iterator<Item = DecodedRecord> + Send>,
    start: Position,
    is_events: bool,
    records_left: u64,
    bytes_left: usize,
    has_sent_record: bool,
    has_failed: bool,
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
    let (name, upstream) = api.service.route(&stream?.0)?;
    let request = pb::ReadRequest {
        stream: name,
        follow: query.follow.unwrap_or(is_events),
        ..start_of(&query, resume_at)?
    };
    let reader =
        Reader::new(upstream.client.clone(), api.service.read_options(request, &upstream)?);
    let mut items: ResponseStream<_> = Box::pin(read_responses(reader));
    let start = match next_item(&mut items).await? {
        Some(Item::Start(start)) => start.position.and_then(|at| Position::try_from(at).ok()),
        Some(_) | None => None,
    };
    let start = start.ok_or_else(|| Refusal::new(Reason::Internal, "the read has no start"))?;
    let read = OpenRead {
        items,
        records: Box::new(std::iter::empty()),
        start,
        is_events,
        records_left: query.max_records.unwrap_or(u64::MAX),
        bytes_left: query.max_bytes.unwrap_or(usize::MAX),
        has_sent_record: false,
        has_failed: false,
    };
    let start = PositionToken(start).to_string();
    // With this id, a client that reconnects before the first record misses none.
    let first = is_events.then(|| Ok(format!("id: {start}\n\n")));
    let parts = stream::unfold(read, async |mut read| Some((read.next_part().await?, read)));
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

async fn next_item(items: &mut ResponseStream<pb::ReadResponse>) -> Result<Option<Item>, Problem> {
    match items.next().await.transpose()?.and_then(|response| response.item) {
        Some(Item::Refused(refusal)) => Err(refusal.into()),
        item => Ok(item),
    }
}

fn decode(batch: bytes::Bytes) -> impl Iterator<Item = DecodedRecord> {
    let batch = Batch::decode(batch).ok();
    let corrupt = batch.is_none().then_some(None);
    let records = batch.into_iter().flat_map(|batch| {
        let time_ms = batch.append_time_ms;
        batch.iter().map(move |it| it.ok().map(|(offset, record)| (offset, time_ms, record)))
    });
    records.chain(corrupt)
}

impl OpenRead {
    /// Returns the next part of the body, or `None` at its end.
    async fn next_part(&mut self) -> Option<io::Result<String>> {
        if self.has_failed {
            // The server flushes the error while the body is not ready.
            tokio::task::yield_now().await;
            return (!self.is_events).then(|| Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let mut part = String::new();
        if let Err(problem) = self.fill(&mut part).await {
            self.has_failed = true;
            part += &match self.is_events {
                true => format!("event: error\ndata: {}\n\n", problem.to_json()),
                false => format!("{}\n", json!({ "error": problem.to_json() })),
            };
        }
        (!part.is_empty()).then_some(Ok(part))
    }

    /// Adds the records that have arrived, and waits if there are none.
    async fn fill(&mut self, part: &mut String) -> Result<(), Problem> {
        while self.records_left > 0 && part.len() < PART_BYTES {
            if let Some(record) = self.records.next() {
                self.add(record, part)?;
                continue;
            }
            if !part.is_empty() {
                break;
            }
            match timeout(KEEP_ALIVE, next_item(&mut self.items)).await {
                Ok(item) => match item? {
                    Some(Item::Batches(pb::ReadBatches { batches })) => {
                        self.records = Box::new(batches.into_iter().flat_map(decode));
                    }
                    Some(_) => {}
                    None => self.records_left = 0,
                },
                Err(_idle) if self.is_events => part.push_str(":\n\n"),
                Err(_idle) => {}
            }
        }
        Ok(())
    }

    fn add(&mut self, record: DecodedRecord, part: &mut String) -> Result<(), Refusal> {
        let corrupt = || Refusal::new(Reason::Damaged, "a record cannot be decoded");
        let (offset, time_ms, record) = record.ok_or_else(corrupt)?;
        if self.has_sent_record && record.encoded_len() > self.bytes_left {
            self.records_left = 0;
            return Ok(());
        }
        self.bytes_left = self.bytes_left.saturating_sub(record.encoded_len());
        (self.records_left, self.has_sent_record) = (self.records_left - 1, true);
        let record = JsonRecord::new(Some(self.start), offset, time_ms, &record);
        let json = serde_json::to_string(&record).map_err(|_| corrupt())?;
        *part += &match record.next().filter(|_| self.is_events) {
            Some(next) => format!("id: {next}\ndata: {json}\n\n"),
            None => json + "\n",
        };
        Ok(())
    }
}
