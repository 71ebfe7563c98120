//! Tests certificate renewal, with lifetimes of a few minutes, and the rotation of the root.

use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::Value;
use tokio::time::{interval, timeout};

use super::metrics::{PodMetrics, operators};
use super::shop::{CONSUMER_DEPLOYMENT, Shop, TIMEOUT_FLAG};

/// The lifetime of the Pods' certificates.
pub(crate) const POD_CERT_LIFETIME_SECONDS: u32 = 360;
/// The interval between certificate checks. With the lifetimes in `CHART_VALUES`, every certificate
/// is renewed within 4 minutes, and more frequent checks would only slow down other scenarios.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

const CA_SECRET: &str = "secret/pyramid-ca";
/// The arguments with which `kubectl` changes an annotation of the CA Secret.
const ANNOTATE_CA: [&str; 3] = ["annotate", "--overwrite", CA_SECRET];

/// A program that holds a certificate, and the prefix of its metrics.
#[derive(Clone, Copy, Debug)]
struct CertificateHolder<'a> {
    metrics: PodMetrics<'a>,
    prefix: &'static str,
}

/// The certificate metrics of a [`CertificateHolder`].
#[derive(Clone, Copy, Debug, PartialEq)]
struct CertificateStats {
    /// The expiry time in Unix seconds.
    not_after: f64,
    reload_failures: u64,
}

impl CertificateHolder<'_> {
    async fn stats(self) -> anyhow::Result<CertificateStats> {
        let Self { metrics, prefix } = self;
        let failures = format!("{prefix}_certificate_reload_failures_total");
        let not_after = format!("{prefix}_certificate_not_after_timestamp_seconds");
        Ok(CertificateStats {
            not_after: metrics.gauge(&not_after).await?,
            reload_failures: metrics.sum(&failures, &[]).await?,
        })
    }

    /// Returns the Pod's uid and the restart counts of its containers.
    async fn restart_info(self) -> anyhow::Result<String> {
        let PodMetrics {
            cluster,
            namespace,
            pod,
            ..
        } = self.metrics;
        let columns = "jsonpath={.metadata.uid} {.status.containerStatuses[*].restartCount} \
                       {.status.initContainerStatuses[*].restartCount}";
        cluster
            .kubectl(&["get", "pod", pod, "-n", namespace, "-o", columns])
            .await
    }
}

/// The Writer, operators and pushers reload renewed certificates and follow a rotation of the root.
/// None of them restarts, and no append fails.
pub(crate) async fn renewal_and_rotation_fail_no_append(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::open_under_load(cluster, "renewed").await?;
    let failed_at_start = shop.failed_appends().await?;
    let pushers = [
        shop.pod_name("orders-projector").await?,
        shop.pod_name("orders-producer").await?,
    ];
    let operators = operators(cluster).await?;
    ensure!(operators.len() == 2, "operators: {operators:?}");
    let writer = CertificateHolder {
        metrics: PodMetrics::for_default_writer(cluster),
        prefix: "pyramid_writer",
    };
    let pushers = pushers.iter().map(|pod| CertificateHolder {
        metrics: PodMetrics::for_pusher(cluster, shop.namespace, pod),
        prefix: "pyramid_pusher",
    });
    let operators = operators.iter().map(|pod| CertificateHolder {
        metrics: PodMetrics::for_operator(cluster, pod),
        prefix: "pyramid_operator",
    });
    let holders: Vec<_> = [writer]
        .into_iter()
        .chain(pushers)
        .chain(operators)
        .collect();
    let mut before = Vec::new();
    for holder in &holders {
        before.push((holder.stats().await?, holder.restart_info().await?));
    }

    for (holder, (first, _)) in holders.iter().zip(&before) {
        let renewed = async {
            let mut ticks = interval(POLL_INTERVAL);
            loop {
                ticks.tick().await;
                shop.wait_more_orders(1).await?;
                // A failed scrape is retried.
                let Ok(now) = holder.stats().await else {
                    continue;
                };
                if now.not_after > first.not_after {
                    return anyhow::Ok(());
                }
            }
        };
        timeout(DEADLINE, renewed)
            .await
            .with_context(|| format!("{holder:?} still uses {first:?}"))??;
    }

    Box::pin(rotate_root(&shop, &holders)).await?;
    for (holder, (first, restart_info)) in holders.iter().zip(&before) {
        let now = holder.stats().await?;
        ensure!(
            now.reload_failures == first.reload_failures,
            "{holder:?}: {first:?}, then {now:?}"
        );
        let restart_info = restart_info.as_str();
        let now = holder.restart_info().await?;
        ensure!(
            restart_info == now,
            "{holder:?} was restarted: {restart_info}, then {now}"
        );
    }

    // New connections now use only the new root: from the API server to the webhook, and from the
    // pusher to the issuer and the Writer.
    shop.check_new_stream().await?;
    shop.kubectl(&["rollout", "restart", CONSUMER_DEPLOYMENT])
        .await?;
    shop.kubectl(&["rollout", "status", CONSUMER_DEPLOYMENT, TIMEOUT_FLAG])
        .await?;
    shop.wait_more_orders(1).await?;
    let failed = shop.failed_appends().await?;
    ensure!(failed == failed_at_start, "appends failed: {failed:#?}");
    shop.finish_and_delete().await
}

/// Requests a rotation. Each step would wait an hour for clients that the operator cannot observe,
/// so this ends the wait once `holders` have followed.
async fn rotate_root(shop: &Shop<'_>, holders: &[CertificateHolder<'_>]) -> anyhow::Result<()> {
    let cluster = shop.cluster;
    let system = Shop::system(shop.cluster);
    let old = system.get(&[CA_SECRET], r"{.data.tls\.crt}").await?;
    system
        .kubectl(&[&ANNOTATE_CA[..], &["pyramid.dev/rotate-root=leak"]].concat())
        .await?;
    for step in [
        "Step 1 of 3, both roots are trusted",
        "Step 2 of 3, the new root signs",
    ] {
        wait_root_status(&system, &format!("{step}. Waiting for clients until")).await?;
        let state = system.get(
            &[CA_SECRET],
            r"{.metadata.annotations.pyramid\.dev/root-state}",
        );
        let mut state: Value = serde_json::from_str(&state.await?)?;
        // The step is first recorded after the roots have changed, and a pusher renews its
        // certificate after that. The operator has already checked the Writer.
        let started_ms = state["step"]["startedMs"]
            .as_f64()
            .context("the step has no start")?;
        let expiry_min = started_ms / 1000.0 + f64::from(POD_CERT_LIFETIME_SECONDS);
        for holder in holders
            .iter()
            .filter(|holder| holder.prefix == "pyramid_pusher")
        {
            let has_renewed = async || Ok(holder.stats().await?.not_after >= expiry_min);
            cluster
                .wait_for(&format!("{holder:?} follows {step}"), DEADLINE, has_renewed)
                .await?;
        }
        let pod = shop
            .dry_run_pod(&["--annotations=pyramid.dev/append=orders"])
            .await?;
        ensure!(pod.success, "the webhook fails in {step}: {pod:?}");
        *state
            .pointer_mut("/step/publishedMs")
            .context("the step has no wait")? = 0.into();
        let state = format!("pyramid.dev/root-state={state}");
        system
            .kubectl(&[&ANNOTATE_CA[..], &[state.as_str()]].concat())
            .await?;
    }
    wait_root_status(&system, "Idle.").await?;
    let new = system.get(&[CA_SECRET], r"{.data.tls\.crt}").await?;
    let webhook = ["mutatingwebhookconfiguration/pyramid-sidecar-injector"];
    let trusted = system
        .get(&webhook, "{.webhooks[0].clientConfig.caBundle}")
        .await?;
    ensure!(
        new != old && trusted == new,
        "the root is {new}, and the webhook trusts {trusted}"
    );
    Ok(())
}

async fn wait_root_status(system: &Shop<'_>, start: &str) -> anyhow::Result<()> {
    let is_reached = async || {
        let path = r"{.metadata.annotations.pyramid\.dev/root-status}";
        let status = system.get(&[CA_SECRET], path).await?;
        ensure!(status.starts_with(start), "the status is {status:?}");
        Ok(true)
    };
    system.cluster.wait_for(start, DEADLINE, is_reached).await
}
