//! The inputs, progress and errors of a recovery.

use std::fmt;
use std::sync::Arc;

use pyramid_protocol::{Entropy, StreamId, Threads};
use pyramid_storage::key_object::OpenError;
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::{Keks, ObjectKey, ObjectNames, ObjectStore, cluster_file, object_store};

use crate::log::data_dir;
use crate::objects::snapshot;
use crate::state::ImageError;

/// The inputs of a recovery.
pub struct RecoverySource {
    /// The store that holds the objects.
    pub store: Arc<dyn ObjectStore>,
    /// The cluster id and the naming scheme of the objects.
    pub names: ObjectNames,
    /// The keys from the key file.
    pub keks: Keks,
    /// The source of random ids and keys.
    pub entropy: Arc<dyn Entropy>,
    /// The threads for CPU-heavy work.
    pub threads: Threads,
}

/// The administrator's choices for a recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Take over the objects even if their Writer is still running or `cluster.json` is missing.
    pub take_over: bool,
    /// Give up the data that needs a KEK which the key file lacks.
    pub allow_lost_keys: bool,
    /// Detach the streams from the Kubernetes objects that declared them, because that cluster is
    /// gone. Objects in namespaces with other uids may then declare the streams.
    pub release_streams: bool,
}

/// The progress of a recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryProgress {
    /// The current phase.
    pub phase: RecoveryPhase,
    /// The number of objects read in this phase.
    pub done: usize,
    /// The total number of objects in this phase, or 0 if it is unknown.
    pub total: usize,
}

/// A phase of a recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecoveryPhase {
    /// The recovery is verifying that the key file decrypts the objects.
    #[default]
    VerifyingKey,
    /// The recovery is claiming the objects, which may include waiting for their Writer to respond.
    Claiming,
    /// The recovery is listing all objects.
    Listing,
    /// The recovery is reading key objects and chunk heads.
    Reading,
    /// The recovery is writing the snapshot and the data directory.
    Writing,
}

impl RecoveryPhase {
    /// Returns a description for progress output.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::VerifyingKey => "checking the key",
            Self::Claiming => {
                "claiming the objects; waiting up to 20 seconds for the previous Writer to respond"
            }
            Self::Listing => "listing the objects",
            Self::Reading => "reading chunk heads",
            Self::Writing => "writing the data directory",
        }
    }
}

impl fmt::Display for RecoveryProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { phase, done, total } = self;
        f.write_str(phase.text())?;
        if *total > 0 { write!(f, ": {done} of {total}") } else { Ok(()) }
    }
}

/// An error that aborts a recovery.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// `cluster.json` could not be read or written.
    #[error("read or write cluster.json")]
    ClusterFile(#[source] cluster_file::Error),
    /// `cluster.json` was lost, or these objects do not belong to a cluster.
    #[error(
        "{key} is missing: check the prefix and the cluster id; if the file was lost, recover \
         with --take-over"
    )]
    NoClusterFile {
        /// The key of `cluster.json`.
        key: ObjectKey,
    },
    /// The bucket has nothing to recover. The prefix or the cluster id may be wrong.
    #[error("nothing was shipped below {prefix}: there is neither a snapshot nor a key object")]
    Empty {
        /// The common prefix of the cluster's objects.
        prefix: String,
    },
    /// The key file is the wrong one, or lacks a key.
    #[error("decrypt the objects with this key file")]
    Key(#[source] OpenError),
    /// The key file lacks the key of one stream.
    #[error("unwrap the key of stream {stream_id}")]
    StreamKey {
        /// The id of the stream.
        stream_id: StreamId,
        /// The error, which names the missing KEK.
        source: UnwrapError,
    },
    /// The newest key object of a stream is lost, the key file lacks its KEK, or a chunk is forged.
    #[error(
        "{chunk} needs generation {generation} of its stream's key, which no readable key object \
         has; use the key file from after the last rotation, restore the stream's newest key \
         object, or move the chunk away if no such rotation has happened"
    )]
    KeyGeneration {
        /// The first chunk that needs a missing generation.
        chunk: ObjectKey,
        /// The generation that its unauthenticated header names.
        generation: u32,
    },
    /// A newer version of the Writer wrote the snapshot.
    #[error("{key} contains data that this version does not support; recover with a newer version")]
    UnsupportedVersion {
        /// The key of the snapshot.
        key: ObjectKey,
        /// The decoding error.
        source: ImageError,
    },
    /// The recovered State violates an invariant.
    #[error("the objects contradict each other; recover with the version that wrote them")]
    Image(#[source] ImageError),
    /// The previous Writer is still running.
    #[error(
        "the Writer of these objects is still running, according to {key}; stop it first, or use \
         --take-over, which stops it and discards the records that it has not shipped"
    )]
    InUse {
        /// The key of `cluster.json`.
        key: ObjectKey,
    },
    /// Another process has claimed the objects. The data directory is still empty.
    #[error(
        "another recovery or a Writer has taken over the objects, according to {key}; nothing was \
         recovered here"
    )]
    Superseded {
        /// The key of `cluster.json`.
        key: ObjectKey,
    },
    /// The data directory could not be written.
    #[error("build the data directory")]
    DataDir(#[source] data_dir::Error),
    /// The object store is unavailable or refused a request.
    #[error("read from the object store")]
    Store(#[source] object_store::Error),
    /// The snapshot of the recovered State could not be stored.
    #[error("store the recovered state")]
    Snapshot(#[source] snapshot::Error),
}

impl Error {
    /// Returns whether the object store failed, so that nothing is known about the objects.
    #[must_use]
    pub fn is_store_failure(&self) -> bool {
        match self {
            Self::ClusterFile(cluster_file::Error::Store(_))
            | Self::Store(_)
            | Self::Snapshot(_) => true,
            Self::ClusterFile(cluster_file::Error::InvalidFile { .. })
            | Self::NoClusterFile { .. }
            | Self::Empty { .. }
            | Self::Key(_)
            | Self::StreamKey { .. }
            | Self::KeyGeneration { .. }
            | Self::UnsupportedVersion { .. }
            | Self::Image(_)
            | Self::InUse { .. }
            | Self::Superseded { .. }
            | Self::DataDir(_) => false,
        }
    }
}
