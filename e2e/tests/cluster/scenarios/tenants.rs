//! Tests what a tenant meets with the chart's default values: private metrics, and the verdict of
//! `install-check` on its namespace.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::json;

use super::cli::CliUser;
use super::host_programs::HostPrograms;
use super::shop::{Shop, TIMEOUT_FLAG};

/// Prints the status and the body of the page at a host, a port and a path.
const SCRAPE_SCRIPT: &str = "
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1], int(sys.argv[2]), timeout=10)
connection.request('GET', sys.argv[3])
response = connection.getresponse()
print(response.status, response.read().decode())
";

/// Another tenant's Pod gets the metrics of the Writer, an operator or a pusher only with the UID of
/// their Pod, which the chart's `PodMonitor` sends. That holds for IPv4 and IPv6.
pub(crate) async fn metrics_need_the_uid_of_their_pod(cluster: &Cluster) -> anyhow::Result<()> {
    let programs = HostPrograms::find(cluster).await?;
    let owner = Shop::new(cluster, "private-names").await?;
    let neighbour = Shop::new(cluster, "neighbour").await?;
    owner.apply_examples(&["stream", "producer"]).await?;
    let idle = json!({"command": [programs.python, "-c", "import signal; signal.pause()"]});
    let scraper = programs.deployment("scraper", &json!({}), idle);
    neighbour.apply(&scraper).await?;
    neighbour
        .kubectl(&["rollout", "status", "deployment/scraper", TIMEOUT_FLAG])
        .await?;
    owner.wait_producer().await?;

    let system = Shop::system(cluster);
    let writer = "statefulset.kubernetes.io/pod-name=default-writer-0";
    let operator = "app.kubernetes.io/name=pyramid-operator";
    for (home, label, port, expected) in [
        (&system, writer, "7403", "private-names/orders"),
        (&system, operator, "8444", "pyramid_operator_"),
        (&owner, "app=orders-producer", "7411", "pyramid_pusher_"),
    ] {
        let pods = ["pods", "--selector", label];
        let fields = "{.items[0].metadata.uid} {.items[0].status.podIPs[*].ip}";
        let pod = home.get(&pods, fields).await?;
        let (uid, addresses) = pod.split_once(' ').context("the Pod has no address")?;
        for address in addresses.split(' ') {
            let scrape = async |path: &str| {
                let exec = ["exec", "deployment/scraper", "--", &programs.python];
                let script = ["-c", SCRAPE_SCRIPT, address, port, path];
                neighbour.kubectl(&[&exec[..], &script].concat()).await
            };
            let with_uid = format!("/metrics?pod_uid={uid}");
            let is_served = async || Ok(scrape(&with_uid).await?.contains(expected));
            let what = format!("port {port} of {address} shows {expected}");
            cluster.wait_for(&what, DEADLINE, is_served).await?;
            let refusal = scrape("/metrics").await?;
            ensure!(
                refusal.starts_with("403 ") && !refusal.contains(uid),
                "a tenant got {refusal:.200}"
            );
        }
    }
    owner.delete().await?;
    neighbour.delete().await
}

/// `install-check` fails under a quota that refuses the pusher, and for a CronJob without a lasting
/// sender. Its advice ends both failures.
pub(crate) async fn install_check_finds_a_quota_and_a_lone_job(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "under-quota").await?;
    let alice = CliUser::new(cluster, shop.namespace).await?;
    let expect = async |texts: &[&str]| {
        let is_reported = async || {
            let checked = alice.try_pyramid(&["install-check"]).await?;
            let is_printed = texts.iter().all(|text| checked.stdout.contains(text));
            ensure!(is_printed, "{checked:?}");
            Ok(true)
        };
        let what = format!("install-check prints {texts:?}");
        cluster.wait_for(&what, DEADLINE, is_reported).await
    };
    shop.kubectl(&["create", "quota", "cpu", "--hard=limits.cpu=4"])
        .await?;
    expect(&[
        "FAILED  webhook",
        "must specify limits.cpu for: pyramid-pusher",
    ])
    .await?;

    let annotations = json!({
        "pyramid.dev/outbox": "orders",
        "pyramid.dev/outbox-secret": "database",
        "pyramid.dev/pusher-cpu-limit": "500m",
    });
    let container = json!({
        "name": "main", "image": "localhost/pause:1",
        "resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": "100m"}},
    });
    // No node matches, so the sender's Pod is admitted but needs no database.
    let template = |restart: &str| {
        json!({
            "metadata": {"labels": {"app": "import"}, "annotations": annotations},
            "spec": {
                "containers": [container], "restartPolicy": restart,
                "nodeSelector": {"example.com/none": "true"},
            },
        })
    };
    let job = json!({
        "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "import"},
        "spec": {
            "schedule": "@yearly", "suspend": true,
            "jobTemplate": {"spec": {"template": template("Never")}},
        },
    });
    shop.apply(&job.to_string()).await?;
    expect(&["ok      webhook", "FAILED  senders        CronJob import "]).await?;

    let sender = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "sender"},
        "spec": {"selector": {"matchLabels": {"app": "import"}}, "template": template("Always")},
    });
    shop.apply(&sender.to_string()).await?;
    expect(&["ok      webhook", "ok      senders"]).await?;
    // The quota really admits what the check has passed.
    shop.wait(&["--for=jsonpath={.status.replicas}=1", "deployment/sender"])
        .await?;
    shop.delete().await
}
