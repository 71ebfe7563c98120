//! Deletes the objects of deleted streams. The cleaner deletes trimmed and merged chunks.
//!
//! Deleting a stream removes its chunks from State, so no new reader gets their locations. The
//! deleter then waits at least twice the URL lifetime, so that earlier readers and uploads have
//! finished. Finally it deletes the objects. It commits that fact once the files of all members have
//! lost the records too, because a member starts its scrub only while State lists the stream.
//!
//! It deletes everything under the stream's prefixes, not only what State knew, because an
//! abandoned upload may have left an unreferenced object. Stream ids are never reused, so nothing
//! else is stored there.
//!
//! Deletion also waits until no snapshot predates it, because a recovery from such a snapshot would
//! need the objects. That takes at least the recovery window. By then, the archive objects with its
//! records are gone.
//!
//! Every DELETE of a chunk, page or key object goes through [`ObjectDeleter::deletable`], which keeps
//! a deposed leader from deleting what its successor has stored, and spares [`abandoned`] records.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{self as stored, ChunkRef};
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Backoff, Entropy};
use pyramid_state::{DeletingStream, State, Stream};
use pyramid_storage::{ObjectKey, object_store};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::metrics::Metrics;
use crate::objects::cleanup::abandoned::{self, ObjectClass};
use crate::objects::cleanup::gaps;
use crate::objects::context::error::{Error, within_timeout};
use crate::objects::context::handle::ShipperHandle;
use crate::objects::context::period::LeaderPeriod;
use crate::objects::keys::key_objects;
use crate::objects::store::ChunkStore;
use crate::objects::store::index::{self, StreamObject, chunk_at};
use crate::objects::store::retry::{ListPaginator, LogLimiter, retry_delay};

/// The backoff between attempts to delete a stream's objects.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));

/// How often a deletion checks whether the members have scrubbed their logs.
const SCRUB_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of streams deleted concurrently, and of concurrent requests for each.
const CONCURRENT_STREAMS: usize = 4;
const CONCURRENT_REQUESTS: usize = 8;

/// The delays before a failed DELETE is retried. A long series should stop when the store is
/// unavailable, not because a single request failed.
const DELETE_RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];

/// How often one attempt lists and deletes a stream's objects. Objects that still exist after that
/// are left to a later attempt.
const PASSES_MAX: usize = 3;

/// Deletes and restores objects, after verifying that this Writer owns the bucket and that
/// this replica leads it.
pub(crate) struct ObjectDeleter {
    pub(super) chunks: ChunkStore,
    pub(super) period: Arc<LeaderPeriod>,
    entropy: Arc<dyn Entropy>,
    pub(super) metrics: Arc<Metrics>,
    handle: ShipperHandle,
    slots: Semaphore,
    log_limiter: Mutex<LogLimiter>,
}

impl ObjectDeleter {
    pub(crate) fn new(
        handle: &ShipperHandle,
        period: &Arc<LeaderPeriod>,
        metrics: &Arc<Metrics>,
    ) -> Self {
        Self {
            chunks: handle.parts.chunks.clone(),
            period: Arc::clone(period),
            entropy: Arc::clone(&handle.parts.entropy),
            metrics: Arc::clone(metrics),
            handle: handle.clone(),
            slots: Semaphore::new(CONCURRENT_STREAMS),
            log_limiter: Mutex::new(LogLimiter::new()),
        }
    }

    /// Deletes all objects of a deleted stream. If a member still stores its records, this waits for
    /// the member, and the next call ends the deletion.
    pub(crate) async fn delete(&self, stream_id: StreamId) {
        let mut backoff = BACKOFF;
        while let Err(error) = self.attempt(stream_id).await {
            let wait = retry_delay(&mut backoff, &*self.entropy, error.retry_after());
            if self.log_limiter.lock().admit(()) {
                tracing::warn!(
                    stream = %stream_id,
                    error = error_chain(&error),
                    "deleting a stream's objects failed; retrying (logged once a minute)"
                );
            }
            sleep(wait).await;
        }
        while self.waits_for_a_member(stream_id) {
            sleep(SCRUB_POLL_INTERVAL).await;
        }
    }

    /// Returns whether a deletion waits for a member whose files may hold its records. One that keeps
    /// an old KEK in use does not, because that KEK may have leaked.
    fn waits_for_a_member(&self, stream_id: StreamId) -> bool {
        let index = self.handle.view.read(|state, _| {
            let deleting = state.deleting(stream_id)?;
            (deleting.had_records() && !state.keeps_older_kek(deleting)).then_some(deleting.index)
        });
        let consensus = &self.handle.parts.consensus;
        index.is_some_and(|it| !consensus.members_storing(it).is_empty())
    }

    async fn attempt(&self, stream_id: StreamId) -> Result<(), Error> {
        // The semaphore is never closed.
        let Ok(_slot) = self.slots.acquire().await else {
            return Ok(());
        };
        let deleting = self
            .handle
            .view
            .read(|state, _| state.deleting(stream_id).copied());
        let Some(deleting) = deleting else {
            return Ok(());
        };
        self.check_bucket().await?;
        let names = &self.chunks.names;
        let prefixes = [
            names.chunks_prefix(stream_id),
            names.key_objects_prefix(stream_id),
        ];
        let mut passes = 0;
        loop {
            let mut deletions = DeletionSummary::default();
            for prefix in &prefixes {
                self.delete_below(prefix, stream_id, &deleting, &mut deletions)
                    .await?;
            }
            if let Some(refused) = deletions.refused {
                return Err(refused);
            }
            // An empty listing confirms that all objects are gone.
            if deletions.done == 0 {
                break;
            }
            if passes == PASSES_MAX {
                return Err(Error::Reappeared(PASSES_MAX));
            }
            passes += 1;
        }
        if self.waits_for_a_member(stream_id) {
            return Ok(());
        }
        self.commit(Command::StreamObjectsDeleted(
            stored::StreamObjectsDeleted {
                stream_id: stream_id.get(),
            },
        ))
        .await?;
        self.period.remaining.remove(stream_id);
        tracing::info!(stream = %stream_id, "deleted all objects of a deleted stream");
        Ok(())
    }

    /// Ensures that the stream's current key object exists and is readable. Returns whether it had
    /// to be restored. In that case the stream's other key objects must be kept, because whatever
    /// deleted this one may do so again.
    pub(super) async fn ensure_key_object(&self, stream: &Stream) -> Result<bool, Error> {
        let Some(r) = stream.key_object_r else {
            return Ok(false);
        };
        self.check_bucket().await?;
        let verified = within_timeout(0, key_objects::verify(&self.chunks, stream.id, r)).await??;
        let Some(condition) = verified else {
            return Ok(false);
        };
        // A later leader may have deleted the object on purpose.
        self.period
            .ownership
            .read_barrier()
            .await
            .map_err(Error::Ownership)?;
        let current = self
            .handle
            .view
            .read(|state, _| state.stream(stream.id)?.key_object_r);
        if current == Some(r) {
            let epoch = self.handle.view.read(|state, _| state.epoch());
            key_objects::put(&self.chunks, &*self.entropy, epoch, stream, r, condition).await?;
            self.metrics.key_objects_restored.inc();
            tracing::warn!(
                stream = %stream.id,
                "restored the key object of a stream, which the object store had lost or damaged; \
                 check what else deletes or modifies objects there"
            );
        }
        Ok(true)
    }

    pub(super) async fn commit(&self, command: Command) -> Result<(), Error> {
        let (_, applied) = self
            .handle
            .appender
            .command_within_term(command)
            .await
            .map_err(Error::Log)?;
        applied.command_result().map_err(Error::Refused)
    }

    /// Returns the keys on the next page of a listing, or `None` after the last page.
    pub(super) async fn next_keys(
        pages: &mut ListPaginator<'_>,
    ) -> Result<Option<Vec<ObjectKey>>, Error> {
        let page = within_timeout(0, pages.next())
            .await?
            .map_err(Error::Store)?;
        Ok(page.map(|page| page.into_iter().map(|object| object.key).collect()))
    }

    /// Returns the keys of all objects under a prefix.
    pub(super) async fn list_all(&self, prefix: &str) -> Result<Vec<ObjectKey>, Error> {
        let mut keys = Vec::new();
        let mut pages = ListPaginator::new(&*self.chunks.store, prefix);
        while let Some(page) = Self::next_keys(&mut pages).await? {
            keys.extend(page);
        }
        Ok(keys)
    }

    /// Deletes objects of this cluster, which need not exist. If the store refuses to delete one,
    /// the others are still deleted and the error is returned at the end. What has become garbage
    /// after the log index `due_upto` is spared, and so is a stream that was deleted since the
    /// listing. Returns the number of deleted objects.
    pub(crate) async fn delete_objects(
        &self,
        keys: Vec<ObjectKey>,
        due_upto: u64,
    ) -> Result<usize, Error> {
        let calls = self
            .deletable(keys, due_upto)
            .await?
            .into_iter()
            .map(|key| self.delete_object(key));
        let mut deletions = DeletionSummary::default();
        deletions
            .add(stream::iter(calls).buffer_unordered(CONCURRENT_REQUESTS))
            .await?;
        deletions.refused.map_or(Ok(deletions.done), Err)
    }

    /// Confirms ownership and leadership after a listing, and returns the listed objects that State
    /// does not need as of then.
    async fn deletable(
        &self,
        listed: Vec<ObjectKey>,
        due_upto: u64,
    ) -> Result<Vec<ObjectKey>, Error> {
        if listed.is_empty() {
            return Ok(listed);
        }
        let checked = self.period.ownership.check_before_deleting();
        within_timeout(0, checked)
            .await?
            .map_err(Error::Ownership)?;
        // Work on a copy, because the listing may be long and `View::read` blocks apply.
        let state = self.handle.view.read(|state, _| state.clone());
        let mut usage = ObjectUsage {
            chunks: &self.chunks,
            state,
            due_upto,
            page: None,
            stored: None,
        };
        let mut deletable = Vec::new();
        for key in listed {
            if !usage.is_needed(&key).await? {
                deletable.push(key);
            }
        }
        let classified = self.classify(&usage.state, deletable).await?.into_iter();
        Ok(classified
            .filter_map(|(key, class)| {
                matches!(class, ObjectClass::Deletable | ObjectClass::Discarded).then_some(key)
            })
            .collect())
    }

    /// See [`abandoned::classify`].
    pub(crate) async fn classify(
        &self,
        state: &State,
        keys: Vec<ObjectKey>,
    ) -> Result<Vec<(ObjectKey, ObjectClass)>, Error> {
        let chunks = abandoned::retrying(&self.chunks);
        let classified = Box::pin(abandoned::classify(&chunks, state, keys))
            .await
            .map_err(Error::Store)?;
        for (_, class) in &classified {
            if let ObjectClass::Abandoned(epoch) = class {
                self.period.abandoned_epochs.lock().insert(*epoch);
            }
        }
        Ok(classified)
    }

    async fn delete_object(&self, key: ObjectKey) -> Result<(), Error> {
        let mut waits = DELETE_RETRY_DELAYS.into_iter();
        loop {
            // Another Writer may take over during a long series of deletions.
            within_timeout(0, self.period.ownership.check_if_expired())
                .await?
                .map_err(Error::Ownership)?;
            let deleted = within_timeout(0, self.chunks.store.delete(&key)).await?;
            let is_repeated = matches!(
                deleted,
                Err(object_store::Error::Unavailable { wait: None, .. })
            );
            let Some(wait) = waits.next().filter(|_| is_repeated) else {
                return deleted.map_err(Error::Store);
            };
            sleep(wait).await;
        }
    }

    /// Verifies ownership of the bucket. This prevents deleting another Writer's objects, and
    /// mistaking the wrong store for one that has lost the chunks.
    pub(crate) async fn check_bucket(&self) -> Result<(), Error> {
        within_timeout(0, self.period.ownership.check())
            .await?
            .map_err(Error::Ownership)
    }

    /// Deletes all objects under a prefix. Stops at a page from which nothing can be deleted.
    async fn delete_below(
        &self,
        prefix: &str,
        stream_id: StreamId,
        deleting: &DeletingStream,
        deletions: &mut DeletionSummary,
    ) -> Result<(), Error> {
        let mut pages = ListPaginator::new(&*self.chunks.store, prefix);
        while let Some(keys) = Self::next_keys(&mut pages).await? {
            let keys = self.deletable(keys, deleting.index).await?;
            let done_before = deletions.done;
            let calls = keys.into_iter().map(|key| async move {
                self.delete_object(key).await?;
                self.period.remaining.decrement(stream_id, deleting);
                Ok(())
            });
            deletions
                .add(stream::iter(calls).buffer_unordered(CONCURRENT_REQUESTS))
                .await?;
            if deletions.done == done_before {
                break;
            }
        }
        Ok(())
    }
}

/// Decides which objects a State needs. Asking in key order saves requests.
struct ObjectUsage<'a> {
    chunks: &'a ChunkStore,
    state: State,
    due_upto: u64,
    /// The page that was read last, with its chunks unless it is lost.
    page: Option<(ObjectKey, Option<Vec<ChunkRef>>)>,
    /// The chunk that was checked last, and whether it is intact.
    stored: Option<(ObjectKey, bool)>,
}

impl ObjectUsage<'_> {
    /// Returns whether a stream is deleted, and the caller is not its erasure. State has lost the
    /// stream's index, so it cannot tell garbage from what a recovery within the window needs.
    fn awaits_erasure(&self, stream_id: StreamId) -> bool {
        self.state
            .deleting(stream_id)
            .is_some_and(|it| it.index != self.due_upto)
    }

    /// Returns whether an object is part of a stream, may still be committed, may be needed by a
    /// snapshot, or may be the last copy of its records.
    async fn is_needed(&mut self, key: &ObjectKey) -> Result<bool, index::Error> {
        let names = &self.chunks.names;
        let Some(StreamObject {
            stream_id,
            offset,
            intent,
            is_page,
        }) = StreamObject::parse(names, key)
        else {
            let Some(id) = names.parse_key_object(key) else {
                return Ok(false);
            };
            let Some(stream) = self.state.stream(id) else {
                return Ok(self.awaits_erasure(id));
            };
            return Ok(stream
                .key_object_r
                .is_none_or(|r| names.key_object(id, r) == *key));
        };
        let Some(stream) = self.state.stream(stream_id) else {
            return Ok(self.awaits_erasure(stream_id));
        };
        if stream.open_seal(intent).is_some() || stream.garbage_index(offset) > Some(self.due_upto)
        {
            return Ok(true);
        }
        let mut current = stream.chunks.at(offset);
        if let Some(page) = stream.pages.at(offset) {
            let page_key = names.page_of(stream_id, page);
            if is_page {
                return Ok(page_key == *key);
            }
            if self.page.as_ref().is_none_or(|(read, _)| *read != page_key) {
                let chunks = match self.chunks.read_page(stream, page).await {
                    Err(index::Error::LostPage { .. }) => None,
                    chunks => Some(chunks?),
                };
                self.page = Some((page_key, chunks));
            }
            let Some((_, Some(chunks))) = &self.page else {
                return Ok(true);
            };
            current = chunk_at(chunks, offset);
        }
        let Some(current) = current.filter(|_| !is_page) else {
            return Ok(false);
        };
        let current_key = names.chunk_of(stream_id, current);
        if current_key == *key {
            return Ok(true);
        }
        if self
            .stored
            .as_ref()
            .is_none_or(|(checked, _)| *checked != current_key)
        {
            let is_intact = gaps::is_intact(self.chunks, stream, current).await?;
            if !is_intact {
                self.chunks.pages.suspect(stream_id, offset);
            }
            self.stored = Some((current_key, is_intact));
        }
        Ok(matches!(self.stored, Some((_, false))))
    }
}

/// The result of a series of deletions.
#[derive(Debug, Default)]
struct DeletionSummary {
    /// How many objects were deleted.
    done: usize,
    /// The error of the first object that the store refuses to delete.
    refused: Option<Error>,
}

impl DeletionSummary {
    /// Awaits all deletions, even if the store refuses some. An error that would affect all of them
    /// is returned immediately and cancels the rest.
    async fn add(
        &mut self,
        deletions: impl futures::Stream<Item = Result<(), Error>>,
    ) -> Result<(), Error> {
        let mut deletions = pin!(deletions);
        while let Some(deleted) = deletions.next().await {
            match deleted {
                Ok(()) => self.done += 1,
                Err(error) if error.affects_all() => return Err(error),
                Err(error) => {
                    self.refused.get_or_insert(error);
                }
            }
        }
        Ok(())
    }
}
