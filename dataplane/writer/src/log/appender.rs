//! The appender: orders appends and commands, and decides nothing.
//!
//! One task. It packs what is queued into entries, stamps and proposes them, and hands out the
//! answers in order. Only two entries are proposed and not yet flushed here: while they are, the
//! queue fills, and the next entry takes all of it. That is the whole group commit; there is no
//! timer.
//!
//! Entries are numbered within a term. Apply takes only the number that follows, so an entry that
//! Raft dropped is never overtaken by the next one: the appender then waits for all that is on its
//! way and goes on from the applied state.
//!
//! A session's stream is broken here: after any answer but a success, later appends of the same
//! session and stream that are not proposed yet are refused, so that a session has no holes.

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

/// Appends and commands that may wait. Full: the door refuses appends, commands wait.
const QUEUE_LEN_MAX: usize = 16_384;

/// An idle leader appends an entry with nothing but the time when the newest one is this old: the next
/// leader continues running time from the newest entry.
const SAVE_TIME_AFTER: Duration = Duration::from_secs(3_600);

/// The same before an orderly stop.
const SAVE_TIME_AT_STOP_AFTER: Duration = Duration::from_secs(60);

/// The wait before the log gets a command again that it had no room for.
const LOG_FULL_PAUSE: Duration = Duration::from_secs(1);

/// One append, as the door let it in.
pub struct Append {
    /// The stream, as resolved by the door.
    pub stream_id: StreamId,
    /// The revision that the session saw at its first append to the stream.
    pub stream_revision: u32,
    /// Write only if the stream ends there.
    pub expectation: Option<Expectation>,
    /// Write only once.
    pub producer: Option<Producer>,
    /// What to write.
    pub records: Records,
    /// Which session and stream it belongs to.
    pub session: SessionStream,
    /// Its bytes in flight.
    pub permit: Permit,
    /// Where the answer goes.
    pub answer: oneshot::Sender<Answer>,
}

/// What became of an append.
pub type Answer = Result<Outcome, Failure>;

/// Why an append got no outcome of the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// One before it in its session and stream was not written. Begin a new session.
    #[error("an append before this one in the session was not written; begin a new session")]
    SessionBroken,
    /// It was dropped before it was written. Begin a new session and send it again.
    #[error("the entry was dropped before it was written; begin a new session and retry")]
    Dropped,
    /// This replica does not lead. Ask another one.
    #[error("this replica does not lead")]
    NotLeader,
    /// It may or may not be written.
    #[error("leadership was lost while the append was on its way; it may have been written")]
    Unknown,
    /// The log cannot take it now.
    #[error(
        "the write-ahead log has no room for another segment, and none left for this: free space on the volume of --data-dir, or raise --wal-bytes-max and start again"
    )]
    LogFull,
}

/// Shared by the appends of one session to one stream.
#[derive(Clone, Debug, Default)]
pub struct SessionStream(Arc<AtomicBool>);

impl SessionStream {
    /// Whether an append was answered otherwise than with a success.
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

/// What became of a command.
pub type CommandAnswer = Result<(LogId, Arc<Applied>), Failure>;

/// The cloneable end of the appender.
#[derive(Clone)]
pub struct AppenderHandle {
    queue: mpsc::Sender<Work>,
    time: watch::Receiver<Option<LogTime>>,
}

/// The queue is full; wait and retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{QUEUE_LEN_MAX} appends are waiting; retry")]
pub struct QueueFull;

impl AppenderHandle {
    /// Queues an append; its answer goes where the append says.
    ///
    /// # Errors
    ///
    /// [`QueueFull`]; nothing is queued.
    pub fn append(&self, append: Append) -> Result<(), QueueFull> {
        match self.queue.try_send(Work::Append(append)) {
            Ok(()) => Ok(()),
            // The process ends. The append is in no log, and its answer says so.
            Err(mpsc::error::TrySendError::Closed(work)) => {
                refuse(work, Failure::NotLeader);
                Ok(())
            }
            Err(mpsc::error::TrySendError::Full(_)) => Err(QueueFull),
        }
    }

    /// Queues a command, waits while the queue is full, and waits for what became of it.
    ///
    /// # Errors
    ///
    /// [`Failure`].
    pub async fn command(&self, command: Command) -> CommandAnswer {
        let (answer, answered) = oneshot::channel();
        let queued = self.queue.send(Work::Command { command, answer }).await;
        queued.map_err(|_| Failure::NotLeader)?;
        answered.await.unwrap_or(Err(Failure::Unknown))
    }

    /// The same, and waits for as long as the log has no room for the command. For a command that names a
    /// stored object: a new attempt would store the object again.
    ///
    /// # Errors
    ///
    /// [`Failure`], except [`Failure::LogFull`].
    pub async fn command_when_room(&self, command: Command) -> CommandAnswer {
        loop {
            match self.command(command.clone()).await {
                Err(Failure::LogFull) => sleep(LOG_FULL_PAUSE).await,
                answer => return answer,
            }
        }
    }

    /// Log time as the leader would stamp it now; `None` while this replica does not serve.
    #[must_use]
    pub fn log_time_ms(&self) -> Option<u64> {
        self.time.borrow().map(|time| time.log_ms(Instant::now()))
    }

    /// Running time as the leader would stamp it now: the clock of all ages. `None` while this replica
    /// does not serve.
    #[must_use]
    pub fn running_ms(&self) -> Option<u64> {
        self.time.borrow().map(|time| time.running_ms(Instant::now()))
    }

    /// Whether this replica leads and has applied all of the terms before: the log time then has a
    /// source.
    #[must_use]
    pub fn serving(&self) -> watch::Receiver<Option<LogTime>> {
        self.time.clone()
    }
}

/// The task.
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
    /// Set while this replica leads and has applied an entry of its own term.
    term: Option<Term>,
    in_flight: FuturesOrdered<Pin<Box<dyn Future<Output = Done> + Send>>>,
    /// Did not fit into the entry before.
    held: Option<Work>,
}

#[derive(Clone, Copy, Debug)]
struct Term {
    term: u64,
    next_number: u64,
    /// Running time of the newest entry. Unit: milliseconds.
    saved_ms: u64,
    /// Raft has refused an entry, so those behind it are void: wait for all of them first.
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
    /// An appender that has not started, and the handle to feed it. `room` is that of the log.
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

    /// Proposes and answers until `shutdown`, then refuses what is queued and waits for what is on
    /// its way.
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
                // Each wake costs: only who has something to propose waits for the flush.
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

    /// Whether the next queued work can be used now.
    fn takes_work(&self) -> bool {
        self.held.is_none() && self.term.is_none_or(|term| self.may_propose(&term))
    }

    fn may_propose(&self, term: &Term) -> bool {
        !term.draining && self.room.takes_any()
    }

    /// Begins to serve a term once an entry of it is applied here, ends when leadership is lost.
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

    /// The source of the stamps, compared with the wall clock if that is due. The handles read the
    /// same source.
    fn resynced(&self, now: Instant) -> Option<LogTime> {
        let before = (*self.time.borrow())?;
        let time = before.resync(now, || self.clock.wall_ms());
        if time != before {
            self.time.send_replace(Some(time));
        }
        Some(time)
    }

    /// Puts an entry with nothing but the time before all that is queued, if the newest entry is older
    /// than `age` and the log has room for appends. Returns whether it did.
    fn save_time(&mut self, age: Duration) -> bool {
        let (Some(term), Some(time)) = (self.term, *self.time.borrow()) else { return false };
        let unsaved_ms = time.running_ms(Instant::now()).saturating_sub(term.saved_ms);
        let is_due = Duration::from_millis(unsaved_ms) >= age
            && self.held.is_none()
            && self.room.fits_append(0) == Fits::Now;
        if is_due {
            // Nothing reads the answer.
            let (answer, _) = oneshot::channel();
            self.held = Some(Work::Command { command: Command::SetTime(SetTime {}), answer });
        }
        is_due
    }

    fn next_work(&mut self) -> Option<Work> {
        self.held.take().or_else(|| self.queue.try_recv().ok())
    }

    /// Whether this may be proposed now, behind `before_bytes` of the same entry.
    fn fits(&self, work: &Work, before_bytes: usize) -> Fits {
        match work {
            Work::Append(append) if !append.session.is_broken() => {
                self.room.fits_append(before_bytes + append.records.bytes().len())
            }
            Work::Append(_) => Fits::Now,
            Work::Command { command, .. } => self.room.fits_command(command),
        }
    }

    /// Packs queued appends until the entry is full, or one command.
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
                // Who asked may be gone; the command is done all the same.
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
        // Who asked may be gone.
        Work::Command { answer, .. } => drop(answer.send(Err(why))),
    }
}

// Who waits for an entry, and what is told to them.

/// An append that waits for its answer. Whatever becomes of it, it is answered here.
struct Pending {
    session: SessionStream,
    answer: oneshot::Sender<Answer>,
    /// Given back just before the answer leaves, so that the next append finds the room.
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
            // The session ended and does not wait any more; its append stands all the same.
            tracing::trace!("nobody waits for the answer to an append");
        }
    }
}

// Whether the next entry may be proposed now: how many are on their way, and whether it fits in the
// files that the log has.
//
// Raft cannot take back an entry, and all behind one that waits for a file wait as well, also what
// would free space. So nothing is proposed that may have to wait for ever; and the next start finds
// room for its vote, without which it could not even be read from.

/// Entries that may be proposed and not yet flushed here: one is being flushed, one is ready.
const UNFLUSHED_MAX: usize = 2;

/// What an entry does to the log, of which the last part is kept for those that free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// Appends, and new objects.
    Growing,
    /// These free the volume if the object store is on it, and never the log: a caller that trims again and
    /// again must leave room for what ships chunks.
    Trimming,
    /// Each of these needs others behind it before it frees anything.
    Sealing,
    Freeing,
    /// Without it there is no Writer.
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

    /// What it leaves of the part that is kept. Unit: sixteenths.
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
    /// Number and length of each entry that may not be flushed here yet, oldest first.
    on_their_way: VecDeque<(u64, u64)>,
}

/// Whether an entry fits.
#[derive(Debug, PartialEq, Eq)]
enum Fits {
    Now,
    /// What is on its way must be flushed first, or another file is being made.
    Later,
    /// Not before somebody else makes room.
    Not,
}

impl Room {
    fn new(log: watch::Receiver<wal::Room>) -> Self {
        Self { log, on_their_way: VecDeque::new() }
    }

    /// An entry of this number and length was proposed.
    fn proposed(&mut self, number: u64, len_bytes: usize) {
        self.on_their_way.push_back((number, to_u64(len_bytes)));
    }

    /// All entries up to this number are flushed.
    fn flushed(&mut self, upto: u64) {
        while self.on_their_way.pop_front_if(|(number, _)| *number <= upto).is_some() {}
    }

    /// Nothing is on its way any more, and numbers may begin anew.
    fn reset(&mut self) {
        self.on_their_way.clear();
    }

    /// Whether there may be an entry that can be proposed now.
    fn takes_any(&self) -> bool {
        self.on_their_way.len() < UNFLUSHED_MAX
    }

    /// Whether an entry of this length may be proposed now.
    fn fits_append(&self, len_bytes: usize) -> Fits {
        self.fits(Use::Growing, len_bytes)
    }

    /// Whether this command may be proposed now.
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

    /// Waits until there may be more.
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
