//! Checks the invariants between replicas whenever one of them applies entries or changes its role.
//!
//! - A term has at most one leader.
//! - All replicas apply the same entries, also after a restart.
//! - An entry is applied only after a majority of the voters has flushed it.
//! - Replicas at the same index have the same state.
//! - Log time is not ahead of the clocks of a majority.
//!
//! A violation is a panic, which ends the run.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_protocol::LogId;
use pyramid_protocol::pb::stored::v1::Membership;
use pyramid_state::State;
use pyramid_state::entry::Entry;
use pyramid_wal::disk::sim::SimDisk;
use pyramid_wal::{self as wal, LogEntry, Wal};
use pyramid_writer::member::{Member, MemberPhase};
use tokio::sync::watch;

use super::machine::{WallClock, serving_member};
use super::objects::open_log;

/// A leader may use its own clock while that is up to a second ahead. The rest is for rounding.
const CLOCK_TOLERANCE_MS: u64 = 1_010;

/// A shared record of the terms, logs and clocks of a Writer's replicas.
#[derive(Clone)]
pub(super) struct InvariantChecker(Arc<Mutex<InvariantState>>);

struct InvariantState {
    /// The wall clock of each replica.
    clocks: Vec<Arc<WallClock>>,
    /// The disk of each machine's latest process.
    disks: BTreeMap<usize, (SimDisk, wal::Config)>,
    /// The machine of each node id, and the last entry that it has flushed while serving. Nodes
    /// remain known while they are down.
    nodes: BTreeMap<u64, (usize, watch::Receiver<Option<LogId>>)>,
    /// How far the clocks of a majority have ever been ahead of the true time.
    skew_max_ms: u64,
    /// The index of the leader of each term.
    leaders: BTreeMap<u64, usize>,
    /// The committed entries by log index, each with the state that it must produce.
    committed: BTreeMap<u64, (LogEntry, State)>,
    /// The state after the last of them, or after the last recovery.
    newest: Option<State>,
    /// Whether the processes that start now have another log than the recorded one.
    is_suspended: bool,
}

impl InvariantChecker {
    pub(super) fn new(clocks: Vec<Arc<WallClock>>) -> Self {
        let (disks, nodes, skew_max_ms, leaders, committed, newest) = Default::default();
        Self(Arc::new(Mutex::new(InvariantState {
            clocks,
            disks,
            nodes,
            skew_max_ms,
            leaders,
            committed,
            newest,
            is_suspended: false,
        })))
    }

    /// Returns the state after the last entry that any replica has applied.
    pub(super) fn committed_state(&self) -> Option<State> {
        self.0.lock().newest.clone()
    }

    /// Returns the state after the entry at this index, in any epoch.
    pub(super) fn state_at(&self, index: u64) -> Option<State> {
        self.0.lock().get(index).map(|(_, state)| state.clone())
    }

    /// Ignores the processes that start before the next recovery, because their volumes were rolled
    /// back. They reuse terms and log indexes.
    pub(super) fn suspend(&self) {
        self.0.lock().is_suspended = true;
    }

    /// Continues with the log that a recovery has started with this state.
    pub(super) fn continue_from(&self, state: State) {
        let mut observations = self.0.lock();
        let id = state.applied().expect("a recovered state has an index");
        let entry = LogEntry {
            id,
            payload: Entry::Blank.encode(),
        };
        // The state may come from other machines, with another history and other clocks.
        observations.committed.retain(|index, _| *index < id.index);
        let skew_ms = state
            .time_ms()
            .saturating_sub(observations.clocks[0].true_ms());
        observations.skew_max_ms = observations.skew_max_ms.max(skew_ms);
        observations
            .committed
            .insert(id.index, (entry, state.clone()));
        observations.newest = Some(state);
        observations.leaders.clear();
        observations.nodes.clear();
        observations.is_suspended = false;
    }

    /// Returns how often another replica has become the leader.
    pub(super) fn leader_changes(&self) -> usize {
        let observations = self.0.lock();
        let leaders = observations.leaders.values();
        leaders
            .clone()
            .zip(leaders.skip(1))
            .filter(|(one, next)| one != next)
            .count()
    }

    /// Records the disk on which a process of the machine with this index starts.
    pub(super) fn set_disk(&self, index: usize, disk: SimDisk, config: wal::Config) {
        self.0.lock().disks.insert(index, (disk, config));
    }

    /// Checks one process of the replica with this index, until the task is dropped.
    pub(super) async fn follow(self, index: usize, mut phase: watch::Receiver<MemberPhase>) {
        if self.0.lock().is_suspended {
            return;
        }
        let member = loop {
            if let Some(member) = serving_member(&phase) {
                break member;
            }
            if phase.changed().await.is_err() {
                return;
            }
        };
        // A clone has its own read cursor.
        let wal = member.wal.clone();
        self.0
            .lock()
            .nodes
            .insert(member.node_id, (index, wal.flushed()));
        let mut status = member.consensus.watch_status();
        let mut progress = member.view.progress();
        let mut unchecked = 0;
        loop {
            if let Some(term) = member.consensus.leader_term() {
                let leader = *self.0.lock().leaders.entry(term).or_insert(index);
                assert_eq!(leader, index, "term {term} has two leaders");
            }
            member
                .view
                .read(|state, _| self.0.lock().check(&member, &wal, state, &mut unchecked));
            tokio::select! {
                biased;
                Ok(()) = status.changed() => {}
                Ok(()) = progress.changed() => {}
            }
        }
    }
}

impl InvariantState {
    /// Checks a replica's state, and the entries that it has applied from `unchecked` on.
    fn check(&mut self, member: &Member, wal: &Wal, state: &State, unchecked: &mut u64) {
        let index = member.node_id;
        let Some(applied) = state.applied().filter(|id| id.index >= *unchecked) else {
            return;
        };
        let log = wal.log_state();
        // Between the installation of a snapshot and its purge, the log may end in abandoned entries.
        let is_replaced = log.last.is_some_and(|last| last.index < applied.index);
        let first = if is_replaced {
            applied.index + 1
        } else {
            log.first_index.unwrap_or(0).max(*unchecked)
        };
        // A read fails if the disk has just crashed. Another process then shows the same entries.
        let Ok(entries) = wal.entries(first..applied.index + 1, None) else {
            return;
        };
        for entry in entries {
            match self.get(entry.id.index) {
                Some((known, _)) => assert_eq!(entry, *known, "replica {index} has another entry"),
                None => self.commit(member, entry),
            }
        }
        let (_, expected) = self
            .get(applied.index)
            .expect("the applied entry is in the log");
        assert_eq!(
            state, expected,
            "replica {index} has another state at {applied:?}"
        );
        *unchecked = applied.index + 1;
    }

    fn get(&self, log_index: u64) -> Option<&(LogEntry, State)> {
        self.committed.get(&log_index)
    }

    /// Checks and records an entry that a replica has applied for the first time.
    fn commit(&mut self, member: &Member, entry: LogEntry) {
        let id = entry.id;
        let mut state = self.newest.clone().unwrap_or_default();
        state.apply(id, &Entry::decode(&entry.payload).unwrap());
        // The leader uses the newest membership in its log, which may follow the entry.
        let newest = member.consensus.members();
        let memberships = [
            vec![
                newest.voters.iter().copied().collect(),
                newest.outgoing.iter().copied().collect(),
            ],
            state
                .membership()
                .map(|(_, stored)| voter_sets(stored))
                .unwrap_or_default(),
        ];
        let is_quorum = |counts: &dyn Fn(&u64) -> bool| {
            let is_majority = |set: &Vec<u64>| {
                set.is_empty() || 2 * set.iter().filter(|id| counts(id)).count() > set.len()
            };
            memberships.iter().any(|sets| sets.iter().all(is_majority))
        };
        let has_entry = |last: LogId| last.term >= id.term && last.index >= id.index;
        let has_flushed = |node: &u64| {
            self.nodes
                .get(node)
                .is_some_and(|it| it.1.borrow().is_some_and(has_entry))
        };
        if !is_quorum(&has_flushed) {
            // A replica acknowledges entries before it serves, and only its disk shows those.
            let durable = self.durable_ends();
            assert!(
                is_quorum(
                    &|node| has_flushed(node) || durable.get(node).copied().is_some_and(has_entry)
                ),
                "{id:?} was committed without durable copies on a majority of {memberships:?}: \
                 the disks end at {durable:?}"
            );
        }

        let skew_ms = |node: &u64| {
            self.nodes
                .get(node)
                .map(|it| self.clocks[it.0].skew_max_ms())
        };
        let skews = self.clocks.iter().map(|clock| clock.skew_max_ms());
        let reached = skews.filter(|ms| is_quorum(&|node| skew_ms(node) >= Some(*ms)));
        self.skew_max_ms = reached.fold(self.skew_max_ms, u64::max);
        let limit_ms = self.clocks[0].true_ms() + self.skew_max_ms + CLOCK_TOLERANCE_MS;
        assert!(
            state.time_ms() <= limit_ms,
            "no majority of clocks has reached the log time of {id:?}"
        );
        self.newest = Some(state.clone());
        self.committed.insert(id.index, (entry, state));
    }

    /// Returns, by node id, the last entry that would survive a power cut now.
    fn durable_ends(&self) -> BTreeMap<u64, LogId> {
        let ends = self.disks.values().filter_map(|(disk, config)| {
            let log = open_log(disk.after_power_cut(|_| false), *config).ok()??;
            Some((log.node_id, log.wal.log_state().last?))
        });
        ends.collect()
    }
}

fn voter_sets(membership: &Membership) -> Vec<Vec<u64>> {
    membership
        .configurations
        .iter()
        .map(|voters| voters.node_ids.clone())
        .collect()
}
