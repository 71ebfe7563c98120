//! `pyramid export`: prints one stream from the object store, as a recovery would restore it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use pyramid_protocol::Batch;
use pyramid_protocol::pb::v1 as pb;
use pyramid_writer::recover::{Error, Options, Recovery};

use crate::bucket::{Bucket, BucketArgs, explain_error, parse_until, with_progress};
use crate::dev_dir::DATA_DIR;
use crate::output::{Output, format_time, pluralize, print_notice, print_record};
use crate::signals::{InterruptedError, ShutdownSignal};
use crate::stream::cursor;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid export orders --until 15m --output json > orders.jsonl  # Undo a mistake
  pyramid export orders --cursors-file cursors.jsonl --output json > orders.jsonl

Prints the records like `pyramid stream read`, but from the object store, also if they were trimmed
or their stream was removed after --until. It only reads, so it is safe while the Writer is running.
`pyramid stream append --import` appends the JSON output to another stream.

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

    /// Write the cursors that match the exported records to this file, for `pyramid stream cursor
    /// set --file`.
    #[arg(long, value_name = "FILE")]
    cursors_file: Option<PathBuf>,

    /// Print the records that are there, although objects are missing.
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
        cursors_file,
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
    export(&bucket, options, &stream, cursors_file.as_deref(), output).await
}

/// Prints the records on standard output, and where they end on standard error.
async fn export(
    bucket: &Bucket,
    options: Options,
    name: &str,
    cursors_file: Option<&Path>,
    output: &mut Output,
) -> anyhow::Result<()> {
    let recovery = with_progress(|progress| async move {
        let opened = Recovery::open_stream(bucket.source(), options, Some(name), progress).await;
        opened.map_err(explain_error)
    })
    .await?;
    if options.allow_loss {
        let causes = recovery
            .report()
            .losses
            .iter()
            .filter(|it| it.stream().is_none());
        causes.for_each(|loss| print_notice(&loss.to_string()));
    }
    let print = |batch: &Batch| -> anyhow::Result<()> {
        for record in batch.iter() {
            let (offset, record) = record?;
            print_record(None, offset, batch.append_time_ms, &record, output)?;
        }
        Ok(())
    };
    let interrupt = ShutdownSignal::listen()?;
    tokio::select! {
        biased;
        () = interrupt.wait() => return Err(InterruptedError.into()),
        exported = Box::pin(recovery.export(name, print)) => {
            exported.map_err(|it| it.downcast::<Error>().map_or_else(|other| other, explain_error))?;
        }
    }
    output.flush()?;
    let report = recovery.report();
    let time = format_time(recovery.report().time_ms);
    for left_out in &report.tail {
        print_notice(&left_out.to_string());
    }
    if let Some(stream) = report.streams.iter().find(|stream| stream.name == name) {
        stream
            .losses()
            .for_each(|loss| print_notice(&loss.to_string()));
        let known = recovery
            .state()
            .stream(stream.stream_id)
            .into_iter()
            .flat_map(|it| &it.losses);
        for loss in known.filter(|loss| loss.accepted) {
            let from = loss.base_offset;
            let to = loss.next_offset;
            print_notice(&format!(
                "{name}: the loss of offsets {from} to {to} (exclusive) is accepted, so the export \
                 may lack them"
            ));
        }
        let first = stream.first_offset;
        let next = stream.next_offset;
        print_notice(&format!(
            "exported offsets {first} to {next} (exclusive) of {name}, as of {time}"
        ));
        if let Some(state) = recovery.state().stream(stream.stream_id) {
            let cursors = state.cursors.after("").map(|(name, it)| pb::Cursor {
                name: name.to_owned(),
                value: it.value.clone(),
                owner: it.owner.clone(),
                time_ms: it.time_ms,
            });
            let cursors: Vec<_> = cursors.collect();
            export_cursors(name, &cursors, state.cursors.has_lost(), cursors_file)?;
        }
    }
    Ok(())
}

/// Writes the cursors to the file. Without one, it warns that they are left out.
fn export_cursors(
    name: &str,
    cursors: &[pb::Cursor],
    has_lost_cursors: bool,
    file: Option<&Path>,
) -> anyhow::Result<()> {
    if has_lost_cursors {
        print_notice(&format!(
            "{name} had lost cursors, which you must set in a copy by hand"
        ));
    }
    let count = pluralize(u64::try_from(cursors.len()).unwrap_or(u64::MAX), "cursor");
    if let Some(file) = file {
        let lines: String = cursors
            .iter()
            .map(|it| cursor::to_json(it).to_string() + "\n")
            .collect();
        fs::write(file, lines).with_context(|| format!("write {}", file.display()))?;
        print_notice(&format!("exported {count} to {}", file.display()));
    } else if !cursors.is_empty() {
        print_notice(&format!(
            "{name} has {count}, without which its producers would append everything to a copy \
             again; export them with --cursors-file FILE"
        ));
    }
    Ok(())
}
