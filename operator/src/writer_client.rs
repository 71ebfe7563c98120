//! The client for the `Admin` service of Writers.
//!
//! Replicas are addressed through the headless Service, so that they are reachable while they are
//! not ready, and must present the identity of the expected Writer. Calls time out after a few
//! seconds and are retried by the controllers.
//!
//! A Writer may run a tenant's image, so its responses are limited in time and size. An empty
//! message takes two bytes on the wire and a hundred times as much once it is decoded.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_crds::subscription::STATUS_STREAMS_MAX;
use pyramid_crds::writer::pod_name;
use pyramid_membership::plan::Step;
use pyramid_protocol::limits::{MESSAGE_BYTES_MAX, STATS_BYTES_MAX};
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::put_stream_result::Result as PutResult;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::refusal::TRAILER;
use pyramid_protocol::{OperatorTerm, SpiffeId};
use pyramid_runtime::net::{self, Connect, TcpConnect};
use pyramid_runtime::text::{error_chain, truncate};
use pyramid_tls::Tls;
use tokio::sync::Notify;
use tokio::time::timeout;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::metrics::{AdminCall, Metrics};

/// The port on which replicas serve `Admin`.
pub(crate) const ADMIN_PORT: u16 = 7402;
/// The timeout for one call, including connection setup.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of a response, except for `ListSubscriptionStats`.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The page size of `ListConfig`. A full page fits into [`RESPONSE_BYTES_MAX`] even with the
/// longest names that Kubernetes allows, and an erasure in every stream.
const PAGE_OBJECTS: u32 = 70;
/// The timeout for all pages of a listing. 100,000 streams take 1,429 calls in sequence, which is
/// a few seconds on an idle Writer and much longer on a busy one.
const LISTING_TIMEOUT: Duration = Duration::from_secs(120);
/// A listing fails above this many streams and subscriptions. Each takes about 600 bytes of memory.
pub(crate) const OBJECTS_MAX: usize = 200_000;
/// The part of a Writer's or pusher's message that is cached, logged and shown in a status.
pub(crate) const REMOTE_TEXT_BYTES_MAX: usize = 1 << 10;
/// The timeout for all pages of subscription statistics.
const STATS_TIMEOUT: Duration = Duration::from_secs(30);

/// A pool of connections to Writer replicas. Clones share the pool.
#[derive(Clone)]
pub(crate) struct WriterPool {
    shared: Arc<WriterPoolInner>,
}

struct WriterPoolInner {
    dial: Dialer,
    cluster_domain: String,
    metrics: Metrics,
    term: TermInterceptor,
    /// One connection per `host:port`, opened on first use and reopened after a failure.
    channels: Mutex<HashMap<String, Channel>>,
    /// The leader of each Writer, by the name of its headless Service.
    leaders: Mutex<HashMap<String, KnownLeader>>,
    leader_failed: Notify,
}

/// The replica that led a Writer when the Writer controller last found one.
#[derive(Clone, Copy, Debug, Default)]
struct KnownLeader {
    ordinal: usize,
    /// Whether a call has since suggested that it no longer leads.
    has_failed: bool,
}

/// An interceptor that attaches the operator's term to calls. The term is 0 until this replica
/// leads.
#[derive(Clone, Debug, Default)]
struct TermInterceptor(Arc<AtomicU64>);

impl Interceptor for TermInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let term = OperatorTerm::new(self.0.load(Ordering::Acquire));
        if term != OperatorTerm::default() {
            term.put(request.metadata_mut());
        }
        Ok(request)
    }
}

/// The method of connecting to a replica.
enum Dialer {
    /// The dialer uses mutual TLS with the operator's identity. The peer must be the expected
    /// Writer.
    Tls(Tls),
    /// The dialer uses no authentication. Only tests use this.
    #[cfg(test)]
    Plain(Arc<dyn Connect>),
}

/// A cheap, short-lived handle for calling one replica.
#[derive(Clone)]
pub(crate) struct ReplicaClient {
    writers: WriterPool,
    client: AdminClient<InterceptedService<Channel, TermInterceptor>>,
    address: String,
    /// The key in `leaders`, if the replica is called because it is believed to lead.
    leader_of: Option<String>,
}

/// The result of declaring one stream.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PutStreamOutcome {
    pub(crate) stream: pb::StreamInfo,
    /// Whether this call created the stream.
    pub(crate) created: bool,
}

impl fmt::Debug for WriterPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writers").finish_non_exhaustive()
    }
}

impl WriterPool {
    /// Creates a pool that authenticates with `tls` and resolves names under `cluster_domain`.
    pub(crate) fn new(tls: &Tls, cluster_domain: &str, metrics: Metrics) -> Self {
        Self::with_dialer(Dialer::Tls(tls.clone()), cluster_domain, metrics)
    }

    /// Creates a pool that uses `connect` without authentication.
    #[cfg(test)]
    pub(crate) fn plain(connect: Arc<dyn Connect>) -> Self {
        Self::with_dialer(Dialer::Plain(connect), "k8s.test", Metrics::default())
    }

    fn with_dialer(dial: Dialer, cluster_domain: &str, metrics: Metrics) -> Self {
        let shared = WriterPoolInner {
            dial,
            cluster_domain: cluster_domain.to_owned(),
            metrics,
            term: TermInterceptor::default(),
            channels: Mutex::default(),
            leaders: Mutex::default(),
            leader_failed: Notify::new(),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Attaches `term` to all later calls. The process calls this when it becomes the leader.
    pub(crate) fn set_term(&self, term: OperatorTerm) {
        self.shared.term.0.store(term.get(), Ordering::Release);
    }

    /// Directs later calls of [`Self::leader`] to the replica with this ordinal.
    pub(crate) fn set_leader(&self, namespace: &str, writer: &str, ordinal: usize) {
        let leader = KnownLeader {
            ordinal,
            has_failed: false,
        };
        self.shared
            .leaders
            .lock()
            .insert(self.peers_host(namespace, writer), leader);
    }

    /// Returns a handle for the replica that was last known to lead.
    pub(crate) fn leader(
        &self,
        namespace: &str,
        writer: &str,
    ) -> Result<ReplicaClient, AdminError> {
        let key = self.peers_host(namespace, writer);
        let leader = self
            .shared
            .leaders
            .lock()
            .get(&key)
            .copied()
            .unwrap_or_default();
        let replica = self.replica(namespace, writer, leader.ordinal)?;
        Ok(ReplicaClient {
            leader_of: Some(key),
            ..replica
        })
    }

    /// Waits until a call to any leader finds it unreachable or deposed. This happens at most once
    /// after each [`Self::set_leader`]. Only one waiter is supported.
    pub(crate) async fn leader_failed(&self) {
        self.shared.leader_failed.notified().await;
    }

    /// Returns the DNS name of a replica.
    pub(crate) fn replica_host(&self, namespace: &str, writer: &str, ordinal: usize) -> String {
        format!(
            "{}.{}",
            pod_name(writer, ordinal),
            self.peers_host(namespace, writer)
        )
    }

    /// Returns a handle for the replica `<writer>-writer-<ordinal>`.
    pub(crate) fn replica(
        &self,
        namespace: &str,
        writer: &str,
        ordinal: usize,
    ) -> Result<ReplicaClient, AdminError> {
        let name = || AdminError::InvalidName {
            namespace: namespace.to_owned(),
            writer: writer.to_owned(),
        };
        let address = format!(
            "{}:{ADMIN_PORT}",
            self.replica_host(namespace, writer, ordinal)
        );
        let mut channels = self.shared.channels.lock();
        let channel = match channels.get(&address) {
            Some(channel) => channel.clone(),
            None => {
                let connect = self.connect(namespace, writer).ok_or_else(name)?;
                let channel = net::channel(connect, &address).map_err(|_invalid| name())?;
                channels.insert(address.clone(), channel.clone());
                channel
            }
        };
        drop(channels);
        let calls = AdminClient::with_interceptor(channel, self.shared.term.clone())
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Ok(ReplicaClient {
            writers: self.clone(),
            client: calls,
            address,
            leader_of: None,
        })
    }

    /// Closes the connections to a deleted Writer.
    pub(crate) fn close_connections(&self, namespace: &str, writer: &str) {
        let host = self.peers_host(namespace, writer);
        self.shared.leaders.lock().remove(&host);
        let end = format!(".{host}");
        self.shared.channels.lock().retain(|address, _| {
            address
                .rsplit_once(':')
                .is_none_or(|(host, _port)| !host.ends_with(&end))
        });
    }

    fn connect(&self, namespace: &str, writer: &str) -> Option<Arc<dyn Connect>> {
        match &self.shared.dial {
            Dialer::Tls(tls) => {
                let domain = tls.identity().trust_domain().to_owned();
                let identity = SpiffeId::writer(&domain, namespace, writer).ok()?;
                Some(Arc::new(
                    tls.connect(Arc::new(TcpConnect)).expecting(identity),
                ))
            }
            #[cfg(test)]
            Dialer::Plain(connect) => Some(Arc::clone(connect)),
        }
    }

    /// Returns the DNS name of the Writer's headless Service. It includes the cluster domain, which
    /// the resolver does not append if the operator's Pod has a low `ndots`.
    fn peers_host(&self, namespace: &str, writer: &str) -> String {
        format!(
            "{writer}-writer-peers.{namespace}.svc.{}",
            self.shared.cluster_domain
        )
    }
}

impl ReplicaClient {
    /// Returns the identity and state of the replica in the Pod with this UID. Replicas respond to
    /// this call in every state.
    pub(crate) async fn get_info(&self, pod_uid: &str) -> Result<pb::GetInfoResponse, AdminError> {
        let info = self
            .call(
                AdminCall::GetInfo,
                self.rpc().get_info(pb::GetInfoRequest {}),
            )
            .await?;
        if !info.instance_id.is_empty() && info.instance_id != pod_uid {
            self.drop_connection();
            let message = "the address still leads to another Pod".to_owned();
            return Err(AdminError::Unreachable {
                address: self.address.clone(),
                message,
            });
        }
        Ok(info)
    }

    /// Makes the call of a step that was planned from `leader`, and describes its effect.
    pub(crate) async fn change_members(
        &self,
        leader: &pb::GetInfoResponse,
        step: Step,
    ) -> Result<String, AdminError> {
        let call = match step {
            Step::Done | Step::Wait(_) | Step::Blocked(_) | Step::Wipe(_) => {
                return Ok(String::new());
            }
            Step::SetAddress(_) => AdminCall::SetAddress,
            Step::RemoveLearner(_) => AdminCall::RemoveLearner,
            Step::Adopt { .. } => AdminCall::Adopt,
            Step::AddLearner(_) => AdminCall::AddLearner,
            Step::Transfer(_) => AdminCall::TransferLeadership,
            Step::ChangeVoters(_) => AdminCall::ChangeMembership,
        };
        let response = async { pyramid_membership::call(&mut self.rpc(), leader, step).await };
        self.call(call, Box::pin(async { response.await.map(Response::new) }))
            .await
    }

    /// Stops or resumes all appends. The call is idempotent.
    pub(crate) async fn set_drained(
        &self,
        cluster_id: [u8; 16],
        drained: bool,
    ) -> Result<(), AdminError> {
        let request = pb::SetDrainedRequest {
            cluster_id: cluster_id.to_vec().into(),
            drained,
        };
        self.call(AdminCall::SetDrained, self.rpc().set_drained(request))
            .await
            .map(drop)
    }

    /// Ends the recovery window, unless it has ended again since `ended_index`.
    pub(crate) async fn end_recovery_window(
        &self,
        cluster_id: [u8; 16],
        ended_index: u64,
    ) -> Result<(), AdminError> {
        let request = pb::EndRecoveryWindowRequest {
            cluster_id: cluster_id.to_vec().into(),
            expected_ended_index: Some(ended_index),
        };
        let mut rpc = self.rpc();
        self.call(
            AdminCall::EndRecoveryWindow,
            rpc.end_recovery_window(request),
        )
        .await
        .map(drop)
    }

    /// Gives up the abandoned records of an epoch. The call is idempotent.
    pub(crate) async fn discard_epoch(
        &self,
        cluster_id: [u8; 16],
        epoch: u64,
    ) -> Result<(), AdminError> {
        let request = pb::DiscardEpochRequest {
            cluster_id: cluster_id.to_vec().into(),
            epoch: Some(epoch),
        };
        let mut rpc = self.rpc();
        self.call(AdminCall::DiscardEpoch, rpc.discard_epoch(request))
            .await
            .map(drop)
    }

    /// Lets the leader activate the key with this fingerprint. The call is idempotent.
    pub(crate) async fn confirm_kek(
        &self,
        cluster_id: [u8; 16],
        fingerprint: &[u8],
    ) -> Result<(), AdminError> {
        let request = pb::ConfirmKekRequest {
            cluster_id: cluster_id.to_vec().into(),
            fingerprint: fingerprint.to_vec().into(),
        };
        self.call(AdminCall::ConfirmKek, self.rpc().confirm_kek(request))
            .await
            .map(drop)
    }

    /// Raises the feature level. The call is idempotent.
    pub(crate) async fn set_feature_level(
        &self,
        cluster_id: [u8; 16],
        level: u32,
    ) -> Result<(), AdminError> {
        let request = pb::SetFeatureLevelRequest {
            cluster_id: cluster_id.to_vec().into(),
            level,
        };
        self.call(
            AdminCall::SetFeatureLevel,
            self.rpc().set_feature_level(request),
        )
        .await
        .map(drop)
    }

    /// Starts making this replica the only voter of the epoch after `epoch`. [`Self::get_info`]
    /// reports the progress.
    pub(crate) async fn continue_from_survivor(
        &self,
        cluster_id: [u8; 16],
        epoch: u64,
        allow_loss: bool,
    ) -> Result<(), AdminError> {
        let request = pb::ContinueFromSurvivorRequest {
            cluster_id: cluster_id.to_vec().into(),
            epoch,
            allow_loss,
        };
        let mut rpc = self.rpc();
        self.call(
            AdminCall::ContinueFromSurvivor,
            rpc.continue_from_survivor(request),
        )
        .await
        .map(drop)
    }

    /// Bootstraps a single-voter cluster and returns the node id. The call is idempotent. It
    /// fails with [`AdminError::Conflict`] if the prefix is in use.
    pub(crate) async fn bootstrap(
        &self,
        cluster_id: [u8; 16],
        ignore_other_clusters: bool,
    ) -> Result<u64, AdminError> {
        let request = pb::BootstrapRequest {
            cluster_id: cluster_id.to_vec().into(),
            ignore_other_clusters,
        };
        Ok(self
            .call(AdminCall::Bootstrap, self.rpc().bootstrap(request))
            .await?
            .node_id)
    }

    /// Starts recovering a cluster from the object store onto an empty replica. [`Self::get_info`]
    /// reports the progress. The call is idempotent.
    pub(crate) async fn recover(&self, request: pb::RecoverRequest) -> Result<(), AdminError> {
        let pb::RecoverResponse {} = self
            .call(AdminCall::Recover, self.rpc().recover(request))
            .await?;
        Ok(())
    }

    /// Declares streams and returns one result for each, in request order.
    pub(crate) async fn put_streams(
        &self,
        cluster_id: [u8; 16],
        streams: Vec<pb::PutStream>,
    ) -> Result<Vec<Result<PutStreamOutcome, AdminError>>, AdminError> {
        let requested = streams.len();
        let request = pb::PutStreamsRequest {
            cluster_id: cluster_id.to_vec().into(),
            streams,
        };
        let response = self
            .call(AdminCall::PutStreams, self.rpc().put_streams(request))
            .await?;
        let results = response.results;
        if results.len() != requested {
            return Err(AdminError::internal(
                "the Writer returned the wrong number of stream results",
            ));
        }
        let results =
            results
                .into_iter()
                .map(|pb::PutStreamResult { result, created }| match result {
                    Some(PutResult::Stream(stream)) => Ok(PutStreamOutcome { stream, created }),
                    Some(PutResult::Refused(refusal)) => Err(AdminError::from_refusal(refusal)),
                    None => Err(AdminError::internal(
                        "the Writer returned an empty stream result",
                    )),
                });
        Ok(results.collect())
    }

    /// Deletes a stream permanently. Its objects stay in the bucket for the recovery window. The
    /// call is idempotent.
    pub(crate) async fn delete_stream(
        &self,
        cluster_id: [u8; 16],
        name: &str,
        stream_id: u64,
    ) -> Result<(), AdminError> {
        let cluster_id = cluster_id.to_vec().into();
        let request = pb::DeleteStreamRequest {
            cluster_id,
            name: name.to_owned(),
            stream_id,
        };
        self.call(AdminCall::DeleteStream, self.rpc().delete_stream(request))
            .await
            .map(drop)
    }

    /// Closes a stream for appends, or reopens it. Closing it `for_good` removes its producers.
    pub(crate) async fn set_closed(
        &self,
        cluster_id: [u8; 16],
        name: &str,
        stream_id: u64,
        closed: bool,
        for_good: bool,
    ) -> Result<(), AdminError> {
        let cluster_id = cluster_id.to_vec().into();
        let name = name.to_owned();
        let request = pb::SetClosedRequest {
            cluster_id,
            name,
            stream_id,
            closed,
            for_good,
        };
        let pb::SetClosedResponse {} = self
            .call(AdminCall::SetClosed, self.rpc().set_closed(request))
            .await?;
        Ok(())
    }

    /// Declares subscriptions and returns one result for each, in request order.
    pub(crate) async fn put_subscriptions(
        &self,
        cluster_id: [u8; 16],
        subscriptions: Vec<pb::PutSubscription>,
    ) -> Result<Vec<Result<(), AdminError>>, AdminError> {
        let requested = subscriptions.len();
        let cluster_id = cluster_id.to_vec().into();
        let request = pb::PutSubscriptionsRequest {
            cluster_id,
            subscriptions,
        };
        let response = self
            .call(
                AdminCall::PutSubscriptions,
                self.rpc().put_subscriptions(request),
            )
            .await?;
        let results = response.results;
        if results.len() != requested {
            return Err(AdminError::internal(
                "the Writer returned the wrong number of subscription results",
            ));
        }
        let results = results
            .into_iter()
            .map(|pb::PutSubscriptionResult { refused }| {
                refused.map_or(Ok(()), |refusal| Err(AdminError::from_refusal(refusal)))
            });
        Ok(results.collect())
    }

    /// Deletes the subscription that `object` declared. Fails with [`AdminError::Conflict`] if
    /// another object has since declared the same name.
    pub(crate) async fn delete_subscription(
        &self,
        cluster_id: [u8; 16],
        name: &str,
        object: pb::ObjectRef,
    ) -> Result<(), AdminError> {
        let request = pb::DeleteSubscriptionRequest {
            cluster_id: cluster_id.to_vec().into(),
            name: name.to_owned(),
            object: Some(object),
        };
        let pb::DeleteSubscriptionResponse {} = self
            .call(
                AdminCall::DeleteSubscription,
                self.rpc().delete_subscription(request),
            )
            .await?;
        Ok(())
    }

    /// Lists all declarations and passes each page to `on_page`. After an error the pages received
    /// so far are incomplete, so a missing name does not imply a deletion.
    pub(crate) async fn list_config(
        &self,
        on_page: impl FnMut(Vec<pb::ConfiguredObject>),
    ) -> Result<(), AdminError> {
        let listed = timeout(LISTING_TIMEOUT, Box::pin(self.list_pages(on_page))).await;
        listed.unwrap_or_else(|_elapsed| {
            let message =
                format!("listing the Writer's objects timed out after {LISTING_TIMEOUT:?}");
            Err(AdminError::Unreachable {
                address: self.address.clone(),
                message,
            })
        })
    }

    async fn list_pages(
        &self,
        mut on_page: impl FnMut(Vec<pb::ConfiguredObject>),
    ) -> Result<(), AdminError> {
        let mut count = 0;
        let mut after = String::new();
        loop {
            let mut calls = self.rpc();
            let request = pb::ListConfigRequest {
                after,
                limit: PAGE_OBJECTS,
            };
            let page = self
                .call(AdminCall::ListConfig, calls.list_config(request))
                .await?;
            count += page.objects.len();
            if count > OBJECTS_MAX {
                return Err(AdminError::internal(
                    "the Writer lists more than 200,000 objects",
                ));
            }
            on_page(page.objects);
            if page.next.is_empty() {
                return Ok(());
            }
            after = page.next;
        }
    }

    /// Passes the statistics of each subscription to `on_stats`. Only one page is in memory at a
    /// time. After an error, the statistics received so far are incomplete.
    pub(crate) async fn list_subscription_stats(
        &self,
        on_stats: impl FnMut(&pb::SubscriptionStats),
    ) -> Result<(), AdminError> {
        let listed = timeout(STATS_TIMEOUT, Box::pin(self.list_stats_pages(on_stats))).await;
        listed.unwrap_or_else(|_elapsed| {
            let message = format!("listing the statistics timed out after {STATS_TIMEOUT:?}");
            Err(AdminError::Unreachable {
                address: self.address.clone(),
                message,
            })
        })
    }

    async fn list_stats_pages(
        &self,
        mut on_stats: impl FnMut(&pb::SubscriptionStats),
    ) -> Result<(), AdminError> {
        let mut count = 0;
        let mut after = String::new();
        loop {
            let mut calls = self.rpc().max_decoding_message_size(STATS_BYTES_MAX);
            let response = calls.list_subscription_stats(pb::ListSubscriptionStatsRequest {
                after: after.clone(),
                streams_max: STATUS_STREAMS_MAX.try_into().unwrap_or_default(),
                ..pb::ListSubscriptionStatsRequest::default()
            });
            let page = self
                .call(AdminCall::ListSubscriptionStats, response)
                .await?;
            count += page.subscriptions.len();
            if count > OBJECTS_MAX {
                return Err(AdminError::internal(
                    "the Writer lists more than 200,000 objects",
                ));
            }
            page.subscriptions.iter().for_each(&mut on_stats);
            if !page.more {
                return Ok(());
            }
            let last = page.subscriptions.last().filter(|last| last.name > after);
            let stuck = || AdminError::internal("the Writer's statistics do not advance");
            after.clone_from(&last.ok_or_else(stuck)?.name);
        }
    }

    fn rpc(&self) -> AdminClient<InterceptedService<Channel, TermInterceptor>> {
        self.client.clone()
    }

    async fn call<T>(
        &self,
        call: AdminCall,
        response: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, AdminError> {
        let result = self.send(response).await;
        self.writers
            .shared
            .metrics
            .record_admin_call(call, result.is_ok());
        if result.as_ref().is_err_and(AdminError::is_transient) {
            self.report_leader_failure();
        }
        result
    }

    fn report_leader_failure(&self) {
        let shared = &self.writers.shared;
        let mut leaders = shared.leaders.lock();
        if let Some(leader) = self.leader_of.as_ref().and_then(|key| leaders.get_mut(key))
            && !std::mem::replace(&mut leader.has_failed, true)
        {
            shared.leader_failed.notify_one();
        }
    }

    async fn send<T>(
        &self,
        response: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, AdminError> {
        let unreachable = |message: String| AdminError::Unreachable {
            address: self.address.clone(),
            message,
        };
        let status = match timeout(CALL_TIMEOUT, response).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => status,
            Err(_elapsed) => {
                self.drop_connection();
                return Err(unreachable(format!(
                    "the call timed out after {CALL_TIMEOUT:?}"
                )));
            }
        };
        if status.metadata().get_bin(TRAILER).is_some() {
            return Err(AdminError::from_refusal(Refusal::from_status(&status)));
        }
        // Without the trailer, the error comes from the network or from a server that is not a
        // Writer.
        self.drop_connection();
        let refusal = Refusal::from_status(&status);
        if refusal.reason() == Reason::Unavailable {
            let cause = error_chain(&status);
            return Err(unreachable(
                truncate(&cause, REMOTE_TEXT_BYTES_MAX).to_owned(),
            ));
        }
        Err(AdminError::from_refusal(refusal))
    }

    /// Forces the next call to reconnect, which resolves the name again and presents the operator's
    /// current certificate.
    fn drop_connection(&self) {
        self.writers.shared.channels.lock().remove(&self.address);
    }
}

impl fmt::Debug for ReplicaClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
pub(crate) mod tests;

/// A failed call to a Writer. The variants are grouped by how the caller should react.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AdminError {
    /// The names do not form a valid identity or address, so no such Writer can exist.
    #[error("invalid Writer name {namespace}/{writer}")]
    InvalidName { namespace: String, writer: String },
    /// No response arrived, although the call may have taken effect. Retry later.
    #[error("no response from {address}: {message}")]
    Unreachable { address: String, message: String },
    /// The Writer is starting, has no leader, has a full log, or has fenced this operator, which is
    /// then about to notice that it lost the lease. Retry later.
    #[error("the Writer is temporarily unavailable: {message}")]
    Unavailable {
        message: String,
        retry_after: Duration,
    },
    /// The object's namespace has used up its share of the Writer, which works for all others.
    #[error("{message}")]
    ShareExhausted { message: String },
    /// The stream, subscription or object does not exist.
    #[error("{message}")]
    NotFound { message: String },
    /// Another object or a newer generation has declared the name. Read the state again.
    #[error("{message}")]
    Conflict { message: String },
    /// The replica has a different cluster id, so it runs on an unexpected volume.
    #[error("{message}")]
    OtherCluster { message: String },
    /// The request can never succeed. The user has to change the object.
    #[error("{message}")]
    Invalid { message: String },
    /// This version of the Writer does not implement the call.
    #[error("{message}")]
    Unimplemented { message: String },
    /// The Writer does not trust the operator's certificate.
    #[error("{message}")]
    Denied { message: String },
    /// The Writer or its data is damaged, or it violates the protocol. This needs manual
    /// investigation.
    #[error("{message}")]
    Internal { message: String },
}

impl AdminError {
    /// Returns whether the same call may succeed later without intervention.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Unavailable { .. })
    }

    fn internal(message: &str) -> Self {
        Self::Internal {
            message: message.to_owned(),
        }
    }

    fn from_refusal(refusal: Refusal) -> Self {
        let reason = refusal.reason();
        let mut message = refusal.message;
        message.truncate(message.floor_char_boundary(REMOTE_TEXT_BYTES_MAX));
        message.shrink_to_fit();
        match reason {
            Reason::NotLeader
            | Reason::Unavailable
            | Reason::WalFull
            | Reason::StaleTerm
            | Reason::Dropped => {
                let retry_after = Duration::from_millis(refusal.retry_after_ms.into());
                Self::Unavailable {
                    message,
                    retry_after,
                }
            }
            Reason::ResourceExhausted => Self::ShareExhausted { message },
            Reason::NotFound => Self::NotFound { message },
            Reason::AlreadyExists | Reason::StreamRecreated => Self::Conflict { message },
            Reason::WrongCluster => Self::OtherCluster { message },
            Reason::Invalid
            | Reason::Closed
            | Reason::TooManyProducers
            | Reason::Trimmed
            | Reason::AheadOfStream
            | Reason::EpochUnknown
            | Reason::EpochChanged => Self::Invalid { message },
            Reason::Unimplemented => Self::Unimplemented { message },
            Reason::Denied => Self::Denied { message },
            Reason::Unspecified
            | Reason::WrongOffset
            | Reason::ProducerFenced
            | Reason::OutOfOrder
            | Reason::UnknownProducer
            | Reason::WriterRecovered
            | Reason::KeyChanged
            | Reason::WrongCursor
            | Reason::TooManyCursors
            | Reason::CursorsLost
            | Reason::SessionBroken
            | Reason::Damaged
            | Reason::Internal => Self::Internal { message },
        }
    }
}
