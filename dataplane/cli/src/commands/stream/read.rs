//! Implements `pyramid stream read` and `tail`.

use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use pyramid_client::read::{Options, Start};
use pyramid_protocol::{Offset, StreamName, key};
use pyramid_runtime::{Clock, SystemClock, past_time};
use tokio::time::timeout;

use super::scan::Scanner;
use crate::backend::BackendArgs;
use crate::connection::{ChunkArgs, get_stream};
use crate::exit::UsageError;
use crate::output::{Output, OutputClosed, parse_time};
use crate::records::offset::OffsetArg;
use crate::records::selection::{HeaderFilter, RecordFilter, Selection};
use crate::signals::{InterruptedError, ShutdownSignal};

/// How long `--follow` continues after `--until`, for appends that are still in flight and for a
/// Writer whose clock is behind.
const END_TIME_GRACE: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream read orders                   # Print all records, one per line
  pyramid stream read orders --from 1000 --to 1010
  pyramid stream read orders --since 2026-11-24T18:30:00Z --output json
  pyramid stream read orders --since 15m --until 5m
  pyramid stream read orders --header source=shop --limit 10
  pyramid stream read orders --key ann --last 5

On a terminal, control characters are escaped. A pipe or a file gets the exact bytes.
Keys and headers are printed with --output json. To copy a stream, use `pyramid export`.")]
pub(super) struct ReadArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Start at this offset or position, such as the `next` of a record in JSON. With a position,
    /// the read fails if the stream was recreated or has lost records before it. Default: the
    /// oldest record.
    #[arg(long = "from", value_name = "OFFSET", allow_negative_numbers = true,
        conflicts_with_all = ["from_time", "last"])]
    from_offset: Option<OffsetArg>,

    /// Start at the first record appended at or after this time. Accepts an age such as 15m, 1h30m
    /// or 2d, an RFC 3339 timestamp, or milliseconds since the Unix epoch.
    #[arg(long = "since", value_name = "TIME", value_parser = parse_time,
        allow_hyphen_values = true, conflicts_with = "last")]
    from_time: Option<u64>,

    /// Start with the last N matching records before the end.
    #[arg(long, value_name = "N")]
    last: Option<u64>,

    /// Stop after this many matching records.
    #[arg(long = "limit", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_records: Option<u64>,

    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream tail orders                   # Print the last 10 records
  pyramid stream tail orders --last 1 -f       # Print the last record, then follow
  pyramid stream tail orders --header source   # Print the last 10 records that have this header")]
pub(super) struct TailArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Number of matching records to print.
    #[arg(long, value_name = "N", default_value_t = 10)]
    last: u64,

    #[command(flatten)]
    common: CommonArgs,
}

/// The flags that `read` and `tail` share.
#[derive(Debug, clap::Args)]
#[group(skip)]
struct CommonArgs {
    /// Stop before this offset or position (exclusive).
    #[arg(long = "to", value_name = "OFFSET", allow_negative_numbers = true)]
    to_offset: Option<OffsetArg>,

    /// Stop before the first record appended at or after this time (exclusive). Accepts an age such
    /// as 5m, an RFC 3339 timestamp, or milliseconds since the Unix epoch. With --follow, it may be
    /// in the future, such as +5m.
    #[arg(long = "until", value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    to_time: Option<u64>,

    /// Print only records that have exactly this key, which is percent-encoded. An empty one selects
    /// records without a key.
    #[arg(long, value_name = "KEY", value_parser = key::parse)]
    key: Option<Bytes>,

    /// Print only records that have this header, with exactly this value if one is given. If the
    /// flag is repeated, all must match.
    #[arg(long = "header", value_name = "NAME[=VALUE]")]
    headers: Vec<HeaderFilter>,

    /// Keep printing new records as they are appended, until the end that is given or Ctrl-C.
    #[arg(short, long)]
    follow: bool,

    #[command(flatten)]
    chunks: ChunkArgs,
}

pub(super) async fn tail(
    args: TailArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let TailArgs { name, last, common } = args;
    let last = Some(last);
    let args = ReadArgs {
        name,
        from_offset: None,
        from_time: None,
        last,
        max_records: None,
        common,
    };
    read(args, backend, output).await
}

pub(super) async fn read(
    args: ReadArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    check_usage(&args, &backend)?;
    let ReadArgs {
        name,
        from_offset,
        from_time,
        last,
        max_records,
        common,
    } = args;
    let CommonArgs {
        to_offset,
        to_time,
        key,
        headers,
        follow,
        chunks,
    } = common;
    let (target, name) = backend.resolve_stream(name).await?;
    let client = target.client().await?;
    if let Some(end @ OffsetArg::Position(_)) = to_offset {
        let info = get_stream(&client, &name, target.access()).await?;
        end.in_epoch(&client, &name, info.epoch, 0)
            .await
            .resolve(info.stream_id, info.epoch)?;
    }
    let wall_ms = SystemClock.wall_ms();
    let log_ms = if from_time.max(to_time) > Some(wall_ms) {
        get_stream(&client, &name, target.access())
            .await?
            .last_time_ms
    } else {
        0
    };
    for (flag, time) in [("--since", from_time), ("--until", to_time)] {
        if let Some(time_ms) = time.filter(|_| !follow) {
            past_time::check(time_ms, wall_ms, log_ms)
                .map_err(|error| UsageError(format!("{flag}: {error}")))?;
        }
    }
    // The Writer refuses a future time, so the read starts now, and the selection waits for it.
    let start_at = |time_ms: u64| Start::TimeMs(time_ms.min(wall_ms.max(log_ms).saturating_add(1)));
    let options = match (from_offset, from_time) {
        (Some(OffsetArg::Position(position)), _) => Options::from_position(name, position),
        (Some(OffsetArg::Offset(offset)), _) => {
            Options::new(name, Start::Offset(Offset::new(offset)))
        }
        (None, Some(time_ms)) => Options::new(name, start_at(time_ms)),
        // A count beyond the stream's length reads all records.
        (None, None) => Options::new(name, Start::LastRecords(last.unwrap_or(u64::MAX))),
    };
    // Fetch chunks directly if possible, so that they do not pass through the Writer.
    let fetcher = Some(target.fetcher(chunks)?);
    let options = Options {
        fetcher,
        follow,
        ..options
    };
    let mut scanner = Scanner::new(client, options, target.access());
    let mut selection = Selection {
        filter: RecordFilter { key, headers },
        start_time_ms: from_time,
        end_time_ms: to_time,
        end_offset: to_offset.map(|end| Offset::new(end.get())),
        records_max: max_records,
        ..Selection::default()
    };
    let interrupt = ShutdownSignal::listen()?;
    let closed = output.wait_until_closed();
    if let Some(count) = last.filter(|_| selection.has_filter_or_end()) {
        let end = to_time.map_or(Start::LastRecords(0), start_at);
        tokio::select! {
            biased;
            () = interrupt.wait() => return Err(InterruptedError.into()),
            found = scanner.seek_last(count, end, &mut selection) => found?,
        }
    }
    tokio::select! {
        biased;
        () = interrupt.wait() => {}
        // Otherwise a closed pipe is only noticed at the next match, which may never come.
        () = closed => return Err(OutputClosed.into()),
        printed = print_selection(&mut scanner, &mut selection, output) => return printed,
    }
    if follow {
        return Ok(());
    }
    Err(
        match scanner
            .next_offset()
            .filter(|_| selection.records_to_skip == 0)
        {
            Some(next) => anyhow!("resume with --from {next}").context(InterruptedError),
            None => InterruptedError.into(),
        },
    )
}

fn check_usage(args: &ReadArgs, backend: &BackendArgs) -> Result<(), UsageError> {
    if let Some(count) = backend.numeric_short_namespace() {
        return Err(UsageError(format!(
            "-n is the namespace, as in kubectl; use --last {count} for the last records, or \
             --namespace for a namespace whose name is a number"
        )));
    }
    let is_reversed = |start: Option<u64>, end| start.zip(end).is_some_and(|(a, b)| a > b);
    if is_reversed(
        args.from_offset.map(OffsetArg::get),
        args.common.to_offset.map(OffsetArg::get),
    ) {
        return Err(UsageError("--from is after --to; swap them".to_owned()));
    }
    if is_reversed(args.from_time, args.common.to_time) {
        return Err(UsageError(
            "--since is after --until; an age counts back from now, as in --since 15m \
             --until 5m"
                .to_owned(),
        ));
    }
    Ok(())
}

async fn print_selection(
    scanner: &mut Scanner,
    selection: &mut Selection,
    output: &mut Output,
) -> anyhow::Result<()> {
    if let Some(end_ms) = selection.end_time_ms.filter(|_| scanner.is_following()) {
        // An idle stream has no later record that would end the read.
        let now = Duration::from_millis(SystemClock.wall_ms());
        let time_left = (Duration::from_millis(end_ms) + END_TIME_GRACE).saturating_sub(now);
        if let Ok(printed) = timeout(time_left, scanner.scan(selection, Some(output))).await {
            return printed;
        }
        // The reader may be behind, so the rest of the stream is still read.
        scanner.stop_following();
    }
    scanner.scan(selection, Some(output)).await
}
