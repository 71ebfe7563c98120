//! `pyramid recover`: rebuilds a data directory from the object store and the key file.
//!
//! The recovery itself is in `pyramid_writer::objects::recover`. This module adds the files that
//! `pyramid dev` needs: the key file and the recorded object store.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use pyramid_protocol::{SystemEntropy, Threads, create_directory};
use pyramid_storage::{ClusterId, Keks, ObjectNames, ObjectStore};
use pyramid_writer::config::{ObjectArgs, SEGMENT_BYTES, parse_segment_bytes};
use pyramid_writer::log::data_dir::{self, DataDir, DataDirState, WalIdentity};
use pyramid_writer::log::disk::RealDisk;
use pyramid_writer::log::wal;
use pyramid_writer::objects::recover::{
    Error, LostStream, Options, Recovery, RecoveryProgress, RecoveryReport, RecoverySource,
    SkippedObject,
};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::dev_dir::{self, DATA_DIR, store};
use crate::output::{
    self, Output, format_table, format_time, ignore_closed, pluralize, shell_quote,
};
use crate::signals::{InterruptedError, ShutdownSignal};
use crate::verify;

/// The exit code for objects that are missing from the object store.
const EXIT_INCOMPLETE: u8 = 1;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid recover --dry-run                    # Show what is recoverable for ./.pyramid
  pyramid recover --dry-run --verify           # Also read every object, as a restore drill
  pyramid recover --object-store file:backup/objects --kek-file kek --data-dir recovered --take-over
                                               # Recover from a backup of a running Writer
  pyramid recover --object-store s3://records --s3-region eu-central-1 --kek-file kek \\
    --data-dir recovered

Recovers every record that was shipped to the object store. Records that were not shipped cannot
be recovered. If an application has already consumed such records, its stream halts and reports
the last safe offset. After the recovery, start `pyramid dev` with the same data directory. The
recovered Writer has one replica, even if the lost Writer had several.

Recovery first checks whether the old Writer is still running, which takes up to 20 seconds. It
is safe to interrupt and rerun at any time.

Exit codes:
  0   Success
  1   Recovery failed, or --dry-run found missing objects
  2   Invalid usage
  74  The object store could not be read")]
pub(crate) struct Args {
    /// Data directory of the new Writer. Must not contain a log. Created if it does not exist.
    #[arg(long, env = "PYRAMID_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,

    /// Object store to recover from: `s3://BUCKET` or `file:DIR`. Default: the object store of the
    /// data directory.
    #[arg(long, env = "PYRAMID_OBJECT_STORE", value_name = "URL")]
    object_store: Option<String>,

    #[command(flatten)]
    objects: ObjectArgs,

    /// Key file of the lost Writer. Default: the key file in the data directory.
    #[arg(long, alias = "kek", env = "PYRAMID_KEK_FILE", value_name = "FILE")]
    kek_file: Option<PathBuf>,

    /// Cluster id, as 32 hexadecimal digits. Default: the only cluster in the object store.
    #[arg(long, value_name = "ID")]
    cluster: Option<ClusterId>,

    /// Size of the new log's segments. Start the Writer with the same value.
    #[arg(long, env = "PYRAMID_SEGMENT_BYTES", default_value_t = SEGMENT_BYTES, value_name = "SIZE",
        value_parser = parse_segment_bytes)]
    segment_bytes: u64,

    /// Recover even if the old Writer is still running. The old Writer stops within seconds, and
    /// its unshipped records are lost.
    #[arg(long)]
    take_over: bool,

    /// Skip data whose key is missing from the key file, and recover the rest.
    #[arg(long)]
    allow_lost_keys: bool,

    /// Show what would be recovered without making changes. Safe to use while the Writer is
    /// running.
    #[arg(long)]
    dry_run: bool,

    /// With --dry-run, also read and verify every object that recovery needs.
    #[arg(long, requires = "dry_run")]
    verify: bool,
}

/// Runs or plans the recovery and returns the exit code. After an error, nothing has been
/// recovered.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<u8> {
    let (object_store, objects) =
        store::merge_recorded_flags(&args.data_dir, args.object_store, args.objects)?;
    let args = Args { object_store, objects, ..args };
    let url = match &args.object_store {
        Some(url) => url.clone(),
        None => format!("file:{}", verify::objects_dir(&args.data_dir)?.display()),
    };
    let (settings, prefix) = args.objects.clone().into_settings(&url)?;
    let default_key = args.data_dir.join("kek");
    let keks = Keks::load(args.kek_file.as_deref().unwrap_or(&default_key))?;
    let (store, names) = verify::open(&settings, &prefix, args.cluster).await?;
    let options = Options {
        take_over: args.take_over,
        allow_lost_keys: args.allow_lost_keys,
        ..Options::default()
    };
    let job = RecoveryJob { names, keks, options };
    if args.dry_run {
        return job.plan(store, args.verify, output).await;
    }
    let store = settings
        .open()
        .await
        .map_err(anyhow::Error::from)
        .context(verify::StoreUnavailableError)?;
    let report = job.build(store, &args).await?;
    ignore_closed(print_report(&report, &job.names, Some(&next_command(&args)), output))?;
    Ok(0)
}

/// The objects to recover, their keys, and the options.
struct RecoveryJob {
    names: ObjectNames,
    keks: Keks,
    options: Options,
}

impl RecoveryJob {
    async fn open(
        &self,
        store: Arc<dyn ObjectStore>,
        progress: watch::Sender<RecoveryProgress>,
    ) -> anyhow::Result<Recovery> {
        let source = RecoverySource {
            store,
            names: self.names.clone(),
            keks: self.keks.clone(),
            entropy: Arc::new(SystemEntropy),
            threads: Threads::Dedicated,
        };
        Recovery::open(source, self.options, progress).await.map_err(explain_error)
    }

    async fn plan(
        &self,
        store: Arc<dyn ObjectStore>,
        should_verify: bool,
        output: &mut Output,
    ) -> anyhow::Result<u8> {
        let read_from = Arc::clone(&store);
        let (recovery, report, expected) = with_progress(|progress| async move {
            let recovery = self.open(read_from, progress).await?;
            let (report, expected) = recovery.plan().await.map_err(explain_error)?;
            Ok((recovery, report, expected))
        })
        .await?;
        ignore_closed(print_report(&report, &self.names, None, output))?;
        let code = if report.is_complete() { 0 } else { EXIT_INCOMPLETE };
        if !should_verify {
            return Ok(code);
        }
        let now = async { recovery.plan().await.map(|(_, now)| now).map_err(explain_error) };
        let verified =
            verify::verify_recovery(store, &self.names, &self.keks, expected, now, output);
        Ok(code.max(verified.await?))
    }

    async fn build(
        &self,
        store: Arc<dyn ObjectStore>,
        args: &Args,
    ) -> anyhow::Result<RecoveryReport> {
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
            return Err(Error::DataDir(data_dir::Error::NodeMismatch { node_id }).into());
        }
        with_progress(|progress| async move {
            let recovery = self.open(store, progress).await?;
            // Write these files only after the objects were opened, so that a wrong key or store is
            // not left in the directory.
            if let Some(kek_file) = &args.kek_file {
                install_key(kek_file, &path.join("kek"), &self.keks)?;
            }
            store::record(path, args.object_store.as_deref(), &args.objects)?;
            // Streams that are in no snapshot are recovered without permissions.
            dev_dir::write(&path.join(dev_dir::GRANTS_PENDING_FILE), b"")?;
            let bytes_max = wal::default_bytes_max(directory.disk().volume().ok());
            let wal =
                wal::Config { segment_bytes: args.segment_bytes, ..wal::Config::new(bytes_max, 0) };
            recovery.run(&mut directory, &wal).await.map_err(explain_error)
        })
        .await
    }
}

/// Runs `work` with a progress bar until it completes or a signal arrives.
async fn with_progress<T, W>(
    work: impl FnOnce(watch::Sender<RecoveryProgress>) -> W,
) -> anyhow::Result<T>
where
    W: Future<Output = anyhow::Result<T>>,
{
    let (progress, mut changes) = watch::channel(RecoveryProgress::default());
    let (line, interrupt) = (output::ProgressIndicator::steps(), ShutdownSignal::listen()?);
    let mut work = Box::pin(work(progress));
    let mut step = None;
    loop {
        tokio::select! {
            biased;
            () = interrupt.wait() => return Err(InterruptedError.into()),
            done = &mut work => return done,
            Ok(()) = changes.changed() => {
                let RecoveryProgress { phase, done, total } = *changes.borrow_and_update();
                if step.replace((phase, total)) != Some((phase, total)) {
                    line.step(phase.text(), u64::try_from(total).ok().filter(|total| *total > 0));
                }
                line.set(u64::try_from(done).unwrap_or(u64::MAX));
            }
        }
    }
}

fn explain_error(error: Error) -> anyhow::Error {
    if error.is_store_failure() {
        return anyhow::Error::from(error).context(verify::StoreUnavailableError);
    }
    error.into()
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
    let Args { data_dir, object_store, objects, segment_bytes, .. } = args;
    let ObjectArgs { object_prefix, s3_endpoint, s3_region, s3_ca, s3_credentials } = objects;
    let path = |path: &Path| path.display().to_string();
    let flags = [
        ("--data-dir", Some(path(data_dir)).filter(|_| data_dir != Path::new(DATA_DIR))),
        ("--object-store", object_store.clone()),
        ("--object-prefix", Some(object_prefix.clone()).filter(|prefix| !prefix.is_empty())),
        ("--s3-endpoint", s3_endpoint.clone()),
        ("--s3-region", s3_region.clone()),
        ("--s3-ca", s3_ca.as_deref().map(path)),
        ("--s3-credentials", s3_credentials.as_deref().map(path)),
        ("--segment-bytes", (*segment_bytes != SEGMENT_BYTES).then(|| segment_bytes.to_string())),
    ];
    let arguments = flags.iter().filter_map(|(flag, value)| {
        value.as_ref().map(|value| format!(" {flag} {}", shell_quote(value)))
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
    output.print_all(to_text(report, names, next), [to_json(report, names, next)])
}

fn to_text(report: &RecoveryReport, names: &ObjectNames, next: Option<&str>) -> Vec<String> {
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
    for stream in &report.streams {
        lines.extend(stream.losses().iter().map(|loss| format!("{}: {loss}", stream.name)));
    }
    lines.extend(report.lost_streams.iter().map(describe_loss));
    if report.snapshot.is_none() {
        lines.push(
            "found no snapshot, so only streams with chunks are recovered, without permissions"
                .to_owned(),
        );
    }
    for snapshot in &report.unreadable_snapshots {
        lines.push(format!("fell back to an older snapshot: {}", snapshot.reason));
    }
    for SkippedObject { key, reason, .. } in &report.ignored_objects {
        lines.push(format!("ignored {key}: {reason}"));
    }
    let streams = pluralize(u64::try_from(report.streams.len()).unwrap_or(u64::MAX), "stream");
    let cluster_id = names.cluster_id();
    lines.push(match next {
        Some(_) => {
            format!("recovered {streams} of cluster {cluster_id}, epoch {}", report.epoch)
        }
        None => format!("would recover {streams} of cluster {cluster_id}"),
    });
    lines.push("Newer records that were never shipped cannot be recovered.".to_owned());
    lines.push("A recovered Writer has one replica, even if the lost one had several.".to_owned());
    if let Some(next) = next {
        lines.extend([
            "Permissions and subscriptions are those of the newest snapshot, if there was one. Grant \
             the others again with `pyramid stream grant` and `pyramid sub create`."
                .to_owned(),
            "Start `pyramid-writer` on this data directory, with the same object store and keys."
                .to_owned(),
            format!("Or start a local Writer: {next}"),
        ]);
    }
    lines
}

fn describe_loss(stream: &LostStream) -> String {
    let name = stream.name.clone().unwrap_or_else(|| format!("stream id {}", stream.stream_id));
    format!(
        "{name} is lost: the stream key is missing or the stream was deleted; the stream's objects \
         are left in place"
    )
}

fn to_json(report: &RecoveryReport, names: &ObjectNames, next: Option<&str>) -> Value {
    let streams = report.streams.iter().map(|stream| {
        let missing = stream.missing.iter();
        let missing =
            missing.map(|range| json!({"from": range.start.get(), "to": range.end.get()}));
        json!({
            "name": stream.name,
            "former_name": stream.former_name,
            "stream_id": stream.stream_id.get(),
            "first_offset": stream.first_offset.get(),
            "next_offset": stream.next_offset.get(),
            "newest_time_ms": stream.newest_ms,
            "missing": missing.collect::<Vec<_>>(),
            "known_offset": stream.known_offset.get(),
        })
    });
    let lost = report.lost_streams.iter();
    let lost = lost.map(|lost| json!({"name": lost.name, "stream_id": lost.stream_id.get()}));
    let skipped = |objects: &[SkippedObject]| -> Vec<Value> {
        let to_json =
            |one: &SkippedObject| json!({"object": one.key.to_string(), "reason": one.reason});
        objects.iter().map(to_json).collect()
    };
    json!({
        "recovered": next.is_some(),
        "complete": report.is_complete(),
        "cluster_id": names.cluster_id().to_string(),
        "epoch": report.epoch,
        "replicas": 1,
        "snapshot": report.snapshot.as_ref().map(ToString::to_string),
        "unreadable_snapshots": skipped(&report.unreadable_snapshots),
        "ignored_objects": skipped(&report.ignored_objects),
        "streams": streams.collect::<Vec<_>>(),
        "lost_streams": lost.collect::<Vec<_>>(),
        "next_command": next,
    })
}
