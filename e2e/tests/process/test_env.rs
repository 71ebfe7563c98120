//! A bootstrapped Writer with its pushers and an application, running as processes.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use pyramid_e2e::fault_proxy::FaultProxy;
use pyramid_e2e::identities::Identities;
use pyramid_e2e::load::{Endpoint, TargetService};
use pyramid_e2e::many_cores;
use pyramid_e2e::network::TEST_IP;
use pyramid_e2e::process::{Process, ProcessSpec, TestDir, free_port, log_line, program};
use pyramid_e2e::readers::ReaderConfig;
use pyramid_e2e::seaweed::Seaweed;
use pyramid_e2e::volume::Volume;
use pyramid_e2e::writer::{self, CLUSTER_ID, SMALL_SEGMENTS, WriterApi};
use pyramid_protocol::PositionToken;
use pyramid_protocol::shard::position_name;
use pyramid_runtime::net::TcpConnect;
use pyramid_runtime::{Entropy, SystemEntropy};
use pyramid_storage::{Fetcher, HttpSettings};
use rusqlite::{Connection, OpenFlags, OptionalExtension};

use crate::replicas::cluster::{ADMIN_PORT, Cluster, WRITER_PORT, addresses};

/// The mount point of the private disk, and the Writer's data directory with or without that disk.
const DISK_DIR: &str = "disk";
const DATA_DIR: &str = "disk/data";

/// The application's database file.
const DATABASE_FILE: &str = "orders.db";

/// The subscriptions of the application and of the in-process audit.
const SUBSCRIPTION: &str = "till";
pub(crate) const AUDIT_NAME: &str = "audit";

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
    /// Whether a single Writer and the pusher run as if on [`many_cores`].
    pub(crate) has_many_cores: bool,
    /// Additional flags for the Writer.
    pub(crate) flags: Vec<(&'static str, String)>,
    /// Whether the sample application receives its pushes over HTTP.
    pub(crate) pushes_over_http: bool,
}

/// The directories, ports and processes of a run.
pub(crate) struct TestEnv {
    pub(crate) running: RunningProcesses,
    pub(crate) disk: Option<Volume>,
    /// The replicas of a replicated Writer, which replace `running.writer` and `disk`.
    pub(crate) cluster: Option<Cluster>,
    /// The proxy in front of the bucket, which can hold the Writer's requests.
    pub(crate) proxy: Option<FaultProxy>,
    pub(crate) ports: Ports,
    pub(crate) kek: [u8; 32],
    pub(crate) identities: Identities,
    pub(crate) api: WriterApi,
    writer: ProcessSpec,
    pusher: ProcessSpec,
    audit_pusher: ProcessSpec,
    application: ProcessSpec,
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
        let has_many_cores = options.has_many_cores;
        let mut env = Self::prepare(options).await?;
        if has_many_cores {
            let library = many_cores::build_library(&env.dir.join("")).await?;
            let preload = format!("LD_PRELOAD={}", library.display());
            env.writer = env.writer.through("env", [&preload]);
            env.pusher = env.pusher.through("env", [&preload]);
        }
        if let Some(cluster) = &mut env.cluster {
            cluster.bootstrap(CLUSTER_ID).await?;
        } else {
            env.start_writer().await?;
            env.api.bootstrap().await?;
        }
        env.api.put_streams(streams.iter().copied()).await?;
        Ok(env)
    }

    async fn prepare(options: TestEnvOptions) -> anyhow::Result<Self> {
        let TestEnvOptions {
            disk_bytes,
            has_bucket,
            is_replicated,
            flags,
            pushes_over_http,
            ..
        } = options;
        let dir = TestDir::new()?;
        let ports = Ports::allocate()?;
        let kek = write_kek(&dir.join("kek"))?;
        let identities = Identities::generate(&dir.join("tls"))?;
        std::fs::create_dir(dir.join("objects"))?;
        let (own_ip, writers, admins) = if is_replicated {
            (TEST_IP, addresses(WRITER_PORT), addresses(ADMIN_PORT))
        } else {
            (
                Ipv4Addr::LOCALHOST,
                vec![loopback(ports.writer)],
                vec![loopback(ports.admin)],
            )
        };
        let mut writer = writer_spec(&dir, ports, &identities)?.flags(flags);
        let mut proxy = None;
        let mut disk = None;
        let mut cluster = None;
        if has_bucket {
            let server = Seaweed::shared().await?;
            let new = FaultProxy::start_on(own_ip, server.address(), 0).await?;
            writer = writer.flags(server.new_bucket_flags(new.url(), &dir).await?);
            proxy = Some(new);
        }
        if is_replicated {
            let bytes = disk_bytes.context("replicas need private disks")?;
            cluster = Some(Cluster::new(&writer, &dir, &identities, bytes).await?);
        } else if let Some(bytes) = disk_bytes {
            let new = Volume::new(&dir.join("disk.img"), &dir.join(DISK_DIR), bytes).await?;
            writer = new.spec(writer);
            disk = Some(new);
        }
        let pusher = |name, subscription: &str, application: String, local| {
            let subscription = format!("{subscription}={application}");
            let spec = ProcessSpec::new(name, program("pyramid-pusher")?, "ready ", &dir)
                .args([
                    "--writer",
                    &writers.join(","),
                    "--subscriptions",
                    &subscription,
                ])
                .flags([
                    ("--local-listen", loopback(local)),
                    ("--ops-listen", loopback(0)),
                ])
                .flags([("--store-dir", dir.join("objects").display())])
                .flags([("--tls", identities.pusher.display())])
                .args(["--store-http"]);
            anyhow::Ok(spec.through("env", ALLOCATOR_ENV))
        };
        let database = dir.join(DATABASE_FILE);
        let (application, target) =
            application_spec(ports.application, pushes_over_http, &database, &dir)?;
        Ok(Self {
            running: RunningProcesses::default(),
            disk,
            cluster,
            proxy,
            ports,
            kek,
            writer,
            pusher: pusher("pusher", SUBSCRIPTION, target, ports.local)?,
            audit_pusher: pusher(
                "audit-pusher",
                AUDIT_NAME,
                loopback(ports.audit),
                ports.audit_local,
            )?,
            application,
            api: WriterApi::new(writers, &admins, Some(identities.clone()))?,
            identities,
            dir,
        })
    }

    /// Returns the Writer's data directory as seen from this process.
    pub(crate) fn data(&self) -> PathBuf {
        let shared = || self.dir.join(DATA_DIR);
        self.disk
            .as_ref()
            .map_or_else(shared, |disk| disk.join("data"))
    }

    /// Subscribes the application to one stream and the audit to several, from offset 0, and starts
    /// the application and both pushers.
    pub(crate) async fn subscribe(&mut self, stream: &str, audited: &[&str]) -> anyhow::Result<()> {
        self.api.put_subscription(SUBSCRIPTION, &[stream]).await?;
        self.api.put_subscription(AUDIT_NAME, audited).await?;
        self.start_application().await?;
        self.start_pusher().await?;
        self.start_audit_pusher().await
    }

    pub(crate) async fn start_writer(&mut self) -> anyhow::Result<()> {
        let writer = self.writer.start().await?;
        for (key, port) in [("writer", self.ports.writer), ("admin", self.ports.admin)] {
            let address = writer.value(key)?;
            ensure!(
                address == format!("127.0.0.1:{port}"),
                "{key} listens on {address}"
            );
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

    /// Returns the Writer's endpoint for appenders and readers.
    pub(crate) fn writer_endpoint(&self) -> Endpoint {
        let addresses = self.api.addresses.clone();
        Endpoint {
            service: TargetService::Writer,
            connect: self.identities.user(),
            addresses,
        }
    }

    /// Returns the local endpoint of the application's pusher.
    pub(crate) fn local_endpoint(&self) -> Endpoint {
        let addresses = vec![loopback(self.ports.local)];
        Endpoint {
            service: TargetService::Local,
            connect: Arc::new(TcpConnect),
            addresses,
        }
    }

    /// Returns the configuration for readers.
    pub(crate) fn reader_config(&self) -> anyhow::Result<ReaderConfig> {
        let plain = HttpSettings {
            allows_plain_http: true,
            ..HttpSettings::default()
        };
        Ok(ReaderConfig {
            writer: self.writer_endpoint(),
            local: self.local_endpoint(),
            fetcher: Fetcher::new()
                .with_directory(self.dir.join("objects"))
                .with_http(plain)?,
            entropy: Arc::new(SystemEntropy),
        })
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
        stored_offset(&database, stream)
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
        Ok((rows, stored_offset(&transaction, stream)?))
    }
}

fn stored_offset(database: &Connection, stream: &str) -> anyhow::Result<Option<u64>> {
    let query = "SELECT position FROM pyramid_positions WHERE name = ?1";
    let name = position_name(SUBSCRIPTION, stream, None);
    let text: Option<String> = database
        .query_row(query, [name], |row| row.get(0))
        .optional()?;
    let token: Option<PositionToken> = text.map(|text| text.parse()).transpose()?;
    Ok(token.map(|token| token.0.offset.get()))
}

/// Writes a key file with a random key and returns that key.
fn write_kek(path: &Path) -> anyhow::Result<[u8; 32]> {
    let mut kek = [0; 32];
    SystemEntropy.fill(&mut kek);
    std::fs::write(path, format!("test = {}\n", hex::encode(kek)))?;
    Ok(kek)
}

/// The default chunk size, small enough that a short run seals many chunks.
const CHUNK_BYTES: u32 = 256 << 10;

/// Settings that make glibc's allocator return free memory, as the release allocator does.
const ALLOCATOR_ENV: [&str; 2] = ["MALLOC_ARENA_MAX=2", "MALLOC_MMAP_THRESHOLD_=131072"];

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

/// Describes a Writer with TLS on fixed ports.
fn writer_spec(dir: &TestDir, ports: Ports, tls: &Identities) -> anyhow::Result<ProcessSpec> {
    Ok(writer::spec(program("pyramid-writer")?, dir)?
        .flags([
            ("--data-dir", dir.join(DATA_DIR).display()),
            ("--tls", tls.writer.display()),
        ])
        .flags([
            ("--listen", loopback(ports.writer)),
            ("--admin-listen", loopback(ports.admin)),
        ])
        .flags([SMALL_SEGMENTS, ("--chunk-bytes", CHUNK_BYTES)])
        .through("env", ALLOCATOR_ENV))
}

/// Returns the process of the sample application, and the target at which it receives pushes.
pub(crate) fn application_spec(
    port: u16,
    is_http: bool,
    database: &Path,
    dir: &TestDir,
) -> anyhow::Result<(ProcessSpec, String)> {
    let spec = ProcessSpec::new("application", program("orders")?, "listening on ", dir)
        .args(is_http.then_some("--http"))
        .flags([
            ("--listen", loopback(port)),
            ("--database", database.display().to_string()),
        ]);
    let scheme = if is_http { "http://" } else { "" };
    Ok((spec, format!("{scheme}{}", loopback(port))))
}

fn loopback(port: u16) -> String {
    format!("127.0.0.1:{port}")
}
