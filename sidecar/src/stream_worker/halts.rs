//! The steps with which a worker halts its stream, or skips, parks and moves to get past a halt.

use std::sync::Arc;

use bytes::Bytes;
use pyramid_client::{AppendSession, append};
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use pyramid_protocol::{Offset, Position, PositionToken};
use tokio::time::{Instant, timeout};

use super::{PushResult, StreamWorker, WorkerContext, WorkerStopped};
use crate::halt_message::{HaltContext, halt_message};
use crate::negotiation::{
    HaltReason, RefusalAction, StreamView, check_against_leader, classify_refused_read,
};
use crate::parking::{NotParked, Omission, RejectedRecord, is_permanent};
use crate::source::{PushContent, StreamSource};
use crate::status::{FailedPush, WaitCause};

/// The metric label of a record whose copy could not be appended.
const PARKING_FAILED: &str = "parking";

impl StreamWorker {
    /// Moves the application past the records from `at` on. They must be in the read-ahead buffer,
    /// which proves that they exist in this epoch.
    pub(super) async fn omit(
        &mut self,
        stored: Position,
        at: Position,
        omission: Omission,
    ) -> Result<(), WorkerStopped> {
        self.omissions.start(at, omission);
        let offset = omission.end(at.offset);
        let load = PushContent::omit(omission.cause(), at, Position { offset, ..at });
        self.push(Some(stored), load).await.map(drop)
    }

    /// Parks the first record of a push, which the application has rejected, or halts the stream.
    pub(super) async fn handle_rejection(
        &mut self,
        at: Position,
        reason: String,
    ) -> Result<(), WorkerStopped> {
        let offset = at.offset;
        self.shared.board.set_wait(&self.key, WaitCause::Writer);
        let park_slots = Arc::clone(&self.shared.park_slots);
        let slot = tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(WorkerStopped),
            slot = park_slots.acquire() => slot,
        };
        // The record may have been skipped, or parking forbidden, since the push was sent.
        if self.apply_settings() || !self.has_lease() {
            return Ok(());
        }
        let Some(target) = &self.applied.parking else {
            self.halt_on_record(offset, reason, None);
            return Ok(());
        };
        let Some(source) = &self.source else {
            self.unparked = Some((at, reason));
            return Ok(());
        };
        let Some(record) = source.first_record() else {
            self.source = None;
            return self
                .back_off("failed to decode the rejected record".to_owned())
                .await
                .map(drop);
        };
        let rejected = RejectedRecord {
            key: &self.key,
            at,
            record,
            reason: &reason,
        };
        let not_parked = match target.request(rejected, self.omissions.parked_in_a_row()) {
            Err(not_parked) => not_parked,
            Ok(request) => match self
                .stop
                .run_until_cancelled(append(&self.shared, request))
                .await
                .ok_or(WorkerStopped)?
            {
                Ok(appended) => {
                    tracing::warn!(
                        stream = %self.key.cursor, subscription = &*self.key.subscription,
                        "parked the record at {at} in {}: {reason:?}", target.stream
                    );
                    self.count_parked(appended.append_time_ms);
                    self.omissions.start(at, Omission::Parked);
                    return Ok(());
                }
                Err(refusal) if is_permanent(&refusal) => NotParked::Refused(refusal.message),
                Err(refusal) => {
                    drop(slot);
                    let error = format!(
                        "record at offset {offset}: failed to park it in {}, retrying: {}",
                        target.stream, refusal.message
                    );
                    return self.retry_parking(offset, error).await;
                }
            },
        };
        self.halt_on_record(offset, reason, Some(not_parked));
        Ok(())
    }

    /// Halts the stream on its first buffered record.
    fn halt_on_record(&mut self, offset: Offset, reason: String, not_parked: Option<NotParked>) {
        let record = self.source.as_ref().and_then(StreamSource::first_record);
        // A slice would keep the whole batch in memory.
        let key = record
            .map(|record| Bytes::copy_from_slice(&record.key))
            .unwrap_or_default();
        self.halt(
            HaltReason::Rejected {
                offset,
                key,
                reason,
                not_parked,
            },
            &HaltContext::default(),
        );
    }

    fn count_parked(&self, time_ms: u64) {
        self.shared.read_context.metrics.parked_records.inc();
        self.shared.board.update(&self.key, |status| {
            let before = status.parked_records.max(self.applied.parked_records);
            (status.parked_records, status.parked_time_ms) = (before.saturating_add(1), time_ms);
        });
    }

    /// Backs off after a failed append. The record is then pushed again, and parked if it is
    /// rejected again.
    async fn retry_parking(&mut self, offset: Offset, error: String) -> Result<(), WorkerStopped> {
        self.failed_push = Some(FailedPush {
            first_offset: offset,
            reason: PARKING_FAILED,
            error: error.clone(),
            record_fails: false,
        });
        self.back_off(error).await.map(drop)
    }

    /// Halts the stream because of a position that it lacks, given the leader's view.
    pub(super) async fn halt_in(
        &mut self,
        stream: StreamView,
        halt: HaltReason,
    ) -> Result<(), WorkerStopped> {
        self.source = None;
        let context = self.halt_context(stream, &halt).await?;
        // The stream has no record at the application's position, and a shard has passed none.
        self.shared.board.update(&self.key, |status| {
            (status.accepted, status.unaccepted_time_ms) = (self.stored_position, 0);
        });
        self.halt(halt, &context);
        Ok(())
    }

    pub(super) fn halt(&mut self, halt: HaltReason, context: &HaltContext) {
        // The shards of a stream halt together, except on a record.
        let is_shared = self.is_shard() && !matches!(halt, HaltReason::Rejected { .. });
        let fault = format!("{} {:?}", self.key.cursor.stream, halt.state());
        self.failed_push = None;
        self.source = None;
        self.forget_next_push();
        self.halt = Some(halt);
        self.needs_review = true;
        if let Some(message) = self.report_halt(context)
            && (!is_shared || self.shared.faults.admit(&fault, Instant::now()))
        {
            tracing::error!(
                stream = %self.key.cursor, subscription = &*self.key.subscription,
                "stream halted: {message}"
            );
        }
    }

    /// Returns the message of the halt, if there is one, so that a pause does not hide it.
    pub(super) fn halt_summary(&self) -> String {
        let message = |halt| halt_message(&self.key, halt, &HaltContext::default());
        self.halt.as_ref().map(message).unwrap_or_default()
    }

    /// Publishes the halt. Returns its message if the status has changed.
    fn report_halt(&self, context: &HaltContext) -> Option<String> {
        let halt = self.halt.as_ref()?;
        let message = halt_message(&self.key, halt, context);
        self.set_state(halt.state(), message.clone())
            .then_some(message)
    }

    /// Reads at the position again, because the lost objects may have been restored, or the loss may
    /// reach further than was known. Without a response, the halt stays as it is.
    async fn review_loss(&mut self, stored: Position) -> Result<(), WorkerStopped> {
        let probe = self
            .shared
            .read_context
            .probe(&self.key.cursor.stream, stored);
        let probe = timeout(self.shared.timing.call_timeout, probe);
        let probed = self
            .stop
            .run_until_cancelled(probe)
            .await
            .ok_or(WorkerStopped)?;
        if let Ok(refusal) = probed {
            self.halt = match refusal.map(|refusal| classify_refused_read(stored, &refusal)) {
                Some(RefusalAction::Halt(halt)) => Some(halt),
                Some(RefusalAction::QueryLeader | RefusalAction::Retry) | None => None,
            };
        }
        Ok(())
    }

    /// Makes the move that an administrator has recorded for this halt. Without one, it updates the
    /// suggested move, because retention keeps advancing the start of the stream.
    pub(super) async fn review_halt(&mut self, stored: Position) -> Result<(), WorkerStopped> {
        if let Some(HaltReason::Rejected { offset, .. }) = self.halt {
            if stored.offset < offset {
                // Retention must be free to remove the records of other shards before this one.
                self.report_halt(&HaltContext::default());
                return self
                    .store_scanned(stored, Position { offset, ..stored })
                    .await;
            }
            // A pause may have replaced the status.
            self.needs_review = false;
            self.report_halt(&HaltContext::default());
            return Ok(());
        }
        if matches!(
            self.halt,
            Some(HaltReason::SiblingPastLoss { .. } | HaltReason::Shards(_))
        ) {
            return self.pass_gate(stored).await;
        }
        if matches!(self.halt, Some(HaltReason::RecordsLost { .. })) {
            self.review_loss(stored).await?;
            if self.halt.is_none() {
                return Ok(());
            }
        }
        let Some(stream) = self.fetch_from_leader().await? else {
            return Ok(());
        };
        self.set_stream_next(stream.next_offset);
        if let Some(recreated @ HaltReason::StreamRecreated { .. }) =
            check_against_leader(stored, stream)
        {
            self.halt = Some(recreated);
        }
        let requested = self.applied.skips.move_from(stored);
        let Some(to) = requested.filter(|to| stream.contains(*to)) else {
            let failed_move =
                requested.map(|to| format!("the stream does not contain {}", PositionToken(to)));
            let Some(halt) = self.halt.clone() else {
                return Ok(());
            };
            let context = self.halt_context(stream, &halt).await?;
            (self.needs_review, self.failed_push) = (false, None);
            self.report_halt(&HaltContext {
                failed_move,
                ..context
            });
            return Ok(());
        };
        let failed_move = self.failed_push.as_ref().map(|failed| failed.error.clone());
        self.report_halt(&HaltContext {
            stream: Some(stream),
            failed_move,
            shards: None,
        });
        let load = PushContent::omit(pb::OmissionCause::Moved, stored, to);
        if let PushResult::At(position) = self.push(Some(stored), load).await? {
            self.halt = None;
            self.group.forget();
            tracing::warn!(
                stream = %self.key.cursor, subscription = &*self.key.subscription,
                "the application has moved from {stored} to {position}"
            );
        }
        Ok(())
    }
}

/// Appends with the pusher's identity to the subscription's Writer, and waits until the append is
/// durable.
async fn append(
    shared: &WorkerContext,
    request: pb::AppendRequest,
) -> Result<pb::Appended, Refusal> {
    let options = append::Options {
        timeout: shared.timing.call_timeout,
        in_flight_max: 1,
        ..append::Options::default()
    };
    let session = AppendSession::new(shared.read_context.client.clone(), options);
    session.append(request).await.await
}
