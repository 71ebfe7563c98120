//! [`AddressQueue`]: a bounded queue in which one client cannot delay the others.

use std::collections::VecDeque;
use std::net::IpAddr;

/// Serves IP addresses in turn, and the newest item of each first, so that a client does not wait
/// for a flood even if it shares that address.
pub(super) struct AddressQueue<T> {
    /// The addresses in the order of their turns. Each has at least one item, oldest first.
    turns: VecDeque<(IpAddr, VecDeque<T>)>,
    len: usize,
    len_max: usize,
}

impl<T> AddressQueue<T> {
    pub(super) fn new(len_max: usize) -> Self {
        Self {
            turns: VecDeque::new(),
            len: 0,
            len_max: len_max.max(1),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds an item. If the queue is full, it returns the oldest item of the address with the most.
    pub(super) fn push(&mut self, address: IpAddr, item: T) -> Option<T> {
        match self.turns.iter_mut().find(|(known, _)| *known == address) {
            Some((_, items)) => items.push_back(item),
            None => self.turns.push_back((address, VecDeque::from([item]))),
        }
        if self.len < self.len_max {
            self.len += 1;
            return None;
        }
        let (_, longest) = self.turns.iter_mut().max_by_key(|(_, items)| items.len())?;
        let displaced = longest.pop_front();
        self.turns.retain(|(_, items)| !items.is_empty());
        displaced
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let (address, mut items) = self.turns.pop_front()?;
        let item = items.pop_back();
        self.len -= 1;
        if !items.is_empty() {
            self.turns.push_back((address, items));
        }
        item
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues items whose tens are their address. Returns the displaced and the served ones.
    fn run(items: &[u8]) -> (Vec<u8>, Vec<u8>) {
        let mut queue = AddressQueue::new(4);
        let push = |item: &u8| queue.push([10, 0, 0, item / 10].into(), *item);
        let displaced = items.iter().filter_map(push).collect();
        let served = std::iter::from_fn(|| queue.pop()).collect();
        assert!(queue.is_empty());
        (displaced, served)
    }

    #[test]
    fn flood_neither_delays_nor_displaces_another_address() {
        assert_eq!(run(&[10, 11, 12, 20]), (vec![], vec![12, 20, 11, 10]));
        assert_eq!(
            run(&[10, 11, 12, 13, 20, 14]),
            (vec![10, 11], vec![14, 20, 13, 12])
        );
    }

    #[test]
    fn equal_addresses_keep_their_turns() {
        assert_eq!(run(&[10, 20, 30, 40, 50]), (vec![50], vec![10, 20, 30, 40]));
    }
}
