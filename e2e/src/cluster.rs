//! A real Kubernetes of three nodes on this machine, without an image registry.
//!
//! All of a cluster lies in one state directory, and follows from it: names, addresses, certificates,
//! data, logs. The control plane, the object store and each node are [`unit`](mod@unit)s, which the kernel ends
//! as a whole; their [`network`] has no way out. `pyramid-cluster up` leaves a cluster running for
//! people, [`Cluster::start`] binds one to a test, and both are taken down by what the state
//! directory says.
//!
//! What the programs need, found by trying Kubernetes 1.35 with containerd 1.6:
//!
//! - A namespace of the network is entered with `nsenter`: `ip netns exec` mounts another `/sys`, and
//!   the control groups are gone.
//! - Kubelets set limits of the machine's kernel. They are written down before and restored.
//!
//! Nodes and Pods have IPv4 and IPv6 addresses, and Services have IPv4 unless they name a family. With
//! `PYRAMID_IPV6_ONLY=1` in the environment, a cluster starts with IPv6 alone.
//!
//! What needs no nodes has an [`ApiServer`] alone, on loopback, which any user may start.
//!
//! Absent on purpose: network policies, which the plugins do not enforce; load balancers; Ingress.
//!
//! The chart, as the quickstart installs it: commands for [`Cluster::shell`](super::Cluster::shell).
//!
//! What users do: kubectl and helm, as their own processes.
//!
//! Pods that die without a word to Kubernetes.
//!
//! What tells why something failed, collected before it is gone.
//!
//! What a cluster leaves on the machine while it runs, so that a test can look for it afterwards.

mod api_server;
mod audit;
mod certificates;
mod control_plane;
mod host;
mod layout;
mod node;
mod s3;
mod tools;
mod unit;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures::future::try_join_all;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

pub use self::api_server::ApiServer;
pub use self::audit::{Call, Grant};
use self::host::Keeper;
use self::layout::Layout;
pub use self::layout::{NODES, node_name};
pub use self::s3::{BUCKET, ENDPOINT, S3};
use self::tools::Tools;
use self::unit::Process;
use crate::metrics;
use crate::process::{DEADLINE, finish, run, said, tell};
use crate::seaweed::Credentials;

/// What every cluster has.
const BASE: &str = include_str!("../cluster/manifests/base.yaml");
/// One volume of a node.
const VOLUME: &str = include_str!("../cluster/manifests/volume.yaml");

/// A cluster that runs.
#[derive(Debug)]
pub struct Cluster {
    layout: Layout,
    tools: Tools,
    /// Of a cluster that ends with this.
    keeper: Option<Keeper>,
}

impl Cluster {
    /// Starts a cluster that goes on after this process. If it runs already, it gets the images as
    /// they are now. What is left of an earlier one is removed first.
    ///
    /// # Errors
    /// Something is missing, which the error tells how to get; or a part does not serve: logs are
    /// kept and named.
    pub async fn up(state: &Path) -> anyhow::Result<Self> {
        let mut cluster = Self::new(state)?;
        if cluster.runs() {
            cluster.import_images(&cluster.tools.images()?).await?;
            return Ok(cluster);
        }
        if let Err(error) = cluster.begin().await {
            let folder = tempfile::Builder::new().prefix("pyramid-cluster-").tempdir()?.keep();
            cluster.collect(&folder).await?;
            Self::down(state).await?;
            return Err(error.context(format!("logs are in {}", folder.display())));
        }
        Ok(cluster)
    }

    /// Starts a cluster that ends with this process, or when it is dropped. If the test panics,
    /// logs and descriptions are kept and their folder is named.
    ///
    /// # Errors
    /// As [`Self::up`].
    pub async fn start(state: &Path) -> anyhow::Result<Self> {
        let mut cluster = Self::new(state)?;
        ensure!(!cluster.runs(), "a cluster runs in {} already", state.display());
        cluster.keeper = Some(Keeper::start(cluster.layout.state())?);
        if let Err(error) = cluster.begin().await {
            let folder = cluster.fail()?;
            return Err(error.context(format!("logs are in {}", folder.display())));
        }
        Ok(cluster)
    }

    /// The cluster that runs in this directory.
    ///
    /// # Errors
    /// None does.
    pub fn open(state: &Path) -> anyhow::Result<Self> {
        let cluster = Self::new(state)?;
        ensure!(cluster.runs(), "no cluster runs in {}; start it first", state.display());
        Ok(cluster)
    }

    /// The cluster of this directory, whether it runs or not.
    ///
    /// # Errors
    /// There is none.
    pub fn attach(state: &Path) -> anyhow::Result<Self> {
        ensure!(state.exists(), "there is no cluster in {}", state.display());
        let cluster = Self::new(state)?;
        ensure!(cluster.layout.is_marked(), "there is no cluster in {}", state.display());
        Ok(cluster)
    }

    /// Ends what runs in this directory and removes all that belongs to it.
    ///
    /// # Errors
    /// Something does not go away.
    pub async fn down(state: &Path) -> anyhow::Result<()> {
        if !state.exists() {
            return Ok(());
        }
        let layout = Layout::of(state)?;
        if !layout.is_marked() {
            return Ok(());
        }
        for unit in unit::recorded(&layout)? {
            unit::end(&layout, &unit).await?;
        }
        for namespace in host::namespaces(&layout) {
            unit::end_all_in(&namespace).await?;
        }
        host::remove_network(&layout).await?;
        for number in 1..=NODES {
            unit::remove_cgroups(&node::containers(&layout, number)?).await?;
        }
        host::restore_sysctls(&layout)?;
        layout.remove()
    }

    /// Waits until the owner of this process has closed our standard input, and takes the cluster
    /// of this directory down.
    ///
    /// # Errors
    /// Something does not go away.
    pub async fn keep(state: &Path) -> anyhow::Result<()> {
        let folder = tokio::task::spawn_blocking(host::wait_for_the_owner).await??;
        if let Some(folder) = folder {
            Self::new(state)?.collect(&folder).await?;
        }
        Self::down(state).await
    }

    fn new(state: &Path) -> anyhow::Result<Self> {
        let tools = Tools::find()?;
        Ok(Self { layout: Layout::of(state)?, tools, keeper: None })
    }

    /// Whether it was started wholly, and all units run.
    fn runs(&self) -> bool {
        self.layout.has_served() && self.units().iter().all(|unit| unit::runs(&self.layout, unit))
    }

    fn units(&self) -> Vec<String> {
        let mut units = vec![control_plane::UNIT.to_owned(), s3::UNIT.to_owned()];
        units.extend((1..=NODES).map(node_name));
        units
    }

    /// Each unit, and whether it runs.
    #[must_use]
    pub fn status(&self) -> Vec<(String, bool)> {
        let status = |unit: String| {
            let runs = unit::runs(&self.layout, &unit);
            (unit, runs)
        };
        self.units().into_iter().map(status).collect()
    }

    async fn begin(&mut self) -> anyhow::Result<()> {
        let images = self.tools.images()?;
        Self::down(self.layout.state()).await?;
        // The directory went with the cluster before, which may have had other IP families.
        self.layout = Layout::of(self.layout.state())?;
        let layout = &self.layout;
        layout.mark()?;
        host::save_sysctls(layout)?;
        host::create_network(layout).await?;
        certificates::write(layout)?;
        control_plane::unit(layout, &self.tools)?.start(layout).await?;
        for number in 1..=NODES {
            node::unit(layout, &self.tools, number)?.start(layout).await?;
        }
        let (serves, store, imported) = tokio::join!(
            self.wait_until_it_serves(),
            async { self.s3().start().await },
            self.import_images(&images),
        );
        serves.and(store).and(imported)?;
        layout.note_served()
    }

    async fn wait_until_it_serves(&self) -> anyhow::Result<()> {
        self.wait_for("the API server is ready", DEADLINE, async || {
            Ok(self.kubectl(&["get", "--raw", "/readyz"]).await? == "ok")
        })
        .await?;
        self.apply(&self.manifests()).await?;
        self.wait_for("all nodes are ready", DEADLINE, async || {
            Ok(self.ready_nodes().await? == usize::from(NODES))
        })
        .await?;
        let dns = format!("{}:{}", self.layout.plane_for_host(), control_plane::DNS_READY_PORT);
        self.wait_for("DNS is ready", DEADLINE, async || {
            Ok(metrics::page(&dns, "/ready").await? == "OK")
        })
        .await
    }

    fn manifests(&self) -> String {
        let Credentials { access_key, secret_key } = Credentials::admin();
        let plane = self.layout.first_family().plane();
        let mut manifests = BASE
            .replace("{plane}", &plane.to_string())
            .replace("{address_type}", if plane.is_ipv4() { "IPv4" } else { "IPv6" })
            .replace("{access_key}", &access_key)
            .replace("{secret_key}", &secret_key);
        for number in 1..=NODES {
            for volume in 1..=node::VOLUMES {
                let path = node::volume_path(&self.layout, number, volume);
                manifests += &VOLUME
                    .replace("{node}", &node_name(number))
                    .replace("{volume}", &volume.to_string())
                    .replace("{path}", &path.display().to_string());
            }
        }
        manifests
    }

    /// How many nodes are ready.
    ///
    /// # Errors
    /// The API server does not answer.
    pub async fn ready_nodes(&self) -> anyhow::Result<usize> {
        let jsonpath = "jsonpath={.items[*].status.conditions[?(@.type=='Ready')].status}";
        let states = self.kubectl(&["get", "nodes", "-o", jsonpath]).await?;
        Ok(states.split_whitespace().filter(|state| *state == "True").count())
    }

    /// Gives the images of these archives to every node.
    ///
    /// # Errors
    /// A node does not take one.
    pub async fn import_images(&self, archives: &[PathBuf]) -> anyhow::Result<()> {
        let nodes = (1..=NODES).map(|number| async move {
            let node = Node { cluster: self, number };
            for archive in archives {
                node.import_image(archive).await?;
            }
            anyhow::Ok(())
        });
        try_join_all(nodes).await.map(drop)
    }

    /// Gives an image that every node has one more name.
    ///
    /// # Errors
    /// A node has no such image.
    pub async fn tag_image(&self, image: &str, name: &str) -> anyhow::Result<()> {
        for number in 1..=NODES {
            let socket = node::socket(&self.layout, number).display().to_string();
            let tag = ["images", "tag", "--force", image, name];
            run("ctr", &[&["-a", &socket, "-n", "k8s.io"], &tag[..]].concat()).await?;
        }
        Ok(())
    }

    /// A node, from 1 on.
    ///
    /// # Errors
    /// There is none of this number.
    pub fn node(&self, number: u8) -> anyhow::Result<Node<'_>> {
        ensure!((1..=NODES).contains(&number), "there are {NODES} nodes, and no {number}");
        Ok(Node { cluster: self, number })
    }

    /// The node of this name.
    ///
    /// # Errors
    /// There is none of this name.
    pub fn node_named(&self, name: &str) -> anyhow::Result<Node<'_>> {
        let number = (1..=NODES).find(|number| node_name(*number) == name);
        self.node(number.with_context(|| format!("there is no node {name}"))?)
    }

    /// The calls since the cluster was started, oldest first.
    ///
    /// # Errors
    /// The log cannot be read, or its begin is not kept any more.
    pub fn calls(&self) -> anyhow::Result<Vec<Call>> {
        audit::read_calls(&self.layout)
    }

    /// Returns the RBAC grants that name a service account of this namespace.
    ///
    /// # Errors
    /// The server did not answer, or a role is not as expected.
    pub async fn grants(&self, namespace: &str) -> anyhow::Result<Vec<Grant>> {
        let kinds = "clusterroles,clusterrolebindings,roles,rolebindings";
        let listed = self.kubectl_json(&["get", kinds, "--all-namespaces"]).await?;
        let items = listed.get("items").cloned().unwrap_or_default();
        Ok(audit::granted(&serde_json::from_value::<Vec<audit::Access>>(items)?, namespace))
    }

    /// The object store.
    #[must_use]
    pub fn s3(&self) -> S3<'_> {
        S3 { layout: &self.layout }
    }

    /// Where the API server, and nothing else of the cluster, finds servers of this process.
    #[must_use]
    pub fn host(&self) -> Ipv4Addr {
        self.layout.host()
    }

    /// How kubectl and helm reach it.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.layout.kubeconfig("admin")
    }

    /// The line that gives a shell kubectl and helm.
    #[must_use]
    pub fn shell_line(&self) -> String {
        let (config, tools) = (self.kubeconfig(), self.tools.folder());
        let Credentials { access_key, secret_key } = Credentials::admin();
        format!(
            "export KUBECONFIG={} PATH={}:$PATH S3_ENDPOINT={ENDPOINT} S3_BUCKET={BUCKET} \
             S3_ACCESS_KEY={access_key} S3_SECRET_KEY={secret_key}",
            config.display(),
            tools.display()
        )
    }

    /// Has the keeper collect what tells why this failed.
    fn fail(&mut self) -> anyhow::Result<PathBuf> {
        let folder = tempfile::Builder::new().prefix("pyramid-cluster-").tempdir()?.keep();
        if let Some(keeper) = &mut self.keeper {
            keeper.collect_into(&folder);
        }
        Ok(folder)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.keeper.is_some() && std::thread::panicking() {
            match self.fail() {
                Ok(folder) => tell(&format!("logs of the cluster: {}", folder.display())),
                Err(error) => tell(&format!("logs of the cluster are not kept: {error}")),
            }
        }
    }
}

/// A node of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    cluster: &'a Cluster,
    number: u8,
}

impl Node<'_> {
    /// Its name in Kubernetes.
    #[must_use]
    pub fn name(&self) -> String {
        node_name(self.number)
    }

    /// Kills it as a power cut does: kubelet, containerd and the processes of its pods. What is on
    /// its disk stays.
    ///
    /// # Errors
    /// Its processes do not go.
    pub async fn kill(&self) -> anyhow::Result<()> {
        let layout = &self.cluster.layout;
        let containers = node::containers(layout, self.number)?;
        unit::end(layout, &self.name()).await?;
        unit::remove_cgroups(&containers).await
    }

    /// Starts it after [`Self::kill`].
    ///
    /// # Errors
    /// It cannot be started.
    pub async fn start(&self) -> anyhow::Result<()> {
        let Cluster { layout, tools, .. } = self.cluster;
        ensure!(!unit::runs(layout, &self.name()), "{} runs already", self.name());
        node::unit(layout, tools, self.number)?.start(layout).await
    }

    /// Cuts it off from everything but its own pods.
    ///
    /// # Errors
    /// The kernel's answer.
    pub async fn cut(&self) -> anyhow::Result<()> {
        host::set_link(&self.cluster.layout, self.number, false).await
    }

    /// Connects it again after [`Self::cut`].
    ///
    /// # Errors
    /// The kernel's answer.
    pub async fn join(&self) -> anyhow::Result<()> {
        host::set_link(&self.cluster.layout, self.number, true).await
    }

    /// Gives it the images of an archive.
    ///
    /// # Errors
    /// It does not take them.
    pub async fn import_image(&self, archive: &Path) -> anyhow::Result<()> {
        let socket = node::socket(&self.cluster.layout, self.number).display().to_string();
        self.cluster
            .wait_for("containerd serves", DEADLINE, async || {
                Ok(run("ctr", &["-a", &socket, "version"]).await.is_ok())
            })
            .await?;
        let archive = archive.display().to_string();
        let import = ["-a", &socket, "-n", "k8s.io", "images", "import", &archive];
        run("ctr", &import).await.map(drop)
    }
}

/// What the chart needs.
pub const PREPARE: &str = r#"
kubectl create namespace pyramid-system
kubectl --namespace pyramid-system create secret generic bucket \
  --from-literal=accessKeyId="$S3_ACCESS_KEY" --from-literal=secretAccessKey="$S3_SECRET_KEY"
"#;

/// Installs it; more values can be set behind it.
pub const INSTALL: &str = r#"
helm install pyramid helm/pyramid --namespace pyramid-system --wait --timeout 600s \
  --set defaultWriter.spec.objectStorage.bucket="$S3_BUCKET" \
  --set defaultWriter.spec.objectStorage.endpoint="$S3_ENDPOINT" \
  --set defaultWriter.spec.objectStorage.credentialsSecretRef.name=bucket"#;

/// Pause between two questions for a condition, at least and at most.
const ASK_PERIOD: Duration = Duration::from_millis(250);
const ASK_PERIOD_MAX: Duration = Duration::from_secs(2);

/// How a program ended that was expected to fail or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    pub success: bool,
    pub stdout: String,
    pub stderr: String,
}

impl Cluster {
    /// Runs `kubectl` as the administrator; its standard output.
    ///
    /// # Errors
    /// It failed; the error has what it said.
    pub async fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        said(self.kubectl_command().args(arguments), None).await
    }

    /// Runs `kubectl`, which may fail: what users see.
    ///
    /// # Errors
    /// It could not be started.
    pub async fn try_kubectl(
        &self,
        arguments: &[&str],
        input: Option<&str>,
    ) -> anyhow::Result<Ended> {
        let output = finish(self.kubectl_command().args(arguments), input).await?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Ended {
            success: output.status.success(),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        })
    }

    /// Runs `kubectl … -o json`; what it printed.
    ///
    /// # Errors
    /// It failed, or printed no JSON.
    pub async fn kubectl_json(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let text = said(self.kubectl_command().args(arguments).args(["-o", "json"]), None).await?;
        serde_json::from_str(&text).with_context(|| format!("kubectl printed {text:?}"))
    }

    /// `kubectl apply` of these documents.
    ///
    /// # Errors
    /// The server refused one; the error has its message.
    pub async fn apply(&self, yaml: &str) -> anyhow::Result<String> {
        said(self.kubectl_command().args(["apply", "-f", "-"]), Some(yaml)).await
    }

    /// Runs `helm`; its standard output.
    ///
    /// # Errors
    /// It failed; the error has what it said.
    pub async fn helm(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut helm = self.command("helm");
        for (name, folder) in [("CACHE", "cache"), ("CONFIG", "config"), ("DATA", "data")] {
            helm.env(format!("HELM_{name}_HOME"), self.layout.path("helm").join(folder));
        }
        said(helm.args(arguments), None).await
    }

    /// Runs lines of a shell as a user does who has evaluated the line that `up` printed, in the
    /// checkout; what they wrote to standard output.
    ///
    /// # Errors
    /// One failed; the error has what it said.
    pub async fn shell(&self, lines: &str) -> anyhow::Result<String> {
        let mut shell = Command::new("bash");
        let script = format!("set -euo pipefail\n{}\n{lines}", self.shell_line());
        shell.args(["-c", &script]).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        without_proxies(&mut shell);
        said(&mut shell, None).await
    }

    /// Asks again and again until the answer is yes. A question that fails is asked again, too:
    /// much fails while nodes and servers die and come back.
    ///
    /// The pauses are as long as the questions: most of those start a program, which a busy machine
    /// runs in the place of what they wait for.
    ///
    /// # Errors
    /// The answer was not yes within the time; the error has the last failure.
    pub async fn wait_for(
        &self,
        what: &str,
        within: Duration,
        mut condition: impl AsyncFnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let mut last = None;
        let asking = async {
            loop {
                let asked = Instant::now();
                match condition().await {
                    Ok(true) => return,
                    Ok(false) => last = None,
                    Err(error) => last = Some(error),
                }
                sleep(asked.elapsed().clamp(ASK_PERIOD, ASK_PERIOD_MAX)).await;
            }
        };
        let outcome = timeout(within, asking).await;
        outcome.map_err(|_elapsed| {
            let why = anyhow!("{what}: not within {within:?}");
            last.map_or(why, |last| last.context(format!("{what}: not within {within:?}")))
        })
    }

    /// Lists objects with `kubectl get --watch` until a line is as wanted: `get` is what to list,
    /// and how to print one object as one line. Each object is printed as it is now and after each
    /// change, so no state is missed, however short it is.
    ///
    /// Name a single object by a field selector, not by its name: kubectl may miss a change between
    /// reading it and watching it.
    ///
    /// # Errors
    /// No line was as wanted within the time; the error has the last one.
    pub async fn wait_for_line(
        &self,
        what: &str,
        within: Duration,
        get: &[&str],
        is_wanted: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        let mut last = String::new();
        let watching = async {
            loop {
                let mut kubectl = self.kubectl_command();
                kubectl.arg("get").args(get).arg("--watch").kill_on_drop(true);
                kubectl.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
                let mut child = kubectl.spawn().context("start kubectl")?;
                let output = child.stdout.take().context("standard output is a pipe")?;
                let mut lines = BufReader::new(output).lines();
                while let Some(line) = lines.next_line().await? {
                    if is_wanted(&line) {
                        return anyhow::Ok(());
                    }
                    last = line;
                }
                // The API server does not answer, or has ended the watch.
                let ended = child.wait_with_output().await?;
                last = String::from_utf8_lossy(&ended.stderr).into_owned();
                sleep(ASK_PERIOD).await;
            }
        };
        let outcome = timeout(within, watching).await;
        outcome.with_context(|| format!("{what}: not within {within:?}; the last was {last:?}"))?
    }

    fn kubectl_command(&self) -> Command {
        let mut kubectl = self.command("kubectl");
        kubectl.arg("--cache-dir").arg(self.layout.path("kubectl"));
        kubectl
    }

    fn command(&self, name: &str) -> Command {
        let mut command = Command::new(self.tools.program(name));
        command.env("KUBECONFIG", self.layout.kubeconfig("admin"));
        without_proxies(&mut command);
        command
    }
}

/// Nothing but the cluster is asked, whatever the machine uses to get out.
fn without_proxies(command: &mut Command) {
    for variable in ["HTTPS_PROXY", "HTTP_PROXY", "https_proxy", "http_proxy"] {
        command.env_remove(variable);
    }
}

impl Cluster {
    /// Kills all processes of a Pod at once: no hook of it runs, and no signal comes before. Its node
    /// soon starts them again, unless the Pod is deleted meanwhile.
    ///
    /// # Errors
    /// Nothing of it runs, it shares the network of its node, or the kernel's answer.
    pub async fn kill_pod(&self, namespace: &str, pod: &str) -> anyhow::Result<()> {
        let found = self.kubectl_json(&["get", "pod", pod, "--namespace", namespace]).await?;
        let shares = found.pointer("/spec/hostNetwork").and_then(Value::as_bool);
        ensure!(shares != Some(true), "{namespace}/{pod} shares the network of its node");
        for group in unit::cgroup_dirs(&containers(&found))? {
            // What holds the Pod together is in none of its containers, but in their network.
            if let Some(process) = unit::cgroup_processes(&group)?.first() {
                return unit::kill_all_beside(*process)
                    .with_context(|| format!("kill {namespace}/{pod}"));
            }
        }
        Err(anyhow::anyhow!("nothing of {namespace}/{pod} runs"))
    }
}

/// The ids of a Pod's containers, as containerd knows them.
fn containers(pod: &Value) -> Vec<String> {
    let lists = ["initContainerStatuses", "containerStatuses"];
    let states = lists
        .iter()
        .filter_map(|list| pod.pointer(&format!("/status/{list}"))?.as_array())
        .flatten();
    let ids = states.filter_map(|state| state["containerID"].as_str());
    ids.filter_map(|id| id.strip_prefix("containerd://")).map(str::to_owned).collect()
}

/// What is asked of the API server, and the file that gets the answer.
const QUESTIONS: [(&str, &[&str]); 6] = [
    ("objects.txt", &["get", "all,pv,pvc,configmaps,pyramid", "-A", "-o", "wide"]),
    ("events.txt", &["get", "events", "-A", "--sort-by=.lastTimestamp"]),
    ("pods.txt", &["describe", "pods", "-A"]),
    ("nodes.txt", &["describe", "nodes"]),
    ("pods.yaml", &["get", "pods", "-A", "-o", "yaml"]),
    ("pyramid.yaml", &["get", "pyramid", "-A", "-o", "yaml"]),
];

impl Cluster {
    /// Writes what the API server, the programs and the pods said into a folder.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub async fn collect(&self, folder: &Path) -> anyhow::Result<()> {
        std::fs::create_dir_all(folder).with_context(|| format!("make {}", folder.display()))?;
        for (file, question) in QUESTIONS {
            let mut question = question.to_vec();
            question.push("--request-timeout=10s");
            let ended = self.try_kubectl(&question, None).await?;
            std::fs::write(folder.join(file), ended.stdout + &ended.stderr)?;
        }
        copy(&self.layout.logs(), &folder.join("logs"))?;
        for node in 1..=NODES {
            let pods = self.layout.node(node).join("var-log/pods");
            copy(&pods, &folder.join(node_name(node)))?;
        }
        Ok(())
    }
}

/// Copies a folder with all in it. One that is not there is not copied.
fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let Ok(entries) = std::fs::read_dir(from) else { return Ok(()) };
    std::fs::create_dir_all(to)?;
    for entry in entries {
        let (from, to) = match entry {
            Ok(entry) => (entry.path(), to.join(entry.file_name())),
            Err(error) => return Err(error.into()),
        };
        if from.is_dir() {
            copy(&from, &to)?;
        } else if let Err(error) = std::fs::copy(&from, &to)
            // The log of a container that is removed meanwhile.
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(error.into());
        }
    }
    Ok(())
}

/// Processes, and places that the machine shares, of a cluster that ran.
#[derive(Clone, Debug)]
pub struct Traces {
    processes: Vec<Process>,
    places: Vec<PathBuf>,
}

impl Cluster {
    /// What it has on the machine now.
    ///
    /// # Errors
    /// The kernel does not tell.
    pub fn traces(&self) -> anyhow::Result<Traces> {
        let layout = &self.layout;
        let mut processes = unit::processes(layout)?;
        let mut containers = Vec::new();
        for number in 1..=NODES {
            containers.extend(node::containers(layout, number)?);
        }
        let groups = unit::cgroup_dirs(&containers)?;
        for group in &groups {
            processes.extend(unit::cgroup_processes(group)?);
        }
        let places = places(layout).into_iter().chain(groups).filter(|place| place.exists());
        Ok(Traces { processes, places: places.collect() })
    }
}

fn places(layout: &Layout) -> Vec<PathBuf> {
    let mut places =
        vec![layout.state().to_owned(), PathBuf::from("/sys/class/net").join(layout.host_link())];
    let namespaces = host::namespaces(layout);
    places.extend(namespaces.iter().map(|name| PathBuf::from("/run/netns").join(name)));
    places
}

impl Traces {
    /// What of it is there now, one word each.
    #[must_use]
    pub fn left(&self) -> Vec<String> {
        let processes = self.processes.iter().filter(|process| process.runs());
        let places = self.places.iter().filter(|place| place.exists());
        let processes = processes.map(|process| format!("process {}", process.id));
        processes.chain(places.map(|place| place.display().to_string())).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_are_told_by_the_ids_that_containerd_knows() {
        let pod = json!({"status": {
            "initContainerStatuses": [{"containerID": "containerd://a"}],
            "containerStatuses": [{"name": "waits"}, {"containerID": "containerd://b"}],
        }});
        assert_eq!(containers(&pod), ["a", "b"]);
        assert_eq!(containers(&json!({})), Vec::<String>::new());
    }
}
