//! Keeps the objects of living streams in order.
//!
//! Each round trims what streams keep no longer, wraps keys again (`rewrap`), deletes the chunks that were
//! marked long enough ago, and now and then looks for orphans: objects that attempts to upload have left
//! and that no entry names. An object is an orphan only once it has looked like one for the whole of an
//! age, of a Writer that ran all the time. The same look finds what the object store has lost: key objects
//! are stored again, chunks are reported (`lost_chunks`).
//!
//! One stream or object that fails does not keep the others: it is logged, and tried again in the next
//! round or sweep.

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

/// Between two rounds.
const EVERY: Duration = Duration::from_secs(1);

/// When the first sweep is due. A Writer that restarts again and again does not list a large bucket each
/// time, and one that seldom runs for long still repairs and reports what the object store has lost.
const FIRST_SWEEP_AFTER: Duration = Duration::from_secs(60);

/// The longest wait after a round that failed.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Failures of one round that are logged.
const LOGGED_MAX: usize = 10;

/// Marked chunks of a stream that are deleted in one round, before the log has that they are gone.
const DELETED_AT_ONCE: usize = 100;

/// Orphans that are remembered. Others are found once these are gone.
const SUSPECTS_MAX: usize = 100_000;

pub(super) struct Cleaner {
    pub(super) handle: ShipperHandle,
    wal: Wal,
    pub(super) deleter: Arc<Deleter>,
    orphan_age: Duration,
    /// What looks like an orphan, and since when.
    suspects: BTreeMap<ObjectKey, Instant>,
    next_sweep: Instant,
    /// What this round could not do, and for which stream if it was for one.
    failures: Vec<(Option<StreamId>, Error)>,
    /// When lost chunks were logged last.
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
                // Whoever leads now looks for himself.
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
                "cleaning up the object store failed, retrying; logged once a minute"
            );
        }
    }

    /// The name of a stream, or its id if it was deleted.
    pub(super) fn stream_name(&self, stream_id: StreamId) -> String {
        let name = |state: &State| state.stream(stream_id).map(|stream| stream.name.to_string());
        self.handle.view.read(|state, _| name(state)).unwrap_or_else(|| stream_id.to_string())
    }

    /// Keeps the error of one stream or object for the log, so that the round continues with the next one.
    /// Returns an error that the next one would meet as well.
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
        // This takes room in the log, and gives none back.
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

    /// What a stream keeps is decided when the entry is applied.
    async fn trim(&mut self, running_ms: u64) -> Result<(), Error> {
        let due: Vec<StreamId> = self.handle.view.read(|state, _| {
            let due = state.streams().filter(|one| one.kept_from(running_ms) > one.first);
            due.map(|stream| stream.id).collect()
        });
        for stream_id in due {
            let retain = Command::Retain(stored::Retain { stream_id: stream_id.get() });
            let trimmed = self.tell(retain).await;
            if matches!(trimmed, Err(Error::Log(Failure::LogFull))) {
                // The log keeps its last part for what ships and deletes chunks.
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

    /// Deletes the marked chunks of a stream, up to the one that begins at `last`.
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
        // An object that the store refuses to delete is an orphan from now on. Else State would keep all
        // later ones of the stream as well.
        let (stream_id, base_offset) = (stream_id.get(), last);
        self.tell(Command::ChunksDeleted(stored::ChunksDeleted { stream_id, base_offset })).await?;
        deleted
    }

    /// Where the last marked chunk begins that may be deleted now.
    fn due(&self, stream: &Stream, running_ms: u64) -> Option<u64> {
        let (wait, snapshots) = (self.handle.defaults.delete_wait, &self.handle.snapshots);
        let due = stream.marked.iter().take(DELETED_AT_ONCE).take_while(|one| {
            delete::is_over(one.marked_ms, running_ms, wait) && snapshots.are_after(one.index)
        });
        due.last().map(|one| one.base_offset)
    }

    pub(super) async fn tell(&self, command: Command) -> Result<(), Error> {
        match self.deleter.tell_log(command).await {
            // Deleted meanwhile, with all that it had.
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
                // What State says after the listing holds for all that is in it.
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
        // An orphan may be the last key object that opens.
        unsure.extend(old.iter().filter_map(|key| names.parse_key_object(key)));
        let without_key = self.ensure_key_objects(unsure).await?;
        old.retain(|key| names.parse_key_object(key).is_none_or(|id| !without_key.contains(&id)));
        if !old.is_empty() {
            let count = old.len();
            let deleted = self.deleter.delete_objects(old).await;
            if deleted.is_ok() {
                tracing::info!(count, "deleted objects that attempts to upload had left");
            }
            self.continue_after(None, deleted)?;
        }
        self.report_lost_chunks(&unlisted).await
    }

    /// Returns the streams of which no key object may be deleted now: the one that State names was missing,
    /// or could not be checked.
    async fn ensure_key_objects(
        &mut self,
        streams: BTreeSet<StreamId>,
    ) -> Result<BTreeSet<StreamId>, Error> {
        let mut without_key = BTreeSet::new();
        for stream_id in streams {
            // Looked up only now: the key object of a stream that was just deleted must not come back.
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

/// The stream whose key object, as State names it, this is.
fn stream_with_key(state: &State, names: &ObjectNames, key: &ObjectKey) -> Option<StreamId> {
    let stream = state.stream(names.parse_key_object(key)?)?;
    let r = stream.key_object_r?;
    (names.key_object(stream.id, r) == *key).then_some(stream.id)
}

/// Whether no entry will ever name the object, and no recovery needs it.
fn is_orphan(state: &State, names: &ObjectNames, key: &ObjectKey) -> bool {
    let is_gone = |id| state.is_id_used(id) && state.deleting(id).is_none();
    if let Some(chunk) = names.parse_chunk(key) {
        let ChunkName { stream_id, base_offset, intent, r } = chunk;
        // A newer one may be all that a recovery finds of its range.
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
        // The first one that the log was told of counts, and no other ever will.
        |stream| stream.key_object_r.is_some_and(|r| names.key_object(stream_id, r) != *key),
    )
}
