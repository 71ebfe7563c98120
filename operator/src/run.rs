//! Starts and supervises the operator's tasks. If any task exits, the process exits.
//!
//! Startup loads the settings, creates the API client, loads the CA and issues the operator's own
//! certificate. Only health probes are served during that time. The webhook and the issuer start
//! next, and the replica becomes ready once the caches are synced and the webhook configuration has
//! a CA bundle. The replica then waits for the lease and, as leader, runs the controllers.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kube::Client;
use kube::runtime::events::Reporter;
use pyramid_runtime::audit::AuditLog;
use pyramid_runtime::net::TcpAccept;
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Clock, Entropy as _, SystemClock, SystemEntropy};
use pyramid_telemetry::health::{
    Health, HeartbeatCounter, ProbeResult, StallMonitor, check_progress,
};
use pyramid_telemetry::metrics::Registry;
use pyramid_telemetry::ops;
use pyramid_tls::{Protocols, Tls};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::context::{Context, EventRecorder};
use crate::controllers;
use crate::kubernetes;
use crate::kubernetes::FIELD_MANAGER;
use crate::leader::{ElectionCandidate, Leadership};
use crate::metrics::Metrics;
use crate::pki::CaSecretData;
use crate::pki::issuer::{self, AccessCache, Issuer};
use crate::pki::{authority, identity};
use crate::settings::{self, Settings};
use crate::webhook::ca_bundle::{self, BundleReadyFlag};
use crate::webhook::inject::PusherTemplate;
use crate::webhook::{self, review, subscriptions};
use crate::writer_client::WriterPool;

/// How long the webhook and the issuer keep serving after shutdown starts, so that the API server
/// and Pods have time to stop routing requests to this replica.
const LAME_DUCK_PERIOD: Duration = Duration::from_secs(3);
/// The delay between attempts to reach the API server during startup.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The command-line configuration of the operator.
#[derive(Clone, Debug)]
pub struct Config {
    /// The path of the [`Settings`] file.
    pub settings: PathBuf,
    /// The namespace that the operator runs in.
    pub namespace: String,
    /// The name of the operator's Pod.
    pub pod: String,
    /// The UID of that Pod, or nothing outside Kubernetes.
    pub pod_uid: String,
    /// The listen address of the webhook (HTTPS).
    pub webhook_listen: SocketAddr,
    /// The listen address of the issuer (gRPC over TLS).
    pub issuer_listen: SocketAddr,
    /// The listen address for health probes and metrics (plain HTTP).
    pub ops_listen: SocketAddr,
    /// A memory-backed directory for the operator's own key and certificate.
    pub identity: PathBuf,
}

impl Config {
    fn metrics_access(&self) -> ops::MetricsAccess {
        ops::MetricsAccess::with_pod_uid(self.pod_uid.clone())
    }
}

/// A fatal error of the operator.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The settings are invalid. Fix the chart's values.
    #[error("load the operator's settings")]
    Settings(#[source] settings::Error),
    /// The operator needs a Pod service account or a kubeconfig.
    #[error("configure the Kubernetes client")]
    Client(#[source] kube::Error),
    /// The CA could not be loaded or created.
    #[error("{0}")]
    Authority(String),
    /// The operator could not issue its own certificate.
    #[error("{0}")]
    Identity(String),
    /// A listen address could not be bound, usually because it is in use.
    #[error("listen on {address}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The lease was lost. The process restarts as a candidate.
    #[error("{0}")]
    LeaseLost(String),
    /// A task exited because of a bug or a closed watch. A restart recovers from this.
    #[error("task {task} exited unexpectedly")]
    TaskExited {
        /// The name of the task.
        task: &'static str,
    },
    /// A task panicked. The log has the details.
    #[error("an operator task panicked")]
    Panicked(#[source] JoinError),
    /// The issuer's listener failed.
    #[error("run the certificate issuer")]
    Issuer(#[source] tonic::transport::Error),
}

/// The result of a long-running task. On a normal exit it holds the name of the task.
type TaskResult = Result<&'static str, Error>;

/// Runs the operator until `shutdown` or until a task exits unexpectedly.
///
/// # Errors
///
/// See [`Error`].
pub fn run(config: Config, shutdown: CancellationToken) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        let settings = Settings::read(&config.settings).map_err(Error::Settings)?;
        let client = kubernetes::connect().await.map_err(Error::Client)?;
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let trust = Box::pin(load_ca(&client, &config, &settings, &*clock, &shutdown));
        let Some(trust) = serve_probes_during(&config, trust).await? else {
            return Ok(());
        };
        let location = identity::IdentityLocation {
            directory: &config.identity,
            namespace: &config.namespace,
        };
        let tls = identity::open(location, &trust, &settings, Arc::clone(&clock))
            .map_err(|error| Error::Identity(error_chain(&error)))?;
        let (sender, trust) = watch::channel(Arc::new(trust));
        let reporter = Reporter {
            controller: FIELD_MANAGER.to_owned(),
            instance: Some(config.pod.clone()),
        };
        let metrics = Metrics::default();
        let writers = WriterPool::new(&tls, &settings.cluster_domain, metrics.clone());
        let context = Arc::new(Context {
            client: client.clone(),
            settings,
            namespace: config.namespace.clone(),
            trust,
            writers,
            recorder: EventRecorder::new(client, reporter),
            metrics,
        });
        let stop = ShutdownTokens {
            all: shutdown,
            serving: CancellationToken::new(),
        };
        let mut tasks = JoinSet::new();
        serve(&mut tasks, &config, &context, &tls, &clock, &stop).await?;
        spawn_certificate_tasks(&mut tasks, &context, sender, tls, &clock, &stop);
        let candidate = ElectionCandidate {
            leases: kube::Api::namespaced(context.client.clone(), &config.namespace),
            // The random suffix makes a restarted container in the same Pod a different holder.
            identity: format!("{}_{:016x}", config.pod, SystemEntropy.u64()),
            duration: Duration::from_secs(context.settings.waits.lease_seconds.into()),
            clock,
        };
        tasks.spawn(run_as_leader(candidate, context, stop.all.clone()));
        supervise(tasks, &stop).await
    })
}

/// The two stages of shutdown.
#[derive(Clone)]
struct ShutdownTokens {
    /// Stops everything that does not serve requests.
    all: CancellationToken,
    /// Stops the webhook, the issuer and the health endpoint.
    serving: CancellationToken,
}

/// Waits until a task exits unexpectedly, or until all tasks have exited after a shutdown.
async fn supervise(mut tasks: JoinSet<TaskResult>, stop: &ShutdownTokens) -> Result<(), Error> {
    loop {
        let result = tokio::select! {
            biased;
            result = tasks.join_next() => result,
            () = lame_duck(stop), if !stop.serving.is_cancelled() => {
                stop.serving.cancel();
                continue;
            }
        };
        match result {
            None => return Ok(()),
            Some(Ok(Ok(_task))) if stop.all.is_cancelled() => {}
            Some(Ok(Ok(task))) => return Err(Error::TaskExited { task }),
            Some(Ok(Err(error))) => return Err(error),
            Some(Err(panicked)) => return Err(Error::Panicked(panicked)),
        }
    }
}

async fn lame_duck(stop: &ShutdownTokens) {
    stop.all.cancelled().await;
    sleep(LAME_DUCK_PERIOD).await;
}

/// Serves probes until `start` completes. Startup may wait hours for the API server, and the
/// kubelet would keep restarting a Pod that does not respond to probes.
async fn serve_probes_during<T>(
    config: &Config,
    start: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let accept = bind(config.ops_listen).await?.for_probes();
    let until = CancellationToken::new();
    let probes = ops::serve(
        accept,
        Arc::new(StartupHealth),
        Registry::default(),
        config.metrics_access(),
        until,
    );
    tokio::select! {
        biased;
        started = start => started,
        () = probes => Err(Error::TaskExited { task: "health" }),
    }
}

/// Loads the CA, retrying while the API server is unavailable. Returns `None` on shutdown.
async fn load_ca(
    client: &Client,
    config: &Config,
    settings: &Settings,
    clock: &dyn Clock,
    shutdown: &CancellationToken,
) -> Result<Option<CaSecretData>, Error> {
    loop {
        let loading =
            authority::load_or_create(client, &config.namespace, settings, clock, &SystemEntropy);
        let loaded = tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(None),
            loaded = loading => loaded,
        };
        match loaded {
            Ok(trust) => return Ok(Some(trust)),
            Err(error @ authority::Error::Api { .. }) => {
                tracing::warn!("loading the CA failed, retrying: {}", error_chain(&error));
            }
            Err(error) => return Err(Error::Authority(error_chain(&error))),
        }
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(None),
            () = sleep(RETRY_DELAY) => {}
        }
    }
}

async fn bind(address: SocketAddr) -> Result<TcpAccept, Error> {
    TcpAccept::bind(address)
        .await
        .map_err(|source| Error::Listen { address, source })
}

/// Starts the webhook, the issuer and the health endpoint.
async fn serve(
    tasks: &mut JoinSet<TaskResult>,
    config: &Config,
    context: &Arc<Context>,
    tls: &Tls,
    clock: &Arc<dyn Clock>,
    stop: &ShutdownTokens,
) -> Result<(), Error> {
    let stopped = || stop.serving.clone();
    let metrics = &context.metrics;
    let (subscriptions, watching) = subscriptions::watch(context.client.clone());
    spawn(
        tasks,
        "Subscription cache",
        stopped().run_until_cancelled_owned(watching),
    );

    let template = PusherTemplate::new(env!("CARGO_PKG_VERSION"), context.settings.pusher.clone());
    let router = review::router(review::HandlerState::new(
        template,
        subscriptions.clone(),
        metrics.clone(),
    ));
    let listener = tls.accept_anonymous(bind(config.webhook_listen).await?, Protocols::Http);
    spawn(
        tasks,
        "webhook",
        webhook::serve(listener, router, metrics.clone(), stopped()),
    );

    let (access, watch) = AccessCache::new(subscriptions);
    spawn(
        tasks,
        "Stream cache",
        watch.run(context.client.clone(), stopped()),
    );
    let issuer = Issuer {
        client: context.client.clone(),
        trust: context.trust.clone(),
        access: access.clone(),
        lifetimes: context.settings.pki,
        clock: Arc::clone(clock),
        metrics: metrics.clone(),
        audit: AuditLog::default(),
    };
    let listener = tls.accept_anonymous(bind(config.issuer_listen).await?, Protocols::Grpc);
    let serving = issuer::serve(listener, issuer, stopped());
    tasks.spawn(async move { serving.await.map(|()| "issuer").map_err(Error::Issuer) });

    let bundle = BundleReadyFlag::default();
    let filling = ca_bundle::fill_missing(Arc::clone(context), bundle.clone(), stop.all.clone());
    spawn(tasks, "initial CA bundle", filling);

    let trust = context.trust.clone();
    let registry = metrics.registry(tls, move || trust.borrow().authority.not_after_ms());
    let probes = Arc::new(ProbeState::new(access, bundle, stop.all.clone()));
    let beating = probes.heartbeat.clone().run_heartbeat();
    spawn(
        tasks,
        "heartbeat",
        stopped().run_until_cancelled_owned(beating),
    );
    let listener = bind(config.ops_listen).await?.for_probes();
    spawn(
        tasks,
        "health and metrics",
        ops::serve(
            listener,
            probes,
            registry,
            config.metrics_access(),
            stopped(),
        ),
    );
    Ok(())
}

/// Spawns a task that returns its name when it exits.
fn spawn(tasks: &mut JoinSet<TaskResult>, name: &'static str, task: impl Future + Send + 'static) {
    tasks.spawn(async move {
        drop(task.await);
        Ok(name)
    });
}

/// Starts the tasks that follow CA changes and renew this replica's certificate.
fn spawn_certificate_tasks(
    tasks: &mut JoinSet<TaskResult>,
    context: &Arc<Context>,
    sender: watch::Sender<Arc<CaSecretData>>,
    tls: Tls,
    clock: &Arc<dyn Clock>,
    stop: &ShutdownTokens,
) {
    let Context {
        client,
        settings,
        namespace,
        trust,
        ..
    } = &**context;
    let namespace = || namespace.clone();
    let settings = || settings.clone();
    let stopped = || stop.serving.clone();
    let watching = authority::watch(client.clone(), namespace(), settings(), sender, stopped());
    spawn(tasks, "CA watch", watching);
    let trust = trust.clone();
    let clock = Arc::clone(clock);
    let renewing =
        identity::renew_periodically(tls, namespace(), trust, settings(), clock, stopped());
    spawn(tasks, "certificate renewal", renewing);
}

/// The state behind the health probes once the webhook and the issuer are listening.
struct ProbeState {
    access: AccessCache,
    bundle: BundleReadyFlag,
    shutdown: CancellationToken,
    heartbeat: HeartbeatCounter,
    monitor: StallMonitor,
}

impl ProbeState {
    fn new(access: AccessCache, bundle: BundleReadyFlag, shutdown: CancellationToken) -> Self {
        let pulse = HeartbeatCounter::default();
        let monitor = StallMonitor::new(pulse.beats());
        Self {
            access,
            bundle,
            shutdown,
            heartbeat: pulse,
            monitor,
        }
    }
}

impl Health for ProbeState {
    fn started(&self) -> ProbeResult {
        Ok(())
    }

    fn alive(&self) -> ProbeResult {
        check_progress(
            "the runtime",
            self.monitor.stalled_for(self.heartbeat.beats()),
        )
    }

    fn ready(&self) -> ProbeResult {
        if self.shutdown.is_cancelled() {
            return Err("shutting down".to_owned());
        }
        if !self.access.is_ready() {
            return Err(
                "Streams and Subscriptions are not synced yet; check that the CRDs are installed \
                 and that the operator may list them"
                    .to_owned(),
            );
        }
        if !self.bundle.is_set() {
            return Err(
                "the webhook has no CA bundle yet; check that the operator may watch and patch \
                 MutatingWebhookConfiguration pyramid-sidecar-injector"
                    .to_owned(),
            );
        }
        Ok(())
    }
}

/// The health state before the operator has a certificate.
struct StartupHealth;

impl Health for StartupHealth {
    fn started(&self) -> ProbeResult {
        Ok(())
    }

    fn alive(&self) -> ProbeResult {
        Ok(())
    }

    fn ready(&self) -> ProbeResult {
        Err("the CA is not loaded yet; check that the API server is reachable".to_owned())
    }
}

/// How long the controllers get to finish their work at shutdown.
const CONTROLLERS_TIMEOUT: Duration = Duration::from_secs(5);

/// Acquires the lease and runs the controllers. The lease is released only after they have stopped.
/// If the lease is lost, the process exits and takes them with it.
async fn run_as_leader(
    candidate: ElectionCandidate,
    context: Arc<Context>,
    shutdown: CancellationToken,
) -> TaskResult {
    let Some(mut leadership) = candidate.acquire(&shutdown).await else {
        return Ok("leader");
    };
    let term = leadership.term();
    let transitions = leadership.transitions();
    context.writers.set_term(term);
    tracing::info!(transitions, %term, "acquired leadership");
    let stop = CancellationToken::new();
    let mut controllers = spawn_controllers(&context, &stop);
    let result = tokio::select! {
        biased;
        lost = leadership.renew_until_lost() => Err(Error::LeaseLost(error_chain(&lost))),
        () = shutdown.cancelled() => Ok("leader"),
        error = wait_for_first_exit(&mut controllers) => Err(error),
    };
    context.metrics.set_leader(false);
    if result.is_ok() {
        stop.cancel();
        drain(&mut controllers, &mut leadership).await?;
        leadership.release().await;
    }
    result
}

/// Waits for the first controller to exit, which is always an error.
async fn wait_for_first_exit(controllers: &mut JoinSet<&'static str>) -> Error {
    match controllers.join_next().await {
        Some(Ok(task)) => Error::TaskExited { task },
        Some(Err(panicked)) => Error::Panicked(panicked),
        None => Error::TaskExited {
            task: "controllers",
        },
    }
}

fn spawn_controllers(context: &Arc<Context>, stop: &CancellationToken) -> JoinSet<&'static str> {
    let mut tasks = controllers::spawn(context, stop);
    let bundle = ca_bundle::run(Arc::clone(context), stop.clone());
    tasks.spawn(async move {
        bundle.await;
        "webhook bundle"
    });
    tasks
}

/// Waits for the controllers to stop while continuing to renew the lease.
async fn drain(
    controllers: &mut JoinSet<&'static str>,
    leadership: &mut Leadership,
) -> Result<(), Error> {
    let result = async { while controllers.join_next().await.is_some() {} };
    tokio::select! {
        biased;
        lost = leadership.renew_until_lost() => {
            return Err(Error::LeaseLost(error_chain(&lost)));
        }
        // Controllers that do not stop in time are aborted at their next await point.
        _timed_out = timeout(CONTROLLERS_TIMEOUT, result) => {}
    }
    controllers.shutdown().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::Instant;

    use super::*;

    fn stop() -> ShutdownTokens {
        ShutdownTokens {
            all: CancellationToken::new(),
            serving: CancellationToken::new(),
        }
    }

    /// Supervises `task` next to one that never exits, and returns the resulting error text.
    async fn exit_error(task: impl Future<Output = TaskResult> + Send + 'static) -> String {
        let mut tasks = JoinSet::new();
        tasks.spawn(pending());
        tasks.spawn(task);
        error_chain(&supervise(tasks, &stop()).await.unwrap_err())
    }

    #[tokio::test(start_paused = true)]
    async fn task_exit_stops_the_operator() {
        assert_eq!(
            exit_error(async { Ok("webhook") }).await,
            "task webhook exited unexpectedly"
        );
        let lost = Error::LeaseLost("another replica leads".to_owned());
        assert_eq!(
            exit_error(async { Err(lost) }).await,
            "another replica leads"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn task_panic_stops_the_operator() {
        let text = exit_error(async { panic!("injected panic") }).await;
        assert!(text.starts_with("an operator task panicked: "), "{text}");
        assert!(text.contains("injected panic"), "{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn servers_keep_running_briefly_after_shutdown() {
        let stop = stop();
        let mut tasks = JoinSet::new();
        for (task, until) in [("leader", &stop.all), ("webhook", &stop.serving)] {
            let until = until.clone();
            tasks.spawn(async move {
                until.cancelled().await;
                Ok(task)
            });
        }
        let started = Instant::now();
        stop.all.cancel();
        supervise(tasks, &stop).await.unwrap();
        assert!(
            started.elapsed() >= LAME_DUCK_PERIOD,
            "{:?}",
            started.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn readiness_requires_caches_and_ca_bundle() {
        let shutdown = CancellationToken::new();
        let bundle = BundleReadyFlag::default();
        let empty = ProbeState::new(AccessCache::unsynced(), bundle.clone(), shutdown.clone());
        assert!(
            empty
                .ready()
                .unwrap_err()
                .starts_with("Streams and Subscriptions")
        );
        let access = AccessCache::with_objects(Vec::new(), Vec::new());
        let filled = ProbeState::new(access, bundle.clone(), shutdown.clone());
        assert!(
            filled
                .ready()
                .unwrap_err()
                .starts_with("the webhook has no CA bundle")
        );
        bundle.set();
        assert_eq!(filled.ready(), Ok(()));
        shutdown.cancel();
        assert_eq!(filled.ready(), Err("shutting down".to_owned()));
        assert_eq!((filled.started(), filled.alive()), (Ok(()), Ok(())));
    }

    #[tokio::test(start_paused = true)]
    async fn controller_exit_or_panic_is_an_error() {
        let exit_error = async |task: fn() -> &'static str| {
            let mut controllers = JoinSet::new();
            controllers.spawn(pending());
            controllers.spawn(async move { task() });
            error_chain(&wait_for_first_exit(&mut controllers).await)
        };
        assert_eq!(
            exit_error(|| "writers").await,
            "task writers exited unexpectedly"
        );
        let text = exit_error(|| panic!("injected panic")).await;
        assert!(text.contains("injected panic"), "{text}");
    }
}
