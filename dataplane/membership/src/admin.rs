//! The client for the `Admin` service of one replica, which the CLI and the operator share.
//!
//! A Writer may run a tenant's image, so its responses are limited in time and size, and checked.
//! The client makes one attempt. The caller decides which replica to call, and when to retry.
//!
//! Every future is boxed, so that its code is generated here and not in each program.

use std::error::Error as _;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use pyramid_protocol::OperatorTerm;
use pyramid_protocol::limits::STATS_BYTES_MAX;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::put_stream_result::Result as PutResult;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::text::error_chain;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::plan::Step;

/// The default timeout of a call. Adopting a replica creates its log, which may take this long.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A replica that does not report its status within this time counts as unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// The default maximum size of a response, which is also that of gRPC.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The number of objects in a page of `ListConfig`. The Writer ends a page of large objects earlier.
pub const PAGE_OBJECTS: u32 = 70;
/// A listing fails above this many streams and subscriptions. Each takes about 600 bytes of memory.
pub const OBJECTS_MAX: usize = 200_000;
/// The timeout for all pages of a listing. 100,000 streams take 1,429 calls in sequence, which is
/// a few seconds on an idle Writer and much longer on a busy one.
pub const LISTING_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for all pages of subscription statistics.
pub const STATS_TIMEOUT: Duration = Duration::from_secs(30);

/// A call in progress.
pub type Call<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// A failed call.
#[derive(Clone, Debug, PartialEq)]
pub struct Error {
    /// The Writer's refusal, or one that was inferred from the failure.
    pub refusal: Refusal,
    /// Whether a Writer has responded. Otherwise the network or another server has caused the error.
    pub is_from_writer: bool,
}

impl Error {
    /// Returns whether no response has arrived. The call may still have taken effect.
    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        !self.is_from_writer && self.refusal.reason() == Reason::Unavailable
    }

    fn timeout(what: &str, limit: Duration) -> Self {
        Status::deadline_exceeded(format!("{what} timed out after {limit:?}")).into()
    }

    fn invalid_response(message: &str) -> Self {
        Refusal::new(Reason::Internal, message).into()
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Self {
            refusal,
            is_from_writer: true,
        }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        if let Some(refusal) = Refusal::from_trailer(&status) {
            return refusal.into();
        }
        let mut refusal = Refusal::from_status(&status);
        if let Some(cause) = status
            .source()
            .filter(|_| refusal.reason() == Reason::Unavailable)
        {
            refusal.message = error_chain(cause);
        }
        Self {
            refusal,
            is_from_writer: false,
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        if error.is_unreachable() {
            return Self::unavailable(error.refusal.message);
        }
        error.refusal.into_status()
    }
}

/// A program that takes part in each call of its [`Client`].
pub trait Caller: fmt::Debug + Send + Sync {
    /// Returns the term with which the Writer fences a deposed operator, if there is one.
    fn term(&self) -> Option<OperatorTerm>;

    /// Receives the outcome of each call. `method` is one of [`METHODS`].
    fn on_result(&self, method: &'static str, error: Option<&Error>);
}

/// The request of one method of the service.
pub trait Request: Clone + Send + 'static {
    /// The response of that method.
    type Response: Send + 'static;

    /// Sends the request. See [`Client::call`].
    fn send(self, client: Client) -> Call<'static, Self::Response>;
}

/// Implements [`Request`] for the request of each method, and lists the methods.
macro_rules! methods {
    ($($name:ident: $method:ident($request:ident) -> $response:ident;)+) => {
        /// The names of all methods.
        pub const METHODS: &[&str] = &[$(stringify!($name)),+];

        $(impl Request for pb::$request {
            type Response = pb::$response;

            fn send(self, client: Client) -> Call<'static, Self::Response> {
                Box::pin(async move {
                    let mut rpc = client.rpc.clone();
                    let response = rpc.$method(client.with_term(self));
                    client.receive(stringify!($name), response).await
                })
            }
        })+
    };
}

methods! {
    GetInfo: get_info(GetInfoRequest) -> GetInfoResponse;
    Bootstrap: bootstrap(BootstrapRequest) -> BootstrapResponse;
    Recover: recover(RecoverRequest) -> RecoverResponse;
    SetDrained: set_drained(SetDrainedRequest) -> SetDrainedResponse;
    EndRecoveryWindow: end_recovery_window(EndRecoveryWindowRequest) -> EndRecoveryWindowResponse;
    CheckApplied: check_applied(CheckAppliedRequest) -> CheckAppliedResponse;
    DiscardEpoch: discard_epoch(DiscardEpochRequest) -> DiscardEpochResponse;
    ConfirmKek: confirm_kek(ConfirmKekRequest) -> ConfirmKekResponse;
    PutStreams: put_streams(PutStreamsRequest) -> PutStreamsResponse;
    GetStreamConfig: get_stream_config(GetStreamConfigRequest) -> GetStreamConfigResponse;
    DeleteStream: delete_stream(DeleteStreamRequest) -> DeleteStreamResponse;
    SetClosed: set_closed(SetClosedRequest) -> SetClosedResponse;
    RemoveProducers: remove_producers(AdminRemoveProducersRequest) -> RemoveProducersResponse;
    ListCursors: list_cursors(ListCursorsRequest) -> ListCursorsResponse;
    ChangeCursors: change_cursors(AdminChangeCursorsRequest) -> ChangeCursorsResponse;
    PutSubscriptions: put_subscriptions(PutSubscriptionsRequest) -> PutSubscriptionsResponse;
    GetSubscription: get_subscription(GetSubscriptionRequest) -> GetSubscriptionResponse;
    ListSubscriptionStats: list_subscription_stats(ListSubscriptionStatsRequest) -> ListSubscriptionStatsResponse;
    DeleteSubscription: delete_subscription(DeleteSubscriptionRequest) -> DeleteSubscriptionResponse;
    Replay: replay(AdminReplayRequest) -> ReplayResponse;
    ListConfig: list_config(ListConfigRequest) -> ListConfigResponse;
    Adopt: adopt(AdoptRequest) -> AdoptResponse;
    TransferLeadership: transfer_leadership(TransferLeadershipRequest) -> TransferLeadershipResponse;
    AddLearner: add_learner(AddLearnerRequest) -> AddLearnerResponse;
    RemoveLearner: remove_learner(RemoveLearnerRequest) -> RemoveLearnerResponse;
    ChangeMembership: change_membership(ChangeMembershipRequest) -> ChangeMembershipResponse;
    SetAddress: set_address(SetAddressRequest) -> SetAddressResponse;
    SetFeatureLevel: set_feature_level(SetFeatureLevelRequest) -> SetFeatureLevelResponse;
    ContinueFromSurvivor: continue_from_survivor(ContinueFromSurvivorRequest) -> ContinueFromSurvivorResponse;
}

/// A stream that was declared.
#[derive(Clone, Debug, PartialEq)]
pub struct DeclaredStream {
    /// The stream after the call.
    pub stream: pb::StreamInfo,
    /// Whether this call has created it.
    pub created: bool,
}

/// A cheap handle for calling one replica.
#[derive(Clone, Debug)]
pub struct Client {
    rpc: AdminClient<Channel>,
    timeout: Duration,
    response_bytes_max: usize,
    caller: Option<Arc<dyn Caller>>,
}

impl From<AdminClient<Channel>> for Client {
    fn from(rpc: AdminClient<Channel>) -> Self {
        Self {
            rpc,
            timeout: CALL_TIMEOUT,
            response_bytes_max: RESPONSE_BYTES_MAX,
            caller: None,
        }
    }
}

impl Client {
    /// Sets the timeout of each call, which includes the setup of the connection.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the maximum size of a response. A page of statistics may always have its usual size.
    #[must_use]
    pub fn with_response_bytes_max(self, response_bytes_max: usize) -> Self {
        Self {
            rpc: self.rpc.max_decoding_message_size(response_bytes_max),
            response_bytes_max,
            ..self
        }
    }

    /// Lets `caller` take part in each call.
    #[must_use]
    pub fn with_caller(self, caller: Arc<dyn Caller>) -> Self {
        Self {
            caller: Some(caller),
            ..self
        }
    }

    /// Calls the method that takes this request.
    pub fn call<R: Request>(&self, request: R) -> Call<'static, R::Response> {
        request.send(self.clone())
    }

    /// Returns the status of the replica, which it reports at once in every state.
    pub fn fetch_status(&self) -> Call<'static, pb::GetInfoResponse> {
        pb::GetInfoRequest {}.send(self.clone().with_timeout(STATUS_TIMEOUT))
    }

    /// Declares streams, and returns one result for each, in request order.
    pub fn put_streams(
        &self,
        cluster_id: Bytes,
        streams: Vec<pb::PutStream>,
    ) -> Call<'static, Vec<Result<DeclaredStream, Refusal>>> {
        let count = streams.len();
        let response = self.call(pb::PutStreamsRequest {
            cluster_id,
            streams,
        });
        Box::pin(async move {
            let results = response.await?.results.into_iter();
            let results =
                results.filter_map(|pb::PutStreamResult { result, created }| match result? {
                    PutResult::Stream(stream) => Some(Ok(DeclaredStream { stream, created })),
                    PutResult::Refused(refusal) => Some(Err(refusal)),
                });
            expect_results(results.collect(), count)
        })
    }

    /// Declares subscriptions, and returns the refusal of each one, in request order.
    pub fn put_subscriptions(
        &self,
        cluster_id: Bytes,
        subscriptions: Vec<pb::PutSubscription>,
    ) -> Call<'static, Vec<Option<Refusal>>> {
        let count = subscriptions.len();
        let response = self.call(pb::PutSubscriptionsRequest {
            cluster_id,
            subscriptions,
        });
        Box::pin(async move {
            let results = response.await?.results.into_iter();
            expect_results(results.map(|it| it.refused).collect(), count)
        })
    }

    /// Lists all declarations, sorted by name, and passes each page to `on_page`. After an error the
    /// pages received so far are incomplete, so a missing name does not imply a deletion.
    pub fn list_config<'a>(
        &'a self,
        on_page: &'a mut (dyn FnMut(Vec<pb::ConfiguredObject>) + Send),
    ) -> Call<'a, ()> {
        let pages = async move {
            let mut count = 0;
            let mut after = String::new();
            loop {
                let limit = PAGE_OBJECTS;
                let page = self.call(pb::ListConfigRequest { after, limit }).await?;
                count += page.objects.len();
                check_object_count(count)?;
                on_page(page.objects);
                if page.next.is_empty() {
                    return Ok(());
                }
                after = page.next;
            }
        };
        Box::pin(within(
            LISTING_TIMEOUT,
            "listing the Writer's objects",
            pages,
        ))
    }

    /// Passes each page of the requested statistics to `on_page`. After an error, the pages received
    /// so far are incomplete.
    pub fn list_subscription_stats<'a>(
        &'a self,
        mut request: pb::ListSubscriptionStatsRequest,
        on_page: &'a mut (dyn FnMut(Vec<pb::SubscriptionStats>) + Send),
    ) -> Call<'a, ()> {
        let bytes_max = self.response_bytes_max.max(STATS_BYTES_MAX);
        let client = self.clone().with_response_bytes_max(bytes_max);
        let pages = async move {
            let mut count = 0;
            loop {
                let page = client.call(request.clone()).await?;
                count += page.subscriptions.len();
                check_object_count(count)?;
                let last = page.subscriptions.last().map(|last| last.name.clone());
                on_page(page.subscriptions);
                if !page.more {
                    return Ok(());
                }
                request.after = last.filter(|last| *last > request.after).ok_or_else(|| {
                    Error::invalid_response("the Writer's statistics do not advance")
                })?;
            }
        };
        Box::pin(within(STATS_TIMEOUT, "listing the statistics", pages))
    }

    /// Makes the call of a step, and describes its effect. The client must lead to the empty replica
    /// for [`Step::Adopt`], and otherwise to the replica that has sent `leader`.
    pub fn take_step(&self, leader: &pb::GetInfoResponse, step: Step) -> Call<'_, String> {
        let cluster_id = leader.cluster_id.clone();
        let expected_config_index = leader.config_index;
        Box::pin(async move {
            Ok(match step {
                Step::Done | Step::Wait(_) | Step::Blocked(_) | Step::Wipe(_) => String::new(),
                Step::SetAddress(replica) => {
                    let text = format!(
                        "replica {} has the address {}",
                        replica.node_id, replica.writer_address
                    );
                    self.call(pb::SetAddressRequest {
                        cluster_id,
                        replica: Some(replica),
                    })
                    .await?;
                    text
                }
                Step::RemoveLearner(node_id) => {
                    self.call(pb::RemoveLearnerRequest {
                        cluster_id,
                        node_id,
                    })
                    .await?;
                    format!("removed the learner {node_id}")
                }
                Step::Adopt { node_id, .. } => {
                    self.call(pb::AdoptRequest {
                        cluster_id,
                        node_id,
                    })
                    .await?;
                    format!("created the log of replica {node_id}")
                }
                Step::AddLearner(replica) => {
                    let text = format!(
                        "replica {} at {} is a learner",
                        replica.node_id, replica.writer_address
                    );
                    self.call(pb::AddLearnerRequest {
                        cluster_id,
                        replica: Some(replica),
                    })
                    .await?;
                    text
                }
                Step::Transfer(to) => {
                    self.call(pb::TransferLeadershipRequest { cluster_id, to })
                        .await?;
                    format!("replica {to} is the leader")
                }
                Step::ChangeVoters(voters) => {
                    let ids: Vec<String> = voters.iter().map(u64::to_string).collect();
                    self.call(pb::ChangeMembershipRequest {
                        cluster_id,
                        voters,
                        expected_config_index,
                    })
                    .await?;
                    format!("the voters are {}", ids.join(", "))
                }
            })
        })
    }

    fn with_term<R>(&self, request: R) -> tonic::Request<R> {
        let mut request = tonic::Request::new(request);
        if let Some(term) = self.caller.as_ref().and_then(|caller| caller.term()) {
            term.put(request.metadata_mut());
        }
        request
    }

    async fn receive<T>(
        &self,
        method: &'static str,
        response: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        let result = match timeout(self.timeout, response).await {
            Ok(response) => response.map(Response::into_inner).map_err(Error::from),
            Err(_elapsed) => Err(Error::timeout("the call", self.timeout)),
        };
        if let Some(caller) = &self.caller {
            caller.on_result(method, result.as_ref().err());
        }
        result
    }
}

async fn within(
    limit: Duration,
    what: &str,
    pages: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    let listed = timeout(limit, pages).await;
    listed.unwrap_or_else(|_elapsed| Err(Error::timeout(what, limit)))
}

fn expect_results<T>(results: Vec<T>, count: usize) -> Result<Vec<T>, Error> {
    if results.len() != count {
        return Err(Error::invalid_response(
            "the Writer returned the wrong number of results",
        ));
    }
    Ok(results)
}

fn check_object_count(count: usize) -> Result<(), Error> {
    if count > OBJECTS_MAX {
        return Err(Error::invalid_response(
            "the Writer lists more than 200,000 objects",
        ));
    }
    Ok(())
}
