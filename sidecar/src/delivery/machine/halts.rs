//! Halts a delivery, and gets past a halt by parking a record or moving the application.

use bytes::Bytes;
use pyramid_client::read;
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use pyramid_protocol::{Offset, Position, PositionToken};

use super::status::Activity;
use super::{Delivery, Phase};
use crate::application::OtherPosition;
use crate::application::negotiation::{PushSummary, StreamView};
use crate::delivery::action::{
    Action, Effect, Inputs, Probe, Purpose, Push, Rejection, RejectionCause, Slot,
};
use crate::delivery::archive::{ARCHIVE_IS_LATE, ArchiveGoal, ArchiveOutcome};
use crate::delivery::halt::{
    Halt, HaltReason, HaltedShards, RefusalAction, check_against_leader, classify_refused_read,
};
use crate::delivery::moves::{self, OUTDATED_MOVE};
use crate::delivery::parking::{NotParked, RejectedRecord, is_permanent};
use crate::delivery::position_checks::CheckCause;
use crate::read::buffer::{PushContent, ReadBuffer};
use crate::status::{FailedPush, RetryCause};

impl Delivery {
    /// Halts the delivery, or replaces its halt.
    pub(super) fn enter_halt(&mut self, halt: Halt) {
        // After a rename into a copy, the review moves the position, so no command is needed.
        let name = self.key.cursor.stream.as_str();
        let place = self.stored().zip(halt.context.stream);
        let ends_by_itself = matches!(halt.reason, HaltReason::StreamRecreated { .. })
            && place.is_some_and(|(stored, stream)| {
                moves::target_after_rename(stored, name, stream, &self.origins).is_some()
            });
        if !ends_by_itself && self.halt().is_none_or(|it| it.reason != halt.reason) {
            // The shards of a stream halt together, except on a record.
            let is_shared =
                self.is_sharded() && !matches!(halt.reason, HaltReason::Rejected { .. });
            self.effects.push(Effect::Halted { is_shared });
        }
        self.failures.push = None;
        self.failures.has_timed_out = false;
        self.progress.activity = Activity::Asking;
        let stored = self.stored();
        self.phase = Phase::Halted { stored, halt };
    }

    /// Halts because the application has refused its first push. Each periodic check sends it again.
    pub(super) fn refuse_start(
        &mut self,
        other: OtherPosition,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        if self.stored().is_some() {
            self.forget_position();
        }
        self.needs_check = None;
        self.pushed_at = inputs.now;
        self.failures.has_failed_request = false;
        self.enter_halt(Halt::reviewed(HaltReason::AmbiguousStart(other)));
        None
    }

    /// Halts without sending anything more. The position is checked when the halt ends.
    pub(super) fn halt_on_handler(&mut self) -> Action {
        self.claims.pending = None;
        self.needs_check = Some(CheckCause::Event);
        self.enter_halt(Halt::reviewed(HaltReason::MixedConnections));
        Action::IDLE
    }

    /// Ends the halt, if there is one.
    pub(super) fn end_halt(&mut self, inputs: &Inputs<'_>) {
        if let Phase::Halted { stored, .. } = self.phase {
            self.phase = Phase::at(stored, inputs.now);
        }
    }

    /// Notes that the halt, if there is one, may have ended or may need other advice.
    pub(super) fn request_review(&mut self) {
        if let Phase::Halted { halt, .. } = &mut self.phase {
            halt.needs_review = true;
        }
    }

    pub(super) fn take_unparked(&mut self) -> Option<Rejection> {
        match &mut self.phase {
            Phase::Delivering { unparked, .. } => unparked.take(),
            Phase::Standby | Phase::Locating | Phase::Halted { .. } => None,
        }
    }

    /// Parks a rejected record, or halts on it.
    pub(super) fn park(&mut self, rejection: Rejection, inputs: &Inputs<'_>) -> Option<Action> {
        if !self.may_continue(inputs) {
            return None;
        }
        let is_manual = rejection.cause == RejectionCause::Skip;
        let Some(target) = &self.settings.parking else {
            let not_parked = is_manual.then_some(NotParked::NoTarget);
            return self.give_up_parking(rejection, not_parked, inputs);
        };
        if let Phase::Delivering {
            buffer: None,
            unparked,
            ..
        } = &mut self.phase
        {
            *unparked = Some(rejection);
            return None;
        }
        let Some(record) = self.buffer()?.first_record() else {
            self.release_buffer();
            return Some(self.back_off("failed to decode the rejected record".to_owned(), inputs));
        };
        let rejected = RejectedRecord {
            key: &self.key,
            at: Position {
                epoch: rejection.named_epoch,
                ..rejection.at
            },
            record,
            reason: &rejection.reason,
        };
        let in_a_row = if is_manual {
            0
        } else {
            self.omissions.parked_in_a_row()
        };
        match target.request(rejected, in_a_row) {
            Ok(request) => Some(Action::Park(rejection, request)),
            Err(not_parked) => self.give_up_parking(rejection, Some(not_parked), inputs),
        }
    }

    pub(super) fn handle_parked(
        &mut self,
        rejection: Rejection,
        result: Result<pb::Appended, Refusal>,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        let target = self.settings.parking.as_ref()?.stream.clone();
        match result {
            Ok(appended) => {
                let Rejection { at, reason, .. } = rejection;
                let copy = ArchiveGoal::after(target.clone(), &appended);
                self.omissions.record_copy(at, copy);
                self.report_parked(appended.append_time_ms);
                self.effects.push(Effect::Parked { at, target, reason });
                None
            }
            Err(refusal) if is_permanent(&refusal) => {
                let not_parked = NotParked::Refused(refusal.message);
                self.give_up_parking(rejection, Some(not_parked), inputs)
            }
            // The record is pushed again, and parked if it is rejected again.
            Err(refusal) => {
                let error = format!(
                    "failed to park it in {target}, retrying: {}",
                    refusal.message
                );
                Some(self.retry_parking(rejection.at.offset, &error, inputs))
            }
        }
    }

    /// Ends a wait for the archive. The result is remembered only if the wait was for a parked
    /// copy, because the other steps start again with a new view of the stream.
    pub(super) fn handle_archived(
        &mut self,
        goal: &ArchiveGoal,
        result: Result<ArchiveOutcome, String>,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        let copy = self.omissions.unarchived_copy();
        let Some((offset, _)) = copy.filter(|(_, copy)| *copy == goal) else {
            return result.err().map(|error| self.back_off(error, inputs));
        };
        match result {
            Ok(outcome) => {
                self.omissions.settle_copy(outcome);
                None
            }
            Err(error) => {
                let error = format!("its copy in {} is not archived: {error}", goal.stream);
                Some(self.retry_parking(offset, &error, inputs))
            }
        }
    }

    fn retry_parking(&mut self, offset: Offset, error: &str, inputs: &Inputs<'_>) -> Action {
        let error = format!("record at offset {offset}: {error}");
        self.failures.push = Some(FailedPush {
            first_offset: offset,
            cause: RetryCause::Parking,
            error: error.clone(),
            record_fails: false,
        });
        self.back_off(error, inputs)
    }

    /// Halts on a record that is not parked, or retries it if it has only kept failing.
    fn give_up_parking(
        &mut self,
        rejection: Rejection,
        not_parked: Option<NotParked>,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        if let (RejectionCause::Timer, Some(why)) = (rejection.cause, &not_parked) {
            let error = format!(
                "the record is not parked, because {why}; {}",
                rejection.reason
            );
            return Some(self.retry_parking(rejection.at.offset, &error, inputs));
        }
        let record = self.buffer().and_then(ReadBuffer::first_record);
        // A slice would keep the whole batch in memory.
        let key = record.map(|record| Bytes::copy_from_slice(&record.key));
        self.enter_halt(Halt::new(HaltReason::Rejected {
            offset: rejection.at.offset,
            key: key.unwrap_or_default(),
            reason: rejection.reason,
            not_parked,
        }));
        None
    }

    /// Handles the error that has ended a read at the application's position.
    pub(super) fn handle_read_error(
        &mut self,
        stored: Position,
        error: read::Error,
        inputs: &Inputs<'_>,
    ) -> Action {
        self.release_buffer();
        let refusal = match error {
            read::Error::Refused(refusal) => *refusal,
            read::Error::NoAnswer { last } => return self.back_off(last, inputs),
        };
        let halt = match classify_refused_read(stored, &refusal) {
            // Even a certain halt needs the leader's view, for the command in its message.
            RefusalAction::Halt(halt) => Some(halt),
            RefusalAction::QueryLeader => None,
            RefusalAction::Retry => return self.back_off(refusal.message, inputs),
        };
        let message = refusal.message;
        Action::Fetch(Purpose::RefusedRead { halt, message })
    }

    pub(super) fn judge_refusal(
        &mut self,
        halt: Option<HaltReason>,
        message: String,
        stream: StreamView,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        let stored = self.stored()?;
        if self.handler.follows_recoveries
            && stored.stream_id == stream.stream_id
            && stored.epoch != stream.epoch
        {
            // A recovery has moved the stored position to the new epoch, so `stored` is outdated.
            self.forget_position();
            let error = "the Writer was recovered, querying the position again";
            return Some(self.back_off(error.to_owned(), inputs));
        }
        // The read was refused because of an unknown epoch. If the leader has that epoch, the
        // refusal came from a replaced Writer, and is no reason to halt.
        let unknown_epoch = HaltReason::EpochChanged { stored, safe: None };
        let halt = halt.filter(|it| *it != unknown_epoch || stored.epoch != stream.epoch);
        match halt.or(check_against_leader(stored, stream)) {
            Some(reason) => self.halt_in(stream, Halt::new(reason)),
            None => Some(self.back_off(message, inputs)),
        }
    }

    /// Halts because of a position that the stream lacks. A shard first finds the other shards that
    /// the same move would cover.
    pub(super) fn halt_in(&mut self, stream: StreamView, mut halt: Halt) -> Option<Action> {
        self.release_buffer();
        halt.context.stream = Some(stream);
        if self.is_sharded() {
            Some(Action::Survey(halt, stream))
        } else {
            self.handle_survey(halt, &[])
        }
    }

    pub(super) fn handle_survey(
        &mut self,
        mut halt: Halt,
        positions: &[Position],
    ) -> Option<Action> {
        halt.context.shards = HaltedShards::find(&halt.reason, halt.context.stream?, positions);
        // The stream has no record at the application's position, and a shard has passed none.
        self.progress.accepted = self.stored();
        self.progress.unaccepted_time_ms = 0;
        self.enter_halt(halt);
        None
    }

    /// Finds out whether a halt has ended, or can be ended.
    pub(super) fn review_halt(&self, stored: Option<Position>, reason: HaltReason) -> Action {
        let Some(stored) = stored else {
            return Action::Resolve;
        };
        match reason {
            // The shard has only records of other shards before the rejected one. It stores a
            // position after them, so that retention may remove them.
            HaltReason::Rejected { offset, .. } if stored.offset < offset => {
                self.store(Position { offset, ..stored })
            }
            HaltReason::Rejected { .. }
            | HaltReason::AmbiguousStart(_)
            | HaltReason::MixedConnections => Action::IDLE,
            HaltReason::OtherShardPastLoss { .. } | HaltReason::Shards(_) => {
                Action::Fetch(Purpose::Gate)
            }
            // The objects may have been restored, or the loss may reach further than was known.
            HaltReason::RecordsLost { .. } => Action::Probe(stored),
            // Another recovery may have lowered the safe offset, to which the advised move leads.
            // An unknown epoch may be known to the Writer that responds now.
            HaltReason::EpochChanged { .. } => Action::Probe(stored),
            HaltReason::StreamRecreated { .. }
            | HaltReason::Trimmed { .. }
            | HaltReason::AheadOfStream { .. } => Action::Fetch(Purpose::Review(reason)),
        }
    }

    pub(super) fn handle_probe(&mut self, probe: Probe, inputs: &Inputs<'_>) -> Option<Action> {
        let known = self.halt()?.reason.clone();
        let verdict = match probe {
            Probe::Readable => RefusalAction::Retry,
            Probe::Refused(refusal) => classify_refused_read(self.stored()?, &refusal),
            Probe::TimedOut => return Some(Action::Fetch(Purpose::Review(known))),
        };
        let reason = match verdict {
            RefusalAction::Halt(reason) => reason,
            // The probe may have reached a replaced Writer, which still has the lost records. The
            // application may have undone their effects by now, so the halt stays.
            _ if matches!(known, HaltReason::EpochChanged { safe: Some(_), .. }) => known,
            RefusalAction::QueryLeader | RefusalAction::Retry => {
                self.end_halt(inputs);
                return None;
            }
        };
        Some(Action::Fetch(Purpose::Review(reason)))
    }

    /// Makes the move that an administrator has recorded for this halt. Without one, it updates the
    /// suggested move, because retention keeps advancing the start of the stream.
    pub(super) fn move_or_advise(
        &mut self,
        reason: HaltReason,
        stream: StreamView,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        if reason.is_undone(stream) {
            self.end_halt(inputs);
            return None;
        }
        let stored = self.stored()?;
        let reason = match check_against_leader(stored, stream) {
            Some(recreated @ HaltReason::StreamRecreated { .. }) => recreated,
            Some(_) | None => reason,
        };
        let to = match self.choose_move(stored, stream) {
            Ok(to) => to,
            Err(obstacle) => {
                let mut halt = Halt::reviewed(reason);
                halt.context.failed_move = obstacle;
                return self.halt_in(stream, halt);
            }
        };
        let mut halt = Halt::new(reason);
        halt.context.stream = Some(stream);
        halt.context.failed_move = self.failures.push.as_ref().map(|it| it.error.clone());
        let base = Some(stored);
        self.phase = Phase::Halted { stored: base, halt };
        let content = PushContent::omit(pb::OmissionCause::Moved, stored, to);
        Some(Action::Acquire(Slot::Push(Push { base, content })))
    }

    /// Returns where the application continues, or else why a stored move is not made. Each review tries
    /// again.
    fn choose_move(
        &self,
        stored: Position,
        stream: StreamView,
    ) -> Result<Position, Option<String>> {
        let all = self.settings.skips.moves();
        // No backup is ever restored under a position in the Writer.
        let pending = if self.handler.has_database {
            self.moves.as_slice()
        } else {
            all
        };
        let to = match moves::find(pending, stored) {
            Some(found) => moves::target(found, stored, stream, &self.origins),
            None => {
                let name = self.key.cursor.stream.as_str();
                match moves::target_after_rename(stored, name, stream, &self.origins) {
                    Some(to) => Ok(to),
                    None if moves::find(all, stored).is_some() => Err(OUTDATED_MOVE),
                    None => return Err(None),
                }
            }
        };
        let to = to.map_err(|obstacle| Some(obstacle.to_owned()))?;
        if !stream.contains(to) {
            return Err(Some(format!(
                "the stream does not contain {}",
                PositionToken(to)
            )));
        }
        if self.settings.awaits_archive(stream, to.offset) {
            return Err(Some(ARCHIVE_IS_LATE.to_owned()));
        }
        Ok(to)
    }

    /// Ends the halt if the push was a recorded move. A shard that is halted on a record only moves
    /// up to that record.
    pub(super) fn finish_move(&mut self, pushed: &PushSummary, to: Position, inputs: &Inputs<'_>) {
        if let Some((halt, from)) = self.halt().zip(pushed.base)
            && pushed.is_move
            && !matches!(halt.reason, HaltReason::Rejected { .. })
        {
            self.end_halt(inputs);
            self.moves.finish(from);
            self.effects.push(Effect::ForgetOtherShards);
            self.effects.push(Effect::Moved { from, to });
        }
    }
}
