//! Simulates handlers with bugs beside working ones: pods that fail everything, that fail only
//! records, or that accept what they have rolled back.
//!
//! Work must move to a working pod in time, a bad record must stay put and be visible, and every
//! record must arrive once the bug is fixed. The pushers have the production timers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use http::request::Parts;
use parking_lot::Mutex;
use pyramid_e2e::history::{HistoryRecorder, record_number};
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{
    DeliveryMode, ListSubscriptionStatsRequest, PutSubscription, SubscriptionStats,
};
use pyramid_pusher::application::Target;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::admin;
use super::application::{BugScope, HandlerBug, HandlerBugs, SimApplication, address};
use super::machine::{SimMachine, WRITER_ADDRESS};
use super::network::{Host, SimNetwork};
use super::plan::{SimPlan, WriterSizes};
use super::pusher::{self, SimPusher};
use super::webhook::{self, Reply, WebhookHandler};

const NAME: &str = "billing";

/// The records go to these streams in turn, one per tick.
const STREAMS: [&str; 3] = ["s0", "s1", "s2"];
const TICK: Duration = Duration::from_millis(500);

/// The longest time that a record waits while some pod can apply it.
const DELAY_MAX: Duration = Duration::from_secs(20);
/// The time in which a pusher finds out that a handler which has worked does not commit.
const DISCOVERY_MAX: Duration = Duration::from_secs(10);
/// The time in which a new pod gets its share.
const SPREAD_TIME: Duration = Duration::from_secs(10);

/// The longest delays of a run that upheld all rules.
#[derive(Debug)]
pub(crate) struct ReleaseReport {
    pub(crate) bad_release: Duration,
    pub(crate) later_failure: Duration,
}

/// The at-least-once endpoint of all pods.
struct Endpoint {
    bugs: HandlerBugs,
    acknowledged: Vec<u64>,
}

impl WebhookHandler for Endpoint {
    fn receive(&mut self, _pod: usize, _head: &Parts, body: &[u8]) -> anyhow::Result<usize> {
        Ok(record_number(body).context("not a record")?.try_into()?)
    }

    fn reply(&mut self, pod: usize, number: usize) -> Reply {
        if self.bugs.hit(pod, Some(&[number as u64])).is_some() {
            return Reply::Status(503);
        }
        self.acknowledged.push(number as u64);
        Reply::Status(204)
    }
}

struct ReleaseSimulation {
    network: SimNetwork,
    machine: SimMachine,
    writer: WriterClient<Channel>,
    pushers: Vec<SimPusher>,
    bugs: HandlerBugs,
    application: SimApplication,
    /// Set if the subscription is at-least-once.
    endpoint: Option<Arc<Mutex<Endpoint>>>,
    servers: JoinSet<()>,
    appended: u64,
    /// When each record was appended that has not been applied yet.
    waiting: BTreeMap<u64, Instant>,
    rng: StdRng,
}

/// Runs the simulation. Odd seeds have shards, and of four in a row, two are at-least-once.
pub(super) async fn releases(seed: u64) -> anyhow::Result<ReleaseReport> {
    let mut run = ReleaseSimulation::start(seed).await?;
    run.add_pod(None)?;
    run.load(SPREAD_TIME, DELAY_MAX).await?;
    let bad_release = run.bad_release().await.context("a bad release")?;
    let later_failure = run.later_failure().await.context("a later failure")?;
    run.bad_record().await.context("a bad record")?;
    run.verify().await?;
    Ok(ReleaseReport {
        bad_release,
        later_failure,
    })
}

impl ReleaseSimulation {
    async fn start(seed: u64) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let plan = SimPlan::random(&mut rng);
        let network = SimNetwork::new(rng.random(), plan.latency_max);
        // A chunk for every record would take most of the CPU time.
        let sizes = WriterSizes {
            chunk_age: Duration::from_secs(60),
            ..plan.sizes
        };
        let mut machine = SimMachine::new(&sizes, &network, rng.random())?.with_rare_heartbeats();
        machine.start();
        admin::bootstrap_with(&network, DeliveryMode::Exclusive, &STREAMS, &[]).await?;
        let at_least_once = seed % 4 >= 2;
        let subscription = PutSubscription {
            object: Some(admin::object(NAME, 1)),
            name: NAME.to_owned(),
            at_least_once,
            shards: if seed.is_multiple_of(2) { 0 } else { 4 },
            ..admin::subscription(DeliveryMode::Exclusive, &STREAMS, 1)
        };
        admin::declare(&network, subscription).await?;
        let bugs = HandlerBugs::default();
        let endpoint = Endpoint {
            bugs: bugs.clone(),
            acknowledged: Vec::new(),
        };
        let recorder = Arc::new(HistoryRecorder::start());
        let application = SimApplication::new(&recorder, &network, rng.random());
        Ok(Self {
            writer: admin::writer(&network)?,
            network,
            machine,
            pushers: Vec::new(),
            application: application.with_bugs(bugs.clone()),
            bugs,
            endpoint: at_least_once.then(|| Arc::new(Mutex::new(endpoint))),
            servers: JoinSet::new(),
            appended: 0,
            waiting: BTreeMap::new(),
            rng,
        })
    }

    /// Adds a pod with each kind of bug, long enough for a second chance, and then rolls them back.
    async fn bad_release(&mut self) -> anyhow::Result<Duration> {
        for scope in [BugScope::Everything, BugScope::Records] {
            for lies in [false, true] {
                self.add_pod(Some(HandlerBug { scope, lies }))?;
            }
        }
        self.add_pod(Some(HandlerBug {
            scope: BugScope::Matches,
            lies: false,
        }))?;
        let delay = self.load(Duration::from_secs(90), DELAY_MAX).await?;
        self.pushers[1..].iter().for_each(SimPusher::stop);
        self.load(SPREAD_TIME, DELAY_MAX).await?;
        let hits: BTreeSet<_> = self.bugs.fix_all().into_iter().collect();
        ensure!(hits.len() >= 2, "too quiet: only {hits:?} had pushes");
        Ok(delay)
    }

    /// Breaks the first pod, which has worked, and fixes it again.
    async fn later_failure(&mut self) -> anyhow::Result<Duration> {
        self.add_pod(None)?;
        self.add_pod(None)?;
        self.load(2 * SPREAD_TIME, DELAY_MAX).await?;
        let lies = self.endpoint.is_none() && self.rng.random();
        let scope = BugScope::Matches;
        self.bugs.set(0, HandlerBug { scope, lies });
        let delay_max = DELAY_MAX + DISCOVERY_MAX * u32::from(lies);
        let delay = self.load(delay_max + SPREAD_TIME, delay_max).await?;
        ensure!(!self.bugs.fix_all().is_empty(), "too quiet");
        self.load(SPREAD_TIME, delay_max).await?;
        Ok(delay)
    }

    /// Lets every pod fail the next record. An exactly-once handler accepts it nevertheless.
    async fn bad_record(&mut self) -> anyhow::Result<()> {
        let number = self.appended;
        let scope = BugScope::Record(number);
        for pod in 0..self.pushers.len() {
            self.bugs.set(pod, HandlerBug { scope, lies: true });
        }
        self.load(DISCOVERY_MAX, Duration::MAX).await?;
        for _ in 0..120 {
            self.load(Duration::from_secs(1), Duration::MAX).await?;
            let stats = self.stats().await?;
            ensure!(stats.lag_ms.is_none_or(|ms| ms >= 5_000), "{stats:?}");
        }
        let stats = self.stats().await?;
        let named = format!("record at offset {}:", number / STREAMS.len() as u64);
        ensure!(
            stats.retrying_streams == 1 && format!("{stats:?}").contains(&named),
            "expected {named:?} in {stats:?}"
        );
        let mut pods = self.bugs.fix_all();
        pods.dedup();
        // A move for balance can precede the two failovers.
        ensure!(
            (3..=4).contains(&pods.len()),
            "the record was tried on the pods {pods:?}"
        );
        Ok(())
    }

    /// Checks that every record is applied exactly once. Nothing here makes an endpoint repeat one.
    async fn verify(&mut self) -> anyhow::Result<()> {
        sleep(DELAY_MAX).await;
        let mut applied = self.applied()?;
        applied.sort_unstable();
        ensure!(applied.iter().copied().eq(0..self.appended), "{applied:?}");
        let stats = self.stats().await?;
        let is_caught_up = (stats.lag_records, stats.retrying_streams) == (Some(0), 0);
        ensure!(is_caught_up, "{stats:?}");
        Ok(())
    }

    fn add_pod(&mut self, bug: Option<HandlerBug>) -> anyhow::Result<()> {
        let pod = self.pushers.len();
        if let Some(bug) = bug {
            self.bugs.set(pod, bug);
        }
        let target = if let Some(endpoint) = &self.endpoint {
            let port = self.network.listen(Host::Application(pod), &address(pod));
            self.servers
                .spawn(webhook::serve(pod, port, Arc::clone(endpoint)));
            webhook::target(pod)
        } else {
            self.application.start_pod(pod);
            Target::grpc(address(pod))
        };
        let writers = vec![WRITER_ADDRESS.to_owned()];
        let seed = self.rng.random();
        let mut pusher = SimPusher::new(pod, writers, &self.network, &self.machine.store, seed)
            .with_defaults()
            .with_subscriptions(vec![(target, NAME.to_owned())]);
        pusher.start()?;
        self.pushers.push(pusher);
        Ok(())
    }

    /// Appends for `duration`. Returns the longest time that a record has waited.
    async fn load(&mut self, duration: Duration, delay_max: Duration) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let mut longest = Duration::ZERO;
        while started.elapsed() < duration {
            let number = self.appended;
            let stream = STREAMS[usize::try_from(number)? % STREAMS.len()];
            admin::append_through(self.writer.clone(), stream, number..number + 1, 16).await?;
            self.waiting.insert(number, Instant::now());
            self.appended += 1;
            tokio::select! {
                biased;
                ended = self.machine.wait_for_exit() => bail!("the Writer exited: {:?}", ended?),
                ended = pusher::wait_for_exit(&mut self.pushers) => ended?,
                () = sleep(TICK) => {}
            }
            for number in self.applied()? {
                self.waiting.remove(&number);
            }
            if let Some((oldest, since)) = self.waiting.first_key_value() {
                longest = longest.max(since.elapsed());
                ensure!(
                    longest <= delay_max,
                    "record {oldest} has waited {longest:?}"
                );
            }
        }
        Ok(longest)
    }

    /// Returns the numbers of the records that have taken effect, with any repeats.
    fn applied(&self) -> anyhow::Result<Vec<u64>> {
        if let Some(endpoint) = &self.endpoint {
            return Ok(endpoint.lock().acknowledged.clone());
        }
        let database = self.application.database();
        let streams = STREAMS.iter().map(|stream| database.records(stream));
        Ok(streams.collect::<anyhow::Result<Vec<_>>>()?.concat())
    }

    async fn stats(&self) -> anyhow::Result<SubscriptionStats> {
        let request = ListSubscriptionStatsRequest {
            streams_max: 64,
            ..ListSubscriptionStatsRequest::default()
        };
        let stats = admin::admin(&self.network)?
            .list_subscription_stats(request)
            .await?;
        let mut all = stats.into_inner().subscriptions.into_iter();
        all.find(|it| it.name == NAME).context("no subscription")
    }
}
