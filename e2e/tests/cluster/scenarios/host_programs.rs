//! Runs PostgreSQL and Python in Pods. The cluster has no images of them, so the Pods mount those of
//! this machine.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::program;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

use super::shop::{Shop, TIMEOUT_FLAG};

const POSTGRESQL_SCRIPT: &str = "set -e
PATH=$(echo /usr/lib/postgresql/*/bin | tr ' ' :):$PATH
initdb --auth=trust --username=orders --no-locale --encoding=UTF8 --no-sync --pgdata /data/db
echo 'host all all all trust' >>/data/db/pg_hba.conf
exec postgres -D /data/db -F -h '*' -c max_connections=200 -c unix_socket_directories=";

/// Installs the certificate in `$0` and the key in `$1`. The role `app` then needs TLS and SCRAM.
const REQUIRE_TLS_SCRIPT: &str = r#"set -e; umask 077; cd /data/db
printf %s "$0" >server.crt
printf %s "$1" >server.key
printf '%s\n' 'hostssl all app all scram-sha-256' 'host all orders all trust' >pg_hba.conf
echo 'ssl = on' >>postgresql.conf"#;

pub(super) struct HostPrograms {
    /// The path of Python with psycopg, both here and in the Pods.
    pub(super) python: String,
    /// The paths that the Pods mount.
    paths: Vec<String>,
}

impl HostPrograms {
    pub(super) async fn find(cluster: &Cluster) -> anyhow::Result<Self> {
        let print = "import os, sys; print(os.path.realpath(sys.prefix), sys.base_prefix)";
        let prefixes = cluster
            .shell(&format!(".tools/python/bin/python -c '{print}'"))
            .await?;
        let (venv, base) = prefixes
            .trim()
            .split_once(' ')
            .context("Python printed no prefixes")?;
        ensure!(
            Path::new("/usr/lib/postgresql").exists(),
            "PostgreSQL is missing; on Debian: apt-get install postgresql"
        );
        let paths = BTreeSet::from(["/bin", "/etc/passwd", "/lib", "/lib64", "/usr", venv, base]);
        let paths = paths.into_iter().filter(|path| Path::new(path).exists());
        Ok(Self {
            python: format!("{venv}/bin/python"),
            paths: paths.map(str::to_owned).collect(),
        })
    }

    /// Returns a Deployment with one container, which has these fields, the programs and an empty
    /// `/data`.
    pub(super) fn deployment(
        &self,
        name: &str,
        annotations: &Value,
        mut container: Value,
    ) -> String {
        let mut volumes = vec![json!({"name": "data", "emptyDir": {}})];
        let mut mounts = vec![json!({"name": "data", "mountPath": "/data"})];
        for (index, path) in self.paths.iter().enumerate() {
            let volume = format!("host-{index}");
            volumes.push(json!({"name": volume, "hostPath": {"path": path}}));
            mounts.push(json!({"name": volume, "mountPath": path, "readOnly": true}));
        }
        container["name"] = json!(name);
        container["image"] = json!("localhost/pause:1");
        container["volumeMounts"] = json!(mounts);
        // Without a request, a container gets almost no CPU time beside busy replicas.
        container["resources"] = json!({"requests": {"cpu": "100m"}});
        let template = json!({
            "metadata": {"labels": {"app": name}, "annotations": annotations},
            "spec": {
                "shareProcessNamespace": true,
                "containers": [container],
                "volumes": volumes,
            },
        });
        let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": template});
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})
            .to_string()
    }
}

/// A PostgreSQL server behind the Service `postgresql`, with the user `orders`.
pub(super) struct Database<'a> {
    shop: Shop<'a>,
}

impl<'a> Database<'a> {
    /// Starts the server, and applies Pyramid's migration and `schema`.
    pub(super) async fn start(
        shop: &Shop<'a>,
        programs: &HostPrograms,
        schema: &str,
    ) -> anyhow::Result<Self> {
        Self::start_with_sql_of(&program("pyramid")?, shop, programs, schema).await
    }

    /// Works like [`Self::start`], with the migration that `cli` prints.
    pub(super) async fn start_with_sql_of(
        cli: &Path,
        shop: &Shop<'a>,
        programs: &HostPrograms,
        schema: &str,
    ) -> anyhow::Result<Self> {
        let service = json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "postgresql"},
            "spec": {"selector": {"app": "postgresql"}, "ports": [{"port": 5432}]},
        });
        shop.apply(&service.to_string()).await?;
        let server = json!({
            "command": ["/bin/sh", "-c", POSTGRESQL_SCRIPT],
            "securityContext": {"runAsUser": 65534, "runAsGroup": 65534},
            "readinessProbe": {"tcpSocket": {"port": 5432}, "periodSeconds": 1},
        });
        shop.apply(&programs.deployment("postgresql", &json!({}), server))
            .await?;
        shop.kubectl(&["rollout", "status", "deployment/postgresql", TIMEOUT_FLAG])
            .await?;
        let database = Self {
            shop: Shop {
                cluster: shop.cluster,
                namespace: shop.namespace,
            },
        };
        database.migrate(cli).await?;
        database.run_script(schema).await?;
        Ok(database)
    }

    /// Applies the migration that `cli` prints.
    pub(super) async fn migrate(&self, cli: &Path) -> anyhow::Result<()> {
        let print_sql = format!("'{}' sql postgresql", cli.display());
        let migration = self.shop.cluster.shell(&print_sql).await?;
        self.run_script(&migration).await
    }

    /// Returns a connection string that also works in a connected cluster.
    pub(super) async fn shared_url(&self) -> anyhow::Result<String> {
        let address = self.address().await?;
        Ok(format!("host={address} user=orders dbname=postgres"))
    }

    /// Creates the role `app`, which has no privileges and needs TLS and SCRAM. Returns the Secrets
    /// `NAME-app` and `NAME-ca` in the shape of `CloudNativePG`. They work in a connected cluster too.
    pub(super) async fn create_app_role(&self, name: &str) -> anyhow::Result<[Value; 2]> {
        let address = self.address().await?;
        let mut params = CertificateParams::new([])?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new([address.to_string()])?.signed_by(&key, &ca)?;
        self.shell(
            REQUIRE_TLS_SCRIPT,
            &[&certificate.pem(), &key.serialize_pem()],
        )
        .await?;
        self.query("CREATE ROLE app LOGIN PASSWORD 'tea'; SELECT pg_reload_conf()")
            .await?;

        let server = self.server().await?;
        let app = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": format!("{name}-app")},
            "type": "kubernetes.io/basic-auth",
            "stringData": {
                "username": "app",
                "password": "tea",
                "uri": format!("postgresql://app:tea@{server}/postgres"),
            },
        });
        let authority = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": format!("{name}-ca")},
            "stringData": {"ca.crt": ca.pem(), "ca.key": ca.key().serialize_pem()},
        });
        Ok([app, authority])
    }

    /// Appends a rule to `pg_hba.conf`.
    pub(super) async fn allow(&self, rule: &str) -> anyhow::Result<()> {
        self.shell(r#"echo "$0" >>/data/db/pg_hba.conf"#, &[rule])
            .await?;
        self.query("SELECT pg_reload_conf()").await.map(drop)
    }

    /// Returns the address that the server's certificate names, with the port.
    pub(super) async fn server(&self) -> anyhow::Result<SocketAddr> {
        Ok(SocketAddr::new(self.address().await?, 5432))
    }

    async fn address(&self) -> anyhow::Result<IpAddr> {
        let pods = ["pods", "--selector=app=postgresql"];
        let address = self.shop.get(&pods, "{.items[0].status.podIP}").await?;
        Ok(address.parse()?)
    }

    /// Returns the rows of a query, with `|` between the columns.
    pub(super) async fn query(&self, sql: &str) -> anyhow::Result<String> {
        let psql = "set -- \"$0\" /usr/lib/postgresql/*/bin/psql; \
                    exec \"$2\" -XAt -h 127.0.0.1 -U orders -c \"$1\" postgres";
        self.shell(psql, &[sql]).await
    }

    /// Runs statements that may be too long for an argument, as the migration is.
    async fn run_script(&self, sql: &str) -> anyhow::Result<()> {
        let psql = "set -- /usr/lib/postgresql/*/bin/psql; \
                    exec \"$1\" -Xq1 -v ON_ERROR_STOP=1 -h 127.0.0.1 -U orders -f - postgres";
        let namespace = format!("--namespace={}", self.shop.namespace);
        let exec = [
            "exec",
            "--stdin",
            &namespace,
            "deployment/postgresql",
            "--",
            "/bin/sh",
            "-c",
            psql,
        ];
        let output = self.shop.cluster.try_kubectl(&exec, Some(sql)).await?;
        ensure!(output.success, "psql has failed: {}", output.stderr);
        Ok(())
    }

    /// Runs a script in the server's container. Its arguments start at `$0`.
    async fn shell(&self, script: &str, arguments: &[&str]) -> anyhow::Result<String> {
        let exec = [
            "exec",
            "deployment/postgresql",
            "--",
            "/bin/sh",
            "-c",
            script,
        ];
        let printed = self.shop.kubectl(&[&exec[..], arguments].concat()).await?;
        Ok(printed.trim().to_owned())
    }
}
