//! Ensures that only one Writer owns the objects of a cluster, and that no object is newer than
//! that Writer's volume.
//!
//! Each epoch has an owner file, which names one incarnation of the log. Every start and every new
//! leader [claims](claim) the objects with a new incarnation. That refuses three kinds of volume:
//!
//! - One that was copied before the last claim does not know the incarnation in the file.
//! - One that was copied after it writes a challenge into the file, which a running Writer removes.
//! - One that was rolled back lacks entries that a snapshot or the archive has ([`volume`]).
//!
//! A replica that finds such a conflict, or a [`successor`] of its epoch, stores a [`Fence`]. No flag
//! overrides that, because a history may get shorter only with a new epoch.
//!
//! To a deposed leader, the next leader looks like another Writer. A leader therefore passes a
//! [read barrier](Ownership::read_barrier) before it fences itself, responds to a challenge or deletes.
//!
//! | Action | Check | What could happen without it |
//! | --- | --- | --- |
//! | Before any upload | [`Ownership::claim`] | A copied or rolled-back volume adds objects. |
//! | Between a chunk's upload and its commit | [`Ownership::check_before_commit`] | The log names a chunk that a recovery has missed. |
//! | After an archive upload, before a snapshot or a sweep, and every few seconds | [`Ownership::check`] | The Writer confirms what a recovery has missed, or leaves a challenge unanswered. |
//! | Between listing objects and deleting them | [`Ownership::check_before_deleting`] | A deposed leader deletes the objects of the next one. |
//! | Before each DELETE of a series, and each round of the archiver | [`Ownership::check_if_expired`] | The work continues long after a takeover. |
//! | Around the last archive upload at shutdown, when the other checks lack a leader | [`Ownership::check_after_leadership`] | That upload goes unchecked. |

pub(crate) mod claim;
mod contents;
mod error;
mod follower;
mod holder;
mod startup;
pub(crate) mod successor;
pub(crate) mod volume;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{self as stored, Fence};
use pyramid_runtime::Entropy;
use pyramid_runtime::text::error_chain;
use pyramid_state::view::View;
use pyramid_state::{INCARNATION_LEN, Incarnation, generation};
use pyramid_storage::object_store::Version;
use pyramid_storage::owner_file::{self, OwnerFile};
use pyramid_wal::Wal;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use self::claim::{
    CHALLENGE_TIMEOUT, ChallengeTimer, ClaimConflict, ClaimState, ClaimStep, FileOwner, NO_FILE,
    REFUSED_GENERATION, RandomId, UNKNOWN_HOLDER, is_recovery_challenge, is_running_elsewhere,
    new_incarnation,
};
pub use self::error::{Error, StopReason};
use crate::log::appender::{AppenderFailure, AppenderHandle, Leadership};
use crate::log::raft::{Consensus, PeerStatus};
use crate::objects::owners::{FileVersion, read_file, write_file};
use crate::objects::store::ChunkStore;

/// How often a running Writer reads the owner file: several times per challenge timeout.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long an ownership check stays valid during a series of DELETEs. The next check usually comes
/// sooner.
pub(crate) const CHECK_TTL: Duration = Duration::from_secs(10);

/// How often a challenger polls the owner file for the response.
pub(crate) const CHALLENGE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout for one read or write of the owner file. It is half the challenge timeout, so that a
/// request that hung during an outage does not keep the holder from responding afterwards.
const FILE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a read of the owner file before a commit keeps the next one from starting. One that hangs
/// holds up the other chunks for only this long.
const COMMIT_CHECK_TURN: Duration = Duration::from_millis(200);

/// How long a Writer with a full volume waits for its log before it responds to a challenge anyway.
/// It is half the challenge timeout.
const LOG_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a leader waits for followers to find its incarnation before it concludes that it writes
/// to another store than they read.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(15);

/// How often a leader checks whether they have found it.
const WITNESS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long shutdown waits for the object store.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The components with which a replica accesses the objects. They outlive its leadership.
pub struct BucketParts {
    /// The applied state.
    pub view: Arc<View>,
    /// The log on this replica's volume.
    pub wal: Wal,
    /// Reports leadership and proposes commands.
    pub appender: AppenderHandle,
    /// Confirms leadership.
    pub consensus: Consensus,
    /// The handle to the object store.
    pub chunks: ChunkStore,
    /// The source of random ids, object names and keys.
    pub entropy: Arc<dyn Entropy>,
    /// The identity with which this process claims the objects.
    pub claimant: Claimant,
    /// What this replica has found in the object store.
    pub findings: StoreFindings,
}

/// What a replica has found in the object store, as the leader or as a follower.
#[derive(Default)]
pub struct StoreFindings {
    /// The last owner file that it has read or written.
    file: parking_lot::Mutex<Option<OwnerFile>>,
    /// Whether `file` differs from the read before it, which named no other owner. A bit may have
    /// been flipped in transit.
    is_file_unconfirmed: AtomicBool,
    /// The conflict that this process has found, as opposed to a fence from before its start.
    conflict: parking_lot::Mutex<Option<StopReason>>,
    /// Whether the snapshots may be newer than the log was at startup, because this process has
    /// followed a leader or has verified its volume.
    has_moved_on: AtomicBool,
    /// Whether the entries in the archive were compared with the log, and none differed.
    has_compared_contents: AtomicBool,
    /// Whether the volume passed a comparison while the owner file was unreadable.
    has_compared_without_file: AtomicBool,
    /// Whether the owner files list a successor, other than an attempt to continue from this replica.
    has_successor: AtomicBool,
    /// The number of owner files of later epochs that did not authenticate in the last search.
    unauthentic_files: AtomicU64,
    challenge: parking_lot::Mutex<ChallengeTimer>,
    startup: parking_lot::Mutex<StartupState>,
}

/// What a replica knows about a rollback of its volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StartupState {
    /// The replica serves without a comparison.
    #[default]
    Unverified,
    /// The replica serves nothing.
    Withheld,
    /// The comparison at startup or a claim has found no rollback. The state never changes again.
    Verified,
}

impl StoreFindings {
    /// Returns the findings of a replica that has just started.
    pub(crate) fn new(is_replicated: bool) -> Self {
        let state = if is_replicated {
            StartupState::Withheld
        } else {
            StartupState::Unverified
        };
        Self {
            startup: parking_lot::Mutex::new(state),
            ..Self::default()
        }
    }
}

/// Tracks this Writer's ownership of the cluster's objects, for one term.
///
/// While the leader's lease has lapsed, the checks wait instead of failing. Their callers so keep
/// their progress, and a leader that is cut off starts no upload and no deletion.
pub struct Ownership {
    pub(super) parts: Arc<BucketParts>,
    pub(super) leadership: Leadership,
    claim: Mutex<ClaimProgress>,
    /// The incarnation of the last completed claim.
    claimed: parking_lot::Mutex<Option<RandomId>>,
    /// The file at the claim or at the last write, for its predecessors and tags. A single read may
    /// have a flipped bit.
    confirmed_file: parking_lot::Mutex<Option<OwnerFile>>,
    /// When the last successful ownership check started.
    last_checked_at: watch::Sender<Option<Instant>>,
    /// The number of reads that [`Self::check_before_commit`] has started.
    commit_checks: AtomicU64,
    /// The highest number of such a read that has passed.
    passed_commit_check: watch::Sender<u64>,
    /// Locked during such a read, for at most [`COMMIT_CHECK_TURN`].
    commit_check_turn: Mutex<()>,
}

/// The process that claims the objects.
#[derive(Clone, Copy, Debug)]
pub struct Claimant {
    /// The hash that identifies this data directory and machine; see [`owner_file::Holder::place`].
    pub place: [u8; 32],
    /// The id of the volume.
    pub disk_id: [u8; 16],
    /// Whether the Writer was started with `--restore-owner-file`.
    pub restores_file: bool,
    /// The last index at the first open since the last verification; see
    /// [`pyramid_wal::InitialState::opened_at`].
    pub opened_at: Option<u64>,
}

/// The progress of the claim. An attempt may be cancelled anywhere, and the next one resumes.
#[derive(Default)]
struct ClaimProgress {
    /// The incarnation that this leader has generated.
    generated: Option<RandomId>,
    /// The challenge for whose response this leader waits.
    challenge: Option<RandomId>,
    /// The last challenge that this leader wrote, and the incarnation that it challenged.
    written_challenge: Option<(RandomId, RandomId)>,
    /// Whether the volume was compared with the snapshots.
    is_compared: bool,
    is_done: bool,
    /// Since when the followers have not found the incarnation that this leader has written.
    unwitnessed_since: Option<Instant>,
}

impl BucketParts {
    /// Returns whether this replica must serve nothing, because its volume may be rolled back.
    pub(crate) fn may_be_rolled_back(&self) -> bool {
        *self.findings.startup.lock() == StartupState::Withheld
    }

    fn is_verified(&self) -> bool {
        *self.findings.startup.lock() == StartupState::Verified
    }

    fn set_startup_state(&self, next: StartupState) {
        let mut state = self.findings.startup.lock();
        if *state != StartupState::Verified {
            *state = next;
        }
    }

    /// Returns the conflict that this process has found.
    pub fn conflict(&self) -> Option<StopReason> {
        self.findings.conflict.lock().clone()
    }

    /// Returns whether the last owner file belongs to another Writer according to State. Only
    /// a leader's State is current enough to tell.
    pub(crate) fn has_seen_other_owner(&self) -> bool {
        let last = self.findings.file.lock();
        let is_confirmed = !self.findings.is_file_unconfirmed.load(Ordering::Relaxed);
        let Some(file) = last.clone().filter(|_| is_confirmed) else {
            return false;
        };
        drop(last);
        matches!(
            self.owner_of(&file),
            Some(FileOwner::Recovery(_) | FileOwner::Other)
        )
    }

    fn epoch(&self) -> u64 {
        self.view.read(|state, _| state.epoch())
    }

    /// Fences this replica, for the rest of this process at least.
    fn fence(&self, why: StopReason) {
        let is_newer = |why: &StopReason| matches!(why, StopReason::NewerVersion { .. });
        // A later process ends a fence when it finds this log's incarnation in the file, unless the
        // fence names that incarnation. If an upgrade or another key file resolves the conflict,
        // the fence therefore names none.
        let is_proven = !is_newer(&why) && !matches!(why, StopReason::MissingKey(_));
        let found = self.findings.file.lock().clone();
        let found = found.filter(|file| self.is_own(file) && is_proven);
        let store_incarnation = found
            .map(|it| it.incarnation.to_vec().into())
            .unwrap_or_default();
        // The lock makes the conflict and its fence appear together.
        let mut conflict = self.findings.conflict.lock();
        // Once a newer version has written the file, its other objects may look like a rollback.
        // The first reason is then the true one.
        if conflict.as_ref().is_some_and(is_newer) {
            return;
        }
        self.consensus.set_fence(Some(Fence {
            reason: why.to_string(),
            store_incarnation,
        }));
        *conflict = Some(why);
    }

    /// Returns the conflict with the Writer that the owner file names.
    fn ownership_conflict(&self, is_running: bool) -> StopReason {
        let key = self.chunks.names.owner_file(self.epoch());
        if is_running {
            StopReason::OtherWriter { key }
        } else {
            StopReason::Superseded { key }
        }
    }

    /// Ends a fence from before the start if `file` refutes it. A fence that this process has
    /// raised stays, because `file` may be from a read that started before the conflict was found.
    async fn end_refuted_fence(&self, file: &OwnerFile) {
        let Some(fence) = self.consensus.fence() else {
            return;
        };
        let is_refuted = self.is_own(file) && fence.store_incarnation != file.incarnation[..];
        // Replication may have overwritten the file that named a successor.
        if !is_refuted || Box::pin(self.check_for_successor()).await.is_err() {
            return;
        }
        let conflict = self.findings.conflict.lock();
        if conflict.is_none() {
            self.consensus.set_fence(None);
        }
    }

    /// Returns whether this log has written `file`, according to State.
    fn is_own(&self, file: &OwnerFile) -> bool {
        self.owner_of(file) == Some(FileOwner::Own)
    }

    /// Returns who has written `file` according to State, once that has an incarnation.
    fn owner_of(&self, file: &OwnerFile) -> Option<FileOwner> {
        self.view
            .read(|state, _| Some(FileOwner::of(file, state.epoch(), state.incarnation()?)))
    }

    /// Reads the owner file once, and announces what it holds. Fences this replica if a newer version
    /// wrote it, which a second read must confirm.
    async fn read_once(&self) -> Result<FileVersion, Error> {
        let started = Instant::now();
        // The State of a replica that is joining has not reached the leader's epoch yet.
        let epoch = self
            .expected()
            .map_or_else(|| self.epoch(), |(epoch, _)| epoch);
        self.findings.challenge.lock().start_read(started);
        let mut found = with_timeout(FILE_TIMEOUT, read_file(&self.chunks, epoch)).await?;
        if matches!(found, Err(owner_file::Error::Unsupported { .. })) {
            let again = with_timeout(FILE_TIMEOUT, read_file(&self.chunks, epoch)).await?;
            if again == found {
                // No read barrier is needed: no leader writes a format that one of its replicas lacks.
                let why = StopReason::NewerVersion {
                    key: self.chunks.names.owner_file(epoch),
                };
                self.fence(why.clone());
                return Err(Error::Fenced(why));
            }
            found = again;
        }
        let found = found.map_err(Error::OwnerFile)?;
        self.findings.challenge.lock().finish_read(started);
        self.record(found.as_ref().map(|(file, _)| file));
        if let Some((file, _)) = &found {
            self.end_refuted_fence(file).await;
        }
        Ok(found)
    }

    /// Reads the owner file twice, so that a bit flipped in transit neither stops this Writer nor
    /// is mistaken for another Writer.
    async fn read(&self) -> Result<FileVersion, Error> {
        let first = self.read_once().await?;
        if self.read_once().await? == first {
            Ok(first)
        } else {
            Err(Error::InconsistentRead)
        }
    }

    fn record(&self, file: Option<&OwnerFile>) {
        let found = file
            .map(|file| file.incarnation.to_vec().into())
            .unwrap_or_default();
        self.consensus
            .update_report(|report| report.store_incarnation = found);
        let challenge = file.and_then(|file| file.challenger);
        self.findings
            .challenge
            .lock()
            .record(challenge, Instant::now());
        let was_other = self.has_seen_other_owner();
        let mut last = self.findings.file.lock();
        let is_unconfirmed = !was_other && last.is_some() && last.as_ref() != file;
        self.findings
            .is_file_unconfirmed
            .store(is_unconfirmed, Ordering::Relaxed);
        *last = file.cloned();
    }
}

impl Ownership {
    /// Creates the tracker for a leader that has not claimed the objects yet.
    pub(super) fn new(parts: Arc<BucketParts>, leadership: Leadership) -> Self {
        Self {
            parts,
            leadership,
            claim: Mutex::default(),
            claimed: parking_lot::Mutex::default(),
            confirmed_file: parking_lot::Mutex::default(),
            last_checked_at: watch::Sender::new(None),
            commit_checks: AtomicU64::new(0),
            passed_commit_check: watch::Sender::new(0),
            commit_check_turn: Mutex::new(()),
        }
    }

    /// Ensures, before the first upload, that this Writer owns the objects and that its volume was
    /// not rolled back. Later calls return immediately. Uploads need no further check, because each
    /// one writes a new object and the log is not purged without a snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the claim cannot be completed now. The next call resumes it. A conflict with another
    /// Writer also fences this one.
    pub async fn claim(&self) -> Result<(), Error> {
        self.wait_for_lease().await?;
        let mut claim = self.claim.lock().await;
        if !claim.is_done {
            self.advance(&mut claim).await?;
            *self.claimed.lock() = self.logged_incarnation();
        }
        Ok(())
    }

    /// Claims the objects if necessary, verifies that this Writer still owns them, and responds to
    /// a pending challenge. It is called every few seconds, and before each snapshot and each
    /// sweep.
    ///
    /// # Errors
    ///
    /// Fails if ownership cannot be verified now.
    pub async fn check(&self) -> Result<(), Error> {
        if let Err(error) = self.claim().await {
            if error.is_unreadable_file() {
                self.compare_without_file().await?;
            }
            return Err(error);
        }
        let own = self.parts.view.read(|state, _| state.incarnation());
        let started = Instant::now();
        let is_own = |file: &OwnerFile| own.is_some_and(|own| own.accepts(file.incarnation));
        // Responding takes only one read and one write, because the network may be slow.
        let mut found = self.parts.read_once().await?;
        if found.as_ref().is_none_or(|(file, _)| !is_own(file)) {
            found = self.parts.read().await?;
        }
        loop {
            let Some((file, version)) = found else {
                return Err(Error::OtherStore);
            };
            if !is_own(&file) {
                self.check_lineage(&file).await?;
                let is_running = is_running_elsewhere(file.holder, self.parts.claimant.place);
                return self.stop_for_other_writer(is_running).await;
            }
            if file.challenger.is_none() && self.has_announced_key() {
                self.last_checked_at.send_replace(Some(started));
                return Ok(());
            }
            if file.challenger.is_some() {
                self.ensure_volume().await?;
            }
            // The challenger may be the next leader, which a response would lock out forever.
            self.read_barrier().await?;
            if file.challenger.is_some() {
                tracing::warn!(
                    "rejecting another Writer's claim on the objects of this cluster; is there a \
                     copy of this volume?"
                );
            }
            found = self
                .write(self.owner_file_as_holder(file.incarnation), Some(version))
                .await?;
        }
    }

    /// Checks, without the log, that the objects were last claimed in this period, and that the
    /// owner file has the tag of the current KEK.
    pub(super) async fn check_after_leadership(&self) -> Result<(), Error> {
        let ended = || Error::Log(AppenderFailure::NotLeader);
        let claimed = self.claimed.lock().ok_or_else(ended)?;
        let (file, _) = self.parts.read_once().await?.ok_or(Error::OtherStore)?;
        if file.incarnation != claimed {
            Err(ended())
        } else if self.has_announced_key() {
            Ok(())
        } else {
            Err(Error::UnannouncedKey)
        }
    }

    /// Checks that this Writer owns the objects and that this replica still leads it.
    ///
    /// Callers list or read the objects first, call this, decide from State, and change only what
    /// they listed. No later leader can have stored a listed object, and State reflects all that
    /// earlier ones committed. An object that is garbage then stays garbage, because names are
    /// never reused, so its DELETE may arrive arbitrarily late.
    pub(super) async fn check_before_deleting(&self) -> Result<(), Error> {
        self.check().await?;
        self.read_barrier().await
    }

    /// Confirms that no other leader was elected before this call, and that State is current.
    /// Waits while no majority responds, and fails once the term has ended or this replica is fenced.
    pub(super) async fn read_barrier(&self) -> Result<(), Error> {
        let BucketParts {
            consensus, view, ..
        } = &*self.parts;
        if !consensus.is_replicated() {
            return Ok(());
        }
        while consensus.read_barrier().await.is_err() {
            sleep(consensus.timing().heartbeat).await;
            self.wait_for_lease().await?;
        }
        // This replica may have lost leadership and won a later term.
        let term = view
            .read(|state, _| state.applied())
            .map(|applied| applied.term);
        let has_ended = self.leadership.ended.is_cancelled() || consensus.fence().is_some();
        if term == Some(self.leadership.term) && !has_ended {
            Ok(())
        } else {
            Err(Error::Log(AppenderFailure::NotLeader))
        }
    }

    async fn wait_for_lease(&self) -> Result<(), Error> {
        self.parts
            .appender
            .wait_for_lease(&self.leadership)
            .await
            .map_err(Error::Log)
    }

    /// Checks, between the upload of a chunk and its commit, that no other Writer has taken over,
    /// because a recovery may have missed this chunk. Unlike [`Self::check`], an unreadable
    /// owner file does not hold up the chunk.
    ///
    /// Concurrent callers share a read, but only one that started after their call.
    pub(super) async fn check_before_commit(&self) -> Result<(), Error> {
        let started_before = self.commit_checks.load(Ordering::SeqCst);
        let mut passed = self.passed_commit_check.subscribe();
        let shared = async {
            passed
                .wait_for(|number| *number > started_before)
                .await
                .map(drop)
        };
        tokio::select! {
            biased;
            Ok(()) = shared => Ok(()),
            checked = self.run_commit_check() => checked,
        }
    }

    /// Waits for its turn, and reads the owner file for all callers of [`Self::check_before_commit`].
    async fn run_commit_check(&self) -> Result<(), Error> {
        let turn = self.commit_check_turn.lock().await;
        let number = self.commit_checks.fetch_add(1, Ordering::SeqCst) + 1;
        let mut checking = pin!(async {
            match self.parts.read_once().await {
                // Run the full check, which reads twice, in case a bit was flipped in transit.
                Ok(Some((file, _))) if Some(file.incarnation) != self.logged_incarnation() => {
                    self.check().await?;
                }
                Err(error @ Error::Fenced(_)) => return Err(error),
                Ok(_) | Err(_) => {}
            }
            self.passed_commit_check
                .send_modify(|passed| *passed = number.max(*passed));
            Ok::<_, Error>(())
        });
        if let Ok(checked) = timeout(COMMIT_CHECK_TURN, checking.as_mut()).await {
            return checked;
        }
        drop(turn);
        checking.await
    }

    /// Ensures that the log is still writable. If it is not, the volume may be attached to another
    /// machine, whose Writer must get the objects. A full volume counts as present.
    async fn ensure_volume(&self) -> Result<(), Error> {
        let mut flushed = self.parts.wal.flushed();
        let entry = self
            .parts
            .appender
            .command(Command::SetTime(stored::SetTime {}));
        let mut written = pin!(async {
            tokio::select! {
                biased;
                entry = entry => match entry {
                    Ok(_) | Err(AppenderFailure::LogFull) => Ok(()),
                    Err(error) => Err(Error::Log(error)),
                },
                // On a slow disk the new entry may queue behind others for too long. A flush of any
                // of them also proves that the volume is writable.
                Ok(()) = flushed.changed() => Ok(()),
            }
        });
        if let Ok(written) = timeout(LOG_TIMEOUT, written.as_mut()).await {
            return written;
        }
        if self.parts.wal.usage().is_disk_full {
            return Ok(());
        }
        // A later response would be too late, and the next check would find a new holder.
        timeout(CHALLENGE_TIMEOUT - LOG_TIMEOUT, written)
            .await
            .unwrap_or(Err(Error::LogTimeout))
    }

    /// Calls [`Self::check`] unless a recent check succeeded. It is used before each DELETE of a
    /// series, which may take hours.
    pub(super) async fn check_if_expired(&self) -> Result<(), Error> {
        self.wait_for_lease().await?;
        let last_checked_at = *self.last_checked_at.borrow();
        let is_recent = last_checked_at.is_some_and(|at| at.elapsed() < CHECK_TTL);
        if is_recent {
            Ok(())
        } else {
            self.check().await
        }
    }

    /// Records in the owner file that this Writer has stopped, so the next one need not wait for a
    /// challenge to time out. Must be called after the last change to any object.
    ///
    /// A replica of a replicated Writer records nothing, because the Writer keeps running without
    /// it, and a copy of the volumes must still be challenged.
    pub(crate) async fn release(&self) {
        if self.parts.consensus.is_replicated() {
            return;
        }
        let released = timeout(RELEASE_TIMEOUT, self.write_stopped()).await;
        if let Err(error) = released.unwrap_or(Err(Error::Timeout)) {
            tracing::info!(
                error = error_chain(&error),
                "could not record the shutdown in the owner file; a start on another machine will \
                 wait for {} s",
                CHALLENGE_TIMEOUT.as_secs()
            );
        }
    }

    async fn write_stopped(&self) -> Result<(), Error> {
        if !self.claim.lock().await.is_done {
            return Ok(());
        }
        match self.parts.read_once().await? {
            Some((file, version)) if Some(file.incarnation) == self.logged_incarnation() => {
                let mut stopped = self.owner_file_as_holder(file.incarnation);
                stopped.holder.running = false;
                // Leave the challenge pending: this Writer may be stopping because it has lost its
                // volume.
                stopped.challenger = file.challenger;
                self.write(stopped, Some(version)).await.map(drop)
            }
            // Another Writer has taken the objects over.
            Some(_) | None => Ok(()),
        }
    }

    /// Fences this replica and fails. If it has lost leadership, it only fails, because in that
    /// case the conflicting objects may come from the next leader.
    async fn stop<T>(&self, why: StopReason) -> Result<T, Error> {
        self.read_barrier().await?;
        self.parts.fence(why.clone());
        Err(Error::Fenced(why))
    }

    async fn stop_for_other_writer<T>(&self, is_running: bool) -> Result<T, Error> {
        self.stop(self.parts.ownership_conflict(is_running)).await
    }

    /// Refuses an outdated file, and fences the Writer if its epoch has a successor.
    /// Readers have learned where this history ended, so nothing that this log wrote after
    /// that point may reappear under the same epoch.
    async fn check_lineage(&self, file: &OwnerFile) -> Result<(), Error> {
        if let Some(successor) = file.successor {
            // The successor in the file is an attempt to continue from this volume. If that attempt
            // has succeeded, this volume is a backup from before it, which the search finds out.
            if self.parts.has_fenced_itself() {
                drop(timeout(FILE_TIMEOUT, self.parts.check_for_successor()).await);
            }
            return self
                .stop(StopReason::Recovered {
                    epoch: successor.epoch,
                })
                .await;
        }
        if self.parts.owner_of(file) == Some(FileOwner::Outdated) {
            return Err(Error::OtherStore);
        }
        Ok(())
    }

    /// Runs claim steps until the owner file holds an incarnation that this leader generated.
    async fn advance(&self, claim: &mut ClaimProgress) -> Result<(), Error> {
        let started = Instant::now();
        let mut found = self.parts.read().await?;
        loop {
            let file = found.as_ref().map(|(file, _)| file);
            if let Some(file) = file {
                *self.confirmed_file.lock() = Some(file.clone());
            }
            let step = self.next_step(claim, file, started).await;
            // A Writer serves with a missing or outdated file, so that must not hide a rollback.
            // The store may be the wrong one, and therefore cannot verify the volume.
            if matches!(step, Err(Error::OtherStore)) && !claim.is_compared {
                self.check_for_rollback().await?;
                if file.is_none() {
                    self.check_for_unrecorded_successor().await?;
                }
            }
            let step = step?;
            if self.logged_incarnation().is_none() {
                self.check_volume().await?;
            }
            // A rollback is refused whatever the response, so it does not wait for a challenge.
            let starts_challenge = matches!(step, ClaimStep::Challenge | ClaimStep::Restore(_));
            if starts_challenge && !claim.is_compared {
                self.check_for_rollback().await?;
            }
            // The holder may store more until the challenge ends, so compare after that.
            let is_ready = !starts_challenge && !matches!(step, ClaimStep::Wait(_));
            if is_ready && !claim.is_compared {
                self.compare_with_objects().await?;
                claim.is_compared = true;
            }
            match step {
                ClaimStep::Challenge => found = self.challenge(claim, found).await?,
                ClaimStep::Wait(open) => {
                    // The challenge of an earlier leader may have timed out already.
                    if claim.challenge.replace(open).is_some() {
                        return Err(Error::Challenged);
                    }
                }
                ClaimStep::Generate { before } => {
                    let current = self.next_incarnation(before);
                    claim.generated = Some(current);
                    let before = before.or(Some(NO_FILE));
                    self.log_incarnation(Incarnation { current, before }, false)
                        .await?;
                }
                ClaimStep::Write(incarnation) => {
                    let mut own = self.owner_file_as_holder(incarnation);
                    if claim.generated != Some(incarnation) {
                        // A copy of the volume may know this incarnation and be in contact with a
                        // leader of the same term. The recorded term must therefore not exceed the
                        // term that generated the incarnation.
                        own.holder.term = file.and_then(|file| file.holder.term);
                    }
                    found = self.write(own, found.map(|(_, version)| version)).await?;
                }
                ClaimStep::Restore(incarnation) => {
                    self.check_for_unrecorded_successor().await?;
                    // The file is missing, and any challenge with it. That must not count as a
                    // response.
                    claim.challenge = None;
                    let mut own = self.owner_file_as_holder(incarnation);
                    own.holder = UNKNOWN_HOLDER;
                    found = self.write(own, None).await?;
                }
                ClaimStep::Confirm(incarnation) => {
                    self.wait_for_witnesses(claim).await?;
                    self.log_incarnation(incarnation, false).await?;
                }
                ClaimStep::Done => {
                    claim.is_done = true;
                    return Ok(());
                }
            }
        }
    }

    /// Waits until the followers have found the new incarnation. A leader whose store is a copy
    /// would otherwise upload chunks that no other replica can read.
    async fn wait_for_witnesses(&self, claim: &mut ClaimProgress) -> Result<(), Error> {
        let BucketParts {
            view, consensus, ..
        } = &*self.parts;
        let Some(own) = view.read(|state, _| state.incarnation()) else {
            return Ok(());
        };
        let since = *claim.unwitnessed_since.get_or_insert_with(Instant::now);
        loop {
            let peers = consensus.peers();
            // Followers that are silent during a lapse of the lease neither confirm nor object.
            if consensus.has_quorum_of(&peers, |peer| peer.is_reachable) {
                if follower::is_witnessed(own, consensus.node_id(), &consensus.members(), &peers) {
                    break;
                }
                if since.elapsed() >= WITNESS_TIMEOUT {
                    return Err(Error::Unwitnessed);
                }
            }
            self.wait_for_lease().await?;
            sleep(WITNESS_POLL_INTERVAL).await;
        }
        claim.unwitnessed_since = None;
        Ok(())
    }

    /// Generates an incarnation that is newer than `found` and the logged one.
    fn next_incarnation(&self, found: Option<RandomId>) -> RandomId {
        let known = found
            .into_iter()
            .chain(self.logged_incarnation())
            .map(generation);
        new_incarnation(
            known.max().unwrap_or(0).saturating_add(1),
            &*self.parts.entropy,
        )
    }

    /// Decides the next step from a `file` that was read at `read_at`. Stops the Writer if the
    /// objects belong to another one.
    async fn next_step(
        &self,
        claim: &mut ClaimProgress,
        file: Option<&OwnerFile>,
        read_at: Instant,
    ) -> Result<ClaimStep, Error> {
        self.read_barrier().await?;
        if let Some(file) = file {
            self.check_lineage(file).await?;
            // A late write of an earlier leader may remove a challenge too. Only the challenged
            // holder's response to this leader's own challenge proves that another Writer runs.
            let is_inconclusive = |id: &mut RandomId| {
                file.challenger != Some(*id)
                    && claim.written_challenge != Some((*id, file.incarnation))
            };
            if self.parts.consensus.is_replicated() {
                claim.challenge.take_if(is_inconclusive);
            }
            // A recovery replaces a Writer's challenge, which is not a response either.
            claim
                .challenge
                .take_if(|_| file.challenger.is_some_and(is_recovery_challenge));
        }
        let BucketParts {
            view,
            consensus,
            claimant,
            findings,
            ..
        } = &*self.parts;
        let (own, has_objects) = view.read(|state, _| (state.incarnation(), state.has_objects()));
        // If there are other voters, the file has existed, because a replica becomes a voter only
        // after it has found the file.
        let has_objects = has_objects
            || !consensus
                .members()
                .is_quorum(|id| id == consensus.node_id());
        let first_live_term = consensus.status().live_terms.map(|(first, _)| first);
        let waited = |id| (id, findings.challenge.lock().waited(id, read_at));
        let has_follower = |place: &[u8; 32]| {
            let is_there = |peer: &PeerStatus| peer.report.place == place[..];
            consensus
                .peers()
                .iter()
                .filter(|peer| peer.matched_index.is_some())
                .any(is_there)
        };
        let claim_state = ClaimState {
            place: claimant.place,
            restores_file: claimant.restores_file,
            is_recovery: false,
            own,
            has_objects,
            generated: claim.generated,
            live_terms: first_live_term.map(|first| (first, self.leadership.term)),
            follower_place: file.map(|file| file.holder.place).filter(has_follower),
            challenge: claim.challenge.map(waited),
        };
        match claim_state.next_step(file) {
            Ok(step) => Ok(step),
            Err(ClaimConflict::NoFile) => Err(Error::OtherStore),
            Err(ClaimConflict::InUse) => self.stop_for_other_writer(true).await,
            Err(ClaimConflict::Superseded) => self.stop_for_other_writer(false).await,
            Err(ClaimConflict::HolderResponded) => {
                // This incarnation is never written to the owner file, so from now on the log does
                // not match the file.
                let current = new_incarnation(REFUSED_GENERATION, &*self.parts.entropy);
                self.log_incarnation(
                    Incarnation {
                        current,
                        before: None,
                    },
                    true,
                )
                .await?;
                self.stop_for_other_writer(true).await
            }
        }
    }

    /// Writes a challenge to find out whether the holder is still running.
    async fn challenge(
        &self,
        claim: &mut ClaimProgress,
        found: FileVersion,
    ) -> Result<FileVersion, Error> {
        // A missing file names no holder to challenge.
        let Some((file, version)) = found else {
            return self.parts.read().await;
        };
        tracing::warn!(
            "checking whether the Writer that last used the objects of this cluster is still \
             running; waiting up to {} s",
            CHALLENGE_TIMEOUT.as_secs()
        );
        let id = self.generate();
        claim.written_challenge = Some((id, file.incarnation));
        self.write(
            OwnerFile {
                challenger: Some(id),
                ..file
            },
            Some(version),
        )
        .await
    }

    fn logged_incarnation(&self) -> Option<RandomId> {
        self.parts
            .view
            .read(|state, _| state.incarnation())
            .map(|own| own.current)
    }

    fn generate(&self) -> RandomId {
        let mut id = [0; INCARNATION_LEN];
        self.parts.entropy.fill(&mut id);
        id
    }

    /// Commits an incarnation to the log. With `force`, it replaces any other incarnation.
    async fn log_incarnation(&self, incarnation: Incarnation, force: bool) -> Result<(), Error> {
        let (incarnation, before) = incarnation.to_bytes();
        let set = stored::SetIncarnation {
            incarnation,
            before,
            force,
        };
        let command = Command::SetIncarnation(set);
        let (_, applied) = self
            .parts
            .appender
            .command_within_term(command)
            .await
            .map_err(Error::Log)?;
        applied.command_result().map_err(Error::Refused)
    }

    /// Replaces the version that was read, and returns the resulting file. If two Writers race, one
    /// succeeds and the other reads the winner's file.
    async fn write(&self, file: OwnerFile, read: Option<Version>) -> Result<FileVersion, Error> {
        let writing = write_file(&self.parts.chunks, &file, read.as_ref());
        match with_timeout(FILE_TIMEOUT, writing)
            .await?
            .map_err(Error::WriteOwnerFile)?
        {
            Some(version) => {
                *self.confirmed_file.lock() = Some(file.clone());
                self.parts.record(Some(&file));
                self.parts.end_refuted_fence(&file).await;
                Ok(Some((file, version)))
            }
            // The conflict may be with this Writer's own put, whose response was lost.
            None => self.parts.read().await,
        }
    }
}

async fn with_timeout<T>(limit: Duration, call: impl Future<Output = T>) -> Result<T, Error> {
    timeout(limit, call).await.map_err(|_| Error::Timeout)
}
