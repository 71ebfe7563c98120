//! A simulated machine for one replica. Its disk, object store and connections are in memory, and
//! all its tasks run on the test's runtime.
//!
//! Use it with `#[tokio::test(start_paused = true)]`. The clock then advances only while all tasks
//! are idle, so waits take no real time and do not depend on the speed of the host. A loop that
//! waits for the replica must therefore sleep, or no flush ever completes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pyramid_runtime::audit::AuditLog;
use pyramid_runtime::net::pipes;
use pyramid_runtime::{Clock, SystemEntropy, Threads};
use pyramid_storage::MemoryStore;
use pyramid_wal::disk::sim::SimDisk;
use pyramid_writer::config::Config;
use pyramid_writer::log::raft::RaftPort;
use pyramid_writer::objects::store::keks::SharedKeks;
use pyramid_writer::replica::{self, Environment};
use pyramid_writer::task::Task;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::harness::{CLUSTER, OpsPort, TenantConnector, TestDir, Writer};

/// The wall clock time at the start of a test, since the Unix epoch.
const START_TIME: Duration = Duration::from_secs(1_800_000_000);

/// A wall clock that follows the runtime's clock, with an optional skew.
struct RuntimeClock {
    started: Instant,
    ahead_ms: AtomicU64,
}

impl Clock for RuntimeClock {
    fn wall_ms(&self) -> u64 {
        let right_ms = u64::try_from((START_TIME + self.started.elapsed()).as_millis()).unwrap();
        right_ms + self.ahead_ms.load(Ordering::Relaxed)
    }
}

/// The environment of a replica, which outlives the replica.
pub(crate) struct Machine {
    /// The directory that holds the key file.
    pub(crate) dir: TestDir,
    /// The background tasks of the next replica that starts.
    pub(crate) tasks: &'static [Task],
    pub(crate) disk: SimDisk,
    pub(crate) store: Arc<MemoryStore>,
    clock: Arc<RuntimeClock>,
}

impl Machine {
    /// Creates a machine whose replicas run only these background tasks.
    pub(crate) fn new(tasks: &'static [Task]) -> Self {
        Self::with_store(tasks, &Arc::default())
    }

    /// Creates a machine and bootstraps a cluster on it, with the default flags.
    pub(crate) async fn bootstrapped(tasks: &'static [Task]) -> (Self, Writer) {
        let machine = Self::new(tasks);
        let writer = machine.bootstrap(&[]).await;
        (machine, writer)
    }

    /// Creates a machine and bootstraps a cluster on it, with the empty stream `a`.
    pub(crate) async fn with_stream_a(tasks: &'static [Task], flags: &[&str]) -> (Self, Writer) {
        let machine = Self::new(tasks);
        let mut writer = machine.bootstrap(flags).await;
        writer.put_stream("a").await;
        (machine, writer)
    }

    /// Creates a machine whose object store may be shared with other machines.
    pub(crate) fn with_store(tasks: &'static [Task], store: &Arc<MemoryStore>) -> Self {
        Self {
            dir: TestDir::new(),
            tasks,
            disk: SimDisk::new(),
            store: Arc::clone(store),
            clock: Arc::new(RuntimeClock {
                started: Instant::now(),
                ahead_ms: AtomicU64::new(0),
            }),
        }
    }

    /// Skews the wall clock forward by `by`.
    pub(crate) fn set_clock_ahead(&self, by: Duration) {
        self.clock
            .ahead_ms
            .store(u64::try_from(by.as_millis()).unwrap(), Ordering::Relaxed);
    }

    /// Returns another machine with a copy of this disk, the same keys and the same object store.
    pub(crate) fn copy(&self) -> Self {
        let dir = TestDir::new();
        std::fs::copy(self.dir.path().join("kek"), dir.path().join("kek")).unwrap();
        let store = Arc::clone(&self.store);
        let clock = Arc::clone(&self.clock);
        Self {
            dir,
            tasks: self.tasks,
            disk: self.disk.copy(1),
            store,
            clock,
        }
    }

    /// Kills a replica on this machine, like `kill -9`.
    pub(crate) async fn kill(&mut self, writer: Writer) {
        writer.running.abort();
        assert!(writer.running.await.unwrap_err().is_cancelled());
        self.disk = self.disk.after_kill();
    }

    /// Starts a replica on this disk and waits until it serves or is waiting for bootstrap.
    pub(crate) async fn start(&self, flags: &[&str]) -> Writer {
        self.try_start(self.dir.config(flags))
            .await
            .expect("the replica starts")
            .0
    }

    /// Starts a replica and bootstraps a new cluster.
    pub(crate) async fn bootstrap(&self, flags: &[&str]) -> Writer {
        self.bootstrap_with_tenants(self.dir.config(flags)).await.0
    }

    /// Bootstraps a new cluster, and also returns a connector for clients with identities.
    pub(crate) async fn bootstrap_with_tenants(&self, config: Config) -> (Writer, TenantConnector) {
        let (mut writer, tenants) = self.try_start(config).await.expect("the replica starts");
        writer.bootstrap(CLUSTER).await.unwrap();
        (writer, tenants)
    }

    pub(crate) async fn try_start(
        &self,
        config: Config,
    ) -> Result<(Writer, TenantConnector), replica::Error> {
        let (writer, served, tenants) = self.spawn(config);
        Ok((writer.wait_until_started(served).await?, tenants))
    }

    /// Spawns a replica without waiting until it serves. See [`Writer::spawn`].
    pub(crate) fn spawn(&self, config: Config) -> (Writer, oneshot::Receiver<()>, TenantConnector) {
        self.spawn_with_port(config, None)
    }

    /// Spawns a replica like [`Machine::spawn`], with a network to other replicas.
    pub(crate) fn spawn_with_port(
        &self,
        config: Config,
        raft: Option<RaftPort>,
    ) -> (Writer, oneshot::Receiver<()>, TenantConnector) {
        self.spawn_with(config, |environment| environment.raft = raft)
    }

    /// Starts a replica like [`Machine::start`], with a custom configuration and environment.
    pub(crate) async fn start_with(
        &self,
        config: Config,
        change: impl FnOnce(&mut Environment),
    ) -> Writer {
        let (writer, served, _) = self.spawn_with(config, change);
        writer
            .wait_until_started(served)
            .await
            .expect("the replica starts")
    }

    pub(crate) fn spawn_with(
        &self,
        config: Config,
        change: impl FnOnce(&mut Environment),
    ) -> (Writer, oneshot::Receiver<()>, TenantConnector) {
        let (tenants, writers, admins) = TenantConnector::new();
        let (connect, ops) = pipes();
        let mut environment = Environment {
            disk: Arc::new(self.disk.clone()),
            store: Arc::clone(&self.store) as _,
            keks: SharedKeks::load(&config.kek_file)
                .unwrap()
                .with_confirmation(config.confirm_new_keys),
            clock: Arc::clone(&self.clock) as _,
            entropy: Arc::new(SystemEntropy),
            threads: Threads::Inline,
            writer: Box::new(writers),
            admin: Box::new(admins),
            ops: Some(Box::new(ops)),
            raft: None,
            tls: None,
            audit: AuditLog::default(),
            phase: tokio::sync::watch::Sender::default(),
            tasks: self.tasks,
        };
        change(&mut environment);
        let address = "in memory".to_owned();
        let ops = OpsPort::new(Arc::new(connect), address.clone());
        let (writer, served) = Writer::spawn(config, environment, address, tenants.local(), ops);
        (writer, served, tenants)
    }
}
