//! Decides the next step from a Writer's members towards the wanted ones, without I/O.
//!
//! Each step depends only on what the replicas report now, so a caller can be interrupted anywhere.
//! The leader checks every step again.

use std::collections::BTreeSet;

use bytes::Bytes;
use pyramid_protocol::pb::v1::{self as pb, DataState, FaultKind};

/// A replica that should be a voter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedVoter {
    /// The `host:port` at which the other replicas reach its Raft service.
    pub raft_address: String,
    /// The `host:port` at which clients reach its Writer service.
    pub writer_address: String,
    /// What it has in its data directory.
    pub volume: Volume,
}

/// The data directory of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Volume {
    /// The replica does not respond. It is taken for the newest member with its Raft address.
    Unknown,
    /// The replica is waiting to be adopted.
    Empty,
    /// The replica has an identity, whether or not it is a member yet.
    Used {
        /// The Raft node id.
        node_id: u64,
        /// The id of the volume.
        disk_id: Bytes,
    },
}

impl Volume {
    /// Returns the volume of the replica that has sent `info`.
    #[must_use]
    pub fn of(info: &pb::GetInfoResponse) -> Self {
        match info.data_state() {
            DataState::Empty => Self::Empty,
            DataState::Member | DataState::Removed => Self::Used {
                node_id: info.node_id,
                disk_id: info.disk_id.clone(),
            },
            DataState::Unspecified => Self::Unknown,
        }
    }
}

/// The next step. All calls but `Adopt` go to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The wanted replicas are the voters.
    Done,
    /// Work is under way, as described.
    Wait(String),
    /// Nothing happens until the described problem ends.
    Blocked(String),
    /// Call `SetAddress`.
    SetAddress(pb::Replica),
    /// Call `RemoveLearner` with this node id.
    RemoveLearner(u64),
    /// Call `Adopt` on an empty replica.
    Adopt {
        /// Its position among the wanted voters.
        index: usize,
        /// The id to give it.
        node_id: u64,
    },
    /// The volume of the wanted voter at this position was removed, or its id went to another one.
    /// It must be emptied.
    Wipe(usize),
    /// Call `AddLearner`.
    AddLearner(pb::Replica),
    /// Call `TransferLeadership` with this node id.
    Transfer(u64),
    /// Call `ChangeMembership` with these voters and the leader's `config_index`.
    ChangeVoters(Vec<u64>),
}

/// Returns the members that a replica knows, including itself, ordered by node id.
#[must_use]
pub fn members(info: &pb::GetInfoResponse) -> Vec<pb::Replica> {
    let replica = |node_id, disk_id: &Bytes, raft: &String, writer: &String| pb::Replica {
        node_id,
        disk_id: disk_id.clone(),
        raft_address: raft.clone(),
        writer_address: writer.clone(),
    };
    let own = replica(
        info.node_id,
        &info.disk_id,
        &info.raft_address,
        &info.writer_address,
    );
    let peers = info.peers.iter().map(|it| {
        replica(
            it.node_id,
            &it.disk_id,
            &it.raft_address,
            &it.writer_address,
        )
    });
    let mut members: Vec<_> = peers.chain([own]).collect();
    members.sort_by_key(|member| member.node_id);
    members
}

impl WantedVoter {
    /// Returns the member that this replica is, if any.
    #[must_use]
    pub fn find<'a>(&self, members: &'a [pb::Replica]) -> Option<&'a pb::Replica> {
        members.iter().rfind(|member| match &self.volume {
            Volume::Unknown => member.raft_address == self.raft_address,
            Volume::Empty => false,
            Volume::Used { node_id, disk_id } => {
                (member.node_id, &member.disk_id) == (*node_id, disk_id)
            }
        })
    }

    fn to_replica(&self) -> Option<pb::Replica> {
        let Self {
            raft_address,
            writer_address,
            volume,
        } = self.clone();
        let Volume::Used { node_id, disk_id } = volume else {
            return None;
        };
        Some(pb::Replica {
            node_id,
            disk_id,
            raft_address,
            writer_address,
        })
    }
}

/// Returns whether the leader's membership is joint or uncommitted. Until it is neither, the former
/// members may still be needed.
#[must_use]
pub fn is_changing(leader: &pb::GetInfoResponse) -> bool {
    !leader.outgoing_voters.is_empty() || leader.applied_index < leader.config_index
}

/// Returns the next step towards `wanted` as the voters. Other learners are removed unless
/// `keeps_learner` says otherwise.
#[must_use]
pub fn next_step(
    leader: &pb::GetInfoResponse,
    wanted: &[WantedVoter],
    keeps_learner: impl Fn(u64) -> bool,
) -> Step {
    if is_changing(leader) {
        return Step::Wait("the leader is completing a change of the members".to_owned());
    }
    let members = members(leader);
    let ids: BTreeSet<u64> = wanted
        .iter()
        .filter_map(|it| Some(it.find(&members)?.node_id))
        .collect();
    let (joined, new): (Vec<_>, Vec<_>) = wanted.iter().partition(|it| it.find(&members).is_some());
    if let Some(moved) = joined
        .iter()
        .filter_map(|it| it.to_replica())
        .find(|it| !members.contains(it))
    {
        return Step::SetAddress(moved);
    }
    let is_unwanted = |member: &&pb::Replica| {
        let is_replaced = wanted
            .iter()
            .any(|it| it.raft_address == member.raft_address);
        !leader.voters.contains(&member.node_id)
            && !ids.contains(&member.node_id)
            && (is_replaced || !keeps_learner(member.node_id))
    };
    if let Some(learner) = members.iter().find(is_unwanted) {
        return Step::RemoveLearner(learner.node_id);
    }
    let is_spent = |it: &WantedVoter| {
        it.find(&members).is_none()
            && it
                .to_replica()
                .is_some_and(|it| it.node_id < leader.next_node_id)
    };
    if let Some(index) = wanted.iter().position(is_spent) {
        return Step::Wipe(index);
    }
    // An adopted replica comes first, because the next id is not taken until it is a learner.
    if let Some(adopted) = new.iter().find_map(|it| it.to_replica()) {
        return Step::AddLearner(adopted);
    }
    if let Some(index) = wanted.iter().position(|it| it.volume == Volume::Empty) {
        return Step::Adopt {
            index,
            node_id: leader.next_node_id,
        };
    }
    if let Some(WantedVoter { writer_address, .. }) = new.first() {
        return Step::Blocked(format!("the replica at {writer_address} does not respond"));
    }
    change_voters(leader, &ids)
}

/// Returns the next step once all of `ids` are members.
fn change_voters(leader: &pb::GetInfoResponse, ids: &BTreeSet<u64>) -> Step {
    if ids.iter().eq(&leader.voters) {
        return Step::Done;
    }
    let peers = leader
        .peers
        .iter()
        .filter(|peer| ids.contains(&peer.node_id));
    let (voters, learners): (Vec<_>, Vec<_>) =
        peers.partition(|it| leader.voters.contains(&it.node_id));
    if let Some(step) = all_differ(leader, &learners) {
        return step;
    }
    if let Some(step) = learners
        .iter()
        .find_map(|learner| catching_up(leader, learner))
    {
        return step;
    }
    if ids.contains(&leader.node_id) {
        return Step::ChangeVoters(ids.iter().copied().collect());
    }
    let able = voters.iter().filter(|peer| peer.can_acknowledge);
    match able.min_by_key(|peer| (peer.faults.len(), peer.node_id)) {
        Some(successor) => Step::Transfer(successor.node_id),
        None if learners.is_empty() => Step::Blocked(format!(
            "replica {} leads, and none of the replicas that should stay can take over",
            leader.node_id
        )),
        None => Step::ChangeVoters((ids | &[leader.node_id].into()).into_iter().collect()),
    }
}

/// Blocks if several learners all differ from the only voter, which may then be the wrong one.
fn all_differ(leader: &pb::GetInfoResponse, learners: &[&pb::PeerInfo]) -> Option<Step> {
    if leader.voters.len() > 1 || learners.len() < 2 {
        return None;
    }
    let differences = [
        (FaultKind::Keys, "other keys", "--kek-file"),
        (
            FaultKind::OtherStore,
            "another object store",
            "--object-store and --store-prefix",
        ),
    ];
    let (_, what, flags) = differences.into_iter().find(|(kind, ..)| {
        learners
            .iter()
            .all(|learner| learner.faults.iter().any(|fault| fault.kind() == *kind))
    })?;
    let id = leader.node_id;
    Some(Step::Blocked(format!(
        "all new replicas have {what} than replica {id}; if replica {id} is right, give them its \
         {flags}; if it is wrong and has no records yet, correct it, and bootstrap again with \
         new data directories"
    )))
}

/// Returns what a learner is waiting for, if anything.
fn catching_up(leader: &pb::GetInfoResponse, learner: &pb::PeerInfo) -> Option<Step> {
    let id = learner.node_id;
    let fault = learner.faults.first().map(|fault| &fault.message);
    if let Some(problem) = fault.or(Some(&learner.error).filter(|error| !error.is_empty())) {
        return Some(Step::Blocked(format!(
            "replica {id} cannot join: {problem}"
        )));
    }
    let progress = match learner.matched_index {
        _ if learner.too_far_behind => "is installing a snapshot".to_owned(),
        _ if learner.caught_up => return None,
        Some(matched) => format!(
            "is catching up; {} entries are left",
            leader.committed_index.saturating_sub(matched)
        ),
        None => "is catching up".to_owned(),
    };
    Some(Step::Wait(format!("replica {id} {progress}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(node_id: u64, host: &str) -> pb::Replica {
        let disk_id = node_id.to_be_bytes().to_vec().into();
        pb::Replica {
            node_id,
            disk_id,
            raft_address: format!("{host}:1"),
            writer_address: format!("{host}:0"),
        }
    }

    /// Returns the status of a leader, which is the first of `members`.
    fn leader(members: &[(u64, &str)], voters: &[u64]) -> pb::GetInfoResponse {
        let peer = |(id, host): &(u64, &str)| {
            let pb::Replica {
                node_id,
                disk_id,
                raft_address,
                writer_address,
            } = replica(*id, host);
            let healthy = pb::PeerInfo {
                can_acknowledge: true,
                caught_up: true,
                ..Default::default()
            };
            pb::PeerInfo {
                node_id,
                raft_address,
                writer_address,
                disk_id,
                ..healthy
            }
        };
        let pb::PeerInfo {
            node_id,
            raft_address,
            writer_address,
            disk_id,
            ..
        } = peer(&members[0]);
        let peers = members[1..].iter().map(peer).collect();
        let voters = voters.to_vec();
        pb::GetInfoResponse {
            node_id,
            peers,
            writer_address,
            raft_address,
            disk_id,
            voters,
            next_node_id: 9,
            ..Default::default()
        }
    }

    fn used(node_id: u64, host: &str) -> WantedVoter {
        at(
            host,
            Volume::Used {
                node_id,
                disk_id: replica(node_id, host).disk_id,
            },
        )
    }

    fn at(host: &str, volume: Volume) -> WantedVoter {
        let pb::Replica {
            raft_address,
            writer_address,
            ..
        } = replica(0, host);
        WantedVoter {
            raft_address,
            writer_address,
            volume,
        }
    }

    fn step(leader: &pb::GetInfoResponse, wanted: &[WantedVoter]) -> Step {
        next_step(leader, wanted, |_| false)
    }

    const THREE: [(u64, &str); 3] = [(1, "a"), (2, "b"), (3, "c")];

    #[test]
    fn lost_volume_is_replaced_in_one_change_after_the_new_one_has_caught_up() {
        let wanted = |third| [used(1, "a"), at("b", Volume::Unknown), third];
        let before = leader(&THREE, &[1, 2, 3]);
        assert_eq!(step(&before, &wanted(at("c", Volume::Unknown))), Step::Done);
        assert_eq!(
            step(&before, &wanted(at("c", Volume::Empty))),
            Step::Adopt {
                index: 2,
                node_id: 9
            }
        );
        assert_eq!(step(&before, &wanted(used(8, "c"))), Step::Wipe(2));
        assert_eq!(
            step(&before, &wanted(used(9, "c"))),
            Step::AddLearner(replica(9, "c"))
        );
        let mut with_learner = leader(&[&THREE[..], &[(9, "c")]].concat(), &[1, 2, 3]);
        assert_eq!(
            step(&with_learner, &wanted(used(9, "c"))),
            Step::ChangeVoters(vec![1, 2, 9])
        );
        let wiped_again = wanted(at("c", Volume::Empty));
        assert_eq!(
            next_step(&with_learner, &wiped_again, |_| true),
            Step::RemoveLearner(9)
        );
        with_learner.peers[2].caught_up = false;
        assert_eq!(
            step(&with_learner, &wanted(used(9, "c"))),
            Step::Wait("replica 9 is catching up".to_owned())
        );
        with_learner.peers[2].error = "no key".to_owned();
        assert_eq!(
            step(&with_learner, &wanted(used(9, "c"))),
            Step::Blocked("replica 9 cannot join: no key".to_owned())
        );
    }

    #[test]
    fn leader_hands_over_before_it_leaves() {
        let mut three = leader(&THREE, &[1, 2, 3]);
        assert_eq!(step(&three, &[used(3, "c")]), Step::Transfer(3));
        three.peers[1].can_acknowledge = false;
        assert!(matches!(step(&three, &[used(3, "c")]), Step::Blocked(_)));
        let single = leader(&THREE[..2], &[1]);
        assert_eq!(
            step(&single, &[used(2, "b")]),
            Step::ChangeVoters(vec![1, 2])
        );
    }

    #[test]
    fn voters_do_not_change_while_a_wanted_replica_is_missing() {
        let growing = leader(&THREE[..2], &[1]);
        let wanted = [used(1, "a"), used(2, "b"), at("c", Volume::Unknown)];
        assert_eq!(
            step(&growing, &wanted),
            Step::Blocked("the replica at c:0 does not respond".to_owned())
        );
        assert_eq!(step(&growing, &wanted[..1]), Step::RemoveLearner(2));
        assert_eq!(next_step(&growing, &wanted[..1], |_| true), Step::Done);
        assert_eq!(
            step(&growing, &[used(1, "moved")]),
            Step::SetAddress(replica(1, "moved"))
        );
    }

    #[test]
    fn only_voter_is_a_suspect_if_all_learners_differ_from_it() {
        let wanted = THREE.map(|(id, host)| used(id, host));
        for kind in [FaultKind::Keys, FaultKind::OtherStore] {
            let mut first = leader(&THREE, &[1]);
            for (peer, expected) in [(0, "replica 2 cannot join"), (1, "than replica 1; if")] {
                let fault = pb::ReplicaFault {
                    kind: kind.into(),
                    ..Default::default()
                };
                first.peers[peer].faults.push(fault);
                let step = step(&first, &wanted);
                assert!(
                    matches!(&step, Step::Blocked(it) if it.contains(expected)),
                    "{step:?}"
                );
            }
        }
    }
}
