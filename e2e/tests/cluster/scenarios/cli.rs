//! Tests the CLI from outside the cluster, with nothing but a kubeconfig.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{CommandOutput, DEADLINE, TestDir, capture_output, program};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::SYSTEM_NAMESPACE;
use super::shop::Shop;

const NAMESPACE: &str = "outside";

/// A user with the `edit` role in one namespace, like a typical developer.
pub(super) struct CliUser {
    /// Holds the user's kubeconfig and home directory.
    dir: TestDir,
}

impl CliUser {
    pub(super) async fn new(cluster: &Cluster, namespace: &str) -> anyhow::Result<Self> {
        let dir = TestDir::new()?;
        let user = Self { dir };
        let config = user.kubeconfig().display().to_string();
        let admin = cluster.kubeconfig().display().to_string();
        cluster
            .shell(&format!(
                "kubectl create serviceaccount alice --namespace {namespace}
                 kubectl create rolebinding alice --namespace {namespace} --clusterrole=edit \
                   --serviceaccount={namespace}:alice
                 token=$(kubectl create token alice --namespace {namespace})
                 cp {admin} {config}
                 export KUBECONFIG={config}
                 kubectl config set-credentials alice --token=\"$token\"
                 kubectl config set-context --current --user=alice --namespace={namespace}"
            ))
            .await?;
        Ok(user)
    }

    fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig")
    }

    fn command(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .env_clear()
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
            .env("KUBECONFIG", self.kubeconfig())
            .env("HOME", self.dir.join("home"));
        command.current_dir(std::env::temp_dir());
        command
    }

    /// Runs a script as this user, and returns its standard output.
    pub(super) async fn shell(&self, cluster: &Cluster, script: &str) -> anyhow::Result<String> {
        let script = format!(
            "export KUBECONFIG={} HOME={} PATH={}:$PATH\nunset XDG_CACHE_HOME\ncd {}\n{script}",
            self.kubeconfig().display(),
            self.dir.join("home").display(),
            program("pyramid")?.with_file_name("").display(),
            self.dir.join(".").display()
        );
        cluster.shell(&script).await
    }

    /// Runs the CLI and returns its result, even if it fails.
    pub(super) async fn try_pyramid(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
        capture_output(&mut self.command(&program("pyramid")?, arguments), None).await
    }

    /// Runs the CLI and returns its standard output.
    pub(super) async fn pyramid(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let result = self.try_pyramid(arguments).await?;
        ensure!(result.success, "{arguments:?}: {result:?}");
        Ok(result.stdout)
    }
}

/// A user creates a stream, obtains the missing permission with the command that the error
/// suggests, appends, reads, follows and removes the stream.
pub(crate) async fn cli_needs_only_a_kubeconfig(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, NAMESPACE).await?;
    let alice = CliUser::new(cluster, NAMESPACE).await?;
    let output = alice.pyramid(&["stream", "create", "orders"]).await?;
    ensure!(output == "created stream outside/orders\n", "{output}");

    let append = ["stream", "append", "orders", "tea", "coffee"];
    let refused = alice.try_pyramid(&append).await?;
    let fix = refused
        .stderr
        .split('`')
        .find(|quoted| quoted.starts_with("kubectl create"));
    let fix = fix.with_context(|| format!("no command in {refused:?}"))?;
    ensure!(
        fix.contains("pyramid-connect") && fix.contains(SYSTEM_NAMESPACE),
        "{fix}"
    );
    let checked = alice.try_pyramid(&["install-check"]).await?;
    ensure!(
        !checked.success && checked.stdout.contains(fix),
        "{checked:?}"
    );
    cluster.shell(fix).await?;

    let output = alice.pyramid(&append).await?;
    ensure!(output.starts_with("appended 2 records "), "{output}");
    let checked = alice.pyramid(&["install-check"]).await?;
    ensure!(
        !checked.contains("FAILED") && checked.contains("certificates are issued"),
        "{checked}"
    );
    use_stream(&alice).await?;

    let output = alice.pyramid(&["stream", "rm", "orders", "--yes"]).await?;
    ensure!(output.contains("deletionPolicy Retain"), "{output}");
    // The operator updates the bootstrap ConfigMap asynchronously.
    let not_found = "stream orders not found in namespace outside";
    let gone = async || {
        let result = alice.try_pyramid(&["stream", "tail", "orders"]).await?;
        Ok(result.stderr.contains(not_found))
    };
    cluster
        .wait_for("the stream is gone", DEADLINE, gone)
        .await?;
    let binding = "pyramid-connect:system:serviceaccount:outside:alice";
    cluster
        .kubectl(&[
            "delete",
            "rolebinding",
            binding,
            "--namespace",
            SYSTEM_NAMESPACE,
        ])
        .await?;
    shop.delete().await
}

async fn use_stream(alice: &CliUser) -> anyhow::Result<()> {
    let file = alice.dir.join("orders.txt");
    std::fs::write(&file, "milk\nsugar\n")?;
    let path = file.display().to_string();
    alice
        .pyramid(&["stream", "append", "orders", "--file", &path])
        .await?;
    let read = alice.pyramid(&["stream", "read", "orders"]).await?;
    ensure!(read == "tea\ncoffee\nmilk\nsugar\n", "{read}");
    let listed = alice.pyramid(&["stream", "ls", "--output", "json"]).await?;
    ensure!(listed.contains(r#""name":"outside/orders""#), "{listed}");
    ensure!(listed.contains(r#""next_offset":4"#), "{listed}");

    // The CLI also works under the name of a kubectl plugin.
    let plugin = alice.dir.join("kubectl-pyramid");
    std::os::unix::fs::symlink(program("pyramid")?, &plugin)?;
    let mut follow = alice.command(&plugin, &["stream", "tail", "orders", "--last", "1", "-f"]);
    let mut following = follow.stdout(Stdio::piped()).spawn()?;
    let output = following
        .stdout
        .take()
        .context("standard output is not piped")?;
    let mut lines = BufReader::new(output).lines();
    let mut next = async || anyhow::Ok(timeout(DEADLINE, lines.next_line()).await??);
    ensure!(next().await?.as_deref() == Some("sugar"));
    alice
        .pyramid(&["stream", "append", "orders", "bread"])
        .await?;
    ensure!(next().await?.as_deref() == Some("bread"));
    following.kill().await?;

    // The cached key must be readable only by its owner.
    let keys = "find home -name tls.key -follow -type f ! -perm 600 -o -name '*.lock' ! -perm 600";
    let mut find = Command::new("sh");
    let found = find
        .args(["-c", keys])
        .current_dir(alice.dir.join("."))
        .output()
        .await?;
    ensure!(
        found.status.success() && found.stdout.is_empty(),
        "{found:?}"
    );
    Ok(())
}
