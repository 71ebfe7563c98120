//! A simulated machine for one replica: its disk, its object store and all connections are in memory,
//! and all its tasks are on the runtime of the test.
//!
//! For tests with `#[tokio::test(start_paused = true)]`: the clock moves only while no task can run. So a
//! wait takes no time, and its length does not depend on the speed of the real machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pyramid_protocol::{Clock, SystemEntropy, Threads};
use pyramid_storage::MemoryStore;
use pyramid_writer::config::Config;
use pyramid_writer::log::disk::SimDisk;
use pyramid_writer::objects::keks::HeldKeks;
use pyramid_writer::replica::{self, Environment};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::harness::{CLUSTER, Door, Folder, Nobody, Tenants, Writer, pipes};
use crate::ops::OpsPort;

/// Wall clock when a test begins, since 1970.
const BEGAN: Duration = Duration::from_secs(1_800_000_000);

/// A wall clock that moves with the clock of the runtime, and may be ahead.
struct RuntimeClock {
    began: Instant,
    ahead_ms: AtomicU64,
}

impl Clock for RuntimeClock {
    fn wall_ms(&self) -> u64 {
        let right_ms = u64::try_from((BEGAN + self.began.elapsed()).as_millis()).unwrap();
        right_ms + self.ahead_ms.load(Ordering::Relaxed)
    }
}

/// What a replica runs on, and what it leaves there.
pub(crate) struct Machine {
    /// Has the key file.
    pub(crate) folder: Folder,
    pub(crate) disk: SimDisk,
    pub(crate) store: Arc<MemoryStore>,
    clock: Arc<RuntimeClock>,
}

impl Machine {
    pub(crate) fn new() -> Self {
        Self::with_store(&Arc::default())
    }

    /// A machine whose object store others may use as well.
    pub(crate) fn with_store(store: &Arc<MemoryStore>) -> Self {
        Self {
            folder: Folder::new(),
            disk: SimDisk::new(),
            store: Arc::clone(store),
            clock: Arc::new(RuntimeClock { began: Instant::now(), ahead_ms: AtomicU64::new(0) }),
        }
    }

    /// Sets the wall clock so much ahead of the right time.
    pub(crate) fn set_clock_ahead(&self, by: Duration) {
        self.clock.ahead_ms.store(u64::try_from(by.as_millis()).unwrap(), Ordering::Relaxed);
    }

    /// Another machine with a copy of this disk, the same keys and the same object store.
    pub(crate) fn copy(&self) -> Self {
        let folder = Folder::new();
        std::fs::copy(self.folder.path().join("kek"), folder.path().join("kek")).unwrap();
        let (store, clock) = (Arc::clone(&self.store), Arc::clone(&self.clock));
        Self { folder, disk: self.disk.copy(1), store, clock }
    }

    /// Kills a replica of this machine, as kill -9 does.
    pub(crate) async fn kill(&mut self, writer: Writer) {
        writer.running.abort();
        assert!(writer.running.await.unwrap_err().is_cancelled());
        self.disk = self.disk.after_kill();
    }

    /// Starts a replica on what the disk holds, and waits until it serves, or waits to be founded.
    pub(crate) async fn start(&self, flags: &[&str]) -> Writer {
        self.try_start(self.folder.config(flags)).await.expect("the replica starts").0
    }

    /// Starts a replica of a new cluster.
    pub(crate) async fn found(&self, flags: &[&str]) -> Writer {
        self.found_for_many(self.folder.config(flags)).await.0
    }

    /// The same, with a source of connections for named callers.
    pub(crate) async fn found_for_many(&self, config: Config) -> (Writer, Tenants) {
        let (mut writer, tenants) = self.try_start(config).await.expect("the replica starts");
        writer.bootstrap(CLUSTER).await.unwrap();
        (writer, tenants)
    }

    pub(crate) async fn try_start(
        &self,
        config: Config,
    ) -> Result<(Writer, Tenants), replica::Error> {
        let (writer, served, tenants) = self.spawn(config);
        Ok((writer.started(served).await?, tenants))
    }

    /// Spawns a replica, and does not wait until it serves. See [`Writer::spawn`].
    pub(crate) fn spawn(&self, config: Config) -> (Writer, oneshot::Receiver<()>, Tenants) {
        let (tenants, writers, admins) = Tenants::new();
        let (ops, connect) = pipes();
        let environment = Environment {
            disk: Arc::new(self.disk.clone()),
            store: Arc::clone(&self.store) as _,
            keks: HeldKeks::load(&config.kek_file).unwrap(),
            clock: Arc::clone(&self.clock) as _,
            entropy: Arc::new(SystemEntropy),
            threads: Threads::One,
            writer: Box::new(Door::new(Box::new(Nobody), writers)),
            admin: Box::new(Door::new(Box::new(Nobody), admins)),
            ops: Some(Box::new(ops)),
            tls: None,
        };
        let address = "in memory".to_owned();
        let ops = OpsPort::new(connect, address.clone());
        let (writer, served) = Writer::spawn(config, environment, address, tenants.local(), ops);
        (writer, served, tenants)
    }
}
