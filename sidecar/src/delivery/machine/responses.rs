//! Acts on the result of a push.

use std::time::Duration;

use pyramid_protocol::{Position, ShardCount};

use super::{Delivery, RECOVERY_PUSHES};
use crate::application::negotiation::{
    PushAction, PushOutcome, PushSummary, has_advanced, next_step, records_before, truncate_reason,
};
use crate::application::{self, PushFailure};
use crate::delivery::action::{Action, Effect, FinishedPush, Inputs, Rejection, RejectionCause};
use crate::delivery::claims::Claim;
use crate::delivery::halt::{Halt, HaltReason};
use crate::delivery::parking::time_until_parking;
use crate::delivery::position_checks::{CheckCause, must_check_all};
use crate::delivery::resolver::ShardFault;
use crate::delivery::shard_group::RequestError;
use crate::status::{FailedPush, RetryCause};

const ACCEPTED_NOTHING: &str = "the application accepted none of the records; it should return \
                                NotReady if it cannot process them now";

const NOT_STORED: &str = "the application accepted the push, but did not store its position; it \
                          must respond only after a successful commit, and must not continue after \
                          a rollback or a database error";

impl Delivery {
    pub(super) fn handle_push(
        &mut self,
        push: FinishedPush,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        let pushed = &push.summary;
        self.pushed_at = inputs.now;
        let result = match push.result {
            Ok(result) => result,
            Err(oversized) => {
                // The application works, so the smaller push needs no backoff.
                self.size.record_oversized(oversized.records_max);
                return None;
            }
        };
        // A position check says nothing about the records that timed out.
        if pushed.records() > 0 || self.failures.push.is_none() {
            self.failures.has_timed_out = false;
        }
        let step = match result {
            Ok(response) => next_step(pushed, response.result),
            Err(error) => return self.handle_error(pushed, &error, push.took, inputs),
        };
        self.effects.push(Effect::Responded {
            outcome: step
                .as_ref()
                .map_or(PushOutcome::Invalid, PushAction::outcome),
            records: pushed.records(),
            took: push.took,
        });
        match step {
            Ok(step) => self.handle_response(pushed, step, push.took, inputs),
            Err(violation) => {
                let error = violation.to_string();
                self.effects.push(Effect::Violation(violation));
                Some(self.retry_smaller(pushed, RetryCause::Invalid, &error, inputs))
            }
        }
    }

    fn handle_response(
        &mut self,
        pushed: &PushSummary,
        step: PushAction,
        took: Duration,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        let check = self.needs_check.take();
        self.claims.is_last_unchecked = false;
        self.failures.has_failed_request = false;
        match step {
            PushAction::Accepted(position) => {
                if self.handler.has_database {
                    if self.claims.needs_verification(pushed, position) {
                        let pushed = pushed.clone();
                        self.claims.pending = Some(Claim {
                            pushed,
                            position,
                            took,
                        });
                        return None;
                    }
                    self.claims.is_last_unchecked = pushed.records() > 0;
                }
                self.handle_accepted(pushed, position, took, inputs);
                None
            }
            PushAction::Resume(position) => {
                self.finish_move(pushed, position, inputs);
                self.handle_mismatch(pushed, check, Some(position), inputs)
            }
            PushAction::StartOver => self.handle_mismatch(pushed, check, None, inputs),
            PushAction::AcceptedNothing => {
                Some(self.retry_smaller(pushed, RetryCause::Invalid, ACCEPTED_NOTHING, inputs))
            }
            PushAction::Wait(advised) => {
                // The response has no position.
                self.is_ticket_open = self.progress.checked_ticket != self.check_ticket;
                // `NotReady` is unrelated to the records, so the push size stays the same.
                self.record_failure(pushed, RetryCause::NotReady, "the application is not ready");
                let delays = &mut self.failures.delays;
                let wait = delays.after_not_ready(advised, inputs.entropy);
                Some(self.retry_after(wait, inputs))
            }
            PushAction::PushBefore(rejected) => {
                self.size.record_rejection(pushed.records(), rejected);
                None
            }
            PushAction::Rejected { offset, reason } => {
                let at = Position {
                    offset,
                    ..pushed.next
                };
                Some(self.reserve_parking(Rejection::new(at, RejectionCause::Response, reason)))
            }
        }
    }

    /// Settles the pending claim with the position that the application really has.
    pub(super) fn handle_verified(
        &mut self,
        actual: Result<Option<Position>, RequestError>,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        let claim = self.claims.pending.take()?;
        let pushed = &claim.pushed;
        let actual = match actual {
            Ok(actual) => actual,
            Err(error) => {
                self.record_failure(pushed, RetryCause::Invalid, &error.message);
                // Another push could apply the records twice, if the handler has no position at all.
                self.claims.pending = Some(claim);
                let wait = self.failures.delays.after_failure(inputs.entropy);
                return Some(self.retry_after(wait, inputs));
            }
        };
        self.failures.has_failed_request = false;
        if actual == Some(claim.position) {
            self.claims
                .record_proof(claim.position, pushed.records() > 0);
            self.handle_accepted(pushed, claim.position, claim.took, inputs);
            return None;
        }
        if actual != pushed.base {
            return self.handle_mismatch(pushed, None, actual, inputs);
        }
        // The application has not stored what it has claimed. The first time, its commit may only
        // be late, and the next push waits for it.
        let is_repeated = self.claims.record_regression(claim.position, actual);
        is_repeated.then(|| self.retry_smaller(pushed, RetryCause::NotStored, NOT_STORED, inputs))
    }

    fn handle_accepted(
        &mut self,
        pushed: &PushSummary,
        position: Position,
        took: Duration,
        inputs: &Inputs<'_>,
    ) {
        self.finish_move(pushed, position, inputs);
        if pushed.base.is_none() {
            let reason = self.settings.start_reason();
            self.effects.push(Effect::Started {
                at: position,
                reason,
            });
        }
        let records = records_before(&pushed.runs, position.offset);
        if records > 0 {
            self.effects.push(Effect::RecordsAccepted);
            // The timeout applies to each request.
            let requests = u32::try_from(records)
                .ok()
                .filter(|_| self.handler.has_request_per_record);
            let took = took / requests.unwrap_or(1);
            self.size
                .record_accepted(records, took, self.settings.push_timeout);
            self.omissions.reset();
            self.failures.recovery_pushes = self.failures.recovery_pushes.saturating_sub(1);
        } else {
            self.track_omissions(position);
        }
        if records > 0 || pushed.is_move {
            self.failures.push = None;
        }
        // A successful position check does not mean that the failed records would succeed.
        if self.failures.push.is_none() {
            self.failures.delays.reset();
        }
        self.resume_at(position, inputs);
        self.request_review();
    }

    /// Continues at the position that the application has instead of the push's base.
    fn handle_mismatch(
        &mut self,
        pushed: &PushSummary,
        check: Option<CheckCause>,
        actual: Option<Position>,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        let base = pushed.base;
        // Another stream may have noticed the same restore during this push.
        let is_known = inputs.signals.mismatches != self.signals.mismatches;
        if !is_known && base.is_some_and(|base| must_check_all(check, base, actual)) {
            self.check_all();
        }
        self.end_halt(inputs);
        self.failures.push = None;
        if let Some(count) = actual.and_then(ShardCount::of_split_marker) {
            self.forget_position();
            let halt = Halt::new(HaltReason::Shards(ShardFault::TooFew(count)));
            let wait = (!self.is_sharded()).then(|| self.halt_on_shards(halt));
            return wait
                .flatten()
                .or_else(|| self.wait_after_correction(inputs));
        }
        self.record_mismatch(pushed, actual);
        // After a restore, the split markers may no longer lead to a shard's position.
        let is_usable = |actual: &Position| {
            !self.is_sharded() || base.is_some_and(|base| has_advanced(base, *actual))
        };
        match actual.filter(is_usable) {
            Some(position) => {
                self.track_omissions(position);
                self.resume_at(position, inputs);
            }
            None => self.forget_position(),
        }
        self.wait_after_correction(inputs)
    }

    /// Reports an unexpected position, and what it says about the application's claims.
    fn record_mismatch(&mut self, pushed: &PushSummary, actual: Option<Position>) {
        let mut effect = Effect::Mismatch(actual);
        match (pushed.base.filter(|_| self.handler.has_database), actual) {
            (None, _) => {}
            (Some(base), Some(actual)) if has_advanced(base, actual) => {
                if self.claims.has_regression() {
                    // The commit was only late, so the next push needs no backoff.
                    self.failures.delays.reset();
                }
                let has_records = records_before(&pushed.runs, actual.offset) > 0;
                self.claims.record_proof(actual, has_records);
            }
            (Some(from), actual) => {
                self.claims.record_regression(from, actual);
                effect = actual.map_or(effect, |to| Effect::WentBack { from, to });
            }
        }
        self.effects.push(effect);
    }

    /// Handles a push that has ended with an error instead of a response.
    fn handle_error(
        &mut self,
        pushed: &PushSummary,
        error: &application::Error,
        took: Duration,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        let blames_record = matches!(error, application::Error::RecordFailed { .. });
        if !blames_record {
            self.failures.record_timer.pause();
        }
        if *error == application::Error::PositionsLost {
            self.forget_position();
            self.enter_halt(Halt::reviewed(HaltReason::Shards(
                ShardFault::PositionsLost,
            )));
            return None;
        }
        if let application::Error::AmbiguousStart(other) = error {
            return self.refuse_start(other.clone(), inputs);
        }
        if let application::Error::Writer(message) = error {
            // Only a new read finds out whether the stream has changed.
            self.release_buffer();
            self.progress.push_records = 0;
            self.record_failure(pushed, RetryCause::Writer, message);
            let wait = self.failures.delays.after_failure(inputs.entropy);
            return Some(Action::BackOff(wait));
        }
        let first_only;
        let mut pushed = pushed;
        if self.handler.has_request_per_record {
            // The first request has failed, so the later records were never sent.
            first_only = pushed.first_only();
            pushed = &first_only;
            self.progress.push_records = pushed.records();
        }
        if blames_record {
            return self.handle_record_failure(pushed, error, inputs);
        }
        let application::Error::NotReady { retry_after, .. } = error else {
            let retry = self.handle_failure(pushed, error, inputs);
            if let application::Error::Failed { advice, .. } = error
                && let Some(failed) = &mut self.failures.push
            {
                // The status must not advise skipping a record that the endpoint has never read.
                failed.record_fails &= *advice != application::SEND_TOKEN;
            }
            return Some(retry);
        };
        self.effects.push(Effect::Responded {
            outcome: PushOutcome::NotReady,
            records: pushed.records(),
            took,
        });
        self.record_failure(pushed, RetryCause::NotReady, &error.to_string());
        let wait = self.failures.delays.after_failure(inputs.entropy);
        Some(self.retry_after(wait.max(*retry_after), inputs))
    }

    /// Handles an error of an endpoint that a record may have caused. A batch is halved until one
    /// record is left, and that one is parked once it has failed for long enough.
    fn handle_record_failure(
        &mut self,
        pushed: &PushSummary,
        error: &application::Error,
        inputs: &Inputs<'_>,
    ) -> Option<Action> {
        self.effects.push(Effect::PushFailed(PushFailure::Failed));
        if pushed.records() > 1 {
            self.size.record_failure(pushed.records(), false);
            return None;
        }
        let at = Position {
            offset: pushed.first(),
            ..pushed.next
        };
        let failed_for = self.failures.record_timer.record(at, inputs.now);
        let parking = self.settings.parking.as_ref();
        let in_a_row = self.omissions.parked_in_a_row();
        let timer = parking.and_then(|it| Some((it.after?, it.check(in_a_row))));
        let error = match timer {
            Some((after, Ok(()))) if failed_for >= after => {
                let reason = format!("it has failed for {} s: {error}", failed_for.as_secs());
                let rejection = Rejection::new(at, RejectionCause::Timer, truncate_reason(reason));
                return Some(self.reserve_parking(rejection));
            }
            Some((after, Ok(()))) => {
                let left = time_until_parking(after.saturating_sub(failed_for));
                format!("the record will be parked in about {left} if it keeps failing: {error}")
            }
            Some((_, Err(why))) => format!("the record is not parked, because {why}: {error}"),
            None => error.to_string(),
        };
        let cause = RetryCause::Push(PushFailure::Failed);
        Some(self.retry_smaller(pushed, cause, &error, inputs))
    }

    /// Retries a push that may or may not have been applied. The next push finds out which.
    fn handle_failure(
        &mut self,
        pushed: &PushSummary,
        error: &application::Error,
        inputs: &Inputs<'_>,
    ) -> Action {
        let failure = PushFailure::from(error);
        self.effects.push(Effect::PushFailed(failure));
        self.failures.has_timed_out |= failure == PushFailure::Timeout;
        if failure == PushFailure::Timeout || *error == application::Error::Corrupt {
            // Retries may take a long time, so release the memory for other streams.
            self.release_buffer();
        }
        if pushed.records() > 0 {
            let is_disconnected = matches!(error, application::Error::Disconnected { .. });
            let [last, _] = self.failures.disconnected_at;
            self.failures.disconnected_at = [is_disconnected.then(|| pushed.first()), last];
        }
        self.retry_smaller(
            pushed,
            RetryCause::Push(failure),
            &error.to_string(),
            inputs,
        )
    }

    fn retry_smaller(
        &mut self,
        pushed: &PushSummary,
        cause: RetryCause,
        error: &str,
        inputs: &Inputs<'_>,
    ) -> Action {
        let is_timeout = cause == RetryCause::Push(PushFailure::Timeout);
        self.size.record_failure(pushed.records(), is_timeout);
        self.record_failure(pushed, cause, error);
        let wait = self.failures.delays.after_failure(inputs.entropy);
        self.retry_after(wait, inputs)
    }

    /// Reports a failed push, and remembers it unless it was a position check.
    fn record_failure(&mut self, pushed: &PushSummary, cause: RetryCause, error: &str) {
        let described = pushed.describe(error);
        self.failures.has_failed_request = cause.is_application();
        if pushed.records() > 0 || pushed.is_move || cause == RetryCause::NotStored {
            let has_seen_records = match cause {
                RetryCause::Push(PushFailure::Failed | PushFailure::Timeout)
                | RetryCause::NotStored => true,
                // One broken connection may be any outage. Two at the same record blame that
                // record, because the application has responded to a position check in between.
                RetryCause::Push(PushFailure::Unreachable) => {
                    self.failures.disconnected_at == [Some(pushed.first()); 2]
                }
                RetryCause::NotReady
                | RetryCause::Invalid
                | RetryCause::Parking
                | RetryCause::Writer => false,
            };
            let moved_from = pushed.base.filter(|_| pushed.is_move);
            self.failures.recovery_pushes = RECOVERY_PUSHES;
            self.failures.push = Some(FailedPush {
                first_offset: moved_from.map_or(pushed.first(), |base| base.offset),
                cause,
                error: described.clone(),
                record_fails: pushed.records() == 1 && has_seen_records,
            });
        }
        let fault = if cause == RetryCause::Push(PushFailure::Unreachable) {
            // This is one fault, whichever records each stream was pushing.
            Some("the application is unreachable")
        } else {
            // Shards that fail in the same way differ only in their offsets.
            self.is_sharded().then_some(error)
        };
        self.report_error(described, fault);
    }
}
