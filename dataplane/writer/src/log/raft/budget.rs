//! The WAL budget of the whole Writer, which is the smallest among its voters.
//!
//! A follower frees space only after it has stored the entry that publishes a snapshot. If the log
//! outgrew a voter, a majority that needs this voter could therefore never commit again.
//!
//! Every header carries the budget of its sender, and the leader records the budgets in State. The
//! record counts only for a voter that is out of contact, so raising a budget needs no log entry.

use pyramid_protocol::pb::stored::v1::VoterBudget;
use pyramid_protocol::pb::v1::WalBudget;
use pyramid_wal::WalUsage;

use crate::log::raft::{Consensus, PeerStatus};

/// No voter lowers the Writer's budget below this, or below this replica's segment size if that is
/// smaller. Every log has two segments of at least this size, whatever its replica announces.
const BUDGET_BYTES_MIN: u64 = 16 << 20;

impl Consensus {
    /// Returns the Writer's budget and the voter that sets it, or `None` if all are equal.
    #[must_use]
    pub fn smallest_budget(&self) -> Option<WalBudget> {
        let smallest = *self.shared.peers.smallest_budget.lock();
        smallest.map(|it| WalBudget {
            node_id: it.node_id,
            bytes: it.bytes,
        })
    }

    /// Returns how much of the Writer's budget this replica's log uses.
    pub(crate) fn budget_usage(&self) -> WalUsage {
        self.shared.peers.budget_usage()
    }

    /// Returns why a learner with this budget must not vote, if it is too small for the log. The text
    /// does not change as the log grows, because the operator stores it.
    pub(super) fn too_small(&self, max_bytes: u64) -> Option<String> {
        let wal = &self.shared.peers.wal;
        let budget_bytes = self.budget_usage().max_bytes;
        let is_too_small = max_bytes < budget_bytes && wal.usage_within(max_bytes).is_over_budget();
        let enough_bytes = budget_bytes.saturating_add(wal.reserved_bytes());
        is_too_small.then(|| {
            format!(
                "its WAL budget of {max_bytes} bytes is too small for the current log; raise its \
                 --max-wal-bytes or the size of its volume (--max-wal-bytes {enough_bytes} is \
                 enough)"
            )
        })
    }

    /// Returns what to do if the smallest voter is in contact and its log is full. A majority that
    /// needs this voter may be unable to commit.
    pub(crate) fn full_voter_advice(&self) -> Option<String> {
        let node_id = self.smallest_budget()?.node_id;
        let usage = if node_id == self.node_id() {
            self.shared.peers.wal.usage()
        } else {
            self.peers()
                .iter()
                .find(|it| it.node_id == node_id && it.is_reachable)?
                .usage?
        };
        usage.is_over_budget().then(|| {
            format!(
                "the log has filled the WAL budget of replica {node_id}, so raise its \
                 --max-wal-bytes and restart it"
            )
        })
    }

    /// Returns the known budgets of the voters, sorted by node id. A single voter needs none.
    pub(crate) fn voter_budgets(&self, peers: &[PeerStatus]) -> Vec<VoterBudget> {
        let wal = &self.shared.peers.wal;
        let view = &self.shared.peers.view;
        let announced = |peer: &PeerStatus| {
            (
                peer.node_id,
                peer.usage
                    .filter(|_| peer.is_reachable)
                    .map(|it| it.max_bytes),
            )
        };
        let mut voters: Vec<_> = peers
            .iter()
            .filter(|it| it.is_voter)
            .map(announced)
            .collect();
        if !voters.is_empty() && self.members().is_voter(self.node_id()) {
            voters.push((self.node_id(), Some(wal.usage().max_bytes)));
        }
        voters.sort_unstable();
        let bytes_min = BUDGET_BYTES_MIN.min(wal.segment_bytes());
        let recorded = view.read(|state, _| state.wal_budgets().to_vec());
        let budget = |(node_id, bytes)| current(node_id, bytes, &recorded, bytes_min);
        voters.into_iter().filter_map(budget).collect()
    }

    /// Updates the smallest budget.
    pub(super) fn update_budgets(&self, peers: &[PeerStatus]) {
        let next = smallest(&self.voter_budgets(peers));
        let last = std::mem::replace(&mut *self.shared.peers.smallest_budget.lock(), next);
        if let Some(VoterBudget {
            node_id,
            bytes,
            lowered,
        }) = next.filter(|_| next != last)
        {
            tracing::info!(
                replica = node_id,
                bytes,
                lowered,
                "the smallest WAL budget among the voters limits the log of all replicas"
            );
        }
    }
}

/// Returns the budget that a voter has `announced`, raised to `bytes_min`, or else the recorded one.
fn current(
    node_id: u64,
    announced: Option<u64>,
    recorded: &[VoterBudget],
    bytes_min: u64,
) -> Option<VoterBudget> {
    let recorded = recorded.iter().find(|it| it.node_id == node_id).copied();
    let Some(bytes) = announced.map(|bytes| bytes.max(bytes_min)) else {
        return recorded;
    };
    let lowered = recorded.is_some_and(|it| it.lowered || bytes < it.bytes);
    Some(VoterBudget {
        node_id,
        bytes,
        lowered,
    })
}

/// Returns the smallest budget, if another one is larger. Among equals, it prefers one that the log
/// has fitted in.
fn smallest(budgets: &[VoterBudget]) -> Option<VoterBudget> {
    let least = budgets
        .iter()
        .min_by_key(|it| (it.bytes, it.lowered, it.node_id))?;
    budgets
        .iter()
        .any(|it| it.bytes > least.bytes)
        .then_some(*least)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(node_id: u64, bytes: u64, lowered: bool) -> VoterBudget {
        VoterBudget {
            node_id,
            bytes,
            lowered,
        }
    }

    #[test]
    fn announced_budget_overrules_the_recorded_one() {
        let recorded = [budget(2, 50, false), budget(3, 50, true)];
        let of = |node_id, announced| current(node_id, announced, &recorded, 10);
        assert_eq!(
            [2, 3, 4].map(|id| of(id, None)),
            [Some(recorded[0]), Some(recorded[1]), None]
        );
        for (bytes, lowered) in [(49, true), (50, false), (51, false)] {
            assert_eq!(of(2, Some(bytes)), Some(budget(2, bytes, lowered)));
        }
        assert_eq!(of(3, Some(50)), Some(budget(3, 50, true)));
        // The budget of a new voter applies at once.
        assert_eq!(of(4, Some(20)), Some(budget(4, 20, false)));
    }

    #[test]
    fn budget_has_a_lower_limit() {
        let with = |bytes| current(2, Some(bytes), &[], 10).unwrap().bytes;
        assert_eq!([0, 9, 10, 11].map(with), [10, 10, 10, 11]);
    }

    #[test]
    fn smallest_budget_is_lowered_only_if_all_its_equals_are() {
        let large = budget(1, 11, false);
        let lowered = budget(2, 10, true);
        let fitted = budget(3, 10, false);
        assert_eq!(smallest(&[large, lowered]), Some(lowered));
        assert_eq!(smallest(&[large, lowered, fitted]), Some(fitted));
        assert_eq!(smallest(&[lowered, fitted]), None);
    }
}
