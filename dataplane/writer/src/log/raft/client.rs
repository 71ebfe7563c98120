//! The client side of the Raft transport, which implements openraft's network traits.
//!
//! There are two connections to each peer: one for log entries, and one for everything else.
//!
//! Either can go unused for long, because followers do not call each other, and a busy leader sends
//! no heartbeats. tonic suspends a connection attempt when its call is cancelled, and hands the
//! outcome to the next call, however much later that is. Both are therefore checked regularly.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryFutureExt};
use openraft::OptionalSend;
use openraft::alias::SnapshotOf;
use openraft::base::BoxFuture;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use prost::Message as _;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::v1::raft_client::RaftClient;
use pyramid_protocol::pb::v1::{self as pb, RaftHeader, ReplicaId};
use pyramid_runtime::net::{self, Connect};
use pyramid_runtime::text::error_chain;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::log::raft::members::Members;
use crate::log::raft::peers::{Peers, SnapshotAttempt};
use crate::log::raft::thread::RaftThread;
use crate::log::raft::types::{Node, SnapshotRef, TypeConfig, VoteOf};
use crate::log::raft::window::{self, Acknowledgement, InflightWindow};
use crate::log::raft::wire;

/// How long a request that only announces a commit waits for entries that would replace it. With one
/// append at a time, this halves the number of messages.
const COMMIT_DELAY: Duration = Duration::from_millis(5);

/// A call fails when the peer has not responded for this long. openraft does not purge entries that
/// are in flight, so a follower with a hung disk would otherwise fill the leader's log.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a call without responses checks whether it holds back a purge.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a replica may take to install a snapshot, in addition to the time for its size.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The slowest rate at which a replica is expected to install a snapshot, in bytes per second.
const INSTALL_RATE_MIN: u64 = 1 << 20;

/// How long a ping may take, including the connection.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a call to a Writer address may take, including the connection. It fits in a ping.
const WRITER_CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The minimum age at which connections to a replica that refuses this one are replaced.
const RECONNECT_AFTER: Duration = Duration::from_secs(1);

/// The error of a call to a peer that accepts connections, or once did, but sends nothing.
const NO_RESPONSE: &str = "the replica does not respond; it may be paused, overloaded or cut off";

type CallError = RPCError<TypeConfig>;
type AppendResults<'s> = BoxStream<'s, Result<StreamAppendResult<TypeConfig>, CallError>>;

/// Returns the name under which only this replica reports its gRPC health on the Writer port.
pub(crate) fn health_service_name(node_id: u64) -> String {
    format!("replica-{node_id}")
}

/// Creates clients, which share one pool of connections.
#[derive(Clone)]
pub(super) struct ClientFactory {
    peers: Arc<Peers>,
    /// The index of the last entry in this replica's log.
    appended: watch::Receiver<u64>,
    pool: Arc<ConnectionPool>,
}

impl ClientFactory {
    pub(super) fn new(
        peers: Arc<Peers>,
        appended: watch::Receiver<u64>,
        connect: Option<Arc<dyn Connect>>,
        thread: &RaftThread,
    ) -> Self {
        Self {
            peers,
            appended,
            pool: Arc::new(ConnectionPool::new(connect, thread)),
        }
    }

    /// Exchanges headers with a replica at the address in `node`, which need not be a member.
    ///
    /// # Errors
    ///
    /// Returns why that replica does not respond there.
    pub(super) async fn ping(&self, node: &stored::Node) -> Result<(), String> {
        self.ping_with(node, false).await
    }

    /// Works like [`Self::ping`]. With `call_back`, it also fails unless that replica reaches this
    /// one's Writer address.
    pub(super) async fn ping_with(
        &self,
        node: &stored::Node,
        call_back: bool,
    ) -> Result<(), String> {
        let target = ReplicaId {
            node_id: node.id,
            disk_id: node.disk_id.clone(),
        };
        let call = async {
            let header = Some(self.peers.header(&target));
            let request = pb::PingRequest {
                header,
                process_id: self.peers.process_id,
                call_back,
            };
            let mut rpc = self.pool.get(node.id, &node.raft_address)?.control;
            let header = rpc
                .ping(request)
                .await?
                .into_inner()
                .header
                .unwrap_or_default();
            self.peers
                .receive(header, |sender| *sender == target)
                .map(drop)
        };
        let result = timeout(PING_TIMEOUT, call)
            .await
            .unwrap_or_else(|_| Err(stall_error()));
        result.map_err(|status| {
            self.handle_failure(node.id, &status);
            describe(&status)
        })
    }

    /// Calls a replica at its Writer address on a new connection, as a client would.
    ///
    /// # Errors
    ///
    /// Returns why that replica does not respond there.
    pub(super) async fn call_writer_address(&self, node: &stored::Node) -> Result<(), String> {
        let call = async {
            let request = HealthCheckRequest {
                service: health_service_name(node.id),
            };
            HealthClient::new(self.pool.open(&node.writer_address)?)
                .check(request)
                .await
        };
        match timeout(WRITER_CALL_TIMEOUT, call)
            .await
            .unwrap_or_else(|_| Err(stall_error()))
        {
            Ok(_) => Ok(()),
            // The load would follow the leadership, so it is no reason to hand over.
            Err(status) if status.code() == Code::ResourceExhausted => Ok(()),
            Err(status) if status.code() == Code::NotFound => {
                Err("it leads to another replica".to_owned())
            }
            Err(status) => Err(describe(&status)),
        }
    }

    /// Opens or checks both connections to each other voter, and returns the voters that respond on
    /// both within `limit`.
    pub(super) async fn reach_voters(&self, limit: Duration) -> Vec<u64> {
        let members = self.peers.members();
        let mut calls = Vec::new();
        for node in members.nodes.values() {
            if node.id != self.peers.own.node_id && members.is_voter(node.id) {
                calls.push(self.reach(node, limit));
            }
        }
        join_all(calls).await.into_iter().flatten().collect()
    }

    async fn reach(&self, node: &stored::Node, limit: Duration) -> Option<u64> {
        let PeerConnections {
            entries, control, ..
        } = self.pool.get(node.id, &node.raft_address).ok()?;
        let calls = vec![
            self.check_connection(node, entries, false),
            self.check_connection(node, control, false),
        ];
        let results = timeout(limit, join_all(calls)).await.ok()?;
        results.iter().all(Result::is_ok).then_some(node.id)
    }

    /// Returns the voters that a follower reaches, including itself. The call uses the connection
    /// that a transfer would use.
    ///
    /// # Errors
    ///
    /// Returns why that replica must not lead, or does not respond within `limit`.
    pub(super) async fn check_successor(
        &self,
        node: &stored::Node,
        limit: Duration,
    ) -> Result<Vec<u64>, String> {
        let connections = self
            .pool
            .get(node.id, &node.raft_address)
            .map_err(|it| describe(&it))?;
        let call = Box::pin(self.check_connection(node, connections.control, true));
        let result = timeout(limit, call)
            .await
            .unwrap_or_else(|_| Err(stall_error()));
        result.map_err(|status| describe(&status))
    }

    async fn check_connection(
        &self,
        node: &stored::Node,
        mut rpc: RaftClient<Channel>,
        as_successor: bool,
    ) -> Result<Vec<u64>, Status> {
        let request = pb::CheckConnectionRequest {
            cluster_id: self.peers.cluster_id.clone(),
            receiver: Some(ReplicaId {
                node_id: node.id,
                disk_id: node.disk_id.clone(),
            }),
            as_successor,
        };
        let mut result = rpc.check_connection(request.clone()).await;
        // The failure may be that of an attempt that an earlier call has left behind.
        if result.is_err() {
            result = rpc.check_connection(request).await;
        }
        if let Err(status) = &result {
            self.handle_failure(node.id, status);
        }
        Ok(result?.into_inner().reached_node_ids)
    }

    fn handle_failure(&self, node_id: u64, status: &Status) {
        if status.code() == Code::PermissionDenied {
            self.pool.reconnect(node_id);
            self.peers.receive_refusal(node_id, status);
        }
    }

    /// Makes a later call to a replica resolve its address again.
    pub(super) fn reconnect(&self, node_id: u64) {
        self.pool.reconnect(node_id);
    }

    /// Closes the connections to replicas that are no longer members.
    pub(super) fn retain(&self, members: &Members) {
        self.pool
            .by_node
            .lock()
            .retain(|(node_id, _), _| members.nodes.contains_key(node_id));
    }
}

/// Keeps the connections to the peers open across terms.
struct ConnectionPool {
    /// The connector, or `None` for a single replica without a Raft port.
    connect: Option<Arc<dyn Connect>>,
    /// The runtime of the Raft thread.
    runtime: Handle,
    /// The connections by node id and address. A replacement has the address of the lost replica.
    by_node: Mutex<BTreeMap<(u64, String), PeerConnections>>,
}

/// The two connections to a peer, which open on first use.
#[derive(Clone)]
struct PeerConnections {
    entries: RaftClient<Channel>,
    control: RaftClient<Channel>,
    created_at: Instant,
}

impl ConnectionPool {
    fn new(connect: Option<Arc<dyn Connect>>, thread: &RaftThread) -> Self {
        Self {
            connect,
            runtime: thread.runtime(),
            by_node: Mutex::default(),
        }
    }

    fn get(&self, node_id: u64, address: &str) -> Result<PeerConnections, Status> {
        let mut by_node = self.by_node.lock();
        let key = (node_id, address.to_owned());
        if let Some(connections) = by_node.get(&key) {
            return Ok(connections.clone());
        }
        let open = || self.open(address).map(RaftClient::new);
        let connections = PeerConnections {
            entries: open()?,
            control: open()?,
            created_at: Instant::now(),
        };
        by_node.insert(key, connections.clone());
        Ok(connections)
    }

    /// Returns a new connection, which opens on first use and runs on the Raft thread.
    fn open(&self, address: &str) -> Result<Channel, Status> {
        let connect = self.connect.as_ref();
        let connect = connect.ok_or_else(|| Status::unavailable("--raft-listen is not set"))?;
        // A channel's tasks and sockets stay on the runtime that creates it. The first caller is
        // often a membership change, which runs on the runtime of the clients.
        let _entered = self.runtime.enter();
        net::channel(Arc::clone(connect), address)
            .map_err(|error| Status::invalid_argument(error_chain(&error)))
    }

    /// Makes the next call resolve the address again. A stale DNS record can lead to the wrong
    /// replica, and a connection to that replica would outlive the record.
    fn reconnect(&self, node_id: u64) {
        let is_recent = |it: &PeerConnections| it.created_at.elapsed() < RECONNECT_AFTER;
        self.by_node
            .lock()
            .retain(|(id, _), connections| *id != node_id || is_recent(connections));
    }
}

impl RaftNetworkFactory<TypeConfig> for ClientFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &Node) -> PeerClient {
        PeerClient {
            peers: Arc::clone(&self.peers),
            target: ReplicaId {
                node_id: target,
                disk_id: node.disk_id.clone(),
            },
            first_address: node.raft_address.clone(),
            factory: self.clone(),
            is_heartbeat: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Node) -> PeerClient {
        PeerClient {
            is_heartbeat: true,
            ..self.new_client(target, node).await
        }
    }
}

/// Calls one peer.
pub(super) struct PeerClient {
    peers: Arc<Peers>,
    target: ReplicaId,
    first_address: String,
    factory: ClientFactory,
    is_heartbeat: bool,
}

impl PeerClient {
    fn header(&self) -> RaftHeader {
        self.peers.header(&self.target)
    }

    /// Returns the current address. openraft keeps a client when the address changes.
    fn address(&self) -> String {
        let members = self.peers.members();
        let node = members.nodes.get(&self.target.node_id);
        node.map_or(&self.first_address, |node| &node.raft_address)
            .clone()
    }

    fn connections(&self) -> Result<PeerConnections, Status> {
        self.factory.pool.get(self.target.node_id, &self.address())
    }

    fn control(&self) -> Result<RaftClient<Channel>, Status> {
        self.connections().map(|connections| connections.control)
    }

    /// Checks that a response comes from the replica that was called.
    fn check(&self, header: Option<RaftHeader>) -> Result<(), Status> {
        self.peers
            .receive(header.unwrap_or_default(), |sender| *sender == self.target)
            .map(drop)
    }

    /// Logs that calls to the peer fail, or succeed again. Every error makes openraft back off.
    fn report<T>(&self, result: Result<T, Status>) -> Result<T, CallError> {
        if let Err(status) = &result {
            self.factory.handle_failure(self.target.node_id, status);
        }
        let error = result.as_ref().err().map(describe);
        // Heartbeats continue while a follower refuses entries, so they would make the log flap.
        if !self.is_heartbeat && self.peers.set_error(self.target.node_id, error.clone()) {
            let replica = self.target.node_id;
            let address = self.address();
            match &error {
                Some(error) => {
                    tracing::warn!(
                        replica,
                        address,
                        error,
                        "calling a replica failed; retrying"
                    );
                }
                None => tracing::info!(replica, address, "the replica responds again"),
            }
        }
        result
            .map_err(|_| RPCError::Unreachable(Unreachable::from_string(error.unwrap_or_default())))
    }

    async fn request_vote(
        &self,
        request: &VoteRequest<TypeConfig>,
        is_pre_vote: bool,
    ) -> Result<VoteResponse<TypeConfig>, Status> {
        let mut rpc = self.control()?;
        let request = wire::encode_vote_request(self.header(), request);
        let response = if is_pre_vote {
            rpc.pre_vote(request).await
        } else {
            rpc.vote(request).await
        };
        let mut response = response?.into_inner();
        self.check(response.header.take())?;
        wire::decode_vote_response(&response)
    }
}

/// Returns the message of a peer's refusal, or what a transport error says about the peer.
fn describe(status: &Status) -> String {
    if status.source().is_none() {
        return status.message().to_owned();
    }
    let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
    let cause = causes.find_map(<dyn Error>::downcast_ref::<io::Error>);
    let closed = [
        ErrorKind::BrokenPipe,
        ErrorKind::ConnectionAborted,
        ErrorKind::ConnectionReset,
        ErrorKind::NotConnected,
        ErrorKind::UnexpectedEof,
    ];
    match cause {
        Some(cause) if cause.kind() == ErrorKind::ConnectionRefused => {
            "connection refused; the replica is not running".to_owned()
        }
        Some(cause) if cause.kind() == ErrorKind::TimedOut => NO_RESPONSE.to_owned(),
        // The cause is a name that does not resolve, a missing route or a refused certificate.
        Some(cause) if !closed.contains(&cause.kind()) => cause.to_string(),
        Some(_) | None => "the connection was lost".to_owned(),
    }
}

fn stall_error() -> Status {
    Status::deadline_exceeded(NO_RESPONSE)
}

impl NetBackoff<TypeConfig> for PeerClient {
    fn backoff(&self) -> Option<Backoff> {
        // Use the backoff of the configuration.
        None
    }
}

impl NetVote<TypeConfig> for PeerClient {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, CallError> {
        self.report(self.request_vote(&request, false).await)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, CallError> {
        self.report(self.request_vote(&request, true).await)
    }
}

impl NetTransferLeader<TypeConfig> for PeerClient {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, CallError> {
        let request = pb::TransferLeaderRequest {
            header: Some(self.header()),
            vote: Some(wire::encode_vote(request.from_leader())),
            to: *request.to_node_id(),
            last_log: request.last_log_id().map(wire::encode_log_id),
        };
        let call = async {
            let response = self.control()?.transfer_leader(request).await?;
            self.check(response.into_inner().header)
        };
        self.report(call.await).map(Ok)
    }
}

impl NetSnapshot<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotRef;

    async fn full_snapshot(
        &mut self,
        vote: VoteOf,
        snapshot: SnapshotOf<TypeConfig, SnapshotRef>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let replica = self.target.node_id;
        let index = snapshot.snapshot.index;
        let attempt = SnapshotAttempt::start(&self.peers, replica, index);
        if attempt.is_first {
            tracing::info!(
                replica,
                index,
                "a replica needs purged entries; sending it a snapshot"
            );
        }
        let limit =
            INSTALL_TIMEOUT + Duration::from_secs(snapshot.snapshot.size / INSTALL_RATE_MIN);
        let request = pb::InstallSnapshotRequest {
            header: Some(self.header()),
            vote: Some(wire::encode_vote(&vote)),
            descriptor: snapshot.snapshot.encode_to_vec().into(),
        };
        let call = async {
            let response = self
                .control()?
                .install_snapshot(request)
                .await?
                .into_inner();
            self.check(response.header)?;
            wire::decode_vote(response.vote).map(SnapshotResponse::new)
        };
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            response = timeout(limit, call) => {
                let response = response.unwrap_or_else(|_| Err(stall_error()));
                match &response {
                    Ok(_) => attempt.succeed(),
                    Err(status) => attempt.fail(describe(status)),
                }
                Ok(self.report(response).map_err(|error| Unreachable::new(&error))?)
            }
        }
    }
}

impl NetStreamAppend<TypeConfig> for PeerClient {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, CallError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let client: &'s Self = self;
        Box::pin(async move {
            // openraft backs off inside `input`. Calling the peer first would bypass the backoff.
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed());
            };
            let mut pipeline = AppendPipeline::open(client, input.boxed());
            pipeline.matched_index = first.prev_log_id.as_ref().map_or(0, |prev| prev.index());
            pipeline.send(first);
            let results = stream::unfold(pipeline, move |mut pipeline| async move {
                let result = pipeline.next_result().await.transpose()?;
                Some((client.report(result), pipeline))
            });
            Ok(results.boxed())
        })
    }
}

/// One `AppendEntries` call, which sends requests without waiting for the earlier responses.
struct AppendPipeline<'s> {
    client: &'s PeerClient,
    input: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
    /// The body of the call, which is closed when `input` ends.
    requests: Option<mpsc::Sender<pb::AppendEntriesRequest>>,
    responses: BoxStream<'static, Result<pb::AppendEntriesResponse, Status>>,
    window: InflightWindow,
    appended: watch::Receiver<u64>,
    /// A request that only announces a commit, and when to send it.
    delayed: Option<(AppendEntriesRequest<TypeConfig>, Instant)>,
    /// When the wait for the next response started.
    waiting_since: Instant,
    /// When that wait was last checked.
    checked_at: Instant,
    /// The index after which this call sends entries that the follower has not acknowledged.
    matched_index: u64,
    /// The report that this call has carried last.
    sent_report: Bytes,
}

impl<'s> AppendPipeline<'s> {
    fn open(
        client: &'s PeerClient,
        input: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
    ) -> Self {
        let (requests, body) = mpsc::channel(window::REQUESTS_MAX);
        let connections = client.connections();
        let is_heartbeat = client.is_heartbeat;
        let call = async move {
            let PeerConnections {
                entries, control, ..
            } = connections?;
            let mut rpc = if is_heartbeat { control } else { entries };
            Ok(rpc
                .append_entries(ReceiverStream::new(body))
                .await?
                .into_inner())
        };
        Self {
            client,
            input,
            requests: Some(requests),
            responses: call.try_flatten_stream().boxed(),
            window: InflightWindow::default(),
            appended: client.factory.appended.clone(),
            delayed: None,
            waiting_since: Instant::now(),
            checked_at: Instant::now(),
            matched_index: 0,
            sent_report: Bytes::new(),
        }
    }

    /// Sends or delays openraft's next request, or closes the call if there is none.
    fn forward(&mut self, request: Option<AppendEntriesRequest<TypeConfig>>) {
        let Some(request) = request else {
            self.send_delayed();
            self.requests = None;
            self.waiting_since = Instant::now();
            return;
        };
        // This request announces the same commit, or a later one.
        self.delayed = None;
        if request.entries.is_empty() {
            self.window.record_commit();
            // The window withholds an acknowledgement until the next response. That delays no
            // append if there is none to withhold, or if the whole log is committed.
            if self.window.is_empty() || request.leader_commit >= request.prev_log_id {
                self.delayed = Some((request, Instant::now() + COMMIT_DELAY));
                return;
            }
        }
        self.send(request);
    }

    fn send_delayed(&mut self) {
        if let Some((request, _)) = self.delayed.take() {
            self.send(request);
        }
    }

    fn send(&mut self, request: AppendEntriesRequest<TypeConfig>) {
        let needed_from = self.client.peers.needed_from();
        let header = self
            .client
            .peers
            .next_header(&self.client.target, &mut self.sent_report);
        let request = wire::encode_append(header, request, needed_from);
        if self.window.is_empty() {
            self.waiting_since = Instant::now();
        }
        self.window.push(&request);
        // The window keeps the queue from filling. If the call has ended, its responses carry the
        // reason.
        if let Some(requests) = &self.requests {
            drop(requests.try_send(request));
        }
    }

    /// Reports a follower that has lost entries, and fails the call of one that is too slow.
    fn check_progress(&mut self, result: &StreamAppendResult<TypeConfig>) -> Result<(), Status> {
        let PeerClient {
            target,
            is_heartbeat,
            ..
        } = self.client;
        match result {
            // A heartbeat names the last entry that the follower has acknowledged.
            Err(StreamAppendError::Conflict(lost)) if *is_heartbeat => tracing::error!(
                replica = target.node_id,
                index = lost.index(),
                "a replica has lost entries that it had acknowledged; sending them again; its disk \
                 ignores syncs or was restored from a backup, which can lose records"
            ),
            Ok(Some(matched)) => {
                self.matched_index = matched.index();
                return self.check_purge();
            }
            Ok(None) | Err(_) => {}
        }
        Ok(())
    }

    fn check_purge(&self) -> Result<(), Status> {
        if !self.client.is_heartbeat && self.client.peers.blocks_purge(self.matched_index) {
            return Err(Status::aborted(
                "the replica is too slow, and the log is filling up",
            ));
        }
        Ok(())
    }

    /// Sends requests until the next response arrives. Returns `None` at the end of the call.
    async fn next_result(&mut self) -> Result<Option<StreamAppendResult<TypeConfig>>, Status> {
        loop {
            let is_open = self.requests.is_some();
            let is_waiting = !is_open || !self.window.is_empty();
            let send_at = self.delayed.as_ref().map(|(_, at)| *at);
            let stalled_at = self.waiting_since + STALL_TIMEOUT;
            let check_at = self.waiting_since.max(self.checked_at) + SILENCE_CHECK_INTERVAL;
            let sent_index = self.window.last_index();
            let next = next_request(&mut self.input, &mut self.appended, sent_index);
            tokio::select! {
                biased;
                response = self.responses.next() => {
                    let Some(response) = response.transpose()? else { return Ok(None) };
                    self.client.check(response.header)?;
                    self.waiting_since = Instant::now();
                    let result = wire::decode_append_result(response.result)?;
                    self.check_progress(&result)?;
                    match (self.window.pop(), result) {
                        (Acknowledgement::Skip, Ok(_)) => {}
                        (Acknowledgement::UpTo(prev), Ok(_)) => {
                            return Ok(Some(Ok(prev.map(wire::decode_log_id))));
                        }
                        (_, result) => return Ok(Some(result)),
                    }
                }
                request = next, if is_open && self.window.has_space() => {
                    self.forward(request);
                }
                () = sleep_until(send_at.unwrap_or(self.waiting_since)), if send_at.is_some() => {
                    self.send_delayed();
                }
                () = sleep_until(check_at.min(stalled_at)), if is_waiting => {
                    self.checked_at = Instant::now();
                    if self.checked_at >= stalled_at {
                        return Err(stall_error());
                    }
                    self.check_purge()?;
                }
            }
        }
    }
}

/// Returns openraft's next request. While the entries up to `sent_index` await their response, it asks
/// only once the log has more. openraft would otherwise announce each commit in a request of its own,
/// and the acknowledgement of those entries would wait for its response. This is cancel safe.
async fn next_request<T>(
    input: &mut BoxStream<'static, T>,
    appended: &mut watch::Receiver<u64>,
    sent_index: Option<u64>,
) -> Option<T> {
    if let Some(sent_index) = sent_index {
        // This fails only once Raft has stopped, which also ends `input`.
        drop(appended.wait_for(|index| *index > sent_index).await);
    }
    input.next().await
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use pyramid_runtime::Threads;
    use pyramid_runtime::net::BoxIo;

    use super::*;

    /// Records the name of each thread that connects, and refuses the connection.
    #[derive(Default)]
    struct RecordingConnect(Mutex<Vec<String>>);

    #[tonic::async_trait]
    impl Connect for RecordingConnect {
        async fn connect(&self, _address: &str) -> io::Result<BoxIo> {
            self.0
                .lock()
                .push(std::thread::current().name().unwrap_or_default().to_owned());
            Err(ErrorKind::ConnectionRefused.into())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connections_run_on_the_raft_thread_for_any_caller() {
        let thread = RaftThread::start(Threads::Dedicated, true).unwrap();
        let connect = Arc::new(RecordingConnect::default());
        let pool = ConnectionPool::new(Some(Arc::clone(&connect) as Arc<dyn Connect>), &thread);
        let PeerConnections {
            mut entries,
            mut control,
            ..
        } = pool.get(2, "peer:7401").unwrap();
        entries.ping(pb::PingRequest::default()).await.unwrap_err();
        control.ping(pb::PingRequest::default()).await.unwrap_err();
        assert_eq!(*connect.0.lock(), ["raft", "raft"]);
    }

    #[test]
    fn unanswered_entries_are_followed_only_by_entries() {
        let (_log, mut appended) = watch::channel(5);
        let mut input = stream::repeat(()).boxed();
        let is_asked = [None, Some(4), Some(5)].map(|sent_index| {
            next_request(&mut input, &mut appended, sent_index)
                .now_or_never()
                .is_some()
        });
        assert_eq!(is_asked, [true, true, false]);
    }

    #[test]
    fn transport_errors_are_described_without_library_text() {
        let of =
            |kind, text: &str| describe(&Status::from_error(io::Error::new(kind, text).into()));
        assert_eq!(of(ErrorKind::TimedOut, "TLS handshake"), NO_RESPONSE);
        assert_eq!(
            of(ErrorKind::UnexpectedEof, "no close_notify"),
            "the connection was lost"
        );
        assert_eq!(
            describe(&Status::from_error("h2 error".into())),
            "the connection was lost"
        );
        assert_eq!(
            of(ErrorKind::InvalidData, "expired certificate"),
            "expired certificate"
        );
        assert_eq!(
            describe(&Status::permission_denied("not a member")),
            "not a member"
        );
    }
}
