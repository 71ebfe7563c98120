//! Assembles the pusher's components and manages their startup and shutdown.
//!
//! All addresses come from the current `Routes`. They are fixed for a standalone pusher, and follow
//! the bootstrap configuration in a [`pod`](crate::pod).

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use pyramid_client::{Client, connection};
use pyramid_outbox::GracePeriod;
use pyramid_runtime::net::{self, Accept, Connect, TcpAccept, TcpConnect};
use pyramid_runtime::{Entropy, SystemClock, SystemEntropy};
use pyramid_storage::{Fetcher, HttpSettings};
use pyramid_telemetry::metrics::{Certificate, Registry, WatchCertificate};
use pyramid_telemetry::ops::{self, MetricsAccess};
use pyramid_tls::{Tls, TlsStatus};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Timing};
use crate::delivery::outputs::Outputs;
use crate::error::Error;
use crate::graceful_stop::GracefulStop;
use crate::health::first_probe::FirstProbe;
use crate::health::{HealthSampler, Readiness};
use crate::local;
use crate::local::applied::PositionQueries;
use crate::local::limits::Limits;
use crate::memory::MemoryShares;
use crate::metrics::Metrics;
use crate::outbox::{self, Outbox};
use crate::routes::{DeliveryRoute, Routes, Upstream};
use crate::status::StatusBoard;
use crate::subscription::SubscriptionTask;

/// The dependencies of a pusher, which simulations replace.
#[derive(Clone)]
pub struct Environment {
    /// The transport to the Writer.
    pub connect: Arc<dyn Connect>,
    /// The transport to the applications.
    pub connect_application: Arc<dyn Connect>,
    /// The random source for jitter.
    pub entropy: Arc<dyn Entropy>,
    /// Fetches chunks from the object store.
    pub fetcher: Fetcher,
    /// The TLS identity that `connect` uses. It is reloaded while the pusher runs.
    pub tls: Option<Tls>,
}

/// The listeners of a pusher.
#[derive(Default)]
pub struct Ports {
    /// The listener for the `Local` service, or `None` to disable it.
    pub local: Option<BoundListener>,
    /// The listener for Kafka producers, or `None` to disable it.
    pub kafka: Option<BoundListener>,
    /// The listener for health checks and metrics, or `None` to disable them.
    pub ops: Option<BoundListener>,
    /// The host names, in lower case, that HTTP requests to `local` may use besides loopback.
    pub local_hosts: Vec<String>,
}

/// A listener and its address.
pub type BoundListener = (SocketAddr, Box<dyn Accept>);

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").finish_non_exhaustive()
    }
}

/// The addresses of a pusher that has started serving.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenAddresses {
    /// The address of the `Local` service, or `None` if it is disabled.
    pub local: Option<SocketAddr>,
    /// The address for Kafka producers, or `None` if it is disabled.
    pub kafka: Option<SocketAddr>,
    /// The address for health checks and metrics, or `None` if they are disabled.
    pub ops: Option<SocketAddr>,
}

/// Runs a pusher over TCP until `shutdown`, and notifies `ready` once it is serving.
///
/// # Errors
///
/// Returns any fatal [`Error`]. An unreachable Writer or application is retried instead.
pub fn run(
    config: Config,
    ready: oneshot::Sender<ListenAddresses>,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        let environment = Environment::open(&config)?;
        let ports = Ports::open(&config).await?;
        run_with(config, environment, ports, ready, shutdown).await
    })
}

impl Environment {
    /// Returns the dependencies for running over TCP.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ObjectStoreCa`], [`Error::Tls`] or [`Error::NoTls`].
    pub fn open(config: &Config) -> Result<Self, Error> {
        let http = HttpSettings {
            ca_file: config.object_store_ca.clone(),
            allows_plain_http: config.object_store_http,
        };
        let mut fetcher = Fetcher::new()
            .with_http(http)
            .map_err(Error::ObjectStoreCa)?;
        if let Some(directory) = &config.store_dir {
            fetcher = fetcher.with_directory(directory.clone());
        }
        let tls = config
            .tls
            .as_deref()
            .map(|directory| Tls::open(directory, Arc::new(SystemClock)));
        let tls = tls.transpose().map_err(Error::Tls)?;
        Ok(Self {
            connect: writer_transport(&config.writers, tls.as_ref())?,
            connect_application: Arc::new(TcpConnect),
            entropy: Arc::new(SystemEntropy),
            fetcher,
            tls,
        })
    }
}

/// Selects the transport to the Writer. Without TLS, records must not leave this machine.
fn writer_transport(addresses: &[String], tls: Option<&Tls>) -> Result<Arc<dyn Connect>, Error> {
    if let Some(tls) = tls {
        return Ok(Arc::new(tls.connect(Arc::new(TcpConnect))));
    }
    match addresses.iter().find(|address| !net::is_loopback(address)) {
        Some(address) => Err(Error::NoTls {
            address: address.clone(),
        }),
        None => Ok(Arc::new(TcpConnect)),
    }
}

impl Ports {
    /// Binds the configured ports.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotLoopback`] or [`Error::Listen`].
    pub fn open(config: &Config) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(async move {
            let local = listen_on_loopback(config.local).await?;
            let kafka = listen_on_loopback(config.kafka).await?;
            let ops = listen(config.ops, TcpAccept::for_probes).await?;
            Ok(Self {
                local,
                kafka,
                ops,
                local_hosts: Vec::new(),
            })
        })
    }
}

/// Binds a port for the application, if `address` is set.
pub(crate) async fn listen_on_loopback(
    address: Option<SocketAddr>,
) -> Result<Option<BoundListener>, Error> {
    if let Some(address) = address.filter(|address| !address.ip().is_loopback()) {
        return Err(Error::NotLoopback { address });
    }
    listen(address, TcpAccept::with_small_buffers).await
}

/// Binds `address`, if set, and configures the listener with `clients`.
pub(crate) async fn listen(
    address: Option<SocketAddr>,
    clients: fn(TcpAccept) -> TcpAccept,
) -> Result<Option<BoundListener>, Error> {
    let Some(address) = address else {
        return Ok(None);
    };
    let listen = |source| Error::Listen { address, source };
    let accept = TcpAccept::bind(address).await.map_err(listen)?;
    let bound = accept.local_address().map_err(listen)?;
    Ok(Some((bound, Box::new(clients(accept)))))
}

/// Runs a pusher with the given dependencies until `shutdown`.
///
/// # Errors
///
/// Fails like [`run`].
pub fn run_with(
    config: Config,
    environment: Environment,
    ports: Ports,
    ready: oneshot::Sender<ListenAddresses>,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        let Config {
            writers,
            subscriptions,
            pod,
            timing,
            pushes_max,
            readiness,
            ..
        } = config;
        let Environment {
            connect,
            connect_application,
            entropy,
            fetcher,
            tls,
        } = environment;
        let call_timeout = timing.call_timeout;
        let options = connection::Options {
            addresses: writers,
            connect,
            entropy,
            call_timeout,
        };
        let client = Client::new(options).map_err(Error::Writer)?;
        let upstream = Arc::new(Upstream {
            writer: "".into(),
            client,
            fetcher: Some(fetcher),
        });
        let mut names: Vec<Arc<str>> = Vec::new();
        let mut deliveries = Vec::new();
        for subscription in subscriptions {
            let name: Arc<str> = subscription.name.into();
            names.push(Arc::clone(&name));
            let upstream = Arc::clone(&upstream);
            deliveries.push((
                name,
                DeliveryRoute {
                    upstream,
                    application: subscription.application,
                },
            ));
        }
        let (_fixed, routes) =
            watch::channel(Arc::new(Routes::single_writer(upstream, deliveries)));
        let mut parts = PusherParts {
            routes,
            subscriptions: names,
            connect_application,
            pod,
            workload: String::new(),
            outboxes: config.outboxes,
            runs_to_completion: false,
            metrics_access: MetricsAccess::default(),
            readiness,
            pushes_max,
            memory_bytes: config.memory_bytes,
            timing,
            certificate: Arc::new({
                let tls = tls.clone();
                move || tls.as_ref().map(certificate_metrics)
            }),
            tasks: JoinSet::new(),
            stop: shutdown.child_token(),
            stop_routing: CancellationToken::new(),
        };
        if let Some(tls) = tls {
            let stop = parts.stop_routing.clone();
            parts.tasks.spawn(async move {
                tls.watch(pyramid_tls::WATCH_INTERVAL, stop).await;
                Ok(())
            });
        }
        serve(parts, ports, ready).await
    })
}

/// The inputs from which [`serve`] assembles a pusher.
pub(crate) struct PusherParts {
    /// The current routes. The sender lives as long as the pusher.
    pub(crate) routes: watch::Receiver<Arc<Routes>>,
    /// The names of all subscriptions, including those without a route yet.
    pub(crate) subscriptions: Vec<Arc<str>>,
    pub(crate) connect_application: Arc<dyn Connect>,
    pub(crate) pod: String,
    /// What the names of an application's Pods have in common. It is empty outside Kubernetes.
    pub(crate) workload: String,
    pub(crate) outboxes: Vec<outbox::Config>,
    /// Whether the pusher's Pod ends when its application exits.
    pub(crate) runs_to_completion: bool,
    pub(crate) metrics_access: MetricsAccess,
    pub(crate) readiness: Readiness,
    pub(crate) pushes_max: usize,
    pub(crate) memory_bytes: usize,
    pub(crate) timing: Timing,
    pub(crate) certificate: WatchCertificate,
    /// The tasks that keep the routes up to date.
    pub(crate) tasks: JoinSet<Result<(), Error>>,
    /// The token that is cancelled when any task exits, so that the pusher never keeps running
    /// partially.
    pub(crate) stop: CancellationToken,
    /// Ends `tasks`. It follows `stop` once the outboxes have sent their last rows, for which a short Job
    /// may still need its first certificate.
    pub(crate) stop_routing: CancellationToken,
}

/// Runs a pusher until its token `stop` is cancelled.
pub(crate) async fn serve(
    parts: PusherParts,
    ports: Ports,
    ready: oneshot::Sender<ListenAddresses>,
) -> Result<(), Error> {
    let PusherParts {
        routes,
        subscriptions,
        readiness,
        pushes_max,
        timing,
        mut tasks,
        stop,
        ..
    } = parts;
    let Ports {
        local,
        kafka,
        ops,
        local_hosts,
    } = ports;
    if kafka.is_some() && !cfg!(feature = "kafka") {
        return Err(Error::NoKafka);
    }
    let metrics = Metrics::default();
    let board = StatusBoard::new(subscriptions.iter().cloned());
    let graceful_stop = GracefulStop::new(&stop, subscriptions.len(), timing.graceful_stop);
    let vitals = Arc::new(HealthSampler::new(
        readiness,
        board.clone(),
        routes.clone(),
        graceful_stop.stop_token().clone(),
    ));
    let outputs = Arc::new(Outputs::new(routes.clone(), &parts.outboxes));
    let outboxes = Outbox::all(parts.outboxes);
    let registry = metrics.registry(board.clone(), &outboxes, routes.clone(), parts.certificate);
    let (mut watching, ops) = serve_ops(ops, &vitals, registry, parts.metrics_access);
    watching.spawn(board.clone().log_stalls());
    let shares = MemoryShares::of(parts.memory_bytes);
    let budgets = shares.subscription_budgets(subscriptions.len());
    for name in subscriptions.iter().cloned() {
        if readiness != Readiness::Local {
            let first_probe = FirstProbe {
                subscription: Arc::clone(&name),
                routes: routes.clone(),
                board: board.clone(),
                connect: Arc::clone(&parts.connect_application),
                timeout: timing.push_timeout,
            };
            watching.spawn(first_probe.run());
        }
        let (memory, push_budget) = budgets();
        let task = SubscriptionTask {
            name,
            routes: routes.clone(),
            connect: Arc::clone(&parts.connect_application),
            pod: parts.pod.clone(),
            workload: parts.workload.clone(),
            subscriptions: subscriptions.clone(),
            outputs: Arc::clone(&outputs),
            board: board.clone(),
            metrics: metrics.clone(),
            // Each subscription has its own memory and push slots, so a hung application cannot
            // starve another one.
            memory,
            push_slots: Arc::new(Semaphore::new(pushes_max)),
            retry_slots: Arc::new(Semaphore::new(pushes_max.div_ceil(2))),
            push_budget,
            timing,
            graceful_stop: graceful_stop.clone(),
        };
        let stop = stop.clone();
        tasks.spawn(async move {
            task.run().await?;
            // A stopped subscription must not exit yet, because that would stop the other tasks.
            stop.cancelled().await;
            Ok(())
        });
    }
    // The time counts from the graceful stop, because the application may take long to exit.
    let grace = GracePeriod {
        start: graceful_stop.stop_token().clone(),
        duration: timing.graceful_stop,
        is_last_chance: parts.runs_to_completion,
    };
    let queries = PositionQueries::new(parts.connect_application);
    let service = local::LocalService {
        routes,
        limits: Arc::new(Limits::new(shares)),
        board,
        queries,
        graceful_stop,
    };
    // An outbox ignores a graceful stop, because the application publishes until it exits.
    let sending = join_all(outboxes.into_iter().map(|outbox| {
        let pod = parts.pod.clone();
        local::outbox::send(service.clone(), pod, outbox, stop.clone(), grace.clone())
    }));
    let stopped = stop.clone().cancelled_owned();
    let stop_routing = parts.stop_routing.drop_guard();
    tasks.spawn(async move {
        let _stop_routing = stop_routing;
        sending.await;
        stopped.await;
        Ok(())
    });
    let kafka_address = kafka.as_ref().map(|(address, _)| *address);
    #[cfg(feature = "kafka")]
    if let Some((address, accept)) = kafka {
        tasks.spawn(local::kafka::serve(service.clone(), accept, address, stop.clone()).map(Ok));
    }
    let local = local.map(|(address, accept)| {
        tasks.spawn(local::serve(service, accept, local_hosts, stop.clone()).map(Ok));
        address
    });
    // The caller may have dropped the receiver.
    drop(ready.send(ListenAddresses {
        local,
        kafka: kafka_address,
        ops,
    }));
    vitals.set_serving();
    let outcome = join_tasks(tasks, &stop).await;
    watching.shutdown().await;
    outcome
}

/// Waits for all tasks, and stops the others when one ends. Returns the first error.
async fn join_tasks(
    mut tasks: JoinSet<Result<(), Error>>,
    stop: &CancellationToken,
) -> Result<(), Error> {
    let mut outcome = Ok(());
    while let Some(ended) = tasks.join_next().await {
        stop.cancel();
        let ended = ended.map_err(Error::Task).flatten();
        outcome = outcome.and(ended);
    }
    outcome
}

/// Starts serving health checks and metrics. They are served until the returned tasks are dropped,
/// which happens after everything else has stopped.
fn serve_ops(
    ops: Option<BoundListener>,
    vitals: &Arc<HealthSampler>,
    registry: Registry,
    access: MetricsAccess,
) -> (JoinSet<()>, Option<SocketAddr>) {
    let mut watching = JoinSet::new();
    let address = ops.map(|(address, accept)| {
        watching.spawn(Arc::clone(vitals).run_heartbeat());
        let health = Arc::clone(vitals);
        let never = CancellationToken::new();
        watching.spawn(ops::serve(accept, health, registry, access, never));
        address
    });
    (watching, address)
}

/// Returns the metrics for the current certificate.
pub(crate) fn certificate_metrics(tls: &Tls) -> Certificate {
    let TlsStatus {
        not_after_ms,
        reload_failures,
        ..
    } = tls.status();
    Certificate {
        not_after_ms,
        reload_failures,
    }
}
