//! The replicas of a Writer: one, three or five machines that share an object store.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::future::select_all;
use pyramid_membership::NewReplica;
use pyramid_protocol::pb::v1::DeliveryMode;
use pyramid_state::State;
use pyramid_storage::MemoryStore;
use pyramid_writer::member::Member;
use pyramid_writer::objects::checkpoint;
use pyramid_writer::replica;
use tokio::time::{Instant, sleep};

use super::admin::{self, CLUSTER_ID, POLL_INTERVAL};
use super::machine::{CrashKind, ReplicaAddresses, SimMachine};
use super::network::{Host, SimNetwork};
use super::objects;
use super::observer::InvariantChecker;

/// The machines of a Writer.
pub(super) struct SimReplicaSet {
    pub(super) store: Arc<MemoryStore>,
    machines: Vec<SimMachine>,
    network: SimNetwork,
    /// The checker of the invariants between replicas, or `None` for a single replica.
    pub(super) observer: Option<InvariantChecker>,
}

impl Deref for SimReplicaSet {
    type Target = [SimMachine];

    fn deref(&self) -> &[SimMachine] {
        &self.machines
    }
}

impl DerefMut for SimReplicaSet {
    fn deref_mut(&mut self) -> &mut [SimMachine] {
        &mut self.machines
    }
}

impl SimReplicaSet {
    /// Creates `count` machines that are configured like the first. None of them is started.
    pub(super) fn new(
        mut first: SimMachine,
        count: usize,
        network: &SimNetwork,
    ) -> anyhow::Result<Self> {
        let store = Arc::clone(&first.store);
        let peers = (1..count).map(|index| first.peer(index));
        let mut machines = peers.collect::<anyhow::Result<Vec<_>>>()?;
        machines.insert(0, first);
        let set = Self {
            store,
            machines,
            network: network.clone(),
            observer: None,
        };
        Ok(if count > 1 { set.observed() } else { set })
    }

    /// Records the log, and checks the invariants between replicas even if there is only one.
    pub(super) fn observed(mut self) -> Self {
        let clocks = self
            .iter()
            .map(|machine| Arc::clone(&machine.clock))
            .collect();
        let observer = InvariantChecker::new(clocks);
        self.iter_mut()
            .for_each(|machine| machine.enable_replication(&observer));
        Self {
            observer: Some(observer),
            ..self
        }
    }

    /// Bootstraps the cluster and declares its streams and subscription, retrying until all exist.
    pub(super) fn bootstrap(
        &self,
        mode: DeliveryMode,
    ) -> impl Future<Output = anyhow::Result<()>> + use<> {
        let network = self.network.clone();
        let count = self.len();
        async move {
            if count > 1 {
                bootstrap_voters(&network, count).await?;
            }
            admin::bootstrap(&network, mode).await
        }
    }

    /// Makes the observer continue with the state that a recovery has left on the first machine.
    pub(super) fn observe_recovery(&self) -> anyhow::Result<()> {
        let found = checkpoint::find(&self[0].disk.copy(1), &CLUSTER_ID)?.newest;
        let observer = self.observer.as_ref().context("no observer")?;
        observer.continue_from(found.context("no checkpoint")?.image.state);
        Ok(())
    }

    /// Waits until a replica exits, and returns its index and its result.
    pub(super) async fn wait_for_exit(
        &mut self,
    ) -> anyhow::Result<(usize, Result<(), replica::Error>)> {
        let exits = self
            .iter_mut()
            .map(|machine| Box::pin(machine.wait_for_exit()));
        let (ended, index, _) = select_all(exits).await;
        Ok((index, ended?))
    }

    /// Crashes all replicas at once and starts them again.
    pub(super) fn restart(&mut self, crash: CrashKind) {
        self.iter_mut().for_each(|machine| machine.crash(crash));
        self.iter_mut().for_each(SimMachine::start);
    }

    /// Returns the address of each replica's stream API.
    pub(super) fn addresses(&self) -> Vec<String> {
        (0..self.len())
            .map(|index| ReplicaAddresses::for_replica(index).writer)
            .collect()
    }

    /// Returns the indexes of all replicas but one.
    pub(super) fn others(&self, index: usize) -> Vec<usize> {
        (0..self.len()).filter(|other| *other != index).collect()
    }

    /// Routes the Raft address of one replica to the replica `to`, and breaks the connections to
    /// the first. Like a corrected DNS record, this leaves connections to other replicas open.
    pub(super) fn route_raft(&self, index: usize, to: usize) {
        let address = ReplicaAddresses::for_replica(index).raft;
        self.network
            .route(&address, &ReplicaAddresses::for_replica(to).raft);
        if to != index {
            self.network.disconnect(&address, Host::Writer(index));
        }
    }

    /// Returns the index of the replica that serves as the leader in the newest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let term_of = |index: usize| Some(self[index].member()?.appender.leadership()?.term);
        let leaders = (0..self.len()).filter_map(|index| Some((term_of(index)?, index)));
        leaders.max().map(|(_, index)| index)
    }

    /// Returns how often another replica has become the leader.
    pub(super) fn leader_changes(&self) -> usize {
        self.observer
            .as_ref()
            .map_or(0, InvariantChecker::leader_changes)
    }

    /// Returns whether there is a leader, and every machine is a voter and has applied its whole log.
    pub(super) fn has_converged(&self) -> bool {
        let Some(leader) = self.leader().and_then(|index| self[index].member()) else {
            return false;
        };
        let last = leader.wal.log_state().last;
        let mut members = self.iter().map(SimMachine::member);
        let voters = leader.consensus.members();
        let is_current =
            |it: Arc<Member>| *it.view.progress().borrow() == last && voters.is_voter(it.node_id);
        voters.nodes.len() == self.len() && members.all(|member| member.is_some_and(is_current))
    }

    /// Describes the role and the log of each replica, for the message of a failed run.
    pub(super) fn describe(&self) -> String {
        let lines = self.iter().map(|machine| {
            let Some(member) = machine.member() else { return "\nnot serving".to_owned() };
            let status = member.consensus.status();
            let log = member.wal.log_state();
            let applied = *member.view.progress().borrow();
            let id = member.node_id;
            let faults = member.consensus.report().faults;
            let fence = member.consensus.fence();
            let members = member.consensus.members();
            let peers = member.consensus.peers();
            format!("\n{id}: {status:?}, {log:?}, applied {applied:?}, {faults:?}, {fence:?}, {members:?}, {peers:?}")
        });
        lines.collect()
    }

    /// Returns the state after the last committed entry, or `None` before the bootstrap. A single
    /// replica commits every entry on its disk.
    pub(super) fn committed_state(&self) -> anyhow::Result<Option<State>> {
        match &self.observer {
            Some(observer) => Ok(observer.committed_state()),
            None => objects::recovered_state(&self[0]),
        }
    }

    /// Returns an upper bound for the Writer's uptime since `since`.
    pub(super) fn uptime_since(&self, since: Instant) -> Duration {
        let total: Duration = self.iter().map(|machine| machine.uptime_since(since)).sum();
        total.min(since.elapsed())
    }
}

/// Makes `count` replicas the voters of a new cluster, retrying until that has succeeded.
async fn bootstrap_voters(network: &SimNetwork, count: usize) -> anyhow::Result<()> {
    let mut voters = Vec::new();
    for ReplicaAddresses {
        writer,
        raft,
        admin,
    } in (0..count).map(ReplicaAddresses::for_replica)
    {
        let admin = admin::admin_at(network, &admin)?.into();
        voters.push(NewReplica {
            admin,
            raft_address: raft,
            writer_address: writer,
        });
    }
    while pyramid_membership::bootstrap(CLUSTER_ID, &voters, |_| {})
        .await
        .is_err()
    {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
