//! Reads live batches, which are in the write-ahead log but not yet in a committed chunk.
//!
//! An entry holds the appends of many streams. If it is not cached, only the wanted batches are read
//! from its segment, so that the cost of a stream does not depend on the others.

use std::io;

use bytes::Bytes;
use pyramid_protocol::batch::FIXED_LEN;
use pyramid_protocol::{Offset, StoredBatch, StreamId};
use pyramid_runtime::Priority;
use pyramid_state::entry::{self, BATCH_HEADER_LEN, StoredAppend, read_appends, stored_append};
use pyramid_state::live_index::LiveBatch;
use pyramid_state::view::View;
use pyramid_wal::{self as wal, Wal};

/// The size of the protobuf tag and length that precede a batch in a response.
const FIELD_LEN_MAX: usize = 6;

/// The maximum batch bytes that [`read_range`] looks up while it holds the lock of the [`View`].
const LOOKUP_BYTES_MAX: usize = 1 << 20;

/// A read with [`Priority::Low`] offers its core to other threads after this many bytes. They would
/// otherwise wait for the end of its time slice.
const YIELD_BYTES: usize = 512 << 10;

/// Each entry counts as at least this many bytes towards [`YIELD_BYTES`], for its system calls.
const READ_BYTES_MIN: usize = 4 << 10;

/// The reason why live batches cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The batches were shipped or the stream was deleted. The caller should reread the state.
    #[error("the records are no longer in the write-ahead log")]
    Moved,
    /// The local log cannot be read.
    #[error("read the log entry at index {index}")]
    Log { index: u64, source: wal::ReadError },
    /// The entry does not match the live index, so one of them is corrupt.
    #[error("log index {index} does not contain the batch at offset {offset}")]
    Entry {
        index: u64,
        offset: Offset,
        source: entry::Error,
    },
}

/// Reads whole batches, starting with the one that contains `from`. Returns at least one batch, and
/// stops at `end` or after `bytes_max` plain bytes. Returns no batches if `from >= end`.
///
/// # Errors
///
/// Fails if the batches are no longer live or the log cannot be read.
pub async fn read(
    view: &View,
    wal: &Wal,
    stream_id: StreamId,
    from: Offset,
    end: Offset,
    bytes_max: usize,
) -> Result<Vec<StoredBatch>, Error> {
    let locations = find_batches(view, stream_id, from, end, bytes_max)?;
    if let Some(batches) = cached_batches(wal, &locations) {
        return Ok(batches);
    }
    // Some entries are not cached.
    read_log(view, wal, stream_id, locations, None).await
}

/// Returns all batches from `from` to `end` if they are cached and have at most `bytes_max` plain
/// bytes, as is usual for a reader that keeps up.
pub(crate) fn read_tail(
    view: &View,
    wal: &Wal,
    stream_id: StreamId,
    from: Offset,
    end: Offset,
    bytes_max: usize,
) -> Option<Vec<StoredBatch>> {
    let locations = find_batches(view, stream_id, from, end, bytes_max).ok()?;
    // Only a batch that is alone can exceed the limit.
    let last = locations.last()?;
    if last.next() < end || usize::try_from(last.len_bytes).ok()? > bytes_max {
        return None;
    }
    cached_batches(wal, &locations)
}

/// Reads all batches from `from` to `end` for a chunk.
///
/// Small batches are copied so that they do not pin large entries in memory. That takes
/// milliseconds even if all entries are cached, so it runs as background work and yields the CPU to
/// appends.
///
/// # Errors
///
/// Fails like [`read`].
pub async fn read_range(
    view: &View,
    wal: &Wal,
    stream_id: StreamId,
    mut from: Offset,
    end: Offset,
    priority: Priority,
) -> Result<Vec<StoredBatch>, Error> {
    let mut locations = Vec::new();
    while from < end {
        if !locations.is_empty() {
            // A chunk can have a million batches.
            tokio::task::yield_now().await;
        }
        let found = find_batches(view, stream_id, from, end, LOOKUP_BYTES_MAX)?;
        from = found.last().ok_or(Error::Moved)?.next();
        locations.extend(found);
    }
    read_log(view, wal, stream_id, locations, Some(priority)).await
}

/// Looks up the batches of a read in the live index.
fn find_batches(
    view: &View,
    stream_id: StreamId,
    from: Offset,
    end: Offset,
    bytes_max: usize,
) -> Result<Vec<LiveBatch>, Error> {
    let locations =
        view.read(|_, live| select_batches(live.batches(stream_id, from), end, bytes_max));
    match locations.first() {
        Some(first) if first.base > from => Err(Error::Moved),
        Some(_) | None => Ok(locations),
    }
}

fn select_batches(
    live: impl Iterator<Item = LiveBatch>,
    end: Offset,
    bytes_max: usize,
) -> Vec<LiveBatch> {
    let mut bytes = 0;
    let mut locations: Vec<LiveBatch> = Vec::new();
    for location in live.take_while(|location| location.base < end) {
        // The encoded size also includes the batch's fixed fields and its protobuf framing.
        bytes +=
            usize::try_from(location.len_bytes).unwrap_or(usize::MAX) + FIXED_LEN + FIELD_LEN_MAX;
        if bytes > bytes_max && !locations.is_empty() {
            break;
        }
        locations.push(location);
    }
    locations
}

fn is_live(view: &View, stream_id: StreamId, location: LiveBatch) -> bool {
    view.read(|_, live| live.batch_at(stream_id, location.base)) == Some(location)
}

/// Reads batches of one stream from the cache or the segments, on a blocking thread. With a
/// `priority`, the read is queued with other background work.
async fn read_log(
    view: &View,
    wal: &Wal,
    stream_id: StreamId,
    locations: Vec<LiveBatch>,
    priority: Option<Priority>,
) -> Result<Vec<StoredBatch>, Error> {
    let Some(first) = locations.first().copied() else {
        return Ok(Vec::new());
    };
    let threads = wal.threads();
    let wal = wal.clone();
    let read = move || -> Result<Vec<StoredBatch>, Error> {
        let mut batches = Vec::with_capacity(locations.len());
        let mut read_bytes = 0;
        for (index, locations) in by_entry(&locations) {
            if priority == Some(Priority::Low) && read_bytes >= YIELD_BYTES {
                read_bytes = 0;
                std::thread::yield_now();
            }
            let found = read_entry(&wal, stream_id, index, locations)?;
            read_bytes += found
                .iter()
                .map(|it| it.records.bytes().len())
                .sum::<usize>()
                .max(READ_BYTES_MIN);
            batches.extend(found);
        }
        Ok(batches)
    };
    let result = match priority {
        Some(priority) => threads.spawn_background(priority, read).await,
        None => threads.spawn_blocking(read).await,
    };
    match result {
        // Shipping and deletion always remove the first live batch of a stream first.
        Ok(Err(Error::Log {
            source: wal::ReadError::Moved { .. },
            ..
        })) if !is_live(view, stream_id, first) => Err(Error::Moved),
        // A live batch that is missing from the log is an error. Reporting it as moved would make
        // the caller retry forever.
        Ok(read) => read,
        // A blocking task is cancelled only when the process is exiting.
        Err(error) => {
            let source = io::Error::other(error);
            let source = wal::ReadError::Io {
                path: "wal".to_owned(),
                source,
            };
            Err(Error::Log {
                index: first.index,
                source,
            })
        }
    }
}

/// Groups the batches of a stream by the log index of their entry.
fn by_entry(locations: &[LiveBatch]) -> impl Iterator<Item = (u64, &[LiveBatch])> {
    let groups = locations.chunk_by(|one, next| one.index == next.index);
    groups.filter_map(|group| Some((group.first()?.index, group)))
}

/// Returns the batches if all their entries are cached.
fn cached_batches(wal: &Wal, locations: &[LiveBatch]) -> Option<Vec<StoredBatch>> {
    let mut batches = Vec::with_capacity(locations.len());
    for (index, locations) in by_entry(locations) {
        let payload = wal.cached(index)?.payload;
        for location in locations {
            batches.push(batch(&payload, *location).ok()?);
        }
    }
    Some(batches)
}

/// Reads the batches that a stream has in the entry at `index`.
fn read_entry(
    wal: &Wal,
    stream_id: StreamId,
    index: u64,
    locations: &[LiveBatch],
) -> Result<Vec<StoredBatch>, Error> {
    let entry = if let Some(entry) = wal.cached(index) {
        entry
    } else if let Some(batches) = read_parts(wal, stream_id, index, locations) {
        return Ok(batches);
    } else {
        // Only the checksums of the whole block can tell whether the log is damaged.
        let failed = |source| Error::Log { index, source };
        let entry = wal.entries(index..index + 1, None).map_err(failed)?.pop();
        entry.ok_or_else(|| failed(wal::ReadError::Moved { index }))?
    };
    locations
        .iter()
        .map(|location| compact_batch(&entry.payload, *location))
        .collect()
}

/// Reads batches from a segment without the rest of their entry. Returns `None` unless each op
/// matches the live index, and the records match the checksum in their op.
fn read_parts(
    wal: &Wal,
    stream_id: StreamId,
    index: u64,
    locations: &[LiveBatch],
) -> Option<Vec<StoredBatch>> {
    let entry = wal.partial_entry(index, BATCH_HEADER_LEN)?;
    let mut batches = Vec::with_capacity(locations.len());
    for run in locations.chunk_by(|one, next| one.op + 1 == next.op) {
        let ops = run.first()?.op..run.last()?.op + 1;
        let appends = read_appends(&entry.head, entry.payload_len, ops, |part| entry.read(part))?;
        for (stored, location) in appends.into_iter().zip(run) {
            let found = (
                stored.op.stream_id,
                stored.op.record_count,
                stored.op.records_len,
            );
            if found != (stream_id, location.record_count, location.len_bytes) {
                return None;
            }
            batches.push(to_batch(stored, *location));
        }
    }
    Some(batches)
}

fn to_batch(stored: StoredAppend, location: LiveBatch) -> StoredBatch {
    StoredBatch {
        base_offset: location.base,
        append_time_ms: location.time_ms,
        record_count: stored.op.record_count,
        records_crc32c: stored.op.records_crc32c,
        records: stored.records,
    }
}

/// Extracts a batch without copying, which keeps its whole entry in memory.
fn batch(payload: &Bytes, location: LiveBatch) -> Result<StoredBatch, Error> {
    let stored = stored_append(payload, location.op).map_err(|source| Error::Entry {
        index: location.index,
        offset: location.base,
        source,
    })?;
    Ok(to_batch(stored, location))
}

/// Extracts a batch, and copies it if it is a small part of its entry. Entries contain appends to
/// many streams, so the batches of one stream could otherwise pin the whole log in memory.
fn compact_batch(payload: &Bytes, location: LiveBatch) -> Result<StoredBatch, Error> {
    let mut batch = batch(payload, location)?;
    if batch.records.bytes().len() < payload.len() / 2 {
        batch.records.detach();
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use futures::FutureExt as _;
    use prost::Message;
    use pyramid_protocol::Records;
    use pyramid_protocol::pb::v1 as pb;
    use pyramid_runtime::SystemEntropy;
    use pyramid_state::entry::{Append, Entry, Stamp, encode_appends};
    use pyramid_state::fixture::{ORDERS, TestLog, create, id};
    use pyramid_state::view::StateImage;
    use pyramid_wal::disk::sim::SimDisk;
    use pyramid_wal::{WalDriver, fixture};

    use pyramid_protocol::Batch;

    use super::*;

    fn batch_of(value_bytes: usize) -> Bytes {
        let record = pb::Record {
            value: vec![0; value_bytes].into(),
            ..pb::Record::default()
        };
        let records = Records::encode(&[record]).unwrap();
        Batch::new(Offset::START, 1, &records).encode()
    }

    /// Returns an endless sequence of single-record batches.
    fn endless_batches(value_bytes: usize) -> impl Iterator<Item = LiveBatch> {
        let len_bytes = u32::try_from(batch_of(value_bytes).len() - FIXED_LEN).unwrap();
        (0..).map(move |base| LiveBatch {
            base: Offset::new(base),
            record_count: 1,
            index: 1,
            op: 0,
            time_ms: 1,
            len_bytes,
        })
    }

    #[test]
    fn size_limit_includes_per_batch_overhead() {
        for value_bytes in [0, 1, 100, 10_000] {
            let locations =
                select_batches(endless_batches(value_bytes), Offset::new(u64::MAX), 1 << 20);
            let batches = vec![batch_of(value_bytes); locations.len()];
            let encoded_len = pb::ReadBatches { batches }.encoded_len();
            assert!(
                (900_000..=1 << 20).contains(&encoded_len),
                "{value_bytes}: {encoded_len}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn live_batch_missing_from_the_log_is_an_error() {
        let TestLog { state, live, .. } = TestLog::with_orders(1);
        let view = View::new(StateImage {
            state,
            live,
            ..StateImage::default()
        });
        let (wal, _driver) = fixture::empty();
        let read = read(&view, &wal, id(ORDERS), Offset::START, Offset::new(1), 1).await;
        assert!(matches!(read, Err(Error::Log { .. })), "{read:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn range_is_read_in_the_background_if_it_is_live() {
        let TestLog { state, live, .. } = TestLog::with_orders(1);
        let view = View::new(StateImage {
            state,
            live,
            ..StateImage::default()
        });
        let (wal, _driver) = fixture::empty();
        let read = |end| {
            read_range(
                &view,
                &wal,
                id(ORDERS),
                Offset::START,
                Offset::new(end),
                Priority::Low,
            )
        };
        let results = (read(1).now_or_never(), read(100).await);
        assert!(matches!(results, (None, Err(Error::Moved))), "{results:?}");
    }

    #[test]
    fn small_batch_does_not_pin_its_entry() {
        let appends = [100, 10_000].map(|value_bytes| {
            let record = pb::Record {
                value: vec![0; value_bytes].into(),
                ..pb::Record::default()
            };
            let records = Records::encode(&[record]).unwrap();
            let stream_id = id(ORDERS);
            Append {
                stream_id,
                stream_revision: 1,
                expectation: None,
                producer: None,
                records: Some(records),
                cursor: None,
            }
        });
        let payload = encode_appends(Stamp::default(), appends.into());
        let location = endless_batches(100).next().unwrap();
        let small = compact_batch(&payload, location).unwrap();
        assert!(payload.is_unique(), "a small batch must be copied");
        assert_eq!(
            small.records.plain_len(),
            usize::try_from(location.len_bytes).unwrap()
        );
        let large = compact_batch(&payload, LiveBatch { op: 1, ..location }).unwrap();
        assert!(!payload.is_unique(), "a large batch must not be copied");
        drop(large);
    }

    #[test]
    fn oversized_batch_is_still_returned() {
        let locations = select_batches(endless_batches(10_000), Offset::new(u64::MAX), 1);
        assert_eq!(locations.len(), 1);
    }

    /// The alignment of blocks, and the size of a block with a small entry.
    const PAGE: usize = 4096;

    const FIRST_SEGMENT: &str = "wal/0000000000000000.wal";

    /// A log on a simulated disk, whose appends go to the streams in turn.
    struct InterleavedLog {
        disk: SimDisk,
        wal: Wal,
        view: View,
        /// The batches of each stream. The id of a stream is its place plus one.
        streams: Vec<Vec<StoredBatch>>,
        _driver: WalDriver,
    }

    /// The appends of an [`InterleavedLog`]. Each entry has its own block.
    #[derive(Clone, Copy, Debug)]
    struct Load {
        streams: usize,
        entries: usize,
        appends_per_entry: usize,
        records_per_append: usize,
        record_bytes: usize,
    }

    impl InterleavedLog {
        fn write(load: Load, config: wal::Config) -> Self {
            let disk = SimDisk::new();
            let identity = wal::WalIdentity::generate([1; 16], 1, &SystemEntropy);
            wal::create(&disk, &config, &identity).unwrap();
            let (wal, _, mut driver) =
                Wal::open_driven(Arc::new(disk.clone()), config, &identity, None).unwrap();
            let mut log = TestLog::bootstrapped();
            for number in 1..=load.streams as u64 {
                log.command(create(&format!("s{number}"), number));
            }
            let mut streams: Vec<Vec<StoredBatch>> = vec![Vec::new(); load.streams];
            let mut numbers = 0_usize..;
            for _ in 0..load.entries {
                let appends = numbers.by_ref().take(load.appends_per_entry).map(|number| {
                    let value = format!("{number:-<width$}", width = load.record_bytes);
                    let records = Records::from_values(vec![value; load.records_per_append]);
                    let place = number % load.streams;
                    let records = records.unwrap();
                    let base = streams[place]
                        .last()
                        .map_or(Offset::START, StoredBatch::next_offset);
                    streams[place].push(Batch::new(base, log.time_ms, &records).into());
                    Append {
                        stream_id: id(place as u64 + 1),
                        stream_revision: 1,
                        expectation: None,
                        producer: None,
                        records: Some(records),
                        cursor: None,
                    }
                });
                let appends: Vec<Append> = appends.collect();
                let at = log.next_id();
                let payload = encode_appends(log.next_stamp(), appends);
                log.apply(&Entry::decode(&payload).unwrap());
                wal.append(vec![wal::LogEntry { id: at, payload }], Box::new(drop))
                    .unwrap();
                driver.turn(Duration::ZERO);
                wal.save_committed(at).unwrap();
            }
            let TestLog { state, live, .. } = log;
            let view = View::new(StateImage {
                state,
                live,
                ..StateImage::default()
            });
            Self {
                disk,
                wal,
                view,
                streams,
                _driver: driver,
            }
        }

        /// Returns three entries, each with one append to each of three streams. The cache holds
        /// their positions, but no entry. The blocks start at the second page.
        fn small() -> Self {
            let load = Load {
                streams: 3,
                entries: 3,
                appends_per_entry: 3,
                records_per_append: 1,
                record_bytes: 20,
            };
            let config = wal::Config {
                segment_bytes: 24 << 10,
                block_bytes_max: 6 << 10,
                entry_bytes_max: 6 << 10,
                ..wal::Config::new(1 << 20, 300)
            };
            Self::write(load, config)
        }

        /// Reads a whole stream as the shipper does.
        async fn read_chunk(&self, place: usize) -> Result<Vec<StoredBatch>, Error> {
            let stream_id = id(place as u64 + 1);
            let end = self.streams[place].last().unwrap().next_offset();
            read_range(
                &self.view,
                &self.wal,
                stream_id,
                Offset::START,
                end,
                Priority::Low,
            )
            .await
        }

        /// Reads a whole stream as a reader does that has fallen behind.
        async fn read_lagging(&self, place: usize) -> Result<Vec<StoredBatch>, Error> {
            let stream_id = id(place as u64 + 1);
            let end = self.streams[place].last().unwrap().next_offset();
            let mut batches: Vec<StoredBatch> = Vec::new();
            loop {
                let from = batches
                    .last()
                    .map_or(Offset::START, StoredBatch::next_offset);
                if from == end {
                    return Ok(batches);
                }
                batches.extend(read(&self.view, &self.wal, stream_id, from, end, 16 << 10).await?);
            }
        }

        /// Asserts that a read failed, and that the log has reported the block in this page.
        fn assert_damaged(&self, result: &Result<Vec<StoredBatch>, Error>, page: usize) {
            let Err(Error::Log {
                source: wal::ReadError::Damaged { lsn },
                ..
            }) = result
            else {
                panic!("the damage was not found: {result:?}");
            };
            let expected = (page * PAGE) as u64;
            assert_eq!(
                (*lsn, self.wal.damaged().now_or_never()),
                (expected, Some(expected))
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn interleaved_streams_read_only_their_batches() {
        // The last number is the limit for read calls per 100 appends.
        for (streams, entries, appends_per_entry, records_per_append, calls_max) in [
            (100, 5, 64, 10, 310),
            (100, 8, 256, 1, 250),
            (200, 1_000, 1, 1, 610),
            (1, 8, 256, 1, 30),
        ] {
            let load = Load {
                streams,
                entries,
                appends_per_entry,
                records_per_append,
                record_bytes: 1 << 10,
            };
            let config = wal::Config {
                segment_bytes: 2 << 20,
                entry_bytes_max: 1 << 20,
                ..wal::Config::new(64 << 20, 16 << 10)
            };
            for is_chunk in [true, false] {
                let log = InterleavedLog::write(load, config);
                log.disk.take_reads();
                for (place, expected) in log.streams.iter().enumerate() {
                    let found = if is_chunk {
                        log.read_chunk(place).await
                    } else {
                        log.read_lagging(place).await
                    };
                    assert!(found.unwrap() == *expected, "stream {place} of {load:?}");
                }
                let reads = log.disk.take_reads();
                let appends = entries * appends_per_entry;
                let percent = reads.bytes * 100 / (appends * records_per_append * 1024);
                assert!((100..=130).contains(&percent), "{percent}% for {load:?}");
                assert!(
                    reads.calls * 100 <= calls_max * appends,
                    "{reads:?} for {load:?}"
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn flipped_bit_is_reported_or_does_not_affect_the_read() {
        for knows_positions in [false, true] {
            // The frames of the second entry's block end within this range.
            for at in 2 * PAGE..2 * PAGE + 512 {
                let log = InterleavedLog::small();
                let segment = log.disk.contents(FIRST_SEGMENT).unwrap();
                let own = &log.streams[1];
                let records = own[1].records.bytes();
                let is_own_record =
                    (0..records.len()).any(|back| segment[at - back..].starts_with(records));
                if knows_positions {
                    log.read_chunk(0).await.unwrap();
                }
                log.disk
                    .damage(FIRST_SEGMENT, |bytes| bytes[at] ^= 1 << (at % 8))
                    .unwrap();
                for result in [log.read_chunk(1).await, log.read_lagging(1).await] {
                    match &result {
                        Ok(found) if !is_own_record => assert_eq!(found, own, "byte {at}"),
                        Ok(_) | Err(_) => log.assert_damaged(&result, 2),
                    }
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn intact_bytes_in_the_wrong_place_are_damage() {
        // The block's header, a commit mark and the frame's header precede the payload.
        let row = |op: usize| 2 * PAGE + 64 + 48 + 32 + BATCH_HEADER_LEN + op * entry::OP_LEN;
        let other_streams_row = (row(0)..row(1), row(1));
        let next_block = (3 * PAGE..4 * PAGE, 2 * PAGE);
        for (from, to) in [other_streams_row, next_block] {
            let log = InterleavedLog::small();
            log.read_chunk(1).await.unwrap();
            log.disk
                .damage(FIRST_SEGMENT, |bytes| bytes.copy_within(from, to))
                .unwrap();
            log.assert_damaged(&log.read_chunk(1).await, 2);
        }
    }
}
