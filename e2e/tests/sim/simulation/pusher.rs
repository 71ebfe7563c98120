//! The real pusher of each pod, on the simulated network.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use pyramid_pusher::application::Target;
use pyramid_pusher::config::{DEFAULT_PUSHES_MAX, Subscription, Timing};
use pyramid_pusher::health::Readiness;
use pyramid_pusher::{Config, Environment, Error, Ports, run_with};
use pyramid_runtime::{SeededEntropy, Threads};
use pyramid_storage::{Fetcher, MemoryStore};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::application::address;
use super::network::{Host, SimNetwork};

/// The maximum number of pods in a plan.
pub(super) const PODS_MAX: usize = 2;

/// Returns the address of a pod's local service. All pods share one network, so the ports differ.
pub(super) fn local_address(pod: usize) -> String {
    format!("127.0.0.1:{}", 7410 + pod)
}

/// The subscription that the pushers deliver.
pub(super) const SUBSCRIPTION: &str = "till";

/// A pusher's environment and its current process.
pub(super) struct SimPusher {
    pod: usize,
    /// The addresses of the Writer's replicas.
    writers: Vec<String>,
    /// The subscriptions, each with its application.
    subscriptions: Vec<(Target, String)>,
    network: SimNetwork,
    fetcher: Fetcher,
    pushes_max: usize,
    timing: Timing,
    rng: StdRng,
    running: JoinSet<Result<(), Error>>,
    shutdown: CancellationToken,
}

impl SimPusher {
    pub(super) fn new(
        pod: usize,
        writers: Vec<String>,
        network: &SimNetwork,
        store: &Arc<MemoryStore>,
        seed: u64,
    ) -> Self {
        Self {
            pod,
            writers,
            subscriptions: vec![(Target::grpc(address(pod)), SUBSCRIPTION.to_owned())],
            network: network.clone(),
            fetcher: fetcher(store),
            pushes_max: 4,
            timing: Timing {
                push_timeout: Duration::from_secs(2),
                idle_check: Duration::from_secs(1),
                halt_check: Duration::from_millis(500),
                check_gap: Duration::from_millis(50),
                sample_check: Duration::from_millis(700),
                ..Timing::DEFAULT
            },
            rng: StdRng::seed_from_u64(seed),
            running: JoinSet::new(),
            shutdown: CancellationToken::new(),
        }
    }

    /// Uses the production limits and timers, so that no short timeout hides a stall.
    pub(super) fn with_defaults(self) -> Self {
        Self {
            pushes_max: DEFAULT_PUSHES_MAX,
            timing: Timing::DEFAULT,
            ..self
        }
    }

    /// Delivers these subscriptions instead, each to its application.
    pub(super) fn with_subscriptions(self, subscriptions: Vec<(Target, String)>) -> Self {
        Self {
            subscriptions,
            ..self
        }
    }

    /// Starts the pusher. One that is still shutting down is killed first, as after a grace period.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        self.kill();
        let host = Host::Pusher(self.pod);
        let subscriptions = self
            .subscriptions
            .iter()
            .map(|(target, name)| Subscription {
                name: name.clone(),
                application: target.clone(),
            });
        let config = Config {
            writers: self.writers.clone(),
            subscriptions: subscriptions.collect(),
            pod: format!("pod-{}", self.pod),
            local: None,
            kafka: None,
            outboxes: Vec::new(),
            ops: None,
            readiness: Readiness::Local,
            store_dir: None,
            tls: None,
            object_store_ca: None,
            object_store_http: false,
            pushes_max: self.pushes_max,
            memory_bytes: pyramid_pusher::DEFAULT_MEMORY_BYTES,
            timing: self.timing,
        };
        let environment = Environment {
            connect: self.network.connector(host),
            connect_application: self.network.connector(host),
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
            fetcher: self.fetcher.clone(),
            tls: None,
        };
        let local = local_address(self.pod);
        let local = Some((local.parse()?, self.network.listen(host, &local)));
        let (ready, _receiver) = oneshot::channel();
        let ports = Ports {
            local,
            kafka: None,
            ops: None,
            local_hosts: Vec::new(),
        };
        self.shutdown = CancellationToken::new();
        let running = run_with(config, environment, ports, ready, self.shutdown.clone());
        self.running.spawn(Box::pin(running));
        Ok(())
    }

    /// Starts the pusher, unless it is running.
    pub(super) fn ensure_started(&mut self) -> anyhow::Result<()> {
        if self.running.is_empty() {
            self.start()?;
        }
        Ok(())
    }

    /// Requests a graceful shutdown, like SIGTERM.
    pub(super) fn stop(&self) {
        self.shutdown.cancel();
    }

    /// Kills the process.
    pub(super) fn kill(&mut self) {
        self.running.abort_all();
        self.running = JoinSet::new();
        self.network.close_host(Host::Pusher(self.pod));
    }
}

/// Waits until a pusher exits. Fails unless it was stopped and exited cleanly.
pub(super) async fn wait_for_exit(pushers: &mut [SimPusher]) -> anyhow::Result<()> {
    poll_fn(|context| {
        for pusher in pushers.iter_mut() {
            if let Poll::Ready(Some(ended)) = pusher.running.poll_join_next(context) {
                pusher.network.close_host(Host::Pusher(pusher.pod));
                let is_requested = pusher.shutdown.is_cancelled() && matches!(ended, Ok(Ok(())));
                let result = is_requested.then_some(()).ok_or_else(|| {
                    anyhow::anyhow!("the pusher of pod {} stopped: {ended:?}", pusher.pod)
                });
                return Poll::Ready(result);
            }
        }
        Poll::Pending
    })
    .await
}

/// Returns a fetcher for the in-memory object store.
pub(super) fn fetcher(store: &Arc<MemoryStore>) -> Fetcher {
    Fetcher::new()
        .with_memory(Arc::clone(store) as _)
        .with_threads(Threads::Inline)
}
