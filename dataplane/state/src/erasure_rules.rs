//! [`ErasureRules`] select the erased records of one stream, by key and by offset.
//!
//! Each rule names its request by the [number](stored::ErasureReceipt::number) of the receipt. A rule
//! is never changed or merged, and is not added if an older one selects all of its records.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::iter::successors;
use std::ops::Range;

use bytes::{BufMut as _, Bytes};
use pyramid_protocol::erasure::{Candidate, KEY_DIGEST_LEN, KeyDigest, deletion_digest};
use pyramid_protocol::limits::ID_MAX;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::{Batch, batch};

use super::shared_tree::{ANY_END, Item, SharedTree};

/// Selects the records of a key below `end`. A key's rules with higher ends are from later requests.
#[derive(Clone, Copy, Debug, PartialEq)]
struct KeyRule {
    digest: KeyDigest,
    end: u64,
    request: u64,
}

impl Item for KeyRule {
    type Key = (KeyDigest, u64);

    fn key(&self) -> Self::Key {
        (self.digest, self.end)
    }

    fn end(&self) -> u64 {
        self.end
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct RangeRule {
    start: u64,
    end: u64,
    request: u64,
}

impl Item for RangeRule {
    type Key = (u64, u64);

    fn key(&self) -> Self::Key {
        (self.start, self.end)
    }

    fn end(&self) -> u64 {
        self.end
    }
}

/// A set of offsets. Its ranges may overlap, because merging them could visit all of them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct OffsetSet(SharedTree<RangeRule>);

impl OffsetSet {
    /// Returns the offset after the last one, or 0 if the set is empty.
    pub(super) fn end(&self) -> u64 {
        self.0.end_max()
    }

    /// Returns `offsets` from the first one that the set has, and at most up to the set's end.
    pub(super) fn span_within(&self, offsets: &Range<u64>) -> Option<Range<u64>> {
        let first = self.0.find((0, 0), &above(offsets.start))?;
        let span = first.start.max(offsets.start)..self.end().min(offsets.end);
        (!span.is_empty()).then_some(span)
    }

    /// Adds a range unless an existing one covers it. Returns whether it was added.
    pub(super) fn add(&mut self, Range { start, end }: Range<u64>, request: u64) -> bool {
        let is_new = !self.covers(&(start..end));
        if is_new {
            self.0.insert(RangeRule {
                start,
                end,
                request,
            });
        }
        is_new
    }

    fn covers(&self, offsets: &Range<u64>) -> bool {
        let first = self.0.find((0, 0), &(offsets.end..u64::MAX));
        offsets.is_empty() || first.is_some_and(|it| it.start <= offsets.start)
    }

    pub(super) fn to_image(&self) -> Bytes {
        let mut rows = Vec::with_capacity(self.0.len() * 3 * size_of::<u64>());
        for it in self.0.iter() {
            rows.put_u64_le(it.start);
            rows.put_u64_le(it.end);
            rows.put_u64_le(it.request);
        }
        rows.into()
    }

    /// Leaves out what is malformed.
    pub(super) fn from_image(mut rows: &[u8]) -> Self {
        let rules = std::iter::from_fn(|| {
            Some(RangeRule {
                start: u64::from_le_bytes(take_bytes(&mut rows)?),
                end: u64::from_le_bytes(take_bytes(&mut rows)?),
                request: u64::from_le_bytes(take_bytes(&mut rows)?),
            })
        });
        Self(rules.filter(|it| it.start < it.end).collect())
    }
}

fn next_digest(digest: KeyDigest) -> KeyDigest {
    u128::from_be_bytes(digest).wrapping_add(1).to_be_bytes()
}

fn digests_from(digest: KeyDigest) -> impl Iterator<Item = KeyDigest> {
    successors(Some(digest), |it| Some(next_digest(*it)))
}

/// The union of some erasures of one stream. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ErasureRules {
    keys: SharedTree<KeyRule>,
    ranges: OffsetSet,
}

impl ErasureRules {
    /// Returns the rules of one command, or `None` if a digest or a range is invalid.
    #[must_use]
    pub fn of(command: &stored::Erase) -> Option<Self> {
        let end = command.next_offset;
        let mut rules = Self::default();
        for digest in &command.key_digests {
            rules.add_key(KeyDigest::try_from(&digest[..]).ok()?, end, 0);
        }
        for it in &command.ranges {
            if it.base_offset >= it.next_offset || it.next_offset > end {
                return None;
            }
            rules.ranges.add(it.base_offset..it.next_offset, 0);
        }
        Some(rules)
    }

    /// Adds the rules of `other`, which must be from the same history, without naming a request.
    pub fn add(&mut self, other: &Self) {
        self.add_request(other, 0, &mut OffsetSet::default());
    }

    /// Selects, at any offset, the keys that `other` has erased up to at least `end_min`. `other` may
    /// be from another history.
    pub fn add_keys_of(&mut self, other: &Self, end_min: u64) {
        for it in other.keys.iter().filter(|it| it.end >= end_min) {
            self.add_key(it.digest, ID_MAX, 0);
        }
    }

    /// Returns whether any rule names a key.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        self.keys.len() > 0
    }

    /// Returns whether a record at these offsets may be selected.
    #[must_use]
    pub fn may_select(&self, offsets: &Range<u64>) -> bool {
        offsets.start < self.keys.end_max() || self.ranges.span_within(offsets).is_some()
    }

    /// Returns whether a rule names the key with this digest.
    #[must_use]
    pub fn has_key(&self, digest: &KeyDigest) -> bool {
        self.key_rule(*digest, 0).is_some()
    }

    /// Returns the digest under which a request that ends at `end` adds a rule for a key, and the digest
    /// that the previous request with that end has used.
    ///
    /// A key gets no second rule with the same end, but an outbox must learn that the key was named again.
    /// A repetition therefore uses the next free digest after the key's own, which selects no record.
    #[must_use]
    pub fn next_and_last_digest(&self, digest: KeyDigest, end: u64) -> (KeyDigest, KeyDigest) {
        let used = digests_from(digest).take_while(|it| self.key_rule(*it, end).is_some());
        let last = used.last();
        (last.map_or(digest, next_digest), last.unwrap_or(digest))
    }

    /// Returns whether a request with a number above `request` has named the key with this digest.
    #[must_use]
    pub fn has_key_after(&self, digest: KeyDigest, request: u64) -> bool {
        let rules_of = |digest| {
            successors(self.key_rule(digest, 0), move |it| {
                self.key_rule(digest, it.end.checked_add(1)?)
            })
        };
        let used = digests_from(digest).take_while(|it| self.has_key(it));
        used.flat_map(rules_of).any(|it| it.request > request)
    }

    /// Returns whether a request with a number above `request` has added a range. This visits all ranges.
    #[must_use]
    pub fn has_range_after(&self, request: u64) -> bool {
        self.ranges.0.iter().any(|it| it.request > request)
    }

    /// Returns the batch with placeholders for the selected records, or `None` if it has no such
    /// record. `digest` hashes a key for this stream.
    ///
    /// # Errors
    ///
    /// Fails if the batch is damaged.
    pub fn erase(
        &self,
        batch: &Batch,
        mut digest: impl FnMut(&[u8]) -> KeyDigest,
    ) -> Result<Option<Batch>, batch::Error> {
        if !self.may_select(&(batch.base_offset.get()..batch.next_offset().get())) {
            return Ok(None);
        }
        batch.erase(|record| {
            let at = record.offset.get();
            self.ranges.covers(&(at..at + 1)) || self.request_by_key(record, &mut digest).is_some()
        })
    }

    /// Starts a search of the records at `offsets` for those that the stream's first `request_count`
    /// requests select.
    #[must_use]
    pub fn search(&self, offsets: &Range<u64>, request_count: u64) -> ErasureSearch {
        let later = self.ranges.0.ending_in(above(offsets.start));
        let mut ahead: Vec<_> = later
            .take_while(|it| it.start < offsets.end)
            .copied()
            .collect();
        ahead.reverse();
        ErasureSearch {
            rules: self.clone(),
            request_count,
            ahead,
            reached: BinaryHeap::new(),
            counts: BTreeMap::new(),
        }
    }

    /// Adds `rules` for the newest request, and the offsets that must be searched for them to `waiting`.
    pub(super) fn add_request(&mut self, rules: &Self, request: u64, waiting: &mut OffsetSet) {
        for it in rules.keys.iter() {
            self.add_key(it.digest, it.end, request);
        }
        waiting.add(0..rules.keys.end_max(), 0);
        for it in rules.ranges.0.iter() {
            if self.ranges.add(it.start..it.end, request) {
                waiting.add(it.start..it.end, 0);
            }
        }
    }

    /// Returns a part of `offsets` outside of which no record is selected.
    pub(super) fn span_within(&self, offsets: &Range<u64>) -> Option<Range<u64>> {
        if offsets.start < self.keys.end_max() {
            Some(offsets.start..offsets.end.min(self.keys.end_max().max(self.ranges.end())))
        } else {
            self.ranges.span_within(offsets)
        }
    }

    /// Returns the rules that reach beyond `offsets.start`, for the records below `offsets.end`,
    /// without those that `known` covers.
    pub(super) fn missing_from(&self, known: &Self, offsets: &Range<u64>) -> Self {
        let mut missing = Self::default();
        for it in self.keys.iter() {
            let end = it.end.min(offsets.end);
            if end > offsets.start && known.key_rule(it.digest, end).is_none() {
                missing.add_key(it.digest, end, 0);
            }
        }
        for it in self.ranges.0.iter() {
            let range = it.start..it.end.min(offsets.end);
            if range.end > offsets.start && !known.ranges.covers(&range) {
                missing.ranges.add(range, 0);
            }
        }
        missing
    }

    /// Removes up to `count_max` rules whose ends are below `limit`. Returns the highest of those ends.
    pub(super) fn remove_ending_below(&mut self, limit: u64, count_max: usize) -> u64 {
        let keys = self.keys.ending_in(0..limit).take(count_max);
        let keys: Vec<_> = keys.map(Item::key).collect();
        let ranges = self.ranges.0.ending_in(0..limit);
        let ranges: Vec<_> = ranges.take(count_max - keys.len()).map(Item::key).collect();
        keys.iter().for_each(|key| self.keys.remove(*key));
        ranges.iter().for_each(|key| self.ranges.0.remove(*key));
        let ends = keys.iter().map(|it| it.1);
        ends.chain(ranges.iter().map(|it| it.1)).max().unwrap_or(0)
    }

    /// Returns the lowest end of a rule, or `u64::MAX` if there is none.
    pub(super) fn end_min(&self) -> u64 {
        self.keys.end_min().min(self.ranges.0.end_min())
    }

    /// Returns the number of keys and ranges.
    pub(super) fn count(&self) -> usize {
        self.keys.len() + self.ranges.0.len()
    }

    /// Returns the rows of the keys and of the ranges.
    pub(super) fn to_image(&self) -> (Bytes, Bytes) {
        let row_len = KEY_DIGEST_LEN + 2 * size_of::<u64>();
        let mut rows = Vec::with_capacity(self.keys.len() * row_len);
        for it in self.keys.iter() {
            rows.put_slice(&it.digest);
            rows.put_u64_le(it.end);
            rows.put_u64_le(it.request);
        }
        (rows.into(), self.ranges.to_image())
    }

    /// Leaves out what is malformed.
    pub(super) fn from_image(mut keys: &[u8], ranges: &[u8]) -> Self {
        let rules = std::iter::from_fn(|| {
            Some(KeyRule {
                digest: take_bytes(&mut keys)?,
                end: u64::from_le_bytes(take_bytes(&mut keys)?),
                request: u64::from_le_bytes(take_bytes(&mut keys)?),
            })
        });
        Self {
            keys: rules.collect(),
            ranges: OffsetSet::from_image(ranges),
        }
    }

    /// Returns the oldest rule that selects all records of a key below `end`.
    fn key_rule(&self, digest: KeyDigest, end: u64) -> Option<&KeyRule> {
        let rule = self.keys.find((digest, end), &ANY_END);
        rule.filter(|it| it.digest == digest)
    }

    /// Returns the oldest request that selects a record by its key.
    fn request_by_key(
        &self,
        record: Candidate<'_>,
        digest: impl FnOnce(&[u8]) -> KeyDigest,
    ) -> Option<u64> {
        let offset = record.offset.get();
        if offset >= self.keys.end_max() || record.key.is_empty() {
            return None;
        }
        let mut digest = digest(record.key);
        if record.is_deletion_event() {
            digest = deletion_digest(digest);
        }
        self.key_rule(digest, offset + 1).map(|it| it.request)
    }

    fn add_key(&mut self, digest: KeyDigest, end: u64, request: u64) {
        // A rule that ends at 0 selects nothing here, but a salvage of abandoned records needs it.
        if self.key_rule(digest, end).is_none() {
            self.keys.insert(KeyRule {
                digest,
                end,
                request,
            });
        }
    }
}

/// Erases the records of one chunk, and counts each for the oldest request that selects it.
pub struct ErasureSearch {
    rules: ErasureRules,
    request_count: u64,
    /// The ranges that start after the last record, the nearest one last.
    ahead: Vec<RangeRule>,
    /// The request and the end of the other ranges, the oldest one first.
    reached: BinaryHeap<Reverse<(u64, u64)>>,
    counts: BTreeMap<u64, u64>,
}

impl ErasureSearch {
    /// Works like [`ErasureRules::erase`]. The batches must be passed in offset order.
    ///
    /// # Errors
    ///
    /// Fails if the batch is damaged.
    pub fn erase(
        &mut self,
        batch: &Batch,
        mut digest: impl FnMut(&[u8]) -> KeyDigest,
    ) -> Result<Option<Batch>, batch::Error> {
        let offsets = batch.base_offset.get()..batch.next_offset().get();
        if !self.rules.may_select(&offsets) {
            return Ok(None);
        }
        batch.erase(|record| {
            let by_key = self.rules.request_by_key(record, &mut digest);
            let requests = by_key
                .into_iter()
                .chain(self.request_by_range(record.offset.get()));
            let oldest = requests.min().filter(|it| *it <= self.request_count);
            if let Some(request) = oldest {
                *self.counts.entry(request).or_default() += 1;
            }
            oldest.is_some()
        })
    }

    /// Returns the number of erased records by the number of their request.
    #[must_use]
    pub fn into_counts(self) -> BTreeMap<u64, u64> {
        self.counts
    }

    fn request_by_range(&mut self, offset: u64) -> Option<u64> {
        while let Some(range) = self.ahead.pop_if(|it| it.start <= offset) {
            self.reached.push(Reverse((range.request, range.end)));
        }
        loop {
            let Reverse((request, end)) = *self.reached.peek()?;
            if offset < end {
                return Some(request);
            }
            self.reached.pop();
        }
    }
}

/// Returns the ends of the rules that reach beyond `offset`.
fn above(offset: u64) -> Range<u64> {
    offset.saturating_add(1)..u64::MAX
}

fn take_bytes<const LEN: usize>(rows: &mut &[u8]) -> Option<[u8; LEN]> {
    let (first, rest) = rows.split_first_chunk::<LEN>()?;
    *rows = rest;
    Some(*first)
}
