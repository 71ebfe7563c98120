//! Verifies individual key objects, chunks, snapshots and archive objects with bounded memory.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use pyramid_protocol::{Offset, StreamId};
use sha2::{Digest, Sha256};

use super::report::{FindingKind, StreamLabel};
use crate::{
    chunk::{Chunk, ChunkHeader, DIGEST_LEN, DigestChain, Digests},
    frame::{CorruptError, FrameTable},
    key_object::{KEY_OBJECT_BYTES_MAX, KeyObject, OpenError},
    keys::{Keks, StreamKey},
    object_names::{ChunkName, ObjectNames, PageName},
    object_store::{Error, Listing, ObjectKey, ObjectStore, RetryingStore},
    sealed_object::{self, ObjectIdentity, SealedObject},
};

/// The maximum number of bytes per read. It exceeds the largest chunk head and the largest frame.
pub(super) const PIECE_LEN: u64 = 4 << 20;

/// The number of attempts per call. It is enough to ride out a few seconds of downtime or
/// throttling.
pub(super) const TRIES_MAX: u32 = 6;

/// Read-only access to an object store, with retries.
#[derive(Clone, Debug)]
pub(super) struct StoreReader(RetryingStore);

impl StoreReader {
    pub(super) fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self(RetryingStore::new(store, TRIES_MAX))
    }

    /// Returns the bytes in `range` and the object's total length, or `None` if the object does not
    /// exist.
    pub(super) async fn get(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
    ) -> Result<Option<(Bytes, u64)>, Error> {
        match self.0.get(key, range).await {
            Ok(object) => Ok(Some((object.bytes, object.total_len))),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn list(
        &self,
        prefix: &str,
        after: Option<&ObjectKey>,
    ) -> Result<Listing, Error> {
        self.0.list(prefix, after).await
    }
}

/// An object whose frames can be verified one at a time.
pub(super) trait FramedObject: Send + Sync + 'static {
    /// The state that is carried from one frame to the next.
    type State: Send + 'static;

    /// Opens the next frame.
    fn open(
        &self,
        frame: usize,
        ciphertext: &[u8],
        state: &mut Self::State,
    ) -> Result<(), CorruptError>;

    fn table(&self) -> &FrameTable;
}

/// Adjacent frames that are fetched with one request.
struct FrameGroup {
    frames: Range<usize>,
    /// The byte range of the frames within the object.
    range: Range<u64>,
}

/// Groups as many frames from `first` as fit in one piece, but at least one. Returns `None` after
/// the last frame.
fn group(table: &FrameTable, first: usize) -> Option<FrameGroup> {
    let mut range = table.range(first)?;
    let mut end = first.checked_add(1)?;
    while let Some(next) = table.range(end) {
        if next.end - range.start > PIECE_LEN {
            break;
        }
        range.end = next.end;
        end = end.checked_add(1)?;
    }
    Some(FrameGroup { frames: first..end, range })
}

/// Slices the object range `range` out of `bytes`, which start at position `start` of the object.
fn part(bytes: &Bytes, start: u64, range: &Range<u64>) -> Option<Bytes> {
    let from = usize::try_from(range.start.checked_sub(start)?).ok()?;
    let to = usize::try_from(range.end.checked_sub(start)?).ok()?;
    (from <= to && to <= bytes.len()).then(|| bytes.slice(from..to))
}

/// The reason why verification of an object's frames stopped early.
#[derive(Debug)]
pub(super) enum FrameError {
    /// A frame failed verification.
    Corrupt,
    /// The object was deleted.
    Deleted,
    /// A request to the store failed.
    Store(Error),
}

/// Verifies all frames in order on blocking threads. `front` holds the first bytes of the object,
/// which are not fetched again. At most one piece and one frame are in memory.
pub(super) async fn open_frames<O: FramedObject>(
    store: &StoreReader,
    key: &ObjectKey,
    object: &Arc<O>,
    front: &Bytes,
    mut state: O::State,
) -> Result<O::State, FrameError> {
    let mut next = 0;
    while let Some(FrameGroup { frames, range }) = group(object.table(), next) {
        let bytes = match part(front, 0, &range) {
            Some(bytes) => bytes,
            None => read_piece(store, key, &range, object.table().end()).await?,
        };
        next = frames.end;
        let object = Arc::clone(object);
        let opened = tokio::task::spawn_blocking(move || {
            for frame in frames {
                let frame_range = object.table().range(frame).ok_or(CorruptError)?;
                let ciphertext = part(&bytes, range.start, &frame_range).ok_or(CorruptError)?;
                object.open(frame, &ciphertext, &mut state)?;
            }
            Ok(state)
        });
        // A join error means that the decoder panicked, which it never should.
        state = opened
            .await
            .unwrap_or(Err(CorruptError))
            .map_err(|CorruptError| FrameError::Corrupt)?;
    }
    if next == object.table().rows().len() { Ok(state) } else { Err(FrameError::Corrupt) }
}

async fn read_piece(
    store: &StoreReader,
    key: &ObjectKey,
    range: &Range<u64>,
    total_len: u64,
) -> Result<Bytes, FrameError> {
    let read = store.get(key, range.clone()).await.map_err(FrameError::Store)?;
    let (bytes, found_len) = read.ok_or(FrameError::Deleted)?;
    if found_len == total_len { Ok(bytes) } else { Err(FrameError::Corrupt) }
}

/// The keys and names of all streams, from their key objects.
#[derive(Debug, Default)]
pub(super) struct KeyTable {
    streams: BTreeMap<StreamId, StreamKeys>,
}

/// The key objects of one stream.
#[derive(Debug, Default)]
pub(super) struct StreamKeys {
    pub(super) name: Option<String>,
    /// The stream keys that no other extends. There is more than one only if a wrong key object was
    /// added, or a fenced Writer has rotated the key.
    keys: Vec<StreamKey>,
    /// Valid key objects that duplicate an earlier key.
    pub(super) extra: Vec<ObjectKey>,
    /// Key objects that failed to open.
    pub(super) bad: Vec<(ObjectKey, FindingKind)>,
}

/// A downloaded key object that has not been opened yet.
pub(super) struct FetchedKeyObject {
    pub(super) key: ObjectKey,
    pub(super) stream_id: StreamId,
    pub(super) bytes: Result<Bytes, FindingKind>,
}

impl KeyTable {
    /// Opens all key objects.
    pub(super) fn open(objects: Vec<FetchedKeyObject>, names: &ObjectNames, keks: &Keks) -> Self {
        let mut table = Self::default();
        let mut good_keks = Vec::new();
        for FetchedKeyObject { key, stream_id, bytes } in objects {
            let opened = bytes.and_then(|bytes| {
                let opened = open_key_object(&key, &bytes, stream_id, names, keks)?;
                good_keks.extend(sealed_object::peek_header(&bytes).map(|(_, kek_id)| kek_id));
                Ok(opened)
            });
            let stream = table.streams.entry(stream_id).or_default();
            match opened {
                Ok(opened) => stream.add(key, opened),
                Err(problem) => stream.bad.push((key, problem)),
            }
        }
        // If the same KEK opens other objects, it is correct and this object is damaged.
        for (_, problem) in table.streams.values_mut().flat_map(|stream| &mut stream.bad) {
            if let FindingKind::WrongKek { kek_id, is_known: true } = problem
                && good_keks.contains(kek_id)
            {
                *problem = FindingKind::Damaged;
            }
        }
        table
    }

    /// Returns the keys of a stream. The slice is empty if no key object could be opened.
    pub(super) fn of(&self, stream_id: StreamId) -> &[StreamKey] {
        self.streams.get(&stream_id).map_or(&[], |stream| &stream.keys)
    }

    pub(super) fn label(&self, stream_id: StreamId) -> StreamLabel {
        let name = self.streams.get(&stream_id).and_then(|stream| stream.name.clone());
        StreamLabel { id: stream_id, name }
    }

    /// Returns whether the stream has any key object, even an unreadable one.
    pub(super) fn has_key_object(&self, stream_id: StreamId) -> bool {
        self.streams.contains_key(&stream_id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (StreamId, &StreamKeys)> {
        self.streams.iter().map(|(stream_id, keys)| (*stream_id, keys))
    }
}

impl StreamKeys {
    pub(super) fn has_usable_key(&self) -> bool {
        !self.keys.is_empty()
    }

    fn add(&mut self, key: ObjectKey, opened: KeyObject) {
        self.name.get_or_insert(opened.name);
        if self.keys.iter().any(|known| known.extends(&opened.key)) {
            self.extra.push(key);
        } else {
            self.keys.retain(|known| !opened.key.extends(known));
            self.keys.push(opened.key);
        }
    }
}

fn open_key_object(
    key: &ObjectKey,
    bytes: &[u8],
    stream_id: StreamId,
    names: &ObjectNames,
    keks: &Keks,
) -> Result<KeyObject, FindingKind> {
    let cluster_id = names.cluster_id();
    let open = |stream_id| KeyObject::open(key.as_str(), bytes, cluster_id, stream_id, keks);
    let error = match open(stream_id) {
        Ok(opened) => return Ok(opened),
        Err(error) => error,
    };
    Err(match error {
        OpenError::UnknownKek { kek_id, .. } => FindingKind::WrongKek { kek_id, is_known: false },
        OpenError::WrongKek { kek_id, .. } => FindingKind::WrongKek { kek_id, is_known: true },
        OpenError::Damaged(_) if sealed_object::has_unknown_version(bytes) => {
            FindingKind::UnknownVersion
        }
        OpenError::Damaged(_) => match sealed_object::peek_header(bytes) {
            Some((name, _)) if name.cluster_id != cluster_id => FindingKind::Foreign,
            Some((name, _)) => {
                let claimed = name.ident.first().copied().and_then(StreamId::new);
                let is_other = claimed.is_some_and(|id| id != stream_id && open(id).is_ok());
                if is_other { FindingKind::Misplaced } else { FindingKind::Damaged }
            }
            None => FindingKind::Damaged,
        },
    })
}

/// The number of reads before an object is reported as damaged. The corruption could also have
/// happened in transit.
const READS_MAX: u32 = 2;

/// The authenticated metadata of a chunk, or of a run of chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ChunkInfo {
    /// The number of chunks; see [`fold_runs`](super::chain::fold_runs).
    pub(super) chunk_count: u64,
    pub(super) next_offset: Offset,
    pub(super) epoch: u32,
    pub(super) key_generation: u32,
    pub(super) generation: u32,
    pub(super) first_time_ms: u64,
    pub(super) last_time_ms: u64,
    pub(super) plain_bytes: u64,
    pub(super) total_len: u64,
    pub(super) digest_before: [u8; DIGEST_LEN],
    pub(super) digest_after: [u8; DIGEST_LEN],
    pub(super) head_sha256: [u8; 32],
}

/// An object whose key claims a range of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CandidateChunk {
    pub(super) key: ObjectKey,
    pub(super) name: ChunkName,
    /// The chunk's metadata, which is set if the head is authentic and matches the object key.
    /// Frames may still be damaged.
    pub(super) info: Option<ChunkInfo>,
    pub(super) problem: Option<FindingKind>,
    /// The end offset from an unauthenticated head. It is used only to make reports more precise.
    pub(super) claimed_next: Option<Offset>,
}

/// The state that all checks of one verification share.
#[derive(Debug)]
pub(super) struct VerifyContext {
    pub(super) store: StoreReader,
    pub(super) names: ObjectNames,
    pub(super) keks: Keks,
    pub(super) keys: KeyTable,
}

impl VerifyContext {
    /// Reads the keys of a stream again, because a rotation may have added a generation.
    async fn current_keys(&self, stream_id: StreamId) -> Result<Vec<StreamKey>, Error> {
        let Self { store, names, keks, .. } = self;
        let mut keys = Vec::new();
        for listed in store.list(&names.key_objects_prefix(stream_id), None).await?.objects {
            if let Some((bytes, _)) = store.get(&listed.key, 0..KEY_OBJECT_BYTES_MAX + 1).await?
                && let Ok(opened) = open_key_object(&listed.key, &bytes, stream_id, names, keks)
            {
                keys.push(opened.key);
            }
        }
        Ok(keys)
    }
}

/// Verifies every byte of the chunk at `key`. Returns `None` if it was deleted after the listing.
pub(super) async fn check_chunk(
    context: &VerifyContext,
    key: ObjectKey,
    name: ChunkName,
) -> Option<CandidateChunk> {
    let mut read = 1;
    loop {
        let candidate = read_chunk(context, &key, &name).await?;
        let is_damaged =
            matches!(candidate.problem, Some(FindingKind::Damaged | FindingKind::UnknownVersion));
        if !is_damaged || read == READS_MAX {
            return Some(candidate);
        }
        read += 1;
    }
}

async fn read_chunk(
    context: &VerifyContext,
    key: &ObjectKey,
    name: &ChunkName,
) -> Option<CandidateChunk> {
    let candidate = |info, problem, claimed_next| {
        Some(CandidateChunk { key: key.clone(), name: *name, info, problem, claimed_next })
    };
    let (front, total_len) = match context.store.get(key, 0..PIECE_LEN).await {
        Ok(read) => read?,
        Err(error) => return candidate(None, Some(unreadable_finding(&error)), None),
    };
    let mut opened = open_head(context, context.keys.of(name.stream_id), name, &front);
    if matches!(opened, Err(FindingKind::MissingKey)) {
        let keys = context.current_keys(name.stream_id).await;
        let keys = keys.map_err(|error| unreadable_finding(&error));
        opened = keys.and_then(|keys| open_head(context, &keys, name, &front));
    }
    let (chunk, stream_key, digests) = match opened {
        Ok(opened) => opened,
        Err(problem) => return candidate(None, Some(problem), claimed_next(name, &front)),
    };
    let info = info(&chunk, digests, &front);

    if chunk.header().total_len != total_len {
        return candidate(info, Some(FindingKind::Damaged), None);
    }
    let digest = DigestChain::new(&stream_key, digests.before);
    let opened = open_frames(&context.store, key, &Arc::new(chunk), &front, digest).await;
    let problem = match opened {
        Ok(digest) if digest.digest() == digests.after => None,
        Ok(_) | Err(FrameError::Corrupt) => Some(FindingKind::Damaged),
        Err(FrameError::Store(error)) => Some(unreadable_finding(&error)),
        Err(FrameError::Deleted) => return None,
    };
    candidate(info, problem, None)
}

impl FramedObject for Chunk {
    type State = DigestChain;

    /// Updates the digest. [`Chunk::open_frame`] does all other checks.
    fn open(
        &self,
        frame: usize,
        ciphertext: &[u8],
        digest: &mut DigestChain,
    ) -> Result<(), CorruptError> {
        let batches = self.open_frame(frame, ciphertext).map_err(|_damaged| CorruptError)?;
        batches.iter().for_each(|batch| digest.push(batch));
        Ok(())
    }

    fn table(&self) -> &FrameTable {
        &self.table
    }
}

/// Converts a store error into a finding.
pub(super) fn unreadable_finding(error: &Error) -> FindingKind {
    FindingKind::Unreadable { reason: error.to_string() }
}

/// Opens the head with one of the keys of the stream in the object's name, or diagnoses why that fails.
fn open_head(
    context: &VerifyContext,
    own_keys: &[StreamKey],
    name: &ChunkName,
    front: &[u8],
) -> Result<(Chunk, StreamKey, Digests), FindingKind> {
    let VerifyContext { names, keys, .. } = context;
    let Ok(header) = ChunkHeader::decode(front) else {
        let is_newer = ChunkHeader::has_unknown_version(front);
        return Err(if is_newer { FindingKind::UnknownVersion } else { FindingKind::Damaged });
    };
    let open = |keys: &[StreamKey]| {
        keys.iter().find_map(|key| {
            Some((Chunk::open("", key, front).ok()?, key.clone(), header.digests(key)?))
        })
    };
    if let Some(opened) = open(own_keys) {
        let matches_name = header.cluster_id == names.cluster_id()
            && header.stream_id == name.stream_id
            && header.base_offset == name.base_offset
            && header.intent == name.intent;
        return if matches_name { Ok(opened) } else { Err(FindingKind::Misplaced) };
    }
    // A successful unwrap proves which stream the chunk was sealed for. The rest of the header is
    // unauthenticated.
    if own_keys.iter().any(|key| key.has_wrapped(&header.wrapped_key)) {
        Err(FindingKind::Damaged)
    } else if header.stream_id != name.stream_id && open(keys.of(header.stream_id)).is_some() {
        Err(FindingKind::Misplaced)
    } else if header.cluster_id != names.cluster_id() {
        Err(FindingKind::Foreign)
    } else if own_keys.iter().all(|key| header.needs_newer_key(key)) {
        Err(FindingKind::MissingKey)
    } else {
        Err(FindingKind::Damaged)
    }
}

fn info(chunk: &Chunk, digests: Digests, front: &Bytes) -> Option<ChunkInfo> {
    let header = chunk.header();
    let head_len = usize::try_from(chunk.frame_range(0)?.start).ok()?;
    Some(ChunkInfo {
        chunk_count: 1,
        next_offset: header.next_offset,
        epoch: header.epoch,
        key_generation: header.key_generation,
        generation: header.generation,
        first_time_ms: header.first_time_ms,
        last_time_ms: header.last_time_ms,
        plain_bytes: header.plain_bytes,
        total_len: header.total_len,
        digest_before: digests.before,
        digest_after: digests.after,
        head_sha256: Sha256::digest(front.get(..head_len)?).into(),
    })
}

fn claimed_next(name: &ChunkName, front: &[u8]) -> Option<Offset> {
    let header = ChunkHeader::decode(front).ok()?;
    (header.base_offset == name.base_offset).then_some(header.next_offset)
}

/// Authenticates an index page. A stream without a key is reported for its chunks.
pub(super) async fn check_page(
    context: &VerifyContext,
    key: &ObjectKey,
    PageName { stream_id, r, .. }: PageName,
) -> Option<FindingKind> {
    let identity = crate::index_page::identity(context.names.cluster_id(), stream_id, r);
    let check = async |stream_keys: &[StreamKey]| {
        let mut problem = None;
        for stream_key in stream_keys {
            problem =
                Some(check_sealed(&context.store, &stream_key.index_keys(), key, identity).await?);
        }
        problem
    };
    check(context.keys.of(stream_id)).await?;
    // A rotation may have added a generation, or a bit may have been flipped in transit.
    let keys = match context.current_keys(stream_id).await {
        Ok(keys) => keys,
        Err(error) => return Some(unreadable_finding(&error)),
    };
    let problem = check(&keys).await?;
    let FindingKind::WrongKek { kek_id, .. } = &problem else { return Some(problem) };
    // The id of a page's key is its generation.
    let is_newer = |generation: u32| keys.iter().all(|key| key.generation() < generation);
    let needs_newer_key = kek_id.parse().is_ok_and(is_newer);
    Some(if needs_newer_key { FindingKind::MissingKey } else { FindingKind::Damaged })
}

/// Authenticates every byte of a sealed object without interpreting the content.
/// Returns `None` if it is intact or was deleted after the listing.
pub(super) async fn check_sealed(
    store: &StoreReader,
    keks: &Keks,
    key: &ObjectKey,
    name: ObjectIdentity,
) -> Option<FindingKind> {
    let (front, total_len) = match read_prefix(store, key).await {
        Ok(front) => front?,
        Err(problem) => return Some(problem),
    };
    let object = match SealedObject::open(&name, &front, keks) {
        Ok(object) => object,
        Err(sealed_object::OpenError::UnknownKek { kek_id }) => {
            return Some(FindingKind::WrongKek { kek_id, is_known: false });
        }
        Err(sealed_object::OpenError::WrongKek { kek_id }) => {
            return Some(FindingKind::WrongKek { kek_id, is_known: true });
        }
        Err(sealed_object::OpenError::Damaged) => return Some(diagnose(&name, &front)),
    };
    if object.table.end() != total_len {
        return Some(FindingKind::Damaged);
    }
    match open_frames(store, key, &Arc::new(object), &front, ()).await {
        Ok(()) | Err(FrameError::Deleted) => None,
        Err(FrameError::Corrupt) => Some(FindingKind::Damaged),
        Err(FrameError::Store(error)) => Some(unreadable_finding(&error)),
    }
}

/// Reads the first piece, or the whole head if it is longer, as it can be for a large snapshot.
/// Also returns the length of the object.
async fn read_prefix(
    store: &StoreReader,
    key: &ObjectKey,
) -> Result<Option<(Bytes, u64)>, FindingKind> {
    let get = async |len| store.get(key, 0..len).await.map_err(|error| unreadable_finding(&error));
    let Some((bytes, total_len)) = get(PIECE_LEN).await? else { return Ok(None) };
    let head_len = SealedObject::head_len(&bytes).and_then(|len| u64::try_from(len).ok());
    match head_len {
        Some(len) if len > PIECE_LEN && len <= total_len => get(len).await,
        Some(_) | None => Ok(Some((bytes, total_len))),
    }
}

fn diagnose(expected: &ObjectIdentity, bytes: &[u8]) -> FindingKind {
    if sealed_object::has_unknown_version(bytes) {
        return FindingKind::UnknownVersion;
    }
    match sealed_object::peek_header(bytes) {
        Some((name, _)) if name.cluster_id != expected.cluster_id => FindingKind::Foreign,
        Some(_) | None => FindingKind::Damaged,
    }
}

impl FramedObject for SealedObject {
    type State = ();

    fn open(&self, frame: usize, ciphertext: &[u8], (): &mut ()) -> Result<(), CorruptError> {
        self.open_frame(frame, ciphertext).map(|_content| ()).map_err(|_damaged| CorruptError)
    }

    fn table(&self) -> &FrameTable {
        &self.table
    }
}
