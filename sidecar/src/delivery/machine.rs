//! [`Delivery`]: the state machine that delivers one shard of a stream to the application. It
//! performs no I/O and reads no clock.
//!
//! The worker alternates between two calls. [`Delivery::next_action`] decides what to do, and
//! [`Delivery::apply`] takes the result. This file has the [`Phase`]s and chooses the step for each.
//! The steps are in [`positions`], [`records`], [`responses`] and [`halts`], and [`status`] derives
//! what is reported. `docs/internals/architecture.md` has the diagram of the phases.

mod halts;
mod positions;
mod records;
mod responses;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::origin::Origin;
use pyramid_protocol::pb::v1::FlushTicket;
use pyramid_protocol::{Offset, Position, Shard};
use tokio::time::Instant;

use self::status::{Activity, Progress};
use super::action::{Action, Effect, Event, Inputs, Purpose, Rejection, Signals, Slot};
use super::claims::Claims;
use super::halt::{Halt, HaltReason};
use super::moves::PendingMoves;
use super::parking::{FailureTimer, OmissionTracker};
use super::position_checks::CheckCause;
use super::retry_delays::RetryDelays;
use super::settings::StreamSettings;
use super::shard_group::RequestError;
use crate::application::HandlerProperties;
use crate::application::negotiation::StreamView;
use crate::application::push_size::PushSize;
use crate::config::Timing;
use crate::read::buffer::ReadBuffer;
use crate::status::FailedPush;
use crate::subscribed_stream::SubscribedStream;

/// The number of consecutive failures after which the buffer is released for other streams. It is
/// refilled when the application recovers.
const FAILURES_WITH_BUFFER_MAX: u32 = 3;
/// The buffer is also released before a backoff that is longer than this.
const WAIT_WITH_BUFFER_MAX: Duration = Duration::from_secs(1);
/// After a failed push, a delivery counts as failing until this many in a row are accepted. A shard
/// that alternates between failure and success would otherwise set the pace of the others.
const RECOVERY_PUSHES: u32 = 4;

/// A stream keeps failing once a retry fails this long after the first failure. With the backoff, that
/// is within the 15 s after which a dead application is down. A retry that is still running, or whose
/// delay the application has requested, is never given up.
const FAILING_TIME: Duration = Duration::from_secs(10);
/// The stream then waits this long, so that the Writer can move it between two pushes.
const FAILOVER_WAIT: Duration = Duration::from_secs(3);
/// The first position check after records comes this much earlier than the others, which is after 2 s.
/// A handler that has not committed them looks caught up until then.
const EARLY_CHECK_DIVISOR: u32 = 15;

/// The delivery of one shard. A whole stream is shard 0 of 1.
pub(super) struct Delivery {
    key: SubscribedStream,
    handler: HandlerProperties,
    /// The settings and signals that the delivery has acted on.
    settings: Arc<StreamSettings>,
    signals: Signals,
    phase: Phase,
    /// The action that continues the last event. It is dropped if the configuration changes or the
    /// lease is lost, so it must be safe to start again from the phase alone.
    follow_up: Option<Action>,
    /// Set if the application's position must be checked before more records are pushed.
    needs_check: Option<CheckCause>,
    /// The ticket that had arrived before the current request was sent, and whether it still
    /// needs a check of its own.
    check_ticket: Option<FlushTicket>,
    is_ticket_open: bool,
    /// When the last push ended.
    pushed_at: Instant,
    claims: Claims,
    moves: PendingMoves,
    /// The imports into the stream, as of the last halt.
    origins: Vec<Origin>,
    /// Whether a fault of the shards was given time to end since the position last changed.
    has_deferred_halt: bool,
    size: PushSize,
    failures: Failures,
    omissions: OmissionTracker,
    progress: Progress,
    effects: Vec<Effect>,
}

/// The phase of a delivery. Leaving a phase drops what it holds. A pause suspends any phase.
enum Phase {
    /// Another pusher has the lease, and advances the position if both share a database.
    Standby,
    /// The application's position is unknown.
    Locating,
    /// The records after the application's position are read and pushed.
    Delivering {
        stored: Position,
        /// When `stored` last changed.
        moved_at: Instant,
        /// The records that were read, unless they were released. The read ends with its buffer.
        buffer: Option<ReadBuffer>,
        /// A rejected record that is read again in order to be parked.
        unparked: Option<Rejection>,
    },
    /// No records are pushed until a user intervenes.
    Halted {
        /// The position is unknown if the search for it has caused the halt.
        stored: Option<Position>,
        halt: Halt,
    },
}

impl Phase {
    /// Returns the phase in which delivery continues from `stored`.
    fn at(stored: Option<Position>, now: Instant) -> Self {
        stored.map_or(Self::Locating, |stored| Self::Delivering {
            stored,
            moved_at: now,
            buffer: None,
            unparked: None,
        })
    }
}

/// What has gone wrong since the application last made progress.
struct Failures {
    delays: RetryDelays,
    /// The last failed push other than a position check.
    push: Option<FailedPush>,
    /// Whether the application has failed the last request, which may have had no records.
    has_failed_request: bool,
    /// When the application started to fail, and whether it has done so for the [`FAILING_TIME`].
    failing_since: Option<Instant>,
    keeps_failing: bool,
    /// The part of that time for which an endpoint may have failed because of its next record.
    record_timer: FailureTimer,
    /// The rest of the [`RECOVERY_PUSHES`].
    recovery_pushes: u32,
    /// Whether a push has timed out, so that the next one needs a retry slot.
    has_timed_out: bool,
    /// The first offsets of the last two pushes of records without a response, if their connections
    /// broke.
    disconnected_at: [Option<Offset>; 2],
}

impl Failures {
    const NONE: Self = Self {
        delays: RetryDelays::new(),
        push: None,
        has_failed_request: false,
        failing_since: None,
        keeps_failing: false,
        record_timer: FailureTimer::new(),
        recovery_pushes: 0,
        has_timed_out: false,
        disconnected_at: [None; 2],
    };

    /// Stops the clock, unless the application is still failing.
    fn reset_if_recovered(&mut self) {
        let push = self.push.as_ref();
        if !self.has_failed_request && !push.is_some_and(|it| it.cause.is_application()) {
            self.failing_since = None;
            self.keeps_failing = false;
        }
    }
}

impl Delivery {
    pub(super) fn new(
        key: SubscribedStream,
        handler: HandlerProperties,
        inputs: &Inputs<'_>,
    ) -> Self {
        Self {
            key,
            handler,
            settings: Arc::clone(&inputs.settings),
            signals: inputs.signals,
            phase: Phase::Locating,
            follow_up: None,
            needs_check: Some(CheckCause::Event),
            check_ticket: None,
            is_ticket_open: false,
            pushed_at: inputs.now,
            claims: Claims::default(),
            moves: PendingMoves::default(),
            origins: Vec::new(),
            has_deferred_halt: false,
            size: PushSize::new(),
            failures: Failures::NONE,
            omissions: OmissionTracker::default(),
            progress: Progress::default(),
            effects: Vec::new(),
        }
    }

    /// Decides what the worker does next.
    pub(super) fn next_action(&mut self, inputs: &Inputs<'_>) -> Action {
        if inputs.is_read_outdated {
            self.drop_records();
        }
        let follow_up = self.follow_up.take().filter(|_| self.may_continue(inputs));
        self.adopt_settings(inputs);
        if self.settings.paused {
            return self.pause();
        }
        if !inputs.has_lease {
            return self.stand_by();
        }
        if inputs.mixes_connections {
            return self.halt_on_handler();
        }
        if self
            .halt()
            .is_some_and(|it| it.reason == HaltReason::MixedConnections)
        {
            self.end_halt(inputs);
        }
        if let Some(action) = follow_up {
            return action;
        }
        if self.claims.pending.is_some() {
            return Action::Verify;
        }
        if self.needs_retry_slot() && !inputs.has_retry_slot {
            return Action::Acquire(Slot::Retry);
        }
        self.handle_signals(inputs);
        let action = match self.phase {
            Phase::Standby | Phase::Locating => self.locate(),
            _ if self.needs_check.is_some() => self.check_position(),
            Phase::Delivering { stored, .. } => self.deliver(stored, inputs),
            Phase::Halted { stored, ref halt } if halt.needs_review => {
                self.review_halt(stored, halt.reason.clone())
            }
            Phase::Halted { .. } => Action::IDLE,
        };
        // Any push answers a ticket, so only an idle delivery checks. Tickets thus cannot starve records.
        if matches!(action, Action::Wait { .. }) && std::mem::take(&mut self.is_ticket_open) {
            self.needs_check = Some(CheckCause::Event);
            return self.check_position();
        }
        action
    }

    /// Takes the result of the last action. An action that was interrupted has none.
    pub(super) fn apply(&mut self, event: Event, inputs: &Inputs<'_>) {
        if self.may_continue(inputs) {
            // The Writer may have sent a later count of parked records.
            self.adopt_settings(inputs);
        }
        self.failures.reset_if_recovered();
        self.follow_up = match event {
            Event::Failed(RequestError {
                other_position: Some(other),
                ..
            }) => self.refuse_start(other, inputs),
            Event::Failed(error) => {
                self.failures.has_failed_request = error.is_application;
                Some(self.back_off(error.message, inputs))
            }
            Event::Fetched(purpose, stream, origins) => {
                self.origins = origins;
                self.handle_stream(purpose, stream, inputs)
            }
            Event::Resolved(found) => self.handle_resolved(found, inputs),
            Event::Verified(actual) => self.handle_verified(actual, inputs),
            Event::MarkerChecked { is_missing } => self.handle_marker(is_missing),
            Event::Gate(stream, gate) => self.handle_gate(stream, gate, inputs),
            Event::Reserved(push) => Some(Action::Acquire(Slot::Push(push))),
            Event::Acquired(Slot::Retry) => None,
            Event::Acquired(Slot::Push(push)) => Some(self.send(push, inputs)),
            Event::Acquired(Slot::Park { rejection, .. }) => self.park(rejection, inputs),
            Event::Pushed(push) => self.handle_push(push, inputs),
            Event::Parked(rejection, result) => self.handle_parked(rejection, result, inputs),
            Event::Archived(goal, result) => self.handle_archived(&goal, result, inputs),
            Event::Probed(probe) => self.handle_probe(probe, inputs),
            Event::Surveyed(halt, positions) => self.handle_survey(halt, &positions),
        };
        self.failures.reset_if_recovered();
        self.time_failure(inputs.now);
    }

    /// Measures for how long the application has been failing, if it has just failed again.
    fn time_failure(&mut self, now: Instant) {
        let failures = &mut self.failures;
        if let Some(Action::BackOff(wait)) = &mut self.follow_up
            && failures.has_failed_request
            && now >= *failures.failing_since.get_or_insert(now) + FAILING_TIME
            && !std::mem::replace(&mut failures.keeps_failing, true)
        {
            *wait = FAILOVER_WAIT.max(*wait);
            self.effects.push(Effect::ReportNow);
        }
    }

    /// Returns what the worker must log, count or announce since the last call.
    pub(super) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns when the next periodic check of the position is due, unless other work comes first.
    /// It is due even while reads fail, so that a lost database is always detected.
    pub(super) fn check_due_at(&self, timing: &Timing) -> Option<Instant> {
        let interval = match self.halt() {
            Some(_) => timing.halt_check,
            None if self.claims.is_last_unchecked => timing.idle_check / EARLY_CHECK_DIVISOR,
            None => timing.idle_check,
        };
        let is_busy = self.needs_check.is_some() || self.follow_up.is_some();
        (!is_busy).then(|| self.pushed_at + interval)
    }

    /// Returns from when the stream can be the sample that shows a change of the application's database.
    ///
    /// The samples of a broadcast grow with its Pods, whose handlers are mostly caches. So they are
    /// taken only if the handler `uses_tickets`, because `pyramid_replay` can then change its positions.
    pub(super) fn sample_due_at(&self, timing: &Timing, uses_tickets: bool) -> Option<Instant> {
        let is_delivering = matches!(self.phase, Phase::Delivering { .. });
        let is_sampled = self.handler.has_database && (uses_tickets || !self.settings.is_broadcast);
        (is_sampled && is_delivering && !self.settings.paused)
            .then(|| self.pushed_at + timing.sample_check)
    }

    /// Requests the periodic check, because it is this stream's turn.
    pub(super) fn request_check(&mut self) {
        self.needs_check.get_or_insert(CheckCause::Periodic);
    }

    /// Returns whether the next push follows a timeout.
    pub(super) fn needs_retry_slot(&self) -> bool {
        self.failures.has_timed_out
    }

    /// Returns whether records will be pushed soon, so that their reserved memory is kept.
    pub(super) fn needs_reservation(&self) -> bool {
        let is_active = matches!(self.progress.activity, Activity::Asking | Activity::Pushing);
        is_active && !self.settings.paused && matches!(self.phase, Phase::Delivering { .. })
    }

    /// Returns whether the delivery fails now or has only just recovered. Other shards do not wait
    /// for it then.
    pub(super) fn is_failing(&self) -> bool {
        let failures = &self.failures;
        failures.push.is_some() || failures.delays.failures() > 0 || failures.recovery_pushes > 0
    }

    pub(super) fn buffer(&self) -> Option<&ReadBuffer> {
        match &self.phase {
            Phase::Delivering { buffer, .. } => buffer.as_ref(),
            Phase::Standby | Phase::Locating | Phase::Halted { .. } => None,
        }
    }

    /// Returns the buffer for the records of the last [`Action::Read`], unless it was released.
    pub(super) fn buffer_mut(&mut self) -> Option<&mut ReadBuffer> {
        match &mut self.phase {
            Phase::Delivering { buffer, .. } => buffer.as_mut(),
            Phase::Standby | Phase::Locating | Phase::Halted { .. } => None,
        }
    }

    /// Drops the buffered records, which is safe at any time. They are read again when needed.
    pub(super) fn release_buffer(&mut self) {
        if let Phase::Delivering { buffer, .. } = &mut self.phase {
            *buffer = None;
        }
    }

    /// Drops every copy of the records that were read, and ends their read. One that has nothing
    /// and cannot reach the Writer continues, so that it keeps its backoff and its message.
    fn drop_records(&mut self) {
        self.follow_up.take_if(|it| it.has_records());
        let buffer = self.buffer();
        if !buffer.is_some_and(|it| it.is_empty() && it.interruption().is_some()) {
            self.release_buffer();
        }
    }

    /// Returns the position that the application last reported.
    fn stored(&self) -> Option<Position> {
        match self.phase {
            Phase::Standby | Phase::Locating => None,
            Phase::Delivering { stored, .. } => Some(stored),
            Phase::Halted { stored, .. } => stored,
        }
    }

    fn halt(&self) -> Option<&Halt> {
        match &self.phase {
            Phase::Halted { halt, .. } => Some(halt),
            Phase::Standby | Phase::Locating | Phase::Delivering { .. } => None,
        }
    }

    fn is_sharded(&self) -> bool {
        self.key.cursor.shard != Shard::WHOLE
    }

    /// Returns whether the last decision still holds. Otherwise its record may have been skipped,
    /// or may belong to another pusher.
    fn may_continue(&self, inputs: &Inputs<'_>) -> bool {
        inputs.has_lease && !inputs.settings.is_reconfigured(&self.settings)
    }

    fn adopt_settings(&mut self, inputs: &Inputs<'_>) {
        let latest = &inputs.settings;
        let before = std::mem::replace(&mut self.settings, Arc::clone(latest));
        if !latest.is_reconfigured(&before) {
            return;
        }
        // The application may have left the range of a new move, so its position is checked.
        if self.moves.update(&before.skips, &latest.skips) {
            self.needs_check = Some(CheckCause::Event);
        }
        if !inputs.has_lease {
            self.moves.clear();
        }
        // The next push finds the position, as it does after a lost response.
        self.claims.pending = None;
        // A rejection from before a retry must not halt the stream after it.
        self.take_unparked();
        if latest.archived_only != before.archived_only {
            self.release_buffer();
        }
        if latest.retry_token != before.retry_token {
            self.omissions.reset_count();
        }
        if let Some(halt) = self.halt()
            && latest.ends_halt(&before, &halt.reason)
        {
            self.end_halt(inputs);
        }
        self.request_review();
    }

    fn handle_signals(&mut self, inputs: &Inputs<'_>) {
        let before = std::mem::replace(&mut self.signals, inputs.signals);
        let has_reconnected = self.signals.disconnects != before.disconnects;
        if has_reconnected {
            // A new process may have another database.
            self.needs_check = Some(CheckCause::Event);
            self.take_unparked();
        }
        // A new process may accept what the old one rejected. And if the record is erased, the halt
        // must neither wait for it nor show its key.
        if (has_reconnected || self.signals.erasures != before.erasures)
            && let Some(HaltReason::Rejected { .. }) = self.halt().map(|halt| &halt.reason)
        {
            self.end_halt(inputs);
        }
        if self.signals.mismatches != before.mismatches {
            self.needs_check = Some(CheckCause::Event);
        }
        if self.check_ticket != self.settings.check_ticket {
            self.check_ticket = self.settings.check_ticket;
            self.is_ticket_open = self.check_ticket.is_some();
        }
        if self.signals.group_progress != before.group_progress {
            self.request_review();
        }
    }

    fn handle_stream(
        &mut self,
        purpose: Purpose,
        stream: StreamView,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        self.progress.stream_next = stream.next_offset;
        match purpose {
            Purpose::FirstPush => Some(self.first_push(stream)),
            Purpose::Gate => self.approach_gate(stream, inputs),
            Purpose::RefusedRead { halt, message } => {
                self.judge_refusal(halt, message, stream, inputs)
            }
            Purpose::Review(reason) => self.move_or_advise(reason, stream, inputs),
        }
    }

    fn pause(&mut self) -> Action {
        self.release_buffer();
        self.take_unparked();
        self.size = PushSize::new();
        self.suspend()
    }

    /// Keeps the push size, because the lease may return soon, with the application as slow as before.
    fn stand_by(&mut self) -> Action {
        // This report frees a revoked stream for its next holder.
        self.effects.push(Effect::ReportNow);
        self.phase = Phase::Standby;
        // The next holder may make them.
        self.moves.clear();
        self.progress.accepted = None;
        self.omissions.stand_by();
        self.suspend()
    }

    fn suspend(&mut self) -> Action {
        self.failures = Failures::NONE;
        self.claims = Claims::default();
        self.needs_check = Some(CheckCause::Event);
        self.progress.activity = Activity::Asking;
        Action::Suspend
    }

    fn back_off(&mut self, error: String, inputs: &Inputs<'_>) -> Action {
        let wait = self.failures.delays.after_failure(inputs.entropy);
        self.report_error(error, None);
        self.retry_after(wait, inputs)
    }

    fn retry_after(&mut self, wait: Duration, inputs: &Inputs<'_>) -> Action {
        if self.failures.delays.failures() > FAILURES_WITH_BUFFER_MAX
            || wait > WAIT_WITH_BUFFER_MAX
            || inputs.is_memory_contended
        {
            self.release_buffer();
        }
        Action::BackOff(wait)
    }
}
