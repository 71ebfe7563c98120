//! `pyramid export`: prints one stream from the object store, as a recovery would restore it.

use std::path::PathBuf;

use pyramid_protocol::Batch;
use pyramid_writer::recover::{Error, Loss, Options};

use crate::bucket::{Bucket, BucketArgs, explain_error, parse_until, with_progress};
use crate::dev_dir::DATA_DIR;
use crate::export_file::{ExportPrinter, LOST_CURSORS};
use crate::output::{Output, format_time, print_notice};
use crate::signals::{InterruptedError, ShutdownSignal};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid export orders --until 15m > orders.jsonl  # Undo a mistake
  pyramid export orders > orders.jsonl

Prints the records and cursors as JSON lines, like `pyramid stream export`, but from the object
store, also if they were trimmed or their stream was removed after --until. It only reads, so it is
safe while the Writer is running. `pyramid stream append --import` restores them in another stream.

Exit codes:
  0   Success
  1   The export failed
  2   Invalid usage
  3   Objects that the export needs are damaged or missing
  74  The object store could not be read")]
pub(crate) struct Args {
    /// The name of the stream. For a Writer on Kubernetes, it is NAMESPACE/NAME.
    #[arg(value_name = "STREAM")]
    stream: String,

    /// Print the stream as it was at or before this time within the recovery window: RFC 3339, or an
    /// age such as 15m. Default: the newest complete point.
    #[arg(long, value_name = "TIME", value_parser = parse_until, conflicts_with = "from_chunks")]
    until: Option<u64>,

    /// Print the records that are there, although objects are missing. The export names the gaps.
    #[arg(long)]
    allow_loss: bool,

    /// Last resort: ignore the snapshots and the archive, and read only chunks. Unshipped records and
    /// cursors are left out, and records may return that were trimmed or deleted.
    #[arg(long)]
    from_chunks: bool,

    /// Data directory of `pyramid dev`, which has the defaults for the object store and the key file.
    #[arg(long, env = "PYRAMID_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,

    #[command(flatten)]
    bucket: BucketArgs,
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args {
        stream,
        until,
        allow_loss,
        from_chunks,
        data_dir,
        bucket,
    } = args;
    let bucket = bucket
        .with_recorded_flags(&data_dir)?
        .open(&data_dir)
        .await?;
    // An export fences nothing, so it needs no `cluster.json`.
    let options = Options {
        allow_loss,
        from_chunks,
        until_ms: until,
        take_over: true,
        ..Options::default()
    };
    export(&bucket, options, &stream, output).await
}

/// Prints the export on standard output, and where it ends on standard error.
async fn export(
    bucket: &Bucket,
    options: Options,
    name: &str,
    output: &mut Output,
) -> anyhow::Result<()> {
    let recovery =
        with_progress(|progress| bucket.plan_stream(options, Some(name), progress)).await?;
    let report = recovery.report();
    let found = report.streams.iter().find(|stream| stream.name == name);
    let Some(found) = found else {
        // A loss may be the reason why the stream is unknown, and `Recovery::export` reports that.
        let exported = Box::pin(recovery.export(name, |_: &Batch| Ok::<(), Error>(()))).await;
        exported.map_err(explain_error)?;
        anyhow::bail!("stream {name} does not exist");
    };
    let first = found.first_offset;
    let next = found.next_offset;
    let mut printer = ExportPrinter::start(name, first..next, output)?;
    let interrupt = ShutdownSignal::listen()?;
    tokio::select! {
        biased;
        () = interrupt.wait() => return Err(InterruptedError.into()),
        exported = Box::pin(recovery.export(name, |batch: &Batch| printer.batch(batch))) => {
            exported.map_err(|it| it.downcast::<Error>().map_or_else(|other| other, explain_error))?;
        }
    }
    for loss in report.losses.iter().chain(&report.tail) {
        let is_gap = matches!(loss, Loss::MissingRecords { .. });
        if !is_gap && loss.stream().is_none_or(|stream| stream == name) {
            printer.warning(loss.to_string())?;
        }
    }
    if options.from_chunks {
        printer
            .warning("the export is from chunks, so it lacks any unshipped records".to_owned())?;
    }
    if let Some(stream) = recovery.state().stream(found.stream_id) {
        if stream.cursors.has_lost() {
            printer.warning(LOST_CURSORS.to_owned())?;
        }
        for (name, cursor) in stream.cursors.after("") {
            printer.cursor(name.to_owned(), cursor.value.clone())?;
        }
    }
    printer.finish()?;
    print_notice(&format!(
        "exported offsets {first} to {next} (exclusive) of {name}, as of {}",
        format_time(report.time_ms)
    ));
    Ok(())
}
