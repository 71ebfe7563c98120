//! [`Adapter`]: plays the handler's part for one shard of an at-least-once subscription. It compares
//! the position in the Writer, posts the records one by one, and stores the position after those
//! that were acknowledged. `docs/decisions/0068-at-least-once-delivery.md` has the reasons.

use std::time::Duration;

use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_runtime::{Clock as _, SystemClock};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::event::{self, Event};
use super::http::{HttpClient, read_excerpt};
use super::position_store::{Advance, PositionStore, compare};
use super::store_pacer::StorePacer;
use super::{ApplicationClient, Error, SendResult, response_with};
use crate::subscribed_stream::SubscribedStream;

/// A push starts no request after this time, so that a slow endpoint's position is stored often.
const POSTING_TIME_MAX: Duration = Duration::from_secs(1);

/// Returns whether the shard has its lease and is not paused.
pub(crate) type IsActive = Box<dyn Fn() -> bool + Send + Sync>;

/// The handler of one shard. Its methods may be cancelled without losing an acknowledgement.
pub(crate) struct Adapter {
    endpoint: HttpClient,
    position: PositionStore,
    pacer: StorePacer,
    is_active: IsActive,
    stop: CancellationToken,
    /// The acknowledged records that may not be stored. No other push proceeds until they are.
    unstored: Option<Advance>,
    /// The record on which the last push ended, and its outcome. That push was accepted up to this
    /// record, so the next one returns the outcome.
    deferred: Option<(pb::Position, SendResult)>,
    store_started_at: Option<Instant>,
}

impl Adapter {
    /// Returns `None` unless the application is the HTTP endpoint of an at-least-once subscription.
    pub(crate) fn new(
        application: &ApplicationClient,
        key: &SubscribedStream,
        pacer: StorePacer,
        is_active: IsActive,
        stop: CancellationToken,
    ) -> Option<Self> {
        let writer = application.writer.clone()?;
        Some(Self {
            endpoint: application.http()?.clone(),
            position: PositionStore::new(writer, key),
            pacer,
            is_active,
            stop,
            unstored: None,
            deferred: None,
            store_started_at: None,
        })
    }

    /// Handles a push, with `deadline` for each request. `observe` gets the outcome of
    /// each request. Returns `None` if delivery was suspended before the first one.
    ///
    /// A rejection or an error of the endpoint is always that of the first record.
    pub(crate) async fn push(
        &mut self,
        push: pb::PushRequest,
        deadline: Duration,
        observe: &(dyn Fn(&SendResult) + Sync),
    ) -> Result<Option<pb::PushResponse>, Error> {
        self.flush().await?;
        let current = self.position.get().await?;
        if let Some(result) = compare(&push, current.position) {
            return Ok(Some(response_with(result)));
        }
        let mut advance = Advance {
            base: push.base,
            next: push.next,
            replay_index: current.replay_index,
        };
        let events = event::events_of(&push, &current.written_epochs)?;
        if let Some(first) = events.first() {
            self.deferred.take_if(|(at, _)| *at != first.at);
            if self.deferred.is_none() {
                self.post_all(&events, advance, deadline, observe).await;
            }
            let Some(acknowledged) = self.unstored else {
                return self.deferred.take().map(|(_, result)| result).transpose();
            };
            advance = acknowledged;
        }
        let is_stored = self.store(advance).await?;
        let result = self.position.respond(advance, is_stored).await?;
        Ok(Some(response_with(result)))
    }

    /// Stores what is acknowledged, before the shard stops, pauses or stands by.
    pub(crate) async fn suspend(&mut self) -> Result<(), Error> {
        self.deferred = None;
        self.flush().await
    }

    /// Posts the events in order, until one fails or the push has to end.
    async fn post_all(
        &mut self,
        events: &[Event<'_>],
        whole: Advance,
        deadline: Duration,
        observe: &(dyn Fn(&SendResult) + Sync),
    ) {
        let ends_at = Instant::now() + POSTING_TIME_MAX;
        for (index, event) in events.iter().enumerate() {
            if !self.may_deliver() || Instant::now() >= ends_at {
                return;
            }
            // The offsets up to the next event are erased, or belong to other shards.
            let next = events.get(index + 1).map(|it| it.at).or(whole.next);
            let result = self.post(event, Advance { next, ..whole }, deadline).await;
            let is_acknowledged = matches!(result, Ok(PushResult::Accepted(_)));
            let result = result.map(response_with);
            observe(&result);
            if !is_acknowledged {
                self.deferred = Some((event.at, result));
                return;
            }
        }
    }

    async fn post(
        &mut self,
        event: &Event<'_>,
        advance: Advance,
        deadline: Duration,
    ) -> Result<PushResult, Error> {
        let value = event.record.value.clone();
        let response = self.endpoint.post(event.headers(), value, deadline).await?;
        let (head, body) = response.into_parts();
        if head.status.is_success() {
            self.unstored = Some(advance);
            // The connection can only be reused after its body was read.
            read_excerpt(body).await;
            return Ok(PushResult::Accepted(pb::Accepted { next: advance.next }));
        }
        let body = read_excerpt(body).await;
        event.refusal(self.endpoint.url(), &head, &body, SystemClock.wall_ms())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        if let Some(advance) = self.unstored {
            self.store(advance).await?;
        }
        Ok(())
    }

    /// Stores a position when that is due. Returns whether the comparison has succeeded.
    async fn store(&mut self, advance: Advance) -> Result<bool, Error> {
        // The last store before a handover does not wait.
        if self.may_deliver() {
            let turn = self.pacer.wait(self.store_started_at);
            self.stop.run_until_cancelled(turn).await;
        }
        self.store_started_at = Some(Instant::now());
        let is_stored = self.position.store(advance).await?;
        self.unstored = None;
        Ok(is_stored)
    }

    fn may_deliver(&self) -> bool {
        (self.is_active)() && !self.stop.is_cancelled()
    }
}
