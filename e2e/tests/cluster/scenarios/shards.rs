//! Scales a slow consumer with PostgreSQL over shards and Pods.

use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, log_line};
use serde_json::json;
use tokio::time::sleep;

use super::host_programs::{Database, HostPrograms};
use super::replicas::ReplicatedWriter;
use super::shop::{Shop, TIMEOUT_FLAG, example};

/// The handler, which takes 20 ms per record, and the clients of its pusher.
const SCRIPT: &str = include_str!("shards.py");
/// The records per second of one shard, at most.
const SHARD_RATE: u64 = 50;
/// The number of keys in the script. Record `n` has the key `customer-{n % KEYS}`.
pub(super) const KEYS: u64 = 4096;

/// The time over which a rate is measured, and the time that a new backlog lasts at least.
const MEASURE_TIME: Duration = Duration::from_secs(15);
const BACKLOG_SECONDS: u64 = 30;

pub(super) const SUBSCRIPTION: &str = "subscriptions.pyramid.dev/orders-projector";
pub(super) const CONSUMER: &str = "deployment/consumer";

/// The table of orders has no unique key, so that a duplicate is stored and found.
const SCHEMA: &str =
    "CREATE TABLE orders (id bigserial, key text NOT NULL, number bigint NOT NULL)";

/// The consumer, its database and its stream.
pub(super) struct ShardedShop<'a> {
    pub(super) shop: Shop<'a>,
    pub(super) database: Database<'a>,
    /// The path of Python with psycopg, both here and in the Pods.
    python: String,
    /// The number of records in the stream.
    appended: u64,
}

/// An Exclusive Subscription goes from 1 to 4 to 32 shards and from 1 to 3 Pods under a backlog,
/// while Pods, pushers and the leader are killed. The table has every record once, in order per key.
pub(crate) async fn slow_consumer_scales_under_a_backlog(cluster: &Cluster) -> anyhow::Result<()> {
    let mut run = ShardedShop::open(cluster).await?;
    let writer = ReplicatedWriter::default_in(cluster);
    let one = run.measure_rate(1).await?;
    run.shop
        .wait(&["--for=condition=CaughtUp=False", SUBSCRIPTION])
        .await?;

    run.raise(4).await?;
    run.kill_pusher().await?;
    let four = run.measure_rate(4).await?;
    run.ensure_backlog(4).await?;
    run.shop
        .kubectl(&["scale", CONSUMER, "--replicas=3"])
        .await?;
    run.wait_for_pods().await?;
    run.kill_pod().await?;

    run.raise(32).await?;
    tokio::try_join!(writer.kill_leader(), run.kill_pusher())?;
    writer.wait_healthy(3).await?;
    let many = run.measure_rate(32).await?;
    log_line(&format!(
        "records per second: {one:.0} with 1 shard, {four:.0} with 4, {many:.0} with 32, which is \
         {:.1} times the first (goal: 25)",
        many / one
    ));
    run.ensure_backlog(32).await?;
    run.kill_pod().await?;

    // No Pod holds all shards, and the first response must not come before the last record.
    for pod in run.wait_for_pods().await? {
        run.script_until_success(&pod, &["applied"]).await?;
        run.check_table(run.appended).await?;
        run.script_until_success(&pod, &["applied", "customer-17"])
            .await?;
    }
    run.shop
        .wait(&["--for=condition=CaughtUp", SUBSCRIPTION])
        .await?;
    let lowered = run
        .shop
        .patch_spec(SUBSCRIPTION, json!({"delivery": {"shards": 16}}))
        .await;
    let refusal = format!(
        "{:#}",
        lowered.err().context("the number of shards was lowered")?
    );
    ensure!(refusal.contains("cannot be lowered"), "{refusal}");
    run.shop.delete().await
}

impl<'a> ShardedShop<'a> {
    /// Starts the database and one Pod of the consumer, without shards.
    pub(super) async fn open(cluster: &'a Cluster) -> anyhow::Result<Self> {
        let programs = HostPrograms::find(cluster).await?;
        let shop = Shop::new(cluster, "shards").await?;
        shop.apply_examples(&["stream"]).await?;
        let spec = "  target: {protocol: HTTP, port: 8081}\n  \
                    delivery: {mode: Exclusive, maxPushRecords: 20}\n";
        shop.apply(&(example("subscription")? + spec)).await?;
        shop.wait_subscribed().await?;
        let database = Database::start(&shop, &programs, SCHEMA).await?;
        let consumer = json!({
            "command": [programs.python, "-c", SCRIPT, "serve"],
            "securityContext": {"runAsUser": 0},
            "env": [{"name": "DATABASE_URL", "value": "postgresql://orders@postgresql/postgres"}],
        });
        let annotations = json!({"pyramid.dev/subscriptions": "orders-projector"});
        shop.apply(&programs.deployment("consumer", &annotations, consumer))
            .await?;
        Ok(Self {
            shop,
            database,
            python: programs.python,
            appended: 0,
        })
    }

    /// Waits until all Pods of the consumer are ready, and returns their names.
    pub(super) async fn wait_for_pods(&self) -> anyhow::Result<Vec<String>> {
        self.shop
            .kubectl(&["rollout", "status", CONSUMER, TIMEOUT_FLAG])
            .await?;
        let selector = ["pods", "--selector=app=consumer"];
        self.shop.wait_ready(&selector).await?;
        let names = self
            .shop
            .get(&selector, "{.items[*].metadata.name}")
            .await?;
        Ok(names.split_whitespace().map(str::to_owned).collect())
    }

    /// Runs the script in a Pod of the consumer, and returns its output.
    pub(super) async fn script(&self, pod: &str, arguments: &[&str]) -> anyhow::Result<String> {
        let exec = [
            "exec",
            pod,
            "--container=consumer",
            "--",
            self.python.as_str(),
            "-c",
            SCRIPT,
        ];
        self.shop.kubectl(&[&exec[..], arguments].concat()).await
    }

    /// Runs the script again and again if it fails.
    pub(super) async fn script_until_success(
        &self,
        pod: &str,
        arguments: &[&str],
    ) -> anyhow::Result<()> {
        let has_succeeded = async || self.script(pod, arguments).await.map(|_| true);
        let what = format!("{arguments:?} succeeds in {pod}");
        self.shop
            .cluster
            .wait_for(&what, DEADLINE, has_succeeded)
            .await
    }

    /// Returns the number of applied records and the time in seconds.
    async fn progress(&self) -> anyhow::Result<(u32, f64)> {
        let row = self
            .database
            .query("SELECT count(*), extract(epoch FROM now()) FROM orders")
            .await?;
        let (count, time) = row
            .split_once('|')
            .with_context(|| format!("psql printed {row:?}"))?;
        Ok((count.parse()?, time.parse()?))
    }

    /// Appends until this many shards have work for [`BACKLOG_SECONDS`].
    async fn ensure_backlog(&mut self, shards: u64) -> anyhow::Result<()> {
        let (applied, _) = self.progress().await?;
        let wanted = u64::from(applied) + shards * SHARD_RATE * BACKLOG_SECONDS;
        self.appended = self.appended.max(wanted);
        self.script_until_success(CONSUMER, &["append", &self.appended.to_string()])
            .await
    }

    /// Raises the number of shards under a backlog.
    async fn raise(&mut self, shards: u64) -> anyhow::Result<()> {
        self.ensure_backlog(shards).await?;
        self.shop
            .patch_spec(SUBSCRIPTION, json!({"delivery": {"shards": shards}}))
            .await
    }

    /// Waits until each of this many shards is applying records, and returns the records per second.
    async fn measure_rate(&mut self, shards: u64) -> anyhow::Result<f64> {
        self.wait_for_pods().await?;
        let suffix = if shards == 1 {
            "/orders".to_owned()
        } else {
            format!("/{shards}")
        };
        let sql =
            format!("SELECT name, position FROM pyramid_positions WHERE name LIKE '%{suffix}'");
        let before = self.database.query(&sql).await?;
        // More records also move a shard that has caught up.
        self.appended += shards * SHARD_RATE;
        self.ensure_backlog(shards).await?;
        let have_moved = async || {
            let now = self.database.query(&sql).await?;
            let moved = now
                .lines()
                .filter(|row| before.lines().all(|old| old != *row));
            Ok(moved.count() as u64 == shards)
        };
        self.shop
            .cluster
            .wait_for("every shard advances", DEADLINE, have_moved)
            .await?;
        self.ensure_backlog(shards).await?;
        let (first, start) = self.progress().await?;
        sleep(MEASURE_TIME).await;
        let (last, end) = self.progress().await?;
        Ok(f64::from(last - first) / (end - start))
    }

    /// Kills the pusher of one Pod, whose handler finishes its transactions, and waits for its restart.
    async fn kill_pusher(&self) -> anyhow::Result<()> {
        let pod = self.shop.pod_name("consumer").await?;
        let _crashes = self.shop.cluster.expect_crashes(self.shop.namespace, &pod);
        let kill = self.script_until_success(&pod, &["kill-pusher"]);
        self.wait_for_restart(&pod, kill).await
    }

    /// Kills the pusher and the handler of one Pod, and waits for their restart.
    async fn kill_pod(&self) -> anyhow::Result<()> {
        let pod = self
            .wait_for_pods()
            .await?
            .pop()
            .context("the consumer has no Pod")?;
        self.wait_for_restart(&pod, self.shop.cluster.kill_pod(self.shop.namespace, &pod))
            .await
    }

    async fn wait_for_restart(
        &self,
        pod: &str,
        kill: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        // The kubelet can reset the restart count of a sidecar when it replaces the sandbox.
        let container = async || {
            self.shop
                .get(
                    &["pod", pod],
                    "{.status.initContainerStatuses[0].containerID}",
                )
                .await
        };
        let before = container().await?;
        kill.await?;
        let has_restarted = async || Ok(container().await? != before);
        self.shop
            .cluster
            .wait_for("the killed pusher restarts", DEADLINE, has_restarted)
            .await
    }

    /// Checks that the table has the first `count` records, once and in order per key.
    pub(super) async fn check_table(&self, count: u64) -> anyhow::Result<()> {
        let found = self
            .database
            .query(&format!(
                "SELECT count(*), max(number) + 1, count(*) FILTER (
                     WHERE key <> 'customer-' || number % {KEYS}
                         OR number <> number % {KEYS} + {KEYS} * earlier)
                 FROM (SELECT key, number, row_number() OVER (PARTITION BY key ORDER BY id) - 1
                     AS earlier FROM orders) AS numbered"
            ))
            .await?;
        let expected = format!("{count}|{count}|0");
        ensure!(
            found == expected,
            "rows, end and wrong rows are {found} instead of {expected}"
        );
        Ok(())
    }
}
