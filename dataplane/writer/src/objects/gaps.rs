//! Finds the objects that can replace a lost chunk: a repeated upload of the same range, or the
//! chunks that an administrator has restored after a recovery left a gap.
//!
//! The log pins the chunk after the gap, whose head has the digest of all earlier records. An object
//! is accepted only if its content leads to that digest, so not even a leaked key can forge one.

use bytes::Bytes;
use pyramid_protocol::Offset;
use pyramid_protocol::pb::stored::v1::{ChunkRef, ChunkRestored};
use pyramid_storage::chunk::{self, Chunk};
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::object_store::Error;
use pyramid_storage::{ObjectKey, StreamKey};

use crate::objects::chunks::ChunkStore;
use crate::objects::shipper::CHUNK_BYTES_MAX;
use crate::state::{DIGEST_LEN, Stream};

/// Returns the commands that replace `lost`, or its last part, with some of the `listed` chunks.
pub(super) async fn find_replacements(
    chunks: &ChunkStore,
    stream: &Stream,
    lost: &ChunkRef,
    listed: &[ChunkName],
) -> Result<Vec<ChunkRestored>, Error> {
    let is_inside = |name: &&ChunkName| {
        let base = name.base_offset.get();
        let is_part =
            chunk::is_placeholder(lost) && (lost.base_offset..lost.next_offset).contains(&base);
        name.r != lost.r && (base == lost.base_offset || is_part)
    };
    let (candidates, mut found) = (listed.iter().rev().filter(is_inside), Vec::new());
    let key = chunks.stream_key(stream).ok().filter(|_| candidates.clone().next().is_some());
    let Some(key) = key else { return Ok(found) };
    let Some(digest) = digest_after(chunks, stream, lost, &key).await? else { return Ok(found) };
    let mut end = (lost.next_offset, digest);
    for name in candidates {
        let object = chunks.names.chunk(name);
        // Frames that do not compress are a little longer than their records.
        let bytes = read(chunks, &object, 2 * CHUNK_BYTES_MAX).await?;
        let (key, r) = (key.clone(), name.r);
        let opening = chunks.threads.spawn_blocking(move || {
            let chunk = Chunk::open("", &key, &bytes).ok()?;
            Some((chunk.to_ref(&bytes, r)?, chunk.verify_content(&key, &bytes)?))
        });
        if let Ok(Some((chunk, digests))) = opening.await
            && (chunk.next_offset, digests.after) == end
            && chunks.names.chunk_of(stream.id, &chunk) == object
        {
            end = (chunk.base_offset, digests.before);
            let (stream_id, lost_r) = (stream.id.get(), lost.r);
            found.push(ChunkRestored { stream_id, lost_r, chunk: Some(chunk) });
        }
    }
    Ok(found)
}

/// Returns the stream's digest after `lost`, unless the next chunk is unreadable too.
async fn digest_after(
    chunks: &ChunkStore,
    stream: &Stream,
    lost: &ChunkRef,
    key: &StreamKey,
) -> Result<Option<[u8; DIGEST_LEN]>, Error> {
    let Some(next) = stream.chunks.from(Offset::new(lost.next_offset)).next() else {
        return Ok(Some(stream.last_digest));
    };
    let head = read(chunks, &chunks.names.chunk_of(stream.id, next), next.head_len.into()).await?;
    let opened = Chunk::open_ref(&chunks.names, stream.id, next, key, &head).ok();
    Ok(opened.and_then(|chunk| chunk.header().digests(key)).map(|digests| digests.before))
}

/// Returns up to `len` bytes of an object, or none if it does not exist.
async fn read(chunks: &ChunkStore, object: &ObjectKey, len: u64) -> Result<Bytes, Error> {
    match chunks.store.get(object, 0..len).await {
        Err(Error::NotFound { .. }) => Ok(Bytes::new()),
        found => found.map(|object| object.bytes),
    }
}
