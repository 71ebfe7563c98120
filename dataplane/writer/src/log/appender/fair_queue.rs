//! [`FairQueue`] decides which waiting append goes into the log next.
//!
//! Tenants get equal shares of the bytes, and so do the streams of a tenant. The appends of one
//! tenant to one stream keep their order. The algorithm is self-clocked fair queueing (Golestani,
//! INFOCOM 1994), so a small append overtakes the large ones of others, and nothing starves.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

use pyramid_protocol::StreamId;

use crate::log::admission::Tenant;

pub(super) struct FairQueue<T> {
    /// One turn for each item. The tenant's own queue decides which item uses it.
    turns: Flows<Tenant, ()>,
    tenants: HashMap<Tenant, Flows<StreamId, T>>,
}

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        Self { turns: Flows::new(), tenants: HashMap::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tenants.is_empty()
    }

    /// Adds an item of `bytes`, which must not be zero.
    pub(super) fn push(&mut self, tenant: Tenant, stream: StreamId, bytes: usize, item: T) {
        self.turns.push(tenant.clone(), bytes, ());
        self.tenants.entry(tenant).or_insert_with(Flows::new).push(stream, bytes, item);
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let (tenant, ()) = self.turns.pop()?;
        let streams = self.tenants.get_mut(&tenant)?;
        let (_, item) = streams.pop()?;
        if streams.items.is_empty() {
            self.tenants.remove(&tenant);
        }
        Some(item)
    }
}

/// The items of several flows, in the order in which they would finish if all flows were served at
/// the same rate. Time is virtual, and counts bytes.
struct Flows<K, T> {
    /// The items by finish time and arrival.
    items: BTreeMap<(u64, u64), (K, T)>,
    /// The finish time of the newest item of each flow that has one.
    last_finish: HashMap<K, u64>,
    /// The finish time of the item that was served last.
    now: u64,
    arrivals: u64,
}

impl<K: Clone + Eq + Hash, T> Flows<K, T> {
    fn new() -> Self {
        Self { items: BTreeMap::new(), last_finish: HashMap::new(), now: 0, arrivals: 0 }
    }

    fn push(&mut self, flow: K, bytes: usize, item: T) {
        let finish = self.last_finish.entry(flow.clone()).or_insert(self.now);
        *finish += bytes as u64;
        self.arrivals += 1;
        self.items.insert((*finish, self.arrivals), (flow, item));
    }

    fn pop(&mut self) -> Option<(K, T)> {
        let ((finish, _), (flow, item)) = self.items.pop_first()?;
        self.now = finish;
        if self.last_finish.get(&flow) == Some(&finish) {
            self.last_finish.remove(&flow);
        }
        Some((flow, item))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &mut FairQueue<char>, tenant: &str, stream: u64, bytes: usize, items: &str) {
        for item in items.chars() {
            queue.push(tenant.into(), StreamId::new(stream).unwrap(), bytes, item);
        }
    }

    fn drain(mut queue: FairQueue<char>) -> String {
        let order = std::iter::from_fn(|| queue.pop()).collect();
        assert!(queue.is_empty() && queue.turns.last_finish.is_empty());
        order
    }

    #[test]
    fn tenants_share_bytes_and_keep_their_order() {
        let mut queue = FairQueue::new();
        push(&mut queue, "loud", 1, 30, "ABC");
        push(&mut queue, "quiet", 1, 10, "abcdef");
        assert_eq!(drain(queue), "abAcdeBfC");
    }

    #[test]
    fn more_streams_do_not_get_a_tenant_more() {
        let mut queue = FairQueue::new();
        push(&mut queue, "wide", 1, 10, "AB");
        push(&mut queue, "wide", 2, 10, "12");
        push(&mut queue, "narrow", 3, 10, "abcd");
        assert_eq!(drain(queue), "Aa1bBc2d");
    }

    #[test]
    fn endless_newcomers_do_not_starve_a_large_item() {
        let mut queue = FairQueue::new();
        push(&mut queue, "large", 1, 100, "A");
        let overtaken = (0..1_000).position(|number| {
            push(&mut queue, &number.to_string(), 2, 10, "a");
            queue.pop() == Some('A')
        });
        assert_eq!(overtaken, Some(9));
    }
}
