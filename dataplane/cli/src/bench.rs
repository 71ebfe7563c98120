//! `pyramid bench`: how fast a Writer is, measured on a stream that is made for it and removed again,
//! and how fast its machine.
//!
//! `pyramid bench append`.
//!
//! `pyramid bench read`.

mod harness;
mod machine;
mod push;

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Subcommand;
use futures::StreamExt;
use pyramid_client::read::{Item, Options, Origin, Start};
use pyramid_client::{Client, Reader};
use pyramid_protocol::limits::APPEND_RECORDS_MAX;
use pyramid_protocol::{Offset, StreamName};
use pyramid_storage::Fetcher;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::harness::{End, Latency, Load, Measured, Rate, Scratch};
use crate::connection::{self, ChunkArgs, Remedy, Target};
use crate::output::{Output, Progress, counted, remark};
use crate::signals::{Interrupt, Interrupted};
use crate::stream::control::cut;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    connection: connection::Args,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Writer(OfWriter),
    /// Take what bounds all others: synced writes, loopback, and the making of chunks.
    Machine(machine::Args),
}

/// Measured on a stream of its own.
#[derive(Debug, Subcommand)]
enum OfWriter {
    /// Append as fast as the Writer takes it.
    Append(AppendArgs),
    /// Read a history as fast as it comes: from the Writer, then from chunks.
    Read(ReadArgs),
    /// Append at a steady rate, and take the time until an application has each record.
    Push(push::Args),
}

/// Measures, and removes what it was measured on, also after Ctrl-C.
///
/// # Errors
///
/// The Writer cannot be reached or refuses, or something is left behind.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args { connection, command } = args;
    let command = match command {
        Command::Writer(command) => command,
        Command::Machine(args) => {
            let Measured { text, json } = machine::run(&args)?;
            return output.say(&text, &json);
        }
    };
    let connection = connection.of_a_writer(
        "it would be the API server that is measured, and kept busy: all that the command sends goes \
         through it",
    )?;
    let target = connection.target()?;
    let interrupt = Interrupt::listen()?;
    let is_cut_when_asked = matches!(command, OfWriter::Read(_));
    let mut scratch = Scratch::create(&target, is_cut_when_asked).await?;
    let measured = tokio::select! {
        biased;
        () = interrupt.asked() => Err(Interrupted.into()),
        measured = measure(command, &target, &mut scratch) => measured,
    };
    let removed = scratch.remove().await;
    if let (Err(_), Err(left)) = (&measured, &removed) {
        remark(&format!("{left:#}"));
    }
    let Measured { text, json } = measured?;
    let said = output.say(&text, &json);
    removed?;
    said
}

async fn measure(
    command: OfWriter,
    target: &Target,
    scratch: &mut Scratch,
) -> anyhow::Result<Measured> {
    match command {
        OfWriter::Append(args) => run_append(args, target, scratch).await,
        OfWriter::Read(args) => run_read(args, target, scratch).await,
        OfWriter::Push(args) => push::run(args, target, scratch).await,
    }
}

/// The value of the longest record there may be, which has a tag and a length before it.
const RECORD_BYTES_MAX: i64 = (1 << 20) - 4;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid bench append --seconds 2             1 KiB records, 100 in each append
  pyramid bench append --records 1 --in-flight 1 --appends 500
                                               what one append after the other takes
  pyramid bench append --producers 16 --in-flight 64 --seconds 2 --output json
  pyramid bench append --seconds 2 --shipped   what the object store keeps up with

A latency is the time from the moment when an append may be sent to its answer: then it is flushed.")]
struct AppendArgs {
    /// Producers at once, each with a session of its own.
    #[arg(long, default_value_t = 1, value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=1024))]
    producers: u32,

    /// Records of one append.
    #[arg(long, default_value_t = 100, value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..=i64::from(APPEND_RECORDS_MAX)))]
    records: u16,

    /// Length of a record's value.
    #[arg(long, default_value_t = 1024, value_name = "BYTES",
        value_parser = clap::value_parser!(u32).range(1..=RECORD_BYTES_MAX))]
    record_bytes: u32,

    /// Appends of one producer that are on their way at once.
    #[arg(long, default_value_t = 16, value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..))]
    in_flight: u16,

    /// How long.
    #[arg(long, default_value_t = 10, value_name = "N", conflicts_with = "appends",
        value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,

    /// End after so many appends instead.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    appends: Option<u64>,

    /// Stop the clock when all of it is in the object store.
    #[arg(long)]
    shipped: bool,
}

async fn run_append(
    args: AppendArgs,
    target: &Target,
    scratch: &Scratch,
) -> anyhow::Result<Measured> {
    let AppendArgs { producers, records, record_bytes, in_flight, seconds, appends, shipped } =
        args;
    let (end, progress) = match appends {
        Some(appends) => {
            (End::Appends(appends), Progress::records(appends.saturating_mul(records.into())))
        }
        None => {
            let time = Duration::from_secs(seconds.into());
            (End::After(time), Progress::records_for(time))
        }
    };
    let load = Load {
        producers,
        records_per_append: records.into(),
        record_bytes: usize::try_from(record_bytes)?,
        in_flight: in_flight.into(),
        end,
    };
    let client = target.client().await?;
    let begin = Instant::now();
    let mut appended = load.run(&client, &scratch.stream, &progress).await?;
    drop(progress);
    if shipped {
        cut(&client, &scratch.stream, target.remedy(), true).await?;
        appended.took = begin.elapsed();
    }

    let written = u64::try_from(appended.latencies.len())?;
    let rate = Rate::new(written * u64::from(records), load.record_bytes, appended.took);
    let latency = Latency::of(appended.latencies);
    let mut text = format!("{}: {rate}", counted(written, "append"));
    if let Some(latency) = latency {
        text.push_str(&format!("\nlatency: {latency}"));
    }
    for (reason, count) in &appended.refusals {
        text.push_str(&format!("\nrefused: {} with {reason}", counted(*count, "append")));
    }
    let json = json!({
        "producers": producers,
        "records_per_append": records,
        "record_bytes": record_bytes,
        "in_flight": in_flight,
        "seconds": appended.took.as_secs_f64(),
        "appends": written,
        "rate": rate.to_json(),
        "latency_ms": latency.map(Latency::to_json),
        "refusals": appended.refusals,
    });
    Ok(Measured { text, json })
}

/// Each way is read again and again for so long.
const TIME: Duration = Duration::from_secs(1);
const RECORDS_PER_APPEND: u16 = 100;
/// So that all of them fit into one append.
const READ_RECORD_BYTES_MAX: i64 = 16 << 10;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid bench read
  pyramid bench read --megabytes 10 --record-bytes 100 --output json
  pyramid bench read --megabytes 10 --readers 4  what several readers get together

The history is read from the Writer's log; then it is cut into a chunk, shipped, and read from the
object store: fetched, verified, decrypted and decompressed here.")]
struct ReadArgs {
    /// How much is appended and then read. Unit: 1,000,000 bytes.
    #[arg(long, default_value_t = 60, value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=60))]
    megabytes: u32,

    /// Length of a record's value.
    #[arg(long, default_value_t = 1024, value_name = "BYTES",
        value_parser = clap::value_parser!(u32).range(1..=READ_RECORD_BYTES_MAX))]
    record_bytes: u32,

    /// Readers at once. Each reads all of it.
    #[arg(long, default_value_t = 1, value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=1024))]
    readers: u32,

    #[command(flatten)]
    chunks: ChunkArgs,
}

async fn run_read(args: ReadArgs, target: &Target, scratch: &Scratch) -> anyhow::Result<Measured> {
    let ReadArgs { megabytes, record_bytes, readers, chunks } = args;
    let append_bytes = u64::from(record_bytes) * u64::from(RECORDS_PER_APPEND);
    let appends = (u64::from(megabytes) * 1_000_000).div_ceil(append_bytes);
    let records = appends * u64::from(RECORDS_PER_APPEND);
    let load = Load {
        producers: 1,
        records_per_append: RECORDS_PER_APPEND.into(),
        record_bytes: usize::try_from(record_bytes)?,
        in_flight: 16,
        end: End::Appends(appends),
    };
    let client = target.client().await?;
    let (stream, fetcher) = (&scratch.stream, target.fetcher(chunks)?);
    let appended = load.run(&client, stream, &Progress::records(records)).await?;
    ensure!(appended.refusals.is_empty(), "appends were refused: {:?}", appended.refusals);

    let rate = |(count, took)| Rate::new(count, load.record_bytes, took);
    let source =
        |fetcher| Source { client: client.clone(), stream: stream.clone(), fetcher, records };
    let live = rate(together(readers, source(None)).await?);
    cut(&client, stream, Remedy::Command, true).await?;
    let chunks = together(readers, source(Some(fetcher))).await;
    let chunks = rate(chunks.context("read from the object store")?);
    let text = format!(
        "{} of {record_bytes} B\nfrom the Writer: {live}\nfrom chunks:     {chunks}",
        counted(records, "record")
    );
    let json = json!({
        "records": records,
        "record_bytes": record_bytes,
        "readers": readers,
        "from_writer": live.to_json(),
        "from_chunks": chunks.to_json(),
    });
    Ok(Measured { text, json })
}

/// What is read.
#[derive(Clone)]
struct Source {
    client: Client,
    stream: StreamName,
    /// Chunks are read with it; without one the Writer sends all.
    fetcher: Option<Fetcher>,
    records: u64,
}

/// Several readers at once. Returns how many records came to all of them in what time.
async fn together(readers: u32, source: Source) -> anyhow::Result<(u64, Duration)> {
    let (progress, begin) = (Progress::records_for(TIME), Instant::now());
    let mut reading = JoinSet::new();
    for _ in 0..readers {
        reading.spawn(source.clone().again_and_again(progress.clone()));
    }
    let mut all = 0;
    while let Some(read) = reading.join_next().await {
        all += read.context("a reader has ended")??;
    }
    Ok((all, begin.elapsed()))
}

impl Source {
    /// Reads all of the stream several times. Returns how many records came.
    async fn again_and_again(self, progress: Progress) -> anyhow::Result<u64> {
        let Self { client, stream, fetcher, records } = self;
        let begin = Instant::now();
        let mut all = 0;
        while begin.elapsed() < TIME {
            let options = Options {
                fetcher: fetcher.clone(),
                ..Options::new(stream.clone(), Start::Offset(Offset::START))
            };
            let mut reader = Reader::new(client.clone(), options);
            let mut read = 0;
            while let Some(item) = reader.next().await {
                let Item::Batches(batches) = item? else { continue };
                let is_expected = fetcher.is_none() || batches.origin == Origin::Chunk;
                ensure!(is_expected, "the Writer sent records that are in chunks");
                let count = batches.batches.iter().map(|batch| u64::from(batch.record_count)).sum();
                read += count;
                progress.add(count);
            }
            let why = "the Writer's log may say why";
            ensure!(read == records, "{read} of {records} records came; {why}");
            all += read;
        }
        Ok(all)
    }
}
