//! Recognizes the objects of abandoned histories, which stay until their epoch is discarded.
//!
//! The name of a chunk or a key object does not show which epoch stored it, and the log indexes of
//! two histories overlap. So after the first recovery, each one is read before it is deleted. An
//! export needs no index page.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::{Offset, StreamId};
use pyramid_state::State;
use pyramid_storage::chunk::{ChunkHeader, HEADER_LEN};
use pyramid_storage::key_object::{KEY_OBJECT_BYTES_MAX, KeyObject, OpenError};
use pyramid_storage::object_store::{Error, RetryingStore};
use pyramid_storage::{ObjectKey, archive_object};

use crate::objects::archive::log_listing::{self, Directory};
use crate::objects::archive::{self, ListedArchive};
use crate::objects::store::ChunkStore;
use crate::objects::store::retry::get_confirmed;

/// The maximum number of concurrent reads.
const GETS_MAX: usize = 16;

/// The number of attempts for each read, so that one failure does not end a long series.
const TRIES_MAX: u32 = 3;

/// Whether an object that State does not refer to may be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectClass {
    /// No abandoned history needs it.
    Deletable,
    /// It has records or a key of this epoch that State lacks.
    Abandoned(u64),
    /// It is a chunk with records that State lacks and has given up.
    Discarded,
    /// It cannot be read, and may be abandoned.
    Unreadable,
}

/// Classifies chunks, pages and key objects, in order. `state` must be newer than their listing.
pub(crate) async fn classify(
    chunks: &ChunkStore,
    state: &State,
    keys: Vec<ObjectKey>,
) -> Result<Vec<(ObjectKey, ObjectClass)>, Error> {
    let reads = stream::iter(keys).map(|key| async move {
        match classify_one(chunks, state, &key).await {
            Err(Error::Refused { .. }) => Ok((key, ObjectClass::Unreadable)),
            class => class.map(|class| (key, class)),
        }
    });
    reads.buffered(GETS_MAX).try_collect().await
}

async fn classify_one(
    chunks: &ChunkStore,
    state: &State,
    key: &ObjectKey,
) -> Result<ObjectClass, Error> {
    let chunk = chunks.names.parse_chunk(key).map(|it| it.stream_id);
    let id = chunk.or_else(|| chunks.names.parse_key_object(key));
    // Every other epoch descends from the first one, and fences it.
    let Some(id) = id.filter(|id| state.epoch() > 0 && !is_deleted(state, *id)) else {
        return Ok(ObjectClass::Deletable);
    };
    let len = chunk.map_or(KEY_OBJECT_BYTES_MAX + 1, |_| HEADER_LEN as u64);
    let found = get_confirmed(&*chunks.store, key, len).await?;
    let class = found.and_then(|it| match chunk {
        Some(_) => classify_chunk(state, id, &it.bytes),
        None => classify_key_object(chunks, state, id, &it.bytes),
    });
    // No history can use an object that is missing or damaged.
    Ok(class.unwrap_or(ObjectClass::Deletable))
}

fn is_deleted(state: &State, id: StreamId) -> bool {
    state.is_id_used(id) && state.stream(id).is_none()
}

/// Returns `None` for a damaged chunk. The key that would authenticate its header may be abandoned too.
fn classify_chunk(state: &State, id: StreamId, bytes: &[u8]) -> Option<ObjectClass> {
    let header = ChunkHeader::peek(bytes)?;
    let from = state.abandoned_from(header.epoch, id);
    Some(if from.is_none_or(|from| header.next_offset <= from) {
        ObjectClass::Deletable
    } else if state.is_discarded(header.epoch) {
        ObjectClass::Discarded
    } else {
        ObjectClass::Abandoned(header.epoch)
    })
}

/// Returns `None` for a damaged key object.
fn classify_key_object(
    chunks: &ChunkStore,
    state: &State,
    id: StreamId,
    bytes: &[u8],
) -> Option<ObjectClass> {
    let own = state.stream(id).and_then(|it| chunks.stream_key(it).ok());
    let keks = chunks.keks.loaded();
    match KeyObject::open("", bytes, chunks.names.cluster_id(), id, &keks) {
        Ok(KeyObject { key, origin, .. }) => {
            let epoch = origin.stored_epoch;
            // A higher epoch may be a successor whose owner file has not arrived yet.
            let is_known = epoch == state.epoch()
                || (epoch < state.epoch() && own.is_some_and(|own| own.extends(&key)));
            Some(if is_known || state.is_discarded(epoch) {
                ObjectClass::Deletable
            } else {
                ObjectClass::Abandoned(epoch)
            })
        }
        // A leaked KEK leaves the key file before its objects are gone.
        Err(OpenError::UnknownKek { kek_id, .. })
            if own.is_some() && state.is_kek_retired(&kek_id) =>
        {
            Some(ObjectClass::Deletable)
        }
        Err(OpenError::Damaged(_)) => None,
        Err(_) => Some(ObjectClass::Unreadable),
    }
}

/// Returns a store whose requests have a timeout, and are repeated.
pub(super) fn retrying(chunks: &ChunkStore) -> ChunkStore {
    ChunkStore {
        store: Arc::new(RetryingStore::new(Arc::clone(&chunks.store), TRIES_MAX)),
        ..chunks.clone()
    }
}

/// Returns the epochs that have snapshots or archive objects. Any name counts, because an abandoned
/// history is kept even if the key file lacks its KEK.
pub(crate) async fn log_epochs(chunks: &ChunkStore) -> Result<BTreeSet<u64>, Error> {
    let mut epochs = log_listing::unchecked_epochs(chunks, Directory::Snapshots).await?;
    epochs.extend(log_listing::unchecked_epochs(chunks, Directory::Archive).await?);
    Ok(epochs)
}

/// Returns those of `epochs` that are among the [`log_epochs`]. The others cost no requests.
pub(crate) async fn with_logs(
    chunks: &ChunkStore,
    epochs: BTreeSet<u64>,
) -> Result<BTreeSet<u64>, Error> {
    if epochs.is_empty() {
        return Ok(epochs);
    }
    Ok(&log_epochs(chunks).await? & &epochs)
}

/// Lists the archive objects of `epoch` that have entries from `index` on.
pub(crate) async fn archive_from(
    chunks: &ChunkStore,
    epoch: u64,
    index: u64,
) -> Result<Vec<ListedArchive>, Error> {
    let from = match index {
        0 => (epoch, 0),
        _ => log_listing::archive_start(chunks, (epoch, index)).await?,
    };
    let listing = log_listing::unchecked_in(chunks, Directory::Archive, from..(epoch, u64::MAX));
    let mut listed = listing.await?.archive;
    listed.retain(|it| it.name.epoch == epoch && it.name.last >= index);
    Ok(listed)
}

/// Decides about the snapshots and archive objects that other epochs have beyond this history. Those
/// of one epoch stay or go together, because the name or the key of a stream may be in any of them.
#[derive(Default)]
pub(super) struct AbandonedLogs {
    /// The end of one abandoned batch of each ancestor, so that its archive is not read again.
    batches: BTreeMap<u64, (StreamId, Offset)>,
}

impl AbandonedLogs {
    /// Returns the objects of `epoch` that this history lacks, or `None` if they must be kept.
    pub(super) async fn deletable(
        &mut self,
        chunks: &ChunkStore,
        state: &State,
        epoch: u64,
    ) -> Result<Option<Vec<ObjectKey>>, Error> {
        let Some(index) = state.abandoned_index(epoch) else {
            return Ok(Some(Vec::new()));
        };
        let known = self.batches.get(&epoch);
        if known.is_some_and(|(id, next)| state.keeps_abandoned(epoch, *id, *next)) {
            return Ok(None);
        }
        let archive = archive_from(chunks, epoch, index).await?;
        let is_kept = if state.is_discarded(epoch) {
            false
        } else if state.descends_from(epoch) {
            self.has_records(chunks, state, archive.clone()).await?
        } else {
            is_sibling(state, epoch, &archive)
        };
        if is_kept {
            return Ok(None);
        }
        let names = &chunks.names;
        let range = (epoch, index)..(epoch, u64::MAX);
        let listed = log_listing::unchecked_in(chunks, Directory::Snapshots, range).await?;
        let snapshots = listed
            .snapshots
            .iter()
            .map(|(it, _)| names.snapshot(it.epoch, it.index, it.term, it.r));
        Ok(Some(
            snapshots
                .chain(archive.iter().map(|it| names.archive(&it.name)))
                .collect(),
        ))
    }

    /// Returns whether one of the objects may have abandoned records. The smallest are read first.
    async fn has_records(
        &mut self,
        chunks: &ChunkStore,
        state: &State,
        mut objects: Vec<ListedArchive>,
    ) -> Result<bool, Error> {
        objects.sort_by_key(|it| it.len);
        for ListedArchive { name, len } in objects {
            let len = len.clamp(1, archive_object::OBJECT_BYTES_MAX);
            let key = chunks.names.archive(&name);
            let bytes = chunks.store.get(&key, 0..len).await?.bytes;
            let Ok(archive) = archive::open(chunks, name, bytes).await else {
                return Ok(true);
            };
            let mut ends = archive.batches().map(|it| (it.stream_id, it.offsets().end));
            if let Some(end) = ends.find(|(id, next)| state.keeps_abandoned(name.epoch, *id, *next))
            {
                self.batches.insert(name.epoch, end);
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns whether an epoch with this `archive` is a history of its own. Its Writer may still run
/// elsewhere, so it is kept even without records. A recovery that was interrupted and repeated has a
/// lower epoch and no archive.
pub(crate) fn is_sibling(state: &State, epoch: u64, archive: &[ListedArchive]) -> bool {
    !state.descends_from(epoch) && (epoch > state.epoch() || !archive.is_empty())
}
