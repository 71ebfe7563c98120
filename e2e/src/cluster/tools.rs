//! Locates the binaries and images that a cluster needs.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

/// The binaries that `make cluster-tools` links into `.tools`.
const LINKED_TOOLS: [&str; 10] = [
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kube-proxy",
    "kube-router",
    "kubelet",
    "kubectl",
    "coredns",
    "helm",
];

/// The binaries that come from the distribution, with their Debian packages.
const SYSTEM_TOOLS: [(&str, &str); 10] = [
    ("containerd", "containerd"),
    ("ctr", "containerd"),
    ("runc", "runc"),
    ("ip", "iproute2"),
    ("iptables", "iptables"),
    ("ipset", "ipset"),
    ("conntrack", "conntrack"),
    ("sysctl", "procps"),
    ("nsenter", "util-linux"),
    ("mount", "mount"),
];

/// The directories in which Debian and other distributions install CNI plugins.
const PLUGIN_DIRS: [&str; 2] = ["/usr/lib/cni", "/opt/cni/bin"];

#[derive(Clone, Debug)]
pub(super) struct ToolPaths {
    checkout: PathBuf,
    plugins: PathBuf,
}

impl ToolPaths {
    /// Locates all tools.
    ///
    /// # Errors
    /// Fails if the user is not root or a tool is missing. The error explains how to install it.
    pub(super) fn find() -> anyhow::Result<Self> {
        // The /proc directory of a process is owned by its effective user.
        let user = std::fs::metadata("/proc/self")?.uid();
        ensure!(
            user == 0,
            "a cluster creates networks and mounts; run it as root"
        );
        let checkout = checkout()?;
        let plugins = PLUGIN_DIRS.iter().map(PathBuf::from);
        let plugins = plugins.into_iter().find(|dir| dir.join("bridge").is_file());
        let mut packages: Vec<&str> = SYSTEM_TOOLS
            .iter()
            .filter(|(program, _)| !is_installed(program))
            .map(|(_, package)| *package)
            .collect();
        if plugins.is_none() {
            packages.push("containernetworking-plugins");
        }
        packages.dedup();
        ensure!(
            packages.is_empty(),
            "required tools are missing; on Debian: apt-get install --no-install-recommends {}",
            packages.join(" ")
        );
        let tools = Self {
            checkout: checkout.to_owned(),
            plugins: plugins.context("CNI plugins not found")?,
        };
        ensure_installed(&tools.dir(), &LINKED_TOOLS, "`make cluster-tools`")?;
        Ok(tools)
    }

    /// Returns the path of a installed binary.
    pub(super) fn program(&self, name: &str) -> PathBuf {
        self.dir().join(name)
    }

    /// Returns the directory of the installed binaries.
    pub(super) fn dir(&self) -> PathBuf {
        self.checkout.join(".tools")
    }

    /// Returns the directory of the CNI plugins.
    pub(super) fn plugins(&self) -> &Path {
        &self.plugins
    }

    /// Returns the image archives in `PYRAMID_IMAGES`, or the test images if it is not set.
    #[expect(
        clippy::disallowed_methods,
        reason = "tests are configured through the environment"
    )]
    pub(super) fn images(&self) -> anyhow::Result<Vec<PathBuf>> {
        let given = std::env::var("PYRAMID_IMAGES").ok().map(PathBuf::from);
        let dir = given.unwrap_or_else(|| self.checkout.join("target/test-images"));
        let mut archives = Vec::new();
        for entry in std::fs::read_dir(&dir).into_iter().flatten() {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "tar") {
                archives.push(path);
            }
        }
        archives.sort_unstable();
        let pause = dir.join("pause.tar");
        ensure!(
            archives.contains(&pause),
            "{} not found; run `make test-images`",
            pause.display()
        );
        Ok(archives)
    }
}

/// The commands that install etcd and the API server.
const API_TOOLS_COMMAND: &str = "`make api-tools` or `make cluster-tools`";

/// Returns the paths of the etcd and API server binaries.
pub(super) fn api_server_programs() -> anyhow::Result<[PathBuf; 2]> {
    let dir = checkout()?.join(".tools");
    let names = ["etcd", "kube-apiserver"];
    ensure_installed(&dir, &names, API_TOOLS_COMMAND)?;
    Ok(names.map(|name| dir.join(name)))
}

fn checkout() -> anyhow::Result<&'static Path> {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .context("e2e has no parent directory")
}

fn ensure_installed(dir: &Path, names: &[&str], how: &str) -> anyhow::Result<()> {
    let is_missing = |name: &&str| !dir.join(name).is_file();
    let missing: Vec<&str> = names.iter().copied().filter(is_missing).collect();
    ensure!(
        missing.is_empty(),
        "{} not found; install with {how}",
        missing.join(", ")
    );
    Ok(())
}

fn is_installed(program: &str) -> bool {
    [
        "/usr/local/sbin",
        "/usr/local/bin",
        "/usr/sbin",
        "/usr/bin",
        "/sbin",
        "/bin",
    ]
    .iter()
    .any(|dir| Path::new(dir).join(program).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_binaries_are_reported_with_install_command() {
        let dir = tempfile::tempdir().unwrap();
        let check = |how| {
            let built = ensure_installed(dir.path(), &["etcd", "kube-apiserver"], how);
            built.map_err(|error| error.to_string())
        };
        let both = "etcd, kube-apiserver not found; install with `make cluster-tools`";
        assert_eq!(check("`make cluster-tools`"), Err(both.to_owned()));
        std::fs::write(dir.path().join("etcd"), "").unwrap();
        let one = "kube-apiserver not found; install with `make api-tools` or `make cluster-tools`";
        assert_eq!(check(API_TOOLS_COMMAND), Err(one.to_owned()));
        std::fs::write(dir.path().join("kube-apiserver"), "").unwrap();
        assert_eq!(check(API_TOOLS_COMMAND), Ok(()));
    }
}
