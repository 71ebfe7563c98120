//! The error type of uploads, merges, deletions and key rotations.

use std::time::Duration;

use pyramid_state::{ControlRefusal, entry};
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::{DamagedError, ObjectKey, chunk, object_store};
use pyramid_wal as wal;
use tokio::time::timeout;

use crate::log::appender::AppenderFailure;
use crate::log::live;
use crate::metrics::UploadFailure;
use crate::objects::ownership;
use crate::objects::store::index;
use crate::objects::store::retry::call_timeout;

/// The reason why an attempt failed. Callers retry on every variant, after a delay.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read the records to seal")]
    Read(#[source] live::Error),
    #[error("the records to seal are neither in the write-ahead log nor in a chunk")]
    RecordsMissing,
    #[error("read entries of the write-ahead log")]
    Entries(#[source] wal::ReadError),
    #[error("decode an entry of the write-ahead log")]
    Entry(#[source] entry::Error),
    #[error("the outcomes of log index {index} are no longer known, because a snapshot has it")]
    OutcomesUnknown { index: u64 },
    #[error("unwrap the stream key; is this the KEK file of this cluster?")]
    Key(#[source] UnwrapError),
    #[error("encrypt a chunk")]
    Encrypt(#[source] chunk::EncryptError),
    #[error("verify a stored object")]
    Damaged(#[source] DamagedError),
    #[error(transparent)]
    LostPage(index::Error),
    #[error("{key} was written by a newer version; upgrade to that version")]
    Unsupported { key: ObjectKey },
    #[error("access the object store")]
    Store(#[source] object_store::Error),
    #[error("claim the objects of this cluster")]
    Ownership(#[source] ownership::Error),
    #[error("the object store did not respond in time")]
    Timeout,
    #[error("objects reappeared after they were deleted {0} times")]
    Reappeared(usize),
    #[error("commit a command to the log")]
    Log(#[source] AppenderFailure),
    #[error("the log refused the command: {0:?}")]
    Refused(ControlRefusal),
}

impl From<index::Error> for Error {
    fn from(error: index::Error) -> Self {
        match error {
            index::Error::Key(error) => Self::Key(error),
            index::Error::Store(error) => Self::Store(error),
            index::Error::LostPage { .. } => Self::LostPage(error),
            index::Error::Unsupported { key } => Self::Unsupported { key },
        }
    }
}

impl Error {
    /// Returns the metric label for an upload that failed with this error.
    pub(in crate::objects) fn label(&self) -> UploadFailure {
        match self {
            Self::Read(_)
            | Self::RecordsMissing
            | Self::Entries(_)
            | Self::Entry(_)
            | Self::OutcomesUnknown { .. } => UploadFailure::Read,
            Self::Key(_) => UploadFailure::Key,
            Self::Encrypt(_) | Self::Damaged(_) | Self::LostPage(_) | Self::Unsupported { .. } => {
                UploadFailure::Chunk
            }
            Self::Ownership(ownership::Error::OtherStore) => UploadFailure::OtherStore,
            Self::Store(_) | Self::Ownership(_) | Self::Reappeared(_) => UploadFailure::Store,
            Self::Timeout => UploadFailure::Timeout,
            Self::Log(_) | Self::Refused(_) => UploadFailure::Log,
        }
    }

    /// Returns whether the request may succeed with less concurrency. A saturated link also shows
    /// up as connections that the store or a proxy closes.
    pub(in crate::objects) fn is_overload(&self) -> bool {
        matches!(
            self,
            Self::Timeout | Self::Store(object_store::Error::Unavailable { .. })
        )
    }

    /// Returns whether requests for other objects would fail too, because the object store is
    /// unavailable or this replica is not the leader.
    pub(in crate::objects) fn affects_all(&self) -> bool {
        self.is_overload()
            || matches!(
                self,
                Self::Ownership(_) | Self::Log(AppenderFailure::NotLeader)
            )
    }

    /// Returns whether the error persists until an administrator fixes it.
    pub(in crate::objects) fn is_permanent(&self) -> bool {
        matches!(self, Self::Store(object_store::Error::Refused { .. }))
            || matches!(self, Self::Ownership(error) if error.is_permanent())
    }

    /// Returns the retry delay that the object store requested, or zero.
    pub(in crate::objects) fn retry_after(&self) -> Duration {
        match self {
            Self::Store(error) => error.wait().unwrap_or_default(),
            Self::Ownership(error) => error.retry_after().unwrap_or_default(),
            Self::Read(_)
            | Self::RecordsMissing
            | Self::Entries(_)
            | Self::Entry(_)
            | Self::OutcomesUnknown { .. }
            | Self::Key(_)
            | Self::Encrypt(_)
            | Self::Damaged(_)
            | Self::LostPage(_)
            | Self::Unsupported { .. }
            | Self::Timeout
            | Self::Reappeared(_)
            | Self::Log(_)
            | Self::Refused(_) => Duration::ZERO,
        }
    }
}

/// Applies the timeout for a request that transfers `len` bytes. A request that never returned
/// would hold its slot forever.
pub(in crate::objects) async fn within_timeout<T>(
    len: u64,
    call: impl Future<Output = T>,
) -> Result<T, Error> {
    timeout(call_timeout(len), call)
        .await
        .map_err(|_| Error::Timeout)
}
