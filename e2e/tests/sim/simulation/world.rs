//! One run: all parts on one runtime, what breaks them, and what must hold.
//!
//! What breaks, and when it is mended.
//!
//! What a run tries besides its faults: how each [`Scenario`] starts, what it does between two
//! faults, and what must hold at its end.
//!
//! The volume of the Writer is lost under load. The object store and the key file bring back what was shipped.
//!
//! What must be done in time once all is well, and the verdict.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use pyramid_e2e::check::{Least, Loss, Report, check};
use pyramid_e2e::history::{ReadPath, Recorder};
use pyramid_e2e::load::{Appender, Door, Kind, Load, Service, Sizes};
use pyramid_e2e::readers::{Source, Ways};
use pyramid_protocol::SeededEntropy;
use pyramid_protocol::pb::v1::DeliveryMode;
use pyramid_storage::ObjectKey;
use pyramid_storage::object_store::{Call, Fault as StoreFault, FaultRates};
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
use super::plan::{Fault, Plan, Scenario};
use super::pusher::{self, Pusher, fetcher, local};
use super::retention::Visits;
use super::{Trace, objects};

/// A cluster is founded in this time, also if the Writer crashes meanwhile.
const FOUNDED_WITHIN: Duration = Duration::from_secs(60);

/// What is down comes back after at most so long.
const DOWN_MAX: Duration = Duration::from_millis(1_500);

/// The network stands still for at most so long.
const HELD_MAX: Duration = Duration::from_secs(7);

/// What comes at a time that was drawn before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// A crash that waits for an operation of the disk waits no longer.
    Crash(Crash),
    StartWriter,
    /// That of this pod.
    StartPusher(usize),
    StartApplication,
    RoomOnDisk,
    StoreIsWell,
}

pub(super) struct World {
    plan: Plan,
    network: Network,
    machine: Machine,
    /// One for each pod.
    pushers: Vec<Pusher>,
    application: Application,
    /// Records of the scenario [`Scenario::MaxAge`].
    visits: Visits,
    recorder: Arc<Recorder>,
    load: Arc<Load>,
    /// They end when they are told to.
    appenders: JoinSet<anyhow::Result<()>>,
    /// They end with the run.
    readers: JoinSet<anyhow::Result<()>>,
    rng: StdRng,
    due: Vec<(Instant, Next)>,
    /// What the disk leaves when the Writer ends because of it.
    crash: Crash,
    faults: BTreeMap<Fault, u64>,
    /// The chunks that were in the object store at the last look.
    chunks: BTreeMap<ObjectKey, Bytes>,
    /// What a recovery was allowed to lose.
    loss: Loss,
}

impl World {
    pub(super) fn new(seed: u64, scenario: Option<Scenario>) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut plan = Plan::draw(&mut rng);
        plan.scenario = scenario.unwrap_or(plan.scenario);
        tracing::info!(?plan, "begins");
        let network = Network::new(rng.random(), plan.latency_max);
        let recorder = Arc::new(Recorder::begin());
        let mut machine = Machine::new(&plan.sizes, &network, rng.random())?;
        if matches!(plan.scenario, Scenario::CopiedVolume | Scenario::LostKeyObjects) {
            machine = machine.with_small_orphan_age();
        }
        let pusher = |pod| Pusher::new(pod, &network, &machine.store, rng.random());
        let pushers = (0..plan.pods).map(pusher).collect();
        let application = Application::new(&recorder, &network, rng.random());
        let load = Load::new(Arc::clone(&recorder), Sizes { records_max: 4, value_bytes: 8..60 });
        Ok(Self {
            plan,
            network,
            machine,
            pushers,
            application,
            visits: Visits::default(),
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

    /// The whole run.
    ///
    /// # Errors
    ///
    /// A promise that was not kept.
    pub(super) async fn through(&mut self) -> anyhow::Result<Report> {
        self.begin_scenario();
        self.machine.start();
        self.break_start();
        self.found().await?;
        self.application.start();
        self.pushers.iter_mut().try_for_each(Pusher::start)?;
        self.start_appenders();
        self.start_readers();
        for _ in 0..self.plan.steps {
            self.load.allowance.add_permits(self.plan.records_per_step);
            let pause = self.up_to(self.plan.pause_max);
            self.pass(pause).await?;
            self.break_something()?;
            self.continue_scenario();
            self.keeps_objects()?;
            self.keeps_leases()?;
        }
        self.mend().await?;
        self.keeps_objects()?;
        let scenario = self.plan.scenario;
        self.end_scenario().await.with_context(|| format!("scenario {scenario:?}"))?;
        self.judge().await.context("after everything was mended")
    }

    /// Founds the cluster and declares streams and the subscription, if they are not there yet.
    async fn found(&mut self) -> anyhow::Result<()> {
        let (network, is_exclusive) = (self.network.clone(), self.plan.is_exclusive);
        let mode = if is_exclusive { DeliveryMode::Exclusive } else { DeliveryMode::Broadcast };
        let founding = admin::found(&network, mode);
        self.meanwhile(FOUNDED_WITHIN, "the cluster is founded", founding).await
    }

    fn start_appenders(&mut self) {
        let connect = self.network.from(Host::Clients);
        let door = |service, address: &str| Door {
            service,
            connect: Arc::clone(&connect),
            address: address.to_owned(),
        };
        let writer = door(Service::Writer, WRITER);
        let [first, last] = [0, self.plan.pods - 1].map(|pod| door(Service::Local, &local(pod)));
        let appenders = [
            ("producer", ORDERS, &writer, Kind::Producer { sessions_per_epoch: 4 }),
            ("local-producer", ORDERS, &first, Kind::Producer { sessions_per_epoch: u32::MAX }),
            ("plain", ORDERS, &writer, Kind::Plain),
            ("conditional", ORDERS, &writer, Kind::Conditional),
            ("ledger-conditional", LEDGER, &last, Kind::Conditional),
            ("ledger-producer", LEDGER, &writer, Kind::Producer { sessions_per_epoch: 9 }),
        ];
        for (name, stream, door, kind) in appenders {
            let (load, seed) = (&self.load, self.rng.random());
            let appender = Appender::new(name, stream, door.clone(), kind, load, seed);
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

    fn source(&mut self, stream: &str) -> Source {
        let door = |service, address: &str| Door {
            service,
            connect: self.network.from(Host::Clients),
            address: address.to_owned(),
        };
        let ways = Ways {
            writer: door(Service::Writer, WRITER),
            local: door(Service::Local, &local(0)),
            fetcher: fetcher(&self.machine.store),
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
            store_lies: self.plan.faults.contains(&Fault::Store),
        };
        Source::new(stream, ways, &self.recorder)
    }

    fn up_to(&mut self, time: Duration) -> Duration {
        time.mul_f64(self.rng.random_range(0.0..1.0))
    }

    /// Lets time pass, and does what is due meanwhile.
    async fn pass(&mut self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        loop {
            let next = self.due.iter().map(|(at, _)| *at).min().filter(|at| *at <= end);
            let ended = tokio::select! {
                biased;
                ended = self.machine.ended() => Some(ended?),
                ended = pusher::ended(&mut self.pushers) => {
                    ended?;
                    continue;
                }
                Some(ended) = self.appenders.join_next() => {
                    ended??;
                    ensure!(self.load.stop.is_cancelled(), "an appender ended too early");
                    continue;
                }
                Some(ended) = self.readers.join_next() => {
                    ended??;
                    bail!("a reader ended before it was told to");
                }
                () = sleep_until(next.unwrap_or(end)) => None,
            };
            if let Some(ended) = ended {
                self.writer_ended(ended)?;
            } else if let Some(at) = next {
                self.do_due(at)?;
            } else {
                return Ok(());
            }
        }
    }

    fn do_due(&mut self, now: Instant) -> anyhow::Result<()> {
        let due = self.due.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>();
        due.into_iter().try_for_each(|(_, next)| self.next(next))
    }

    fn next(&mut self, next: Next) -> anyhow::Result<()> {
        tracing::info!(?next, "comes");
        match next {
            Next::Crash(crash) => self.crash_writer(crash),
            Next::StartWriter => {
                self.machine.start();
                self.break_start();
            }
            Next::StartPusher(pod) => {
                self.pushers.get_mut(pod).map_or(Ok(()), Pusher::start)?;
            }
            Next::StartApplication => self.application.start(),
            Next::RoomOnDisk => self.machine.disk.set_capacity(None),
            Next::StoreIsWell => self.machine.store.clear_faults(),
        }
        Ok(())
    }

    fn is_due(&self, next: Next) -> bool {
        self.due.iter().any(|(_, due)| *due == next)
    }

    fn later(&mut self, time_max: Duration, next: Next) {
        let at = Instant::now() + self.up_to(time_max);
        self.due.push((at, next));
    }

    /// The Writer may end by itself only when its disk fails.
    fn writer_ended(&mut self, ended: Result<(), replica::Error>) -> anyhow::Result<()> {
        let Err(error) = ended else {
            self.crash_writer(Crash::Kill);
            return Ok(());
        };
        let disk = &self.machine.disk;
        let is_due_to_disk = disk.crashed() || disk.failures_hit() > 0;
        // The disk does not lie: a log that seems damaged was written or read wrongly.
        if !is_due_to_disk || !matches!(error.exit_code(), 70 | 74) {
            return Err(anyhow::Error::new(error).context("the Writer stopped by itself"));
        }
        tracing::info!(%error, "the Writer ended with its disk");
        self.crash_writer(self.crash);
        Ok(())
    }

    fn crash_writer(&mut self, crash: Crash) {
        self.machine.crash(crash);
        self.due.retain(|(_, next)| !matches!(next, Next::Crash(_) | Next::StartWriter));
        self.later(DOWN_MAX, Next::StartWriter);
    }

    /// Everything that is broken is well from now on.
    async fn mend(&mut self) -> anyhow::Result<()> {
        let due = std::mem::take(&mut self.due);
        for (_, next) in due {
            if !matches!(next, Next::Crash(_)) {
                self.next(next)?;
            }
        }
        self.machine.disk.mend();
        self.network.hold(Duration::ZERO);
        // What was hit just now still ends and comes back, and what was held still arrives.
        self.pass(2 * DOWN_MAX + HELD_MAX).await
    }

    /// What the log refers to is in the object store. No chunk changes, and one is only deleted after
    /// the waits for trimmed and orphaned ones. No record is gone that is too young.
    fn keeps_objects(&mut self) -> anyhow::Result<()> {
        let now = self.machine.store.objects().into_iter();
        let now = now.filter(|(key, _)| key.as_str().ends_with(".pyc")).collect();
        let before = std::mem::replace(&mut self.chunks, now);
        let may_delete = self.machine.may_delete_chunks();
        for (key, bytes) in before {
            let is_kept = self.chunks.get(&key).map_or(may_delete, |now| *now == bytes);
            ensure!(is_kept, "{key} was changed or deleted");
        }
        let Some(state) = objects::known(&self.machine)? else { return Ok(()) };
        self.visits.check_age(&state, &self.machine)?;
        let mut missing = objects::missing(&state, &self.machine.store)?;
        if self.plan.scenario == Scenario::LostKeyObjects {
            missing.retain(|key| !key.as_str().ends_with(KEY_OBJECT));
        }
        ensure!(missing.is_empty(), "the log refers to what is not there: {missing:?}");
        Ok(())
    }

    /// Only one pod at a time pushes a stream of an Exclusive subscription. Where messages are late,
    /// another one may believe that it has the lease, and a push to a slow application may outlast its
    /// lease. Then the application decides.
    fn keeps_leases(&self) -> anyhow::Result<()> {
        let is_late = self.plan.faults.contains(&Fault::HeldNetwork)
            || self.plan.scenario == Scenario::SlowApplication;
        let is_strict = self.plan.is_exclusive && !is_late;
        let disputed = self.application.pushes().disputed().filter(|_| is_strict);
        ensure!(disputed.is_none(), "two pods have pushed {disputed:?} at the same time");
        Ok(())
    }

    /// Waits for what somebody does, while the world goes on.
    async fn meanwhile<T>(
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
                passed = self.pass(admin::LOOK_EVERY) => passed?,
            }
        }
        bail!("{within:?} are over before {what}")
    }

    /// Everything that happened, to be compared with that of another run.
    pub(super) fn trace(&self) -> Trace {
        Trace {
            history: self.recorder.lines(),
            disk: self.machine.operations(),
            objects: self.machine.store.objects(),
        }
    }

    /// How often another pod has gone on with an Exclusive stream.
    pub(super) fn takeovers(&self) -> u64 {
        if self.plan.is_exclusive { self.application.pushes().takeovers() } else { 0 }
    }

    pub(super) fn scenario(&self) -> Scenario {
        self.plan.scenario
    }

    pub(super) fn faults(&self) -> &BTreeMap<Fault, u64> {
        &self.faults
    }
}

/// A pusher comes back after at most so long: longer than its leases last.
const POD_DOWN_MAX: Duration = Duration::from_secs(5);

impl World {
    /// Breaks one thing, of those that this run breaks.
    fn break_something(&mut self) -> anyhow::Result<()> {
        if self.plan.faults.is_empty() {
            return Ok(());
        }
        let chosen = self.rng.random_range(0..self.plan.faults.len());
        let Some(fault) = self.plan.faults.get(chosen).copied() else { return Ok(()) };
        tracing::info!(?fault, "breaks");
        if self.does_break(fault)? {
            *self.faults.entry(fault).or_default() += 1;
        }
        Ok(())
    }

    /// `false` if there is nothing to break: it is down already.
    fn does_break(&mut self, fault: Fault) -> anyhow::Result<bool> {
        let is_writer_down = self.is_due(Next::StartWriter);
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
                // It has just crashed.
                let Ok(volume) = self.machine.disk.volume() else { return Ok(false) };
                let used = volume.total_bytes - volume.free_bytes;
                let left = self.rng.random_range(0..2 * self.plan.sizes.segment_bytes);
                self.machine.disk.set_capacity(Some(used + left));
                self.later(Duration::from_secs(5), Next::RoomOnDisk);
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
                    self.machine.store.fail_next(Call::Put, StoreFault::Hang);
                }
                self.later(Duration::from_secs(5), Next::StoreIsWell);
            }
            Fault::CutConnection => return Ok(self.network.cut_one()),
            Fault::HeldNetwork => {
                let time = self.up_to(HELD_MAX);
                self.network.hold(time);
            }
            Fault::KillPusher => {
                let pod = self.rng.random_range(0..self.plan.pods);
                if self.is_due(Next::StartPusher(pod)) {
                    return Ok(false);
                }
                self.end_pusher(pod);
                self.later(POD_DOWN_MAX, Next::StartPusher(pod));
            }
            Fault::KillApplication | Fault::LostDatabase if self.is_due(Next::StartApplication) => {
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

    /// A Writer that has just been started may crash again, before it has read all of its disk.
    fn break_start(&mut self) {
        let crashes = [(Fault::KillWriter, Crash::Kill), (Fault::PowerCut, Crash::PowerCut)];
        for (fault, crash) in crashes {
            if self.plan.faults.contains(&fault) && self.rng.random_range(0..4) == 0 {
                self.crash = crash;
                self.machine.crash_soon();
                self.later(Duration::from_millis(200), Next::Crash(crash));
                return;
            }
        }
    }

    /// Now, or at one of the next operations of the disk.
    fn crash_soon(&mut self, crash: Crash) {
        if self.rng.random() {
            self.crash_writer(crash);
        } else {
            self.crash = crash;
            self.machine.crash_soon();
            self.later(Duration::from_millis(200), Next::Crash(crash));
        }
    }

    /// At once, or in its own time.
    fn end_pusher(&mut self, pod: usize) {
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
        self.later(DOWN_MAX, Next::StartApplication);
        Ok(())
    }
}

/// What the keys of key objects end with.
const KEY_OBJECT: &str = ".pyk";

/// The store loses nothing any more after at most so long.
const LOSSES_END_WITHIN: Duration = Duration::from_secs(5);

/// A slow application needs this long for a record. The pusher waits for 100 of them.
const RECORD_TAKES: Duration = Duration::from_millis(20);

/// The record that an application cannot process is one of the first ones of a stream.
const POISON_OFFSET_MAX: u64 = 60;

/// An application that is slow or fails at a record has accepted what it can within this time.
const PROCESSED_WITHIN: Duration = Duration::from_secs(600);

/// The Writer of a copied volume has refused to start within this time.
const REFUSED_WITHIN: Duration = Duration::from_secs(120);

/// A running Writer answers that of a copied volume within this time.
const ANSWERED_WITHIN: Duration = Duration::from_secs(6);

/// Longer than a Writer waits for an answer.
const OUTAGE: Duration = Duration::from_secs(21);

impl World {
    /// Starts the scenario, before the cluster is founded.
    fn begin_scenario(&mut self) {
        match self.plan.scenario {
            // Objects that are stored for the first time may be lost, too.
            Scenario::LostKeyObjects => self.lose_key_objects(),
            Scenario::SlowApplication => self.application.set_defect(Defect::Slow(RECORD_TAKES)),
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
                // The next start finds another time of day.
                if self.rng.random_range(0..3) == 0 && !self.is_due(Next::StartWriter) {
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

    /// Judges the scenario, and ends it. No fault is left.
    async fn end_scenario(&mut self) -> anyhow::Result<()> {
        match self.plan.scenario {
            Scenario::MaxAge => {
                let (visits, network) = (self.visits.clone(), self.network.clone());
                let expired = visits.expire(&network);
                self.meanwhile(SHIPPED_WITHIN, "records that are too old are gone", expired).await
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
            self.later(LOSSES_END_WITHIN, Next::StoreIsWell);
        }
    }

    /// Waits until the Writer has stored again what the object store has lost.
    async fn restore_key_objects(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + SHIPPED_WITHIN;
        loop {
            let state = objects::known(&self.machine)?.context("the Writer has no log")?;
            let missing = objects::missing(&state, &self.machine.store)?;
            if missing.is_empty() {
                return Ok(());
            }
            ensure!(Instant::now() < end, "lost and not stored again: {missing:?}");
            self.pass(Duration::from_secs(1)).await?;
        }
    }

    /// Starts a second Writer with a copy of the volume, twice: during an outage of the object store,
    /// and while the first Writer does not run. The first one keeps the objects.
    async fn copy_volume(&mut self) -> anyhow::Result<()> {
        self.end_of(ORDERS).await?;
        let disk = self.machine.disk.copy(1);
        let mut copy = self.machine.second(disk)?;
        copy.start();
        // The outage starts before or after the first Writer has answered.
        let time = self.up_to(ANSWERED_WITHIN);
        self.pass(time).await?;
        let store = Arc::clone(&self.machine.store);
        store.fail_at_random(
            FaultRates { fail_before: 1_000, ..FaultRates::default() },
            self.rng.random(),
        );
        self.pass(OUTAGE).await?;
        store.clear_faults();
        self.refuses(&mut copy).await?;

        if self.rng.random() {
            self.machine.stop();
            self.machine.ended().await?.context("stop the Writer")?;
        }
        self.machine.crash(Crash::Kill);
        copy.crash(Crash::Kill);
        copy.start();
        self.refuses(&mut copy).await?;
        self.machine.start();
        self.end_of(ORDERS).await?;
        self.keeps_objects()
    }

    /// Waits until the Writer of a copied volume has refused to start.
    async fn refuses(&mut self, copy: &mut Machine) -> anyhow::Result<()> {
        let ended = self.meanwhile(REFUSED_WITHIN, "the copy is refused", copy.ended()).await?;
        let is_refused = matches!(ended, Err(replica::Error::Bucket(_)));
        ensure!(is_refused, "the Writer of the copy ended for another reason: {ended:?}");
        Ok(())
    }

    /// Waits until the application has accepted all records of a stream that it can process.
    async fn process(&mut self, stream: &str) -> anyhow::Result<()> {
        let end = self.end_of(stream).await?;
        let end = self.application.processable(end);
        let database = self.application.database();
        let processed = async move {
            while database.position(stream)?.is_none_or(|position| position < end) {
                sleep(admin::LOOK_EVERY).await;
            }
            Ok(())
        };
        let what = "an application that is slow or fails at a record has accepted what it can";
        self.meanwhile(PROCESSED_WITHIN, what, processed).await
    }
}

/// The volume is lost after at most so long.
const LOST_WITHIN: Duration = Duration::from_secs(2);

/// For so long a pusher would have time to push what it must not.
const HALTED_FOR: Duration = Duration::from_secs(3);

/// A recovery asks the Writer that is gone first.
const RECOVERED_WITHIN: Duration = Duration::from_secs(600);

impl World {
    /// Loses the volume while everything runs, and recovers the Writer.
    async fn lose_volume(&mut self) -> anyhow::Result<()> {
        for stream in STREAMS {
            let (network, recorder) = (self.network.clone(), Arc::clone(&self.recorder));
            let shipping = admin::ship(&network, stream, &recorder);
            self.meanwhile(SHIPPED_WITHIN, "a stream is shipped", shipping).await?;
        }
        self.load.allowance.add_permits(self.plan.records_per_step);
        let time = self.up_to(LOST_WITHIN);
        self.pass(time).await?;
        let known = objects::known(&self.machine)?.context("the Writer has no log")?;
        self.machine.crash(Crash::Kill);
        // They remember records that may be gone.
        (self.appenders, self.readers) = (JoinSet::new(), JoinSet::new());
        if self.plan.faults.contains(&Fault::Store) {
            let rates =
                FaultRates { fail_before: 150, timeout_after: 150, ..FaultRates::default() };
            self.machine.store.fail_at_random(rates, self.rng.random());
        }
        let recovering = self.machine.recover()?;
        let report = self.meanwhile(RECOVERED_WITHIN, "it is recovered", recovering).await?;
        self.machine.store.clear_faults();
        ensure!(report.is_complete(), "something is missing in the object store: {report:?}");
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
        // Rights and subscriptions are in snapshots only, and there may be none yet.
        self.found().await?;
        self.set_back_application(&loss).await?;
        loss.lines = self.recorder.lines().len();
        tracing::info!(?loss, "the Writer is recovered");
        self.loss = loss;
        self.start_appenders();
        self.start_readers();
        self.load.allowance.add_permits(self.plan.records_per_step);
        self.pass(LOST_WITHIN).await?;
        self.keeps_objects()
    }

    /// An application that has applied lost records gets no others before they are undone.
    async fn set_back_application(&mut self, loss: &Loss) -> anyhow::Result<()> {
        let database = self.application.database();
        let before = STREAMS.iter().map(|stream| database.position(stream));
        let before = before.collect::<anyhow::Result<Vec<_>>>()?;
        self.pass(HALTED_FOR).await?;
        for (stream, before) in STREAMS.iter().zip(before) {
            let cut = loss.cuts.get(*stream).copied().context("a stream is not recovered")?;
            if before > Some(cut) {
                let now = database.position(stream)?;
                ensure!(now == before, "an application at {before:?} of {stream} is at {now:?}");
                database.set_back(stream, cut);
            }
        }
        Ok(())
    }
}

/// After everything is mended, whatever was asked for is done within this time.
const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// An upload that hangs is given up after five minutes.
const SHIPPED_WITHIN: Duration = Duration::from_secs(400);

impl World {
    /// Judges the run.
    async fn judge(&mut self) -> anyhow::Result<Report> {
        self.taken_over().await?;
        self.end_load().await?;
        for stream in STREAMS {
            self.delivered(stream).await?;
            self.application.record_effects(stream, true)?;
        }
        self.read_all(&[ReadPath::Writer]).await?;
        // Nothing that was acknowledged may be in memory only.
        self.machine.crash(Crash::LostCache);
        self.machine.start();
        self.read_all(&[ReadPath::Writer]).await?;
        for stream in STREAMS {
            let (network, recorder) = (self.network.clone(), Arc::clone(&self.recorder));
            let shipping = admin::ship(&network, stream, &recorder);
            self.meanwhile(SHIPPED_WITHIN, "everything is shipped", shipping).await?;
        }
        self.forget_old_keks().await?;
        self.read_all(&[ReadPath::Chunks, ReadPath::Writer, ReadPath::Pusher]).await?;
        objects::verify(&self.machine).await?;
        self.keeps_objects()?;
        // Whether enough happened is judged over many runs.
        let least = Least { acknowledged_records: 0, sealed_chunks: 0, faults: BTreeMap::new() };
        Ok(check(&self.loss.forget(&self.recorder.lines()), &least)?)
    }

    /// Where the pusher of an Exclusive stream has gone, that of another pod goes on with all streams.
    async fn taken_over(&mut self) -> anyhow::Result<()> {
        if !self.plan.is_exclusive || self.plan.pods < 2 {
            return Ok(());
        }
        let pushes = self.application.pushes().clone();
        let gone = pushes.last(ORDERS).unwrap_or(0);
        self.end_pusher(gone);
        let other = usize::from(gone == 0);
        let before = STREAMS.map(|stream| pushes.accepted(stream, other));
        let taking_over = async {
            while STREAMS.iter().zip(before).any(|(one, old)| pushes.accepted(one, other) <= old) {
                sleep(admin::LOOK_EVERY).await;
            }
            Ok(())
        };
        self.meanwhile(HEALED_WITHIN, "another pod takes over", taking_over).await?;
        self.keeps_leases()?;
        self.pushers.get_mut(gone).map_or(Ok(()), Pusher::start)
    }

    /// Once the Writer says that nothing needs the older keys, all goes on without them.
    async fn forget_old_keks(&mut self) -> anyhow::Result<()> {
        let keks = self.machine.key_file.keks()?;
        if keks.ids().count() == 1 {
            return Ok(());
        }
        let network = self.network.clone();
        let rotated = admin::rotated(&network, keks.newest_id());
        self.meanwhile(SHIPPED_WITHIN, "nothing needs the older keys", rotated).await?;
        self.machine.key_file.forget_old()?;
        self.machine.crash(Crash::Kill);
        self.machine.start();
        Ok(())
    }

    async fn end_load(&mut self) -> anyhow::Result<()> {
        self.load.stop.cancel();
        let end = Instant::now() + HEALED_WITHIN;
        while !self.appenders.is_empty() {
            ensure!(Instant::now() < end, "the appenders do not end");
            self.pass(admin::LOOK_EVERY).await?;
        }
        // An append that nobody waits for any more may still arrive.
        self.pass(admin::LOOK_EVERY).await
    }

    /// Waits until the Writer serves, and says where a stream ends.
    async fn end_of(&mut self, stream: &str) -> anyhow::Result<u64> {
        let network = self.network.clone();
        let info = admin::info_of_stream(&network, stream);
        Ok(self.meanwhile(HEALED_WITHIN, "the Writer answers", info).await?.next_offset)
    }

    /// Waits until the application has all of a stream.
    async fn delivered(&mut self, stream: &str) -> anyhow::Result<()> {
        let end = self.end_of(stream).await?;
        let database = self.application.database();
        let delivered = async move {
            while database.position(stream)? != Some(end) {
                sleep(admin::LOOK_EVERY).await;
            }
            Ok(())
        };
        self.meanwhile(HEALED_WITHIN, "everything is pushed", delivered).await
    }

    /// Reads every stream by these ways.
    async fn read_all(&mut self, paths: &[ReadPath]) -> anyhow::Result<()> {
        for stream in STREAMS {
            self.end_of(stream).await?;
            let source = self.source(stream);
            for path in paths {
                let reading = source.complete(*path);
                self.meanwhile(HEALED_WITHIN, "a read ends", reading).await?;
            }
        }
        Ok(())
    }
}
