//! Tests that a bucket has the properties on which Pyramid relies.
//!
//! Some servers accept a conditional write and ignore its condition. Everything then seems to work,
//! until two Writers overwrite each other's claim in the owner file. A probe finds such a server
//! with about twenty small requests, on objects below `PREFIX/probe-RANDOM/` that it deletes again.
//!
//! Each probe has its own directory, because the probes of several processes can overlap. Its runs
//! share that directory, so retries on a bucket that refuses deletions leave at most three objects.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Entropy, SystemEntropy};
use tokio::{
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::object_store::{
    BucketSettings, Condition, Error, ObjectKey, ObjectStore, OpenError, RetryingStore, StoreLayer,
    StoreOperation, StoreRequest, StoreSettings, Version,
};
use crate::{Fetcher, HttpSettings};

/// The start of the name of a probe's directory.
const DIRECTORY_PREFIX: &str = "probe-";

/// The names of a probe's objects in bytewise order. A server that lists directories before or
/// after files returns them in another one. As in Pyramid's own layout, no name extends the name of
/// a directory with "-" or ".", which SeaweedFS would sort differently.
const NAMES: [&str; 3] = ["0", "a/b", "a0"];

/// How often a request is attempted. The total backoff is 1.5 s.
const TRIES_MAX: u32 = 5;

/// The number of conditional writes that are sent at once.
const RACERS: usize = 4;

/// No object of a probe is longer than this, in bytes.
const CONTENT_LEN_MAX: u64 = 64;

const URL_LIFETIME: Duration = Duration::from_secs(300);

/// The delay between attempts to read a signed URL. The server's clock may be behind, and the URL
/// not valid yet.
const URL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long a missing property is remembered, so that retries of a put do not flood the store.
const REFUSAL_TTL: Duration = Duration::from_secs(30);

/// A property that Pyramid needs from an object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property {
    /// A write with a false condition is refused, also among concurrent writes.
    ConditionalWrites,
    /// A read returns the requested range of the last write.
    ConsistentReads,
    /// A listing includes every finished write, in bytewise order.
    ConsistentListings,
    /// A signed URL can be read without credentials.
    SignedUrls,
    /// An object can be deleted.
    Deletion,
}

impl Property {
    fn missing(self, detail: impl fmt::Display) -> ProbeError {
        ProbeError::Missing {
            property: self,
            detail: detail.to_string(),
        }
    }
}

impl fmt::Display for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ConditionalWrites => {
                "conditional writes, so two Writers could overwrite each other; use another \
                 server, or gs://BUCKET for Google Cloud Storage"
            }
            Self::ConsistentReads => {
                "consistent reads of byte ranges; use another server, or bypass its cache"
            }
            Self::ConsistentListings => {
                "consistent listings in bytewise order, so a recovery could miss objects; use \
                 another server, or a bucket without a hierarchical namespace"
            }
            Self::SignedUrls => "signed URLs, with which readers fetch old records",
            Self::Deletion => "deletion, so trimmed records would stay",
        })
    }
}

/// The reason why a store cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProbeError {
    /// A request failed. Only [`Error::Unavailable`] can resolve without intervention.
    #[error("the object store cannot be used")]
    Store(#[from] Error),
    /// The store lacks a property.
    #[error("the object store does not provide {property} ({detail})")]
    Missing {
        property: Property,
        /// What the probe observed.
        detail: String,
    },
    /// The prefix does not form a valid object key.
    #[error("--store-prefix {prefix} is not a valid prefix for object keys")]
    Prefix { prefix: String },
}

fn directory(prefix: &str) -> String {
    if prefix.is_empty() {
        String::new()
    } else {
        format!("{prefix}/")
    }
}

fn key(prefix: &str, name: &str) -> Result<ObjectKey, ProbeError> {
    let key = format!("{}{name}", directory(prefix)).parse();
    key.map_err(|_| ProbeError::Prefix {
        prefix: prefix.to_owned(),
    })
}

/// Lists `prefix` and reads a missing object. This validates the bucket, endpoint, credentials,
/// clock, and the list and read permissions, and writes nothing.
///
/// Returns whether the prefix is unused, apart from the objects of probes.
///
/// # Errors
///
/// Fails if the prefix is invalid or a request fails.
pub async fn check_access(store: &dyn ObjectStore, prefix: &str) -> Result<bool, ProbeError> {
    let missing = key(prefix, "probe-of-a-key-that-is-never-written")?;
    let listing = store.list(&directory(prefix), None).await?;
    let probes = format!("{}{DIRECTORY_PREFIX}", directory(prefix));
    match store.get(&missing, 0..1).await {
        Ok(_) | Err(Error::NotFound { .. }) => Ok(listing
            .objects
            .iter()
            .all(|object| object.key.as_str().starts_with(&probes))),
        Err(error) => Err(error.into()),
    }
}

/// When a probe runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeTrigger {
    /// A Writer without a log is starting, so a refusal puts no record at risk.
    FirstStart,
    /// A Writer or a recovery has records to store.
    Write,
}

/// A test of one store, which can be run any number of times. Runs of a probe and of its clones
/// use the same objects, so they must not overlap.
#[derive(Clone, Debug)]
pub struct Probe {
    store: Arc<dyn ObjectStore>,
    fetcher: Fetcher,
    prefix: String,
    /// The name of the probe's directory below the prefix.
    name: String,
}

impl StoreSettings {
    /// Prepares a probe of `store`, which was opened from these settings, below `prefix`. A
    /// directory needs none.
    ///
    /// # Errors
    ///
    /// Fails if the CA file is unusable.
    pub fn probe(
        &self,
        store: &Arc<dyn ObjectStore>,
        prefix: &str,
    ) -> Result<Option<Probe>, OpenError> {
        let Self::Bucket(BucketSettings { ca_file, .. }) = self else {
            return Ok(None);
        };
        let http = HttpSettings {
            ca_file: ca_file.clone(),
            allows_plain_http: true,
        };
        let fetcher = Fetcher::new().with_http(http).map_err(OpenError::Trust)?;
        Ok(Some(Probe::new(Arc::clone(store), fetcher, prefix)))
    }
}

impl Probe {
    /// Prepares a test below `prefix`. `fetcher` must be able to read the store's URLs.
    #[must_use]
    pub fn new(store: Arc<dyn ObjectStore>, fetcher: Fetcher, prefix: &str) -> Self {
        let name = format!("{DIRECTORY_PREFIX}{:016x}", SystemEntropy.u64());
        Self {
            store,
            fetcher,
            prefix: prefix.to_owned(),
            name,
        }
    }

    /// Tests every [`Property`].
    ///
    /// A lack of signed URLs or deletion loses no records, and must not keep a Writer from archiving
    /// or from being recovered. It is only logged, unless a first start finds an unused prefix.
    ///
    /// # Errors
    ///
    /// Fails if a request fails repeatedly or a property is missing.
    pub async fn run(&self, occasion: ProbeTrigger) -> Result<(), ProbeError> {
        let store = Arc::new(RetryingStore::new(Arc::clone(&self.store), TRIES_MAX));
        let is_unused = check_access(&*store, &self.prefix).await?;
        let own = key(&self.prefix, &self.name)?;
        let [first, second, third] = NAMES.map(|name| key(own.as_str(), name));
        let keys = [first?, second?, third?];
        let run = ProbeRun {
            store,
            fetcher: &self.fetcher,
            directory: format!("{own}/"),
            keys,
        };
        let tested = run.test().await;
        let signed = if tested.is_ok() {
            run.read_signed().await
        } else {
            Ok(())
        };
        let deleted = run.delete().await;
        tested?;
        for error in [signed, deleted].into_iter().filter_map(Result::err) {
            let is_missing = matches!(error, ProbeError::Missing { .. });
            if is_missing && is_unused && occasion == ProbeTrigger::FirstStart {
                return Err(error);
            }
            tracing::warn!(
                error = error_chain(&error),
                "part of the object store probe failed"
            );
        }
        Ok(())
    }
}

/// One run of a probe. An earlier run may have left any of its objects.
struct ProbeRun<'a> {
    store: Arc<RetryingStore>,
    fetcher: &'a Fetcher,
    directory: String,
    keys: [ObjectKey; 3],
}

impl ProbeRun<'_> {
    /// Tests the properties without which records can be lost.
    async fn test(&self) -> Result<(), ProbeError> {
        let [replaced, raced, signed] = &self.keys;
        // Replacing an object needs its own permission, and a retention policy forbids it.
        self.write(signed, "replaced", Condition::None).await?;
        self.write(signed, "0123456789", Condition::None).await?;
        let first = self
            .write(replaced, "first", self.true_condition(replaced).await?)
            .await?;
        self.refuse(replaced, Condition::Absent, "an object was created twice")
            .await?;
        self.write(replaced, "second", Condition::Unchanged(first.clone()))
            .await?;
        self.refuse(
            replaced,
            Condition::Unchanged(first),
            "an outdated version was accepted",
        )
        .await?;
        self.race(raced).await?;
        if self.store.get(signed, 2..5).await?.bytes != "234" {
            return Err(Property::ConsistentReads.missing("a range returned other bytes"));
        }
        self.list(None, &self.keys).await?;
        self.list(Some(replaced), &self.keys[1..]).await
    }

    /// Returns a condition that holds for `key` now.
    async fn true_condition(&self, key: &ObjectKey) -> Result<Condition, Error> {
        match self.store.get(key, 0..CONTENT_LEN_MAX).await {
            Ok(left) => Ok(left.version.map_or(Condition::Absent, Condition::Unchanged)),
            Err(Error::NotFound { .. }) => Ok(Condition::Absent),
            Err(error) => Err(error),
        }
    }

    /// Makes a write whose condition holds, reads it back, and returns its version.
    async fn write(
        &self,
        key: &ObjectKey,
        content: &'static str,
        condition: Condition,
    ) -> Result<Version, ProbeError> {
        let is_conditional = condition != Condition::None;
        let is_refused = match self.store.put(key, Bytes::from(content), condition).await {
            Ok(_) => false,
            // A retry conflicts with a first attempt whose response was lost.
            Err(Error::ConditionFailed { .. }) => true,
            Err(error @ Error::Refused { .. }) if is_conditional => {
                // The condition is the cause only if the same write succeeds without it.
                self.store
                    .put(key, Bytes::from(content), Condition::None)
                    .await?;
                return Err(Property::ConditionalWrites.missing(error));
            }
            Err(error) => return Err(error.into()),
        };
        let version = match self.store.get(key, 0..content.len() as u64 + 1).await {
            Ok(read) => read.version.filter(|_| read.bytes == content),
            Err(Error::NotFound { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        version.ok_or_else(|| {
            if is_refused {
                Property::ConditionalWrites.missing("a write with a true condition was refused")
            } else {
                Property::ConsistentReads.missing("a read did not return the last write")
            }
        })
    }

    /// Makes a write whose condition does not hold.
    async fn refuse(&self, key: &ObjectKey, on: Condition, detail: &str) -> Result<(), ProbeError> {
        match self.store.put(key, Bytes::from("refused"), on).await {
            Ok(_) => Err(Property::ConditionalWrites.missing(detail)),
            Err(Error::ConditionFailed { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Finds servers that check the condition and write in two separate steps, though not always.
    async fn race(&self, key: &ObjectKey) -> Result<(), ProbeError> {
        let condition = self.true_condition(key).await?;
        let mut racers = JoinSet::new();
        for _ in 0..RACERS {
            let store = Arc::clone(&self.store);
            let key = key.clone();
            let condition = condition.clone();
            // The content of an earlier run might not change the version.
            let content = Bytes::from(SystemEntropy.u64().to_string());
            racers.spawn(async move { store.put(&key, content, condition).await });
        }
        let mut winners = 0;
        for result in racers.join_all().await {
            match result {
                Ok(_) => winners += 1,
                Err(Error::ConditionFailed { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if winners > 1 {
            let detail = format!("{winners} concurrent writes with the same condition succeeded");
            return Err(Property::ConditionalWrites.missing(detail));
        }
        Ok(())
    }

    async fn list(&self, after: Option<&ObjectKey>, keys: &[ObjectKey]) -> Result<(), ProbeError> {
        let listing = match self.store.list(&self.directory, after).await {
            Ok(listing) => listing,
            // The prefix was listed before, so the store has refused an unsorted listing.
            Err(error @ Error::Refused { .. }) => {
                return Err(Property::ConsistentListings.missing(error));
            }
            Err(error) => return Err(error.into()),
        };
        if listing.objects.iter().map(|object| &object.key).eq(keys) {
            return Ok(());
        }
        Err(Property::ConsistentListings.missing("a listing differed from the written objects"))
    }

    async fn read_signed(&self) -> Result<(), ProbeError> {
        let [.., key] = &self.keys;
        let read = || async {
            let url = self.store.locate(key, 2..8, URL_LIFETIME).await?;
            let mut body = self.fetcher.open(&url, 1..4).await?;
            let mut bytes = Vec::new();
            while let Some(piece) = body.next().await? {
                bytes.extend_from_slice(&piece);
            }
            Ok(bytes)
        };
        let mut result = read().await;
        for _ in 1..TRIES_MAX {
            if matches!(
                result,
                Err(Error::Unavailable { .. } | Error::Expired { .. })
            ) {
                sleep(URL_RETRY_DELAY).await;
                result = read().await;
            }
        }
        match result {
            Ok(bytes) if bytes == b"345" => Ok(()),
            Ok(_) => Err(Property::SignedUrls.missing("a range returned other bytes")),
            Err(error @ Error::Unavailable { .. }) => Err(error.into()),
            Err(error) => Err(Property::SignedUrls.missing(error)),
        }
    }

    async fn delete(&self) -> Result<(), ProbeError> {
        for key in &self.keys {
            match self.store.delete(key).await {
                Ok(()) => {}
                Err(error @ Error::Refused { .. }) => return Err(Property::Deletion.missing(error)),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// An object store that writes nothing until its [`Probe`] has passed once.
///
/// A Writer starts even while its store is unreachable, so a probe at startup is not enough.
#[derive(Debug)]
pub struct ProbedStore {
    probe: Probe,
    state: Mutex<ProbeState>,
}

#[derive(Debug, Default)]
struct ProbeState {
    /// The running probe, if any. It is a task, because on a slow link it outlasts the timeout of
    /// the put that started it.
    task: JoinSet<Result<(), ProbeError>>,
    /// The result of the last probe, and when it ended.
    last: Option<(Result<(), ProbeError>, Instant)>,
}

impl ProbedStore {
    /// Wraps the store that `probe` tests.
    #[must_use]
    pub fn new(probe: Probe) -> Self {
        Self {
            probe,
            state: Mutex::default(),
        }
    }

    /// Runs the probe unless it has passed. A cancelled call leaves it running for the next one.
    ///
    /// # Errors
    ///
    /// Fails like [`Probe::run`]. A missing property is tested again after 30 s at the earliest.
    pub async fn ensure_probed(&self, occasion: ProbeTrigger) -> Result<(), ProbeError> {
        let ProbeState { task, last } = &mut *self.state.lock().await;
        match last {
            Some((Ok(()), _)) => return Ok(()),
            Some((Err(error @ ProbeError::Missing { .. }), at)) if at.elapsed() < REFUSAL_TTL => {
                return Err(error.clone());
            }
            Some(_) | None => {}
        }
        if task.is_empty() {
            let probe = self.probe.clone();
            task.spawn(async move { probe.run(occasion).await });
        }
        let Some(Ok(result)) = task.join_next().await else {
            return Err(Error::unavailable("probe", &self.probe.prefix, "it was aborted").into());
        };
        *last = Some((result.clone(), Instant::now()));
        result
    }
}

impl StoreLayer for ProbedStore {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.probe.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        if request.operation == StoreOperation::Put {
            self.ensure_probed(ProbeTrigger::Write)
                .await
                .map_err(|error| match error {
                    ProbeError::Store(
                        error @ (Error::Unavailable { .. } | Error::Refused { .. }),
                    ) => error,
                    // The caller must not mistake a result for the probe's objects for its own.
                    ProbeError::Store(error) => Error::unavailable("put", request.key, error),
                    ProbeError::Missing { .. } | ProbeError::Prefix { .. } => {
                        Error::refused("put", request.key, error_chain(&error))
                    }
                })?;
        }
        forward().await
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use async_trait::async_trait;

    use super::*;
    use crate::object_store::{Fault, Listing, MemoryStore, Object, contract::list_all};

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Defect {
        None,
        IgnoresAbsent,
        IgnoresVersion,
        RejectsConditions,
        ForbidsReplacing,
        LosesResponses,
        ChecksBeforeWriting,
        IgnoresRangeStart,
        ListsLate,
        IgnoresListingStart,
        CannotSign,
        CannotDelete,
        FailsToDelete,
    }

    #[derive(Debug)]
    struct DefectiveStore(Arc<MemoryStore>, Defect);

    #[async_trait]
    impl ObjectStore for DefectiveStore {
        async fn put(
            &self,
            key: &ObjectKey,
            bytes: Bytes,
            on: Condition,
        ) -> Result<Version, Error> {
            let is_ignored = match (self.1, &on) {
                (Defect::IgnoresAbsent, Condition::Absent)
                | (Defect::IgnoresVersion, Condition::Unchanged(_)) => true,
                (Defect::RejectsConditions, Condition::Absent) => {
                    return Err(Error::refused("put", key.as_str(), "not implemented"));
                }
                (Defect::ForbidsReplacing, _) if self.0.get(key, 0..1).await.is_ok() => {
                    return Err(Error::refused("put", key.as_str(), "retention policy"));
                }
                (Defect::LosesResponses, Condition::Absent | Condition::Unchanged(_)) => {
                    self.0.put(key, bytes, on).await?;
                    return Err(Error::unavailable("put", key.as_str(), "timeout"));
                }
                (Defect::ChecksBeforeWriting, _) => {
                    let version = self.0.get(key, 0..64).await.ok().and_then(|it| it.version);
                    sleep(Duration::from_millis(1)).await;
                    on == version.map_or(Condition::Absent, Condition::Unchanged)
                }
                _ => false,
            };
            self.0
                .put(key, bytes, if is_ignored { Condition::None } else { on })
                .await
        }

        async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
            let start = if self.1 == Defect::IgnoresRangeStart {
                0
            } else {
                range.start
            };
            self.0.get(key, start..range.end).await
        }

        async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
            let after = after.filter(|_| self.1 != Defect::IgnoresListingStart);
            let mut listing = self.0.list(prefix, after).await?;
            listing
                .objects
                .pop_if(|it| self.1 == Defect::ListsLate && it.key.as_str().ends_with("a0"));
            Ok(listing)
        }

        async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
            if self.1 == Defect::CannotDelete {
                return Err(Error::refused("delete", key.as_str(), "grant it"));
            }
            if self.1 == Defect::FailsToDelete {
                return Err(Error::unavailable("delete", key.as_str(), "503"));
            }
            self.0.delete(key).await
        }

        async fn locate(
            &self,
            key: &ObjectKey,
            at: Range<u64>,
            ttl: Duration,
        ) -> Result<String, Error> {
            if self.1 == Defect::CannotSign {
                return Err(Error::refused("locate", key.as_str(), "grant it"));
            }
            self.0.locate(key, at, ttl).await
        }
    }

    fn probe(defect: Defect) -> (Probe, Arc<MemoryStore>) {
        let memory = Arc::new(MemoryStore::new());
        let store = Arc::new(DefectiveStore(Arc::clone(&memory), defect));
        (
            Probe::new(store, Fetcher::new().with_memory(memory.clone()), "dev"),
            memory,
        )
    }

    fn missing(result: &Result<(), ProbeError>) -> Option<Property> {
        let ProbeError::Missing { property, .. } = result.as_ref().err()? else {
            panic!("{result:?}")
        };
        Some(*property)
    }

    #[tokio::test(start_paused = true)]
    async fn probe_names_the_missing_property() {
        for (defect, property) in [
            (Defect::None, None),
            (Defect::LosesResponses, None),
            (Defect::FailsToDelete, None),
            (Defect::RejectsConditions, Some(Property::ConditionalWrites)),
            (Defect::IgnoresAbsent, Some(Property::ConditionalWrites)),
            (Defect::IgnoresVersion, Some(Property::ConditionalWrites)),
            (
                Defect::ChecksBeforeWriting,
                Some(Property::ConditionalWrites),
            ),
            (Defect::IgnoresRangeStart, Some(Property::ConsistentReads)),
            (Defect::ListsLate, Some(Property::ConsistentListings)),
            (
                Defect::IgnoresListingStart,
                Some(Property::ConsistentListings),
            ),
            (Defect::CannotSign, Some(Property::SignedUrls)),
            (Defect::CannotDelete, Some(Property::Deletion)),
        ] {
            let (probe, memory) = probe(defect);
            // The second run must not mistake the objects of the first for a Writer's.
            for _ in 0..2 {
                assert_eq!(
                    missing(&probe.run(ProbeTrigger::FirstStart).await),
                    property,
                    "{defect:?}"
                );
            }
            let is_clean = list_all(&*memory, "").await.is_empty();
            assert_eq!(
                is_clean,
                !matches!(defect, Defect::CannotDelete | Defect::FailsToDelete),
                "{defect:?}"
            );

            let for_records =
                property.filter(|it| ![Property::SignedUrls, Property::Deletion].contains(it));
            assert_eq!(
                missing(&probe.run(ProbeTrigger::Write).await),
                for_records,
                "{defect:?}"
            );
            memory.tamper(&key("dev", "owner.json").unwrap(), Bytes::from("{}"));
            assert_eq!(
                missing(&probe.run(ProbeTrigger::FirstStart).await),
                for_records,
                "{defect:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retention_policy_is_not_blamed_on_conditions() {
        let result = probe(Defect::ForbidsReplacing)
            .0
            .run(ProbeTrigger::FirstStart)
            .await;
        assert!(
            matches!(result, Err(ProbeError::Store(Error::Refused { .. }))),
            "{result:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn retries_without_deletion_reuse_their_objects() {
        for (defect, passes, objects) in [
            (Defect::None, true, 3),
            (Defect::ForbidsReplacing, false, 1),
            (Defect::IgnoresAbsent, false, 2),
            (Defect::IgnoresVersion, false, 2),
            (Defect::ChecksBeforeWriting, false, 3),
            (Defect::ListsLate, false, 3),
        ] {
            let (probe, memory) = probe(defect);
            let mut results = Vec::new();
            for _ in 0..3 {
                // A run stops deleting at the first refusal.
                memory.fail_next(StoreOperation::Delete, Fault::Refuse);
                results.push(probe.run(ProbeTrigger::Write).await);
            }
            assert!(
                results.iter().all(|result| *result == results[0]),
                "{defect:?}: {results:?}"
            );
            let left = list_all(&*memory, "").await.len();
            assert_eq!((results[0].is_ok(), left), (passes, objects), "{defect:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_written_until_a_probe_has_passed() {
        let file = key("dev", "owner.json").unwrap();
        let (defective, memory) = probe(Defect::IgnoresVersion);
        let store = ProbedStore::new(defective);
        for _ in 0..2 {
            let error = store
                .put(&file, Bytes::new(), Condition::Absent)
                .await
                .unwrap_err();
            assert!(
                error
                    .to_string()
                    .contains("does not provide conditional writes"),
                "{error}"
            );
            assert_eq!(list_all(&*memory, "").await, []);
            // This would fail a further probe, but the refusal is remembered.
            memory.fail_next(StoreOperation::Get, Fault::Refuse);
        }

        let (sound, memory) = probe(Defect::None);
        let store = ProbedStore::new(sound);
        memory.fail_next(StoreOperation::List, Fault::Refuse);
        store
            .put(&file, Bytes::new(), Condition::Absent)
            .await
            .unwrap_err();
        store
            .put(&file, Bytes::new(), Condition::Absent)
            .await
            .unwrap();
        // A further probe would start with a listing.
        memory.fail_next(StoreOperation::List, Fault::Refuse);
        store
            .put(&file, Bytes::new(), Condition::None)
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn access_check_returns_store_errors() {
        let store = MemoryStore::new();
        assert_eq!(check_access(&store, "dev/a").await, Ok(true));
        assert_eq!(check_access(&store, "").await, Ok(true));
        for call in [StoreOperation::List, StoreOperation::Get] {
            store.fail_next(call, Fault::Refuse);
            let refused = check_access(&store, "dev").await;
            assert!(
                matches!(refused, Err(ProbeError::Store(Error::Refused { .. }))),
                "{call:?}"
            );
        }
        for prefix in ["/dev", "../dev", "a b"] {
            let checked = check_access(&store, prefix).await;
            assert!(
                matches!(checked, Err(ProbeError::Prefix { .. })),
                "{prefix}"
            );
        }
    }
}
