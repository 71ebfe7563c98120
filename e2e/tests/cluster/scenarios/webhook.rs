//! Tests the webhook with hostile callers and broken configurations.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::authorization::{ProbePod, copy_bootstrap};
use super::fake_webhooks::{FakeWebhookServer, WebhookConfiguration, chart_configuration};
use super::metrics::PodMetrics;
use super::shop::Shop;

/// The metric label of requests that are not valid reviews.
const BAD_REQUEST: [&str; 1] = [r#"reason="bad_request""#];

/// Returns a valid `AdmissionReview`.
fn review() -> Value {
    json!({
        "apiVersion": "admission.k8s.io/v1",
        "kind": "AdmissionReview",
        "request": {
            "uid": "of-the-caller",
            "operation": "CREATE",
            "resource": {"group": "", "version": "v1", "resource": "pods"},
            "namespace": "webhook-called",
            "object": {
                "metadata": {"name": "made", "annotations": {"pyramid.dev/append": "orders"}},
                "spec": {"containers": [{"name": "app", "image": "x"}]},
            },
        },
    })
}

/// Returns the review with the value at a JSON pointer replaced.
fn review_with(pointer: &str, value: Value) -> anyhow::Result<String> {
    let mut review = review();
    *review
        .pointer_mut(pointer)
        .with_context(|| pointer.to_owned())? = value;
    Ok(review.to_string())
}

/// Returns the review with arrays nested to this depth. It is built as text, because a `Value` of
/// such depth would overflow the stack.
fn nested_review(depth: usize) -> String {
    let lists = format!("{}0{}", "[".repeat(depth), "]".repeat(depth));
    review()
        .to_string()
        .replace(r#""image":"x""#, &format!(r#""image":{lists}"#))
}

/// Returns the review with an annotation of this size.
fn padded_review(bytes: usize) -> anyhow::Result<String> {
    let annotations = json!({"pyramid.dev/append": "orders", "a": "x".repeat(bytes)});
    review_with("/request/object/metadata/annotations", annotations)
}

/// A call from a user's Pod gets a response that depends only on the request and has no side
/// effects. Requests that no API server would send are rejected.
pub(crate) async fn direct_calls_have_no_side_effects(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "webhook-called").await?;
    shop.apply_examples(&["stream"]).await?;
    copy_bootstrap(cluster, shop.namespace, shop.namespace).await?;
    let caller = ProbePod {
        cluster,
        namespace: shop.namespace,
        pod: "caller",
    }
    .create()
    .await?;
    caller.wait_ready().await?;
    let before = OperatorHealth::collect(cluster).await?;
    let post = async |body: &str, more: &[&str]| {
        let response = caller
            .probe(&[&["post"], more].concat(), Some(body))
            .await?;
        Ok::<_, anyhow::Error>(response["done"].clone())
    };

    // The response echoes whatever uid the caller sent.
    let others = review_with("/request/uid", json!("of another"))?;
    for (review, uid) in [
        (review().to_string(), "of-the-caller"),
        (others, "of another"),
    ] {
        let response = post(&review, &[]).await?;
        let reviewed = &response["body"]["response"];
        let is_correct = reviewed["uid"] == uid
            && reviewed["allowed"] == true
            && reviewed["patchType"] == "JSONPatch";
        ensure!(response["status"] == 200 && is_correct, "{response}");
    }
    let update = review_with("/request/operation", json!("UPDATE"))?;
    let response = post(&update, &[]).await?;
    let unchanged = json!({"uid": "of-the-caller", "allowed": true});
    ensure!(response["body"]["response"] == unchanged, "{response}");

    // Test both sides of each limit. A review must arrive within 2 s, so one that a busy machine
    // delays is sent again.
    let in_time = async |body: &str| {
        loop {
            let response = post(body, &[]).await?;
            if response["status"] != 408 {
                return anyhow::Ok(response);
            }
        }
    };
    for (review, status) in [
        (nested_review(100), 200),
        (nested_review(200), 400),
        (nested_review(100_000), 400),
        (padded_review(2 << 20)?, 200),
        (padded_review(4 << 20)?, 413),
        (
            review_with("/apiVersion", json!("admission.k8s.io/v1beta1"))?,
            400,
        ),
        (review_with("/kind", json!("ConversionReview"))?, 400),
        (
            review_with("/request/resource/resource", json!("deployments"))?,
            400,
        ),
        (review_with("/request/uid", json!(7))?, 400),
        ("no review".to_owned(), 400),
    ] {
        let response = timeout(DEADLINE, in_time(&review)).await??;
        ensure!(
            response["status"] == status,
            "{status}: {}: {response}",
            review.get(..200).unwrap_or(&review)
        );
    }
    for (more, status) in [("--method=GET", 405), ("--path=/admin", 404)] {
        let response = post(&review().to_string(), &[more]).await?;
        ensure!(response["status"] == status, "{more}: {response}");
    }

    // The server times out an endless request and keeps serving other requests until then.
    let review = review().to_string();
    let mut endless = pin!(post(&review, &["--endless"]));
    let endless = loop {
        tokio::select! {
            endless = &mut endless => break endless?,
            other = expect_admitted(&shop, &[PUSHER_ANNOTATION]) => other?,
        }
    };
    ensure!(endless["status"] == 408, "{endless}");

    let after = OperatorHealth::collect(cluster).await?;
    ensure!(
        after.bad_requests - before.bad_requests >= 8,
        "{before:?}, then {after:?}"
    );
    ensure!(
        after.panics == 0 && after.pods == before.pods,
        "{before:?}, then {after:?}"
    );
    let pods = shop
        .kubectl(&["get", "pods", "-o", "jsonpath={.items[*].metadata.name}"])
        .await?;
    ensure!(pods == "caller", "unexpected Pods: {pods}");
    shop.delete().await
}

/// One Pod opens 200 requests per second each to the webhook and the issuer, and completes none.
/// In another namespace, annotated Pods are still created and certificates are still issued.
pub(crate) async fn request_flood_delays_no_other_pod(cluster: &Cluster) -> anyhow::Result<()> {
    let flooding = Shop::new(cluster, "webhook-flood").await?;
    flooding.apply_examples(&["stream"]).await?;
    let shop = Shop::new(cluster, "webhook-beside-flood").await?;
    let start_pod = async |namespace, pod| {
        copy_bootstrap(cluster, flooding.namespace, namespace).await?;
        ProbePod {
            cluster,
            namespace,
            pod,
        }
        .create()
        .await?
        .wait_ready()
        .await
    };
    let (pod, other) = tokio::try_join!(
        start_pod(flooding.namespace, "flood"),
        start_pod(shop.namespace, "other")
    )?;
    let created = async || {
        let start = Instant::now();
        expect_admitted(&shop, &[PUSHER_ANNOTATION]).await?;
        anyhow::Ok(start.elapsed())
    };
    let issued = async || {
        let start = Instant::now();
        let response = other
            .probe(&["issue", "--token=/token/token"], None)
            .await?;
        ensure!(response["done"]["for_clients"] == true, "{response}");
        anyhow::Ok(start.elapsed())
    };
    let mut usual = Vec::new();
    for _ in 0..5 {
        usual.push(created().await?);
    }
    let usual_issue = issued().await?;

    let mut during = Vec::new();
    let mut issues = Vec::new();
    let flooded = tokio::select! {
        flooded = pod.probe(&["flood", "--rate=200", "--seconds=10"], None) => flooded?,
        error = repeat(Duration::ZERO, created, &mut during) => return Err(error),
        // The issuer allows each Pod one request per second.
        error = repeat(Duration::from_secs(1), issued, &mut issues) => return Err(error),
    };
    ensure!(
        flooded["done"] == json!({"started": 2000, "refused_by_issuer": true}),
        "{flooded}"
    );
    // If the webhook had no capacity left, the API server would wait for seconds and then fail.
    let usual = median(usual)?;
    let during = median(during)?;
    ensure!(
        during < usual + Duration::from_secs(1),
        "{during:?} during the flood, usually {usual:?}"
    );
    // A request that had to wait for an incomplete one to time out would take five seconds longer.
    let issue = median(issues)?;
    ensure!(
        issue < usual_issue + Duration::from_secs(4),
        "a certificate took {issue:?} during the flood, usually {usual_issue:?}"
    );
    flooding.delete().await?;
    shop.delete().await
}

/// Repeats a measurement with pauses until it fails.
async fn repeat(
    pause: Duration,
    measure: impl AsyncFn() -> anyhow::Result<Duration>,
    times: &mut Vec<Duration>,
) -> anyhow::Error {
    loop {
        sleep(pause).await;
        match measure().await {
            Ok(time) => times.push(time),
            Err(error) => return error,
        }
    }
}

fn median(mut times: Vec<Duration>) -> anyhow::Result<Duration> {
    times.sort_unstable();
    times
        .get(times.len() / 2)
        .copied()
        .context("no request completed")
}

/// A snapshot of the operators' health.
#[derive(Debug)]
struct OperatorHealth {
    bad_requests: u64,
    panics: u64,
    /// The uid and restart count of each Pod.
    pods: String,
}

impl OperatorHealth {
    async fn collect(cluster: &Cluster) -> anyhow::Result<Self> {
        let get = ["get", "pods", "-n", "pyramid-system", "-l"];
        let label = "app.kubernetes.io/name=pyramid-operator";
        let columns = "jsonpath={.items[*].metadata.uid} \
                       {.items[*].status.containerStatuses[*].restartCount}";
        let panics = "pyramid_operator_request_panics_total";
        Ok(Self {
            bad_requests: PodMetrics::sum_over_operators(
                cluster,
                "pyramid_operator_injections_total",
                &BAD_REQUEST,
            )
            .await?,
            panics: PodMetrics::sum_over_operators(cluster, panics, &[]).await?,
            pods: cluster
                .kubectl(&[&get[..], &[label, "-o", columns]].concat())
                .await?,
        })
    }
}

/// The annotation that requests a pusher.
const PUSHER_ANNOTATION: &str = "--annotations=pyramid.dev/append=orders";
/// The annotation that opts out of injection.
const OPT_OUT_ANNOTATION: &str = "--annotations=pyramid.dev/inject=false";

/// Checks that a Pod is admitted. A webhook timeout would have rejected it.
async fn expect_admitted(shop: &Shop<'_>, annotations: &[&str]) -> anyhow::Result<()> {
    let result = shop.dry_run_pod(annotations).await?;
    ensure!(result.success, "{annotations:?}: {result:?}");
    Ok(())
}

/// A copy of the chart's configuration points to a missing Service, an untrusted server or a silent
/// one. Each blocks only annotated Pods, which are admitted once that defect is fixed.
pub(crate) async fn broken_webhook_blocks_only_annotated_pods(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "webhook-broken").await?;
    let webhooks = FakeWebhookServer::serve(cluster).await?;
    let right = chart_configuration(cluster).await?["webhooks"][0]["clientConfig"].clone();
    let mut untrusted = right.clone();
    let mut nowhere = right.clone();
    untrusted["caBundle"] = json!(webhooks.bundle());
    nowhere["service"]["name"] = json!("nobody");
    let silent = webhooks.client("/silent");
    for (broken, fixed, text) in [
        (
            &untrusted,
            &right,
            "x509: certificate signed by unknown authority",
        ),
        (&nowhere, &right, "service \"nobody\" not found"),
        (&silent, &webhooks.client("/allow"), "deadline exceeded"),
    ] {
        let name = "z-webhook-broken";
        let copy =
            WebhookConfiguration::copy_of_chart(cluster, name, shop.namespace, broken).await?;
        let outcome = async {
            expect_only_annotated_blocked(&shop, text).await?;
            WebhookConfiguration::copy_of_chart(cluster, name, shop.namespace, fixed).await?;
            let is_admitted = async || Ok(shop.dry_run_pod(&[PUSHER_ANNOTATION]).await?.success);
            cluster
                .wait_for("the fixed webhook admits Pods", DEADLINE, is_admitted)
                .await
        };
        let outcome = outcome.await;
        copy.remove().await?;
        outcome?;
    }
    shop.delete().await
}

async fn expect_only_annotated_blocked(shop: &Shop<'_>, text: &str) -> anyhow::Result<()> {
    let held = async || {
        let result = shop.dry_run_pod(&[PUSHER_ANNOTATION]).await?;
        let why = "failed calling webhook \"copy.example.com\"";
        ensure!(!result.success && result.stderr.contains(why), "{result:?}");
        ensure!(result.stderr.contains(text), "{text:?}: {result:?}");
        Ok(true)
    };
    shop.cluster
        .wait_for("the webhook is broken", DEADLINE, held)
        .await?;
    expect_admitted(shop, &[]).await?;
    expect_admitted(shop, &[PUSHER_ANNOTATION, OPT_OUT_ANNOTATION]).await?;
    expect_admitted(shop, &["--annotations=app=orders"]).await
}

/// The operator restores a replaced or removed CA bundle, and Pods are admitted again.
pub(crate) async fn ca_bundle_is_restored(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "webhook-root").await?;
    let webhooks = FakeWebhookServer::serve(cluster).await?;
    let right = chart_configuration(cluster).await?["webhooks"].clone();
    let path = "/webhooks/0/clientConfig/caBundle";
    for change in [
        json!([{"op": "replace", "path": path, "value": webhooks.bundle()}]),
        json!([{"op": "remove", "path": path}]),
    ] {
        let change = change.to_string();
        let patch = [
            "patch",
            "mutatingwebhookconfigurations",
            "pyramid-sidecar-injector",
        ];
        let changed = [&patch[..], &["--type=json", "--patch", &change]].concat();
        let changed = cluster.kubectl_json(&changed).await?;
        ensure!(
            changed["webhooks"] != right,
            "nothing was changed by {change}"
        );
        let replaced = async || Ok(chart_configuration(cluster).await?["webhooks"] == right);
        cluster
            .wait_for("the CA bundle is restored", DEADLINE, replaced)
            .await?;
        let is_admitted = async || Ok(shop.dry_run_pod(&[PUSHER_ANNOTATION]).await?.success);
        cluster
            .wait_for("Pods are admitted", DEADLINE, is_admitted)
            .await?;
    }
    shop.delete().await
}
