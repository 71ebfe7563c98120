//! Wires everything; one task that ends, ends all.
//!
//! At the start: settings, a client of the API server, the authority, the operator's own
//! certificate. Until then only probes are answered. Then webhook and issuer listen, and only when
//! the caches are read and the API server is told whom to believe is this replica ready. Then it
//! waits for the lease, and its holder runs the controllers.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use kube::core::DeserializeGuard;
use kube::runtime::events::{Recorder, Reporter};
use kube::runtime::reflector::Store;
use pyramid_crds::Subscription;
use pyramid_protocol::net::TcpAccept;
use pyramid_protocol::text::error_chain;
use pyramid_protocol::{Clock, Entropy as _, SystemClock, SystemEntropy};
use pyramid_telemetry::health::{Health, Monitor, ProbeResult, Pulse, check_progress};
use pyramid_telemetry::metrics::Registry;
use pyramid_telemetry::ops;
use pyramid_tls::{Protocols, Tls};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::checks::audit::{self, AuditMetrics};
use crate::context::{Context, MANAGER, Trust};
use crate::controllers;
use crate::kubernetes;
use crate::leader::{Candidate, Leadership};
use crate::metrics::Metrics;
use crate::pki::issuer::{self, Access, Issuer};
use crate::pki::{authority, identity};
use crate::settings::{self, Settings};
use crate::webhook;
use crate::webhook::ca_bundle::{self, Filled};
use crate::webhook::inject::{self, InjectionMetrics, Template};
use crate::writer_client::Writers;

/// At a stop, webhook and issuer go on for this long: the API server and pods hear only then that
/// this replica is not to be asked any more.
const LAME_DUCK: Duration = Duration::from_secs(3);
/// What needs the API server at the start is tried again after this long.
const RETRY: Duration = Duration::from_secs(2);

/// Where to listen and what to read.
#[derive(Clone, Debug)]
pub struct Config {
    /// The file of [`Settings`].
    pub settings: PathBuf,
    /// The operator's own namespace.
    pub namespace: String,
    /// The name of this pod.
    pub pod: String,
    /// HTTPS.
    pub webhook_listen: SocketAddr,
    /// gRPC over TLS.
    pub issuer_listen: SocketAddr,
    /// Health and metrics, plain HTTP.
    pub ops_listen: SocketAddr,
    /// The directory for the operator's own certificate; in memory.
    pub identity: PathBuf,
}

/// Why the operator cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Mend the chart's values.
    #[error("read the settings")]
    Settings(#[source] settings::Error),
    /// Run it in a pod with a service account, or with a kubeconfig.
    #[error("find the API server")]
    Client(#[source] kube::Error),
    /// As the text says.
    #[error("{text}")]
    Authority {
        /// With all causes.
        text: String,
    },
    /// As the text says.
    #[error("{text}")]
    Identity {
        /// With all causes.
        text: String,
    },
    /// Another program listens there.
    #[error("listen on {address}")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
    /// Another replica leads; start anew as a candidate.
    #[error("{text}")]
    Lost {
        /// With all causes.
        text: String,
    },
    /// A bug, or a watch that ended. A restart begins with a clean slate.
    #[error("the task {task} has ended")]
    Ended {
        /// Its name.
        task: &'static str,
    },
    /// A bug; the log has it.
    #[error("a task of the operator broke off")]
    Panicked(#[source] JoinError),
    /// The listener is broken.
    #[error("serve the issuer")]
    Issuer(#[source] tonic::transport::Error),
}

/// What a long task returns.
type Outcome = Result<&'static str, Error>;

/// Runs until `shutdown`, or until a task ends that must not.
///
/// # Errors
///
/// As [`Error`] says.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let settings = Settings::read(&config.settings).map_err(Error::Settings)?;
    let client = kubernetes::connect().await.map_err(Error::Client)?;
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let trust = Box::pin(trust(&client, &config, &settings, &*clock, &shutdown));
    let Some(trust) = answering_probes(&config, trust).await? else {
        return Ok(());
    };
    let place = identity::Place { directory: &config.identity, namespace: &config.namespace };
    let tls = identity::open(place, &trust, &settings, Arc::clone(&clock))
        .map_err(|error| Error::Identity { text: error_chain(&error) })?;
    let (sender, trust) = watch::channel(Arc::new(trust));
    let reporter = Reporter { controller: MANAGER.to_owned(), instance: Some(config.pod.clone()) };
    let metrics = Metrics::default();
    let writers = Writers::new(&tls, &settings.cluster_domain, metrics.clone());
    let context = Arc::new(Context {
        client: client.clone(),
        settings,
        namespace: config.namespace.clone(),
        trust,
        writers,
        recorder: Recorder::new(client, reporter),
        metrics,
    });
    let stop = Stop { all: shutdown, serving: CancellationToken::new() };
    let mut tasks = JoinSet::new();
    let audit = serve(&mut tasks, &config, &context, &tls, &clock, &stop).await?;
    keep_fresh(&mut tasks, &context, sender, tls, &clock, &stop);
    let candidate = Candidate {
        leases: kube::Api::namespaced(context.client.clone(), &config.namespace),
        // A container that starts again in the same pod is another holder.
        identity: format!("{}_{:016x}", config.pod, SystemEntropy.u64()),
        duration: Duration::from_secs(context.settings.waits.lease_seconds.into()),
        clock,
    };
    tasks.spawn(lead(candidate, context, audit, stop.all.clone()));
    supervise(tasks, &stop).await
}

/// When what stops.
#[derive(Clone)]
struct Stop {
    /// Everything but what others still ask.
    all: CancellationToken,
    /// Webhook, issuer, health.
    serving: CancellationToken,
}

/// Waits for the first task that ends, or for the end of all after a stop.
async fn supervise(mut tasks: JoinSet<Outcome>, stop: &Stop) -> Result<(), Error> {
    loop {
        let ended = tokio::select! {
            biased;
            ended = tasks.join_next() => ended,
            () = lame_duck(stop), if !stop.serving.is_cancelled() => {
                stop.serving.cancel();
                continue;
            }
        };
        match ended {
            None => return Ok(()),
            Some(Ok(Ok(_task))) if stop.all.is_cancelled() => {}
            Some(Ok(Ok(task))) => return Err(Error::Ended { task }),
            Some(Ok(Err(error))) => return Err(error),
            Some(Err(panicked)) => return Err(Error::Panicked(panicked)),
        }
    }
}

async fn lame_duck(stop: &Stop) {
    stop.all.cancelled().await;
    sleep(LAME_DUCK).await;
}

/// Answers probes until `start` has ended. It may wait for the API server for hours, and a Pod that
/// answers no probes would be restarted again and again.
async fn answering_probes<T>(
    config: &Config,
    start: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let accept = bind(config.ops_listen).await?.for_probes();
    let until = CancellationToken::new();
    let probes = ops::serve(accept, Arc::new(Starting), Registry::default(), until);
    tokio::select! {
        biased;
        started = start => started,
        () = probes => Err(Error::Ended { task: "health" }),
    }
}

/// The authority; tried again while the API server does not answer. `None`: told to stop.
async fn trust(
    client: &Client,
    config: &Config,
    settings: &Settings,
    clock: &dyn Clock,
    shutdown: &CancellationToken,
) -> Result<Option<Trust>, Error> {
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
                tracing::warn!("the authority is not there yet: {}", error_chain(&error));
            }
            Err(error) => return Err(Error::Authority { text: error_chain(&error) }),
        }
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(None),
            () = sleep(RETRY) => {}
        }
    }
}

async fn bind(address: SocketAddr) -> Result<TcpAccept, Error> {
    TcpAccept::bind(address).await.map_err(|source| Error::Listen { address, source })
}

/// Starts webhook, issuer and health, and gives what the audit of the leader needs.
async fn serve(
    tasks: &mut JoinSet<Outcome>,
    config: &Config,
    context: &Arc<Context>,
    tls: &Tls,
    clock: &Arc<dyn Clock>,
    stop: &Stop,
) -> Result<Audit, Error> {
    let stopped = || stop.serving.clone();
    let metrics = context.metrics.clone();
    let (subscriptions, filling) = inject::watch(context.client.clone());
    let until = stopped();
    tasks.spawn(async move {
        until.run_until_cancelled(filling).await;
        Ok("cache of Subscriptions")
    });
    let injections = InjectionMetrics::default();
    let template = Template::new(env!("CARGO_PKG_VERSION"), context.settings.pusher.clone());
    let state = inject::State::new(template, subscriptions.clone(), injections.clone());
    let webhook = tls.accept_anybody(bind(config.webhook_listen).await?, Protocols::Http);
    let serving = webhook::serve(webhook, inject::router(state), metrics.clone(), stopped());
    tasks.spawn(async move {
        serving.await;
        Ok("webhook")
    });
    let (access, watch) = Access::new(subscriptions.clone());
    let filling = watch.run(context.client.clone(), stopped());
    tasks.spawn(async move {
        filling.await;
        Ok("cache of Streams")
    });
    let issuer = Issuer {
        client: context.client.clone(),
        trust: context.trust.clone(),
        access: access.clone(),
        lives: context.settings.pki,
        clock: Arc::clone(clock),
        metrics: metrics.clone(),
    };
    let listener = tls.accept_anybody(bind(config.issuer_listen).await?, Protocols::Grpc);
    let serving = issuer::serve(listener, issuer, stopped());
    tasks.spawn(async move {
        serving.await.map_err(Error::Issuer)?;
        Ok("issuer")
    });
    let audit = Audit { subscriptions, metrics: AuditMetrics::default() };
    let others = (&injections, &audit.metrics);
    let registry = metrics.registry(others, tls, context.trust.clone());
    let bundle = Filled::default();
    let filling = ca_bundle::fill(Arc::clone(context), bundle.clone(), stop.all.clone());
    tasks.spawn(async move {
        filling.await;
        Ok("first trust bundle")
    });
    let vitals = Vitals::new(access, bundle, stop.all.clone());
    serve_ops(tasks, config, vitals, registry, stop).await?;
    Ok(audit)
}

/// Starts health and metrics.
async fn serve_ops(
    tasks: &mut JoinSet<Outcome>,
    config: &Config,
    vitals: Vitals,
    registry: Registry,
    stop: &Stop,
) -> Result<(), Error> {
    let vitals = Arc::new(vitals);
    let beating = vitals.pulse().keep_beating();
    let until = stop.serving.clone();
    tasks.spawn(async move {
        until.run_until_cancelled(beating).await;
        Ok("pulse")
    });
    let accept = bind(config.ops_listen).await?.for_probes();
    let serving = ops::serve(accept, vitals, registry, stop.serving.clone());
    tasks.spawn(async move {
        serving.await;
        Ok("health and metrics")
    });
    Ok(())
}

/// Starts what keeps authority and certificate fresh in this replica.
fn keep_fresh(
    tasks: &mut JoinSet<Outcome>,
    context: &Arc<Context>,
    sender: watch::Sender<Arc<Trust>>,
    tls: Tls,
    clock: &Arc<dyn Clock>,
    stop: &Stop,
) {
    let Context { client, settings, namespace, trust, .. } = &**context;
    let watching = authority::watch(
        client.clone(),
        namespace.clone(),
        settings.clone(),
        sender,
        stop.serving.clone(),
    );
    tasks.spawn(async move {
        watching.await;
        Ok("authority")
    });
    let keeping = identity::keep(
        tls,
        namespace.clone(),
        trust.clone(),
        settings.clone(),
        Arc::clone(clock),
        stop.serving.clone(),
    );
    tasks.spawn(async move {
        keeping.await;
        Ok("certificate")
    });
}

// Answers to probes.

/// What probes are answered from. It is made when webhook and issuer listen with a certificate.
struct Vitals {
    access: Access,
    bundle: Filled,
    shutdown: CancellationToken,
    pulse: Pulse,
    monitor: Monitor,
}

impl Vitals {
    fn new(access: Access, bundle: Filled, shutdown: CancellationToken) -> Self {
        let pulse = Pulse::default();
        let monitor = Monitor::new(pulse.beats());
        Self { access, bundle, shutdown, pulse, monitor }
    }

    fn pulse(&self) -> Pulse {
        self.pulse.clone()
    }
}

impl Health for Vitals {
    fn started(&self) -> ProbeResult {
        Ok(())
    }

    fn alive(&self) -> ProbeResult {
        check_progress("the runtime", self.monitor.stalled_for(self.pulse.beats()))
    }

    fn ready(&self) -> ProbeResult {
        if self.shutdown.is_cancelled() {
            return Err("it stops".to_owned());
        }
        if !self.access.is_ready() {
            return Err("Streams and Subscriptions are not read yet; are their kinds installed, and may the operator list them?".to_owned());
        }
        if !self.bundle.is_so() {
            return Err("the API server is not told yet whom it has to believe; may the operator watch and patch MutatingWebhookConfiguration pyramid-sidecar-injector?".to_owned());
        }
        Ok(())
    }
}

/// Answers before there is a certificate.
struct Starting;

impl Health for Starting {
    fn started(&self) -> ProbeResult {
        Ok(())
    }

    fn alive(&self) -> ProbeResult {
        Ok(())
    }

    fn ready(&self) -> ProbeResult {
        Err("the authority is not read yet; does the API server answer?".to_owned())
    }
}

// What the leader does, and how it stops.

/// Controllers have this long to end what they do.
const CONTROLLERS_TIMEOUT: Duration = Duration::from_secs(5);

/// What the pod audit needs besides the context. Clones share it.
#[derive(Clone)]
struct Audit {
    subscriptions: Store<DeserializeGuard<Subscription>>,
    metrics: AuditMetrics,
}

impl Audit {
    /// Runs until `shutdown`, once the cache is full.
    async fn run(self, context: Arc<Context>, shutdown: CancellationToken) {
        let Self { subscriptions, metrics } = self;
        if !context.settings.pod_audit {
            shutdown.cancelled().await;
            return;
        }
        // The cache is filled for as long as the process runs; if that ended, its task tells it.
        let filled = shutdown.run_until_cancelled(subscriptions.wait_until_ready()).await;
        if matches!(filled, Some(Ok(()))) {
            // Two watches and what they are told make it large.
            Box::pin(audit::run(context, Arc::new(subscriptions), metrics, shutdown)).await;
        }
    }
}

/// Waits for the lease, then runs the controllers. The lease is given back only after they have
/// stopped; if it is lost they stop at once, with the process.
async fn lead(
    candidate: Candidate,
    context: Arc<Context>,
    audit: Audit,
    shutdown: CancellationToken,
) -> Outcome {
    let Some(mut leadership) = candidate.acquire(&shutdown).await else {
        return Ok("leader");
    };
    let (term, transitions) = (leadership.term(), leadership.transitions());
    context.writers.lead(term);
    context.metrics.leads(true);
    tracing::info!(transitions, %term, "this replica leads");
    let stop = CancellationToken::new();
    let mut controllers = controllers(&context, &stop);
    let auditing = audit.run(Arc::clone(&context), stop.clone());
    controllers.spawn(async move {
        auditing.await;
        "pod audit"
    });
    let ended = tokio::select! {
        biased;
        lost = leadership.keep() => Err(Error::Lost { text: error_chain(&lost) }),
        () = shutdown.cancelled() => Ok("leader"),
        broken = first_end(&mut controllers) => Err(broken),
    };
    context.metrics.leads(false);
    if ended.is_ok() {
        stop.cancel();
        drain(&mut controllers, &mut leadership).await?;
        leadership.release().await;
    }
    ended
}

/// Waits for the first controller that ends, which none may.
async fn first_end(controllers: &mut JoinSet<&'static str>) -> Error {
    match controllers.join_next().await {
        Some(Ok(task)) => Error::Ended { task },
        Some(Err(panicked)) => Error::Panicked(panicked),
        None => Error::Ended { task: "controllers" },
    }
}

fn controllers(context: &Arc<Context>, stop: &CancellationToken) -> JoinSet<&'static str> {
    let mut tasks = controllers::spawn(context, stop);
    let bundle = ca_bundle::run(Arc::clone(context), stop.clone());
    tasks.spawn(async move {
        bundle.await;
        "webhook bundle"
    });
    tasks
}

/// Waits for the controllers while the lease is renewed on.
async fn drain(
    controllers: &mut JoinSet<&'static str>,
    leadership: &mut Leadership,
) -> Result<(), Error> {
    let ended = async { while controllers.join_next().await.is_some() {} };
    tokio::select! {
        biased;
        lost = leadership.keep() => return Err(Error::Lost { text: error_chain(&lost) }),
        // What does not end in time is stopped between two of its steps.
        _all_or_not = timeout(CONTROLLERS_TIMEOUT, ended) => {}
    }
    controllers.shutdown().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::Instant;

    use super::*;

    fn stop() -> Stop {
        Stop { all: CancellationToken::new(), serving: CancellationToken::new() }
    }

    /// What the program ends with when this task does, beside one that runs on.
    async fn said(task: impl Future<Output = Outcome> + Send + 'static) -> String {
        let mut tasks = JoinSet::new();
        tasks.spawn(pending());
        tasks.spawn(task);
        error_chain(&supervise(tasks, &stop()).await.unwrap_err())
    }

    #[tokio::test]
    async fn a_task_that_ends_ends_the_program_which_names_it() {
        assert_eq!(said(async { Ok("webhook") }).await, "the task webhook has ended");
        let lost = Error::Lost { text: "another replica leads".to_owned() };
        assert_eq!(said(async { Err(lost) }).await, "another replica leads");
    }

    #[tokio::test]
    async fn a_task_that_panics_ends_the_program_which_says_why() {
        let text = said(async { panic!("no such place") }).await;
        assert!(text.starts_with("a task of the operator broke off: "), "{text}");
        assert!(text.contains("no such place"), "{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_stop_tasks_may_end_and_those_that_serve_go_on_for_a_while() {
        let (stop, mut tasks) = (stop(), JoinSet::new());
        for (task, until) in [("leader", &stop.all), ("webhook", &stop.serving)] {
            let until = until.clone();
            tasks.spawn(async move {
                until.cancelled().await;
                Ok(task)
            });
        }
        let begun = Instant::now();
        stop.all.cancel();
        supervise(tasks, &stop).await.unwrap();
        assert!(begun.elapsed() >= LAME_DUCK, "{:?}", begun.elapsed());
    }

    #[tokio::test]
    async fn a_replica_is_ready_from_its_caches_and_the_bundle_of_its_webhook_to_its_stop() {
        let shutdown = CancellationToken::new();
        let bundle = Filled::default();
        let empty = Vitals::new(Access::unread(), bundle.clone(), shutdown.clone());
        assert!(empty.ready().unwrap_err().starts_with("Streams and Subscriptions"));
        let access = Access::filled(Vec::new(), Vec::new());
        let filled = Vitals::new(access, bundle.clone(), shutdown.clone());
        assert!(filled.ready().unwrap_err().starts_with("the API server is not told"));
        bundle.set();
        assert_eq!(filled.ready(), Ok(()));
        shutdown.cancel();
        assert_eq!(filled.ready(), Err("it stops".to_owned()));
        assert_eq!((filled.started(), filled.alive()), (Ok(()), Ok(())));
    }

    #[tokio::test]
    async fn a_controller_that_ends_or_panics_is_an_error_that_says_so() {
        let said = async |task: fn() -> &'static str| {
            let mut controllers = JoinSet::new();
            controllers.spawn(pending());
            controllers.spawn(async move { task() });
            error_chain(&first_end(&mut controllers).await)
        };
        assert_eq!(said(|| "writers").await, "the task writers has ended");
        let text = said(|| panic!("no such place")).await;
        assert!(text.contains("no such place"), "{text}");
    }
}
