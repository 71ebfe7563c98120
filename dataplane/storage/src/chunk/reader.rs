//! Locates chunks and streams their batches with read-ahead.
//!
//! A chunk is read with one request, or with two if the reader starts far from the head. Frames are
//! verified and decrypted concurrently on blocking threads, and are returned in order.

use std::{
    collections::VecDeque,
    fmt,
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset, StreamId};
use pyramid_runtime::Threads;
use tokio::{
    sync::{Semaphore, mpsc},
    task::{JoinHandle, JoinSet},
};

use super::{
    decode::{Chunk, strip_url_query},
    format::{DamagedError, FRAMES_MAX, HEADER_LEN, KIND},
};
use crate::{
    fetcher::{Body, Fetcher},
    frame,
    keys::StreamKey,
    object_names::ObjectNames,
    object_store::{self, ObjectStore},
};

/// The maximum number of frames that are read ahead. At this limit the reader stops downloading
/// until the caller consumes a frame.
pub const FRAMES_AHEAD_MAX: usize = 4;

/// The maximum number of bytes to read and discard in order to avoid a second request.
const SKIP_LEN_MAX: u64 = 1 << 20;

/// How often in a row a stored chunk must seem missing or damaged before that is reported. A response
/// may be wrong although the object is intact, and the report ends a client's read or an export.
const STORED_READS_MAX: u32 = 8;

/// The position in a chunk at which reading starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPosition {
    /// Starts with the batch that contains this offset; use [`Batch::skip_to`] to drop its earlier
    /// records. An offset before the chunk selects the first batch.
    Offset(Offset),
    /// Starts with the first batch at or after this log time, in milliseconds since the Unix epoch.
    Time(u64),
}

/// An error from reading a chunk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The bytes differ from what was stored. A retry helps only if they were corrupted in transit.
    #[error(transparent)]
    Damaged(#[from] DamagedError),
    /// The request to the object store failed. The source error determines whether to retry.
    #[error("read a chunk from the object store")]
    Store(#[source] object_store::Error),
}

impl ReadError {
    /// Returns whether the object was missing or damaged. A refusal or a timeout shows neither.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        matches!(
            self,
            Self::Damaged(_) | Self::Store(object_store::Error::NotFound { .. })
        )
    }
}

type FrameResult = Result<Vec<Batch>, ReadError>;

/// Reads the batches of one chunk in order. Dropping the reader cancels its background work.
#[derive(Debug)]
pub struct ChunkReader {
    frames: mpsc::Receiver<Result<JoinHandle<FrameResult>, ReadError>>,
    /// The frame that `next` is waiting for. Storing it here makes `next` cancel safe.
    current: Option<JoinHandle<FrameResult>>,
    /// The start of the batches that have not been returned yet.
    start: StartPosition,
    source: Arc<ChunkSource>,
    /// The number of reads that have found the chunk missing or damaged at `start`.
    failed_reads: u32,
    /// The download task, which is aborted when the reader is dropped.
    _task: JoinSet<()>,
}

/// Where the frames of a stored chunk are decrypted.
#[derive(Debug)]
pub struct FrameThreads {
    /// The threading mode.
    pub threads: Threads,
    /// If set, each frame holds a permit while it occupies a thread.
    pub turns: Option<Arc<Semaphore>>,
}

impl From<Threads> for FrameThreads {
    fn from(threads: Threads) -> Self {
        Self {
            threads,
            turns: None,
        }
    }
}

/// The source of a chunk's bytes.
enum ChunkSource {
    Url {
        fetcher: Fetcher,
        location: pb::ChunkLocation,
        prefetched: Weak<Vec<u8>>,
    },
    Store {
        store: Arc<dyn ObjectStore>,
        names: ObjectNames,
        stream_id: StreamId,
        chunk: stored::ChunkRef,
        stream_key: StreamKey,
        threads: Threads,
        turns: Option<Arc<Semaphore>>,
    },
}

/// Leaves out the keys and the signature of a URL.
impl fmt::Debug for ChunkSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.object())
    }
}

impl ChunkReader {
    /// Starts reading the chunk at a location received from a Writer. Requires a tokio runtime.
    #[must_use]
    pub fn located(fetcher: &Fetcher, location: pb::ChunkLocation, start: StartPosition) -> Self {
        Self::prefetched(fetcher, location, Weak::new(), start)
    }

    /// Works like [`Self::located`], but reads from a copy of the `object`. Its owner may drop it at
    /// any time, and the rest is then fetched from the location.
    #[must_use]
    pub fn prefetched(
        fetcher: &Fetcher,
        location: pb::ChunkLocation,
        object: Weak<Vec<u8>>,
        start: StartPosition,
    ) -> Self {
        let source = ChunkSource::Url {
            fetcher: fetcher.clone(),
            location,
            prefetched: object,
        };
        Self::spawn(Arc::new(source), start, 0)
    }

    /// Starts reading a chunk directly from the store. The Writer uses this to serve readers that
    /// cannot access the object store. Requires a tokio runtime.
    ///
    /// Such a read has no fallback, so it is repeated if the chunk seems missing or damaged.
    #[must_use]
    pub fn stored(
        store: Arc<dyn ObjectStore>,
        names: &ObjectNames,
        stream_id: StreamId,
        chunk: stored::ChunkRef,
        stream_key: &StreamKey,
        start: StartPosition,
        threads: impl Into<FrameThreads>,
    ) -> Self {
        let FrameThreads { threads, turns } = threads.into();
        let names = names.clone();
        let stream_key = stream_key.clone();
        let source = ChunkSource::Store {
            store,
            names,
            stream_id,
            chunk,
            stream_key,
            threads,
            turns,
        };
        Self::spawn(Arc::new(source), start, 0)
    }

    fn spawn(source: Arc<ChunkSource>, start: StartPosition, failed_reads: u32) -> Self {
        // Two frames are outside the queue: one in the blocked task and one in `current`.
        let (sender, frames) = mpsc::channel(FRAMES_AHEAD_MAX - 2);
        let mut task = JoinSet::new();
        let shared = Arc::clone(&source);
        task.spawn(async move {
            if let Err(error) = read(&shared, start, &sender).await {
                // The send fails only if the reader was dropped.
                let _ignored = sender.send(Err(error)).await;
            }
        });
        Self {
            frames,
            current: None,
            start,
            source,
            failed_reads,
            _task: task,
        }
    }

    /// Returns the batches of the next frame, or `None` after the last frame or after an error.
    ///
    /// This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the chunk is damaged or the request to the object store fails.
    pub async fn next(&mut self) -> Result<Option<Vec<Batch>>, ReadError> {
        let is_stored = matches!(*self.source, ChunkSource::Store { .. });
        loop {
            let reads = self.failed_reads + 1;
            match self.next_frame().await {
                Err(error) if is_stored && error.is_loss() && reads < STORED_READS_MAX => {
                    if reads == 1 && matches!(error, ReadError::Damaged(_)) {
                        tracing::warn!(%error, "a chunk failed verification, retrying");
                    }
                    *self = Self::spawn(Arc::clone(&self.source), self.start, reads);
                }
                result => return result,
            }
        }
    }

    async fn next_frame(&mut self) -> Result<Option<Vec<Batch>>, ReadError> {
        loop {
            let current = match &mut self.current {
                Some(current) => current,
                None => match self.frames.recv().await {
                    Some(frame) => self
                        .current
                        .insert(frame.inspect_err(|_| self.frames.close())?),
                    None => return Ok(None),
                },
            };
            // A join error means that the decoder panicked, which it never should.
            let opened = current
                .await
                .unwrap_or_else(|_| Err(self.source.damaged_error()));
            self.current = None;
            let mut batches = opened.inspect_err(|_| {
                self.frames.close();
                while self.frames.try_recv().is_ok() {}
            })?;
            match self.start {
                StartPosition::Offset(offset) => {
                    batches.retain(|batch| batch.next_offset() > offset);
                }
                StartPosition::Time(time_ms) => {
                    batches.retain(|batch| batch.append_time_ms >= time_ms);
                }
            }
            if let Some(last) = batches.last() {
                self.start = StartPosition::Offset(last.next_offset());
                self.failed_reads = 0;
                return Ok(Some(batches));
            }
        }
    }
}

/// Downloads the head and the frames, and queues a decryption task for each frame.
async fn read(
    source: &ChunkSource,
    start: StartPosition,
    frames: &mpsc::Sender<Result<JoinHandle<FrameResult>, ReadError>>,
) -> Result<(), ReadError> {
    let head_len = source.head_len()?;
    let mut bytes = ChunkBytes {
        source,
        body: None,
        position: 0,
    };
    let head = bytes.read(0..head_len).await?;
    let chunk = Arc::new(source.open(&head)?);

    let first = match start {
        StartPosition::Offset(offset) if offset <= chunk.header().base_offset => Some(0),
        StartPosition::Offset(offset) => chunk.frame_of_offset(offset),
        StartPosition::Time(time_ms) => chunk.frame_of_time(time_ms),
    };
    let Some(first) = first else { return Ok(()) };
    for frame in first..chunk.frame_count() {
        let range = chunk
            .frame_range(frame)
            .ok_or_else(|| source.damaged_error())?;
        let ciphertext = bytes.read(range).await?;
        // Reserve a slot before spawning the task, to bound the number of frames in memory.
        let Ok(slot) = frames.reserve().await else {
            return Ok(());
        };
        let chunk = Arc::clone(&chunk);
        let turn = match source {
            ChunkSource::Store {
                turns: Some(turns), ..
            } => Arc::clone(turns).acquire_owned().await.ok(),
            ChunkSource::Store { .. } | ChunkSource::Url { .. } => None,
        };
        let open = move || {
            let _turn = turn;
            Ok(chunk.open_frame(frame, &ciphertext)?)
        };
        slot.send(Ok(source.threads().spawn_blocking(open)));
    }
    Ok(())
}

impl ChunkSource {
    /// Returns the head length in bytes, or an error if no valid chunk has a head that long.
    fn head_len(&self) -> Result<u64, ReadError> {
        let head_len = match self {
            Self::Url { location, .. } => location.head_len,
            Self::Store { chunk, .. } => chunk.head_len,
        };
        let len_max = frame::head_len(HEADER_LEN, FRAMES_MAX);
        let is_valid = usize::try_from(head_len).is_ok_and(|len| Some(len) <= len_max);
        if is_valid {
            Ok(u64::from(head_len))
        } else {
            Err(self.damaged_error())
        }
    }

    fn threads(&self) -> Threads {
        match self {
            Self::Url { fetcher, .. } => fetcher.threads(),
            Self::Store { threads, .. } => *threads,
        }
    }

    fn total_len(&self) -> u64 {
        match self {
            Self::Url { location, .. } => location.total_len,
            Self::Store { chunk, .. } => chunk.total_len,
        }
    }

    async fn body(&self, range: Range<u64>) -> Result<Body, ReadError> {
        match self {
            Self::Url {
                fetcher, location, ..
            } => fetcher
                .open(&location.url, range)
                .await
                .map_err(ReadError::Store),
            Self::Store {
                store,
                names,
                stream_id,
                chunk,
                ..
            } => Ok(Body::stored(
                Arc::clone(store),
                names.chunk_of(*stream_id, chunk),
                range,
            )),
        }
    }

    fn open(&self, head: &[u8]) -> Result<Chunk, DamagedError> {
        match self {
            Self::Url { location, .. } => Chunk::open_location(location, head),
            Self::Store {
                names,
                stream_id,
                chunk,
                stream_key,
                ..
            } => Chunk::open_ref(names, *stream_id, chunk, stream_key, head),
        }
    }

    fn object(&self) -> String {
        match self {
            Self::Url { location, .. } => strip_url_query(&location.url).to_owned(),
            Self::Store {
                names,
                stream_id,
                chunk,
                ..
            } => names.chunk_of(*stream_id, chunk).to_string(),
        }
    }

    fn damaged_error(&self) -> ReadError {
        DamagedError {
            object: self.object(),
        }
        .into()
    }
}

/// Reads ascending ranges of a chunk.
struct ChunkBytes<'a> {
    source: &'a ChunkSource,
    body: Option<BufferedBody>,
    /// The position of `body` in the chunk.
    position: u64,
}

impl ChunkBytes<'_> {
    async fn read(&mut self, range: Range<u64>) -> Result<Bytes, ReadError> {
        let source = self.source;
        let damaged = || source.damaged_error();
        if let ChunkSource::Url { prefetched, .. } = source
            && let Some(object) = prefetched.upgrade()
        {
            let index = |position: u64| usize::try_from(position).unwrap_or(usize::MAX);
            let bytes = object.get(index(range.start)..index(range.end));
            return bytes.map(Bytes::copy_from_slice).ok_or_else(damaged);
        }
        let skip_len = range.start - self.position;
        let mut body = match self.body.take().filter(|_| skip_len <= SKIP_LEN_MAX) {
            Some(mut body) => {
                body.take(skip_len).await?.ok_or_else(damaged)?;
                body
            }
            None => BufferedBody::new(source.body(range.start..source.total_len()).await?),
        };
        let bytes = body.take(range.end - range.start).await?;
        self.body = Some(body);
        self.position = range.end;
        bytes.ok_or_else(damaged)
    }
}

/// Buffers a body so that it can be read in exact lengths.
struct BufferedBody {
    body: Body,
    pieces: VecDeque<Bytes>,
    len: u64,
}

impl BufferedBody {
    fn new(body: Body) -> Self {
        Self {
            body,
            pieces: VecDeque::new(),
            len: 0,
        }
    }

    /// Returns the next `len` bytes, or `None` if the body ends first.
    async fn take(&mut self, len: u64) -> Result<Option<Bytes>, ReadError> {
        while self.len < len {
            let Some(piece) = self.body.next().await.map_err(ReadError::Store)? else {
                return Ok(None);
            };
            self.len += u64::try_from(piece.len()).unwrap_or(u64::MAX);
            self.pieces.push_back(piece);
        }
        let Ok(wanted) = usize::try_from(len) else {
            return Ok(None);
        };
        self.len -= len;
        if let Some(first) = self.pieces.front_mut()
            && first.len() >= wanted
        {
            return Ok(Some(first.split_to(wanted)));
        }
        let mut taken = BytesMut::with_capacity(wanted);
        while taken.len() < wanted {
            let Some(piece) = self.pieces.front_mut() else {
                return Ok(None);
            };
            let part = piece.split_to(piece.len().min(wanted - taken.len()));
            taken.extend_from_slice(&part);
            if !piece.has_remaining() {
                self.pieces.pop_front();
            }
        }
        Ok(Some(taken.freeze()))
    }
}

/// An error from [`location()`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LocateError {
    /// The object store could not provide a URL.
    #[error("locate a chunk")]
    Store(#[source] object_store::Error),
    /// The stream key cannot unwrap the chunk key, so the state and the key do not match.
    #[error("locate a chunk")]
    WrongStreamKey(#[source] DamagedError),
}

/// Returns the URL of a chunk and the keys that open only this chunk, so that a reader needs no
/// long-lived key. The chunk itself is not read.
///
/// # Errors
///
/// Fails if the store cannot provide a URL, or if the stream key does not match the chunk.
pub async fn location(
    store: &dyn ObjectStore,
    names: &ObjectNames,
    stream_id: StreamId,
    chunk: &stored::ChunkRef,
    stream_key: &StreamKey,
    lifetime: Duration,
) -> Result<pb::ChunkLocation, LocateError> {
    let key = names.chunk_of(stream_id, chunk);
    let chunk_key = stream_key
        .unwrap(chunk.key_generation, &chunk.wrapped_key)
        .ok_or_else(|| LocateError::WrongStreamKey(DamagedError::new(key.as_str())))?;
    let keys = chunk_key.frame_keys(KIND);
    let url = store
        .locate(&key, 0..chunk.total_len, lifetime)
        .await
        .map_err(LocateError::Store)?;
    Ok(pb::ChunkLocation {
        url,
        total_len: chunk.total_len,
        head_len: chunk.head_len,
        head_sha256: chunk.head_sha256.clone(),
        encryption_key: keys.encryption().to_vec().into(),
        mac_key: keys.mac().to_vec().into(),
        base_offset: chunk.base_offset,
        next_offset: chunk.next_offset,
        cluster_id: names.cluster_id().as_bytes().to_vec().into(),
        stream_id: stream_id.get(),
        generation: chunk.generation,
        plain_bytes: chunk.plain_bytes,
        version: chunk.version,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chunk::{
            EncryptedChunk,
            fixture::{TestStream, run},
        },
        object_store::{
            Condition, DirectoryStore, Error, Fault, FaultRates, MemoryStore, StoreOperation,
        },
    };

    const URL_TTL: Duration = Duration::from_secs(60);

    /// A chunk of about 3 MiB that has been uploaded to a store.
    struct StoredChunk<S> {
        stream: TestStream,
        store: Arc<S>,
        encrypted: EncryptedChunk,
        batches: Vec<Batch>,
        location: pb::ChunkLocation,
    }

    impl<S: ObjectStore> StoredChunk<S> {
        async fn new(store: S) -> Self {
            let stream = TestStream::new(1);
            let batches = run(100, 80, 30_000);
            let encrypted = stream.encrypt(&batches);
            store
                .put(
                    encrypted.key(),
                    encrypted.bytes().clone(),
                    Condition::Absent,
                )
                .await
                .unwrap();
            let stream_id = stream.identity().stream_id;
            let names = &stream.names;
            let chunk_ref = encrypted.chunk_ref();
            let location =
                location(&store, names, stream_id, chunk_ref, &stream.key, URL_TTL).await;
            let location = location.unwrap();
            Self {
                store: Arc::new(store),
                encrypted,
                batches,
                location,
                stream,
            }
        }

        fn stored(&self, start: StartPosition) -> ChunkReader {
            let store = Arc::clone(&self.store);
            let names = &self.stream.names;
            let stream_id = self.stream.identity().stream_id;
            let chunk = self.encrypted.chunk_ref();
            let chunk = chunk.clone();
            let key = &self.stream.key;
            ChunkReader::stored(
                store,
                names,
                stream_id,
                chunk,
                key,
                start,
                Threads::Dedicated,
            )
        }
    }

    impl StoredChunk<MemoryStore> {
        fn located(&self, start: StartPosition) -> ChunkReader {
            let fetcher =
                Fetcher::new().with_memory(Arc::clone(&self.store) as Arc<dyn ObjectStore>);
            ChunkReader::located(&fetcher, self.location.clone(), start)
        }
    }

    const CHUNK_START: StartPosition = StartPosition::Offset(Offset::START);

    async fn read_all(mut reader: ChunkReader) -> Result<Vec<Batch>, ReadError> {
        let mut batches = Vec::new();
        while let Some(frame) = reader.next().await? {
            assert!(!frame.is_empty());
            batches.extend(frame);
        }
        assert_eq!(
            reader.next().await,
            Ok(None),
            "the reader must remain at the end"
        );
        Ok(batches)
    }

    #[tokio::test]
    async fn chunk_is_read_by_url_and_from_the_store() {
        let memory = StoredChunk::new(MemoryStore::new()).await;
        assert_eq!(
            read_all(memory.located(CHUNK_START)).await.as_ref(),
            Ok(&memory.batches)
        );
        assert_eq!(
            read_all(memory.stored(CHUNK_START)).await.as_ref(),
            Ok(&memory.batches)
        );

        let root = tempfile::tempdir().unwrap();
        let directory = StoredChunk::new(DirectoryStore::open(root.path()).await.unwrap()).await;
        let fetcher = Fetcher::new().with_directory(root.path());
        let reader = ChunkReader::located(&fetcher, directory.location.clone(), CHUNK_START);
        assert_eq!(read_all(reader).await.as_ref(), Ok(&directory.batches));
        assert_eq!(
            read_all(directory.stored(CHUNK_START)).await.as_ref(),
            Ok(&directory.batches)
        );
    }

    #[tokio::test]
    async fn read_starts_at_batch_containing_the_offset() {
        let stored = StoredChunk::new(MemoryStore::new()).await;
        for offset in [0, 99, 100, 101, 102, 131, 180, 258, 259, 260, 1000] {
            let mut expected = stored.batches.clone();
            expected.retain(|batch| batch.next_offset().get() > offset);
            let start = StartPosition::Offset(Offset::new(offset));
            assert_eq!(
                read_all(stored.located(start)).await,
                Ok(expected),
                "offset {offset}"
            );
        }
    }

    #[tokio::test]
    async fn read_starts_at_first_batch_at_or_after_the_time() {
        let stored = StoredChunk::new(MemoryStore::new()).await;
        for time_ms in [0, 1_000, 1_001, 1_010, 1_395, 1_400, 1_790, 1_791] {
            let mut expected = stored.batches.clone();
            expected.retain(|batch| batch.append_time_ms >= time_ms);
            assert_eq!(
                read_all(stored.located(StartPosition::Time(time_ms))).await,
                Ok(expected),
                "{time_ms}"
            );
        }
    }

    #[tokio::test]
    async fn read_continues_after_its_prefetched_copy_is_dropped() {
        let stored = StoredChunk::new(MemoryStore::new()).await;
        let fetcher = Fetcher::new().with_memory(stored.store.clone());
        let calls = stored.store.calls();
        let object = Arc::new(stored.encrypted.bytes().to_vec());
        let copy = Arc::downgrade(&object);
        let mut reader =
            ChunkReader::prefetched(&fetcher, stored.location.clone(), copy, CHUNK_START);
        let mut batches = reader.next().await.unwrap().unwrap();
        assert_eq!(stored.store.calls(), calls);
        drop(object);
        batches.extend(read_all(reader).await.unwrap());
        assert_eq!(batches, stored.batches);
        assert!(stored.store.calls() > calls);
    }

    #[tokio::test]
    async fn next_is_cancel_safe() {
        let stored = StoredChunk::new(MemoryStore::new()).await;
        let mut reader = stored.located(CHUNK_START);
        let mut batches = Vec::new();
        loop {
            // Poll the future once and drop it.
            let polled = tokio::select! {
                biased;
                frame = reader.next() => Some(frame),
                () = tokio::task::yield_now() => None,
            };
            match polled {
                Some(Ok(Some(frame))) => batches.extend(frame),
                Some(end) => break assert_eq!(end, Ok(None)),
                None => {}
            }
        }
        assert_eq!(batches, stored.batches);
    }

    #[tokio::test]
    async fn flipped_bit_stops_reader_and_names_the_object() {
        let stored = StoredChunk::new(MemoryStore::new()).await;
        let len = stored.encrypted.bytes().len();
        for at in (0..len).step_by(len / 20) {
            let mut changed = stored.encrypted.bytes().to_vec();
            changed[at] ^= 0x10;
            stored.store.tamper(stored.encrypted.key(), changed.into());
            let mut reader = stored.located(CHUNK_START);
            let mut good = Vec::new();
            let error = loop {
                match reader.next().await {
                    Ok(Some(frame)) => good.extend(frame),
                    Ok(None) => panic!("byte {at}: the reader finished without an error"),
                    Err(error) => break error,
                }
            };
            let object = format!("mem:{}", stored.encrypted.key());
            assert_eq!(
                error,
                ReadError::Damaged(DamagedError { object }),
                "byte {at}"
            );
            assert_eq!(reader.next().await, Ok(None), "no batches follow an error");
            assert_eq!(
                good,
                stored.batches[..good.len()],
                "earlier batches must be intact"
            );
        }
    }

    /// This test covers invariant I2 of `docs/internals/security.md` through the streaming reader.
    #[tokio::test]
    async fn truncated_chunk_is_reported_as_damaged() {
        let stored = StoredChunk::new(MemoryStore::new()).await;
        let bytes = stored.encrypted.bytes();
        let head_len = usize::try_from(stored.encrypted.head_len()).unwrap();
        for len in [0, 1, head_len - 1, head_len, head_len + 1, bytes.len() - 1] {
            stored
                .store
                .tamper(stored.encrypted.key(), bytes.slice(..len));
            for reader in [stored.located(CHUNK_START), stored.stored(CHUNK_START)] {
                assert!(
                    matches!(read_all(reader).await, Err(ReadError::Damaged(_))),
                    "cut to {len}"
                );
            }
        }
    }

    /// This test covers invariant I2 of `docs/internals/security.md`. A missing object is reported
    /// as a store error, not as damage.
    #[tokio::test]
    async fn store_errors_reach_the_reader() {
        let stored = StoredChunk::new(MemoryStore::new()).await;
        stored.store.fail_next(StoreOperation::Get, Fault::NotFound);
        let key = stored.encrypted.key().to_string();
        assert_eq!(
            read_all(stored.located(CHUNK_START)).await,
            Err(ReadError::Store(Error::NotFound { key }))
        );
        stored
            .store
            .fail_next(StoreOperation::Get, Fault::FailBefore);
        let unavailable = read_all(stored.located(CHUNK_START)).await;
        assert!(matches!(
            unavailable,
            Err(ReadError::Store(Error::Unavailable { .. }))
        ));
        let refusing = ChunkReader::located(&Fetcher::new(), stored.location.clone(), CHUNK_START);
        assert!(matches!(
            read_all(refusing).await,
            Err(ReadError::Store(Error::Refused { .. }))
        ));
        assert_eq!(stored.store.faults_injected(), 2);
    }

    #[tokio::test]
    async fn stored_chunk_is_lost_only_if_all_reads_fail() {
        let stored = StoredChunk::new(MemoryStore::new()).await;
        let fail = |fault: &Fault, count: u32| {
            for _ in 0..count {
                stored.store.fail_next(StoreOperation::Get, fault.clone());
            }
        };
        for fault in [
            Fault::NotFound,
            Fault::FlipBit { bit: 0 },
            Fault::TruncateBody { len: 0 },
        ] {
            fail(&fault, STORED_READS_MAX);
            let error = read_all(stored.stored(CHUNK_START)).await.unwrap_err();
            assert!(error.is_loss(), "{fault:?}: {error}");

            fail(&fault, STORED_READS_MAX - 1);
            // The last read fails too, but only after it has returned some frames.
            fail(&Fault::FlipBit { bit: 12 << 20 }, 1);
            let batches = read_all(stored.stored(CHUNK_START)).await.unwrap();
            assert_eq!(batches, stored.batches, "{fault:?}");
        }
    }

    /// This test covers invariant I8 of `docs/internals/security.md`.
    #[tokio::test]
    async fn oversized_head_is_rejected_before_any_request() {
        let stored = StoredChunk::new(MemoryStore::new()).await;
        stored.store.fail_next(StoreOperation::Get, Fault::Hang);
        let location = pb::ChunkLocation {
            head_len: u32::MAX,
            ..stored.location.clone()
        };
        let fetcher = Fetcher::new().with_memory(stored.store.clone());
        let reader = ChunkReader::located(&fetcher, location, CHUNK_START);
        assert!(matches!(read_all(reader).await, Err(ReadError::Damaged(_))));
        assert_eq!(stored.store.faults_injected(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn random_faults_never_yield_wrong_batches() {
        let stored = StoredChunk::new(MemoryStore::new()).await;
        let rates = FaultRates {
            fail_before: 30,
            timeout_after: 30,
            not_found: 30,
            cut_body: 100,
            wrong_bit: 100,
            delay: 200,
        };
        let mut whole = 0;
        let mut failed = 0;
        for seed in 0..20 {
            stored.store.fail_at_random(rates, seed);
            match read_all(stored.located(CHUNK_START)).await {
                Ok(batches) => {
                    assert_eq!(batches, stored.batches, "seed {seed}");
                    whole += 1;
                }
                Err(_) => failed += 1,
            }
        }
        assert!(
            whole > 0 && failed > 0,
            "expected both outcomes: {whole} succeeded, {failed} failed"
        );
        let met = stored.store.faults_injected();
        assert!(
            met > failed,
            "{met} faults for {failed} failures: delays must be injected too"
        );
    }
}
