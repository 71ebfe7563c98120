//! Raises the shards of a subscription from 1 to 16 while everything around them fails.
//!
//! Two pods share one database. In Broadcast they compete for every shard, so that each is outdated
//! all the time. Requests are lost, late and doubled, processes die, a pusher is cut off from the
//! Writer, and the database is restored to any earlier state. Each run also has two [`Disaster`]s.
//! Each raise comes with skips. The [`checker`] runs after every commit, and in the end every record
//! must be applied or skipped, also in a replay of the whole stream.
//!
//! The administrator follows the runbook: no late request arrives between the undo and the move, and
//! a backup from before a recovery is restored only while no request is on its way.

mod checker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use pyramid_e2e::history::{HistoryLine, HistoryRecorder, RECORD_KEYS};
use pyramid_protocol::PositionToken;
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_protocol::pb::v1::{
    DeliveryMode, Position, PushState, PutSubscription, Skip, StatusRequest, StreamStatus,
};
use pyramid_runtime::net::channel;
use pyramid_writer::recover::Options;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout};

use self::checker::ShardChecker;
use super::admin::{self, ORDERS, POLL_INTERVAL};
use super::application::{ApplicationDefect, SimApplication};
use super::database::{SimDatabase, Tables, Transaction, is_split_marker};
use super::machine::{CrashKind, SimMachine};
use super::network::{Host, SimNetwork};
use super::plan::{SimPlan, WriterSizes};
use super::pusher::{self, PODS_MAX, SimPusher, local_address};
use super::recovery_point::archive_end;
use super::replicas::SimReplicaSet;
use super::requests::RequestMode;

/// The interval of the appends under faults, and their largest size.
const TICK: Duration = Duration::from_millis(300);
const APPEND_RECORDS_MAX: u64 = 12;

/// The number of ticks after each fault, and of faults between two changes.
const TICKS_PER_FAULT: usize = 3;
const FAULTS_PER_PHASE: usize = 4;

/// The number of future offsets within which the skips of a raise end. A phase appends more.
const SKIP_REACH: u64 = 36;

/// The time in which slow responses arrive, and each idle pusher checks its positions.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// The time in which the pushers store the positions that they had reached in a lost Writer.
const DELIVERY_TIME: Duration = Duration::from_secs(10);

/// The time limit for each wait without faults, and for the whole run.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const RUN_TIMEOUT: Duration = Duration::from_secs(900);

/// What the runs must have gone through to prove anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShardEvent {
    Split,
    /// A restore has undone a split.
    RestoredSplit,
    /// A late request has applied records.
    LatePush,
    /// A split marker has refused a late request.
    LatePushOnSplitMarker,
    /// A split marker has refused a running pusher.
    OutdatedPusher,
    /// Some shards were past the safe offset, and the others were not.
    PartialHalt,
    /// One move has ended a halt.
    Move,
    /// A late request with records of a lost epoch has met a position in the new one.
    FencedPush,
    /// The database had more shards than the recovered Writer.
    LostRaise,
    /// A skip of this kind has covered a record that was appended after every pusher had the skip.
    SkippedRecord,
    SkippedRange,
    SkippedKey,
}

impl ShardEvent {
    pub(crate) const ALL: [Self; 12] = [
        Self::Split,
        Self::RestoredSplit,
        Self::LatePush,
        Self::LatePushOnSplitMarker,
        Self::OutdatedPusher,
        Self::PartialHalt,
        Self::Move,
        Self::FencedPush,
        Self::LostRaise,
        Self::SkippedRecord,
        Self::SkippedRange,
        Self::SkippedKey,
    ];
}

/// A run that upheld all invariants.
#[derive(PartialEq, Eq)]
pub(crate) struct ShardReport {
    pub(crate) events: BTreeMap<ShardEvent, u64>,
    history: Vec<HistoryLine>,
}

#[derive(Clone, Copy, Debug)]
enum ShardFault {
    KillPusher,
    KillApplication,
    KillWriter,
    BrokenConnection,
    /// A pusher cannot reach the Writer until the phase ends.
    CutOff,
    Restore,
}

/// A phase has some of these faults. Restores are the hardest, so they are the most frequent.
const FAULTS: [ShardFault; 7] = [
    ShardFault::KillPusher,
    ShardFault::KillApplication,
    ShardFault::KillWriter,
    ShardFault::BrokenConnection,
    ShardFault::CutOff,
    ShardFault::Restore,
    ShardFault::Restore,
];

/// A loss of the Writer's volume, and of the records that were not yet in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disaster {
    /// Some shards have applied lost records. The number is raised during the halt, and a backup
    /// from that halt is restored after it.
    PartlyApplied,
    /// The lost records exist only in late requests.
    InFlight,
    /// The pushers outlive the Writer, which also loses a raise.
    PushersSurvive,
}

struct ShardSimulation {
    network: SimNetwork,
    writer: SimReplicaSet,
    pushers: Vec<SimPusher>,
    application: SimApplication,
    database: SimDatabase,
    checker: Arc<Mutex<ShardChecker>>,
    mode: DeliveryMode,
    shards: u32,
    /// The generation of the subscription.
    generation: u64,
    /// The skips of all epochs, without moves.
    skips: Vec<Skip>,
    stream_id: u64,
    epoch: u64,
    next_number: u64,
    /// The requests of this epoch that may still arrive, any number of times.
    late: Vec<Transaction>,
    /// The states of the database in this epoch.
    backups: Vec<Tables>,
    events: BTreeMap<ShardEvent, u64>,
    rng: StdRng,
}

/// Runs the simulation for this seed.
pub(super) async fn shards(seed: u64) -> anyhow::Result<ShardReport> {
    let recorder = Arc::new(HistoryRecorder::start());
    let mut run = ShardSimulation::start(seed, &recorder).await?;
    let ended = timeout(RUN_TIMEOUT, Box::pin(run.run(seed))).await;
    if let Err(error) = ended.context("the Writer is unavailable").flatten() {
        let positions = run
            .database
            .read(|tables| tables.positions.clone())
            .unwrap_or_default();
        let reports = run.reports().await?;
        return Err(error.context(format!("with {positions:?} and {reports:?}")));
    }
    let counts = run.database.counts();
    let late = run
        .events
        .get(&ShardEvent::LatePushOnSplitMarker)
        .copied()
        .unwrap_or(0);
    run.events.insert(ShardEvent::Split, counts.splits);
    run.events
        .insert(ShardEvent::OutdatedPusher, counts.refused_by_marker - late);
    Ok(ShardReport {
        events: run.events,
        history: recorder.lines(),
    })
}

impl ShardSimulation {
    async fn start(seed: u64, recorder: &Arc<HistoryRecorder>) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let plan = SimPlan::random(&mut rng);
        let network = SimNetwork::new(rng.random(), plan.latency_max);
        // After a restore, the shards read from chunks.
        let sizes = WriterSizes {
            chunk_age: Duration::from_secs(5),
            ..plan.sizes
        };
        let machine = SimMachine::new(&sizes, &network, rng.random())?;
        let mut writer = SimReplicaSet::new(machine, 1, &network)?;
        writer[0].start();
        let mode = if seed.is_multiple_of(2) {
            DeliveryMode::Exclusive
        } else {
            DeliveryMode::Broadcast
        };
        admin::bootstrap_with(&network, mode, &[ORDERS], &[]).await?;
        let stream = admin::stream_info(&network, ORDERS).await?;

        let mut application = SimApplication::new(recorder, &network, rng.random());
        let database = application.database();
        let checker = Arc::new(Mutex::new(ShardChecker::new()));
        let shared = Arc::clone(&checker);
        database.set_invariant(Box::new(move |tables: &Tables| shared.lock().check(tables)));
        application.start();
        let pusher = |pod| {
            SimPusher::new(
                pod,
                writer.addresses(),
                &network,
                &writer.store,
                rng.random(),
            )
        };
        let mut pushers: Vec<_> = (0..PODS_MAX).map(pusher).collect();
        pushers.iter_mut().try_for_each(SimPusher::start)?;
        Ok(Self {
            network,
            writer,
            pushers,
            application,
            database,
            checker,
            mode,
            shards: 1,
            generation: 1,
            skips: Vec::new(),
            stream_id: stream.stream_id,
            epoch: stream.epoch,
            next_number: 0,
            late: Vec::new(),
            backups: Vec::new(),
            events: BTreeMap::new(),
            rng,
        })
    }

    async fn run(&mut self, seed: u64) -> anyhow::Result<()> {
        // Every backup before the first split has records, so that no split at offset 0 hides a bug.
        self.append(APPEND_RECORDS_MAX).await?;
        self.settle().await?;
        self.inject_faults().await?;
        Box::pin(self.raise_at_rejection(2, Some(0))).await?;
        self.inject_faults().await?;
        // `None` is a raise without a disaster.
        let (other, factor) = if seed % 4 < 2 {
            (Disaster::InFlight, 4)
        } else {
            (Disaster::PushersSurvive, 2)
        };
        let mut changes = [None, Some(Disaster::PartlyApplied), Some(other)];
        changes.shuffle(&mut self.rng);
        for change in changes {
            if let Some(disaster) = change {
                Box::pin(self.outlast(disaster))
                    .await
                    .with_context(|| format!("{disaster:?}"))?;
            } else {
                Box::pin(self.raise_at_rejection(factor, None)).await?;
            }
            self.inject_faults().await?;
        }
        self.settle().await?;
        let binding = self.checker.lock().binding_skips();
        for kind in binding {
            self.count(kind, true);
        }
        Box::pin(self.replay()).await
    }

    /// Replays the stream into an empty database, which must get no record that any skip covers.
    async fn replay(&mut self) -> anyhow::Result<()> {
        while !self.has_raise_arrived().await? {
            self.advance(TICK).await?;
        }
        self.database.restore(Tables::default());
        self.checker.lock().forbid_covered();
        self.settle().await
    }

    fn count(&mut self, event: ShardEvent, has_happened: bool) {
        *self.events.entry(event).or_default() += u64::from(has_happened);
    }

    /// Advances the clock. Fails if a program exits or an invariant is violated.
    async fn advance(&mut self, time: Duration) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            ended = self.writer.wait_for_exit() => bail!("the Writer exited: {:?}", ended?),
            ended = pusher::wait_for_exit(&mut self.pushers) => ended?,
            () = sleep(time) => {}
        }
        self.database.read(|_| ())
    }

    async fn wait_for(
        &mut self,
        what: &str,
        mut is_reached: impl FnMut(&mut Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + WAIT_TIMEOUT;
        while !is_reached(self)? {
            ensure!(Instant::now() < end, "{what}: not within {WAIT_TIMEOUT:?}");
            self.advance(POLL_INTERVAL).await?;
        }
        Ok(())
    }

    /// Appends this many records. No fault starts during an append, so each has a known outcome.
    async fn append(&mut self, count: u64) -> anyhow::Result<()> {
        let is_unconfirmed = self.checker.lock().has_unconfirmed_skips();
        if is_unconfirmed && self.has_raise_arrived().await? {
            self.checker.lock().confirm_skips();
        }
        // The gap varies the order of the keys.
        let first = self.next_number + self.rng.random_range(0..8_u64);
        self.next_number = first + count;
        let end = self.checker.lock().append(first..self.next_number);
        loop {
            if let Ok(next) = admin::append(&self.network, ORDERS, first..first + count, 16).await {
                ensure!(next == end, "the stream ends at {next} instead of {end}");
                return Ok(());
            }
            self.advance(POLL_INTERVAL).await?;
        }
    }

    /// Declares the subscription with its current shards and skips, and with these moves.
    async fn declare(&mut self, moves: Vec<Skip>) -> anyhow::Result<()> {
        let mut skips = [moves, self.skips.clone()].concat();
        // A move replaces a skip at its position, whose records are lost.
        skips.sort_by_key(Skip::sort_key);
        skips.dedup_by_key(|skip| skip.sort_key());
        self.generation += 1;
        let plain = admin::subscription(self.mode, &[ORDERS], self.generation);
        admin::declare(
            &self.network,
            PutSubscription {
                shards: self.shards,
                skips,
                ..plain
            },
        )
        .await
    }

    /// Adds a skip to the next declaration, unless there is one at this position with this key.
    fn add_skip(&mut self, offset: u64, to_offset: u64, key: &'static str) {
        let at = Some(Position {
            stream_id: self.stream_id,
            epoch: self.epoch,
            offset,
        });
        let stream = ORDERS.to_owned();
        let key = key.into();
        let skip = Skip {
            stream,
            at,
            to_offset,
            key,
            ..Skip::default()
        };
        if self
            .skips
            .iter()
            .all(|other| other.sort_key() != skip.sort_key())
        {
            self.checker.lock().add_skip(skip.clone());
            self.skips.push(skip);
        }
    }

    /// Raises the number of shards, and skips records around the end of the stream and after it.
    async fn raise(&mut self, factor: u32) -> anyhow::Result<()> {
        self.shards *= factor;
        tracing::info!(shards = self.shards, "raising the number of shards");
        let end = self.checker.lock().next_offset();
        let reach = end + SKIP_REACH;
        let length = self.rng.random_range(2..=6_u64);
        self.add_skip(end - length, end + length, "");
        self.add_skip(reach - 2 * length, 0, "");
        self.add_skip(reach - length, reach, "");
        for _ in 0..3 {
            // The first key is empty, which would skip all keys.
            let key = RECORD_KEYS[self.rng.random_range(1..RECORD_KEYS.len())];
            self.add_skip(end - APPEND_RECORDS_MAX, reach, key);
        }
        self.declare(Vec::new()).await
    }

    /// Raises the number while a rejected record halts its shard, and skips it during the splits.
    async fn raise_at_rejection(
        &mut self,
        factor: u32,
        cut_off: Option<usize>,
    ) -> anyhow::Result<()> {
        self.append(APPEND_RECORDS_MAX).await?;
        let end = self.checker.lock().next_offset();
        let offset = end + self.rng.random_range(0..APPEND_RECORDS_MAX);
        self.application
            .set_defect(ApplicationDefect::RejectedRecord(offset));
        self.append(APPEND_RECORDS_MAX).await?;
        let is_halted = |report: &StreamStatus| report.state() == PushState::HaltedRejected;
        self.wait_for_report("the rejection halts", |it| is_halted(it).then_some(()))
            .await?;
        if let Some(pod) = cut_off {
            self.cut_off(pod);
        }
        self.raise(factor).await?;
        let time = POLL_INTERVAL.mul_f64(self.rng.random_range(0.0..1.0));
        self.advance(time).await?;
        self.add_skip(offset, 0, "");
        self.declare(Vec::new()).await
    }

    /// Returns whether every pusher runs the current shards, and so has the skips of their raise.
    async fn has_raise_arrived(&self) -> anyhow::Result<bool> {
        let mut reports = Box::pin(self.reports()).await?;
        reports.retain(|report| report.shard.is_some_and(|shard| shard.count == self.shards));
        Ok(reports.len() == PODS_MAX * self.shards as usize)
    }

    /// Ends all faults, and waits until the database has all records and all shards, in this epoch.
    async fn settle(&mut self) -> anyhow::Result<()> {
        self.network.heal();
        self.application.requests().set_mode(RequestMode::Reliable);
        self.wait_for("every record is applied", |run| {
            run.database.read(|tables| {
                run.checker.lock().is_complete(tables)
                    && tables.open_positions().count() == run.shards as usize
                    && tables
                        .open_positions()
                        .all(|position| position.epoch == run.epoch)
            })
        })
        .await?;
        self.advance(QUIET_PERIOD).await
    }

    /// Runs one phase of faults under load.
    async fn inject_faults(&mut self) -> anyhow::Result<()> {
        self.application.requests().set_mode(RequestMode::Lossy);
        self.backups.push(self.database.read(Tables::clone)?);
        let mut faults = FAULTS;
        faults.shuffle(&mut self.rng);
        for fault in faults.into_iter().take(FAULTS_PER_PHASE) {
            let pod = self.rng.random_range(0..PODS_MAX);
            tracing::info!(?fault, pod, "injecting fault");
            match fault {
                ShardFault::KillPusher => self.pushers[pod].start()?,
                ShardFault::KillApplication => self.application.kill_pod(pod),
                ShardFault::KillWriter => {
                    self.writer.restart(CrashKind::Kill);
                    admin::stream_info(&self.network, ORDERS).await?;
                }
                ShardFault::BrokenConnection => {
                    self.network.break_random_connection();
                }
                ShardFault::CutOff => self.cut_off(pod),
                ShardFault::Restore => self.restore()?,
            }
            for _ in 0..TICKS_PER_FAULT {
                self.tick().await?;
            }
            if matches!(fault, ShardFault::KillApplication) {
                self.application.start_pod(pod);
            }
        }
        self.network.heal();
        Ok(())
    }

    fn cut_off(&self, pod: usize) {
        self.network.partition(Host::Pusher(pod), Host::Writer(0));
    }

    /// Restores any backup of this epoch, even one that is newer than the last restore, or none.
    fn restore(&mut self) -> anyhow::Result<()> {
        let is_lost = self.database.counts().splits > 0 && self.rng.random_ratio(1, 5);
        let backup = self.backups.choose(&mut self.rng).filter(|_| !is_lost);
        let backup = backup.cloned().unwrap_or_default();
        let positions = self.database.read(|tables| tables.positions.len())?;
        self.count(
            ShardEvent::RestoredSplit,
            positions > backup.positions.len().max(1),
        );
        self.database.restore(backup);
        Ok(())
    }

    /// Appends, lets a recent late request and any other one arrive, and takes a backup.
    async fn tick(&mut self) -> anyhow::Result<()> {
        let count = self.rng.random_range(1..=APPEND_RECORDS_MAX);
        self.append(count).await?;
        let time = TICK.mul_f64(self.rng.random_range(0.0..1.0));
        self.advance(time).await?;
        self.collect_late()?;
        let chosen = [
            self.late.last().cloned(),
            self.late.choose(&mut self.rng).cloned(),
        ];
        for push in chosen.iter().flatten() {
            self.deliver(push);
        }
        self.backups.push(self.database.read(Tables::clone)?);
        self.advance(TICK - time).await
    }

    fn collect_late(&mut self) -> anyhow::Result<()> {
        for push in self.application.requests().take_late() {
            self.late.push(Transaction::parse(push)?);
        }
        Ok(())
    }

    /// Lets a late request arrive.
    fn deliver(&mut self, push: &Transaction) {
        let result = self.database.commit(push);
        let has_records = !push.records.is_empty();
        let stored = result.err().flatten();
        let is_fenced = stored.is_some_and(|stored| stored.epoch > push.next.epoch);
        self.count(ShardEvent::LatePush, result.is_ok() && has_records);
        self.count(
            ShardEvent::LatePushOnSplitMarker,
            stored.is_some_and(is_split_marker),
        );
        self.count(ShardEvent::FencedPush, is_fenced && has_records);
    }

    /// Returns a late request whose records would be applied now.
    fn applicable_late(&mut self) -> anyhow::Result<Option<Transaction>> {
        self.collect_late()?;
        let applies = |push: &&Transaction| {
            !push.records.is_empty() && self.database.stored(&push.cursor) == push.base
        };
        Ok(self.late.iter().find(applies).cloned())
    }

    /// Loses records in a recovery, and brings the application into the new epoch.
    async fn outlast(&mut self, disaster: Disaster) -> anyhow::Result<()> {
        tracing::info!(?disaster, "losing the volume");
        self.settle().await?;
        let index = self
            .writer
            .committed_state()?
            .context("no log")?
            .next_index();
        self.append(APPEND_RECORDS_MAX).await?;
        self.wait_for("the log is archived", |run| {
            Ok(archive_end(&run.writer.store)? > index)
        })
        .await?;
        self.settle().await?;
        let bucket = self.writer.store.objects();

        self.append_and_crash(disaster).await?;
        let store = Arc::clone(&self.writer.store);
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
        let safe_offset = stream
            .context("the stream is not recovered")?
            .next_offset
            .get();
        self.checker.lock().end_epoch(self.epoch, safe_offset);
        self.writer[0].start();
        self.epoch = admin::stream_info(&self.network, ORDERS).await?.epoch;

        if disaster == Disaster::PushersSurvive {
            let is_halted =
                |report: &StreamStatus| report.state() == PushState::HaltedShardMismatch;
            self.wait_for_report("the lost raise halts", |it| is_halted(it).then_some(()))
                .await?;
            self.count(ShardEvent::LostRaise, true);
            self.declare(Vec::new()).await?;
        } else {
            self.pushers.iter_mut().try_for_each(SimPusher::start)?;
        }
        if disaster == Disaster::PartlyApplied {
            self.advance(QUIET_PERIOD).await?;
            let backup = self.database.read(Tables::clone)?;
            // One more shard may get past the safe offset, so the pusher must name another range.
            if self.shards > 2
                && let Some(push) = self.applicable_late()?
            {
                self.deliver(&push);
            }
            self.raise(2).await?;
            self.enter_epoch(safe_offset).await?;
            self.database.restore(backup);
        }
        self.enter_epoch(safe_offset).await
    }

    /// Appends the records that will be lost, and kills the Writer.
    async fn append_and_crash(&mut self, disaster: Disaster) -> anyhow::Result<()> {
        if disaster == Disaster::PushersSurvive {
            self.raise(2).await?;
            self.append(APPEND_RECORDS_MAX).await?;
            self.settle().await?;
            self.writer[0].crash(CrashKind::Kill);
            return self.advance(DELIVERY_TIME).await;
        }
        self.application.requests().set_mode(RequestMode::Stalled);
        self.append(APPEND_RECORDS_MAX).await?;
        self.wait_for("records are pushed", |run| {
            Ok(run.applicable_late()?.is_some())
        })
        .await?;
        self.writer[0].crash(CrashKind::Kill);
        self.pushers.iter_mut().for_each(SimPusher::kill);
        self.advance(POLL_INTERVAL).await?;
        self.application.requests().set_mode(RequestMode::Reliable);
        if disaster == Disaster::PartlyApplied {
            let push = self
                .applicable_late()?
                .context("the late request is gone")?;
            self.deliver(&push);
        }
        Ok(())
    }

    /// Ends the halt, if there is one, and lets the late requests of the old epoch arrive.
    async fn enter_epoch(&mut self, safe_offset: u64) -> anyhow::Result<()> {
        // The shards without this record have no reason of their own to store the new epoch.
        self.append(1).await?;
        let past = self
            .database
            .read(|tables| self.checker.lock().unsafe_positions(tables))?;
        if !past.is_empty() {
            self.undo_and_move(&past, safe_offset).await?;
        }
        self.wait_for("a record of the new epoch is applied", |run| {
            run.database
                .read(|tables| tables.applied_epoch == run.epoch)
        })
        .await?;
        self.collect_late()?;
        for push in std::mem::take(&mut self.late) {
            self.deliver(&push);
        }
        self.declare(Vec::new()).await?;
        self.backups.clear();
        self.settle().await
    }

    /// Follows the message of the halt, which must name one move for all of these positions.
    async fn undo_and_move(&mut self, past: &[Position], safe_offset: u64) -> anyhow::Result<()> {
        let open = self
            .database
            .read(|tables| tables.open_positions().count())?;
        self.count(ShardEvent::PartialHalt, past.len() < open);
        // Every shard has work now, and must still wait.
        self.append(APPEND_RECORDS_MAX).await?;
        self.advance(QUIET_PERIOD).await?;
        let suggested_move = |report: &StreamStatus| {
            let skip = parse_move(&report.message)?;
            let at = skip.at?;
            let end = skip.end_offset();
            let is_moved =
                |it: &Position| it.epoch == at.epoch && (at.offset..end).contains(&it.offset);
            (report.state() == PushState::HaltedEpochChanged && past.iter().all(is_moved))
                .then_some(skip)
        };
        let skip = self
            .wait_for_report("the halt names one move", suggested_move)
            .await?;
        self.database.undo(ORDERS, safe_offset);
        // Like the CLI, give each move its own reason. A move that returns unchanged is not made again.
        let reason = format!("{} ({})", skip.reason, self.generation);
        self.declare(vec![Skip { reason, ..skip }]).await?;
        self.count(ShardEvent::Move, true);
        Ok(())
    }

    /// Waits until `find` returns a value for the status of any shard in any pod.
    async fn wait_for_report<T>(
        &mut self,
        what: &str,
        find: impl Fn(&StreamStatus) -> Option<T>,
    ) -> anyhow::Result<T> {
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(found) = self.reports().await?.iter().find_map(&find) {
                return Ok(found);
            }
            ensure!(Instant::now() < end, "{what}: not within {WAIT_TIMEOUT:?}");
            self.advance(TICK).await?;
        }
    }

    /// Returns the status of each shard in each pusher that is running.
    async fn reports(&self) -> anyhow::Result<Vec<StreamStatus>> {
        let mut reports = Vec::new();
        for pod in 0..PODS_MAX {
            let channel = channel(self.network.connector(Host::Clients), &local_address(pod))?;
            if let Ok(status) = LocalClient::new(channel).status(StatusRequest {}).await {
                reports.extend(status.into_inner().streams);
            }
        }
        Ok(reports)
    }
}

/// Returns the skip that the `pyramid sub move` command in a message would add.
fn parse_move(message: &str) -> Option<Skip> {
    let command = message
        .split('`')
        .find(|quoted| quoted.starts_with("pyramid sub move "))?;
    let value = |flag: &str| command.split(' ').skip_while(|word| *word != flag).nth(1);
    let position = |flag: &str| {
        Some(Position::from(
            value(flag)?.parse::<PositionToken>().ok()?.0,
        ))
    };
    let through = value("--through").map(str::parse::<u64>).transpose().ok()?;
    Some(Skip {
        stream: value("--stream")?.to_owned(),
        at: Some(position("--from")?),
        resume_at: Some(position("--to")?),
        to_offset: through.map_or(0, |offset| offset + 1),
        reason: "the lost records are undone".to_owned(),
        ..Skip::default()
    })
}
