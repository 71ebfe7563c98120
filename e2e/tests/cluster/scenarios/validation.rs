//! Tests the errors that users get for invalid objects and chart values.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;

use super::shop::{Shop, TIMEOUT_FLAG, example};

/// The directory of sample objects for each kind.
const SAMPLES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crds/samples");
const CHART_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../helm/pyramid");

fn samples(dir: &str) -> anyhow::Result<Vec<PathBuf>> {
    files(&Path::new(SAMPLES_DIR).join(dir))
}

fn files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()?;
    ensure!(!entries.is_empty(), "no samples found in {}", dir.display());
    Ok(entries.into_iter().map(|entry| entry.path()).collect())
}

/// Returns the expected error that the first line of a rejected sample names.
fn expected_error(sample: &str) -> Option<&str> {
    let line = sample.lines().next()?;
    ["# rejected by a rule: ", "# rejected by the schema: "]
        .iter()
        .find_map(|mark| line.strip_prefix(mark))
}

/// The API server enforces the CRD validation rules, which tests without a server cannot evaluate.
pub(crate) async fn server_validates_samples(cluster: &Cluster) -> anyhow::Result<()> {
    let create = ["create", "--dry-run=server", "-f", "-"];
    // One call is enough, because an error names the rejected field.
    let good = samples("accept")?
        .iter()
        .map(fs::read_to_string)
        .collect::<Result<Vec<_>, _>>()?;
    let result = cluster
        .try_kubectl(&create, Some(&good.join("\n---\n")))
        .await?;
    ensure!(result.success, "{}", result.stderr);
    for path in samples("reject")? {
        let sample = fs::read_to_string(&path)?;
        let text =
            expected_error(&sample).with_context(|| format!("no mark in {}", path.display()))?;
        let result = cluster.try_kubectl(&create, Some(&sample)).await?;
        let refused = !result.success && result.stderr.contains(text);
        ensure!(refused, "{}: {result:?}", path.display());
    }
    Ok(())
}

/// The API server enforces the update rules. The sample Writers never start, because the namespace
/// is not enabled for Writers.
pub(crate) async fn server_validates_update_samples(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "changed-samples").await?;
    let run = async |verb: &[&str], document: &str| {
        let arguments = [&["--namespace", shop.namespace], verb, &["-f", "-"]].concat();
        cluster.try_kubectl(&arguments, Some(document)).await
    };
    for path in [samples("accept-update")?, samples("reject-update")?].concat() {
        let place = path.display();
        let sample = fs::read_to_string(&path)?;
        let (before, after) = sample
            .split_once("---\n")
            .with_context(|| format!("one document in {place}"))?;
        let created = run(&["create"], before).await?;
        ensure!(created.success, "{place}: {}", created.stderr);
        let result = loop {
            let result = run(&["replace", "--dry-run=server"], after).await?;
            // Retry on a conflict with a concurrent write by the operator.
            if !result.stderr.contains("the object has been modified") {
                break result;
            }
        };
        let is_right = match expected_error(&sample) {
            None => result.success,
            Some(text) => !result.success && result.stderr.contains(text),
        };
        ensure!(is_right, "{place}: {result:?}");
        let deleted = run(&["delete", TIMEOUT_FLAG], before).await?;
        ensure!(deleted.success, "{place}: {}", deleted.stderr);
    }
    shop.delete().await
}

/// The chart's schema rejects misspelt, out-of-range and mistyped values.
pub(crate) async fn helm_rejects_invalid_values(cluster: &Cluster) -> anyhow::Result<()> {
    let template = [
        "template",
        "other",
        CHART_DIR,
        "--set=defaultWriter.create=false",
        "--set",
    ];
    cluster
        .helm(&[&template[..], &["operator.replicas=1"]].concat())
        .await?;
    for (value, text) in [
        (
            "operator.replicas=none",
            "at '/operator/replicas': got string, want integer",
        ),
        (
            "pki.podLifetimeSeconds=359",
            "at '/pki/podLifetimeSeconds': minimum: got 359, want 360",
        ),
        (
            "operatr.replicas=1",
            "additional properties 'operatr' not allowed",
        ),
    ] {
        let refused = cluster.helm(&[&template[..], &[value]].concat()).await;
        let error = refused
            .err()
            .with_context(|| format!("{value} was accepted"))?;
        ensure!(format!("{error:#}").contains(text), "{error:#}");
    }
    Ok(())
}

/// The API server accepts the chart as rendered with each sample values file.
pub(crate) async fn server_accepts_rendered_charts(cluster: &Cluster) -> anyhow::Result<()> {
    // One of the samples enables this namespace for Writers.
    let shop = Shop::new(cluster, "shop").await?;
    let namespace = ["--namespace", shop.namespace];
    for path in files(&Path::new(CHART_DIR).join("ci"))? {
        let path = path.display().to_string();
        let values = ["--values", &path];
        cluster
            .helm(&[&["lint", CHART_DIR], &values[..]].concat())
            .await?;
        // The test hooks only apply to an installed release.
        let template = ["template", "pyramid", CHART_DIR, "--skip-tests"];
        let rendered = cluster
            .helm(&[&template[..], &namespace, &values].concat())
            .await?;
        // This cluster has no Prometheus operator.
        let is_known = |object: &&str| !object.contains("apiVersion: monitoring.coreos.com/");
        let objects: Vec<&str> = rendered.split("\n---\n").filter(is_known).collect();
        // The cluster-scoped objects already exist under the same names.
        let apply = [
            "apply",
            "--server-side",
            "--force-conflicts",
            "--dry-run=server",
            "-f",
            "-",
        ];
        let result = cluster
            .try_kubectl(&apply, Some(&objects.join("\n---\n")))
            .await?;
        ensure!(result.success, "{path}: {}", result.stderr);
    }
    shop.delete().await
}

/// Pods that cannot get a pusher are rejected with a reason, and the closest valid Pods are not.
pub(crate) async fn incompatible_pods_are_rejected(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "refused-pods").await?;
    let run = async |annotation: &str, more: &[&str]| {
        let annotations = format!("--annotations={annotation}");
        shop.dry_run_pod(&[&[annotations.as_str()], more].concat())
            .await
    };
    let on_the_node = r#"--overrides={"spec":{"hostNetwork":true}}"#;
    let append = "pyramid.dev/append=orders";
    for (annotation, more) in [
        (append, &[][..]),
        (append, &["--port=7412"]),
        ("app=orders", &[on_the_node]),
    ] {
        let result = run(annotation, more).await?;
        ensure!(result.success, "{annotation} {more:?}: {}", result.stderr);
    }
    for (annotation, more, text) in [
        (append, &[on_the_node][..], "set hostNetwork to false"),
        (
            append,
            &["--port=7410"],
            r#"container "x" uses port 7410, which the pusher reserves"#,
        ),
        (
            "pyramid.dev/append=Not A Name",
            &[],
            r#""Not A Name", which has characters other than a-z"#,
        ),
    ] {
        let result = run(annotation, more).await?;
        let refused = !result.success && result.stderr.contains(text);
        ensure!(refused, "{annotation} {more:?}: {result:?}");
    }
    shop.delete().await
}

/// Of two Jobs that differ only in their service account, only the listed appender can append.
pub(crate) async fn only_listed_appenders_can_append(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "not-an-appender").await?;
    let stream = "spec: {appenders: [{serviceAccount: till}]}\n";
    shop.apply(&format!("{}{stream}", example("stream")?))
        .await?;
    shop.wait_ready(&["streams.pyramid.dev/orders"]).await?;
    let _refusals = cluster.expect_crashes(shop.namespace, "thief");
    for account in ["till", "thief"] {
        shop.kubectl(&["create", "serviceaccount", account]).await?;
        let job = example("job")?
            .replace("name: orders-append", &format!("name: {account}"))
            // This annotation alone must get a Pod its pusher and its certificate.
            .replace("pyramid.dev/append: orders", "pyramid.dev/kafka: 'true'")
            .replace(
                "    spec:\n",
                &format!("    spec:\n      serviceAccountName: {account}\n"),
            );
        shop.apply(&job).await?;
    }
    shop.wait(&["--for=condition=Complete", "job/till"]).await?;
    let log = shop
        .kubectl(&["logs", "job/till", "--container", "pyramid-pusher"])
        .await?;
    ensure!(log.contains("kafka=127.0.0.1:9092"), "{log}");
    let refused = async || {
        let output = shop
            .kubectl(&["logs", "job/thief", "--container", "append"])
            .await?;
        Ok(output.contains("lacks the append permission"))
    };
    cluster
        .wait_for("the unlisted Job is refused", DEADLINE, refused)
        .await?;
    let appended = shop.next_offset().await?;
    ensure!(
        appended == 2,
        "expected the 2 records of one Job, got {appended}"
    );
    shop.delete().await
}

/// If this Stream were stored, the API server could no longer list any Streams.
pub(crate) async fn new_object_cannot_have_a_deletion_time(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let script = "kubectl apply --server-side --dry-run=server --filename - 2>&1 <<EOF || true
apiVersion: pyramid.dev/v1
kind: Stream
metadata: {name: late, namespace: default, deletionTimestamp: '9999-12-31T23:59:59-23:00'}
EOF";
    let output = cluster.shell(script).await?;
    ensure!(
        output.contains("cannot have metadata.deletionTimestamp"),
        "{output}"
    );
    Ok(())
}
