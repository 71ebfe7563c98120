//! The simulated machine of one replica: its disk, clock and key file, and the real program.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, ensure};
use clap::Parser;
use pyramid_runtime::audit::AuditLog;
use pyramid_runtime::{Clock, SeededEntropy, Threads, millis};
use pyramid_storage::object_store::{Error, StoreLayer, StoreOperation, StoreRequest};
use pyramid_storage::{Keks, MemoryStore, ObjectStore};
use pyramid_wal as wal;
use pyramid_wal::disk::sim::{Operation, SimDisk};
use pyramid_writer::config::{Args, Config};
use pyramid_writer::log::data_dir::DataDir;
use pyramid_writer::log::raft::{RaftPort, RaftTiming, Role};
use pyramid_writer::member::{Member, MemberPhase};
use pyramid_writer::objects::store::keks::SharedKeks;
use pyramid_writer::recover::{self, Recovery};
use pyramid_writer::replica::{self, Environment};
use pyramid_writer::task::Task;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::late_archive::LateArchive;
use super::network::{Host, SimNetwork};
use super::objects;
use super::observer::InvariantChecker;
use super::plan::{Fault, WriterSizes};

/// The addresses of the Writer's stream API and Admin service, for the calls of `admin`. They are
/// routed to the leader, as by a load balancer with a health check.
pub(super) const WRITER_ADDRESS: &str = "writer:7400";
pub(super) const ADMIN_ADDRESS: &str = "writer:7402";

/// The interval of the load balancer's health check.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The addresses of one replica.
#[derive(Clone)]
pub(super) struct ReplicaAddresses {
    pub(super) writer: String,
    pub(super) raft: String,
    pub(super) admin: String,
}

impl ReplicaAddresses {
    pub(super) fn for_replica(index: usize) -> Self {
        let [writer, raft, admin] = [7400, 7401, 7402].map(|port| format!("writer-{index}:{port}"));
        Self {
            writer,
            raft,
            admin,
        }
    }

    /// Routes new connections for [`WRITER_ADDRESS`] and [`ADMIN_ADDRESS`] to this replica.
    fn route_clients_here(&self, network: &SimNetwork) {
        network.route(WRITER_ADDRESS, &self.writer);
        network.route(ADMIN_ADDRESS, &self.admin);
    }
}

/// The wall clock at the start of a run, in Unix milliseconds.
const START_MS: u64 = 1_800_000_000_000;

/// The shortest election timeout of several replicas. The longest one is twice as long.
pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// The duration of each write of a slow disk.
const SLOW_FLUSH_TIME: Duration = Duration::from_millis(700);

/// The archive's memory if its uploads are late. A round then has several objects of a few entries.
const LATE_ARCHIVE_BYTES: u64 = 8_000;

/// The kind of crash, which determines what survives on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CrashKind {
    /// Only the process dies, and the page cache survives.
    Kill,
    /// Any subset of the unsynced data may survive.
    PowerCut,
    /// No unsynced data survives.
    LostCache,
}

/// Which calls of a process to the object store hang.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum StoreStall {
    #[default]
    None,
    AllButPuts,
    All,
}

/// A replica's environment and its current process.
pub(super) struct SimMachine {
    /// The position among the machines of the Writer.
    index: usize,
    pub(super) disk: SimDisk,
    pub(super) store: Arc<MemoryStore>,
    /// The path to `store`, if it delays the uploads to the archive.
    late_archive: Option<Arc<LateArchive>>,
    pub(super) key_file: KeyFile,
    pub(super) clock: Arc<WallClock>,
    /// The configuration of the WAL.
    pub(super) wal: wal::Config,
    config: Config,
    network: SimNetwork,
    rng: StdRng,
    running: JoinSet<Result<(), replica::Error>>,
    shutdown: CancellationToken,
    phase: watch::Receiver<MemberPhase>,
    /// The calls that hang, which are all while the process is paused or dead.
    stall: watch::Sender<StoreStall>,
    /// The lasting defect of this machine, which is one of [`Fault::DEFECTS`].
    defect: watch::Sender<Option<Fault>>,
    /// Checks the invariants between replicas. A single replica has none.
    observer: Option<InvariantChecker>,
    has_raft_port: bool,
    /// The tasks that watch the current process.
    watchers: JoinSet<()>,
    /// The start and end time of each process.
    runs: Vec<(Instant, Option<Instant>)>,
    /// The disk operations of all earlier processes.
    operations: Vec<Operation>,
}

impl SimMachine {
    /// Creates the machine of the first or only replica.
    pub(super) fn new(
        sizes: &WriterSizes,
        network: &SimNetwork,
        seed: u64,
    ) -> anyhow::Result<Self> {
        Ok(Self::from_parts(
            0,
            config(sizes)?,
            KeyFile::new(seed)?,
            network,
            seed,
        ))
    }

    fn from_parts(
        index: usize,
        config: Config,
        key_file: KeyFile,
        network: &SimNetwork,
        seed: u64,
    ) -> Self {
        if index == 0 {
            ReplicaAddresses::for_replica(index).route_clients_here(network);
        }
        let disk = SimDisk::new();
        Self {
            index,
            wal: replica::wal_config(&config, &disk),
            disk,
            store: Arc::new(MemoryStore::new()),
            late_archive: None,
            key_file,
            clock: Arc::new(WallClock::new()),
            config,
            network: network.clone(),
            rng: StdRng::seed_from_u64(seed),
            running: JoinSet::new(),
            shutdown: CancellationToken::new(),
            phase: watch::Sender::default().subscribe(),
            stall: watch::Sender::default(),
            defect: watch::Sender::default(),
            observer: None,
            has_raft_port: false,
            watchers: JoinSet::new(),
            runs: Vec::new(),
            operations: Vec::new(),
        }
    }

    /// Creates a second machine with this disk that shares the object store, keys and wall clock.
    /// It has a separate network, so no client calls its Writer.
    pub(super) fn second_writer(&mut self, disk: SimDisk) -> anyhow::Result<Self> {
        let seed = self.rng.random();
        let network = SimNetwork::new(seed, Duration::ZERO);
        let second = Self::from_parts(
            0,
            self.config.clone(),
            self.key_file.copy()?,
            &network,
            seed,
        );
        Ok(Self {
            disk,
            store: Arc::clone(&self.store),
            clock: Arc::clone(&self.clock),
            ..second
        })
    }

    /// Creates the machine of another replica, with the same object store and keys.
    pub(super) fn peer(&mut self, index: usize) -> anyhow::Result<Self> {
        let config = self.config.clone();
        let key_file = self.key_file.copy()?;
        let peer = Self::from_parts(index, config, key_file, &self.network, self.rng.random());
        Ok(Self {
            store: Arc::clone(&self.store),
            late_archive: self.late_archive.clone(),
            ..peer
        })
    }

    /// Creates a machine on the same network with the same keys, but with another object store. It
    /// responds to Raft calls, and is not observed.
    pub(super) fn stranger(
        &mut self,
        index: usize,
        store: Arc<MemoryStore>,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            store,
            late_archive: None,
            has_raft_port: true,
            ..self.peer(index)?
        })
    }

    /// Sets the `--quota` of the next start.
    pub(super) fn set_quotas(&mut self, quotas: &str) -> anyhow::Result<()> {
        self.config.quotas = parse_config(&["--quota", quotas])?.quotas;
        Ok(())
    }

    /// Makes the next process a version that supports this feature level.
    pub(super) fn set_feature_level_max(&mut self, level: u32) {
        self.config.feature_level_max = level;
    }

    /// Sets the WAL budget of the next start.
    pub(super) fn set_wal_budget(&mut self, bytes: u64) {
        self.config.wal_bytes_max = Some(bytes);
        self.wal = replica::wal_config(&self.config, &self.disk);
    }

    /// Sets the shortest election timeout of the next start, and with it the rate of heartbeats.
    pub(super) fn set_election_timeout(&mut self, timeout: Duration) {
        self.config.timing = RaftTiming::new(timeout);
    }

    /// Configures this machine as one of several replicas, with a Raft port and the production
    /// timers.
    pub(super) fn enable_replication(&mut self, observer: &InvariantChecker) {
        self.config.timing = RaftTiming::new(ELECTION_TIMEOUT);
        self.observer = Some(observer.clone());
        self.has_raft_port = true;
    }

    /// Returns `store` with this machine's key file.
    pub(super) fn recovery_source(
        &mut self,
        store: Arc<MemoryStore>,
    ) -> anyhow::Result<recover::RecoverySource> {
        Ok(recover::RecoverySource {
            store,
            names: objects::names()?,
            keks: self.key_file.keks()?,
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
            threads: Threads::Inline,
            buffer_bytes: self.rng.random_range(1..20_000),
        })
    }

    /// Reads `store` for a recovery with this machine's key file.
    pub(super) fn open_recovery(
        &mut self,
        store: Arc<MemoryStore>,
        options: recover::Options,
    ) -> anyhow::Result<impl Future<Output = Result<Recovery, recover::Error>> + use<>> {
        let source = self.recovery_source(store)?;
        Ok(Recovery::open(source, options, watch::Sender::default()))
    }

    /// Discards the disk and rebuilds it from the object store and the key file. The Writer must be
    /// down.
    pub(super) fn recover(
        &mut self,
        options: recover::Options,
    ) -> anyhow::Result<impl Future<Output = anyhow::Result<recover::RecoveryReport>> + use<>> {
        self.disk = SimDisk::new();
        let opening = self.open_recovery(Arc::clone(&self.store), options)?;
        let disk = Arc::new(self.disk.clone());
        let wal = self.wal;
        Ok(Box::pin(async move {
            Ok(opening.await?.run(&mut DataDir::open(disk)?, &wal).await?)
        }))
    }

    /// Makes the Writer scan for orphaned and lost objects every second and delete orphans after
    /// ten.
    pub(super) fn with_small_orphan_age(mut self) -> Self {
        self.config.chunks.orphan_age = Duration::from_secs(10);
        self
    }

    /// Makes the Writer delete unreferenced objects within minutes.
    pub(super) fn with_short_waits(mut self) -> Self {
        self.config.url_lifetime = Duration::from_secs(5);
        self.config.chunks.delete_wait = Duration::from_secs(10);
        self.config.chunks.orphan_age = Duration::from_secs(300);
        self
    }

    /// Makes the Writer upload several archive objects at a time, which arrive late and in any order.
    pub(super) fn with_late_archive(mut self, seed: u64) -> Self {
        self.config.chunks.archive_bytes_max = LATE_ARCHIVE_BYTES;
        self.late_archive = Some(Arc::new(LateArchive::new(Arc::clone(&self.store), seed)));
        self
    }

    pub(super) fn late_archive(&self) -> Option<Arc<LateArchive>> {
        self.late_archive.clone()
    }

    pub(super) fn with_recovery_window(mut self, window: Duration) -> Self {
        self.config.chunks.recovery_window = window;
        self
    }

    /// Slows down heartbeats, which would otherwise dominate simulations of hours.
    pub(super) fn with_rare_heartbeats(mut self) -> Self {
        self.config.timing = RaftTiming {
            heartbeat: Duration::from_secs(1),
            election_min: Duration::from_secs(2),
            election_max: Duration::from_secs(4),
        };
        self
    }

    /// Starts the Writer on the current disk contents, unless it is running.
    pub(super) fn start(&mut self) {
        if self.is_started() {
            return;
        }
        self.runs.push((Instant::now(), None));
        self.shutdown = CancellationToken::new();
        // The disk may have been replaced.
        self.set_disk_speed();
        self.stall = watch::Sender::default();
        let phase = watch::Sender::default();
        self.phase = phase.subscribe();
        let host = self.host();
        let addresses = ReplicaAddresses::for_replica(self.index);
        let raft = self.has_raft_port.then(|| RaftPort {
            accept: self.network.listen(host, &addresses.raft).into(),
            connect: self.network.connector(host),
            identity: None,
        });
        let store: Arc<dyn ObjectStore> = match &self.late_archive {
            _ if self.defect() == Some(Fault::OtherStore) => Arc::new(MemoryStore::new()),
            Some(late) => Arc::clone(late) as Arc<dyn ObjectStore>,
            None => Arc::clone(&self.store) as Arc<dyn ObjectStore>,
        };
        let stall = self.stall.subscribe();
        let defect = self.defect.subscribe();
        let environment = Environment {
            disk: Arc::new(self.disk.clone()),
            store: Arc::new(StoreClient {
                store,
                stall,
                defect,
            }),
            keks: SharedKeks::load(&self.key_file.path()).expect("the key file is valid"),
            clock: Arc::clone(&self.clock) as _,
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
            threads: Threads::Inline,
            writer: self.network.listen(host, &addresses.writer),
            admin: self.network.listen(host, &addresses.admin),
            ops: None,
            raft,
            tls: None,
            audit: AuditLog::default(),
            phase,
            tasks: Task::ALL,
        };
        if let Some(observer) = self.observer.clone() {
            let index = self.index;
            let phase = self.phase.clone();
            let network = self.network.clone();
            observer.set_disk(index, self.disk.clone(), self.wal);
            self.watchers.spawn(observer.follow(index, phase.clone()));
            self.watchers.spawn(balance_clients(network, index, phase));
        }
        let mut config = self.config.clone();
        if self.defect() == Some(Fault::OtherSettings) {
            config.timing = RaftTiming::new(
                [ELECTION_TIMEOUT / 4, ELECTION_TIMEOUT * 3][self.rng.random_range(0..2)],
            );
            config.chunks.chunk_age *= 2;
            config.chunks.chunk_bytes = 700;
        }
        let running = replica::run(config, environment, Box::new(|| ()), self.shutdown.clone());
        self.running.spawn(running);
    }

    pub(super) fn defect(&self) -> Option<Fault> {
        *self.defect.borrow()
    }

    /// Sets or ends the defect. Returns whether that takes effect only at the next start.
    pub(super) fn set_defect(&mut self, defect: Option<Fault>) -> anyhow::Result<bool> {
        let before = self.defect.send_replace(defect);
        self.network
            .set_small_only(self.host(), defect == Some(Fault::LargePacketLoss));
        self.disk.set_stalled(defect == Some(Fault::StalledDisk));
        self.set_disk_speed();
        self.key_file.write_with(defect, self.rng.random())?;
        let at_start = [Fault::OtherStore, Fault::OtherKeys, Fault::OtherSettings];
        Ok(defect.or(before).is_some_and(|it| at_start.contains(&it)))
    }

    fn set_disk_speed(&self) {
        let is_slow = self.defect() == Some(Fault::SlowDisk);
        self.disk.set_sync_time(if is_slow {
            SLOW_FLUSH_TIME
        } else {
            Duration::ZERO
        });
    }

    /// Replaces the disk with an empty one. The Writer must be down.
    pub(super) fn wipe(&mut self) {
        self.disk = SimDisk::new();
    }

    fn host(&self) -> Host {
        Host::Writer(self.index)
    }

    /// Returns whether the process has been started and has not been killed.
    pub(super) fn is_started(&self) -> bool {
        !self.running.is_empty()
    }

    /// Returns the replica, unless it is down, starting or stopping.
    pub(super) fn member(&self) -> Option<Arc<Member>> {
        serving_member(&self.phase).filter(|_| !self.shutdown.is_cancelled())
    }

    /// Freezes or resumes the network, the log and the object store calls of the process. Unlike
    /// with SIGSTOP, its timers keep running, because all processes share one runtime.
    pub(super) fn set_paused(&self, is_paused: bool) {
        let is_paused = is_paused && self.is_started();
        self.network.set_paused(self.host(), is_paused);
        self.disk
            .set_stalled(is_paused || self.defect() == Some(Fault::StalledDisk));
        self.set_store_stall(if is_paused {
            StoreStall::All
        } else {
            StoreStall::None
        });
    }

    /// Holds back or releases the object store calls of the process.
    pub(super) fn set_store_stall(&self, stall: StoreStall) {
        self.stall.send_replace(if self.is_started() {
            stall
        } else {
            StoreStall::All
        });
    }

    /// Waits until the Writer exits, either with an error or because it was stopped.
    pub(super) async fn wait_for_exit(&mut self) -> anyhow::Result<Result<(), replica::Error>> {
        let Some(ended) = self.running.join_next().await else {
            return std::future::pending().await;
        };
        let ended = ended.context("the Writer panicked")?;
        let is_requested = self.shutdown.is_cancelled();
        ensure!(
            is_requested || ended.is_err(),
            "the Writer stopped for no reason"
        );
        Ok(ended)
    }

    /// Kills the Writer and leaves its disk in the state that this kind of crash produces.
    pub(super) fn crash(&mut self, crash: CrashKind) {
        self.running.abort_all();
        self.running = JoinSet::new();
        self.watchers = JoinSet::new();
        self.phase = watch::Sender::default().subscribe();
        self.set_paused(false);
        if let Some((_, ended)) = self.runs.last_mut() {
            ended.get_or_insert_with(Instant::now);
        }
        self.network.close_host(self.host());
        self.operations.extend(self.disk.trace());
        let left = match crash {
            CrashKind::Kill => self.disk.after_kill(),
            CrashKind::LostCache => self.disk.after_power_cut(|_| false),
            CrashKind::PowerCut => {
                // Vary the survival rate, so that sometimes almost all or almost nothing survives.
                let survives = self.rng.random_range(0..=10_u32);
                self.disk
                    .after_power_cut(|_| self.rng.random_range(0..10) < survives)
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

    /// Returns when the latest process was started.
    pub(super) fn started_at(&self) -> Option<Instant> {
        self.runs.last().map(|(started, _)| *started)
    }

    /// Returns how long Writers have been running since `since`, by the monotonic clock.
    pub(super) fn uptime_since(&self, since: Instant) -> Duration {
        let runs = self.runs.iter().map(|(started, ended)| {
            let ended = ended.unwrap_or_else(Instant::now);
            ended.saturating_duration_since(since.max(*started))
        });
        runs.sum()
    }

    /// Returns whether a Writer has run for long enough to delete trimmed or orphaned chunks.
    pub(super) fn may_delete_chunks(&self) -> bool {
        let wait = self
            .config
            .chunks
            .delete_wait
            .min(self.config.chunks.orphan_age);
        self.runs
            .first()
            .is_some_and(|(started, _)| self.uptime_since(*started) >= wait)
    }

    /// Returns the disk operations of all processes so far.
    pub(super) fn operations(&self) -> Vec<Operation> {
        let mut operations = self.operations.clone();
        operations.extend(self.disk.trace());
        operations
    }

    /// Makes one of the next disk operations fail.
    pub(super) fn schedule_disk_failure(&mut self) {
        let operation = self.random_upcoming_operation();
        self.disk.fail_at(operation, io::ErrorKind::Other);
    }

    /// Makes all disk operations fail, starting with one of the next, as in a crash.
    pub(super) fn schedule_disk_crash(&mut self) {
        let operation = self.random_upcoming_operation();
        self.disk.crash_at(operation);
    }

    fn random_upcoming_operation(&mut self) -> usize {
        self.disk.operations() + self.rng.random_range(0..30)
    }
}

/// Returns the member of a process that is serving.
pub(super) fn serving_member(phase: &watch::Receiver<MemberPhase>) -> Option<Arc<Member>> {
    match &*phase.borrow() {
        MemberPhase::Serving(member) => Some(Arc::clone(member)),
        MemberPhase::Empty | MemberPhase::Starting(_) => None,
    }
}

/// Routes clients to a replica while it reports that it is the leader, and disconnects them once it
/// knows another leader.
async fn balance_clients(network: SimNetwork, index: usize, phase: watch::Receiver<MemberPhase>) {
    let host = Host::Writer(index);
    let addresses = ReplicaAddresses::for_replica(index);
    loop {
        sleep(HEALTH_CHECK_INTERVAL).await;
        match serving_member(&phase).map(|member| member.consensus.status().role) {
            Some(Role::Leader) => addresses.route_clients_here(&network),
            Some(Role::Follower) => {
                network.disconnect(WRITER_ADDRESS, host);
                network.disconnect(ADMIN_ADDRESS, host);
            }
            Some(Role::Leaderless) | None => {}
        }
    }
}

/// One process's access to the object store.
#[derive(Debug)]
struct StoreClient {
    store: Arc<dyn ObjectStore>,
    stall: watch::Receiver<StoreStall>,
    defect: watch::Receiver<Option<Fault>>,
}

impl StoreClient {
    async fn wait_out_stall(&self, operation: StoreOperation) {
        let hangs = |stall| match stall {
            StoreStall::None => false,
            StoreStall::AllButPuts => operation != StoreOperation::Put,
            StoreStall::All => true,
        };
        let mut stall = self.stall.clone();
        while hangs(*stall.borrow_and_update()) {
            if stall.changed().await.is_err() {
                // The process is dead, and the machine has started another one.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Holds back the request and the response during a stall.
impl StoreLayer for StoreClient {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        self.wait_out_stall(request.operation).await;
        if *self.defect.borrow() == Some(Fault::NoStore) {
            let reason = "connection refused".to_owned();
            return Err(Error::Unavailable {
                action: "reach",
                key: "the store".to_owned(),
                reason,
                wait: None,
            });
        }
        let response = forward().await;
        self.wait_out_stall(request.operation).await;
        response
    }
}

fn parse_config(flags: &[&str]) -> anyhow::Result<Config> {
    let line = "pyramid-writer --data-dir data --object-store file:objects --kek-file kek \
                --max-memory-bytes 201326592 --recovery-window 10s";
    let args = Args::try_parse_from(line.split_whitespace().chain(flags.iter().copied()))?;
    Ok(args.replica.into_config()?)
}

fn config(sizes: &WriterSizes) -> anyhow::Result<Config> {
    let mut config = parse_config(&[])?;
    config.segment_bytes = sizes.segment_bytes;
    config.cache_bytes_max = sizes.cache_bytes;
    config.checkpoint_bytes = sizes.checkpoint_bytes;
    config.wal_bytes_max = Some(sizes.wal_bytes);
    config.chunks.chunk_bytes = sizes.chunk_bytes;
    config.chunks.chunk_age = sizes.chunk_age;
    config.chunks.index = sizes.index;
    config.timing = RaftTiming {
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
    /// The highest value that `ahead_ms` has had.
    ahead_ms_max: AtomicI64,
}

impl WallClock {
    fn new() -> Self {
        let (ahead_ms, ahead_ms_max) = Default::default();
        Self {
            started: Instant::now(),
            ahead_ms,
            ahead_ms_max,
        }
    }

    pub(super) fn jump(&self, by_ms: i64) {
        let ahead_ms = self.ahead_ms.fetch_add(by_ms, Ordering::Relaxed) + by_ms;
        self.ahead_ms_max.fetch_max(ahead_ms, Ordering::Relaxed);
    }

    /// Returns how far the clock has been ahead at most.
    pub(super) fn skew_max_ms(&self) -> u64 {
        self.ahead_ms_max.load(Ordering::Relaxed).unsigned_abs()
    }

    pub(super) fn true_ms(&self) -> u64 {
        START_MS.saturating_add(millis(self.started.elapsed()))
    }
}

impl Clock for WallClock {
    fn wall_ms(&self) -> u64 {
        self.true_ms()
            .saturating_add_signed(self.ahead_ms.load(Ordering::Relaxed))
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
        let mut file = Self {
            dir: tempfile::tempdir()?,
            keys: Vec::new(),
            count: 0,
        };
        file.rotate(seed)?;
        Ok(file)
    }

    /// Creates another file with the same keys.
    pub(super) fn copy(&self) -> anyhow::Result<Self> {
        let keys = self.keys.clone();
        let count = self.count;
        let copy = Self {
            dir: tempfile::tempdir()?,
            keys,
            count,
        };
        copy.write()?;
        Ok(copy)
    }

    /// Appends a new key, like `pyramid keys install`.
    pub(super) fn rotate(&mut self, seed: u64) -> anyhow::Result<()> {
        self.count += 1;
        let key = Keks::generate(&format!("kek-{}", self.count), &SeededEntropy::new(seed));
        self.keys.push(key.to_string());
        self.write()
    }

    /// Removes all keys except the newest.
    pub(super) fn remove_old_keys(&mut self) -> anyhow::Result<()> {
        self.keys.drain(..self.keys.len() - 1);
        self.write()
    }

    pub(super) fn path(&self) -> PathBuf {
        self.dir.path().join("kek")
    }

    pub(super) fn keks(&self) -> anyhow::Result<Keks> {
        Ok(Keks::load(&self.path())?)
    }

    /// Returns the keys that the file has without a defect.
    pub(super) fn shared_keks(&self) -> anyhow::Result<Keks> {
        Ok(Keks::parse(&self.keys.concat())?)
    }

    fn write(&self) -> anyhow::Result<()> {
        self.write_with(None, 0)
    }

    /// Writes the file as a machine with this defect has it.
    fn write_with(&self, defect: Option<Fault>, seed: u64) -> anyhow::Result<()> {
        let other = |number| {
            Keks::generate(&format!("kek-{number}"), &SeededEntropy::new(seed)).to_string()
        };
        let text = if defect == Some(Fault::OtherKeys) {
            (1..=self.count).map(other).collect()
        } else if defect == Some(Fault::UnsharedKey) {
            self.keys.concat() + &other(self.count + 1)
        } else {
            self.keys.concat()
        };
        Ok(fs::write(self.path(), text)?)
    }
}
