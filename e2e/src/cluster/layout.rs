//! Names, addresses and places of a cluster. All follow from its state directory, so that whoever
//! knows the directory finds everything that belongs to it.
//!
//! The addresses of nodes, Pods and Services in one IP family.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use sha2::{Digest, Sha256};

/// Nodes of a cluster, from 1 on.
pub const NODES: u8 = 3;

/// Is there once everything has served. A start that was cut short is not gone on with.
const SERVED: &str = "served";

/// Longest path of a state directory: sockets lie in it, and the kernel takes 107. Unit: bytes.
const STATE_LEN_MAX: usize = 64;

/// Marks a directory as the state of a cluster: only such a directory is ever removed.
const MARK: &str = "pyramid-cluster";

/// What the mark holds if the cluster has IPv6 only.
const IPV6_ONLY: &str = "IPv6 only";

/// Folders that each node replaces by its own: a state directory in them would be hidden.
pub(super) const REPLACED: [&str; 3] = ["/run", "/var/lib", "/var/log"];

/// The port of the API server.
pub(super) const API_PORT: u16 = 6443;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    state: PathBuf,
    /// The second byte of IPv4 addresses, and the third group of IPv6 addresses.
    net: u8,
    /// Nodes, Pods and Services have no IPv4 addresses.
    ipv6_only: bool,
    /// Begin of the names that the machine shares: namespaces and links.
    prefix: String,
}

impl Layout {
    /// The layout of this directory, which is made if it is not there.
    pub(super) fn of(state: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(state).with_context(|| format!("make {}", state.display()))?;
        let state = state.canonicalize()?;
        ensure!(
            !REPLACED.iter().any(|folder| state.starts_with(folder)),
            "{} cannot hold a cluster: nodes see folders of their own in the place of {}",
            state.display(),
            REPLACED.join(", ")
        );
        ensure!(
            state.as_os_str().len() <= STATE_LEN_MAX,
            "{} is longer than {STATE_LEN_MAX} bytes; name a directory with a shorter path",
            state.display()
        );
        let digest = Sha256::digest(state.as_os_str().as_encoded_bytes());
        let [first, second, ..] = digest.as_slice() else { unreachable_digest()? };
        // Away from the begin of the range, which home and office networks use.
        let net = 64 + first % 128;
        // A cluster that was started keeps its families.
        let ipv6_only = match std::fs::read_to_string(state.join(MARK)) {
            Ok(mark) => mark == IPV6_ONLY,
            Err(_) => is_ipv6_only_requested(),
        };
        Ok(Self { state, net, ipv6_only, prefix: format!("pyr{first:02x}{second:02x}") })
    }

    /// Whether a cluster was started here and not taken down.
    pub(super) fn is_marked(&self) -> bool {
        self.path(MARK).is_file()
    }

    /// Takes the directory for a cluster.
    pub(super) fn mark(&self) -> anyhow::Result<()> {
        let is_empty = std::fs::read_dir(&self.state)?.next().is_none();
        ensure!(
            is_empty || self.is_marked(),
            "{} is not empty and not of a cluster; name another directory",
            self.state.display()
        );
        let families = if self.ipv6_only { IPV6_ONLY } else { "IPv4 and IPv6" };
        Ok(std::fs::write(self.path(MARK), families)?)
    }

    /// Whether everything has served since the cluster was started.
    pub(super) fn has_served(&self) -> bool {
        self.path(SERVED).is_file()
    }

    /// Notes that everything serves.
    pub(super) fn note_served(&self) -> anyhow::Result<()> {
        Ok(std::fs::write(self.path(SERVED), "")?)
    }

    /// Removes the directory with all in it.
    pub(super) fn remove(&self) -> anyhow::Result<()> {
        ensure!(self.is_marked(), "{} is not of a cluster", self.state.display());
        // The mark goes last: what is left after an error can be removed again.
        for entry in std::fs::read_dir(&self.state)? {
            let entry = entry?;
            if entry.file_name() == MARK {
                continue;
            }
            let removed = if entry.file_type()?.is_dir() {
                std::fs::remove_dir_all(entry.path())
            } else {
                std::fs::remove_file(entry.path())
            };
            removed.with_context(|| format!("remove {}", entry.path().display()))?;
        }
        std::fs::remove_file(self.path(MARK))?;
        Ok(std::fs::remove_dir(&self.state)?)
    }

    pub(super) fn state(&self) -> &Path {
        &self.state
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.state.join(name)
    }

    /// Where the programs write what they say.
    pub(super) fn logs(&self) -> PathBuf {
        self.path("logs")
    }

    /// Certificates and keys.
    pub(super) fn pki(&self, file: &str) -> PathBuf {
        self.path("pki").join(file)
    }

    /// How this user of the API server gets to it.
    pub(super) fn kubeconfig(&self, user: &str) -> PathBuf {
        self.path(&format!("{user}.kubeconfig"))
    }

    /// The folder of a node.
    pub(super) fn node(&self, number: u8) -> PathBuf {
        self.path(&node_name(number))
    }

    /// The network namespace of the control plane.
    pub(super) fn plane_namespace(&self) -> String {
        format!("{}-plane", self.prefix)
    }

    /// The network namespace of a node.
    pub(super) fn node_namespace(&self, number: u8) -> String {
        format!("{}-{number}", self.prefix)
    }

    /// The link from the machine to the control plane.
    pub(super) fn host_link(&self) -> String {
        format!("{}-host", self.prefix)
    }

    /// The family of Services that name none, and the first one of nodes and Pods.
    pub(super) fn first_family(&self) -> Family {
        if self.ipv6_only { Family::Ipv6(self.net) } else { Family::Ipv4(self.net) }
    }

    /// The families of nodes, Pods and Services, in their order.
    pub(super) fn families(&self) -> Vec<Family> {
        let second = (!self.ipv6_only).then_some(Family::Ipv6(self.net));
        std::iter::once(self.first_family()).chain(second).collect()
    }

    /// The value of a flag that takes a list with one element per family.
    pub(super) fn list<T: ToString>(&self, value: impl Fn(Family) -> T) -> String {
        let values = self.families().into_iter().map(|family| value(family).to_string());
        values.collect::<Vec<_>>().join(",")
    }

    /// The machine's end of the link to the control plane. That link always has IPv4.
    pub(super) fn host(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, self.net, 255, 1)
    }

    /// The control plane, for the machine.
    pub(super) fn plane_for_host(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, self.net, 255, 2)
    }
}

#[expect(clippy::disallowed_methods, reason = "a test has no other way to choose it")]
fn is_ipv6_only_requested() -> bool {
    std::env::var("PYRAMID_IPV6_ONLY").is_ok_and(|value| value == "1")
}

fn unreachable_digest<T>() -> anyhow::Result<T> {
    anyhow::bail!("a digest has more than two bytes")
}

/// The name of a node.
#[must_use]
pub fn node_name(number: u8) -> String {
    format!("node-{number}")
}

/// An IP family, with the number that a cluster has in all of its addresses.
///
/// The control plane and all nodes share a subnet, the Pods of each node have one of their own, and
/// so have the Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    Ipv4(u8),
    Ipv6(u8),
}

/// The subnet of Services.
const SERVICES: u8 = 192;

impl Family {
    fn address(self, subnet: u8, host: u8) -> IpAddr {
        match self {
            Self::Ipv4(cluster) => Ipv4Addr::new(10, cluster, subnet, host).into(),
            Self::Ipv6(cluster) => {
                let [cluster, subnet, host] = [cluster, subnet, host].map(u16::from);
                Ipv6Addr::new(0xfd70, 0x7972, cluster, subnet, 0, 0, 0, host).into()
            }
        }
    }

    /// The range that starts with this subnet.
    fn range(self, subnet: u8, ipv4_prefix: u8, ipv6_prefix: u8) -> String {
        let prefix = match self {
            Self::Ipv4(_) => ipv4_prefix,
            Self::Ipv6(_) => ipv6_prefix,
        };
        format!("{}/{prefix}", self.address(subnet, 0))
    }

    /// All addresses of the cluster.
    pub(super) fn cluster(self) -> String {
        self.range(0, 16, 48)
    }

    /// The destination of a default route.
    pub(super) fn everywhere(self) -> &'static str {
        match self {
            Self::Ipv4(_) => "0.0.0.0/0",
            Self::Ipv6(_) => "::/0",
        }
    }

    /// The control plane, for nodes and Pods.
    pub(super) fn plane(self) -> IpAddr {
        self.address(0, 1)
    }

    /// A node.
    pub(super) fn node(self, number: u8) -> IpAddr {
        self.address(0, 10 + number)
    }

    /// The Pods of a node.
    pub(super) fn pods(self, number: u8) -> String {
        self.range(number, 24, 64)
    }

    /// The Services. The API server takes at most 20 bits.
    pub(super) fn services(self) -> String {
        self.range(SERVICES, 20, 112)
    }

    /// The Service `kubernetes`, which takes the first address.
    pub(super) fn kubernetes_service(self) -> IpAddr {
        self.address(SERVICES, 1)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_directory_has_one_layout_and_another_one_another() {
        let folder = tempfile::tempdir().unwrap();
        let (one, two) = (folder.path().join("one"), folder.path().join("two"));
        let layout = Layout::of(&one).unwrap();
        assert_eq!(layout, Layout::of(&folder.path().join("./one")).unwrap());
        assert_ne!(layout.host_link(), Layout::of(&two).unwrap().host_link());
        // The kernel takes 15 characters.
        assert!(layout.host_link().len() <= 15, "{}", layout.host_link());
    }

    #[test]
    fn a_started_cluster_keeps_its_families() {
        let folder = tempfile::tempdir().unwrap();
        let dual_stack = Layout { ipv6_only: false, ..Layout::of(folder.path()).unwrap() };
        let ipv6_only = Layout { ipv6_only: true, ..dual_stack.clone() };
        let net = dual_stack.net;
        assert_eq!(dual_stack.families(), [Family::Ipv4(net), Family::Ipv6(net)]);
        assert_eq!(ipv6_only.families(), [Family::Ipv6(net)]);
        for layout in [dual_stack, ipv6_only] {
            layout.mark().unwrap();
            assert_eq!(Layout::of(folder.path()).unwrap(), layout);
        }
    }

    #[test]
    fn only_a_marked_directory_is_removed_and_only_an_empty_one_is_marked() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::of(&folder.path().join("state")).unwrap();
        std::fs::write(layout.path("file"), "").unwrap();
        assert!(layout.mark().is_err());
        assert!(layout.remove().is_err());
        assert!(layout.path("file").is_file());
        std::fs::remove_file(layout.path("file")).unwrap();
        layout.mark().unwrap();
        std::fs::write(layout.path("file"), "").unwrap();
        layout.mark().unwrap();
        layout.remove().unwrap();
        assert!(!layout.state().exists());
    }

    #[test]
    fn a_directory_that_nodes_would_not_see_is_refused() {
        let error = Layout::of(Path::new("/var/lib")).unwrap_err().to_string();
        assert!(error.starts_with("/var/lib cannot hold a cluster"), "{error}");
    }

    #[test]
    fn both_families_have_the_same_subnets() {
        let addresses = |family: Family| {
            let nodes = [family.plane(), family.node(2), family.kubernetes_service()];
            let ranges = [family.cluster(), family.pods(2), family.services()];
            (nodes.map(|address| address.to_string()), ranges)
        };
        let owned = |texts: [&str; 3]| texts.map(str::to_owned);
        assert_eq!(
            addresses(Family::Ipv4(77)),
            (
                owned(["10.77.0.1", "10.77.0.12", "10.77.192.1"]),
                owned(["10.77.0.0/16", "10.77.2.0/24", "10.77.192.0/20"])
            )
        );
        assert_eq!(
            addresses(Family::Ipv6(77)),
            (
                owned(["fd70:7972:4d::1", "fd70:7972:4d::c", "fd70:7972:4d:c0::1"]),
                owned(["fd70:7972:4d::/48", "fd70:7972:4d:2::/64", "fd70:7972:4d:c0::/112"])
            )
        );
    }
}
