//! [`FairQueue`] decides which waiting append goes into the log next.
//!
//! Tenants get equal shares of the bytes, and so do the streams of a tenant. The appends of one
//! tenant to one stream keep their order. The algorithm is self-clocked fair queueing (Golestani,
//! INFOCOM 1994), so a small append overtakes the large ones of others, and nothing starves.

use std::collections::{BTreeMap, HashMap};

use pyramid_protocol::StreamId;
use pyramid_state::Tenant;

pub(super) struct FairQueue<T> {
    tenants: BTreeMap<Tenant, TenantQueue<T>>,
    /// The virtual time, which counts bytes: the latest finish time that was served.
    now: u64,
}

/// The items of one tenant, in the order in which they would finish if all of its streams were served
/// at the same rate. The streams have a virtual time of their own.
struct TenantQueue<T> {
    /// The virtual time at which the tenant's next item starts.
    start: u64,
    /// The items with their streams and bytes, by finish time and arrival.
    items: BTreeMap<(u64, u64), (StreamId, usize, T)>,
    /// The finish time of the newest item of each stream that has one.
    last_finish: HashMap<StreamId, u64>,
    /// The finish time of the item that was served last.
    served: u64,
    arrivals: u64,
}

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        Self {
            tenants: BTreeMap::new(),
            now: 0,
        }
    }

    /// Returns the tenants that have an item.
    pub(super) fn tenants(&self) -> impl Iterator<Item = &Tenant> {
        self.tenants.keys()
    }

    /// Adds an item of `bytes`, which must not be zero.
    pub(super) fn push(&mut self, tenant: Tenant, stream: StreamId, bytes: usize, item: T) {
        let queue = self.tenants.entry(tenant).or_insert_with(|| TenantQueue {
            start: self.now,
            items: BTreeMap::new(),
            last_finish: HashMap::new(),
            served: 0,
            arrivals: 0,
        });
        let finish = queue.last_finish.entry(stream).or_insert(queue.served);
        *finish += bytes as u64;
        queue.arrivals += 1;
        let place = (*finish, queue.arrivals);
        queue.items.insert(place, (stream, bytes, item));
    }

    /// Returns the next item of those tenants for whose next item's bytes `is_ready` holds. The
    /// others keep their places.
    pub(super) fn pop(&mut self, is_ready: impl Fn(&Tenant, usize) -> bool) -> Option<T> {
        let heads = self.tenants.iter().filter_map(|(tenant, queue)| {
            let (_, (_, bytes, _)) = queue.items.first_key_value()?;
            is_ready(tenant, *bytes).then_some((queue.start + *bytes as u64, tenant))
        });
        let (finish, tenant) = heads.min()?;
        let tenant = tenant.clone();
        let queue = self.tenants.get_mut(&tenant)?;
        let ((served, _), (stream, _, item)) = queue.items.pop_first()?;
        queue.served = served;
        if queue.last_finish.get(&stream) == Some(&served) {
            queue.last_finish.remove(&stream);
        }
        // A tenant that was not ready has saved up no more than this one item.
        self.now = self.now.max(finish);
        queue.start = self.now;
        if queue.items.is_empty() {
            self.tenants.remove(&tenant);
        }
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &mut FairQueue<char>, tenant: &str, stream: u64, bytes: usize, items: &str) {
        for item in items.chars() {
            queue.push(
                Tenant::named(tenant),
                StreamId::new(stream).unwrap(),
                bytes,
                item,
            );
        }
    }

    fn drain(mut queue: FairQueue<char>) -> String {
        let order = std::iter::from_fn(|| queue.pop(|_, _| true)).collect();
        assert!(queue.tenants.is_empty());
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
        push(&mut queue, "broad", 1, 10, "AB");
        push(&mut queue, "broad", 2, 10, "12");
        push(&mut queue, "narrow", 3, 10, "abcd");
        assert_eq!(drain(queue), "Aa1bBc2d");
    }

    #[test]
    fn tenant_that_is_not_ready_holds_up_no_other() {
        let mut queue = FairQueue::new();
        push(&mut queue, "held", 1, 10, "ABC");
        push(&mut queue, "ready", 2, 10, "abcde");
        let ready = std::iter::from_fn(|| queue.pop(|tenant, _| tenant.as_str() == "ready"));
        assert_eq!(ready.take(3).collect::<String>(), "abc");
        assert_eq!(drain(queue), "ABdCe");
    }

    #[test]
    fn endless_newcomers_do_not_starve_a_large_item() {
        let mut queue = FairQueue::new();
        push(&mut queue, "large", 1, 100, "A");
        let overtaken = (0..1_000).position(|number| {
            push(&mut queue, &format!("new {number}"), 2, 10, "a");
            queue.pop(|_, _| true) == Some('A')
        });
        assert_eq!(overtaken, Some(9));
    }
}
