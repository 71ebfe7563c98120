//! The `Writer` service, which producers, pushers and the CLI call.
//!
//! Each method authenticates the caller and delegates to a sibling module. Streaming calls observe
//! shutdown and the end of leadership themselves, so that each can send its own final message.

use std::sync::Arc;

use futures::TryStreamExt as _;
use futures::stream::{self, Empty};
use pyramid_protocol::limits::{CHECK_INTERVAL_MS_MAX, CHECK_INTERVAL_MS_MIN, WATCH_STREAMS_MAX};
use pyramid_protocol::pb::v1::writer_server::Writer;
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use crate::api::append::Session;
use crate::api::audit::ConnectionAudit;
use crate::api::limits::{MessageStream, respond, until_interrupted};
use crate::api::{applied, attach, cursors, erase, positions, precheck, read, streams};
use crate::member::{Member, MemberPhase};
use crate::memory::MemoryAccount;
use crate::metrics::Call;
use crate::permissions::Caller;
use crate::pool::Pool;

/// The memory that a `Watch` call needs per stream: several copies of the name and the last
/// position sent.
const WATCHED_STREAM_BYTES: usize = 1 << 10;

/// Returns the interval at which clients should check a replica. A millisecond per connection keeps
/// the total rate of checks constant, and spreads the reconnections after a silent leader.
fn check_interval_ms(connections: usize) -> u32 {
    let interval_ms = u32::try_from(connections).unwrap_or(u32::MAX);
    interval_ms.clamp(CHECK_INTERVAL_MS_MIN, CHECK_INTERVAL_MS_MAX)
}

/// A placeholder for a response stream, which bypasses tonic. See [`limits`](super::limits).
type ResponsePlaceholder<T> = Empty<Result<T, Status>>;

/// The implementation of the `Writer` service. It returns a retryable refusal until the replica is
/// a cluster member.
pub struct WriterService {
    phase: watch::Receiver<MemberPhase>,
}

impl WriterService {
    /// Creates the service.
    #[must_use]
    pub fn new(phase: watch::Receiver<MemberPhase>) -> Self {
        Self { phase }
    }

    fn authenticate<T>(&self, request: &Request<T>) -> Result<(Arc<Member>, Caller), Refusal> {
        Ok((self.phase.borrow().member()?, Caller::of(request)?))
    }
}

#[tonic::async_trait]
impl Writer for WriterService {
    type AppendStream = ResponsePlaceholder<pb::AppendResponse>;
    type ReadStream = ResponsePlaceholder<pb::ReadResponse>;
    type WatchStream = ResponsePlaceholder<pb::WatchResponse>;
    type AttachStream = ResponsePlaceholder<pb::AttachResponse>;

    async fn append(
        &self,
        mut request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        let account = MemoryAccount::of(&request)?;
        let audit = ConnectionAudit::of(&request)?;
        let precheck = precheck::append(Arc::clone(&member), caller.clone());
        let requests = MessageStream::of(&mut request, precheck)?;
        let open = member.metrics.open_calls.hold(Call::Append);
        let leadership = member.leadership().await?;
        let session = Session::new(member, caller, account, audit, requests, leadership);
        let responses = stream::unfold(session, |mut session| async move {
            Some((session.next_response().await?, session))
        });
        Ok(respond(responses, open))
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        let account = MemoryAccount::of(&request)?;
        let observe = ConnectionAudit::of(&request)?.read_observer(&request.get_ref().stream);
        let open = member.metrics.open_calls.hold(Call::Read);
        Ok(respond(
            read::items(member, caller, account, request.into_inner()).inspect_ok(observe),
            open,
        ))
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        let interrupted = member.interrupted(&member.ensure_leader().await?);
        // Requests with more streams are refused by `responses`.
        let streams = request.get_ref().streams.len().min(WATCH_STREAMS_MAX);
        let account = MemoryAccount::of(&request)?;
        let held = account.reserve(Pool::Reads, streams * WATCHED_STREAM_BYTES);
        let held = held.map_err(Refusal::from)?;
        let audit = ConnectionAudit::of(&request)?;
        let open = member.metrics.open_calls.hold(Call::Watch);
        let responses = super::watch::responses(member, caller, account, request.get_ref())?;
        let responses = responses.inspect_ok(move |response| audit.observe_watch(response));
        Ok(respond(
            until_interrupted(responses, interrupted),
            (open, held),
        ))
    }

    async fn attach(
        &self,
        mut request: Request<Streaming<pb::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        let account = MemoryAccount::of(&request)?;
        let audit = ConnectionAudit::of(&request)?;
        let precheck = precheck::attach(Arc::clone(&member), caller.clone());
        let requests = MessageStream::of(&mut request, precheck)?;
        let open = member.metrics.open_calls.hold(Call::Attach);
        let leadership = member.ensure_leader().await?;
        Ok(respond(
            attach::responses(member, caller, account, requests, &leadership)
                .inspect_ok(move |response| audit.observe_attach(response)),
            open,
        ))
    }

    async fn get_position(
        &self,
        request: Request<pb::GetPositionRequest>,
    ) -> Result<Response<pb::GetPositionResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            positions::get(&member, &caller, request.get_ref()).await?,
        ))
    }

    async fn store_position(
        &self,
        request: Request<pb::StorePositionRequest>,
    ) -> Result<Response<pb::StorePositionResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            positions::store(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn replay(
        &self,
        request: Request<pb::ReplayRequest>,
    ) -> Result<Response<pb::ReplayResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            positions::replay(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn report_outbox(
        &self,
        request: Request<pb::ReportOutboxRequest>,
    ) -> Result<Response<pb::ReportOutboxResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        let account = MemoryAccount::of(&request)?;
        Ok(Response::new(
            streams::report_outbox(&member, &caller, &account, request.into_inner()).await?,
        ))
    }

    async fn wait_for_flush(
        &self,
        request: Request<pb::WaitForFlushRequest>,
    ) -> Result<Response<pb::WaitForFlushResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        let account = MemoryAccount::of(&request)?;
        Ok(Response::new(
            applied::wait_for_flush(&member, &caller, &account, request.into_inner()).await?,
        ))
    }

    async fn check_applied(
        &self,
        request: Request<pb::CheckAppliedRequest>,
    ) -> Result<Response<pb::CheckAppliedResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            applied::check(&member, &caller, request.get_ref()).await?,
        ))
    }

    async fn get_stream(
        &self,
        request: Request<pb::GetStreamRequest>,
    ) -> Result<Response<pb::StreamInfo>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            streams::get(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn list_streams(
        &self,
        request: Request<pb::ListStreamsRequest>,
    ) -> Result<Response<pb::ListStreamsResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            streams::list(&member, &caller, request.get_ref()).await?,
        ))
    }

    async fn init_producer(
        &self,
        request: Request<pb::InitProducerRequest>,
    ) -> Result<Response<pb::InitProducerResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            streams::init_producer(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn trim(
        &self,
        request: Request<pb::TrimRequest>,
    ) -> Result<Response<pb::TrimResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            streams::trim(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn check_trim(
        &self,
        request: Request<pb::CheckTrimRequest>,
    ) -> Result<Response<pb::CheckTrimResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            streams::check_trim(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn erase(
        &self,
        request: Request<pb::EraseRequest>,
    ) -> Result<Response<pb::EraseResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            erase::erase(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn check_erasure(
        &self,
        request: Request<pb::CheckErasureRequest>,
    ) -> Result<Response<pb::CheckErasureResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            erase::check(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn list_erasures(
        &self,
        request: Request<pb::ListErasuresRequest>,
    ) -> Result<Response<pb::ListErasuresResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            erase::list(&member, &caller, request.get_ref()).await?,
        ))
    }

    async fn remove_producers(
        &self,
        request: Request<pb::RemoveProducersRequest>,
    ) -> Result<Response<pb::RemoveProducersResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            streams::remove_producers(&member, &caller, request.get_ref()).await?,
        ))
    }

    async fn list_cursors(
        &self,
        request: Request<pb::ListCursorsRequest>,
    ) -> Result<Response<pb::ListCursorsResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            cursors::list(&member, &caller, request.get_ref()).await?,
        ))
    }

    async fn change_cursors(
        &self,
        request: Request<pb::ChangeCursorsRequest>,
    ) -> Result<Response<pb::ChangeCursorsResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            cursors::change(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn accept_loss(
        &self,
        request: Request<pb::AcceptLossRequest>,
    ) -> Result<Response<pb::AcceptLossResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            streams::accept_loss(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn seal(
        &self,
        request: Request<pb::SealRequest>,
    ) -> Result<Response<pb::SealResponse>, Status> {
        let (member, caller) = self.authenticate(&request)?;
        Ok(Response::new(
            streams::seal(&member, &caller, request.into_inner()).await?,
        ))
    }

    async fn check_leader(
        &self,
        request: Request<pb::CheckLeaderRequest>,
    ) -> Result<Response<pb::CheckLeaderResponse>, Status> {
        let expected = request
            .metadata()
            .get_bin(pyramid_protocol::pb::DISK_ID_KEY);
        let expected = expected.and_then(|disk_id| disk_id.to_bytes().ok());
        if expected.is_some_and(|disk_id| disk_id != self.phase.borrow().disk_id()) {
            let message = "another replica or Writer has this address";
            return Err(Refusal::new(pb::Reason::NotFound, message).into());
        }
        let (member, _) = self.authenticate(&request)?;
        if !member.is_read_only {
            member.check_serving()?;
        }
        Ok(Response::new(pb::CheckLeaderResponse {}))
    }

    async fn get_members(
        &self,
        request: Request<pb::GetMembersRequest>,
    ) -> Result<Response<pb::GetMembersResponse>, Status> {
        let (member, _) = self.authenticate(&request)?;
        let members = member.consensus.members();
        let addresses = members
            .nodes
            .values()
            .map(|node| node.writer_address.clone());
        let own = members.nodes.get(&member.node_id);
        Ok(Response::new(pb::GetMembersResponse {
            addresses: addresses.filter(|address| !address.is_empty()).collect(),
            own_address: own
                .map(|node| node.writer_address.clone())
                .unwrap_or_default(),
            leader: member.check_serving().is_ok(),
            fenced: member.consensus.out_of_service().is_some(),
            check_interval_ms: check_interval_ms(member.memory.clients.used(Pool::Connections).0),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_interval_grows_with_the_connections() {
        let intervals_ms = [0, 1_001, 4_999, 5_001, usize::MAX].map(check_interval_ms);
        assert_eq!(intervals_ms, [1_000, 1_001, 4_999, 5_000, 5_000]);
    }
}
