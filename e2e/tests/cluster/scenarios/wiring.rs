//! Misconfigured objects report a reason, a remedy and an event. Each case is paired with a similar
//! object that works.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::json;

use super::cli::CliUser;
use super::shop::{Shop, TIMEOUT_FLAG, dedicated_writer, example};
use super::{SYSTEM_NAMESPACE, WRITER_VALUES, values};

const DEFAULT_WRITER: &str = "writers.pyramid.dev/default";
const ORDERS_STREAM: &str = "streams.pyramid.dev/orders";
const REFUNDS_STREAM: &str = "streams.pyramid.dev/refunds";
const ORDERS_SUBSCRIPTION: &str = "subscriptions.pyramid.dev/orders-projector";
/// The image of a program that only waits and accepts no pushes.
const IDLE_IMAGE: &str = "--image=localhost/pyramid-probe:0.1.0";

/// Returns a Stream manifest.
fn stream(name: &str, spec: &str) -> String {
    format!(
        "apiVersion: pyramid.dev/v1\nkind: Stream\nmetadata: {{name: {name}}}\nspec: \
         {{{spec}}}\n"
    )
}

/// Returns a Subscription manifest for these Streams.
fn subscription(name: &str, streams: &[&str]) -> String {
    let streams = streams.iter().map(|stream| format!("{{name: {stream}}}"));
    format!(
        "apiVersion: pyramid.dev/v1\nkind: Subscription\nmetadata: {{name: {name}}}\nspec: \
         {{streams: [{}]}}\n",
        streams.collect::<Vec<_>>().join(", ")
    )
}

/// Writers, Streams and Subscriptions in a namespace that is not enabled for Writers report their
/// problems and become ready once these are fixed.
pub(crate) async fn misconfiguration_is_reported_until_fixed(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    const LOCAL_WRITER: &str = "writers.pyramid.dev/here";
    const MISBOUND_STREAM: &str = "streams.pyramid.dev/strayed";
    const TWO_WRITER_SUBSCRIPTION: &str = "subscriptions.pyramid.dev/both";
    const REFUNDS_SUBSCRIPTION: &str = "subscriptions.pyramid.dev/refunded";
    let system = Shop::system(cluster);
    let shop = Shop::new(cluster, "wiring").await?;

    // This Writer may not run here. The operator cannot even read the ConfigMap that it names,
    // which must not block the bootstrap configuration of the namespace.
    let unseen = "    caConfigMapRef: {name: unseen}\n";
    shop.apply(&format!("{}{unseen}", dedicated_writer("here")))
        .await?;
    let add = "to run Writers in namespace wiring; add it to the chart value writerNamespaces";
    shop.wait_condition(LOCAL_WRITER, "Ready", "False/NamespaceNotEnabled", add)
        .await?;
    shop.wait_condition(LOCAL_WRITER, "Stalled", "True/NamespaceNotEnabled", add)
        .await?;
    shop.wait_event(&shop.uid(LOCAL_WRITER).await?, "NamespaceNotEnabled", add)
        .await?;
    let objects = shop
        .kubectl(&["get", "statefulsets,services,secrets,pvc", "-o", "name"])
        .await?;
    ensure!(objects.is_empty(), "unexpected objects: {objects}");

    // Create one Stream with a working Writer and two without.
    for (name, spec) in [
        ("orders", ""),
        ("unserved", "writerRef: {name: here}"),
        ("strayed", "writerRef: {name: nobody}"),
    ] {
        shop.apply(&stream(name, spec)).await?;
    }
    let bound = "Bound to Writer pyramid-system/default";
    shop.wait_ready(&[ORDERS_STREAM]).await?;
    shop.wait_event(&shop.uid(ORDERS_STREAM).await?, "StreamBound", bound)
        .await?;
    let unserved = "Writer wiring/here is not ready yet";
    shop.wait_condition(
        "streams.pyramid.dev/unserved",
        "Ready",
        "False/WriterNotReady",
        unserved,
    )
    .await?;
    let create = "Writer wiring/nobody not found; create it";
    shop.wait_condition(MISBOUND_STREAM, "Accepted", "False/WriterNotFound", create)
        .await?;
    shop.apply(&dedicated_writer("nobody")).await?;
    shop.wait_condition(
        MISBOUND_STREAM,
        "Accepted",
        "True/AsExpected",
        "by Writer wiring/nobody",
    )
    .await?;

    // Create Subscriptions whose Streams span two Writers or do not exist.
    shop.apply(&subscription("both", &["orders", "unserved"]))
        .await?;
    let several = "pyramid-system/default, wiring/here); create one Subscription per Writer";
    shop.wait_condition(
        TWO_WRITER_SUBSCRIPTION,
        "ResolvedRefs",
        "False/InvalidSpec",
        several,
    )
    .await?;
    shop.wait_condition(
        TWO_WRITER_SUBSCRIPTION,
        "Stalled",
        "True/InvalidSpec",
        several,
    )
    .await?;
    shop.patch(
        TWO_WRITER_SUBSCRIPTION,
        r#"{"spec": {"streams": [{"name": "orders"}]}}"#,
    )
    .await?;
    shop.wait_ready(&[TWO_WRITER_SUBSCRIPTION]).await?;
    shop.apply(&subscription("refunded", &["refunds"])).await?;
    let missing = "Streams not found: wiring/refunds";
    shop.wait_condition(
        REFUNDS_SUBSCRIPTION,
        "ResolvedRefs",
        "False/StreamNotFound",
        missing,
    )
    .await?;
    shop.apply(&stream("refunds", "")).await?;
    shop.wait_ready(&[REFUNDS_SUBSCRIPTION]).await?;

    // A deleted Stream keeps its records, and a recreated Stream reports that it has adopted them.
    let writer = system.uid(DEFAULT_WRITER).await?;
    shop.wait_condition(REFUNDS_STREAM, "Programmed", "True/AsExpected", "in Writer")
        .await?;
    shop.kubectl(&["delete", REFUNDS_SUBSCRIPTION]).await?;
    let removed = "Removed subscription wiring/refunded because its Subscription was deleted";
    system
        .wait_event(&writer, "SubscriptionRemoved", removed)
        .await?;
    shop.kubectl(&["delete", REFUNDS_STREAM]).await?;
    let closed = "Closed stream wiring/refunds because its Stream was deleted";
    system.wait_event(&writer, "StreamClosed", closed).await?;
    shop.apply(&stream("refunds", "")).await?;
    let kept = "adopted the records of a previous Stream";
    shop.wait_condition(REFUNDS_STREAM, "Programmed", "True/Reattached", kept)
        .await?;
    shop.wait_event(
        &shop.uid(REFUNDS_STREAM).await?,
        "StreamReattached",
        "Adopted the records",
    )
    .await?;
    shop.delete().await
}

/// A Subscription with `Latest` keeps its start while it selects no Stream, and gets all records of a
/// newer Stream that it selects late. No Pod runs, so its lag shows where it starts.
pub(crate) async fn latest_outlasts_a_gap_in_the_selection(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    const NAMESPACE: &str = "latest";
    const MAILER: &str = "subscriptions.pyramid.dev/mailer";
    let shop = Shop::new(cluster, NAMESPACE).await?;
    let alice = CliUser::new(cluster, NAMESPACE).await?;
    let system = Shop::system(cluster);
    let role = "--clusterrole=pyramid-connect";
    let account = format!("--serviceaccount={NAMESPACE}:alice");
    system
        .kubectl(&["create", "rolebinding", NAMESPACE, role, &account])
        .await?;
    alice.pyramid(&["stream", "create", "orders"]).await?;
    alice
        .pyramid(&["stream", "append", "orders", "old"])
        .await?;
    shop.kubectl(&["label", ORDERS_STREAM, "mail=all"]).await?;
    shop.apply(
        "apiVersion: pyramid.dev/v1\nkind: Subscription\nmetadata: {name: mailer}\nspec: \
         {streamSelector: {matchLabels: {mail: all}}, startFrom: {position: Latest}, \
         delivery: {mode: Exclusive}}\n",
    )
    .await?;
    shop.wait_ready(&[MAILER]).await?;

    shop.kubectl(&["label", ORDERS_STREAM, "mail-"]).await?;
    shop.wait_condition(MAILER, "Programmed", "Unknown/Pending", "has no Streams")
        .await?;
    shop.wait_condition(
        MAILER,
        "Delivering",
        "False/StreamNotFound",
        "No Stream matches",
    )
    .await?;
    shop.wait_condition(
        MAILER,
        "Ready",
        "True/Ready",
        "see the condition ResolvedRefs",
    )
    .await?;
    let fill = "set -e
                pyramid stream append orders tea milk
                pyramid stream create refunds
                pyramid stream append refunds rice";
    alice.shell(cluster, fill).await?;
    shop.kubectl(&["label", ORDERS_STREAM, REFUNDS_STREAM, "mail=all"])
        .await?;
    shop.wait(&["--for=jsonpath={.status.lagRecords}=3", MAILER])
        .await?;
    system
        .kubectl(&["delete", "rolebinding", NAMESPACE])
        .await?;
    shop.delete().await
}

/// The `Delivering` condition explains each state from paused to delivering, and `install-check` finds
/// a Pod that names a missing Subscription.
pub(crate) async fn subscription_reports_delivery_state(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "not-delivered").await?;
    let run = async |pod: &str, subscription: &str| {
        let annotation = format!("--annotations=pyramid.dev/subscriptions={subscription}");
        let run = [
            "run",
            pod,
            IDLE_IMAGE,
            "--restart=Never",
            &annotation,
            "--",
            "wait",
        ];
        shop.kubectl(&run).await
    };
    shop.apply_examples(&["stream"]).await?;
    shop.apply(&format!("{}  state: Paused\n", example("subscription")?))
        .await?;
    run("mistaken", "order-projector").await?;
    shop.wait_ready(&[ORDERS_STREAM, ORDERS_SUBSCRIPTION])
        .await?;
    shop.wait_condition(
        ORDERS_SUBSCRIPTION,
        "Delivering",
        "False/Paused",
        "spec.state is Paused",
    )
    .await?;
    shop.patch(ORDERS_SUBSCRIPTION, r#"{"spec": {"state": "Active"}}"#)
        .await?;
    let annotation = "annotation of the Pod template";
    shop.wait_condition(
        ORDERS_SUBSCRIPTION,
        "Delivering",
        "False/NoPushers",
        annotation,
    )
    .await?;

    run("deaf", "orders-projector").await?;
    let deaf = "Stream not-delivered/orders in pod deaf: ";
    shop.wait_condition(ORDERS_SUBSCRIPTION, "Delivering", "False/Retrying", deaf)
        .await?;
    let alice = CliUser::new(cluster, shop.namespace).await?;
    let mistaken = "Pods reference the missing Subscription order-projector: mistaken";
    wait_pod_findings(cluster, &alice, &[mistaken]).await?;
    let is_warned = async || {
        let events = ["events", "--types=Warning", "--for", ORDERS_SUBSCRIPTION];
        let events = shop.kubectl(&events).await?;
        let checked = alice.try_pyramid(&["install-check"]).await?.stdout;
        ensure!(events.contains(deaf), "{events}");
        ensure!(checked.contains("is not delivering: Retrying"), "{checked}");
        Ok(true)
    };
    cluster
        .wait_for("the failing delivery is reported", DEADLINE, is_warned)
        .await?;
    shop.kubectl(&["delete", "pod", "deaf", "--grace-period=1"])
        .await?;
    shop.apply_examples(&["consumer"]).await?;
    shop.wait_condition(
        ORDERS_SUBSCRIPTION,
        "Delivering",
        "True/Idle",
        "All records have been accepted",
    )
    .await?;
    shop.delete().await
}

/// Waits until `install-check` finds that pushers are injected, and exactly these problems of Pods.
async fn wait_pod_findings(
    cluster: &Cluster,
    user: &CliUser,
    expected: &[&str],
) -> anyhow::Result<()> {
    let is_reported = async || {
        let output = user.try_pyramid(&["install-check"]).await?.stdout;
        let found = output
            .lines()
            .filter_map(|line| line.strip_prefix("FAILED  pods"));
        let found: Vec<&str> = found.map(str::trim).collect();
        ensure!(
            output.contains("pushers are injected") && found == expected,
            "{output}"
        );
        Ok(true)
    };
    cluster
        .wait_for("install-check reports the Pods", DEADLINE, is_reported)
        .await
}

/// A Pod that is annotated after its creation, like one that predates the installation, has no
/// pusher. `install-check` reports it until it is recreated.
pub(crate) async fn missing_sidecar_is_reported(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "annotated-late").await?;
    let alice = CliUser::new(cluster, shop.namespace).await?;
    let create = [
        "create",
        "deployment",
        "late",
        IDLE_IMAGE,
        "--",
        "/pyramid-probe",
        "wait",
    ];
    shop.kubectl(&create).await?;
    shop.wait(&["--for=condition=Available", "deployment/late"])
        .await?;
    let pod = shop
        .get(
            &["pods", "--selector=app=late"],
            "{.items[*].metadata.name}",
        )
        .await?;
    shop.kubectl(&["annotate", "pod", &pod, "pyramid.dev/append=orders"])
        .await?;
    let late = format!("Pods request a pusher but have none: {pod}");
    wait_pod_findings(cluster, &alice, &[late.as_str()]).await?;

    // Changing the template makes the Deployment replace the Pod.
    let annotations = json!({"pyramid.dev/append": "orders"});
    let template = json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});
    shop.patch("deployment/late", &template.to_string()).await?;
    wait_pod_findings(cluster, &alice, &[]).await?;
    shop.delete().await
}

/// Helm fails for a value that the API server refuses, and keeps a default Writer that is disabled.
/// If none exists, a Stream suggests a command that works. The new Writer adopts the old volume.
pub(crate) async fn default_writer_follows_the_chart(cluster: &Cluster) -> anyhow::Result<()> {
    let system = Shop::system(cluster);
    let shop = Shop::new(cluster, "no-bucket").await?;
    let known = "jsonpath={.status.clusterID}";
    let before = system
        .kubectl(&["get", DEFAULT_WRITER, "-o", known])
        .await?;
    ensure!(
        before.len() == 32,
        "the default Writer has no cluster id: {before:?}"
    );
    let moved = format!(
        "helm upgrade pyramid helm/pyramid --namespace {SYSTEM_NAMESPACE} --reset-then-reuse-values \
         --set defaultWriter.spec.objectStore.bucket=other 2>&1 || echo failed\n"
    );
    let output = cluster.shell(&moved).await?;
    let is_refused = output.contains("objectStore.bucket is immutable");
    ensure!(
        is_refused && output.trim_end().ends_with("failed"),
        "{output}"
    );
    let without = format!(
        "helm upgrade pyramid helm/pyramid --namespace {SYSTEM_NAMESPACE} --wait --timeout 600s \
         --reset-values --set defaultWriter.create=false {}\n",
        values()
    );
    cluster.shell(&without).await?;
    let named = async {
        // This fails if Helm has deleted the Writer.
        system
            .kubectl(&["delete", DEFAULT_WRITER, TIMEOUT_FLAG])
            .await?;
        shop.apply_examples(&["stream"]).await?;
        let needs = "let the chart create one: helm upgrade pyramid <chart> ";
        shop.wait_condition(ORDERS_STREAM, "Accepted", "False/NoDefaultWriter", needs)
            .await?;
        let message = "jsonpath={.status.conditions[?(@.type=='Accepted')].message}";
        let message = shop.kubectl(&["get", ORDERS_STREAM, "-o", message]).await?;
        let (_, command) = message
            .split_once("create one: ")
            .context("the message has no command")?;
        anyhow::Ok(command.to_owned())
    };
    let named = named.await;
    // Restore the bucket even after a failure, because later scenarios need it. This cluster's
    // object store needs additional values.
    let usual =
        format!("helm upgrade pyramid <chart> -n {SYSTEM_NAMESPACE} --reset-then-reuse-values ");
    let usual = format!(
        "{usual}--set defaultWriter.create=true --set defaultWriter.spec.objectStore.bucket=<bucket>"
    );
    let command = named.as_deref().unwrap_or(&usual);
    let command = command
        .replace("<chart>", "helm/pyramid")
        .replace("<bucket>", "$S3_BUCKET");
    let storage = "--set defaultWriter.spec.objectStore";
    let given = format!(
        "{command} --wait --timeout 600s {storage}.endpoint=$S3_ENDPOINT \
         {storage}.credentialsSecretRef.name=bucket {WRITER_VALUES}\n"
    );
    cluster.shell(&given).await?;
    let named = named?;
    ensure!(named == usual, "unexpected command: {named}");
    shop.wait_ready(&[ORDERS_STREAM]).await?;
    let uid = system.uid(DEFAULT_WRITER).await?;
    system
        .wait_event(
            &uid,
            "AdoptingVolumes",
            "Adopting the volumes of a previous Writer",
        )
        .await?;
    let after = system
        .kubectl(&["get", DEFAULT_WRITER, "-o", known])
        .await?;
    ensure!(
        after == before,
        "the cluster id changed from {before} to {after}"
    );
    shop.delete().await
}
