//! Tests HTTP in both directions.

use anyhow::ensure;
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, free_port};

use super::shop::{CONSUMER_DEPLOYMENT, Shop, example};

const NAMESPACE: &str = "http";
/// The Stream and the Subscription that the README shows.
const MANIFESTS: &str = include_str!("../../../../docs/examples/recipes/projection.yaml");

/// `curl` appends through a Pod's pusher, which pushes the records to the Pod's HTTP handler.
pub(crate) async fn curl_appends_and_a_handler_receives(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, NAMESPACE).await?;
    shop.apply(MANIFESTS).await?;
    shop.wait_subscribed().await?;
    let flags = "args: [--http, \"--listen=127.0.0.1:8081\", ";
    shop.apply(&example("consumer")?.replace("args: [", flags))
        .await?;
    shop.wait(&["--for=condition=Available", CONSUMER_DEPLOYMENT])
        .await?;

    // A forwarded port reaches the Pod's loopback address.
    let port = free_port()?;
    let script = format!(
        r#"kubectl port-forward --namespace {NAMESPACE} {CONSUMER_DEPLOYMENT} {port}:7410 >/dev/null 2>&1 &
        trap "kill $!" EXIT
        api() {{ curl -sS --fail-with-body -H 'Pyramid-Version: 1' "127.0.0.1:{port}/v1/streams/$@"; }}
        for _ in $(seq 600); do api orders >/dev/null 2>&1 && break; sleep 0.1; done
        next=$(api orders/records -H 'Content-Type: application/jsonl' -d $'"tea"\n"milk"' |
            sed 's/.*"next":"\([^"]*\)".*/\1/')
        api "orders/applied?position=$next&timeout_ms=60000"
        api {NAMESPACE}%2Forders/records"#
    );
    let read = cluster.shell(&script).await?;
    ensure!(
        read.matches("\"offset\":").count() == 2 && read.contains("milk"),
        "{read}"
    );
    let exec = ["exec", CONSUMER_DEPLOYMENT, "--container=orders", "--"];
    let print = [
        &exec[..],
        &["/orders", "--database", "/data/orders.db", "--print"],
    ]
    .concat();
    let has_both = async || Ok(shop.kubectl(&print).await? == "\"tea\"\n\"milk\"\n");
    cluster
        .wait_for("the table has both records", DEADLINE, has_both)
        .await?;
    shop.delete().await
}
