//! Stores the records that only the archive holds as chunks, so that the first snapshot of the new
//! epoch needs no earlier archive object. These records are the unshipped end of each stream, and
//! the records of its missing chunks.
//!
//! The archive is read once more, in order, and the batches are collected in a buffer for each
//! range. When the buffers are full, the largest ranges become chunks. An interrupted attempt
//! leaves only orphaned objects.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::{Offset, StoredBatch, StreamId};
use pyramid_runtime::Entropy;
use pyramid_state::Stream;
use pyramid_state::live_index::{LiveBatch, LiveIndex};
use pyramid_storage::object_store::Condition;

use super::archived::{ArchivedChunk, ChunkId};
use super::epoch::{NewEpoch, ShippedStream};
use super::replay::RecoveredLog;
use super::retry;
use super::scan::{ArchiveReader, BucketScanner};
use super::types::{Error, RecoveryPhase};
use crate::objects::cleanup::lost_chunks::{self, ChunkPlace};
use crate::objects::context::error::Error as UploadError;
use crate::objects::keys::key_objects;
use crate::objects::store::ChunkStore;

/// A stream's batches become a chunk at this size. It is the default of a Writer.
const CHUNK_BYTES: u64 = 8 << 20;

/// The memory of a buffered batch besides its records.
const BATCH_BYTES: u64 = 96;

/// The maximum number of concurrent uploads.
const UPLOADS_MAX: usize = 32;

/// The chunks that a recovery has stored.
#[derive(Default)]
pub(super) struct ShippedChunks {
    /// The new end of each stream that had live batches.
    pub(super) streams: BTreeMap<StreamId, ShippedStream>,
    /// The replacements for each missing chunk.
    pub(super) rebuilt: BTreeMap<ChunkId, Vec<ChunkRef>>,
}

/// Consecutive batches of a stream.
struct PendingRange {
    stream: Arc<Stream>,
    /// The missing chunk that had these batches, or `None` if they are live.
    replaces: Option<Arc<ArchivedChunk>>,
    batches: Vec<StoredBatch>,
    len_bytes: u64,
    shipped: ShippedStream,
}

impl PendingRange {
    fn new(stream: &Arc<Stream>, replaces: Option<Arc<ArchivedChunk>>) -> Self {
        let digest = replaces
            .as_ref()
            .map_or(stream.last_digest, |it| it.logged.place().digest_before);
        let shipped = ShippedStream {
            chunks: Vec::new(),
            digest,
            key_object_r: stream.key_object_r,
        };
        Self {
            stream: Arc::clone(stream),
            replaces,
            batches: Vec::new(),
            len_bytes: 0,
            shipped,
        }
    }

    /// Returns the first batch of the range that starts at or after `offset`.
    fn batch_from(&self, live: &LiveIndex, offset: Offset) -> Option<LiveBatch> {
        match &self.replaces {
            Some(missing) => {
                let batches = &missing.logged.batches;
                let at = batches.partition_point(|it| it.base < offset);
                batches.get(at).copied()
            }
            None => live.batch_at(self.stream.id, offset.max(self.stream.shipped)),
        }
    }
}

/// What all uploads share.
struct Uploader<'a> {
    chunks: &'a ChunkStore,
    entropy: &'a Arc<dyn Entropy>,
    epoch: &'a NewEpoch,
    /// The epoch that wrote the records. The new chunks get this epoch instead of the new epoch, so
    /// that any other history can tell from its safe offsets whether it has the same records.
    lost_epoch: u64,
}

/// Ships the live batches and the missing chunks of `replay`, with a buffer of about
/// `buffer_bytes`.
pub(super) async fn run(
    scanner: &BucketScanner,
    entropy: &Arc<dyn Entropy>,
    replay: &RecoveredLog,
    epoch: &NewEpoch,
    buffer_bytes: u64,
) -> Result<ShippedChunks, Error> {
    let uploader = Uploader {
        chunks: &scanner.chunks.at_level(replay.state().feature_level()),
        entropy,
        epoch,
        lost_epoch: replay.state().epoch(),
    };
    let mut pending = Vec::new();
    let mut objects = replay.live_objects();
    for stream in replay
        .state()
        .streams()
        .filter(|stream| stream.shipped < stream.next)
    {
        pending.push(PendingRange::new(stream, None));
    }
    for ((id, _), chunk) in &replay.rebuilt {
        let stream = replay.state().stream(*id);
        pending.extend(stream.map(|it| PendingRange::new(it, Some(Arc::clone(chunk)))));
        objects.extend_from_slice(&chunk.objects);
    }
    objects.sort_by_key(|it| (it.name.first, it.name));
    objects.dedup();
    // The next batch of each range, by its place in the log.
    let mut wanted: BTreeMap<(u64, u32), (usize, LiveBatch)> = BTreeMap::new();
    for (at, range) in pending.iter().enumerate() {
        let first = range.batch_from(replay.live(), Offset::START);
        wanted.extend(first.map(|it| ((it.index, it.op), (at, it))));
    }
    scanner.start_phase(RecoveryPhase::Shipping, objects.len());
    let mut reader = ArchiveReader::new(scanner, objects);
    let mut buffered = 0;
    while let Some(read) = reader.next().await? {
        let archive = read
            .opened
            .map_err(|error| Error::Changed(error.to_string()))?;
        for entry in archive.entries {
            let mut has_full_chunk = false;
            for op in (0_u32..).take(entry.records.len()) {
                if let Some((at, live)) = wanted.get(&(entry.id.index, op)).copied()
                    && let Some(range) = pending.get_mut(at)
                    && let Some(batch) = entry.batch(live)
                {
                    wanted.remove(&(live.index, op));
                    let next = range.batch_from(replay.live(), live.next());
                    wanted.extend(next.map(|it| ((it.index, it.op), (at, it))));
                    range.batches.push(batch);
                    let len_bytes = u64::from(live.len_bytes) + BATCH_BYTES;
                    range.len_bytes += len_bytes;
                    buffered += len_bytes;
                    has_full_chunk |= range.len_bytes >= CHUNK_BYTES;
                }
            }
            if buffered >= buffer_bytes {
                buffered = uploader
                    .ship_largest(&mut pending, buffered, buffer_bytes / 2)
                    .await?;
            } else if has_full_chunk {
                buffered = uploader
                    .ship_largest(&mut pending, buffered, buffered)
                    .await?;
            }
        }
    }
    if let Some(range) = wanted.values().find_map(|(at, _)| pending.get(*at)) {
        return Err(Error::Changed(format!(
            "the archive lacks records of {}",
            range.stream.name
        )));
    }
    uploader.ship_largest(&mut pending, buffered, 0).await?;
    finish(pending)
}

/// Checks that each rebuilt chunk has the records that the log committed.
fn finish(ranges: Vec<PendingRange>) -> Result<ShippedChunks, Error> {
    let mut all = ShippedChunks::default();
    for PendingRange {
        stream,
        replaces,
        shipped,
        ..
    } in ranges
    {
        let Some(missing) = replaces else {
            all.streams.insert(stream.id, shipped);
            continue;
        };
        if !missing.logged.ends_with(&shipped.digest) {
            return Err(Error::Changed(format!(
                "the archive has other records of {}",
                stream.name
            )));
        }
        let ChunkRef {
            base_offset,
            sealed_running_ms,
            ..
        } = missing.logged.chunk;
        let chunks = shipped.chunks.into_iter().map(|it| ChunkRef {
            sealed_running_ms,
            ..it
        });
        all.rebuilt
            .insert((stream.id, base_offset), chunks.collect());
    }
    Ok(all)
}

impl Uploader<'_> {
    /// Ships the ranges that fill a chunk, and then the largest ranges until at most `target` of
    /// the `buffered` bytes remain. Returns the number of remaining bytes.
    async fn ship_largest(
        &self,
        pending: &mut [PendingRange],
        mut buffered: u64,
        target: u64,
    ) -> Result<u64, Error> {
        let mut streams: Vec<_> = pending.iter_mut().collect();
        streams.sort_by_key(|stream| Reverse(stream.len_bytes));
        let mut uploads = Vec::new();
        for stream in streams {
            if buffered <= target && stream.len_bytes < CHUNK_BYTES {
                break;
            }
            buffered -= std::mem::take(&mut stream.len_bytes);
            uploads.push(self.ship(stream));
        }
        let uploaded = stream::iter(uploads)
            .buffer_unordered(UPLOADS_MAX)
            .try_collect::<()>();
        uploaded.await.map(|()| buffered).map_err(Error::Upload)
    }

    async fn ship(&self, pending: &mut PendingRange) -> Result<(), UploadError> {
        let PendingRange {
            stream,
            replaces,
            batches,
            shipped,
            ..
        } = pending;
        let chunks = self.chunks;
        let epoch = self.epoch.fence.epoch;
        let intent = self.epoch.at.index;
        if shipped.key_object_r.is_none() && replaces.is_none() {
            let entropy = &**self.entropy;
            let r = self.entropy.u64();
            retry(|| key_objects::put(chunks, entropy, epoch, stream, r, Condition::None)).await?;
            shipped.key_object_r = Some(r);
        }
        let original = replaces.as_ref().map(|it| it.logged.place());
        let place = ChunkPlace {
            epoch: original.map_or(self.lost_epoch, |it| it.epoch),
            intent,
            key_generation: original.map_or(stream.key_generation(), |it| it.key_generation),
            digest_before: shipped.digest,
        };
        let batches = std::mem::take(batches);
        let encrypted = lost_chunks::encrypt(chunks, self.entropy, stream, place, batches).await?;
        retry(|| async {
            let put = chunks
                .store
                .put(encrypted.key(), encrypted.bytes().clone(), Condition::None);
            put.await.map_err(UploadError::Store)?;
            let head = chunks
                .store
                .get(encrypted.key(), 0..encrypted.head_len())
                .await;
            let head = head.map_err(UploadError::Store)?;
            encrypted
                .verify_read_back(&head.bytes, head.total_len)
                .map_err(UploadError::Damaged)
        })
        .await?;
        shipped.chunks.push(encrypted.chunk_ref().clone());
        shipped.digest = encrypted.digest_after();
        Ok(())
    }
}
