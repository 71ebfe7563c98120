//! People outside of the cluster: a kubeconfig, the command `pyramid`, and nothing else.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::{Cluster, Ended};
use pyramid_e2e::process::{DEADLINE, Folder, program};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::SYSTEM;
use super::shop::Shop;

const NAMESPACE: &str = "outside";

/// Somebody who may edit in one namespace, as developers often may.
struct Person {
    /// With the kubeconfig, and a home directory.
    folder: Folder,
}

impl Person {
    async fn new(cluster: &Cluster) -> anyhow::Result<Self> {
        let folder = Folder::new()?;
        let person = Self { folder };
        let config = person.kubeconfig().display().to_string();
        let admin = cluster.kubeconfig().display().to_string();
        cluster
            .shell(&format!(
                "kubectl create serviceaccount alice --namespace {NAMESPACE}
                 kubectl create rolebinding alice --namespace {NAMESPACE} --clusterrole=edit \
                   --serviceaccount={NAMESPACE}:alice
                 token=$(kubectl create token alice --namespace {NAMESPACE})
                 cp {admin} {config}
                 export KUBECONFIG={config}
                 kubectl config set-credentials alice --token=\"$token\"
                 kubectl config set-context --current --user=alice --namespace={NAMESPACE}"
            ))
            .await?;
        Ok(person)
    }

    fn kubeconfig(&self) -> PathBuf {
        self.folder.join("kubeconfig")
    }

    fn command(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(arguments).env_clear().stdin(Stdio::null()).kill_on_drop(true);
        command.env("KUBECONFIG", self.kubeconfig()).env("HOME", self.folder.join("home"));
        command.current_dir(std::env::temp_dir());
        command
    }

    /// Runs the command, which may fail.
    async fn try_pyramid(&self, arguments: &[&str]) -> anyhow::Result<Ended> {
        let output = self.command(&program("pyramid")?, arguments).output().await?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Ended {
            success: output.status.success(),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        })
    }

    /// What the command printed.
    async fn pyramid(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let ended = self.try_pyramid(arguments).await?;
        ensure!(ended.success, "{arguments:?}: {ended:?}");
        Ok(ended.stdout)
    }
}

/// Creates a stream, is told which right is missing, gets it by that very command, appends, reads,
/// follows, and removes the stream.
pub(crate) async fn who_has_a_kubeconfig_needs_the_command_alone(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, NAMESPACE).await?;
    let alice = Person::new(cluster).await?;
    let said = alice.pyramid(&["stream", "create", "orders"]).await?;
    ensure!(said == "created stream outside/orders\n", "{said}");

    let append = ["stream", "append", "orders", "tea", "coffee"];
    let refused = alice.try_pyramid(&append).await?;
    let gives = refused.stderr.split('`').find(|quoted| quoted.starts_with("kubectl create"));
    let gives = gives.with_context(|| format!("no command in {refused:?}"))?;
    ensure!(gives.contains("pyramid-connect") && gives.contains(SYSTEM), "{gives}");
    let checked = alice.try_pyramid(&["install-check"]).await?;
    ensure!(!checked.success && checked.stdout.contains(gives), "{checked:?}");
    cluster.shell(gives).await?;

    let said = alice.pyramid(&append).await?;
    ensure!(said.starts_with("appended 2 records "), "{said}");
    let checked = alice.pyramid(&["install-check"]).await?;
    ensure!(
        !checked.contains("FAILED") && checked.contains("certificates are issued"),
        "{checked}"
    );
    uses_the_stream(&alice).await?;

    let said = alice.pyramid(&["stream", "rm", "orders", "--yes"]).await?;
    ensure!(said.contains("deletionPolicy Retain"), "{said}");
    // The operator tells the namespace a moment later.
    let there_is_none = "stream orders not found in namespace outside";
    let gone = async || {
        let ended = alice.try_pyramid(&["tail", "orders"]).await?;
        Ok(ended.stderr.contains(there_is_none))
    };
    cluster.wait_for("the stream is gone", DEADLINE, gone).await?;
    let binding = "pyramid-connect:system:serviceaccount:outside:alice";
    cluster.kubectl(&["delete", "rolebinding", binding, "--namespace", SYSTEM]).await?;
    shop.leave().await
}

async fn uses_the_stream(alice: &Person) -> anyhow::Result<()> {
    let file = alice.folder.join("orders.txt");
    std::fs::write(&file, "milk\nsugar\n")?;
    let path = file.display().to_string();
    alice.pyramid(&["stream", "append", "orders", "--file", &path]).await?;
    let read = alice.pyramid(&["stream", "read", "orders"]).await?;
    ensure!(read == "tea\ncoffee\nmilk\nsugar\n", "{read}");
    let listed = alice.pyramid(&["stream", "ls", "--output", "json"]).await?;
    ensure!(listed.contains(r#""name":"outside/orders""#), "{listed}");
    ensure!(listed.contains(r#""next_offset":4"#), "{listed}");

    // As a plugin of kubectl, which finds programs by their names.
    let plugin = alice.folder.join("kubectl-pyramid");
    std::os::unix::fs::symlink(program("pyramid")?, &plugin)?;
    let mut follow = alice.command(&plugin, &["tail", "orders", "-n", "1", "-f"]);
    let mut following = follow.stdout(Stdio::piped()).spawn()?;
    let output = following.stdout.take().context("standard output is a pipe")?;
    let mut lines = BufReader::new(output).lines();
    let mut next = async || anyhow::Ok(timeout(DEADLINE, lines.next_line()).await??);
    ensure!(next().await?.as_deref() == Some("sugar"));
    alice.pyramid(&["stream", "append", "orders", "bread"]).await?;
    ensure!(next().await?.as_deref() == Some("bread"));
    following.kill().await?;

    // The key is nobody else's.
    let keys = "find home -name tls.key -follow -type f ! -perm 600 -o -name '*.lock' ! -perm 600";
    let mut find = Command::new("sh");
    let found = find.args(["-c", keys]).current_dir(alice.folder.join(".")).output().await?;
    ensure!(found.status.success() && found.stdout.is_empty(), "{found:?}");
    Ok(())
}
