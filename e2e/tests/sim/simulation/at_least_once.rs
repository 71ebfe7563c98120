//! Delivers a stream at least once to the HTTP [`endpoint`] of two pods.
//!
//! Each [`Incident`] starts in the middle of a push. After it, every shard must reach the end of the
//! stream without help, and with a bounded number of repeats.

mod endpoint;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use pyramid_protocol::ShardCount;
use pyramid_protocol::pb::v1::{
    DeliveryMode, GetPositionRequest, Position, PutSubscription, ReplayRequest,
};
use pyramid_writer::objects::settings::IndexLimits;
use pyramid_writer::recover::Options;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::endpoint::EndpointChecker;
use super::admin::{self, ORDERS, POLL_INTERVAL};
use super::application::address;
use super::machine::{CrashKind, SimMachine};
use super::network::{Host, SimNetwork};
use super::plan::WriterSizes;
use super::pusher::{self, PODS_MAX, SimPusher};
use super::reconciler::reconcile;
use super::recovery_point::archive_end;
use super::replicas::SimReplicaSet;
use super::webhook;

const SUBSCRIPTION: &str = "mailer";

/// The limit of a push under faults. It is small, so that a small backlog exceeds it.
const PUSH_RECORDS_MAX: u32 = 6;

/// The number of records in an append.
const APPEND_RECORDS: usize = 64;

/// The duration of a fault, which outlasts a lease.
const FAULT_TIME: Duration = Duration::from_secs(5);

/// The time within which a new pod gets its share of the shards.
const REBALANCE_TIME: Duration = Duration::from_secs(12);

/// The time limit for each wait without faults, and for each incident.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const INCIDENT_TIMEOUT: Duration = Duration::from_secs(600);

const SEGMENT_BYTES: u64 = 64 << 10;
const SIZES: WriterSizes = WriterSizes {
    index: IndexLimits::new(1 << 20),
    segment_bytes: SEGMENT_BYTES,
    wal_bytes: 64 * SEGMENT_BYTES,
    checkpoint_bytes: SEGMENT_BYTES,
    cache_bytes: SEGMENT_BYTES,
    chunk_bytes: SEGMENT_BYTES,
    chunk_age: Duration::from_secs(5),
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Incident {
    FlakyEndpoint,
    KillEndpoint,
    KillPusher,
    /// A pusher stops gracefully, and its successor gets shards back.
    Deploy,
    /// A pusher's stores arrive after it has lost its leases.
    LateStores,
    /// A pusher's stores succeed, but it gets no response.
    LostResponses,
    KillLeader,
    Raise,
    Replay,
    /// All volumes are lost, with delivered records and with positions. The pushers keep running.
    Recovery,
}

const INCIDENTS: [Incident; 12] = [
    Incident::FlakyEndpoint,
    Incident::KillEndpoint,
    Incident::KillPusher,
    Incident::Deploy,
    Incident::LateStores,
    Incident::LostResponses,
    Incident::KillLeader,
    Incident::Raise,
    Incident::Raise,
    Incident::Replay,
    Incident::Recovery,
    Incident::Recovery,
];

/// A run that upheld all invariants.
#[derive(PartialEq, Eq)]
pub(crate) struct EndpointReport {
    /// The number of acknowledged records that each incident has repeated.
    pub(crate) repeats: Vec<(Incident, usize)>,
    requests: Vec<(usize, usize)>,
}

/// The cost of delivering a backlog.
#[derive(Debug)]
pub(crate) struct EndpointRate {
    pub(crate) records_per_second: u64,
    /// The number of records for each log entry other than their appends.
    pub(crate) records_per_store: u64,
    /// The number of log entries in the idle minute afterwards.
    pub(crate) idle_entries: u64,
}

struct EndpointSimulation {
    network: SimNetwork,
    writer: SimReplicaSet,
    pushers: Vec<SimPusher>,
    checker: Arc<Mutex<EndpointChecker>>,
    endpoints: JoinSet<()>,
    /// The task that adds the other replicas after a recovery.
    reconciler: JoinSet<anyhow::Result<usize>>,
    shards: ShardCount,
    has_batches: bool,
    /// The end of the stream.
    end: Position,
    rng: StdRng,
}

/// Runs all incidents, in the order of this seed.
pub(super) async fn incidents(seed: u64) -> anyhow::Result<EndpointReport> {
    let mut run = EndpointSimulation::new(seed, Some(PUSH_RECORDS_MAX), seed % 4 >= 2)?;
    timeout(INCIDENT_TIMEOUT, Box::pin(run.start(1))).await??;
    let mut incidents = INCIDENTS;
    incidents.shuffle(&mut run.rng);
    let mut repeats = Vec::new();
    for incident in incidents {
        let ended = timeout(INCIDENT_TIMEOUT, Box::pin(run.outlast(incident))).await;
        let count = ended.context("the Writer is unavailable").flatten();
        let count = count.with_context(|| format!("{incident:?} after {repeats:?}"))?;
        repeats.push((incident, count));
    }
    let requests = run.checker.lock().requests.clone();
    Ok(EndpointReport { repeats, requests })
}

/// Delivers a backlog in 8 shards, with syncs of 2 ms and the pusher's defaults.
pub(super) async fn rate(seed: u64) -> anyhow::Result<EndpointRate> {
    const APPENDS: u64 = 32;
    let mut run = EndpointSimulation::new(seed, None, false)?;
    run.pushers = run
        .pushers
        .into_iter()
        .map(SimPusher::with_defaults)
        .collect();
    timeout(INCIDENT_TIMEOUT, Box::pin(run.start(8))).await??;
    run.advance(REBALANCE_TIME).await?;
    for machine in run.writer.iter() {
        machine.disk.set_sync_time(Duration::from_millis(2));
    }
    let first_index = run.next_index()?;
    let started = Instant::now();
    for _ in 0..APPENDS {
        run.append().await?;
    }
    run.wait_for("the backlog is delivered", EndpointSimulation::check)
        .await?;
    let elapsed_ms = u64::try_from(started.elapsed().as_millis())?;
    let stores = run.next_index()? - first_index - APPENDS;

    run.advance(2 * SIZES.chunk_age).await?;
    let idle_index = run.next_index()?;
    run.advance(Duration::from_secs(60)).await?;
    let repeats = run.checker.lock().repeats;
    ensure!(repeats == 0, "{repeats} repeats without a fault");
    let records = APPENDS * APPEND_RECORDS as u64;
    Ok(EndpointRate {
        records_per_second: records * 1_000 / elapsed_ms,
        records_per_store: records / stores,
        idle_entries: run.next_index()? - idle_index,
    })
}

impl EndpointSimulation {
    fn new(seed: u64, push_records_max: Option<u32>, has_batches: bool) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let network = SimNetwork::new(rng.random(), Duration::from_millis(1));
        let machine = SimMachine::new(&SIZES, &network, rng.random())?;
        let replicas = if seed.is_multiple_of(2) { 1 } else { 3 };
        let writer = SimReplicaSet::new(machine, replicas, &network)?;
        let mut pushers = Vec::new();
        for pod in 0..PODS_MAX {
            let mut target = webhook::target(pod);
            target.limits.push_records_max = push_records_max;
            target.batch = has_batches;
            let pusher = SimPusher::new(
                pod,
                writer.addresses(),
                &network,
                &writer.store,
                rng.random(),
            );
            pushers.push(pusher.with_subscriptions(vec![(target, SUBSCRIPTION.to_owned())]));
        }
        Ok(Self {
            network,
            writer,
            pushers,
            checker: Arc::new(Mutex::new(EndpointChecker::new(rng.random()))),
            endpoints: JoinSet::new(),
            reconciler: JoinSet::new(),
            shards: ShardCount::new(1)?,
            has_batches,
            end: Position::default(),
            rng,
        })
    }

    async fn start(&mut self, shards: u32) -> anyhow::Result<()> {
        self.writer.iter_mut().for_each(SimMachine::start);
        self.writer.bootstrap(DeliveryMode::Exclusive).await?;
        self.wait_for_writer().await?;
        self.declare(shards).await?;
        (0..PODS_MAX).for_each(|pod| self.start_endpoint(pod));
        self.pushers.iter_mut().try_for_each(SimPusher::start)?;
        self.settle().await
    }

    fn start_endpoint(&mut self, pod: usize) {
        let port = self.network.listen(Host::Application(pod), &address(pod));
        self.endpoints
            .spawn(webhook::serve(pod, port, Arc::clone(&self.checker)));
    }

    async fn declare(&mut self, shards: u32) -> anyhow::Result<()> {
        let subscription = PutSubscription {
            object: Some(admin::object(SUBSCRIPTION, shards.into())),
            name: SUBSCRIPTION.to_owned(),
            at_least_once: true,
            shards,
            ..admin::subscription(DeliveryMode::Exclusive, &[ORDERS], 1)
        };
        self.shards = ShardCount::new(shards)?;
        Box::pin(admin::declare(&self.network, subscription)).await
    }

    fn next_index(&self) -> anyhow::Result<u64> {
        Ok(self
            .writer
            .committed_state()?
            .context("no log")?
            .next_index())
    }

    /// Checks the leader's positions, and returns whether they are past all records.
    fn check(&self) -> anyhow::Result<bool> {
        let Some(leader) = self.writer.leader().and_then(|it| self.writer[it].member()) else {
            return Ok(false);
        };
        let stored: Vec<u64> = leader.view.read(|state, _| {
            self.shards
                .shards()
                .map(|shard| state.acknowledged(SUBSCRIPTION, ORDERS, shard))
                .map(|position| position.map_or(0, |it| it.offset.get()))
                .collect()
        });
        self.checker.lock().check(&stored)
    }

    /// Advances the clock. Fails if a program exits or an invariant is violated.
    async fn advance(&mut self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            tokio::select! {
                biased;
                ended = self.writer.wait_for_exit() => bail!("a replica exited: {:?}", ended?),
                ended = pusher::wait_for_exit(&mut self.pushers) => ended?,
                () = sleep(time.min(POLL_INTERVAL)) => {}
            }
            self.check()?;
        }
        Ok(())
    }

    async fn wait_for(
        &mut self,
        what: &str,
        is_reached: impl Fn(&Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + WAIT_TIMEOUT;
        while !is_reached(self)? {
            ensure!(Instant::now() < end, "{what}: not within {WAIT_TIMEOUT:?}");
            self.advance(POLL_INTERVAL).await?;
        }
        Ok(())
    }

    /// Waits until all replicas are healthy, so that each append has a known outcome.
    async fn wait_for_writer(&mut self) -> anyhow::Result<()> {
        let is_healthy = |run: &Self| Ok(run.writer.len() == 1 || run.writer.has_converged());
        self.wait_for("the replicas converge", is_healthy).await?;
        let stream = Box::pin(admin::stream_info(&self.network, ORDERS)).await?;
        self.end.stream_id = stream.stream_id;
        self.end.epoch = stream.epoch;
        Ok(())
    }

    async fn append(&mut self) -> anyhow::Result<()> {
        let records: Vec<_> = (0..APPEND_RECORDS)
            .map(|_| self.checker.lock().next_record(&mut self.end))
            .collect();
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            let client = admin::writer(&self.network)?;
            match Box::pin(admin::append_records(client, ORDERS, &records)).await {
                Ok(next) if next == self.end.offset => return Ok(()),
                Ok(next) => bail!("the stream ends at {next} instead of {:?}", self.end),
                Err(error) if Instant::now() >= end => return Err(error),
                Err(_) => self.advance(POLL_INTERVAL).await?,
            }
        }
    }

    /// Appends records for every shard, and waits until they are delivered and their positions stored.
    async fn settle(&mut self) -> anyhow::Result<()> {
        self.append().await?;
        self.wait_for("every record is delivered", Self::check)
            .await?;
        // A former holder may still be posting.
        self.advance(Duration::from_secs(1)).await?;
        let mut client = admin::writer(&self.network)?;
        let mut stored = Vec::new();
        for shard in self.shards.shards() {
            let request = GetPositionRequest {
                subscription: SUBSCRIPTION.to_owned(),
                stream: ORDERS.to_owned(),
                shard: shard.to_field(),
            };
            let position = client.get_position(request).await?.into_inner().position;
            let position = position.context("a shard has no position")?;
            ensure!(position.epoch == self.end.epoch && position.offset <= self.end.offset);
            stored.push(position.offset);
        }
        let is_complete = self.checker.lock().check(&stored)?;
        ensure!(is_complete, "GetPosition returns the offsets {stored:?}");
        Ok(())
    }

    /// Appends records, and returns a pod that is in the middle of delivering them.
    async fn start_pushes(&mut self) -> anyhow::Result<usize> {
        let before = self.checker.lock().requests.len();
        self.append().await?;
        let has_started = |run: &Self| Ok(run.checker.lock().requests.len() > before);
        self.wait_for("a record is posted", has_started).await?;
        let delay = POLL_INTERVAL.mul_f64(self.rng.random_range(0.0..1.0));
        self.advance(delay).await?;
        Ok(self.checker.lock().requests[before].0)
    }

    /// Plays an incident to its end, and returns the number of repeats.
    async fn outlast(&mut self, incident: Incident) -> anyhow::Result<usize> {
        let mut repeats_max = (PUSH_RECORDS_MAX * self.shards.get()) as usize;
        let pod = self.start_pushes().await?;
        let leader = self.writer.leader().context("the Writer has no leader")?;
        tracing::info!(?incident, pod, leader, "starting an incident");
        match incident {
            Incident::FlakyEndpoint => {
                repeats_max = 0;
                self.checker.lock().is_flaky = true;
                while !self.checker.lock().has_had_every_failure() {
                    self.settle().await?;
                }
                self.checker.lock().is_flaky = false;
            }
            Incident::KillEndpoint => {
                // Only the response in flight is lost.
                if !self.has_batches {
                    repeats_max = self.shards.get() as usize;
                }
                self.network.close_host(Host::Application(pod));
                self.advance(FAULT_TIME).await?;
                self.start_endpoint(pod);
            }
            Incident::KillPusher => self.pushers[pod].start()?,
            Incident::Deploy => {
                repeats_max = 0;
                self.pushers[pod].stop();
                pusher::wait_for_exit(&mut self.pushers).await?;
                self.pushers[pod].start()?;
                let end = Instant::now() + REBALANCE_TIME;
                while Instant::now() < end {
                    self.append().await?;
                    self.wait_for("the load is delivered", Self::check).await?;
                }
            }
            Incident::LateStores => self.network.block(Host::Pusher(pod), Host::Writer(leader)),
            Incident::LostResponses => self.network.block(Host::Writer(leader), Host::Pusher(pod)),
            Incident::KillLeader => self.writer[leader].crash(CrashKind::PowerCut),
            Incident::Raise => self.declare(2 * self.shards.get()).await?,
            Incident::Replay => {
                repeats_max += 2 * APPEND_RECORDS;
                self.replay(self.end.offset - 2 * APPEND_RECORDS as u64)
                    .await?;
            }
            Incident::Recovery => {
                repeats_max += APPEND_RECORDS;
                Box::pin(self.recover()).await?;
            }
        }
        self.advance(FAULT_TIME).await?;
        self.network.heal();
        self.writer.iter_mut().for_each(SimMachine::start);
        self.wait_for_writer().await?;
        self.settle().await?;
        let repeats = std::mem::take(&mut self.checker.lock().repeats);
        ensure!(
            repeats <= repeats_max,
            "{repeats} repeats instead of at most {repeats_max}"
        );
        Ok(repeats)
    }

    async fn replay(&mut self, offset: u64) -> anyhow::Result<()> {
        self.checker.lock().rewind(offset, self.end.offset);
        let request = ReplayRequest {
            subscription: SUBSCRIPTION.to_owned(),
            stream: ORDERS.to_owned(),
            from: Some(Position { offset, ..self.end }),
        };
        let response = admin::writer(&self.network)?.replay(request).await?;
        ensure!(response.get_ref().moved_shards == self.shards.get());
        Ok(())
    }

    /// Recovers from a bucket that has one append without its positions, and lacks two more.
    async fn recover(&mut self) -> anyhow::Result<()> {
        self.settle().await?;
        self.pushers.iter_mut().for_each(SimPusher::kill);
        let delivered = self.end.offset;
        let index = self.next_index()?;
        self.append().await?;
        let is_archived = |run: &Self| Ok(archive_end(&run.writer.store)? > index);
        self.wait_for("the log is archived", is_archived).await?;
        let store = Arc::clone(&self.writer.store);
        let bucket = store.objects();
        self.pushers.iter_mut().try_for_each(SimPusher::start)?;
        self.settle().await?;
        self.start_pushes().await?;

        self.reconciler = JoinSet::new();
        for machine in self.writer.iter_mut() {
            machine.crash(CrashKind::Kill);
            machine.wipe();
        }
        store.objects().iter().for_each(|(key, _)| store.lose(key));
        bucket
            .into_iter()
            .for_each(|(key, bytes)| store.tamper(&key, bytes));
        let options = Options {
            take_over: true,
            allow_loss: true,
            ..Options::default()
        };
        let report = self.writer[0].recover(options)?.await?;
        let stream = report.streams.iter().find(|stream| stream.name == ORDERS);
        self.end.offset = stream.context("the stream is lost")?.next_offset.get();
        self.checker.lock().rewind(delivered, self.end.offset);
        let replicas = self.writer.len();
        if replicas > 1 {
            self.writer.observe_recovery()?;
            let voters = watch::Sender::new(Vec::from_iter(0..replicas)).subscribe();
            self.reconciler
                .spawn(reconcile(self.network.clone(), replicas, voters));
        }
        self.writer.iter_mut().for_each(SimMachine::start);
        Ok(())
    }
}
