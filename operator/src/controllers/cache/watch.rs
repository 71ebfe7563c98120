//! The watches that fill the cache, and the mapping from their events to the objects to reconcile.
//!
//! Statistics in the status change constantly and are irrelevant here, so an object counts as
//! changed only if its fingerprint does.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::pin;
use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use kube::core::{DeserializeGuard, PartialObjectMeta, Selector, SelectorExt};
use kube::runtime::WatchStreamExt;
use kube::runtime::reflector::{ObjectRef, store};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource, ResourceExt};
use pyramid_crds::condition::ConditionStatus::True;
use pyramid_crds::condition::{find, types};
use pyramid_crds::{Stream, Subscription, Writer};
use pyramid_protocol::bootstrap::CONFIG_MAP;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::declarations::ObjectKey;
use super::index::authorized_namespaces;
use super::retries::retry_key;
use super::writers::{StreamBindings, WriterName, WriterTarget, outage_reason};
use super::{Cache, ReflectorStores};
use crate::context::Context;
use crate::kubernetes::{
    strip_bootstrap, strip_metadata, strip_stream, strip_subscription, strip_writer, watch_backoff,
    watch_config,
};

type GuardedObject<K> = DeserializeGuard<K>;
/// The fingerprint of each object as of its last event.
type FingerprintMap<K, F> = HashMap<ObjectRef<GuardedObject<K>>, F>;

/// Hashes the parts of an object that affect reconciliation.
fn fingerprint(meta: &ObjectMeta, conditions: &[Condition], more: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    (
        &meta.uid,
        meta.generation,
        &meta.labels,
        &meta.annotations,
        &meta.finalizers,
    )
        .hash(&mut hasher);
    meta.deletion_timestamp.is_some().hash(&mut hasher);
    for condition in conditions {
        (
            &condition.type_,
            &condition.status,
            &condition.reason,
            &condition.message,
            condition.observed_generation,
        )
            .hash(&mut hasher);
    }
    more.hash(&mut hasher);
    hasher.finish()
}

/// The last observed state of a Stream. It is hashed because tenants control the size of the access
/// lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StreamFingerprint {
    hash: u64,
    /// A hash of the Writer and of the namespaces whose `pyramid-bootstrap` lists the Stream.
    routing: u64,
}

impl StreamFingerprint {
    fn new(guarded: &GuardedObject<Stream>) -> Self {
        match &guarded.0 {
            Ok(stream) => {
                let status = stream.status.as_ref();
                let conditions = status.map(|status| &*status.conditions).unwrap_or_default();
                let id = status.map(|status| &status.stream_id);
                let writer = stream
                    .spec
                    .writer_ref
                    .as_ref()
                    .map(|reference| (&reference.namespace, &reference.name));
                let mut routing = DefaultHasher::new();
                (writer, authorized_namespaces(stream)).hash(&mut routing);
                let hash = fingerprint(&stream.metadata, conditions, &id);
                Self {
                    hash,
                    routing: routing.finish(),
                }
            }
            Err(invalid) => Self {
                hash: fingerprint(&invalid.metadata, &[], &()),
                routing: 0,
            },
        }
    }
}

/// Returns the namespaces whose `pyramid-bootstrap` lists the Stream.
fn client_namespaces(guarded: &GuardedObject<Stream>) -> BTreeSet<String> {
    guarded
        .0
        .as_ref()
        .map(authorized_namespaces)
        .unwrap_or_default()
}

fn subscription_fingerprint(guarded: &GuardedObject<Subscription>) -> u64 {
    match &guarded.0 {
        Ok(found) => {
            let status = found.status.as_ref();
            let conditions = status.map(|status| &*status.conditions).unwrap_or_default();
            fingerprint(&found.metadata, conditions, &())
        }
        Err(invalid) => fingerprint(&invalid.metadata, &[], &()),
    }
}

/// The last observed state of a Writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct WriterFingerprint {
    /// A hash of the bootstrap state and the reason for an outage. Messages and counts do not
    /// affect Streams.
    hash: u64,
    is_ready: bool,
}

/// The effect of a Writer event on its Streams and Subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriterChange {
    Unchanged,
    /// The dependent objects are reconciled.
    Changed,
    /// The dependent objects are reconciled, and their backoff is reset.
    BecameReady,
}

impl WriterFingerprint {
    fn new(guarded: &GuardedObject<Writer>) -> Self {
        match &guarded.0 {
            Ok(writer) => {
                let status = writer.status.as_ref();
                let ready = status.and_then(|status| find(&status.conditions, types::READY));
                Self {
                    hash: fingerprint(
                        &writer.metadata,
                        &[],
                        &(WriterTarget::from_writer(writer), outage_reason(writer)),
                    ),
                    is_ready: ready.is_some_and(|ready| ready.status == True.as_str()),
                }
            }
            Err(invalid) => Self {
                hash: fingerprint(&invalid.metadata, &[], &()),
                is_ready: false,
            },
        }
    }

    fn change_since(self, before: Option<Self>) -> WriterChange {
        let was_ready = before.is_some_and(|before| before.is_ready);
        if self.is_ready && !was_ready {
            return WriterChange::BecameReady;
        }
        let is_same = before.is_some_and(|before| before.hash == self.hash);
        if is_same {
            WriterChange::Unchanged
        } else {
            WriterChange::Changed
        }
    }
}

/// Reconciles everything when the CA changes, so that all namespaces get the new trust bundle.
async fn watch_trust_bundle(cache: Arc<Cache>, shutdown: CancellationToken) {
    let mut trust = cache.context.trust.clone();
    while let Some(Ok(())) = shutdown.run_until_cancelled(trust.changed()).await {
        cache.enqueue_all();
    }
}

impl Cache {
    fn on_stream(&self, (): &mut (), event: &Event<GuardedObject<Stream>>) {
        match event {
            Event::Init => {
                self.is_listing_streams.send_replace(true);
            }
            Event::InitApply(_) => {}
            Event::InitDone => {
                self.is_listing_streams.send_replace(false);
                let streams = self.stores.streams.state();
                self.bindings.replace(&streams);
                // A relist does not report deletions.
                for (namespace, name) in self.stream_index.replace(streams) {
                    self.deleted.add(ObjectKey::stream(&namespace, &name));
                }
                self.enqueue_all();
            }
            Event::Apply(guarded) => {
                self.bindings.set(guarded);
                let reference = ObjectRef::from_obj(guarded);
                let current = StreamFingerprint::new(guarded);
                let stored = self.stores.streams.get(&reference);
                let previous = stored.and_then(|stream| self.stream_index.insert(stream));
                let before = previous.as_deref().map(StreamFingerprint::new);
                if before == Some(current) {
                    return;
                }
                // A namespace that was removed from the access lists is updated at its next resync.
                // That is safe because the stale entry grants no permission.
                if before.is_none_or(|before| before.routing != current.routing) {
                    let mut namespaces = client_namespaces(guarded);
                    namespaces.retain(|namespace| self.lacks_route(namespace, guarded));
                    self.enqueue_namespaces(&namespaces);
                }
                self.queues.streams.push(reference);
                self.enqueue_subscriptions_of(guarded);
                if let Some(previous) = previous.filter(|it| it.labels() != guarded.labels()) {
                    self.enqueue_subscriptions_of(&previous);
                }
            }
            Event::Delete(guarded) => {
                let reference = ObjectRef::from_obj(guarded);
                self.bindings.remove(&reference);
                self.stream_index.remove(guarded);
                self.enqueue_namespaces(&client_namespaces(guarded));
                let (namespace, name) = key(guarded);
                self.retries.reset(&retry_key(guarded));
                self.deleted.add(ObjectKey::stream(&namespace, &name));
                self.enqueue_subscriptions_of(guarded);
            }
        }
    }

    /// Returns whether the Stream has a Writer to which the namespace's `pyramid-bootstrap` does
    /// not map it. Most new Streams are already covered by the wildcard entry of their namespace.
    fn lacks_route(&self, namespace: &str, guarded: &GuardedObject<Stream>) -> bool {
        let Some(writer) = guarded.0.as_ref().ok().and_then(WriterName::from_stream) else {
            return false;
        };
        let (own, name) = key(guarded);
        self.bootstrap_config(namespace).is_none_or(|bootstrap| {
            bootstrap.writer_of(&format!("{own}/{name}")) != Some(&writer.to_string())
        })
    }

    fn on_subscription(
        &self,
        previous: &mut FingerprintMap<Subscription, u64>,
        event: &Event<GuardedObject<Subscription>>,
    ) {
        match event {
            Event::Init | Event::InitApply(_) => {}
            Event::InitDone => {
                let before = std::mem::take(previous);
                for object in self.stores.subscriptions.state() {
                    previous.insert(
                        ObjectRef::from_obj(&*object),
                        subscription_fingerprint(&object),
                    );
                }
                for deleted in before.keys().filter(|name| !previous.contains_key(name)) {
                    let namespace = deleted.namespace.as_deref().unwrap_or_default();
                    self.deleted
                        .add(ObjectKey::subscription(namespace, &deleted.name));
                }
                self.enqueue_all();
            }
            Event::Apply(guarded) => {
                let reference = ObjectRef::from_obj(guarded);
                let hash = subscription_fingerprint(guarded);
                if previous.insert(reference.clone(), hash) == Some(hash) {
                    return;
                }
                self.enqueue_namespaces(guarded.namespace().iter());
                self.queues.subscriptions.push(reference);
            }
            Event::Delete(guarded) => {
                previous.remove(&ObjectRef::from_obj(guarded));
                let (namespace, name) = key(guarded);
                self.retries.reset(&retry_key(guarded));
                self.deleted.add(ObjectKey::subscription(&namespace, &name));
                self.enqueue_namespaces([&namespace]);
            }
        }
    }

    fn on_writer(
        &self,
        previous: &mut FingerprintMap<Writer, WriterFingerprint>,
        event: &Event<GuardedObject<Writer>>,
    ) {
        let (writer, change) = match event {
            Event::Init | Event::InitApply(_) => return,
            Event::InitDone => {
                self.enqueue_all();
                return;
            }
            Event::Apply(guarded) => {
                let current = WriterFingerprint::new(guarded);
                let before = previous.insert(ObjectRef::from_obj(guarded), current);
                (guarded, current.change_since(before))
            }
            Event::Delete(guarded) => {
                previous.remove(&ObjectRef::from_obj(guarded));
                (guarded, WriterChange::Changed)
            }
        };
        let (namespace, name) = key(writer);
        let writer = WriterName { namespace, name };
        match change {
            WriterChange::Unchanged => {}
            WriterChange::Changed => self.enqueue_dependents(&writer),
            WriterChange::BecameReady => self.on_writer_reachable(&writer),
        }
    }

    fn on_namespace(&self, (): &mut (), event: &Event<PartialObjectMeta<Namespace>>) {
        match event {
            Event::Init | Event::InitApply(_) => {}
            Event::InitDone => self.enqueue_all(),
            Event::Apply(namespace) => self.enqueue_all_in(&namespace.name_any()),
            Event::Delete(namespace) => self.on_namespace_deleted(&namespace.name_any()),
        }
    }

    /// Queues the namespace's objects, and its closed streams, which still have their producers.
    pub(crate) fn on_namespace_deleted(&self, namespace: &str) {
        self.enqueue_all_in(namespace);
        for writer in self.bootstrapped_writers() {
            let closed = self.declarations.names(&writer, |name, declared| {
                name.namespace == namespace && declared.is_closed()
            });
            for name in closed {
                self.deleted.add(name);
            }
        }
    }

    fn on_bootstrap(&self, (): &mut (), event: &Event<ConfigMap>) {
        match event {
            Event::Init | Event::InitApply(_) => {}
            Event::InitDone => self.enqueue_all(),
            Event::Apply(map) | Event::Delete(map) => {
                let namespace = map.namespace().unwrap_or_default();
                // Nothing else would drop the parsed copy of a deleted namespace.
                self.bootstraps.lock().remove(&namespace);
                self.enqueue_all_in(&namespace);
            }
        }
    }

    fn enqueue_all(&self) {
        let Self { stores, queues, .. } = self;
        queues.streams.push_all(&stores.streams.state());
        queues.subscriptions.push_all(&stores.subscriptions.state());
        queues.namespaces.push_all(&stores.namespaces.state());
    }

    fn enqueue_namespaces<'a>(&self, namespaces: impl IntoIterator<Item = &'a String>) {
        self.queues
            .namespaces
            .extend(namespaces.into_iter().map(|name| ObjectRef::new(name)));
    }

    fn enqueue_all_in(&self, namespace: &str) {
        self.enqueue_namespaces([&namespace.to_owned()]);
        let Self { stores, queues, .. } = self;
        let is_inside = |meta: &ObjectMeta| meta.namespace.as_deref() == Some(namespace);
        queues
            .streams
            .push_all(&self.stream_index.owned_by(namespace));
        queues.subscriptions.push_all(
            &stores
                .subscriptions
                .state_filter(|object| is_inside(object.meta())),
        );
    }

    /// Enqueues the Subscriptions that name or select the Stream, or park in it.
    fn enqueue_subscriptions_of(&self, stream: &GuardedObject<Stream>) {
        let uses = |guarded: &GuardedObject<Subscription>| {
            guarded
                .0
                .as_ref()
                .is_ok_and(|subscription| refers_to(subscription, stream.meta()))
        };
        let found = self.stores.subscriptions.state_filter(uses);
        self.queues.subscriptions.push_all(&found);
        self.enqueue_namespaces(
            found
                .iter()
                .filter_map(|object| object.namespace())
                .collect::<Vec<_>>()
                .iter(),
        );
    }

    /// Resets the backoff of the objects that depend on a Writer that is reachable again, and
    /// enqueues them.
    pub(crate) fn on_writer_reachable(&self, writer: &WriterName) {
        self.declarations.clear_failure(writer);
        for stream in self.dependent_streams(writer) {
            self.retries.reset(&retry_key(&*stream));
        }
        for subscription in self.stores.subscriptions.state() {
            self.retries.reset(&retry_key(&*subscription));
        }
        self.deleted.retry_now();
        self.enqueue_dependents(writer);
    }

    /// Returns the Streams that are bound to the Writer, or may still search it for their records.
    fn dependent_streams(&self, writer: &WriterName) -> Vec<Arc<GuardedObject<Stream>>> {
        let uses = |guarded: &GuardedObject<Stream>| {
            let Ok(stream) = &guarded.0 else { return false };
            stream
                .status
                .as_ref()
                .is_none_or(|status| status.stream_id.is_none())
                || WriterName::from_stream(stream).is_none_or(|bound| bound == *writer)
        };
        self.stores.streams.state_filter(uses)
    }

    /// Enqueues the Writer's Streams and the namespaces that use them. All Subscriptions are
    /// enqueued too, because their Writer depends on their Streams.
    fn enqueue_dependents(&self, writer: &WriterName) {
        let streams = self.dependent_streams(writer);
        self.queues.streams.push_all(&streams);
        let namespaces: BTreeSet<String> = streams
            .iter()
            .filter_map(|object| object.0.as_ref().ok())
            .flat_map(authorized_namespaces)
            .collect();
        self.enqueue_namespaces(namespaces.iter());
        let subscriptions = self.stores.subscriptions.state();
        self.queues.subscriptions.push_all(&subscriptions);
    }
}

/// Returns whether the Subscription names or selects the Stream. The selector is evaluated here,
/// because resolving it again would scan the whole namespace for each changed Stream.
fn refers_to(subscription: &Subscription, stream: &ObjectMeta) -> bool {
    let own = subscription
        .metadata
        .namespace
        .as_deref()
        .unwrap_or_default();
    let namespace = stream.namespace.as_deref().unwrap_or_default();
    let target = subscription.spec.on_reject.as_ref().map(|it| &it.park_to);
    let is_named = subscription
        .spec
        .streams
        .iter()
        .flatten()
        .chain(target)
        .any(|reference| {
            stream.name.as_ref() == Some(&reference.name)
                && reference.namespace_or(own) == namespace
        });
    let selector = subscription
        .spec
        .stream_selector
        .as_ref()
        .filter(|_| own == namespace);
    let selector = selector.and_then(|selector| Selector::try_from(selector.clone()).ok());
    is_named || selector.is_some_and(|it| it.matches(&stream.labels.clone().unwrap_or_default()))
}

/// Returns the namespace and name of an object.
fn key<K: ResourceExt>(object: &K) -> (String, String) {
    (object.namespace().unwrap_or_default(), object.name_any())
}

/// Watches `K` until `shutdown` and calls `on` for each event after the store has been updated.
/// `strip` removes the fields that the operator does not read.
async fn run<K, S: Default>(
    cache: Arc<Cache>,
    config: watcher::Config,
    strip: fn(&mut K),
    store: store::Writer<K>,
    shutdown: CancellationToken,
    on: fn(&Cache, &mut S, &Event<K>),
) where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let api = Api::<K>::all(cache.context.client.clone());
    let mut state = S::default();
    let mut events = pin!(
        watcher::watcher(api, config)
            .backoff(watch_backoff())
            .modify(strip)
            .reflect(store)
    );
    loop {
        let event = tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            event = events.next() => event,
        };
        match event {
            Some(Ok(event)) => on(&cache, &mut state, &event),
            Some(Err(error)) => {
                let kind = K::kind(&()).into_owned();
                tracing::warn!(
                    kind,
                    error = &error as &dyn std::error::Error,
                    "watch failed, retrying"
                );
            }
            None => return,
        }
    }
}

/// Creates the cache and spawns the watches that fill it.
pub(crate) fn start(
    context: Arc<Context>,
    bound: Arc<StreamBindings>,
    tasks: &mut JoinSet<()>,
    shutdown: &CancellationToken,
) -> Arc<Cache> {
    let (streams, write_streams) = store();
    let (subscriptions, write_subscriptions) = store();
    let (writers, write_writers) = store();
    let (namespaces, write_namespaces) = store();
    let (bootstraps, write_bootstraps) = store();
    let stores = ReflectorStores {
        streams,
        subscriptions,
        writers,
        namespaces,
        bootstraps,
    };
    let cache = Arc::new(Cache::new(context, stores, bound));
    let stop = || shutdown.clone();
    let shared = || Arc::clone(&cache);
    let all = watch_config;
    tasks.spawn(run(
        shared(),
        all(),
        strip_stream,
        write_streams,
        stop(),
        Cache::on_stream,
    ));
    tasks.spawn(run(
        shared(),
        all(),
        strip_subscription,
        write_subscriptions,
        stop(),
        Cache::on_subscription,
    ));
    tasks.spawn(run(
        shared(),
        all(),
        strip_writer,
        write_writers,
        stop(),
        Cache::on_writer,
    ));
    tasks.spawn(run(
        shared(),
        all(),
        strip_metadata,
        write_namespaces,
        stop(),
        Cache::on_namespace,
    ));
    // RBAC allows the operator to list and watch ConfigMaps of this name only.
    let by_name = watch_config().fields(&format!("metadata.name={CONFIG_MAP}"));
    tasks.spawn(run(
        shared(),
        by_name,
        strip_bootstrap,
        write_bootstraps,
        stop(),
        Cache::on_bootstrap,
    ));
    tasks.spawn(watch_trust_bundle(shared(), stop()));
    cache
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use kube::client::Body;

    use super::*;
    use crate::controllers::cache::queue::Requeue;
    use crate::settings::Settings;

    /// Returns the fingerprint of a Writer with the given status.
    fn observe(ready: &str, members: &str, streams: i32) -> WriterFingerprint {
        let writer: Writer = serde_saphyr::from_str(&format!(
            "
metadata: {{name: w, namespace: shop, uid: u, generation: 1}}
spec: {{objectStore: {{bucket: abc}}}}
status:
  clusterID: 00112233445566778899aabbccddeeff
  streams: {streams}
  members: {members}
  conditions:
  - {{type: Ready, status: '{ready}', reason: Ready, message: '',
     lastTransitionTime: '2030-01-01T00:00:00Z'}}"
        ))
        .unwrap();
        WriterFingerprint::new(&DeserializeGuard(Ok(writer)))
    }

    const MEMBERS_YAML: &str = "[{name: w-writer-0, id: '1'}]";

    fn new_cache(
        streams: store::Store<GuardedObject<Stream>>,
        subscriptions: store::Store<GuardedObject<Subscription>>,
    ) -> Cache {
        let writers = store().0;
        let namespaces = store().0;
        let bootstraps = store().0;
        let stores = ReflectorStores {
            streams,
            subscriptions,
            writers,
            namespaces,
            bootstraps,
        };
        let client = kube::Client::new(tower::service_fn(never_respond), "shop");
        let context = Context::for_tests(client, Settings::for_tests());
        Cache::new(Arc::new(context), stores, Arc::default())
    }

    #[tokio::test(start_paused = true)]
    async fn retry_annotation_alone_enqueues_the_subscription() {
        let cache = new_cache(store().0, store().0);
        let mut fingerprints = FingerprintMap::default();
        let mut is_enqueued_by = |annotations: &str| {
            let metadata = format!("name: s, namespace: shop, annotations: {{{annotations}}}");
            let yaml = format!("{{metadata: {{{metadata}}}, spec: {{streamSelector: {{}}}}}}");
            let mut subscription = DeserializeGuard(Ok(serde_saphyr::from_str(&yaml).unwrap()));
            strip_subscription(&mut subscription);
            cache.on_subscription(&mut fingerprints, &Event::Apply(subscription));
            let queue = &cache.queues.subscriptions;
            queue
                .next()
                .now_or_never()
                .map(|it| queue.finish(it, Requeue::OnChange))
                .is_some()
        };
        assert!(is_enqueued_by(""));
        assert!(is_enqueued_by("pyramid.dev/retry: a"));
        assert!(!is_enqueued_by("pyramid.dev/retry: a, other: b"));
        assert!(is_enqueued_by("pyramid.dev/retry: b"));
    }

    #[tokio::test(start_paused = true)]
    async fn stream_change_enqueues_only_its_subscriptions() {
        let (streams, mut write_streams) = store();
        let (subscriptions, mut write_subscriptions) = store();
        let cache = new_cache(streams, subscriptions);
        for (metadata, spec) in [
            (
                "name: red, namespace: shop",
                "streamSelector: {matchLabels: {team: red}}",
            ),
            (
                "name: blue, namespace: shop",
                "streamSelector: {matchLabels: {team: blue}}",
            ),
            (
                "name: elsewhere, namespace: web",
                "streamSelector: {}, streams: [{name: orders}]",
            ),
            (
                "name: named, namespace: web",
                "streams: [{name: orders, namespace: shop}]",
            ),
            (
                "name: parks, namespace: shop",
                "onReject: {parkTo: {name: orders}}",
            ),
        ] {
            let yaml = format!("{{metadata: {{{metadata}}}, spec: {{{spec}}}}}");
            let subscription = DeserializeGuard(Ok(serde_saphyr::from_str(&yaml).unwrap()));
            write_subscriptions.apply_watcher_event(&Event::Apply(subscription));
        }
        let mut enqueued_by_label = |team: &str| {
            let metadata = format!("name: orders, namespace: shop, labels: {{team: {team}}}");
            let yaml = format!("{{metadata: {{{metadata}}}, spec: {{}}}}");
            let event = Event::Apply(DeserializeGuard(Ok(serde_saphyr::from_str(&yaml).unwrap())));
            write_streams.apply_watcher_event(&event);
            cache.on_stream(&mut (), &event);
            let mut names = BTreeSet::new();
            while let Some(subscription) = cache.queues.subscriptions.next().now_or_never() {
                names.insert(subscription.name.clone());
                cache
                    .queues
                    .subscriptions
                    .finish(subscription, Requeue::OnChange);
            }
            Vec::from_iter(names)
        };
        assert_eq!(enqueued_by_label("red"), ["named", "parks", "red"]);
        assert_eq!(enqueued_by_label("blue"), ["blue", "named", "parks", "red"]);
        assert_eq!(enqueued_by_label("green"), ["blue", "named", "parks"]);
    }

    async fn never_respond(_: http::Request<Body>) -> kube::Result<http::Response<Body>> {
        std::future::pending().await
    }

    #[test]
    fn ready_writer_resets_backoff() {
        let ready = observe("True", MEMBERS_YAML, 1);
        for before in [
            Some(observe("False", MEMBERS_YAML, 1)),
            Some(observe("Unknown", MEMBERS_YAML, 1)),
            None,
        ] {
            assert_eq!(
                ready.change_since(before),
                WriterChange::BecameReady,
                "{before:?}"
            );
        }
        assert_eq!(ready.change_since(Some(ready)), WriterChange::Unchanged);
    }

    #[test]
    fn outage_triggers_streams_but_count_does_not() {
        let ready = observe("True", MEMBERS_YAML, 1);
        let down = observe("False", MEMBERS_YAML, 1);
        assert_eq!(down.change_since(Some(ready)), WriterChange::Changed);
        assert_eq!(
            observe("False", MEMBERS_YAML, 2).change_since(Some(down)),
            WriterChange::Unchanged
        );
        assert_eq!(
            observe("Unknown", MEMBERS_YAML, 1).change_since(Some(ready)),
            WriterChange::Changed
        );
        assert_eq!(
            observe("True", MEMBERS_YAML, 2).change_since(Some(ready)),
            WriterChange::Unchanged
        );
    }

    #[test]
    fn bootstrap_triggers_streams_before_ready() {
        let bootstrapped = observe("False", MEMBERS_YAML, 0);
        assert_eq!(
            bootstrapped.change_since(Some(observe("False", "[]", 0))),
            WriterChange::Changed
        );
        assert_eq!(bootstrapped.change_since(None), WriterChange::Changed);
    }
}
