//! `WaitApplied`: waits until the application has applied a position.
//!
//! Only the application can confirm that, because its database may have lost commits since the last
//! push. Each call therefore ends with queries that were sent after it started, and concurrent calls
//! share them. For a cursor that this pod pushes, the status board shows when a query is worthwhile.
//! Any other cursor is polled, because the application shares its database with the pod that pushes
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use pyramid_client::Reader;
use pyramid_client::read::{self, ReadEvent};
use pyramid_protocol::limits::KEY_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, PushState, Reason, Refusal};
use pyramid_protocol::{Cursor, KeyHash, Position, Shard, ShardCount, StreamId};
use pyramid_runtime::net::Connect;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Status;

use super::{LocalService, invalid_argument};
use crate::application::cursor_request;
use crate::application::{ApplicationClient, Target};
use crate::routes::DeliveryRoute;
use crate::status::PushStatus;
use crate::subscribed_stream::SubscribedStream;

/// The timeout of a call that sets none.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The maximum timeout of a call.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// The time that a call gets for its queries if its own timeout is shorter, such as 0.
const QUERY_TIME_MIN: Duration = Duration::from_secs(1);
/// The same for each cursor, if that is more in total. They are queried one at a time.
const QUERY_TIME_PER_CURSOR: Duration = Duration::from_millis(100);
/// The timeout of one query, which delays the other queries of its subscription. A failed query
/// does not count against the health of the application.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which a cursor is polled, however many calls wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The minimum time between any two queries of a subscription.
const QUERY_GAP: Duration = Duration::from_millis(5);

/// Waits until every subscription of this pusher that includes the stream has reached the position.
/// Returns the lowest of their positions.
pub(super) async fn wait(
    service: &LocalService,
    request: pb::WaitAppliedRequest,
) -> Result<Position, Status> {
    let pb::WaitAppliedRequest {
        stream,
        position,
        timeout_ms,
        key,
    } = request;
    let position = position.ok_or_else(|| invalid_argument("position is required"))?;
    let position =
        Position::try_from(position).map_err(|error| invalid_argument(&error.to_string()))?;
    let timeout = timeout_ms.map_or(TIMEOUT_DEFAULT, |ms| Duration::from_millis(ms.into()));
    if timeout > TIMEOUT_MAX {
        return Err(invalid_argument("timeout_ms must be at most 60000"));
    }
    if key.len() > KEY_BYTES_MAX {
        return Err(invalid_argument(&format!(
            "the key exceeds {KEY_BYTES_MAX} bytes"
        )));
    }
    let stream = service.routes.borrow().qualified_name(&stream);
    let hash = (!key.is_empty()).then(|| KeyHash::of(&key));
    Waiter {
        service,
        position,
        hash,
        reached: BTreeMap::new(),
        reported: BTreeSet::new(),
        fresh_since: Instant::now(),
        valid_in_epochs: BTreeSet::from([position.epoch]),
    }
    .run(&stream, timeout)
    .await
}

/// One call.
struct Waiter<'a> {
    service: &'a LocalService,
    position: Position,
    /// The hash of the only key that the call waits for.
    hash: Option<KeyHash>,
    /// The cursors that have reached the position, and are not looked at again.
    reached: BTreeMap<SubscribedStream, Position>,
    /// The subscriptions that the call has made check their positions.
    reported: BTreeSet<Arc<str>>,
    /// The responses to queries that were sent before this time are of no use.
    fresh_since: Instant,
    /// The epochs for which the position needs no further check.
    valid_in_epochs: BTreeSet<u64>,
}

/// The reason why a call has not succeeded.
enum Obstacle {
    /// The status board will show when it ends.
    OnBoard(String),
    /// Only another query will show when it ends.
    Polled(String),
    /// The Writer has refused the position, so waiting is useless.
    Refused(Box<Refusal>),
}

impl Waiter<'_> {
    async fn run(mut self, stream: &str, timeout: Duration) -> Result<Position, Status> {
        let board = &self.service.board;
        let started = Instant::now();
        let deadline = started + timeout;
        let mut changes = board.changes();
        let mut cause = "the application or the Writer did not respond".to_owned();
        loop {
            changes.mark_unchanged();
            let statuses: BTreeMap<_, _> = board.statuses_of(stream).into_iter().collect();
            if statuses.is_empty() && board.is_complete() {
                let message = format!("this pusher has no subscription to {stream}");
                return Err(Refusal::new(Reason::NotFound, message).into());
            }
            let query_deadline = deadline.max(started + self.query_time(&statuses));
            let Ok(checked) = timeout_at(query_deadline, self.check(&statuses)).await else {
                break;
            };
            match checked {
                Ok(lowest) => return Ok(lowest),
                Err(Obstacle::OnBoard(text)) => {
                    cause = text;
                    if !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                        break;
                    }
                    self.fresh_since = Instant::now();
                }
                Err(Obstacle::Polled(text)) => {
                    cause = text;
                    self.fresh_since = Instant::now();
                    sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
                }
                Err(Obstacle::Refused(refusal)) => return Err((*refusal).into()),
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        let position = self.position;
        let message = format!("position {position} has not been reached yet: {cause}");
        Err(Refusal::new(Reason::Unavailable, message).into_timeout_status())
    }

    /// Returns the time for one round of queries.
    fn query_time(&self, statuses: &BTreeMap<SubscribedStream, PushStatus>) -> Duration {
        let cursors = u32::try_from(self.cursors(statuses).len()).unwrap_or(u32::MAX);
        (QUERY_TIME_PER_CURSOR * cursors).clamp(QUERY_TIME_MIN, TIMEOUT_MAX)
    }

    /// Checks the cursors on the board and then in the application, up to the first one that has not
    /// reached the position.
    async fn check(
        &mut self,
        statuses: &BTreeMap<SubscribedStream, PushStatus>,
    ) -> Result<Position, Obstacle> {
        let unassigned = || Obstacle::OnBoard("the pusher is waiting for the Writer".to_owned());
        let mut unconfirmed = Vec::new();
        for key in self.cursors(statuses) {
            let epoch = self.service.board.epoch(&key.subscription);
            self.check_survival(&key, epoch).await?;
            if self.reached.contains_key(&key) {
                continue;
            }
            let status = statuses.get(&key).ok_or_else(unassigned)?;
            let may_have_reached = match status.accepted {
                Some(accepted) => self.is_reached_by(accepted),
                None => matches!(status.state, PushState::Standby | PushState::Paused),
            };
            if !may_have_reached {
                return Err(Obstacle::OnBoard(describe(&key.cursor, status)));
            }
            unconfirmed.push((key, status));
        }
        for (key, status) in unconfirmed {
            let reached = self.query(&key, status).await?;
            self.reached.insert(key, reached);
        }
        self.reached
            .values()
            .copied()
            .min_by_key(|reached| reached.offset)
            .ok_or_else(unassigned)
    }

    /// Fails unless the position has survived all recoveries up to `epoch`. The offset of a lost
    /// position is reached too, but with other records.
    async fn check_survival(&mut self, key: &SubscribedStream, epoch: u64) -> Result<(), Obstacle> {
        if !self.valid_in_epochs.contains(&epoch) {
            self.confirm(key, self.position, epoch).await?;
            self.valid_in_epochs.insert(epoch);
        }
        Ok(())
    }

    /// Fails unless an application in `epoch` has had the same records up to the position. That is
    /// the case if both epochs agree with the Writer up to that offset.
    async fn check_history(&mut self, key: &SubscribedStream, epoch: u64) -> Result<(), Obstacle> {
        if epoch == self.position.epoch {
            return Ok(());
        }
        let applied = Position {
            epoch,
            ..self.position
        };
        match self.confirm(key, applied, epoch).await {
            // A move of the application can end this.
            Err(Obstacle::Refused(refusal)) => Err(Obstacle::Polled(format!(
                "the Writer refuses the position of {}: {}",
                key.cursor, refusal.message
            ))),
            Err(obstacle) => Err(obstacle),
            Ok(()) => self.check_survival(key, epoch).await,
        }
    }

    /// Fails unless a Writer that is not older than `epoch` contains the position `at`.
    async fn confirm(
        &self,
        key: &SubscribedStream,
        at: Position,
        epoch: u64,
    ) -> Result<(), Obstacle> {
        let route = self.service.delivery(&key.subscription);
        let client = route.map_err(Obstacle::OnBoard)?.upstream.client.clone();
        let options = read::Options {
            max_records: 1,
            budget: self.service.limits.records.clone(),
            ..read::Options::from_position(key.cursor.stream.clone(), at)
        };
        match Reader::new(client, options).next().await {
            Some(Ok(ReadEvent::Started { position, .. })) if position.epoch >= epoch => {}
            // The Writer checks the epoch before it looks for the next record.
            Some(Err(read::Error::Refused(refusal)))
                if matches!(refusal.reason(), Reason::Trimmed | Reason::Damaged) => {}
            Some(Err(read::Error::Refused(refusal))) => return Err(Obstacle::Refused(refusal)),
            Some(_) | None => {
                let cause = format!("the Writer has not confirmed it for epoch {epoch}");
                return Err(Obstacle::Polled(cause));
            }
        }
        Ok(())
    }

    /// Returns the cursors that the call waits for. While the number of shards is being raised, the
    /// board has some of the old ones and some of the new ones.
    fn cursors(&self, statuses: &BTreeMap<SubscribedStream, PushStatus>) -> Vec<SubscribedStream> {
        // Shards are sorted by their number, so the last one of each subscription has the highest.
        let last: BTreeMap<_, _> = statuses
            .keys()
            .map(|key| (&key.subscription, key))
            .collect();
        let mut cursors = Vec::new();
        for key in last.into_values() {
            let shards = key
                .cursor
                .shard
                .count()
                .shards()
                .filter(|shard| self.has_key(*shard));
            cursors.extend(shards.map(|shard| key.with_shard(shard)));
        }
        cursors
    }

    fn has_key(&self, shard: Shard) -> bool {
        self.hash.is_none_or(|hash| shard.contains(hash))
    }

    fn is_reached_by(&self, applied: Position) -> bool {
        applied.stream_id == self.position.stream_id
            && applied.epoch >= self.position.epoch
            && applied.offset >= self.position.offset
    }

    /// Returns the applied position of a cursor's records if it has reached that of the call. The
    /// database may be split less or more than the subscription, so this follows its markers.
    async fn query(
        &mut self,
        key: &SubscribedStream,
        status: &PushStatus,
    ) -> Result<Position, Obstacle> {
        let (querier, application) = self
            .service
            .querier(&key.subscription)
            .map_err(Obstacle::Polled)?;
        let missing = |cursor: &Cursor| Obstacle::Polled(format!("{cursor} has no position"));
        let wanted = key.cursor.shard;
        let mut shards = vec![Shard::WHOLE];
        let mut reached = Vec::new();
        while let Some(shard) = shards.pop() {
            let row = key.with_shard(shard);
            let stored = querier
                .query(
                    &application,
                    &row,
                    self.position.stream_id,
                    self.fresh_since,
                )
                .await;
            let stored = stored.map_err(|error| Obstacle::Polled(error.to_string()))?;
            let Some(stored) = stored else {
                self.report_mismatch(key, status);
                return Err(missing(&row.cursor));
            };
            let applied = passed(status, stored)
                .filter(|_| shard == wanted)
                .unwrap_or(stored);
            match ShardCount::of_split_marker(stored) {
                Some(count) if count > shard.count() => {
                    shards.extend(shard.split(count).filter(|child| {
                        child.ancestor(wanted.count()) == wanted.ancestor(count)
                            && self.has_key(*child)
                    }));
                }
                None if self.is_reached_by(applied) => {
                    self.check_history(key, applied.epoch).await?;
                    reached.push(applied);
                }
                Some(_) | None => {
                    self.report_mismatch(key, status);
                    return Err(Obstacle::Polled(format!("{} is at {stored}", row.cursor)));
                }
            }
        }
        let lowest = reached.into_iter().min_by_key(|reached| reached.offset);
        lowest.ok_or_else(|| missing(&key.cursor))
    }

    /// Tells an idle delivery, once per call, that the database has less than its status shows. A
    /// busy one finds that out with its next push.
    fn report_mismatch(&mut self, key: &SubscribedStream, status: &PushStatus) {
        if status.state == PushState::Waiting && self.reported.insert(Arc::clone(&key.subscription))
        {
            self.service.board.check_all(&key.subscription);
        }
    }
}

/// Returns the position after `stored` up to which the pusher has found no record for a shard. An
/// idle shard stores it only every few seconds.
fn passed(status: &PushStatus, stored: Position) -> Option<Position> {
    let from = status.stored?;
    let to = status.accepted?;
    let is_same_history = stored.stream_id == from.stream_id && stored.epoch == from.epoch;
    (is_same_history && (from.offset..=to.offset).contains(&stored.offset)).then_some(to)
}

fn describe(cursor: &Cursor, status: &PushStatus) -> String {
    let at = status
        .accepted
        .map_or_else(|| "an unknown position".to_owned(), |it| it.to_string());
    format!(
        "{cursor} is at {at}, {} {}",
        status.state.name(),
        status.message
    )
}

/// The queries of all calls. A subscription's client is created by its first query.
#[derive(Clone)]
pub(crate) struct PositionQueries {
    connect: Arc<dyn Connect>,
    by_subscription: Arc<Mutex<BTreeMap<Arc<str>, Arc<Querier>>>>,
}

impl PositionQueries {
    /// Creates them with this transport to the applications.
    pub(crate) fn new(connect: Arc<dyn Connect>) -> Self {
        Self {
            connect,
            by_subscription: Arc::default(),
        }
    }
}

impl fmt::Debug for PositionQueries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PositionQueries").finish_non_exhaustive()
    }
}

impl LocalService {
    fn delivery(&self, subscription: &str) -> Result<DeliveryRoute, String> {
        let route = self.routes.borrow().delivery(subscription).cloned();
        route.ok_or_else(|| format!("{subscription} has no application"))
    }

    /// Returns the querier for the current route of a subscription, and the client for its queries.
    fn querier(
        &self,
        subscription: &Arc<str>,
    ) -> Result<(Arc<Querier>, ApplicationClient), String> {
        let route = self.delivery(subscription)?;
        let target = route.application;
        let is_at_least_once = self.board.is_at_least_once(subscription);
        let writer = is_at_least_once.then(|| route.upstream.client.clone());
        let mut queriers = self.queries.by_subscription.lock();
        if let Some(querier) = queriers.get(subscription).filter(|it| it.target == target) {
            let application = querier.application.with_positions_in(writer);
            return Ok((Arc::clone(querier), application));
        }
        let application = ApplicationClient::new(Arc::clone(&self.queries.connect), &target)
            .map_err(|error| error.to_string())?;
        let state = QueryState {
            next_at: Instant::now(),
            responses: BTreeMap::new(),
        };
        let querier = Arc::new(Querier {
            target,
            application,
            state: state.into(),
        });
        queriers.insert(Arc::clone(subscription), Arc::clone(&querier));
        let application = querier.application.with_positions_in(writer);
        Ok((querier, application))
    }
}

type QueryResult = Result<Option<Position>, cursor_request::Error>;

/// Queries one application, one cursor at a time.
struct Querier {
    target: Target,
    application: ApplicationClient,
    state: tokio::sync::Mutex<QueryState>,
}

struct QueryState {
    /// The earliest time of the next query.
    next_at: Instant,
    /// The last response for each cursor, and the time at which its query was sent.
    responses: BTreeMap<Cursor, (Instant, QueryResult)>,
}

impl Querier {
    /// Returns the response to a query that was sent at or after `since`. This method is cancel safe.
    async fn query(
        &self,
        application: &ApplicationClient,
        key: &SubscribedStream,
        stream_id: StreamId,
        since: Instant,
    ) -> QueryResult {
        let mut state = self.state.lock().await;
        if let Some((sent_at, result)) = state.responses.get(&key.cursor)
            && *sent_at >= since
        {
            return result.clone();
        }
        sleep_until(state.next_at).await;
        let sent_at = Instant::now();
        state.next_at = sent_at + QUERY_GAP;
        let result = cursor_request::query(application, key, stream_id, QUERY_TIMEOUT).await;
        state
            .responses
            .retain(|_, (at, _)| at.elapsed() < TIMEOUT_MAX);
        state
            .responses
            .insert(key.cursor.clone(), (sent_at, result.clone()));
        result
    }
}
