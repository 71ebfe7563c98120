//! The steps of a snapshot installation, which Raft asks the checkpointer to take.

use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::SnapshotDescriptor;
use tokio::sync::{mpsc, oneshot};

/// A step of an installation.
#[derive(Clone, Debug)]
pub enum InstallStep {
    /// Fetch and verify this snapshot, and write it under a temporary name.
    Stage(Arc<SnapshotDescriptor>),
    /// Make the staged snapshot the only checkpoint and the applied state.
    Commit,
    /// Drop the staged snapshot, if there still is one.
    Discard,
}

/// A step, and the channel for its error message.
pub type InstallRequest = (InstallStep, oneshot::Sender<Result<(), String>>);

/// Sends a step to the checkpointer, and waits for its result.
pub(super) async fn run_step(
    requests: &mpsc::Sender<InstallRequest>,
    step: InstallStep,
) -> Result<(), String> {
    let (reply, result) = oneshot::channel();
    let stopped = || "the replica is shutting down".to_owned();
    requests.send((step, reply)).await.map_err(|_| stopped())?;
    result.await.map_err(|_| stopped())?
}
