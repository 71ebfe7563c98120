//! Delivers to a plain HTTP endpoint, whose position is in the Writer.

use anyhow::ensure;
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::{Value, json};

use super::cli::CliUser;
use super::host_programs::{Database, HostPrograms};
use super::shop::{Shop, TIMEOUT_FLAG, example};

pub(super) const SCRIPT: &str = include_str!("at_least_once.py");
/// The number of keys in the script. Record `n` has the key `customer-{n % KEYS}`.
const KEYS: u64 = 64;

const NAMESPACE: &str = "at-least-once";
const SUBSCRIPTION: &str = "subscriptions.pyramid.dev/orders-projector";
const ENDPOINT: &str = "deployment/endpoint";
const TOKEN: &str = "Bearer example";

const STREAM_SPEC: &str = "spec:
  appenders: [{serviceAccount: producer}]
  readers: [{serviceAccount: endpoint}]
";
const SUBSCRIPTION_SPEC: &str = "  serviceAccounts: [endpoint]
  delivery: {mode: Exclusive, guarantee: AtLeastOnce, shards: 8, maxConcurrency: 4}
  target: {protocol: HTTP, port: 8081}
";

/// The table has no unique key, so that a repeated request is stored and found.
pub(super) const SCHEMA: &str =
    "CREATE TABLE requests (id bigserial, event text, key text, number bigint)";

/// An endpoint that may only read, and that checks a token, gets each record once and in order per
/// key, through a rolling deploy and a recreation of its Subscription under load. A replay repeats
/// them with the same ids.
pub(crate) async fn only_a_replay_repeats_records(cluster: &Cluster) -> anyhow::Result<()> {
    let programs = HostPrograms::find(cluster).await?;
    let shop = Shop::new(cluster, NAMESPACE).await?;
    for account in ["producer", "endpoint"] {
        shop.kubectl(&["create", "serviceaccount", account]).await?;
    }
    let subscription = example("subscription")? + SUBSCRIPTION_SPEC;
    shop.apply(&(example("stream")? + STREAM_SPEC)).await?;
    shop.apply(&subscription).await?;
    shop.wait_subscribed().await?;
    let database = Database::start(&shop, &programs, SCHEMA).await?;
    let appends = json!({"pyramid.dev/append": "orders"});
    let token = format!("--from-literal=Authorization={TOKEN}");
    let host = "--from-literal=Host=mailer.example";
    shop.kubectl(&["create", "secret", "generic", "headers", &token, host])
        .await?;
    let consumes = json!({
        "pyramid.dev/subscriptions": "orders-projector",
        "pyramid.dev/headers-secret": "headers",
    });
    let endpoint = deployment(&programs, "endpoint", TOKEN, &consumes, 2)?;
    shop.apply(&endpoint).await?;
    shop.apply(&deployment(
        &programs,
        "producer",
        &KEYS.to_string(),
        &appends,
        1,
    )?)
    .await?;
    wait_for_delivery(&shop, &database).await?;

    shop.kubectl(&["rollout", "restart", ENDPOINT]).await?;
    wait_for_delivery(&shop, &database).await?;

    // The Pods stop first, because they cannot store positions without their Subscription.
    stop(&shop, ENDPOINT).await?;
    shop.kubectl(&["delete", SUBSCRIPTION]).await?;
    shop.apply(&subscription).await?;
    shop.wait_subscribed().await?;
    shop.apply(&endpoint).await?;
    wait_for_delivery(&shop, &database).await?;

    stop(&shop, "deployment/producer").await?;
    let count = shop.next_offset().await?;
    let ids = check_requests(cluster, &database, count).await?;

    database.query("TRUNCATE requests").await?;
    replay(cluster).await?;
    let replayed_ids = check_requests(cluster, &database, count).await?;
    ensure!(replayed_ids == ids, "the replay has changed event ids");
    shop.delete().await
}

/// Returns a Deployment that runs a command of the script, as the service account of that name.
fn deployment(
    programs: &HostPrograms,
    name: &str,
    argument: &str,
    annotations: &Value,
    replicas: u32,
) -> anyhow::Result<String> {
    let container = json!({
        "command": [programs.python, "-c", SCRIPT, name, argument],
        "securityContext": {"runAsUser": 0},
    });
    let mut object: Value = programs.deployment(name, annotations, container).parse()?;
    object["spec"]["replicas"] = json!(replicas);
    object["spec"]["template"]["spec"]["serviceAccountName"] = json!(name);
    Ok(object.to_string())
}

/// Deletes a Deployment, and waits until its Pods are gone.
pub(super) async fn stop(shop: &Shop<'_>, deployment: &str) -> anyhow::Result<()> {
    let delete = ["delete", deployment, "--cascade=foreground", TIMEOUT_FLAG];
    shop.kubectl(&delete).await.map(drop)
}

/// Waits until the endpoint is rolled out, and then receives another record of every key.
async fn wait_for_delivery(shop: &Shop<'_>, database: &Database<'_>) -> anyhow::Result<()> {
    shop.kubectl(&["rollout", "status", ENDPOINT, TIMEOUT_FLAG])
        .await?;
    let last = database
        .query("SELECT coalesce(max(id), 0) FROM requests")
        .await?;
    let sql = format!("SELECT count(DISTINCT key) = {KEYS} FROM requests WHERE id > {last}");
    let has_all = async || Ok(database.query(&sql).await? == "t");
    shop.cluster
        .wait_for("every key is delivered", DEADLINE, has_all)
        .await
}

/// Waits for `count` records, and checks that each arrived once, in order per key and with its own
/// id. Returns a hash of the ids.
async fn check_requests(
    cluster: &Cluster,
    database: &Database<'_>,
    count: u64,
) -> anyhow::Result<String> {
    let sql = format!("SELECT count(DISTINCT number) >= {count} FROM requests");
    let has_all = async || Ok(database.query(&sql).await? == "t");
    cluster
        .wait_for("all records arrive", DEADLINE, has_all)
        .await?;
    let check = format!(
        "SELECT count(*), count(DISTINCT event),
             count(*) FILTER (WHERE number <> number % {KEYS} + {KEYS} * earlier)
         FROM (SELECT event, number, row_number() OVER (PARTITION BY key ORDER BY id) - 1
             AS earlier FROM requests) AS numbered"
    );
    let found = database.query(&check).await?;
    ensure!(
        found == format!("{count}|{count}|0"),
        "requests, ids and misplaced requests are {found} for {count} records"
    );
    database
        .query("SELECT md5(string_agg(event, ' ' ORDER BY number)) FROM requests")
        .await
}

/// Replays the whole stream as a developer, who leaves the choice of the account to the CLI.
async fn replay(cluster: &Cluster) -> anyhow::Result<()> {
    let alice = CliUser::new(cluster, NAMESPACE).await?;
    let system = Shop::system(cluster);
    let role = "--clusterrole=pyramid-connect";
    let account = format!("--serviceaccount={NAMESPACE}:alice");
    system
        .kubectl(&["create", "rolebinding", NAMESPACE, role, &account])
        .await?;
    let command = "pyramid sub replay orders-projector --since 1d --yes";
    let printed = alice.shell(cluster, command).await?;
    ensure!(printed.contains("moved 8 shards"), "{printed}");
    system
        .kubectl(&["delete", "rolebinding", NAMESPACE])
        .await?;
    Ok(())
}
