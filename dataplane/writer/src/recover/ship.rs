//! Ships the records that only the archive holds, so that the first snapshot of the new epoch is
//! complete by itself.
//!
//! The archive is read once more, in order, and the live batches are collected by stream. When the
//! buffer is full, the largest streams become chunks. An interrupted attempt leaves only orphans.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::{Batch, StreamId};
use pyramid_runtime::{Entropy, Priority};
use pyramid_state::Stream;
use pyramid_state::entry::Entry;
use pyramid_state::live_index::LiveBatch;
use pyramid_storage::chunk::{self, ChunkIdentity};
use pyramid_storage::object_store::Condition;

use super::epoch::{NewEpoch, ShippedStream};
use super::replay::Replay;
use super::retry;
use super::scan::{ArchiveReader, BucketScanner};
use super::types::{Error, RecoveryPhase};
use crate::objects::archive::ReplayEntry;
use crate::objects::chunks::ChunkStore;
use crate::objects::error::Error as UploadError;
use crate::objects::key_objects;

/// A stream's batches become a chunk at this size. It is the default of a Writer.
const CHUNK_BYTES: u64 = 8 << 20;

/// The memory of a buffered batch besides its records.
const BATCH_BYTES: u64 = 96;

/// The maximum number of concurrent uploads.
const UPLOADS_MAX: usize = 32;

/// A stream with live batches.
struct PendingStream {
    stream: Arc<Stream>,
    /// The next batch to find, or `None` after the last one.
    wanted: Option<LiveBatch>,
    batches: Vec<Batch>,
    len_bytes: u64,
    shipped: ShippedStream,
}

/// What all uploads share.
struct Uploader<'a> {
    chunks: &'a ChunkStore,
    entropy: &'a Arc<dyn Entropy>,
    epoch: &'a NewEpoch,
}

/// Ships all live batches of `replay`, and buffers about `buffer_bytes` of them at most.
pub(super) async fn run(
    scanner: &BucketScanner,
    entropy: &Arc<dyn Entropy>,
    replay: &Replay,
    epoch: &NewEpoch,
    buffer_bytes: u64,
) -> Result<BTreeMap<StreamId, ShippedStream>, Error> {
    let uploader = Uploader { chunks: &scanner.chunks, entropy, epoch };
    let mut pending = BTreeMap::new();
    for stream in replay.state.streams().filter(|stream| stream.shipped < stream.next) {
        let (digest, key_object_r) = (stream.last_digest, stream.key_object_r);
        let shipped = ShippedStream { chunks: Vec::new(), digest, key_object_r };
        let (wanted, stream) =
            (replay.live.batch_at(stream.id, stream.shipped), Arc::clone(stream));
        let batches = Vec::new();
        pending.insert(stream.id, PendingStream { stream, wanted, batches, len_bytes: 0, shipped });
    }
    let oldest = replay.live.oldest_index().unwrap_or(u64::MAX);
    let objects: Vec<_> =
        replay.applied.iter().filter(|it| it.name.last >= oldest).copied().collect();
    scanner.start(RecoveryPhase::Shipping, objects.len());
    let (mut reader, mut buffered) = (ArchiveReader::new(scanner, objects), 0);
    while let Some(read) = reader.next().await? {
        let (archive, _) = read.opened.map_err(|error| Error::Changed(error.to_string()))?;
        for ReplayEntry { id, entry, records, .. } in archive.entries {
            let Entry::Batch { ops, .. } = entry else { continue };
            let mut has_full_chunk = false;
            for ((position, op), records) in (0..).zip(ops).zip(records) {
                let Some((stream, records)) = pending.get_mut(&op.stream_id).zip(records) else {
                    continue;
                };
                let Some(live) =
                    stream.wanted.filter(|it| (it.index, it.op) == (id.index, position))
                else {
                    continue;
                };
                stream.wanted = replay.live.batch_at(op.stream_id, live.next());
                stream.batches.push(Batch {
                    base_offset: live.base,
                    append_time_ms: live.time_ms,
                    record_count: op.record_count,
                    records_crc32c: op.records_crc32c,
                    // A slice would keep the whole object in memory.
                    records: records.to_vec().into(),
                });
                let len_bytes = u64::from(op.data_len) + BATCH_BYTES;
                (stream.len_bytes, buffered) = (stream.len_bytes + len_bytes, buffered + len_bytes);
                has_full_chunk |= stream.len_bytes >= CHUNK_BYTES;
            }
            if buffered >= buffer_bytes {
                buffered = uploader.ship_largest(&mut pending, buffered, buffer_bytes / 2).await?;
            } else if has_full_chunk {
                buffered = uploader.ship_largest(&mut pending, buffered, buffered).await?;
            }
        }
    }
    if let Some(PendingStream { stream, .. }) = pending.values().find(|it| it.wanted.is_some()) {
        return Err(Error::Changed(format!("the archive lacks records of {}", stream.name)));
    }
    uploader.ship_largest(&mut pending, buffered, 0).await?;
    Ok(pending.into_iter().map(|(id, it)| (id, it.shipped)).collect())
}

impl Uploader<'_> {
    /// Ships the full chunks, and further streams until at most `target` of the `buffered` bytes
    /// remain. Returns how many do.
    async fn ship_largest(
        &self,
        pending: &mut BTreeMap<StreamId, PendingStream>,
        mut buffered: u64,
        target: u64,
    ) -> Result<u64, Error> {
        let mut streams: Vec<_> = pending.values_mut().collect();
        streams.sort_by_key(|stream| Reverse(stream.len_bytes));
        let mut uploads = Vec::new();
        for stream in streams {
            if buffered <= target && stream.len_bytes < CHUNK_BYTES {
                break;
            }
            buffered -= std::mem::take(&mut stream.len_bytes);
            uploads.push(self.ship(stream));
        }
        let uploaded = stream::iter(uploads).buffer_unordered(UPLOADS_MAX).try_collect::<()>();
        uploaded.await.map(|()| buffered).map_err(Error::Upload)
    }

    async fn ship(&self, pending: &mut PendingStream) -> Result<(), UploadError> {
        let PendingStream { stream, batches, shipped, .. } = pending;
        let (chunks, epoch, intent) = (self.chunks, self.epoch.fence.epoch, self.epoch.at.index);
        if shipped.key_object_r.is_none() {
            let (entropy, r) = (&**self.entropy, self.entropy.u64());
            retry(|| key_objects::put(chunks, entropy, epoch, stream, r, Condition::None)).await?;
            shipped.key_object_r = Some(r);
        }
        let key = chunks.stream_key(stream).map_err(UploadError::Key)?;
        let (names, entropy) = (chunks.names.clone(), Arc::clone(self.entropy));
        let (stream_id, digest_before, batches) =
            (stream.id, shipped.digest, std::mem::take(batches));
        let sealing = chunks.threads.spawn_background(Priority::Normal, move || {
            let (names, stream_key) = (&names, &key);
            let identity = ChunkIdentity {
                names,
                epoch,
                stream_id,
                intent,
                generation: 0,
                stream_key,
                digest_before,
            };
            let sealed = chunk::seal(&identity, &batches, &*entropy).map_err(UploadError::Seal)?;
            sealed.verify(&identity).map_err(UploadError::Damaged).map(|()| sealed)
        });
        let sealed = sealing.await.expect("sealing does not panic")?;
        retry(|| async {
            let put = chunks.store.put(sealed.key(), sealed.bytes().clone(), Condition::None);
            put.await.map_err(UploadError::Store)?;
            let head = chunks.store.get(sealed.key(), 0..sealed.head_len()).await;
            let head = head.map_err(UploadError::Store)?;
            sealed.verify_read_back(&head.bytes, head.total_len).map_err(UploadError::Damaged)
        })
        .await?;
        shipped.chunks.push(sealed.chunk_ref().clone());
        shipped.digest = sealed.digest_after();
        Ok(())
    }
}
