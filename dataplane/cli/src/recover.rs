//! `pyramid recover`: a data directory from the object store and the key file alone.
//!
//! What is recovered, and how, is decided in `pyramid_writer::objects::recover`. Here are the files beside it that a
//! `pyramid dev` needs: its key file, and what it remembers of its object store.
//!
//! What was recovered, for people and for programs.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use pyramid_protocol::{SystemEntropy, Threads, create_directory};
use pyramid_storage::{ClusterId, Keks, ObjectNames, ObjectStore};
use pyramid_writer::config::ObjectArgs;
use pyramid_writer::log::data_dir::{self, Contents, DataDir, Identity};
use pyramid_writer::log::disk::RealDisk;
use pyramid_writer::log::wal;
use pyramid_writer::objects::recover::{
    Error, LostStream, Options, Progress, Recovery, Report, Source,
};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::dev_dir::{self, DATA_DIR, store};
use crate::output::{self, Format, Output, counted, format_time, shell_word, table, unless_closed};
use crate::signals::{Interrupt, Interrupted};
use crate::verify;

/// Something is missing in the object store.
const INCOMPLETE: u8 = 1;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid recover --dry-run                    what would come back if the log of ./.pyramid were lost
  pyramid recover --dry-run --verify           the same, and reads every object: a drill
  pyramid recover --object-store file:backup/objects --kek-file kek --data-dir recovered --take-over
                                               from a copy, whose Writer may run elsewhere
  pyramid recover --object-store s3://records --s3-region eu-central-1 --kek-file kek \\
                  --data-dir recovered

Brings back every record that was shipped. What only the lost log had is gone; applications that have
read it stop and say up to where they are right. Then `pyramid dev` starts on the data directory.

A Writer that may still run is asked first, which takes up to 20 seconds. It can be interrupted at any
time and run again.

Exit codes: 0 done; 1 refused or failed, or, with --dry-run, something is missing in the object store;
2 the command line is wrong; 74 the object store could not be read.")]
pub(crate) struct Args {
    /// Where the Writer is to begin. There must be no log; the directory is made if it is missing.
    #[arg(long, env = "PYRAMID_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,

    /// Where the objects are: `s3://BUCKET` or `file:DIR`. Default: in the data directory.
    #[arg(long, env = "PYRAMID_OBJECT_STORE", value_name = "URL")]
    object_store: Option<String>,

    #[command(flatten)]
    objects: ObjectArgs,

    /// The key file of the lost Writer. Default: that of the data directory.
    #[arg(long, alias = "kek", env = "PYRAMID_KEK_FILE", value_name = "FILE")]
    kek_file: Option<PathBuf>,

    /// Which cluster, as 32 hexadecimal digits. Default: the one whose objects are there.
    #[arg(long, value_name = "ID")]
    cluster: Option<ClusterId>,

    /// Take the objects also from a Writer that runs. It stops within seconds, and what it has not shipped
    /// is lost.
    #[arg(long)]
    take_over: bool,

    /// Give up what needs a key that the key file lacks, and bring back the rest.
    #[arg(long)]
    allow_lost_keys: bool,

    /// Only say what would be brought back. Changes nothing, and disturbs no Writer.
    #[arg(long)]
    dry_run: bool,

    /// Also read every object that would be needed, from its first byte to its last.
    #[arg(long, requires = "dry_run")]
    verify: bool,
}

/// Recovers, or says what would be recovered. Returns the exit code.
///
/// # Errors
///
/// Nothing was recovered.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<u8> {
    let url = match &args.object_store {
        Some(url) => url.clone(),
        None => format!("file:{}", verify::objects_of(&args.data_dir)?.display()),
    };
    let (settings, prefix) = args.objects.clone().into_settings(&url)?;
    let own_key = args.data_dir.join("kek");
    let keks = Keks::load(args.kek_file.as_deref().unwrap_or(&own_key))?;
    let (store, names) = verify::open(&settings, &prefix, args.cluster).await?;
    let options = Options {
        take_over: args.take_over,
        allow_lost_keys: args.allow_lost_keys,
        ..Options::default()
    };
    let bucket = Bucket { names, keks, options };
    if args.dry_run {
        return bucket.plan(store, args.verify, output).await;
    }
    let store = settings.open().await.map_err(anyhow::Error::from).context(verify::Unreadable)?;
    let report = bucket.build(store, &args, &prefix).await?;
    unless_closed(print_report(&report, &bucket.names, Some(&next_command(&args)), output))?;
    Ok(0)
}

/// What is recovered, and with which key.
struct Bucket {
    names: ObjectNames,
    keks: Keks,
    options: Options,
}

impl Bucket {
    async fn open(
        &self,
        store: Arc<dyn ObjectStore>,
        progress: watch::Sender<Progress>,
    ) -> anyhow::Result<Recovery> {
        let source = Source {
            store,
            names: self.names.clone(),
            keks: self.keks.clone(),
            entropy: Arc::new(SystemEntropy),
            threads: Threads::Many,
        };
        Recovery::open(source, self.options, progress).await.map_err(explain)
    }

    async fn plan(
        &self,
        store: Arc<dyn ObjectStore>,
        verifies: bool,
        output: &mut Output,
    ) -> anyhow::Result<u8> {
        let read_from = Arc::clone(&store);
        let (recovery, report, expected) = shown(|progress| async move {
            let recovery = self.open(read_from, progress).await?;
            let (report, expected) = recovery.plan().await.map_err(explain)?;
            Ok((recovery, report, expected))
        })
        .await?;
        unless_closed(print_report(&report, &self.names, None, output))?;
        let code = if report.is_whole() { 0 } else { INCOMPLETE };
        if !verifies {
            return Ok(code);
        }
        let now = async { recovery.plan().await.map(|(_, now)| now).map_err(explain) };
        let verified = verify::of_recovery(store, &self.names, &self.keks, expected, now, output);
        Ok(code.max(verified.await?))
    }

    async fn build(
        &self,
        store: Arc<dyn ObjectStore>,
        args: &Args,
        prefix: &str,
    ) -> anyhow::Result<Report> {
        let locked = dev_dir::lock(&args.data_dir).await?;
        let path = &locked.path;
        let disk = RealDisk::open(path).context("open the data directory")?;
        let mut directory = DataDir::open(Arc::new(disk)).map_err(Error::DataDir)?;
        if let Contents::Member(Identity { node_id, .. }) = directory.contents() {
            return Err(Error::DataDir(data_dir::Error::Foreign { node_id }).into());
        }
        shown(|progress| async move {
            let recovery = self.open(store, progress).await?;
            // Only now: those of another cluster must not stay behind.
            if let Some(kek_file) = &args.kek_file {
                keep_key(kek_file, &path.join("kek"), &self.keks)?;
            }
            store::remember(path, args.object_store.as_deref(), prefix)?;
            // Streams that no snapshot names come back without rights.
            dev_dir::write(&path.join(dev_dir::RIGHTS_DUE), b"")?;
            let bytes_max = wal::default_bytes_max(directory.disk().volume().ok());
            let wal = wal::Config::new(bytes_max, 0);
            recovery.run(&mut directory, &wal).await.map_err(explain)
        })
        .await
    }
}

/// Shows how far the work is, until it is done or a signal comes.
async fn shown<T, W>(work: impl FnOnce(watch::Sender<Progress>) -> W) -> anyhow::Result<T>
where
    W: Future<Output = anyhow::Result<T>>,
{
    let (progress, mut changes) = watch::channel(Progress::default());
    let (line, interrupt) = (output::Progress::steps(), Interrupt::listen()?);
    let mut work = Box::pin(work(progress));
    let mut step = None;
    loop {
        tokio::select! {
            biased;
            () = interrupt.asked() => return Err(Interrupted.into()),
            done = &mut work => return done,
            Ok(()) = changes.changed() => {
                let Progress { phase, done, total } = *changes.borrow_and_update();
                if step.replace((phase, total)) != Some((phase, total)) {
                    line.step(phase.text(), u64::try_from(total).ok().filter(|total| *total > 0));
                }
                line.set(u64::try_from(done).unwrap_or(u64::MAX));
            }
        }
    }
}

fn explain(error: Error) -> anyhow::Error {
    if error.is_of_store() {
        return anyhow::Error::from(error).context(verify::Unreadable);
    }
    error.into()
}

/// Copies the key file to where a `pyramid dev` looks for it.
fn keep_key(from: &Path, to: &Path, keks: &Keks) -> anyhow::Result<()> {
    if to.exists() {
        ensure!(
            Keks::load(to)? == *keks,
            "{} holds another key than {}; move it away if it is not needed",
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
    // As a Secret is mounted: one file for each key.
    let unfinished = to.with_extension("new");
    if unfinished.exists() {
        fs::remove_dir_all(&unfinished)?;
    }
    create_directory(&unfinished, 0o700)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if !name.as_encoded_bytes().starts_with(b".") {
            copy(&from.join(&name), &unfinished.join(&name))?;
        }
    }
    Ok(fs::rename(&unfinished, to)?)
}

/// What starts the Writer.
fn next_command(args: &Args) -> String {
    let Args { data_dir, object_store, objects, .. } = args;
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
    ];
    let given = flags.iter().filter_map(|(flag, value)| {
        value.as_ref().map(|value| format!(" {flag} {}", shell_word(value)))
    });
    format!("pyramid dev{}", given.collect::<String>())
}

/// Prints it. `next` is the command that starts the Writer; `None`: nothing was changed.
fn print_report(
    report: &Report,
    names: &ObjectNames,
    next: Option<&str>,
    output: &mut Output,
) -> anyhow::Result<()> {
    match output.format() {
        Format::Json => output.json(&to_json(report, names, next))?,
        Format::Text => {
            for line in to_text(report, names, next) {
                output.line(line)?;
            }
        }
    }
    output.flush()
}

fn to_text(report: &Report, names: &ObjectNames, next: Option<&str>) -> Vec<String> {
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
    let mut lines = table(2, &["STREAM", "NEWEST RECORD", "FIRST", "NEXT"], &rows);
    lines.push(String::new());
    for stream in &report.streams {
        lines.extend(stream.losses().iter().map(|loss| format!("{}: {loss}", stream.name)));
    }
    lines.extend(report.lost_streams.iter().map(lost));
    for snapshot in &report.unreadable_snapshots {
        lines.push(format!("an older snapshot was used: {}", snapshot.reason));
    }
    let streams = counted(u64::try_from(report.streams.len()).unwrap_or(u64::MAX), "stream");
    let cluster_id = names.cluster_id();
    lines.push(match next {
        Some(_) => {
            format!("recovered {streams} of the cluster {cluster_id}, epoch {}", report.epoch)
        }
        None => format!("would recover {streams} of the cluster {cluster_id}"),
    });
    lines.push(
        "Records that were appended behind the newest ones and had not been shipped are not in the object \
         store."
            .to_owned(),
    );
    lines.extend(next.map(|next| format!("Start the Writer: {next}")));
    lines
}

fn lost(stream: &LostStream) -> String {
    let name = stream
        .name
        .clone()
        .unwrap_or_else(|| format!("the stream with the id {}", stream.stream_id));
    format!("{name} is lost: no key opens it, or it was deleted; its objects stay where they are")
}

fn to_json(report: &Report, names: &ObjectNames, next: Option<&str>) -> Value {
    let streams = report.streams.iter().map(|stream| {
        let missing = stream.missing.iter();
        let missing =
            missing.map(|range| json!({"from": range.start.get(), "to": range.end.get()}));
        json!({
            "name": stream.name,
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
    let unreadable = report.unreadable_snapshots.iter();
    let unreadable =
        unreadable.map(|one| json!({"object": one.key.to_string(), "reason": one.reason}));
    json!({
        "recovered": next.is_some(),
        "complete": report.is_whole(),
        "cluster_id": names.cluster_id().to_string(),
        "epoch": report.epoch,
        "snapshot": report.snapshot.as_ref().map(ToString::to_string),
        "unreadable_snapshots": unreadable.collect::<Vec<_>>(),
        "streams": streams.collect::<Vec<_>>(),
        "lost_streams": lost.collect::<Vec<_>>(),
        "next": next,
    })
}
