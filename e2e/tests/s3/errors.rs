//! Misconfigured object stores produce errors that name the fix and contain no secrets.
//!
//! Most causes are tested on the store alone. For two of them, a Writer must keep serving and
//! report an error from `docs/reference/errors.md`.

use pyramid_e2e::process::{log_line, wait_until};
use pyramid_e2e::seaweed::Credentials;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_storage::object_store::{Condition, Error, StoreOptions};
use pyramid_storage::{ObjectKey, ObjectStore};

use crate::test_env::{Bucket, DEADLINE, TestEnv, values};
use pyramid_storage::object_store::contract::{bytes, key};

/// Returns the results of a put, a get, a list and a delete.
pub(crate) async fn try_operations(store: &dyn ObjectStore) -> [Result<(), Error>; 4] {
    let key: ObjectKey = key("a");
    [
        store
            .put(&key, bytes("other"), Condition::None)
            .await
            .map(|_| ()),
        store.get(&key, 0..10).await.map(|_| ()),
        store.list("", None).await.map(|_| ()),
        store.delete(&key).await,
    ]
}

/// Opens the bucket with modified options and tries every operation.
async fn try_with_options(
    bucket: &Bucket,
    change: impl FnOnce(&mut StoreOptions),
) -> [Result<(), Error>; 4] {
    let mut options = bucket.options.clone();
    change(&mut options);
    try_operations(&*bucket.open_with(options).await).await
}

/// Stores an object, which proves that the bucket's own options work.
async fn store_object(bucket: Bucket) -> Bucket {
    bucket
        .open()
        .await
        .put(&key("a"), bytes("content"), Condition::None)
        .await
        .unwrap();
    bucket
}

#[track_caller]
fn assert_refused(result: &Result<(), Error>, expected: &[&str]) {
    let Err(error @ Error::Refused { .. }) = result else {
        panic!("{result:?}")
    };
    let text = error.to_string();
    for part in expected {
        assert!(text.contains(part), "{text:?} lacks {part:?}");
    }
    for user in [
        Credentials::writer(),
        Credentials::reader(),
        Credentials::unprivileged(),
    ] {
        assert!(
            !text.contains(&user.secret_key),
            "{text:?} contains a secret"
        );
    }
}

#[tokio::test]
async fn wrong_or_unknown_credentials_are_refused() {
    let bucket = store_object(Bucket::http().await).await;
    let wrong = Credentials {
        secret_key: "wrong".to_owned(),
        ..Credentials::writer()
    };
    let unknown = Credentials {
        access_key: "unknown".to_owned(),
        ..Credentials::writer()
    };
    for (name, credentials) in [("wrong", wrong), ("unknown", unknown)] {
        let dir = bucket.credentials(name, &credentials);
        let results = try_with_options(&bucket, |options| options.credentials_dir = Some(dir));
        for result in results.await {
            assert_refused(&result, &["credentials"]);
        }
    }
    assert_eq!(
        try_with_options(&bucket, |_| {}).await,
        [Ok(()), Ok(()), Ok(()), Ok(())]
    );
}

#[tokio::test]
async fn read_only_user_cannot_write_or_delete() {
    let bucket = store_object(Bucket::http().await).await;
    let dir = bucket.credentials("reader", &Credentials::reader());
    let [put, get, list, delete] =
        try_with_options(&bucket, |options| options.credentials_dir = Some(dir)).await;
    assert_refused(
        &put,
        &[
            "put a was refused",
            "not allowed to put in bucket",
            &bucket.name,
        ],
    );
    assert_refused(&delete, &["delete a was refused", &bucket.name]);
    assert_eq!([get, list], [Ok(()), Ok(())]);
    assert_eq!(
        bucket
            .open()
            .await
            .get(&key("a"), 0..10)
            .await
            .unwrap()
            .bytes,
        bytes("content")
    );
}

#[tokio::test]
async fn user_without_permissions_is_refused() {
    let bucket = store_object(Bucket::http().await).await;
    let dir = bucket.credentials("stranger", &Credentials::unprivileged());
    for result in try_with_options(&bucket, |options| options.credentials_dir = Some(dir)).await {
        assert_refused(&result, &["was refused", &bucket.name]);
    }
}

#[tokio::test]
async fn missing_bucket_is_named_in_the_error() {
    let mut bucket = store_object(Bucket::http().await).await;
    bucket.name = "never-created".to_owned();
    let [put, get, list, _] = try_with_options(&bucket, |_| {}).await;
    for result in [put, get, list] {
        assert_refused(&result, &["never-created"]);
    }
}

const STREAM: &str = "orders";

/// The log message at startup if the store is unusable.
const STARTUP_MESSAGE: &str = "the object store is unavailable; the write-ahead log is retained";

/// The log message for each failed upload.
const UPLOAD_MESSAGE: &str = "chunk upload failed";

async fn shipping_error(env: &TestEnv) -> anyhow::Result<String> {
    let call = async |mut admin: AdminClient<_>| admin.get_info(pb::GetInfoRequest {}).await;
    Ok(env.api.call_admin(call).await?.shipping_error)
}

/// Founds a Writer, which needs a working store, and kills it.
async fn founded(seed: u64) -> TestEnv {
    let mut env = TestEnv::bootstrap(Bucket::http().await, seed, &[])
        .await
        .unwrap();
    env.kill_writer().await.unwrap();
    env
}

/// Checks that the Writer serves despite its broken store, logs the reason at startup and on
/// upload, and returns it from the Admin service.
async fn expect_shipping_error(env: &mut TestEnv, why: &str) {
    env.start_writer().await.unwrap();
    env.put_stream(STREAM, 1 << 20).await.unwrap();
    env.append(STREAM, &values(0)).await.unwrap();
    env.api.seal(STREAM).await.unwrap();
    for line in [STARTUP_MESSAGE, UPLOAD_MESSAGE] {
        let is_logged = |log: &str| log.lines().any(|it| it.contains(line) && it.contains(why));
        let output = wait_until(line, DEADLINE, async || Ok(is_logged(&env.log()))).await;
        output.unwrap_or_else(|error| panic!("{error:#}, with {why:?}:\n{}", env.log()));
    }
    let is_reported = async || Ok(shipping_error(env).await?.contains(why));
    wait_until(
        "the Admin service reports the reason",
        DEADLINE,
        is_reported,
    )
    .await
    .unwrap();
    // The Writer still accepts appends.
    env.append(STREAM, &values(1)).await.unwrap();
    let info = env.api.stream(STREAM).await.unwrap();
    assert_eq!(
        (info.next_offset, info.shipped_offset, info.chunk_count),
        (40, 0, 0)
    );
    env.assert_values(STREAM, &[values(0), values(1)].concat(), false)
        .await
        .unwrap();
    log_line(&format!(
        "shipping error: {}",
        shipping_error(env).await.unwrap()
    ));
}

/// Checks that after the fix, everything is shipped and readable and the error is cleared.
async fn expect_shipped(env: &TestEnv) {
    let info = env.api.ship(STREAM).await.unwrap();
    assert_eq!((info.next_offset, info.chunk_count), (40, 2));
    let all = [values(0), values(1)].concat();
    env.assert_values(STREAM, &all, false).await.unwrap();
    env.assert_values(STREAM, &all, true).await.unwrap();
    let silent = async || Ok(shipping_error(env).await?.is_empty());
    wait_until("the shipping error is cleared", DEADLINE, silent)
        .await
        .unwrap();
    let log = env.log();
    assert!(
        !log.contains(&Credentials::writer().secret_key),
        "the log contains a secret:\n{log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_bucket_is_reported_and_an_empty_one_is_not_adopted() {
    let mut env = founded(41).await;
    env.bucket.name.push_str("-late");
    env.spec
        .set("--object-store", format!("s3://{}", env.bucket.name));
    let why = format!(
        "the bucket {} does not exist at {}",
        env.bucket.name,
        env.proxy.url()
    );
    expect_shipping_error(&mut env, &why).await;
    env.bucket
        .server
        .create_bucket(&env.bucket.name)
        .await
        .unwrap();
    let is_refused = async || {
        Ok(shipping_error(&env)
            .await?
            .contains("is not the original store"))
    };
    wait_until("the empty bucket is refused", DEADLINE, is_refused)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_secret_can_be_fixed_without_a_restart() {
    let wrong = Credentials {
        secret_key: "wrong".to_owned(),
        ..Credentials::writer()
    };
    let mut env = founded(42).await;
    let dir = env.bucket.credentials("changing", &wrong);
    env.spec.set("--store-credentials", dir.display());
    expect_shipping_error(&mut env, "the secret key does not match the access key").await;
    Credentials::writer().write_files(&dir).unwrap();
    expect_shipped(&env).await;
}
