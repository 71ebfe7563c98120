//! Replays the billing service of the recipe `chain.py`, and reviews its outbox as the guide says.

use std::fs;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, TestDir, free_port, program};
use serde_json::{Value, json};

use super::host_programs::{Database, HostPrograms};
use super::regions::outbox_guide_lines;
use super::shop::Shop;

const NAMESPACE: &str = "repeats";
const INVOICES: &str = "streams.pyramid.dev/invoices";
const CHAIN: &str = include_str!("../../../../docs/examples/recipes/chain.py");
const OBJECTS: &str = "
apiVersion: pyramid.dev/v1
kind: Stream
metadata: {name: orders}
---
apiVersion: pyramid.dev/v1
kind: Stream
metadata: {name: invoices}
---
apiVersion: pyramid.dev/v1
kind: Subscription
metadata: {name: billing}
spec:
  streams: [{name: orders}]
  delivery: {mode: Exclusive}
  target: {protocol: HTTP, port: 8081}
";

pub(crate) async fn review_drops_repeats_and_sets_a_cursor(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let programs = HostPrograms::find(cluster).await?;
    let shop = Shop::new(cluster, NAMESPACE).await?;
    let database = Database::start(&shop, &programs, "").await?;
    let billing = Billing::install(&shop, &database, &programs).await?;
    billing.sell(20).await?;

    database
        .query("SELECT pyramid_replay('repeats/billing:repeats/orders', 'invoices')")
        .await?;
    billing.sell(5).await?;
    billing.shows("20 rows withheld").await?;
    billing.ensure_invoices(25).await?;
    billing.review().await?;
    let count = "SELECT count(*) FROM pyramid_outbox_withheld()";
    ensure!(database.query(count).await? == "0", "rows stay withheld");

    let identity = database
        .query("SELECT database_id FROM pyramid_outbox_settings")
        .await?;
    billing
        .pyramid(&format!(
            "stream cursor rm invoices outbox-{identity} --yes"
        ))
        .await?;
    billing.append(5).await?;
    billing.shows("REVIEW_NEEDED").await?;
    billing.review().await?;
    billing.shows("sending").await?;
    billing.sell(5).await?;
    billing.ensure_invoices(35).await?;
    drop(billing);
    shop.delete().await
}

struct Billing<'a> {
    shop: &'a Shop<'a>,
    /// Has the authority of the database's certificate in `ca.crt`.
    dir: TestDir,
}

impl<'a> Billing<'a> {
    async fn install(
        shop: &'a Shop<'a>,
        database: &Database<'_>,
        programs: &HostPrograms,
    ) -> anyhow::Result<Self> {
        let [login, authority] = database.create_app_role("billing-db").await?;
        let dir = TestDir::new()?;
        let certificate = authority["stringData"]["ca.crt"].as_str();
        fs::write(dir.join("ca.crt"), certificate.context("no certificate")?)?;
        let grants: String = outbox_guide_lines("SELECT pyramid_grant(").collect();
        database.query(&grants).await?;

        let annotations = json!({
            "pyramid.dev/subscriptions": "billing",
            "pyramid.dev/outbox": "invoices",
            "pyramid.dev/outbox-secret": "billing-db-app,billing-db-ca",
        });
        let container = json!({
            "command": [programs.python, "-c", CHAIN, "billing"],
            "env": [{"name": "DATABASE_URL", "value": database.shared_url().await?}],
            "securityContext": {"runAsUser": 0},
        });
        let deployment = programs.deployment("billing", &annotations, container);
        for objects in [&login.to_string(), &authority.to_string(), OBJECTS] {
            shop.apply(objects).await?;
        }
        shop.wait_ready(&["streams.pyramid.dev,subscriptions.pyramid.dev", "--all"])
            .await?;
        shop.apply(&deployment).await?;
        shop.wait(&["--for=condition=Available", "deployment/billing"])
            .await?;
        let billing = Self { shop, dir };
        billing.shows("sending").await?;
        Ok(billing)
    }

    async fn pyramid(&self, arguments: &str) -> anyhow::Result<String> {
        self.shop.cluster.shell(&command(arguments)?).await
    }

    async fn append(&self, count: usize) -> anyhow::Result<()> {
        let orders = r#" '{"customer":"ann","cents":1}'"#.repeat(count);
        let append = format!("stream append orders --key ann{orders}");
        self.pyramid(&append).await.map(drop)
    }

    async fn sell(&self, count: usize) -> anyhow::Result<()> {
        self.append(count).await?;
        self.pyramid("sub wait billing --timeout 5m")
            .await
            .map(drop)
    }

    /// Waits until both `kubectl get` and the CLI show these words about the outbox.
    async fn shows(&self, words: &str) -> anyhow::Result<()> {
        let has_words = async || {
            let column = self.shop.get(&[INVOICES], "{.status.outbox}").await?;
            ensure!(column.contains(words), "the Stream shows {column:?}");
            Ok(self.pyramid("stream info invoices").await?.contains(words))
        };
        let what = format!("the outbox shows {words:?}");
        self.shop.cluster.wait_for(&what, DEADLINE, has_words).await
    }

    async fn ensure_invoices(&self, count: u64) -> anyhow::Result<()> {
        let has_all = async || {
            let printed = self.pyramid("stream info invoices --output json").await?;
            let info: Value = serde_json::from_str(&printed)?;
            ensure!(info["next_offset"] == count, "{info}");
            Ok(true)
        };
        let what = format!("the stream has {count} invoices");
        self.shop.cluster.wait_for(&what, DEADLINE, has_all).await
    }

    async fn review(&self) -> anyhow::Result<()> {
        let port = free_port()?;
        let review = command("outbox review invoices --yes")?;
        let log = self.dir.join(format!("forward-{port}"));
        let log = log.display();
        let authority = self.dir.join("ca.crt");
        let authority = authority.display();
        let script = format!(
            r#"kubectl port-forward --namespace {NAMESPACE} service/postgresql {port}:5432 >{log} 2>&1 &
            trap "kill $! || true" EXIT
            for _ in $(seq 600); do grep -qs Forwarding {log} && break; sleep 0.1; done
            export PYRAMID_OUTBOX_URL='postgresql://app:tea@127.0.0.1:{port}/postgres?sslmode=verify-ca&sslrootcert={authority}'
            {review}"#
        );
        self.shop.cluster.shell(&script).await.map(drop)
    }
}

fn command(arguments: &str) -> anyhow::Result<String> {
    let cli = program("pyramid")?;
    Ok(format!(
        "{} {arguments} --namespace {NAMESPACE}",
        cli.display()
    ))
}
