//! [`Writers`]: calls to the `Admin` service of Writers.
//!
//! A replica is called by its name in the headless Service, so that one which is not ready can be
//! asked too, and only under the identity of exactly that Writer. A call waits a few seconds at
//! most: the controllers come again.
//!
//! A Writer may run an image of a tenant, so that its answers are limited in time and size. An empty message
//! has two bytes, and a hundred times as many once it is decoded.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::limits::{MESSAGE_BYTES_MAX, STATS_BYTES_MAX};
use pyramid_protocol::net::{self, Connect, TcpConnect};
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::put_stream_result::Result as PutResult;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::refusal::TRAILER;
use pyramid_protocol::{OperatorTerm, SpiffeId};
use pyramid_tls::Tls;
use tokio::time::{Instant, timeout};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::metrics::{AdminCall, Metrics};

/// Where replicas serve `Admin`.
pub(crate) const ADMIN_PORT: u16 = 7402;
/// One call, connecting included.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest answer, except that of `WatchStats`. Unit: bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Objects that one call of `ListConfig` asks for. As many with the longest names that Kubernetes allows have
/// less than [`ANSWER_BYTES_MAX`].
const PAGE_OBJECTS: u32 = 100;
/// All pages of a listing. Those of 100,000 streams take some seconds.
const LISTING_TIMEOUT: Duration = Duration::from_secs(30);
/// A Writer with more streams and subscriptions is given up. The operator keeps about 600 bytes of each.
const OBJECTS_MAX: usize = 200_000;

/// Opens connections to replicas; clones share them.
#[derive(Clone)]
pub(crate) struct Writers {
    shared: Arc<Shared>,
}

struct Shared {
    dial: Dial,
    cluster_domain: String,
    metrics: Metrics,
    term: Term,
    /// One connection per `host:port`, opened at the first call and again when it broke.
    channels: Mutex<HashMap<String, Channel>>,
}

/// The term that calls tell, from when on this replica leads; 0 before.
#[derive(Clone, Debug, Default)]
struct Term(Arc<AtomicU64>);

impl Interceptor for Term {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let term = OperatorTerm::new(self.0.load(Ordering::Acquire));
        if term != OperatorTerm::default() {
            term.put(request.metadata_mut());
        }
        Ok(request)
    }
}

/// How a replica is reached.
enum Dial {
    /// As the operator, and only if it is the Writer that was meant.
    Tls(Tls),
    /// Whoever answers. For tests.
    #[cfg(test)]
    Plain(Arc<dyn Connect>),
}

/// One replica, to make calls on. Cheap to make; none is kept.
#[derive(Clone)]
pub(crate) struct Replica {
    writers: Writers,
    calls: AdminClient<InterceptedService<Channel, Term>>,
    address: String,
}

/// A stream that was declared.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PutStreamOutcome {
    /// As it is now.
    pub(crate) stream: pb::StreamInfo,
    /// Made by this call.
    pub(crate) created: bool,
}

impl fmt::Debug for Writers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writers").finish_non_exhaustive()
    }
}

impl Writers {
    /// `tls` is the operator's own identity, `cluster_domain` the DNS domain of the cluster.
    pub(crate) fn new(tls: &Tls, cluster_domain: &str, metrics: Metrics) -> Self {
        Self::of(Dial::Tls(tls.clone()), cluster_domain, metrics)
    }

    /// Reaches whoever `connect` does, without any proof.
    #[cfg(test)]
    pub(crate) fn plain(connect: Arc<dyn Connect>) -> Self {
        Self::of(Dial::Plain(connect), "k8s.test", Metrics::default())
    }

    fn of(dial: Dial, cluster_domain: &str, metrics: Metrics) -> Self {
        let (term, channels) = (Term::default(), Mutex::default());
        let cluster_domain = cluster_domain.to_owned();
        Self { shared: Arc::new(Shared { dial, cluster_domain, metrics, term, channels }) }
    }

    /// This process leads: its calls say so from now on.
    pub(crate) fn lead(&self, term: OperatorTerm) {
        self.shared.term.0.store(term.get(), Ordering::Release);
    }

    /// The replica `<writer>-writer-<ordinal>`.
    pub(crate) fn replica(
        &self,
        namespace: &str,
        writer: &str,
        ordinal: u32,
    ) -> Result<Replica, AdminError> {
        let name = || AdminError::InvalidName {
            namespace: namespace.to_owned(),
            writer: writer.to_owned(),
        };
        let host = self.peers_host(namespace, writer);
        let address = format!("{writer}-writer-{ordinal}.{host}:{ADMIN_PORT}");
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
        Ok(Replica { writers: self.clone(), calls, address })
    }

    /// Closes the connections to a Writer that is gone.
    pub(crate) fn forget(&self, namespace: &str, writer: &str) {
        let end = format!(".{}", self.peers_host(namespace, writer));
        self.shared.channels.lock().retain(|address, _| {
            address.rsplit_once(':').is_none_or(|(host, _port)| !host.ends_with(&end))
        });
    }

    fn connect(&self, namespace: &str, writer: &str) -> Option<Arc<dyn Connect>> {
        match &self.shared.dial {
            Dial::Tls(tls) => {
                let domain = tls.identity().trust_domain().to_owned();
                let identity = SpiffeId::writer(&domain, namespace, writer).ok()?;
                Some(Arc::new(tls.connect(Arc::new(TcpConnect)).expecting(identity)))
            }
            #[cfg(test)]
            Dial::Plain(connect) => Some(Arc::clone(connect)),
        }
    }

    /// Host of all replicas of a Writer. With the cluster's domain: the resolver does not add it if the
    /// operator's Pod has few `ndots`.
    fn peers_host(&self, namespace: &str, writer: &str) -> String {
        format!("{writer}-writer-peers.{namespace}.svc.{}", self.shared.cluster_domain)
    }
}

impl Replica {
    /// What it is and does; answered in every state.
    pub(crate) async fn get_info(&self) -> Result<pb::GetInfoResponse, AdminError> {
        self.call(AdminCall::GetInfo, self.calls.clone().get_info(pb::GetInfoRequest {})).await
    }

    /// Founds a cluster of one voter; its node id. Again with the same id changes nothing.
    pub(crate) async fn bootstrap(&self, cluster_id: [u8; 16]) -> Result<u64, AdminError> {
        let request = pb::BootstrapRequest { cluster_id: cluster_id.to_vec().into() };
        Ok(self.call(AdminCall::Bootstrap, self.calls.clone().bootstrap(request)).await?.node_id)
    }

    /// Has an empty replica get the data of a cluster from the object store. It continues by itself, and
    /// [`Self::get_info`] reports how. `release_streams`: the Kubernetes objects that have declared the
    /// streams are gone. Again with the same id changes nothing.
    pub(crate) async fn recover(
        &self,
        cluster_id: [u8; 16],
        release_streams: bool,
    ) -> Result<(), AdminError> {
        let cluster_id = cluster_id.to_vec().into();
        let request = pb::RecoverRequest { cluster_id, release_streams };
        let pb::RecoverResponse {} =
            self.call(AdminCall::Recover, self.calls.clone().recover(request)).await?;
        Ok(())
    }

    /// Declares streams; one result for each, in their order.
    pub(crate) async fn put_streams(
        &self,
        cluster_id: [u8; 16],
        streams: Vec<pb::PutStream>,
    ) -> Result<Vec<Result<PutStreamOutcome, AdminError>>, AdminError> {
        let requested = streams.len();
        let request = pb::PutStreamsRequest { cluster_id: cluster_id.to_vec().into(), streams };
        let results = self
            .call(AdminCall::PutStreams, self.calls.clone().put_streams(request))
            .await?
            .results;
        if results.len() != requested {
            return Err(AdminError::internal("the Writer answered for another number of streams"));
        }
        let results =
            results.into_iter().map(|pb::PutStreamResult { result, created }| match result {
                Some(PutResult::Stream(stream)) => Ok(PutStreamOutcome { stream, created }),
                Some(PutResult::Refused(refusal)) => Err(AdminError::from_refusal(refusal)),
                None => Err(AdminError::internal("the Writer answered nothing about a stream")),
            });
        Ok(results.collect())
    }

    /// Deletes a stream for good; how many of its objects are still in the bucket. Asked again
    /// until it is none.
    pub(crate) async fn delete_stream(
        &self,
        cluster_id: [u8; 16],
        name: &str,
        stream_id: u64,
    ) -> Result<u64, AdminError> {
        let cluster_id = cluster_id.to_vec().into();
        let request = pb::DeleteStreamRequest { cluster_id, name: name.to_owned(), stream_id };
        Ok(self
            .call(AdminCall::DeleteStream, self.calls.clone().delete_stream(request))
            .await?
            .objects_left)
    }

    /// Closes a stream for appends, or opens it again.
    pub(crate) async fn set_closed(
        &self,
        cluster_id: [u8; 16],
        name: &str,
        stream_id: u64,
        closed: bool,
    ) -> Result<(), AdminError> {
        let cluster_id = cluster_id.to_vec().into();
        let name = name.to_owned();
        let request = pb::SetClosedRequest { cluster_id, name, stream_id, closed };
        let pb::SetClosedResponse {} =
            self.call(AdminCall::SetClosed, self.calls.clone().set_closed(request)).await?;
        Ok(())
    }

    /// Declares subscriptions; one result for each, in their order.
    pub(crate) async fn put_subscriptions(
        &self,
        cluster_id: [u8; 16],
        subscriptions: Vec<pb::PutSubscription>,
    ) -> Result<Vec<Result<(), AdminError>>, AdminError> {
        let requested = subscriptions.len();
        let cluster_id = cluster_id.to_vec().into();
        let request = pb::PutSubscriptionsRequest { cluster_id, subscriptions };
        let results = self
            .call(AdminCall::PutSubscriptions, self.calls.clone().put_subscriptions(request))
            .await?
            .results;
        if results.len() != requested {
            return Err(AdminError::internal(
                "the Writer answered for another number of subscriptions",
            ));
        }
        let results = results.into_iter().map(|pb::PutSubscriptionResult { refused }| {
            refused.map_or(Ok(()), |refusal| Err(AdminError::from_refusal(refusal)))
        });
        Ok(results.collect())
    }

    /// Removes a subscription that `object` has declared.
    ///
    /// # Errors
    ///
    /// As [`AdminError`] says; [`AdminError::Conflict`] if another object has declared the name since.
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
            .call(AdminCall::DeleteSubscription, self.calls.clone().delete_subscription(request))
            .await?;
        Ok(())
    }

    /// Passes all that is declared to `take_in`, page by page.
    ///
    /// # Errors
    ///
    /// As [`AdminError`] says. The pages before the error were taken in; what is absent in them may be there.
    pub(crate) async fn list_config(
        &self,
        on_page: impl FnMut(Vec<pb::ConfiguredObject>),
    ) -> Result<(), AdminError> {
        let listed = timeout(LISTING_TIMEOUT, Box::pin(self.list_pages(on_page))).await;
        listed.unwrap_or_else(|_elapsed| {
            let message = format!("its listing did not end within {LISTING_TIMEOUT:?}");
            Err(AdminError::Unreachable { address: self.address.clone(), message })
        })
    }

    async fn list_pages(
        &self,
        mut on_page: impl FnMut(Vec<pb::ConfiguredObject>),
    ) -> Result<(), AdminError> {
        let mut count = 0;
        let mut after = String::new();
        loop {
            let mut calls = self.calls.clone();
            let request = pb::ListConfigRequest { after, limit: PAGE_OBJECTS };
            let page = self.call(AdminCall::ListConfig, calls.list_config(request)).await?;
            count += page.objects.len();
            if count > OBJECTS_MAX {
                return Err(AdminError::internal("the Writer lists more than 200,000 objects"));
            }
            on_page(page.objects);
            if page.next.is_empty() {
                return Ok(());
            }
            after = page.next;
        }
    }

    /// Numbers of the Writer and what attached pushers say, once.
    pub(crate) async fn stats(&self) -> Result<pb::WatchStatsResponse, AdminError> {
        let mut calls = self.calls.clone().max_decoding_message_size(STATS_BYTES_MAX);
        let first = async move {
            let mut stats = calls.watch_stats(pb::WatchStatsRequest::default()).await?.into_inner();
            let first = stats.message().await?;
            Ok(Response::new(first))
        };
        let first = self.call(AdminCall::WatchStats, first).await?;
        first.ok_or_else(|| AdminError::internal("the Writer ended its numbers before the first"))
    }

    async fn call<T>(
        &self,
        call: AdminCall,
        response: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, AdminError> {
        let start = Instant::now();
        let result = self.send(response).await;
        self.writers.shared.metrics.admin_called(call, result.is_ok(), start.elapsed());
        result
    }

    async fn send<T>(
        &self,
        response: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, AdminError> {
        let unreachable =
            |message: String| AdminError::Unreachable { address: self.address.clone(), message };
        let status = match timeout(CALL_TIMEOUT, response).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => status,
            Err(_elapsed) => {
                self.drop_connection();
                return Err(unreachable(format!("nothing within {CALL_TIMEOUT:?}")));
            }
        };
        if status.metadata().get_bin(TRAILER).is_some() {
            return Err(AdminError::from_refusal(Refusal::from_status(&status)));
        }
        // The network, or a program that is not a Writer of ours.
        self.drop_connection();
        let refusal = Refusal::from_status(&status);
        if refusal.reason() == Reason::Unavailable {
            let cause = pyramid_protocol::text::error_chain(&status);
            return Err(unreachable(cause));
        }
        Err(AdminError::from_refusal(refusal))
    }

    /// The next call opens a new connection: it resolves the name again, and shows our newest
    /// certificate.
    fn drop_connection(&self) {
        self.writers.shared.channels.lock().remove(&self.address);
    }
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").field("address", &self.address).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;

/// Why a call did not do what was asked; each says what its caller does next.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AdminError {
    /// The names make no identity or address: nobody can have a Writer of this name.
    #[error("{namespace}/{writer} is not the name of a Writer")]
    InvalidName { namespace: String, writer: String },
    /// No answer. It may have had its effect all the same. Ask again later.
    #[error("no answer from {address}: {message}")]
    Unreachable { address: String, message: String },
    /// It starts, has no leader, has too much to do, or was called by a later leader of the operator:
    /// then this process learns soon that it does not lead. Ask again later.
    #[error("the Writer cannot do it now: {message}")]
    Unavailable { message: String, retry_after: Duration },
    /// There is no such stream, subscription or object.
    #[error("{message}")]
    NotFound { message: String },
    /// Another object or a newer generation has declared the name. Read again and decide again.
    #[error("{message}")]
    Conflict { message: String },
    /// It belongs to another cluster id: its volume is not the one we know.
    #[error("{message}")]
    OtherCluster { message: String },
    /// The request can never be right. A person changes the object.
    #[error("{message}")]
    Invalid { message: String },
    /// The build of this Writer does not know the call.
    #[error("{message}")]
    Unimplemented { message: String },
    /// The operator may not call it: its certificate is not believed.
    #[error("{message}")]
    Denied { message: String },
    /// The Writer or its data are broken, or it breaks the rules of the calls. A person looks.
    #[error("{message}")]
    Internal { message: String },
}

impl AdminError {
    /// Whether the same call may succeed later, without anybody changing anything.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Unavailable { .. })
    }

    fn internal(message: &str) -> Self {
        Self::Internal { message: message.to_owned() }
    }

    fn from_refusal(refusal: Refusal) -> Self {
        let reason = refusal.reason();
        let message = refusal.message;
        match reason {
            Reason::NotLeader
            | Reason::Unavailable
            | Reason::ResourceExhausted
            | Reason::WalFull
            | Reason::Fenced
            | Reason::Dropped => {
                let retry_after = Duration::from_millis(refusal.retry_after_ms.into());
                Self::Unavailable { message, retry_after }
            }
            Reason::NotFound => Self::NotFound { message },
            Reason::AlreadyExists | Reason::StreamRecreated | Reason::StaleRevision => {
                Self::Conflict { message }
            }
            Reason::Foreign => Self::OtherCluster { message },
            Reason::Invalid
            | Reason::Closed
            | Reason::TooManyProducers
            | Reason::Trimmed
            | Reason::BeyondNext
            | Reason::EpochChanged => Self::Invalid { message },
            Reason::Unimplemented => Self::Unimplemented { message },
            Reason::Denied => Self::Denied { message },
            Reason::Unspecified
            | Reason::WrongOffset
            | Reason::OutOfOrder
            | Reason::UnknownProducer
            | Reason::SessionBroken
            | Reason::Damaged
            | Reason::Internal => Self::Internal { message },
        }
    }
}
