//! The test harness: the clients of a replica, and a temporary directory in which it can run with
//! real sockets and files. A test that needs neither uses a [`Machine`](crate::machine::Machine).

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{Effect, Reason, Refusal, put_stream_result};
use pyramid_protocol::{Batch, Records, SpiffeId};
use pyramid_runtime::net::{BoxIo, Connect, PipeAccept, PipeConnect, TcpConnect, channel, pipes};
use pyramid_runtime::{SystemClock, SystemEntropy};
use pyramid_storage::Keks;
use pyramid_tls::authority::{LeafUsage, Request};
use pyramid_tls::{Authority, write_directory};
use pyramid_writer::config::{Args, Config};
use pyramid_writer::log::raft::RaftTiming;
use pyramid_writer::replica::{self, Environment};
use pyramid_writer::task::Task;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::transport::Channel;
use tonic_health::pb::health_client::HealthClient;

/// The timeout for all waits. No test takes this long, even on a slow machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(120);

/// The interval at which tests poll for a condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The WAL segment size. It is small because each replica preallocates three segments.
const SEGMENT_BYTES: u64 = 2 << 20;

/// The recovery window. It is the shortest one, so that deletions happen within [`DEADLINE`].
const RECOVERY_WINDOW: Duration = Duration::from_secs(1);

/// Flags for the smallest segment size that the binary accepts. Used for directories that the
/// binary also opens, and for tests of sizes.
pub(crate) const BINARY_SEGMENT_FLAGS: [&str; 2] = ["--segment-bytes", "16777216"];

pub(crate) const CLUSTER: [u8; 16] = [7; 16];

/// A running replica. Its directory outlives it.
pub(crate) struct Writer {
    pub(crate) address: String,
    pub(crate) calls: WriterClient<Channel>,
    pub(crate) admin: AdminClient<Channel>,
    pub(crate) health: HealthClient<Channel>,
    pub(crate) ops: OpsPort,
    pub(crate) running: JoinHandle<Result<(), replica::Error>>,
    pub(crate) shutdown: CancellationToken,
}

pub(crate) struct TestDir(pub(crate) TempDir);

impl TestDir {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let kek = Keks::generate("kek-1", &SystemEntropy);
        std::fs::write(dir.path().join("kek"), kek.as_bytes()).unwrap();
        Self(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn config(&self, flags: &[&str]) -> Config {
        let path = |name: &str| self.path().join(name).display().to_string();
        let mut line = vec!["pyramid-writer".to_owned()];
        line.extend(["--data-dir".into(), path("data")]);
        line.extend(["--kek-file".into(), path("kek")]);
        line.extend(["--object-store".into(), format!("file:{}", path("objects"))]);
        line.extend(["--max-memory-bytes".into(), (512 << 20).to_string()]);
        line.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let mut config = <Args as clap::Parser>::try_parse_from(line)
            .unwrap()
            .replica
            .into_config()
            .unwrap();
        if !flags.contains(&BINARY_SEGMENT_FLAGS[0]) {
            config.segment_bytes = SEGMENT_BYTES;
        }
        if !flags.contains(&"--recovery-window") {
            config.chunks.recovery_window = RECOVERY_WINDOW;
        }
        // A single replica can start its election immediately.
        config.timing = RaftTiming {
            heartbeat: Duration::from_millis(20),
            election_min: Duration::from_millis(40),
            election_max: Duration::from_millis(80),
        };
        config
    }

    /// Returns a command that runs the Writer binary in this directory, on free ports.
    pub(crate) fn command(&self, flags: &[&str]) -> Command {
        let path = |name: &str| self.path().join(name).display().to_string();
        let mut command = Command::new(env!("CARGO_BIN_EXE_pyramid-writer"));
        command.args(["--data-dir", &path("data"), "--kek-file", &path("kek")]);
        if !flags.contains(&"--object-store") {
            command.args(["--object-store", &format!("file:{}", path("objects"))]);
        }
        for port in ["--listen", "--admin-listen", "--ops-listen"] {
            command.args([port, "127.0.0.1:0"]);
        }
        command.args(BINARY_SEGMENT_FLAGS).args(flags);
        command
    }

    /// Starts a replica that runs only these background tasks, and waits until it serves or is
    /// waiting for bootstrap.
    pub(crate) async fn start(&self, tasks: &'static [Task], flags: &[&str]) -> Writer {
        self.try_start(tasks, flags)
            .await
            .expect("the replica starts")
    }

    pub(crate) async fn try_start(
        &self,
        tasks: &'static [Task],
        flags: &[&str],
    ) -> Result<Writer, replica::Error> {
        self.try_start_with(tasks, self.config(flags), |_| {}).await
    }

    /// Starts a replica with a custom configuration and environment.
    pub(crate) async fn try_start_with(
        &self,
        tasks: &'static [Task],
        config: Config,
        change: impl FnOnce(&mut Environment),
    ) -> Result<Writer, replica::Error> {
        let free = "127.0.0.1:0".parse().unwrap();
        let (mut environment, addresses) =
            Environment::open(&config, free, free, Some(free)).await?;
        environment.tasks = tasks;
        change(&mut environment);
        let connect =
            |address: SocketAddr| channel(Arc::new(TcpConnect), &address.to_string()).unwrap();
        let clients = Tenant {
            calls: WriterClient::new(connect(addresses.writer)),
            admin: AdminClient::new(connect(addresses.admin)),
            health: HealthClient::new(connect(addresses.writer)),
        };
        let ops = OpsPort::tcp(addresses.ops.unwrap().to_string());
        let address = addresses.writer.to_string();
        let (writer, served) = Writer::spawn(config, environment, address, clients, ops);
        writer.wait_until_started(served).await
    }

    /// Starts a replica and bootstraps a new cluster.
    pub(crate) async fn bootstrap(&self, tasks: &'static [Task], flags: &[&str]) -> Writer {
        let mut writer = self.start(tasks, flags).await;
        writer.bootstrap(CLUSTER).await.unwrap();
        writer
    }
}

impl Writer {
    /// Spawns a replica that `clients` connect to. The returned receiver fires once the replica
    /// serves or is waiting for bootstrap.
    pub(crate) fn spawn(
        config: Config,
        environment: Environment,
        address: String,
        clients: Tenant,
        ops: OpsPort,
    ) -> (Self, oneshot::Receiver<()>) {
        let shutdown = CancellationToken::new();
        let (serving, served) = oneshot::channel();
        let stop = shutdown.clone();
        // A test that does not wait has dropped the receiver.
        let serving = Box::new(move || serving.send(()).unwrap_or_default());
        #[expect(clippy::disallowed_methods, reason = "the test awaits it in `stop`")]
        let running = tokio::spawn(replica::run(config, environment, serving, stop));
        let Tenant {
            calls,
            admin,
            health,
        } = clients;
        (
            Self {
                address,
                calls,
                admin,
                health,
                ops,
                running,
                shutdown,
            },
            served,
        )
    }

    /// Waits until the replica serves or is waiting for bootstrap.
    pub(crate) async fn wait_until_started(
        self,
        served: oneshot::Receiver<()>,
    ) -> Result<Self, replica::Error> {
        if timeout(DEADLINE, served)
            .await
            .expect("the replica starts in time")
            .is_err()
        {
            return Err(self.wait_for_exit().await.unwrap_err());
        }
        Ok(self)
    }

    pub(crate) async fn bootstrap(&mut self, cluster_id: [u8; 16]) -> Result<u64, Refusal> {
        let request = pb::BootstrapRequest {
            cluster_id: cluster_id.to_vec().into(),
            ..Default::default()
        };
        let response = self.admin.bootstrap(request).await;
        response
            .map(|response| response.into_inner().node_id)
            .map_err(refusal)
    }

    pub(crate) async fn delete_stream(&mut self, name: &str) {
        let stream_id = self.info(name).await.stream_id;
        let cluster_id = CLUSTER.to_vec().into();
        let request = pb::DeleteStreamRequest {
            cluster_id,
            name: name.into(),
            stream_id,
        };
        self.admin.delete_stream(request).await.unwrap();
    }

    pub(crate) async fn set_closed(&mut self, name: &str, closed: bool) {
        let stream_id = self.info(name).await.stream_id;
        let cluster_id = CLUSTER.to_vec().into();
        let request = pb::SetClosedRequest {
            cluster_id,
            name: name.into(),
            stream_id,
            closed,
            for_good: false,
        };
        self.admin.set_closed(request).await.unwrap();
    }

    pub(crate) async fn trim(&mut self, name: &str, first_offset: u64) -> Result<u64, Refusal> {
        let request = pb::TrimRequest {
            stream: name.into(),
            stream_id: None,
            first_offset,
        };
        let response = self.calls.trim(request).await;
        response
            .map(|response| response.into_inner().first_offset)
            .map_err(refusal)
    }

    pub(crate) async fn init_producer(
        &mut self,
        stream: &str,
        name: &str,
        resume_id: Option<u64>,
    ) -> Result<pb::InitProducerResponse, Refusal> {
        let stream = stream.into();
        let name = name.into();
        let request = pb::InitProducerRequest {
            stream,
            name,
            resume_id,
            allow_restart: false,
        };
        self.calls
            .init_producer(request)
            .await
            .map(tonic::Response::into_inner)
            .map_err(refusal)
    }

    /// Removes a producer through the Admin service, and returns the number of removed ones.
    pub(crate) async fn remove_producer(&mut self, stream: &str, name: &str) -> u64 {
        let stream = stream.into();
        let name = name.into();
        let request = Some(pb::RemoveProducersRequest {
            stream,
            name,
            ..Default::default()
        });
        let cluster_id = CLUSTER.to_vec().into();
        let request = pb::AdminRemoveProducersRequest {
            cluster_id,
            request,
        };
        self.admin
            .remove_producers(request)
            .await
            .unwrap()
            .into_inner()
            .removed
    }

    pub(crate) async fn put_subscription(
        &mut self,
        put: pb::PutSubscription,
    ) -> Result<(), Refusal> {
        let cluster_id = CLUSTER.to_vec().into();
        let subscriptions = vec![put];
        let request = pb::PutSubscriptionsRequest {
            cluster_id,
            subscriptions,
        };
        let mut response = self
            .admin
            .put_subscriptions(request)
            .await
            .unwrap()
            .into_inner();
        response.results.remove(0).refused.map_or(Ok(()), Err)
    }

    /// Returns the reason why opening an append session is refused.
    pub(crate) async fn session_refusal(&mut self) -> Reason {
        let requests = tokio_stream::empty::<pb::AppendRequest>();
        match self.calls.append(requests).await {
            Ok(_) => Reason::Unspecified,
            Err(status) => refusal(status).reason(),
        }
    }

    /// Waits for the replica to exit on its own.
    pub(crate) async fn wait_for_exit(self) -> Result<(), replica::Error> {
        drop((self.calls, self.admin));
        timeout(DEADLINE, self.running)
            .await
            .expect("the replica exits")
            .unwrap()
    }

    pub(crate) async fn stop(self) {
        self.start_shutdown().await;
    }

    /// Starts a shutdown. The returned future completes when the replica has exited.
    pub(crate) fn start_shutdown(self) -> impl Future<Output = ()> {
        self.shutdown.cancel();
        async { self.wait_for_exit().await.expect("a clean stop") }
    }

    pub(crate) async fn put_stream(&mut self, name: &str) -> pb::StreamInfo {
        self.put_stream_with(name, pb::StreamSettings::default())
            .await
    }

    pub(crate) async fn put_stream_with(
        &mut self,
        name: &str,
        settings: pb::StreamSettings,
    ) -> pb::StreamInfo {
        self.put(name, settings, pb::StreamPermissions::default())
            .await
    }

    /// Creates a stream with these permissions, or updates those of an existing stream.
    pub(crate) async fn put_permissions(
        &mut self,
        name: &str,
        permissions: pb::StreamPermissions,
    ) -> pb::StreamInfo {
        self.put(name, pb::StreamSettings::default(), permissions)
            .await
    }

    /// Sends one `PutStreams` request and returns the result for each stream.
    pub(crate) async fn try_put(
        &mut self,
        streams: Vec<pb::PutStream>,
    ) -> Vec<Result<(pb::StreamInfo, bool), Refusal>> {
        let request = pb::PutStreamsRequest {
            cluster_id: CLUSTER.to_vec().into(),
            streams,
        };
        let response = self.admin.put_streams(request).await.unwrap().into_inner();
        let results = response
            .results
            .into_iter()
            .map(|put| match put.result.unwrap() {
                put_stream_result::Result::Stream(info) => Ok((info, put.created)),
                put_stream_result::Result::Refused(refusal) => Err(refusal),
            });
        results.collect()
    }

    async fn put(
        &mut self,
        name: &str,
        settings: pb::StreamSettings,
        permissions: pb::StreamPermissions,
    ) -> pb::StreamInfo {
        let put = pb::PutStream {
            settings: Some(settings),
            permissions: Some(permissions),
            ..declaration(name)
        };
        self.try_put(vec![put]).await.remove(0).unwrap().0
    }

    pub(crate) async fn delete_subscription(&mut self, name: &str) {
        let request = pb::DeleteSubscriptionRequest {
            cluster_id: CLUSTER.to_vec().into(),
            name: name.to_owned(),
            object: subscription(name, 1, &[]).object,
        };
        self.admin.delete_subscription(request).await.unwrap();
    }

    /// Creates many streams in one request.
    pub(crate) async fn put_streams(&mut self, names: &[String]) {
        let results = self
            .try_put(names.iter().map(|name| declaration(name)).collect())
            .await;
        assert_eq!(results.iter().flatten().count(), names.len());
    }

    pub(crate) async fn session(&mut self) -> Session {
        Session::open(&mut self.calls).await
    }

    /// Appends in a new session.
    pub(crate) async fn append(&mut self, stream: &str, values: &[&str]) -> pb::Appended {
        let mut session = self.session().await;
        session.append(append(stream, values)).await.unwrap()
    }

    pub(crate) async fn read(&mut self, request: pb::ReadRequest) -> Vec<Item> {
        let mut items = self.calls.read(request).await.unwrap().into_inner();
        let mut read = Vec::new();
        while let Some(response) = timeout(DEADLINE, items.next())
            .await
            .expect("the read ends")
        {
            read.push(response.unwrap().item.unwrap());
        }
        read
    }

    /// Returns all values from an offset onwards.
    pub(crate) async fn values(&mut self, stream: &str, from: u64) -> Vec<(u64, String)> {
        let items = self.read(read(stream, from)).await;
        items.iter().flat_map(values).collect()
    }

    pub(crate) async fn info(&self, stream: &str) -> pb::StreamInfo {
        let request = pb::GetStreamRequest {
            stream: stream.to_owned(),
        };
        self.calls
            .clone()
            .get_stream(request)
            .await
            .unwrap()
            .into_inner()
    }

    /// Returns the position of `offset` in the current epoch.
    pub(crate) async fn position(&self, stream: &str, offset: u64) -> pb::Position {
        let pb::StreamInfo {
            stream_id, epoch, ..
        } = self.info(stream).await;
        pb::Position {
            stream_id,
            epoch,
            offset,
        }
    }

    /// Waits until a whole stream is in the object store.
    pub(crate) async fn wait_until_shipped(&mut self, stream: &str) -> pb::StreamInfo {
        let is_shipped = |info: &pb::StreamInfo| info.shipped_offset == info.next_offset;
        eventually("shipping", async || {
            Some(self.info(stream).await).filter(is_shipped)
        })
        .await
    }

    pub(crate) async fn seal_only(&mut self, stream: &str) -> u64 {
        let request = pb::SealRequest {
            stream: stream.to_owned(),
            stream_id: None,
        };
        self.calls
            .seal(request)
            .await
            .unwrap()
            .into_inner()
            .sealed_offset
    }

    /// Appends one record and waits until the whole stream is shipped.
    pub(crate) async fn ship(&mut self, stream: &str, value: &str) {
        self.append(stream, &[value]).await;
        self.seal(stream).await;
    }

    pub(crate) async fn get_info(&self) -> pb::GetInfoResponse {
        self.admin
            .clone()
            .get_info(pb::GetInfoRequest {})
            .await
            .unwrap()
            .into_inner()
    }

    /// Returns the number of streams that each KEK wraps.
    pub(crate) async fn streams_per_kek(&self) -> Vec<u64> {
        self.get_info()
            .await
            .keks
            .iter()
            .map(|kek| kek.stream_count)
            .collect()
    }

    /// Seals a whole stream and waits until it is shipped.
    pub(crate) async fn seal(&mut self, stream: &str) -> pb::StreamInfo {
        self.seal_only(stream).await;
        self.wait_until_shipped(stream).await
    }
}

pub(crate) fn object_ref(uid: &str, generation: u64) -> pb::ObjectRef {
    pb::ObjectRef {
        uid: uid.to_owned(),
        generation,
        ..Default::default()
    }
}

/// Returns the declaration of a stream with default settings.
pub(crate) fn declaration(name: &str) -> pb::PutStream {
    let object = object_ref(&format!("uid of {name}"), 1);
    let settings = Some(pb::StreamSettings::default());
    pb::PutStream {
        object: Some(object),
        name: name.to_owned(),
        settings,
        ..Default::default()
    }
}

pub(crate) fn append(stream: &str, values: &[&str]) -> pb::AppendRequest {
    records(values).request(stream)
}

pub(crate) fn records(values: &[&str]) -> Records {
    Records::from_values(values).unwrap()
}

pub(crate) fn read(stream: &str, from: u64) -> pb::ReadRequest {
    pb::ReadRequest {
        stream: stream.to_owned(),
        start: Some(Start::Offset(from)),
        ..Default::default()
    }
}

pub(crate) fn values(item: &Item) -> Vec<(u64, String)> {
    let Item::Batches(batches) = item else {
        return Vec::new();
    };
    batches
        .batches
        .iter()
        .flat_map(|bytes| {
            let batch = Batch::decode(bytes.clone()).unwrap();
            batch.verify().unwrap();
            let records: Vec<_> = batch.iter().map(Result::unwrap).collect();
            records
        })
        .map(|(offset, record)| {
            (
                offset.get(),
                String::from_utf8(record.value.into()).unwrap(),
            )
        })
        .collect()
}

pub(crate) fn subscription(name: &str, generation: u64, streams: &[&str]) -> pb::PutSubscription {
    pb::PutSubscription {
        object: Some(object_ref(&format!("uid of {name}"), generation)),
        name: name.to_owned(),
        streams: streams.iter().map(|name| (*name).to_owned()).collect(),
        ..Default::default()
    }
}

#[expect(clippy::needless_pass_by_value, reason = "fits map_err")]
pub(crate) fn refusal(status: tonic::Status) -> Refusal {
    Refusal::from_status(&status)
}

/// Returns the parts of a refusal that a client acts on: reason, effect and retry flag.
pub(crate) fn kind_of(refusal: &Refusal) -> (Reason, Effect, bool) {
    assert!(!refusal.message.is_empty());
    (refusal.reason(), refusal.effect(), refusal.retry)
}

pub(crate) fn refusal_kind(response: Result<pb::Appended, Refusal>) -> (Reason, Effect, bool) {
    kind_of(&response.expect_err("the append is refused"))
}

/// Returns the first and next offset of a successful append.
pub(crate) fn offsets(response: Result<pb::Appended, Refusal>) -> (u64, u64) {
    let appended = response.expect("the append is written");
    (
        appended.first_offset.unwrap(),
        appended.next_offset.unwrap(),
    )
}

/// Returns a growing interval, so that minutes on a paused clock do not take thousands of polls.
fn poll_interval(started: Instant) -> Duration {
    POLL_INTERVAL.max(started.elapsed() / 20)
}

/// Polls until `condition` holds. Panics after the deadline.
pub(crate) async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    eventually(what, async || condition().await.then_some(())).await;
}

/// Polls until `poll` returns a value. Panics after the deadline.
pub(crate) async fn eventually<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let started = Instant::now();
    let found = async {
        loop {
            if let Some(found) = poll().await {
                return found;
            }
            sleep(poll_interval(started)).await;
        }
    };
    timeout(DEADLINE, found)
        .await
        .unwrap_or_else(|_| panic!("{what} did not happen in time"))
}

/// A connector for the health and metrics port.
pub(crate) struct OpsPort {
    connect: Arc<dyn Connect>,
    address: String,
}

impl OpsPort {
    pub(crate) fn new(connect: Arc<dyn Connect>, address: String) -> Self {
        Self { connect, address }
    }

    pub(crate) fn tcp(address: String) -> Self {
        Self::new(Arc::new(TcpConnect), address)
    }

    pub(crate) async fn connect(&self) -> io::Result<BoxIo> {
        self.connect.connect(&self.address).await
    }
}

/// The client side of an append session.
pub(crate) struct Session {
    pub(crate) requests: mpsc::Sender<pb::AppendRequest>,
    pub(crate) responses: Streaming<pb::AppendResponse>,
}

impl Session {
    pub(crate) async fn open(calls: &mut WriterClient<Channel>) -> Self {
        let (requests, received) = mpsc::channel(1024);
        let responses = calls
            .append(ReceiverStream::new(received))
            .await
            .unwrap()
            .into_inner();
        Self {
            requests,
            responses,
        }
    }

    pub(crate) async fn append(
        &mut self,
        request: pb::AppendRequest,
    ) -> Result<pb::Appended, Refusal> {
        self.send(request).await;
        self.response().await
    }

    pub(crate) async fn send(&mut self, request: pb::AppendRequest) {
        self.requests.send(request).await.unwrap();
    }

    /// Expects the next response to be a refusal, and returns its [`kind_of`].
    pub(crate) async fn refusal(&mut self) -> (Reason, Effect, bool) {
        refusal_kind(self.response().await)
    }

    pub(crate) async fn response(&mut self) -> Result<pb::Appended, Refusal> {
        let response = timeout(DEADLINE, self.responses.message())
            .await
            .expect("a response arrives");
        match response
            .unwrap()
            .expect("the session stays open")
            .result
            .unwrap()
        {
            AppendResult::Appended(appended) => Ok(appended),
            AppendResult::Refused(refusal) => Err(refusal),
        }
    }
}

/// The identity of the operator in the test trust domain.
pub(crate) const OPERATOR: &str = "spiffe://td/operator";

/// Opens connections to one replica.
pub(crate) struct TenantConnector {
    writer: PipeConnect,
    admin: PipeConnect,
}

/// The clients of one identity.
#[derive(Clone)]
pub(crate) struct Tenant {
    pub(crate) calls: WriterClient<Channel>,
    pub(crate) admin: AdminClient<Channel>,
    pub(crate) health: HealthClient<Channel>,
}

impl TenantConnector {
    /// Also returns the listeners of the Writer and Admin ports.
    pub(crate) fn new() -> (Self, PipeAccept, PipeAccept) {
        let (writer, writers) = pipes();
        let (admin, admins) = pipes();
        (Self { writer, admin }, writers, admins)
    }

    /// Connects with this identity.
    pub(crate) fn tenant(&self, identity: &str) -> Tenant {
        self.connect(Some(&identity.parse().unwrap()))
    }

    /// Connects as a local user, without TLS.
    pub(crate) fn local(&self) -> Tenant {
        self.connect(None)
    }

    /// Opens connections without TLS to the `Writer` service.
    pub(crate) fn writer_connector(&self) -> Arc<dyn Connect> {
        Arc::new(self.writer.clone())
    }

    /// Returns the Writer port and the Admin port for raw connections with this identity.
    pub(crate) fn ports_for(&self, identity: &str) -> [PipeConnect; 2] {
        [&self.writer, &self.admin].map(|port| {
            let mut connect = port.clone();
            connect.identity = Some(identity.parse().unwrap());
            connect
        })
    }

    fn connect(&self, identity: Option<&SpiffeId>) -> Tenant {
        let to = |port: &PipeConnect| {
            let mut connect = port.clone();
            connect.identity = identity.cloned();
            channel(Arc::new(connect), "in-memory:1").unwrap()
        };
        Tenant {
            calls: WriterClient::new(to(&self.writer)),
            admin: AdminClient::new(to(&self.admin)),
            health: HealthClient::new(to(&self.writer)),
        }
    }
}

/// Issues TLS directories for a Writer and for a user.
pub(crate) fn certificates(dir: &TestDir) -> [PathBuf; 2] {
    let lifetime = Duration::from_secs(3600);
    let authority = Authority::generate("td", 2 * lifetime, &SystemClock).unwrap();
    let issue = |name: &str, identity, usage| {
        let ip_addresses = vec![Ipv4Addr::LOCALHOST.into()];
        let request = Request {
            identity,
            usage,
            dns_names: vec![],
            ip_addresses,
            lifetime,
        };
        let issued = authority.issue(&request, &SystemClock).unwrap();
        let path = dir.path().join(name);
        write_directory(&path, &issued, authority.bundle_pem()).unwrap();
        path
    };
    let writer = SpiffeId::writer("td", "a", "main").unwrap();
    let user = SpiffeId::service_account("td", "a", "user").unwrap();
    [
        issue("tls-writer", writer, LeafUsage::ServerAndClient),
        issue("tls-user", user, LeafUsage::Client),
    ]
}
