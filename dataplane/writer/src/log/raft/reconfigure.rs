//! Writes the entries that change the members.
//!
//! openraft checks only that one membership may follow another. A change takes effect as soon as it
//! is in the log and cannot be taken back, so callers must first check that it keeps a majority.

use std::sync::Arc;

use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, EntryPayload, Precondition};
use pyramid_protocol::pb::stored::v1::Node;
use pyramid_protocol::pb::v1::ReplicaReport;

use crate::log::raft::Consensus;
use crate::log::raft::members::Members;
use crate::log::raft::types::{self, TypeConfig};

/// The reason why a change of members did not complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChangeError {
    /// Leadership was lost. The change may still take effect.
    NotLeader,
    /// Another change came first. Nothing was written.
    Concurrent,
}

impl Consensus {
    /// Commits `next`, unless the membership is no longer the one with the id `next.id`. The voters
    /// must stay the same, or `next` must enter or leave a joint consensus.
    pub(crate) async fn commit_members(&self, next: &Members) -> Result<(), ChangeError> {
        let membership =
            types::membership(next.to_stored()).map_err(|_| ChangeError::Concurrent)?;
        let change =
            self.raft
                .append_membership(membership, EntryPayload::Blank, [unchanged(next)]);
        self.while_leading(change).await
    }

    /// Commits new addresses for a member of `current`.
    pub(crate) async fn commit_addresses(
        &self,
        current: &Members,
        node: Node,
    ) -> Result<(), ChangeError> {
        let nodes = ChangeMembers::SetNodes(types::nodes(vec![node]));
        self.while_leading(
            self.raft
                .change_membership_if(nodes, true, [unchanged(current)]),
        )
        .await
    }

    /// Waits for a change, which would never complete without a majority.
    async fn while_leading<T>(
        &self,
        change: impl Future<Output = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>>,
    ) -> Result<(), ChangeError> {
        let mut status = self.watch_status();
        let term = self.leader_term();
        let deposed = async {
            drop(
                status
                    .wait_for(|status| term.is_none() || status.leader_term() != term)
                    .await,
            );
        };
        tokio::select! {
            biased;
            () = deposed => return Err(ChangeError::NotLeader),
            changed = Box::pin(change) => match changed {
                Ok(_) => {}
                Err(RaftError::APIError(
                    ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_),
                )) => return Err(ChangeError::Concurrent),
                Err(_) => return Err(ChangeError::NotLeader),
            },
        }
        // The monitor may not have seen the change yet, and the caller's next step depends on it.
        let raft = &self.raft;
        let consensus = self.clone();
        let update = raft.with_raft_state(move |state| {
            consensus.set_members(&Arc::clone(state.membership_state.effective()));
        });
        update.await.map_err(|_| ChangeError::NotLeader)
    }

    /// Checks that the Raft address of `node` leads to that replica, and returns its report.
    ///
    /// # Errors
    ///
    /// Returns what was found instead.
    pub(crate) async fn ping(&self, node: &Node) -> Result<Arc<ReplicaReport>, String> {
        self.shared.clients.ping(node).await?;
        Ok(self.shared.peers.record(node.id).report)
    }
}

fn unchanged(members: &Members) -> Precondition<TypeConfig> {
    Precondition::LastMembershipLogId {
        last_membership_log_id: members.id.map(types::log_id),
    }
}
