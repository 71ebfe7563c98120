//! Recovers a Writer from its bucket with the commands of `docs/guides/recover-a-writer.md`.
//!
//! Each scenario removes the whole installation, so it has its own cluster.

use std::path::PathBuf;

use anyhow::{Context, anyhow, ensure};
use pyramid_e2e::cluster::{Cluster, INSTALL_COMMAND, PREPARE_SCRIPT};
use pyramid_e2e::process::{DEADLINE, TestDir, program};
use pyramid_storage::object_store::{self, Condition};
use pyramid_storage::{ObjectKey, ObjectStore};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::metrics::PodMetrics;
use super::remote::bootstrap;
use super::replicas::ReplicatedWriter;
use super::shop::{
    CONSUMER_DEPLOYMENT, Shop, consumer_with_claim, dedicated_writer, example, is_complete, orders,
};
use crate::quickstart::shell_blocks;

const RECOVERY_DOC: &str = include_str!("../../../../docs/guides/recover-a-writer.md");
pub(super) const KEYS_DOC: &str = include_str!("../../../../docs/guides/rotate-keys.md");

const STREAM: &str = "streams.pyramid.dev/orders";
const WRITER: &str = "writers.pyramid.dev/default";

/// The release namespace after the cluster was lost.
const NEW_NAMESPACE: &str = "pyramid-2";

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

/// The bucket in the other region.
const REPLICA_BUCKET: &str = "pyramid-replica";

/// An upper bound for the length of the objects that are copied.
const OBJECT_BYTES_MAX: u64 = 64 << 20;

/// The suffixes of archive objects and of chunks.
const ARCHIVE_SUFFIX: &str = ".pya";
pub(super) const CHUNK_SUFFIX: &str = ".chunk";

/// A user with a shell and a home directory outside the cluster.
pub(super) struct ShellUser<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) home: PathBuf,
}

impl ShellUser<'_> {
    pub(super) async fn shell(&self, lines: &str) -> anyhow::Result<String> {
        let pyramid = program("pyramid")?;
        let programs = pyramid
            .parent()
            .context("the binary has no parent directory")?
            .display();
        let home = self.home.display();
        let lines = format!(
            "export HOME={home} BACKUP={home}/backup NAMESPACE={NEW_NAMESPACE} \
             PATH={programs}:$PATH\nmkdir -p $HOME\n{lines}"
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
        shop.patch(
            STREAM,
            r#"{"spec": {"managers": [{"serviceAccount": "default"}]}}"#,
        )
        .await?;
        self.shell(&format!(
            "pyramid stream append orders {order} --namespace shop"
        ))
        .await?;
        // The new permission takes effect within a minute.
        let is_shipped = async || {
            self.shell("pyramid stream seal orders --wait --namespace shop")
                .await
                .map(|_| true)
        };
        self.cluster
            .wait_for("the order is in the bucket", DEADLINE, is_shipped)
            .await?;
        shop.wait_complete(CONSUMER_DEPLOYMENT, "orders", count)
            .await
    }
}

/// The commands of the guide.
struct Guide {
    keep: String,
    install: String,
    /// Restores the key, and approves the recovery.
    approve: String,
    declare: String,
    forget_ca: String,
    restart_pushers: String,
}

fn guide() -> anyhow::Result<Guide> {
    let backup = shell_blocks(KEYS_DOC)
        .into_iter()
        .filter(|it| it.heading == "Back up the key");
    let blocks: Vec<String> = backup
        .chain(shell_blocks(RECOVERY_DOC))
        .filter(|it| it.heading != "Practice a recovery")
        .map(|it| it.lines)
        .collect();
    let [keep, install, approve, declare, forget_ca, restart_pushers] =
        <[String; 6]>::try_from(blocks)
            .map_err(|found| anyhow!("expected six blocks: {found:?}"))?;
    Ok(Guide {
        keep,
        install,
        approve,
        declare,
        forget_ca,
        restart_pushers,
    })
}

/// Rotates the key by the guide, and waits until the old one is retiring.
pub(super) async fn rotate_key(user: &ShellUser<'_>) -> anyhow::Result<()> {
    for block in shell_blocks(KEYS_DOC) {
        if block.heading == "Rotate the key" {
            user.shell(&block.lines).await?;
        }
    }
    let is_retiring = async || {
        let status = user
            .shell("pyramid keys status --namespace pyramid-system")
            .await?;
        Ok(status.contains("key 1 is needed until about "))
    };
    user.cluster
        .wait_for("the old key is retiring", DEADLINE, is_retiring)
        .await
}

/// Ends the recovery window after a rotation, so that a recovery needs the new key.
async fn retire_old_key(user: &ShellUser<'_>) -> anyhow::Result<()> {
    let end_window = user.shell("pyramid keys end-window --yes --namespace pyramid-system");
    let ended = timeout(DEADLINE, end_window)
        .await
        .context("the old key is still needed")??;
    let expected = "ended the recovery window; key 1 is unused; key 2 stays in use";
    ensure!(ended.trim_end() == expected, "{ended}");
    Ok(())
}

/// Parses the `status.recovery` that the guide's last command prints.
fn recovery_status(output: &str) -> anyhow::Result<Value> {
    serde_json::from_str(output.lines().last().unwrap_or_default())
        .with_context(|| format!("no ranges in {output}"))
}

/// Deploys the example consumer with a persistent database.
async fn start_consumer(shop: &Shop<'_>) -> anyhow::Result<()> {
    shop.apply(&consumer_with_claim("projector")?).await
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
    let Guide {
        keep,
        install,
        approve,
        declare,
        ..
    } = &guide()?;
    user.shell(&format!("{PREPARE_SCRIPT}{INSTALL_COMMAND}"))
        .await?;
    let shop = create_shop(cluster).await?;
    shop.apply_examples(&["stream", "subscription"]).await?;
    shop.wait_ready(&[STREAM]).await?;
    start_consumer(&shop).await?;
    user.append_and_ship(&shop, "tea", 1).await?;
    user.append_and_ship(&shop, "coffee", 2).await?;
    user.shell(keep).await?;
    Box::pin(rotate_key(user)).await?;
    Box::pin(retire_old_key(user)).await?;
    let stream_id = shop.stream_id().await?;
    let before = bootstrap(&shop).await?;
    let volume = [
        "get",
        "pvc",
        "projector",
        "-o",
        "jsonpath={.spec.volumeName}",
    ];
    let volume = shop.kubectl(&volume).await?;
    user.shell(DISASTER_SCRIPT).await?;

    let claim_ref = json!([{"op": "replace", "path": "/spec/claimRef", "value": {
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": "projector", "namespace": "shop",
    }}]);
    let patch = [
        "patch",
        "pv",
        &volume,
        "--type=json",
        "--patch",
        &claim_ref.to_string(),
    ];
    cluster.kubectl(&patch).await?;
    let shop = create_shop(cluster).await?;
    user.shell(install).await?;
    // A sync from Git applies the Streams before the recovery is approved.
    shop.apply_examples(&["stream", "subscription"]).await?;
    shop.wait_condition(STREAM, "Ready", "False/WriterNotReady", "")
        .await?;
    user.shell(approve).await?;
    let recovery = recovery_status(&user.shell(declare).await?)?;
    let stream = &recovery["streams"][0];
    let is_whole = stream["name"] == "shop/orders" && stream["nextOffset"] == 2;
    ensure!(is_whole && stream["loss"].is_null(), "{recovery}");
    ensure!(
        shop.stream_id().await? == stream_id,
        "the stream id has changed from {stream_id}"
    );
    let now = bootstrap(&shop).await?;
    ensure!(
        now["trustDomain"] != before["trustDomain"],
        "the CA did not change: {now}"
    );

    start_consumer(&shop).await?;
    user.append_and_ship(&shop, "milk", 3).await?;
    let pod = shop.pod_name("orders-projector").await?;
    let pusher = PodMetrics::for_pusher(cluster, shop.namespace, &pod);
    let pushed = pusher
        .sum("pyramid_pusher_pushed_records_total", &[])
        .await?;
    ensure!(
        pushed == 1,
        "{pushed} records were pushed, but only one is new"
    );
    Ok(())
}

/// All replicas get empty volumes, and are recovered with the command that the condition suggests.
async fn recover_from_lost_volumes(user: &ShellUser<'_>) -> anyhow::Result<()> {
    let home = Shop {
        cluster: user.cluster,
        namespace: NEW_NAMESPACE,
    };
    let writer = ReplicatedWriter {
        home,
        name: "default",
    };
    writer.wait_healthy(3).await?;
    writer.destroy_volumes(&[0, 1, 2]).await?;
    writer
        .follow_advice("Stalled", "True/QuorumLost", "pyramid.dev/recover=")
        .await?;
    writer.wait_healthy(3).await?;
    // The operator redeclares the Stream's permissions only after the Writer is ready.
    let is_declared = async || {
        Ok(user
            .shell("pyramid stream info orders --namespace shop")
            .await
            .is_ok())
    };
    user.cluster
        .wait_for(
            "the stream's permissions are restored",
            DEADLINE,
            is_declared,
        )
        .await?;
    let shop = Shop {
        cluster: user.cluster,
        namespace: "shop",
    };
    user.append_and_ship(&shop, "bread", 4).await
}

/// The release namespace is deleted, while the Streams stay bound. Neither they nor the new Stream of
/// another team get an empty Writer.
async fn recover_from_lost_namespace(user: &ShellUser<'_>) -> anyhow::Result<()> {
    let cluster = user.cluster;
    let Guide {
        install,
        approve,
        declare,
        forget_ca,
        restart_pushers,
        ..
    } = &guide()?;
    let home = Shop {
        cluster,
        namespace: NEW_NAMESPACE,
    };
    let shop = Shop {
        cluster,
        namespace: "shop",
    };
    let cluster_id = home.get(&[WRITER], "{.status.clusterID}").await?;
    let epoch = home.get(&[WRITER], "{.status.epoch}").await?;
    let stream_id = shop.stream_id().await?;
    cluster
        .kubectl(&["delete", "namespace", NEW_NAMESPACE, "--timeout=600s"])
        .await?;

    user.shell(forget_ca).await?;
    let stall = user.shell(install).await?;
    let found = format!("cluster {cluster_id} (epoch {epoch}, its key 2 is not in Secret");
    ensure!(stall.contains(&found), "{stall}");
    let other = Shop::new(cluster, "other-team").await?;
    other.apply_examples(&["stream"]).await?;
    for team in [&shop, &other] {
        team.wait_condition(STREAM, "Available", "False/WriterNotReady", "")
            .await?;
    }
    user.shell(approve).await?;
    let recovery = recovery_status(&user.shell(declare).await?)?;
    ensure!(recovery["streams"][0]["nextOffset"] == 4, "{recovery}");
    user.shell(restart_pushers).await?;

    let now = home.get(&[WRITER], "{.status.clusterID}").await?;
    ensure!(
        now == cluster_id,
        "the cluster id has changed from {cluster_id} to {now}"
    );
    ensure!(
        shop.stream_id().await? == stream_id,
        "the stream id has changed from {stream_id}"
    );
    other.wait_ready(&[STREAM]).await?;
    user.append_and_ship(&shop, "butter", 5).await
}

/// A Writer is deleted with its volume, and its successor starts empty. Its Stream stalls until it is
/// created again.
async fn start_empty(cluster: &Cluster) -> anyhow::Result<()> {
    let home = Shop {
        cluster,
        namespace: NEW_NAMESPACE,
    };
    let shop = Shop::new(cluster, "start-empty").await?;
    let bound = format!("spec: {{writerRef: {{name: brief, namespace: {NEW_NAMESPACE}}}}}\n");
    let writer = dedicated_writer("brief");
    let stream = format!("{}{bound}", example("stream")?);
    home.apply(&writer).await?;
    shop.apply(&stream).await?;
    shop.wait_ready(&[STREAM]).await?;
    let lost = format!("does not have stream {}", shop.stream_id().await?);
    home.kubectl(&["delete", "writers.pyramid.dev/brief"])
        .await?;
    home.wait(&["--for=delete", "pod/brief-writer-0"]).await?;
    home.kubectl(&["delete", "pvc/data-brief-writer-0"]).await?;

    home.apply(&writer).await?;
    let successor = ReplicatedWriter {
        home,
        name: "brief",
    };
    successor
        .follow_advice("Stalled", "True/PrefixInUse", "pyramid.dev/start-empty=")
        .await?;
    shop.wait_condition(STREAM, "Stalled", "True/StreamLost", &lost)
        .await?;
    shop.kubectl(&["delete", STREAM]).await?;
    shop.apply(&stream).await?;
    shop.wait_ready(&[STREAM]).await
}

pub(crate) async fn writer_is_recovered_from_its_bucket(cluster: &Cluster) -> anyhow::Result<()> {
    let dir = TestDir::new()?;
    let user = ShellUser {
        cluster,
        home: dir.join("home"),
    };
    recover_from_lost_cluster(&user).await?;
    recover_from_lost_volumes(&user).await?;
    Box::pin(recover_from_lost_namespace(&user)).await?;
    Box::pin(start_empty(cluster)).await
}

/// Waits until the Writer's bucket has `count` more objects with this suffix, and returns all keys.
pub(super) async fn wait_for_uploads(
    cluster: &Cluster,
    suffix: &str,
    count: usize,
) -> anyhow::Result<Vec<ObjectKey>> {
    let before = cluster.s3().list("").await?;
    let has_grown =
        async || Ok(added(&before, &cluster.s3().list("").await?, suffix).len() >= count);
    cluster
        .wait_for(
            &format!("{count} more {suffix} objects"),
            DEADLINE,
            has_grown,
        )
        .await?;
    cluster.s3().list("").await
}

/// Returns the keys with this suffix that only `after` has.
fn added(before: &[ObjectKey], after: &[ObjectKey], suffix: &str) -> Vec<ObjectKey> {
    let is_added = |key: &&ObjectKey| key.as_str().ends_with(suffix) && !before.contains(key);
    after.iter().filter(is_added).cloned().collect()
}

/// Fills the second bucket like a replication that lags: of the last seconds, it lacks the first
/// chunk and an archive object, but has later ones. Returns the number of orders before that.
async fn replicate_with_lag(shop: &Shop<'_>) -> anyhow::Result<u64> {
    let cluster = shop.cluster;
    let source = cluster.s3().open().await?;
    let target = cluster.s3().create_bucket(REPLICA_BUCKET).await?;
    let replicated = shop.orders().await?;
    // The first upload may have started before those orders, and the last may seal the late chunk.
    let complete = wait_for_uploads(cluster, ARCHIVE_SUFFIX, 3).await?;
    wait_for_uploads(cluster, CHUNK_SUFFIX, 2).await?;
    let mut keys = wait_for_uploads(cluster, ARCHIVE_SUFFIX, 2).await?;
    let late = [
        added(&complete, &keys, CHUNK_SUFFIX).into_iter().next(),
        added(&complete, &keys, ARCHIVE_SUFFIX)
            .into_iter()
            .nth_back(1),
    ];
    keys.retain(|key| !late.iter().flatten().any(|it| it == key));
    for key in &keys {
        copy_object(&*source, &*target, key).await?;
    }
    Ok(replicated)
}

/// Copies an object unless it has been deleted.
async fn copy_object(
    source: &dyn ObjectStore,
    target: &dyn ObjectStore,
    key: &ObjectKey,
) -> anyhow::Result<()> {
    let found = source.get(key, 0..OBJECT_BYTES_MAX).await;
    if !matches!(found, Err(object_store::Error::NotFound { .. })) {
        target.put(key, found?.bytes, Condition::None).await?;
    }
    Ok(())
}

/// Recovers from a copy that was replicated while a producer was running. The recovery needs no option,
/// and a consumer with an empty database gets every order up to its end, and then the new ones.
pub(crate) async fn writer_fails_over_to_a_lagging_bucket(cluster: &Cluster) -> anyhow::Result<()> {
    let dir = TestDir::new()?;
    let user = ShellUser {
        cluster,
        home: dir.join("home"),
    };
    let Guide {
        keep,
        install,
        approve,
        declare,
        ..
    } = &guide()?;
    let small_chunks = "--set defaultWriter.spec.chunks.maxAgeSeconds=5";
    user.shell(&format!("{PREPARE_SCRIPT}{INSTALL_COMMAND} {small_chunks}"))
        .await?;
    let shop = Shop::new(cluster, "shop").await?;
    shop.apply_examples(&["stream", "subscription"]).await?;
    shop.wait_subscribed().await?;
    user.shell(keep).await?;
    shop.apply_examples(&["consumer", "producer"]).await?;
    shop.wait_orders(50).await?;
    let replicated = replicate_with_lag(&shop).await?;
    shop.wait_more_orders(10).await?;
    let consumed = shop.orders().await?;

    // The old Writer is gone, and the replication is blocked.
    user.shell(DISASTER_SCRIPT).await?;
    let old_bucket = cluster.s3().list("").await?;

    // The new Writer names the copy, with the same prefix.
    let shop = Shop::new(cluster, "shop").await?;
    user.shell(&format!("S3_BUCKET={REPLICA_BUCKET}\n{install}"))
        .await?;
    user.shell(approve).await?;
    let recovery = recovery_status(&user.shell(declare).await?)?;
    let streams = recovery["streams"]
        .as_array()
        .context("the status has no streams")?;
    let next_offset = streams
        .iter()
        .find(|stream| stream["name"] == "shop/orders");
    let recovered = next_offset
        .and_then(|stream| stream["nextOffset"].as_u64())
        .unwrap_or(0);
    ensure!(
        (replicated..consumed).contains(&recovered),
        "{replicated} to {consumed}: {recovery}"
    );
    let is_reported = streams.iter().any(|stream| stream["loss"].is_string());
    ensure!(
        is_reported,
        "the status does not say what was left out: {recovery}"
    );

    shop.apply_examples(&["consumer"]).await?;
    shop.wait_complete(CONSUMER_DEPLOYMENT, "orders", recovered)
        .await?;
    shop.apply_examples(&["producer"]).await?;
    shop.wait_more_orders(20).await?;
    let checked = shop.check(CONSUMER_DEPLOYMENT).await?;
    is_complete(&checked, orders(&checked)?).with_context(|| checked.to_string())?;
    ensure!(
        cluster.s3().list("").await? == old_bucket,
        "the new Writer has used the old bucket"
    );
    Ok(())
}
