//! Determines which objects must be in the object store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use pyramid_protocol::Offset;
use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_runtime::{SeededEntropy, Threads};
use pyramid_state::entry::Entry;
use pyramid_state::{State, Stream};
use pyramid_storage::{ClusterId, Keks, MemoryStore, ObjectKey, ObjectNames, index_page};
use pyramid_wal::disk::sim::SimDisk;
use pyramid_wal::{self as wal, Wal};
use pyramid_writer::log::data_dir::{DataDir, DataDirState};
use pyramid_writer::objects::checkpoint;
use pyramid_writer::recover::{Options, Recovery, RecoverySource, VerifyOptions};
use tokio::sync::watch;

use super::admin::CLUSTER_ID;
use super::machine::SimMachine;

pub(super) fn names() -> anyhow::Result<ObjectNames> {
    Ok(ObjectNames::new("", ClusterId::new(CLUSTER_ID))?)
}

/// Returns all objects that a state references, directly or in pages, except snapshots.
pub(super) fn referenced_objects(
    state: &State,
    store: &MemoryStore,
    keks: &Keks,
) -> anyhow::Result<BTreeSet<ObjectKey>> {
    let names = names()?;
    let objects = BTreeMap::from_iter(store.objects());
    let mut keys = BTreeSet::from([names.owner_file(state.epoch())]);
    for stream in state.streams() {
        keys.extend(stream.key_object_r.map(|r| names.key_object(stream.id, r)));
        keys.extend(
            stream
                .pages
                .iter()
                .map(|page| names.page_of(stream.id, page)),
        );
        let chunks = chunks_from(stream, Offset::START, &objects, keks)?;
        keys.extend(chunks.iter().map(|chunk| names.chunk_of(stream.id, chunk)));
    }
    Ok(keys)
}

/// Returns the chunks with records from `offset` on, except those in missing pages.
pub(super) fn chunks_from(
    stream: &Stream,
    offset: Offset,
    objects: &BTreeMap<ObjectKey, Bytes>,
    keks: &Keks,
) -> anyhow::Result<Vec<ChunkRef>> {
    let names = names()?;
    let mut chunks = Vec::new();
    for page in stream.pages.from(offset) {
        if let Some(bytes) = objects.get(&names.page_of(stream.id, page)) {
            let key = keks.unwrap(&stream.wrapped_key)?;
            chunks.extend(index_page::open(&names, stream.id, page, &key, bytes)?);
        }
    }
    chunks.retain(|chunk| chunk.next_offset > offset.get());
    chunks.extend(stream.chunks.from(offset).cloned());
    Ok(chunks)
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
    let DataDirState::Member(identity) = directory.contents() else {
        return Ok(None);
    };
    let disk = directory.disk();
    let newest = checkpoint::find(&**disk, &CLUSTER_ID)?.newest;
    let (base, state) = newest
        .map(|newest| (newest.base, newest.image.state))
        .unzip();
    let (wal, ..) = Wal::open_driven(Arc::clone(disk), config, &identity, base.as_ref())?;
    Ok(Some(OpenedLog {
        node_id: identity.node_id,
        wal,
        state: state.unwrap_or_default(),
    }))
}

/// Returns the state that the next start would recover from the newest checkpoint and the log after
/// it, or `None` if the disk is not bootstrapped. Fails if that start would fail.
pub(super) fn recovered_state(machine: &SimMachine) -> anyhow::Result<Option<State>> {
    // Work on a copy, because the real disk counts operations and may have a fault pending.
    let opened = open_log(machine.disk.after_kill(), machine.wal)?;
    let Some(OpenedLog { wal, mut state, .. }) = opened else {
        return Ok(None);
    };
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
    keks: &Keks,
) -> anyhow::Result<BTreeSet<ObjectKey>> {
    let names = names()?;
    let mut missing = referenced_objects(state, store, keks)?;
    if !state.has_objects() {
        missing.remove(&names.owner_file(state.epoch()));
    }
    let newest = state.snapshot();
    missing.extend(newest.map(|one| names.snapshot(one.epoch, one.index, one.term, one.r)));
    for (key, _) in store.objects() {
        missing.remove(&key);
    }
    Ok(missing)
}

/// Verifies all objects with the current keys, like `pyramid verify --all`.
pub(super) async fn verify(machine: &SimMachine) -> anyhow::Result<()> {
    let source = RecoverySource {
        store: Arc::clone(&machine.store) as _,
        names: names()?,
        keks: machine.key_file.keks()?,
        entropy: Arc::new(SeededEntropy::new(0)),
        threads: Threads::Inline,
        buffer_bytes: 0,
    };
    let opening = Recovery::open(source, Options::default(), watch::Sender::default());
    let recovery = Box::pin(opening).await.context("plan a recovery")?;
    let options = VerifyOptions {
        reads_all: true,
        end_ms_min: None,
    };
    let findings = recovery
        .verify(options)
        .await
        .context("verify the object store")?
        .findings;
    ensure!(
        findings.is_empty(),
        "the object store is damaged: {findings:?}"
    );
    Ok(())
}
