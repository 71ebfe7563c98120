//! `pyramid stream append`: sends the input as a pipeline of appends.

use std::collections::VecDeque;
use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use clap::builder::NonEmptyStringValueParser;
use pyramid_client::append::{self, PendingAppend};
use pyramid_client::connection::Error as ClientError;
use pyramid_client::producer::ResumeState;
use pyramid_client::{AppendSession, Client, Producer};
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason};
use pyramid_protocol::{Records, StreamName, records};
use pyramid_runtime::millis;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::batch::{AppendTotals, InputBatch, LineBatcher, PriorProgress, RecordTemplate};
use super::conditional::{self, ConditionArgs};
use super::{cursor, origin};
use crate::backend::BackendArgs;
use crate::connection::{AccessMethod, explain, explain_refusal, get_stream};
use crate::exit::UsageError;
use crate::files::{DASH, InputFile};
use crate::output::{self, Output, ProgressIndicator, pluralize, print_notice, shell_quote};
use crate::records::erased_keys::ErasedKeys;
use crate::records::input::{InputSource, LineFormat, LineRules, LineStream};
use crate::records::key;
use crate::signals::{InterruptedError, ShutdownSignal};

/// How long to wait for acknowledgements after Ctrl-C before printing a notice.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// A default kubelet mounts a new ConfigMap into a running Pod within 90 s.
const PUSHER_START_TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum number of bytes in flight. On a slow connection, anything queued beyond this would
/// time out before it is sent.
const IN_FLIGHT_BYTES: u32 = 2 << 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream append orders tea coffee      # Append two records
  pyramid stream append orders < orders.txt    # Append one record per line
  pyramid stream append orders --file orders.jsonl --format jsonl --header source=shop
  pyramid stream append orders --key ann tea
  pyramid stream append orders --file orders.jsonl --key-field item
  pyramid stream append orders --file day-7.jsonl --producer day-7
  pyramid export kept | pyramid stream append orders --import --producer copy
  pyramid stream append orders --key ann tea --unchanged-since 4711:0:900
  pyramid stream append orders tea --cursor import --next 1  # Create a cursor
  pyramid stream append orders milk --cursor import --base 1 --next 2

With --producer, each line is written exactly once, even if the command is repeated or the file
has grown: lines that the producer already wrote are skipped. A last line without a newline is
left for the next run. Each input needs its own producer name. The Writer may evict a producer
that has been idle for a day. A repeated run then fails, and appends nothing.

With --import, a truncated export fails, and sets no cursors. Setting them needs the same
permission as `pyramid stream cursor set`. After any failure, repeat the command. An import into
the exported stream itself leaves out the records of an outbox, because the outbox resends them.

With --unchanged-since or --cursor, the whole input is one append of at most 4,096 records and
2 MiB, which is written completely or not at all. A cursor also moves if the input is empty, so do
not pipe from a command that may fail.

Input that is not UTF-8 text, and oversized lines, are rejected. Files are validated before
anything is appended. Standard input is appended up to the first invalid line.

With --format jsonl, blank lines are skipped, a byte order mark and CRLF line endings are stripped,
and UTF-16 with such a mark is converted. Without it, a blank line is a record, and the mark and the
carriage return become part of the record.")]
pub(super) struct Args {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Record values. A lone value that is `-` or names an existing file must follow `--`. Default:
    /// one record per line of standard input.
    #[arg(value_name = "RECORD", conflicts_with = "file")]
    records: Vec<String>,

    /// Append one record per line of this file. `-` is standard input.
    #[arg(long, value_name = "FILE")]
    file: Option<InputFile>,

    /// What each line of the input must be. Default: text.
    #[arg(long, value_enum, value_name = "FORMAT")]
    format: Option<LineFormat>,

    /// Read the output of `pyramid export`, with its cursors. The records keep their keys, values and
    /// headers, and get new offsets and times. Needs --producer, so that you can repeat the import.
    #[arg(long, requires = "producer",
          conflicts_with_all = ["format", "headers", "records", "unchanged_since", "cursor", "base", "next"])]
    import: bool,

    /// Let the cursors of an export replace other values, as when it continues an earlier export.
    #[arg(long, requires = "import")]
    replace_cursors: bool,

    /// Key of every record. Records with equal keys are delivered in order. It is percent-encoded:
    /// write % as %25, and any byte as in %00%C8.
    #[arg(long, value_name = "KEY", value_parser = key::parse_flag, conflicts_with = "import")]
    key: Option<Bytes>,

    /// Take each record's key from this field of its JSON line, such as customer.id. Every line
    /// must have a string or an integer there. Implies --format jsonl.
    #[arg(long, value_name = "FIELD", conflicts_with_all = ["key", "import"])]
    key_field: Option<String>,

    /// Header to add to every record. Can be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,

    /// Producer name for exactly-once appends. A repeated run resumes where the last one stopped.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    producer: Option<String>,

    /// Confirm that the producer name has never written to this stream. This is needed only once the
    /// stream has forgotten removed names. Do not use it in a command that is repeated.
    #[arg(long, requires = "producer")]
    first_run: bool,

    #[command(flatten)]
    condition: ConditionArgs,
}

pub(super) async fn run(
    args: Args,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let Args {
        name,
        records,
        file,
        format,
        import,
        replace_cursors,
        key,
        key_field,
        headers,
        producer,
        first_run,
        condition,
    } = args;
    let template = RecordTemplate::new(key.unwrap_or_default(), headers)?;
    let format = match (format, &key_field) {
        (None, None) if import => LineFormat::Records,
        (format, None) => format.unwrap_or(LineFormat::Text),
        (None | Some(LineFormat::Json), Some(_)) => LineFormat::Json,
        (Some(_), Some(_)) => bail!(UsageError(
            "--key-field needs JSON lines; leave out --format".to_owned()
        )),
    };
    let source = match file {
        Some(file) => InputSource::File(file),
        None if records.is_empty() => InputSource::File(InputFile::StandardInput),
        None => {
            check_lone_record(&records)?;
            InputSource::Lines(records)
        }
    };
    let (target, name) = backend.resolve_stream(name).await?;
    let access = target.access();
    let client = target.client().await?;
    if matches!(access, AccessMethod::Pusher) {
        wait_for_pusher(&client, &name).await?;
    }
    let progress = progress(&source);
    if is_interactive(&source) {
        print_notice("reading one record per line; press Ctrl-D to finish");
    }
    let rules = LineRules::new(format, template.value_len_max());
    let mut imported_into = None;
    if import {
        imported_into = Some(get_stream(&client, &name, access).await?);
    }
    let rules = LineRules {
        needs_newline: producer.is_some() && !import,
        target_id: imported_into.as_ref().map(|it| it.stream_id),
        erased_keys: imported_into.and_then(|it| ErasedKeys::of(&client, &it)),
        key_field,
        ..rules
    };
    let input = LineStream::open(source, rules).await?;
    let cursors = &input.export().cursors;
    let check = cursor::check_import(&target, name.clone(), cursors, replace_cursors);
    Box::pin(check).await.context("no records were appended")?;
    if condition.is_set() {
        drop(progress);
        let mut batches = LineBatcher::new(input, template, PriorProgress::default());
        let start = Instant::now();
        let totals = conditional::append(condition, &mut batches, client, &name, access).await?;
        return report(&name, &totals, &batches, start.elapsed(), output);
    }
    let (appender, written) =
        Appender::open(&client, &name, producer.as_deref(), first_run, access).await?;
    Box::pin(origin::begin(&client, &name, input.export())).await;
    let mut batches = LineBatcher::new(input, template, written);
    let start = Instant::now();
    let mut totals = AppendTotals::default();
    let outcome = append_all(
        &mut batches,
        appender,
        &name,
        &mut totals,
        &progress,
        access,
    )
    .await;
    drop(progress);
    let next_offset = totals.next_offset;
    let line = totals.last_line;
    let records_text = pluralize(totals.records, "record");
    outcome.map_err(|failure| match (failure, next_offset) {
        // Every batch that was sent has been acknowledged.
        (AppendError::Input(error), Some(next)) => error.context(format!(
            "stopped after appending {records_text} to {name} (up to line {line}, next offset {next})"
        )),
        (AppendError::Input(error), None) => error.context("no records were appended"),
        (AppendError::Refused(error), Some(next)) => error.context(format!(
            "stopped after appending at least {records_text} to {name} (acknowledged up to line \
             {line}, next offset {next})"
        )),
        (AppendError::Refused(error), None) => error.context(format!("append to {name}")),
    })?;
    let export = batches.input.export();
    Box::pin(origin::finish(&client, &name, export, next_offset)).await;
    let cursors = &export.cursors;
    Box::pin(cursor::import(
        &target,
        name.clone(),
        cursors,
        replace_cursors,
    ))
    .await
    .context("all records are imported, but not the cursors; fix this, and repeat the command")?;
    report(&name, &totals, &batches, start.elapsed(), output)
}

/// Refuses a lone value that was probably meant as the input, which would be dropped.
fn check_lone_record(records: &[String]) -> anyhow::Result<()> {
    let [value] = records else {
        return Ok(());
    };
    let path = Path::new(value);
    let what = if value == DASH {
        "standard input"
    } else if path.exists() && !path.is_dir() {
        "that file"
    } else {
        return Ok(());
    };
    // clap does not report the `--`. If anything follows it, the last argument does, which is the value.
    let mut escaped = std::env::args_os().skip_while(|it| it != "--");
    if escaped.nth(1).is_some() {
        return Ok(());
    }
    let value = shell_quote(value);
    bail!(UsageError(format!(
        "nothing was appended, because {value} could be a value or the input; pass `--file {value}` \
         to append the lines of {what}, or move the value to the end, as `-- {value}`"
    )))
}

/// Waits until the pusher reaches a Writer. A Job that is deployed together with its Stream would
/// otherwise use up its retries. A final refusal is left to the append, which explains it.
async fn wait_for_pusher(client: &Client, name: &StreamName) -> anyhow::Result<()> {
    let deadline = Instant::now() + PUSHER_START_TIMEOUT;
    let request = pb::GetStreamRequest {
        stream: name.to_string(),
    };
    while let Err(ClientError::NoAnswer { last, .. }) = client.get_stream(request.clone()).await {
        ensure!(
            Instant::now() < deadline,
            "no records were appended: {}",
            last.message
        );
        print_notice(&format!("waiting for the pusher: {}", last.message));
        sleep(Duration::from_millis(last.retry_after_ms.into())).await;
    }
    Ok(())
}

/// Prints the totals, and notes about skipped or suspicious lines.
fn report(
    name: &StreamName,
    totals: &AppendTotals,
    batches: &LineBatcher,
    elapsed: Duration,
    output: &mut Output,
) -> anyhow::Result<()> {
    let AppendTotals {
        records,
        bytes: len,
        first_offset,
        next_offset,
        ..
    } = *totals;
    let skipped = batches.skipped;
    let unfinished = batches.input.unterminated_line();
    let records_text = pluralize(records, "record");
    let rate = u128::from(records) * 1_000_000 / elapsed.as_micros().max(1);
    let mut text = match (first_offset, next_offset) {
        (Some(first), Some(next)) => format!(
            "appended {records_text} ({}) to {name}, first offset {first}, next offset {next}: \
             {rate} records/s",
            output::format_bytes(len)
        ),
        _ => format!("appended {records_text} to {name}"),
    };
    if skipped > 0 {
        text.push_str(&format!(
            "; skipped {skipped} that this producer had already written"
        ));
    }
    let export = batches.input.export();
    let cursor_count = export.cursors.len() as u64;
    if cursor_count > 0 {
        text.push_str(&format!("; set {}", pluralize(cursor_count, "cursor")));
    }
    for notice in &export.notices {
        print_notice(notice);
    }
    if let Some(line) = unfinished {
        text.push_str(&format!(
            "; line {line} has no trailing newline and is left for the next run"
        ));
    }
    if let Some((line, anomaly)) = batches.anomalous_line {
        print_notice(&format!(
            "line {line} {anomaly}, which is now part of the record; use `dos2unix` to remove it \
             from a file"
        ));
    }
    let json = json!({
        "stream": name.as_str(),
        "record_count": records,
        "bytes": len,
        "duplicate_count": skipped,
        "cursor_count": cursor_count,
        "unfinished_line": unfinished,
        "first_offset": first_offset,
        "next_offset": next_offset,
        "elapsed_ms": millis(elapsed),
        "records_per_second": u64::try_from(rate).unwrap_or(u64::MAX),
    });
    output.print(&text, &json)
}

/// The reason why appending stopped before the end of the input.
enum AppendError {
    /// The input is invalid or unreadable, or the user pressed Ctrl-C.
    Input(anyhow::Error),
    /// A batch was refused, or its outcome is unknown.
    Refused(anyhow::Error),
}

/// Sends all batches and collects their responses.
async fn append_all(
    batches: &mut LineBatcher,
    mut appender: Appender,
    name: &StreamName,
    totals: &mut AppendTotals,
    progress: &ProgressIndicator,
    access: AccessMethod,
) -> Result<(), AppendError> {
    let start = Instant::now();
    let interrupt = ShutdownSignal::listen().map_err(AppendError::Input)?;
    let mut waiting: VecDeque<(InputBatch, PendingAppend)> = VecDeque::new();
    // The batch that is waiting for an in-flight slot.
    let mut next: Option<InputBatch> = None;
    let mut is_interrupted = false;
    let mut notice_at = None;
    // After an input error, the preceding lines are still appended and acknowledged.
    let mut input_end = None;
    loop {
        if waiting.is_empty()
            && next.is_none()
            && let Some(end) = input_end
        {
            return end;
        }
        tokio::select! {
            biased;
            response = oldest_response(&mut waiting), if !waiting.is_empty() => {
                let appended = response.map_err(|refusal| {
                    AppendError::Refused(refusal_error(&appender, name, access, &refusal))
                })?;
                let Some((batch, _)) = waiting.pop_front() else { continue };
                totals.add(&batch.records, &appended);
                totals.last_line = batch.last_line;
                progress.add(batch.input_bytes);
            }
            () = interrupt.wait(), if !is_interrupted => {
                is_interrupted = true;
                notice_at = Some(Instant::now() + NOTICE_DELAY);
                if next.take().is_some() || input_end.is_none() {
                    input_end = Some(Err(AppendError::Input(InterruptedError.into())));
                }
            }
            () = sleep_until(notice_at.unwrap_or(start)), if notice_at.is_some() => {
                notice_at = None;
                let records =
                    waiting.iter().map(|(batch, _)| u64::from(batch.records.count())).sum();
                print_notice(&format!(
                    "waiting for {} to be acknowledged; press Ctrl-C again to exit immediately",
                    pluralize(records, "record")
                ));
            }
            pending = send(&mut appender, next.as_ref()) => {
                waiting.extend(next.take().map(|batch| (batch, pending)));
            }
            batch = batches.next(), if next.is_none() && input_end.is_none() => match batch {
                Ok(Some(batch)) => next = Some(batch),
                Ok(None) => input_end = Some(Ok(())),
                Err(error) => input_end = Some(Err(AppendError::Input(error))),
            }
        }
    }
}

/// Sends the batch once there is an in-flight slot. Never completes without a batch.
async fn send(appender: &mut Appender, batch: Option<&InputBatch>) -> PendingAppend {
    match batch {
        Some(batch) => appender.append(&batch.records).await,
        None => std::future::pending().await,
    }
}

/// Waits for the response to the oldest pending append.
async fn oldest_response(
    waiting: &mut VecDeque<(InputBatch, PendingAppend)>,
) -> append::AppendResult {
    match waiting.front_mut() {
        Some((_, pending)) => pending.await,
        None => std::future::pending().await,
    }
}

fn refusal_error(
    appender: &Appender,
    name: &StreamName,
    access: AccessMethod,
    refusal: &pb::Refusal,
) -> anyhow::Error {
    let error = explain_refusal(name, access, refusal);
    match (refusal.effect(), appender) {
        (Effect::Unknown, Appender::Plain { .. }) => anyhow!(
            "{error:#}; check with `pyramid stream tail` before you retry: without --producer, a \
             rerun appends all records again"
        ),
        (Effect::Unknown, Appender::ExactlyOnce(_)) => {
            anyhow!("{error:#}; rerun this command to resume without duplicates")
        }
        _ => error,
    }
}

/// Appends records through a plain session or an exactly-once producer.
enum Appender {
    Plain {
        session: AppendSession,
        stream: StreamName,
        stream_id: u64,
    },
    ExactlyOnce(Producer),
}

impl Appender {
    /// Opens the appender. Also returns what the producer wrote in earlier runs.
    async fn open(
        client: &Client,
        name: &StreamName,
        producer: Option<&str>,
        is_first_run: bool,
        access: AccessMethod,
    ) -> anyhow::Result<(Self, PriorProgress)> {
        let options = append::Options {
            in_flight_bytes_max: IN_FLIGHT_BYTES,
            ..append::Options::default()
        };
        let Some(producer) = producer else {
            let stream_id = get_stream(client, name, access).await?.stream_id;
            let session = AppendSession::new(client.clone(), options);
            let plain = Self::Plain {
                session,
                stream: name.clone(),
                stream_id,
            };
            return Ok((plain, PriorProgress::default()));
        };
        let producer =
            Producer::open(client, name.clone(), producer, ResumeState::New, options).await;
        if let Err(ClientError::Refused(refusal)) = &producer
            && refusal.reason() == Reason::UnknownProducer
        {
            bail!(
                "the Writer has removed this producer, and no longer knows which lines it wrote; \
                 check with `pyramid stream tail`, and append the rest under a new producer name"
            );
        }
        let producer = producer.map_err(|error| explain(name, access, error))?;
        // A refused run leaves an empty producer, so it proves nothing that the name is known.
        if producer.next_sequence() == 0 && !is_first_run {
            ensure!(
                !get_stream(client, name, access)
                    .await?
                    .has_forgotten_producers,
                "this stream has forgotten old producer names, and this may be one of them; \
                 nothing was appended; if the name is new, pass --first-run"
            );
        }
        let written = PriorProgress {
            records: producer.next_sequence(),
            crc32c: producer.written_crc32c(),
        };
        Ok((Self::ExactlyOnce(producer), written))
    }

    /// Sends the records once there is an in-flight slot.
    async fn append(&mut self, records: &Records) -> PendingAppend {
        match self {
            Self::ExactlyOnce(producer) => producer.append(records).await,
            Self::Plain {
                session,
                stream,
                stream_id,
            } => {
                let request = pb::AppendRequest {
                    stream: stream.to_string(),
                    stream_id: Some(*stream_id),
                    records: records.bytes().clone(),
                    records_crc32c: Some(records.crc32c()),
                    ..pb::AppendRequest::default()
                };
                session.append(request).await
            }
        }
    }
}

/// Returns a progress bar for a file or a pipe, and a hidden one for interactive input.
fn progress(source: &InputSource) -> ProgressIndicator {
    let InputSource::File(file) = source else {
        return ProgressIndicator::hidden();
    };
    if is_interactive(source) {
        return ProgressIndicator::hidden();
    }
    let progress = ProgressIndicator::bytes();
    if let Some(path) = file.path() {
        progress.bytes_total(path.metadata().map_or(0, |metadata| metadata.len()));
    }
    progress
}

fn is_interactive(source: &InputSource) -> bool {
    matches!(source, InputSource::File(InputFile::StandardInput)) && std::io::stdin().is_terminal()
}

/// Parses `NAME=VALUE`.
pub(super) fn parse_header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    let header = (name.to_owned(), value.to_owned());
    let record = pb::Record {
        value: Vec::new().into(),
        headers: vec![pb::Header {
            name: name.to_owned(),
            value: value.to_owned().into(),
        }],
        ..pb::Record::default()
    };
    match Records::encode(&[record]) {
        Ok(_) => Ok(header),
        Err(records::Error::HeaderName { .. }) if name.is_empty() => {
            Err("the header name is empty; expected NAME=VALUE".to_owned())
        }
        Err(records::Error::HeaderName { .. }) => Err(format!(
            "header name {name:?} is reserved; choose another name"
        )),
        Err(_) => Err(format!("header {name:?} is too long")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pyramid_client::connection::Options;
    use pyramid_client::fake_network::FakeConnect;
    use pyramid_client::fake_writer::FakeWriter;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn name_that_may_be_forgotten_needs_a_confirmation() {
        let writer = FakeWriter::with_streams(&["a"]).await;
        let options = Options {
            connect: Arc::new(FakeConnect),
            ..Options::tcp(writer.addresses())
        };
        let client = Client::new(options).unwrap();
        let stream: StreamName = "a".parse().unwrap();
        let open = |name: &'static str, is_first_run: bool| {
            Appender::open(
                &client,
                &stream,
                Some(name),
                is_first_run,
                AccessMethod::Direct,
            )
        };
        open("old", false).await.unwrap();
        writer.change(|state| {
            let stream = state.streams.get_mut("a").unwrap();
            stream.producers.values_mut().next().unwrap().next_sequence = 2;
            stream.has_forgotten_producers = true;
        });
        assert_eq!(open("old", false).await.unwrap().1.records, 2);
        // The second run finds the producer that the first one has created.
        for _ in 0..2 {
            let error = open("other", false).await.err().unwrap().to_string();
            assert!(error.ends_with("pass --first-run"), "{error}");
        }
        assert_eq!(open("other", true).await.unwrap().1.records, 0);
    }

    #[test]
    fn invalid_headers_are_rejected() {
        assert_eq!(
            parse_header("a=b=c"),
            Ok(("a".to_owned(), "b=c".to_owned()))
        );
        assert_eq!(parse_header("a="), Ok(("a".to_owned(), String::new())));
        assert!(parse_header("=x").unwrap_err().contains("is empty"));
        assert!(
            parse_header("pyramid.x=1")
                .unwrap_err()
                .contains("\"pyramid.x\" is reserved")
        );
        assert!(
            parse_header(&format!("a={}", "x".repeat(1 << 20)))
                .unwrap_err()
                .contains("\"a\"")
        );
        parse_header("a").unwrap_err();
    }
}
