//! Tests Jobs, restricted Pods, readiness modes, Pods that precede their Subscription, and IPv6.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;

use super::SYSTEM_NAMESPACE;
use super::shop::{CONSUMER_DEPLOYMENT, Shop, example, is_complete};

/// Injected Pods satisfy the restricted Pod Security Standard, and injected Jobs complete.
pub(crate) async fn restricted_pods_run_and_jobs_complete(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "restricted").await?;
    let rule = "pod-security.kubernetes.io/enforce=restricted";
    cluster
        .kubectl(&["label", "namespace", shop.namespace, rule])
        .await?;
    shop.apply_examples(&["stream", "subscription"]).await?;
    shop.wait_subscribed().await?;
    shop.apply_examples(&["consumer", "job", "producer"])
        .await?;
    // Verify that the policy is enforced.
    let result = shop.dry_run_pod(&[]).await?;
    ensure!(
        !result.success && result.stderr.contains("violates PodSecurity"),
        "{result:?}"
    );
    shop.wait(&["--for=condition=Complete", "job/orders-append"])
        .await?;
    // The CronJob uses its own producer name, so it appends once even if its Job runs twice.
    let other_items = example("job")?.replace("tea\n    coffee\n", "milk\n    sugar\n");
    ensure!(
        other_items.contains("milk"),
        "the example has changed: {other_items}"
    );
    let nightly = other_items.replace("orders-append", "nightly");
    let (file, job) = nightly
        .split_once("---\n")
        .context("expected a ConfigMap and a Job")?;
    shop.apply(file).await?;
    let (_, spec) = job.split_once("spec:\n").unwrap_or_default();
    let indented = spec
        .lines()
        .fold(String::new(), |text, line| format!("{text}    {line}\n"));
    shop.apply(&format!(
        "apiVersion: batch/v1\n\
         kind: CronJob\n\
         metadata: {{name: nightly}}\n\
         spec:\n  schedule: '0 3 * * *'\n  jobTemplate:\n    spec:\n{indented}"
    ))
    .await?;
    // Trigger the CronJob immediately.
    shop.kubectl(&["create", "job", "tonight", "--from=cronjob/nightly"])
        .await?;
    shop.wait(&["--for=condition=Complete", "job/tonight"])
        .await?;
    shop.wait_more_orders(20).await?;
    shop.wait_producer().await?;
    // Each of the two Jobs adds exactly two records to those of the producer.
    shop.finish_with_others(4).await?;
    shop.delete().await
}

/// A Pod starts receiving without a restart once its Subscription is created. The Pod runs as root
/// and has a low `ndots`, and its pusher must work with both. A Job starts even before its Stream.
pub(crate) async fn pod_waits_for_its_subscription(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "early-pod").await?;
    let annotation = "--annotations=pyramid.dev/subscriptions=orders-projector";
    let warned = shop.dry_run_pod(&[annotation]).await?;
    let text = "Warning: Subscription early-pod/orders-projector does not exist";
    ensure!(warned.success && warned.stderr.contains(text), "{warned:?}");
    let _retries = cluster.expect_crashes(shop.namespace, "orders-append");
    shop.apply_examples(&["job"]).await?;
    let is_explained = async || {
        let log = shop
            .kubectl(&["logs", "job/orders-append", "--container=pyramid-pusher"])
            .await?;
        Ok(log.contains("once the namespace has a Stream"))
    };
    cluster
        .wait_for("the pusher logs what it waits for", DEADLINE, is_explained)
        .await?;
    shop.apply_examples(&["stream"]).await?;
    let non_root = "securityContext:\n        runAsNonRoot: true";
    let unusual = "dnsConfig: {options: [{name: ndots, value: '3'}]}\n      \
                   securityContext:\n        runAsUser: 0";
    let consumer = example("consumer")?;
    ensure!(
        consumer.contains(non_root),
        "the example has changed: {consumer}"
    );
    shop.apply(&consumer.replace(non_root, unusual)).await?;
    shop.wait(&["--for=condition=Complete", "job/orders-append"])
        .await?;
    // The Pod runs, but is unready without its Subscription.
    let is_running = async || shop.check(CONSUMER_DEPLOYMENT).await.map(|_| true);
    cluster
        .wait_for("the consumer runs", DEADLINE, is_running)
        .await?;
    let pods = ["pods", "--selector=app=orders-projector"];
    let ready = "{.items[*].status.conditions[?(@.type=='Ready')].status}";
    let ready = shop.get(&pods, ready).await?;
    ensure!(ready == "False", "Ready is {ready} without a Subscription");
    let pod = async || {
        shop.get(
            &["pods", "-l", "app=orders-projector"],
            "{.items[*].metadata.uid}",
        )
        .await
    };
    let before = pod().await?;
    shop.apply_examples(&["subscription"]).await?;
    let receives = async || is_complete(&shop.check(CONSUMER_DEPLOYMENT).await?, 2);
    cluster
        .wait_for("both records are delivered", DEADLINE, receives)
        .await?;
    shop.wait(&["--for=condition=Available", CONSUMER_DEPLOYMENT])
        .await?;
    ensure!(pod().await? == before, "the Pod was replaced");
    shop.delete().await
}

/// Depending on their annotation, three Pods become ready when they start, when they are attached
/// to their Subscription, and when they have caught up.
pub(crate) async fn readiness_follows_the_annotation(cluster: &Cluster) -> anyhow::Result<()> {
    const WAIT_AVAILABLE_FLAG: &str = "--for=condition=Available";
    const SUBSCRIPTION: &str = "subscriptions.pyramid.dev/orders-projector";
    let shop = Shop::new(cluster, "readiness").await?;
    shop.apply_examples(&["stream"]).await?;
    shop.wait_ready(&["streams.pyramid.dev/orders"]).await?;
    shop.apply_examples(&["job"]).await?;
    shop.wait(&["--for=condition=Complete", "job/orders-append"])
        .await?;
    for (name, readiness) in [
        ("caught-up", "CaughtUp"),
        ("connected", "Connected"),
        ("local", "Local"),
    ] {
        let own = format!("dev/subscriptions: {name}\n");
        let annotations = format!(
            "dev/subscriptions: orders-projector\n        pyramid.dev/readiness: {readiness}\n"
        );
        let consumer = example("consumer")?.replace("orders-projector", name);
        ensure!(
            consumer.contains(&own),
            "the example has changed: {consumer}"
        );
        shop.apply(&consumer.replace(&own, &annotations)).await?;
    }
    // All timestamps are whole seconds of the same clock.
    let created_at =
        async |object: &str| shop.get(&[object], "{.metadata.creationTimestamp}").await;
    let ready_field = async |name: &str, field: &str| {
        let path = format!("{{.items[*].status.conditions[?(@.type=='Ready')].{field}}}");
        shop.get(&["pods", &format!("--selector=app={name}")], &path)
            .await
    };
    let ready_since = async |name: &str| ready_field(name, "lastTransitionTime").await;
    let are_ready = async |ready: [&str; 3]| {
        let mut found = Vec::new();
        for name in ["local", "connected", "caught-up"] {
            found.push(ready_field(name, "status").await?);
        }
        ensure!(found == ready, "ready: {found:?} instead of {ready:?}");
        anyhow::Ok(())
    };

    shop.wait(&[WAIT_AVAILABLE_FLAG, "deployment/local"])
        .await?;
    are_ready(["True", "False", "False"]).await?;

    shop.apply(&format!("{}  state: Paused\n", example("subscription")?))
        .await?;
    let subscribed = created_at(SUBSCRIPTION).await?;
    shop.wait(&[WAIT_AVAILABLE_FLAG, "deployment/connected"])
        .await?;
    are_ready(["True", "True", "False"]).await?;
    let since = ready_since("connected").await?;
    ensure!(
        since >= subscribed,
        "ready at {since}, before the Subscription at {subscribed}"
    );

    shop.kubectl(&["create", "configmap", "resumed"]).await?;
    shop.patch(SUBSCRIPTION, r#"{"spec": {"state": "Active"}}"#)
        .await?;
    shop.wait(&[WAIT_AVAILABLE_FLAG, "deployment/caught-up"])
        .await?;
    let checked = shop.check("deployment/caught-up").await?;
    ensure!(is_complete(&checked, 2)?, "ready with {checked}");
    are_ready(["True", "True", "True"]).await?;
    let since = ready_since("caught-up").await?;
    let resumed = created_at("configmap/resumed").await?;
    ensure!(
        since >= resumed,
        "caught up at {since}, before delivery resumed at {resumed}"
    );
    shop.delete().await
}

/// The API server can scrape every program through an IPv6-only Service, even if IPv4 is the
/// primary family.
pub(crate) async fn programs_serve_ipv6_clients(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "ipv6-clients").await?;
    shop.apply_examples(&["stream", "producer"]).await?;
    for (namespace, label, port) in [
        (
            SYSTEM_NAMESPACE,
            "app.kubernetes.io/name: pyramid-operator",
            8444,
        ),
        (
            SYSTEM_NAMESPACE,
            "app.kubernetes.io/name: pyramid-writer",
            7403,
        ),
        (shop.namespace, "app: orders-producer", 7411),
    ] {
        let name = format!("ipv6-{port}");
        cluster
            .apply(&format!(
                "apiVersion: v1\n\
                 kind: Service\n\
                 metadata: {{name: {name}, namespace: {namespace}}}\n\
                 spec: {{ipFamilies: [IPv6], selector: {{{label}}}, ports: [{{port: {port}}}]}}\n"
            ))
            .await?;
        let path = format!("/api/v1/namespaces/{namespace}/services/{name}:{port}/proxy/metrics");
        let selector = format!("--selector={}", label.replace(": ", "="));
        let responds = async || {
            // The Service may choose any of its Pods.
            let uids = "--output=jsonpath={range .items[*]}pod_uid={.metadata.uid}&{end}";
            let pods = ["get", "pods", "--namespace", namespace, &selector, uids];
            let url = format!("{path}?{}", cluster.kubectl(&pods).await?.trim());
            let page = cluster.kubectl(&["get", "--raw", &url]).await?;
            Ok(page.contains("# TYPE "))
        };
        cluster
            .wait_for(&format!("{path} responds"), DEADLINE, responds)
            .await?;
        cluster
            .kubectl(&["delete", "service", &name, "--namespace", namespace])
            .await?;
    }
    shop.delete().await
}
