//! Moves a Writer back and forth between two regions, in disasters and in planned moves.
//!
//! With even seeds the regions share a bucket, and with odd ones each has its own, with a lagging
//! [`replication`]. The pushers of both regions deliver to the same [`consumers`]. After each
//! [`Incident`], the run is compared with the model of its [`histories`]:
//!
//! - A consumer is halted if it has a position that the current history lacks, and otherwise exact.
//! - A recovery from a shared bucket loses no position of an archived-only consumer.
//! - The stream has every acknowledged record below the safe offsets, and all after a planned move.
//! - The new Writer keeps archiving, and the old one is fenced by a descendant, but not by a sibling.
//! - Each acknowledged record of a fenced Writer is in the new history or its bucket, or is reported.
//! - A lost record that has reached the bucket can be salvaged for the rest of the run.
//! - The [`erasures`] that a bucket knows of stay in effect, and no other record is erased.
//! - All records stay readable while the [`keys`] are rotated, and no leaked key opens a later one.
//! - An at-least-once [`endpoint`] gets each record in order per key, under an id of its own.

mod checks;
mod consumers;
mod endpoint;
mod erasures;
mod events;
mod histories;
mod keys;
mod region;
mod relay;
mod replication;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use pyramid_protocol::ExitCode;
use pyramid_protocol::pb::v1::{DeliveryMode, Position, SetDrainedRequest, Skip};
use pyramid_runtime::Clock as _;
use pyramid_state::State;
use pyramid_storage::{MemoryStore, ObjectKey};
use pyramid_writer::recover::{Error, Loss, Options, RecoveryReport};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout};

use self::consumers::{ConsumerKind, PARKED, SimConsumer};
use self::endpoint::RegionEndpoint;
use self::erasures::{Erasures, KnownLog, Selector};
pub(crate) use self::events::{RegionEvent, RegionEvents};
use self::histories::Histories;
use self::region::{APPEND_INTERVAL, Region};
use self::relay::RELAYED;
use self::replication::{BucketReplication, LAG_MAX};
use super::admin::{self, CLUSTER_ID, ORDERS, POLL_INTERVAL};
use super::leaks::LeakedKeys;
use super::machine::{CrashKind, KeyFile, SimMachine, StoreStall};
use super::{objects, pusher};

/// The duration of a fault or a phase of load. It exceeds an election and an archive interval.
const PHASE_TIME: Duration = Duration::from_secs(3);

/// The interval at which the consumers are compared with the streams.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time limit for each wait, and for the whole run.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const RUN_TIMEOUT: Duration = Duration::from_secs(1_800);

#[derive(Clone, Copy, Debug)]
enum Incident {
    /// The active region loses power, and returns after the failover.
    Outage,
    /// The old Writer keeps running and uploading during the failover.
    TakeOver,
    /// The old Writer keeps running, but its uploads hang until the failover has ended.
    Isolation,
    /// The Writer is recovered in its own region, whose pusher keeps running.
    LostVolumes,
    /// A failover is given up, and the first region is recovered from its own bucket.
    AbandonedFailover,
    PlannedMove,
}

/// A fault of the active region shortly before an incident.
#[derive(Clone, Copy, Debug)]
enum RegionFault {
    KillLeader,
    RestartAll,
    KillPusher,
    StalledStore,
}

struct RegionSimulation {
    regions: [Region; 2],
    /// The index of the region with the current history.
    active: usize,
    /// The replication between the buckets, or `None` if the regions share one.
    replication: Option<BucketReplication>,
    consumers: Vec<SimConsumer>,
    histories: Arc<Mutex<Histories>>,
    erasures: Arc<Mutex<Erasures>>,
    endpoint: Arc<Mutex<RegionEndpoint>>,
    leaked: LeakedKeys,
    events: RegionEvents,
    rng: StdRng,
}

/// Runs the simulation for this seed.
pub(super) async fn regions(seed: u64) -> anyhow::Result<RegionEvents> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut stores = [(); 2].map(|()| Arc::new(MemoryStore::new()));
    let mut replication = None;
    let mut incidents = vec![Incident::PlannedMove];
    let mut kinds = vec![
        ConsumerKind::Live,
        ConsumerKind::Endpoint,
        ConsumerKind::Archived,
        ConsumerKind::Relay,
        ConsumerKind::Downstream,
    ];
    if seed.is_multiple_of(2) {
        stores[1] = Arc::clone(&stores[0]);
        incidents.extend([
            Incident::Outage,
            Incident::TakeOver,
            Incident::Isolation,
            Incident::LostVolumes,
        ]);
        kinds.extend([
            ConsumerKind::ArchivedShards,
            ConsumerKind::Parking,
            ConsumerKind::Latest,
            ConsumerKind::Skipping,
        ]);
    } else {
        replication = Some(BucketReplication::start(stores.clone(), rng.random()));
        let failover = if seed % 4 == 1 {
            Incident::Outage
        } else {
            Incident::TakeOver
        };
        incidents.extend([failover, Incident::AbandonedFailover]);
        kinds.push(ConsumerKind::LiveShards);
    }
    incidents.shuffle(&mut rng);
    let consumers: Vec<_> = kinds.into_iter().map(SimConsumer::new).collect();
    let endpoint = Arc::new(Mutex::new(RegionEndpoint::new(rng.random())));
    let key_file = KeyFile::new(rng.random())?;
    // A Writer with a small orphan age lists the archive before each upload, so an isolated one would
    // not upload at all.
    let has_small_orphan_age = replication.is_some();
    let [east, west] = stores.map(|it| {
        Region::new(
            &it,
            &key_file,
            &consumers,
            &endpoint,
            has_small_orphan_age,
            rng.random(),
        )
    });
    let mut run = RegionSimulation {
        regions: [east?, west?],
        active: 0,
        replication,
        consumers,
        histories: Arc::new(Mutex::new(Histories::new())),
        erasures: Arc::default(),
        endpoint,
        leaked: LeakedKeys::default(),
        events: RegionEvents::new(),
        rng,
    };
    let ended = timeout(RUN_TIMEOUT, Box::pin(run.run(&incidents))).await;
    ended.context("the Writer is unavailable")??;
    Ok(run.events)
}

/// Returns the next offset of a stream.
fn end_of(state: &State, stream: &str) -> u64 {
    let found = state.streams().find(|it| it.name.as_str() == stream);
    found.map_or(0, |it| it.next.get())
}

impl RegionSimulation {
    async fn run(&mut self, incidents: &[Incident]) -> anyhow::Result<()> {
        let region = self.active_mut();
        region.start_writer();
        region.writer.bootstrap(DeliveryMode::Broadcast).await?;
        admin::bootstrap_with(
            &region.network,
            DeliveryMode::Broadcast,
            &admin::STREAMS,
            &[RELAYED, PARKED],
        )
        .await?;
        for index in 0..self.consumers.len() {
            self.declare(index, Vec::new()).await?;
        }
        self.active_mut().pusher.ensure_started()?;
        // The abandoned failover erases one of these records in each history.
        self.erasures.lock().spared_count = if self.replication.is_some() { 2 } else { 0 };
        self.expect_archiving().await?;
        self.repeat_an_event().await?;
        for (done, incident) in incidents.iter().enumerate() {
            let outlasted = Box::pin(self.outlast(*incident)).await;
            outlasted.with_context(|| format!("{incident:?} after {:?}", &incidents[..done]))?;
        }
        Box::pin(self.finish()).await.context("in the end")
    }

    /// Kills the pusher right after a 2xx, until it has lost one. That leaves at least two records.
    async fn repeat_an_event(&mut self) -> anyhow::Result<()> {
        self.start_producer(self.active);
        let end = Instant::now() + WAIT_TIMEOUT;
        while !self.endpoint.lock().has_repeats {
            ensure!(Instant::now() < end, "no kill has repeated an event");
            let count = self.endpoint.lock().acknowledged;
            self.wait_for("the endpoint acknowledges an event", |run| {
                Ok(run.endpoint.lock().acknowledged > count)
            })
            .await?;
            self.active_mut().pusher.start()?;
        }
        self.expect_archiving().await
    }

    async fn finish(&mut self) -> anyhow::Result<()> {
        // Only a small orphan age ends the hold after a recovery soon enough.
        if self.replication.is_some() {
            Box::pin(self.remove_old_keks()).await?;
            self.check_chunks().await?;
        }
        self.check_consumers().await?;
        self.check_rotation().await?;
        self.count_deliveries()
    }

    fn active(&self) -> &Region {
        &self.regions[self.active]
    }

    fn active_mut(&mut self) -> &mut Region {
        &mut self.regions[self.active]
    }

    /// Returns the index of the region that is not active.
    fn other(&self) -> usize {
        1 - self.active
    }

    fn count(&mut self, event: RegionEvent, has_happened: bool) {
        self.events.extend(has_happened.then_some(event));
    }

    fn start_producer(&mut self, region: usize) {
        self.regions[region].start_producer(&self.histories, &self.erasures);
    }

    /// Erases records of the active Writer, and returns as soon as that is acknowledged.
    async fn erase(&mut self, selector: Selector) -> anyhow::Result<()> {
        let client = self.active_mut().client();
        let history = self.active().history;
        let erasing = erasures::erase(&client, history, selector, &self.erasures, &mut self.rng);
        let erased = timeout(WAIT_TIMEOUT, Box::pin(erasing)).await;
        erased.context("an erasure")?
    }

    fn consumer(&self, kind: ConsumerKind) -> Option<usize> {
        self.consumers.iter().position(|it| it.kind == kind)
    }

    async fn declare(&mut self, consumer: usize, moves: Vec<Skip>) -> anyhow::Result<()> {
        let declaration = self.consumers[consumer].next_declaration(moves);
        admin::declare(&self.active().network, declaration).await
    }

    /// Advances the clock. Fails if a program of the active region exits.
    async fn advance(&mut self, time: Duration) -> anyhow::Result<()> {
        let Region { writer, pusher, .. } = self.active_mut();
        tokio::select! {
            biased;
            ended = writer.wait_for_exit() => bail!("a replica exited: {:?}", ended?),
            ended = pusher::wait_for_exit(slice::from_mut(pusher)) => ended,
            () = sleep(time) => Ok(()),
        }
    }

    async fn wait_for(
        &mut self,
        what: &str,
        is_reached: impl Fn(&Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + WAIT_TIMEOUT;
        while !is_reached(self)? {
            ensure!(
                Instant::now() < end,
                "{what}: not within {WAIT_TIMEOUT:?}, with the halts {:?}{}",
                self.active().halts().await,
                self.active().writer.describe()
            );
            self.advance(POLL_INTERVAL).await?;
        }
        Ok(())
    }

    /// Plays an incident to its end, at which only one Writer runs and no consumer is halted.
    async fn outlast(&mut self, incident: Incident) -> anyhow::Result<()> {
        self.approach(incident).await?;
        tracing::info!(?incident, region = self.active, "an incident starts");
        match incident {
            Incident::Outage | Incident::TakeOver | Incident::Isolation => {
                Box::pin(self.fail_over(incident)).await?;
            }
            Incident::LostVolumes => Box::pin(self.recover_in_place(self.active)).await?,
            Incident::AbandonedFailover => Box::pin(self.abandon_failover()).await?,
            Incident::PlannedMove => Box::pin(self.move_writer()).await?,
        }
        // The old pusher may have halted at the new epoch. If it lives, it must resume after a failback.
        let other = &mut self.regions[1 - self.active];
        if self.replication.is_some() {
            other.crash_writer();
        } else {
            other.lose_power();
        }
        self.expect_archiving().await?;
        self.check_consumers().await?;
        self.check_chunks().await?;
        self.check_rotation().await?;
        self.check_salvage().await?;
        self.end_halts().await
    }

    /// Runs load, a key rotation and a fault, and returns at a moment at which much is not archived.
    async fn approach(&mut self, incident: Incident) -> anyhow::Result<()> {
        if let Some(replication) = &self.replication {
            replication.back_up(self.active);
            self.advance(LAG_MAX - PHASE_TIME).await?;
        }
        self.start_producer(self.active);
        if let Some(index) = self.consumer(ConsumerKind::Skipping) {
            let info = admin::stream_info(&self.active().network, ORDERS).await?;
            self.consumers[index].skip_from(Position {
                stream_id: info.stream_id,
                epoch: info.epoch,
                offset: info.next_offset,
            });
            self.declare(index, Vec::new()).await?;
        }
        // The replicas notice a new key within seconds, so a late rotation may meet the incident.
        let rotates_late: bool = self.rng.random();
        if !rotates_late {
            self.rotate_keks()?;
        }
        self.inject_fault().await?;
        if rotates_late {
            self.rotate_keks()?;
        }
        // With a shorter time, the incident meets a new leader that has not archived yet.
        let time = PHASE_TIME.mul_f64(self.rng.random_range(0.0..2.0));
        self.advance(time).await?;
        if self.replication.is_some() && matches!(incident, Incident::Outage | Incident::TakeOver) {
            self.wait_for("the copy has a gap", Self::has_gap_in_copy)
                .await?;
        } else if matches!(incident, Incident::Outage | Incident::Isolation) {
            let parked = end_of(&self.active().state()?, PARKED);
            self.wait_for("a record is parked", |run| {
                Ok(end_of(&run.active().state()?, PARKED) > parked)
            })
            .await?;
        }
        if let Some(index) = self.consumer(ConsumerKind::Latest) {
            self.consumers[index].empty_database();
            self.wait_for("a consumer starts", |run| {
                Ok(run.consumers[index].has_started())
            })
            .await?;
        }
        Ok(())
    }

    /// Returns whether an archive object has overtaken another on its way to the copy.
    fn has_gap_in_copy(&self) -> anyhow::Result<bool> {
        let history = self.active().history;
        let copied = self.archive_of(self.other(), history)?;
        let mut stored = self.archive_of(self.active, history)?.into_keys();
        Ok(stored.any(|key| !copied.contains_key(&key) && Some(&key) < copied.keys().next_back()))
    }

    async fn inject_fault(&mut self) -> anyhow::Result<()> {
        let faults = [
            RegionFault::KillLeader,
            RegionFault::RestartAll,
            RegionFault::KillPusher,
            RegionFault::StalledStore,
        ];
        let fault = faults[self.rng.random_range(0..faults.len())];
        self.advance(APPEND_INTERVAL).await?;
        tracing::info!(?fault, "injecting fault");
        let region = self.active_mut();
        let leader = region.writer.leader().unwrap_or(0);
        match fault {
            RegionFault::KillLeader => region.writer[leader].crash(CrashKind::PowerCut),
            RegionFault::RestartAll => region.writer.restart(CrashKind::Kill),
            RegionFault::KillPusher => region.pusher.start()?,
            RegionFault::StalledStore => region.set_store_stall(StoreStall::All),
        }
        self.advance(PHASE_TIME).await?;
        self.active_mut().start_writer();
        self.active().set_store_stall(StoreStall::None);
        Ok(())
    }

    /// Recovers in the other region, and lets the old Writer run until it is fenced.
    async fn fail_over(&mut self, incident: Incident) -> anyhow::Result<()> {
        let old = self.active;
        let history = self.active().history;
        let late_archive = self.active().writer[0].late_archive().unwrap();
        let is_outage = matches!(incident, Incident::Outage);
        if is_outage {
            self.active_mut().lose_power();
        } else if matches!(incident, Incident::Isolation) {
            // The upload must be on its way, because it may time out before the recovery ends.
            late_archive.hold();
            self.wait_for("an upload starts", |_| Ok(late_archive.has_uploads()))
                .await?;
            self.active().set_store_stall(StoreStall::All);
        }
        self.replication.iter().for_each(BucketReplication::block);
        let options = Options {
            take_over: !is_outage || self.rng.random(),
            ..Options::default()
        };
        if is_outage {
            self.interrupt_recovery(self.other(), history).await?;
        }
        self.recover(self.other(), history, options).await?;

        let acknowledged = self.histories.lock().acknowledged_end(history);
        let archived = self.archive_of(self.active, history)?;
        if is_outage {
            self.regions[old].start_writer();
            self.regions[old].pusher.start()?;
            self.start_producer(old);
            // A replica is killed before, while or after it hands in its records.
            let time = POLL_INTERVAL.mul_f64(self.rng.random_range(0.0..4.0));
            self.advance(time).await?;
            let replica = &mut self.regions[old].writer[0];
            replica.crash(CrashKind::PowerCut);
            replica.start();
        }
        if matches!(incident, Incident::Isolation) {
            // The uploads succeed before their Writer can learn of the recovery.
            self.regions[old].set_store_stall(StoreStall::AllButPuts);
            late_archive.release();
        }
        self.replication.iter().for_each(|it| it.allow_uploads(old));
        // Until the new pusher stores its epoch, the databases accept what the old one delivers.
        self.advance(PHASE_TIME).await?;
        self.regions[old].set_store_stall(StoreStall::None);
        self.active_mut().pusher.ensure_started()?;
        if self.replication.is_some() {
            self.expect_archiving().await?;
        }
        self.active_mut().stop_producer();
        self.replication
            .iter()
            .for_each(|it| it.allow_uploads(self.active));
        self.regions[old].stop_producer();
        Box::pin(self.check_hand_in(old)).await?;

        let has_appended = self.histories.lock().acknowledged_end(history) > acknowledged;
        self.count(RegionEvent::AppendToOldWriter, has_appended);
        let late_upload = match self.replication {
            Some(_) => RegionEvent::ReplicatedLateUpload,
            None => RegionEvent::LateUpload,
        };
        let mut uploads = self.archive_of(self.active, history)?.into_keys();
        self.count(late_upload, uploads.any(|key| !archived.contains_key(&key)));
        Ok(())
    }

    /// Returns whether a replica of the region that is not active has noticed a recovery.
    async fn is_fenced(&mut self, region: usize) -> anyhow::Result<bool> {
        let writer = &mut self.regions[region].writer;
        if let Ok(exit) = timeout(Duration::ZERO, writer.wait_for_exit()).await {
            let error = exit?.1.err().context("an old replica has stopped")?;
            ensure!(
                [ExitCode::Fenced as u8, ExitCode::HandedIn as u8].contains(&error.exit_code()),
                "an old replica exited: {error:?}"
            );
            return Ok(true);
        }
        let mut members = writer.iter().filter_map(SimMachine::member);
        Ok(members.any(|member| member.consensus.fence().is_some()))
    }

    /// Creates two histories that have not seen each other, and then lets their objects meet.
    async fn abandon_failover(&mut self) -> anyhow::Result<()> {
        let first = self.active;
        let second = self.other();
        // Only the first region's own bucket has these erasures.
        self.erase(Selector::Spared).await?;
        self.erase(Selector::Offsets).await?;
        self.active_mut().lose_power();
        self.replication.iter().for_each(BucketReplication::block);
        self.recover(second, self.active().history, Options::default())
            .await?;
        self.active_mut().pusher.ensure_started()?;
        // Both histories will give the next generation of each stream's key another value.
        self.rotate_keks()?;
        self.end_halts().await?;
        self.expect_archiving().await?;
        self.check_consumers().await.context("after the failover")?;
        self.erase(Selector::Spared).await?;
        self.erase(Selector::Key).await?;
        self.active_mut().pusher.kill();
        let applied_end = end_of(&self.active().state()?, ORDERS);
        // The consumers stay in an epoch with the number that the first region takes next. This
        // recovery adds one with a higher number.
        self.recover_in_place(second).await?;
        self.expect_archiving().await?;
        self.active_mut().lose_power();

        self.recover_in_place(first).await?;
        self.regions[second].start_writer();
        // Only the epoch now shows that the consumers' offsets are not those of this stream.
        self.wait_for("the stream overtakes the consumers", |run| {
            Ok(end_of(&run.active().state()?, ORDERS) > applied_end)
        })
        .await?;
        self.active_mut().pusher.ensure_started()?;
        self.check_consumers().await.context("after the return")?;

        for region in [first, second] {
            self.replication
                .iter()
                .for_each(|it| it.allow_uploads(region));
        }
        self.start_producer(second);
        self.advance(LAG_MAX).await?;
        for region in &mut self.regions {
            region.writer.restart(CrashKind::Kill);
        }
        let is_higher = self.regions[second].state()?.epoch() > self.active().state()?.epoch();
        let has_arrived = !self
            .archive_of(self.active, self.regions[second].history)?
            .is_empty();
        self.count(RegionEvent::HigherSibling, is_higher && has_arrived);
        self.expect_archiving().await?;
        ensure!(
            !self.is_fenced(second).await?,
            "a sibling has fenced a Writer"
        );
        Ok(())
    }

    /// Drains the Writer under load, and recovers in the other region with the token.
    async fn move_writer(&mut self) -> anyhow::Result<()> {
        let old = self.active;
        let network = self.active().network.clone();
        let request = SetDrainedRequest {
            cluster_id: CLUSTER_ID.to_vec().into(),
            drained: true,
        };
        while admin::admin(&network)?
            .set_drained(request.clone())
            .await
            .is_err()
        {
            self.advance(POLL_INTERVAL).await?;
        }
        let token = loop {
            match admin::writer_info(&network).await {
                Ok(info) if !info.drain_token.is_empty() => break info.drain_token.parse()?,
                Ok(_) | Err(_) => self.advance(POLL_INTERVAL).await?,
            }
        };
        if self.rng.random() {
            self.active_mut().lose_power();
        }
        let options = Options {
            drain: Some(token),
            ..Options::default()
        };
        let history = self.active().history;
        let last_index = |region| {
            let objects = self.archive_of(region, history)?.into_values();
            anyhow::Ok(objects.map(|indexes| *indexes.end()).max())
        };
        let is_behind = last_index(self.other())? < last_index(self.active)?;
        self.count(RegionEvent::AwaitedDrain, is_behind);
        let report = self.recover(self.other(), history, options).await?;
        self.replication.iter().for_each(BucketReplication::block);
        ensure!(report.ends_at_drain, "no drain is reported: {report:?}");
        let drained = self.regions[old].state()?;
        for stream in &report.streams {
            let end = end_of(&drained, &stream.name);
            ensure!(
                stream.next_offset.get() == end,
                "{stream:?} had {end} records"
            );
        }
        self.active_mut().pusher.ensure_started()
    }

    /// Recovers a region's Writer from its own bucket.
    async fn recover_in_place(&mut self, region: usize) -> anyhow::Result<()> {
        let options = Options {
            take_over: self.rng.random(),
            ..Options::default()
        };
        let history = self.regions[region].history;
        self.recover(region, history, options).await.map(drop)
    }

    /// Adds the epoch of `history` to the options only if a recovery cannot choose by itself.
    async fn choose_history(
        &mut self,
        region: usize,
        history: usize,
        options: Options,
    ) -> anyhow::Result<Options> {
        if options.drain.is_some() {
            return Ok(options);
        }
        let machine = &mut self.regions[region].writer[0];
        let opened = machine
            .open_recovery(Arc::clone(&machine.store), options)?
            .await;
        let histories = self.histories.lock();
        match opened.map(|it| it.report().losses.first().cloned()) {
            Err(error @ Error::SeveralHistories { .. }) => {
                ensure!((0..history).any(|it| !histories.is_ancestor(it)), error);
            }
            Ok(Some(loss @ Loss::ContinuedAncestor { ancestor, .. })) => {
                // In a shared bucket, the fence keeps the old Writer from continuing.
                let is_copy = self.replication.is_some();
                ensure!(is_copy && histories.has_lost_records(ancestor), loss);
            }
            Ok(_) | Err(_) => return Ok(options),
        }
        Ok(Options {
            epoch: Some(histories.epoch(history)),
            ..options
        })
    }

    /// Kills a recovery while it waits for the old Writer to notice the fence.
    async fn interrupt_recovery(&mut self, region: usize, parent: usize) -> anyhow::Result<()> {
        let options = Options {
            take_over: true,
            ..Options::default()
        };
        let options = self.choose_history(region, parent, options).await?;
        let machine = &mut self.regions[region].writer[0];
        let changes = machine.store.changes();
        if let Ok(ended) = timeout(POLL_INTERVAL, machine.recover(options)?).await {
            return ended.map(drop);
        }
        let has_fenced = machine.store.changes() > changes;
        self.count(RegionEvent::InterruptedRecovery, has_fenced);
        Ok(())
    }

    /// Continues the history `parent` in a region, and starts its Writer and its producer.
    async fn recover(
        &mut self,
        region: usize,
        parent: usize,
        options: Options,
    ) -> anyhow::Result<RecoveryReport> {
        let before = self.active().state()?;
        let is_failover = region != self.active && parent == self.active().history;
        let may_lag = is_failover && self.replication.is_some() && options.drain.is_none();
        let copied = self.archive_of(region, parent)?;
        self.active = region;
        self.active_mut().replace_machines();
        let options = self.choose_history(region, parent, options).await?;
        tracing::info!(region, parent, ?options, "recovering");
        let recovering = self.active_mut().writer[0].recover(options)?;
        let report = timeout(WAIT_TIMEOUT, recovering)
            .await
            .context("a recovery")??;
        self.active().writer.observe_recovery()?;
        let state = self.active().state()?;
        let streams = report.streams.iter();
        let safe_offsets = streams.map(|it| (it.name.clone(), it.next_offset.get()));
        self.histories
            .lock()
            .add(state.epoch(), parent, safe_offsets.collect());
        self.regions[region].history = self.histories.lock().current();
        // A copy need not apply the erasures that it lacks, nor those after its end if it warns.
        let mut indexes = vec![0..=u64::MAX];
        if may_lag {
            indexes[0] = 0..=report.index.context("no log index is reported")?;
            if !report.warnings.iter().any(|it| it.concerns_erasures) {
                indexes.extend(copied.into_values());
            }
        }
        self.erasures.lock().add_recovery(KnownLog {
            history: self.regions[region].history,
            parent,
            indexes,
        });

        let is_rotated = state.streams().any(|it| it.key_generation() > 1);
        self.count(RegionEvent::RecoveredRotation, is_rotated);
        let is_finished = self.is_rotated(&state)?;
        self.count(RegionEvent::InterruptedRotation, !is_finished);
        if self.replication.is_some() {
            self.count(RegionEvent::ReorderedCopy, !report.tail.is_empty());
        } else {
            for (event, stream) in [
                (RegionEvent::StartBeforeLoss, ORDERS),
                (RegionEvent::LostRelayOutput, RELAYED),
                (RegionEvent::LostParkedCopy, PARKED),
            ] {
                self.count(event, end_of(&state, stream) < end_of(&before, stream));
            }
        }
        let is_behind = self.active().writer[0].clock.wall_ms() < report.time_ms;
        self.count(RegionEvent::ClocksBehind, is_behind);
        self.active_mut().start_recovered_writer();
        self.start_producer(region);
        Ok(report)
    }

    /// Returns the log indexes of each archive object of a history in a region's bucket.
    fn archive_of(
        &self,
        region: usize,
        history: usize,
    ) -> anyhow::Result<BTreeMap<ObjectKey, RangeInclusive<u64>>> {
        let names = objects::names()?;
        let epoch = self.histories.lock().epoch(history);
        let objects = self.regions[region].writer.store.objects().into_iter();
        let archive = objects.filter_map(|(key, _)| {
            let name = names.parse_archive(&key)?;
            (name.epoch == epoch).then_some((key, name.first..=name.last))
        });
        Ok(archive.collect())
    }

    /// Checks that the active Writer has three voters, and acknowledges and archives an append.
    async fn expect_archiving(&mut self) -> anyhow::Result<()> {
        self.check_leaks()?;
        let history = self.active().history;
        let end = self.histories.lock().acknowledged_end(history);
        self.start_producer(self.active);
        self.wait_for("an append is acknowledged", |run| {
            Ok(run.histories.lock().acknowledged_end(history) > end)
        })
        .await?;
        self.active_mut().stop_producer();
        self.wait_for("the replicas converge", |run| {
            Ok(run.active().writer.has_converged())
        })
        .await?;
        let network = self.active().network.clone();
        let end = Instant::now() + WAIT_TIMEOUT;
        while admin::stream_info(&network, ORDERS)
            .await?
            .recovery_point_ms
            != 0
        {
            ensure!(Instant::now() < end, "the Writer does not archive");
            self.advance(CHECK_INTERVAL).await?;
        }
        Ok(())
    }
}
