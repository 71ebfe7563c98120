//! Reads one page of a stream per request. To search or to follow, the page asks again from `next`.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::StreamExt;
use prost::Message as _;
use pyramid_client::read::{Error, Options, ReadEvent, Start};
use pyramid_client::{Reader, connection};
use pyramid_protocol::json::JsonRecord;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::{Batch, Offset, Position, PositionToken, StreamName};
use pyramid_telemetry::commands::complete;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::access::StreamAccess;
use super::monitor::Monitor;
use super::search::Search;
use super::{RefusedError, or_error, protobuf};
use crate::commands::stream::cursor;
use crate::connection::explain_refusal;

/// The limits of one page. The last record may exceed the size.
const PAGE_RECORDS_MAX: usize = 50;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// A search returns after this time, so that the page can show its progress.
const SCAN_TIME: Duration = Duration::from_millis(500);
/// A read fails after this time without a response. The page then asks again.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The number of cursors on the page of a stream. More would push the records off the screen.
const CURSORS_SHOWN_MAX: usize = 10;
const CURSORS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
pub(super) struct StreamQuery {
    stream: String,
}

pub(super) async fn describe(monitor: &Monitor, query: &StreamQuery) -> anyhow::Result<Value> {
    let stream = monitor.open(&parse_name(&query.stream)?).await?;
    let request = pb::GetStreamRequest {
        stream: stream.name.to_string(),
    };
    let info = match stream.client.get_stream(request).await {
        Err(connection::Error::Refused(refusal)) => bail!(refused(&stream, &refusal)),
        other => other?,
    };
    let (mut row, cursors) = tokio::join!(monitor.row(&info, None), first_cursors(&stream, &info));
    if let Some(row) = row.as_object_mut() {
        row.insert("cursors".to_owned(), or_error(cursors));
    }
    Ok(row)
}

fn parse_name(text: &str) -> Result<StreamName, RefusedError> {
    text.parse().map_err(RefusedError::invalid)
}

fn refused(stream: &StreamAccess, refusal: &pb::Refusal) -> RefusedError {
    let error = explain_refusal(&stream.name, stream.access, refusal);
    RefusedError {
        error: complete(&format!("{error:#}")),
        refused: refusal.reason().as_str_name(),
        resume_offset: match (refusal.reason(), &refusal.detail) {
            (Reason::Trimmed, Some(Detail::FirstOffset(offset)))
            | (Reason::Damaged, Some(Detail::NextOffset(offset))) => Some(*offset),
            _ => None,
        },
    }
}

/// Returns the cursors that the page shows. Only the first page is fetched, because it polls.
async fn first_cursors(stream: &StreamAccess, info: &pb::StreamInfo) -> anyhow::Result<Value> {
    if info.cursor_count == 0 {
        return Ok(json!([]));
    }
    let request = pb::ListCursorsRequest {
        stream: stream.name.to_string(),
        after: String::new(),
    };
    let mut writer = stream.client.writer().grpc_client();
    let response = timeout(CURSORS_TIMEOUT, writer.list_cursors(request))
        .await
        .ok();
    let response = response.context("the Writer did not respond")?;
    let page = response.map_err(|status| anyhow!(pb::Refusal::from_status(&status).message))?;
    Ok(page
        .get_ref()
        .cursors
        .iter()
        .take(CURSORS_SHOWN_MAX)
        .map(cursor::to_json)
        .collect())
}

/// The start is the first of `from`, `offset`, `time_ms` and `last` that is set, or the oldest record.
#[derive(Deserialize)]
pub(super) struct RecordsQuery {
    stream: String,
    from: Option<PositionToken>,
    offset: Option<u64>,
    time_ms: Option<u64>,
    last: Option<u64>,
    limit: Option<usize>,
    /// The fields of a [`Search`].
    #[serde(default)]
    key: String,
    #[serde(default)]
    header: String,
    #[serde(default)]
    text: String,
}

#[derive(Serialize)]
struct DisplayedRecord {
    #[serde(flatten)]
    record: JsonRecord,
    /// The fields of a value that may be Protobuf.
    protobuf: Option<String>,
}

/// The records that were selected so far, and where the read continues.
struct RecordPage {
    search: Search,
    records: Vec<DisplayedRecord>,
    records_max: usize,
    bytes: usize,
    next: Position,
    /// The end of the stream when the read started.
    end: Offset,
}

impl RecordPage {
    fn is_full(&self) -> bool {
        self.bytes >= PAGE_BYTES_MAX
            || self.records.len() >= self.records_max
            || self.next.offset >= self.end
    }

    fn add(&mut self, batch: &Batch) -> anyhow::Result<()> {
        for record in batch.iter() {
            if self.is_full() {
                break;
            }
            let (offset, record) = record?;
            if self.search.matches(&record) {
                self.bytes += record.encoded_len();
                self.records.push(DisplayedRecord {
                    record: JsonRecord::new(Some(self.next), offset, batch.append_time_ms, &record),
                    protobuf: protobuf::describe(&record),
                });
            }
            self.next.offset = Offset::new(offset.get().saturating_add(1));
        }
        Ok(())
    }
}

pub(super) async fn read(monitor: &Monitor, query: &RecordsQuery) -> anyhow::Result<Value> {
    let search = Search::new(&query.key, &query.header, &query.text);
    let search = search.map_err(RefusedError::invalid)?;
    let stream = monitor.open(&parse_name(&query.stream)?).await?;
    let mut reader = Reader::new(stream.client.clone(), read_options(&stream, query));
    let Some(ReadEvent::Started {
        position,
        first_offset,
        next_offset,
    }) = next_event(&mut reader, &stream).await?
    else {
        bail!("the Writer did not start the read");
    };
    let mut page = RecordPage {
        search,
        records: Vec::new(),
        records_max: query.limit.unwrap_or(usize::MAX).min(PAGE_RECORDS_MAX),
        bytes: 0,
        next: position,
        end: next_offset,
    };
    let deadline = Instant::now() + SCAN_TIME;
    while !page.is_full() && Instant::now() < deadline {
        match next_event(&mut reader, &stream).await {
            Ok(Some(ReadEvent::Batches(it))) => {
                it.batches.iter().try_for_each(|batch| page.add(batch))?;
            }
            Err(error) if page.next == position => return Err(error),
            // The records so far are valid. The next request reports the error, or checks the epoch,
            // which may differ after a reconnect.
            Ok(_) | Err(_) => break,
        }
    }
    Ok(json!({
        "records": page.records,
        "start_offset": position.offset.get(),
        "next": PositionToken(page.next),
        "next_offset": page.next.offset.get(),
        "first_offset": first_offset.get(),
        "end_offset": next_offset.get(),
    }))
}

fn read_options(stream: &StreamAccess, query: &RecordsQuery) -> Options {
    let from = query.from.map(|token| token.0);
    let offset = from
        .map(|from| from.offset)
        .or(query.offset.map(Offset::new));
    let start = offset
        .map(Start::Offset)
        .or(query.time_ms.map(Start::TimeMs));
    let start = start.unwrap_or(Start::LastRecords(query.last.unwrap_or(u64::MAX)));
    Options {
        stream_id: from.map(|from| from.stream_id),
        epoch: from.map(|from| from.epoch),
        fetcher: Some(stream.fetcher.clone()),
        ..Options::new(stream.name.clone(), start)
    }
}

/// Returns the next event other than an interruption.
async fn next_event(
    reader: &mut Reader,
    stream: &StreamAccess,
) -> anyhow::Result<Option<ReadEvent>> {
    let mut cause = "the read timed out".to_owned();
    let event = async {
        loop {
            match reader.next().await.transpose() {
                Ok(Some(ReadEvent::Interrupted(reason))) => cause = reason,
                other => return other,
            }
        }
    };
    let event = timeout(READ_TIMEOUT, event).await.ok();
    event.context(cause)?.map_err(|error| match error {
        Error::Refused(refusal) => refused(stream, &refusal).into(),
        Error::NoAnswer { .. } => error.into(),
    })
}
