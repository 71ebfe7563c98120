//! Bootstraps a Writer that has several replicas.

use tonic::Status;
use tonic::transport::Channel;

use crate::pb::v1::admin_client::AdminClient;
use crate::pb::v1::{self as pb, DataState, Reason, Refusal};

/// A running replica that is to become a voter.
#[derive(Clone, Debug)]
pub struct NewReplica {
    /// A client of its `Admin` service.
    pub admin: AdminClient<Channel>,
    /// The `host:port` at which the other replicas reach its Raft service.
    pub raft_address: String,
    /// The `host:port` at which clients reach its Writer service.
    pub writer_address: String,
}

/// Bootstraps a cluster whose voters are `replicas`, with node ids from 1 in that order. It adopts
/// all but the first replica, and then bootstraps the first one. The election follows within
/// seconds. The call has no effect on a cluster that is already bootstrapped, and may be repeated
/// after any error.
///
/// # Errors
///
/// Returns the first error of a replica. Refuses with `FOREIGN` if the first replica is empty
/// although another one has a log, because bootstrapping again would start a second history.
pub async fn bootstrap(cluster_id: [u8; 16], replicas: &mut [NewReplica]) -> Result<(), Status> {
    let cluster_id = bytes::Bytes::copy_from_slice(&cluster_id);
    let mut infos = Vec::new();
    for replica in &mut *replicas {
        infos.push(replica.admin.get_info(pb::GetInfoRequest::default()).await?.into_inner());
    }
    let is_new = infos.first().is_some_and(|first| first.data_state() == DataState::Empty);
    // A member reports no budget while it is opening its log, which may or may not have entries.
    let is_starting = |info: &pb::GetInfoResponse| {
        info.data_state() == DataState::Member && info.wal_bytes_max == 0
    };
    if is_new && infos.iter().any(is_starting) {
        return Err(Refusal::new(Reason::Unavailable, "a replica is starting; retry").into());
    }
    if is_new && infos.iter().any(|info| !info.peers.is_empty()) {
        let message = "the first replica is empty, but another one already has data; mount the \
                       first replica's volume, or run the Writer without that replica";
        return Err(Refusal::new(Reason::Foreign, message).into());
    }
    let mut voters = Vec::new();
    for (node_id, replica) in (1..).zip(&mut *replicas) {
        let mut voter = pb::Replica {
            node_id,
            disk_id: bytes::Bytes::new(),
            raft_address: replica.raft_address.clone(),
            writer_address: replica.writer_address.clone(),
        };
        // Once the first replica is bootstrapped, an empty replica has lost its volume, and must
        // not get its old node id back.
        if is_new && node_id > 1 {
            let request = pb::AdoptRequest { cluster_id: cluster_id.clone(), node_id };
            voter.disk_id = replica.admin.adopt(request).await?.into_inner().disk_id;
        }
        voters.push(voter);
    }
    let Some(first) = replicas.first_mut() else { return Ok(()) };
    let replicas = if is_new { voters } else { Vec::new() };
    first.admin.bootstrap(pb::BootstrapRequest { cluster_id, replicas }).await.map(drop)
}
