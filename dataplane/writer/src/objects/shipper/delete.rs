//! Takes the objects of deleted streams out of the object store. For trimmed chunks see `cleaner`.
//!
//! The deletion of a stream marks them: State has none of its chunks any more, so nobody is told
//! where one lies. Then at least twice the life of a URL passes, so that whoever was told before has
//! read it, and every attempt to upload has ended. Then they are deleted, and the log is told.
//!
//! What is deleted is what lies below the stream's own prefixes, not what State knew of: an attempt to
//! upload that was given up may have left an object that no entry names. A stream id is never used
//! again, so nothing else is ever there.
//!
//! They also wait until no snapshot is from before the deletion: a recovery from it would miss them.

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

/// The first wait after a failure, and the longest.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// A call of the store that takes longer is given up, and made again later.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Streams whose objects are deleted at once, and calls for each of them.
const STREAMS_AT_ONCE: usize = 4;
const CALLS_AT_ONCE: usize = 8;

/// Waits before another DELETE of an object whose last one has failed. A long series ends when the store is
/// away, and not because one of its calls has failed.
const DELETE_AGAIN_AFTER: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];

/// How often all of a stream's objects are looked for. One that is there after it was deleted so many
/// times is a matter for a later attempt.
const LOOKS_MAX: usize = 3;

/// Whether no snapshot names objects of the stream.
pub(super) fn is_free(deleting: &Deleting, snapshots: &Standing) -> bool {
    !deleting.had_uploads || snapshots.are_after(deleting.index)
}

/// Whether everybody who was told where a stream's objects lie has had the time to read them.
pub(super) fn is_due(deleting: &Deleting, running_ms: u64, wait: Duration) -> bool {
    // Without an upload there was never a URL that somebody could still use, nor an object that comes
    // late.
    !deleting.had_uploads || is_over(deleting.deleted_ms, running_ms, wait)
}

/// Whether a wait is over. Both times are running time, so that no jump of the wall clock ends it.
pub(super) fn is_over(began_ms: u64, running_ms: u64, wait: Duration) -> bool {
    let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    running_ms.saturating_sub(began_ms) >= wait_ms
}

/// How many objects may be left of streams that are being deleted: what the operator is told.
#[derive(Clone, Default)]
pub(super) struct Left(Arc<Mutex<BTreeMap<StreamId, u64>>>);

impl Left {
    /// At least 1: only the log says that all are gone, or that there was never one.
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

    /// Deletes all objects of a deleted stream. Returns early when this replica stops leading.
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
                "objects of a deleted stream are not deleted yet; tried again, and told once a minute"
            );
        }
    }

    async fn attempt(&self, stream_id: StreamId) -> Result<(), Error> {
        // Closed never: the semaphore lives as long as the deleter.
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
            // All were seen to be gone: of those that were deleted, none is listed any more.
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
        tracing::info!(stream = %stream_id, "all objects of a deleted stream are deleted");
        Ok(())
    }

    pub(super) fn chunks(&self) -> &Chunks {
        &self.chunks
    }

    /// Stores the key of a stream under a name that was never used. Returns the `r` of that name.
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

    /// Ensures that the key object that State names for a stream is in the object store and opens. Returns
    /// whether it had to be stored again. Other key objects of the stream may be deleted only if not: what
    /// deletes objects there may delete this one again.
    pub(super) async fn ensure_key_object(&self, stream: &Stream) -> Result<bool, Error> {
        let Some(r) = stream.key_object_r else { return Ok(false) };
        self.check_bucket().await?;
        let ensured = key_objects::ensure(&self.chunks, &*self.entropy, stream, r);
        let is_restored = within_timeout(ensured).await??;
        if is_restored {
            self.metrics.key_objects_restored.inc();
            tracing::warn!(
                stream = %stream.id,
                "the object store had lost or damaged the key object of a stream; the Writer has stored \
                 it again: check what else deletes or changes objects there"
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

    /// The keys of all objects below a prefix.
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

    /// Deletes objects that belong to this cluster; none of them need be there. One that the store refuses
    /// to delete does not keep the others: its error is returned after all of them.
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
            // Another Writer may take the objects over during a long series of deletions.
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

    /// Neither the objects of another Writer may be deleted, nor may a store that is not the one with
    /// the stream's chunks be taken for one that has lost them.
    pub(super) async fn check_bucket(&self) -> Result<(), Error> {
        within_timeout(self.bucket.check()).await?.map_err(Error::Bucket)
    }

    /// Deletes all that a listing shows, up to a page of which the store refuses to delete anything.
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

/// What became of a series of deletions.
#[derive(Debug, Default)]
struct Deletions {
    /// How many objects were deleted.
    done: usize,
    /// The error of the first object that the store refuses to delete.
    refused: Option<Error>,
}

impl Deletions {
    /// Waits for all of these, also after the store has refused one. Returns an error that the next one
    /// would meet as well, and drops the others then.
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
    fn objects_wait_for_readers_if_there_can_be_any() {
        let wait = Duration::from_secs(6);
        let of =
            |had_uploads| Deleting { index: 5, deleted_ms: 1_000, object_count: 0, had_uploads };
        assert!(!is_due(&of(true), 6_999, wait));
        assert!(is_due(&of(true), 7_000, wait));
        assert!(is_due(&of(false), 1_000, wait));
    }

    #[test]
    fn at_least_one_object_is_left_until_the_log_says_otherwise() {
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
        assert_eq!(left.of(id, &deleting), 1, "of an upload that was given up");
        assert_eq!(left.of(id, &Deleting { had_uploads: false, ..deleting }), 0);
    }
}
