//! The names, addresses and paths of a cluster. All are derived from its state directory, so the
//! directory alone is enough to find and remove everything.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use sha2::{Digest, Sha256};

/// The number of nodes. Nodes are numbered from 1.
pub const NODES: u8 = 3;

/// The marker file of a completed startup. An interrupted startup is never resumed.
const STARTED_MARKER: &str = "served";

/// The maximum length of the state directory's path in bytes. The directory contains Unix sockets,
/// whose paths are limited to 107 bytes.
const STATE_PATH_LEN_MAX: usize = 64;

/// The marker file of a state directory. A directory without it is never removed.
const CLUSTER_MARKER: &str = "pyramid-cluster";

/// The content of the marker file for an IPv6-only cluster.
const IPV6_ONLY: &str = "IPv6 only";

/// The directories that each node mounts over. A state directory below them would be hidden.
pub(super) const PRIVATE_DIRS: [&str; 3] = ["/run", "/var/lib", "/var/log"];

/// The port of the API server.
pub(super) const API_PORT: u16 = 6443;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClusterLayout {
    state: PathBuf,
    /// The second byte of IPv4 addresses, and the third group of IPv6 addresses.
    network_id: u8,
    /// Whether nodes, Pods and Services have no IPv4 addresses.
    ipv6_only: bool,
    /// The prefix of host-wide names: network namespaces and links.
    prefix: String,
}

impl ClusterLayout {
    /// Derives the layout from a state directory, which is created if necessary.
    pub(super) fn from_state_dir(state: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(state).with_context(|| format!("create {}", state.display()))?;
        let state = state.canonicalize()?;
        ensure!(
            !PRIVATE_DIRS.iter().any(|dir| state.starts_with(dir)),
            "{} cannot hold a cluster: nodes mount their own directories over {}",
            state.display(),
            PRIVATE_DIRS.join(", ")
        );
        ensure!(
            state.as_os_str().len() <= STATE_PATH_LEN_MAX,
            "{} is longer than {STATE_PATH_LEN_MAX} bytes; use a directory with a shorter path",
            state.display()
        );
        let [first, second, ..]: [u8; 32] =
            Sha256::digest(state.as_os_str().as_encoded_bytes()).into();
        // Avoid the low end of 10.0.0.0/8, which home and office networks use.
        let net = 64 + first % 128;
        // An existing cluster keeps its IP families.
        let ipv6_only = match std::fs::read_to_string(state.join(CLUSTER_MARKER)) {
            Ok(mark) => mark == IPV6_ONLY,
            Err(_) => is_ipv6_only_requested(),
        };
        Ok(Self {
            state,
            network_id: net,
            ipv6_only,
            prefix: format!("pyr{first:02x}{second:02x}"),
        })
    }

    /// Returns whether a cluster was started here and has not been torn down.
    pub(super) fn is_marked(&self) -> bool {
        self.path(CLUSTER_MARKER).is_file()
    }

    /// Claims the directory for a cluster by writing the marker file.
    pub(super) fn mark(&self) -> anyhow::Result<()> {
        let is_empty = std::fs::read_dir(&self.state)?.next().is_none();
        ensure!(
            is_empty || self.is_marked(),
            "{} is neither empty nor a cluster state directory; use another directory",
            self.state.display()
        );
        let families = if self.ipv6_only {
            IPV6_ONLY
        } else {
            "IPv4 and IPv6"
        };
        Ok(std::fs::write(self.path(CLUSTER_MARKER), families)?)
    }

    /// Returns whether startup completed.
    pub(super) fn is_started(&self) -> bool {
        self.path(STARTED_MARKER).is_file()
    }

    /// Records that startup completed.
    pub(super) fn mark_started(&self) -> anyhow::Result<()> {
        Ok(std::fs::write(self.path(STARTED_MARKER), "")?)
    }

    /// Removes the directory and its contents.
    pub(super) fn remove(&self) -> anyhow::Result<()> {
        ensure!(
            self.is_marked(),
            "{} is not a cluster state directory",
            self.state.display()
        );
        // The marker is removed last, so that a failed removal can be retried.
        for entry in std::fs::read_dir(&self.state)? {
            let entry = entry?;
            if entry.file_name() == CLUSTER_MARKER {
                continue;
            }
            let removed = if entry.file_type()?.is_dir() {
                std::fs::remove_dir_all(entry.path())
            } else {
                std::fs::remove_file(entry.path())
            };
            removed.with_context(|| format!("remove {}", entry.path().display()))?;
        }
        std::fs::remove_file(self.path(CLUSTER_MARKER))?;
        Ok(std::fs::remove_dir(&self.state)?)
    }

    pub(super) fn state(&self) -> &Path {
        &self.state
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.state.join(name)
    }

    /// Returns the log directory.
    pub(super) fn logs(&self) -> PathBuf {
        self.path("logs")
    }

    /// Returns the path of a certificate or key file.
    pub(super) fn pki(&self, file: &str) -> PathBuf {
        self.path("pki").join(file)
    }

    /// Returns the path of a user's kubeconfig.
    pub(super) fn kubeconfig(&self, user: &str) -> PathBuf {
        self.path(&format!("{user}.kubeconfig"))
    }

    /// Returns the directory of a node.
    pub(super) fn node(&self, number: u8) -> PathBuf {
        self.path(&node_name(number))
    }

    /// Returns the network namespace of the control plane.
    pub(super) fn control_plane_namespace(&self) -> String {
        format!("{}-plane", self.prefix)
    }

    /// Returns the network namespace of a node.
    pub(super) fn node_namespace(&self, number: u8) -> String {
        format!("{}-{number}", self.prefix)
    }

    /// Returns the name of the link from the host to the control plane.
    pub(super) fn host_link(&self) -> String {
        format!("{}-host", self.prefix)
    }

    /// Returns the default IP family of Services, which is also the primary one of nodes and Pods.
    pub(super) fn primary_family(&self) -> IpFamily {
        if self.ipv6_only {
            IpFamily::Ipv6(self.network_id)
        } else {
            IpFamily::Ipv4(self.network_id)
        }
    }

    /// Returns the IP families of the cluster, primary first.
    pub(super) fn families(&self) -> Vec<IpFamily> {
        let second = (!self.ipv6_only).then_some(IpFamily::Ipv6(self.network_id));
        std::iter::once(self.primary_family())
            .chain(second)
            .collect()
    }

    /// Formats a comma-separated flag value with one element per IP family.
    pub(super) fn list<T: ToString>(&self, value: impl Fn(IpFamily) -> T) -> String {
        let values = self
            .families()
            .into_iter()
            .map(|family| value(family).to_string());
        values.collect::<Vec<_>>().join(",")
    }

    /// Returns the host's address on the link to the control plane. That link always uses IPv4.
    pub(super) fn host(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, self.network_id, 255, 1)
    }

    /// Returns the control plane's address as seen from the host.
    pub(super) fn control_plane_host_address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, self.network_id, 255, 2)
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "tests are configured through the environment"
)]
fn is_ipv6_only_requested() -> bool {
    std::env::var("PYRAMID_IPV6_ONLY").is_ok_and(|value| value == "1")
}

/// Returns the name of the node with this number.
#[must_use]
pub fn node_name(number: u8) -> String {
    format!("node-{number}")
}

/// An IP family, together with the number that identifies the cluster in all of its addresses.
///
/// The control plane and the nodes share one subnet. The Pods of each node and the Services have
/// their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IpFamily {
    Ipv4(u8),
    Ipv6(u8),
}

/// The subnet of Services.
const SERVICE_SUBNET: u8 = 192;

impl IpFamily {
    fn address(self, subnet: u8, host: u8) -> IpAddr {
        match self {
            Self::Ipv4(cluster) => Ipv4Addr::new(10, cluster, subnet, host).into(),
            Self::Ipv6(cluster) => {
                let [cluster, subnet, host] = [cluster, subnet, host].map(u16::from);
                Ipv6Addr::new(0xfd70, 0x7972, cluster, subnet, 0, 0, 0, host).into()
            }
        }
    }

    /// Returns the CIDR range that starts at this subnet.
    fn range(self, subnet: u8, ipv4_prefix: u8, ipv6_prefix: u8) -> String {
        let prefix = match self {
            Self::Ipv4(_) => ipv4_prefix,
            Self::Ipv6(_) => ipv6_prefix,
        };
        format!("{}/{prefix}", self.address(subnet, 0))
    }

    /// Returns the range of all cluster addresses.
    pub(super) fn cluster(self) -> String {
        self.range(0, 16, 48)
    }

    /// Returns the destination of a default route.
    pub(super) fn default_route(self) -> &'static str {
        match self {
            Self::Ipv4(_) => "0.0.0.0/0",
            Self::Ipv6(_) => "::/0",
        }
    }

    /// Returns the control plane's address as seen from nodes and Pods.
    pub(super) fn control_plane(self) -> IpAddr {
        self.address(0, 1)
    }

    /// Returns the address of a node.
    pub(super) fn node(self, number: u8) -> IpAddr {
        self.address(0, 10 + number)
    }

    /// Returns the Pod range of a node.
    pub(super) fn pods(self, number: u8) -> String {
        self.range(number, 24, 64)
    }

    /// Returns the Service range. The API server accepts at most 20 host bits.
    pub(super) fn services(self) -> String {
        self.range(SERVICE_SUBNET, 20, 112)
    }

    /// Returns the address of the `kubernetes` Service, which is the first in the range.
    pub(super) fn kubernetes_service(self) -> IpAddr {
        self.address(SERVICE_SUBNET, 1)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn layout_is_derived_from_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let one = dir.path().join("one");
        let two = dir.path().join("two");
        let layout = ClusterLayout::from_state_dir(&one).unwrap();
        assert_eq!(
            layout,
            ClusterLayout::from_state_dir(&dir.path().join("./one")).unwrap()
        );
        assert_ne!(
            layout.host_link(),
            ClusterLayout::from_state_dir(&two).unwrap().host_link()
        );
        // Interface names are limited to 15 characters.
        assert!(layout.host_link().len() <= 15, "{}", layout.host_link());
    }

    #[test]
    fn existing_cluster_keeps_its_ip_families() {
        let dir = tempfile::tempdir().unwrap();
        let dual_stack = ClusterLayout {
            ipv6_only: false,
            ..ClusterLayout::from_state_dir(dir.path()).unwrap()
        };
        let ipv6_only = ClusterLayout {
            ipv6_only: true,
            ..dual_stack.clone()
        };
        let net = dual_stack.network_id;
        assert_eq!(
            dual_stack.families(),
            [IpFamily::Ipv4(net), IpFamily::Ipv6(net)]
        );
        assert_eq!(ipv6_only.families(), [IpFamily::Ipv6(net)]);
        for layout in [dual_stack, ipv6_only] {
            layout.mark().unwrap();
            assert_eq!(ClusterLayout::from_state_dir(dir.path()).unwrap(), layout);
        }
    }

    #[test]
    fn unrelated_directory_is_never_claimed_or_removed() {
        let dir = tempfile::tempdir().unwrap();
        let layout = ClusterLayout::from_state_dir(&dir.path().join("state")).unwrap();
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
    fn directory_hidden_by_node_mounts_is_rejected() {
        let error = ClusterLayout::from_state_dir(Path::new("/var/lib"))
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("/var/lib cannot hold a cluster"),
            "{error}"
        );
    }

    #[test]
    fn both_families_have_the_same_subnets() {
        let addresses = |family: IpFamily| {
            let nodes = [
                family.control_plane(),
                family.node(2),
                family.kubernetes_service(),
            ];
            let ranges = [family.cluster(), family.pods(2), family.services()];
            (nodes.map(|address| address.to_string()), ranges)
        };
        let owned = |texts: [&str; 3]| texts.map(str::to_owned);
        assert_eq!(
            addresses(IpFamily::Ipv4(77)),
            (
                owned(["10.77.0.1", "10.77.0.12", "10.77.192.1"]),
                owned(["10.77.0.0/16", "10.77.2.0/24", "10.77.192.0/20"])
            )
        );
        assert_eq!(
            addresses(IpFamily::Ipv6(77)),
            (
                owned(["fd70:7972:4d::1", "fd70:7972:4d::c", "fd70:7972:4d:c0::1"]),
                owned([
                    "fd70:7972:4d::/48",
                    "fd70:7972:4d:2::/64",
                    "fd70:7972:4d:c0::/112"
                ])
            )
        );
    }
}
