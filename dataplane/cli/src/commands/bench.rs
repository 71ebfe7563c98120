//! `pyramid bench`: benchmarks a Writer on a temporary stream, or the machine it runs on.

mod harness;
mod machine;
mod push;

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Subcommand;
use futures::{StreamExt, TryStreamExt};
use pyramid_client::read::{BatchOrigin, Options, ReadEvent, Start};
use pyramid_client::{Client, Reader};
use pyramid_protocol::limits::APPEND_RECORDS_MAX;
use pyramid_protocol::{Offset, StreamName};
use pyramid_runtime::{millis, size};
use pyramid_storage::Fetcher;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::harness::{
    AppendStats, BenchResult, CONCURRENT_CALLS, LatencySummary, StopCondition, TempStream,
    Throughput, Workload,
};
use crate::commands::stream::control::seal_stream;
use crate::connection::{self, AccessMethod, ChunkArgs, WriterTarget};
use crate::output::{Output, ProgressIndicator, pluralize, print_notice};
use crate::signals::{InterruptedError, ShutdownSignal};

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
    Writer(WriterBenchmark),
    /// Measure disk sync latency, loopback latency and chunk encoding speed on this machine.
    Machine(machine::Args),
}

/// The benchmarks that run against a temporary stream.
#[derive(Debug, Subcommand)]
enum WriterBenchmark {
    /// Measure append throughput and latency.
    Append(AppendArgs),
    /// Measure read throughput, first from the Writer and then from the object store.
    Read(ReadArgs),
    /// Measure the latency from append to delivery at a fixed rate.
    Push(push::Args),
}

/// Runs the benchmark and deletes its temporary stream, even after Ctrl-C.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args {
        connection,
        command,
    } = args;
    let command = match command {
        Command::Writer(command) => command,
        Command::Machine(args) => {
            let BenchResult { text, json } = machine::run(&args)?;
            return output.print_all(text.lines(), [json]);
        }
    };
    let connection = connection.require_writer(
        "all traffic goes through the API server, which a benchmark would overload",
    )?;
    ensure!(
        connection.pusher().is_none(),
        "a benchmark cannot run through a pusher, because it creates its own stream; select a \
         Writer with --writer or --data-dir"
    );
    let target = connection.target()?;
    let interrupt = ShutdownSignal::listen()?;
    let seal_manually = matches!(command, WriterBenchmark::Read(_));
    let mut temp = TempStream::create(&target, seal_manually).await?;
    let result = tokio::select! {
        biased;
        () = interrupt.wait() => Err(InterruptedError.into()),
        result = measure(command, &target, &mut temp) => result,
    };
    let removed = temp.remove().await;
    if let (Err(_), Err(error)) = (&result, &removed) {
        print_notice(&format!("{error:#}"));
    }
    let BenchResult { text, json } = result?;
    let printed = output.print_all(text.lines(), [json]);
    removed?;
    printed
}

async fn measure(
    command: WriterBenchmark,
    target: &WriterTarget,
    temp: &mut TempStream,
) -> anyhow::Result<BenchResult> {
    match command {
        WriterBenchmark::Append(args) => run_append(args, target, temp).await,
        WriterBenchmark::Read(args) => run_read(args, target, temp).await,
        WriterBenchmark::Push(args) => push::run(args, target, temp).await,
    }
}

/// The largest value that fits into a record, after its tag and length prefix.
const RECORD_BYTES_MAX: u64 = (1 << 20) - 4;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid bench append --seconds 2             # 100 records of 1 KiB per append
  pyramid bench append --records 1 --in-flight 1 --seconds 2
                                               # Latency of sequential appends
  pyramid bench append --clients 16 --in-flight 64 --seconds 2 --output json
  pyramid bench append --seconds 2 --streams 10 --rate 100
  pyramid bench append --seconds 2 --shipped   # Throughput that the object store sustains

Latency is the time from sending an append to its acknowledgement, including the sync to disk. A
pause of more than 100 ms between two acknowledgements is reported separately. The usual causes are
the loss of a leader, and an overloaded Writer: like any client, the benchmark retries refused
appends, and counts as refused only those that fail in the end.")]
struct AppendArgs {
    /// Number of concurrent producers, each with its own session.
    #[arg(long = "clients", default_value_t = 1, value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=1024))]
    producers: u32,

    /// Number of streams. The appends go to them in turn.
    #[arg(long, default_value_t = 1, value_name = "N", conflicts_with = "idempotent",
        value_parser = clap::value_parser!(u16).range(1..))]
    streams: u16,

    /// Appends per second across all producers. Default: as many as the Writer accepts.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,

    /// Number of records per append.
    #[arg(long, default_value_t = 100, value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..=i64::from(APPEND_RECORDS_MAX)))]
    records: u16,

    /// Size of each record value in bytes. The values are generated orders in JSON.
    #[arg(long, default_value_t = 1024, value_name = "SIZE",
        value_parser = size::within(1..=RECORD_BYTES_MAX))]
    record_bytes: u64,

    /// Maximum number of unacknowledged appends per producer.
    #[arg(long, default_value_t = 16, value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..))]
    in_flight: u16,

    /// Duration of the benchmark in seconds.
    #[arg(long, default_value_t = 10, value_name = "N", conflicts_with = "appends",
        value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,

    /// Stop after this many appends instead of after a fixed duration.
    #[arg(long, hide = true, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    appends: Option<u64>,

    /// Include the time it takes to upload all records to the object store.
    #[arg(long)]
    shipped: bool,

    /// Append with producer ids. Appends that are in flight when the leader fails are then retried
    /// without duplicates, instead of failing with an unknown outcome.
    #[arg(long)]
    idempotent: bool,
}

/// The report omits pauses between acknowledgements that are shorter than this.
const REPORTED_PAUSE_MIN: Duration = Duration::from_millis(100);

async fn run_append(
    args: AppendArgs,
    target: &WriterTarget,
    temp: &mut TempStream,
) -> anyhow::Result<BenchResult> {
    let AppendArgs {
        producers,
        records,
        record_bytes,
        in_flight,
        seconds,
        appends,
        ..
    } = args;
    let streams = temp.multiply(args.streams.into()).await?;
    let (end, progress) = match appends {
        Some(appends) => (
            StopCondition::Appends(appends),
            ProgressIndicator::records(appends.saturating_mul(records.into())),
        ),
        None => {
            let time = Duration::from_secs(seconds.into());
            (
                StopCondition::After(time),
                ProgressIndicator::records_for(time),
            )
        }
    };
    let load = Workload {
        producers,
        records_per_append: records.into(),
        record_bytes: usize::try_from(record_bytes)?,
        in_flight: in_flight.into(),
        is_idempotent: args.idempotent,
        rate: args.rate,
        end,
    };
    let client = target.client().await?;
    let start = Instant::now();
    let mut appended = load.run(&client, &streams, &progress).await?;
    drop(progress);
    let written = u64::try_from(appended.latencies.len())?;
    let missed_rate = args
        .rate
        .and_then(|rate| format_missed_rate(rate, written, appended.elapsed));
    if args.shipped {
        // All streams are sealed before the first wait, so that their uploads overlap.
        for wait in [false, true] {
            let seal = |stream| seal_stream(&client, stream, target.access(), wait);
            let seals: Vec<_> = streams.iter().map(seal).collect();
            let sealed = futures::stream::iter(seals).buffer_unordered(CONCURRENT_CALLS);
            sealed.try_collect::<Vec<u64>>().await?;
        }
        appended.elapsed = start.elapsed();
    }

    let rate = Throughput::new(
        written * u64::from(records),
        load.record_bytes,
        appended.elapsed,
    );
    let latency = LatencySummary::from_samples(std::mem::take(&mut appended.latencies));
    let mut text = format!("{}: {rate}", pluralize(written, "append"));
    if args.shipped {
        text.push_str(", including the upload to the object store");
    }
    if let Some(latency) = latency {
        text.push_str(&format!("\nlatency: {latency}"));
    }
    text.extend(missed_rate);
    text.push_str(&format_disruptions(&appended, args.idempotent));
    let json = json!({
        "producer_count": producers,
        "records_per_append": records,
        "record_bytes": record_bytes,
        "in_flight": in_flight,
        "seconds": appended.elapsed.as_secs_f64(),
        "append_count": written,
        "rate": rate.to_json(),
        "latency_ms": latency.map(LatencySummary::to_json),
        "longest_pause_ms": millis(appended.longest_pause),
        "refusals": appended.refusals,
    });
    Ok(BenchResult { text, json })
}

/// Returns a report line with a leading newline, if less than 90% of the requested rate was reached.
fn format_missed_rate(requested: u32, appends: u64, elapsed: Duration) -> Option<String> {
    let reached = appends as f64 / elapsed.as_secs_f64();
    (reached * 10.0 < f64::from(requested) * 9.0)
        .then(|| format!("\nreached only {reached:.0} of the {requested} appends/s of --rate"))
}

/// Returns the report lines about pauses and refusals, each with a leading newline.
fn format_disruptions(appended: &AppendStats, is_idempotent: bool) -> String {
    let mut text = String::new();
    if appended.longest_pause > REPORTED_PAUSE_MIN {
        let pause_ms = millis(appended.longest_pause);
        text.push_str(&format!(
            "\nlongest pause between acknowledgements: {pause_ms} ms"
        ));
    }
    for (reason, count) in &appended.refusals {
        text.push_str(&format!(
            "\nrefused: {} with {reason}",
            pluralize(*count, "append")
        ));
    }
    if appended.unknown > 0 && !is_idempotent {
        text.push_str(&format!(
            "\n{} of these may have been written; with --idempotent they are retried safely",
            appended.unknown
        ));
    }
    text
}

/// How long the stream is read repeatedly from each source.
const READ_DURATION: Duration = Duration::from_secs(1);
const RECORDS_PER_APPEND: u16 = 100;
/// The largest record size at which [`RECORDS_PER_APPEND`] records fit into one append.
const READ_RECORD_BYTES_MAX: u64 = 16 << 10;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid bench read
  pyramid bench read --record-bytes 100 --output json
  pyramid bench read --clients 4               # Combined throughput of four readers

60 MB of records are first read from the Writer's log. They are then uploaded and read again from
the object store. The second result includes the time to download, verify, decrypt and decompress
the chunks.")]
struct ReadArgs {
    /// Amount of data to append and then read, in MB (1,000,000 bytes).
    #[arg(long, hide = true, default_value_t = 60, value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=60))]
    megabytes: u32,

    /// Size of each record value in bytes.
    #[arg(long, default_value_t = 1024, value_name = "SIZE",
        value_parser = size::within(1..=READ_RECORD_BYTES_MAX))]
    record_bytes: u64,

    /// Number of concurrent readers. Each one reads the whole stream.
    #[arg(long = "clients", default_value_t = 1, value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=1024))]
    readers: u32,

    #[command(flatten)]
    chunks: ChunkArgs,
}

async fn run_read(
    args: ReadArgs,
    target: &WriterTarget,
    temp: &TempStream,
) -> anyhow::Result<BenchResult> {
    let ReadArgs {
        megabytes,
        record_bytes,
        readers,
        chunks,
    } = args;
    let append_bytes = record_bytes * u64::from(RECORDS_PER_APPEND);
    let appends = (u64::from(megabytes) * 1_000_000).div_ceil(append_bytes);
    let records = appends * u64::from(RECORDS_PER_APPEND);
    let load = Workload {
        producers: 1,
        records_per_append: RECORDS_PER_APPEND.into(),
        record_bytes: usize::try_from(record_bytes)?,
        in_flight: 16,
        is_idempotent: false,
        rate: None,
        end: StopCondition::Appends(appends),
    };
    let client = target.client().await?;
    let stream = &temp.stream;
    let fetcher = target.fetcher(chunks)?;
    let appended = load
        .run(
            &client,
            std::slice::from_ref(stream),
            &ProgressIndicator::records(records),
        )
        .await?;
    ensure!(
        appended.refusals.is_empty(),
        "appends were refused: {:?}",
        appended.refusals
    );

    let rate = |(count, elapsed)| Throughput::new(count, load.record_bytes, elapsed);
    let source = |fetcher| ReadTask {
        client: client.clone(),
        stream: stream.clone(),
        fetcher,
        records,
    };
    let live = rate(read_concurrently(readers, source(None)).await?);
    seal_stream(&client, stream, AccessMethod::Direct, true).await?;
    let chunks = read_concurrently(readers, source(Some(fetcher))).await;
    let chunks = rate(chunks.context("read the records from the object store")?);
    let text = format!(
        "{} of {record_bytes} B\nfrom the Writer: {live}\nfrom chunks:     {chunks}",
        pluralize(records, "record")
    );
    let json = json!({
        "record_count": records,
        "record_bytes": record_bytes,
        "reader_count": readers,
        "from_writer": live.to_json(),
        "from_chunks": chunks.to_json(),
    });
    Ok(BenchResult { text, json })
}

#[derive(Clone)]
struct ReadTask {
    client: Client,
    stream: StreamName,
    /// Fetches chunks from the object store. If it is `None`, the Writer sends all records.
    fetcher: Option<Fetcher>,
    records: u64,
}

/// Runs concurrent readers. Returns the total number of records read and the elapsed time.
async fn read_concurrently(readers: u32, source: ReadTask) -> anyhow::Result<(u64, Duration)> {
    let progress = ProgressIndicator::records_for(READ_DURATION);
    let start = Instant::now();
    let mut reading = JoinSet::new();
    for _ in 0..readers {
        reading.spawn(source.clone().read_repeatedly(progress.clone()));
    }
    let mut all = 0;
    while let Some(read) = reading.join_next().await {
        all += read.context("reader task failed")??;
    }
    Ok((all, start.elapsed()))
}

impl ReadTask {
    /// Reads the whole stream repeatedly and returns the number of records read.
    async fn read_repeatedly(self, progress: ProgressIndicator) -> anyhow::Result<u64> {
        let Self {
            client,
            stream,
            fetcher,
            records,
        } = self;
        let start = Instant::now();
        let mut all = 0;
        while start.elapsed() < READ_DURATION {
            let options = Options {
                fetcher: fetcher.clone(),
                ..Options::new(stream.clone(), Start::Offset(Offset::START))
            };
            let mut reader = Reader::new(client.clone(), options);
            let mut read = 0;
            while let Some(item) = reader.next().await {
                let ReadEvent::Batches(batches) = item? else {
                    continue;
                };
                let is_expected = fetcher.is_none() || batches.origin == BatchOrigin::Chunk;
                ensure!(
                    is_expected,
                    "expected chunks, but the Writer sent the records itself; check that this machine \
                     can read from the object store"
                );
                let count = batches
                    .batches
                    .iter()
                    .map(|batch| u64::from(batch.record_count))
                    .sum();
                read += count;
                progress.add(count);
            }
            ensure!(
                read == records,
                "received {read} of {records} records; check the Writer's log"
            );
            all += read;
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_below_90_percent_of_the_request_is_reported() {
        let report = |appends| format_missed_rate(1000, appends, Duration::from_secs(2));
        assert_eq!(report(1800), None);
        assert_eq!(
            report(1798).unwrap(),
            "\nreached only 899 of the 1000 appends/s of --rate"
        );
    }
}
