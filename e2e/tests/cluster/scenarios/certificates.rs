//! Tests certificate renewal, with lifetimes of a few minutes.

use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use tokio::time::{interval, timeout};

use super::metrics::{PodMetrics, operators};
use super::shop::{CONSUMER_DEPLOYMENT, Shop, TIMEOUT_FLAG};

/// The lifetime of the Pods' certificates.
pub(crate) const POD_CERT_LIFETIME_SECONDS: u32 = 360;
/// The interval between certificate checks. With the lifetimes in `CHART_VALUES`, every certificate
/// is renewed within 4 minutes, and more frequent checks would only slow down other scenarios.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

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
    reloads: u64,
    reload_failures: u64,
}

impl CertificateHolder<'_> {
    async fn stats(self) -> anyhow::Result<CertificateStats> {
        let Self { metrics, prefix } = self;
        let counted = async |what: &str| {
            metrics.sum(&format!("{prefix}_certificate_{what}_total"), &[]).await
        };
        let not_after = format!("{prefix}_certificate_not_after_timestamp_seconds");
        Ok(CertificateStats {
            not_after: metrics.gauge(&not_after).await?,
            reloads: counted("reloads").await?,
            reload_failures: counted("reload_failures").await?,
        })
    }

    /// Returns the Pod's uid and the restart counts of its containers.
    async fn restart_info(self) -> anyhow::Result<String> {
        let PodMetrics { cluster, namespace, pod, .. } = self.metrics;
        let columns = "jsonpath={.metadata.uid} {.status.containerStatuses[*].restartCount} \
                       {.status.initContainerStatuses[*].restartCount}";
        cluster.kubectl(&["get", "pod", pod, "-n", namespace, "-o", columns]).await
    }
}

/// The Writer, operators and pushers reload renewed certificates without restarting, and delivery
/// is not interrupted.
pub(crate) async fn renewal_needs_no_restart(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::open(cluster, "renewed").await?;
    let pushers =
        [shop.pod_name("orders-projector").await?, shop.pod_name("orders-producer").await?];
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
    let holders: Vec<_> = [writer].into_iter().chain(pushers).chain(operators).collect();
    let mut before = Vec::new();
    for holder in &holders {
        before.push((holder.stats().await?, holder.restart_info().await?));
    }

    for (holder, (first, restart_info)) in holders.iter().zip(&before) {
        let renewed = async {
            let mut ticks = interval(POLL_INTERVAL);
            loop {
                ticks.tick().await;
                shop.wait_more_orders(1).await?;
                // A failed scrape is retried.
                let Ok(now) = holder.stats().await else { continue };
                if now.not_after > first.not_after {
                    return anyhow::Ok(now);
                }
            }
        };
        let now = timeout(DEADLINE, renewed)
            .await
            .with_context(|| format!("{holder:?} still uses {first:?}"))??;
        ensure!(
            now.reloads > first.reloads && now.reload_failures == first.reload_failures,
            "{holder:?}: {first:?}, then {now:?}"
        );
        let (restart_info, now) = (restart_info.as_str(), holder.restart_info().await?);
        ensure!(restart_info == now, "{holder:?} was restarted: {restart_info}, then {now}");
    }

    // New connections now use only renewed certificates: from the pusher to the issuer and the
    // Writer, and from the operator to the Writer.
    shop.check_new_stream().await?;
    shop.kubectl(&["rollout", "restart", CONSUMER_DEPLOYMENT]).await?;
    shop.kubectl(&["rollout", "status", CONSUMER_DEPLOYMENT, TIMEOUT_FLAG]).await?;
    shop.finish_and_delete().await
}
