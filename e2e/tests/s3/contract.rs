//! The object store contract, checked against a real S3 server.
//!
//! HTTPS only changes the transport and the URLs, so only the tests of those use it as well.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{Method, StatusCode};
use pyramid_e2e::seaweed::signed::Request;
use pyramid_storage::object_store::contract::{self, bytes, get_whole_object, key, list_all};
use pyramid_storage::object_store::{Condition, Error, LISTING_LEN_MAX, ListedObject};
use tokio::task::JoinSet;

use crate::test_env::Bucket;

#[tokio::test]
async fn put_get_and_delete_round_trip() {
    let bucket = Bucket::http().await;
    contract::check_round_trip(bucket.open().await).await;
}

#[tokio::test]
async fn chunk_sized_object_is_read_whole_and_in_parts() {
    const OBJECT_LEN: usize = 9 << 20;
    let content: Bytes = (0..OBJECT_LEN)
        .map(|index| u8::try_from(index / 7 % 256).unwrap())
        .collect::<Vec<u8>>()
        .into();
    for bucket in Bucket::http_and_https().await {
        let store = bucket.open().await;
        store
            .put(&key("a"), content.clone(), Condition::Absent)
            .await
            .unwrap();
        assert_eq!(get_whole_object(&*store, "a").await.unwrap(), content);
        // This range crosses a boundary between the server's internal chunks.
        let range = (4 << 20) - 5..(4 << 20) + 7;
        let part = store.get(&key("a"), range).await.unwrap();
        assert_eq!(part.bytes, content.slice((4 << 20) - 5..(4 << 20) + 7));
        assert_eq!(part.total_len, u64::try_from(OBJECT_LEN).unwrap());
    }
}

#[tokio::test]
async fn range_is_clamped_to_the_object() {
    let bucket = Bucket::http().await;
    contract::check_ranges(bucket.open().await).await;
}

#[tokio::test]
async fn failed_condition_writes_nothing() {
    let bucket = Bucket::http().await;
    contract::check_conditions(bucket.open().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn exactly_one_concurrent_conditional_put_wins() {
    let bucket = Bucket::http().await;
    contract::check_concurrent_puts(bucket.open().await, true).await;
}

#[tokio::test]
async fn list_is_ordered_and_filtered_by_prefix() {
    let bucket = Bucket::http().await;
    // As in Pyramid's own layout, no name with "-" or "." extends the name of a directory.
    let keys = [
        "a/b",
        "a/b-c",
        "a/b.c",
        "a/b0/x",
        "a/b0/y-1.pyc",
        "a/b0/y-10.pyc",
        "a0",
        "ab/c",
        "b",
    ];
    let prefixes = [
        "", "a", "a/", "a/b", "a/b-", "a0", "b", "b/", "c", "a/b0/", "a/b0/y-1", "/",
    ];
    contract::check_listing(bucket.open().await, &keys, &prefixes).await;
}

/// This server sorts directories by their names without the "/", whereas S3 sorts whole keys.
#[tokio::test]
async fn unsorted_listing_is_an_error() {
    let bucket = Bucket::http().await;
    let store = bucket.open().await;
    for text in ["a/b", "a-b"] {
        store
            .put(&key(text), bytes("12345"), Condition::None)
            .await
            .unwrap();
    }
    let error = store.list("", None).await.unwrap_err();
    assert!(matches!(error, Error::Refused { .. }), "{error:?}");
    assert!(
        error.to_string().contains("does not list the keys of"),
        "{error}"
    );
    // A listing with a single key cannot be out of order.
    for (prefix, text) in [("a/", "a/b"), ("a-", "a-b")] {
        assert_eq!(
            list_all(&*store, prefix).await,
            [ListedObject {
                key: key(text),
                len: 5
            }]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pagination_neither_skips_nor_repeats_keys() {
    const OBJECT_COUNT: usize = LISTING_LEN_MAX + 1;
    let bucket = Bucket::http().await;
    let store = bucket.open().await;
    let mut expected = BTreeMap::new();
    let mut puts = JoinSet::new();
    for number in 0..OBJECT_COUNT {
        let text = format!("p/{}/{number:05}.pyc", number % 7);
        expected.insert(key(&text), 1);
        // Bypass the store's client, which is slower than the server.
        let put = Request::new(Method::PUT, format!("/{}/{text}", bucket.name)).body(bytes("x"));
        puts.spawn(bucket.server.send(put));
        // Limit the concurrency, because the server has a single disk.
        if puts.len() == 16 {
            assert_eq!(
                puts.join_next().await.unwrap().unwrap().unwrap().0,
                StatusCode::OK
            );
        }
    }
    for put in puts.join_all().await {
        assert_eq!(put.unwrap().0, StatusCode::OK);
    }
    let expected: Vec<ListedObject> = expected
        .into_iter()
        .map(|(key, len)| ListedObject { key, len })
        .collect();
    assert_eq!(list_all(&*store, "p/").await, expected);

    // A listing of exactly one page does not set `more`.
    store.delete(&expected[LISTING_LEN_MAX].key).await.unwrap();
    let listing = store.list("p/", None).await.unwrap();
    assert_eq!(
        (listing.objects.len(), listing.more),
        (LISTING_LEN_MAX, false)
    );
}
