//! [`StreamWorker`]: the loop that reads one stream of one subscription and pushes it to the
//! application.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_client::{connection, read};
use pyramid_protocol::pb::v1::push_response;
use pyramid_protocol::pb::v1::{self as pb, PushState, StartFrom};
use pyramid_protocol::{Backoff, Entropy, Offset, Position};
use pyramid_telemetry::metrics::Label;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::application::{self, ApplicationClient};
use crate::config::Timing;
use crate::drain::DrainCoordinator;
use crate::health::has_caught_up;
use crate::lease::{self, Lease};
use crate::metrics::{PushFailure, PushOutcome};
use crate::negotiation::{
    HaltReason, PushAction, PushSummary, RefusalAction, StreamView, check_against_leader,
    classify_refused_read,
};
use crate::push_size::{InFlightBytes, PushSize};
use crate::source::{PushContent, ReadContext, StreamSource};
use crate::status::{FailedPush, StatusBoard, StreamKey};

/// The number of consecutive failures after which the read-ahead buffer is released for other
/// streams. It is refilled when the application recovers.
const FAILURES_WITH_READ_AHEAD_MAX: u32 = 3;
/// The read-ahead buffer is also released before a backoff that is longer than this.
const WAIT_WITH_READ_AHEAD_MAX: Duration = Duration::from_secs(1);

/// The settings of a stream, from its assignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamSettings {
    /// The id of the stream that currently has the name. A change only wakes the worker.
    pub(crate) stream_id: u64,
    pub(crate) start_from: StartFrom,
    pub(crate) paused: bool,
    pub(crate) push_timeout: Duration,
}

/// The state that the workers of a subscription share.
#[derive(Clone, Debug)]
pub(crate) struct WorkerContext {
    pub(crate) read_context: ReadContext,
    pub(crate) board: StatusBoard,
    /// Limits the concurrent pushes to one application.
    pub(crate) push_slots: Arc<Semaphore>,
    pub(crate) in_flight: InFlightBytes,
    pub(crate) timing: Timing,
    pub(crate) drain: DrainCoordinator,
}

/// Pushes one stream.
pub(crate) struct StreamWorker {
    shared: WorkerContext,
    key: StreamKey,
    application: ApplicationClient,
    settings: watch::Receiver<StreamSettings>,
    lease: watch::Receiver<Lease>,
    disconnects: watch::Receiver<u64>,
    stop: CancellationToken,

    /// The position that the application last reported. If `None`, a first push queries it.
    stored_position: Option<Position>,
    /// Whether the application's position must be checked before more records are pushed.
    needs_check: bool,
    /// The reason why the stream is halted, if it is.
    halt: Option<HaltReason>,
    source: Option<StreamSource>,
    delays: RetryDelays,
    size: PushSize,
    /// The last push with records that failed, until the application accepts records.
    failed_push: Option<FailedPush>,
    last_push: Instant,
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
        key: StreamKey,
        application: ApplicationClient,
        settings: watch::Receiver<StreamSettings>,
        lease: watch::Receiver<Lease>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            disconnects: application.disconnects(),
            shared,
            key,
            application,
            settings,
            lease,
            stop,
            stored_position: None,
            needs_check: true,
            halt: None,
            source: None,
            delays: RetryDelays::new(),
            size: PushSize::new(),
            failed_push: None,
            last_push: Instant::now(),
        }
    }

    /// Pushes until the worker is stopped, and then waits for any push in flight.
    pub(crate) async fn run(mut self) {
        while !self.stop.is_cancelled() && self.step().await.is_ok() {}
    }

    /// Performs the next action for the current state.
    async fn step(&mut self) -> Result<(), WorkerStopped> {
        if self.settings.borrow_and_update().paused {
            self.source = None;
            self.needs_check = true;
            self.forget_failures();
            self.set_state(PushState::Paused, String::new());
            return self.pause(None).await;
        }
        if !self.has_lease() {
            return self.wait_for_lease().await;
        }
        self.handle_lost_connection();
        // Check the position even while reads fail, so that a lost database is always detected.
        if self.halt.is_none() && self.last_push.elapsed() >= self.shared.timing.idle_check {
            self.needs_check = true;
        }
        match self.stored_position {
            None => self.first_push().await,
            Some(stored) if self.needs_check => self.check_position(stored).await,
            Some(_) if self.halt.is_some() => self.wait_while_halted().await,
            Some(stored) => self.deliver(stored).await,
        }
    }

    /// After a disconnect, the application may be a new process. Its position is checked again, and
    /// it may accept a record that the old process rejected.
    fn handle_lost_connection(&mut self) {
        if self.disconnects.has_changed().unwrap_or(false) {
            self.disconnects.mark_unchanged();
            self.needs_check = true;
            self.halt.take_if(|halt| matches!(halt, HaltReason::Rejected { .. }));
        }
    }

    fn forget_failures(&mut self) {
        (self.delays, self.size, self.failed_push) = (RetryDelays::new(), PushSize::new(), None);
    }

    /// Queries the application's position, and proposes a start position in case it has none.
    async fn first_push(&mut self) -> Result<(), WorkerStopped> {
        self.set_state_unless_failing(PushState::Asking);
        let Some(stream) = self.fetch_from_leader().await? else { return Ok(()) };
        self.set_stream_next(stream.next_offset);
        let start_from = self.settings.borrow().start_from;
        let next = crate::negotiation::first_position(start_from, stream);
        let load = PushContent { batches: Vec::new(), records: 0, next };
        self.push(None, load).await.map(drop)
    }

    /// Sends an empty push to check that the application is still at `stored`.
    async fn check_position(&mut self, stored: Position) -> Result<(), WorkerStopped> {
        if self.halt.is_none() {
            self.set_state_unless_failing(PushState::Asking);
        }
        // A position check can also introduce a new epoch, once a read has confirmed it at this
        // offset.
        let confirmed = self.source.as_ref().map(StreamSource::position).filter(|position| {
            (position.stream_id, position.offset) == (stored.stream_id, stored.offset)
        });
        let next = confirmed.unwrap_or(stored);
        let load = PushContent { batches: Vec::new(), records: 0, next };
        if let PushResult::At(position) = self.push(Some(stored), load).await? {
            if position == stored {
                self.report_halt();
            } else {
                self.halt = None;
            }
        }
        Ok(())
    }

    /// Reads and pushes the next records. Returns after each push, and whenever another event needs
    /// attention.
    async fn deliver(&mut self, stored: Position) -> Result<(), WorkerStopped> {
        if self.source.is_none() {
            self.source =
                Some(StreamSource::open(&self.shared.read_context, &self.key.stream, stored));
        }
        let Some(source) = &mut self.source else { return Ok(()) };
        if let Some(error) = source.error().cloned() {
            return self.handle_read_error(stored, error).await;
        }
        if source.is_empty() {
            return self.wait_for_records().await;
        }
        source.fill_available();
        let bytes_max = self.shared.in_flight.push_bytes_max();
        match source.next_push(bytes_max, self.size.records_max(stored.offset)) {
            Ok(load) => self.push(Some(stored), load).await.map(drop),
            Err(error) => {
                self.source = None;
                self.back_off(error.to_string()).await.map(drop)
            }
        }
    }

    /// Waits until the next position check of a halted stream is due.
    async fn wait_while_halted(&mut self) -> Result<(), WorkerStopped> {
        let check_at = Instant::now() + self.shared.timing.halt_check;
        tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(WorkerStopped),
            changed = self.disconnects.changed() => if changed.is_ok() {
                // Leave the change for the next step to handle.
                self.disconnects.mark_changed();
            },
            changed = self.settings.changed() => changed.map_err(|_gone| WorkerStopped)?,
            () = lease::wait_until_lost(&mut self.lease) => {}
            () = sleep_until(check_at) => {}
        }
        self.needs_check = true;
        Ok(())
    }

    async fn wait_for_records(&mut self) -> Result<(), WorkerStopped> {
        let Some(source) = &self.source else { return Ok(()) };
        let interrupted = source.interruption().map(str::to_owned);
        // Until the Writer has responded, the source only knows its own position.
        if let Some(end) = source.end_of_stream() {
            self.set_stream_next(end.end);
        }
        self.update_caught_up();
        match interrupted {
            None => self.report_progress(PushState::Waiting),
            Some(message) => self.report_retrying(&format!("retrying read: {message}")),
        }
        let Some(source) = &mut self.source else { return Ok(()) };
        let check_at = self.last_push + self.shared.timing.idle_check;
        tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(WorkerStopped),
            () = source.fill() => {}
            changed = self.disconnects.changed() => self.needs_check |= changed.is_ok(),
            changed = self.settings.changed() => changed.map_err(|_gone| WorkerStopped)?,
            () = lease::wait_until_lost(&mut self.lease) => {}
            () = sleep_until(check_at) => self.needs_check = true,
        }
        Ok(())
    }

    /// Sends one push, reads ahead while waiting, and handles the response.
    async fn push(
        &mut self,
        base: Option<Position>,
        load: PushContent,
    ) -> Result<PushResult, WorkerStopped> {
        let push_slots = Arc::clone(&self.shared.push_slots);
        let mut slot = tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(WorkerStopped),
            slot = push_slots.acquire() => Some(slot),
        };
        if !self.has_lease() {
            // The lease was lost while waiting for a slot. The worker enters standby next.
            return Ok(PushResult::Failed);
        }
        if load.records > 0 {
            self.report_progress(PushState::Pushing);
            let known = self.source.as_ref().map_or(load.next.offset, StreamSource::stream_next);
            self.shared.board.update(&self.key, |status| {
                status.push_records = load.records;
                status.stream_next = status.stream_next.max(known);
            });
        }
        let pushed = PushSummary { base, next: load.next, records: load.records };
        let bytes = load.batches.iter().map(Bytes::len).sum();
        let _sent = self.shared.in_flight.send(bytes);
        let request = self.request(base, load);
        let push_timeout = self.settings.borrow().push_timeout;
        let deadline = self.size.timeout(pushed.records, push_timeout);
        let started_at = Instant::now();
        // The connection may have been lost while this push waited for a slot.
        self.handle_lost_connection();
        let result = {
            let result = self.application.push(request, deadline);
            tokio::pin!(result);
            loop {
                let source = self.source.as_mut().filter(|source| source.can_read_more());
                tokio::select! {
                    biased;
                    result = &mut result => break Some(result),
                    () = self.stop.cancelled() => {
                        let wait = self.shared.drain.final_push_timeout();
                        break timeout(wait, &mut result).await.ok();
                    }
                    // A single record may get extra time, but it must not hold a slot for that
                    // long.
                    () = sleep_until(started_at + push_timeout), if slot.is_some() => slot = None,
                    () = fill(source) => {}
                }
            }
        };
        drop(slot);
        self.last_push = Instant::now();
        let Some(result) = result else { return Err(WorkerStopped) };
        self.shared.read_context.metrics.record_push(pushed.records, bytes);
        match result {
            Ok(response) => {
                self.handle_response(&pushed, started_at.elapsed(), response.result).await
            }
            Err(error) => {
                let reason = PushFailure::from(&error);
                self.shared.read_context.metrics.push_failures.inc(reason);
                let is_timeout = matches!(error, application::Error::Timeout { .. });
                if is_timeout {
                    // Retries may take a long time, so release the memory for other streams.
                    self.source = None;
                }
                self.size.record_failure(pushed.records, is_timeout);
                self.handle_push_failure(&pushed, reason.text(), &error.to_string()).await
            }
        }
    }

    fn request(&self, base: Option<Position>, load: PushContent) -> pb::PushRequest {
        let known = self.source.as_ref().map_or(Offset::START, StreamSource::stream_next);
        pb::PushRequest {
            subscription: self.key.subscription.to_string(),
            stream: self.key.stream.to_string(),
            base: base.map(pb::Position::from),
            batches: load.batches,
            next: Some(load.next.into()),
            stream_next_offset: known.max(self.known_stream_next()).max(load.next.offset).get(),
        }
    }

    /// Acts on the response to a push, which arrived after `took`.
    async fn handle_response(
        &mut self,
        pushed: &PushSummary,
        took: Duration,
        result: Option<push_response::Result>,
    ) -> Result<PushResult, WorkerStopped> {
        let step = match self.shared.read_context.metrics.record_response(pushed, took, result) {
            Ok(step) => step,
            Err(violation) => {
                tracing::error!(stream = %self.key.stream, subscription = &*self.key.subscription, "{violation}");
                self.size.record_failure(pushed.records, false);
                return self
                    .handle_push_failure(
                        pushed,
                        PushOutcome::Invalid.text(),
                        &violation.to_string(),
                    )
                    .await;
            }
        };
        self.needs_check = false;
        match step {
            PushAction::Accepted(position) => {
                self.handle_accepted(pushed, took, position);
                Ok(PushResult::At(position))
            }
            PushAction::Resume(position) => {
                tracing::info!(
                    stream = %self.key.stream, subscription = &*self.key.subscription,
                    "resuming at the application's position {position}"
                );
                self.halt = None;
                self.failed_push = None;
                self.resume_at(position);
                let wait = self.delays.after_resume(self.shared.read_context.client.entropy());
                self.pause(Some(wait)).await?;
                Ok(PushResult::At(position))
            }
            PushAction::StartOver => {
                tracing::warn!(
                    stream = %self.key.stream, subscription = &*self.key.subscription,
                    "the application has lost its position; starting over"
                );
                self.halt = None;
                self.failed_push = None;
                self.stored_position = None;
                self.source = None;
                self.shared.board.update(&self.key, |status| status.accepted = None);
                let wait = self.delays.after_resume(self.shared.read_context.client.entropy());
                self.pause(Some(wait)).await?;
                Ok(PushResult::Failed)
            }
            PushAction::AcceptedNothing => {
                let message = "the application accepted none of the records; it should return NotReady if \
                 it cannot process them now";
                self.size.record_failure(pushed.records, false);
                self.handle_push_failure(pushed, PushOutcome::Invalid.text(), message).await
            }
            PushAction::Wait(advised) => {
                // `NotReady` is unrelated to the records, so the push size stays the same.
                let message = "the application is not ready";
                let error = self.record_failure(pushed, PushOutcome::NotReady.text(), message);
                let wait =
                    self.delays.after_not_ready(advised, self.shared.read_context.client.entropy());
                self.retry_after(wait, error).await
            }
            PushAction::PushBefore(rejected) => {
                self.size.record_rejection(pushed.records, rejected);
                Ok(PushResult::Failed)
            }
            PushAction::Halt(halt) => {
                self.halt(halt);
                Ok(PushResult::Failed)
            }
        }
    }

    fn handle_accepted(&mut self, pushed: &PushSummary, took: Duration, position: Position) {
        let base = pushed.base.map_or(position.offset, |base| base.offset);
        let records = position.offset.get().saturating_sub(base.get());
        if records > 0 {
            self.size.record_accepted(records, took, self.settings.borrow().push_timeout);
            self.failed_push = None;
        }
        // A successful position check does not mean that the failed records would succeed.
        if self.failed_push.is_none() {
            self.delays.reset();
        }
        self.resume_at(position);
    }

    fn resume_at(&mut self, position: Position) {
        self.stored_position = Some(position);
        let kept = match &mut self.source {
            Some(source) => source.advance(position),
            None => Ok(true),
        };
        match kept {
            Ok(true) => self.update_caught_up(),
            Ok(false) => self.source = None,
            Err(error) => {
                tracing::error!(stream = %self.key.stream, "discarding the read-ahead buffer: {error}");
                self.source = None;
            }
        }
        self.shared.board.update(&self.key, |status| {
            status.accepted = Some(position);
            status.stream_next = status.stream_next.max(position.offset);
        });
    }

    fn halt(&mut self, halt: HaltReason) {
        self.failed_push = None;
        let (state, message) = (halt.state(), halt.to_string());
        if self.set_state(state, message.clone()) {
            tracing::error!(
                stream = %self.key.stream, subscription = &*self.key.subscription,
                "stream halted: {message}"
            );
        }
        self.halt = Some(halt);
        self.source = None;
    }

    /// Reports the halt again after a position check found no change.
    fn report_halt(&mut self) {
        if let Some(halt) = &self.halt {
            let (state, message) = (halt.state(), halt.to_string());
            self.set_state(state, message);
        }
    }

    /// Records a failed push and backs off before the retry.
    async fn handle_push_failure(
        &mut self,
        pushed: &PushSummary,
        reason: &'static str,
        error: &str,
    ) -> Result<PushResult, WorkerStopped> {
        let error = self.record_failure(pushed, reason, error);
        self.back_off(error).await
    }

    /// Remembers a failed push if it had records. Returns the error, prefixed with their offsets.
    fn record_failure(
        &mut self,
        pushed: &PushSummary,
        reason: &'static str,
        error: &str,
    ) -> String {
        let error = pushed.describe(error);
        if pushed.records > 0 {
            let failed = FailedPush { first_offset: pushed.first(), reason, error: error.clone() };
            self.failed_push = Some(failed);
        }
        error
    }

    async fn back_off(&mut self, message: String) -> Result<PushResult, WorkerStopped> {
        let wait = self.delays.after_failure(self.shared.read_context.client.entropy());
        self.retry_after(wait, message).await
    }

    async fn retry_after(
        &mut self,
        wait: Duration,
        message: String,
    ) -> Result<PushResult, WorkerStopped> {
        // Keep reporting a halt, because it matters more than an unreachable application.
        if self.halt.is_none() {
            self.report_retrying(&message);
        }
        if self.delays.failures() > FAILURES_WITH_READ_AHEAD_MAX || wait > WAIT_WITH_READ_AHEAD_MAX
        {
            self.source = None;
        }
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

    fn report_retrying(&self, error: &str) {
        let message = match &self.failed_push {
            Some(failed) => failed.chain_error(error),
            None => error.to_owned(),
        };
        if self.set_state(PushState::Retrying, message.clone()) {
            tracing::warn!(
                stream = %self.key.stream, subscription = &*self.key.subscription, "{message}"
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
        self.shared.board.update(&self.key, |status| status.stream_next = stream_next);
    }

    fn known_stream_next(&self) -> Offset {
        let statuses = self.shared.board.statuses_of(self.key.stream.as_str());
        statuses.iter().map(|status| status.stream_next).max().unwrap_or_default()
    }

    /// Marks the stream as caught up if the application has reached its end.
    fn update_caught_up(&self) {
        let Some((stored, source)) = self.stored_position.zip(self.source.as_ref()) else { return };
        if has_caught_up(stored.offset, source.end_of_stream(), Instant::now()) {
            self.shared.board.mark_caught_up(&self.key);
        }
    }

    /// Handles the error that terminated the source.
    async fn handle_read_error(
        &mut self,
        stored: Position,
        error: read::Error,
    ) -> Result<(), WorkerStopped> {
        let was_read = self.source.take().is_some_and(|source| !source.is_empty());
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
            RefusalAction::QueryLeader => {
                let Some(stream) = self.fetch_from_leader().await? else { return Ok(()) };
                self.set_stream_next(stream.next_offset);
                check_against_leader(stored, stream)
            }
            RefusalAction::Retry => None,
        };
        let Some(halt) = halt else { return self.back_off(refusal.message).await.map(drop) };
        self.halt(halt);
        Ok(())
    }

    /// Fetches the leader's view of the stream. On failure, backs off and returns `None`.
    async fn fetch_from_leader(&mut self) -> Result<Option<StreamView>, WorkerStopped> {
        let request =
            pb::GetStreamRequest { stream: self.key.stream.to_string(), min_next_offset: None };
        let client = self.shared.read_context.client.clone();
        let result = tokio::select! {
            biased;
            () = self.stop.cancelled() => return Err(WorkerStopped),
            result = client.get_stream(request) => result,
        };
        let message = match result.as_ref().map(StreamView::try_from) {
            Ok(Ok(stream)) => return Ok(Some(stream)),
            Ok(Err(no_id)) => no_id.to_string(),
            Err(connection::Error::Refused(refusal)) => {
                format!("the Writer refused: {}", refusal.message)
            }
            Err(error) => error.to_string(),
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
        self.halt = None;
        self.source = None;
        // Keep the push size: the lease may return soon, with the application as slow as before.
        (self.delays, self.failed_push) = (RetryDelays::new(), None);
        self.needs_check = true;
        self.shared.board.update(&self.key, |status| {
            status.accepted = None;
            status.state = PushState::Standby;
            status.message.clear();
            status.failed_push = None;
        });
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(WorkerStopped),
            changed = self.settings.changed() => changed.map_err(|_gone| WorkerStopped),
            () = lease::wait_until_held(&mut self.lease) => Ok(()),
        }
    }
}

/// Reads ahead into `source`. Without a source, the future never completes.
async fn fill(source: Option<&mut StreamSource>) {
    match source {
        Some(source) => source.fill().await,
        None => std::future::pending().await,
    }
}

/// The initial backoff after a failed push.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The maximum delay that an application may request, so that a unit mistake cannot stall a stream
/// for days.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// The number of consecutive position corrections that are followed without a delay. A restored
/// database causes one, and a shared database causes a few.
const IMMEDIATE_RESUMES_MAX: u32 = 3;

/// The retry delays of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RetryDelays {
    failures: Backoff,
    resumes: u32,
}

impl RetryDelays {
    const fn new() -> Self {
        Self { failures: Backoff::new(BACKOFF_MIN, BACKOFF_MAX), resumes: 0 }
    }

    /// Returns the delay after a failure.
    fn after_failure(&mut self, entropy: &dyn Entropy) -> Duration {
        self.failures.next_jittered(entropy)
    }

    /// Returns the delay after `NotReady`: the application's suggestion (capped), or the backoff.
    fn after_not_ready(&mut self, advised: Option<Duration>, entropy: &dyn Entropy) -> Duration {
        let own = self.failures.next_jittered(entropy);
        advised.map_or(own, |advised| advised.min(RETRY_AFTER_MAX))
    }

    /// Returns the delay after a position correction. The first few corrections have none.
    fn after_resume(&mut self, entropy: &dyn Entropy) -> Duration {
        self.resumes = self.resumes.saturating_add(1);
        if self.resumes <= IMMEDIATE_RESUMES_MAX {
            Duration::ZERO
        } else {
            self.failures.next_jittered(entropy)
        }
    }

    /// Returns the number of consecutive failures.
    fn failures(&self) -> u32 {
        self.failures.failures()
    }

    /// Resets the delays after accepted records or a successful position check.
    fn reset(&mut self) {
        *self = Self::new();
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::SeededEntropy;

    use super::*;

    #[test]
    fn backoff_grows_up_to_a_limit() {
        let entropy = SeededEntropy::new(3);
        let mut delays = RetryDelays::new();
        let first = delays.after_failure(&entropy);
        assert!(BACKOFF_MIN / 2 <= first && first <= BACKOFF_MIN, "{first:?}");
        for _ in 0..20 {
            delays.after_failure(&entropy);
        }
        let long = delays.after_failure(&entropy);
        assert!(BACKOFF_MAX / 2 <= long && long <= BACKOFF_MAX, "{long:?}");
        delays.reset();
        assert_eq!(delays, RetryDelays::new());
    }

    #[test]
    fn requested_delay_is_capped() {
        let entropy = SeededEntropy::new(3);
        let mut delays = RetryDelays::new();
        for (advised, waited) in [
            (Duration::from_millis(1), Duration::from_millis(1)),
            (RETRY_AFTER_MAX, RETRY_AFTER_MAX),
            (RETRY_AFTER_MAX + Duration::from_millis(1), RETRY_AFTER_MAX),
        ] {
            assert_eq!(delays.after_not_ready(Some(advised), &entropy), waited);
        }
        assert!(delays.after_not_ready(None, &entropy) > Duration::ZERO);
    }

    #[test]
    fn only_the_first_corrections_have_no_delay() {
        let entropy = SeededEntropy::new(3);
        let mut delays = RetryDelays::new();
        for _ in 0..IMMEDIATE_RESUMES_MAX {
            assert_eq!(delays.after_resume(&entropy), Duration::ZERO);
        }
        assert!(delays.after_resume(&entropy) > Duration::ZERO);
    }
}
