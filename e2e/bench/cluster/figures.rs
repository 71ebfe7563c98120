//! Measures the resource usage and latency of Pyramid on a cluster, using only kubectl.
//!
//! `make bench-cluster` runs all measurements, prints each figure with its limit, and fails if a
//! limit is exceeded. The order matters: the applications of the first measurements keep running
//! during later ones, and the test with many Streams comes last.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::metrics;
use pyramid_e2e::probe::latency::{Percentiles, ProducerStats};
use pyramid_e2e::process::log_line;

/// The namespace of the operator.
const SYSTEM_NAMESPACE: &str = "pyramid-system";
/// The label selector of the operator's Pods.
const OPERATOR_SELECTOR: &str = "app.kubernetes.io/name=pyramid-operator";

/// The parameters of a measurement run.
#[derive(Clone, Debug)]
pub(crate) struct MeasurementSettings {
    /// The number of Streams to apply in one call.
    pub(crate) streams: usize,
    /// How long to count API calls while the cluster is idle.
    pub(crate) idle: Duration,
    /// The number of dry-run Pods to create, both with and without an annotation.
    pub(crate) trials: u32,
    /// The duration of the latency measurement in seconds, at 1,000 appends per second.
    pub(crate) seconds: usize,
    /// The image of `pyramid-probe`.
    pub(crate) probe: String,
}

/// One measured value.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Figure {
    /// The description of the measurement.
    pub(crate) what: String,
    pub(crate) value: f64,
    pub(crate) unit: &'static str,
    /// The upper limit, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bound: Option<f64>,
}

impl Figure {
    fn new(what: impl Into<String>, value: f64, unit: &'static str) -> Self {
        Self { what: what.into(), value, unit, bound: None }
    }

    fn with_limit(self, bound: f64) -> Self {
        Self { bound: Some(bound), ..self }
    }

    /// Returns whether the value exceeds its limit.
    #[must_use]
    pub(crate) fn exceeds_limit(&self) -> bool {
        self.bound.is_some_and(|bound| self.value > bound)
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, value, unit, bound } = self;
        write!(f, "{what:<62} {value:>10.2} {unit:<6}")?;
        match bound {
            Some(bound) if self.exceeds_limit() => write!(f, " at most {bound}: ABOVE"),
            Some(bound) => write!(f, " at most {bound}"),
            None => Ok(()),
        }
    }
}

/// Runs all measurements on a cluster with the chart installed. A failure may leave namespaces
/// behind.
pub(crate) async fn measure_all(
    cluster: &Cluster,
    settings: &MeasurementSettings,
) -> anyhow::Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let mut add = |taken: Vec<Figure>| {
        for figure in &taken {
            log_line(&figure.to_string());
        }
        figures.extend(taken);
    };
    deploy_shop(cluster).await?;
    add(measure_injection(cluster, settings.trials).await?);
    add(measure_delivery(cluster, settings).await?);
    add(measure_memory(cluster, "the quickstart", true).await?);
    delete_producer(cluster).await?;
    add(apply_streams(cluster, settings.streams).await?);
    wait_until_shipped(cluster).await?;
    add(measure_idle(cluster, settings.idle).await?);
    add(measure_memory(cluster, &format!("{} Streams", settings.streams), false).await?);
    add(delete_streams(cluster).await?);
    delete_shop(cluster).await?;
    Ok(figures)
}

/// Returns the name and node of each matching Pod.
async fn pods(
    cluster: &Cluster,
    namespace: &str,
    label: &str,
) -> anyhow::Result<Vec<(String, String)>> {
    let list = cluster.kubectl_json(&["get", "pods", "-n", namespace, "-l", label]).await?;
    let items = list.get("items").and_then(Value::as_array).cloned().unwrap_or_default();
    let text = |item: &Value, pointer| {
        item.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    Ok(items
        .iter()
        .map(|item| (text(item, "/metadata/name"), text(item, "/spec/nodeName")))
        .collect())
}

/// The namespace with the quickstart's application.
const SHOP_NAMESPACE: &str = "figures-shop";
/// How long to wait for fresh memory statistics, which the kubelet samples every ten seconds.
const MEMORY_SETTLE_TIME: Duration = Duration::from_secs(30);
/// By default, a chunk is sealed this long after its first record. A temporary cluster has a
/// shorter age, but a running one may not.
const DEFAULT_CHUNK_AGE: Duration = Duration::from_secs(3600);
/// The minimum interval between updates of a Stream's size: `waits.statsSeconds` in the chart.
const STATS_PERIOD: Duration = Duration::from_secs(30);
/// The API server proxy path to the default Writer's metrics.
const WRITER_METRICS_PATH: &str =
    "/api/v1/namespaces/pyramid-system/pods/default-writer-0:7403/proxy/metrics";

/// Deploys the quickstart's application, which produces and stores ten orders per second.
async fn deploy_shop(cluster: &Cluster) -> anyhow::Result<()> {
    cluster
        .shell(&format!(
            "kubectl create namespace {SHOP_NAMESPACE}
            cd docs/examples/kubernetes
            kubectl -n {SHOP_NAMESPACE} apply -f stream.yaml -f subscription.yaml
            kubectl -n {SHOP_NAMESPACE} wait --timeout=120s --for=condition=Ready \
              streams.pyramid.dev/orders subscriptions.pyramid.dev/orders-projector
            kubectl -n {SHOP_NAMESPACE} apply -f consumer.yaml -f producer.yaml
            kubectl -n {SHOP_NAMESPACE} rollout status --timeout=120s deployment/orders-projector
            kubectl -n {SHOP_NAMESPACE} rollout status --timeout=120s deployment/orders-producer"
        ))
        .await
        .map(drop)
}

async fn delete_shop(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&["delete", "namespace", SHOP_NAMESPACE, "--timeout=180s"]).await.map(drop)
}

/// Deletes the producer, after which the cluster is idle.
async fn delete_producer(cluster: &Cluster) -> anyhow::Result<()> {
    let delete = ["delete", "deployment", "orders-producer", "-n", SHOP_NAMESPACE, "--wait=true"];
    cluster.kubectl(&delete).await.map(drop)
}

/// Returns the size in bytes that the status of the shop's Stream reports.
async fn stream_size(cluster: &Cluster) -> anyhow::Result<u64> {
    let path = "jsonpath={.status.sizeBytes}";
    let size = ["get", "streams.pyramid.dev/orders", "-n", SHOP_NAMESPACE, "-o", path];
    Ok(cluster.kubectl(&size).await?.parse()?)
}

/// Waits until the last chunk is shipped and the resulting smaller size is in the Stream's status,
/// which is when the size has been stable for two periods. Nothing else changes once the producer
/// is gone.
async fn wait_until_shipped(cluster: &Cluster) -> anyhow::Result<()> {
    let are_shipped = async || {
        let page = cluster.kubectl(&["get", "--raw", WRITER_METRICS_PATH]).await?;
        let live =
            metrics::parse_samples(&page).find(|one| one.name == "pyramid_writer_live_bytes");
        Ok(live.context("pyramid_writer_live_bytes is missing")?.value < 1.0)
    };
    cluster
        .wait_for("all records are in chunks", DEFAULT_CHUNK_AGE + MEMORY_SETTLE_TIME, are_shipped)
        .await?;
    let mut before = None;
    let mut since = Instant::now();
    let is_stable = async || {
        let now = Some(stream_size(cluster).await?);
        if now != before {
            (before, since) = (now, Instant::now());
        }
        Ok(since.elapsed() >= 2 * STATS_PERIOD)
    };
    let what = "the size of the shop's Stream is stable";
    cluster.wait_for(what, 10 * STATS_PERIOD, is_stable).await
}

/// Measures the largest working set among the operators and, optionally, the pushers.
///
/// The working set is the container's memory without reclaimable file pages, as reported by the
/// kubelet. Memory limits apply to this value.
async fn measure_memory(
    cluster: &Cluster,
    with: &str,
    with_pushers: bool,
) -> anyhow::Result<Vec<Figure>> {
    tokio::time::sleep(MEMORY_SETTLE_TIME).await;
    let mut figures = Vec::new();
    let mut add = |what: &str, value, bound| {
        let what = format!("{what} with {with}: working set");
        figures.push(Figure::new(what, value, "MiB").with_limit(bound));
    };
    add(
        "operator",
        max_working_set(cluster, SYSTEM_NAMESPACE, OPERATOR_SELECTOR, "operator").await?,
        64.0,
    );
    if with_pushers {
        let shop = "app in (orders-projector,orders-producer)";
        add(
            "pusher",
            max_working_set(cluster, SHOP_NAMESPACE, shop, "pyramid-pusher").await?,
            32.0,
        );
    }
    Ok(figures)
}

/// Returns the largest working set in MiB of the named container in the matching Pods.
async fn max_working_set(
    cluster: &Cluster,
    namespace: &str,
    label: &str,
    container: &str,
) -> anyhow::Result<f64> {
    let pods = pods(cluster, namespace, label).await?;
    let nodes: BTreeSet<_> = pods.iter().map(|(_, node)| node).collect();
    let mut found = Vec::new();
    for node in nodes {
        let page = format!("/api/v1/nodes/{node}/proxy/metrics/resource");
        let page = cluster.kubectl(&["get", "--raw", &page]).await?;
        let of_these = metrics::parse_samples(&page).filter(|sample| {
            sample.name == "container_memory_working_set_bytes"
                && sample.label("namespace") == Some(namespace)
                && sample.label("container") == Some(container)
                && pods.iter().any(|(pod, _)| sample.label("pod") == Some(pod))
        });
        found.extend(of_these.map(|sample| sample.value / f64::from(1 << 20)));
    }
    anyhow::ensure!(
        !pods.is_empty() && found.len() == pods.len(),
        "kubelets report only {} of {} {container} containers",
        found.len(),
        pods.len()
    );
    Ok(found.into_iter().fold(0.0, f64::max))
}

/// A cumulative histogram of the webhook's latency: upper bounds in seconds and their counts.
type HistogramBuckets = Vec<(f64, f64)>;

/// Measures injection latency with dry-run Pods, alternating with and without an annotation.
async fn measure_injection(cluster: &Cluster, trials: u32) -> anyhow::Result<Vec<Figure>> {
    let before = buckets(cluster).await?;
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for _ in 0..trials {
        with.push(time_create(cluster, "pyramid.dev/append: orders").await?);
        without.push(time_create(cluster, "example.com/append: orders").await?);
    }
    let after = buckets(cluster).await?;
    let during: HistogramBuckets = after
        .iter()
        .map(|(bound, count)| {
            let earlier = before.iter().find(|(same, _)| same == bound).map_or(0.0, |(_, it)| *it);
            (*bound, count - earlier)
        })
        .collect();
    let total = during.last().context("the operator reports no latency histogram")?.1;
    ensure!(total >= f64::from(trials), "the webhook handled only {total} of {trials} requests");
    let (with, without) = (percentiles(with)?, percentiles(without)?);
    let ms = |us: u64| Duration::from_micros(us).as_secs_f64() * 1e3;
    Ok(vec![
        // A histogram only yields an upper bound for a quantile.
        Figure::new("injection in the webhook, p50, at most", quantile(&during, 0.5)?, "ms")
            .with_limit(10.0),
        Figure::new("injection in the webhook, p99, at most", quantile(&during, 0.99)?, "ms")
            .with_limit(10.0),
        Figure::new("kubectl create of a Pod with a pusher, p50", ms(with.p50_us), "ms"),
        Figure::new("kubectl create of a Pod with a pusher, p99", ms(with.p99_us), "ms"),
        Figure::new("kubectl create of another Pod, p50", ms(without.p50_us), "ms"),
        Figure::new("kubectl create of another Pod, p99", ms(without.p99_us), "ms"),
    ])
}

fn percentiles(times: Vec<Duration>) -> anyhow::Result<Percentiles> {
    Percentiles::from_samples(times).context("no Pod was created")
}

/// Times one run of `kubectl create`.
async fn time_create(cluster: &Cluster, annotation: &str) -> anyhow::Result<Duration> {
    let pod = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: trial, annotations: {{{annotation}}}}}\n\
         spec: {{containers: [{{name: a, image: a}}]}}\n"
    );
    let start = Instant::now();
    let create =
        ["create", "-n", SHOP_NAMESPACE, "--dry-run=server", "--validate=false", "-f", "-"];
    let output = cluster.try_kubectl(&create, Some(&pod)).await?;
    ensure!(output.success, "{}", output.stderr);
    Ok(start.elapsed())
}

/// Returns the latency histogram, summed over all operators.
async fn buckets(cluster: &Cluster) -> anyhow::Result<HistogramBuckets> {
    let mut buckets = HistogramBuckets::new();
    for (pod, _) in pods(cluster, SYSTEM_NAMESPACE, OPERATOR_SELECTOR).await? {
        let page = format!("/api/v1/namespaces/{SYSTEM_NAMESPACE}/pods/{pod}:8444/proxy/metrics");
        let page = cluster.kubectl(&["get", "--raw", &page]).await?;
        for sample in metrics::parse_samples(&page) {
            if sample.name != "pyramid_injection_seconds_bucket" {
                continue;
            }
            let bound = sample.label("le").context("histogram bucket has no bound")?;
            let bound = if bound == "+Inf" { f64::INFINITY } else { bound.parse()? };
            match buckets.iter_mut().find(|(same, _)| *same == bound) {
                Some((_, count)) => *count += sample.value,
                None => buckets.push((bound, sample.value)),
            }
        }
    }
    buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
    Ok(buckets)
}

/// Returns the bound in milliseconds of the first bucket that contains this quantile.
fn quantile(buckets: &HistogramBuckets, share: f64) -> anyhow::Result<f64> {
    let total = buckets.last().context("no buckets")?.1;
    let bound = buckets.iter().find(|(_, count)| *count >= total * share);
    Ok(bound.context("no bucket contains the quantile")?.0 * 1e3)
}

const NAMESPACE: &str = "figures-delivery";
/// The number of appends per second.
const APPEND_RATE: usize = 1000;
/// The time allowed for both Pods to start, in addition to the appends.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(180);
/// The Stream, the Subscription and the consumer, with the security context of the examples.
const CONSUMER_MANIFESTS: &str = "
apiVersion: pyramid.dev/v1alpha1
kind: Stream
metadata: {name: latency}
---
apiVersion: pyramid.dev/v1alpha1
kind: Subscription
metadata: {name: latency}
spec:
  streams: [{name: latency}]
  startFrom: {position: Earliest}
---
apiVersion: v1
kind: Pod
metadata:
  name: consumer
  annotations: {pyramid.dev/subscriptions: latency}
spec:
  automountServiceAccountToken: false
  securityContext: {runAsNonRoot: true, runAsUser: 65532}
  containers:
    - name: probe
      image: {probe}
      args: [latency-consume, --count, \"{count}\"]
";
const PRODUCER_MANIFEST: &str = "
apiVersion: v1
kind: Pod
metadata:
  name: producer
  annotations: {pyramid.dev/append: latency}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  securityContext: {runAsNonRoot: true, runAsUser: 65532}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector: {}
  containers:
    - name: probe
      image: {probe}
      args: [latency-produce, --stream, latency, --rate, \"{rate}\", --count, \"{count}\"]
";

/// Measures the latency from an append in one Pod to its push in a Pod on another node.
async fn measure_delivery(
    cluster: &Cluster,
    settings: &MeasurementSettings,
) -> anyhow::Result<Vec<Figure>> {
    let count = settings.seconds * APPEND_RATE;
    cluster.kubectl(&["create", "namespace", NAMESPACE]).await?;
    apply(cluster, CONSUMER_MANIFESTS, &settings.probe, count).await?;
    let wait = ["wait", "-n", NAMESPACE, "--timeout=120s", "--for=condition=Ready"];
    let ready =
        ["streams.pyramid.dev/latency", "subscriptions.pyramid.dev/latency", "pod/consumer"];
    cluster.kubectl(&[&wait[..], &ready[..]].concat()).await?;
    apply(cluster, PRODUCER_MANIFEST, &settings.probe, count).await?;
    let within = STARTUP_TIMEOUT + Duration::from_secs(settings.seconds.try_into()?);
    let produced: ProducerStats = probe_results(cluster, "producer", within).await?;
    let pushed: Percentiles = probe_results(cluster, "consumer", STARTUP_TIMEOUT).await?;
    cluster.kubectl(&["delete", "namespace", NAMESPACE, "--timeout=180s"]).await?;
    let mut figures = vec![Figure::new("appends sent", produced.rate, "1/s")];
    for (what, percentiles) in [
        ("append to acknowledgement", produced.acknowledged),
        ("append to push in another Pod", pushed),
    ] {
        let times =
            [("p50", percentiles.p50_us), ("p99", percentiles.p99_us), ("max", percentiles.max_us)];
        figures.extend(times.map(|(which, us)| {
            let ms = Duration::from_micros(us).as_secs_f64() * 1e3;
            Figure::new(format!("{what}, {} records, {which}", percentiles.count), ms, "ms")
        }));
    }
    Ok(figures)
}

async fn apply(cluster: &Cluster, yaml: &str, probe: &str, count: usize) -> anyhow::Result<()> {
    let yaml = yaml
        .replace("{probe}", probe)
        .replace("{rate}", &APPEND_RATE.to_string())
        .replace("{count}", &count.to_string());
    let output = cluster.try_kubectl(&["apply", "-n", NAMESPACE, "-f", "-"], Some(&yaml)).await?;
    anyhow::ensure!(output.success, "{}", output.stderr);
    Ok(())
}

/// Waits for the JSON line that a probe prints when it finishes.
async fn probe_results<T: DeserializeOwned>(
    cluster: &Cluster,
    pod: &str,
    within: Duration,
) -> anyhow::Result<T> {
    let mut last = String::new();
    let logs = async || {
        last = cluster.kubectl(&["logs", "-n", NAMESPACE, pod, "-c", "probe"]).await?;
        anyhow::ensure!(!last.contains("pyramid-probe:"), "{last}");
        Ok(last.contains('}'))
    };
    cluster.wait_for(&format!("{pod} has printed its results"), within, logs).await?;
    let line = last.lines().find(|line| line.starts_with('{'));
    Ok(serde_json::from_str(line.context("the probe printed no results")?)?)
}

/// The namespace for the test with many Streams.
const STREAMS_NAMESPACE: &str = "figures-streams";
/// The timeout for creating or deleting all Streams.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(600);

/// Applies `count` Streams in one call and measures how long they take to become ready.
async fn apply_streams(cluster: &Cluster, count: usize) -> anyhow::Result<Vec<Figure>> {
    cluster.kubectl(&["create", "namespace", STREAMS_NAMESPACE]).await?;
    let mut yaml = String::new();
    for number in 0..count {
        writeln!(
            yaml,
            "apiVersion: pyramid.dev/v1alpha1\nkind: Stream\n\
             metadata: {{name: s{number:04}, namespace: {STREAMS_NAMESPACE}}}\n---"
        )?;
    }
    let start = Instant::now();
    cluster.apply(&yaml).await?;
    let applied = start.elapsed();
    let all_are_ready = async || Ok(count_ready_streams(cluster).await? == count);
    cluster.wait_for("all Streams are Ready", STREAMS_TIMEOUT, all_are_ready).await?;
    let took = start.elapsed();
    let all_have_statistics = async || Ok(count_streams_with_stats(cluster).await? == count);
    cluster.wait_for("all Streams report statistics", STREAMS_TIMEOUT, all_have_statistics).await?;
    let with_statistics = start.elapsed();
    Ok(vec![
        Figure::new(format!("{count} Streams: kubectl apply alone"), applied.as_secs_f64(), "s"),
        Figure::new(
            format!("{count} Streams: from kubectl apply until all are Ready"),
            took.as_secs_f64(),
            "s",
        )
        .with_limit(60.0),
        // The operator updates the statistics of at most ten objects per second.
        Figure::new(
            format!("{count} Streams: until all show a next offset"),
            with_statistics.as_secs_f64(),
            "s",
        ),
    ])
}

async fn count_streams_with_stats(cluster: &Cluster) -> anyhow::Result<usize> {
    let path = "jsonpath={.items[*].status.nextOffset}";
    let numbers = cluster
        .kubectl(&["get", "streams.pyramid.dev", "-n", STREAMS_NAMESPACE, "-o", path])
        .await?;
    Ok(numbers.split_whitespace().count())
}

async fn count_ready_streams(cluster: &Cluster) -> anyhow::Result<usize> {
    let path = "jsonpath={.items[*].status.conditions[?(@.type=='Ready')].status}";
    let states = cluster
        .kubectl(&["get", "streams.pyramid.dev", "-n", STREAMS_NAMESPACE, "-o", path])
        .await?;
    Ok(states.split_whitespace().filter(|state| *state == "True").count())
}

/// Deletes all Streams with one request and measures how long their finalizers take. `kubectl
/// delete` would send one request per object and dominate the measurement.
async fn delete_streams(cluster: &Cluster) -> anyhow::Result<Vec<Figure>> {
    let start = Instant::now();
    let all = format!("/apis/pyramid.dev/v1alpha1/namespaces/{STREAMS_NAMESPACE}/streams");
    cluster.kubectl(&["delete", "--raw", &all]).await?;
    let all_are_gone = async || {
        let left = ["get", "streams.pyramid.dev", "-n", STREAMS_NAMESPACE, "-o", "name"];
        Ok(cluster.kubectl(&left).await?.trim().is_empty())
    };
    cluster.wait_for("all Streams are gone", STREAMS_TIMEOUT, all_are_gone).await?;
    let took = start.elapsed();
    cluster.kubectl(&["delete", "namespace", STREAMS_NAMESPACE, "--timeout=180s"]).await?;
    Ok(vec![Figure::new("the same Streams: until all are deleted", took.as_secs_f64(), "s")])
}

/// The time to wait for status updates that earlier measurements caused.
const IDLE_SETTLE_TIME: Duration = Duration::from_secs(60);

/// Counts the operator's API calls on an idle cluster by kind, and how many of them are writes.
async fn measure_idle(cluster: &Cluster, idle: Duration) -> anyhow::Result<Vec<Figure>> {
    tokio::time::sleep(IDLE_SETTLE_TIME).await;
    let start = cluster.api_calls()?.into_iter().next_back().map(|call| call.time);
    tokio::time::sleep(idle).await;
    let mut counts = BTreeMap::<String, f64>::new();
    let mut writes = 0.0;
    for call in cluster.api_calls()?.into_iter().filter(|call| Some(&call.time) > start.as_ref()) {
        if call.is_write() {
            writes += 1.0;
        }
        *counts.entry(format!("{} {}", call.verb, call.kind())).or_default() += 1.0;
    }
    let seconds = idle.as_secs();
    let mut figures: Vec<Figure> = counts
        .into_iter()
        .map(|(what, count)| Figure::new(format!("{seconds} s idle: {what}"), count, "calls"))
        .collect();
    let what = format!("{seconds} s idle: writes other than leases");
    figures.push(Figure::new(what, writes, "calls").with_limit(0.0));
    Ok(figures)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn figure_above_its_limit_is_marked() {
        let figure = |value| Figure::new("a", value, "ms").with_limit(10.0).to_string();
        assert!(!figure(10.0).ends_with("ABOVE"));
        assert!(figure(10.1).ends_with("at most 10: ABOVE"));
    }

    #[test]
    fn quantile_is_the_bound_of_its_bucket() {
        let buckets = vec![(0.001, 50.0), (0.005, 98.0), (f64::INFINITY, 100.0)];
        assert_eq!(quantile(&buckets, 0.5).unwrap(), 1.0);
        assert_eq!(quantile(&buckets, 0.51).unwrap(), 5.0);
        assert_eq!(quantile(&buckets, 0.99).unwrap(), f64::INFINITY);
    }
}
