//! Runs the pusher in a pod, where it starts with names only and discovers everything else.
//!
//! ```text
//! ConfigMap pyramid-bootstrap ──► bootstrap ──┬──────────────► routes ──► subscriptions, Local
//! service account token ─► issuer ─► identity ┴─► certificate ───┘
//! ```
//!
//! Startup only needs the pusher's own ports. The configuration, the issuer and the Writers may be
//! unavailable indefinitely: each is retried, its error is logged once, and it is picked up without
//! a restart. Later changes are picked up the same way.

mod bootstrap;
pub mod config;
mod identity;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pyramid_client::{Client, connection};
use pyramid_protocol::bootstrap::{
    Bootstrap, ContainerProbe, SubscriptionRoute, TRUST_BUNDLE_KEY, WriterAddress, find_stream,
};
use pyramid_protocol::{SpiffeId, StreamName};
use pyramid_runtime::net::{Connect, TcpAccept, TcpConnect};
use pyramid_runtime::{Clock, Entropy, SystemClock, SystemEntropy};
use pyramid_storage::{Fetcher, HttpSettings};
use pyramid_telemetry::ops::MetricsAccess;
use pyramid_tls::Tls;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::bootstrap::ConfigState;
pub use self::config::{Config, Timing};
use self::identity::CertificateManager;
use crate::application::identity::workload_of;
use crate::application::{FixedHeaders, HealthCheck, Target};
use crate::error::Error;
use crate::pusher::{
    ListenAddresses, Ports, PusherParts, certificate_metrics, listen, listen_on_loopback, serve,
};
use crate::routes::{DeclaredHandler, DeliveryRoute, Routes, Upstream};

/// The stream in the first probes of a Subscription that has only a selector.
const PLACEHOLDER_STREAM: &str = "pyramid-probe";

/// The dependencies of a pusher in a pod, which tests can replace.
#[derive(Clone)]
pub struct Environment {
    /// The transport to the issuer, the Writers and the application.
    pub connect: Arc<dyn Connect>,
    /// The clock for checking certificate validity.
    pub clock: Arc<dyn Clock>,
    /// The random source for jitter.
    pub entropy: Arc<dyn Entropy>,
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").finish_non_exhaustive()
    }
}

impl Default for Environment {
    fn default() -> Self {
        Self {
            connect: Arc::new(TcpConnect),
            clock: Arc::new(SystemClock),
            entropy: Arc::new(SystemEntropy),
        }
    }
}

/// Runs a pusher in a pod until `shutdown`, and notifies `ready` once it is serving.
///
/// # Errors
///
/// Fails if a port cannot be opened, or a task panics. An unavailable dependency is retried and is
/// not an error.
pub fn run(
    config: Config,
    environment: Environment,
    ready: oneshot::Sender<ListenAddresses>,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        let local = listen_on_loopback(Some(config.local)).await?;
        let kafka = listen_on_loopback(config.kafka).await?;
        let ops = listen(Some(config.ops), TcpAccept::for_probes).await?;
        let ports = Ports {
            local,
            kafka,
            ops,
            local_hosts: Vec::new(),
        };
        run_with(config, environment, ports, ready, shutdown).await
    })
}

/// Works like [`run`], but serves on `ports` instead of the configured addresses.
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
        tracing::info!(
            pod = config.pod_name,
            namespace = config.namespace,
            uid = config.pod_uid,
            subscriptions = config.subscriptions.len(),
            "starting the pusher"
        );
        let stop = CancellationToken::new();
        let absent = bootstrap::Error::Absent.to_string();
        let (updates_sender, updates) = watch::channel(ConfigState::Err(absent.clone()));
        let (tls_sender, tls) = watch::channel(None);
        let (routes_sender, routes) =
            watch::channel(Arc::new(Routes::unresolved(&config.namespace, absent)));
        let identity = CertificateManager {
            directory: config.identity.clone(),
            token: config.token.clone(),
            bundle: config.bootstrap.join(TRUST_BUNDLE_KEY),
            connect: Arc::clone(&environment.connect),
            clock: environment.clock,
            entropy: Arc::clone(&environment.entropy),
            timing: config.pod_timing,
        };
        let upstreams = upstream_pool(&config, &environment.connect, &environment.entropy);
        let mut tasks: JoinSet<Result<(), Error>> = JoinSet::new();
        let poll = config.pod_timing.poll;
        let watching = bootstrap::watch(config.bootstrap, poll, updates_sender);
        let issuing = identity.run(updates.clone(), tls_sender);
        let renewing = reload_certificates(tls.clone(), config.pod_timing, stop.clone());
        let routing = update_routes(upstreams, updates, tls.clone(), routes_sender);
        tasks.spawn(run_until_stopped(stop.clone(), watching));
        tasks.spawn(run_until_stopped(stop.clone(), issuing));
        tasks.spawn(run_until_stopped(stop.clone(), renewing));
        tasks.spawn(run_until_stopped(stop.clone(), routing));
        let qualified_name = |name: &String| qualified_name(&config.namespace, name).into();
        let parts = PusherParts {
            routes,
            subscriptions: config.subscriptions.iter().map(qualified_name).collect(),
            connect_application: environment.connect,
            workload: workload_of(&config.pod_name).to_owned(),
            pod: config.pod_name,
            outboxes: config.outbox.into_iter().collect(),
            runs_to_completion: config.runs_to_completion,
            metrics_access: MetricsAccess::with_pod_uid(config.pod_uid),
            readiness: config.readiness,
            pushes_max: config.pushes_max,
            memory_bytes: config.memory_bytes,
            timing: config.timing,
            certificate: Arc::new(move || tls.borrow().as_ref().map(certificate_metrics)),
            tasks,
            stop: shutdown.child_token(),
            stop_routing: stop,
        };
        serve(parts, ports, ready).await
    })
}

fn upstream_pool(
    config: &Config,
    connect: &Arc<dyn Connect>,
    entropy: &Arc<dyn Entropy>,
) -> UpstreamPool {
    let namespace = &config.namespace;
    let subscription = |name: &String| (name.clone(), qualified_name(namespace, name).into());
    let appended = config.append.iter().map(String::as_str);
    let published = config.outbox.iter().flat_map(|outbox| &outbox.streams);
    UpstreamPool {
        namespace: namespace.clone(),
        subscriptions: config.subscriptions.iter().map(subscription).collect(),
        append: appended
            .filter(|stream| *stream != "*")
            .chain(published.map(StreamName::as_str))
            .map(|stream| qualified_name(namespace, stream))
            .collect(),
        pod_ip: config.pod_ip,
        container_probes: config.container_probes.clone(),
        headers: config.headers.clone(),
        connect: Arc::clone(connect),
        entropy: Arc::clone(entropy),
        call_timeout: config.timing.call_timeout,
        by_writer: BTreeMap::new(),
        logged_missing: BTreeSet::new(),
    }
}

/// Qualifies a name with the namespace, as the Writer expects it.
fn qualified_name(namespace: &str, name: &str) -> String {
    if name.contains('/') {
        name.to_owned()
    } else {
        format!("{namespace}/{name}")
    }
}

/// Runs a task until `stop`, so that a pending call cannot delay the shutdown.
async fn run_until_stopped(
    stop: CancellationToken,
    task: impl Future<Output = ()>,
) -> Result<(), Error> {
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = task => {}
    }
    Ok(())
}

/// Waits for the first certificate and then reloads it whenever it is renewed.
async fn reload_certificates(
    mut tls: watch::Receiver<Option<Tls>>,
    timing: Timing,
    stop: CancellationToken,
) {
    let first = match tls.wait_for(Option::is_some).await {
        Ok(first) => first.clone(),
        Err(_gone) => return,
    };
    if let Some(tls) = first {
        tls.watch(timing.poll, stop).await;
    }
}

/// Rebuilds the routes whenever the configuration or the certificate changes.
async fn update_routes(
    mut upstreams: UpstreamPool,
    mut updates: watch::Receiver<ConfigState>,
    mut tls: watch::Receiver<Option<Tls>>,
    routes: watch::Sender<Arc<Routes>>,
) {
    loop {
        let loaded = updates.borrow_and_update().clone();
        let certificate = tls.borrow_and_update().clone();
        let made = match (loaded, certificate) {
            (Err(reason), _) => Routes::unresolved(&upstreams.namespace, reason),
            (Ok(loaded), tls) => {
                let routes = if let Some(tls) = tls {
                    upstreams.routes(&loaded.bootstrap, &tls)
                } else {
                    let reason = "no certificate has been issued yet".to_owned();
                    Routes::unresolved(&upstreams.namespace, reason)
                };
                routes.with_handlers(upstreams.handlers(&loaded.bootstrap))
            }
        };
        routes.send_replace(Arc::new(made));
        tokio::select! {
            changed = updates.changed() => if changed.is_err() { return },
            changed = tls.changed() => if changed.is_err() { return },
        }
    }
}

/// Builds routes from the bootstrap configuration, reusing the clients of unchanged Writers.
struct UpstreamPool {
    namespace: String,
    /// The pod's subscriptions, as pairs of bare and qualified name.
    subscriptions: Vec<(String, Arc<str>)>,
    /// The qualified names of the streams that the application intends to append to.
    append: Vec<String>,
    pod_ip: IpAddr,
    container_probes: Vec<ContainerProbe>,
    headers: FixedHeaders,
    connect: Arc<dyn Connect>,
    entropy: Arc<dyn Entropy>,
    call_timeout: Duration,
    /// The clients by Writer name. A Writer that leaves the configuration is kept, because open
    /// calls still use it and it may return.
    by_writer: BTreeMap<String, (WriterAddress, Arc<Upstream>)>,
    /// The subscriptions and streams that have been logged as missing.
    logged_missing: BTreeSet<String>,
}

impl UpstreamPool {
    /// Builds the routes for this configuration.
    fn routes(&mut self, bootstrap: &Bootstrap, tls: &Tls) -> Routes {
        for (name, address) in &bootstrap.writers {
            if let Err(error) = self.upsert(name, address, &bootstrap.trust_domain, tls) {
                tracing::warn!("failed to configure a client for Writer {name}: {error:#}");
            }
        }
        let mut deliveries = BTreeMap::new();
        let mut missing = BTreeSet::new();
        for (name, qualified_name) in &self.subscriptions {
            let key = bootstrap.subscriptions.get(name);
            let upstream = key.and_then(|key| self.upstream(bootstrap, key.writer.as_ref()?));
            let Some((key, upstream)) = key.zip(upstream) else {
                missing.insert(format!("Subscription {qualified_name}"));
                continue;
            };
            let application = self.target(key);
            deliveries.insert(
                Arc::clone(qualified_name),
                DeliveryRoute {
                    upstream,
                    application,
                },
            );
        }
        let upstream = |(stream, writer): (&String, &String)| {
            Some((stream.clone(), self.upstream(bootstrap, writer)?))
        };
        let upstreams: BTreeMap<_, _> = bootstrap.streams.iter().filter_map(upstream).collect();
        let is_missing = |stream: &&String| find_stream(&upstreams, stream).is_none();
        for stream in self.append.iter().filter(is_missing) {
            missing.insert(format!("stream {stream}"));
        }
        for what in missing.difference(&self.logged_missing) {
            // This is normal if the Pod is deployed together with its Stream or Subscription.
            tracing::info!(
                "{what} is not in the bootstrap configuration yet; the kubelet adds it within \
                 about a minute once `kubectl get pstr,psub` shows it as ready, if it allows \
                 this Pod's service account"
            );
        }
        for what in self.logged_missing.difference(&missing) {
            tracing::info!("{what} is now available");
        }
        self.logged_missing = missing;
        Routes::for_namespace(&self.namespace, deliveries, upstreams)
    }

    /// Returns the handlers of the pod's subscriptions, as far as the configuration has them.
    fn handlers(&self, bootstrap: &Bootstrap) -> BTreeMap<Arc<str>, DeclaredHandler> {
        let handler = |(name, qualified): &(String, Arc<str>)| {
            let route = bootstrap.subscriptions.get(name)?;
            let stream = route.first_stream.as_deref().unwrap_or(PLACEHOLDER_STREAM);
            let handler = DeclaredHandler {
                target: self.target(route),
                is_at_least_once: route.at_least_once,
                stream: qualified_name(&self.namespace, stream).parse().ok()?,
            };
            Some((Arc::clone(qualified), handler))
        };
        self.subscriptions.iter().filter_map(handler).collect()
    }

    fn target(&self, route: &SubscriptionRoute) -> Target {
        let address = format!("127.0.0.1:{}", route.port);
        let health_check = match &route.health_path {
            Some(path) => HealthCheck::new(&address, path, &[]),
            None => ContainerProbe::find(&self.container_probes, route.port).and_then(|probe| {
                // The kubelet uses this address, so the application listens on it and accepts it
                // as a host.
                let address = SocketAddr::new(self.pod_ip, probe.port).to_string();
                HealthCheck::new(&address, &probe.path, &probe.headers)
            }),
        };
        Target {
            address,
            http_path: route.http_path.clone(),
            headers: self.headers.clone(),
            batch: route.batch,
            health_check,
            limits: route.limits,
        }
    }

    fn upstream(&self, bootstrap: &Bootstrap, writer: &str) -> Option<Arc<Upstream>> {
        let is_named = bootstrap.writers.contains_key(writer);
        self.by_writer
            .get(writer)
            .filter(|_| is_named)
            .map(|(_, upstream)| Arc::clone(upstream))
    }

    /// Creates or updates the client for a Writer.
    fn upsert(
        &mut self,
        name: &str,
        address: &WriterAddress,
        trust_domain: &str,
        tls: &Tls,
    ) -> anyhow::Result<()> {
        if self
            .by_writer
            .get(name)
            .is_some_and(|(loaded, _)| loaded == address)
        {
            return Ok(());
        }
        let client = match self.by_writer.get(name) {
            Some((_, upstream)) => {
                upstream.client.set_addresses(&address.replicas)?;
                upstream.client.clone()
            }
            None => self.client(name, address, trust_domain, tls)?,
        };
        let store =
            |address: &WriterAddress| (address.object_store_ca.clone(), address.object_store_http);
        let same = self
            .by_writer
            .get(name)
            .filter(|(loaded, _)| store(loaded) == store(address));
        let upstream = match same {
            Some((_, upstream)) => Arc::clone(upstream),
            None => Arc::new(Upstream {
                writer: name.into(),
                client,
                fetcher: fetcher(name, address),
            }),
        };
        self.by_writer
            .insert(name.to_owned(), (address.clone(), upstream));
        Ok(())
    }

    /// Creates a client that only accepts this Writer's identity.
    fn client(
        &self,
        name: &str,
        address: &WriterAddress,
        trust_domain: &str,
        tls: &Tls,
    ) -> anyhow::Result<Client> {
        let (namespace, bare_name) = name.split_once('/').unwrap_or((&self.namespace, name));
        let identity = SpiffeId::writer(trust_domain, namespace, bare_name)?;
        let connect = tls.connect(Arc::clone(&self.connect)).expecting(identity);
        Ok(Client::new(connection::Options {
            addresses: address.replicas.clone(),
            connect: Arc::new(connect),
            entropy: Arc::clone(&self.entropy),
            call_timeout: self.call_timeout,
        })?)
    }
}

/// Creates a fetcher for a Writer's object store. Without one, chunks are read through the Writer.
fn fetcher(writer: &str, address: &WriterAddress) -> Option<Fetcher> {
    let plain = address.object_store_http;
    let fetcher = match &address.object_store_ca {
        Some(ca_pem) => Fetcher::new().with_http_ca_pem(ca_pem, plain),
        None => Fetcher::new().with_http(HttpSettings {
            ca_file: None,
            allows_plain_http: plain,
        }),
    };
    fetcher
        .inspect_err(|error| {
            tracing::warn!(
                "cannot access the object store directly, reading chunks through Writer {writer}: \
             {error}"
            );
        })
        .ok()
}
