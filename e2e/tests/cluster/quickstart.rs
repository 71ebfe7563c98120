//! Runs the commands of `docs/start/kubernetes.md` verbatim.

use std::time::Instant;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, log_line};

use crate::scenarios::replicas::ReplicatedWriter;
use crate::scenarios::shop::Shop;

const QUICKSTART_DOC: &str = include_str!("../../../docs/start/kubernetes.md");

/// The number of orders that the Job appends.
const JOB_ORDERS: u64 = 2;
/// The minimum number of orders: those of the Job and some from the producer.
const ORDERS_MIN: u64 = 50;

/// Deletes the Writer, its claims, its key and the CA, which the quickstart retains. The CRDs stay,
/// and the next release adopts them. The objects in the bucket stay too, under the old cluster id.
///
/// The Pods go first, because a namespace that still has Pods is checked again only after half of
/// their grace period.
const CLEANUP_SCRIPT: &str = "
kubectl delete --namespace pyramid-system statefulsets,pods --all --grace-period=1 --timeout=600s
kubectl delete namespace pyramid-system --timeout=600s
";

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
    let step = |heading, lines: &str| ShellBlock { heading, lines: lines.to_owned() };
    assert_eq!(shell_blocks(page), [step("A", "one\ntwo\n"), step("B", "three\n")]);
}

pub(crate) async fn commands_work_as_documented(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop { cluster, namespace: "shop" };
    let mut installed = None;
    let mut complete = None;
    for ShellBlock { heading, lines } in shell_blocks(QUICKSTART_DOC) {
        if heading == "Install" {
            installed = Some(Instant::now());
        }
        if heading == "Check the result" {
            let start = installed.context("the page has no Install section before the check")?;
            wait_for_orders(&shop, start).await?;
            shop.wait_producer().await?;
        }
        if heading == "Remove" {
            let counts = "jsonpath={.items[*].status.containerStatuses[*].restartCount}";
            let pods = ["get", "pods", "--namespace", "pyramid-system", "--output", counts];
            let restarts = cluster.kubectl(&pods).await?;
            ensure!(restarts.split(' ').all(|count| count == "0"), "Pods restarted: {restarts}");
            // Every acknowledged order must be stored once and in sequence.
            complete = Some(ReplicatedWriter::default_in(cluster).finish(&shop, JOB_ORDERS).await?);
        }
        let output = cluster.shell(&lines).await.with_context(|| format!("section {heading:?}"))?;
        if heading == "Install" {
            cluster
                .kubectl(&["get", "--namespace=pyramid-system", "secret/default-writer-kek"])
                .await?;
        }
        log_line(&format!("## {heading}\n{output}"));
    }
    let orders = complete.context("the page has no Remove section")?;
    ensure!(orders >= ORDERS_MIN, "only {orders} orders were delivered");
    cluster.shell(CLEANUP_SCRIPT).await?;
    // The next installation would refuse to found its Writer beside these objects.
    let store = cluster.s3().open().await?;
    for key in cluster.s3().list("").await? {
        store.delete(&key).await?;
    }
    Ok(())
}

/// Waits until orders from the Job and the producer have been delivered.
async fn wait_for_orders(shop: &Shop<'_>, start: Instant) -> anyhow::Result<()> {
    let has_arrived = async |count| Ok(shop.orders().await? >= count);
    let cluster = shop.cluster;
    cluster.wait_for("the first order", DEADLINE, async || has_arrived(1).await).await?;
    log_line(&format!("first push {:.1?} after helm install", start.elapsed()));
    let more = "orders of Job and producer";
    cluster.wait_for(more, DEADLINE, async || has_arrived(ORDERS_MIN).await).await
}
