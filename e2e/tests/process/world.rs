//! One Writer, one pusher and one application as processes, founded and configured.
//!
//! How the programs of a run are started, and where they listen.
//!
//! A bucket of a real S3 server, behind a proxy that can hold what the Writer puts.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use pyramid_client::{Client, connection};
use pyramid_e2e::fault_proxy::FaultProxy;
use pyramid_e2e::identities::Identities;
use pyramid_e2e::load::{Door, PROGRESS_TIMEOUT, Service};
use pyramid_e2e::process::{Folder, Process, Recipe, free_port, program, tell, wait_until};
use pyramid_e2e::readers::Ways;
use pyramid_e2e::seaweed::{Credentials, REGION, Seaweed};
use pyramid_e2e::volume::Volume;
use pyramid_protocol::net::{Connect, TcpConnect, channel};
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{
    BootstrapRequest, DeliveryMode, GetStreamRequest, ObjectRef, PutStream, PutStreamsRequest,
    PutSubscription, PutSubscriptionsRequest, SealRequest, StartFrom, StreamInfo,
    put_stream_result,
};
use pyramid_protocol::{Entropy, SystemEntropy};
use pyramid_storage::{Fetcher, HttpSettings};
use rusqlite::{Connection, OpenFlags, OptionalExtension};
use tonic::transport::Channel;

/// Where a disk of the Writer's own is mounted, and its directory, be it on that disk or not.
const DISK: &str = "disk";
const DATA: &str = "disk/data";

/// The table of the application.
const DATABASE: &str = "orders.db";

/// The subscription of the application, and the one of the audit inside the test.
const SUBSCRIPTION: &str = "till";
const AUDIT: &str = "audit";

/// What the Writer stands on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ground {
    /// Size of a disk of its own for its data; `None`: it shares that of the test. Unit: bytes.
    pub(crate) disk_bytes: Option<u64>,
    /// Objects go to an S3 server, not into a folder.
    pub(crate) has_bucket: bool,
    /// More flags of the Writer.
    pub(crate) flags: Vec<(&'static str, u64)>,
    /// The command that starts the application; `None`: the sample application.
    pub(crate) application: Option<Vec<String>>,
}

/// Folders, ports and recipes; a process of each recipe while it runs.
pub(crate) struct World {
    pub(crate) running: Running,
    pub(crate) disk: Option<Volume>,
    pub(crate) bucket: Option<Bucket>,
    pub(crate) ports: Ports,
    pub(crate) kek: [u8; 32],
    pub(crate) identities: Identities,
    writer: Recipe,
    pusher: Recipe,
    audit_pusher: Recipe,
    application: Recipe,
    /// A client as users have it: it asks again if a connection is lost.
    patient_client: Client,
    cluster_id: [u8; 16],
    /// The last to go: all others use it.
    pub(crate) folder: Folder,
}

/// The processes; `None` while one is down.
#[derive(Default)]
pub(crate) struct Running {
    pub(crate) writer: Option<Process>,
    pub(crate) pusher: Option<Process>,
    pub(crate) audit_pusher: Option<Process>,
    pub(crate) application: Option<Process>,
}

/// A row of the application's table: offset and body.
pub(crate) type Row = (u64, Vec<u8>);

impl World {
    /// Starts a Writer on this ground and founds its cluster with these streams.
    pub(crate) async fn found(ground: Ground, streams: &[&str]) -> anyhow::Result<Self> {
        let mut world = Self::prepare(ground).await?;
        world.start_writer().await?;
        let mut admin = world.admin()?;
        let request = BootstrapRequest { cluster_id: world.cluster_id.to_vec().into() };
        admin.bootstrap(request).await.context("found the cluster")?;
        world.put_streams(streams.iter().map(|name| (*name).to_owned())).await?;
        Ok(world)
    }

    /// Declares streams of these names.
    pub(crate) async fn put_streams(
        &self,
        names: impl IntoIterator<Item = String>,
    ) -> anyhow::Result<()> {
        let rights = self.identities.rights()?;
        let streams: Vec<PutStream> = names
            .into_iter()
            .map(|name| PutStream {
                object: Some(ObjectRef {
                    uid: format!("uid-{name}"),
                    generation: 1,
                    ..Default::default()
                }),
                name,
                settings: None,
                rights: Some(rights.clone()),
                expected: None,
            })
            .collect();
        let expected = streams.len();
        let cluster_id = self.cluster_id.to_vec().into();
        let request = PutStreamsRequest { cluster_id, streams };
        // Founded is not yet elected.
        let (admin, mut results) = (self.admin()?, Vec::new());
        wait_until("streams are put", PROGRESS_TIMEOUT, async || {
            let Ok(answer) = admin.clone().put_streams(request.clone()).await else {
                return Ok(false);
            };
            results = answer.into_inner().results;
            Ok(true)
        })
        .await?;
        let put = |result: &&_| matches!(result, put_stream_result::Result::Stream(_));
        let put = results.iter().filter_map(|result| result.result.as_ref()).filter(put).count();
        ensure!(put == expected, "not every stream was put: {results:?}");
        Ok(())
    }

    async fn prepare(ground: Ground) -> anyhow::Result<Self> {
        let Ground { disk_bytes, has_bucket, flags, application } = ground;
        let folder = Folder::new()?;
        let ports = Ports::free()?;
        let kek = write_kek(&folder.join("kek"))?;
        let identities = Identities::make(&folder.join("tls"))?;
        let store = folder.join("store");
        std::fs::create_dir(&store)?;
        let bucket = if has_bucket { Some(Bucket::new(&folder).await?) } else { None };
        let recipes =
            Recipes { folder: &folder, ports, identities: &identities, store: store.as_path() };

        let directory = || vec![("--object-store", format!("file:{}", store.display()))];
        let mut flags: Vec<Flag> =
            flags.into_iter().map(|(flag, value)| (flag, value.to_string())).collect();
        flags.extend(bucket.as_ref().map_or_else(directory, Bucket::flags));
        let mut writer = recipes.writer(&folder.join(DATA), flags)?;
        let application = match application {
            Some(command) => command,
            None => vec![program("orders")?.display().to_string()],
        };
        let database = folder.join(DATABASE);
        let application = application_recipe(&application, ports.application, &database, &folder)?;
        let patient_client = Client::new(connection::Options {
            connect: identities.user(),
            call_timeout: PROGRESS_TIMEOUT,
            ..connection::Options::tcp(vec![format!("127.0.0.1:{}", ports.writer)])
        })?;
        let mut disk = None;
        if let Some(bytes) = disk_bytes {
            let new = Volume::new(&folder.join("disk.img"), &folder.join(DISK), bytes).await?;
            writer = new.recipe(writer);
            disk = Some(new);
        }
        Ok(Self {
            running: Running::default(),
            disk,
            bucket,
            ports,
            kek,
            writer,
            pusher: recipes.pusher(SUBSCRIPTION)?,
            audit_pusher: recipes.audit_pusher(AUDIT)?,
            application,
            patient_client,
            cluster_id: random(),
            identities,
            folder,
        })
    }

    /// Where the test finds what lies in the Writer's directory.
    pub(crate) fn data(&self) -> PathBuf {
        let shared = || self.folder.join(DATA);
        self.disk.as_ref().map_or_else(shared, |disk| disk.join("data"))
    }

    /// Subscribes the application to one stream and the audit to several, from their first record
    /// on, and starts all but the audit.
    pub(crate) async fn subscribe(&mut self, stream: &str, audited: &[&str]) -> anyhow::Result<()> {
        let pusher = self.identities.pusher_account()?;
        let subscription = |name: &str, streams: &[&str]| PutSubscription {
            object: Some(ObjectRef {
                uid: format!("uid-{name}"),
                generation: 1,
                ..Default::default()
            }),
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
                subscription(AUDIT, audited),
            ],
        };
        let answer = self.admin()?.put_subscriptions(request).await?.into_inner();
        ensure!(
            answer.results.iter().all(|result| result.refused.is_none()),
            "a subscription was refused: {answer:?}"
        );
        self.start_application().await?;
        self.start_pusher().await?;
        self.start_audit_pusher().await
    }

    pub(crate) async fn start_writer(&mut self) -> anyhow::Result<()> {
        let writer = self.writer.start().await?;
        for (key, port) in [("writer", self.ports.writer), ("admin", self.ports.admin)] {
            let address = writer.value(key)?;
            ensure!(address == format!("127.0.0.1:{port}"), "{key} serves at {address}");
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

    /// The Writer, for those who append and read.
    pub(crate) fn writer_door(&self) -> Door {
        let address = format!("127.0.0.1:{}", self.ports.writer);
        Door { service: Service::Writer, connect: self.identities.user(), address }
    }

    /// The pusher of the application, for the same.
    pub(crate) fn local_door(&self) -> Door {
        let address = format!("127.0.0.1:{}", self.ports.local);
        Door { service: Service::Local, connect: Arc::new(TcpConnect), address }
    }

    /// How readers read.
    pub(crate) fn ways(&self) -> anyhow::Result<Ways> {
        let plain = HttpSettings { allows_plain_http: true, ..HttpSettings::default() };
        Ok(Ways {
            writer: self.writer_door(),
            local: self.local_door(),
            fetcher: Fetcher::new().with_directory(self.folder.join("store")).with_http(plain)?,
            entropy: Arc::new(SystemEntropy),
            store_lies: false,
        })
    }

    pub(crate) async fn stream(&self, stream: &str) -> anyhow::Result<StreamInfo> {
        let request = GetStreamRequest { stream: stream.to_owned(), min_next_offset: None };
        Ok(self.patient_client.get_stream(request).await?)
    }

    /// Seals what a stream holds and waits until all of it is in the object store.
    pub(crate) async fn ship(&self, stream: &str) -> anyhow::Result<StreamInfo> {
        let request = SealRequest { stream: stream.to_owned(), stream_id: None };
        self.patient_client.seal(request).await.context("seal")?;
        let mut info = StreamInfo::default();
        wait_until("everything is shipped", PROGRESS_TIMEOUT, async || {
            info = self.stream(stream).await?;
            Ok(info.shipped_offset == info.next_offset)
        })
        .await?;
        Ok(info)
    }

    fn database(&self) -> PathBuf {
        self.folder.join(DATABASE)
    }

    /// Loses the application's database, as a volume is lost. The application must be down.
    pub(crate) fn lose_database(&self) -> anyhow::Result<()> {
        for suffix in ["", "-wal", "-shm"] {
            let file = self.folder.join(format!("{DATABASE}{suffix}"));
            if file.exists() {
                std::fs::remove_file(file)?;
            }
        }
        tell("the application has lost its database");
        Ok(())
    }

    /// Where the application is in a stream, by its own table.
    pub(crate) fn position(&self, stream: &str) -> anyhow::Result<Option<u64>> {
        let database =
            Connection::open_with_flags(self.database(), OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        let query = "SELECT offset FROM positions WHERE stream = ?1";
        Ok(database.query_row(query, [stream], |row| row.get(0)).optional()?)
    }

    /// The application's rows and its position, of one moment.
    pub(crate) fn table(&self, stream: &str) -> anyhow::Result<(Vec<Row>, Option<u64>)> {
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

fn open(connect: Arc<dyn Connect>, port: u16) -> anyhow::Result<Channel> {
    Ok(channel(connect, &format!("127.0.0.1:{port}"))?)
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemEntropy.fill(&mut bytes);
    bytes
}

/// A key file with a new key, which is returned too.
fn write_kek(path: &Path) -> anyhow::Result<[u8; 32]> {
    let kek: [u8; 32] = random();
    let digits: String = kek.iter().map(|byte| format!("{byte:02x}")).collect();
    std::fs::write(path, format!("test = {digits}\n"))?;
    Ok(kek)
}

/// Small enough that a short run seals many chunks. A flag may say otherwise. Unit: bytes.
const CHUNK_BYTES: u32 = 256 << 10;

/// The smallest that a Writer takes, so that a run goes through several of them. Unit: bytes.
const SEGMENT_BYTES: u32 = 16 << 20;

/// Settings of glibc's allocator, with which it returns memory that is free. That of the published
/// programs does so by itself.
const ALLOCATOR: [&str; 2] = ["MALLOC_ARENA_MAX=2", "MALLOC_MMAP_THRESHOLD_=131072"];

/// A flag of a program and its value.
pub(crate) type Flag = (&'static str, String);

/// Loopback ports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ports {
    pub(crate) writer: u16,
    pub(crate) admin: u16,
    /// The pusher's own service.
    pub(crate) local: u16,
    pub(crate) application: u16,
    audit_local: u16,
    pub(crate) audit: u16,
}

impl Ports {
    pub(crate) fn free() -> anyhow::Result<Self> {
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

/// Who is started, and what all of them need to know.
pub(crate) struct Recipes<'a> {
    pub(crate) folder: &'a Folder,
    pub(crate) ports: Ports,
    pub(crate) identities: &'a Identities,
    /// Where objects lie that are in no bucket.
    pub(crate) store: &'a Path,
}

impl Recipes<'_> {
    /// The Writer, with its data in a directory and these flags besides.
    pub(crate) fn writer(&self, data: &Path, flags: Vec<Flag>) -> anyhow::Result<Recipe> {
        let mut arguments = vec![
            ("--data-dir", data.display().to_string()),
            ("--kek-file", self.folder.join("kek").display().to_string()),
            ("--tls", self.identities.writer.display().to_string()),
            ("--listen", loopback(self.ports.writer)),
            ("--admin-listen", loopback(self.ports.admin)),
            ("--ops-listen", loopback(0)),
            ("--segment-bytes", SEGMENT_BYTES.to_string()),
        ];
        if !flags.iter().any(|(flag, _)| *flag == "--chunk-bytes") {
            arguments.push(("--chunk-bytes", CHUNK_BYTES.to_string()));
        }
        arguments.extend(flags);
        self.recipe("writer", "pyramid-writer", arguments)
    }

    /// The pusher of the application.
    pub(crate) fn pusher(&self, subscription: &str) -> anyhow::Result<Recipe> {
        self.any_pusher("pusher", subscription, self.ports.application, self.ports.local)
    }

    /// The pusher of the audit inside the test.
    pub(crate) fn audit_pusher(&self, subscription: &str) -> anyhow::Result<Recipe> {
        self.any_pusher("audit-pusher", subscription, self.ports.audit, self.ports.audit_local)
    }

    fn any_pusher(
        &self,
        name: &str,
        subscription: &str,
        application: u16,
        local: u16,
    ) -> anyhow::Result<Recipe> {
        let arguments = vec![
            ("--writer", loopback(self.ports.writer)),
            ("--subscriptions", subscription.to_owned()),
            ("--app-port", application.to_string()),
            ("--local", loopback(local)),
            ("--ops-listen", loopback(0)),
            ("--chunk-directory", self.store.display().to_string()),
            ("--tls", self.identities.pusher.display().to_string()),
        ];
        let mut recipe = self.recipe(name, "pyramid-pusher", arguments)?;
        recipe.arguments.push("--object-store-http".to_owned());
        Ok(recipe)
    }

    fn recipe(
        &self,
        name: &str,
        program_name: &str,
        arguments: Vec<Flag>,
    ) -> anyhow::Result<Recipe> {
        let mut words: Vec<String> = ALLOCATOR.map(str::to_owned).into();
        words.push(program(program_name)?.display().to_string());
        words.extend(arguments.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
        Ok(Recipe {
            name: name.to_owned(),
            program: "env".into(),
            arguments: words,
            ready: "ready ".to_owned(),
            log: self.folder.join(format!("{name}.log")),
        })
    }
}

/// An application that takes the flags of the sample application: the program of this command, with
/// its first arguments.
pub(crate) fn application_recipe(
    command: &[String],
    port: u16,
    database: &Path,
    folder: &Folder,
) -> anyhow::Result<Recipe> {
    let (program, first) = command.split_first().context("a command has a program")?;
    let flags = [
        "--listen".to_owned(),
        loopback(port),
        "--database".to_owned(),
        database.display().to_string(),
    ];
    Ok(Recipe {
        name: "application".to_owned(),
        program: program.into(),
        arguments: first.iter().cloned().chain(flags).collect(),
        ready: "listening on ".to_owned(),
        log: folder.join("application.log"),
    })
}

fn loopback(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

pub(crate) struct Bucket {
    name: String,
    /// The folder of the credentials.
    credentials: String,
    pub(crate) proxy: FaultProxy,
}

impl Bucket {
    /// A new one of the shared server.
    pub(crate) async fn new(folder: &Folder) -> anyhow::Result<Self> {
        let server = Seaweed::shared().await?;
        let name = server.new_bucket().await?;
        let credentials = folder.join("credentials");
        Credentials::admin().write_into(&credentials)?;
        let proxy = FaultProxy::start(server.address(), 0).await?;
        Ok(Self { name, credentials: credentials.display().to_string(), proxy })
    }

    /// How the Writer reaches it.
    pub(crate) fn flags(&self) -> Vec<(&'static str, String)> {
        vec![
            ("--object-store", format!("s3://{}", self.name)),
            ("--s3-endpoint", self.proxy.url()),
            ("--s3-region", REGION.to_owned()),
            ("--s3-credentials", self.credentials.clone()),
        ]
    }
}
