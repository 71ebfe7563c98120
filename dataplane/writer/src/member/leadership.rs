//! Decides whether this replica may serve a call, and builds the refusal if it may not.
//!
//! A call is served within one [`Leadership`] and ends with it. A replica that knows no leader
//! holds a new call until the election is decided, so that clients need not poll.

use std::sync::Arc;

use pyramid_protocol::pb::v1::Refusal;
use tokio::time::timeout;

use crate::log::appender::{AppenderFailure, Leadership};
use crate::log::raft::{PeerStatus, RaftTiming};
use crate::member::{Member, refusals};

impl Member {
    /// Returns the period of leadership in which a call is served, after waiting for an election
    /// that is under way. The replica may have lost leadership without knowing it yet, so a call
    /// that responds from State needs [`Member::ensure_leader`].
    pub(crate) async fn leadership(&self) -> Result<Leadership, Refusal> {
        let leadership = match self.appender.leadership() {
            Some(leadership) => leadership,
            None => tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return Err(refusals::shutting_down()),
                elected = self.wait_for_election() => elected.ok_or_else(|| self.not_leader())?,
            },
        };
        // Give each call its own token, so that calls do not contend for the lock of a shared one.
        Ok(Leadership { ended: leadership.ended.child_token(), ..leadership })
    }

    async fn wait_for_election(&self) -> Option<Leadership> {
        self.consensus.wait_for_leader().await;
        self.consensus.leader_term()?;
        // A new leader serves once it has applied the first entry of its term.
        let limit = self.consensus.timing().election_max;
        timeout(limit, self.appender.wait_for_leadership()).await.ok()
    }

    /// Works like [`Member::leadership`], and also waits for a read barrier, so that subsequent
    /// reads of State are linearizable.
    pub(crate) async fn ensure_leader(&self) -> Result<Leadership, Refusal> {
        let leadership = self.leadership().await?;
        self.confirm(&leadership).await?;
        Ok(leadership)
    }

    /// Confirms with a majority that no other replica has led since `leadership` started.
    pub(crate) async fn confirm(&self, leadership: &Leadership) -> Result<(), Refusal> {
        let is_leader = self.consensus.read_barrier().await.is_ok();
        if is_leader && !leadership.ended.is_cancelled() { Ok(()) } else { Err(self.not_leader()) }
    }

    /// Waits until leadership ends or the replica shuts down, and returns the refusal with which a
    /// streaming call must then end.
    pub(crate) fn interrupted(
        self: &Arc<Self>,
        leadership: &Leadership,
    ) -> impl Future<Output = Refusal> + Send + use<> {
        let (member, ended) = (Arc::clone(self), leadership.ended.clone());
        let shutdown = self.shutdown.child_token();
        async move {
            tokio::select! {
                biased;
                () = ended.cancelled() => member.not_leader(),
                () = shutdown.cancelled() => refusals::shutting_down(),
            }
        }
    }

    /// Returns the refusal of a replica that does not serve as the leader. It has the leader's
    /// address, or else it names the replicas that are missing.
    pub(crate) fn not_leader(&self) -> Refusal {
        if !self.consensus.is_replicated() {
            // A single replica is the leader until it stops.
            return refusals::shutting_down();
        }
        if let Some(address) = self.consensus.leader_address() {
            return refusals::redirect(address);
        }
        let (mut peers, timing) = (self.consensus.peers(), self.consensus.timing());
        peers.retain(|peer| is_missing(peer, timing));
        refusals::no_leader(self.node_id, &peers)
    }

    /// Converts a failure of the appender, adding what this replica knows about the leader.
    pub(crate) fn refusal(&self, failure: AppenderFailure) -> Refusal {
        match failure {
            AppenderFailure::NotLeader if self.consensus.is_replicated() => self.not_leader(),
            AppenderFailure::Unknown if self.consensus.is_replicated() => {
                refusals::with_unknown_effect(self.not_leader())
            }
            AppenderFailure::NotLeader
            | AppenderFailure::Unknown
            | AppenderFailure::SessionBroken
            | AppenderFailure::Dropped
            | AppenderFailure::LogFull => refusals::appender_refusal(failure),
        }
    }
}

/// Returns whether a peer counts as missing. A leader steps down slightly before its followers
/// count as unreachable, so it applies a shorter limit. Only a leader knows `matched_index`.
fn is_missing(peer: &PeerStatus, timing: RaftTiming) -> bool {
    let is_late = peer.last_contact.is_none_or(|age| age >= timing.election_min);
    !peer.is_reachable || (peer.matched_index.is_some() && is_late)
}
