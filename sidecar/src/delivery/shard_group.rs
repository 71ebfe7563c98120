//! [`ShardGroup`]: what the shards of one stream share in a Pod, and the requests with which they
//! find their positions and enter a new epoch together.
//!
//! After a recovery, an administrator undoes the effects of the lost records, which must not be
//! mixed with those of the records that replace them. The epoch gate therefore opens only when
//! every shard's position is in the new epoch. `docs/decisions/0037-shards.md` has the reasons.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::try_join_all;
use parking_lot::Mutex;
use pyramid_client::read::{self, ReadEvent};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Offset, Position, Shard, ShardCount, StreamId};
use tokio::sync::{OnceCell, OwnedMutexGuard, watch};
use tokio::time::{Instant, timeout};

use crate::application::cursor_request::{self, Reply};
use crate::application::negotiation::{ProtocolViolation, StreamView};
use crate::application::{self, ApplicationClient, OtherPosition};
use crate::delivery::archive::ARCHIVE_IS_LATE;
use crate::delivery::context::WorkerContext;
use crate::delivery::halt::{HaltReason, RefusalAction, classify_refused_read};
use crate::delivery::resolver::{Resolver, ShardFault, SplitMarkers, Step, split_positions};
use crate::delivery::settings::StreamSettings;
use crate::delivery::start;
use crate::subscribed_stream::SubscribedStream;

/// The number of steps after which a search backs off. One without a race needs fewer than 32.
const SEARCH_STEPS_MAX: usize = 64;

/// How long a split waits while overlapping probes fail without a proof.
const OVERLAP_SEARCH_TIME: Duration = Duration::from_secs(10);

/// The positions of all shards, in the order of their indexes.
pub(crate) type Survey = Result<Vec<Position>, ShardFault>;

/// The state that the workers of a stream share while it has one number of shards.
#[derive(Debug, Default)]
pub(crate) struct ShardGroup {
    /// Held by the one worker that surveys all shards, so that the others use its results.
    turn: tokio::sync::Mutex<()>,
    /// Each parent has a turn of its own, so that one that hangs delays only its children.
    parents: Mutex<BTreeMap<Shard, Parent>>,
    /// The shards that a split has left without a position, which the database no longer has.
    partial_splits: Mutex<BTreeMap<Shard, ShardFault>>,
    cache: Mutex<Cache>,
    /// Set once the handler has had as many probes at once as the stream has shards.
    overlap_test: OnceCell<()>,
    /// Announces that a reason for which shards halt together may have ended.
    progress: watch::Sender<u64>,
}

/// An ancestor of the group's shards. Clones share their state.
#[derive(Clone, Debug, Default)]
struct Parent {
    /// Held by the one worker that queries or splits it.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Its position before the split, if that worker knows it.
    position: watch::Sender<Option<Position>>,
}

/// The held turn of a [`Parent`].
struct ParentTurn {
    parent: Shard,
    position: watch::Sender<Option<Position>>,
    _guard: OwnedMutexGuard<()>,
}

/// What is known about the application's positions.
#[derive(Debug, Default)]
struct Cache {
    /// Increases when the rest is discarded, so that requests in flight cannot bring it back.
    generation: u64,
    markers: SplitMarkers,
    /// The stream id and epoch for which the gate is open.
    open: Option<(StreamId, u64)>,
    /// The last survey and its time. Halted shards would otherwise each query all others.
    survey: Option<(Instant, Survey)>,
}

impl ShardGroup {
    /// Returns the stream id and epoch that all shards have entered.
    pub(crate) fn open_gate(&self) -> Option<(StreamId, u64)> {
        self.cache.lock().open
    }

    /// Discards what is known, because a position has changed in an unexpected way.
    pub(crate) fn forget(&self) {
        let mut cache = self.cache.lock();
        *cache = Cache {
            generation: cache.generation + 1,
            ..Cache::default()
        };
    }

    /// Subscribes to the events after which a halt must be reviewed.
    pub(crate) fn progress(&self) -> watch::Receiver<u64> {
        self.progress.subscribe()
    }

    /// Takes the result of a search, and replaces a missing position with its cause if that is known.
    fn explain(
        &self,
        leaf: Shard,
        found: Result<Position, ShardFault>,
    ) -> Result<Position, ShardFault> {
        let mut partial_splits = self.partial_splits.lock();
        match found {
            Ok(_) => partial_splits.retain(|shard, _| *shard != leaf),
            Err(fault @ ShardFault::PartialSplit { parent, .. }) => {
                partial_splits.extend(parent.split(leaf.count()).map(|child| (child, fault)));
            }
            Err(fault @ ShardFault::Missing(_)) => {
                return Err(partial_splits.get(&leaf).copied().unwrap_or(fault));
            }
            Err(_) => {}
        }
        found
    }

    fn generation(&self) -> u64 {
        self.cache.lock().generation
    }

    /// Applies `change`, unless the cache was discarded after `generation`.
    fn update(&self, generation: u64, change: impl FnOnce(&mut Cache)) {
        let mut cache = self.cache.lock();
        if cache.generation == generation {
            change(&mut cache);
        }
    }
}

/// The result of an attempt to pass the epoch gate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Gate {
    /// All positions are in the current epoch.
    Open,
    /// A position has changed during the attempt.
    Changed,
    /// The shard at `past` has applied records from offset `safe` on, which are lost. That offset is
    /// unknown if the shard is in another history.
    Closed {
        past: Position,
        safe: Option<Offset>,
    },
    /// The position of a shard is unknown.
    Fault(ShardFault),
}

/// The reason why a request of a [`GroupClient`] has failed. It can be retried.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestError {
    /// The message for the status.
    pub(crate) message: String,
    /// Whether the application is the cause, and not the Writer.
    pub(crate) is_application: bool,
    /// Set if a first push was refused, which halts the delivery.
    pub(crate) other_position: Option<OtherPosition>,
}

impl From<String> for RequestError {
    fn from(message: String) -> Self {
        Self {
            message,
            is_application: false,
            other_position: None,
        }
    }
}

impl From<cursor_request::Error> for RequestError {
    fn from(error: cursor_request::Error) -> Self {
        use application::Error::{AmbiguousStart, PositionsLost, Writer};
        let is_writer = matches!(
            error,
            cursor_request::Error::Application(Writer(_) | PositionsLost)
        );
        let mut converted = Self {
            is_application: !is_writer,
            ..error.to_string().into()
        };
        if let cursor_request::Error::Application(AmbiguousStart(other)) = error {
            converted.other_position = Some(other);
        }
        converted
    }
}

/// Sends the requests of a [`ShardGroup`] for one worker. Its methods may be cancelled.
pub(crate) struct GroupClient {
    pub(crate) shared: Arc<WorkerContext>,
    /// The client that answers for positions under the worker's guarantee.
    pub(crate) application: ApplicationClient,
    pub(crate) group: Arc<ShardGroup>,
    pub(crate) key: SubscribedStream,
    pub(crate) settings: watch::Receiver<Arc<StreamSettings>>,
    /// Announces the ancestor whose split a search waits for, and its position.
    pub(crate) parent: watch::Sender<Option<(Shard, Position)>>,
}

impl GroupClient {
    /// Finds the position of the worker's own shard.
    pub(crate) async fn resolve(&self) -> Result<Result<Position, ShardFault>, RequestError> {
        let open = self.group.cache.lock().open;
        let found = self.search(self.key.cursor.shard, None).await?;
        if let (Ok(found), Some((stream_id, epoch))) = (found, open)
            && found.stream_id == stream_id
            && found.epoch != epoch
        {
            // The database was restored or has entered another epoch without this worker.
            self.group.forget();
        }
        Ok(self.group.explain(self.key.cursor.shard, found))
    }

    /// Returns the position of the worker's own cursor, without following split markers.
    pub(crate) async fn query_own(&self) -> Result<Option<Position>, RequestError> {
        match self.query(self.key.cursor.shard, self.stream_id()?).await? {
            Reply::Stored(stored) => Ok(stored),
            Reply::Accepted => {
                Err(cursor_request::Error::from(ProtocolViolation::ProbeAccepted).into())
            }
        }
    }

    /// Returns whether the position of the whole stream is still a split marker.
    pub(crate) async fn finds_marker(&self) -> Result<bool, RequestError> {
        let reply = self.query(Shard::WHOLE, self.stream_id()?).await?;
        Ok(
            matches!(reply, Reply::Stored(Some(root)) if ShardCount::of_split_marker(root).is_some()),
        )
    }

    /// Replaces the position of the worker's own shard. Returns whether that was accepted.
    pub(crate) async fn store(&self, stored: Position, next: Position) -> bool {
        self.send(cursor_request::empty(&self.key, Some(stored), next))
            .await
            == Ok(Reply::Accepted)
    }

    /// Returns the positions of all shards, which may be a few seconds old.
    pub(crate) async fn survey(&self, stream: StreamView) -> Result<Survey, RequestError> {
        let _turn = self.group.turn.lock().await;
        self.search_all(stream).await
    }

    /// Takes all positions into the stream's current epoch, unless one is past its safe offset.
    pub(crate) async fn pass_gate(&self, stream: StreamView) -> Result<Gate, RequestError> {
        let _turn = self.group.turn.lock().await;
        let generation = self.group.generation();
        let current = (stream.stream_id, stream.epoch);
        if self.group.cache.lock().open == Some(current) {
            return Ok(Gate::Open);
        }
        let outdated = match self.search_all(stream).await? {
            Ok(positions) => outdated(self.key.cursor.shard, &positions, stream),
            Err(fault) => return Ok(Gate::Fault(fault)),
        };
        for past in furthest_per_epoch(&outdated) {
            if let Some(closed) = self.check_survival(past, stream).await? {
                return Ok(closed);
            }
        }
        // A late push of the old epoch fails from now on, because its base has changed.
        let mut fences = Vec::new();
        for (shard, stored) in outdated {
            fences.push(self.change_epoch(shard, stored, stream.epoch));
        }
        self.group.cache.lock().survey = None;
        if try_join_all(fences).await?.contains(&false) {
            return Ok(Gate::Changed);
        }
        self.group
            .update(generation, |cache| cache.open = Some(current));
        self.group.progress.send_modify(|count| *count += 1);
        Ok(Gate::Open)
    }

    async fn search_all(&self, stream: StreamView) -> Result<Survey, RequestError> {
        let generation = self.group.generation();
        let last = self.group.cache.lock().survey.clone();
        if let Some((_, survey)) = last.filter(|it| it.0.elapsed() < self.shared.timing.halt_check)
        {
            return Ok(survey);
        }
        // A query may have to wait for its shard's push, so they are sent at the same time.
        let mut searches = Vec::new();
        for shard in self.key.cursor.shard.count().shards() {
            searches.push(self.search(shard, Some(stream)));
        }
        let survey: Survey = try_join_all(searches).await?.into_iter().collect();
        self.group.update(generation, |cache| {
            cache.survey = Some((Instant::now(), survey.clone()));
        });
        Ok(survey)
    }

    /// Finds the position of `leaf`, for the worker itself or for a survey of a stream.
    async fn search(
        &self,
        leaf: Shard,
        surveyed: Option<StreamView>,
    ) -> Result<Result<Position, ShardFault>, RequestError> {
        let found = self.walk(leaf, surveyed).await;
        if !matches!(found, Ok(Ok(_))) {
            // A faulty handler may return a split marker for any cursor.
            self.group.cache.lock().markers.clear();
        }
        found
    }

    async fn walk(
        &self,
        leaf: Shard,
        surveyed: Option<StreamView>,
    ) -> Result<Result<Position, ShardFault>, RequestError> {
        let stream_id = self.stream_id()?;
        let generation = self.group.generation();
        let mut resolver = Resolver::new(leaf, &self.group.cache.lock().markers);
        let mut turn: Option<ParentTurn> = None;
        let mut has_split = false;
        for _ in 0..SEARCH_STEPS_MAX {
            let step = resolver.step();
            if let Step::Query(shard) = step {
                turn.take_if(|turn| turn.parent != shard);
                // A survey takes no turns, because it must not wait for a split that hangs.
                if turn.is_none() && shard != leaf && surveyed.is_none() {
                    turn = Some(self.take_turn(shard).await);
                    resolver.follow(&self.group.cache.lock().markers);
                    continue;
                }
            }
            if let Step::TestHandler { at, .. } | Step::Split { at, .. } = step {
                // A survey splits nothing. If the parent's position is already in the current
                // epoch, the shard will inherit it, so that is the result.
                if surveyed.is_some_and(|it| (it.stream_id, it.epoch) == (at.stream_id, at.epoch)) {
                    return Ok(Ok(at));
                }
                if let Some(turn) = &turn {
                    turn.position.send_replace(Some(at));
                    self.report_parent(turn.parent, Some(at));
                }
            }
            let reply = match step {
                Step::Query(shard) => match self.query(shard, stream_id).await {
                    Err(cursor_request::Error::Application(application::Error::PositionsLost)) => {
                        return Ok(Err(ShardFault::PositionsLost));
                    }
                    reply => reply?,
                },
                Step::TestHandler { .. } => {
                    let probe = cursor_request::impossible_probe(&self.key, stream_id);
                    self.send(probe).await?
                }
                Step::TestLeaf => self.query(leaf, stream_id).await?,
                Step::Start => self.start().await?,
                Step::Split { parent, at } => {
                    let test = || self.test_overlap(stream_id);
                    self.group.overlap_test.get_or_try_init(test).await?;
                    has_split = true;
                    self.split(parent, at).await?
                }
                Step::Done(found) => {
                    if has_split && found.is_ok() {
                        self.group.progress.send_modify(|count| *count += 1);
                    }
                    return Ok(found);
                }
            };
            resolver.observe(reply);
            self.group
                .update(generation, |cache| cache.markers.extend(resolver.markers()));
        }
        let error = "the application's position keeps changing or is not stored, so it cannot be \
                     split yet; check that the handler commits";
        Err(RequestError {
            is_application: true,
            ..error.to_owned().into()
        })
    }

    /// Waits until no other worker queries or splits `parent`, and reports what that one finds.
    async fn take_turn(&self, parent: Shard) -> ParentTurn {
        let Parent { turn, position } =
            self.group.parents.lock().entry(parent).or_default().clone();
        let mut locking = pin!(turn.lock_owned());
        let mut found = position.subscribe();
        found.mark_changed();
        let guard = loop {
            tokio::select! {
                biased;
                guard = &mut locking => break guard,
                Ok(()) = found.changed() => self.report_parent(parent, *found.borrow()),
            }
        };
        // While the parent's worker finishes its push, even a query may have to wait.
        let reported = self.shared.board.accepted(&self.key.with_shard(parent));
        position.send_replace(reported);
        self.report_parent(parent, reported);
        ParentTurn {
            parent,
            position,
            _guard: guard,
        }
    }

    fn report_parent(&self, parent: Shard, at: Option<Position>) {
        if let Some(at) = at {
            self.parent.send_replace(Some((parent, at)));
        }
    }

    fn stream_id(&self) -> Result<StreamId, String> {
        StreamId::new(self.settings.borrow().stream_id)
            .ok_or_else(|| "the Writer assigned a stream with an invalid id".to_owned())
    }

    async fn start(&self) -> Result<Reply, RequestError> {
        let stream = self.shared.stream_view(&self.key.cursor.stream).await?;
        let next = self.settings.borrow().start_in(stream);
        if self.settings.borrow().start_awaits_archive(stream, next) {
            return Err(ARCHIVE_IS_LATE.to_owned().into());
        }
        let request = cursor_request::empty(&self.key.with_shard(Shard::WHOLE), None, next);
        let request = pb::PushRequest {
            stream_next_offset: stream.next_offset.get(),
            ..request
        };
        let reply = self.send(request).await?;
        if reply == Reply::Accepted {
            self.key
                .log_start(next, self.settings.borrow().start_reason());
        }
        Ok(reply)
    }

    /// Checks that the handler keeps overlapping pushes apart, before the shards send it records in that way.
    async fn test_overlap(&self, stream_id: StreamId) -> Result<(), cursor_request::Error> {
        let mixed = application::Error::MixedConnections;
        if *self.application.mixes_connections().borrow() {
            return Err(mixed.into());
        }
        if !self.application.uses_tickets() {
            return Ok(());
        }
        let count = self.key.cursor.shard.count().get() as usize;
        let slots = &*self.shared.push_slots;
        let probe = cursor_request::impossible_probe(&self.key, stream_id);
        let timeout = self.settings.borrow().push_timeout;
        let application = &self.application;
        let probing = application.probe_overlapping_within(
            slots,
            &probe,
            count,
            timeout,
            OVERLAP_SEARCH_TIME,
        );
        match probing.await {
            Err(error) if error == mixed => return Err(error.into()),
            Err(error) => tracing::warn!(
                stream = %self.key.cursor.stream, subscription = &*self.key.subscription,
                "the handler fails if up to {count} pushes overlap; check it with `pyramid test-app`: {error}"
            ),
            Ok(()) => {}
        }
        Ok(())
    }

    async fn split(&self, parent: Shard, at: Position) -> Result<Reply, RequestError> {
        let key = self.key.with_shard(parent);
        let count = self.key.cursor.shard.count();
        let mut request = cursor_request::empty(&key, Some(at), at);
        for (shard, position) in split_positions(parent, at, count) {
            request
                .positions
                .insert(self.key.with_shard(shard).position_name(), position.into());
        }
        let reply = self.send(request).await?;
        let event = format!("{} is split at {at}", key.cursor);
        if reply == Reply::Accepted && self.shared.faults.admit(&event, Instant::now()) {
            tracing::info!(
                stream = %key.cursor, subscription = &*key.subscription,
                "the application accepted the split for {count} shards at {at}"
            );
        }
        Ok(reply)
    }

    /// Replaces the epoch of a shard's position. Returns whether it is now in `epoch`.
    async fn change_epoch(
        &self,
        shard: Shard,
        stored: Position,
        epoch: u64,
    ) -> Result<bool, RequestError> {
        let next = Position { epoch, ..stored };
        let request = cursor_request::empty(&self.key.with_shard(shard), Some(stored), next);
        let reply = self.send(request).await?;
        Ok(reply == Reply::Accepted || reply == Reply::Stored(Some(next)))
    }

    /// Returns a closed gate if `position` is past its safe offset, or in another history.
    async fn check_survival(
        &self,
        position: Position,
        stream: StreamView,
    ) -> Result<Option<Gate>, RequestError> {
        let reads = self.shared.reads.context();
        let mut reader = reads.read_one(&self.key.cursor.stream, position);
        let refusal = match timeout(self.shared.timing.call_timeout, reader.next()).await {
            Ok(Some(Ok(ReadEvent::Started { position, .. }))) if position.epoch == stream.epoch => {
                return Ok(None);
            }
            Ok(Some(Err(read::Error::Refused(refusal)))) => refusal,
            _ => {
                return Err(format!("the Writer has not confirmed the position {position}").into());
            }
        };
        match classify_refused_read(position, &refusal) {
            RefusalAction::Halt(HaltReason::EpochChanged { safe, .. }) => Ok(Some(Gate::Closed {
                past: position,
                safe,
            })),
            // The Writer checks the epoch before the offset, so these refusals show that the
            // position has survived the recovery. They halt only their own shard. A position from a
            // later epoch than `stream` shows instead that `stream` is outdated.
            RefusalAction::Halt(HaltReason::Trimmed { .. } | HaltReason::RecordsLost { .. })
                if position.epoch < stream.epoch =>
            {
                Ok(None)
            }
            RefusalAction::Halt(_) | RefusalAction::QueryLeader | RefusalAction::Retry => {
                Err(format!("read from the Writer: {}", refusal.message).into())
            }
        }
    }

    async fn query(
        &self,
        shard: Shard,
        stream_id: StreamId,
    ) -> Result<Reply, cursor_request::Error> {
        let _turn = self.application.wait_for_turn(0).await;
        let _slot = self.shared.push_slots.acquire().await;
        let key = self.key.with_shard(shard);
        let push_timeout = self.settings.borrow().push_timeout;
        let stored = cursor_request::query(&self.application, &key, stream_id, push_timeout).await;
        let result = stored.map(Reply::Stored);
        self.shared.metrics.record_reply(&result);
        result
    }

    async fn send(&self, request: pb::PushRequest) -> Result<Reply, RequestError> {
        let _turn = self.application.wait_for_turn(0).await;
        let _slot = self.shared.push_slots.acquire().await;
        let settings = Arc::clone(&self.settings.borrow());
        let application = if request.base.is_none() && settings.at_least_once.is_none() {
            let client = Box::pin(start::first_push_client(&self.shared, &self.key, &settings));
            client.await.map_err(cursor_request::Error::from)?
        } else {
            self.application.clone()
        };
        let result = cursor_request::send(&application, request, settings.push_timeout).await;
        self.shared.metrics.record_reply(&result);
        Ok(result?)
    }
}

/// Returns the shards whose position is in another epoch, which may include `own`. A shard whose
/// position is in another stream is left out: it halts by itself, and has applied no record of this
/// one.
fn outdated(own: Shard, positions: &[Position], stream: StreamView) -> Vec<(Shard, Position)> {
    let all = own.count().shards().zip(positions.iter().copied());
    all.filter(|(_, at)| at.stream_id == stream.stream_id && at.epoch != stream.epoch)
        .collect()
}

/// Returns the highest position of each epoch. If that one is valid, so are the others.
fn furthest_per_epoch(outdated: &[(Shard, Position)]) -> Vec<Position> {
    let mut positions: Vec<Position> = outdated.iter().map(|(_, at)| *at).collect();
    positions.sort_by_key(|at| at.offset);
    let by_epoch: BTreeMap<u64, Position> = positions.iter().map(|at| (at.epoch, *at)).collect();
    by_epoch.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(stream_id: u64, epoch: u64, offset: u64) -> Position {
        pb::Position {
            stream_id,
            epoch,
            offset,
        }
        .try_into()
        .unwrap()
    }

    #[test]
    fn gate_checks_the_furthest_position_of_each_other_epoch() {
        let first_offset = Offset::START;
        let next_offset = Offset::new(20);
        let stream_id = StreamId::new(7).unwrap();
        let stream = StreamView {
            stream_id,
            epoch: 3,
            first_offset,
            next_offset,
            archived_offset: None,
        };
        let positions = [
            at(7, 1, 9),
            at(7, 3, 15),
            at(7, 1, 4),
            at(6, 1, 50),
            at(7, 4, 6),
        ];
        let outdated = outdated(Shard::new(0, 8).unwrap(), &positions, stream);
        assert_eq!(
            outdated
                .iter()
                .map(|(shard, _)| shard.index())
                .collect::<Vec<_>>(),
            [0, 2, 4]
        );
        assert_eq!(furthest_per_epoch(&outdated), [at(7, 1, 9), at(7, 4, 6)]);
    }

    #[test]
    fn result_from_before_a_restore_does_not_open_the_gate() {
        let group = ShardGroup::default();
        let position = at(7, 2, 0);
        let open = |cache: &mut Cache| cache.open = Some((position.stream_id, 2));
        let before = group.generation();
        group.forget();
        group.update(before, open);
        assert_eq!(group.open_gate(), None);
        group.update(group.generation(), open);
        assert_eq!(group.open_gate(), Some((position.stream_id, 2)));
    }
}
