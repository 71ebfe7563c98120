//! The three replicas of a Writer, each on its own host and its own disk.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::{select_all, try_join_all};
use pyramid_e2e::identities::Identities;
use pyramid_e2e::load::PROGRESS_TIMEOUT;
use pyramid_e2e::network::Host;
use pyramid_e2e::process::{Process, ProcessSpec, TestDir, wait_until};
use pyramid_e2e::volume::Volume;
use pyramid_membership::NewReplica;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::{GetInfoRequest, GetInfoResponse, Refusal};
use pyramid_runtime::net::channel;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

pub(crate) const WRITER_PORT: u16 = 7400;
pub(super) const RAFT_PORT: u16 = 7401;
pub(crate) const ADMIN_PORT: u16 = 7402;

/// How far the ports of a second replica on a host are above those of the first.
const SPARE_PORT_OFFSET: u16 = 100;

/// The delay between two `GetInfo` calls to a replica.
const POLL_DELAY: Duration = Duration::from_millis(50);

pub(super) fn address(host: Host, port: u16) -> String {
    format!("{}:{port}", host.ip())
}

/// Returns the address of this port on each replica.
pub(crate) fn addresses(port: u16) -> Vec<String> {
    Host::ALL.map(|host| address(host, port)).into()
}

/// The replicas. Their first node ids are the numbers of their hosts.
pub(crate) struct Cluster(Vec<Replica>);

pub(crate) struct Replica {
    /// The process, or `None` while it is down.
    process: Option<Process>,
    pub(crate) disk: Volume,
    admin: AdminClient<Channel>,
    pub(super) spec: ProcessSpec,
    host: Host,
}

impl Cluster {
    /// Creates the disks and derives the command lines from that of `writer`, but starts nothing.
    pub(crate) async fn new(
        writer: &ProcessSpec,
        dir: &TestDir,
        identities: &Identities,
        disk_bytes: u64,
    ) -> anyhow::Result<Self> {
        let replicas =
            Host::ALL.map(|host| Replica::new(host, writer, dir, identities, disk_bytes));
        Ok(Self(try_join_all(replicas).await?))
    }

    /// Starts the replicas and makes them the voters of a new cluster.
    pub(crate) async fn bootstrap(&mut self, cluster_id: [u8; 16]) -> anyhow::Result<()> {
        self.start_stopped_replicas().await?;
        let voters = self.new_replicas(&Host::ALL);
        wait_until(
            "the cluster is bootstrapped",
            PROGRESS_TIMEOUT,
            async || {
                let Err(status) = pyramid_membership::bootstrap(cluster_id, &voters, |_| {}).await
                else {
                    return Ok(true);
                };
                ensure!(Refusal::from_status(&status).retry, status);
                Ok(false)
            },
        )
        .await
    }

    /// Describes the replicas on these hosts as voters.
    pub(super) fn new_replicas(&self, hosts: &[Host]) -> Vec<NewReplica> {
        let describe = |host: &Host| NewReplica {
            admin: self.replica(*host).admin.clone().into(),
            raft_address: address(*host, RAFT_PORT),
            writer_address: address(*host, WRITER_PORT),
        };
        hosts.iter().map(describe).collect()
    }

    /// Returns the hosts whose replicas are down.
    pub(super) fn stopped(&self) -> Vec<Host> {
        self.0
            .iter()
            .filter(|it| it.process.is_none())
            .map(|it| it.host)
            .collect()
    }

    /// Restarts the replicas on these hosts with empty data directories.
    pub(super) async fn wipe(&mut self, hosts: &[Host]) -> anyhow::Result<()> {
        for host in hosts {
            if let Ok(process) = self.take(*host) {
                process.kill().await?;
            }
            std::fs::remove_dir_all(self.replica(*host).disk.join("data"))?;
        }
        self.start_stopped_replicas().await
    }

    pub(crate) fn replica(&self, host: Host) -> &Replica {
        &self.0[usize::from(host.number()) - 1]
    }

    /// Returns the process of a replica, which then counts as down.
    pub(crate) fn take(&mut self, host: Host) -> anyhow::Result<Process> {
        let process = self.0[usize::from(host.number()) - 1].process.take();
        process.with_context(|| format!("the replica on {host} is not running"))
    }

    /// Starts the replicas that are down.
    pub(crate) async fn start_stopped_replicas(&mut self) -> anyhow::Result<()> {
        let missing = self
            .0
            .iter_mut()
            .filter(|replica| replica.process.is_none());
        let starts = missing.map(async |replica| {
            replica.process = Some(replica.spec.start().await?);
            anyhow::Ok(())
        });
        try_join_all(starts).await.map(drop)
    }

    /// Fails if a replica has exited on its own.
    pub(super) fn check_running(&mut self) -> anyhow::Result<()> {
        let mut processes = self
            .0
            .iter_mut()
            .filter_map(|replica| replica.process.as_mut());
        processes.try_for_each(Process::check_running)
    }

    /// Waits until a replica reports that it is the leader.
    pub(crate) async fn leader(&self) -> anyhow::Result<Host> {
        Ok(self.leader_among(&Host::ALL).await?.0)
    }

    /// Waits until one of these replicas reports that it is the leader, and also returns its
    /// status.
    pub(super) async fn leader_among(
        &self,
        hosts: &[Host],
    ) -> anyhow::Result<(Host, GetInfoResponse)> {
        let waits = hosts.iter().map(|host| {
            Box::pin(async {
                Ok((
                    *host,
                    self.replica(*host).wait_for(|info| info.leader).await?,
                ))
            })
        });
        select_all(waits).await.0
    }

    /// Waits until every running replica has applied what is committed now.
    pub(super) async fn wait_caught_up(&self) -> anyhow::Result<()> {
        let (_, leader) = self.leader_among(&Host::ALL).await?;
        for replica in self.0.iter().filter(|replica| replica.process.is_some()) {
            replica
                .wait_for(|info| {
                    info.applied_index >= leader.committed_index && info.leader_id != 0
                })
                .await?;
        }
        Ok(())
    }
}

impl Replica {
    async fn new(
        host: Host,
        writer: &ProcessSpec,
        dir: &TestDir,
        identities: &Identities,
        disk_bytes: u64,
    ) -> anyhow::Result<Self> {
        let name = format!("replica-{}", host.number());
        let mount_point = dir.join(&name);
        let disk =
            Volume::new(&mount_point.with_extension("img"), &mount_point, disk_bytes).await?;
        let listeners = [
            ("--listen", address(host, WRITER_PORT)),
            ("--raft-listen", address(host, RAFT_PORT)),
            ("--admin-listen", address(host, ADMIN_PORT)),
        ];
        let spec = ProcessSpec {
            name,
            log: mount_point.with_extension("log"),
            ..writer.clone()
        };
        let spec = spec
            .flags(listeners)
            .flags([("--data-dir", mount_point.join("data").display())]);
        let spec = host.spec(disk.spec(spec));
        let admin = channel(identities.operator(), &address(host, ADMIN_PORT))?;
        Ok(Self {
            process: None,
            disk,
            admin: AdminClient::new(admin),
            spec,
            host,
        })
    }

    /// Starts another, empty replica on the same host.
    pub(super) async fn start_spare(
        &self,
        identities: &Identities,
    ) -> anyhow::Result<(Process, NewReplica)> {
        let [writer_address, raft_address, admin] = [WRITER_PORT, RAFT_PORT, ADMIN_PORT]
            .map(|port| address(self.host, port + SPARE_PORT_OFFSET));
        let name = format!("{}-spare", self.spec.name);
        let data_dir = self.spec.log.with_extension("spare");
        let spec = ProcessSpec {
            name,
            log: data_dir.with_extension("spare.log"),
            ..self.spec.clone()
        };
        let listeners = [
            ("--listen", &writer_address),
            ("--raft-listen", &raft_address),
            ("--admin-listen", &admin),
        ];
        let process = spec
            .flags(listeners)
            .flags([("--data-dir", data_dir.display())])
            .start()
            .await?;
        let admin = AdminClient::new(channel(identities.operator(), &admin)?).into();
        Ok((
            process,
            NewReplica {
                admin,
                raft_address,
                writer_address,
            },
        ))
    }

    pub(super) fn process(&self) -> anyhow::Result<&Process> {
        self.process
            .as_ref()
            .with_context(|| format!("{} is not running", self.spec.name))
    }

    /// Returns the directory of the WAL as seen from this process.
    pub(super) fn wal(&self) -> PathBuf {
        self.disk.join("data/wal")
    }

    /// Returns the output of all of the replica's processes.
    pub(crate) fn log(&self) -> anyhow::Result<String> {
        Ok(std::fs::read_to_string(&self.spec.log)?)
    }

    /// Polls the replica until it responds with a report that satisfies `condition`.
    pub(super) async fn wait_for(
        &self,
        condition: impl Fn(&GetInfoResponse) -> bool,
    ) -> anyhow::Result<GetInfoResponse> {
        let mut last = None;
        let polling = async {
            loop {
                match self.admin.clone().get_info(GetInfoRequest::default()).await {
                    Ok(info) if condition(info.get_ref()) => return info.into_inner(),
                    other => last = Some(other),
                }
                sleep(POLL_DELAY).await;
            }
        };
        let info = timeout(PROGRESS_TIMEOUT, polling).await;
        info.with_context(|| format!("{} still reports {last:?}", self.spec.name))
    }
}
