//! The checkpointer writes checkpoints, publishes them as snapshots, and purges the log.
//!
//! One task does all three, because each step depends on the previous one. A checkpoint is the
//! snapshot candidate until all of its records are in committed chunks, and the entries that
//! committed them are archived. The leader then publishes it.
//! Finally the log is purged up to the snapshot, but never beyond what the older of the two
//! retained checkpoints needs.
//!
//! A follower only writes checkpoints and purges, once it has applied the leader's snapshot entry.
//! Every replica retains the log that another one still needs, until that part alone takes half of
//! the Writer's budget. A replica that is left behind then installs a snapshot, which this task does
//! too. A voter whose log has overflowed is left behind at once, because nothing else frees its space.
//!
//! A candidate normally waits until its records are sealed for their size or age. They are sealed
//! early if the log has grown by a quarter of its budget or is half full, or if objects wait for
//! their deletion and a snapshot is overdue.
//!
//! When a replica fails to install the newest snapshot, the leader reads that object itself, and
//! replaces it if it is missing or damaged. The word of the replica alone forces no snapshot.
//!
//! While an erasure or a deleted stream waits, every replica has its WAL scrubbed and reports the
//! progress. Until its old files are gone, it follows each snapshot with the two checkpoints that a
//! purge needs.
//!
//! An idle Writer publishes a snapshot only every few hours, so that its heartbeats do not pile up in
//! the log and the archive.

mod install;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{LogId, Offset, StreamId};
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Backoff, Threads};
use pyramid_state::State;
use pyramid_state::live_index::LiveIndex;
use pyramid_state::view::{StateImage, View};
use pyramid_wal::disk::{Disk, is_full};
use pyramid_wal::{Wal, WalUsage};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

use self::install::Installation;
use crate::log::appender::AppenderHandle;
use crate::log::data_dir::retain_checkpoints;
use crate::log::raft::{Consensus, InstallRequest, PeerStatus};
use crate::objects::checkpoint::snapshot::{self, Error};
use crate::objects::checkpoint::{Checkpoint, CheckpointInfo, ImageReader};
use crate::objects::context::handle::ShipperHandle;
use crate::objects::context::period::LeaderPeriod;
use crate::objects::store::retry::LogLimiter;

/// How often the checkpointer checks for work.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// The number of checkpoints retained besides the candidate. The newest one may be damaged.
const RETAINED_CHECKPOINTS: usize = 2;

/// The default minimum number of log bytes between two checkpoints.
pub const CHECKPOINT_BYTES: u64 = 64 << 20;

/// The log must also grow by this multiple of the last checkpoint's size.
const SIZE_FACTOR: u64 = 4;

/// A checkpoint is due at the latest when the log has grown by its budget divided by this.
const BUDGET_DIVISOR: u64 = 8;

/// Records that hold up the candidate are sealed when the log has grown by its budget divided by
/// this.
const FORCE_SEAL_DIVISOR: u64 = 4;

/// A candidate stops waiting for the archive interval when the log has grown by its budget divided
/// by this.
const ARCHIVE_WAIT_DIVISOR: u64 = 16;

/// This many entries after the newest snapshot need another one, even if none of them is a change.
/// A log under pressure may not have space for as many.
const UNPUBLISHED_ENTRIES_MAX: u64 = 64;
const UNPUBLISHED_ENTRIES_UNDER_PRESSURE_MAX: u64 = 8;

/// How long a checkpoint waits for the local log, which may be stalled while others commit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a follower that is short of space waits for an entry that allows another checkpoint.
const NEXT_ENTRY_TIMEOUT: Duration = Duration::from_secs(1);

/// How often the leader reads the newest snapshot at most, while a replica fails to install it.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10);

/// The components that the checkpointer uses.
pub struct CheckpointerParts {
    /// The disk that holds the checkpoints.
    pub disk: Arc<dyn Disk>,
    /// The id of the cluster, which is written into each checkpoint.
    pub cluster_id: [u8; 16],
    /// The applied state.
    pub view: Arc<View>,
    /// The log to purge.
    pub wal: Wal,
    /// Carries out the purge.
    pub consensus: Consensus,
    /// Reports leadership and proposes commands.
    pub appender: AppenderHandle,
    /// Seals the records that hold up a snapshot.
    pub shipper: ShipperHandle,
    /// The threads on which checkpoints are written and read.
    pub threads: Threads,
    /// The steps of snapshot installations.
    pub installs: mpsc::Receiver<InstallRequest>,
}

/// The background task that keeps the log short.
pub struct Checkpointer {
    parts: CheckpointerParts,
    limits: CheckpointLimits,
    /// The checkpoints on disk, oldest first.
    on_disk: Vec<CheckpointInfo>,
    last: LastCheckpoint,
    write_retry: RetryTimer,
    /// The index of a scrub that has begun. It continues even if State no longer asks for it.
    unfinished_scrub: Option<u64>,
    log_limiter: LogLimiter,
    installation: Installation,
    /// The snapshot publisher, or `None` unless this replica is the leader.
    publisher: Option<SnapshotPublisher>,
}

/// Publishes snapshots during one term. Dropping it cancels an upload in flight.
struct SnapshotPublisher {
    period: Arc<LeaderPeriod>,
    /// The WAL byte position at which the candidate was taken.
    candidate_lsn: u64,
    /// The length of the candidate's file in bytes.
    candidate_bytes: u64,
    /// A stream that held up the candidate at the last check. While it does, no other one is checked.
    unshipped_stream: Option<StreamId>,
    /// When the last candidate was taken.
    candidate_at: Instant,
    /// The index at which all records of the candidate were in committed chunks.
    complete_at: Option<u64>,
    /// The running publication or verification. It yields `None` if the period ends first.
    task: JoinSet<Option<Result<(), Error>>>,
    /// The proposal in flight. The checkpointer must not wait for it, because a majority may be able to
    /// commit only after a purge.
    proposal: JoinSet<()>,
    /// When the newest snapshot was last verified.
    verified_at: Option<Instant>,
    retry: RetryTimer,
}

/// The most recent checkpoint.
struct LastCheckpoint {
    at: Instant,
    /// The WAL byte position at which it was taken.
    lsn: u64,
    len_bytes: u64,
}

impl Checkpointer {
    /// Creates a checkpointer. `on_disk` lists the checkpoints on disk, oldest first.
    #[must_use]
    pub fn new(
        parts: CheckpointerParts,
        limits: CheckpointLimits,
        on_disk: Vec<CheckpointInfo>,
    ) -> Self {
        // The log that was replayed at startup counts towards the next checkpoint.
        let lsn = on_disk.last().map_or(0, |newest| newest.flushed_lsn);
        let last = LastCheckpoint {
            at: Instant::now(),
            lsn,
            len_bytes: 0,
        };
        let write_retry = RetryTimer::READY;
        let log_limiter = LogLimiter::new();
        let installation = Installation::None;
        let publisher = None;
        Self {
            parts,
            limits,
            on_disk,
            last,
            write_retry,
            unfinished_scrub: None,
            log_limiter,
            installation,
            publisher,
        }
    }

    /// Runs until `shutdown`, which cancels a snapshot upload in flight.
    pub async fn run(mut self, shutdown: CancellationToken) -> Self {
        let mut tick = interval(TICK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {
                    if let Some(publisher) = &mut self.publisher {
                        publisher.task.shutdown().await;
                        publisher.proposal.shutdown().await;
                    }
                    // Raft cannot stop while it waits for a step.
                    self.parts.installs.close();
                    while self.parts.installs.try_recv().is_ok() {}
                    return self;
                }
                Some(publisher) = SnapshotPublisher::wait(self.publisher.as_mut(), &self.parts.view) => {
                    publisher.publish_if_due(&self.parts, self.limits);
                }
                Some((step, reply)) = self.parts.installs.recv() => {
                    let result = shutdown.run_until_cancelled(self.install(step)).await;
                    // The Raft thread may have stopped.
                    drop(result.map(|result| reply.send(result)));
                }
                _ = tick.tick() => {
                    self.follow_leadership();
                    let is_scrubbing = self.scrub();
                    self.checkpoint_if_due(is_scrubbing).await;
                    if let Some(publisher) = &mut self.publisher {
                        publisher.publish_if_due(&self.parts, self.limits);
                    }
                    self.purge().await;
                }
            }
        }
    }

    /// Writes a final checkpoint during a clean shutdown, so that the next start replays almost
    /// nothing. Raft must have stopped.
    pub async fn finish(mut self) {
        let applied = self.parts.view.read(|state, _| state.applied());
        if applied.map(|applied| applied.index) > self.newest_index()
            && let Err(error) = self.write(false).await
        {
            tracing::warn!(%error, "final checkpoint failed; the next start will replay more of the log");
        }
    }

    /// Passes the index that erasures and deletions wait for to the WAL, and announces its progress.
    /// Returns whether a file may still hold an entry up to that index.
    fn scrub(&mut self) -> bool {
        let CheckpointerParts {
            view,
            wal,
            consensus,
            ..
        } = &self.parts;
        let wanted = view.read(|state, _| state.scrub_index());
        let target = wanted.max(self.unfinished_scrub);
        wal.scrub(target);
        let Some(target) = target else {
            return false;
        };
        let oldest = wal.oldest_stored_index();
        consensus.update_report(|report| report.oldest_stored_index = oldest);
        self.unfinished_scrub = (oldest <= target).then_some(target);
        self.unfinished_scrub.is_some()
    }

    fn newest_index(&self) -> Option<u64> {
        self.on_disk.last().map(|info| info.index)
    }

    /// Replaces the publisher when a term that this replica leads ends or starts.
    fn follow_leadership(&mut self) {
        if self
            .publisher
            .as_ref()
            .is_none_or(|it| it.period.ended().is_cancelled())
        {
            self.publisher = self
                .parts
                .shipper
                .period_of_term()
                .map(SnapshotPublisher::new);
        }
    }

    fn candidate(&self) -> Option<u64> {
        self.publisher.as_ref()?.period.snapshots.candidate()
    }

    fn set_candidate(&self, candidate: Option<u64>) {
        if let Some(publisher) = &self.publisher {
            publisher.period.snapshots.set_candidate(candidate);
        }
    }

    async fn checkpoint_if_due(&mut self, is_scrubbing: bool) {
        let now = Instant::now();
        let CheckpointerParts {
            view, wal, shipper, ..
        } = &self.parts;
        let changed = view.changed_index();
        let published = view.snapshot().map(|snapshot| snapshot.index);
        // Only a leader takes a candidate, and only one at a time.
        let idle = self
            .publisher
            .as_ref()
            .filter(|_| self.candidate().is_none());
        let entries = view.read(|state, _| state.next_index());
        let entries = entries.saturating_sub(published.map_or(0, |index| index + 1));
        let is_long = entries >= self.parts.unpublished_entries_max();
        let is_unpublished = (changed > published || is_long) && idle.is_some();
        let wants_snapshot = idle.is_some_and(|publisher| publisher.needs_snapshot(&self.parts));
        let wants_purge =
            shipper.local_usage().is_under_pressure() || self.parts.overflowed_at().is_some();
        let is_purge_stuck = wants_purge && published > self.purgeable();
        let needs_space = is_unpublished && self.parts.needs_space();
        let since = LogActivity {
            log_bytes: wal.flushed_lsn().saturating_sub(self.last.lsn),
            len_bytes: self.last.len_bytes,
            // A checkpoint that was no candidate does not delay the next snapshot.
            age: now
                .duration_since(idle.map_or(self.last.at, |it| it.candidate_at.min(self.last.at))),
            is_unsaved: changed > self.newest_index() || is_unpublished,
            is_blocking: is_purge_stuck || needs_space || wants_snapshot,
        };
        let is_due = self
            .limits
            .within_budget(&self.parts.consensus)
            .is_due(&since);
        let is_scrub_stuck = is_scrubbing && published > self.purgeable();
        if !(is_due || is_scrub_stuck) || !self.write_retry.is_ready(now) {
            return;
        }
        let applied = view
            .read(|state, _| state.applied())
            .map(|applied| applied.index);
        if applied == self.newest_index() {
            // A new checkpoint needs a new entry, and clients may be unable to append one.
            if (since.is_blocking || is_scrub_stuck)
                && let Some(publisher) = &mut self.publisher
            {
                let appender = self.parts.appender.clone();
                let time = Command::SetTime(stored::SetTime::default());
                publisher.propose(async move { drop(appender.command(time).await) });
            }
            return;
        }
        // A checkpoint for a scrub is no candidate, or each snapshot would cause the next one.
        let is_candidate = is_due && (is_unpublished || wants_snapshot);
        match self.write(is_candidate).await {
            Ok(()) => self.write_retry = RetryTimer::READY,
            Err(error) => {
                self.write_retry.record_failure(now);
                tracing::warn!(%error, "writing a checkpoint failed; retrying");
            }
        }
    }

    async fn write(&mut self, is_candidate: bool) -> io::Result<()> {
        let image = self.parts.view.image();
        let Some(covers) = image.state.applied() else {
            return Ok(());
        };
        if is_candidate {
            // From now on, the objects that this checkpoint refers to are retained.
            self.set_candidate(Some(covers.index));
        }
        let written = self.parts.write_checkpoint(image, covers).await;
        if is_candidate && written.is_err() {
            self.set_candidate(None);
        }
        let (info, len_bytes) = written?;
        tracing::debug!(
            index = info.index,
            len_bytes,
            is_candidate,
            "wrote a checkpoint"
        );
        if let Some(publisher) = self.publisher.as_mut().filter(|_| is_candidate) {
            publisher.candidate_lsn = info.flushed_lsn;
            publisher.complete_at = None;
            publisher.candidate_at = Instant::now();
            publisher.candidate_bytes = len_bytes;
        }
        self.last = LastCheckpoint {
            at: Instant::now(),
            lsn: info.flushed_lsn,
            len_bytes,
        };
        self.on_disk.push(info);
        self.remove_old().await
    }

    /// Removes all checkpoints except the newest ones and the candidate.
    async fn remove_old(&mut self) -> io::Result<()> {
        let old = self.on_disk.len().saturating_sub(RETAINED_CHECKPOINTS);
        self.on_disk.drain(..old);
        let retained = self
            .on_disk
            .iter()
            .map(|info| info.index)
            .chain(self.candidate());
        let disk = Arc::clone(&self.parts.disk);
        let retained = retained.collect::<Vec<_>>();
        let threads = self.parts.threads;
        let removing = threads.spawn_blocking(move || retain_checkpoints(&*disk, &retained));
        removing.await.expect("removing checkpoints does not panic")
    }

    /// Returns the last log index that none of the retained checkpoints needs.
    fn purgeable(&self) -> Option<u64> {
        let each = self.on_disk.iter().map(purgeable);
        if self.on_disk.len() < RETAINED_CHECKPOINTS {
            None
        } else {
            each.min().flatten()
        }
    }

    async fn purge(&mut self) {
        let CheckpointerParts {
            view,
            wal,
            consensus,
            shipper,
            ..
        } = &self.parts;
        let usage = shipper.local_usage();
        let applied = view
            .read(|state, _| state.applied())
            .map(|applied| applied.index);
        // A second checkpoint needs another entry. A follower cannot write one, and may have no
        // space to receive one, so it relies on the newest checkpoint alone. So does a leader that may
        // need an overflowed voter to commit one.
        let is_stuck = consensus.is_replicated()
            && ((shipper.period().is_none() && usage.is_under_pressure())
                || self.parts.overflowed_at().is_some())
            && applied == self.newest_index()
            && self.last.at.elapsed() >= NEXT_ENTRY_TIMEOUT;
        let mut upto = if is_stuck {
            self.on_disk.last().and_then(purgeable)
        } else {
            self.purgeable()
        };
        let purged = wal.log_state().purged.map(|purged| purged.upto.index);
        if let Some(needed_from) = consensus
            .needed_from()
            .filter(|needed_from| upto >= Some(*needed_from))
        {
            // Appends are throttled only well above half of the budget, so retaining the log for an
            // absent replica never throttles them. A full disk stops them, so it ends the retention.
            let is_last_resort = usage.is_disk_full && purged >= needed_from.checked_sub(1);
            let max_bytes = consensus.budget_usage().max_bytes;
            let retained = WalUsage {
                max_bytes,
                ..wal.usage_from(needed_from)
            };
            if !is_last_resort && !retained.is_half_full() {
                upto = needed_from.checked_sub(1);
            } else if self.log_limiter.admit(()) {
                tracing::warn!(
                    needed_from,
                    "purging entries that a replica has not received; it will install a snapshot"
                );
            }
        }
        if let Some(upto) = upto.filter(|upto| Some(*upto) > purged) {
            consensus.purge(upto).await;
        }
    }
}

impl CheckpointerParts {
    /// Returns whether to publish a snapshot without waiting for the log to grow, because a
    /// throttled log grows slowly, and a full one not at all.
    fn needs_space(&self) -> bool {
        self.shipper.usage(&self.wal).is_under_pressure()
    }

    fn unpublished_entries_max(&self) -> u64 {
        if self.needs_space() {
            UNPUBLISHED_ENTRIES_UNDER_PRESSURE_MAX
        } else {
            UNPUBLISHED_ENTRIES_MAX
        }
    }

    /// Returns the last index of the most advanced voter whose log has overflowed. It continues once
    /// the leader has purged the entry after that.
    fn overflowed_at(&self) -> Option<u64> {
        let peers = self.consensus.peers().into_iter();
        peers
            .filter(|it| it.is_voter && it.has_overflowed())
            .filter_map(|it| it.matched_index)
            .max()
    }

    /// Writes a checkpoint of the entries up to `covers`. Returns its metadata and its length.
    async fn write_checkpoint(
        &self,
        image: StateImage,
        covers: LogId,
    ) -> io::Result<(CheckpointInfo, u64)> {
        let Self {
            disk,
            cluster_id,
            wal,
            threads,
            ..
        } = self;
        timeout(FLUSH_TIMEOUT, flushed_upto(wal, covers.index)).await??;
        let checkpoint = Arc::new(Checkpoint {
            base: wal.base(covers),
            image,
        });
        let info = checkpoint.info();
        let cluster_id = *cluster_id;
        loop {
            let disk = Arc::clone(disk);
            let checkpoint = Arc::clone(&checkpoint);
            let writing = threads.spawn_blocking(move || checkpoint.write(&*disk, &cluster_id));
            let written = writing.await.expect("writing a checkpoint does not panic");
            // The log cannot shrink without a checkpoint, so release a spare WAL file and retry.
            if !written.as_ref().is_err_and(is_full) || !wal.release_space().await {
                return written.map(|len_bytes| (info, len_bytes));
            }
        }
    }
}

impl SnapshotPublisher {
    fn new(period: Arc<LeaderPeriod>) -> Self {
        Self {
            period,
            candidate_lsn: 0,
            candidate_bytes: 0,
            unshipped_stream: None,
            candidate_at: Instant::now(),
            complete_at: None,
            task: JoinSet::new(),
            proposal: JoinSet::new(),
            verified_at: None,
            retry: RetryTimer::READY,
        }
    }

    /// Returns whether a snapshot is needed even without a change.
    fn needs_snapshot(&self, parts: &CheckpointerParts) -> bool {
        parts.shipper.is_snapshot_overdue(&self.period.snapshots) || self.lacks_installable(parts)
    }

    /// Returns whether a replica could not catch up from the newest snapshot.
    fn lacks_installable(&self, parts: &CheckpointerParts) -> bool {
        let newest = parts.view.snapshot().map(|snapshot| snapshot.index);
        newest.is_some_and(|index| self.period.snapshots.is_lost(index))
            || parts
                .overflowed_at()
                .is_some_and(|last| newest <= Some(last))
    }

    /// Starts to verify the newest snapshot if a replica fails to install it. Returns whether it did.
    fn verify_if_due(&mut self, parts: &CheckpointerParts) -> bool {
        let Some(newest) = parts.view.snapshot() else {
            return false;
        };
        let has_failed = |peer: &PeerStatus| {
            peer.is_reachable && peer.needed_snapshot == Some(newest.index) && peer.error.is_some()
        };
        let is_due = !self.period.snapshots.is_lost(newest.index)
            && self
                .verified_at
                .is_none_or(|at| at.elapsed() >= VERIFY_INTERVAL)
            && parts.consensus.peers().iter().any(has_failed);
        if is_due {
            self.verified_at = Some(Instant::now());
            let period = Arc::clone(&self.period);
            self.spawn(async move {
                let verified = snapshot::verify(&period.ownership.parts.chunks, &newest).await;
                match verified {
                    Err(error)
                        if !snapshot::record_loss(&period.snapshots, newest.index, &error) =>
                    {
                        Err(error)
                    }
                    Ok(()) | Err(_) => Ok(()),
                }
            });
        }
        is_due
    }

    /// Returns whether a publication may start.
    fn is_idle(&self) -> bool {
        self.task.is_empty() && self.retry.is_ready(Instant::now())
    }

    fn publish_if_due(&mut self, parts: &CheckpointerParts, limits: CheckpointLimits) {
        if !self.is_idle() || self.verify_if_due(parts) {
            return;
        }
        let CheckpointerParts {
            view, wal, shipper, ..
        } = parts;
        let Some(candidate) = self.period.snapshots.candidate() else {
            return;
        };
        let unshipped = &mut self.unshipped_stream;
        self.complete_at = self
            .complete_at
            .or_else(|| view.read(|state, live| complete_at(state, live, candidate, unshipped)));
        let held_bytes = wal.flushed_lsn().saturating_sub(self.candidate_lsn);
        let limits = limits.within_budget(&parts.consensus);
        // Shipping thousands of streams takes seconds, so it starts well before appends are throttled.
        // The usage includes the live index and the space for the commits, which grow with the streams.
        let is_filling = shipper.usage(wal).is_half_full() || parts.needs_space();
        let is_urgent = limits.is_late(held_bytes) || is_filling || self.needs_snapshot(parts);
        if let Some(complete_at) = self.complete_at {
            if self.period.archive.covers(complete_at) {
                self.publish(parts, candidate, complete_at);
            } else {
                // Waiting for the archive interval must not cost much of the log.
                let is_costly = held_bytes >= limits.wal_bytes_max / ARCHIVE_WAIT_DIVISOR;
                self.period
                    .archive
                    .require(complete_at, is_urgent || is_costly);
            }
        } else if is_urgent && !self.is_proposing() {
            // Seal the records that keep the candidate from being published.
            let blocking: Vec<(StreamId, Offset)> =
                view.read(|_, live| live.unsealed_upto(candidate).collect());
            let shipper = shipper.clone();
            self.propose(async move {
                shipper.seal_all(blocking).await;
            });
        }
    }

    fn is_proposing(&mut self) -> bool {
        self.proposal.try_join_next();
        !self.proposal.is_empty()
    }

    /// Starts `proposal` unless another one is in flight. A later tick repeats it if it is still needed.
    fn propose(&mut self, proposal: impl Future<Output = ()> + Send + 'static) {
        if !self.is_proposing() {
            self.proposal.spawn(proposal);
        }
    }

    fn publish(&mut self, parts: &CheckpointerParts, candidate: u64, complete_at: u64) {
        let priority = parts.shipper.usage(&parts.wal).background_priority();
        let disk = Arc::clone(&parts.disk);
        let cluster_id = parts.cluster_id;
        let threads = parts.threads;
        let period = Arc::clone(&self.period);
        let window = parts.shipper.defaults.recovery_window;
        let memory = parts.shipper.memory.clone();
        let len_bytes = self.candidate_bytes;
        self.spawn(async move {
            let permit = memory
                .acquire_bytes(len_bytes * snapshot::MEMORY_FACTOR)
                .await;
            let reading =
                threads.spawn_blocking(move || ImageReader::open(&*disk, &cluster_id, candidate));
            let read = reading.await.expect("reading a checkpoint does not panic");
            let state = read.map_err(Error::Checkpoint)?.ok_or(Error::Damaged)?;
            snapshot::publish(
                &period.ownership,
                state,
                complete_at,
                priority,
                window,
                permit,
            )
            .await
        });
    }

    /// Runs `work` until the period ends, even if the checkpointer is busy at that time.
    fn spawn(&mut self, work: impl Future<Output = Result<(), Error>> + Send + 'static) {
        self.task
            .spawn(self.period.ended().clone().run_until_cancelled_owned(work));
    }

    /// Waits until a complete candidate is archived, or until the running publication ends, and
    /// handles its result. Returns the publisher if it can publish now.
    async fn wait<'a>(publisher: Option<&'a mut Self>, view: &View) -> Option<&'a mut Self> {
        let publisher = publisher?;
        let complete_at = publisher
            .period
            .snapshots
            .candidate()
            .and(publisher.complete_at);
        if let Some(complete_at) = complete_at.filter(|_| publisher.is_idle()) {
            publisher.period.archive.wait_for(complete_at).await;
            return Some(publisher);
        }
        match publisher.task.join_next().await? {
            Ok(Some(published)) => publisher.handle_published(published, view),
            Ok(None) => {}
            // The panic hook terminates the process, so only tests get here.
            Err(error) => tracing::error!(%error, "publishing a snapshot panicked"),
        }
        None
    }

    fn handle_published(&mut self, published: Result<(), Error>, view: &View) {
        let snapshots = &self.period.snapshots;
        let is_given_up = published.as_ref().is_err_and(Error::is_final);
        let is_published = view.snapshot().map(|newest| newest.index) >= snapshots.candidate();
        match published {
            Ok(()) => {
                self.retry = RetryTimer::READY;
                // If no candidate was published, the task only verified a snapshot.
                if let Some(index) = snapshots.candidate().filter(|_| is_published) {
                    tracing::info!(index, "published a snapshot");
                }
            }
            Err(error) => {
                self.retry.record_failure(Instant::now());
                let error = error_chain(&error);
                if is_published {
                    tracing::warn!(error, "checking the newest snapshot failed; retrying");
                } else {
                    tracing::warn!(
                        error,
                        "publishing a snapshot failed; retrying and retaining the log"
                    );
                }
            }
        }
        if is_given_up || is_published {
            snapshots.set_candidate(None);
        }
    }
}

/// Returns the last log index that a start from this checkpoint does not need.
fn purgeable(checkpoint: &CheckpointInfo) -> Option<u64> {
    checkpoint
        .purgeable
        .map(|purgeable| purgeable.min(checkpoint.index))
}

/// Returns the last applied index if all records up to the candidate are in committed chunks.
/// Otherwise sets `unshipped` to a stream that has others.
fn complete_at(
    state: &State,
    live: &LiveIndex,
    candidate: u64,
    unshipped: &mut Option<StreamId>,
) -> Option<u64> {
    let known = unshipped.filter(|id| live.is_live_upto(*id, candidate));
    *unshipped = known.or_else(|| live.last_live_upto(candidate));
    state
        .applied()
        .filter(|_| unshipped.is_none())
        .map(|applied| applied.index)
}

/// Waits until this replica has flushed the entry at `index`. The entry may already be applied
/// because other replicas flushed it, but a checkpoint must never be ahead of the local log.
async fn flushed_upto(wal: &Wal, index: u64) -> io::Result<()> {
    let is_flushed = |last: &Option<LogId>| last.is_some_and(|last| last.index >= index);
    let mut flushed = wal.flushed();
    tokio::select! {
        biased;
        fatal = wal.fatal() => Err(fatal.into()),
        there = flushed.wait_for(is_flushed) => there.map(drop).map_err(io::Error::other),
    }
}

/// The thresholds that trigger a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointLimits {
    /// The minimum number of log bytes between two checkpoints.
    pub log_bytes_min: u64,
    /// The maximum time until a change is included in a checkpoint.
    pub age: Duration,
    /// The size limit of this replica's WAL.
    pub wal_bytes_max: u64,
}

/// The activity since the last checkpoint.
#[derive(Clone, Copy, Debug)]
struct LogActivity {
    log_bytes: u64,
    /// The size of the last checkpoint.
    len_bytes: u64,
    age: Duration,
    /// Whether some change is missing from the checkpoints or from the snapshots.
    is_unsaved: bool,
    /// Whether purging the log or deleting an object is blocked until there is another checkpoint.
    is_blocking: bool,
}

impl CheckpointLimits {
    /// Lowers the size limit to the budget of the smallest voter.
    fn within_budget(self, consensus: &Consensus) -> Self {
        let smallest = consensus
            .smallest_budget()
            .map_or(u64::MAX, |budget| budget.bytes);
        Self {
            wal_bytes_max: self.wal_bytes_max.min(smallest),
            ..self
        }
    }

    fn is_due(&self, since: &LogActivity) -> bool {
        let bytes = self.log_bytes_min.max(SIZE_FACTOR * since.len_bytes);
        let bytes = bytes.min(self.wal_bytes_max / BUDGET_DIVISOR);
        since.log_bytes >= bytes || (since.is_unsaved && since.age >= self.age) || since.is_blocking
    }

    /// Returns whether the candidate holds back too much log, given the log bytes written since.
    fn is_late(&self, log_bytes: u64) -> bool {
        log_bytes >= self.wal_bytes_max / FORCE_SEAL_DIVISOR
    }
}

/// Delays the next attempt after a failure, with exponential backoff.
struct RetryTimer {
    backoff: Backoff,
    until: Option<Instant>,
}

impl RetryTimer {
    const READY: Self = Self {
        backoff: Backoff::new(Duration::from_millis(500), Duration::from_secs(60)),
        until: None,
    };

    fn is_ready(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| until <= now)
    }

    fn record_failure(&mut self, now: Instant) {
        self.until = Some(now + self.backoff.next_delay());
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::FutureExt as _;
    use pyramid_state::fixture::{ORDERS, TestLog, commit, key_stored, op, seal};
    use pyramid_wal::{LogEntry, fixture};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn checkpoint_waits_for_log_flush() {
        let (wal, mut driver) = fixture::empty();
        let entry = |index| LogEntry {
            id: LogId { term: 1, index },
            payload: Bytes::new(),
        };
        wal.append(vec![entry(1), entry(2)], Box::new(drop))
            .unwrap();
        let is_flushed = |index| flushed_upto(&wal, index).now_or_never().map(Result::unwrap);
        assert_eq!([1, 2].map(is_flushed), [None, None]);
        driver.turn(Duration::ZERO);
        assert_eq!([1, 2, 3].map(is_flushed), [Some(()), Some(()), None]);
    }

    #[test]
    fn snapshot_waits_for_committed_chunks() {
        let mut log = TestLog::with_orders(2);
        let applied = |log: &TestLog| log.state.applied().unwrap().index;
        let candidate = applied(&log);
        let mut unshipped = None;
        let mut complete =
            |log: &TestLog| complete_at(&log.state, &log.live, candidate, &mut unshipped);
        assert_eq!(complete(&log), None);
        log.command(key_stored(ORDERS, 3));
        let intent = log.next_id().index;
        log.command(seal(ORDERS, 0, 2));
        assert_eq!(
            complete(&log),
            None,
            "a sealed record is still only in the log"
        );
        log.command(Command::ChunkCommitted(commit(intent, 0, 2, (0, 1))));
        assert_eq!(complete(&log), Some(applied(&log)));
        log.appended(op(ORDERS, 1));
        assert_eq!(
            complete(&log),
            Some(applied(&log)),
            "a later record does not matter"
        );
    }

    const MIB: u64 = 1 << 20;
    const AGE: Duration = Duration::from_secs(600);
    const LIMITS: CheckpointLimits = CheckpointLimits {
        log_bytes_min: 64 * MIB,
        age: AGE,
        wal_bytes_max: 8 * 1024 * MIB,
    };

    const NO_ACTIVITY: LogActivity = LogActivity {
        log_bytes: 0,
        len_bytes: 0,
        age: Duration::from_secs(1 << 20),
        is_unsaved: false,
        is_blocking: false,
    };

    #[test]
    fn checkpoint_interval_scales_with_checkpoint_size() {
        for (len_bytes, due) in [(0, 64), (16 * MIB, 64), (17 * MIB, 68), (500 * MIB, 1024)] {
            let at = |log_bytes| {
                LIMITS.is_due(&LogActivity {
                    log_bytes,
                    len_bytes,
                    ..NO_ACTIVITY
                })
            };
            assert_eq!(
                [at(due * MIB - 1), at(due * MIB)],
                [false, true],
                "{len_bytes}"
            );
        }
        let small = CheckpointLimits {
            wal_bytes_max: 80 * MIB,
            ..LIMITS
        };
        assert!(
            small.is_due(&LogActivity {
                log_bytes: 10 * MIB,
                ..NO_ACTIVITY
            }),
            "an eighth of the budget"
        );
    }

    #[test]
    fn age_triggers_checkpoint_only_after_a_change() {
        let at = |age, is_unsaved| {
            LIMITS.is_due(&LogActivity {
                age,
                is_unsaved,
                ..NO_ACTIVITY
            })
        };
        assert_eq!(
            [at(AGE, true), at(AGE - Duration::from_millis(1), true)],
            [true, false]
        );
        assert!(!at(AGE * 100, false));
        assert!(LIMITS.is_due(&LogActivity {
            is_blocking: true,
            age: Duration::ZERO,
            ..NO_ACTIVITY
        }));
    }

    #[test]
    fn retry_delay_doubles_until_success() {
        let mut backoff = RetryTimer::READY;
        let now = Instant::now();
        assert!(backoff.is_ready(now));
        for wait in [500, 1_000, 2_000].map(Duration::from_millis) {
            backoff.record_failure(now);
            assert!(!backoff.is_ready(now + wait - Duration::from_millis(1)));
            assert!(backoff.is_ready(now + wait));
        }
        (0..20).for_each(|_| backoff.record_failure(now));
        assert!(backoff.is_ready(now + Duration::from_secs(60)));
        backoff = RetryTimer::READY;
        assert!(backoff.is_ready(now));
    }
}
