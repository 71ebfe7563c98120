//! A cache of the service accounts that appear in the access lists of Streams and Subscriptions.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use futures::{FutureExt as _, StreamExt as _};
use kube::core::DeserializeGuard;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::reflector::Store;
use kube::runtime::watcher;
use kube::runtime::watcher::Event;
use kube::{Api, Client, ResourceExt as _};
use parking_lot::Mutex;
use pyramid_crds::stream::{ANY_ACCOUNT, Account};
use pyramid_crds::{Stream, Subscription};
use tokio_util::sync::CancellationToken;

use crate::kubernetes::{watch_backoff, watch_config};

/// An object that may have failed to deserialize, in which case it grants no access.
type GuardedObject<K> = DeserializeGuard<K>;

/// The access lists of all Streams and Subscriptions. Clones share them.
#[derive(Clone)]
pub struct AccessCache {
    streams: Arc<Mutex<StreamAccessState>>,
    subscriptions: Store<GuardedObject<Subscription>>,
}

/// The watch that keeps the Streams of an [`AccessCache`] up to date.
pub struct AccessWatch {
    streams: Arc<Mutex<StreamAccessState>>,
    /// The Streams received so far while a list is in progress.
    listed_streams: StreamAccessLists,
}

/// The access lists of Streams, by namespace and name. Every replica caches them for the whole
/// cluster, so the rest of each Stream is dropped.
type StreamAccessLists = HashMap<(String, String), AccessList>;

#[derive(Default)]
struct StreamAccessState {
    lists: StreamAccessLists,
    /// Whether the initial list has completed.
    is_synced: bool,
}

/// The service accounts that one Stream grants access to.
struct AccessList {
    /// Whether a list is omitted, which grants access to the Stream's whole namespace.
    has_own_namespace: bool,
    accounts: Box<[Account]>,
}

impl AccessList {
    fn from_stream(stream: Stream) -> Self {
        let spec = stream.spec;
        // An omitted list of managers or erasers grants no access, unlike the other two.
        let has_own_namespace = spec.appenders.is_none() || spec.readers.is_none();
        let lists = [spec.appenders, spec.readers, spec.managers, spec.erasers];
        Self {
            has_own_namespace,
            accounts: lists.into_iter().flatten().flatten().collect(),
        }
    }

    fn allows(&self, own: &str, namespace: &str, account: &str) -> bool {
        let matches = |named: &Account| {
            named.namespace_or(own) == namespace
                && [account, ANY_ACCOUNT].contains(&named.service_account.as_str())
        };
        (self.has_own_namespace && namespace == own) || self.accounts.iter().any(matches)
    }
}

impl AccessCache {
    /// Creates the cache from an existing Subscription store. The returned watch fills in the
    /// Streams.
    #[must_use]
    pub fn new(subscriptions: Store<GuardedObject<Subscription>>) -> (Self, AccessWatch) {
        let streams = Arc::<Mutex<StreamAccessState>>::default();
        let watch = AccessWatch {
            streams: Arc::clone(&streams),
            listed_streams: StreamAccessLists::new(),
        };
        (
            Self {
                streams,
                subscriptions,
            },
            watch,
        )
    }

    /// Returns a cache that has not synced.
    #[cfg(test)]
    pub(crate) fn unsynced() -> Self {
        Self::new(kube::runtime::reflector::store().0).0
    }

    /// Returns a synced cache with the given objects.
    #[cfg(test)]
    pub(crate) fn with_objects(streams: Vec<Stream>, subscriptions: Vec<Subscription>) -> Self {
        let (store, mut writer) = kube::runtime::reflector::store();
        let (access, mut watch) = Self::new(store);
        watch.apply(Event::Init);
        for stream in streams {
            watch.apply(Event::InitApply(DeserializeGuard(Ok(stream))));
        }
        watch.apply(Event::InitDone);
        writer.apply_watcher_event(&Event::Init);
        for subscription in subscriptions {
            writer.apply_watcher_event(&Event::InitApply(DeserializeGuard(Ok(subscription))));
        }
        writer.apply_watcher_event(&Event::InitDone);
        access
    }

    /// Returns whether both caches have synced.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let subscriptions = self.subscriptions.wait_until_ready().now_or_never();
        self.streams.lock().is_synced && matches!(subscriptions, Some(Ok(())))
    }

    /// Returns whether any list includes the account. An omitted list includes all accounts of its
    /// namespace.
    pub(crate) fn allows(&self, namespace: &str, account: &str) -> bool {
        let streams = self.streams.lock();
        if streams
            .lists
            .iter()
            .any(|((own, _), named)| named.allows(own, namespace, account))
        {
            return true;
        }
        drop(streams);
        let subscriptions = self.subscriptions.state();
        let mut subscriptions = subscriptions.iter().filter_map(|it| it.0.as_ref().ok());
        subscriptions.any(|it| subscription_allows(it, namespace, account))
    }
}

impl AccessWatch {
    /// Watches Streams until `shutdown`.
    pub async fn run(mut self, client: Client, shutdown: CancellationToken) {
        let api = Api::<GuardedObject<Stream>>::all(client);
        let mut events = pin!(watcher(api, watch_config()).backoff(watch_backoff()));
        while let Some(Some(event)) = shutdown.run_until_cancelled(events.next()).await {
            match event {
                Ok(event) => self.apply(event),
                Err(error) => {
                    tracing::warn!(%error, "Stream watch failed, retrying");
                }
            }
        }
    }

    fn apply(&mut self, event: Event<GuardedObject<Stream>>) {
        let key = |guarded: &GuardedObject<Stream>| {
            (guarded.namespace().unwrap_or_default(), guarded.name_any())
        };
        match event {
            Event::Init => self.listed_streams = StreamAccessLists::new(),
            Event::InitApply(guarded) => {
                let key = key(&guarded);
                self.listed_streams.extend(
                    guarded
                        .0
                        .ok()
                        .map(|stream| (key, AccessList::from_stream(stream))),
                );
            }
            Event::InitDone => {
                let lists = std::mem::take(&mut self.listed_streams);
                *self.streams.lock() = StreamAccessState {
                    lists,
                    is_synced: true,
                };
            }
            Event::Apply(guarded) => {
                let key = key(&guarded);
                let mut streams = self.streams.lock();
                match guarded.0 {
                    Ok(stream) => streams.lists.insert(key, AccessList::from_stream(stream)),
                    Err(_) => streams.lists.remove(&key),
                };
            }
            Event::Delete(guarded) => {
                self.streams.lock().lists.remove(&key(&guarded));
            }
        }
    }
}

fn subscription_allows(subscription: &Subscription, namespace: &str, account: &str) -> bool {
    let accounts = subscription.spec.service_accounts.as_ref();
    subscription.metadata.namespace.as_deref() == Some(namespace)
        && accounts.is_none_or(|accounts| accounts.iter().any(|named| named == account))
}

#[cfg(test)]
mod tests {
    use kube::runtime::reflector;
    use serde_json::{Value, json};

    use super::*;

    fn stream(spec: &Value) -> Stream {
        serde_json::from_value(json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": "Stream",
            "metadata": {"namespace": "shop", "name": "orders"},
            "spec": spec,
        }))
        .unwrap()
    }

    fn subscription(spec: &Value) -> Subscription {
        serde_json::from_value(json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": "Subscription",
            "metadata": {"namespace": "shop", "name": "projector"},
            "spec": spec,
        }))
        .unwrap()
    }

    #[test]
    fn omitted_list_allows_the_streams_own_namespace() {
        let empty = json!({"appenders": [], "readers": []});
        for (spec, named) in [
            (json!({}), "shop/web shop/other"),
            (empty.clone(), ""),
            (
                json!({"appenders": [{"serviceAccount": "web"}], "readers": []}),
                "shop/web",
            ),
            (
                json!({"appenders": [], "readers": [{"serviceAccount": "web"}]}),
                "shop/web",
            ),
            (
                json!({"appenders": [], "readers": [{"namespace": "bank", "serviceAccount": "web"}]}),
                "bank/web",
            ),
            (
                json!({"appenders": [{"namespace": "bank", "serviceAccount": "*"}], "readers": []}),
                "bank/web bank/other",
            ),
            (
                json!({"appenders": [], "readers": [], "managers": [{"serviceAccount": "web"}]}),
                "shop/web",
            ),
        ] {
            let access = AccessCache::with_objects(vec![stream(&spec)], Vec::new());
            let all = ["shop/web", "shop/other", "bank/web", "bank/other"];
            let found: Vec<&str> = all
                .into_iter()
                .filter(|full| {
                    let (namespace, account) = full.split_once('/').unwrap();
                    access.allows(namespace, account)
                })
                .collect();
            assert_eq!(found.join(" "), named, "{spec}");
        }
    }

    #[test]
    fn subscription_allows_accounts_of_its_namespace() {
        let streams = json!([{"name": "orders"}]);
        let allows = |spec: &Value, namespace: &str, account: &str| {
            AccessCache::with_objects(Vec::new(), vec![subscription(spec)])
                .allows(namespace, account)
        };
        let open = json!({"streams": streams});
        assert!(allows(&open, "shop", "web"));
        assert!(!allows(&open, "bank", "web"));
        let closed = json!({"streams": streams, "serviceAccounts": ["web"]});
        assert!(allows(&closed, "shop", "web"));
        assert!(!allows(&closed, "shop", "other"));
        assert!(!allows(&closed, "bank", "web"));
    }

    #[test]
    fn cache_follows_stream_changes() {
        let (store, mut writer) = reflector::store();
        let (access, mut watch) = AccessCache::new(store);
        let named = |account: &str| {
            let accounts = json!([{"serviceAccount": account}]);
            DeserializeGuard(Ok(stream(&json!({"appenders": accounts, "readers": []}))))
        };
        let allows = |account| access.allows("shop", account);
        watch.apply(Event::InitDone);
        assert!(!access.is_ready());
        writer.apply_watcher_event(&Event::InitDone);
        assert!(access.is_ready());
        watch.apply(Event::Apply(named("web")));
        assert!(allows("web") && !allows("clerk"));
        watch.apply(Event::Apply(named("clerk")));
        assert!(!allows("web") && allows("clerk"));
        watch.apply(Event::Delete(named("clerk")));
        assert!(!allows("clerk"));
        // A relist takes effect only when it is complete.
        watch.apply(Event::Init);
        watch.apply(Event::InitApply(named("web")));
        assert!(access.is_ready() && !allows("web"));
        watch.apply(Event::InitDone);
        assert!(allows("web"));
    }
}
