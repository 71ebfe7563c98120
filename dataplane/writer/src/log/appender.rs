//! The appender orders appends and commands, and proposes them to Raft.
//!
//! A single task packs queued work into entries, stamps and proposes them, and delivers the results
//! in order. It makes no decisions about outcomes. At most two entries are proposed but not yet
//! flushed locally. The queue fills while they are in flight, and the next entry drains it. This is
//! the group commit; there is no timer.
//!
//! Entries are numbered within a term, and the state machine accepts only the next number. An entry
//! that Raft dropped therefore cannot be overtaken by its successor. In that case the appender
//! drains all in-flight entries and continues from the applied state.
//!
//! After an append fails, the appender refuses all unproposed appends of the same session and
//! stream, so that a session never has gaps.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use pyramid_protocol::pb::stored::v1::SetTime;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{Clock, Records, StreamId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::log::admission::Permit;
use crate::log::log_time::{LogTime, RESYNC_EVERY};
use crate::log::raft::{Consensus, LeadershipWatch, ProposeError, Proposed};
use crate::log::wal;
use crate::state::entry::{BatchBuilder, Entry, Expectation, LogId, Producer, Stamp};
use crate::state::view::View;
use crate::state::{Applied, Outcome};

/// The capacity of the queue. When it is full, appends are refused and commands wait.
const QUEUE_LEN_MAX: usize = 16_384;

/// An idle leader writes a time-only entry when the newest entry reaches this age, because the next
/// leader resumes running time from the newest entry.
const SAVE_TIME_AFTER: Duration = Duration::from_secs(3_600);

/// The equivalent of [`SAVE_TIME_AFTER`] for a graceful shutdown.
const SAVE_TIME_AT_STOP_AFTER: Duration = Duration::from_secs(60);

/// The delay before a command is retried while the log is full.
const LOG_FULL_PAUSE: Duration = Duration::from_secs(1);

/// An append that has passed validation and admission.
pub struct Append {
    /// The target stream.
    pub stream_id: StreamId,
    /// The stream revision that the session saw at its first append to the stream.
    pub stream_revision: u32,
    /// If set, the append is written only if the stream ends at this position.
    pub expectation: Option<Expectation>,
    /// If set, the append is deduplicated by its producer sequence.
    pub producer: Option<Producer>,
    /// The records to write.
    pub records: Records,
    /// The state shared by all appends of this session to this stream.
    pub session: SessionStream,
    /// The reservation of the append's bytes in flight.
    pub permit: Permit,
    /// Receives the result.
    pub answer: oneshot::Sender<Answer>,
}

/// The result of an append.
pub type Answer = Result<Outcome, Failure>;

/// The reason why an append or command has no outcome from the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// An earlier append of the same session and stream failed. The client must start a new
    /// session.
    #[error("an append before this one in the session was not written; begin a new session")]
    SessionBroken,
    /// The entry was dropped before it was written. The client may retry in a new session.
    #[error("the entry was dropped before it was written; begin a new session and retry")]
    Dropped,
    /// This replica is not the leader. The client should try another replica.
    #[error("this replica does not lead")]
    NotLeader,
    /// The entry may or may not have been written.
    #[error("leadership was lost while the append was on its way; it may have been written")]
    Unknown,
    /// The log has no space for the entry.
    #[error(
        "the write-ahead log has no room for another segment, and none left for this: free space on the volume of --data-dir, or raise --wal-bytes-max and start again"
    )]
    LogFull,
}

/// A failure flag that is shared by the appends of one session to one stream.
#[derive(Clone, Debug, Default)]
pub struct SessionStream(Arc<AtomicBool>);

impl SessionStream {
    /// Returns whether any of the appends has failed.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    fn break_off(&self) {
        self.0.store(true, Ordering::Release);
    }
}

enum Work {
    Append(Append),
    Command { command: Command, answer: oneshot::Sender<CommandAnswer> },
}

/// The result of a command.
pub type CommandAnswer = Result<(LogId, Arc<Applied>), Failure>;

/// A cloneable handle for submitting work to the appender.
#[derive(Clone)]
pub struct AppenderHandle {
    queue: mpsc::Sender<Work>,
    time: watch::Receiver<Option<LogTime>>,
}

/// The appender's queue is full. The caller should retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{QUEUE_LEN_MAX} appends are waiting; retry")]
pub struct QueueFull;

impl AppenderHandle {
    /// Queues an append. The result is sent to its `reply` channel.
    ///
    /// # Errors
    ///
    /// Returns [`QueueFull`] without queuing the append.
    pub fn append(&self, append: Append) -> Result<(), QueueFull> {
        match self.queue.try_send(Work::Append(append)) {
            Ok(()) => Ok(()),
            // The appender has stopped, so the append is definitely not written.
            Err(mpsc::error::TrySendError::Closed(work)) => {
                refuse(work, Failure::NotLeader);
                Ok(())
            }
            Err(mpsc::error::TrySendError::Full(_)) => Err(QueueFull),
        }
    }

    /// Queues a command and waits for its result. Waits for capacity if the queue is full.
    ///
    /// # Errors
    ///
    /// Fails if the command has no outcome from the state machine.
    pub async fn command(&self, command: Command) -> CommandAnswer {
        let (answer, answered) = oneshot::channel();
        let queued = self.queue.send(Work::Command { command, answer }).await;
        queued.map_err(|_| Failure::NotLeader)?;
        answered.await.unwrap_or(Err(Failure::Unknown))
    }

    /// Runs a command and retries for as long as the log is full. This suits commands that
    /// reference an uploaded object, where starting over would upload the object again.
    ///
    /// # Errors
    ///
    /// Returns any [`Failure`] except [`Failure::LogFull`].
    pub async fn command_when_room(&self, command: Command) -> CommandAnswer {
        loop {
            match self.command(command.clone()).await {
                Err(Failure::LogFull) => sleep(LOG_FULL_PAUSE).await,
                answer => return answer,
            }
        }
    }

    /// Returns the current log time, or `None` if this replica is not serving as leader.
    #[must_use]
    pub fn log_time_ms(&self) -> Option<u64> {
        self.time.borrow().map(|time| time.log_ms(Instant::now()))
    }

    /// Returns the current running time, by which all ages are measured, or `None` if this replica
    /// is not serving as leader.
    #[must_use]
    pub fn running_ms(&self) -> Option<u64> {
        self.time.borrow().map(|time| time.running_ms(Instant::now()))
    }

    /// Watches the leader's clock. It is `Some` while this replica is the leader and has applied
    /// all entries of earlier terms.
    #[must_use]
    pub fn serving(&self) -> watch::Receiver<Option<LogTime>> {
        self.time.clone()
    }
}

/// The appender task.
pub struct Appender {
    queue: mpsc::Receiver<Work>,
    consensus: Consensus,
    view: Arc<View>,
    clock: Arc<dyn Clock>,
    time: watch::Sender<Option<LogTime>>,
    flushed: watch::Receiver<Stamp>,
    leadership: LeadershipWatch,
    progress: watch::Receiver<Option<LogId>>,
    room: Room,
    /// Set while this replica is the leader and has applied an entry of its own term.
    term: Option<Term>,
    in_flight: FuturesOrdered<Pin<Box<dyn Future<Output = Done> + Send>>>,
    /// Work that was dequeued but has not been added to an entry yet.
    held: Option<Work>,
}

#[derive(Clone, Copy, Debug)]
struct Term {
    term: u64,
    next_number: u64,
    /// The running time of the newest entry.
    saved_ms: u64,
    /// Set when Raft has dropped an entry. Later entries are void and must complete before the next
    /// proposal.
    draining: bool,
}

struct Done {
    waiting: Waiting,
    result: Result<(LogId, Arc<Applied>), ProposeError>,
}

enum Waiting {
    Appends(Vec<Pending>),
    Command(oneshot::Sender<CommandAnswer>),
}

impl Appender {
    /// Creates an appender and its handle. `space` reports the free space of the WAL.
    #[must_use]
    pub fn new(
        consensus: Consensus,
        view: Arc<View>,
        clock: Arc<dyn Clock>,
        room: watch::Receiver<wal::Room>,
    ) -> (Self, AppenderHandle) {
        let (sender, queue) = mpsc::channel(QUEUE_LEN_MAX);
        let (time, serving) = watch::channel(None);
        let appender = Self {
            queue,
            flushed: consensus.flushed(),
            leadership: consensus.watch_leadership(),
            progress: view.progress(),
            room: Room::new(room),
            consensus,
            view,
            clock,
            time,
            term: None,
            in_flight: FuturesOrdered::new(),
            held: None,
        };
        (appender, AppenderHandle { queue: sender, time: serving })
    }

    /// Runs until `shutdown`, then refuses queued work and waits for in-flight entries.
    pub async fn run(mut self, shutdown: CancellationToken) {
        self.follow_leadership();
        let mut tick = interval(RESYNC_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.propose_queued().await;
            let takes = self.takes_work();
            tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                Some(done) = self.in_flight.next() => self.answer(done),
                // Wake-ups are expensive, so wait for a flush only when proposing is blocked.
                Ok(()) = self.flushed.changed(), if !takes => {}
                Ok(()) = self.room.changed(), if self.held.is_some() => {}
                changed = self.consensus.leadership_changed(&mut self.leadership) => {
                    if !changed {
                        break;
                    }
                    self.follow_leadership();
                }
                Ok(()) = self.progress.changed(), if self.term.is_none() => {
                    self.follow_leadership();
                }
                work = self.queue.recv(), if takes => match work {
                    Some(work) => self.held = Some(work),
                    None => break,
                },
                _ = tick.tick() => {
                    self.save_time(SAVE_TIME_AFTER);
                }
            }
        }
        if self.save_time(SAVE_TIME_AT_STOP_AFTER) {
            self.propose_queued().await;
        }
        self.time.send_replace(None);
        self.queue.close();
        while let Some(work) = self.held.take().or_else(|| self.queue.try_recv().ok()) {
            refuse(work, Failure::NotLeader);
        }
        while let Some(done) = self.in_flight.next().await {
            self.answer(done);
        }
    }

    /// Returns whether the appender can process more queued work now.
    fn takes_work(&self) -> bool {
        self.held.is_none() && self.term.is_none_or(|term| self.may_propose(&term))
    }

    fn may_propose(&self, term: &Term) -> bool {
        !term.draining && self.room.takes_any()
    }

    /// Starts serving a term once one of its entries is applied locally, and stops when leadership
    /// is lost.
    fn follow_leadership(&mut self) {
        let leads = self.consensus.leads();
        let applied = *self.progress.borrow_and_update();
        let serves = leads.filter(|term| applied.is_some_and(|applied| applied.term == *term));
        if serves == self.term.map(|term| term.term) {
            return;
        }
        self.room.reset();
        self.term = serves.map(|term| {
            let (log_ms, running_ms) =
                self.view.read(|state, _| (state.time_ms(), state.running_ms()));
            let time = LogTime::start(log_ms, running_ms, self.clock.wall_ms(), Instant::now());
            let next_number = self.next_number(term);
            self.time.send_replace(Some(time));
            let draining = !self.in_flight.is_empty();
            Term { term, next_number, saved_ms: running_ms, draining }
        });
        if self.term.is_none() {
            self.time.send_replace(None);
        }
        match self.term {
            Some(term) => tracing::info!(term = term.term, "this replica leads"),
            None => tracing::info!("this replica does not lead"),
        }
    }

    fn next_number(&self, term: u64) -> u64 {
        self.view.read(|state, _| state.last_number(term)) + 1
    }

    async fn propose_queued(&mut self) {
        loop {
            let Some(mut term) = self.term else {
                while let Some(work) = self.next_work() {
                    refuse(work, Failure::NotLeader);
                }
                return;
            };
            let flushed = *self.flushed.borrow();
            if flushed.term == term.term && flushed.number < term.next_number {
                self.room.flushed(flushed.number);
            }
            if !self.may_propose(&term) {
                return;
            }
            let now = Instant::now();
            let Some(time) = self.resynced(now) else { return };
            let stamp = Stamp {
                term: term.term,
                number: term.next_number,
                time_ms: time.log_ms(now),
                running_ms: time.running_ms(now),
            };
            let Some((payload, waiting)) = self.next_entry(stamp) else { return };
            self.room.proposed(stamp.number, payload.len());
            term.next_number += 1;
            term.saved_ms = stamp.running_ms;
            self.term = Some(term);
            match self.consensus.propose(payload).await {
                Ok(proposed) => self.in_flight.push_back(Box::pin(applied(proposed, waiting))),
                Err(error) => self.answer(Done { waiting, result: Err(error) }),
            }
        }
    }

    /// Returns the leader's clock, after resynchronizing it with the wall clock if that is due. The
    /// handles observe the same clock.
    fn resynced(&self, now: Instant) -> Option<LogTime> {
        let before = (*self.time.borrow())?;
        let time = before.resync(now, || self.clock.wall_ms());
        if time != before {
            self.time.send_replace(Some(time));
        }
        Some(time)
    }

    /// Schedules a time-only entry ahead of queued work if the newest entry is older than `age` and
    /// the log has space for appends. Returns whether it was scheduled.
    fn save_time(&mut self, age: Duration) -> bool {
        let (Some(term), Some(time)) = (self.term, *self.time.borrow()) else { return false };
        let unsaved_ms = time.running_ms(Instant::now()).saturating_sub(term.saved_ms);
        let is_due = Duration::from_millis(unsaved_ms) >= age
            && self.held.is_none()
            && self.room.fits_append(0) == Fits::Now;
        if is_due {
            // The result is not needed.
            let (answer, _) = oneshot::channel();
            self.held = Some(Work::Command { command: Command::SetTime(SetTime {}), answer });
        }
        is_due
    }

    fn next_work(&mut self) -> Option<Work> {
        self.held.take().or_else(|| self.queue.try_recv().ok())
    }

    /// Checks whether `work` fits in the log, in an entry that already has `before_bytes`.
    fn fits(&self, work: &Work, before_bytes: usize) -> Fits {
        match work {
            Work::Append(append) if !append.session.is_broken() => {
                self.room.fits_append(before_bytes + append.records.bytes().len())
            }
            Work::Append(_) => Fits::Now,
            Work::Command { command, .. } => self.room.fits_command(command),
        }
    }

    /// Builds the next entry from as many queued appends as fit, or from a single command.
    fn next_entry(&mut self, stamp: Stamp) -> Option<(Bytes, Waiting)> {
        let mut batch = BatchBuilder::default();
        let mut pending = Vec::new();
        while let Some(work) = self.next_work() {
            match self.fits(&work, batch.encoded_len()) {
                Fits::Now => {}
                Fits::Later => {
                    self.held = Some(work);
                    break;
                }
                Fits::Not => {
                    refuse(work, Failure::LogFull);
                    continue;
                }
            }
            match work {
                Work::Append(append) if append.session.is_broken() => {
                    Pending::from(append).answer(Err(Failure::SessionBroken));
                }
                Work::Append(append) => {
                    let pushed = batch.push(
                        append.stream_id,
                        append.stream_revision,
                        append.expectation,
                        append.producer,
                        &append.records,
                    );
                    if pushed.is_err() {
                        self.held = Some(Work::Append(append));
                        break;
                    }
                    pending.push(Pending::from(append));
                }
                Work::Command { .. } if !batch.is_empty() => {
                    self.held = Some(work);
                    break;
                }
                Work::Command { command, answer } => {
                    let entry = Entry::Control { stamp, command };
                    return Some((entry.encode(), Waiting::Command(answer)));
                }
            }
        }
        batch.finish(stamp).map(|payload| (payload, Waiting::Appends(pending)))
    }

    fn answer(&mut self, done: Done) {
        let Done { waiting, result } = done;
        let dropped = match &result {
            Ok((_, applied)) => applied.voided,
            Err(_) => true,
        };
        if let Some(term) = &mut self.term {
            term.draining |= dropped;
        }
        match waiting {
            Waiting::Appends(pending) => answer_appends(pending, result),
            Waiting::Command(answer) => {
                let result = match result {
                    Ok((_, applied)) if applied.voided => Err(Failure::Dropped),
                    Ok(applied) => Ok(applied),
                    Err(error) => Err(failure(&error)),
                };
                drop(answer.send(result));
            }
        }
        self.end_draining();
    }

    fn end_draining(&mut self) {
        let Some(mut term) = self.term.filter(|term| term.draining) else { return };
        if self.in_flight.is_empty() {
            term.next_number = self.next_number(term.term);
            term.draining = false;
            self.room.reset();
            self.term = Some(term);
        }
    }
}

async fn applied(proposed: Proposed, waiting: Waiting) -> Done {
    Done { result: proposed.applied().await, waiting }
}

fn refuse(work: Work, why: Failure) {
    match work {
        Work::Append(append) => Pending::from(append).answer(Err(why)),
        // The caller may have stopped waiting.
        Work::Command { answer, .. } => drop(answer.send(Err(why))),
    }
}


/// An append that is waiting for its result. Every result is delivered through this type.
struct Pending {
    session: SessionStream,
    answer: oneshot::Sender<Answer>,
    /// Released just before the result is sent, so that the client's next append is admitted.
    permit: Permit,
}

fn failure(error: &ProposeError) -> Failure {
    match error {
        ProposeError::NotProposed => Failure::NotLeader,
        ProposeError::Unknown => Failure::Unknown,
    }
}

fn answer_appends(pending: Vec<Pending>, result: Result<(LogId, Arc<Applied>), ProposeError>) {
    match result {
        Ok((_, applied)) if applied.voided => {
            for append in pending {
                append.answer(Err(Failure::Dropped));
            }
        }
        Ok((_, applied)) => {
            let outcomes = &applied.outcomes;
            assert_eq!(outcomes.len(), pending.len(), "one outcome for each append of the entry");
            for (append, outcome) in pending.into_iter().zip(outcomes) {
                append.answer(Ok(*outcome));
            }
        }
        Err(error) => {
            for append in pending {
                append.answer(Err(failure(&error)));
            }
        }
    }
}

impl From<Append> for Pending {
    fn from(append: Append) -> Self {
        let Append { session, answer, permit, .. } = append;
        Self { session, answer, permit }
    }
}

impl Pending {
    fn answer(self, result: Answer) {
        if !matches!(result, Ok(Outcome::Appended(_) | Outcome::Duplicate(_))) {
            self.session.break_off();
        }
        drop(self.permit);
        if self.answer.send(result).is_err() {
            // The session has closed. This does not affect the append.
            tracing::trace!("nobody waits for the answer to an append");
        }
    }
}


/// The maximum number of proposed but unflushed entries: one being flushed and one ready.
const UNFLUSHED_MAX: usize = 2;

/// The effect of an entry on log space, which determines how much of the reserve it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// The entry adds data: an append, or a new stream, producer or subscription.
    Growing,
    /// The entry frees space in an object store on the same volume, but never in the log. Repeated
    /// trims must leave space for the entries that ship chunks.
    Trimming,
    /// The entry frees space only after further entries have been written.
    Sealing,
    Freeing,
    /// The entry bootstraps the cluster and must always be accepted.
    Founding,
}

impl Use {
    pub(crate) fn of(command: &Command) -> Self {
        match command {
            Command::Bootstrap(_) => Self::Founding,
            Command::Seal(_) => Self::Sealing,
            Command::DeleteStream(_)
            | Command::SetClosed(_)
            | Command::ChunkCommitted(_)
            | Command::SealAbandoned(_)
            | Command::StreamKeyStored(_)
            | Command::StreamObjectsDeleted(_)
            | Command::ChunksDeleted(_)
            | Command::UseKek(_)
            | Command::RewrapStreamKey(_)
            | Command::KeyObjectDeleted(_)
            | Command::SnapshotPublished(_)
            | Command::DeleteSubscription(_)
            | Command::SetFeatureLevel(_)
            | Command::SetIncarnation(_)
            | Command::SetTime(_) => Self::Freeing,
            Command::Trim(_) | Command::Retain(_) => Self::Trimming,
            Command::CreateStream(_)
            | Command::PutStream(_)
            | Command::InitProducer(_)
            | Command::PutSubscription(_) => Self::Growing,
        }
    }

    /// Returns how many sixteenths of the reserve an entry of this class must leave unused.
    fn leaves(self) -> u64 {
        match self {
            Self::Growing => 16,
            Self::Trimming => 15,
            Self::Sealing => 13,
            Self::Freeing => 4,
            Self::Founding => 0,
        }
    }
}

struct Room {
    log: watch::Receiver<wal::Room>,
    /// The number and length of each entry that may be unflushed, oldest first.
    on_their_way: VecDeque<(u64, u64)>,
}

/// Whether an entry fits in the log.
#[derive(Debug, PartialEq, Eq)]
enum Fits {
    Now,
    /// The entry may fit after a flush, or once the next segment has been created.
    Later,
    /// The entry does not fit until space is freed.
    Not,
}

impl Room {
    fn new(log: watch::Receiver<wal::Room>) -> Self {
        Self { log, on_their_way: VecDeque::new() }
    }

    /// Records that an entry was proposed.
    fn proposed(&mut self, number: u64, len_bytes: usize) {
        self.on_their_way.push_back((number, to_u64(len_bytes)));
    }

    /// Records that all entries up to number `upto` are flushed.
    fn flushed(&mut self, upto: u64) {
        while self.on_their_way.pop_front_if(|(number, _)| *number <= upto).is_some() {}
    }

    /// Forgets all unflushed entries, because entry numbers may restart.
    fn reset(&mut self) {
        self.on_their_way.clear();
    }

    /// Returns whether another entry may be in flight.
    fn takes_any(&self) -> bool {
        self.on_their_way.len() < UNFLUSHED_MAX
    }

    fn fits_append(&self, len_bytes: usize) -> Fits {
        self.fits(Use::Growing, len_bytes)
    }

    fn fits_command(&self, command: &Command) -> Fits {
        let what = Use::of(command);
        if what == Use::Founding { Fits::Now } else { self.fits(what, command.encoded_len()) }
    }

    fn fits(&self, what: Use, len_bytes: usize) -> Fits {
        let log = *self.log.borrow();
        let leaves_bytes = log.kept_bytes / 16 * what.leaves();
        let bytes = if what == Use::Growing { log.append_bytes } else { log.bytes };
        let on_their_way: u64 = self.on_their_way.iter().map(|(_, len_bytes)| len_bytes).sum();
        if on_their_way + to_u64(len_bytes) + leaves_bytes <= bytes {
            Fits::Now
        } else if log.is_last && on_their_way == 0 {
            Fits::Not
        } else {
            Fits::Later
        }
    }

    async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        self.log.changed().await
    }
}

fn to_u64(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1 as stored;

    use super::*;

    fn log(bytes: u64, is_last: bool) -> wal::Room {
        wal::Room { bytes, append_bytes: bytes, kept_bytes: 80, is_last }
    }

    #[test]
    fn an_append_waits_for_what_is_on_its_way_and_for_files_that_will_come() {
        let (files, seen) = watch::channel(log(180, true));
        let mut room = Room::new(seen);
        let fits = |room: &Room, len: [usize; 2]| len.map(|len| room.fits_append(len));
        assert_eq!(fits(&room, [100, 101]), [Fits::Now, Fits::Not]);
        room.proposed(7, 60);
        assert_eq!(fits(&room, [40, 41]), [Fits::Now, Fits::Later]);
        room.proposed(8, 10);
        assert!(!room.takes_any());
        assert_eq!(fits(&room, [30, 31]), [Fits::Now, Fits::Later]);
        room.flushed(7);
        assert_eq!(fits(&room, [90, 91]), [Fits::Now, Fits::Later]);
        room.flushed(8);
        files.send_replace(log(120, false));
        assert_eq!(fits(&room, [40, 41]), [Fits::Now, Fits::Later]);
        files.send_replace(log(120, true));
        assert_eq!(fits(&room, [40, 41]), [Fits::Now, Fits::Not]);
    }

    #[test]
    fn what_frees_space_goes_on_longest_and_leaves_room_for_a_start() {
        let (files, seen) = watch::channel(log(0, true));
        let room = Room::new(seen);
        let commands = [
            Command::InitProducer(stored::InitProducer::default()),
            Command::Trim(stored::Trim::default()),
            Command::Seal(stored::Seal::default()),
            Command::ChunkCommitted(stored::ChunkCommitted::default()),
            Command::Bootstrap(stored::Bootstrap::default()),
        ];
        let leaves = commands.map(|command| {
            let least = (0..=100).find(|bytes| {
                files.send_replace(log(*bytes, true));
                room.fits_command(&command) == Fits::Now
            });
            least.unwrap().saturating_sub(command.encoded_len() as u64)
        });
        assert_eq!(leaves, [80, 75, 65, 20, 0]);
    }

    #[test]
    fn appends_leave_a_spare_file_to_all_others() {
        let (_files, seen) = watch::channel(wal::Room { append_bytes: 90, ..log(200, true) });
        let room = Room::new(seen);
        assert_eq!([10, 11].map(|len| room.fits_append(len)), [Fits::Now, Fits::Not]);
        assert_eq!(room.fits_command(&Command::Trim(stored::Trim::default())), Fits::Now);
    }
}
