//! Scans the bucket for snapshots, stream keys and chunk heads.
//!
//! Only the head of a chunk is read, and only if no snapshot refers to the chunk. At most
//! [`GETS_MAX`] objects are read concurrently, so a recovery needs no more memory than a Writer
//! needs for its chunk references.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::pb::v1::StreamSettings;
use pyramid_protocol::{Offset, StreamId};
use pyramid_storage::chunk::{self, Chunk, Digests};
use pyramid_storage::key_object::{self, KEY_OBJECT_BYTES_MAX, KeyObject, OpenError, Origin};
use pyramid_storage::object_names::{ChunkName, SnapshotName};
use pyramid_storage::object_store::{self, ListedObject, Object};
use pyramid_storage::snapshot_object::{self, SnapshotId};
use pyramid_storage::{ObjectKey, StreamKey};
use tokio::sync::{Semaphore, watch};

use super::chain::ChainLink;
use super::types::{Error, Options, RecoveryPhase, RecoveryProgress};
use crate::objects::chunks::ChunkStore;
use crate::objects::retry::ListPaginator;
use crate::state::{State, Stream};

/// The maximum number of concurrent reads.
const GETS_MAX: usize = 64;

/// How often a missing or unreadable object is read. A listing may be ahead of a read, and a bit
/// may be flipped in transit.
const READS_MAX: u32 = 4;

/// The size of the first read of a chunk, which covers the head of an 8 MiB chunk.
const HEAD_BYTES: u64 = 4 << 10;

/// The base offset, intent and random suffix (`r`) in the name of a chunk.
pub(super) type ChunkNameParts = (u64, u64, u64);

/// The snapshots in the bucket, including the newest readable one.
pub(super) struct SnapshotScan {
    pub(super) newest: Option<Snapshot>,
    /// The names of all snapshots, oldest first.
    pub(super) names: Vec<SnapshotName>,
    /// The unreadable snapshots that are newer than `newest`.
    pub(super) unreadable: Vec<SkippedObject>,
}

pub(super) struct Snapshot {
    pub(super) key: ObjectKey,
    pub(super) state: State,
    pub(super) kek_id: String,
}

/// An object that a recovery does not use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkippedObject {
    /// The key of the object.
    pub key: ObjectKey,
    /// Why the object is not used.
    pub reason: String,
    /// Whether the object may hold records that the recovery gives up.
    pub is_loss: bool,
}

/// The key of a stream.
pub(super) struct ScannedStreamKey {
    pub(super) key: StreamKey,
    /// The key object that holds the key, or `None` if the key came from the snapshot.
    pub(super) object: Option<ScannedKeyObject>,
}

/// The metadata in a key object.
pub(super) struct ScannedKeyObject {
    pub(super) name: String,
    pub(super) settings: Option<StreamSettings>,
    pub(super) r: u64,
    pub(super) kek_id: String,
    pub(super) origin: Origin,
}

impl ScannedStreamKey {
    /// Orders the keys of one stream. A fenced Writer may have added other generations, so the epoch
    /// counts first. `snapshot_epoch` stands for the key in the snapshot.
    fn rank(&self, snapshot_epoch: u32) -> (u32, u32, bool) {
        let epoch = self.object.as_ref().map_or(snapshot_epoch, |it| it.origin.stored_epoch);
        (epoch, self.key.generation(), self.object.is_some())
    }
}

/// Why a recovery does not use a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RejectedChunk {
    #[error("it failed authentication, so it is damaged or was not written by a Writer")]
    Unauthentic,
    #[error("it uses a generation of the stream key that a rotation had already replaced")]
    OldKey,
    #[error("no readable key object has generation {0} of the stream key")]
    MissingKey(u32),
}

/// Why a recovery does not use a key object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RejectedKeyObject {
    #[error("{0}, or rotate again if that key had replaced a leaked one")]
    MissingKek(OpenError),
    #[error("the snapshot lacks its stream and has retired its key, so it is a leftover or forged")]
    RetiredKek,
}

/// The objects of one stream that have been found so far.
#[derive(Default)]
pub(super) struct StreamObjects {
    /// The random suffix (`r`) in the name of each key object.
    key_objects: BTreeSet<u64>,
    /// The subset of `key_objects` that has been opened.
    pub(super) opened_key_objects: BTreeSet<u64>,
    /// The key objects that are not used, although they may be intact.
    pub(super) rejected_key_objects: BTreeMap<u64, RejectedKeyObject>,
    /// Chunks that are in the object store.
    pub(super) chunks: BTreeSet<ChunkNameParts>,
    /// The stream key, or `None` if no copy of it can be decrypted.
    pub(super) key: Option<ScannedStreamKey>,
    /// The chunks that no snapshot refers to.
    heads: BTreeMap<ChunkNameParts, Result<ChainLink, RejectedChunk>>,
}

impl StreamObjects {
    /// Returns the number of objects found so far. It never decreases, because listings are merged.
    pub(super) fn count(&self) -> usize {
        self.key_objects.len() + self.chunks.len()
    }

    /// Returns whether the stream is known only from key objects that no longer count.
    pub(super) fn is_retired(&self) -> bool {
        let is_retired =
            |r| self.rejected_key_objects.get(r) == Some(&RejectedKeyObject::RetiredKek);
        !self.key_objects.is_empty() && self.key_objects.iter().all(is_retired)
    }

    /// Keeps only what was read from authentic objects, which never change.
    pub(super) fn forget_listings(&mut self) {
        (self.key_objects, self.chunks) = (BTreeSet::new(), BTreeSet::new());
        self.heads.retain(|_, head| head.is_ok());
    }

    pub(super) fn links(&self) -> Vec<ChainLink> {
        self.heads.values().flatten().cloned().collect()
    }

    /// Returns the chunks whose heads were read and rejected.
    pub(super) fn rejected(&self) -> impl Iterator<Item = (ChunkNameParts, RejectedChunk)> {
        self.heads.iter().filter_map(|(name, head)| Some((*name, *head.as_ref().err()?)))
    }

    /// Returns the newest epoch among the chunks that no snapshot refers to.
    pub(super) fn newest_epoch(&self) -> Option<u32> {
        self.heads.values().flatten().map(|link| link.chunk.epoch).max()
    }

    /// Returns the chunks whose heads are still unread. `known` is the stream in the snapshot.
    fn unread_chunks(&self, known: Option<&Stream>) -> Vec<ChunkNameParts> {
        let from = known.map_or(0, |stream| stream.shipped.get());
        let later = self.chunks.range((from, 0, 0)..).copied();
        later.filter(|name| !self.heads.contains_key(name)).collect()
    }

    /// Returns the snapshot's committed chunks that no listing has shown.
    fn unlisted_chunks(&self, known: Option<&Stream>) -> Vec<ChunkNameParts> {
        let committed = known.into_iter().flat_map(|stream| stream.chunks.iter());
        let names = committed.map(|chunk| (chunk.base_offset, chunk.intent, chunk.r));
        names.filter(|name| !self.chunks.contains(name)).collect()
    }
}

/// Returns whether the key file lacks a key. A damaged header produces the same error, so the KEK
/// `verified_kek`, which has decrypted other objects, never counts as missing.
fn lacks_key(error: &OpenError, verified_kek: Option<&str>) -> bool {
    match error {
        OpenError::UnknownKek { .. } => true,
        OpenError::WrongKek { kek_id, .. } => verified_kek != Some(kek_id.as_str()),
        OpenError::Damaged(_) => false,
    }
}

/// Returns the KEK that a key object names.
fn kek_id(opened: &Result<ScannedStreamKey, OpenError>) -> Option<&str> {
    match opened {
        Ok(found) => found.object.as_ref().map(|object| object.kek_id.as_str()),
        Err(OpenError::UnknownKek { kek_id, .. } | OpenError::WrongKek { kek_id, .. }) => {
            Some(kek_id)
        }
        Err(OpenError::Damaged(_)) => None,
    }
}

/// Returns why a head cannot be opened. A late chunk of an earlier epoch is never needed, so it does
/// not matter if its key is missing.
fn diagnose(head: &[u8], snapshot: Option<&State>, key: &StreamKey) -> RejectedChunk {
    let header = chunk::outline("", head).ok().map(|outline| outline.header);
    header
        .filter(|header| {
            header.needs_newer_key(key) && header.epoch >= snapshot.map_or(0, State::epoch)
        })
        .map_or(RejectedChunk::Unauthentic, |header| {
            RejectedChunk::MissingKey(header.key_generation)
        })
}

/// Reads the objects that a recovery needs. It never writes to the bucket.
pub(super) struct BucketScanner {
    chunks: ChunkStore,
    options: Options,
    progress: watch::Sender<RecoveryProgress>,
    /// Limits the number of concurrent reads.
    gets: Semaphore,
}

impl BucketScanner {
    pub(super) fn new(
        chunks: ChunkStore,
        options: Options,
        progress: watch::Sender<RecoveryProgress>,
    ) -> Self {
        Self { chunks, options, progress, gets: Semaphore::new(GETS_MAX) }
    }

    /// Verifies the key file against a bucket without snapshots. Returns the id of a KEK that
    /// decrypts a key object.
    pub(super) async fn verify_key(&self) -> Result<String, Error> {
        let names = &self.chunks.names;
        let mut objects = Vec::new();
        let visit = |item: ListedObject| objects.extend(names.parse_key_object_name(&item.key));
        self.list(&names.all_key_objects_prefix(), visit).await?;
        let opened = objects.into_iter().map(|(stream_id, r)| self.key_object(stream_id, r));
        let mut opened = stream::iter(opened).buffer_unordered(GETS_MAX);
        let mut key_error = None;
        while let Some(opened) = opened.next().await {
            match opened? {
                Ok(ScannedStreamKey { object, .. }) => {
                    return Ok(object.map(|object| object.kek_id).unwrap_or_default());
                }
                Err(error) => key_error = Some(error),
            }
        }
        Err(key_error.map_or_else(|| Error::Empty { prefix: names.root_prefix() }, Error::Key))
    }

    /// Opens the newest readable snapshot. A snapshot whose KEK is missing is skipped only with
    /// `allow_lost_keys`.
    pub(super) async fn snapshots(
        &self,
        verified_kek: Option<&str>,
    ) -> Result<SnapshotScan, Error> {
        let names = &self.chunks.names;
        let mut listed = Vec::new();
        let visit = |item: ListedObject| {
            listed.extend(names.parse_snapshot(&item.key).map(|name| (name, item)));
        };
        self.list(&names.snapshots_prefix(), visit).await?;
        let (mut newest, mut unreadable_keys) = (None, Vec::new());
        for (name, object) in listed.iter().rev() {
            match self.open_snapshot(name, object).await? {
                Ok(snapshot) => {
                    newest = Some(snapshot);
                    break;
                }
                Err(error) => unreadable_keys.push((object.key.clone(), error)),
            }
        }
        let opened = newest.as_ref().map(|newest: &Snapshot| newest.kek_id.as_str());
        let verified_kek = opened.or(verified_kek);
        let missing = unreadable_keys.iter().find(|(_, error)| lacks_key(error, verified_kek));
        if let Some((_, error)) = missing.filter(|_| !self.options.allow_lost_keys) {
            return Err(Error::Key(error.clone()));
        }
        let unreadable = unreadable_keys
            .into_iter()
            .map(|(key, error)| SkippedObject { key, reason: error.to_string(), is_loss: false })
            .collect();
        let names = listed.into_iter().map(|(name, _)| name).collect();
        Ok(SnapshotScan { newest, names, unreadable })
    }

    async fn open_snapshot(
        &self,
        name: &SnapshotName,
        object: &ListedObject,
    ) -> Result<Result<Snapshot, OpenError>, Error> {
        let (key, cluster_id) = (&object.key, self.chunks.names.cluster_id());
        let (place, keks) =
            (SnapshotId { index: name.index, term: name.term }, self.chunks.keks.loaded());
        let mut reads = 1;
        loop {
            let bytes =
                self.get(key, object.len).await?.map(|object| object.bytes).unwrap_or_default();
            let image = match snapshot_object::open(key.as_str(), &bytes, cluster_id, place, &keks)
            {
                Ok(image) => image,
                Err(error) if reads == READS_MAX => return Ok(Err(error)),
                Err(_) => {
                    reads += 1;
                    continue;
                }
            };
            let kek_id = key_object::sealing_kek_id(&bytes).unwrap_or_default();
            // An authentic image that does not decode was written by a newer version.
            let state = State::decode(&Bytes::copy_from_slice(&image))
                .map_err(|source| Error::UnsupportedVersion { key: key.clone(), source })?;
            return Ok(Ok(Snapshot { key: key.clone(), state, kek_id }));
        }
    }

    /// Lists the objects of all streams, and merges them with the results of earlier listings.
    pub(super) async fn list_streams(
        &self,
        snapshot: Option<&State>,
        streams: &mut BTreeMap<StreamId, StreamObjects>,
    ) -> Result<(), Error> {
        let names = &self.chunks.names;
        // Objects of deleted streams may linger, and are ignored.
        let is_deleted = |id: StreamId| {
            snapshot.is_some_and(|state| state.stream(id).is_none() && state.is_id_used(id))
        };
        let key_object = |item: ListedObject| {
            if let Some((id, r)) = names.parse_key_object_name(&item.key)
                && !is_deleted(id)
            {
                streams.entry(id).or_default().key_objects.insert(r);
            }
        };
        self.list(&names.all_key_objects_prefix(), key_object).await?;
        let chunk = |item: ListedObject| {
            if let Some(ChunkName { stream_id, base_offset, intent, r }) =
                names.parse_chunk(&item.key)
                && !is_deleted(stream_id)
            {
                let name = (base_offset.get(), intent, r);
                streams.entry(stream_id).or_default().chunks.insert(name);
            }
        };
        self.list(&names.all_chunks_prefix(), chunk).await?;
        // Include streams that have no objects.
        if let Some(state) = snapshot {
            for stream in state.streams() {
                streams.entry(stream.id).or_default();
            }
        }
        Ok(())
    }

    /// Reads the keys and chunk heads that are still unknown for the listed streams.
    pub(super) async fn read_streams(
        &self,
        snapshot: Option<&State>,
        verified_kek: &str,
        streams: &mut BTreeMap<StreamId, StreamObjects>,
    ) -> Result<(), Error> {
        let known = |id| snapshot.and_then(|state| state.stream(id)).map(|stream| &**stream);
        let unread =
            streams.iter().map(|(id, objects)| objects.unread_chunks(known(*id)).len()).sum();
        self.progress.send_replace(RecoveryProgress {
            phase: RecoveryPhase::Reading,
            done: 0,
            total: unread,
        });
        let reads = std::mem::take(streams).into_iter();
        let reads =
            reads.map(|(id, objects)| self.read_stream(id, snapshot, verified_kek, objects));
        let read = stream::iter(reads).buffer_unordered(GETS_MAX);
        *streams = read.try_collect::<BTreeMap<_, _>>().await?;
        Ok(())
    }

    async fn read_stream(
        &self,
        id: StreamId,
        snapshot: Option<&State>,
        verified_kek: &str,
        mut objects: StreamObjects,
    ) -> Result<(StreamId, StreamObjects), Error> {
        self.read_key(id, snapshot, verified_kek, &mut objects).await?;
        let known = snapshot.and_then(|state| state.stream(id)).map(|stream| &**stream);
        objects.heads.retain(|name, _| objects.chunks.contains(name));
        let unread = objects.unread_chunks(known);
        if let Some(ScannedStreamKey { key, .. }) = &objects.key {
            let heads = unread.into_iter().map(|name| self.head(id, name, snapshot, key));
            let heads = stream::iter(heads).buffer_unordered(GETS_MAX);
            let heads: Vec<_> = heads.try_collect().await?;
            objects.heads.extend(heads);
        }
        let unlisted = objects.unlisted_chunks(known).into_iter().map(|name| self.exists(id, name));
        let unlisted = stream::iter(unlisted).buffer_unordered(GETS_MAX);
        let found: Vec<Option<ChunkNameParts>> = unlisted.try_collect().await?;
        objects.chunks.extend(found.into_iter().flatten());
        Ok((id, objects))
    }

    /// Finds the newest key of a stream. Generations that were added after the snapshot exist only in
    /// key objects.
    async fn read_key(
        &self,
        id: StreamId,
        snapshot: Option<&State>,
        verified_kek: &str,
        objects: &mut StreamObjects,
    ) -> Result<(), Error> {
        let known = snapshot.and_then(|state| state.stream(id));
        let (base, mut key_error) = match known.map(|stream| self.chunks.stream_key(stream)) {
            Some(Err(source)) => (None, Some(Error::StreamKey { stream_id: id, source })),
            found => (found.and_then(Result::ok), None),
        };
        if let Some(key) = base.clone().filter(|_| objects.key.is_none()) {
            objects.key = Some(ScannedStreamKey { key, object: None });
            // This key object holds the same key.
            objects.opened_key_objects.extend(known.and_then(|stream| stream.key_object_r));
        }
        let epoch = snapshot.map_or(0, State::epoch);
        for r in &objects.key_objects - &objects.opened_key_objects {
            let opened = self.key_object(id, r).await?;
            // After the snapshot, the Writer added no stream or generation under a retired KEK.
            if snapshot
                .zip(kek_id(&opened))
                .is_some_and(|(state, kek_id)| state.is_kek_retired(kek_id))
            {
                objects
                    .rejected_key_objects
                    .extend(known.is_none().then_some((r, RejectedKeyObject::RetiredKek)));
                continue;
            }
            match opened {
                Ok(found) => {
                    objects.opened_key_objects.insert(r);
                    if base.as_ref().is_none_or(|base| found.key.extends(base))
                        && known.is_none_or(|it| found.key.generation() >= it.key_generation())
                        && objects.key.as_ref().is_none_or(|it| found.rank(epoch) > it.rank(epoch))
                    {
                        (objects.key, objects.heads) = (Some(found), BTreeMap::new());
                    }
                }
                Err(error) if lacks_key(&error, Some(verified_kek)) => {
                    objects
                        .rejected_key_objects
                        .insert(r, RejectedKeyObject::MissingKek(error.clone()));
                    key_error.get_or_insert(Error::Key(error));
                }
                Err(_) => {}
            }
        }
        key_error
            .filter(|_| objects.key.is_none() && !self.options.allow_lost_keys)
            .map_or(Ok(()), Err)
    }

    async fn key_object(
        &self,
        id: StreamId,
        r: u64,
    ) -> Result<Result<ScannedStreamKey, OpenError>, Error> {
        let (names, keks) = (&self.chunks.names, self.chunks.keks.loaded());
        let key = names.key_object(id, r);
        let mut reads = 1;
        loop {
            // Read one byte more than the maximum length to detect an oversized object.
            let found = self.get(&key, KEY_OBJECT_BYTES_MAX + 1).await?;
            let bytes = found.map(|object| object.bytes).unwrap_or_default();
            match KeyObject::open(key.as_str(), &bytes, names.cluster_id(), id, &keks) {
                Ok(KeyObject { name, key, settings, origin, .. }) => {
                    let kek_id = key_object::sealing_kek_id(&bytes).unwrap_or_default();
                    let object = Some(ScannedKeyObject { name, settings, r, kek_id, origin });
                    return Ok(Ok(ScannedStreamKey { key, object }));
                }
                Err(error) if reads == READS_MAX => return Ok(Err(error)),
                Err(_) => reads += 1,
            }
        }
    }

    async fn head(
        &self,
        id: StreamId,
        name: ChunkNameParts,
        snapshot: Option<&State>,
        key: &StreamKey,
    ) -> Result<(ChunkNameParts, Result<ChainLink, RejectedChunk>), Error> {
        let object = self.chunk_key(id, name);
        let (mut len, mut link) = (HEAD_BYTES, Err(RejectedChunk::Unauthentic));
        for _ in 0..READS_MAX {
            let Some(found) = self.get(&object, len).await? else { continue };
            link = self
                .open_head(id, name, key, &found)
                .ok_or_else(|| diagnose(&found.bytes, snapshot, key));
            if link.is_ok() {
                break;
            }
            // A large chunk has a longer block table.
            len = len.max(chunk::head_len(&found.bytes).unwrap_or_default());
        }
        self.progress.send_modify(|progress| progress.done += 1);
        // The log accepts no older generation after a rotation, but a leaked one can forge a chunk.
        let generation_min =
            snapshot.and_then(|state| state.stream(id)).map_or(0, |it| it.key_generation());
        if link.as_ref().is_ok_and(|link| link.chunk.key_generation < generation_min) {
            link = Err(RejectedChunk::OldKey);
        }
        Ok((name, link))
    }

    fn open_head(
        &self,
        id: StreamId,
        name: ChunkNameParts,
        key: &StreamKey,
        found: &Object,
    ) -> Option<ChainLink> {
        let (base_offset, intent, r) = name;
        let chunk = Chunk::open("", key, &found.bytes).ok()?;
        let header = chunk.header();
        let is_named = header.cluster_id == self.chunks.names.cluster_id()
            && header.stream_id == id
            && header.base_offset.get() == base_offset
            && header.intent == intent
            && header.total_len == found.total_len;
        let Digests { before, after } = header.digests(key).filter(|_| is_named)?;
        Some(ChainLink { chunk: chunk.to_ref(&found.bytes, r)?, before, after })
    }

    /// Checks directly whether a chunk exists, because a listing may be stale.
    async fn exists(
        &self,
        id: StreamId,
        name: ChunkNameParts,
    ) -> Result<Option<ChunkNameParts>, Error> {
        let found = self.get(&self.chunk_key(id, name), 1).await?;
        Ok(found.map(|_| name))
    }

    pub(super) fn chunk_key(
        &self,
        stream_id: StreamId,
        (base, intent, r): ChunkNameParts,
    ) -> ObjectKey {
        let base_offset = Offset::new(base);
        self.chunks.names.chunk(&ChunkName { stream_id, base_offset, intent, r })
    }

    /// Returns the first `len` bytes of an object, or `None` if it does not exist.
    async fn get(&self, key: &ObjectKey, len: u64) -> Result<Option<Object>, Error> {
        // The semaphore is never closed.
        let _permit = self.gets.acquire().await.ok();
        match self.chunks.store.get(key, 0..len).await {
            Ok(object) => Ok(Some(object)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(Error::Store(error)),
        }
    }

    /// Passes each object under a prefix to `visit`, in key order.
    async fn list(&self, prefix: &str, mut visit: impl FnMut(ListedObject)) -> Result<(), Error> {
        let mut pages = ListPaginator::new(&*self.chunks.store, prefix);
        while let Some(page) = pages.next().await.map_err(Error::Store)? {
            page.into_iter().for_each(&mut visit);
        }
        Ok(())
    }
}
