//! Decides whether a change of the members is safe, without I/O.
//!
//! A refusal is `UNAVAILABLE` if waiting can help, and `INVALID` otherwise.

use std::collections::BTreeSet;
use std::sync::Arc;

use pyramid_protocol::limits::{MEMBERS_MAX, VOTERS_MAX};
use pyramid_protocol::pb::stored::v1::Node;
use pyramid_protocol::pb::v1::{FaultKind, Reason, Refusal, ReplicaFault};
use pyramid_state::{State, first_node_id};

use crate::log::raft::{Members, PeerStatus};
use crate::member::refusals::bad_request;
use crate::objects::store::keks;

/// What the leader knows while no change is under way.
pub(super) struct ClusterView {
    pub(super) own_id: u64,
    pub(super) own_faults: Vec<ReplicaFault>,
    pub(super) members: Arc<Members>,
    pub(super) peers: Vec<PeerStatus>,
    pub(super) state: State,
}

pub(super) fn wait(message: impl Into<String>) -> Refusal {
    Refusal::new(Reason::Unavailable, message)
}

/// Checks that a replica which supports up to `level_max` can apply a log of this level.
pub(super) fn check_level(node_id: u64, level_max: u32, level: u32) -> Result<(), Refusal> {
    if level <= level_max {
        return Ok(());
    }
    Err(bad_request(format!(
        "replica {node_id} supports feature levels up to {level_max}, not {level}; upgrade it"
    )))
}

impl ClusterView {
    fn peer(&self, node_id: u64) -> Option<&PeerStatus> {
        self.peers.iter().find(|peer| peer.node_id == node_id)
    }

    /// Checks that `node` may become a learner.
    pub(super) fn check_learner(&self, node: &Node) -> Result<(), Refusal> {
        let id = node.id;
        let known = self.members.nodes.get(&node.id);
        if known.is_some_and(|known| known.disk_id == node.disk_id) {
            return Err(bad_request(format!(
                "replica {id} is a member with other addresses; set its address instead"
            )));
        }
        let is_retired =
            self.state.removed_node_ids().contains(&id) || id < first_node_id(self.state.epoch());
        if known.is_some() || is_retired {
            return Err(bad_request(format!(
                "the id {id} has been used before; give the replica at {} a new data directory, \
                 and add it again",
                node.writer_address
            )));
        }
        if self
            .members
            .nodes
            .get(&self.own_id)
            .is_none_or(|own| own.raft_address.is_empty())
        {
            return Err(bad_request(format!(
                "replica {} has no addresses yet; set them first",
                self.own_id
            )));
        }
        if self.members.nodes.len() >= MEMBERS_MAX {
            return Err(bad_request(format!(
                "a Writer has at most {MEMBERS_MAX} members; remove a learner first"
            )));
        }
        self.check_writer_address(node)
    }

    /// Checks that the member `node` may have its addresses.
    pub(super) fn check_address(&self, node: &Node) -> Result<(), Refusal> {
        if self
            .members
            .nodes
            .get(&node.id)
            .is_none_or(|known| known.disk_id != node.disk_id)
        {
            return Err(bad_request(format!(
                "there is no replica {} with this volume",
                node.id
            )));
        }
        self.check_writer_address(node)
    }

    /// Checks that clients would not be redirected to another running member. A ping checks the Raft
    /// address, and a replacement has both addresses of a lost member.
    fn check_writer_address(&self, node: &Node) -> Result<(), Refusal> {
        let is_running = |id| id == self.own_id || self.peer(id).is_some_and(|it| it.is_reachable);
        let taken = self.members.nodes.values().find(|other| {
            other.id != node.id
                && other.writer_address == node.writer_address
                && other.raft_address != node.raft_address
                && is_running(other.id)
        });
        taken.map_or(
            Ok(()),
            |Node {
                 id, writer_address, ..
             }| {
                Err(bad_request(format!(
                    "{writer_address} is the address of replica {id}"
                )))
            },
        )
    }

    /// Checks that `voters` may replace the current voters.
    pub(super) fn check_voters(&self, voters: &BTreeSet<u64>) -> Result<(), Refusal> {
        let own_id = self.own_id;
        if let Some(id) = voters
            .iter()
            .find(|id| !self.members.nodes.contains_key(id))
        {
            return Err(bad_request(format!(
                "replica {id} is not a member; add it as a learner first"
            )));
        }
        if !voters.contains(&own_id) {
            return Err(bad_request(format!(
                "replica {own_id} leads and must stay; transfer leadership first"
            )));
        }
        // If all voters are replaced at once, the leader stays until one of the new ones can lead.
        let replaces_all = voters.intersection(&self.members.voters).eq([&own_id]);
        if voters.len() > VOTERS_MAX + usize::from(replaces_all) {
            return Err(bad_request(format!(
                "a Writer has at most {VOTERS_MAX} voters"
            )));
        }
        let is_promoted = |peer: &&PeerStatus| voters.contains(&peer.node_id) && !peer.is_voter;
        for peer in self.peers.iter().filter(is_promoted) {
            if let Some(obstacle) = self.obstacle(peer) {
                return Err(wait(format!(
                    "replica {} cannot vote yet: {obstacle}",
                    peer.node_id
                )));
            }
        }
        let outgoing = self.members.voters.clone();
        let joint = Members {
            voters: voters.clone(),
            outgoing,
            ..Members::default()
        };
        if joint
            .is_quorum(|id| id == own_id || self.peer(id).is_some_and(PeerStatus::can_acknowledge))
        {
            return self.check_fit_majority(voters);
        }
        let describe =
            |peer: &PeerStatus| Some(format!("replica {} {}", peer.node_id, peer.problem()?));
        let problems: Vec<String> = self
            .peers
            .iter()
            .filter(|peer| joint.is_voter(peer.node_id))
            .filter_map(describe)
            .collect();
        Err(wait(format!(
            "the change would lose the majority, because {}",
            problems.join(" and ")
        )))
    }

    /// Checks that no fit voter leaves unless a majority of `voters` has the keys, the object store
    /// and a working disk. An unfit voter may always leave, because that is how it is replaced.
    fn check_fit_majority(&self, voters: &BTreeSet<u64>) -> Result<(), Refusal> {
        let fault = |id: u64| {
            let faults = self
                .peer(id)
                .map_or(&self.own_faults, |peer| &peer.report.faults);
            let kinds = [FaultKind::Keys, FaultKind::OtherStore, FaultKind::Disk];
            let fault = faults.iter().find(|fault| kinds.contains(&fault.kind()))?;
            Some(format!("replica {id}: {}", fault.message))
        };
        let faults: Vec<String> = voters.iter().copied().filter_map(fault).collect();
        let mut leaving = self.members.voters.difference(voters);
        if faults.len() * 2 < voters.len() || leaving.all(|id| fault(*id).is_some()) {
            return Ok(());
        }
        Err(wait(format!(
            "the change would leave no healthy majority; {}",
            faults.join("; ")
        )))
    }

    /// Returns why a learner cannot become a voter.
    fn obstacle(&self, peer: &PeerStatus) -> Option<String> {
        let PeerStatus { report, .. } = peer;
        if let Some(fault) = report.faults.first() {
            return Some(fault.message.clone());
        }
        if peer.is_too_small {
            return peer.error.clone();
        }
        if let Some(problem) = peer.problem() {
            let cause = peer
                .error
                .as_ref()
                .map(|error| format!(" ({error})"))
                .unwrap_or_default();
            return Some(format!("it {problem}{cause}"));
        }
        let found = report.store_incarnation[..].try_into().ok();
        let has_store = self
            .state
            .incarnation()
            .zip(found)
            .is_some_and(|(own, it)| own.accepts(it));
        let obstacles = [
            (!peer.is_caught_up, "it is catching up"),
            (
                !has_store,
                "it has not found this Writer's owner file in its object store",
            ),
            (
                !keks::announces_active(&report.keks, &self.state),
                "it has not shown that it has the active key",
            ),
            (peer.is_diverged, "its state differs from the leader's"),
        ];
        obstacles
            .into_iter()
            .find_map(|(applies, text)| applies.then(|| text.to_owned()))
    }

    /// Checks that every member has just announced `level`, and has the leader's State.
    pub(super) fn check_members_support(&self, level: u32) -> Result<(), Refusal> {
        for PeerStatus {
            node_id,
            is_reachable,
            is_diverged,
            report,
            ..
        } in &self.peers
        {
            if !is_reachable {
                return Err(wait(format!(
                    "replica {node_id} does not respond, and may have been rolled back; start or \
                     remove it"
                )));
            }
            if *is_diverged {
                return Err(bad_request(format!(
                    "the state of replica {node_id} differs from the leader's; replace it"
                )));
            }
            if *is_reachable {
                check_level(*node_id, report.feature_level_max, level)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::ReplicaReport;
    use pyramid_wal::WalUsage;

    use super::*;

    fn node(id: u64) -> Node {
        let address = format!("replica-{id}:1");
        Node {
            id,
            raft_address: address.clone(),
            writer_address: address,
            ..Node::default()
        }
    }

    /// Returns the view of replica 1, without the states of its peers.
    fn view(voters: u64, members: usize) -> ClusterView {
        let nodes = (1..).take(members).map(|id| (id, node(id))).collect();
        let members = Members {
            voters: (1..=voters).collect(),
            nodes,
            ..Members::default()
        };
        let members = members.into();
        let state = State::default();
        ClusterView {
            own_id: 1,
            own_faults: vec![],
            members,
            peers: vec![],
            state,
        }
    }

    #[test]
    fn members_are_limited() {
        assert_eq!(view(3, MEMBERS_MAX - 1).check_learner(&node(99)), Ok(()));
        let refusal = view(3, MEMBERS_MAX).check_learner(&node(99)).unwrap_err();
        assert_eq!(
            refusal.message,
            "a Writer has at most 10 members; remove a learner first"
        );
    }

    #[test]
    fn voters_are_limited() {
        let exceeds = |before, after: usize| {
            let refusal = view(before, MEMBERS_MAX).check_voters(&(1..).take(after).collect());
            refusal.unwrap_err().message == "a Writer has at most 5 voters"
        };
        assert!(!exceeds(3, VOTERS_MAX) && exceeds(3, VOTERS_MAX + 1));
        // The leader may be the only voter that stays, until a new one takes over.
        assert!(!exceeds(1, VOTERS_MAX + 1) && exceeds(1, VOTERS_MAX + 2));
    }

    #[test]
    fn fit_voter_leaves_only_if_a_fit_majority_stays() {
        let check = |kind: FaultKind, unfit: &[u64], voters: &[u64]| {
            let faults = |id| {
                let fault = ReplicaFault {
                    kind: kind.into(),
                    message: "unfit".to_owned(),
                };
                Vec::from_iter(unfit.contains(&id).then_some(fault))
            };
            let peer = |node_id| PeerStatus {
                node_id,
                is_voter: true,
                is_reachable: true,
                usage: Some(WalUsage {
                    used_bytes: 0,
                    max_bytes: 100,
                    is_disk_full: false,
                    is_lowered: false,
                }),
                report: ReplicaReport {
                    faults: faults(node_id),
                    ..Default::default()
                }
                .into(),
                ..PeerStatus::default()
            };
            let peers = (2..=5).map(peer).collect();
            let cluster = ClusterView {
                own_faults: faults(1),
                peers,
                ..view(5, 5)
            };
            cluster
                .check_voters(&voters.iter().copied().collect())
                .map_err(|it| it.message)
        };
        let refusal =
            |id| format!("the change would leave no healthy majority; replica {id}: unfit");
        for kind in [FaultKind::Keys, FaultKind::OtherStore, FaultKind::Disk] {
            assert_eq!(check(kind, &[3], &[1, 2, 3]), Ok(()));
            assert_eq!(check(kind, &[3], &[1, 3]), Err(refusal(3)));
            assert_eq!(check(kind, &[1], &[1]), Err(refusal(1)));
            assert_eq!(check(kind, &[3, 4, 5], &[1, 2, 3, 4]), Ok(()));
        }
        assert_eq!(check(FaultKind::StoreUnreachable, &[3], &[1, 3]), Ok(()));
    }
}
