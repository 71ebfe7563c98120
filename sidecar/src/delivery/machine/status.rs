//! Derives the status of a delivery from its phase and its [`Progress`].

use pyramid_protocol::pb::v1::{FlushTicket, PushState};
use pyramid_protocol::{Offset, Position, Shard};

use super::{Delivery, Phase};
use crate::application::PushFailure;
use crate::delivery::action::{Effect, Inputs};
use crate::delivery::halt::{HaltContext, HaltReason};
use crate::delivery::halt_message::{as_quotation, failing_record_message, halt_message};
use crate::delivery::settings::retry_hash;
use crate::health::has_caught_up;
use crate::read::buffer::{PushContent, ReadBuffer};
use crate::status::{ParkedTotal, PushStatus, RetryCause};

/// What a delivery reports besides its phase. [`PushStatus`] describes the figures.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) activity: Activity,
    pub(super) accepted: Option<Position>,
    pub(super) checked_ticket: Option<FlushTicket>,
    pub(super) stream_next: Offset,
    pub(super) unaccepted_time_ms: u64,
    pub(super) push_records: u64,
    parked_in_a_row: u32,
    retry_hash: u32,
    parked: ParkedTotal,
}

/// What a delivery is doing while it is locating or delivering.
#[derive(Default)]
pub(super) enum Activity {
    #[default]
    Asking,
    /// The position of this ancestor must be split first.
    Splitting(Shard),
    Pushing,
    Waiting,
    Retrying(String),
}

impl Delivery {
    pub(crate) fn status(&self) -> PushStatus {
        let (state, message) = self.state();
        // A later, different error means that the record is not the only problem. But an application
        // that crashes on the record is expected to be down afterwards.
        let failing_record = self.failures.push.as_ref().filter(|failed| {
            let crashes = failed.cause == RetryCause::Push(PushFailure::Unreachable);
            let is_only_error = crashes || failed.error == message;
            state == PushState::Retrying && failed.record_fails && is_only_error
        });
        let parking = self.settings.parking.as_ref();
        let can_park = parking.is_some_and(|it| it.refusal.is_none());
        let progress = &self.progress;
        PushStatus {
            keeps_failing: state == PushState::Retrying && self.failures.keeps_failing,
            failing_record_message: failing_record.map(|failed| {
                failing_record_message(&self.key, failed.first_offset, &message, can_park)
            }),
            state,
            message,
            failed_push: self.failures.push.clone(),
            accepted: progress.accepted,
            stored: self.stored(),
            checked_ticket: progress.checked_ticket,
            stream_next: progress.stream_next,
            unaccepted_time_ms: progress.unaccepted_time_ms,
            // Otherwise only a read or a position check can be failing.
            push_records: if self.failures.push.is_some() || state != PushState::Retrying {
                progress.push_records
            } else {
                0
            },
            parked_in_a_row: progress.parked_in_a_row,
            retry_hash: progress.retry_hash,
            parked_records: progress.parked.records,
            parked_time_ms: progress.parked.time_ms,
        }
    }

    fn state(&self) -> (PushState, String) {
        if self.settings.paused {
            // A pause must not hide a halt.
            let halt = self.halt();
            let message = halt.map(|halt| self.explain(&halt.reason, HaltContext::default()));
            return (PushState::Paused, message.unwrap_or_default());
        }
        match &self.phase {
            Phase::Standby => (PushState::Standby, String::new()),
            Phase::Locating | Phase::Delivering { .. } => self.push_state(),
            Phase::Halted { halt, .. } => {
                let mut message = self.explain(&halt.reason, halt.context.clone());
                // A halt matters more than a later error, unless the handler has caused it. That
                // handler may have been replaced by one that fails in another way.
                if let (HaltReason::Shards(_), Some(error)) = (&halt.reason, &halt.later_error) {
                    message = format!("{message}; since then: {}", as_quotation(error));
                }
                (halt.reason.state(), message)
            }
        }
    }

    fn explain(&self, reason: &HaltReason, mut context: HaltContext) -> String {
        context.handler = self.handler;
        context.origins.clone_from(&self.origins);
        halt_message(&self.key, reason, &context)
    }

    /// The error of a failed push is reported until the application accepts records.
    fn push_state(&self) -> (PushState, String) {
        match (&self.progress.activity, &self.failures.push) {
            (Activity::Retrying(error), Some(failed)) => {
                (PushState::Retrying, failed.chain_error(error))
            }
            (Activity::Retrying(error), None) => (PushState::Retrying, error.clone()),
            (_, Some(failed)) => (PushState::Retrying, failed.error.clone()),
            (Activity::Asking, None) => (PushState::Asking, String::new()),
            (Activity::Pushing, None) => (PushState::Pushing, String::new()),
            (Activity::Waiting, None) => (PushState::Waiting, String::new()),
            (Activity::Splitting(parent), None) => {
                let parent = self.key.with_shard(*parent).cursor;
                let message =
                    format!("waiting for the split of {parent}, which follows its running push");
                (PushState::Asking, message)
            }
        }
    }

    /// Reports a query of the position, unless that would hide an error.
    pub(super) fn report_asking(&mut self) {
        if self.failures.delays.failures() == 0 {
            self.progress.activity = Activity::Asking;
        }
    }

    /// Reports an error. `fault` identifies it in the log if the messages of the streams differ.
    pub(super) fn report_error(&mut self, error: String, fault: Option<&str>) {
        if let Phase::Halted { halt, .. } = &mut self.phase {
            halt.later_error = Some(error);
            return;
        }
        let fault = fault.unwrap_or(&error).to_owned();
        self.effects.push(Effect::Retrying { fault });
        self.progress.activity = Activity::Retrying(error);
    }

    /// Reports the position of an ancestor that is not split yet as the shard's own.
    pub(crate) fn report_parent(&mut self, parent: Shard, at: Position) {
        if self.stored().is_some() || matches!(self.phase, Phase::Standby) {
            return;
        }
        let progress = &mut self.progress;
        progress.accepted = Some(at);
        progress.stream_next = progress.stream_next.max(at.offset);
        if matches!(progress.activity, Activity::Asking | Activity::Splitting(_)) {
            progress.activity = Activity::Splitting(parent);
        }
    }

    /// Reports what was read. The records of other shards count as accepted, so that they are no lag,
    /// even if they have to be read again.
    pub(super) fn report_buffer(&mut self, stored: Position) {
        let Phase::Delivering {
            buffer: Some(buffer),
            ..
        } = &self.phase
        else {
            return;
        };
        let progress = &mut self.progress;
        progress.stream_next = progress.stream_next.max(buffer.stream_next());
        if let Some(time_ms) = buffer.first_time_ms() {
            progress.unaccepted_time_ms = time_ms;
        }
        if buffer.position().epoch != stored.epoch {
            // The recovery may have lost the records that were passed.
            progress.accepted = Some(stored);
        }
        if let Some(passed) = buffer.passed(stored)
            && progress.accepted.is_none_or(|it| it.offset < passed.offset)
        {
            progress.accepted = Some(passed);
        }
    }

    pub(super) fn report_push(&mut self, content: &PushContent) {
        self.progress.activity = Activity::Pushing;
        // If each record has its own request, only one has failed, however many the retry has.
        let is_retry = self.failures.push.is_some() && content.records > 0;
        if !(is_retry && self.handler.has_request_per_record) {
            self.progress.push_records = content.records;
        }
    }

    /// Reports a position that the application has returned.
    pub(super) fn report_position(&mut self, position: Position, has_moved: bool) {
        let time_ms = self.buffer().and_then(ReadBuffer::first_time_ms);
        let is_halted = self.halt().is_some();
        let progress = &mut self.progress;
        progress.stream_next = progress.stream_next.max(position.offset);
        progress.parked_in_a_row = self.omissions.parked_in_a_row();
        progress.retry_hash = retry_hash(&self.settings.retry_token);
        if !has_moved {
            return;
        }
        // A halted shard has no buffer, and stores a position that it has already reported.
        if !is_halted || progress.accepted != Some(position) {
            progress.unaccepted_time_ms = time_ms.unwrap_or(0);
        }
        progress.accepted = Some(position);
        if progress.parked_in_a_row > 0 {
            // The pusher's next process continues the count from the Writer's copy.
            self.effects.push(Effect::ReportNow);
        }
    }

    /// Reports the position at which a stopped delivery leaves the application.
    pub(crate) fn report_stored(&mut self, stored: Position) {
        self.progress.accepted = Some(stored);
    }

    pub(super) fn report_caught_up(&mut self, stored: Position, inputs: &Inputs<'_>) {
        let Some(buffer) = self.buffer() else { return };
        let accepted = buffer.passed(stored).unwrap_or(stored).offset;
        if has_caught_up(accepted, buffer.end_of_stream(inputs.now), inputs.now) {
            self.effects.push(Effect::CaughtUp);
        }
    }

    pub(super) fn report_parked(&mut self, time_ms: u64) {
        let parked = &mut self.progress.parked;
        let before = parked.records.max(self.settings.parked_records);
        parked.records = before.saturating_add(1);
        parked.time_ms = time_ms;
    }

    pub(crate) fn parked_total(&self) -> ParkedTotal {
        self.progress.parked
    }

    pub(crate) fn set_parked_total(&mut self, total: ParkedTotal) {
        self.progress.parked = total;
    }
}
