//! The scenarios in which a healthy majority must keep working: short pauses, a replica with a small
//! WAL budget, and a restore drill at the address of a member.

use std::ops::AddAssign;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_storage::MemoryStore;
use pyramid_writer::recover;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use super::SimEnv;
use super::defects::PAUSE_MAX;
use super::disasters::RECOVERY_TIMEOUT;
use crate::simulation::admin::{self, POLL_INTERVAL, RETENTION_STREAM};
use crate::simulation::machine::{CrashKind, ReplicaAddresses};
use crate::simulation::network::Host;
use crate::simulation::plan::BUDGET_SEGMENTS_MIN;
use crate::simulation::recovery_point::archive_end;

/// A light load is one append of any size per interval.
const LOAD_INTERVAL: Duration = Duration::from_millis(250);
const LOAD_RECORDS: usize = 4;

/// The time limit for archiving an entry. It exceeds the bound on the recovery point, which fails
/// first unless the Writer has also stopped to acknowledge appends.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(90);

/// A pause that outlasts the lease of a leader.
const SHORT_PAUSE: Duration = Duration::from_millis(1_300);

/// The time between two short pauses. The longest is far below the 20 s wait for the claim.
const PAUSE_GAP_MIN: Duration = Duration::from_secs(2);
const PAUSE_GAP_MAX: Duration = Duration::from_secs(7);

/// The size of the records that fill the log, and the delay between them.
const BULK_RECORD_BYTES: usize = 16_000;
const BULK_INTERVAL: Duration = Duration::from_millis(20);

/// How long a restore drill runs. The members check their store twice in that time.
const DRILL_DURATION: Duration = Duration::from_secs(11);

/// The counts that show that the scenarios have had their effect.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IncidentCounts {
    pub(crate) short_pauses: u64,
    /// The replicas with the smallest budget that have purged their log.
    pub(crate) small_log_purges: u64,
    /// The restore drills that were serving, and that a member has called.
    pub(crate) called_drills: u64,
    /// The exits of replicas that have found their volume to be rolled back.
    pub(crate) refused_volumes: u64,
}

impl AddAssign for IncidentCounts {
    fn add_assign(&mut self, other: Self) {
        self.short_pauses += other.short_pauses;
        self.small_log_purges += other.small_log_purges;
        self.called_drills += other.called_drills;
        self.refused_volumes += other.refused_volumes;
    }
}

impl SimEnv {
    /// Advances the clock by at least `time`, under a light load.
    pub(super) async fn advance_under_load(&mut self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.load.record_permits.add_permits(LOAD_RECORDS);
            self.advance(LOAD_INTERVAL).await?;
        }
        Ok(())
    }

    /// Returns a check of whether the bucket has an entry that is not committed yet. The check
    /// fails after [`ARCHIVE_TIMEOUT`].
    fn next_entry_check(&self) -> anyhow::Result<impl Fn() -> anyhow::Result<bool> + use<>> {
        let index = self
            .writer
            .committed_state()?
            .context("no log")?
            .next_index();
        let store = Arc::clone(&self.writer.store);
        let end = Instant::now() + ARCHIVE_TIMEOUT;
        Ok(move || -> anyhow::Result<bool> {
            ensure!(
                Instant::now() < end,
                "entry {index} is not archived in time"
            );
            Ok(archive_end(&store)? > index)
        })
    }

    /// Appends until the bucket has an entry that is not committed yet.
    pub(super) async fn archive_next_entry(&mut self) -> anyhow::Result<()> {
        let is_archived = self.next_entry_check()?;
        while !is_archived()? {
            self.advance_under_load(LOAD_INTERVAL).await?;
        }
        Ok(())
    }

    /// Checks that the archive advances during frequent short pauses, before and after a restart of
    /// all replicas.
    pub(super) async fn outlast_short_pauses(&mut self) -> anyhow::Result<()> {
        self.pause_until_archived().await?;
        self.converge().await?;
        let leader = self.writer.leader().context("the Writer has no leader")?;
        // The former leader stays down, because it would not have to wait for the claim.
        self.writer
            .iter_mut()
            .for_each(|machine| machine.crash(CrashKind::PowerCut));
        self.writer
            .others(leader)
            .into_iter()
            .for_each(|index| self.writer[index].start());
        self.pause_until_archived()
            .await
            .context("after a restart of all replicas")?;
        self.writer[leader].start();
        self.converge().await
    }

    /// Pauses the leader or all of its followers again and again, until the archive has advanced.
    async fn pause_until_archived(&mut self) -> anyhow::Result<()> {
        let is_archived = self.next_entry_check()?;
        while !is_archived()? {
            let gap = self.rng.random_range(PAUSE_GAP_MIN..PAUSE_GAP_MAX);
            self.advance(gap).await?;
            let Some(leader) = self.writer.leader() else {
                continue;
            };
            let paused = if self.rng.random_ratio(1, 3) {
                vec![leader]
            } else {
                self.writer.others(leader)
            };
            paused
                .iter()
                .for_each(|index| self.writer[*index].set_paused(true));
            self.advance(SHORT_PAUSE).await?;
            paused
                .iter()
                .for_each(|index| self.writer[*index].set_paused(false));
            self.incidents.short_pauses += 1;
        }
        Ok(())
    }

    /// Lowers a follower's WAL budget, and checks that appends continue once the majority needs it.
    pub(super) async fn outlast_small_budget(&mut self) -> anyhow::Result<()> {
        // This load also leaves records in the open chunks of quiet streams, which hold the log.
        self.archive_next_entry().await?;
        let budget = BUDGET_SEGMENTS_MIN * self.plan.sizes.segment_bytes;
        self.append_bulk(budget).await?;
        let leader = self.writer.leader().context("the Writer has no leader")?;
        let small = self.pick_others(leader, 1)[0];
        self.writer[small].crash(CrashKind::Kill);
        self.writer[small].set_wal_budget(budget);
        self.writer[small].start();
        self.append_bulk(budget)
            .await
            .context("after a budget was lowered")?;
        let leader = if self.rng.random_ratio(1, 2) {
            self.restart_without(small, budget).await?
        } else {
            // The log may have outgrown the lowered budget. Only a majority without that replica can
            // then publish the snapshot that it needs.
            self.converge().await?;
            leader
        };
        let mut absent = self.writer.others(small);
        absent.retain(|index| *index != leader);
        absent.truncate(self.plan.replicas / 2);
        absent
            .iter()
            .for_each(|index| self.writer[*index].crash(CrashKind::Kill));
        self.append_bulk(budget)
            .await
            .context("while the majority needs the smallest replica")?;
        let member = self.writer[small]
            .member()
            .context("the smallest replica is down")?;
        self.incidents.small_log_purges += u64::from(member.wal.log_state().purged.is_some());
        absent.iter().for_each(|index| self.writer[*index].start());
        self.converge().await
    }

    /// Restarts the other replicas together while `small` is down, and appends twice its budget before
    /// it returns. Returns the new leader.
    async fn restart_without(&mut self, small: usize, budget: u64) -> anyhow::Result<usize> {
        self.converge().await?;
        (0..self.plan.replicas).for_each(|index| self.writer[index].crash(CrashKind::Kill));
        self.writer
            .others(small)
            .into_iter()
            .for_each(|index| self.writer[index].start());
        self.append_bulk(2 * budget)
            .await
            .context("while the smallest replica is down")?;
        let leader = self.writer.leader().context("the Writer has no leader")?;
        self.writer[small].start();
        Ok(leader)
    }

    /// Appends at least this many bytes.
    async fn append_bulk(&mut self, bytes: u64) -> anyhow::Result<()> {
        for _ in 0..bytes.div_ceil(BULK_RECORD_BYTES as u64) {
            self.expect_append(BULK_RECORD_BYTES).await?;
            self.advance(BULK_INTERVAL).await?;
        }
        Ok(())
    }

    /// Repeats an append until it is acknowledged, for at most [`PAUSE_MAX`].
    async fn expect_append(&mut self, value_bytes: usize) -> anyhow::Result<()> {
        let network = self.network.clone();
        let acknowledged = async {
            while admin::append(&network, RETENTION_STREAM, 0..1, value_bytes)
                .await
                .is_err()
            {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let appended = self
            .run_until(PAUSE_MAX, "an append succeeds", acknowledged)
            .await;
        appended.with_context(|| self.writer.describe())
    }

    /// Recovers a Writer from a copy of the bucket, and runs it at the Raft address of a member that
    /// is down. The other members must keep serving and archiving.
    pub(super) async fn outlast_restore_drill(&mut self) -> anyhow::Result<()> {
        self.archive_next_entry().await?;
        let copy = Arc::new(MemoryStore::new());
        self.writer
            .store
            .objects()
            .into_iter()
            .for_each(|(key, bytes)| copy.tamper(&key, bytes));
        // Clients do not know this machine. Otherwise they would append to the wrong Writer.
        let spare = self.plan.replicas;
        let absent = self.pick_replica();
        let mut drill = self.writer[0].stranger(spare, copy)?;
        let options = recover::Options {
            take_over: true,
            allow_loss: true,
            ..Default::default()
        };
        let recovering = drill.recover(options)?;
        self.run_until(RECOVERY_TIMEOUT, "the copy is recovered", recovering)
            .await?;

        self.writer[absent].crash(CrashKind::Kill);
        self.writer.route_raft(absent, spare);
        drill.start();
        let address = ReplicaAddresses::for_replica(absent).raft;
        let mut is_called = false;
        let end = Instant::now() + DRILL_DURATION;
        while Instant::now() < end {
            self.expect_append(size_of::<u64>()).await?;
            self.advance(LOAD_INTERVAL).await?;
            is_called |= self.network.is_connected(&address, Host::Writer(spare));
        }
        self.archive_next_entry().await?;
        self.incidents.called_drills += u64::from(is_called && drill.member().is_some());
        drill.crash(CrashKind::Kill);
        self.writer.route_raft(absent, absent);
        self.writer[absent].start();
        self.converge().await
    }
}
