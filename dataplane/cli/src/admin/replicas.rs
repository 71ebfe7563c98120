//! The Admin clients of all replicas of a Writer, which find the leader and bootstrap the cluster.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::{join_all, select_all};
use pyramid_protocol::net::{self, Connect};
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::{self as pb, DataState, Refusal};
use pyramid_protocol::replicas::{self, NewReplica};
use pyramid_protocol::{Entropy, SystemEntropy};
use pyramid_storage::ClusterId;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::status_error;

/// How long to wait for an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A replica that does not report its status within this time counts as unreachable.
const INFO_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses of a replica that the Raft membership stores, as `host:port`.
pub(crate) struct VoterAddresses {
    pub(crate) writer: String,
    pub(crate) raft: String,
}

/// An Admin client for each replica, with its address. There is at least one.
#[derive(Clone)]
pub(crate) struct ReplicaClients(Vec<(String, AdminClient<Channel>)>);

/// A client of the leader, and the status that it reported.
type LeaderConnection = (AdminClient<Channel>, pb::GetInfoResponse);

impl ReplicaClients {
    /// Creates clients that connect on their first call.
    pub(crate) fn new(connect: &Arc<dyn Connect>, addresses: &[String]) -> anyhow::Result<Self> {
        anyhow::ensure!(!addresses.is_empty(), "--admin requires at least one address");
        let client = |address: &String| {
            let channel = net::channel(Arc::clone(connect), address)
                .with_context(|| format!("invalid address {address:?}; expected host:port"))?;
            Ok((address.clone(), AdminClient::new(channel)))
        };
        addresses.iter().map(client).collect::<anyhow::Result<_>>().map(Self)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(address, _)| address.as_str())
    }

    /// Returns the status of each replica, in the order of their addresses.
    pub(crate) async fn fetch_statuses(&self) -> Vec<anyhow::Result<pb::GetInfoResponse>> {
        let info = |mut rpc: AdminClient<Channel>| async move {
            let response = timeout(INFO_TIMEOUT, rpc.get_info(pb::GetInfoRequest {})).await;
            let seconds = INFO_TIMEOUT.as_secs();
            let response = response.ok().with_context(|| format!("no response within {seconds} s"));
            Ok(response?.map_err(status_error)?.into_inner())
        };
        join_all(self.0.iter().map(|(_, rpc)| info(rpc.clone()))).await
    }

    /// Waits until a leader is elected. If there is only one address, its replica is returned in
    /// any state, because no other one can be called.
    pub(crate) async fn leader(&self) -> anyhow::Result<LeaderConnection> {
        if let [(_, rpc)] = &self.0[..] {
            let mut rpc = rpc.clone();
            let info = rpc.get_info(pb::GetInfoRequest {}).await.map_err(status_error)?;
            return Ok((rpc, info.into_inner()));
        }
        // Each replica is polled separately, so that a hung one does not delay the others.
        let polls = self.0.iter().map(|(_, rpc)| Box::pin(wait_until_leader(rpc.clone())));
        if let Ok((leader, ..)) = timeout(LEADER_TIMEOUT, select_all(polls)).await {
            return leader;
        }
        let state = |(address, info): (&str, anyhow::Result<pb::GetInfoResponse>)| match info {
            Ok(info) if info.data_state() == DataState::Empty => format!("{address} is empty"),
            Ok(_) => format!("{address} is running"),
            Err(_) => format!("{address} is unreachable"),
        };
        let states: Vec<_> = self.addresses().zip(self.fetch_statuses().await).map(state).collect();
        bail!(
            "no replica became the leader within {} s, which needs a majority of bootstrapped \
             replicas: {}",
            LEADER_TIMEOUT.as_secs(),
            states.join(", ")
        )
    }

    /// Bootstraps a cluster with one voter per client, and returns its id. It may be repeated, and
    /// has no effect on an existing cluster.
    pub(crate) async fn bootstrap(&self, voters: Vec<VoterAddresses>) -> anyhow::Result<ClusterId> {
        let mut cluster_id = [0; ClusterId::LEN];
        SystemEntropy.fill(&mut cluster_id);
        let mut new = Vec::new();
        for ((address, rpc), voter) in self.0.iter().zip(voters) {
            let mut admin = rpc.clone();
            let info = admin.get_info(pb::GetInfoRequest {}).await.map_err(status_error);
            let info = info.with_context(|| format!("query the replica at {address}"))?;
            // An interrupted attempt has already given its id to some replicas.
            cluster_id = info.get_ref().cluster_id[..].try_into().unwrap_or(cluster_id);
            new.push(NewReplica { admin, raft_address: voter.raft, writer_address: voter.writer });
        }
        let bootstrapped = replicas::bootstrap(cluster_id, &mut new).await.map_err(status_error);
        bootstrapped.context("bootstrap the cluster")?;
        Ok(ClusterId::new(cluster_id))
    }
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
