//! The behaviour that every object store must have.
//!
//! This crate runs these checks on the directory and memory stores. `e2e/tests/s3/contract.rs`
//! runs them against a real S3 server, and `stores.rs` beside it against other servers. A check
//! panics if the store does not meet it.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    clippy::missing_errors_doc,
    reason = "this is test code"
)]

use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;

use super::{
    Condition, Error, LISTING_LEN_MAX, ListedObject, Listing, ObjectKey, ObjectStore, Version,
};

pub fn key(text: &str) -> ObjectKey {
    text.parse().unwrap()
}

pub fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

pub async fn get_whole_object(store: &dyn ObjectStore, of: &str) -> Result<Bytes, Error> {
    store
        .get(&key(of), 0..u64::MAX)
        .await
        .map(|object| object.bytes)
}

fn not_found<T>(key: &str) -> Result<T, Error> {
    Err(Error::NotFound {
        key: key.to_owned(),
    })
}

/// Lists all objects under `prefix`, following pagination.
pub async fn list_all(store: &dyn ObjectStore, prefix: &str) -> Vec<ListedObject> {
    let mut listed = Vec::new();
    loop {
        let after = listed.last().map(|last: &ListedObject| last.key.clone());
        let Listing { objects, more } = store.list(prefix, after.as_ref()).await.unwrap();

        assert!(
            !more || objects.len() == LISTING_LEN_MAX,
            "only the last page may be short"
        );
        listed.extend(objects);
        if !more {
            return listed;
        }
    }
}

/// Runs 16 concurrent puts and returns the contents of those that succeeded.
async fn race_puts(
    store: &Arc<dyn ObjectStore>,
    condition: &Condition,
    first: u8,
    retries: bool,
) -> Vec<Bytes> {
    let mut tasks = JoinSet::new();
    for number in first..first + 16 {
        let store = Arc::clone(store);
        let condition = condition.clone();
        tasks.spawn(async move {
            let content = Bytes::from(vec![number; 10_000]);
            loop {
                match store
                    .put(&key("race/a"), content.clone(), condition.clone())
                    .await
                {
                    Ok(_) => return Some(content),
                    Err(Error::ConditionFailed { .. }) => return None,
                    Err(Error::Unavailable { .. }) if retries => {}
                    Err(error) => panic!("{error}"),
                }
            }
        });
    }
    tasks.join_all().await.into_iter().flatten().collect()
}

pub async fn check_round_trip(store: Arc<dyn ObjectStore>) {
    assert_eq!(get_whole_object(&*store, "a/b/c").await, not_found("a/b/c"));
    store
        .put(&key("a/b/c"), bytes("one"), Condition::None)
        .await
        .unwrap();
    assert_eq!(get_whole_object(&*store, "a/b/c").await, Ok(bytes("one")));
    store
        .put(&key("a/b/c"), bytes("two"), Condition::None)
        .await
        .unwrap();
    assert_eq!(get_whole_object(&*store, "a/b/c").await, Ok(bytes("two")));
    assert_eq!(get_whole_object(&*store, "a/b").await, not_found("a/b"));
    assert_eq!(
        get_whole_object(&*store, "a/b/c/d").await,
        not_found("a/b/c/d")
    );
    for _ in 0..2 {
        assert_eq!(store.delete(&key("a/b/c")).await, Ok(()));
    }
    assert_eq!(store.delete(&key("a/b/c/d/e")).await, Ok(()));
    assert_eq!(get_whole_object(&*store, "a/b/c").await, not_found("a/b/c"));
}

pub async fn check_ranges(store: Arc<dyn ObjectStore>) {
    store
        .put(&key("empty"), Bytes::new(), Condition::None)
        .await
        .unwrap();
    store
        .put(&key("a"), bytes("0123456789"), Condition::None)
        .await
        .unwrap();
    for (range, expected) in [
        (0..10, "0123456789"),
        (0..4, "0123"),
        (3..4, "3"),
        (8..100, "89"),
        (10..11, ""),
        (u64::MAX - 1..u64::MAX, ""),
        (4..4, ""),
        (0..0, ""),
    ] {
        let object = store.get(&key("a"), range.clone()).await.unwrap();
        assert_eq!(
            (object.bytes, object.total_len),
            (bytes(expected), 10),
            "{range:?}"
        );
        let object = store.get(&key("empty"), range.clone()).await.unwrap();
        assert_eq!(
            (object.bytes, object.total_len),
            (Bytes::new(), 0),
            "{range:?}"
        );
    }
}

pub async fn check_conditions(store: Arc<dyn ObjectStore>) {
    check_conditions_on_missing_object(Arc::clone(&store)).await;
    check_conditions_on_existing_object(store).await;
}

/// A replacement must not create an object, whether it never existed or was deleted.
pub async fn check_conditions_on_missing_object(store: Arc<dyn ObjectStore>) {
    let deleted = store
        .put(&key("a"), bytes("deleted"), Condition::Absent)
        .await
        .unwrap();
    store.delete(&key("a")).await.unwrap();
    for (name, version) in [("a", deleted), ("b", Version::new("\"1\""))] {
        let put = store
            .put(&key(name), bytes("x"), Condition::Unchanged(version))
            .await;
        assert_eq!(
            put,
            Err(Error::ConditionFailed {
                key: name.to_owned()
            })
        );
        assert_eq!(get_whole_object(&*store, name).await, not_found(name));
    }
}

/// The part of [`check_conditions`] that also holds for `MinIO`.
pub async fn check_conditions_on_existing_object(store: Arc<dyn ObjectStore>) {
    let failed = || {
        Err(Error::ConditionFailed {
            key: "a".to_owned(),
        })
    };
    let put = |content, condition| {
        let store = Arc::clone(&store);
        async move { store.put(&key("a"), bytes(content), condition).await }
    };
    let first = put("first", Condition::Absent).await.unwrap();
    assert_eq!(put("x", Condition::Absent).await, failed());
    assert_eq!(get_whole_object(&*store, "a").await, Ok(bytes("first")));
    let read = store.get(&key("a"), 0..100).await.unwrap();
    assert_eq!(read.version.as_ref(), Some(&first));

    put("second", Condition::Unchanged(first.clone()))
        .await
        .unwrap();
    assert_eq!(put("x", Condition::Unchanged(first)).await, failed());
    assert_eq!(get_whole_object(&*store, "a").await, Ok(bytes("second")));
    store.delete(&key("a")).await.unwrap();
    put("third", Condition::Absent).await.unwrap();
}

/// Set `retries` for S3, which may respond to conflicting puts with a temporary error.
pub async fn check_concurrent_puts(store: Arc<dyn ObjectStore>, retries: bool) {
    let winners = race_puts(&store, &Condition::Absent, 0, retries).await;
    assert_eq!(winners.len(), 1);
    let object = store.get(&key("race/a"), 0..100_000).await.unwrap();
    assert_eq!(object.bytes, winners[0]);

    // Use new contents, because equal contents may have equal versions.
    let condition = Condition::Unchanged(object.version.unwrap());
    let winners = race_puts(&store, &condition, 16, retries).await;
    assert_eq!(winners.len(), 1);
    assert_eq!(
        get_whole_object(&*store, "race/a").await,
        Ok(winners[0].clone())
    );
}

pub async fn check_listing(store: Arc<dyn ObjectStore>, keys: &[&str], prefixes: &[&str]) {
    for text in keys {
        store
            .put(&key(text), bytes("12345"), Condition::None)
            .await
            .expect(text);
    }
    let mut sorted = keys.to_vec();
    sorted.sort_unstable();
    for prefix in prefixes {
        let expected: Vec<_> = sorted
            .iter()
            .filter(|key| key.starts_with(*prefix))
            .map(|text| ListedObject {
                key: key(text),
                len: 5,
            })
            .collect();
        assert_eq!(
            list_all(&*store, prefix).await,
            expected,
            "prefix {prefix:?}"
        );
    }
    for (position, after) in sorted.iter().enumerate() {
        let listing = store.list("", Some(&key(after))).await.unwrap();
        let found: Vec<_> = listing
            .objects
            .iter()
            .map(|one| one.key.to_string())
            .collect();
        assert_eq!(found, sorted[position + 1..], "after {after}");
    }
    let between = store.list("a/", Some(&key("a/a"))).await.unwrap();
    assert_eq!(
        between.objects.len(),
        keys.iter().filter(|key| key.starts_with("a/")).count()
    );
    assert_eq!(
        store.list("a/", Some(&key("zzz"))).await,
        Ok(Listing::default())
    );
}
