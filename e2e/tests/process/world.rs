//! A bootstrapped Writer with its pushers and an application, running as processes.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use pyramid_client::{Client, connection};
use pyramid_e2e::fault_proxy::FaultProxy;
use pyramid_e2e::identities::Identities;
use pyramid_e2e::load::{Endpoint, PROGRESS_TIMEOUT, TargetService};
use pyramid_e2e::network::TEST_IP;
use pyramid_e2e::process::{
    Process, ProcessSpec, TestDir, free_port, log_line, program, wait_until,
};
use pyramid_e2e::readers::ReaderConfig;
use pyramid_e2e::seaweed::{Credentials, REGION, Seaweed};
use pyramid_e2e::volume::Volume;
use pyramid_protocol::net::{Connect, TcpConnect, channel};
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::append_response::Answer;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{
    AppendRequest, BootstrapRequest, DeliveryMode, GetStreamRequest, ObjectRef, PutStream,
    PutStreamsRequest, PutSubscription, PutSubscriptionsRequest, Record, Refusal, SealRequest,
    StartFrom, StreamInfo, put_stream_result,
};
use pyramid_protocol::{Entropy, Records, SystemEntropy};
use pyramid_storage::{Fetcher, HttpSettings};
use rusqlite::{Connection, OpenFlags, OptionalExtension};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::replicas::cluster::{self, Cluster};

/// The mount point of the private disk, and the Writer's data directory with or without that disk.
const DISK_DIR: &str = "disk";
const DATA_DIR: &str = "disk/data";

/// The application's database file.
const DATABASE_FILE: &str = "orders.db";

/// The subscriptions of the application and of the in-process audit.
const SUBSCRIPTION: &str = "till";
const AUDIT_NAME: &str = "audit";

/// The options of a [`TestEnv`].
#[derive(Clone, Debug, Default)]
pub(crate) struct TestEnvOptions {
    /// The size of a private disk for the Writer's data, or `None` to use the test's directory.
    pub(crate) disk_bytes: Option<u64>,
    /// Whether objects go to an S3 server instead of a directory.
    pub(crate) has_bucket: bool,
    /// Whether the Writer has three replicas, each with a disk of `disk_bytes`. The test must run
    /// in a private network.
    pub(crate) is_replicated: bool,
    /// Additional flags for the Writer.
    pub(crate) flags: Vec<(&'static str, u64)>,
    /// The command that starts the application, or `None` for the sample application.
    pub(crate) application: Option<Vec<String>>,
}

/// The directories, ports and processes of a run.
pub(crate) struct TestEnv {
    pub(crate) running: RunningProcesses,
    pub(crate) disk: Option<Volume>,
    /// The replicas of a replicated Writer, which replace `running.writer` and `disk`.
    pub(crate) cluster: Option<Cluster>,
    pub(crate) bucket: Option<Bucket>,
    pub(crate) ports: Ports,
    pub(crate) kek: [u8; 32],
    pub(crate) identities: Identities,
    /// The `host:port` of the Writer service of each replica.
    writers: Vec<String>,
    writer: ProcessSpec,
    pusher: ProcessSpec,
    audit_pusher: ProcessSpec,
    application: ProcessSpec,
    /// A client that retries after a lost connection, as users' clients do.
    pub(crate) retrying_client: Client,
    cluster_id: [u8; 16],
    /// This field is dropped last, because all others use the directory.
    pub(crate) dir: TestDir,
}

/// The running processes. A field is `None` while its process is down.
#[derive(Default)]
pub(crate) struct RunningProcesses {
    pub(crate) writer: Option<Process>,
    pub(crate) pusher: Option<Process>,
    pub(crate) audit_pusher: Option<Process>,
    pub(crate) application: Option<Process>,
}

/// The offset and body of a row in the application's table.
pub(crate) type TableRow = (u64, Vec<u8>);

impl TestEnv {
    /// Starts a Writer, bootstraps its cluster and declares these streams.
    pub(crate) async fn bootstrap(
        options: TestEnvOptions,
        streams: &[&str],
    ) -> anyhow::Result<Self> {
        let mut world = Self::prepare(options).await?;
        if let Some(cluster) = &mut world.cluster {
            cluster.bootstrap(world.cluster_id).await?;
        } else {
            world.start_writer().await?;
            let cluster_id = world.cluster_id.to_vec().into();
            let request = BootstrapRequest { cluster_id, replicas: Vec::new() };
            world.admin()?.bootstrap(request).await.context("bootstrap the cluster")?;
        }
        world.put_streams(streams.iter().map(|name| (*name).to_owned())).await?;
        Ok(world)
    }

    /// Declares streams with these names.
    pub(crate) async fn put_streams(
        &self,
        names: impl IntoIterator<Item = String>,
    ) -> anyhow::Result<()> {
        let rights = self.identities.rights()?;
        let streams: Vec<PutStream> = names
            .into_iter()
            .map(|name| PutStream {
                object: Some(object_ref(&name)),
                name,
                settings: None,
                rights: Some(rights.clone()),
                expected: None,
            })
            .collect();
        let expected = streams.len();
        let cluster_id = self.cluster_id.to_vec().into();
        let request = PutStreamsRequest { cluster_id, streams };
        let put = async |mut admin: AdminClient<_>| admin.put_streams(request.clone()).await;
        let results = self.call_leader(put).await.context("declare the streams")?.results;
        let put = |result: &&_| matches!(result, put_stream_result::Result::Stream(_));
        let put = results.iter().filter_map(|result| result.result.as_ref()).filter(put).count();
        ensure!(put == expected, "not every stream was declared: {results:?}");
        Ok(())
    }

    /// Repeats an Admin call until a replica serves it. A Writer may not have been elected yet.
    async fn call_leader<T>(
        &self,
        call: impl AsyncFn(AdminClient<Channel>) -> Result<Response<T>, Status>,
    ) -> anyhow::Result<T> {
        let mut response = None;
        wait_until("a leader responds", PROGRESS_TIMEOUT, async || {
            let admin = match &self.cluster {
                Some(cluster) => cluster.replica(cluster.leader().await?).admin.clone(),
                None => self.admin()?,
            };
            match call(admin).await {
                Ok(served) => response = Some(served.into_inner()),
                Err(status) => ensure!(Refusal::from_status(&status).retry, status),
            }
            Ok(response.is_some())
        })
        .await?;
        response.context("no response")
    }

    async fn prepare(options: TestEnvOptions) -> anyhow::Result<Self> {
        let TestEnvOptions { disk_bytes, has_bucket, is_replicated, flags, application } = options;
        let dir = TestDir::new()?;
        let ports = Ports::allocate()?;
        let kek = write_kek(&dir.join("kek"))?;
        let identities = Identities::generate(&dir.join("tls"))?;
        let store = dir.join("store");
        std::fs::create_dir(&store)?;
        let (own_ip, writers) = if is_replicated {
            (TEST_IP, cluster::writer_addresses())
        } else {
            (Ipv4Addr::LOCALHOST, vec![loopback(ports.writer)])
        };
        let bucket = if has_bucket { Some(Bucket::new(&dir, own_ip).await?) } else { None };
        let specs = ProcessSpecs {
            dir: &dir,
            ports,
            writers: &writers,
            identities: &identities,
            store: store.as_path(),
        };

        let directory = || vec![("--object-store", format!("file:{}", store.display()))];
        let mut flags: Vec<CliFlag> =
            flags.into_iter().map(|(flag, value)| (flag, value.to_string())).collect();
        flags.extend(bucket.as_ref().map_or_else(directory, Bucket::flags));
        let mut writer = specs.writer(&dir.join(DATA_DIR), flags.clone())?;
        let application = match application {
            Some(command) => command,
            None => vec![program("orders")?.display().to_string()],
        };
        let database = dir.join(DATABASE_FILE);
        let application = application_spec(&application, ports.application, &database, &dir)?;
        let retrying_client = Client::new(connection::Options {
            connect: identities.user(),
            call_timeout: PROGRESS_TIMEOUT,
            ..connection::Options::tcp(writers.clone())
        })?;
        let (mut disk, mut cluster) = (None, None);
        if is_replicated {
            let bytes = disk_bytes.context("replicas need private disks")?;
            cluster = Some(Cluster::new(&specs, &flags, bytes).await?);
        } else if let Some(bytes) = disk_bytes {
            let new = Volume::new(&dir.join("disk.img"), &dir.join(DISK_DIR), bytes).await?;
            writer = new.spec(writer);
            disk = Some(new);
        }
        Ok(Self {
            running: RunningProcesses::default(),
            disk,
            cluster,
            bucket,
            ports,
            kek,
            writer,
            pusher: specs.pusher("pusher", SUBSCRIPTION, ports.application, ports.local)?,
            audit_pusher: specs.pusher(
                "audit-pusher",
                AUDIT_NAME,
                ports.audit,
                ports.audit_local,
            )?,
            application,
            writers,
            retrying_client,
            cluster_id: random_bytes(),
            identities,
            dir,
        })
    }

    /// Returns the Writer's data directory as seen from this process.
    pub(crate) fn data(&self) -> PathBuf {
        let shared = || self.dir.join(DATA_DIR);
        self.disk.as_ref().map_or_else(shared, |disk| disk.join("data"))
    }

    /// Subscribes the application to one stream and the audit to several, from offset 0, and starts
    /// the application and both pushers.
    pub(crate) async fn subscribe(&mut self, stream: &str, audited: &[&str]) -> anyhow::Result<()> {
        let pusher = self.identities.pusher_identity()?;
        let subscription = |name: &str, streams: &[&str]| PutSubscription {
            object: Some(object_ref(name)),
            name: name.to_owned(),
            streams: streams.iter().map(|stream| (*stream).to_owned()).collect(),
            start_from: StartFrom::Earliest.into(),
            paused: false,
            mode: DeliveryMode::Broadcast.into(),
            ack_timeout_ms: 0,
            service_accounts: vec![pusher.clone()],
        };
        let request = PutSubscriptionsRequest {
            cluster_id: self.cluster_id.to_vec().into(),
            subscriptions: vec![
                subscription(SUBSCRIPTION, &[stream]),
                subscription(AUDIT_NAME, audited),
            ],
        };
        let put = async |mut admin: AdminClient<_>| admin.put_subscriptions(request.clone()).await;
        let response = self.call_leader(put).await.context("declare the subscriptions")?;
        ensure!(
            response.results.iter().all(|result| result.refused.is_none()),
            "a subscription was refused: {response:?}"
        );
        self.start_application().await?;
        self.start_pusher().await?;
        self.start_audit_pusher().await
    }

    pub(crate) async fn start_writer(&mut self) -> anyhow::Result<()> {
        let writer = self.writer.start().await?;
        for (key, port) in [("writer", self.ports.writer), ("admin", self.ports.admin)] {
            let address = writer.value(key)?;
            ensure!(address == format!("127.0.0.1:{port}"), "{key} listens on {address}");
        }
        self.running.writer = Some(writer);
        Ok(())
    }

    pub(crate) async fn start_pusher(&mut self) -> anyhow::Result<()> {
        self.running.pusher = Some(self.pusher.start().await?);
        Ok(())
    }

    pub(crate) async fn start_audit_pusher(&mut self) -> anyhow::Result<()> {
        self.running.audit_pusher = Some(self.audit_pusher.start().await?);
        Ok(())
    }

    pub(crate) async fn start_application(&mut self) -> anyhow::Result<()> {
        self.running.application = Some(self.application.start().await?);
        Ok(())
    }

    pub(crate) fn admin(&self) -> anyhow::Result<AdminClient<Channel>> {
        Ok(AdminClient::new(open(self.identities.operator(), self.ports.admin)?))
    }

    pub(crate) fn client(&self) -> anyhow::Result<WriterClient<Channel>> {
        Ok(WriterClient::new(open(self.identities.user(), self.ports.writer)?))
    }

    /// Sends each list of records as one append and waits for its acknowledgement.
    pub(crate) async fn append_all(
        &self,
        stream: &str,
        appends: impl IntoIterator<Item = Vec<Record>>,
    ) -> anyhow::Result<()> {
        let mut client = self.client()?;
        for records in appends {
            let records = Records::encode(&records)?.bytes().clone();
            let request =
                AppendRequest { stream: stream.to_owned(), records, ..Default::default() };
            let mut responses = client.append(tokio_stream::iter([request])).await?.into_inner();
            let response = responses.message().await?.and_then(|response| response.answer);
            ensure!(matches!(response, Some(Answer::Appended(_))), "{response:?}");
        }
        Ok(())
    }

    /// Returns the Writer's endpoint for appenders and readers.
    pub(crate) fn writer_endpoint(&self) -> Endpoint {
        let addresses = self.writers.clone();
        Endpoint { service: TargetService::Writer, connect: self.identities.user(), addresses }
    }

    /// Returns the local endpoint of the application's pusher.
    pub(crate) fn local_endpoint(&self) -> Endpoint {
        let addresses = vec![loopback(self.ports.local)];
        Endpoint { service: TargetService::Local, connect: Arc::new(TcpConnect), addresses }
    }

    /// Returns the configuration for readers.
    pub(crate) fn reader_config(&self) -> anyhow::Result<ReaderConfig> {
        let plain = HttpSettings { allows_plain_http: true, ..HttpSettings::default() };
        Ok(ReaderConfig {
            writer: self.writer_endpoint(),
            local: self.local_endpoint(),
            fetcher: Fetcher::new().with_directory(self.dir.join("store")).with_http(plain)?,
            entropy: Arc::new(SystemEntropy),
            store_is_faulty: false,
        })
    }

    pub(crate) async fn stream(&self, stream: &str) -> anyhow::Result<StreamInfo> {
        let request = GetStreamRequest { stream: stream.to_owned(), min_next_offset: None };
        Ok(self.retrying_client.get_stream(request).await?)
    }

    /// Seals a stream and waits until all of it is in the object store.
    pub(crate) async fn ship(&self, stream: &str) -> anyhow::Result<StreamInfo> {
        let request = SealRequest { stream: stream.to_owned(), stream_id: None };
        self.retrying_client.seal(request).await.context("seal")?;
        let mut info = StreamInfo::default();
        wait_until("everything is shipped", PROGRESS_TIMEOUT, async || {
            info = self.stream(stream).await?;
            Ok(info.shipped_offset == info.next_offset)
        })
        .await?;
        Ok(info)
    }

    fn database(&self) -> PathBuf {
        self.dir.join(DATABASE_FILE)
    }

    /// Deletes the application's database, like a lost volume. The application must be down.
    pub(crate) fn lose_database(&self) -> anyhow::Result<()> {
        for suffix in ["", "-wal", "-shm"] {
            let file = self.dir.join(format!("{DATABASE_FILE}{suffix}"));
            if file.exists() {
                std::fs::remove_file(file)?;
            }
        }
        log_line("the application has lost its database");
        Ok(())
    }

    /// Returns the offset that the application has stored for a stream.
    pub(crate) fn position(&self, stream: &str) -> anyhow::Result<Option<u64>> {
        let database =
            Connection::open_with_flags(self.database(), OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        let query = "SELECT offset FROM positions WHERE stream = ?1";
        Ok(database.query_row(query, [stream], |row| row.get(0)).optional()?)
    }

    /// Returns the application's rows and position from one transaction.
    pub(crate) fn table(&self, stream: &str) -> anyhow::Result<(Vec<TableRow>, Option<u64>)> {
        let mut database =
            Connection::open_with_flags(self.database(), OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        let transaction = database.transaction()?;
        let rows = {
            let mut query =
                transaction.prepare("SELECT offset, body FROM orders ORDER BY offset")?;
            let rows = query.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
            rows.collect::<Result<_, _>>()?
        };
        let query = "SELECT offset FROM positions WHERE stream = ?1";
        let position = transaction.query_row(query, [stream], |row| row.get(0)).optional()?;
        Ok((rows, position))
    }
}

fn object_ref(name: &str) -> ObjectRef {
    ObjectRef { uid: format!("uid-{name}"), generation: 1, ..Default::default() }
}

fn open(connect: Arc<dyn Connect>, port: u16) -> anyhow::Result<Channel> {
    Ok(channel(connect, &format!("127.0.0.1:{port}"))?)
}

fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemEntropy.fill(&mut bytes);
    bytes
}

/// Writes a key file with a random key and returns that key.
fn write_kek(path: &Path) -> anyhow::Result<[u8; 32]> {
    let kek: [u8; 32] = random_bytes();
    std::fs::write(path, format!("test = {}\n", hex::encode(kek)))?;
    Ok(kek)
}

/// The default chunk size, small enough that a short run seals many chunks.
const CHUNK_BYTES: u32 = 256 << 10;

/// The smallest segment size that a Writer accepts, so that a run uses several segments.
const SEGMENT_BYTES: u32 = 16 << 20;

/// Settings that make glibc's allocator return free memory, as the release allocator does.
const ALLOCATOR_ENV: [&str; 2] = ["MALLOC_ARENA_MAX=2", "MALLOC_MMAP_THRESHOLD_=131072"];

/// A command-line flag and its value.
pub(crate) type CliFlag = (&'static str, String);

/// The loopback ports of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ports {
    pub(crate) writer: u16,
    pub(crate) admin: u16,
    /// The port of the pusher's local service.
    pub(crate) local: u16,
    pub(crate) application: u16,
    audit_local: u16,
    pub(crate) audit: u16,
}

impl Ports {
    pub(crate) fn allocate() -> anyhow::Result<Self> {
        Ok(Self {
            writer: free_port()?,
            admin: free_port()?,
            local: free_port()?,
            application: free_port()?,
            audit_local: free_port()?,
            audit: free_port()?,
        })
    }
}

/// Builds the command lines of the Writer and the pushers.
pub(crate) struct ProcessSpecs<'a> {
    pub(crate) dir: &'a TestDir,
    pub(crate) ports: Ports,
    /// The `host:port` of the Writer service of each replica.
    pub(crate) writers: &'a [String],
    pub(crate) identities: &'a Identities,
    /// The directory that serves as object store if no bucket is used.
    pub(crate) store: &'a Path,
}

impl ProcessSpecs<'_> {
    /// Describes the Writer, with a data directory and flags that override the defaults.
    pub(crate) fn writer(&self, data: &Path, flags: Vec<CliFlag>) -> anyhow::Result<ProcessSpec> {
        let mut arguments = vec![
            ("--data-dir", data.display().to_string()),
            ("--kek-file", self.dir.join("kek").display().to_string()),
            ("--tls", self.identities.writer.display().to_string()),
            ("--listen", loopback(self.ports.writer)),
            ("--admin-listen", loopback(self.ports.admin)),
            ("--ops-listen", loopback(0)),
            ("--segment-bytes", SEGMENT_BYTES.to_string()),
            ("--chunk-bytes", CHUNK_BYTES.to_string()),
        ];
        arguments.retain(|(default, _)| flags.iter().all(|(flag, _)| flag != default));
        arguments.extend(flags);
        self.spec("writer", "pyramid-writer", arguments)
    }

    /// Describes a pusher that delivers a subscription to the application on this port.
    fn pusher(
        &self,
        name: &str,
        subscription: &str,
        application: u16,
        local: u16,
    ) -> anyhow::Result<ProcessSpec> {
        let arguments = vec![
            ("--writer", self.writers.join(",")),
            ("--subscriptions", subscription.to_owned()),
            ("--app-port", application.to_string()),
            ("--local", loopback(local)),
            ("--ops-listen", loopback(0)),
            ("--chunk-directory", self.store.display().to_string()),
            ("--tls", self.identities.pusher.display().to_string()),
        ];
        let mut spec = self.spec(name, "pyramid-pusher", arguments)?;
        spec.arguments.push("--object-store-http".to_owned());
        Ok(spec)
    }

    fn spec(
        &self,
        name: &str,
        program_name: &str,
        arguments: Vec<CliFlag>,
    ) -> anyhow::Result<ProcessSpec> {
        let mut words: Vec<String> = ALLOCATOR_ENV.map(str::to_owned).into();
        words.push(program(program_name)?.display().to_string());
        words.extend(arguments.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
        Ok(ProcessSpec {
            name: name.to_owned(),
            program: "env".into(),
            arguments: words,
            ready: "ready ".to_owned(),
            log: self.dir.join(format!("{name}.log")),
        })
    }
}

/// Describes an application that accepts the flags of the sample application. `command` is the
/// program and its leading arguments.
pub(crate) fn application_spec(
    command: &[String],
    port: u16,
    database: &Path,
    dir: &TestDir,
) -> anyhow::Result<ProcessSpec> {
    let (program, first) = command.split_first().context("the command is empty")?;
    let flags = [
        "--listen".to_owned(),
        loopback(port),
        "--database".to_owned(),
        database.display().to_string(),
    ];
    Ok(ProcessSpec {
        name: "application".to_owned(),
        program: program.into(),
        arguments: first.iter().cloned().chain(flags).collect(),
        ready: "listening on ".to_owned(),
        log: dir.join("application.log"),
    })
}

fn loopback(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// A bucket on a real S3 server, behind a proxy that can hold the Writer's requests.
pub(crate) struct Bucket {
    name: String,
    /// The directory of the credentials.
    credentials: String,
    pub(crate) proxy: FaultProxy,
}

impl Bucket {
    /// Creates a bucket on the shared server. The proxy listens on `ip`.
    pub(crate) async fn new(dir: &TestDir, ip: Ipv4Addr) -> anyhow::Result<Self> {
        let server = Seaweed::shared().await?;
        let name = server.new_bucket().await?;
        let credentials = dir.join("credentials");
        Credentials::admin().write_files(&credentials)?;
        let proxy = FaultProxy::start_on(ip, server.address(), 0).await?;
        Ok(Self { name, credentials: credentials.display().to_string(), proxy })
    }

    /// Returns the Writer's flags for this bucket.
    pub(crate) fn flags(&self) -> Vec<(&'static str, String)> {
        vec![
            ("--object-store", format!("s3://{}", self.name)),
            ("--s3-endpoint", self.proxy.url()),
            ("--s3-region", REGION.to_owned()),
            ("--s3-credentials", self.credentials.clone()),
        ]
    }
}
