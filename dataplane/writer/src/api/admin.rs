//! The `Admin` service, which the operator or `pyramid dev` uses to manage one replica.

mod info;
mod list_config;

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use pyramid_protocol::limits::{IDENTITIES_MAX, NAME_BYTES_MAX, SUBSCRIPTION_STREAMS_MAX};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::v1::admin_server::Admin;
use pyramid_protocol::pb::v1::put_stream_result::Result as PutResult;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::shard::is_subscription_name;
use pyramid_protocol::{DrainToken, Grantee, StreamId, StreamName};
use pyramid_runtime::text::truncate;
use pyramid_state::{ControlOutcome, ControlRefusal, check_shards, check_skips_and_parking};
use pyramid_tls::Tls;
use pyramid_wal::WalIdentity;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::codegen::http::uri::Authority;
use tonic::{Request, Response, Status};

use self::list_config::list_page;
use crate::api::audit::ConnectionAudit;
use crate::api::audited::{stream_event, subscription_event};
use crate::api::streams::{
    ID_ATTEMPTS_MAX, page_len, remove_producers, stream_info, unexpected_outcome,
};
use crate::api::{applied, cursors, positions};
use crate::log::appender::TransferError;
use crate::log::handover;
use crate::member::refusals::{bad_request, control_refusal, stream_recreated};
use crate::member::{Member, MemberPhase};
use crate::objects::settings::CHUNK_BYTES_MAX;
use crate::permissions::Caller;
use crate::recover;
use crate::subscriptions::parking;

/// How long the response to the undo of a drain waits for the archive. The operator gives a call 5 s.
const UNDO_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A request that changes which cluster or epoch a replica belongs to.
pub struct BootstrapCall {
    pub cluster_id: [u8; 16],
    pub kind: BootstrapKind,
    /// Receives the replica's identity once it has started, or `None` while it is recovering.
    pub reply: oneshot::Sender<Result<Option<WalIdentity>, Refusal>>,
}

/// The ways in which a replica becomes a member.
#[derive(Clone, Copy)]
pub enum BootstrapKind {
    /// The replica starts a new cluster as its only voter.
    NewCluster { ignore_other_clusters: bool },
    /// The replica takes this node id and waits for a leader.
    Adopt(u64),
    /// The cluster already exists, and the replica recovers its data from the object store.
    Recover(recover::Options),
    /// The replica has survived the majority of this epoch, and continues alone in the next one.
    Survive { epoch: u64 },
}

/// The id of the node that bootstraps a cluster.
pub(crate) const FIRST_NODE_ID: u64 = 1;

/// The largest node id. Like a stream id, it is exact as a JSON number.
const NODE_ID_MAX: u64 = (1 << 53) - 1;

/// The maximum length of a member's address in bytes: a DNS name and a port.
const ADDRESS_LEN_MAX: usize = 253 + 6;

/// The channels through which the `Admin` service bootstraps an empty replica.
pub struct Bootstrapper {
    /// Carries the operator's requests to the replica's main loop.
    pub requests: mpsc::Sender<BootstrapCall>,
    /// The progress of the recovery that this process runs, if any.
    pub recovery: watch::Receiver<pb::Recovery>,
    /// The clusters that have prevented a bootstrap.
    pub found_clusters: watch::Receiver<Vec<pb::FoundCluster>>,
    /// Tells the operator which Pod it has reached.
    pub instance_id: String,
}

/// The number of streams of one `PutStreams` call that are proposed concurrently.
const CONCURRENT_PUTS: usize = 128;

/// The maximum length of an invalid identity that is quoted in an error message.
const QUOTED_BYTES_MAX: usize = 128;

/// The implementation of the `Admin` service.
pub struct AdminService {
    phase: watch::Receiver<MemberPhase>,
    bootstrapper: Bootstrapper,
    tls: Option<Tls>,
}

impl AdminService {
    /// Creates the service. Until the replica is a cluster member, only `GetInfo`, `Bootstrap`,
    /// `Adopt` and `Recover` succeed.
    #[must_use]
    pub fn new(
        phase: watch::Receiver<MemberPhase>,
        bootstrapper: Bootstrapper,
        tls: Option<Tls>,
    ) -> Self {
        Self {
            phase,
            bootstrapper,
            tls,
        }
    }

    async fn request_bootstrap(
        &self,
        cluster_id: &[u8],
        kind: BootstrapKind,
    ) -> Result<Option<WalIdentity>, Refusal> {
        let cluster_id: [u8; 16] = cluster_id
            .try_into()
            .map_err(|_| bad_request("the cluster id must be 16 bytes long"))?;
        let (reply, result) = oneshot::channel();
        let stopped = || Refusal::unknown(Reason::Unavailable, "the Writer is shutting down");
        let call = BootstrapCall {
            cluster_id,
            kind,
            reply,
        };
        self.bootstrapper
            .requests
            .send(call)
            .await
            .map_err(|_| stopped())?;
        result.await.map_err(|_| stopped())?
    }

    fn member(&self) -> Result<Arc<Member>, Refusal> {
        self.phase.borrow().member()
    }

    /// Returns the member if it leads this cluster. The handlers check their requests against
    /// State, so it must be current.
    async fn leader(&self, cluster_id: &[u8]) -> Result<Arc<Member>, Refusal> {
        let member = self.member()?;
        if member.cluster_id != *cluster_id {
            return Err(Refusal::new(
                Reason::WrongCluster,
                "this replica belongs to another cluster",
            ));
        }
        member.ensure_leader().await?;
        Ok(member)
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn get_info(
        &self,
        _request: Request<pb::GetInfoRequest>,
    ) -> Result<Response<pb::GetInfoResponse>, Status> {
        let info = info::replica_info(&self.phase.borrow().clone(), self.tls.as_ref());
        let recovery = Some(self.bootstrapper.recovery.borrow().clone());
        let recovery = recovery.filter(|recovery| *recovery != pb::Recovery::default());
        let instance_id = self.bootstrapper.instance_id.clone();
        let found_clusters = self.bootstrapper.found_clusters.borrow().clone();
        Ok(Response::new(pb::GetInfoResponse {
            recovery,
            found_clusters,
            instance_id,
            ..info
        }))
    }

    async fn bootstrap(
        &self,
        request: Request<pb::BootstrapRequest>,
    ) -> Result<Response<pb::BootstrapResponse>, Status> {
        let pb::BootstrapRequest {
            cluster_id,
            ignore_other_clusters,
        } = request.into_inner();
        let kind = BootstrapKind::NewCluster {
            ignore_other_clusters,
        };
        let identity = self.request_bootstrap(&cluster_id, kind).await?;
        let node_id = identity.map_or(0, |identity| identity.node_id);
        Ok(Response::new(pb::BootstrapResponse { node_id }))
    }

    async fn recover(
        &self,
        request: Request<pb::RecoverRequest>,
    ) -> Result<Response<pb::RecoverResponse>, Status> {
        let pb::RecoverRequest {
            cluster_id,
            release_streams,
            declared_epoch,
            allow_loss,
            from_chunks,
            take_over,
            drain_token,
            epoch,
        } = request.into_inner();
        let drain = drain_token.map(|it| it.parse::<DrainToken>()).transpose();
        let options = recover::Options {
            take_over,
            allow_loss,
            from_chunks,
            release_streams,
            declared_epoch,
            epoch,
            drain: drain.map_err(|error| Refusal::new(Reason::Invalid, error.to_string()))?,
        };
        self.request_bootstrap(&cluster_id, BootstrapKind::Recover(options))
            .await?;
        Ok(Response::new(pb::RecoverResponse {}))
    }

    async fn set_drained(
        &self,
        request: Request<pb::SetDrainedRequest>,
    ) -> Result<Response<pb::SetDrainedResponse>, Status> {
        let pb::SetDrainedRequest {
            cluster_id,
            drained,
        } = request.into_inner();
        let command = Command::SetDrained(stored::SetDrained { drained });
        let member = self.leader(&cluster_id).await?;
        member.command(command).await?;
        // A recovery accepts the token, and fences without a challenge, until it can see the undo.
        if !drained && !member.shipper.archive_now(UNDO_ARCHIVE_TIMEOUT).await {
            tracing::warn!(
                "the drain is undone, but that is not archived yet; do not use its token, because \
                 that recovery would lose the new appends"
            );
        }
        Ok(Response::new(pb::SetDrainedResponse {}))
    }

    async fn end_recovery_window(
        &self,
        request: Request<pb::EndRecoveryWindowRequest>,
    ) -> Result<Response<pb::EndRecoveryWindowResponse>, Status> {
        let pb::EndRecoveryWindowRequest {
            cluster_id,
            expected_ended_index,
        } = request.into_inner();
        let member = self.leader(&cluster_id).await?;
        let ended = member
            .view
            .read(|state, _| state.recovery_window().ended_index.unwrap_or(0));
        if expected_ended_index.is_none_or(|expected| expected == ended) {
            member
                .command(Command::EndRecoveryWindow(stored::EndRecoveryWindow {}))
                .await?;
        }
        Ok(Response::new(pb::EndRecoveryWindowResponse {}))
    }

    async fn discard_epoch(
        &self,
        request: Request<pb::DiscardEpochRequest>,
    ) -> Result<Response<pb::DiscardEpochResponse>, Status> {
        let pb::DiscardEpochRequest { cluster_id, epoch } = request.into_inner();
        let epoch = epoch.ok_or_else(|| bad_request("the epoch is missing".to_owned()))?;
        let member = self.leader(&cluster_id).await?;
        let is_known = member.shipper.knows_epoch(epoch).await;
        if !is_known.map_err(|error| Refusal::new(Reason::Unavailable, error.to_string()))? {
            let message = format!(
                "the Writer has found no object of epoch {epoch}; check the number, and if \
                 `pyramid verify` reports it, try again in an hour"
            );
            return Err(bad_request(message).into());
        }
        let command = Command::DiscardEpoch(stored::DiscardEpoch { epoch });
        member.command(command).await?;
        Ok(Response::new(pb::DiscardEpochResponse {}))
    }

    async fn confirm_kek(
        &self,
        request: Request<pb::ConfirmKekRequest>,
    ) -> Result<Response<pb::ConfirmKekResponse>, Status> {
        let pb::ConfirmKekRequest {
            cluster_id,
            fingerprint,
        } = request.into_inner();
        self.leader(&cluster_id)
            .await?
            .chunks
            .keks
            .confirm(&fingerprint);
        Ok(Response::new(pb::ConfirmKekResponse {}))
    }

    async fn put_streams(
        &self,
        request: Request<pb::PutStreamsRequest>,
    ) -> Result<Response<pb::PutStreamsResponse>, Status> {
        let audit = ConnectionAudit::of(&request)?;
        let pb::PutStreamsRequest {
            cluster_id,
            streams,
        } = request.into_inner();
        let member = self.leader(&cluster_id).await?;
        let results = stream::iter(streams).map(async |stream| {
            let pending = audit.start_change(stream_event(&stream));
            let put = put_stream(&member, stream).await;
            pending.finish(put.as_ref().err());
            let (result, created) = match put {
                Ok((info, created)) => (PutResult::Stream(info), created),
                Err(refusal) => (PutResult::Refused(refusal), false),
            };
            pb::PutStreamResult {
                result: Some(result),
                created,
            }
        });
        // Propose several streams concurrently, so that they share log flushes.
        let results = results.buffered(CONCURRENT_PUTS).collect().await;
        Ok(Response::new(pb::PutStreamsResponse { results }))
    }

    async fn get_stream_config(
        &self,
        request: Request<pb::GetStreamConfigRequest>,
    ) -> Result<Response<pb::GetStreamConfigResponse>, Status> {
        let pb::GetStreamConfigRequest { name } = request.into_inner();
        let member = self.member()?;
        let name = parse_name(&name)?;
        member.ensure_leader().await?;
        let recovery_point_ms = member.shipper.recovery_point_ms().await;
        let found = member.view.read(|state, live| {
            let stream = state.stream_by_name(&name)?;
            Some(pb::GetStreamConfigResponse {
                stream: Some(stream_info(&member, state, live, stream, recovery_point_ms)),
                object: Some(stream.object.clone().into()),
                permissions: Some((*stream.permissions).clone().into()),
            })
        });
        let found = found.ok_or_else(|| stream_not_found(&name))?;
        Ok(Response::new(found))
    }

    async fn delete_stream(
        &self,
        request: Request<pb::DeleteStreamRequest>,
    ) -> Result<Response<pb::DeleteStreamResponse>, Status> {
        let pb::DeleteStreamRequest {
            cluster_id,
            name,
            stream_id,
        } = request.into_inner();
        let member = self.leader(&cluster_id).await?;
        let objects_left = delete_stream(&member, &name, stream_id).await?;
        Ok(Response::new(pb::DeleteStreamResponse { objects_left }))
    }

    async fn set_closed(
        &self,
        request: Request<pb::SetClosedRequest>,
    ) -> Result<Response<pb::SetClosedResponse>, Status> {
        let pb::SetClosedRequest {
            cluster_id,
            name,
            stream_id,
            closed,
            for_good,
        } = request.into_inner();
        let member = self.leader(&cluster_id).await?;
        check_name_and_id(&member, &name, stream_id)?;
        let command = stored::SetClosed {
            stream_id,
            closed,
            for_good,
        };
        member.command(Command::SetClosed(command)).await?;
        Ok(Response::new(pb::SetClosedResponse {}))
    }

    async fn remove_producers(
        &self,
        request: Request<pb::AdminRemoveProducersRequest>,
    ) -> Result<Response<pb::RemoveProducersResponse>, Status> {
        let pb::AdminRemoveProducersRequest {
            cluster_id,
            request,
        } = request.into_inner();
        let member = self.leader(&cluster_id).await?;
        let request = request.unwrap_or_default();
        // Like a local caller, the operator needs no permission on the stream.
        Ok(Response::new(
            remove_producers(&member, &Caller::Local, &request).await?,
        ))
    }

    async fn list_cursors(
        &self,
        request: Request<pb::ListCursorsRequest>,
    ) -> Result<Response<pb::ListCursorsResponse>, Status> {
        let member = self.member()?;
        Ok(Response::new(
            cursors::list(&member, &Caller::Local, request.get_ref()).await?,
        ))
    }

    async fn change_cursors(
        &self,
        request: Request<pb::AdminChangeCursorsRequest>,
    ) -> Result<Response<pb::ChangeCursorsResponse>, Status> {
        let pb::AdminChangeCursorsRequest {
            cluster_id,
            request,
        } = request.into_inner();
        let member = self.leader(&cluster_id).await?;
        let request = request.unwrap_or_default();
        Ok(Response::new(
            cursors::change(&member, &Caller::Local, request).await?,
        ))
    }

    async fn put_subscriptions(
        &self,
        request: Request<pb::PutSubscriptionsRequest>,
    ) -> Result<Response<pb::PutSubscriptionsResponse>, Status> {
        let audit = ConnectionAudit::of(&request)?;
        let pb::PutSubscriptionsRequest {
            cluster_id,
            subscriptions,
        } = request.into_inner();
        let member = self.leader(&cluster_id).await?;
        let mut results = Vec::with_capacity(subscriptions.len());
        for subscription in subscriptions {
            let pending = audit.start_change(subscription_event(&subscription));
            let refused = put_subscription(&member, subscription).await.err();
            pending.finish(refused.as_ref());
            results.push(pb::PutSubscriptionResult { refused });
        }
        Ok(Response::new(pb::PutSubscriptionsResponse { results }))
    }

    async fn get_subscription(
        &self,
        request: Request<pb::GetSubscriptionRequest>,
    ) -> Result<Response<pb::GetSubscriptionResponse>, Status> {
        let pb::GetSubscriptionRequest { name } = request.into_inner();
        let member = self.member()?;
        member.ensure_leader().await?;
        let found = member
            .view
            .read(|state, _| state.subscription(&name).cloned());
        let found = found.ok_or_else(|| {
            let name = truncate(&name, NAME_BYTES_MAX);
            Refusal::new(
                Reason::NotFound,
                format!("there is no subscription {name:?}"),
            )
        })?;
        let subscription = Some(found.to_request());
        Ok(Response::new(pb::GetSubscriptionResponse { subscription }))
    }

    async fn delete_subscription(
        &self,
        request: Request<pb::DeleteSubscriptionRequest>,
    ) -> Result<Response<pb::DeleteSubscriptionResponse>, Status> {
        let pb::DeleteSubscriptionRequest {
            cluster_id,
            name,
            object: deleted,
        } = request.into_inner();
        let member = self.leader(&cluster_id).await?;
        let deleted = parse_object(deleted)?;
        let declared = member.view.read(|state, _| {
            state
                .subscription(&name)
                .and_then(|subscription| subscription.object.clone())
        });
        if declared.is_some_and(|declared| declared.uid != deleted.uid) {
            return Err(bad_request("the subscription is now declared by another object").into());
        }
        let command = Command::DeleteSubscription(stored::DeleteSubscription { name });
        member.command(command).await?;
        Ok(Response::new(pb::DeleteSubscriptionResponse {}))
    }

    async fn replay(
        &self,
        request: Request<pb::AdminReplayRequest>,
    ) -> Result<Response<pb::ReplayResponse>, Status> {
        let request = request.into_inner();
        let member = self.leader(&request.cluster_id).await?;
        let request = request.request.unwrap_or_default();
        let response = positions::replay(&member, &Caller::Local, request).await?;
        Ok(Response::new(response))
    }

    async fn list_config(
        &self,
        request: Request<pb::ListConfigRequest>,
    ) -> Result<Response<pb::ListConfigResponse>, Status> {
        let pb::ListConfigRequest { after, limit } = request.into_inner();
        let member = self.member()?;
        member.ensure_leader().await?;
        let limit = page_len(limit);
        let recovery_point_ms = member.shipper.recovery_point_ms().await;
        let list = member.view.read(|state, live| {
            list_page(&member, state, live, recovery_point_ms, &after, limit)
        })?;
        Ok(Response::new(list))
    }

    async fn list_subscription_stats(
        &self,
        request: Request<pb::ListSubscriptionStatsRequest>,
    ) -> Result<Response<pb::ListSubscriptionStatsResponse>, Status> {
        let member = self.member()?;
        member.ensure_leader().await?;
        let snapshot = member.lag_snapshot().ok_or_else(|| member.not_leader())?;
        Ok(Response::new(snapshot.page(request.get_ref()).await))
    }

    async fn check_applied(
        &self,
        request: Request<pb::CheckAppliedRequest>,
    ) -> Result<Response<pb::CheckAppliedResponse>, Status> {
        let member = self.member()?;
        let response = applied::check(&member, &Caller::Local, request.get_ref()).await?;
        Ok(Response::new(response))
    }

    async fn adopt(
        &self,
        request: Request<pb::AdoptRequest>,
    ) -> Result<Response<pb::AdoptResponse>, Status> {
        let pb::AdoptRequest {
            cluster_id,
            node_id,
        } = request.into_inner();
        if !(FIRST_NODE_ID + 1..=NODE_ID_MAX).contains(&node_id) {
            return Err(bad_request(format!("node_id: must be from 2 to {NODE_ID_MAX}")).into());
        }
        let identity = self
            .request_bootstrap(&cluster_id, BootstrapKind::Adopt(node_id))
            .await?;
        let recovering = || Refusal::new(Reason::WrongCluster, "this replica is being recovered");
        let disk_id = identity.ok_or_else(recovering)?.disk_id.to_vec().into();
        Ok(Response::new(pb::AdoptResponse { disk_id }))
    }

    async fn add_learner(
        &self,
        request: Request<pb::AddLearnerRequest>,
    ) -> Result<Response<pb::AddLearnerResponse>, Status> {
        let pb::AddLearnerRequest {
            cluster_id,
            replica,
        } = request.into_inner();
        let node = parse_node(replica)?;
        self.leader(&cluster_id).await?.add_learner(node).await?;
        Ok(Response::new(pb::AddLearnerResponse {}))
    }

    async fn remove_learner(
        &self,
        request: Request<pb::RemoveLearnerRequest>,
    ) -> Result<Response<pb::RemoveLearnerResponse>, Status> {
        let pb::RemoveLearnerRequest {
            cluster_id,
            node_id,
        } = request.into_inner();
        self.leader(&cluster_id)
            .await?
            .remove_learner(node_id)
            .await?;
        Ok(Response::new(pb::RemoveLearnerResponse {}))
    }

    async fn change_membership(
        &self,
        request: Request<pb::ChangeMembershipRequest>,
    ) -> Result<Response<pb::ChangeMembershipResponse>, Status> {
        let pb::ChangeMembershipRequest {
            cluster_id,
            voters,
            expected_config_index,
        } = request.into_inner();
        let member = self.leader(&cluster_id).await?;
        member
            .change_voters(voters.into_iter().collect(), expected_config_index)
            .await?;
        Ok(Response::new(pb::ChangeMembershipResponse {}))
    }

    async fn set_address(
        &self,
        request: Request<pb::SetAddressRequest>,
    ) -> Result<Response<pb::SetAddressResponse>, Status> {
        let pb::SetAddressRequest {
            cluster_id,
            replica,
        } = request.into_inner();
        let node = parse_node(replica)?;
        self.leader(&cluster_id).await?.set_address(node).await?;
        Ok(Response::new(pb::SetAddressResponse {}))
    }

    async fn set_feature_level(
        &self,
        request: Request<pb::SetFeatureLevelRequest>,
    ) -> Result<Response<pb::SetFeatureLevelResponse>, Status> {
        let pb::SetFeatureLevelRequest { cluster_id, level } = request.into_inner();
        self.leader(&cluster_id)
            .await?
            .set_feature_level(level)
            .await?;
        Ok(Response::new(pb::SetFeatureLevelResponse {}))
    }

    async fn continue_from_survivor(
        &self,
        request: Request<pb::ContinueFromSurvivorRequest>,
    ) -> Result<Response<pb::ContinueFromSurvivorResponse>, Status> {
        let pb::ContinueFromSurvivorRequest { cluster_id, epoch } = request.into_inner();
        self.request_bootstrap(&cluster_id, BootstrapKind::Survive { epoch })
            .await?;
        Ok(Response::new(pb::ContinueFromSurvivorResponse {}))
    }

    async fn transfer_leadership(
        &self,
        request: Request<pb::TransferLeadershipRequest>,
    ) -> Result<Response<pb::TransferLeadershipResponse>, Status> {
        let pb::TransferLeadershipRequest { cluster_id, to } = request.into_inner();
        let member = self.leader(&cluster_id).await?;
        let target = (to != 0).then_some(to);
        handover::check_fitness(&member.consensus, target)
            .map_err(|message| Refusal::new(Reason::Unavailable, message))?;
        let transferred = handover::transfer(&member.consensus, &member.appender, target).await;
        let leader_id = transferred.map_err(|error| match error {
            TransferError::UnknownReplica { .. } => bad_request(error.to_string()),
            TransferError::NotLeader => member.not_leader(),
            TransferError::NoSuccessor | TransferError::NotElected { .. } => {
                Refusal::new(Reason::Unavailable, error.to_string())
            }
        })?;
        Ok(Response::new(pb::TransferLeadershipResponse { leader_id }))
    }
}

/// Validates the identity and the addresses of a member.
fn parse_node(replica: Option<pb::Replica>) -> Result<stored::Node, Refusal> {
    let pb::Replica {
        node_id: id,
        disk_id,
        raft_address,
        writer_address,
    } = replica.unwrap_or_default();
    let refuse = |what: String| Err(bad_request(format!("replica {id}: {what}")));
    if !(FIRST_NODE_ID..=NODE_ID_MAX).contains(&id) {
        return refuse(format!(
            "the node id must be from {FIRST_NODE_ID} to {NODE_ID_MAX}"
        ));
    }
    if disk_id.len() != 16 {
        return refuse("the disk id must be the 16 bytes that Adopt returned".to_owned());
    }
    for address in [&raft_address, &writer_address] {
        let is_valid = address.len() <= ADDRESS_LEN_MAX
            && address.parse().is_ok_and(|it: Authority| {
                !it.host().is_empty() && it.port_u16().is_some_and(|port| port != 0)
            });
        if !is_valid || raft_address == writer_address {
            let address = truncate(address, QUOTED_BYTES_MAX);
            return refuse(format!(
                "the address {address:?} must be a HOST:PORT of its own"
            ));
        }
    }
    Ok(stored::Node {
        id,
        raft_address,
        disk_id,
        writer_address,
    })
}

/// Checks that `name` still refers to `stream_id`. Streams are deleted and closed by name and id,
/// so that a request never affects a recreated stream.
fn check_name_and_id(member: &Member, name: &str, stream_id: u64) -> Result<(), Refusal> {
    let name = parse_name(name)?;
    let found = member
        .view
        .read(|state, _| state.stream_by_name(&name).map(|s| s.id.get()));
    match found {
        Some(id) if id == stream_id => Ok(()),
        Some(id) => Err(stream_recreated(name.as_str(), id)),
        None => Err(stream_not_found(&name)),
    }
}

/// Deletes a stream and returns the number of its objects that remain in the object store. Callers
/// repeat the request to poll the progress of the deletion.
async fn delete_stream(member: &Member, name: &str, stream_id: u64) -> Result<u64, Refusal> {
    let id = StreamId::new(stream_id)
        .ok_or_else(|| bad_request("stream_id: the id of the stream to delete is required"))?;
    if member.view.read(|state, _| state.stream(id).is_some()) {
        check_name_and_id(member, name, stream_id)?;
        let command = Command::DeleteStream(stored::DeleteStream { stream_id });
        let outcome = member.outcome(command).await?;
        if outcome == ControlOutcome::Deleted && member.shipper.may_have_abandoned() {
            tracing::warn!(
                stream = name,
                stream_id,
                "the deletion also erases any records of this stream that a recovery has left out; \
                 if you need them, export them now"
            );
        }
        // A concurrent request may have deleted the stream first.
        let is_deleted = matches!(
            outcome,
            ControlOutcome::Deleted | ControlOutcome::Refused(ControlRefusal::NotFound)
        );
        if !is_deleted {
            let ControlOutcome::Refused(refused) = &outcome else {
                return Err(unexpected_outcome(&outcome));
            };
            return Err(control_refusal(refused));
        }
    }
    Ok(member.shipper.objects_left(id))
}

fn parse_name(name: &str) -> Result<StreamName, Refusal> {
    name.parse()
        .map_err(|error| bad_request(format!("name: {error}")))
}

fn stream_not_found(name: &StreamName) -> Refusal {
    Refusal::new(Reason::NotFound, format!("there is no stream {name}"))
}

fn check_identities(field: &str, identities: &[String]) -> Result<(), Refusal> {
    if identities.len() > IDENTITIES_MAX {
        return Err(bad_request(format!(
            "{field}: at most {IDENTITIES_MAX} identities are allowed"
        )));
    }
    for identity in identities {
        let parsed: Result<Grantee, _> = identity.parse();
        parsed.map_err(|error| {
            let quoted = truncate(identity, QUOTED_BYTES_MAX);
            bad_request(format!("{field}: invalid identity {quoted:?}: {error}"))
        })?;
    }
    Ok(())
}

/// Rejects leading and trailing whitespace, which is invisible in a listing.
fn check_whitespace(name: &str) -> Result<(), Refusal> {
    if name.trim() == name {
        return Ok(());
    }
    Err(bad_request(format!(
        "the name {name:?} starts or ends with a space; remove it"
    )))
}

async fn describe_stream(member: &Member, name: &StreamName) -> Option<pb::StreamInfo> {
    let recovery_point_ms = member.shipper.recovery_point_ms().await;
    member.view.read(|state, live| {
        state
            .stream_by_name(name)
            .map(|stream| stream_info(member, state, live, stream, recovery_point_ms))
    })
}

async fn put_stream(
    member: &Member,
    put: pb::PutStream,
) -> Result<(pb::StreamInfo, bool), Refusal> {
    let pb::PutStream {
        object: declared,
        name,
        settings,
        permissions,
        expected,
    } = put;
    let name = parse_name(&name)?;
    check_whitespace(name.as_str())?;
    let settings = stored::StreamSettings::from(settings.unwrap_or_default());
    let permissions = stored::StreamPermissions::from(permissions.unwrap_or_default());
    if settings.chunk_bytes > CHUNK_BYTES_MAX {
        return Err(bad_request(format!(
            "settings: chunk_bytes must be at most {CHUNK_BYTES_MAX}"
        )));
    }
    check_identities("appenders", &permissions.appenders)?;
    check_identities("readers", &permissions.readers)?;
    check_identities("managers", &permissions.managers)?;
    check_identities("erasers", &permissions.erasers)?;
    let declared = parse_object(declared)?;
    let mut created = false;
    let mut attempts = 0;
    while attempts < ID_ATTEMPTS_MAX {
        let existing = member
            .view
            .read(|state, _| state.stream_by_name(&name).map(|s| s.id));
        let outcome = match existing {
            Some(_)
                if expected
                    .as_ref()
                    .is_some_and(|expected| expected.uid.is_empty()) =>
            {
                let message = format!("stream {name} already exists");
                return Err(Refusal::new(Reason::AlreadyExists, message));
            }
            Some(id) => {
                let command = Command::PutStream(stored::PutStream {
                    object: Some(declared.clone()),
                    stream_id: id.get(),
                    settings: Some(settings),
                    permissions: Some(permissions.clone()),
                    expected: expected.clone().map(Into::into),
                    opens_for_another: expected.is_none(),
                });
                member.outcome(command).await
            }
            None if expected
                .as_ref()
                .is_some_and(|expected| !expected.uid.is_empty()) =>
            {
                return Err(stream_not_found(&name));
            }
            None => {
                attempts += 1;
                let put = create_stream(member, &declared, &name, settings, &permissions).await;
                created = matches!(put, Ok(ControlOutcome::Created));
                put
            }
        };
        let outcome = outcome?;
        if matches!(outcome, ControlOutcome::Created | ControlOutcome::StreamPut) {
            let info = describe_stream(member, &name).await;
            // A concurrent request may have deleted the stream.
            let info = info.ok_or_else(|| {
                Refusal::new(Reason::NotFound, "the stream was deleted concurrently")
            })?;
            return Ok((info, created));
        }
        let ControlOutcome::Refused(refused) = &outcome else {
            return Err(unexpected_outcome(&outcome));
        };
        // Retry after a race: the stream was created or deleted concurrently, the id is in use,
        // or the KEK has changed.
        let changed = matches!(
            refused,
            ControlRefusal::NameTaken { .. }
                | ControlRefusal::NotFound
                | ControlRefusal::IdUsed
                | ControlRefusal::KekMismatch
        );
        if !changed {
            return Err(control_refusal(refused));
        }
    }
    Err(Refusal::new(
        Reason::Unavailable,
        "the stream is being modified concurrently; retry",
    ))
}

async fn create_stream(
    member: &Member,
    declared: &stored::ObjectRef,
    name: &StreamName,
    settings: stored::StreamSettings,
    permissions: &stored::StreamPermissions,
) -> Result<ControlOutcome, Refusal> {
    if let Ok(Some(activation)) = member
        .chunks
        .keks
        .activation(&member.view, &member.consensus)
    {
        member.command(Command::UseKek(activation)).await?;
    }
    let keks = member.shipper.active_keks().map_err(|error| {
        let text = format!("replica {} cannot create streams: {error}", member.node_id);
        Refusal::new(Reason::Unavailable, text)
    })?;
    let key = pyramid_storage::StreamKey::random(&*member.entropy);
    let reserved = member
        .view
        .read(|state, _| member.stream_ids.reserve(state));
    let command = Command::CreateStream(stored::CreateStream {
        object: Some(declared.clone()),
        name: name.to_string(),
        stream_id: reserved.id.get(),
        settings: Some(settings),
        permissions: Some(permissions.clone()),
        wrapped_key: Some(keks.wrap(&key)),
    });
    member.outcome(command).await
}

async fn put_subscription(member: &Member, put: pb::PutSubscription) -> Result<(), Refusal> {
    if !is_subscription_name(&put.name) {
        return Err(bad_request(format!(
            "a subscription name must be 1 to {NAME_BYTES_MAX} bytes long, without colons and \
             control characters"
        )));
    }
    check_whitespace(&put.name)?;
    let content = put.content();
    let streams_min = usize::from(!content.has_starts());
    if !(streams_min..=SUBSCRIPTION_STREAMS_MAX).contains(&content.streams.len()) {
        return Err(bad_request(format!(
            "a subscription must list 1 to {SUBSCRIPTION_STREAMS_MAX} streams"
        )));
    }
    for stream in &content.streams {
        let parsed: Result<StreamName, _> = stream.parse();
        let stream = truncate(stream, QUOTED_BYTES_MAX);
        parsed.map_err(|error| bad_request(format!("stream {stream:?}: {error}")))?;
    }
    check_identities("service_accounts", &put.service_accounts)?;
    check_shards(&content).map_err(bad_request)?;
    check_skips_and_parking(&content).map_err(bad_request)?;
    let object = Some(parse_object(put.object)?);
    let command = Command::PutSubscription(stored::PutSubscription {
        archived_ends: archived_ends(member, &content),
        subscription: Some(stored::Subscription { object, ..content }),
        expected: put.expected.map(Into::into),
    });
    member.command(command).await?;
    if let Some(warning) = member
        .view
        .read(|state, _| parking::warning(state, &put.name))
    {
        tracing::warn!(subscription = put.name, "{warning}");
    }
    Ok(())
}

/// Returns the archived ends of a subscription's streams if it starts there, and if they are known.
fn archived_ends(member: &Member, subscription: &stored::Subscription) -> Vec<stored::Position> {
    let starts_there =
        subscription.archived_only && subscription.start_from() == stored::StartFrom::Latest;
    let Some(archived) = member.shipper.archived_ends().filter(|_| starts_there) else {
        return Vec::new();
    };
    let mut ends: Vec<_> = member.view.read(|state, _| {
        let names = subscription.streams.iter();
        let streams = names.filter_map(|name| state.stream_by_name(&name.parse().ok()?));
        let ends = streams.map(|stream| stored::Position {
            stream_id: stream.id.get(),
            epoch: state.epoch(),
            offset: archived.end_of(stream).map_or(0, |end| end.get()),
        });
        ends.collect()
    });
    ends.sort_unstable_by_key(|it| it.stream_id);
    ends
}

/// Validates the reference to the Kubernetes object that declares a stream or subscription.
fn parse_object(declared: Option<pb::ObjectRef>) -> Result<stored::ObjectRef, Refusal> {
    match declared {
        Some(object) if !object.uid.is_empty() => Ok(object.into()),
        Some(_) | None => Err(bad_request("the object uid is required")),
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::limits::IDENTITY_BYTES_MAX;

    use super::*;

    #[test]
    fn identity_lists_are_limited_in_count_and_length() {
        let path = "x".repeat(IDENTITY_BYTES_MAX - "spiffe://td/".len());
        let longest = format!("spiffe://td/{path}");
        assert_eq!(
            check_identities("permissions", &vec![longest.clone(); IDENTITIES_MAX]),
            Ok(())
        );
        let refused = |identities: &[String]| {
            check_identities("permissions", identities).map_err(|refusal| refusal.reason())
        };
        let short = "spiffe://td/a".to_owned();
        assert_eq!(refused(&vec![short.clone(); IDENTITIES_MAX]), Ok(()));
        assert_eq!(
            refused(&vec![short; IDENTITIES_MAX + 1]),
            Err(Reason::Invalid)
        );
        assert_eq!(refused(&[longest + "x"]), Err(Reason::Invalid));
    }

    #[test]
    fn invalid_identity_is_quoted_in_the_refusal() {
        for text in [
            "",
            "*",
            "spiffe://*/ns/a/sa/b",
            "spiffe://td/ns/*/sa/b",
            "spiffe://td/ns/a/writer/*",
            "spiffe://td/ns/a/sa/b*",
            "local",
            "td/ns/a/sa/b",
        ] {
            let list = ["spiffe://td/ns/a/sa/*".to_owned(), text.to_owned()];
            let refusal = check_identities("readers", &list).unwrap_err();
            assert_eq!(refusal.reason(), Reason::Invalid);
            let start = format!("readers: invalid identity {text:?}: an identity must");
            assert!(refusal.message.starts_with(&start), "{}", refusal.message);
            assert_eq!(check_identities("readers", &list[..1]), Ok(()));
        }
        let long = check_identities("readers", &["\u{e4}".repeat(10_000)]).unwrap_err();
        assert!(long.message.len() < 512, "{}", long.message.len());
    }
}
