//! Tests volumes that are expanded, lost and restored, or copied to a second Writer.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::{Value, json};
use tokio::process::Command;

use super::metrics::PodMetrics;
use super::shop::{Shop, dedicated_writer, example};

/// A StorageClass that allows expansion but has no driver to perform it.
const STORAGE_CLASS: &str = "
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: growing}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
";
const GROWING_WRITER: &str = "writers.pyramid.dev/growing";

/// Reserves a free 16 GiB volume by merging `spec` into it, and returns the volume.
async fn reserve_volume(cluster: &Cluster, spec: Value) -> anyhow::Result<Value> {
    let mut reserved = Value::Null;
    let reserve = async || {
        let volumes = cluster.kubectl_json(&["get", "persistentvolumes"]).await?;
        let volumes = volumes["items"]
            .as_array()
            .context("kubectl printed no volume list")?;
        let is_free = |one: &&Value| {
            one["status"]["phase"] == "Available"
                && one["spec"]["storageClassName"] == "local"
                && one["spec"]["claimRef"].is_null()
        };
        let volume = volumes.iter().find(is_free).context("no volume is free")?;
        let name = volume["metadata"]["name"]
            .as_str()
            .context("the volume has no name")?;
        // The resource version guards against a concurrent claim by another scenario.
        let version = &volume["metadata"]["resourceVersion"];
        let patch = json!({"metadata": {"resourceVersion": version}, "spec": spec}).to_string();
        cluster
            .kubectl(&["patch", "pv", name, "--type=merge", "--patch", &patch])
            .await?;
        reserved = volume.clone();
        Ok(true)
    };
    cluster
        .wait_for("a volume is reserved", DEADLINE, reserve)
        .await?;
    Ok(reserved)
}

/// The claim is resized immediately. Until the volume has grown, the Writer reports the expansion
/// and keeps running.
pub(crate) async fn writer_keeps_running_during_expansion(cluster: &Cluster) -> anyhow::Result<()> {
    let system = Shop::system(cluster);
    cluster.apply(STORAGE_CLASS).await?;
    reserve_volume(cluster, json!({"storageClassName": "growing"})).await?;
    let storage = "storage: {size: 16Gi, storageClassName: growing}";
    let writer = dedicated_writer("growing").replace("storage: {size: 1Gi}", storage);
    ensure!(
        writer.contains(storage),
        "the Writer template has changed: {writer}"
    );
    system.apply(&writer).await?;
    system.wait_ready(&[GROWING_WRITER]).await?;
    let pod = system.uid("pod/growing-writer-0").await?;

    system
        .patch(GROWING_WRITER, r#"{"spec": {"storage": {"size": "32Gi"}}}"#)
        .await?;
    system
        .wait_condition(
            GROWING_WRITER,
            "Progressing",
            "True/Reconfiguring",
            "Expanding the volume",
        )
        .await?;
    system
        .wait_event(
            &system.uid(GROWING_WRITER).await?,
            "VolumeExpanding",
            "Expanding the volume",
        )
        .await?;
    let sizes = "jsonpath={.spec.resources.requests.storage} {.status.capacity.storage}";
    let sizes = system
        .kubectl(&["get", "pvc", "data-growing-writer-0", "-o", sizes])
        .await?;
    ensure!(
        sizes == "32Gi 16Gi",
        "unexpected request and capacity: {sizes}"
    );
    system
        .wait_condition(GROWING_WRITER, "Ready", "True/Ready", "accepts appends")
        .await?;
    ensure!(
        system.uid("pod/growing-writer-0").await? == pod,
        "the Pod was replaced"
    );

    // The test plays the driver. New claims then get the new size too, and the log may use it.
    let grown = r#"--patch={"status": {"capacity": {"storage": "32Gi"}}}"#;
    system
        .kubectl(&[
            "patch",
            "pvc/data-growing-writer-0",
            "--subresource=status",
            "--type=merge",
            grown,
        ])
        .await?;
    system
        .wait_condition(GROWING_WRITER, "Progressing", "False/Stable", "")
        .await?;
    let template = "{.spec.volumeClaimTemplates[0].spec.resources.requests.storage}";
    ensure!(
        system
            .get(&["statefulset/growing-writer"], template)
            .await?
            == "32Gi",
        "the template is too small"
    );
    ensure!(
        system.uid("pod/growing-writer-0").await? != pod,
        "the Pod has its old log limit"
    );

    system
        .kubectl(&[
            "delete",
            GROWING_WRITER,
            "pvc/data-growing-writer-0",
            "--wait=false",
        ])
        .await?;
    cluster
        .kubectl(&["delete", "storageclass", "growing"])
        .await?;
    Ok(())
}

/// The Writer that loses its volume.
const WRITER: &str = "writers.pyramid.dev/lost";
const CLAIM: &str = "data-lost-writer-0";
const POD: &str = "lost-writer-0";

/// The Writer that starts on a copy while the original volume is in use.
const WRITER_ON_COPY: &str = "copied";
/// The Writer that starts on the original volume while a copy is in use.
const WRITER_ON_ORIGINAL: &str = "original";

fn writer_object(name: &str) -> String {
    format!("writers.pyramid.dev/{name}")
}

fn claim_name(writer: &str) -> String {
    format!("data-{writer}-writer-0")
}

/// A Writer whose volume is removed and later restored.
#[derive(Clone, Copy)]
struct LostWriter<'a> {
    system: &'a Shop<'a>,
}

impl<'a> LostWriter<'a> {
    /// Prints the Writer in this kubectl output format.
    async fn get(self, column: &str) -> anyhow::Result<String> {
        self.system.kubectl(&["get", WRITER, "-o", column]).await
    }

    /// Waits for each of these conditions, given as `type=status/reason`.
    async fn wait_condition(self, conditions: &[&str]) -> anyhow::Result<()> {
        for condition in conditions {
            let (condition, state) = condition
                .split_once('=')
                .context("expected type=status/reason")?;
            self.system
                .wait_condition(WRITER, condition, state, "")
                .await?;
        }
        Ok(())
    }

    async fn claim(self) -> anyhow::Result<Value> {
        self.system
            .cluster
            .kubectl_json(&["get", "pvc", CLAIM, "-n", self.system.namespace])
            .await
    }

    /// Deletes the claim and the Pod, which the StatefulSet recreates. The old volume keeps its
    /// data.
    async fn replace_claim(self) -> anyhow::Result<()> {
        let before = self.claim().await?["metadata"]["uid"].clone();
        self.system
            .kubectl(&["delete", "pvc", CLAIM, "--wait=false"])
            .await?;
        self.system
            .kubectl(&["delete", "pod", POD, "--wait=false"])
            .await?;
        let another = async || {
            let now = self.claim().await?;
            Ok(now["metadata"]["uid"] != before && now["status"]["phase"] == "Bound")
        };
        self.system
            .cluster
            .wait_for("another claim is bound", DEADLINE, another)
            .await
    }

    /// Returns the metrics endpoint of the Writer's Pod.
    fn metrics(self) -> PodMetrics<'a> {
        PodMetrics::for_writer_pod(self.system.cluster, POD)
    }

    async fn is_ready(self) -> bool {
        self.metrics().get("/readyz").await.is_ok()
    }

    /// Returns the name of the volume that the claim is bound to.
    async fn volume(self) -> anyhow::Result<String> {
        let claim = self.claim().await?;
        Ok(claim["spec"]["volumeName"]
            .as_str()
            .context("the claim is not bound")?
            .to_owned())
    }

    /// Copies an idle volume to a free one, which is reserved for the next claim named `claim`.
    /// Returns the name of the copy.
    async fn copy_volume(self, volume: &str, claim: &str) -> anyhow::Result<String> {
        let cluster = self.system.cluster;
        let namespace = self.system.namespace;
        let spec = json!({"claimRef": claim_ref(namespace, claim)});
        let free = reserve_volume(cluster, spec).await?;
        let volume = cluster
            .kubectl_json(&["get", "persistentvolume", volume])
            .await?;
        let path = |volume: &Value| volume["spec"]["local"]["path"].as_str().map(str::to_owned);
        let from = format!(
            "{}/.",
            path(&volume).context("the volume has no local path")?
        );
        let to = path(&free).context("the volume has no local path")?;
        // The copy is retried, because the Writer may rename a file concurrently.
        let is_copied = async || {
            Ok(Command::new("cp")
                .args(["-a", &from, &to])
                .status()
                .await?
                .success())
        };
        cluster
            .wait_for("the volume is copied", DEADLINE, is_copied)
            .await?;
        Ok(free["metadata"]["name"]
            .as_str()
            .context("the volume has no name")?
            .to_owned())
    }

    /// Reserves a released volume for the next claim named `claim`.
    async fn reserve_released_volume(self, volume: &str, claim: &str) -> anyhow::Result<()> {
        let value = claim_ref(self.system.namespace, claim);
        let patch = json!([{"op": "replace", "path": "/spec/claimRef", "value": value}]);
        let patch = [
            "patch",
            "pv",
            volume,
            "--type=json",
            "--patch",
            &patch.to_string(),
        ];
        self.system.cluster.kubectl(&patch).await.map(drop)
    }

    /// Starts a second Writer with the same bucket prefix and key, on a volume that is reserved for
    /// its claim.
    async fn start_second_writer(self, name: &str, volume: &str) -> anyhow::Result<()> {
        let cluster_id = self.get("jsonpath={.status.clusterID}").await?;
        let claim = claim_name(name);
        self.system
            .apply(&format!(
                "apiVersion: v1\n\
                 kind: PersistentVolumeClaim\n\
                 metadata:\n  name: {claim}\n  \
                 annotations: {{pyramid.dev/cluster-id: \"{cluster_id}\"}}\n\
                 spec:\n  accessModes: [ReadWriteOnce]\n  storageClassName: local\n  \
                 volumeName: \"{volume}\"\n  resources: {{requests: {{storage: 1Gi}}}}\n"
            ))
            .await?;
        let writer = dedicated_writer(name).replace(&format!("prefix: {name}"), "prefix: lost");
        // New Streams of other scenarios would wait for a shared Writer that never starts.
        let writer = writer.replace("from: All", "from: Same");
        let key = "  encryption: {keySecretRef: {name: lost-writer-kek}}\n";
        self.system.apply(&format!("{writer}{key}")).await
    }

    /// Waits until a second Writer reports that it must not use the objects.
    async fn wait_refused(self, name: &str) -> anyhow::Result<()> {
        let writer = writer_object(name);
        let is_reported = async || {
            let messages = self
                .system
                .get(&[&writer], "{.status.conditions[*].message}")
                .await?;
            ensure!(
                messages.contains("another Writer uses these objects"),
                "{messages}"
            );
            Ok(true)
        };
        self.system
            .cluster
            .wait_for(&format!("{writer} is refused"), DEADLINE, is_reported)
            .await
    }

    async fn delete_second_writer(self, name: &str) -> anyhow::Result<()> {
        let writer = writer_object(name);
        let claim = format!("pvc/{}", claim_name(name));
        self.system
            .kubectl(&["delete", &writer, &claim, "--wait=false"])
            .await
            .map(drop)
    }
}

/// Returns the `claimRef` that reserves a volume for the next claim of this name.
fn claim_ref(namespace: &str, name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": name, "namespace": namespace,
    })
}

/// An empty volume that replaces the WAL is reported and never bootstrapped under the same
/// identity. The Writer resumes once its volume is restored from a copy.
///
/// If a volume is copied, the Writer that starts first owns the objects in the bucket. Initially
/// that is the one on the original volume, and after the restore it is the one on the copy.
pub(crate) async fn lost_volume_is_never_reinitialized(cluster: &Cluster) -> anyhow::Result<()> {
    let system = &Shop::system(cluster);
    let writer = LostWriter { system };
    let _refusals = [WRITER_ON_COPY, WRITER_ON_ORIGINAL]
        .map(|name| cluster.expect_crashes(system.namespace, name));
    system.apply(&dedicated_writer("lost")).await?;
    writer.wait_condition(&["Ready=True/Ready"]).await?;
    let original = writer.volume().await?;
    let copy = writer
        .copy_volume(&original, &claim_name(WRITER_ON_COPY))
        .await?;
    writer.start_second_writer(WRITER_ON_COPY, &copy).await?;
    // This step must come first: the original must still run, and must not have stored newer objects.
    writer.wait_refused(WRITER_ON_COPY).await?;
    let shop = Shop::new(cluster, "volume-lost").await?;
    let bound = "spec: {writerRef: {name: lost, namespace: pyramid-system}}\n";
    shop.apply(&format!("{}{bound}", example("stream")?))
        .await?;
    shop.apply_examples(&["subscription"]).await?;
    shop.wait_subscribed().await?;
    shop.apply_examples(&["consumer", "producer"]).await?;
    shop.wait_orders(20).await?;
    writer
        .wait_condition(&["Ready=True/Ready", "StorageReady=True/AsExpected"])
        .await?;
    ensure!(writer.is_ready().await, "the replica is not ready");
    let known = "jsonpath={.status.clusterID} {.status.members[*]['id','volumeUID']}";
    let before = writer.get(known).await?;
    ensure!(before.len() > 40, "{before:?}");

    writer.replace_claim().await?;
    let lost = [
        "Ready=False/VolumeUnusable",
        "StorageReady=False/VolumeUnusable",
        "Stalled=True/VolumeUnusable",
    ];
    writer.wait_condition(&lost).await?;
    let message = "jsonpath={.status.conditions[?(@.type=='Stalled')].message}";
    let cause = writer.get(message).await?;
    ensure!(cause.contains("has lost its log"), "{cause}");
    // The producer keeps retrying its appends during this time.
    let orders = shop.orders().await?;
    let appended = shop.next_offset_on(writer.metrics()).await?;
    ensure!(
        appended == 0,
        "{appended} records were written to the empty volume after {orders} orders"
    );
    ensure!(!writer.is_ready().await, "the replica is ready");
    let mark = writer.claim().await?["metadata"]["annotations"]["pyramid.dev/cluster-id"].clone();
    ensure!(mark.is_null(), "the empty volume is marked with {mark}");
    ensure!(
        writer.get(known).await? == before,
        "the identity has changed from {before}"
    );

    // No Writer runs on the original volume, so the Writer on the copy takes over the objects.
    let restored = writer.copy_volume(&original, CLAIM).await?;
    writer.replace_claim().await?;
    let bound = writer.volume().await?;
    ensure!(
        bound == restored,
        "the claim has {bound} and not {restored}"
    );
    writer
        .wait_condition(&["Ready=True/Ready", "StorageReady=True/AsExpected"])
        .await?;
    writer.delete_second_writer(WRITER_ON_COPY).await?;
    let cluster_id = before.split(' ').next().unwrap_or_default();
    ensure!(
        writer.get(known).await?.starts_with(cluster_id),
        "the cluster id differs from that of {before}"
    );
    shop.wait_more_orders(20).await?;

    // The original volume starts second and is refused, while the copy keeps all orders.
    writer
        .reserve_released_volume(&original, &claim_name(WRITER_ON_ORIGINAL))
        .await?;
    writer
        .start_second_writer(WRITER_ON_ORIGINAL, &original)
        .await?;
    shop.finish_on(writer.metrics(), 0).await?;
    writer.wait_refused(WRITER_ON_ORIGINAL).await?;
    writer.wait_condition(&["Ready=True/Ready"]).await?;
    writer.delete_second_writer(WRITER_ON_ORIGINAL).await?;
    shop.delete_with_writer("lost").await
}
