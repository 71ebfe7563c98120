//! The CA Secret is created exactly once, and never because a read failed. Each step of a rotation
//! is also taken once.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use pyramid_crds::Writer;
use pyramid_e2e::process::wait_until;
use pyramid_operator::CaSecretData;
use pyramid_operator::pki::authority::{self, CA_SECRET_NAME, Error};
use pyramid_operator::pki::rotation;
use pyramid_operator::settings::Settings;
use pyramid_runtime::{Clock, SystemClock, SystemEntropy};
use pyramid_tls::{Authority, bundle};
use serde_json::{Value, json};
use tokio::sync::{Barrier, RwLock, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::test_env::{ClientFault, FaultyClient};
use crate::test_env::{DEADLINE, TestEnv, install_crds};

/// A cluster has a single webhook configuration, and creating a CA reads it. Tests that change it
/// take this lock exclusively.
pub(crate) static WEBHOOK_LOCK: RwLock<()> = RwLock::const_new(());

/// Returns settings that allow Writers in the operator's namespace and in `writer_namespaces`.
fn settings(writer_namespaces: &[&str]) -> Settings {
    let settings = json!({
        "writerImage": "writer:1",
        "writerNamespaces": writer_namespaces,
        "pusher": {"image": "pusher:1"},
    });
    serde_json::from_value(settings).unwrap()
}

async fn load(
    env: &TestEnv,
    connection: &FaultyClient,
    settings: &Settings,
) -> Result<CaSecretData, Error> {
    let client = connection.client();
    let loading = authority::load_or_create(
        &client,
        &env.namespace,
        settings,
        &SystemClock,
        &SystemEntropy,
    );
    loading.await
}

async fn secret(env: &TestEnv) -> Option<Secret> {
    env.get(CA_SECRET_NAME).await
}

/// Returns a Secret with the labels of one that the operator created for a Writer.
fn writer_secret(name: &str) -> Value {
    let labels = json!({"app.kubernetes.io/managed-by": "pyramid-operator"});
    json!({"metadata": {"name": name, "labels": labels}})
}

#[tokio::test]
async fn ca_is_created_once_and_then_loaded() {
    let _shared = WEBHOOK_LOCK.read().await;
    let env = TestEnv::new("authority-first").await;
    // Unrelated Secrets do not prevent the creation.
    env.create::<Secret>(writer_secret("main-writer-kek")).await;
    let created = load(&env, &env.connection(), &settings(&[])).await.unwrap();
    let found = secret(&env).await.unwrap();
    assert_eq!(found.type_.as_deref(), Some("kubernetes.io/tls"));
    assert_eq!(found.metadata.owner_references, None);
    let keys: Vec<String> = found.data.clone().unwrap().into_keys().collect();
    assert_eq!(keys, ["tls.crt", "tls.key"]);
    let manager = found.metadata.managed_fields.clone().unwrap()[0]
        .manager
        .clone();
    assert_eq!(manager.as_deref(), Some("pyramid-operator"));

    let read = load(&env, &env.connection(), &settings(&[])).await.unwrap();
    assert!(read.is_same(&created));
    assert_eq!(read.trust_domain, created.trust_domain);
    assert_eq!(secret(&env).await.unwrap(), found);
}

#[tokio::test]
async fn concurrent_replicas_agree_on_one_ca() {
    const REPLICAS: usize = 4;
    let _shared = WEBHOOK_LOCK.read().await;
    let env = Arc::new(TestEnv::new("authority-at-once").await);
    // Every replica sees that the Secret is missing before any of them writes.
    let together = Arc::new(Barrier::new(REPLICAS));
    let mut tasks = JoinSet::new();
    for _ in 0..REPLICAS {
        let env = Arc::clone(&env);
        let connection = env.connection();
        connection.set_fault(ClientFault::SyncWrites(Arc::clone(&together)));
        tasks.spawn(async move { load(&env, &connection, &settings(&[])).await.unwrap() });
    }
    let all = tasks.join_all().await;
    assert_eq!(all.len(), REPLICAS);
    assert!(
        all.iter().all(|trust| trust.is_same(&all[0])),
        "the replicas use different CAs"
    );
    let read = load(&env, &env.connection(), &settings(&[])).await.unwrap();
    assert!(read.is_same(&all[0]));
}

#[tokio::test]
async fn ca_is_loaded_after_lost_create_response() {
    let _shared = WEBHOOK_LOCK.read().await;
    let env = TestEnv::new("authority-unheard").await;
    let connection = env.connection();
    connection.set_fault(ClientFault::LostResponse);
    let error = load(&env, &connection, &settings(&[])).await.unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with("create the Secret pyramid-ca: "), "{text}");
    let created = secret(&env).await.unwrap();
    let read = load(&env, &connection, &settings(&[])).await.unwrap();
    assert_eq!(secret(&env).await.unwrap(), created);
    let ByteString(root) = created.data.unwrap()["tls.crt"].clone();
    assert_eq!(read.bundle_pem.as_bytes(), root);
}

#[tokio::test]
async fn forbidden_read_is_not_treated_as_missing() {
    let _shared = WEBHOOK_LOCK.read().await;
    let env = TestEnv::new("authority-forbidden").await;
    let connection = env.connection();
    connection.set_fault(ClientFault::Forbidden);
    let error = load(&env, &connection, &settings(&[])).await.unwrap_err();
    let text = "read the Secret pyramid-ca: secrets \"pyramid-ca\" is forbidden: User \"stranger\" \
                cannot get resource \"secrets\" in API group \"\" in the namespace \
                \"authority-forbidden\"";
    assert_eq!(error.to_string(), text);
    assert_eq!(secret(&env).await, None);
    connection.set_fault(ClientFault::None);
    assert!(load(&env, &connection, &settings(&[])).await.is_ok());
}

#[tokio::test]
async fn ca_is_not_recreated_while_writer_secret_exists() {
    let _shared = WEBHOOK_LOCK.read().await;
    let env = TestEnv::new("authority-gone").await;
    let shop = TestEnv::new("authority-gone-shop").await;
    install_crds(&env.client).await;
    let spec = json!({"objectStore": {"bucket": "events"}});
    shop.create::<Writer>(json!({"metadata": {"name": "main"}, "spec": spec}))
        .await;
    shop.create::<Secret>(writer_secret("main-writer-tls"))
        .await;
    let connection = env.connection();
    let error = load(&env, &connection, &settings(&["authority-gone-shop"]))
        .await
        .unwrap_err();
    let Error::Gone { evidence, removal } = error else {
        panic!("{error}")
    };
    assert_eq!(evidence, "the Secret authority-gone-shop/main-writer-tls");
    let command = "`kubectl delete secret --namespace authority-gone-shop main-writer-tls`";
    assert_eq!(removal, command);
    assert_eq!(secret(&env).await, None);
    // The Secret is ignored if Writers are not allowed in its namespace.
    assert!(load(&env, &connection, &settings(&[])).await.is_ok());
    env.delete::<Secret>(CA_SECRET_NAME).await;
    shop.delete::<Secret>("main-writer-tls").await;
    shop.delete::<Writer>("main").await;
    assert!(
        load(&env, &connection, &settings(&["authority-gone-shop"]))
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn ca_that_appears_between_two_reads_is_loaded() {
    let _shared = WEBHOOK_LOCK.read().await;
    let env = TestEnv::new("authority-late").await;
    install_crds(&env.client).await;
    let connection = env.connection();
    let held = Arc::new(Barrier::new(2));
    connection.set_fault(ClientFault::LateResponse(Arc::clone(&held)));
    let settings = settings(&[]);
    let other_replica = async {
        held.wait().await;
        let created = load(&env, &env.connection(), &settings).await.unwrap();
        let spec = json!({"objectStore": {"bucket": "events"}});
        env.create::<Writer>(json!({"metadata": {"name": "main"}, "spec": spec}))
            .await;
        env.create::<Secret>(writer_secret("main-writer-tls")).await;
        held.wait().await;
        created
    };
    let (loaded, created) = tokio::join!(load(&env, &connection, &settings), other_replica);
    env.delete::<Writer>("main").await;
    assert!(loaded.unwrap().is_same(&created));
}

#[tokio::test]
async fn ca_is_not_recreated_while_webhook_has_a_bundle() {
    let _exclusive = WEBHOOK_LOCK.write().await;
    let env = TestEnv::new("authority-webhook").await;
    let root = Authority::generate("test.local", Duration::from_secs(86_400), &SystemClock);
    let configuration = |bundle: Value| {
        json!({
            "metadata": {"name": "pyramid-sidecar-injector"},
            "webhooks": [{
                "name": "inject.pyramid.dev",
                "admissionReviewVersions": ["v1"],
                "sideEffects": "None",
                "clientConfig": {"caBundle": bundle, "url": "https://localhost:1/"},
            }],
        })
    };
    let webhooks: Api<MutatingWebhookConfiguration> = Api::all(env.client.clone());
    let root = ByteString(root.unwrap().bundle_pem().as_bytes().to_vec());
    let root = serde_json::to_value(root).unwrap();
    // The chart creates the configuration without a bundle before the operator starts.
    for (bundle, is_created) in [(root, false), (Value::Null, true)] {
        let object = serde_json::from_value(configuration(bundle)).unwrap();
        webhooks
            .create(&PostParams::default(), &object)
            .await
            .unwrap();
        let loaded = load(&env, &env.connection(), &settings(&[])).await;
        webhooks
            .delete("pyramid-sidecar-injector", &DeleteParams::default())
            .await
            .unwrap();
        assert_eq!(secret(&env).await.is_some(), is_created);
        match loaded {
            Ok(_) => assert!(is_created),
            Err(Error::Gone { evidence, .. }) => assert_eq!(
                evidence,
                "the caBundle of MutatingWebhookConfiguration pyramid-sidecar-injector"
            ),
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn damaged_secret_is_reported_and_left_unchanged() {
    let _shared = WEBHOOK_LOCK.read().await;
    let env = TestEnv::new("authority-damaged").await;
    load(&env, &env.connection(), &settings(&[])).await.unwrap();
    let good = secret(&env).await.unwrap();
    // The API server does not allow removing a key from a TLS Secret, so corrupt it instead.
    let damage = json!({"data": {"tls.key": ByteString(b"junk".to_vec())}});
    let damaged = env.patch::<Secret>(CA_SECRET_NAME, damage).await;
    let error = load(&env, &env.connection(), &settings(&[]))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Damaged(_)), "{error}");
    assert_eq!(secret(&env).await.unwrap(), damaged);
    env.patch::<Secret>(CA_SECRET_NAME, json!({"data": good.data}))
        .await;
    assert!(load(&env, &env.connection(), &settings(&[])).await.is_ok());
}

#[tokio::test]
async fn watch_applies_valid_updates_and_ignores_invalid_ones() {
    let _shared = WEBHOOK_LOCK.read().await;
    let env = TestEnv::new("authority-watched").await;
    let created = load(&env, &env.connection(), &settings(&[])).await.unwrap();
    let root = created.bundle_pem.clone();
    let next = Authority::generate(
        &created.trust_domain,
        Duration::from_secs(86_400),
        &SystemClock,
    );
    let next = next.unwrap().bundle_pem().to_owned();
    let (sender, trust) = watch::channel(Arc::new(created));
    let shutdown = CancellationToken::new();
    let mut tasks = JoinSet::new();
    tasks.spawn(authority::watch(
        env.client.clone(),
        env.namespace.clone(),
        settings(&[]),
        sender,
        shutdown.clone(),
    ));
    let trusted = || trust.borrow().bundle_pem.clone();
    let both = bundle::join(&[&root, &next]).unwrap();
    let with_next = json!({"data": {"next.crt": ByteString(next.clone().into_bytes())}});
    env.patch::<Secret>(CA_SECRET_NAME, with_next.clone()).await;
    wait_until("both roots are trusted", DEADLINE, async || {
        Ok(trusted() == both)
    })
    .await
    .unwrap();

    // Write junk, then a valid Secret. Once the latter is applied, the junk has been processed.
    let good = secret(&env).await.unwrap().data;
    let junk = ByteString(b"junk".to_vec());
    env.patch::<Secret>(
        CA_SECRET_NAME,
        json!({"data": {"tls.key": junk, "next.crt": null}}),
    )
    .await;
    env.delete::<Secret>(CA_SECRET_NAME).await;
    assert_eq!(trusted(), both);
    let without = json!({
        "metadata": {"name": CA_SECRET_NAME},
        "type": "kubernetes.io/tls",
        "data": {"tls.crt": good.as_ref().unwrap()["tls.crt"], "tls.key": good.unwrap()["tls.key"]},
    });
    let mut seen = trust.clone();
    seen.mark_unchanged();
    env.create::<Secret>(without).await;
    seen.changed().await.unwrap();
    assert_eq!(trusted(), root);
    shutdown.cancel();
    tasks.join_next().await.unwrap().unwrap();
}

/// A clock that is this many hours ahead.
struct HoursAhead(u64);

impl Clock for HoursAhead {
    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms() + self.0 * 3_600_000
    }
}

#[tokio::test]
async fn two_operators_take_each_rotation_step_once() {
    let _shared = WEBHOOK_LOCK.read().await;
    let env = TestEnv::new("authority-rotated").await;
    let settings = settings(&[]);
    let secrets = env.api::<Secret>();
    let old = load(&env, &env.connection(), &settings).await.unwrap();
    let request = json!({"metadata": {"annotations": {"pyramid.dev/rotate-root": "leak"}}});
    env.patch::<Secret>(CA_SECRET_NAME, request).await;
    let mut keys = Vec::new();
    // Each step takes two updates: one changes the roots, and one starts the wait or ends it all.
    for hours in [0, 0, 2, 2, 4, 4] {
        let trust = load(&env, &env.connection(), &settings).await.unwrap();
        let read = secret(&env).await.unwrap();
        let plan = || rotation::plan(&read, &trust, &[], &settings, &HoursAhead(hours));
        let first = plan().unwrap().unwrap();
        let second = plan().unwrap().unwrap();
        first.write(&secrets).await.unwrap();
        let written = secret(&env).await.unwrap();
        let error = second.write(&secrets).await.unwrap_err().to_string();
        assert!(error.contains("the object has been modified"), "{error}");
        assert_eq!(secret(&env).await.unwrap(), written);
        keys.push(
            written
                .data
                .unwrap()
                .into_keys()
                .collect::<Vec<_>>()
                .join(" "),
        );
    }
    keys.dedup();
    let expected = [
        "next.crt next.key tls.crt tls.key",
        "previous.crt tls.crt tls.key",
        "tls.crt tls.key",
    ];
    assert_eq!(keys, expected);
    assert!(!rotation::is_rotating(&secret(&env).await.unwrap()));
    let new = load(&env, &env.connection(), &settings).await.unwrap();
    assert_ne!(new.bundle_pem, old.bundle_pem);
    assert_eq!(new.trust_domain, old.trust_domain);
}
