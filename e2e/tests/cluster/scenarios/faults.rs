//! Tests failures of Pods, nodes and the object store under load.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;

use super::SYSTEM_NAMESPACE;
use super::shop::{LOAD_RATE, Shop, TIMEOUT_FLAG};

/// The Pod of the default Writer.
const WRITER_POD: &str = "default-writer-0";
/// The label that names the program in a Pod.
const NAME_LABEL: &str = "app.kubernetes.io/name";

/// Returns the uids of the Pods in [`SYSTEM_NAMESPACE`] whose [`NAME_LABEL`] label is one of
/// `names`.
async fn pods(cluster: &Cluster, names: &str) -> anyhow::Result<Vec<String>> {
    let selector = format!("{NAME_LABEL} in ({names})");
    let found = Shop::system(cluster)
        .get(
            &["pods", "--selector", &selector],
            "{.items[*].metadata.uid}",
        )
        .await?;
    Ok(found.split_whitespace().map(str::to_owned).collect())
}

/// Deletes these Pods simultaneously and waits until their replacements are ready.
async fn delete_pods(cluster: &Cluster, names: &str) -> anyhow::Result<()> {
    let before = pods(cluster, names).await?;
    ensure!(!before.is_empty(), "no pods of {names}");
    let selector = format!("{NAME_LABEL} in ({names})");
    let delete = [
        "--namespace",
        SYSTEM_NAMESPACE,
        "delete",
        "pods",
        "--wait=false",
        "--selector",
        &selector,
    ];
    cluster.kubectl(&delete).await?;
    cluster
        .wait_for("the pods are replaced", DEADLINE, async || {
            let now = pods(cluster, names).await?;
            Ok(now.len() == before.len() && now.iter().all(|pod| !before.contains(pod)))
        })
        .await?;
    Shop::system(cluster)
        .wait_ready(&["pods", "--selector", &selector])
        .await
}

/// Kills all processes of the Writer and waits until the kubelet has restarted it in the same Pod.
pub(super) async fn kill_writer(cluster: &Cluster) -> anyhow::Result<()> {
    let pod_and_container = async || {
        let columns = "{.metadata.uid} {.status.containerStatuses[0].containerID}";
        let ids = Shop::system(cluster)
            .get(&["pod", WRITER_POD], columns)
            .await?;
        let (pod, container) = ids.split_once(' ').with_context(|| ids.clone())?;
        Ok::<_, anyhow::Error>((pod.to_owned(), container.to_owned()))
    };
    let (pod, container) = pod_and_container().await?;
    cluster.kill_pod(SYSTEM_NAMESPACE, WRITER_POD).await?;
    let is_started_again = async || {
        let (now, started) = pod_and_container().await?;
        ensure!(now == pod, "Pod {now} instead of {pod}");
        Ok(!started.is_empty() && started != container)
    };
    cluster
        .wait_for("the Writer has restarted", DEADLINE, is_started_again)
        .await?;
    Shop::system(cluster).wait_ready(&["pod", WRITER_POD]).await
}

/// Returns the node that runs the consumer.
async fn consumer_node(shop: &Shop<'_>) -> anyhow::Result<String> {
    shop.get(
        &["pods", "--selector=app=orders-projector"],
        "{.items[0].spec.nodeName}",
    )
    .await
}

/// Returns the restart count of the consumer's application.
async fn restart_count(shop: &Shop<'_>) -> anyhow::Result<u64> {
    let count = "{.items[0].status.containerStatuses[?(@.name=='orders')].restartCount}";
    Ok(shop
        .get(&["pods", "--selector=app=orders-projector"], count)
        .await?
        .parse()?)
}

/// Waits until the default Writer's `ObjectStoreReady` condition has this status.
async fn wait_bucket_ready(cluster: &Cluster, reachable: &str) -> anyhow::Result<()> {
    let condition = format!("--for=condition=ObjectStoreReady={reachable}");
    Shop::system(cluster)
        .wait(&[&condition, "writers.pyramid.dev/default"])
        .await
        .map(drop)
}

/// Waits until a node's `Ready` condition has this status.
async fn wait_node_ready(cluster: &Cluster, node: &str, ready: &str) -> anyhow::Result<()> {
    let condition = format!("--for=condition=Ready={ready}");
    let node = format!("node/{node}");
    cluster
        .kubectl(&["wait", TIMEOUT_FLAG, &condition, &node])
        .await
        .map(drop)
}

/// Appends wait while the Writer restarts, and acknowledged records survive both a graceful stop
/// and a kill.
pub(crate) async fn appends_survive_writer_restarts(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::open_under_load(cluster, "writer-deleted").await?;
    delete_pods(cluster, "pyramid-writer").await?;
    shop.wait_more_orders(3 * LOAD_RATE).await?;
    check_started_from_checkpoint(cluster).await?;
    kill_writer(cluster).await?;
    shop.wait_more_orders(3 * LOAD_RATE).await?;
    shop.finish_and_delete().await
}

/// Checks that the Writer started from a checkpoint instead of replaying the whole log.
async fn check_started_from_checkpoint(cluster: &Cluster) -> anyhow::Result<()> {
    let writer = "--selector=app.kubernetes.io/name=pyramid-writer";
    let logs = ["logs", "--namespace=pyramid-system", writer, "--tail=-1"];
    let output = cluster.kubectl(&logs).await?;
    let opened = output
        .lines()
        .find(|line| line.contains("opened the write-ahead log"));
    let opened = opened.context("the Writer did not log the opening of its WAL")?;
    ensure!(opened.contains("\"checkpoint\":"), "{opened}");
    Ok(())
}

/// Delivery needs no operator, and new operators recover the state of the old ones.
pub(crate) async fn operators_and_writer_restart_together(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::open_under_load(cluster, "operators-deleted").await?;
    delete_pods(cluster, "pyramid-operator").await?;
    shop.wait_more_orders(2 * LOAD_RATE).await?;
    delete_pods(cluster, "pyramid-operator,pyramid-writer").await?;
    shop.wait_more_orders(3 * LOAD_RATE).await?;
    shop.check_new_stream().await?;
    shop.finish_and_delete().await
}

/// The Writer keeps unshipped records on its volume and serves pushers from there.
pub(crate) async fn delivery_survives_a_bucket_outage(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::open_under_load(cluster, "bucket-away").await?;
    cluster.s3().stop().await?;
    let away = async {
        ensure!(
            cluster.s3().list("").await.is_err(),
            "the bucket is still reachable"
        );
        let filled = shop.append_two_chunks().await?;
        wait_bucket_ready(cluster, "False").await?;
        shop.wait_more_orders(5 * LOAD_RATE).await?;
        anyhow::Ok(filled)
    };
    let outcome = away.await;
    cluster.s3().start().await?;
    let filled = outcome?;
    wait_bucket_ready(cluster, "True").await?;
    shop.wait_two_chunks().await?;
    shop.wait_more_orders(2 * LOAD_RATE).await?;
    shop.finish_with_others(filled).await?;
    shop.delete().await
}

/// The node loses power: its kubelet, containerd and all Pods die.
pub(crate) async fn consumer_survives_a_node_crash(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::open_under_load(cluster, "node-killed").await?;
    let started = restart_count(&shop).await?;
    let name = consumer_node(&shop).await?;
    let node = cluster.node_by_name(&name)?;
    node.kill().await?;
    let noticed = wait_node_ready(cluster, &name, "Unknown").await;
    node.start().await?;
    noticed?;
    wait_node_ready(cluster, &name, "True").await?;
    let again = async || Ok(restart_count(&shop).await? > started);
    cluster
        .wait_for("the application has restarted", DEADLINE, again)
        .await?;
    shop.wait_more_orders(2 * LOAD_RATE).await?;
    shop.finish_and_delete().await
}

/// The node's Pods keep running but reach nothing until the partition heals.
pub(crate) async fn consumer_survives_a_node_partition(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::open_under_load(cluster, "node-cut").await?;
    let name = consumer_node(&shop).await?;
    let node = cluster.node_by_name(&name)?;
    // An operator on that node exits, because it cannot renew its lease.
    let _exits = cluster.expect_crashes(SYSTEM_NAMESPACE, "pyramid-operator");
    node.partition().await?;
    // By this point the pusher has dropped its connections, which time out after 22 s.
    let noticed = wait_node_ready(cluster, &name, "Unknown").await;
    node.reconnect().await?;
    noticed?;
    wait_node_ready(cluster, &name, "True").await?;
    shop.wait_more_orders(2 * LOAD_RATE).await?;
    shop.finish_and_delete().await
}
