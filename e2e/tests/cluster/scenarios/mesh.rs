//! Tests Pods that also have the sidecar of a service mesh, which a slowly starting proxy
//! simulates.
//!
//! The proxy intercepts no traffic, so these scenarios test only the container order and the
//! reinvocation of webhooks.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::Value;

use super::fake_webhooks::{FakeWebhookServer, PROXY_CONTAINER, WebhookConfiguration};
use super::metrics::PodMetrics;
use super::shop::Shop;

const PUSHER_CONTAINER: &str = "pyramid-pusher";
/// The volumes that are injected with the pusher.
const INJECTED_VOLUMES: [&str; 4] = [
    "pyramid-bootstrap",
    "pyramid-token",
    "pyramid-identity",
    "pyramid-no-token",
];

/// The setup of a mesh and its expected result.
struct MeshScenario {
    namespace: &'static str,
    /// The name of the webhook configuration. The API server calls webhooks in name order.
    name: &'static str,
    /// The path of the mesh's webhook.
    path: &'static str,
    /// The expected order of the two sidecars.
    order: [&'static str; 2],
}

/// The pusher is injected into Pods that already have the proxy.
pub(crate) async fn earlier_proxy_starts_first(cluster: &Cluster) -> anyhow::Result<()> {
    let namespace = "mesh-before";
    let name = "a-mesh-before";
    MeshScenario {
        namespace,
        name,
        path: "/last",
        order: [PROXY_CONTAINER, PUSHER_CONTAINER],
    }
    .run(cluster)
    .await
}

/// The proxy is inserted before the pusher, and the pusher's webhook is reinvoked.
pub(crate) async fn prepended_proxy_starts_first(cluster: &Cluster) -> anyhow::Result<()> {
    let namespace = "mesh-ahead";
    let name = "z-mesh-ahead";
    MeshScenario {
        namespace,
        name,
        path: "/first",
        order: [PROXY_CONTAINER, PUSHER_CONTAINER],
    }
    .run(cluster)
    .await
}

/// The proxy is inserted after the pusher, and the pusher's webhook is reinvoked.
pub(crate) async fn appended_proxy_starts_last(cluster: &Cluster) -> anyhow::Result<()> {
    let namespace = "mesh-behind";
    let name = "z-mesh-behind";
    MeshScenario {
        namespace,
        name,
        path: "/last",
        order: [PUSHER_CONTAINER, PROXY_CONTAINER],
    }
    .run(cluster)
    .await
}

impl MeshScenario {
    async fn run(self, cluster: &Cluster) -> anyhow::Result<()> {
        let shop = Shop::new(cluster, self.namespace).await?;
        let webhooks = FakeWebhookServer::serve(cluster).await?;
        let client = webhooks.client(self.path);
        let configuration =
            WebhookConfiguration::for_all_pods(cluster, self.name, self.namespace, &client).await?;
        let outcome = self.deliver(&shop).await;
        configuration.remove().await?;
        outcome?;
        shop.delete().await
    }

    async fn deliver(&self, shop: &Shop<'_>) -> anyhow::Result<()> {
        let cluster = shop.cluster;
        let run = ["run", "x", "--image=x", "--dry-run=server", "-o"];
        let names = "jsonpath={.spec.initContainers[*].name}";
        let has_only_proxy =
            async || Ok(shop.kubectl(&[&run[..], &[names]].concat()).await? == PROXY_CONTAINER);
        cluster
            .wait_for("the mesh webhook is active", DEADLINE, has_only_proxy)
            .await?;

        let before = reinvocations(cluster).await?;
        shop.apply_examples(&["stream", "subscription"]).await?;
        shop.wait_subscribed().await?;
        shop.apply_examples(&["consumer", "producer", "job"])
            .await?;
        let available = "--for=condition=Available";
        shop.wait(&[
            available,
            "deployment/orders-projector",
            "deployment/orders-producer",
        ])
        .await?;
        shop.wait(&["--for=condition=Complete", "job/orders-append"])
            .await?;
        if self.name > "pyramid-sidecar-injector" {
            let after = reinvocations(cluster).await?;
            ensure!(
                after - before >= 3,
                "expected three reinvocations: {before}, then {after}"
            );
        }

        let pods = cluster
            .kubectl_json(&["get", "pods", "-n", self.namespace])
            .await?;
        let pods = pods["items"]
            .as_array()
            .context("kubectl printed no Pod list")?;
        ensure!(pods.len() >= 3, "{} Pods", pods.len());
        for pod in pods {
            self.check_sidecars(pod)
                .with_context(|| format!("{pod:#}"))?;
        }
        let of_job = |pod: &&Value| pod["metadata"]["labels"]["job-name"] == "orders-append";
        let has_succeeded = |pod: &&Value| pod["status"]["phase"] == "Succeeded";
        let of_job = pods
            .iter()
            .filter(of_job)
            .find(has_succeeded)
            .context("the Job has no completed Pod")?;
        self.check_shutdown(of_job)
            .with_context(|| format!("{of_job:#}"))?;
        shop.wait_orders(20).await?;
        shop.finish_with_others(2).await?;
        Ok(())
    }

    /// Checks that each sidecar and volume appears once, and that the sidecars start in order.
    fn check_sidecars(&self, pod: &Value) -> anyhow::Result<()> {
        let spec = &pod["spec"];
        ensure!(
            names(&spec["initContainers"]) == self.order,
            "wrong sidecar order"
        );
        let volumes = names(&spec["volumes"]);
        ensure!(volumes.len() == to_set(&volumes).len(), "duplicate volume");
        ensure!(
            INJECTED_VOLUMES
                .iter()
                .all(|volume| volumes.contains(volume)),
            "a volume is missing"
        );
        for container in spec["containers"].as_array().into_iter().flatten() {
            let variables = names(&container["env"]);
            ensure!(variables == ["PYRAMID_PUSHER"], "variables {variables:?}");
        }
        // Kubelet timestamps have whole seconds, and the proxy needs four to become ready.
        let [first, second] = self.order.map(|name| start_time(pod, name));
        let first = first.context("no start time")?;
        let second = second.context("no start time")?;
        let in_order = if self.order == [PROXY_CONTAINER, PUSHER_CONTAINER] {
            first < second
        } else {
            first <= second
        };
        ensure!(in_order, "started at {first} and {second}");
        Ok(())
    }

    /// Checks that both sidecars exited cleanly, in reverse start order.
    fn check_shutdown(&self, pod: &Value) -> anyhow::Result<()> {
        for name in self.order {
            let code = &container_state(pod, name).context("the container has no state")?["terminated"]
                ["exitCode"];
            ensure!(code == 0, "{name} exited with {code}");
        }
        let [first, second] = self
            .order
            .map(|name| container_state(pod, name)?["terminated"]["finishedAt"].as_str());
        let first = first.context("no finish time")?;
        let second = second.context("no finish time")?;
        ensure!(second <= first, "finished at {first} and {second}");
        Ok(())
    }
}

/// Counts the webhook calls for Pods that already had a pusher.
async fn reinvocations(cluster: &Cluster) -> anyhow::Result<u64> {
    PodMetrics::sum_over_operators(
        cluster,
        "pyramid_operator_injections_total",
        &[r#"reason="present""#],
    )
    .await
}

fn names(elements: &Value) -> Vec<&str> {
    let elements = elements.as_array().into_iter().flatten();
    elements
        .filter_map(|element| element["name"].as_str())
        .collect()
}

fn to_set<'a>(names: &[&'a str]) -> std::collections::BTreeSet<&'a str> {
    names.iter().copied().collect()
}

/// Returns the state of an init container.
fn container_state<'a>(pod: &'a Value, container: &str) -> Option<&'a Value> {
    let states = pod["status"]["initContainerStatuses"].as_array()?;
    states
        .iter()
        .find(|state| state["name"] == container)
        .map(|state| &state["state"])
}

/// Returns the start time of an init container, which sorts chronologically as text.
fn start_time<'a>(pod: &'a Value, container: &str) -> Option<&'a str> {
    let state = container_state(pod, container)?;
    ["running", "terminated"]
        .iter()
        .find_map(|phase| state[phase]["startedAt"].as_str())
}
