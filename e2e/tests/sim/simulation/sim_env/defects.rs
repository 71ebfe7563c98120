//! Replicas that run but are wrong: with a defect, or fenced.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_writer::{recover, replica};
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep, timeout};

use super::{ScheduledAction, SimEnv};
use crate::simulation::admin::{self, ORDERS, POLL_INTERVAL, RETENTION_STREAM};
use crate::simulation::machine::{CrashKind, SimMachine};
use crate::simulation::network::SimNetwork;
use crate::simulation::plan::Fault;

/// The maximum duration of a defect among the other faults. It allows for a handover.
const DEFECT_DURATION_MAX: Duration = Duration::from_secs(12);

/// The longest time without an acknowledgement while a majority is healthy.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(12);

/// How long a lasting defect is observed.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(20);

/// The time limit for shipping while a majority is healthy. It includes a challenge.
const SHIPPING_DELAY_MAX: Duration = Duration::from_secs(45);

/// How long a Writer acknowledges appends after a recovery has fenced it, if its replicas reach the
/// object store. Each one finds that out by itself; see "Fencing" in docs/internals/replication.md.
const FENCE_DELAY_MAX: Duration = Duration::from_secs(6);

/// The size of the record with which the Writer is probed. It needs a large packet.
const PROBE_BYTES: usize = 2_000;

/// Returns whether the Writer acknowledges an append within a moment.
async fn probe(network: &SimNetwork) -> bool {
    sleep(3 * POLL_INTERVAL).await;
    let append = admin::append(network, RETENTION_STREAM, 0..1, PROBE_BYTES);
    matches!(timeout(Duration::from_secs(2), append).await, Ok(Ok(_)))
}

impl SimEnv {
    /// Gives a replica a defect for a while. Returns `false` if it has one, or if it would make a
    /// majority defective.
    pub(super) fn inject_defect(&mut self, index: usize, defect: Fault) -> anyhow::Result<bool> {
        let count = self.writer.iter().filter_map(SimMachine::defect).count();
        if self.writer[index].defect().is_some() || count >= self.plan.replicas / 2 {
            return Ok(false);
        }
        self.set_defect(index, Some(defect))?;
        self.schedule(DEFECT_DURATION_MAX, ScheduledAction::Repair(index));
        Ok(true)
    }

    pub(super) fn set_defect(&mut self, index: usize, defect: Option<Fault>) -> anyhow::Result<()> {
        if self.writer[index].set_defect(defect)? && self.writer[index].is_started() {
            self.writer[index].crash(CrashKind::Kill);
            self.writer[index].start();
        }
        Ok(())
    }

    /// Checks that appends and shipping continue, under a steady leader, while a minority has a
    /// defect.
    pub(super) async fn outlast_defect(&mut self) -> anyhow::Result<()> {
        let leader = self.writer.leader().context("the Writer has no leader")?;
        let mut minority = self.pick_others(leader, 1);
        minority.truncate(self.plan.replicas / 2 - 1);
        minority.push(leader);
        let network = self.network.clone();
        let changes = self.leader_changes();
        let defect = *Fault::DEFECTS.choose(&mut self.rng).unwrap();
        minority
            .iter()
            .try_for_each(|index| self.set_defect(*index, Some(defect)))?;
        let end = Instant::now() + OBSERVATION_PERIOD;
        while Instant::now() < end {
            let acknowledged = async {
                while !probe(&network).await {}
                Ok(())
            };
            let appended = self
                .run_until(PAUSE_MAX, "an append succeeds", acknowledged)
                .await;
            appended
                .with_context(|| format!("{defect:?} on {minority:?}{}", self.writer.describe()))?;
        }
        let recorder = Arc::clone(&self.recorder);
        let shipping = admin::ship(&network, ORDERS, &recorder);
        let shipped = self
            .run_until(SHIPPING_DELAY_MAX, "a stream is shipped", shipping)
            .await;
        let leader = self.writer.leader();
        let changes = self.leader_changes() - changes;
        let may_lead = [Fault::OtherSettings, Fault::UnsharedKey].contains(&defect);
        ensure!(
            shipped.is_ok()
                && changes <= minority.len() + 1
                && leader.is_some_and(|it| may_lead || !minority.contains(&it)),
            "{defect:?} on {minority:?}: {shipped:?}, {changes} leader changes, leader {leader:?}{}",
            self.writer.describe()
        );
        minority
            .iter()
            .try_for_each(|index| self.set_defect(*index, None))?;
        self.converge().await
    }

    /// Fences the Writer, which must then acknowledge nothing, even after all replicas have lost
    /// power and the object store.
    pub(super) async fn fence(&mut self) -> anyhow::Result<()> {
        self.readers.abort_all();
        self.readers.detach_all();
        let disk = self.writer[0].disk.copy(1);
        let options = recover::Options {
            take_over: true,
            ..recover::Options::default()
        };
        let recovering = self.writer[0].second_writer(disk)?.recover(options)?;
        let network = self.network.clone();
        let refused = async |time: Duration| {
            let end = Instant::now() + time;
            while Instant::now() < end {
                ensure!(
                    !probe(&network).await,
                    "a fenced Writer has acknowledged an append"
                );
            }
            Ok(())
        };
        let fenced = async {
            sleep(FENCE_DELAY_MAX).await;
            refused(FENCE_DELAY_MAX / 2).await
        };
        tokio::try_join!(recovering, fenced)?;
        for machine in self.writer.iter_mut() {
            if let Ok(exit) = timeout(Duration::ZERO, machine.wait_for_exit()).await {
                let exit = exit?;
                ensure!(
                    matches!(exit, Err(replica::Error::Replaced { .. })),
                    "a fenced replica exited with {exit:?}"
                );
            }
            machine.set_defect(Some(Fault::NoStore))?;
        }
        self.writer.restart(CrashKind::LostCache);
        refused(FENCE_DELAY_MAX).await?;
        let mut members = self.writer.iter().filter_map(SimMachine::member).peekable();
        ensure!(
            members.peek().is_some()
                && members.all(|member| member.consensus.fence().is_some())
                && self.writer.leader().is_none(),
            "every replica must be fenced, and none may lead{}",
            self.writer.describe()
        );
        Ok(())
    }
}
