//! `pyramid dev`: runs a Writer and a pusher.
//!
//! A single replica runs in this process, like the pusher. Several replicas run as child processes
//! of the [`supervisor`].
//!
//! Startup locks the data directory, creates the key and certificates, starts the Writer,
//! bootstraps a new cluster, applies the [`plan`], starts the [`pusher`] and prints the addresses.
//! Every step is idempotent, so the next start recovers from a crash at any point.
//!
//! Shutdown stops the pusher and then the Writer. A second signal exits immediately, which loses no
//! acknowledged records.

mod banner;
mod console;
mod feature_level;
mod logging;
#[cfg(feature = "kubernetes")]
mod manifests;
#[cfg(not(feature = "kubernetes"))]
#[path = "dev/no_manifests.rs"]
mod manifests;
mod outboxes;
mod plan;
mod pusher;
mod subscriptions;
mod supervisor;

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;
use pyramid_pusher::config::Timing;
use pyramid_pusher::health::Readiness;
use pyramid_runtime::net::{Connect, TcpAccept, TcpConnect};
use pyramid_runtime::{Entropy, SystemClock, SystemEntropy};
use pyramid_storage::ClusterId;
use pyramid_telemetry::logs::{self, LogFormat};
use pyramid_tls::Tls;
use pyramid_wal as wal;
use pyramid_wal::disk::Volume;
use pyramid_writer::config::{ClaimArgs, Config, DeletionArgs, LimitArgs, RaftArgs, ReplicaArgs};
use pyramid_writer::log::data_dir;
use pyramid_writer::memory::{MEMORY_BYTES_MIN, memory_limit};
use pyramid_writer::replica::{self, Addresses, Environment};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::banner::{ProvisionResult, banner};
use self::console::serve_console;
use self::manifests::Manifests;
use self::plan::{NETWORK_HEADING, Plan, PlanArgs};
use self::pusher::{DevPusher, Reloader, SharedListener};
use self::supervisor::{ChildSpec, Supervisor};
use crate::admin::replicas::ReplicaClients;
use crate::admin::{AdminConnection, CallerIdentity, grant_to_creator, update_request};
use crate::certificates::{self, CertificateDirs, DevCertificates};
use crate::dev_dir::layout::{self, ListenAddresses, ReplicaInfo};
use crate::dev_dir::store::{self, SelectedStore};
use crate::dev_dir::{self, DATA_DIR, DevDir, DevInfo};
use crate::offer;
use crate::output::{Output, OutputClosed, print_notice};
use crate::signals::{EXIT_INTERRUPTED, SignalListener};

/// The maximum number of concurrent pushes across all streams.
const PUSHES_MAX: usize = 64;

/// The share of the memory limit that is reserved for the records of the in-process pusher.
const PUSHER_MEMORY_BYTES: u64 = 64 << 20;

/// A notice is printed if shutdown takes longer than this.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

const LOG_HEADING: &str = "Log options";

const STOPPED_MESSAGE: &str = "stopped; all acknowledged records are on disk";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid dev
  pyramid dev --subscribe orders=50051         # Push `orders` to an application that serves
                                               # pyramid.v1.Consumer on 127.0.0.1:50051
  pyramid dev --subscribe orders=http://127.0.0.1:8081/
                                               # Push it as JSON over HTTP
  pyramid dev --outbox orders --outbox-url postgresql://localhost/shop
                                               # Create `orders`, and send it what the application
                                               # publishes in this database
  pyramid dev --outbox orders --outbox-url postgresql://localhost/shop \\
    --outbox invoices --outbox-url postgresql://localhost/billing
                                               # Send the outboxes of two databases
  pyramid dev -f manifests.yaml                # Run the Streams and Subscriptions of production
  pyramid dev --subscribe billing:orders=50051 --park-to billing-parked
                                               # Copy rejected records to that stream and continue
  pyramid dev --replicas 3                     # Run three replicas; kill the leader to see a
                                               # failover
  pyramid dev --object-store s3://orders --store-endpoint https://s3.example.org --store-credentials keys
                                               # Store chunks in S3, with the credentials in
                                               # keys/accessKeyId and keys/secretAccessKey
  pyramid dev --data-dir other --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 \\
    --local-listen 127.0.0.1:0                 # Run a second instance on free ports

To push keys in parallel shards, run `pyramid sub scale dev-orders --shards 32`.

With -f, a Subscription's spec.delivery also applies, such as shards and maxConcurrency.")]
pub(crate) struct Args {
    /// Directory for the log, the chunks and the encryption key. Created if it does not exist.
    #[arg(long, env = "PYRAMID_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,

    /// Number of replicas. Several replicas run as child processes with ports 100 apart, share
    /// --max-memory-bytes, and are restarted when they die. Default: the number that the data
    /// directory was created with, or 1.
    #[arg(long, env = "PYRAMID_REPLICAS", value_name = "N",
        value_parser = PossibleValuesParser::new(["1", "3", "5"]).try_map(|it| it.parse::<u8>()))]
    replicas: Option<u8>,

    /// Run as a child process of the supervisor.
    #[arg(long, hide = true, value_name = "JSON", value_parser = child_spec)]
    as_replica: Option<ChildSpec>,

    #[command(flatten, next_help_heading = "Subscription options")]
    plan: PlanArgs,

    /// Listen address for producers and the CLI. Port 0 picks a free port.
    #[arg(long, env = "PYRAMID_LISTEN", default_value = "127.0.0.1:7400", value_name = "ADDRESS",
        help_heading = NETWORK_HEADING)]
    listen: SocketAddr,

    /// Listen address of the Admin service. Port 0 picks a free port.
    #[arg(long, env = "PYRAMID_ADMIN_LISTEN", default_value = "127.0.0.1:7402",
        value_name = "ADDRESS", help_heading = NETWORK_HEADING)]
    admin_listen: SocketAddr,

    /// Listen address for applications that append and read through the pusher, with gRPC or HTTP.
    /// Port 0 picks a free port.
    #[arg(long, env = "PYRAMID_LOCAL_LISTEN", default_value = "127.0.0.1:7410",
        value_name = "ADDRESS", help_heading = NETWORK_HEADING)]
    local_listen: SocketAddr,

    /// Preview: serve Kafka producers on 127.0.0.1:9092, or on this address. Port 0 picks a free
    /// port.
    #[arg(long, env = "PYRAMID_KAFKA", num_args = 0..=1, value_name = "ADDRESS",
        default_missing_value = pyramid_pusher::config::KAFKA_LISTEN, help_heading = NETWORK_HEADING)]
    kafka: Option<SocketAddr>,

    /// HTTP listen address for the Writer's health checks and metrics. Port 0 picks a free port.
    #[arg(long, env = "PYRAMID_OPS_LISTEN", default_value = "127.0.0.1:0", value_name = "ADDRESS",
        help_heading = NETWORK_HEADING)]
    ops_listen: SocketAddr,

    #[command(flatten, next_help_heading = "Object store options")]
    store: store::Args,

    #[command(flatten)]
    limits: LimitArgs,

    #[command(flatten)]
    waits: DeletionArgs,

    #[command(flatten)]
    claim: ClaimArgs,

    /// Log level, or a filter such as `pyramid_writer=debug,warn`. Logs go to standard error.
    #[arg(long, env = "PYRAMID_LOG", default_value = "warn,pyramid_pusher=info,pyramid_outbox=info",
        value_name = "FILTER", help_heading = LOG_HEADING)]
    log: String,

    /// Format of log lines.
    #[arg(long, env = "PYRAMID_LOG_FORMAT", default_value = "text", value_name = "FORMAT",
        help_heading = LOG_HEADING)]
    log_format: LogFormat,
}

fn child_spec(json: &str) -> serde_json::Result<ChildSpec> {
    serde_json::from_str(json)
}

impl Args {
    /// Returns the configuration of a replica in the data directory `root`. The replica is either
    /// the only one or one of `count` child processes.
    fn config(
        &self,
        root: &Path,
        object_store: &str,
        child: Option<(&ReplicaInfo, u8)>,
    ) -> anyhow::Result<Config> {
        let limits = match child {
            Some((_, count)) => divide_limits(&self.limits, Volume::of(root).ok(), count)?,
            None => LimitArgs {
                other_memory_bytes: PUSHER_MEMORY_BYTES,
                ..self.limits.clone()
            },
        };
        let args = ReplicaArgs {
            instance_id: None,
            data_dir: child
                .map_or(root, |(replica, _)| replica.data_dir.as_path())
                .to_owned(),
            object_store: object_store.to_owned(),
            objects: self.store.objects.clone(),
            kek_file: dev_dir::kek_file(root),
            confirm_new_keys: false,
            tls: Some(CertificateDirs::in_dir(&certificates::tls(root)).writer),
            limits,
            waits: self.waits,
            claim: self.claim,
            raft: RaftArgs {
                raft_listen: child.map(|(replica, _)| replica.raft),
                ..RaftArgs::default()
            },
        };
        Ok(args.into_config()?)
    }
}

/// Returns the limits of one of `count` replicas, which share the memory and the volume.
fn divide_limits(
    limits: &LimitArgs,
    volume: Option<Volume>,
    count: u8,
) -> anyhow::Result<LimitArgs> {
    let bytes = limits.max_memory_bytes.unwrap_or_else(memory_limit);
    let bytes_min = u64::from(count) * MEMORY_BYTES_MIN + PUSHER_MEMORY_BYTES;
    ensure!(
        bytes >= bytes_min,
        "{count} replicas and the pusher need at least {bytes_min} bytes of memory, but the limit \
         is {bytes}; raise --max-memory-bytes or the limit of the container"
    );
    Ok(LimitArgs {
        max_memory_bytes: Some((bytes - PUSHER_MEMORY_BYTES) / u64::from(count)),
        max_wal_bytes: Some(wal_bytes_max(limits, volume_share(volume, count))),
        ..limits.clone()
    })
}

fn volume_share(volume: Option<Volume>, count: u8) -> Option<Volume> {
    let Volume {
        total_bytes,
        free_bytes,
    } = volume?;
    let count = u64::from(count);
    Some(Volume {
        total_bytes: total_bytes / count,
        free_bytes: free_bytes / count,
    })
}

fn wal_bytes_max(limits: &LimitArgs, volume: Option<Volume>) -> u64 {
    limits
        .max_wal_bytes
        .unwrap_or_else(|| wal::default_bytes_max(volume))
}

/// Runs until a signal arrives or a component fails.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    logging::init(&args.log, args.log_format).context("--log")?;
    logs::abort_on_panic();
    if let Some(ChildSpec {
        replica,
        count,
        object_store,
    }) = &args.as_replica
    {
        let root = replica
            .data_dir
            .parent()
            .context("--as-replica: invalid data directory")?;
        let config = args.config(root, object_store, Some((replica, *count)))?;
        return Box::pin(supervisor::run_child(replica, config, output)).await;
    }
    check_exposure(&args)?;
    let manifests = Manifests::new(&args.plan);
    let plan = Plan::new(&args.plan, manifests.plan()?)?;
    plan.check_targets(&args.plan)?;
    for stream in plan.undeclared_outbox_streams(&args.plan)? {
        print_notice(&format!(
            "warning: no manifest declares stream {stream} of --outbox; check its name"
        ));
    }
    if let Some(warning) = plan.shared_parking_warning() {
        print_notice(&warning);
    }
    check_free_space(&args.data_dir, &args.limits, args.replicas.unwrap_or(1))?;
    let mut signals = SignalListener::listen()?;
    let dir = DevDir::open(&args.data_dir).await?;
    offer::remember_data_dir(&dir.path);
    let listen = ListenAddresses {
        writer: args.listen,
        admin: args.admin_listen,
        ops: args.ops_listen,
    };
    let replicas = layout::plan_replicas(&dir.path, args.replicas, listen)?;
    ensure!(
        !args.claim.read_only || replicas.is_empty(),
        "--read-only needs a Writer with only one replica; run `pyramid recover` into a new \
         directory, or read one replica's directory with `pyramid-writer --read-only`"
    );
    let served_on = [listen.writer, listen.admin];
    let certificates = DevCertificates::open(&dir.path, &served_on, Arc::new(SystemClock))?;
    let store = SelectedStore::choose(args.store.clone(), &dir)?;
    let count = u8::try_from(replicas.len())?;
    let config = args.config(
        &dir.path,
        &store.url,
        replicas.first().map(|it| (it, count)),
    )?;
    config
        .object_store
        .warning()
        .iter()
        .for_each(|warning| print_notice(warning));
    if !args.claim.read_only {
        store.ignore_in_git(&dir);
    }
    let label = config.object_store.to_string();
    let identities = DevIdentities::open(&certificates)?;
    let start = StartupContext {
        args: &args,
        dir: &dir,
        store,
        label,
        identities,
        replicas,
    };
    let (writer, addresses) = tokio::select! {
        biased;
        () = signals.next() => return Ok(()),
        opened = Box::pin(start.open_writer(config)) => {
            opened.inspect_err(|_| dir.discard_unused_key())?
        }
    };
    start.store.record(&dir.path)?;
    let mut components = ComponentTasks::default();
    components
        .certificates
        .spawn(certificates.run_renewal(components.stop_certificates.clone()));
    let served = components.start_writer(writer);
    let outcome = tokio::select! {
        biased;
        () = signals.next() => Ok(()),
        exited = ComponentTasks::wait_for_exit(&mut components.writer, "the Writer") => exited,
        outcome = async {
            if served.await.is_err() {
                // The Writer has exited, and the branch above returns its error.
                std::future::pending::<()>().await;
            }
            let pusher = &mut components.pusher;
            let stop = &components.stop_pusher;
            Box::pin(start.finish_startup(addresses, (manifests, plan), pusher, stop, output)).await
        } => outcome,
    };
    let outcome = match outcome {
        // Startup has either completed or been interrupted by a signal.
        Ok(()) if !signals.received => components.serve(&mut signals).await,
        other => other,
    };
    DevInfo::remove(&dir.path);
    finish(&mut components, &mut signals, outcome).await
}

/// Checks the listen addresses against `--expose`, and warns about it.
fn check_exposure(args: &Args) -> anyhow::Result<()> {
    let Args {
        local_listen,
        admin_listen,
        ..
    } = args;
    if !args.plan.expose {
        ensure!(
            args.kafka.is_none_or(|it| it.ip().is_loopback()),
            "--kafka is not a loopback address; pass --expose to allow it"
        );
        ensure!(
            local_listen.ip().is_loopback(),
            "--local-listen {local_listen} is not a loopback address; pass --expose to allow it"
        );
        return Ok(());
    }
    ensure!(
        admin_listen.ip().is_loopback(),
        "with --expose, --admin-listen must stay on loopback"
    );
    print_notice(&format!(
        "warning: with --expose, anyone who reaches {local_listen} can append and read all records, \
         and pushes have no TLS; use it only for development, on a private network"
    ));
    Ok(())
}

/// Stops all components. A second signal exits the process without waiting for them.
async fn finish(
    components: &mut ComponentTasks,
    signals: &mut SignalListener,
    outcome: anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut stopped = pin!(components.stop());
    let mut notice_printed = false;
    let notice_at = Instant::now() + NOTICE_DELAY;
    loop {
        tokio::select! {
            biased;
            stopped = &mut stopped => {
                // A component failure also fails the startup, so it is reported as the cause.
                stopped.and(outcome)?;
                print_notice(STOPPED_MESSAGE);
                return Ok(());
            }
            () = signals.next() => {
                print_notice("exiting immediately; no acknowledged records are lost");
                std::process::exit(EXIT_INTERRUPTED.into());
            }
            () = sleep_until(notice_at), if !notice_printed => {
                notice_printed = true;
                print_notice("stopping; press Ctrl-C again to exit immediately");
            }
        }
    }
}

/// Checks that the volume has space for the WALs of a new cluster, before anything is written.
fn check_free_space(data_dir: &Path, limits: &LimitArgs, count: u8) -> anyhow::Result<()> {
    if dev_dir::has_log(data_dir) {
        return Ok(());
    }
    let nearest = data_dir.ancestors().find(|directory| directory.exists());
    let volume = volume_share(Volume::of(nearest.unwrap_or(Path::new("."))).ok(), count);
    let wal_bytes_max = wal_bytes_max(limits, volume);
    let config = wal::Config {
        segment_bytes: limits.segment_bytes,
        ..wal::Config::new(wal_bytes_max, 0)
    };
    Ok(data_dir::check_free_space(volume, &config).map_err(replica::Error::DataDir)?)
}

/// A Writer that is ready to be started.
enum WriterMode {
    InProcess(Box<(Config, Environment)>),
    Children(Supervisor),
}

/// The inputs of the startup steps.
struct StartupContext<'a> {
    args: &'a Args,
    dir: &'a DevDir,
    store: SelectedStore,
    /// The object store, formatted for display.
    label: String,
    identities: DevIdentities,
    /// The replicas that run as child processes. There are none for a single replica.
    replicas: Vec<ReplicaInfo>,
}

impl StartupContext<'_> {
    /// Prepares the Writer and probes its object store. Also returns its first replica's addresses.
    async fn open_writer(&self, config: Config) -> anyhow::Result<(WriterMode, Addresses)> {
        let Self {
            args,
            dir,
            store,
            label,
            identities,
            replicas,
        } = self;
        let is_first_start = !config.read_only && !dev_dir::has_log(&dir.path);
        let Some(&ReplicaInfo {
            writer,
            admin,
            raft,
            ops,
            ..
        }) = replicas.first()
        else {
            let ops = Some(args.ops_listen);
            let opened = Environment::open(&config, args.listen, args.admin_listen, ops).await;
            let (environment, addresses) =
                opened.map_err(|error| hint_port_in_use(error.into()))?;
            store
                .check(&environment.store, None, label, is_first_start)
                .await?;
            return Ok((
                WriterMode::InProcess(Box::new((config, environment))),
                addresses,
            ));
        };
        let objects = config.object_store.open().await;
        let objects = objects.with_context(|| format!("--object-store {label}"))?;
        // The replicas probe the store too, but the supervisor would restart them after a refusal.
        let probe = config.object_store.probe(&objects, &config.store_prefix)?;
        store
            .check(
                &objects,
                probe.filter(|_| is_first_start),
                label,
                is_first_start,
            )
            .await?;
        let (_, admins) = dev_dir::addresses(writer, admin, replicas);
        let supervisor = Supervisor {
            data_dir: dir.path.clone(),
            replicas: replicas.clone(),
            clients: ReplicaClients::new(&identities.operator, &admins)?,
            object_store: store.url.clone(),
            log_format: args.log_format,
        };
        let addresses = Addresses {
            writer,
            admin,
            ops: Some(ops),
            raft: Some(raft),
        };
        Ok((WriterMode::Children(supervisor), addresses))
    }

    /// Provisions the serving Writer, starts the pusher, and prints the addresses.
    async fn finish_startup(
        &self,
        addresses: Addresses,
        (manifests, plan): (Manifests, Plan),
        tasks: &mut JoinSet<anyhow::Result<()>>,
        stop: &CancellationToken,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let Self {
            args,
            dir,
            store,
            label,
            identities,
            replicas,
        } = self;
        let DevIdentities {
            trust_domain,
            operator,
            ..
        } = identities;
        let writer = connectable_address(addresses.writer);
        let admin = connectable_address(addresses.admin);
        let (writers, admins) = dev_dir::addresses(writer, admin, replicas);
        let caller = CallerIdentity::Dev {
            user: certificates::user(trust_domain)?,
        };
        let clients = ReplicaClients::new(operator, &admins)?;
        let mut client = AdminConnection::open(clients, caller).await?;
        let pusher_identity = certificates::pusher(trust_domain)?.as_str().to_owned();
        let provisioned = provision(&mut client, dir, &plan, &pusher_identity).await?;
        let pusher = self
            .open_pusher(writers.clone())
            .await
            .map_err(hint_port_in_use)?;
        let local = connectable_address(pusher.local.address);
        let kafka = pusher
            .kafka
            .as_ref()
            .map(|it| connectable_address(it.address));
        let pusher_ops = Some(pusher.ops.address);
        let outboxes = pusher.config.outboxes.clone();
        let reloader = Reloader {
            initial_plan: plan.clone(),
            args: args.plan.clone(),
            manifests,
            plan: plan.clone(),
            admin: client,
            pusher_identity,
        };
        tasks.spawn(pusher.run(reloader, stop.clone()));
        let running = DevInfo {
            pid: std::process::id(),
            cluster_id: provisioned.cluster_id.to_string(),
            writer,
            admin,
            replicas: replicas.clone(),
            local,
            kafka,
            ops: addresses.ops,
            pusher_ops,
            tls: certificates::tls(&dir.path),
            object_store: label.clone(),
            objects: store.directory.clone(),
            object_store_ca: store.objects.store_ca.clone(),
            object_store_http: store.is_plain_http,
            kek_file: dir.kek_file.clone(),
            outboxes: outboxes.iter().map(outboxes::describe).collect(),
        };
        if let Err(error) = running.write(&dir.path) {
            // Keep running, because the data must stay readable even if the disk is full.
            print_notice(&format!(
                "{error:#}; other commands cannot discover this Writer, so run them with --writer \
                 {} --admin {} --tls {}",
                writers.join(","),
                admins.join(","),
                running.tls.display()
            ));
        }
        let url = serve_console(args, &running, tasks, stop).await?;
        let banner = banner(&running, &url, dir, &plan, &outboxes, &provisioned);
        match output.print_all(banner.lines(), [StartupInfo::new(&running, &url)]) {
            // Keep running even if the parent process has closed standard output.
            Err(error) if error.is::<OutputClosed>() => Ok(()),
            printed => printed,
        }
    }

    async fn open_pusher(&self, writers: Vec<String>) -> anyhow::Result<DevPusher> {
        let Self {
            args,
            store,
            identities,
            ..
        } = self;
        let config = pyramid_pusher::Config {
            writers,
            subscriptions: Vec::new(),
            pod: "dev".to_owned(),
            local: None,
            kafka: None,
            outboxes: args.plan.outboxes.to_configs()?,
            ops: None,
            readiness: Readiness::Local,
            store_dir: store.directory.clone(),
            tls: Some(identities.pusher_directory.clone()),
            object_store_ca: store.objects.store_ca.clone(),
            object_store_http: store.is_plain_http,
            pushes_max: PUSHES_MAX,
            memory_bytes: pyramid_pusher::DEFAULT_MEMORY_BYTES,
            timing: Timing::DEFAULT,
        };
        let local = SharedListener::bind(args.local_listen, std::convert::identity);
        let free_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let ops = SharedListener::bind(free_port, TcpAccept::for_probes);
        Ok(DevPusher {
            environment: pyramid_pusher::Environment::open(&config)?,
            config,
            local: local.await.context("--local-listen")?,
            kafka: SharedListener::for_kafka(args.kafka).await?,
            ops: ops.await.context("serve the pusher's metrics")?,
        })
    }
}

/// The JSON output. Scripts depend on its fields, whereas `dev.json` is private.
#[derive(serde::Serialize)]
struct StartupInfo<'a> {
    pid: u32,
    cluster_id: &'a str,
    writer: SocketAddr,
    admin: SocketAddr,
    replicas: &'a [ReplicaInfo],
    local: SocketAddr,
    kafka: Option<SocketAddr>,
    ops: Option<SocketAddr>,
    pusher_ops: Option<SocketAddr>,
    tls: &'a Path,
    object_store: &'a str,
    kek_file: &'a Path,
    /// The console's address is a secret, so it is not in `dev.json`.
    console: &'a str,
}

impl<'a> StartupInfo<'a> {
    fn new(running: &'a DevInfo, console: &'a str) -> Self {
        Self {
            pid: running.pid,
            cluster_id: &running.cluster_id,
            writer: running.writer,
            admin: running.admin,
            replicas: &running.replicas,
            local: running.local,
            kafka: running.kafka,
            ops: running.ops,
            pusher_ops: running.pusher_ops,
            tls: &running.tls,
            object_store: &running.object_store,
            kek_file: &running.kek_file,
            console,
        }
    }
}

/// The credentials of the in-process components.
struct DevIdentities {
    trust_domain: String,
    /// Connects with the operator's certificate.
    operator: Arc<dyn Connect>,
    pusher_directory: PathBuf,
}

impl DevIdentities {
    fn open(certificates: &DevCertificates) -> anyhow::Result<Self> {
        let directories = &certificates.directories;
        let operator = Tls::open(&directories.operator, Arc::new(SystemClock))?;
        Ok(Self {
            trust_domain: certificates.trust_domain().to_owned(),
            operator: Arc::new(operator.connect(Arc::new(TcpConnect))),
            pusher_directory: directories.pusher.clone(),
        })
    }
}

/// Adds a hint to an "address in use" error.
fn hint_port_in_use(error: anyhow::Error) -> anyhow::Error {
    let is_in_use = error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == ErrorKind::AddrInUse);
    if is_in_use {
        anyhow!("{error:#}; choose another port, or port 0 for a free one")
    } else {
        error
    }
}

/// Replaces a wildcard listen address with the loopback address.
fn connectable_address(address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        SocketAddr::from((Ipv4Addr::LOCALHOST, address.port()))
    } else {
        address
    }
}

/// The tasks of the Writer, the pusher and certificate renewal.
#[derive(Default)]
struct ComponentTasks {
    writer: JoinSet<anyhow::Result<()>>,
    pusher: JoinSet<anyhow::Result<()>>,
    certificates: JoinSet<()>,
    stop_writer: CancellationToken,
    stop_pusher: CancellationToken,
    stop_certificates: CancellationToken,
}

impl ComponentTasks {
    /// Waits until the component exits on its own, which is always an error.
    async fn wait_for_exit(
        part: &mut JoinSet<anyhow::Result<()>>,
        name: &str,
    ) -> anyhow::Result<()> {
        match part.join_next().await {
            Some(Ok(Ok(()))) => Err(anyhow!("{name} stopped unexpectedly")),
            Some(Ok(Err(error))) => Err(error),
            Some(Err(join_error)) => Err(join_error).with_context(|| format!("{name} stopped")),
            // The component has not been started yet.
            None => std::future::pending().await,
        }
    }

    /// Starts the Writer. The receiver completes once it serves, or fails if it exits first.
    fn start_writer(&mut self, writer: WriterMode) -> oneshot::Receiver<()> {
        let (serving, served) = oneshot::channel();
        let stop = self.stop_writer.clone();
        self.writer.spawn(async move {
            let (config, environment) = match writer {
                WriterMode::InProcess(opened) => *opened,
                WriterMode::Children(supervisor) => return supervisor.run(serving, stop).await,
            };
            // The receiver is gone if startup was interrupted.
            let serving = move || {
                serving.send(()).ok();
            };
            replica::run(config, environment, Box::new(serving), stop)
                .await
                .map_err(anyhow::Error::from)
        });
        served
    }

    /// Waits for a signal. Fails if the Writer or the pusher exits first.
    async fn serve(&mut self, signals: &mut SignalListener) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            () = signals.next() => Ok(()),
            exited = Self::wait_for_exit(&mut self.writer, "the Writer") => exited,
            exited = Self::wait_for_exit(&mut self.pusher, "the pusher") => exited,
        }
    }

    /// Stops the remaining components, starting with the pusher because it uses the Writer.
    async fn stop(&mut self) -> anyhow::Result<()> {
        self.stop_pusher.cancel();
        let mut outcome = Ok(());
        while let Some(exited) = self.pusher.join_next().await {
            outcome = outcome.and(exited.context("stop the pusher").flatten());
        }
        self.stop_writer.cancel();
        while let Some(exited) = self.writer.join_next().await {
            outcome = outcome.and(exited.context("stop the Writer").flatten());
        }
        self.stop_certificates.cancel();
        while self.certificates.join_next().await.is_some() {}
        outcome
    }
}

/// Bootstraps a new cluster, and applies pending grants and the plan.
async fn provision(
    admin: &mut AdminConnection,
    dir: &DevDir,
    plan: &Plan,
    pusher_identity: &str,
) -> anyhow::Result<ProvisionResult> {
    if admin.cluster_id.is_empty() {
        // The identity file is written last and atomically. After a crash the directory is either
        // bootstrapped or still empty, in which case any new id works.
        let mut cluster_id = [0; ClusterId::LEN];
        SystemEntropy.fill(&mut cluster_id);
        admin.cluster_id = cluster_id.to_vec().into();
        let request = pb::BootstrapRequest {
            cluster_id: admin.cluster_id.clone(),
            ..Default::default()
        };
        let bootstrapped = admin.call(request).await;
        bootstrapped.context("bootstrap the cluster")?;
    }
    let cluster_id = ClusterId::from_slice(&admin.cluster_id)
        .context("the Writer returned a cluster id that is not 16 bytes long")?;
    if dir.grants_pending.exists() {
        grant_on_all_streams(admin)
            .await
            .context("grant the dev user access to existing streams")?;
        fs::remove_file(&dir.grants_pending)
            .with_context(|| format!("remove {}", dir.grants_pending.display()))?;
    }
    let info = admin.leader_info().await?;
    feature_level::raise_if_due(admin, &info, &dir.path).await;
    let leader = info.node_id;
    let created = subscriptions::apply(admin, plan, plan, None, pusher_identity).await?;
    Ok(ProvisionResult {
        cluster_id,
        leader,
        created,
    })
}

/// Grants the dev user the creator's permissions on every stream. Existing grants are kept.
async fn grant_on_all_streams(admin: &mut AdminConnection) -> anyhow::Result<()> {
    for object in admin.list_config("stream").await? {
        let name: StreamName = object.name.parse()?;
        let Some(config) = admin.stream_config(&name).await? else {
            continue;
        };
        let mut permissions = config.permissions.unwrap_or_default();
        grant_to_creator(&mut permissions, admin.caller())?;
        let (Some(stream), Some(object)) = (config.stream, config.object) else {
            continue;
        };
        let put = update_request(&name, stream.settings, object, permissions);
        if let Err(refusal) = admin.put_stream(put).await? {
            bail!("{name}: {}", refusal.message);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
