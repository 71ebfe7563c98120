//! A bounded read-ahead buffer for one cursor. It reads chunks while the application lags, and live
//! batches once it has caught up. The buffer of a shard has only that shard's records.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use pyramid_client::read::{self, Batches};
use pyramid_client::{ByteBudget, Client, Reader};
use pyramid_protocol::limits::PUSH_BYTES_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Cursor, Offset, Position, Shard, StreamName, batch};
use tokio::time::{Instant, sleep_until};

use crate::metrics::Metrics;
use crate::shared_reads::{ShardReader, ShardUpdate, SharedReads};
pub(crate) use crate::stream_read::StreamEnd;
use crate::stream_read::{BufferedBatch, ReadStatus, ReadTarget};

/// The maximum size of the tag and length that precede a batch in a push.
const FIELD_LEN_MAX: usize = 6;

/// The time without progress after which a stream gives up what other streams are waiting for.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads one stream or shard, starting at a position.
pub(crate) struct StreamSource {
    target: ReadTarget,
    /// The reader of a whole stream, which is opened whenever there is none and the buffer is empty.
    reader: Option<Reader>,
    /// The time of the reader's last item.
    read_at: Instant,
    /// Set for a shard, which never has a reader of its own.
    shard_reader: Option<ShardReader>,
    /// The position up to which all records were consumed, in the stream's current epoch.
    position: Position,
    /// The offset up to which the stream was examined.
    scanned: Offset,
    buffered: VecDeque<BufferedBatch>,
    buffered_bytes: usize,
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

/// The resources that the streams of a subscription share for reading.
#[derive(Clone, Debug)]
pub(crate) struct ReadContext {
    pub(crate) client: Client,
    pub(crate) fetcher: Option<pyramid_storage::Fetcher>,
    pub(crate) budget: ByteBudget,
    pub(crate) metrics: Metrics,
    pub(crate) shared: SharedReads,
}

impl ReadContext {
    /// Lets the Writer read the record at `position`. Returns its refusal, if it has one.
    pub(crate) async fn probe(
        &self,
        stream: &StreamName,
        position: Position,
    ) -> Option<pb::Refusal> {
        let options = read::Options {
            max_records: 1,
            budget: self.budget.clone(),
            ..read::Options::from_position(stream.clone(), position)
        };
        let mut reader = Reader::new(self.client.clone(), options);
        while let Some(item) = reader.next().await {
            if let Err(read::Error::Refused(refusal)) = item {
                return Some(*refusal);
            }
        }
        None
    }
}

impl StreamSource {
    /// Creates a source that starts reading at `position`.
    pub(crate) fn open(read_context: &ReadContext, cursor: &Cursor, position: Position) -> Self {
        let ReadContext {
            client,
            fetcher,
            budget,
            metrics,
            shared,
        } = read_context.clone();
        let target = ReadTarget {
            stream: cursor.stream.clone(),
            client,
            fetcher,
            budget,
            metrics,
        };
        let is_shard = cursor.shard != Shard::WHOLE;
        let mut source = Self {
            shard_reader: is_shard.then(|| shared.join(&target, cursor.shard, position)),
            target,
            reader: None,
            read_at: Instant::now(),
            position,
            scanned: position.offset,
            buffered: VecDeque::new(),
            buffered_bytes: 0,
            status: ReadStatus {
                stream_next: position.offset,
                ..ReadStatus::default()
            },
        };
        source.collect_shared();
        source
    }

    /// Reads the next item into the buffer if it has capacity. If the stream has records to push
    /// and has not read for a while, it closes the reader once another stream needs to open a chunk.
    /// This method is cancel safe.
    pub(crate) async fn read_ahead(&mut self) {
        if let Some(shard_reader) = &self.shard_reader {
            shard_reader.changed().await;
            self.collect_shared();
            return;
        }
        let (budget, stalls_at) = (self.target.budget.clone(), self.read_at + STALL_TIMEOUT);
        let may_close = self.reader.is_some() && !self.buffered.is_empty();
        let contended = async {
            sleep_until(stalls_at).await;
            budget.wait_for_chunk_contention().await;
        };
        tokio::select! {
            biased;
            () = self.fill(), if self.can_read_more() => {}
            () = contended, if may_close => (self.reader, self.status.is_live) = (None, false),
            () = std::future::pending() => {}
        }
    }

    async fn fill(&mut self) {
        let reader = self
            .reader
            .get_or_insert_with(|| self.target.open(self.position));
        let item = reader.next().await;
        self.read_at = Instant::now();
        // All buffered records precede a position that is valid in a new epoch.
        if let Some(read) = self
            .status
            .apply(item, &mut self.position.epoch, &self.target.metrics)
        {
            self.buffer(read);
        }
    }

    fn buffer(&mut self, read: Batches) {
        let Batches {
            batches,
            mut permit,
            ..
        } = read;
        for batch in batches {
            self.scanned = batch.next_offset();
            self.buffered_bytes += batch.encoded_len();
            self.buffered
                .push_back(BufferedBatch::copy(&batch, &mut permit));
        }
    }

    /// For a shard, buffers what the shared reads have found, and reports what was consumed.
    fn collect_shared(&mut self) {
        let Some(shard_reader) = &mut self.shard_reader else {
            return;
        };
        let ShardUpdate {
            batches,
            scanned,
            status,
        } = shard_reader.collect(self.position.offset);
        self.buffered_bytes += batches.iter().map(|it| it.encoded.len()).sum::<usize>();
        self.buffered.extend(batches);
        (self.position.epoch, self.scanned) = (scanned.epoch, scanned.offset);
        let stream_next = status
            .stream_next
            .max(self.status.stream_next)
            .max(scanned.offset);
        self.status = ReadStatus {
            stream_next,
            ..status
        };
    }

    /// Buffers the items that are available without waiting, up to a full push.
    pub(crate) fn fill_available(&mut self) {
        self.collect_shared();
        while self.shard_reader.is_none() && self.can_read_more() && !self.is_full() {
            if self.fill().now_or_never().is_none() {
                return;
            }
        }
    }

    /// Returns whether the buffer has capacity and the read is still running.
    fn can_read_more(&self) -> bool {
        let has_room = self.buffered_bytes < self.target.read_ahead_bytes();
        let can_open = self.reader.is_some() || self.buffered.is_empty();
        has_room && can_open && self.status.error.is_none()
    }

    /// Returns the last known end of the stream, or `None` before the Writer has reported one.
    /// While the read is live and the buffer is empty, the end is the scanned position.
    pub(crate) fn end_of_stream(&self) -> Option<StreamEnd> {
        if self.status.is_live && self.buffered.is_empty() {
            return Some(StreamEnd {
                end: self.scanned,
                at: Instant::now(),
            });
        }
        self.status.stream_end
    }

    /// Returns whether no record is buffered. A shard may still have scanned records of others.
    pub(crate) fn is_empty(&self) -> bool {
        self.buffered.is_empty()
    }

    /// Returns whether the buffer holds a full push.
    fn is_full(&self) -> bool {
        self.buffered_bytes >= PUSH_BYTES_MAX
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

    /// Returns the offset of the first buffered record.
    pub(crate) fn first_offset(&self) -> Option<Offset> {
        self.buffered.front().map(|front| front.batch.base_offset)
    }

    /// Returns the offset after the last buffered record.
    pub(crate) fn buffer_end(&self) -> Offset {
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
        let mut load = PushContent::empty(self.scanned());
        let mut bytes = 0;
        for BufferedBatch { encoded, batch, .. } in &self.buffered {
            let records = u64::from(batch.record_count).min(records_max - load.records);
            let next = Offset::new(batch.base_offset.get().saturating_add(records));
            let encoded = if records > 0 && next < batch.next_offset() {
                batch.keep_before(next)?.encode()
            } else {
                encoded.clone()
            };
            bytes += encoded.len() + FIELD_LEN_MAX;
            if records == 0 || (bytes > bytes_max && !load.batches.is_empty()) {
                load.next.offset = batch.base_offset;
                break;
            }
            load.add(encoded, batch.base_offset..next);
            if next < batch.next_offset() {
                load.next.offset = next;
                break;
            }
        }
        Ok(load)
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
            let len = front.encoded.len();
            if front.batch.next_offset() <= stored.offset {
                self.buffered.pop_front();
                self.buffered_bytes -= len;
            } else {
                front.encoded = front.batch.skip_to(stored.offset)?.encode();
                front.batch = Batch::decode(front.encoded.clone())?;
                self.buffered_bytes -= len - front.encoded.len();
            }
        }
        self.position.offset = stored.offset;
        self.collect_shared();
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
    use pyramid_client::connection;
    use pyramid_client::read::{BatchOrigin, ReadEvent};
    use pyramid_protocol::limits::APPEND_BYTES_MAX;
    use pyramid_protocol::{Records, StreamId};

    use super::*;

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

    /// Returns a source at offset 10 that has buffered these batches, and its budget.
    async fn source(batches: Vec<Batch>) -> (StreamSource, ByteBudget) {
        let client = Client::new(connection::Options::tcp(vec!["127.0.0.1:1".to_owned()])).unwrap();
        let budget = ByteBudget::new(64 << 20);
        let read_context = ReadContext {
            client,
            fetcher: None,
            budget: budget.clone(),
            metrics: Metrics::default(),
            shared: SharedReads::default(),
        };
        let cursor = Cursor::from("a".parse::<StreamName>().unwrap());
        let mut source = StreamSource::open(&read_context, &cursor, position_at(10));
        assert!(
            source.fill().now_or_never().is_none(),
            "this opens the reader"
        );
        let permit = budget
            .share()
            .acquire(batches.iter().map(Batch::encoded_len).sum())
            .await;
        source.buffer(Batches {
            batches,
            permit,
            origin: BatchOrigin::Writer,
        });
        (source, budget)
    }

    fn offsets(load: &PushContent) -> Vec<u64> {
        let batches = load
            .batches
            .iter()
            .map(|bytes| Batch::decode(bytes.clone()).unwrap());
        batches.map(|batch| batch.base_offset.get()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn push_has_whole_batches_up_to_the_byte_limit() {
        let batches = [batch(10, 2, 100), batch(12, 2, 100), batch(14, 2, 100)];
        let two = batches[0].encoded_len() + batches[1].encoded_len() + 2 * FIELD_LEN_MAX;
        let (source, _budget) = source(batches.to_vec()).await;
        for (bytes_max, base_offsets, next) in [
            (0, vec![10], 11),
            (two / 2 - 1, vec![10], 11),
            (two / 2, vec![10], 12),
            (two - 1, vec![10], 12),
            (two, vec![10, 12], 14),
            (usize::MAX, vec![10, 12, 14], 16),
        ] {
            let load = source.next_push(bytes_max, u64::MAX).unwrap();
            assert_eq!(offsets(&load), base_offsets, "at most {bytes_max}");
            assert_eq!((load.records, load.next), (next - 10, position_at(next)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn record_limit_splits_the_last_batch() {
        let (source, _budget) = source(vec![batch(10, 2, 100), batch(12, 3, 100)]).await;
        for (records_max, counts) in [
            (1, vec![1]),
            (2, vec![2]),
            (3, vec![2, 1]),
            (5, vec![2, 3]),
            (6, vec![2, 3]),
        ] {
            let load = source.next_push(usize::MAX, records_max).unwrap();
            let batches = load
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
                (load.records, load.next),
                (records, position_at(10 + records))
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn accepted_batches_are_released() {
        let (mut source, budget) = source(vec![batch(10, 2, 100), batch(12, 2, 100)]).await;
        assert_eq!(source.advance(position_at(12)), Ok(true));
        assert_eq!(
            offsets(&source.next_push(usize::MAX, u64::MAX).unwrap()),
            [12]
        );
        assert_eq!(source.advance(position_at(13)), Ok(true));
        let load = source.next_push(usize::MAX, u64::MAX).unwrap();
        assert_eq!(
            (offsets(&load), load.records, load.next),
            (vec![13], 1, position_at(14))
        );
        Batch::decode(load.batches[0].clone())
            .unwrap()
            .verify()
            .unwrap();
        assert_eq!(source.advance(position_at(14)), Ok(true));
        assert_eq!(
            (source.is_empty(), source.buffered_bytes, budget.free()),
            (true, 0, 64 << 20)
        );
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
        let (mut source, _budget) = source(vec![batch(10, 4, 100)]).await;
        for stored in elsewhere {
            assert_eq!(source.advance(stored), Ok(false), "{stored}");
        }
        assert_eq!(source.advance(position_at(10)), Ok(true));
        assert_eq!(
            source.next_push(usize::MAX, u64::MAX).unwrap().next,
            position_at(14)
        );
    }

    fn large_batch(base: u64) -> Batch {
        batch(base, 2, APPEND_BYTES_MAX - 100)
    }

    async fn next_batches(base: u64, budget: &ByteBudget) -> Batches {
        let permit = budget.share().acquire(1).await;
        Batches {
            batches: vec![large_batch(base)],
            permit,
            origin: BatchOrigin::Writer,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn read_ahead_shrinks_under_memory_pressure() {
        let (mut source, budget) = source(vec![large_batch(10)]).await;
        assert!(source.can_read_more());
        let held = budget.share().acquire(40 << 20).await;
        assert!(!source.can_read_more());
        source.advance(position_at(12)).unwrap();
        assert!(source.can_read_more(), "one push is always read");
        drop(held);
        for base in [12, 14, 16, 18, 20] {
            assert!(source.can_read_more(), "{base}");
            source.buffer(next_batches(base, &budget).await);
        }
        assert!(!source.can_read_more());
    }

    #[tokio::test(start_paused = true)]
    async fn stream_end_is_current_only_when_live_and_empty() {
        let (mut source, _budget) = source(vec![batch(10, 2, 100)]).await;
        assert_eq!(source.end_of_stream(), None);
        let started = Instant::now();
        let stream_end = |end, at| {
            Some(StreamEnd {
                end: Offset::new(end),
                at,
            })
        };
        source.status.observe_end(Offset::new(20));
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(source.end_of_stream(), stream_end(20, started));
        // The buffer is empty, but the Writer has not reported that the read has caught up.
        source.advance(position_at(12)).unwrap();
        assert_eq!(source.end_of_stream(), stream_end(20, started));
        let caught_up = Some(Ok(ReadEvent::CaughtUp(Offset::new(12))));
        source.status.apply(caught_up, &mut 1, &Metrics::default());
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(source.end_of_stream(), stream_end(12, Instant::now()));
    }
}
