//! What goes, and what stays, when objects are deleted.

use anyhow::ensure;
use pyramid_e2e::cluster::{BUCKET, Cluster, ENDPOINT};
use pyramid_e2e::process::DEADLINE;

use super::metrics::Numbers;
use super::shop::{PROJECTOR, Shop, TIMEOUT, example, objects as objects_of, own_writer};
use super::upgrade::scale_operator;

const STREAM: [&str; 2] = ["streams.pyramid.dev", "orders"];

/// What is older than the object says goes from the bucket.
pub(crate) async fn a_stream_keeps_records_for_as_long_as_its_object_says(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "kept").await?;
    shop.apply_example("stream").await?;
    shop.wait(&["--for=condition=Ready", "streams.pyramid.dev/orders"]).await?;
    shop.fills_two_chunks().await?;
    let patch = r#"--patch={"spec": {"retention": {"maxAgeSeconds": 60}}}"#;
    shop.kubectl(&[&["patch"], &STREAM[..], &["--type=merge", patch]].concat()).await?;
    let is_empty = async || Ok(shop.objects(".pyc").await?.is_empty());
    cluster.wait_for("the chunks are gone", DEADLINE, is_empty).await?;
    shop.leave().await
}

/// The records, their offsets and their readers stay as they were, in the bucket, too.
pub(crate) async fn a_retained_stream_made_again_is_the_same_stream(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::open(cluster, "retained").await?;
    shop.ends_complete().await?;
    let filled = shop.fills_two_chunks().await?;
    let (before, chunks) = (shop.stream_id().await?, shop.objects(".pyc").await?);
    shop.kubectl(&[&["delete", TIMEOUT], &STREAM[..]].concat()).await?;
    shop.apply_example("stream").await?;
    shop.wait(&["--for=condition=Ready", "streams.pyramid.dev/orders"]).await?;
    let known = async || Ok(shop.stream_id().await? == before);
    cluster.wait_for("the Stream has the id from before", DEADLINE, known).await?;
    // Others may come: the Writer ships all when a stream elsewhere is deleted.
    let after = shop.objects(".pyc").await?;
    ensure!(chunks.iter().all(|one| after.contains(one)), "{after:?}, and before {chunks:?}");
    // Appends go on, and a table is filled from the first record on.
    shop.kubectl(&["delete", "pod", "-l", "app=orders-projector"]).await?;
    shop.kubectl(&["scale", "deployment/orders-producer", "--replicas=1"]).await?;
    let all = shop.appended().await?;
    shop.received(all + 20).await?;
    shop.ends_complete_beside(filled).await?;
    shop.leave().await
}

/// Its name is free afterwards: the next one is another, from offset 0 on. What was in the bucket
/// is there no more when `kubectl delete` ends.
pub(crate) async fn a_stream_with_delete_goes_with_its_records(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "purged").await?;
    let stream = format!("{}spec: {{deletionPolicy: Delete}}\n", example("stream")?);
    let object = STREAM.join("/");
    shop.apply(&stream).await?;
    shop.wait(&["--for=condition=Ready", &object]).await?;
    let count = shop.fills_two_chunks().await?;
    ensure!(shop.appended().await? == count, "the Stream has other records");
    let (id, objects) = (shop.stream_id().await?, shop.objects("").await?);
    ensure!(objects.len() >= 3, "two chunks and a key are in the bucket: {objects:?}");
    let uid = shop.uid(&object).await?;
    let delete = async || shop.kubectl(&["delete", &object, "--wait=false"]).await.map(drop);
    let left = "objects are left in the bucket";
    shop.condition_after(delete, &object, "Deleting", "True/PurgePending", left).await?;
    shop.wait(&["--for=delete", &object]).await?;
    shop.told(&uid, "StreamPurged", "gone from the Writer and the bucket").await?;
    let left = objects_of(cluster, id, "").await?;
    ensure!(left.is_empty(), "{left:?} are left of {objects:?}");

    shop.apply(&stream).await?;
    shop.wait(&["--for=condition=Ready", &object]).await?;
    let next = shop.stream_id().await?;
    ensure!(next != id, "the same stream again: {next}");
    shop.apply_example("job").await?;
    shop.wait(&["--for=condition=Complete", "job/orders-append"]).await?;
    let appended = shop.appended().await?;
    ensure!(appended == 2, "{appended} records, and two were appended from offset 0 on");
    shop.leave().await
}

/// Whose table has records of the old Stream must not take those of another one for what comes next.
/// The Subscription says so until somebody decides: here the table goes, and is filled anew.
pub(crate) async fn a_consumer_of_a_stream_that_was_replaced_is_halted_until_somebody_decides(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    const SUBSCRIPTION: &str = "subscriptions.pyramid.dev/orders-projector";
    let shop = Shop::new(cluster, "replaced").await?;
    let stream = format!("{}spec: {{deletionPolicy: Delete}}\n", example("stream")?);
    shop.apply(&stream).await?;
    shop.apply_example("subscription").await?;
    shop.wait(&["--for=condition=Ready", "streams.pyramid.dev/orders", SUBSCRIPTION]).await?;
    for file in ["consumer", "producer"] {
        shop.apply_example(file).await?;
    }
    shop.received(20).await?;
    let before = shop.stream_id().await?;
    shop.kubectl(&[&["delete", TIMEOUT], &STREAM[..]].concat()).await?;
    shop.apply(&stream).await?;
    shop.wait(&["--for=condition=Ready", "streams.pyramid.dev/orders"]).await?;
    let now = shop.stream_id().await?;
    ensure!(now != before, "the same stream again: {now}");

    let words = format!("the stream was recreated with id {now}");
    for condition in ["Delivering", "Ready"] {
        shop.says(SUBSCRIPTION, condition, "False/StreamReplaced", &words).await?;
    }
    let table = shop.check(PROJECTOR).await?;
    let appended = async || Ok(shop.appended().await? >= 20);
    cluster.wait_for("the producer appends to the other Stream", DEADLINE, appended).await?;
    let later = shop.check(PROJECTOR).await?;
    let is_of_before = later["streams"][0]["position"]["stream_id"] == before;
    ensure!(later == table && is_of_before, "{later} after {table}, of stream {before}");

    shop.kubectl(&["delete", "pod", "-l", "app=orders-projector"]).await?;
    shop.wait(&["--for=condition=Delivering", SUBSCRIPTION]).await?;
    shop.received(20).await?;
    let filled = shop.check(PROJECTOR).await?;
    ensure!(
        filled["streams"][0]["position"]["stream_id"] == now,
        "{filled}, and not of stream {now}"
    );
    shop.leave().await
}

/// What waits for the operator goes once there is one. The namespace waits until the Writer has taken
/// the order to erase the records; the next Stream of the name is another one.
pub(crate) async fn a_namespace_deleted_without_operators_goes_when_they_are_back(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "deleted").await?;
    let stream = format!("{}spec: {{deletionPolicy: Delete}}\n", example("stream")?);
    shop.apply(&stream).await?;
    shop.apply_example("subscription").await?;
    let kinds = ["streams.pyramid.dev/orders", "subscriptions.pyramid.dev/orders-projector"];
    shop.wait(&["--for=condition=Ready", kinds[0], kinds[1]]).await?;
    shop.fills_two_chunks().await?;
    let id = shop.stream_id().await?;
    scale_operator(cluster, 0).await?;
    cluster.kubectl(&["delete", "namespace", shop.namespace, "--wait=false"]).await?;
    let reason = "jsonpath={.status.conditions[?(@.type=='NamespaceFinalizersRemaining')].status}";
    let get = ["get", "namespace", shop.namespace, "-o", reason];
    let waits = async || Ok(cluster.kubectl(&get).await? == "True");
    cluster.wait_for("the namespace waits for the Stream", DEADLINE, waits).await?;
    scale_operator(cluster, 2).await?;
    let gone = ["wait", "--for=delete", "namespace", shop.namespace, TIMEOUT];
    cluster.kubectl(&gone).await?;

    let shop = Shop::new(cluster, shop.namespace).await?;
    shop.apply(&stream).await?;
    shop.wait(&["--for=condition=Ready", kinds[0]]).await?;
    ensure!(shop.stream_id().await? != id, "the same stream again: {id}");
    let is_empty = async || Ok(objects_of(cluster, id, "").await?.is_empty());
    cluster.wait_for("the bucket has nothing of the stream", DEADLINE, is_empty).await?;
    shop.leave().await
}

const HANDED_OVER: &str = "streams.pyramid.dev/handed-over";
const ERASED: &str = "streams.pyramid.dev/erased";

/// A namespace with two Streams that keep their records.
async fn with_two_streams(cluster: &Cluster) -> anyhow::Result<Shop<'_>> {
    let shop = Shop::new(cluster, "replaced-namespace").await?;
    for name in ["handed-over", "erased"] {
        let stream = example("stream")?.replace("name: orders", &format!("name: {name}"));
        shop.apply(&stream).await?;
    }
    Ok(shop)
}

/// A new namespace with the name of a deleted one gets nothing by itself. The owner of the Writer
/// erases one of the streams and hands the other one over.
pub(crate) async fn a_new_namespace_gets_records_of_a_deleted_one_only_with_approval(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let system = Shop { cluster, namespace: "pyramid-system" };
    let annotate = async |annotation: String| {
        let writer = ["annotate", "writers.pyramid.dev", "default", "--overwrite", &annotation];
        system.kubectl(&writer).await.map(drop)
    };
    let shop = with_two_streams(cluster).await?;
    shop.wait(&["--for=condition=Ready", HANDED_OVER, ERASED]).await?;
    let id = ["-o", "jsonpath={.status.streamID}"];
    let handed_over = shop.kubectl(&[&["get", HANDED_OVER], &id[..]].concat()).await?;
    let erased = shop.kubectl(&[&["get", ERASED], &id[..]].concat()).await?;
    cluster.kubectl(&["delete", "namespace", shop.namespace, TIMEOUT]).await?;

    let shop = with_two_streams(cluster).await?;
    for stream in [HANDED_OVER, ERASED] {
        let hint = "pyramid.dev/approved-namespaces=";
        shop.says(stream, "Accepted", "False/NamespaceReplaced", hint).await?;
    }
    annotate(format!("pyramid.dev/purge-streams={erased}")).await?;
    shop.wait(&["--for=condition=Ready", ERASED]).await?;
    let now = shop.kubectl(&[&["get", ERASED], &id[..]].concat()).await?;
    ensure!(now != erased, "the same stream again: {now}");
    shop.says(HANDED_OVER, "Ready", "False/NamespaceReplaced", "").await?;

    let uid = ["get", "namespace", shop.namespace, "-o", "jsonpath={.metadata.uid}"];
    let uid = cluster.kubectl(&uid).await?;
    annotate(format!("pyramid.dev/approved-namespaces={uid}")).await?;
    shop.wait(&["--for=condition=Ready", HANDED_OVER]).await?;
    let now = shop.kubectl(&[&["get", HANDED_OVER], &id[..]].concat()).await?;
    ensure!(now == handed_over, "stream {now} instead of {handed_over}");
    shop.leave().await
}

/// A Writer of its own; its volume and its log outlive it, and so does its producer.
pub(crate) async fn a_writer_made_again_adopts_its_volume(cluster: &Cluster) -> anyhow::Result<()> {
    let system = Shop { cluster, namespace: "pyramid-system" };
    let writer = own_writer("again");
    let shop = Shop::new(cluster, "adopted").await?;
    system.apply(&writer).await?;
    let bound = "spec: {writerRef: {name: again, namespace: pyramid-system}}\n";
    shop.apply(&format!("{}{bound}", example("stream")?)).await?;
    for file in ["job", "producer"] {
        shop.apply_example(file).await?;
    }
    shop.wait(&["--for=condition=Complete", "job/orders-append"]).await?;
    let numbers = Numbers::of_writer_pod(cluster, "again-writer-0");
    let has = async |count| Ok(shop.appended_in(numbers).await? >= count);
    cluster.wait_for("the producer appends", DEADLINE, async || has(20).await).await?;
    let known = async || {
        let column = ["-o", "jsonpath={.status.clusterID} {.status.members[0].volumeUid}"];
        system.kubectl(&[&["get", "writers.pyramid.dev", "again"], &column[..]].concat()).await
    };
    let before = known().await?;
    let before_stream = shop.stream_id().await?;
    ensure!(before.len() > 40, "{before:?}");
    system.kubectl(&["delete", "writers.pyramid.dev", "again", TIMEOUT]).await?;
    system.wait(&["--for=delete", "pod/again-writer-0"]).await?;
    system.apply(&writer).await?;
    system.wait(&["--for=condition=Ready", "writers.pyramid.dev/again"]).await?;
    ensure!(known().await? == before, "another log: {} after {before}", known().await?);
    let count = shop.appended_in(numbers).await?;
    ensure!(count >= 20, "{count} records are left");
    cluster.wait_for("appends go on", DEADLINE, async || has(count + 20).await).await?;
    // All is there for who begins now: the two records of the Job, and each of the producer.
    for file in ["subscription", "consumer"] {
        shop.apply_example(file).await?;
    }
    shop.received(20).await?;
    shop.ends_complete_in(numbers, 2).await?;
    ensure!(shop.stream_id().await? == before_stream, "another stream");
    shop.leave_with_writer("again").await
}

/// It says what it waits for and what it cannot have; its volume goes with it.
pub(crate) async fn a_writer_with_delete_goes_with_its_volume(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let system = Shop { cluster, namespace: "pyramid-system" };
    let writer = format!(
        "apiVersion: pyramid.dev/v1alpha1\n\
         kind: Writer\n\
         metadata: {{name: brief}}\n\
         spec:\n  storage: {{size: 1Gi, whenDeleted: Delete}}\n  objectStorage:\n    \
         bucket: {BUCKET}\n    endpoint: {ENDPOINT}\n    prefix: brief\n    \
         credentialsSecretRef: {{name: bucket}}\n    caConfigMapRef: {{name: brief-ca}}\n"
    );
    let name = ["writers.pyramid.dev", "brief"];
    let says = async |what: &str| {
        let messages = ["-o", "jsonpath={.status.conditions[*].message}"];
        Ok(system.kubectl(&[&["get"], &name[..], &messages].concat()).await?.contains(what))
    };
    let patch = async |patch: &str| {
        let how = ["--type=json", "--patch", patch];
        system.kubectl(&[&["patch"], &name[..], &how].concat()).await
    };
    system.apply(&writer).await?;
    let missing = async || says("ConfigMap pyramid-system/brief-ca with the key").await;
    cluster.wait_for("the Writer says what to make", DEADLINE, missing).await?;
    patch(r#"[{"op": "remove", "path": "/spec/objectStorage/caConfigMapRef"}]"#).await?;
    system.wait(&["--for=condition=Ready", "writers.pyramid.dev/brief"]).await?;
    patch(r#"[{"op": "replace", "path": "/spec/storage/size", "value": "2Gi"}]"#).await?;
    let refused = async || says("StorageClass does not let volumes grow").await;
    cluster.wait_for("the Writer says that it cannot grow", DEADLINE, refused).await?;
    let volumes = async || system.kubectl(&["get", "pvc", "-o", "name"]).await;
    ensure!(volumes().await?.contains("data-brief-writer-0"), "it has no volume");
    system.kubectl(&[&["delete"], &name[..], &[TIMEOUT]].concat()).await?;
    let left = volumes().await?;
    ensure!(!left.contains("brief"), "{left}");
    Ok(())
}
