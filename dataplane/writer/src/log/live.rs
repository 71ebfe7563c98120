//! Reads live batches, which are in the write-ahead log but not yet in a committed chunk.

use std::io;

use bytes::Bytes;
use pyramid_protocol::batch::FIXED_LEN;
use pyramid_protocol::{Batch, Offset, StreamId};
use pyramid_runtime::Priority;
use pyramid_state::entry::{self, stored_append};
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
    Entry { index: u64, offset: Offset, source: entry::Error },
}

/// Reads whole batches, starting with the one that contains `from`. Returns at least one batch, and
/// stops at `end` or after `bytes_max` encoded bytes. Returns no batches if `from >= end`.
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
) -> Result<Vec<Batch>, Error> {
    let locations = find_batches(view, stream_id, from, end, bytes_max)?;
    let cached = |index| {
        let entry = wal.cached(index);
        entry.map(|entry| entry.payload).ok_or(wal::ReadError::Moved { index })
    };
    if let Ok(batches) = batches(&locations, cached, batch) {
        return Ok(batches);
    }
    // Some entries are not cached.
    read_log(view, wal, stream_id, locations, None).await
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
) -> Result<Vec<Batch>, Error> {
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
) -> Result<Vec<Batch>, Error> {
    let Some(first) = locations.first().copied() else { return Ok(Vec::new()) };
    let (wal, threads) = (wal.clone(), wal.threads());
    let mut read_bytes = 0;
    // Reusing one handle lets each read continue from the cursor of the previous one.
    let next_payload = move |index| {
        if priority == Some(Priority::Low) && read_bytes >= YIELD_BYTES {
            read_bytes = 0;
            std::thread::yield_now();
        }
        payload(&wal, index).inspect(|payload| read_bytes += payload.len())
    };
    let read = move || batches(&locations, next_payload, compact_batch);
    let result = match priority {
        Some(priority) => threads.spawn_background(priority, read).await,
        None => threads.spawn_blocking(read).await,
    };
    match result {
        // Shipping and deletion always remove the first live batch of a stream first.
        Ok(Err(Error::Log { source: wal::ReadError::Moved { .. }, .. }))
            if !is_live(view, stream_id, first) =>
        {
            Err(Error::Moved)
        }
        // A live batch that is missing from the log is an error. Reporting it as moved would make
        // the caller retry forever.
        Ok(read) => read,
        // A blocking task is cancelled only when the process is exiting.
        Err(error) => {
            let source = io::Error::other(error);
            let source = wal::ReadError::Io { path: "wal".to_owned(), source };
            Err(Error::Log { index: first.index, source })
        }
    }
}

fn payload(wal: &Wal, index: u64) -> Result<Bytes, wal::ReadError> {
    let entry = wal.entries(index..index + 1, None)?.pop();
    Ok(entry.ok_or(wal::ReadError::Moved { index })?.payload)
}

/// Extracts batches from the entries that `payload` loads.
fn batches(
    locations: &[LiveBatch],
    mut payload: impl FnMut(u64) -> Result<Bytes, wal::ReadError>,
    batch: fn(&Bytes, LiveBatch) -> Result<Batch, Error>,
) -> Result<Vec<Batch>, Error> {
    let mut batches = Vec::with_capacity(locations.len());
    // Consecutive batches of a stream are often in the same entry.
    let mut entry: Option<(u64, Bytes)> = None;
    for location in locations {
        let index = location.index;
        let payload = match &entry {
            Some((last, payload)) if *last == index => payload,
            Some(_) | None => {
                let payload = payload(index).map_err(|source| Error::Log { index, source })?;
                &entry.insert((index, payload)).1
            }
        };
        batches.push(batch(payload, *location)?);
    }
    Ok(batches)
}

/// Extracts a batch without copying, which keeps its whole entry in memory.
fn batch(payload: &Bytes, location: LiveBatch) -> Result<Batch, Error> {
    let stored = stored_append(payload, location.op).map_err(|source| Error::Entry {
        index: location.index,
        offset: location.base,
        source,
    })?;
    Ok(Batch {
        base_offset: location.base,
        append_time_ms: location.time_ms,
        record_count: stored.op.record_count,
        records_crc32c: stored.op.records_crc32c,
        records: stored.records,
    })
}

/// Extracts a batch, and copies it if it is a small part of its entry. Entries contain appends to
/// many streams, so the batches of one stream could otherwise pin the whole log in memory.
fn compact_batch(payload: &Bytes, location: LiveBatch) -> Result<Batch, Error> {
    let mut batch = batch(payload, location)?;
    if batch.records.len() < payload.len() / 2 {
        batch.records = Bytes::copy_from_slice(&batch.records);
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use prost::Message;
    use pyramid_protocol::pb::v1 as pb;
    use pyramid_state::entry::{Append, Stamp, encode_appends};
    use pyramid_state::fixture::{ORDERS, TestLog, id};
    use pyramid_state::view::StateImage;
    use pyramid_wal::fixture;

    use super::*;

    fn batch_of(value_bytes: usize) -> Bytes {
        let record = pb::Record { value: vec![0; value_bytes].into(), headers: vec![] };
        let records = pyramid_protocol::Records::encode(&[record]).unwrap();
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
            assert!((900_000..=1 << 20).contains(&encoded_len), "{value_bytes}: {encoded_len}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn live_batch_missing_from_the_log_is_an_error() {
        let TestLog { state, live, .. } = TestLog::with_orders(1);
        let view = View::new(StateImage { state, live, ..StateImage::default() });
        let (wal, _driver) = fixture::empty();
        let read = read(&view, &wal, id(ORDERS), Offset::START, Offset::new(1), 1).await;
        assert!(matches!(read, Err(Error::Log { .. })), "{read:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn range_is_read_in_the_background_if_it_is_live() {
        let TestLog { state, live, .. } = TestLog::with_orders(1);
        let view = View::new(StateImage { state, live, ..StateImage::default() });
        let (wal, _driver) = fixture::empty();
        let read = |end| {
            read_range(&view, &wal, id(ORDERS), Offset::START, Offset::new(end), Priority::Low)
        };
        let results = (read(1).now_or_never(), read(100).await);
        assert!(matches!(results, (None, Err(Error::Moved))), "{results:?}");
    }

    #[test]
    fn small_batch_does_not_pin_its_entry() {
        let appends = [100, 10_000].map(|value_bytes| {
            let record = pb::Record { value: vec![0; value_bytes].into(), headers: vec![] };
            let records = pyramid_protocol::Records::encode(&[record]).unwrap();
            let stream_id = id(ORDERS);
            Append { stream_id, stream_revision: 1, expectation: None, producer: None, records }
        });
        let payload = encode_appends(Stamp::default(), appends.into());
        let location = endless_batches(100).next().unwrap();
        let small = compact_batch(&payload, location).unwrap();
        assert!(payload.is_unique(), "a small batch must be copied");
        assert_eq!(small.records.len(), usize::try_from(location.len_bytes).unwrap());
        let large = compact_batch(&payload, LiveBatch { op: 1, ..location }).unwrap();
        assert!(!payload.is_unique(), "a large batch must not be copied");
        drop(large);
    }

    #[test]
    fn oversized_batch_is_still_returned() {
        let locations = select_batches(endless_batches(10_000), Offset::new(u64::MAX), 1);
        assert_eq!(locations.len(), 1);
    }
}
