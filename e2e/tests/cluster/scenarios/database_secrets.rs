//! Sends an outbox with the Secrets that common sources of databases create, and from Jobs.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, program};
use serde_json::{Value, json};

use super::host_programs::{Database, HostPrograms};
use super::shop::Shop;

const NAMESPACE: &str = "database-secrets";
const SENDER: &str = include_str!("../../../../docs/examples/outbox-sender/sender.yaml");
const SENDER_SECRETS: &str = "shop-db-app,shop-db-ca";

/// Each source has a role, a Stream and a sender with its name.
const SOURCES: [&str; 6] = ["app", "crunchy", "zalando", "bitnami", "rds", "other"];
/// Every password starts with this word, which no log may have.
const WORD: &str = "Sesame";
/// A URL would have to encode most of these characters.
const PASSWORD: &str = "Sesame @/?&%41:#$(é) ";
/// This name has more than 63 characters.
const ZALANDO_SECRET: &str =
    "zalando.acid-orders-production-cluster.credentials.postgresql.acid.zalan.do";

/// No Secret needs a copy, and a rotation needs no restart. A Job waits for its whole grace period,
/// and the example's sender sends what a Job has left.
pub(crate) async fn own_secrets_rotate_and_jobs_lose_no_row(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let programs = HostPrograms::find(cluster).await?;
    let shop = Shop::new(cluster, NAMESPACE).await?;
    for name in SOURCES.into_iter().chain(["orders"]) {
        let stream =
            json!({"apiVersion": "pyramid.dev/v1", "kind": "Stream", "metadata": {"name": name}});
        shop.apply(&stream.to_string()).await?;
    }
    let roles = SOURCES[1..]
        .iter()
        .map(|name| format!("CREATE ROLE {name} LOGIN PASSWORD '{PASSWORD}' IN ROLE app;"));
    let roles: String = roles.collect();
    let database = Database::start(&shop, &programs, "").await?;
    let [app, ca] = database.create_app_role("shop-db").await?;
    shop.apply(&app.to_string()).await?;
    shop.apply(&ca.to_string()).await?;
    database
        .query(&format!("SELECT pyramid_grant('app', 'send'); {roles}"))
        .await?;
    database
        .allow("hostnossl all bitnami all scram-sha-256")
        .await?;
    database.allow("hostssl all +app all scram-sha-256").await?;
    shop.wait_ready(&["streams.pyramid.dev", "--all"]).await?;

    let outbox = Outbox {
        shop: &shop,
        database: &database,
        sender: example_sender(cluster).await?,
    };
    outbox.start_senders(&ca["stringData"]["ca.crt"]).await?;
    outbox.publish_and_wait(&SOURCES, 1).await?;
    outbox.rotate().await?;
    outbox.check_logs_and_stop_senders().await?;
    outbox.publish_from_jobs(&programs).await?;
    shop.delete().await
}

/// Returns the example's Deployment, with the local image.
async fn example_sender(cluster: &Cluster) -> anyhow::Result<Value> {
    let convert = [
        "create",
        "--dry-run=client",
        "--namespace",
        NAMESPACE,
        "-o",
        "json",
        "-f",
        "-",
    ];
    let output = cluster.try_kubectl(&convert, Some(SENDER)).await?;
    ensure!(output.success, "{}", output.stderr);
    let mut sender: Value = serde_json::from_str(&output.stdout)?;
    sender["spec"]["template"]["spec"]["containers"][0]["image"] = json!("localhost/pause:1");
    Ok(sender)
}

struct Outbox<'a> {
    shop: &'a Shop<'a>,
    database: &'a Database<'a>,
    /// The example's Deployment.
    sender: Value,
}

impl Outbox<'_> {
    async fn apply_secret(&self, name: &str, data: Value) -> anyhow::Result<()> {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data});
        self.shop.apply(&secret.to_string()).await
    }

    async fn start_senders(&self, ca: &Value) -> anyhow::Result<()> {
        let server = self.database.server().await?;
        let host = server.ip().to_string();
        let encoded = PASSWORD.bytes().map(|it| format!("%{it:02X}"));
        let encoded = encoded.collect::<Vec<_>>().concat();
        let uri = |user: &str| format!("postgresql://{user}:{encoded}@{server}/postgres");
        let longest = ["a".repeat(63).as_str(); 4].join(".");
        let longest = longest.strip_suffix("aa").context("no name")?;
        for (name, data) in [
            (
                "shop-db-pguser-crunchy",
                json!({"user": "crunchy", "password": PASSWORD, "host": host, "uri": uri("crunchy")}),
            ),
            (
                "shop-db-cluster-cert",
                json!({"ca.crt": ca, "tls.key": "private"}),
            ),
            (
                ZALANDO_SECRET,
                json!({"username": "zalando", "password": PASSWORD}),
            ),
            (
                "shop-db-postgresql",
                json!({"password": format!("{PASSWORD}\n"), "postgres-password": "private"}),
            ),
            (
                "shop-db",
                json!({"engine": "postgres", "host": host, "username": "rds", "password": PASSWORD}),
            ),
            ("rds-ca", json!({"global-bundle.pem": ca})),
            (longest, json!({"DATABASE_URL": uri("other"), "ca.crt": ca})),
        ] {
            self.apply_secret(name, data).await?;
        }

        let url =
            |user: &str, query: &str| Some(format!("postgresql://{user}{server}/postgres{query}"));
        let other = format!("{longest}/DATABASE_URL");
        for (name, secrets, url) in [
            ("app", SENDER_SECRETS, None),
            (
                "crunchy",
                "shop-db-pguser-crunchy,shop-db-cluster-cert",
                None,
            ),
            ("zalando", ZALANDO_SECRET, url("", "?sslmode=require")),
            (
                "bitnami",
                "shop-db-postgresql",
                url("bitnami@", "?sslmode=disable"),
            ),
            ("rds", "shop-db,rds-ca/global-bundle.pem", url("", "")),
            ("other", other.as_str(), None),
        ] {
            let mut annotations =
                json!({"pyramid.dev/outbox": name, "pyramid.dev/outbox-secret": secrets});
            if let Some(url) = url {
                annotations["pyramid.dev/outbox-url"] = json!(url);
            }
            let labels = json!({"app": name, "role": "sender"});
            let pod = json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": {"name": name, "labels": labels, "annotations": annotations},
                "spec": self.sender["spec"]["template"]["spec"],
            });
            self.shop.apply(&pod.to_string()).await?;
        }
        Ok(())
    }

    /// Publishes a record to each stream, and waits until each stream has `count` records.
    async fn publish_and_wait(&self, streams: &[&str], count: u64) -> anyhow::Result<()> {
        let names = streams.join(",");
        let sql = format!(
            "SELECT pyramid_publish(it, value => 'tea') FROM unnest('{{{names}}}'::text[]) it"
        );
        self.database.query(&sql).await?;
        for stream in streams {
            self.wait_for_records(stream, count).await?;
        }
        Ok(())
    }

    async fn wait_for_records(&self, stream: &str, count: u64) -> anyhow::Result<()> {
        let condition = format!("--for=jsonpath={{.status.nextOffset}}={count}");
        let stream = format!("streams.pyramid.dev/{stream}");
        self.shop.wait(&[&condition, &stream]).await.map(drop)
    }

    /// Zalando's operator rotates to a new role, and RDS changes only the password.
    async fn rotate(&self) -> anyhow::Result<()> {
        let password = format!("{PASSWORD}2");
        let sql = format!(
            "CREATE ROLE zalando2 LOGIN PASSWORD '{password}' IN ROLE zalando; \
             ALTER ROLE zalando NOLOGIN; ALTER ROLE rds PASSWORD '{password}'"
        );
        self.database.query(&sql).await?;
        let disconnect = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                          WHERE usename IN ('zalando', 'rds')";
        self.database.query(disconnect).await?;
        for (secret, user) in [(ZALANDO_SECRET, "zalando2"), ("shop-db", "rds")] {
            self.apply_secret(secret, json!({"username": user, "password": password}))
                .await?;
        }
        // A change of a Pod makes the kubelet update its volumes early.
        self.shop
            .kubectl(&["annotate", "pods", "zalando", "rds", "rotated=1"])
            .await?;
        self.publish_and_wait(&["zalando", "rds"], 2).await
    }

    async fn check_logs_and_stop_senders(&self) -> anyhow::Result<()> {
        let shop = self.shop;
        let mut shown = shop
            .kubectl(&["get", "streams.pyramid.dev,events,pods", "-o", "yaml"])
            .await?;
        for name in SOURCES {
            shown += &shop
                .kubectl(&["logs", name, "-c", "pyramid-pusher"])
                .await?;
        }
        ensure!(!shown.contains(WORD), "a password is shown:\n{shown}");
        let delete = ["delete", "pods", "--selector=role=sender", "--wait=false"];
        shop.kubectl(&delete).await.map(drop)
    }

    async fn publish_from_jobs(&self, programs: &HostPrograms) -> anyhow::Result<()> {
        let shop = self.shop;
        let cursor = async |arguments: &str| {
            let cli = program("pyramid")?;
            let command = format!(
                "{} stream cursor {arguments} --namespace {NAMESPACE}",
                cli.display()
            );
            shop.cluster.shell(&command).await
        };
        let log_of = async |job: &str| shop.kubectl(&["logs", job, "-c", "pyramid-pusher"]).await;

        cursor("set orders outbox-paused test").await?;
        self.start_job(programs, "patient", 600).await?;
        // The pusher logs this line every 2 s. That of a Deployment gives up after at most 10 s.
        let has_waited = async || {
            let log = log_of("job/patient").await?;
            Ok(log.matches("is sending its last rows").count() > 6)
        };
        shop.cluster
            .wait_for("the Job's pusher waits", DEADLINE, has_waited)
            .await?;
        cursor("rm orders outbox-paused --yes").await?;
        shop.wait(&["--for=condition=Complete", "job/patient"])
            .await?;
        self.wait_for_records("orders", 1).await?;

        cursor("set orders outbox-paused test").await?;
        self.start_job(programs, "hasty", 10).await?;
        shop.wait(&["--for=condition=Complete", "job/hasty"])
            .await?;
        let log = log_of("job/hasty").await?;
        ensure!(log.contains("stops with unsent rows"), "{log}");
        cursor("rm orders outbox-paused --yes").await?;
        shop.apply(&self.sender.to_string()).await?;
        self.wait_for_records("orders", 2).await
    }

    /// Starts a Job that publishes one row, with the annotations of the example's sender.
    async fn start_job(
        &self,
        programs: &HostPrograms,
        name: &str,
        grace_seconds: u32,
    ) -> anyhow::Result<()> {
        let script = r#"set -- /usr/lib/postgresql/*/bin/psql
            until "$1" -X "$0" -c "SELECT pyramid_publish('orders', value => 'tea')"; do sleep 1; done"#;
        let container = json!({
            "command": ["/bin/sh", "-c", script, self.database.shared_url().await?],
            "securityContext": {"runAsUser": 0},
        });
        let annotations = &self.sender["spec"]["template"]["metadata"]["annotations"];
        let mut deployment: Value =
            serde_json::from_str(&programs.deployment(name, annotations, container))?;
        let mut template = deployment["spec"]["template"].take();
        template["spec"]["restartPolicy"] = json!("Never");
        template["spec"]["terminationGracePeriodSeconds"] = json!(grace_seconds);
        let job = json!({
            "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
            "spec": {"template": template},
        });
        self.shop.apply(&job.to_string()).await
    }
}
