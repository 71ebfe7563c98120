//! The machine of the Writer: its disk, its clock, and the real replica on them.
//!
//! The key file of the Writer. It is a real one: the Writer reads it by itself, again and again.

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
use pyramid_writer::log::disk::{Operation, SimDisk};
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
use super::plan::Sizes;

/// Where the Writer serves, and where its Admin service is.
pub(super) const WRITER: &str = "writer:7400";
pub(super) const ADMIN: &str = "writer:7402";

/// The wall clock when a run begins. Unit: milliseconds since 1970.
const BEGAN_MS: u64 = 1_800_000_000_000;

/// What a crash leaves on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Crash {
    /// Only the process dies: the cache of the operating system stays.
    Kill,
    /// Of what was not synced, any part may be there.
    PowerCut,
    /// Nothing is there that was not synced.
    LostCache,
}

/// What makes a Writer, and the one that runs.
pub(super) struct Machine {
    pub(super) disk: SimDisk,
    pub(super) store: Arc<MemoryStore>,
    pub(super) key_file: KeyFile,
    pub(super) clock: Arc<WallClock>,
    /// The sizes of its log.
    pub(super) wal: wal::Config,
    config: Config,
    network: Network,
    rng: StdRng,
    running: JoinSet<Result<(), replica::Error>>,
    shutdown: CancellationToken,
    /// When each process started, and when it ended.
    runs: Vec<(Instant, Option<Instant>)>,
    /// What every process did to the disk.
    operations: Vec<Operation>,
}

impl Machine {
    pub(super) fn new(sizes: &Sizes, network: &Network, seed: u64) -> anyhow::Result<Self> {
        let (config, disk) = (config(sizes)?, SimDisk::new());
        Ok(Self {
            wal: replica::wal_config(&config, &disk),
            disk,
            store: Arc::new(MemoryStore::new()),
            key_file: KeyFile::new(seed)?,
            clock: Arc::new(WallClock { began: Instant::now(), ahead_ms: AtomicI64::new(0) }),
            config,
            network: network.clone(),
            rng: StdRng::seed_from_u64(seed),
            running: JoinSet::new(),
            shutdown: CancellationToken::new(),
            runs: Vec::new(),
            operations: Vec::new(),
        })
    }

    /// A second machine with this disk, and with the object store, the keys and the wall clock of the
    /// first one. Its network is another one, so nothing calls its Writer.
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

    /// Loses the disk, and builds a new one from the object store and the key file. The Writer must be down.
    pub(super) fn recover(
        &mut self,
    ) -> anyhow::Result<impl Future<Output = anyhow::Result<recover::Report>> + use<>> {
        self.disk = SimDisk::new();
        let source = recover::Source {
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

    /// The Writer looks for orphaned and lost objects every second, and deletes orphans after ten.
    pub(super) fn with_small_orphan_age(mut self) -> Self {
        self.config.chunks.orphan_age = Duration::from_secs(10);
        self
    }

    /// Objects that nobody needs go within minutes.
    pub(super) fn with_short_waits(mut self) -> Self {
        self.config.url_life = Duration::from_secs(5);
        self.config.chunks.delete_wait = Duration::from_secs(10);
        self.config.chunks.orphan_age = Duration::from_secs(300);
        self
    }

    /// For simulations of hours, most of which would be heartbeats.
    pub(super) fn with_rare_heartbeats(mut self) -> Self {
        self.config.timing = Timing {
            heartbeat: Duration::from_secs(1),
            election_min: Duration::from_secs(2),
            election_max: Duration::from_secs(4),
        };
        self
    }

    /// Starts the Writer on what the disk holds.
    pub(super) fn start(&mut self) {
        self.runs.push((Instant::now(), None));
        self.shutdown = CancellationToken::new();
        let environment = Environment {
            disk: Arc::new(self.disk.clone()),
            store: Arc::clone(&self.store) as _,
            keks: SharedKeks::load(&self.key_file.path()).expect("there is a key file"),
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

    /// Waits until the Writer ends: by itself with an error, or because it was told to.
    pub(super) async fn ended(&mut self) -> anyhow::Result<Result<(), replica::Error>> {
        let Some(ended) = self.running.join_next().await else {
            return std::future::pending().await;
        };
        let ended = ended.context("the Writer panicked")?;
        let is_told = self.shutdown.is_cancelled();
        ensure!(is_told || ended.is_err(), "the Writer stopped for no reason");
        Ok(ended)
    }

    /// Ends the Writer at once, and leaves its disk as the crash does.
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
                // Now and then nearly all or nearly nothing survives.
                let survives = self.rng.random_range(0..=10_u32);
                self.disk.after_power_cut(|_| self.rng.random_range(0..10) < survives)
            }
        };
        // What is left of the old process must not reach the disk of the new one.
        self.disk.crash_at(self.disk.operations());
        self.disk = left;
    }

    /// Lets the Writer end in its own time, as SIGTERM does.
    pub(super) fn stop(&self) {
        self.shutdown.cancel();
    }

    /// For how long a Writer has run since then, by a clock that does not jump.
    pub(super) fn ran_since(&self, since: Instant) -> Duration {
        let runs = self.runs.iter().map(|(began, ended)| {
            let ended = ended.unwrap_or_else(Instant::now);
            ended.saturating_duration_since(since.max(*began))
        });
        runs.sum()
    }

    /// Whether a Writer has run for long enough to delete trimmed or orphaned chunks.
    pub(super) fn may_delete_chunks(&self) -> bool {
        let wait = self.config.chunks.delete_wait.min(self.config.chunks.orphan_age);
        self.runs.first().is_some_and(|(began, _)| self.ran_since(*began) >= wait)
    }

    /// What all Writers so far did to the disk.
    pub(super) fn operations(&self) -> Vec<Operation> {
        let mut operations = self.operations.clone();
        operations.extend(self.disk.trace());
        operations
    }

    /// Lets one of the next operations of the disk fail.
    pub(super) fn fail_soon(&mut self) {
        let operation = self.soon();
        self.disk.fail_at(operation, io::ErrorKind::Other);
    }

    /// Lets all operations of the disk fail from one of the next ones on, as a crash does.
    pub(super) fn crash_soon(&mut self) {
        let operation = self.soon();
        self.disk.crash_at(operation);
    }

    fn soon(&mut self) -> usize {
        self.disk.operations() + self.rng.random_range(0..30)
    }
}

fn config(sizes: &Sizes) -> anyhow::Result<Config> {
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

/// Goes with the clock of the runtime, and jumps.
pub(super) struct WallClock {
    began: Instant,
    ahead_ms: AtomicI64,
}

impl WallClock {
    pub(super) fn jump(&self, by_ms: i64) {
        self.ahead_ms.fetch_add(by_ms, Ordering::Relaxed);
    }
}

impl Clock for WallClock {
    fn wall_ms(&self) -> u64 {
        let elapsed = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let now = BEGAN_MS.saturating_add(elapsed);
        now.saturating_add_signed(self.ahead_ms.load(Ordering::Relaxed))
    }
}

pub(super) struct KeyFile {
    folder: TempDir,
    /// Each a key file of its own, the newest last.
    keys: Vec<String>,
    /// Keys that there ever were.
    count: u32,
}

impl KeyFile {
    /// A file with one key.
    pub(super) fn new(seed: u64) -> anyhow::Result<Self> {
        let mut file = Self { folder: tempfile::tempdir()?, keys: Vec::new(), count: 0 };
        file.rotate(seed)?;
        Ok(file)
    }

    /// Another file with the same keys.
    pub(super) fn copy(&self) -> anyhow::Result<Self> {
        let (keys, count) = (self.keys.clone(), self.count);
        let copy = Self { folder: tempfile::tempdir()?, keys, count };
        copy.write()?;
        Ok(copy)
    }

    /// Adds a key behind the others, as `pyramid keys rotate` does.
    pub(super) fn rotate(&mut self, seed: u64) -> anyhow::Result<()> {
        self.count += 1;
        let key = Keks::generate(&format!("kek-{}", self.count), &SeededEntropy::new(seed));
        self.keys.push(key.to_string());
        self.write()
    }

    /// Takes out all keys but the newest.
    pub(super) fn forget_old(&mut self) -> anyhow::Result<()> {
        self.keys.drain(..self.keys.len() - 1);
        self.write()
    }

    pub(super) fn path(&self) -> PathBuf {
        self.folder.path().join("kek")
    }

    pub(super) fn keks(&self) -> anyhow::Result<Keks> {
        Ok(Keks::load(&self.path())?)
    }

    fn write(&self) -> anyhow::Result<()> {
        Ok(fs::write(self.path(), self.keys.concat())?)
    }
}
