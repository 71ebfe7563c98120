//! [`Stream`]: all that State holds of one stream.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::Bound;
use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::{
    ChunkRef, MarkedChunk, ObjectRef, OpenSeal, SafeOffset, WrappedKey,
};
use pyramid_protocol::pb::v1::{StreamRights, StreamSettings};
use pyramid_protocol::{Offset, StreamId, StreamName};

use super::producers::Producers;

/// Length of a stream's running digest. Unit: bytes.
pub const DIGEST_LEN: usize = 32;

/// The digest before the first batch.
pub const FIRST_DIGEST: [u8; DIGEST_LEN] = [0; DIGEST_LEN];

/// The revision of a new stream.
pub const FIRST_REVISION: u32 = 1;

/// One stream.
///
/// `first <= next` and `shipped <= sealed() <= next`. `first` may lie above `shipped`: a trimmed
/// range of a living stream is shipped like any other.
///
/// Only `State::apply` changes a stream; whoever holds an `Arc` of one keeps what it was.
#[derive(Clone, Debug, PartialEq)]
pub struct Stream {
    /// Never used again.
    pub id: StreamId,
    /// Unique among living streams.
    pub name: StreamName,
    /// The object that declared it last.
    pub object: ObjectRef,
    /// Whether appends are refused.
    pub closed: bool,
    /// Rises when the stream is closed and when it is opened.
    pub revision: u32,
    /// Oldest kept record.
    pub first: Offset,
    /// The offset that the next record gets.
    pub next: Offset,
    /// All below is in committed chunks; all from here on is live.
    pub shipped: Offset,
    /// Log time of the newest append; 0: none. Unit: milliseconds since 1970 UTC.
    pub last_time_ms: u64,
    /// How it is cut.
    pub settings: StreamSettings,
    /// Who may do what.
    pub rights: Arc<StreamRights>,
    /// The stream key under a KEK.
    pub wrapped_key: WrappedKey,
    /// `r` of the stored key object; `None`: it must be stored before the first chunk.
    pub key_object_r: Option<u64>,
    /// Which KEK seals the key object; empty: the one that wraps the key.
    pub key_object_kek_id: String,
    /// `r` of the key object that the present one has replaced, until it is deleted.
    pub replaced_key_r: Option<u64>,
    /// Committed chunks.
    pub chunks: Chunks,
    /// Those that lay below `first` as a whole, by base offset: nobody is told where they lie, and
    /// they leave the object store.
    pub marked: Arc<Vec<MarkedChunk>>,
    /// Cut and not committed yet: from `shipped` on, by base offset, without gaps.
    pub open_seals: Vec<OpenSeal>,
    /// Who appends exactly once.
    pub producers: Arc<Producers>,
    /// Digest after the newest chunk.
    pub last_digest: [u8; DIGEST_LEN],
    /// Where the stream was cut by recoveries, by epoch.
    pub safe_offsets: Vec<SafeOffset>,
}

impl Stream {
    /// All below is cut into chunks, shipped or not; the next seal begins here.
    #[must_use]
    pub fn sealed(&self) -> Offset {
        self.open_seals.last().map_or(self.shipped, |seal| Offset::new(seal.next_offset))
    }

    /// Up to which offset a position that was read in `epoch` is good: the smallest safe offset
    /// recorded since. `None`: no record was lost since, every position is good.
    #[must_use]
    pub fn safe_since(&self, epoch: u32) -> Option<Offset> {
        let since = self.safe_offsets.iter().filter(|safe| safe.epoch > epoch);
        since.map(|safe| safe.offset).min().map(Offset::new)
    }

    /// The open seal with this intent.
    #[must_use]
    pub fn open_seal(&self, intent: u64) -> Option<&OpenSeal> {
        self.open_seals.iter().find(|seal| seal.intent == intent)
    }

    /// Takes a chunk that was checked to be the first open seal's.
    pub(super) fn commit(&mut self, chunk: ChunkRef, digest_after: [u8; DIGEST_LEN]) {
        self.open_seals.remove(0);
        self.shipped = Offset::new(chunk.next_offset);
        self.chunks.push(chunk);
        self.last_digest = digest_after;
    }
}

// [`Chunks`]: a stream's chunks, cheap to hand out.

/// Chunks per block: what a push copies at most when somebody else holds the list.
const BLOCK_LEN: usize = 256;

/// Committed chunks of one stream, by base offset and without gaps.
///
/// A clone is two pointers wide and stays as it is, so a reader or an uploader can walk it while
/// the stream goes on.
#[derive(Clone, Debug, Default)]
pub struct Chunks {
    // None is empty.
    blocks: Arc<Vec<Arc<Vec<ChunkRef>>>>,
    count: usize,
    total_len: u64,
}

/// Where one block ends and the next begins does not count.
impl PartialEq for Chunks {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.iter().eq(other.iter())
    }
}

impl Eq for Chunks {}

impl Chunks {
    /// How many.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Length of all their objects. Unit: bytes.
    #[must_use]
    pub fn total_len(&self) -> u64 {
        self.total_len
    }

    /// All of them, by base offset.
    pub fn iter(&self) -> impl Iterator<Item = &ChunkRef> {
        self.blocks.iter().flat_map(|block| block.iter())
    }

    /// Those that hold records at or after `offset`, by base offset; the first one may begin
    /// before it.
    pub fn from(&self, offset: Offset) -> impl Iterator<Item = &ChunkRef> {
        let ends_before = |chunk: &ChunkRef| chunk.next_offset <= offset.get();
        let skipped = self.blocks.partition_point(|block| block.last().is_some_and(ends_before));
        self.blocks
            .iter()
            .skip(skipped)
            .flat_map(|block| block.iter())
            .skip_while(move |chunk| chunk.next_offset <= offset.get())
    }

    /// The newest one.
    #[must_use]
    pub fn last(&self) -> Option<&ChunkRef> {
        self.blocks.last().and_then(|block| block.last())
    }

    /// Adds one behind the newest one.
    pub(super) fn push(&mut self, chunk: ChunkRef) {
        self.count += 1;
        self.total_len = self.total_len.saturating_add(chunk.total_len);
        let blocks = Arc::make_mut(&mut self.blocks);
        match blocks.last_mut() {
            Some(last) if last.len() < BLOCK_LEN => Arc::make_mut(last).push(chunk),
            Some(_) | None => blocks.push(Arc::new(vec![chunk])),
        }
    }

    /// Removes those that end at or below `offset`, and returns them.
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

// [`Shards`]: streams by id and by name, in 256 parts that are shared until they are changed.

/// An image copies this many pointers; the first change of a part afterwards copies
/// `1 / SHARDS` of all.
const SHARDS: u32 = 256;

/// A deleted stream of which objects may be left in the object store.
///
/// Its deletion marks them: State has no chunk of it any more, so nobody is told where one lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deleting {
    /// Log index of the deletion.
    pub index: u64,
    /// [`State::running_ms`](super::State::running_ms) at the deletion. Unit: milliseconds.
    pub deleted_ms: u64,
    /// Chunks, marked ones too, and its key object: those that State knew of.
    pub object_count: u64,
    /// An upload of one of its objects may have begun. If not, there is none, and no reader of one.
    pub had_uploads: bool,
}

/// Streams, their names, and the ids that deleted streams had.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Shards(Vec<Arc<Shard>>);

#[derive(Clone, Debug, Default, PartialEq)]
struct Shard {
    /// Those whose id belongs here.
    streams: BTreeMap<StreamId, Arc<Stream>>,
    /// Ids of deleted streams that belong here.
    deleted: BTreeSet<StreamId>,
    /// Those of them of which objects may be left in the object store.
    deleting: BTreeMap<StreamId, Deleting>,
    /// Names that belong here, of streams of any shard.
    names: BTreeMap<StreamName, StreamId>,
}

impl Default for Shards {
    fn default() -> Self {
        Self((0..SHARDS).map(|_| Arc::new(Shard::default())).collect())
    }
}

impl Shards {
    pub(super) fn stream(&self, id: StreamId) -> Option<&Arc<Stream>> {
        self.of_id(id).streams.get(&id)
    }

    /// The stream, for a change; copied if an image or a reader holds it.
    pub(super) fn stream_mut(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.of_id_mut(id).streams.get_mut(&id).map(Arc::make_mut)
    }

    pub(super) fn id(&self, name: &StreamName) -> Option<StreamId> {
        self.0.get(of_name(name)).and_then(|shard| shard.names.get(name)).copied()
    }

    pub(super) fn is_deleted(&self, id: StreamId) -> bool {
        self.of_id(id).deleted.contains(&id)
    }

    /// Adds a stream whose id and name are free.
    pub(super) fn insert(&mut self, stream: Stream) {
        let (id, name) = (stream.id, stream.name.clone());
        self.names_mut(&name).insert(name, id);
        self.of_id_mut(id).streams.insert(id, Arc::new(stream));
    }

    /// Removes a stream and remembers its id, and that it had objects.
    pub(super) fn delete(
        &mut self,
        id: StreamId,
        index: u64,
        deleted_ms: u64,
    ) -> Option<Arc<Stream>> {
        // Looked up first, so that the refusal of an unknown id copies nothing.
        self.stream(id)?;
        let stream = self.of_id_mut(id).streams.remove(&id)?;
        self.names_mut(&stream.name).remove(&stream.name);
        self.remember_deleted(id);
        let chunks = stream.chunks.len() + stream.marked.len();
        let objects = chunks + usize::from(stream.key_object_r.is_some());
        let deleting = Deleting {
            index,
            deleted_ms,
            object_count: u64::try_from(objects).unwrap_or(u64::MAX),
            had_uploads: objects > 0 || !stream.open_seals.is_empty(),
        };
        self.remember_deleting(id, deleting);
        Some(stream)
    }

    pub(super) fn remember_deleting(&mut self, id: StreamId, deleting: Deleting) {
        self.of_id_mut(id).deleting.insert(id, deleting);
    }

    /// No object of the deleted stream is left. Whether one was until now.
    pub(super) fn objects_deleted(&mut self, id: StreamId) -> bool {
        // Looked up first, so that a repetition copies nothing.
        self.deleting(id).is_some() && self.of_id_mut(id).deleting.remove(&id).is_some()
    }

    pub(super) fn deleting(&self, id: StreamId) -> Option<&Deleting> {
        self.of_id(id).deleting.get(&id)
    }

    /// Deleted streams of which objects may be left, in no order that means anything.
    pub(super) fn all_deleting(&self) -> impl Iterator<Item = (StreamId, &Deleting)> {
        self.0.iter().flat_map(|shard| shard.deleting.iter().map(|(id, one)| (*id, one)))
    }

    pub(super) fn remember_deleted(&mut self, id: StreamId) {
        self.of_id_mut(id).deleted.insert(id);
    }

    /// All streams, in no order that means anything.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.0.iter().flat_map(|shard| shard.streams.values())
    }

    /// Ids of deleted streams, in no order that means anything.
    pub(super) fn deleted(&self) -> impl Iterator<Item = StreamId> {
        self.0.iter().flat_map(|shard| shard.deleted.iter().copied())
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|shard| shard.streams.len()).sum()
    }

    /// Streams whose names begin with `prefix` and come after `after`, by name.
    pub(super) fn by_name(
        &self,
        prefix: &str,
        after: Option<&StreamName>,
    ) -> impl Iterator<Item = &Arc<Stream>> {
        // A prefix that is no name is empty, or too odd for any name to begin with it.
        let first: Option<StreamName> = prefix.parse().ok();
        let from = match (&first, after) {
            (Some(first), Some(after)) if after < first => Bound::Included(first),
            (_, Some(after)) => Bound::Excluded(after),
            (Some(first), None) => Bound::Included(first),
            (None, None) => Bound::Unbounded,
        };
        let mut parts: Vec<_> = self
            .0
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

    fn of_id(&self, id: StreamId) -> &Shard {
        self.0.get(of_id(id)).expect("there is a shard for every number below SHARDS")
    }

    fn of_id_mut(&mut self, id: StreamId) -> &mut Shard {
        let shard = self.0.get_mut(of_id(id));
        Arc::make_mut(shard.expect("there is a shard for every number below SHARDS"))
    }

    fn names_mut(&mut self, name: &StreamName) -> &mut BTreeMap<StreamName, StreamId> {
        let shard = self.0.get_mut(of_name(name));
        &mut Arc::make_mut(shard.expect("there is a shard for every number below SHARDS")).names
    }
}

/// Ids are random: their last bits are as good as a hash.
fn of_id(id: StreamId) -> usize {
    usize::from(id.get().to_le_bytes()[0])
}

fn of_name(name: &StreamName) -> usize {
    usize::from(crc32c::crc32c(name.as_str().as_bytes()).to_le_bytes()[0])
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
    fn reads_begin_in_the_chunk_that_holds_the_offset() {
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
    fn what_ends_below_an_offset_is_taken_and_the_rest_is_as_if_it_had_always_been_alone() {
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
    fn a_clone_stays_as_it_is() {
        let mut chunks = chunks(3);
        let before = chunks.clone();
        chunks.push(chunk(30));
        assert_eq!(before.len(), 3);
        assert_eq!(chunks.len(), 4);
    }
}
