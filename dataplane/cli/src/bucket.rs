//! Opens the objects of a Writer without that Writer, for `pyramid recover`, `verify` and `export`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, anyhow, bail};
use pyramid_runtime::{Clock, SystemClock, SystemEntropy, Threads, past_time};
use pyramid_storage::object_store::StoreSettings;
use pyramid_storage::{ClusterId, ObjectNames, ObjectStore, clusters, owner_file};
use pyramid_writer::config::ObjectArgs;
use pyramid_writer::recover::{
    DrainError, Error, ExportTarget, Options, Recovery, RecoveryProgress, RecoverySource,
};
use tokio::sync::watch;

use crate::dev_dir::store;
use crate::exit::{EXIT_PROBLEMS, UsageError};
use crate::files::{InputFile, KeyFile};
use crate::offer;
use crate::output;
use crate::signals::{InterruptedError, ShutdownSignal};

/// The exit code for a failure that has no other one.
const EXIT_FAILED: u8 = 1;
/// The exit code for an object store that could not be read completely (`EX_IOERR`).
const EXIT_UNREADABLE: u8 = 74;

/// The memory in which archived records are collected into chunks.
const BUFFER_BYTES: u64 = 256 << 20;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct BucketArgs {
    /// Object store of the Writer: `s3://BUCKET`, `gs://BUCKET`, `az://ACCOUNT/CONTAINER` or
    /// `file:DIR`. Default: the object store of the data directory.
    #[arg(long, env = "PYRAMID_OBJECT_STORE", value_name = "URL")]
    pub(crate) object_store: Option<String>,

    #[command(flatten)]
    pub(crate) objects: ObjectArgs,

    /// Key file of the Writer. `-` is standard input. Default: the key file in the data directory.
    #[arg(long, env = "PYRAMID_KEK_FILE", value_name = "FILE")]
    pub(crate) kek_file: Option<InputFile>,

    /// Cluster id, as 32 hexadecimal digits. Default: the only cluster in the object store.
    #[arg(long, value_name = "ID")]
    cluster_id: Option<ClusterId>,
}

/// The object store is unavailable. This implies nothing about the integrity of its contents.
#[derive(Debug, thiserror::Error)]
#[error("the object store could not be read, so its contents were not checked")]
pub(crate) struct StoreUnavailableError;

/// The object store can be read, but refuses a write.
#[derive(Debug, thiserror::Error)]
#[error("a recovery must write to the object store, but a write failed")]
pub(crate) struct StoreUnwritableError;

/// Returns the exit code for a failed command.
pub(crate) fn exit_code(error: &anyhow::Error) -> u8 {
    if error.is::<StoreUnavailableError>() || error.is::<StoreUnwritableError>() {
        EXIT_UNREADABLE
    } else if error.downcast_ref::<Error>().is_some_and(is_damage) {
        EXIT_PROBLEMS
    } else {
        EXIT_FAILED
    }
}

/// Returns whether the objects are damaged or incomplete, so that no other key or store would help.
fn is_damage(error: &Error) -> bool {
    matches!(
        error,
        Error::NoLog { .. }
            | Error::NoOwnerFile { .. }
            | Error::OwnerFile(owner_file::Error::InvalidFile { .. })
            | Error::SeveralHistories { .. }
            | Error::Drain(DrainError::Pending(_))
            | Error::Damaged(_)
            | Error::IncompleteExport(_)
            | Error::OutcomeMismatch(_)
            | Error::Image(_)
    )
}

/// Refuses an age with a sign, which means the future or could mean it.
pub(crate) fn parse_until(text: &str) -> Result<u64, String> {
    if text.starts_with(['+', '-']) {
        return Err("expected a time, or an age without a sign, such as 15m".to_owned());
    }
    output::parse_time(text)
}

/// The objects of one cluster, and their keys.
pub(crate) struct Bucket {
    pub(crate) settings: StoreSettings,
    pub(crate) prefix: String,
    /// The store, which is opened only for reading at first.
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) names: ObjectNames,
    pub(crate) key_file: KeyFile,
}

impl BucketArgs {
    /// Adds the object store flags that `pyramid dev` was last started with.
    pub(crate) fn with_recorded_flags(self, data_dir: &Path) -> anyhow::Result<Self> {
        self.remember(data_dir);
        let (object_store, objects) =
            store::merge_recorded_flags(data_dir, self.object_store, self.objects)?;
        Ok(Self {
            object_store,
            objects,
            kek_file: self.kek_file,
            cluster_id: self.cluster_id,
        })
    }

    /// Makes offered commands read the same objects with the same keys.
    fn remember(&self, data_dir: &Path) {
        offer::remember(self.store_options());
        let default_key_file = data_dir.join("kek");
        let key_file = match &self.kek_file {
            Some(file) => file.path().filter(|it| it.is_file() || it.is_dir()),
            None => self.object_store.as_ref().map(|_| &*default_key_file),
        };
        offer::remember([
            ("--kek-file", key_file.map(offer::absolute)),
            ("--cluster-id", self.cluster_id.map(|it| it.to_string())),
        ]);
        if self.object_store.is_none() {
            offer::remember_data_dir(data_dir);
        }
    }

    /// Returns the flags that select the object store from any directory.
    pub(crate) fn store_options(&self) -> [(&'static str, Option<String>); 6] {
        let ObjectArgs {
            store_prefix,
            store_endpoint,
            store_region,
            store_ca,
            store_credentials,
        } = self.objects.clone();
        let url = self
            .object_store
            .clone()
            .map(|url| match url.strip_prefix("file:") {
                Some(path) => format!("file:{}", offer::absolute(Path::new(path))),
                None => url,
            });
        let path = |path: Option<PathBuf>| path.as_deref().map(offer::absolute);
        [
            ("--object-store", url),
            (
                "--store-prefix",
                Some(store_prefix).filter(|it| !it.is_empty()),
            ),
            ("--store-endpoint", store_endpoint),
            ("--store-region", store_region),
            ("--store-ca", path(store_ca)),
            ("--store-credentials", path(store_credentials)),
        ]
    }

    /// Opens the objects for reading. Without `--cluster-id`, the store must contain exactly one.
    pub(crate) async fn open(&self, data_dir: &Path) -> anyhow::Result<Bucket> {
        let url = match &self.object_store {
            Some(url) => url.clone(),
            None => format!("file:{}", objects_dir(data_dir)?.display()),
        };
        let (settings, prefix) = self.objects.clone().into_settings(&url)?;
        let default_key_file = InputFile::Path(data_dir.join("kek"));
        let key_file = KeyFile::read(self.kek_file.as_ref().unwrap_or(&default_key_file))?;
        if let StoreSettings::Directory(directory) = &settings
            && !directory.is_dir()
        {
            let error = anyhow!(
                "directory {} does not exist; check --object-store",
                directory.display()
            );
            return Err(error.context(StoreUnavailableError));
        }
        let store = settings.open_to_read().await;
        let store = store
            .map_err(anyhow::Error::from)
            .context(StoreUnavailableError)?;
        let cluster = match self.cluster_id {
            Some(cluster) => cluster,
            None => find_sole_cluster(Arc::clone(&store), &prefix, &settings).await?,
        };
        let names = ObjectNames::new(&prefix, cluster).context("--store-prefix")?;
        Ok(Bucket {
            settings,
            prefix,
            store,
            names,
            key_file,
        })
    }
}

impl Bucket {
    /// Reads what a recovery would restore.
    pub(crate) async fn plan(
        &self,
        options: Options,
        progress: watch::Sender<RecoveryProgress>,
    ) -> anyhow::Result<Recovery> {
        self.plan_stream(options, None, progress).await
    }

    /// Like [`Self::plan`], but if `only` names a stream, the chunks of all others are ignored.
    pub(crate) async fn plan_stream(
        &self,
        options: Options,
        only: Option<ExportTarget<'_>>,
        progress: watch::Sender<RecoveryProgress>,
    ) -> anyhow::Result<Recovery> {
        // A future time must not become valid because a large bucket takes long to read.
        let wall_ms = SystemClock.wall_ms();
        let opened = Recovery::open_stream(self.source(), options, only, progress).await;
        let recovery = opened.map_err(explain_error)?;
        if let Some(until_ms) = only.and_then(|it| it.until_ms) {
            past_time::check(until_ms, wall_ms, recovery.report().newest_ms)
                .map_err(|error| UsageError(format!("--until: {error}")))?;
        }
        Ok(recovery)
    }

    pub(crate) fn source(&self) -> RecoverySource {
        RecoverySource {
            store: Arc::clone(&self.store),
            names: self.names.clone(),
            keks: self.key_file.keks.clone(),
            entropy: Arc::new(SystemEntropy),
            threads: Threads::Dedicated,
            buffer_bytes: BUFFER_BYTES,
        }
    }
}

/// Returns the object directory of a `pyramid dev`, which does not have to be running.
fn objects_dir(data_dir: &Path) -> anyhow::Result<PathBuf> {
    let objects = data_dir.join("objects");
    if !objects.is_dir() {
        bail!(
            "{} contains no `pyramid dev` objects; pass --data-dir, or --object-store and \
             --kek-file",
            data_dir.display()
        );
    }
    Ok(objects)
}

async fn find_sole_cluster(
    store: Arc<dyn ObjectStore>,
    prefix: &str,
    settings: &StoreSettings,
) -> anyhow::Result<ClusterId> {
    let found = clusters::find(store, prefix)
        .await
        .context(StoreUnavailableError)?;
    let with_file = || found.iter().filter(|cluster| cluster.has_owner_file);
    let location = if prefix.is_empty() {
        settings.to_string()
    } else {
        format!("{settings} under {prefix}/")
    };
    match (with_file().count(), &found[..]) {
        (1, _) => with_file()
            .map(|cluster| cluster.id)
            .next()
            .context("no cluster found"),
        (0, [orphan]) => Ok(orphan.id),
        (_, []) => Err(anyhow!(
            "{location} contains no Pyramid objects; check --object-store and --store-prefix"
        )),
        (_, several) => {
            let ids: Vec<_> = several
                .iter()
                .map(|cluster| cluster.id.to_string())
                .collect();
            Err(anyhow!(
                "{location} contains several clusters; pass --cluster-id with one of {}",
                ids.join(", ")
            ))
        }
    }
}

/// Runs `work` with a progress bar until it completes or a signal arrives.
pub(crate) async fn with_progress<T, W>(
    work: impl FnOnce(watch::Sender<RecoveryProgress>) -> W,
) -> anyhow::Result<T>
where
    W: Future<Output = anyhow::Result<T>>,
{
    let (progress, mut changes) = watch::channel(RecoveryProgress::default());
    let line = output::ProgressIndicator::steps();
    let interrupt = ShutdownSignal::listen()?;
    let mut work = Box::pin(work(progress));
    let mut step = None;
    let mut printed_cause = String::new();
    loop {
        tokio::select! {
            biased;
            () = interrupt.wait() => return Err(InterruptedError.into()),
            done = &mut work => return done,
            Ok(()) = changes.changed() => {
                let RecoveryProgress { phase, done, total, wait_reason } =
                    changes.borrow_and_update().clone();
                if let Some(cause) = wait_reason.filter(|cause| *cause != printed_cause) {
                    output::print_notice(&format!("waiting (Ctrl-C gives up): {cause}"));
                    printed_cause = cause;
                }
                if step.replace((phase, total)) != Some((phase, total)) {
                    line.step(phase.text(), u64::try_from(total).ok().filter(|total| *total > 0));
                }
                line.set(u64::try_from(done).unwrap_or(u64::MAX));
            }
        }
    }
}

/// Marks a failure of the object store, which has its own exit code, and formats times.
pub(crate) fn explain_error(error: Error) -> anyhow::Error {
    if let Error::BeforeWindow { earliest_ms } = &error {
        let time = output::format_time(*earliest_ms);
        return anyhow!("{error}; the earliest time that --until reaches is {time}");
    }
    if error.is_write_failure() {
        return anyhow::Error::from(error).context(StoreUnwritableError);
    }
    if error.is_store_failure() {
        return anyhow::Error::from(error).context(StoreUnavailableError);
    }
    error.into()
}
