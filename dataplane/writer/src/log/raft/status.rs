//! The replica's role and its view of the cluster, derived from openraft's metrics and from the
//! last contact with each peer.
//!
//! openraft's leader keeps its role in a minority, and its followers keep naming a dead leader.
//! Here a leader counts only while it can commit: it has committed an entry of its term, and a
//! majority responds, stores its entries and is not fenced.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use pyramid_protocol::pb::v1::ReplicaReport;
use pyramid_wal::{Vote, WalUsage};
use tokio::time::{Instant, sleep, timeout_at};

use crate::log::raft::members::Members;
use crate::log::raft::peers::OutageLog;
use crate::log::raft::report::severity;
use crate::log::raft::types::{StoredMembership, stored_membership, wal_log_id, wal_vote};
use crate::log::raft::{Consensus, RaftTiming};

/// A follower stops naming the leader after this many missed heartbeats.
const MISSED_HEARTBEATS_MAX: u32 = 4;

/// A peer counts as stalled once it has stored none of the pending entries for this many of the
/// longest election timeout: 5 s by default.
const STALL_TIMEOUTS: u32 = 5;

/// A replica that should not lead campaigns only after this many of the longest election timeout.
/// The others need two. It must campaign eventually, because it may have the only complete log.
const HOLD_OFF_TIMEOUTS: u32 = 3;

/// The role of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The replica leads, and a majority stores its entries.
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
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PeerStatus {
    /// The Raft node id.
    pub node_id: u64,
    /// The id of its volume.
    pub disk_id: Bytes,
    /// The `host:port` of its Raft service.
    pub raft_address: String,
    /// The `host:port` of its Writer service.
    pub writer_address: String,
    /// Whether the peer votes. Otherwise it is a learner.
    pub is_voter: bool,
    /// The last index that the peer has flushed. Only the leader knows it, once the peer has
    /// responded in the current term.
    pub matched_index: Option<u64>,
    /// The age of the last message from the peer. Followers hear from each other only without a
    /// leader.
    pub last_contact: Option<Duration>,
    /// Whether the last message is younger than the longest election timeout.
    pub is_reachable: bool,
    /// The usage of the peer's log, from its last message.
    pub usage: Option<WalUsage>,
    /// The index of the snapshot that the peer must install, because it needs entries that this
    /// replica, as the leader, has purged.
    pub needed_snapshot: Option<u64>,
    /// Whether the peer has space, but has long stored none of the entries that this leader sends.
    pub is_stalled: bool,
    /// Whether the peer has all entries that this leader had committed a moment ago.
    pub is_caught_up: bool,
    /// Whether the peer is a learner whose budget is too small for the current log.
    pub is_too_small: bool,
    /// Why replication to this peer fails, such as a WAL budget that is too small.
    pub error: Option<String>,
    /// What the peer has last announced.
    pub report: Arc<ReplicaReport>,
    /// When the peer last announced that it has found the right owner file.
    pub store_checked_at: Option<Instant>,
    /// Whether the peer's State had another hash than this replica's at the same index.
    pub is_diverged: bool,
}

impl PeerStatus {
    /// The [`problem`](Self::problem) of a peer that is unreachable.
    pub const SILENT: &str = "does not respond";

    /// Returns whether the peer stores new entries, or will as soon as it has space. A fenced one
    /// stores them too, but does not count.
    #[must_use]
    pub fn is_replicating(&self) -> bool {
        self.is_reachable
            && !self.report.fenced
            && self.needed_snapshot.is_none()
            && !self.is_stalled
    }

    /// Returns whether the peer stores new entries now.
    #[must_use]
    pub fn can_acknowledge(&self) -> bool {
        self.is_replicating() && self.usage.is_some_and(|usage| !usage.refuses_appends())
    }

    /// Returns whether the peer has fallen behind because its budget is used up. It then cannot
    /// receive the entries that would let it purge, and frees space only by installing a snapshot.
    #[must_use]
    pub fn has_overflowed(&self) -> bool {
        self.is_replicating()
            && self.matched_index.is_some()
            && !self.is_caught_up
            && self
                .usage
                .is_some_and(|usage| usage.is_over_budget() && !usage.is_disk_full)
    }

    /// Returns why the peer cannot acknowledge, as the end of a sentence about it.
    #[must_use]
    pub fn problem(&self) -> Option<&'static str> {
        if !self.is_reachable {
            Some(Self::SILENT)
        } else if self.report.fenced {
            Some("is fenced")
        } else if self.needed_snapshot.is_some() {
            Some("must first install a snapshot")
        } else if self.is_stalled {
            Some("responds but stores no entries")
        } else {
            (!self.can_acknowledge()).then_some("has no space in its log")
        }
    }
}

/// What a leader tracks within its term.
#[derive(Default)]
pub(super) struct LeaderProgress {
    /// The term, and when this replica won it.
    elected: Option<(u64, Instant)>,
    /// The commit index of a moment ago. A peer that has it counts as caught up.
    recent_commit: Option<u64>,
    /// The next value of `recent_commit`, and when it was sampled.
    sample: Option<(Option<u64>, Instant)>,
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

    /// Returns the term in which this replica was elected, whether or not it can commit.
    pub(crate) fn elected_term(&self) -> Option<u64> {
        let (state, vote) = self.server_state();
        (state == ServerState::Leader).then_some(vote.term)
    }

    /// Returns whether the Raft thread has updated the status recently. A hung disk can block it.
    #[must_use]
    pub fn is_status_current(&self) -> bool {
        let age = self.shared.status_updated_at.lock().elapsed();
        !self.is_replicated() || age < self.shared.timing.election_max * 2
    }

    /// Returns the `host:port` of the leader's Writer service, if another replica leads.
    #[must_use]
    pub fn leader_address(&self) -> Option<String> {
        let leader = self
            .leader()
            .filter(|id| *id != self.node_id() && self.is_status_current())?;
        Some(self.members().nodes.get(&leader)?.writer_address.clone())
    }

    /// Waits for the outcome of an election that may be under way, so that a client is redirected
    /// as soon as there is a leader. It waits for 1.5 times the longest election timeout at most,
    /// and not at all once the replica has been without a leader for three of them.
    pub async fn wait_for_leader(&self) {
        let Some(since) = self.status().leaderless_since else {
            return;
        };
        let election = self.shared.timing.election_max;
        let deadline = (Instant::now() + election * 3 / 2).min(since + election * 3);
        let mut status = self.watch_status();
        // The caller reads the status, whether it has changed or not.
        drop(timeout_at(deadline, status.wait_for(|status| status.leader.is_some())).await);
    }

    /// Returns whether the Writer has other members, as opposed to being this replica alone. This
    /// changes when the first learner is added or the last other member is removed.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        !self.shared.log.is_single.load(Ordering::Relaxed)
    }

    /// Returns the newest membership in this replica's log.
    #[must_use]
    pub fn members(&self) -> Arc<Members> {
        self.shared.peers.members()
    }

    pub(super) fn set_members(&self, stored: &StoredMembership) {
        let id = stored.log_id().as_ref().map(wal_log_id);
        let members = Members::from_stored(id, stored_membership(stored.membership()));
        let is_single = members.nodes.keys().eq([&self.node_id()]);
        self.shared.clients.retain(&members);
        self.shared.peers.set_members(members);
        self.shared
            .log
            .is_single
            .store(is_single, Ordering::Relaxed);
    }

    /// Returns the other members, ordered by node id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        let (matched, last_log) = {
            let metrics = self.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            (
                metrics.replication.clone().unwrap_or_default(),
                metrics.last_log.map(|id| id.index()),
            )
        };
        let members = self.members();
        let election_max = self.shared.timing.election_max;
        let caught_up_at = self.shared.progress.lock().recent_commit;
        let others = members
            .nodes
            .values()
            .filter(|node| node.id != self.node_id());
        let peers = others.map(|node| {
            let record = self.shared.peers.record(node.id);
            let last_contact = record.contact.map(|contact| contact.at.elapsed());
            let is_reachable = last_contact.is_some_and(|age| age < election_max);
            let matched_index = matched
                .get(&node.id)
                .and_then(Option::as_ref)
                .map(|id| id.index());
            let is_complete = is_reachable && matched_index.is_some() && matched_index >= last_log;
            let has_waited =
                |(_, since): (_, Instant)| since.elapsed() >= election_max * STALL_TIMEOUTS;
            let is_installing = is_reachable && record.needed_snapshot().is_some();
            let error = if is_installing {
                record.install_error()
            } else {
                record.error.clone()
            };
            let learner = record
                .contact
                .filter(|_| is_reachable && !members.is_voter(node.id));
            let too_small = learner.and_then(|contact| self.too_small(contact.usage.max_bytes));
            PeerStatus {
                node_id: node.id,
                disk_id: node.disk_id.clone(),
                raft_address: node.raft_address.clone(),
                writer_address: node.writer_address.clone(),
                is_voter: members.is_voter(node.id),
                matched_index,
                last_contact,
                is_reachable,
                usage: record.contact.map(|contact| contact.usage),
                needed_snapshot: record.needed_snapshot(),
                is_stalled: record.waiting.is_some_and(has_waited),
                is_caught_up: matched_index.is_some() && matched_index >= caught_up_at,
                is_too_small: too_small.is_some(),
                // Heartbeats do not clear the error, and an idle leader sends nothing else.
                error: too_small.or(error.filter(|_| !is_complete)),
                report: record.report,
                store_checked_at: record.store_checked_at,
                is_diverged: record.is_diverged,
            }
        });
        peers.collect()
    }

    /// Returns whether this replica needs entries that the leader has purged.
    #[must_use]
    pub fn is_too_far_behind(&self) -> bool {
        self.shared
            .peers
            .record(self.node_id())
            .needed_snapshot()
            .is_some()
    }

    /// Returns the first log index that some replica still needs, or `None` for a single replica.
    /// It is 0 until a leader has heard from every replica. A replica that is too far behind needs
    /// the entries after its snapshot.
    #[must_use]
    pub fn needed_from(&self) -> Option<u64> {
        self.is_replicated()
            .then(|| self.shared.peers.needed_from())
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
        self.shared.peers.majority_wall_ms()
    }

    /// Returns the commit index known to this replica.
    #[must_use]
    pub fn committed(&self) -> Option<u64> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .cluster_committed
            .as_ref()
            .map(|committed| wal_log_id(committed).index)
    }

    /// Keeps the status current until Raft stops. A single replica needs no timer.
    pub(super) async fn monitor(self) {
        let mut metrics = self.raft.server_metrics();
        let mut known = None;
        loop {
            let stored = Arc::clone(&metrics.borrow_watched().membership_config);
            // The first metrics may be older than the membership that the replica started with.
            if known
                .replace(Arc::clone(&stored))
                .is_some_and(|known| known != stored)
            {
                self.set_members(&stored);
            }
            self.follow_peers();
            self.update_status();
            let config = self.raft.runtime_config();
            // A single voter that leads has no timers to check, so an idle Writer avoids 50
            // wake-ups per second.
            config.tick(self.is_replicated() || self.leader_term().is_none());
            config.elect(self.may_campaign());
            // The heartbeats of a leader that was fenced would keep the others from electing one.
            config.heartbeat(!self.shared.peers.is_barred());
            tokio::select! {
                biased;
                changed = metrics.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = sleep(self.poll_interval()), if self.is_replicated() => {}
            }
        }
    }

    /// Calls the other members whenever there has been no leader for a while. A learner does not
    /// campaign, and would otherwise never learn that it was removed. Never returns.
    pub(super) async fn ping_while_leaderless(self) {
        loop {
            sleep(self.shared.timing.election_min).await;
            let is_overdue = self
                .election_overdue_at()
                .is_some_and(|at| at <= Instant::now());
            if is_overdue && self.removal().is_none() {
                let members = self.members();
                let others = members
                    .nodes
                    .values()
                    .filter(|node| node.id != self.node_id());
                join_all(others.map(|node| self.ping(node))).await;
            }
        }
    }

    /// Returns when an election should have ended, if this replica has no leader.
    pub(super) fn election_overdue_at(&self) -> Option<Instant> {
        Some(self.status().leaderless_since? + self.shared.timing.election_max * 2)
    }

    /// Returns whether this replica may start an election now. It waits longer than usual if it has
    /// a worse fault than the last leader, or if that leader sends its heartbeats less often.
    fn may_campaign(&self) -> bool {
        if self.shared.is_read_only || !self.shared.peers.may_lead() {
            return false;
        }
        let Some(leader) = self.shared.peers.last_leader() else {
            return true;
        };
        let election_max = self.timing_with(&leader.report).election_max;
        let hold_off = if severity(&self.report().faults) > severity(&leader.report.faults) {
            election_max * HOLD_OFF_TIMEOUTS
        } else if election_max > self.shared.timing.election_max {
            election_max
        } else {
            Duration::ZERO
        };
        leader.led.is_none_or(|(_, at)| at.elapsed() >= hold_off)
    }

    /// Returns the slower of this replica's and the leader's timers, so that the election timeout
    /// can be changed one replica at a time.
    fn timing_with(&self, leader: &ReplicaReport) -> RaftTiming {
        let election_min = Duration::from_millis(leader.election_timeout_ms);
        if election_min > self.shared.timing.election_min {
            RaftTiming::new(election_min)
        } else {
            self.shared.timing
        }
    }

    /// Returns how long the status may go unchecked. A new leader's first commit does not change
    /// the server metrics, so it is polled for.
    fn poll_interval(&self) -> Duration {
        let RaftTiming {
            heartbeat,
            election_max,
            ..
        } = self.shared.timing;
        let elected = self.shared.progress.lock().elected;
        let is_first_commit_due = elected.is_some_and(|(term, at)| {
            self.status()
                .live_terms
                .is_none_or(|(_, last)| last != term)
                && at.elapsed() < election_max
        });
        if is_first_commit_due {
            heartbeat / 50
        } else {
            heartbeat / 2
        }
    }

    fn server_state(&self) -> (ServerState, Vote) {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state, wal_vote(&metrics.vote))
    }

    pub(super) fn update_status(&self) {
        let (state, vote) = self.server_state();
        let peers = &self.shared.peers;
        let is_recent = |at: Instant, report: &ReplicaReport| {
            at.elapsed() < self.timing_with(report).heartbeat * MISSED_HEARTBEATS_MAX
        };
        let is_heard = |node_id: &u64| {
            let record = peers.record(*node_id);
            record
                .contact
                .is_some_and(|contact| is_recent(contact.at, &record.report))
        };
        // The stored vote survives a restart, so it does not prove that the former leader is alive.
        // Neither do its vote requests.
        let is_leading = |node_id: &u64| {
            let record = peers.record(*node_id);
            record
                .led
                .is_some_and(|(term, at)| term == vote.term && is_recent(at, &record.report))
                && record.contact.is_some_and(|contact| !contact.cannot_commit)
        };
        let transfer = self
            .shared
            .transfer
            .lock()
            .filter(|(term, ..)| *term == vote.term);
        let leader = match transfer {
            // The target has not won, although it may still respond.
            Some((.., at)) if at.elapsed() >= self.shared.timing.election_max * 2 => None,
            Some((_, target, _)) => Some(target).filter(is_heard),
            None if state == ServerState::Leader => {
                self.can_commit(vote.term).then_some(self.node_id())
            }
            None => vote.committed.then_some(vote.node_id).filter(is_leading),
        };
        let elected = self.shared.progress.lock().elected;
        let is_overdue =
            elected.is_some_and(|(_, at)| at.elapsed() >= self.shared.timing.election_max);
        peers.set_cannot_commit(is_overdue && leader.is_none());
        *self.shared.status_updated_at.lock() = Instant::now();
        self.shared.status.send_if_modified(|status| {
            let before = *status;
            *status = before.next(self.node_id(), vote.term, leader, Instant::now());
            if self.is_replicated() && transfer.is_none() {
                log_contact(
                    &before,
                    status,
                    state,
                    &mut self.shared.leader_outage.lock(),
                );
            }
            *status != before
        });
    }

    /// Returns whether the leader of `term` has committed an entry of that term, and a majority
    /// still responds and stores its entries. Fenced replicas do not count.
    fn can_commit(&self, term: u64) -> bool {
        if !self.is_replicated() {
            return true;
        }
        let (acknowledged, committed) = {
            let metrics = self.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            (
                metrics.last_quorum_acked,
                metrics.cluster_committed.as_ref().map(wal_log_id),
            )
        };
        let members = self.members();
        let own_id = self.node_id();
        let lease = self.shared.timing.election_max;
        // Without the lease, openraft refuses proposals. The only voter needs none.
        let has_lease = members.is_quorum(|id| id == own_id)
            || acknowledged.is_some_and(|at| openraft::Instant::elapsed(&at.into_inner()) < lease);
        has_lease
            && !self.shared.peers.is_barred()
            && committed.is_some_and(|committed| committed.term == term)
            && self.has_quorum_of(&self.peers(), PeerStatus::is_replicating)
    }

    /// Returns whether this replica and the `peers` that satisfy `counts` are a majority.
    pub(crate) fn has_quorum_of(
        &self,
        peers: &[PeerStatus],
        counts: impl Fn(&PeerStatus) -> bool,
    ) -> bool {
        let is_counted = |id| peers.iter().any(|peer| peer.node_id == id && counts(peer));
        self.members()
            .is_quorum(|id| id == self.node_id() || is_counted(id))
    }

    /// Updates what the leader derives from the state of its followers.
    fn follow_peers(&self) {
        let term = self.elected_term();
        let is_new_term = self.sample_commit(term);
        let peers = self.peers();
        self.update_budgets(&peers);
        let last_log = self
            .raft
            .data_metrics()
            .borrow_watched()
            .last_log
            .map(|id| id.index());
        for peer in &peers {
            let has_space = peer.usage.is_some_and(|usage| !usage.refuses_appends());
            let is_waiting = term.is_some()
                && !is_new_term
                && peer.is_reachable
                && has_space
                && peer.matched_index < last_log;
            self.shared.peers.update(peer.node_id, |record| {
                let unmoved = record
                    .waiting
                    .filter(|(matched, _)| *matched == peer.matched_index);
                record.waiting =
                    is_waiting.then(|| unmoved.unwrap_or((peer.matched_index, Instant::now())));
            });
        }
        let usage = term.and_then(|_| majority_usage(self.node_id(), &self.members(), &peers));
        let before = std::mem::replace(&mut *self.shared.majority_usage.lock(), usage);
        if term.is_none() {
            return;
        }
        let is_full = |usage: Option<WalUsage>| usage.is_some_and(|it| it.refuses_appends());
        if is_full(usage) && !is_full(before) {
            let full = peers.iter().filter(|peer| is_full(peer.usage));
            tracing::error!(
                replicas = ?full.map(|peer| peer.node_id).collect::<Vec<_>>(),
                "the log of a follower that the majority needs is full; refusing appends"
            );
        }
        let before = self.shared.peers.needed_from();
        // The next leader may replace an uncommitted entry that a peer has matched. A new leader has
        // no commit index yet, but the entries before the value that it inherited are committed.
        let uncommitted_from = self.committed().map_or(0, |index| index + 1).max(before);
        self.shared
            .peers
            .set_needed_from(needed_from(&peers, before).min(uncommitted_from));
    }

    /// Samples the commit index of the leader of `term`. Returns whether that term is new.
    fn sample_commit(&self, term: Option<u64>) -> bool {
        let committed = self.committed();
        let now = Instant::now();
        let mut progress = self.shared.progress.lock();
        let is_new = progress.elected.map(|(term, _)| term) != term;
        if is_new {
            let elected = term.map(|term| (term, now));
            let sample = Some((committed, now));
            *progress = LeaderProgress {
                elected,
                recent_commit: committed,
                sample,
            };
        } else if progress
            .sample
            .is_none_or(|(_, at)| now - at >= self.shared.timing.election_min)
        {
            progress.recent_commit = progress.sample.and_then(|(committed, _)| committed);
            progress.sample = Some((committed, now));
        }
        is_new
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
            return Self {
                role: Role::Leaderless,
                term,
                leader,
                leaderless_since,
                ..self
            };
        };
        let (first, last) = self.live_terms.unwrap_or((term, term));
        Self {
            role: if leader == own {
                Role::Leader
            } else {
                Role::Follower
            },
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
                tracing::warn!(
                    term,
                    "no majority stores the entries of this leader; refusing appends"
                );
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
/// no less than `before`, the value from the previous leader. One that has overflowed needs none.
fn needed_from(peers: &[PeerStatus], before: u64) -> u64 {
    let next = |peer: &PeerStatus| {
        let next = peer
            .needed_snapshot
            .or(peer.matched_index)
            .map(|index| index + 1);
        if peer.has_overflowed() {
            Some(u64::MAX)
        } else {
            next
        }
    };
    peers
        .iter()
        .map(|peer| next(peer).unwrap_or(before))
        .min()
        .unwrap_or(before)
}

/// Returns the usage of the fullest follower within the emptiest majority, or `None` if the leader
/// needs no follower.
fn majority_usage(own_id: u64, members: &Members, peers: &[PeerStatus]) -> Option<WalUsage> {
    let usable = peers
        .iter()
        .filter(|peer| peer.is_voter && peer.is_replicating());
    let mut usages: Vec<_> = usable
        .filter_map(|peer| Some((peer.node_id, peer.usage?)))
        .collect();
    usages.sort_by_key(|(_, usage)| usage.fullness());
    let mut majority = vec![own_id];
    let mut fullest = None;
    for (node_id, usage) in usages {
        if members.is_quorum(|id| majority.contains(&id)) {
            break;
        }
        majority.push(node_id);
        fullest = Some(usage);
    }
    fullest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::raft::members::tests::members;

    fn peer(matched_index: Option<u64>, used_bytes: u64) -> PeerStatus {
        let usage = Some(WalUsage {
            used_bytes,
            max_bytes: 100,
            is_disk_full: false,
            is_lowered: false,
        });
        PeerStatus {
            is_voter: true,
            matched_index,
            is_reachable: true,
            usage,
            ..Default::default()
        }
    }

    #[test]
    fn log_is_needed_from_the_slowest_peer_or_its_snapshot() {
        assert_eq!(needed_from(&[peer(Some(9), 0), peer(Some(4), 0)], 2), 5);
        assert_eq!(needed_from(&[peer(Some(9), 0), peer(None, 0)], 2), 2);
        let installing = PeerStatus {
            needed_snapshot: Some(7),
            ..peer(Some(4), 0)
        };
        assert_eq!(needed_from(&[peer(Some(9), 0), installing], 2), 8);
    }

    #[test]
    fn log_is_not_retained_for_a_peer_that_has_overflowed() {
        let needed = |second| needed_from(&[peer(Some(9), 0), second], 2);
        assert_eq!([90, 91].map(|used| needed(peer(Some(4), used))), [5, 10]);
        assert_eq!(
            needed(PeerStatus {
                is_caught_up: true,
                ..peer(Some(4), 91)
            }),
            5
        );
        assert_eq!(
            needed(PeerStatus {
                is_reachable: false,
                ..peer(Some(4), 91)
            }),
            5
        );
    }

    #[test]
    fn only_followers_that_a_majority_needs_cause_pressure() {
        let used = |voters: &[u64], peers: &[PeerStatus]| {
            let numbered = (2..).zip(peers).map(|(node_id, peer)| PeerStatus {
                node_id,
                ..peer.clone()
            });
            majority_usage(1, &members(&[], voters), &Vec::from_iter(numbered))
                .map(|it| it.used_bytes)
        };
        assert_eq!(
            used(&[1, 2, 3], &[peer(None, 99), peer(None, 10)]),
            Some(10)
        );
        let away = PeerStatus {
            is_reachable: false,
            ..peer(None, 10)
        };
        assert_eq!(used(&[1, 2, 3], &[peer(None, 99), away]), Some(99));
        assert_eq!(
            used(
                &[1, 2, 3, 4, 5],
                &[40, 10, 30, 20].map(|used| peer(None, used))
            ),
            Some(20)
        );
        assert_eq!(
            used(
                &[1],
                &[PeerStatus {
                    is_voter: false,
                    ..peer(None, 99)
                }]
            ),
            None
        );
    }

    #[test]
    fn leader_changes_count_terms_and_not_gaps_in_contact() {
        let now = Instant::now();
        let steps = [
            (1, None),
            (1, Some(2)),
            (1, None),
            (1, Some(2)),
            (2, None),
            (3, Some(1)),
        ];
        let mut status = RaftStatus::default();
        let seen = steps.map(|(term, leader)| {
            status = status.next(1, term, leader, now);
            (status.role, status.leader_changes)
        });
        let none = (Role::Leaderless, 0);
        let follower = (Role::Follower, 0);
        assert_eq!(
            seen,
            [none, follower, none, follower, none, (Role::Leader, 1)]
        );
        assert_eq!(status.live_terms, Some((1, 3)));
    }
}
