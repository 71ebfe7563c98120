//! [`LiveIndex`] maps each batch that is not in a committed chunk yet to its position in the log.
//!
//! A position is a log index and the number of the append within the entry. It is not a file
//! position, because an entry may be applied before it has one. The index is derived from
//! [`ApplyResult`] alone, in the same step as State, so replicas with the same starting point have
//! equal indexes. Written batches extend it, and committed chunks and deleted streams shrink it.
//! Nothing else changes it, because applied entries are never rolled back.
//!
//! It is also the only component that knows batch boundaries, and therefore where a stream may be
//! sealed. See [`LiveIndex::seal_range`] and the `state` module.
//!
//! ```text
//! stream = blocks of BLOCK_LEN batches; the first batch of each is stored in full (the skip point),
//! and each of the others is a row of LEB128 numbers, about 6 bytes:
//!
//!   log index - previous log index
//!   if that is 0:  op - previous op - 1
//!   else:          time_ms - previous time_ms, op
//!   record_count, len_bytes
//! ```
//!
//! Cloning is cheap: a clone shares all streams with the original until they change.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::LiveBlock;
use pyramid_protocol::{Offset, StreamId};

use crate::{ApplyResult, ImageError, State, StateChange, Stream, WrittenBatch};

/// The maximum number of blocks in one seal, which is about a million batches. Batches have an
/// overhead beyond their record bytes, both in a chunk and while it is built.
const SEAL_BLOCKS_MAX: usize = 8192;

/// A batch that is not in a committed chunk yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveBatch {
    /// The offset of the first record.
    pub base: Offset,
    /// The number of records, which is at least 1.
    pub record_count: u32,
    /// The log index of the entry.
    pub index: u64,
    /// The index of the append within the entry.
    pub op: u32,
    /// The log time of the append, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The length of the encoded records without compression.
    pub len_bytes: u32,
}

impl LiveBatch {
    /// Returns the offset after the last record.
    #[must_use]
    pub fn next(&self) -> Offset {
        Offset::new(self.base.get().saturating_add(self.record_count.into()))
    }
}

/// The unsealed tail of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsealedTail {
    /// The first unsealed offset.
    pub base: Offset,
    /// The next offset of the stream.
    pub next: Offset,
    /// The number of unsealed record bytes.
    pub len_bytes: u64,
    /// The log time of the first unsealed batch, in milliseconds since the Unix epoch.
    pub oldest_ms: u64,
}

/// A range that covers whole batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealRange {
    /// The start of the range, which is the end of the previous seal.
    pub base: Offset,
    /// The end of the range, exclusive.
    pub next: Offset,
    /// The number of record bytes in the range.
    pub len_bytes: u64,
}

/// The live batches of all streams. See the module documentation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LiveIndex {
    /// Contains only the streams that have a live batch.
    streams: BTreeMap<StreamId, Arc<StreamIndex>>,
    len_bytes: u64,
    memory_bytes: usize,
}

#[derive(Clone, Debug, PartialEq)]
struct StreamIndex {
    blocks: VecDeque<IndexBlock>,
    /// The newest batch, against which the next row is delta-encoded.
    last: LiveBatch,
    /// The total record bytes since this stream's index was created.
    end_bytes: u64,
    /// The first live batch. The first block may also hold earlier, shipped batches.
    live: BatchBoundary,
    /// The first unsealed batch, or `None` if all are sealed.
    unsealed: Option<BatchBoundary>,
}

/// The start of a batch.
#[derive(Clone, Copy, Debug, PartialEq)]
struct BatchBoundary {
    batch: LiveBatch,
    /// The record bytes before the batch, counted since this stream's index was created.
    bytes_before: u64,
}

impl LiveIndex {
    /// Updates the index for one applied entry.
    pub fn apply(&mut self, applied: &ApplyResult) {
        for written in &applied.written {
            self.push(applied.at.index, *written);
        }
        match &applied.change {
            Some(StateChange::Sealed {
                stream_id, next, ..
            }) => {
                if let Some(stream) = self.streams.get_mut(stream_id) {
                    Arc::make_mut(stream).seal(*next);
                }
            }
            Some(StateChange::Shipped { stream_id, next }) => self.ship(*stream_id, *next),
            Some(StateChange::StreamDeleted { stream_id, .. }) => self.remove(*stream_id),
            Some(
                StateChange::StreamCreated { .. }
                | StateChange::StreamChanged { .. }
                | StateChange::Trimmed { .. }
                | StateChange::KeyStored { .. }
                | StateChange::ObjectsDeleted { .. }
                | StateChange::Subscription { .. }
                | StateChange::Cluster,
            )
            | None => {}
        }
    }

    /// Returns the live batch that holds the record at `offset`, if there is one.
    #[must_use]
    pub fn batch_at(&self, stream_id: StreamId, offset: Offset) -> Option<LiveBatch> {
        self.batches(stream_id, offset)
            .next()
            .filter(|batch| batch.base <= offset)
    }

    /// Returns the live batches in order, starting with the one that holds `offset`, or with the
    /// first one if `offset` is below the live range.
    pub fn batches(
        &self,
        stream_id: StreamId,
        offset: Offset,
    ) -> impl Iterator<Item = LiveBatch> + '_ {
        self.streams
            .get(&stream_id)
            .into_iter()
            .flat_map(move |stream| stream.boundaries(offset).map(|boundary| boundary.batch))
    }

    /// Returns the first live batch that was appended at or after `time_ms`.
    #[must_use]
    pub fn batch_since(&self, stream_id: StreamId, time_ms: u64) -> Option<LiveBatch> {
        let stream = self.streams.get(&stream_id)?;
        let later = stream
            .blocks
            .partition_point(|block| block.first().time_ms < time_ms);
        let from = stream.blocks.get(later.saturating_sub(1))?.first().base;
        stream
            .boundaries(from)
            .map(|boundary| boundary.batch)
            .find(|batch| batch.time_ms >= time_ms)
    }

    /// Returns the first live offset of a stream, or `None` if it has no live batch.
    #[must_use]
    pub fn live_from(&self, stream_id: StreamId) -> Option<Offset> {
        self.streams
            .get(&stream_id)
            .map(|stream| stream.live.batch.base)
    }

    /// Returns the log time of a stream's oldest live batch, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn live_since_ms(&self, stream_id: StreamId) -> Option<u64> {
        self.streams
            .get(&stream_id)
            .map(|stream| stream.live.batch.time_ms)
    }

    /// Returns whether `offset` is a batch boundary, or `None` if it is outside the live range.
    #[must_use]
    pub fn is_boundary(&self, stream_id: StreamId, offset: Offset) -> Option<bool> {
        let stream = self.streams.get(&stream_id)?;
        if offset == stream.last.next() {
            return Some(true);
        }
        self.batch_at(stream_id, offset)
            .map(|batch| batch.base == offset)
    }

    /// Returns the unsealed tail of a stream, if it has one.
    #[must_use]
    pub fn unsealed(&self, stream_id: StreamId) -> Option<UnsealedTail> {
        self.streams.get(&stream_id)?.unsealed()
    }

    /// Returns the streams that have a live batch, in id order.
    pub fn stream_ids(&self) -> impl Iterator<Item = StreamId> {
        self.streams.keys().copied()
    }

    /// Returns whether a stream has a live batch at or below a log index.
    #[must_use]
    pub fn is_live_upto(&self, stream_id: StreamId, index: u64) -> bool {
        self.streams
            .get(&stream_id)
            .is_some_and(|stream| stream.live.batch.index <= index)
    }

    /// Of the streams with a live batch at or below a log index, returns the one that has been live
    /// for the shortest time. It is probably shipped last.
    #[must_use]
    pub fn last_live_upto(&self, index: u64) -> Option<StreamId> {
        let since = self
            .streams
            .iter()
            .map(|(id, stream)| (stream.live.batch.index, *id));
        since
            .filter(|(since, _)| *since <= index)
            .max()
            .map(|(_, id)| id)
    }

    /// Returns the streams with an unsealed batch at or below a log index, and their next offsets.
    pub fn unsealed_upto(&self, index: u64) -> impl Iterator<Item = (StreamId, Offset)> + '_ {
        let streams = self.streams.iter();
        let holding = streams.filter(move |(_, stream)| {
            stream
                .unsealed
                .is_some_and(|boundary| boundary.batch.index <= index)
        });
        holding.map(|(id, stream)| (*id, stream.last.next()))
    }

    /// Returns the next range to seal: at least one batch, then whole batches up to `bytes_max`
    /// record bytes and [`SEAL_BLOCKS_MAX`] blocks. Returns `None` if everything is sealed.
    #[must_use]
    pub fn seal_range(&self, stream_id: StreamId, bytes_max: u64) -> Option<SealRange> {
        self.streams.get(&stream_id)?.seal_range(bytes_max)
    }

    /// Returns the record bytes of the live batches in a range, which must cover whole batches.
    #[must_use]
    pub fn range_bytes(&self, stream_id: StreamId, range: Range<Offset>) -> u64 {
        self.streams
            .get(&stream_id)
            .map_or(0, |stream| stream.range_bytes(range))
    }

    /// Returns a cheap upper bound on the number of live batches in a range, in whole blocks.
    #[must_use]
    pub fn range_batches_max(&self, stream_id: StreamId, range: Range<Offset>) -> u64 {
        self.streams
            .get(&stream_id)
            .map_or(0, |stream| stream.range_batches_max(range))
    }

    /// Returns the record bytes of a stream that are not in a committed chunk.
    #[must_use]
    pub fn live_bytes(&self, stream_id: StreamId) -> u64 {
        self.streams
            .get(&stream_id)
            .map_or(0, |stream| stream.live_bytes())
    }

    /// Returns the number of streams that have a live batch.
    #[must_use]
    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Returns the record bytes of all streams that are not in a committed chunk.
    #[must_use]
    pub fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    /// Returns the lowest log index that holds a live batch. The log must be kept from there on.
    /// This iterates over all streams that have a live batch.
    #[must_use]
    pub fn oldest_index(&self) -> Option<u64> {
        self.streams
            .values()
            .map(|stream| stream.live.batch.index)
            .min()
    }

    /// Returns the memory usage of the index in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    fn push(&mut self, index: u64, written: WrittenBatch) {
        let batch = LiveBatch {
            base: written.base,
            record_count: written.record_count,
            index,
            op: written.op,
            time_ms: written.time_ms,
            len_bytes: written.len_bytes,
        };
        self.len_bytes += u64::from(batch.len_bytes);
        if let Some(stream) = self.streams.get_mut(&written.stream_id) {
            let stream = Arc::make_mut(stream);
            let before = stream.memory_bytes();
            stream.push(batch);
            self.memory_bytes = self.memory_bytes - before + stream.memory_bytes();
        } else {
            let stream = StreamIndex::new(BatchBoundary {
                batch,
                bytes_before: 0,
            });
            self.memory_bytes += stream.memory_bytes();
            self.streams.insert(written.stream_id, Arc::new(stream));
        }
    }

    fn ship(&mut self, stream_id: StreamId, next: Offset) {
        let Some(stream) = self.streams.get_mut(&stream_id) else {
            return;
        };
        let stream = Arc::make_mut(stream);
        let bytes = stream.live_bytes();
        let memory = stream.memory_bytes();
        if stream.ship(next) {
            self.len_bytes = self.len_bytes - bytes + stream.live_bytes();
            self.memory_bytes = self.memory_bytes - memory + stream.memory_bytes();
        } else {
            self.remove(stream_id);
        }
    }

    fn remove(&mut self, stream_id: StreamId) {
        if let Some(stream) = self.streams.remove(&stream_id) {
            self.len_bytes -= stream.live_bytes();
            self.memory_bytes -= stream.memory_bytes();
        }
    }
}

impl StreamIndex {
    fn new(boundary: BatchBoundary) -> Self {
        Self {
            blocks: VecDeque::from([IndexBlock::new(boundary)]),
            last: boundary.batch,
            end_bytes: boundary.bytes_before + u64::from(boundary.batch.len_bytes),
            live: boundary,
            unsealed: Some(boundary),
        }
    }

    fn push(&mut self, batch: LiveBatch) {
        let boundary = BatchBoundary {
            batch,
            bytes_before: self.end_bytes,
        };
        match self.blocks.back_mut() {
            Some(block) if !block.is_full() => block.push(&self.last, &batch),
            Some(_) | None => self.blocks.push_back(IndexBlock::new(boundary)),
        }
        self.end_bytes += u64::from(batch.len_bytes);
        self.last = batch;
        self.unsealed.get_or_insert(boundary);
    }

    /// Returns the live batches, starting with the one that holds `offset`.
    fn boundaries(&self, offset: Offset) -> impl Iterator<Item = BatchBoundary> + '_ {
        let offset = offset.max(self.live.batch.base);
        let later = self
            .blocks
            .partition_point(|block| block.first().base <= offset);
        self.blocks
            .range(later.saturating_sub(1)..)
            .flat_map(IndexBlock::boundaries)
            .skip_while(move |boundary| boundary.batch.next() <= offset)
    }

    /// Returns the first batch at or after `next`. Seals and chunks end at batch boundaries. If an
    /// invalid one did not, the batch that it splits would stay whole.
    fn boundary_at(&self, next: Offset) -> Option<BatchBoundary> {
        let boundary = self.boundaries(next).next();
        debug_assert!(
            boundary.is_none_or(|boundary| boundary.batch.base >= next),
            "{next} cuts the batch {boundary:?}"
        );
        boundary
    }

    fn seal(&mut self, next: Offset) {
        self.unsealed = self.boundary_at(next);
    }

    /// Drops the batches below `next`. Returns `false` if no live batch remains.
    fn ship(&mut self, next: Offset) -> bool {
        let Some(live) = self.boundary_at(next) else {
            return false;
        };
        self.live = live;
        // Drop a block once the first live batch is in a later one.
        while self
            .blocks
            .get(1)
            .is_some_and(|block| block.first().base <= live.batch.base)
        {
            self.blocks.pop_front();
        }
        true
    }

    fn unsealed(&self) -> Option<UnsealedTail> {
        let BatchBoundary {
            batch,
            bytes_before,
        } = self.unsealed?;
        Some(UnsealedTail {
            base: batch.base,
            next: self.last.next(),
            len_bytes: self.end_bytes - bytes_before,
            oldest_ms: batch.time_ms,
        })
    }

    /// The range ends at the last boundary within `bytes_max`, whose block is found by skip points.
    fn seal_range(&self, bytes_max: u64) -> Option<SealRange> {
        let BatchBoundary {
            batch: first,
            bytes_before,
        } = self.unsealed?;
        let base = first.base;
        let limit = bytes_before.saturating_add(bytes_max);
        let blocks_before = self
            .blocks
            .partition_point(|block| block.first().base <= base);
        let blocks_end = blocks_before.saturating_sub(1) + SEAL_BLOCKS_MAX;
        if self.end_bytes <= limit && self.blocks.len() <= blocks_end {
            let next = self.last.next();
            let len_bytes = self.end_bytes - bytes_before;
            return Some(SealRange {
                base,
                next,
                len_bytes,
            });
        }
        let reached = self
            .blocks
            .partition_point(|block| block.first_boundary().bytes_before <= limit);
        let reached = reached.min(blocks_end);
        let last = self
            .blocks
            .range(reached.saturating_sub(1)..reached)
            .flat_map(IndexBlock::boundaries)
            .take_while(|boundary| boundary.bytes_before <= limit)
            .filter(|boundary| boundary.batch.base > base)
            .last();
        Some(last.map_or(
            SealRange {
                base,
                next: first.next(),
                len_bytes: first.len_bytes.into(),
            },
            |boundary| SealRange {
                base,
                next: boundary.batch.base,
                len_bytes: boundary.bytes_before - bytes_before,
            },
        ))
    }

    fn range_bytes(&self, range: Range<Offset>) -> u64 {
        let bytes_before = |offset| {
            self.boundary_at(offset)
                .map_or(self.end_bytes, |boundary| boundary.bytes_before)
        };
        bytes_before(range.end).saturating_sub(bytes_before(range.start))
    }

    fn range_batches_max(&self, range: Range<Offset>) -> u64 {
        let later = self
            .blocks
            .partition_point(|block| block.first().base <= range.start);
        let end = self
            .blocks
            .partition_point(|block| block.first().base < range.end);
        let blocks = end.saturating_sub(later.saturating_sub(1));
        u64::try_from(blocks)
            .unwrap_or(u64::MAX)
            .saturating_mul(BLOCK_LEN.into())
    }

    fn live_bytes(&self) -> u64 {
        self.end_bytes - self.live.bytes_before
    }

    fn memory_bytes(&self) -> usize {
        let rows: usize = match (self.blocks.front(), self.blocks.back()) {
            // Estimate the blocks in the middle from the size of the first one.
            (Some(front), Some(back)) if self.blocks.len() > 1 => {
                front.memory_bytes() * (self.blocks.len() - 1) + back.memory_bytes()
            }
            (Some(front), _) => front.memory_bytes(),
            (None, _) => 0,
        };
        size_of::<(StreamId, Self)>() + self.blocks.capacity() * size_of::<IndexBlock>() + rows
    }
}

/// The number of batches per block, which bounds the rows that a lookup decodes.
const BLOCK_LEN: u32 = 128;

/// Up to [`BLOCK_LEN`] batches of one stream: the first in full, the others as packed rows.
#[derive(Clone, Debug, PartialEq)]
struct IndexBlock {
    first: BatchBoundary,
    rows: Arc<Vec<u8>>,
    count: u32,
}

impl IndexBlock {
    fn new(first: BatchBoundary) -> Self {
        Self {
            first,
            rows: Arc::default(),
            count: 1,
        }
    }

    fn first(&self) -> &LiveBatch {
        &self.first.batch
    }

    fn first_boundary(&self) -> &BatchBoundary {
        &self.first
    }

    fn is_full(&self) -> bool {
        self.count == BLOCK_LEN
    }

    /// Appends `batch`. `last` must be the newest batch in this block.
    fn push(&mut self, last: &LiveBatch, batch: &LiveBatch) {
        let index_step = batch.index - last.index;
        let rows = Arc::make_mut(&mut self.rows);
        put_varint(rows, index_step);
        if index_step == 0 {
            put_varint(rows, u64::from(batch.op - last.op - 1));
        } else {
            put_varint(rows, batch.time_ms - last.time_ms);
            put_varint(rows, batch.op.into());
        }
        put_varint(rows, batch.record_count.into());
        put_varint(rows, batch.len_bytes.into());
        self.count += 1;
        if self.count == BLOCK_LEN {
            rows.shrink_to_fit();
        }
    }

    fn to_image(&self) -> LiveBlock {
        let BatchBoundary {
            batch,
            bytes_before,
        } = self.first;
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

    /// Returns `None` if the rows do not match the batch count.
    fn from_image(image: &LiveBlock) -> Option<Self> {
        let batch = LiveBatch {
            base: Offset::new(image.base_offset),
            record_count: image.record_count,
            index: image.index,
            op: image.op,
            time_ms: image.time_ms,
            len_bytes: image.len_bytes,
        };
        let first = BatchBoundary {
            batch,
            bytes_before: image.bytes_before,
        };
        let block = Self {
            first,
            rows: Arc::new(image.rows.to_vec()),
            count: image.batch_count,
        };
        let count = u32::try_from(block.boundaries().count()).ok()?;
        (count == image.batch_count && count <= BLOCK_LEN).then_some(block)
    }

    /// Returns all batches in order.
    fn boundaries(&self) -> BoundaryIter<'_> {
        BoundaryIter {
            next: Some(self.first),
            rows: &self.rows,
        }
    }

    /// Returns the heap memory of the block.
    fn memory_bytes(&self) -> usize {
        size_of::<Vec<u8>>() + self.rows.capacity()
    }
}

/// An iterator over the batches of a block.
struct BoundaryIter<'a> {
    next: Option<BatchBoundary>,
    rows: &'a [u8],
}

impl Iterator for BoundaryIter<'_> {
    type Item = BatchBoundary;

    fn next(&mut self) -> Option<BatchBoundary> {
        let boundary = self.next?;
        self.next = self.decode_row(&boundary);
        Some(boundary)
    }
}

impl BoundaryIter<'_> {
    /// Decodes the batch that follows `before`.
    fn decode_row(&mut self, before: &BatchBoundary) -> Option<BatchBoundary> {
        let rows = &mut self.rows;
        let last = &before.batch;
        let index_step = take_varint(rows)?;
        let (time_step, op) = if index_step == 0 {
            (0, (u64::from(last.op) + 1).checked_add(take_varint(rows)?)?)
        } else {
            (take_varint(rows)?, take_varint(rows)?)
        };
        let batch = LiveBatch {
            base: Offset::new(last.next().get()),
            record_count: take_varint(rows)?.try_into().ok()?,
            index: last.index.checked_add(index_step)?,
            op: op.try_into().ok()?,
            time_ms: last.time_ms.checked_add(time_step)?,
            len_bytes: take_varint(rows)?.try_into().ok()?,
        };
        let bytes_before = before.bytes_before.checked_add(last.len_bytes.into())?;
        Some(BatchBoundary {
            batch,
            bytes_before,
        })
    }
}

/// Writes a number as LEB128: seven bits per byte, least significant first.
fn put_varint(rows: &mut Vec<u8>, mut number: u64) {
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

/// Reads a LEB128 number. Returns `None` at the end of the rows or if it is unterminated.
fn take_varint(rows: &mut &[u8]) -> Option<u64> {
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

impl LiveIndex {
    /// Converts the index to protobuf messages for a checkpoint. Only the blocks are stored; the
    /// first live and first unsealed batches are derived from the State in the same checkpoint.
    pub fn images(&self) -> impl Iterator<Item = stored::LiveStream> {
        self.streams.iter().map(|(id, stream)| stored::LiveStream {
            stream_id: id.get(),
            blocks: stream.blocks.iter().map(IndexBlock::to_image).collect(),
        })
    }

    /// Restores the index from an image that was taken together with `state`.
    ///
    /// # Errors
    ///
    /// Fails if the image is invalid or does not match `state`.
    pub fn from_image(images: Vec<stored::LiveStream>, state: &State) -> Result<Self, ImageError> {
        let mut index = Self::default();
        for image in images {
            let number = image.stream_id;
            let invalid = || ImageError::Invalid {
                what: format!("the live batch index of stream {number} is inconsistent"),
            };
            let id = StreamId::new(number).ok_or_else(invalid)?;
            let stored_stream = state.stream(id).ok_or_else(invalid)?;
            let mut stream = StreamIndex::from_blocks(&image.blocks)
                .filter(|stream| stream.matches(stored_stream, state))
                .ok_or_else(invalid)?;
            stream.live = stream
                .boundary_at(stored_stream.shipped)
                .ok_or_else(invalid)?;
            stream.unsealed = stream.boundary_at(stored_stream.sealed());
            index.len_bytes += stream.live_bytes();
            index.memory_bytes += stream.memory_bytes();
            if index.streams.insert(id, Arc::new(stream)).is_some() {
                return Err(invalid());
            }
        }
        Ok(index)
    }
}

impl StreamIndex {
    /// Decodes the blocks of a stream, treating all batches as live and unsealed. Returns `None`
    /// unless appends could have produced them.
    fn from_blocks(images: &[LiveBlock]) -> Option<Self> {
        let blocks: Vec<IndexBlock> = images
            .iter()
            .map(IndexBlock::from_image)
            .collect::<Option<_>>()?;
        let mut boundaries = blocks.iter().flat_map(IndexBlock::boundaries);
        // The byte count must have room to grow.
        let first = boundaries
            .next()
            .filter(|first| first.bytes_before <= u64::MAX / 2)?;
        let mut stream = (first.batch.record_count > 0).then(|| Self::new(first))?;
        for BatchBoundary {
            batch,
            bytes_before,
        } in boundaries
        {
            let last = stream.last;
            let follows = (batch.base, bytes_before) == (last.next(), stream.end_bytes)
                && (batch.index, batch.op) > (last.index, last.op)
                && batch.time_ms >= last.time_ms
                && batch.record_count > 0;
            follows.then(|| stream.push(batch))?;
        }
        Some(stream)
    }

    /// Returns whether the batches end with the stream, are not ahead of `state`, and are not cut by
    /// a chunk or a seal.
    fn matches(&self, stream: &Stream, state: &State) -> bool {
        let is_uncut = |at| {
            self.boundaries(at)
                .next()
                .is_none_or(|it| it.batch.base >= at)
        };
        self.last.next() == stream.next
            && state
                .applied()
                .is_some_and(|applied| self.last.index <= applied.index)
            && self.last.time_ms <= state.time_ms()
            && is_uncut(stream.shipped)
            && stream
                .open_seals
                .iter()
                .all(|seal| is_uncut(Offset::new(seal.next_offset)))
    }
}
