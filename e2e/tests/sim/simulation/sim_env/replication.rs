//! The faults and checks of a run that apply only to a Writer with several replicas.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_client::{Client, append, connection};
use pyramid_e2e::producer::SteadyProducer;
use pyramid_runtime::SeededEntropy;
use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::time::Instant;

use super::{HEALED_REQUEST_TIMEOUT, ScheduledAction, SimEnv};
use crate::simulation::admin::{self, ORDERS, POLL_INTERVAL};
use crate::simulation::machine::CrashKind;
use crate::simulation::network::Host;

/// The maximum duration of a pause, a stall or a network fault. It allows for several elections.
const FAULT_DURATION_MAX: Duration = Duration::from_secs(5);

/// The steady producer's delay between appends.
const STEADY_INTERVAL: Duration = Duration::from_millis(400);

impl SimEnv {
    /// Starts a producer of the client library, which must never see an error. No outage of a run
    /// lasts as long as its default timeout.
    pub(super) fn start_steady_producer(&mut self) -> anyhow::Result<()> {
        let timeout = append::Options::default().timeout;
        let client = Client::new(connection::Options {
            connect: self.network.connector(Host::Clients),
            entropy: Arc::new(SeededEntropy::new(self.rng.random())),
            call_timeout: timeout,
            ..connection::Options::tcp(self.writer.addresses())
        })?;
        let producer = Arc::new(SteadyProducer::new(STEADY_INTERVAL, timeout));
        let load = Arc::clone(&self.load);
        let seed = self.rng.random();
        self.appenders
            .spawn(producer.run(client, ORDERS, load, seed));
        Ok(())
    }

    /// Returns the replica that the next fault hits, which is the leader more often than not.
    pub(super) fn pick_replica(&mut self) -> usize {
        if self.plan.replicas == 1 {
            return 0;
        }
        let any = self.rng.random_range(0..self.plan.replicas);
        self.writer
            .leader()
            .filter(|_| self.rng.random())
            .unwrap_or(any)
    }

    /// Returns between 1 and `count_max` of the other replicas.
    pub(super) fn pick_others(&mut self, index: usize, count_max: usize) -> Vec<usize> {
        let mut others = self.writer.others(index);
        others.shuffle(&mut self.rng);
        others.truncate(self.rng.random_range(1..=count_max));
        others
    }

    pub(super) fn kill_all(&mut self) {
        (0..self.plan.replicas).for_each(|index| self.crash_writer(index, CrashKind::PowerCut));
    }

    pub(super) fn pause(&mut self, index: usize) {
        self.writer[index].set_paused(true);
        self.schedule(FAULT_DURATION_MAX, ScheduledAction::Resume(index));
    }

    pub(super) fn stall_disk(&mut self, index: usize) {
        self.writer[index].disk.set_stalled(true);
        self.schedule(FAULT_DURATION_MAX, ScheduledAction::Resume(index));
    }

    /// Cuts a replica off from some or all of the others. With five, it may keep one companion that
    /// is cut off from the same replicas.
    pub(super) fn partition(&mut self, index: usize) {
        let replicas = self.plan.replicas;
        let far = if self.rng.random() {
            self.writer.others(index)
        } else {
            self.pick_others(index, replicas - 2)
        };
        let is_complete = self.rng.random();
        let near = (0..replicas).filter(|one| *one == index || is_complete && !far.contains(one));
        for near in near {
            far.iter().for_each(|far| {
                self.network
                    .partition(Host::Writer(near), Host::Writer(*far));
            });
        }
        if self.rng.random() {
            for client in (0..self.plan.pods).map(Host::Pusher).chain([Host::Clients]) {
                self.network.partition(Host::Writer(index), client);
            }
        }
        self.schedule(FAULT_DURATION_MAX, ScheduledAction::HealNetwork);
    }

    pub(super) fn drop_one_way(&mut self, index: usize) {
        let is_outgoing = self.rng.random();
        for other in self.pick_others(index, self.plan.replicas - 1) {
            let (from, to) = if is_outgoing {
                (index, other)
            } else {
                (other, index)
            };
            self.network.block(Host::Writer(from), Host::Writer(to));
        }
        self.schedule(FAULT_DURATION_MAX, ScheduledAction::HealNetwork);
    }

    /// Routes the Raft address of another replica to this one.
    pub(super) fn misroute(&mut self, index: usize) {
        let other = self.pick_others(index, 1)[0];
        self.writer.route_raft(other, index);
        self.schedule(FAULT_DURATION_MAX, ScheduledAction::RestoreAddress(other));
    }

    /// Requests a leadership transfer to a random replica, even to one that is down. Returns
    /// `false` if the Writer has no leader.
    pub(super) fn transfer(&mut self) -> bool {
        let Some(from) = self.writer.leader() else {
            return false;
        };
        let network = self.network.clone();
        let to = self.pick_others(from, 1)[0];
        self.transfers
            .spawn(async move { admin::transfer(&network, from, to).await });
        true
    }

    /// Waits for the replicas after the faults have been healed. If the faults have not changed the
    /// leader, it loses power under load.
    pub(super) async fn heal_replicas(&mut self) -> anyhow::Result<()> {
        self.wanted.send_replace((0..self.plan.replicas).collect());
        self.converge().await?;
        if self.leader_changes() > 0 {
            return Ok(());
        }
        let leader = self.writer.leader().context("the Writer has no leader")?;
        self.load
            .record_permits
            .add_permits(self.plan.records_per_step);
        let time = self.random_duration(POLL_INTERVAL / 10);
        self.advance(time).await?;
        self.writer[leader].crash(CrashKind::PowerCut);
        self.wait_for("another replica leads", |env| env.leader_changes() > 0)
            .await?;
        self.writer[leader].start();
        self.converge().await
    }

    /// Waits until all replicas are up and have applied the leader's whole log.
    pub(super) async fn converge(&mut self) -> anyhow::Result<()> {
        let is_stable = |env: &Self| env.scheduled.is_empty() && env.writer.has_converged();
        self.wait_for("the replicas converge", is_stable).await
    }

    pub(super) async fn wait_for(
        &mut self,
        what: &str,
        is_met: impl Fn(&Self) -> bool,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + HEALED_REQUEST_TIMEOUT;
        while !is_met(self) {
            ensure!(
                Instant::now() < end,
                "{what}: timed out{}",
                self.writer.describe()
            );
            self.advance(POLL_INTERVAL / 3).await?;
        }
        Ok(())
    }
}
