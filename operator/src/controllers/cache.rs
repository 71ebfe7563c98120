//! The [`Cache`] of cluster state that the Stream, Subscription, bootstrap and statistics
//! controllers share.
//!
//! Each kind is watched once. The [`watch`] module fills the stores and adds the objects that a
//! change affects to the work queues.

pub(crate) mod declarations;
mod index;
pub(crate) mod queue;
pub(crate) mod retries;
pub(crate) mod stream_stats;
pub(crate) mod watch;
pub(crate) mod writers;

use std::collections::BTreeSet;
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
use tokio::sync::watch::Sender;
use tokio_util::sync::CancellationToken;

use self::declarations::{DeclarationCache, ObjectKey};
use self::index::StreamIndex;
use self::queue::WorkQueue;
use self::retries::RetryTracker;
use self::writers::{StreamBindings, WriterAvailability, WriterName, WriterTarget};
use crate::context::Context;
use crate::writer_client::{AdminError, ReplicaClient};

/// The number of deleted objects of one namespace that are cleaned up before other namespaces get a
/// turn.
const CLEANUPS_PER_TURN: usize = 10;

/// The shared state of the controllers that reconcile from watches.
pub(crate) struct Cache {
    pub(crate) context: Arc<Context>,
    pub(crate) stores: ReflectorStores,
    pub(crate) stream_index: StreamIndex,
    pub(crate) queues: WorkQueues,
    pub(crate) declarations: DeclarationCache,
    pub(crate) retries: RetryTracker,
    /// Deleted objects whose declarations may still exist in Writers.
    pub(crate) deleted: DeletedObjects,
    /// Whether the watch on Streams is reading a list from the API server.
    pub(crate) is_listing_streams: Sender<bool>,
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

/// The set of deleted objects that the orphan controller has not cleaned up yet.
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

    /// Waits until the set is not empty, and removes a few objects of each namespace.
    pub(crate) async fn take(&self) -> Vec<ObjectKey> {
        loop {
            let mut namespace = String::new();
            let mut count = 0;
            let has_turn = |name: &ObjectKey| {
                if name.namespace != namespace {
                    namespace = name.namespace.clone();
                    count = 0;
                }
                count += 1;
                count <= CLEANUPS_PER_TURN
            };
            let names: Vec<_> = self.names.lock().extract_if(.., has_turn).collect();
            if !names.is_empty() {
                return names;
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
            stream_index: StreamIndex::default(),
            queues: WorkQueues::default(),
            declarations: DeclarationCache::default(),
            retries: RetryTracker::default(),
            deleted: DeletedObjects::default(),
            is_listing_streams: Sender::new(false),
            bootstraps: Mutex::default(),
        }
    }

    /// Waits until every store has synced. Returns false if `shutdown` comes first.
    pub(crate) async fn wait_for_sync(&self, shutdown: &CancellationToken) -> bool {
        let ReflectorStores {
            streams,
            subscriptions,
            writers,
            namespaces,
            bootstraps,
        } = &self.stores;
        let synced = async {
            self.stream_index.wait_for_sync().await;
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
        self.stores
            .streams
            .get(&ObjectRef::new(name).within(namespace))
    }

    pub(crate) fn subscription(
        &self,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<DeserializeGuard<Subscription>>> {
        self.stores
            .subscriptions
            .get(&ObjectRef::new(name).within(namespace))
    }

    pub(crate) fn writer(&self, name: &WriterName) -> Option<Arc<DeserializeGuard<Writer>>> {
        self.stores
            .writers
            .get(&ObjectRef::new(&name.name).within(&name.namespace))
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

    /// Returns the UID of a namespace, or an empty string if it is not cached yet. When the
    /// namespace arrives, all objects in it are reconciled again.
    pub(crate) fn namespace_uid(&self, namespace: &str) -> String {
        let found = self.stores.namespaces.get(&ObjectRef::new(namespace));
        found
            .and_then(|found| found.metadata.uid.clone())
            .unwrap_or_default()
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

    pub(crate) fn leader(&self, writer: &WriterTarget) -> Result<ReplicaClient, AdminError> {
        writer.leader(&self.context.writers)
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
            .publish_event(
                &object.object_ref(&()),
                None,
                type_,
                reason,
                note.to_owned(),
            )
            .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn deletions_of_one_namespace_do_not_delay_others() {
        let deleted = DeletedObjects::default();
        let many: Vec<_> = (10..25)
            .map(|name| ObjectKey::stream("a", &name.to_string()))
            .collect();
        let other = [ObjectKey::stream("b", "orders")];
        for name in many.iter().chain(&other) {
            deleted.add(name.clone());
        }
        let (first, rest) = many.split_at(CLEANUPS_PER_TURN);
        assert_eq!(deleted.take().await, [first, &other].concat());
        assert_eq!(deleted.take().await, rest);
    }
}
