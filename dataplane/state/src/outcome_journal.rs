//! [`OutcomeJournal`] remembers which appends and commands had no effect, for the archive.
//!
//! The archive stores the outcome of each entry, but the entry may be read from the log long after it
//! was applied, and by a later leader. So every replica keeps the exceptions since the newest snapshot,
//! and saves them in its checkpoints. Like the live index, they are derived from [`ApplyResult`] alone.
//!
//! ```text
//! block = rows, one for each entry with an exception
//! row   = log index - that of the previous row in the block, or 0 (LEB128) │
//!         length of the bitmap (LEB128) │ bitmap
//! ```
//!
//! Bit `n % 8` of byte `n / 8` is set if append `n` had no effect. A command counts as append 0.
//!
//! Cloning is cheap: a clone shares all blocks with the original, of which only the last can change.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};

use crate::{ApplyResult, ImageError, State};

/// A block is full at this many bytes of rows. A lookup reads one block.
const BLOCK_BYTES: usize = 512;

/// The memory of a block besides its rows: itself, its reference counts and the pointer to it.
const BLOCK_OVERHEAD_BYTES: usize = size_of::<Block>() + 3 * size_of::<usize>();

/// The appends and commands without effect in a range of the log. The default knows no entry, and
/// starts with the first one that is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutcomeJournal {
    /// The entries whose outcomes are known. The first block may have rows of earlier ones.
    indexes: Range<u64>,
    blocks: VecDeque<Arc<Block>>,
    memory_bytes: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Block {
    rows: Vec<u8>,
    /// The log index of the last row.
    last_index: u64,
}

impl OutcomeJournal {
    /// Records the outcomes of the next entry.
    pub fn apply(&mut self, applied: &ApplyResult) {
        let index = applied.at.index;
        if index != self.indexes.end {
            *self = Self {
                indexes: index..index,
                ..Self::default()
            };
        }
        self.indexes.end = index.saturating_add(1);
        let mut bitmap = Vec::<u8>::new();
        for position in applied.without_effect() {
            bitmap.resize(position / 8 + 1, 0);
            if let Some(byte) = bitmap.last_mut() {
                *byte |= 1 << (position % 8);
            }
        }
        if !bitmap.is_empty() {
            self.push(index, &bitmap);
        }
    }

    /// Returns [`ApplyResult::without_effect`] of the entry at `index`, or `None` if that entry is
    /// forgotten or not applied yet.
    #[must_use]
    pub fn without_effect(&self, index: u64) -> Option<Vec<usize>> {
        if !self.indexes.contains(&index) {
            return None;
        }
        let block = self
            .blocks
            .get(self.blocks.partition_point(|it| it.last_index < index));
        let bitmap = block
            .and_then(|block| block.bitmap(index))
            .unwrap_or_default();
        let is_set = |at: usize| {
            bitmap
                .get(at / 8)
                .is_some_and(|it| (*it >> (at % 8)) & 1 == 1)
        };
        Some((0..bitmap.len() * 8).filter(|at| is_set(*at)).collect())
    }

    /// Forgets the entries before `index`.
    pub fn forget_before(&mut self, index: u64) {
        self.indexes.start = index.clamp(self.indexes.start, self.indexes.end);
        while let Some(block) = self.blocks.pop_front_if(|it| it.last_index < index) {
            self.memory_bytes -= BLOCK_OVERHEAD_BYTES + block.rows.len();
        }
    }

    /// Returns the memory usage of the journal in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the index of the first entry whose outcomes are known, if there is one.
    #[must_use]
    pub fn first_index(&self) -> Option<u64> {
        self.indexes.clone().next()
    }

    /// Returns the encoded blocks for a checkpoint.
    pub fn images(&self) -> impl Iterator<Item = Bytes> {
        self.blocks
            .iter()
            .map(|block| Bytes::copy_from_slice(&block.rows))
    }

    /// Restores the journal from its [first index](Self::first_index) and its
    /// [blocks](Self::images), which were taken together with `state`.
    ///
    /// # Errors
    ///
    /// Fails if a block is invalid, or refers to an entry that `state` has not applied.
    pub fn from_image(
        first_index: Option<u64>,
        blocks: &[Bytes],
        state: &State,
    ) -> Result<Self, ImageError> {
        let invalid = || ImageError::Invalid {
            what: "the outcome journal is inconsistent".to_owned(),
        };
        let indexes = first_index.map_or(0..0, |first| first..state.next_index());
        if first_index.is_some() && indexes.is_empty() {
            return Err(invalid());
        }
        let mut journal = Self {
            indexes,
            ..Self::default()
        };
        for block in blocks {
            let mut rows = RowReader {
                index: 0,
                rest: block,
            };
            while !rows.rest.is_empty() {
                let (index, bitmap) = rows.next().ok_or_else(invalid)?;
                let is_ascending = journal.blocks.back().is_none_or(|it| it.last_index < index);
                if !is_ascending || index >= journal.indexes.end {
                    return Err(invalid());
                }
                journal.push(index, bitmap);
            }
        }
        Ok(journal)
    }

    fn push(&mut self, index: u64, bitmap: &[u8]) {
        if self
            .blocks
            .back()
            .is_none_or(|block| block.rows.len() >= BLOCK_BYTES)
        {
            self.blocks.push_back(Arc::default());
            self.memory_bytes += BLOCK_OVERHEAD_BYTES;
        }
        let Some(block) = self.blocks.back_mut().map(Arc::make_mut) else {
            return;
        };
        let len_before = block.rows.len();
        encode_varint(index - block.last_index, &mut block.rows);
        encode_varint(bitmap.len() as u64, &mut block.rows);
        block.rows.extend_from_slice(bitmap);
        block.last_index = index;
        self.memory_bytes += block.rows.len() - len_before;
        if block.rows.len() >= BLOCK_BYTES {
            block.rows.shrink_to_fit();
        }
    }
}

impl Block {
    fn bitmap(&self, index: u64) -> Option<&[u8]> {
        let mut rows = RowReader {
            index: 0,
            rest: &self.rows,
        };
        let (found, bitmap) = rows.find(|row| row.0 >= index)?;
        (found == index).then_some(bitmap)
    }
}

/// Yields the log index and the bitmap of each row, until the block ends or is invalid.
struct RowReader<'a> {
    /// The log index of the previous row.
    index: u64,
    rest: &'a [u8],
}

impl<'a> Iterator for RowReader<'a> {
    type Item = (u64, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        self.index = self
            .index
            .checked_add(decode_varint(&mut self.rest).ok()?)?;
        let len = usize::try_from(decode_varint(&mut self.rest).ok()?).ok()?;
        let (bitmap, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some((self.index, bitmap))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{Entry, OPS_MAX, Stamp};
    use crate::fixture::{ORDERS, TestLog, from_producer, op, trim};

    /// The id of a stream that does not exist.
    const MISSING: u64 = 99;

    /// Returns a log that ends with `count` entries of one refused append, and the journal of those.
    fn flood(count: u64) -> (TestLog, OutcomeJournal) {
        let mut log = TestLog::with_orders(0);
        let mut journal = OutcomeJournal::default();
        (0..count).for_each(|_| journal.apply(&log.batch(&[op(MISSING, 1)])));
        (log, journal)
    }

    #[test]
    fn only_duplicates_and_refusals_are_exceptions() {
        let (mut log, mut journal) = flood(0);
        let producer = log.producer("p", 5);
        let once = from_producer(op(ORDERS, 1), producer.id, producer.instance, 0);
        let mut largest = vec![op(ORDERS, 1); OPS_MAX];
        [7, 8, OPS_MAX - 1]
            .into_iter()
            .for_each(|at| largest[at] = op(MISSING, 1));
        let voided = Entry::Control {
            stamp: Stamp::default(),
            command: trim(ORDERS, 1),
        };
        let first = log.next_id().index;
        let rows = [
            (log.batch(&[op(ORDERS, 1)]), vec![]),
            (
                log.batch(&[once, once, op(ORDERS, 1), op(MISSING, 1)]),
                vec![1, 3],
            ),
            (log.control(trim(ORDERS, 1)), vec![]),
            (log.control(trim(MISSING, 1)), vec![0]),
            (log.apply(&voided), vec![0]),
            (log.batch(&largest), vec![7, 8, OPS_MAX - 1]),
            (log.apply(&Entry::Blank), vec![]),
        ];
        rows.iter().for_each(|(applied, _)| journal.apply(applied));
        for (applied, expected) in rows {
            assert_eq!(journal.without_effect(applied.at.index), Some(expected));
        }
        let unknown = [first - 1, log.next_id().index].map(|index| journal.without_effect(index));
        assert_eq!(unknown, [None, None]);
    }

    #[test]
    fn refused_entry_takes_less_than_four_bytes() {
        let (_, journal) = flood(10_000);
        assert!(
            (30_000..40_000).contains(&journal.memory_bytes()),
            "{}",
            journal.memory_bytes()
        );
    }

    #[test]
    fn exactly_the_earlier_entries_are_forgotten() {
        let (mut log, mut journal) = flood(500);
        for index in journal.indexes.clone() {
            journal.forget_before(index);
            let found = [index - 1, index].map(|index| journal.without_effect(index));
            assert_eq!(found, [None, Some(vec![0])], "{index}");
        }
        let next = log.next_id().index;
        journal.apply(&log.batch(&[op(ORDERS, 1)]));
        journal.forget_before(next);
        journal.forget_before(0);
        assert_eq!(
            (journal.first_index(), journal.memory_bytes()),
            (Some(next), 0)
        );
    }

    #[test]
    fn image_restores_the_journal_unless_it_is_invalid() {
        let (log, mut journal) = flood(500);
        journal.forget_before(200);
        let next = log.next_id().index;
        let blocks = journal.images().collect::<Vec<_>>();
        let restore =
            |first, blocks: &[Bytes]| OutcomeJournal::from_image(first, blocks, &log.state).ok();
        assert_eq!(restore(journal.first_index(), &blocks), Some(journal));
        assert_eq!(restore(None, &[]), Some(OutcomeJournal::default()));
        assert_eq!(restore(None, &blocks), None);
        assert_eq!(
            [next - 1, next].map(|it| restore(Some(it), &[]).is_some()),
            [true, false]
        );
        assert_eq!(
            restore(Some(200), &[blocks[1].clone(), blocks[0].clone()]),
            None
        );
        assert_eq!(
            restore(Some(200), &[blocks[0].slice(..blocks[0].len() - 1)]),
            None
        );
        let earlier = flood(499).0.state;
        OutcomeJournal::from_image(Some(200), &blocks, &earlier).unwrap_err();
    }
}
