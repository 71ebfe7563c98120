//! Tracks the peers of a replica: their identity, last contact, clock, free space and reports.
//!
//! Every Raft message starts with a header. [`Peers`] writes the headers of outgoing messages, and
//! checks and records those of incoming ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use pyramid_protocol::pb::stored::v1::{Fence, Node, VoterBudget};
use pyramid_protocol::pb::v1::{RaftHeader, ReplicaId, ReplicaReport};
use pyramid_runtime::{Clock, millis};
use pyramid_state::first_node_id;
use pyramid_state::view::View;
use pyramid_wal::{Wal, WalIdentity, WalUsage};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::log::raft::members::Members;

/// How long a peer's clock reading counts towards the majority's time.
const CLOCK_READING_TTL: Duration = Duration::from_secs(10);

/// A replica uses its own clock while it is this close to the majority's. Readings of other clocks
/// are always a little behind, because they have crossed the network.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// How long a replica counts as too far behind after it has failed to install a snapshot. The
/// leader retries more often than that.
const SNAPSHOT_ATTEMPT_TTL: Duration = Duration::from_secs(15);

/// How long the error of a failed installation is reported. The leader retries more often than that,
/// so an attempt that outlasts it has got further.
const INSTALL_ERROR_TTL: Duration = Duration::from_secs(5);

/// How often an outage is logged while it lasts or recurs.
const OUTAGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How soon an outage is logged again if its error has changed.
const CHANGED_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The error with which a follower refuses entries that do not fit in its log.
pub(super) const NO_SPACE: &str = "the replica's log is full or stalled";

/// The metadata that marks the refusal of a sender that was removed.
const REMOVED_KEY: &str = "pyramid-removed";

/// The state that the Raft client, the Raft service and [`Consensus`](super::Consensus) share.
pub(super) struct Peers {
    pub(super) cluster_id: Bytes,
    pub(super) own: ReplicaId,
    /// A random number that tells this process from one with a copy of its volume.
    pub(super) process_id: u64,
    /// Whether a call to this replica's recorded Raft address has reached this process.
    is_address_confirmed: AtomicBool,
    clock: Arc<dyn Clock>,
    pub(super) wal: Wal,
    pub(super) view: Arc<View>,
    members: Mutex<Arc<Members>>,
    /// The records of all replicas by node id, including this one.
    records: Mutex<BTreeMap<u64, PeerRecord>>,
    /// The first log index that some replica still needs.
    needed_from: AtomicU64,
    /// The last log index that this replica has asked openraft to purge.
    purge_upto: AtomicU64,
    /// The Writer's [budget](super::budget), or `None` if those of all voters are equal.
    pub(super) smallest_budget: Mutex<Option<VoterBudget>>,
    /// What this replica announces, and its encoding.
    report: Mutex<(ReplicaReport, Bytes)>,
    /// See [`RaftHeader::cannot_commit`].
    cannot_commit: AtomicBool,
    /// The fence that this replica has found, in this process or before a restart.
    pub(super) fence: watch::Sender<Option<Fence>>,
    /// Whether this replica has applied its own removal.
    is_removed: AtomicBool,
}

/// The last known state of one replica.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerRecord {
    pub(super) contact: Option<LastContact>,
    /// The error of the last call to the peer, or `None` if the call succeeded.
    pub(super) error: Option<String>,
    /// The newest term in which the peer has sent entries or a heartbeat as the leader, and when.
    pub(super) led: Option<(u64, Instant)>,
    pub(super) report: Arc<ReplicaReport>,
    /// When [`ReplicaReport::store_checks`] last changed.
    pub(super) store_checked_at: Option<Instant>,
    /// The peer's matched index while it is behind this leader, and since when it has not moved.
    pub(super) waiting: Option<(Option<u64>, Instant)>,
    /// Whether the peer's State had another hash than this replica's at the last common index.
    pub(super) is_diverged: bool,
    /// When the peer last refused a call because it has applied this replica's removal.
    reported_removal_at: Option<Instant>,
    /// The index of the snapshot that the peer needs, and when the last attempt failed. There is no
    /// time while an attempt is under way.
    snapshot: Option<(u64, Option<Instant>)>,
    /// Why the peer last failed to install a snapshot, and when. Unlike `error`, it outlasts the calls
    /// that succeed between two attempts.
    install_error: Option<(String, Instant)>,
    /// Rate-limits the log lines about refusing the peer's entries.
    pub(super) refusals: OutageLog,
    encoded_report: Bytes,
    outage: OutageLog,
    /// The last `error` that was logged.
    logged_error: Option<String>,
}

/// The last message from a peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastContact {
    pub(super) at: Instant,
    pub(super) usage: WalUsage,
    pub(super) epoch: u64,
    pub(super) cannot_commit: bool,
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
        self.admit_failure_after(OUTAGE_LOG_INTERVAL)
    }

    fn admit_failure_after(&mut self, interval: Duration) -> bool {
        let is_due = self
            .failure_logged_at
            .is_none_or(|at| at.elapsed() >= interval);
        if is_due {
            *self = Self {
                failure_logged_at: Some(Instant::now()),
                is_down: true,
            };
        }
        is_due
    }

    /// Returns whether to log a success, which happens once after each logged failure.
    pub(super) fn admit_success(&mut self) -> bool {
        std::mem::take(&mut self.is_down)
    }
}

impl PeerRecord {
    /// Returns whether to log the outcome of the last call.
    fn admit_outcome(&mut self) -> bool {
        if self.error.is_none() {
            return self.outage.admit_success();
        }
        let is_changed = self.error != self.logged_error;
        let interval = if is_changed {
            CHANGED_ERROR_LOG_INTERVAL
        } else {
            OUTAGE_LOG_INTERVAL
        };
        let is_due = self.outage.admit_failure_after(interval);
        if is_due {
            self.logged_error.clone_from(&self.error);
        }
        is_due
    }

    /// Returns the index of the snapshot that the replica needs because the log is purged.
    pub(super) fn needed_snapshot(&self) -> Option<u64> {
        let (index, failed_at) = self.snapshot?;
        failed_at
            .is_none_or(|at| at.elapsed() < SNAPSHOT_ATTEMPT_TTL)
            .then_some(index)
    }

    /// Returns why the replica has just failed to install a snapshot, if it has.
    pub(super) fn install_error(&self) -> Option<String> {
        let (error, at) = self.install_error.as_ref()?;
        (at.elapsed() < INSTALL_ERROR_TTL).then(|| error.clone())
    }
}

/// Marks a replica as too far behind. Dropping it counts as a failed attempt.
pub(super) struct SnapshotAttempt {
    peers: Arc<Peers>,
    node_id: u64,
    /// Whether no attempt has failed recently.
    pub(super) is_first: bool,
}

impl SnapshotAttempt {
    pub(super) fn start(peers: &Arc<Peers>, node_id: u64, index: u64) -> Self {
        let is_first = peers.update(node_id, |record| {
            let is_first = record.needed_snapshot().is_none();
            record.snapshot = Some((index, None));
            is_first
        });
        Self {
            peers: Arc::clone(peers),
            node_id,
            is_first,
        }
    }

    pub(super) fn succeed(self) {
        self.peers.update(self.node_id, |record| {
            record.snapshot = None;
            record.install_error = None;
            record.waiting = None;
        });
    }

    pub(super) fn fail(self, error: String) {
        let failure = Some((error, Instant::now()));
        self.peers
            .update(self.node_id, |record| record.install_error = failure);
    }
}

impl Drop for SnapshotAttempt {
    fn drop(&mut self) {
        self.peers.update(self.node_id, |record| {
            record.snapshot = record
                .snapshot
                .map(|(index, _)| (index, Some(Instant::now())));
        });
    }
}

impl Peers {
    pub(super) fn new(
        identity: &WalIdentity,
        process_id: u64,
        clock: Arc<dyn Clock>,
        wal: Wal,
        view: Arc<View>,
    ) -> Self {
        let disk_id = Bytes::copy_from_slice(&identity.disk_id);
        Self {
            cluster_id: Bytes::copy_from_slice(&identity.cluster_id),
            own: ReplicaId {
                node_id: identity.node_id,
                disk_id,
            },
            process_id,
            is_address_confirmed: AtomicBool::new(false),
            clock,
            wal,
            view,
            members: Mutex::default(),
            records: Mutex::default(),
            needed_from: AtomicU64::new(0),
            purge_upto: AtomicU64::new(0),
            smallest_budget: Mutex::default(),
            report: Mutex::default(),
            cannot_commit: AtomicBool::new(false),
            fence: watch::Sender::default(),
            is_removed: AtomicBool::new(false),
        }
    }

    pub(super) fn members(&self) -> Arc<Members> {
        Arc::clone(&self.members.lock())
    }

    pub(super) fn set_members(&self, members: Members) {
        *self.members.lock() = Arc::new(members);
    }

    /// Returns this replica's recorded addresses. It may still have to campaign while the entry that
    /// removes it is uncommitted.
    pub(super) fn own_node(&self) -> Option<Node> {
        let id = self.own.node_id;
        self.members().nodes.get(&id).cloned().or_else(|| {
            self.view.read(|state, _| {
                state
                    .membership()?
                    .1
                    .nodes
                    .iter()
                    .find(|it| it.id == id)
                    .cloned()
            })
        })
    }

    pub(super) fn set_address_confirmed(&self) {
        self.is_address_confirmed.store(true, Ordering::Relaxed);
    }

    /// Returns whether this replica is not barred, and is known not to be a [copy](super::address)
    /// or needs no votes.
    pub(super) fn may_lead(&self) -> bool {
        !self.is_barred()
            && (self.is_address_confirmed.load(Ordering::Relaxed)
                || self.members().is_quorum(|id| id == self.own.node_id))
    }

    /// Returns whether this replica must not lead because it is removed or fenced. A single replica
    /// checks its fence by claiming the objects, which needs its log.
    pub(super) fn is_barred(&self) -> bool {
        let is_fenced = self.fence.borrow().is_some();
        self.is_removed() || (is_fenced && self.members().nodes.len() > 1)
    }

    /// Returns the header of a message to `receiver`.
    pub(super) fn header(&self, receiver: &ReplicaId) -> RaftHeader {
        self.next_header(receiver, &mut Bytes::new())
    }

    /// Returns the header of a message in a call that has already carried the report `sent`.
    pub(super) fn next_header(&self, receiver: &ReplicaId, sent: &mut Bytes) -> RaftHeader {
        let usage = self.wal.usage();
        let report = self.report.lock().1.clone();
        let is_known = std::mem::replace(sent, report.clone()) == report;
        let (epoch, ancestor_epochs) = self.view.read(|state, _| {
            let ancestors = state.lineage().filter(|it| *it != state.epoch());
            (state.epoch(), ancestors.collect())
        });
        RaftHeader {
            cluster_id: self.cluster_id.clone(),
            sender: Some(self.own.clone()),
            receiver: Some(receiver.clone()),
            wall_ms: self.clock.wall_ms(),
            wal_bytes: usage.used_bytes,
            wal_bytes_max: usage.max_bytes,
            disk_full: usage.is_disk_full,
            epoch,
            ancestor_epochs,
            cannot_commit: self.cannot_commit.load(Ordering::Relaxed),
            report: if is_known { Bytes::new() } else { report },
        }
    }

    /// Checks and records the header of a request, and returns its sender.
    ///
    /// An unknown sender is accepted, because it may have joined and won an election while this
    /// replica was away.
    pub(super) fn receive_request(&self, header: Option<RaftHeader>) -> Result<ReplicaId, Status> {
        let header = header.unwrap_or_default();
        let members = self.members();
        let node_id = header.sender.as_ref().map_or(0, |it| it.node_id);
        let known = members.nodes.get(&node_id);
        // A lost log may have had members that the log of a later epoch does not know.
        if known.is_none() && header.cluster_id == self.cluster_id {
            let (epoch, is_removed) = self
                .view
                .read(|state, _| (state.epoch(), state.removed_node_ids().contains(&node_id)));
            if header.epoch < epoch && node_id < first_node_id(epoch) {
                // Only the owner file shows whether this epoch has replaced the sender's, or was
                // started on a copy of the store.
                return Err(Status::permission_denied(format!(
                    "replica {} is in epoch {epoch}, of which replica {node_id} is not a member",
                    self.own.node_id
                )));
            }
            if is_removed && header.epoch == epoch && header.receiver.as_ref() == Some(&self.own) {
                let mut status =
                    Status::permission_denied(format!("replica {node_id} was removed"));
                status
                    .metadata_mut()
                    .insert(REMOVED_KEY, MetadataValue::from_static("1"));
                return Err(status);
            }
            if is_removed {
                return Err(Status::permission_denied(format!(
                    "the address belongs to replica {}, which does not accept replica {node_id}",
                    self.own.node_id
                )));
            }
        }
        self.receive(header, |sender| {
            known.is_none_or(|node| node.disk_id == sender.disk_id)
        })
    }

    /// Checks that a message is for this replica and from a sender that `is_expected`. Records the
    /// contact and returns the sender.
    pub(super) fn receive(
        &self,
        header: RaftHeader,
        is_expected: impl FnOnce(&ReplicaId) -> bool,
    ) -> Result<ReplicaId, Status> {
        let sender = header.sender.unwrap_or_default();
        let receiver = header.receiver.unwrap_or_default();
        if header.cluster_id != self.cluster_id {
            return Err(Status::permission_denied(
                "the replica belongs to another cluster",
            ));
        }
        // Copies of one volume have the same ids, and each may have started its own epoch.
        let is_related = self.view.read(|state, _| {
            state.descends_from(header.epoch) || header.ancestor_epochs.contains(&state.epoch())
        });
        if !is_related {
            return Err(Status::permission_denied(format!(
                "replica {} is in epoch {}, which belongs to another history",
                sender.node_id, header.epoch
            )));
        }
        if receiver != self.own {
            let own = self.own.node_id;
            let meant = receiver.node_id;
            return Err(Status::permission_denied(if own == meant {
                format!("replica {own} has another volume than the one it joined with")
            } else {
                format!("the address belongs to replica {own}, not to replica {meant}")
            }));
        }
        if !is_expected(&sender) {
            return Err(Status::permission_denied(format!(
                "replica {} has another volume than the one it joined with",
                sender.node_id
            )));
        }
        let usage = WalUsage {
            used_bytes: header.wal_bytes,
            max_bytes: header.wal_bytes_max,
            is_disk_full: header.disk_full,
            is_lowered: false,
        };
        let RaftHeader {
            wall_ms,
            epoch,
            cannot_commit,
            report,
            ..
        } = header;
        let contact = LastContact {
            at: Instant::now(),
            usage,
            epoch,
            cannot_commit,
            wall_ms,
        };
        self.update(sender.node_id, |record| {
            record.contact = Some(contact);
            if report.is_empty() || report == record.encoded_report {
                return;
            }
            // Copy the report, so that it does not keep the receive buffer alive.
            record.encoded_report = Bytes::copy_from_slice(&report);
            let report = ReplicaReport::decode(record.encoded_report.clone()).unwrap_or_default();
            if report.store_checks != record.report.store_checks {
                record.store_checked_at = Some(contact.at);
            }
            record.report = Arc::new(report);
        });
        Ok(sender)
    }

    /// Records that the peer `node_id` considers this replica removed, if its refusal says so.
    pub(super) fn receive_refusal(&self, node_id: u64, status: &Status) {
        if status.metadata().contains_key(REMOVED_KEY) {
            self.update(node_id, |record| {
                record.reported_removal_at = Some(Instant::now());
            });
        }
    }

    /// Returns a peer that has reported this replica's removal at `since` or later.
    pub(super) fn removal_reporter(&self, since: Instant) -> Option<u64> {
        let records = self.records.lock();
        records
            .iter()
            .find(|(_, it)| it.reported_removal_at >= Some(since))
            .map(|(id, _)| *id)
    }

    pub(super) fn set_removed(&self) {
        self.is_removed.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    /// Raises or ends this replica's fence, and announces whether it has one.
    pub(super) fn set_fence(&self, fence: Option<Fence>) {
        self.update_report(|report| report.fenced = fence.is_some());
        self.fence.send_if_modified(|known| {
            let is_changed = *known != fence;
            *known = fence;
            is_changed
        });
    }

    pub(super) fn report(&self) -> ReplicaReport {
        self.report.lock().0.clone()
    }

    pub(super) fn update_report<T>(&self, change: impl FnOnce(&mut ReplicaReport) -> T) -> T {
        let (report, encoded) = &mut *self.report.lock();
        let result = change(report);
        *encoded = report.encode_to_vec().into();
        result
    }

    pub(super) fn set_cannot_commit(&self, cannot_commit: bool) {
        self.cannot_commit.store(cannot_commit, Ordering::Relaxed);
    }

    pub(super) fn record(&self, node_id: u64) -> PeerRecord {
        self.records
            .lock()
            .get(&node_id)
            .cloned()
            .unwrap_or_default()
    }

    pub(super) fn update<T>(&self, node_id: u64, change: impl FnOnce(&mut PeerRecord) -> T) -> T {
        change(self.records.lock().entry(node_id).or_default())
    }

    /// Records that a peer has called this replica as the leader of `term`.
    pub(super) fn record_leader_call(&self, node_id: u64, term: u64) {
        self.update(node_id, |record| {
            record.led = record.led.max(Some((term, Instant::now())));
        });
    }

    /// Returns the record of the peer that has led most recently.
    pub(super) fn last_leader(&self) -> Option<PeerRecord> {
        self.records
            .lock()
            .values()
            .filter(|it| it.led.is_some())
            .max_by_key(|it| it.led)
            .cloned()
    }

    /// Stores the outcome of a call to a peer. Returns whether to log it.
    pub(super) fn set_error(&self, node_id: u64, error: Option<String>) -> bool {
        let mut records = self.records.lock();
        let record = records.entry(node_id).or_default();
        // A full follower still accepts the empty request that starts each call.
        let is_full = record
            .contact
            .is_some_and(|contact| contact.usage.refuses_appends());
        if error.is_none() && is_full && record.error.as_deref() == Some(NO_SPACE) {
            return false;
        }
        record.error = error;
        record.admit_outcome()
    }

    pub(super) fn needed_from(&self) -> u64 {
        self.needed_from.load(Ordering::Relaxed)
    }

    pub(super) fn set_needed_from(&self, index: u64) {
        self.needed_from.store(index, Ordering::Relaxed);
    }

    pub(super) fn set_purge_upto(&self, index: u64) {
        self.purge_upto.store(index, Ordering::Relaxed);
    }

    /// Returns whether a follower at `matched_index` holds back a purge that the leader needs.
    /// openraft purges nothing while it is sending those entries, so one slow follower would
    /// otherwise throttle all appends.
    pub(super) fn blocks_purge(&self, matched_index: u64) -> bool {
        matched_index < self.purge_upto.load(Ordering::Relaxed)
            && (self.wal.usage().is_under_pressure() || self.budget_usage().is_under_pressure())
    }

    pub(super) fn budget_usage(&self) -> WalUsage {
        let smallest = *self.smallest_budget.lock();
        let usage = self
            .wal
            .usage_within(smallest.map_or(u64::MAX, |budget| budget.bytes));
        WalUsage {
            is_lowered: smallest.is_some_and(|budget| budget.lowered),
            ..usage
        }
    }

    /// Returns the time that the clocks of a majority have reached.
    pub(super) fn majority_wall_ms(&self) -> u64 {
        let own_ms = self.clock.wall_ms();
        let records = self.records.lock().clone();
        let readings = records.into_iter().filter_map(|(id, record)| {
            let contact = record
                .contact
                .filter(|it| it.at.elapsed() < CLOCK_READING_TTL)?;
            Some((
                id,
                contact.wall_ms.saturating_add(millis(contact.at.elapsed())),
            ))
        });
        majority_time(
            (self.own.node_id, own_ms),
            readings.collect(),
            &self.members(),
        )
    }
}

/// Returns the latest time that a majority of the voters' clocks have reached, which a minority of
/// fast clocks cannot advance. With fewer readings than a majority, it returns the earliest one.
fn majority_time(own: (u64, u64), mut readings: BTreeMap<u64, u64>, members: &Members) -> u64 {
    let (own_id, own_ms) = own;
    readings.insert(own_id, own_ms);
    let is_reached =
        |ms: &u64| members.is_quorum(|id| readings.get(&id).is_some_and(|reading| reading >= ms));
    let times = || {
        readings
            .iter()
            .filter(|(id, _)| members.is_voter(**id))
            .map(|(_, ms)| *ms)
    };
    let reached_ms = times()
        .filter(is_reached)
        .max()
        .or(times().min())
        .unwrap_or(own_ms);
    if reached_ms.abs_diff(own_ms) <= CLOCK_TOLERANCE_MS {
        own_ms
    } else {
        reached_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::raft::members::tests::members;

    /// Gives node 1 the clock `own_ms`, and the following nodes the other readings.
    fn majority_time(own_ms: u64, readings: Vec<u64>, voters: u64) -> u64 {
        let members = members(&[], &Vec::from_iter(1..=voters));
        super::majority_time((1, own_ms), (2..).zip(readings).collect(), &members)
    }

    #[test]
    fn clock_of_a_learner_does_not_count() {
        assert_eq!(majority_time(10_000, vec![90_000, 90_000], 1), 10_000);
    }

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

    #[tokio::test(start_paused = true)]
    async fn changed_error_is_logged_after_ten_seconds() {
        let mut record = PeerRecord::default();
        let steps = [
            (0, "lost", true),
            (9, "other", false),
            (1, "other", true),
            (59, "other", false),
        ];
        for (seconds, error, is_logged) in steps {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            record.error = Some(error.to_owned());
            assert_eq!(
                record.admit_outcome(),
                is_logged,
                "{error} after {seconds} s"
            );
        }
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
        assert_eq!(
            majority_time(DAY_AHEAD_MS, vec![DAY_AHEAD_MS, NOW_MS], 5),
            NOW_MS
        );
        assert_eq!(
            majority_time(
                NOW_MS,
                vec![DAY_AHEAD_MS, DAY_AHEAD_MS, DAY_AHEAD_MS, NOW_MS],
                5
            ),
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
        assert_eq!(
            majority_time(NOW_MS + 1_000, vec![NOW_MS, NOW_MS], 3),
            NOW_MS + 1_000
        );
        assert_eq!(
            majority_time(NOW_MS + 1_001, vec![NOW_MS, NOW_MS], 3),
            NOW_MS
        );
    }
}
