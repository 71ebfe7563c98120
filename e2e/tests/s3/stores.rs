//! The contract, the life cycle and the errors of each kind of store, against other servers than
//! `SeaweedFS`. `make stores-test` installs the servers and runs these tests.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use pyramid_e2e::process::{free_port, log_line};
use pyramid_storage::object_store::contract::{self, bytes, get_whole_object, key, list_all};
use pyramid_storage::object_store::{
    Condition, Error, LISTING_LEN_MAX, ListedObject, ObjectStore, RetryingStore, Version,
};

use crate::conditions::{check_first_start_is_refused, check_recovery_is_refused};
use crate::errors::try_operations;
use crate::fetch::fetch;
use crate::life_cycle::{Installation, check_life_cycle};
use crate::servers::{Server, ServerKind};
use crate::test_env::{StoreConfig, fetcher};

pub(crate) const CONCURRENT_REQUESTS: usize = 16;

pub(crate) const LISTING_KEYS: [&str; 9] = [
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
pub(crate) const LISTING_PREFIXES: [&str; 11] = [
    "", "a", "a/", "a/b", "a/b-", "a0", "b", "b/", "c", "a/b0/", "a/b0/y-1",
];

macro_rules! store_tests {
    ($module:ident, $kind:expr, [$($test:ident),+ $(,)?]) => {
        mod $module {
            use super::{Server, ServerKind};
            $(
                #[tokio::test(flavor = "multi_thread")]
                #[ignore = "needs a server that `make stores-test` installs"]
                async fn $test() {
                    Box::pin(super::$test(&Server::start($kind).await)).await;
                }
            )+
        }
    };
}

store_tests!(
    minio,
    ServerKind::Minio,
    [
        objects_meet_the_contract,
        only_existing_objects_have_conditions,
        listings_meet_the_contract,
        signed_url_reads_only_its_object,
        records_survive_the_life_cycle,
        missing_bucket_and_closed_port_are_named,
        wrong_credentials_are_named,
    ]
);

store_tests!(
    azurite,
    ServerKind::Azurite,
    [
        objects_meet_the_contract,
        conditions_meet_the_contract,
        listings_meet_the_contract,
        signed_url_reads_only_its_object,
        records_survive_the_life_cycle,
        missing_bucket_and_closed_port_are_named,
        wrong_credentials_are_named,
    ]
);

// This server checks neither tokens nor signatures.
store_tests!(
    fake_gcs,
    ServerKind::FakeGcs,
    [
        objects_meet_the_contract,
        conditions_meet_the_contract,
        listings_meet_the_contract,
        records_survive_the_life_cycle,
        missing_bucket_and_closed_port_are_named,
        rejected_token_is_named,
    ]
);

store_tests!(
    garage,
    ServerKind::Garage,
    [first_start_and_recovery_are_refused]
);

async fn objects_meet_the_contract(server: &Server) {
    contract::check_round_trip(server.new_bucket().await.open().await).await;
    contract::check_ranges(server.new_bucket().await.open().await).await;
    check_large_object(server.new_bucket().await.open().await).await;
}

pub(crate) async fn check_large_object(store: Arc<dyn ObjectStore>) {
    let chunk: Bytes = (0..=250).cycle().take(9 << 20).collect();
    store
        .put(&key("a"), chunk.clone(), Condition::Absent)
        .await
        .unwrap();
    assert!(
        get_whole_object(&*store, "a").await.unwrap() == chunk,
        "the object has changed"
    );
}

async fn conditions_meet_the_contract(server: &Server) {
    contract::check_conditions(server.new_bucket().await.open().await).await;
    contract::check_concurrent_puts(server.new_bucket().await.open().await, true).await;
}

/// The pinned `MinIO` deviates from the contract: it ignores `If-Match` if the object is missing.
async fn only_existing_objects_have_conditions(server: &Server) {
    // After a refused put, the server may close a connection that the next request has taken.
    let retrying = async || {
        Arc::new(RetryingStore::new(
            server.new_bucket().await.open().await,
            8,
        ))
    };
    contract::check_conditions_on_existing_object(retrying().await).await;
    contract::check_concurrent_puts(retrying().await, true).await;

    let store = server.new_bucket().await.open().await;
    let put = store
        .put(
            &key("a"),
            bytes("x"),
            Condition::Unchanged(Version::new("\"1\"")),
        )
        .await;
    assert!(
        put.is_ok(),
        "{put:?}: this version may meet the whole contract"
    );
}

async fn listings_meet_the_contract(server: &Server) {
    let prefixes: Vec<&str> = LISTING_PREFIXES.into_iter().chain(["/"]).collect();
    contract::check_listing(
        server.new_bucket().await.open().await,
        &LISTING_KEYS,
        &prefixes,
    )
    .await;
    check_pagination(server.new_bucket().await.open().await).await;
}

pub(crate) async fn check_pagination(store: Arc<dyn ObjectStore>) {
    let object = |number| ListedObject {
        key: key(&format!("p/{number:05}.pyc")),
        len: 1,
    };
    let objects: Vec<ListedObject> = (0..=LISTING_LEN_MAX).map(object).collect();
    let puts = objects
        .iter()
        .map(|object| store.put(&object.key, bytes("x"), Condition::None));
    let mut puts = stream::iter(puts).buffer_unordered(CONCURRENT_REQUESTS);
    while let Some(put) = puts.next().await {
        put.unwrap();
    }
    assert_eq!(list_all(&*store, "p/").await, objects);
    // A listing of exactly one page does not set `more`.
    let listing = store.list("p/", Some(&objects[0].key)).await.unwrap();
    assert_eq!(
        (listing.objects.len(), listing.more),
        (LISTING_LEN_MAX, false)
    );
}

async fn signed_url_reads_only_its_object(server: &Server) {
    check_signed_url(server.new_bucket().await.open().await, None).await;
}

pub(crate) async fn check_signed_url(store: Arc<dyn ObjectStore>, ca_file: Option<PathBuf>) {
    let reader = fetcher(ca_file);
    for name in ["a", "b"] {
        store
            .put(&key(name), bytes("0123456789"), Condition::None)
            .await
            .unwrap();
    }
    let url = store
        .locate(&key("a"), 4..8, Duration::from_secs(3600))
        .await
        .unwrap();
    assert_eq!(fetch(&reader, &url, 1..100).await, Ok(bytes("567")));
    let error = fetch(&reader, &url.replacen("a?", "b?", 1), 0..4)
        .await
        .unwrap_err();
    assert!(
        matches!(error, Error::Expired { .. } | Error::Refused { .. }),
        "{error:?}"
    );
}

async fn records_survive_the_life_cycle(server: &Server) {
    check_life_cycle(&mut Installation::new(
        server.new_bucket().await,
        Vec::new(),
    ))
    .await;
}

/// Returns the errors of a put and a listing. A get cannot always tell a missing bucket from a
/// missing object.
async fn put_and_list_errors(config: &StoreConfig) -> [Error; 2] {
    let [put, _, list, _] = try_operations(&*config.open().await).await;
    let errors = [put.unwrap_err(), list.unwrap_err()];
    log_line(&format!("{}: {}", config.url, errors[0]));
    errors
}

async fn missing_bucket_and_closed_port_are_named(server: &Server) {
    let [put, list] = put_and_list_errors(&server.config("never-created")).await;
    // This emulator responds to the listing with status 500, where Google sends 404.
    let list = (server.kind != ServerKind::FakeGcs).then_some(list);
    for error in [put].into_iter().chain(list) {
        let text = error.to_string();
        assert!(matches!(error, Error::Refused { .. }), "{error:?}");
        assert!(
            text.contains("never-created") && text.contains("does not exist"),
            "{text}"
        );
    }

    let mut config = server.new_bucket().await;
    let address = format!("127.0.0.1:{}", free_port().unwrap());
    config.options.endpoint = Some(format!("http://{address}"));
    for error in put_and_list_errors(&config).await {
        let text = error.to_string();
        assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
        assert!(
            text.contains(&address) && text.contains("refused"),
            "{text}"
        );
    }
}

async fn check_credentials_are_blamed(config: &StoreConfig) {
    for error in put_and_list_errors(config).await {
        assert!(matches!(error, Error::Refused { .. }), "{error:?}");
        assert!(error.to_string().contains("credentials"), "{error}");
    }
}

async fn wrong_credentials_are_named(server: &Server) {
    let mut config = server.new_bucket().await;
    config.options.credentials_dir = Some(server.wrong_credentials().await);
    check_credentials_are_blamed(&config).await;
}

/// The emulator accepts any token, so a small server sends the 401 response of the JSON API.
async fn rejected_token_is_named(server: &Server) {
    const BODY: &str = r#"{"error":{"code":401,"message":"Invalid Credentials",
        "errors":[{"domain":"global","reason":"authError","message":"Invalid Credentials"}]}}"#;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = server.new_bucket().await;
    config.options.endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
    let reject = async |_: Bytes| (http::StatusCode::UNAUTHORIZED, BODY);
    let mut serving = tokio::task::JoinSet::new();
    serving.spawn(axum::serve(listener, axum::Router::new().fallback(reject)).into_future());
    check_credentials_are_blamed(&config).await;
}

async fn first_start_and_recovery_are_refused(server: &Server) {
    check_first_start_is_refused(server.new_bucket().await).await;
    check_recovery_is_refused(server.new_bucket().await).await;
}
