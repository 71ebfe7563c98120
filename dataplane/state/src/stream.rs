//! The state of one [`Stream`], and the sharded map of all streams.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::Bound;
use std::sync::Arc;

use pyramid_protocol::checksum::crc32c;
use pyramid_protocol::pb::stored::v1::{
    ChunkRef, GarbageRange, LostRange, ObjectRef, OpenSeal, PageRef, SafeOffset, StreamPermissions,
    StreamSettings, WrappedKey,
};
use pyramid_protocol::{Offset, StreamId, StreamName};

use super::cursors::Cursors;
use super::erasures::Erasures;
use super::extents::Extents;
use super::id_ranges::IdRanges;
use super::producers::Producers;
use super::size::{LOSS_BYTES, SAFE_OFFSET_BYTES, STREAM_BYTES, permissions_bytes};
use super::tenant::{Ledger, Tenant};

/// The length in bytes of a 32-byte key after AES-256 key wrap.
pub const WRAPPED_KEY_LEN: usize = 40;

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
    pub created_epoch: u64,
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
    /// The index pages, which refer to the older chunks.
    pub pages: Extents<PageRef>,
    /// The committed chunks after the last page.
    pub chunks: Extents<ChunkRef>,
    /// The number of times that a part of `pages` or `chunks` was replaced.
    pub index_revision: u64,
    /// The ranges with objects that await deletion, sorted by index. Apply adds at most four.
    pub garbage: Vec<GarbageRange>,
    /// The sealed ranges that are not committed yet. They are contiguous and start at `shipped`.
    pub open_seals: Vec<OpenSeal>,
    /// The idempotent producers.
    pub producers: Arc<Producers>,
    /// The values that appends compare and store together with their records.
    pub cursors: Arc<Cursors>,
    /// The stream digest after the newest chunk.
    pub last_digest: [u8; DIGEST_LEN],
    /// The offsets at which recoveries have cut the stream, sorted by epoch.
    pub safe_offsets: Vec<SafeOffset>,
    /// The retained offsets that are known to be lost, in offset order.
    pub losses: Vec<LostRange>,
    /// What is erased, or `None` if nothing ever was.
    pub erasures: Option<Arc<Erasures>>,
    /// Whether the stream was rebuilt without the positions of at-least-once subscriptions.
    pub has_lost_positions: bool,
    /// The running time in milliseconds at which lost objects were last replaced, or 0.
    pub repaired_ms: u64,
}

impl Stream {
    fn size(&self) -> StreamsSize {
        let memory_bytes = STREAM_BYTES
            + self
                .wrapped_key
                .wrapped
                .len()
                .saturating_sub(WRAPPED_KEY_LEN)
            + permissions_bytes(&self.permissions)
            + self.losses.len() * LOSS_BYTES
            + self.safe_offsets.len() * SAFE_OFFSET_BYTES
            + self.erasures.as_deref().map_or(0, Erasures::memory_bytes)
            + self.producers.memory_bytes()
            + self.cursors.owners().total();
        let chunks = self.chunks.len();
        let pages = self.pages.len();
        StreamsSize {
            memory_bytes,
            chunks,
            pages,
            open_seals: self.open_seals.len(),
        }
    }

    /// Divides the memory among its owners. A producer belongs to the tenant that created it, a
    /// cursor to that of its owner, and the rest to the stream's namespace.
    fn tenant_bytes(&self) -> Ledger {
        let mut tenants = Ledger::default();
        for (identity, bytes) in self.producers.owners().iter() {
            tenants.add(&Tenant::of_producer(identity), bytes);
        }
        for (owner, bytes) in self.cursors.owners().iter() {
            tenants.add(&self.cursor_tenant(owner), bytes);
        }
        let own_bytes = self.size().memory_bytes - tenants.total();
        tenants.add(&Tenant::of_object(self.name.as_str()), own_bytes);
        tenants
    }

    /// Returns the offset up to which the stream is sealed. The next seal starts there.
    #[must_use]
    pub fn sealed(&self) -> Offset {
        self.open_seals
            .last()
            .map_or(self.shipped, |seal| Offset::new(seal.next_offset))
    }

    /// Returns the offset up to which a position from `epoch` is valid: the smallest safe offset
    /// recorded since. `None` means that no record was lost since, so every position is valid.
    ///
    /// The caller must have checked that State [descends from](crate::State::descends_from) `epoch`.
    #[must_use]
    pub fn safe_since(&self, epoch: u64) -> Option<Offset> {
        let since = self.safe_offsets.iter().filter(|safe| safe.epoch > epoch);
        since.map(|safe| safe.offset).min().map(Offset::new)
    }

    /// Returns the epochs that have written the records from `from` on, each with its first offset.
    /// The offsets rise strictly. A record that a recovery could not prove counts as written by it.
    #[must_use]
    pub fn written_epochs(&self, from: Offset) -> Vec<SafeOffset> {
        let mut epochs = vec![SafeOffset {
            epoch: self.created_epoch,
            offset: 0,
        }];
        for safe in &self.safe_offsets {
            epochs.retain(|earlier| earlier.offset < safe.offset && from.get() < safe.offset);
            epochs.push(*safe);
        }
        epochs
    }

    /// Returns whether an erasure pass runs or is needed.
    #[must_use]
    pub fn is_erasing(&self) -> bool {
        self.erasures
            .as_ref()
            .is_some_and(|it| it.since_ms().is_some())
    }

    /// Returns the open seal with this intent.
    #[must_use]
    pub fn open_seal(&self, intent: u64) -> Option<&OpenSeal> {
        self.open_seals.iter().find(|seal| seal.intent == intent)
    }

    /// Commits a chunk. The caller has verified that it matches the first open seal.
    pub(super) fn commit(&mut self, chunk: ChunkRef, digest_after: [u8; DIGEST_LEN]) {
        self.open_seals.remove(0);
        self.shipped = Offset::new(chunk.next_offset);
        self.chunks.push(chunk);
        self.last_digest = digest_after;
    }

    /// Returns the tenant that is charged for a cursor with this owner.
    pub(super) fn cursor_tenant(&self, owner: &str) -> Tenant {
        match owner {
            "" => Tenant::of_object(self.name.as_str()),
            owner => Tenant::of_producer(owner),
        }
    }
}

/// The number of shards. A clone copies this many pointers, and the first change after it copies
/// one shard.
const SHARDS: u32 = 256;

/// The position of a background task that visits all streams in turn.
#[derive(Debug, Default)]
pub struct StreamScan(u8);

/// A deleted stream that may still be in the object store or on a volume.
///
/// State no longer has its chunks, so no new reader gets their locations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeletingStream {
    /// The log index of the deletion.
    pub index: u64,
    /// The [running time](super::State::running_ms) at the deletion.
    pub deleted_ms: u64,
    /// The number of objects that State knew of: chunks, pages and the key object.
    pub object_count: u64,
    /// Whether an upload may have started. If not, the stream has no objects and no chunk readers.
    pub had_uploads: bool,
    /// The offset at which the stream ended.
    pub next_offset: u64,
}

impl DeletingStream {
    /// Returns whether the stream had records, which the archive may hold.
    #[must_use]
    pub fn had_records(&self) -> bool {
        self.next_offset > 0
    }
}

/// All streams by id and by name in copy-on-write shards, and the ids of deleted streams.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct StreamShards {
    shards: Vec<Arc<StreamShard>>,
    size: StreamsSize,
    /// The owners of `size.memory_bytes`.
    tenants: Arc<Ledger>,
    deleted: Arc<IdRanges>,
    /// The streams that need the eraser.
    erasing: Arc<BTreeSet<StreamId>>,
}

/// What some streams keep in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StreamsSize {
    /// The estimated memory of the streams, without chunks and pages.
    pub(super) memory_bytes: usize,
    /// The number of chunks that are in no page.
    pub(super) chunks: usize,
    pub(super) pages: usize,
    pub(super) open_seals: usize,
}

impl StreamsSize {
    fn update(&mut self, before: Self, after: Self) {
        self.memory_bytes = self.memory_bytes - before.memory_bytes + after.memory_bytes;
        self.chunks = self.chunks - before.chunks + after.chunks;
        self.pages = self.pages - before.pages + after.pages;
        self.open_seals = self.open_seals - before.open_seals + after.open_seals;
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
struct StreamShard {
    /// The streams whose id maps to this shard.
    streams: BTreeMap<StreamId, Arc<Stream>>,
    /// The subset of `streams` with open seals.
    pending: BTreeSet<StreamId>,
    /// The deleted streams that map to this shard and may still have objects.
    deleting: BTreeMap<StreamId, DeletingStream>,
    /// The names that map to this shard. Their streams may be in any shard.
    names: BTreeMap<StreamName, StreamId>,
}

impl Default for StreamShards {
    fn default() -> Self {
        Self::with_deleted(IdRanges::default())
    }
}

impl StreamShards {
    pub(super) fn with_deleted(deleted: IdRanges) -> Self {
        Self {
            shards: (0..SHARDS)
                .map(|_| Arc::new(StreamShard::default()))
                .collect(),
            size: StreamsSize::default(),
            tenants: Arc::default(),
            deleted: Arc::new(deleted),
            erasing: Arc::default(),
        }
    }

    pub(super) fn stream(&self, id: StreamId) -> Option<&Arc<Stream>> {
        self.shard(id).streams.get(&id)
    }

    /// Returns the stream for modification. It is copied first if a clone or a reader shares it.
    /// Changes to its key, permissions, seals, chunks, garbage, losses, erasures, number of producers
    /// or owners of cursors must use [`StreamShards::resize`].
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
        let before = stream.size();
        let tenants_before = stream.tenant_bytes();
        let result = change(stream);
        let after = stream.size();
        let is_pending = !stream.open_seals.is_empty();
        let is_erasing = stream.needs_eraser();
        let tenants_after = stream.tenant_bytes();
        self.size.update(before, after);
        self.update_tenants(&tenants_before, &tenants_after);
        self.set_pending(id, is_pending);
        self.set_erasing(id, is_erasing);
        Some(result)
    }

    fn update_tenants(&mut self, before: &Ledger, after: &Ledger) {
        if before != after {
            let tenants = Arc::make_mut(&mut self.tenants);
            before
                .iter()
                .for_each(|(tenant, bytes)| tenants.remove(tenant, bytes));
            after
                .iter()
                .for_each(|(tenant, bytes)| tenants.add(tenant, bytes));
        }
    }

    pub(super) fn tenants(&self) -> &Ledger {
        &self.tenants
    }

    fn set_erasing(&mut self, id: StreamId, is_erasing: bool) {
        if is_erasing == self.erasing.contains(&id) {
            return;
        }
        let erasing = Arc::make_mut(&mut self.erasing);
        if is_erasing {
            erasing.insert(id);
        } else {
            erasing.remove(&id);
        }
    }

    pub(super) fn erasing(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.erasing.iter().filter_map(|id| self.stream(*id))
    }

    fn set_pending(&mut self, id: StreamId, is_pending: bool) {
        let pending = &mut self.shard_mut(id).pending;
        if is_pending {
            pending.insert(id);
        } else {
            pending.remove(&id);
        }
    }

    pub(super) fn size(&self) -> StreamsSize {
        self.size
    }

    pub(super) fn id(&self, name: &StreamName) -> Option<StreamId> {
        self.shards
            .get(name_shard(name))
            .and_then(|shard| shard.names.get(name))
            .copied()
    }

    pub(super) fn is_deleted(&self, id: StreamId) -> bool {
        self.deleted.contains(id)
    }

    /// Adds a stream whose id and name are free.
    pub(super) fn insert(&mut self, stream: Stream) {
        let id = stream.id;
        let name = stream.name.clone();
        self.size.update(StreamsSize::default(), stream.size());
        self.update_tenants(&Ledger::default(), &stream.tenant_bytes());
        self.names_mut(&name).insert(name, id);
        self.set_pending(id, !stream.open_seals.is_empty());
        self.set_erasing(id, stream.needs_eraser());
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
        self.size.update(stream.size(), StreamsSize::default());
        self.update_tenants(&stream.tenant_bytes(), &Ledger::default());
        self.names_mut(&stream.name).remove(&stream.name);
        self.set_pending(id, false);
        self.set_erasing(id, false);
        Arc::make_mut(&mut self.deleted).insert(id);
        let objects =
            stream.chunk_count() + stream.pages.len() as u64 + u64::from(stream.has_key_object());
        let deleting = DeletingStream {
            index,
            deleted_ms,
            object_count: objects,
            had_uploads: objects > 0 || !stream.open_seals.is_empty(),
            next_offset: stream.next.get(),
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
        self.shards
            .iter()
            .flat_map(|shard| shard.deleting.iter().map(|(id, item)| (*id, item)))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.shards.iter().flat_map(|shard| shard.streams.values())
    }

    /// Returns the streams of the shards from `scan` on, until there are `len_min` of them or all.
    pub(super) fn next_slice(&self, scan: &mut StreamScan, len_min: usize) -> Vec<Arc<Stream>> {
        let mut slice = Vec::new();
        for shard in self
            .shards
            .iter()
            .cycle()
            .skip(scan.0.into())
            .take(self.shards.len())
        {
            slice.extend(shard.streams.values().cloned());
            scan.0 = scan.0.wrapping_add(1);
            if slice.len() >= len_min {
                break;
            }
        }
        slice
    }

    pub(super) fn pending(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.shards
            .iter()
            .flat_map(|shard| &shard.pending)
            .filter_map(|id| self.stream(*id))
    }

    pub(super) fn deleted(&self) -> &IdRanges {
        &self.deleted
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
        self.shards
            .get(id_shard(id))
            .expect("there is a shard for every number below SHARDS")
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

/// Ids count up, so their low byte works as a hash.
fn id_shard(id: StreamId) -> usize {
    usize::from(id.get().to_le_bytes()[0])
}

fn name_shard(name: &StreamName) -> usize {
    usize::from(crc32c(name.as_str().as_bytes()).to_le_bytes()[0])
}
