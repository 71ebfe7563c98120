//! [`Mailer`] is the application of the upgrade test that uses the outbox, a webhook and parking.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use pyramid_e2e::process::{DEADLINE, program};
use serde_json::json;

use super::host_programs::{Database, HostPrograms};
use super::recovery::ShellUser;
use super::shop::{Shop, TIMEOUT_FLAG, example};
use super::{at_least_once, regions};

const NAMESPACE: &str = "mailer";
const DATABASE_URL: &str = "postgresql://orders@postgresql/postgres?sslmode=disable";
const DEPLOYMENTS: [&str; 2] = ["deployment/checkout", "deployment/endpoint"];

const PARKING_STREAM: &str =
    "apiVersion: pyramid.dev/v1\nkind: Stream\nmetadata: {name: orders-parked}\n";
const SUBSCRIPTION_SPEC: &str = "  delivery: {mode: Exclusive, guarantee: AtLeastOnce, shards: 2}
  target: {protocol: HTTP, port: 8081}
  onReject: {parkTo: {name: orders-parked}, afterSeconds: 1}
";

/// The checkout then publishes in every phase of the test.
const START_SELLING: &str = "UPDATE shop SET orders_per_sale = 4, pause = '2 s'";

/// Counts the orders that were appended twice, or whose first delivery was out of order.
const COUNT_WRONG_ORDERS: &str = "
SELECT count(*) FROM (
    SELECT number, count(DISTINCT event) AS events,
        lag(number) OVER (PARTITION BY key ORDER BY min(id)) AS previous
    FROM requests GROUP BY key, number
) AS orders WHERE events > 1 OR number < previous";

pub(super) struct Mailer<'a> {
    shop: Shop<'a>,
    database: Database<'a>,
    user: &'a ShellUser<'a>,
    rounds: Cell<u64>,
}

impl<'a> Mailer<'a> {
    /// Starts the application with the SQL of `cli`, and the pushers of the build that is installed now.
    pub(super) async fn open(user: &'a ShellUser<'a>, cli: &Path) -> anyhow::Result<Self> {
        let cluster = user.cluster;
        let programs = HostPrograms::find(cluster).await?;
        let shop = Shop::new(cluster, NAMESPACE).await?;
        shop.apply_examples(&["stream"]).await?;
        shop.apply(PARKING_STREAM).await?;
        shop.apply(&(example("subscription")? + SUBSCRIPTION_SPEC))
            .await?;
        shop.wait_ready(&["streams.pyramid.dev/orders-parked"])
            .await?;
        shop.wait_subscribed().await?;

        let schema = [regions::SCHEMA, at_least_once::SCHEMA].concat();
        let database = Database::start_with_sql_of(cli, &shop, &programs, &schema).await?;
        database.query(START_SELLING).await?;
        let uri = format!("--from-literal=uri={DATABASE_URL}");
        shop.kubectl(&["create", "secret", "generic", "database", &uri])
            .await?;

        let publishes = json!({
            "pyramid.dev/outbox": "orders",
            "pyramid.dev/outbox-secret": "database",
        });
        let checkout = json!({
            "command": ["/bin/sh", "-c", regions::CHECKOUT_SCRIPT],
            "env": [{"name": "DATABASE_URL", "value": DATABASE_URL}],
            "securityContext": {"runAsUser": 0},
        });
        shop.apply(&programs.deployment("checkout", &publishes, checkout))
            .await?;
        let consumes = json!({"pyramid.dev/subscriptions": "orders-projector"});
        let endpoint = json!({
            "command": [programs.python, "-c", at_least_once::SCRIPT, "endpoint"],
            "securityContext": {"runAsUser": 0},
        });
        shop.apply(&programs.deployment("endpoint", &consumes, endpoint))
            .await?;
        let mailer = Self {
            shop,
            database,
            user,
            rounds: Cell::default(),
        };
        mailer.wait_for_pods().await?;
        Ok(mailer)
    }

    /// Publishes another record on which the endpoint fails, and waits until it is parked. All orders
    /// up to a later one must have been appended once, and delivered in order per key.
    pub(super) async fn run_round(&self) -> anyhow::Result<()> {
        let cluster = self.shop.cluster;
        let round = self.rounds.get() + 1;
        self.rounds.set(round);
        let publish = format!("SELECT pyramid_publish('orders', value => (-{round})::text)");
        self.database.query(&publish).await?;
        let expected: BTreeSet<_> = (1..=round).map(|it| format!("-{it}")).collect();
        let read = format!("pyramid stream read orders-parked --namespace {NAMESPACE}");
        let are_parked = async || {
            let values = self.user.shell(&read).await?;
            let parked: BTreeSet<_> = values.lines().map(str::to_owned).collect();
            ensure!(parked == expected, "{parked:?} are parked");
            Ok(true)
        };
        cluster
            .wait_for("the failing records are parked", DEADLINE, are_parked)
            .await?;

        let count = self.database.query("SELECT sold + 1 FROM shop").await?;
        let sql = format!("SELECT count(DISTINCT number) FROM requests WHERE number < {count}");
        let has_all = async || Ok(self.database.query(&sql).await? == count);
        cluster
            .wait_for("all published orders arrive", DEADLINE, has_all)
            .await?;
        let wrong = self.database.query(COUNT_WRONG_ORDERS).await?;
        ensure!(wrong == "0", "{wrong} orders are doubled or out of order");
        Ok(())
    }

    /// Applies the checkout's migration while the application and its old pusher run.
    pub(super) async fn upgrade_sql(&self) -> anyhow::Result<()> {
        self.database.migrate(&program("pyramid")?).await
    }

    /// Restarts the Pods. Their new pushers must continue from the old ones' tables and positions.
    pub(super) async fn replace_pushers(&self) -> anyhow::Result<()> {
        for name in DEPLOYMENTS {
            self.shop.kubectl(&["rollout", "restart", name]).await?;
        }
        self.wait_for_pods().await?;
        // An old Pod could do the work of the round until it is gone.
        let are_gone = async || {
            let deleted = "{.items[*].metadata.deletionTimestamp}";
            Ok(self.shop.get(&["pods"], deleted).await?.trim().is_empty())
        };
        self.shop
            .cluster
            .wait_for("the old Pods are gone", DEADLINE, are_gone)
            .await?;
        self.run_round().await
    }

    async fn wait_for_pods(&self) -> anyhow::Result<()> {
        for name in DEPLOYMENTS {
            self.shop
                .kubectl(&["rollout", "status", name, TIMEOUT_FLAG])
                .await?;
        }
        Ok(())
    }
}
