//! Deletes the objects of deleted streams. The cleaner deletes trimmed chunks.
//!
//! Deleting a stream removes its chunks from State, so no new reader gets their locations. The
//! deleter then waits at least twice the URL lifetime, so that earlier readers and uploads have
//! finished. Finally it deletes the objects and commits that fact to the log.
//!
//! It deletes everything under the stream's prefixes, not only what State knew, because an
//! abandoned upload may have left an unreferenced object. Stream ids are never reused, so nothing
//! else is stored there.
//!
//! Deletion also waits until no snapshot predates it, because a recovery from such a snapshot would
//! need the objects.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::text::error_chain;
use pyramid_protocol::{Entropy, StreamId};
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::object_store::{self, Listing};
use pyramid_storage::{Damaged, Keks, ObjectKey, StreamKey};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::bucket::{self, Bucket};
use super::trouble::TELL_AGAIN_AFTER;
use super::{ShipperHandle, key_objects};
use crate::log::appender::{AppenderHandle, Failure};
use crate::metrics::Metrics;
use crate::objects::chunks::Chunks;
use crate::objects::snapshot::Standing;
use crate::state::view::View;
use crate::state::{ControlOutcome, ControlRefused, Deleting, Stream};

/// The backoff between attempts to delete a stream's objects.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// A call of the store that takes longer is given up, and made again later.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The number of streams deleted concurrently, and of concurrent requests for each.
const STREAMS_AT_ONCE: usize = 4;
const CALLS_AT_ONCE: usize = 8;

/// The delays before a failed DELETE is retried. A long series should stop when the store is
/// unavailable, not because a single request failed.
const DELETE_AGAIN_AFTER: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];

/// How often one attempt lists and deletes a stream's objects. Objects that still exist after that
/// are left to a later attempt.
const LOOKS_MAX: usize = 3;

/// Returns whether no snapshot refers to objects of the stream.
pub(super) fn is_free(deleting: &Deleting, snapshots: &Standing) -> bool {
    !deleting.had_uploads || snapshots.are_after(deleting.index)
}

/// Returns whether all readers that got a chunk location have had time to fetch it.
pub(super) fn is_due(deleting: &Deleting, running_ms: u64, wait: Duration) -> bool {
    // Without an upload there is no valid URL and no object that could still arrive.
    !deleting.had_uploads || is_over(deleting.deleted_ms, running_ms, wait)
}

/// Returns whether `wait` has elapsed. Both times are running time, so a wall clock jump cannot
/// shorten the wait.
pub(super) fn is_over(began_ms: u64, running_ms: u64, wait: Duration) -> bool {
    let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    running_ms.saturating_sub(began_ms) >= wait_ms
}

/// The number of objects that may remain for each deleted stream, as reported to the operator.
#[derive(Clone, Default)]
pub(super) struct Left(Arc<Mutex<BTreeMap<StreamId, u64>>>);

impl Left {
    /// Returns at least 1 if the stream had uploads: only the log can confirm that all are gone.
    pub(super) fn of(&self, stream_id: StreamId, deleting: &Deleting) -> u64 {
        if !deleting.had_uploads {
            return 0;
        }
        self.counts().get(&stream_id).copied().unwrap_or(deleting.object_count).max(1)
    }

    fn one_less(&self, stream_id: StreamId, deleting: &Deleting) {
        let left = self.of(stream_id, deleting).saturating_sub(1);
        self.counts().insert(stream_id, left);
    }

    fn forget(&self, stream_id: StreamId) {
        self.counts().remove(&stream_id);
    }

    fn counts(&self) -> MutexGuard<'_, BTreeMap<StreamId, u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why an attempt failed. All are tried again, after a wait.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("change an object")]
    Store(#[source] object_store::Error),
    #[error("claim the objects of this cluster")]
    Bucket(#[source] bucket::Error),
    #[error("the object store did not answer for {CALL_TIMEOUT:?}")]
    Timeout,
    #[error("objects are there again after they were deleted {LOOKS_MAX} times")]
    ThereAgain,
    #[error("open the key of a stream")]
    Key(#[source] UnwrapError),
    #[error("read a key object back")]
    Damaged(#[source] Damaged),
    #[error("tell the log")]
    Log(#[source] Failure),
    #[error("the log refused what was deleted: {0:?}")]
    Refused(ControlRefused),
}

impl Error {
    /// Whether the next object would fail as well: the object store is away, or this replica does not lead.
    pub(super) fn concerns_all(&self) -> bool {
        matches!(
            self,
            Self::Store(object_store::Error::Unavailable { .. })
                | Self::Timeout
                | Self::Bucket(_)
                | Self::Log(Failure::NotLeader)
        )
    }

    /// How long the object store asks to be left alone.
    pub(super) fn wait(&self) -> Duration {
        match self {
            Self::Store(error) => error.wait().unwrap_or_default(),
            Self::Bucket(error) => error.wait().unwrap_or_default(),
            Self::Timeout
            | Self::ThereAgain
            | Self::Key(_)
            | Self::Damaged(_)
            | Self::Log(_)
            | Self::Refused(_) => Duration::ZERO,
        }
    }
}

impl From<key_objects::Error> for Error {
    fn from(error: key_objects::Error) -> Self {
        match error {
            key_objects::Error::Key(error) => Self::Key(error),
            key_objects::Error::Store(error) => Self::Store(error),
            key_objects::Error::Damaged(error) => Self::Damaged(error),
        }
    }
}

pub(super) struct Deleter {
    view: Arc<View>,
    appender: AppenderHandle,
    chunks: Chunks,
    bucket: Arc<Bucket>,
    entropy: Arc<dyn Entropy>,
    pub(super) metrics: Arc<Metrics>,
    left: Left,
    slots: Semaphore,
    /// When a failure was logged last.
    logged: Mutex<Option<Instant>>,
}

impl Deleter {
    pub(super) fn new(
        handle: &ShipperHandle,
        chunks: Chunks,
        bucket: Arc<Bucket>,
        entropy: Arc<dyn Entropy>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            view: Arc::clone(&handle.view),
            appender: handle.appender.clone(),
            chunks,
            bucket,
            entropy,
            metrics,
            left: handle.left.clone(),
            slots: Semaphore::new(STREAMS_AT_ONCE),
            logged: Mutex::default(),
        }
    }

    /// Deletes all objects of a deleted stream. Returns early if this replica loses leadership.
    pub(super) async fn delete(&self, stream_id: StreamId) {
        let mut backoff = BACKOFF_MIN;
        while self.leads() {
            match self.attempt(stream_id).await {
                Ok(()) => return,
                Err(error) => {
                    let per_mille = u32::try_from(self.entropy.u64() % 501).unwrap_or(500);
                    // Jitter shortens a wait, and never the one that the store asks for.
                    let wait = (backoff * (500 + per_mille) / 1000).max(error.wait());
                    self.tell(stream_id, &error);
                    sleep(wait).await;
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                }
            }
        }
        self.left.forget(stream_id);
    }

    fn leads(&self) -> bool {
        self.appender.log_time_ms().is_some()
    }

    /// With the object store away, every deleted stream fails again and again.
    fn tell(&self, stream_id: StreamId, error: &Error) {
        let now = Instant::now();
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        let is_news = logged.is_none_or(|at| now.duration_since(at) >= TELL_AGAIN_AFTER);
        if is_news {
            *logged = Some(now);
            tracing::warn!(
                stream = %stream_id,
                error = error_chain(error),
                "deleting the objects of a deleted stream failed; retrying (logged once a minute)"
            );
        }
    }

    async fn attempt(&self, stream_id: StreamId) -> Result<(), Error> {
        // The semaphore is never closed.
        let Ok(_slot) = self.slots.acquire().await else { return Ok(()) };
        let deleting = self.view.read(|state, _| state.deleting(stream_id).copied());
        let Some(deleting) = deleting else { return Ok(()) };
        self.check_bucket().await?;
        let names = &self.chunks.names;
        let prefixes = [names.chunks_prefix(stream_id), names.key_objects_prefix(stream_id)];
        let mut looks = 0;
        loop {
            let mut deletions = Deletions::default();
            for prefix in &prefixes {
                self.delete_below(prefix, stream_id, &deleting, &mut deletions).await?;
            }
            if let Some(refused) = deletions.refused {
                return Err(refused);
            }
            // An empty listing confirms that all objects are gone.
            if deletions.done == 0 {
                break;
            }
            if looks == LOOKS_MAX {
                return Err(Error::ThereAgain);
            }
            looks += 1;
        }
        if !self.leads() {
            return Ok(());
        }
        self.tell_log(Command::StreamObjectsDeleted(stored::StreamObjectsDeleted {
            stream_id: stream_id.get(),
        }))
        .await?;
        self.left.forget(stream_id);
        tracing::info!(stream = %stream_id, "deleted all objects of a deleted stream");
        Ok(())
    }

    pub(super) fn chunks(&self) -> &Chunks {
        &self.chunks
    }

    /// Stores a stream key in a new key object. Returns the random part `r` of its name.
    pub(super) async fn put_key_object(
        &self,
        stream: &Stream,
        key: StreamKey,
        keks: &Keks,
    ) -> Result<u64, Error> {
        self.check_bucket().await?;
        let stored = key_objects::store(&self.chunks, &*self.entropy, stream, key, keks);
        Ok(within_timeout(stored).await??)
    }

    /// Ensures that the stream's current key object exists and is readable. Returns whether it had
    /// to be restored. In that case the stream's other key objects must be kept, because whatever
    /// deleted this one may do so again.
    pub(super) async fn ensure_key_object(&self, stream: &Stream) -> Result<bool, Error> {
        let Some(r) = stream.key_object_r else { return Ok(false) };
        self.check_bucket().await?;
        let ensured = key_objects::ensure(&self.chunks, &*self.entropy, stream, r);
        let is_restored = within_timeout(ensured).await??;
        if is_restored {
            self.metrics.key_objects_restored.inc();
            tracing::warn!(
                stream = %stream.id,
                "restored the key object of a stream, which the object store had lost or damaged; \
                 check what else deletes or modifies objects there"
            );
        }
        Ok(is_restored)
    }

    pub(super) async fn tell_log(&self, command: Command) -> Result<(), Error> {
        let (_, applied) = self.appender.command(command).await.map_err(Error::Log)?;
        match &applied.control {
            Some(ControlOutcome::Refused(refused)) => Err(Error::Refused(refused.clone())),
            Some(_) | None => Ok(()),
        }
    }

    pub(super) async fn list(
        &self,
        prefix: &str,
        after: Option<&ObjectKey>,
    ) -> Result<Listing, Error> {
        within_timeout(self.chunks.store.list(prefix, after)).await?.map_err(Error::Store)
    }

    /// Returns the keys of all objects under a prefix.
    pub(super) async fn list_all(&self, prefix: &str) -> Result<Vec<ObjectKey>, Error> {
        let mut keys = Vec::new();
        loop {
            let page = self.list(prefix, keys.last()).await?;
            let is_last = !page.more || page.objects.is_empty();
            keys.extend(page.objects.into_iter().map(|object| object.key));
            if is_last {
                return Ok(keys);
            }
        }
    }

    /// Deletes objects of this cluster, which need not exist. If the store refuses to delete one,
    /// the others are still deleted and the error is returned at the end.
    pub(super) async fn delete_objects(&self, keys: Vec<ObjectKey>) -> Result<(), Error> {
        if !keys.is_empty() {
            self.check_bucket().await?;
        }
        let calls = keys.into_iter().map(|key| self.delete_object(key));
        let mut deletions = Deletions::default();
        deletions.add(stream::iter(calls).buffer_unordered(CALLS_AT_ONCE)).await?;
        deletions.refused.map_or(Ok(()), Err)
    }

    async fn delete_object(&self, key: ObjectKey) -> Result<(), Error> {
        let mut waits = DELETE_AGAIN_AFTER.into_iter();
        loop {
            // Another Writer may take over during a long series of deletions.
            within_timeout(self.bucket.check_again()).await?.map_err(Error::Bucket)?;
            let deleted = within_timeout(self.chunks.store.delete(&key)).await?;
            let is_repeated =
                matches!(deleted, Err(object_store::Error::Unavailable { wait: None, .. }));
            let Some(wait) = waits.next().filter(|_| is_repeated) else {
                return deleted.map_err(Error::Store);
            };
            sleep(wait).await;
        }
    }

    /// Verifies ownership of the bucket. This prevents deleting another Writer's objects, and
    /// mistaking the wrong store for one that has lost the chunks.
    pub(super) async fn check_bucket(&self) -> Result<(), Error> {
        within_timeout(self.bucket.check()).await?.map_err(Error::Bucket)
    }

    /// Deletes all objects under a prefix. Stops at a page from which nothing can be deleted.
    async fn delete_below(
        &self,
        prefix: &str,
        stream_id: StreamId,
        deleting: &Deleting,
        deletions: &mut Deletions,
    ) -> Result<(), Error> {
        let mut after = None;
        loop {
            let page = self.list(prefix, after.as_ref()).await?;
            let keys: Vec<ObjectKey> = page.objects.into_iter().map(|object| object.key).collect();
            after = keys.last().cloned();
            if !keys.is_empty() {
                self.check_bucket().await?;
            }
            let done_before = deletions.done;
            let calls = keys.into_iter().map(|key| self.delete_one(key, stream_id, *deleting));
            deletions.add(stream::iter(calls).buffer_unordered(CALLS_AT_ONCE)).await?;
            if !page.more || deletions.done == done_before || !self.leads() {
                return Ok(());
            }
        }
    }

    async fn delete_one(
        &self,
        key: ObjectKey,
        stream_id: StreamId,
        deleting: Deleting,
    ) -> Result<(), Error> {
        self.delete_object(key).await?;
        self.left.one_less(stream_id, &deleting);
        Ok(())
    }
}

/// The result of a series of deletions.
#[derive(Debug, Default)]
struct Deletions {
    /// How many objects were deleted.
    done: usize,
    /// The error of the first object that the store refuses to delete.
    refused: Option<Error>,
}

impl Deletions {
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
                Err(error) if error.concerns_all() => return Err(error),
                Err(error) => {
                    self.refused.get_or_insert(error);
                }
            }
        }
        Ok(())
    }
}

async fn within_timeout<T>(call: impl Future<Output = T>) -> Result<T, Error> {
    timeout(CALL_TIMEOUT, call).await.map_err(|_| Error::Timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_waits_for_readers_only_after_uploads() {
        let wait = Duration::from_secs(6);
        let of =
            |had_uploads| Deleting { index: 5, deleted_ms: 1_000, object_count: 0, had_uploads };
        assert!(!is_due(&of(true), 6_999, wait));
        assert!(is_due(&of(true), 7_000, wait));
        assert!(is_due(&of(false), 1_000, wait));
    }

    #[test]
    fn remaining_count_stays_positive_until_log_confirms() {
        let (left, id) = (Left::default(), StreamId::new(7).unwrap());
        let (object_count, had_uploads) = (2, true);
        let deleting = Deleting { index: 5, deleted_ms: 1_000, object_count, had_uploads };
        assert_eq!(left.of(id, &deleting), 2);
        left.one_less(id, &deleting);
        assert_eq!(left.of(id, &deleting), 1);
        left.one_less(id, &deleting);
        assert_eq!(left.of(id, &deleting), 1);
        left.forget(id);
        assert_eq!(left.of(id, &deleting), 2);
        let deleting = Deleting { object_count: 0, ..deleting };
        assert_eq!(left.of(id, &deleting), 1, "an abandoned upload may have left an object");
        assert_eq!(left.of(id, &Deleting { had_uploads: false, ..deleting }), 0);
    }
}
