//! Tests the commands of `docs/guides/erase-records.md`.

use anyhow::ensure;
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::Value;

use super::cli::CliUser;
use super::shop::Shop;

const GUIDE: &str = include_str!("../../../../docs/guides/erase-records.md");
const NAMESPACE: &str = "erasure";

/// A developer appoints a manager, erases one customer, and waits for the receipt.
pub(crate) async fn only_a_manager_erases_a_customer(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, NAMESPACE).await?;
    let alice = CliUser::new(cluster, NAMESPACE).await?;
    let system = Shop::system(cluster);
    let role = "--clusterrole=pyramid-connect";
    let account = format!("--serviceaccount={NAMESPACE}:alice");
    system
        .kubectl(&["create", "rolebinding", NAMESPACE, role, &account])
        .await?;
    let fill = "pyramid stream create orders
                pyramid stream append orders tea milk --key customer-4711
                pyramid stream append orders rice --key customer-17";
    alice.shell(cluster, fill).await?;

    for command in GUIDE.lines().filter_map(|line| line.strip_prefix("$ ")) {
        let asks = command.starts_with("pyramid stream erase ");
        let answer = if asks { " --yes" } else { "" };
        alice.shell(cluster, &format!("{command}{answer}")).await?;
    }
    let erase = [
        "stream",
        "erase",
        "orders",
        "--offset=2",
        "--reason=test",
        "--yes",
    ];
    let denied = alice.try_pyramid(&erase).await?;
    ensure!(
        !denied.success && denied.stderr.contains("--service-account"),
        "{denied:?}"
    );
    ensure_only_rice(&alice).await?;

    let is_complete = async || {
        let list = "pyramid stream erasures orders --service-account privacy --output json";
        let receipt: Value = serde_json::from_str(&alice.shell(cluster, list).await?)?;
        let status = shop.get(&["pstr/orders"], "{.status.erasure}").await?;
        ensure!(status.is_empty(), "{status}");
        Ok(receipt["completed_time_ms"].is_u64())
    };
    cluster
        .wait_for("the erasure is complete", DEADLINE, is_complete)
        .await?;
    ensure_only_rice(&alice).await?;
    system
        .kubectl(&["delete", "rolebinding", NAMESPACE])
        .await?;
    shop.delete().await
}

async fn ensure_only_rice(alice: &CliUser) -> anyhow::Result<()> {
    let read = alice.pyramid(&["stream", "read", "orders"]).await?;
    ensure!(read == "rice\n", "{read}");
    Ok(())
}
