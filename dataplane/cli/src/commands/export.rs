//! `pyramid export`: prints one stream from its running [`writer`], or from the bucket as a recovery
//! would restore it.

mod writer;

use anyhow::{anyhow, ensure};
use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches};
use pyramid_protocol::{Batch, Offset};
use pyramid_writer::recover::{Error, ExportTarget, Loss, Options, Salvage};

use crate::backend::BackendArgs;
use crate::bucket::{Bucket, BucketArgs, explain_error, parse_until, with_progress};
use crate::connection::ChunkArgs;
use crate::exit::UsageError;
use crate::export_file::{ExportPrinter, History, LOST_CURSORS};
use crate::output::{Output, format_time, print_notice};
use crate::signals::{InterruptedError, ShutdownSignal};

const BUCKET_HEADING: &str = "Bucket options";

/// The ids of the flags that imply `--from-bucket`.
const BUCKET_FLAGS: [&str; 11] = [
    "until",
    "epoch",
    "allow_loss",
    "from_chunks",
    "object_store",
    "store_prefix",
    "store_endpoint",
    "store_region",
    "store_credentials",
    "kek_file",
    "cluster_id",
];

/// The ids of the flags that select a Writer.
const WRITER_FLAGS: [&str; 6] = [
    "writer",
    "tls",
    "kubeconfig",
    "context",
    "namespace",
    "service_account",
];

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid export orders > orders.jsonl
  pyramid export orders --until 15m > orders.jsonl  # Undo a mistake
  pyramid export orders --from-bucket > orders.jsonl

Prints the records and cursors as JSON lines, which `pyramid stream append --import` restores in
another stream. The last line proves that they are complete.

By default, the records come from the Writer, and you only need the right to read them. With a
bucket option on the command line, they come from the bucket, also if they were trimmed or their
stream was removed after --until. That only reads, so it is safe while the Writer is running.

To salvage the records that a recovery has left out, run the command with --epoch and --from
that `pyramid recover` and `pyramid verify` print.

Exit codes:
  0   Success
  1   The export failed
  2   Invalid usage
  3   Objects that the export needs are damaged or missing
  74  The object store could not be read")]
pub(crate) struct Args {
    // This must come first, because clap removes each field from the matches as it parses it.
    #[command(flatten)]
    source: SourceFlags,

    /// The name of the stream. In the bucket of a Writer on Kubernetes, it is NAMESPACE/NAME.
    #[arg(value_name = "STREAM")]
    stream: String,

    /// Start at this offset, such as the end of an earlier export. In the bucket, it needs --epoch, and
    /// prints only the records that this epoch wrote, without cursors. That works until the epoch is
    /// discarded, and STREAM may also be # and the id of the stream.
    #[arg(long = "from", value_name = "OFFSET", conflicts_with_all = ["until", "from_chunks"])]
    from_offset: Option<u64>,

    /// Allow fetching the chunks that the Writer names over plain HTTP. They are still encrypted and
    /// verified.
    #[arg(long, env = "PYRAMID_STORE_HTTP")]
    store_http: bool,

    /// Read the bucket instead of the Writer. The other bucket options imply this, except --store-ca,
    /// which applies to both.
    #[arg(long, help_heading = BUCKET_HEADING)]
    from_bucket: bool,

    /// Print the stream as it was at or before this time within the recovery window: RFC 3339, or an
    /// age such as 15m. Default: the newest consistent point.
    #[arg(long, value_name = "TIME", value_parser = parse_until, conflicts_with = "from_chunks",
          help_heading = BUCKET_HEADING)]
    until: Option<u64>,

    /// Read the history that ends in this epoch, which may be an abandoned one.
    #[arg(long, value_name = "EPOCH", help_heading = BUCKET_HEADING)]
    epoch: Option<u64>,

    /// Print the records that are there, although objects are missing. The export names the gaps.
    #[arg(long, help_heading = BUCKET_HEADING)]
    allow_loss: bool,

    /// Read only chunks; see docs/reference/recovery.md#the-last-resort.
    #[arg(long, hide = true, help_heading = BUCKET_HEADING)]
    from_chunks: bool,

    #[command(flatten)]
    backend: BackendArgs,

    #[command(flatten, next_help_heading = BUCKET_HEADING)]
    bucket: BucketArgs,
}

/// A flag of each source that is on the command line. Variables do not count: a shell may have those
/// of both sources, and an unintended export from the bucket would lack the newest records.
#[derive(Debug)]
struct SourceFlags {
    bucket: Option<String>,
    writer: Option<String>,
}

impl FromArgMatches for SourceFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let find = |flags: &[&str]| {
            let mut ids = matches.ids().map(clap::Id::as_str);
            ids.find(|id| {
                flags.contains(id) && matches.value_source(id) == Some(ValueSource::CommandLine)
            })
            .map(|id| id.replace('_', "-"))
        };
        Ok(Self {
            bucket: find(&BUCKET_FLAGS),
            writer: find(&WRITER_FLAGS),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for SourceFlags {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args {
        stream,
        until,
        epoch,
        from_offset,
        allow_loss,
        from_chunks,
        from_bucket,
        store_http,
        source,
        backend,
        bucket,
    } = args;
    let Some(bucket_flag) = source
        .bucket
        .or_else(|| from_bucket.then(|| "from-bucket".to_owned()))
    else {
        let name = stream
            .parse()
            .map_err(|error| UsageError(format!("STREAM: {error}")))?;
        let chunks = ChunkArgs {
            store_ca: bucket.objects.store_ca,
            store_http,
        };
        let hint = |error| anyhow!("{error:#}; to export without the Writer, pass --from-bucket");
        let (target, name) = backend.resolve_stream(name).await.map_err(hint)?;
        let client = target.client().await.map_err(hint)?;
        return Box::pin(writer::export(
            &target,
            client,
            name,
            from_offset,
            chunks,
            output,
        ))
        .await;
    };
    if let Some(flag) = source.writer {
        return Err(UsageError(format!(
            "--{bucket_flag} reads the bucket, so leave out --{flag}; a stream of Kubernetes is \
             named NAMESPACE/NAME there"
        ))
        .into());
    }
    ensure!(
        from_offset.is_none() || epoch.is_some(),
        UsageError("in the bucket, --from needs --epoch".to_owned())
    );
    backend.remember();
    let data_dir = backend.data_dir();
    let bucket = bucket.with_recorded_flags(data_dir)?.open(data_dir).await?;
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
        epoch,
        take_over: true,
        ..Options::default()
    };
    let target = ExportTarget {
        name: &stream,
        until_ms: until,
    };
    let exported = export(&bucket, options, target, output).await;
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
    let stream_id = salvage.stream_id().get();
    let history = History::Abandoned(epoch);
    let mut printer = ExportPrinter::start(name, stream_id, history, salvage.offsets(), output)?;
    until_interrupted(Box::pin(
        salvage.export(allow_loss, |batch: &Batch| printer.batch(batch)),
    ))
    .await?;
    for loss in salvage.losses().iter().filter(|it| it.stream().is_none()) {
        printer.warning(loss.to_string())?;
    }
    let uncommitted = salvage.uncommitted();
    if !uncommitted.is_empty() {
        printer.warning(format!(
            "offsets {} to {} (exclusive) may never have been acknowledged: the replica that \
             handed them in did not know them to be committed",
            uncommitted.start, uncommitted.end
        ))?;
    }
    printer.finish()?;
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
    target: ExportTarget<'_>,
    output: &mut Output,
) -> anyhow::Result<()> {
    let name = target.name;
    let recovery =
        with_progress(|progress| bucket.plan_stream(options, Some(target), progress)).await?;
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
    let history = if options.from_chunks {
        History::Unknown
    } else {
        History::Epoch(recovery.state().epoch())
    };
    let mut printer =
        ExportPrinter::start(name, found.stream_id.get(), history, first..next, output)?;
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
    for warning in report.warnings.iter().filter(|it| it.concerns_erasures) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bucket_option_selects_the_bucket() {
        let root = crate::parser();
        let flags = root.find_subcommand("export").unwrap().get_arguments();
        let ids: Vec<_> = flags
            .filter(|it| it.get_help_heading() == Some(BUCKET_HEADING))
            .map(|it| it.get_id().as_str())
            .filter(|id| !["from_bucket", "store_ca"].contains(id))
            .collect();
        assert_eq!(ids, BUCKET_FLAGS);
    }

    #[test]
    fn source_is_found_among_own_and_shared_flags() {
        for (flag, bucket, writer) in [
            ("--until=5m", Some("until"), None),
            ("--allow-loss", Some("allow-loss"), None),
            ("--kek-file=kek", Some("kek-file"), None),
            ("--writer=a:1", None, Some("writer")),
            ("--from=1", None, None),
        ] {
            let matches = crate::parser().get_matches_from(["pyramid", "export", "orders", flag]);
            let matches = matches.subcommand_matches("export").unwrap();
            let source = Args::from_arg_matches(matches).unwrap().source;
            assert_eq!(
                (source.bucket.as_deref(), source.writer.as_deref()),
                (bucket, writer)
            );
        }
    }
}
