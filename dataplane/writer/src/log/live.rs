//! Reads live batches: those that are in the write-ahead log and in no committed chunk.

use std::io;

use bytes::Bytes;
use pyramid_protocol::batch::FIXED_LEN;
use pyramid_protocol::{Batch, Offset, StreamId};

use crate::log::wal::{self, Wal};
use crate::state::entry::{self, stored_append};
use crate::state::live_index::LiveBatch;
use crate::state::view::View;

/// Tag and length in front of a batch in an answer. Unit: bytes.
const FIELD_LEN_MAX: usize = 6;

/// Why live batches cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// They have gone to the object store, or the stream is deleted: look at the state again.
    #[error("the records are not live any more")]
    Moved,
    /// The log on this disk cannot be read.
    #[error("read log index {index}")]
    Log {
        /// Which entry.
        index: u64,
        /// What the disk said.
        source: wal::ReadError,
    },
    /// The entry is not what the index says: the index or the log is broken.
    #[error("log index {index} does not hold the batch at offset {offset}")]
    Entry {
        /// Which entry.
        index: u64,
        /// The batch that should lie in it.
        offset: Offset,
        /// What is wrong.
        source: entry::Error,
    },
}

/// Whole batches from the one that holds `from` on: at least one, then up to `bytes_max` encoded
/// bytes or `end`.
/// Empty if `from` is at or above `end`.
///
/// # Errors
///
/// [`Error`].
pub async fn read(
    view: &View,
    wal: &Wal,
    stream_id: StreamId,
    from: Offset,
    end: Offset,
    bytes_max: usize,
) -> Result<Vec<Batch>, Error> {
    let places = find(view, stream_id, from, end, bytes_max)?;
    let cached = |index| {
        let entry = wal.cached(index);
        entry.map(|entry| entry.payload).ok_or(wal::ReadError::Moved { index })
    };
    if let Ok(batches) = batches(&places, cached, batch) {
        return Ok(batches);
    }
    // Not all of them are in memory.
    read_log(view, wal, stream_id, places).await
}

/// Like [`read`], for a caller that keeps many batches, such as those of a chunk: they do not keep much
/// larger entries in memory. It always reads on a thread that may block, because so many batches take
/// milliseconds, also if all of them are in memory.
///
/// # Errors
///
/// [`Error`].
pub async fn read_many(
    view: &View,
    wal: &Wal,
    stream_id: StreamId,
    from: Offset,
    end: Offset,
    bytes_max: usize,
) -> Result<Vec<Batch>, Error> {
    let places = find(view, stream_id, from, end, bytes_max)?;
    read_log(view, wal, stream_id, places).await
}

/// Where the batches lie that a read returns.
fn find(
    view: &View,
    stream_id: StreamId,
    from: Offset,
    end: Offset,
    bytes_max: usize,
) -> Result<Vec<LiveBatch>, Error> {
    let places = view.read(|_, live| places(live.batches(stream_id, from), end, bytes_max));
    match places.first() {
        Some(first) if first.base > from => Err(Error::Moved),
        Some(_) | None => Ok(places),
    }
}

fn places(live: impl Iterator<Item = LiveBatch>, end: Offset, bytes_max: usize) -> Vec<LiveBatch> {
    let mut bytes = 0;
    let mut places: Vec<LiveBatch> = Vec::new();
    for place in live.take_while(|place| place.base < end) {
        // In an answer a batch takes its fixed fields and the tag and length of its field as well.
        bytes += usize::try_from(place.len_bytes).unwrap_or(usize::MAX) + FIXED_LEN + FIELD_LEN_MAX;
        if bytes > bytes_max && !places.is_empty() {
            break;
        }
        places.push(place);
    }
    places
}

fn is_live(view: &View, stream_id: StreamId, place: LiveBatch) -> bool {
    view.read(|_, live| live.batch_at(stream_id, place.base)) == Some(place)
}

/// Reads batches of one stream from memory or from the segments of the log, on a thread that may block.
async fn read_log(
    view: &View,
    wal: &Wal,
    stream_id: StreamId,
    places: Vec<LiveBatch>,
) -> Result<Vec<Batch>, Error> {
    let Some(first) = places.first().copied() else { return Ok(Vec::new()) };
    let (wal, threads) = (wal.clone(), wal.threads());
    // With one handle, the log finds each entry from where the one before was.
    let reading =
        threads.spawn_blocking(move || batches(&places, |index| payload(&wal, index), small_batch));
    match reading.await {
        // A chunk or a deletion takes a stream's first live batch first.
        Ok(Err(Error::Log { source: wal::ReadError::Moved { .. }, .. }))
            if !is_live(view, stream_id, first) =>
        {
            Err(Error::Moved)
        }
        // The log must keep what is live. A caller that looked again at once would never end.
        Ok(read) => read,
        // A blocking task is lost only when the process ends.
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

/// Takes batches out of their entries, whose payloads `payload` returns.
fn batches(
    places: &[LiveBatch],
    payload: impl Fn(u64) -> Result<Bytes, wal::ReadError>,
    batch: fn(&Bytes, LiveBatch) -> Result<Batch, Error>,
) -> Result<Vec<Batch>, Error> {
    let mut batches = Vec::with_capacity(places.len());
    // Neighbouring batches of a stream often lie in one entry.
    let mut entry: Option<(u64, Bytes)> = None;
    for place in places {
        let index = place.index;
        let payload = match &entry {
            Some((last, payload)) if *last == index => payload,
            Some(_) | None => {
                let payload = payload(index).map_err(|source| Error::Log { index, source })?;
                &entry.insert((index, payload)).1
            }
        };
        batches.push(batch(payload, *place)?);
    }
    Ok(batches)
}

/// The batch at `place`. It keeps all of its entry in memory.
fn batch(payload: &Bytes, place: LiveBatch) -> Result<Batch, Error> {
    let stored = stored_append(payload, place.op).map_err(|source| Error::Entry {
        index: place.index,
        offset: place.base,
        source,
    })?;
    Ok(Batch {
        base_offset: place.base,
        append_time_ms: place.time_ms,
        record_count: stored.op.record_count,
        records_crc32c: stored.op.records_crc32c,
        records: stored.records,
    })
}

/// Like [`batch`], but copies a small part of an entry. An entry has appends to many streams, so the batches
/// of one stream could keep as much as the whole log in memory.
fn small_batch(payload: &Bytes, place: LiveBatch) -> Result<Batch, Error> {
    let mut batch = batch(payload, place)?;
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

    use super::*;
    use crate::log::wal::fixture;
    use crate::state::entry::{BatchBuilder, Stamp};
    use crate::state::tests::fixture::{Log, ORDERS, id};
    use crate::state::view::Image;

    fn batch_of(value_bytes: usize) -> Bytes {
        let record = pb::Record { value: vec![0; value_bytes].into(), headers: vec![] };
        let records = pyramid_protocol::Records::encode(&[record]).unwrap();
        Batch::new(Offset::START, 1, &records).encode()
    }

    /// A stream of one-record batches without end.
    fn stream_of(value_bytes: usize) -> impl Iterator<Item = LiveBatch> {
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
    fn an_answer_is_as_long_as_it_was_meant_to_be_however_small_its_batches_are() {
        for value_bytes in [0, 1, 100, 10_000] {
            let places = places(stream_of(value_bytes), Offset::new(u64::MAX), 1 << 20);
            let batches = vec![batch_of(value_bytes); places.len()];
            let encoded_len = pb::ReadBatches { batches }.encoded_len();
            assert!((900_000..=1 << 20).contains(&encoded_len), "{value_bytes}: {encoded_len}");
        }
    }

    #[tokio::test]
    async fn what_is_live_and_not_in_the_log_is_lost_and_has_not_moved() {
        let Log { state, live, .. } = Log::with_orders(1);
        let view = View::new(Image { state, live, ..Image::default() });
        let (wal, _driver) = fixture::empty();
        let read = read(&view, &wal, id(ORDERS), Offset::START, Offset::new(1), 1).await;
        assert!(matches!(read, Err(Error::Log { .. })), "{read:?}");
    }

    #[tokio::test]
    async fn many_batches_are_not_read_on_the_thread_of_the_caller() {
        let Log { state, live, .. } = Log::with_orders(1);
        let view = View::new(Image { state, live, ..Image::default() });
        let (wal, _driver) = fixture::empty();
        let end = Offset::new(1);
        let read = read_many(&view, &wal, id(ORDERS), Offset::START, end, 1).now_or_never();
        assert!(read.is_none(), "{read:?}");
    }

    #[test]
    fn a_small_batch_does_not_keep_its_whole_entry_in_memory() {
        let mut appends = BatchBuilder::default();
        for value_bytes in [100, 10_000] {
            let record = pb::Record { value: vec![0; value_bytes].into(), headers: vec![] };
            let records = pyramid_protocol::Records::encode(&[record]).unwrap();
            appends.push(id(ORDERS), 1, None, None, &records).unwrap();
        }
        let payload = appends.finish(Stamp::default()).unwrap();
        let place = stream_of(100).next().unwrap();
        let small = small_batch(&payload, place).unwrap();
        assert!(payload.is_unique(), "the batch has its own records");
        assert_eq!(small.records.len(), usize::try_from(place.len_bytes).unwrap());
        let large = small_batch(&payload, LiveBatch { op: 1, ..place }).unwrap();
        assert!(!payload.is_unique(), "the records of a large batch are not copied");
        drop(large);
    }

    #[test]
    fn one_batch_is_taken_however_large_it_is() {
        let places = places(stream_of(10_000), Offset::new(u64::MAX), 1);
        assert_eq!(places.len(), 1);
    }
}
