//! `pyramid bench append`: measures a Writer with appends to temporary streams.

mod harness;

use std::time::Duration;

use anyhow::ensure;
use clap::Subcommand;
use pyramid_protocol::limits::APPEND_RECORDS_MAX;
use pyramid_runtime::{millis, size};
use serde_json::{Value, json};

use self::harness::{
    AppendStats, LatencySummary, StopCondition, TempStreams, Throughput, Workload,
};
use crate::connection::{self, WriterTarget};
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
    /// Measure append throughput and latency.
    Append(AppendArgs),
}

/// Runs the benchmark and deletes its temporary streams, even after Ctrl-C.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args {
        connection,
        command: Command::Append(args),
    } = args;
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
    let mut temp = TempStreams::create(&target).await?;
    let result = tokio::select! {
        biased;
        () = interrupt.wait() => Err(InterruptedError.into()),
        result = run_append(args, &target, &mut temp) => result,
    };
    let removed = temp.remove().await;
    if let (Err(_), Err(error)) = (&result, &removed) {
        print_notice(&format!("{error:#}"));
    }
    let (text, json) = result?;
    let printed = output.print_all(text.lines(), [json]);
    removed?;
    printed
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

    /// Append with producer ids. Appends that are in flight when the leader fails are then retried
    /// without duplicates, instead of failing with an unknown outcome.
    #[arg(long)]
    idempotent: bool,
}

/// The report omits pauses between acknowledgements that are shorter than this.
const REPORTED_PAUSE_MIN: Duration = Duration::from_millis(100);

/// Runs the benchmark, and returns its result as text and as JSON.
async fn run_append(
    args: AppendArgs,
    target: &WriterTarget,
    temp: &mut TempStreams,
) -> anyhow::Result<(String, Value)> {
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
    let mut appended = load.run(&client, &streams, &progress).await?;
    drop(progress);
    let written = u64::try_from(appended.latencies.len())?;
    let missed_rate = args
        .rate
        .and_then(|rate| format_missed_rate(rate, written, appended.elapsed));
    let rate = Throughput::new(
        written * u64::from(records),
        load.record_bytes,
        appended.elapsed,
    );
    let latency = LatencySummary::from_samples(std::mem::take(&mut appended.latencies));
    let mut text = format!("{}: {rate}", pluralize(written, "append"));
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
    Ok((text, json))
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
