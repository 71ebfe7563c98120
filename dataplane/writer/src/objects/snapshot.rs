//! Snapshots are images of State that are published to the object store.
//!
//! A snapshot is published once every record up to its last entry is in a committed chunk, and the
//! archive has the entries that committed them. The bucket then holds everything that the log held up
//! to that entry. The log can be purged, and a new replica or a recovery can start from the snapshot.
//!
//! Publishing reads the checkpoint, encrypts its State, decrypts and compares it, puts it under a
//! new name, reads it back, and commits it to the log. A crash between any two steps leaves at most
//! an unreferenced object, which the next snapshot removes.
//!
//! The image is read and encrypted frame by frame, so only the compressed object is in memory.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use pyramid_protocol::LogId;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_runtime::{Entropy, Priority};
use pyramid_state::{ControlRefusal, State};
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::object_names::SnapshotName;
use pyramid_storage::object_store::{self, Condition};
use pyramid_storage::snapshot_object::{self, SnapshotId};
use pyramid_storage::{ObjectKey, ObjectStore, key_object};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use crate::log::appender::AppenderFailure;
use crate::objects::archive::{self, ListedArchive};
use crate::objects::checkpoint::{self, ImageReader};
use crate::objects::chunk_memory::ChunkPermit;
use crate::objects::chunks::ChunkStore;
use crate::objects::ownership::{self, BucketParts, Ownership};
use crate::objects::retry::{ListPaginator, call_timeout};

/// The number of snapshots retained in the object store.
const RETAINED_SNAPSHOTS: usize = 3;

/// The memory needed to encrypt a checkpoint that does not compress, as a multiple of its length.
pub(super) const MEMORY_FACTOR: u64 = 2;

/// The maximum size of one request that reads a snapshot back.
const READ_BACK_BYTES_MAX: usize = 2 << 20;

/// The maximum number of concurrent deletions.
const DELETES_MAX: usize = 8;

/// An error from publishing a snapshot. The checkpointer retries.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The checkpoint cannot be read.
    #[error("read the checkpoint")]
    Checkpoint(#[source] checkpoint::Error),
    /// The checkpoint could not be read a second time.
    #[error("read the checkpoint")]
    Io(#[source] std::io::Error),
    /// The checkpoint is damaged. The next checkpoint replaces it.
    #[error("the checkpoint is damaged")]
    Damaged,
    /// The State exceeds 4 GiB, which its share of the memory limit normally prevents. The log
    /// cannot be purged until a later checkpoint is smaller.
    #[error("a state image of {bytes} bytes is too large for a snapshot")]
    TooLarge {
        /// The length of the image.
        bytes: usize,
    },
    /// This replica lacks the KEK that was active at the checkpoint.
    #[error("encrypt a snapshot")]
    Key(#[source] UnwrapError),
    /// The encrypted snapshot failed verification. Nothing was stored.
    #[error("verify a snapshot")]
    Sealed(#[source] key_object::OpenError),
    /// The object that was read back differs from the one that was written.
    #[error("snapshot {key} differs from the data that was uploaded")]
    ReadBackMismatch {
        /// The key of the object.
        key: ObjectKey,
    },
    /// Ownership of the objects could not be verified.
    #[error("claim the objects of this cluster")]
    Ownership(#[source] ownership::Error),
    /// An object store request failed.
    #[error("store a snapshot")]
    Store(#[source] object_store::Error),
    /// The request for a snapshot to install failed.
    #[error("fetch a snapshot")]
    Fetch(#[source] object_store::Error),
    /// An object store request timed out.
    #[error("the object store did not respond in time")]
    Timeout,
    /// The store has lost the newest snapshot. Older ones stay until the next one is published.
    #[error("the object store has lost the newest snapshot, {key}")]
    Missing {
        /// The key of the object.
        key: ObjectKey,
    },
    /// The newest snapshot has changed in the store. The next one replaces it.
    #[error("the newest snapshot, {key}, is damaged in the object store")]
    Corrupt {
        /// The key of the object.
        key: ObjectKey,
    },
    /// The command was not committed. This replica may have lost leadership.
    #[error("commit a command to the log")]
    Log(#[source] AppenderFailure),
    /// Another leader has published a newer snapshot.
    #[error("the log refused the snapshot: {0:?}")]
    Refused(ControlRefusal),
}

impl Error {
    /// Returns whether this checkpoint can never be published.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::Damaged | Self::Key(_) | Self::TooLarge { .. } | Self::Refused(_) => true,
            Self::Checkpoint(_)
            | Self::Io(_)
            | Self::Sealed(_)
            | Self::ReadBackMismatch { .. }
            | Self::Ownership(_)
            | Self::Store(_)
            | Self::Fetch(_)
            | Self::Timeout
            | Self::Missing { .. }
            | Self::Corrupt { .. }
            | Self::Log(_) => false,
        }
    }
}

/// Publishes `state` as a snapshot. All of its records must be in committed chunks as of the log
/// index `complete_at`. `memory` is released before the commit, which may wait for log space.
///
/// # Errors
///
/// Fails if the snapshot cannot be stored or committed. At most an unreferenced object remains.
pub(super) async fn publish(
    ownership: &Ownership,
    state: ImageReader,
    complete_at: u64,
    priority: Priority,
    mut memory: ChunkPermit,
) -> Result<(), Error> {
    let BucketParts { chunks, entropy, appender, .. } = &*ownership.parts;
    ownership.check().await.map_err(Error::Ownership)?;
    let stored = store(chunks, entropy, state, complete_at, priority, Some(&mut memory)).await?;
    drop(memory);
    // An empty log has nothing to publish.
    let Some(snapshot) = stored else { return Ok(()) };
    let command =
        Command::SnapshotPublished(stored::SnapshotPublished { snapshot: Some(snapshot) });
    let (_, applied) = appender.command_retrying_when_full(command).await.map_err(Error::Log)?;
    applied.command_result().map_err(Error::Refused)
}

/// Deletes all but the newest few snapshots, the leftovers of abandoned attempts, and the archive
/// objects that no remaining snapshot needs. While `is_on_hold`, the objects of earlier epochs stay.
/// Returns the newest index that no remaining object predates, or 0 if no snapshot is published.
///
/// Also deletes snapshots that are newer than the last applied entry. The previous owner may have
/// stored such a snapshot late, and it would block the next start because the volume would appear
/// to be rolled back. A snapshot that a former leader stores late is an abandoned attempt.
///
/// # Errors
///
/// Fails if an object store request fails or the newest snapshot is missing. Safe to retry.
pub(super) async fn remove_old(ownership: &Ownership, is_on_hold: bool) -> Result<u64, Error> {
    let BucketParts { chunks, view, .. } = &*ownership.parts;
    let names = list(chunks).await?;
    let archived = within_timeout(0, archive::list(chunks)).await?.map_err(Error::Store)?;
    // Check after listing: a later leader, or a Writer that took over, may have stored snapshots.
    ownership.check_before_deleting().await.map_err(Error::Ownership)?;
    let Some(newest) = view.snapshot() else { return Ok(0) };
    let applied = view.read(|state, _| (state.epoch(), state.applied().map_or(0, |at| at.index)));
    let stored::SnapshotDescriptor { epoch, index, term, r, .. } = *newest;
    let key = chunks.names.snapshot(epoch, index, term, r);
    if !names.iter().any(|(stored_name, _)| *stored_name == key) {
        return Err(Error::Missing { key });
    }
    let oldest = oldest_retained(names.iter().map(|(_, name)| name), &newest);
    let is_held = |epoch| is_on_hold && epoch < applied.0;
    let (mut obsolete, mut barrier) = (Vec::new(), oldest.1);
    for (key, name) in names {
        if is_held(name.epoch) {
            barrier = barrier.min(name.index);
        } else if is_obsolete(&name, &newest, oldest, applied) {
            obsolete.push(key);
        }
    }
    // The object that reaches the oldest snapshot stays, so that a recovery notices a lost archive.
    for ListedArchive { name, .. } in archived {
        if is_held(name.epoch) || (name.epoch, name.last) >= oldest {
            barrier = barrier.min(name.first.saturating_sub(1));
        } else {
            obsolete.push(chunks.names.archive(&name));
        }
    }
    let deletions = obsolete.into_iter().map(async |key| {
        ownership.check_if_expired().await.map_err(Error::Ownership)?;
        within_timeout(0, chunks.store.delete(&key)).await?.map_err(Error::Store)
    });
    stream::iter(deletions).buffered(DELETES_MAX).try_collect::<()>().await?;
    Ok(barrier)
}

/// Stores the image of a State under a new name, and returns its descriptor for the log. Returns
/// `None` if no entry has been applied yet. `memory` shrinks to the object before its upload.
///
/// # Errors
///
/// Fails if the image cannot be encrypted, stored or read back.
pub(crate) async fn store(
    chunks: &ChunkStore,
    entropy: &Arc<dyn Entropy>,
    state: ImageReader,
    complete_at: u64,
    priority: Priority,
    memory: Option<&mut ChunkPermit>,
) -> Result<Option<stored::SnapshotDescriptor>, Error> {
    let summary = &state.summary;
    let (Some(applied), Some((membership_id, membership))) =
        (summary.applied(), summary.membership())
    else {
        return Ok(None);
    };
    let (epoch, membership) = (summary.epoch(), (**membership).clone());
    let bytes = seal(chunks, entropy, state, applied, priority).await?;
    let r = entropy.u64();
    let key = chunks.names.snapshot(epoch, applied.index, applied.term, r);
    let size = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
    if let Some(memory) = memory {
        memory.shrink_to(size + size.min(READ_BACK_BYTES_MAX as u64));
    }
    let sha256: [u8; 32] = Sha256::digest(&bytes).into();
    put(&*chunks.store, &key, bytes).await?;
    Ok(Some(stored::SnapshotDescriptor {
        term: applied.term,
        index: applied.index,
        r,
        size,
        sha256: sha256.to_vec().into(),
        complete_at,
        epoch,
        membership: Some(membership),
        membership_term: membership_id.term,
        membership_index: membership_id.index,
    }))
}

/// The reason why a published snapshot cannot be installed. The leader retries.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error(transparent)]
    Store(Error),
    #[error("{key} differs from the snapshot that the log describes")]
    Mismatch { key: ObjectKey },
    #[error(transparent)]
    Sealed(key_object::OpenError),
    #[error("{key} was written by a newer version; upgrade this replica")]
    Unsupported { key: ObjectKey },
}

/// Fetches a published snapshot, and verifies it against its descriptor.
pub(crate) async fn fetch(
    chunks: &ChunkStore,
    snapshot: &stored::SnapshotDescriptor,
    feature_level_max: u32,
) -> Result<State, FetchError> {
    let stored::SnapshotDescriptor { epoch, index, term, r, size, .. } = *snapshot;
    let key = chunks.names.snapshot(epoch, index, term, r);
    let object = within_timeout(size, chunks.store.get(&key, 0..size)).await;
    let object = object.and_then(|got| got.map_err(Error::Fetch)).map_err(FetchError::Store)?;
    let (keks, cluster_id, sha256) =
        (chunks.keks.loaded(), chunks.names.cluster_id(), snapshot.sha256.clone());
    let opening = chunks.threads.spawn_background(Priority::Normal, move || {
        if Sha256::digest(&object.bytes).as_slice() != sha256 {
            return Err(FetchError::Mismatch { key });
        }
        let place = SnapshotId { index, term };
        let image = snapshot_object::open(key.as_str(), &object.bytes, cluster_id, place, &keks);
        drop(object);
        // An authentic image that does not decode was written by a newer version.
        match State::decode(&image.map_err(FetchError::Sealed)?) {
            Ok(state) if state.applied() != Some(LogId { term, index }) => {
                Err(FetchError::Mismatch { key })
            }
            Ok(state) if state.feature_level() <= feature_level_max => Ok(state),
            Ok(_) | Err(_) => Err(FetchError::Unsupported { key }),
        }
    });
    opening.await.expect("opening a snapshot does not panic")
}

/// Reads a published snapshot in parts, and checks that it matches its descriptor.
///
/// # Errors
///
/// Returns [`Error::Missing`] or [`Error::Corrupt`] if it must be replaced.
pub(super) async fn verify(
    chunks: &ChunkStore,
    snapshot: &stored::SnapshotDescriptor,
) -> Result<(), Error> {
    let stored::SnapshotDescriptor { epoch, index, term, r, size, .. } = *snapshot;
    let (key, mut hash) = (chunks.names.snapshot(epoch, index, term, r), Sha256::new());
    for start in (0..size).step_by(READ_BACK_BYTES_MAX) {
        let end = size.min(start + READ_BACK_BYTES_MAX as u64);
        let part = within_timeout(end - start, chunks.store.get(&key, start..end)).await?;
        match part {
            Ok(part) if part.total_len == size => hash.update(&part.bytes),
            Ok(_) => return Err(Error::Corrupt { key }),
            Err(object_store::Error::NotFound { .. }) => return Err(Error::Missing { key }),
            Err(error) => return Err(Error::Fetch(error)),
        }
    }
    if hash.finalize().as_slice() == snapshot.sha256 { Ok(()) } else { Err(Error::Corrupt { key }) }
}

/// Encrypts the image, then decrypts and compares it, on a background thread.
async fn seal(
    chunks: &ChunkStore,
    entropy: &Arc<dyn Entropy>,
    ImageReader { summary, len, sha256, mut bytes }: ImageReader,
    applied: LogId,
    priority: Priority,
) -> Result<Bytes, Error> {
    let (keks, entropy) = (chunks.keks.active(&summary).map_err(Error::Key)?, Arc::clone(entropy));
    let cluster_id = chunks.names.cluster_id();
    let place = SnapshotId { index: applied.index, term: applied.term };
    let sealing = chunks.threads.spawn_background(priority, move || {
        let mut result = Ok(());
        let read = |frame: &mut [u8]| {
            if result.is_ok() {
                result = bytes.read_exact(frame);
            }
        };
        let sealed = snapshot_object::seal_from(cluster_id, place, len, read, &keks, &*entropy)
            .ok_or(Error::TooLarge { bytes: len })?;
        result.map_err(Error::Io)?;
        let opened =
            snapshot_object::image_sha256("the snapshot", &sealed, cluster_id, place, &keks);
        if opened.map_err(Error::Sealed)? == sha256 { Ok(sealed) } else { Err(Error::Damaged) }
    });
    sealing.await.expect("sealing does not panic")
}

async fn put(store: &dyn ObjectStore, key: &ObjectKey, bytes: Bytes) -> Result<(), Error> {
    let len = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
    let put = store.put(key, bytes.clone(), Condition::Absent);
    match within_timeout(len, put).await? {
        // The put may have been retried after a lost response.
        Ok(_) | Err(object_store::Error::ConditionFailed { .. }) => {}
        Err(error) => return Err(Error::Store(error)),
    }
    // Read back the whole object: after the purge it is the only copy.
    let mut start = 0;
    for expected in bytes.chunks(READ_BACK_BYTES_MAX) {
        let end = start + expected.len() as u64;
        let stored = within_timeout(end - start, store.get(key, start..end)).await?;
        let stored = stored.map_err(Error::Store)?;
        if stored.total_len != len || stored.bytes != expected {
            return Err(Error::ReadBackMismatch { key: key.clone() });
        }
        start = end;
    }
    Ok(())
}

/// Returns the epoch and index of the oldest snapshot to retain. `names` is sorted oldest first. An
/// abandoned attempt may share its position with another snapshot, and is counted once.
fn oldest_retained<'a>(
    names: impl Iterator<Item = &'a SnapshotName>,
    newest: &stored::SnapshotDescriptor,
) -> (u32, u64) {
    let published = (newest.epoch, newest.index);
    let mut positions: Vec<_> = names.map(|name| (name.epoch, name.index)).collect();
    // An unreferenced snapshot may be newer than the published one. It is not counted.
    positions.retain(|place| *place <= published);
    positions.dedup();
    let oldest = positions.len().saturating_sub(RETAINED_SNAPSHOTS);
    positions.get(oldest).copied().unwrap_or(published)
}

fn is_obsolete(
    name: &SnapshotName,
    newest: &stored::SnapshotDescriptor,
    oldest: (u32, u64),
    applied: (u32, u64),
) -> bool {
    let place = (name.epoch, name.index);
    place < oldest
        || place > applied
        || (place == (newest.epoch, newest.index) && name.r != newest.r)
}

/// Lists all snapshots in the store, oldest first.
pub(crate) async fn list(chunks: &ChunkStore) -> Result<Vec<(ObjectKey, SnapshotName)>, Error> {
    let prefix = chunks.names.snapshots_prefix();
    let (mut found, mut pages) = (Vec::new(), ListPaginator::new(&*chunks.store, &prefix));
    while let Some(page) = within_timeout(0, pages.next()).await?.map_err(Error::Store)? {
        found.extend(page.into_iter().filter_map(|object| {
            let name = chunks.names.parse_snapshot(&object.key)?;
            Some((object.key, name))
        }));
    }
    Ok(found)
}

/// Applies the timeout for a request that transfers `len` bytes.
async fn within_timeout<T>(len: u64, call: impl Future<Output = T>) -> Result<T, Error> {
    timeout(call_timeout(len), call).await.map_err(|_| Error::Timeout)
}

/// The snapshot indexes that block the deletion of objects, as known to the current leader.
///
/// A snapshot refers to the objects that existed when it was taken. A recovery from it needs them,
/// so they are kept until every snapshot is newer than their deletion. The archive objects with
/// older entries must be gone too, because they may hold deleted records or need an older KEK.
#[derive(Debug, Default)]
pub struct SnapshotRetention(Mutex<SnapshotIndexes>);

#[derive(Clone, Copy, Debug, Default)]
struct SnapshotIndexes {
    /// The index of the checkpoint that is waiting to be published.
    candidate: Option<u64>,
    /// The result of [`remove_old`]. `None` if there is no snapshot or the result is unknown.
    oldest: Option<u64>,
    /// The newest entry whose garbage is known to wait for snapshots.
    required: u64,
}

impl SnapshotRetention {
    /// Returns whether all snapshots are at or after `index`, so that the objects marked by that
    /// entry may be deleted.
    #[must_use]
    pub fn all_at_or_after(&self, index: u64) -> bool {
        self.barrier().is_some_and(|barrier| barrier >= index)
    }

    /// Returns the newest index that no snapshot predates, if it is known.
    pub(crate) fn barrier(&self) -> Option<u64> {
        let SnapshotIndexes { candidate, oldest, .. } = *self.0.lock();
        oldest.map(|oldest| oldest.min(candidate.unwrap_or(u64::MAX)))
    }

    /// Asks for regular snapshots, even without a change, until none predates `index`.
    pub(crate) fn require(&self, index: u64) {
        let mut indexes = self.0.lock();
        indexes.required = indexes.required.max(index);
    }

    /// Returns whether a snapshot is known to predate what was [required](Self::require).
    pub(crate) fn is_behind(&self) -> bool {
        let SnapshotIndexes { oldest, required, .. } = *self.0.lock();
        oldest.is_some_and(|oldest| oldest < required)
    }

    /// Returns the index of the checkpoint that is waiting to be published.
    #[must_use]
    pub fn candidate(&self) -> Option<u64> {
        self.0.lock().candidate
    }

    /// Returns whether the oldest snapshot in the store is known.
    pub(crate) fn is_known(&self) -> bool {
        self.0.lock().oldest.is_some()
    }

    pub(crate) fn set_candidate(&self, candidate: Option<u64>) {
        self.0.lock().candidate = candidate;
    }

    pub(crate) fn set_oldest(&self, oldest: Option<u64>) {
        self.0.lock().oldest = oldest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the oldest retained index and the retained `(index, r)` pairs. The last applied
    /// entry is 9.
    fn retained_snapshots(
        stored_name: &[(u64, u64)],
        newest: (u64, u64),
    ) -> (u64, Vec<(u64, u64)>) {
        let name = |(index, r)| SnapshotName { epoch: 1, index, term: 1, r };
        let names: Vec<_> = stored_name.iter().copied().map(name).collect();
        let (index, r) = newest;
        let newest = stored::SnapshotDescriptor { epoch: 1, index, r, ..Default::default() };
        let oldest = oldest_retained(names.iter(), &newest);
        let retained = names.iter().filter(|name| !is_obsolete(name, &newest, oldest, (1, 9)));
        (oldest.1, retained.map(|name| (name.index, name.r)).collect())
    }

    #[test]
    fn newest_three_are_kept_despite_failed_attempts() {
        assert_eq!(retained_snapshots(&[(5, 1)], (5, 1)), (5, vec![(5, 1)]));
        let four = [(5, 1), (6, 1), (7, 1), (8, 1)];
        assert_eq!(retained_snapshots(&four, (8, 1)), (6, four[1..].to_vec()));
        // Unreferenced duplicates of the newest snapshot are deleted and displace no others.
        let left = [(5, 1), (6, 1), (6, 9), (8, 0), (8, 1), (8, 2), (8, 3)];
        assert_eq!(retained_snapshots(&left, (8, 1)), (5, vec![(5, 1), (6, 1), (6, 9), (8, 1)]));
        // A newer snapshot may be about to be committed.
        assert_eq!(retained_snapshots(&[(5, 1), (6, 1), (7, 1), (9, 1)], (7, 1)).1.len(), 4);
        // This log cannot have produced a snapshot that is newer than its last entry.
        assert_eq!(retained_snapshots(&[(5, 1), (10, 1)], (5, 1)), (5, vec![(5, 1)]));
    }

    #[test]
    fn objects_are_kept_while_an_older_snapshot_exists() {
        let retention = SnapshotRetention::default();
        assert!(!retention.all_at_or_after(0), "the snapshots have not been listed yet");
        retention.set_oldest(Some(7));
        assert_eq!([6, 7, 8].map(|index| retention.all_at_or_after(index)), [true, true, false]);
        retention.set_candidate(Some(6));
        assert_eq!([6, 7].map(|index| retention.all_at_or_after(index)), [true, false]);
    }
}
