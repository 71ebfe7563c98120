//! The errors that stop a replica, and their exit codes.

use pyramid_protocol::ExitCode;
use pyramid_wal as wal;
use tokio::task::JoinError;

use crate::log::{data_dir, raft};
use crate::objects::checkpoint;
use crate::objects::ownership;
use crate::recover::HandIn;

/// The reason why a replica could not start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting is invalid or cannot be applied.
    #[error("{what}")]
    Settings {
        /// The flag and its value.
        what: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The data directory is locked by another process or is unusable.
    #[error("open the data directory")]
    DataDir(#[source] data_dir::Error),
    /// The checkpoint cannot be loaded.
    #[error("open the checkpoint")]
    OpenCheckpoint(#[source] checkpoint::Error),
    /// The write-ahead log cannot be opened.
    #[error("open the write-ahead log")]
    OpenLog(#[source] wal::OpenError),
    /// The log failed while running. No unflushed data was acknowledged.
    #[error(
        "the write-ahead log stopped; no unflushed data was acknowledged; fix the cause and \
         restart"
    )]
    Log(#[source] wal::FatalError),
    /// One of several replicas has read a damaged block of its log while running.
    #[error(
        "acknowledged data is damaged at byte {lsn} of the log; this replica has stopped, so that \
         another one leads with its own copy; check the disk, move the data directory away and run \
         `pyramid replica replace`"
    )]
    DamagedLog {
        /// The position of the block.
        lsn: u64,
    },
    /// The objects belong to another Writer, or are newer than the volume.
    #[error("use the object store")]
    Ownership(#[source] ownership::StopReason),
    /// A recovery has replaced the Writer, and the replica has tried to hand in its records.
    #[error("{reason}; {hand_in}")]
    Replaced {
        reason: ownership::StopReason,
        hand_in: HandIn,
    },
    /// The data needs a newer version.
    #[error(
        "the data has feature level {level}, but this version supports at most {level_max}; run \
         the newer version again, because a raised level cannot be lowered"
    )]
    FeatureLevel { level: u32, level_max: u32 },
    /// Raft could not start, or stopped unexpectedly.
    #[error(transparent)]
    Raft(raft::Error),
    /// The task of a gRPC server panicked.
    #[error("a gRPC server stopped unexpectedly")]
    ServerPanic(#[source] JoinError),
}

impl Error {
    /// Returns the exit code of the process.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        let code = match self {
            Self::Settings { .. } | Self::Log(wal::FatalError::BudgetExhausted { .. }) => {
                ExitCode::Settings
            }
            Self::DataDir(error) => match error {
                data_dir::Error::Locked => ExitCode::Locked,
                data_dir::Error::Io { .. } | data_dir::Error::NoSpace { .. } => ExitCode::Io,
                data_dir::Error::Quarantined { .. } => ExitCode::Damaged,
                data_dir::Error::NodeMismatch { .. } => ExitCode::OtherReplica,
                data_dir::Error::Unsupported { .. } | data_dir::Error::UnknownField { .. } => {
                    ExitCode::Unsupported
                }
            },
            Self::OpenLog(error) => match error {
                wal::OpenError::Io { .. } => ExitCode::Io,
                wal::OpenError::Quarantined { .. } => ExitCode::Damaged,
                wal::OpenError::OtherReplica { .. } => ExitCode::OtherReplica,
                wal::OpenError::SegmentBytes { .. } => ExitCode::Settings,
                wal::OpenError::Unsupported { .. } => ExitCode::Unsupported,
            },
            Self::OpenCheckpoint(checkpoint::Error::Io { .. })
            | Self::Log(wal::FatalError::Io { .. }) => ExitCode::Io,
            Self::DamagedLog { .. } => ExitCode::Damaged,
            Self::OpenCheckpoint(checkpoint::Error::Unsupported { .. })
            | Self::Ownership(ownership::StopReason::NewerVersion { .. })
            | Self::FeatureLevel { .. }
            | Self::Raft(raft::Error::Unsupported(_)) => ExitCode::Unsupported,
            Self::Replaced {
                hand_in: HandIn::KeepVolume { .. },
                ..
            } => ExitCode::KeptRecords,
            Self::Replaced { .. } => ExitCode::HandedIn,
            Self::Ownership(_) => ExitCode::Fenced,
            Self::Raft(raft::Error::Other(_)) | Self::ServerPanic(_) => ExitCode::Internal,
        };
        code as u8
    }
}

pub(super) fn settings<E>(what: impl Into<String>) -> impl FnOnce(E) -> Error
where
    E: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let what = what.into();
    move |source| Error::Settings {
        what,
        source: source.into(),
    }
}
