//! A private network of three hosts, whose links can go down or lose packets.
//!
//! The test runs itself again in new network and mount namespaces ([`isolate`]). It shares them
//! with the programs that it starts, and with a bridge that links to one more namespace per host.
//! Nothing listens in the machine's own network, and addresses and names cannot collide with
//! another run. The kernel removes everything when the last process exits.

use std::fmt::{self, Write as _};
use std::net::Ipv4Addr;
use std::process::Stdio;

use anyhow::{Context, ensure};
use tokio::process::Command;

use crate::process::{ProcessSpec, capture_stdout};

/// The address at which the hosts reach the test.
pub const TEST_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 254);

/// A file that exists only inside the namespaces of [`isolate`].
const MARKER_FILE: &str = "/run/netns/.isolated";

/// Hides the machine's named namespaces, creates the marker `$0`, and runs the other arguments.
const ENTER_SCRIPT: &str = r#"
mkdir -p /run/netns && mount -t tmpfs tmpfs /run/netns && : >"$0" && exec "$@"
"#;

/// A hardware address that no host has.
const UNUSED_MAC: &str = "02:00:00:00:00:ff";

/// Returns `true` inside a private network. Otherwise runs the calling test again inside a new one,
/// and returns `false` once it has passed there. This requires root.
pub async fn isolate() -> anyhow::Result<bool> {
    if std::fs::exists(MARKER_FILE)? {
        create()
            .await
            .context("create a network (on Debian: apt-get install iproute2)")?;
        return Ok(true);
    }
    // The test harness names the thread after the test.
    let test = std::thread::current()
        .name()
        .context("the thread has no name")?
        .to_owned();
    let output = Command::new("unshare")
        .args([
            "--net",
            "--mount",
            "--propagation",
            "slave",
            "sh",
            "-c",
            ENTER_SCRIPT,
            MARKER_FILE,
        ])
        .arg(std::env::current_exe()?)
        .args(["--exact", &test, "--include-ignored"])
        .args(["--nocapture", "--color=never"])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("start unshare (on Debian: apt-get install util-linux)")?
        .wait_with_output()
        .await?;
    // A name that matches no test would succeed too.
    let summary = String::from_utf8_lossy(&output.stdout);
    let has_passed = output.status.success() && summary.contains(" 1 passed;");
    ensure!(
        has_passed,
        "{test} failed in its private network: {}",
        output.status
    );
    Ok(false)
}

async fn create() -> anyhow::Result<()> {
    let mut lines = format!(
        "link set lo up\n\
         link add bridge address 02:00:00:00:00:fe type bridge\n\
         addr add {TEST_IP}/24 dev bridge\n\
         link set bridge up\n"
    );
    for host in Host::ALL {
        writeln!(lines, "netns add {host}")?;
        writeln!(
            lines,
            "link add {host} type veth peer name eth0 netns {host}"
        )?;
        writeln!(lines, "link set {host} master bridge up")?;
    }
    batch(None, &lines).await?;
    for host in Host::ALL {
        let ip = host.ip();
        host.batch(&format!(
            "link set lo up\naddr add {ip}/24 dev eth0\nlink set eth0 up\n"
        ))
        .await?;
    }
    Ok(())
}

/// A host of the private network. It is displayed as the name of its namespace and of its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Host(u8);

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host-{}", self.0)
    }
}

impl Host {
    /// The hosts in the order of their numbers.
    pub const ALL: [Self; 3] = [Self(1), Self(2), Self(3)];

    /// Returns the number of the host, from 1.
    #[must_use]
    pub fn number(self) -> u8 {
        self.0
    }

    /// Returns the address of the host.
    #[must_use]
    pub fn ip(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 0, self.0)
    }

    /// Returns the other two hosts.
    #[must_use]
    pub fn others(self) -> [Self; 2] {
        [Self(self.0 % 3 + 1), Self((self.0 + 1) % 3 + 1)]
    }

    /// Wraps a program so that it runs on this host.
    #[must_use]
    pub fn spec(self, spec: ProcessSpec) -> ProcessSpec {
        spec.through("nsenter", [format!("--net=/run/netns/{self}")])
    }

    /// Brings the link between this host and the bridge up or down.
    pub async fn set_link(self, up: bool) -> anyhow::Result<()> {
        batch(
            None,
            &format!("link set {self} {}\n", if up { "up" } else { "down" }),
        )
        .await
    }

    /// Starts or stops losing the packets from this host to `receiver`. Neither sees an error.
    pub async fn set_loss_to(self, receiver: Self, is_lost: bool) -> anyhow::Result<()> {
        let ip = receiver.ip();
        let line = if is_lost {
            format!("neigh replace {ip} lladdr {UNUSED_MAC} nud permanent dev eth0\n")
        } else {
            format!("neigh del {ip} dev eth0\n")
        };
        self.batch(&line).await
    }

    async fn batch(self, lines: &str) -> anyhow::Result<()> {
        batch(Some(&self.to_string()), lines).await
    }
}

/// Runs `ip -batch` with these commands, optionally inside a named namespace.
pub(crate) async fn batch(namespace: Option<&str>, lines: &str) -> anyhow::Result<()> {
    let mut ip = Command::new("ip");
    if let Some(namespace) = namespace {
        ip.args(["-n", namespace]);
    }
    capture_stdout(ip.args(["-batch", "-"]), Some(lines))
        .await
        .map(drop)
}
