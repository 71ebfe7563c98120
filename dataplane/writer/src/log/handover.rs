//! Leadership transfers: on request, at shutdown, and when a follower would be a better leader.
//!
//! openraft cannot take a transfer back, and does not report one that fails. The leader therefore
//! first asks its followers which voters they reach, while appends continue. The appender then stops
//! proposing, and starts the transfer only once the new leader has flushed the whole log. Only a
//! leader that cannot commit steps down without these checks.
//!
//! Every replica announces its faults. A leader hands over only to a voter whose worst fault is
//! less severe than its own, so nothing happens when all replicas have the same problem.

mod watchdog;

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;
use pyramid_protocol::LogId;
use pyramid_protocol::pb::v1::FaultKind;
use pyramid_runtime::millis;
use pyramid_wal::{Wal, WalUsage};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use self::watchdog::Watchdog;
use crate::log::appender::{AppenderHandle, TransferError};
use crate::log::raft::{Consensus, Members, PeerStatus, SLOW_FLUSH_MIN, Severity, severity};

/// How often a replica checks its disk and its serving threads, and a leader its fitness.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The disk counts as stalled when a flush takes this long.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);

/// The minimum time between two attempts. Each one pauses appends.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A successor must have read the object store at least this long after the leader's store fault
/// began. An outage for all replicas then causes no transfer.
const STORE_GRACE: Duration = Duration::from_secs(2);

/// How long a leader may take to notice that the object store is back, which includes a read that
/// hangs. A follower that lost the store too takes over only after this time.
const STORE_RETURN_GRACE: Duration = Duration::from_secs(20);

/// A leader's disk is slow if its flushes take at least [`SLOW_FLUSH_MIN`], and [`SLOW_FACTOR`]
/// times as long as a follower's, throughout [`SLOW_PERIOD`].
const SLOW_FACTOR: u64 = 4;
const SLOW_PERIOD: Duration = Duration::from_secs(5);

/// How long a replica still announces a fault that only a leader can observe, after it has handed
/// over.
const PENALTY: Duration = Duration::from_secs(120);

/// Transfers leadership to `target`, or else to the best follower that can take over, and waits
/// until it leads. Returns its node id.
///
/// # Errors
///
/// See [`TransferError`].
pub async fn transfer(
    consensus: &Consensus,
    appender: &AppenderHandle,
    target: Option<u64>,
) -> Result<u64, TransferError> {
    consensus.leader_term().ok_or(TransferError::NotLeader)?;
    if target == Some(consensus.node_id()) {
        return Ok(consensus.node_id());
    }
    if let Some(node_id) = target.filter(|id| !consensus.members().voters.contains(id)) {
        return Err(TransferError::UnknownReplica { node_id });
    }
    let mut successors = check_successors(consensus).await;
    successors.sort_by_key(|id| Some(*id) != target);
    let mut successors = successors.into_iter();
    let term = consensus.leader_term().ok_or(TransferError::NotLeader)?;
    let first = loop {
        let next = successors
            .next()
            .filter(|id| target.is_none_or(|target| target == *id));
        let node_id = next.ok_or(TransferError::NoSuccessor)?;
        let started = appender.transfer_leadership(node_id).await;
        if started != Err(TransferError::NoSuccessor) {
            break started.map(|()| node_id)?;
        }
    };
    // Any other follower ends the pause sooner than an ordinary election, even if there is a target.
    let mut last = first;
    for node_id in successors {
        if consensus.wait_for_next_term(term).await {
            break;
        }
        tracing::warn!(
            replica = last,
            next = node_id,
            "a follower did not take over; retrying"
        );
        consensus.start_transfer(term, node_id).await;
        last = node_id;
    }
    match consensus.next_leader(term).await {
        Some(leader) if leader == first || (leader == last && target.is_none()) => Ok(leader),
        Some(_) | None => Err(TransferError::NotElected { node_id: first }),
    }
}

/// Returns the followers that could win an election now, best first.
async fn check_successors(consensus: &Consensus) -> Vec<u64> {
    let members = consensus.members();
    let mut peers = consensus.peers();
    // A voter that is on its way out would have to hand over again.
    peers.retain(|peer| members.voters.contains(&peer.node_id) && peer.is_replicating());
    let mut checks = Vec::new();
    for peer in &peers {
        checks.push(consensus.voters_reached_by(peer.node_id));
    }
    let reached = join_all(checks).await;
    order_successors(
        consensus.node_id(),
        &members,
        peers.into_iter().zip(reached).collect(),
    )
}

/// Returns the followers that have reached a majority, best first. One that needs the leader for its
/// majority comes last, because the leader may be about to stop.
fn order_successors(
    own_id: u64,
    members: &Members,
    mut checked: Vec<(PeerStatus, Vec<u64>)>,
) -> Vec<u64> {
    checked.retain(|(_, reached)| members.is_quorum(|id| reached.contains(&id)));
    checked.sort_by_key(|(peer, reached)| {
        (
            members.is_quorum(|id| id != own_id && reached.contains(&id)),
            rank(peer),
        )
    });
    checked.iter().rev().map(|(peer, _)| peer.node_id).collect()
}

/// Checks that a transfer on request would not make things worse, or be undone at once.
///
/// # Errors
///
/// Returns what is wrong with `target`, or else with the best follower.
pub(crate) fn check_fitness(consensus: &Consensus, target: Option<u64>) -> Result<(), String> {
    let peers = consensus.peers();
    let named = |id| {
        peers
            .iter()
            .find(|peer| peer.node_id == id && peer.is_voter)
    };
    let Some(peer) = target.map_or_else(|| successor(&peers), named) else {
        return Ok(());
    };
    let is_worse = severity(&peer.report.faults) > severity(&consensus.report().faults);
    match (
        peer.report.faults.first().filter(|_| is_worse),
        peer.problem(),
    ) {
        (_, Some(problem)) => Err(format!(
            "replica {} cannot lead, because it {problem}",
            peer.node_id
        )),
        (Some(fault), None) => Err(format!(
            "replica {} cannot lead: {}",
            peer.node_id, fault.message
        )),
        (None, None) => Ok(()),
    }
}

/// Returns the follower that is best suited to lead.
pub(crate) fn successor(peers: &[PeerStatus]) -> Option<&PeerStatus> {
    let usable = peers
        .iter()
        .filter(|peer| peer.is_voter && peer.is_replicating());
    usable.max_by_key(|peer| rank(peer))
}

/// Returns how well a follower is suited to lead. The best has space and the fewest faults, then a
/// fast disk, then the longest log.
fn rank(peer: &PeerStatus) -> (bool, Reverse<Severity>, bool, Option<u64>) {
    let is_fast = peer.report.flush_ms < millis(SLOW_FLUSH_MIN);
    (
        peer.can_acknowledge(),
        Reverse(severity(&peer.report.faults)),
        is_fast,
        peer.matched_index,
    )
}

/// Returns the voter that should replace a leader whose faults have had this severity since then.
fn healthier_voter(own: Severity, since: Instant, peers: &[PeerStatus]) -> Option<&PeerStatus> {
    let peer = successor(peers).filter(|peer| severity(&peer.report.faults) < own)?;
    let is_better = match own {
        Severity::CannotAppend => peer.can_acknowledge(),
        // A peer without the store cannot confirm it, and is still the better choice.
        Severity::Misconfigured if !peer.report.faults.is_empty() => true,
        Severity::Healthy | Severity::CannotShip | Severity::Misconfigured => peer
            .store_checked_at
            .is_some_and(|at| at >= since + STORE_GRACE),
    };
    is_better.then_some(peer)
}

/// Returns the voter that should replace a leader whose log does not fit in its lowered budget.
/// That leader would have to refuse appends, which the others still accept.
fn voter_with_space(own: Severity, usage: WalUsage, peers: &[PeerStatus]) -> Option<&PeerStatus> {
    successor(peers).filter(|peer| {
        usage.is_lowered
            && usage.is_under_pressure()
            && peer.can_acknowledge()
            && peer
                .usage
                .is_some_and(|it| it.max_bytes > usage.max_bytes && !it.is_under_pressure())
            && severity(&peer.report.faults) <= own
    })
}

/// Returns the voter whose disk is much faster than a leader's that flushes in `own_ms`. One whose log
/// is under pressure does not count, because [`voter_with_space`] could hand leadership back.
fn with_faster_disk(own: Severity, own_ms: u64, peers: &[PeerStatus]) -> Option<&PeerStatus> {
    successor(peers).filter(|peer| {
        own_ms >= millis(SLOW_FLUSH_MIN).max(SLOW_FACTOR * peer.report.flush_ms)
            && peer.usage.is_some_and(|it| !it.is_under_pressure())
            && severity(&peer.report.faults) <= own
    })
}

/// Announces the faults of this replica's disk and serving threads, and hands over leadership
/// whenever a follower would do better. It runs on the Raft thread, and needs no serving thread.
pub struct LeadershipMonitor {
    consensus: Consensus,
    appender: AppenderHandle,
    wal: Wal,
    watchdog: Option<Watchdog>,
    /// The last flushed entry, and when the log was last seen to make progress or to be idle.
    flushed: (Option<LogId>, Instant),
    /// The severity of this replica's faults, and from when on it may be this replica's alone.
    severity: (Severity, Instant),
    /// Since when a follower's disk has been much faster.
    slow_since: Option<Instant>,
    /// When the faults from this replica's last period of leadership are forgotten.
    penalty_ends_at: Option<Instant>,
}

impl LeadershipMonitor {
    /// Creates the monitor of one replica. `serving` is the runtime of the clients, unless Raft
    /// shares it.
    #[must_use]
    pub fn new(
        consensus: Consensus,
        appender: AppenderHandle,
        wal: Wal,
        serving: Option<Handle>,
    ) -> Self {
        let now = Instant::now();
        Self {
            consensus,
            appender,
            flushed: (*wal.flushed().borrow(), now),
            wal,
            watchdog: serving.map(Watchdog::new),
            severity: (Severity::Healthy, now),
            slow_since: None,
            penalty_ends_at: None,
        }
    }

    /// Runs forever.
    pub async fn run(mut self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.check_disk();
            self.check_serving_threads();
            self.forget_faults();
            let own = severity(&self.consensus.report().faults);
            if own != self.severity.0 {
                self.severity = (own, Instant::now());
            }
            if self.consensus.is_replicated() && self.hand_over_if_due().await {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    fn check_disk(&mut self) {
        let flushed = *self.wal.flushed().borrow();
        if flushed != self.flushed.0 || flushed == self.wal.log_state().last {
            self.flushed = (flushed, Instant::now());
        }
        let fault = if self.wal.lacks_space() {
            Some("its disk is full; free space on the volume of --data-dir")
        } else {
            (self.flushed.1.elapsed() >= STALL_THRESHOLD)
                .then_some("its disk does not complete a sync")
        };
        self.consensus
            .set_fault(FaultKind::Disk, fault.map(str::to_owned));
        // Small values are left out, so that the report does not change all the time.
        let flush_ms = millis(self.consensus.flush_time().average()) / 10 * 10;
        self.consensus
            .update_report(|report| report.flush_ms = flush_ms);
    }

    fn check_serving_threads(&mut self) {
        let is_stuck = self.watchdog.as_mut().is_some_and(Watchdog::check);
        let fault = "the threads that serve its clients are stuck; restart it, and report a bug";
        self.consensus
            .set_fault(FaultKind::Stuck, is_stuck.then(|| fault.to_owned()));
    }

    /// Clears the faults that only a leader can observe, some time after this replica has led.
    fn forget_faults(&mut self) {
        if self.consensus.leader_term().is_some() {
            self.penalty_ends_at = None;
            return self.consensus.set_fault(FaultKind::Replication, None);
        }
        let kinds = [FaultKind::Replication, FaultKind::Upload];
        if !self
            .consensus
            .report()
            .faults
            .iter()
            .any(|fault| kinds.contains(&fault.kind()))
        {
            return;
        }
        if *self.penalty_ends_at.get_or_insert(Instant::now() + PENALTY) <= Instant::now() {
            self.penalty_ends_at = None;
            kinds
                .into_iter()
                .for_each(|kind| self.consensus.set_fault(kind, None));
        }
    }

    /// Returns whether this replica has tried to hand over.
    async fn hand_over_if_due(&mut self) -> bool {
        let Some(term) = self.consensus.elected_term() else {
            return false;
        };
        let peers = self.consensus.peers();
        if self.consensus.leader_term().is_none() {
            return self.step_down_if_stalled(term, &peers).await;
        }
        let is_shared =
            successor(&peers).is_some_and(|it| severity(&it.report.faults) == self.severity.0);
        if self.severity.0 == Severity::CannotShip && is_shared {
            self.severity.1 = Instant::now() + STORE_RETURN_GRACE;
        }
        let (own, since) = self.severity;
        let is_lowered = self.consensus.budget_usage().is_lowered;
        let usage = WalUsage {
            is_lowered,
            ..self.wal.usage()
        };
        let (peer, reason) = match healthier_voter(own, since, &peers) {
            Some(peer) => {
                let faults = self.consensus.report().faults.into_iter();
                (
                    peer,
                    faults
                        .map(|fault| fault.message)
                        .collect::<Vec<_>>()
                        .join("; "),
                )
            }
            None if let Some(peer) = voter_with_space(own, usage, &peers) => (
                peer,
                "its log is filling up, and a follower has a larger budget".to_owned(),
            ),
            None => match self.faster_voter(&peers) {
                Some(peer) => (peer, "its disk is much slower than a follower's".to_owned()),
                None => return false,
            },
        };
        tracing::warn!(
            reason,
            replica = peer.node_id,
            "this replica is handing over leadership"
        );
        if let Err(error) = transfer(&self.consensus, &self.appender, Some(peer.node_id)).await {
            tracing::warn!(%error, "the leadership transfer failed");
        }
        true
    }

    /// Returns the voter that should lead because its disk has been much faster for a while.
    fn faster_voter<'a>(&mut self, peers: &'a [PeerStatus]) -> Option<&'a PeerStatus> {
        let flush_time = self.consensus.flush_time();
        let peer = with_faster_disk(self.severity.0, millis(flush_time.average()), peers);
        self.slow_since = peer.and(self.slow_since.or(Some(Instant::now())));
        let since = self.slow_since?;
        // One stall keeps the average of a quiet log high for a long time.
        peer.filter(|_| since.elapsed() >= SLOW_PERIOD && flush_time.was_slow_after(since))
    }

    /// Gives up a term in which a majority responds to heartbeats but receives no entries, as after
    /// a path MTU fault. The heartbeats would otherwise prevent an election forever.
    async fn step_down_if_stalled(&mut self, term: u64, peers: &[PeerStatus]) -> bool {
        let is_candidate = |peer: &&PeerStatus| {
            peer.is_voter
                && peer.is_reachable
                && !peer.report.fenced
                && severity(&peer.report.faults) < Severity::CannotAppend
        };
        let can_vote = |id| {
            peers
                .iter()
                .any(|peer| peer.node_id == id && peer.is_reachable)
        };
        let stalled = peers
            .iter()
            .filter(is_candidate)
            .filter(|peer| peer.is_stalled);
        let Some(peer) = stalled.max_by_key(|peer| peer.matched_index) else {
            return false;
        };
        // This replica has the longest log, so the others must win an election without its vote.
        if !self.consensus.members().is_quorum(can_vote) {
            return false;
        }
        let fault = "as the leader, its heartbeats reached the other replicas but its entries did \
                     not; check the network for a lower MTU or packet loss";
        self.consensus
            .set_fault(FaultKind::Replication, Some(fault.to_owned()));
        self.consensus.start_transfer(term, peer.node_id).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pyramid_protocol::pb::v1::{ReplicaFault, ReplicaReport};

    use super::*;
    use crate::log::raft::members::tests::members;

    fn voter(node_id: u64, faults: &[FaultKind], store_checked_at: Instant) -> PeerStatus {
        let fault = |kind: &FaultKind| ReplicaFault {
            kind: (*kind).into(),
            ..Default::default()
        };
        let report = ReplicaReport {
            faults: faults.iter().map(fault).collect(),
            ..Default::default()
        };
        PeerStatus {
            node_id,
            is_voter: true,
            is_reachable: true,
            usage: Some(WalUsage {
                used_bytes: 0,
                max_bytes: 100,
                is_disk_full: false,
                is_lowered: false,
            }),
            report: Arc::new(report),
            store_checked_at: Some(store_checked_at),
            ..PeerStatus::default()
        }
    }

    #[test]
    fn leader_hands_over_only_to_a_voter_with_a_lesser_fault() {
        let since = Instant::now();
        let chosen =
            |own, peers: &[PeerStatus]| healthier_voter(own, since, peers).map(|it| it.node_id);
        let with = |node_id, faults| voter(node_id, faults, since + STORE_GRACE);
        let no_store = with(2, &[FaultKind::StoreUnreachable]);
        let no_key = with(3, &[FaultKind::Keys]);
        assert_eq!(chosen(Severity::Healthy, &[with(4, &[])]), None);
        assert_eq!(
            chosen(Severity::CannotShip, &[no_store.clone(), with(4, &[])]),
            Some(4)
        );
        assert_eq!(
            chosen(Severity::CannotShip, &[no_store.clone(), no_key.clone()]),
            None
        );
        assert_eq!(
            chosen(Severity::Misconfigured, &[no_store, no_key.clone()]),
            Some(2)
        );
        assert_eq!(chosen(Severity::CannotAppend, &[no_key]), Some(3));
        let learner = PeerStatus {
            is_voter: false,
            ..with(4, &[])
        };
        assert_eq!(chosen(Severity::CannotAppend, &[learner]), None);
    }

    #[test]
    fn successor_must_reach_a_majority_and_best_without_the_leader() {
        let order = |by_healthy: &[u64], by_faulty: &[u64]| {
            let healthy = (voter(2, &[], Instant::now()), by_healthy.to_vec());
            let faulty = (
                voter(3, &[FaultKind::Upload], Instant::now()),
                by_faulty.to_vec(),
            );
            order_successors(1, &members(&[], &[1, 2, 3]), vec![healthy, faulty])
        };
        assert_eq!(order(&[1, 2, 3], &[1, 2, 3]), [2, 3]);
        assert_eq!(order(&[1, 2], &[2, 3]), [3, 2]);
        assert_eq!(order(&[2], &[1, 3]), [3]);
        assert_eq!(order(&[1, 2], &[]), [2]);
    }

    #[test]
    fn faster_and_roomier_voters_do_not_take_turns() {
        let own = Severity::Healthy;
        let large = voter(2, &[], Instant::now());
        for (used_bytes, is_lowered, expected) in [
            (7, true, (true, false)),
            (8, true, (false, true)),
            (8, false, (false, false)),
        ] {
            let usage = WalUsage {
                used_bytes,
                max_bytes: 10,
                is_disk_full: false,
                is_lowered,
            };
            let small = PeerStatus {
                usage: Some(usage),
                ..large.clone()
            };
            let to_small = with_faster_disk(own, millis(SLOW_FLUSH_MIN), &[small]).is_some();
            let to_large = voter_with_space(own, usage, std::slice::from_ref(&large)).is_some();
            assert_eq!((to_small, to_large), expected);
        }
    }

    #[test]
    fn follower_must_have_read_the_store_since_the_leader_lost_it() {
        let since = Instant::now();
        let is_chosen = |after| {
            healthier_voter(Severity::CannotShip, since, &[voter(2, &[], since + after)]).is_some()
        };
        assert!(is_chosen(STORE_GRACE) && !is_chosen(STORE_GRACE - Duration::from_millis(1)));
    }
}
