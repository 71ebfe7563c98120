//! The cleaner maintains the objects of existing streams.
//!
//! Each round visits the next streams. It applies retention, replaces key objects, and deletes the
//! garbage that no snapshot and no reader needs any more. It also takes a step of the [`sweep`],
//! which finds orphaned and lost objects.
//!
//! For the orphan age after a recovery, nothing is trimmed or deleted.
//!
//! A failure of one stream or object does not block the others. It is logged, and retried in the
//! next round or sweep.

mod delete;
mod orphan_age;
mod sweep;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{self as stored, GarbageRange};
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::text::error_chain;
use pyramid_state::{ControlRefusal, State, Stream, StreamScan};
use pyramid_storage::object_store;
use tokio::time::sleep;

pub(crate) use self::delete::ObjectDeleter;
use self::sweep::Sweep;
use crate::log::appender::AppenderFailure;
use crate::objects::context::error::Error;
use crate::objects::context::handle::{ShipperHandle, has_elapsed};
use crate::objects::keys::key_objects;
use crate::objects::store::index::StreamObject;
use crate::objects::store::retry::LogLimiter;

/// The pause between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The number of streams that are trimmed and cleaned concurrently.
const CONCURRENT_STREAMS: usize = 16;

/// The maximum pause after a failed round.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The maximum number of failures or lost chunks that one round logs.
const LOGGED_FAILURES_MAX: usize = 10;

/// Cleans during one term. Never returns.
pub(crate) async fn run(handle: ShipperHandle, deleter: Arc<ObjectDeleter>) {
    ObjectCleaner::new(handle, deleter).run().await;
}

/// The background task that applies retention, replaces key objects and sweeps the object store.
struct ObjectCleaner {
    handle: ShipperHandle,
    deleter: Arc<ObjectDeleter>,
    scan: StreamScan,
    /// The streams that had more garbage than one listing covers. The next round visits them again.
    unfinished: BTreeSet<StreamId>,
    sweep: Sweep,
    /// The failures of the current round, each with its stream if it has one.
    failures: Vec<(Option<StreamId>, Error)>,
}

/// The result of cleaning one stream.
struct CleanupOutcome {
    stream_id: StreamId,
    failures: Vec<Error>,
    is_unfinished: bool,
}

impl ObjectCleaner {
    fn new(handle: ShipperHandle, deleter: Arc<ObjectDeleter>) -> Self {
        let sweep = Sweep::new(&handle);
        let scan = StreamScan::default();
        Self {
            handle,
            deleter,
            scan,
            unfinished: BTreeSet::new(),
            sweep,
            failures: Vec::new(),
        }
    }

    async fn run(mut self) {
        let mut wait = ROUND_INTERVAL;
        let mut log_limiter = LogLimiter::new();
        loop {
            sleep(wait).await;
            let Some(running_ms) = self.handle.appender.running_ms() else {
                continue;
            };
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
        let name = |state: &State| {
            state
                .stream(stream_id)
                .map(|stream| stream.name.to_string())
        };
        self.handle
            .view
            .read(|state, _| name(state))
            .unwrap_or_else(|| stream_id.to_string())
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
        self.repair_suspects().await?;
        let streams = self.next_streams();
        let is_on_hold = self.handle.is_on_hold();
        let barrier = self.deleter.period.snapshots.barrier();
        if !is_on_hold {
            self.clean_all(&streams, running_ms, barrier).await?;
        }
        // Replacing key objects uses log space and frees none.
        if !self.handle.usage(&self.handle.parts.wal).refuses_appends() {
            let due = streams
                .iter()
                .filter(|stream| stream.has_outdated_key_object());
            let due = due.filter(|stream| !is_on_hold || stream.key_object_r.is_none());
            for stream_id in due.map(|stream| stream.id).collect::<Vec<_>>() {
                let replaced = self.replace_key_object(stream_id).await;
                self.continue_after(Some(stream_id), replaced)?;
            }
        }
        drop(streams);
        self.sweep_if_due().await
    }

    fn next_streams(&mut self) -> Vec<Arc<Stream>> {
        let mut unfinished = std::mem::take(&mut self.unfinished);
        self.handle.view.read(|state, _| {
            let mut streams = state.next_streams(&mut self.scan);
            for stream in &streams {
                unfinished.remove(&stream.id);
            }
            streams.extend(
                unfinished
                    .into_iter()
                    .filter_map(|id| state.stream(id).cloned()),
            );
            streams
        })
    }

    /// Cleans streams concurrently. After a failure that affects all of them, no further one starts.
    async fn clean_all(
        &mut self,
        streams: &[Arc<Stream>],
        running_ms: u64,
        barrier: Option<u64>,
    ) -> Result<(), Error> {
        let is_stopped = AtomicBool::new(false);
        let visits = streams
            .iter()
            .map(|it| self.clean(it, running_ms, barrier, &is_stopped));
        let visits: Vec<_> = visits.collect();
        let visits: Vec<CleanupOutcome> = stream::iter(visits)
            .buffer_unordered(CONCURRENT_STREAMS)
            .collect()
            .await;
        let mut result = Ok(());
        for CleanupOutcome {
            stream_id,
            failures,
            is_unfinished,
        } in visits
        {
            self.unfinished.extend(is_unfinished.then_some(stream_id));
            for error in failures {
                result = result.and(self.continue_after(Some(stream_id), Err(error)));
            }
        }
        result
    }

    /// Applies retention to a stream, and deletes the start of each garbage range that is due.
    async fn clean(
        &self,
        stream: &Stream,
        running_ms: u64,
        barrier: Option<u64>,
        is_stopped: &AtomicBool,
    ) -> CleanupOutcome {
        let mut visit = CleanupOutcome {
            stream_id: stream.id,
            failures: Vec::new(),
            is_unfinished: false,
        };
        if is_stopped.load(Ordering::Relaxed) {
            return visit;
        }
        let trimmed = self.trim(stream, running_ms).await;
        // The log reserves its remaining space for shipping and deleting chunks.
        if !matches!(trimmed, Err(Error::Log(AppenderFailure::LogFull))) {
            visit.failures.extend(trimmed.err());
        }
        let wait = self.handle.defaults.delete_wait;
        for range in &stream.garbage {
            self.deleter.period.snapshots.require(range.index);
            let has_left_window = Some(range.index) <= barrier;
            if has_left_window && has_elapsed(range.marked_ms, running_ms, wait) {
                let deleted = self.delete_garbage(stream.id, range).await;
                visit.is_unfinished |= deleted.is_ok() && self.has_garbage(stream.id, range.index);
                visit.failures.extend(deleted.err());
            }
        }
        is_stopped.fetch_or(
            visit.failures.iter().any(Error::affects_all),
            Ordering::Relaxed,
        );
        visit
    }

    /// Returns whether a stream still has garbage from the log entry at `index`.
    fn has_garbage(&self, stream_id: StreamId, index: u64) -> bool {
        self.handle.view.read(|state, _| {
            let stream = state.stream(stream_id);
            stream.is_some_and(|stream| stream.garbage.iter().any(|range| range.index == index))
        })
    }

    /// Trims the expired pages and chunks, and then the start of the first page. State decides
    /// again on apply, with the settings of that moment.
    async fn trim(&self, stream: &Stream, running_ms: u64) -> Result<(), Error> {
        let id = stream.id;
        let stream_id = stream.id.get();
        if stream.retained_from(running_ms) > stream.first {
            self.commit(Command::Retain(stored::Retain { stream_id }))
                .await?;
        } else if stream.page_to_trim(running_ms).is_none() {
            return Ok(());
        }
        let Some(stream) = self.handle.view.read(|state, _| state.stream(id).cloned()) else {
            return Ok(());
        };
        // Failing on a lost page in every round would slow down the work for all streams.
        let page = stream.page_to_trim(running_ms);
        let Some(page) = page.filter(|it| !self.sweep.is_checked(id, it.next_offset)) else {
            return Ok(());
        };
        let chunks = self.deleter.chunks.read_page(&stream, page).await?;
        let first = stream.retained_in_page(&chunks, running_ms).get();
        let (trimmed, rest) = chunks.split_at(chunks.partition_point(|it| it.next_offset <= first));
        // If nothing remains, the next round trims the whole page.
        let Some((newest, page)) = trimmed.last().zip(page.with_chunks(rest)) else {
            return Ok(());
        };
        let page = Some(page);
        let sealed_running_ms = newest.sealed_running_ms;
        self.commit(Command::PageTrimmed(stored::PageTrimmed {
            stream_id,
            page,
            sealed_running_ms,
        }))
        .await
    }

    /// Deletes the unreferenced objects that one listing finds at the start of a range.
    async fn delete_garbage(&self, stream_id: StreamId, range: &GarbageRange) -> Result<(), Error> {
        let GarbageRange {
            base_offset,
            next_offset: end,
            trimmed,
            index,
            ..
        } = *range;
        let chunks = &self.deleter.chunks;
        let start = chunks
            .names
            .before_offset(stream_id, Offset::new(base_offset));
        // Another store would list nothing, and the objects would be forgotten.
        self.deleter.check_bucket().await?;
        let listing = chunks.list_after(stream_id, &start).await?;
        let objects = listing.objects.into_iter();
        let objects: Vec<_> = objects
            .filter_map(|it| Some((StreamObject::parse(&chunks.names, &it.key)?, it.key)))
            .collect();
        let reached = objects
            .last()
            .filter(|_| listing.more)
            .map(|(last, _)| last.offset.get());
        let next_offset = reached.map_or(end, |reached| reached.max(base_offset + 1).min(end));
        // A newer object may belong to a merge that is about to be committed.
        let garbage = objects
            .into_iter()
            .filter(|(it, _)| it.offset.get() < end && (trimmed || it.intent <= index));
        // Nothing that happens later can need a trimmed object.
        let due_upto = if trimmed { u64::MAX } else { index };
        let deleted = self
            .deleter
            .delete_objects(garbage.map(|(_, key)| key).collect(), due_upto)
            .await
            .map(drop);
        if !matches!(
            deleted,
            Ok(()) | Err(Error::Store(object_store::Error::Refused { .. }))
        ) {
            return deleted;
        }
        // An object that the store refuses to delete becomes an orphan. Otherwise it would keep all
        // later garbage of the stream.
        let stream_id = stream_id.get();
        let command = stored::GarbageDeleted {
            stream_id,
            trimmed,
            index,
            next_offset,
        };
        self.commit(Command::GarbageDeleted(command)).await?;
        deleted
    }

    /// Commits a command for a stream that may have been deleted or changed concurrently.
    async fn commit(&self, command: Command) -> Result<(), Error> {
        match self.deleter.commit(command).await {
            Ok(())
            | Err(Error::Refused(
                ControlRefusal::NotFound
                | ControlRefusal::KeyGenerationMismatch
                | ControlRefusal::IndexChanged,
            )) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Takes the next step for a stream whose key was rotated: stores a key object with all
    /// generations, or deletes the older ones once the recovery window has passed.
    async fn replace_key_object(&self, stream_id: StreamId) -> Result<(), Error> {
        let (found, replaced_index) = self.handle.view.read(|state, _| {
            (
                state.stream(stream_id).cloned(),
                state.recovery_window().key_object_replaced_index,
            )
        });
        let Some(stream) = found else { return Ok(()) };
        let Some(r) = stream.key_object_r else {
            self.deleter.check_bucket().await?;
            return self
                .commit(key_objects::store(&self.handle.parts, &stream).await?)
                .await;
        };
        if !self
            .deleter
            .period
            .snapshots
            .all_at_or_after(replaced_index)
        {
            return Ok(());
        }
        // The deleter spares a listed key object that a later rotation or leader has stored.
        let names = &self.deleter.chunks.names;
        let mut older = self
            .deleter
            .list_all(&names.key_objects_prefix(stream_id))
            .await?;
        older.retain(|key| *key != names.key_object(stream_id, r));
        // An older key object may be the last readable one. If the newest had to be restored, the
        // store may lose it again, so keep the older ones until a later round.
        if self.deleter.ensure_key_object(&stream).await? {
            return Ok(());
        }
        self.deleter.delete_objects(older, 0).await?;
        let stream_id = stream_id.get();
        let key_generation = stream.key_generation();
        self.commit(Command::KeyObjectDeleted(stored::KeyObjectDeleted {
            stream_id,
            key_generation,
        }))
        .await
    }
}
