//! Tests the client against a scripted `Admin` service over in-memory pipes.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::MutexGuard;
use prost::Message as _;
use pyramid_membership::admin::{LISTING_TIMEOUT, OBJECTS_MAX, STATS_TIMEOUT};
use pyramid_protocol::limits::STATS_BYTES_MAX;
use pyramid_protocol::pb::v1::admin_server::{Admin, AdminServer};
use pyramid_protocol::pb::v1::put_stream_result::Result as PutResult;
use pyramid_runtime::net::{AcceptedConnection, BoxIo, Peer};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::*;

const CLUSTER_ID: [u8; 16] = [7; 16];

/// The scripted responses and the recorded requests.
#[derive(Default)]
struct AdminScript {
    infos: VecDeque<Result<pb::GetInfoResponse, Status>>,
    puts: VecDeque<pb::PutStreamsResponse>,
    put_subscriptions: VecDeque<pb::PutSubscriptionsResponse>,
    pages: VecDeque<pb::ListConfigResponse>,
    /// The `after` token of each `ListConfig` and `ListSubscriptionStats` request.
    page_tokens: Vec<String>,
    stats: VecDeque<pb::ListSubscriptionStatsResponse>,
    /// The operator term of each `GetInfo` request.
    terms: Vec<Option<OperatorTerm>>,
    /// The `for_good` of each `SetClosed` request.
    for_good: Vec<bool>,
    /// Makes `GetInfo` hang.
    is_unresponsive: bool,
    /// Makes listings return another page every second, forever.
    is_endless: bool,
}

#[derive(Clone, Default)]
struct FakeAdmin(Arc<Mutex<AdminScript>>);

impl FakeAdmin {
    fn script(&self) -> MutexGuard<'_, AdminScript> {
        self.0.lock()
    }
}

fn unexpected_call<T>() -> Result<Response<T>, Status> {
    Err(Status::internal("unexpected call"))
}

#[tonic::async_trait]
impl Admin for FakeAdmin {
    async fn get_info(
        &self,
        request: Request<pb::GetInfoRequest>,
    ) -> Result<Response<pb::GetInfoResponse>, Status> {
        self.script()
            .terms
            .push(OperatorTerm::find(request.metadata()).unwrap());
        if self.script().is_unresponsive {
            std::future::pending::<()>().await;
        }
        let response = self
            .script()
            .infos
            .pop_front()
            .expect("a response is scripted for each call");
        response.map(Response::new)
    }

    async fn bootstrap(
        &self,
        request: Request<pb::BootstrapRequest>,
    ) -> Result<Response<pb::BootstrapResponse>, Status> {
        if request.into_inner().cluster_id != CLUSTER_ID.to_vec() {
            return Err(Refusal::new(Reason::WrongCluster, "wrong cluster id").into());
        }
        Ok(Response::new(pb::BootstrapResponse { node_id: 1 }))
    }

    async fn set_drained(
        &self,
        _request: Request<pb::SetDrainedRequest>,
    ) -> Result<Response<pb::SetDrainedResponse>, Status> {
        Ok(Response::new(pb::SetDrainedResponse {}))
    }

    async fn end_recovery_window(
        &self,
        _: Request<pb::EndRecoveryWindowRequest>,
    ) -> Result<Response<pb::EndRecoveryWindowResponse>, Status> {
        unexpected_call()
    }

    async fn check_applied(
        &self,
        _: Request<pb::CheckAppliedRequest>,
    ) -> Result<Response<pb::CheckAppliedResponse>, Status> {
        unexpected_call()
    }

    async fn discard_epoch(
        &self,
        _: Request<pb::DiscardEpochRequest>,
    ) -> Result<Response<pb::DiscardEpochResponse>, Status> {
        unexpected_call()
    }

    async fn replay(
        &self,
        _: Request<pb::AdminReplayRequest>,
    ) -> Result<Response<pb::ReplayResponse>, Status> {
        unexpected_call()
    }

    async fn confirm_kek(
        &self,
        _: Request<pb::ConfirmKekRequest>,
    ) -> Result<Response<pb::ConfirmKekResponse>, Status> {
        unexpected_call()
    }

    async fn recover(
        &self,
        _: Request<pb::RecoverRequest>,
    ) -> Result<Response<pb::RecoverResponse>, Status> {
        unexpected_call()
    }

    async fn put_streams(
        &self,
        _: Request<pb::PutStreamsRequest>,
    ) -> Result<Response<pb::PutStreamsResponse>, Status> {
        Ok(Response::new(
            self.script()
                .puts
                .pop_front()
                .expect("a response is scripted for each call"),
        ))
    }

    async fn get_stream_config(
        &self,
        _: Request<pb::GetStreamConfigRequest>,
    ) -> Result<Response<pb::GetStreamConfigResponse>, Status> {
        Err(Status::unimplemented("not used by the operator"))
    }

    async fn delete_stream(
        &self,
        request: Request<pb::DeleteStreamRequest>,
    ) -> Result<Response<pb::DeleteStreamResponse>, Status> {
        let objects_left = request.into_inner().stream_id;
        Ok(Response::new(pb::DeleteStreamResponse { objects_left }))
    }

    async fn set_closed(
        &self,
        request: Request<pb::SetClosedRequest>,
    ) -> Result<Response<pb::SetClosedResponse>, Status> {
        let pb::SetClosedRequest {
            closed, for_good, ..
        } = request.into_inner();
        self.script().for_good.push(for_good);
        if closed && for_good {
            return Ok(Response::new(pb::SetClosedResponse {}));
        }
        Err(Refusal::new(Reason::StreamRecreated, "wrong stream id").into())
    }

    async fn remove_producers(
        &self,
        _: Request<pb::AdminRemoveProducersRequest>,
    ) -> Result<Response<pb::RemoveProducersResponse>, Status> {
        Err(Status::unimplemented("remove_producers"))
    }

    async fn list_cursors(
        &self,
        _: Request<pb::ListCursorsRequest>,
    ) -> Result<Response<pb::ListCursorsResponse>, Status> {
        Err(Status::unimplemented("list_cursors"))
    }

    async fn change_cursors(
        &self,
        _: Request<pb::AdminChangeCursorsRequest>,
    ) -> Result<Response<pb::ChangeCursorsResponse>, Status> {
        Err(Status::unimplemented("change_cursors"))
    }

    async fn put_subscriptions(
        &self,
        _: Request<pb::PutSubscriptionsRequest>,
    ) -> Result<Response<pb::PutSubscriptionsResponse>, Status> {
        let response = self.script().put_subscriptions.pop_front();
        Ok(Response::new(
            response.expect("a response is scripted for each call"),
        ))
    }

    async fn delete_subscription(
        &self,
        request: Request<pb::DeleteSubscriptionRequest>,
    ) -> Result<Response<pb::DeleteSubscriptionResponse>, Status> {
        if request.into_inner().object.unwrap_or_default().uid == "mine" {
            return Ok(Response::new(pb::DeleteSubscriptionResponse {}));
        }
        Err(Refusal::new(Reason::AlreadyExists, "declared by another object").into())
    }

    async fn list_config(
        &self,
        request: Request<pb::ListConfigRequest>,
    ) -> Result<Response<pb::ListConfigResponse>, Status> {
        if self.script().is_endless {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let next = "more".to_owned();
            return Ok(Response::new(pb::ListConfigResponse {
                objects: Vec::new(),
                next,
            }));
        }
        let mut script = self.script();
        script.page_tokens.push(request.into_inner().after);
        let page = script.pages.pop_front();
        Ok(Response::new(
            page.ok_or_else(|| Status::unavailable("shutting down"))?,
        ))
    }

    async fn get_subscription(
        &self,
        _: Request<pb::GetSubscriptionRequest>,
    ) -> Result<Response<pb::GetSubscriptionResponse>, Status> {
        unexpected_call()
    }

    async fn list_subscription_stats(
        &self,
        request: Request<pb::ListSubscriptionStatsRequest>,
    ) -> Result<Response<pb::ListSubscriptionStatsResponse>, Status> {
        let after = request.into_inner().after;
        if self.script().is_endless {
            tokio::time::sleep(Duration::from_secs(1)).await;
            return Ok(Response::new(stats_page(&[&format!("{after}x")], true)));
        }
        let mut script = self.script();
        script.page_tokens.push(after);
        Ok(Response::new(
            script
                .stats
                .pop_front()
                .expect("a response is scripted for each call"),
        ))
    }

    async fn adopt(
        &self,
        _: Request<pb::AdoptRequest>,
    ) -> Result<Response<pb::AdoptResponse>, Status> {
        unexpected_call()
    }

    async fn add_learner(
        &self,
        _: Request<pb::AddLearnerRequest>,
    ) -> Result<Response<pb::AddLearnerResponse>, Status> {
        unexpected_call()
    }

    async fn change_membership(
        &self,
        _: Request<pb::ChangeMembershipRequest>,
    ) -> Result<Response<pb::ChangeMembershipResponse>, Status> {
        unexpected_call()
    }

    async fn remove_learner(
        &self,
        _: Request<pb::RemoveLearnerRequest>,
    ) -> Result<Response<pb::RemoveLearnerResponse>, Status> {
        unexpected_call()
    }

    async fn set_address(
        &self,
        _: Request<pb::SetAddressRequest>,
    ) -> Result<Response<pb::SetAddressResponse>, Status> {
        unexpected_call()
    }

    async fn set_feature_level(
        &self,
        _: Request<pb::SetFeatureLevelRequest>,
    ) -> Result<Response<pb::SetFeatureLevelResponse>, Status> {
        unexpected_call()
    }

    async fn continue_from_survivor(
        &self,
        _: Request<pb::ContinueFromSurvivorRequest>,
    ) -> Result<Response<pb::ContinueFromSurvivorResponse>, Status> {
        unexpected_call()
    }

    async fn transfer_leadership(
        &self,
        _: Request<pb::TransferLeadershipRequest>,
    ) -> Result<Response<pb::TransferLeadershipResponse>, Status> {
        unexpected_call()
    }
}

/// A connector that opens pipes to the fake service and counts them.
struct PipeConnector {
    pipes: mpsc::Sender<io::Result<AcceptedConnection>>,
    open_count: AtomicUsize,
    address: Mutex<String>,
}

#[tonic::async_trait]
impl Connect for PipeConnector {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        address.clone_into(&mut self.address.lock());
        let (here, there) = tokio::io::duplex(64 << 10);
        let accepted = AcceptedConnection::new(Box::new(there), Peer::default());
        self.pipes
            .send(Ok(accepted))
            .await
            .map_err(|_gone| io::ErrorKind::ConnectionRefused)?;
        self.open_count.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(here))
    }
}

pub(crate) struct Fixture {
    fake: FakeAdmin,
    pipes: Arc<PipeConnector>,
    pub(crate) writers: WriterPool,
    _server: JoinSet<()>,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let fake = FakeAdmin::default();
        let (sender, receiver) = mpsc::channel(8);
        let service = AdminServer::new(fake.clone());
        let mut server = JoinSet::new();
        server.spawn(async move {
            let serving = net::server().add_service(service);
            serving
                .serve_with_incoming(ReceiverStream::new(receiver))
                .await
                .unwrap();
        });
        let pipes = Arc::new(PipeConnector {
            pipes: sender,
            open_count: AtomicUsize::new(0),
            address: Mutex::default(),
        });
        let connect: Arc<dyn Connect> = pipes.clone();
        Self {
            fake,
            pipes,
            writers: WriterPool::plain(connect),
            _server: server,
        }
    }

    fn replica(&self) -> ReplicaClient {
        self.writers.replica("shop", "billing", 0).unwrap()
    }

    /// Returns the `for_good` of each `SetClosed` request so far.
    pub(crate) fn closed_for_good(&self) -> Vec<bool> {
        self.fake.script().for_good.clone()
    }

    fn connection_count(&self) -> usize {
        self.pipes.open_count.load(Ordering::Relaxed)
    }
}

fn info(version: &str) -> pb::GetInfoResponse {
    pb::GetInfoResponse {
        version: version.to_owned(),
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn replica_is_dialed_by_headless_name_once() {
    let fixture = Fixture::new();
    for version in ["1", "2"] {
        fixture.fake.script().infos.push_back(Ok(info(version)));
        assert_eq!(fixture.replica().get_info("p1").await, Ok(info(version)));
    }
    assert_eq!(fixture.connection_count(), 1);
    assert_eq!(
        *fixture.pipes.address.lock(),
        "billing-writer-0.billing-writer-peers.shop.svc.k8s.test:7402"
    );
}

#[tokio::test(start_paused = true)]
async fn calls_carry_the_term_after_election() {
    let fixture = Fixture::new();
    let term = OperatorTerm::from_lease(1_764_000_000, 3);
    let replica = fixture.replica();
    for leads in [false, true] {
        if leads {
            fixture.writers.set_term(term);
        }
        fixture.fake.script().infos.push_back(Ok(info("1")));
        assert_eq!(replica.get_info("p1").await, Ok(info("1")));
    }
    assert_eq!(fixture.fake.script().terms, [None, Some(term)]);
}

#[tokio::test(start_paused = true)]
async fn only_transport_errors_drop_the_connection() {
    let fixture = Fixture::new();
    let refused = Refusal::new(Reason::Unavailable, "starting").with_retry_after_ms(250);
    let responses = [Err(refused.into()), Ok(info("1"))];
    fixture.fake.script().infos.extend(responses);
    let error = fixture.replica().get_info("p1").await.unwrap_err();
    let message = "starting".to_owned();
    assert_eq!(
        error,
        AdminError::Unavailable {
            message,
            retry_after: Duration::from_millis(250)
        }
    );
    assert!(fixture.replica().get_info("p1").await.is_ok());
    assert_eq!(fixture.connection_count(), 1);

    let responses = [Err(Status::unavailable("reset")), Ok(info("2"))];
    fixture.fake.script().infos.extend(responses);
    let error = fixture.replica().get_info("p1").await.unwrap_err();
    assert!(matches!(error, AdminError::Unreachable { .. }), "{error:?}");
    assert_eq!(fixture.replica().get_info("p1").await, Ok(info("2")));
    assert_eq!(fixture.connection_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_replica_times_out() {
    let fixture = Fixture::new();
    fixture.fake.script().is_unresponsive = true;
    let start = Instant::now();
    let error = fixture.replica().get_info("p1").await.unwrap_err();
    assert_eq!(
        error,
        AdminError::Unreachable {
            address: "billing-writer-0.billing-writer-peers.shop.svc.k8s.test:7402".to_owned(),
            message: "the call timed out after 5s".to_owned(),
        }
    );
    assert_eq!(start.elapsed(), CALL_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn forget_closes_only_that_writers_connections() {
    let fixture = Fixture::new();
    fixture
        .fake
        .script()
        .infos
        .extend([Ok(info("1")), Ok(info("2")), Ok(info("3"))]);
    let other = || fixture.writers.replica("shop", "other-billing", 0).unwrap();
    fixture.replica().get_info("p1").await.unwrap();
    other().get_info("p1").await.unwrap();
    fixture.writers.close_connections("shop", "billing");
    assert_eq!(
        fixture
            .writers
            .shared
            .channels
            .lock()
            .keys()
            .collect::<Vec<_>>(),
        ["other-billing-writer-0.other-billing-writer-peers.shop.svc.k8s.test:7402"]
    );
    fixture.replica().get_info("p1").await.unwrap();
    assert_eq!(fixture.connection_count(), 3);
}

#[tokio::test(start_paused = true)]
async fn put_streams_returns_a_result_per_stream() {
    let fixture = Fixture::new();
    let stream = pb::StreamInfo {
        stream_id: 5,
        ..Default::default()
    };
    let refused = Refusal::new(Reason::AlreadyExists, "newer");
    let results = vec![
        pb::PutStreamResult {
            result: Some(PutResult::Stream(stream.clone())),
            created: true,
        },
        pb::PutStreamResult {
            result: Some(PutResult::Refused(refused)),
            created: false,
        },
    ];
    let replica = fixture.replica();
    fixture
        .fake
        .script()
        .puts
        .push_back(pb::PutStreamsResponse {
            results: results.clone(),
        });
    let two = vec![pb::PutStream::default(), pb::PutStream::default()];
    let done = replica.put_streams(CLUSTER_ID, two.clone()).await.unwrap();
    let conflict = AdminError::Conflict {
        message: "newer".to_owned(),
    };
    assert_eq!(
        done,
        [
            Ok(DeclaredStream {
                stream,
                created: true
            }),
            Err(conflict)
        ]
    );

    let short = results.into_iter().take(1).collect();
    fixture
        .fake
        .script()
        .puts
        .push_back(pb::PutStreamsResponse { results: short });
    let error = replica.put_streams(CLUSTER_ID, two).await.unwrap_err();
    assert!(matches!(error, AdminError::Internal { .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn put_subscriptions_returns_a_result_per_item() {
    let fixture = Fixture::new();
    let refused = Some(Refusal::new(Reason::Invalid, "no streams"));
    let results = vec![
        pb::PutSubscriptionResult { refused: None },
        pb::PutSubscriptionResult { refused },
    ];
    fixture
        .fake
        .script()
        .put_subscriptions
        .push_back(pb::PutSubscriptionsResponse { results });
    let two = vec![
        pb::PutSubscription::default(),
        pb::PutSubscription::default(),
    ];
    let done = fixture
        .replica()
        .put_subscriptions(CLUSTER_ID, two)
        .await
        .unwrap();
    assert_eq!(
        done,
        [
            Ok(()),
            Err(AdminError::Invalid {
                message: "no streams".to_owned()
            })
        ]
    );
}

/// Collects all pages of a listing.
async fn list_all(fixture: &Fixture) -> Result<Vec<pb::ConfiguredObject>, AdminError> {
    let mut objects = Vec::new();
    fixture
        .replica()
        .list_config(|page| objects.extend(page))
        .await?;
    Ok(objects)
}

#[tokio::test(start_paused = true)]
async fn list_config_follows_page_tokens() {
    let fixture = Fixture::new();
    let object = |name: &str| pb::ConfiguredObject {
        name: name.to_owned(),
        ..Default::default()
    };
    let first = pb::ListConfigResponse {
        objects: vec![object("a")],
        next: "stream a".to_owned(),
    };
    let last = pb::ListConfigResponse {
        objects: vec![object("b")],
        next: String::new(),
    };
    fixture.fake.script().pages.extend([first.clone(), last]);
    assert_eq!(list_all(&fixture).await, Ok(vec![object("a"), object("b")]));
    assert_eq!(fixture.fake.script().page_tokens, ["", "stream a"]);

    fixture.fake.script().pages.push_back(first);
    let error = list_all(&fixture).await.unwrap_err();
    assert!(matches!(error, AdminError::Unreachable { .. }), "{error:?}");
}

/// An empty object takes two bytes on the wire and three hundred in memory.
#[tokio::test(start_paused = true)]
async fn oversized_listing_is_rejected() {
    let fixture = Fixture::new();
    let page = |count: usize, next: &str| pb::ListConfigResponse {
        objects: vec![pb::ConfiguredObject::default(); count],
        next: next.to_owned(),
    };
    fixture
        .fake
        .script()
        .pages
        .push_back(page(RESPONSE_BYTES_MAX / 2 + 1, ""));
    assert!(list_all(&fixture).await.is_err());
    // Many small pages are limited too.
    let pages = vec![page(RESPONSE_BYTES_MAX / 2 - 10, "more"); 7];
    fixture.fake.script().pages.extend(pages);
    let message = "the Writer lists more than 200,000 objects".to_owned();
    assert_eq!(
        list_all(&fixture).await,
        Err(AdminError::Internal { message })
    );
}

/// Every page arrives within the call timeout, but there is always another one.
#[tokio::test(start_paused = true)]
async fn endless_listing_times_out() {
    let fixture = Fixture::new();
    fixture.fake.script().is_endless = true;
    let start = Instant::now();
    let error = list_all(&fixture).await.unwrap_err();
    assert!(matches!(error, AdminError::Unreachable { .. }), "{error:?}");
    assert_eq!(start.elapsed(), LISTING_TIMEOUT);
}

fn stats_page(names: &[&str], more: bool) -> pb::ListSubscriptionStatsResponse {
    let stats = |name: &&str| pb::SubscriptionStats {
        name: (*name).into(),
        ..Default::default()
    };
    pb::ListSubscriptionStatsResponse {
        subscriptions: names.iter().map(stats).collect(),
        more,
    }
}

/// Returns the number of subscriptions that are listed if the Writer responds with these pages.
async fn count_stats(
    fixture: &Fixture,
    pages: Vec<pb::ListSubscriptionStatsResponse>,
) -> Result<usize, AdminError> {
    fixture.fake.script().stats = pages.into();
    let mut count = 0;
    fixture
        .replica()
        .list_subscription_stats(|_| count += 1)
        .await?;
    Ok(count)
}

#[tokio::test(start_paused = true)]
async fn stats_are_read_from_all_pages() {
    let fixture = Fixture::new();
    let pages = vec![stats_page(&["a", "b"], true), stats_page(&["c"], false)];
    assert_eq!(count_stats(&fixture, pages).await, Ok(3));
    assert_eq!(fixture.fake.script().page_tokens, ["", "b"]);
}

#[tokio::test(start_paused = true)]
async fn stats_of_a_hostile_writer_are_bounded() {
    let fixture = Fixture::new();
    let stuck = Err(AdminError::Internal {
        message: "the Writer's statistics do not advance".to_owned(),
    });
    assert_eq!(
        count_stats(&fixture, vec![stats_page(&[], true)]).await,
        stuck
    );
    assert_eq!(
        count_stats(&fixture, vec![stats_page(&["a"], true); 2]).await,
        stuck
    );

    for excess in [0, 1] {
        let many = stats_page(&vec![""; OBJECTS_MAX - 1 + excess], false);
        let listed = count_stats(&fixture, vec![stats_page(&["a"], true), many]).await;
        assert_eq!(listed.is_ok(), excess == 0, "{listed:?}");
        // The two tags and lengths take eight bytes.
        let large = stats_page(&[&"n".repeat(STATS_BYTES_MAX - 8 + excess)], false);
        assert_eq!(large.encoded_len(), STATS_BYTES_MAX + excess);
        assert_eq!(
            count_stats(&fixture, vec![large]).await.is_ok(),
            excess == 0
        );
    }

    fixture.fake.script().is_endless = true;
    let start = Instant::now();
    assert!(
        count_stats(&fixture, Vec::new())
            .await
            .unwrap_err()
            .is_transient()
    );
    assert_eq!(start.elapsed(), STATS_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn refusals_map_to_error_variants() {
    let fixture = Fixture::new();
    let replica = fixture.replica();
    let bootstrap = |cluster_id: [u8; 16]| {
        replica.call(pb::BootstrapRequest {
            cluster_id: cluster_id.to_vec().into(),
            ignore_other_clusters: false,
        })
    };
    assert_eq!(bootstrap(CLUSTER_ID).await.unwrap().node_id, 1);
    let message = "wrong cluster id".to_owned();
    assert_eq!(
        bootstrap([8; 16]).await,
        Err(AdminError::OtherCluster { message })
    );

    assert_eq!(
        replica.delete_stream(CLUSTER_ID, "shop/orders", 9).await,
        Ok(())
    );
    assert_eq!(
        replica
            .set_closed(CLUSTER_ID, "shop/orders", 9, true, true)
            .await,
        Ok(())
    );
    let message = "wrong stream id".to_owned();
    assert_eq!(
        replica
            .set_closed(CLUSTER_ID, "shop/orders", 9, false, false)
            .await,
        Err(AdminError::Conflict { message })
    );

    let object = |uid: &str| pb::ObjectRef {
        uid: uid.to_owned(),
        generation: 1,
        ..Default::default()
    };
    assert_eq!(
        replica
            .delete_subscription(CLUSTER_ID, "shop/s", object("mine"))
            .await,
        Ok(())
    );
    let message = "declared by another object".to_owned();
    assert_eq!(
        replica
            .delete_subscription(CLUSTER_ID, "shop/s", object("theirs"))
            .await,
        Err(AdminError::Conflict { message })
    );
}

#[test]
fn only_retryable_refusals_are_transient() {
    let error = |reason| AdminError::from_refusal(Refusal::new(reason, ""));
    for reason in [
        Reason::NotLeader,
        Reason::WalFull,
        Reason::Unavailable,
        Reason::Dropped,
    ] {
        assert!(error(reason).is_transient(), "{reason:?}");
    }
    for reason in [
        Reason::WrongCluster,
        Reason::Invalid,
        Reason::Internal,
        Reason::Unimplemented,
    ] {
        assert!(!error(reason).is_transient(), "{reason:?}");
    }
    let message = String::new();
    assert_eq!(
        error(Reason::ResourceExhausted),
        AdminError::ShareExhausted { message }
    );
}

#[tokio::test(start_paused = true)]
async fn response_from_another_pod_is_discarded() {
    let fixture = Fixture::new();
    let from = |pod: &str| pb::GetInfoResponse {
        instance_id: pod.to_owned(),
        ..info("1")
    };
    fixture
        .fake
        .script()
        .infos
        .extend([Ok(from("p0")), Ok(from("p1"))]);
    assert!(
        fixture
            .replica()
            .get_info("p1")
            .await
            .unwrap_err()
            .is_transient()
    );
    assert_eq!(fixture.replica().get_info("p1").await, Ok(from("p1")));
    assert_eq!(fixture.connection_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_is_reported_once() {
    let fixture = Fixture::new();
    for ordinal in [2, 1] {
        fixture.writers.set_leader("shop", "billing", ordinal);
        for is_reported in [true, false] {
            fixture
                .fake
                .script()
                .infos
                .push_back(Err(Refusal::new(Reason::NotLeader, "no").into()));
            fixture
                .writers
                .leader("shop", "billing")
                .unwrap()
                .get_info("")
                .await
                .unwrap_err();
            let report = futures::FutureExt::now_or_never(fixture.writers.leader_failed());
            assert_eq!(report.is_some(), is_reported);
        }
        assert!(
            fixture
                .pipes
                .address
                .lock()
                .starts_with(&format!("billing-writer-{ordinal}."))
        );
    }
}

#[test]
fn long_refusal_is_truncated() {
    for len in [REMOTE_TEXT_BYTES_MAX, REMOTE_TEXT_BYTES_MAX + 1] {
        let refusal = Refusal {
            message: "x".repeat(len),
            ..Refusal::default()
        };
        let message = "x".repeat(REMOTE_TEXT_BYTES_MAX);
        assert_eq!(
            AdminError::from_refusal(refusal),
            AdminError::Internal { message }
        );
    }
}
