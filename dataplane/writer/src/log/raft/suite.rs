//! Runs openraft's storage test suite against the real write-ahead log on a real disk.
//!
//! The suite uses a simple in-memory state machine, because it expects snapshots of the applied
//! state and the Writer's state machine only returns published ones.

use std::io;
use std::sync::{Arc, Mutex};

use futures::{Stream, TryStreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::rt::deterministic_rng::DeterministicRng;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageError};
use openraft_rt_tokio::TokioRuntime;
use pyramid_runtime::SeededEntropy;
use pyramid_wal::disk::RealDisk;
use pyramid_wal::{Config, Wal};
use tempfile::TempDir;

use crate::log::data_dir::DataDir;
use crate::log::raft::store::LogStore;
use crate::log::raft::types::{LogIdOf, StoredMembership, TypeConfig};

type TestSnapshotMeta = SnapshotMetaOf<TypeConfig>;

#[derive(Clone, Default)]
struct MemoryMachine(Arc<Mutex<MemoryState>>);

#[derive(Clone, Default)]
struct MemoryState {
    applied: Option<LogIdOf>,
    membership: StoredMembership,
    snapshot: Option<TestSnapshotMeta>,
}

impl RaftStateMachine<TypeConfig> for MemoryMachine {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf>, StoredMembership)> {
        let state = self.0.lock().unwrap();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, _)) = entries.try_next().await? {
            let mut state = self.0.lock().unwrap();
            state.applied = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                state.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Self> {
        Some(self.clone())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &TestSnapshotMeta, (): ()) -> io::Result<()> {
        let mut state = self.0.lock().unwrap();
        state.applied = meta.last_log_id;
        state.membership = meta.last_membership.clone();
        state.snapshot = Some(meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, ()>>> {
        let meta = self.0.lock().unwrap().snapshot.clone();
        Ok(meta.map(|meta| SnapshotOf::<TypeConfig, ()> { meta, snapshot: () }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for MemoryMachine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, ()>> {
        let mut state = self.0.lock().unwrap();
        let meta = TestSnapshotMeta {
            last_log_id: state.applied,
            last_membership: state.membership.clone(),
        };
        state.snapshot = Some(meta.clone());
        Ok(SnapshotOf::<TypeConfig, ()> { meta, snapshot: () })
    }
}

struct SuiteBuilder;

/// Closes the log before its directory is removed.
struct WalGuard {
    wal: Wal,
    _data_dir: Mutex<DataDir>,
    _directory: TempDir,
}

impl Drop for WalGuard {
    fn drop(&mut self) {
        self.wal.close().unwrap();
    }
}

impl StoreBuilder<TypeConfig, LogStore, MemoryMachine, WalGuard> for SuiteBuilder {
    async fn build(&self) -> Result<(WalGuard, LogStore, MemoryMachine), StorageError<TypeConfig>> {
        // Use small segments, because every test case zero-fills the files of a new log.
        let config = Config {
            segment_bytes: 1 << 20,
            block_bytes_max: 1 << 16,
            entry_bytes_max: 1 << 16,
            ..Config::new(64 << 20, 1 << 20)
        };
        let directory = tempfile::tempdir().unwrap();
        let disk = Arc::new(RealDisk::open(directory.path()).unwrap());
        let mut data_dir = DataDir::open(disk).unwrap();
        let identity = data_dir
            .bootstrap([1; 16], 1, &SeededEntropy::new(1), &config)
            .unwrap();
        let disk = Arc::clone(data_dir.disk());
        let (wal, _) = Wal::open(disk, config, &identity, None).unwrap();
        let (log, _) = LogStore::new(wal.clone(), 1);
        let guard = WalGuard {
            wal,
            _data_dir: Mutex::new(data_dir),
            _directory: directory,
        };
        Ok((guard, log, MemoryMachine::default()))
    }
}

#[test]
fn wal_passes_the_openraft_storage_suite() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let suite = DeterministicRng::<TokioRuntime>::scope(1, Suite::test_all(SuiteBuilder));
    runtime.block_on(suite).unwrap();
}
