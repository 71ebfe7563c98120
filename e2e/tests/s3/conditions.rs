//! A store that ignores conditional writes is refused.

use pyramid_e2e::fault_proxy::FaultProxy;
use pyramid_e2e::process::{TestDir, log_line};
use pyramid_storage::object_store::contract::{get_whole_object, list_all};
use pyramid_storage::object_store::{Condition, StoreOptions};

use crate::life_cycle::Installation;
use crate::test_env::{Bucket, StoreConfig};

const MISSING_PROPERTY: &str = "conditional writes";

pub(crate) async fn check_first_start_is_refused(config: StoreConfig) {
    let installation = Installation::new(config.clone(), Vec::new());
    let refusal = installation.writer_spec().start().await.err();
    let error = format!("{:#}", refusal.expect("the Writer refuses to start"));
    assert!(error.contains(MISSING_PROPERTY), "{error}");
    log_line(error.lines().last().unwrap());
    let objects = list_all(&*config.open().await, "").await;
    assert!(
        objects
            .iter()
            .all(|object| object.key.as_str().starts_with("probe-")),
        "{objects:?}"
    );
}

/// Copies the objects of a lost Writer into the store, and tries to recover from there.
pub(crate) async fn check_recovery_is_refused(config: StoreConfig) {
    let dir = TestDir::new().unwrap();
    let url = format!("file:{}", dir.join("objects").display());
    let original = StoreConfig {
        url,
        options: StoreOptions::default(),
    };
    let mut installation = Installation::new(original.clone(), Vec::new());
    installation.bootstrap().await;
    installation.ship_chunk().await;
    installation.lose_data_directory().await;
    let from = original.open().await;
    let to = config.open().await;
    let objects = list_all(&*from, "").await;
    for object in &objects {
        let content = get_whole_object(&*from, object.key.as_str()).await.unwrap();
        to.put(&object.key, content, Condition::None).await.unwrap();
    }

    installation.store = config;
    let error = format!("{:#}", installation.recover().await.unwrap_err());
    assert!(error.contains(MISSING_PROPERTY), "{error}");
    assert_eq!(list_all(&*to, "").await, objects);
    assert!(!installation.dir.join("data/identity").exists());
}

/// Returns the settings for reaching the bucket through a proxy that removes all conditions.
async fn without_conditions(bucket: &Bucket) -> (StoreConfig, FaultProxy) {
    let proxy = FaultProxy::start(bucket.server.address(), 0).await.unwrap();
    proxy.ignore_conditions();
    let mut config = bucket.config();
    config.options.endpoint = Some(proxy.url());
    (config, proxy)
}

#[tokio::test(flavor = "multi_thread")]
async fn first_start_needs_conditional_writes() {
    let bucket = Bucket::http().await;
    let (config, _proxy) = without_conditions(&bucket).await;
    check_first_start_is_refused(config).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_needs_conditional_writes() {
    let bucket = Bucket::http().await;
    let (config, _proxy) = without_conditions(&bucket).await;
    check_recovery_is_refused(config).await;
}
