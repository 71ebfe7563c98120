//! Tests Writers in [`REMOTE_NAMESPACE`], outside the namespace of the release.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::{Value, json};

use super::shop::{Shop, TIMEOUT_FLAG, dedicated_writer, example};
use super::{REMOTE_NAMESPACE, SYSTEM_NAMESPACE};

const STREAM: &str = "streams.pyramid.dev/orders";
const SUBSCRIPTION: &str = "subscriptions.pyramid.dev/orders-projector";

/// The Writer that serves two namespaces.
const SHARED_WRITER: &str = "writers.pyramid.dev/far";
/// The Stream that cannot be erased.
const BLOCKED_STREAM: &str = "streams.pyramid.dev/held";

/// Returns a Writer that serves only its own namespace and is deleted with its volume.
fn writer(name: &str) -> anyhow::Result<String> {
    let writer = dedicated_writer(name)
        .replace("from: All", "from: Same")
        .replace(
            "storage: {size: 1Gi}",
            "storage: {size: 1Gi, deletionPolicy: Delete}",
        );
    let is_changed = writer.contains("from: Same") && writer.contains("deletionPolicy: Delete");
    ensure!(is_changed, "the Writer template has changed: {writer}");
    Ok(writer)
}

/// Copies the bucket credentials into [`REMOTE_NAMESPACE`] and returns that namespace.
async fn remote_namespace(cluster: &Cluster) -> anyhow::Result<Shop<'_>> {
    let get = ["get", "secret", "bucket", "--namespace", SYSTEM_NAMESPACE];
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "bucket", "namespace": REMOTE_NAMESPACE},
        "data": cluster.kubectl_json(&get).await?["data"],
    });
    cluster.apply(&secret.to_string()).await?;
    Ok(Shop {
        cluster,
        namespace: REMOTE_NAMESPACE,
    })
}

/// Returns the bootstrap configuration of a namespace's pushers.
pub(super) async fn bootstrap(shop: &Shop<'_>) -> anyhow::Result<Value> {
    let get = [
        "get",
        "configmap",
        "pyramid-bootstrap",
        "--namespace",
        shop.namespace,
    ];
    let map = shop.cluster.kubectl_json(&get).await?;
    let text = map["data"]["bootstrap.json"]
        .as_str()
        .context("bootstrap.json is missing")?;
    Ok(serde_json::from_str(text)?)
}

/// Runs the example Job, which appends two records, under this name until it completes.
async fn run_append_job(shop: &Shop<'_>, name: &str) -> anyhow::Result<()> {
    shop.apply(&example("job")?.replace("orders-append", name))
        .await?;
    let job = format!("job/{name}");
    shop.wait(&["--for=condition=Complete", &job]).await?;
    shop.kubectl(&["delete", &job]).await.map(drop)
}

/// The whole life cycle of a Writer works with the permissions of its own namespace: a missing
/// input, bootstrap, admitting other namespaces, a rolling update, and deletion with its volume. A
/// Subscription in another namespace receives records only after the Stream lists it.
pub(crate) async fn writer_serves_two_namespaces(cluster: &Cluster) -> anyhow::Result<()> {
    let home = remote_namespace(cluster).await?;
    home.apply(&format!(
        "{}    caConfigMapRef: {{name: far-ca}}\n",
        writer("far")?
    ))
    .await?;
    let missing = "ConfigMap elsewhere/far-ca with the key";
    home.wait_condition(SHARED_WRITER, "Ready", "False/InputMissing", missing)
        .await?;
    home.patch(
        SHARED_WRITER,
        r#"{"spec": {"objectStore": {"caConfigMapRef": null}}}"#,
    )
    .await?;
    home.wait_ready(&[SHARED_WRITER]).await?;
    let uid = home.uid(SHARED_WRITER).await?;
    home.wait_event(&uid, "Bootstrapped", "Bootstrapped the cluster")
        .await?;
    home.wait_event(&uid, "Ready", "accepts appends").await?;
    check_network_policy(cluster).await?;
    let bound = |more: &str| format!("spec: {{writerRef: {{name: far{more}}}}}\n");
    home.apply(&format!("{}{}", example("stream")?, bound("")))
        .await?;
    home.wait_ready(&[STREAM]).await?;

    // Bind a Stream from another namespace.
    let shop = Shop::new(cluster, "from-afar").await?;
    let namespace = format!(", namespace: {REMOTE_NAMESPACE}");
    shop.apply(&format!("{}{}", example("stream")?, bound(&namespace)))
        .await?;
    let allow = "set its spec.allowedStreams.from to All";
    shop.wait_condition(STREAM, "Accepted", "False/NotAllowedByWriter", allow)
        .await?;
    shop.wait_condition(STREAM, "Stalled", "True/NotAllowedByWriter", allow)
        .await?;
    home.patch(
        SHARED_WRITER,
        r#"{"spec": {"allowedStreams": {"from": "All"}}}"#,
    )
    .await?;
    shop.wait_ready(&[STREAM]).await?;

    // Subscribe to the Stream of another namespace.
    let own = "    - name: orders\n";
    let subscription = example("subscription")?;
    ensure!(
        subscription.contains(own),
        "the example has changed: {subscription}"
    );
    let theirs = format!("{own}      namespace: {REMOTE_NAMESPACE}\n");
    shop.apply(&subscription.replace(own, &theirs)).await?;
    let add = "elsewhere/orders, or that Stream does not exist";
    shop.wait_condition(SUBSCRIPTION, "ResolvedRefs", "False/RefNotPermitted", add)
        .await?;
    shop.wait_condition(SUBSCRIPTION, "Stalled", "True/RefNotPermitted", add)
        .await?;
    let known = bootstrap(&shop).await?;
    // The entry itself only lets a Pod probe its handler.
    let is_hidden = known["subscriptions"]["orders-projector"]["writer"].is_null()
        && known["streams"]["elsewhere/*"].is_null();
    ensure!(
        is_hidden,
        "the bootstrap configuration lists a forbidden stream: {known}"
    );
    let lists =
        json!({"spec": {"readers": [{"namespace": shop.namespace, "serviceAccount": "*"}]}});
    home.patch(STREAM, &lists.to_string()).await?;
    shop.wait_ready(&[SUBSCRIPTION]).await?;
    let known = bootstrap(&shop).await?;
    let far = &known["writers"]["elsewhere/far"];
    let is_correct = known["subscriptions"]["orders-projector"]["writer"] == "elsewhere/far"
        && far["replicas"]
            == json!(["far-writer-0.far-writer-peers.elsewhere.svc.cluster.local:7400"]);
    ensure!(is_correct, "unexpected bootstrap configuration: {known}");
    // `Ready` covers only the Subscription's entry. The Stream's entry may follow in a later write.
    let is_listed =
        async || Ok(bootstrap(&shop).await?["streams"]["elsewhere/*"] == "elsewhere/far");
    cluster
        .wait_for(
            "the bootstrap configuration lists the Stream",
            DEADLINE,
            is_listed,
        )
        .await?;
    shop.apply_examples(&["consumer"]).await?;
    run_append_job(&home, "orders-append").await?;
    shop.wait_orders(2).await?;

    replace_pod(&home).await?;
    run_append_job(&home, "later").await?;
    shop.wait_orders(4).await?;
    ensure!(
        shop.orders().await? == 4,
        "{} orders of two Jobs",
        shop.orders().await?
    );

    cluster
        .kubectl(&["delete", "namespace", shop.namespace, TIMEOUT_FLAG])
        .await?;
    home.kubectl(&["delete", STREAM, TIMEOUT_FLAG]).await?;
    delete_with_volume(&home, "far").await
}

/// Changes the Pod template of the Writer `far`, which replaces its Pod on the same volume.
async fn replace_pod(home: &Shop<'_>) -> anyhow::Result<()> {
    let pod = async || {
        let get = [
            "get",
            "pod",
            "far-writer-0",
            "--namespace",
            REMOTE_NAMESPACE,
        ];
        home.cluster.kubectl_json(&get).await
    };
    let before = pod().await?["metadata"]["uid"].clone();
    let resources =
        json!({"requests": {"cpu": "20m", "memory": "512Mi"}, "limits": {"memory": "1Gi"}});
    home.patch(
        SHARED_WRITER,
        &json!({"spec": {"resources": resources}}).to_string(),
    )
    .await?;
    let replaced = async || {
        let pod = pod().await?;
        let cpu = &pod["spec"]["containers"][0]["resources"]["requests"]["cpu"];
        Ok(pod["metadata"]["uid"] != before && cpu == "20m")
    };
    home.cluster
        .wait_for("the Writer's Pod is replaced", DEADLINE, replaced)
        .await?;
    home.wait_event(
        &home.uid(SHARED_WRITER).await?,
        "PodEvicted",
        "replace it with the latest template",
    )
    .await?;
    home.wait_condition(SHARED_WRITER, "Progressing", "False/Stable", "")
        .await
}

/// Checks that a network policy selects the Pods of a Writer outside the operator's namespace.
async fn check_network_policy(cluster: &Cluster) -> anyhow::Result<()> {
    let home = Shop {
        cluster,
        namespace: REMOTE_NAMESPACE,
    };
    let selected = home
        .get(&["networkpolicy", "far-writer"], "{.spec.podSelector}")
        .await?;
    let pods = home
        .get(&["statefulset", "far-writer"], "{.spec.selector}")
        .await?;
    ensure!(
        !pods.is_empty() && selected == pods,
        "the policy selects {selected} instead of {pods}"
    );
    Ok(())
}

/// Deletes the Writer if it still exists, and checks that its volume is gone and its key is kept.
async fn delete_with_volume(home: &Shop<'_>, name: &str) -> anyhow::Result<()> {
    let writer = format!("writers.pyramid.dev/{name}");
    home.kubectl(&["delete", &writer, "--ignore-not-found", TIMEOUT_FLAG])
        .await?;
    let claim = format!("data-{name}-writer-0");
    let left = home.kubectl(&["get", "pvc", "-o", "name"]).await?;
    ensure!(!left.contains(&claim), "{left} was not deleted");
    // The operator never deletes a key, so this fails if the key is gone.
    home.kubectl(&["delete", "secret", &format!("{name}-writer-kek")])
        .await
        .map(drop)
}

/// Without its Pod, the Writer cannot erase anything. The deleted Writer then waits for its Stream
/// and the Stream for its Writer, until the deletion is forced.
pub(crate) async fn force_delete_unblocks_a_dead_writer(cluster: &Cluster) -> anyhow::Result<()> {
    let home = remote_namespace(cluster).await?;
    home.apply(&writer("gone")?).await?;
    home.wait_ready(&["writers.pyramid.dev/gone"]).await?;
    let spec = "spec: {deletionPolicy: Delete, writerRef: {name: gone}}\n";
    let stream = example("stream")?.replace("name: orders", "name: held");
    home.apply(&format!("{stream}{spec}")).await?;
    home.wait_ready(&[BLOCKED_STREAM]).await?;
    home.kubectl(&["create", "quota", "no-pods", "--hard=pods=0"])
        .await?;
    let outcome = force_delete(&home).await;
    home.kubectl(&["delete", "quota", "no-pods"]).await?;
    outcome
}

/// Removes the Pod of the Writer `gone`, which the quota keeps from being replaced.
async fn force_delete(home: &Shop<'_>) -> anyhow::Result<()> {
    const DEAD_WRITER: &str = "writers.pyramid.dev/gone";
    home.wait(&["--for=jsonpath={.status.hard.pods}=0", "quota/no-pods"])
        .await?;
    home.kubectl(&["delete", "pod", "gone-writer-0", TIMEOUT_FLAG])
        .await?;
    home.wait_condition(
        DEAD_WRITER,
        "Ready",
        "False/RefusedByAPIServer",
        "exceeded quota",
    )
    .await?;
    home.kubectl(&["delete", DEAD_WRITER, "--wait=false"])
        .await?;
    let bound = "1 Streams are bound to this Writer and would lose their records";
    home.wait_condition(DEAD_WRITER, "Deleting", "False/StreamsBound", bound)
        .await?;
    home.wait_condition(
        BLOCKED_STREAM,
        "Available",
        "False/WriterNotReady",
        "is being deleted",
    )
    .await?;
    home.kubectl(&["delete", BLOCKED_STREAM, "--wait=false"])
        .await?;
    home.wait_condition(
        BLOCKED_STREAM,
        "Deleting",
        "True/AdminUnreachable",
        "no response from",
    )
    .await?;
    let volumes = home.kubectl(&["get", "pvc", "-o", "name"]).await?;
    ensure!(
        volumes.contains("data-gone-writer-0"),
        "the volume was deleted: {volumes}"
    );

    home.kubectl(&["annotate", BLOCKED_STREAM, "pyramid.dev/force-delete=true"])
        .await?;
    home.wait(&["--for=delete", BLOCKED_STREAM]).await?;
    delete_with_volume(home, "gone").await
}
