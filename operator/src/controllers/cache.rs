//! The [`Cache`] of cluster state that the Stream, Subscription, bootstrap and statistics
//! controllers share.
//!
//! Each kind is watched once. The [`watch`] module fills the stores and adds the objects that a
//! change affects to the work queues.

pub(crate) mod declarations;
pub(crate) mod retries;
pub(crate) mod watch;
pub(crate) mod writers;

use std::collections::{BTreeSet, HashSet};
use std::convert::Infallible;
use std::sync::Arc;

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
use self::retries::RetryTracker;
use self::writers::{StreamBindings, WriterAvailability, WriterName, WriterTarget};
use crate::context::Context;
use crate::writer_client::{AdminError, ReplicaClient};

/// The shared state of the controllers that reconcile from watches.
pub(crate) struct Cache {
    pub(crate) context: Arc<Context>,
    pub(crate) stores: ReflectorStores,
    pub(crate) queues: WorkQueues,
    pub(crate) declarations: DeclarationCache,
    pub(crate) retries: RetryTracker,
    /// Deleted objects whose declarations may still exist in Writers.
    pub(crate) deleted: DeletedObjects,
    bindings: Arc<StreamBindings>,
    bootstraps: Mutex<ParsedBootstraps>,
}

/// The latest observed state of the cluster.
pub(crate) struct ReflectorStores {
    pub(crate) streams: Store<DeserializeGuard<Stream>>,
    pub(crate) subscriptions: Store<DeserializeGuard<Subscription>>,
    pub(crate) writers: Store<DeserializeGuard<Writer>>,
    pub(crate) namespaces: Store<PartialObjectMeta<Namespace>>,
    /// The `pyramid-bootstrap` ConfigMaps.
    pub(crate) bootstraps: Store<ConfigMap>,
}

/// The objects that are waiting to be reconciled.
#[derive(Default)]
pub(crate) struct WorkQueues {
    pub(crate) streams: Arc<WorkQueue<DeserializeGuard<Stream>>>,
    pub(crate) subscriptions: Arc<WorkQueue<DeserializeGuard<Subscription>>>,
    /// The namespaces whose `pyramid-bootstrap` may need an update.
    pub(crate) namespaces: Arc<WorkQueue<PartialObjectMeta<Namespace>>>,
}

/// The set of deleted objects that the statistics controller has not cleaned up yet.
#[derive(Default)]
pub(crate) struct DeletedObjects {
    names: Mutex<BTreeSet<ObjectKey>>,
    added: Notify,
    retry: Notify,
}

/// The parsed `bootstrap.json` of each namespace, with the resource version of its ConfigMap.
type ParsedBootstraps = std::collections::HashMap<String, (Option<String>, Arc<Bootstrap>)>;

impl DeletedObjects {
    pub(crate) fn add(&self, name: ObjectKey) {
        self.names.lock().insert(name);
        self.added.notify_one();
    }

    /// Requests an immediate retry of all failed cleanups.
    pub(crate) fn retry_now(&self) {
        self.retry.notify_one();
    }

    /// Waits for a call to [`Self::retry_now`].
    pub(crate) async fn retry_requested(&self) {
        self.retry.notified().await;
    }

    /// Waits until the set is not empty, and drains it.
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
    pub(crate) fn new(
        context: Arc<Context>,
        stores: ReflectorStores,
        bound: Arc<StreamBindings>,
    ) -> Self {
        Self {
            context,
            bindings: bound,
            stores,
            queues: WorkQueues::default(),
            declarations: DeclarationCache::default(),
            retries: RetryTracker::default(),
            deleted: DeletedObjects::default(),
            bootstraps: Mutex::default(),
        }
    }

    /// Waits until every store has synced. Returns false if `shutdown` comes first.
    pub(crate) async fn wait_for_sync(&self, shutdown: &CancellationToken) -> bool {
        let ReflectorStores { streams, subscriptions, writers, namespaces, bootstraps } =
            &self.stores;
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

    /// Returns whether the Writer accepts appends. A missing Writer is reported by another
    /// condition.
    pub(crate) fn availability(&self, writer: Option<&WriterName>) -> WriterAvailability {
        let found = writer.and_then(|name| self.writer(name));
        let found = found.as_ref().and_then(|guarded| guarded.0.as_ref().ok());
        found.map_or(WriterAvailability::Up, |writer| {
            WriterAvailability::from_status(writer, jiff::Timestamp::now())
        })
    }

    pub(crate) fn is_terminating(&self, namespace: &str) -> bool {
        let found = self.stores.namespaces.get(&ObjectRef::new(namespace));
        found.is_some_and(|found| found.metadata.deletion_timestamp.is_some())
    }

    /// Returns the UID of a namespace, or an empty string if it is not cached yet. When the
    /// namespace arrives, all objects in it are reconciled again.
    pub(crate) fn namespace_uid(&self, namespace: &str) -> String {
        let found = self.stores.namespaces.get(&ObjectRef::new(namespace));
        found.and_then(|found| found.metadata.uid.clone()).unwrap_or_default()
    }

    /// Returns the current contents of the namespace's `pyramid-bootstrap`.
    pub(crate) fn bootstrap_config(&self, namespace: &str) -> Option<Arc<Bootstrap>> {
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
        // Unparsable contents were not written by the operator and are about to be overwritten.
        let bootstrap = Arc::new(Bootstrap::from_json(text).ok()?);
        parsed.insert(namespace.to_owned(), (version, Arc::clone(&bootstrap)));
        Some(bootstrap)
    }

    /// Returns the Writers that have been bootstrapped and therefore accept declarations.
    pub(crate) fn bootstrapped_writers(&self) -> Vec<WriterTarget> {
        let writers = self.stores.writers.state();
        let readable = writers.iter().filter_map(|guarded| guarded.0.as_ref().ok());
        readable.filter_map(WriterTarget::from_writer).collect()
    }

    pub(crate) fn replica(&self, writer: &WriterTarget) -> Result<ReplicaClient, AdminError> {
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

/// A deduplicating work queue. It is bounded by the number of objects, so adding never blocks.
pub(crate) struct WorkQueue<K: Resource<DynamicType = ()>> {
    waiting: Mutex<HashSet<ObjectRef<K>>>,
    added: Notify,
}

impl<K: Resource<DynamicType = ()>> Default for WorkQueue<K> {
    fn default() -> Self {
        Self { waiting: Mutex::default(), added: Notify::new() }
    }
}

impl<K: Resource<DynamicType = ()> + 'static> WorkQueue<K> {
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

    /// Returns an endless stream of the queued objects, in no particular order, for a single
    /// consumer.
    pub(crate) fn stream(
        self: Arc<Self>,
    ) -> impl futures::Stream<Item = Result<ObjectRef<K>, Infallible>> + Send {
        futures::stream::unfold((self, Vec::new()), |(queue, mut taken)| async move {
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

/// Returns the namespaces whose service accounts may use the Stream. These are the namespaces in
/// its access lists and its own, whose Subscriptions may always read it.
pub(crate) fn authorized_namespaces(stream: &Stream) -> BTreeSet<String> {
    let own = stream.namespace().unwrap_or_default();
    let spec = &stream.spec;
    let lists = [&spec.appenders, &spec.subscribers, &spec.managers];
    let named = lists
        .into_iter()
        .flatten()
        .flatten()
        .map(|reference| reference.namespace_or(&own).to_owned());
    named.chain([own.clone()]).collect()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt, StreamExt};

    use super::*;

    #[tokio::test]
    async fn queue_deduplicates_objects() {
        let queue = Arc::<WorkQueue<ConfigMap>>::default();
        let [a, b] = ["a", "b"].map(|name| ObjectRef::<ConfigMap>::new(name).within("ns"));
        queue.extend([a.clone(), b.clone(), a.clone()]);
        let mut stream = pin!(Arc::clone(&queue).stream());
        let mut taken = vec![stream.next().await.unwrap().unwrap().name];
        taken.push(stream.next().await.unwrap().unwrap().name);
        taken.sort();
        assert_eq!(taken, ["a", "b"]);
        assert!(stream.next().now_or_never().is_none());
        // A dequeued object can be queued again, even while the consumer is waiting.
        queue.push(a.clone());
        assert_eq!(stream.next().await.unwrap().unwrap(), a);
    }
}
