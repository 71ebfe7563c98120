//! The replicas of a data directory that was created with `--replicas`.
//!
//! Replica N keeps its files in `replica-N`. All replicas listen on 127.0.0.1, the only IPv4
//! loopback address of macOS, and their ports are [`PORT_STEP`] apart. The Raft membership stores the
//! Writer and Raft addresses, so `replicas.json` records their ports before the cluster is
//! bootstrapped.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use pyramid_runtime::{Entropy, SystemEntropy};
use serde::{Deserialize, Serialize};

use super::IDENTITY_FILE;
use crate::dev_dir;

const MEMBERSHIP_FILE: &str = "replicas.json";
const PID_FILE: &str = "pid";

/// The largest number of replicas.
const REPLICAS_MAX: u8 = 5;

/// The distance between the same port of two consecutive replicas. It is equal for all services, so
/// that the CLI can derive each replica's Admin address from its Writer address.
const PORT_STEP: u16 = 100;

/// Free ports are picked below the ephemeral range, so that the OS does not give the port of a dead
/// replica to another socket.
const PORT_RANGE: Range<u16> = 10_000..32_000;
const PICK_ATTEMPTS_MAX: usize = 100;

/// One replica, as listed in `dev.json` and in the JSON output, on whose fields scripts depend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaInfo {
    /// The node id, starting at 1.
    pub(crate) id: u8,
    pub(crate) writer: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) raft: SocketAddr,
    /// The address of its health checks and metrics.
    pub(crate) ops: SocketAddr,
    pub(crate) data_dir: PathBuf,
}

impl ReplicaInfo {
    /// Returns the id of the replica's process, or `None` if it is not running.
    pub(crate) fn pid(&self) -> Option<u32> {
        dev_dir::is_locked(&self.data_dir)
            .ok()
            .filter(|is_locked| *is_locked)?;
        fs::read_to_string(self.data_dir.join(PID_FILE))
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    /// Records the id of this process. Errors are ignored, because a replica must start even if the
    /// disk is full.
    pub(crate) fn write_pid(&self) {
        drop(fs::write(
            self.data_dir.join(PID_FILE),
            format!("{}\n", std::process::id()),
        ));
    }
}

/// The listen addresses from the flags. Port 0 stands for a free port.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListenAddresses {
    pub(crate) writer: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) ops: SocketAddr,
}

/// The contents of `replicas.json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Membership {
    replicas: u8,
    first_writer_port: u16,
    first_raft_port: u16,
}

/// Returns whether any `replica-N` directory has a log.
pub(crate) fn any_has_log(data_dir: &Path) -> bool {
    (1..=REPLICAS_MAX).any(|id| replica_dir(data_dir, id).join(IDENTITY_FILE).exists())
}

/// Returns the replicas to run as child processes, or none for a single replica. Fails if the flags
/// differ from what the directory was created with.
pub(crate) fn plan_replicas(
    data_dir: &Path,
    requested: Option<u8>,
    listen: ListenAddresses,
) -> anyhow::Result<Vec<ReplicaInfo>> {
    // `pyramid recover` restores a single replica, even where there used to be several.
    let is_single = data_dir.join(IDENTITY_FILE).exists();
    let recorded = if is_single {
        None
    } else {
        read_membership(data_dir)?
    };
    let existing = if is_single {
        Some(1)
    } else {
        recorded.map(|it| it.replicas)
    };
    let count = requested.or(existing).unwrap_or(1);
    if let Some(existing) = existing.filter(|existing| *existing != count) {
        bail!(
            "--replicas {count}: data directory {} was created with --replicas {existing}, which \
             cannot be changed; omit the flag, or choose another --data-dir",
            data_dir.display()
        );
    }
    if count == 1 {
        return Ok(Vec::new());
    }
    let ListenAddresses { writer, admin, ops } = listen;
    for (flag, address) in [
        ("--listen", writer),
        ("--admin-listen", admin),
        ("--ops-listen", ops),
    ] {
        ensure!(
            address.ip() == Ipv4Addr::LOCALHOST,
            "{flag} {address}: the replicas listen on 127.0.0.1, so only the port can be \
             changed; to use several machines, see `pyramid replica bootstrap --help`"
        );
    }
    if let Some(Membership {
        first_writer_port, ..
    }) = recorded
    {
        ensure!(
            [0, first_writer_port].contains(&writer.port()),
            "--listen {writer}: the replicas in {} keep the port of their first start; pass \
             --listen 127.0.0.1:{first_writer_port}",
            data_dir.display()
        );
    }
    let (writer, raft) = recorded.map_or((writer.port(), 0), |it| {
        (it.first_writer_port, it.first_raft_port)
    });
    let [writer, admin, raft, ops] = pick_ports([writer, admin.port(), raft, ops.port()], count)?;
    let replica = |id| ReplicaInfo {
        id,
        writer: address(id, writer),
        admin: address(id, admin),
        raft: address(id, raft),
        ops: address(id, ops),
        data_dir: replica_dir(data_dir, id),
    };
    Ok((1..=count).map(replica).collect())
}

/// Records the number of replicas and their ports. Call this once they are listening.
pub(crate) fn write_membership(data_dir: &Path, replicas: &[ReplicaInfo]) -> anyhow::Result<()> {
    let Some(first) = replicas.first() else {
        return Ok(());
    };
    let record = Membership {
        replicas: u8::try_from(replicas.len())?,
        first_writer_port: first.writer.port(),
        first_raft_port: first.raft.port(),
    };
    let path = data_dir.join(MEMBERSHIP_FILE);
    let json = format!("{}\n", serde_json::to_string(&record)?);
    dev_dir::write(&path, json.as_bytes()).with_context(|| format!("write {}", path.display()))
}

fn read_membership(data_dir: &Path) -> anyhow::Result<Option<Membership>> {
    let path = data_dir.join(MEMBERSHIP_FILE);
    match fs::read(&path) {
        Ok(json) => serde_json::from_slice(&json).map(Some).with_context(|| {
            format!(
                "{} is damaged or from another version; use a new --data-dir",
                path.display()
            )
        }),
        // Starting without the file would hide the existing log behind a new one.
        Err(error) if error.kind() == ErrorKind::NotFound && !any_has_log(data_dir) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

fn replica_dir(data_dir: &Path, id: u8) -> PathBuf {
    data_dir.join(format!("replica-{id}"))
}

/// Returns a replica's address, given the same service's port on the first replica.
fn address(id: u8, first_port: u16) -> SocketAddr {
    SocketAddr::from((
        Ipv4Addr::LOCALHOST,
        first_port + u16::from(id - 1) * PORT_STEP,
    ))
}

/// Returns whether these ports of the first replica give all replicas valid and distinct ports.
/// Port 0 is ignored.
fn ports_fit(first_ports: impl IntoIterator<Item = u16>, count: u8) -> bool {
    let mut used = BTreeSet::new();
    first_ports
        .into_iter()
        .filter(|first| *first != 0)
        .all(|first| {
            let mut ports = (0..u16::from(count)).map(|index| first.checked_add(index * PORT_STEP));
            ports.all(|port| port.is_some_and(|port| used.insert(port)))
        })
}

/// Replaces each 0 among the first replica's ports, so that the ports of all replicas are free.
fn pick_ports(mut ports: [u16; 4], count: u8) -> anyhow::Result<[u16; 4]> {
    ensure!(
        ports_fit(ports, count),
        "each replica adds {PORT_STEP} to --listen, --admin-listen and --ops-listen, so these ports \
         would collide or exceed 65535; choose other ports, or port 0 for a free one"
    );
    for _ in 0..PICK_ATTEMPTS_MAX {
        let span = u64::from(PORT_RANGE.end - PORT_RANGE.start);
        let candidate = PORT_RANGE.start + u16::try_from(SystemEntropy.u64() % span)?;
        let fits = ports_fit(ports.into_iter().chain([candidate]), count);
        let Some(port) = ports.iter_mut().find(|port| **port == 0) else {
            return Ok(ports);
        };
        if fits && is_free(candidate, count)? {
            *port = candidate;
        }
    }
    bail!(
        "no free port was found between {} and {}",
        PORT_RANGE.start,
        PORT_RANGE.end
    )
}

fn is_free(first_port: u16, count: u8) -> anyhow::Result<bool> {
    for address in (1..=count).map(|id| address(id, first_port)) {
        match TcpListener::bind(address) {
            Ok(_listener) => {}
            Err(error) if error.kind() == ErrorKind::AddrInUse => return Ok(false),
            Err(error) => bail!("listen on {address}: {error}"),
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listen_addresses(writer: &str) -> ListenAddresses {
        let free = address(1, 0);
        ListenAddresses {
            writer: writer.parse().unwrap(),
            admin: free,
            ops: free,
        }
    }

    fn plan_error(data_dir: &Path, requested: Option<u8>, writer: &str) -> String {
        format!(
            "{:#}",
            plan_replicas(data_dir, requested, listen_addresses(writer)).unwrap_err()
        )
    }

    #[test]
    fn count_and_membership_ports_are_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let free = listen_addresses("127.0.0.1:0");
        assert_eq!(plan_replicas(dir, None, free).unwrap(), []);
        let first = plan_replicas(dir, Some(3), free).unwrap();
        write_membership(dir, &first).unwrap();
        let members = |replicas: &[ReplicaInfo]| -> Vec<_> {
            replicas
                .iter()
                .map(|it| (it.id, it.writer, it.raft))
                .collect()
        };
        for writer in ["127.0.0.1:0", &first[0].writer.to_string()] {
            assert_eq!(
                members(&plan_replicas(dir, None, listen_addresses(writer)).unwrap()),
                members(&first)
            );
        }
        let other_port = plan_error(dir, None, "127.0.0.1:7400");
        assert!(
            other_port.ends_with(&format!("pass --listen {}", first[0].writer)),
            "{other_port}"
        );
        for count in [1, 5] {
            assert!(
                plan_error(dir, Some(count), "127.0.0.1:0").contains("created with --replicas 3")
            );
        }
    }

    #[test]
    fn replicas_share_one_address_on_separate_ports() {
        let dir = tempfile::tempdir().unwrap();
        let replicas = plan_replicas(dir.path(), Some(3), listen_addresses("127.0.0.1:7400"));
        let writers: Vec<_> = replicas
            .unwrap()
            .iter()
            .map(|it| it.writer.to_string())
            .collect();
        assert_eq!(
            writers,
            ["127.0.0.1:7400", "127.0.0.1:7500", "127.0.0.1:7600"]
        );
    }

    #[test]
    fn ports_must_neither_collide_nor_overflow() {
        let cases = [[7400, 7700], [7400, 7600], [65_335, 0], [65_336, 0]];
        let picked = cases.map(|[writer, admin]| pick_ports([writer, admin, 0, 0], 3).is_ok());
        assert_eq!(picked, [true, false, true, false]);
    }

    #[test]
    fn single_replica_directory_stays_single() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(IDENTITY_FILE), "").unwrap();
        assert!(
            plan_error(dir.path(), Some(3), "127.0.0.1:0").contains("created with --replicas 1")
        );
    }

    #[test]
    fn replica_logs_without_the_record_prevent_startup() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(replica_dir(dir.path(), 2)).unwrap();
        assert_eq!(
            plan_replicas(dir.path(), None, listen_addresses("127.0.0.1:0")).unwrap(),
            []
        );
        fs::write(replica_dir(dir.path(), 2).join(IDENTITY_FILE), "").unwrap();
        assert!(plan_error(dir.path(), None, "127.0.0.1:0").contains(MEMBERSHIP_FILE));
    }

    #[test]
    fn replicas_listen_only_on_loopback() {
        let dir = tempfile::tempdir().unwrap();
        assert!(
            plan_error(dir.path(), Some(3), "0.0.0.0:0").contains("only the port can be changed")
        );
    }
}
