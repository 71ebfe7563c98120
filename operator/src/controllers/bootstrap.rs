//! The controller that maintains the ConfigMap `pyramid-bootstrap` in each namespace that uses
//! Pyramid.
//!
//! The ConfigMap is kept after the namespace's last object is deleted, because running Pods still
//! need its trust bundle.

mod render;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, ResourceExt};
use parking_lot::Mutex;
use pyramid_crds::condition::ConditionStatus::False;
use pyramid_crds::condition::{reasons, types};
use pyramid_crds::writer::{CA_KEY, LocalRef};
use pyramid_crds::{Stream, Subscription, Writer, label};
use pyramid_protocol::bootstrap::{BOOTSTRAP_KEY, Bootstrap, CONFIG_MAP, TRUST_BUNDLE_KEY};
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::render::{
    IssuerLocation, UnresolvedObjects, WriterInfo, add_unrouted_subscriptions, carry_over, render,
    truncate_to_capacity,
};
use crate::context::Context;
use crate::controllers::cache::Cache;
use crate::controllers::cache::queue::Requeue;
use crate::controllers::cache::retries::{retry_key, with_jitter};
use crate::controllers::cache::writers::WriterName;
use crate::controllers::reconcile_loop::{self, Error};
use crate::controllers::resolve::resolve;
use crate::kubernetes::FIELD_MANAGER;
use crate::metrics::Controller;
use crate::settings::Settings;
use crate::status::DesiredCondition;

pub(crate) use render::route;

/// The number of ConfigMaps that are written concurrently.
const CONCURRENCY: u16 = 2;
/// How long the CA bundle of an object store is cached.
const CA_CACHE_TTL: Duration = Duration::from_secs(60);
/// The limit for the ConfigMap's values. The API server allows 1 MiB including the keys.
const DATA_BYTES_MAX: usize = (1 << 20) - 1024;
/// The limit for the CA bundle of an object store, which is copied into every namespace that may use
/// the Writer. It holds about ten certificates.
pub(crate) const CA_BUNDLE_BYTES_MAX: usize = 16 << 10;

struct BootstrapReconciler {
    cache: Arc<Cache>,
    object_store_cas: Mutex<HashMap<WriterName, CachedCa>>,
    throttle: NamespaceThrottle,
}

/// The cached contents of a Writer's CA ConfigMap.
#[derive(Clone)]
struct CachedCa {
    read_at: Instant,
    config_map: String,
    pem: Option<String>,
}

/// Runs until `shutdown`.
pub(crate) async fn run(cache: Arc<Cache>, shutdown: CancellationToken) {
    let queue = Arc::clone(&cache.queues.namespaces);
    let store = cache.stores.namespaces.clone();
    let reconciler = Arc::new(BootstrapReconciler {
        cache: Arc::clone(&cache),
        object_store_cas: Mutex::default(),
        throttle: NamespaceThrottle::default(),
    });
    let reconcile = move |namespace, _| reconcile(namespace, Arc::clone(&reconciler)).boxed();
    reconcile_loop::run(cache, queue, store, CONCURRENCY, shutdown, reconcile).await;
}

async fn reconcile(
    namespace: Arc<PartialObjectMeta<Namespace>>,
    reconciler: Arc<BootstrapReconciler>,
) -> Result<Requeue, Error> {
    if let Some(wait) = reconciler.throttle.wait(&namespace.name_any()) {
        return Ok(Requeue::After(wait));
    }
    reconcile_loop::run_instrumented(
        &reconciler.cache,
        Controller::Bootstrap,
        &*namespace,
        reconciler.write(&namespace),
    )
    .await
}

impl BootstrapReconciler {
    async fn write(&self, object: &PartialObjectMeta<Namespace>) -> Result<Requeue, Error> {
        if object.metadata.deletion_timestamp.is_some() {
            return Ok(Requeue::OnChange);
        }
        let namespace = &*object.name_any();
        let cache = &self.cache;
        let before = cache.bootstrap_config(namespace).unwrap_or_default();
        let mut unresolved = UnresolvedObjects::default();
        // There may be thousands of Streams, so they are borrowed instead of cloned.
        let all_streams = cache.stream_index.visible_in(namespace);
        let mut streams: Vec<&Stream> = Vec::new();
        for guarded in &all_streams {
            let full_name = || {
                format!(
                    "{}/{}",
                    guarded.namespace().unwrap_or_default(),
                    guarded.name_any()
                )
            };
            let Ok(stream) = &guarded.0 else {
                unresolved.streams.insert(full_name());
                continue;
            };
            if let Some(writer) = WriterName::from_stream(stream) {
                // The Writer may be undecodable, or may no longer allow the Stream.
                if cache.writer(&writer).is_some() {
                    unresolved.streams.insert(full_name());
                }
                streams.push(stream);
            }
        }
        let all_subscriptions = cache.stores.subscriptions.state();
        let mut subscriptions: Vec<(&Subscription, WriterName)> = Vec::new();
        let mut decoded: Vec<&Subscription> = Vec::new();
        for guarded in &all_subscriptions {
            if guarded.namespace().as_deref() != Some(namespace) {
                continue;
            }
            decoded.extend(&guarded.0);
            let resolution = guarded
                .0
                .as_ref()
                .ok()
                .map(|found| (found, resolve(found, &**cache)));
            let is_ambiguous = resolution
                .as_ref()
                .is_none_or(|(_, resolution)| resolution.is_ambiguous());
            let published = before.subscriptions.get(&guarded.name_any());
            let published = published.and_then(|route| route.writer.as_deref());
            let writer = resolution.and_then(|(found, resolution)| {
                Some((found, cache.serving_writer(found, &resolution)?))
            });
            let may_be_held = writer.is_none() && published.is_some_and(|it| self.is_unlisted(it));
            let writer_exists = writer
                .as_ref()
                .is_some_and(|(_, name)| cache.writer(name).is_some());
            if is_ambiguous || writer_exists || may_be_held {
                unresolved.subscriptions.insert(guarded.name_any());
            }
            // An ambiguous Subscription stays with the Writer in which it is already declared.
            subscriptions.extend(writer.filter(|_| !is_ambiguous || published.is_none()));
        }
        let map_ref = ObjectRef::<ConfigMap>::new(CONFIG_MAP).within(namespace);
        let existing = cache.stores.bootstraps.get(&map_ref);
        if streams.is_empty() && decoded.is_empty() && existing.is_none() {
            return Ok(Requeue::OnChange);
        }
        self.throttle.record(namespace, streams.len());
        let mut bootstrap = self.render(&streams, &subscriptions).await?;
        carry_over(&mut bootstrap, &before, &unresolved);
        add_unrouted_subscriptions(&mut bootstrap, &decoded);
        let bundle = cache.context.trust.borrow().bundle_pem.clone();
        // Space for the trust bundle is always reserved, because no pusher can work without it.
        let bootstrap = truncate_to_capacity(
            bootstrap,
            namespace,
            DATA_BYTES_MAX.saturating_sub(bundle.len()),
        );
        if bootstrap.omitted > before.omitted {
            let omitted = bootstrap.omitted;
            tracing::warn!(namespace, omitted, "ConfigMap {CONFIG_MAP} is full");
        }
        let data = [
            (TRUST_BUNDLE_KEY, bundle),
            (BOOTSTRAP_KEY, bootstrap.to_json()),
        ];
        let data = data.map(|(key, text)| (key.to_owned(), text)).into();
        if existing.as_ref().and_then(|map| map.data.as_ref()) != Some(&data) {
            self.apply(namespace, &data).await?;
        }
        let wait = cache.context.settings.waits.resync();
        Ok(Requeue::After(with_jitter(&retry_key(object), 0, wait)))
    }

    /// Returns whether this operator has yet to learn which subscriptions the Writer holds.
    fn is_unlisted(&self, writer: &str) -> bool {
        let writers = self.cache.bootstrapped_writers();
        let found = writers.iter().find(|it| it.name.to_string() == writer);
        found.is_some_and(|it| !self.cache.declarations.is_synced(it))
    }

    /// Renders the configuration. The result depends only on the given objects.
    async fn render(
        &self,
        streams: &[&Stream],
        subscriptions: &[(&Subscription, WriterName)],
    ) -> Result<Bootstrap, Error> {
        let all = self.cache.stores.writers.state();
        let readable = || all.iter().filter_map(|guarded| guarded.0.as_ref().ok());
        let mut used: BTreeSet<WriterName> = subscriptions
            .iter()
            .map(|(_, writer)| writer.clone())
            .collect();
        used.extend(streams.iter().copied().filter_map(WriterName::from_stream));
        let mut writers = BTreeMap::new();
        for writer in readable().filter(|writer| used.contains(&WriterName::from_writer(writer))) {
            let object_store_ca = self.object_store_ca(writer).await?;
            writers.insert(
                WriterName::from_writer(writer),
                WriterInfo {
                    writer,
                    object_store_ca,
                },
            );
        }
        let trust_domain = self.cache.trust_domain();
        let Context {
            namespace,
            settings,
            ..
        } = &*self.cache.context;
        let cluster_domain = &settings.cluster_domain;
        let issuer = IssuerLocation {
            trust_domain: &trust_domain,
            namespace,
            cluster_domain,
        };
        Ok(render(streams, subscriptions, &writers, issuer))
    }

    async fn apply(&self, namespace: &str, data: &BTreeMap<String, String>) -> Result<(), Error> {
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": CONFIG_MAP,
                "labels": {
                    label::PART_OF: label::PYRAMID,
                    label::MANAGED_BY: label::OPERATOR,
                },
            },
            "data": data,
        });
        let api = Api::<ConfigMap>::namespaced(self.cache.context.client.clone(), namespace);
        let params = PatchParams::apply(FIELD_MANAGER).force();
        match api.patch(CONFIG_MAP, &params, &Patch::Apply(&map)).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if is_namespace_deleted(&status) => Ok(()),
            Err(source) => Err(Error::kube(format!("apply ConfigMap {CONFIG_MAP}"))(source)),
        }
    }

    /// Returns the CA bundle of the Writer's object store. A missing or oversized one is reported on
    /// the Writer and must not block the rest of the namespace's configuration.
    async fn object_store_ca(&self, writer: &Writer) -> Result<Option<String>, Error> {
        let name = WriterName::from_writer(writer);
        let Some(reference) = readable_ca_ref(writer, &self.cache.context.settings) else {
            return Ok(None);
        };
        let entry = self.object_store_cas.lock().get(&name).cloned();
        let is_fresh = |entry: &CachedCa| {
            entry.read_at.elapsed() < CA_CACHE_TTL && entry.config_map == reference.name
        };
        if let Some(entry) = entry.filter(is_fresh) {
            return Ok(entry.pem);
        }
        let client = self.cache.context.client.clone();
        let api = Api::<ConfigMap>::namespaced(client, &name.namespace);
        let map = api.get_opt(&reference.name).await;
        let map = map.map_err(Error::kube(format!(
            "read the object store CA of Writer {name}"
        )))?;
        let pem = map.and_then(ca_bundle);
        let cached = CachedCa {
            read_at: Instant::now(),
            config_map: reference.name.clone(),
            pem: pem.clone(),
        };
        let mut cas = self.object_store_cas.lock();
        cas.retain(|_, entry| entry.read_at.elapsed() < CA_CACHE_TTL);
        cas.insert(name, cached);
        Ok(pem)
    }
}

/// Returns the CA bundle in a ConfigMap, unless it exceeds [`CA_BUNDLE_BYTES_MAX`].
pub(crate) fn ca_bundle(map: ConfigMap) -> Option<String> {
    map.data?
        .remove(CA_KEY)
        .filter(|pem| pem.len() <= CA_BUNDLE_BYTES_MAX)
}

/// Returns the reference to the object store's CA ConfigMap if the operator may read it.
///
/// The operator has no access outside the Writer namespaces. Without this check, a Stream that
/// names such a Writer and lists accounts of another namespace would block that namespace's
/// updates.
fn readable_ca_ref<'a>(writer: &'a Writer, settings: &Settings) -> Option<&'a LocalRef> {
    let reference = writer.spec.object_store.ca_config_map_ref.as_ref()?;
    settings
        .allows_writers_in(writer.namespace().as_deref()?)
        .then_some(reference)
}

/// Returns the `Ready` condition of an object that has no entry in the ConfigMap, so that the
/// pushers in its namespace cannot find it.
pub(crate) fn missing_entry_condition(is_full: bool) -> DesiredCondition {
    if is_full {
        let text = format!(
            "ConfigMap {CONFIG_MAP} in this namespace has reached its limit of 1 MiB; move \
             Subscriptions to other namespaces, or bind all Streams of a namespace to one Writer"
        );
        DesiredCondition::new(types::READY, False, reasons::CONFIG_MAP_FULL, text)
    } else {
        let text = format!("Waiting for an entry in ConfigMap {CONFIG_MAP}");
        DesiredCondition::new(types::READY, False, reasons::PENDING, text)
    }
}

/// Returns whether the namespace is terminating or deleted, in which case it needs no ConfigMap.
fn is_namespace_deleted(status: &kube::core::Status) -> bool {
    status.is_not_found() || (status.is_forbidden() && status.message.contains("being terminated"))
}

/// The minimum interval between two reconciliations of a namespace. Each one may rewrite the whole
/// ConfigMap.
const THROTTLE_PERIOD: Duration = Duration::from_secs(1);
/// The interval grows by this much for each Stream, so that rendering takes only a fraction of it.
const THROTTLE_PER_STREAM: Duration = Duration::from_micros(100);

/// Coalesces bursts of changes by tracking when each namespace may be reconciled again.
#[derive(Debug, Default)]
pub(super) struct NamespaceThrottle(Mutex<HashMap<String, Instant>>);

impl NamespaceThrottle {
    pub(super) fn record(&self, namespace: &str, streams: usize) {
        let now = Instant::now();
        let period = THROTTLE_PERIOD + THROTTLE_PER_STREAM * streams.try_into().unwrap_or(u32::MAX);
        let mut due = self.0.lock();
        due.retain(|_, at| *at > now);
        due.insert(namespace.to_owned(), now + period);
    }

    /// Returns how long the next reconciliation of the namespace has to wait.
    pub(super) fn wait(&self, namespace: &str) -> Option<Duration> {
        let wait = self
            .0
            .lock()
            .get(namespace)?
            .saturating_duration_since(Instant::now());
        (!wait.is_zero()).then_some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_is_read_only_in_writer_namespaces() {
        let settings = Settings {
            writer_namespaces: vec!["pyramid-system".to_owned()],
            ..Settings::for_tests()
        };
        let name = |namespace: &str, storage: &str| {
            let writer: Writer = serde_saphyr::from_str(&format!(
                "metadata: {{name: w, namespace: {namespace}}}
spec: {{objectStore: {{bucket: abc {storage}}}}}"
            ))
            .unwrap();
            readable_ca_ref(&writer, &settings).map(|other| other.name.clone())
        };
        let named = ", caConfigMapRef: {name: ca}";
        assert_eq!(name("pyramid-system", named), Some("ca".to_owned()));
        assert_eq!(name("pyramid-system", ""), None);
        assert_eq!(name("shop", named), None);
    }

    #[tokio::test(start_paused = true)]
    async fn throttle_delays_each_namespace_separately() {
        let throttle = NamespaceThrottle::default();
        assert_eq!(throttle.wait("shop"), None);
        throttle.record("shop", 0);
        throttle.record("large", 100_000);
        tokio::time::advance(Duration::from_millis(300)).await;
        assert_eq!(throttle.wait("shop"), Some(Duration::from_millis(700)));
        assert_eq!(throttle.wait("bank"), None);
        tokio::time::advance(Duration::from_millis(700)).await;
        assert_eq!(throttle.wait("shop"), None);
        assert_eq!(throttle.wait("large"), Some(Duration::from_secs(10)));
    }

    #[test]
    fn oversized_ca_bundle_is_not_copied() {
        let copied = |len| {
            let data = Some([(CA_KEY.to_owned(), "x".repeat(len))].into());
            ca_bundle(ConfigMap {
                data,
                ..ConfigMap::default()
            })
            .map(|pem| pem.len())
        };
        assert_eq!(copied(CA_BUNDLE_BYTES_MAX), Some(CA_BUNDLE_BYTES_MAX));
        assert_eq!(copied(CA_BUNDLE_BYTES_MAX + 1), None);
    }
}
