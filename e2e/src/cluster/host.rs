//! The network of a cluster, apart from the machine's.
//!
//! The control plane has a namespace with a bridge, each node one with a link to it. There are plain
//! routes between pods and no default route, and the control plane forwards nothing: no packet
//! leaves. The machine reaches the control plane over a link of its own, which always has IPv4; nodes
//! and pods have no route to it.
//!
//! Limits of the kernel that a kubelet sets, and which stay after it.
//!
//! Ends a cluster with the process that started it, however that process ends.
//!
//! The keeper is a process of its own session, which hears no Ctrl-C. It reads until the end of its
//! standard input, which comes when its owner closes it or dies, and then takes the cluster down.

use std::fmt::Write as _;
use std::io::{Read, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Stdio};

use anyhow::Context;
use tokio::process::Command;

use crate::cluster::layout::{Layout, NODES};
use crate::process::{run, said, tell};

/// Makes all of it.
///
/// # Errors
/// The kernel's answer.
pub(super) async fn create_network(layout: &Layout) -> anyhow::Result<()> {
    let mut namespaces = format!("netns add {}\n", layout.plane_namespace());
    for node in 1..=NODES {
        writeln!(namespaces, "netns add {}", layout.node_namespace(node))?;
    }
    batch(None, &namespaces).await?;

    let plane = layout.plane_namespace();
    let (host, link) = (layout.host(), layout.host_link());
    let on_host = format!(
        "link add {link} type veth peer name host netns {plane}\n\
         addr add {host}/30 dev {link}\n\
         link set {link} up\n"
    );
    batch(None, &on_host).await?;
    batch(Some(&plane), &on_plane(layout)?).await?;
    for node in 1..=NODES {
        let namespace = layout.node_namespace(node);
        batch(Some(&namespace), &on_node(layout, node)?).await?;
        let forward = ["net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1"];
        let set = ["netns", "exec", &namespace, "sysctl", "-q", "-w"];
        run("ip", &[&set[..], &forward].concat()).await?;
    }
    Ok(())
}

fn on_plane(layout: &Layout) -> anyhow::Result<String> {
    let mut lines = format!(
        "link set lo up\n\
         link add bridge type bridge\n\
         link set bridge up\n\
         addr add {}/30 dev host\n\
         link set host up\n",
        layout.plane_for_host()
    );
    for family in layout.families() {
        writeln!(lines, "addr add {} dev bridge", with_prefix(family.plane()))?;
    }
    for node in 1..=NODES {
        let namespace = layout.node_namespace(node);
        writeln!(lines, "link add {} type veth peer name eth0 netns {namespace}", link(node))?;
        writeln!(lines, "link set {} master bridge up", link(node))?;
        for family in layout.families() {
            writeln!(lines, "route add {} via {}", family.pods(node), family.node(node))?;
        }
    }
    Ok(lines)
}

fn on_node(layout: &Layout, node: u8) -> anyhow::Result<String> {
    let mut lines = "link set lo up\nlink set eth0 up\n".to_owned();
    for family in layout.families() {
        writeln!(lines, "addr add {} dev eth0", with_prefix(family.node(node)))?;
        for other in (1..=NODES).filter(|other| *other != node) {
            writeln!(lines, "route add {} via {}", family.pods(other), family.node(other))?;
        }
        // A node's own programs find a route to Services before kube-proxy changes the address.
        writeln!(lines, "route add {} via {}", family.services(), family.plane())?;
    }
    Ok(lines)
}

/// An address with the prefix of its subnet, for `ip addr add`.
fn with_prefix(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{address}/24"),
        // Without `nodad` the kernel looks for duplicates first, which takes a second.
        IpAddr::V6(address) => format!("{address}/64 nodad"),
    }
}

/// The bridge's end of the link to a node.
fn link(node: u8) -> String {
    format!("node-{node}")
}

/// Takes the link to a node down, or up again.
///
/// # Errors
/// The kernel's answer.
pub(super) async fn set_link(layout: &Layout, node: u8, up: bool) -> anyhow::Result<()> {
    let state = if up { "up" } else { "down" };
    let line = format!("link set {} {state}\n", link(node));
    batch(Some(&layout.plane_namespace()), &line).await
}

/// Removes all of it, also what is left of a part.
///
/// # Errors
/// The kernel's answer.
pub(super) async fn remove_network(layout: &Layout) -> anyhow::Result<()> {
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

/// The names of all network namespaces.
pub(super) fn namespaces(layout: &Layout) -> Vec<String> {
    let nodes = (1..=NODES).map(|node| layout.node_namespace(node));
    std::iter::once(layout.plane_namespace()).chain(nodes).collect()
}

/// Gives these lines to `ip`, in a namespace.
async fn batch(namespace: Option<&str>, lines: &str) -> anyhow::Result<()> {
    let mut ip = Command::new("ip");
    if let Some(namespace) = namespace {
        ip.args(["-n", namespace]);
    }
    said(ip.args(["-batch", "-"]), Some(lines)).await.map(drop)
}

/// What `kubelet` sets at its start.
const SET_BY_KUBELET: [&str; 6] = [
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
];

fn saved(layout: &Layout, name: &str) -> PathBuf {
    layout.path("tunables").join(name.replace('/', "."))
}

fn place(name: &str) -> PathBuf {
    Path::new("/proc/sys").join(name)
}

/// Writes them down.
///
/// # Errors
/// The state directory cannot be written.
pub(super) fn save_sysctls(layout: &Layout) -> anyhow::Result<()> {
    std::fs::create_dir_all(layout.path("tunables"))?;
    for name in SET_BY_KUBELET {
        std::fs::write(saved(layout, name), std::fs::read_to_string(place(name))?)?;
    }
    Ok(())
}

/// Sets them to what they were.
///
/// # Errors
/// The kernel's answer.
pub(super) fn restore_sysctls(layout: &Layout) -> anyhow::Result<()> {
    for name in SET_BY_KUBELET {
        // A cluster that came not so far has changed none.
        let Ok(value) = std::fs::read_to_string(saved(layout, name)) else { continue };
        if std::fs::read_to_string(place(name))? != value {
            std::fs::write(place(name), value).with_context(|| format!("set {name}"))?;
        }
    }
    Ok(())
}

#[derive(Debug)]
pub(super) struct Keeper {
    child: Child,
    input: Option<ChildStdin>,
}

impl Keeper {
    /// Starts the keeper of a state directory.
    ///
    /// # Errors
    /// Its program is not there.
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

    /// Has it collect what tells why a test failed, before it takes the cluster down.
    pub(super) fn collect_into(&mut self, folder: &Path) {
        if let Some(input) = &mut self.input {
            // A keeper that has died collects nothing.
            drop(writeln!(input, "{}", folder.display()));
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        drop(self.input.take());
        match self.child.wait() {
            Ok(status) if status.success() => {}
            Ok(status) => tell(&format!("the keeper of the cluster ended with {status}")),
            Err(error) => tell(&format!("the keeper of the cluster: {error}")),
        }
    }
}

/// The program `pyramid-cluster`, which cargo builds for every test of this crate.
fn program() -> anyhow::Result<PathBuf> {
    let this = std::env::current_exe().context("find this program")?;
    // Programs lie in the folder of a profile, tests in one below it.
    let found = this.ancestors().skip(1).take(2).map(|folder| folder.join("pyramid-cluster"));
    let program = found.into_iter().find(|program| program.is_file());
    program.context("pyramid-cluster is not there; build it with `cargo build --workspace`")
}

/// Reads standard input to its end; the folder that was named in it.
///
/// # Errors
/// It cannot be read.
pub(super) fn wait_for_the_owner() -> anyhow::Result<Option<PathBuf>> {
    let mut said = String::new();
    std::io::stdin().read_to_string(&mut said)?;
    Ok(said.lines().next_back().map(PathBuf::from))
}
