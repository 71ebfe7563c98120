//! Decides what to do with the buffered records: push them, omit them, or wait for more.

use std::time::Duration;

use pyramid_client::read;
use pyramid_protocol::limits::UNSTORED_RECORDS_MAX;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::{Offset, Position, batch};
use tokio::time::Instant;

use super::status::Activity;
use super::{Delivery, Phase};
use crate::application::cursor_request;
use crate::application::negotiation::{PushSummary, records_before};
use crate::delivery::action::{Action, Inputs, Purpose, Push, Rejection, RejectionCause, Slot};
use crate::delivery::archive::ArchiveGoal;
use crate::delivery::parking::{MANUAL_PARKING_REASON, Omission};
use crate::delivery::skips::first_run;
use crate::read::buffer::{PushContent, ReadBuffer};
use crate::status::WaitCause;

/// The interval at which a shard without records stores its position, if the stream has advanced.
/// Retention would otherwise overtake it.
const PASSED_STORE_INTERVAL: Duration = Duration::from_secs(5);

/// The interval at which a stream that is behind updates the reason why it has no records.
const WAIT_CAUSE_INTERVAL: Duration = Duration::from_secs(10);

/// What to do with the first buffered records.
enum Selection {
    Push(PushContent),
    Omit(Omission),
    /// An administrator wants the first one parked.
    Park,
    /// The first one is parked, but a recovery could still lose its copy.
    AwaitCopy(ArchiveGoal),
    /// A skip of an earlier epoch may or may not apply to them.
    WaitForSkip,
}

impl Delivery {
    /// Chooses the next step for an application that is at `stored`.
    pub(super) fn deliver(&mut self, stored: Position, inputs: &Inputs<'_>) -> Action {
        if self.is_at_gate(stored, inputs) {
            return Action::Fetch(Purpose::Gate);
        }
        self.report_buffer(stored);
        let Some(buffer) = self.buffer() else {
            return self.read_from(stored);
        };
        match (self.next_store(), buffer.error(), buffer.first()) {
            (Some((next, due)), ..) if due <= inputs.now => self.store(next),
            // The read has passed erased records, or those of other shards, before it failed. Its
            // error is thus about a later position than the stored one. Only a read from the stored
            // position shows whether the application is affected.
            (_, Some(_), _) if buffer.scanned().offset > stored.offset => self.read_from(stored),
            (_, Some(error), _) => self.handle_read_error(stored, error.clone(), inputs),
            (_, None, Some(first)) => {
                let selection = self.select(buffer, first, inputs);
                self.push_from(first, selection, inputs)
            }
            (store, None, None) => self.wait_for_records(stored, store.map(|it| it.1), inputs),
        }
    }

    fn read_from(&mut self, stored: Position) -> Action {
        if let Phase::Delivering { buffer, .. } = &mut self.phase {
            *buffer = Some(ReadBuffer::new(stored));
        }
        Action::Read(stored)
    }

    /// Waits for records, but at most until a shard has to store its position.
    fn wait_for_records(
        &mut self,
        stored: Position,
        store_at: Option<Instant>,
        inputs: &Inputs<'_>,
    ) -> Action {
        let buffer = self.buffer();
        // Until the Writer has responded, the buffer only knows its own position.
        let end = buffer.and_then(|buffer| Some(buffer.end_of_stream(inputs.now)?.end));
        let is_at_end = end
            .zip(buffer)
            .is_some_and(|(end, it)| end <= it.scanned().offset);
        match buffer.and_then(ReadBuffer::interruption) {
            None if is_at_end => self.progress.activity = Activity::Waiting,
            None => self.progress.activity = Activity::Pushing,
            Some(message) => self.report_error(format!("retrying read: {message}"), None),
        }
        self.progress.stream_next = end.unwrap_or(self.progress.stream_next);
        self.report_caught_up(stored, inputs);
        if is_at_end {
            // A push has failed, but the stream now has nothing to push. A recovery has then lost
            // those records, and the failure is over.
            if store_at.is_none() {
                self.failures.push = None;
                self.claims.record_end_of_stream();
            }
            self.failures.has_timed_out = false;
            self.take_unparked();
        }
        let cause = if self.buffer().is_some_and(ReadBuffer::waits_for_shards) {
            WaitCause::Shards
        } else if !is_at_end && inputs.is_memory_contended {
            WaitCause::Memory
        } else {
            WaitCause::Writer
        };
        // The cause can change without an event.
        let update_at = (!is_at_end).then(|| inputs.now + WAIT_CAUSE_INTERVAL);
        let until = store_at.or(update_at);
        Action::Wait { until, cause }
    }

    /// Fails if a batch that must be shortened was corrupted in memory.
    fn select(
        &self,
        buffer: &ReadBuffer,
        first: Position,
        inputs: &Inputs<'_>,
    ) -> Result<Selection, batch::Error> {
        if self.omissions.is_parked(first) {
            return Ok(match self.omissions.unarchived_copy() {
                Some((_, copy)) if self.settings.archived_only => {
                    Selection::AwaitCopy(copy.clone())
                }
                Some(_) | None => Selection::Omit(Omission::Parked),
            });
        }
        let skips = self.settings.skips.resolve_keys(first, |key, within| {
            first_run(buffer.offsets_of_key(key, within))
        });
        if let Some(end) = skips.end_of(first) {
            // Only the buffered records are known to exist in this epoch.
            let end = end.min(buffer.records_end());
            let records = records_before(&buffer.next_push(usize::MAX, u64::MAX)?.runs, end);
            return Ok(Selection::Omit(Omission::Skipped { records, end }));
        }
        // A plain skip comes first, because it is the way past a record that cannot be parked.
        if skips.parks(first) {
            return Ok(Selection::Park);
        }
        let offsets_max = skips
            .offsets_max(first)
            .min(self.size.offsets_max(first.offset));
        if offsets_max == 0 {
            return Ok(Selection::WaitForSkip);
        }
        let records_max = if self.handler.has_request_per_record {
            // Each record has its own request, so a smaller push would fail in the same way.
            u64::from(UNSTORED_RECORDS_MAX)
        } else {
            self.size.records_max(first.offset)
        };
        let records_max = records_max.min(offsets_max).min(inputs.push_records_max);
        let mut content = buffer.next_push(inputs.push_bytes_max, records_max)?;
        // The records of a shard span more offsets than their number.
        let end = Offset::new(first.offset.get().saturating_add(offsets_max));
        let records = records_before(&content.runs, end);
        if records < content.records {
            content = buffer.next_push(inputs.push_bytes_max, records)?;
        }
        Ok(Selection::Push(content))
    }

    fn push_from(
        &mut self,
        first: Position,
        selection: Result<Selection, batch::Error>,
        inputs: &Inputs<'_>,
    ) -> Action {
        let base = self.stored();
        let unparked = self.take_unparked().filter(|it| it.at == first);
        match (selection, unparked) {
            (Ok(Selection::Omit(omission)), _) => {
                self.omissions.start(first, omission);
                let offset = omission.end(first.offset);
                let next = Position { offset, ..first };
                let content = PushContent::omit(omission.cause(), first, next);
                self.report_push(&content);
                Action::Acquire(Slot::Push(Push { base, content }))
            }
            (Ok(Selection::AwaitCopy(copy)), _) => {
                self.report_push(&PushContent::empty(first));
                Action::AwaitArchive(copy)
            }
            (Ok(Selection::Park), _) => {
                let reason = MANUAL_PARKING_REASON.to_owned();
                self.reserve_parking(Rejection::new(first, RejectionCause::Skip, reason))
            }
            (_, Some(rejection)) => self.reserve_parking(rejection),
            (Ok(Selection::Push(content)), None) => {
                self.report_push(&content);
                Action::Reserve(Push { base, content })
            }
            (Ok(Selection::WaitForSkip), None) => {
                let error =
                    format!("waiting for the Writer to confirm or drop the skip at {first}");
                self.back_off(error, inputs)
            }
            (Err(error), None) => {
                self.release_buffer();
                self.back_off(error.to_string(), inputs)
            }
        }
    }

    /// Waits for the memory to park the first buffered record.
    pub(super) fn reserve_parking(&self, rejection: Rejection) -> Action {
        let record = self.buffer().and_then(ReadBuffer::first_record);
        let record_bytes = record.as_ref().map_or(0, prost::Message::encoded_len);
        Action::Acquire(Slot::Park {
            rejection,
            record_bytes,
        })
    }

    /// Builds the request for a push that has its slot.
    pub(super) fn send(&mut self, push: Push, inputs: &Inputs<'_>) -> Action {
        // The response to this push settles the signals that have arrived before it.
        self.handle_signals(inputs);
        let Push { base, content } = push;
        let passes_records = base.is_some_and(|base| base.offset != content.next.offset);
        let summary = PushSummary {
            base,
            next: content.next,
            runs: content.runs,
            is_move: content.omitted.is_some() || (content.records == 0 && passes_records),
        };
        let stream_next = self.buffer().map_or(Offset::START, ReadBuffer::stream_next);
        let erased = self
            .buffer()
            .and_then(|it| it.erased_before(content.next.offset));
        let request = pb::PushRequest {
            batches: content.batches,
            stream_next_offset: stream_next.max(content.next.offset).get(),
            omitted: content.omitted,
            erased: erased.map(|it| pb::OffsetRange {
                base_offset: it.start.get(),
                next_offset: it.end.get(),
            }),
            ..cursor_request::empty(&self.key, base, content.next)
        };
        let per_request = if self.handler.has_request_per_record {
            1
        } else {
            content.records
        };
        Action::Send {
            request,
            summary,
            timeout: self.size.timeout(per_request, self.settings.push_timeout),
        }
    }

    /// Returns the position after erased records and those of other shards, and when to store it.
    /// The next push of records would store it anyway, so this returns `None` unless the shard has
    /// no records to push, or fails on them.
    fn next_store(&self) -> Option<(Position, Instant)> {
        let Phase::Delivering {
            stored,
            moved_at,
            buffer: Some(ref buffer),
            ..
        } = self.phase
        else {
            return None;
        };
        // A whole stream has no gate. If it enters an epoch at a gap, it does so at once, because the
        // end of the gap can be neither reported nor stored in the old epoch.
        let enters_epoch = !self.is_sharded() && buffer.position().epoch != stored.epoch;
        if !enters_epoch && !buffer.is_empty() && self.failures.push.is_none() {
            return None;
        }
        let from = if enters_epoch {
            buffer.position()
        } else {
            stored
        };
        let next = buffer.passed(from)?;
        match buffer.error() {
            None if buffer.is_empty() && !enters_epoch => {
                Some((next, moved_at + PASSED_STORE_INTERVAL))
            }
            // A recovery may have lost the records that the read has passed, so the position after
            // them must not be stored.
            Some(read::Error::Refused(refusal))
                if matches!(
                    refusal.reason(),
                    Reason::EpochChanged | Reason::EpochUnknown
                ) =>
            {
                None
            }
            // The error is handled at the position to which it applies.
            Some(_) | None => Some((next, moved_at)),
        }
    }

    /// Ends the delivery. The stream may be trimmed up to the reported position while no pusher runs,
    /// so a shard goes back to reporting the stored one. Returns that position and the later one if
    /// the worker should try to store it, and then call [`Self::report_stored`].
    pub(crate) fn stop(&mut self, inputs: &Inputs<'_>) -> Option<(Position, Position)> {
        let stored = self.stored()?;
        let (next, _) = self.next_store()?;
        // That store would not tell the application of erased records.
        let passes_erased = self.buffer()?.erased_before(next.offset).is_some();
        self.report_stored(stored);
        let may_store = inputs.has_lease && !passes_erased && !self.is_at_gate(stored, inputs);
        may_store.then_some((stored, next))
    }
}
