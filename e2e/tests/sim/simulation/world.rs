//! One simulated run: it starts all components, injects faults, plays a [`Scenario`], heals the
//! faults, and checks safety and liveness.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use pyramid_e2e::check::{Loss, MinActivity, Report, check};
use pyramid_e2e::history::{ReadPath, Recorder};
use pyramid_e2e::load::{AppendSizes, Appender, AppenderKind, Endpoint, LoadGenerator, Service};
use pyramid_e2e::readers::{ReaderConfig, SourceStream};
use pyramid_protocol::SeededEntropy;
use pyramid_protocol::pb::v1::DeliveryMode;
use pyramid_storage::ObjectKey;
use pyramid_storage::object_store::{Fault as StoreFault, FaultRates, StoreOperation};
use pyramid_writer::log::disk::Disk;
use pyramid_writer::replica;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::admin::{self, LEDGER, ORDERS, STREAMS};
use super::application::{Application, Defect};
use super::machine::{Crash, Machine, WRITER};
use super::network::{Host, Network};
use super::plan::{Fault, Scenario, SimPlan};
use super::pusher::{self, Pusher, fetcher, local};
use super::retention::RetentionTracker;
use super::{Trace, objects};

/// The time limit for the bootstrap, including Writer crashes during it.
const BOOTSTRAPPED_WITHIN: Duration = Duration::from_secs(60);

/// The maximum downtime of a crashed process.
const DOWN_MAX: Duration = Duration::from_millis(1_500);

/// The maximum duration of a network stall.
const HELD_MAX: Duration = Duration::from_secs(7);

/// The maximum downtime of a pusher, which exceeds its leases.
const POD_DOWN_MAX: Duration = Duration::from_secs(5);

/// The suffix of key objects.
const KEY_OBJECT: &str = ".pyk";

/// The maximum time for which the store keeps losing puts.
const LOSSES_END_WITHIN: Duration = Duration::from_secs(5);

/// The time that a slow application needs per record. The push timeout allows for 100 records.
const TIME_PER_RECORD: Duration = Duration::from_millis(20);

/// The poison record is one of the first records of a stream.
const POISON_OFFSET_MAX: u64 = 60;

/// The time limit for a slow or failing application to accept everything that it can.
const PROCESSED_WITHIN: Duration = Duration::from_secs(600);

/// The time limit for the Writer of a copied volume to refuse to start.
const REFUSED_WITHIN: Duration = Duration::from_secs(120);

/// The time within which a running Writer responds to the claim of a copy.
const RESPONDS_WITHIN: Duration = Duration::from_secs(6);

/// An outage that lasts longer than a Writer waits for that response.
const OUTAGE: Duration = Duration::from_secs(21);

/// The maximum time until the volume is lost.
const LOST_WITHIN: Duration = Duration::from_secs(2);

/// How long to watch for pushes that a halted pusher must not send.
const HALTED_FOR: Duration = Duration::from_secs(3);

/// The time limit for a recovery, which first waits for a response from the lost Writer.
const RECOVERED_WITHIN: Duration = Duration::from_secs(600);

/// The time limit for any request once all faults are healed.
const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// The time limit for shipping, which allows for the five-minute timeout of a hanging upload.
const SHIPPED_WITHIN: Duration = Duration::from_secs(400);

/// An action that is scheduled for a random time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScheduledAction {
    /// Forces a crash that was waiting for a disk operation.
    Crash(Crash),
    StartWriter,
    /// Starts the pusher of this pod.
    StartPusher(usize),
    StartApplication,
    FreeDisk,
    HealStore,
}

pub(super) struct SimEnv {
    plan: SimPlan,
    network: Network,
    machine: Machine,
    /// The pusher of each pod.
    pushers: Vec<Pusher>,
    application: Application,
    /// The records of [`Scenario::MaxAge`].
    visits: RetentionTracker,
    recorder: Arc<Recorder>,
    load: Arc<LoadGenerator>,
    /// The appenders, which exit when the load is stopped.
    appenders: JoinSet<anyhow::Result<()>>,
    /// The readers, which run until the world is dropped.
    readers: JoinSet<anyhow::Result<()>>,
    rng: StdRng,
    due: Vec<(Instant, ScheduledAction)>,
    /// The kind of crash to apply when the Writer exits because of a disk failure.
    crash: Crash,
    faults: BTreeMap<Fault, u64>,
    /// The chunks that were in the object store at the last check.
    chunks: BTreeMap<ObjectKey, Bytes>,
    /// The records that a recovery was allowed to lose.
    loss: Loss,
}

impl SimEnv {
    pub(super) fn new(seed: u64, scenario: Option<Scenario>) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut plan = SimPlan::draw(&mut rng);
        plan.scenario = scenario.unwrap_or(plan.scenario);
        tracing::info!(?plan, "run starts");
        let network = Network::new(rng.random(), plan.latency_max);
        let recorder = Arc::new(Recorder::start());
        let mut machine = Machine::new(&plan.sizes, &network, rng.random())?;
        if matches!(plan.scenario, Scenario::CopiedVolume | Scenario::LostKeyObjects) {
            machine = machine.with_small_orphan_age();
        }
        let pusher = |pod| Pusher::new(pod, &network, &machine.store, rng.random());
        let pushers = (0..plan.pods).map(pusher).collect();
        let application = Application::new(&recorder, &network, rng.random());
        let load = LoadGenerator::new(
            Arc::clone(&recorder),
            AppendSizes { records_max: 4, value_bytes: 8..60 },
        );
        Ok(Self {
            plan,
            network,
            machine,
            pushers,
            application,
            visits: RetentionTracker::default(),
            recorder,
            load,
            appenders: JoinSet::new(),
            readers: JoinSet::new(),
            rng,
            due: Vec::new(),
            crash: Crash::Kill,
            faults: BTreeMap::new(),
            chunks: BTreeMap::new(),
            loss: Loss::default(),
        })
    }

    /// Executes the whole run. An error describes the violated guarantee.
    pub(super) async fn run(&mut self) -> anyhow::Result<Report> {
        self.start_scenario();
        self.machine.start();
        self.maybe_crash_at_start();
        self.bootstrap().await?;
        self.application.start();
        self.pushers.iter_mut().try_for_each(Pusher::start)?;
        self.start_appenders();
        self.start_readers();
        for _ in 0..self.plan.steps {
            self.load.allowance.add_permits(self.plan.records_per_step);
            let pause = self.up_to(self.plan.pause_max);
            self.advance(pause).await?;
            self.inject_fault()?;
            self.continue_scenario();
            self.check_objects()?;
            self.check_leases()?;
        }
        self.heal().await?;
        self.check_objects()?;
        let scenario = self.plan.scenario;
        self.finish_scenario().await.with_context(|| format!("scenario {scenario:?}"))?;
        self.verify().await.context("after all faults were healed")
    }

    /// Bootstraps the cluster and declares the streams and the subscription, if they do not exist.
    async fn bootstrap(&mut self) -> anyhow::Result<()> {
        let (network, is_exclusive) = (self.network.clone(), self.plan.is_exclusive);
        let mode = if is_exclusive { DeliveryMode::Exclusive } else { DeliveryMode::Broadcast };
        let bootstrapping = admin::bootstrap(&network, mode);
        self.run_until(BOOTSTRAPPED_WITHIN, "the cluster is bootstrapped", bootstrapping).await
    }

    fn start_appenders(&mut self) {
        let writer = self.endpoint(Service::Writer, WRITER);
        let [first, last] =
            [0, self.plan.pods - 1].map(|pod| self.endpoint(Service::Local, &local(pod)));
        let appenders = [
            ("producer", ORDERS, &writer, AppenderKind::Producer { sessions_per_epoch: 4 }),
            (
                "local-producer",
                ORDERS,
                &first,
                AppenderKind::Producer { sessions_per_epoch: u32::MAX },
            ),
            ("plain", ORDERS, &writer, AppenderKind::Plain),
            ("conditional", ORDERS, &writer, AppenderKind::Conditional),
            ("ledger-conditional", LEDGER, &last, AppenderKind::Conditional),
            ("ledger-producer", LEDGER, &writer, AppenderKind::Producer { sessions_per_epoch: 9 }),
        ];
        for (name, stream, endpoint, kind) in appenders {
            let (load, seed) = (&self.load, self.rng.random());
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
    }

    fn endpoint(&self, service: Service, address: &str) -> Endpoint {
        Endpoint { service, connect: self.network.from(Host::Clients), address: address.to_owned() }
    }

    fn source(&mut self, stream: &str) -> SourceStream {
        let reader_config = ReaderConfig {
            writer: self.endpoint(Service::Writer, WRITER),
            local: self.endpoint(Service::Local, &local(0)),
            fetcher: fetcher(&self.machine.store),
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
            store_is_faulty: self.plan.faults.contains(&Fault::Store),
        };
        SourceStream::new(stream, reader_config, &self.recorder)
    }

    fn up_to(&mut self, time: Duration) -> Duration {
        time.mul_f64(self.rng.random_range(0.0..1.0))
    }

    /// Advances the clock and runs the scheduled actions that become due.
    async fn advance(&mut self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        loop {
            let next = self.due.iter().map(|(at, _)| *at).min().filter(|at| *at <= end);
            let ended = tokio::select! {
                biased;
                ended = self.machine.wait_for_exit() => Some(ended?),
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
                () = sleep_until(next.unwrap_or(end)) => None,
            };
            if let Some(ended) = ended {
                self.writer_ended(ended)?;
            } else if let Some(at) = next {
                self.run_due(at)?;
            } else {
                return Ok(());
            }
        }
    }

    fn run_due(&mut self, now: Instant) -> anyhow::Result<()> {
        let due = self.due.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>();
        due.into_iter().try_for_each(|(_, next)| self.next(next))
    }

    fn next(&mut self, next: ScheduledAction) -> anyhow::Result<()> {
        tracing::info!(?next, "running scheduled action");
        match next {
            ScheduledAction::Crash(crash) => self.crash_writer(crash),
            ScheduledAction::StartWriter => {
                self.machine.start();
                self.maybe_crash_at_start();
            }
            ScheduledAction::StartPusher(pod) => {
                self.pushers.get_mut(pod).map_or(Ok(()), Pusher::start)?;
            }
            ScheduledAction::StartApplication => self.application.start(),
            ScheduledAction::FreeDisk => self.machine.disk.set_capacity(None),
            ScheduledAction::HealStore => self.machine.store.clear_faults(),
        }
        Ok(())
    }

    fn is_due(&self, next: ScheduledAction) -> bool {
        self.due.iter().any(|(_, due)| *due == next)
    }

    fn schedule(&mut self, time_max: Duration, next: ScheduledAction) {
        let at = Instant::now() + self.up_to(time_max);
        self.due.push((at, next));
    }

    /// Handles the exit of the Writer, which may stop on its own only when its disk fails.
    fn writer_ended(&mut self, ended: Result<(), replica::Error>) -> anyhow::Result<()> {
        let Err(error) = ended else {
            self.crash_writer(Crash::Kill);
            return Ok(());
        };
        let disk = &self.machine.disk;
        let is_due_to_disk = disk.crashed() || disk.failures_hit() > 0;
        // The disk never corrupts data, so a damaged log means a bug in writing or reading it.
        if !is_due_to_disk || !matches!(error.exit_code(), 70 | 74) {
            return Err(anyhow::Error::new(error).context("the Writer stopped unexpectedly"));
        }
        tracing::info!(%error, "the Writer exited after a disk failure");
        self.crash_writer(self.crash);
        Ok(())
    }

    fn crash_writer(&mut self, crash: Crash) {
        self.machine.crash(crash);
        self.due.retain(|(_, next)| {
            !matches!(next, ScheduledAction::Crash(_) | ScheduledAction::StartWriter)
        });
        self.schedule(DOWN_MAX, ScheduledAction::StartWriter);
    }

    /// Heals all faults.
    async fn heal(&mut self) -> anyhow::Result<()> {
        let due = std::mem::take(&mut self.due);
        for (_, next) in due {
            if !matches!(next, ScheduledAction::Crash(_)) {
                self.next(next)?;
            }
        }
        self.machine.disk.clear_faults();
        self.network.hold(Duration::ZERO);
        // Let components that were just hit exit and restart, and let held traffic arrive.
        self.advance(2 * DOWN_MAX + HELD_MAX).await
    }

    /// Checks that every referenced object exists, that no chunk changes or is deleted before the
    /// waits for trimmed and orphaned chunks, and that no record is trimmed too early.
    fn check_objects(&mut self) -> anyhow::Result<()> {
        let now = self.machine.store.objects().into_iter();
        let now = now.filter(|(key, _)| key.as_str().ends_with(".pyc")).collect();
        let before = std::mem::replace(&mut self.chunks, now);
        let may_delete = self.machine.may_delete_chunks();
        for (key, bytes) in before {
            let is_kept = self.chunks.get(&key).map_or(may_delete, |now| *now == bytes);
            ensure!(is_kept, "{key} was changed or deleted");
        }
        let Some(state) = objects::recovered_state(&self.machine)? else { return Ok(()) };
        self.visits.check_age(&state, &self.machine)?;
        let mut missing = objects::missing(&state, &self.machine.store)?;
        if self.plan.scenario == Scenario::LostKeyObjects {
            missing.retain(|key| !key.as_str().ends_with(KEY_OBJECT));
        }
        ensure!(missing.is_empty(), "referenced objects are missing: {missing:?}");
        Ok(())
    }

    /// Checks that only one pod at a time pushes a stream of an Exclusive subscription. With
    /// delayed messages a second pod may assume that it holds the lease, and a push to a slow
    /// application may outlast its lease. In those cases the application's position check decides.
    fn check_leases(&self) -> anyhow::Result<()> {
        let is_late = self.plan.faults.contains(&Fault::HeldNetwork)
            || self.plan.scenario == Scenario::SlowApplication;
        let is_strict = self.plan.is_exclusive && !is_late;
        let contended = self.application.pushes().contended().filter(|_| is_strict);
        ensure!(contended.is_none(), "two pods pushed {contended:?} concurrently");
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
    pub(super) fn trace(&self) -> Trace {
        Trace {
            history: self.recorder.lines(),
            disk: self.machine.operations(),
            objects: self.machine.store.objects(),
        }
    }

    /// Returns how often another pod took over an Exclusive stream.
    pub(super) fn takeovers(&self) -> u64 {
        if self.plan.is_exclusive { self.application.pushes().takeovers() } else { 0 }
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
        let Some(fault) = self.plan.faults.get(chosen).copied() else { return Ok(()) };
        tracing::info!(?fault, "injecting fault");
        if self.inject(fault)? {
            *self.faults.entry(fault).or_default() += 1;
        }
        Ok(())
    }

    /// Injects a fault. Returns `false` if its target is already down.
    fn inject(&mut self, fault: Fault) -> anyhow::Result<bool> {
        let is_writer_down = self.is_due(ScheduledAction::StartWriter);
        match fault {
            Fault::StopWriter | Fault::KillWriter | Fault::PowerCut | Fault::FailingDisk
                if is_writer_down =>
            {
                return Ok(false);
            }
            Fault::StopWriter => self.machine.stop(),
            Fault::KillWriter => self.crash_soon(Crash::Kill),
            Fault::PowerCut => self.crash_soon(Crash::PowerCut),
            Fault::FailingDisk => {
                self.crash = if self.rng.random() { Crash::Kill } else { Crash::PowerCut };
                self.machine.fail_soon();
            }
            Fault::FullDisk => {
                // The query fails if the disk has just crashed.
                let Ok(volume) = self.machine.disk.volume() else { return Ok(false) };
                let used = volume.total_bytes - volume.free_bytes;
                let left = self.rng.random_range(0..2 * self.plan.sizes.segment_bytes);
                self.machine.disk.set_capacity(Some(used + left));
                self.schedule(Duration::from_secs(5), ScheduledAction::FreeDisk);
            }
            Fault::ClockJump => self.jump_clock(),
            Fault::Store => {
                let mut rate = || self.rng.random_range(0..150);
                let rates = FaultRates {
                    fail_before: rate(),
                    timeout_after: rate(),
                    not_found: rate(),
                    cut_body: rate(),
                    wrong_bit: rate(),
                    delay: rate(),
                };
                self.machine.store.fail_at_random(rates, self.rng.random());
                if self.rng.random_range(0..4) == 0 {
                    self.machine.store.fail_next(StoreOperation::Put, StoreFault::Hang);
                }
                self.schedule(Duration::from_secs(5), ScheduledAction::HealStore);
            }
            Fault::CutConnection => return Ok(self.network.cut_one()),
            Fault::HeldNetwork => {
                let time = self.up_to(HELD_MAX);
                self.network.hold(time);
            }
            Fault::KillPusher => {
                let pod = self.rng.random_range(0..self.plan.pods);
                if self.is_due(ScheduledAction::StartPusher(pod)) {
                    return Ok(false);
                }
                self.stop_pusher(pod);
                self.schedule(POD_DOWN_MAX, ScheduledAction::StartPusher(pod));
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
            Fault::NewKek => self.machine.key_file.rotate(self.rng.random())?,
        }
        Ok(true)
    }

    /// Sets the Writer's wall clock forward or back, by minutes or by hours.
    fn jump_clock(&mut self) {
        let unit_ms = if self.rng.random() { 60_000 } else { 3_600_000 };
        self.machine.clock.jump(self.rng.random_range(-25 * unit_ms..=25 * unit_ms));
    }

    /// May crash a Writer that has just started, before it has read its whole disk.
    fn maybe_crash_at_start(&mut self) {
        let crashes = [(Fault::KillWriter, Crash::Kill), (Fault::PowerCut, Crash::PowerCut)];
        for (fault, crash) in crashes {
            if self.plan.faults.contains(&fault) && self.rng.random_range(0..4) == 0 {
                self.crash = crash;
                self.machine.crash_soon();
                self.schedule(Duration::from_millis(200), ScheduledAction::Crash(crash));
                return;
            }
        }
    }

    /// Crashes the Writer either immediately or at one of the next disk operations.
    fn crash_soon(&mut self, crash: Crash) {
        if self.rng.random() {
            self.crash_writer(crash);
        } else {
            self.crash = crash;
            self.machine.crash_soon();
            self.schedule(Duration::from_millis(200), ScheduledAction::Crash(crash));
        }
    }

    /// Either kills a pusher or stops it gracefully.
    fn stop_pusher(&mut self, pod: usize) {
        let is_killed = self.rng.random();
        if let Some(pusher) = self.pushers.get_mut(pod) {
            if is_killed { pusher.kill() } else { pusher.stop() }
        }
    }

    fn kill_application(&mut self) -> anyhow::Result<()> {
        self.application.kill();
        for stream in STREAMS {
            self.application.record_effects(stream, false)?;
        }
        self.schedule(DOWN_MAX, ScheduledAction::StartApplication);
        Ok(())
    }

    /// Starts the scenario before the cluster is bootstrapped.
    fn start_scenario(&mut self) {
        match self.plan.scenario {
            // Even the first upload of an object may be lost.
            Scenario::LostKeyObjects => self.lose_key_objects(),
            Scenario::SlowApplication => self.application.set_defect(Defect::Slow(TIME_PER_RECORD)),
            Scenario::PoisonRecord => {
                let offset = self.rng.random_range(0..POISON_OFFSET_MAX);
                self.application.set_defect(Defect::PoisonRecord(offset));
            }
            Scenario::MaxAge => {
                let (visits, network) = (self.visits.clone(), self.network.clone());
                self.appenders.spawn(visits.append(network, self.load.stop.clone()));
            }
            Scenario::CopiedVolume | Scenario::LostVolume => {}
        }
    }

    /// Continues the scenario between two faults.
    fn continue_scenario(&mut self) {
        match self.plan.scenario {
            Scenario::MaxAge => {
                // The next start sees a different wall clock.
                if self.rng.random_range(0..3) == 0 && !self.is_due(ScheduledAction::StartWriter) {
                    self.jump_clock();
                    self.machine.stop();
                }
            }
            Scenario::LostKeyObjects => self.lose_key_objects(),
            Scenario::CopiedVolume
            | Scenario::SlowApplication
            | Scenario::PoisonRecord
            | Scenario::LostVolume => {}
        }
    }

    /// Verifies and ends the scenario after all faults have been healed.
    async fn finish_scenario(&mut self) -> anyhow::Result<()> {
        match self.plan.scenario {
            Scenario::MaxAge => {
                let (visits, network) = (self.visits.clone(), self.network.clone());
                let expired = visits.expire(&network);
                self.run_until(SHIPPED_WITHIN, "expired records are trimmed", expired).await
            }
            Scenario::CopiedVolume => self.copy_volume().await,
            Scenario::LostVolume => self.lose_volume().await,
            Scenario::LostKeyObjects => self.restore_key_objects().await,
            Scenario::SlowApplication | Scenario::PoisonRecord => {
                for stream in STREAMS {
                    self.process(stream).await?;
                }
                self.application.set_defect(Defect::None);
                Ok(())
            }
        }
    }

    /// Loses some of the key objects that are stored, and maybe those that are stored next.
    fn lose_key_objects(&mut self) {
        let store = Arc::clone(&self.machine.store);
        for (key, _) in store.objects() {
            if key.as_str().ends_with(KEY_OBJECT) && self.rng.random() {
                store.lose(&key);
            }
        }
        if self.rng.random() {
            store.lose_puts(KEY_OBJECT);
            self.schedule(LOSSES_END_WITHIN, ScheduledAction::HealStore);
        }
    }

    /// Waits until the Writer has stored again what the object store has lost.
    async fn restore_key_objects(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + SHIPPED_WITHIN;
        loop {
            let state =
                objects::recovered_state(&self.machine)?.context("the Writer has no log")?;
            let missing = objects::missing(&state, &self.machine.store)?;
            if missing.is_empty() {
                return Ok(());
            }
            ensure!(Instant::now() < end, "lost and not stored again: {missing:?}");
            self.advance(Duration::from_secs(1)).await?;
        }
    }

    /// Starts a second Writer on a copy of the volume, once during an object store outage and once
    /// while the first Writer is down. The first Writer must keep the objects.
    async fn copy_volume(&mut self) -> anyhow::Result<()> {
        self.end_of(ORDERS).await?;
        let disk = self.machine.disk.copy(1);
        let mut copy = self.machine.second(disk)?;
        copy.start();
        // The outage starts either before or after the first Writer has responded.
        let time = self.up_to(RESPONDS_WITHIN);
        self.advance(time).await?;
        let store = Arc::clone(&self.machine.store);
        store.fail_at_random(
            FaultRates { fail_before: 1_000, ..FaultRates::default() },
            self.rng.random(),
        );
        self.advance(OUTAGE).await?;
        store.clear_faults();
        self.expect_refusal(&mut copy).await?;

        if self.rng.random() {
            self.machine.stop();
            self.machine.wait_for_exit().await?.context("stop the Writer")?;
        }
        self.machine.crash(Crash::Kill);
        copy.crash(Crash::Kill);
        copy.start();
        self.expect_refusal(&mut copy).await?;
        self.machine.start();
        self.end_of(ORDERS).await?;
        self.check_objects()
    }

    /// Waits until the Writer of a copied volume has refused to start.
    async fn expect_refusal(&mut self, copy: &mut Machine) -> anyhow::Result<()> {
        let ended =
            self.run_until(REFUSED_WITHIN, "the copy is refused", copy.wait_for_exit()).await?;
        let is_refused = matches!(ended, Err(replica::Error::Bucket(_)));
        ensure!(is_refused, "the Writer of the copy exited for another reason: {ended:?}");
        Ok(())
    }

    /// Waits until the application has accepted all records of a stream that it can process.
    async fn process(&mut self, stream: &str) -> anyhow::Result<()> {
        let end = self.end_of(stream).await?;
        let end = self.application.processable(end);
        let database = self.application.database();
        let processed = async move {
            while database.position(stream)?.is_none_or(|position| position < end) {
                sleep(admin::POLL_INTERVAL).await;
            }
            Ok(())
        };
        let what = "the defective application has accepted all that it can";
        self.run_until(PROCESSED_WITHIN, what, processed).await
    }

    /// Loses the volume while everything runs, and recovers the Writer.
    async fn lose_volume(&mut self) -> anyhow::Result<()> {
        for stream in STREAMS {
            let (network, recorder) = (self.network.clone(), Arc::clone(&self.recorder));
            let shipping = admin::ship(&network, stream, &recorder);
            self.run_until(SHIPPED_WITHIN, "a stream is shipped", shipping).await?;
        }
        self.load.allowance.add_permits(self.plan.records_per_step);
        let time = self.up_to(LOST_WITHIN);
        self.advance(time).await?;
        let known = objects::recovered_state(&self.machine)?.context("the Writer has no log")?;
        self.machine.crash(Crash::Kill);
        // The clients remember records that may be lost, so they are replaced.
        (self.appenders, self.readers) = (JoinSet::new(), JoinSet::new());
        if self.plan.faults.contains(&Fault::Store) {
            let rates =
                FaultRates { fail_before: 150, timeout_after: 150, ..FaultRates::default() };
            self.machine.store.fail_at_random(rates, self.rng.random());
        }
        let recovering = self.machine.recover()?;
        let report =
            self.run_until(RECOVERED_WITHIN, "the Writer is recovered", recovering).await?;
        self.machine.store.clear_faults();
        ensure!(report.is_complete(), "the object store is incomplete: {report:?}");
        let mut loss = Loss::default();
        for stream in &report.streams {
            let shipped = known.stream(stream.stream_id).map(|known| known.shipped);
            ensure!(
                shipped.is_none_or(|shipped| shipped <= stream.next_offset),
                "{} was shipped up to {shipped:?}: {stream:?}",
                stream.name
            );
            loss.cuts.insert(stream.name.clone(), stream.next_offset.get());
        }
        self.machine.start();
        // Permissions and subscriptions are only in snapshots, and there may be none yet.
        self.bootstrap().await?;
        self.roll_back_application(&loss).await?;
        loss.lines = self.recorder.lines().len();
        tracing::info!(?loss, "the Writer is recovered");
        self.loss = loss;
        self.start_appenders();
        self.start_readers();
        self.load.allowance.add_permits(self.plan.records_per_step);
        self.advance(LOST_WITHIN).await?;
        self.check_objects()
    }

    /// Checks that an application with lost records receives no pushes, then rolls it back.
    async fn roll_back_application(&mut self, loss: &Loss) -> anyhow::Result<()> {
        let database = self.application.database();
        let before = STREAMS.iter().map(|stream| database.position(stream));
        let before = before.collect::<anyhow::Result<Vec<_>>>()?;
        self.advance(HALTED_FOR).await?;
        for (stream, before) in STREAMS.iter().zip(before) {
            let cut = loss.cuts.get(*stream).copied().context("a stream is not recovered")?;
            if before > Some(cut) {
                let now = database.position(stream)?;
                ensure!(
                    now == before,
                    "a halted application moved from {before:?} to {now:?} in {stream}"
                );
                database.roll_back(stream, cut);
            }
        }
        Ok(())
    }

    /// Checks liveness, performs the final reads and checks the history.
    async fn verify(&mut self) -> anyhow::Result<Report> {
        self.check_takeover().await?;
        self.stop_load().await?;
        for stream in STREAMS {
            self.wait_delivered(stream).await?;
            self.application.record_effects(stream, true)?;
        }
        self.read_all(&[ReadPath::Writer]).await?;
        // Acknowledged records must survive the loss of the page cache.
        self.machine.crash(Crash::LostCache);
        self.machine.start();
        self.read_all(&[ReadPath::Writer]).await?;
        for stream in STREAMS {
            let (network, recorder) = (self.network.clone(), Arc::clone(&self.recorder));
            let shipping = admin::ship(&network, stream, &recorder);
            self.run_until(SHIPPED_WITHIN, "everything is shipped", shipping).await?;
        }
        self.forget_old_keks().await?;
        self.read_all(&[ReadPath::Chunks, ReadPath::Writer, ReadPath::Pusher]).await?;
        objects::verify(&self.machine).await?;
        self.check_objects()?;
        // The minimum activity is checked across all runs instead.
        let minimum =
            MinActivity { acknowledged_records: 0, sealed_chunks: 0, faults: BTreeMap::new() };
        Ok(check(&self.loss.forget(&self.recorder.lines()), &minimum)?)
    }

    /// Checks that another pod takes over all Exclusive streams when the active pusher is gone.
    async fn check_takeover(&mut self) -> anyhow::Result<()> {
        if !self.plan.is_exclusive || self.plan.pods < 2 {
            return Ok(());
        }
        let pushes = self.application.pushes().clone();
        let gone = pushes.last(ORDERS).unwrap_or(0);
        self.stop_pusher(gone);
        let other = usize::from(gone == 0);
        let before = STREAMS.map(|stream| pushes.accepted(stream, other));
        let taking_over = async {
            while STREAMS.iter().zip(before).any(|(one, old)| pushes.accepted(one, other) <= old) {
                sleep(admin::POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.run_until(HEALED_WITHIN, "another pod takes over", taking_over).await?;
        self.check_leases()?;
        self.pushers.get_mut(gone).map_or(Ok(()), Pusher::start)
    }

    /// Removes the older KEKs once the Writer reports them as unused, and restarts it without them.
    async fn forget_old_keks(&mut self) -> anyhow::Result<()> {
        let keks = self.machine.key_file.keks()?;
        if keks.ids().count() == 1 {
            return Ok(());
        }
        let network = self.network.clone();
        let rotated = admin::wait_rotated(&network, keks.newest_id());
        self.run_until(SHIPPED_WITHIN, "the older keys are unused", rotated).await?;
        self.machine.key_file.forget_old()?;
        self.machine.crash(Crash::Kill);
        self.machine.start();
        Ok(())
    }

    async fn stop_load(&mut self) -> anyhow::Result<()> {
        self.load.stop.cancel();
        let end = Instant::now() + HEALED_WITHIN;
        while !self.appenders.is_empty() {
            ensure!(Instant::now() < end, "the appenders did not stop");
            self.advance(admin::POLL_INTERVAL).await?;
        }
        // An abandoned append may still arrive.
        self.advance(admin::POLL_INTERVAL).await
    }

    /// Waits until the Writer is available and returns the next offset of a stream.
    async fn end_of(&mut self, stream: &str) -> anyhow::Result<u64> {
        let network = self.network.clone();
        let info = admin::info_of_stream(&network, stream);
        Ok(self.run_until(HEALED_WITHIN, "the Writer responds", info).await?.next_offset)
    }

    /// Waits until the application has all of a stream.
    async fn wait_delivered(&mut self, stream: &str) -> anyhow::Result<()> {
        let end = self.end_of(stream).await?;
        let database = self.application.database();
        let delivered = async move {
            while database.position(stream)? != Some(end) {
                sleep(admin::POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.run_until(HEALED_WITHIN, "everything is pushed", delivered).await
    }

    /// Reads every stream on these paths.
    async fn read_all(&mut self, paths: &[ReadPath]) -> anyhow::Result<()> {
        for stream in STREAMS {
            self.end_of(stream).await?;
            let source = self.source(stream);
            for path in paths {
                let reading = source.complete(*path);
                self.run_until(HEALED_WITHIN, "the read completes", reading).await?;
            }
        }
        Ok(())
    }
}
