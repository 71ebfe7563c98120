//! The state of one [`Stream`], its list of [`Chunks`], and the sharded map of all streams.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::Bound;
use std::sync::Arc;

use pyramid_protocol::checksum::crc32c;
use pyramid_protocol::pb::stored::v1::{
    ChunkRef, MarkedChunk, ObjectRef, OpenSeal, SafeOffset, WrappedKey,
};
use pyramid_protocol::pb::v1::{StreamPermissions, StreamSettings};
use pyramid_protocol::{Offset, StreamId, StreamName};

use super::control::WRAPPED_KEY_LEN;
use super::producers::Producers;
use super::size::{
    CHUNK_BYTES, DELETED_STREAM_BYTES, MARKED_CHUNK_BYTES, PRODUCER_BYTES, STREAM_BYTES,
    permissions_bytes,
};

/// The length of a stream's running digest in bytes.
pub const DIGEST_LEN: usize = 32;

/// The digest before the first batch.
pub const FIRST_DIGEST: [u8; DIGEST_LEN] = [0; DIGEST_LEN];

/// The revision of a new stream.
pub const FIRST_REVISION: u32 = 1;

/// The replicated state of one stream.
///
/// `first <= next` and `shipped <= sealed() <= next`. `first` may be above `shipped`, because a
/// trimmed range is shipped like any other.
///
/// Only `State::apply` changes a stream. An `Arc<Stream>` is an immutable snapshot.
#[derive(Clone, Debug, PartialEq)]
pub struct Stream {
    /// The stream id, which is never reused.
    pub id: StreamId,
    /// The name, which is unique among existing streams.
    pub name: StreamName,
    /// The Kubernetes object that last declared the stream.
    pub object: ObjectRef,
    /// The epoch in which the stream was created.
    pub created_epoch: u32,
    /// The log index of the entry that created the stream.
    pub created_index: u64,
    /// Whether appends are refused.
    pub closed: bool,
    /// A counter that is incremented whenever the stream is closed or reopened.
    pub revision: u32,
    /// The offset of the oldest retained record.
    pub first: Offset,
    /// The offset that the next record gets.
    pub next: Offset,
    /// Records below this offset are in committed chunks. All others are live.
    pub shipped: Offset,
    /// The log time of the newest append in milliseconds since the Unix epoch, or 0 if none.
    pub last_time_ms: u64,
    /// The chunking and retention settings.
    pub settings: StreamSettings,
    /// The access control lists.
    pub permissions: Arc<StreamPermissions>,
    /// All generations of the stream key, wrapped by the KEK that also encrypts the key object.
    pub wrapped_key: WrappedKey,
    /// The random name suffix (`r`) of the key object. If it is `None`, the key object must be
    /// stored before the next chunk.
    pub key_object_r: Option<u64>,
    /// The random name suffix (`r`) of the previous key object, until that object is deleted.
    pub replaced_key_r: Option<u64>,
    /// The committed chunks.
    pub chunks: Chunks,
    /// The chunks that are entirely below `first` and await deletion, sorted by base offset.
    /// Readers no longer get their locations.
    pub marked: Arc<Vec<MarkedChunk>>,
    /// The sealed ranges that are not committed yet. They are contiguous and start at `shipped`.
    pub open_seals: Vec<OpenSeal>,
    /// The idempotent producers.
    pub producers: Arc<Producers>,
    /// The stream digest after the newest chunk.
    pub last_digest: [u8; DIGEST_LEN],
    /// The offsets at which recoveries have cut the stream, sorted by epoch.
    pub safe_offsets: Vec<SafeOffset>,
}

impl Stream {
    /// Returns the estimated memory of this stream in bytes.
    fn memory_bytes(&self) -> usize {
        STREAM_BYTES
            + self.wrapped_key.wrapped.len().saturating_sub(WRAPPED_KEY_LEN)
            + permissions_bytes(&self.permissions)
            + self.chunks.len() * CHUNK_BYTES
            + self.marked.len() * MARKED_CHUNK_BYTES
            + self.producers.len() * PRODUCER_BYTES
    }

    /// Returns the offset up to which the stream is sealed. The next seal starts there.
    #[must_use]
    pub fn sealed(&self) -> Offset {
        self.open_seals.last().map_or(self.shipped, |seal| Offset::new(seal.next_offset))
    }

    /// Returns the offset up to which a position from `epoch` is valid: the smallest safe offset
    /// recorded since. `None` means that no record was lost since, so every position is valid.
    #[must_use]
    pub fn safe_since(&self, epoch: u32) -> Option<Offset> {
        let since = self.safe_offsets.iter().filter(|safe| safe.epoch > epoch);
        since.map(|safe| safe.offset).min().map(Offset::new)
    }

    /// Returns the open seal with this intent.
    #[must_use]
    pub fn open_seal(&self, intent: u64) -> Option<&OpenSeal> {
        self.open_seals.iter().find(|seal| seal.intent == intent)
    }

    /// Returns whether the stream has a chunk to upload or to delete.
    fn has_pending_chunks(&self) -> bool {
        !self.open_seals.is_empty() || !self.marked.is_empty()
    }

    /// Commits a chunk. The caller has verified that it matches the first open seal.
    pub(super) fn commit(&mut self, chunk: ChunkRef, digest_after: [u8; DIGEST_LEN]) {
        self.open_seals.remove(0);
        self.shipped = Offset::new(chunk.next_offset);
        self.chunks.push(chunk);
        self.last_digest = digest_after;
    }
}

/// The number of chunks per block, which bounds what `push` copies while the list is shared.
const BLOCK_LEN: usize = 256;

/// The committed chunks of one stream, contiguous and sorted by base offset.
///
/// A clone is cheap and immutable, so a reader or an uploader can iterate over it while the stream
/// changes.
#[derive(Clone, Debug, Default)]
pub struct Chunks {
    // No block is empty.
    blocks: Arc<Vec<Arc<Vec<ChunkRef>>>>,
    count: usize,
    total_len: u64,
}

/// Equality ignores block boundaries.
impl PartialEq for Chunks {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.iter().eq(other.iter())
    }
}

impl Eq for Chunks {}

impl Chunks {
    /// Returns the number of chunks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns whether there are no chunks.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Returns the total size of the chunk objects in bytes.
    #[must_use]
    pub fn total_len(&self) -> u64 {
        self.total_len
    }

    /// Returns all chunks in offset order.
    pub fn iter(&self) -> impl Iterator<Item = &ChunkRef> {
        self.blocks.iter().flat_map(|block| block.iter())
    }

    /// Returns the chunks that hold records at or after `offset`. The first may start before it.
    pub fn from(&self, offset: Offset) -> impl Iterator<Item = &ChunkRef> {
        let ends_before = |chunk: &ChunkRef| chunk.next_offset <= offset.get();
        let skipped = self.blocks.partition_point(|block| block.last().is_some_and(ends_before));
        self.blocks
            .iter()
            .skip(skipped)
            .flat_map(|block| block.iter())
            .skip_while(move |chunk| chunk.next_offset <= offset.get())
    }

    /// Returns the newest chunk.
    #[must_use]
    pub fn last(&self) -> Option<&ChunkRef> {
        self.blocks.last().and_then(|block| block.last())
    }

    /// Appends a chunk.
    pub(super) fn push(&mut self, chunk: ChunkRef) {
        self.count += 1;
        self.total_len = self.total_len.saturating_add(chunk.total_len);
        let blocks = Arc::make_mut(&mut self.blocks);
        match blocks.last_mut() {
            Some(last) if last.len() < BLOCK_LEN => Arc::make_mut(last).push(chunk),
            Some(_) | None => blocks.push(Arc::new(vec![chunk])),
        }
    }

    /// Returns the list with `parts` in place of the chunk that starts at the same offset.
    pub(super) fn replacing(&self, parts: &[ChunkRef]) -> Self {
        let (mut chunks, base) = (Self::default(), parts.first().map(|it| it.base_offset));
        for chunk in self.iter() {
            let is_replaced = Some(chunk.base_offset) == base;
            let parts = if is_replaced { parts } else { std::slice::from_ref(chunk) };
            parts.iter().for_each(|part| chunks.push(part.clone()));
        }
        chunks
    }

    /// Removes and returns the chunks that end at or below `offset`.
    pub(super) fn take_below(&mut self, offset: Offset) -> Vec<ChunkRef> {
        let ends_below = |chunk: &ChunkRef| chunk.next_offset <= offset.get();
        if !self.iter().next().is_some_and(ends_below) {
            return Vec::new();
        }
        let blocks = Arc::make_mut(&mut self.blocks);
        let whole = blocks.partition_point(|block| block.last().is_some_and(ends_below));
        let mut taken: Vec<ChunkRef> =
            blocks.drain(..whole).flat_map(Arc::unwrap_or_clone).collect();
        if let Some(first) = blocks.first_mut() {
            let part = first.partition_point(ends_below);
            taken.extend(Arc::make_mut(first).drain(..part));
        }
        self.count -= taken.len();
        let taken_len: u64 = taken.iter().map(|chunk| chunk.total_len).sum();
        self.total_len = self.total_len.saturating_sub(taken_len);
        taken
    }
}

/// The number of shards. A clone copies this many pointers, and the first change after it copies
/// one shard.
const SHARDS: u32 = 256;

/// A deleted stream that may still have objects in the object store.
///
/// State no longer has its chunks, so no new reader gets their locations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeletingStream {
    /// The log index of the deletion.
    pub index: u64,
    /// The [running time](super::State::running_ms) at the deletion.
    pub deleted_ms: u64,
    /// The number of objects that State knew of: committed and marked chunks, and the key object.
    pub object_count: u64,
    /// Whether an upload may have started. If not, the stream has no objects and no chunk readers.
    pub had_uploads: bool,
    /// Whether the stream had records, which the archive may hold.
    pub had_records: bool,
}

/// All streams by id and by name, and the ids of deleted streams, in copy-on-write shards.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct StreamShards {
    shards: Vec<Arc<StreamShard>>,
    /// The estimated memory of all streams and deleted ids.
    memory_bytes: usize,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct StreamShard {
    /// The streams whose id maps to this shard.
    streams: BTreeMap<StreamId, Arc<Stream>>,
    /// The subset of `streams` with open seals or marked chunks.
    pending: BTreeSet<StreamId>,
    /// The ids of deleted streams that map to this shard.
    deleted: BTreeSet<StreamId>,
    /// The subset of `deleted` that may still have objects.
    deleting: BTreeMap<StreamId, DeletingStream>,
    /// The names that map to this shard. Their streams may be in any shard.
    names: BTreeMap<StreamName, StreamId>,
}

impl Default for StreamShards {
    fn default() -> Self {
        Self {
            shards: (0..SHARDS).map(|_| Arc::new(StreamShard::default())).collect(),
            memory_bytes: 0,
        }
    }
}

impl StreamShards {
    pub(super) fn stream(&self, id: StreamId) -> Option<&Arc<Stream>> {
        self.shard(id).streams.get(&id)
    }

    /// Returns the stream for modification. It is copied first if a clone or a reader shares it.
    /// Changes to its key, permissions, seals, chunks or number of producers must use
    /// [`StreamShards::resize`].
    pub(super) fn stream_mut(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.shard_mut(id).streams.get_mut(&id).map(Arc::make_mut)
    }

    /// Modifies a stream, and updates the memory estimate and the set of pending streams.
    pub(super) fn resize<T>(
        &mut self,
        id: StreamId,
        change: impl FnOnce(&mut Stream) -> T,
    ) -> Option<T> {
        let stream = self.stream_mut(id)?;
        let before = stream.memory_bytes();
        let result = change(stream);
        let (after, is_pending) = (stream.memory_bytes(), stream.has_pending_chunks());
        self.memory_bytes = self.memory_bytes - before + after;
        self.set_pending(id, is_pending);
        Some(result)
    }

    fn set_pending(&mut self, id: StreamId, is_pending: bool) {
        let pending = &mut self.shard_mut(id).pending;
        if is_pending {
            pending.insert(id);
        } else {
            pending.remove(&id);
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub(super) fn id(&self, name: &StreamName) -> Option<StreamId> {
        self.shards.get(name_shard(name)).and_then(|shard| shard.names.get(name)).copied()
    }

    pub(super) fn is_deleted(&self, id: StreamId) -> bool {
        self.shard(id).deleted.contains(&id)
    }

    /// Adds a stream whose id and name are free.
    pub(super) fn insert(&mut self, stream: Stream) {
        let (id, name) = (stream.id, stream.name.clone());
        self.memory_bytes += stream.memory_bytes();
        self.names_mut(&name).insert(name, id);
        self.set_pending(id, stream.has_pending_chunks());
        self.shard_mut(id).streams.insert(id, Arc::new(stream));
    }

    /// Removes a stream, and records its id and whether it had objects.
    pub(super) fn delete(
        &mut self,
        id: StreamId,
        index: u64,
        deleted_ms: u64,
    ) -> Option<Arc<Stream>> {
        // Look it up first, so that an unknown id does not copy the shard.
        self.stream(id)?;
        let stream = self.shard_mut(id).streams.remove(&id)?;
        self.memory_bytes -= stream.memory_bytes();
        self.names_mut(&stream.name).remove(&stream.name);
        self.set_pending(id, false);
        self.insert_deleted(id);
        let chunks = stream.chunks.len() + stream.marked.len();
        let objects = chunks + usize::from(stream.has_key_object());
        let deleting = DeletingStream {
            index,
            deleted_ms,
            object_count: u64::try_from(objects).unwrap_or(u64::MAX),
            had_uploads: objects > 0 || !stream.open_seals.is_empty(),
            had_records: stream.next > Offset::START,
        };
        self.insert_deleting(id, deleting);
        Some(stream)
    }

    pub(super) fn insert_deleting(&mut self, id: StreamId, deleting: DeletingStream) {
        self.shard_mut(id).deleting.insert(id, deleting);
    }

    /// Records that all objects of a deleted stream are gone. Returns whether that is a change.
    pub(super) fn objects_deleted(&mut self, id: StreamId) -> bool {
        // Look it up first, so that a repeated command does not copy the shard.
        self.deleting(id).is_some() && self.shard_mut(id).deleting.remove(&id).is_some()
    }

    pub(super) fn deleting(&self, id: StreamId) -> Option<&DeletingStream> {
        self.shard(id).deleting.get(&id)
    }

    pub(super) fn all_deleting(&self) -> impl Iterator<Item = (StreamId, &DeletingStream)> {
        self.shards.iter().flat_map(|shard| shard.deleting.iter().map(|(id, item)| (*id, item)))
    }

    pub(super) fn insert_deleted(&mut self, id: StreamId) {
        self.memory_bytes += DELETED_STREAM_BYTES;
        self.shard_mut(id).deleted.insert(id);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.shards.iter().flat_map(|shard| shard.streams.values())
    }

    pub(super) fn pending(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.shards.iter().flat_map(|shard| &shard.pending).filter_map(|id| self.stream(*id))
    }

    pub(super) fn deleted(&self) -> impl Iterator<Item = StreamId> {
        self.shards.iter().flat_map(|shard| shard.deleted.iter().copied())
    }

    pub(super) fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.streams.len()).sum()
    }

    /// Returns the streams whose names start with `prefix` and sort after `after`, in name order.
    pub(super) fn by_name(
        &self,
        prefix: &str,
        after: Option<&StreamName>,
    ) -> impl Iterator<Item = &Arc<Stream>> {
        // A prefix that is not a valid name is either empty or matches no name.
        let first: Option<StreamName> = prefix.parse().ok();
        let from = match (&first, after) {
            (Some(first), Some(after)) if after < first => Bound::Included(first),
            (_, Some(after)) => Bound::Excluded(after),
            (Some(first), None) => Bound::Included(first),
            (None, None) => Bound::Unbounded,
        };
        let mut parts: Vec<_> = self
            .shards
            .iter()
            .map(|shard| shard.names.range::<StreamName, _>((from, Bound::Unbounded)))
            .collect();
        let mut heads: BinaryHeap<_> = parts
            .iter_mut()
            .enumerate()
            .filter_map(|(part, names)| names.next().map(|(name, id)| Reverse((name, *id, part))))
            .collect();
        let prefix = prefix.to_owned();
        std::iter::from_fn(move || {
            let Reverse((name, id, part)) = heads.pop()?;
            if let Some((name, id)) = parts.get_mut(part).and_then(Iterator::next) {
                heads.push(Reverse((name, *id, part)));
            }
            Some((name, id))
        })
        .take_while(move |(name, _)| name.as_str().starts_with(&prefix))
        .filter_map(|(_, id)| self.stream(id))
    }

    fn shard(&self, id: StreamId) -> &StreamShard {
        self.shards.get(id_shard(id)).expect("there is a shard for every number below SHARDS")
    }

    fn shard_mut(&mut self, id: StreamId) -> &mut StreamShard {
        let shard = self.shards.get_mut(id_shard(id));
        Arc::make_mut(shard.expect("there is a shard for every number below SHARDS"))
    }

    fn names_mut(&mut self, name: &StreamName) -> &mut BTreeMap<StreamName, StreamId> {
        let shard = self.shards.get_mut(name_shard(name));
        &mut Arc::make_mut(shard.expect("there is a shard for every number below SHARDS")).names
    }
}

/// Ids are random, so their low byte works as a hash.
fn id_shard(id: StreamId) -> usize {
    usize::from(id.get().to_le_bytes()[0])
}

fn name_shard(name: &StreamName) -> usize {
    usize::from(crc32c(name.as_str().as_bytes()).to_le_bytes()[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(base: u64) -> ChunkRef {
        ChunkRef { base_offset: base, next_offset: base + 10, total_len: 7, ..ChunkRef::default() }
    }

    fn chunks(count: u64) -> Chunks {
        let mut chunks = Chunks::default();
        for number in 0..count {
            chunks.push(chunk(number * 10));
        }
        chunks
    }

    #[test]
    fn iteration_starts_at_chunk_containing_offset() {
        for count in [0, 1, 255, 256, 257, 600] {
            let chunks = chunks(count);
            assert_eq!(chunks.len() as u64, count);
            assert_eq!(chunks.is_empty(), count == 0);
            assert_eq!(chunks.total_len(), count * 7);
            assert_eq!(chunks.last(), count.checked_sub(1).map(|last| chunk(last * 10)).as_ref());
            for offset in [0, 1, 9, 10, 2559, 2560, 2561, 5999, 6000] {
                let found: Vec<_> = chunks.from(Offset::new(offset)).cloned().collect();
                let expected: Vec<_> =
                    chunks.iter().filter(|chunk| chunk.next_offset > offset).cloned().collect();
                assert_eq!(found, expected, "{count} chunks from {offset}");
            }
        }
    }

    #[test]
    fn take_below_removes_only_whole_chunks() {
        for count in [0, 1, 255, 256, 257, 600] {
            for offset in [0, 9, 10, 11, 2549, 2550, 2560, 2570, 5990, 6000, 9000] {
                let mut rest = chunks(count);
                let taken = rest.take_below(Offset::new(offset));
                let below = count.min(offset / 10);
                assert!(taken.iter().eq(chunks(below).iter()), "{count} chunks below {offset}");
                let mut expected = Chunks::default();
                (below..count).for_each(|number| expected.push(chunk(number * 10)));
                assert_eq!(rest, expected, "{count} chunks below {offset}");
                assert_eq!(rest.total_len(), (count - below) * 7);
                rest.push(chunk(count * 10));
                assert_eq!(rest.last(), Some(&chunk(count * 10)));
                assert_eq!(rest.from(Offset::new(count * 10)).count(), 1);
            }
        }
    }

    #[test]
    fn clone_is_unaffected_by_later_changes() {
        let mut chunks = chunks(3);
        let before = chunks.clone();
        chunks.push(chunk(30));
        assert_eq!(before.len(), 3);
        assert_eq!(chunks.len(), 4);
    }
}
