//! Implements `pyramid stream read` and `tail`.

use std::pin::pin;
use std::time::Duration;

use anyhow::anyhow;
use futures::StreamExt;
use pyramid_client::read::{Error, Options, ReadEvent, Start};
use pyramid_client::{Client, Reader};
use pyramid_protocol::pb::v1::{self as pb, Reason, refusal};
use pyramid_protocol::{Batch, Offset, StreamName};
use pyramid_storage::Fetcher;
use serde_json::{Map, Value};

use crate::backend::BackendArgs;
use crate::connection::{AccessMethod, ChunkArgs, explain_refusal};
use crate::output::{
    Output, OutputClosed, OutputFormat, ProgressIndicator, parse_time, print_notice, put_bytes,
};
use crate::signals::{InterruptedError, ShutdownSignal};

/// Without `--follow`, a read fails after being disconnected for this long.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream read orders                   # Print all records, one per line
  pyramid stream read orders --from 1000 --max-records 10
  pyramid stream read orders --from-time 2026-11-24T18:30:00Z --output json
  pyramid stream read orders --last 5")]
pub(super) struct ReadArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Start at this offset. Default: the oldest record.
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset, allow_negative_numbers = true,
        conflicts_with_all = ["from_time", "last"])]
    from: Option<u64>,

    /// Start at the first record appended at or after this time. Accepts an RFC 3339 timestamp or
    /// milliseconds since the Unix epoch.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "last")]
    from_time: Option<u64>,

    /// Start this many records before the end.
    #[arg(long, value_name = "N")]
    last: Option<u64>,

    /// Stop after this many records.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_records: Option<u64>,

    #[command(flatten)]
    chunks: ChunkArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream tail orders                   # Print the last 10 records
  pyramid stream tail orders -n 1 -f           # Print the last record, then follow")]
pub(super) struct TailArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Number of records to print.
    #[arg(short = 'n', long = "lines", value_name = "N", default_value_t = 10)]
    lines: u64,

    /// Keep printing new records as they are appended, until Ctrl-C.
    #[arg(short, long)]
    follow: bool,

    #[command(flatten)]
    chunks: ChunkArgs,
}

pub(super) fn parse_offset(text: &str) -> Result<u64, String> {
    let expected = "expected a non-negative integer; use `pyramid stream read --last N` for the \
                    last N records";
    text.parse().map_err(|_| expected.to_owned())
}

pub(super) async fn read(
    args: ReadArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let ReadArgs { name, from, from_time, last, max_records, chunks } = args;
    let (target, name) = backend.resolve_stream(name).await?;
    let client = target.client().await?;
    let start = match (from, from_time, last) {
        (Some(offset), _, _) => Start::Offset(Offset::new(offset)),
        (None, Some(time_ms), _) => Start::TimeMs(time_ms),
        // A count beyond the stream's length reads all records.
        (None, None, last) => Start::LastRecords(last.unwrap_or(u64::MAX)),
    };
    let options = Options {
        give_up_after: Some(DISCONNECT_TIMEOUT),
        ..options(name, start, target.fetcher(chunks)?)
    };
    print_stream(client, options, max_records.unwrap_or(u64::MAX), target.access(), output).await
}

pub(super) async fn tail(
    args: TailArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let TailArgs { name, lines, follow, chunks } = args;
    let (target, name) = backend.resolve_stream(name).await?;
    let client = target.client().await?;
    let options = Options {
        follow,
        give_up_after: (!follow).then_some(DISCONNECT_TIMEOUT),
        ..options(name, Start::LastRecords(lines), target.fetcher(chunks)?)
    };
    print_stream(client, options, u64::MAX, target.access(), output).await
}

/// Fetches chunks directly if possible, so that they do not pass through the Writer.
fn options(name: StreamName, start: Start, fetcher: Fetcher) -> Options {
    Options { fetcher: Some(fetcher), falls_back: true, ..Options::new(name, start) }
}

/// Prints up to `records_max` records.
async fn print_stream(
    client: Client,
    options: Options,
    records_max: u64,
    access: AccessMethod,
    output: &mut Output,
) -> anyhow::Result<()> {
    let name = options.stream.clone();
    let follow = options.follow;
    let interrupt = ShutdownSignal::listen()?;
    let mut next = None;
    let mut remaining = records_max;
    let mut progress = None;
    let mut has_started = false;
    let mut notices =
        ConnectionReporter { client: client.clone(), follow, printed_reasons: Vec::new() };
    let mut reader = Reader::new(client, options);
    let mut closed = pin!(output.wait_until_closed());
    loop {
        let item = tokio::select! {
            biased;
            () = interrupt.wait() => break,
            // Otherwise a closed pipe is only noticed at the next record, which may never come.
            () = &mut closed, if follow => return Err(OutputClosed.into()),
            item = reader.next() => item,
        };
        let Some(item) = item else { return Ok(()) };
        match item.map_err(|error| read_error(&name, access, error))? {
            // This item is repeated after each reconnect.
            ReadEvent::Started { position, next_offset, is_stale, .. } => {
                next = Some(position.offset);
                notices.report_started(position.offset, is_stale);
                if follow || is_stale || std::mem::replace(&mut has_started, true) {
                    continue;
                }
                // Stop at the current end, or the read might never finish on a busy stream.
                remaining = remaining.min(next_offset.get().saturating_sub(position.offset.get()));
                if remaining == 0 {
                    return Ok(());
                }
                // On a terminal, the progress bar would be mixed with the records.
                progress = output.is_file().then(|| ProgressIndicator::records(remaining));
            }
            ReadEvent::Batches(batches) => {
                for batch in &batches.batches {
                    let printed = print_batch(batch, remaining, output)?;
                    remaining -= printed;
                    if let Some(progress) = &progress {
                        progress.add(printed);
                    }
                    next = Some(batch.next_offset());
                }
                output.flush()?;
                if remaining == 0 {
                    return Ok(());
                }
            }
            ReadEvent::Interrupted(reason) => notices.report_interruption(reason),
            ReadEvent::CaughtUp(_) => {}
        }
    }
    if follow {
        return Ok(());
    }
    Err(match next {
        Some(next) => anyhow!("resume with --from {next}").context(InterruptedError),
        None => InterruptedError.into(),
    })
}

/// Prints notices when a read loses or regains its connection.
struct ConnectionReporter {
    client: Client,
    follow: bool,
    /// The reasons that were printed since the read last started.
    printed_reasons: Vec<String>,
}

impl ConnectionReporter {
    fn report_started(&mut self, offset: Offset, is_stale: bool) {
        if self.follow && !self.printed_reasons.is_empty() {
            print_notice(&format!("read resumed at offset {offset}"));
        }
        self.printed_reasons.clear();
        if is_stale {
            print_notice(
                "no leader was found, so this read may lack the newest records and may return \
                 trimmed or deleted ones",
            );
        }
    }

    /// Prints the first reason of an outage. With several replicas, it also prints each new one,
    /// because the missing replicas are named only after an election has failed.
    fn report_interruption(&mut self, reason: String) {
        let is_new = self.client.replica_count() > 1 && !self.printed_reasons.contains(&reason);
        if !self.printed_reasons.is_empty() && !is_new {
            return;
        }
        let action = match self.follow {
            true => "reconnecting".to_owned(),
            false => format!("reconnecting for up to {} seconds", DISCONNECT_TIMEOUT.as_secs()),
        };
        print_notice(&format!("read interrupted, {action}: {reason}"));
        self.printed_reasons.push(reason);
    }
}

fn print_batch(batch: &Batch, records_max: u64, output: &mut Output) -> anyhow::Result<u64> {
    let mut printed = 0;
    for record in batch.iter() {
        if printed == records_max {
            break;
        }
        let (offset, record) = record?;
        print_record(offset, batch.append_time_ms, &record, output)?;
        printed += 1;
    }
    Ok(printed)
}

/// Prints the value of a record as text, or the whole record as JSON.
pub(crate) fn print_record(
    offset: Offset,
    time_ms: u64,
    record: &pb::Record,
    output: &mut Output,
) -> anyhow::Result<()> {
    match output.format() {
        OutputFormat::Text => output.line(&record.value),
        OutputFormat::Json => output.json(&to_json(offset, time_ms, record)),
    }
}

fn to_json(offset: Offset, time_ms: u64, record: &pb::Record) -> Value {
    let mut object = Map::new();
    object.insert("offset".to_owned(), offset.get().into());
    object.insert("time_ms".to_owned(), time_ms.into());
    put_bytes(&mut object, "value", &record.value);
    // Headers are a list, because a name can occur more than once.
    let headers = record.headers.iter().map(|pb::Header { name, value }| {
        let mut header = Map::new();
        header.insert("name".to_owned(), name.as_str().into());
        put_bytes(&mut header, "value", value);
        Value::Object(header)
    });
    object.insert("headers".to_owned(), headers.collect());
    Value::Object(object)
}

fn read_error(name: &StreamName, access: AccessMethod, error: Error) -> anyhow::Error {
    let Error::Refused(refusal) = error else { return error.into() };
    match (refusal.reason(), &refusal.detail) {
        (Reason::Trimmed, Some(refusal::Detail::FirstOffset(first))) => {
            anyhow!("{}; resume with --from {first}", refusal.message)
        }
        (Reason::BeyondNext, Some(refusal::Detail::NextOffset(next))) => {
            anyhow!(
                "the offset is beyond the end of stream {name}, whose next offset is {next}; use \
                 --from {next} to start there"
            )
        }
        _ => explain_refusal(name, access, &refusal),
    }
}
