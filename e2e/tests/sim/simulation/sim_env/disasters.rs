//! Loses all volumes at random moments, under the faults of the run, and recovers the Writer.
//!
//! The observer has the State after every entry, so each recovery is compared with the State at its
//! index. Before it, copies of the bucket that lag, lack objects or have received them out of order
//! must either yield such a State too, or report what they lack.
//!
//! Volumes that were rolled back to a backup are as good as lost, and have the same remedy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use pyramid_e2e::check::AllowedLoss;
use pyramid_e2e::history::HistoryLine;
use pyramid_e2e::load::{Appender, AppenderKind, TargetService};
use pyramid_storage::object_store::{Fault as StoreFault, FaultRates, StoreOperation};
use pyramid_storage::{MemoryStore, ObjectKey};
use pyramid_wal::disk::sim::SimDisk;
use pyramid_writer::recover::{Error, Loss, Options, Recovery, RecoveryReport, VerifyOptions};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{REFUSAL_TIMEOUT, ScheduledAction, SimEnv};
use crate::simulation::admin::{ORDERS, POLL_INTERVAL, STREAMS};
use crate::simulation::contents::EpochStarts;
use crate::simulation::machine::CrashKind;
use crate::simulation::objects;
use crate::simulation::plan::Fault;
use crate::simulation::recovery_point::archive_end;

/// A disaster follows one in this many faults.
const FAULTS_PER_DISASTER: u32 = 5;

/// The number of incomplete copies of the bucket that are tried at each disaster.
const COPIES: usize = 4;

/// Half of the disasters wait this long for a gap in the archive, with one append per interval.
const GAP_TIMEOUT: Duration = Duration::from_secs(5);
const GAP_POLL_INTERVAL: Duration = Duration::from_millis(30);

/// The time in which the pushers deliver what they had read from the lost Writer.
const DELIVERY_TIME: Duration = Duration::from_secs(10);

/// How long to watch for pushes that a halted pusher must not send.
const HALT_OBSERVATION_PERIOD: Duration = Duration::from_secs(3);

/// The time limit for a recovery, which first waits for a response from the lost Writer.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

/// The minimum age of a backup, which ensures that the bucket has entries that it lacks.
const BACKUP_AGE_MIN: Duration = Duration::from_secs(1);

/// The duration of the first listings after a rollback, and their number. If they took no time, a
/// leader that serves before it has compared its volume with the bucket would go unnoticed.
const SLOW_LISTING_TIME: Duration = Duration::from_millis(800);
const SLOW_LISTINGS: usize = 50;

/// How long replicas that were rolled back are restarted after the first refusal. It exceeds the
/// time for which a leader waits for the store before it serves.
const RESTART_PERIOD: Duration = Duration::from_secs(8);

/// The simulation checks the losses itself.
const OPTIONS: Options = Options {
    take_over: false,
    allow_loss: true,
    from_chunks: false,
    release_streams: false,
    declared_epoch: None,
    drain: None,
    epoch: None,
};

/// The disasters of one run.
#[derive(Default)]
pub(in crate::simulation) struct Disasters {
    /// The records that each recovery was allowed to lose.
    losses: Vec<AllowedLoss>,
    pub(super) epochs: EpochStarts,
    /// Whether the replicas are running on volumes that were rolled back.
    pub(super) is_rolled_back: bool,
    /// The contents of the bucket after each fault.
    earlier: Vec<Vec<(ObjectKey, Bytes)>>,
    /// The number of copies that were recovered without a loss, and of those that reported one.
    pub(in crate::simulation) copies: [usize; 2],
    /// The number of recoveries that ended before an unfinished upload.
    pub(in crate::simulation) unfinished_uploads: usize,
}

impl Disasters {
    pub(in crate::simulation) fn count(&self) -> usize {
        self.losses.len()
    }

    pub(super) fn remove_lost_records(&self, lines: Vec<HistoryLine>) -> Vec<HistoryLine> {
        self.losses
            .iter()
            .fold(lines, |lines, loss| loss.remove_lost_records(&lines))
    }
}

impl SimEnv {
    /// Waits until a recovery would find the streams and the subscription.
    pub(super) async fn wait_for_first_archive(&mut self) -> anyhow::Result<()> {
        let index = self
            .writer
            .committed_state()?
            .context("no log")?
            .next_index()
            - 1;
        self.wait_for("the streams are archived", |env| {
            let leader = env
                .writer
                .leader()
                .and_then(|index| env.writer[index].member());
            leader.is_some_and(|it| {
                it.shipper.is_archived(index) || it.shipper.cached_recovery_point_ms().is_none()
            })
        })
        .await
    }

    pub(super) async fn maybe_lose_volumes(&mut self) -> anyhow::Result<()> {
        self.disasters.earlier.push(self.writer.store.objects());
        if !self.rng.random_ratio(1, FAULTS_PER_DISASTER) {
            return Ok(());
        }
        self.load
            .record_permits
            .add_permits(self.plan.records_per_step);
        let time = self.random_duration(self.plan.pause_max);
        self.advance(time).await?;
        if self.rng.random_ratio(1, 2) {
            self.advance_to_gap().await?;
        }
        self.destroy()?;
        for _ in 0..COPIES {
            self.check_copy().await.context("a copy of the bucket")?;
        }
        Box::pin(self.resume_from_bucket()).await
    }

    /// Appends until an archive object has overtaken an earlier one, or until [`GAP_TIMEOUT`].
    async fn advance_to_gap(&mut self) -> anyhow::Result<()> {
        let store = Arc::clone(&self.writer.store);
        let end = Instant::now() + GAP_TIMEOUT;
        while Instant::now() < end && last_archived(&store)? < Some(archive_end(&store)?) {
            self.load.record_permits.add_permits(1);
            self.advance(GAP_POLL_INTERVAL).await?;
        }
        Ok(())
    }

    /// Rolls all volumes back to a backup from the term of the current leader, so that only the
    /// archive shows the rollback. Then follows the documented remedy.
    pub(super) async fn roll_back_volumes(&mut self) -> anyhow::Result<()> {
        self.archive_next_entry().await?;
        let backups: Vec<_> = self
            .writer
            .iter()
            .map(|machine| machine.disk.copy(1))
            .collect();
        self.advance_under_load(BACKUP_AGE_MIN).await?;
        self.archive_next_entry().await?;
        self.destroy()?;
        self.writer
            .observer
            .as_ref()
            .context("no observer")?
            .suspend();
        for _ in 0..SLOW_LISTINGS {
            self.writer
                .store
                .fail_next(StoreOperation::List, StoreFault::Delay(SLOW_LISTING_TIME));
        }
        for (machine, backup) in self.writer.iter_mut().zip(backups) {
            machine.disk = backup;
            machine.start();
        }
        self.disasters.is_rolled_back = true;
        self.expect_no_service()
            .await
            .context("on the restored volumes")?;
        self.disasters.is_rolled_back = false;
        self.destroy()?;
        Box::pin(self.resume_from_bucket()).await?;
        self.archive_next_entry().await?;
        if self.plan.replicas > 1 {
            self.converge().await
        } else {
            Ok(())
        }
    }

    /// Checks that replicas on restored volumes exit, and acknowledge nothing before or after their
    /// restart. Each has its own appender, so that even a moment of service is noticed.
    async fn expect_no_service(&mut self) -> anyhow::Result<()> {
        let acknowledged = *self.load.acknowledged.borrow();
        for address in self.writer.addresses() {
            let name = format!("restored-{address}");
            let seed = self.rng.random();
            let endpoint = self.endpoint(TargetService::Writer, vec![address]);
            let kind = AppenderKind::Plain;
            let appender = Appender::new(&name, ORDERS, endpoint, kind, &self.load, seed);
            self.appenders.spawn(appender.run());
        }
        let source = self.source(ORDERS);
        self.readers.spawn(source.follow());
        self.load
            .record_permits
            .add_permits(self.plan.records_per_step);
        let end = Instant::now() + REFUSAL_TIMEOUT;
        while self.incidents.refused_volumes == 0 && Instant::now() < end {
            self.advance_under_load(POLL_INTERVAL).await?;
        }
        self.advance_under_load(RESTART_PERIOD).await?;
        self.check_contents()?;
        ensure!(
            *self.load.acknowledged.borrow() == acknowledged,
            "an append was acknowledged"
        );
        ensure!(
            self.incidents.refused_volumes > 0,
            "no replica exited{}",
            self.writer.describe()
        );
        Ok(())
    }

    /// Recovers the Writer after [`Self::destroy`], and starts its replicas and new clients.
    async fn resume_from_bucket(&mut self) -> anyhow::Result<()> {
        let report = self.recover().await.context("a recovery")?;
        let ends = report
            .streams
            .iter()
            .map(|it| (it.name.clone(), it.next_offset.get()));
        let mut loss = AllowedLoss {
            truncation_offsets: ends.collect(),
            lines: 0,
        };
        self.advance(DELIVERY_TIME).await?;
        (0..self.plan.replicas).for_each(|index| self.writer[index].start());
        self.roll_back_application(&loss).await?;
        loss.lines = self.recorder.lines().len();
        tracing::info!(?loss, "the Writer is recovered");
        let epoch = self.writer.committed_state()?.context("no log")?.epoch();
        self.disasters.epochs.insert(loss.lines, epoch);
        self.disasters.losses.push(loss);
        self.start_appenders();
        self.start_readers();
        if self.plan.replicas > 1 {
            self.wanted.send_replace((0..self.plan.replicas).collect());
            self.start_reconciler();
        }
        self.check_objects()
    }

    /// Destroys all replicas as they are, and then ends the other faults.
    fn destroy(&mut self) -> anyhow::Result<()> {
        tracing::info!("losing all volumes");
        // The clients have state about records that may be lost, so they are replaced.
        self.appenders = JoinSet::new();
        self.readers = JoinSet::new();
        self.reconciler = JoinSet::new();
        self.lost_node_id = None;
        let concerns_process = |action: &ScheduledAction| {
            matches!(
                action,
                ScheduledAction::Crash(..) | ScheduledAction::StartWriter(_)
            )
        };
        for (_, action) in std::mem::take(&mut self.scheduled) {
            if !concerns_process(&action) {
                self.next(action)?;
            }
        }
        self.scheduled.clear();
        self.recovery_point.reset();
        self.network.stall(Duration::ZERO);
        self.writer.store.clear_faults();
        for machine in self.writer.iter_mut() {
            machine.crash(CrashKind::Kill);
            machine.wipe();
        }
        Ok(())
    }

    /// Recovers the first machine, with a failing store if the run has that fault.
    async fn recover(&mut self) -> anyhow::Result<RecoveryReport> {
        let store = Arc::clone(&self.writer.store);
        let planned = self.writer[0]
            .open_recovery(Arc::clone(&store), OPTIONS)?
            .await?;
        self.check_prefix(&planned)?;
        // Log time jumps with the clocks, and an upload may hang for longer than chunks may go on.
        let is_explained =
            |loss: &Loss| matches!(loss, Loss::ArchiveEndsEarly | Loss::LeftOut { .. });
        let RecoveryReport {
            losses,
            tail,
            index,
            ..
        } = planned.report();
        let is_unfinished = matches!(tail.first(), Some(Loss::UnfinishedUpload { .. }));
        ensure!(
            is_unfinished || tail.is_empty(),
            "the object store lacks an object: {tail:?}"
        );
        self.disasters.unfinished_uploads += usize::from(is_unfinished);
        let mut losses = losses.clone();
        losses.retain(|it| !(is_unfinished && matches!(it, Loss::EndsEarly { .. })));
        ensure!(
            losses.is_empty()
                || (losses.contains(&Loss::ArchiveEndsEarly) && losses.iter().all(is_explained)),
            "the object store is incomplete: {losses:?}"
        );
        let index_min = if is_unfinished {
            archive_end(&store)?.checked_sub(1)
        } else {
            last_archived(&store)?
        };
        ensure!(*index >= index_min, "an archive object is left out");
        if self.plan.faults.contains(&Fault::StoreFailure) {
            let rates = FaultRates {
                fail_before: 150,
                timeout_after: 150,
                wrong_bit: 20,
                ..FaultRates::default()
            };
            store.fail_at_random(rates, self.rng.random());
        }
        let recovering = self.writer[0].recover(OPTIONS)?;
        let report = self
            .run_until(RECOVERY_TIMEOUT, "the Writer is recovered", recovering)
            .await?;
        store.clear_faults();
        // Only the recovery itself starts an epoch.
        let expected = RecoveryReport {
            epoch: report.epoch,
            ..planned.report().clone()
        };
        ensure!(
            report == expected,
            "the drill reported\n{expected:?}\nbut the recovery reported\n{report:?}"
        );
        self.writer.observe_recovery()?;
        Ok(report)
    }

    /// Checks that a recovery has the State of the lost Writer at its index.
    fn check_prefix(&self, recovery: &Recovery) -> anyhow::Result<()> {
        let state = recovery.state();
        let index = recovery.report().index.context("no index")?;
        let observer = self.writer.observer.as_ref().context("no observer")?;
        let expected = observer
            .state_at(index)
            .context("the index was never committed")?;
        ensure!(*state == expected, "{state:?} differs from {expected:?}");
        Ok(())
    }

    async fn check_copy(&mut self) -> anyhow::Result<()> {
        let earlier = self
            .disasters
            .earlier
            .choose(&mut self.rng)
            .cloned()
            .unwrap_or_default();
        // Of the objects in the earlier and in the current bucket, these percentages are copied.
        let shares = *[[100, 0], [0, 90], [100, 50], [70, 70]]
            .choose(&mut self.rng)
            .unwrap();
        let mut objects = BTreeMap::new();
        for (contents, share) in [earlier, self.writer.store.objects()]
            .into_iter()
            .zip(shares)
        {
            objects.extend(
                contents
                    .into_iter()
                    .filter(|_| self.rng.random_ratio(share, 100)),
            );
        }
        let copy = Arc::new(MemoryStore::new());
        let names = objects::names()?;
        objects
            .into_iter()
            .for_each(|(key, bytes)| copy.tamper(&key, bytes));
        let options = Options {
            take_over: true,
            ..OPTIONS
        };
        let mut chosen = options;
        let mut opened = self.writer[0]
            .open_recovery(Arc::clone(&copy), chosen)?
            .await;
        if let Err(Error::SeveralHistories { epochs }) = &opened {
            // Without its owner file, nothing may show that the newest epoch continues the others.
            chosen.epoch = epochs.last().copied();
            let mut files = copy
                .objects()
                .into_iter()
                .filter_map(|(key, _)| names.parse_owner_file(&key));
            ensure!(
                files.all(|epoch| Some(epoch) != chosen.epoch),
                "{epochs:?} are taken for several histories"
            );
            opened = self.writer[0]
                .open_recovery(Arc::clone(&copy), chosen)?
                .await;
        }
        let recovery = match opened {
            Ok(recovery) => recovery,
            Err(Error::NoLog { .. } | Error::Empty { .. }) => return Ok(()),
            Err(error) => bail!(error),
        };
        self.check_prefix(&recovery)?;
        let report = recovery.report().clone();
        // No Writer has outlived its successor, and the newest epoch was chosen.
        ensure!(
            !matches!(
                report.losses.first(),
                Some(Loss::ContinuedAncestor { .. } | Loss::AbandonedSuccessor { .. })
            ),
            "the only history is questioned: {report:?}"
        );
        self.disasters.copies[usize::from(!report.has_no_known_loss())] += 1;
        let is_reported = !report.has_no_known_loss() || !report.tail.is_empty();
        let is_whole = is_reported || report.index >= last_archived(&copy)?;
        ensure!(
            is_whole,
            "an archive object is left out without a report: {report:?}"
        );

        let mut machine = self.writer[0].second_writer(SimDisk::new())?;
        machine.store = Arc::clone(&copy);
        machine.recover(chosen)?.await?;
        // Now every record must be in a chunk, except for those that were reported as missing.
        let recovered = machine.open_recovery(Arc::clone(&copy), options)?.await?;
        let options = VerifyOptions {
            reads_all: true,
            end_ms_min: None,
        };
        let mut findings = recovered.verify(options).await?.findings;
        findings.retain(|it| {
            it.object
                .as_ref()
                .is_none_or(|key| names.parse_key_object(key).is_none())
        });
        let has_gaps = report
            .streams
            .iter()
            .any(|stream| !stream.missing.is_empty());
        let reported = report
            .streams
            .iter()
            .flat_map(|stream| &stream.missing_objects);
        // A chunk before the recovery window was not checked.
        findings.retain(|it| match it.object {
            Some(_) => {
                report.unchecked_chunks == 0 && reported.clone().all(|(_, key)| *key != it.object)
            }
            None => !has_gaps,
        });
        ensure!(findings.is_empty(), "{findings:?} after {report:?}");
        Ok(())
    }

    /// Checks that an application with lost records receives no pushes, then rolls it back.
    async fn roll_back_application(&mut self, loss: &AllowedLoss) -> anyhow::Result<()> {
        let database = self.application.database();
        let before = STREAMS.iter().map(|stream| database.position(stream));
        let before = before.collect::<anyhow::Result<Vec<_>>>()?;
        self.advance(HALT_OBSERVATION_PERIOD).await?;
        for (stream, before) in STREAMS.iter().zip(before) {
            let cut = loss
                .truncation_offsets
                .get(*stream)
                .copied()
                .context("a stream is not recovered")?;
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
}

/// Returns the index of the last entry in any archive object.
fn last_archived(store: &MemoryStore) -> anyhow::Result<Option<u64>> {
    let names = objects::names()?;
    Ok(store
        .objects()
        .iter()
        .filter_map(|(key, _)| Some(names.parse_archive(key)?.last))
        .max())
}
