//! What a replica announces to the others in its [`ReplicaReport`]: the faults that keep it from
//! leading, whether it is fenced, the hash of its State, and the age of its files.

use bytes::Bytes;
use pyramid_protocol::pb::stored::v1::Fence;
use pyramid_protocol::pb::v1::{FaultKind, ReplicaFault, ReplicaReport};
use tokio::sync::watch;

use crate::log::raft::Consensus;
use crate::log::raft::flush_time::FlushTime;

/// The maximum length of a fault's message in bytes. Every heartbeat carries it.
const FAULT_MESSAGE_LEN_MAX: usize = 400;

/// How many hashes of its State a replica remembers, for peers that are behind.
const HASHES_MAX: usize = 16;

/// How much a replica's faults would harm the Writer if it led. A leader hands over only to a
/// replica with a lower severity, so leadership cannot go in circles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    Healthy,
    /// Records would stay in the log for now.
    CannotShip,
    /// The replica has other keys or another object store than the log refers to.
    Misconfigured,
    /// Appends would fail.
    CannotAppend,
}

/// Returns the severity of the worst fault.
pub(crate) fn severity(faults: &[ReplicaFault]) -> Severity {
    let each = faults.iter().map(|fault| match fault.kind() {
        FaultKind::StoreUnreachable | FaultKind::Upload => Severity::CannotShip,
        FaultKind::Keys | FaultKind::OtherStore => Severity::Misconfigured,
        FaultKind::Disk
        | FaultKind::Memory
        | FaultKind::Replication
        | FaultKind::Address
        | FaultKind::WriterAddress
        | FaultKind::Stuck
        | FaultKind::Unspecified => Severity::CannotAppend,
    });
    each.max().unwrap_or(Severity::Healthy)
}

impl Consensus {
    /// Returns what this replica announces.
    #[must_use]
    pub fn report(&self) -> ReplicaReport {
        self.shared.peers.report()
    }

    /// Changes what this replica announces.
    pub(crate) fn update_report(&self, change: impl FnOnce(&mut ReplicaReport)) {
        self.shared.peers.update_report(change);
    }

    /// Returns the epoch and the report of the leader, if this replica follows one.
    pub(crate) fn leader_report(&self) -> Option<(u64, ReplicaReport)> {
        let record = self
            .shared
            .peers
            .record(self.leader().filter(|id| *id != self.node_id())?);
        Some((record.contact?.epoch, (*record.report).clone()))
    }

    /// Returns the node ids of the members, including learners and this replica, whose files may
    /// hold an entry up to `index`. Unreachable members come first and lagging ones next, because the
    /// others retain their logs for them.
    pub(crate) fn members_storing(&self, index: u64) -> Vec<u64> {
        let may_store = |report: &ReplicaReport| report.oldest_stored_index <= index;
        let mut peers = self.peers();
        peers.retain(|peer| may_store(&peer.report));
        peers.sort_by_key(|peer| (peer.is_reachable, peer.is_caught_up));
        let own = may_store(&self.report()).then_some(self.node_id());
        peers.iter().map(|peer| peer.node_id).chain(own).collect()
    }

    /// Sets or clears this replica's fault of one kind, and logs the change.
    pub(crate) fn set_fault(&self, kind: FaultKind, message: Option<String>) {
        let had_fault = self.shared.peers.update_report(|report| {
            let had_fault = report.faults.iter().any(|fault| fault.kind() == kind);
            report.faults.retain(|fault| fault.kind() != kind);
            report.faults.extend(message.clone().map(|mut message| {
                message.truncate(message.floor_char_boundary(FAULT_MESSAGE_LEN_MAX));
                message.shrink_to_fit();
                ReplicaFault {
                    kind: kind.into(),
                    message,
                }
            }));
            report.faults.sort_by_key(|fault| fault.kind);
            had_fault
        });
        // A single replica has no one to hand over to, and logs each cause where it occurs.
        match message {
            _ if !self.is_replicated() => {}
            Some(fault) if !had_fault => tracing::error!(fault, "this replica should not lead"),
            None if had_fault => tracing::info!(?kind, "a fault of this replica has ended"),
            Some(_) | None => {}
        }
    }

    /// Returns how long this replica's log takes to sync.
    pub(crate) fn flush_time(&self) -> FlushTime {
        *self.shared.log.flush_time.lock()
    }

    /// Returns the fence that keeps this replica from serving, if there is one.
    #[must_use]
    pub fn fence(&self) -> Option<Fence> {
        self.shared.peers.fence.borrow().clone()
    }

    /// Watches this replica's fence.
    pub(crate) fn watch_fences(&self) -> watch::Receiver<Option<Fence>> {
        self.shared.peers.fence.subscribe()
    }

    /// Raises or ends this replica's fence.
    pub(crate) fn set_fence(&self, fence: Option<Fence>) {
        self.shared.peers.set_fence(fence);
    }

    /// Returns the message for a replica that was removed.
    ///
    /// The leader stops replicating to it at once, so it usually learns of that from a peer. That
    /// peer may run on a copy. Its word therefore counts only while this replica finds no leader, is
    /// not stored, and does not keep this replica from campaigning.
    pub(crate) fn removal(&self) -> Option<String> {
        let source = if self.shared.peers.is_removed() {
            "its log".to_owned()
        } else {
            format!(
                "replica {}",
                self.shared
                    .peers
                    .removal_reporter(self.election_overdue_at()?)?
            )
        };
        Some(format!(
            "replica {} was removed from its Writer, according to {source}; if the leader does not \
             list it, restart it with a new data directory, after which `pyramid replica add` can \
             add the machine again",
            self.node_id()
        ))
    }

    /// Returns why this replica serves nothing, if it is fenced or removed.
    pub(crate) fn out_of_service(&self) -> Option<String> {
        self.fence()
            .map(|fence| fence.reason)
            .or_else(|| self.removal())
    }

    /// Records that this replica has applied its own removal.
    pub(crate) fn set_removed(&self) {
        self.shared.peers.set_removed();
    }

    /// Announces the hash of this replica's State after the entry at `index`.
    pub(crate) fn set_state_hash(&self, index: u64, hash: [u8; 32]) {
        let hash = Bytes::copy_from_slice(&hash);
        let mut hashes = self.shared.hashes.lock();
        hashes.insert(index, hash.clone());
        if hashes.len() > HASHES_MAX {
            hashes.pop_first();
        }
        self.update_report(|report| {
            report.state_hash_index = index;
            report.state_hash = hash;
        });
    }

    /// Compares the hashes that the peers have announced with this replica's.
    pub(crate) fn compare_state_hashes(&self) {
        let hashes = self.shared.hashes.lock();
        for replica in self.members().nodes.keys().copied() {
            self.shared.peers.update(replica, |record| {
                let index = record.report.state_hash_index;
                let Some(own) = hashes.get(&index) else {
                    return;
                };
                let is_diverged = *own != record.report.state_hash;
                if is_diverged && !record.is_diverged {
                    tracing::error!(
                        replica,
                        index,
                        "another replica has a different state after the same log entry; see \
                         docs/reference/alerts.md#pyramidreplicasdiverged"
                    );
                }
                record.is_diverged = is_diverged;
            });
        }
    }
}
