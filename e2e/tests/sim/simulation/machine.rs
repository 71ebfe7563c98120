//! The Writer's simulated machine: its disk, clock and key file, and the real replica.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, ensure};
use clap::Parser;
use pyramid_protocol::{Clock, SeededEntropy, Threads};
use pyramid_storage::{Keks, MemoryStore};
use pyramid_writer::config::{Args, Config};
use pyramid_writer::log::data_dir::DataDir;
use pyramid_writer::log::disk::sim::{Operation, SimDisk};
use pyramid_writer::log::raft::Timing;
use pyramid_writer::log::wal;
use pyramid_writer::objects::keks::SharedKeks;
use pyramid_writer::objects::recover::{self, Recovery};
use pyramid_writer::replica::{self, Environment};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::network::{Host, Network};
use super::objects;
use super::plan::WriterSizes;

/// The addresses of the Writer's stream API and Admin service.
pub(super) const WRITER: &str = "writer:7400";
pub(super) const ADMIN: &str = "writer:7402";

/// The wall clock at the start of a run, in Unix milliseconds.
const START_MS: u64 = 1_800_000_000_000;

/// The kind of crash, which determines what survives on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Crash {
    /// Only the process dies, and the page cache survives.
    Kill,
    /// Any subset of the unsynced data may survive.
    PowerCut,
    /// No unsynced data survives.
    LostCache,
}

/// A Writer's environment and its current process.
pub(super) struct Machine {
    pub(super) disk: SimDisk,
    pub(super) store: Arc<MemoryStore>,
    pub(super) key_file: KeyFile,
    pub(super) clock: Arc<WallClock>,
    /// The configuration of the WAL.
    pub(super) wal: wal::Config,
    config: Config,
    network: Network,
    rng: StdRng,
    running: JoinSet<Result<(), replica::Error>>,
    shutdown: CancellationToken,
    /// The start and end time of each process.
    runs: Vec<(Instant, Option<Instant>)>,
    /// The disk operations of all earlier processes.
    operations: Vec<Operation>,
}

impl Machine {
    pub(super) fn new(sizes: &WriterSizes, network: &Network, seed: u64) -> anyhow::Result<Self> {
        let (config, disk) = (config(sizes)?, SimDisk::new());
        Ok(Self {
            wal: replica::wal_config(&config, &disk),
            disk,
            store: Arc::new(MemoryStore::new()),
            key_file: KeyFile::new(seed)?,
            clock: Arc::new(WallClock { started: Instant::now(), ahead_ms: AtomicI64::new(0) }),
            config,
            network: network.clone(),
            rng: StdRng::seed_from_u64(seed),
            running: JoinSet::new(),
            shutdown: CancellationToken::new(),
            runs: Vec::new(),
            operations: Vec::new(),
        })
    }

    /// Creates a second machine with this disk that shares the object store, keys and wall clock.
    /// It has a separate network, so no client calls its Writer.
    pub(super) fn second(&mut self, disk: SimDisk) -> anyhow::Result<Self> {
        let seed = self.rng.random();
        Ok(Self {
            disk,
            store: Arc::clone(&self.store),
            key_file: self.key_file.copy()?,
            clock: Arc::clone(&self.clock),
            wal: self.wal,
            config: self.config.clone(),
            network: Network::new(seed, Duration::ZERO),
            rng: StdRng::seed_from_u64(seed),
            running: JoinSet::new(),
            shutdown: CancellationToken::new(),
            runs: Vec::new(),
            operations: Vec::new(),
        })
    }

    /// Discards the disk and rebuilds it from the object store and the key file. The Writer must be
    /// down.
    pub(super) fn recover(
        &mut self,
    ) -> anyhow::Result<impl Future<Output = anyhow::Result<recover::RecoveryReport>> + use<>> {
        self.disk = SimDisk::new();
        let source = recover::RecoverySource {
            store: Arc::clone(&self.store) as _,
            names: objects::names()?,
            keks: self.key_file.keks()?,
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
            threads: Threads::One,
        };
        let (disk, wal) = (Arc::new(self.disk.clone()), self.wal);
        Ok(async move {
            let (options, progress) = (recover::Options::default(), watch::Sender::default());
            let recovery = Recovery::open(source, options, progress).await?;
            Ok(recovery.run(&mut DataDir::open(disk)?, &wal).await?)
        })
    }

    /// Makes the Writer scan for orphaned and lost objects every second and delete orphans after
    /// ten.
    pub(super) fn with_small_orphan_age(mut self) -> Self {
        self.config.chunks.orphan_age = Duration::from_secs(10);
        self
    }

    /// Makes the Writer delete unreferenced objects within minutes.
    pub(super) fn with_short_waits(mut self) -> Self {
        self.config.url_life = Duration::from_secs(5);
        self.config.chunks.delete_wait = Duration::from_secs(10);
        self.config.chunks.orphan_age = Duration::from_secs(300);
        self
    }

    /// Slows down heartbeats, which would otherwise dominate simulations of hours.
    pub(super) fn with_rare_heartbeats(mut self) -> Self {
        self.config.timing = Timing {
            heartbeat: Duration::from_secs(1),
            election_min: Duration::from_secs(2),
            election_max: Duration::from_secs(4),
        };
        self
    }

    /// Starts the Writer on the current disk contents.
    pub(super) fn start(&mut self) {
        self.runs.push((Instant::now(), None));
        self.shutdown = CancellationToken::new();
        let environment = Environment {
            disk: Arc::new(self.disk.clone()),
            store: Arc::clone(&self.store) as _,
            keks: SharedKeks::load(&self.key_file.path()).expect("the key file is valid"),
            clock: Arc::clone(&self.clock) as _,
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
            threads: Threads::One,
            writer: self.network.listen(Host::Writer, WRITER),
            admin: self.network.listen(Host::Writer, ADMIN),
            ops: None,
            tls: None,
        };
        let running = replica::run(self.config.clone(), environment, || (), self.shutdown.clone());
        self.running.spawn(Box::pin(running));
    }

    /// Waits until the Writer exits, either with an error or because it was stopped.
    pub(super) async fn wait_for_exit(&mut self) -> anyhow::Result<Result<(), replica::Error>> {
        let Some(ended) = self.running.join_next().await else {
            return std::future::pending().await;
        };
        let ended = ended.context("the Writer panicked")?;
        let is_requested = self.shutdown.is_cancelled();
        ensure!(is_requested || ended.is_err(), "the Writer stopped for no reason");
        Ok(ended)
    }

    /// Kills the Writer and leaves its disk in the state that this kind of crash produces.
    pub(super) fn crash(&mut self, crash: Crash) {
        self.running.abort_all();
        self.running = JoinSet::new();
        if let Some((_, ended)) = self.runs.last_mut() {
            ended.get_or_insert_with(Instant::now);
        }
        self.network.cut_off(Host::Writer);
        self.operations.extend(self.disk.trace());
        let left = match crash {
            Crash::Kill => self.disk.after_kill(),
            Crash::LostCache => self.disk.after_power_cut(|_| false),
            Crash::PowerCut => {
                // Vary the survival rate, so that sometimes almost all or almost nothing survives.
                let survives = self.rng.random_range(0..=10_u32);
                self.disk.after_power_cut(|_| self.rng.random_range(0..10) < survives)
            }
        };
        // Remaining tasks of the old process must not write to the disk.
        self.disk.crash_at(self.disk.operations());
        self.disk = left;
    }

    /// Requests a graceful shutdown, like SIGTERM.
    pub(super) fn stop(&self) {
        self.shutdown.cancel();
    }

    /// Returns how long Writers have been running since `since`, by the monotonic clock.
    pub(super) fn ran_since(&self, since: Instant) -> Duration {
        let runs = self.runs.iter().map(|(started, ended)| {
            let ended = ended.unwrap_or_else(Instant::now);
            ended.saturating_duration_since(since.max(*started))
        });
        runs.sum()
    }

    /// Whether a Writer has run for long enough to delete trimmed or orphaned chunks.
    pub(super) fn may_delete_chunks(&self) -> bool {
        let wait = self.config.chunks.delete_wait.min(self.config.chunks.orphan_age);
        self.runs.first().is_some_and(|(started, _)| self.ran_since(*started) >= wait)
    }

    /// Returns the disk operations of all processes so far.
    pub(super) fn operations(&self) -> Vec<Operation> {
        let mut operations = self.operations.clone();
        operations.extend(self.disk.trace());
        operations
    }

    /// Makes one of the next disk operations fail.
    pub(super) fn fail_soon(&mut self) {
        let operation = self.soon();
        self.disk.fail_at(operation, io::ErrorKind::Other);
    }

    /// Makes all disk operations fail, starting with one of the next, as in a crash.
    pub(super) fn crash_soon(&mut self) {
        let operation = self.soon();
        self.disk.crash_at(operation);
    }

    fn soon(&mut self) -> usize {
        self.disk.operations() + self.rng.random_range(0..30)
    }
}

fn config(sizes: &WriterSizes) -> anyhow::Result<Config> {
    let line = "pyramid-writer --data-dir data --object-store file:objects --kek-file kek \
                --memory-bytes-max 201326592";
    let mut config = Args::try_parse_from(line.split_whitespace())?.replica.into_config()?;
    config.segment_bytes = sizes.segment_bytes;
    config.cache_bytes_max = sizes.cache_bytes;
    config.checkpoint_bytes = sizes.checkpoint_bytes;
    config.wal_bytes_max = Some(sizes.wal_bytes);
    config.chunks.chunk_bytes = sizes.chunk_bytes;
    config.chunks.chunk_age = sizes.chunk_age;
    config.timing = Timing {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(200),
        election_max: Duration::from_millis(400),
    };
    Ok(config)
}

/// A wall clock that follows the runtime's clock and can jump.
pub(super) struct WallClock {
    started: Instant,
    ahead_ms: AtomicI64,
}

impl WallClock {
    pub(super) fn jump(&self, by_ms: i64) {
        self.ahead_ms.fetch_add(by_ms, Ordering::Relaxed);
    }
}

impl Clock for WallClock {
    fn wall_ms(&self) -> u64 {
        let elapsed = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let now = START_MS.saturating_add(elapsed);
        now.saturating_add_signed(self.ahead_ms.load(Ordering::Relaxed))
    }
}

/// The Writer's key file. It is a real file, because the Writer reloads it periodically.
pub(super) struct KeyFile {
    dir: TempDir,
    /// The text of each key, oldest first.
    keys: Vec<String>,
    /// The number of keys that were ever generated.
    count: u32,
}

impl KeyFile {
    /// Creates a file with one key.
    pub(super) fn new(seed: u64) -> anyhow::Result<Self> {
        let mut file = Self { dir: tempfile::tempdir()?, keys: Vec::new(), count: 0 };
        file.rotate(seed)?;
        Ok(file)
    }

    /// Creates another file with the same keys.
    pub(super) fn copy(&self) -> anyhow::Result<Self> {
        let (keys, count) = (self.keys.clone(), self.count);
        let copy = Self { dir: tempfile::tempdir()?, keys, count };
        copy.write()?;
        Ok(copy)
    }

    /// Appends a new key, like `pyramid keys rotate`.
    pub(super) fn rotate(&mut self, seed: u64) -> anyhow::Result<()> {
        self.count += 1;
        let key = Keks::generate(&format!("kek-{}", self.count), &SeededEntropy::new(seed));
        self.keys.push(key.to_string());
        self.write()
    }

    /// Removes all keys except the newest.
    pub(super) fn forget_old(&mut self) -> anyhow::Result<()> {
        self.keys.drain(..self.keys.len() - 1);
        self.write()
    }

    pub(super) fn path(&self) -> PathBuf {
        self.dir.path().join("kek")
    }

    pub(super) fn keks(&self) -> anyhow::Result<Keks> {
        Ok(Keks::load(&self.path())?)
    }

    fn write(&self) -> anyhow::Result<()> {
        Ok(fs::write(self.path(), self.keys.concat())?)
    }
}
