//! The real pusher of each pod, on the simulated network.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use pyramid_protocol::{SeededEntropy, Threads};
use pyramid_sidecar::config::{Subscription, Timing};
use pyramid_sidecar::health::Readiness;
use pyramid_sidecar::{Config, Environment, Error, Ports, run_with};
use pyramid_storage::{Fetcher, MemoryStore};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::application::address;
use super::machine::WRITER;
use super::network::{Host, Network};

/// Pods with a pusher and the application, at most.
pub(super) const PODS_MAX: usize = 2;

/// Where it serves the application of a pod. All pods are on one network here.
pub(super) fn local(pod: usize) -> String {
    format!("127.0.0.1:{}", 7410 + pod)
}

/// What it pushes.
pub(super) const SUBSCRIPTION: &str = "till";

/// What makes a pusher, and the one that runs.
pub(super) struct Pusher {
    pod: usize,
    network: Network,
    fetcher: Fetcher,
    rng: StdRng,
    running: JoinSet<Result<(), Error>>,
    shutdown: CancellationToken,
}

impl Pusher {
    pub(super) fn new(pod: usize, network: &Network, store: &Arc<MemoryStore>, seed: u64) -> Self {
        Self {
            pod,
            network: network.clone(),
            fetcher: fetcher(store),
            rng: StdRng::seed_from_u64(seed),
            running: JoinSet::new(),
            shutdown: CancellationToken::new(),
        }
    }

    /// Starts it. If it still stops, it is killed before, as a pod that has no time left.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        self.kill();
        let (host, application) = (Host::Pusher(self.pod), address(self.pod));
        let config = Config {
            writers: vec![WRITER.to_owned()],
            subscriptions: vec![Subscription { name: SUBSCRIPTION.to_owned(), application }],
            pod: format!("pod-{}", self.pod),
            local: None,
            ops: None,
            readiness: Readiness::Local,
            chunk_directory: None,
            tls: None,
            object_store_ca: None,
            object_store_http: false,
            pushes_max: 4,
            timing: Timing {
                push_timeout: Duration::from_secs(2),
                idle_check: Duration::from_secs(1),
                halt_check: Duration::from_millis(500),
                ..Timing::DEFAULT
            },
        };
        let environment = Environment {
            connect: self.network.from(host),
            connect_application: self.network.from(host),
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
            fetcher: self.fetcher.clone(),
            tls: None,
        };
        let local = local(self.pod);
        let local = Some((local.parse()?, self.network.listen(host, &local)));
        let (ready, _nobody_waits) = oneshot::channel();
        let ports = Ports { local, ops: None };
        self.shutdown = CancellationToken::new();
        let running = run_with(config, environment, ports, ready, self.shutdown.clone());
        self.running.spawn(Box::pin(running));
        Ok(())
    }

    /// Lets it end in its own time, as SIGTERM does.
    pub(super) fn stop(&self) {
        self.shutdown.cancel();
    }

    /// Ends the process at once.
    pub(super) fn kill(&mut self) {
        self.running.abort_all();
        self.running = JoinSet::new();
        self.network.cut_off(Host::Pusher(self.pod));
    }
}

/// Waits until one of them ends.
///
/// # Errors
///
/// It was not told to, or did not end cleanly.
pub(super) async fn ended(pushers: &mut [Pusher]) -> anyhow::Result<()> {
    poll_fn(|context| {
        for pusher in pushers.iter_mut() {
            if let Poll::Ready(Some(ended)) = pusher.running.poll_join_next(context) {
                pusher.network.cut_off(Host::Pusher(pusher.pod));
                let is_told = pusher.shutdown.is_cancelled() && matches!(ended, Ok(Ok(())));
                let told = is_told.then_some(()).ok_or_else(|| {
                    anyhow::anyhow!("the pusher of pod {} stopped: {ended:?}", pusher.pod)
                });
                return Poll::Ready(told);
            }
        }
        Poll::Pending
    })
    .await
}

/// Opens what the Writer names.
pub(super) fn fetcher(store: &Arc<MemoryStore>) -> Fetcher {
    Fetcher::new().with_memory(Arc::clone(store) as _).with_threads(Threads::One)
}
