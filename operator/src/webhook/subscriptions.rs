//! The Subscription cache that the webhook reads. Every replica has one, not just the leader.

use std::pin::pin;

use futures::StreamExt as _;
use kube::Api;
use kube::core::DeserializeGuard;
use kube::runtime::reflector::{self, ObjectRef, Store};
use kube::runtime::{WatchStreamExt as _, watcher};
use pyramid_crds::Subscription;

use crate::kubernetes::{strip_metadata, watch_backoff, watch_config};

/// A lookup of the Subscriptions that Pods reference.
pub(crate) trait SubscriptionLookup: Send + Sync {
    /// Returns whether the named Subscription allows a service account of its namespace.
    fn access(&self, namespace: &str, name: &str, account: &str) -> SubscriptionAccess;
}

/// The result of checking a service account against a Subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscriptionAccess {
    /// The Subscription does not exist, or not yet.
    Missing,
    /// The account may consume the Subscription.
    Allowed,
    /// The account is not in the Subscription's `serviceAccounts`.
    Denied,
}

/// A Subscription that fails to deserialize still counts as existing.
type GuardedSubscription = DeserializeGuard<Subscription>;

/// Returns the cache and the future that fills it. The webhook is ready once
/// [`Store::wait_until_ready`] has returned.
pub(crate) fn watch(
    client: kube::Client,
) -> (Store<GuardedSubscription>, impl Future<Output = ()> + Send) {
    let (store, writer) = reflector::store();
    let events =
        watcher(Api::<GuardedSubscription>::all(client), watch_config()).backoff(watch_backoff());
    let events = events.modify(strip_subscription).reflect(writer);
    let fill = async move {
        let mut events = pin!(events);
        while let Some(event) = events.next().await {
            if let Err(error) = event {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "Subscription watch failed, retrying");
            }
        }
    };
    (store, fill)
}

/// Drops everything but the allowed service accounts. Every replica holds this cache, and tenants
/// control the size of the other fields.
fn strip_subscription(guarded: &mut GuardedSubscription) {
    strip_metadata(guarded);
    if let Ok(subscription) = &mut guarded.0 {
        subscription.status = None;
        subscription.spec.streams = None;
        subscription.spec.stream_selector = None;
        subscription.spec.skips = Vec::new();
    }
}

impl SubscriptionLookup for Store<GuardedSubscription> {
    fn access(&self, namespace: &str, name: &str, account: &str) -> SubscriptionAccess {
        let Some(guarded) = self.get(&ObjectRef::new(name).within(namespace)) else {
            return SubscriptionAccess::Missing;
        };
        // The controller reports an invalid Subscription in its status.
        let Ok(subscription) = &guarded.0 else {
            return SubscriptionAccess::Allowed;
        };
        match &subscription.spec.service_accounts {
            Some(accounts) if accounts.iter().all(|named| named != account) => {
                SubscriptionAccess::Denied
            }
            Some(_) | None => SubscriptionAccess::Allowed,
        }
    }
}

#[cfg(test)]
mod tests {
    use pyramid_crds::subscription::SubscriptionStatus;
    use serde_json::{Value, json};

    use super::*;

    fn subscription(name: &str, spec: &Value) -> GuardedSubscription {
        let all = json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": "Subscription",
            "metadata": { "namespace": "shop", "name": name },
            "spec": spec,
        });
        serde_json::from_value(all).unwrap()
    }

    #[test]
    fn cache_keeps_only_service_accounts() {
        let spec = json!({
            "skips": [{"stream": "a", "streamID": 7, "epoch": 0, "offset": 1, "reason": "bad"}],
            "streams": [{ "name": "orders" }],
            "streamSelector": { "matchLabels": { "team": "shop" } },
            "serviceAccounts": ["auditor"],
        });
        let mut sent = subscription("audit", &spec);
        sent.0.as_mut().unwrap().status = Some(SubscriptionStatus::default());
        strip_subscription(&mut sent);
        let kept = subscription("audit", &json!({ "serviceAccounts": ["auditor"] }));
        assert_eq!(sent.0.unwrap(), kept.0.unwrap());
    }

    #[test]
    fn cache_reports_access_per_service_account() {
        let streams = json!([{ "name": "orders" }]);
        let (store, mut writer) = reflector::store();
        for object in [
            subscription("open", &json!({ "streams": streams })),
            subscription(
                "audit",
                &json!({ "streams": streams, "serviceAccounts": ["auditor"] }),
            ),
            subscription("unreadable", &json!({ "streams": "all" })),
        ] {
            writer.apply_watcher_event(&watcher::Event::Apply(object));
        }
        let access = |namespace, name, account| store.access(namespace, name, account);
        assert_eq!(access("shop", "open", "clerk"), SubscriptionAccess::Allowed);
        assert_eq!(
            access("shop", "audit", "auditor"),
            SubscriptionAccess::Allowed
        );
        assert_eq!(access("shop", "audit", "clerk"), SubscriptionAccess::Denied);
        assert_eq!(
            access("shop", "unreadable", "clerk"),
            SubscriptionAccess::Allowed
        );
        assert_eq!(access("shop", "none", "clerk"), SubscriptionAccess::Missing);
        assert_eq!(access("bank", "open", "clerk"), SubscriptionAccess::Missing);
    }
}
