//! One simulated run, which starts all components, injects faults, runs a [`Scenario`], heals the
//! faults, and checks safety and liveness.

mod defects;
mod disasters;
mod incidents;
mod keys;
mod members;
mod pods;
mod replication;
mod tenants;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use pyramid_e2e::check::{MinActivity, Report, check};
use pyramid_e2e::history::{HistoryRecorder, ReadPath};
use pyramid_e2e::load::{
    AppendSizes, Appender, AppenderKind, Endpoint, LoadGenerator, TargetService,
};
use pyramid_e2e::readers::{ReaderConfig, SourceStream};
use pyramid_protocol::pb::v1::DeliveryMode;
use pyramid_runtime::SeededEntropy;
use pyramid_storage::ObjectKey;
use pyramid_storage::object_store::{Fault as StoreFault, FaultRates, StoreOperation};
use pyramid_wal::disk::Disk;
use pyramid_writer::replica;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use self::disasters::Disasters;
pub(crate) use self::incidents::IncidentCounts;
use self::pods::PodFaults;
use self::tenants::{QUOTAS, Tenants};
use super::admin::{self, LEDGER, ORDERS, STREAMS};
use super::application::{ApplicationDefect, SimApplication};
use super::leaks::LeakedKeys;
use super::machine::{CrashKind, SimMachine};
use super::network::{Host, SimNetwork};
use super::plan::{BUDGET_SEGMENTS_MIN, Fault, Scenario, SimPlan};
use super::pusher::{self, SimPusher, fetcher, local_address};
use super::recovery_point::RecoveryPointChecker;
use super::replicas::SimReplicaSet;
use super::retention::RetentionTracker;
use super::{RunTrace, contents, objects};

/// The time limit for the bootstrap, including Writer crashes during it.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum downtime of a crashed process.
const DOWNTIME_MAX: Duration = Duration::from_millis(1_500);

/// The maximum duration of a network stall.
const NETWORK_STALL_MAX: Duration = Duration::from_secs(7);

/// The maximum downtime of a pusher, which exceeds its leases.
const POD_DOWNTIME_MAX: Duration = Duration::from_secs(5);

/// The suffix of key objects.
const KEY_OBJECT_SUFFIX: &str = ".pyk";

/// The maximum time for which the store keeps losing puts.
const PUT_LOSS_DURATION_MAX: Duration = Duration::from_secs(5);

/// The time that a slow application needs per record. The push timeout allows for 100 records.
const TIME_PER_RECORD: Duration = Duration::from_millis(20);

/// The poison record is one of the first records of a stream.
const POISON_OFFSET_MAX: u64 = 60;

/// The time limit for a slow or failing application to accept everything that it can.
const PROCESSING_TIMEOUT: Duration = Duration::from_secs(600);

/// The time limit for the Writer of a copied volume to refuse to start.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(120);

/// The time within which a running Writer responds to the claim of a copy.
const CLAIM_RESPONSE_TIME: Duration = Duration::from_secs(6);

/// An outage that lasts longer than a Writer waits for that response.
const OUTAGE_DURATION: Duration = Duration::from_secs(21);

/// The time limit for any request once all faults are healed.
const HEALED_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit for shipping, which allows for the five-minute timeout of a hanging upload.
const SHIPPING_TIMEOUT: Duration = Duration::from_secs(400);

/// An action that is scheduled for a random time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScheduledAction {
    /// Forces a crash of this replica that was waiting for a disk operation.
    Crash(usize, CrashKind),
    /// Starts this replica.
    StartWriter(usize),
    /// Starts the pusher of this pod.
    StartPusher(usize),
    StartApplication,
    /// Removes the limit from this replica's disk.
    FreeDisk(usize),
    HealStore,
    /// Ends the pause of this replica, or the stall of its disk.
    Resume(usize),
    /// Ends all partitions and one-way losses.
    HealNetwork,
    /// Routes this replica's Raft address back to it.
    RestoreAddress(usize),
    /// Ends the defect of this replica.
    Repair(usize),
}

pub(super) struct SimEnv {
    plan: SimPlan,
    network: SimNetwork,
    writer: SimReplicaSet,
    /// The pusher of each pod.
    pushers: Vec<SimPusher>,
    application: SimApplication,
    tenants: Tenants,
    /// The records of [`Scenario::MaxAge`].
    retention: RetentionTracker,
    pub(super) leaked: LeakedKeys,
    recorder: Arc<HistoryRecorder>,
    pub(super) load: Arc<LoadGenerator>,
    /// The appenders, which exit when the load is stopped.
    appenders: JoinSet<anyhow::Result<()>>,
    /// The readers, which run until the simulation is dropped.
    readers: JoinSet<anyhow::Result<()>>,
    /// The requests for leadership transfers, which may fail.
    transfers: JoinSet<anyhow::Result<()>>,
    /// The machines that should be the voters.
    wanted: watch::Sender<Vec<usize>>,
    /// The task that changes the members. It ends with the index of a machine to wipe.
    reconciler: JoinSet<anyhow::Result<usize>>,
    /// The node whose disk was lost last.
    lost_node_id: Option<u64>,
    rng: StdRng,
    scheduled: Vec<(Instant, ScheduledAction)>,
    /// The kind of crash to apply when the Writer exits because of a disk failure.
    crash: CrashKind,
    faults: BTreeMap<Fault, u64>,
    /// The chunks that were in the object store at the last check.
    chunks: BTreeMap<ObjectKey, Bytes>,
    pub(super) disasters: Disasters,
    pub(super) pod_faults: PodFaults,
    pub(super) incidents: IncidentCounts,
    pub(super) recovery_point: RecoveryPointChecker,
}

impl SimEnv {
    pub(super) fn new(
        seed: u64,
        replicas: usize,
        scenario: Option<Scenario>,
    ) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut plan = SimPlan::random_with_replicas(seed, replicas, &mut rng);
        plan.set_scenario(scenario.unwrap_or(plan.scenario));
        tracing::info!(?plan, "run starts");
        let network = SimNetwork::new(rng.random(), plan.latency_max);
        let recorder = Arc::new(HistoryRecorder::start());
        let mut machine = SimMachine::new(&plan.sizes, &network, rng.random())?;
        machine.set_quotas(QUOTAS)?;
        if matches!(
            plan.scenario,
            Scenario::CopiedVolume
                | Scenario::LostKeyObjects
                | Scenario::LostVolume
                | Scenario::RolledBack
        ) {
            machine = machine.with_small_orphan_age();
        }
        if plan.scenario.has_late_archive() {
            machine = machine.with_late_archive(seed);
        }
        if replicas > 1 {
            // Leaders change while objects are being deleted.
            machine = machine.with_short_waits().with_small_orphan_age();
        }
        let mut writer = SimReplicaSet::new(machine, replicas, &network)?;
        if matches!(plan.scenario, Scenario::LostVolume | Scenario::RolledBack) {
            writer = writer.observed();
        }
        let pusher = |pod| {
            SimPusher::new(
                pod,
                writer.addresses(),
                &network,
                &writer.store,
                rng.random(),
            )
        };
        let pushers = (0..plan.pods).map(pusher).collect();
        let application = SimApplication::new(&recorder, &network, rng.random());
        let load = LoadGenerator::new(
            Arc::clone(&recorder),
            AppendSizes {
                records_max: 4,
                value_bytes: 8..60,
            },
        );
        Ok(Self {
            plan,
            network,
            writer,
            pushers,
            application,
            tenants: Tenants::default(),
            retention: RetentionTracker::default(),
            leaked: LeakedKeys::default(),
            recorder,
            load,
            appenders: JoinSet::new(),
            readers: JoinSet::new(),
            transfers: JoinSet::new(),
            wanted: watch::Sender::new((0..replicas).collect()),
            reconciler: JoinSet::new(),
            lost_node_id: None,
            rng,
            scheduled: Vec::new(),
            crash: CrashKind::Kill,
            faults: BTreeMap::new(),
            chunks: BTreeMap::new(),
            disasters: Disasters::default(),
            pod_faults: PodFaults::new(seed),
            incidents: IncidentCounts::default(),
            recovery_point: RecoveryPointChecker::new(),
        })
    }

    /// Executes the whole run. An error describes the violated guarantee.
    pub(super) async fn run(&mut self) -> anyhow::Result<Report> {
        self.start_scenario();
        (0..self.plan.replicas).for_each(|index| self.start_writer(index));
        self.bootstrap().await?;
        self.start_tenants().await?;
        self.application.start();
        self.pushers.iter_mut().try_for_each(SimPusher::start)?;
        self.start_appenders();
        self.start_readers();
        if self.plan.scenario == Scenario::LostVolume {
            self.wait_for_first_archive().await?;
        } else if self.plan.replicas > 1 {
            self.start_steady_producer()?;
        }
        if self.plan.replicas > 1 {
            self.start_reconciler();
        }
        for _ in 0..self.plan.steps {
            self.load
                .record_permits
                .add_permits(self.plan.records_per_step);
            let pause = self.random_duration(self.plan.pause_max);
            self.advance(pause).await?;
            self.inject_fault()?;
            self.continue_scenario();
            self.check_objects()?;
            self.check_leases()?;
            if self.plan.scenario == Scenario::LostVolume {
                Box::pin(self.maybe_lose_volumes()).await?;
            }
        }
        self.heal().await?;
        self.stop_tenants().await?;
        self.check_objects()?;
        let scenario = self.plan.scenario;
        self.finish_scenario()
            .await
            .with_context(|| format!("scenario {scenario:?}"))?;
        let report = self
            .verify()
            .await
            .context("after all faults were healed")?;
        if scenario == Scenario::Fenced {
            self.fence().await.context("scenario Fenced")?;
        }
        Ok(report)
    }

    /// Bootstraps the cluster and declares the streams and the subscription, if they do not exist.
    async fn bootstrap(&mut self) -> anyhow::Result<()> {
        let is_exclusive = self.plan.is_exclusive;
        let mode = if is_exclusive {
            DeliveryMode::Exclusive
        } else {
            DeliveryMode::Broadcast
        };
        let bootstrapping = self.writer.bootstrap(mode);
        self.run_until(
            BOOTSTRAP_TIMEOUT,
            "the cluster is bootstrapped",
            bootstrapping,
        )
        .await
    }

    fn start_appenders(&mut self) {
        let writer = self.endpoint(TargetService::Writer, self.writer.addresses());
        let [first, last] = [0, self.plan.pods - 1]
            .map(|pod| self.endpoint(TargetService::Local, vec![local_address(pod)]));
        let appenders = [
            (
                "producer",
                ORDERS,
                &writer,
                AppenderKind::Producer {
                    sessions_per_instance: 4,
                },
            ),
            (
                "local-producer",
                ORDERS,
                &first,
                AppenderKind::Producer {
                    sessions_per_instance: u32::MAX,
                },
            ),
            ("plain", ORDERS, &writer, AppenderKind::Plain),
            ("conditional", ORDERS, &writer, AppenderKind::Conditional),
            (
                "ledger-conditional",
                LEDGER,
                &last,
                AppenderKind::Conditional,
            ),
            (
                "ledger-producer",
                LEDGER,
                &writer,
                AppenderKind::Producer {
                    sessions_per_instance: 9,
                },
            ),
        ];
        for (name, stream, endpoint, kind) in appenders {
            let load = &self.load;
            let seed = self.rng.random();
            // The checker takes each producer for one session, which a recovery ends.
            let name = &format!("{name}{}", "+".repeat(self.disasters.count()));
            let appender = Appender::new(name, stream, endpoint.clone(), kind, load, seed);
            self.appenders.spawn(appender.run());
        }
    }

    fn start_readers(&mut self) {
        for stream in STREAMS {
            let source = self.source(stream);
            self.readers.spawn(source.clone().follow());
            self.readers.spawn(source.read_chunks(self.rng.random()));
        }
        self.start_local_reader();
    }

    fn endpoint(&self, service: TargetService, addresses: Vec<String>) -> Endpoint {
        Endpoint {
            service,
            connect: self.network.connector(Host::Clients),
            addresses,
        }
    }

    fn source(&mut self, stream: &str) -> SourceStream {
        let reader_config = ReaderConfig {
            writer: self.endpoint(TargetService::Writer, self.writer.addresses()),
            local: self.endpoint(TargetService::Local, vec![local_address(0)]),
            fetcher: fetcher(&self.writer.store),
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
        };
        SourceStream::new(stream, reader_config, &self.recorder)
    }

    fn random_duration(&mut self, time: Duration) -> Duration {
        time.mul_f64(self.rng.random_range(0.0..1.0))
    }

    /// Advances the clock and runs the scheduled actions that become due.
    async fn advance(&mut self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        loop {
            let next = self
                .scheduled
                .iter()
                .map(|(at, _)| *at)
                .min()
                .filter(|at| *at <= end);
            let ended = tokio::select! {
                biased;
                ended = self.writer.wait_for_exit() => Some(ended?),
                ended = pusher::wait_for_exit(&mut self.pushers) => {
                    ended?;
                    continue;
                }
                Some(ended) = self.appenders.join_next() => {
                    ended??;
                    ensure!(self.load.stop.is_cancelled(), "an appender exited before it was stopped");
                    continue;
                }
                Some(ended) = self.readers.join_next() => {
                    ended??;
                    bail!("a reader exited before it was stopped");
                }
                Some(index) = self.reconciler.join_next() => {
                    self.wipe(index??);
                    self.start_reconciler();
                    continue;
                }
                () = sleep_until(self.recovery_point.next_sample_at()) => {
                    self.recovery_point.sample(&self.writer)?;
                    continue;
                }
                () = sleep_until(next.unwrap_or(end)) => None,
            };
            if let Some((index, ended)) = ended {
                self.handle_writer_exit(index, ended)?;
            } else if let Some(at) = next {
                self.run_due(at)?;
            } else {
                return Ok(());
            }
        }
    }

    fn run_due(&mut self, now: Instant) -> anyhow::Result<()> {
        let due = self
            .scheduled
            .extract_if(.., |(at, _)| *at <= now)
            .collect::<Vec<_>>();
        due.into_iter().try_for_each(|(_, next)| self.next(next))
    }

    fn next(&mut self, next: ScheduledAction) -> anyhow::Result<()> {
        tracing::info!(?next, "running scheduled action");
        match next {
            ScheduledAction::Crash(index, crash) => self.crash_writer(index, crash),
            ScheduledAction::StartWriter(index) => self.start_writer(index),
            ScheduledAction::StartPusher(pod) => {
                self.pushers.get_mut(pod).map_or(Ok(()), SimPusher::start)?;
            }
            ScheduledAction::StartApplication => self.application.start(),
            ScheduledAction::FreeDisk(index) => self.writer[index].disk.set_capacity(None),
            ScheduledAction::HealStore => self.writer.store.clear_faults(),
            ScheduledAction::Resume(index) => self.writer[index].set_paused(false),
            ScheduledAction::HealNetwork => self.network.heal(),
            ScheduledAction::RestoreAddress(index) => self.writer.route_raft(index, index),
            ScheduledAction::Repair(index) => self.set_defect(index, None)?,
        }
        Ok(())
    }

    fn is_due(&self, next: ScheduledAction) -> bool {
        self.scheduled.iter().any(|(_, due)| *due == next)
    }

    fn schedule(&mut self, time_max: Duration, next: ScheduledAction) {
        let at = Instant::now() + self.random_duration(time_max);
        self.scheduled.push((at, next));
    }

    /// Handles the exit of a replica, which may stop on its own only when its disk fails or was
    /// rolled back.
    fn handle_writer_exit(
        &mut self,
        index: usize,
        ended: Result<(), replica::Error>,
    ) -> anyhow::Result<()> {
        let Err(error) = ended else {
            self.crash_writer(index, CrashKind::Kill);
            return Ok(());
        };
        if self.disasters.is_rolled_back && matches!(error, replica::Error::Ownership(_)) {
            self.incidents.refused_volumes += 1;
            self.crash_writer(index, CrashKind::Kill);
            return Ok(());
        }
        let disk = &self.writer[index].disk;
        let is_due_to_disk = disk.crashed() || disk.failures_hit() > 0;
        // The disk never corrupts data, so a damaged log means a bug in writing or reading it.
        if !is_due_to_disk || !matches!(error.exit_code(), 70 | 74) {
            return Err(anyhow::Error::new(error).context("the Writer stopped unexpectedly"));
        }
        tracing::info!(%error, "the Writer exited after a disk failure");
        self.crash_writer(index, self.crash);
        Ok(())
    }

    fn crash_writer(&mut self, index: usize, crash: CrashKind) {
        self.writer[index].crash(crash);
        let start = ScheduledAction::StartWriter(index);
        self.scheduled.retain(|(_, next)| {
            *next != start && !matches!(next, ScheduledAction::Crash(due, _) if *due == index)
        });
        self.schedule(DOWNTIME_MAX, start);
    }

    /// Heals all faults.
    async fn heal(&mut self) -> anyhow::Result<()> {
        let due = std::mem::take(&mut self.scheduled);
        for (_, next) in due {
            if !matches!(next, ScheduledAction::Crash(..)) {
                self.next(next)?;
            }
        }
        self.writer
            .iter()
            .for_each(|machine| machine.disk.clear_faults());
        self.network.stall(Duration::ZERO);
        if self.plan.replicas > 1 {
            return self.heal_replicas().await;
        }
        // Let components that were just hit exit and restart, and let held traffic arrive.
        self.advance(2 * DOWNTIME_MAX + NETWORK_STALL_MAX).await
    }

    /// Checks that every referenced object exists, that no chunk changes or is deleted before its
    /// grace period ends, and that no record is trimmed too early.
    fn check_objects(&mut self) -> anyhow::Result<()> {
        let now = self.writer.store.objects().into_iter();
        let prefix = objects::names()?.all_chunks_prefix();
        let now = now
            .filter(|(key, _)| key.as_str().starts_with(&prefix))
            .collect();
        let before = std::mem::replace(&mut self.chunks, now);
        let may_delete = self.writer.iter().any(SimMachine::may_delete_chunks);
        for (key, bytes) in before {
            let is_kept = self
                .chunks
                .get(&key)
                .map_or(may_delete, |now| *now == bytes);
            ensure!(is_kept, "{key} was changed or deleted");
        }
        let Some(state) = self.writer.committed_state()? else {
            return Ok(());
        };
        self.retention.check_age(&state, &self.writer)?;
        let keks = self.writer[0].key_file.shared_keks()?;
        self.leaked.check(&state, &self.chunks, &keks)?;
        let mut missing = objects::missing_objects(&state, &self.writer.store, &keks)?;
        if self.plan.scenario == Scenario::LostKeyObjects {
            missing.retain(|key| !key.as_str().ends_with(KEY_OBJECT_SUFFIX));
        }
        ensure!(
            missing.is_empty(),
            "referenced objects are missing: {missing:?}"
        );
        Ok(())
    }

    /// Checks that no offset has had two contents in one epoch. Returns the number of comparisons.
    pub(super) fn check_contents(&self) -> anyhow::Result<u64> {
        contents::check(&self.recorder.lines(), &self.disasters.epochs)
    }

    /// Checks that only one pod at a time pushes a stream of an Exclusive subscription. With
    /// delayed messages a second pod may assume that it holds the lease, and a push to a slow
    /// application may outlast its lease. In those cases the application's position check decides.
    fn check_leases(&self) -> anyhow::Result<()> {
        let delays = [Fault::StalledNetwork, Fault::Pause, Fault::Partition];
        let is_late = delays.iter().any(|fault| self.plan.faults.contains(fault))
            || self.plan.scenario == Scenario::SlowApplication;
        let is_strict = self.plan.is_exclusive && !is_late;
        let contended = self
            .application
            .pushes()
            .contended_stream()
            .filter(|_| is_strict);
        ensure!(
            contended.is_none(),
            "two pods pushed {contended:?} concurrently"
        );
        Ok(())
    }

    /// Keeps the simulation running until `work` completes or the time limit expires.
    async fn run_until<T>(
        &mut self,
        within: Duration,
        what: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let end = Instant::now() + within;
        let mut work = std::pin::pin!(work);
        while Instant::now() < end {
            tokio::select! {
                biased;
                done = &mut work => return done,
                passed = self.advance(admin::POLL_INTERVAL) => passed?,
            }
        }
        bail!("{what}: not within {within:?}")
    }

    /// Returns the trace of the run, for comparison with another run.
    pub(super) fn trace(&self) -> RunTrace {
        RunTrace {
            history: self.recorder.lines(),
            disk: self
                .writer
                .iter()
                .flat_map(SimMachine::operations)
                .collect(),
            objects: self.writer.store.objects(),
        }
    }

    /// Returns how often another pod took over an Exclusive stream.
    pub(super) fn takeovers(&self) -> u64 {
        if self.plan.is_exclusive {
            self.application.pushes().takeovers()
        } else {
            0
        }
    }

    pub(super) fn leader_changes(&self) -> usize {
        self.writer.leader_changes()
    }

    pub(super) fn scenario(&self) -> Scenario {
        self.plan.scenario
    }

    pub(super) fn faults(&self) -> &BTreeMap<Fault, u64> {
        &self.faults
    }

    /// Injects one of the faults that the plan enables.
    fn inject_fault(&mut self) -> anyhow::Result<()> {
        if self.plan.faults.is_empty() {
            return Ok(());
        }
        let chosen = self.rng.random_range(0..self.plan.faults.len());
        let Some(fault) = self.plan.faults.get(chosen).copied() else {
            return Ok(());
        };
        tracing::info!(?fault, "injecting fault");
        if self.inject(fault)? {
            *self.faults.entry(fault).or_default() += 1;
        }
        Ok(())
    }

    /// Injects a fault. Returns `false` if its target is already down.
    fn inject(&mut self, fault: Fault) -> anyhow::Result<bool> {
        let index = self.pick_replica();
        let is_writer_down = self.is_due(ScheduledAction::StartWriter(index));
        match fault {
            Fault::StopWriter
            | Fault::KillWriter
            | Fault::PowerCut
            | Fault::FailingDisk
            | Fault::Pause
            | Fault::StalledDisk
                if is_writer_down =>
            {
                return Ok(false);
            }
            Fault::StopWriter => self.writer[index].stop(),
            Fault::KillWriter => self.schedule_crash(index, CrashKind::Kill),
            Fault::PowerCut => self.schedule_crash(index, CrashKind::PowerCut),
            Fault::FailingDisk => {
                self.crash = if self.rng.random() {
                    CrashKind::Kill
                } else {
                    CrashKind::PowerCut
                };
                self.writer[index].schedule_disk_failure();
            }
            Fault::FullDisk => return Ok(self.fill_disk(index)),
            Fault::ClockJump => self.jump_clock(index),
            Fault::StoreFailure => self.inject_store_faults(),
            Fault::KillAll => self.kill_all(),
            Fault::Pause => self.pause(index),
            Fault::StalledDisk => self.stall_disk(index),
            Fault::Partition => self.partition(index),
            Fault::OneWayLoss => self.drop_one_way(index),
            Fault::WrongAddress => self.misroute(index),
            Fault::Transfer => return Ok(self.transfer()),
            Fault::BrokenConnection => return Ok(self.network.break_random_connection()),
            Fault::StalledNetwork => {
                let time = self.random_duration(NETWORK_STALL_MAX);
                self.network.stall(time);
            }
            Fault::KillPusher => {
                let pod = self.rng.random_range(0..self.plan.pods);
                if self.is_due(ScheduledAction::StartPusher(pod)) {
                    return Ok(false);
                }
                self.stop_pusher(pod);
                self.schedule(POD_DOWNTIME_MAX, ScheduledAction::StartPusher(pod));
            }
            Fault::KillApplication | Fault::LostDatabase
                if self.is_due(ScheduledAction::StartApplication) =>
            {
                return Ok(false);
            }
            Fault::KillApplication => self.kill_application()?,
            Fault::LostDatabase => {
                self.kill_application()?;
                self.application.lose_database();
            }
            Fault::KekRotation => self.rotate_keks()?,
            Fault::Resize => return self.resize(),
            Fault::LostDisk => return self.lose_disk(index),
            Fault::LargePacketLoss
            | Fault::SlowDisk
            | Fault::NoStore
            | Fault::OtherStore
            | Fault::OtherKeys
            | Fault::UnsharedKey
            | Fault::OtherSettings => return self.inject_defect(index, fault),
        }
        Ok(true)
    }

    /// Leaves little or no space on a replica's disk. Returns `false` if it has just crashed.
    fn fill_disk(&mut self, index: usize) -> bool {
        let disk = &self.writer[index].disk;
        let Ok(volume) = disk.volume() else {
            return false;
        };
        let used = volume.total_bytes - volume.free_bytes;
        let left = self.rng.random_range(0..2 * self.plan.sizes.segment_bytes);
        disk.set_capacity(Some(used + left));
        self.schedule(Duration::from_secs(5), ScheduledAction::FreeDisk(index));
        true
    }

    fn inject_store_faults(&mut self) {
        let mut rate = || self.rng.random_range(0..150);
        let rates = FaultRates {
            fail_before: rate(),
            timeout_after: rate(),
            not_found: rate(),
            cut_body: rate(),
            wrong_bit: rate(),
            delay: rate(),
        };
        self.writer.store.fail_at_random(rates, self.rng.random());
        // A hanging upload would outlast that scenario's time limit for shipping.
        if self.rng.random_range(0..4) == 0 && self.plan.scenario != Scenario::DefectiveMinority {
            self.writer
                .store
                .fail_next(StoreOperation::Put, StoreFault::Hang);
        }
        self.schedule(Duration::from_secs(5), ScheduledAction::HealStore);
    }

    /// Sets a replica's wall clock forward or back, by minutes or by hours.
    fn jump_clock(&mut self, index: usize) {
        let unit_ms = if self.rng.random() { 60_000 } else { 3_600_000 };
        self.writer[index]
            .clock
            .jump(self.rng.random_range(-25 * unit_ms..=25 * unit_ms));
    }

    /// Starts a replica, and may crash it before it has read its whole disk.
    fn start_writer(&mut self, index: usize) {
        self.writer[index].start();
        let crashes = [
            (Fault::KillWriter, CrashKind::Kill),
            (Fault::PowerCut, CrashKind::PowerCut),
        ];
        for (fault, crash) in crashes {
            if self.plan.faults.contains(&fault) && self.rng.random_range(0..4) == 0 {
                self.crash_at_next_operations(index, crash);
                return;
            }
        }
    }

    /// Crashes a replica either immediately or at one of the next disk operations.
    fn schedule_crash(&mut self, index: usize, crash: CrashKind) {
        if self.rng.random() {
            self.crash_writer(index, crash);
        } else {
            self.crash_at_next_operations(index, crash);
        }
    }

    fn crash_at_next_operations(&mut self, index: usize, crash: CrashKind) {
        self.crash = crash;
        self.writer[index].schedule_disk_crash();
        self.schedule(
            Duration::from_millis(200),
            ScheduledAction::Crash(index, crash),
        );
    }

    /// Either kills a pusher or stops it gracefully.
    fn stop_pusher(&mut self, pod: usize) {
        let is_killed = self.rng.random();
        if let Some(pusher) = self.pushers.get_mut(pod) {
            if is_killed {
                pusher.kill();
            } else {
                pusher.stop();
            }
        }
    }

    fn kill_application(&mut self) -> anyhow::Result<()> {
        self.application.kill();
        for stream in STREAMS {
            self.application.record_effects(stream, false)?;
        }
        self.schedule(DOWNTIME_MAX, ScheduledAction::StartApplication);
        Ok(())
    }

    /// Starts the scenario before the cluster is bootstrapped.
    fn start_scenario(&mut self) {
        match self.plan.scenario {
            // Even the first upload of an object may be lost.
            Scenario::LostKeyObjects => self.lose_key_objects(),
            Scenario::SlowApplication => {
                self.application
                    .set_defect(ApplicationDefect::Slow(TIME_PER_RECORD));
            }
            Scenario::PoisonRecord => {
                let offset = self.rng.random_range(0..POISON_OFFSET_MAX);
                self.application
                    .set_defect(ApplicationDefect::PoisonRecord(offset));
            }
            Scenario::MaxAge => {
                let visits = self.retention.clone();
                let network = self.network.clone();
                self.appenders
                    .spawn(visits.append(network, self.load.stop.clone()));
            }
            Scenario::SmallBudget => {
                let index = self.pick_replica();
                let segments = self
                    .rng
                    .random_range(BUDGET_SEGMENTS_MIN..=4 * BUDGET_SEGMENTS_MIN);
                self.writer[index].set_wal_budget(segments * self.plan.sizes.segment_bytes);
            }
            Scenario::CopiedVolume
            | Scenario::RolledBack
            | Scenario::ShortPauses
            | Scenario::RestoreDrill
            | Scenario::LostVolume
            | Scenario::Rotations
            | Scenario::DefectiveMinority
            | Scenario::Fenced => {}
        }
    }

    /// Continues the scenario between two faults.
    fn continue_scenario(&mut self) {
        match self.plan.scenario {
            Scenario::MaxAge => {
                // The next start sees a different wall clock.
                let index = self.pick_replica();
                let is_down = self.is_due(ScheduledAction::StartWriter(index));
                if self.rng.random_range(0..3) == 0 && !is_down {
                    self.jump_clock(index);
                    self.writer[index].stop();
                }
            }
            Scenario::LostKeyObjects => self.lose_key_objects(),
            Scenario::CopiedVolume
            | Scenario::SlowApplication
            | Scenario::PoisonRecord
            | Scenario::RolledBack
            | Scenario::ShortPauses
            | Scenario::SmallBudget
            | Scenario::RestoreDrill
            | Scenario::LostVolume
            | Scenario::Rotations
            | Scenario::DefectiveMinority
            | Scenario::Fenced => {}
        }
    }

    /// Verifies and ends the scenario after all faults have been healed.
    async fn finish_scenario(&mut self) -> anyhow::Result<()> {
        match self.plan.scenario {
            Scenario::MaxAge => {
                let visits = self.retention.clone();
                let network = self.network.clone();
                let expired = visits.expire(&network);
                self.run_until(SHIPPING_TIMEOUT, "expired records are trimmed", expired)
                    .await
            }
            Scenario::DefectiveMinority => self.outlast_defect().await,
            Scenario::RolledBack => Box::pin(self.roll_back_volumes()).await,
            Scenario::ShortPauses => self.outlast_short_pauses().await,
            Scenario::SmallBudget => Box::pin(self.outlast_small_budget()).await,
            Scenario::RestoreDrill => Box::pin(self.outlast_restore_drill()).await,
            // `Fenced` ends the Writer, so it follows the final checks. `LostKeyObjects` is one of them.
            Scenario::Fenced
            | Scenario::LostKeyObjects
            | Scenario::Rotations
            | Scenario::LostVolume => Ok(()),
            Scenario::CopiedVolume => self.copy_volume().await,
            Scenario::SlowApplication | Scenario::PoisonRecord => {
                for stream in STREAMS {
                    self.wait_until_processed(stream).await?;
                }
                self.application.set_defect(ApplicationDefect::None);
                Ok(())
            }
        }
    }

    /// Loses some of the key objects that are stored, and maybe those that are stored next.
    fn lose_key_objects(&mut self) {
        let store = Arc::clone(&self.writer.store);
        for (key, _) in store.objects() {
            if key.as_str().ends_with(KEY_OBJECT_SUFFIX) && self.rng.random() {
                store.lose(&key);
            }
        }
        if self.rng.random() {
            store.lose_puts(KEY_OBJECT_SUFFIX);
            self.schedule(PUT_LOSS_DURATION_MAX, ScheduledAction::HealStore);
        }
    }

    /// Waits until the Writer has uploaded the lost key objects again.
    async fn restore_key_objects(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + SHIPPING_TIMEOUT;
        loop {
            let state = self
                .writer
                .committed_state()?
                .context("the Writer has no log")?;
            let missing = objects::missing_objects(
                &state,
                &self.writer.store,
                &self.writer[0].key_file.shared_keks()?,
            )?;
            if missing.is_empty() {
                return Ok(());
            }
            ensure!(
                Instant::now() < end,
                "lost and not stored again: {missing:?}"
            );
            self.advance(Duration::from_secs(1)).await?;
        }
    }

    /// Starts a second Writer on a copy of the volume, once during an object store outage and once
    /// while the first Writer is down. The first Writer must keep the objects.
    async fn copy_volume(&mut self) -> anyhow::Result<()> {
        self.next_offset(ORDERS).await?;
        let disk = self.writer[0].disk.copy(1);
        let mut copy = self.writer[0].second_writer(disk)?;
        copy.start();
        // The outage starts either before or after the first Writer has responded.
        let time = self.random_duration(CLAIM_RESPONSE_TIME);
        self.advance(time).await?;
        let store = Arc::clone(&self.writer.store);
        store.fail_at_random(
            FaultRates {
                fail_before: 1_000,
                ..FaultRates::default()
            },
            self.rng.random(),
        );
        self.advance(OUTAGE_DURATION).await?;
        store.clear_faults();
        self.expect_refusal(&mut copy).await?;

        if self.rng.random() {
            self.writer[0].stop();
            self.writer[0]
                .wait_for_exit()
                .await?
                .context("stop the Writer")?;
        }
        self.writer[0].crash(CrashKind::Kill);
        copy.crash(CrashKind::Kill);
        copy.start();
        self.expect_refusal(&mut copy).await?;
        self.writer[0].start();
        self.next_offset(ORDERS).await?;
        self.check_objects()
    }

    /// Waits until the Writer of a copied volume has refused to start.
    async fn expect_refusal(&mut self, copy: &mut SimMachine) -> anyhow::Result<()> {
        let ended = self
            .run_until(REFUSAL_TIMEOUT, "the copy is refused", copy.wait_for_exit())
            .await?;
        let is_refused = matches!(ended, Err(replica::Error::Ownership(_)));
        ensure!(
            is_refused,
            "the Writer of the copy exited for another reason: {ended:?}"
        );
        Ok(())
    }

    /// Waits until the application has accepted all records of a stream that it can process.
    async fn wait_until_processed(&mut self, stream: &str) -> anyhow::Result<()> {
        let end = self.next_offset(stream).await?;
        let end = self.application.reachable_offset(end);
        let database = self.application.database();
        let processed = async move {
            while database
                .position(stream)?
                .is_none_or(|position| position < end)
            {
                sleep(admin::POLL_INTERVAL).await;
            }
            Ok(())
        };
        let what = "the defective application has accepted all that it can";
        self.run_until(PROCESSING_TIMEOUT, what, processed).await
    }

    /// Checks liveness, performs the final reads and checks the history.
    async fn verify(&mut self) -> anyhow::Result<Report> {
        self.check_dead_application().await?;
        self.check_takeover().await?;
        self.stop_load().await?;
        for stream in STREAMS {
            self.wait_delivered(stream).await?;
            self.application.record_effects(stream, true)?;
        }
        self.check_local_reader().await?;
        self.read_all(&[ReadPath::Writer]).await?;
        self.check_tenant_accounts().await?;
        // Acknowledged records must survive the loss of the page cache.
        self.writer.restart(CrashKind::LostCache);
        self.read_all(&[ReadPath::Writer]).await?;
        for stream in STREAMS {
            let network = self.network.clone();
            let recorder = Arc::clone(&self.recorder);
            let shipping = admin::ship(&network, stream, &recorder);
            self.run_until(SHIPPING_TIMEOUT, "everything is shipped", shipping)
                .await?;
        }
        if self.plan.scenario == Scenario::LostKeyObjects {
            // Before this point, the entry that records a lost key object may still be uncommitted.
            self.restore_key_objects().await?;
        }
        self.remove_old_keks().await?;
        self.read_all(&[ReadPath::Chunks, ReadPath::Writer, ReadPath::Pusher])
            .await?;
        objects::verify(&self.writer[0]).await?;
        self.converge().await?;
        self.check_objects()?;
        // The minimum activity is checked across all runs instead.
        let minimum = MinActivity {
            acknowledged_records: 0,
            sealed_chunks: 0,
            faults: BTreeMap::new(),
        };
        Ok(check(
            &self.disasters.remove_lost_records(self.recorder.lines()),
            &minimum,
        )?)
    }

    /// Checks that another pod takes over all Exclusive streams when the active pusher is gone.
    async fn check_takeover(&mut self) -> anyhow::Result<()> {
        if !self.plan.is_exclusive || self.plan.pods < 2 {
            return Ok(());
        }
        let gone = self.application.pushes().last(ORDERS).unwrap_or(0);
        self.stop_pusher(gone);
        self.wait_for_takeover(gone).await?;
        self.pushers.get_mut(gone).map_or(Ok(()), SimPusher::start)
    }

    /// Waits until the pod other than `gone` pushes every stream.
    async fn wait_for_takeover(&mut self, gone: usize) -> anyhow::Result<()> {
        let pushes = self.application.pushes().clone();
        let other = usize::from(gone == 0);
        let before = STREAMS.map(|stream| pushes.accepted_count(stream, other));
        let taking_over = async {
            while STREAMS
                .iter()
                .zip(before)
                .any(|(one, old)| pushes.accepted_count(one, other) <= old)
            {
                sleep(admin::POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.run_until(
            HEALED_REQUEST_TIMEOUT,
            "another pod takes over",
            taking_over,
        )
        .await?;
        self.check_leases()
    }

    async fn stop_load(&mut self) -> anyhow::Result<()> {
        self.load.stop.cancel();
        let end = Instant::now() + HEALED_REQUEST_TIMEOUT;
        while !self.appenders.is_empty() {
            ensure!(Instant::now() < end, "the appenders did not stop");
            self.advance(admin::POLL_INTERVAL).await?;
        }
        // An abandoned append may still arrive.
        self.advance(admin::POLL_INTERVAL).await
    }

    /// Waits until the Writer is available and returns the next offset of a stream.
    async fn next_offset(&mut self, stream: &str) -> anyhow::Result<u64> {
        let network = self.network.clone();
        let info = admin::stream_info(&network, stream);
        Ok(self
            .run_until(HEALED_REQUEST_TIMEOUT, "the Writer responds", info)
            .await?
            .next_offset)
    }

    /// Waits until the application has all of a stream.
    async fn wait_delivered(&mut self, stream: &str) -> anyhow::Result<()> {
        let end = self.next_offset(stream).await?;
        let database = self.application.database();
        let delivered = async move {
            while database.position(stream)? != Some(end) {
                sleep(admin::POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.run_until(HEALED_REQUEST_TIMEOUT, "everything is pushed", delivered)
            .await
    }

    /// Reads every stream on these paths.
    async fn read_all(&mut self, paths: &[ReadPath]) -> anyhow::Result<()> {
        for stream in STREAMS {
            self.next_offset(stream).await?;
            let source = self.source(stream);
            for path in paths {
                let reading = source.read_final(*path);
                self.run_until(HEALED_REQUEST_TIMEOUT, "the read completes", reading)
                    .await?;
            }
        }
        Ok(())
    }
}
