//! Tests the commands of `docs/guides/erase-records.md`.

use anyhow::ensure;
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::Value;

use super::cli::CliUser;
use super::shop::Shop;

const GUIDE: &str = include_str!("../../../../docs/guides/erase-records.md");
const NAMESPACE: &str = "erasure";

/// A developer appoints an eraser, erases one customer, and waits for the receipt.
pub(crate) async fn only_an_eraser_erases_a_customer(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, NAMESPACE).await?;
    let alice = CliUser::new(cluster, NAMESPACE).await?;
    let system = Shop::system(cluster);
    let role = "--clusterrole=pyramid-connect";
    let account = format!("--serviceaccount={NAMESPACE}:alice");
    system
        .kubectl(&["create", "rolebinding", NAMESPACE, role, &account])
        .await?;
    let fill = "pyramid stream create orders mailer-parked large-orders
                pyramid stream append large-orders milk --key customer-4711
                pyramid stream append orders secret --header customer=4711
                pyramid stream append orders tea milk --key customer-4711
                pyramid stream append orders rice --key customer-17";
    alice.shell(cluster, fill).await?;

    for block in GUIDE.split("```sh\n").skip(1) {
        let script = block.split("```").next().unwrap_or_default();
        let script = script.replace(" --reason ", " --yes --reason ");
        alice.shell(cluster, &format!("set -e\n{script}")).await?;
    }
    let erase = [
        "stream",
        "erase",
        "orders",
        "--offset=3",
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
        let listed = alice.shell(cluster, list).await?;
        let mut counts = Vec::new();
        for line in listed.lines() {
            counts.push(serde_json::from_str::<Value>(line)?["erased_records"].as_u64());
        }
        let status = shop.get(&["pstr/orders"], "{.status.erasure}").await?;
        ensure!(status.is_empty(), "{status}");
        Ok(counts == [Some(2), Some(1), Some(0)])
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
