//! Breaks the two services of the README in ordinary ways. They are one Helm release, which also has
//! their Stream and their Subscription.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, TestDir, log_line, program};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::Instant;

use super::at_least_once::stop;
use super::host_programs::{Database, HostPrograms};
use super::regions::{CHECKOUT_SCRIPT, outbox_guide_lines};
use super::shop::{Shop, TIMEOUT_FLAG};

const NAMESPACE: &str = "outbox";
const STREAM: &str = "streams.pyramid.dev/orders";
const SUBSCRIPTION: &str = "subscriptions.pyramid.dev/orders-projector";
const SECRETS: &str = "shop-db-app,shop-db-ca";

const OBJECTS: &str = include_str!("../../../../docs/examples/recipes/projection.yaml");
const PROJECTION: &str = include_str!("../../../../docs/examples/recipes/projection.py");
const SCHEMA: &str = r#"
    CREATE TABLE shop AS SELECT 0 AS cents, 'orders' AS stream;
    CREATE FUNCTION sell() RETURNS uuid LANGUAGE sql AS $$
        UPDATE shop SET cents = cents + 1
        RETURNING pyramid_publish(stream, key => 'ann', value => '{"customer":"ann","cents":1}') $$"#;

/// Each fault of the outbox is harmless, or visible in `kubectl get`, the CLI and the console. Neither
/// a halt nor an outage of the Writer makes Helm roll a release back.
pub(crate) async fn faults_are_visible_and_undo_no_deploy(cluster: &Cluster) -> anyhow::Result<()> {
    let programs = HostPrograms::find(cluster).await?;
    let shop = Shop::new(cluster, NAMESPACE).await?;
    let database = Database::start(&shop, &programs, SCHEMA).await?;
    for secret in database.create_app_role("shop-db").await? {
        shop.apply(&secret.to_string()).await?;
    }
    let grants: String = outbox_guide_lines("SELECT pyramid_grant(").collect();
    database.query(&grants).await?;
    shop.kubectl(&["create", "serviceaccount", "checkout"])
        .await?;
    let services = Services::install(&shop, &database, &programs).await?;
    services.shows("sending", false, "the start").await?;
    let log = shop
        .kubectl(&["logs", "deployment/checkout", "-c", "pyramid-pusher"])
        .await?;
    ensure!(!log.contains("WARN"), "a normal start logs:\n{log}");

    services.wait_for_the_total().await?;
    services.break_the_outbox(&grants).await?;
    services.deploy_during_a_halt().await?;
    let system = Shop::system(cluster);
    system
        .kubectl(&["create", "quota", "no-pods", "--hard=pods=0"])
        .await?;
    let outcome = services.deploy_and_publish_without_a_writer().await;
    system.kubectl(&["delete", "quota", "no-pods"]).await?;
    outcome?;
    shop.wait(&["--for=condition=Available", STREAM]).await?;
    services.find_the_row_of_the_job().await?;

    services.deploy("replicas=1").await?;
    services.shows("sending", false, "a new Pod").await?;
    stop(&shop, "deployment/checkout").await?;
    services.wait_until_exact().await?;
    drop(services);
    shop.delete().await
}

struct Services<'a> {
    shop: &'a Shop<'a>,
    database: &'a Database<'a>,
    chart: PathBuf,
    /// The template of the checkout's Pods.
    checkout: Value,
    console_url: String,
    _console: Child,
    _dir: TestDir,
}

impl<'a> Services<'a> {
    async fn install(
        shop: &'a Shop<'a>,
        database: &'a Database<'a>,
        programs: &HostPrograms,
    ) -> anyhow::Result<Self> {
        let env = json!([
            {"name": "DATABASE_URL", "value": database.shared_url().await?},
            {"name": "VERSION", "value": "{{ .Values.version }}"},
        ]);
        let container = |command: Value| json!({"command": command, "env": env, "securityContext": {"runAsUser": 0}});
        let projector = programs.deployment(
            "projector",
            &json!({"pyramid.dev/subscriptions": "orders-projector"}),
            container(json!([programs.python, "-c", PROJECTION])),
        );
        let checkout = programs.deployment(
            "checkout",
            &json!({"pyramid.dev/outbox": "orders", "pyramid.dev/outbox-secret": "{{ .Values.secrets }}"}),
            container(json!(["/bin/sh", "-c", CHECKOUT_SCRIPT])),
        );
        let mut checkout: Value = serde_json::from_str(&checkout)?;
        checkout["spec"]["replicas"] = json!("REPLICAS");
        let pod = &mut checkout["spec"]["template"]["spec"];
        pod["serviceAccountName"] = json!("{{ .Values.account }}");
        let checkout_text = checkout
            .to_string()
            .replace(r#""REPLICAS""#, "{{ .Values.replicas }}");

        let dir = TestDir::new()?;
        let chart = dir.join("shop");
        fs::create_dir_all(chart.join("templates"))?;
        let values = json!({"version": 1, "secrets": SECRETS, "account": "default", "replicas": 1});
        for (file, text) in [
            ("Chart.yaml", "apiVersion: v2\nname: shop\nversion: 0.1.0\n"),
            ("values.yaml", &values.to_string()),
            ("templates/objects.yaml", OBJECTS),
            ("templates/projector.yaml", &projector),
            ("templates/checkout.yaml", &checkout_text),
        ] {
            fs::write(chart.join(file), text)?;
        }

        let mut console = Command::new(program("pyramid")?)
            .args(["console", "--no-open", "--output=json", "-n", NAMESPACE])
            .env("KUBECONFIG", shop.cluster.kubeconfig())
            .env("XDG_CACHE_HOME", dir.join("cache"))
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut printed = BufReader::new(console.stdout.take().context("no pipe")?).lines();
        let line = printed.next_line().await?.context("the console exited")?;
        let started: Value = serde_json::from_str(&line)?;
        let services = Self {
            shop,
            database,
            chart,
            checkout: checkout["spec"]["template"].take(),
            console_url: started["url"].as_str().context("no URL")?.to_owned(),
            _console: console,
            _dir: dir,
        };
        services.deploy("version=1").await?;
        Ok(services)
    }

    /// Installs or upgrades the release with one changed value.
    async fn deploy(&self, value: &str) -> anyhow::Result<()> {
        let command = format!(
            "helm upgrade --install shop {} --namespace {NAMESPACE} --reuse-values \
             --set-literal {value} --wait --rollback-on-failure --timeout 600s",
            self.chart.display()
        );
        self.shop.cluster.shell(&command).await.map(drop)
    }

    async fn pyramid(&self, arguments: &str) -> anyhow::Result<String> {
        let cli = program("pyramid")?;
        let command = format!("{} {arguments} --namespace {NAMESPACE}", cli.display());
        self.shop.cluster.shell(&command).await
    }

    /// Waits until every tool shows these words about the outbox, and prints how long that took.
    async fn shows(&self, words: &str, fails_check: bool, cause: &str) -> anyhow::Result<()> {
        let cluster = self.shop.cluster;
        let start = Instant::now();
        let has_words = |tool: &str, printed: String| {
            ensure!(printed.contains(words), "{tool} shows:\n{printed}");
            Ok(true)
        };
        let in_kubectl = async || has_words("kubectl", self.shop.kubectl(&["get", STREAM]).await?);
        let what = format!("the outbox shows {words:?} after {cause}");
        cluster.wait_for(&what, DEADLINE, in_kubectl).await?;
        let curl = format!("curl --silent {}api/streams", self.console_url);
        let in_others = async || {
            has_words("stream info", self.pyramid("stream info orders").await?)?;
            has_words("the console", cluster.shell(&curl).await?)
        };
        cluster.wait_for(&what, DEADLINE, in_others).await?;
        log_line(&format!("{what}: {:.0?} (goal: 30 s)", start.elapsed()));

        let check = format!(
            "{} install-check --namespace {NAMESPACE} --output json | grep '\"outboxes\"' || true",
            program("pyramid")?.display()
        );
        let finding: Value = serde_json::from_str(&cluster.shell(&check).await?)?;
        ensure!((finding["state"] == "failed") == fails_check, "{finding}");
        self.ensure_ready().await
    }

    /// The checkout keeps publishing, so the projection must have at least the total from before the wait.
    async fn wait_for_the_total(&self) -> anyhow::Result<()> {
        let published = self.database.query("SELECT cents FROM shop").await?;
        self.pyramid("sub wait orders-projector --timeout 2m")
            .await?;
        let sql = format!("SELECT coalesce(sum(cents), 0) >= {published} FROM totals");
        let is_applied = self.database.query(&sql).await?;
        ensure!(is_applied == "t", "the wait has returned early");
        Ok(())
    }

    async fn ensure_ready(&self) -> anyhow::Result<()> {
        let ready = "{.items[*].status.conditions[?(@.type=='Ready')].status}";
        let states = self.shop.get(&[STREAM, SUBSCRIPTION], ready).await?;
        ensure!(states == "True True", "Ready is {states}");
        Ok(())
    }

    async fn break_the_outbox(&self, grants: &str) -> anyhow::Result<()> {
        let Self { shop, database, .. } = self;
        let is_fixed = async || self.shows("sending", false, "the fix").await;
        self.deploy("secrets=shop-db-ap,shop-db-ca").await?;
        self.shows("failing with DATABASE", true, "a misspelt Secret")
            .await?;
        shop.wait_event(&shop.uid(STREAM).await?, "OutboxFailing", "outbox-secret")
            .await?;
        self.deploy(&format!("secrets={SECRETS}")).await?;
        is_fixed().await?;

        database
            .query("REVOKE ALL ON pyramid_outbox_queue FROM app")
            .await?;
        self.shows("failing with DATABASE", true, "a lost grant")
            .await?;
        database.query(grants).await?;
        is_fixed().await?;

        shop.patch_spec(STREAM, json!({"appenders": []})).await?;
        self.shows("failing with DENIED", true, "a lost permission")
            .await?;
        shop.patch_spec(STREAM, json!({"appenders": null})).await?;
        is_fixed().await?;

        database.query("UPDATE shop SET stream = 'order'").await?;
        self.shows("stream order has", true, "a mistyped stream")
            .await?;
        for table in ["shop", "pyramid_outbox"] {
            let fix = format!("UPDATE {table} SET stream = 'orders' WHERE stream = 'order'");
            database.query(&fix).await?;
        }
        is_fixed().await?;

        self.deploy("account=checkout").await?;
        self.pyramid("stream cursor set orders outbox-paused test")
            .await?;
        self.shows("paused", false, "a pause").await?;
        self.pyramid("stream cursor rm orders outbox-paused --yes")
            .await?;
        self.shows("sending", false, "another service account")
            .await?;

        self.deploy("replicas=0").await?;
        self.shows("no sender for", false, "scaling to zero")
            .await?;
        self.wait_until_exact().await
    }

    async fn deploy_during_a_halt(&self) -> anyhow::Result<()> {
        let appended = self
            .pyramid("stream append orders poison --output json")
            .await?;
        let offset = serde_json::from_str::<Value>(&appended)?["first_offset"].clone();
        self.shop
            .wait_condition(SUBSCRIPTION, "Delivering", "False/Halted", "not an order")
            .await?;
        self.ensure_ready().await?;
        self.deploy("version=2").await?;
        let skip = format!(
            "sub skip orders-projector --stream orders --offset {offset} --reason test --yes"
        );
        self.pyramid(&skip).await.map(drop)
    }

    /// Needs a quota that keeps the Writer's Pod from being replaced.
    async fn deploy_and_publish_without_a_writer(&self) -> anyhow::Result<()> {
        let shop = self.shop;
        let system = Shop::system(shop.cluster);
        system
            .wait(&["--for=jsonpath={.status.hard.pods}=0", "quota/no-pods"])
            .await?;
        system
            .kubectl(&["delete", "pod", "default-writer-0", TIMEOUT_FLAG])
            .await?;
        let start = Instant::now();
        shop.wait_condition(STREAM, "OutboxSending", "Unknown/AdminUnreachable", "")
            .await?;
        log_line(&format!("an outage shows after {:.0?}", start.elapsed()));
        shop.wait_condition(STREAM, "Available", "False/WriterNotReady", "")
            .await?;
        self.ensure_ready().await?;
        self.deploy("version=3").await?;

        let mut template = self.checkout.clone();
        template["metadata"]["labels"] = json!({});
        template["metadata"]["annotations"]["pyramid.dev/outbox-secret"] = json!(SECRETS);
        let pod = &mut template["spec"];
        pod["serviceAccountName"] = json!("default");
        pod["restartPolicy"] = json!("Never");
        // The pusher of a Job retries for all but 5 s of this time.
        pod["terminationGracePeriodSeconds"] = json!(12);
        pod["containers"][0]["command"][2] = json!(
            r#"set -- /usr/lib/postgresql/*/bin/psql; "$1" -X "$DATABASE_URL" -c 'SELECT sell()'"#
        );
        let job = json!({
            "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "import"},
            "spec": {"template": template},
        });
        shop.apply(&job.to_string()).await?;
        shop.wait(&["--for=condition=Complete", "job/import"])
            .await?;
        let log = shop
            .kubectl(&["logs", "job/import", "-c", "pyramid-pusher"])
            .await?;
        ensure!(log.contains("stops with unsent rows"), "{log}");
        Ok(())
    }

    /// The restarted Writer has no report from the Job. The Stream must admit that, instead of showing
    /// the clean report from before the outage, and must name the view that has the Job's row.
    async fn find_the_row_of_the_job(&self) -> anyhow::Result<()> {
        let view = "pyramid_outbox_unarchived";
        for words in [
            "No pusher has reported to the Writer's current leader",
            view,
        ] {
            self.shop
                .wait_condition(STREAM, "OutboxSending", "Unknown/NoPushers", words)
                .await?;
        }
        self.shows("no sender", false, "the outage").await?;
        let sql = format!("SELECT count(*) FROM {view} WHERE batch IS NULL");
        let count = self.database.query(&sql).await?;
        ensure!(count == "1", "the view shows {count} waiting rows");
        Ok(())
    }

    async fn wait_until_exact(&self) -> anyhow::Result<()> {
        let is_exact = async || {
            let sql = "SELECT totals.cents - shop.cents FROM totals, shop";
            let difference = self.database.query(sql).await?;
            ensure!(difference == "0", "the difference is {difference}");
            Ok(true)
        };
        let cluster = self.shop.cluster;
        cluster
            .wait_for("both services have the same total", DEADLINE, is_exact)
            .await
    }
}
