//! [`ErasureRules`] select the erased records of one stream, by key and by offset.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use pyramid_protocol::erasure::{KEY_DIGEST_LEN, KeyDigest};
use pyramid_protocol::pb::stored::v1::{self as stored, OffsetRange};
use pyramid_protocol::{Batch, Offset, batch};

/// This many leading bits of a digest divide the keys into parts. The first change after a clone
/// copies only one part.
const PART_BITS: u32 = 6;
/// The length of a key's row in an image: its digest and an offset.
const ROW_LEN: usize = KEY_DIGEST_LEN + size_of::<u64>();

/// A set of offsets, as sorted ranges that do not touch. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OffsetSet(Arc<Vec<Range<u64>>>);

impl OffsetSet {
    /// Returns the ranges in order.
    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().cloned()
    }

    /// Returns the number of offsets.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.ranges().map(|it| it.end - it.start).sum()
    }

    /// Returns the offset after the last one, or 0 if the set is empty.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.0.last().map_or(0, |last| last.end)
    }

    /// Returns whether the set has any of these offsets.
    #[must_use]
    pub fn overlaps(&self, offsets: &Range<u64>) -> bool {
        self.within(offsets.clone()).next().is_some()
    }

    pub(super) fn within(&self, offsets: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let (_, later) = self
            .0
            .split_at(self.0.partition_point(|it| it.end <= offsets.start));
        later
            .iter()
            .map(move |it| it.start.max(offsets.start)..it.end.min(offsets.end))
            .take_while(|it| it.start < it.end)
    }

    pub(super) fn add(&mut self, other: &Self) {
        if !other.0.is_empty() {
            *self = self.ranges().chain(other.ranges()).collect();
        }
    }

    pub(super) fn remove_below(&mut self, offset: u64) {
        *self = self.within(offset..u64::MAX).collect();
    }

    pub(super) fn to_image(&self) -> Vec<OffsetRange> {
        let convert = |it: Range<u64>| OffsetRange {
            base_offset: it.start,
            next_offset: it.end,
        };
        self.ranges().map(convert).collect()
    }

    pub(super) fn from_image(ranges: &[OffsetRange]) -> Self {
        ranges
            .iter()
            .map(|it| it.base_offset..it.next_offset)
            .collect()
    }
}

impl FromIterator<Range<u64>> for OffsetSet {
    fn from_iter<T: IntoIterator<Item = Range<u64>>>(ranges: T) -> Self {
        let mut ranges: Vec<_> = ranges.into_iter().filter(|it| it.start < it.end).collect();
        // The stable sort merges two sorted lists in linear time.
        ranges.sort_by_key(|it| it.start);
        ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        ranges.shrink_to_fit();
        Self(Arc::new(ranges))
    }
}

/// The digest of a key, and the offset below which its records are erased.
type KeyRule = (KeyDigest, u64);

/// The union of some erasures of one stream. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErasureRules {
    /// Each part is sorted, and none is empty.
    keys: BTreeMap<u8, Arc<Vec<KeyRule>>>,
    /// The highest offset in `keys`.
    keys_end: u64,
    ranges: OffsetSet,
}

impl ErasureRules {
    /// Returns the rules of one command, or `None` if a digest or a range is invalid.
    #[must_use]
    pub fn of(command: &stored::Erase) -> Option<Self> {
        let end = command.next_offset;
        let mut rules = Self::with_ranges(OffsetSet::from_image(&command.ranges));
        for digest in &command.key_digests {
            rules.add_key((KeyDigest::try_from(&digest[..]).ok()?, end));
        }
        let is_valid = |it: &OffsetRange| it.base_offset < it.next_offset && it.next_offset <= end;
        command.ranges.iter().all(is_valid).then_some(rules)
    }

    /// Adds the rules of `other`, which must be from the same history.
    pub fn add(&mut self, other: &Self) {
        other.key_rules().for_each(|rule| self.add_key(rule));
        self.ranges.add(&other.ranges);
    }

    /// Returns whether a record at these offsets may be selected.
    #[must_use]
    pub fn may_select(&self, offsets: &Range<u64>) -> bool {
        offsets.start < self.keys_end || self.ranges.overlaps(offsets)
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
        batch.erase(|offset, key| {
            let at = offset.get();
            self.ranges.overlaps(&(at..at + 1))
                || (at < self.keys_end && !key.is_empty() && at < self.end_of(&digest(key)))
        })
    }

    /// Returns the part of `offsets` in which records may be selected.
    pub(super) fn offsets_within(&self, offsets: &Range<u64>) -> OffsetSet {
        let by_key = offsets.start..offsets.end.min(self.keys_end);
        self.ranges
            .within(offsets.clone())
            .chain(std::iter::once(by_key))
            .collect()
    }

    /// Returns the rules for the records below `end`, without those that `known` has too.
    pub(super) fn missing_from(&self, known: &Self, end: Offset) -> Self {
        let is_new = |it: &Range<u64>| known.ranges.within(it.clone()).next().as_ref() != Some(it);
        let mut missing =
            Self::with_ranges(self.ranges.within(0..end.get()).filter(is_new).collect());
        self.key_rules()
            .map(|(digest, own)| (digest, own.min(end.get())))
            .filter(|(digest, end)| known.end_of(digest) < *end)
            .for_each(|rule| missing.add_key(rule));
        missing
    }

    /// Forgets the rules that select nothing from `offset` on.
    pub(super) fn remove_below(&mut self, offset: u64) {
        self.ranges.remove_below(offset);
        self.keys.retain(|_, part| {
            if part.iter().any(|(_, end)| *end <= offset) {
                let kept = part.iter().copied().filter(|(_, end)| *end > offset);
                *part = Arc::new(kept.collect());
            }
            !part.is_empty()
        });
        if self.keys.is_empty() {
            self.keys_end = 0;
        }
    }

    /// Returns the number of keys and ranges.
    pub(super) fn count(&self) -> usize {
        self.keys.values().map(|part| part.len()).sum::<usize>() + self.ranges.0.len()
    }

    pub(super) fn to_image(&self) -> stored::ErasureRules {
        let rows = self
            .key_rules()
            .flat_map(|(digest, end)| digest.into_iter().chain(end.to_le_bytes()));
        stored::ErasureRules {
            keys: rows.collect(),
            ranges: self.ranges.to_image(),
        }
    }

    pub(super) fn from_image(image: &stored::ErasureRules) -> Option<Self> {
        let mut rules = Self::with_ranges(OffsetSet::from_image(&image.ranges));
        for row in image.keys.chunks(ROW_LEN) {
            let (digest, end) = row.split_first_chunk::<KEY_DIGEST_LEN>()?;
            rules.add_key((*digest, u64::from_le_bytes(end.try_into().ok()?)));
        }
        Some(rules)
    }

    fn with_ranges(ranges: OffsetSet) -> Self {
        Self {
            ranges,
            ..Self::default()
        }
    }

    fn key_rules(&self) -> impl Iterator<Item = KeyRule> {
        self.keys.values().flat_map(|part| part.iter().copied())
    }

    /// Returns the offset below which the records of a key are erased.
    pub(super) fn end_of(&self, digest: &KeyDigest) -> u64 {
        let rule = self
            .keys
            .get(&part_of(digest))
            .and_then(|part| part.get(part.binary_search_by_key(digest, |it| it.0).ok()?));
        rule.map_or(0, |(_, end)| *end)
    }

    fn add_key(&mut self, (digest, end): KeyRule) {
        self.keys_end = self.keys_end.max(end);
        let part = Arc::make_mut(self.keys.entry(part_of(&digest)).or_default());
        let at = part.partition_point(|it| it.0 < digest);
        match part.get_mut(at).filter(|it| it.0 == digest) {
            Some((_, known)) => *known = end.max(*known),
            None => part.insert(at, (digest, end)),
        }
    }
}

/// The parts are in the order of their digests.
fn part_of(digest: &KeyDigest) -> u8 {
    digest[0] >> (u8::BITS - PART_BITS)
}
