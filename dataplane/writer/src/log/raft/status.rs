//! The replica's role and its view of the cluster, derived from openraft's metrics and from the
//! last contact with each peer.
//!
//! openraft's leader keeps its role in a minority, and its followers keep naming a dead leader.
//! Here a leader counts only while it is in contact.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, sleep, timeout_at};

use crate::log::raft::Consensus;
use crate::log::raft::peers::OutageLog;
use crate::log::raft::types::{StoredMembership, wal_log_id, wal_vote};
use crate::log::wal::{Vote, WalUsage};

/// A follower stops naming the leader after this many missed heartbeats.
const MISSED_HEARTBEATS_MAX: u32 = 4;

/// The role of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The replica leads, and a majority has recently responded to it.
    Leader,
    /// The replica knows of a leader that is in contact.
    Follower,
    /// The replica is waiting for an election, or is cut off.
    #[default]
    Leaderless,
}

/// The leadership state as seen by one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The role of this replica.
    pub role: Role,
    /// The newest term that this replica has seen.
    pub term: u64,
    /// The node id of the leader. During a transfer, the old leader names the new one.
    pub leader: Option<u64>,
    /// The first and the latest term whose leader this process has been in contact with.
    pub live_terms: Option<(u64, u64)>,
    /// The number of terms with a new leader that this process has seen, after the first one.
    pub leader_changes: u64,
    /// When this replica lost contact with the last leader.
    leaderless_since: Option<Instant>,
}

/// The state of a peer as seen by this replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The Raft node id.
    pub node_id: u64,
    /// The `host:port` of its Raft service.
    pub raft_address: String,
    /// The `host:port` of its Writer service.
    pub writer_address: String,
    /// The last index that the peer has flushed. Only the leader knows it, once the peer has
    /// responded in the current term.
    pub matched_index: Option<u64>,
    /// The age of the last message from the peer. Followers hear from each other only in elections.
    pub last_contact: Option<Duration>,
    /// Whether the last message is younger than the longest election timeout.
    pub is_reachable: bool,
    /// The usage of the peer's log, from its last message.
    pub usage: Option<WalUsage>,
    /// Whether the peer needs entries that this replica, as the leader, has purged.
    pub is_too_far_behind: bool,
    /// The error of the last call to the peer, or `None` if the call succeeded.
    pub error: Option<String>,
    /// The ids of the peer's key-encryption keys, from its last message.
    pub kek_ids: Vec<String>,
}

impl Consensus {
    /// Returns the role of this replica and the leader that it knows.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        *self.shared.status.borrow()
    }

    /// Returns the current term if this replica is the leader.
    #[must_use]
    pub fn leader_term(&self) -> Option<u64> {
        self.status().leader_term()
    }

    /// Returns the node id of the leader, if one is in contact.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.status().leader
    }

    /// Returns the newest term that this replica has seen.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.status().term
    }

    /// Returns the `host:port` of the leader's Writer service, if another replica leads.
    #[must_use]
    pub fn leader_address(&self) -> Option<String> {
        self.writer_address(self.leader().filter(|leader| *leader != self.node_id())?)
    }

    /// Returns the `host:port` of a member's Writer service. It is empty for a single replica.
    #[must_use]
    pub fn writer_address(&self, node_id: u64) -> Option<String> {
        Some(self.membership().membership().get_node(&node_id)?.writer_address.clone())
    }

    /// Waits for the outcome of an election that may be under way, so that a client is redirected
    /// as soon as there is a leader. It waits for 1.5 times the longest election timeout at most,
    /// and not at all once the replica has been without a leader for three of them.
    pub async fn wait_for_leader(&self) {
        let Some(since) = self.status().leaderless_since else { return };
        let election = self.shared.timing.election_max;
        let deadline = (Instant::now() + election * 3 / 2).min(since + election * 3);
        let mut status = self.watch_status();
        // The caller reads the status, whether it has changed or not.
        drop(timeout_at(deadline, status.wait_for(|status| status.leader.is_some())).await);
    }

    /// Returns whether the Writer has several replicas, as opposed to being a single voter.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.shared.is_replicated
    }

    /// Returns the other replicas, ordered by node id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        let replication = self.raft.data_metrics().borrow_watched().replication.clone();
        let matched = replication.unwrap_or_default();
        let stored = self.membership();
        let others = stored.membership().nodes().filter(|(id, _)| **id != self.node_id());
        let peers = others.map(|(id, node)| {
            let record = self.shared.peers.record(*id);
            let last_contact = record.contact.map(|contact| contact.at.elapsed());
            PeerStatus {
                node_id: *id,
                raft_address: node.raft_address.clone(),
                writer_address: node.writer_address.clone(),
                matched_index: matched.get(id).and_then(Option::as_ref).map(|id| id.index()),
                last_contact,
                is_reachable: last_contact.is_some_and(|age| age < self.shared.timing.election_max),
                usage: record.contact.map(|contact| contact.usage),
                is_too_far_behind: record.is_too_far_behind(),
                kek_ids: record.kek_ids(),
                error: record.error,
            }
        });
        peers.collect()
    }

    /// Returns whether this replica needs entries that the leader has purged.
    #[must_use]
    pub fn is_too_far_behind(&self) -> bool {
        self.shared.peers.record(self.node_id()).is_too_far_behind()
    }

    /// Returns the first log index that some replica still needs, or `None` for a single replica.
    /// It is 0 until a leader has heard from every replica. Replicas that are too far behind do not
    /// count.
    #[must_use]
    pub fn needed_from(&self) -> Option<u64> {
        self.is_replicated().then(|| self.shared.peers.needed_from())
    }

    /// Returns the log usage of the fullest follower that the leader needs for a majority, or
    /// `None` unless this replica leads several replicas.
    #[must_use]
    pub fn majority_usage(&self) -> Option<WalUsage> {
        *self.shared.majority_usage.lock()
    }

    /// Returns the time that the wall clocks of a majority have reached, in milliseconds since the
    /// Unix epoch.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.shared.peers.majority_wall_ms(self.membership().membership().voter_ids().count())
    }

    /// Returns the commit index known to this replica.
    #[must_use]
    pub fn committed(&self) -> Option<u64> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        metrics.cluster_committed.as_ref().map(|committed| wal_log_id(committed).index)
    }

    fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config)
    }

    /// Keeps the status current until Raft stops. A single replica needs no timer.
    pub(super) async fn monitor(self) {
        let mut metrics = self.raft.server_metrics();
        loop {
            self.update_status();
            if !self.is_replicated() {
                // A single voter that leads has no timers to check, so an idle Writer avoids 50
                // wake-ups per second.
                self.raft.runtime_config().tick(self.leader_term().is_none());
            }
            tokio::select! {
                biased;
                changed = metrics.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = sleep(self.poll_interval()), if self.is_replicated() => self.follow_peers(),
            }
        }
    }

    /// Returns how long the status may go unchecked. A new leader's first quorum does not change
    /// the server metrics, so it is polled for.
    fn poll_interval(&self) -> Duration {
        let (state, vote) = self.server_state();
        let heartbeat = self.shared.timing.heartbeat;
        let is_served = self.status().live_terms.is_some_and(|(_, last)| last == vote.term);
        let is_first_quorum_due = state == ServerState::Leader && !is_served;
        if is_first_quorum_due { heartbeat / 50 } else { heartbeat / 2 }
    }

    fn server_state(&self) -> (ServerState, Vote) {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state, wal_vote(&metrics.vote))
    }

    pub(super) fn update_status(&self) {
        let (state, vote) = self.server_state();
        let timing = self.shared.timing;
        let is_heard = |node_id: &u64| {
            let contact = self.shared.peers.record(*node_id).contact;
            contact.is_some_and(|it| it.at.elapsed() < timing.heartbeat * MISSED_HEARTBEATS_MAX)
        };
        // The stored vote survives a restart, so it does not prove that the former leader is alive.
        // Neither do its vote requests.
        let has_led = |id: &u64| self.shared.peers.record(*id).leader_term == Some(vote.term);
        let transfer = self.shared.transfer.lock().filter(|(term, _)| *term == vote.term);
        let leader = match transfer {
            Some((_, target)) => Some(target).filter(is_heard),
            None if state == ServerState::Leader => self.has_quorum().then_some(self.node_id()),
            None => vote.committed.then_some(vote.node_id).filter(has_led).filter(is_heard),
        };
        self.shared.status.send_if_modified(|status| {
            let before = *status;
            *status = before.next(self.node_id(), vote.term, leader, Instant::now());
            if self.is_replicated() && transfer.is_none() {
                log_contact(&before, status, state, &mut self.shared.leader_outage.lock());
            }
            *status != before
        });
    }

    /// Returns whether the leader's lease is valid. Without it, openraft refuses proposals.
    fn has_quorum(&self) -> bool {
        let acknowledged = self.raft.data_metrics().borrow_watched().last_quorum_acked;
        let lease = self.shared.timing.election_max;
        !self.is_replicated()
            || acknowledged.is_some_and(|at| openraft::Instant::elapsed(&at.into_inner()) < lease)
    }

    /// Updates what the leader derives from the state of its followers.
    fn follow_peers(&self) {
        let peers = self.leader_term().map(|_| self.peers());
        let usage = peers.as_deref().and_then(majority_usage);
        let before = std::mem::replace(&mut *self.shared.majority_usage.lock(), usage);
        if let Some(peers) = peers {
            let is_full = |usage: Option<WalUsage>| usage.is_some_and(|it| it.refuses_appends());
            if is_full(usage) && !is_full(before) {
                let full = peers.iter().filter(|peer| is_full(peer.usage));
                tracing::error!(
                    replicas = ?full.map(|peer| peer.node_id).collect::<Vec<_>>(),
                    "the log of a follower that the majority needs is full; refusing appends"
                );
            }
            let needed_from = needed_from(&peers, self.shared.peers.needed_from());
            // The next leader may replace an uncommitted entry that a peer has matched.
            let uncommitted_from = self.committed().map_or(0, |index| index + 1);
            self.shared.peers.set_needed_from(needed_from.min(uncommitted_from));
        }
    }
}

impl RaftStatus {
    /// Returns the term if this replica is the leader.
    #[must_use]
    pub fn leader_term(&self) -> Option<u64> {
        (self.role == Role::Leader).then_some(self.term)
    }

    fn next(self, own: u64, term: u64, leader: Option<u64>, now: Instant) -> Self {
        let Some(leader) = leader else {
            let leaderless_since = self.leaderless_since.or(Some(now));
            return Self { role: Role::Leaderless, term, leader, leaderless_since, ..self };
        };
        let (first, last) = self.live_terms.unwrap_or((term, term));
        Self {
            role: if leader == own { Role::Leader } else { Role::Follower },
            term,
            leader: Some(leader),
            live_terms: Some((first, term)),
            leader_changes: self.leader_changes + u64::from(term != last),
            leaderless_since: None,
        }
    }
}

/// Logs each new leader, and the loss of contact within its term. The appender logs this replica's
/// own leadership.
fn log_contact(before: &RaftStatus, now: &RaftStatus, state: ServerState, outage: &mut OutageLog) {
    let term = now.term;
    let is_known_term = before.live_terms.is_some_and(|(_, last)| last == term);
    if !is_known_term {
        *outage = OutageLog::default();
    }
    match now.role {
        Role::Leaderless if is_known_term && outage.admit_failure() => {
            if state == ServerState::Leader {
                tracing::warn!(term, "lost contact with the majority; refusing appends");
            } else {
                tracing::warn!(term, leader = before.leader, "lost contact with the leader");
            }
        }
        Role::Follower if !is_known_term || outage.admit_success() => {
            tracing::info!(term, leader = now.leader, "following the leader");
        }
        Role::Leader | Role::Follower | Role::Leaderless => {}
    }
}

/// Returns the first index that some peer needs. A peer that has not responded in this term needs
/// no less than `before`, the value from the previous leader.
fn needed_from(peers: &[PeerStatus], before: u64) -> u64 {
    let catching_up = peers.iter().filter(|peer| !peer.is_too_far_behind);
    let needed = catching_up.map(|peer| peer.matched_index.map_or(before, |index| index + 1));
    needed.min().unwrap_or(before)
}

/// Returns the usage of the fullest follower within the emptiest majority.
fn majority_usage(peers: &[PeerStatus]) -> Option<WalUsage> {
    let usable = peers.iter().filter(|peer| peer.is_reachable && !peer.is_too_far_behind);
    let mut usages: Vec<WalUsage> = usable.filter_map(|peer| peer.usage).collect();
    usages.sort_by_key(WalUsage::fullness);
    usages.into_iter().take(peers.len().div_ceil(2)).next_back()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(matched_index: Option<u64>, used_bytes: u64) -> PeerStatus {
        PeerStatus {
            node_id: 2,
            raft_address: String::new(),
            writer_address: String::new(),
            matched_index,
            last_contact: None,
            is_reachable: true,
            usage: Some(WalUsage { used_bytes, max_bytes: 100, is_disk_full: false }),
            is_too_far_behind: false,
            error: None,
            kek_ids: Vec::new(),
        }
    }

    #[test]
    fn log_is_needed_from_the_slowest_peer_that_can_catch_up() {
        assert_eq!(needed_from(&[peer(Some(9), 0), peer(Some(4), 0)], 2), 5);
        assert_eq!(needed_from(&[peer(Some(9), 0), peer(None, 0)], 2), 2);
        let lost = PeerStatus { is_too_far_behind: true, ..peer(Some(4), 0) };
        assert_eq!(needed_from(&[peer(Some(9), 0), lost], 2), 10);
    }

    #[test]
    fn only_followers_that_a_majority_needs_cause_pressure() {
        let used = |peers: &[PeerStatus]| majority_usage(peers).map(|usage| usage.used_bytes);
        assert_eq!(used(&[peer(None, 99), peer(None, 10)]), Some(10));
        let away = PeerStatus { is_reachable: false, ..peer(None, 10) };
        assert_eq!(used(&[peer(None, 99), away]), Some(99));
        assert_eq!(used(&[40, 10, 30, 20].map(|used| peer(None, used))), Some(20));
    }

    #[test]
    fn leader_changes_count_terms_and_not_gaps_in_contact() {
        let now = Instant::now();
        let steps = [(1, None), (1, Some(2)), (1, None), (1, Some(2)), (2, None), (3, Some(1))];
        let mut status = RaftStatus::default();
        let seen = steps.map(|(term, leader)| {
            status = status.next(1, term, leader, now);
            (status.role, status.leader_changes)
        });
        let (none, follower) = ((Role::Leaderless, 0), (Role::Follower, 0));
        assert_eq!(seen, [none, follower, none, follower, none, (Role::Leader, 1)]);
        assert_eq!(status.live_terms, Some((1, 3)));
    }
}
