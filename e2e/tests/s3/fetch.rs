//! Reads presigned URLs from a real server without credentials.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use pyramid_e2e::fault_proxy::{Fault, FaultProxy, S3Operation};
use pyramid_e2e::process::wait_until;
use pyramid_e2e::seaweed::Credentials;
use pyramid_storage::object_store::{Condition, Error};
use pyramid_storage::{Fetcher, ObjectStore};

use crate::test_env::{Bucket, DEADLINE, fetcher};
use pyramid_storage::object_store::contract::{bytes, key};

const URL_LIFETIME: Duration = Duration::from_secs(3600);

pub(crate) async fn fetch(fetcher: &Fetcher, url: &str, range: Range<u64>) -> Result<Bytes, Error> {
    let mut body = fetcher.open(url, range).await?;
    let mut whole = Vec::new();
    while let Some(piece) = body.next().await? {
        whole.extend(piece);
    }
    Ok(whole.into())
}

/// Stores ten digits as object `a` and returns its presigned URL.
async fn put_and_presign(store: &dyn ObjectStore) -> String {
    store
        .put(&key("a"), bytes("0123456789"), Condition::None)
        .await
        .unwrap();
    store.locate(&key("a"), 0..10, URL_LIFETIME).await.unwrap()
}

#[tokio::test]
async fn range_is_read_without_credentials() {
    for bucket in Bucket::http_and_https().await {
        let store = bucket.open().await;
        let fetcher = fetcher(bucket.options.ca_file.clone());
        let url = put_and_presign(&*store).await;
        for (range, expected) in [(0..10, "0123456789"), (3..7, "3456"), (8..100, "89")] {
            assert_eq!(
                fetch(&fetcher, &url, range).await,
                Ok(bytes(expected)),
                "{url}"
            );
        }
        // Positions are relative to the URL's own range.
        let url = store.locate(&key("a"), 4..8, URL_LIFETIME).await.unwrap();
        assert_eq!(fetch(&fetcher, &url, 1..100).await, Ok(bytes("567")));
    }
}

#[tokio::test]
async fn tampered_or_unauthorized_url_is_refused() {
    let bucket = Bucket::http().await;
    let store = bucket.open().await;
    let url = put_and_presign(&*store).await;
    store
        .put(&key("b"), bytes("other"), Condition::None)
        .await
        .unwrap();
    let reader = fetcher(None);
    let other_object = url.replacen("/a?", "/b?", 1);
    assert_ne!(other_object, url);
    let result = fetch(&reader, &other_object, 0..10).await.unwrap_err();
    assert!(
        matches!(result, Error::Expired { .. } | Error::Refused { .. }),
        "{result:?}"
    );
    assert!(!result.to_string().contains("X-Amz"), "{result}");

    let dir = bucket.credentials("stranger", &Credentials::unprivileged());
    let mut options = bucket.options.clone();
    options.credentials_dir = Some(dir);
    let stranger = bucket.open_with(options).await;
    let url_of_stranger = stranger
        .locate(&key("a"), 0..10, URL_LIFETIME)
        .await
        .unwrap();
    let result = fetch(&reader, &url_of_stranger, 0..10).await.unwrap_err();
    assert!(
        matches!(result, Error::Expired { .. } | Error::Refused { .. }),
        "{result:?}"
    );
    assert_eq!(fetch(&reader, &url, 0..10).await, Ok(bytes("0123456789")));
}

#[tokio::test]
async fn expired_url_is_distinguished_from_refusal() {
    let bucket = Bucket::http().await;
    let store = bucket.open().await;
    put_and_presign(&*store).await;
    let url = store
        .locate(&key("a"), 0..10, Duration::from_secs(1))
        .await
        .unwrap();
    let reader = fetcher(None);
    let expired = async || match fetch(&reader, &url, 0..10).await {
        Ok(_) => Ok(false),
        Err(Error::Expired { .. }) => Ok(true),
        Err(error) => Err(error.into()),
    };
    wait_until("the URL has expired", DEADLINE, expired)
        .await
        .unwrap();
}

#[tokio::test]
async fn read_faults_yield_errors_and_never_wrong_bytes() {
    let mut bucket = Bucket::http().await;
    let proxy = FaultProxy::start(bucket.server.address(), 5).await.unwrap();
    bucket.options.endpoint = Some(proxy.url());
    let url = put_and_presign(&*bucket.open().await).await;
    let reader = fetcher(None);
    for fault in [
        Fault::InternalError,
        Fault::SlowDown,
        Fault::SlowDownRetryAfter,
        Fault::TooManyRequests,
        Fault::Reset,
        Fault::HoldBefore,
        Fault::HoldAfter,
        Fault::TruncateBody,
    ] {
        proxy.fail_next(S3Operation::Presigned, fault);
        let result = fetch(&reader, &url, 0..10).await;
        assert!(
            matches!(result, Err(Error::Unavailable { .. })),
            "{fault:?}: {result:?}"
        );
        assert_eq!(proxy.injected_faults().get(&fault), Some(&1), "{fault:?}");
    }
    proxy.fail_next(S3Operation::Presigned, Fault::Expired);
    let result = fetch(&reader, &url, 0..10).await;
    assert!(matches!(result, Err(Error::Expired { .. })), "{result:?}");
    proxy.fail_next(S3Operation::Presigned, Fault::SlowBody);
    assert_eq!(fetch(&reader, &url, 0..10).await, Ok(bytes("0123456789")));
}

#[tokio::test]
async fn put_faults_are_classified_by_remedy() {
    let mut bucket = Bucket::http().await;
    let proxy = FaultProxy::start(bucket.server.address(), 6).await.unwrap();
    bucket.options.endpoint = Some(proxy.url());
    let store = bucket.open().await;
    for (number, fault) in (0..).zip(Fault::ALL) {
        if !fault.applies_to(S3Operation::Put, true) {
            continue;
        }
        proxy.fail_next(S3Operation::Put, fault);
        let of = key(&format!("put-{number}"));
        let result = store.put(&of, bytes("0123456789"), Condition::Absent).await;
        let as_expected = if fault == Fault::FailedAfterSuccess {
            matches!(result, Err(Error::ConditionFailed { .. }))
        } else {
            matches!(result, Err(Error::Unavailable { .. }))
        };
        assert!(as_expected, "{fault:?}: {result:?}");
        assert_eq!(proxy.injected_faults().get(&fault), Some(&1), "{fault:?}");
        // A body that was corrupted in transit is not stored.
        let there = store.get(&of, 0..100).await.map(|object| object.bytes);
        let is_done = matches!(fault, Fault::HoldAfter | Fault::FailedAfterSuccess);
        let expected = if is_done {
            Ok(bytes("0123456789"))
        } else {
            Err(Error::NotFound {
                key: of.to_string(),
            })
        };
        assert_eq!(there, expected, "{fault:?}");
    }
}
