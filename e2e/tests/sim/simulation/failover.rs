//! Recovers from a replicated bucket, and exports earlier times within the recovery window.
//!
//! A Writer appends, merges, trims, deletes streams and rotates its key for several windows, while
//! every change of its bucket is recorded. Copies are then built from those changes, each of which
//! arrives after a delay of its own. Every recovery must succeed without `allow_loss`, have the State
//! of the Writer at its index, and have all records of that State.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use pyramid_e2e::history::record_number;
use pyramid_protocol::Batch;
use pyramid_protocol::pb::v1::{DeleteStreamRequest, DeliveryMode, StreamInfo, TrimRequest};
use pyramid_runtime::millis;
use pyramid_state::State;
use pyramid_storage::{MemoryStore, ObjectKey};
use pyramid_wal::disk::sim::SimDisk;
use pyramid_writer::recover::{ExportTarget, Options, Recovery, RecoveryReport};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::admin::{self, CLUSTER_ID, LEDGER, ORDERS, RETENTION_STREAM, STREAMS};
use super::machine::{CrashKind, SimMachine};
use super::network::SimNetwork;
use super::objects;
use super::plan::SimPlan;
use super::replicas::SimReplicaSet;

/// The recovery window. It is longer than the wait for readers, so that it decides each deletion.
const WINDOW: Duration = Duration::from_secs(30);

/// The longest delay of a change. The rest of the window covers the sampling of the bucket.
const LAG_MAX: Duration = Duration::from_secs(25);

/// The tolerance for the log's millisecond timestamps.
const ROUNDING_MS: u64 = 50;

/// The pause between two appends, after each of which the bucket is sampled.
const STEP_INTERVAL: Duration = Duration::from_millis(250);

/// The number of appends, which take three windows.
const STEPS: u32 = 360;

/// The number of steps between two trims, and between two deletions of a stream.
const STEPS_PER_TRIM: u32 = 12;
const STEPS_PER_DELETION: u32 = 40;

/// The number of moments at which the Writer is lost. Each has two recoveries and an export.
const DISASTERS: usize = 6;

/// The Writer of a copy is gone, so a recovery need not wait for it.
const OPTIONS: Options = Options {
    take_over: true,
    allow_loss: false,
    from_chunks: false,
    release_streams: false,
    declared_epoch: None,
    drain: None,
    epoch: None,
};

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FailoverStats {
    /// The number of objects that the Writer has deleted.
    pub(crate) deleted_objects: usize,
    /// The number of recoveries that ended before the newest object of their copy.
    pub(crate) early_ends: usize,
    /// The number of late objects that recoveries have rebuilt.
    pub(crate) rebuilt_objects: usize,
    /// The number of records that were read from recoveries.
    pub(crate) records: u64,
}

/// A put or a deletion in the Writer's bucket.
struct BucketChange {
    /// The time of the first sample that showed it.
    time_ms: u64,
    key: ObjectKey,
    /// The content, or `None` for a deletion.
    bytes: Option<Bytes>,
}

struct FailoverSimulation {
    network: SimNetwork,
    writer: SimReplicaSet,
    rng: StdRng,
    /// The bucket at the last sample.
    sampled: BTreeMap<ObjectKey, Bytes>,
    /// All changes of the bucket, oldest first.
    changes: Vec<BucketChange>,
    stats: FailoverStats,
}

/// Runs the simulation for this seed.
pub(super) async fn failover(seed: u64) -> anyhow::Result<FailoverStats> {
    let mut rng = StdRng::seed_from_u64(seed);
    let plan = SimPlan::random(&mut rng);
    let network = SimNetwork::new(rng.random(), plan.latency_max);
    let machine = SimMachine::new(&plan.sizes, &network, rng.random())?;
    let machine = machine.with_short_waits().with_recovery_window(WINDOW);
    let writer = SimReplicaSet::new(machine, 1, &network)?.observed();
    let (sampled, changes, stats) = Default::default();
    let mut run = FailoverSimulation {
        network,
        writer,
        rng,
        sampled,
        changes,
        stats,
    };

    let start_ms = run.now_ms();
    run.writer[0].start();
    let load = timeout(2 * STEPS * STEP_INTERVAL, Box::pin(run.run_load()));
    load.await.context("the Writer is unavailable")??;
    run.writer[0].crash(CrashKind::Kill);
    // The first deletions follow the first snapshots by a window.
    let times_ms = start_ms + millis(WINDOW) * 3 / 2..=run.now_ms();
    for _ in 0..DISASTERS {
        let time_ms = run.rng.random_range(times_ms.clone());
        for has_deletions in [true, false] {
            let checked = Box::pin(run.check_lagging_copy(time_ms, has_deletions)).await;
            checked.with_context(|| format!("a copy at {time_ms}, deletions: {has_deletions}"))?;
        }
        let checked = Box::pin(run.check_earlier_time(time_ms)).await;
        checked.with_context(|| format!("the bucket at {time_ms}"))?;
    }
    Ok(run.stats)
}

/// Returns the number in the value of a record, which no other record has.
fn number_of(stream_id: u64, offset: u64) -> u64 {
    (stream_id << 32) | offset
}

impl FailoverSimulation {
    fn now_ms(&self) -> u64 {
        self.writer[0].clock.true_ms()
    }

    async fn run_load(&mut self) -> anyhow::Result<()> {
        let mut streams = vec![self.create("brief-0").await?];
        for name in [ORDERS, LEDGER, RETENTION_STREAM] {
            streams.push((
                name.to_owned(),
                admin::stream_info(&self.network, name).await?,
            ));
        }
        let mut client = admin::writer(&self.network)?;
        let rotation_step = self.rng.random_range(1..STEPS);
        for step in 1..=STEPS {
            let (name, info) = &mut streams[self.rng.random_range(0..4_usize)];
            let first = number_of(info.stream_id, info.next_offset);
            let numbers = first..first + self.rng.random_range(1..5_u64);
            let value_bytes = self.rng.random_range(10..200);
            info.next_offset =
                admin::append_through(client.clone(), name, numbers, value_bytes).await?;
            if step.is_multiple_of(STEPS_PER_TRIM) {
                let (stream, info) = streams[1].clone();
                let first_offset = info
                    .next_offset
                    .saturating_sub(self.rng.random_range(0..10));
                let stream_id = Some(info.stream_id);
                client
                    .trim(TrimRequest {
                        stream,
                        stream_id,
                        first_offset,
                    })
                    .await?;
            }
            if step.is_multiple_of(STEPS_PER_DELETION) {
                let next = self.create(&format!("brief-{step}")).await?;
                let (name, info) = std::mem::replace(&mut streams[0], next);
                let cluster_id = CLUSTER_ID.to_vec().into();
                let request = DeleteStreamRequest {
                    cluster_id,
                    name,
                    stream_id: info.stream_id,
                };
                admin::admin(&self.network)?.delete_stream(request).await?;
            }
            if step == rotation_step {
                self.writer[0].key_file.rotate(self.rng.random())?;
            }
            sleep(STEP_INTERVAL).await;
            self.sample();
        }
        Ok(())
    }

    /// Creates a stream, and at first also the cluster with its usual streams.
    async fn create(&self, name: &str) -> anyhow::Result<(String, StreamInfo)> {
        admin::bootstrap_with(&self.network, DeliveryMode::Broadcast, &STREAMS, &[name]).await?;
        Ok((
            name.to_owned(),
            admin::stream_info(&self.network, name).await?,
        ))
    }

    /// Records how the bucket has changed since the last sample.
    fn sample(&mut self) {
        let time_ms = self.now_ms();
        let current = BTreeMap::from_iter(self.writer.store.objects());
        for (key, bytes) in &current {
            if self.sampled.remove(key).as_ref() != Some(bytes) {
                let key = key.clone();
                let bytes = Some(bytes.clone());
                self.changes.push(BucketChange {
                    time_ms,
                    key,
                    bytes,
                });
            }
        }
        for key in std::mem::replace(&mut self.sampled, current).into_keys() {
            self.changes.push(BucketChange {
                time_ms,
                key,
                bytes: None,
            });
            self.stats.deleted_objects += 1;
        }
    }

    /// Returns a copy at `time_ms` that receives each change up to `lag_ms` late. As in S3, a late
    /// change never replaces a newer one of the same key.
    fn copy(&mut self, time_ms: u64, lag_ms: u64, has_deletions: bool) -> Arc<MemoryStore> {
        let copy = Arc::new(MemoryStore::new());
        for change in &self.changes {
            // Most changes are quick, so that a recovery gets far enough to meet the slow ones.
            let is_slow = self.rng.random_ratio(1, 4);
            let delay_ms = self
                .rng
                .random_range(0..=if is_slow { lag_ms } else { lag_ms / 10 });
            if change.time_ms + delay_ms > time_ms {
                continue;
            }
            match &change.bytes {
                Some(bytes) => copy.tamper(&change.key, bytes.clone()),
                None if has_deletions => copy.lose(&change.key),
                None => {}
            }
        }
        copy
    }

    fn state_at(&self, index: u64) -> anyhow::Result<State> {
        let observer = self.writer.observer.as_ref().context("no observer")?;
        observer
            .state_at(index)
            .with_context(|| format!("entry {index} was never committed"))
    }

    /// Returns the log time and index at the end of each archive object up to `time_ms`, in order.
    fn archive_ends(&self, time_ms: u64) -> anyhow::Result<Vec<(u64, u64)>> {
        let names = objects::names()?;
        let puts = self
            .changes
            .iter()
            .filter(|it| it.time_ms <= time_ms && it.bytes.is_some());
        let indexes = puts.filter_map(|it| Some(names.parse_archive(&it.key)?.last));
        indexes
            .map(|index| Ok((self.state_at(index)?.time_ms(), index)))
            .collect()
    }

    /// Checks that a recovery from a copy loses no more than the lag.
    async fn check_lagging_copy(
        &mut self,
        time_ms: u64,
        has_deletions: bool,
    ) -> anyhow::Result<()> {
        let lag_ms = self.rng.random_range(1_000..=millis(LAG_MAX));
        let copy = self.copy(time_ms, lag_ms, has_deletions);
        let report = self.recover(copy, OPTIONS).await?;
        // The last of these objects may have sealed a chunk that is late.
        let arrived = self.archive_ends(time_ms - lag_ms)?;
        let index_min = arrived.iter().rev().nth(1).map(|(_, index)| *index);
        ensure!(
            report.index >= index_min,
            "{index_min:?} arrived within {lag_ms} ms: {report:?}"
        );
        self.stats.early_ends += usize::from(!report.tail.is_empty());
        self.stats.rebuilt_objects += report.rebuilt_objects.len();
        Ok(())
    }

    /// Checks that the Writer's own bucket has every object for a random time in the window.
    async fn check_earlier_time(&mut self, time_ms: u64) -> anyhow::Result<()> {
        let mut ends = self.archive_ends(time_ms)?;
        ends.retain(|(end_ms, _)| end_ms + millis(WINDOW) > time_ms + ROUNDING_MS);
        let oldest_ms = ends
            .first()
            .context("nothing was archived in the window")?
            .0;
        // A deletion that is only slightly early shows at the start of the window.
        let is_oldest = self.rng.random_ratio(1, 3);
        let until_ms = if is_oldest {
            oldest_ms
        } else {
            self.rng.random_range(oldest_ms..=time_ms)
        };
        let copy = self.copy(time_ms, 0, true);
        let source = self.writer[0].recovery_source(copy)?;
        let target = ExportTarget {
            name: ORDERS,
            until_ms: Some(until_ms),
        };
        let opening =
            Recovery::open_stream(source, OPTIONS, Some(target), watch::Sender::default());
        let export = opening.await.with_context(|| format!("until {until_ms}"))?;
        self.check_plan(&export).await?;
        let report = export.report();
        let index_min = ends
            .iter()
            .rfind(|(end_ms, _)| *end_ms <= until_ms)
            .map(|it| it.1);
        let is_exact = report.index >= index_min && report.time_ms <= until_ms;
        ensure!(
            is_exact,
            "{index_min:?} was archived by {until_ms}: {report:?}"
        );
        let is_whole = report.tail.is_empty() && report.rebuilt_objects.is_empty();
        ensure!(
            is_whole,
            "objects for {until_ms} were deleted early: {report:?}"
        );
        Ok(())
    }

    /// Checks the State and all records of a plan, and returns that State.
    async fn check_plan(&mut self, planned: &Recovery) -> anyhow::Result<State> {
        let expected = self.state_at(planned.report().index.context("no index")?)?;
        ensure!(
            *planned.state() == expected,
            "{:?} differs from {expected:?}",
            planned.state()
        );
        self.stats.records += check_records(planned, &expected)
            .await
            .context("the plan")?;
        Ok(expected)
    }

    /// Recovers from `copy`, and checks the result both as it was planned and as it was stored.
    async fn recover(
        &mut self,
        copy: Arc<MemoryStore>,
        options: Options,
    ) -> anyhow::Result<RecoveryReport> {
        let mut machine = self.writer[0].second_writer(SimDisk::new())?;
        machine.store = Arc::clone(&copy);
        let planned = machine.open_recovery(Arc::clone(&copy), options)?.await?;
        let expected = self.check_plan(&planned).await?;

        let report = machine.recover(options)?.await?;
        ensure!(
            report.index == planned.report().index,
            "the plan was {:?}",
            planned.report()
        );
        let stored = machine.open_recovery(copy, OPTIONS)?.await?;
        self.stats.records += check_records(&stored, &expected)
            .await
            .context("the new epoch")?;
        Ok(report)
    }
}

/// Checks that a recovery has exactly the records of `expected`, and returns their number.
async fn check_records(recovery: &Recovery, expected: &State) -> anyhow::Result<u64> {
    recovery.check()?;
    let report = recovery.report();
    let mut count = 0;
    ensure!(
        report.streams.len() == expected.streams().count(),
        "other streams: {report:?}"
    );
    for stream in expected.streams() {
        let name = stream.name.as_str();
        let mut numbers = Vec::new();
        let visit = |batch: &Batch| -> anyhow::Result<()> {
            for record in batch.iter() {
                let (offset, record) = record?;
                numbers.push((offset.get(), record_number(&record.value)));
            }
            Ok(())
        };
        Box::pin(recovery.export(name, visit)).await?;
        let offsets = stream.first.get()..stream.next.get();
        let appended = offsets
            .clone()
            .map(|it| (it, Some(number_of(stream.id.get(), it))));
        ensure!(
            numbers.iter().copied().eq(appended),
            "{name} is not {offsets:?}: {numbers:?}"
        );
        count += offsets.end - offsets.start;
    }
    Ok(count)
}
