//! The startup and shutdown of a replica.
//!
//! At startup, the replica locks its directory and opens its ports, which return retryable refusals
//! at first. Once the directory has an identity, it loads the newest checkpoint and the log after
//! it, starts Raft, applies the committed entries, wins an election, and accepts requests. An empty
//! directory waits for `Admin.Bootstrap`, or for `Admin.Recover` if the cluster has lost its
//! volume. It never guesses its identity, and founds no cluster beside an existing one unasked.
//!
//! A replica of a replicated Writer does not wait for an election. It redirects requests until it
//! is the leader. All replicas but the first get their identity from `Admin.Adopt`.
//!
//! At shutdown, a leader first records the pushers' positions and transfers its leadership. Then
//! streaming calls are closed, the appender completes in-flight work and refuses the rest, and the
//! shipper abandons its uploads, whose intents stay open. Then the last entries are archived, Raft
//! stops, a final checkpoint is written, and the log writes its last block.
//! A log that cannot write because its volume is full delays shutdown by a few seconds
//! at most.
//!
//! Everything that differs between production and simulation is passed in as an [`Environment`].

mod error;
mod lifecycle;
mod monitor;
mod prefix;
mod recorder;
mod recovery;
mod running;

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::audit::AuditLog;
use pyramid_runtime::net::{Accept, Connect, Dialer, SystemNetwork, TcpAccept};
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Clock, Entropy, SystemClock, SystemEntropy, Threads, open_files};
use pyramid_storage::ObjectStore;
use pyramid_storage::probe::{ProbeError, ProbeTrigger, ProbedStore, check_access};
use pyramid_telemetry::ops::MetricsAccess;
use pyramid_tls::Tls;
use pyramid_wal as wal;
use pyramid_wal::disk::{Disk, RealDisk};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub use self::error::Error;
use self::error::settings;
use self::lifecycle::{Lifecycle, initial_phase};
pub use self::prefix::check_prefix_is_unused;
use self::running::{MemberParts, wait_for_failure};
use crate::api::admin::Bootstrapper;
use crate::api::audit::audit_raft_port;
use crate::api::ports;
use crate::config::Config;
use crate::log::data_dir::{self, DataDir, DataDirState};
use crate::log::handover;
use crate::log::raft::{self, RaftPort};
use crate::member::MemberPhase;
use crate::memory::Memory;
use crate::objects::store::keks::SharedKeks;
use crate::ops::Ops;
use crate::task::Task;

/// How long shutdown waits for connections to drain.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the first start waits for the object store's first responses.
const STORE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the first start waits for the probe of an object store that responds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// The callback that reports that a replica has started.
pub type OnReady<'a> = Box<dyn FnOnce() + Send + 'a>;

/// Runs the replica until `shutdown`. Calls `on_ready` once it accepts requests, or once an empty
/// directory is waiting to be bootstrapped.
///
/// # Errors
///
/// Returns the error that stopped the replica. Exiting the process is left to the caller.
pub fn run(
    config: Config,
    environment: Environment,
    on_ready: OnReady<'_>,
    shutdown: CancellationToken,
) -> BoxFuture<'_, Result<(), Error>> {
    let stopping = CancellationToken::new();
    run_until(config, environment, on_ready, shutdown, stopping)
}

/// Works like [`run`], but cancelling `stopping` shuts down without transferring leadership. That
/// is faster if all replicas stop together.
///
/// # Errors
///
/// Returns the error that stopped the replica.
pub fn run_until(
    config: Config,
    environment: Environment,
    on_ready: OnReady<'_>,
    shutdown: CancellationToken,
    stopping: CancellationToken,
) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        let phases = environment.phase.subscribe();
        let records_positions = environment.tasks.contains(&Task::PositionRecorder);
        let stop_serving = CancellationToken::new();
        let audit = environment.audit.clone();
        let serving = Box::pin(serve(config, environment, on_ready, stop_serving.clone()));
        let mut serving = Box::pin(audit.flush_during(serving));
        let handed_over = async {
            stopping.run_until_cancelled(shutdown.cancelled()).await;
            let member = phases.borrow().member().ok();
            if let Some(member) = member.filter(|_| records_positions) {
                recorder::finish(&member).await;
            }
            stopping
                .run_until_cancelled(Box::pin(hand_over(phases)))
                .await;
        };
        let outcome = tokio::select! {
            biased;
            () = handed_over => {
                stop_serving.cancel();
                serving.await
            }
            outcome = &mut serving => outcome,
        };
        shutdown.cancel();
        outcome
    })
}

/// Transfers leadership if this replica leads others, so that they need not wait for an election.
async fn hand_over(phases: watch::Receiver<MemberPhase>) {
    let Ok(member) = phases.borrow().member() else {
        return;
    };
    if member.consensus.members().voters.len() < 2 || member.consensus.leader_term().is_none() {
        return;
    }
    match handover::transfer(&member.consensus, &member.appender, None).await {
        Ok(leader) => tracing::info!(leader, "transferred leadership before shutting down"),
        Err(error) => tracing::warn!(%error, "shutting down without a new leader"),
    }
}

/// Opens the directory and the ports, and runs the member until `shutdown`.
async fn serve(
    config: Config,
    environment: Environment,
    on_ready: OnReady<'_>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let Environment {
        disk,
        store,
        keks,
        clock,
        entropy,
        threads,
        phase,
        ..
    } = environment;
    let Environment {
        writer,
        admin,
        ops,
        raft,
        tls,
        audit,
        tasks,
        ..
    } = environment;
    let directory = DataDir::open(Arc::clone(&disk)).map_err(Error::DataDir)?;
    phase.send_replace(initial_phase(directory.contents()));
    let phases = phase.subscribe();
    let access = MetricsAccess::with_pod_uid(config.instance_id.clone());
    let ops = Ops::start(
        phases.clone(),
        ops,
        access,
        tls.clone(),
        audit.clone(),
        &shutdown,
    );
    let parts = MemberParts {
        memory: Memory::new(config.memory, config.quotas.clone()),
        wal: wal_config(&config, &*disk),
        lock_location: lock_location(&directory, &*entropy),
        config,
        disk: ops.observed_disk(disk),
        store: ops.observed_store(store),
        keks,
        clock,
        entropy,
        threads,
        metrics: Arc::clone(&ops.metrics),
        health_sampler: Arc::clone(&ops.health_sampler),
        raft_port: raft.map(|port| audit_raft_port(port, audit)),
        tasks,
    };

    let (requests, mut bootstrap_calls) = mpsc::channel(1);
    let (recovery, recoveries) = watch::channel(pb::Recovery::default());
    let (found, found_clusters) = watch::channel(Vec::new());
    let instance_id = parts.config.instance_id.clone();
    let boot = Bootstrapper {
        requests,
        recovery: recoveries,
        found_clusters,
        instance_id,
    };
    let mut servers = ports::serve(
        phases,
        boot,
        &ops,
        [writer, admin],
        tls.clone(),
        &parts.memory,
        &shutdown,
    );
    let mut watches = watch_certificate(tls, &shutdown);

    let mut lifecycle = Lifecycle {
        directory,
        parts,
        phase,
        recovery,
        found,
        running: None,
        shutdown: shutdown.clone(),
    };
    if let Err(error) = lifecycle.start().await {
        return Err(Box::pin(lifecycle.before_exit(error)).await);
    }
    on_ready();
    let outcome = loop {
        let is_empty = lifecycle.directory.contents() == DataDirState::Empty;
        tokio::select! {
            biased;
            () = shutdown.cancelled() => break Ok(()),
            error = wait_for_failure(lifecycle.running.as_mut()) => break Err(error),
            Some(served) = servers.join_next() => break served.map_err(Error::ServerPanic),
            () = refuse_peers(&lifecycle.parts), if is_empty => {}
            () = Box::pin(prefix::refresh(&lifecycle.parts, &lifecycle.found)), if is_empty => {}
            Some(call) = bootstrap_calls.recv() => {
                if let Err(error) = lifecycle.handle(call, &mut bootstrap_calls).await {
                    break Err(error);
                }
            }
        }
    };
    let outcome = match outcome {
        Ok(()) => Ok(()),
        Err(error) => Err(Box::pin(lifecycle.before_exit(error)).await),
    };
    shutdown.cancel();
    drain_connections(&mut servers).await;
    while watches.join_next().await.is_some() {}
    drop(lifecycle.phase);
    let outcome = match lifecycle.running {
        Some(running) => outcome.and(running.stop().await),
        None => outcome,
    };
    ops.stop().await;
    outcome
}

/// Refuses the calls of other replicas to an empty one. Never completes.
async fn refuse_peers(parts: &MemberParts) {
    let accept = parts
        .raft_port
        .as_ref()
        .map(|port| Arc::clone(&port.accept));
    if let Some(accept) = accept
        && let Err(error) = Box::pin(raft::serve_empty(accept)).await
    {
        tracing::warn!(error = error_chain(&error), "serving the Raft port failed");
    }
    pending::<()>().await;
}

/// Returns an id for this process's directory lock. If it is unavailable, a random id is used, and
/// the next startup has to wait for a response from this process.
fn lock_location(directory: &DataDir, entropy: &dyn Entropy) -> String {
    directory.location().unwrap_or_else(|error| {
        tracing::warn!(
            %error,
            "cannot identify this machine; a restart after a crash will be slower"
        );
        entropy.u64().to_string()
    })
}

/// Reloads the certificate on changes until `shutdown`.
fn watch_certificate(tls: Option<Tls>, shutdown: &CancellationToken) -> JoinSet<()> {
    let mut watches = JoinSet::new();
    let shutdown = shutdown.clone();
    if let Some(tls) = tls {
        watches.spawn(async move { tls.watch(pyramid_tls::WATCH_INTERVAL, shutdown).await });
    }
    watches
}

/// Waits up to [`STOP_TIMEOUT`] for open calls to finish.
async fn drain_connections(servers: &mut JoinSet<()>) {
    let drained = async { while servers.join_next().await.is_some() {} };
    if timeout(STOP_TIMEOUT, drained).await.is_err() {
        tracing::info!("some connections did not close in time");
        servers.shutdown().await;
    }
}

/// The dependencies that differ between production and simulation.
pub struct Environment {
    /// The data directory.
    pub disk: Arc<dyn Disk>,
    /// The object store for chunks and snapshots.
    pub store: Arc<dyn ObjectStore>,
    /// The key-encryption keys.
    pub keks: SharedKeks,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness for ids, keys and elections.
    pub entropy: Arc<dyn Entropy>,
    /// The threading mode for Raft, the log and blocking work.
    pub threads: Threads,
    /// The listener of the `Writer` service.
    pub writer: Box<dyn Accept>,
    /// The listener of the `Admin` service.
    pub admin: Box<dyn Accept>,
    /// The listener for probes and metrics, or `None` to disable them.
    pub ops: Option<Box<dyn Accept>>,
    /// The network between replicas. A single replica does not need it.
    pub raft: Option<RaftPort>,
    /// The TLS identity of the gRPC ports, which is reloaded while the replica runs.
    pub tls: Option<Tls>,
    /// The audit log of all ports.
    pub audit: AuditLog,
    /// The replica publishes its phase here, so that the caller can observe the running member.
    pub phase: watch::Sender<MemberPhase>,
    /// The background tasks to run. Only tests leave any out.
    pub tasks: &'static [Task],
}

/// The addresses on which a replica listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The address of the `Writer` service.
    pub writer: SocketAddr,
    /// The address of the `Admin` service.
    pub admin: SocketAddr,
    /// The address for probes and metrics, if they are served.
    pub ops: Option<SocketAddr>,
    /// The address of the `Raft` service, if it is served.
    pub raft: Option<SocketAddr>,
}

/// Opens the object store, which is probed before the first write to it. A replica without a log
/// does not start on a store that lacks a property.
async fn open_store(
    config: &Config,
) -> Result<Arc<dyn ObjectStore>, Box<dyn std::error::Error + Send + Sync>> {
    let store = config.object_store.open().await?;
    let Some(probe) = config.object_store.probe(&store, &config.store_prefix)? else {
        return Ok(store);
    };
    let store = Arc::new(ProbedStore::new(probe));
    if config.read_only || config.data_dir.join(data_dir::IDENTITY_FILE).exists() {
        return Ok(store);
    }
    // Other failures are reported, and retried, when the Writer claims the objects.
    let access = timeout(
        STORE_RESPONSE_TIMEOUT,
        check_access(&*store, &config.store_prefix),
    );
    if let Ok(Ok(_)) = access.await
        && let Ok(Err(error @ ProbeError::Missing { .. })) =
            timeout(PROBE_TIMEOUT, store.ensure_probed(ProbeTrigger::FirstStart)).await
    {
        return Err(error.into());
    }
    Ok(store)
}

impl Environment {
    /// Opens the production environment: a real disk, the configured object store, and TCP
    /// listeners with TLS. Also raises the open file limit as far as possible.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Settings`] with the flag that needs to be changed.
    pub fn open(
        config: &Config,
        writer: SocketAddr,
        admin: SocketAddr,
        ops: Option<SocketAddr>,
    ) -> BoxFuture<'_, Result<(Self, Addresses), Error>> {
        Box::pin(async move {
            open_files::raise_limit();
            let keks = SharedKeks::load(&config.kek_file)
                .map_err(settings(format!(
                    "--kek-file {}",
                    config.kek_file.display()
                )))?
                .with_confirmation(config.confirm_new_keys);
            let disk = RealDisk::open(&config.data_dir).map_err(settings(format!(
                "--data-dir {}",
                config.data_dir.display()
            )))?;
            let store = open_store(config)
                .await
                .map_err(settings(format!("--object-store {}", config.object_store)))?;
            let clock: Arc<dyn Clock> = Arc::new(SystemClock);
            let tls = match &config.tls {
                Some(directory) => Some(
                    Tls::open_writer(directory, Arc::clone(&clock))
                        .map_err(settings(format!("--tls {}", directory.display())))?,
                ),
                None => None,
            };
            let audit = AuditLog::default();
            let writer = bind("--listen", writer, tls.as_ref(), &audit, |accept| accept).await?;
            let admin = bind(
                "--admin-listen",
                admin,
                tls.as_ref(),
                &audit,
                TcpAccept::for_probes,
            )
            .await?;
            let ops = match ops {
                Some(address) => Some(listen("--ops-listen", address).await?),
                None => None,
            };
            let (raft, raft_address) = match config.raft_listen {
                Some(address) => Some(raft_port(address, tls.as_ref(), &audit).await?).unzip(),
                None => (None, None),
            };
            let listening = ops.as_ref().map(|ops| ops.1);
            let addresses = Addresses {
                writer: writer.1,
                admin: admin.1,
                ops: listening,
                raft: raft_address,
            };
            let environment = Self {
                disk: Arc::new(disk),
                store,
                keks,
                clock,
                entropy: Arc::new(SystemEntropy),
                threads: Threads::Dedicated,
                writer: writer.0,
                admin: admin.0,
                ops: ops.map(|ops| Box::new(ops.0.for_probes()) as Box<dyn Accept>),
                raft,
                tls,
                audit,
                phase: watch::Sender::default(),
                tasks: Task::ALL,
            };
            Ok((environment, addresses))
        })
    }
}

/// Opens the Raft port. With TLS, both sides of a connection must have this Writer's identity.
async fn raft_port(
    address: SocketAddr,
    tls: Option<&Tls>,
    audit: &AuditLog,
) -> Result<(RaftPort, SocketAddr), Error> {
    let configure = |accept: TcpAccept| accept.for_probes().for_other_runtime();
    let (accept, address) = bind("--raft-listen", address, tls, audit, configure).await?;
    // Unlike a client, a replica keeps resolving a silent peer without a backoff.
    let dialer = Arc::new(Dialer::new(Arc::new(SystemNetwork)));
    let connect: Arc<dyn Connect> = match tls {
        Some(tls) => Arc::new(tls.connect(dialer).expecting(tls.identity().clone())),
        None => dialer,
    };
    let identity = tls.map(|tls| tls.identity().clone());
    Ok((
        RaftPort {
            accept: accept.into(),
            connect,
            identity,
        },
        address,
    ))
}

async fn bind(
    flag: &str,
    address: SocketAddr,
    tls: Option<&Tls>,
    audit: &AuditLog,
    configure: fn(TcpAccept) -> TcpAccept,
) -> Result<(Box<dyn Accept>, SocketAddr), Error> {
    if tls.is_none() && !address.ip().is_loopback() {
        return Err(settings(format!("{flag} {address}"))(
            "without TLS only a loopback address can be served; set --tls to the directory with \
             the key, certificate and trust bundle",
        ));
    }
    let (accept, address) = listen(flag, address).await?;
    let accept = configure(accept);
    let accept: Box<dyn Accept> = match tls {
        Some(tls) => Box::new(tls.accept(accept).with_audit(audit.clone())),
        None => Box::new(accept),
    };
    Ok((accept, address))
}

async fn listen(flag: &str, address: SocketAddr) -> Result<(TcpAccept, SocketAddr), Error> {
    let what = || settings(format!("{flag} {address}"));
    let accept = TcpAccept::bind(address).await.map_err(what())?;
    let address = accept.local_address().map_err(what())?;
    Ok((accept, address))
}

/// Derives the WAL configuration from the settings and the size of the volume.
pub fn wal_config(config: &Config, disk: &dyn Disk) -> wal::Config {
    let by_volume = || wal::default_bytes_max(disk.volume().ok());
    let bytes_max = config.wal_bytes_max.unwrap_or_else(by_volume);
    let defaults = wal::Config::new(bytes_max, config.cache_bytes_max);
    let segment_bytes = config.segment_bytes;
    // These limits only affect tests. The smallest segment that the flag accepts fits the defaults.
    wal::Config {
        segment_bytes,
        entry_bytes_max: defaults.entry_bytes_max.min(segment_bytes / 2),
        block_bytes_max: defaults.block_bytes_max.min(segment_bytes / 2),
        ..defaults
    }
}
