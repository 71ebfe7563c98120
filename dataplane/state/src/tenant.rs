//! [`Tenant`], the owner of shared resources, and [`Ledger`], which counts what each owner uses.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use pyramid_protocol::SpiffeId;

/// The name of [`Tenant::local`]. It is neither a Kubernetes namespace nor an identity.
const LOCAL: &str = "(local)";

/// The clients that share a Writer as one party: the service accounts of a namespace, or one
/// identity of another kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tenant(Arc<str>);

impl Tenant {
    /// Returns the tenant with this namespace or identity as its name.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self(name.into())
    }

    /// Returns the owner of connections without TLS, and of names without a namespace.
    #[must_use]
    pub fn local() -> Self {
        Self::named(LOCAL)
    }

    /// Returns the tenant of a client, which has no identity without TLS.
    #[must_use]
    pub fn of_identity(identity: Option<&SpiffeId>) -> Self {
        let Some(identity) = identity else {
            return Self::local();
        };
        Self::named(
            identity
                .service_account_namespace()
                .unwrap_or(identity.as_str()),
        )
    }

    /// Returns the owner of the stream or subscription with this name.
    #[must_use]
    pub fn of_object(name: &str) -> Self {
        namespace(name).map_or_else(Self::local, Self::named)
    }

    /// Returns the tenant of the identities that an entry of a permission list covers.
    #[must_use]
    pub fn of_grantee(grantee: &str) -> Self {
        // A wildcard stands for any service account of one namespace.
        Self::of_producer(&grantee.replace('*', "x"))
    }

    /// Returns the owner of a producer that is stored under this identity.
    #[must_use]
    pub fn of_producer(identity: &str) -> Self {
        Self::of_identity(identity.parse::<SpiffeId>().ok().as_ref())
    }

    /// Returns whether this is [`Tenant::local`].
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.as_str() == LOCAL
    }

    /// Returns the namespace or the identity.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An amount for each key, and their total. A key without an amount takes no memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ledger<K = Tenant> {
    amounts: BTreeMap<K, usize>,
    total: usize,
}

impl<K> Default for Ledger<K> {
    fn default() -> Self {
        Self {
            amounts: BTreeMap::new(),
            total: 0,
        }
    }
}

impl<K: Clone + Ord> Ledger<K> {
    /// Returns the amount of a key.
    #[must_use]
    pub fn get(&self, key: &K) -> usize {
        self.amounts.get(key).copied().unwrap_or(0)
    }

    /// Returns the sum of all amounts.
    #[must_use]
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the keys that have an amount, in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&K, usize)> {
        self.amounts.iter().map(|(key, amount)| (key, *amount))
    }

    /// Adds to the amount of a key.
    pub fn add(&mut self, key: &K, amount: usize) {
        if amount > 0 {
            *self.amounts.entry(key.clone()).or_default() += amount;
            self.total += amount;
        }
    }

    /// Subtracts an amount that was added before.
    pub fn remove(&mut self, key: &K, amount: usize) {
        let Some(held) = self.amounts.get_mut(key) else {
            return;
        };
        *held -= amount;
        self.total -= amount;
        if *held == 0 {
            self.amounts.remove(key);
        }
    }
}

/// Returns the namespace of `namespace/name`. Outside Kubernetes a name may have none.
pub fn namespace(name: &str) -> Option<&str> {
    name.split_once('/').map(|(namespace, _)| namespace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_is_a_namespace_or_another_identity() {
        let identities = [
            "spiffe://td/ns/a/sa/x",
            "spiffe://td/ns/a/sa/y",
            "spiffe://td/vm",
            "local",
        ];
        let expected = ["a", "a", "spiffe://td/vm", LOCAL];
        assert_eq!(
            identities.map(Tenant::of_producer),
            expected.map(Tenant::named)
        );
        assert_eq!(
            ["a/s", "s"].map(Tenant::of_object),
            ["a", LOCAL].map(Tenant::named)
        );
        assert!(!Tenant::of_object("local/s").is_local());
        assert_eq!(
            Tenant::of_grantee("spiffe://td/ns/a/sa/*"),
            Tenant::named("a")
        );
    }

    #[test]
    fn released_key_leaves_no_state() {
        let mut ledger = Ledger::<char>::default();
        ledger.add(&'a', 3);
        ledger.add(&'b', 4);
        ledger.add(&'c', 0);
        ledger.remove(&'a', 1);
        assert_eq!((ledger.get(&'a'), ledger.total()), (2, 6));
        ledger.remove(&'a', 2);
        ledger.remove(&'b', 4);
        assert_eq!(ledger, Ledger::default());
    }
}
