//! The contract and the life cycle against a user's own bucket: `make stores-test STORE=URL`.
//!
//! The bucket may hold other data, so every request stays below one new, random prefix.

use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use futures::{FutureExt, StreamExt, stream};
use pyramid_e2e::process::log_line;
use pyramid_storage::object_store::{
    Condition, Error, ListedObject, Listing, Object, ObjectKey, RetryingStore, StoreOptions,
    StoreSettings, Version, contract,
};
use pyramid_storage::probe::check_access;
use pyramid_storage::{MemoryStore, ObjectStore};
use tokio::time::timeout;

use crate::life_cycle::{Installation, check_life_cycle};
use crate::stores::{
    CONCURRENT_REQUESTS, LISTING_KEYS, LISTING_PREFIXES, check_large_object, check_pagination,
    check_signed_url,
};
use crate::test_env::{DEADLINE, StoreConfig};

/// How often a request is attempted. A cloud throttles repeated writes to one object.
const TRIES_MAX: u32 = 8;

/// The timeout of one check. A wait within it fails earlier, and with a better message.
const CHECK_TIMEOUT: Duration = DEADLINE.saturating_mul(2);

const USAGE: &str =
    "set STORE to s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://ACCOUNT/CONTAINER/PREFIX";

/// The name of a check, and a future that panics if the store does not pass it.
type Check = (&'static str, LocalBoxFuture<'static, ()>);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a bucket; run `make stores-test STORE=s3://BUCKET/PREFIX`"]
async fn bucket_works_with_pyramid() -> anyhow::Result<()> {
    let (url, parent) = variable("PYRAMID_TEST_STORE")
        .and_then(|it| split_url(&it))
        .context(USAGE)?;
    // The programs inherit these variables, so they and the test reach the same server.
    let options = StoreOptions {
        endpoint: variable("PYRAMID_STORE_ENDPOINT"),
        region: variable("PYRAMID_STORE_REGION"),
        ca_file: variable("PYRAMID_STORE_CA").map(PathBuf::from),
        credentials_dir: variable("PYRAMID_STORE_CREDENTIALS").map(PathBuf::from),
    };
    let settings = StoreSettings::parse(&url, options.clone())?;
    let bucket: Arc<dyn ObjectStore> = Arc::new(RetryingStore::new(
        Box::pin(settings.open()).await?,
        TRIES_MAX,
    ));
    let prefix = format!("{parent}pyramid-test-{:016x}", rand::random::<u64>());
    log_line(&format!("Testing {settings}, only below {prefix}/"));
    ensure!(
        check_access(&*bucket, &prefix).await?,
        "{prefix}/ is not empty; run the test again"
    );

    let root = PrefixedStore::below(&bucket, &prefix);
    let installation =
        Installation::below(StoreConfig { url, options }, format!("{prefix}/writer"));
    let mut failed = Vec::new();
    for (name, check) in required_checks(&root, installation) {
        let is_passed = passes(check).await;
        log_line(&format!(
            "{:<8}{name}",
            if is_passed { "ok" } else { "FAILED" }
        ));
        if !is_passed {
            failed.push(name);
        }
    }
    // A Writer works without this property, which MinIO lacks.
    let store = PrefixedStore::below(&root, "missing");
    log_line(
        if passes(contract::check_conditions_on_missing_object(store).boxed_local()).await {
            "ok      conditional writes to a missing object"
        } else {
            "warning conditional writes to a missing object failed; never delete the owner file while \
         a Writer runs"
        },
    );

    let deleted = delete_all(&*root).await;
    deleted.with_context(|| format!("the cleanup failed; delete {prefix}/ yourself"))?;
    log_line(&format!(
        "ok      cleanup: no object is left below {prefix}/"
    ));
    ensure!(
        failed.is_empty(),
        "the bucket failed these checks: {}",
        failed.join("; ")
    );
    log_line("The bucket works with Pyramid.");
    Ok(())
}

/// Returns the checks that a bucket must pass. Each has its own directory.
fn required_checks(root: &Arc<dyn ObjectStore>, mut installation: Installation) -> Vec<Check> {
    let dir = |name: &str| PrefixedStore::below(root, name);
    let ca_file = installation.store.options.ca_file.clone();
    let life_cycle = async move {
        Box::pin(check_life_cycle(&mut installation)).await;
        // An upload of a killed Writer could arrive after the cleanup.
        installation.lose_data_directory().await;
    };
    vec![
        (
            "put, get and delete",
            contract::check_round_trip(dir("objects")).boxed_local(),
        ),
        (
            "byte ranges",
            contract::check_ranges(dir("ranges")).boxed_local(),
        ),
        (
            "an object as large as a chunk",
            check_large_object(dir("large")).boxed_local(),
        ),
        (
            "conditional writes",
            contract::check_conditions_on_existing_object(dir("conditions")).boxed_local(),
        ),
        (
            "concurrent conditional writes",
            contract::check_concurrent_puts(dir("races"), true).boxed_local(),
        ),
        (
            "listings in order",
            contract::check_listing(dir("listings"), &LISTING_KEYS, &LISTING_PREFIXES)
                .boxed_local(),
        ),
        (
            "listings of several pages",
            check_pagination(dir("pages")).boxed_local(),
        ),
        (
            "signed URLs",
            check_signed_url(dir("signed"), ca_file).boxed_local(),
        ),
        (
            "a Writer: probe, append, ship, replay by a pusher, recover",
            life_cycle.boxed_local(),
        ),
    ]
}

/// Runs a check. The test harness prints its panic message if the test fails.
async fn passes(check: LocalBoxFuture<'_, ()>) -> bool {
    let limited = async {
        timeout(CHECK_TIMEOUT, check)
            .await
            .expect("the check has timed out");
    };
    AssertUnwindSafe(limited).catch_unwind().await.is_ok()
}

/// Deletes objects until the listing is empty.
async fn delete_all(store: &dyn ObjectStore) -> anyhow::Result<()> {
    let mut deleted: Vec<ListedObject> = Vec::new();
    loop {
        let objects = store.list("", None).await?.objects;
        if objects.is_empty() {
            return Ok(());
        }
        ensure!(objects != deleted, "deleted objects are still listed");
        let deletions = stream::iter(objects.iter().map(|object| store.delete(&object.key)));
        let results: Vec<_> = deletions
            .buffer_unordered(CONCURRENT_REQUESTS)
            .collect()
            .await;
        results.into_iter().collect::<Result<(), Error>>()?;
        deleted = objects;
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| value.into_string().unwrap())
}

/// Splits a URL into the value of `--object-store`, and a path that is empty or ends with a slash.
fn split_url(url: &str) -> Option<(String, String)> {
    let (scheme, rest) = url.split_once("://")?;
    let bucket_segments = match scheme {
        "s3" | "gs" => 1,
        "az" => 2,
        _ => return None,
    };
    let segments: Vec<&str> = rest.split_terminator('/').collect();
    let (bucket, path) = segments.split_at_checked(bucket_segments)?;
    let path: String = path.iter().flat_map(|segment| [*segment, "/"]).collect();
    Some((format!("{scheme}://{}", bucket.join("/")), path))
}

/// One directory of a store, which behaves like a whole bucket.
#[derive(Debug)]
struct PrefixedStore {
    inner: Arc<dyn ObjectStore>,
    /// The start of every key, with a trailing slash.
    directory: String,
}

impl PrefixedStore {
    fn below(inner: &Arc<dyn ObjectStore>, prefix: &str) -> Arc<dyn ObjectStore> {
        Arc::new(Self {
            inner: Arc::clone(inner),
            directory: format!("{prefix}/"),
        })
    }

    fn full_key(&self, key: &ObjectKey) -> ObjectKey {
        contract::key(&format!("{}{key}", self.directory))
    }

    fn strip<'k>(&self, key: &'k str) -> &'k str {
        key.strip_prefix(self.directory.as_str())
            .expect("the store has returned a foreign key")
    }

    /// The contract compares the keys in these two errors.
    fn strip_error(&self, mut error: Error) -> Error {
        if let Error::NotFound { key } | Error::ConditionFailed { key } = &mut error {
            *key = self.strip(key.as_str()).to_owned();
        }
        error
    }
}

#[async_trait]
impl ObjectStore for PrefixedStore {
    async fn put(&self, key: &ObjectKey, bytes: Bytes, on: Condition) -> Result<Version, Error> {
        let put = self.inner.put(&self.full_key(key), bytes, on).await;
        put.map_err(|error| self.strip_error(error))
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        self.inner
            .get(&self.full_key(key), range)
            .await
            .map_err(|error| self.strip_error(error))
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        let prefix = format!("{}{prefix}", self.directory);
        let after = after.map(|key| self.full_key(key));
        let mut listing = self.inner.list(&prefix, after.as_ref()).await?;
        for object in &mut listing.objects {
            object.key = contract::key(self.strip(object.key.as_str()));
        }
        Ok(listing)
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        self.inner.delete(&self.full_key(key)).await
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        lifetime: Duration,
    ) -> Result<String, Error> {
        self.inner
            .locate(&self.full_key(key), range, lifetime)
            .await
    }
}

#[test]
fn url_is_split_into_bucket_and_path() {
    for (url, bucket, path) in [
        ("s3://events", "s3://events", ""),
        ("s3://events/", "s3://events", ""),
        ("gs://events/a/b", "gs://events", "a/b/"),
        ("az://account/events", "az://account/events", ""),
        ("az://account/events/a/", "az://account/events", "a/"),
    ] {
        assert_eq!(split_url(url), Some((bucket.to_owned(), path.to_owned())));
    }
    for url in ["events", "s3://", "az://account", "file:///objects"] {
        assert_eq!(split_url(url), None, "{url}");
    }
}

#[tokio::test]
async fn cleanup_keeps_objects_outside_the_prefix() {
    let bucket: Arc<dyn ObjectStore> = Arc::new(MemoryStore::new());
    for name in ["a/test", "a/test/b", "a/test/c/d", "a/test0/b", "b"] {
        bucket
            .put(&contract::key(name), Bytes::new(), Condition::None)
            .await
            .unwrap();
    }
    let root = PrefixedStore::below(&bucket, "a/test");
    contract::check_round_trip(PrefixedStore::below(&root, "objects")).await;
    delete_all(&*root).await.unwrap();
    let left = contract::list_all(&*bucket, "").await;
    let left: Vec<&str> = left.iter().map(|object| object.key.as_str()).collect();
    assert_eq!(left, ["a/test", "a/test0/b", "b"]);
}
