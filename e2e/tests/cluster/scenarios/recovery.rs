//! A Writer comes back from its bucket, by the commands of `docs/disaster-recovery.md`.
//!
//! It takes the whole installation away, so it has a cluster of its own.

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use pyramid_e2e::cluster::{Cluster, INSTALL, PREPARE};
use pyramid_e2e::process::{DEADLINE, Folder, program};
use serde_json::{Value, json};

use super::metrics::Numbers;
use super::remote::bootstrap;
use super::shop::{PROJECTOR, Shop, example};
use crate::quickstart::steps;

const PAGE: &str = include_str!("../../../../docs/disaster-recovery.md");

const WRITER: &str = "writers.pyramid.dev/default";
const STREAM: &str = "streams.pyramid.dev/orders";

/// Where the database of the application lies. Its volume outlives everything else.
const DATABASE: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: projector}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// Nothing is left but the bucket, and volumes that have no claim.
const DISASTER: &str = "
helm uninstall pyramid --namespace pyramid-system --wait
kubectl delete crd writers.pyramid.dev streams.pyramid.dev subscriptions.pyramid.dev
kubectl delete namespace pyramid-system shop --timeout=600s
";

/// A person with a shell, and a folder outside of the cluster.
struct Person<'a> {
    cluster: &'a Cluster,
    home: PathBuf,
}

impl Person<'_> {
    async fn shell(&self, lines: &str) -> anyhow::Result<String> {
        let pyramid = program("pyramid")?;
        let programs = pyramid.parent().context("the folder of programs")?.display();
        let home = self.home.display();
        let lines = format!(
            "export HOME={home} BACKUP={home}/backup PATH={programs}:$PATH\nmkdir -p $HOME\n{lines}"
        );
        self.cluster.shell(&lines).await
    }

    /// Appends an order, and waits until it is in the bucket and the application has so many.
    async fn ships(&self, shop: &Shop<'_>, order: &str, count: u64) -> anyhow::Result<()> {
        shop.patch(STREAM, r#"{"spec": {"managers": [{"serviceAccount": "default"}]}}"#).await?;
        self.shell(&format!("pyramid stream append orders {order} --namespace shop")).await?;
        // The new right counts within a minute.
        let is_shipped = async || {
            self.shell("pyramid stream seal orders --wait --namespace shop").await.map(|_| true)
        };
        self.cluster.wait_for("the order is in the bucket", DEADLINE, is_shipped).await?;
        shop.wait_complete(PROJECTOR, "orders", count).await
    }
}

/// The example's consumer, with a database that outlives its Pod.
async fn starts_consumer(shop: &Shop<'_>) -> anyhow::Result<()> {
    let consumer = example("consumer")?;
    let lasting = consumer.replace("emptyDir: {}", "persistentVolumeClaim: {claimName: projector}");
    ensure!(lasting != consumer, "the example has changed: {consumer}");
    shop.apply(&lasting).await
}

/// An empty namespace `shop` with the claim of the database.
async fn opens(cluster: &Cluster) -> anyhow::Result<Shop<'_>> {
    let shop = Shop::new(cluster, "shop").await?;
    shop.apply(DATABASE).await?;
    Ok(shop)
}

/// The namespaces, all objects and the volumes of the Writer are gone. It is founded again in another
/// namespace, under another authority, and the application continues where it was.
async fn loses_its_cluster(person: &Person<'_>) -> anyhow::Result<()> {
    let cluster = person.cluster;
    let blocks = steps(PAGE).into_iter().filter(|step| step.heading == "On Kubernetes");
    let blocks: Vec<String> = blocks.map(|step| step.lines).collect();
    let [keep, install, declare] = &blocks[..] else { bail!("three blocks, not {blocks:?}") };
    person.shell(&format!("{PREPARE}{INSTALL}")).await?;
    let shop = opens(cluster).await?;
    for file in ["stream", "subscription"] {
        shop.apply_example(file).await?;
    }
    shop.wait(&["--for=condition=Ready", STREAM]).await?;
    starts_consumer(&shop).await?;
    person.ships(&shop, "tea", 1).await?;
    person.ships(&shop, "coffee", 2).await?;
    person.shell(keep).await?;
    let (stream_id, before) = (shop.stream_id().await?, bootstrap(&shop).await?);
    let volume = ["get", "pvc", "projector", "-o", "jsonpath={.spec.volumeName}"];
    let volume = shop.kubectl(&volume).await?;
    person.shell(DISASTER).await?;

    let is_for = json!([{"op": "replace", "path": "/spec/claimRef", "value": {
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": "projector", "namespace": "shop",
    }}]);
    let patch = ["patch", "pv", &volume, "--type=json", "--patch", &is_for.to_string()];
    cluster.kubectl(&patch).await?;
    let shop = opens(cluster).await?;
    person.shell(install).await?;
    let said = person.shell(declare).await?;
    let recovery: Value = serde_json::from_str(said.lines().last().unwrap_or_default())
        .with_context(|| format!("no ranges in {said}"))?;
    let stream = &recovery["streams"][0];
    let is_whole = stream["name"] == "shop/orders" && stream["nextOffset"] == 2;
    ensure!(is_whole && stream["loss"].is_null(), "{recovery}");
    ensure!(shop.stream_id().await? == stream_id, "another stream than {stream_id}");
    let now = bootstrap(&shop).await?;
    ensure!(now["trustDomain"] != before["trustDomain"], "the same authority: {now}");

    starts_consumer(&shop).await?;
    person.ships(&shop, "milk", 3).await?;
    let pod = "jsonpath={.items[0].metadata.name}";
    let pod = shop.kubectl(&["get", "pods", "-l", "app=orders-projector", "-o", pod]).await?;
    let pusher = Numbers::of_pusher(cluster, shop.namespace, &pod);
    let pushed = pusher.sum("pyramid_pusher_pushed_records_total", &[]).await?;
    ensure!(pushed == 1, "{pushed} records were pushed again or are new, and only one is new");
    Ok(())
}

/// The Writer gets an empty volume, and the data of the bucket by the command that its condition names.
async fn loses_its_volume(person: &Person<'_>) -> anyhow::Result<()> {
    let system = Shop { cluster: person.cluster, namespace: "pyramid-2" };
    system.kubectl(&["delete", "pvc", "data-default-writer-0", "--wait=false"]).await?;
    system.kubectl(&["delete", "pod", "default-writer-0"]).await?;
    system.says(WRITER, "Stalled", "True/VolumeLost", "pyramid.dev/recover=").await?;
    let message = "jsonpath={.status.conditions[?(@.type=='Stalled')].message}";
    let message = system.kubectl(&["get", WRITER, "-o", message]).await?;
    let (_, command) = message.split_once(": kubectl ").context("a command in the message")?;
    person.shell(&format!("kubectl {command}")).await?;
    system.wait(&["--for=condition=Ready", WRITER]).await?;
    let annotations = ["get", WRITER, "-o", "jsonpath={.metadata.annotations}"];
    let annotations = system.kubectl(&annotations).await?;
    ensure!(
        !annotations.contains("pyramid.dev/recover"),
        "the approval is still there: {annotations}"
    );
    // Rights come from the Stream, which the operator declares again after the Writer is ready.
    let is_declared =
        async || Ok(person.shell("pyramid stream info orders --namespace shop").await.is_ok());
    person.cluster.wait_for("the stream has its rights back", DEADLINE, is_declared).await?;
    let shop = Shop { cluster: person.cluster, namespace: "shop" };
    person.ships(&shop, "bread", 4).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_comes_back_from_its_bucket_and_consumers_continue() {
    let folder = Folder::new().unwrap();
    let cluster = Cluster::start(&folder.join("cluster")).await.unwrap();
    let person = Person { cluster: &cluster, home: folder.join("home") };
    loses_its_cluster(&person).await.unwrap();
    loses_its_volume(&person).await.unwrap();
}
