//! [`Members`] lists the voters and learners of a Writer, and decides what is a majority.

use std::collections::{BTreeMap, BTreeSet};

use pyramid_protocol::LogId;
use pyramid_protocol::pb::stored::v1::{self as stored, Node};

/// A membership. A replica uses the newest one in its log, whether it is committed or not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The entry that holds this membership, or `None` if the replica has not received one yet.
    pub id: Option<LogId>,
    /// The voters. During a joint consensus change, these are the new ones.
    pub voters: BTreeSet<u64>,
    /// The former voters during a joint consensus change, and otherwise empty.
    pub outgoing: BTreeSet<u64>,
    /// All voters and learners by node id.
    pub nodes: BTreeMap<u64, Node>,
}

impl Members {
    pub(crate) fn from_stored(id: Option<LogId>, stored: stored::Membership) -> Self {
        let mut sets = stored
            .configurations
            .into_iter()
            .map(|it| it.node_ids.into_iter().collect());
        let voters = sets.next_back().unwrap_or_default();
        let nodes = stored
            .nodes
            .into_iter()
            .map(|node| (node.id, node))
            .collect();
        Self {
            id,
            voters,
            outgoing: sets.next().unwrap_or_default(),
            nodes,
        }
    }

    pub(crate) fn to_stored(&self) -> stored::Membership {
        let to_stored = |set: &BTreeSet<u64>| stored::Voters {
            node_ids: set.iter().copied().collect(),
        };
        let configurations = self.voter_sets().map(to_stored).collect();
        stored::Membership {
            configurations,
            nodes: self.nodes.values().cloned().collect(),
        }
    }

    /// Returns the membership of a single replica.
    pub(crate) fn single(node: Node) -> Self {
        Self {
            voters: [node.id].into(),
            nodes: [(node.id, node)].into(),
            ..Self::default()
        }
    }

    fn voter_sets(&self) -> impl Iterator<Item = &BTreeSet<u64>> {
        [&self.outgoing, &self.voters]
            .into_iter()
            .filter(|set| !set.is_empty())
    }

    /// Returns whether the replicas that satisfy `counts` are a majority of the voters, and also of
    /// the outgoing voters.
    pub fn is_quorum(&self, counts: impl Fn(u64) -> bool) -> bool {
        let is_majority =
            |set: &BTreeSet<u64>| 2 * set.iter().filter(|id| counts(**id)).count() > set.len();
        !self.voters.is_empty() && self.voter_sets().all(is_majority)
    }

    /// Returns whether the node votes in either set.
    #[must_use]
    pub fn is_voter(&self, node_id: u64) -> bool {
        self.voter_sets().any(|set| set.contains(&node_id))
    }

    /// Returns whether a joint consensus change is under way.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns the membership that completes a joint consensus change. Former voters are removed.
    #[must_use]
    pub(crate) fn completed(&self) -> Self {
        let mut next = Self {
            outgoing: BTreeSet::new(),
            ..self.clone()
        };
        next.nodes
            .retain(|id, _| self.voters.contains(id) || !self.outgoing.contains(id));
        next
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a membership in which the nodes 1 to 9 are learners unless they vote.
    pub(crate) fn members(outgoing: &[u64], voters: &[u64]) -> Members {
        Members {
            id: Some(LogId { term: 1, index: 7 }),
            voters: voters.iter().copied().collect(),
            outgoing: outgoing.iter().copied().collect(),
            nodes: (1..=9)
                .map(|id| {
                    (
                        id,
                        Node {
                            id,
                            ..Node::default()
                        },
                    )
                })
                .collect(),
        }
    }

    #[test]
    fn quorum_needs_a_majority_of_each_set_and_no_learner() {
        let is_quorum = |members: &Members, ids: &[u64]| members.is_quorum(|id| ids.contains(&id));
        let three = members(&[], &[1, 2, 3]);
        let joint = members(&[1, 2, 3], &[1, 4, 5]);
        assert!(is_quorum(&three, &[1, 3]));
        assert!(!is_quorum(&three, &[1, 4, 5, 6]));
        assert!(is_quorum(&joint, &[1, 2, 4]));
        assert!(!is_quorum(&joint, &[1, 2, 3]) && !is_quorum(&joint, &[1, 4, 5]));
        assert!(!Members::default().is_quorum(|_| true));
    }

    #[test]
    fn completed_change_drops_former_voters_but_no_learner() {
        let joint = members(&[1, 2, 3], &[1, 4, 5]);
        assert_eq!(Members::from_stored(joint.id, joint.to_stored()), joint);
        let mut expected = members(&[], &[1, 4, 5]);
        expected.nodes.retain(|id, _| ![2, 3].contains(id));
        assert_eq!(joint.completed(), expected);
    }
}
