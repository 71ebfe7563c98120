//! Tests the port for Kafka producers in a Pod.

use anyhow::ensure;
use pyramid_e2e::cluster::Cluster;
use serde_json::json;

use super::host_programs::HostPrograms;
use super::shop::{Shop, TIMEOUT_FLAG};

const SCRIPT: &str = include_str!("kafka.py");
const PRODUCER: &str = "deployment/producer";

/// With only the annotation, an idempotent producer appends to the Stream that its topic names.
pub(crate) async fn annotated_pod_produces_with_a_kafka_client(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let programs = HostPrograms::find(cluster).await?;
    let shop = Shop::new(cluster, "kafka").await?;
    shop.apply_examples(&["stream"]).await?;
    shop.wait_ready(&["streams.pyramid.dev/orders"]).await?;
    let annotations = json!({"pyramid.dev/kafka": "true"});
    let idle = json!({"command": ["/bin/sleep", "infinity"], "securityContext": {"runAsUser": 0}});
    shop.apply(&programs.deployment("producer", &annotations, idle))
        .await?;
    shop.kubectl(&["rollout", "status", PRODUCER, TIMEOUT_FLAG])
        .await?;
    let exec = [
        "exec",
        PRODUCER,
        "--container=producer",
        "--",
        programs.python.as_str(),
        "-c",
        SCRIPT,
    ];
    let printed = shop.kubectl(&exec).await?;
    ensure!(
        printed == "sent 0\nsent 1\n0 ann tea\n1 bob milk\n",
        "{printed}"
    );
    shop.delete().await
}
