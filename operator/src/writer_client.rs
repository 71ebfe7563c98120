//! The operator's connections to Writers, which it calls with the shared [`admin`] client.
//!
//! Replicas are addressed through the headless Service, so that they are reachable while they are
//! not ready, and must present the identity of the expected Writer. Calls time out after a few
//! seconds and are retried by the controllers.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_crds::subscription::STATUS_STREAMS_MAX;
use pyramid_crds::writer::pod_name;
use pyramid_membership::admin::{self, Caller, DeclaredStream, Request};
use pyramid_membership::plan::Step;
use pyramid_protocol::limits::{CONFIG_PAGE_BYTES_MAX, MESSAGE_BYTES_MAX};
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{OperatorTerm, SpiffeId};
use pyramid_runtime::net::{self, Connect, TcpConnect};
use pyramid_runtime::text::truncate;
use pyramid_tls::Tls;
use tokio::sync::Notify;
use tonic::transport::Channel;

use crate::metrics::Metrics;

/// The port on which replicas serve `Admin`.
pub(crate) const ADMIN_PORT: u16 = 7402;
/// The timeout for one call, including connection setup.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of a response, except for `ListSubscriptionStats`. An empty message takes two
/// bytes on the wire, and a hundred times as much once it is decoded.
const RESPONSE_BYTES_MAX: usize = CONFIG_PAGE_BYTES_MAX;
/// The part of a Writer's or pusher's message that is cached, logged and shown in a status.
pub(crate) const REMOTE_TEXT_BYTES_MAX: usize = 1 << 10;

/// A pool of connections to Writer replicas. Clones share the pool.
#[derive(Clone)]
pub(crate) struct WriterPool {
    shared: Arc<WriterPoolInner>,
}

struct WriterPoolInner {
    dial: Dialer,
    cluster_domain: String,
    metrics: Metrics,
    /// The operator's term, which is 0 until this replica leads.
    term: AtomicU64,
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
#[derive(Clone, Debug)]
pub(crate) struct ReplicaClient {
    client: admin::Client,
    route: Arc<Route>,
}

/// The way to one replica, which reports the outcomes of its calls to the pool.
#[derive(Debug)]
struct Route {
    writers: WriterPool,
    address: String,
    /// The key in `leaders`, if the replica is called because it is believed to lead.
    leader_of: Option<String>,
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
            term: AtomicU64::default(),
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
        self.shared.term.store(term.get(), Ordering::Release);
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
        self.open(namespace, writer, leader.ordinal, Some(key))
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
        self.open(namespace, writer, ordinal, None)
    }

    fn open(
        &self,
        namespace: &str,
        writer: &str,
        ordinal: usize,
        leader_of: Option<String>,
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
        let route = Arc::new(Route {
            writers: self.clone(),
            address,
            leader_of,
        });
        let rpc = AdminClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
        let client = admin::Client::from(rpc)
            .with_timeout(CALL_TIMEOUT)
            .with_response_bytes_max(RESPONSE_BYTES_MAX)
            .with_caller(Arc::<Route>::clone(&route));
        Ok(ReplicaClient { client, route })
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
    /// Calls the method that takes this request.
    pub(crate) async fn call<R: Request>(&self, request: R) -> Result<R::Response, AdminError> {
        self.finish(self.client.call(request)).await
    }

    /// Returns the identity and state of the replica in the Pod with this UID. Replicas respond to
    /// this call in every state.
    pub(crate) async fn get_info(&self, pod_uid: &str) -> Result<pb::GetInfoResponse, AdminError> {
        let info = self.call(pb::GetInfoRequest {}).await?;
        if !info.instance_id.is_empty() && info.instance_id != pod_uid {
            self.route.drop_connection();
            return Err(self
                .route
                .unreachable("the address still leads to another Pod"));
        }
        Ok(info)
    }

    /// Makes the call of a step that was planned from `leader`, and describes its effect.
    pub(crate) async fn change_members(
        &self,
        leader: &pb::GetInfoResponse,
        step: Step,
    ) -> Result<String, AdminError> {
        self.finish(self.client.take_step(leader, step)).await
    }

    /// Declares streams and returns one result for each, in request order.
    pub(crate) async fn put_streams(
        &self,
        cluster_id: [u8; 16],
        streams: Vec<pb::PutStream>,
    ) -> Result<Vec<Result<DeclaredStream, AdminError>>, AdminError> {
        let call = self.client.put_streams(cluster_id.to_vec().into(), streams);
        let results = self.finish(call).await?.into_iter();
        Ok(results
            .map(|it| it.map_err(AdminError::from_refusal))
            .collect())
    }

    /// Deletes a stream permanently. Its objects stay in the bucket for the recovery window. The
    /// call is idempotent.
    pub(crate) async fn delete_stream(
        &self,
        cluster_id: [u8; 16],
        name: &str,
        stream_id: u64,
    ) -> Result<(), AdminError> {
        let request = pb::DeleteStreamRequest {
            cluster_id: cluster_id.to_vec().into(),
            name: name.to_owned(),
            stream_id,
        };
        self.call(request).await.map(drop)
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
        let request = pb::SetClosedRequest {
            cluster_id: cluster_id.to_vec().into(),
            name: name.to_owned(),
            stream_id,
            closed,
            for_good,
        };
        self.call(request).await.map(drop)
    }

    /// Declares subscriptions and returns one result for each, in request order.
    pub(crate) async fn put_subscriptions(
        &self,
        cluster_id: [u8; 16],
        subscriptions: Vec<pb::PutSubscription>,
    ) -> Result<Vec<Result<(), AdminError>>, AdminError> {
        let call = self
            .client
            .put_subscriptions(cluster_id.to_vec().into(), subscriptions);
        let refusals = self.finish(call).await?.into_iter();
        Ok(refusals
            .map(|it| it.map(AdminError::from_refusal).map_or(Ok(()), Err))
            .collect())
    }

    /// Returns the streams that a subscription lists.
    pub(crate) async fn subscription_streams(&self, name: &str) -> Result<Vec<String>, AdminError> {
        let name = name.to_owned();
        let response = self.call(pb::GetSubscriptionRequest { name }).await?;
        Ok(response.subscription.unwrap_or_default().streams)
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
        self.call(request).await.map(drop)
    }

    /// See [`admin::Client::list_config`].
    pub(crate) async fn list_config(
        &self,
        mut on_page: impl FnMut(Vec<pb::ConfiguredObject>) + Send,
    ) -> Result<(), AdminError> {
        self.finish(self.client.list_config(&mut on_page)).await
    }

    /// Passes the statistics of each subscription to `on_stats`. Only one page is in memory at a
    /// time. After an error, the statistics received so far are incomplete.
    pub(crate) async fn list_subscription_stats(
        &self,
        mut on_stats: impl FnMut(&pb::SubscriptionStats) + Send,
    ) -> Result<(), AdminError> {
        let request = pb::ListSubscriptionStatsRequest {
            streams_max: STATUS_STREAMS_MAX.try_into().unwrap_or_default(),
            ..pb::ListSubscriptionStatsRequest::default()
        };
        let mut on_page = |page: Vec<pb::SubscriptionStats>| page.iter().for_each(&mut on_stats);
        self.finish(self.client.list_subscription_stats(request, &mut on_page))
            .await
    }

    async fn finish<T>(&self, call: admin::Call<'_, T>) -> Result<T, AdminError> {
        call.await.map_err(|error| self.route.classify(error))
    }
}

impl Route {
    fn classify(&self, error: admin::Error) -> AdminError {
        if error.is_unreachable() {
            return self.unreachable(&error.refusal.message);
        }
        AdminError::from_refusal(error.refusal)
    }

    fn unreachable(&self, message: &str) -> AdminError {
        AdminError::Unreachable {
            address: self.address.clone(),
            message: truncate(message, REMOTE_TEXT_BYTES_MAX).to_owned(),
        }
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

    /// Forces the next call to reconnect, which resolves the name again and presents the operator's
    /// current certificate.
    fn drop_connection(&self) {
        self.writers.shared.channels.lock().remove(&self.address);
    }
}

impl Caller for Route {
    fn term(&self) -> Option<OperatorTerm> {
        let term = OperatorTerm::new(self.writers.shared.term.load(Ordering::Acquire));
        (term != OperatorTerm::default()).then_some(term)
    }

    fn on_result(&self, method: &'static str, error: Option<&admin::Error>) {
        let metrics = &self.writers.shared.metrics;
        metrics.record_admin_call(method, error.is_none());
        let Some(error) = error else { return };
        if !error.is_from_writer {
            self.drop_connection();
        }
        if self.classify(error.clone()).is_transient() {
            self.report_leader_failure();
        }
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
