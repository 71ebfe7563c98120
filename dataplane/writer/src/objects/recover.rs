//! A Writer comes back from its bucket.
//!
//! With the objects and the key file alone, a recovery builds a data directory that a Writer starts on: every
//! record that was shipped, all streams with their rights, and all subscriptions. What had not been shipped is
//! lost with the old volume.
//!
//! [`Recovery::open`] proves that the key opens what is there, and [`Recovery::plan`] tells what would be
//! brought back; neither changes anything. [`Recovery::run`] takes the objects from their Writer first (`fence`)
//! and reads afterwards (`objects`): the newest snapshot that opens, and the heads of all chunks that are newer;
//! without any snapshot all key objects and all heads. From them the new State is made (`chain`, `plan`). It is
//! stored as a snapshot, then as the checkpoint of an empty log, and the identity of the directory comes last.
//! So a recovery that is killed anywhere can be run again, and of two at once one ends with
//! [`Error::Overtaken`].

mod chain;
mod fence;
mod objects;
mod plan;
mod report;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::stored::v1::SnapshotDescriptor;
use pyramid_protocol::{Entropy, Priority, StreamId, Threads};
use pyramid_storage::cluster_file;
use pyramid_storage::key_object::OpenError;
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::object_store::{self, RetryingStore};
use pyramid_storage::verify::WriterView;
use pyramid_storage::{Keks, ObjectKey, ObjectNames, ObjectStore};
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use self::fence::Fence;
use self::objects::Snapshots;
use self::plan::{Begin, Plan};
pub use self::report::{LostStream, RecoveredStream, Report, UnreadableSnapshot};
use crate::log::data_dir::{self, Contents, DataDir, Identity};
use crate::log::wal;
use crate::objects::checkpoint::Checkpoint;
use crate::objects::chunks::Chunks;
use crate::objects::keks::HeldKeks;
use crate::objects::snapshot;
use crate::state::entry::LogId;
use crate::state::view::Image;
use crate::state::{ImageError, State};

/// Tries of each call of the object store: about a minute.
const TRIES_MAX: u32 = 12;

/// Listings until something that is not there counts as missing, and the wait between two: some stores answer
/// with an old listing.
const LISTINGS_MAX: u32 = 3;
const LIST_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// Attempts to store the snapshot.
const STORES_MAX: u32 = 3;

/// What a recovery has.
pub struct Source {
    /// Where the objects are.
    pub store: Arc<dyn ObjectStore>,
    /// Of which cluster, and how they are named.
    pub names: ObjectNames,
    /// The key file.
    pub keks: Keks,
    /// Ids and keys.
    pub entropy: Arc<dyn Entropy>,
    /// Where what takes long is computed.
    pub threads: Threads,
}

/// What an operator has decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The objects are taken also from a Writer that still runs, and also without `cluster.json`.
    pub take_over: bool,
    /// What needs a key that the key file lacks is given up.
    pub allow_lost_keys: bool,
    /// The Kubernetes objects that have declared the streams are gone with their cluster: others may declare
    /// the streams again, in namespaces with other uids.
    pub release_streams: bool,
}

/// How far a recovery is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// What it does.
    pub phase: Phase,
    /// Objects that were read in this phase.
    pub done: usize,
    /// All objects of this phase; 0: unknown.
    pub total: usize,
}

/// What a recovery does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// It proves that the key opens the objects.
    #[default]
    Proving,
    /// It takes the objects, and may have to wait for an answer from their Writer.
    Claiming,
    /// It lists all objects.
    Listing,
    /// It reads key objects and the heads of chunks.
    Reading,
    /// It writes the snapshot and the data directory.
    Writing,
}

impl Phase {
    /// What it does, for people.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Proving => "checks the key",
            Self::Claiming => "takes the objects; their last Writer has 20 seconds to answer",
            Self::Listing => "lists the objects",
            Self::Reading => "reads the heads of chunks",
            Self::Writing => "writes the data directory",
        }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { phase, done, total } = self;
        f.write_str(phase.text())?;
        if *total > 0 { write!(f, ": {done} of {total}") } else { Ok(()) }
    }
}

/// Why nothing was recovered.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// See its variants.
    #[error("read or write cluster.json")]
    ClusterFile(#[source] cluster_file::Error),
    /// It was lost, or these are not the objects of a cluster.
    #[error(
        "{key} is missing: look at the prefix and the cluster id; if it was lost, recover with --take-over"
    )]
    NoClusterFile {
        /// `cluster.json`.
        key: ObjectKey,
    },
    /// Prefix or cluster id may be wrong.
    #[error("nothing was shipped below {prefix}: there is neither a snapshot nor a key object")]
    Empty {
        /// What the keys of all objects of the cluster begin with.
        prefix: String,
    },
    /// The key file is another one, or lacks a key.
    #[error("open the objects with this key file")]
    Key(#[source] OpenError),
    /// The key file lacks the key of one stream.
    #[error("open the key of stream {stream_id}")]
    StreamKey {
        /// The stream.
        stream_id: StreamId,
        /// Which key.
        source: UnwrapError,
    },
    /// Use the version that has written it.
    #[error(
        "{key} opens, and this version does not know all that it holds; recover with a newer version"
    )]
    Newer {
        /// The snapshot.
        key: ObjectKey,
        /// What is not known.
        source: ImageError,
    },
    /// What the objects say breaks a rule.
    #[error("the objects contradict each other; recover with the version that has written them")]
    Image(#[source] ImageError),
    /// Stop it first.
    #[error(
        "the Writer of these objects still runs, as {key} says; stop it first, or take the objects from it \
         with --take-over: it then stops by itself, and what it has not shipped is lost"
    )]
    InUse {
        /// `cluster.json`.
        key: ObjectKey,
    },
    /// It has won; the data directory of this one is still empty.
    #[error(
        "another recovery or a Writer has taken the objects meanwhile, as {key} says; nothing was recovered \
         here"
    )]
    Overtaken {
        /// `cluster.json`.
        key: ObjectKey,
    },
    /// See its variants.
    #[error("build the data directory")]
    DataDir(#[source] data_dir::Error),
    /// The store does not answer, or refuses.
    #[error("read the objects")]
    Store(#[source] object_store::Error),
    /// See its variants.
    #[error("store the recovered state")]
    Snapshot(#[source] snapshot::Error),
}

impl Error {
    /// Whether the object store has failed, so that nothing is known about the objects.
    #[must_use]
    pub fn is_of_store(&self) -> bool {
        match self {
            Self::ClusterFile(cluster_file::Error::Store(_))
            | Self::Store(_)
            | Self::Snapshot(_) => true,
            Self::ClusterFile(cluster_file::Error::Foreign { .. })
            | Self::NoClusterFile { .. }
            | Self::Empty { .. }
            | Self::Key(_)
            | Self::StreamKey { .. }
            | Self::Newer { .. }
            | Self::Image(_)
            | Self::InUse { .. }
            | Self::Overtaken { .. }
            | Self::DataDir(_) => false,
        }
    }
}

/// A bucket and the key that opens it.
pub struct Recovery {
    chunks: Chunks,
    entropy: Arc<dyn Entropy>,
    options: Options,
    progress: watch::Sender<Progress>,
    /// Bounds the objects that are read at once.
    gets: Semaphore,
    /// The id of a KEK that has opened an object.
    proven: String,
    /// Of the newest snapshot, whether or not it opens.
    epoch_max: u32,
}

impl Recovery {
    /// Proves that the key opens the objects. Changes nothing.
    ///
    /// # Errors
    ///
    /// All of [`Error`] but those of a recovery that has begun.
    pub async fn open(
        source: Source,
        options: Options,
        progress: watch::Sender<Progress>,
    ) -> Result<Self, Error> {
        let Source { store, names, keks, entropy, threads } = source;
        let chunks = Chunks {
            store: Arc::new(RetryingStore::new(store, TRIES_MAX)),
            names,
            keks: HeldKeks::new(keks),
            url_life: Duration::ZERO,
            threads,
        };
        let gets = Semaphore::new(objects::GETS_MAX);
        let (proven, epoch_max) = (String::new(), 0);
        let mut recovery = Self { chunks, entropy, options, progress, gets, proven, epoch_max };
        recovery.begin(Phase::Proving, 0);
        let file = recovery.read_file().await?;
        let snapshots = recovery.snapshots(None).await?;
        recovery.epoch_max = snapshots.names.last().map_or(0, |newest| newest.epoch);
        recovery.proven = match snapshots.newest {
            Some(newest) => newest.kek_id,
            None => recovery.prove_key().await?,
        };
        if file.is_none() && !options.take_over {
            return Err(Error::NoClusterFile { key: recovery.chunks.names.cluster_file() });
        }
        Ok(recovery)
    }

    /// Tells what would be brought back now, with the chunks that the Writer would refer to. Changes nothing,
    /// and asks no Writer.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn plan(&self) -> Result<(Report, WriterView), Error> {
        let epoch = self.read_file().await?.map_or(0, |(file, _)| file.epoch).max(self.epoch_max);
        let fence = Fence { incarnation: self.draw(), epoch: epoch.saturating_add(1) };
        let (plan, snapshots) = self.read(&fence, self.identity(&fence)).await?;
        let expected = report::expected(&plan.state);
        Ok((to_report(plan, snapshots), expected))
    }

    /// Takes the objects from their Writer, and makes the empty `directory` that of a new one, which is then to
    /// be started. After an error the directory is still empty, and the call can be repeated.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn run(self, directory: &mut DataDir, wal: &wal::Config) -> Result<Report, Error> {
        if let Contents::Member(Identity { node_id, .. }) = directory.contents() {
            return Err(Error::DataDir(data_dir::Error::Foreign { node_id }));
        }
        data_dir::check_room(directory.disk().volume().ok(), wal).map_err(Error::DataDir)?;
        let fence = self.take().await?;
        let identity = self.identity(&fence);
        let (plan, snapshots) = self.read(&fence, identity).await?;
        self.check(&fence).await?;
        self.begin(Phase::Writing, 0);
        let checkpoint = self.store(plan.state.clone()).await?;
        directory.begin_with(&identity, &checkpoint, wal).map_err(Error::DataDir)?;
        // Late, so that the other recovery wins that has taken the objects since.
        self.check(&fence).await?;
        directory.write_identity(identity).map_err(Error::DataDir)?;
        Ok(to_report(plan, snapshots))
    }

    /// That of a member which no earlier log can have had: ids of founders are small, and no other recovery
    /// has this epoch.
    fn identity(&self, fence: &Fence) -> Identity {
        let node_id = (u64::from(fence.epoch) << 32) | 1;
        Identity::draw(*self.chunks.names.cluster_id().as_bytes(), node_id, &*self.entropy)
    }

    /// Reads the bucket and plans the State. Lists again if something is missing.
    async fn read(&self, fence: &Fence, identity: Identity) -> Result<(Plan, Snapshots), Error> {
        let snapshots = self.snapshots(Some(&self.proven)).await?;
        let snapshot = snapshots.newest.as_ref().map(|newest| &newest.state);
        let keks = self.chunks.keks.now();
        let begin = Begin {
            epoch: fence.epoch,
            incarnation: fence.incarnation,
            identity,
            newest: LogId {
                term: snapshots.names.iter().map(|name| name.term).max().unwrap_or(0),
                index: snapshots.names.iter().map(|name| name.index).max().unwrap_or(0),
            },
            keks: &keks,
            entropy: &*self.entropy,
            release_streams: self.options.release_streams,
        };
        let (mut streams, mut listings) = (BTreeMap::new(), 0);
        let plan = loop {
            self.begin(Phase::Listing, 0);
            self.list_streams(snapshot, &mut streams).await?;
            self.read_streams(snapshot, &self.proven, &mut streams).await?;
            let plan = plan::plan(snapshot, &streams, &begin).map_err(Error::Image)?;
            listings += 1;
            let is_whole = report::is_whole(&plan.streams, &plan.lost_streams);
            if is_whole || listings == LISTINGS_MAX {
                break plan;
            }
            sleep(LIST_AGAIN_AFTER).await;
        };
        Ok((plan, snapshots))
    }

    /// Stores the State as a snapshot, so that the log need not have what is before it.
    async fn store(&self, state: State) -> Result<Checkpoint, Error> {
        let covers = state.applied().unwrap_or(LogId { term: 0, index: 0 });
        let mut stores = 1;
        let snapshot: Option<SnapshotDescriptor> = loop {
            let (image, complete_at) = (state.clone(), covers.index);
            let (chunks, entropy) = (&self.chunks, &self.entropy);
            match snapshot::store(chunks, entropy, image, complete_at, Priority::Normal).await {
                Ok(snapshot) => break snapshot,
                Err(error) if stores == STORES_MAX => return Err(Error::Snapshot(error)),
                Err(_) => stores += 1,
            }
        };
        let image = Image {
            state,
            snapshot: snapshot.map(Arc::new),
            changed_index: Some(covers.index),
            ..Image::default()
        };
        Ok(Checkpoint { image, base: wal::Base { covers, flushed_lsn: 0, terms: Vec::new() } })
    }

    fn begin(&self, phase: Phase, total: usize) {
        self.progress.send_replace(Progress { phase, done: 0, total });
    }
}

fn to_report(plan: Plan, snapshots: Snapshots) -> Report {
    Report {
        epoch: plan.state.epoch(),
        snapshot: snapshots.newest.map(|newest| newest.key),
        unreadable_snapshots: snapshots.unreadable,
        streams: plan.streams,
        lost_streams: plan.lost_streams,
    }
}
