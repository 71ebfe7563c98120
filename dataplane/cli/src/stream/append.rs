//! `pyramid stream append`: lines → records → batches, several on their way at once.
//!
//! Lines → batches of records, each for one append.
//!
//! The headers that each record of an append gets, and how much room they leave for its value.

use std::collections::VecDeque;
use std::io::IsTerminal;
use std::mem;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use clap::builder::NonEmptyStringValueParser;
use prost::{Message, length_delimiter_len};
use pyramid_client::append::{self, Pending};
use pyramid_client::producer::Resume;
use pyramid_client::{AppendSession, Client, Producer};
use pyramid_protocol::limits::RECORD_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, Effect};
use pyramid_protocol::{Records, StreamName, checksum, records};
use serde_json::json;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::control::existing;
use super::input::{Check, Input, Line, Source};
use crate::backend::Places;
use crate::connection::{Remedy, explain, explain_refusal};
use crate::output::{self, Output, Progress, counted, remark};
use crate::signals::{Interrupt, Interrupted};

/// After Ctrl-C people wait so long for answers without being told.
const PATIENCE: Duration = Duration::from_secs(1);

/// On its way at once. What waits behind it for a slow connection would be given up unsent. Unit: bytes.
const IN_FLIGHT_BYTES: u32 = 2 << 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream append orders tea coffee      two records
  pyramid stream append orders < orders.txt    each line one record
  pyramid stream append orders --file orders.jsonl --jsonl --header source=shop
  pyramid stream append orders --file day-7.jsonl --producer day-7
      Each line is written exactly once, however often the same command is repeated, also when the
      file has grown: what the producer day-7 has written is skipped. A last line that no newline
      ends waits for the next run. Another input is refused; it needs a producer of its own. Repeat
      it within a day: a stream with more than 1024 producers forgets those that are idle for longer.

A line that is too long or, with --jsonl, empty or not JSON is an error, and so is an input that is
compressed or in UTF-16. A file is checked before anything of it is appended; of standard input,
what comes before the bad line is written. With --jsonl the carriage return of a Windows file (CRLF)
is left out; without it, it is a part of the record.")]
pub(super) struct Args {
    /// Which stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Records. Default: the lines of standard input.
    #[arg(value_name = "RECORD", conflicts_with = "file")]
    records: Vec<String>,

    /// Append the lines of this file; - is standard input.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,

    /// Refuse lines that are not JSON: a file as a whole, standard input from the bad line on.
    #[arg(long)]
    jsonl: bool,

    /// A header of each record. May be given several times.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,

    /// Write each line of this input exactly once: repeated after a failure, it goes on where it was.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    producer: Option<String>,
}

/// Appends all of the input.
pub(super) async fn run(args: Args, places: Places, output: &mut Output) -> anyhow::Result<()> {
    let Args { name, records, file, jsonl, headers, producer } = args;
    let headers = Headers::check(headers)?;
    let file = file.filter(|file| file != Path::new("-"));
    let (target, name) = places.target_of(name).await?;
    let (remedy, client) = (target.remedy(), target.client().await?);
    let progress = progress(file.as_ref(), records.is_empty());
    let source = match file {
        Some(file) => Source::File(file),
        None if records.is_empty() => Source::StandardInput,
        None => Source::Lines(records),
    };
    if matches!(source, Source::StandardInput) && std::io::stdin().is_terminal() {
        remark("each line becomes a record; end with Ctrl-D");
    }
    let (len_max, needs_end) = (headers.value_len_max(), producer.is_some());
    let check = Check { json: jsonl, len_max, needs_end };
    let input = Input::open(source, check).await?;
    let (door, written) = Door::open(&client, &name, producer.as_deref(), remedy).await?;
    let mut batches = Batches::new(input, headers, written);
    let start = Instant::now();
    let mut done = Done::default();
    let outcome = append_all(&mut batches, door, &name, &mut done, &progress, remedy).await;
    drop(progress);
    let (next_offset, counted_records) = (done.next_offset, counted(done.records, "record"));
    outcome.map_err(|stopped| match (stopped, next_offset) {
        // All that was sent is answered.
        (Stopped::Input(error), Some(next)) => error.context(format!(
            "{counted_records} written, {name} has reached offset {next}; nothing behind was sent"
        )),
        (Stopped::Input(error), None) => error.context("nothing is written"),
        (Stopped::Refused(error), Some(next)) => error.context(format!(
            "{counted_records} written, {name} has reached offset {next}; those behind are not \
             known to be written"
        )),
        (Stopped::Refused(error), None) => error.context(format!("append to {name}")),
    })?;
    report(&name, &done, &batches, start.elapsed(), output)
}

/// Prints what was written, and what of the input was not or looks odd.
fn report(
    name: &StreamName,
    done: &Done,
    batches: &Batches,
    elapsed: Duration,
    output: &mut Output,
) -> anyhow::Result<()> {
    let Done { records, bytes: len, first_offset, next_offset } = *done;
    let (skipped, unfinished) = (batches.skipped(), batches.unfinished_line());
    let counted_records = counted(records, "record");
    let rate = u128::from(records) * 1_000_000 / elapsed.as_micros().max(1);
    let mut text = match (first_offset, next_offset) {
        (Some(first), Some(next)) => format!(
            "appended {counted_records} ({}) to {name}, first offset {first}, next offset {next}: \
             {rate} records/s",
            output::bytes(len)
        ),
        _ => format!("appended {counted_records} to {name}"),
    };
    if skipped > 0 {
        text.push_str(&format!("; skipped {skipped} that this producer had written before"));
    }
    if let Some(line) = unfinished {
        text.push_str(&format!(
            "; line {line} waits for the next run, because no newline ends it yet"
        ));
    }
    if let Some((line, oddity)) = batches.odd_line() {
        remark(&format!(
            "line {line} {oddity}, which is a part of its record now; `dos2unix` removes it from a \
             file"
        ));
    }
    let json = json!({
        "stream": name.as_str(),
        "records": records,
        "bytes": len,
        "skipped": skipped,
        "unfinished_line": unfinished,
        "first_offset": first_offset,
        "next_offset": next_offset,
        "elapsed_ms": u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
        "records_per_second": u64::try_from(rate).unwrap_or(u64::MAX),
    });
    output.say(&text, &json)
}

/// What is known to be written.
#[derive(Debug, Default)]
struct Done {
    records: u64,
    /// Of encoded records.
    bytes: u64,
    first_offset: Option<u64>,
    next_offset: Option<u64>,
}

/// Why an append ended before its input did.
enum Stopped {
    /// The input has a bad line, cannot be read, or was cut short by Ctrl-C.
    Input(anyhow::Error),
    /// The Writer has not taken a batch, as far as it is known.
    Refused(anyhow::Error),
}

/// Sends batches while there are any, and takes answers.
async fn append_all(
    batches: &mut Batches,
    mut door: Door,
    name: &StreamName,
    done: &mut Done,
    progress: &Progress,
    remedy: Remedy,
) -> Result<(), Stopped> {
    let (start, interrupt) = (Instant::now(), Interrupt::listen().map_err(Stopped::Input)?);
    let mut waiting: VecDeque<(Batch, Pending)> = VecDeque::new();
    // Waits for a place in the session.
    let mut next: Option<Batch> = None;
    let mut is_interrupted = false;
    let mut tell_at = None;
    // What is read before a line that is no record is still appended, and answered.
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
            answer = first(&mut waiting), if !waiting.is_empty() => {
                let appended =
                    answer.map_err(|refusal| Stopped::Refused(refused(&door, name, remedy, &refusal)))?;
                let Some((batch, _)) = waiting.pop_front() else { continue };
                done.add(&batch, &appended);
                progress.add(batch.input_bytes);
            }
            () = interrupt.asked(), if !is_interrupted => {
                is_interrupted = true;
                tell_at = Some(Instant::now() + PATIENCE);
                if next.take().is_some() || input_end.is_none() {
                    input_end = Some(Err(Stopped::Input(Interrupted.into())));
                }
            }
            () = sleep_until(tell_at.unwrap_or(start)), if tell_at.is_some() => {
                tell_at = None;
                let records = waiting.iter().map(|(batch, _)| u64::from(batch.records.count())).sum();
                remark(&format!(
                    "waiting for the answer to {}; Ctrl-C again ends at once",
                    counted(records, "record")
                ));
            }
            pending = send(&mut door, next.as_ref()) => {
                waiting.extend(next.take().map(|batch| (batch, pending)));
            }
            batch = batches.next(), if next.is_none() && input_end.is_none() => match batch {
                Ok(Some(batch)) => next = Some(batch),
                Ok(None) => input_end = Some(Ok(())),
                Err(error) => input_end = Some(Err(Stopped::Input(error))),
            }
        }
    }
}

/// Sends a batch on its way once there is a place for it.
async fn send(door: &mut Door, batch: Option<&Batch>) -> Pending {
    match batch {
        Some(batch) => door.append(&batch.records).await,
        None => std::future::pending().await,
    }
}

/// The answer to the append that waits longest.
async fn first(waiting: &mut VecDeque<(Batch, Pending)>) -> append::Answer {
    match waiting.front_mut() {
        Some((_, pending)) => pending.await,
        None => std::future::pending().await,
    }
}

impl Done {
    fn add(&mut self, batch: &Batch, appended: &pb::Appended) {
        self.records += u64::from(batch.records.count());
        self.bytes += u64::try_from(batch.records.bytes().len()).unwrap_or(0);
        self.first_offset = self.first_offset.or(appended.first_offset);
        self.next_offset = appended.next_offset.or(self.next_offset);
    }
}

fn refused(door: &Door, name: &StreamName, remedy: Remedy, refusal: &pb::Refusal) -> anyhow::Error {
    let error = explain_refusal(name, remedy, refusal);
    match (refusal.effect(), door) {
        (Effect::Unknown, Door::Once { .. }) => anyhow!(
            "{error:#}: `pyramid stream tail` shows it. The same command would append all of it again; \
             with --producer from the first time on it can be repeated"
        ),
        (Effect::Unknown, Door::ExactlyOnce(_)) => {
            anyhow!(
                "{error:#}: the same command goes on where this one was, and writes nothing twice"
            )
        }
        _ => error,
    }
}

/// How records get in.
enum Door {
    Once { session: AppendSession, stream: StreamName, stream_id: u64 },
    ExactlyOnce(Producer),
}

impl Door {
    /// With what this producer has written already of this input.
    async fn open(
        client: &Client,
        name: &StreamName,
        producer: Option<&str>,
        remedy: Remedy,
    ) -> anyhow::Result<(Self, Written)> {
        let options =
            append::Options { in_flight_bytes_max: IN_FLIGHT_BYTES, ..append::Options::default() };
        let Some(producer) = producer else {
            let stream_id = existing(client, name, remedy).await?.stream_id;
            let session = AppendSession::new(client.clone(), options);
            let once = Self::Once { session, stream: name.clone(), stream_id };
            return Ok((once, Written::default()));
        };
        let producer = Producer::open(client, name.clone(), producer, Resume::New, options).await;
        let producer = producer.map_err(|error| explain(name, remedy, error))?;
        let written =
            Written { records: producer.next_sequence(), crc32c: producer.written_crc32c() };
        Ok((Self::ExactlyOnce(producer), written))
    }

    /// Waits for a place.
    async fn append(&mut self, records: &Records) -> Pending {
        match self {
            Self::ExactlyOnce(producer) => producer.append(records).await,
            Self::Once { session, stream, stream_id } => {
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

/// For a file or a pipe; what a person types needs none.
fn progress(file: Option<&PathBuf>, is_standard_input: bool) -> Progress {
    if let Some(file) = file {
        let progress = Progress::bytes();
        progress.bytes_total(std::fs::metadata(file).map_or(0, |metadata| metadata.len()));
        progress
    } else if is_standard_input && !std::io::stdin().is_terminal() {
        Progress::bytes()
    } else {
        Progress::hidden()
    }
}

/// What one append holds at most, so that a retry repeats little.
const BATCH_RECORDS_MAX: usize = 1000;
/// Unit: bytes of encoded records. A larger record is sent alone.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// How long a batch waits for more lines before it is sent as it is.
const LINGER: Duration = Duration::from_millis(5);

/// Records of one append.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) records: Records,
    /// What they and those left out before them were in the input, ends of lines included.
    pub(super) input_bytes: u64,
}

/// What a producer has written of an input before.
#[derive(Debug, Default)]
pub(super) struct Written {
    pub(super) records: u64,
    /// CRC-32C over them, encoded, one behind the other. `None` if nobody knows it.
    pub(super) crc32c: Option<u32>,
}

/// Cuts an input into batches.
pub(super) struct Batches {
    input: Input,
    headers: Headers,
    /// Left out at the front of the input.
    written: Written,
    skipped: u64,
    /// CRC-32C over those.
    skipped_crc32c: u32,
    /// The first line with an [oddity](Line::oddity), and what that is.
    odd_line: Option<(u64, &'static str)>,
    /// Lines that are not in a batch yet.
    lines: VecDeque<Line>,
    open: Vec<pb::Record>,
    /// Unit: bytes of encoded records.
    open_bytes: usize,
    open_input_bytes: u64,
    /// When the open batch is sent, whatever it holds.
    due: Option<Instant>,
    /// The input has ended, and how.
    end: Option<anyhow::Result<()>>,
}

impl Batches {
    /// Of lines that fit into a record with these headers.
    pub(super) fn new(input: Input, headers: Headers, written: Written) -> Self {
        Self {
            input,
            headers,
            written,
            skipped: 0,
            skipped_crc32c: 0,
            odd_line: None,
            lines: VecDeque::new(),
            open: Vec::new(),
            open_bytes: 0,
            open_input_bytes: 0,
            due: None,
            end: None,
        }
    }

    /// How many records of the input were left out.
    pub(super) fn skipped(&self) -> u64 {
        self.skipped
    }

    /// The number of the first line that became a record with an oddity, and what that is.
    pub(super) fn odd_line(&self) -> Option<(u64, &'static str)> {
        self.odd_line
    }

    /// As [`Input::unfinished`].
    pub(super) fn unfinished_line(&self) -> Option<u64> {
        self.input.unfinished()
    }

    /// The next batch: full, or what has come within [`LINGER`]. `None` at the end.
    ///
    /// # Errors
    ///
    /// A line is no record, the input cannot be read, or it is not the one that was written before.
    /// All before it was handed out.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop at any time.
    pub(super) async fn next(&mut self) -> anyhow::Result<Option<Batch>> {
        loop {
            while let Some(line) = self.lines.pop_front() {
                if let Some(full) = self.take(&line) {
                    return full.map(Some);
                }
            }
            if self.end.is_some() {
                if self.open.is_empty() {
                    return self.end.take().unwrap_or(Ok(())).map(|()| None);
                }
                return self.cut().map(Some);
            }
            let lines = match self.due {
                Some(due) => timeout_at(due, self.input.next()).await,
                None => Ok(self.input.next().await),
            };
            match lines {
                Ok(Some(Ok(lines))) => self.lines.extend(lines),
                Ok(Some(Err(error))) => self.end = Some(Err(error)),
                Ok(None) => self.end = Some(self.check_end()),
                Err(_elapsed) => return self.cut().map(Some),
            }
        }
    }

    /// Puts the line into the open batch. Returns the batch before it if that is full.
    fn take(&mut self, line: &Line) -> Option<anyhow::Result<Batch>> {
        let input_bytes = u64::try_from(line.value.len()).unwrap_or(0) + 1;
        if self.skipped < self.written.records {
            self.open_input_bytes += input_bytes;
            return self.skip(line).err().map(Err);
        }
        if self.odd_line.is_none() {
            self.odd_line = line.oddity().map(|oddity| (line.number, oddity));
        }
        let record = self.headers.record(line.value.clone());
        let len = record.encoded_len();
        // With its tag and its length before it.
        let len = 1 + length_delimiter_len(len) + len;
        let is_full = self.open.len() >= BATCH_RECORDS_MAX
            || (!self.open.is_empty() && self.open_bytes + len > BATCH_BYTES_MAX);
        let full = is_full.then(|| self.cut());
        if self.open.is_empty() {
            self.due = Some(Instant::now() + LINGER);
        }
        self.open.push(record);
        self.open_bytes += len;
        self.open_input_bytes += input_bytes;
        full
    }

    /// All that was written before must have been there.
    fn check_end(&self) -> anyhow::Result<()> {
        let (skipped, written) = (self.skipped, self.written.records);
        ensure!(
            skipped == written,
            "this producer has already written {}, but the input has only {skipped}; another input \
             needs another producer",
            counted(written, "record")
        );
        Ok(())
    }

    /// Leaves a line out. With the last one it shows whether all of them are what was written.
    fn skip(&mut self, line: &Line) -> anyhow::Result<()> {
        let record = Records::encode(&[self.headers.record(line.value.clone())])?;
        let len = u32::try_from(record.bytes().len())?;
        self.skipped_crc32c = checksum::combine(self.skipped_crc32c, record.crc32c(), len);
        self.skipped += 1;
        let Written { records, crc32c } = self.written;
        let is_other = crc32c.is_some_and(|written| written != self.skipped_crc32c);
        ensure!(
            self.skipped < records || !is_other,
            "this producer has already written {}, and this input begins with others; another input, \
             or other headers, need another producer",
            counted(records, "record")
        );
        Ok(())
    }

    fn cut(&mut self) -> anyhow::Result<Batch> {
        self.due = None;
        self.open_bytes = 0;
        let input_bytes = mem::take(&mut self.open_input_bytes);
        let records = Records::encode(&mem::take(&mut self.open))?;
        Ok(Batch { records, input_bytes })
    }
}

/// Headers that a record may have.
#[derive(Clone, Debug, Default)]
pub(super) struct Headers(Vec<pb::Header>);

impl Headers {
    /// # Errors
    ///
    /// They are too many, or too long together.
    pub(super) fn check(headers: Vec<(String, String)>) -> anyhow::Result<Self> {
        let headers = headers.into_iter();
        let headers = headers.map(|(name, value)| pb::Header { name, value: value.into() });
        let headers = Self(headers.collect());
        Records::encode(&[headers.record(Vec::new().into())]).context("--header")?;
        Ok(headers)
    }

    /// A record with this value.
    pub(super) fn record(&self, value: bytes::Bytes) -> pb::Record {
        pb::Record { value, headers: self.0.clone() }
    }

    /// The longest value that fits. Unit: bytes.
    pub(super) fn value_len_max(&self) -> usize {
        let room = RECORD_BYTES_MAX.saturating_sub(self.record(Vec::new().into()).encoded_len());
        // Before a value stand its tag and its length, which is the shorter the shorter the value.
        let fits = |length: usize| {
            let value = room.saturating_sub(1 + length);
            (length_delimiter_len(value) <= length).then_some(value)
        };
        (1..=length_delimiter_len(RECORD_BYTES_MAX)).find_map(fits).unwrap_or(0)
    }
}

/// `NAME=VALUE`.
pub(super) fn parse_header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("give NAME=VALUE")?;
    let header = (name.to_owned(), value.to_owned());
    let record = pb::Record {
        value: Vec::new().into(),
        headers: vec![pb::Header { name: name.to_owned(), value: value.to_owned().into() }],
    };
    match Records::encode(&[record]) {
        Ok(_) => Ok(header),
        Err(records::Error::HeaderName { .. }) if name.is_empty() => {
            Err("the name before the = is empty; give NAME=VALUE".to_owned())
        }
        Err(records::Error::HeaderName { .. }) => {
            Err(format!("the name {name:?} is reserved; give another one"))
        }
        Err(_) => Err(format!("the header {name:?} is too long")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn cut(lines: Vec<String>, records: u64) -> (Vec<Batch>, anyhow::Result<()>) {
        let headers = Headers::default();
        let len_max = headers.value_len_max();
        let check = Check { json: false, len_max, needs_end: false };
        let input = Input::open(Source::Lines(lines), check).await.unwrap();
        let mut batches = Batches::new(input, headers, Written { records, crc32c: None });
        let mut all = Vec::new();
        loop {
            match batches.next().await {
                Ok(Some(batch)) => all.push(batch),
                Ok(None) => return (all, Ok(())),
                Err(error) => return (all, Err(error)),
            }
        }
    }

    fn counts(batches: &[Batch]) -> Vec<u32> {
        batches.iter().map(|batch| batch.records.count()).collect()
    }

    #[tokio::test]
    async fn a_batch_has_at_most_1000_records() {
        let (batches, end) = cut(vec!["x".to_owned(); 2001], 0).await;
        end.unwrap();
        assert_eq!(counts(&batches), [1000, 1000, 1]);
        assert_eq!(batches.iter().map(|batch| batch.input_bytes).sum::<u64>(), 2 * 2001);
    }

    #[tokio::test]
    async fn a_batch_is_cut_by_bytes_and_a_large_record_goes_alone() {
        let third = "x".repeat(100 << 10);
        let large = "x".repeat(300 << 10);
        let lines = vec![third.clone(), third.clone(), third.clone(), large, third];
        let (batches, end) = cut(lines, 0).await;
        end.unwrap();
        assert_eq!(counts(&batches), [2, 1, 1, 1]);
    }

    #[tokio::test]
    async fn records_at_the_front_are_left_out() {
        for (skip, expected) in [(0, vec![3]), (2, vec![1]), (3, vec![]), (4, vec![])] {
            let (batches, end) = cut(vec!["x".to_owned(); 3], skip).await;
            assert_eq!((counts(&batches), end.is_ok()), (expected, skip < 4), "{skip}");
        }
    }

    #[test]
    fn a_header_is_refused_by_its_name() {
        assert_eq!(parse_header("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert_eq!(parse_header("a="), Ok(("a".to_owned(), String::new())));
        assert!(parse_header("=x").unwrap_err().contains("is empty"));
        assert!(parse_header("pyramid.x=1").unwrap_err().contains("\"pyramid.x\" is reserved"));
        assert!(parse_header(&format!("a={}", "x".repeat(40_000))).unwrap_err().contains("\"a\""));
        parse_header("a").unwrap_err();
    }

    #[test]
    fn the_longest_value_fits_and_one_byte_more_does_not() {
        let long = || ("long".to_owned(), "x".repeat(32_000));
        for headers in [vec![], vec![("a".to_owned(), "b".to_owned())], vec![long()]] {
            let headers = Headers::check(headers).unwrap();
            let len = headers.value_len_max();
            let encode = |len| Records::encode(&[headers.record(vec![b'x'; len].into())]);
            encode(len).unwrap();
            encode(len + 1).unwrap_err();
        }
        Headers::check(vec![long(), long()]).unwrap_err();
    }
}
