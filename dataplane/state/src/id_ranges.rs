//! [`IdRanges`] is a set of stream ids that stores consecutive ones as a range.
//!
//! A leader hands out consecutive ids, so only an existing stream or another leader separates two
//! ranges of deleted ones. Their number does not grow with the number of deletions.

use std::collections::BTreeMap;

use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::IdRange;

/// The last id of each range, by its first id. No two ranges overlap or touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct IdRanges(BTreeMap<u64, u64>);

impl IdRanges {
    /// Returns `None` unless the ranges have valid ids, are sorted, and neither overlap nor touch.
    pub(super) fn from_image(ranges: &[IdRange]) -> Option<Self> {
        let is_id = |id| StreamId::new(id).is_some();
        let is_valid = ranges.iter().all(|it| is_id(it.first) && is_id(it.last))
            && ranges.iter().all(|it| it.first <= it.last)
            && ranges.is_sorted_by(|a, b| a.last + 1 < b.first);
        is_valid.then(|| Self(ranges.iter().map(|it| (it.first, it.last)).collect()))
    }

    pub(super) fn to_image(&self) -> Vec<IdRange> {
        self.0
            .iter()
            .map(|(&first, &last)| IdRange { first, last })
            .collect()
    }

    pub(super) fn range_count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn contains(&self, id: StreamId) -> bool {
        self.start_of(id.get()).is_some()
    }

    /// Adds an id that is not in the set.
    pub(super) fn insert(&mut self, id: StreamId) {
        let id = id.get();
        let first = self.start_of(id - 1).unwrap_or(id);
        let last = self.0.remove(&(id + 1)).unwrap_or(id);
        self.0.insert(first, last);
    }

    /// Returns the first id of the range that contains `id`.
    fn start_of(&self, id: u64) -> Option<u64> {
        let (&first, &last) = self.0.range(..=id).next_back()?;
        (id <= last).then_some(first)
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::limits::ID_MAX;

    use super::*;
    use crate::fixture::id;

    fn image(ranges: &[(u64, u64)]) -> Vec<IdRange> {
        ranges
            .iter()
            .map(|&(first, last)| IdRange { first, last })
            .collect()
    }

    #[test]
    fn consecutive_ids_join_in_any_order() {
        let mut ids = IdRanges::default();
        for number in [2, 1, 3, 5, 7, 4, ID_MAX] {
            ids.insert(id(number));
        }
        assert_eq!(ids.to_image(), image(&[(1, 5), (7, 7), (ID_MAX, ID_MAX)]));
        let found: Vec<u64> = (1..=8).filter(|number| ids.contains(id(*number))).collect();
        assert_eq!(found, [1, 2, 3, 4, 5, 7]);
        assert_eq!(IdRanges::from_image(&ids.to_image()), Some(ids));
    }

    #[test]
    fn invalid_ranges_are_refused() {
        for ranges in [
            image(&[(0, 1)]),
            image(&[(1, ID_MAX + 1)]),
            image(&[(2, 1)]),
            image(&[(1, 2), (3, 4)]),
            image(&[(1, 3), (2, 4)]),
            image(&[(4, 4), (1, 1)]),
        ] {
            assert_eq!(IdRanges::from_image(&ranges), None, "{ranges:?}");
        }
    }
}
