//! Changes the members and the feature level, on the leader.
//!
//! None of these steps can be undone, so each one first calls the replicas that it depends on, and
//! then passes the [`rules`].

mod rules;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{self as stored, Node};
use pyramid_protocol::pb::v1::{Effect, Reason, Refusal, ReplicaReport};
use pyramid_runtime::text::error_chain;

use self::rules::{ClusterView, wait};
use crate::log::raft::{ChangeError, Members, PeerStatus};
use crate::member::Member;
use crate::member::refusals::bad_request;
use crate::objects::ownership;

/// How long a caller should wait while the leader waits for the end of a challenge.
const CHALLENGE_RETRY_AFTER_MS: u32 = 1_000;

impl Member {
    /// Starts replicating to an adopted replica.
    pub(crate) async fn add_learner(&self, node: Node) -> Result<(), Refusal> {
        let cluster = self.cluster_view()?;
        if cluster.members.nodes.get(&node.id) == Some(&node) {
            return Ok(());
        }
        cluster.check_learner(&node)?;
        let report = self.ping(&node).await?;
        rules::check_level(
            node.id,
            report.feature_level_max,
            cluster.state.feature_level(),
        )?;
        let mut next = (*cluster.members).clone();
        next.nodes.insert(node.id, node);
        self.commit_members(&next).await
    }

    /// Removes a learner. A node that is not a member has already been removed.
    pub(crate) async fn remove_learner(&self, node_id: u64) -> Result<(), Refusal> {
        let mut next = (*self.cluster_view()?.members).clone();
        if next.is_voter(node_id) {
            return Err(bad_request(format!(
                "replica {node_id} is a voter; change the voters instead"
            )));
        }
        if next.nodes.remove(&node_id).is_none() {
            return Ok(());
        }
        self.commit_members(&next).await
    }

    /// Changes the addresses of a member.
    pub(crate) async fn set_address(&self, node: Node) -> Result<(), Refusal> {
        let cluster = self.cluster_view()?;
        if cluster.members.nodes.get(&node.id) == Some(&node) {
            return Ok(());
        }
        cluster.check_address(&node)?;
        self.ping(&node).await?;
        self.check_space()?;
        let changed = self
            .consensus
            .commit_addresses(&cluster.members, node)
            .await;
        changed.map_err(|error| self.change_refusal(&error))
    }

    /// Replaces the voters, unless the membership has changed since the entry `config_index`.
    pub(crate) async fn change_voters(
        &self,
        voters: BTreeSet<u64>,
        config_index: u64,
    ) -> Result<(), Refusal> {
        let mut cluster = self.cluster_view()?;
        if cluster.members.voters == voters {
            return Ok(());
        }
        if cluster.members.id.map(|id| id.index) != Some(config_index) {
            return Err(self.change_refusal(&ChangeError::Concurrent));
        }
        cluster.check_voters(&voters)?;
        // A replica counts as reachable for a moment after it has died.
        self.ping_peers(&mut cluster).await;
        cluster.check_voters(&voters)?;
        self.claim_if_alone(&voters).await?;
        let outgoing = cluster.members.voters.clone();
        self.commit_members(&Members {
            voters,
            outgoing,
            ..(*cluster.members).clone()
        })
        .await?;
        self.complete_change().await
    }

    /// Completes a joint consensus change, if one is under way.
    pub(crate) async fn complete_change(&self) -> Result<(), Refusal> {
        let members = self.consensus.members();
        if !members.is_joint() {
            return Ok(());
        }
        self.claim_if_alone(&members.voters).await?;
        let completed = self.consensus.commit_members(&members.completed()).await;
        completed.map_err(|error| self.change_refusal(&error))
    }

    /// Raises the feature level.
    pub(crate) async fn set_feature_level(&self, level: u32) -> Result<(), Refusal> {
        let mut cluster = self.cluster_view()?;
        if level > cluster.state.feature_level() {
            rules::check_level(
                self.node_id,
                self.consensus.report().feature_level_max,
                level,
            )?;
            self.ping_peers(&mut cluster).await;
            cluster.check_members_support(level)?;
        }
        self.command(Command::SetFeatureLevel(stored::SetFeatureLevel { level }))
            .await
            .map(drop)
    }

    /// Returns what the rules decide on, unless another change is under way.
    fn cluster_view(&self) -> Result<ClusterView, Refusal> {
        let members = self.consensus.members();
        let state = self.view.read(|state, _| state.clone());
        if members.is_joint() || members.id != state.membership().map(|(id, _)| id) {
            return Err(wait("another change of the members is under way; retry"));
        }
        let own_faults = self.consensus.report().faults;
        let peers = self.consensus.peers();
        Ok(ClusterView {
            own_id: self.node_id,
            own_faults,
            members,
            peers,
            state,
        })
    }

    async fn ping(&self, node: &Node) -> Result<Arc<ReplicaReport>, Refusal> {
        self.consensus.ping(node).await.map_err(|error| {
            wait(format!(
                "the leader cannot reach replica {} at its Raft address {}: {error}",
                node.id, node.raft_address
            ))
        })
    }

    /// Calls the peers that seem reachable, and updates what `cluster` says about them.
    async fn ping_peers(&self, cluster: &mut ClusterView) {
        let ClusterView { members, peers, .. } = cluster;
        let ping = async |peer: &mut PeerStatus| {
            let Some(node) = members
                .nodes
                .get(&peer.node_id)
                .filter(|_| peer.is_reachable)
            else {
                return;
            };
            match self.consensus.ping(node).await {
                Ok(report) => peer.report = report,
                Err(_) => peer.is_reachable = false,
            }
        };
        join_all(peers.iter_mut().map(ping)).await;
    }

    /// Claims the objects before this replica becomes the only voter. A single replica that has
    /// never claimed them would take the snapshots of earlier leaders for a rollback of its volume.
    async fn claim_if_alone(&self, voters: &BTreeSet<u64>) -> Result<(), Refusal> {
        if !voters.iter().eq([&self.node_id]) {
            return Ok(());
        }
        let period = self.shipper.period().ok_or_else(|| self.not_leader())?;
        // The claim would wait for a lapsed lease, but a call ends with it.
        let leadership = self
            .appender
            .leadership()
            .ok_or_else(|| self.not_leader())?;
        let claimed = leadership
            .ended
            .run_until_cancelled(period.ownership.claim())
            .await;
        claimed.ok_or_else(|| self.not_leader())?.map_err(|error| {
            let causes = error_chain(&error);
            let refusal = wait(format!(
                "the last replica must first use the object store: {causes}"
            ));
            // A challenge ends by itself, so the caller should not count it as a problem.
            if matches!(error, ownership::Error::Challenged) {
                refusal.with_retry_after_ms(CHALLENGE_RETRY_AFTER_MS)
            } else {
                refusal
            }
        })
    }

    /// Refuses while the log is full, because the entry would bypass the checks of the appender.
    fn check_space(&self) -> Result<(), Refusal> {
        let usage = self.wal.usage();
        if usage.refuses_appends() {
            Err(self.wal_full(usage))
        } else {
            Ok(())
        }
    }

    async fn commit_members(&self, next: &Members) -> Result<(), Refusal> {
        self.check_space()?;
        self.consensus
            .commit_members(next)
            .await
            .map_err(|error| self.change_refusal(&error))?;
        let learners: Vec<u64> = next
            .nodes
            .keys()
            .copied()
            .filter(|id| !next.is_voter(*id))
            .collect();
        tracing::info!(voters = ?next.voters, ?learners, "changed the members");
        Ok(())
    }

    fn change_refusal(&self, error: &ChangeError) -> Refusal {
        match error {
            ChangeError::NotLeader => Refusal {
                effect: Effect::Unknown.into(),
                ..self.not_leader()
            },
            ChangeError::Concurrent => Refusal::new(
                Reason::Unavailable,
                "the members have changed since they were read; retry",
            ),
        }
    }
}
