//! [`Block`]: a run of batches of one stream, packed.

use std::sync::Arc;

use bytes::Bytes;
use pyramid_protocol::Offset;
use pyramid_protocol::pb::stored::v1::LiveBlock;

use super::{Border, LiveBatch};

/// Batches per block: how many rows a lookup reads at most, and how many share a skip point.
pub(super) const BLOCK_LEN: u32 = 128;

/// At most [`BLOCK_LEN`] batches: the first as it is, the others as rows. See the module above.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Block {
    first: Border,
    rows: Arc<Vec<u8>>,
    count: u32,
}

impl Block {
    pub(super) fn new(first: Border) -> Self {
        Self { first, rows: Arc::default(), count: 1 }
    }

    pub(super) fn first(&self) -> &LiveBatch {
        &self.first.batch
    }

    pub(super) fn first_border(&self) -> &Border {
        &self.first
    }

    pub(super) fn is_full(&self) -> bool {
        self.count == BLOCK_LEN
    }

    /// Adds `batch` behind `last`, which is the newest one here.
    pub(super) fn push(&mut self, last: &LiveBatch, batch: &LiveBatch) {
        let index_step = batch.index - last.index;
        let rows = Arc::make_mut(&mut self.rows);
        put(rows, index_step);
        if index_step == 0 {
            put(rows, u64::from(batch.op - last.op - 1));
        } else {
            put(rows, batch.time_ms - last.time_ms);
            put(rows, batch.op.into());
        }
        put(rows, batch.record_count.into());
        put(rows, batch.len_bytes.into());
        self.count += 1;
        if self.count == BLOCK_LEN {
            rows.shrink_to_fit();
        }
    }

    pub(super) fn to_image(&self) -> LiveBlock {
        let Border { batch, bytes_before } = self.first;
        LiveBlock {
            base_offset: batch.base.get(),
            record_count: batch.record_count,
            index: batch.index,
            op: batch.op,
            time_ms: batch.time_ms,
            len_bytes: batch.len_bytes,
            bytes_before,
            batch_count: self.count,
            rows: Bytes::copy_from_slice(&self.rows),
        }
    }

    /// `None` if the rows are not those of so many batches.
    pub(super) fn from_image(image: &LiveBlock) -> Option<Self> {
        let batch = LiveBatch {
            base: Offset::new(image.base_offset),
            record_count: image.record_count,
            index: image.index,
            op: image.op,
            time_ms: image.time_ms,
            len_bytes: image.len_bytes,
        };
        let first = Border { batch, bytes_before: image.bytes_before };
        let block = Self { first, rows: Arc::new(image.rows.to_vec()), count: image.batch_count };
        let count = u32::try_from(block.borders().count()).ok()?;
        (count == image.batch_count && count <= BLOCK_LEN).then_some(block)
    }

    /// All batches, in order.
    pub(super) fn borders(&self) -> Borders<'_> {
        Borders { next: Some(self.first), rows: &self.rows }
    }

    /// What lies behind the block itself.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Vec<u8>>() + self.rows.capacity()
    }
}

/// The batches of a block.
pub(super) struct Borders<'a> {
    next: Option<Border>,
    rows: &'a [u8],
}

impl Iterator for Borders<'_> {
    type Item = Border;

    fn next(&mut self) -> Option<Border> {
        let border = self.next?;
        self.next = self.row(&border);
        Some(border)
    }
}

impl Borders<'_> {
    /// Reads the batch behind `before`.
    fn row(&mut self, before: &Border) -> Option<Border> {
        let rows = &mut self.rows;
        let last = &before.batch;
        let index_step = take(rows)?;
        let (time_step, op) = if index_step == 0 {
            (0, (u64::from(last.op) + 1).checked_add(take(rows)?)?)
        } else {
            (take(rows)?, take(rows)?)
        };
        let batch = LiveBatch {
            base: Offset::new(last.next().get()),
            record_count: take(rows)?.try_into().ok()?,
            index: last.index.checked_add(index_step)?,
            op: op.try_into().ok()?,
            time_ms: last.time_ms.checked_add(time_step)?,
            len_bytes: take(rows)?.try_into().ok()?,
        };
        let bytes_before = before.bytes_before.checked_add(last.len_bytes.into())?;
        Some(Border { batch, bytes_before })
    }
}

/// Writes a number as LEB128: seven bits a byte, the lowest first.
fn put(rows: &mut Vec<u8>, mut number: u64) {
    loop {
        let [low, ..] = number.to_le_bytes();
        number >>= 7;
        if number == 0 {
            rows.push(low & 0x7f);
            return;
        }
        rows.push(low | 0x80);
    }
}

/// Reads a number; `None` at the end of the rows, and if it has no end.
fn take(rows: &mut &[u8]) -> Option<u64> {
    let mut number = 0_u64;
    for shift in (0..u64::BITS).step_by(7) {
        let (byte, rest) = rows.split_first()?;
        *rows = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}
