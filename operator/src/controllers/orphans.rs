//! The controller that closes or erases the streams, and deletes the subscriptions, whose
//! Kubernetes object no longer exists.
//!
//! An orphaned stream is closed and keeps its records, unless the Writer's owner lists it in the
//! purge annotation. An orphaned subscription is deleted, and the Writer keeps the positions of an
//! at-least-once one for seven days. The cache may be stale, so the API server is always queried
//! first.
//!
//! A closed stream keeps its producers until its namespace is deleted, because the Stream may be
//! applied again.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::{Namespace, ObjectReference};
use kube::api::DynamicObject;
use kube::runtime::events::EventType;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, Resource};
use parking_lot::Mutex;
use pyramid_crds::stream::WriterRef;
use pyramid_crds::{Stream, Subscription};
use pyramid_protocol::pb::RECOVERED_UID;
use serde_json::Value;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::{Declaration, ObjectKey, ObjectKind};
use crate::controllers::cache::retries::{FailureClass, backoff};
use crate::controllers::cache::writers::{self, WriterName, WriterTarget};
use crate::controllers::reconcile_loop::Error;
use crate::status;
use crate::writer_client::AdminError;

/// The number of Writers that are cleaned up concurrently.
const CONCURRENCY: usize = 8;

/// Runs until `shutdown`.
pub(crate) async fn run(cache: Arc<Cache>, shutdown: CancellationToken) {
    tokio::select! {
        biased;
        () = shutdown.cancelled() => {}
        () = clean_up_forever(&cache) => {}
    }
}

async fn clean_up_forever(cache: &Cache) {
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
        let held = names
            .iter()
            .filter(|name| cache.declarations.has_declaration(writer, name));
        let clean_up = move |name| clean_up_declaration(cache, backoffs, writer, name).boxed();
        by_writer.push(clean_up_sequentially(held.cloned().collect(), clean_up).boxed());
    }
    let pending: Vec<_> = futures::stream::iter(by_writer)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await;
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
    let Err(error) = clean_up_if_orphaned(cache, writer, &name).await else {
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
        let Err((failure, wait)) = clean_up(name.clone()).await else {
            continue;
        };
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

/// The state of a declaration's Kubernetes object, as read from the API server.
#[derive(Clone, Debug, PartialEq)]
enum LiveObject {
    Absent,
    Present {
        uid: String,
        writer: Option<WriterName>,
    },
}

/// Returns whether the declaration in `writer` has lost its object.
fn is_orphan(kind: ObjectKind, live: &LiveObject, declared_by: &str, writer: &WriterName) -> bool {
    match (kind, live) {
        (_, LiveObject::Absent) => true,
        // A new Stream with the same name is permanently bound to another Writer.
        (
            ObjectKind::Stream,
            LiveObject::Present {
                uid,
                writer: Some(bound),
            },
        ) => uid != declared_by && bound != writer,
        // An unbound Stream is about to be bound, and a Subscription removes its old declaration
        // itself.
        (ObjectKind::Stream, LiveObject::Present { writer: None, .. })
        | (ObjectKind::Subscription, LiveObject::Present { .. }) => false,
    }
}

/// Returns whether the declaring object is deleted, even if another object now has its name.
fn is_replaced(live: &LiveObject, declared_by: &str) -> bool {
    match live {
        LiveObject::Absent => true,
        LiveObject::Present { uid, writer: _ } => uid != declared_by,
    }
}

fn purged_streams(cache: &Cache, writer: &WriterTarget) -> BTreeSet<u64> {
    let guarded = cache.writer(&writer.name);
    let object = guarded.as_ref().and_then(|guarded| guarded.0.as_ref().ok());
    object.map(writers::purged_streams).unwrap_or_default()
}

/// Returns the streams that the Writer's owner has marked for purging.
pub(super) fn streams_to_purge(cache: &Cache, writer: &WriterTarget) -> Vec<ObjectKey> {
    let ids = purged_streams(cache, writer);
    if ids.is_empty() {
        return Vec::new();
    }
    let is_listed = |name: &ObjectKey, declared: &Declaration| {
        name.kind == ObjectKind::Stream && declared.is_marked_for_purge(&ids)
    };
    cache.declarations.names(writer, is_listed)
}

/// Returns the Writer's declarations that have no matching object in the cache, and that need a
/// cleanup. A closed stream needs one if it has kept its producers beyond its namespace.
pub(super) fn orphan_candidates(cache: &Cache, writer: &WriterTarget) -> Vec<ObjectKey> {
    let is_unexplained = |name: &ObjectKey, declared: &Declaration| match name.kind {
        ObjectKind::Stream => {
            let found = cache.stream(&name.namespace, &name.name);
            let bound = found.map(|guarded| WriterName::from_stream(guarded.0.as_ref().ok()?));
            // A Stream that is undecodable or unbound still counts as existing.
            let is_here = bound.is_some_and(|bound| bound.is_none_or(|other| other == writer.name));
            let has_leftovers = || {
                declared
                    .info
                    .as_ref()
                    .is_some_and(|info| info.has_producers)
                    && declared.object.uid != RECOVERED_UID
                    && cache.namespace_uid(&name.namespace).is_empty()
            };
            !is_here && (!declared.is_closed() || has_leftovers())
        }
        ObjectKind::Subscription => cache.subscription(&name.namespace, &name.name).is_none(),
    };
    cache.declarations.names(writer, is_unexplained)
}

/// Closes, purges or deletes the Writer's declaration of `name` if it is orphaned.
async fn clean_up_if_orphaned(
    cache: &Cache,
    writer: &WriterTarget,
    name: &ObjectKey,
) -> Result<(), Error> {
    let Some(declared) = cache.declarations.declaration(writer, name) else {
        return Ok(());
    };
    let live = match name.kind {
        ObjectKind::Stream => fetch_live_object::<Stream>(cache, name).await,
        ObjectKind::Subscription => fetch_live_object::<Subscription>(cache, name).await,
    };
    let live = live.map_err(Error::kube("check whether the object exists"))?;
    let declared_by = &declared.object.uid;
    let is_purged = name.kind == ObjectKind::Stream
        && is_replaced(&live, declared_by)
        && declared.is_marked_for_purge(&purged_streams(cache, writer));
    if !is_purged && !is_orphan(name.kind, &live, declared_by, &writer.name) {
        return Ok(());
    }
    let full_name = name.to_string();
    let replica = cache.leader(writer)?;
    let (done, reason, note) = match name.kind {
        ObjectKind::Stream if is_purged => {
            let id = declared.stream_id;
            let done = replica
                .delete_stream(writer.cluster_id, &full_name, id)
                .await;
            let note = format!("Erased stream {full_name} ({id}) as requested by annotation");
            (done, "StreamErased", note)
        }
        ObjectKind::Stream => {
            // After a recovery in a new cluster, the namespace may not have been created yet.
            let for_good =
                declared_by != RECOVERED_UID && is_deleted(cache, &name.namespace).await?;
            if declared.is_closed() && !for_good {
                return Ok(());
            }
            let id = declared.stream_id;
            let done = replica
                .set_closed(writer.cluster_id, &full_name, id, true, for_good)
                .await;
            let note = format!(
                "Closed stream {full_name} because its Stream was deleted; the records are \
                 retained"
            );
            (done, "StreamClosed", note)
        }
        ObjectKind::Subscription => {
            let object = declared.object.clone();
            let done = replica
                .delete_subscription(writer.cluster_id, &full_name, object)
                .await;
            let note =
                format!("Removed subscription {full_name} because its Subscription was deleted");
            (done, "SubscriptionRemoved", note)
        }
    };
    match done {
        Ok(()) | Err(AdminError::NotFound { .. }) => {}
        Err(error) => return Err(Error::Writer(error)),
    }
    match name.kind {
        // Only its producers were left to remove.
        ObjectKind::Stream if declared.is_closed() && !is_purged => return Ok(()),
        ObjectKind::Stream => {
            if is_purged {
                cache.declarations.record_removal(writer, name);
            } else {
                cache.declarations.set_closed(writer, name, true);
            }
            // A newly created Stream may have been declared just before the stream was closed.
            cache
                .queues
                .streams
                .push(ObjectRef::new(&name.name).within(&name.namespace));
        }
        ObjectKind::Subscription => cache.declarations.record_removal(writer, name),
    }
    report_cleanup(cache, writer, name, reason, note).await;
    Ok(())
}

/// Returns whether a namespace is gone or terminating.
async fn is_deleted(cache: &Cache, namespace: &str) -> Result<bool, Error> {
    let api = Api::<Namespace>::all(cache.context.client.clone());
    let found = api.get_metadata_opt(namespace).await;
    let found = found.map_err(Error::kube("read the Stream's namespace"))?;
    Ok(found.is_none_or(|it| it.metadata.deletion_timestamp.is_some()))
}

async fn report_cleanup(
    cache: &Cache,
    writer: &WriterTarget,
    name: &ObjectKey,
    reason: &str,
    note: String,
) {
    tracing::info!(writer = %writer.name, %name, reason, "cleaned up orphan");
    if let Some(guarded) = cache.writer(&writer.name)
        && let Ok(object) = &guarded.0
    {
        let deleted = Some(object_reference(name));
        cache
            .context
            .publish_event(
                &object.object_ref(&()),
                deleted,
                EventType::Normal,
                reason,
                note,
            )
            .await;
    }
}

/// Returns a reference to the deleted object. Events about later objects with the same name are
/// aggregated with its events.
fn object_reference(
    ObjectKey {
        kind,
        namespace,
        name,
    }: &ObjectKey,
) -> ObjectReference {
    match kind {
        ObjectKind::Stream => ObjectRef::<Stream>::new(name).within(namespace).into(),
        ObjectKind::Subscription => ObjectRef::<Subscription>::new(name)
            .within(namespace)
            .into(),
    }
}

async fn fetch_live_object<K: Resource<DynamicType = ()>>(
    cache: &Cache,
    name: &ObjectKey,
) -> Result<LiveObject, kube::Error> {
    let api = status::api::<K>(&cache.context.client, &name.namespace);
    let found = api.get_opt(&name.name).await?;
    Ok(found.map_or(LiveObject::Absent, |found| {
        to_live_object(&found, &name.namespace)
    }))
}

fn to_live_object(found: &DynamicObject, namespace: &str) -> LiveObject {
    let reference = found
        .data
        .pointer("/spec/writerRef")
        .cloned()
        .unwrap_or(Value::Null);
    let reference: Option<WriterRef> = serde_json::from_value(reference).unwrap_or_default();
    LiveObject::Present {
        uid: found.metadata.uid.clone().unwrap_or_default(),
        writer: reference.map(|reference| WriterName::from_reference(&reference, namespace)),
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
        let failures = backoffs
            .get(writer)
            .map_or(1, |(failures, _)| failures.saturating_add(1));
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
        self.0
            .extract_if(.., |_, at| *at <= now)
            .map(|(name, _)| name)
            .collect()
    }

    /// Removes and returns all entries.
    fn take_all(&mut self) -> Vec<ObjectKey> {
        std::mem::take(&mut self.0).into_keys().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::{io, iter};

    use http::{Request, Response};
    use kube::client::Body;
    use pyramid_protocol::pb::v1 as pb;
    use pyramid_runtime::net::{BoxIo, Connect};
    use serde_json::json;
    use tokio::sync::mpsc;
    use tokio::time::{advance, timeout};

    use super::*;
    use crate::context::Context;
    use crate::controllers::cache::ReflectorStores;
    use crate::controllers::cache::declarations::DesiredState;
    use crate::controllers::cache::stream_stats::StreamStats;
    use crate::controllers::fixture::{declare, store, writer_object};
    use crate::settings::Settings;
    use crate::writer_client::WriterPool;
    use crate::writer_client::tests::Fixture;

    const SECOND: Duration = Duration::from_secs(1);

    fn writer(name: &str) -> WriterName {
        WriterName {
            namespace: "a".into(),
            name: name.into(),
        }
    }

    fn live_object(uid: &str, bound: Option<&str>) -> LiveObject {
        LiveObject::Present {
            uid: uid.into(),
            writer: bound.map(writer),
        }
    }

    #[test]
    fn declaration_without_object_is_an_orphan() {
        let is = |kind, live: &LiveObject| is_orphan(kind, live, "mine", &writer("w"));
        for kind in [ObjectKind::Stream, ObjectKind::Subscription] {
            assert!(is(kind, &LiveObject::Absent));
            assert!(!is(kind, &live_object("mine", Some("w"))));
            assert!(!is(kind, &live_object("other", Some("w"))));
            assert!(!is(kind, &live_object("other", None)));
        }
        assert!(is(ObjectKind::Stream, &live_object("other", Some("v"))));
        assert!(!is(ObjectKind::Stream, &live_object("mine", Some("v"))));
        assert!(!is(
            ObjectKind::Subscription,
            &live_object("other", Some("v"))
        ));
    }

    #[test]
    fn only_the_declaring_object_prevents_a_purge() {
        let all = [
            LiveObject::Absent,
            live_object("other", Some("w")),
            live_object("other", None),
            live_object("mine", None),
        ];
        assert_eq!(
            all.map(|live| is_replaced(&live, "mine")),
            [true, true, true, false]
        );
    }

    #[test]
    fn event_references_the_deleted_object() {
        let [stream, subscription] = [
            ObjectKey::stream("shop", "a"),
            ObjectKey::subscription("shop", "a"),
        ]
        .map(|name| json!(object_reference(&name)));
        let expected = |kind: &str| {
            json!({"apiVersion": "pyramid.dev/v1", "kind": kind,
                "namespace": "shop", "name": "a"})
        };
        assert_eq!(stream, expected("Stream"));
        assert_eq!(subscription, expected("Subscription"));
    }

    #[test]
    fn live_stream_writer_is_read_from_the_spec() {
        let found = |spec: Value| {
            let object = json!({"apiVersion": "pyramid.dev/v1", "kind": "Stream",
                "metadata": {"name": "s", "uid": "u"}, "spec": spec});
            to_live_object(&serde_json::from_value(object).unwrap(), "shop")
        };
        let here = WriterName {
            namespace: "shop".into(),
            name: "w".into(),
        };
        assert_eq!(
            found(json!({"writerRef": {"name": "w"}})),
            LiveObject::Present {
                uid: "u".into(),
                writer: Some(here)
            }
        );
        assert_eq!(
            found(json!({"writerRef": {"name": "w", "namespace": "a"}})),
            live_object("u", Some("w"))
        );
        assert_eq!(found(json!({})), live_object("u", None));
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
        cache_with_writers(client, WriterPool::plain(Arc::new(HangingConnector)))
    }

    /// Works like [`cache_with_deleted_streams`], but calls `writers`. Only the namespace shop is
    /// cached.
    fn cache_with_writers(client: kube::Client, writers: WriterPool) -> Cache {
        let stores = ReflectorStores {
            streams: store(Vec::new()),
            subscriptions: store(Vec::new()),
            writers: store(vec![writer_object("shop"), writer_object("bank")]),
            namespaces: store(vec![json!({"metadata": {"name": "shop", "uid": "u"}})]),
            bootstraps: store(Vec::new()),
        };
        let context = Context {
            writers,
            ..Context::for_tests(client, Settings::for_tests())
        };
        let cache = Cache::new(Arc::new(context), stores, Arc::default());
        for writer in cache.bootstrapped_writers() {
            for index in 0..100 {
                let name = declare(&cache, &writer, &format!("s{index}"));
                cache
                    .declarations
                    .set_closed(&writer, &name, writer.name.namespace == "bank");
                cache.deleted.add(name);
            }
        }
        cache
    }

    /// Responds like an API server without Streams, whose namespaces have this metadata.
    fn respond(request: &Request<Body>, namespace: Option<Value>) -> http::Result<Response<Body>> {
        let is_namespace = request.uri().path().starts_with("/api/v1/namespaces/");
        let (code, body): (u16, _) = match namespace.filter(|_| is_namespace) {
            Some(metadata) => (200, json!({"metadata": metadata})),
            None => (
                404,
                json!({"status": "Failure", "reason": "NotFound", "code": 404}),
            ),
        };
        Response::builder()
            .status(code)
            .body(Body::from(body.to_string().into_bytes()))
    }

    #[tokio::test(start_paused = true)]
    async fn closed_stream_keeps_its_producers_until_its_namespace_goes() {
        let terminating = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        // The streams of shop are open, and those of bank are closed.
        for (name, namespace, expected) in [
            ("shop", Some(json!({})), vec![false]),
            ("shop", Some(terminating.clone()), vec![true]),
            ("bank", Some(json!({})), vec![]),
            ("bank", Some(terminating), vec![true]),
            ("bank", None, vec![true]),
        ] {
            let service = tower::service_fn(move |request: Request<Body>| {
                ready(respond(&request, namespace.clone()))
            });
            let admin = Fixture::new();
            let cache =
                cache_with_writers(kube::Client::new(service, "shop"), admin.writers.clone());
            let writers = cache.bootstrapped_writers();
            let writer = writers.iter().find(|it| it.name.namespace == name).unwrap();
            let result = clean_up_if_orphaned(&cache, writer, &ObjectKey::stream(name, "s0")).await;
            assert_eq!(admin.closed_for_good(), expected, "{name}: {result:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn missed_deletion_of_a_namespace_is_made_up_for() {
        let service = tower::service_fn(|request: Request<Body>| ready(respond(&request, None)));
        let cache = cache_with_deleted_streams(kube::Client::new(service, "shop"));
        let writers = cache.bootstrapped_writers();
        let writer = writers
            .iter()
            .find(|it| it.name.namespace == "bank")
            .unwrap();
        for (namespace, name, uid, producer_count) in [
            ("gone", "leftover", "u", 1),
            ("gone", "freed", "u", 0),
            ("gone", "recovered", RECOVERED_UID, 1),
            ("shop", "retained", "u", 1),
        ] {
            let object = Some(pb::ObjectRef {
                uid: uid.to_owned(),
                ..pb::ObjectRef::default()
            });
            let wanted = DesiredState::stream(&pb::PutStream {
                object,
                ..pb::PutStream::default()
            });
            let info = pb::StreamInfo {
                closed: true,
                producer_count,
                ..pb::StreamInfo::default()
            };
            let declared = wanted.to_declaration(1, Some(StreamStats::from(&info)));
            cache.declarations.put(
                writer,
                &ObjectKey::stream(namespace, name),
                wanted,
                declared,
            );
        }
        assert_eq!(
            orphan_candidates(&cache, writer),
            [ObjectKey::stream("gone", "leftover")]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn deleted_namespace_queues_its_closed_streams() {
        let service = tower::service_fn(|request: Request<Body>| ready(respond(&request, None)));
        let cache = cache_with_deleted_streams(kube::Client::new(service, "shop"));
        let take_all = || {
            iter::from_fn(|| cache.deleted.take().now_or_never())
                .flatten()
                .count()
        };
        assert_eq!(take_all(), 200);
        for (namespace, count) in [("shop", 0), ("bank", 100)] {
            cache.on_namespace_deleted(namespace);
            assert_eq!(take_all(), count, "{namespace}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_writer_does_not_delay_every_cleanup_turn() {
        let (sender, mut requested) = mpsc::channel(4_096);
        // Each cleanup starts by asking the API server for the object.
        let service = tower::service_fn(move |request: Request<Body>| {
            sender.try_send(request.uri().path().to_owned()).unwrap();
            ready(respond(&request, Some(json!({}))))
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
            () = clean_up_forever(&cache) => panic!("the loop exited"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transient_failure_stops_cleanup_of_a_writer() {
        const RETRY_DELAY: Duration = Duration::from_secs(7);
        let names = ["a", "b", "c"].map(|name| ObjectKey::stream("shop", name));
        let tried = async |failure: FailureClass| {
            let tried = Mutex::new(Vec::new());
            let pending = clean_up_sequentially(names.to_vec(), |name| {
                let response = if name == names[1] {
                    Err((failure, RETRY_DELAY))
                } else {
                    Ok(())
                };
                tried.lock().push(name);
                ready(response).boxed()
            })
            .await;
            (tried.into_inner(), pending)
        };
        let [_, b, c] = &names;
        let waits = |names: &[&ObjectKey]| {
            names
                .iter()
                .map(|&name| (name.clone(), RETRY_DELAY))
                .collect()
        };
        assert_eq!(
            tried(FailureClass::Transient).await,
            (names[..2].to_vec(), waits(&[b, c]))
        );
        assert_eq!(
            tried(FailureClass::Permanent).await,
            (names.to_vec(), waits(&[b]))
        );
    }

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
}
