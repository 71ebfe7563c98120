//! Reads and authenticates the objects that a recovery needs. It never writes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use pyramid_protocol::StreamId;
use pyramid_state::State;
use pyramid_storage::chunk::{self, Chunk, Digests};
use pyramid_storage::key_object::{self, KEY_OBJECT_BYTES_MAX, KeyObject, OpenError};
use pyramid_storage::object_names::{ChunkName, SnapshotName};
use pyramid_storage::object_store::{self, ListedObject, Object, RetryingStore};
use pyramid_storage::snapshot_object::{self, SnapshotId};
use pyramid_storage::{DamagedError, ObjectKey, StreamKey, archive_object};
use tokio::sync::{Semaphore, watch};

use super::chain::ChainLink;
use super::outlines::{CachedOutline, OutlineCache};
use super::types::{Error, RecoveryPhase, RecoveryProgress, RecoverySource};
use crate::objects::archive::{self, Archive, ListedArchive, log_listing};
use crate::objects::store::ChunkStore;
use crate::objects::store::keks::SharedKeks;
use crate::objects::store::page_cache::PageCache;
use crate::objects::store::retry::{ListPaginator, get_confirmed};

/// The number of attempts for each object store request, which spans about a minute.
pub(super) const TRIES_MAX: u32 = 12;

/// The least memory for the cache of outlines, in bytes. The cache uses the recovery's buffer until
/// the recovery starts to ship records.
const OUTLINE_BYTES_MIN: u64 = 16 << 20;

/// The maximum number of concurrent reads.
pub(super) const GETS_MAX: usize = 64;

/// How often a missing or unreadable object is read. A listing may be ahead of a read, and a bit
/// may be flipped in transit.
const READS_MAX: u32 = 4;

/// The size of the first read of a chunk, which covers the head of an 8 MiB chunk.
const HEAD_BYTES: u64 = 4 << 10;

/// Small archive objects are fetched concurrently, up to this total size.
const PREFETCH_BYTES: u64 = 8 << 20;

/// The objects of one stream.
#[derive(Default)]
pub(super) struct StreamObjects {
    /// The random suffix (`r`) in the name of each key object.
    pub(super) key_objects: Vec<u64>,
    /// The chunks, in offset order.
    pub(super) chunks: Vec<ChunkName>,
}

/// The newest readable key object of a stream.
pub(super) struct FoundKey {
    pub(super) object: KeyObject,
    pub(super) r: u64,
    pub(super) kek_id: String,
    /// Another readable key object, which a rotation has not deleted yet.
    pub(super) older_r: Option<u64>,
}

/// Why a recovery does not use a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RejectedChunk {
    #[error("it failed authentication, so it is damaged or was not written by a Writer")]
    Unauthentic,
    #[error("no readable key object has generation {0} of the stream key")]
    MissingKey(u32),
    #[error("it is a chunk of version {0}")]
    NewerVersion(u16),
}

pub(super) struct BucketScanner {
    pub(super) chunks: ChunkStore,
    progress: watch::Sender<RecoveryProgress>,
    /// Limits the number of concurrent reads.
    pub(super) gets: Semaphore,
    /// Whether the chunks before the recovery window are checked too.
    pub(super) checks_all_chunks: bool,
    pub(super) outlines: Mutex<OutlineCache>,
}

impl BucketScanner {
    pub(super) fn new(chunks: ChunkStore, progress: watch::Sender<RecoveryProgress>) -> Self {
        Self {
            chunks,
            progress,
            gets: Semaphore::new(GETS_MAX),
            checks_all_chunks: false,
            outlines: Mutex::default(),
        }
    }

    /// Returns a scanner that retries its requests and caches outlines.
    pub(super) fn of_source(
        source: RecoverySource,
        progress: watch::Sender<RecoveryProgress>,
    ) -> Self {
        let RecoverySource {
            store,
            names,
            keks,
            threads,
            buffer_bytes,
            ..
        } = source;
        let chunks = ChunkStore {
            store: Arc::new(RetryingStore::new(store, TRIES_MAX)),
            names,
            keks: SharedKeks::new(keks),
            url_lifetime: Duration::ZERO,
            pages: Arc::new(PageCache::new(0)),
            threads,
        };
        let scanner = Self::new(chunks, progress);
        scanner
            .outlines
            .lock()
            .resize(buffer_bytes.max(OUTLINE_BYTES_MIN));
        scanner
    }

    /// Reports the start of a phase with `total` steps, or 0 if their number is unknown.
    pub(super) fn start_phase(&self, phase: RecoveryPhase, total: usize) {
        self.progress.send_modify(|progress| {
            progress.phase = phase;
            progress.done = 0;
            progress.total = total;
        });
    }

    pub(super) fn count_step(&self) {
        self.progress.send_modify(|progress| progress.done += 1);
    }

    /// Lists all chunks and key objects.
    pub(super) async fn list_streams(&self) -> Result<BTreeMap<StreamId, StreamObjects>, Error> {
        let names = &self.chunks.names;
        let mut streams = BTreeMap::<StreamId, StreamObjects>::new();
        for prefix in [names.all_chunks_prefix(), names.all_key_objects_prefix()] {
            let mut pages = ListPaginator::new(&*self.chunks.store, &prefix);
            while let Some(page) = pages.next().await.map_err(Error::Store)? {
                for ListedObject { key, .. } in page {
                    if let Some(name) = names.parse_chunk(&key) {
                        streams.entry(name.stream_id).or_default().chunks.push(name);
                    } else if let Some((id, r)) = names.parse_key_object_name(&key) {
                        streams.entry(id).or_default().key_objects.push(r);
                    }
                }
            }
        }
        Ok(streams)
    }

    pub(super) fn snapshot_key(&self, name: &SnapshotName) -> ObjectKey {
        self.chunks
            .names
            .snapshot(name.epoch, name.index, name.term, name.r)
    }

    pub(super) async fn snapshot(
        &self,
        name: &SnapshotName,
        len: u64,
    ) -> Result<Result<State, OpenError>, Error> {
        let key = self.snapshot_key(name);
        let cluster_id = self.chunks.names.cluster_id();
        let place = SnapshotId {
            index: name.index,
            term: name.term,
        };
        let keks = self.chunks.keks.loaded();
        let open =
            |bytes: &Bytes| snapshot_object::open(key.as_str(), bytes, cluster_id, place, &keks);
        let image = match self.read(&key, len, open).await? {
            Ok(image) => image,
            Err(OpenError::Unsupported { is_authentic, .. }) => {
                return Err(Error::unknown_format(key, is_authentic));
            }
            Err(error) => return Ok(Err(error)),
        };
        // An authentic image that does not decode was written by a newer version.
        match State::decode(&image) {
            Ok(state) if state.epoch() == name.epoch => Ok(Ok(state)),
            Ok(_) => Ok(Err(DamagedError {
                object: key.to_string(),
            }
            .into())),
            Err(error) => Err(Error::UnsupportedVersion {
                key,
                reason: error.to_string(),
            }),
        }
    }

    /// Returns the State of a readable snapshot, or without one, the State before the first entry.
    pub(super) async fn start_state(
        &self,
        snapshot: Option<(SnapshotName, u64)>,
    ) -> Result<Option<State>, Error> {
        match snapshot {
            Some((name, len)) => Ok(self.snapshot(&name, len).await?.ok()),
            None => Ok(Some(State::default())),
        }
    }

    /// Returns the random suffix (`r`) of each key object of a stream.
    pub(super) async fn key_objects(&self, id: StreamId) -> Result<Vec<u64>, Error> {
        let ChunkStore { store, names, .. } = &self.chunks;
        let page = store.list(&names.key_objects_prefix(id), None).await;
        let listed = page.map_err(Error::Store)?.objects.into_iter();
        Ok(listed
            .filter_map(|it| Some(names.parse_key_object_name(&it.key)?.1))
            .collect())
    }

    /// Returns the name in the key objects of a stream.
    pub(super) async fn stream_name(&self, id: StreamId) -> Result<Option<String>, Error> {
        let found = self.stream_key(id, &self.key_objects(id).await?).await?;
        Ok(found.ok().map(|it| it.object.name))
    }

    /// Returns the newest snapshot of `epoch` from `index` on, if it can be opened.
    pub(super) async fn newest_snapshot(
        &self,
        epoch: u64,
        index: u64,
    ) -> Result<Option<State>, Error> {
        let listed = log_listing::snapshots_before(&self.chunks, (epoch, u64::MAX)).await;
        match listed.map_err(Error::Store)?.0.pop() {
            Some((name, len)) if name.epoch == epoch && name.index >= index => {
                Ok(self.snapshot(&name, len).await?.ok())
            }
            _ => Ok(None),
        }
    }

    /// Reads the headers of chunks without authenticating them, and leaves out invalid headers.
    pub(super) async fn headers(
        &self,
        names: Vec<ChunkName>,
    ) -> Result<Vec<(ChunkName, chunk::ChunkHeader)>, Error> {
        let reads = stream::iter(names).map(|name| async move {
            let key = self.chunks.names.chunk(&name);
            let found = self.get_confirmed(&key, chunk::HEADER_LEN as u64).await?;
            let header = found.and_then(|it| chunk::ChunkHeader::peek(&it.bytes));
            Ok::<_, Error>(header.map(|header| (name, header)))
        });
        let headers: Vec<_> = reads.buffered(GETS_MAX).try_collect().await?;
        Ok(headers.into_iter().flatten().collect())
    }

    /// Returns the stream key from the key object with the newest epoch, and within that epoch, the
    /// most generations. The epoch counts first, because a fenced Writer may have added other
    /// generations. The inner error is `None` if the stream has no key object.
    pub(super) async fn stream_key(
        &self,
        id: StreamId,
        key_objects: &[u64],
    ) -> Result<Result<FoundKey, Option<OpenError>>, Error> {
        let mut skipped = Vec::new();
        let found = self.readable_key(id, key_objects, &mut skipped).await?;
        match skipped.pop() {
            Some(key) => Err(Error::unknown_format(key, false)),
            None => Ok(found),
        }
    }

    /// Like [`Self::stream_key`], but an object whose unauthenticated header names an unknown format
    /// is only added to `skipped`.
    pub(super) async fn readable_key(
        &self,
        id: StreamId,
        key_objects: &[u64],
        skipped: &mut Vec<ObjectKey>,
    ) -> Result<Result<FoundKey, Option<OpenError>>, Error> {
        let names = &self.chunks.names;
        let keks = self.chunks.keks.loaded();
        let mut opened = Vec::new();
        let mut failure = None;
        for &r in key_objects {
            let key = names.key_object(id, r);
            let open = |bytes: &Bytes| {
                let object = KeyObject::open(key.as_str(), bytes, names.cluster_id(), id, &keks)?;
                let kek_id = key_object::peek_kek_id(bytes).unwrap_or_default();
                Ok(FoundKey {
                    object,
                    r,
                    kek_id,
                    older_r: None,
                })
            };
            // Read one byte more than the maximum length to detect an oversized object.
            match self.read(&key, KEY_OBJECT_BYTES_MAX + 1, open).await? {
                Ok(found) => opened.push(found),
                Err(OpenError::Unsupported {
                    is_authentic: true, ..
                }) => {
                    return Err(Error::unknown_format(key, true));
                }
                Err(OpenError::Unsupported { .. }) => skipped.push(key),
                Err(error) => failure = Some(error),
            }
        }
        opened.sort_by_key(|it| (it.object.origin.stored_epoch, it.object.key.generation()));
        let newest = opened.pop().ok_or(failure);
        Ok(newest.map(|newest| FoundKey {
            older_r: opened.pop().map(|it| it.r),
            ..newest
        }))
    }

    /// Reads and authenticates the head of a chunk that no State refers to.
    pub(super) async fn head(
        &self,
        name: &ChunkName,
        key: &StreamKey,
    ) -> Result<Result<ChainLink, RejectedChunk>, Error> {
        let object = self.chunks.names.chunk(name);
        let mut len = HEAD_BYTES;
        let mut rejected = RejectedChunk::Unauthentic;
        for attempt in 1..=READS_MAX {
            // The last attempt decides why the chunk is rejected.
            let found = if attempt < READS_MAX {
                self.get(&object, len).await?
            } else {
                self.get_confirmed(&object, len).await?
            };
            let Some(found) = found else {
                continue;
            };
            if let Some(link) = self.open_head(name, key, &found) {
                return Ok(Ok(link));
            }
            let header = chunk::outline("", &found.bytes)
                .ok()
                .map(|outline| outline.header);
            rejected = header
                .filter(|header| header.needs_newer_key(key))
                .map_or(RejectedChunk::Unauthentic, |header| {
                    RejectedChunk::MissingKey(header.key_generation)
                });
            if let Some(version) = chunk::newer_version(&found.bytes, key) {
                rejected = RejectedChunk::NewerVersion(version);
                // Read the whole head next, which shows whether only the version field is damaged.
                len = chunk::HEAD_LEN_MAX as u64;
            }
            // A large chunk has a longer frame table.
            len = len.max(chunk::head_len(&found.bytes).unwrap_or_default());
        }
        Ok(Err(rejected))
    }

    fn open_head(&self, name: &ChunkName, key: &StreamKey, found: &Object) -> Option<ChainLink> {
        let chunk = Chunk::open("", key, &found.bytes).ok()?;
        let header = chunk.header();
        let is_named = header.cluster_id == self.chunks.names.cluster_id()
            && (header.stream_id, header.base_offset) == (name.stream_id, name.base_offset)
            && (header.intent, header.total_len) == (name.intent, found.total_len);
        let Digests { before, after } = header.digests(key).filter(|_| is_named)?;
        Some(ChainLink {
            chunk: chunk.to_ref(&found.bytes, name)?,
            before,
            after,
            erased_by: header.erased_by,
        })
    }

    /// Reads an object until it opens, in at most [`READS_MAX`] attempts. The last attempt uses a
    /// confirmed read, because the returned error depends on the unauthenticated header, in which a
    /// bit may have been flipped in transit.
    async fn read<T>(
        &self,
        key: &ObjectKey,
        len: u64,
        open: impl Fn(&Bytes) -> Result<T, OpenError>,
    ) -> Result<Result<T, OpenError>, Error> {
        for _ in 1..READS_MAX {
            if let Ok(opened) = open(&self.bytes(key, len).await?) {
                return Ok(Ok(opened));
            }
        }
        let found = self.get_confirmed(key, len.max(1)).await?;
        Ok(open(&found.map(|it| it.bytes).unwrap_or_default()))
    }

    /// Returns the first `len` bytes of an object, or no bytes if the object does not exist.
    async fn bytes(&self, key: &ObjectKey, len: u64) -> Result<Bytes, Error> {
        Ok(self
            .get(key, len.max(1))
            .await?
            .map(|object| object.bytes)
            .unwrap_or_default())
    }

    async fn get_confirmed(&self, key: &ObjectKey, len: u64) -> Result<Option<Object>, Error> {
        let _permit = self.gets.acquire().await.ok();
        let reading = Box::pin(get_confirmed(&*self.chunks.store, key, len));
        reading.await.map_err(Error::Store)
    }

    async fn get(&self, key: &ObjectKey, len: u64) -> Result<Option<Object>, Error> {
        // The semaphore is never closed.
        let _permit = self.gets.acquire().await.ok();
        match self.chunks.store.get(key, 0..len).await {
            Ok(object) => Ok(Some(object)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(Error::Store(error)),
        }
    }
}

/// An archive object that has been read.
pub(super) struct ReadArchive {
    pub(super) listed: ListedArchive,
    pub(super) key: ObjectKey,
    pub(super) opened: Result<Archive, OpenError>,
}

/// An archive object that was read ahead.
enum FetchedArchive {
    Encrypted(Bytes),
    Outline(CachedOutline),
}

/// Reads archive objects in order. Only one is decrypted at a time.
pub(super) struct ArchiveReader<'a> {
    scanner: &'a BucketScanner,
    needs_records: bool,
    unread: VecDeque<ListedArchive>,
    fetched: VecDeque<FetchedArchive>,
}

impl<'a> ArchiveReader<'a> {
    /// Returns a reader that downloads every object.
    pub(super) fn new(scanner: &'a BucketScanner, objects: Vec<ListedArchive>) -> Self {
        Self {
            scanner,
            needs_records: true,
            unread: objects.into(),
            fetched: VecDeque::new(),
        }
    }

    /// Returns a reader that leaves out the records, and downloads only what is not cached.
    pub(super) fn outlines(scanner: &'a BucketScanner, objects: Vec<ListedArchive>) -> Self {
        Self {
            needs_records: false,
            ..Self::new(scanner, objects)
        }
    }

    pub(super) fn peek(&self) -> Option<&ListedArchive> {
        self.unread.front()
    }

    pub(super) async fn next(&mut self) -> Result<Option<ReadArchive>, Error> {
        if self.fetched.is_empty() {
            self.fetched = Box::pin(self.prefetch()).await?.into();
        }
        let Some((listed, fetched)) = self.unread.pop_front().zip(self.fetched.pop_front()) else {
            return Ok(None);
        };
        let chunks = &self.scanner.chunks;
        let key = chunks.names.archive(&listed.name);
        let opened = match fetched {
            FetchedArchive::Encrypted(bytes) => Box::pin(self.open(listed, bytes)).await?,
            FetchedArchive::Outline(Ok(outline)) => Ok(outline.expand(chunks.threads).await),
            FetchedArchive::Outline(Err(error)) => Err(error),
        };
        if let Err(OpenError::Unsupported { is_authentic, .. }) = opened {
            return Err(Error::unknown_format(key, is_authentic));
        }
        self.scanner.count_step();
        Ok(Some(ReadArchive {
            listed,
            key,
            opened,
        }))
    }

    async fn prefetch(&self) -> Result<Vec<FetchedArchive>, Error> {
        let mut total = 0_u64;
        let mut gets = Vec::new();
        for listed in self.unread.iter().take(GETS_MAX) {
            total = total.saturating_add(listed.len);
            if total > PREFETCH_BYTES && !gets.is_empty() {
                break;
            }
            gets.push(self.fetch(*listed));
        }
        let mut fetched = try_join_all(gets).await?;
        // The caller may stop early, so every download is cached at once.
        for (listed, fetched) in self.unread.iter().zip(&mut fetched) {
            if !self.needs_records
                && let FetchedArchive::Encrypted(bytes) = fetched
            {
                let opened = self.open(*listed, std::mem::take(bytes)).await?;
                let outline = opened.map(Archive::into_outline);
                if outline.is_ok() {
                    self.cache(*listed, outline.clone());
                }
                *fetched = FetchedArchive::Outline(outline);
            }
        }
        Ok(fetched)
    }

    async fn fetch(&self, listed: ListedArchive) -> Result<FetchedArchive, Error> {
        let cached = self.scanner.outlines.lock().get(&listed.name);
        match cached.filter(|_| !self.needs_records) {
            Some(outline) => Ok(FetchedArchive::Outline(outline)),
            None => self.download(listed).await.map(FetchedArchive::Encrypted),
        }
    }

    /// Opens an object, and downloads it again after a failure. The failure is final once two
    /// complete downloads have the same bytes.
    async fn open(
        &self,
        listed: ListedArchive,
        mut bytes: Bytes,
    ) -> Result<Result<Archive, OpenError>, Error> {
        let chunks = &self.scanner.chunks;
        for _ in 1..READS_MAX {
            let error = match archive::open(chunks, listed.name, bytes.clone()).await {
                Ok(archive) => return Ok(Ok(archive)),
                Err(error) => error,
            };
            let again = self.download(listed).await?;
            if again == bytes && again.len() as u64 == listed.len {
                self.cache(listed, Err(error.clone()));
                return Ok(Err(error));
            }
            bytes = again;
        }
        Ok(archive::open(chunks, listed.name, bytes).await)
    }

    fn cache(&self, listed: ListedArchive, outline: CachedOutline) {
        self.scanner.outlines.lock().insert(listed.name, outline);
    }

    async fn download(&self, listed: ListedArchive) -> Result<Bytes, Error> {
        let key = self.scanner.chunks.names.archive(&listed.name);
        let len = listed.len.min(archive_object::OBJECT_BYTES_MAX);
        self.scanner.bytes(&key, len).await
    }
}
