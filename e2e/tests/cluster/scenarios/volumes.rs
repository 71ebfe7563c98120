//! Volumes that are to be larger.
//!
//! A volume that is gone, and comes back; and a copy of it, whose Writer starts again and again and
//! must never use the same objects.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::{Value, json};
use tokio::process::Command;

use super::metrics::Numbers;
use super::shop::{Shop, example, own_writer};

/// Its volumes may grow, and nobody is there who lets them.
const CLASS: &str = "
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: growing}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
";
const GROWING_WRITER: &str = "writers.pyramid.dev/growing";

/// Gives the class one of the volumes that nobody has. All are of 16 GiB.
async fn give_a_volume(cluster: &Cluster) -> anyhow::Result<()> {
    let is_given = async || {
        let volumes = cluster.kubectl_json(&["get", "persistentvolumes"]).await?;
        let volumes = volumes["items"].as_array().context("volumes")?;
        let free = volumes.iter().find(|one| one["status"]["phase"] == "Available");
        let metadata = &free.context("no volume is free")?["metadata"];
        let name = metadata["name"].as_str().context("a name")?;
        // With its version: a Pod of another scenario may get it at this moment.
        let patch = json!({
            "metadata": {"resourceVersion": metadata["resourceVersion"]},
            "spec": {"storageClassName": "growing"},
        });
        let patch = ["--type=merge", "--patch", &patch.to_string()];
        cluster.kubectl(&[&["patch", "persistentvolume", name], &patch[..]].concat()).await?;
        Ok(true)
    };
    cluster.wait_for("the class has a volume", DEADLINE, is_given).await
}

/// Its claim asks for more at once; until there is more, the Writer says so and runs on as it was.
pub(crate) async fn a_writer_whose_volume_is_to_grow_asks_for_it_and_runs_on(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let system = Shop { cluster, namespace: "pyramid-system" };
    cluster.apply(CLASS).await?;
    give_a_volume(cluster).await?;
    let storage = "storage: {size: 16Gi, storageClassName: growing}";
    let writer = own_writer("growing").replace("storage: {size: 1Gi}", storage);
    ensure!(writer.contains(storage), "the Writer has no such place: {writer}");
    system.apply(&writer).await?;
    system.wait(&["--for=condition=Ready", GROWING_WRITER]).await?;
    let pod = system.uid("pod/growing-writer-0").await?;

    system.patch(GROWING_WRITER, r#"{"spec": {"storage": {"size": "32Gi"}}}"#).await?;
    system.says(GROWING_WRITER, "Progressing", "True/ExpandingVolumes", "the volume grows").await?;
    system.told(&system.uid(GROWING_WRITER).await?, "VolumeExpanding", "the volume grows").await?;
    let sizes = "jsonpath={.spec.resources.requests.storage} {.status.capacity.storage}";
    let sizes = system.kubectl(&["get", "pvc", "data-growing-writer-0", "-o", sizes]).await?;
    ensure!(sizes == "32Gi 16Gi", "asked for and there: {sizes}");
    system.says(GROWING_WRITER, "Ready", "True/Ready", "takes appends").await?;
    ensure!(system.uid("pod/growing-writer-0").await? == pod, "another Pod took its place");

    system
        .kubectl(&["delete", GROWING_WRITER, "pvc/data-growing-writer-0", "--wait=false"])
        .await?;
    cluster.kubectl(&["delete", "storageclass", "growing"]).await?;
    Ok(())
}

/// A Writer of its own, with one claim.
const WRITER: &str = "writers.pyramid.dev/lost";
const CLAIM: &str = "data-lost-writer-0";
const POD: &str = "lost-writer-0";

/// A Writer with a copy of its volume.
const COPY: &str = "writers.pyramid.dev/copied";
const COPY_CLAIM: &str = "data-copied-writer-0";

/// A Writer whose volume others take away and give back.
#[derive(Clone, Copy)]
struct Victim<'a> {
    system: &'a Shop<'a>,
}

impl<'a> Victim<'a> {
    /// One column of the Writer.
    async fn writer(self, column: &str) -> anyhow::Result<String> {
        self.system.kubectl(&["get", WRITER, "-o", column]).await
    }

    /// Waits until it says all of this in its conditions, each as `type=status/reason`.
    async fn says(self, conditions: &[&str]) -> anyhow::Result<()> {
        for condition in conditions {
            let (condition, state) = condition.split_once('=').context("type=status/reason")?;
            self.system.says(WRITER, condition, state, "").await?;
        }
        Ok(())
    }

    async fn claim(self) -> anyhow::Result<Value> {
        self.system.cluster.kubectl_json(&["get", "pvc", CLAIM, "-n", self.system.namespace]).await
    }

    /// The claim goes with the Pod; the `StatefulSet` makes both anew. What was on the volume stays.
    async fn gets_another_claim(self) -> anyhow::Result<()> {
        let before = self.claim().await?["metadata"]["uid"].clone();
        self.system.kubectl(&["delete", "pvc", CLAIM, "--wait=false"]).await?;
        self.system.kubectl(&["delete", "pod", POD, "--wait=false"]).await?;
        let another = async || {
            let now = self.claim().await?;
            Ok(now["metadata"]["uid"] != before && now["status"]["phase"] == "Bound")
        };
        self.system.cluster.wait_for("another claim is bound", DEADLINE, another).await
    }

    /// What its Pod counts.
    fn numbers(self) -> Numbers<'a> {
        Numbers::of_writer_pod(self.system.cluster, POD)
    }

    async fn is_ready(self) -> bool {
        let &Shop { cluster, namespace } = self.system;
        let path = format!("/api/v1/namespaces/{namespace}/pods/{POD}:7403/proxy/readyz");
        cluster.kubectl(&["get", "--raw", &path]).await.is_ok()
    }
}

impl Victim<'_> {
    /// Copies the volume of this idle Writer into a free one, and starts a second Writer there, with
    /// the same objects and the same key.
    async fn start_copy(self) -> anyhow::Result<()> {
        let cluster_id = self.writer("jsonpath={.status.clusterID}").await?;
        let claim = self.claim().await?;
        let volume = claim["spec"]["volumeName"].as_str().context("the volume's name")?;
        let (cluster, namespace) = (self.system.cluster, self.system.namespace);
        let mut free = None;
        let is_reserved = async || {
            let volumes = cluster.kubectl_json(&["get", "persistentvolumes"]).await?;
            let volumes = volumes["items"].as_array().context("volumes")?;
            let is_free = |one: &&Value| {
                one["status"]["phase"] == "Available"
                    && one["spec"]["storageClassName"] == "local"
                    && one["spec"]["claimRef"].is_null()
            };
            let found = volumes.iter().find(is_free).context("no volume is free")?;
            let name = found["metadata"]["name"].as_str().context("a name")?;
            // With its version: a Pod of another scenario may get it at this moment.
            let patch = json!({
                "metadata": {"resourceVersion": found["metadata"]["resourceVersion"]},
                "spec": {"claimRef": {"namespace": namespace, "name": COPY_CLAIM}},
            });
            let patch = ["--type=merge", "--patch", &patch.to_string()];
            cluster.kubectl(&[&["patch", "persistentvolume", name], &patch[..]].concat()).await?;
            free = Some(found.clone());
            Ok(true)
        };
        cluster.wait_for("a volume is reserved for the copy", DEADLINE, is_reserved).await?;
        let free = free.context("a volume is reserved")?;
        let volume = cluster.kubectl_json(&["get", "persistentvolume", volume]).await?;
        let path = |volume: &Value| volume["spec"]["local"]["path"].as_str().map(str::to_owned);
        let from = format!("{}/.", path(&volume).context("a path")?);
        let to = path(&free).context("a path")?;
        // A file may get another name at this moment.
        let is_copied =
            async || Ok(Command::new("cp").args(["-a", &from, &to]).status().await?.success());
        cluster.wait_for("the volume is copied", DEADLINE, is_copied).await?;
        let name = free["metadata"]["name"].as_str().context("a name")?;
        self.system
            .apply(&format!(
                "apiVersion: v1\n\
                 kind: PersistentVolumeClaim\n\
                 metadata:\n  name: {COPY_CLAIM}\n  \
                 annotations: {{pyramid.dev/cluster-id: \"{cluster_id}\"}}\n\
                 spec:\n  accessModes: [ReadWriteOnce]\n  storageClassName: local\n  \
                 volumeName: \"{name}\"\n  resources: {{requests: {{storage: 1Gi}}}}\n"
            ))
            .await?;
        let writer = own_writer("copied").replace("prefix: copied", "prefix: lost");
        let key = "  encryption: {keySecretRef: {name: lost-writer-kek}}\n";
        self.system.apply(&format!("{writer}{key}")).await
    }

    /// Waits until the second Writer reports that it must not use the objects.
    async fn refuses_the_copy(self) -> anyhow::Result<()> {
        let says_so = async || {
            let messages = ["get", COPY, "-o", "jsonpath={.status.conditions[*].message}"];
            let messages = self.system.kubectl(&messages).await?;
            ensure!(messages.contains("another Writer uses these objects"), "{messages}");
            Ok(true)
        };
        self.system.cluster.wait_for("the copy is refused", DEADLINE, says_so).await
    }

    async fn end_copy(self) -> anyhow::Result<()> {
        let claim = format!("pvc/{COPY_CLAIM}");
        self.system.kubectl(&["delete", COPY, &claim, "--wait=false"]).await.map(drop)
    }
}

/// An empty volume in the place of one that held a log is told of, and never becomes another log
/// under the same identity; with the right one, all goes on.
pub(crate) async fn an_empty_volume_is_told_of_and_founds_nothing_until_the_right_one_is_back(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let system = &Shop { cluster, namespace: "pyramid-system" };
    let victim = Victim { system };
    system.apply(&own_writer("lost")).await?;
    victim.says(&["Ready=True/Ready"]).await?;
    victim.start_copy().await?;
    let shop = Shop::new(cluster, "volume-lost").await?;
    let bound = "spec: {writerRef: {name: lost, namespace: pyramid-system}}\n";
    shop.apply(&format!("{}{bound}", example("stream")?)).await?;
    for file in ["subscription", "consumer", "producer"] {
        shop.apply_example(file).await?;
    }
    shop.received(20).await?;
    victim.says(&["Ready=True/Ready", "StorageReady=True/VolumesBound"]).await?;
    ensure!(victim.is_ready().await, "the replica is not ready");
    let known = "jsonpath={.status.clusterID} {.status.members}";
    let (before, claim) = (victim.writer(known).await?, victim.claim().await?);
    ensure!(before.len() > 40, "{before:?}");

    // From now on it would find no Writer that answers.
    victim.refuses_the_copy().await?;
    victim.gets_another_claim().await?;
    let lost =
        ["Ready=False/VolumeLost", "StorageReady=False/VolumeLost", "Stalled=True/VolumeLost"];
    victim.says(&lost).await?;
    // The producer asks for its records to be taken all the time.
    let (orders, appended) = (shop.orders().await?, shop.appended_in(victim.numbers()).await?);
    ensure!(appended == 0, "{appended} records after {orders}, on another volume");
    ensure!(!victim.is_ready().await, "the replica is ready");
    let mark = victim.claim().await?["metadata"]["annotations"]["pyramid.dev/cluster-id"].clone();
    ensure!(mark.is_null(), "the empty volume is marked with {mark}");
    ensure!(victim.writer(known).await? == before, "it was {before}");

    // The volume is kept for the claim of that name, whichever comes.
    let volume = claim["spec"]["volumeName"].as_str().context("the volume's name")?;
    let namespace = system.namespace;
    let is_for = json!([{"op": "replace", "path": "/spec/claimRef", "value": {
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": CLAIM, "namespace": namespace,
    }}]);
    cluster
        .kubectl(&["patch", "pv", volume, "--type=json", "--patch", &is_for.to_string()])
        .await?;
    victim.gets_another_claim().await?;
    let bound = victim.claim().await?["spec"]["volumeName"].clone();
    ensure!(bound == volume, "the claim has {bound} and not {volume}");
    victim.says(&["Ready=True/Ready", "StorageReady=True/VolumesBound"]).await?;
    victim.end_copy().await?;
    let cluster_id = before.split(' ').next().unwrap_or_default();
    ensure!(victim.writer(known).await?.starts_with(cluster_id), "another log than {before}");
    shop.goes_on(20).await?;
    shop.ends_complete_in(victim.numbers(), 0).await?;
    shop.leave_with_writer("lost").await
}
