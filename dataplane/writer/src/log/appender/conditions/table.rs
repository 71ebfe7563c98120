//! [`KeyTable`] bounds the last change of every key of one stream, in a fixed amount of memory.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::ops::Range;

use pyramid_protocol::Offset;

/// The number of most recently written keys that a table knows exactly.
pub(super) const RECENT_KEYS_MAX: usize = 4096;

/// The number of keys of refused appends that a table watches.
pub(super) const WATCHED_KEYS_MAX: usize = 1024;

/// A table that must shrink drops one in this many of its recent or watched keys at once.
const SHRINK_DIVISOR: usize = 8;

/// Hashes a key. A collision only causes a needless refusal, so the hash needs no secret.
pub(super) fn hash_key(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

/// No record with the key lies at or after `offset`, among the appends that were examined.
#[derive(Clone, Copy)]
struct LastChange {
    offset: Offset,
    /// Whether the record before `offset` has the key.
    is_exact: bool,
}

/// Key hashes with their last changes, in the order of their insertion.
#[derive(Default)]
struct KeyQueue {
    by_key: BTreeMap<u64, (u64, LastChange)>,
    by_arrival: BTreeMap<u64, u64>,
    arrivals: u64,
}

impl KeyQueue {
    fn get(&self, key: u64) -> Option<LastChange> {
        self.by_key.get(&key).map(|(_, change)| *change)
    }

    /// Inserts a key as the newest one, even if it is present.
    fn push(&mut self, key: u64, change: LastChange) {
        self.arrivals += 1;
        if let Some((arrival, _)) = self.by_key.insert(key, (self.arrivals, change)) {
            self.by_arrival.remove(&arrival);
        }
        self.by_arrival.insert(self.arrivals, key);
    }

    /// Drops the oldest keys until `len` are left. Returns the offset of the last dropped one.
    fn truncate(&mut self, len: usize) -> Option<Offset> {
        let mut dropped = None;
        while self.by_key.len() > len
            && let Some((_, key)) = self.by_arrival.pop_first()
        {
            dropped = self.by_key.remove(&key).map(|(_, change)| change.offset);
        }
        dropped
    }
}

/// The recent changes of one stream. Appends are identified by their numbers, and keys by hashes.
pub(super) struct KeyTable {
    recent: KeyQueue,
    /// A key that is neither recent nor watched may have changed up to this offset.
    floor: Offset,
    /// The keys of refused appends. The floor does not apply to them, so a client that is far behind
    /// passes once it has caught up with its refusal. Their changes also enter `recent`, so dropping
    /// one loses nothing.
    watched: KeyQueue,
    /// The keys in flight, by append and by the index of their record.
    in_flight: BTreeMap<(u64, u64), u64>,
    /// The newest append in flight with each key.
    newest_by_key: BTreeMap<u64, u64>,
    /// The keys of the appends up to this one are unknown.
    newest_unexamined: u64,
    /// Any key may have changed up to this offset, because an append was not examined.
    unexamined_end: Offset,
}

impl KeyTable {
    /// Creates a table for a stream that ends at `floor`, after the append `proposed`.
    pub(super) fn new(floor: Offset, proposed: u64) -> Self {
        Self {
            recent: KeyQueue::default(),
            floor,
            watched: KeyQueue::default(),
            in_flight: BTreeMap::new(),
            newest_by_key: BTreeMap::new(),
            newest_unexamined: proposed,
            unexamined_end: Offset::START,
        }
    }

    pub(super) fn key_count(&self) -> usize {
        self.recent.by_key.len() + self.watched.by_key.len() + self.in_flight.len()
    }

    /// Returns an offset from which no complete append has the key.
    pub(super) fn unchanged_from(&self, key: u64) -> Offset {
        self.last_change(key).offset.max(self.unexamined_end)
    }

    /// Returns whether a record with the key is known to lie at or after `since`.
    pub(super) fn has_changed(&self, key: u64, since: Offset) -> bool {
        let change = self.last_change(key);
        change.is_exact && change.offset > since
    }

    fn last_change(&self, key: u64) -> LastChange {
        let floor = LastChange {
            offset: self.floor,
            is_exact: false,
        };
        self.watched
            .get(key)
            .or_else(|| self.recent.get(key))
            .unwrap_or(floor)
    }

    /// Returns the newest append that may be in flight with one of the keys.
    pub(super) fn newest_in_flight(&self, keys: &[u64]) -> u64 {
        let examined = keys
            .iter()
            .filter_map(|key| self.newest_by_key.get(key).copied());
        examined.fold(self.newest_unexamined, u64::max)
    }

    /// Starts or continues to watch the key of a refused append.
    pub(super) fn watch(&mut self, key: u64) {
        let change = self.last_change(key);
        self.watched.push(key, change);
        self.watched.truncate(WATCHED_KEYS_MAX);
    }

    /// Records the key of each record of an append. No condition can have the empty key.
    pub(super) fn propose<'a>(&mut self, number: u64, keys: impl Iterator<Item = &'a [u8]>) {
        for (index, key) in (0_u64..).zip(keys).filter(|(_, key)| !key.is_empty()) {
            let key = hash_key(key);
            self.in_flight.insert((number, index), key);
            self.newest_by_key.insert(key, number);
        }
    }

    /// Records the outcome of the stream's oldest append in flight.
    pub(super) fn complete(&mut self, number: u64, written: Option<Range<Offset>>) {
        let written = written.filter(|offsets| !offsets.is_empty());
        if let Some(offsets) = &written
            && number <= self.newest_unexamined
        {
            self.unexamined_end = offsets.end;
        }
        while let Some(entry) = self
            .in_flight
            .first_entry()
            .filter(|it| it.key().0 == number)
        {
            let ((_, index), key) = entry.remove_entry();
            if self.newest_by_key.get(&key) == Some(&number) {
                self.newest_by_key.remove(&key);
            }
            let Some(offsets) = &written else { continue };
            let offset = Offset::new(offsets.start.get() + index + 1);
            let change = LastChange {
                offset,
                is_exact: true,
            };
            self.recent.push(key, change);
            if let Some((_, watched)) = self.watched.by_key.get_mut(&key) {
                *watched = change;
            }
        }
        self.truncate_recent(RECENT_KEYS_MAX);
    }

    /// Drops at least one key, from the largest of the three sets. `proposed` is the newest append.
    pub(super) fn shrink(&mut self, proposed: u64) {
        let recent = self.recent.by_key.len();
        let watched = self.watched.by_key.len();
        if self.in_flight.len() > recent.max(watched) {
            self.in_flight.clear();
            self.newest_by_key.clear();
            self.newest_unexamined = proposed;
        } else if watched > recent {
            self.watched
                .truncate(watched - watched.div_ceil(SHRINK_DIVISOR));
        } else {
            self.truncate_recent(recent - recent.div_ceil(SHRINK_DIVISOR));
        }
    }

    fn truncate_recent(&mut self, len: usize) {
        if let Some(dropped) = self.recent.truncate(len) {
            self.floor = self.floor.max(dropped);
        }
    }
}
