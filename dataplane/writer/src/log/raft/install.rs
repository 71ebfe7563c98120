//! The Raft side of snapshot installation, for a replica that needs purged entries.
//!
//! The leader sends only a descriptor. The checkpointer does the work in two steps:
//!
//! 1. It fetches the snapshot, verifies it, and writes it under a temporary name. A failure up to
//!    here is an ordinary refusal, and the leader retries.
//! 2. After openraft has truncated a conflicting log, it turns that file into a checkpoint and
//!    replaces the applied state. The other order would leave a log that contradicts the checkpoint
//!    after a crash. openraft then purges the log, or does so at the next start.

use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::SnapshotDescriptor;
use pyramid_wal::Wal;
use tokio::sync::{Mutex, mpsc};
use tonic::Status;

use crate::log::raft::install_step::{InstallRequest, InstallStep, run_step};
use crate::log::raft::peers::{Peers, SnapshotAttempt};
use crate::log::raft::store::{self, RaftNode};
use crate::log::raft::types::{VoteOf, wal_vote};

/// Passes the steps of one installation at a time to the checkpointer.
#[derive(Clone)]
pub(super) struct Installer {
    pub(super) requests: mpsc::Sender<InstallRequest>,
    pub(super) wal: Wal,
    pub(super) in_progress: Arc<Mutex<()>>,
}

impl Installer {
    /// Installs the snapshot of a leader with this vote, and returns this replica's vote.
    #[expect(
        clippy::disallowed_methods,
        reason = "the task ends with the Raft thread"
    )]
    pub(super) async fn install(
        &self,
        raft: &RaftNode,
        peers: &Arc<Peers>,
        vote: VoteOf,
        descriptor: SnapshotDescriptor,
    ) -> Result<VoteOf, Status> {
        let term = wal_vote(&vote).term;
        // openraft would panic.
        if descriptor.term > term {
            return Err(Status::invalid_argument(
                "the snapshot is newer than the leader's term",
            ));
        }
        if self.wal.log_state().vote.is_some_and(|own| own.term > term) {
            return Err(Status::failed_precondition(
                "the replica has seen a newer term",
            ));
        }
        let in_progress = Arc::clone(&self.in_progress).try_lock_owned();
        let in_progress =
            in_progress.map_err(|_| Status::unavailable("the replica is installing a snapshot"))?;
        let attempt = SnapshotAttempt::start(peers, peers.own.node_id, descriptor.index);
        let raft = raft.clone();
        let requests = self.requests.clone();
        // The task outlives a cancelled call, so that the steps of two installations never mix.
        let installing = tokio::spawn(async move {
            let _in_progress = in_progress;
            let descriptor = Arc::new(descriptor);
            let snapshot = store::snapshot(Arc::clone(&descriptor)).map_err(|it| it.to_string())?;
            run_step(&requests, InstallStep::Stage(descriptor)).await?;
            let response = raft.install_full_snapshot(vote, snapshot).await;
            run_step(&requests, InstallStep::Discard).await?;
            attempt.succeed();
            response
                .map(|response| response.vote)
                .map_err(|error| error.to_string())
        });
        let installed = installing
            .await
            .unwrap_or_else(|error| Err(error.to_string()));
        installed.map_err(Status::failed_precondition)
    }
}
