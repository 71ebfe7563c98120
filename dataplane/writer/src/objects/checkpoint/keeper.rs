//! When a checkpoint is written, which one becomes a snapshot, and how much of the log may go.
//!
//! One task owns all three, because each waits for the one before: a checkpoint is the candidate until
//! every record in it is in a committed chunk; then the leader publishes it; then the log is purged up
//! to there, but never beyond what the older of the two kept checkpoints needs.
//!
//! An idle Writer does none of it: the entry with the time that it appends now and then makes nothing
//! due.

mod due;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::text::error_chain;
use pyramid_protocol::{Canary, Offset, StreamId};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::{Checkpoint, Kept, keep_only, open};
use crate::log::appender::AppenderHandle;
use crate::log::disk::{Disk, is_full};
use crate::log::raft::Consensus;
use crate::log::wal::{LogId, Wal};
use crate::objects::shipper::ShipperHandle;
use crate::objects::snapshot::{Error, Publisher, Standing};
use crate::state::State;
use crate::state::live_index::LiveIndex;
use crate::state::view::View;

use due::{Backoff, Since};
pub use due::{CHECKPOINT_BYTES, Limits};

/// How often it looks what is due.
const TICK: Duration = Duration::from_millis(250);

/// Checkpoints that stay, besides the candidate: the newest one may turn out to be damaged.
const KEPT: usize = 2;

/// What the keeper works with.
pub struct Parts {
    /// Where checkpoints lie.
    pub disk: Arc<dyn Disk>,
    /// Whose they are.
    pub cluster_id: [u8; 16],
    /// What is applied.
    pub view: Arc<View>,
    /// What is purged.
    pub wal: Wal,
    /// Who purges.
    pub consensus: Consensus,
    /// Who leads.
    pub appender: AppenderHandle,
    /// What seals.
    pub shipper: ShipperHandle,
    /// What publishes.
    pub publisher: Arc<Publisher>,
}

/// The task.
pub struct Keeper {
    parts: Parts,
    limits: Limits,
    standing: Standing,
    /// On the disk, oldest first.
    kept: Vec<Kept>,
    last: Last,
    /// Where the log ended at the candidate. Unit: bytes of log.
    candidate_lsn: u64,
    /// Answers with the index of the oldest snapshot that is left.
    publishing: JoinSet<Result<u64, Error>>,
    /// When the snapshots in the object store were listed last.
    listed: Instant,
    /// The object store has lost the newest snapshot, and another one must replace it.
    is_newest_lost: bool,
    writing: Backoff,
    publishes: Backoff,
}

/// The last checkpoint.
struct Last {
    at: Instant,
    /// Where the log ended. Unit: bytes of log.
    lsn: u64,
    /// Its length.
    len_bytes: u64,
}

impl Keeper {
    /// A keeper that has not started. `kept` are the checkpoints on the disk, oldest first.
    #[must_use]
    pub fn new(parts: Parts, limits: Limits, kept: Vec<Kept>) -> Self {
        // What the last start had to read counts.
        let lsn = kept.last().map_or(0, |newest| newest.flushed_lsn);
        let candidate_lsn = parts.wal.flushed_lsn();
        Self {
            standing: parts.shipper.snapshots().clone(),
            parts,
            limits,
            kept,
            last: Last { at: Instant::now(), lsn, len_bytes: 0 },
            candidate_lsn,
            publishing: JoinSet::new(),
            listed: Instant::now(),
            is_newest_lost: false,
            writing: Backoff::default(),
            publishes: Backoff::default(),
        }
    }

    /// Keeps the log short until `shutdown`. A snapshot on its way is dropped then.
    pub async fn run(mut self, shutdown: CancellationToken) -> Self {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {
                    self.publishing.shutdown().await;
                    return self;
                }
                Some(published) = self.publishing.join_next() => match published {
                    Ok(published) => self.published(published),
                    // The hook has ended the process; only a test gets here.
                    Err(error) => tracing::error!(%error, "publishing a snapshot panicked"),
                },
                _ = tick.tick() => {
                    self.checkpoint_if_due().await;
                    self.publish_if_due().await;
                    self.purge().await;
                }
            }
        }
    }

    /// Writes the last checkpoint of a clean stop, so that the next start reads next to nothing. Raft
    /// must have stopped.
    pub async fn finish(mut self) {
        let applied = self.parts.view.read(|state, _| state.applied());
        if applied.map(|applied| applied.index) > self.newest_index()
            && let Err(error) = self.write(false).await
        {
            tracing::warn!(%error, "no checkpoint was written; the next start reads more of the log");
        }
    }

    fn newest_index(&self) -> Option<u64> {
        self.kept.last().map(|kept| kept.index)
    }

    fn leads(&self) -> bool {
        self.parts.appender.log_time_ms().is_some()
    }

    async fn checkpoint_if_due(&mut self) {
        let now = Instant::now();
        let Parts { view, wal, .. } = &self.parts;
        let changed = view.changed_index();
        let published = view.snapshot().map(|snapshot| snapshot.index);
        let is_unpublished = changed > published && self.standing.candidate().is_none();
        let usage = self.parts.shipper.usage(wal);
        let is_purge_stuck = usage.is_under_pressure() && published > self.purgeable();
        // The log does not grow then, and nothing else would make another one due.
        let is_full = usage.refuses_appends() && is_unpublished && self.leads();
        // Until old ones are gone another one changes nothing.
        let is_known = published.is_none() || self.standing.is_known();
        let wants_snapshot = self.standing.candidate().is_none()
            && ((is_known && self.deletions_wait()) || (self.is_newest_lost && self.leads()));
        let since = Since {
            log_bytes: wal.flushed_lsn().saturating_sub(self.last.lsn),
            len_bytes: self.last.len_bytes,
            age: now.duration_since(self.last.at),
            is_unsaved: changed > self.newest_index() || (is_unpublished && self.leads()),
            is_waited_for: is_purge_stuck || is_full || wants_snapshot,
        };
        if !self.limits.is_due(&since) || !self.writing.is_over(now) {
            return;
        }
        let applied = view.read(|state, _| state.applied()).map(|applied| applied.index);
        if applied == self.newest_index() {
            // Two checkpoints need two entries, and nobody may be able to append one.
            if since.is_waited_for && self.leads() {
                let time = Command::SetTime(stored::SetTime::default());
                // Without an answer it is tried at the next look.
                drop(self.parts.appender.command(time).await);
            }
            return;
        }
        let is_candidate = self.leads() && (is_unpublished || wants_snapshot);
        match self.write(is_candidate).await {
            Ok(()) => self.writing.succeeded(),
            Err(error) => {
                self.writing.failed(now);
                tracing::warn!(%error, "a checkpoint was not written; tried again");
            }
        }
    }

    /// Whether objects of deleted streams wait for nothing but newer snapshots.
    fn deletions_wait(&self) -> bool {
        let Some(running_ms) = self.parts.appender.running_ms() else { return false };
        self.parts.shipper.waits_for_snapshots(running_ms)
    }

    async fn write(&mut self, is_candidate: bool) -> io::Result<()> {
        let Parts { disk, cluster_id, view, wal, .. } = &self.parts;
        let image = view.image();
        let Some(covers) = image.state.applied() else { return Ok(()) };
        if is_candidate {
            // From here on objects stay that it names.
            self.standing.set_candidate(Some(covers.index));
        }
        flushed_upto(wal, covers.index).await?;
        let checkpoint = Checkpoint { base: wal.base(covers), image };
        let (kept, lsn) = (checkpoint.kept(), checkpoint.base.flushed_lsn);
        let (disk, cluster_id) = (Arc::clone(disk), *cluster_id);
        let threads = self.parts.publisher.chunks.threads;
        let checkpoint = Arc::new(checkpoint);
        let written = loop {
            let (disk, checkpoint) = (Arc::clone(&disk), Arc::clone(&checkpoint));
            let writing = threads.spawn_blocking(move || checkpoint.write(&*disk, &cluster_id));
            // A blocking task is lost only by a panic, which ends the process.
            let written = writing.await.expect("writing a checkpoint does not panic");
            // Without a checkpoint the log never gets shorter, so it gives up a spare file.
            if !written.as_ref().is_err_and(is_full) || !wal.give_room().await {
                break written;
            }
        };
        let len_bytes = match written {
            Ok(len_bytes) => len_bytes,
            Err(error) => {
                if is_candidate {
                    self.standing.set_candidate(None);
                }
                return Err(error);
            }
        };
        tracing::debug!(index = kept.index, len_bytes, is_candidate, "wrote a checkpoint");
        if is_candidate {
            self.candidate_lsn = lsn;
        }
        self.last = Last { at: Instant::now(), lsn, len_bytes };
        self.kept.push(kept);
        self.remove_old().await
    }

    /// Removes all checkpoints but the newest and the candidate.
    async fn remove_old(&mut self) -> io::Result<()> {
        let old = self.kept.len().saturating_sub(KEPT);
        self.kept.drain(..old);
        let stay = self.kept.iter().map(|kept| kept.index).chain(self.standing.candidate());
        let (disk, stay) = (Arc::clone(&self.parts.disk), stay.collect::<Vec<_>>());
        let threads = self.parts.publisher.chunks.threads;
        let removing = threads.spawn_blocking(move || keep_only(&*disk, &stay));
        // A blocking task is lost only by a panic, which ends the process.
        removing.await.expect("removing checkpoints does not panic")
    }

    async fn publish_if_due(&mut self) {
        if !self.leads() {
            self.standing.set_oldest(None);
            self.is_newest_lost = false;
            return;
        }
        if !self.publishing.is_empty() || !self.publishes.is_over(Instant::now()) {
            return;
        }
        let Parts { view, wal, .. } = &self.parts;
        let Some(candidate) = self.standing.candidate() else {
            // After a start it is not known which snapshots are there, and later one may get lost.
            let is_due = !self.standing.is_known()
                || self.listed.elapsed() >= self.parts.shipper.sweep_every();
            if let Some(newest) = view.snapshot().filter(|_| is_due) {
                let (publisher, applied) = (Arc::clone(&self.parts.publisher), last_applied(view));
                self.publishing.spawn(async move { publisher.remove_old(&newest, applied).await });
            }
            return;
        };
        if let Some(complete_at) = view.read(|state, live| complete_at(state, live, candidate)) {
            self.publish(candidate, complete_at);
            return;
        }
        let log_bytes = wal.flushed_lsn().saturating_sub(self.candidate_lsn);
        // While appends are refused the log does not grow, and it would wait for the age of chunks.
        let is_full = self.parts.shipper.usage(wal).refuses_appends();
        if self.limits.is_late(log_bytes) || is_full || self.deletions_wait() {
            self.seal_upto(candidate).await;
        }
    }

    /// Cuts what keeps the candidate from being published.
    async fn seal_upto(&self, candidate: u64) {
        let Parts { view, shipper, .. } = &self.parts;
        let holds_up: Vec<(StreamId, Offset)> =
            view.read(|_, live| live.unsealed_upto(candidate).collect());
        shipper.seal_all(holds_up).await;
    }

    fn publish(&mut self, candidate: u64, complete_at: u64) {
        let Parts { disk, cluster_id, publisher, view, shipper, wal, .. } = &self.parts;
        let priority = shipper.usage(wal).background_priority();
        let (disk, cluster_id) = (Arc::clone(disk), *cluster_id);
        let (publisher, view) = (Arc::clone(publisher), Arc::clone(view));
        self.publishing.spawn(async move {
            let threads = publisher.chunks.threads;
            let reading = threads.spawn_blocking(move || open(&*disk, &cluster_id, candidate));
            // A blocking task is lost only by a panic, which ends the process.
            let read = reading.await.expect("reading a checkpoint does not panic");
            let checkpoint = read.map_err(Error::Checkpoint)?.ok_or(Error::Damaged)?;
            publisher.publish(checkpoint.image.state, complete_at, priority).await?;
            match view.snapshot() {
                Some(newest) => publisher.remove_old(&newest, last_applied(&view)).await,
                None => Ok(candidate),
            }
        });
    }

    fn published(&mut self, published: Result<u64, Error>) {
        let is_given_up = published.as_ref().is_err_and(Error::is_final);
        let newest = self.parts.view.snapshot().map(|newest| newest.index);
        let is_published = newest >= self.standing.candidate();
        self.listed = Instant::now();
        self.is_newest_lost = matches!(published, Err(Error::Missing { .. }));
        match published {
            Ok(oldest) => {
                self.publishes.succeeded();
                self.standing.set_oldest(Some(oldest));
                // Without a published candidate the snapshots were only listed.
                if let Some(index) = self.standing.candidate().filter(|_| is_published) {
                    tracing::info!(index, "a snapshot is published");
                }
            }
            Err(error) => {
                self.publishes.failed(Instant::now());
                self.standing.set_oldest(None);
                let error = error_chain(&error);
                if self.is_newest_lost {
                    tracing::warn!(
                        error,
                        "the Writer publishes another snapshot: check what else deletes objects \
                         there"
                    );
                } else if is_published {
                    tracing::warn!(error, "old snapshots were not removed; tried again");
                } else {
                    tracing::warn!(
                        error,
                        "a snapshot was not published; tried again, and the log is kept meanwhile"
                    );
                }
            }
        }
        if is_given_up || is_published {
            self.standing.set_candidate(None);
        }
    }

    /// The last entry that no start needs, from whichever of the kept checkpoints.
    fn purgeable(&self) -> Option<u64> {
        let of = |kept: &Kept| kept.purgeable.map(|purgeable| purgeable.min(kept.index));
        if self.kept.len() < KEPT { None } else { self.kept.iter().map(of).min().flatten() }
    }

    async fn purge(&self) {
        let purged = self.parts.wal.log_state().purged.map(|purged| purged.upto.index);
        if let Some(upto) = self.purgeable().filter(|upto| Some(*upto) > purged) {
            self.parts.consensus.purge(upto).await;
        }
    }
}

/// The epoch, and the index of the last applied entry.
fn last_applied(view: &View) -> (u32, u64) {
    view.read(|state, _| (state.epoch(), state.applied().map_or(0, |applied| applied.index)))
}

/// The last applied entry, if every record up to the candidate is in a committed chunk by then.
fn complete_at(state: &State, live: &LiveIndex, candidate: u64) -> Option<u64> {
    let is_live = live.oldest_index().is_some_and(|oldest| oldest <= candidate)
        && !Canary::PurgesBeforeCommit.is_planted();
    state.applied().filter(|_| !is_live).map(|applied| applied.index)
}

/// Waits until this replica has flushed the entry at `index`. Others may have done so before, and it
/// may be applied already; but a start must not find a checkpoint that its log has not reached.
async fn flushed_upto(wal: &Wal, index: u64) -> io::Result<()> {
    let is_there = |last: &Option<LogId>| {
        last.is_some_and(|last| last.index >= index) || Canary::CheckpointsBeforeFlush.is_planted()
    };
    let mut flushed = wal.flushed();
    tokio::select! {
        biased;
        fatal = wal.fatal() => Err(fatal.into()),
        there = flushed.wait_for(is_there) => there.map(drop).map_err(io::Error::other),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::FutureExt as _;

    use super::*;
    use crate::log::wal::{LogEntry, fixture};
    use crate::state::tests::fixture::{Log, ORDERS, commit, key_stored, op, seal};

    #[tokio::test]
    async fn a_checkpoint_waits_until_the_log_is_flushed_up_to_it() {
        let (wal, mut driver) = fixture::empty();
        let entry = |index| LogEntry { id: LogId { term: 1, index }, payload: Bytes::new() };
        wal.append(vec![entry(1), entry(2)], Box::new(drop)).unwrap();
        let is_flushed = |index| flushed_upto(&wal, index).now_or_never().map(Result::unwrap);
        assert_eq!([1, 2].map(is_flushed), [None, None]);
        driver.turn(Duration::ZERO);
        assert_eq!([1, 2, 3].map(is_flushed), [Some(()), Some(()), None]);
    }

    #[test]
    fn a_snapshot_waits_until_its_records_are_in_committed_chunks() {
        let mut log = Log::with_orders(2);
        let applied = |log: &Log| log.state.applied().unwrap().index;
        let candidate = applied(&log);
        let complete = |log: &Log| complete_at(&log.state, &log.live, candidate);
        assert_eq!(complete(&log), None);
        log.command(key_stored(ORDERS, 3));
        let intent = log.next_id().index;
        log.command(seal(ORDERS, 0, 2));
        assert_eq!(complete(&log), None, "a sealed record is still in the log alone");
        log.command(Command::ChunkCommitted(commit(intent, 0, 2, (0, 1))));
        assert_eq!(complete(&log), Some(applied(&log)));
        log.appended(op(ORDERS, 1));
        assert_eq!(complete(&log), Some(applied(&log)), "a later record does not matter");
    }
}
