//! Runs the commands of `docs/start/kubernetes.md` verbatim, with stand-ins for Docker and kind.

use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, log_line, program};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::scenarios::env_var;
use crate::scenarios::replicas::ReplicatedWriter;
use crate::scenarios::shop::Shop;

const QUICKSTART_DOC: &str = include_str!("../../../docs/start/kubernetes.md");
const COMPARE_SCRIPT: &str = "docs/examples/two-services/compare.sh";

/// The number of orders that the checkout stores before the leader is killed, and again afterwards.
const ORDERS_MIN: u64 = 20;

/// How long the Pods must stay up. The kubelet checks some limits only once a minute.
const UPTIME_MIN: Duration = Duration::from_secs(300);
const UPTIME_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Notified once the quickstart leaves enough CPU time for the scenarios on another cluster.
pub(crate) static IDLE: Notify = Notify::const_new();

/// A shell block of a page, with the heading above it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ShellBlock<'a> {
    pub(crate) heading: &'a str,
    pub(crate) lines: String,
}

/// Extracts the shell blocks of a page in order.
pub(crate) fn shell_blocks(page: &str) -> Vec<ShellBlock<'_>> {
    let mut steps = Vec::new();
    let mut heading = "";
    let mut block: Option<String> = None;
    for line in page.lines() {
        match (&mut block, line) {
            (None, "```sh") => block = Some(String::new()),
            (None, _) => heading = line.strip_prefix("## ").unwrap_or(heading),
            (Some(_), "```") => {
                steps.extend(block.take().map(|lines| ShellBlock { heading, lines }));
            }
            (Some(lines), _) => {
                lines.push_str(line);
                lines.push('\n');
            }
        }
    }
    steps
}

#[test]
fn shell_blocks_are_extracted_with_their_headings() {
    let page = "## A\n\n```sh\none\ntwo\n```\ntext\n## B\n```text\nx\n```\n```sh\nthree\n```\n";
    let step = |heading, lines: &str| ShellBlock {
        heading,
        lines: lines.to_owned(),
    };
    assert_eq!(
        shell_blocks(page),
        [step("A", "one\ntwo\n"), step("B", "three\n")]
    );
}

pub(crate) async fn commands_work_as_documented(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop {
        cluster,
        namespace: "shop",
    };
    let pyramid = program("pyramid")?;
    let stand_ins = format!(
        "export STAND_IN_CLI={} PATH=$PWD/e2e/tools/cluster/kind-stand-ins:$PATH",
        pyramid.display()
    );
    let mut comparisons = 0;
    // The page promises that the installation can be repeated after the removal.
    let again = shell_blocks(QUICKSTART_DOC)
        .into_iter()
        .find(|block| block.heading == "Install");
    for ShellBlock { heading, lines } in shell_blocks(QUICKSTART_DOC).into_iter().chain(again) {
        if heading == "Remove" {
            check_raft_port_is_closed(cluster).await?;
            kill_leader(&shop).await?;
            // `make cluster-smoke` leaves out the long wait.
            if env_var("PYRAMID_SKIP_UPTIME").is_none() {
                check_pods_stay_up(cluster).await?;
            }
            let check = format!("{} install-check --namespace shop", pyramid.display());
            // The status of the Subscription takes a moment to recover from the failover.
            let passes = async || cluster.shell(&check).await.map(|_| true);
            cluster
                .wait_for("install-check passes", DEADLINE, passes)
                .await?;
            let output = cluster.shell(COMPARE_SCRIPT).await?;
            ensure!(has_equal_totals(&output), "{output}");
        }
        let script = format!("{stand_ins}\n{lines}");
        let output = cluster
            .shell(&script)
            .await
            .with_context(|| format!("section {heading:?}"))?;
        log_line(&format!("## {heading}\n{output}"));
        comparisons += usize::from(has_equal_totals(&output));
    }
    ensure!(
        comparisons == 3,
        "both installations and the failover must end with equal totals, but {comparisons} did"
    );
    Ok(())
}

/// Returns whether the output of [`COMPARE_SCRIPT`] has the same totals for both databases.
fn has_equal_totals(output: &str) -> bool {
    let totals = |service| {
        let mut lines = output.lines();
        lines.find_map(|line| Some(line.strip_prefix(service)?.trim()))
    };
    totals("checkout:").is_some_and(|sold| !sold.is_empty() && totals("projector:") == Some(sold))
}

async fn wait_for_more_orders(shop: &Shop<'_>) -> anyhow::Result<()> {
    let exec = ["exec", "statefulset/postgresql", "--"];
    let count = [
        "psql",
        "-AtU",
        "checkout",
        "-c",
        "SELECT count(*) FROM orders",
    ];
    let mut enough = None;
    let has_sold = async || {
        let printed = shop.kubectl(&[&exec[..], &count].concat()).await?;
        let orders: u64 = printed.trim().parse()?;
        Ok(orders >= *enough.get_or_insert(orders + ORDERS_MIN))
    };
    shop.cluster
        .wait_for("the checkout stores more orders", DEADLINE, has_sold)
        .await
}

/// Shows that the commands ran with enforced NetworkPolicies.
async fn check_raft_port_is_closed(cluster: &Cluster) -> anyhow::Result<()> {
    let get = async |port: u16| {
        let path = format!("/api/v1/namespaces/pyramid-system/pods/default-writer-0:{port}/proxy");
        cluster
            .try_kubectl(&["get", "--raw", &format!("{path}/readyz")], None)
            .await
    };
    let is_closed = async || {
        let is_serving = get(7403).await?.success;
        Ok(is_serving && get(7401).await?.stderr.contains("connection refused"))
    };
    cluster
        .wait_for(
            "the NetworkPolicy closes the Raft port",
            DEADLINE,
            is_closed,
        )
        .await
}

/// The page only deletes the leader's Pod, which hands over first. A kill needs an election.
async fn kill_leader(shop: &Shop<'_>) -> anyhow::Result<()> {
    let writer = ReplicatedWriter::default_in(shop.cluster);
    writer.wait_healthy(3).await?;
    wait_for_more_orders(shop).await?;
    writer.kill_leader().await?;
    wait_for_more_orders(shop).await?;
    writer.wait_healthy(3).await.map(drop)
}

async fn check_pods_stay_up(cluster: &Cluster) -> anyhow::Result<()> {
    let running = "--field-selector=status.phase=Running";
    let columns = "--output=custom-columns=NAME:.metadata.name,UID:.metadata.uid";
    let pods = async || {
        cluster
            .kubectl(&["get", "pods", "--all-namespaces", running, columns])
            .await
    };
    let before = pods().await?;
    IDLE.notify_one();
    let start = Instant::now();
    while start.elapsed() < UPTIME_MIN {
        tokio::time::sleep(UPTIME_POLL_INTERVAL).await;
        cluster.ensure_undisrupted().await?;
    }
    let after = pods().await?;
    ensure!(after == before, "Pods were replaced:\n{before}\n{after}");
    log_line(&format!(
        "these Pods stayed up for {UPTIME_MIN:?}:\n{after}"
    ));
    Ok(())
}
