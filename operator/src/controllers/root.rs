//! The controller that rotates the root. It finds what still lacks the current roots, and writes
//! the updates that [`rotation`] plans. The other controllers distribute the roots.

use std::sync::Arc;

use futures::{StreamExt as _, stream};
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kube::runtime::events::EventType;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, Resource as _, ResourceExt as _};
use pyramid_crds::writer::pod_name;
use pyramid_protocol::bootstrap::TRUST_BUNDLE_KEY;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::SystemClock;
use pyramid_runtime::text::error_chain;
use pyramid_tls::bundle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::controllers::cache::Cache;
use crate::controllers::cache::writers::WriterName;
use crate::controllers::writer::SLOTS;
use crate::metrics::Controller;
use crate::pki::authority::{CA_SECRET_NAME, Error, WEBHOOK_CONFIGURATION, WRITER_SECRET_SUFFIX};
use crate::pki::rotation::{self, Blocker, RootStatus};
use crate::pki::{self, CaSecretData};

/// The number of Writers that are checked concurrently.
const CONCURRENCY: usize = 4;

/// Runs until `shutdown`. It polls, because most of what a step waits for has no watch.
pub(crate) async fn run(cache: Arc<Cache>, shutdown: CancellationToken) {
    let context = &cache.context;
    let polling = async {
        loop {
            let start = Instant::now();
            let result = Box::pin(reconcile(&cache)).await;
            context
                .metrics
                .record_reconcile(Controller::Root, result.is_ok(), start.elapsed());
            if let Err(error) = result {
                tracing::warn!(
                    "checking the root failed, retrying: {}",
                    error_chain(&error)
                );
            }
            sleep(context.settings.waits.stats()).await;
        }
    };
    shutdown.run_until_cancelled(polling).await;
}

async fn reconcile(cache: &Arc<Cache>) -> Result<(), Error> {
    let context = &*cache.context;
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), &context.namespace);
    let secret = secrets.get(CA_SECRET_NAME).await;
    let secret = secret.map_err(Error::api("read the Secret pyramid-ca"))?;
    let in_use = cache.trust_domain();
    let update = match CaSecretData::reload(&secret, &context.settings, &in_use) {
        Ok(trust) => {
            let trust = Arc::new(trust);
            let blockers = if rotation::is_rotating(&secret) {
                find_blockers(cache, &trust).await?
            } else {
                Vec::new()
            };
            rotation::plan(&secret, &trust, &blockers, &context.settings, &SystemClock)?
        }
        Err(error) => rotation::plan_refusal(&secret, &in_use, &error),
    };
    let Some(update) = update else { return Ok(()) };
    update.write(&secrets).await?;
    let Some(RootStatus {
        message,
        is_warning,
    }) = update.status
    else {
        return Ok(());
    };
    let object = secret.object_ref(&());
    if is_warning {
        tracing::warn!("the root needs attention: {message}");
        context
            .publish_distinct_event(&object, EventType::Warning, "RootWarning", &message)
            .await;
    } else {
        tracing::info!("the status of the root changed: {message}");
        context
            .publish_distinct_event(&object, EventType::Normal, "RootStatus", &message)
            .await;
    }
    Ok(())
}

async fn find_blockers(
    cache: &Arc<Cache>,
    trust: &Arc<CaSecretData>,
) -> Result<Vec<Blocker>, Error> {
    let context = &cache.context;
    let webhooks: Api<MutatingWebhookConfiguration> = Api::all(context.client.clone());
    let configuration = webhooks.get_opt(WEBHOOK_CONFIGURATION).await;
    let configuration = configuration.map_err(Error::api("read the webhook's CA bundle"))?;
    let mut blockers = Vec::new();
    if configuration.is_some_and(|it| !webhook_has_roots(&it, &trust.bundle_pem)) {
        blockers.push(Blocker::Webhook);
    }
    for map in cache.stores.bootstraps.state() {
        let name = map.namespace().unwrap_or_default();
        let namespace = cache.stores.namespaces.get(&ObjectRef::new(&name));
        // A terminating namespace accepts no new ConfigMap, and its Pods are being deleted.
        let is_terminating = namespace.is_some_and(|it| it.metadata.deletion_timestamp.is_some());
        if !is_terminating && !config_map_has_bundle(&map, &trust.bundle_pem) {
            blockers.push(Blocker::ConfigMap(name));
        }
    }
    let mut checks = Vec::new();
    for writer in cache.stores.writers.state() {
        let namespace = writer.namespace().unwrap_or_default();
        if context.settings.allows_writers_in(&namespace) {
            let name = WriterName {
                namespace,
                name: writer.name_any(),
            };
            checks.push(check_writer(Arc::clone(context), Arc::clone(trust), name));
        }
    }
    let found: Vec<Vec<Blocker>> = stream::iter(checks)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await;
    blockers.extend(found.into_iter().flatten());
    Ok(blockers)
}

/// The order of the roots does not matter here, and a user may have written them.
fn webhook_has_roots(configuration: &MutatingWebhookConfiguration, bundle_pem: &str) -> bool {
    configuration.webhooks.iter().flatten().all(|webhook| {
        webhook
            .client_config
            .ca_bundle
            .as_ref()
            .is_some_and(|ByteString(pem)| {
                bundle::digest(&String::from_utf8_lossy(pem)) == bundle::digest(bundle_pem)
            })
    })
}

/// The order of the roots matters here, because a change makes pushers renew their certificates.
fn config_map_has_bundle(map: &ConfigMap, bundle_pem: &str) -> bool {
    let stored = map
        .data
        .as_ref()
        .and_then(|data| data.get(TRUST_BUNDLE_KEY));
    stored.is_some_and(|stored| stored == bundle_pem)
}

/// Returns the blockers of one Writer. Whatever cannot be read is one.
async fn check_writer(
    context: Arc<Context>,
    trust: Arc<CaSecretData>,
    writer: WriterName,
) -> Vec<Blocker> {
    let WriterName { namespace, name } = writer;
    let secret_name = format!("{name}{WRITER_SECRET_SUFFIX}");
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), &namespace);
    let (serial, is_outdated) = match secrets.get_opt(&secret_name).await {
        Ok(Some(secret)) => {
            let serial = pki::current_serial(&trust, &secret, &SystemClock);
            let is_outdated = serial.is_none();
            (serial, is_outdated)
        }
        // Without a Secret no replica starts, but one may still be running.
        Ok(None) => (None, false),
        Err(_) => (None, true),
    };
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), &namespace);
    let mut blockers = Vec::new();
    for ordinal in 0..SLOTS {
        let pod_name = pod_name(&name, ordinal);
        let is_current = match pods.get_opt(&pod_name).await {
            // The Secret of a Writer without Pods is updated before it gets one.
            Ok(Some(_)) if is_outdated => {
                return vec![Blocker::Secret(format!("{namespace}/{secret_name}"))];
            }
            Ok(Some(pod)) if is_running(&pod) => {
                let uid = pod.uid().unwrap_or_default();
                let info = match context.writers.replica(&namespace, &name, ordinal) {
                    Ok(replica) => replica.get_info(&uid).await,
                    Err(error) => Err(error),
                };
                info.is_ok_and(|info| has_loaded(&info, &trust.bundle_pem, serial.as_deref()))
            }
            // The replica reads the Secret when it starts.
            Ok(_) => true,
            Err(_) => false,
        };
        if !is_current {
            blockers.push(Blocker::Replica(format!("{namespace}/{pod_name}")));
        }
    }
    blockers
}

/// A Pod on an unreachable node keeps its last status, and so counts as running.
fn is_running(pod: &Pod) -> bool {
    let containers = pod
        .status
        .as_ref()
        .and_then(|status| status.container_statuses.as_ref());
    let mut states = containers
        .into_iter()
        .flatten()
        .filter_map(|it| it.state.as_ref());
    states.any(|state| state.running.is_some())
}

/// Returns whether a replica uses the bundle, and the certificate with this serial number.
fn has_loaded(info: &pb::GetInfoResponse, bundle_pem: &str, serial: Option<&str>) -> bool {
    serial == Some(info.serving_certificate_serial.as_str())
        && bundle::digest(bundle_pem).is_ok_and(|it| bundle::hex(&it) == info.trust_bundle_sha256)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use kube::client::Body;
    use pyramid_tls::Authority;
    use serde_json::{Value, json};

    use super::*;
    use crate::settings::Settings;

    fn authority() -> Authority {
        Authority::generate("test.local", Duration::from_secs(1 << 24), &SystemClock).unwrap()
    }

    /// Checks a Writer whose replicas do not respond. The first one is running, and the second one
    /// is waiting to be restarted.
    async fn check(trust: &Arc<CaSecretData>, secret: Value) -> Vec<Blocker> {
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let pod =
                |state: &str| json!({"status": {"containerStatuses": [{"state": {state: {}}}]}});
            let (code, body) = match request.uri().path().rsplit('/').next().unwrap() {
                "main-writer-tls" => (200, secret.clone()),
                "main-writer-0" => (200, pod("running")),
                "main-writer-1" => (200, pod("waiting")),
                _ => (
                    404,
                    json!({"status": "Failure", "reason": "NotFound", "code": 404}),
                ),
            };
            let body = Body::from(body.to_string().into_bytes());
            let response = http::Response::builder().status(code).body(body).unwrap();
            async move { Ok::<_, Infallible>(response) }
        });
        let context = Context::for_tests(kube::Client::new(server, "shop"), Settings::for_tests());
        let writer = WriterName {
            namespace: "shop".to_owned(),
            name: "main".to_owned(),
        };
        Box::pin(check_writer(Arc::new(context), Arc::clone(trust), writer)).await
    }

    #[tokio::test(start_paused = true)]
    async fn outdated_secret_and_silent_replica_are_blockers() {
        let old = authority();
        let new = authority();
        let both = bundle::join(&[new.bundle_pem(), old.bundle_pem()]).unwrap();
        let secret = |trust: &CaSecretData| {
            let key = pki::WriterKey {
                namespace: "shop",
                name: "main",
            };
            let secret = pki::writer_secret(trust, &Settings::for_tests(), key, None, &SystemClock);
            json!(secret.unwrap())
        };
        let [mut old, mut new] = [old, new].map(CaSecretData::from_authority);
        let old_bundle = secret(&new);
        old.bundle_pem = both.clone();
        new.bundle_pem = both;
        let old_signer = secret(&old);
        let current = secret(&new);
        let trust = Arc::new(new);
        for outdated in [old_bundle, old_signer] {
            let expected = [Blocker::Secret("shop/main-writer-tls".to_owned())];
            assert_eq!(check(&trust, outdated).await, expected);
        }
        let expected = [Blocker::Replica("shop/main-writer-0".to_owned())];
        assert_eq!(check(&trust, current).await, expected);
    }

    #[test]
    fn replica_must_have_both_the_bundle_and_the_certificate() {
        let root = authority();
        let other = authority();
        let info = pb::GetInfoResponse {
            trust_bundle_sha256: bundle::hex(&bundle::digest(root.bundle_pem()).unwrap()),
            serving_certificate_serial: "41".to_owned(),
            ..pb::GetInfoResponse::default()
        };
        assert!(has_loaded(&info, root.bundle_pem(), Some("41")));
        assert!(!has_loaded(&info, other.bundle_pem(), Some("41")));
        assert!(!has_loaded(&info, root.bundle_pem(), Some("42")));
        assert!(!has_loaded(&info, root.bundle_pem(), None));
    }

    #[test]
    fn order_of_roots_matters_to_pushers_but_not_to_the_webhook() {
        let old = authority();
        let new = authority();
        let old = old.bundle_pem();
        let new = new.bundle_pem();
        let wanted = [new, old].concat();
        let reversed = [old, new].concat();
        for (stored, expected) in [
            (&*wanted, (true, true)),
            (&*reversed, (false, true)),
            (old, (false, false)),
        ] {
            let map = serde_json::from_value(json!({"data": {"ca.crt": stored}})).unwrap();
            let webhook = json!({"clientConfig": {"caBundle": ByteString(stored.into())}});
            let webhooks = serde_json::from_value(json!({"webhooks": [webhook]})).unwrap();
            let found = (
                config_map_has_bundle(&map, &wanted),
                webhook_has_roots(&webhooks, &wanted),
            );
            assert_eq!(found, expected);
        }
    }
}
