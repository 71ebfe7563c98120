//! The host resources of a cluster: network namespaces, sysctls and the cleanup process.
//!
//! The control plane has a network namespace with a bridge, and each node has one with a link to
//! that bridge. Pods reach each other through static routes. No default route exists and the
//! control plane does not forward, so no packet leaves the cluster. The host reaches the control
//! plane over a separate IPv4 link, to which nodes and Pods have no route.

use std::fmt::Write as _;
use std::io::{Read, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Stdio};

use anyhow::Context;

use crate::cluster::layout::{ClusterLayout, NODES};
use crate::network::batch;
use crate::process::{log_line, run};

/// Creates the network namespaces, links and routes.
pub(super) async fn create_network(layout: &ClusterLayout) -> anyhow::Result<()> {
    let mut namespaces = format!("netns add {}\n", layout.control_plane_namespace());
    for node in 1..=NODES {
        writeln!(namespaces, "netns add {}", layout.node_namespace(node))?;
    }
    batch(None, &namespaces).await?;

    let plane = layout.control_plane_namespace();
    let host = layout.host();
    let link = layout.host_link();
    let on_host = format!(
        "link add {link} type veth peer name host netns {plane}\n\
         addr add {host}/30 dev {link}\n\
         link set {link} up\n"
    );
    batch(None, &on_host).await?;
    batch(Some(&plane), &control_plane_ip_commands(layout)?).await?;
    for node in 1..=NODES {
        let namespace = layout.node_namespace(node);
        batch(Some(&namespace), &node_ip_commands(layout, node)?).await?;
        let forward = ["net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1"];
        let set = ["netns", "exec", &namespace, "sysctl", "-q", "-w"];
        run("ip", &[&set[..], &forward].concat()).await?;
    }
    Ok(())
}

fn control_plane_ip_commands(layout: &ClusterLayout) -> anyhow::Result<String> {
    let mut lines = format!(
        "link set lo up\n\
         link add bridge type bridge\n\
         link set bridge up\n\
         addr add {}/30 dev host\n\
         link set host up\n",
        layout.control_plane_host_address()
    );
    for family in layout.families() {
        writeln!(
            lines,
            "addr add {} dev bridge",
            with_prefix(family.control_plane())
        )?;
    }
    for node in 1..=NODES {
        let namespace = layout.node_namespace(node);
        writeln!(
            lines,
            "link add {} type veth peer name eth0 netns {namespace}",
            link_name(node)
        )?;
        writeln!(lines, "link set {} master bridge up", link_name(node))?;
        for family in layout.families() {
            writeln!(
                lines,
                "route add {} via {}",
                family.pods(node),
                family.node(node)
            )?;
        }
    }
    Ok(lines)
}

fn node_ip_commands(layout: &ClusterLayout, node: u8) -> anyhow::Result<String> {
    let mut lines = "link set lo up\nlink set eth0 up\n".to_owned();
    for family in layout.families() {
        writeln!(
            lines,
            "addr add {} dev eth0",
            with_prefix(family.node(node))
        )?;
        for other in (1..=NODES).filter(|other| *other != node) {
            writeln!(
                lines,
                "route add {} via {}",
                family.pods(other),
                family.node(other)
            )?;
        }
        // Processes on a node need a route to Services before kube-proxy rewrites the address.
        writeln!(
            lines,
            "route add {} via {}",
            family.services(),
            family.control_plane()
        )?;
    }
    Ok(lines)
}

/// Formats an address with its subnet prefix for `ip addr add`.
fn with_prefix(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{address}/24"),
        // Without `nodad`, duplicate address detection delays the address by a second.
        IpAddr::V6(address) => format!("{address}/64 nodad"),
    }
}

/// Returns the name of the bridge's end of the link to a node.
fn link_name(node: u8) -> String {
    format!("node-{node}")
}

/// Brings the link to a node up or down.
pub(super) async fn set_link(layout: &ClusterLayout, node: u8, up: bool) -> anyhow::Result<()> {
    let state = if up { "up" } else { "down" };
    let line = format!("link set {} {state}\n", link_name(node));
    batch(Some(&layout.control_plane_namespace()), &line).await
}

/// Joins the bridges of two clusters, so that their control planes, nodes and Pods reach each other.
pub(super) async fn connect(one: &ClusterLayout, other: &ClusterLayout) -> anyhow::Result<()> {
    let link = format!(
        "link add region type veth peer name region netns {}\n",
        other.control_plane_namespace()
    );
    batch(Some(&one.control_plane_namespace()), &link).await?;
    for (from, to) in [(one, other), (other, one)] {
        let plane = from.control_plane_namespace();
        batch(Some(&plane), "link set region master bridge up\n").await?;
        batch(Some(&plane), &routes_to(to, "bridge")?).await?;
        for node in 1..=NODES {
            batch(Some(&from.node_namespace(node)), &routes_to(to, "eth0")?).await?;
        }
    }
    Ok(())
}

/// Returns the commands that add routes to another cluster, whose nodes are on the link `device`.
fn routes_to(other: &ClusterLayout, device: &str) -> anyhow::Result<String> {
    let family = other.primary_family();
    let mut lines = format!("route add {} dev {device}\n", family.control_plane());
    for node in 1..=NODES {
        let address = family.node(node);
        writeln!(lines, "route add {address} dev {device}")?;
        writeln!(lines, "route add {} via {address}", family.pods(node))?;
    }
    Ok(lines)
}

/// Starts or stops dropping the packets from a control plane to the Pods of another cluster.
pub(super) async fn set_route_to_pods(
    from: &ClusterLayout,
    to: &ClusterLayout,
    up: bool,
) -> anyhow::Result<()> {
    let family = to.primary_family();
    let mut lines = String::new();
    for node in 1..=NODES {
        let pods = family.pods(node);
        if up {
            writeln!(lines, "route replace {pods} via {}", family.node(node))?;
        } else {
            writeln!(lines, "route replace blackhole {pods}")?;
        }
    }
    batch(Some(&from.control_plane_namespace()), &lines).await
}

/// Removes the network, even if it was only partly created.
pub(super) async fn remove_network(layout: &ClusterLayout) -> anyhow::Result<()> {
    let mut lines = String::new();
    if std::fs::exists(format!("/sys/class/net/{}", layout.host_link()))? {
        writeln!(lines, "link del {}", layout.host_link())?;
    }
    for namespace in namespaces(layout) {
        if std::fs::exists(format!("/run/netns/{namespace}"))? {
            writeln!(lines, "netns del {namespace}")?;
        }
    }
    batch(None, &lines).await
}

/// Returns the names of all network namespaces.
pub(super) fn namespaces(layout: &ClusterLayout) -> Vec<String> {
    let nodes = (1..=NODES).map(|node| layout.node_namespace(node));
    std::iter::once(layout.control_plane_namespace())
        .chain(nodes)
        .collect()
}

/// The sysctls that a kubelet changes at startup and does not restore.
const KUBELET_SYSCTLS: [&str; 6] = [
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
];

fn sysctl_backup_path(layout: &ClusterLayout, name: &str) -> PathBuf {
    layout.path("tunables").join(name.replace('/', "."))
}

fn sysctl_path(name: &str) -> PathBuf {
    Path::new("/proc/sys").join(name)
}

/// Saves the current values of the sysctls in the state directory.
pub(super) fn save_sysctls(layout: &ClusterLayout) -> anyhow::Result<()> {
    std::fs::create_dir_all(layout.path("tunables"))?;
    for name in KUBELET_SYSCTLS {
        std::fs::write(
            sysctl_backup_path(layout, name),
            std::fs::read_to_string(sysctl_path(name))?,
        )?;
    }
    Ok(())
}

/// Restores the saved values of the sysctls.
pub(super) fn restore_sysctls(layout: &ClusterLayout) -> anyhow::Result<()> {
    for name in KUBELET_SYSCTLS {
        // If the value was never saved, startup failed before any kubelet ran.
        let Ok(value) = std::fs::read_to_string(sysctl_backup_path(layout, name)) else {
            continue;
        };
        if std::fs::read_to_string(sysctl_path(name))? != value {
            std::fs::write(sysctl_path(name), value).with_context(|| format!("set {name}"))?;
        }
    }
    Ok(())
}

/// A process that tears the cluster down when its parent exits, however that happens.
///
/// It runs in its own session and does not receive Ctrl-C. It waits for the end of its standard
/// input, which comes when the parent closes the pipe or dies.
#[derive(Debug)]
pub(super) struct CleanupProcess {
    child: Child,
    input: Option<ChildStdin>,
}

impl CleanupProcess {
    /// Starts the cleanup process for a state directory.
    pub(super) fn start(state: &Path) -> anyhow::Result<Self> {
        let mut child = std::process::Command::new("setsid")
            .arg(program()?)
            .arg("keep")
            .arg("--state")
            .arg(state)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .context("start setsid")?;
        let input = child.stdin.take();
        Ok(Self { child, input })
    }

    /// Requests that diagnostics are collected into this directory before the teardown.
    pub(super) fn collect_into(&mut self, dir: &Path) {
        if let Some(input) = &mut self.input {
            // If the cleanup process has died, nothing can be collected.
            drop(writeln!(input, "{}", dir.display()));
        }
    }
}

impl Drop for CleanupProcess {
    fn drop(&mut self) {
        drop(self.input.take());
        match self.child.wait() {
            Ok(status) if status.success() => {}
            Ok(status) => log_line(&format!("cluster cleanup failed: {status}")),
            Err(error) => log_line(&format!("failed to wait for the cluster cleanup: {error}")),
        }
    }
}

/// Finds the `pyramid-cluster` binary, which cargo builds for every test of this crate.
fn program() -> anyhow::Result<PathBuf> {
    let this = std::env::current_exe().context("locate the current executable")?;
    // Binaries are in the profile directory, and tests are one level below it.
    let found = this
        .ancestors()
        .skip(1)
        .take(2)
        .map(|dir| dir.join("pyramid-cluster"));
    let program = found.into_iter().find(|program| program.is_file());
    program.context("pyramid-cluster not found; build it with `cargo build --workspace`")
}

/// Reads standard input to its end and returns the diagnostics directory, if one was sent.
pub(super) fn wait_for_parent() -> anyhow::Result<Option<PathBuf>> {
    let mut input = String::new();
    std::io::stdin().read_to_string(&mut input)?;
    Ok(input.lines().next_back().map(PathBuf::from))
}
