//! [`Model`]: a Writer, an application and a worker around one [`Delivery`], without I/O. It checks
//! its invariants in every step.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use pyramid_client::{ReadBudget, read};
use pyramid_protocol::pb::v1::push_response::Result as Response;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, OmissionCause, PushState, Reason, Refusal};
use pyramid_protocol::{Batch, Offset, Position, PositionToken, Records, Shard, StreamId};
use pyramid_runtime::SeededEntropy;
use tokio::time::Instant;

use crate::application::negotiation::StreamView;
use crate::application::{self, HandlerProperties};
use crate::config::Timing;
use crate::delivery::action::{Action, Effect, Event, FinishedPush, Inputs, Probe, Signals, Slot};
use crate::delivery::archive::ArchiveOutcome;
use crate::delivery::machine::Delivery;
use crate::delivery::parking::ParkingTarget;
use crate::delivery::settings::StreamSettings;
use crate::delivery::shard_group::Gate;
use crate::delivery::skips::Skips;
use crate::read::buffer::ReadBuffer;
use crate::read::stream::{BufferedBatch, ReadStatus};
use crate::subscribed_stream::SubscribedStream;

/// Something that happens between a decision and its result.
#[derive(Clone, Copy, Debug)]
pub(super) enum Incident {
    Append(Kind),
    /// All records and parked copies so far are archived.
    Archive,
    /// Retention removes this many records.
    Trim(usize),
    /// A recovery loses this many records, and starts a new epoch.
    Recover(usize),
    /// An administrator skips the record that is this far after the application's position.
    Skip(usize),
    /// An administrator runs the move that the status suggests.
    FollowAdvice,
    ToggleParking,
    TogglePause,
    ToggleLease,
    /// A response proves that the handler is wrong, or a retry ends that halt.
    ToggleMixing,
    BackUp,
    /// The database goes back to its backup, which is empty at first.
    Restore,
    /// The application handles a push that has timed out.
    LatePush,
    /// `pyramid sub wait` starts.
    NewTicket,
    ReleaseBuffer,
    RestartPusher,
    /// The next request to which the fault applies fails.
    Fail(Fault),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Good,
    /// The application rejects the record.
    Poison,
    /// The record belongs to another shard, or is erased.
    Foreign,
    /// The application rolls back every push with this record, but accepts it.
    Swallowed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    CrashBeforeCommit,
    CrashAfterCommit,
    /// The application accepts the push, and commits it only before the next one with records.
    LateCommit,
    Timeout,
    NotReady,
    AcceptsOneRecord,
    EmptyResponse,
    WriterDown,
}

pub(super) fn at(epoch: usize, offset: usize) -> Position {
    Position {
        stream_id: StreamId::new(7).unwrap(),
        epoch: epoch.try_into().unwrap(),
        offset: Offset::new(offset as u64),
    }
}

fn index(offset: Offset) -> usize {
    offset.get().try_into().unwrap()
}

/// A stream whose records are numbered in the order of their appends, across all epochs.
struct Stream {
    kinds: Vec<Kind>,
    /// The numbers of the records that each epoch has.
    epochs: Vec<Vec<usize>>,
    trimmed: usize,
    /// The number of archived records, if only those are delivered.
    archived: Option<usize>,
}

impl Stream {
    fn end(&self) -> Position {
        at(self.epochs.len() - 1, self.epochs.last().unwrap().len())
    }

    fn start(&self) -> Position {
        at(self.epochs.len() - 1, self.trimmed)
    }

    fn readable_len(&self) -> usize {
        self.archived.unwrap_or(index(self.end().offset))
    }

    fn view(&self) -> StreamView {
        let end = self.end();
        StreamView {
            stream_id: end.stream_id,
            epoch: end.epoch,
            first_offset: self.start().offset,
            next_offset: end.offset,
            archived_offset: self.archived.map(|len| at(0, len).offset),
        }
    }

    fn record_at(&self, position: Position) -> Option<usize> {
        self.epochs[usize::try_from(position.epoch).unwrap()]
            .get(index(position.offset))
            .copied()
    }

    /// Returns the shard's records before a position.
    fn own_before(&self, position: Position) -> Vec<usize> {
        let records =
            self.epochs[usize::try_from(position.epoch).unwrap()][..index(position.offset)].iter();
        records
            .copied()
            .filter(|it| self.kinds[*it] != Kind::Foreign)
            .collect()
    }

    /// Returns the offset of the first lost record, if `position` is past it.
    fn loss_before(&self, position: Position) -> Option<Offset> {
        let pairs = self.epochs[usize::try_from(position.epoch).unwrap()]
            .iter()
            .zip(self.epochs.last()?);
        let safe = Offset::new(pairs.take_while(|(old, new)| old == new).count() as u64);
        (safe < position.offset).then_some(safe)
    }

    fn refusal_at(&self, position: Position) -> Option<Refusal> {
        let lost = self.loss_before(position).map(|safe| Refusal {
            detail: Some(Detail::SafeOffset(safe.get())),
            ..Refusal::new(Reason::EpochChanged, "lost")
        });
        let is_trimmed = position.offset < self.start().offset;
        lost.or(is_trimmed.then(|| Refusal::new(Reason::Trimmed, "gone")))
    }

    /// Reads a few records.
    fn read(&self, buffer: &mut ReadBuffer) {
        let from = buffer.scanned();
        let mut status = ReadStatus::default();
        if let Some(refusal) = self.refusal_at(from) {
            status.error = Some(read::Error::Refused(refusal.into()));
            return buffer.extend(Vec::new(), from, status);
        }
        let epoch = self.epochs.len() - 1;
        let end = self.readable_len().min(index(from.offset) + 3);
        let share = ReadBudget::new(1).share();
        let mut permit = share.acquire(1).now_or_never().unwrap();
        let mut batches = Vec::new();
        for offset in index(from.offset)..end {
            let number = self.epochs[epoch][offset];
            if self.kinds[number] != Kind::Foreign {
                let record = pb::Record {
                    value: number.to_string().into(),
                    ..pb::Record::default()
                };
                let records = Records::encode(&[record]).unwrap();
                let batch = Batch::new(at(epoch, offset).offset, 1, &records);
                batches.push(BufferedBatch::copy(&batch, &mut permit));
            }
        }
        status.stream_next = self.end().offset;
        status.is_live = end == self.readable_len();
        buffer.extend(batches, at(epoch, end), status);
    }
}

#[derive(Clone, Default)]
pub(super) struct Database {
    pub(super) position: Option<Position>,
    /// The records that were applied, or left out for a reason that an administrator has accepted.
    pub(super) records: Vec<usize>,
}

/// What a worker samples for the [`Inputs`].
struct Environment {
    now: Instant,
    entropy: SeededEntropy,
    settings: Arc<StreamSettings>,
    signals: Signals,
    has_lease: bool,
    has_retry_slot: bool,
    mixes_connections: bool,
    open_gate: Option<(StreamId, u64)>,
}

impl Environment {
    fn inputs(&self) -> Inputs<'_> {
        Inputs {
            is_read_outdated: false,
            mixes_connections: self.mixes_connections,
            now: self.now,
            entropy: &self.entropy,
            settings: Arc::clone(&self.settings),
            signals: self.signals,
            has_lease: self.has_lease,
            has_retry_slot: self.has_retry_slot,
            open_gate: self.open_gate,
            is_memory_contended: false,
            push_records_max: 4,
            push_bytes_max: usize::MAX,
        }
    }
}

pub(super) struct Model {
    pub(super) delivery: Delivery,
    /// The action that the next step performs.
    pub(super) action: Action,
    pub(super) effects: Vec<Effect>,
    pub(super) database: Database,
    backup: Database,
    stream: Stream,
    environment: Environment,
    fault: Option<Fault>,
    late_pushes: Vec<pb::PushRequest>,
    pub(super) late_commit: Option<pb::PushRequest>,
    skips: Vec<pb::Skip>,
    /// The records that were ever skipped, parked or in the database, and the targets of all moves.
    skipped: BTreeSet<usize>,
    parked: BTreeSet<usize>,
    committed: BTreeSet<usize>,
    moves: Vec<Position>,
    /// The parked records whose copies a recovery would lose.
    unarchived_copies: BTreeSet<usize>,
}

impl Model {
    pub(super) fn new(shard: Shard) -> Self {
        let assigned = pb::AssignedStream {
            stream_id: Some(7),
            ..pb::AssignedStream::default()
        };
        let timeout = Timing::DEFAULT.push_timeout;
        let settings =
            StreamSettings::from_assignment(&pb::Assignment::default(), &assigned, &[], timeout);
        let environment = Environment {
            now: Instant::now(),
            entropy: SeededEntropy::new(1),
            settings: Arc::new(settings.unwrap()),
            signals: Signals::default(),
            has_lease: true,
            has_retry_slot: false,
            mixes_connections: false,
            open_gate: None,
        };
        let key = SubscribedStream::whole("s", "a").with_shard(shard);
        Self {
            delivery: Delivery::new(key, HandlerProperties::default(), &environment.inputs()),
            action: Action::Suspend,
            effects: Vec::new(),
            database: Database::default(),
            backup: Database::default(),
            stream: Stream {
                kinds: Vec::new(),
                epochs: vec![Vec::new()],
                trimmed: 0,
                archived: None,
            },
            environment,
            fault: None,
            late_pushes: Vec::new(),
            late_commit: None,
            skips: Vec::new(),
            skipped: BTreeSet::new(),
            parked: BTreeSet::new(),
            committed: BTreeSet::new(),
            moves: Vec::new(),
            unarchived_copies: BTreeSet::new(),
        }
    }

    /// Makes a new model deliver only archived records.
    pub(super) fn set_archived_only(&mut self) {
        Arc::make_mut(&mut self.environment.settings).archived_only = true;
        self.stream.archived = Some(0);
    }

    pub(super) fn inject(&mut self, incident: Incident) {
        let mut settings = StreamSettings::clone(&self.environment.settings);
        let stream = &mut self.stream;
        let len = index(stream.end().offset);
        match incident {
            Incident::Append(kind) => {
                stream.epochs.last_mut().unwrap().push(stream.kinds.len());
                stream.kinds.push(kind);
            }
            Incident::Archive => {
                stream.archived = stream.archived.and(Some(len));
                self.parked.append(&mut self.unarchived_copies);
            }
            Incident::Trim(count) => {
                stream.trimmed = stream.readable_len().min(stream.trimmed + count);
            }
            Incident::Recover(count) => {
                let safe = stream.archived.unwrap_or(stream.trimmed);
                let kept = len.saturating_sub(count).max(safe);
                self.unarchived_copies.clear();
                stream
                    .epochs
                    .push(stream.epochs.last().unwrap()[..kept].to_vec());
                self.skips.clear();
            }
            Incident::Skip(distance) => {
                let stored = self.database.position.map_or(0, |it| index(it.offset));
                let position = at(stream.epochs.len() - 1, stored + distance);
                if let Some(record) = stream.record_at(position) {
                    self.skipped.insert(record);
                    self.add_skip(position, None);
                }
            }
            Incident::FollowAdvice => {
                if let Some((from, to)) = self.advised("--from").zip(self.advised("--to")) {
                    self.moves.push(to);
                    let message = self.delivery.status().message;
                    // The message is outdated until the delivery has reacted to the last move.
                    let is_idle = matches!(self.action, Action::Wait { .. } | Action::BackOff(_));
                    let is_refused = is_idle && message.contains("repeat the command");
                    let is_pending = |it: &&pb::Skip| {
                        (it.at, it.resume_at) == (Some(from.into()), Some(to.into())) && !is_refused
                    };
                    let pending = self.skips.iter().find(is_pending);
                    let reason =
                        pending.map_or(self.moves.len().to_string(), |it| it.reason.clone());
                    self.skips.retain(|skip| skip.resume_at.is_none());
                    self.add_skip(from, Some(to));
                    self.skips.last_mut().unwrap().reason = reason;
                }
            }
            Incident::ToggleParking => {
                let target = ParkingTarget {
                    is_source_parking_stream: false,
                    stream: "parked".to_owned(),
                    in_a_row_max: 2,
                    after: None,
                    refusal: None,
                };
                settings.parking = settings.parking.xor(Some(target));
            }
            Incident::TogglePause => settings.paused ^= true,
            Incident::ToggleLease => self.environment.has_lease ^= true,
            Incident::ToggleMixing => self.environment.mixes_connections ^= true,
            Incident::BackUp => self.backup = self.database.clone(),
            Incident::Restore => self.database = self.backup.clone(),
            Incident::LatePush => {
                if let Some(request) = self.late_pushes.pop() {
                    self.handle(&request, usize::MAX);
                }
            }
            Incident::NewTicket => settings.check_ticket.get_or_insert_default().number += 1,
            Incident::ReleaseBuffer => self.delivery.release_buffer(),
            Incident::RestartPusher => {
                self.delivery = Delivery::new(
                    self.delivery.key.clone(),
                    self.delivery.handler,
                    &self.environment.inputs(),
                );
                self.environment.open_gate = None;
                if let Action::Send { request, .. } = self.take_action() {
                    self.late_pushes.push(request);
                }
            }
            Incident::Fail(fault) => self.fault = Some(fault),
        }
        settings.skips = Skips::from_assignment(&self.skips);
        self.environment.settings = Arc::new(settings);
    }

    fn add_skip(&mut self, at: Position, resume_at: Option<Position>) {
        self.skips.push(pb::Skip {
            at: Some(at.into()),
            resume_at: resume_at.map(Into::into),
            ..pb::Skip::default()
        });
    }

    /// Returns the position after a flag in the message of the status.
    fn advised(&self, flag: &str) -> Option<Position> {
        let message = self.delivery.status().message;
        let token = message
            .split([' ', '`'])
            .skip_while(|word| *word != flag)
            .nth(1)?;
        Some(token.parse::<PositionToken>().ok()?.0)
    }

    /// Drops the pending action, as an interruption does.
    pub(super) fn take_action(&mut self) -> Action {
        std::mem::replace(&mut self.action, Action::Suspend)
    }

    pub(super) fn stop(&mut self) -> Option<(Position, Position)> {
        self.delivery.stop(&self.environment.inputs())
    }

    /// Performs the pending action, and asks for the next one.
    pub(super) fn step(&mut self) {
        let action = self.take_action();
        let event = self.perform(action);
        if let Some(buffer) = self.delivery.buffer_mut().filter(|it| it.error().is_none()) {
            self.stream.read(buffer);
        }
        if let Some(event) = event {
            self.delivery.apply(event, &self.environment.inputs());
            self.follow();
        }
        let check_at = self.delivery.check_due_at(&Timing::DEFAULT);
        if check_at.is_some_and(|at| at <= self.environment.now) {
            self.delivery.request_check();
        }
        self.action = self.delivery.next_action(&self.environment.inputs());
        self.follow();
        self.check_action();
    }

    /// Takes at least one step. Fails if the delivery is stuck or in a loop.
    #[track_caller]
    pub(super) fn run_until(&mut self, mut is_done: impl FnMut(&mut Self) -> bool) {
        for _ in 0..1000 {
            self.step();
            if is_done(self) {
                return;
            }
        }
        panic!("stuck at {:?}: {:?}", self.action, self.delivery.status());
    }

    /// Ends all faults, and checks that the advice of the status leads to the end of the stream.
    pub(super) fn heal(&mut self) {
        for kind in &mut self.stream.kinds {
            if matches!(kind, Kind::Poison | Kind::Swallowed) {
                *kind = Kind::Good;
            }
        }
        let settings = Arc::make_mut(&mut self.environment.settings);
        settings.paused = false;
        settings.retry_token.push('1');
        self.environment.has_lease = true;
        let end = Some(self.stream.end());
        self.run_until(|model| {
            model.inject(Incident::FollowAdvice);
            model.inject(Incident::Archive);
            let status = model.delivery.status();
            status.state == PushState::Waiting
                && [status.accepted, model.database.position] == [end; 2]
                && model.has_answered_ticket()
        });
    }

    pub(super) fn has_answered_ticket(&self) -> bool {
        self.delivery.status().checked_ticket == self.environment.settings.check_ticket
    }

    fn follow(&mut self) {
        let environment = &mut self.environment;
        let effects = self.delivery.take_effects();
        environment.signals.mismatches += u64::from(effects.contains(&Effect::CheckAll));
        environment
            .open_gate
            .take_if(|_| effects.contains(&Effect::ForgetOtherShards));
        environment.has_retry_slot &= self.delivery.needs_retry_slot();
        self.effects.extend(effects);
        if let Some(accepted) = self.delivery.status().accepted {
            let reported = self.stream.own_before(accepted);
            let is_true = reported.iter().all(|it| self.committed.contains(it));
            assert!(is_true, "{accepted} is reported too early");
        }
    }

    fn check_action(&self) {
        let environment = &self.environment;
        let is_suspended = environment.settings.paused || !environment.has_lease;
        assert_eq!(matches!(self.action, Action::Suspend), is_suspended);
        assert!(!is_suspended || self.delivery.buffer().is_none());
        if environment.settings.archived_only {
            assert_ne!(self.delivery.status().state, PushState::HaltedEpochChanged);
        }
        let Action::Send {
            request, summary, ..
        } = &self.action
        else {
            return;
        };
        for (offset, _) in records_of(request) {
            let position = Position {
                offset,
                ..summary.next
            };
            let skip = environment.settings.skips.end_of(position);
            assert_eq!(skip, None, "a skipped record is pushed");
            let state = self.delivery.status().state;
            assert!(matches!(state, PushState::Pushing | PushState::Retrying));
            if self.delivery.is_sharded() && position.epoch > 0 {
                let entered = Some((position.stream_id, position.epoch));
                assert_eq!(environment.open_gate, entered, "the gate is closed");
            }
        }
    }

    fn perform(&mut self, action: Action) -> Option<Event> {
        let needs_writer = matches!(
            action,
            Action::Fetch(_) | Action::PassGate(_) | Action::Resolve | Action::Park(..)
        );
        let is_down = |fault: &mut Fault| needs_writer && *fault == Fault::WriterDown;
        let fails = self.fault.take_if(is_down).is_some();
        Some(match action {
            Action::Park(rejection, _) if fails => {
                Event::Parked(rejection, Err(Refusal::new(Reason::Unavailable, "down")))
            }
            _ if fails => Event::Failed("the Writer is down".to_owned().into()),
            Action::Suspend | Action::Read(_) => return None,
            Action::BackOff(_) | Action::Wait { .. } => {
                self.environment.now += Duration::from_secs(2);
                return None;
            }
            Action::Reserve(push) => Event::Reserved(push),
            Action::Acquire(slot) => {
                self.environment.has_retry_slot |= matches!(slot, Slot::Retry);
                Event::Acquired(slot)
            }
            Action::Send {
                request, summary, ..
            } => Event::Pushed(FinishedPush {
                summary,
                took: Duration::ZERO,
                result: Ok(self.push(request).map(|result| pb::PushResponse { result })),
            }),
            Action::Park(rejection, _) => {
                let copies = match self.stream.archived {
                    Some(_) => &mut self.unarchived_copies,
                    None => &mut self.parked,
                };
                copies.extend(self.stream.record_at(rejection.at));
                let appended = pb::Appended {
                    epoch: self.stream.end().epoch,
                    ..pb::Appended::default()
                };
                Event::Parked(rejection, Ok(appended))
            }
            Action::AwaitArchive(goal) => {
                let outcome = if goal.position.epoch != self.stream.end().epoch {
                    Ok(ArchiveOutcome::MayBeLost)
                } else if self.unarchived_copies.is_empty() {
                    Ok(ArchiveOutcome::Archived)
                } else {
                    Err("the archive is late".to_owned())
                };
                Event::Archived(goal, outcome)
            }
            Action::Fetch(purpose) => Event::Fetched(purpose, self.stream.view(), Vec::new()),
            Action::Probe(position) => {
                let refusal = self.stream.refusal_at(position);
                Event::Probed(refusal.map_or(Probe::Readable, Probe::Refused))
            }
            Action::Resolve => Event::Resolved(Ok(self.resolve())),
            Action::Verify => Event::Verified(Ok(self.database.position)),
            Action::CheckMarker => Event::MarkerChecked {
                is_missing: self.database.position.is_none(),
            },
            Action::PassGate(stream) => Event::Gate(stream, self.pass_gate(stream)),
            Action::Survey(halt, _) => Event::Surveyed(halt, vec![self.resolve()]),
        })
    }

    fn resolve(&mut self) -> Position {
        if self.database.position.is_none() {
            self.start_at(self.stream.start());
        }
        self.database.position.unwrap()
    }

    fn pass_gate(&mut self, stream: StreamView) -> Gate {
        let past = self.resolve();
        if stream.epoch != self.stream.end().epoch {
            return Gate::Changed;
        }
        if let Some(safe) = self.stream.loss_before(past) {
            return Gate::Closed {
                past,
                safe: Some(safe),
            };
        }
        let epoch = stream.epoch;
        self.commit(Position { epoch, ..past }, Vec::new());
        self.environment.open_gate = Some((stream.stream_id, epoch));
        Gate::Open
    }

    fn push(&mut self, request: pb::PushRequest) -> Result<Option<Response>, application::Error> {
        let address = "app".to_owned();
        let has_records = !request.batches.is_empty();
        if let Some(open) = self.late_commit.take_if(|_| has_records) {
            self.handle(&open, usize::MAX);
        }
        match self.fault.take_if(|fault| *fault != Fault::WriterDown) {
            None | Some(Fault::WriterDown) => Ok(Some(self.handle(&request, usize::MAX))),
            Some(Fault::LateCommit) => {
                let next = request.next;
                self.late_commit = Some(request);
                Ok(Some(Response::Accepted(pb::Accepted { next })))
            }
            Some(Fault::AcceptsOneRecord) => Ok(Some(self.handle(&request, 1))),
            Some(Fault::NotReady) => Ok(Some(Response::NotReady(pb::NotReady::default()))),
            Some(Fault::EmptyResponse) => Ok(None),
            Some(Fault::Timeout) => {
                self.late_pushes.push(request);
                let deadline = Duration::ZERO;
                Err(application::Error::Timeout { address, deadline })
            }
            Some(crash @ (Fault::CrashBeforeCommit | Fault::CrashAfterCommit)) => {
                if crash == Fault::CrashAfterCommit {
                    self.handle(&request, usize::MAX);
                }
                self.environment.signals.disconnects += 1;
                let message = "reset".to_owned();
                Err(application::Error::Disconnected { address, message })
            }
        }
    }

    /// Runs a correct handler, which accepts at most `records_max` records.
    fn handle(&mut self, request: &pb::PushRequest, records_max: usize) -> Response {
        let stored = self.database.position.map(pb::Position::from);
        if stored != request.base {
            return Response::WrongOffset(pb::WrongOffset { stored });
        }
        let mut next = Position::try_from(request.next.unwrap()).unwrap();
        let mut records = records_of(request);
        if let Some((offset, _)) = records.get(records_max) {
            next.offset = *offset;
            records.truncate(records_max);
        }
        // A handler may report any bad record.
        if let Some((offset, _)) = records
            .iter()
            .rfind(|it| self.stream.kinds[it.1] == Kind::Poison)
        {
            return Response::Rejected(pb::Rejected {
                offset: offset.get(),
                reason: "poison".to_owned(),
            });
        }
        let is_swallowed = |it: &(Offset, usize)| self.stream.kinds[it.1] == Kind::Swallowed;
        match request.omitted.as_ref().map(pb::Omitted::cause) {
            None if records.iter().any(is_swallowed) => {
                // The pusher may believe an application that has worked, until it is disproved.
                if !self.delivery.claims.has_regression() {
                    self.committed.extend(records.iter().map(|it| it.1));
                }
            }
            None if stored.is_none() => {
                assert!(next.offset <= self.stream.start().offset);
                self.start_at(next);
            }
            None => self.commit(next, records.into_iter().map(|it| it.1).collect()),
            Some(OmissionCause::Moved) => {
                assert!(self.moves.contains(&next), "no move to {next} was recorded");
                self.start_at(next);
            }
            Some(cause) => {
                let omitted = self
                    .stream
                    .own_before(next)
                    .split_off(self.database.records.len());
                let is_parked = cause == OmissionCause::Parked;
                let allowed = if is_parked {
                    &self.parked
                } else {
                    &self.skipped
                };
                assert!(omitted.iter().all(|it| allowed.contains(it)), "{cause:?}");
                self.commit(next, omitted);
            }
        }
        Response::Accepted(pb::Accepted {
            next: Some(next.into()),
        })
    }

    /// Sets a position for whose earlier records the pusher is not responsible.
    fn start_at(&mut self, position: Position) {
        self.database.records.clear();
        self.commit(position, self.stream.own_before(position));
    }

    /// Checks that the database has each record before its position exactly once, and in order.
    fn commit(&mut self, position: Position, records: Vec<usize>) {
        let archived = self.stream.archived;
        assert!(archived.is_none_or(|len| index(position.offset) <= len));
        self.committed.extend(&records);
        self.database.records.extend(records);
        self.database.position = Some(position);
        assert_eq!(self.database.records, self.stream.own_before(position));
    }
}

/// Returns the offset and the number of each record in a push.
fn records_of(request: &pb::PushRequest) -> Vec<(Offset, usize)> {
    let batches = request.batches.iter().cloned().map(Batch::decode);
    let records = batches
        .flat_map(|batch| batch.unwrap().iter())
        .map(Result::unwrap);
    records
        .map(|(offset, it)| (offset, str::from_utf8(&it.value).unwrap().parse().unwrap()))
        .collect()
}
