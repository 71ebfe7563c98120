//! Turns the open seals of a stream into chunks in the object store.
//!
//! The uploader builds a chunk in memory, decrypts and verifies it, puts it under a new name, reads
//! its head back, and commits `ChunkCommitted`. A crash between any two steps leaves at most
//! orphaned objects. The seals stay open, and the next attempt uses new names.
//!
//! The chunks of a stream are built and uploaded concurrently, and committed in offset order. If one
//! fails, those after it start over too. Building needs only the log and the CPU, and is limited by
//! [`ChunkMemory`] and [`BuildSlots`]. Uploads are limited by [`UploadSlots`]. A chunk that waits for
//! its commit holds neither a slot nor its bytes.

mod limits;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::OpenSeal;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{Offset, StoredBatch, StreamId};
use pyramid_runtime::text::error_chain;
use pyramid_runtime::threads::Priority;
use pyramid_runtime::{Backoff, Entropy, millis};
use pyramid_state::{ControlRefusal, Stream};
use pyramid_storage::chunk::{self, ChunkIdentity, ContentDigest, DIGEST_LEN, EncryptedChunk};
use pyramid_storage::object_store::Condition;
use pyramid_wal::Wal;
use tokio::sync::{Mutex as AsyncMutex, Notify, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio::try_join;
use tokio_util::task::AbortOnDropHandle;

use self::limits::{BuildPermit, BuildSlots, UploadResult, UploadSlots};
use crate::log::appender::AppenderFailure;
use crate::log::live;
use crate::metrics::{Metrics, UploadFailure};
use crate::objects::chunks::shipper::plan::{self, NextBuild, TICK_INTERVAL};
use crate::objects::context::chunk_memory::{ChunkContent, ChunkMemory, ChunkPermit};
use crate::objects::context::error::{Error, within_timeout};
use crate::objects::context::handle::ShipperHandle;
use crate::objects::context::period::LeaderPeriod;
use crate::objects::keys::key_objects;
use crate::objects::keys::rotation;
use crate::objects::store::ChunkStore;
use crate::objects::store::retry::{LogLimiter, retry_delay};

/// The backoff between upload attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// The maximum number of concurrent chunk uploads, each with one connection to the object store. At
/// 30 ms per request, they store about 1,000 small chunks per second.
const UPLOADS_MAX: usize = 64;

/// The maximum number of streams that ship at a time. It keeps the uploads busy while other chunks
/// are built or committed.
const STREAMS_MAX: usize = 4 * UPLOADS_MAX;

/// The maximum number of chunks per stream that are uploaded before the first of them is committed.
/// A failure wastes at most this many uploads.
const CHUNKS_PER_STREAM_MAX: usize = 32;

/// The memory of a chunk besides its object: its futures, and the buffers of its connection.
const CHUNK_OVERHEAD_BYTES: u64 = 128 << 10;

/// Stores chunks during one term, for the shipper, the compactor and the eraser.
pub(crate) struct ChunkUploader {
    pub(crate) wal: Wal,
    pub(crate) chunks: ChunkStore,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) memory: ChunkMemory,
    /// Streams take turns in FIFO order, [`STREAMS_MAX`] at a time.
    turns: Semaphore,
    build_slots: BuildSlots,
    upload_slots: UploadSlots,
    log_limiter: Mutex<LogLimiter<UploadFailure>>,
    pub(crate) period: Arc<LeaderPeriod>,
    pub(crate) handle: ShipperHandle,
}

/// A chunk that is being built. Dropping it cancels the build unless it has already started.
struct ChunkBuild {
    stream_id: StreamId,
    seal: OpenSeal,
    chunk: AbortOnDropHandle<Result<(EncryptedChunk, ChunkPermit), Error>>,
}

/// A chunk that is in the object store and is not committed yet.
struct UploadedChunk {
    commit: stored::ChunkCommitted,
    /// When its upload started.
    started: Instant,
    _memory: ChunkPermit,
}

/// Logs a failed upload. This line is the only explanation of why records stay in the log.
fn log_failure(stream_id: StreamId, error: &Error, wait: Duration) {
    let stream = stream_id.get();
    let causes = error_chain(error);
    let retry_ms = millis(wait);
    if error.is_permanent() {
        tracing::error!(
            stream,
            error = causes,
            retry_ms,
            "chunk upload failed and needs manual intervention; retrying"
        );
    } else {
        tracing::warn!(
            stream,
            error = causes,
            retry_ms,
            "chunk upload failed; retrying (logged once a minute)"
        );
    }
}

/// Builds a chunk and verifies that its content has the digest `digest_after`, so that a memory
/// error or a codec bug does not reach the object store.
fn encrypt_and_verify(
    identity: &ChunkIdentity<'_>,
    batches: Vec<StoredBatch>,
    digest_after: ContentDigest,
    entropy: &dyn Entropy,
) -> Result<EncryptedChunk, Error> {
    let encrypted = chunk::encrypt_with_digest(identity, &batches, digest_after, entropy);
    let encrypted = encrypted.map_err(Error::Encrypt)?;
    // Verification needs only the digest.
    drop(batches);
    encrypted.verify(identity).map_err(Error::Damaged)?;
    Ok(encrypted)
}

impl ChunkUploader {
    pub(crate) fn new(
        handle: &ShipperHandle,
        period: &Arc<LeaderPeriod>,
        metrics: &Arc<Metrics>,
    ) -> Self {
        Self {
            wal: handle.parts.wal.clone(),
            chunks: handle.parts.chunks.clone(),
            entropy: Arc::clone(&handle.parts.entropy),
            metrics: Arc::clone(metrics),
            memory: handle.memory.clone(),
            turns: Semaphore::new(STREAMS_MAX),
            build_slots: BuildSlots::new(handle.parts.chunks.threads.cores()),
            upload_slots: UploadSlots::new(UPLOADS_MAX),
            log_limiter: Mutex::new(LogLimiter::new()),
            period: Arc::clone(period),
            handle: handle.clone(),
        }
    }

    /// Ships all open seals of a stream.
    pub(super) async fn ship(&self, stream_id: StreamId) {
        let mut backoff = BACKOFF;
        while self.has_open_seals(stream_id) {
            let turn = self
                .turns
                .acquire()
                .await
                .expect("the semaphore is never closed");
            // The box keeps the tasks of the waiting streams small. There may be thousands.
            let shipped = Box::pin(self.ship_open(stream_id, &mut backoff)).await;
            drop(turn);
            let error = match shipped {
                // After a rotation, the chunks are built again with the new key generation.
                Ok(()) | Err(Error::Refused(ControlRefusal::KeyGenerationMismatch)) => continue,
                Err(error) => error,
            };
            if !matches!(
                error,
                Error::Log(AppenderFailure::NotLeader | AppenderFailure::Unknown)
            ) {
                // The store monitor judges the claim, which may only be waiting for a challenge.
                let is_fault = !matches!(error, Error::Ownership(_));
                self.period
                    .errors
                    .lock()
                    .record_upload_failure(error_chain(&error), is_fault);
            }
            self.metrics.upload_failures.inc(error.label());
            let wait = retry_delay(&mut backoff, &*self.entropy, error.retry_after());
            if self.log_limiter.lock().admit(error.label()) {
                log_failure(stream_id, &error, wait);
            }
            sleep(wait).await;
        }
    }

    fn has_open_seals(&self, stream_id: StreamId) -> bool {
        let has_some = |stream: &Arc<Stream>| !stream.open_seals.is_empty();
        self.handle
            .view
            .read(|state, _| state.stream(stream_id).is_some_and(has_some))
    }

    /// Takes one turn: builds and uploads chunks concurrently until one fails or all are committed.
    /// Each commit resets `backoff`.
    async fn ship_open(&self, stream_id: StreamId, backoff: &mut Backoff) -> Result<(), Error> {
        // A failure discards the chunks that were built ahead, so after a failure probe with a
        // single chunk first.
        let builds_ahead = backoff.failures() == 0;
        let (queue, built) = mpsc::channel(1);
        let progress = Notify::new();
        let building = self.build_open(stream_id, builds_ahead, queue, &progress);
        // If a build fails, the chunks before it are still uploaded.
        let building = async { Ok::<_, Error>(building.await) };
        let uploading = self.ship_built(built, &progress, backoff);
        let (all_built, ()) = try_join!(building, uploading)?;
        all_built
    }

    /// Builds the chunks of a stream in offset order. Builds overlap, because each needs only the
    /// digest of its predecessor. `progress` is notified when a chunk frees memory or is committed.
    ///
    /// Ranges that are sealed during the turn belong to it only while no other stream waits for one.
    async fn build_open(
        &self,
        stream_id: StreamId,
        builds_ahead: bool,
        queue: mpsc::Sender<ChunkBuild>,
        progress: &Notify,
    ) -> Result<(), Error> {
        // This holds the end offset and digest of the newest chunk.
        let mut newest: Option<(Offset, [u8; DIGEST_LEN])> = None;
        let sealed_at_start = self
            .handle
            .view
            .read(|state, _| state.stream(stream_id).map(|it| it.sealed()));
        loop {
            // Only shipping frees a full log, so it must not wait for a rotation then.
            let may_wait = !self.handle.usage(&self.wal).refuses_appends();
            let found = self.handle.view.read(|state, _| {
                let stream = state.stream(stream_id)?;
                let next = if may_wait && rotation::is_pending(state, stream) {
                    NextBuild::Wait
                } else {
                    plan::next_build(stream, newest.map(|(end, _)| end))
                };
                Some((Arc::clone(stream), next, state.epoch()))
            });
            let Some((stream, next, epoch)) = found else {
                return Ok(());
            };
            let ready = match next {
                NextBuild::First(seal) => Some((
                    seal,
                    self.memory.acquire(self.content(stream_id, seal)).await,
                )),
                NextBuild::Ahead(seal) => {
                    let memory = self.memory.try_acquire_ahead(self.content(stream_id, seal));
                    memory.map(|memory| (seal, memory))
                }
                NextBuild::Wait => None,
                NextBuild::Done => return Ok(()),
            };
            let Some((seal, memory)) = ready else {
                tokio::select! {
                    () = progress.notified() => {}
                    () = sleep(TICK_INTERVAL) => {}
                }
                continue;
            };
            let permit = self.build_slots.acquire(memory).await;
            self.metrics.uploads.inc();
            let Some(batches) = self.batches(&stream, seal).await? else {
                // If the seal is still open, fail so that the caller backs off instead of spinning.
                let is_open = self.open_stream(stream_id, seal).is_some();
                return if is_open {
                    Err(Error::RecordsMissing)
                } else {
                    Ok(())
                };
            };
            let digest_before = newest.map_or(stream.last_digest, |(_, digest)| digest);
            let (building, digest_after) =
                self.build(&stream, epoch, seal, digest_before, batches, permit)?;
            let end = Offset::new(seal.next_offset);
            let is_turn_over = Some(end) >= sealed_at_start && self.turns.available_permits() == 0;
            if queue.send(building).await.is_err() || !builds_ahead || is_turn_over {
                return Ok(());
            }
            // A build that has no digest has failed, which its upload reports.
            let Ok(digest_after) = digest_after.await else {
                return Ok(());
            };
            newest = Some((end, digest_after));
        }
    }

    /// Uploads the chunks of a stream concurrently, and commits them in order.
    async fn ship_built(
        &self,
        mut built: mpsc::Receiver<ChunkBuild>,
        progress: &Notify,
        backoff: &mut Backoff,
    ) -> Result<(), Error> {
        let key_lock = AsyncMutex::new(());
        let mut chunks = FuturesUnordered::new();
        let mut newest: Option<oneshot::Receiver<()>> = None;
        loop {
            let has_room = chunks.len() < CHUNKS_PER_STREAM_MAX;
            tokio::select! {
                biased;
                Some(build) = built.recv(), if has_room => {
                    let (finished, receiver) = oneshot::channel();
                    let previous = newest.replace(receiver);
                    chunks.push(self.ship_chunk(build, &key_lock, progress, previous, finished));
                }
                Some(shipped) = chunks.next() => {
                    let shipped: Result<bool, Error> = shipped;
                    // Nothing is uploaded for a deleted stream, so that case proves nothing about
                    // the store.
                    if shipped? {
                        self.period.errors.lock().record_upload();
                        backoff.reset();
                    }
                    progress.notify_one();
                }
                else => return Ok(()),
            }
        }
    }

    /// Uploads a chunk, and commits it once the `previous` one has dropped its `_finished`. A failure
    /// waits for that too, so that it cancels only later chunks. Returns `false` if the seal was
    /// closed before the upload.
    async fn ship_chunk(
        &self,
        build: ChunkBuild,
        key_lock: &AsyncMutex<()>,
        progress: &Notify,
        previous: Option<oneshot::Receiver<()>>,
        _finished: oneshot::Sender<()>,
    ) -> Result<bool, Error> {
        let uploaded = self.upload(build, key_lock, progress).await;
        if let Some(previous) = previous {
            previous.await.ok();
        }
        let Some(UploadedChunk {
            commit,
            started,
            _memory,
        }) = uploaded?
        else {
            return Ok(false);
        };
        // There is no timeout here, because the log may be full for hours, and a retry would upload
        // the chunk again.
        self.commit(commit).await?;
        self.metrics.upload_duration.observe(started.elapsed());
        Ok(true)
    }

    /// Returns the stream if the seal is still open.
    fn open_stream(&self, stream_id: StreamId, seal: OpenSeal) -> Option<Arc<Stream>> {
        self.handle.view.read(|state, _| {
            let stream = state.stream(stream_id)?;
            stream.open_seal(seal.intent).map(|_| Arc::clone(stream))
        })
    }

    fn content(&self, stream_id: StreamId, seal: OpenSeal) -> ChunkContent {
        let range = Offset::new(seal.base_offset)..Offset::new(seal.next_offset);
        self.handle.view.read(|_, live| ChunkContent {
            record_bytes: live.range_bytes(stream_id, range.clone()),
            batches_max: live.range_batches_max(stream_id, range),
        })
    }

    /// Returns the priority with which a chunk is read and built.
    fn priority(&self, stream: &Stream, seal: OpenSeal) -> Priority {
        let since_ms = self
            .handle
            .view
            .read(|_, live| live.live_since_ms(stream.id));
        let now_ms = self.handle.appender.log_time_ms();
        let unshipped_ms = now_ms
            .zip(since_ms)
            .map_or(0, |(now, since)| now.saturating_sub(since));
        let record_bytes = self.content(stream.id, seal).record_bytes;
        if plan::is_urgent(
            &stream.settings,
            self.handle.defaults,
            record_bytes,
            unshipped_ms,
        ) {
            Priority::Normal
        } else {
            self.handle.usage(&self.wal).background_priority()
        }
    }

    /// Does all that precedes the commit of a chunk. Returns `None` if its seal was closed.
    async fn upload(
        &self,
        ChunkBuild {
            stream_id,
            seal,
            chunk,
        }: ChunkBuild,
        key_lock: &AsyncMutex<()>,
        progress: &Notify,
    ) -> Result<Option<UploadedChunk>, Error> {
        let (encrypted, mut memory) = chunk.await.expect("encrypting does not panic")?;
        // The chunk has released most of its memory, which the next build may be waiting for.
        progress.notify_one();
        let permit = self.upload_slots.acquire().await;
        let started = Instant::now();
        let uploaded = self
            .put_if_open(stream_id, seal, &encrypted, key_lock)
            .await;
        // A link is shared by connection, so many chunks would leave little of it to the archive, on
        // which the recovery point depends.
        let is_archive_slow = !self.period.archive.slow_uploads.is_empty();
        let result = match &uploaded {
            Ok(UploadResult::Stored) if is_archive_slow => UploadResult::StoredBesideSlowArchive,
            Ok(result) => *result,
            Err(error) if error.is_overload() => UploadResult::Overloaded,
            Err(_) => UploadResult::Other,
        };
        self.upload_slots.release(permit, result);
        if uploaded? != UploadResult::Stored {
            return Ok(None);
        }
        let commit = stored::ChunkCommitted {
            stream_id: stream_id.get(),
            intent: seal.intent,
            chunk: Some(encrypted.chunk_ref().clone()),
            digest_before: encrypted.digest_before().to_vec().into(),
            digest_after: encrypted.digest_after().to_vec().into(),
        };
        drop(encrypted);
        memory.shrink_to(CHUNK_OVERHEAD_BYTES);
        progress.notify_one();
        self.period
            .ownership
            .check_before_commit()
            .await
            .map_err(Error::Ownership)?;
        Ok(Some(UploadedChunk {
            commit,
            started,
            _memory: memory,
        }))
    }

    /// Stores a chunk and what must precede it. `key_lock` lets only one chunk of the stream store
    /// the key object.
    async fn put_if_open(
        &self,
        stream_id: StreamId,
        seal: OpenSeal,
        encrypted: &EncryptedChunk,
        key_lock: &AsyncMutex<()>,
    ) -> Result<UploadResult, Error> {
        let preparing = key_lock.lock().await;
        // Look the stream up late: it may have been deleted while waiting for a slot.
        let Some(stream) = self.open_stream(stream_id, seal) else {
            return Ok(UploadResult::Other);
        };
        stream
            .check_key_generation(encrypted.chunk_ref().key_generation)
            .map_err(Error::Refused)?;
        self.prepare(&stream).await?;
        drop(preparing);
        within_timeout(encrypted.chunk_ref().total_len, self.put(encrypted)).await??;
        Ok(UploadResult::Stored)
    }

    /// Ensures that this Writer owns the bucket and that the stream's key object is stored.
    async fn prepare(&self, stream: &Stream) -> Result<(), Error> {
        self.period
            .ownership
            .claim()
            .await
            .map_err(Error::Ownership)?;
        if stream.key_object_r.is_some() {
            return Ok(());
        }
        match self
            .command(key_objects::store(&self.handle.parts, stream).await?)
            .await
        {
            // The stream was deleted concurrently, which the next lookup notices.
            Ok(()) | Err(Error::Refused(ControlRefusal::NotFound)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Reads the batches of a seal. Returns `None` if the range was shipped or deleted
    /// concurrently.
    async fn batches(
        &self,
        stream: &Stream,
        seal: OpenSeal,
    ) -> Result<Option<Vec<StoredBatch>>, Error> {
        let from = Offset::new(seal.base_offset);
        let end = Offset::new(seal.next_offset);
        let priority = self.priority(stream, seal);
        match live::read_range(&self.handle.view, &self.wal, stream.id, from, end, priority).await {
            Ok(batches) => Ok(Some(batches)),
            Err(live::Error::Moved) => Ok(None),
            Err(error) => Err(Error::Read(error)),
        }
    }

    /// Starts building and verifying a chunk on a background thread. The returned receiver yields
    /// the stream digest after the chunk long before the chunk itself is ready.
    fn build(
        &self,
        stream: &Stream,
        epoch: u64,
        seal: OpenSeal,
        digest_before: [u8; DIGEST_LEN],
        batches: Vec<StoredBatch>,
        permit: BuildPermit,
    ) -> Result<(ChunkBuild, oneshot::Receiver<[u8; DIGEST_LEN]>), Error> {
        let stream_key = self.chunks.stream_key(stream).map_err(Error::Key)?;
        let names = self.handle.current_chunks().names;
        let entropy = Arc::clone(&self.entropy);
        let stream_id = stream.id;
        let (sender, digest_after) = oneshot::channel();
        let chunk = self
            .chunks
            .threads
            .spawn_background(self.priority(stream, seal), move || {
                let identity = ChunkIdentity {
                    names: &names,
                    epoch,
                    stream_id,
                    intent: seal.intent,
                    generation: 0,
                    stream_key: &stream_key,
                    digest_before,
                };
                let digest_after = identity.digest_after(&batches).map_err(Error::Encrypt)?;
                // The receiver is gone after a failure.
                let _gone = sender.send(digest_after.get());
                let encrypted = encrypt_and_verify(&identity, batches, digest_after, &*entropy)?;
                // The object's buffer has room for the records without compression.
                let object_bytes = encrypted
                    .chunk_ref()
                    .total_len
                    .max(encrypted.chunk_ref().plain_bytes);
                let memory = permit.finish(object_bytes + CHUNK_OVERHEAD_BYTES);
                Ok((encrypted, memory))
            });
        Ok((
            ChunkBuild {
                stream_id,
                seal,
                chunk,
            },
            digest_after,
        ))
    }

    /// Stores a chunk, and reads its head back. The caller checks the ownership before the commit.
    async fn put(&self, encrypted: &EncryptedChunk) -> Result<(), Error> {
        let store = &self.chunks.store;
        store
            .put(
                encrypted.key(),
                encrypted.bytes().clone(),
                Condition::Absent,
            )
            .await
            .map_err(Error::Store)?;
        let head = store
            .get(encrypted.key(), 0..encrypted.head_len())
            .await
            .map_err(Error::Store)?;
        encrypted
            .verify_read_back(&head.bytes, head.total_len)
            .map_err(Error::Damaged)
    }

    /// Returns the last applied log index, which is the intent of a replacement.
    pub(crate) fn applied_index(&self) -> u64 {
        self.handle
            .view
            .read(|state, _| state.applied().map_or(0, |at| at.index))
    }

    /// Stores a chunk that is to replace others.
    pub(crate) async fn put_replacement(&self, encrypted: &EncryptedChunk) -> Result<(), Error> {
        self.period
            .ownership
            .claim()
            .await
            .map_err(Error::Ownership)?;
        within_timeout(encrypted.chunk_ref().total_len, self.put(encrypted)).await?
    }

    /// Works like [`ChunkStore::replacement`], at the current feature level.
    pub(crate) async fn replacement(
        &self,
        stream: &Stream,
        content: (Vec<stored::ChunkRef>, bool),
        intent: u64,
    ) -> Result<stored::ChunksReplaced, Error> {
        let store = self.handle.current_chunks();
        let command = store.replacement(stream, content, intent, &*self.entropy);
        Ok(command.await?)
    }

    /// Confirms the ownership, and commits a change of the index.
    pub(crate) async fn commit_replacement(
        &self,
        command: stored::ChunksReplaced,
    ) -> Result<(), Error> {
        let is_page = command.page.is_some();
        self.period
            .ownership
            .check_before_commit()
            .await
            .map_err(Error::Ownership)?;
        self.command(Command::ChunksReplaced(command)).await?;
        self.metrics.pages_stored.inc_by(is_page.into());
        Ok(())
    }

    async fn commit(&self, commit: stored::ChunkCommitted) -> Result<(), Error> {
        let stream = commit.stream_id;
        let stored::ChunkRef {
            base_offset: base,
            next_offset: next,
            plain_bytes,
            total_len,
            ..
        } = commit.chunk.clone().unwrap_or_default();
        match self.command(Command::ChunkCommitted(commit)).await {
            Ok(()) => {
                self.metrics.shipped(plain_bytes, total_len);
                tracing::debug!(stream, base, next, total_len, "shipped a chunk");
                Ok(())
            }
            // Another leader committed its chunk first, or the stream was deleted. The object is
            // now an orphan.
            Err(Error::Refused(ControlRefusal::IntentClosed | ControlRefusal::NotFound)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn command(&self, command: Command) -> Result<(), Error> {
        let (_, applied) = self
            .handle
            .appender
            .command_retrying_when_full(command)
            .await
            .map_err(Error::Log)?;
        applied.command_result().map_err(Error::Refused)
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::Records;
    use pyramid_protocol::pb::v1::Record;
    use pyramid_runtime::SeededEntropy;
    use pyramid_storage::{ClusterId, ObjectNames, StreamKey};

    use super::*;

    fn batches(value: &'static str) -> Vec<StoredBatch> {
        let records = Records::encode(&[Record {
            value: value.into(),
            ..Record::default()
        }]);
        vec![pyramid_protocol::Batch::new(Offset::START, 1, &records.unwrap()).into()]
    }

    #[test]
    fn chunk_that_changed_while_it_was_built_is_refused() {
        let entropy = SeededEntropy::new(1);
        let identity = ChunkIdentity {
            names: &ObjectNames::new("", ClusterId::new([1; ClusterId::LEN])).unwrap(),
            epoch: 0,
            stream_id: StreamId::new(1).unwrap(),
            intent: 1,
            generation: 0,
            stream_key: &StreamKey::random(&entropy),
            digest_before: chunk::DIGEST_START,
        };
        let digest = identity.digest_after(&batches("right")).unwrap();
        let build = |value| {
            encrypt_and_verify(&identity, batches(value), digest.clone(), &entropy).map(drop)
        };
        build("right").unwrap();
        let changed = build("wrong");
        assert!(matches!(changed, Err(Error::Damaged(_))), "{changed:?}");
    }
}
