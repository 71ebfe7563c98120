//! A replica that does not lead reads the owner file too, and changes nothing.
//!
//! It thereby learns whether it could lead, confirms that the leader writes to the same store, and
//! notices a fence even if there is no leader or the leader cannot reach the store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pyramid_protocol::pb::v1::FaultKind;
use pyramid_runtime::text::error_chain;
use pyramid_state::{Incarnation, generation};
use pyramid_storage::owner_file::OwnerFile;
use tokio::time::{Instant, sleep};

use super::claim::{FileOwner, REFUSED_GENERATION, RandomId};
use super::{BucketParts, CHECK_INTERVAL, Error, StopReason};
use crate::log::raft::{Members, PeerStatus};

/// How often a follower checks whether a read is due, and the shortest time between two reads.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time between reads while they fail or find something unexpected.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What a follower remembers between two reads.
#[derive(Default)]
struct FollowerCheck {
    /// Whether the last read failed. A single failure is not a fault.
    has_failed: bool,
    /// An incarnation that the leader does not know, and when this replica first found it.
    unknown: Option<(RandomId, Instant)>,
}

impl BucketParts {
    /// Reads the owner file every few seconds while this replica does not lead, and at once when the
    /// leader changes it. Never returns.
    pub(crate) async fn follow_store(self: Arc<Self>) {
        let mut check = FollowerCheck::default();
        let mut last = None;
        let mut due_at = Instant::now();
        let mut changed_at = Instant::now();
        loop {
            let is_replicated = self.consensus.is_replicated();
            sleep(if is_replicated {
                POLL_INTERVAL
            } else {
                RETRY_INTERVAL
            })
            .await;
            if !is_replicated || self.appender.leadership().is_some() {
                continue;
            }
            self.findings.has_moved_on.store(true, Ordering::Relaxed);
            let expected = self.expected();
            if std::mem::replace(&mut last, expected) != expected {
                changed_at = Instant::now();
            }
            // The leader writes the file just after the log entry, and then waits for witnesses.
            let found = self
                .findings
                .file
                .lock()
                .as_ref()
                .map(|file| file.incarnation);
            let is_awaited = expected.is_some_and(|(_, own)| found != Some(own.current));
            if Instant::now() >= due_at || (is_awaited && changed_at.elapsed() < RETRY_INTERVAL * 2)
            {
                let is_healthy = self.check_as_follower(&mut check).await && !is_awaited;
                due_at = Instant::now()
                    + if is_healthy {
                        CHECK_INTERVAL
                    } else {
                        RETRY_INTERVAL
                    };
            }
        }
    }

    /// Reads the owner file once before a replica of a replicated Writer serves anything.
    pub(crate) async fn check_at_startup(&self) {
        self.check_as_follower(&mut FollowerCheck::default()).await;
    }

    /// Returns the epoch and the incarnations that the file should have. The leader's are more
    /// current than State, and the State of a replica that is joining says nothing yet.
    pub(super) fn expected(&self) -> Option<(u64, Incarnation)> {
        let of_leader = self.consensus.leader_report().and_then(|(epoch, report)| {
            Some((
                epoch,
                Incarnation::from_bytes(&report.incarnation, &report.incarnation_before)?,
            ))
        });
        let own = self.view.read(|state, _| {
            let incarnation = state
                .incarnation()
                .filter(|_| state.is_member(self.consensus.node_id()));
            incarnation.map(|incarnation| (state.epoch(), incarnation))
        });
        let age = |(epoch, it): &(u64, Incarnation)| (*epoch, it.current, it.before.is_none());
        of_leader.into_iter().chain(own).max_by_key(age)
    }

    /// Reads the file and updates this replica's faults. Returns whether it is as expected.
    async fn check_as_follower(&self, check: &mut FollowerCheck) -> bool {
        // The leader may write a new incarnation at any time. The expectation is taken before the
        // read, so that it cannot be newer than the file.
        let Some(expected) = self.expected() else {
            return false;
        };
        let mut found = self.read_once().await;
        let is_own =
            |file: &OwnerFile| FileOwner::of(file, expected.0, expected.1) == FileOwner::Own;
        if found
            .as_ref()
            .is_ok_and(|found| found.as_ref().is_none_or(|(file, _)| !is_own(file)))
        {
            found = self.read().await;
        }
        let has_failed = std::mem::replace(&mut check.has_failed, found.is_err());
        let file = match found {
            Ok(found) => found.map(|(file, _)| file),
            Err(error) => {
                let fault = format!("it cannot read the object store: {}", error_chain(&error));
                if has_failed {
                    self.consensus
                        .set_fault(FaultKind::StoreUnreachable, Some(fault));
                }
                return false;
            }
        };
        self.consensus.set_fault(FaultKind::StoreUnreachable, None);
        let owner = file
            .as_ref()
            .map(|file| FileOwner::of(file, expected.0, expected.1));
        let is_other_store = owner.is_none_or(|owner| owner == FileOwner::Outdated);
        if owner != Some(FileOwner::Other) {
            check.unknown = None;
            let fault = is_other_store.then(|| Error::OtherStore.to_string());
            self.consensus.set_fault(FaultKind::OtherStore, fault);
        }
        let key = self.chunks.names.owner_file(expected.0);
        match file.zip(owner) {
            Some((_, FileOwner::Own)) => self.consensus.update_report(|it| it.store_checks += 1),
            Some((_, FileOwner::Recovery(epoch))) => self.fence(StopReason::Recovered { epoch }),
            // This log was refused as a copy. Its last replica never gets a leader, so it must
            // fence itself without one.
            Some((_, FileOwner::Other)) if generation(expected.1.current) == REFUSED_GENERATION => {
                self.fence(StopReason::OtherWriter { key });
            }
            // An unknown incarnation may be from a leader that this replica has missed. It counts
            // as a conflict only while a leader reports which one to expect.
            Some((file, FileOwner::Other)) if self.consensus.leader_report().is_some() => {
                check
                    .unknown
                    .take_if(|(unknown, _)| *unknown != file.incarnation);
                let (_, since) = *check
                    .unknown
                    .get_or_insert((file.incarnation, Instant::now()));
                if since.elapsed() >= CHECK_INTERVAL && self.expected() == Some(expected) {
                    self.fence(StopReason::OtherWriter { key });
                }
            }
            Some((_, FileOwner::Other | FileOwner::Outdated)) | None => check.unknown = None,
        }
        owner == Some(FileOwner::Own)
    }
}

/// Returns whether a leader may rely on the store in which it has written `own.current`: a majority
/// has found that value, or no voter still finds the previous one. Followers that cannot read the
/// store do not hold up uploads.
pub(super) fn is_witnessed(
    own: Incarnation,
    own_id: u64,
    members: &Members,
    peers: &[PeerStatus],
) -> bool {
    let voters = || {
        peers
            .iter()
            .filter(|peer| peer.is_voter && peer.is_reachable)
    };
    let has_found = |peer: &PeerStatus| peer.report.store_incarnation == own.current[..];
    let is_excused = |peer: &PeerStatus| {
        let mut kinds = peer.report.faults.iter().map(|fault| fault.kind());
        kinds.any(|kind| matches!(kind, FaultKind::StoreUnreachable | FaultKind::OtherStore))
    };
    members.is_quorum(|id| id == own_id || voters().any(|it| it.node_id == id && has_found(it)))
        || voters().all(|peer| has_found(peer) || is_excused(peer))
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::{ReplicaFault, ReplicaReport};

    use super::*;
    use crate::log::raft::members::tests::members;

    #[test]
    fn leader_waits_while_voters_find_the_previous_incarnation() {
        let own = Incarnation {
            current: [2; 16],
            before: Some([1; 16]),
        };
        let peer = |node_id, found: u8, fault: Option<FaultKind>| {
            let faults = Vec::from_iter(fault.map(|kind| ReplicaFault {
                kind: kind.into(),
                ..Default::default()
            }));
            let report = ReplicaReport {
                store_incarnation: vec![found; 16].into(),
                faults,
                ..Default::default()
            };
            PeerStatus {
                node_id,
                is_voter: true,
                is_reachable: true,
                report: report.into(),
                ..Default::default()
            }
        };
        let is_witnessed =
            |peers: &[PeerStatus]| is_witnessed(own, 1, &members(&[], &[1, 2, 3]), peers);
        let no_store = |node_id| peer(node_id, 1, Some(FaultKind::StoreUnreachable));
        assert!(is_witnessed(&[peer(2, 1, None), peer(3, 2, None)]));
        assert!(!is_witnessed(&[peer(2, 1, None), peer(3, 1, None)]));
        assert!(!is_witnessed(&[peer(2, 1, None), no_store(3)]));
        assert!(is_witnessed(&[no_store(2), no_store(3)]));
    }
}
