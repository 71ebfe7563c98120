//! [`ReadBuffer`]: the records that were read for one shard, from which its pushes are built. This
//! module performs no I/O.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use pyramid_client::read;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset, Position, batch};
use tokio::time::Instant;

use super::stream::{BufferedBatch, ReadStatus, StreamEnd};

/// The maximum size of the tag and length that precede a batch in a push.
const FIELD_LEN_MAX: usize = 6;

/// The records of a shard that follow the application's position.
pub(crate) struct ReadBuffer {
    /// The position up to which all records were consumed, in the stream's current epoch.
    position: Position,
    /// The offset up to which the stream was examined.
    scanned: Offset,
    buffered: VecDeque<BufferedBatch>,
    status: ReadStatus,
}

/// The batches for one push. The last one may omit trailing records.
#[derive(Debug)]
pub(crate) struct PushContent {
    pub(crate) batches: Vec<Bytes>,
    pub(crate) records: u64,
    /// The offsets of the records, in ascending order. There is a gap between any two ranges.
    pub(crate) runs: Vec<Range<Offset>>,
    pub(crate) next: Position,
    /// Set if the push has no records, but moves the application to `next`.
    pub(crate) omitted: Option<pb::Omitted>,
}

impl PushContent {
    /// Returns a push that only queries the application's position.
    pub(crate) fn empty(next: Position) -> Self {
        Self {
            batches: Vec::new(),
            records: 0,
            runs: Vec::new(),
            next,
            omitted: None,
        }
    }

    /// Returns a push that moves the application past the records from `first` to `next`.
    pub(crate) fn omit(cause: pb::OmissionCause, first: Position, next: Position) -> Self {
        let omitted = pb::Omitted {
            cause: cause.into(),
            position: Some(first.into()),
        };
        Self {
            omitted: Some(omitted),
            ..Self::empty(next)
        }
    }

    /// Adds a batch that has the records at `offsets`.
    fn add(&mut self, encoded: Bytes, offsets: Range<Offset>) {
        self.batches.push(encoded);
        self.records += offsets.end.get() - offsets.start.get();
        match self.runs.last_mut() {
            Some(last) if last.end == offsets.start => last.end = offsets.end,
            _ => self.runs.push(offsets),
        }
    }
}

impl ReadBuffer {
    /// Creates an empty buffer for a read that starts at `position`.
    pub(crate) fn new(position: Position) -> Self {
        Self {
            position,
            scanned: position.offset,
            buffered: VecDeque::new(),
            status: ReadStatus {
                stream_next: position.offset,
                ..ReadStatus::default()
            },
        }
    }

    /// Adds the shard's records up to `scanned`, and takes the status of the read at that position.
    pub(crate) fn extend(
        &mut self,
        batches: Vec<BufferedBatch>,
        scanned: Position,
        status: ReadStatus,
    ) {
        self.buffered.extend(batches);
        // All buffered records precede a position that is valid in a new epoch.
        self.position.epoch = scanned.epoch;
        self.scanned = scanned.offset;
        let known = self.status.stream_next.max(scanned.offset);
        // The buffered records may reach the end that a closed read has reported.
        let last_end = self.status.stream_end.filter(|_| !self.is_empty());
        self.status = ReadStatus {
            stream_end: status.stream_end.or(last_end),
            stream_next: status.stream_next.max(known),
            ..status
        };
    }

    /// Returns the last known end of the stream, or `None` before the Writer has reported one.
    /// While the read is live and the buffer is empty, the end is the scanned position.
    pub(crate) fn end_of_stream(&self, now: Instant) -> Option<StreamEnd> {
        if self.status.is_live && self.buffered.is_empty() {
            return Some(StreamEnd {
                end: self.scanned,
                at: now,
            });
        }
        self.status.stream_end
    }

    /// Returns whether no record is buffered. A shard may still have scanned records of others.
    pub(crate) fn is_empty(&self) -> bool {
        self.buffered.is_empty()
    }

    /// Returns the error that ended the read, which applies to the scanned position. The records
    /// before a damaged chunk are pushed first, because reading them again would only end at the
    /// same chunk.
    pub(crate) fn error(&self) -> Option<&read::Error> {
        let is_damage = match &self.status.error {
            Some(read::Error::Refused(refusal)) => refusal.reason() == pb::Reason::Damaged,
            Some(read::Error::NoAnswer { .. }) | None => false,
        };
        self.status
            .error
            .as_ref()
            .filter(|_| !is_damage || self.buffered.is_empty())
    }

    pub(crate) fn waits_for_shards(&self) -> bool {
        self.status.waits_for_shards
    }

    pub(crate) fn interruption(&self) -> Option<&str> {
        self.status.interruption.as_deref()
    }

    /// Returns the position up to which all records were consumed, in the stream's current epoch.
    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Returns the position up to which the stream was examined, in its current epoch.
    pub(crate) fn scanned(&self) -> Position {
        Position {
            offset: self.scanned,
            ..self.position
        }
    }

    /// Returns the position of the first buffered record.
    pub(crate) fn first(&self) -> Option<Position> {
        let offset = self.buffered.front()?.batch.base_offset;
        Some(Position {
            offset,
            ..self.position
        })
    }

    /// Returns the position after the erased records and those of other shards that follow `stored`,
    /// if there are any.
    pub(crate) fn passed(&self, stored: Position) -> Option<Position> {
        let next = self.first().unwrap_or(self.scanned());
        (next.epoch == stored.epoch && next.offset > stored.offset).then_some(next)
    }

    /// Returns a range with all erased offsets between the position and `next`, if there are any.
    pub(crate) fn erased_before(&self, next: Offset) -> Option<Range<Offset>> {
        let pushed = self
            .buffered
            .partition_point(|it| it.batch.base_offset < next);
        let gaps = self.buffered.iter().map(|it| &it.erased_before);
        gaps.chain([&self.status.erased])
            .take(pushed + 1)
            .flatten()
            .map(|it| it.start.max(self.position.offset)..it.end.min(next))
            .filter(|it| !it.is_empty())
            .reduce(|first, last| first.start..last.end)
    }

    /// Returns the offset after the last buffered record.
    pub(crate) fn records_end(&self) -> Offset {
        self.buffered
            .back()
            .map_or(self.position.offset, |last| last.batch.next_offset())
    }

    /// Returns the append time of the first buffered record.
    pub(crate) fn first_time_ms(&self) -> Option<u64> {
        self.buffered
            .front()
            .map(|front| front.batch.append_time_ms)
    }

    /// Returns the first buffered record, or `None` if it is missing or was corrupted in memory.
    pub(crate) fn first_record(&self) -> Option<pb::Record> {
        let batch = &self.buffered.front()?.batch;
        batch.verify().ok()?;
        Some(batch.iter().next()?.ok()?.1)
    }

    /// Returns the offsets of the buffered records with this key, in ascending order.
    pub(crate) fn offsets_of_key(
        &self,
        key: &[u8],
        within: Range<Offset>,
    ) -> impl Iterator<Item = Offset> {
        let Range { start, end } = within;
        let first = self
            .buffered
            .partition_point(|it| it.batch.next_offset() <= start);
        self.buffered
            .range(first..)
            .flat_map(|it| it.batch.keys().map_while(Result::ok))
            .take_while(move |(offset, _)| *offset < end)
            .filter(move |(offset, found)| *offset >= start && *found == key)
            .map(|(offset, _)| offset)
    }

    pub(crate) fn stream_next(&self) -> Offset {
        self.status.stream_next
    }

    /// Returns the batches for the next push, with at least one record. The first batch is
    /// shortened to stay within `bytes_max`, and the last one to stay within `records_max`.
    /// The push ends at the first record that it leaves out, or else at the scanned position.
    /// Fails if a batch that must be shortened was corrupted in memory.
    pub(crate) fn next_push(
        &self,
        bytes_max: usize,
        records_max: u64,
    ) -> Result<PushContent, batch::Error> {
        let too_large = self
            .buffered
            .front()
            .filter(|it| it.encoded.len() + FIELD_LEN_MAX > bytes_max);
        let records_max = too_large.map_or(records_max, |first| {
            records_within(&first.batch, bytes_max).clamp(1, records_max)
        });
        let mut content = PushContent::empty(self.scanned());
        let mut bytes = 0;
        for BufferedBatch { encoded, batch, .. } in &self.buffered {
            let records = u64::from(batch.record_count).min(records_max - content.records);
            let next = Offset::new(batch.base_offset.get().saturating_add(records));
            let encoded = if records > 0 && next < batch.next_offset() {
                batch.keep_before(next)?.encode()
            } else {
                encoded.clone()
            };
            bytes += encoded.len() + FIELD_LEN_MAX;
            if records == 0 || (bytes > bytes_max && !content.batches.is_empty()) {
                content.next.offset = batch.base_offset;
                break;
            }
            content.add(encoded, batch.base_offset..next);
            if next < batch.next_offset() {
                content.next.offset = next;
                break;
            }
        }
        Ok(content)
    }

    /// Discards the records before `stored`. Returns false if that position is outside the scanned
    /// range, in which case the stream must be reopened.
    pub(crate) fn advance(&mut self, stored: Position) -> Result<bool, batch::Error> {
        let same_history =
            (stored.stream_id, stored.epoch) == (self.position.stream_id, self.position.epoch);
        if !same_history || !(self.position.offset..=self.scanned).contains(&stored.offset) {
            return Ok(false);
        }
        while let Some(front) = self.buffered.front_mut() {
            if front.batch.base_offset >= stored.offset {
                break;
            }
            if front.batch.next_offset() <= stored.offset {
                self.buffered.pop_front();
            } else {
                front.encoded = front.batch.skip_to(stored.offset)?.encode();
                front.batch = Batch::decode(front.encoded.clone())?;
            }
        }
        self.position.offset = stored.offset;
        Ok(true)
    }
}

/// Returns the number of leading records with which a batch stays within `bytes_max` in a push.
fn records_within(batch: &Batch, bytes_max: usize) -> u64 {
    let sizes = batch
        .iter()
        .map_while(Result::ok)
        .scan(batch::FIXED_LEN, |bytes, (_, record)| {
            let len = prost::Message::encoded_len(&record);
            *bytes += 1 + prost::length_delimiter_len(len) + len;
            Some(*bytes + FIELD_LEN_MAX)
        });
    sizes.take_while(|bytes| *bytes <= bytes_max).count() as u64
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pyramid_client::ReadBudget;
    use pyramid_client::read::ReadEvent;
    use pyramid_protocol::{Records, StreamId};

    use super::*;
    use crate::metrics::Metrics;

    fn position_at(offset: u64) -> Position {
        Position {
            stream_id: StreamId::new(7).unwrap(),
            epoch: 1,
            offset: Offset::new(offset),
        }
    }

    /// Returns a batch of `count` records with an encoded size of about `bytes`.
    fn batch(base: u64, count: usize, bytes: usize) -> Batch {
        let value = vec![b'x'; bytes / count];
        let record = pb::Record {
            value: value.into(),
            ..pb::Record::default()
        };
        let records = Records::encode(&vec![record; count]).unwrap();
        Batch::new(Offset::new(base), 1, &records)
    }

    /// Returns a buffer at offset 10 with these batches, and its budget.
    async fn buffer(batches: Vec<Batch>) -> (ReadBuffer, ReadBudget) {
        let budget = ReadBudget::new(64 << 20);
        let bytes = batches.iter().map(Batch::encoded_len).sum();
        let mut permit = budget.share().acquire(bytes).await;
        let scanned = position_at(batches.last().unwrap().next_offset().get());
        let copies = batches
            .iter()
            .map(|batch| BufferedBatch::copy(batch, &mut permit));
        let mut buffer = ReadBuffer::new(position_at(10));
        buffer.extend(copies.collect(), scanned, ReadStatus::default());
        (buffer, budget)
    }

    fn offsets(content: &PushContent) -> Vec<u64> {
        let batches = content
            .batches
            .iter()
            .map(|bytes| Batch::decode(bytes.clone()).unwrap());
        batches.map(|batch| batch.base_offset.get()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn push_has_whole_batches_up_to_the_byte_limit() {
        let batches = [batch(10, 2, 100), batch(12, 2, 100), batch(14, 2, 100)];
        let two = batches[0].encoded_len() + batches[1].encoded_len() + 2 * FIELD_LEN_MAX;
        let (buffer, _budget) = buffer(batches.to_vec()).await;
        for (bytes_max, base_offsets, next) in [
            (0, vec![10], 11),
            (two / 2 - 1, vec![10], 11),
            (two / 2, vec![10], 12),
            (two - 1, vec![10], 12),
            (two, vec![10, 12], 14),
            (usize::MAX, vec![10, 12, 14], 16),
        ] {
            let content = buffer.next_push(bytes_max, u64::MAX).unwrap();
            assert_eq!(offsets(&content), base_offsets, "at most {bytes_max}");
            assert_eq!(
                (content.records, content.next),
                (next - 10, position_at(next))
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn record_limit_splits_the_last_batch() {
        let (buffer, _budget) = buffer(vec![batch(10, 2, 100), batch(12, 3, 100)]).await;
        for (records_max, counts) in [
            (1, vec![1]),
            (2, vec![2]),
            (3, vec![2, 1]),
            (5, vec![2, 3]),
            (6, vec![2, 3]),
        ] {
            let content = buffer.next_push(usize::MAX, records_max).unwrap();
            let batches = content
                .batches
                .iter()
                .map(|bytes| Batch::decode(bytes.clone()).unwrap());
            let batches: Vec<Batch> = batches.collect();
            assert!(batches.iter().all(|batch| batch.verify().is_ok()));
            assert_eq!(
                batches
                    .iter()
                    .map(|batch| batch.record_count)
                    .collect::<Vec<_>>(),
                counts
            );
            let records = records_max.min(5);
            assert_eq!(
                (content.records, content.next),
                (records, position_at(10 + records))
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn accepted_batches_are_released() {
        let (mut buffer, budget) = buffer(vec![batch(10, 2, 100), batch(12, 2, 100)]).await;
        assert_eq!(buffer.advance(position_at(12)), Ok(true));
        assert_eq!(
            offsets(&buffer.next_push(usize::MAX, u64::MAX).unwrap()),
            [12]
        );
        assert_eq!(buffer.advance(position_at(13)), Ok(true));
        let content = buffer.next_push(usize::MAX, u64::MAX).unwrap();
        assert_eq!(
            (offsets(&content), content.records, content.next),
            (vec![13], 1, position_at(14))
        );
        Batch::decode(content.batches[0].clone())
            .unwrap()
            .verify()
            .unwrap();
        assert_eq!(buffer.advance(position_at(14)), Ok(true));
        assert_eq!((buffer.is_empty(), budget.free()), (true, 64 << 20));
    }

    #[tokio::test(start_paused = true)]
    async fn position_outside_the_buffer_needs_a_new_read() {
        let elsewhere = [
            position_at(9),
            position_at(15),
            Position {
                epoch: 2,
                ..position_at(12)
            },
            Position {
                stream_id: StreamId::new(8).unwrap(),
                ..position_at(12)
            },
        ];
        let (mut buffer, _budget) = buffer(vec![batch(10, 4, 100)]).await;
        for stored in elsewhere {
            assert_eq!(buffer.advance(stored), Ok(false), "{stored}");
        }
        assert_eq!(buffer.advance(position_at(10)), Ok(true));
        assert_eq!(
            buffer.next_push(usize::MAX, u64::MAX).unwrap().next,
            position_at(14)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn stream_end_is_current_only_when_live_and_empty() {
        let (mut buffer, _budget) = buffer(vec![batch(10, 2, 100)]).await;
        assert_eq!(buffer.end_of_stream(Instant::now()), None);
        let started = Instant::now();
        let stream_end = |end, at| {
            Some(StreamEnd {
                end: Offset::new(end),
                at,
            })
        };
        buffer.status.observe_end(Offset::new(20));
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(
            buffer.end_of_stream(Instant::now()),
            stream_end(20, started)
        );
        // The buffer is empty, but the Writer has not reported that the read has caught up.
        buffer.advance(position_at(12)).unwrap();
        assert_eq!(
            buffer.end_of_stream(Instant::now()),
            stream_end(20, started)
        );
        let caught_up = Some(Ok(ReadEvent::CaughtUp(Offset::new(12))));
        buffer.status.apply(caught_up, &mut 1, &Metrics::default());
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(
            buffer.end_of_stream(Instant::now()),
            stream_end(12, Instant::now())
        );
    }
}
