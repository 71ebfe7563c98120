//! Sends appends with conditions and cursors through changes of leader, restarts and two recoveries.
//!
//! The [`clients`] send in bursts, and each fault starts in the middle of one. The stream is read at
//! the start and the end of each epoch, and [`check`] gives the verdict.

mod clients;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use pyramid_e2e::check::conditions::{Epoch, Outcome, StreamContents, check};
use pyramid_protocol::pb::v1::{DeliveryMode, ListCursorsRequest, Position};
use pyramid_storage::ObjectKey;
use pyramid_writer::objects::settings::IndexLimits;
use pyramid_writer::recover::Options;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::clients::{ROLES, SimClient, Workload};
use super::admin::{self, ORDERS, POLL_INTERVAL};
use super::machine::{CrashKind, SimMachine};
use super::network::{Host, SimNetwork};
use super::objects;
use super::plan::WriterSizes;
use super::reconciler::reconcile;
use super::recovery_point::archive_end;
use super::replicas::SimReplicaSet;

const EPOCHS: usize = 3;
const FAULTS_PER_EPOCH: usize = 2;

/// The longest delay of a packet. An append is in flight for a few of them.
const LATENCY_MAX: Duration = Duration::from_millis(3);

/// The duration of a fault, in which the other replicas usually elect a leader.
const FAULT_TIME: Duration = Duration::from_secs(2);

/// The duration of the load between two faults, and of the load that a recovery loses.
const LOAD_TIME: Duration = Duration::from_secs(1);

/// The duration of the load before the bucket is copied. It exceeds the archive interval.
const ARCHIVED_LOAD_TIME: Duration = Duration::from_secs(3);

/// The time in which a healthy Writer completes the requests of clients that are gone.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// The time limit for each wait without faults, and for the whole run.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const RUN_TIMEOUT: Duration = Duration::from_secs(900);

/// The number of entries that take longer than several chunks, at the rate of the clients.
const LONG_REPLAY_ENTRIES: u64 = 30;

const SEGMENT_BYTES: u64 = 64 << 10;

/// Chunks are sealed far more often than the log is archived, so the archive omits most records.
/// Checkpoints are rare, so a recovery replays much of the archive.
const SIZES: WriterSizes = WriterSizes {
    index: IndexLimits::new(1 << 20),
    segment_bytes: SEGMENT_BYTES,
    wal_bytes: 64 * SEGMENT_BYTES,
    checkpoint_bytes: 16 * SEGMENT_BYTES,
    cache_bytes: SEGMENT_BYTES,
    chunk_bytes: SEGMENT_BYTES,
    chunk_age: Duration::from_millis(300),
};

/// Half of the runs write a checkpoint after this much log, which takes a few seconds.
const FREQUENT_CHECKPOINT_BYTES: u64 = 12_000;

/// What the runs must have gone through to prove anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConditionEvent {
    /// A condition has passed although other keys were written after its position.
    Passed,
    /// A condition was refused because of an append that was not acknowledged when it was sent.
    ConcurrentConflict,
    /// A condition was refused because of a record from an earlier term.
    ConflictAcrossTerms,
    /// A condition was refused because a recovery has lost its position.
    LostPosition,
    /// An append was refused when it was resent after an unknown outcome.
    RefusedResend,
    /// An append was written, but never acknowledged.
    UnknownWritten,
    /// A move was refused because the cursor had another value.
    RefusedMove,
    MoveWithoutRecords,
    Split,
    PassedCheck,
    /// Another replica has become the leader.
    Failover,
    /// A recovery has taken a cursor back.
    RevertedCursor,
    /// A recovery has started from a snapshot with cursors.
    SnapshotWithCursors,
    /// A recovery has replayed [`LONG_REPLAY_ENTRIES`] from the archive.
    LongReplay,
}

impl ConditionEvent {
    pub(crate) const ALL: [Self; 14] = [
        Self::Passed,
        Self::ConcurrentConflict,
        Self::ConflictAcrossTerms,
        Self::LostPosition,
        Self::RefusedResend,
        Self::UnknownWritten,
        Self::RefusedMove,
        Self::MoveWithoutRecords,
        Self::Split,
        Self::PassedCheck,
        Self::Failover,
        Self::RevertedCursor,
        Self::SnapshotWithCursors,
        Self::LongReplay,
    ];
}

/// How often each event occurred. One that never did is absent.
pub(crate) type ConditionEvents = BTreeMap<ConditionEvent, u64>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConditionFault {
    KillLeader,
    RestartAll,
    /// Requests reach the leader, but its responses do not reach the clients.
    LostResponses,
    /// The leader reaches only the clients.
    CutOffLeader,
    /// The leader hands over and later takes over again, so that what it remembers is outdated.
    TransferAndReturn,
}

struct ConditionSimulation {
    network: SimNetwork,
    writer: SimReplicaSet,
    workload: Arc<Workload>,
    clients: JoinSet<anyhow::Result<()>>,
    /// The only client that uses its key, just before and after each fault.
    probe: SimClient,
    /// The task that adds the other replicas after a recovery, and the voters that it wants.
    reconciler: JoinSet<anyhow::Result<usize>>,
    voters: watch::Sender<Vec<usize>>,
    rng: StdRng,
}

/// Runs the simulation for this seed.
pub(super) async fn conditions(seed: u64) -> anyhow::Result<ConditionEvents> {
    let mut rng = StdRng::seed_from_u64(seed);
    let replicas = if seed.is_multiple_of(2) { 1 } else { 3 };
    let checkpoint_bytes = if seed % 4 < 2 {
        SIZES.checkpoint_bytes
    } else {
        FREQUENT_CHECKPOINT_BYTES
    };
    let network = SimNetwork::new(rng.random(), LATENCY_MAX);
    let sizes = WriterSizes {
        checkpoint_bytes,
        ..SIZES
    };
    let machine = SimMachine::new(&sizes, &network, rng.random())?;
    let writer = SimReplicaSet::new(machine, replicas, &network)?;
    let workload = Arc::new(Workload::new());
    let probe = SimClient::new(&workload, &network, &writer.addresses(), rng.random())?;
    let voters = watch::Sender::new((0..replicas).collect());
    let clients = JoinSet::new();
    let reconciler = JoinSet::new();
    let mut run = ConditionSimulation {
        network,
        writer,
        workload,
        clients,
        probe,
        reconciler,
        voters,
        rng,
    };

    let ended = timeout(RUN_TIMEOUT, Box::pin(run.run())).await;
    let epochs = ended.context("the Writer is unavailable")??;
    let report = check(ORDERS, &epochs)
        .verdict()
        .map_err(|report| anyhow!("\n{report}"))?;
    run.workload.count(
        ConditionEvent::UnknownWritten,
        report.counts.unknown_found > 0,
    );
    Ok(run.workload.events())
}

impl ConditionSimulation {
    async fn run(&mut self) -> anyhow::Result<Vec<Epoch>> {
        let mut faults = vec![
            ConditionFault::KillLeader,
            ConditionFault::RestartAll,
            ConditionFault::LostResponses,
        ];
        if self.writer.len() > 1 {
            faults.extend([
                ConditionFault::CutOffLeader,
                ConditionFault::TransferAndReturn,
            ]);
        }
        faults.shuffle(&mut self.rng);
        let faults = faults.repeat(EPOCHS * FAULTS_PER_EPOCH);
        self.writer.iter_mut().for_each(SimMachine::start);
        self.writer.bootstrap(DeliveryMode::Broadcast).await?;

        let mut epochs = Vec::<Epoch>::new();
        let mut lost_position = None;
        for turn in faults.chunks(FAULTS_PER_EPOCH).take(EPOCHS) {
            let (number, start) = Box::pin(self.read_stream()).await?;
            let is_reverted = epochs
                .last()
                .is_some_and(|it| it.end.cursors != start.cursors);
            self.workload
                .count(ConditionEvent::RevertedCursor, is_reverted);
            self.start_clients()?;
            if let Some(position) = lost_position {
                self.probe.try_probe_key(position).await?;
            }
            for fault in turn {
                Box::pin(self.inject(*fault))
                    .await
                    .with_context(|| format!("{fault:?}"))?;
            }
            let is_last = epochs.len() + 1 == EPOCHS;
            let bucket = if is_last {
                None
            } else {
                Some(Box::pin(self.copy_bucket()).await?)
            };
            self.advance(LOAD_TIME).await?;
            self.clients = JoinSet::new();
            let (_, end) = Box::pin(self.read_stream()).await?;
            if let Some(bucket) = bucket {
                lost_position = Some(self.workload.newest_position());
                Box::pin(self.recover(bucket, &start))
                    .await
                    .context("a recovery")?;
            }
            epochs.push(Epoch {
                number,
                start,
                appends: self.workload.take_appends(),
                end,
            });
        }
        Ok(epochs)
    }

    fn start_clients(&mut self) -> anyhow::Result<()> {
        let addresses = self.writer.addresses();
        for role in ROLES {
            let seed = self.rng.random();
            let client = SimClient::new(&self.workload, &self.network, &addresses, seed)?;
            self.clients.spawn(client.run(role));
        }
        Ok(())
    }

    /// Advances the clock. Fails if a replica exits or a client gets an unexpected response.
    async fn advance(&mut self, time: Duration) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            ended = self.writer.wait_for_exit() => bail!("a replica exited: {:?}", ended?),
            Some(ended) = self.clients.join_next() => ended?,
            () = sleep(time) => Ok(()),
        }
    }

    /// Waits until all replicas are healthy voters, and returns the index of the leader.
    async fn wait_for_leader(&mut self) -> anyhow::Result<usize> {
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(leader) = self.writer.leader()
                && (self.writer.len() == 1 || self.writer.has_converged())
            {
                return Ok(leader);
            }
            ensure!(
                Instant::now() < end,
                "the replicas do not converge{}",
                self.writer.describe()
            );
            self.advance(POLL_INTERVAL).await?;
        }
    }

    /// Injects a fault under load, and then tries a condition on a key that changed just before it.
    async fn inject(&mut self, fault: ConditionFault) -> anyhow::Result<()> {
        self.advance(LOAD_TIME).await?;
        let position = self.probe.change_probe_key().await?;
        let leader = self.wait_for_leader().await?;
        let host = Host::Writer(leader);
        let others = self.writer.others(leader);
        self.workload.wait_for_burst().await;
        sleep(LATENCY_MAX.mul_f64(self.rng.random_range(0.0..3.0))).await;
        tracing::info!(?fault, leader, "injecting fault");
        match fault {
            ConditionFault::KillLeader => self.writer[leader].crash(CrashKind::PowerCut),
            ConditionFault::RestartAll => self.writer.restart(CrashKind::PowerCut),
            ConditionFault::LostResponses => self.network.block(host, Host::Clients),
            ConditionFault::CutOffLeader => {
                others
                    .iter()
                    .for_each(|it| self.network.partition(host, Host::Writer(*it)));
            }
            ConditionFault::TransferAndReturn => self.transfer(leader, others[0]).await,
        }
        self.advance(FAULT_TIME).await?;
        self.network.heal();
        self.writer[leader].start();
        let successor = self.wait_for_leader().await?;
        self.workload
            .count(ConditionEvent::Failover, successor != leader);
        if fault == ConditionFault::TransferAndReturn && successor != leader {
            self.transfer(successor, leader).await;
        }
        let outcome = self.probe.try_probe_key(position).await?;
        let is_new_term = successor != leader
            || matches!(
                fault,
                ConditionFault::KillLeader | ConditionFault::RestartAll
            );
        let is_refused = matches!(outcome, Outcome::KeyChanged(_));
        self.workload.count(
            ConditionEvent::ConflictAcrossTerms,
            is_new_term && is_refused,
        );
        Ok(())
    }

    /// Requests a transfer of the leadership, which fails if the target lags.
    async fn transfer(&mut self, from: usize, to: usize) {
        drop(timeout(FAULT_TIME, admin::transfer(&self.network, from, to)).await);
    }

    /// Returns the bucket at a moment under load, at which the archive has recent appends.
    async fn copy_bucket(&mut self) -> anyhow::Result<Vec<(ObjectKey, Bytes)>> {
        // A restarted Writer may wait long for its claim, and load would only cost time.
        self.clients = JoinSet::new();
        let index = self
            .writer
            .committed_state()?
            .context("no log")?
            .next_index();
        self.probe.change_probe_key().await?;
        let end = Instant::now() + WAIT_TIMEOUT;
        while archive_end(&self.writer.store)? <= index {
            ensure!(Instant::now() < end, "the log is not archived");
            self.advance(POLL_INTERVAL).await?;
        }
        self.start_clients()?;
        self.advance(ARCHIVED_LOAD_TIME).await?;
        Ok(self.writer.store.objects())
    }

    /// Loses all volumes, and recovers from `bucket`. The epoch that ends had begun with `start`.
    async fn recover(
        &mut self,
        bucket: Vec<(ObjectKey, Bytes)>,
        start: &StreamContents,
    ) -> anyhow::Result<()> {
        tracing::info!("losing all volumes");
        self.reconciler = JoinSet::new();
        for machine in self.writer.iter_mut() {
            machine.crash(CrashKind::Kill);
            machine.wipe();
        }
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

        let names = objects::names()?;
        let snapshot = report
            .snapshot
            .as_ref()
            .and_then(|key| names.parse_snapshot(key));
        let snapshot_index = snapshot.map(|it| it.index);
        let replayed = report.index.context("no index")? - snapshot_index.unwrap_or(0);
        let has_cursors = snapshot_index.is_some() && !start.cursors.is_empty();
        self.workload
            .count(ConditionEvent::SnapshotWithCursors, has_cursors);
        self.workload
            .count(ConditionEvent::LongReplay, replayed >= LONG_REPLAY_ENTRIES);

        if self.writer.observer.is_some() {
            self.writer.observe_recovery()?;
            let network = self.network.clone();
            let voters = self.voters.subscribe();
            self.reconciler
                .spawn(reconcile(network, self.writer.len(), voters));
        }
        self.writer.iter_mut().for_each(SimMachine::start);
        Ok(())
    }

    /// Returns the epoch and the contents of the stream. No client may be running.
    async fn read_stream(&mut self) -> anyhow::Result<(u64, StreamContents)> {
        self.wait_for_leader().await?;
        self.advance(QUIET_PERIOD).await?;
        let info = admin::stream_info(&self.network, ORDERS).await?;
        let stream_id = info.stream_id;
        let epoch = info.epoch;
        let offset = info.next_offset;
        self.workload.add_position(Position {
            stream_id,
            epoch,
            offset,
        });
        let mut writer = admin::writer(&self.network)?;
        let log = admin::read(&self.network, ORDERS, 0..offset).await?;
        // The clients use too few cursors for a second page.
        let request = ListCursorsRequest {
            stream: ORDERS.to_owned(),
            after: String::new(),
        };
        let listed = writer.list_cursors(request).await?.into_inner().cursors;
        let cursors = listed
            .into_iter()
            .map(|cursor| (cursor.name, cursor.value))
            .collect();
        Ok((epoch, StreamContents { log, cursors }))
    }
}
