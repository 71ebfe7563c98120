//! Recovers a Writer from its bucket.
//!
//! From only the objects and the key file, a recovery builds a data directory on which a Writer can
//! start. It restores every shipped record, all streams with their permissions, and all
//! subscriptions. Records that had not been shipped are lost with the old volume.
//!
//! [`Recovery::open`] verifies that the key file decrypts the objects, and [`Recovery::plan`]
//! reports what would be restored. Neither changes anything.
//!
//! [`Recovery::run`] checks the keys of all streams, fences the previous Writer, and scans the
//! bucket again. It reads the
//! newest readable snapshot and the heads of all newer chunks, or, without a snapshot, all key
//! objects and all chunk heads. From these it builds the new State (`chain`, `plan`). The State is
//! stored as a snapshot, then as the checkpoint of an empty log, and the identity file of the
//! directory is written last. A recovery that is killed at any point can therefore be run again. Of
//! two concurrent recoveries, one fails with [`Error::Superseded`].
//!
//! A replica that has survived the loss of its majority needs no scan; see `survivor`.

mod chain;
mod fence;
mod plan;
mod scan;
pub(crate) mod survivor;
mod types;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::stored::v1::SnapshotDescriptor;
use pyramid_protocol::{Entropy, Priority, StreamId};
use pyramid_storage::ObjectKey;
use pyramid_storage::object_store::RetryingStore;
use pyramid_storage::verify::WriterView;
use tokio::sync::watch;
use tokio::time::sleep;

use self::fence::{Fencer, RecoveryFence};
pub use self::plan::{LostStream, RecoveredStream, RecoveryReport};
use self::plan::{PlanInputs, RecoveryPlan};
pub use self::scan::SkippedObject;
use self::scan::{BucketScanner, RejectedChunk, SnapshotScan, StreamObjects};
pub use self::types::{Error, Options, RecoveryPhase, RecoveryProgress, RecoverySource};
use crate::log::data_dir::{self, DataDir, DataDirState, WalIdentity};
use crate::log::disk::Disk;
use crate::log::wal;
use crate::objects::checkpoint::Checkpoint;
use crate::objects::chunks::ChunkStore;
use crate::objects::keks::SharedKeks;
use crate::objects::snapshot;
use crate::state::entry::LogId;
use crate::state::view::StateImage;
use crate::state::{NODE_IDS_PER_EPOCH, State};

/// The number of attempts for each object store request, which spans about a minute.
const TRIES_MAX: u32 = 12;

/// How often the bucket is listed before an object counts as missing or a listing that keeps
/// growing is accepted, and the delay between listings. Some stores return stale listings.
const LISTINGS_MAX: u32 = 3;
const LIST_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The number of attempts to store the snapshot.
const STORE_ATTEMPTS_MAX: u32 = 3;

/// A bucket, together with a key file that is known to decrypt it.
pub struct Recovery {
    chunks: ChunkStore,
    entropy: Arc<dyn Entropy>,
    options: Options,
    progress: watch::Sender<RecoveryProgress>,
    scanner: BucketScanner,
    fencer: Fencer,
    /// The id of a KEK that has successfully decrypted an object.
    verified_kek: String,
    /// The epoch of the newest snapshot, even if that snapshot is unreadable.
    epoch_max: u32,
}

/// The keys and chunk heads that were read before the fence, and the snapshot that they extend.
#[derive(Default)]
struct EarlierScan {
    snapshot: Option<ObjectKey>,
    streams: BTreeMap<StreamId, StreamObjects>,
}

impl Recovery {
    /// Verifies that the key file decrypts the objects. Changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unreachable, empty, lacks `cluster.json`, or needs other keys.
    pub async fn open(
        source: RecoverySource,
        options: Options,
        progress: watch::Sender<RecoveryProgress>,
    ) -> Result<Self, Error> {
        let RecoverySource { store, names, keks, entropy, threads } = source;
        let chunks = ChunkStore {
            store: Arc::new(RetryingStore::new(store, TRIES_MAX)),
            names,
            keks: SharedKeks::new(keks),
            url_lifetime: Duration::ZERO,
            threads,
        };
        let scanner = BucketScanner::new(chunks.clone(), options, progress.clone());
        let (verified_kek, epoch_max) = (String::new(), 0);
        let fencer = Fencer { chunks: chunks.clone(), entropy: Arc::clone(&entropy) };
        let mut recovery =
            Self { chunks, entropy, options, progress, scanner, fencer, verified_kek, epoch_max };
        recovery.set_phase(RecoveryPhase::VerifyingKey);
        let file = recovery.fencer.read_file().await?;
        let snapshots = recovery.scanner.snapshots(None).await?;
        recovery.epoch_max = snapshots.names.last().map_or(0, |newest| newest.epoch);
        recovery.verified_kek = match snapshots.newest {
            Some(newest) => newest.kek_id,
            None => recovery.scanner.verify_key().await?,
        };
        if file.is_none() && !options.take_over {
            return Err(Error::NoClusterFile { key: recovery.chunks.names.cluster_file() });
        }
        Ok(recovery)
    }

    /// Reports what a recovery would restore now, and which chunks the new Writer would refer to.
    /// Changes nothing and challenges no Writer.
    ///
    /// # Errors
    ///
    /// Fails if the objects cannot be read or decrypted, or contradict each other.
    pub async fn plan(&self) -> Result<(RecoveryReport, WriterView), Error> {
        let file = self.fencer.read_file().await?.map(|(file, _)| file);
        let fence = self.fencer.successor(file.as_ref(), self.epoch_max);
        let (plan, report) = self.read(&fence, EarlierScan::default()).await?;
        Ok((report, plan::expected(&plan.state)))
    }

    /// Fences the previous Writer and initializes the empty `directory` for a new one.
    ///
    /// # Errors
    ///
    /// See [`Error`]. After an error the directory is still empty, and the recovery can be retried.
    pub async fn run(
        self,
        directory: &mut DataDir,
        wal: &wal::Config,
    ) -> Result<RecoveryReport, Error> {
        if let DataDirState::Member(WalIdentity { node_id, .. }) = directory.contents() {
            return Err(Error::DataDir(data_dir::Error::NodeMismatch { node_id }));
        }
        data_dir::check_free_space(directory.disk().volume().ok(), wal).map_err(Error::DataDir)?;
        let earlier = self.check_keys().await?;
        self.set_phase(RecoveryPhase::Claiming);
        let place = self.fencer.generate();
        let fence = self.fencer.fence(place, self.epoch_max, self.options.take_over).await?;
        let read = self.read(&fence, earlier).await;
        // The snapshot of a later recovery may contradict this epoch, so report the takeover first.
        if matches!(read, Ok(_) | Err(Error::Image(_))) {
            self.fencer.check(&fence).await?;
        }
        let (plan, report) = read?;
        let identity = plan.identity;
        self.set_phase(RecoveryPhase::Writing);
        let checkpoint = self.store(plan.state).await?;
        let write = |disk: &dyn Disk| checkpoint.write(disk, &identity.cluster_id);
        directory.restore(&identity, checkpoint.base.covers, wal, write).map_err(Error::DataDir)?;
        // Check as late as possible, so that a recovery that has taken over since then wins.
        self.fencer.check(&fence).await?;
        directory.write_identity(identity).map_err(Error::DataDir)?;
        Ok(report)
    }

    /// Checks that all keys can be found, before the fence. The previous Writer's volume may have the
    /// only copy of one.
    async fn check_keys(&self) -> Result<EarlierScan, Error> {
        let newest = self.scanner.snapshots(Some(&self.verified_kek)).await?.newest;
        let (snapshot, mut streams) = (newest.as_ref().map(|it| &it.state), BTreeMap::new());
        for listings in 1..=LISTINGS_MAX {
            self.set_phase(RecoveryPhase::Listing);
            self.scanner.list_streams(snapshot, &mut streams).await?;
            self.scanner.read_streams(snapshot, &self.verified_kek, &mut streams).await?;
            match self.check_generations(&streams) {
                Ok(()) => break,
                Err(error) if listings == LISTINGS_MAX => return Err(error),
                Err(_) => sleep(LIST_RETRY_DELAY).await,
            }
        }
        Ok(EarlierScan { snapshot: newest.map(|it| it.key), streams })
    }

    /// Scans the bucket and plans the new State.
    ///
    /// A stale listing that omits the newest chunk of a stream looks complete, so the bucket is
    /// listed until nothing is missing and a listing adds no object. Each head is read only once.
    async fn read(
        &self,
        fence: &RecoveryFence,
        earlier: EarlierScan,
    ) -> Result<(RecoveryPlan, RecoveryReport), Error> {
        let snapshots = self.scanner.snapshots(Some(&self.verified_kek)).await?;
        let snapshot = snapshots.newest.as_ref().map(|newest| &newest.state);
        let keks = self.chunks.keks.loaded();
        // No earlier log can have had this node id, because no other recovery has this epoch.
        let first_id = u64::from(fence.epoch) * NODE_IDS_PER_EPOCH + 1;
        let node_id = snapshot.map_or(0, State::next_node_id).max(first_id);
        let cluster_id = *self.chunks.names.cluster_id().as_bytes();
        let identity = WalIdentity::generate(cluster_id, node_id, &*self.entropy);
        let inputs = PlanInputs {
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
        let is_current = earlier.snapshot.as_ref() == snapshots.newest.as_ref().map(|it| &it.key);
        let mut streams = if is_current { earlier.streams } else { BTreeMap::new() };
        streams.values_mut().for_each(StreamObjects::forget_listings);
        let (mut listings, mut incomplete_listings, mut previous_count) = (0, 0, None);
        let plan = loop {
            self.set_phase(RecoveryPhase::Listing);
            self.scanner.list_streams(snapshot, &mut streams).await?;
            self.scanner.read_streams(snapshot, &self.verified_kek, &mut streams).await?;
            let plan = plan::plan(snapshot, &streams, &inputs).map_err(Error::Image)?;
            listings += 1;
            let count: usize = streams.values().map(StreamObjects::count).sum();
            let is_complete = plan::is_complete(&plan.streams, &plan.lost_streams)
                && self.check_generations(&streams).is_ok();
            let is_final = if is_complete {
                // During a dry run, a running Writer may add objects to every listing.
                previous_count == Some(count) || listings >= LISTINGS_MAX
            } else {
                incomplete_listings += 1;
                incomplete_listings == LISTINGS_MAX
            };
            if is_final {
                break plan;
            }
            previous_count = Some(count);
            sleep(LIST_RETRY_DELAY).await;
        };
        self.check_generations(&streams)?;
        let report = self.report(&plan, snapshots, &streams);
        Ok((plan, report))
    }

    /// Checks that the key of every chunk was found. A stream would otherwise just end early.
    fn check_generations(&self, streams: &BTreeMap<StreamId, StreamObjects>) -> Result<(), Error> {
        for (id, objects) in streams.iter().filter(|_| !self.options.allow_lost_keys) {
            for (name, rejected) in objects.rejected() {
                if let RejectedChunk::MissingKey(generation) = rejected {
                    return Err(Error::KeyGeneration {
                        chunk: self.scanner.chunk_key(*id, name),
                        generation,
                    });
                }
            }
        }
        Ok(())
    }

    fn report(
        &self,
        plan: &RecoveryPlan,
        snapshots: SnapshotScan,
        streams: &BTreeMap<StreamId, StreamObjects>,
    ) -> RecoveryReport {
        let mut ignored_objects = Vec::new();
        for (id, objects) in streams {
            ignored_objects.extend(objects.rejected_key_objects.iter().map(|(r, rejected)| {
                SkippedObject {
                    key: self.chunks.names.key_object(*id, *r),
                    reason: rejected.to_string(),
                    is_loss: false,
                }
            }));
            let end = plan.state.stream(*id).map_or(0, |stream| stream.next.get());
            ignored_objects.extend(objects.rejected().map(|(name, rejected)| SkippedObject {
                key: self.scanner.chunk_key(*id, name),
                reason: rejected.to_string(),
                is_loss: name.0 >= end && rejected != RejectedChunk::OldKey,
            }));
        }
        RecoveryReport {
            epoch: plan.state.epoch(),
            ignored_objects,
            snapshot: snapshots.newest.map(|newest| newest.key),
            unreadable_snapshots: snapshots.unreadable,
            streams: plan.streams.clone(),
            lost_streams: plan.lost_streams.clone(),
        }
    }

    /// Stores the State as a snapshot, so that the new log needs no earlier entries.
    async fn store(&self, state: State) -> Result<Checkpoint, Error> {
        let covers = state.applied().unwrap_or(LogId { term: 0, index: 0 });
        let mut stores = 1;
        let snapshot: Option<SnapshotDescriptor> = loop {
            let (image, complete_at) = (state.clone(), covers.index);
            let (chunks, entropy) = (&self.chunks, &self.entropy);
            match snapshot::store(chunks, entropy, image, complete_at, Priority::Normal).await {
                Ok(snapshot) => break snapshot,
                Err(error) if stores == STORE_ATTEMPTS_MAX => return Err(Error::Snapshot(error)),
                Err(_) => stores += 1,
            }
        };
        let image = StateImage {
            state,
            snapshot: snapshot.map(Arc::new),
            changed_index: Some(covers.index),
            ..StateImage::default()
        };
        Ok(Checkpoint {
            image,
            base: wal::CheckpointBase { covers, flushed_lsn: 0, terms: Vec::new() },
        })
    }

    fn set_phase(&self, phase: RecoveryPhase) {
        self.progress.send_replace(RecoveryProgress { phase, done: 0, total: 0 });
    }
}
