//! [`Executor`]: turns each [`Action`] into a request or a wait, and holds the slots and the memory
//! that it has acquired. `docs/decisions/0025-shared-resources.md` has the rules for those.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use pyramid_client::{AppendSession, append, connection, read};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Position, StreamName};
use pyramid_runtime::{Backoff, Reservation};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::action::{Action, Event, FinishedPush, Probe, Purpose, Push, Slot};
use super::archive::{ARCHIVE_IS_LATE, ArchiveGoal, ArchiveOutcome};
use super::causes::CauseTracker;
use super::context::WorkerContext;
use super::machine::Delivery;
use super::shard_group::GroupClient;
use super::start;
use crate::application::adapter::Adapter;
use crate::application::negotiation::PushSummary;
use crate::application::{ApplicationClient, SendResult};
use crate::memory::PushReservation;

/// The pauses between the queries of a wait for the archive. A pusher may not read its parking stream,
/// so it has to poll.
const ARCHIVE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// A longer wait for the archive is reported, and then repeated.
const ARCHIVE_WAIT_MAX: Duration = Duration::from_secs(10);

/// The memory that a small record takes as an event and as a line, while its batch is posted.
const BATCH_RECORD_BYTES: usize = 400;

/// Performs the actions of one delivery.
pub(super) struct Executor {
    shared: Arc<WorkerContext>,
    stream: StreamName,
    group: GroupClient,
    /// The handler of the pushes, if the subscription is at-least-once.
    adapter: Option<Box<Adapter>>,
    /// Whether the application has accepted records with the handler's identity in their ticket.
    has_stored_identity: bool,
    causes: CauseTracker,
    retry_slot: Option<OwnedSemaphorePermit>,
    /// The memory for the next push with records.
    reservation: Option<PushReservation>,
    /// These three are only kept for the action that directly follows their acquisition.
    turn: Option<OwnedSemaphorePermit>,
    push_slot: Option<OwnedSemaphorePermit>,
    park_slot: Option<Reservation>,
}

impl Executor {
    pub(super) fn new(
        shared: Arc<WorkerContext>,
        stream: StreamName,
        group: GroupClient,
        adapter: Option<Adapter>,
    ) -> Self {
        Self {
            shared,
            stream,
            group,
            adapter: adapter.map(Box::new),
            has_stored_identity: false,
            causes: CauseTracker::default(),
            retry_slot: None,
            reservation: None,
            turn: None,
            push_slot: None,
            park_slot: None,
        }
    }

    /// Returns the result of an action, if it has one. The future may be dropped at any time. The
    /// large and rare ones within it are boxed, because a pusher can have thousands of workers.
    pub(super) async fn execute(
        &mut self,
        action: Action,
        push_timeout: Duration,
    ) -> Option<Event> {
        let is_send = matches!(action, Action::Send { .. });
        let is_park = matches!(action, Action::Park(..));
        let turn = self.turn.take().filter(|_| is_send);
        let push_slot = self.push_slot.take().filter(|_| is_send);
        let _park_slot = self.park_slot.take().filter(|_| is_park);
        let event = match action {
            // The worker owns the reader, because records end a wait.
            Action::Read(_) => return None,
            Action::Suspend | Action::Wait { until: None, .. } => pending().await,
            Action::Wait {
                until: Some(until), ..
            } => {
                sleep_until(until).await;
                return None;
            }
            Action::BackOff(wait) => {
                self.retry_slot = None;
                sleep(wait).await;
                return None;
            }
            Action::Reserve(push) => Event::Reserved(self.reserve(push).await?),
            Action::Acquire(slot) => self.acquire(slot).await,
            Action::Send {
                request,
                summary,
                timeout: limit,
            } => {
                let _reservation = self.reservation.take_if(|_| summary.records() > 0);
                let adapter = self.adapter.as_deref_mut();
                let mut sending = pin!(send(
                    &self.group,
                    adapter,
                    &mut self.has_stored_identity,
                    &mut self.causes,
                    request,
                    summary,
                    limit
                ));
                if let Ok(push) = timeout(push_timeout, &mut sending).await {
                    return push.map(Event::Pushed);
                }
                // The push has a single record, and has been given more than the timeout. It frees
                // its push slot for other streams. If it holds a turn of a limited application, it
                // keeps its retry slot, which bounds how many turns slow pushes can take.
                drop(push_slot);
                self.retry_slot.take_if(|_| turn.is_none());
                Event::Pushed(sending.await?)
            }
            Action::Park(rejection, request) => {
                Event::Parked(rejection, Box::pin(self.append(request)).await)
            }
            Action::AwaitArchive(goal) => {
                let outcome = Box::pin(self.await_archive(&goal)).await;
                Event::Archived(goal, outcome)
            }
            Action::Fetch(purpose) => Box::pin(self.fetch(purpose)).await,
            Action::Probe(position) => {
                let probe = timeout(self.shared.timing.call_timeout, self.probe(position)).await;
                Event::Probed(probe.unwrap_or(Probe::TimedOut))
            }
            Action::Resolve => {
                let found = Box::pin(self.group.resolve()).await;
                found.map_or_else(Event::Failed, Event::Resolved)
            }
            Action::Verify => Event::Verified(Box::pin(self.group.query_own()).await),
            // The position check that follows reports any failure.
            Action::CheckMarker => Event::MarkerChecked {
                is_missing: Box::pin(self.group.finds_marker()).await == Ok(false),
            },
            Action::PassGate(stream) => {
                let gate = Box::pin(self.group.pass_gate(stream)).await;
                gate.map_or_else(Event::Failed, |gate| Event::Gate(stream, gate))
            }
            Action::Survey(halt, stream) => {
                let survey = Box::pin(self.group.survey(stream)).await;
                Event::Surveyed(halt, survey.ok().and_then(Result::ok).unwrap_or_default())
            }
        };
        Some(event)
    }

    /// Stores the last position of a shard that stops. Returns whether that was accepted.
    pub(super) async fn store(&mut self, stored: Position, next: Position) -> bool {
        self.turn = None;
        self.push_slot = None;
        Box::pin(self.group.store(stored, next)).await
    }

    /// Stores what the endpoint of an at-least-once subscription has acknowledged, within `limit`.
    pub(super) async fn flush(&mut self, limit: Duration) {
        if let Some(adapter) = &mut self.adapter
            && timeout(limit, Box::pin(adapter.suspend())).await != Ok(Ok(()))
        {
            tracing::warn!(
                stream = %self.group.key.cursor, subscription = &*self.group.key.subscription,
                "the Writer has not stored the position, so acknowledged records may be repeated"
            );
        }
    }

    pub(super) fn has_retry_slot(&self) -> bool {
        self.retry_slot.is_some()
    }

    /// Returns the size of a push for which there is memory.
    pub(super) fn push_bytes_max(&self) -> usize {
        match &self.reservation {
            Some(reservation) => reservation.bytes,
            None => self.shared.push_budget.push_bytes_max(),
        }
    }

    /// Returns the number of records of a push for which there is memory.
    pub(super) fn push_records_max(&self) -> u64 {
        if !self.group.application.posts_batches() {
            return u64::MAX;
        }
        (self.push_bytes_max() / BATCH_RECORD_BYTES).max(1) as u64
    }

    pub(super) fn release_unneeded(&mut self, delivery: &Delivery) {
        self.retry_slot.take_if(|_| !delivery.needs_retry_slot());
        self.reservation.take_if(|_| !delivery.needs_reservation());
    }

    /// Returns the push if its memory is available at once. A push that waited would keep its
    /// records in memory even after the buffer has released them.
    async fn reserve(&mut self, push: Push) -> Option<Push> {
        let mut bytes: usize = push.content.batches.iter().map(Bytes::len).sum();
        if self.group.application.posts_batches() {
            let records = usize::try_from(push.content.records).unwrap_or(usize::MAX);
            bytes = bytes.max(records.saturating_mul(BATCH_RECORD_BYTES));
        }
        let is_retry = self.has_retry_slot();
        let budget = &self.shared.push_budget;
        let held = self.reservation.take().filter(|held| held.bytes >= bytes);
        self.reservation = held.or_else(|| budget.try_reserve(bytes, is_retry));
        if self.reservation.is_some() {
            return Some(push);
        }
        drop(push);
        self.reservation = Some(budget.reserve(bytes, is_retry).await);
        None
    }

    async fn acquire(&mut self, mut slot: Slot) -> Event {
        let shared = &self.shared;
        // The semaphores are never closed.
        match &mut slot {
            Slot::Retry => {
                self.retry_slot = Arc::clone(&shared.retry_slots).acquire_owned().await.ok();
            }
            Slot::Push(push) => {
                let turn = self
                    .group
                    .application
                    .wait_for_turn(push.content.records)
                    .await;
                self.push_slot = Arc::clone(&shared.push_slots).acquire_owned().await.ok();
                self.turn = turn;
            }
            Slot::Park {
                rejection,
                record_bytes,
            } => {
                if let Some(adapter) = &self.adapter {
                    match Box::pin(adapter.written_epoch(rejection.at)).await {
                        Ok(epoch) => rejection.named_epoch = epoch,
                        Err(error) => return Event::Failed(error.to_string().into()),
                    }
                }
                self.park_slot = Some(shared.push_budget.reserve_parking(*record_bytes).await);
            }
        }
        Event::Acquired(slot)
    }

    async fn fetch(&self, purpose: Purpose) -> Event {
        let fetched = match purpose {
            Purpose::RefusedRead { .. } | Purpose::Review(_) => {
                self.shared.stream_with_origins(&self.stream).await
            }
            Purpose::FirstPush | Purpose::Gate => {
                let stream = self.shared.stream_view(&self.stream).await;
                stream.map(|stream| (stream, Vec::new()))
            }
        };
        match fetched {
            Ok((stream, origins)) => Event::Fetched(purpose, stream, origins),
            Err(message) => Event::Failed(message.into()),
        }
    }

    /// Appends with the pusher's identity to the subscription's Writer.
    async fn append(&self, request: pb::AppendRequest) -> Result<pb::Appended, Refusal> {
        let options = append::Options {
            timeout: self.shared.timing.call_timeout,
            in_flight_max: 1,
            ..append::Options::default()
        };
        let session = AppendSession::new(self.shared.reads.context().client.clone(), options);
        session.append(request).await.await
    }

    async fn await_archive(&self, goal: &ArchiveGoal) -> Result<ArchiveOutcome, String> {
        let client = &self.shared.reads.context().client;
        let deadline = Instant::now() + ARCHIVE_WAIT_MAX;
        let mut backoff = ARCHIVE_BACKOFF;
        while Instant::now() < deadline {
            sleep(backoff.next_jittered(client.entropy())).await;
            let stream = goal.stream.clone();
            let outcome = match client.get_stream(pb::GetStreamRequest { stream }).await {
                Ok(stream) => goal.outcome(&stream),
                Err(connection::Error::Refused(it)) if it.reason() == Reason::NotFound => {
                    Some(ArchiveOutcome::MayBeLost)
                }
                Err(error) => return Err(error.to_string()),
            };
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
        }
        Err(ARCHIVE_IS_LATE.to_owned())
    }

    async fn probe(&self, position: Position) -> Probe {
        let mut reader = self.shared.reads.context().read_one(&self.stream, position);
        while let Some(item) = reader.next().await {
            if let Err(read::Error::Refused(refusal)) = item {
                return Probe::Refused(*refusal);
            }
        }
        Probe::Readable
    }
}

/// Returns `None` if the adapter was suspended before it sent anything.
async fn send(
    group: &GroupClient,
    adapter: Option<&mut Adapter>,
    has_stored_identity: &mut bool,
    causes: &mut CauseTracker,
    mut request: pb::PushRequest,
    summary: PushSummary,
    limit: Duration,
) -> Option<FinishedPush> {
    let shared = &*group.shared;
    // Another shard may have seen more of the stream.
    let stream_next = shared.board.stream_next(&group.key.cursor.stream).get();
    request.stream_next_offset = request.stream_next_offset.max(stream_next);
    let records = summary.records();
    let started_at = Instant::now();
    if let Some(adapter) = adapter {
        // The Writer answers pushes without records, so only the adapter's requests show the health
        // of the endpoint.
        let observe = |result: &SendResult, records| {
            shared.application_health.record_push(result);
            shared.metrics.pushed_records.inc_by(records);
        };
        let result = Box::pin(adapter.push(request, limit, &observe)).await;
        return Some(FinishedPush {
            summary,
            took: started_at.elapsed(),
            result: Ok(result.transpose()?),
        });
    }
    let is_broadcast = group.settings.borrow().is_broadcast;
    let cause = match causes
        .prepare(shared, &group.key, &summary, is_broadcast)
        .await
    {
        Ok(cause) => cause,
        Err(oversized) => {
            return Some(FinishedPush {
                summary,
                took: Duration::ZERO,
                result: Err(oversized),
            });
        }
    };
    // A position of an earlier release, or of another port, gets the identity with its next records.
    let checked = if summary.base.is_none() {
        let settings = Arc::clone(&group.settings.borrow());
        Some(Box::pin(start::first_push_client(shared, &group.key, &settings)).await)
    } else {
        let is_due = records > 0 && !*has_stored_identity;
        is_due.then(|| Ok(shared.application.with_checks(shared.identity.checks())))
    };
    let result = match checked.map(|it| it.map(Box::new)).transpose() {
        Ok(checked) => {
            let application: &ApplicationClient = checked.as_deref().unwrap_or(&shared.application);
            application
                .push_within_limit(request, cause.as_ref(), records, limit)
                .await
        }
        Err(error) => Ok(Err(error)),
    };
    if let Ok(result) = &result {
        let response = result.as_ref().ok().and_then(|it| it.result.as_ref());
        if let (Some(cause), Some(PushResult::Accepted(accepted))) = (&cause, response) {
            *has_stored_identity = true;
            causes.record_accepted(cause, accepted);
        }
        shared.application_health.record_push(result);
        shared.metrics.pushed_records.inc_by(records);
    }
    Some(FinishedPush {
        summary,
        took: started_at.elapsed(),
        result,
    })
}
