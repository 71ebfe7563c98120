//! Simulates an Exclusive subscription under load, whose pods are added and removed, and whose
//! applications die or crash-loop while their pushers keep running.
//!
//! With shards, each one counts as a stream. After each change, the streams must spread evenly over the healthy pods and then stay there. The
//! pushers have the production timers and nothing else fails, so the time limits are those of users.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::FutureExt as _;
use parking_lot::Mutex;
use pyramid_e2e::history::{HistoryLine, HistoryRecorder, record_key};
use pyramid_e2e::process::wait_until;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{DeliveryMode, PutSubscription};
use pyramid_protocol::shard::cursor_name;
use pyramid_protocol::{KeyHash, Shard, ShardCount};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::admin;
use super::application::{Handler, SimApplication};
use super::machine::{SimMachine, WRITER_ADDRESS};
use super::network::SimNetwork;
use super::plan::{SimPlan, WriterSizes};
use super::pusher::{self, SimPusher};

/// A run has at least five streams or shards, which is more than it has healthy pods.
const STREAMS: [&str; 8] = ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7"];

/// The interval of the appends, which go to the streams in turn, and of the checks.
const TICK: Duration = Duration::from_millis(250);

/// The longest time without delivery, including the wait for the next record and its push. It allows
/// for the expiry of a killed pod's lease.
const PAUSE_MAX: Duration = Duration::from_secs(12);
/// The same for the streams of a dead application, which should move after about 15 s.
const TAKEOVER_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The kubelet's first delay before a restart, which doubles each time.
const RESTART_BACKOFF: Duration = Duration::from_secs(10);

/// The time limit for the streams to spread evenly.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long no stream may move after that.
const STABLE_PERIOD: Duration = Duration::from_secs(15);

/// A change of the pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    AddPods(usize),
    /// A pod is stopped gracefully.
    StopPod,
    KillPod,
    /// An application dies, and stays dead during the following changes.
    KillApplication,
    /// An application dies, and from then on runs only for a moment after each restart.
    CrashLoop,
    /// The application of [`Self::KillApplication`] runs again.
    RepairApplication,
}

/// A run in which the leases followed every change.
#[derive(PartialEq, Eq)]
pub(crate) struct HandoverReport {
    /// The longest time without delivery in any stream after each change.
    pub(crate) pauses: Vec<(Change, Duration)>,
    /// How often a stream moved to another pod.
    pub(crate) moves: u64,
    history: Vec<HistoryLine>,
}

struct StreamProgress {
    name: &'static str,
    cursor: String,
    shard: Shard,
    delivered: u64,
    /// The time of the last delivery, or of the last change if that is later.
    delivered_at: Instant,
    pause_max: Duration,
}

/// The pod that last received records of each stream.
type Holders = BTreeMap<String, usize>;

struct HandoverSimulation {
    network: SimNetwork,
    machine: SimMachine,
    writer: WriterClient<Channel>,
    /// The pusher of every pod that has ever existed.
    pushers: Vec<SimPusher>,
    application: SimApplication,
    /// The pods whose pusher and application work.
    healthy: Vec<usize>,
    /// The pod of [`Change::KillApplication`].
    dead: Option<usize>,
    /// The times at which the application of a pod starts (`true`) or crashes, in order.
    restarts: VecDeque<(Instant, usize, bool)>,
    /// The streams, starting with the one that gets the next record.
    streams: VecDeque<StreamProgress>,
    /// The numbers of the records in each stream.
    appended: BTreeMap<&'static str, Vec<u64>>,
    holders: Arc<Mutex<Holders>>,
    pauses: Vec<(Change, Duration)>,
    rng: StdRng,
}

/// Runs the simulation for this seed. Fails if a stream pauses for too long, does not move or keeps
/// moving, is pushed by two pods at once, or is not delivered exactly once.
pub(super) async fn handovers(seed: u64) -> anyhow::Result<HandoverReport> {
    let recorder = Arc::new(HistoryRecorder::start());
    let mut simulation = HandoverSimulation::start(seed, &recorder).await?;
    let removal = if seed.is_multiple_of(2) {
        Change::StopPod
    } else {
        Change::KillPod
    };
    let mut faults = [removal, Change::KillApplication, Change::CrashLoop];
    faults.shuffle(&mut simulation.rng);
    simulation.step(Change::AddPods(1)).await?;
    simulation.step(Change::AddPods(2)).await?;
    for fault in faults {
        if simulation.healthy.len() == 1 {
            let count = simulation.rng.random_range(1..=2);
            simulation.step(Change::AddPods(count)).await?;
        }
        simulation.step(fault).await?;
    }
    simulation.step(Change::RepairApplication).await?;
    simulation.verify().await?;
    let moves = simulation.application.pushes().takeovers();
    Ok(HandoverReport {
        pauses: simulation.pauses,
        moves,
        history: recorder.lines(),
    })
}

impl HandoverSimulation {
    /// Starts the Writer and declares the subscription, which has no pods yet.
    async fn start(seed: u64, recorder: &Arc<HistoryRecorder>) -> anyhow::Result<Self> {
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
        let shards = ShardCount::new(if seed % 4 < 2 { 1 } else { 2 })?;
        let count = rng.random_range(5..=STREAMS.len());
        let names = &STREAMS[..count.div_ceil(shards.get() as usize)];
        admin::bootstrap_with(&network, DeliveryMode::Exclusive, names, &[]).await?;
        let subscription = PutSubscription {
            shards: shards.get(),
            ..admin::subscription(DeliveryMode::Exclusive, names, 2)
        };
        admin::declare(&network, subscription).await?;
        let cursors = names
            .iter()
            .flat_map(|&name| shards.shards().map(move |it| (name, it)));
        let streams = cursors.map(|(name, shard)| StreamProgress {
            name,
            cursor: cursor_name(name, shard.to_field()),
            shard,
            delivered: 0,
            delivered_at: Instant::now(),
            pause_max: PAUSE_MAX,
        });
        let holders = Arc::default();
        // Pushes are slow, so that most handovers meet one that is in flight.
        let push_time = Duration::from_millis(rng.random_range(700..=1_500));
        let application = SimApplication::new(recorder, &network, rng.random())
            .with_handler(slow_handler(Arc::clone(&holders), push_time));
        Ok(Self {
            writer: admin::writer(&network)?,
            network,
            machine,
            pushers: Vec::new(),
            application,
            healthy: Vec::new(),
            dead: None,
            restarts: VecDeque::new(),
            streams: streams.collect(),
            appended: BTreeMap::new(),
            holders,
            pauses: Vec::new(),
            rng,
        })
    }

    /// Makes a change and waits until the streams have settled.
    async fn step(&mut self, change: Change) -> anyhow::Result<()> {
        for stream in &mut self.streams {
            stream.delivered_at = Instant::now();
            stream.pause_max = PAUSE_MAX;
        }
        self.apply(change)?;
        let pause = self.settle().await.with_context(|| {
            let holders = self.holders();
            let healthy = &self.healthy;
            let earlier = &self.pauses;
            format!(
                "{change:?} after {earlier:?}, with {holders:?} and the healthy pods {healthy:?}"
            )
        })?;
        self.pauses.push((change, pause));
        Ok(())
    }

    fn apply(&mut self, change: Change) -> anyhow::Result<()> {
        match change {
            Change::AddPods(count) => (0..count).try_for_each(|_| self.add_pod())?,
            Change::StopPod => {
                let pod = self.take_healthy_pod(PAUSE_MAX);
                self.pushers[pod].stop();
            }
            Change::KillPod => {
                let pod = self.take_healthy_pod(PAUSE_MAX);
                self.pushers[pod].kill();
                self.application.kill_pod(pod);
            }
            Change::KillApplication => {
                let pod = self.take_healthy_pod(TAKEOVER_PAUSE_MAX);
                self.application.kill_pod(pod);
                self.dead = Some(pod);
            }
            Change::CrashLoop => {
                // The pusher may reach the application after its first restart, and wait again.
                let pod = self.take_healthy_pod(RESTART_BACKOFF + TAKEOVER_PAUSE_MAX);
                self.application.kill_pod(pod);
                let mut at = Instant::now();
                for factor in [1, 2, 4, 8] {
                    let started = at + RESTART_BACKOFF * factor;
                    at = started + TICK * self.rng.random_range(1..=2_u32);
                    self.restarts
                        .extend([(started, pod, true), (at, pod, false)]);
                }
            }
            Change::RepairApplication => {
                let pod = self.dead.take().context("no application is dead")?;
                self.application.start_pod(pod);
                self.healthy.push(pod);
            }
        }
        Ok(())
    }

    fn add_pod(&mut self) -> anyhow::Result<()> {
        let pod = self.pushers.len();
        let writers = vec![WRITER_ADDRESS.to_owned()];
        let seed = self.rng.random();
        let mut pusher =
            SimPusher::new(pod, writers, &self.network, &self.machine.store, seed).with_defaults();
        pusher.start()?;
        self.application.start_pod(pod);
        self.pushers.push(pusher);
        self.healthy.push(pod);
        Ok(())
    }

    /// Selects the pod that a fault hits. Only its streams may pause for `pause_max`.
    fn take_healthy_pod(&mut self, pause_max: Duration) -> usize {
        let index = self.rng.random_range(0..self.healthy.len());
        let pod = self.healthy.remove(index);
        let holders = self.holders();
        for stream in &mut self.streams {
            if holders.get(&stream.cursor) == Some(&pod) {
                stream.pause_max = pause_max;
            }
        }
        pod
    }

    fn holders(&self) -> Holders {
        self.holders.lock().clone()
    }

    /// Returns whether the healthy pods have all streams, in shares that differ by at most one.
    fn is_spread(&self) -> bool {
        let holders = self.holders();
        let share_of = |pod: &usize| holders.values().filter(|holder| *holder == pod).count();
        let shares: Vec<_> = self.healthy.iter().map(share_of).collect();
        let least = self.streams.len() / shares.len();
        shares.iter().sum::<usize>() == self.streams.len()
            && shares
                .iter()
                .all(|share| (least..=least + 1).contains(share))
    }

    /// Waits until the streams are spread and stay so. Returns the longest time without delivery.
    async fn settle(&mut self) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let mut longest = Duration::ZERO;
        while !self.is_spread() {
            ensure!(
                started.elapsed() < SPREAD_TIMEOUT,
                "the streams did not spread evenly"
            );
            longest = longest.max(self.tick().await?);
        }
        let spread_at = Instant::now();
        let spread = self.holders();
        while spread_at.elapsed() < STABLE_PERIOD {
            longest = longest.max(self.tick().await?);
            ensure!(
                self.holders() == spread,
                "a stream moved again after {spread:?}"
            );
        }
        Ok(longest)
    }

    /// Appends a record and advances the clock. Returns the longest current time without delivery.
    async fn tick(&mut self) -> anyhow::Result<Duration> {
        let StreamProgress { name, shard, .. } = self.streams[0];
        let appended = self.appended.entry(name).or_default();
        let is_own = |number: &u64| shard.contains(KeyHash::of(record_key(*number).as_bytes()));
        let first = appended.last().map_or(0, |last| last + 1);
        let number = (first..first + 100).find(is_own).context("no key")?;
        admin::append_through(self.writer.clone(), name, number..number + 1, 16).await?;
        appended.push(number);
        self.streams.rotate_left(1);
        tokio::select! {
            biased;
            ended = self.machine.wait_for_exit() => bail!("the Writer exited: {:?}", ended?),
            ended = pusher::wait_for_exit(&mut self.pushers) => ended?,
            () = sleep(TICK) => {}
        }
        if let Some(&(at, pod, is_start)) = self.restarts.front()
            && at <= Instant::now()
        {
            self.restarts.pop_front();
            if is_start {
                self.application.start_pod(pod);
            } else {
                self.application.kill_pod(pod);
            }
        }
        let contended = self.application.pushes().contended_stream();
        ensure!(
            contended.is_none(),
            "two pods pushed {contended:?} concurrently"
        );
        let database = self.application.database();
        let mut longest = Duration::ZERO;
        for stream in &mut self.streams {
            let pause = stream.delivered_at.elapsed();
            ensure!(
                pause <= stream.pause_max,
                "{} had no delivery for {pause:?}",
                stream.cursor
            );
            longest = longest.max(pause);
            let delivered = database.stored(&stream.cursor).map_or(0, |it| it.offset);
            if delivered > stream.delivered {
                stream.delivered = delivered;
                stream.delivered_at = Instant::now();
            }
        }
        Ok(longest)
    }

    /// Checks that the database gets every record once and in order.
    async fn verify(&self) -> anyhow::Result<()> {
        let database = self.application.database();
        for (&name, appended) in &self.appended {
            let what = format!("{name} is delivered");
            wait_until(&what, PAUSE_MAX, async || {
                Ok(database.records(name)?.len() >= appended.len())
            })
            .await?;
            let records = database.records(name)?;
            ensure!(records == *appended, "{name} has {records:?}");
        }
        Ok(())
    }
}

/// Returns a handler that records the pod of each push in `holders`, and then takes `push_time`.
fn slow_handler(holders: Arc<Mutex<Holders>>, push_time: Duration) -> Handler {
    Arc::new(move |pod: usize, stream: &str| {
        holders.lock().insert(stream.to_owned(), pod);
        sleep(push_time).map(anyhow::Ok).boxed()
    })
}
