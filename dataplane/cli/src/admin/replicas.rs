//! The Admin clients of all replicas of a Writer, which find the leader and change the members.
//!
//! The membership has no Admin addresses, so those of unlisted members are derived from their Writer
//! addresses. A derived address counts only once a member of the same cluster has responded there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use pyramid_membership::admin::{Client, Error};
use pyramid_membership::{MemberChange, NewReplica};
use pyramid_protocol::limits::MEMBERS_MAX;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::{self as pb, DataState, Refusal};
use pyramid_runtime::net::{self, Connect};
use pyramid_runtime::{Entropy, SystemEntropy};
use pyramid_storage::ClusterId;
use tokio::time::{sleep, timeout};

use super::admin_error;

/// How long to wait for an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How far the conventional Admin port is above the Writer port.
pub(crate) const ADMIN_PORT_OFFSET: u16 = 2;
/// The maximum number of derived addresses: two each for the members and as many former ones.
const DERIVED_ADDRESSES_MAX: usize = 4 * MEMBERS_MAX;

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
    clients: Vec<(String, Client)>,
    /// Whether `connect` has no TLS, so that it must only be used on this machine.
    is_plaintext: bool,
    /// The addresses at which unlisted members may respond.
    derived: Arc<Mutex<BTreeMap<String, Candidate>>>,
}

/// An address at which a replica may respond.
#[derive(Clone)]
struct Candidate {
    address: String,
    rpc: Client,
    /// The member that should respond, or `None` if the user has listed the address.
    expected: Option<ExpectedMember>,
}

/// What a replica has reported about one of its peers.
#[derive(Clone)]
struct ExpectedMember {
    cluster_id: Bytes,
    epoch: u64,
    node_id: u64,
}

impl ExpectedMember {
    /// A Writer that was recovered from a copy of the bucket has the same cluster id, but another
    /// epoch and other replica ids. A replacement has another id, and a lagging member another epoch.
    fn matches(&self, info: &pb::GetInfoResponse) -> bool {
        info.cluster_id == self.cluster_id
            && (info.epoch == self.epoch || info.node_id == self.node_id)
    }
}

impl Candidate {
    fn accepts(&self, info: &pb::GetInfoResponse) -> bool {
        self.expected
            .as_ref()
            .is_none_or(|expected| expected.matches(info))
    }

    async fn poll_after(self, delay: Duration) -> (Self, Result<pb::GetInfoResponse, Error>) {
        sleep(delay).await;
        let info = self.rpc.call(pb::GetInfoRequest {}).await;
        (self, info)
    }

    async fn with_status(self) -> (Self, anyhow::Result<pb::GetInfoResponse>) {
        let info = fetch_status(&self.rpc).await;
        (self, info)
    }
}

/// A client of the leader, and the status that it reported.
type LeaderConnection = (Client, pb::GetInfoResponse);

impl ReplicaClients {
    /// Creates clients that connect on their first call.
    pub(crate) fn new(connect: &Arc<dyn Connect>, addresses: &[String]) -> anyhow::Result<Self> {
        anyhow::ensure!(
            !addresses.is_empty(),
            "--admin requires at least one address"
        );
        let clients = addresses
            .iter()
            .map(|it| Ok((it.clone(), admin_client(connect, it)?)));
        Ok(Self {
            connect: Arc::clone(connect),
            clients: clients.collect::<anyhow::Result<_>>()?,
            is_plaintext: false,
            derived: Arc::default(),
        })
    }

    /// Sets whether the connections have no TLS. Members are then only searched on this machine.
    pub(crate) fn with_plaintext(self, is_plaintext: bool) -> Self {
        Self {
            is_plaintext,
            ..self
        }
    }

    /// Returns a client of the replica at `address`, which need not be listed.
    pub(crate) fn client(&self, address: &str) -> anyhow::Result<Client> {
        admin_client(&self.connect, address)
    }

    pub(crate) fn len(&self) -> usize {
        self.clients.len()
    }

    /// Returns whether there is no other address to try if a call fails.
    pub(crate) fn is_single(&self) -> bool {
        self.clients.len() == 1 && self.derived.lock().is_empty()
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.clients.iter().map(|(address, _)| address.as_str())
    }

    /// Returns the status of each replica, in the order of their addresses.
    pub(crate) async fn fetch_statuses(&self) -> Vec<anyhow::Result<pb::GetInfoResponse>> {
        join_all(self.clients.iter().map(|(_, rpc)| fetch_status(rpc))).await
    }

    /// Returns clients of the listed replicas and of all other members that respond, and their
    /// statuses in the same order.
    pub(crate) async fn with_members(&self) -> (Self, Vec<anyhow::Result<pb::GetInfoResponse>>) {
        let mut queries: FuturesUnordered<_> = self
            .candidates()
            .into_iter()
            .map(Candidate::with_status)
            .collect();
        let mut responses = Vec::new();
        while let Some((candidate, info)) = queries.next().await {
            if let Some(info) = info.as_ref().ok().filter(|info| candidate.accepts(info)) {
                for derived in self.derive(&candidate.address, info) {
                    queries.push(derived.with_status());
                }
            }
            responses.push((candidate, info));
        }
        let rank = |address: &str| self.addresses().take_while(|it| *it != address).count();
        responses.sort_by_key(|(it, _)| (rank(&it.address), it.address.clone()));
        let mut clients = Vec::new();
        let mut infos: Vec<anyhow::Result<pb::GetInfoResponse>> = Vec::new();
        for (candidate, info) in responses {
            // A listed replica may also respond at a derived address.
            let is_new_member = info.as_ref().is_ok_and(|info| {
                candidate.accepts(info)
                    && info.data_state() == DataState::Member
                    && infos
                        .iter()
                        .flatten()
                        .all(|other| other.disk_id != info.disk_id)
            });
            if candidate.expected.is_none() || is_new_member {
                clients.push((candidate.address, candidate.rpc));
                infos.push(info);
            }
        }
        (
            Self {
                clients,
                derived: Arc::default(),
                ..self.clone()
            },
            infos,
        )
    }

    /// Returns the listed addresses and those derived so far.
    fn candidates(&self) -> Vec<Candidate> {
        let listed = self.clients.iter().cloned();
        let listed = listed.map(|(address, rpc)| Candidate {
            address,
            rpc,
            expected: None,
        });
        let derived: Vec<_> = self.derived.lock().values().cloned().collect();
        listed.chain(derived).collect()
    }

    /// Remembers where the peers of the replica at `address` may respond. Returns the new addresses.
    fn derive(&self, address: &str, info: &pb::GetInfoResponse) -> Vec<Candidate> {
        let mut derived = self.derived.lock();
        let mut new = Vec::new();
        for peer in &info.peers {
            let addresses = admin_addresses(&peer.writer_address, &info.writer_address, address);
            if self
                .addresses()
                .any(|listed| addresses.iter().any(|it| it == listed))
            {
                continue;
            }
            for address in addresses {
                if (!self.is_plaintext || net::is_loopback(&address))
                    && derived.len() < DERIVED_ADDRESSES_MAX
                    && !derived.contains_key(&address)
                    && let Ok(rpc) = self.client(&address)
                {
                    let expected = Some(ExpectedMember {
                        cluster_id: info.cluster_id.clone(),
                        epoch: info.epoch,
                        node_id: peer.node_id,
                    });
                    let candidate = Candidate {
                        address: address.clone(),
                        rpc,
                        expected,
                    };
                    derived.insert(address, candidate.clone());
                    new.push(candidate);
                }
            }
        }
        new
    }

    /// Polls each address separately, so that a hung replica does not delay the others.
    async fn wait_for_leader(&self) -> anyhow::Result<LeaderConnection> {
        let mut polls: FuturesUnordered<_> = self
            .candidates()
            .into_iter()
            .map(|it| it.poll_after(Duration::ZERO))
            .collect();
        loop {
            let (candidate, result) = polls.next().await.context("no replica is listed")?;
            let is_listed = candidate.expected.is_none();
            match result {
                Ok(info) if candidate.accepts(&info) => {
                    for derived in self.derive(&candidate.address, &info) {
                        polls.push(derived.poll_after(Duration::ZERO));
                    }
                    if info.leader {
                        return Ok((candidate.rpc, info));
                    }
                }
                Err(error) if is_listed && error.is_from_writer && !error.refusal.retry => {
                    return Err(admin_error(error));
                }
                Ok(_) | Err(_) => {}
            }
            polls.push(candidate.poll_after(POLL_INTERVAL));
        }
    }

    /// Waits until a leader is elected. If the only listed replica has no peers, it is returned in
    /// any state, because no other one can be called.
    pub(crate) async fn leader(&self) -> anyhow::Result<LeaderConnection> {
        if self.is_single()
            && let Some((_, rpc)) = self.clients.first()
        {
            let info = rpc.call(pb::GetInfoRequest {}).await.map_err(admin_error)?;
            if info.peers.is_empty() {
                return Ok((rpc.clone(), info));
            }
        }
        if let Ok(leader) = timeout(LEADER_TIMEOUT, self.wait_for_leader()).await {
            return leader;
        }
        let state = |(address, info): (&str, anyhow::Result<pb::GetInfoResponse>)| match info {
            Ok(info) if info.data_state() == DataState::Empty => format!("{address} is empty"),
            Ok(info) if !info.fence.is_empty() => {
                format!("{address} serves nothing ({})", info.fence)
            }
            Ok(info) if info.leader_id != 0 => format!(
                "{address} follows replica {}, whose Admin address may be missing from --admin",
                info.leader_id
            ),
            Ok(_) => format!("{address} is running"),
            Err(_) => format!("{address} is unreachable"),
        };
        let (members, infos) = self.with_members().await;
        let advice = no_leader_advice(&infos)
            .map(|it| format!("; {it}"))
            .unwrap_or_default();
        let mut states: Vec<_> = members.addresses().zip(infos).map(state).collect();
        let mut others: Vec<_> = self.derived.lock().keys().cloned().collect();
        others.retain(|other| members.addresses().all(|address| address != other));
        if !others.is_empty() {
            states.push(format!("also tried {}", others.join(", ")));
        }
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
            let info = fetch_status(&replica.admin).await;
            let info = info.with_context(|| format!("query the replica at {admin}"))?;
            // An interrupted attempt has already given its id to some replicas.
            cluster_id = info.cluster_id[..].try_into().unwrap_or(cluster_id);
        }
        let bootstrapped = pyramid_membership::bootstrap(cluster_id, &new, progress).await;
        bootstrapped
            .map_err(admin_error)
            .context("bootstrap the cluster")
    }

    /// Adds and removes members, and returns the status of the leader. See [`MemberChange`].
    pub(crate) async fn change(
        &self,
        add: &[ReplicaAddresses],
        remove: Vec<u64>,
        progress: impl FnMut(&str),
    ) -> anyhow::Result<pb::GetInfoResponse> {
        // Any member may become the leader during the change.
        let (members, _) = self.with_members().await;
        let members = members.clients.into_iter().map(|(_, rpc)| rpc).collect();
        let change = MemberChange {
            members,
            add: self.new_replicas(add)?,
            remove,
        };
        let changed = change.run(progress).await;
        if changed
            .as_ref()
            .is_err_and(|status| Refusal::from_status(status).retry)
        {
            // If no leader can be found, this error names the addresses.
            self.leader().await?;
        }
        changed.map_err(admin_error)
    }

    fn new_replicas(&self, addresses: &[ReplicaAddresses]) -> anyhow::Result<Vec<NewReplica>> {
        let new = addresses.iter().cloned().map(
            |ReplicaAddresses {
                 writer,
                 raft,
                 admin,
             }| {
                Ok(NewReplica {
                    admin: self.client(&admin)?,
                    raft_address: raft,
                    writer_address: writer,
                })
            },
        );
        new.collect()
    }
}

/// Returns what to do if there is no leader because too few of the replicas run with their data.
pub(crate) fn no_leader_advice(
    infos: &[anyhow::Result<pb::GetInfoResponse>],
) -> Option<&'static str> {
    let with = |state| {
        infos
            .iter()
            .flatten()
            .filter(move |info| info.data_state() == state)
    };
    let Some(newest) = with(DataState::Member).max_by_key(|info| info.config_index) else {
        return with(DataState::Empty).next().and(Some(
            "if the Writer is new, run `pyramid replica bootstrap`; if all its disks are lost, run \
             `pyramid recover`",
        ));
    };
    let running = with(DataState::Member)
        .filter(|it| newest.voters.contains(&it.node_id))
        .count();
    let may_lead = with(DataState::Member).any(|info| info.leader_id != 0 || info.starting);
    (!may_lead && running * 2 <= newest.voters.len()).then_some(
        "start the missing replicas, or, if the disks of a majority are lost for good, run \
         `pyramid replica continue-from`",
    )
}

fn admin_client(connect: &Arc<dyn Connect>, address: &str) -> anyhow::Result<Client> {
    let channel = net::channel(Arc::clone(connect), address);
    channel
        .map(|channel| AdminClient::new(channel).into())
        .with_context(|| format!("invalid address {address:?}; expected host:port"))
}

/// Returns the status of one replica.
pub(crate) async fn fetch_status(client: &Client) -> anyhow::Result<pb::GetInfoResponse> {
    client.fetch_status().await.map_err(admin_error)
}

/// Returns where the Admin service of the member at `writer` may listen: at the conventional port,
/// or as far from its Writer port as that of another replica, which has the `other` addresses.
fn admin_addresses(writer: &str, other_writer: &str, other_admin: &str) -> Vec<String> {
    let port = |address: &str| {
        address
            .rsplit_once(':')?
            .1
            .parse::<u16>()
            .ok()
            .map(i32::from)
    };
    let Some(((host, _), base)) = writer.rsplit_once(':').zip(port(writer)) else {
        return Vec::new();
    };
    let distance = port(other_admin)
        .zip(port(other_writer))
        .map(|(admin, writer)| admin - writer);
    let conventional = i32::from(ADMIN_PORT_OFFSET);
    let offsets = distance
        .filter(|it| *it != conventional)
        .into_iter()
        .chain([conventional]);
    let ports = offsets.filter_map(|offset| u16::try_from(base + offset).ok());
    ports.map(|port| format!("{host}:{port}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovered_copy_at_a_members_address_is_not_a_member() {
        let expected = ExpectedMember {
            cluster_id: "a".into(),
            epoch: 1,
            node_id: 1003,
        };
        let cases = [
            ("a", 1, 1003),
            ("a", 1, 1004),
            ("a", 0, 1003),
            ("a", 2, 2001),
            ("b", 1, 1003),
        ];
        let matches = cases.map(|(cluster_id, epoch, node_id)| {
            let cluster_id = cluster_id.into();
            expected.matches(&pb::GetInfoResponse {
                cluster_id,
                epoch,
                node_id,
                ..Default::default()
            })
        });
        assert_eq!(matches, [true, true, true, false, false]);
    }

    #[test]
    fn admin_port_is_conventional_or_like_that_of_another_replica() {
        assert_eq!(admin_addresses("d:7400", "a:7400", "a:7402"), ["d:7402"]);
        assert_eq!(
            admin_addresses("[::1]:90", "a:80", "a:70"),
            ["[::1]:80", "[::1]:92"]
        );
        assert_eq!(admin_addresses("d:7400", "", "a:9"), ["d:7402"]);
        assert!(admin_addresses("d:65535", "a:1", "a:3").is_empty());
        assert!(admin_addresses("", "a:1", "a:3").is_empty());
    }

    #[tokio::test]
    async fn plaintext_is_never_sent_to_a_remote_member() {
        let peer = |address: &str| pb::PeerInfo {
            writer_address: address.to_owned(),
            ..Default::default()
        };
        let peers = vec![peer("remote:7400"), peer("127.0.0.2:7400")];
        let info = pb::GetInfoResponse {
            peers,
            ..Default::default()
        };
        let connect: Arc<dyn Connect> = Arc::new(net::TcpConnect);
        let clients = ReplicaClients::new(&connect, &["127.0.0.1:7402".to_owned()]).unwrap();
        let derived = clients.with_plaintext(true).derive("127.0.0.1:7402", &info);
        assert_eq!(
            derived.iter().map(|it| &*it.address).collect::<Vec<_>>(),
            ["127.0.0.2:7402"]
        );
    }

    #[test]
    fn advice_without_a_leader_depends_on_the_data_that_is_left() {
        let advice = |members: u64, leader_id| {
            let info = |node_id| {
                let state = if node_id <= members {
                    DataState::Member
                } else {
                    DataState::Empty
                };
                let data_state = state.into();
                let voters = vec![1, 2, 3];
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
        assert_eq!(
            advice(0, 0),
            ["pyramid replica bootstrap", "pyramid recover"]
        );
        assert_eq!(advice(1, 0), ["pyramid replica continue-from"]);
        assert!(advice(1, 2).is_empty() && advice(2, 0).is_empty());
    }
}
