//! `pyramid recover`: rebuilds a data directory from the object store and the key file.
//!
//! The recovery itself is in `pyramid_writer::recover`. This module adds the files that
//! `pyramid dev` needs: the key file and the recorded object store.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use pyramid_protocol::{DrainToken, Offset};
use pyramid_runtime::{Clock, SystemClock, create_directory};
use pyramid_storage::object_store::Error as StoreError;
use pyramid_storage::probe::{ProbeError, ProbeTrigger};
use pyramid_storage::{Keks, ObjectNames};
use pyramid_wal::disk::RealDisk;
use pyramid_wal::{self as wal, WalIdentity};
use pyramid_writer::config::{ObjectArgs, SEGMENT_BYTES, parse_segment_bytes};
use pyramid_writer::log::data_dir::{DataDir, DataDirState};
use pyramid_writer::recover::{
    AbandonedEpoch, Error, Loss, Options, Recovery, RecoveryReport, SkippedObject,
};
use serde_json::{Value, json};

use crate::bucket::{
    Bucket, BucketArgs, StoreUnavailableError, StoreUnwritableError, explain_error, parse_until,
    with_progress,
};
use crate::commands::stream::cursor;
use crate::dev_dir::{self, DATA_DIR, store};
use crate::exit::ProblemsError;
use crate::output::{
    Output, format_table, format_time, ignore_closed, known_time, pluralize, shell_quote,
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid recover --dry-run                    # Show what is recoverable for ./.pyramid
  pyramid recover --object-store s3://records --store-region eu-central-1 --kek-file kek \\
    --data-dir recovered

Restores the Writer as it was at its last archived point, usually seconds before it was lost, with
all records, trims, deletions, permissions, subscriptions, producers and cursors. If an application
has already consumed later records, its stream halts and reports the first lost offset. After the
recovery, start `pyramid dev` with the same data directory. The recovered Writer has one replica,
even if the lost Writer had several.

A recovery writes to the object store and takes it over. To test a backup, use `pyramid verify`.
If it would leave a hole, or leave out more than about a minute, it changes nothing and fails. It
waits up to 20 seconds for the old Writer to respond, and is safe to interrupt and rerun at any time.
If it had already stored its snapshot, the rerun refuses --drain-token and must be run without it.

Exit codes:
  0   Success
  1   The recovery failed
  2   Invalid usage
  3   The recovery would lose data, or too many objects are damaged or missing
  74  The object store could not be read or written")]
#[expect(clippy::struct_excessive_bools, reason = "each one is a flag")]
pub(crate) struct Args {
    /// Data directory of the new Writer. Must not contain a log. Created if it does not exist.
    #[arg(long, env = "PYRAMID_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,

    #[command(flatten)]
    bucket: BucketArgs,

    /// Size of the new log's segments. Start the Writer with the same value.
    #[arg(long, env = "PYRAMID_SEGMENT_BYTES", default_value_t = SEGMENT_BYTES, value_name = "SIZE",
        value_parser = parse_segment_bytes, hide = true)]
    segment_bytes: u64,

    /// Recover even if the old Writer is still running. The old Writer stops within seconds, and
    /// the records that it has not archived are lost.
    #[arg(long)]
    take_over: bool,

    /// Continue although objects or keys are missing, or intact records are left out. Nothing is
    /// deleted. A missing chunk becomes readable when it is restored later.
    #[arg(long)]
    allow_loss: bool,

    /// Last resort: ignore the snapshots and the archive, and rebuild the streams from their chunks.
    /// Permissions, subscriptions, producers, cursors, retention limits and unshipped records are
    /// lost, and records may return that were trimmed, deleted, or left out by an earlier recovery.
    #[arg(long)]
    from_chunks: bool,

    /// End at or before this time within the recovery window: RFC 3339, or an age such as 15m. All
    /// streams go back, and later changes are discarded. More than about a minute of them needs
    /// --allow-loss. To read a stream without changing anything, use `pyramid export`.
    #[arg(long, value_name = "TIME", value_parser = parse_until,
        conflicts_with = "from_chunks")]
    until: Option<u64>,

    /// Check a planned move with the token from `pyramid drain`: wait until the store holds that drain
    /// and all chunks, and fail if it was undone. The drained Writer may still be running. With
    /// --dry-run or --allow-loss, fail instead of waiting for the drain.
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["from_chunks", "until", "epoch"])]
    drain_token: Option<DrainToken>,

    /// Recover the history that ends in this epoch, and abandon all others. Needed only if the store
    /// holds several.
    #[arg(long, value_name = "N")]
    epoch: Option<u64>,

    /// Show what would be recovered without making changes. Safe to use while the Writer is
    /// running.
    #[arg(long)]
    dry_run: bool,
}

/// Runs or plans the recovery and returns the exit code. After an error, nothing has been
/// recovered.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<u8> {
    let args = Args {
        bucket: args.bucket.clone().with_recorded_flags(&args.data_dir)?,
        ..args
    };
    let mut bucket = args.bucket.open(&args.data_dir).await?;
    let options = Options {
        take_over: args.take_over,
        allow_loss: args.allow_loss,
        from_chunks: args.from_chunks,
        until_ms: args.until,
        drain: args.drain_token,
        epoch: args.epoch,
        ..Options::default()
    };
    if args.dry_run {
        let recovery = with_progress(|progress| bucket.plan(options, progress)).await?;
        let report = recovery.report();
        ignore_closed(print_report(report, &bucket.names, None, output))?;
        match recovery.check() {
            Err(Error::Loss(_)) => return Err(refusal(report)),
            checked => checked?,
        }
        if report.lacks_late_objects() {
            print_remark(&format!("To recover more, {}.", report.advice()), output)?;
        }
        return Ok(0);
    }
    bucket.store = bucket.settings.open().await.context(StoreUnwritableError)?;
    if let Some(probe) = bucket.settings.probe(&bucket.store, &bucket.prefix)? {
        with_progress(|_| async {
            probe
                .run(ProbeTrigger::Write)
                .await
                .map_err(explain_probe_error)
        })
        .await?;
    }
    let key_path = args.data_dir.join("kek");
    let lacked_key = !key_path.exists();
    let built = build(&bucket, options, &args).await;
    if lacked_key && key_path.exists() {
        print_remark(
            &format!("copied the key file to {}", key_path.display()),
            output,
        )?;
    }
    let report = match built {
        Ok(report) => report,
        Err(error) => {
            let Some(Error::Loss(report)) = error.downcast_ref() else {
                return Err(error);
            };
            ignore_closed(print_report(report, &bucket.names, None, output))?;
            return Err(refusal(report));
        }
    };
    ignore_closed(print_report(
        &report,
        &bucket.names,
        Some(&next_command(&args)),
        output,
    ))?;
    Ok(0)
}

async fn build(bucket: &Bucket, options: Options, args: &Args) -> anyhow::Result<RecoveryReport> {
    let locked = dev_dir::lock(&args.data_dir).await?;
    let path = &locked.path;
    ensure!(
        !dev_dir::layout::any_has_log(path),
        "a replica in {} still has its log; move the replica-* directories away, or choose \
         another --data-dir",
        path.display()
    );
    let disk = RealDisk::open(path).context("open the data directory")?;
    let mut directory = DataDir::open(Arc::new(disk)).map_err(Error::DataDir)?;
    if let DataDirState::Member(WalIdentity { node_id, .. }) = directory.contents() {
        anyhow::bail!(
            "the data directory already belongs to node {node_id}; a recovery needs an empty \
             --data-dir"
        );
    }
    with_progress(|progress| async move {
        let recovery = if options.drain.is_some() {
            let waiting = Recovery::open(bucket.source(), options, progress);
            Box::pin(waiting).await.map_err(explain_error)?
        } else {
            bucket.plan(options, progress).await?
        };
        recovery.check()?;
        // Write these files only after the objects were checked, so that a wrong key or store is
        // not left in the directory.
        if let Some(kek_file) = &args.bucket.kek_file {
            install_key(kek_file, &path.join("kek"), &bucket.keks)?;
        }
        store::record(
            path,
            args.bucket.object_store.as_deref(),
            &args.bucket.objects,
        )?;
        // The user of a new directory has another identity than the one in the permissions.
        dev_dir::write(&path.join(dev_dir::GRANTS_PENDING_FILE), b"")?;
        let bytes_max = wal::default_bytes_max(directory.disk().volume().ok());
        let wal = wal::Config {
            segment_bytes: args.segment_bytes,
            ..wal::Config::new(bytes_max, 0)
        };
        recovery
            .run(&mut directory, &wal)
            .await
            .map_err(explain_error)
    })
    .await
}

/// Returns the error that follows a report with losses.
fn refusal(report: &RecoveryReport) -> anyhow::Error {
    let message = format!(
        "a recovery would lose data, as listed above; {}. To accept the loss, use --allow-loss",
        report.advice()
    );
    ProblemsError(message).into()
}

/// Prints a line beside the report, unless the output is JSON.
fn print_remark(line: &str, output: &mut Output) -> anyhow::Result<()> {
    ignore_closed(output.print_all([line], None::<Value>))
}

fn explain_probe_error(error: ProbeError) -> anyhow::Error {
    match error {
        ProbeError::Store(
            error @ (StoreError::Refused { action: "put", .. }
            | StoreError::Unavailable { action: "put", .. }),
        ) => anyhow::Error::from(error).context(StoreUnwritableError),
        ProbeError::Store(error) => anyhow::Error::from(error).context(StoreUnavailableError),
        ProbeError::Missing { .. } | ProbeError::Prefix { .. } => anyhow::Error::from(error)
            .context("nothing was changed; recover from a copy of the objects in another store"),
    }
}

/// Copies the key file to the location where `pyramid dev` expects it.
fn install_key(from: &Path, to: &Path, keks: &Keks) -> anyhow::Result<()> {
    if to.exists() {
        ensure!(
            Keks::load(to)? == *keks,
            "{} contains different keys than {}; move or delete the first file if you no longer \
             need its keys",
            to.display(),
            from.display()
        );
        return Ok(());
    }
    let copy = |from: &Path, to: &Path| {
        let written = fs::read(from).and_then(|key| dev_dir::write(to, &key));
        written.with_context(|| format!("copy {} to {}", from.display(), to.display()))
    };
    if !from.is_dir() {
        return copy(from, to);
    }
    // The source is laid out like a mounted Secret, with one file per key.
    let temporary = to.with_extension("new");
    if temporary.exists() {
        fs::remove_dir_all(&temporary)?;
    }
    create_directory(&temporary, 0o700)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if !name.as_encoded_bytes().starts_with(b".") {
            copy(&from.join(&name), &temporary.join(&name))?;
        }
    }
    Ok(fs::rename(&temporary, to)?)
}

/// Returns the command that starts the recovered Writer.
fn next_command(args: &Args) -> String {
    let Args {
        data_dir,
        bucket: BucketArgs {
            object_store,
            objects,
            ..
        },
        segment_bytes,
        ..
    } = args;
    let ObjectArgs {
        store_prefix,
        store_endpoint,
        store_region,
        store_ca,
        store_credentials,
    } = objects;
    let path = |path: &Path| path.display().to_string();
    let flags = [
        (
            "--data-dir",
            Some(path(data_dir)).filter(|_| data_dir != Path::new(DATA_DIR)),
        ),
        ("--object-store", object_store.clone()),
        (
            "--store-prefix",
            Some(store_prefix.clone()).filter(|prefix| !prefix.is_empty()),
        ),
        ("--store-endpoint", store_endpoint.clone()),
        ("--store-region", store_region.clone()),
        ("--store-ca", store_ca.as_deref().map(path)),
        (
            "--store-credentials",
            store_credentials.as_deref().map(path),
        ),
        (
            "--segment-bytes",
            (*segment_bytes != SEGMENT_BYTES).then(|| segment_bytes.to_string()),
        ),
    ];
    let arguments = flags.iter().filter_map(|(flag, value)| {
        value
            .as_ref()
            .map(|value| format!(" {flag} {}", shell_quote(value)))
    });
    format!("pyramid dev{}", arguments.collect::<String>())
}

/// Prints the report. `next` is the command that starts the Writer, or `None` after a dry run.
fn print_report(
    report: &RecoveryReport,
    names: &ObjectNames,
    next: Option<&str>,
    output: &mut Output,
) -> anyhow::Result<()> {
    output.print_all(
        to_text(report, names, next),
        [to_json(report, names, next.is_some())],
    )
}

/// Returns a table of the streams, and an empty line.
pub(crate) fn stream_table(report: &RecoveryReport) -> Vec<String> {
    let time = |ms: Option<u64>| ms.map_or_else(|| "-".to_owned(), format_time);
    let rows: Vec<Vec<String>> = report
        .streams
        .iter()
        .map(|stream| {
            vec![
                stream.name.clone(),
                time(stream.newest_ms),
                stream.first_offset.to_string(),
                stream.next_offset.to_string(),
            ]
        })
        .collect();
    let mut lines = format_table(2, &["STREAM", "NEWEST RECORD", "FIRST", "NEXT"], &rows);
    lines.push(String::new());
    lines
}

fn to_text(report: &RecoveryReport, names: &ObjectNames, next: Option<&str>) -> Vec<String> {
    let mut lines = stream_table(report);
    let losses = report
        .losses
        .iter()
        .chain(&report.tail)
        .filter(|it| !report.is_in_notes(it));
    lines.extend(losses.map(ToString::to_string));
    lines.extend(note_lines(report));
    let streams = pluralize(
        u64::try_from(report.streams.len()).unwrap_or(u64::MAX),
        "stream",
    );
    let cluster_id = names.cluster_id();
    lines.push(match next {
        Some(_) => {
            format!(
                "recovered {streams} of cluster {cluster_id}, epoch {}",
                report.epoch
            )
        }
        None => format!(
            "would recover {streams} of cluster {cluster_id}, from epoch {}",
            report.epoch
        ),
    });
    lines.push(match report.index {
        Some(_) => end_line(report),
        None => "Only chunks were used, so streams have no permissions, producers or retention \
                 limits, and there are no subscriptions."
            .to_owned(),
    });
    lines.push(drain_line(report).to_owned());
    if report.index.is_none() {
        lines.push(format!("Cursors are lost too, so {}.", cursor::LOST_ADVICE));
        lines.push(
            "An at-least-once subscription of these streams halts until `pyramid sub replay` sets \
             its start."
                .to_owned(),
        );
    }
    if report.unchecked_chunks > 0 {
        let count = pluralize(report.unchecked_chunks, "chunk");
        lines.push(format!(
            "Older history was not checked: {count}. `pyramid verify --all` reads it."
        ));
    }
    lines.push("A recovered Writer has one replica, even if the lost one had several.".to_owned());
    if let Some(next) = next {
        lines.extend([
            "Retention and the deletion of old objects stay off for the orphan age, a day by default."
                .to_owned(),
            "Start `pyramid-writer` on this data directory, with the same object store and keys."
                .to_owned(),
            format!("Or start a local Writer: {next}"),
        ]);
    }
    lines
}

/// Describes where the recovery ends, and how much of the bucket is newer.
pub(crate) fn end_line(report: &RecoveryReport) -> String {
    let time = format_time(report.time_ms);
    let index = report.index.unwrap_or(0);
    let later = match report
        .newest_ms
        .saturating_sub(report.time_ms)
        .div_ceil(1_000)
    {
        0 => String::new(),
        seconds => format!(" The newest change in the store is {seconds} s later."),
    };
    let age = format_age(SystemClock.wall_ms().saturating_sub(report.time_ms) / 1_000);
    format!(
        "The recovery ends at {time} ({age} ago), with log entry {index}. Later changes are left \
         out.{later}"
    )
}

/// States whether the Writer can have acknowledged appends after the end of the recovery.
pub(crate) fn drain_line(report: &RecoveryReport) -> &'static str {
    if report.ends_at_drain {
        "It ends at a drain, so no later append was acknowledged, unless that drain was undone."
    } else {
        "It does not end at a drain, so the store may lack appends that were acknowledged."
    }
}

/// Formats an age in the largest unit of which it has at least two.
fn format_age(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Describes what is worth knowing, but needs no decision.
fn note_lines(report: &RecoveryReport) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for stream in &report.streams {
        lines.extend(
            stream
                .notes()
                .map(|note| format!("{}: {note}", stream.name)),
        );
    }
    for stream in &report.erased_streams {
        lines.push(format!("{stream}: its later erasures are applied too"));
    }
    for key in &report.rebuilt_objects {
        lines.push(format!(
            "{key} is missing or damaged, and is rebuilt from other objects"
        ));
    }
    for SkippedObject { key, reason } in &report.ignored_objects {
        lines.push(format!("ignored {key}: {reason}"));
    }
    lines.extend(abandoned_lines(&report.abandoned));
    lines.extend(
        report
            .warnings
            .iter()
            .map(|it| format!("warning: {}", it.message)),
    );
    lines
}

pub(crate) fn abandoned_lines(epochs: &[AbandonedEpoch]) -> Vec<String> {
    let lines = epochs.iter().flat_map(|epoch| {
        let streams = epoch.streams.iter();
        streams
            .map(|it| format!("{}: {}", it.name, it.note()))
            .chain([epoch.note()])
    });
    let has_commands = epochs.iter().any(|it| !it.streams.is_empty());
    let advice = "To export them, add the same flags for the object store and the key file.";
    lines
        .chain(has_commands.then(|| advice.to_owned()))
        .collect()
}

pub(crate) fn abandoned_json(epochs: &[AbandonedEpoch]) -> Vec<Value> {
    let epochs = epochs.iter().map(|epoch| {
        let streams = epoch.streams.iter().map(|it| {
            json!({
                "name": it.name,
                "stream_id": it.stream_id.get(),
                "from_offset": it.offsets.start.get(),
                "to_offset": it.offsets.end.get(),
                "command": it.command,
            })
        });
        json!({
            "epoch": epoch.epoch,
            "discarded": epoch.is_discarded,
            "streams": streams.collect::<Vec<_>>(),
            "error": epoch.error,
        })
    });
    epochs.collect()
}

pub(crate) fn streams_json(report: &RecoveryReport) -> Vec<Value> {
    let streams = report.streams.iter().map(|stream| {
        let range_json = |range: &Range<Offset>| {
            json!({"from_offset": range.start.get(), "to_offset": range.end.get()})
        };
        let missing = stream.missing.iter().map(range_json);
        let objects = stream.missing_objects.iter().filter_map(|(_, key)| key.as_ref());
        json!({
            "name": stream.name,
            "former_name": stream.former_name,
            "stream_id": stream.stream_id.get(),
            "first_offset": stream.first_offset.get(),
            "next_offset": stream.next_offset.get(),
            "last_time_ms": stream.newest_ms,
            "missing_ranges": missing.collect::<Vec<_>>(),
            "missing_objects": objects.map(ToString::to_string).collect::<Vec<_>>(),
            "accepted_ranges": stream.accepted.iter().map(range_json).collect::<Vec<_>>(),
        })
    });
    streams.collect()
}

fn to_json(report: &RecoveryReport, names: &ObjectNames, is_recovered: bool) -> Value {
    let loss_json = |loss: &Loss| json!({"stream": loss.stream(), "message": loss.to_string()});
    let warnings = report.warnings.iter();
    let warnings = warnings.map(|it| json!({"stream": it.stream, "message": it.message}));
    let ignored = report.ignored_objects.iter();
    let ignored = ignored.map(|it| json!({"object": it.key.to_string(), "message": it.reason}));
    json!({
        "recovered": is_recovered,
        "ended_at_drain": report.ends_at_drain,
        "cluster_id": names.cluster_id().to_string(),
        "epoch": report.epoch,
        "snapshot": report.snapshot.as_ref().map(ToString::to_string),
        "log_index": report.index,
        "log_time_ms": known_time(report.time_ms),
        "losses": report.losses.iter().map(loss_json).collect::<Vec<_>>(),
        "newest_time_ms": known_time(report.newest_ms),
        "left_out": report.tail.iter().map(loss_json).collect::<Vec<_>>(),
        "abandoned": abandoned_json(&report.abandoned),
        "warnings": warnings.collect::<Vec<_>>(),
        "erased_streams": report.erased_streams,
        "rebuilt_objects": report.rebuilt_objects.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "unchecked_chunk_count": report.unchecked_chunks,
        "ignored_objects": ignored.collect::<Vec<_>>(),
        "streams": streams_json(report),
    })
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::{Offset, StreamId};
    use pyramid_storage::ClusterId;
    use pyramid_writer::recover::{AbandonedRecords, RecoveredStream};

    use super::*;

    #[test]
    fn end_of_a_recovery_has_its_age() {
        let ages = [119, 120, 7_199, 7_200, 172_799, 172_800].map(format_age);
        assert_eq!(ages, ["119 s", "2 min", "119 min", "2 h", "47 h", "2 d"]);
        let time_ms = SystemClock.wall_ms() - 80 * 3_600_000;
        let line = end_line(&RecoveryReport {
            time_ms,
            ..RecoveryReport::default()
        });
        assert!(line.contains("Z (3 d ago), with log entry"), "{line}");
    }

    #[test]
    fn report_names_left_out_records_once_and_gives_no_advice() {
        let stream = RecoveredStream {
            stream_id: StreamId::new(1).unwrap(),
            name: "a".to_owned(),
            former_name: None,
            first_offset: Offset::START,
            next_offset: Offset::new(55),
            newest_ms: None,
            missing: Vec::new(),
            missing_objects: Vec::new(),
            accepted: Vec::new(),
        };
        let abandoned = vec![AbandonedEpoch {
            streams: vec![AbandonedRecords {
                stream_id: stream.stream_id,
                name: "a".to_owned(),
                offsets: Offset::new(55)..Offset::new(85),
                command: "export".to_owned(),
            }],
            ..AbandonedEpoch::default()
        }];
        let left_out = |name: &str| Loss::LeftOut {
            stream: name.into(),
            from: Offset::new(55),
        };
        let gap = Loss::ArchiveGap {
            entries: 7..9,
            next: "next".parse().unwrap(),
        };
        let streams = vec![stream];
        let tail = vec![gap, left_out("a"), left_out("b")];
        let report = RecoveryReport {
            streams,
            tail,
            abandoned,
            ..RecoveryReport::default()
        };
        let names = ObjectNames::new("", ClusterId::new([7; 16])).unwrap();
        assert_eq!(
            to_text(&report, &names, Some("pyramid dev"))[3..6],
            [
                "the archive lacks the log entries 7 to 9 (exclusive) before next",
                "b: intact records from offset 55 on are left out",
                "a: offsets 55 to 85 (exclusive) are left out: `export`",
            ]
        );
    }

    #[test]
    fn later_erasures_are_in_the_text_and_the_json() {
        let names = ObjectNames::new("", ClusterId::new([7; 16])).unwrap();
        let report = RecoveryReport {
            erased_streams: ["a".to_owned()].into(),
            ..RecoveryReport::default()
        };
        assert_eq!(
            note_lines(&report),
            ["a: its later erasures are applied too"]
        );
        assert_eq!(
            to_json(&report, &names, false)["erased_streams"],
            json!(["a"])
        );
    }

    #[test]
    fn unchecked_history_is_mentioned() {
        let names = ObjectNames::new("", ClusterId::new([7; 16])).unwrap();
        let line = |unchecked_chunks| {
            let report = RecoveryReport {
                unchecked_chunks,
                ..RecoveryReport::default()
            };
            to_text(&report, &names, None)
                .into_iter()
                .find(|it| it.starts_with("Older history"))
        };
        let expected = "Older history was not checked: 1 chunk. `pyramid verify --all` reads it.";
        assert_eq!([line(0), line(1)], [None, Some(expected.to_owned())]);
    }
}
