//! What is looked at again when an object changes.
//!
//! Numbers in status change all the time and mean nothing to anybody here, so an object counts as
//! changed only if something else of it is different.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::pin;
use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use kube::core::{DeserializeGuard, PartialObjectMeta};
use kube::runtime::WatchStreamExt;
use kube::runtime::reflector::{self, ObjectRef, store};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource, ResourceExt};
use pyramid_crds::condition::{Truth, find, types};
use pyramid_crds::{Stream, Subscription, Writer};
use pyramid_protocol::bootstrap::CONFIG_MAP;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::declarations::Name;
use super::retries::retry_key;
use super::writers::{Bound, Founded, WriterName, stopped};
use super::{Caches, Kinds, namespaces_of};
use crate::context::Context;
use crate::kubernetes::{make_bare, make_lean_stream, make_lean_writer, pages};

type Guarded<K> = DeserializeGuard<K>;
/// The fingerprint of each object as of its last event.
type Fingerprints<K, F> = HashMap<ObjectRef<Guarded<K>>, F>;

/// What matters of an object, as a hash.
fn fingerprint(meta: &ObjectMeta, conditions: &[Condition], more: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&meta.uid, meta.generation, &meta.labels, &meta.annotations, &meta.finalizers)
        .hash(&mut hasher);
    meta.deletion_timestamp.is_some().hash(&mut hasher);
    for one in conditions {
        (&one.type_, &one.status, &one.reason, &one.message, one.observed_generation)
            .hash(&mut hasher);
    }
    more.hash(&mut hasher);
    hasher.finish()
}

/// What was last seen of a Stream, as hashes: a tenant decides how long its access lists are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SeenStream {
    print: u64,
    /// Its Writer, and the namespaces whose `pyramid-bootstrap` leads there.
    place: u64,
}

impl SeenStream {
    fn of(guarded: &Guarded<Stream>) -> Self {
        match &guarded.0 {
            Ok(stream) => {
                let status = stream.status.as_ref();
                let conditions = status.map(|one| &*one.conditions).unwrap_or_default();
                let id = status.map(|one| &one.stream_id);
                let writer = stream.spec.writer_ref.as_ref().map(|one| (&one.namespace, &one.name));
                let mut place = DefaultHasher::new();
                (writer, namespaces_of(stream)).hash(&mut place);
                let print = fingerprint(&stream.metadata, conditions, &id);
                Self { print, place: place.finish() }
            }
            Err(bad) => Self { print: fingerprint(&bad.metadata, &[], &()), place: 0 },
        }
    }
}

/// The namespaces whose `pyramid-bootstrap` leads to the Stream.
fn client_namespaces(guarded: &Guarded<Stream>) -> BTreeSet<String> {
    guarded.0.as_ref().map(namespaces_of).unwrap_or_default()
}

/// A Subscription's.
fn print(guarded: &Guarded<Subscription>) -> u64 {
    match &guarded.0 {
        Ok(found) => {
            let status = found.status.as_ref();
            let conditions = status.map(|one| &*one.conditions).unwrap_or_default();
            fingerprint(&found.metadata, conditions, &())
        }
        Err(bad) => fingerprint(&bad.metadata, &[], &()),
    }
}

/// What was last seen of a Writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SeenWriter {
    /// Its messages and counts change nothing for Streams: what is founded does, and why it stopped.
    print: u64,
    is_ready: bool,
}

/// What a change of a Writer means to its Streams and Subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriterNews {
    Nothing,
    /// They are looked at.
    Changed,
    /// They are looked at, and none waits any longer because of what has passed.
    Back,
}

impl SeenWriter {
    fn of(guarded: &Guarded<Writer>) -> Self {
        match &guarded.0 {
            Ok(writer) => {
                let status = writer.status.as_ref();
                let ready = status.and_then(|status| find(&status.conditions, types::READY));
                Self {
                    print: fingerprint(
                        &writer.metadata,
                        &[],
                        &(Founded::of(writer), stopped(writer)),
                    ),
                    is_ready: ready.is_some_and(|ready| ready.status == Truth::True.as_str()),
                }
            }
            Err(bad) => Self { print: fingerprint(&bad.metadata, &[], &()), is_ready: false },
        }
    }

    fn after(self, before: Option<Self>) -> WriterNews {
        let was_ready = before.is_some_and(|before| before.is_ready);
        if self.is_ready && !was_ready {
            return WriterNews::Back;
        }
        let is_same = before.is_some_and(|before| before.print == self.print);
        if is_same { WriterNews::Nothing } else { WriterNews::Changed }
    }
}

/// All namespaces get their ConfigMap anew when the authority changes.
async fn trust(kinds: Arc<Kinds>, shutdown: CancellationToken) {
    let mut trust = kinds.context.trust.clone();
    while let Some(Ok(())) = shutdown.run_until_cancelled(trust.changed()).await {
        kinds.everything();
    }
}

impl Kinds {
    fn on_stream(
        &self,
        previous: &mut Fingerprints<Stream, SeenStream>,
        event: &Event<Guarded<Stream>>,
    ) {
        match event {
            Event::Init | Event::InitApply(_) => {}
            Event::InitDone => {
                let before = std::mem::take(previous);
                let streams = self.caches.streams.state();
                self.bound.replace(&streams);
                for one in streams {
                    previous.insert(ObjectRef::from_obj(&*one), SeenStream::of(&one));
                }
                // A watch that began anew tells of no deletions.
                for gone in before.keys().filter(|one| !previous.contains_key(one)) {
                    let namespace = gone.namespace.as_deref().unwrap_or_default();
                    self.gone.add(Name::stream(namespace, &gone.name));
                }
                self.everything();
            }
            Event::Apply(guarded) => {
                self.bound.set(guarded);
                let reference = ObjectRef::from_obj(guarded);
                let seen = SeenStream::of(guarded);
                let before = previous.insert(reference.clone(), seen);
                if before == Some(seen) {
                    return;
                }
                // A namespace that the lists no longer name finds out at its next resync: the entry
                // gives no right.
                if before.is_none_or(|before| before.place != seen.place) {
                    self.look_at_namespaces(&client_namespaces(guarded));
                }
                self.queues.streams.push(reference);
                self.look_at_subscriptions_of(guarded);
            }
            Event::Delete(guarded) => {
                let reference = ObjectRef::from_obj(guarded);
                self.bound.remove(&reference);
                previous.remove(&reference);
                self.look_at_namespaces(&client_namespaces(guarded));
                let (namespace, name) = key(guarded);
                self.retries.reset(&retry_key(guarded));
                self.gone.add(Name::stream(&namespace, &name));
                self.look_at_subscriptions_of(guarded);
            }
        }
    }

    fn on_subscription(
        &self,
        previous: &mut Fingerprints<Subscription, u64>,
        event: &Event<Guarded<Subscription>>,
    ) {
        match event {
            Event::Init | Event::InitApply(_) => {}
            Event::InitDone => {
                let before = std::mem::take(previous);
                for one in self.caches.subscriptions.state() {
                    previous.insert(ObjectRef::from_obj(&*one), print(&one));
                }
                for gone in before.keys().filter(|one| !previous.contains_key(one)) {
                    let namespace = gone.namespace.as_deref().unwrap_or_default();
                    self.gone.add(Name::subscription(namespace, &gone.name));
                }
                self.everything();
            }
            Event::Apply(guarded) => {
                let reference = ObjectRef::from_obj(guarded);
                let print = print(guarded);
                if previous.insert(reference.clone(), print) == Some(print) {
                    return;
                }
                self.look_at_namespaces(guarded.namespace().iter());
                self.queues.subscriptions.push(reference);
            }
            Event::Delete(guarded) => {
                previous.remove(&ObjectRef::from_obj(guarded));
                let (namespace, name) = key(guarded);
                self.retries.reset(&retry_key(guarded));
                self.gone.add(Name::subscription(&namespace, &name));
                self.look_at_namespaces([&namespace]);
            }
        }
    }

    fn on_writer(
        &self,
        previous: &mut Fingerprints<Writer, SeenWriter>,
        event: &Event<Guarded<Writer>>,
    ) {
        let (writer, news) = match event {
            Event::Init | Event::InitApply(_) => return,
            Event::InitDone => {
                self.everything();
                return;
            }
            Event::Apply(guarded) => {
                let seen = SeenWriter::of(guarded);
                let before = previous.insert(ObjectRef::from_obj(guarded), seen);
                (guarded, seen.after(before))
            }
            Event::Delete(guarded) => {
                previous.remove(&ObjectRef::from_obj(guarded));
                (guarded, WriterNews::Changed)
            }
        };
        let (namespace, name) = key(writer);
        let writer = WriterName { namespace, name };
        match news {
            WriterNews::Nothing => {}
            WriterNews::Changed => self.look_at_users_of(&writer),
            WriterNews::Back => self.answers(&writer),
        }
    }

    fn on_namespace(&self, (): &mut (), event: &Event<PartialObjectMeta<Namespace>>) {
        match event {
            Event::Init | Event::InitApply(_) => {}
            Event::InitDone => self.everything(),
            Event::Apply(namespace) | Event::Delete(namespace) => {
                self.look_at_all_in(&namespace.name_any());
            }
        }
    }

    fn on_bootstrap(&self, (): &mut (), event: &Event<ConfigMap>) {
        match event {
            Event::Init | Event::InitApply(_) => {}
            Event::InitDone => self.everything(),
            Event::Apply(map) | Event::Delete(map) => {
                self.look_at_all_in(&map.namespace().unwrap_or_default());
            }
        }
    }

    fn everything(&self) {
        let Self { caches, queues, .. } = self;
        queues.streams.push_all(&caches.streams.state());
        queues.subscriptions.push_all(&caches.subscriptions.state());
        queues.namespaces.push_all(&caches.namespaces.state());
    }

    fn look_at_namespaces<'a>(&self, namespaces: impl IntoIterator<Item = &'a String>) {
        self.queues.namespaces.extend(namespaces.into_iter().map(|name| ObjectRef::new(name)));
    }

    fn look_at_all_in(&self, namespace: &str) {
        self.look_at_namespaces([&namespace.to_owned()]);
        let Self { caches, queues, .. } = self;
        let is_inside = |meta: &ObjectMeta| meta.namespace.as_deref() == Some(namespace);
        queues.streams.push_all(&caches.streams.state_filter(|stream| is_inside(stream.meta())));
        queues
            .subscriptions
            .push_all(&caches.subscriptions.state_filter(|object| is_inside(object.meta())));
    }

    /// Subscriptions that name the Stream, or may select it.
    fn look_at_subscriptions_of(&self, stream: &Guarded<Stream>) {
        let (namespace, name) = key(stream);
        let uses = |guarded: &Guarded<Subscription>| {
            let Ok(subscription) = &guarded.0 else { return false };
            let own = subscription.namespace().unwrap_or_default();
            let named = subscription.spec.streams.iter().flatten();
            let mut named = named.map(|one| (one.namespace_from(&own), one.name.as_str()));
            (subscription.spec.selector.is_some() && own == namespace)
                || named.any(|one| one == (namespace.as_str(), name.as_str()))
        };
        let found = self.caches.subscriptions.state_filter(uses);
        self.queues.subscriptions.push_all(&found);
        self.look_at_namespaces(
            found.iter().filter_map(|one| one.namespace()).collect::<Vec<_>>().iter(),
        );
    }

    /// The Writer answers, after it did not: who waited for it waits no longer.
    pub(crate) fn answers(&self, writer: &WriterName) {
        self.configured.answers(writer);
        for stream in self.streams_of(writer) {
            self.retries.reset(&retry_key(&*stream));
        }
        for subscription in self.caches.subscriptions.state() {
            self.retries.reset(&retry_key(&*subscription));
        }
        self.gone.try_again();
        self.look_at_users_of(writer);
    }

    /// Streams that are bound to the Writer, or to none.
    fn streams_of(&self, writer: &WriterName) -> Vec<Arc<Guarded<Stream>>> {
        let uses = |guarded: &Guarded<Stream>| {
            let Ok(stream) = &guarded.0 else { return false };
            WriterName::bound_to(stream).is_none_or(|bound| bound == *writer)
        };
        self.caches.streams.state_filter(uses)
    }

    /// Its Streams, the namespaces that they are used from, and all Subscriptions: which Writer one
    /// has follows from its Streams.
    fn look_at_users_of(&self, writer: &WriterName) {
        let streams = self.streams_of(writer);
        self.queues.streams.push_all(&streams);
        let namespaces: BTreeSet<String> =
            streams.iter().filter_map(|one| one.0.as_ref().ok()).flat_map(namespaces_of).collect();
        self.look_at_namespaces(namespaces.iter());
        let subscriptions = self.caches.subscriptions.state();
        self.queues.subscriptions.push_all(&subscriptions);
    }
}

/// Namespace and name.
fn key<K: ResourceExt>(object: &K) -> (String, String) {
    (object.namespace().unwrap_or_default(), object.name_any())
}

/// Calls `on` with each event after the cache holds the object, of which `make_lean` drops what the operator
/// does not read.
async fn run<K, S: Default>(
    kinds: Arc<Kinds>,
    config: watcher::Config,
    make_lean: fn(&mut K),
    store: store::Writer<K>,
    shutdown: CancellationToken,
    on: fn(&Kinds, &mut S, &Event<K>),
) where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let api = Api::<K>::all(kinds.context.client.clone());
    let mut state = S::default();
    let mut events =
        pin!(watcher::watcher(api, config).default_backoff().modify(make_lean).reflect(store));
    loop {
        let event = tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            event = events.next() => event,
        };
        match event {
            Some(Ok(event)) => on(&kinds, &mut state, &event),
            Some(Err(error)) => {
                let kind = K::kind(&()).into_owned();
                tracing::warn!(kind, error = &error as &dyn std::error::Error, "watch");
            }
            None => return,
        }
    }
}

/// Creates the cache and spawns the watches that fill it.
pub(crate) fn start(
    context: Arc<Context>,
    bound: Arc<Bound>,
    tasks: &mut JoinSet<()>,
    shutdown: &CancellationToken,
) -> Arc<Kinds> {
    let (streams, write_streams) = reflector::store();
    let (subscriptions, write_subscriptions) = reflector::store();
    let (writers, write_writers) = reflector::store();
    let (namespaces, write_namespaces) = reflector::store();
    let (bootstraps, write_bootstraps) = reflector::store();
    let caches = Caches { streams, subscriptions, writers, namespaces, bootstraps };
    let kinds = Arc::new(Kinds::new(context, caches, bound));
    let stop = || shutdown.clone();
    let shared = || Arc::clone(&kinds);
    tasks.spawn(run(shared(), pages(), make_lean_stream, write_streams, stop(), Kinds::on_stream));
    tasks.spawn(run(
        shared(),
        pages(),
        make_bare,
        write_subscriptions,
        stop(),
        Kinds::on_subscription,
    ));
    tasks.spawn(run(shared(), pages(), make_lean_writer, write_writers, stop(), Kinds::on_writer));
    tasks.spawn(run(shared(), pages(), make_bare, write_namespaces, stop(), Kinds::on_namespace));
    // RBAC allows the operator to list and watch ConfigMaps of this name only.
    let by_name = pages().fields(&format!("metadata.name={CONFIG_MAP}"));
    tasks.spawn(run(shared(), by_name, make_bare, write_bootstraps, stop(), Kinds::on_bootstrap));
    tasks.spawn(trust(shared(), stop()));
    kinds
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As the watch tells of it.
    fn seen(ready: &str, members: &str, streams: i32) -> SeenWriter {
        let writer: Writer = serde_saphyr::from_str(&format!(
            "
metadata: {{name: w, namespace: shop, uid: u, generation: 1}}
spec: {{objectStorage: {{bucket: abc}}}}
status:
  clusterID: 00112233445566778899aabbccddeeff
  streams: {streams}
  members: {members}
  conditions:
  - {{type: Ready, status: '{ready}', reason: Ready, message: '',
     lastTransitionTime: '2030-01-01T00:00:00Z'}}"
        ))
        .unwrap();
        SeenWriter::of(&DeserializeGuard(Ok(writer)))
    }

    const MEMBER: &str = "[{name: w-writer-0, id: '1'}]";

    #[test]
    fn a_writer_that_becomes_ready_ends_all_waits_for_it() {
        let ready = seen("True", MEMBER, 1);
        for before in [Some(seen("False", MEMBER, 1)), Some(seen("Unknown", MEMBER, 1)), None] {
            assert_eq!(ready.after(before), WriterNews::Back, "{before:?}");
        }
        assert_eq!(ready.after(Some(ready)), WriterNews::Nothing);
    }

    #[test]
    fn a_writer_that_goes_away_has_its_streams_looked_at_and_one_that_counts_them_has_not() {
        let ready = seen("True", MEMBER, 1);
        let away = seen("False", MEMBER, 1);
        assert_eq!(away.after(Some(ready)), WriterNews::Changed);
        assert_eq!(seen("False", MEMBER, 2).after(Some(away)), WriterNews::Nothing);
        assert_eq!(seen("Unknown", MEMBER, 1).after(Some(ready)), WriterNews::Changed);
        assert_eq!(seen("True", MEMBER, 2).after(Some(ready)), WriterNews::Nothing);
    }

    #[test]
    fn a_writer_that_is_founded_has_its_streams_looked_at_before_it_is_ready() {
        let founded = seen("False", MEMBER, 0);
        assert_eq!(founded.after(Some(seen("False", "[]", 0))), WriterNews::Changed);
        assert_eq!(founded.after(None), WriterNews::Changed);
    }
}
