//! [`StreamWorker`]: the loop that reads one stream or shard of one subscription and pushes it to
//! the application.

mod halts;
mod records;
mod shards;
mod turns;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_client::{connection, read};
use pyramid_protocol::pb::v1::push_response;
use pyramid_protocol::pb::v1::{self as pb, PushState};
use pyramid_protocol::{Offset, Position, ShardCount, StreamName};
use pyramid_telemetry::metrics::Label;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::turns::RetrySlot;
use crate::application::{self, ApplicationClient};
use crate::application_health::HealthMonitor;
use crate::config::Timing;
use crate::cursor_request;
use crate::fault_log::FaultLog;
use crate::graceful_stop::GracefulStop;
use crate::halt_message::HaltContext;
use crate::health::has_caught_up;
use crate::in_flight::{InFlightMemory, PushReservation};
use crate::lease::{self, Lease};
use crate::metrics::{PushFailure, PushOutcome};
use crate::negotiation::{
    HaltReason, PushAction, PushSummary, RefusalAction, StreamView, check_against_leader,
    classify_refused_read, has_advanced, records_before,
};
use crate::parking::{Omission, OmissionTracker, ParkedRun};
use crate::position_checks::{CheckCause, CheckSchedule, must_check_all};
use crate::push_size::PushSize;
use crate::resolver::ShardFault;
use crate::retry_delays::RetryDelays;
use crate::settings::{StreamSettings, retry_hash};
use crate::shard_group::ShardGroup;
use crate::source::{PushContent, ReadContext, StreamSource};
use crate::status::{FailedPush, StatusBoard, SubscribedStream, WaitCause};

/// The number of consecutive failures after which the read-ahead buffer is released for other
/// streams. It is refilled when the application recovers.
const FAILURES_WITH_READ_AHEAD_MAX: u32 = 3;
/// The read-ahead buffer is also released before a backoff that is longer than this.
const WAIT_WITH_READ_AHEAD_MAX: Duration = Duration::from_secs(1);

/// The interval at which a stream that is behind updates the reason why it has no records.
const WAIT_CAUSE_INTERVAL: Duration = Duration::from_secs(10);

/// The state that the workers of a subscription share.
#[derive(Clone, Debug)]
pub(crate) struct WorkerContext {
    pub(crate) read_context: ReadContext,
    pub(crate) board: StatusBoard,
    /// Limits the concurrent pushes to one application.
    pub(crate) push_slots: Arc<Semaphore>,
    /// Limits the streams whose last push timed out to half of those slots.
    pub(crate) retry_slots: Arc<Semaphore>,
    pub(crate) in_flight: InFlightMemory,
    /// Limits the records that are being parked at the same time.
    pub(crate) park_slots: Arc<Semaphore>,
    pub(crate) checks: CheckSchedule,
    pub(crate) faults: FaultLog,
    pub(crate) application_health: HealthMonitor,
    pub(crate) timing: Timing,
    pub(crate) graceful_stop: GracefulStop,
}

impl WorkerContext {
    /// Fetches the leader's view of a stream. Fails with a message for the status.
    pub(crate) async fn stream_view(&self, stream: &StreamName) -> Result<StreamView, String> {
        let request = pb::GetStreamRequest {
            stream: stream.to_string(),
        };
        match self.read_context.client.get_stream(request).await {
            Ok(info) => StreamView::try_from(&info).map_err(|no_id| no_id.to_string()),
            Err(connection::Error::Refused(refusal)) => {
                Err(format!("the Writer refused: {}", refusal.message))
            }
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Pushes one stream, or one of its shards.
pub(crate) struct StreamWorker {
    shared: WorkerContext,
    key: SubscribedStream,
    application: ApplicationClient,
    group: Arc<ShardGroup>,
    settings: watch::Receiver<Arc<StreamSettings>>,
    lease: watch::Receiver<Lease>,
    disconnects: watch::Receiver<u64>,
    mismatches: watch::Receiver<()>,
    group_progress: watch::Receiver<()>,
    stop: CancellationToken,

    /// The settings that the worker has acted on.
    applied: Arc<StreamSettings>,
    /// The position that the application last reported. If `None`, it must be queried.
    stored_position: Option<Position>,
    /// Set if the application's position must be checked before more records are pushed.
    needs_check: Option<CheckCause>,
    /// The stream's turn in the subscription's schedule of position checks.
    check_turn: Option<Instant>,
    /// The reason why the stream is halted, if it is.
    halt: Option<HaltReason>,
    /// Whether the halt must be compared with the leader's view and the recorded moves.
    needs_review: bool,
    omissions: OmissionTracker,
    source: Option<StreamSource>,
    delays: RetryDelays,
    size: PushSize,
    retry_slot: RetrySlot,
    /// The memory for the next push with records, if the stream had to wait for it.
    reservation: Option<PushReservation>,
    /// A rejected record and the reason, while the record is read again in order to be parked.
    unparked: Option<(Position, String)>,
    /// The last failed push other than a position check, until the application makes progress.
    failed_push: Option<FailedPush>,
    /// The first offsets of the last two pushes of records without a response, if their connections
    /// broke.
    disconnected_at: [Option<Offset>; 2],
    last_push: Instant,
    /// When `stored_position` last changed.
    moved_at: Instant,
}

/// The worker was stopped.
struct WorkerStopped;

/// The result of one push attempt.
enum PushResult {
    /// The application is now at this position.
    At(Position),
    /// The push made no progress and will be retried, possibly with fewer records.
    Failed,
}

impl StreamWorker {
    pub(crate) fn new(
        shared: WorkerContext,
        key: SubscribedStream,
        application: ApplicationClient,
        group: Arc<ShardGroup>,
        settings: watch::Receiver<Arc<StreamSettings>>,
        lease: watch::Receiver<Lease>,
        stop: CancellationToken,
    ) -> Self {
        let applied = Arc::clone(&settings.borrow());
        Self {
            disconnects: application.disconnects(),
            mismatches: shared.checks.mismatches(),
            group_progress: group.progress(),
            shared,
            key,
            application,
            group,
            settings,
            lease,
            stop,
            applied,
            stored_position: None,
            needs_check: Some(CheckCause::Event),
            check_turn: None,
            halt: None,
            needs_review: false,
            omissions: OmissionTracker::default(),
            source: None,
            delays: RetryDelays::new(),
            size: PushSize::new(),
            retry_slot: RetrySlot::NotNeeded,
            reservation: None,
            unparked: None,
            failed_push: None,
            disconnected_at: [None; 2],
            last_push: Instant::now(),
            moved_at: Instant::now(),
        }
    }

    /// Pushes until the worker is stopped, and then waits for any push in flight.
    pub(crate) async fn run(mut self) {
        while !self.stop.is_cancelled() && self.step().await.is_ok() {}
        Box::pin(self.store_before_exit()).await;
    }

    /// Performs the next action for the current state.
    async fn step(&mut self) -> Result<(), WorkerStopped> {
        self.shared.board.set_wait(&self.key, WaitCause::Writer);
        self.apply_settings();
        if self.applied.paused {
            self.source = None;
            self.needs_check = Some(CheckCause::Event);
            self.forget_failures();
            self.set_state(PushState::Paused, self.halt_summary());
            return self.pause(None).await;
        }
        if !self.has_lease() {
            return self.wait_for_lease().await;
        }
        if matches!(self.retry_slot, RetrySlot::Needed) {
            return self.wait_for_retry_slot().await;
        }
        self.handle_events();
        // Check the position even while reads fail, so that a lost database is always detected.
        if self.needs_check.is_none() && self.next_check() <= Instant::now() {
            self.needs_check = Some(CheckCause::Periodic);
        }
        match self.stored_position {
            None if self.halt.is_none() && !self.is_shard() => self.first_push().await,
            None if self.halt.is_none() || self.needs_check.is_some() || self.needs_review => {
                self.resolve().await
            }
            Some(stored) if self.needs_check.is_some() => self.check_position(stored).await,
            Some(stored) if self.halt.is_none() => self.deliver(stored).await,
            Some(stored) if self.needs_review => self.review_halt(stored).await,
            Some(_) | None => self.wait_for_event().await,
        }
    }

    /// Adopts the latest settings. Returns whether the configuration has changed.
    fn apply_settings(&mut self) -> bool {
        let latest = Arc::clone(&self.settings.borrow_and_update());
        let before = std::mem::replace(&mut self.applied, latest);
        if Arc::ptr_eq(&before, &self.applied) || !self.applied.is_reconfigured(&before) {
            return false;
        }
        if self.applied.retry_token != before.retry_token {
            self.omissions.reset_count();
        }
        self.halt
            .take_if(|halt| self.applied.ends_halt(&before, halt));
        self.needs_review = true;
        true
    }

    /// Handles the events that affect all streams. After a disconnect, the application may be a new
    /// process. Its position is checked again, and it may accept a record that the old process
    /// rejected.
    fn handle_events(&mut self) {
        if self.disconnects.has_changed().unwrap_or(false) {
            self.disconnects.mark_unchanged();
            self.needs_check = Some(CheckCause::Event);
            self.halt
                .take_if(|halt| matches!(halt, HaltReason::Rejected { .. }));
            self.unparked = None;
        }
        if self.mismatches.has_changed().unwrap_or(false) {
            self.mismatches.mark_unchanged();
            self.needs_check = Some(CheckCause::Event);
        }
        if self.group_progress.has_changed().unwrap_or(false) {
            self.group_progress.mark_unchanged();
            self.needs_review = true;
        }
    }

    /// Returns when the periodic position check is next considered.
    fn next_check(&mut self) -> Instant {
        let Timing {
            idle_check,
            halt_check,
            ..
        } = self.shared.timing;
        let due = self.last_push
            + if self.halt.is_some() {
                halt_check
            } else {
                idle_check
            };
        self.shared
            .checks
            .check_at(&mut self.check_turn, due, Instant::now())
    }

    fn forget_failures(&mut self) {
        (self.delays, self.size, self.failed_push) = (RetryDelays::new(), PushSize::new(), None);
        self.forget_next_push();
    }

    /// Queries the application's position, and proposes a start position in case it has none.
    async fn first_push(&mut self) -> Result<(), WorkerStopped> {
        self.set_state_unless_failing(PushState::Asking);
        let Some(stream) = self.fetch_from_leader().await? else {
            return Ok(());
        };
        self.set_stream_next(stream.next_offset);
        let next = crate::negotiation::first_position(self.applied.start_from, stream);
        self.push(None, PushContent::empty(next)).await.map(drop)
    }

    /// Sends an empty push to check that the application is still at `stored`.
    async fn check_position(&mut self, stored: Position) -> Result<(), WorkerStopped> {
        if self.halt.is_none() {
            self.set_state_unless_failing(PushState::Asking);
        }
        self.check_seal().await?;
        if self.stored_position.is_none() {
            return Ok(());
        }
        // A position check can also introduce a new epoch, once a read has confirmed it at this
        // offset. Shards leave that to the gate.
        let confirmed = self
            .source
            .as_ref()
            .map(StreamSource::position)
            .filter(|position| {
                !self.is_shard()
                    && (position.stream_id, position.offset) == (stored.stream_id, stored.offset)
            });
        let next = confirmed.unwrap_or(stored);
        if let PushResult::At(position) = self.push(Some(stored), PushContent::empty(next)).await? {
            self.halt.take_if(|_| position != stored);
            self.needs_review = true;
        }
        Ok(())
    }

    /// Reads and pushes the next records. Returns after each push, and whenever another event needs
    /// attention.
    async fn deliver(&mut self, stored: Position) -> Result<(), WorkerStopped> {
        if self.source.is_none() {
            self.source = Some(StreamSource::open(
                &self.shared.read_context,
                &self.key.cursor,
                stored,
            ));
        }
        let Some(source) = &mut self.source else {
            return Ok(());
        };
        // The records that arrive together with an error get one push.
        let error = source.error().cloned();
        if !source.is_empty() {
            source.fill_available();
        }
        let first = source.first_offset().map(|offset| Position {
            offset,
            ..source.position()
        });
        // This follows the last read, because any read can reach a new epoch.
        if self.is_at_gate(stored) {
            return self.pass_gate(stored).await;
        }
        self.report_passed(stored);
        match (self.next_store(stored), error, first) {
            (Some((next, due)), ..) if due <= Instant::now() => {
                self.store_scanned(stored, next).await
            }
            (_, Some(error), _) => self.handle_read_error(stored, error).await,
            (_, None, Some(first)) => self.push_from(stored, first).await,
            (store, None, None) => self.wait_for_records(store.map(|(_, due)| due)).await,
        }
    }

    /// Waits for records, a change or the next position check. The next step handles it.
    async fn wait_for_event(&mut self) -> Result<(), WorkerStopped> {
        let check_at = self.next_check();
        tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(WorkerStopped),
            () = read_ahead(self.source.as_mut()) => {}
            Ok(()) = self.disconnects.changed() => self.disconnects.mark_changed(),
            Ok(()) = self.mismatches.changed() => self.mismatches.mark_changed(),
            Ok(()) = self.group_progress.changed() => self.group_progress.mark_changed(),
            changed = self.settings.changed() => changed.map_err(|_gone| WorkerStopped)?,
            () = lease::wait_until_lost(&mut self.lease) => {}
            () = sleep_until(check_at) => {}
        }
        Ok(())
    }

    /// Waits for records, but at most `until` a shard has to store its position.
    async fn wait_for_records(&mut self, until: Option<Instant>) -> Result<(), WorkerStopped> {
        let Some(source) = &self.source else {
            return Ok(());
        };
        let interrupted = source.interruption().map(str::to_owned);
        // Until the Writer has responded, the source only knows its own position.
        let end = source.end_of_stream().map(|end| end.end);
        if let Some(end) = end {
            self.set_stream_next(end);
        }
        let is_at_end = end.is_some_and(|end| end <= source.scanned().offset);
        self.update_caught_up();
        match interrupted {
            None if is_at_end => self.report_progress(PushState::Waiting),
            None => self.report_progress(PushState::Pushing),
            Some(message) => {
                self.reservation = None;
                self.report_retrying(&format!("retrying read: {message}"), None);
            }
        }
        if is_at_end {
            self.forget_next_push();
        } else if self.shared.read_context.budget.is_contended() {
            self.shared.board.set_wait(&self.key, WaitCause::Memory);
        }
        // The cause can change without an event.
        let update_at = (!is_at_end).then(|| Instant::now() + WAIT_CAUSE_INTERVAL);
        match until.or(update_at) {
            Some(until) => timeout_at(until, self.wait_for_event())
                .await
                .unwrap_or(Ok(())),
            None => self.wait_for_event().await,
        }
    }

    /// Sends one push, reads ahead while waiting, and handles the response.
    async fn push(
        &mut self,
        base: Option<Position>,
        load: PushContent,
    ) -> Result<PushResult, WorkerStopped> {
        self.report_push(&load);
        self.shared.board.set_wait(&self.key, WaitCause::PushSlot);
        let push_slots = Arc::clone(&self.shared.push_slots);
        let mut slot = tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(WorkerStopped),
            () = lease::wait_until_lost(&mut self.lease) => return Ok(PushResult::Failed),
            slot = push_slots.acquire() => Some(slot),
        };
        if self.apply_settings() || !self.has_lease() {
            // The lease was lost, or a record may have been skipped, while waiting for a slot.
            return Ok(PushResult::Failed);
        }
        self.shared
            .board
            .set_wait(&self.key, WaitCause::Application);
        let (pushed, records) = (summary(base, &load), load.records);
        let bytes = load.batches.iter().map(Bytes::len).sum();
        let _reservation = self.reservation.take_if(|_| records > 0);
        let request = self.request(base, load);
        let push_timeout = self.applied.push_timeout;
        let deadline = self.size.timeout(records, push_timeout);
        let started_at = Instant::now();
        // The connection may have been lost while this push waited for a slot.
        self.handle_events();
        let result = {
            let result = self
                .application
                .push_within_limit(request, records, deadline);
            let skipped = wait_until_skipped(
                self.settings.clone(),
                Arc::clone(&self.applied),
                pushed.span(),
            );
            let contended = self.shared.wait_for_memory_contention(started_at);
            tokio::pin!(result, skipped, contended);
            loop {
                tokio::select! {
                    biased;
                    result = &mut result => break Some(result),
                    () = self.stop.cancelled() => {
                        let wait = self.shared.graceful_stop.final_push_timeout();
                        break timeout(wait, &mut result).await.ok();
                    }
                    // The application may hang on the record for minutes. As after a timeout, the
                    // next push detects whether this one was applied.
                    () = &mut skipped => return Ok(PushResult::Failed),
                    // A single record may get extra time, but it must not hold a slot for that
                    // long.
                    () = sleep_until(started_at + push_timeout), if slot.is_some() => {
                        (slot, self.retry_slot) = (None, RetrySlot::NotNeeded);
                    }
                    // The push continues, and the records after it are read again.
                    () = &mut contended, if self.source.is_some() => self.source = None,
                    () = read_ahead(self.source.as_mut()) => {}
                }
            }
        };
        drop(slot);
        self.last_push = Instant::now();
        let result = match result.ok_or(WorkerStopped)? {
            Ok(result) => result,
            Err(oversized) => {
                // The application works, so the smaller push needs no backoff.
                self.size.record_oversized(oversized.records_max);
                return Ok(PushResult::Failed);
            }
        };
        // A position check says nothing about the records that timed out.
        if records > 0 || self.failed_push.is_none() {
            self.retry_slot = RetrySlot::NotNeeded;
        }
        self.shared.application_health.record_push(&result);
        self.shared.read_context.metrics.record_push(records, bytes);
        match result {
            Ok(response) => {
                self.handle_response(&pushed, started_at.elapsed(), response.result)
                    .await
            }
            Err(error) => self.handle_push_error(&pushed, &error).await,
        }
    }

    /// Acts on a push that got no valid response.
    async fn handle_push_error(
        &mut self,
        pushed: &PushSummary,
        error: &application::Error,
    ) -> Result<PushResult, WorkerStopped> {
        let reason = PushFailure::from(error);
        self.shared.read_context.metrics.push_failures.inc(reason);
        let is_timeout = matches!(error, application::Error::Timeout { .. });
        if is_timeout || *error == application::Error::Corrupt {
            // Retries may take a long time, so release the memory for other streams.
            self.source = None;
        }
        if is_timeout {
            self.retry_slot = RetrySlot::Needed;
        }
        if pushed.records() > 0 {
            let is_disconnected = matches!(error, application::Error::Disconnected { .. });
            self.disconnected_at = [
                is_disconnected.then(|| pushed.first()),
                self.disconnected_at[0],
            ];
        }
        self.size.record_failure(pushed.records(), is_timeout);
        self.handle_push_failure(pushed, reason.text(), &error.to_string())
            .await
    }

    /// Publishes that a push is about to be sent, unless it only concerns the position.
    fn report_push(&self, load: &PushContent) {
        if load.records == 0 && (load.omitted.is_none() || self.halt.is_some()) {
            return;
        }
        self.report_progress(PushState::Pushing);
        let known = self
            .source
            .as_ref()
            .map_or(load.next.offset, StreamSource::stream_next);
        self.shared.board.update(&self.key, |status| {
            status.push_records = load.records;
            status.stream_next = status.stream_next.max(known);
        });
    }

    fn request(&self, base: Option<Position>, load: PushContent) -> pb::PushRequest {
        let known = self
            .source
            .as_ref()
            .map_or(Offset::START, StreamSource::stream_next);
        let known = known.max(self.shared.board.stream_next(&self.key.cursor.stream));
        pb::PushRequest {
            batches: load.batches,
            stream_next_offset: known.max(load.next.offset).get(),
            omitted: load.omitted,
            ..cursor_request::empty(&self.key, base, load.next)
        }
    }

    /// Acts on the response to a push, which arrived after `took`.
    async fn handle_response(
        &mut self,
        pushed: &PushSummary,
        took: Duration,
        result: Option<push_response::Result>,
    ) -> Result<PushResult, WorkerStopped> {
        let step = match self
            .shared
            .read_context
            .metrics
            .record_response(pushed, took, result)
        {
            Ok(step) => step,
            Err(violation) => {
                let error = violation.to_string();
                if self.shared.faults.admit(&error, Instant::now()) {
                    tracing::error!(
                        stream = %self.key.cursor, subscription = &*self.key.subscription,
                        "{error}"
                    );
                }
                self.size.record_failure(pushed.records(), false);
                return self
                    .handle_push_failure(pushed, PushOutcome::Invalid.text(), &error)
                    .await;
            }
        };
        let cause = self.needs_check.take();
        match step {
            PushAction::Accepted(position) => {
                self.handle_accepted(pushed, took, position);
                Ok(PushResult::At(position))
            }
            PushAction::Resume(position) => {
                self.handle_mismatch(pushed, cause, Some(position)).await?;
                Ok(PushResult::At(position))
            }
            PushAction::StartOver => {
                self.handle_mismatch(pushed, cause, None).await?;
                Ok(PushResult::Failed)
            }
            PushAction::AcceptedNothing => {
                let message = "the application accepted none of the records; it should return NotReady if \
                 it cannot process them now";
                self.size.record_failure(pushed.records(), false);
                self.handle_push_failure(pushed, PushOutcome::Invalid.text(), message)
                    .await
            }
            PushAction::Wait(advised) => {
                // `NotReady` is unrelated to the records, so the push size stays the same.
                let message = "the application is not ready";
                let error = self.record_failure(pushed, PushOutcome::NotReady.text(), message);
                let wait = self
                    .delays
                    .after_not_ready(advised, self.shared.read_context.client.entropy());
                self.retry_after(wait, error, self.is_shard().then_some(message))
                    .await
            }
            PushAction::PushBefore(rejected) => {
                self.size.record_rejection(pushed.records(), rejected);
                Ok(PushResult::Failed)
            }
            PushAction::Rejected { offset, reason } => {
                self.handle_rejection(
                    Position {
                        offset,
                        ..pushed.next
                    },
                    reason,
                )
                .await?;
                Ok(PushResult::Failed)
            }
        }
    }

    /// Continues at the position that the application has instead of the push's base.
    async fn handle_mismatch(
        &mut self,
        pushed: &PushSummary,
        cause: Option<CheckCause>,
        actual: Option<Position>,
    ) -> Result<(), WorkerStopped> {
        // Another stream may have noticed the same restore during this push.
        let is_known = self.mismatches.has_changed().unwrap_or(false);
        if !is_known
            && pushed
                .base
                .is_some_and(|base| must_check_all(cause, base, actual))
        {
            self.shared.checks.check_all();
            self.mismatches.mark_unchanged();
        }
        self.halt = None;
        self.failed_push = None;
        let seal = actual.and_then(ShardCount::of_seal);
        // After a restore, a shard's position may no longer be the one to which the seals lead.
        let is_usable = |actual: &Position| {
            let has_advanced = pushed.base.is_some_and(|base| has_advanced(base, *actual));
            seal.is_none() && (has_advanced || !self.is_shard())
        };
        if let Some(position) = actual.filter(is_usable) {
            self.log_mismatch(Some(position));
            self.track_omissions(position);
            self.resume_at(position);
        } else {
            if seal.is_none() {
                self.log_mismatch(actual);
            }
            self.group.forget();
            self.stored_position = None;
            self.source = None;
            self.shared
                .board
                .update(&self.key, |status| status.accepted = None);
        }
        if let Some(count) = seal.filter(|_| !self.is_shard()) {
            self.halt(
                HaltReason::Shards(ShardFault::TooFew(count)),
                &HaltContext::default(),
            );
        }
        let wait = self
            .delays
            .after_resume(self.shared.read_context.client.entropy());
        self.pause(Some(wait)).await
    }

    /// Logs the position that the application has instead of the expected one. A restore affects
    /// all shards of a stream, so only one of them logs it.
    fn log_mismatch(&self, actual: Option<Position>) {
        let event = format!("{} mismatch {}", self.key.cursor.stream, actual.is_some());
        if self.is_shard() && !self.shared.faults.admit(&event, Instant::now()) {
            return;
        }
        let (stream, subscription) = (&self.key.cursor, &*self.key.subscription);
        if let Some(position) = actual {
            tracing::info!(
                %stream, subscription, "resuming at the application's position {position}"
            );
        } else if self.is_shard() {
            tracing::warn!(%stream, subscription, "the application has lost the shard's position");
        } else {
            tracing::warn!(
                %stream, subscription, "the application has lost its position; starting over"
            );
        }
    }

    fn handle_accepted(&mut self, pushed: &PushSummary, took: Duration, position: Position) {
        let records = records_before(&pushed.runs, position.offset);
        if records > 0 {
            self.size
                .record_accepted(records, took, self.applied.push_timeout);
            self.omissions.reset();
        } else {
            self.track_omissions(position);
        }
        if records > 0 || pushed.is_move {
            self.failed_push = None;
        }
        // A successful position check does not mean that the failed records would succeed.
        if self.failed_push.is_none() {
            self.delays.reset();
        }
        self.resume_at(position);
    }

    /// Handles a position that the application reported without accepting records.
    fn track_omissions(&mut self, position: Position) {
        // A shard reports a later position than the one that it has stored.
        let reported = self.applied.parked.map(|run| {
            let offset = if self.is_shard() {
                position.offset
            } else {
                run.up_to.offset
            };
            ParkedRun {
                up_to: Position {
                    offset: offset.min(run.up_to.offset),
                    ..run.up_to
                },
                ..run
            }
        });
        let Some(omission) = self.omissions.observe(position, reported) else {
            return;
        };
        self.size.record_omission();
        if let Omission::Skipped { records, .. } = omission {
            self.shared
                .read_context
                .metrics
                .skipped_records
                .inc_by(records);
            tracing::info!(
                stream = %self.key.cursor, subscription = &*self.key.subscription,
                "skipped {records} records before {position}"
            );
        }
    }

    fn resume_at(&mut self, position: Position) {
        let has_moved = self.stored_position.replace(position) != Some(position);
        if has_moved {
            self.moved_at = Instant::now();
        }
        let kept = match &mut self.source {
            // The source may be in a later epoch than a position that has not moved.
            Some(source) if has_moved => source.advance(position),
            Some(_) | None => Ok(true),
        };
        match kept {
            Ok(true) => self.update_caught_up(),
            Ok(false) => self.source = None,
            Err(error) => {
                tracing::error!(
                    stream = %self.key.cursor, "discarding the read-ahead buffer: {error}"
                );
                self.source = None;
            }
        }
        let time_ms = self.source.as_ref().and_then(StreamSource::first_time_ms);
        let parked_in_a_row = self.omissions.parked_in_a_row();
        let retry_hash = retry_hash(&self.applied.retry_token);
        self.shared.board.update(&self.key, |status| {
            status.stream_next = status.stream_next.max(position.offset);
            (status.parked_in_a_row, status.retry_hash) = (parked_in_a_row, retry_hash);
            if has_moved {
                // A halted shard has no buffer, and stores a position that it has already reported.
                let is_reported = status.accepted.replace(position) == Some(position);
                if self.halt.is_none() || !is_reported {
                    status.unaccepted_time_ms = time_ms.unwrap_or(0);
                }
            }
        });
        if has_moved && parked_in_a_row > 0 {
            // The pusher's next process continues the count from the Writer's copy.
            self.shared.board.request_report(&self.key.subscription);
        }
    }

    /// Records a failed push and backs off before the retry.
    async fn handle_push_failure(
        &mut self,
        pushed: &PushSummary,
        reason: &'static str,
        error: &str,
    ) -> Result<PushResult, WorkerStopped> {
        let described = self.record_failure(pushed, reason, error);
        let wait = self
            .delays
            .after_failure(self.shared.read_context.client.entropy());
        // An unreachable application is one fault, whichever records each stream was pushing.
        let fault = (reason == PushFailure::Unreachable.text()).then_some(reason);
        // Shards that fail in the same way differ only in their offsets.
        let fault = fault.or(self.is_shard().then_some(error));
        self.retry_after(wait, described, fault).await
    }

    /// Remembers a failed push, except a position check. Returns the error, prefixed with the
    /// offsets of the records.
    fn record_failure(
        &mut self,
        pushed: &PushSummary,
        reason: &'static str,
        error: &str,
    ) -> String {
        let error = pushed.describe(error);
        if pushed.records() > 0 || pushed.is_move {
            let moved_from = pushed.base.filter(|_| pushed.is_move);
            let first_offset = moved_from.map_or(pushed.first(), |base| base.offset);
            // Any outage can break one push. Before the second, the application has responded to a
            // position check.
            let crashes = reason == PushFailure::Unreachable.text()
                && self.disconnected_at == [Some(pushed.first()); 2];
            // An application that is unreachable or not ready has not looked at the record.
            let record_fails = pushed.records() == 1
                && (crashes
                    || [PushFailure::Failed, PushFailure::Timeout]
                        .map(PushFailure::text)
                        .contains(&reason));
            let failed = FailedPush {
                first_offset,
                reason,
                error: error.clone(),
                record_fails,
            };
            self.failed_push = Some(failed);
        }
        error
    }

    async fn back_off(&mut self, message: String) -> Result<PushResult, WorkerStopped> {
        let wait = self
            .delays
            .after_failure(self.shared.read_context.client.entropy());
        self.retry_after(wait, message, None).await
    }

    async fn retry_after(
        &mut self,
        wait: Duration,
        message: String,
        fault: Option<&str>,
    ) -> Result<PushResult, WorkerStopped> {
        // Keep reporting a halt, because it matters more than an unreachable application.
        if self.halt.is_none() {
            self.report_retrying(&message, fault);
        } else if let Some(halt @ HaltReason::Shards(_)) = &self.halt {
            // The handler may have been replaced by one that fails in another way.
            let message = format!("{}; since then: {message}", self.halt_summary());
            self.set_state(halt.state(), message);
        }
        if self.delays.failures() > FAILURES_WITH_READ_AHEAD_MAX
            || wait > WAIT_WITH_READ_AHEAD_MAX
            || self.shared.read_context.budget.is_contended()
        {
            self.source = None;
        }
        self.release_turns();
        // The application may still apply the abandoned push. The next push detects that.
        self.pause(Some(wait)).await?;
        Ok(PushResult::Failed)
    }

    /// Waits for `wait`, or indefinitely if it is `None`. A settings change ends the wait early.
    async fn pause(&mut self, wait: Option<Duration>) -> Result<(), WorkerStopped> {
        if wait == Some(Duration::ZERO) {
            return Ok(());
        }
        let until = wait.map(|wait| Instant::now() + wait);
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(WorkerStopped),
            changed = self.settings.changed() => changed.map_err(|_gone| WorkerStopped),
            () = lease::wait_until_lost(&mut self.lease), if until.is_some() => Ok(()),
            () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => Ok(()),
        }
    }

    /// Publishes the stream's state on the board. Returns whether it changed.
    fn set_state(&self, state: PushState, message: String) -> bool {
        self.shared.board.update(&self.key, |status| {
            status.state = state;
            status.message = message;
            status.failed_push.clone_from(&self.failed_push);
        })
    }

    /// Publishes an error, and logs it unless another stream has. `fault` identifies it for that
    /// purpose if the messages of the streams differ.
    fn report_retrying(&self, error: &str, fault: Option<&str>) {
        let message = match &self.failed_push {
            Some(failed) => failed.chain_error(error),
            None => error.to_owned(),
        };
        if self.set_state(PushState::Retrying, message.clone())
            && self
                .shared
                .faults
                .admit(fault.unwrap_or(error), Instant::now())
        {
            tracing::warn!(
                stream = %self.key.cursor, subscription = &*self.key.subscription, "{message}"
            );
        }
    }

    /// Publishes `state`, unless a push has failed. Its error is then reported until the
    /// application accepts records.
    fn report_progress(&self, state: PushState) {
        let (state, message) = match &self.failed_push {
            Some(failed) => (PushState::Retrying, failed.error.clone()),
            None => (state, String::new()),
        };
        self.set_state(state, message);
    }

    fn set_state_unless_failing(&self, state: PushState) {
        if self.delays.failures() == 0 {
            self.set_state(state, String::new());
        }
    }

    fn set_stream_next(&self, stream_next: Offset) {
        self.shared
            .board
            .update(&self.key, |status| status.stream_next = stream_next);
    }

    /// Marks the stream as caught up if the application has reached its end.
    fn update_caught_up(&self) {
        let Some((stored, source)) = self.stored_position.zip(self.source.as_ref()) else {
            return;
        };
        let accepted = self.passed_offset(stored).unwrap_or(stored.offset);
        if has_caught_up(accepted, source.end_of_stream(), Instant::now()) {
            self.shared.board.mark_caught_up(&self.key);
        }
    }

    /// Handles the error that terminated the source.
    async fn handle_read_error(
        &mut self,
        stored: Position,
        error: read::Error,
    ) -> Result<(), WorkerStopped> {
        let was_read = self
            .source
            .take()
            .is_some_and(|source| source.scanned().offset > stored.offset);
        if was_read {
            // The refusal applies to a later position, which the application may never reach in
            // this epoch. Reading again from the application's own position gives the relevant
            // result.
            return Ok(());
        }
        let refusal = match error {
            read::Error::Refused(refusal) => *refusal,
            read::Error::NoAnswer { last } => return self.back_off(last).await.map(drop),
        };
        let halt = match classify_refused_read(stored, &refusal) {
            RefusalAction::Halt(halt) => Some(halt),
            RefusalAction::QueryLeader => None,
            RefusalAction::Retry => return self.back_off(refusal.message).await.map(drop),
        };
        // Even a certain halt needs the leader's view, for the command in its message.
        let Some(stream) = self.fetch_from_leader().await? else {
            return Ok(());
        };
        self.set_stream_next(stream.next_offset);
        let Some(halt) = halt.or_else(|| check_against_leader(stored, stream)) else {
            return self.back_off(refusal.message).await.map(drop);
        };
        self.halt_in(stream, halt).await
    }

    /// Fetches the leader's view of the stream. On failure, backs off and returns `None`.
    async fn fetch_from_leader(&mut self) -> Result<Option<StreamView>, WorkerStopped> {
        let fetching = self.shared.stream_view(&self.key.cursor.stream);
        let message = match self
            .stop
            .run_until_cancelled(fetching)
            .await
            .ok_or(WorkerStopped)?
        {
            Ok(stream) => return Ok(Some(stream)),
            Err(message) => message,
        };
        self.back_off(message).await?;
        Ok(None)
    }

    fn has_lease(&self) -> bool {
        self.lease.borrow().is_held()
    }

    /// Waits for the lease. The known position is discarded, because the active pusher advances it
    /// if both share a database.
    async fn wait_for_lease(&mut self) -> Result<(), WorkerStopped> {
        self.stored_position = None;
        self.omissions.stand_by();
        self.halt = None;
        self.source = None;
        // Keep the push size: the lease may return soon, with the application as slow as before.
        (self.delays, self.failed_push) = (RetryDelays::new(), None);
        self.forget_next_push();
        self.needs_check = Some(CheckCause::Event);
        let has_changed = self.shared.board.update(&self.key, |status| {
            status.accepted = None;
            status.state = PushState::Standby;
            status.message.clear();
            status.failed_push = None;
        });
        if has_changed {
            // This report frees a revoked stream for its next holder.
            self.shared.board.request_report(&self.key.subscription);
        }
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(WorkerStopped),
            changed = self.settings.changed() => changed.map_err(|_gone| WorkerStopped),
            () = lease::wait_until_held(&mut self.lease) => Ok(()),
        }
    }
}

/// Reads ahead into `source`. Without a source, the future never completes.
async fn read_ahead(source: Option<&mut StreamSource>) {
    match source {
        Some(source) => source.read_ahead().await,
        None => std::future::pending().await,
    }
}

fn summary(base: Option<Position>, load: &PushContent) -> PushSummary {
    let passes_records = base.is_some_and(|base| base.offset != load.next.offset);
    let is_move = load.omitted.is_some() || (load.records == 0 && passes_records);
    PushSummary {
        base,
        next: load.next,
        runs: load.runs.clone(),
        is_move,
    }
}

/// Waits until a skip is added for one of these offsets.
async fn wait_until_skipped(
    mut settings: watch::Receiver<Arc<StreamSettings>>,
    before: Arc<StreamSettings>,
    pushed: Range<Offset>,
) {
    let is_skipped = |now: &Arc<StreamSettings>| now.skips.has_new_skip(&before.skips, &pushed);
    if settings.wait_for(is_skipped).await.is_err() {
        std::future::pending::<()>().await;
    }
}
