//! Tracks the peers of a replica: their identity, last contact, clock and free space.
//!
//! Every Raft message starts with a header. [`Peers`] writes the headers of outgoing messages, and
//! checks and records those of incoming ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pyramid_protocol::pb::v1::{RaftHeader, ReplicaId};
use pyramid_protocol::{Canary, Clock, millis};
use tokio::time::Instant;
use tonic::Status;

use crate::log::wal::{Wal, WalIdentity, WalUsage};

/// How long a peer's clock reading counts towards the majority's time.
const CLOCK_READING_TTL: Duration = Duration::from_secs(10);

/// A replica uses its own clock while it is this close to the majority's. Readings of other clocks
/// are always a little behind, because they have crossed the network.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// How long a replica counts as too far behind after the leader tried to send it a snapshot. The
/// leader retries more often than that.
const SNAPSHOT_ATTEMPT_TTL: Duration = Duration::from_secs(15);

/// How often an outage is logged while it lasts or recurs.
const OUTAGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The error with which a follower refuses entries that do not fit in its log.
pub(super) const NO_SPACE: &str = "the replica's log is full or stalled";

/// The state that the Raft client, the Raft service and [`Consensus`](super::Consensus) share.
pub(super) struct Peers {
    pub(super) cluster_id: Bytes,
    pub(super) own: ReplicaId,
    clock: Arc<dyn Clock>,
    wal: Wal,
    /// The records of all replicas by node id, including this one.
    records: Mutex<BTreeMap<u64, PeerRecord>>,
    /// The first log index that some replica still needs.
    needed_from: AtomicU64,
    /// The last log index that this replica has asked openraft to purge.
    purge_upto: AtomicU64,
    /// The KEK ids that this replica announces; see [`RaftHeader::kek_ids`].
    kek_ids: Mutex<Bytes>,
}

/// The last known state of one replica.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerRecord {
    pub(super) contact: Option<LastContact>,
    /// The error of the last call to the peer, or `None` if the call succeeded.
    pub(super) error: Option<String>,
    /// The newest term in which the peer has sent entries or a heartbeat as the leader.
    pub(super) leader_term: Option<u64>,
    outage: OutageLog,
    snapshot_attempt: Option<Instant>,
    kek_ids: Vec<u8>,
}

/// The last message from a peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastContact {
    pub(super) at: Instant,
    pub(super) usage: WalUsage,
    wall_ms: u64,
}

/// Rate-limits the log lines about a connection that is down or keeps failing.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OutageLog {
    failure_logged_at: Option<Instant>,
    /// Whether the last line was about a failure.
    is_down: bool,
}

impl OutageLog {
    /// Returns whether to log a failure, which happens once per [`OUTAGE_LOG_INTERVAL`] at most.
    pub(super) fn admit_failure(&mut self) -> bool {
        let is_due = self.failure_logged_at.is_none_or(|at| at.elapsed() >= OUTAGE_LOG_INTERVAL);
        if is_due {
            *self = Self { failure_logged_at: Some(Instant::now()), is_down: true };
        }
        is_due
    }

    /// Returns whether to log a success, which happens once after each logged failure.
    pub(super) fn admit_success(&mut self) -> bool {
        std::mem::take(&mut self.is_down)
    }
}

impl PeerRecord {
    /// Returns the ids of the KEKs that the peer has announced.
    pub(super) fn kek_ids(&self) -> Vec<String> {
        String::from_utf8_lossy(&self.kek_ids).lines().map(str::to_owned).collect()
    }

    /// Returns whether the replica needs entries that the leader has purged.
    pub(super) fn is_too_far_behind(&self) -> bool {
        self.snapshot_attempt.is_some_and(|at| at.elapsed() < SNAPSHOT_ATTEMPT_TTL)
    }
}

impl Peers {
    pub(super) fn new(identity: &WalIdentity, clock: Arc<dyn Clock>, wal: Wal) -> Self {
        let disk_id = Bytes::copy_from_slice(&identity.disk_id);
        Self {
            cluster_id: Bytes::copy_from_slice(&identity.cluster_id),
            own: ReplicaId { node_id: identity.node_id, disk_id },
            clock,
            wal,
            records: Mutex::default(),
            needed_from: AtomicU64::new(0),
            purge_upto: AtomicU64::new(0),
            kek_ids: Mutex::default(),
        }
    }

    /// Returns the header of a message to `receiver`.
    pub(super) fn header(&self, receiver: &ReplicaId) -> RaftHeader {
        let usage = self.wal.usage();
        RaftHeader {
            cluster_id: self.cluster_id.clone(),
            sender: Some(self.own.clone()),
            receiver: Some(receiver.clone()),
            wall_ms: self.clock.wall_ms(),
            wal_bytes: usage.used_bytes,
            wal_bytes_max: usage.max_bytes,
            disk_full: usage.is_disk_full,
            kek_ids: self.kek_ids.lock().clone(),
        }
    }

    /// Checks that a message is for this replica and from a sender that `is_expected`. Records the
    /// contact and returns the sender.
    pub(super) fn receive(
        &self,
        header: Option<RaftHeader>,
        is_expected: impl FnOnce(&ReplicaId) -> bool,
    ) -> Result<ReplicaId, Status> {
        let header = header.unwrap_or_default();
        let sender = header.sender.unwrap_or_default();
        let receiver = header.receiver.unwrap_or_default();
        if header.cluster_id != self.cluster_id {
            return Err(Status::permission_denied("the replica belongs to another cluster"));
        }
        // The canary is a deliberate bug for `make canaries`: one disk can count as two voters.
        let is_checked = !Canary::AcknowledgesForOtherNode.is_planted();
        if is_checked && receiver != self.own {
            let (own, meant) = (self.own.node_id, receiver.node_id);
            return Err(Status::permission_denied(if own == meant {
                format!("replica {own} has another volume than the one it joined with")
            } else {
                format!("the address belongs to replica {own}, not to replica {meant}")
            }));
        }
        if is_checked && !is_expected(&sender) {
            return Err(Status::permission_denied(format!(
                "replica {} is not a member, or has another volume than the one it joined with",
                sender.node_id
            )));
        }
        let usage = WalUsage {
            used_bytes: header.wal_bytes,
            max_bytes: header.wal_bytes_max,
            is_disk_full: header.disk_full,
        };
        let contact = LastContact { at: Instant::now(), usage, wall_ms: header.wall_ms };
        let mut records = self.records.lock();
        let record = records.entry(sender.node_id).or_default();
        record.contact = Some(contact);
        header.kek_ids.as_ref().clone_into(&mut record.kek_ids);
        Ok(sender)
    }

    pub(super) fn record(&self, node_id: u64) -> PeerRecord {
        self.records.lock().get(&node_id).cloned().unwrap_or_default()
    }

    /// Records that a peer has called this replica as the leader of `term`.
    pub(super) fn set_leader_term(&self, node_id: u64, term: Option<u64>) {
        let mut records = self.records.lock();
        let record = records.entry(node_id).or_default();
        record.leader_term = record.leader_term.max(term);
    }

    /// Stores the outcome of a call to a peer. Returns whether to log it.
    pub(super) fn set_error(&self, node_id: u64, error: Option<String>) -> bool {
        let mut records = self.records.lock();
        let PeerRecord { error: last, contact, outage, .. } = records.entry(node_id).or_default();
        // A full follower still accepts the empty request that starts each call.
        let is_full = contact.is_some_and(|contact| contact.usage.refuses_appends());
        if error.is_none() && is_full && last.as_deref() == Some(NO_SPACE) {
            return false;
        }
        *last = error;
        if last.is_some() { outage.admit_failure() } else { outage.admit_success() }
    }

    /// Records that a replica needs purged entries. Returns whether that is new.
    pub(super) fn set_too_far_behind(&self, node_id: u64) -> bool {
        let mut records = self.records.lock();
        let record = records.entry(node_id).or_default();
        let is_new = !record.is_too_far_behind();
        record.snapshot_attempt = Some(Instant::now());
        is_new
    }

    pub(super) fn needed_from(&self) -> u64 {
        self.needed_from.load(Ordering::Relaxed)
    }

    pub(super) fn set_needed_from(&self, index: u64) {
        self.needed_from.store(index, Ordering::Relaxed);
    }

    pub(super) fn set_kek_ids<'a>(&self, ids: impl Iterator<Item = &'a str>) {
        *self.kek_ids.lock() = ids.collect::<Vec<_>>().join("\n").into();
    }

    pub(super) fn set_purge_upto(&self, index: u64) {
        self.purge_upto.store(index, Ordering::Relaxed);
    }

    /// Returns whether a follower at `matched_index` holds back a purge that the leader needs.
    /// openraft purges nothing while it is sending those entries, so one slow follower would
    /// otherwise throttle all appends.
    pub(super) fn blocks_purge(&self, matched_index: u64) -> bool {
        matched_index < self.purge_upto.load(Ordering::Relaxed)
            && self.wal.usage().is_under_pressure()
    }

    /// Returns the time that the clocks of a majority of `voters` replicas have reached.
    pub(super) fn majority_wall_ms(&self, voters: usize) -> u64 {
        let own_ms = self.clock.wall_ms();
        // The canary is a deliberate bug for `make canaries`.
        if Canary::TrustsLeaderClock.is_planted() {
            return own_ms;
        }
        let records = self.records.lock();
        let contacts = records.values().filter_map(|record| record.contact);
        let readings = contacts
            .filter(|contact| contact.at.elapsed() < CLOCK_READING_TTL)
            .map(|contact| contact.wall_ms.saturating_add(millis(contact.at.elapsed())));
        majority_time(own_ms, readings.collect(), voters)
    }
}

/// Returns the latest time that a majority of the clocks have reached, which a minority of fast
/// clocks cannot advance. With fewer readings than a majority, it returns the earliest one.
fn majority_time(own_ms: u64, mut readings: Vec<u64>, voters: usize) -> u64 {
    readings.push(own_ms);
    readings.sort_unstable();
    let reached = readings.iter().rev().take(voters / 2 + 1).next_back();
    let reached_ms = reached.copied().unwrap_or(own_ms);
    if reached_ms.abs_diff(own_ms) <= CLOCK_TOLERANCE_MS { own_ms } else { reached_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 500_000_000;
    const DAY_AHEAD_MS: u64 = NOW_MS + 86_400_000;
    const DAY_BEHIND_MS: u64 = NOW_MS - 86_400_000;

    #[tokio::test(start_paused = true)]
    async fn flapping_connection_is_logged_once_a_minute() {
        let mut log = OutageLog::default();
        assert!(!log.admit_success());
        let mut flap = || [log.admit_failure(), log.admit_success()];
        assert_eq!([flap(), flap()], [[true; 2], [false; 2]]);
        tokio::time::advance(Duration::from_secs(59)).await;
        assert_eq!(flap(), [false; 2]);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(flap(), [true; 2]);
    }

    #[test]
    fn one_wrong_clock_of_three_is_outvoted() {
        for wrong in [DAY_AHEAD_MS, DAY_BEHIND_MS] {
            assert_eq!(majority_time(wrong, vec![NOW_MS, NOW_MS], 3), NOW_MS);
            assert_eq!(majority_time(NOW_MS, vec![wrong, NOW_MS], 3), NOW_MS);
        }
    }

    #[test]
    fn two_fast_clocks_of_five_are_outvoted() {
        assert_eq!(
            majority_time(DAY_AHEAD_MS, vec![DAY_AHEAD_MS, NOW_MS, NOW_MS, NOW_MS], 5),
            NOW_MS
        );
        assert_eq!(majority_time(DAY_AHEAD_MS, vec![DAY_AHEAD_MS, NOW_MS], 5), NOW_MS);
        assert_eq!(
            majority_time(NOW_MS, vec![DAY_AHEAD_MS, DAY_AHEAD_MS, DAY_AHEAD_MS, NOW_MS], 5),
            DAY_AHEAD_MS
        );
    }

    #[test]
    fn earlier_clock_wins_without_a_tie_breaker() {
        assert_eq!(majority_time(DAY_AHEAD_MS, vec![NOW_MS], 3), NOW_MS);
        assert_eq!(majority_time(NOW_MS, vec![DAY_AHEAD_MS], 3), NOW_MS);
    }

    #[test]
    fn own_clock_is_used_within_the_tolerance() {
        assert_eq!(majority_time(DAY_AHEAD_MS, vec![], 1), DAY_AHEAD_MS);
        assert_eq!(majority_time(NOW_MS + 1_000, vec![NOW_MS, NOW_MS], 3), NOW_MS + 1_000);
        assert_eq!(majority_time(NOW_MS + 1_001, vec![NOW_MS, NOW_MS], 3), NOW_MS);
    }
}
