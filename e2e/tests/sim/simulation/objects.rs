//! Determines which objects must be in the object store.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, ensure};
use pyramid_storage::verify::{self, Options};
use pyramid_storage::{ClusterId, MemoryStore, ObjectKey, ObjectNames, ObjectStore};
use pyramid_writer::log::data_dir::{DataDir, DataDirState};
use pyramid_writer::log::disk::sim::SimDisk;
use pyramid_writer::log::wal::{self, Wal};
use pyramid_writer::objects::checkpoint;
use pyramid_writer::state::State;
use pyramid_writer::state::entry::Entry;

use super::admin::CLUSTER_ID;
use super::machine::SimMachine;

pub(super) fn names() -> anyhow::Result<ObjectNames> {
    Ok(ObjectNames::new("", ClusterId::new(CLUSTER_ID))?)
}

/// Returns all objects that a state references, except snapshots.
pub(super) fn referenced_objects(state: &State, names: &ObjectNames) -> BTreeSet<ObjectKey> {
    let mut keys = BTreeSet::from([names.cluster_file()]);
    for stream in state.streams() {
        keys.extend(stream.key_object_r.map(|r| names.key_object(stream.id, r)));
        keys.extend(stream.chunks.iter().map(|chunk| names.chunk_of(stream.id, chunk)));
    }
    keys
}

/// What a start finds on a disk.
pub(super) struct OpenedLog {
    pub(super) node_id: u64,
    pub(super) wal: Wal,
    /// The state of the newest checkpoint.
    state: State,
}

/// Opens a disk that no process uses. Returns `None` if it is not bootstrapped.
pub(super) fn open_log(disk: SimDisk, config: wal::Config) -> anyhow::Result<Option<OpenedLog>> {
    disk.set_capacity(None);
    let directory = DataDir::open(Arc::new(disk))?;
    let DataDirState::Member(identity) = directory.contents() else { return Ok(None) };
    let disk = directory.disk();
    let newest = checkpoint::find(&**disk, &CLUSTER_ID)?.newest;
    let (base, state) = newest.map(|newest| (newest.base, newest.image.state)).unzip();
    let (wal, ..) = Wal::open_driven(Arc::clone(disk), config, &identity, base.as_ref())?;
    Ok(Some(OpenedLog { node_id: identity.node_id, wal, state: state.unwrap_or_default() }))
}

/// Returns the state that the next start would recover from the newest checkpoint and the log after
/// it, or `None` if the disk is not bootstrapped. Fails if that start would fail.
pub(super) fn recovered_state(machine: &SimMachine) -> anyhow::Result<Option<State>> {
    // Work on a copy, because the real disk counts operations and may have a fault pending.
    let opened = open_log(machine.disk.after_kill(), machine.wal)?;
    let Some(OpenedLog { wal, mut state, .. }) = opened else { return Ok(None) };
    let next = state.applied().map_or(0, |applied| applied.index + 1);
    for entry in wal.entries(next..u64::MAX, None)? {
        state.apply(entry.id, &Entry::decode(&entry.payload)?);
    }
    Ok(Some(state))
}

/// Returns the objects that a state references but the object store lacks.
pub(super) fn missing_objects(
    state: &State,
    store: &MemoryStore,
) -> anyhow::Result<BTreeSet<ObjectKey>> {
    let names = names()?;
    let mut missing = referenced_objects(state, &names);
    if !state.has_objects() {
        missing.remove(&names.cluster_file());
    }
    let newest = state.snapshot();
    missing.extend(newest.map(|one| names.snapshot(one.epoch, one.index, one.term, one.r)));
    for (key, _) in store.objects() {
        missing.remove(&key);
    }
    Ok(missing)
}

/// Verifies all objects with the current keys, like `pyramid verify`.
pub(super) async fn verify(machine: &SimMachine) -> anyhow::Result<()> {
    let store: Arc<dyn ObjectStore> = Arc::clone(&machine.store) as _;
    let (names, keks) = (names()?, machine.key_file.keks()?);
    let report = verify::verify(store, &names, &keks, &Options::default(), &mut |_| ()).await;
    let report = report.context("verify the object store")?;
    ensure!(report.is_clean(), "the object store is damaged: {:?}", report.findings);
    Ok(())
}
