//! `pyramid dev`: runs a single-replica Writer and a pusher in one process.
//!
//! Startup locks the data directory, creates the key and certificates, starts the Writer,
//! bootstraps a new cluster, creates the subscriptions, starts the pusher and prints the addresses.
//! Every step is idempotent, so the next start recovers from a crash at any point.
//!
//! Shutdown stops the pusher and then the Writer. A second signal exits immediately, which loses no
//! acknowledged records.

use std::fmt::Write;
use std::fs;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use pyramid_protocol::limits::PUSHER_BYTES_MAX;
use pyramid_protocol::net::TcpConnect;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::{Entropy, StreamName, SystemClock, SystemEntropy};
use pyramid_sidecar::config::Timing;
use pyramid_sidecar::health::Readiness;
use pyramid_storage::ClusterId;
use pyramid_telemetry::logs::{self, LogFormat};
use pyramid_tls::Tls;
use pyramid_writer::config::{ClaimArgs, Config, LimitArgs, ReplicaArgs, WaitArgs};
use pyramid_writer::log::disk::Volume;
use pyramid_writer::log::{data_dir, wal};
use pyramid_writer::replica::{self, Addresses, Environment};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::admin::{
    Admin, Caller, PutOutcome, create_request, grant_to_creator, status_error,
    subscription_request, update_request,
};
use crate::dev_dir::certificates::{self, Certificates};
use crate::dev_dir::store::{self, Store};
use crate::dev_dir::{DATA_DIR, DevDir, DevInfo, IDENTITY};
use crate::output::{Output, OutputClosed, print_notice, shell_quote};
use crate::signals::{INTERRUPTED, Signals};

/// The maximum number of concurrent pushes across all streams.
const PUSHES_MAX: usize = 64;

/// The share of the memory limit that is reserved for the in-process pusher.
const PUSHER_MEMORY_BYTES: u64 = PUSHER_BYTES_MAX as u64;

/// A notice is printed if shutdown takes longer than this.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

const STOPPED: &str = "stopped; all acknowledged records are on disk";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid dev
  pyramid dev --subscribe orders=50051         # Push `orders` to an application that serves
                                               # pyramid.v1.Consumer on 127.0.0.1:50051
  pyramid dev --object-store s3://orders --s3-endpoint https://s3.example.org --s3-credentials keys
                                               # Store chunks in S3, with the credentials in
                                               # keys/accessKeyId and keys/secretAccessKey
  pyramid dev --data-dir other --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 \\
    --local-listen 127.0.0.1:0                 # Run a second instance on free ports")]
pub(crate) struct Args {
    /// Directory for the log, the chunks and the encryption key. Created if it does not exist.
    #[arg(long, env = "PYRAMID_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,

    /// Push the records of STREAM to the application that listens on 127.0.0.1:PORT. The stream is
    /// created if it does not exist. Can be repeated.
    #[arg(long, value_name = "STREAM=PORT", value_parser = subscription)]
    subscribe: Vec<SubscribeArg>,

    /// Listen address for producers and the CLI. Port 0 picks a free port.
    #[arg(long, env = "PYRAMID_LISTEN", default_value = "127.0.0.1:7400", value_name = "ADDRESS")]
    listen: SocketAddr,

    /// Listen address of the Admin service. Port 0 picks a free port.
    #[arg(
        long,
        env = "PYRAMID_ADMIN_LISTEN",
        default_value = "127.0.0.1:7402",
        value_name = "ADDRESS"
    )]
    admin_listen: SocketAddr,

    /// Listen address for applications that append and read through the pusher. Port 0 picks a free
    /// port.
    #[arg(
        long,
        env = "PYRAMID_LOCAL_LISTEN",
        default_value = "127.0.0.1:7410",
        value_name = "ADDRESS"
    )]
    local_listen: SocketAddr,

    /// HTTP listen address for the Writer's health checks and metrics. Port 0 picks a free port.
    #[arg(long, env = "PYRAMID_OPS_LISTEN", default_value = "127.0.0.1:0", value_name = "ADDRESS")]
    ops_listen: SocketAddr,

    /// HTTP listen address for the pusher's health checks and metrics.
    #[arg(
        long,
        env = "PYRAMID_PUSHER_OPS_LISTEN",
        default_value = "127.0.0.1:0",
        value_name = "ADDRESS"
    )]
    pusher_ops_listen: SocketAddr,

    #[command(flatten)]
    store: store::Args,

    #[command(flatten)]
    limits: LimitArgs,

    #[command(flatten)]
    waits: WaitArgs,

    #[command(flatten)]
    claim: ClaimArgs,

    /// Log level, or a filter such as `pyramid_writer=debug,warn`. Logs go to standard error.
    #[arg(
        long,
        env = "PYRAMID_LOG",
        default_value = "warn,pyramid_sidecar=info",
        value_name = "FILTER"
    )]
    log: String,

    /// Format of log lines.
    #[arg(long, env = "PYRAMID_LOG_FORMAT", default_value = "text", value_name = "FORMAT")]
    log_format: LogFormat,
}

/// A parsed `--subscribe STREAM=PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SubscribeArg {
    stream: StreamName,
    port: u16,
}

impl SubscribeArg {
    /// Returns the subscription name. It is in the stream's namespace, because a subscription
    /// grants no access to streams in other namespaces.
    fn name(&self) -> String {
        match self.stream.as_str().rsplit_once('/') {
            Some((namespace, name)) => format!("{namespace}/dev-{name}"),
            None => format!("dev-{}", self.stream),
        }
    }

    fn application(&self) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.port))
    }
}

fn subscription(text: &str) -> Result<SubscribeArg, String> {
    let expected = "expected STREAM=PORT, where PORT is the port of the application";
    let (stream, port) = text.rsplit_once('=').ok_or(expected)?;
    let port = port.parse().ok().filter(|&port| port != 0).ok_or(expected)?;
    let stream = stream.parse().map_err(|error| format!("{error}"))?;
    Ok(SubscribeArg { stream, port })
}

/// Runs until a signal arrives or a component fails.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args {
        data_dir,
        subscribe,
        listen,
        admin_listen,
        local_listen,
        ops_listen,
        pusher_ops_listen,
        store,
        limits,
        waits,
        claim,
        log,
        log_format,
    } = args;
    logs::init(&log, log_format).context("--log")?;
    logs::abort_on_panic();
    reject_duplicates(&subscribe)?;
    check_free_space(&data_dir, &limits)?;
    let mut signals = Signals::listen()?;
    let (dir, clock) = (DevDir::open(&data_dir).await?, Arc::new(SystemClock));
    let certificates = Certificates::open(&dir.path, &[listen, admin_listen], clock)?;
    let store = Store::choose(store, &dir, claim.take_over)?;
    let args = ReplicaArgs {
        data_dir: dir.path.clone(),
        object_store: store.url.clone(),
        objects: store.objects.clone(),
        kek_file: dir.kek_file.clone(),
        tls: Some(certificates.directories.writer.clone()),
        limits: LimitArgs { other_memory_bytes: PUSHER_MEMORY_BYTES, ..limits },
        waits,
        claim,
    };
    let config = args.into_config()?;
    config.object_store.warning().iter().for_each(|warning| print_notice(warning));
    let opened = Environment::open(&config, listen, admin_listen, Some(ops_listen)).await;
    let (environment, addresses) = opened.map_err(|error| hint_port_in_use(error.into()))?;
    let label = config.object_store.to_string();
    tokio::select! {
        biased;
        () = signals.next() => return Ok(()),
        probed = store.probe(&*environment.store, &label) => probed?,
    }
    store.record(&dir.path)?;
    let mut components = ComponentTasks::default();
    let identities = Identities::open(&certificates)?;
    components.certificates.spawn(certificates.run_renewal(components.stop_certificates.clone()));
    let served = components.start_writer(config, environment);
    let outcome = tokio::select! {
        biased;
        () = signals.next() => Ok(()),
        exited = ComponentTasks::exited(&mut components.writer, "the Writer") => exited,
        outcome = async {
            if served.await.is_err() {
                // The Writer has exited, and the branch above returns its error.
                std::future::pending::<()>().await;
            }
            let (dir, store, subscribe) = (&dir, &store, &subscribe);
            let listen = (local_listen, pusher_ops_listen);
            let start = StartupContext { dir, store, label, identities, subscribe, addresses, listen };
            start.finish_startup(&mut components.pusher, &components.stop_pusher, output).await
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

/// Stops all components. A second signal exits the process without waiting for them.
async fn finish(
    components: &mut ComponentTasks,
    signals: &mut Signals,
    outcome: anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut stopped = pin!(components.stop());
    let (mut notice_printed, notice_at) = (false, Instant::now() + NOTICE_DELAY);
    loop {
        tokio::select! {
            biased;
            stopped = &mut stopped => {
                // A component failure also fails the startup, so it is reported as the cause.
                stopped.and(outcome)?;
                print_notice(STOPPED);
                return Ok(());
            }
            () = signals.next() => {
                print_notice("exiting immediately; no acknowledged records are lost");
                std::process::exit(INTERRUPTED.into());
            }
            () = sleep_until(notice_at), if !notice_printed => {
                notice_printed = true;
                print_notice("stopping; press Ctrl-C again to exit immediately");
            }
        }
    }
}

/// Checks that the volume has space for the WAL of a new cluster, before anything is written.
fn check_free_space(data_dir: &Path, limits: &LimitArgs) -> anyhow::Result<()> {
    if data_dir.join(IDENTITY).exists() {
        return Ok(());
    }
    let nearest = data_dir.ancestors().find(|directory| directory.exists());
    let volume = Volume::of(nearest.unwrap_or(Path::new("."))).ok();
    let wal_bytes_max = limits.wal_bytes_max.unwrap_or_else(|| wal::default_bytes_max(volume));
    let config =
        wal::Config { segment_bytes: limits.segment_bytes, ..wal::Config::new(wal_bytes_max, 0) };
    Ok(data_dir::check_free_space(volume, &config).map_err(replica::Error::DataDir)?)
}

fn reject_duplicates(subscribe: &[SubscribeArg]) -> anyhow::Result<()> {
    for (index, one) in subscribe.iter().enumerate() {
        if subscribe.iter().skip(index + 1).any(|other| other.stream == one.stream) {
            bail!("--subscribe lists stream {} twice", one.stream);
        }
    }
    Ok(())
}

/// The inputs of the startup steps that run after the Writer starts serving.
struct StartupContext<'a> {
    dir: &'a DevDir,
    store: &'a Store,
    /// The object store, formatted for display.
    label: String,
    identities: Identities,
    subscribe: &'a [SubscribeArg],
    addresses: Addresses,
    /// The pusher's listen addresses for applications, and for health checks and metrics.
    listen: (SocketAddr, SocketAddr),
}

impl StartupContext<'_> {
    async fn finish_startup(
        self,
        pusher: &mut JoinSet<anyhow::Result<()>>,
        stop: &CancellationToken,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let Self { dir, store, label, identities, subscribe, addresses, listen } = self;
        let Identities { trust_domain, operator, pusher_directory } = identities;
        let writer = reachable(addresses.writer);
        let admin = reachable(addresses.admin);
        let caller = Caller::Dev { user: certificates::user(&trust_domain)? };
        let connect = Arc::new(operator.connect(Arc::new(TcpConnect)));
        let client = Admin::open(connect, &admin.to_string(), caller).await?;
        let provisioned = provision(client, dir, &trust_domain, subscribe).await?;
        let config = pyramid_sidecar::Config {
            writers: vec![writer.to_string()],
            subscriptions: subscribe
                .iter()
                .map(|subscribed| pyramid_sidecar::config::Subscription {
                    name: subscribed.name(),
                    application: subscribed.application().to_string(),
                })
                .collect(),
            pod: "dev".to_owned(),
            local: Some(listen.0),
            ops: Some(listen.1),
            readiness: Readiness::Local,
            chunk_directory: store.directory.clone(),
            tls: Some(pusher_directory),
            object_store_ca: store.objects.s3_ca.clone(),
            object_store_http: store.is_plain_http,
            pushes_max: PUSHES_MAX,
            timing: Timing::DEFAULT,
        };
        let (ready, serves) = oneshot::channel();
        let stop = stop.clone();
        pusher.spawn(async move {
            let exited = pyramid_sidecar::run(config, ready, stop).await.context("--local-listen");
            exited.map_err(hint_port_in_use)
        });
        let (local, pusher_ops) = match serves.await {
            Ok(ready) => (ready.local.context("the pusher has no local listener")?, ready.ops),
            // The pusher has exited, so return its error.
            Err(_closed) => return ComponentTasks::exited(pusher, "the pusher").await,
        };
        let running = DevInfo {
            pid: std::process::id(),
            cluster_id: provisioned.cluster_id.to_string(),
            writer,
            admin,
            local,
            ops: addresses.ops,
            pusher_ops,
            tls: certificates::tls(&dir.path),
            object_store: label,
            objects: store.directory.clone(),
            object_store_ca: store.objects.s3_ca.clone(),
            object_store_http: store.is_plain_http,
            kek_file: dir.kek_file.clone(),
        };
        if let Err(error) = running.write(&dir.path) {
            // Keep running, because the data must stay readable even if the disk is full.
            print_notice(&format!(
                "{error:#}; other commands cannot discover this Writer, so run them with --writer \
                 {writer} --admin {admin} --tls {}",
                running.tls.display()
            ));
        }
        match output.print(&banner(&running, dir, subscribe, &provisioned), &running) {
            // Keep running even if the parent process has closed standard output.
            Err(error) if error.is::<OutputClosed>() => Ok(()),
            printed => printed,
        }
    }
}

/// The credentials of the in-process components.
struct Identities {
    trust_domain: String,
    operator: Tls,
    pusher_directory: PathBuf,
}

impl Identities {
    fn open(certificates: &Certificates) -> anyhow::Result<Self> {
        let directories = &certificates.directories;
        Ok(Self {
            trust_domain: certificates.trust_domain().to_owned(),
            operator: Tls::open(&directories.operator, Arc::new(SystemClock))?,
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
fn reachable(address: SocketAddr) -> SocketAddr {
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
    async fn exited(part: &mut JoinSet<anyhow::Result<()>>, name: &str) -> anyhow::Result<()> {
        match part.join_next().await {
            Some(Ok(Ok(()))) => Err(anyhow!("{name} stopped unexpectedly")),
            Some(Ok(Err(error))) => Err(error),
            Some(Err(join_error)) => Err(join_error).with_context(|| format!("{name} stopped")),
            // The component has not been started yet.
            None => std::future::pending().await,
        }
    }

    /// Starts the Writer. The receiver completes once it serves, or fails if it exits first.
    fn start_writer(&mut self, config: Config, environment: Environment) -> oneshot::Receiver<()> {
        let (serving, served) = oneshot::channel();
        let stop = self.stop_writer.clone();
        self.writer.spawn(async move {
            // The receiver is gone if startup was interrupted.
            let serving = move || {
                serving.send(()).ok();
            };
            replica::run(config, environment, serving, stop).await.map_err(anyhow::Error::from)
        });
        served
    }

    /// Waits for a signal. Fails if the Writer or the pusher exits first.
    async fn serve(&mut self, signals: &mut Signals) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            () = signals.next() => Ok(()),
            exited = Self::exited(&mut self.writer, "the Writer") => exited,
            exited = Self::exited(&mut self.pusher, "the pusher") => exited,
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

/// The result of provisioning.
struct ProvisionResult {
    cluster_id: ClusterId,
    /// The streams that were newly created.
    created: Vec<StreamName>,
}

/// Bootstraps a new cluster, applies pending grants, and creates the subscribed streams and their
/// subscriptions.
async fn provision(
    mut admin: Admin,
    dir: &DevDir,
    trust_domain: &str,
    subscribe: &[SubscribeArg],
) -> anyhow::Result<ProvisionResult> {
    if admin.cluster_id.is_empty() {
        // The identity file is written last and atomically. After a crash the directory is either
        // bootstrapped or still empty, in which case any new id works.
        let mut cluster_id = [0; ClusterId::LEN];
        SystemEntropy.fill(&mut cluster_id);
        admin.cluster_id = cluster_id.to_vec().into();
        let request = pb::BootstrapRequest { cluster_id: admin.cluster_id.clone() };
        let bootstrapped = admin.rpc.bootstrap(request).await.map_err(status_error);
        bootstrapped.context("bootstrap the cluster")?;
    }
    let cluster_id = ClusterId::from_slice(&admin.cluster_id)
        .context("the Writer returned a cluster id that is not 16 bytes long")?;
    if dir.grants_pending.exists() {
        grant_on_all_streams(&mut admin)
            .await
            .context("grant the dev user access to existing streams")?;
        fs::remove_file(&dir.grants_pending)
            .with_context(|| format!("remove {}", dir.grants_pending.display()))?;
    }
    let mut created = Vec::new();
    for SubscribeArg { stream, .. } in subscribe {
        if create_if_missing(&mut admin, stream).await? {
            created.push(stream.clone());
        }
    }
    if subscribe.is_empty() {
        return Ok(ProvisionResult { cluster_id, created });
    }
    let pusher = certificates::pusher(trust_domain)?.as_str().to_owned();
    let request =
        |arg: &SubscribeArg| subscription_request(arg.name(), &arg.stream, vec![pusher.clone()]);
    let refusals = admin.put_subscriptions(subscribe.iter().map(request).collect()).await?;
    for (subscribed, refusal) in subscribe.iter().zip(refusals) {
        if let Some(refusal) = refusal {
            let error = anyhow!(refusal.message);
            return Err(error.context(format!("--subscribe {}", subscribed.stream)));
        }
    }
    Ok(ProvisionResult { cluster_id, created })
}

/// Returns whether the stream was created. An existing stream keeps its settings and permissions.
async fn create_if_missing(admin: &mut Admin, stream: &StreamName) -> anyhow::Result<bool> {
    let mut rights = pb::StreamRights::default();
    grant_to_creator(&mut rights, admin.caller())?;
    let put =
        create_request(format!("dev-{stream}"), stream, pb::StreamSettings::default(), rights);
    match admin.put_stream(put).await.context("create a subscribed stream")? {
        PutOutcome::Applied { created, .. } => Ok(created),
        PutOutcome::Refused(refusal) if refusal.reason() == Reason::AlreadyExists => Ok(false),
        PutOutcome::Refused(refusal) => {
            bail!("create the subscribed stream {stream}: {}", refusal.message)
        }
    }
}

/// Grants the dev user the creator's permissions on every stream. Existing grants are kept.
async fn grant_on_all_streams(admin: &mut Admin) -> anyhow::Result<()> {
    for object in admin.list_config("stream").await? {
        let name: StreamName = object.name.parse()?;
        let Some(config) = admin.stream_config(&name).await? else { continue };
        let mut rights = config.rights.unwrap_or_default();
        grant_to_creator(&mut rights, admin.caller())?;
        let (Some(stream), Some(object)) = (config.stream, config.object) else { continue };
        let put = update_request(&name, stream.settings, object, rights);
        if let PutOutcome::Refused(refusal) = admin.put_stream(put).await? {
            bail!("{name}: {}", refusal.message);
        }
    }
    Ok(())
}

/// Returns the startup message, with the addresses and suggested next commands.
fn banner(
    running: &DevInfo,
    dir: &DevDir,
    subscribe: &[SubscribeArg],
    provisioned: &ProvisionResult,
) -> String {
    let mut text = String::from("Pyramid is ready.\n\n");
    let mut row = |name: &str, value: &str| {
        writeln!(text, "  {name:<8}{value}").expect("writing to a String cannot fail");
    };
    row("Writer", &running.writer.to_string());
    row("Admin", &running.admin.to_string());
    row("Local", &format!("{}  (for applications, through the pusher)", running.local));
    for (component, address) in [("Writer", running.ops), ("pusher", running.pusher_ops)] {
        if let Some(address) = address {
            row("Metrics", &format!("http://{address}/metrics  ({component})"));
        }
    }
    let data = dir.path.display();
    row("Data", &format!("{data}  (log, encryption key in kek, certificates in tls/)"));
    row("Chunks", &running.object_store);
    for subscribed in subscribe {
        let created =
            if provisioned.created.contains(&subscribed.stream) { ", created" } else { "" };
        let value = format!("stream {}{created} → {}", subscribed.stream, subscribed.application());
        row("Push", &value);
    }
    let stream = subscribe.first().map_or("orders", |subscribed| subscribed.stream.as_str());
    let stream = shell_quote(stream);
    // Other commands default to the same data directory.
    if Path::new(DATA_DIR).canonicalize().ok().as_ref() == Some(&dir.path) {
        text.push_str("\nIn another terminal, in the same directory:\n\n");
    } else {
        text.push_str("\nIn another terminal:\n\n");
        let path = dir.path.display().to_string();
        text.push_str(&format!("  export PYRAMID_DATA_DIR={}\n", shell_quote(&path)));
    }
    if subscribe.is_empty() {
        text.push_str(&format!("  pyramid stream create {stream}\n"));
    }
    text.push_str(&format!(
        "  echo '{{\"item\":\"tea\"}}' | pyramid stream append {stream}\n  \
         pyramid stream read {stream}\n\nPress Ctrl-C to stop."
    ));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscribe_flag_needs_a_stream_and_a_port() {
        let subscribed =
            |stream: &str, port| SubscribeArg { stream: stream.parse().unwrap(), port };
        assert_eq!(subscription("orders=50051"), Ok(subscribed("orders", 50051)));
        assert_eq!(subscription("a=b=1"), Ok(subscribed("a=b", 1)));
        for text in ["orders", "orders=", "orders=0", "orders=65536", "=1", "a\n=1"] {
            assert!(subscription(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn subscription_is_in_the_namespace_of_its_stream() {
        let names = ["orders=1", "shop/orders=1"].map(|text| subscription(text).unwrap().name());
        assert_eq!(names, ["dev-orders", "shop/dev-orders"]);
    }

    #[test]
    fn wildcard_address_becomes_loopback() {
        let cases = [
            ("0.0.0.0:1", "127.0.0.1:1"),
            ("[::]:1", "127.0.0.1:1"),
            ("[::1]:1", "[::1]:1"),
            ("10.0.0.1:1", "10.0.0.1:1"),
        ];
        for (address, expected) in cases {
            assert_eq!(reachable(address.parse().unwrap()).to_string(), expected);
        }
    }
}
