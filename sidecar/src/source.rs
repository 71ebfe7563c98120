//! A bounded read-ahead buffer for one stream. It reads chunks while the application lags, and live
//! batches once it has caught up.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use pyramid_client::budget::BytePermit;
use pyramid_client::read::{self, Batches, ReadEvent};
use pyramid_client::{ByteBudget, Client, Reader};
use pyramid_protocol::limits::PUSH_BYTES_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset, Position, StreamName, batch};
use tokio::time::{Instant, sleep_until};

use crate::metrics::Metrics;

/// The maximum size of the tag and length that precede a batch in a push.
const FIELD_LEN_MAX: usize = 6;

/// The read-ahead limit per stream while at least half of the budget is free: one push in flight and
/// two more.
const READ_AHEAD_BYTES: usize = 3 * PUSH_BYTES_MAX;
/// The limit otherwise. It is small, because a stalled stream may have to discard what it has read.
const SCARCE_READ_AHEAD_BYTES: usize = 512 << 10;

/// The time without progress after which a stream gives up what other streams are waiting for.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads one stream, starting at a position.
pub(crate) struct StreamSource {
    context: ReadContext,
    stream: StreamName,
    /// The reader, which is opened whenever there is none and the buffer is empty.
    reader: Option<Reader>,
    /// The time of the reader's last item.
    read_at: Instant,
    /// The start of the first buffered batch, in the stream's current epoch.
    position: Position,
    buffered: VecDeque<BufferedBatch>,
    buffered_bytes: usize,
    stream_next: Offset,
    /// The end of the stream as last reported by the Writer.
    stream_end: Option<StreamEnd>,
    /// Whether the read has caught up and has received only live records since.
    is_live: bool,
    /// The error that terminated the read.
    error: Option<read::Error>,
    /// The reason why the Writer is currently unreachable.
    interruption: Option<String>,
}

/// The end of a stream and the time at which it was observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamEnd {
    pub(crate) end: Offset,
    pub(crate) at: Instant,
}

struct BufferedBatch {
    /// The batch as it is pushed. The records of `batch` are a slice of it.
    encoded: Bytes,
    batch: Batch,
    // The permit holds the batch's share of the memory budget.
    _permit: BytePermit,
}

/// The batches for one push. The last one may omit trailing records.
#[derive(Debug)]
pub(crate) struct PushContent {
    pub(crate) batches: Vec<Bytes>,
    pub(crate) records: u64,
    pub(crate) next: Position,
    /// Set if the push has no records, but moves the application to `next`.
    pub(crate) omitted: Option<pb::Omitted>,
}

impl PushContent {
    /// Returns a push that only queries the application's position.
    pub(crate) fn empty(next: Position) -> Self {
        Self { batches: Vec::new(), records: 0, next, omitted: None }
    }

    /// Returns a push that moves the application past the records from `first` to `next`.
    pub(crate) fn omit(cause: pb::OmissionCause, first: Position, next: Position) -> Self {
        let omitted = pb::Omitted { cause: cause.into(), position: Some(first.into()) };
        Self { omitted: Some(omitted), ..Self::empty(next) }
    }
}

/// The resources that the streams of a subscription share for reading.
#[derive(Clone, Debug)]
pub(crate) struct ReadContext {
    pub(crate) client: Client,
    pub(crate) fetcher: Option<pyramid_storage::Fetcher>,
    pub(crate) budget: ByteBudget,
    pub(crate) metrics: Metrics,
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
    /// Creates a source that starts reading at `position` when it is first polled.
    pub(crate) fn open(
        read_context: &ReadContext,
        stream: &StreamName,
        position: Position,
    ) -> Self {
        Self {
            context: read_context.clone(),
            stream: stream.clone(),
            reader: None,
            read_at: Instant::now(),
            position,
            buffered: VecDeque::new(),
            buffered_bytes: 0,
            stream_next: position.offset,
            stream_end: None,
            is_live: false,
            error: None,
            interruption: None,
        }
    }

    /// Reads the next item into the buffer if it has capacity. If the stream has records to push
    /// and has not read for a while, it closes the reader once another stream needs to open a chunk.
    /// This method is cancel safe.
    pub(crate) async fn read_ahead(&mut self) {
        let (budget, stalls_at) = (self.context.budget.clone(), self.read_at + STALL_TIMEOUT);
        let may_close = self.reader.is_some() && !self.buffered.is_empty();
        let contended = async {
            sleep_until(stalls_at).await;
            budget.wait_for_chunk_contention().await;
        };
        tokio::select! {
            biased;
            () = self.fill(), if self.can_read_more() => {}
            () = contended, if may_close => (self.reader, self.is_live) = (None, false),
            () = std::future::pending() => {}
        }
    }

    async fn fill(&mut self) {
        let reader = self.reader.get_or_insert_with(|| {
            let options = read::Options {
                follow: true,
                fetcher: self.context.fetcher.clone(),
                budget: self.context.budget.clone(),
                ..read::Options::from_position(self.stream.clone(), self.position)
            };
            Reader::new(self.context.client.clone(), options)
        });
        let item = reader.next().await;
        self.read_at = Instant::now();
        match item {
            Some(Ok(ReadEvent::Started { position, first_offset: _, next_offset, is_stale })) => {
                self.interruption = None;
                // All buffered records precede a position that is valid in this epoch.
                self.position.epoch = position.epoch;
                self.is_live = false;
                if is_stale {
                    self.stream_next = self.stream_next.max(next_offset);
                } else {
                    self.observe_end(next_offset);
                }
            }
            Some(Ok(ReadEvent::Batches(batches))) => {
                if let Err(error) = self.buffer(batches) {
                    self.error = Some(read::Error::NoAnswer { last: error.to_string() });
                }
            }
            Some(Ok(ReadEvent::CaughtUp(next))) => self.handle_caught_up(next),
            Some(Ok(ReadEvent::Interrupted(message))) => {
                self.context.metrics.read_failures.inc();
                self.is_live = false;
                self.interruption = Some(message);
            }
            Some(Err(error)) => {
                self.context.metrics.read_failures.inc();
                self.error = Some(error);
            }
            None => {
                let last = "the read from the Writer ended unexpectedly".to_owned();
                self.error.get_or_insert(read::Error::NoAnswer { last });
            }
        }
    }

    /// Records the end of the stream that the Writer reported.
    fn observe_end(&mut self, end: Offset) {
        self.stream_next = self.stream_next.max(end);
        self.stream_end = Some(StreamEnd { end, at: Instant::now() });
    }

    fn handle_caught_up(&mut self, end: Offset) {
        self.is_live = true;
        self.observe_end(end);
    }

    /// Returns the last known end of the stream, or `None` before the Writer has reported one.
    /// While the read is live and the buffer is empty, the end is the current position.
    pub(crate) fn end_of_stream(&self) -> Option<StreamEnd> {
        if self.is_live && self.buffered.is_empty() && self.interruption.is_none() {
            return Some(StreamEnd { end: self.position.offset, at: Instant::now() });
        }
        self.stream_end
    }

    fn buffer(&mut self, batches: Batches) -> Result<(), batch::Error> {
        let Batches { batches, mut permit, origin } = batches;
        let bytes = batches.iter().map(Batch::encoded_len).sum();
        self.context.metrics.record_read(origin, bytes);
        for batch in batches {
            // Copy once here, so that pushes and retries need no copy and a small batch does not
            // pin a whole frame in memory.
            let encoded = batch.encode();
            let batch = Batch::decode(encoded.clone())?;
            self.buffered_bytes += encoded.len();
            self.stream_next = self.stream_next.max(batch.next_offset());
            let permit = permit.split(encoded.len());
            self.buffered.push_back(BufferedBatch { encoded, batch, _permit: permit });
        }
        Ok(())
    }

    /// Buffers the items that are available without waiting, up to a full push.
    pub(crate) fn fill_available(&mut self) {
        while self.can_read_more() && !self.is_full() {
            if self.fill().now_or_never().is_none() {
                return;
            }
        }
    }

    /// Returns whether the buffer has capacity and the read is still running.
    fn can_read_more(&self) -> bool {
        let is_scarce = !self.context.budget.is_half_free();
        let max = if is_scarce { SCARCE_READ_AHEAD_BYTES } else { READ_AHEAD_BYTES };
        let can_open = self.reader.is_some() || self.buffered.is_empty();
        self.buffered_bytes < max && can_open && self.error.is_none()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.buffered.is_empty()
    }

    /// Returns whether the buffer holds a full push.
    fn is_full(&self) -> bool {
        self.buffered_bytes >= PUSH_BYTES_MAX
    }

    /// Returns the error that ended the read. The records before a damaged chunk are pushed first,
    /// because reading them again would only end at the same chunk.
    pub(crate) fn error(&self) -> Option<&read::Error> {
        let is_damage = match &self.error {
            Some(read::Error::Refused(refusal)) => refusal.reason() == pb::Reason::Damaged,
            Some(read::Error::NoAnswer { .. }) | None => false,
        };
        self.error.as_ref().filter(|_| !is_damage || self.buffered.is_empty())
    }

    pub(crate) fn interruption(&self) -> Option<&str> {
        self.interruption.as_deref()
    }

    /// Returns the start of the next push, in the stream's current epoch.
    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Returns the offset after the last buffered record.
    pub(crate) fn buffer_end(&self) -> Offset {
        self.buffered.back().map_or(self.position.offset, |last| last.batch.next_offset())
    }

    /// Returns the append time of the first buffered record.
    pub(crate) fn first_time_ms(&self) -> Option<u64> {
        self.buffered.front().map(|front| front.batch.append_time_ms)
    }

    /// Returns the first buffered record, or `None` if it is missing or was corrupted in memory.
    pub(crate) fn first_record(&self) -> Option<pb::Record> {
        let batch = &self.buffered.front()?.batch;
        batch.verify().ok()?;
        Some(batch.iter().next()?.ok()?.1)
    }

    pub(crate) fn stream_next(&self) -> Offset {
        self.stream_next
    }

    /// Returns the batches for the next push, with at least one record. The first batch is
    /// shortened to stay within `bytes_max`, and the last one to stay within `records_max`.
    /// Fails if a batch that must be shortened was corrupted in memory.
    pub(crate) fn next_push(
        &self,
        bytes_max: usize,
        records_max: u64,
    ) -> Result<PushContent, batch::Error> {
        let too_large =
            self.buffered.front().filter(|it| it.encoded.len() + FIELD_LEN_MAX > bytes_max);
        let records_max = too_large.map_or(records_max, |first| {
            records_within(&first.batch, bytes_max).clamp(1, records_max)
        });
        let mut load = PushContent::empty(self.position);
        let mut bytes = 0;
        for BufferedBatch { encoded, batch, .. } in &self.buffered {
            let records = u64::from(batch.record_count).min(records_max - load.records);
            let next = Offset::new(batch.base_offset.get().saturating_add(records));
            let encoded = if next < batch.next_offset() {
                batch.keep_before(next)?.encode()
            } else {
                encoded.clone()
            };
            bytes += encoded.len() + FIELD_LEN_MAX;
            if bytes > bytes_max && !load.batches.is_empty() {
                break;
            }
            load.batches.push(encoded);
            load.records += records;
            load.next.offset = next;
            if load.records == records_max {
                break;
            }
        }
        Ok(load)
    }

    /// Discards the records before `stored`. Returns false if that position is outside the buffer,
    /// in which case the stream must be reopened.
    pub(crate) fn advance(&mut self, stored: Position) -> Result<bool, batch::Error> {
        let end = self.buffer_end();
        let same_history =
            (stored.stream_id, stored.epoch) == (self.position.stream_id, self.position.epoch);
        if !same_history || stored.offset < self.position.offset || stored.offset > end {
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
        Ok(true)
    }
}

/// Returns the number of leading records with which a batch stays within `bytes_max` in a push.
fn records_within(batch: &Batch, bytes_max: usize) -> u64 {
    let sizes = batch.iter().map_while(Result::ok).scan(batch::FIXED_LEN, |bytes, (_, record)| {
        let len = prost::Message::encoded_len(&record);
        *bytes += 1 + prost::length_delimiter_len(len) + len;
        Some(*bytes + FIELD_LEN_MAX)
    });
    sizes.take_while(|bytes| *bytes <= bytes_max).count() as u64
}

#[cfg(test)]
mod tests {
    use pyramid_client::connection;
    use pyramid_client::read::BatchOrigin;
    use pyramid_protocol::limits::APPEND_BYTES_MAX;
    use pyramid_protocol::{Records, StreamId};

    use super::*;

    fn position_at(offset: u64) -> Position {
        Position { stream_id: StreamId::new(7).unwrap(), epoch: 1, offset: Offset::new(offset) }
    }

    /// Returns a batch of `count` records with an encoded size of about `bytes`.
    fn batch(base: u64, count: usize, bytes: usize) -> Batch {
        let value = vec![b'x'; bytes / count];
        let record = pb::Record { value: value.into(), ..pb::Record::default() };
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
        };
        let mut source = StreamSource::open(&read_context, &"a".parse().unwrap(), position_at(10));
        assert!(source.fill().now_or_never().is_none(), "this opens the reader");
        let permit = budget.share().acquire(batches.iter().map(Batch::encoded_len).sum()).await;
        source.buffer(Batches { batches, permit, origin: BatchOrigin::Writer }).unwrap();
        (source, budget)
    }

    fn offsets(load: &PushContent) -> Vec<u64> {
        let batches = load.batches.iter().map(|bytes| Batch::decode(bytes.clone()).unwrap());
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
        for (records_max, counts) in
            [(1, vec![1]), (2, vec![2]), (3, vec![2, 1]), (5, vec![2, 3]), (6, vec![2, 3])]
        {
            let load = source.next_push(usize::MAX, records_max).unwrap();
            let batches = load.batches.iter().map(|bytes| Batch::decode(bytes.clone()).unwrap());
            let batches: Vec<Batch> = batches.collect();
            assert!(batches.iter().all(|batch| batch.verify().is_ok()));
            assert_eq!(batches.iter().map(|batch| batch.record_count).collect::<Vec<_>>(), counts);
            let records = records_max.min(5);
            assert_eq!((load.records, load.next), (records, position_at(10 + records)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn accepted_batches_are_released() {
        let (mut source, budget) = source(vec![batch(10, 2, 100), batch(12, 2, 100)]).await;
        assert_eq!(source.advance(position_at(12)), Ok(true));
        assert_eq!(offsets(&source.next_push(usize::MAX, u64::MAX).unwrap()), [12]);
        assert_eq!(source.advance(position_at(13)), Ok(true));
        let load = source.next_push(usize::MAX, u64::MAX).unwrap();
        assert_eq!((offsets(&load), load.records, load.next), (vec![13], 1, position_at(14)));
        Batch::decode(load.batches[0].clone()).unwrap().verify().unwrap();
        assert_eq!(source.advance(position_at(14)), Ok(true));
        assert_eq!((source.is_empty(), source.buffered_bytes, budget.free()), (true, 0, 64 << 20));
    }

    #[tokio::test(start_paused = true)]
    async fn position_outside_the_buffer_needs_a_new_read() {
        let elsewhere = [
            position_at(9),
            position_at(15),
            Position { epoch: 2, ..position_at(12) },
            Position { stream_id: StreamId::new(8).unwrap(), ..position_at(12) },
        ];
        let (mut source, _budget) = source(vec![batch(10, 4, 100)]).await;
        for stored in elsewhere {
            assert_eq!(source.advance(stored), Ok(false), "{stored}");
        }
        assert_eq!(source.advance(position_at(10)), Ok(true));
        assert_eq!(source.next_push(usize::MAX, u64::MAX).unwrap().next, position_at(14));
    }

    fn large_batch(base: u64) -> Batch {
        batch(base, 2, APPEND_BYTES_MAX - 100)
    }

    async fn next_batches(base: u64, budget: &ByteBudget) -> Batches {
        let permit = budget.share().acquire(1).await;
        Batches { batches: vec![large_batch(base)], permit, origin: BatchOrigin::Writer }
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
            source.buffer(next_batches(base, &budget).await).unwrap();
        }
        assert!(!source.can_read_more());
    }

    #[tokio::test(start_paused = true)]
    async fn stream_end_is_current_only_when_live_and_empty() {
        let (mut source, _budget) = source(vec![batch(10, 2, 100)]).await;
        assert_eq!(source.end_of_stream(), None);
        let started = Instant::now();
        let stream_end = |end, at| Some(StreamEnd { end: Offset::new(end), at });
        source.observe_end(Offset::new(20));
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(source.end_of_stream(), stream_end(20, started));
        // The buffer is empty, but the Writer has not reported that the read has caught up.
        source.advance(position_at(12)).unwrap();
        assert_eq!(source.end_of_stream(), stream_end(20, started));
        source.handle_caught_up(Offset::new(12));
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(source.end_of_stream(), stream_end(12, Instant::now()));
    }
}
