//! Streams, Subscriptions, Writers and the namespaces they lie in, each watched once; and which of
//! them are looked at again when something changes.
//!
//! The four controllers behind it share everything here: [`stream`], [`subscription`],
//! [`bootstrap`] and [`stats`]. None of them starts before all caches hold the whole cluster: an
//! object that is absent from a cache that is not full looks like one that was deleted.

pub(crate) mod declarations;
pub(crate) mod retries;
pub(crate) mod watch;
pub(crate) mod writers;

use std::collections::{BTreeSet, HashSet};
use std::convert::Infallible;
use std::sync::Arc;

use futures::{Stream, stream};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::core::{DeserializeGuard, PartialObjectMeta};
use kube::runtime::events::EventType;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use pyramid_crds::{Stream, Subscription, Writer};
use pyramid_protocol::bootstrap::{BOOTSTRAP_KEY, Bootstrap};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::declarations::{DeclarationCache, ObjectKey};
use self::retries::Retries;
use self::writers::{Availability, StreamBindings, WriterName, WriterTarget};
use crate::context::Context;
use crate::controllers::{stream, subscription};
use crate::writer_client::{AdminError, Replica};

/// What every controller here works with.
pub(crate) struct Cache {
    pub(crate) context: Arc<Context>,
    pub(crate) stores: Stores,
    pub(crate) queues: Queues,
    /// What Writers are known to hold.
    pub(crate) declarations: DeclarationCache,
    /// How often in a row what has failed.
    pub(crate) retries: Retries,
    /// Objects that were deleted: Writers may still hold them.
    pub(crate) deleted: DeletedObjects,
    bound: Arc<StreamBindings>,
    bootstraps: Mutex<ParsedBootstraps>,
}

/// Newest state of the cluster.
pub(crate) struct Stores {
    pub(crate) streams: Store<DeserializeGuard<Stream>>,
    pub(crate) subscriptions: Store<DeserializeGuard<Subscription>>,
    pub(crate) writers: Store<DeserializeGuard<Writer>>,
    pub(crate) namespaces: Store<PartialObjectMeta<Namespace>>,
    /// The ConfigMaps `pyramid-bootstrap`.
    pub(crate) bootstraps: Store<ConfigMap>,
}

/// What is looked at next.
#[derive(Default)]
pub(crate) struct Queues {
    pub(crate) streams: Arc<Queue<DeserializeGuard<Stream>>>,
    pub(crate) subscriptions: Arc<Queue<DeserializeGuard<Subscription>>>,
    /// Their `pyramid-bootstrap`.
    pub(crate) namespaces: Arc<Queue<PartialObjectMeta<Namespace>>>,
}

/// Names of deleted objects, each once, until [`stats`] has taken them.
#[derive(Default)]
pub(crate) struct DeletedObjects {
    names: Mutex<BTreeSet<ObjectKey>>,
    added: Notify,
    retry: Notify,
}

/// `bootstrap.json` of each namespace, read once per version of its ConfigMap.
type ParsedBootstraps = std::collections::HashMap<String, (Option<String>, Arc<Bootstrap>)>;

impl DeletedObjects {
    pub(crate) fn add(&self, name: ObjectKey) {
        self.names.lock().insert(name);
        self.added.notify_one();
    }

    /// What failed before is tried again at once.
    pub(crate) fn retry_now(&self) {
        self.retry.notify_one();
    }

    /// Waits for [`Gone::try_again`].
    pub(crate) async fn retry_requested(&self) {
        self.retry.notified().await;
    }

    /// Takes all, as soon as there is one.
    pub(crate) async fn take(&self) -> Vec<ObjectKey> {
        loop {
            let names = std::mem::take(&mut *self.names.lock());
            if !names.is_empty() {
                return names.into_iter().collect();
            }
            self.added.notified().await;
        }
    }
}

impl Cache {
    pub(crate) fn new(context: Arc<Context>, stores: Stores, bound: Arc<StreamBindings>) -> Self {
        Self {
            context,
            bound,
            stores,
            queues: Queues::default(),
            declarations: DeclarationCache::default(),
            retries: Retries::default(),
            deleted: DeletedObjects::default(),
            bootstraps: Mutex::default(),
        }
    }

    /// Waits until every cache holds the whole cluster; false if it is shut down before.
    pub(crate) async fn wait_for_sync(&self, shutdown: &CancellationToken) -> bool {
        let Stores { streams, subscriptions, writers, namespaces, bootstraps } = &self.stores;
        let synced = async {
            streams.wait_until_ready().await.is_ok()
                && subscriptions.wait_until_ready().await.is_ok()
                && writers.wait_until_ready().await.is_ok()
                && namespaces.wait_until_ready().await.is_ok()
                && bootstraps.wait_until_ready().await.is_ok()
        };
        !shutdown.is_cancelled() && shutdown.run_until_cancelled(synced).await == Some(true)
    }

    pub(crate) fn stream(
        &self,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<DeserializeGuard<Stream>>> {
        self.stores.streams.get(&ObjectRef::new(name).within(namespace))
    }

    pub(crate) fn subscription(
        &self,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<DeserializeGuard<Subscription>>> {
        self.stores.subscriptions.get(&ObjectRef::new(name).within(namespace))
    }

    pub(crate) fn writer(&self, name: &WriterName) -> Option<Arc<DeserializeGuard<Writer>>> {
        self.stores.writers.get(&ObjectRef::new(&name.name).within(&name.namespace))
    }

    /// Whether the Writer takes appends. One that is not there is spoken of elsewhere.
    pub(crate) fn availability(&self, writer: Option<&WriterName>) -> Availability {
        let found = writer.and_then(|name| self.writer(name));
        let found = found.as_ref().and_then(|guarded| guarded.0.as_ref().ok());
        found.map_or(Availability::Up, |writer| Availability::of(writer, jiff::Timestamp::now()))
    }

    /// Whether nothing can be created in the namespace any more.
    pub(crate) fn is_terminating(&self, namespace: &str) -> bool {
        let found = self.stores.namespaces.get(&ObjectRef::new(namespace));
        found.is_some_and(|found| found.metadata.deletion_timestamp.is_some())
    }

    /// The uid of a namespace. Empty: the cache does not have it yet. Its arrival brings another look at all
    /// that is in it.
    pub(crate) fn namespace_uid(&self, namespace: &str) -> String {
        let found = self.stores.namespaces.get(&ObjectRef::new(namespace));
        found.and_then(|found| found.metadata.uid.clone()).unwrap_or_default()
    }

    /// What the ConfigMap of a namespace says now.
    pub(crate) fn bootstrap_of(&self, namespace: &str) -> Option<Arc<Bootstrap>> {
        let key = ObjectRef::new(pyramid_protocol::bootstrap::CONFIG_MAP).within(namespace);
        let map = self.stores.bootstraps.get(&key);
        let mut parsed = self.bootstraps.lock();
        let Some(map) = map else {
            parsed.remove(namespace);
            return None;
        };
        let version = map.resource_version();
        if let Some((_, known)) = parsed.get(namespace).filter(|(of, _)| *of == version) {
            return Some(Arc::clone(known));
        }
        let text = map.data.as_ref()?.get(BOOTSTRAP_KEY)?;
        // What cannot be read was not written by us, and is about to be written again.
        let bootstrap = Arc::new(Bootstrap::from_json(text).ok()?);
        parsed.insert(namespace.to_owned(), (version, Arc::clone(&bootstrap)));
        Some(bootstrap)
    }

    /// The Writers that take declarations.
    pub(crate) fn bootstrapped(&self) -> Vec<WriterTarget> {
        let writers = self.stores.writers.state();
        let readable = writers.iter().filter_map(|guarded| guarded.0.as_ref().ok());
        readable.filter_map(WriterTarget::of).collect()
    }

    pub(crate) fn replica(&self, writer: &WriterTarget) -> Result<Replica, AdminError> {
        writer.replica(&self.context.writers)
    }

    pub(crate) fn trust_domain(&self) -> String {
        self.context.trust.borrow().trust_domain.clone()
    }

    /// Publishes a Kubernetes event about `object`.
    pub(crate) async fn publish_event(
        &self,
        object: &impl Resource<DynamicType = ()>,
        type_: EventType,
        reason: &str,
        note: &str,
    ) {
        self.context
            .publish_event(&object.object_ref(&()), None, type_, reason, note.to_owned())
            .await;
    }
}

/// A set, so that it never holds more than there are objects, and whoever adds never waits.
pub(crate) struct Queue<K: Resource<DynamicType = ()>> {
    waiting: Mutex<HashSet<ObjectRef<K>>>,
    added: Notify,
}

impl<K: Resource<DynamicType = ()>> Default for Queue<K> {
    fn default() -> Self {
        Self { waiting: Mutex::default(), added: Notify::new() }
    }
}

impl<K: Resource<DynamicType = ()> + 'static> Queue<K> {
    pub(crate) fn push(&self, object: ObjectRef<K>) {
        self.extend([object]);
    }

    pub(crate) fn push_all(&self, objects: &[Arc<K>]) {
        self.extend(objects.iter().map(|object| ObjectRef::from_obj(&**object)));
    }

    pub(crate) fn extend(&self, objects: impl IntoIterator<Item = ObjectRef<K>>) {
        self.waiting.lock().extend(objects);
        self.added.notify_one();
    }

    /// What is added, in no order, for one reader. It does not end.
    pub(crate) fn stream(
        self: Arc<Self>,
    ) -> impl Stream<Item = Result<ObjectRef<K>, Infallible>> + Send {
        stream::unfold((self, Vec::new()), |(queue, mut taken)| async move {
            loop {
                if let Some(next) = taken.pop() {
                    return Some((Ok(next), (queue, taken)));
                }
                taken = queue.waiting.lock().drain().collect();
                if taken.is_empty() {
                    queue.added.notified().await;
                }
            }
        })
    }
}

/// The namespaces of which a service account may use the Stream: those of its lists, and its own,
/// whose Subscriptions may read it.
pub(crate) fn namespaces_of(stream: &Stream) -> BTreeSet<String> {
    let own = stream.namespace().unwrap_or_default();
    let spec = &stream.spec;
    let lists = [&spec.appenders, &spec.subscribers, &spec.managers];
    let named = lists
        .into_iter()
        .flatten()
        .flatten()
        .map(|reference| reference.namespace_from(&own).to_owned());
    named.chain([own.clone()]).collect()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt, StreamExt};

    use super::*;

    #[tokio::test]
    async fn an_object_that_is_added_twice_is_taken_once() {
        let queue = Arc::<Queue<ConfigMap>>::default();
        let [a, b] = ["a", "b"].map(|name| ObjectRef::<ConfigMap>::new(name).within("ns"));
        queue.extend([a.clone(), b.clone(), a.clone()]);
        let mut stream = pin!(Arc::clone(&queue).stream());
        let mut taken = vec![stream.next().await.unwrap().unwrap().name];
        taken.push(stream.next().await.unwrap().unwrap().name);
        taken.sort();
        assert_eq!(taken, ["a", "b"]);
        assert!(stream.next().now_or_never().is_none());
        // What was taken may be added again, also while somebody waits.
        queue.push(a.clone());
        assert_eq!(stream.next().await.unwrap().unwrap(), a);
    }
}
