//! `WaitApplied`: waits until the application has applied a position.
//!
//! The status board has the position of each cursor that this pod pushes. Any other cursor is
//! queried from the application, which shares its database with the pod that pushes it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::limits::KEY_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, PushState, Reason, Refusal};
use pyramid_protocol::{Cursor, KeyHash, Position, Shard, ShardCount, StreamId};
use pyramid_runtime::net::Connect;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Status;

use super::{LocalService, invalid_argument};
use crate::application::cursor_request;
use crate::application::{ApplicationClient, Target};
use crate::status::PushStatus;
use crate::subscribed_stream::SubscribedStream;

/// The timeout of a call that sets none.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The maximum timeout of a call.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// The time that a call gets for its queries if its own timeout is shorter, such as 0.
const QUERY_TIME_MIN: Duration = Duration::from_secs(1);
/// The timeout of one query, which delays the other queries of its subscription.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum time between two queries of one cursor, however many calls wait for it.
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
}

/// The reason why a call still waits.
enum Obstacle {
    /// The status board will show when it ends.
    OnBoard(String),
    /// Only another query will show when it ends.
    InApplication(String),
}

impl Waiter<'_> {
    async fn run(mut self, stream: &str, timeout: Duration) -> Result<Position, Status> {
        let board = &self.service.board;
        let started = Instant::now();
        let deadline = started + timeout;
        let query_deadline = started + timeout.max(QUERY_TIME_MIN);
        let mut changes = board.changes();
        let mut cause = "the application did not respond".to_owned();
        loop {
            changes.mark_unchanged();
            let statuses: BTreeMap<_, _> = board.statuses_of(stream).into_iter().collect();
            if statuses.is_empty() && board.is_complete() {
                let message = format!("this pusher has no subscription to {stream}");
                return Err(Refusal::new(Reason::NotFound, message).into());
            }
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
                }
                Err(Obstacle::InApplication(text)) => {
                    cause = text;
                    sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
                }
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        let position = self.position;
        let message = format!("position {position} has not been reached yet: {cause}");
        Err(Refusal::new(Reason::Unavailable, message).into_timeout_status())
    }

    /// Checks the cursors in turn, up to the first one that has not reached the position.
    async fn check(
        &mut self,
        statuses: &BTreeMap<SubscribedStream, PushStatus>,
    ) -> Result<Position, Obstacle> {
        let unassigned = || Obstacle::OnBoard("the pusher is waiting for the Writer".to_owned());
        for key in self.cursors(statuses) {
            if self.reached.contains_key(&key) {
                continue;
            }
            let status = statuses.get(&key).ok_or_else(unassigned)?;
            let reached = match status.accepted {
                Some(accepted) if self.is_reached_by(accepted) => accepted,
                None if matches!(status.state, PushState::Standby | PushState::Paused) => {
                    self.query(&key).await.map_err(Obstacle::InApplication)?
                }
                Some(_) | None => return Err(Obstacle::OnBoard(describe(&key.cursor, status))),
            };
            self.reached.insert(key, reached);
        }
        self.reached
            .values()
            .copied()
            .min_by_key(|reached| reached.offset)
            .ok_or_else(unassigned)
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

    /// Returns the stored position of a cursor's records if it has reached that of the call. The
    /// database may be split less or more than the subscription, so this follows its markers.
    async fn query(&self, key: &SubscribedStream) -> Result<Position, String> {
        let querier = self.service.querier(&key.subscription)?;
        let wanted = key.cursor.shard;
        let mut shards = vec![Shard::WHOLE];
        let mut reached = Vec::new();
        while let Some(shard) = shards.pop() {
            let row = key.with_shard(shard);
            let stored = querier.query(&row, self.position.stream_id).await;
            let stored = stored.map_err(|error| error.to_string())?;
            let stored = stored.ok_or_else(|| format!("{} has no position", row.cursor))?;
            match ShardCount::of_split_marker(stored) {
                Some(count) if count > shard.count() => {
                    shards.extend(shard.split(count).filter(|child| {
                        child.ancestor(wanted.count()) == wanted.ancestor(count)
                            && self.has_key(*child)
                    }));
                }
                None if self.is_reached_by(stored) => reached.push(stored),
                Some(_) | None => return Err(format!("{} is at {stored}", row.cursor)),
            }
        }
        let lowest = reached.into_iter().min_by_key(|reached| reached.offset);
        lowest.ok_or_else(|| format!("{} has no position", key.cursor))
    }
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
    /// Returns the querier for the current route of a subscription.
    fn querier(&self, subscription: &Arc<str>) -> Result<Arc<Querier>, String> {
        let target = self
            .routes
            .borrow()
            .delivery(subscription)
            .map(|it| it.application.clone());
        let target = target.ok_or_else(|| format!("{subscription} has no application"))?;
        let mut queriers = self.queries.by_subscription.lock();
        if let Some(querier) = queriers.get(subscription).filter(|it| it.target == target) {
            return Ok(Arc::clone(querier));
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
        Ok(querier)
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
    /// The last response for each cursor, and its time.
    responses: BTreeMap<Cursor, (Instant, QueryResult)>,
}

impl Querier {
    /// Returns a response that is at most [`POLL_INTERVAL`] older than this call, which is cancel
    /// safe.
    async fn query(&self, key: &SubscribedStream, stream_id: StreamId) -> QueryResult {
        let called_at = Instant::now();
        let mut state = self.state.lock().await;
        if let Some((at, result)) = state.responses.get(&key.cursor)
            && *at + POLL_INTERVAL > called_at
        {
            return result.clone();
        }
        sleep_until(state.next_at).await;
        state.next_at = Instant::now() + QUERY_GAP;
        let result = cursor_request::query(&self.application, key, stream_id, QUERY_TIMEOUT).await;
        state
            .responses
            .retain(|_, (at, _)| at.elapsed() < TIMEOUT_MAX);
        state
            .responses
            .insert(key.cursor.clone(), (Instant::now(), result.clone()));
        result
    }
}
