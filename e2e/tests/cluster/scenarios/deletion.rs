//! Tests which data is removed and which is kept when objects are deleted.

use anyhow::ensure;
use pyramid_e2e::cluster::{BUCKET, Cluster, ENDPOINT};
use pyramid_e2e::process::{DEADLINE, TestDir, program};

use super::metrics::PodMetrics;
use super::shop::{
    CONSUMER_DEPLOYMENT, Shop, TIMEOUT_FLAG, dedicated_writer, example, objects as objects_of,
};
use super::upgrade::scale_operator;
use crate::quickstart::shell_blocks;

const WRITERS_DOC: &str = include_str!("../../../../docs/guides/use-several-writers.md");

const STREAM: &str = "streams.pyramid.dev/orders";

/// Chunks that are older than the Stream's retention are deleted from the bucket.
///
/// The deletion takes several chunk ages, so the age must be short. The scenario has its own
/// Writer, because others expect the default Writer to seal chunks only when they are full.
pub(crate) async fn retention_deletes_old_chunks(cluster: &Cluster) -> anyhow::Result<()> {
    let writer = format!(
        "{}  chunks: {{maxAgeSeconds: 5}}\n",
        dedicated_writer("trimming")
    );
    let shop = Shop::new(cluster, "kept").await?;
    Shop::system(cluster).apply(&writer).await?;
    let bound = "spec: {writerRef: {name: trimming, namespace: pyramid-system}}\n";
    shop.apply(&format!("{}{bound}", example("stream")?))
        .await?;
    shop.wait_ready(&["streams.pyramid.dev/orders"]).await?;
    shop.ship_two_chunks().await?;
    shop.patch(STREAM, r#"{"spec": {"retention": {"maxAgeSeconds": 60}}}"#)
        .await?;
    let is_empty = async || Ok(shop.objects(".chunk").await?.is_empty());
    cluster
        .wait_for("the chunks are gone", DEADLINE, is_empty)
        .await?;
    shop.delete_with_writer("trimming").await
}

/// A retained Stream that is recreated keeps its records, offsets, readers and chunks.
pub(crate) async fn recreated_retained_stream_is_the_same(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::open(cluster, "retained").await?;
    shop.finish().await?;
    let filled = shop.ship_two_chunks().await?;
    let before = shop.stream_id().await?;
    let chunks = shop.objects(".chunk").await?;
    shop.kubectl(&["delete", TIMEOUT_FLAG, STREAM]).await?;
    shop.apply_examples(&["stream"]).await?;
    shop.wait_ready(&["streams.pyramid.dev/orders"]).await?;
    let known = async || Ok(shop.stream_id().await? == before);
    cluster
        .wait_for("the Stream has its previous id", DEADLINE, known)
        .await?;
    // There may be more chunks, because deleting any other stream ships all open ones.
    let after = shop.objects(".chunk").await?;
    ensure!(
        chunks.iter().all(|one| after.contains(one)),
        "chunks changed from {chunks:?} to {after:?}"
    );
    // Appends continue, and a new consumer receives the stream from offset 0.
    shop.kubectl(&["delete", "pod", "-l", "app=orders-projector"])
        .await?;
    shop.kubectl(&["scale", "deployment/orders-producer", "--replicas=1"])
        .await?;
    let all = shop.next_offset().await?;
    shop.wait_orders(all + 20).await?;
    shop.finish_with_others(filled).await?;
    shop.delete().await
}

/// A stream is copied to a second Writer with the commands of the guide. When the copy's Stream is
/// recreated, it never starts empty on the default Writer.
pub(crate) async fn stream_stays_on_its_writer_and_can_be_copied(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    const COPY: &str = "streams.pyramid.dev/orders-2";
    let shop = Shop::new(cluster, "two-writers").await?;
    let home = TestDir::new()?;
    let prelude = format!(
        "mkdir -p {0}\ncd {0}\nexport XDG_CACHE_HOME={0} PATH=$(dirname {1}):$PATH",
        home.join("copy").display(),
        program("pyramid")?.display()
    );
    let script = |lines: &str| {
        format!(
            "{prelude}\n{}",
            lines.replace("--namespace shop", "--namespace two-writers")
        )
    };
    shop.apply_examples(&["stream"]).await?;
    shop.wait_ready(&[STREAM]).await?;
    Shop::system(cluster)
        .apply(&dedicated_writer("second"))
        .await?;
    cluster
        .shell(&script(
            "seq 3 | pyramid stream append orders --namespace shop",
        ))
        .await?;
    for block in shell_blocks(WRITERS_DOC) {
        cluster.shell(&script(&block.lines)).await?;
    }

    let unbound = "apiVersion: pyramid.dev/v1\nkind: Stream\nmetadata: {name: orders-2}\n";
    let misbound = "spec: {writerRef: {name: default, namespace: pyramid-system}}\n";
    shop.kubectl(&["delete", TIMEOUT_FLAG, COPY]).await?;
    shop.apply(&format!("{unbound}{misbound}")).await?;
    let holder = "Writer pyramid-system/second";
    shop.wait_condition(COPY, "Stalled", "True/RecordsOnOtherWriter", holder)
        .await?;

    shop.kubectl(&["delete", TIMEOUT_FLAG, COPY]).await?;
    shop.apply(unbound).await?;
    shop.wait_condition(COPY, "Programmed", "True/Reattached", holder)
        .await?;
    shop.wait_ready(&[COPY]).await?;
    let records = cluster
        .shell(&script("pyramid stream read orders-2 --namespace shop"))
        .await?;
    ensure!(
        records.trim_end() == "1\n2\n3",
        "unexpected records: {records}"
    );
    shop.delete_with_writer("second").await
}

/// With `deletionPolicy: Delete`, a new Stream of the same name starts at offset 0 at once, and the
/// old objects leave the bucket later.
pub(crate) async fn deleted_stream_loses_its_records(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "purged").await?;
    let stream = format!("{}spec: {{deletionPolicy: Delete}}\n", example("stream")?);
    let object = STREAM;
    shop.apply(&stream).await?;
    shop.wait_ready(&[object]).await?;
    let count = shop.ship_two_chunks().await?;
    ensure!(
        shop.next_offset().await? == count,
        "unexpected number of records"
    );
    let id = shop.stream_id().await?;
    let objects = shop.objects("").await?;
    ensure!(
        objects.len() >= 3,
        "expected two chunks and a key: {objects:?}"
    );
    let uid = shop.uid(object).await?;
    shop.kubectl(&["delete", TIMEOUT_FLAG, object]).await?;
    shop.wait_event(
        &uid,
        "StreamErased",
        "leave the bucket after the recovery window",
    )
    .await?;

    shop.apply(&stream).await?;
    shop.wait_ready(&[object]).await?;
    let next = shop.stream_id().await?;
    ensure!(next != id, "stream id {next} was reused");
    shop.apply_examples(&["job"]).await?;
    shop.wait(&["--for=condition=Complete", "job/orders-append"])
        .await?;
    let appended = shop.next_offset().await?;
    ensure!(appended == 2, "expected 2 records, got {appended}");
    let is_empty = async || Ok(objects_of(cluster, id, "").await?.is_empty());
    cluster
        .wait_for("the old stream's objects are deleted", DEADLINE, is_empty)
        .await?;
    shop.delete().await
}

/// A consumer of the old stream must not continue with records of its replacement. The Subscription
/// reports the halt until a person intervenes, here by discarding the table.
pub(crate) async fn replaced_stream_halts_its_consumer(cluster: &Cluster) -> anyhow::Result<()> {
    const SUBSCRIPTION: &str = "subscriptions.pyramid.dev/orders-projector";
    let shop = Shop::new(cluster, "replaced").await?;
    let stream = format!("{}spec: {{deletionPolicy: Delete}}\n", example("stream")?);
    shop.apply(&stream).await?;
    shop.apply_examples(&["subscription"]).await?;
    shop.wait_ready(&["streams.pyramid.dev/orders", SUBSCRIPTION])
        .await?;
    shop.apply_examples(&["consumer", "producer"]).await?;
    shop.wait_orders(20).await?;
    let before = shop.stream_id().await?;
    shop.kubectl(&["delete", TIMEOUT_FLAG, STREAM]).await?;
    shop.apply(&stream).await?;
    shop.wait_ready(&["streams.pyramid.dev/orders"]).await?;
    let now = shop.stream_id().await?;
    ensure!(now != before, "stream id {now} was reused");

    let words = format!("the stream was recreated with id {now}");
    shop.wait_condition(SUBSCRIPTION, "Delivering", "False/Halted", &words)
        .await?;
    let table = shop.check(CONSUMER_DEPLOYMENT).await?;
    let appended = async || Ok(shop.next_offset().await? >= 20);
    cluster
        .wait_for("the producer appends to the new Stream", DEADLINE, appended)
        .await?;
    let later = shop.check(CONSUMER_DEPLOYMENT).await?;
    let is_of_before = later["streams"][0]["position"]["stream_id"] == before;
    ensure!(
        later == table && is_of_before,
        "the table of stream {before} changed from {table} to {later}"
    );

    shop.kubectl(&["delete", "pod", "-l", "app=orders-projector"])
        .await?;
    shop.wait(&["--for=condition=Delivering", SUBSCRIPTION])
        .await?;
    shop.wait_orders(20).await?;
    let filled = shop.check(CONSUMER_DEPLOYMENT).await?;
    ensure!(
        filled["streams"][0]["position"]["stream_id"] == now,
        "expected stream {now}, got {filled}"
    );
    shop.delete().await
}

/// The deletion of a namespace blocks until an operator has ordered the Writer to erase the
/// records. A later Stream of the same name is a new stream.
pub(crate) async fn namespace_deletion_waits_for_the_operator(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "deleted").await?;
    let stream = format!("{}spec: {{deletionPolicy: Delete}}\n", example("stream")?);
    shop.apply(&stream).await?;
    shop.apply_examples(&["subscription"]).await?;
    shop.wait_subscribed().await?;
    shop.ship_two_chunks().await?;
    let id = shop.stream_id().await?;
    scale_operator(cluster, 0).await?;
    cluster
        .kubectl(&["delete", "namespace", shop.namespace, "--wait=false"])
        .await?;
    let reason = "jsonpath={.status.conditions[?(@.type=='NamespaceFinalizersRemaining')].status}";
    let get = ["get", "namespace", shop.namespace, "-o", reason];
    let waits = async || Ok(cluster.kubectl(&get).await? == "True");
    cluster
        .wait_for("the namespace waits for the Stream", DEADLINE, waits)
        .await?;
    scale_operator(cluster, 2).await?;
    let gone = [
        "wait",
        "--for=delete",
        "namespace",
        shop.namespace,
        TIMEOUT_FLAG,
    ];
    cluster.kubectl(&gone).await?;

    let shop = Shop::new(cluster, shop.namespace).await?;
    shop.apply(&stream).await?;
    shop.wait_ready(&[STREAM]).await?;
    ensure!(shop.stream_id().await? != id, "stream id {id} was reused");
    let is_empty = async || Ok(objects_of(cluster, id, "").await?.is_empty());
    cluster
        .wait_for("the stream's objects are deleted", DEADLINE, is_empty)
        .await?;
    shop.delete().await
}

const ADOPTED_STREAM: &str = "streams.pyramid.dev/handed-over";
const ERASED_STREAM: &str = "streams.pyramid.dev/erased";

/// Creates a namespace with two Streams that retain their records.
async fn shop_with_two_streams(cluster: &Cluster) -> anyhow::Result<Shop<'_>> {
    let shop = Shop::new(cluster, "replaced-namespace").await?;
    for name in ["handed-over", "erased"] {
        let stream = example("stream")?.replace("name: orders", &format!("name: {name}"));
        shop.apply(&stream).await?;
    }
    Ok(shop)
}

/// A new namespace with the name of a deleted one does not inherit its records. The Writer's owner
/// erases one of the streams and approves the handover of the other.
pub(crate) async fn recreated_namespace_needs_approval(cluster: &Cluster) -> anyhow::Result<()> {
    let system = Shop::system(cluster);
    let annotate = async |annotation: String| {
        let writer = [
            "annotate",
            "writers.pyramid.dev",
            "default",
            "--overwrite",
            &annotation,
        ];
        system.kubectl(&writer).await.map(drop)
    };
    let shop = shop_with_two_streams(cluster).await?;
    shop.wait_ready(&[ADOPTED_STREAM, ERASED_STREAM]).await?;
    let id = async |shop: &Shop<'_>, stream: &str| shop.get(&[stream], "{.status.streamID}").await;
    let handed_over = id(&shop, ADOPTED_STREAM).await?;
    let erased = id(&shop, ERASED_STREAM).await?;
    cluster
        .kubectl(&["delete", "namespace", shop.namespace, TIMEOUT_FLAG])
        .await?;

    let shop = shop_with_two_streams(cluster).await?;
    for stream in [ADOPTED_STREAM, ERASED_STREAM] {
        let hint = "pyramid.dev/approved-namespaces=";
        shop.wait_condition(stream, "Accepted", "False/NamespaceNotApproved", hint)
            .await?;
    }
    annotate(format!("pyramid.dev/erase-streams={erased}")).await?;
    shop.wait_ready(&[ERASED_STREAM]).await?;
    let now = id(&shop, ERASED_STREAM).await?;
    ensure!(now != erased, "stream id {now} was reused");
    let cause = "from a deleted namespace";
    shop.wait_condition(ADOPTED_STREAM, "Ready", "False/NamespaceNotApproved", cause)
        .await?;

    let uid = [
        "get",
        "namespace",
        shop.namespace,
        "-o",
        "jsonpath={.metadata.uid}",
    ];
    let uid = cluster.kubectl(&uid).await?;
    annotate(format!("pyramid.dev/approved-namespaces={uid}")).await?;
    shop.wait_ready(&[ADOPTED_STREAM]).await?;
    let now = id(&shop, ADOPTED_STREAM).await?;
    ensure!(now == handed_over, "stream {now} instead of {handed_over}");
    shop.delete().await
}

/// The volume, the log and the producer all survive the deletion of their Writer.
pub(crate) async fn recreated_writer_adopts_its_volume(cluster: &Cluster) -> anyhow::Result<()> {
    let system = Shop::system(cluster);
    let writer = dedicated_writer("again");
    let shop = Shop::new(cluster, "adopted").await?;
    system.apply(&writer).await?;
    let bound = "spec: {writerRef: {name: again, namespace: pyramid-system}}\n";
    shop.apply(&format!("{}{bound}", example("stream")?))
        .await?;
    shop.wait_ready(&[STREAM]).await?;
    shop.apply_examples(&["job", "producer"]).await?;
    shop.wait(&["--for=condition=Complete", "job/orders-append"])
        .await?;
    let metrics = PodMetrics::for_writer_pod(cluster, "again-writer-0");
    let has = async |count| Ok(shop.next_offset_on(metrics).await? >= count);
    cluster
        .wait_for("the producer appends", DEADLINE, async || has(20).await)
        .await?;
    let identity = "{.status.clusterID} {.status.members[0].volumeUID}";
    let known = async || system.get(&["writers.pyramid.dev/again"], identity).await;
    let before = known().await?;
    let before_stream = shop.stream_id().await?;
    ensure!(before.len() > 40, "{before:?}");
    system
        .kubectl(&["delete", "writers.pyramid.dev", "again", TIMEOUT_FLAG])
        .await?;
    system.wait(&["--for=delete", "pod/again-writer-0"]).await?;
    system.apply(&writer).await?;
    system.wait_ready(&["writers.pyramid.dev/again"]).await?;
    ensure!(
        known().await? == before,
        "identity changed to {} from {before}",
        known().await?
    );
    let count = shop.next_offset_on(metrics).await?;
    ensure!(count >= 20, "{count} records are left");
    cluster
        .wait_for("appends resume", DEADLINE, async || has(count + 20).await)
        .await?;
    // A new consumer receives everything: the Job's two records and all of the producer's.
    shop.apply_examples(&["subscription", "consumer"]).await?;
    shop.wait_orders(20).await?;
    shop.finish_on(metrics, 2).await?;
    ensure!(
        shop.stream_id().await? == before_stream,
        "the stream id changed"
    );
    shop.delete_with_writer("again").await
}

/// The Writer reports a missing input and an impossible resize, and its volume is deleted with it.
pub(crate) async fn deleted_writer_loses_its_volume(cluster: &Cluster) -> anyhow::Result<()> {
    let system = Shop::system(cluster);
    let writer = format!(
        "apiVersion: pyramid.dev/v1\n\
         kind: Writer\n\
         metadata: {{name: brief}}\n\
         spec:\n  replicas: 1\n  \
         storage: {{size: 1Gi, deletionPolicy: Delete}}\n  objectStore:\n    \
         bucket: {BUCKET}\n    endpoint: {ENDPOINT}\n    prefix: brief\n    \
         credentialsSecretRef: {{name: bucket}}\n    caConfigMapRef: {{name: brief-ca}}\n"
    );
    let name = "writers.pyramid.dev/brief";
    let reports = async |what: &str| {
        Ok(system
            .get(&[name], "{.status.conditions[*].message}")
            .await?
            .contains(what))
    };
    let patch = async |patch: &str| {
        system
            .kubectl(&["patch", name, "--type=json", "--patch", patch])
            .await
    };
    system.apply(&writer).await?;
    let missing = async || reports("ConfigMap pyramid-system/brief-ca with the key").await;
    cluster
        .wait_for(
            "the Writer reports the missing ConfigMap",
            DEADLINE,
            missing,
        )
        .await?;
    patch(r#"[{"op": "remove", "path": "/spec/objectStore/caConfigMapRef"}]"#).await?;
    system.wait_ready(&["writers.pyramid.dev/brief"]).await?;
    patch(r#"[{"op": "replace", "path": "/spec/storage/size", "value": "2Gi"}]"#).await?;
    let refused = async || reports("StorageClass does not allow expansion").await;
    cluster
        .wait_for("the Writer reports that it cannot grow", DEADLINE, refused)
        .await?;
    patch(r#"[{"op": "replace", "path": "/spec/storage/size", "value": "1Gi"}]"#).await?;
    system
        .wait_condition(name, "StorageReady", "True/AsExpected", "")
        .await?;
    let volumes = async || system.kubectl(&["get", "pvc", "-o", "name"]).await;
    ensure!(
        volumes().await?.contains("data-brief-writer-0"),
        "the Writer has no volume"
    );
    system.kubectl(&["delete", name, TIMEOUT_FLAG]).await?;
    let left = volumes().await?;
    ensure!(!left.contains("brief"), "{left}");
    Ok(())
}
