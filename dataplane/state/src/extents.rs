//! [`Extents`] is a list of chunks or index pages that covers a contiguous range of offsets.

use std::ops::Range;
use std::sync::Arc;

use pyramid_protocol::Offset;
use pyramid_protocol::pb::stored::v1::{ChunkRef, PageRef};

/// The number of items per block, which bounds what a change copies while the list is shared.
const BLOCK_LEN: usize = 256;

/// A reference to the chunks of a range of offsets.
pub trait Extent: Clone {
    /// Returns the offsets of the records.
    fn offsets(&self) -> Range<u64>;
    /// Returns the number of chunks.
    fn chunk_count(&self) -> u64;
    /// Returns the size of the chunk objects in bytes.
    fn total_len(&self) -> u64;
}

impl Extent for ChunkRef {
    fn offsets(&self) -> Range<u64> {
        self.base_offset..self.next_offset
    }

    fn chunk_count(&self) -> u64 {
        1
    }

    fn total_len(&self) -> u64 {
        self.total_len
    }
}

impl Extent for PageRef {
    fn offsets(&self) -> Range<u64> {
        self.base_offset..self.next_offset
    }

    fn chunk_count(&self) -> u64 {
        self.chunk_count.into()
    }

    fn total_len(&self) -> u64 {
        self.total_len
    }
}

/// Extents in offset order. A clone shares the blocks that do not change.
#[derive(Clone, Debug, Default)]
pub struct Extents<T> {
    /// No block is empty.
    blocks: Arc<Vec<Arc<Vec<T>>>>,
    len: usize,
    chunk_count: u64,
    total_len: u64,
}

/// Equality ignores block boundaries.
impl<T: Extent + PartialEq> PartialEq for Extents<T> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<T: Extent> Extents<T> {
    /// Returns the number of extents.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no extents.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of chunks in all extents.
    #[must_use]
    pub fn chunk_count(&self) -> u64 {
        self.chunk_count
    }

    /// Returns the total size of the chunk objects in bytes.
    #[must_use]
    pub fn total_len(&self) -> u64 {
        self.total_len
    }

    /// Returns all extents in offset order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.blocks.iter().flat_map(|block| block.iter())
    }

    /// Returns the extents that hold records at or after `offset`. The first may start before it.
    pub fn from(&self, offset: Offset) -> impl Iterator<Item = &T> {
        self.after(move |item| item.offsets().end <= offset.get())
    }

    /// Returns the extents after those for which `is_before` holds, which must be a prefix.
    pub fn after(&self, is_before: impl Fn(&T) -> bool) -> impl Iterator<Item = &T> {
        let skipped = self
            .blocks
            .partition_point(|block| block.last().is_some_and(&is_before));
        let rest = self
            .blocks
            .iter()
            .skip(skipped)
            .flat_map(|block| block.iter());
        rest.skip_while(move |item| is_before(item))
    }

    /// Returns the extent that holds the record at `offset`.
    #[must_use]
    pub fn at(&self, offset: Offset) -> Option<&T> {
        self.from(offset)
            .next()
            .filter(|item| item.offsets().start <= offset.get())
    }

    /// Returns the oldest extent.
    #[must_use]
    pub fn first(&self) -> Option<&T> {
        self.iter().next()
    }

    /// Returns the newest extent.
    #[must_use]
    pub fn last(&self) -> Option<&T> {
        self.blocks.last().and_then(|block| block.last())
    }

    /// Appends an extent.
    pub(super) fn push(&mut self, item: T) {
        self.count_added(&item);
        let blocks = Arc::make_mut(&mut self.blocks);
        match blocks.last_mut() {
            Some(last) if last.len() < BLOCK_LEN => Arc::make_mut(last).push(item),
            Some(_) | None => blocks.push(Arc::new(vec![item])),
        }
    }

    /// Puts `items` in place of the extents whose last record is in `offsets`, and returns the
    /// range that those have covered.
    pub(super) fn replace(&mut self, offsets: Range<u64>, items: &[T]) -> Option<Range<u64>> {
        let ends_by = |offset| move |item: &T| item.offsets().end <= offset;
        let is_affected = self
            .after(ends_by(offsets.start))
            .next()
            .is_some_and(ends_by(offsets.end));
        if !is_affected && items.is_empty() {
            return None;
        }
        let block_at = |offset| {
            let after = self
                .blocks
                .partition_point(|it| it.last().is_some_and(ends_by(offset)));
            after.min(self.blocks.len().saturating_sub(1))
        };
        let affected = block_at(offsets.start)..self.blocks.len().min(block_at(offsets.end) + 1);
        let blocks = Arc::make_mut(&mut self.blocks);
        let mut all: Vec<T> = blocks
            .drain(affected.clone())
            .flat_map(Arc::unwrap_or_clone)
            .collect();
        let replaced =
            all.partition_point(ends_by(offsets.start))..all.partition_point(ends_by(offsets.end));
        let removed: Vec<T> = all.splice(replaced, items.iter().cloned()).collect();
        let rebuilt = all.chunks(BLOCK_LEN).map(|block| Arc::new(block.to_vec()));
        blocks.splice(affected.start..affected.start, rebuilt);
        items.iter().for_each(|item| self.count_added(item));
        for item in &removed {
            self.len -= 1;
            self.chunk_count = self.chunk_count.wrapping_sub(item.chunk_count());
            self.total_len = self.total_len.wrapping_sub(item.total_len());
        }
        Some(removed.first()?.offsets().start..removed.last()?.offsets().end)
    }

    fn count_added(&mut self, item: &T) {
        self.len += 1;
        self.chunk_count = self.chunk_count.wrapping_add(item.chunk_count());
        self.total_len = self.total_len.wrapping_add(item.total_len());
    }
}

/// Returns the offsets that `items` cover, unless they are empty, overlap or have a gap.
pub(super) fn contiguous_offsets<T: Extent>(items: &[T]) -> Option<Range<u64>> {
    let start = items.first()?.offsets().start;
    let end = items
        .iter()
        .map(T::offsets)
        .try_fold(start, |end, offsets| {
            (offsets.start == end && !offsets.is_empty()).then_some(offsets.end)
        })?;
    Some(start..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COUNTS: [u64; 6] = [0, 1, 255, 256, 257, 600];

    fn chunk(offsets: Range<u64>) -> ChunkRef {
        let Range {
            start: base_offset,
            end: next_offset,
        } = offsets;
        ChunkRef {
            base_offset,
            next_offset,
            total_len: 7,
            ..ChunkRef::default()
        }
    }

    fn chunks(count: u64) -> Extents<ChunkRef> {
        let mut chunks = Extents::default();
        (0..count).for_each(|number| chunks.push(chunk(number * 10..number * 10 + 10)));
        chunks
    }

    #[test]
    fn iteration_starts_at_chunk_containing_offset() {
        for chunks in COUNTS.map(chunks) {
            for offset in [0, 1, 9, 10, 2559, 2560, 2561, 5999, 6000] {
                let expected = chunks.iter().filter(|chunk| chunk.next_offset > offset);
                assert!(
                    chunks.from(Offset::new(offset)).eq(expected),
                    "from {offset}"
                );
            }
        }
    }

    #[test]
    fn replace_removes_only_whole_chunks_and_spares_clones() {
        let offsets = [0, 9, 10, 11, 2550, 2560, 2570, 5990, 6000, 9000];
        let ranges = offsets
            .into_iter()
            .flat_map(|start| offsets.map(|end| start..end));
        for range in ranges.filter(|range| !range.is_empty()) {
            for (count, added) in COUNTS
                .into_iter()
                .flat_map(|count| [(count, 0), (count, 1)])
            {
                let before = chunks(count);
                let items = vec![chunk(range.clone()); added];
                let mut after = before.clone();
                let removed = after.replace(range.clone(), &items);

                let head = before.iter().filter(|it| it.next_offset <= range.start);
                let tail = before.iter().filter(|it| it.next_offset > range.end);
                let expected: Vec<_> = head.chain(&items).chain(tail).collect();
                assert_eq!(
                    after.iter().collect::<Vec<_>>(),
                    expected,
                    "{range:?} of {count}"
                );
                let len = expected.len() as u64;
                assert_eq!(
                    (after.len() as u64, after.chunk_count(), after.total_len()),
                    (len, len, len * 7)
                );
                let covered = range.start / 10 * 10..(range.end / 10).min(count) * 10;
                assert_eq!(removed, Some(covered).filter(|it| !it.is_empty()));
                assert_eq!(before, chunks(count));
            }
        }
    }
}
