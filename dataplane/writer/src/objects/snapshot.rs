//! Published snapshots: images of State in the object store.
//!
//! One is published when every record up to its last entry is in a committed chunk. From then on the
//! bucket has all that the log had up to there, so the log may forget it, and a new replica or a
//! recovery begins with it.
//!
//! The way of one: read the checkpoint, seal its State, open it again and compare, put it under a name
//! that was never used, read it back, tell the log. A process that ends between any two of these leaves
//! at most an object that no entry names; the next snapshot removes it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{Entropy, Priority};
use pyramid_storage::object_names::SnapshotName;
use pyramid_storage::object_store::{self, Condition};
use pyramid_storage::snapshot_object::{self, SnapshotId};
use pyramid_storage::{ObjectKey, ObjectStore, key_object};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use crate::log::appender::{AppenderHandle, Failure};
use crate::objects::checkpoint;
use crate::objects::chunks::{self, Chunks};
use crate::objects::shipper::bucket::{self, Bucket};
use crate::state::entry::LogId;
use crate::state::{ControlOutcome, ControlRefused, State};

/// Snapshots that stay in the object store.
const KEPT: usize = 3;

/// Why a snapshot was not published. It is tried again.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The checkpoint cannot be read.
    #[error("read the checkpoint")]
    Checkpoint(#[source] checkpoint::Error),
    /// The checkpoint is damaged. The next one takes its place.
    #[error("the checkpoint is damaged")]
    Damaged,
    /// A State above 4 GiB. The log is kept; tell the developers.
    #[error("an image of {bytes} bytes is too large for a snapshot")]
    TooLarge {
        /// Length of the image.
        bytes: usize,
    },
    /// What was sealed does not open. Nothing was stored.
    #[error("verify a snapshot")]
    Sealed(#[source] key_object::OpenError),
    /// What was stored is not what was sealed.
    #[error("{key} is not what was stored")]
    OtherBytes {
        /// The object.
        key: ObjectKey,
    },
    /// The objects are not this Writer's, or nobody knows now.
    #[error("claim the objects")]
    Bucket(#[source] bucket::Error),
    /// The store did not do it. Its error says what to do.
    #[error("store a snapshot")]
    Store(#[source] object_store::Error),
    /// The store did not answer.
    #[error("the object store did not answer in time")]
    Timeout,
    /// The store has lost the newest snapshot. Older ones stay until the next one is published.
    #[error("the object store has lost the newest snapshot, {key}")]
    Missing {
        /// The object.
        key: ObjectKey,
    },
    /// This replica may not lead any more.
    #[error("tell the log")]
    Log(#[source] Failure),
    /// Somebody else has published a newer one.
    #[error("the log refused the snapshot: {0:?}")]
    Refused(ControlRefused),
}

impl Error {
    /// Whether this checkpoint will never be published.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::Damaged | Self::TooLarge { .. } | Self::Refused(_) => true,
            Self::Checkpoint(_)
            | Self::Sealed(_)
            | Self::OtherBytes { .. }
            | Self::Bucket(_)
            | Self::Store(_)
            | Self::Timeout
            | Self::Missing { .. }
            | Self::Log(_) => false,
        }
    }
}

/// Publishes snapshots while this replica leads.
pub struct Publisher {
    /// Where they go.
    pub chunks: Chunks,
    /// Whether they may.
    pub bucket: Arc<Bucket>,
    /// How the log is told.
    pub appender: AppenderHandle,
    /// Names and keys.
    pub entropy: Arc<dyn Entropy>,
}

impl Publisher {
    /// Publishes the state after one entry. Every record up to it is in a committed chunk once the
    /// entry `complete_at` is applied.
    ///
    /// # Errors
    ///
    /// [`Error`]. At most an object is left that no entry names.
    pub async fn publish(
        &self,
        state: State,
        complete_at: u64,
        priority: Priority,
    ) -> Result<(), Error> {
        self.bucket.check().await.map_err(Error::Bucket)?;
        let stored = store(&self.chunks, &self.entropy, state, complete_at, priority).await?;
        // A log without an entry has nothing to publish.
        let Some(snapshot) = stored else { return Ok(()) };
        let published = stored::SnapshotPublished { snapshot: Some(snapshot) };
        let (_, applied) = self
            .appender
            .command_when_room(Command::SnapshotPublished(published))
            .await
            .map_err(Error::Log)?;
        match &applied.control {
            Some(ControlOutcome::Refused(refused)) => Err(Error::Refused(refused.clone())),
            Some(_) | None => Ok(()),
        }
    }

    /// Removes all snapshots but the newest few, and what attempts have left that were given up.
    /// Answers with the index of the oldest that stays.
    ///
    /// Removes those as well that are newer than `applied`, the epoch and index of the last entry that this
    /// replica has applied. A Writer that has lost the objects to this one may have stored such a snapshot
    /// late, and it would end the next start, because the volume seems to be set back.
    ///
    /// # Errors
    ///
    /// [`Error::Store`], [`Error::Timeout`], [`Error::Missing`]; to be called again.
    pub async fn remove_old(
        &self,
        newest: &stored::SnapshotDescriptor,
        applied: (u32, u64),
    ) -> Result<u64, Error> {
        let store = &*self.chunks.store;
        let names = list(&self.chunks).await?;
        // Only now: a Writer that has taken the objects over before the listing may have stored the newest.
        self.bucket.check().await.map_err(Error::Bucket)?;
        let stored::SnapshotDescriptor { epoch, index, term, r, .. } = *newest;
        let key = self.chunks.names.snapshot(epoch, index, term, r);
        if !names.iter().any(|(there, _)| *there == key) {
            return Err(Error::Missing { key });
        }
        let oldest = oldest_kept(names.iter().map(|(_, name)| name), newest);
        for (key, name) in &names {
            if is_superfluous(name, newest, oldest, applied) {
                within_timeout(0, store.delete(key)).await?.map_err(Error::Store)?;
            }
        }
        Ok(oldest.1)
    }
}

/// Stores the image of a State under a name that was never used, and answers with what a log keeps of it.
/// `None`: no entry was applied yet.
///
/// # Errors
///
/// All of [`Error`] that concern the image or the object store.
pub(crate) async fn store(
    chunks: &Chunks,
    entropy: &Arc<dyn Entropy>,
    state: State,
    complete_at: u64,
    priority: Priority,
) -> Result<Option<stored::SnapshotDescriptor>, Error> {
    let (Some(applied), Some((membership_id, membership))) = (state.applied(), state.membership())
    else {
        return Ok(None);
    };
    let (epoch, membership) = (state.epoch(), (**membership).clone());
    let bytes = seal(chunks, entropy, state, applied, priority).await?;
    let r = entropy.u64();
    let key = chunks.names.snapshot(epoch, applied.index, applied.term, r);
    let size = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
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

/// Seals, then opens again and compares, on a thread that appends do not wait for.
async fn seal(
    chunks: &Chunks,
    entropy: &Arc<dyn Entropy>,
    state: State,
    applied: LogId,
    priority: Priority,
) -> Result<Bytes, Error> {
    let (keks, entropy) = (chunks.keks.now(), Arc::clone(entropy));
    let cluster_id = chunks.names.cluster_id();
    let place = SnapshotId { index: applied.index, term: applied.term };
    let sealing = chunks.threads.spawn_background(priority, move || {
        let image = state.encode();
        let sealed = snapshot_object::seal(cluster_id, place, &image, &keks, &*entropy)
            .ok_or(Error::TooLarge { bytes: image.len() })?;
        let opened = snapshot_object::open("the snapshot", &sealed, cluster_id, place, &keks)
            .map_err(Error::Sealed)?;
        assert!(*opened == *image, "a snapshot opens as what was sealed");
        Ok(sealed)
    });
    // A blocking task is lost only by a panic, which ends the process.
    sealing.await.expect("sealing does not panic")
}

async fn put(store: &dyn ObjectStore, key: &ObjectKey, bytes: Bytes) -> Result<(), Error> {
    let len = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
    let put = store.put(key, bytes.clone(), Condition::Absent);
    match within_timeout(len, put).await? {
        // The put may have been repeated after an answer that was lost.
        Ok(_) | Err(object_store::Error::ConditionFailed { .. }) => {}
        Err(error) => return Err(Error::Store(error)),
    }
    // Whole: the log forgets what only this object still says.
    let stored = within_timeout(len, store.get(key, 0..len)).await?.map_err(Error::Store)?;
    if stored.total_len == len && stored.bytes == bytes {
        Ok(())
    } else {
        Err(Error::OtherBytes { key: key.clone() })
    }
}

/// Epoch and index of the oldest snapshot that stays, of all that are there, oldest first. What an
/// attempt has left that was given up may be of the same place as another, and counts once.
fn oldest_kept<'a>(
    names: impl Iterator<Item = &'a SnapshotName>,
    newest: &stored::SnapshotDescriptor,
) -> (u32, u64) {
    let published = (newest.epoch, newest.index);
    let mut places: Vec<_> = names.map(|name| (name.epoch, name.index)).collect();
    // One that no entry names may be newer than the newest one; it is not counted.
    places.retain(|place| *place <= published);
    places.dedup();
    let oldest = places.len().saturating_sub(KEPT);
    places.get(oldest).copied().unwrap_or(published)
}

fn is_superfluous(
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

/// All snapshots that are in the store, oldest first.
async fn list(chunks: &Chunks) -> Result<Vec<(ObjectKey, SnapshotName)>, Error> {
    let prefix = chunks.names.snapshots_prefix();
    let (mut found, mut after) = (Vec::new(), None);
    loop {
        let listing = chunks.store.list(&prefix, after.as_ref());
        let page = within_timeout(0, listing).await?.map_err(Error::Store)?;
        after = page.objects.last().map(|object| object.key.clone());
        found.extend(page.objects.into_iter().filter_map(|object| {
            let name = chunks.names.parse_snapshot(&object.key)?;
            Some((object.key, name))
        }));
        if !page.more || after.is_none() {
            return Ok(found);
        }
    }
}

/// Bounds a call that carries `len` bytes.
async fn within_timeout<T>(len: u64, call: impl Future<Output = T>) -> Result<T, Error> {
    timeout(chunks::call_timeout(len), call).await.map_err(|_| Error::Timeout)
}

/// Which snapshots stand in the way of deleting objects. Clones are the same.
///
/// A snapshot names objects that were there when it was taken. They stay until every snapshot is from
/// after their deletion, or a recovery from it would miss them.
#[derive(Clone, Debug, Default)]
pub struct Standing(Arc<Mutex<Indexes>>);

#[derive(Clone, Copy, Debug, Default)]
struct Indexes {
    /// Of the checkpoint that waits to be published.
    candidate: Option<u64>,
    /// Of the oldest snapshot in the store; `None`: nobody has looked yet, or there is none.
    oldest: Option<u64>,
}

impl Standing {
    /// Whether objects may go that were marked by the entry at `index`.
    #[must_use]
    pub fn are_after(&self, index: u64) -> bool {
        let Indexes { candidate, oldest } = *self.indexes();
        oldest.is_some_and(|oldest| oldest >= index)
            && candidate.is_none_or(|candidate| candidate >= index)
    }

    /// The checkpoint that waits to be published.
    #[must_use]
    pub fn candidate(&self) -> Option<u64> {
        self.indexes().candidate
    }

    /// Whether it is known what lies in the store.
    pub(crate) fn is_known(&self) -> bool {
        self.indexes().oldest.is_some()
    }

    pub(crate) fn set_candidate(&self, candidate: Option<u64>) {
        self.indexes().candidate = candidate;
    }

    pub(crate) fn set_oldest(&self, oldest: Option<u64>) {
        self.indexes().oldest = oldest;
    }

    fn indexes(&self) -> MutexGuard<'_, Indexes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What stays of snapshots at these indexes, each with the `r` of its object. Entry 9 is the last one
    /// that is applied.
    fn kept(there: &[(u64, u64)], newest: (u64, u64)) -> (u64, Vec<(u64, u64)>) {
        let name = |(index, r)| SnapshotName { epoch: 1, index, term: 1, r };
        let names: Vec<_> = there.iter().copied().map(name).collect();
        let (index, r) = newest;
        let newest = stored::SnapshotDescriptor { epoch: 1, index, r, ..Default::default() };
        let oldest = oldest_kept(names.iter(), &newest);
        let stay = names.iter().filter(|name| !is_superfluous(name, &newest, oldest, (1, 9)));
        (oldest.1, stay.map(|name| (name.index, name.r)).collect())
    }

    #[test]
    fn the_newest_three_stay_whatever_failed_attempts_have_left() {
        assert_eq!(kept(&[(5, 1)], (5, 1)), (5, vec![(5, 1)]));
        let four = [(5, 1), (6, 1), (7, 1), (8, 1)];
        assert_eq!(kept(&four, (8, 1)), (6, four[1..].to_vec()));
        // Those of the newest place that the log does not name go, and push no other one out.
        let left = [(5, 1), (6, 1), (6, 9), (8, 0), (8, 1), (8, 2), (8, 3)];
        assert_eq!(kept(&left, (8, 1)), (5, vec![(5, 1), (6, 1), (6, 9), (8, 1)]));
        // One that is newer may be told to the log only now.
        assert_eq!(kept(&[(5, 1), (6, 1), (7, 1), (9, 1)], (7, 1)).1.len(), 4);
        // This log cannot have made one that is newer than its last entry.
        assert_eq!(kept(&[(5, 1), (10, 1)], (5, 1)), (5, vec![(5, 1)]));
    }

    #[test]
    fn objects_go_when_no_snapshot_is_from_before_their_deletion() {
        let standing = Standing::default();
        assert!(!standing.are_after(0), "nobody has looked");
        standing.set_oldest(Some(7));
        assert_eq!([6, 7, 8].map(|index| standing.are_after(index)), [true, true, false]);
        standing.set_candidate(Some(6));
        assert_eq!([6, 7].map(|index| standing.are_after(index)), [true, false]);
    }
}
