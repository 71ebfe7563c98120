//! The server side of the Raft transport, which passes the requests of peers to openraft.
//!
//! It refuses requests that are from a removed replica or not for this one. It also applies
//! backpressure until the log has space, because openraft treats a failed write as fatal.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt as _};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use openraft::rt::deterministic_rng::DeterministicRng;
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1::SnapshotDescriptor;
use pyramid_protocol::pb::v1::raft_server::{Raft, RaftServer};
use pyramid_protocol::pb::v1::{self as pb, RaftHeader, ReplicaId};
use pyramid_protocol::stored::{DecodeError, decode};
use pyramid_protocol::{LogId, SpiffeId};
use pyramid_runtime::fair_limit::FairLimit;
use pyramid_runtime::net::{self, Accept, AcceptedConnection, Peer};
use pyramid_wal::{AvailableSpace, Wal};
use tokio::io::{self, AsyncReadExt as _};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status, Streaming};

use crate::log::raft::client::ClientFactory;
use crate::log::raft::install::Installer;
use crate::log::raft::peers::{NO_SPACE, Peers};
use crate::log::raft::store::RaftNode;
use crate::log::raft::types::TypeConfig;
use crate::log::raft::{RaftTiming, wire};

/// The largest HTTP/2 frame. Every frame costs the leader a system call, and the default has 16 KiB.
const HTTP2_FRAME_BYTES: u32 = 256 << 10;

/// The HTTP/2 window of a call and of a connection. It is at least the leader's own window.
const HTTP2_WINDOW_BYTES: u32 = 16 << 20;

/// How long entries wait for space in the log before they are refused.
const SPACE_TIMEOUT: Duration = Duration::from_secs(5);

/// The space that a request may take besides its entries, as block header and padding.
const REQUEST_OVERHEAD_BYTES: u64 = 4 << 10;

/// The space that an entry may take besides its payload, as frame header and commit mark.
const ENTRY_OVERHEAD_BYTES: u64 = 96;

/// The number of connections whose calls will be refused, and the bytes that are read from each.
const REFUSED_CONNECTIONS_MAX: usize = 16;
const REFUSED_BYTES_MAX: u64 = 4 << 10;

/// Serves the Raft port until `stop`. With TLS, callers must have `identity`, which all replicas of
/// a Writer share.
pub(super) async fn serve(
    service: RaftService,
    accept: Arc<dyn Accept>,
    identity: Option<SpiffeId>,
    stop: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    let own = identity.clone();
    let incoming = incoming(accept, move |peer| peer.identity == own);
    let authorize = move |request: Request<()>| match request.extensions().get::<Peer>() {
        Some(peer) if peer.identity == identity => Ok(request),
        Some(_) | None => Err(Status::permission_denied(
            "only replicas of this Writer may use the Raft port",
        )),
    };
    let service = RaftServer::new(service).max_decoding_message_size(wire::MESSAGE_BYTES_MAX);
    net::server()
        .initial_stream_window_size(HTTP2_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES)
        .add_service(InterceptedService::new(service, authorize))
        .serve_with_incoming_shutdown(incoming, stop.cancelled_owned())
        .await
}

/// Refuses all calls on the Raft port of a replica without data, which would otherwise seem to hang.
/// Dropping the future closes the connections.
pub(crate) async fn serve_empty(accept: Arc<dyn Accept>) -> Result<(), tonic::transport::Error> {
    let refuse = |_: Request<()>| -> Result<Request<()>, Status> {
        Err(Status::permission_denied(
            "the replica has an empty volume, and is not a member",
        ))
    };
    let is_writer = |peer: &Peer| peer.identity.as_ref().is_none_or(SpiffeId::is_writer);
    let service = InterceptedService::new(Routes::default(), refuse);
    net::server()
        .serve_with_incoming_shutdown(service, incoming(accept, is_writer), pending())
        .await
}

/// Accepts connections. Those that are not from a replica last only long enough to get their
/// refusal, because their frames would take the Raft thread's time, and memory that is not charged.
fn incoming(
    accept: Arc<dyn Accept>,
    is_replica: impl Fn(&Peer) -> bool,
) -> impl Stream<Item = io::Result<AcceptedConnection>> {
    let refused = FairLimit::new(REFUSED_CONNECTIONS_MAX);
    net::incoming(accept).map_ok(move |accepted| {
        let peer = accepted.peer().clone();
        if is_replica(&peer) {
            return accepted;
        }
        let mut permit = refused.grant(peer.source(), 1);
        let (reader, writer) = io::split(accepted);
        let limited = io::join(reader.take(REFUSED_BYTES_MAX), writer);
        AcceptedConnection::new(Box::new(limited), peer)
            .close_when(async move { permit.revoked().await })
    })
}

/// The implementation of the `Raft` service.
#[derive(Clone)]
pub(super) struct RaftService {
    pub(super) raft: RaftNode,
    pub(super) peers: Arc<Peers>,
    pub(super) clients: ClientFactory,
    pub(super) wal: Wal,
    pub(super) installer: Installer,
    pub(super) feature_level_max: u32,
    pub(super) timing: RaftTiming,
}

impl RaftService {
    /// Checks the header of a request and returns its sender.
    fn receive(&self, header: Option<RaftHeader>) -> Result<ReplicaId, Status> {
        self.peers.receive_request(header)
    }

    fn check_may_lead(&self) -> Result<(), Status> {
        if self.peers.may_lead() {
            return Ok(());
        }
        Err(Status::failed_precondition(
            "the replica is fenced or removed, or has not confirmed its address",
        ))
    }

    /// Refuses a leader of `term` whose log lacks an entry that this replica has committed, as after
    /// a majority of the volumes was restored. openraft assumes that committed entries match, and
    /// would continue the only good log with that leader's entries.
    fn check_history(
        &self,
        leader: u64,
        term: u64,
        request: &pb::AppendEntriesRequest,
    ) -> Result<(), Status> {
        let applied = self.peers.view.read(|state, _| state.applied());
        let log = self.wal.log_state();
        // A deposed leader may lack committed entries, and must learn of the newer term.
        let is_deposed = log.vote.is_some_and(|own| own.term > term);
        let Some(committed) = log.committed.max(applied).filter(|_| !is_deposed) else {
            return Ok(());
        };
        let mut ids = request
            .entries
            .iter()
            .filter_map(|entry| entry.id)
            .chain(request.prev);
        if !ids.any(|id| contradicts(id, committed)) {
            return Ok(());
        }
        let message = format!(
            "the leader's log lacks entries that replica {} has committed; a majority of the \
             volumes was restored from a backup or has lost writes; keep this replica's volume",
            self.peers.own.node_id
        );
        if self
            .peers
            .update(leader, |record| record.refusals.admit_failure())
        {
            tracing::error!(leader, %committed, reason = message, "refusing the leader's entries");
        }
        Err(Status::failed_precondition(message))
    }

    async fn handle_vote(
        &self,
        mut request: pb::VoteRequest,
        is_pre_vote: bool,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let sender = self.receive(request.header.take())?;
        let request = wire::decode_vote_request(&request)?;
        let response = if is_pre_vote {
            self.raft.pre_vote(request).await
        } else {
            self.raft.vote(request).await
        };
        let response = response.map_err(shutting_down_status)?;
        Ok(Response::new(wire::encode_vote_response(
            self.peers.header(&sender),
            &response,
        )))
    }
}

/// Returns whether no log can contain both entries, because terms never decrease along a log.
fn contradicts(id: pb::LogId, committed: LogId) -> bool {
    (id.index <= committed.index && id.term > committed.term)
        || (id.index >= committed.index && id.term < committed.term)
}

fn shutting_down_status<E>(_: E) -> Status {
    Status::unavailable("the replica is shutting down")
}

#[tonic::async_trait]
impl Raft for RaftService {
    type AppendEntriesStream = BoxStream<'static, Result<pb::AppendEntriesResponse, Status>>;

    async fn append_entries(
        &self,
        request: Request<Streaming<pb::AppendEntriesRequest>>,
    ) -> Result<Response<Self::AppendEntriesStream>, Status> {
        let call = Arc::new(AppendCall {
            service: self.clone(),
            unflushed: watch::Sender::default(),
            sender: Mutex::default(),
            refusal: Mutex::default(),
        });
        let reader = AppendReader {
            call: Arc::clone(&call),
            body: request.into_inner(),
            has_entries: false,
        };
        let requests = stream::unfold(Some(reader), |reader| async { reader?.next().await });
        // openraft spawns a task, which needs a seed although it draws no random numbers.
        let spawn = async { self.raft.stream_append(requests) };
        let results = DeterministicRng::<TokioRuntime>::scope(0, spawn).await;
        let ended = Arc::clone(&call);
        let refusal =
            stream::once(async move { stream::iter(ended.refusal.lock().take().map(Err)) });
        let mut sent_report = Bytes::new();
        let responses = results.map(move |result| {
            call.unflushed
                .send_if_modified(|sizes| sizes.pop_front().is_some());
            Ok(pb::AppendEntriesResponse {
                header: Some(
                    call.service
                        .peers
                        .next_header(&call.sender.lock(), &mut sent_report),
                ),
                result: wire::encode_append_result(&result.map_err(shutting_down_status)?),
            })
        });
        Ok(Response::new(responses.chain(refusal.flatten()).boxed()))
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        self.handle_vote(request.into_inner(), false).await
    }

    async fn pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        self.handle_vote(request.into_inner(), true).await
    }

    async fn install_snapshot(
        &self,
        request: Request<pb::InstallSnapshotRequest>,
    ) -> Result<Response<pb::InstallSnapshotResponse>, Status> {
        let pb::InstallSnapshotRequest {
            header,
            vote,
            descriptor,
        } = request.into_inner();
        let sender = self.receive(header)?;
        let descriptor =
            decode::<SnapshotDescriptor>(&descriptor).map_err(|error| match error {
                DecodeError::Malformed(_) => {
                    Status::invalid_argument("the snapshot descriptor is malformed")
                }
                DecodeError::Unknown => Status::failed_precondition(
                    "the snapshot was written by a newer version; upgrade this replica",
                ),
            })?;
        let vote = self.installer.install(
            &self.raft,
            &self.peers,
            wire::decode_vote(vote)?,
            descriptor,
        );
        let vote = Some(wire::encode_vote(&vote.await?));
        let header = Some(self.peers.header(&sender));
        Ok(Response::new(pb::InstallSnapshotResponse { header, vote }))
    }

    async fn ping(
        &self,
        request: Request<pb::PingRequest>,
    ) -> Result<Response<pb::PingResponse>, Status> {
        let pb::PingRequest {
            header,
            process_id,
            call_back,
        } = request.into_inner();
        let is_own = header.as_ref().and_then(|it| it.sender.as_ref()) == Some(&self.peers.own);
        if is_own && process_id != self.peers.process_id {
            return Err(Status::permission_denied(
                "another process with this volume runs there",
            ));
        }
        let sender = self.receive(header)?;
        if call_back {
            let node = self.peers.members().nodes.get(&sender.node_id).cloned();
            let node = node.ok_or_else(|| Status::unavailable("the sender is not a member"))?;
            Box::pin(self.clients.call_writer_address(&node))
                .await
                .map_err(Status::unavailable)?;
        }
        Ok(Response::new(pb::PingResponse {
            header: Some(self.peers.header(&sender)),
        }))
    }

    async fn check_connection(
        &self,
        request: Request<pb::CheckConnectionRequest>,
    ) -> Result<Response<pb::CheckConnectionResponse>, Status> {
        let pb::CheckConnectionRequest {
            cluster_id,
            receiver,
            as_successor,
        } = request.into_inner();
        if cluster_id != self.peers.cluster_id || receiver.as_ref() != Some(&self.peers.own) {
            return Err(Status::permission_denied(
                "the address belongs to another replica",
            ));
        }
        let mut reached_node_ids = Vec::new();
        if as_successor {
            self.check_may_lead()?;
            // `election_min` is openraft's timeout for a vote request.
            reached_node_ids = self.clients.reach_voters(self.timing.election_min).await;
            reached_node_ids.push(self.peers.own.node_id);
        }
        Ok(Response::new(pb::CheckConnectionResponse {
            reached_node_ids,
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let pb::TransferLeaderRequest {
            header,
            vote,
            to,
            last_log,
        } = request.into_inner();
        let sender = self.receive(header)?;
        if to == self.peers.own.node_id {
            self.check_may_lead()?;
        }
        let last_log = last_log.map(wire::decode_log_id);
        let request = TransferLeaderRequest::new(wire::decode_vote(vote)?, to, last_log);
        let accepted = self
            .raft
            .handle_transfer_leader(request)
            .await
            .map_err(shutting_down_status)?;
        accepted.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(pb::TransferLeaderResponse {
            header: Some(self.peers.header(&sender)),
        }))
    }
}

/// The state that the requests and the responses of one `AppendEntries` call share.
struct AppendCall {
    service: RaftService,
    /// The log space of each request that has no response yet, oldest first.
    unflushed: watch::Sender<VecDeque<u64>>,
    sender: Mutex<ReplicaId>,
    /// The reason why the requests ended early. It is sent after the last response.
    refusal: Mutex<Option<Status>>,
}

/// Reads the requests of one `AppendEntries` call.
struct AppendReader {
    call: Arc<AppendCall>,
    body: Streaming<pb::AppendEntriesRequest>,
    /// Whether an earlier request of this call had entries.
    has_entries: bool,
}

impl AppendReader {
    /// Returns the next request, and the reader unless the call must end after that request.
    async fn next(mut self) -> Option<(AppendEntriesRequest<TypeConfig>, Option<Self>)> {
        let request = self.body.next().await?;
        let admitted = match request {
            Ok(request) => self.admit(request).await,
            Err(status) => Err(status),
        };
        match admitted {
            Ok((request, is_whole)) => Some((request, is_whole.then_some(self))),
            Err(status) => {
                *self.call.refusal.lock() = Some(status);
                None
            }
        }
    }

    /// Checks a request and drops the entries that do not fit in the log. Returns it, and whether
    /// it still has all of its entries.
    async fn admit(
        &mut self,
        mut request: pb::AppendEntriesRequest,
    ) -> Result<(AppendEntriesRequest<TypeConfig>, bool), Status> {
        let sender = self.call.service.receive(request.header.take())?;
        let term = request.vote.map_or(0, |vote| vote.term);
        self.call
            .service
            .check_history(sender.node_id, term, &request)?;
        self.call
            .service
            .peers
            .record_leader_call(sender.node_id, term);
        *self.call.sender.lock() = sender;
        self.call.service.peers.set_needed_from(request.needed_from);
        let sent = request.entries.len();
        if sent > 0 {
            let fitting = timeout(SPACE_TIMEOUT, self.wait_for_space(&request.entries)).await;
            let no_space = || Status::resource_exhausted(NO_SPACE);
            request
                .entries
                .truncate(fitting.ok().flatten().ok_or_else(no_space)?);
        }
        let is_whole = request.entries.len() == sent;
        let log_bytes = log_bytes(&request.entries).last().unwrap_or(0);
        let request = wire::decode_append(request, self.call.service.feature_level_max)?;
        self.call
            .unflushed
            .send_modify(|sizes| sizes.push_back(log_bytes));
        Ok((request, is_whole))
    }

    /// Waits until all entries fit, or until some do and no flush is pending. Returns their number.
    async fn wait_for_space(&mut self, entries: &[pb::RaftEntry]) -> Option<usize> {
        let wal = &self.call.service.wal;
        let mut space = wal.space();
        let mut flushed = wal.flushed();
        let mut unflushed = self.call.unflushed.subscribe();
        // The free space does not account for the unflushed entries of an earlier call.
        while !self.has_entries && !is_flushed(wal, &mut flushed) {
            flushed.changed().await.ok()?;
        }
        self.has_entries = true;
        loop {
            let unflushed_bytes: u64 = unflushed.borrow_and_update().iter().sum();
            let fitting =
                count_fitting_entries(entries, &space.borrow_and_update(), unflushed_bytes);
            if fitting == entries.len() || (fitting > 0 && unflushed_bytes == 0) {
                return Some(fitting);
            }
            tokio::select! {
                biased;
                changed = space.changed() => changed.ok()?,
                changed = unflushed.changed() => changed.ok()?,
            }
        }
    }
}

/// Returns whether the log has no unflushed entries.
fn is_flushed(wal: &Wal, flushed: &mut watch::Receiver<Option<LogId>>) -> bool {
    let flushed = *flushed.borrow_and_update();
    flushed == wal.log_state().last
}

/// Returns the log space that each prefix of `entries` may take.
fn log_bytes(entries: &[pb::RaftEntry]) -> impl Iterator<Item = u64> {
    entries.iter().scan(REQUEST_OVERHEAD_BYTES, |bytes, entry| {
        *bytes += entry.payload.len() as u64 + ENTRY_OVERHEAD_BYTES;
        Some(*bytes)
    })
}

/// Returns how many of `entries` fit. Appends may use most of the reserve, unlike on the leader,
/// because the entries that free space come after them. The rest is for votes and restarts.
fn count_fitting_entries(
    entries: &[pb::RaftEntry],
    space: &AvailableSpace,
    unflushed_bytes: u64,
) -> usize {
    let free_bytes = space
        .bytes
        .saturating_sub(unflushed_bytes + space.reserve_bytes / 8);
    log_bytes(entries)
        .take_while(|bytes| *bytes <= free_bytes)
        .count()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, DuplexStream};

    use super::*;

    /// Returns the client's and the server's end of `count` connections to a Raft port.
    async fn open_connections(
        count: usize,
        is_replica: bool,
    ) -> Vec<(DuplexStream, AcceptedConnection)> {
        let (pipes, accept) = net::pipes();
        let mut port = Box::pin(incoming(Arc::new(accept), move |_| is_replica));
        let mut connections = Vec::new();
        for _ in 0..count {
            let client = pipes.open(1 << 16).await.unwrap();
            connections.push((client, port.next().await.unwrap().unwrap()));
        }
        connections
    }

    #[tokio::test]
    async fn only_replicas_are_read_beyond_the_byte_limit() {
        let limit = usize::try_from(REFUSED_BYTES_MAX).unwrap();
        for (is_replica, expected) in [(false, limit), (true, limit + 1)] {
            let (mut client, mut server) = open_connections(1, is_replica).await.remove(0);
            client.write_all(&vec![0; limit + 1]).await.unwrap();
            drop(client);
            assert_eq!(server.read_to_end(&mut Vec::new()).await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn excess_refused_connection_closes_the_oldest() {
        for (count, is_replica, expected) in [
            (REFUSED_CONNECTIONS_MAX, false, vec![]),
            (REFUSED_CONNECTIONS_MAX + 1, false, vec![0_usize]),
            (REFUSED_CONNECTIONS_MAX + 1, true, vec![]),
        ] {
            let mut connections = open_connections(count, is_replica).await;
            let mut closed = Vec::new();
            for (index, (_, server)) in connections.iter_mut().enumerate() {
                if server.write_all(b"x").await.is_err() {
                    closed.push(index);
                }
            }
            assert_eq!(closed, expected, "{count} {is_replica}");
        }
    }

    #[test]
    fn entry_contradicts_a_commit_if_terms_would_decrease() {
        let committed = LogId { term: 2, index: 5 };
        let at = |index| [1, 2, 3].map(|term| contradicts(pb::LogId { term, index }, committed));
        let expected = [
            [false, false, true],
            [true, false, true],
            [true, false, false],
        ];
        assert_eq!([4, 5, 6].map(at), expected);
    }

    #[test]
    fn entries_fit_up_to_the_last_part_of_the_reserve() {
        let entry = pb::RaftEntry {
            id: None,
            payload: vec![0; 904].into(),
        };
        let entries = [entry.clone(), entry];
        let fit = |bytes, unflushed_bytes| {
            let space = AvailableSpace {
                bytes,
                reserve_bytes: 800,
                ..AvailableSpace::default()
            };
            count_fitting_entries(&entries, &space, unflushed_bytes)
        };
        assert_eq!(
            [5_195, 5_196, 6_195, 6_196].map(|bytes| fit(bytes, 0)),
            [0, 1, 1, 2]
        );
        assert_eq!(
            [1, 1_001, 9_999].map(|unflushed| fit(6_196, unflushed)),
            [1, 0, 0]
        );
    }
}
