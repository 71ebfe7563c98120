//! `pyramid export`: prints one stream from the object store, as a recovery would restore it.

use std::path::PathBuf;

use pyramid_protocol::{Batch, Offset};
use pyramid_writer::recover::{Error, Loss, Options, Salvage};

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

To salvage the records that a recovery has left out, run the command with --epoch and --from
that `pyramid recover` and `pyramid verify` print.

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
    /// age such as 15m. Default: the newest consistent point.
    #[arg(long, value_name = "TIME", value_parser = parse_until, conflicts_with = "from_chunks")]
    until: Option<u64>,

    /// Read the history that ends in this epoch, which may be an abandoned one.
    #[arg(long, value_name = "EPOCH")]
    epoch: Option<u64>,

    /// Print only the records that --epoch wrote from this offset on, and no cursors. This works until
    /// that epoch is discarded. STREAM may also be # and the id of the stream.
    #[arg(long = "from", value_name = "OFFSET", requires = "epoch", conflicts_with_all = ["until", "from_chunks"])]
    from_offset: Option<u64>,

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
        epoch,
        from_offset,
        allow_loss,
        from_chunks,
        data_dir,
        bucket,
    } = args;
    let bucket = bucket
        .with_recorded_flags(&data_dir)?
        .open(&data_dir)
        .await?;
    if let Some((epoch, from)) = epoch.zip(from_offset) {
        return Box::pin(salvage(
            &bucket,
            &stream,
            epoch,
            Offset::new(from),
            allow_loss,
            output,
        ))
        .await;
    }
    // An export fences nothing, so it needs no owner file.
    let options = Options {
        allow_loss,
        from_chunks,
        until_ms: until,
        epoch,
        take_over: true,
        ..Options::default()
    };
    let exported = export(&bucket, options, &stream, output).await;
    if exported.is_err() && epoch.is_some() {
        print_notice(
            "an abandoned history is whole only for a while; add the --from that \
             `pyramid verify` prints to export the records that only it has",
        );
    }
    exported
}

/// Prints what one epoch wrote. It has no cursors, so that an import leaves the live ones alone.
async fn salvage(
    bucket: &Bucket,
    name: &str,
    epoch: u64,
    from: Offset,
    allow_loss: bool,
    output: &mut Output,
) -> anyhow::Result<()> {
    let salvage = with_progress(|progress| async move {
        let opened = Salvage::open(bucket.source(), name, epoch, from, progress).await;
        opened.map_err(explain_error)
    })
    .await?;
    let mut printer = ExportPrinter::start(name, salvage.offsets(), output)?;
    until_interrupted(Box::pin(
        salvage.export(allow_loss, |batch: &Batch| printer.batch(batch)),
    ))
    .await?;
    for loss in salvage.losses().iter().filter(|it| it.stream().is_none()) {
        printer.warning(loss.to_string())?;
    }
    printer.finish()?;
    print_notice(
        "warning: an import may undo erasures, such as those of other epochs: repeat the erasures of \
         keys after it",
    );
    let next = salvage.offsets().end;
    print_notice(&format!(
        "exported offsets {from} to {next} (exclusive) of {name} in epoch {epoch}"
    ));
    Ok(())
}

async fn until_interrupted(export: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let interrupt = ShutdownSignal::listen()?;
    let exported = tokio::select! {
        biased;
        () = interrupt.wait() => return Err(InterruptedError.into()),
        exported = export => exported,
    };
    exported.map_err(|it| {
        it.downcast::<Error>()
            .map_or_else(|other| other, explain_error)
    })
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
    until_interrupted(Box::pin(
        recovery.export(name, |batch: &Batch| printer.batch(batch)),
    ))
    .await?;
    for loss in report.losses.iter().chain(&report.tail) {
        let is_gap = matches!(loss, Loss::MissingRecords { .. });
        if !is_gap && loss.stream().is_none_or(|stream| stream == name) {
            printer.warning(loss.to_string())?;
        }
    }
    for warning in report.warnings.iter().filter(|it| it.concerns_erasures()) {
        if warning.stream.as_deref().is_none_or(|it| it == name) {
            printer.warning(warning.message.clone())?;
        }
    }
    if options.from_chunks {
        printer
            .warning("the export is from chunks, so it lacks any unshipped records".to_owned())?;
    }
    // After a gap, the records continue beyond the cursors of State.
    let stream = recovery.state().stream(found.stream_id);
    if let Some(stream) = stream.filter(|it| it.next == next) {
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
