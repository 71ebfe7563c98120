//! A real three-node Kubernetes cluster on this machine that needs no image registry.
//!
//! A cluster lives in one state directory, which holds its certificates, data and logs and
//! determines its names and addresses. The control plane, the object store and each node are
//! [`unit`](mod@unit)s that the kernel kills as a whole. Their network (see [`host`]) has no route
//! to the outside. `pyramid-cluster up` leaves a cluster running for interactive use, and
//! [`Cluster::start`] ties one to a test. Both are torn down using only the state directory.
//!
//! These constraints were found with Kubernetes 1.34 and 1.35, and containerd 1.6:
//!
//! - Network namespaces are entered with `nsenter`, because `ip netns exec` remounts `/sys` and
//!   hides the cgroups.
//! - Kubelets change sysctls of the host, so these are saved first and restored afterwards.
//!
//! Nodes and Pods are dual-stack, and Services use IPv4 unless they name a family. With
//! `PYRAMID_IPV6_ONLY=1` in the environment, a cluster starts with IPv6 only.
//!
//! Tests that need no nodes use a standalone [`ApiServer`] on loopback, which does not need root.
//!
//! The components have the settings of kubeadm wherever one host allows it. Load balancers and
//! Ingress are deliberately absent.

mod api_server;
mod audit;
mod certificates;
mod control_plane;
mod disruptions;
mod host;
mod layout;
mod node;
mod s3;
mod tools;
mod unit;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures::future::{select_all, try_join_all};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

pub use self::api_server::ApiServer;
pub use self::audit::{ApiCall, RbacGrant};
pub use self::disruptions::ExpectedCrashes;
use self::disruptions::{DisruptionLog, container_statuses, elements};
use self::host::CleanupProcess;
use self::layout::ClusterLayout;
pub use self::layout::{NODES, node_name};
pub use self::s3::{BUCKET, ENDPOINT, S3};
use self::tools::ToolPaths;
use self::unit::ProcessIdentity;
use crate::metrics;
use crate::process::{CommandOutput, DEADLINE, capture_output, capture_stdout, log_line, run};
use crate::seaweed::Credentials;

/// The objects that every cluster starts with.
const BASE_MANIFESTS: &str = include_str!("../tools/cluster/manifests/base.yaml");
/// The manifest template for one local volume of a node.
const VOLUME_TEMPLATE: &str = include_str!("../tools/cluster/manifests/volume.yaml");

/// A handle to a cluster.
#[derive(Debug)]
pub struct Cluster {
    layout: ClusterLayout,
    tools: ToolPaths,
    disruptions: Arc<Mutex<DisruptionLog>>,
    /// The task that fills `disruptions`.
    pod_watch: Option<AbortOnDropHandle<()>>,
    /// Tears the cluster down when this value is dropped. Only [`Self::start`] sets it.
    cleanup: Option<CleanupProcess>,
}

impl Cluster {
    /// Starts a cluster that outlives this process, after removing the remains of an earlier one.
    /// If the cluster is already running, this only imports the current images.
    ///
    /// # Errors
    /// Fails if a tool is missing or a component does not start. The error explains how to install
    /// the tool or where the logs are.
    pub async fn up(state: &Path) -> anyhow::Result<Self> {
        let mut cluster = Self::new(state)?;
        if cluster.is_running() {
            cluster.import_images(&cluster.tools.images()?).await?;
            return Ok(cluster);
        }
        if let Err(error) = cluster.boot().await {
            let dir = tempfile::Builder::new()
                .prefix("pyramid-cluster-")
                .tempdir()?
                .keep();
            cluster.collect(&dir).await?;
            Self::down(state).await?;
            return Err(error.context(format!("logs are in {}", dir.display())));
        }
        Ok(cluster)
    }

    /// Starts a cluster that is torn down when it is dropped or this process exits. If the test
    /// panics, logs and object descriptions are kept and their directory is printed.
    pub async fn start(state: &Path) -> anyhow::Result<Self> {
        let mut cluster = Self::new(state)?;
        ensure!(
            !cluster.is_running(),
            "a cluster is already running in {}",
            state.display()
        );
        cluster.cleanup = Some(CleanupProcess::start(cluster.layout.state())?);
        if let Err(error) = cluster.boot().await {
            let dir = cluster.collect_on_teardown()?;
            return Err(error.context(format!("logs are in {}", dir.display())));
        }
        Ok(cluster.with_pod_watch())
    }

    /// Opens the running cluster in this state directory.
    pub fn open(state: &Path) -> anyhow::Result<Self> {
        let cluster = Self::new(state)?;
        ensure!(
            cluster.is_running(),
            "no cluster is running in {}; start it first",
            state.display()
        );
        Ok(cluster.with_pod_watch())
    }

    /// Opens the cluster in this state directory, whether or not it is running.
    pub fn attach(state: &Path) -> anyhow::Result<Self> {
        ensure!(state.exists(), "no cluster found in {}", state.display());
        let cluster = Self::new(state)?;
        ensure!(
            cluster.layout.is_marked(),
            "no cluster found in {}",
            state.display()
        );
        Ok(cluster)
    }

    /// Stops the cluster in this state directory and removes everything that belongs to it.
    pub async fn down(state: &Path) -> anyhow::Result<()> {
        if !state.exists() {
            return Ok(());
        }
        let layout = ClusterLayout::from_state_dir(state)?;
        if !layout.is_marked() {
            return Ok(());
        }
        for unit in unit::started_units(&layout)? {
            unit::stop(&layout, &unit).await?;
        }
        for namespace in host::namespaces(&layout) {
            unit::kill_namespace_processes(&namespace).await?;
        }
        host::remove_network(&layout).await?;
        for number in 1..=NODES {
            unit::remove_cgroups(&node::containers(&layout, number)?).await?;
        }
        host::restore_sysctls(&layout)?;
        layout.remove()
    }

    /// Waits until the parent process closes standard input, then tears the cluster down.
    pub async fn run_cleanup_process(state: &Path) -> anyhow::Result<()> {
        let dir = tokio::task::spawn_blocking(host::wait_for_parent).await??;
        if let Some(dir) = dir {
            Self::new(state)?.collect(&dir).await?;
        }
        Self::down(state).await
    }

    fn new(state: &Path) -> anyhow::Result<Self> {
        let tools = ToolPaths::find()?;
        let layout = ClusterLayout::from_state_dir(state)?;
        Ok(Self {
            layout,
            tools,
            disruptions: Arc::default(),
            pod_watch: None,
            cleanup: None,
        })
    }

    /// Returns whether the addresses of a cluster in this state directory are unused on this host.
    pub fn has_free_addresses(state: &Path) -> anyhow::Result<bool> {
        let address = ClusterLayout::from_state_dir(state)?.host();
        Ok(std::net::UdpSocket::bind((address, 0)).is_err())
    }

    /// Watches all Pods, because an evicted one may be gone before [`Self::ensure_undisrupted`].
    #[expect(
        clippy::disallowed_methods,
        reason = "the task is aborted with the cluster"
    )]
    fn with_pod_watch(mut self) -> Self {
        let watches = disruptions::SOURCES.map(|source| {
            let kubectl = self.watch_command(&[source, &["-o=jsonpath={@}{'\\n'}"]].concat());
            let disruptions = Arc::clone(&self.disruptions);
            Box::pin(watch_lines(kubectl, move |line| {
                if let Some(object) = line.ok().and_then(|line| serde_json::from_str(line).ok()) {
                    disruptions.lock().observe(&object);
                }
                false
            }))
        });
        let task = tokio::spawn(async { drop(select_all(watches).await) });
        self.pod_watch = Some(AbortOnDropHandle::new(task));
        self
    }

    /// Lets the Pods whose names start with `prefix` exit and restart, but not run out of memory.
    pub fn expect_crashes(&self, namespace: &str, prefix: &str) -> ExpectedCrashes {
        self.disruptions.lock().expect_crashes(namespace, prefix)
    }

    /// Checks the Pods of all namespaces.
    ///
    /// # Errors
    /// Lists the evictions, restarts and OOM kills since the previous call, except those from
    /// [`Self::kill_pod`], [`Node::kill`] and [`Self::expect_crashes`].
    pub async fn ensure_undisrupted(&self) -> anyhow::Result<()> {
        let is_watching = self
            .pod_watch
            .as_ref()
            .is_some_and(|watch| !watch.is_finished());
        ensure!(is_watching, "the watch of the Pods is not running");
        // The watch may be behind.
        for source in disruptions::SOURCES {
            let list = self.kubectl_json(&[&["get"], source].concat()).await?;
            elements(&list, "/items").for_each(|object| self.disruptions.lock().observe(object));
        }
        let unexpected = self.disruptions.lock().take_unreported();
        ensure!(
            unexpected.is_empty(),
            "no test caused this:\n{}",
            unexpected.join("\n")
        );
        Ok(())
    }

    /// Returns whether startup completed and all units are still running.
    fn is_running(&self) -> bool {
        self.layout.is_started()
            && self
                .units()
                .iter()
                .all(|unit| unit::is_running(&self.layout, unit))
    }

    fn units(&self) -> Vec<String> {
        let mut units = vec![
            control_plane::UNIT_NAME.to_owned(),
            s3::UNIT_NAME.to_owned(),
        ];
        units.extend((1..=NODES).map(node_name));
        units
    }

    /// Returns the name of each unit and whether it is running.
    #[must_use]
    pub fn status(&self) -> Vec<(String, bool)> {
        let status = |unit: String| {
            let is_running = unit::is_running(&self.layout, &unit);
            (unit, is_running)
        };
        self.units().into_iter().map(status).collect()
    }

    async fn boot(&mut self) -> anyhow::Result<()> {
        let images = self.tools.images()?;
        Self::down(self.layout.state()).await?;
        // The directory was removed with the previous cluster, which may have used other IP
        // families.
        self.layout = ClusterLayout::from_state_dir(self.layout.state())?;
        let layout = &self.layout;
        layout.mark()?;
        host::save_sysctls(layout)?;
        host::create_network(layout).await?;
        certificates::write(layout)?;
        control_plane::unit(layout, &self.tools)?
            .start(layout)
            .await?;
        for number in 1..=NODES {
            node::unit(layout, &self.tools, number)?
                .start(layout)
                .await?;
        }
        let (ready, store, imported) = tokio::join!(
            self.wait_until_ready(),
            async { self.s3().start().await },
            self.import_images(&images),
        );
        ready.and(store).and(imported)?;
        unit::prioritize_containers()?;
        layout.mark_started()
    }

    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        self.wait_for("the API server is ready", DEADLINE, async || {
            Ok(self.kubectl(&["get", "--raw", "/readyz"]).await? == "ok")
        })
        .await?;
        self.apply(&self.manifests()).await?;
        self.wait_for("all nodes are ready", DEADLINE, async || {
            Ok(self.ready_nodes().await? == usize::from(NODES))
        })
        .await?;
        let dns = format!(
            "{}:{}",
            self.layout.control_plane_host_address(),
            control_plane::DNS_READY_PORT
        );
        self.wait_for("DNS is ready", DEADLINE, async || {
            Ok(metrics::fetch_page(&dns, "/ready").await? == "OK")
        })
        .await
    }

    fn manifests(&self) -> String {
        let Credentials {
            access_key,
            secret_key,
        } = Credentials::admin();
        let plane = self.layout.primary_family().control_plane();
        let mut manifests = BASE_MANIFESTS
            .replace("{plane}", &plane.to_string())
            .replace(
                "{address_type}",
                if plane.is_ipv4() { "IPv4" } else { "IPv6" },
            )
            .replace("{access_key}", &access_key)
            .replace("{secret_key}", &secret_key);
        for number in 1..=NODES {
            for volume in 1..=node::VOLUMES_PER_NODE {
                let path = node::volume_path(&self.layout, number, volume);
                manifests += &VOLUME_TEMPLATE
                    .replace("{node}", &node_name(number))
                    .replace("{volume}", &volume.to_string())
                    .replace("{path}", &path.display().to_string());
            }
        }
        manifests
    }

    /// Returns the number of ready nodes.
    pub async fn ready_nodes(&self) -> anyhow::Result<usize> {
        let jsonpath = "jsonpath={.items[*].status.conditions[?(@.type=='Ready')].status}";
        let states = self.kubectl(&["get", "nodes", "-o", jsonpath]).await?;
        Ok(states
            .split_whitespace()
            .filter(|state| *state == "True")
            .count())
    }

    /// Imports the images in these archives into every node.
    pub async fn import_images(&self, archives: &[PathBuf]) -> anyhow::Result<()> {
        let nodes = (1..=NODES).map(|number| async move {
            let node = Node {
                cluster: self,
                number,
            };
            for archive in archives {
                node.import_image(archive).await?;
            }
            anyhow::Ok(())
        });
        try_join_all(nodes).await.map(drop)
    }

    /// Adds the tag `name` to an image on every node.
    pub async fn tag_image(&self, image: &str, name: &str) -> anyhow::Result<()> {
        for number in 1..=NODES {
            let socket = node::socket(&self.layout, number).display().to_string();
            let tag = ["images", "tag", "--force", image, name];
            run(
                "ctr",
                &[&["-a", &socket, "-n", "k8s.io"], &tag[..]].concat(),
            )
            .await?;
        }
        Ok(())
    }

    /// Returns the node with this number, counting from 1.
    pub fn node(&self, number: u8) -> anyhow::Result<Node<'_>> {
        ensure!(
            (1..=NODES).contains(&number),
            "node {number} does not exist; there are {NODES}"
        );
        Ok(Node {
            cluster: self,
            number,
        })
    }

    /// Returns the node with this name.
    pub fn node_by_name(&self, name: &str) -> anyhow::Result<Node<'_>> {
        let number = (1..=NODES).find(|number| node_name(*number) == name);
        self.node(number.with_context(|| format!("node {name} not found"))?)
    }

    /// Returns all logged calls, oldest first. Fails if the start of the log was rotated away.
    pub fn api_calls(&self) -> anyhow::Result<Vec<ApiCall>> {
        audit::read_calls(&self.layout)
    }

    /// Returns the RBAC grants that name a service account of this namespace.
    pub async fn grants(&self, namespace: &str) -> anyhow::Result<Vec<RbacGrant>> {
        let kinds = "clusterroles,clusterrolebindings,roles,rolebindings";
        let listed = self
            .kubectl_json(&["get", kinds, "--all-namespaces"])
            .await?;
        let items = listed.get("items").cloned().unwrap_or_default();
        Ok(audit::collect_grants(
            &serde_json::from_value::<Vec<audit::RbacObject>>(items)?,
            namespace,
        ))
    }

    /// Lets the Pods of both clusters reach each other, and both object stores, by their IP addresses.
    pub async fn connect(&self, other: &Self) -> anyhow::Result<()> {
        host::connect(&self.layout, &other.layout).await
    }

    /// Cuts the Pods of a [connected](Self::connect) cluster off from this one's object store, or ends
    /// that. The responses are dropped, so a request that is under way can still take effect.
    pub async fn set_store_reachable(&self, from: &Self, is_reachable: bool) -> anyhow::Result<()> {
        host::set_route_to_pods(&self.layout, &from.layout, is_reachable).await
    }

    /// Returns the cluster's object store.
    #[must_use]
    pub fn s3(&self) -> S3<'_> {
        S3 {
            layout: &self.layout,
        }
    }

    /// Returns the address at which the API server, and only the API server, can reach this
    /// process.
    #[must_use]
    pub fn host(&self) -> Ipv4Addr {
        self.layout.host()
    }

    /// Returns the path of the administrator's kubeconfig.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.layout.kubeconfig("admin")
    }

    /// Returns a shell command that exports the environment for kubectl, helm and the object store.
    #[must_use]
    pub fn export_command(&self) -> String {
        let config = self.kubeconfig();
        let tools = self.tools.dir();
        let Credentials {
            access_key,
            secret_key,
        } = Credentials::admin();
        format!(
            "export KUBECONFIG={} PATH={}:$PATH S3_ENDPOINT={ENDPOINT} S3_BUCKET={BUCKET} \
             S3_ACCESS_KEY={access_key} S3_SECRET_KEY={secret_key}",
            config.display(),
            tools.display()
        )
    }

    /// Instructs the cleanup process to collect diagnostics and returns their directory.
    fn collect_on_teardown(&mut self) -> anyhow::Result<PathBuf> {
        let dir = tempfile::Builder::new()
            .prefix("pyramid-cluster-")
            .tempdir()?
            .keep();
        if let Some(cleanup) = &mut self.cleanup {
            cleanup.collect_into(&dir);
        }
        Ok(dir)
    }

    /// Runs `kubectl` as the administrator and returns its standard output.
    pub async fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        capture_stdout(self.kubectl_command().args(arguments), None).await
    }

    /// Runs `kubectl` and returns its output, even if it exits with an error.
    pub async fn try_kubectl(
        &self,
        arguments: &[&str],
        input: Option<&str>,
    ) -> anyhow::Result<CommandOutput> {
        capture_output(self.kubectl_command().args(arguments), input).await
    }

    /// Runs `kubectl` with `-o json` and parses its output.
    pub async fn kubectl_json(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let text = capture_stdout(
            self.kubectl_command().args(arguments).args(["-o", "json"]),
            None,
        )
        .await?;
        serde_json::from_str(&text).with_context(|| format!("kubectl printed {text:?}"))
    }

    /// Runs `kubectl apply` on these YAML documents.
    pub async fn apply(&self, yaml: &str) -> anyhow::Result<String> {
        capture_stdout(
            self.kubectl_command().args(["apply", "-f", "-"]),
            Some(yaml),
        )
        .await
    }

    /// Runs `helm` and returns its standard output.
    pub async fn helm(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut helm = self.command("helm");
        for (name, dir) in [("CACHE", "cache"), ("CONFIG", "config"), ("DATA", "data")] {
            helm.env(
                format!("HELM_{name}_HOME"),
                self.layout.path("helm").join(dir),
            );
        }
        capture_stdout(helm.args(arguments), None).await
    }

    /// Runs a bash script in the checkout with the environment of [`Self::export_command`], and
    /// returns its standard output.
    pub async fn shell(&self, lines: &str) -> anyhow::Result<String> {
        let mut shell = Command::new("bash");
        let script = format!("set -euo pipefail\n{}\n{lines}", self.export_command());
        shell
            .args(["-c", &script])
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        without_proxies(&mut shell);
        capture_stdout(&mut shell, None).await
    }

    /// Polls `condition` until it returns true. Errors are retried too, because many requests fail
    /// while nodes and servers restart.
    ///
    /// Each pause is four times as long as the preceding poll. Most polls start a process, which on
    /// a busy machine takes CPU time from the work being waited for.
    ///
    /// # Errors
    /// Fails on timeout, with the last error of `condition` as the cause.
    pub async fn wait_for(
        &self,
        what: &str,
        within: Duration,
        mut condition: impl AsyncFnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let mut last = None;
        let polling = async {
            loop {
                let poll_start = Instant::now();
                match condition().await {
                    Ok(true) => return,
                    Ok(false) => last = None,
                    Err(error) => last = Some(error),
                }
                sleep((poll_start.elapsed() * 4).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)).await;
            }
        };
        let outcome = timeout(within, polling).await;
        outcome.map_err(|_elapsed| {
            let why = anyhow!("{what}: not within {within:?}");
            last.map_or(why, |last| {
                last.context(format!("{what}: not within {within:?}"))
            })
        })
    }

    /// Runs `kubectl get --watch` until a line satisfies `is_wanted`. `get` selects the objects and
    /// prints each one as a single line. Objects are printed initially and after every change, so
    /// even short-lived states are observed.
    ///
    /// Select a single object with a field selector instead of its name. Otherwise kubectl may miss
    /// a change between reading the object and watching it.
    ///
    /// # Errors
    /// Fails on timeout, with the last line in the error.
    pub async fn wait_for_line(
        &self,
        what: &str,
        within: Duration,
        get: &[&str],
        is_wanted: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        let mut last = String::new();
        let watching = watch_lines(self.watch_command(get), |line| {
            let (Ok(text) | Err(text)) = line;
            text.clone_into(&mut last);
            line.is_ok_and(&is_wanted)
        });
        let outcome = timeout(within, watching).await;
        outcome.with_context(|| format!("{what}: not within {within:?}; last line was {last:?}"))?
    }

    fn watch_command(&self, get: &[&str]) -> Command {
        let mut kubectl = self.kubectl_command();
        kubectl
            .arg("get")
            .args(get)
            .arg("--watch")
            .kill_on_drop(true);
        kubectl
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        kubectl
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

    /// Sends SIGKILL to all processes of a Pod, without running hooks or sending SIGTERM first. The
    /// kubelet restarts them unless the Pod is deleted.
    ///
    /// # Errors
    /// Fails if the Pod is not running or uses the host network.
    pub async fn kill_pod(&self, namespace: &str, pod: &str) -> anyhow::Result<()> {
        let found = self
            .kubectl_json(&["get", "pod", pod, "--namespace", namespace])
            .await?;
        let host_network = found.pointer("/spec/hostNetwork").and_then(Value::as_bool);
        ensure!(
            host_network != Some(true),
            "{namespace}/{pod} uses the host network"
        );
        self.disruptions.lock().expect_kill(&found);
        for group in unit::cgroup_dirs(&containers(&found))? {
            // The sandbox process is in no container, but it shares their network namespace.
            if let Some(process) = unit::cgroup_processes(&group)?.first() {
                return unit::kill_pod_processes(*process)
                    .with_context(|| format!("kill {namespace}/{pod}"));
            }
        }
        Err(anyhow!("{namespace}/{pod} has no running process"))
    }

    /// Writes the cluster's objects and the logs of all components and Pods into a directory.
    pub async fn collect(&self, dir: &Path) -> anyhow::Result<()> {
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        for (file, arguments) in DIAGNOSTICS {
            let mut arguments = arguments.to_vec();
            arguments.push("--request-timeout=10s");
            let output = self.try_kubectl(&arguments, None).await?;
            std::fs::write(dir.join(file), output.stdout + &output.stderr)?;
        }
        copy(&self.layout.logs(), &dir.join("logs"))?;
        for node in 1..=NODES {
            let pods = self.layout.node(node).join("var-log/pods");
            copy(&pods, &dir.join(node_name(node)))?;
        }
        Ok(())
    }

    /// Records the processes and paths that the cluster currently occupies.
    pub fn footprint(&self) -> anyhow::Result<HostFootprint> {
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
        let paths = paths(layout)
            .into_iter()
            .chain(groups)
            .filter(|path| path.exists());
        Ok(HostFootprint {
            processes,
            paths: paths.collect(),
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.cleanup.is_some() && std::thread::panicking() {
            match self.collect_on_teardown() {
                Ok(dir) => log_line(&format!("cluster logs are kept in {}", dir.display())),
                Err(error) => log_line(&format!("failed to keep the cluster logs: {error}")),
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
    /// Returns the name of the Kubernetes Node.
    #[must_use]
    pub fn name(&self) -> String {
        node_name(self.number)
    }

    /// Kills the kubelet, containerd and all Pods of the node, like a power failure. Files are
    /// kept.
    pub async fn kill(&self) -> anyhow::Result<()> {
        let on_node = format!("--field-selector=spec.nodeName={}", self.name());
        let pods = self
            .cluster
            .kubectl_json(&["get", "pods", "--all-namespaces", &on_node])
            .await?;
        elements(&pods, "/items").for_each(|pod| self.cluster.disruptions.lock().expect_kill(pod));
        let layout = &self.cluster.layout;
        let containers = node::containers(layout, self.number)?;
        unit::stop(layout, &self.name()).await?;
        unit::remove_cgroups(&containers).await
    }

    /// Restarts the node after [`Self::kill`].
    pub async fn start(&self) -> anyhow::Result<()> {
        let Cluster { layout, tools, .. } = self.cluster;
        ensure!(
            !unit::is_running(layout, &self.name()),
            "{} is already running",
            self.name()
        );
        node::unit(layout, tools, self.number)?.start(layout).await
    }

    /// Partitions the node from everything except its own Pods.
    pub async fn partition(&self) -> anyhow::Result<()> {
        host::set_link(&self.cluster.layout, self.number, false).await
    }

    /// Reconnects the node after [`Self::partition`].
    pub async fn reconnect(&self) -> anyhow::Result<()> {
        host::set_link(&self.cluster.layout, self.number, true).await
    }

    /// Imports the images in an archive.
    pub async fn import_image(&self, archive: &Path) -> anyhow::Result<()> {
        let socket = node::socket(&self.cluster.layout, self.number)
            .display()
            .to_string();
        self.cluster
            .wait_for("containerd is ready", DEADLINE, async || {
                Ok(run("ctr", &["-a", &socket, "version"]).await.is_ok())
            })
            .await?;
        let archive = archive.display().to_string();
        let import = ["-a", &socket, "-n", "k8s.io", "images", "import", &archive];
        run("ctr", &import).await.map(drop)
    }
}

/// Shell commands that create the namespace and the Secret that the chart needs.
pub const PREPARE_SCRIPT: &str = r#"
kubectl create namespace pyramid-system
kubectl --namespace pyramid-system create secret generic bucket \
  --from-literal=accessKeyId="$S3_ACCESS_KEY" --from-literal=secretAccessKey="$S3_SECRET_KEY"
"#;

/// The shell command that installs the chart with its default values. More flags can be appended.
pub const INSTALL_COMMAND: &str = r#"
helm install pyramid helm/pyramid --namespace pyramid-system --wait --timeout 600s \
  --set defaultWriter.spec.objectStore.bucket="$S3_BUCKET" \
  --set defaultWriter.spec.objectStore.endpoint="$S3_ENDPOINT" \
  --set defaultWriter.spec.objectStore.credentialsSecretRef.name=bucket"#;

/// The minimum and maximum interval between two polls of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(4);

/// Passes each line of a watch to `is_last` until it returns true. If the watch ends, its error
/// output is passed, and it is started again.
async fn watch_lines(
    mut kubectl: Command,
    mut is_last: impl FnMut(Result<&str, &str>) -> bool,
) -> anyhow::Result<()> {
    loop {
        let mut child = kubectl.spawn().context("start kubectl")?;
        let output = child
            .stdout
            .take()
            .context("standard output is not piped")?;
        let mut lines = BufReader::new(output).lines();
        while let Some(line) = lines.next_line().await? {
            if is_last(Ok(&line)) {
                return Ok(());
            }
        }
        // The API server is unreachable or has closed the watch.
        let output = child.wait_with_output().await?;
        is_last(Err(&String::from_utf8_lossy(&output.stderr)));
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes the host's proxy settings, so that requests go directly to the cluster.
fn without_proxies(command: &mut Command) {
    for variable in ["HTTPS_PROXY", "HTTP_PROXY", "https_proxy", "http_proxy"] {
        command.env_remove(variable);
    }
}

/// Returns the containerd ids of a Pod's containers.
fn containers(pod: &Value) -> Vec<String> {
    let ids = container_statuses(pod).filter_map(|state| state["containerID"].as_str());
    ids.filter_map(|id| id.strip_prefix("containerd://"))
        .map(str::to_owned)
        .collect()
}

/// The diagnostic files and the kubectl arguments that produce them.
const DIAGNOSTICS: [(&str, &[&str]); 6] = [
    (
        "objects.txt",
        &["get", "all,pv,pvc,configmaps,pyramid", "-A", "-o", "wide"],
    ),
    (
        "events.txt",
        &["get", "events", "-A", "--sort-by=.lastTimestamp"],
    ),
    ("pods.txt", &["describe", "pods", "-A"]),
    ("nodes.txt", &["describe", "nodes"]),
    ("pods.yaml", &["get", "pods", "-A", "-o", "yaml"]),
    ("pyramid.yaml", &["get", "pyramid", "-A", "-o", "yaml"]),
];

/// Copies a directory recursively. A missing source directory is ignored.
fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let Ok(entries) = std::fs::read_dir(from) else {
        return Ok(());
    };
    std::fs::create_dir_all(to)?;
    for entry in entries {
        let entry = entry?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy(&from, &to)?;
        } else if let Err(error) = std::fs::copy(&from, &to)
            // A container's log may be removed concurrently.
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(error.into());
        }
    }
    Ok(())
}

/// The processes and paths that a cluster occupies on the host, for detecting leaks.
#[derive(Clone, Debug)]
pub struct HostFootprint {
    processes: Vec<ProcessIdentity>,
    paths: Vec<PathBuf>,
}

fn paths(layout: &ClusterLayout) -> Vec<PathBuf> {
    let mut paths = vec![
        layout.state().to_owned(),
        PathBuf::from("/sys/class/net").join(layout.host_link()),
    ];
    let namespaces = host::namespaces(layout);
    paths.extend(
        namespaces
            .iter()
            .map(|name| PathBuf::from("/run/netns").join(name)),
    );
    paths
}

impl HostFootprint {
    /// Describes each recorded process and path that still exists.
    #[must_use]
    pub fn remaining(&self) -> Vec<String> {
        let processes = self.processes.iter().filter(|process| process.is_running());
        let paths = self.paths.iter().filter(|path| path.exists());
        let processes = processes.map(|process| format!("process {}", process.id));
        processes
            .chain(paths.map(|path| path.display().to_string()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containerd_ids_are_extracted_from_pod_status() {
        let pod = json!({"status": {
            "initContainerStatuses": [{"containerID": "containerd://a"}],
            "containerStatuses": [{"name": "waits"}, {"containerID": "containerd://b"}],
        }});
        assert_eq!(containers(&pod), ["a", "b"]);
        assert_eq!(containers(&json!({})), Vec::<String>::new());
    }
}
