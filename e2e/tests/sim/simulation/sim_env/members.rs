//! The faults of a run that change the members.

use rand::RngExt;
use rand::seq::SliceRandom;

use super::SimEnv;
use crate::simulation::machine::{CrashKind, SimMachine};
use crate::simulation::reconciler::reconcile;

impl SimEnv {
    pub(super) fn start_reconciler(&mut self) {
        let network = self.network.clone();
        let wanted = self.wanted.subscribe();
        self.reconciler
            .spawn(reconcile(network, self.plan.replicas, wanted));
    }

    /// Picks other voters, even in the middle of a change. Returns `false` while a lost disk has not
    /// been replaced.
    pub(super) fn resize(&mut self) -> anyhow::Result<bool> {
        let state = self.writer.committed_state()?.unwrap_or_default();
        if self.lost_node_id.is_some_and(|id| state.is_member(id)) {
            return Ok(false);
        }
        let mut wanted: Vec<usize> = (0..self.plan.replicas).collect();
        wanted.shuffle(&mut self.rng);
        wanted.truncate(1 + 2 * self.rng.random_range(0..=self.plan.replicas / 2));
        tracing::info!(?wanted, "changing the voters");
        self.wanted.send_replace(wanted);
        Ok(true)
    }

    /// Loses the disk of a voter. Returns `false` unless the other disks are certain to keep a
    /// majority.
    pub(super) fn lose_disk(&mut self, index: usize) -> anyhow::Result<bool> {
        let state = self.writer.committed_state()?.unwrap_or_default();
        let wanted = self.wanted.borrow().clone();
        let is_settled = |machine: &SimMachine| {
            let Some(member) = machine.member() else {
                return false;
            };
            let members = member.consensus.members();
            members.id == state.membership().map(|(id, _)| id)
                && members.voters.len() == wanted.len()
                && members.nodes.len() == wanted.len()
                && members.is_voter(member.node_id)
        };
        if wanted.len() == 1
            || !wanted.contains(&index)
            || !wanted.iter().all(|it| is_settled(&self.writer[*it]))
        {
            return Ok(false);
        }
        self.lost_node_id = self.writer[index].member().map(|member| member.node_id);
        self.wipe(index);
        self.wanted.send_replace(wanted);
        Ok(true)
    }

    /// Restarts a machine with an empty disk.
    pub(super) fn wipe(&mut self, index: usize) {
        self.crash_writer(index, CrashKind::Kill);
        self.writer[index].wipe();
    }
}
