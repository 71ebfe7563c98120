//! Keeps the `caBundle` of the webhook configuration up to date.
//!
//! The chart omits `caBundle`, so that an upgrade does not reset it. The operator owns the field
//! through a separate field manager and writes it whenever the bytes differ. The value is the whole
//! trust bundle rather than the leaf, which would stop working at its first renewal.
//!
//! Only the leader replaces an existing bundle, because replicas that learn of a new root at
//! different times would undo each other's writes. Any replica fills in a missing bundle, as after
//! an installation: a lease left by an earlier installation has to expire before there is a leader,
//! and until then Pods that request a pusher would be refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::TryStreamExt as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhook, MutatingWebhookConfiguration};
use kube::Api;
use kube::api::{Patch, PatchParams};
use kube::runtime::{WatchStreamExt as _, watcher};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::kubernetes::{CA_MANAGER, error_message, watch_backoff, watch_config};
use crate::metrics::Controller;
use crate::pki::authority::{WEBHOOK_CONFIGURATION, has_root};

/// The delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Determines which bundles a replica writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteMode {
    /// The leader replaces any bundle that differs.
    Replace,
    /// Every replica fills in a missing bundle.
    Fill,
}

/// A flag that is set once the webhook configuration has a bundle or turns out not to exist. It is
/// never cleared, because an unready replica would also stop issuing certificates. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct BundleReadyFlag(Arc<AtomicBool>);

impl BundleReadyFlag {
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the patch to apply, or `None` if every webhook is up to date.
///
/// The patch contains only the owned field, but for all webhooks, because server-side apply removes
/// what is omitted. It includes the UID so that it never applies to a recreated configuration. If
/// the configuration was deleted, the API server refuses the patch as incomplete.
fn patch(
    configuration: &MutatingWebhookConfiguration,
    bundle_pem: &str,
    mode: WriteMode,
) -> Option<Value> {
    let bundle = ByteString(bundle_pem.as_bytes().to_vec());
    let webhooks = configuration.webhooks.as_deref().unwrap_or_default();
    let is_current = |webhook: &MutatingWebhook| match mode {
        WriteMode::Replace => webhook.client_config.ca_bundle.as_ref() == Some(&bundle),
        WriteMode::Fill => has_root(webhook),
    };
    if webhooks.iter().all(is_current) {
        return None;
    }
    let webhooks: Vec<Value> = webhooks
        .iter()
        .map(|webhook| {
            let old = webhook.client_config.ca_bundle.as_ref();
            let bundle = old.filter(|_| is_current(webhook)).unwrap_or(&bundle);
            json!({"name": webhook.name, "clientConfig": {"caBundle": bundle}})
        })
        .collect();
    Some(json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": WEBHOOK_CONFIGURATION, "uid": configuration.metadata.uid},
        "webhooks": webhooks,
    }))
}

/// Replaces outdated bundles until `shutdown`. Only the leader runs this.
pub(crate) async fn run(context: Arc<Context>, shutdown: CancellationToken) {
    reconcile(
        context,
        WriteMode::Replace,
        BundleReadyFlag::default(),
        shutdown,
    )
    .await;
}

/// Fills in missing bundles until `shutdown`, and sets `filled` once none is missing.
pub(crate) async fn fill_missing(
    context: Arc<Context>,
    filled: BundleReadyFlag,
    shutdown: CancellationToken,
) {
    reconcile(context, WriteMode::Fill, filled, shutdown).await;
}

async fn reconcile(
    context: Arc<Context>,
    mode: WriteMode,
    filled: BundleReadyFlag,
    shutdown: CancellationToken,
) {
    if !context.settings.writes_webhook_bundle {
        // The chart sets the bundle, and the operator has no permission to change it.
        filled.set();
        shutdown.cancelled().await;
        return;
    }
    let api: Api<MutatingWebhookConfiguration> = Api::all(context.client.clone());
    let by_name = watch_config().fields(&format!("metadata.name={WEBHOOK_CONFIGURATION}"));
    let events = watcher(api.clone(), by_name).backoff(watch_backoff());
    let mut events = std::pin::pin!(events);
    let mut trust = context.trust.clone();
    let mut observed: Option<MutatingWebhookConfiguration> = None;
    let mut needs_retry = false;
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            event = events.try_next() => match event {
                Ok(Some(watcher::Event::Apply(it) | watcher::Event::InitApply(it))) => {
                    observed = Some(it);
                }
                // After `Init`, the configuration only exists if it is listed before `InitDone`.
                Ok(Some(watcher::Event::Delete(_) | watcher::Event::Init)) => observed = None,
                Ok(Some(watcher::Event::InitDone)) => {
                    if observed.is_none() {
                        filled.set();
                    }
                    continue;
                }
                Ok(None) => return,
                Err(error) => {
                    tracing::debug!(%error, "watching the webhook {WEBHOOK_CONFIGURATION} failed, retrying");
                    continue;
                }
            },
            changed = trust.changed() => if changed.is_err() { return },
            () = sleep(RETRY_DELAY), if needs_retry => {}
        }
        let bundle_pem = trust.borrow_and_update().bundle_pem.clone();
        let Some(apply) = observed
            .as_ref()
            .and_then(|it| patch(it, &bundle_pem, mode))
        else {
            if observed.is_some() {
                filled.set();
            }
            needs_retry = false;
            continue;
        };
        let started = Instant::now();
        let params = PatchParams::apply(CA_MANAGER).force();
        let applied = api
            .patch(WEBHOOK_CONFIGURATION, &params, &Patch::Apply(apply))
            .await;
        context.metrics.record_reconcile(
            Controller::WebhookBundle,
            applied.is_ok(),
            started.elapsed(),
        );
        needs_retry = applied.is_err();
        match applied {
            Ok(written) => {
                observed = Some(written);
                filled.set();
                context.metrics.bundle_writes.inc();
                tracing::info!("updated the webhook's CA bundle");
            }
            Err(error) => {
                let cause = error_message(&error);
                tracing::warn!("updating the webhook's CA bundle failed, retrying: {cause}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configuration(bundles: &[Option<&str>]) -> MutatingWebhookConfiguration {
        let webhooks: Vec<Value> = bundles
            .iter()
            .zip(["inject.pyramid.dev", "other.pyramid.dev"])
            .map(|(bundle, name)| {
                let bundle = bundle.map(|bundle| ByteString(bundle.as_bytes().to_vec()));
                json!({
                    "name": name,
                    "admissionReviewVersions": ["v1"],
                    "sideEffects": "None",
                    "clientConfig": {"caBundle": bundle},
                })
            })
            .collect();
        serde_json::from_value(json!({
            "metadata": {"name": WEBHOOK_CONFIGURATION, "uid": "uid-1"},
            "webhooks": webhooks,
        }))
        .unwrap()
    }

    #[test]
    fn leader_replaces_a_bundle_that_differs() {
        // The bundle is "root\n" in base64.
        let expected = json!({
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "MutatingWebhookConfiguration",
            "metadata": {"name": WEBHOOK_CONFIGURATION, "uid": "uid-1"},
            "webhooks": [
                {"name": "inject.pyramid.dev", "clientConfig": {"caBundle": "cm9vdAo="}},
            ],
        });
        for old in [None, Some(""), Some("root"), Some("other\n")] {
            let result = patch(&configuration(&[old]), "root\n", WriteMode::Replace);
            assert_eq!(result, Some(expected.clone()), "{old:?}");
        }
        let current = configuration(&[Some("root\n")]);
        assert_eq!(patch(&current, "root\n", WriteMode::Replace), None);
    }

    #[test]
    fn follower_only_fills_in_missing_bundles() {
        for full in [
            &[Some("root\n")][..],
            &[Some("other\n")],
            &[Some("other\n"), Some("root\n")],
        ] {
            assert_eq!(
                patch(&configuration(full), "root\n", WriteMode::Fill),
                None,
                "{full:?}"
            );
        }
        for empty in [None, Some("")] {
            let written = patch(
                &configuration(&[Some("other\n"), empty]),
                "root\n",
                WriteMode::Fill,
            )
            .unwrap();
            // The bundles are "other\n" and "root\n" in base64.
            let expected = json!([
                {"name": "inject.pyramid.dev", "clientConfig": {"caBundle": "b3RoZXIK"}},
                {"name": "other.pyramid.dev", "clientConfig": {"caBundle": "cm9vdAo="}},
            ]);
            assert_eq!(written["webhooks"], expected, "{empty:?}");
        }
    }

    #[test]
    fn patch_covers_all_webhooks_if_one_differs() {
        let one_old = configuration(&[Some("root\n"), None]);
        let written = patch(&one_old, "root\n", WriteMode::Replace).unwrap();
        assert_eq!(written["webhooks"].as_array().unwrap().len(), 2);
        assert_eq!(
            patch(
                &configuration(&[Some("root\n"); 2]),
                "root\n",
                WriteMode::Replace
            ),
            None
        );
    }

    #[test]
    fn configuration_without_webhooks_is_ignored() {
        for mode in [WriteMode::Replace, WriteMode::Fill] {
            assert_eq!(patch(&configuration(&[]), "root\n", mode), None);
            assert_eq!(
                patch(&MutatingWebhookConfiguration::default(), "root\n", mode),
                None
            );
        }
    }
}
