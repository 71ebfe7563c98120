//! Why a Writer cannot use its objects, for now or for good.

use std::time::Duration;

use pyramid_protocol::pb::v1::FaultKind;
use pyramid_state::ControlRefusal;
use pyramid_storage::key_object::OpenError;
use pyramid_storage::{ObjectKey, object_store, owner_file};

use crate::log::appender::AppenderFailure;

/// How a Writer with a refused volume continues.
const NEW_EPOCH_ADVICE: &str = "run `pyramid recover` into a new directory, and keep this volume: \
    --read-only serves the records that only it has";

/// The reason why this Writer must not modify any more objects. It is then fenced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// Two Writers share a cluster id and an object store. An administrator must choose one.
    #[error(
        "another Writer uses these objects, according to {key}, or this volume was restored from a \
         backup, so it is refused from now on; use that Writer if there is one, or stop it \
         permanently and {NEW_EPOCH_ADVICE}"
    )]
    OtherWriter {
        /// The key of the owner file.
        key: ObjectKey,
    },
    /// Another Writer has used the objects and has stopped. An administrator must choose one.
    #[error(
        "another Writer has used these objects since this volume did, according to {key}, so the \
         volume lacks the newer data; restore the newer volume, or {NEW_EPOCH_ADVICE}"
    )]
    Superseded {
        /// The key of the owner file.
        key: ObjectKey,
    },
    /// The volume lacks acknowledged records. The correct volume must be restored.
    #[error(
        "the volume was rolled back: the object store holds {key}, which is newer than the log on \
         this volume was at startup ({log_end}); restore the newer volume, or {NEW_EPOCH_ADVICE}"
    )]
    RolledBack {
        /// The key of a snapshot or an archive object.
        key: ObjectKey,
        /// A description of where the log ended.
        log_end: String,
    },
    /// The key file may be as outdated as the volume. The next start decides that again.
    #[error(
        "this volume may be outdated, but a newer object cannot be authenticated: {0}; if no Writer \
         of this cluster had such a key, move the object away"
    )]
    MissingKey(OpenError),
    /// A copy of the volume has archived other entries. An administrator must choose one history.
    #[error(
        "another Writer has used these objects since this volume did: {key} holds other entries \
         than the log on this volume; restore the volume of that Writer, or {NEW_EPOCH_ADVICE}"
    )]
    Forked {
        /// The key of an archive object.
        key: ObjectKey,
    },
    /// The volume is new, and the objects belong to another volume that must be restored.
    #[error(
        "the log on this volume has no record of {key}, which the object store holds for this \
         cluster: the original volume is missing; restore it, or recover the Writer from the \
         object store"
    )]
    OtherVolume {
        /// The key of an object that the log does not know.
        key: ObjectKey,
    },
    /// A recovery has assigned the objects to a new Writer and started a new epoch.
    #[error(
        "a recovery has assigned these objects to a new Writer with epoch {epoch}, and this volume \
         can never reclaim them; use the new Writer instead"
    )]
    Recovered {
        /// The epoch of the new Writer.
        epoch: u64,
    },
    /// This version cannot tell who owns the objects. A newer one decides that again.
    #[error(
        "{key} was written by a newer version, which may have assigned these objects to a new \
         Writer; use that Writer if there is one, or start the newer version on this volume"
    )]
    NewerVersion {
        /// The key of the owner file.
        key: ObjectKey,
    },
}

/// The reason why the objects cannot be used right now. Callers retry on every variant.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The owner file could not be read.
    #[error("read the owner file")]
    OwnerFile(#[source] owner_file::Error),
    /// The owner file could not be written.
    #[error("write the owner file")]
    WriteOwnerFile(#[source] owner_file::Error),
    /// Listing or deleting objects failed while comparing them with the volume.
    #[error("compare the volume with the object store")]
    Compare(#[source] object_store::Error),
    /// An archive object that has to be compared with the log has an unknown field or format.
    #[error("{key} was written by a newer version; upgrade to that version")]
    Unsupported { key: ObjectKey },
    /// Two consecutive reads of the owner file differed. This is transient.
    #[error("two consecutive reads of the owner file differed")]
    InconsistentRead,
    /// The object store timed out. This is transient.
    #[error("the object store did not respond in time")]
    Timeout,
    /// A challenge is pending. It ends with a response or with a timeout.
    #[error("wait for a response from the Writer that last used these objects")]
    Challenged,
    /// The leader has stopped right after a rotation. The next leader adds the tag.
    #[error("the owner file is not signed with the new key yet")]
    UnannouncedKey,
    /// The store is the wrong one. An administrator must mount or configure the correct one.
    #[error(
        "the object store has no owner file, or outdated objects, so it is not the original \
         store; check --object-store and --store-prefix; if the current owner file is lost, \
         move any older one away and start every replica once with --restore-owner-file"
    )]
    OtherStore,
    /// The followers read another store than this leader writes to.
    #[error(
        "the other replicas do not see what this replica writes to the object store; give all \
         replicas the same --object-store and --store-prefix"
    )]
    Unwitnessed,
    /// The objects belong to another Writer.
    #[error(transparent)]
    Fenced(StopReason),
    /// This replica has lost leadership or is shutting down.
    #[error("commit a command to the log")]
    Log(#[source] AppenderFailure),
    /// The log stalled, so the volume may be attached to another machine.
    #[error("the write-ahead log did not write an entry in time")]
    LogTimeout,
    /// A concurrent command has changed the incarnation.
    #[error("the log refused the command to set the Writer's incarnation: {0:?}")]
    Refused(ControlRefusal),
}

impl Error {
    fn store(&self) -> Option<&object_store::Error> {
        let (Self::Compare(error)
        | Self::OwnerFile(owner_file::Error::Store(error))
        | Self::WriteOwnerFile(owner_file::Error::Store(error))) = self
        else {
            return None;
        };
        Some(error)
    }

    /// Returns the retry delay that the object store requested.
    pub(in crate::objects) fn retry_after(&self) -> Option<Duration> {
        self.store()?.wait()
    }

    /// Returns the fault of a leader whose checks fail with this error. A follower can observe only
    /// the first two kinds by itself.
    pub(in crate::objects) fn fault_kind(&self) -> FaultKind {
        match self {
            Self::OtherStore | Self::Unwitnessed | Self::Fenced(_) => FaultKind::OtherStore,
            Self::OwnerFile(_) | Self::InconsistentRead | Self::Timeout => {
                FaultKind::StoreUnreachable
            }
            Self::WriteOwnerFile(_)
            | Self::Compare(_)
            | Self::Unsupported { .. }
            | Self::Challenged
            | Self::UnannouncedKey
            | Self::Log(_)
            | Self::LogTimeout
            | Self::Refused(_) => FaultKind::Upload,
        }
    }

    pub(super) fn is_unreadable_file(&self) -> bool {
        self.fault_kind() == FaultKind::StoreUnreachable
    }

    /// Returns whether the error persists until an administrator fixes it.
    pub(in crate::objects) fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::OtherStore
                | Self::Unwitnessed
                | Self::Fenced(_)
                | Self::Unsupported { .. }
                | Self::OwnerFile(owner_file::Error::InvalidFile { .. })
        ) || matches!(self.store(), Some(object_store::Error::Refused { .. }))
    }
}
