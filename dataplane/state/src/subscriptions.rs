//! [`Subscriptions`] indexes subscriptions by name and by the identities that may attach.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use pyramid_protocol::limits::SUBSCRIPTION_STREAMS_MAX;
use pyramid_protocol::pb::stored::v1::Subscription;
use pyramid_protocol::{Grantee, ShardCount, SpiffeId, StreamName};

use super::size::subscription_bytes;
use super::tenant::{Ledger, Tenant, namespace};

/// All subscriptions. The lists in each one are sorted, which allows binary search.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Subscriptions {
    by_name: BTreeMap<String, Arc<Subscription>>,
    /// An index over `by_name`, keyed by grantee and then by name. It lets a permission check skip
    /// the subscriptions of other identities.
    by_identity: BTreeMap<String, BTreeMap<String, Arc<Subscription>>>,
    /// The estimated memory of both maps, by owner.
    tenants: Ledger,
}

impl Subscriptions {
    pub(super) fn tenants(&self) -> &Ledger {
        &self.tenants
    }

    pub(super) fn get(&self, name: &str) -> Option<&Arc<Subscription>> {
        self.by_name.get(name)
    }

    /// Returns the subscriptions whose names sort after `after`, in name order.
    pub(super) fn after(&self, after: &str) -> impl Iterator<Item = &Arc<Subscription>> {
        let after = (Bound::Excluded(after), Bound::Unbounded);
        self.by_name
            .range::<str, _>(after)
            .map(|(_, subscription)| subscription)
    }

    /// Returns the subscriptions in the namespace of the stream with this name.
    pub(super) fn in_namespace_of(&self, stream: &str) -> impl Iterator<Item = &Arc<Subscription>> {
        let wanted = namespace(stream);
        let prefix = wanted
            .map(|namespace| format!("{namespace}/"))
            .unwrap_or_default();
        let from = self
            .by_name
            .range::<str, _>((Bound::Included(&*prefix), Bound::Unbounded));
        from.take_while(move |(name, _)| name.starts_with(&prefix))
            .filter(move |(name, _)| namespace(name) == wanted)
            .map(|(_, subscription)| subscription)
    }

    /// Adds a subscription, or replaces the one with the same name.
    pub(super) fn insert(&mut self, subscription: Subscription) {
        self.remove(&subscription.name);
        self.tenants.add(
            &Tenant::of_object(&subscription.name),
            subscription_bytes(&subscription),
        );
        let subscription = Arc::new(subscription);
        for identity in &subscription.service_accounts {
            let granted = self.by_identity.entry(identity.clone()).or_default();
            granted.insert(subscription.name.clone(), Arc::clone(&subscription));
        }
        self.by_name.insert(subscription.name.clone(), subscription);
    }

    pub(super) fn remove(&mut self, name: &str) {
        let Some(subscription) = self.by_name.remove(name) else {
            return;
        };
        self.tenants
            .remove(&Tenant::of_object(name), subscription_bytes(&subscription));
        for identity in &subscription.service_accounts {
            let Some(granted) = self.by_identity.get_mut(identity) else {
                continue;
            };
            granted.remove(name);
            if granted.is_empty() {
                self.by_identity.remove(identity);
            }
        }
    }

    /// Returns whether a subscription allows this identity to read the stream. The identity must be
    /// allowed to attach, and the subscription must name the stream and share its namespace.
    ///
    /// A subscription in another namespace grants nothing, because the stream's owner could not
    /// revoke it. In that case only the stream's own list of readers applies.
    pub(super) fn allows_read(&self, identity: &SpiffeId, stream: &StreamName) -> bool {
        let stream = stream.as_str();
        let names = |item: &Subscription| {
            namespace(&item.name) == namespace(stream)
                && item
                    .streams
                    .binary_search_by(|name| name.as_str().cmp(stream))
                    .is_ok()
        };
        let is_named = |grantee: &str| {
            self.by_identity
                .get(grantee)
                .is_some_and(|of| of.values().any(|item| names(item)))
        };
        is_named(identity.as_str())
            || Grantee::service_accounts_of(identity).is_some_and(|every| is_named(&every))
    }
}

/// Validates the number of shards of a subscription, also against its number of streams.
///
/// # Errors
///
/// Returns a message for the user.
pub fn check_shards(subscription: &Subscription) -> Result<(), String> {
    let shards = ShardCount::new(subscription.shards).map_err(|error| error.to_string())?;
    let streams = subscription.streams.len();
    if subscription.cursors().count() > SUBSCRIPTION_STREAMS_MAX {
        return Err(format!(
            "{streams} streams with {shards} shards each exceed the limit of \
             {SUBSCRIPTION_STREAMS_MAX} shards in total; use several subscriptions"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subscription(name: &str, streams: &[&str], identities: &[&str]) -> Subscription {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        Subscription {
            name: name.to_owned(),
            streams: texts(streams),
            service_accounts: texts(identities),
            ..Subscription::default()
        }
    }

    const IDENTITY_X: &str = "spiffe://td/ns/a/sa/x";
    const IDENTITY_Y: &str = "spiffe://td/ns/a/sa/y";
    const FOREIGN_IDENTITY: &str = "spiffe://td/ns/b/sa/x";

    /// Returns which of the streams a to d an identity may read.
    fn readable_streams(all: &Subscriptions, identity: &str) -> String {
        let identity = identity.parse().unwrap();
        let names = ["a", "b", "c", "d"];
        names
            .into_iter()
            .filter(|n| all.allows_read(&identity, &n.parse().unwrap()))
            .collect()
    }

    #[test]
    fn subscription_grants_read_access_while_it_exists() {
        let mut all = Subscriptions::default();
        all.insert(subscription("s", &["a", "b"], &[IDENTITY_X, IDENTITY_Y]));
        all.insert(subscription("t", &["b", "c"], &[IDENTITY_X]));
        let all_read = |all: &Subscriptions| {
            [IDENTITY_X, IDENTITY_Y, FOREIGN_IDENTITY]
                .map(|identity| readable_streams(all, identity))
        };
        assert_eq!(all_read(&all), ["abc", "ab", ""]);
        all.insert(subscription("s", &["d"], &[IDENTITY_Y]));
        assert_eq!(all_read(&all), ["bc", "d", ""]);
        all.remove("t");
        all.remove("t");
        assert_eq!(all_read(&all), ["", "d", ""]);
        all.remove("s");
        assert_eq!(all, Subscriptions::default());
    }

    #[test]
    fn subscription_grants_nothing_across_namespaces() {
        let mut all = Subscriptions::default();
        all.insert(subscription(
            "a/s",
            &["a/own", "b/other", "none"],
            &[IDENTITY_X],
        ));
        let identity = IDENTITY_X.parse().unwrap();
        let reads = |stream: &str| all.allows_read(&identity, &stream.parse().unwrap());
        assert_eq!(
            ["a/own", "b/other", "none"].map(reads),
            [true, false, false]
        );
    }

    #[test]
    fn namespace_wildcard_grants_read_access() {
        let mut all = Subscriptions::default();
        all.insert(subscription("s", &["a"], &["spiffe://td/ns/a/sa/*"]));
        all.insert(subscription("t", &["b"], &[IDENTITY_X]));
        let all_read = |all: &Subscriptions| {
            [IDENTITY_X, IDENTITY_Y, FOREIGN_IDENTITY]
                .map(|identity| readable_streams(all, identity))
        };
        assert_eq!(all_read(&all), ["ab", "a", ""]);
        all.insert(subscription("s", &["c"], &["spiffe://td/ns/b/sa/*"]));
        assert_eq!(all_read(&all), ["b", "", "c"]);
        all.remove("s");
        assert_eq!(all_read(&all), ["b", "", ""]);
    }

    #[test]
    fn streams_times_shards_is_limited() {
        let is_valid = |(streams, shards): (usize, u32)| {
            check_shards(&Subscription {
                shards,
                ..subscription("s", &vec!["a"; streams], &[])
            })
            .is_ok()
        };
        assert_eq!([(1_024, 0), (512, 2), (16, 64)].map(is_valid), [true; 3]);
        assert_eq!(
            [(513, 2), (17, 64), (1, 3), (1, 128)].map(is_valid),
            [false; 4]
        );
    }
}
