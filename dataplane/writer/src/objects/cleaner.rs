//! The cleaner maintains the objects of existing streams.
//!
//! Each round applies retention, replaces key objects, and deletes the chunks that were marked long enough
//! ago. Periodically a round also sweeps the store for orphans: objects from failed uploads that no
//! log entry refers to. An object is deleted only after it has been unreferenced for the whole
//! orphan age, as observed by one continuously running leader. The sweep also finds objects that
//! the store has lost. It restores key objects, and reports chunks or [fills their gaps](gaps).
//!
//! For the orphan age after a recovery, nothing is trimmed or deleted.
//!
//! A failure of one stream or object does not block the others. It is logged, and retried in the
//! next round or sweep.

mod delete;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::text::error_chain;
use pyramid_protocol::{Offset, StreamId};
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::{ObjectKey, ObjectNames, object_store};
use tokio::time::{Instant, sleep};

pub(super) use self::delete::ObjectDeleter;
use crate::log::appender::AppenderFailure;
use crate::objects::error::Error;
use crate::objects::retry::{ListPaginator, LogLimiter};
use crate::objects::shipper::handle::{ShipperHandle, has_elapsed};
use crate::objects::{gaps, key_objects};
use crate::state::{ControlRefusal, State, Stream};

/// The pause between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The delay before the first sweep. A Writer in a crash loop should not list a large bucket on
/// every start, but a short-lived one should still repair and report lost objects.
const FIRST_SWEEP_DELAY: Duration = Duration::from_secs(60);

/// The maximum pause after a failed round.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The maximum number of failures or lost chunks that one round logs.
const LOGGED_FAILURES_MAX: usize = 10;

/// The number of marked chunks per stream that one round deletes and then reports to the log.
const DELETES_PER_ROUND_MAX: usize = 100;

/// The maximum number of suspected orphans tracked. Others are found once these are deleted.
const ORPHAN_CANDIDATES_MAX: usize = 100_000;

/// The maximum number of streams whose key object one round stores or deletes.
const KEY_OBJECTS_PER_ROUND_MAX: usize = 1_000;

/// The background task that applies retention, replaces key objects and sweeps the object store.
pub(super) struct ObjectCleaner {
    handle: ShipperHandle,
    deleter: Arc<ObjectDeleter>,
    /// Unreferenced objects, and when each was first seen.
    orphan_candidates: BTreeMap<ObjectKey, Instant>,
    next_sweep: Instant,
    /// The failures of the current round, each with its stream if it has one.
    failures: Vec<(Option<StreamId>, Error)>,
    lost_log_limiter: LogLimiter,
}

impl ObjectCleaner {
    pub(super) fn new(handle: ShipperHandle, deleter: Arc<ObjectDeleter>) -> Self {
        let next_sweep = Instant::now() + FIRST_SWEEP_DELAY.min(handle.sweep_interval());
        Self {
            handle,
            deleter,
            orphan_candidates: BTreeMap::new(),
            next_sweep,
            failures: Vec::new(),
            lost_log_limiter: LogLimiter::new(),
        }
    }

    pub(super) async fn run(mut self) {
        let (mut wait, mut log_limiter) = (ROUND_INTERVAL, LogLimiter::new());
        loop {
            sleep(wait).await;
            let Some(running_ms) = self.handle.appender.running_ms() else { continue };
            if let Err(error) = self.run_round(running_ms).await {
                self.failures.push((None, error));
            }
            let failures = std::mem::take(&mut self.failures);
            let Some(requested) = failures.iter().map(|(_, error)| error.retry_after()).max()
            else {
                wait = ROUND_INTERVAL;
                continue;
            };
            wait = (wait * 2).min(BACKOFF_MAX).max(requested);
            if log_limiter.admit(()) {
                self.log(&failures);
            }
        }
    }

    fn log(&self, failures: &[(Option<StreamId>, Error)]) {
        for (stream_id, error) in failures.iter().take(LOGGED_FAILURES_MAX) {
            tracing::warn!(
                stream = stream_id.map(|id| self.stream_name(id)),
                error = error_chain(error),
                failures = failures.len(),
                "object store cleanup failed; retrying (logged once a minute)"
            );
        }
    }

    /// Returns the name of a stream, or its id if it was deleted.
    fn stream_name(&self, stream_id: StreamId) -> String {
        let name = |state: &State| state.stream(stream_id).map(|stream| stream.name.to_string());
        self.handle.view.read(|state, _| name(state)).unwrap_or_else(|| stream_id.to_string())
    }

    /// Records the error of one stream or object so that the round can continue with the next.
    /// Returns the error instead if it would affect all of them.
    fn continue_after(
        &mut self,
        stream_id: Option<StreamId>,
        done: Result<(), Error>,
    ) -> Result<(), Error> {
        match done {
            Err(error) if !error.affects_all() => {
                self.failures.push((stream_id, error));
                Ok(())
            }
            done => done,
        }
    }

    async fn run_round(&mut self, running_ms: u64) -> Result<(), Error> {
        if !self.handle.is_on_hold() {
            self.trim(running_ms).await?;
            self.delete_marked(running_ms).await?;
        }
        // Replacing key objects uses log space and frees none.
        if !self.handle.usage(&self.handle.parts.wal).refuses_appends() {
            self.replace_key_objects().await?;
        }
        let now = Instant::now();
        if now >= self.next_sweep {
            self.delete_orphans(now).await?;
            self.next_sweep = now + self.handle.sweep_interval();
        }
        Ok(())
    }

    /// Proposes `Retain` for streams with expired chunks. State decides what to trim on apply.
    async fn trim(&mut self, running_ms: u64) -> Result<(), Error> {
        let due: Vec<StreamId> = self.handle.view.read(|state, _| {
            let due = state.streams().filter(|item| item.retained_from(running_ms) > item.first);
            due.map(|stream| stream.id).collect()
        });
        for stream_id in due {
            let retain = Command::Retain(stored::Retain { stream_id: stream_id.get() });
            let trimmed = self.commit(retain).await;
            if matches!(trimmed, Err(Error::Log(AppenderFailure::LogFull))) {
                // The log reserves its remaining space for shipping and deleting chunks.
                break;
            }
            self.continue_after(Some(stream_id), trimmed)?;
        }
        Ok(())
    }

    async fn delete_marked(&mut self, running_ms: u64) -> Result<(), Error> {
        let due: Vec<_> = self.handle.view.read(|state, _| {
            let due = state.streams_with_pending_chunks().filter_map(|stream| {
                Some((stream.id, self.last_deletable_chunk(stream, running_ms)?))
            });
            due.collect()
        });
        for (stream_id, last) in due {
            let deleted = self.delete_marked_upto(stream_id, last).await;
            self.continue_after(Some(stream_id), deleted)?;
        }
        Ok(())
    }

    /// Deletes the marked chunks of a stream, up to and including the one with base offset `last`.
    async fn delete_marked_upto(&self, stream_id: StreamId, last: u64) -> Result<(), Error> {
        let marked = self
            .handle
            .view
            .read(|state, _| state.stream(stream_id).map(|stream| Arc::clone(&stream.marked)));
        let marked = marked.unwrap_or_default();
        let names = &self.deleter.chunks.names;
        let keys = marked.iter().take_while(|item| item.base_offset <= last).map(|item| {
            let stored::MarkedChunk { base_offset, intent, r, .. } = *item;
            names.chunk(&ChunkName { stream_id, base_offset: Offset::new(base_offset), intent, r })
        });
        let deleted = self.deleter.delete_objects(keys.collect()).await;
        if !matches!(deleted, Ok(()) | Err(Error::Store(object_store::Error::Refused { .. }))) {
            return deleted;
        }
        // An object that the store refuses to delete becomes an orphan. Otherwise it would keep all
        // later marked chunks of the stream in State.
        let (stream_id, base_offset) = (stream_id.get(), last);
        self.commit(Command::ChunksDeleted(stored::ChunksDeleted { stream_id, base_offset }))
            .await?;
        deleted
    }

    /// Returns the base offset of the last marked chunk that may be deleted now.
    fn last_deletable_chunk(&self, stream: &Stream, running_ms: u64) -> Option<u64> {
        let (wait, snapshots) = (self.handle.defaults.delete_wait, &self.deleter.period.snapshots);
        let due = stream.marked.iter().take(DELETES_PER_ROUND_MAX).take_while(|item| {
            has_elapsed(item.marked_ms, running_ms, wait) && snapshots.all_at_or_after(item.index)
        });
        due.last().map(|item| item.base_offset)
    }

    /// Commits a command for a stream that may have been deleted or rotated concurrently.
    async fn commit(&self, command: Command) -> Result<(), Error> {
        match self.deleter.commit(command).await {
            Ok(())
            | Err(Error::Refused(
                ControlRefusal::NotFound | ControlRefusal::KeyGenerationMismatch,
            )) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn delete_orphans(&mut self, now: Instant) -> Result<(), Error> {
        let names = self.deleter.chunks.names.clone();
        let mut orphan_candidates = BTreeMap::new();
        // This set collects the streams whose key object is in the listing.
        let mut with_key = HashSet::new();
        let mut unlisted = self.handle.view.read(|state, _| UnlistedChunks::new(state));
        for prefix in [names.all_chunks_prefix(), names.all_key_objects_prefix()] {
            let mut pages = ListPaginator::new(&*self.deleter.chunks.store, &prefix);
            while let Some(keys) = ObjectDeleter::next_keys(&mut pages).await? {
                // State is read after the listing, so it accounts for every listed object.
                self.handle.view.read(|state, _| {
                    for key in keys {
                        with_key.extend(stream_with_key(state, &names, &key));
                        if let Some(chunk) = names.parse_chunk(&key) {
                            unlisted.record_listed(state, &chunk);
                        }
                        if is_orphan(state, &names, &key)
                            && orphan_candidates.len() < ORPHAN_CANDIDATES_MAX
                        {
                            let since = self.orphan_candidates.get(&key).copied().unwrap_or(now);
                            orphan_candidates.insert(key, since);
                        }
                    }
                });
            }
        }
        self.orphan_candidates = orphan_candidates;
        let is_old =
            |since: &Instant| now.duration_since(*since) >= self.handle.defaults.orphan_age;
        let old = self.orphan_candidates.iter().filter(|(_, since)| is_old(since));
        let mut old: Vec<ObjectKey> = old.map(|(key, _)| key.clone()).collect();
        let mut unverified: BTreeSet<StreamId> = self.handle.view.read(|state, _| {
            let stored = state.streams().filter(|stream| stream.key_object_r.is_some());
            stored.map(|stream| stream.id).filter(|id| !with_key.contains(id)).collect()
        });
        // An orphan may be the last readable key object of its stream.
        unverified.extend(old.iter().filter_map(|key| names.parse_key_object(key)));
        let without_key = self.ensure_key_objects(unverified).await?;
        old.retain(|key| names.parse_key_object(key).is_none_or(|id| !without_key.contains(&id)));
        // An orphan may have the records of a lost chunk.
        let with_gaps: HashSet<StreamId> = unlisted.streams().collect();
        old.retain(|key| {
            names.parse_chunk(key).is_none_or(|it| !with_gaps.contains(&it.stream_id))
        });
        if !old.is_empty() && !self.handle.is_on_hold() {
            let count = old.len();
            let deleted = self.deleter.delete_objects(old).await;
            if deleted.is_ok() {
                tracing::info!(count, "deleted orphaned objects of failed uploads");
            }
            self.continue_after(None, deleted)?;
        }
        self.report_lost_chunks(&unlisted).await
    }

    /// Verifies the key objects of `streams`. Returns the streams whose current key object was
    /// missing or could not be checked; none of their key objects may be deleted now.
    async fn ensure_key_objects(
        &mut self,
        streams: BTreeSet<StreamId>,
    ) -> Result<BTreeSet<StreamId>, Error> {
        let mut without_key = BTreeSet::new();
        for stream_id in streams {
            // Look the stream up late, so the key object of a deleted stream is not restored.
            let stream = self.handle.view.read(|state, _| state.stream(stream_id).cloned());
            if let Some(stream) = stream {
                let restored = self.deleter.ensure_key_object(&stream).await;
                if !matches!(restored, Ok(false)) {
                    without_key.insert(stream_id);
                }
                self.continue_after(Some(stream_id), restored.map(drop))?;
            }
        }
        Ok(without_key)
    }
}

/// Returns the stream whose current key object is `key`.
fn stream_with_key(state: &State, names: &ObjectNames, key: &ObjectKey) -> Option<StreamId> {
    let stream = state.stream(names.parse_key_object(key)?)?;
    let r = stream.key_object_r?;
    (names.key_object(stream.id, r) == *key).then_some(stream.id)
}

/// Returns whether no entry will ever refer to the object and no recovery needs it.
fn is_orphan(state: &State, names: &ObjectNames, key: &ObjectKey) -> bool {
    let is_gone = |id| state.is_id_used(id) && state.deleting(id).is_none();
    if let Some(chunk) = names.parse_chunk(key) {
        let ChunkName { stream_id, base_offset, intent, r } = chunk;
        // A chunk that is newer than the snapshot may be the only copy that a recovery finds.
        let is_covered = state.snapshot().is_some_and(|newest| intent <= newest.index);
        return is_covered
            && state.stream(stream_id).map_or_else(
                || is_gone(stream_id),
                |stream| {
                    stream.open_seal(intent).is_none() && !stream.refers_to(base_offset, intent, r)
                },
            );
    }
    let Some(stream_id) = names.parse_key_object(key) else { return false };
    state.stream(stream_id).map_or_else(
        || is_gone(stream_id),
        // The first key object that was committed for a generation is final.
        |stream| stream.key_object_r.is_some_and(|r| names.key_object(stream_id, r) != *key),
    )
}

impl ObjectCleaner {
    /// Takes the next step for each stream whose key was rotated: stores a key object with all
    /// generations, or deletes the older ones.
    async fn replace_key_objects(&mut self) -> Result<(), Error> {
        let is_on_hold = self.handle.is_on_hold();
        let due: Vec<StreamId> = self.handle.view.read(|state, _| {
            let due = state.streams().filter(|stream| stream.has_outdated_key_object());
            let due = due.filter(|stream| !is_on_hold || stream.key_object_r.is_none());
            due.map(|stream| stream.id).take(KEY_OBJECTS_PER_ROUND_MAX).collect()
        });
        for stream_id in due {
            let replaced = self.replace_key_object(stream_id).await;
            self.continue_after(Some(stream_id), replaced)?;
        }
        Ok(())
    }

    async fn replace_key_object(&self, stream_id: StreamId) -> Result<(), Error> {
        let found = self.handle.view.read(|state, _| state.stream(stream_id).cloned());
        let Some(stream) = found else { return Ok(()) };
        let Some(r) = stream.key_object_r else {
            self.deleter.check_bucket().await?;
            return self.commit(key_objects::store(&self.handle.parts, &stream).await?).await;
        };
        // The deleter spares a listed key object that a later rotation or leader has stored.
        let names = &self.deleter.chunks.names;
        let mut older = self.deleter.list_all(&names.key_objects_prefix(stream_id)).await?;
        older.retain(|key| *key != names.key_object(stream_id, r));
        // An older key object may be the last readable one. If the newest had to be restored, the
        // store may lose it again, so keep the older ones until a later round.
        if self.deleter.ensure_key_object(&stream).await? {
            return Ok(());
        }
        self.deleter.delete_objects(older).await?;
        let (stream_id, key_generation) = (stream_id.get(), stream.key_generation());
        self.commit(Command::KeyObjectDeleted(stored::KeyObjectDeleted {
            stream_id,
            key_generation,
        }))
        .await
    }
}

/// Counts, per stream, the committed chunks that a sweep has not listed yet.
///
/// A sweep lists all chunks anyway, so counting them is a cheap test for lost chunks. Only streams
/// with a shortfall are listed again and compared chunk by chunk.
struct UnlistedChunks(HashMap<StreamId, CommittedChunks>);

/// The chunks of one stream that were committed before the sweep. A later chunk may belong on a
/// page that was listed before its upload.
struct CommittedChunks {
    upto: Offset,
    count: usize,
}

impl UnlistedChunks {
    fn new(state: &State) -> Self {
        let streams = state.streams().filter(|stream| !stream.chunks.is_empty());
        let committed = streams.map(|stream| {
            (stream.id, CommittedChunks { upto: stream.shipped, count: stream.chunks.len() })
        });
        Self(committed.collect())
    }

    /// Counts a chunk that was listed.
    fn record_listed(&mut self, state: &State, chunk: &ChunkName) {
        let ChunkName { stream_id, base_offset, intent, r } = *chunk;
        if let Some(committed) = self.0.get_mut(&stream_id)
            && base_offset < committed.upto
            && let Some(stream) = state.stream(stream_id)
            && stream.has_chunk(base_offset, intent, r)
        {
            committed.count = committed.count.saturating_sub(1);
        }
    }

    /// Returns the streams with unlisted chunks. These may just have been trimmed during the sweep.
    fn streams(&self) -> impl Iterator<Item = StreamId> {
        self.0.iter().filter(|(_, committed)| committed.count > 0).map(|(id, _)| *id)
    }
}

impl ObjectCleaner {
    /// Counts the committed chunks that the object store has lost, and logs them.
    async fn report_lost_chunks(&mut self, unlisted: &UnlistedChunks) -> Result<(), Error> {
        let streams: Vec<StreamId> = unlisted.streams().collect();
        if !streams.is_empty() {
            // Do not report losses if this is simply the wrong store.
            self.deleter.check_bucket().await?;
        }
        let mut lost = Vec::new();
        for stream_id in streams {
            let mut chunks = self.lost_chunks(stream_id).await?;
            if !chunks.is_empty() {
                let filled = self.fill_gaps(stream_id, &chunks).await;
                self.continue_after(Some(stream_id), filled)?;
                chunks = self.lost_chunks(stream_id).await?;
            }
            lost.extend(chunks.into_iter().map(|chunk| (stream_id, chunk)));
        }
        self.deleter.metrics.chunks_lost.set(i64::try_from(lost.len()).unwrap_or(i64::MAX));
        if lost.is_empty() || !self.lost_log_limiter.admit(()) {
            return Ok(());
        }
        for (stream_id, chunk) in lost.iter().take(LOGGED_FAILURES_MAX) {
            tracing::error!(
                stream = self.stream_name(*stream_id),
                first_offset = chunk.base_offset,
                next_offset = chunk.next_offset,
                object = %self.deleter.chunks.names.chunk_of(*stream_id, chunk),
                lost_chunks = lost.len(),
                "the object store has lost a chunk, and its records cannot be read: restore the \
                 object, and check what else deletes objects there"
            );
        }
        Ok(())
    }

    /// Commits the objects that have the records of `lost` chunks.
    async fn fill_gaps(&self, stream_id: StreamId, lost: &[ChunkRef]) -> Result<(), Error> {
        let found = self.handle.view.read(|state, _| state.stream(stream_id).cloned());
        let (Some(stream), chunks) = (found, &self.deleter.chunks) else { return Ok(()) };
        let listed = self.deleter.list_all(&chunks.names.chunks_prefix(stream_id)).await?;
        let listed: Vec<_> =
            listed.iter().filter_map(|key| chunks.names.parse_chunk(key)).collect();
        for lost in lost {
            let found = gaps::find_replacements(chunks, &stream, lost, &listed).await;
            for restored in found.map_err(Error::Store)? {
                let first_offset = restored.chunk.as_ref().map(|chunk| chunk.base_offset);
                self.commit(Command::ChunkRestored(restored)).await?;
                tracing::info!(stream = %stream.name, first_offset, "a restored chunk fills a gap");
            }
        }
        Ok(())
    }

    /// Returns the committed chunks of a stream that are missing from the object store.
    async fn lost_chunks(&self, stream_id: StreamId) -> Result<Vec<ChunkRef>, Error> {
        let find = || self.handle.view.read(|state, _| state.stream(stream_id).cloned());
        let Some(before) = find() else { return Ok(Vec::new()) };
        let names = &self.deleter.chunks.names;
        let listed = self.deleter.list_all(&names.chunks_prefix(stream_id)).await?;
        let listed: HashSet<ObjectKey> = listed.into_iter().collect();
        // Chunks that were trimmed during the listing may already be deleted.
        let Some(stream) = find() else { return Ok(Vec::new()) };
        let lost = before.chunks.iter().filter(|chunk| {
            let base_offset = Offset::new(chunk.base_offset);
            !listed.contains(&names.chunk_of(stream_id, chunk))
                && stream.has_chunk(base_offset, chunk.intent, chunk.r)
        });
        Ok(lost.cloned().collect())
    }
}
