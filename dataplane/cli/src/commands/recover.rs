//! `pyramid recover`: rebuilds a data directory from the object store and the key file.
//!
//! The recovery itself is in `pyramid_writer::recover`. This module adds the files that
//! `pyramid dev` needs: the key file and the recorded object store.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use pyramid_protocol::DrainToken;
use pyramid_runtime::create_directory;
use pyramid_storage::Keks;
use pyramid_storage::object_store::Error as StoreError;
use pyramid_storage::probe::{ProbeError, ProbeTrigger};
use pyramid_telemetry::commands;
use pyramid_wal::disk::RealDisk;
use pyramid_wal::{self as wal, WalIdentity};
use pyramid_writer::config::{SEGMENT_BYTES, parse_segment_bytes};
use pyramid_writer::log::data_dir::{DataDir, DataDirState};
use pyramid_writer::recover::{Error, Options, Recovery, RecoveryReport};
use serde_json::Value;

use crate::bucket::{
    Bucket, BucketArgs, StoreUnavailableError, StoreUnwritableError, explain_error, with_progress,
};
use crate::dev_dir::{self, DATA_DIR, store};
use crate::exit::ProblemsError;
use crate::files::{InputFile, KeyFile};
use crate::offer;
use crate::output::{Output, ignore_closed};
use crate::recovery_report::print_report;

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
    /// the new one lacks the records that it has not archived.
    #[arg(long)]
    take_over: bool,

    /// Continue although objects or keys are missing, or intact records are left out. Nothing is
    /// deleted. A missing chunk becomes readable when it is restored later.
    #[arg(long)]
    allow_loss: bool,

    /// Rebuild the streams from their chunks alone; see docs/reference/recovery.md#the-last-resort.
    #[arg(long, hide = true)]
    from_chunks: bool,

    /// Check a planned move with the token from `pyramid drain`: wait until the store holds that drain
    /// and all chunks, and fail if it was undone. The drained Writer may still be running. With
    /// --dry-run or --allow-loss, fail instead of waiting for the drain.
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["from_chunks", "epoch"])]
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
    if !args.dry_run {
        offer::remember_data_dir(&args.data_dir);
    }
    let args = Args {
        bucket: args.bucket.clone().with_recorded_flags(&args.data_dir)?,
        ..args
    };
    let mut bucket = args.bucket.open(&args.data_dir).await?;
    let options = Options {
        take_over: args.take_over,
        allow_loss: args.allow_loss,
        from_chunks: args.from_chunks,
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
            install_key(kek_file, &path.join("kek"), &bucket.key_file)?;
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
    ignore_closed(output.advise([line], None::<Value>))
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
fn install_key(from: &InputFile, to: &Path, key_file: &KeyFile) -> anyhow::Result<()> {
    if to.exists() {
        ensure!(
            Keks::load(to)? == key_file.keks,
            "{} contains different keys than {from}; move the first file away, and keep it for as \
             long as an object may need its keys",
            to.display()
        );
        return Ok(());
    }
    if let Some(text) = &key_file.text {
        let written = dev_dir::write(to, text.as_bytes());
        return written.with_context(|| format!("copy {from} to {}", to.display()));
    }
    let copy = |from: &Path, to: &Path| {
        let written = fs::read(from).and_then(|key| dev_dir::write(to, &key));
        written.with_context(|| format!("copy {} to {}", from.display(), to.display()))
    };
    let from = from.path().context("the keys are not in a directory")?;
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
    let segment_bytes = Some(args.segment_bytes).filter(|it| *it != SEGMENT_BYTES);
    let options = [("--data-dir", Some(offer::absolute(&args.data_dir)))]
        .into_iter()
        .chain(args.bucket.store_options())
        .chain([("--segment-bytes", segment_bytes.map(|it| it.to_string()))]);
    let words = options.filter_map(|(flag, value)| Some(commands::option(flag, &value?)));
    let words: Vec<_> = words.flatten().collect();
    commands::complete_command(&format!("pyramid dev {}", words.join(" ")))
}
