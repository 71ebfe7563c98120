//! The WAL budget of the whole Writer, which is the smallest among its voters.
//!
//! A follower frees space only after it has stored the entry that publishes a snapshot. If the log
//! outgrew a voter, a majority that needs this voter could therefore never commit again.
//!
//! Every header carries the budget of its sender. The replicas also relay what they know in their
//! reports, so the budget of a voter that is down is forgotten only if all others stop together.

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
        *self.shared.peers.smallest_budget.lock()
    }

    /// Returns how much of the Writer's budget this replica's log uses.
    pub(crate) fn budget_usage(&self) -> WalUsage {
        self.shared.peers.budget_usage()
    }

    /// Returns why a learner with this budget must not vote, if it is too small for the log. The text
    /// does not change as the log grows, because the operator stores it.
    pub(super) fn too_small(&self, max_bytes: u64) -> Option<String> {
        let is_too_small = max_bytes < self.budget_usage().max_bytes
            && self.shared.peers.wal.usage_within(max_bytes).is_over_budget();
        is_too_small.then(|| {
            format!(
                "its WAL budget of {max_bytes} bytes is too small for the current log; raise its \
                 --wal-bytes-max or the size of its volume"
            )
        })
    }

    /// Updates the budgets that this replica announces, and the smallest one.
    pub(super) fn update_budgets(&self, peers: &[PeerStatus]) {
        let (wal, before) = (&self.shared.peers.wal, self.report().wal_budgets);
        let mut budgets = voter_budgets(peers, self.leader(), &before);
        if self.members().is_voter(self.node_id()) {
            budgets.push(WalBudget { node_id: self.node_id(), bytes: wal.usage().max_bytes });
        }
        if budgets == before {
            return;
        }
        let next = smallest(&budgets, BUDGET_BYTES_MIN.min(wal.segment_bytes()));
        self.update_report(|report| report.wal_budgets = budgets);
        let last = std::mem::replace(&mut *self.shared.peers.smallest_budget.lock(), next);
        if let Some(WalBudget { node_id, bytes }) = next.filter(|_| next != last) {
            tracing::info!(
                replica = node_id,
                bytes,
                "the smallest WAL budget among the voters limits the log of all replicas"
            );
        }
    }
}

/// Returns the known budgets of the peers that vote. For a peer that is out of contact, the newest
/// source is the leader, then this replica's list from `before`, and then any other peer.
fn voter_budgets(
    peers: &[PeerStatus],
    leader: Option<u64>,
    before: &[WalBudget],
) -> Vec<WalBudget> {
    let leader = peers.iter().find(|peer| Some(peer.node_id) == leader);
    let relayed = |node_id: u64| {
        let from_leader = leader.into_iter().flat_map(|peer| &peer.report.wal_budgets);
        let from_others = peers.iter().flat_map(|peer| &peer.report.wal_budgets);
        from_leader.chain(before).chain(from_others).find(|it| it.node_id == node_id).copied()
    };
    let budget = |peer: &PeerStatus| match peer.usage.filter(|_| peer.is_reachable) {
        Some(usage) => Some(WalBudget { node_id: peer.node_id, bytes: usage.max_bytes }),
        None => relayed(peer.node_id),
    };
    peers.iter().filter(|peer| peer.is_voter).filter_map(budget).collect()
}

/// Returns the smallest budget, raised to `bytes_min`, if another one is larger than that.
fn smallest(budgets: &[WalBudget], bytes_min: u64) -> Option<WalBudget> {
    let least = budgets.iter().min_by_key(|it| (it.bytes, it.node_id))?;
    let bytes = least.bytes.max(bytes_min);
    budgets.iter().any(|it| it.bytes > bytes).then_some(WalBudget { bytes, ..*least })
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::ReplicaReport;

    use super::*;

    fn budget(node_id: u64, bytes: u64) -> WalBudget {
        WalBudget { node_id, bytes }
    }

    /// Returns a voter that responds, has a budget of 100 bytes, and relays these budgets.
    fn voter(node_id: u64, relayed: &[WalBudget]) -> PeerStatus {
        let usage =
            WalUsage { used_bytes: 0, max_bytes: 100, is_disk_full: false, is_lowered: false };
        let report = ReplicaReport { wal_budgets: relayed.to_vec(), ..ReplicaReport::default() };
        PeerStatus {
            node_id,
            is_voter: true,
            is_reachable: true,
            usage: Some(usage),
            report: report.into(),
            ..PeerStatus::default()
        }
    }

    #[test]
    fn budget_of_an_absent_voter_comes_from_the_newest_source() {
        let absent = PeerStatus { is_reachable: false, ..voter(3, &[]) };
        let learner = PeerStatus { is_voter: false, ..voter(4, &[]) };
        let peers = [voter(2, &[budget(3, 20)]), absent, learner];
        let before = [budget(2, 1), budget(3, 30), budget(9, 1)];
        let expected = |bytes| [budget(2, 100), budget(3, bytes)];
        assert_eq!(voter_budgets(&peers, Some(2), &before), expected(20));
        assert_eq!(voter_budgets(&peers, Some(1), &before), expected(30));
        assert_eq!(voter_budgets(&peers, Some(1), &[]), expected(20));
    }

    #[test]
    fn smallest_budget_has_a_lower_limit() {
        let with = |bytes| smallest(&[budget(1, 100), budget(2, bytes)], 10);
        assert_eq!([0, 9, 10].map(with), [Some(budget(2, 10)); 3]);
        assert_eq!([11, 100, 101].map(with), [Some(budget(2, 11)), None, Some(budget(1, 100))]);
    }
}
