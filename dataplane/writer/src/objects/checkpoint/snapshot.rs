//! Snapshots are images of State that are published to the object store.
//!
//! A snapshot is published once every record up to its last entry is in a committed chunk, and the
//! archive has the entries that committed them. The bucket then holds everything that the log held up
//! to that entry. The log can be purged, and a new replica or a recovery can start from the snapshot.
//!
//! Publishing reads the checkpoint, encrypts its State, decrypts and compares it, puts it under a
//! new name, reads it back, and commits it to the log. A crash between any two steps leaves at most
//! an unreferenced object, which the [pruner](crate::objects::cleanup::pruner) removes.
//!
//! The image is read and encrypted frame by frame, so only the compressed object is in memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::LogId;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Entropy, Priority};
use pyramid_state::{ControlRefusal, State};
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::object_names::SnapshotName;
use pyramid_storage::object_store::{self, Condition};
use pyramid_storage::snapshot_object::{self, SnapshotId};
use pyramid_storage::{NameKeys, ObjectKey, ObjectStore, key_object};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use crate::log::appender::AppenderFailure;
use crate::objects::archive::window;
use crate::objects::checkpoint::{self, ImageReader};
use crate::objects::context::chunk_memory::ChunkPermit;
use crate::objects::context::snapshot_retention::SnapshotRetention;
use crate::objects::ownership::{self, BucketParts, Ownership};
use crate::objects::store::ChunkStore;
use crate::objects::store::retry::call_timeout;

/// The memory needed to encrypt a checkpoint that does not compress, as a multiple of its length.
pub(super) const MEMORY_FACTOR: u64 = 2;

/// The maximum size of one request that reads a snapshot back.
const READ_BACK_BYTES_MAX: usize = 2 << 20;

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
    Decrypt(#[source] key_object::OpenError),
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
            | Self::Decrypt(_)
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
    recovery_window: Duration,
    mut memory: ChunkPermit,
) -> Result<(), Error> {
    let BucketParts {
        chunks,
        entropy,
        appender,
        view,
        ..
    } = &*ownership.parts;
    ownership.check().await.map_err(Error::Ownership)?;
    let stored = store(
        chunks,
        entropy,
        state,
        complete_at,
        priority,
        Some(&mut memory),
    )
    .await?;
    drop(memory);
    // An empty log has nothing to publish.
    let Some(snapshot) = stored else {
        return Ok(());
    };
    let released_indexes = view.read(|state, _| {
        window::released(
            &state.recovery_window().snapshots,
            recovery_window,
            state.running_ms(),
        )
    });
    let published = stored::SnapshotPublished {
        snapshot: Some(snapshot),
        released_indexes,
    };
    let command = Command::SnapshotPublished(published);
    let (_, applied) = appender
        .command_retrying_when_full(command)
        .await
        .map_err(Error::Log)?;
    applied.command_result().map_err(Error::Refused)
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
    let epoch = summary.epoch();
    let membership = (**membership).clone();
    let keks = chunks.keks.active(summary).map_err(Error::Key)?;
    let bytes = encrypt(chunks, entropy, state, applied, priority).await?;
    let name = SnapshotName {
        epoch,
        index: applied.index,
        term: applied.term,
        r: entropy.u64(),
    };
    let r = NameKeys::new(&keks, chunks.names.cluster_id())
        .sign_snapshot(name)
        .r;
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
    Decrypt(key_object::OpenError),
    #[error("{key} was written by a newer version; upgrade this replica")]
    Unsupported { key: ObjectKey },
}

/// Fetches a published snapshot, and verifies it against its descriptor.
pub(crate) async fn fetch(
    chunks: &ChunkStore,
    snapshot: &stored::SnapshotDescriptor,
    feature_level_max: u32,
) -> Result<State, FetchError> {
    let stored::SnapshotDescriptor {
        epoch,
        index,
        term,
        r,
        size,
        ..
    } = *snapshot;
    let key = chunks.names.snapshot(epoch, index, term, r);
    let object = within_timeout(size, chunks.store.get(&key, 0..size)).await;
    let object = object
        .and_then(|got| got.map_err(Error::Fetch))
        .map_err(FetchError::Store)?;
    let keks = chunks.keks.loaded();
    let cluster_id = chunks.names.cluster_id();
    let sha256 = snapshot.sha256.clone();
    let opening = chunks.threads.spawn_background(Priority::Normal, move || {
        if Sha256::digest(&object.bytes).as_slice() != sha256 {
            return Err(FetchError::Mismatch { key });
        }
        let place = SnapshotId { index, term };
        let image = snapshot_object::open(key.as_str(), &object.bytes, cluster_id, place, &keks);
        drop(object);
        // An authentic image that does not decode was written by a newer version.
        match State::decode(&image.map_err(FetchError::Decrypt)?) {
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
pub(in crate::objects) async fn verify(
    chunks: &ChunkStore,
    snapshot: &stored::SnapshotDescriptor,
) -> Result<(), Error> {
    let stored::SnapshotDescriptor {
        epoch,
        index,
        term,
        r,
        size,
        ..
    } = *snapshot;
    let key = chunks.names.snapshot(epoch, index, term, r);
    let mut hash = Sha256::new();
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
    if hash.finalize().as_slice() == snapshot.sha256 {
        Ok(())
    } else {
        Err(Error::Corrupt { key })
    }
}

/// Encrypts the image, then decrypts and compares it, on a background thread.
async fn encrypt(
    chunks: &ChunkStore,
    entropy: &Arc<dyn Entropy>,
    ImageReader {
        summary,
        len,
        sha256,
        mut bytes,
    }: ImageReader,
    applied: LogId,
    priority: Priority,
) -> Result<Bytes, Error> {
    let keks = chunks.keks.active(&summary).map_err(Error::Key)?;
    let entropy = Arc::clone(entropy);
    let cluster_id = chunks.names.cluster_id();
    let place = SnapshotId {
        index: applied.index,
        term: applied.term,
    };
    let encrypting = chunks.threads.spawn_background(priority, move || {
        let mut result = Ok(());
        let read = |frame: &mut [u8]| {
            if result.is_ok() {
                result = bytes.read_exact(frame);
            }
        };
        let encrypted =
            snapshot_object::encrypt_from(cluster_id, place, len, read, &keks, &*entropy)
                .ok_or(Error::TooLarge { bytes: len })?;
        result.map_err(Error::Io)?;
        let opened =
            snapshot_object::image_sha256("the snapshot", &encrypted, cluster_id, place, &keks);
        if opened.map_err(Error::Decrypt)? == sha256 {
            Ok(encrypted)
        } else {
            Err(Error::Damaged)
        }
    });
    encrypting.await.expect("encrypting does not panic")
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

/// Applies the timeout for a request that transfers `len` bytes.
pub(in crate::objects) async fn within_timeout<T>(
    len: u64,
    call: impl Future<Output = T>,
) -> Result<T, Error> {
    timeout(call_timeout(len), call)
        .await
        .map_err(|_| Error::Timeout)
}

/// Returns whether `error` shows that the snapshot at `index` is lost, and if so records that.
pub(crate) fn record_loss(retention: &SnapshotRetention, index: u64, error: &Error) -> bool {
    let is_lost = matches!(error, Error::Missing { .. } | Error::Corrupt { .. });
    if is_lost && retention.set_lost(index) {
        tracing::warn!(
            error = error_chain(error),
            "publishing a replacement snapshot; check what else deletes or changes objects in \
             the object store"
        );
    }
    is_lost
}
