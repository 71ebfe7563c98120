//! What Pyramid costs on a cluster, and how fast it is there, measured from outside by kubectl.
//!
//! `make cluster-figures` runs all of it, prints a figure beside the bound it was given, and fails if
//! one is above. The order matters: the applications of the first figures run on while the later
//! ones are taken, and the many Streams are last.
//!
//! Memory of operator and pushers while little happens.
//!
//! It is the working set that the kubelet reports for a container: what it has in memory but for
//! pages of files that can be dropped. Limits of memory are judged by it.
//!
//! How long a Pod waits for its pusher: in the webhook, and for the whole creation.
//!
//! From an append in one Pod to its push in another, through both pushers and the Writer.
//!
//! Many Streams at once: until all are Ready, and until all are gone.
//!
//! What the operator asks of the API server while nothing changes, by the audit log.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::metrics;
use crate::probe::latency::{Produced, Spread};
use crate::process::tell;

/// Where the operator runs.
const SYSTEM: &str = "pyramid-system";
/// Pods of the operator.
const OPERATOR: &str = "app.kubernetes.io/name=pyramid-operator";

/// What differs between runs.
#[derive(Clone, Debug)]
pub struct Settings {
    /// How many Streams are applied at once.
    pub streams: usize,
    /// How long calls are counted while nothing changes.
    pub idle: Duration,
    /// How many Pods are created on trial, with and without an annotation.
    pub trials: u32,
    /// Seconds of appends that count, a thousand in each.
    pub seconds: usize,
    /// The image of `pyramid-probe`.
    pub probe: String,
}

/// One line of the table.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Figure {
    /// What was measured.
    pub what: String,
    /// As a program reads it.
    pub value: f64,
    pub unit: &'static str,
    /// At most this, where a bound was given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bound: Option<f64>,
}

impl Figure {
    fn new(what: impl Into<String>, value: f64, unit: &'static str) -> Self {
        Self { what: what.into(), value, unit, bound: None }
    }

    fn at_most(self, bound: f64) -> Self {
        Self { bound: Some(bound), ..self }
    }

    /// Whether it is more than its bound allows.
    #[must_use]
    pub fn is_above(&self) -> bool {
        self.bound.is_some_and(|bound| self.value > bound)
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, value, unit, bound } = self;
        write!(f, "{what:<62} {value:>10.2} {unit:<6}")?;
        match bound {
            Some(bound) if self.is_above() => write!(f, " at most {bound}: ABOVE"),
            Some(bound) => write!(f, " at most {bound}"),
            None => Ok(()),
        }
    }
}

/// Takes all figures, on a cluster where the chart is installed.
///
/// # Errors
/// Something could not be measured; namespaces of this run may be left.
pub async fn take(cluster: &Cluster, settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let mut add = |taken: Vec<Figure>| {
        for figure in &taken {
            tell(&figure.to_string());
        }
        figures.extend(taken);
    };
    open_shop(cluster).await?;
    add(measure_injection(cluster, settings.trials).await?);
    add(measure_delivery(cluster, settings).await?);
    add(measure_memory(cluster, "the quickstart", true).await?);
    close_producer(cluster).await?;
    add(apply_streams(cluster, settings.streams).await?);
    sealed(cluster).await?;
    add(measure_idle(cluster, settings.idle).await?);
    add(measure_memory(cluster, &format!("{} Streams", settings.streams), false).await?);
    add(delete_streams(cluster).await?);
    close_shop(cluster).await?;
    Ok(figures)
}

/// Names and nodes of these Pods.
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
const SHOP: &str = "figures-shop";
/// The kubelet looks every ten seconds.
const SETTLE: Duration = Duration::from_secs(30);
/// A chunk is sealed so long after its first record.
const CHUNK_AGE: Duration = Duration::from_secs(600);
/// The size of a Stream is written at most once in this time: `waits.statsSeconds` of the chart.
const STATS_PERIOD: Duration = Duration::from_secs(30);
/// Where the Writer of all Streams tells its numbers.
const WRITER: &str = "/api/v1/namespaces/pyramid-system/pods/default-writer-0:7403/proxy/metrics";

/// The quickstart's application: ten orders a second, and a table of them.
async fn open_shop(cluster: &Cluster) -> anyhow::Result<()> {
    cluster
        .shell(&format!(
            "kubectl create namespace {SHOP}
            cd docs/examples/kubernetes
            kubectl -n {SHOP} apply -f stream.yaml -f subscription.yaml
            kubectl -n {SHOP} wait --timeout=120s --for=condition=Ready \
              streams.pyramid.dev/orders subscriptions.pyramid.dev/orders-projector
            kubectl -n {SHOP} apply -f consumer.yaml -f producer.yaml
            kubectl -n {SHOP} rollout status --timeout=120s deployment/orders-projector
            kubectl -n {SHOP} rollout status --timeout=120s deployment/orders-producer"
        ))
        .await
        .map(drop)
}

async fn close_shop(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&["delete", "namespace", SHOP, "--timeout=180s"]).await.map(drop)
}

/// Without it nothing changes any more.
async fn close_producer(cluster: &Cluster) -> anyhow::Result<()> {
    let delete = ["delete", "deployment", "orders-producer", "-n", SHOP, "--wait=true"];
    cluster.kubectl(&delete).await.map(drop)
}

/// How large the shop's Stream is, as its status says. Unit: bytes.
async fn size(cluster: &Cluster) -> anyhow::Result<u64> {
    let path = "jsonpath={.status.sizeBytes}";
    let size = ["get", "streams.pyramid.dev/orders", "-n", SHOP, "-o", path];
    Ok(cluster.kubectl(&size).await?.parse()?)
}

/// Until the last chunk is sealed and shipped, which makes its Stream smaller, and that is written:
/// the size of the shop's Stream stands still for two periods. Nothing else changes after its
/// producer is gone.
async fn sealed(cluster: &Cluster) -> anyhow::Result<()> {
    let are_shipped = async || {
        let page = cluster.kubectl(&["get", "--raw", WRITER]).await?;
        let live = metrics::samples(&page).find(|one| one.name == "pyramid_writer_live_bytes");
        Ok(live.context("the Writer does not tell what is in no chunk")?.value < 1.0)
    };
    cluster.wait_for("all records are in chunks", CHUNK_AGE + SETTLE, are_shipped).await?;
    let mut before = None;
    let mut since = Instant::now();
    let stands_still = async || {
        let now = Some(size(cluster).await?);
        if now != before {
            (before, since) = (now, Instant::now());
        }
        Ok(since.elapsed() >= 2 * STATS_PERIOD)
    };
    let what = "the size of the shop's Stream stands still";
    cluster.wait_for(what, 10 * STATS_PERIOD, stands_still).await
}

/// The greatest of the operator's, and of the pushers' while ten records come in a second.
async fn measure_memory(
    cluster: &Cluster,
    with: &str,
    with_pushers: bool,
) -> anyhow::Result<Vec<Figure>> {
    tokio::time::sleep(SETTLE).await;
    let mut figures = Vec::new();
    let mut add = |what: &str, value, bound| {
        let what = format!("{what} with {with}: working set");
        figures.push(Figure::new(what, value, "MiB").at_most(bound));
    };
    add("operator", greatest(cluster, SYSTEM, OPERATOR, "operator").await?, 64.0);
    if with_pushers {
        let shop = "app in (orders-projector,orders-producer)";
        add("pusher", greatest(cluster, SHOP, shop, "pyramid-pusher").await?, 32.0);
    }
    Ok(figures)
}

/// Of the containers of this name in these Pods.
async fn greatest(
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
        let of_these = metrics::samples(&page).filter(|sample| {
            sample.name == "container_memory_working_set_bytes"
                && sample.label("namespace") == Some(namespace)
                && sample.label("container") == Some(container)
                && pods.iter().any(|(pod, _)| sample.label("pod") == Some(pod))
        });
        found.extend(of_these.map(|sample| sample.value / f64::from(1 << 20)));
    }
    anyhow::ensure!(
        !pods.is_empty() && found.len() == pods.len(),
        "the kubelets tell of {} of {} containers {container}",
        found.len(),
        pods.len()
    );
    Ok(found.into_iter().fold(0.0, f64::max))
}

/// The webhook's own time, as buckets: upper bound in seconds, and how many were at most that.
type Buckets = Vec<(f64, f64)>;

/// Creates Pods on trial, in turns with and without an annotation.
async fn measure_injection(cluster: &Cluster, trials: u32) -> anyhow::Result<Vec<Figure>> {
    let before = buckets(cluster).await?;
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for _ in 0..trials {
        with.push(create(cluster, "pyramid.dev/append: orders").await?);
        without.push(create(cluster, "example.com/append: orders").await?);
    }
    let after = buckets(cluster).await?;
    let during: Buckets = after
        .iter()
        .map(|(bound, count)| {
            let earlier = before.iter().find(|(same, _)| same == bound).map_or(0.0, |(_, it)| *it);
            (*bound, count - earlier)
        })
        .collect();
    let total = during.last().context("the operator has no times")?.1;
    ensure!(total >= f64::from(trials), "the webhook answered {total} of {trials} requests");
    let (with, without) = (spread(with)?, spread(without)?);
    let ms = |us: u64| Duration::from_micros(us).as_secs_f64() * 1e3;
    Ok(vec![
        // A bucket knows no more than its bound.
        Figure::new("injection in the webhook, p50, at most", quantile(&during, 0.5)?, "ms")
            .at_most(10.0),
        Figure::new("injection in the webhook, p99, at most", quantile(&during, 0.99)?, "ms")
            .at_most(10.0),
        Figure::new("kubectl create of a Pod with a pusher, p50", ms(with.p50_us), "ms"),
        Figure::new("kubectl create of a Pod with a pusher, p99", ms(with.p99_us), "ms"),
        Figure::new("kubectl create of another Pod, p50", ms(without.p50_us), "ms"),
        Figure::new("kubectl create of another Pod, p99", ms(without.p99_us), "ms"),
    ])
}

fn spread(times: Vec<Duration>) -> anyhow::Result<Spread> {
    Spread::of(times).context("no Pod was created")
}

/// One whole run of kubectl.
async fn create(cluster: &Cluster, annotation: &str) -> anyhow::Result<Duration> {
    let pod = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: trial, annotations: {{{annotation}}}}}\n\
         spec: {{containers: [{{name: a, image: a}}]}}\n"
    );
    let begin = Instant::now();
    let create = ["create", "-n", SHOP, "--dry-run=server", "--validate=false", "-f", "-"];
    let ended = cluster.try_kubectl(&create, Some(&pod)).await?;
    ensure!(ended.success, "{}", ended.stderr);
    Ok(begin.elapsed())
}

/// Of all operators together.
async fn buckets(cluster: &Cluster) -> anyhow::Result<Buckets> {
    let mut buckets = Buckets::new();
    for (pod, _) in pods(cluster, SYSTEM, OPERATOR).await? {
        let page = format!("/api/v1/namespaces/{SYSTEM}/pods/{pod}:8444/proxy/metrics");
        let page = cluster.kubectl(&["get", "--raw", &page]).await?;
        for sample in metrics::samples(&page) {
            if sample.name != "pyramid_injection_seconds_bucket" {
                continue;
            }
            let bound = sample.label("le").context("a bucket without a bound")?;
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

/// The bound of the first bucket that holds this share. Unit: milliseconds.
fn quantile(buckets: &Buckets, share: f64) -> anyhow::Result<f64> {
    let total = buckets.last().context("no buckets")?.1;
    let bound = buckets.iter().find(|(_, count)| *count >= total * share);
    Ok(bound.context("no bucket holds so many")?.0 * 1e3)
}

const NAMESPACE: &str = "figures-delivery";
/// Appends of one second.
const RATE: usize = 1000;
/// Until both Pods run, beside the appends themselves.
const START: Duration = Duration::from_secs(180);
/// The container's security, as the examples have it.
const PODS: &str = "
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
const PRODUCER: &str = "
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

/// On two nodes, at a thousand records in a second.
async fn measure_delivery(cluster: &Cluster, settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let count = settings.seconds * RATE;
    cluster.kubectl(&["create", "namespace", NAMESPACE]).await?;
    apply(cluster, PODS, &settings.probe, count).await?;
    let wait = ["wait", "-n", NAMESPACE, "--timeout=120s", "--for=condition=Ready"];
    let ready =
        ["streams.pyramid.dev/latency", "subscriptions.pyramid.dev/latency", "pod/consumer"];
    cluster.kubectl(&[&wait[..], &ready[..]].concat()).await?;
    apply(cluster, PRODUCER, &settings.probe, count).await?;
    let within = START + Duration::from_secs(settings.seconds.try_into()?);
    let produced: Produced = said(cluster, "producer", within).await?;
    let pushed: Spread = said(cluster, "consumer", START).await?;
    cluster.kubectl(&["delete", "namespace", NAMESPACE, "--timeout=180s"]).await?;
    let mut figures = vec![Figure::new("appends sent", produced.rate, "1/s")];
    for (what, spread) in
        [("append to answer", produced.acknowledged), ("append to push in another Pod", pushed)]
    {
        let times = [("p50", spread.p50_us), ("p99", spread.p99_us), ("max", spread.max_us)];
        figures.extend(times.map(|(which, us)| {
            let ms = Duration::from_micros(us).as_secs_f64() * 1e3;
            Figure::new(format!("{what}, {} records, {which}", spread.count), ms, "ms")
        }));
    }
    Ok(figures)
}

async fn apply(cluster: &Cluster, yaml: &str, probe: &str, count: usize) -> anyhow::Result<()> {
    let yaml = yaml
        .replace("{probe}", probe)
        .replace("{rate}", &RATE.to_string())
        .replace("{count}", &count.to_string());
    let ended = cluster.try_kubectl(&["apply", "-n", NAMESPACE, "-f", "-"], Some(&yaml)).await?;
    anyhow::ensure!(ended.success, "{}", ended.stderr);
    Ok(())
}

/// The line of JSON that a probe prints at its end.
async fn said<T: DeserializeOwned>(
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
    cluster.wait_for(&format!("the figures of {pod}"), within, logs).await?;
    let line = last.lines().find(|line| line.starts_with('{'));
    Ok(serde_json::from_str(line.context("no line of figures")?)?)
}

/// Their namespace.
const MANY: &str = "figures-streams";
/// Longer is a failure and no figure.
const WITHIN: Duration = Duration::from_secs(600);

/// One `kubectl apply` of all.
async fn apply_streams(cluster: &Cluster, count: usize) -> anyhow::Result<Vec<Figure>> {
    cluster.kubectl(&["create", "namespace", MANY]).await?;
    let mut yaml = String::new();
    for number in 0..count {
        writeln!(
            yaml,
            "apiVersion: pyramid.dev/v1alpha1\nkind: Stream\n\
             metadata: {{name: s{number:04}, namespace: {MANY}}}\n---"
        )?;
    }
    let begin = Instant::now();
    cluster.apply(&yaml).await?;
    let applied = begin.elapsed();
    let all_are_ready = async || Ok(ready(cluster).await? == count);
    cluster.wait_for("all Streams are Ready", WITHIN, all_are_ready).await?;
    let took = begin.elapsed();
    let all_have_numbers = async || Ok(numbered(cluster).await? == count);
    cluster.wait_for("all Streams show numbers", WITHIN, all_have_numbers).await?;
    let numbered = begin.elapsed();
    Ok(vec![
        Figure::new(format!("{count} Streams: kubectl apply alone"), applied.as_secs_f64(), "s"),
        Figure::new(
            format!("{count} Streams: from kubectl apply until all are Ready"),
            took.as_secs_f64(),
            "s",
        )
        .at_most(60.0),
        // The operator writes ten objects' numbers in a second at most.
        Figure::new(
            format!("{count} Streams: until all show a next offset"),
            numbered.as_secs_f64(),
            "s",
        ),
    ])
}

async fn numbered(cluster: &Cluster) -> anyhow::Result<usize> {
    let path = "jsonpath={.items[*].status.nextOffset}";
    let numbers = cluster.kubectl(&["get", "streams.pyramid.dev", "-n", MANY, "-o", path]).await?;
    Ok(numbers.split_whitespace().count())
}

async fn ready(cluster: &Cluster) -> anyhow::Result<usize> {
    let path = "jsonpath={.items[*].status.conditions[?(@.type=='Ready')].status}";
    let states = cluster.kubectl(&["get", "streams.pyramid.dev", "-n", MANY, "-o", path]).await?;
    Ok(states.split_whitespace().filter(|state| *state == "True").count())
}

/// One request that deletes all, until their finalizers are through. `kubectl delete` itself would
/// ask for one after the other, and take longer than they do.
async fn delete_streams(cluster: &Cluster) -> anyhow::Result<Vec<Figure>> {
    let begin = Instant::now();
    let all = format!("/apis/pyramid.dev/v1alpha1/namespaces/{MANY}/streams");
    cluster.kubectl(&["delete", "--raw", &all]).await?;
    let all_are_gone = async || {
        let left = ["get", "streams.pyramid.dev", "-n", MANY, "-o", "name"];
        Ok(cluster.kubectl(&left).await?.trim().is_empty())
    };
    cluster.wait_for("all Streams are gone", WITHIN, all_are_gone).await?;
    let took = begin.elapsed();
    cluster.kubectl(&["delete", "namespace", MANY, "--timeout=180s"]).await?;
    Ok(vec![Figure::new("the same Streams: until all are deleted", took.as_secs_f64(), "s")])
}

/// Status and numbers of what was made just before are written first.
const IDLE_SETTLE: Duration = Duration::from_secs(60);

/// Calls by what they do, and how many of them were to change something.
async fn measure_idle(cluster: &Cluster, idle: Duration) -> anyhow::Result<Vec<Figure>> {
    tokio::time::sleep(IDLE_SETTLE).await;
    let begin = cluster.calls()?.into_iter().next_back().map(|call| call.time);
    tokio::time::sleep(idle).await;
    let mut counts = BTreeMap::<String, f64>::new();
    let mut writes = 0.0;
    for call in cluster.calls()?.into_iter().filter(|call| Some(&call.time) > begin.as_ref()) {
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
    let what = format!("{seconds} s idle: writes, but for leases");
    figures.push(Figure::new(what, writes, "calls").at_most(0.0));
    Ok(figures)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_figure_above_its_bound_says_so() {
        let figure = |value| Figure::new("a", value, "ms").at_most(10.0).to_string();
        assert!(!figure(10.0).ends_with("ABOVE"));
        assert!(figure(10.1).ends_with("at most 10: ABOVE"));
    }

    #[test]
    fn a_quantile_is_the_bound_of_the_first_bucket_that_holds_it() {
        let buckets = vec![(0.001, 50.0), (0.005, 98.0), (f64::INFINITY, 100.0)];
        assert_eq!(quantile(&buckets, 0.5).unwrap(), 1.0);
        assert_eq!(quantile(&buckets, 0.51).unwrap(), 5.0);
        assert_eq!(quantile(&buckets, 0.99).unwrap(), f64::INFINITY);
    }
}
