//! Finds, checks and follows the application's position, and takes shards into a new epoch.

use std::time::Duration;

use pyramid_protocol::{Offset, Position};

use super::{Delivery, Phase};
use crate::application::negotiation::StreamView;
use crate::delivery::action::{Action, Effect, Inputs, Purpose, Push, Slot};
use crate::delivery::archive::ArchiveGoal;
use crate::delivery::halt::{Halt, HaltReason};
use crate::delivery::parking::Omission;
use crate::delivery::position_checks::CheckCause;
use crate::delivery::resolver::ShardFault;
use crate::delivery::shard_group::Gate;
use crate::read::buffer::{PushContent, ReadBuffer};

/// After a raise of the shards, another pusher can split a position before this one has the new
/// assignment. The assignment ends this wait.
const RAISE_WAIT: Duration = Duration::from_secs(10);
/// Some frameworks commit a split only after they have responded.
const LATE_COMMIT_WAIT: Duration = Duration::from_secs(2);

impl Delivery {
    pub(super) fn locate(&mut self) -> Action {
        self.phase = Phase::Locating;
        self.report_asking();
        if self.is_sharded() && !self.settings.archived_only {
            Action::Resolve
        } else {
            Action::Fetch(Purpose::FirstPush)
        }
    }

    /// Queries the position, once there is a start to propose in case the application has none.
    pub(super) fn first_push(&self, stream: StreamView) -> Action {
        let start = self.settings.start_in(stream);
        let waits = self.settings.start_awaits_archive(stream, start);
        match self.await_archive(stream, start.offset).filter(|_| waits) {
            Some(wait) => wait,
            None if self.is_sharded() => Action::Resolve,
            None => self.store(start),
        }
    }

    /// Returns the wait that must precede storing `offset` in the stream's current epoch, if any.
    fn await_archive(&self, stream: StreamView, offset: Offset) -> Option<Action> {
        let position = Position {
            stream_id: stream.stream_id,
            epoch: stream.epoch,
            offset,
        };
        self.settings.awaits_archive(stream, offset).then(|| {
            Action::AwaitArchive(ArchiveGoal {
                stream: self.key.cursor.stream.to_string(),
                position: position.into(),
            })
        })
    }

    /// Lets the application replace its position with `next`, in a push without records.
    pub(super) fn store(&self, next: Position) -> Action {
        let base = self.stored();
        let content = PushContent::empty(next);
        Action::Acquire(Slot::Push(Push { base, content }))
    }

    pub(super) fn handle_resolved(
        &mut self,
        found: Result<Position, ShardFault>,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        self.needs_check = None;
        self.failures.has_failed_request = false;
        self.pushed_at = inputs.now;
        match found {
            Ok(position) => {
                // One call in the database ends this halt for all streams and shards.
                let reason = self.halt().map(|it| &it.reason);
                if matches!(reason, Some(HaltReason::AmbiguousStart(_))) {
                    self.check_all();
                }
                self.end_halt(inputs);
                self.report_asking();
                self.track_omissions(position);
                self.resume_at(position, inputs);
                None
            }
            Err(fault) => self.halt_on_shards(Halt::reviewed(HaltReason::Shards(fault))),
        }
    }

    /// Halts because of the application's shards. While their number is being raised, some faults
    /// appear for a moment, so those must be found twice.
    pub(super) fn halt_on_shards(&mut self, halt: Halt) -> Option<Action> {
        let is_fault = |fault| halt.reason == HaltReason::Shards(fault);
        let wait = if matches!(halt.reason, HaltReason::Shards(ShardFault::TooFew(_))) {
            Some(RAISE_WAIT)
        } else {
            is_fault(ShardFault::IgnoresPositions).then_some(LATE_COMMIT_WAIT)
        };
        if let Some(wait) = wait
            && !std::mem::replace(&mut self.has_deferred_halt, true)
        {
            self.phase = Phase::Locating;
            self.report_asking();
            return Some(Action::BackOff(wait));
        }
        self.enter_halt(halt);
        None
    }

    /// Checks that the application is still at its position. In a periodic check, the first shard
    /// also checks the split marker of the whole stream.
    pub(super) fn check_position(&mut self) -> Action {
        self.report_asking();
        let is_first = self.is_sharded() && self.key.cursor.shard.index() == 0;
        let checks_marker = is_first && self.needs_check == Some(CheckCause::Periodic);
        match self.stored() {
            None => Action::Resolve,
            Some(_) if checks_marker => Action::CheckMarker,
            Some(stored) => self.confirm(stored),
        }
    }

    /// Without the marker, the next search halts, or starts again if all positions are gone.
    pub(super) fn handle_marker(&mut self, is_missing: bool) -> Option<Action> {
        if !is_missing {
            return Some(self.confirm(self.stored()?));
        }
        self.effects.push(Effect::Mismatch(None));
        self.check_all();
        self.failures.push = None;
        self.forget_position();
        None
    }

    /// Pushes `stored` again. That also introduces a new epoch, once a read has confirmed it at this
    /// offset. Shards leave that to the gate.
    fn confirm(&self, stored: Position) -> Action {
        let buffer = self.buffer().filter(|_| !self.is_sharded());
        self.store(buffer.map_or(stored, ReadBuffer::position))
    }

    /// Makes the other streams check their positions.
    pub(super) fn check_all(&mut self) {
        self.effects.push(Effect::CheckAll);
        self.signals.mismatches += 1;
    }

    pub(super) fn forget_position(&mut self) {
        self.phase = Phase::Locating;
        self.progress.accepted = None;
        self.effects.push(Effect::ForgetOtherShards);
    }

    /// Continues at a position that the application has reported.
    pub(super) fn resume_at(&mut self, position: Position, inputs: &Inputs<'_>) {
        let has_moved = self.stored() != Some(position);
        self.has_deferred_halt &= !has_moved;
        self.moves.keep_at(position);
        match &mut self.phase {
            // The read may have entered a new epoch while the position has stayed. The buffer must
            // then stay as it is.
            _ if !has_moved => {}
            Phase::Standby | Phase::Locating => self.phase = Phase::at(Some(position), inputs.now),
            Phase::Halted { stored, .. } => *stored = Some(position),
            Phase::Delivering {
                stored,
                moved_at,
                buffer,
                ..
            } => {
                *stored = position;
                *moved_at = inputs.now;
                match buffer.as_mut().map(|buffer| buffer.advance(position)) {
                    Some(Ok(true)) | None => {}
                    Some(Ok(false)) => *buffer = None,
                    Some(Err(error)) => {
                        *buffer = None;
                        self.effects
                            .push(Effect::BufferCorrupted(error.to_string()));
                    }
                }
            }
        }
        self.answer_ticket();
        self.report_position(position, has_moved);
        self.report_caught_up(position, inputs);
    }

    /// Reports that the position is newer than the ticket, for which `pyramid sub wait` is waiting.
    fn answer_ticket(&mut self) {
        self.is_ticket_open = false;
        if self.progress.checked_ticket != self.check_ticket {
            self.progress.checked_ticket = self.check_ticket;
            self.effects.push(Effect::ReportNow);
        }
    }

    /// Handles a position that the application reported without accepting records.
    pub(super) fn track_omissions(&mut self, position: Position) {
        let mut reported = self.settings.parked;
        if let Some(run) = reported.as_mut().filter(|_| self.is_sharded()) {
            // A shard reports a later position than the one that it has stored.
            run.up_to.offset = run.up_to.offset.min(position.offset);
        }
        let Some(omission) = self.omissions.observe(position, reported) else {
            return;
        };
        self.size.record_omission();
        if let Omission::Skipped { records, .. } = omission {
            self.effects.push(Effect::Skipped {
                records,
                before: position,
            });
        }
    }

    /// Returns whether the shard must pass the epoch gate before it pushes what it has read.
    pub(super) fn is_at_gate(&self, stored: Position, inputs: &Inputs<'_>) -> bool {
        let Some(buffer) = self.buffer().filter(|_| self.is_sharded()) else {
            return false;
        };
        let scanned = buffer.scanned();
        // Until the Writer has responded, the buffer does not know the current epoch.
        let has_started = scanned != stored || buffer.end_of_stream(inputs.now).is_some();
        let is_open =
            scanned.epoch == 0 || inputs.open_gate == Some((scanned.stream_id, scanned.epoch));
        has_started && (stored.epoch != scanned.epoch || !is_open)
    }

    /// Passes the gate, unless the leader is no longer in the epoch that was read.
    pub(super) fn approach_gate(
        &mut self,
        stream: StreamView,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        let read_epoch = self.buffer().map_or(stream.epoch, |it| it.scanned().epoch);
        if (stream.stream_id, stream.epoch) == (self.stored()?.stream_id, read_epoch) {
            // The gate moves the positions to the new epoch, but not to later offsets. So only the
            // start of that epoch must be archived.
            let wait = self.await_archive(stream, Offset::START);
            return wait.or(Some(Action::PassGate(stream)));
        }
        self.release_buffer();
        self.end_halt(inputs);
        let error = "the stream's id or epoch has changed, reading again";
        Some(self.back_off(error.to_owned(), inputs))
    }

    pub(super) fn handle_gate(
        &mut self,
        stream: StreamView,
        gate: Gate,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        self.failures.has_failed_request = false;
        let stored = self.stored()?;
        match gate {
            // The gate has changed the position.
            Gate::Open if stored.epoch != stream.epoch => self.phase = Phase::Locating,
            Gate::Open => self.end_halt(inputs),
            Gate::Fault(fault) => {
                return self.halt_on_shards(Halt::reviewed(HaltReason::Shards(fault)));
            }
            Gate::Changed => return self.wait_after_correction(inputs),
            Gate::Closed { past, safe } => {
                let halt =
                    if past.epoch == stored.epoch && safe.is_none_or(|safe| stored.offset > safe) {
                        Halt::new(HaltReason::EpochChanged { stored, safe })
                    } else {
                        Halt::reviewed(HaltReason::OtherShardPastLoss { past, safe })
                    };
                return self.halt_in(stream, halt);
            }
        }
        None
    }

    /// Backs off if the position keeps changing unexpectedly.
    pub(super) fn wait_after_correction(&mut self, inputs: &Inputs<'_>) -> Option<Action> {
        let wait = self.failures.delays.after_resume(inputs.entropy);
        (!wait.is_zero()).then_some(Action::BackOff(wait))
    }
}
