//! The steps that only the worker of a shard takes: it finds its position, waits for its siblings
//! after a recovery, and passes their records.

use std::sync::Arc;
use std::time::Duration;

use pyramid_client::read;
use pyramid_protocol::pb::v1::{PushState, Reason};
use pyramid_protocol::{Offset, Position, Shard};
use tokio::time::{Instant, timeout};

use super::{StreamWorker, WorkerStopped};
use crate::halt_message::{HaltContext, HaltedShards};
use crate::lease;
use crate::negotiation::{HaltReason, StreamView};
use crate::position_checks::CheckCause;
use crate::shard_group::{Gate, GroupClient};
use crate::source::PushContent;
use crate::status::WaitCause;

/// The interval at which a shard without records stores its position, if the stream has advanced.
/// Retention would otherwise overtake it.
const SCANNED_STORE_INTERVAL: Duration = Duration::from_secs(5);

/// The time that a worker waits for that store when it stops.
const FINAL_STORE_TIMEOUT: Duration = Duration::from_secs(1);

impl StreamWorker {
    pub(super) fn is_shard(&self) -> bool {
        self.key.cursor.shard != Shard::WHOLE
    }

    /// Finds the shard's position, and splits that of an ancestor if there is none yet.
    pub(super) async fn resolve(&mut self) -> Result<(), WorkerStopped> {
        if self.halt.is_none() {
            self.set_state_unless_failing(PushState::Asking);
        }
        let request = Box::pin(self.group_client().resolve());
        let Some(found) = self.run_or_back_off(request).await? else {
            return Ok(());
        };
        (self.needs_check, self.last_push) = (None, Instant::now());
        match found {
            Ok(position) => {
                self.halt = None;
                self.set_state_unless_failing(PushState::Asking);
                self.track_omissions(position);
                self.resume_at(position);
            }
            Err(fault) => self.halt(HaltReason::Shards(fault), &HaltContext::default()),
        }
        self.needs_review = false;
        Ok(())
    }

    /// Lets the first shard discard its position in a periodic check, if the seal of the whole stream
    /// is gone. The search for it then halts, or starts again if all positions are gone.
    pub(super) async fn check_seal(&mut self) -> Result<(), WorkerStopped> {
        let is_first = self.is_shard() && self.key.cursor.shard.index() == 0;
        if !is_first || self.needs_check != Some(CheckCause::Periodic) {
            return Ok(());
        }
        let request = Box::pin(self.group_client().finds_seal());
        // The position check that follows reports any failure.
        if self.run_request(request).await? == Some(Ok(false)) {
            self.log_mismatch(None);
            self.group.forget();
            self.shared.checks.check_all();
            (self.stored_position, self.source, self.halt) = (None, None, None);
            self.failed_push = None;
            self.shared
                .board
                .update(&self.key, |status| status.accepted = None);
        }
        Ok(())
    }

    /// Returns whether the shard must pass the epoch gate before it pushes what it has read.
    pub(super) fn is_at_gate(&self, stored: Position) -> bool {
        let Some(source) = self.source.as_ref().filter(|_| self.is_shard()) else {
            return false;
        };
        let scanned = source.scanned();
        // Until the Writer has responded, the source does not know the current epoch.
        let has_started = scanned != stored || source.end_of_stream().is_some();
        has_started && (stored.epoch < scanned.epoch || !self.group.is_open(scanned))
    }

    /// Lets all shards of the stream enter its current epoch, or halts until they can.
    pub(super) async fn pass_gate(&mut self, stored: Position) -> Result<(), WorkerStopped> {
        let Some(stream) = self.fetch_from_leader().await? else {
            return Ok(());
        };
        let read_epoch = self
            .source
            .as_ref()
            .map_or(stream.epoch, |it| it.scanned().epoch);
        if (stream.stream_id, stream.epoch) != (stored.stream_id, read_epoch) {
            (self.source, self.halt) = (None, None);
            let message = "the stream's id or epoch has changed, reading again".to_owned();
            return self.back_off(message).await.map(drop);
        }
        self.set_stream_next(stream.next_offset);
        let request = Box::pin(self.group_client().pass_gate(stream));
        let Some(gate) = self.run_or_back_off(request).await? else {
            return Ok(());
        };
        match gate {
            Gate::Open => {
                self.halt = None;
                // The gate has changed an older position, so it is queried again.
                self.stored_position
                    .take_if(|stored| stored.epoch < stream.epoch);
            }
            Gate::Changed => {
                let wait = self
                    .delays
                    .after_resume(self.shared.read_context.client.entropy());
                self.pause(Some(wait)).await?;
            }
            Gate::Closed { past, safe } if past.epoch == stored.epoch && stored.offset > safe => {
                self.halt_in(
                    stream,
                    HaltReason::EpochChanged {
                        stored,
                        safe: Some(safe),
                    },
                )
                .await?;
            }
            Gate::Closed { past, safe } => {
                self.halt_in(stream, HaltReason::SiblingPastLoss { past, safe })
                    .await?;
                self.needs_review = false;
            }
            Gate::Fault(fault) => {
                self.halt(HaltReason::Shards(fault), &HaltContext::default());
                self.needs_review = false;
            }
        }
        Ok(())
    }

    /// Returns what the message of a halt needs, including the shards that one move would cover.
    pub(super) async fn halt_context(
        &mut self,
        stream: StreamView,
        halt: &HaltReason,
    ) -> Result<HaltContext, WorkerStopped> {
        let mut context = HaltContext {
            stream: Some(stream),
            ..HaltContext::default()
        };
        // If the others are unknown, the message has the command for this shard alone.
        if self.is_shard()
            && let Some(Ok(Ok(positions))) = self
                .run_request(Box::pin(self.group_client().survey(stream)))
                .await?
        {
            context.shards = HaltedShards::find(halt, stream, &positions);
        }
        Ok(context)
    }

    /// Returns the offset before which the stream has no record for the application, if that is
    /// after its position.
    pub(super) fn passed_offset(&self, stored: Position) -> Option<Offset> {
        let source = self.source.as_ref()?;
        let scanned = source.scanned();
        let offset = source.first_offset().unwrap_or(scanned.offset);
        (scanned.epoch == stored.epoch && offset > stored.offset).then_some(offset)
    }

    /// Reports the records of other shards as accepted, so that they do not count as lag. The
    /// reported position stays if they have to be read again.
    pub(super) fn report_passed(&self, stored: Position) {
        let Some(offset) = self.passed_offset(stored) else {
            return;
        };
        self.shared.board.update(&self.key, |status| {
            if status
                .accepted
                .is_none_or(|accepted| accepted.offset < offset)
            {
                status.accepted = Some(Position { offset, ..stored });
            }
        });
    }

    /// Returns the position that a shard has to store, and when. A push of records would store it, so
    /// there is one only if the shard has no records or fails on them.
    pub(super) fn next_store(&self, stored: Position) -> Option<(Position, Instant)> {
        let source = self
            .source
            .as_ref()
            .filter(|it| it.is_empty() || self.failed_push.is_some())?;
        let next = Position {
            offset: self.passed_offset(stored)?,
            ..stored
        };
        match source.error() {
            None if source.is_empty() => Some((next, self.moved_at + SCANNED_STORE_INTERVAL)),
            // The records that were passed may be lost.
            Some(read::Error::Refused(refusal)) if refusal.reason() == Reason::EpochChanged => None,
            // The error is handled at the position to which it applies.
            Some(_) | None => Some((next, self.moved_at)),
        }
    }

    /// Moves the application past records that all belong to other shards.
    pub(super) async fn store_scanned(
        &mut self,
        stored: Position,
        next: Position,
    ) -> Result<(), WorkerStopped> {
        self.push(Some(stored), PushContent::empty(next))
            .await
            .map(drop)
    }

    /// Stores the position that the shard has reported, because the stream may be trimmed up to it
    /// while no pusher runs. If that fails, it reports the stored one.
    pub(super) async fn store_before_exit(&mut self) {
        let Some(stored) = self.stored_position else {
            return;
        };
        let Some((next, _)) = self.next_store(stored) else {
            return;
        };
        let may_store = self.has_lease() && !self.is_at_gate(stored);
        let storing = Box::pin(self.group_client().store(stored, next));
        let is_stored = may_store && timeout(FINAL_STORE_TIMEOUT, storing).await == Ok(true);
        let accepted = Some(if is_stored { next } else { stored });
        self.shared
            .board
            .update(&self.key, |status| status.accepted = accepted);
    }

    fn group_client(&self) -> GroupClient {
        GroupClient {
            shared: self.shared.clone(),
            group: Arc::clone(&self.group),
            application: self.application.clone(),
            key: self.key.clone(),
            settings: Arc::clone(&self.applied),
        }
    }

    /// Runs a request of the group. Returns `None` if the settings change or the lease is lost.
    async fn run_request<T>(
        &mut self,
        request: impl Future<Output = T>,
    ) -> Result<Option<T>, WorkerStopped> {
        self.shared
            .board
            .set_wait(&self.key, WaitCause::Application);
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(WorkerStopped),
            changed = self.settings.changed() => {
                changed.map(|()| None).map_err(|_gone| WorkerStopped)
            }
            () = lease::wait_until_lost(&mut self.lease) => Ok(None),
            result = request => Ok(Some(result)),
        }
    }

    /// Works like [`Self::run_request`], but backs off and returns `None` if the request fails.
    async fn run_or_back_off<T>(
        &mut self,
        request: impl Future<Output = Result<T, String>>,
    ) -> Result<Option<T>, WorkerStopped> {
        let message = match self.run_request(request).await? {
            Some(Ok(result)) => return Ok(Some(result)),
            Some(Err(message)) => message,
            None => return Ok(None),
        };
        self.back_off(message).await?;
        Ok(None)
    }
}
