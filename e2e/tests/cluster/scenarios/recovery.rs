//! Recovers a Writer from its bucket with the commands of `docs/disaster-recovery.md`.
//!
//! This scenario removes the whole installation, so it has its own cluster.

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use pyramid_e2e::cluster::{Cluster, INSTALL_COMMAND, PREPARE_SCRIPT};
use pyramid_e2e::process::{DEADLINE, TestDir, program};
use serde_json::{Value, json};

use super::metrics::PodMetrics;
use super::remote::bootstrap;
use super::replicas::ReplicatedWriter;
use super::shop::{CONSUMER_DEPLOYMENT, Shop, example};
use crate::quickstart::shell_blocks;

const RECOVERY_DOC: &str = include_str!("../../../../docs/disaster-recovery.md");

const STREAM: &str = "streams.pyramid.dev/orders";

/// The claim for the application's database, whose volume survives the disaster.
const DATABASE_CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: projector}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// Removes everything except the bucket and the released volumes.
const DISASTER_SCRIPT: &str = "
helm uninstall pyramid --namespace pyramid-system --wait
kubectl delete crd writers.pyramid.dev streams.pyramid.dev subscriptions.pyramid.dev
kubectl delete namespace pyramid-system shop --timeout=600s
";

/// A user with a shell and a home directory outside the cluster.
struct ShellUser<'a> {
    cluster: &'a Cluster,
    home: PathBuf,
}

impl ShellUser<'_> {
    async fn shell(&self, lines: &str) -> anyhow::Result<String> {
        let pyramid = program("pyramid")?;
        let programs = pyramid.parent().context("the binary has no parent directory")?.display();
        let home = self.home.display();
        let lines = format!(
            "export HOME={home} BACKUP={home}/backup PATH={programs}:$PATH\nmkdir -p $HOME\n{lines}"
        );
        self.cluster.shell(&lines).await
    }

    /// Appends an order and waits until it is shipped and the application has `count` orders.
    async fn append_and_ship(
        &self,
        shop: &Shop<'_>,
        order: &str,
        count: u64,
    ) -> anyhow::Result<()> {
        shop.patch(STREAM, r#"{"spec": {"managers": [{"serviceAccount": "default"}]}}"#).await?;
        self.shell(&format!("pyramid stream append orders {order} --namespace shop")).await?;
        // The new permission takes effect within a minute.
        let is_shipped = async || {
            self.shell("pyramid stream seal orders --wait --namespace shop").await.map(|_| true)
        };
        self.cluster.wait_for("the order is in the bucket", DEADLINE, is_shipped).await?;
        shop.wait_complete(CONSUMER_DEPLOYMENT, "orders", count).await
    }
}

/// Deploys the example consumer with a persistent database.
async fn start_consumer(shop: &Shop<'_>) -> anyhow::Result<()> {
    let consumer = example("consumer")?;
    let lasting = consumer.replace("emptyDir: {}", "persistentVolumeClaim: {claimName: projector}");
    ensure!(lasting != consumer, "the example has changed: {consumer}");
    shop.apply(&lasting).await
}

/// Creates the namespace `shop` with the database's claim.
async fn create_shop(cluster: &Cluster) -> anyhow::Result<Shop<'_>> {
    let shop = Shop::new(cluster, "shop").await?;
    shop.apply(DATABASE_CLAIM).await?;
    Ok(shop)
}

/// The namespaces, all objects and the Writer's volumes are lost. The Writer is recovered in
/// another namespace with a new CA, and the application resumes at its position.
async fn recover_from_lost_cluster(user: &ShellUser<'_>) -> anyhow::Result<()> {
    let cluster = user.cluster;
    let blocks =
        shell_blocks(RECOVERY_DOC).into_iter().filter(|step| step.heading == "On Kubernetes");
    let blocks: Vec<String> = blocks.map(|step| step.lines).collect();
    let [keep, install, declare] = &blocks[..] else {
        bail!("expected three blocks, got {blocks:?}")
    };
    user.shell(&format!("{PREPARE_SCRIPT}{INSTALL_COMMAND}")).await?;
    let shop = create_shop(cluster).await?;
    shop.apply_examples(&["stream", "subscription"]).await?;
    shop.wait_ready(&[STREAM]).await?;
    start_consumer(&shop).await?;
    user.append_and_ship(&shop, "tea", 1).await?;
    user.append_and_ship(&shop, "coffee", 2).await?;
    user.shell(keep).await?;
    let (stream_id, before) = (shop.stream_id().await?, bootstrap(&shop).await?);
    let volume = ["get", "pvc", "projector", "-o", "jsonpath={.spec.volumeName}"];
    let volume = shop.kubectl(&volume).await?;
    user.shell(DISASTER_SCRIPT).await?;

    let claim_ref = json!([{"op": "replace", "path": "/spec/claimRef", "value": {
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": "projector", "namespace": "shop",
    }}]);
    let patch = ["patch", "pv", &volume, "--type=json", "--patch", &claim_ref.to_string()];
    cluster.kubectl(&patch).await?;
    let shop = create_shop(cluster).await?;
    user.shell(install).await?;
    let output = user.shell(declare).await?;
    let recovery: Value = serde_json::from_str(output.lines().last().unwrap_or_default())
        .with_context(|| format!("no ranges in {output}"))?;
    let stream = &recovery["streams"][0];
    let is_whole = stream["name"] == "shop/orders" && stream["nextOffset"] == 2;
    ensure!(is_whole && stream["loss"].is_null(), "{recovery}");
    ensure!(shop.stream_id().await? == stream_id, "the stream id has changed from {stream_id}");
    let now = bootstrap(&shop).await?;
    ensure!(now["trustDomain"] != before["trustDomain"], "the CA did not change: {now}");

    start_consumer(&shop).await?;
    user.append_and_ship(&shop, "milk", 3).await?;
    let pod = shop.pod_name("orders-projector").await?;
    let pusher = PodMetrics::for_pusher(cluster, shop.namespace, &pod);
    let pushed = pusher.sum("pyramid_pusher_pushed_records_total", &[]).await?;
    ensure!(pushed == 1, "{pushed} records were pushed, but only one is new");
    Ok(())
}

/// All replicas get empty volumes, and are recovered with the command that the condition suggests.
async fn recover_from_lost_volumes(user: &ShellUser<'_>) -> anyhow::Result<()> {
    let home = Shop { cluster: user.cluster, namespace: "pyramid-2" };
    let writer = ReplicatedWriter { home, name: "default" };
    writer.wait_healthy(3).await?;
    writer.destroy_volumes(&[0, 1, 2]).await?;
    writer.follow_advice("Stalled", "True/QuorumLost", "pyramid.dev/recover=").await?;
    writer.wait_healthy(3).await?;
    // The operator redeclares the Stream's permissions only after the Writer is ready.
    let is_declared =
        async || Ok(user.shell("pyramid stream info orders --namespace shop").await.is_ok());
    user.cluster.wait_for("the stream's permissions are restored", DEADLINE, is_declared).await?;
    let shop = Shop { cluster: user.cluster, namespace: "shop" };
    user.append_and_ship(&shop, "bread", 4).await
}

pub(crate) async fn writer_is_recovered_from_its_bucket(cluster: &Cluster) -> anyhow::Result<()> {
    let dir = TestDir::new()?;
    let user = ShellUser { cluster, home: dir.join("home") };
    recover_from_lost_cluster(&user).await?;
    recover_from_lost_volumes(&user).await
}
