//! [`Acknowledged`] holds the positions of at-least-once subscriptions.
//!
//! An entry belongs to the names of a subscription and a stream, and outlasts both. While the
//! subscription lists the stream, its own memory estimate includes the entry. Afterwards the entry is
//! unused, and is charged here until it expires.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pyramid_protocol::limits::{SHARDS_MAX, UNUSED_POSITIONS_RETENTION_MS};
use pyramid_protocol::pb::stored::v1::{AcknowledgedPositions, Subscription};
use pyramid_protocol::{Position, StreamName};

use super::size::acknowledged_bytes;
use super::subscriptions::Subscriptions;
use super::tenant::{Ledger, Tenant};

/// A shared map. The first change after a clone copies only pointers.
type ByName<T> = Arc<BTreeMap<Arc<str>, T>>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Acknowledged {
    /// The entries by subscription and stream. No inner map is empty.
    entries: ByName<ByName<Arc<AcknowledgedPositions>>>,
    /// The `unused_since_ms`, subscription and stream of each unused entry.
    unused: Arc<BTreeSet<(u64, String, String)>>,
    /// The estimated memory of the unused entries, by owner.
    tenants: Arc<Ledger>,
}

impl Acknowledged {
    pub(super) fn tenants(&self) -> &Ledger {
        &self.tenants
    }

    pub(super) fn get(&self, subscription: &str, stream: &str) -> Option<&AcknowledgedPositions> {
        self.entries.get(subscription)?.get(stream).map(Arc::as_ref)
    }

    /// Returns all entries, sorted by subscription and stream.
    pub(super) fn iter(&self) -> impl Iterator<Item = &AcknowledgedPositions> {
        let entries = self.entries.values().flat_map(|it| it.values());
        entries.map(Arc::as_ref)
    }

    /// Returns the memory of the entries of `name` that are unused under this declaration.
    pub(super) fn unused_bytes(&self, name: &str, declared: Option<&Subscription>) -> usize {
        let streams = self.entries.get(name).into_iter().flat_map(|it| it.keys());
        streams
            .filter(|stream| used_shards(declared, stream).is_none())
            .map(|stream| acknowledged_bytes(name, stream))
            .sum()
    }

    /// Adds an entry, or replaces the one with the same names.
    pub(super) fn insert(&mut self, entry: AcknowledgedPositions) {
        let entry = Arc::new(entry);
        let name = entry.subscription.as_str();
        let stream = entry.stream.as_str();
        let streams = Arc::make_mut(&mut self.entries)
            .entry(name.into())
            .or_default();
        let before = Arc::make_mut(streams).insert(stream.into(), Arc::clone(&entry));
        if let Some(since_ms) = before.and_then(|it| it.unused_since_ms) {
            self.release(since_ms, name, stream);
        }
        if let Some(since_ms) = entry.unused_since_ms {
            Arc::make_mut(&mut self.unused).insert((since_ms, name.into(), stream.into()));
            let bytes = acknowledged_bytes(name, stream);
            Arc::make_mut(&mut self.tenants).add(&Tenant::of_object(name), bytes);
        }
    }

    /// Stops tracking and charging an entry as unused.
    fn release(&mut self, since_ms: u64, name: &str, stream: &str) {
        Arc::make_mut(&mut self.unused).remove(&(since_ms, name.to_owned(), stream.to_owned()));
        let bytes = acknowledged_bytes(name, stream);
        Arc::make_mut(&mut self.tenants).remove(&Tenant::of_object(name), bytes);
    }

    /// Adapts the entries of `name` to its new declaration, which is `None` after a deletion.
    pub(super) fn declare(&mut self, name: &str, declared: Option<&Subscription>, running_ms: u64) {
        let Some(streams) = self.entries.get(name).cloned() else {
            return;
        };
        for before in streams.values().filter(|it| !is_adapted(it, declared)) {
            let shards = used_shards(declared, &before.stream);
            // Shards are never merged. The parent of shard `i` is `i` modulo the former number.
            let len = before.positions.len().max(shards.unwrap_or(0));
            self.insert(AcknowledgedPositions {
                positions: before.positions.iter().copied().cycle().take(len).collect(),
                unused_since_ms: shards.is_none().then_some(running_ms),
                ..AcknowledgedPositions::clone(before)
            });
        }
    }

    /// Removes the entries that have been unused for [`UNUSED_POSITIONS_RETENTION_MS`].
    pub(super) fn expire(&mut self, running_ms: u64) {
        let Some(due_ms) = running_ms.checked_sub(UNUSED_POSITIONS_RETENTION_MS) else {
            return;
        };
        while let Some((since_ms, name, stream)) =
            self.unused.first().filter(|it| it.0 <= due_ms).cloned()
        {
            self.release(since_ms, &name, &stream);
            let entries = Arc::make_mut(&mut self.entries);
            if let Some(streams) = entries.get_mut(name.as_str()) {
                Arc::make_mut(streams).remove(stream.as_str());
                if streams.is_empty() {
                    entries.remove(name.as_str());
                }
            }
        }
    }

    pub(super) fn from_image(
        image: Vec<AcknowledgedPositions>,
        subscriptions: &Subscriptions,
    ) -> Result<Self, &'static str> {
        if !image.is_sorted_by(|a, b| (&a.subscription, &a.stream) < (&b.subscription, &b.stream)) {
            return Err("acknowledged positions are not sorted");
        }
        let mut all = Self::default();
        for entry in image {
            let positions = &entry.positions;
            let is_valid = positions.len().is_power_of_two()
                && positions.len() <= SHARDS_MAX as usize
                && positions.iter().all(|it| Position::try_from(*it).is_ok())
                && entry.stream.parse::<StreamName>().is_ok()
                && is_adapted(
                    &entry,
                    subscriptions.get(&entry.subscription).map(Arc::as_ref),
                );
            if !is_valid {
                return Err(
                    "acknowledged positions are malformed, or contradict their subscription",
                );
            }
            all.insert(entry);
        }
        Ok(all)
    }
}

/// Returns the number of positions that a declaration needs for a stream, if it needs any.
fn used_shards(declared: Option<&Subscription>, stream: &str) -> Option<usize> {
    declared
        .filter(|it| it.at_least_once && it.stream_index(stream).is_some())
        .map(|it| it.shard_count().get() as usize)
}

fn is_adapted(entry: &AcknowledgedPositions, declared: Option<&Subscription>) -> bool {
    match used_shards(declared, &entry.stream) {
        Some(shards) => entry.unused_since_ms.is_none() && entry.positions.len() >= shards,
        None => entry.unused_since_ms.is_some(),
    }
}
