//! The cleaner maintains the objects of existing streams.
//!
//! Each round applies retention, rewraps keys, and deletes the chunks that were marked long enough
//! ago. Periodically a round also sweeps the store for orphans: objects from failed uploads that no
//! log entry refers to. An object is deleted only after it has been unreferenced for the whole
//! orphan age, as observed by one continuously running leader. The sweep also finds objects that
//! the store has lost. It restores key objects and reports chunks.
//!
//! A failure of one stream or object does not block the others. It is logged, and retried in the
//! next round or sweep.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::text::error_chain;
use pyramid_protocol::{Offset, StreamId};
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::{ObjectKey, ObjectNames, object_store};
use tokio::time::{Instant, sleep};

use super::ShipperHandle;
use super::delete::{self, Deleter, Error};
use super::lost_chunks::Unlisted;
use super::trouble::TELL_AGAIN_AFTER;
use crate::log::appender::Failure;
use crate::log::wal::Wal;
use crate::state::{ControlRefused, State, Stream};

/// The pause between two rounds.
const EVERY: Duration = Duration::from_secs(1);

/// The delay before the first sweep. A Writer in a crash loop should not list a large bucket on
/// every start, but a short-lived one should still repair and report lost objects.
const FIRST_SWEEP_AFTER: Duration = Duration::from_secs(60);

/// The maximum pause after a failed round.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The maximum number of failures or lost chunks that one round logs.
const LOGGED_MAX: usize = 10;

/// The number of marked chunks per stream that one round deletes and then reports to the log.
const DELETED_AT_ONCE: usize = 100;

/// The maximum number of suspected orphans tracked. Others are found once these are deleted.
const SUSPECTS_MAX: usize = 100_000;

pub(super) struct Cleaner {
    pub(super) handle: ShipperHandle,
    wal: Wal,
    pub(super) deleter: Arc<Deleter>,
    orphan_age: Duration,
    /// Unreferenced objects, and when each was first seen.
    suspects: BTreeMap<ObjectKey, Instant>,
    next_sweep: Instant,
    /// The failures of the current round, each with its stream if it has one.
    failures: Vec<(Option<StreamId>, Error)>,
    pub(super) logged_lost: Option<Instant>,
}

impl Cleaner {
    pub(super) fn new(
        handle: ShipperHandle,
        wal: Wal,
        deleter: Arc<Deleter>,
        orphan_age: Duration,
    ) -> Self {
        let next_sweep = Instant::now() + FIRST_SWEEP_AFTER.min(handle.sweep_every());
        Self {
            handle,
            wal,
            deleter,
            orphan_age,
            suspects: BTreeMap::new(),
            next_sweep,
            failures: Vec::new(),
            logged_lost: None,
        }
    }

    pub(super) async fn run(mut self) {
        let (mut wait, mut told) = (EVERY, None::<Instant>);
        loop {
            sleep(wait).await;
            let Some(running_ms) = self.handle.appender.running_ms() else {
                // The new leader rescans.
                self.suspects.clear();
                self.deleter.metrics.chunks_lost.set(0);
                continue;
            };
            if let Err(error) = self.round(running_ms).await {
                self.failures.push((None, error));
            }
            let failures = std::mem::take(&mut self.failures);
            let Some(asked) = failures.iter().map(|(_, error)| error.wait()).max() else {
                wait = EVERY;
                continue;
            };
            wait = (wait * 2).min(BACKOFF_MAX).max(asked);
            if told.is_none_or(|at| at.elapsed() >= TELL_AGAIN_AFTER) {
                told = Some(Instant::now());
                self.log(&failures);
            }
        }
    }

    fn log(&self, failures: &[(Option<StreamId>, Error)]) {
        for (stream_id, error) in failures.iter().take(LOGGED_MAX) {
            tracing::warn!(
                stream = stream_id.map(|id| self.stream_name(id)),
                error = error_chain(error),
                failures = failures.len(),
                "object store cleanup failed; retrying (logged once a minute)"
            );
        }
    }

    /// Returns the name of a stream, or its id if it was deleted.
    pub(super) fn stream_name(&self, stream_id: StreamId) -> String {
        let name = |state: &State| state.stream(stream_id).map(|stream| stream.name.to_string());
        self.handle.view.read(|state, _| name(state)).unwrap_or_else(|| stream_id.to_string())
    }

    /// Records the error of one stream or object so that the round can continue with the next.
    /// Returns the error instead if it would affect all of them.
    pub(super) fn continue_after(
        &mut self,
        stream_id: Option<StreamId>,
        done: Result<(), Error>,
    ) -> Result<(), Error> {
        match done {
            Err(error) if !error.concerns_all() => {
                self.failures.push((stream_id, error));
                Ok(())
            }
            done => done,
        }
    }

    async fn round(&mut self, running_ms: u64) -> Result<(), Error> {
        self.trim(running_ms).await?;
        self.delete_marked(running_ms).await?;
        // Rewrapping uses log space and frees none.
        if !self.handle.usage(&self.wal).refuses_appends() {
            self.rewrap_keys().await?;
        }
        let now = Instant::now();
        if now >= self.next_sweep {
            self.delete_orphans(now).await?;
            self.next_sweep = now + self.handle.sweep_every();
        }
        Ok(())
    }

    /// Proposes `Retain` for streams with expired chunks. State decides what to trim on apply.
    async fn trim(&mut self, running_ms: u64) -> Result<(), Error> {
        let due: Vec<StreamId> = self.handle.view.read(|state, _| {
            let due = state.streams().filter(|one| one.kept_from(running_ms) > one.first);
            due.map(|stream| stream.id).collect()
        });
        for stream_id in due {
            let retain = Command::Retain(stored::Retain { stream_id: stream_id.get() });
            let trimmed = self.tell(retain).await;
            if matches!(trimmed, Err(Error::Log(Failure::LogFull))) {
                // The log reserves its remaining space for shipping and deleting chunks.
                break;
            }
            self.continue_after(Some(stream_id), trimmed)?;
        }
        Ok(())
    }

    async fn delete_marked(&mut self, running_ms: u64) -> Result<(), Error> {
        let due: Vec<_> = self.handle.view.read(|state, _| {
            let due = state
                .streams()
                .filter_map(|stream| Some((stream.id, self.due(stream, running_ms)?)));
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
        let names = &self.deleter.chunks().names;
        let keys = marked.iter().take_while(|one| one.base_offset <= last).map(|one| {
            let stored::MarkedChunk { base_offset, intent, r, .. } = *one;
            names.chunk(&ChunkName { stream_id, base_offset: Offset::new(base_offset), intent, r })
        });
        let deleted = self.deleter.delete_objects(keys.collect()).await;
        if !matches!(deleted, Ok(()) | Err(Error::Store(object_store::Error::Refused { .. }))) {
            return deleted;
        }
        // An object that the store refuses to delete becomes an orphan. Otherwise it would keep all
        // later marked chunks of the stream in State.
        let (stream_id, base_offset) = (stream_id.get(), last);
        self.tell(Command::ChunksDeleted(stored::ChunksDeleted { stream_id, base_offset })).await?;
        deleted
    }

    /// Returns the base offset of the last marked chunk that may be deleted now.
    fn due(&self, stream: &Stream, running_ms: u64) -> Option<u64> {
        let (wait, snapshots) = (self.handle.defaults.delete_wait, &self.handle.snapshots);
        let due = stream.marked.iter().take(DELETED_AT_ONCE).take_while(|one| {
            delete::is_over(one.marked_ms, running_ms, wait) && snapshots.are_after(one.index)
        });
        due.last().map(|one| one.base_offset)
    }

    pub(super) async fn tell(&self, command: Command) -> Result<(), Error> {
        match self.deleter.tell_log(command).await {
            // The stream was deleted concurrently, with all its objects.
            Ok(()) | Err(Error::Refused(ControlRefused::NotFound)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn delete_orphans(&mut self, now: Instant) -> Result<(), Error> {
        let names = self.deleter.chunks().names.clone();
        let mut suspects = BTreeMap::new();
        // Streams whose key object is in the listing.
        let mut with_key = HashSet::new();
        let mut unlisted = self.handle.view.read(|state, _| Unlisted::new(state));
        for prefix in [names.all_chunks_prefix(), names.all_key_objects_prefix()] {
            let mut after = None;
            loop {
                let page = self.deleter.list(&prefix, after.as_ref()).await?;
                after = page.objects.last().map(|object| object.key.clone());
                // State is read after the listing, so its verdict holds for every listed object.
                self.handle.view.read(|state, _| {
                    let keys = page.objects.into_iter().map(|object| object.key);
                    for key in keys {
                        with_key.extend(stream_with_key(state, &names, &key));
                        if let Some(chunk) = names.parse_chunk(&key) {
                            unlisted.listed(state, &chunk);
                        }
                        if is_orphan(state, &names, &key) && suspects.len() < SUSPECTS_MAX {
                            let since = self.suspects.get(&key).copied().unwrap_or(now);
                            suspects.insert(key, since);
                        }
                    }
                });
                if !page.more || after.is_none() {
                    break;
                }
            }
        }
        self.suspects = suspects;
        let is_old = |since: &Instant| now.duration_since(*since) >= self.orphan_age;
        let old = self.suspects.iter().filter(|(_, since)| is_old(since));
        let mut old: Vec<ObjectKey> = old.map(|(key, _)| key.clone()).collect();
        let mut unsure: BTreeSet<StreamId> = self.handle.view.read(|state, _| {
            let stored = state.streams().filter(|stream| stream.key_object_r.is_some());
            stored.map(|stream| stream.id).filter(|id| !with_key.contains(id)).collect()
        });
        // An orphan may be the last readable key object of its stream.
        unsure.extend(old.iter().filter_map(|key| names.parse_key_object(key)));
        let without_key = self.ensure_key_objects(unsure).await?;
        old.retain(|key| names.parse_key_object(key).is_none_or(|id| !without_key.contains(&id)));
        if !old.is_empty() {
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
        // The first key object that was committed is final.
        |stream| stream.key_object_r.is_some_and(|r| names.key_object(stream_id, r) != *key),
    )
}
