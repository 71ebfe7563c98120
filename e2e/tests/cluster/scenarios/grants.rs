//! Shares a Stream with another namespace, and takes the grant away. Each consumer is a Helm release.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, TestDir, program};
use serde_json::json;

use super::host_programs::HostPrograms;
use super::metrics::PodMetrics;
use super::shop::Shop;

const STREAM: &str = "streams.pyramid.dev/orders";
const SUBSCRIPTION: &str = "subscriptions.pyramid.dev/mailer";
const WAIT_FLAGS: &str = "--wait --rollback-on-failure --timeout 600s";

const SUBSCRIPTION_MANIFEST: &str = "apiVersion: pyramid.dev/v1
kind: Subscription
metadata: {name: mailer}
spec:
  streams: [{name: orders, namespace: grants-owner}]
  delivery: {mode: Exclusive, guarantee: AtLeastOnce}
  target: {protocol: HTTP, port: 8081}
";

/// Prints the version of the release and the value of each record that it receives.
const ENDPOINT: &str = r#"
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        value = self.rfile.read(int(self.headers["Content-Length"])).decode()
        print(sys.argv[1], value, flush=True)
        self.send_response_only(204)
        self.end_headers()

ThreadingHTTPServer(("127.0.0.1", 8081), Handler).serve_forever()
"#;

/// The advice about a grant cuts off no other consumer. Neither a pause nor a revocation fails a
/// release, and a grant that returns repeats no record.
pub(crate) async fn lost_grant_fails_no_release_and_repeats_nothing(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let dir = TestDir::new()?;
    let chart = &dir.join("mailer");
    write_chart(chart, &HostPrograms::find(cluster).await?)?;
    let release = async |namespace| {
        let shop = Shop::new(cluster, namespace).await?;
        anyhow::Ok(Release { shop, chart })
    };
    let owner = release("grants-owner").await?;
    let guest = release("grants-guest").await?;
    owner.shop.apply_examples(&["stream"]).await?;
    owner.deploy("v1", WAIT_FLAGS).await?;
    owner.pyramid("stream append orders a").await?;

    // A new Subscription without a grant is not ready, so Helm must not wait for it.
    guest.deploy("v1", "").await?;
    let readers = guest.advised_readers().await?;
    let only_guest = r#"readers: [{namespace: grants-guest, serviceAccount: "*"}]"#;
    let warning = owner.patch_stream(only_guest, "server").await?;
    ensure!(
        warning.contains("a list replaces the default"),
        "no warning: {warning}"
    );
    let warning = owner.patch_stream(&readers, "none").await?;
    ensure!(warning.is_empty(), "{readers}: {warning}");
    guest.shop.wait_ready(&[SUBSCRIPTION]).await?;
    owner.pyramid("stream append orders b").await?;
    owner.receives("v1", "a b").await?;
    guest.receives("v1", "a b").await?;

    guest.pyramid("sub pause mailer").await?;
    guest
        .shop
        .wait_condition(SUBSCRIPTION, "Delivering", "False/Paused", "")
        .await?;
    guest.deploy("v2", WAIT_FLAGS).await?;
    guest.pyramid("sub resume mailer").await?;
    owner.pyramid("stream append orders c").await?;
    guest.receives("v2", "c").await?;
    let is_stored = "--for=jsonpath={.status.streams[0].acceptedOffset}=3";
    guest.shop.wait(&[is_stored, SUBSCRIPTION]).await?;

    owner.patch_stream("readers: null", "none").await?;
    owner.pyramid("stream append orders d").await?;
    guest
        .shop
        .wait_condition(
            SUBSCRIPTION,
            "Delivering",
            "False/RefNotPermitted",
            &readers,
        )
        .await?;
    guest.deploy("v3", WAIT_FLAGS).await?;
    wait_for_the_metrics_of_the_alerts(cluster).await?;
    let hides_the_lag = async || {
        let lag = guest
            .shop
            .get(&[SUBSCRIPTION], "{.status.streams[0].lagRecords}")
            .await?;
        Ok(lag.is_empty())
    };
    cluster
        .wait_for("the guest's status has no lag", DEADLINE, hides_the_lag)
        .await?;

    owner.patch_stream(&readers, "none").await?;
    guest.receives("v3", "d").await?;
    guest
        .shop
        .wait_condition(SUBSCRIPTION, "Delivering", "True/Idle", "")
        .await?;
    owner.receives("v1", "a b c d").await?;
    guest.shop.delete().await?;
    owner.shop.delete().await
}

fn write_chart(chart: &Path, programs: &HostPrograms) -> anyhow::Result<()> {
    let container = json!({
        "command": [programs.python, "-c", ENDPOINT, "{{ .Values.version }}"],
        "securityContext": {"runAsUser": 0},
    });
    let annotations = json!({"pyramid.dev/subscriptions": "mailer"});
    let deployment = programs.deployment("mailer", &annotations, container);
    fs::create_dir_all(chart.join("templates"))?;
    for (file, text) in [
        (
            "Chart.yaml",
            "apiVersion: v2\nname: mailer\nversion: 0.1.0\n",
        ),
        ("templates/subscription.yaml", SUBSCRIPTION_MANIFEST),
        ("templates/deployment.yaml", &deployment),
    ] {
        fs::write(chart.join(file), text)?;
    }
    Ok(())
}

async fn wait_for_the_metrics_of_the_alerts(cluster: &Cluster) -> anyhow::Result<()> {
    let are_exported = async || {
        let unresolved = "pyramid_operator_subscription_unresolved";
        let namespace = [r#"namespace="grants-guest""#];
        let count = PodMetrics::sum_over_operators(cluster, unresolved, &namespace).await?;
        let subscription = [r#"subscription="grants-guest/mailer""#];
        let lag = PodMetrics::for_default_writer(cluster)
            .sum("pyramid_writer_subscription_lag_records", &subscription)
            .await?;
        ensure!(
            (count, lag) == (1, 1),
            "{count} unresolved, and a lag of {lag}"
        );
        Ok(true)
    };
    cluster
        .wait_for("the metrics show the lost grant", DEADLINE, are_exported)
        .await
}

struct Release<'a> {
    shop: Shop<'a>,
    chart: &'a Path,
}

impl Release<'_> {
    async fn deploy(&self, version: &str, flags: &str) -> anyhow::Result<()> {
        let command = format!(
            "helm upgrade --install mailer {} --namespace {} --set version={version} {flags}",
            self.chart.display(),
            self.shop.namespace
        );
        self.shop.cluster.shell(&command).await.map(drop)
    }

    async fn pyramid(&self, arguments: &str) -> anyhow::Result<()> {
        let cli = program("pyramid")?;
        let command = format!(
            "{} {arguments} --namespace {}",
            cli.display(),
            self.shop.namespace
        );
        self.shop.cluster.shell(&command).await.map(drop)
    }

    /// Returns the field `readers` as the Subscription's status spells it.
    async fn advised_readers(&self) -> anyhow::Result<String> {
        let shop = &self.shop;
        shop.wait_condition(SUBSCRIPTION, "Ready", "False/RefNotPermitted", "")
            .await?;
        let message = "{.status.conditions[?(@.type=='Ready')].message}";
        let message = shop.get(&[SUBSCRIPTION], message).await?;
        let range = message.find("readers: [").zip(message.find(']'));
        let advice = range.and_then(|(start, end)| message.get(start..=end));
        Ok(advice
            .with_context(|| format!("no list in {message}"))?
            .to_owned())
    }

    /// Sets a field of the Stream's spec, waits until the Writer has it, and returns the warnings.
    async fn patch_stream(&self, field: &str, dry_run: &str) -> anyhow::Result<String> {
        let shop = &self.shop;
        let patch = format!("--patch=spec:\n  {field}");
        let dry_run = format!("--dry-run={dry_run}");
        let arguments = [
            "-n",
            shop.namespace,
            "patch",
            STREAM,
            "--type=merge",
            &patch,
            &dry_run,
        ];
        let result = shop.cluster.try_kubectl(&arguments, None).await?;
        ensure!(result.success, "{result:?}");
        shop.wait(&["--for=condition=Programmed", STREAM]).await?;
        Ok(result.stderr)
    }

    /// Waits for the last of the `expected` values, and checks that a version has received only those.
    async fn receives(&self, version: &str, expected: &str) -> anyhow::Result<()> {
        let logs = [
            "logs",
            "--selector=app=mailer",
            "--container=mailer",
            "--tail=-1",
        ];
        let prefix = format!("{version} ");
        let mut received = String::new();
        let has_last = async || {
            let log = self.shop.kubectl(&logs).await?;
            let values: Vec<_> = log
                .lines()
                .filter_map(|it| it.strip_prefix(&prefix))
                .collect();
            received = values.join(" ");
            Ok(values.iter().any(|it| expected.ends_with(it)))
        };
        let what = format!("{} {version} receives {expected}", self.shop.namespace);
        self.shop
            .cluster
            .wait_for(&what, DEADLINE, has_last)
            .await?;
        ensure!(received == expected, "{what}, but got {received}");
        Ok(())
    }
}
