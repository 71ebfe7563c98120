//! Tests the commands of `docs/guides/fix-a-halted-subscription.md` and the runbooks, and the lag
//! without consumers.

use std::collections::BTreeSet;

use anyhow::ensure;
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, program};
use serde_json::{Value, json};

use super::SYSTEM_NAMESPACE;
use super::cli::CliUser;
use super::faults::kill_writer;
use super::metrics::PodMetrics;
use super::shop::{CONSUMER_DEPLOYMENT, Shop, example};

const RUNBOOKS: &str = include_str!("../../../../docs/reference/alerts.md");
const NAMESPACE: &str = "on-call";
const NAME: &str = "orders-projector";
const SUBSCRIPTION: &str = "subscriptions.pyramid.dev/orders-projector";
/// The body that the consumer rejects.
const POISON: &str = "poison";

/// A developer gets past three poison records while the pusher and the Writer are killed. The lag
/// is then known without a consumer, and a replay leaves out the same records.
pub(crate) async fn poison_is_retried_skipped_and_parked(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, NAMESPACE).await?;
    let alice = CliUser::new(cluster, NAMESPACE).await?;
    let system = Shop::system(cluster);
    let account = format!("--serviceaccount={NAMESPACE}:alice");
    let bind = [
        "create",
        "rolebinding",
        NAMESPACE,
        "--clusterrole=pyramid-connect",
        &account,
    ];
    system.kubectl(&bind).await?;
    shop.apply_examples(&["stream", "subscription"]).await?;
    alice.pyramid(&["stream", "create", "parked"]).await?;
    shop.wait_subscribed().await?;
    let consumer = example("consumer")?;
    ensure!(
        consumer.contains("args: ["),
        "the example has changed: {consumer}"
    );
    shop.apply(&consumer.replace("args: [", &format!("args: [--reject, {POISON}, ")))
        .await?;
    alice
        .pyramid(&[
            "stream", "append", "orders", "tea", POISON, POISON, "milk", POISON, "sugar",
        ])
        .await?;

    retry(&shop, &alice).await?;
    diagnose(&shop).await?;
    let skip = [
        "sub",
        "skip",
        NAME,
        "--stream=orders",
        "--offset=1",
        "--to=3",
    ];
    alice
        .pyramid(&[&skip[..], &["--reason=test", "--yes"]].concat())
        .await?;
    let end = shop
        .get(&[SUBSCRIPTION], "{.spec.skips[*].toOffset}")
        .await?;
    ensure!(end == "3", "the skip ends at {end:?}");
    kill_pusher(&shop).await?;
    let is_at_last_poison = async || {
        let status = alice
            .pyramid(&["sub", "status", NAME, "--output", "json"])
            .await?;
        let status: Value = serde_json::from_str(&status)?;
        let stream = &status["streams"][0];
        Ok(stream["accepted_offset"] == 4 && stream["state"] == "HALTED_REJECTED")
    };
    cluster
        .wait_for("the last poison record halts", DEADLINE, is_at_last_poison)
        .await?;

    shop.patch_spec(
        SUBSCRIPTION,
        json!({"onReject": {"parkTo": {"name": "parked"}}}),
    )
    .await?;
    tokio::try_join!(kill_writer(cluster), kill_pusher(&shop))?;
    wait_caught_up(&shop, &alice).await?;
    lag_without_consumers(&shop, &alice).await?;

    // The new Pod has an empty database.
    shop.kubectl(&["scale", CONSUMER_DEPLOYMENT, "--replicas=1"])
        .await?;
    wait_caught_up(&shop, &alice).await?;
    let is_counted = async || {
        Ok(shop
            .get(&[SUBSCRIPTION], "{.status.parkedRecords}")
            .await?
            .parse::<u64>()?
            > 0)
    };
    cluster
        .wait_for("the status counts the parked record", DEADLINE, is_counted)
        .await?;
    // A record can be parked more than once, but the skipped ones are never parked.
    let parked = alice.pyramid(&["stream", "read", "parked"]).await?;
    ensure!(
        parked.lines().collect::<BTreeSet<_>>() == [POISON].into(),
        "{parked}"
    );
    let header = format!("parked-position={}:0:4", shop.stream_id().await?);
    let second = alice
        .pyramid(&["stream", "read", "parked", "--header", &header])
        .await?;
    ensure!(second == parked, "{second:?} instead of {parked:?}");
    let label = format!("{NAMESPACE}/{NAME}");
    alice.pyramid(&["sub", "pause", &label]).await?;
    alice.pyramid(&["sub", "rm", &label, "--yes"]).await?;
    cluster
        .kubectl(&[
            "delete",
            "rolebinding",
            NAMESPACE,
            "--namespace",
            SYSTEM_NAMESPACE,
        ])
        .await?;
    shop.delete().await
}

/// The application numbers its rejections, so a retry changes the message of the halt.
async fn retry(shop: &Shop<'_>, alice: &CliUser) -> anyhow::Result<()> {
    shop.wait_condition(
        SUBSCRIPTION,
        "Delivering",
        "False/Halted",
        "pyramid sub skip",
    )
    .await?;
    let message = "{.status.conditions[?(@.type=='Delivering')].message}";
    let before = shop.get(&[SUBSCRIPTION], message).await?;
    ensure!(before.contains("HALTED_REJECTED"), "{before}");
    alice.pyramid(&["sub", "retry", NAME]).await?;
    let is_rejected_again = async || {
        let now = shop.get(&[SUBSCRIPTION], message).await?;
        Ok(now.contains("(rejection ") && now != before)
    };
    shop.cluster
        .wait_for("the record is rejected again", DEADLINE, is_rejected_again)
        .await
}

/// Runs the commands of the runbooks that change nothing, up to their filters. Those of `pyramid
/// sub` must show the halt.
async fn diagnose(shop: &Shop<'_>) -> anyhow::Result<()> {
    let programs = program("pyramid")?.with_file_name("");
    let pod = shop.pod_name(NAME).await?;
    let of_pusher = format!("namespace={NAMESPACE} pod={pod} subscription={NAMESPACE}/{NAME}");
    let of_writer = format!("namespace={SYSTEM_NAMESPACE} pod=default-writer-0 writer=default");
    let readers = [
        "kubectl get",
        "kubectl describe",
        "kubectl logs",
        "pyramid sub",
        "pyramid rep",
    ];
    let commands = RUNBOOKS
        .lines()
        .filter_map(|line| line.strip_prefix("$ ")?.split('|').next());
    let commands = commands.filter(|it| readers.iter().any(|reader| it.starts_with(reader)));
    for command in commands.collect::<BTreeSet<_>>() {
        let is_sub = command.starts_with("pyramid sub");
        let labels = if is_sub || command.contains("pusher") {
            &of_pusher
        } else {
            &of_writer
        };
        let script = format!("{labels} PATH={}:$PATH\n{command}", programs.display());
        let shown = shop.cluster.shell(&script).await?;
        ensure!(
            !is_sub || (shown.contains(NAME) && shown.contains("HALTED")),
            "{command}: {shown}"
        );
    }
    Ok(())
}

/// Kills the pusher together with the application, whose database survives.
async fn kill_pusher(shop: &Shop<'_>) -> anyhow::Result<()> {
    let pod = shop.pod_name(NAME).await?;
    let kill = async || shop.cluster.kill_pod(NAMESPACE, &pod).await.map(|()| true);
    shop.cluster
        .wait_for("the pusher is killed", DEADLINE, kill)
        .await
}

/// Waits for `CaughtUp`, and until the table equals the stream without its poison records.
async fn wait_caught_up(shop: &Shop<'_>, alice: &CliUser) -> anyhow::Result<()> {
    shop.wait(&["--for=condition=CaughtUp", SUBSCRIPTION])
        .await?;
    let exec = ["exec", CONSUMER_DEPLOYMENT, "--container=orders", "--"];
    let print = [
        &exec[..],
        &["/orders", "--database", "/data/orders.db", "--print"],
    ]
    .concat();
    let is_equal = async || {
        let stream = alice.pyramid(&["stream", "read", "orders"]).await?;
        let table = shop.kubectl(&print).await?;
        let expected = stream.lines().filter(|line| *line != POISON);
        ensure!(
            table.lines().eq(expected),
            "the table has {table:?}, and the stream {stream:?}"
        );
        Ok(true)
    };
    shop.cluster
        .wait_for("the table equals the stream", DEADLINE, is_equal)
        .await
}

/// Scales the consumer to zero, and checks that each append increases the lag.
async fn lag_without_consumers(shop: &Shop<'_>, alice: &CliUser) -> anyhow::Result<()> {
    shop.wait(&["--for=jsonpath={.status.lagRecords}=0", SUBSCRIPTION])
        .await?;
    shop.kubectl(&["scale", CONSUMER_DEPLOYMENT, "--replicas=0"])
        .await?;
    shop.wait_condition(SUBSCRIPTION, "CaughtUp", "Unknown/NoPushers", "")
        .await?;
    let writer = PodMetrics::for_default_writer(shop.cluster);
    let label = format!("subscription=\"{NAMESPACE}/{NAME}\"");
    for (lag, order) in [(1, "bread"), (2, "jam")] {
        alice
            .pyramid(&["stream", "append", "orders", order])
            .await?;
        shop.wait(&[
            &format!("--for=jsonpath={{.status.lagRecords}}={lag}"),
            SUBSCRIPTION,
        ])
        .await?;
        let is_exported = async || {
            Ok(writer
                .sum("pyramid_writer_subscription_lag_records", &[&label])
                .await?
                == lag)
        };
        shop.cluster
            .wait_for("the metric shows the lag", DEADLINE, is_exported)
            .await?;
    }
    let has_aged = async || {
        Ok(shop
            .get(&[SUBSCRIPTION], "{.status.lagSeconds}")
            .await?
            .parse::<u64>()?
            > 0)
    };
    shop.cluster
        .wait_for("the status shows the age of the lag", DEADLINE, has_aged)
        .await?;
    shop.wait_condition(SUBSCRIPTION, "CaughtUp", "Unknown/NoPushers", "")
        .await
}
