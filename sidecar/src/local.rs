//! The `Local` service, through which the application accesses its streams.
//!
//! It listens on loopback only and needs no token, because the pod is the security boundary. The
//! same port serves gRPC and [`http`].

mod append_call;
pub(crate) mod applied;
mod connection;
mod grpc_read;
mod gzip;
pub(crate) mod http;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
pub(crate) mod limits;
pub(crate) mod outbox;
mod read;
mod session_pool;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Version;
use axum::http::header::CONTENT_TYPE;
use futures::{Stream, StreamExt};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use pyramid_client::{AppendSession, append};
use pyramid_protocol::limits::{MESSAGE_BYTES_MAX, STREAM_NAME_BYTES_MAX};
use pyramid_protocol::pb::LOCAL_DESCRIPTORS;
use pyramid_protocol::pb::v1::local_server::{Local, LocalServer};
use pyramid_protocol::pb::v1::writer_server::{Writer, WriterServer};
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::Reservation;
use pyramid_runtime::net::{self, Accept, AcceptedConnection, ConnectionAge};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes as GrpcRoutes;
use tonic::{Request, Response, Status, Streaming};
use tonic_health::server::health_reporter;
use tower::ServiceExt as _;

use self::applied::PositionQueries;
use self::connection::{Activity, AppendBody, HeadTimeout};
use self::http::HttpHandler;
use self::limits::Limits;
use self::session_pool::SessionPool;
use crate::graceful_stop::GracefulStop;
use crate::routes::{Routes, Upstream};
use crate::status::StatusBoard;

/// The maximum size of a gRPC request other than an append. Two names, a key and a position fit.
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// The time that in-flight calls get to finish at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The implementation of the `Local` service.
#[derive(Clone, Debug)]
pub(crate) struct LocalService {
    pub(crate) routes: watch::Receiver<Arc<Routes>>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) board: StatusBoard,
    pub(crate) queries: PositionQueries,
    pub(crate) graceful_stop: GracefulStop,
}

impl LocalService {
    /// Returns the qualified name of a stream and its Writer.
    fn route(&self, stream: &str) -> Result<(String, Arc<Upstream>), Refusal> {
        let routes = self.routes.borrow();
        let name = routes.qualified_name(stream);
        let upstream = Arc::clone(routes.upstream(&name)?);
        Ok((name, upstream))
    }

    /// Records an append that is refused before it reaches a session.
    fn record_refusal(&self, stream: &str, refusal: &Refusal) {
        let name = self.routes.borrow().qualified_name(stream);
        self.board.appends().record_refusal(&name, refusal);
    }
}

/// Serves the application until `stop` is cancelled. HTTP requests may name `hosts` as well as
/// loopback.
pub(crate) async fn serve(
    service: LocalService,
    accept: impl Accept,
    hosts: Vec<String>,
    stop: CancellationToken,
) {
    let limits = Arc::clone(&service.limits);
    let appends = service.board.appends().clone();
    let sessions = Arc::new(SessionPool::new(Arc::clone(&limits), appends));
    let http = Arc::new(HttpHandler::new(
        service.clone(),
        hosts,
        Arc::clone(&sessions),
    ));
    let as_writer = WriterServer::new(service.clone())
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let service = LocalServer::new(service)
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let (health, health_service) = health_reporter();
    health.set_serving::<LocalServer<LocalService>>().await;
    health.set_serving::<WriterServer<LocalService>>().await;
    // Reflection is safe here: only the application can connect, and the .proto files are public.
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(LOCAL_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let valid = "the build generates valid descriptors";
    let grpc = GrpcRoutes::new(service)
        .add_service(as_writer)
        .add_service(health_service.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(
            reflection()
                .build_v1()
                .expect(valid)
                .max_decoding_message_size(REQUEST_BYTES_MAX),
        )
        // Python's client knows only this older version.
        .add_service(
            reflection()
                .build_v1alpha()
                .expect(valid)
                .max_decoding_message_size(REQUEST_BYTES_MAX),
        )
        .prepare()
        .into_axum_router();
    // This port has no certificate to check again. While a connection waits for room, later ones
    // wait in the backlog of the socket.
    let incoming = net::incoming_with_age(accept, ConnectionAge::UNLIMITED).then({
        let limits = Arc::clone(&limits);
        move |accepted| {
            let limits = Arc::clone(&limits);
            async move {
                match accepted {
                    Ok(connection) => Ok((connection, limits.admit_connection().await)),
                    Err(error) => Err(error),
                }
            }
        }
    });
    let serve = |(connection, reservation): (AcceptedConnection, Reservation)| {
        let activity = Activity::new(Arc::clone(&limits));
        serve_connection(
            connection,
            reservation,
            activity,
            grpc.clone(),
            Arc::clone(&http),
            stop.clone(),
        )
    };
    // A read with `follow` set would block the shutdown forever without the timeout.
    tokio::select! {
        biased;
        () = net::serve_connections(incoming, &stop, SHUTDOWN_TIMEOUT, serve) => {}
        () = sessions.run_expiry() => {}
    }
}

/// Serves one connection. After `stop`, or if the connection loses its `reservation`, only the
/// requests in flight are finished.
async fn serve_connection(
    connection: AcceptedConnection,
    mut reservation: Reservation,
    activity: Activity,
    grpc: Router,
    http: Arc<HttpHandler>,
    stop: CancellationToken,
) {
    let peer = connection.peer().clone();
    let calls = activity.clone();
    let service = service_fn(move |mut request: axum::http::Request<Incoming>| {
        request.extensions_mut().insert(peer.clone());
        // Browsers cannot send this, so a web page never reaches gRPC, which checks no header.
        let content_type = request.headers().get(CONTENT_TYPE);
        let is_grpc = request.version() == Version::HTTP_2
            && content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
        let grpc = grpc.clone();
        let http = Arc::clone(&http);
        let admitted = calls.admit(request.map(Body::new), is_grpc);
        async move {
            let (call, request) = match admitted {
                Ok(admitted) => admitted,
                Err(refusal) if is_grpc => return Ok(refusal.into_status().into_http::<Body>()),
                Err(refusal) => return Ok(http::refusal_response(refusal)),
            };
            let response = if is_grpc {
                let Ok(response) = grpc.oneshot(request).await;
                grpc_read::with_read_body(response)
            } else {
                http.handle(request).await
            };
            Ok::<_, Infallible>(call.finish(response))
        }
    });
    let server = net::http_server(limits::STREAM_WINDOW_BYTES);
    let io = TokioIo::new(HeadTimeout::new(connection, activity.clone()));
    let mut serving = pin!(server.serve_connection(io, service));
    let served = tokio::select! {
        biased;
        served = &mut serving => Some(served),
        () = stop.cancelled() => None,
        () = activity.evicted(&mut reservation) => None,
    };
    let served = if let Some(served) = served {
        served
    } else {
        serving.as_mut().graceful_shutdown();
        tokio::select! {
            biased;
            served = serving => served,
            () = activity.drained(), if !stop.is_cancelled() => Ok(()),
        }
    };
    if let Err(error) = served {
        tracing::debug!(error, "connection to the application failed");
    }
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Local for LocalService {
    type AppendStream = ResponseStream<pb::AppendResponse>;
    type ReadStream = ResponseStream<pb::ReadResponse>;

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let body = request
            .extensions()
            .get::<AppendBody>()
            .and_then(AppendBody::take);
        let (upload, busy) =
            body.ok_or_else(|| Refusal::new(Reason::Internal, "the call has no body attached"))?;
        drop(request);
        append_call::start(AppendSessions::new(self.clone()), upload, busy)
            .await
            .map(Response::new)
    }

    async fn init_producer(
        &self,
        request: Request<pb::InitProducerRequest>,
    ) -> Result<Response<pb::InitProducerResponse>, Status> {
        let mut request = request.into_inner();
        let (name, upstream) = self.route(&request.stream)?;
        request.stream = name;
        let result = upstream.client.init_producer(request).await;
        result
            .map(Response::new)
            .map_err(|error| strip_redirect(error.into_refusal()).into())
    }

    async fn get_stream(
        &self,
        request: Request<pb::GetStreamRequest>,
    ) -> Result<Response<pb::StreamInfo>, Status> {
        let mut request = request.into_inner();
        let (name, upstream) = self.route(&request.stream)?;
        request.stream = name;
        let result = upstream.client.get_stream(request).await;
        result
            .map(Response::new)
            .map_err(|error| strip_redirect(error.into_refusal()).into())
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        Ok(grpc_read::respond(self, request.into_inner())?)
    }

    async fn wait_applied(
        &self,
        request: Request<pb::WaitAppliedRequest>,
    ) -> Result<Response<pb::WaitAppliedResponse>, Status> {
        let position = Box::pin(applied::wait(self, request.into_inner())).await?;
        Ok(Response::new(pb::WaitAppliedResponse {
            position: Some(position.into()),
        }))
    }

    async fn status(
        &self,
        _request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let connected = self.board.is_attached();
        let streams = self
            .board
            .all()
            .into_iter()
            .map(pb::StreamStatus::from)
            .collect();
        Ok(Response::new(pb::StatusResponse { connected, streams }))
    }

    async fn stop_pushes(
        &self,
        request: Request<pb::StopPushesRequest>,
    ) -> Result<Response<pb::StopPushesResponse>, Status> {
        // Only `pyramid dev --expose` has other peers.
        let peer = net::Peer::source_of(request.extensions());
        if !peer.is_loopback() && !peer.is_unspecified() {
            return Err(
                Refusal::new(Reason::Denied, "only a local process may stop the pushes").into(),
            );
        }
        self.graceful_stop.stop_pushes().await;
        Ok(Response::new(pb::StopPushesResponse {}))
    }
}

/// Hides a redirect from the application, which must retry at the pusher.
fn strip_redirect(refusal: Refusal) -> Refusal {
    if refusal.reason() != Reason::NotLeader {
        return refusal;
    }
    Refusal {
        reason: Reason::Unavailable.into(),
        detail: None,
        ..refusal
    }
}

fn invalid_argument(message: &str) -> Status {
    Refusal::new(Reason::Invalid, message).into()
}

/// Refuses a name that would outlive the memory that is reserved for its append.
fn check_name_len(stream: &str) -> Result<(), Refusal> {
    if stream.len() > STREAM_NAME_BYTES_MAX {
        let message = format!("the stream name exceeds {STREAM_NAME_BYTES_MAX} bytes");
        return Err(Refusal::new(Reason::Invalid, message));
    }
    Ok(())
}

/// The maximum number of streams with a refused append in one call. Exceeding it terminates the call.
const REFUSED_STREAMS_MAX: usize = 1_000;

/// The append sessions behind one `Append` call, one per Writer.
struct AppendSessions {
    service: LocalService,
    /// The sessions, keyed by Writer name.
    by_writer: BTreeMap<Arc<str>, Arc<AppendSession>>,
    /// The qualified names of streams with a refused append. Sessions have no gaps, so later appends
    /// to them are also refused until the application starts a new call.
    refused_streams: BTreeSet<String>,
}

/// An append whose response has not been sent yet.
enum PendingAppend {
    /// The append was queued. It keeps its session alive after the request stream has ended.
    Sent {
        pending: append::PendingAppend,
        _session: Arc<AppendSession>,
    },
    Refused(Refusal),
}

impl AppendSessions {
    fn new(service: LocalService) -> Self {
        Self {
            service,
            by_writer: BTreeMap::new(),
            refused_streams: BTreeSet::new(),
        }
    }

    /// Queues an append once its session has capacity. Fails if appends to too many streams were
    /// refused.
    async fn append(&mut self, mut request: pb::AppendRequest) -> Result<PendingAppend, Status> {
        if let Err(refusal) = check_name_len(&request.stream) {
            return Ok(PendingAppend::Refused(refusal));
        }
        let (name, upstream) = match self.service.route(&request.stream) {
            Ok(route) => route,
            Err(refusal) => return self.refuse(&request.stream, refusal),
        };
        let is_full = self.refused_streams.len() > REFUSED_STREAMS_MAX;
        if is_full || self.refused_streams.contains(&name) {
            let message = "an earlier append to this stream was refused; start a new session";
            return self.refuse(
                &request.stream,
                Refusal::new(Reason::SessionBroken, message),
            );
        }
        request.stream = name;
        let session = self
            .by_writer
            .entry(Arc::clone(&upstream.writer))
            .or_insert_with(|| {
                let options = append::Options {
                    in_flight_max: limits::CALL_APPENDS_MAX,
                    coalesce: true,
                    ..append::Options::default()
                };
                Arc::new(AppendSession::new(upstream.client.clone(), options))
            });
        let observer = self.service.board.appends().track(&request);
        let pending = session.append_observed(request, observer).await;
        Ok(PendingAppend::Sent {
            pending,
            _session: Arc::clone(session),
        })
    }

    fn refuse(&mut self, stream: &str, refusal: Refusal) -> Result<PendingAppend, Status> {
        self.service.record_refusal(stream, &refusal);
        self.mark_refused(stream);
        if self.refused_streams.len() > REFUSED_STREAMS_MAX {
            return Err(refusal.into());
        }
        Ok(PendingAppend::Refused(refusal))
    }

    /// Refuses later appends to `stream`, even if its session is replaced.
    fn mark_refused(&mut self, stream: &str) {
        if stream.len() <= STREAM_NAME_BYTES_MAX {
            self.refused_streams
                .insert(self.service.routes.borrow().qualified_name(stream));
        }
    }
}

impl PendingAppend {
    async fn into_result(self) -> Result<pb::Appended, Refusal> {
        match self {
            Self::Sent { pending, _session } => pending.await.map_err(strip_redirect),
            Self::Refused(refusal) => Err(refusal),
        }
    }
}

/// Serves the same calls as `pyramid.v1.Writer`, so that a Writer client such as the CLI can be
/// pointed at the pusher in its pod.
#[tonic::async_trait]
impl Writer for LocalService {
    type AppendStream = ResponseStream<pb::AppendResponse>;
    type ReadStream = ResponseStream<pb::ReadResponse>;
    type WatchStream = ResponseStream<pb::WatchResponse>;
    type AttachStream = ResponseStream<pb::AttachResponse>;

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        Local::append(self, request).await
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        Local::read(self, request).await
    }

    async fn get_stream(
        &self,
        request: Request<pb::GetStreamRequest>,
    ) -> Result<Response<pb::StreamInfo>, Status> {
        Local::get_stream(self, request).await
    }

    async fn init_producer(
        &self,
        request: Request<pb::InitProducerRequest>,
    ) -> Result<Response<pb::InitProducerResponse>, Status> {
        Local::init_producer(self, request).await
    }

    async fn watch(
        &self,
        _request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Err(unsupported_call())
    }

    async fn attach(
        &self,
        _request: Request<Streaming<pb::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        Err(unsupported_call())
    }

    async fn get_position(
        &self,
        _request: Request<pb::GetPositionRequest>,
    ) -> Result<Response<pb::GetPositionResponse>, Status> {
        Err(unsupported_call())
    }

    async fn store_position(
        &self,
        _request: Request<pb::StorePositionRequest>,
    ) -> Result<Response<pb::StorePositionResponse>, Status> {
        Err(unsupported_call())
    }

    async fn replay(
        &self,
        _request: Request<pb::ReplayRequest>,
    ) -> Result<Response<pb::ReplayResponse>, Status> {
        Err(unsupported_call())
    }

    async fn list_streams(
        &self,
        _request: Request<pb::ListStreamsRequest>,
    ) -> Result<Response<pb::ListStreamsResponse>, Status> {
        Err(unsupported_call())
    }

    async fn trim(
        &self,
        _request: Request<pb::TrimRequest>,
    ) -> Result<Response<pb::TrimResponse>, Status> {
        Err(unsupported_call())
    }

    async fn erase(
        &self,
        _request: Request<pb::EraseRequest>,
    ) -> Result<Response<pb::EraseResponse>, Status> {
        Err(unsupported_call())
    }

    async fn check_trim(
        &self,
        _request: Request<pb::CheckTrimRequest>,
    ) -> Result<Response<pb::CheckTrimResponse>, Status> {
        Err(unsupported_call())
    }

    async fn check_erasure(
        &self,
        _request: Request<pb::CheckErasureRequest>,
    ) -> Result<Response<pb::CheckErasureResponse>, Status> {
        Err(unsupported_call())
    }

    async fn list_erasures(
        &self,
        _request: Request<pb::ListErasuresRequest>,
    ) -> Result<Response<pb::ListErasuresResponse>, Status> {
        Err(unsupported_call())
    }

    async fn remove_producers(
        &self,
        _request: Request<pb::RemoveProducersRequest>,
    ) -> Result<Response<pb::RemoveProducersResponse>, Status> {
        Err(unsupported_call())
    }

    async fn list_cursors(
        &self,
        _request: Request<pb::ListCursorsRequest>,
    ) -> Result<Response<pb::ListCursorsResponse>, Status> {
        Err(unsupported_call())
    }

    async fn change_cursors(
        &self,
        _request: Request<pb::ChangeCursorsRequest>,
    ) -> Result<Response<pb::ChangeCursorsResponse>, Status> {
        Err(unsupported_call())
    }

    async fn wait_for_flush(
        &self,
        _request: Request<pb::WaitForFlushRequest>,
    ) -> Result<Response<pb::WaitForFlushResponse>, Status> {
        Err(unsupported_call())
    }

    async fn check_applied(
        &self,
        _request: Request<pb::CheckAppliedRequest>,
    ) -> Result<Response<pb::CheckAppliedResponse>, Status> {
        Err(unsupported_call())
    }

    async fn report_outbox(
        &self,
        _request: Request<pb::ReportOutboxRequest>,
    ) -> Result<Response<pb::ReportOutboxResponse>, Status> {
        Err(unsupported_call())
    }

    async fn accept_loss(
        &self,
        _request: Request<pb::AcceptLossRequest>,
    ) -> Result<Response<pb::AcceptLossResponse>, Status> {
        Err(unsupported_call())
    }

    async fn seal(
        &self,
        _request: Request<pb::SealRequest>,
    ) -> Result<Response<pb::SealResponse>, Status> {
        Err(unsupported_call())
    }

    async fn check_leader(
        &self,
        _request: Request<pb::CheckLeaderRequest>,
    ) -> Result<Response<pb::CheckLeaderResponse>, Status> {
        Err(unsupported_call())
    }

    async fn get_members(
        &self,
        _request: Request<pb::GetMembersRequest>,
    ) -> Result<Response<pb::GetMembersResponse>, Status> {
        Err(unsupported_call())
    }
}

fn unsupported_call() -> Status {
    let message = "a pusher only forwards appends and reads (CLI: append, read, tail, info); this call \
     needs the Writer's own address, with --writer and --tls";
    Refusal::new(Reason::Unimplemented, message).into()
}
