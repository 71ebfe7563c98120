//! The Admin clients of all replicas of a Writer, which find the leader and change the members.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::{join_all, select_all};
use pyramid_membership::{MemberChange, NewReplica};
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::{self as pb, DataState, Refusal};
use pyramid_runtime::net::{self, Connect};
use pyramid_runtime::{Entropy, SystemEntropy};
use pyramid_storage::ClusterId;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::status_error;

/// How long to wait for an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A replica that does not report its status within this time counts as unreachable.
const INFO_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses of a replica's services, as `host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaAddresses {
    pub(crate) writer: String,
    pub(crate) raft: String,
    pub(crate) admin: String,
}

/// An Admin client for each replica, with its address. There is at least one.
#[derive(Clone)]
pub(crate) struct ReplicaClients {
    connect: Arc<dyn Connect>,
    clients: Vec<(String, AdminClient<Channel>)>,
}

/// A client of the leader, and the status that it reported.
type LeaderConnection = (AdminClient<Channel>, pb::GetInfoResponse);

impl ReplicaClients {
    /// Creates clients that connect on their first call.
    pub(crate) fn new(connect: &Arc<dyn Connect>, addresses: &[String]) -> anyhow::Result<Self> {
        anyhow::ensure!(!addresses.is_empty(), "--admin requires at least one address");
        let clients = addresses.iter().map(|it| Ok((it.clone(), admin_client(connect, it)?)));
        Ok(Self { connect: Arc::clone(connect), clients: clients.collect::<anyhow::Result<_>>()? })
    }

    /// Returns a client of the replica at `address`, which need not be listed.
    pub(crate) fn client(&self, address: &str) -> anyhow::Result<AdminClient<Channel>> {
        admin_client(&self.connect, address)
    }

    pub(crate) fn len(&self) -> usize {
        self.clients.len()
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.clients.iter().map(|(address, _)| address.as_str())
    }

    /// Returns the status of each replica, in the order of their addresses.
    pub(crate) async fn fetch_statuses(&self) -> Vec<anyhow::Result<pb::GetInfoResponse>> {
        join_all(self.clients.iter().map(|(_, rpc)| fetch_status(rpc.clone()))).await
    }

    /// Waits until a leader is elected. If there is only one address, its replica is returned in
    /// any state, because no other one can be called.
    pub(crate) async fn leader(&self) -> anyhow::Result<LeaderConnection> {
        if let [(_, rpc)] = &self.clients[..] {
            let mut rpc = rpc.clone();
            let info = rpc.get_info(pb::GetInfoRequest {}).await.map_err(status_error)?;
            return Ok((rpc, info.into_inner()));
        }
        // Each replica is polled separately, so that a hung one does not delay the others.
        let polls = self.clients.iter().map(|(_, rpc)| Box::pin(wait_until_leader(rpc.clone())));
        if let Ok((leader, ..)) = timeout(LEADER_TIMEOUT, select_all(polls)).await {
            return leader;
        }
        let state = |(address, info): (&str, anyhow::Result<pb::GetInfoResponse>)| match info {
            Ok(info) if info.data_state() == DataState::Empty => format!("{address} is empty"),
            Ok(info) if !info.fence.is_empty() => {
                format!("{address} serves nothing ({})", info.fence)
            }
            Ok(_) => format!("{address} is running"),
            Err(_) => format!("{address} is unreachable"),
        };
        let infos = self.fetch_statuses().await;
        let advice = no_leader_advice(&infos).map(|it| format!("; {it}")).unwrap_or_default();
        let states: Vec<_> = self.addresses().zip(infos).map(state).collect();
        bail!(
            "no replica became the leader within {} s, which needs a majority of bootstrapped \
             replicas: {}{advice}",
            LEADER_TIMEOUT.as_secs(),
            states.join(", ")
        )
    }

    /// Founds a cluster of these replicas, and returns the status of its leader. It may be repeated,
    /// and has no effect on an existing cluster.
    pub(crate) async fn bootstrap(
        &self,
        voters: &[ReplicaAddresses],
        progress: impl FnMut(&str),
    ) -> anyhow::Result<pb::GetInfoResponse> {
        let mut cluster_id = [0; ClusterId::LEN];
        SystemEntropy.fill(&mut cluster_id);
        let new = self.new_replicas(voters)?;
        for (replica, ReplicaAddresses { admin, .. }) in new.iter().zip(voters).rev() {
            let info = fetch_status(replica.admin.clone()).await;
            let info = info.with_context(|| format!("query the replica at {admin}"))?;
            // An interrupted attempt has already given its id to some replicas.
            cluster_id = info.cluster_id[..].try_into().unwrap_or(cluster_id);
        }
        let bootstrapped = pyramid_membership::bootstrap(cluster_id, &new, progress).await;
        bootstrapped.map_err(status_error).context("bootstrap the cluster")
    }

    /// Adds and removes members, and returns the status of the leader. See [`MemberChange`].
    pub(crate) async fn change(
        &self,
        add: &[ReplicaAddresses],
        remove: Vec<u64>,
        progress: impl FnMut(&str),
    ) -> anyhow::Result<pb::GetInfoResponse> {
        let members = self.clients.iter().map(|(_, rpc)| rpc.clone()).collect();
        let change = MemberChange { members, add: self.new_replicas(add)?, remove };
        change.run(progress).await.map_err(status_error)
    }

    fn new_replicas(&self, addresses: &[ReplicaAddresses]) -> anyhow::Result<Vec<NewReplica>> {
        let new = addresses.iter().cloned().map(|ReplicaAddresses { writer, raft, admin }| {
            Ok(NewReplica {
                admin: self.client(&admin)?,
                raft_address: raft,
                writer_address: writer,
            })
        });
        new.collect()
    }
}

/// Returns what to do if there is no leader because too few of the replicas run with their data.
pub(crate) fn no_leader_advice(
    infos: &[anyhow::Result<pb::GetInfoResponse>],
) -> Option<&'static str> {
    let with = |state| infos.iter().flatten().filter(move |info| info.data_state() == state);
    let Some(newest) = with(DataState::Member).max_by_key(|info| info.config_index) else {
        return with(DataState::Empty).next().and(Some(
            "if the Writer is new, run `pyramid replica bootstrap`; if all its disks are lost, run \
             `pyramid recover`",
        ));
    };
    let running = with(DataState::Member).filter(|it| newest.voters.contains(&it.node_id)).count();
    let may_lead = with(DataState::Member).any(|info| info.leader_id != 0 || info.starting);
    (!may_lead && running * 2 <= newest.voters.len()).then_some(
        "start the missing replicas, or, if the disks of a majority are lost for good, run \
         `pyramid replica continue-from`",
    )
}

fn admin_client(connect: &Arc<dyn Connect>, address: &str) -> anyhow::Result<AdminClient<Channel>> {
    let channel = net::channel(Arc::clone(connect), address);
    channel
        .map(AdminClient::new)
        .with_context(|| format!("invalid address {address:?}; expected host:port"))
}

/// Returns the status of one replica.
pub(crate) async fn fetch_status(
    mut rpc: AdminClient<Channel>,
) -> anyhow::Result<pb::GetInfoResponse> {
    let response = timeout(INFO_TIMEOUT, rpc.get_info(pb::GetInfoRequest {})).await;
    let response =
        response.ok().with_context(|| format!("no response within {} s", INFO_TIMEOUT.as_secs()));
    Ok(response?.map_err(status_error)?.into_inner())
}

async fn wait_until_leader(mut rpc: AdminClient<Channel>) -> anyhow::Result<LeaderConnection> {
    loop {
        match rpc.get_info(pb::GetInfoRequest {}).await {
            Ok(info) if info.get_ref().leader => return Ok((rpc, info.into_inner())),
            Err(status) if Refusal::from_trailer(&status).is_some_and(|it| !it.retry) => {
                return Err(status_error(status));
            }
            Ok(_) | Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_without_a_leader_depends_on_the_data_that_is_left() {
        let advice = |members: u64, leader_id| {
            let info = |node_id| {
                let state = if node_id <= members { DataState::Member } else { DataState::Empty };
                let (data_state, voters) = (state.into(), vec![1, 2, 3]);
                Ok(pb::GetInfoResponse {
                    node_id,
                    data_state,
                    voters,
                    leader_id,
                    ..Default::default()
                })
            };
            let text = no_leader_advice(&[1, 2, 3].map(info)).unwrap_or_default();
            text.split('`').skip(1).step_by(2).collect::<Vec<_>>()
        };
        assert_eq!(advice(0, 0), ["pyramid replica bootstrap", "pyramid recover"]);
        assert_eq!(advice(1, 0), ["pyramid replica continue-from"]);
        assert!(advice(1, 2).is_empty() && advice(2, 0).is_empty());
    }
}
