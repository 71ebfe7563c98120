//! Scrapes the metrics of Pods through a forwarded port.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;

/// The metrics endpoint of a Pod.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PodMetrics<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) namespace: &'a str,
    pub(crate) pod: &'a str,
    pub(crate) port: u16,
}

impl<'a> PodMetrics<'a> {
    /// Returns the endpoint of the default Writer.
    pub(crate) fn for_default_writer(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            namespace: "pyramid-system",
            pod: "default-writer-0",
            port: 7403,
        }
    }

    /// Returns the endpoint of another Writer's Pod in the system namespace.
    pub(crate) fn for_writer_pod(cluster: &'a Cluster, pod: &'a str) -> Self {
        Self {
            pod,
            ..Self::for_default_writer(cluster)
        }
    }

    /// Returns the endpoint of the pusher in a Pod.
    pub(crate) fn for_pusher(cluster: &'a Cluster, namespace: &'a str, pod: &'a str) -> Self {
        Self {
            cluster,
            namespace,
            pod,
            port: 7411,
        }
    }

    /// Returns the endpoint of one operator.
    pub(crate) fn for_operator(cluster: &'a Cluster, pod: &'a str) -> Self {
        Self {
            cluster,
            namespace: "pyramid-system",
            pod,
            port: 8444,
        }
    }

    /// Sums a metric over all operators.
    pub(crate) async fn sum_over_operators(
        cluster: &'a Cluster,
        name: &str,
        labels: &[&str],
    ) -> anyhow::Result<u64> {
        let mut sum = 0;
        for pod in operators(cluster).await? {
            sum += PodMetrics::for_operator(cluster, &pod)
                .sum(name, labels)
                .await?;
        }
        Ok(sum)
    }

    /// Sums the series of a metric that have all of these `name="value"` labels. The sum is 0 if
    /// none match.
    pub(crate) async fn sum(&self, name: &str, labels: &[&str]) -> anyhow::Result<u64> {
        sum(&self.text().await?, name, labels)
    }

    /// Returns the value of a metric without labels.
    pub(crate) async fn gauge(&self, name: &str) -> anyhow::Result<f64> {
        let text = self.text().await?;
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value
            .with_context(|| format!("{self:?} does not export {name}"))?
            .parse()?)
    }

    async fn text(&self) -> anyhow::Result<String> {
        let text = self.get("/metrics").await?;
        ensure!(
            text.contains("# TYPE "),
            "{self:?} has no metrics: {text:?}"
        );
        Ok(text)
    }

    /// Returns the body of a successful response from this port.
    pub(crate) async fn get(&self, path: &str) -> anyhow::Result<String> {
        let Self {
            cluster,
            namespace,
            pod,
            port,
        } = self;
        // The first line is `Forwarding from ADDRESS -> PORT`.
        let script = format!(
            r#"exec 3< <(exec kubectl port-forward --address=127.0.0.1 -n {namespace} {pod} :{port})
            trap "kill $! 2>/dev/null || true" EXIT
            read -r _ _ address _ <&3
            curl --silent --show-error --fail --max-time 60 "http://$address{path}""#
        );
        cluster.shell(&script).await
    }
}

/// Returns the names of the operator Pods.
pub(crate) async fn operators(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let label = "app.kubernetes.io/name=pyramid-operator";
    let get = ["get", "pods", "-n", "pyramid-system", "-l", label, "-o"];
    let names = "jsonpath={.items[*].metadata.name}";
    let names = cluster.kubectl(&[&get[..], &[names]].concat()).await?;
    Ok(names.split_whitespace().map(str::to_owned).collect())
}

fn sum(text: &str, name: &str, labels: &[&str]) -> anyhow::Result<u64> {
    let mut sum = 0;
    for line in text.lines() {
        let Some((series, value)) = line.rsplit_once(' ') else {
            continue;
        };
        let (series_name, series_labels) = series.split_once('{').unwrap_or((series, ""));
        if series_name == name && labels.iter().all(|label| series_labels.contains(label)) {
            sum += value.parse::<u64>().with_context(|| line.to_owned())?;
        }
    }
    Ok(sum)
}
