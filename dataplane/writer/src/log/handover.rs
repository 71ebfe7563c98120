//! Leadership transfers: on request, at shutdown, and when the leader's disk is full or stalled.
//!
//! A transfer that fails costs a whole election, because openraft cannot take it back. The appender
//! therefore stops proposing first, and starts the transfer only once the new leader has flushed
//! the whole log.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::log::appender::{AppenderHandle, TransferError};
use crate::log::raft::{Consensus, PeerStatus};
use crate::log::wal::Wal;

/// How often the leader checks its disk.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The disk counts as stalled when a flush takes this long.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);

/// The minimum time between two attempts. Each one pauses appends.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Transfers leadership to `target`, or else to the best follower, and waits until it leads.
/// Returns its node id.
///
/// # Errors
///
/// See [`TransferError`].
pub async fn transfer(
    consensus: &Consensus,
    appender: &AppenderHandle,
    target: Option<u64>,
) -> Result<u64, TransferError> {
    let term = consensus.leader_term().ok_or(TransferError::NotLeader)?;
    if target == Some(consensus.node_id()) {
        return Ok(consensus.node_id());
    }
    let mut peers = consensus.peers();
    peers.retain(|peer| target.is_none_or(|target| peer.node_id == target));
    if let Some(node_id) = target.filter(|_| peers.is_empty()) {
        return Err(TransferError::UnknownReplica { node_id });
    }
    let node_id = successor(&peers).ok_or(TransferError::NoSuccessor)?.node_id;
    appender.transfer_leadership(node_id).await?;
    match consensus.next_leader(term).await {
        Some(leader) if leader == node_id => Ok(node_id),
        Some(_) | None => Err(TransferError::NotElected { node_id }),
    }
}

/// Returns the reachable follower that is best suited to lead: one with space, then the one with
/// the longest log.
fn successor(peers: &[PeerStatus]) -> Option<&PeerStatus> {
    let usable = peers.iter().filter(|peer| peer.is_reachable && !peer.is_too_far_behind);
    usable.max_by_key(|peer| (has_space(peer), peer.matched_index))
}

fn has_space(peer: &PeerStatus) -> bool {
    peer.usage.is_some_and(|usage| !usage.refuses_appends())
}

/// Hands over leadership whenever this replica's disk is full or stalled and a follower's is not.
/// Never returns.
pub async fn watch_disk(consensus: Consensus, appender: AppenderHandle, wal: Wal) {
    let flushed = wal.flushed();
    let mut progress = (*flushed.borrow(), Instant::now());
    loop {
        sleep(CHECK_INTERVAL).await;
        let last_flushed = *flushed.borrow();
        if last_flushed != progress.0 || last_flushed == wal.log_state().last {
            progress = (last_flushed, Instant::now());
        }
        let is_stalled = progress.1.elapsed() >= STALL_THRESHOLD;
        let is_full = wal.usage().is_disk_full;
        if !(is_stalled || is_full) || consensus.leader_term().is_none() {
            continue;
        }
        let peers = consensus.peers();
        let is_healthier = |peer: &&PeerStatus| {
            has_space(peer) && (is_full || peer.matched_index > last_flushed.map(|id| id.index))
        };
        let Some(peer) = successor(&peers).filter(is_healthier) else { continue };
        tracing::warn!(
            is_full,
            is_stalled,
            replica = peer.node_id,
            "the disk of this replica is full or stalled; handing over leadership"
        );
        if let Err(error) = transfer(&consensus, &appender, Some(peer.node_id)).await {
            tracing::warn!(%error, "the leadership transfer failed");
        }
        sleep(RETRY_DELAY).await;
    }
}
