//! [`SharedTree`] is a sorted set whose clones share all nodes that do not change.
//!
//! It is a B-tree in which each subtree knows the lowest and the highest [end](Item::end) of its
//! items. A search for the ends above or below an offset therefore skips the other subtrees. A change
//! or such a search takes logarithmic time, even directly after a clone.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// The number of items or children in a node. Only the root may have fewer.
const WIDTH_MIN: usize = 8;
const WIDTH_MAX: usize = 32;

/// The range of ends that excludes no item.
pub(super) const ANY_END: Range<u64> = 0..u64::MAX;

/// An item of a [`SharedTree`].
pub(super) trait Item: Clone {
    type Key: Copy + Ord;

    /// Returns what the items are sorted by.
    fn key(&self) -> Self::Key;

    /// Returns the offset by which the item can be found.
    fn end(&self) -> u64;
}

#[derive(Clone)]
pub(super) struct SharedTree<T: Item> {
    node: Arc<Node<T>>,
    first_key: Option<T::Key>,
    len: usize,
    end_min: u64,
    end_max: u64,
}

#[derive(Clone)]
enum Node<T: Item> {
    Leaf(Vec<T>),
    Branch(Vec<SharedTree<T>>),
}

impl<T: Item> SharedTree<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the lowest end, or `u64::MAX` if the tree is empty.
    pub(super) fn end_min(&self) -> u64 {
        self.end_min
    }

    /// Returns the highest end, or 0 if the tree is empty.
    pub(super) fn end_max(&self) -> u64 {
        self.end_max
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.ending_in(ANY_END)
    }

    /// Returns the items with these ends, in order.
    pub(super) fn ending_in(&self, ends: Range<u64>) -> impl Iterator<Item = &T> {
        let Range { start, end } = ends;
        let mut stack = vec![self];
        let leaves = std::iter::from_fn(move || {
            loop {
                let tree = stack.pop()?;
                if tree.may_end_in(&(start..end)) {
                    match tree.node() {
                        Node::Leaf(items) => return Some(items),
                        Node::Branch(children) => stack.extend(children.iter().rev()),
                    }
                }
            }
        });
        leaves
            .flatten()
            .filter(move |it| (start..end).contains(&it.end()))
    }

    /// Returns the first item from the key `from` on that has one of these ends.
    pub(super) fn find(&self, from: T::Key, ends: &Range<u64>) -> Option<&T> {
        if !self.may_end_in(ends) {
            return None;
        }
        match self.node() {
            Node::Leaf(items) => items
                .iter()
                .skip(items.partition_point(|it| it.key() < from))
                .find(|it| ends.contains(&it.end())),
            Node::Branch(children) => children
                .iter()
                .skip(Self::child_index(children, from))
                .find_map(|child| child.find(from, ends)),
        }
    }

    pub(super) fn last(&self) -> Option<&T> {
        match self.node() {
            Node::Leaf(items) => items.last(),
            Node::Branch(children) => children.last()?.last(),
        }
    }

    /// Adds an item, or replaces the one with the same key.
    pub(super) fn insert(&mut self, item: T) {
        self.set(item.key(), Some(item));
        if let Some(right) = self.split() {
            *self = Self::of(Node::Branch(vec![self.clone(), right]));
        }
    }

    pub(super) fn remove(&mut self, key: T::Key) {
        self.set(key, None);
        if let Node::Branch(children) = self.node()
            && let [only] = children.as_slice()
        {
            *self = only.clone();
        }
    }

    fn of(node: Node<T>) -> Self {
        let mut tree = Self {
            node: Arc::new(node),
            first_key: None,
            len: 0,
            end_min: u64::MAX,
            end_max: 0,
        };
        tree.summarize();
        tree
    }

    fn node(&self) -> &Node<T> {
        #[cfg(test)]
        VISITS.set(VISITS.get() + 1);
        &self.node
    }

    /// Copies the node first if a clone shares it.
    fn node_mut(&mut self) -> &mut Node<T> {
        #[cfg(test)]
        VISITS.set(VISITS.get() + 1);
        Arc::make_mut(&mut self.node)
    }

    fn width(&self) -> usize {
        match &*self.node {
            Node::Leaf(items) => items.len(),
            Node::Branch(children) => children.len(),
        }
    }

    fn may_end_in(&self, ends: &Range<u64>) -> bool {
        ends.start <= self.end_max && self.end_min < ends.end
    }

    fn child_index(children: &[Self], key: T::Key) -> usize {
        children
            .partition_point(|it| it.first_key <= Some(key))
            .saturating_sub(1)
    }

    /// Replaces the item at `key`, and returns whether there was one. The caller must restore the
    /// width of this node.
    fn set(&mut self, key: T::Key, item: Option<T>) -> bool {
        let added_end = item.as_ref().map(T::end);
        let has_removed = match self.node_mut() {
            Node::Leaf(items) => {
                let found = items.binary_search_by_key(&key, T::key);
                let (Ok(at) | Err(at)) = found;
                if found.is_ok() {
                    items.remove(at);
                }
                // Spare capacity would exceed the estimated memory.
                match item {
                    Some(item) => {
                        items.reserve_exact(1);
                        items.insert(at, item);
                    }
                    None => items.shrink_to_fit(),
                }
                found.is_ok()
            }
            Node::Branch(children) => {
                let at = Self::child_index(children, key);
                let has_removed = children.get_mut(at).is_some_and(|it| it.set(key, item));
                Self::rebalance(children, at);
                has_removed
            }
        };
        if has_removed {
            self.summarize();
        } else if let Some(end) = added_end {
            self.first_key = Some(self.first_key.map_or(key, |first| first.min(key)));
            self.len += 1;
            self.end_min = self.end_min.min(end);
            self.end_max = self.end_max.max(end);
        }
        has_removed
    }

    /// Restores the width of one of at least two children.
    fn rebalance(children: &mut Vec<Self>, mut at: usize) {
        if children.get(at).is_some_and(|it| it.width() < WIDTH_MIN) {
            at = at.min(children.len() - 2);
            let right = children.remove(at + 1);
            if let Some(left) = children.get_mut(at) {
                left.append(&right);
            }
        }
        if let Some(right) = children.get_mut(at).and_then(Self::split) {
            children.insert(at + 1, right);
        }
    }

    fn append(&mut self, right: &Self) {
        match (self.node_mut(), right.node()) {
            (Node::Leaf(own), Node::Leaf(other)) => {
                own.reserve_exact(other.len());
                own.extend_from_slice(other);
            }
            (Node::Branch(own), Node::Branch(other)) => own.extend_from_slice(other),
            _ => unreachable!("siblings have the same height"),
        }
        self.summarize();
    }

    /// Removes and returns the second half of a node that is too wide.
    fn split(&mut self) -> Option<Self> {
        fn second_half<T>(all: &mut Vec<T>) -> Vec<T> {
            let second = all.split_off(all.len() / 2);
            all.shrink_to_fit();
            second
        }

        if self.width() <= WIDTH_MAX {
            return None;
        }
        let right = match self.node_mut() {
            Node::Leaf(items) => Node::Leaf(second_half(items)),
            Node::Branch(children) => Node::Branch(second_half(children)),
        };
        self.summarize();
        Some(Self::of(right))
    }

    fn summarize(&mut self) {
        let (first_key, len, end_min, end_max) = match self.node() {
            Node::Leaf(items) => (
                items.first().map(T::key),
                items.len(),
                items.iter().map(T::end).min(),
                items.iter().map(T::end).max(),
            ),
            Node::Branch(children) => (
                children.first().and_then(|it| it.first_key),
                children.iter().map(|it| it.len).sum(),
                children.iter().map(|it| it.end_min).min(),
                children.iter().map(|it| it.end_max).max(),
            ),
        };
        self.first_key = first_key;
        self.len = len;
        self.end_min = end_min.unwrap_or(u64::MAX);
        self.end_max = end_max.unwrap_or(0);
    }
}

impl<T: Item> Default for SharedTree<T> {
    fn default() -> Self {
        Self::of(Node::Leaf(Vec::new()))
    }
}

impl<T: Item> FromIterator<T> for SharedTree<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut tree = Self::default();
        items.into_iter().for_each(|it| tree.insert(it));
        tree
    }
}

/// Equality ignores the shape of the tree.
impl<T: Item + PartialEq> PartialEq for SharedTree<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Item + fmt::Debug> fmt::Debug for SharedTree<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
thread_local! {
    /// The number of nodes that this thread has visited.
    pub(super) static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    impl Item for (u64, u64) {
        type Key = u64;

        fn key(&self) -> u64 {
            self.0
        }

        fn end(&self) -> u64 {
            self.1
        }
    }

    fn assert_balanced(tree: &SharedTree<(u64, u64)>) {
        assert!(tree.width() <= WIDTH_MAX);
        if let Node::Branch(children) = tree.node() {
            assert!(children.iter().all(|it| it.width() >= WIDTH_MIN));
            children.iter().for_each(assert_balanced);
        }
    }

    #[test]
    fn tree_and_its_clones_equal_a_map_while_it_grows_and_shrinks() {
        const KEYS: u64 = 2_000;

        let mut tree = SharedTree::default();
        let mut map = BTreeMap::new();
        let mut clones = Vec::new();
        // The first round adds all keys, the second replaces them, and the third removes them.
        for step in 0..3 * KEYS {
            let key = step * 611 % KEYS;
            if step < 2 * KEYS {
                tree.insert((key, step));
                map.insert(key, step);
            } else {
                tree.remove(key);
                map.remove(&key);
            }
            if step % 100 == 99 {
                clones.push((tree.clone(), Vec::from_iter(map.clone())));
            }
        }
        for (tree, items) in clones {
            assert_balanced(&tree);
            assert!(tree.iter().eq(&items));
            assert_eq!((tree.len(), tree.last()), (items.len(), items.last()));
            for ends in [ANY_END, 0..50, 1_900..2_100, 3_990..u64::MAX] {
                let expected = || items.iter().filter(|it| ends.contains(&it.1));
                assert!(tree.ending_in(ends.clone()).eq(expected()));
                for from in [0, 777, KEYS - 1, KEYS] {
                    assert_eq!(tree.find(from, &ends), expected().find(|it| it.0 >= from));
                }
            }
        }
    }
}
