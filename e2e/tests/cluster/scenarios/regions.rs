//! Fails over between two clusters with the commands of `docs/guides/fail-over-to-another-region.md`.
//!
//! The bucket and the database are in the west, and outlive the east. The application `checkout` is
//! only `psql`, and publishes to the stream `orders` as in `docs/guides/outbox.md`. Relays divide that
//! stream among further ones, and consumers fill a table from all of them.

use anyhow::{Context, anyhow, ensure};
use pyramid_e2e::cluster::{BUCKET, Cluster, ExpectedCrashes, NODES, PREPARE_SCRIPT};
use pyramid_e2e::process::{DEADLINE, TestDir, log_line, program};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::host_programs::{Database, HostPrograms};
use super::replicas::ReplicatedWriter;
use super::shop::{Shop, TIMEOUT_FLAG};
use super::{SYSTEM_NAMESPACE, start_cluster, timed};
use crate::quickstart::shell_blocks;

const GUIDE: &str = include_str!("../../../../docs/guides/fail-over-to-another-region.md");
const OUTBOX_GUIDE: &str = include_str!("../../../../docs/guides/outbox.md");
const SCRIPT: &str = include_str!("regions.py");
pub(super) const SCHEMA: &str = include_str!("regions.sql");
pub(super) const CHECKOUT_SCRIPT: &str = r#"set -- /usr/lib/postgresql/*/bin/psql
while true; do
    printf '%s\n' 'SELECT sell() \watch 0.2' | "$1" -X "$DATABASE_URL" >/dev/null
    sleep 1
done"#;
/// The name with which the Secrets of the outbox's guide start.
const DATABASE_NAME: &str = "shop-db";

/// Each sale causes about 75 pushes, and two cores must run both clusters with debug builds.
const SELL_RARELY: &str = "UPDATE shop SET orders_per_sale = 40, pause = '4 s'";
/// Keeps the outbox busy, so that a fault hits it in the middle of its work.
const SELL_CONSTANTLY: &str = "UPDATE shop SET orders_per_sale = 2, pause = '0'";

/// On two cores, two Writers with three debug replicas each are too slow to keep this many leases.
const REPLICAS: usize = 1;
/// The number of relays, as in the script. Each one fills a stream of its own.
const RELAYS: usize = 10;
const CONSUMERS: usize = 40;
const SUBSCRIPTIONS_PER_POD: usize = 13;
/// One in this many Subscriptions has [`SHARDS`] shards.
const SHARDED_EVERY: usize = 7;
const SHARDS: usize = 4;

/// The number of new orders that show that a region works.
const NEW_ORDERS: u64 = 40;
/// The number of orders that the east acknowledges without the bucket before it is given up.
const UNARCHIVED_ORDERS: u64 = 120;
/// The number of commands in a failover.
const COMMANDS_MAX: usize = 3;
/// The request of each pusher and operator. With their defaults, they get too little CPU time beside
/// busy Writers to renew their leases.
const CPU_REQUEST: &str = "200m";

const WRITER: &str = "writers.pyramid.dev/default";

/// The shell blocks of the guide.
struct Guide {
    install: String,
    restore_key: String,
    apply: String,
    approve: String,
    wait_for_stall: String,
    drain: String,
    approve_move: String,
}

impl Guide {
    fn read() -> anyhow::Result<Self> {
        let blocks: Vec<_> = shell_blocks(GUIDE).into_iter().map(|it| it.lines).collect();
        let [
            install,
            restore_key,
            apply,
            approve,
            wait_for_stall,
            drain,
            approve_move,
        ] = <[String; 7]>::try_from(blocks)
            .map_err(|found| anyhow!("expected seven blocks: {found:?}"))?;
        Ok(Self {
            install,
            restore_key,
            apply,
            approve,
            wait_for_stall,
            drain,
            approve_move,
        })
    }
}

struct Regions<'a> {
    east: &'a Cluster,
    west: &'a Cluster,
    database: Database<'a>,
    guide: Guide,
    /// The shell command that sets the variables of the guide.
    variables: String,
}

/// Under load, the publishing application is rolled out, and the Writer fails over while the old one
/// still runs. It moves back, and fails over again after the east has lost a node and then died. Both
/// failovers lose acknowledged records. No Subscription is moved, and each consumer has every order
/// once, in order per key.
pub(crate) async fn fifty_subscriptions_fail_over_and_back(west: &Cluster) -> anyhow::Result<()> {
    let dir = TestDir::new()?;
    let east = start_cluster(&dir).await;
    // Only a panic keeps the logs of this cluster.
    Box::pin(fail_over_and_back(&east, west, &dir))
        .await
        .unwrap();
    Ok(())
}

async fn fail_over_and_back(east: &Cluster, west: &Cluster, dir: &TestDir) -> anyhow::Result<()> {
    let regions = timed(
        "prepare both regions",
        Box::pin(Regions::prepare(east, west, dir)),
    )
    .await?;
    timed("start in the east", regions.start()).await?;
    timed("roll out the checkout", regions.roll_out()).await?;

    // The old Writer, outbox and consumers keep running, with the same database as the new ones.
    let acknowledged = regions.lose_appends().await?;
    timed("fail over", regions.fail_over(acknowledged)).await?;
    let _fenced = [east, west].map(expect_fence);
    west.set_store_reachable(east, true).await?;
    timed("fail back", Box::pin(regions.fail_back())).await?;
    east.ensure_undisrupted().await?;

    regions.database.query(SELL_CONSTANTLY).await?;
    timed("lose a node", regions.lose_node()).await?;
    let acknowledged = regions.lose_appends().await?;
    regions.database.query(SELL_RARELY).await?;
    for node in 1..=NODES {
        east.node(node)?.kill().await?;
    }
    timed("fail over again", regions.fail_over(acknowledged)).await?;

    regions
        .database
        .query("UPDATE shop SET orders_per_sale = 0")
        .await?;
    let sold = regions.sold().await?;
    regions.wait_exact(sold).await?;
    log_line(&format!(
        "all {CONSUMERS} consumers are exact after {sold} orders"
    ));
    Ok(())
}

impl<'a> Regions<'a> {
    /// Installs the operators, starts the database, and writes the manifests and the key.
    async fn prepare(east: &'a Cluster, west: &'a Cluster, dir: &TestDir) -> anyhow::Result<Self> {
        east.connect(west).await?;
        east.s3().stop().await?;
        let programs = HostPrograms::find(west).await?;
        let backend = Shop::new(west, "backend").await?;
        let database = Database::start(&backend, &programs, SCHEMA).await?;
        let secrets = database.create_app_role(DATABASE_NAME).await?;
        let grants: String = outbox_guide_lines("SELECT pyramid_grant(").collect();
        database
            .query(&format!("{grants} GRANT SELECT, UPDATE ON shop TO app"))
            .await?;
        let rows = (0..CONSUMERS).map(|consumer| match part_of(consumer) {
            Some(part) => format!("({consumer}, {RELAYS}, {part})"),
            None => format!("({consumer}, 1, 0)"),
        });
        let rows = rows.collect::<Vec<_>>().join(", ");
        database
            .query(&format!("INSERT INTO consumers VALUES {rows}"))
            .await?;
        let applications = Applications {
            programs,
            database_url: database.shared_url().await?,
            secrets,
        };

        let manifests = dir.join("manifests.json");
        let mut items = vec![writer(&west.s3().shared_endpoint())];
        items.extend(applications.shop()?);
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        std::fs::write(&manifests, list.to_string())?;
        std::fs::create_dir_all(dir.join("backup/kek"))?;
        std::fs::write(dir.join("backup/kek/1"), [7; 32])?;
        let variables = format!(
            "export MANIFESTS={} BACKUP={} HOME={} PATH=$(dirname {}):$PATH",
            manifests.display(),
            dir.join("backup").display(),
            dir.join("").display(),
            program("pyramid")?.display()
        );

        let guide = Guide::read()?;
        let install = format!(
            "{PREPARE_SCRIPT}kubectl create namespace shop\n\
             {} --set operator.resources.requests.cpu={CPU_REQUEST}",
            guide.install.trim_end()
        );
        tokio::try_join!(east.shell(&install), west.shell(&install))?;
        Ok(Self {
            east,
            west,
            database,
            guide,
            variables,
        })
    }

    async fn start(&self) -> anyhow::Result<()> {
        self.run(self.east, &[&self.guide.restore_key, &self.guide.apply])
            .await?;
        ReplicatedWriter::default_in(self.east)
            .wait_healthy(REPLICAS)
            .await?;
        shop(self.east).wait_ready(&["pstr", "--all"]).await?;
        self.database.query(SELL_RARELY).await?;
        self.wait_exact(NEW_ORDERS).await
    }

    async fn roll_out(&self) -> anyhow::Result<()> {
        let east = shop(self.east);
        self.database.query(SELL_CONSTANTLY).await?;
        east.kubectl(&["rollout", "restart", "deployment/checkout"])
            .await?;
        east.kubectl(&["rollout", "status", "deployment/checkout", TIMEOUT_FLAG])
            .await?;
        self.database.query(SELL_RARELY).await?;
        self.wait_exact(self.sold().await? + NEW_ORDERS).await
    }

    /// Silences the node of one Pod of the checkout for good, and waits until the other has sent more.
    async fn lose_node(&self) -> anyhow::Result<()> {
        let replicas = ReplicatedWriter::default_in(self.east)
            .wait_healthy(REPLICAS)
            .await?;
        let has_no_replica = |node: &&str| {
            replicas
                .iter()
                .all(|replica| replica.node_name.as_deref() != Some(*node))
        };
        let pods = ["pods", "--selector=app=checkout"];
        let nodes = shop(self.east)
            .get(&pods, "{.items[*].spec.nodeName}")
            .await?;
        let node = nodes
            .split_whitespace()
            .find(has_no_replica)
            .with_context(|| format!("each of the nodes {nodes:?} has a replica"))?;
        self.east.node_by_name(node)?.partition().await?;
        self.wait_acknowledged(NEW_ORDERS).await.map(drop)
    }

    /// Cuts the east off from the bucket, and returns how many orders it has acknowledged a little later.
    async fn lose_appends(&self) -> anyhow::Result<u64> {
        self.west.set_store_reachable(self.east, false).await?;
        self.wait_acknowledged(UNARCHIVED_ORDERS).await
    }

    /// Waits until this many new orders are sold and acknowledged, and returns the total.
    async fn wait_acknowledged(&self, new_orders: u64) -> anyhow::Result<u64> {
        let orders = self.sold().await? + new_orders;
        let are_acknowledged =
            async || Ok(self.number("SELECT count(*) FROM acknowledged").await? >= orders);
        let what = format!("{orders} orders are acknowledged");
        self.west
            .wait_for(&what, DEADLINE, are_acknowledged)
            .await?;
        Ok(orders)
    }

    async fn fail_over(&self, acknowledged: u64) -> anyhow::Result<()> {
        let Guide {
            restore_key,
            apply,
            approve,
            ..
        } = &self.guide;
        let blocks = [restore_key.as_str(), apply, approve];
        ensure!(
            count_commands(&blocks) <= COMMANDS_MAX,
            "too many commands: {blocks:?}"
        );
        let start = Instant::now();
        self.run(self.west, &blocks).await?;
        let recovered = wait_for_recovery(self.west).await?;
        log_line(&format!(
            "  recovered {:.0?} after the first command",
            start.elapsed()
        ));
        ensure!(
            recovered < acknowledged,
            "none of {acknowledged} acknowledged orders was lost"
        );
        log_line(&format!(
            "  lost at least {} acknowledged orders",
            acknowledged - recovered
        ));
        self.finish_move(self.west, &blocks, recovered).await
    }

    /// Moves the Writer to the east, which still has the fenced one with all its objects.
    async fn fail_back(&self) -> anyhow::Result<()> {
        let Guide {
            restore_key,
            apply,
            wait_for_stall,
            drain,
            approve_move,
            ..
        } = &self.guide;
        self.run(self.east, &[restore_key, apply, wait_for_stall])
            .await?;
        // The operator would keep the old volume if its replica had not handed in the lost orders.
        let stalled = "-o=jsonpath={.status.conditions[?(@.type=='Stalled')].message}{'\\n'}";
        let get = ["writers.pyramid.dev", "--all-namespaces", stalled];
        let has_handed_in = |line: &str| line.contains("this replica has handed in");
        self.east
            .wait_for_line("the east hands in", DEADLINE, &get, has_handed_in)
            .await?;
        let printed = self.run(self.west, &[drain]).await?;
        let token = Shop::system(self.west)
            .get(&[WRITER], "{.status.drainToken}")
            .await?;
        ensure!(
            !token.is_empty() && printed.contains(&token),
            "{token:?} is not in {printed:?}"
        );
        self.run(self.east, &[&format!("DRAIN={token}\n"), approve_move])
            .await?;
        let recovered = wait_for_recovery(self.east).await?;
        let ended = Shop::system(self.east)
            .get(&[WRITER], "{.status.recovery.endedAtDrain}")
            .await?;
        ensure!(ended == "true", "the recovery did not end at the drain");
        let blocks = [
            restore_key.as_str(),
            apply,
            wait_for_stall,
            drain,
            approve_move,
        ];
        self.finish_move(self.east, &blocks, recovered).await
    }

    /// Waits until everything works in `cluster`, whose stream was recovered with this many orders.
    async fn finish_move(
        &self,
        cluster: &Cluster,
        blocks: &[&str],
        recovered: u64,
    ) -> anyhow::Result<()> {
        self.wait_exact(self.sold().await? + NEW_ORDERS).await?;
        let pause = format!("SELECT pause_ms / 1000 FROM pauses WHERE number = {recovered}");
        let commands = count_commands(blocks);
        log_line(&format!(
            "  {commands} commands, {} s without appends (goal: 120 s)",
            self.number(&pause).await?
        ));
        ReplicatedWriter::default_in(cluster)
            .wait_healthy(REPLICAS)
            .await?;
        shop(cluster).wait_ready(&["pstr,psub", "--all"]).await
    }

    /// Waits until each consumer has its share of the first orders, and checks all rows.
    async fn wait_exact(&self, orders: u64) -> anyhow::Result<()> {
        let query = format!("SELECT array_agg(it) FROM consumers_behind({orders}) AS it");
        let have_arrived = async || {
            let behind = self.database.query(&query).await?;
            ensure!(behind.is_empty(), "the consumers {behind} are behind");
            Ok(true)
        };
        let what = format!("{orders} orders are applied");
        self.west.wait_for(&what, DEADLINE, have_arrived).await?;
        let wrong = self.database.query("TABLE wrong_rows LIMIT 20").await?;
        ensure!(
            wrong.is_empty(),
            "wrong rows, as consumer|order|previous order:\n{wrong}"
        );
        Ok(())
    }

    /// Prints blocks of the guide, runs them, and returns their output.
    async fn run(&self, cluster: &Cluster, blocks: &[&str]) -> anyhow::Result<String> {
        for block in blocks {
            log_line(&format!("$ {}", block.trim_end()));
        }
        cluster
            .shell(&format!("{}\n{}", self.variables, blocks.concat()))
            .await
    }

    async fn sold(&self) -> anyhow::Result<u64> {
        self.number("SELECT sold FROM shop").await
    }

    async fn number(&self, sql: &str) -> anyhow::Result<u64> {
        let row = self.database.query(sql).await?;
        row.parse()
            .with_context(|| format!("{sql} returned {row:?}"))
    }
}

/// The guide indents the lines that continue a command.
fn count_commands(blocks: &[&str]) -> usize {
    let lines = blocks.iter().flat_map(|block| block.lines());
    lines.filter(|line| !line.starts_with(' ')).count()
}

/// Returns the lines of the outbox's guide that start with `prefix`, without their indentation.
pub(super) fn outbox_guide_lines(prefix: &str) -> impl Iterator<Item = &str> {
    let lines = OUTBOX_GUIDE.lines().map(str::trim);
    lines.filter(move |line| line.starts_with(prefix))
}

fn shop(cluster: &Cluster) -> Shop<'_> {
    Shop {
        cluster,
        namespace: "shop",
    }
}

/// Lets the replicas of a cluster exit, as they do once they are fenced.
fn expect_fence(cluster: &Cluster) -> ExpectedCrashes {
    cluster.expect_crashes(SYSTEM_NAMESPACE, "default-writer-")
}

/// Waits until the approved recovery has ended, and returns the number of recovered orders.
async fn wait_for_recovery(cluster: &Cluster) -> anyhow::Result<u64> {
    let outcome = "-o=jsonpath={.status.leader}{.status.outage.recoveryError}{'\\n'}";
    let get = ["writers.pyramid.dev", "--all-namespaces", outcome];
    cluster
        .wait_for_line("the recovery ends", DEADLINE, &get, |line| !line.is_empty())
        .await?;
    let home = Shop::system(cluster);
    let error = home
        .get(&[WRITER], "{.status.outage.recoveryError}")
        .await?;
    ensure!(error.is_empty(), "the recovery failed: {error}");
    let orders = "{.status.recovery.streams[?(@.name=='shop/orders')].nextOffset}";
    home.get(&[WRITER], orders)
        .await?
        .parse()
        .context("status.recovery lacks the orders")
}

/// Returns the relay whose output a consumer reads, or `None` if it reads all orders.
fn part_of(consumer: usize) -> Option<usize> {
    (consumer >= CONSUMERS / 2).then_some(consumer % RELAYS)
}

fn stream_name(part: Option<usize>) -> String {
    part.map_or_else(|| "orders".to_owned(), |part| format!("part-{part}"))
}

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "pyramid.dev/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn writer(endpoint: &str) -> Value {
    let spec = json!({
        "replicas": REPLICAS,
        "resources": {"requests": {"cpu": "500m", "memory": "512Mi"}, "limits": {"memory": "1Gi"}},
        "allowedStreams": {"from": "All"},
        "objectStore": {"bucket": BUCKET, "endpoint": endpoint, "credentialsSecretRef": {"name": "bucket"}},
        "encryption": {"keySecretRef": {"name": "events-kek"}},
    });
    let mut writer = object("Writer", "default", &spec);
    writer["metadata"]["namespace"] = json!(SYSTEM_NAMESPACE);
    writer["metadata"]["annotations"] = json!({"pyramid.dev/is-default-writer": "true"});
    writer
}

/// Builds the manifests of the programs that use the database.
struct Applications {
    programs: HostPrograms,
    database_url: String,
    /// The Secrets with which the checkout and its pushers reach the database.
    secrets: [Value; 2],
}

impl Applications {
    /// Returns the objects of the namespace `shop`, in the order in which they are applied.
    fn shop(&self) -> anyhow::Result<Vec<Value>> {
        let parts = (0..RELAYS).map(Some).chain([None]);
        let mut objects: Vec<_> = parts
            .map(|part| object("Stream", &stream_name(part), &json!({})))
            .collect();
        let relays = (0..RELAYS).map(|part| (format!("relay-{part}"), None));
        let consumers = (0..CONSUMERS).map(|it| (format!("consumer-{it}"), part_of(it)));
        let mut names = Vec::new();
        for (index, (name, input)) in relays.chain(consumers).enumerate() {
            let shards = if index % SHARDED_EVERY == 0 {
                SHARDS
            } else {
                1
            };
            let spec = json!({
                "streams": [{"name": stream_name(input)}],
                "target": {"protocol": "HTTP", "port": 8081},
                "delivery": {"mode": "Exclusive", "archivedOnly": true, "shards": shards},
            });
            objects.push(object("Subscription", &name, &spec));
            names.push(name);
        }
        for (index, names) in names.chunks(SUBSCRIPTIONS_PER_POD).enumerate() {
            let annotations = json!({"pyramid.dev/subscriptions": names.join(",")});
            let container = json!({
                "command": [self.programs.python, "-c", SCRIPT],
                "env": [{"name": "DATABASE_URL", "value": self.database_url}],
            });
            objects.push(self.deployment(&format!("handlers-{index}"), annotations, container)?);
        }
        objects.extend(self.secrets.clone());
        objects.push(self.checkout()?);
        for object in &mut objects {
            object["metadata"]["namespace"] = json!("shop");
        }
        Ok(objects)
    }

    /// Returns the Deployment that publishes, with two Pods on different nodes.
    fn checkout(&self) -> anyhow::Result<Value> {
        let annotations: Value = outbox_guide_lines("pyramid.dev/")
            .filter_map(|line| line.split_once(": "))
            .collect();
        let uri = json!({"secretKeyRef": {"name": format!("{DATABASE_NAME}-app"), "key": "uri"}});
        let container = json!({
            "command": ["/bin/sh", "-c", CHECKOUT_SCRIPT],
            "env": [{"name": "DATABASE_URL", "valueFrom": uri}],
        });
        let mut checkout = self.deployment("checkout", annotations, container)?;
        let apart = json!({
            "labelSelector": {"matchLabels": {"app": "checkout"}},
            "topologyKey": "kubernetes.io/hostname",
        });
        checkout["spec"]["replicas"] = json!(2);
        checkout["spec"]["template"]["spec"]["affinity"] =
            json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}});
        Ok(checkout)
    }

    fn deployment(
        &self,
        name: &str,
        mut annotations: Value,
        mut container: Value,
    ) -> anyhow::Result<Value> {
        annotations["pyramid.dev/pusher-cpu-request"] = json!(CPU_REQUEST);
        container["securityContext"] = json!({"runAsUser": 0});
        let deployment = self.programs.deployment(name, &annotations, container);
        Ok(serde_json::from_str(&deployment)?)
    }
}
