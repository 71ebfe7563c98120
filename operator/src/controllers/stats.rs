//! The controller that polls Writers for statistics, detects drift, and cleans up orphaned
//! declarations.
//!
//! Two loops poll the Writers, one for fast and one for slow ones, so that one tenant's slow Writer
//! does not delay the others. Objects whose declaration has drifted are requeued. A third loop
//! cleans up after deleted objects. Each kind has its own rate-limited loop for status updates, so
//! that Writers and Subscriptions are not delayed by a large number of Streams.

pub(super) mod delivery;
mod orphans;
mod subscriptions;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use kube::core::DeserializeGuard;
use kube::runtime::reflector::ObjectRef;
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use pyramid_crds::Stream;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use self::delivery::to_i64;
use self::subscriptions::{WriterReport, WriterReports, write_subscriptions};
use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::{ObjectKey, ObjectKind, StreamStats, scan_pause};
use crate::controllers::cache::queue::{Requeue, WorkQueue};
use crate::controllers::cache::retries::{FailureClass, backoff};
use crate::controllers::cache::writers::{WriterName, WriterTarget};
use crate::controllers::status::{self, CurrentStatus, StatusUpdate, log_time};
use crate::kubernetes::STATS_MANAGER;
use crate::metrics::Controller;

/// The number of Writers that are cleaned up concurrently.
const CONCURRENCY: usize = 8;
/// A Writer that takes longer to respond moves to the slow lane.
const QUICK_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a Writer stays in the slow lane.
const SLOW_LANE_PERIOD: Duration = Duration::from_secs(300);
/// The maximum interval between two polls of a Writer.
const POLL_SECONDS_MAX: u32 = 10;

/// The group of Writers that one loop polls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PollLane {
    Quick,
    Slow,
}

impl PollLane {
    /// Returns the number of concurrent polls. A decoded response may take 50 MiB.
    fn concurrency(self) -> usize {
        match self {
            Self::Quick => 2,
            Self::Slow => 1,
        }
    }
}

/// The results of recent polls of one Writer.
#[derive(Clone, Copy, Debug, Default)]
struct PollState {
    /// The last time that the Writer exceeded [`QUICK_POLL_TIMEOUT`].
    last_slow_at: Option<Instant>,
    is_unreachable: bool,
    /// The last time that its declarations were checked for orphans.
    last_orphan_check_at: Option<Instant>,
}

impl PollState {
    fn lane(&self) -> PollLane {
        let is_slow = self.last_slow_at.is_some_and(|at| at.elapsed() < SLOW_LANE_PERIOD);
        if is_slow { PollLane::Slow } else { PollLane::Quick }
    }
}

#[derive(Default)]
struct PollStates(Mutex<HashMap<WriterTarget, PollState>>);

impl PollStates {
    /// Returns the Writers that belong to `lane`, and forgets those that no longer exist.
    fn writers_in_lane(
        &self,
        lane: PollLane,
        mut bootstrapped: Vec<WriterTarget>,
    ) -> Vec<WriterTarget> {
        let mut states = self.0.lock();
        states.retain(|writer, _| bootstrapped.contains(writer));
        bootstrapped
            .retain(|writer| states.get(writer).map_or(PollLane::Quick, PollState::lane) == lane);
        bootstrapped
    }

    fn change<T>(&self, writer: &WriterTarget, change: impl FnOnce(&mut PollState) -> T) -> T {
        let mut states = self.0.lock();
        change(states.entry(writer.clone()).or_default())
    }
}

/// Runs until `shutdown`.
pub(crate) async fn run(cache: Arc<Cache>, shutdown: CancellationToken) {
    let (sender, receiver) = watch::channel(Arc::default());
    let states = PollStates::default();
    tokio::select! {
        biased;
        () = shutdown.cancelled() => {}
        () = poll_writers(&cache, &states, PollLane::Quick, &sender) => {}
        () = poll_writers(&cache, &states, PollLane::Slow, &sender) => {}
        () = clean_up(&cache) => {}
        () = write_subscriptions(&cache, receiver.clone()) => {}
        () = write_writers(&cache, receiver.clone()) => {}
        () = write_streams(&cache, receiver) => {}
    }
}

async fn poll_writers(
    cache: &Cache,
    states: &PollStates,
    lane: PollLane,
    sender: &watch::Sender<Arc<WriterReports>>,
) {
    let waits = cache.context.settings.waits;
    let seconds = waits.stats_seconds.clamp(1, POLL_SECONDS_MAX);
    let mut ticks = interval(Duration::from_secs(seconds.into()));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let bootstrapped = cache.bootstrapped_writers();
        cache.declarations.retain(&bootstrapped);
        let writers = states.writers_in_lane(lane, bootstrapped.clone());
        if writers.is_empty() && lane == PollLane::Slow {
            continue;
        }
        let responses: Vec<(WriterTarget, Option<_>)> = futures::stream::iter(writers)
            .map(|writer| async move {
                let reports = poll_with_timeout(cache, states, lane, &writer).await.ok()?;
                record_poll(cache, states, &writer, reports.is_some());
                Some((writer, reports))
            })
            .buffer_unordered(lane.concurrency())
            .filter_map(std::future::ready)
            .collect()
            .await;
        sender.send_modify(|reports| {
            let reports = Arc::make_mut(reports);
            reports.retain(|name, _| bootstrapped.iter().any(|writer| writer.name == *name));
            reports.extend(responses.into_iter().map(|(writer, response)| (writer.name, response)));
        });
    }
}

/// Polls a Writer. One that exceeds the timeout of the quick lane is moved to the slow lane.
async fn poll_with_timeout(
    cache: &Cache,
    states: &PollStates,
    lane: PollLane,
    writer: &WriterTarget,
) -> Result<Option<Arc<WriterReport>>, Elapsed> {
    match lane {
        PollLane::Slow => Ok(poll_writer(cache, writer).await),
        PollLane::Quick => {
            let polled = timeout(QUICK_POLL_TIMEOUT, Box::pin(poll_writer(cache, writer))).await;
            polled.inspect_err(|_elapsed| {
                states.change(writer, |state| state.last_slow_at = Some(Instant::now()));
            })
        }
    }
}

/// Records the result of a poll, schedules cleanups, and detects that a Writer is reachable again.
fn record_poll(cache: &Cache, states: &PollStates, writer: &WriterTarget, has_responded: bool) {
    let drift = Duration::from_secs(cache.context.settings.waits.drift_seconds.into());
    let (is_due, has_recovered) = states.change(writer, |state| {
        let is_due =
            has_responded && state.last_orphan_check_at.is_none_or(|at| at.elapsed() >= drift);
        if is_due {
            state.last_orphan_check_at = Some(Instant::now());
        }
        (is_due, std::mem::replace(&mut state.is_unreachable, !has_responded) && has_responded)
    });
    if is_due {
        for name in orphans::orphan_candidates(cache, writer) {
            cache.deleted.add(name);
        }
    }
    if has_responded {
        for name in orphans::streams_to_purge(cache, writer) {
            cache.deleted.add(name);
        }
    }
    if cache.declarations.take_deferred_lookups(writer) || has_recovered {
        cache.on_writer_reachable(&writer.name);
    }
}

/// Refreshes a Writer's declarations if that is due, and returns its report, or `None` if it
/// did not respond.
async fn poll_writer(cache: &Cache, writer: &WriterTarget) -> Option<Arc<WriterReport>> {
    let start = Instant::now();
    let writers = &cache.context.writers;
    let polled = async {
        if cache.declarations.is_listing_due(writer) {
            for name in cache.declarations.read(writers, writer).await? {
                enqueue(cache, &name);
            }
        }
        WriterReport::fetch(cache, &writer.leader(writers)?).await
    };
    let polled = polled.await;
    cache.context.metrics.record_reconcile(Controller::Stats, polled.is_ok(), start.elapsed());
    match polled {
        Ok(report) => Some(Arc::new(report)),
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(writer = %writer.name, error, "failed to poll Writer statistics");
            None
        }
    }
}

fn enqueue(cache: &Cache, name: &ObjectKey) {
    let ObjectKey { kind, namespace, name } = name;
    match kind {
        ObjectKind::Stream => cache.queues.streams.push(ObjectRef::new(name).within(namespace)),
        ObjectKind::Subscription => {
            cache.queues.subscriptions.push(ObjectRef::new(name).within(namespace));
        }
    }
}

async fn clean_up(cache: &Cache) {
    let mut retry_queue = RetryQueue::default();
    let backoffs = WriterBackoffs::default();
    loop {
        let retries = tokio::select! {
            names = cache.deleted.take() => {
                clean_up_all(cache, &backoffs, names, &mut retry_queue).await;
                // Cleanups that need no call never wait, and must not block the thread.
                yield_now().await;
                continue;
            }
            names = retry_queue.take_due() => names,
            () = cache.deleted.retry_requested() => {
                backoffs.clear();
                let names = retry_queue.take_all();
                for name in &names {
                    cache.retries.reset(&cleanup_key(name));
                }
                names
            }
        };
        for name in retries {
            cache.deleted.add(name);
        }
    }
}

/// Runs one turn of cleanups, concurrently for all Writers, and queues the failed ones for a retry.
async fn clean_up_all(
    cache: &Cache,
    backoffs: &WriterBackoffs,
    names: Vec<ObjectKey>,
    retry_queue: &mut RetryQueue,
) {
    let bootstrapped = cache.bootstrapped_writers();
    backoffs.retain(&bootstrapped);
    let mut by_writer: Vec<BoxFuture<'_, Vec<(ObjectKey, Duration)>>> = Vec::new();
    for writer in &bootstrapped {
        let held = names.iter().filter(|name| cache.declarations.has_declaration(writer, name));
        let clean_up = move |name| clean_up_declaration(cache, backoffs, writer, name).boxed();
        by_writer.push(clean_up_sequentially(held.cloned().collect(), clean_up).boxed());
    }
    let pending: Vec<_> =
        futures::stream::iter(by_writer).buffer_unordered(CONCURRENCY).collect().await;
    let mut pending: BTreeMap<ObjectKey, Duration> = pending.into_iter().flatten().collect();
    for name in names {
        match pending.remove(&name) {
            Some(wait) => retry_queue.add(name, wait),
            None => cache.retries.reset(&cleanup_key(&name)),
        }
    }
}

/// Cleans up one declaration. On failure, returns the class of the failure and the retry delay.
async fn clean_up_declaration(
    cache: &Cache,
    backoffs: &WriterBackoffs,
    writer: &WriterTarget,
    name: ObjectKey,
) -> Result<(), (FailureClass, Duration)> {
    if let Some(wait) = backoffs.remaining(writer) {
        return Err((FailureClass::Transient, wait));
    }
    let Err(error) = orphans::clean_up(cache, writer, &name).await else {
        backoffs.reset(writer);
        return Ok(());
    };
    let failure = error.failure_class();
    let wait = match failure {
        FailureClass::Transient => backoffs.record_failure(writer),
        FailureClass::Permanent => cache.retries.record_failure(&cleanup_key(&name), failure),
    };
    let error = &error as &dyn std::error::Error;
    tracing::warn!(%name, ?wait, error, "failed to clean up an orphaned declaration, retrying");
    Err((failure, wait))
}

/// Cleans up `names` sequentially and returns the failed ones with their retry delays. Stops at the
/// first transient failure, because an unreachable server would fail for the rest too.
async fn clean_up_sequentially<'a>(
    names: Vec<ObjectKey>,
    clean_up: impl Fn(ObjectKey) -> BoxFuture<'a, Result<(), (FailureClass, Duration)>>,
) -> Vec<(ObjectKey, Duration)> {
    let mut pending = Vec::new();
    let mut names = names.into_iter();
    while let Some(name) = names.next() {
        let Err((failure, wait)) = clean_up(name.clone()).await else { continue };
        pending.push((name, wait));
        if failure == FailureClass::Transient {
            pending.extend(names.map(|name| (name, wait)));
            break;
        }
    }
    pending
}

fn cleanup_key(name: &ObjectKey) -> String {
    format!("cleanup {:?} {name}", name.kind)
}

fn new_throttle(cache: &Cache) -> WriteThrottle {
    WriteThrottle::new(Duration::from_secs(cache.context.settings.waits.stats_seconds.into()))
}

async fn write_writers(cache: &Cache, mut receiver: watch::Receiver<Arc<WriterReports>>) {
    let mut throttle = new_throttle(cache);
    while receiver.changed().await.is_ok() {
        throttle.prune();
        for bootstrapped in cache.bootstrapped_writers() {
            let Some(guarded) = cache.writer(&bootstrapped.name) else { continue };
            let Ok(writer) = &guarded.0 else { continue };
            let Some(since_ms) = cache.declarations.recovery_point_ms(&bootstrapped) else {
                continue;
            };
            let status = json!(writer.status);
            let fields = vec![("recoveryPoint", json!(log_time(since_ms)))];
            write_stats(cache, &mut throttle, writer, status, fields).await;
        }
    }
}

/// Writes the statistics of Streams. A backlog can last for hours, so namespaces take turns and
/// each Stream is read again when its turn comes.
///
/// Writes pause during a relist. The API server retains 75 s of events, or the last 100, so after a
/// longer list they would keep the watch from starting, and the list would be repeated forever.
async fn write_streams(cache: &Cache, mut receiver: watch::Receiver<Arc<WriterReports>>) {
    let queue = WorkQueue::<DeserializeGuard<Stream>>::default();
    let find = async {
        while receiver.changed().await.is_ok() {
            let writers = writers_by_name(cache);
            let streams = cache.stores.streams.state();
            let pause = scan_pause(streams.len());
            for guarded in streams {
                let Ok(stream) = &guarded.0 else { continue };
                if changed_stats(cache, stream, &writers).is_some() {
                    queue.push(ObjectRef::from_obj(&*guarded));
                }
                consume_budget().await;
            }
            sleep(pause).await;
        }
    };
    let write = async {
        let mut throttle = new_throttle(cache);
        let mut is_listing = cache.is_listing_streams.subscribe();
        loop {
            let name = queue.next().await;
            // This cannot fail, because the cache owns the sender.
            drop(is_listing.wait_for(|is_listing| !is_listing).await);
            if let Some(guarded) = cache.stores.streams.get(&name)
                && let Ok(stream) = &guarded.0
                && let Some(numbers) = changed_stats(cache, stream, &writers_by_name(cache))
            {
                let (status, fields) = (json!(stream.status), stream_fields(numbers));
                throttle.prune();
                write_stats(cache, &mut throttle, stream, status, fields).await;
            }
            queue.finish(name, Requeue::OnChange);
        }
    };
    tokio::select! {
        biased;
        () = write => {}
        () = find => {}
    }
}

fn writers_by_name(cache: &Cache) -> BTreeMap<WriterName, WriterTarget> {
    cache.bootstrapped_writers().into_iter().map(|writer| (writer.name.clone(), writer)).collect()
}

/// Returns the statistics of a Stream if its status shows different ones.
fn changed_stats(
    cache: &Cache,
    stream: &Stream,
    writers: &BTreeMap<WriterName, WriterTarget>,
) -> Option<StreamStats> {
    let writer = writers.get(&WriterName::from_stream(stream)?)?;
    let name = ObjectKey::stream(stream.metadata.namespace.as_deref()?, &stream.name_any());
    let numbers =
        cache.declarations.stream_stats(writer, &name, stream.metadata.uid.as_deref()?)?;
    let is_shown = stream.status.as_ref().is_some_and(|status| {
        let current = [numbers.first_offset, numbers.next_offset, numbers.size_bytes];
        [status.first_offset, status.next_offset, status.size_bytes]
            == current.map(to_i64).map(Some)
            && status.recovery_point == log_time(numbers.recovery_point_ms)
    });
    (!is_shown).then_some(numbers)
}

/// Writes statistics to an object's status if they have changed and the throttle allows it.
async fn write_stats<K: Resource<DynamicType = ()>>(
    cache: &Cache,
    throttle: &mut WriteThrottle,
    object: &K,
    status: Value,
    fields: Vec<(&'static str, Value)>,
) {
    let uid = object.uid().unwrap_or_default();
    if object.meta().deletion_timestamp.is_some() || !throttle.is_due(&uid) {
        return;
    }
    let current = CurrentStatus { object, status, conditions: &[] };
    let update = StatusUpdate { manager: STATS_MANAGER, fields, types: &[], desired: &[] };
    if status::would_change(&current, &update) {
        throttle.take(&uid).await;
        let written = status::write(&cache.context.client, &current, &update).await;
        log_failure(written, &object.namespace().unwrap_or_default(), &object.name_any());
    }
}

fn stream_fields(numbers: StreamStats) -> Vec<(&'static str, Value)> {
    vec![
        ("firstOffset", json!(to_i64(numbers.first_offset))),
        ("nextOffset", json!(to_i64(numbers.next_offset))),
        ("sizeBytes", json!(to_i64(numbers.size_bytes))),
        ("recoveryPoint", json!(log_time(numbers.recovery_point_ms))),
    ]
}

/// Logs a failed update. It needs no retry, because the next poll writes the statistics again.
fn log_failure(written: Result<bool, kube::Error>, namespace: &str, name: &str) {
    if let Err(error) = written {
        let error = &error as &dyn std::error::Error;
        tracing::warn!(
            namespace,
            name,
            error,
            "failed to update the statistics in the object's status"
        );
    }
}

/// The Writers whose cleanups failed transiently, each with its number of consecutive failures and
/// the end of its backoff. A turn waits for all Writers, so without a backoff every turn would wait
/// for the timeout of an unresponsive one.
#[derive(Debug, Default)]
struct WriterBackoffs(Mutex<HashMap<WriterTarget, (u32, Instant)>>);

impl WriterBackoffs {
    /// Returns the rest of the Writer's backoff, or `None` if it may be called.
    fn remaining(&self, writer: &WriterTarget) -> Option<Duration> {
        let (_, until) = *self.0.lock().get(writer)?;
        Some(until.saturating_duration_since(Instant::now())).filter(|wait| !wait.is_zero())
    }

    /// Starts the Writer's next backoff and returns its length.
    fn record_failure(&self, writer: &WriterTarget) -> Duration {
        let mut backoffs = self.0.lock();
        let failures = backoffs.get(writer).map_or(1, |(failures, _)| failures.saturating_add(1));
        let wait = backoff(failures, FailureClass::Transient);
        backoffs.insert(writer.clone(), (failures, Instant::now() + wait));
        wait
    }

    fn reset(&self, writer: &WriterTarget) {
        self.0.lock().remove(writer);
    }

    /// Forgets all Writers except `writers`.
    fn retain(&self, writers: &[WriterTarget]) {
        self.0.lock().retain(|writer, _| writers.contains(writer));
    }

    fn clear(&self) {
        self.0.lock().clear();
    }
}

/// Failed cleanups and the times of their next attempts.
#[derive(Debug, Default)]
struct RetryQueue(BTreeMap<ObjectKey, Instant>);

impl RetryQueue {
    fn add(&mut self, name: ObjectKey, wait: Duration) {
        self.0.insert(name, Instant::now() + wait);
    }

    /// Waits for entries to become due and removes them. This method is cancel safe.
    async fn take_due(&mut self) -> Vec<ObjectKey> {
        let Some(first) = self.0.values().min().copied() else {
            return std::future::pending().await;
        };
        sleep_until(first).await;
        let now = Instant::now();
        self.0.extract_if(.., |_, at| *at <= now).map(|(name, _)| name).collect()
    }

    /// Removes and returns all entries.
    fn take_all(&mut self) -> Vec<ObjectKey> {
        std::mem::take(&mut self.0).into_keys().collect()
    }
}

/// The rate limit for status updates across all objects of one kind.
const WRITES_PER_SECOND_MAX: u32 = 10;

/// Limits the rate of status updates, both per object and overall.
#[derive(Debug)]
struct WriteThrottle {
    /// The minimum interval between two updates of one object.
    interval: Duration,
    /// The time of each object's last update, by UID.
    last_write_at: HashMap<String, Instant>,
    next: Instant,
}

impl WriteThrottle {
    fn new(interval: Duration) -> Self {
        Self { interval, last_write_at: HashMap::new(), next: Instant::now() }
    }

    fn is_due(&self, uid: &str) -> bool {
        self.last_write_at.get(uid).is_none_or(|at| at.elapsed() >= self.interval)
    }

    /// Waits for the next slot of the overall rate limit and records an update of the object.
    async fn take(&mut self, uid: &str) {
        sleep_until(self.next).await;
        let now = Instant::now();
        self.next = now + Duration::from_secs(1) / WRITES_PER_SECOND_MAX;
        self.last_write_at.insert(uid.to_owned(), now);
    }

    /// Forgets the objects whose interval has elapsed.
    fn prune(&mut self) {
        self.last_write_at.retain(|_, at| at.elapsed() < self.interval);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::io;

    use futures::FutureExt as _;
    use http::{Request, Response};
    use kube::client::Body;
    use kube::runtime::reflector::{self, Store};
    use kube::runtime::watcher::Event;
    use pyramid_protocol::pb::v1 as pb;
    use pyramid_runtime::net::{BoxIo, Connect};
    use serde::de::DeserializeOwned;
    use tokio::sync::mpsc;
    use tokio::time::advance;

    use super::*;
    use crate::context::Context;
    use crate::controllers::cache::ReflectorStores;
    use crate::controllers::cache::declarations::DesiredState;
    use crate::settings::Settings;
    use crate::writer_client::WriterPool;

    pub(super) fn store<K>(objects: Vec<Value>) -> Store<K>
    where
        K: Resource<DynamicType = ()> + Clone + DeserializeOwned + 'static,
    {
        let (store, mut writer) = reflector::store();
        for object in objects {
            writer.apply_watcher_event(&Event::Apply(serde_json::from_value(object).unwrap()));
        }
        store
    }

    pub(super) fn object(kind: &str, name: &str, spec: &Value) -> Value {
        json!({
            "apiVersion": "pyramid.dev/v1alpha1",
            "kind": kind,
            "metadata": {"name": name, "namespace": "shop", "uid": name},
            "spec": spec,
        })
    }

    /// Returns the bootstrapped Writer `w` of a namespace.
    fn writer_object(namespace: &str) -> Value {
        let mut writer = object("Writer", "w", &json!({"objectStorage": {"bucket": "abc"}}));
        writer["metadata"]["namespace"] = json!(namespace);
        writer["status"] = json!({
            "clusterID": "00112233445566778899aabbccddeeff",
            "members": [{"name": "w-writer-0", "id": "1"}],
        });
        writer
    }

    /// Records that the Writer holds the stream `name` of its own namespace.
    fn declare(cache: &Cache, writer: &WriterTarget, name: &str) -> ObjectKey {
        let put = pb::PutStream {
            object: Some(pb::ObjectRef { uid: name.to_owned(), ..pb::ObjectRef::default() }),
            ..pb::PutStream::default()
        };
        let wanted = DesiredState::stream(&put);
        let declared = wanted.to_declaration(1, Some(StreamStats::default()));
        let key = ObjectKey::stream(&writer.name.namespace, name);
        cache.declarations.put(writer, &key, wanted, declared);
        key
    }

    /// Returns a cache with the Writer shop/w, the named Streams, and a Subscription to the first
    /// one.
    fn cache(client: kube::Client, names: &[String]) -> Cache {
        let bound = json!({"writerRef": {"name": "w"}});
        let streams = names.iter().map(|name| object("Stream", name, &bound));
        let spec = json!({"streams": [{"name": names[0]}]});
        let stores = ReflectorStores {
            streams: store(streams.collect()),
            subscriptions: store(vec![object("Subscription", "projector", &spec)]),
            writers: store(vec![writer_object("shop")]),
            namespaces: store(Vec::new()),
            bootstraps: store(Vec::new()),
        };
        let context = Context::for_tests(client, Settings::for_tests());
        let cache = Cache::new(Arc::new(context), stores, Arc::default());
        let bootstrapped = cache.bootstrapped_writers().remove(0);
        for name in names {
            declare(&cache, &bootstrapped, name);
        }
        cache
    }

    /// A connector whose connections are never established.
    struct HangingConnector;

    #[tonic::async_trait]
    impl Connect for HangingConnector {
        async fn connect(&self, _: &str) -> io::Result<BoxIo> {
            pending().await
        }
    }

    /// Returns a cache with 100 deleted Streams in each of the Writers shop/w and bank/w. Calls to
    /// a Writer hang, but the streams of bank/w are already closed and need none.
    fn cache_with_deleted_streams(client: kube::Client) -> Cache {
        let stores = ReflectorStores {
            streams: store(Vec::new()),
            subscriptions: store(Vec::new()),
            writers: store(vec![writer_object("shop"), writer_object("bank")]),
            namespaces: store(Vec::new()),
            bootstraps: store(Vec::new()),
        };
        let writers = WriterPool::plain(Arc::new(HangingConnector));
        let context = Context { writers, ..Context::for_tests(client, Settings::for_tests()) };
        let cache = Cache::new(Arc::new(context), stores, Arc::default());
        for writer in cache.bootstrapped_writers() {
            for index in 0..100 {
                let name = declare(&cache, &writer, &format!("s{index}"));
                cache.declarations.set_closed(&writer, &name, writer.name.namespace == "bank");
                cache.deleted.add(name);
            }
        }
        cache
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_writer_does_not_delay_every_cleanup_turn() {
        let (sender, mut requested) = mpsc::channel(4_096);
        // Each cleanup starts by asking the API server for the object.
        let service = tower::service_fn(move |request: Request<Body>| {
            sender.try_send(request.uri().path().to_owned()).unwrap();
            let status = json!({"status": "Failure", "reason": "NotFound", "code": 404});
            ready(Response::builder().status(404).body(Body::from(status.to_string().into_bytes())))
        });
        let cache = cache_with_deleted_streams(kube::Client::new(service, "shop"));
        let mut time_of_cleanups = async |namespace: &str, count: usize| {
            let start = Instant::now();
            for _ in 0..count {
                while !requested.recv().await.unwrap().contains(namespace) {}
            }
            start.elapsed()
        };
        let test = async {
            // Only the first of the ten turns waits for the timeout of 5 s.
            assert_eq!(time_of_cleanups("/bank/", 100).await, 5 * SECOND);
            cache.deleted.retry_now();
            assert_eq!(time_of_cleanups("/shop/", 1).await, Duration::ZERO);
            // Without such a request, the Writer is tried again after its backoff.
            assert!(time_of_cleanups("/shop/", 1).await >= SECOND);
        };
        tokio::select! {
            result = timeout(600 * SECOND, test) => result.unwrap(),
            () = clean_up(&cache) => panic!("the loop exited"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn subscription_stats_do_not_wait_for_streams() {
        let (sender, mut written) = mpsc::channel(4_096);
        let service = tower::service_fn(move |request: Request<Body>| {
            sender.try_send(request.uri().path().to_owned()).unwrap();
            // The fake server echoes the applied object.
            async move { Ok::<_, kube::Error>(Response::new(request.into_body())) }
        });
        let names: Vec<String> = (0..1_000).map(|index| format!("s{index}")).collect();
        let cache = cache(kube::Client::new(service, "shop"), &names);
        let writer = WriterName { namespace: "shop".to_owned(), name: "w".to_owned() };
        let (sender, receiver) = watch::channel(Arc::<WriterReports>::default());
        let test = async {
            for _ in 0..2 {
                sender.send(Arc::new([(writer.clone(), None)].into())).unwrap();
                let start = Instant::now();
                for kind in ["/subscriptions/", "/streams/"] {
                    while !written.recv().await.unwrap().contains(kind) {}
                }
                // Streams are updated at a rate of ten per second.
                assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
            }
        };
        tokio::select! {
            () = test => {}
            () = write_subscriptions(&cache, receiver.clone()) => panic!("the loop exited"),
            () = write_streams(&cache, receiver) => panic!("the loop exited"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_stats_are_not_written_during_a_relist() {
        let (sender, mut written) = mpsc::channel(16);
        let service = tower::service_fn(move |request: Request<Body>| {
            sender.try_send(()).unwrap();
            async move { Ok::<_, kube::Error>(Response::new(request.into_body())) }
        });
        let cache = cache(kube::Client::new(service, "shop"), &["orders".to_owned()]);
        let (sender, receiver) = watch::channel(Arc::<WriterReports>::default());
        let test = async {
            for is_listing in [true, false] {
                cache.is_listing_streams.send_replace(is_listing);
                sender.send(Arc::default()).unwrap();
                assert_eq!(timeout(600 * SECOND, written.recv()).await.is_err(), is_listing);
            }
        };
        tokio::select! {
            () = test => {}
            () = write_streams(&cache, receiver) => panic!("the loop exited"),
        }
    }

    #[test]
    fn stream_size_includes_unshipped_records() {
        let info = pb::StreamInfo {
            first_offset: 3,
            next_offset: 9,
            chunk_bytes: 100,
            live_bytes: 20,
            recovery_point_ms: 1_893_456_000_000,
            ..pb::StreamInfo::default()
        };
        let expected = vec![
            ("firstOffset", json!(3)),
            ("nextOffset", json!(9)),
            ("sizeBytes", json!(120)),
            ("recoveryPoint", json!("2030-01-01T00:00:00Z")),
        ];
        assert_eq!(stream_fields(StreamStats::from(&info)), expected);
        let most = pb::StreamInfo { chunk_bytes: u64::MAX, live_bytes: 1, ..info };
        let most = StreamStats::from(&most);
        assert_eq!(stream_fields(most)[2], ("sizeBytes", json!(i64::MAX)));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_writer_moves_to_the_slow_lane() {
        let writer = |name: &str| WriterTarget {
            name: WriterName { namespace: "shop".to_owned(), name: name.to_owned() },
            cluster_id: [7; 16],
        };
        let states = PollStates::default();
        let all = || vec![writer("quick"), writer("slow")];
        states.change(&writer("slow"), |state| state.last_slow_at = Some(Instant::now()));
        let lanes =
            || [PollLane::Quick, PollLane::Slow].map(|lane| states.writers_in_lane(lane, all()));
        assert_eq!(lanes(), [vec![writer("quick")], vec![writer("slow")]]);
        advance(SLOW_LANE_PERIOD).await;
        assert_eq!(lanes(), [all(), vec![]]);
    }

    #[tokio::test(start_paused = true)]
    async fn transient_failure_stops_cleanup_of_a_writer() {
        const RETRY_DELAY: Duration = Duration::from_secs(7);
        let names = ["a", "b", "c"].map(|name| ObjectKey::stream("shop", name));
        let tried = async |failure: FailureClass| {
            let tried = Mutex::new(Vec::new());
            let pending = clean_up_sequentially(names.to_vec(), |name| {
                let response = if name == names[1] { Err((failure, RETRY_DELAY)) } else { Ok(()) };
                tried.lock().push(name);
                ready(response).boxed()
            })
            .await;
            (tried.into_inner(), pending)
        };
        let [_, b, c] = &names;
        let waits =
            |names: &[&ObjectKey]| names.iter().map(|&name| (name.clone(), RETRY_DELAY)).collect();
        assert_eq!(tried(FailureClass::Transient).await, (names[..2].to_vec(), waits(&[b, c])));
        assert_eq!(tried(FailureClass::Permanent).await, (names.to_vec(), waits(&[b])));
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn retry_queue_releases_entries_when_due() {
        let [a, b] = ["a", "b"].map(|name| ObjectKey::stream("shop", name));
        let mut retry_queue = RetryQueue::default();
        retry_queue.add(a.clone(), 300 * SECOND);
        retry_queue.add(b.clone(), SECOND);
        advance(SECOND - Duration::from_millis(1)).await;
        assert_eq!(retry_queue.take_due().now_or_never(), None);
        let start = Instant::now();
        assert_eq!(retry_queue.take_due().await, [b]);
        assert_eq!(start.elapsed(), Duration::from_millis(1));
        assert_eq!(retry_queue.take_due().now_or_never(), None);
        assert_eq!(retry_queue.take_all(), [a]);
        assert_eq!(retry_queue.take_due().now_or_never(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn throttle_allows_ten_writes_per_second() {
        let mut throttle = WriteThrottle::new(Duration::from_secs(30));
        let start = Instant::now();
        for n in 0..11 {
            throttle.take(&n.to_string()).await;
        }
        let took = start.elapsed();
        assert!(took >= Duration::from_secs(1) && took < Duration::from_millis(1_050), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn object_is_due_again_after_the_interval() {
        let mut throttle = WriteThrottle::new(Duration::from_secs(30));
        assert!(throttle.is_due("a"));
        throttle.take("a").await;
        advance(Duration::from_millis(29_999)).await;
        throttle.prune();
        assert!(!throttle.is_due("a") && throttle.is_due("b"));
        advance(Duration::from_millis(1)).await;
        assert!(throttle.is_due("a"));
    }
}
