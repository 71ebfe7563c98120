//! Checks the recovery point, which is the age of the oldest append that the bucket lacks.
//!
//! The names of the objects decide what the bucket has, so the Writer's own report plays no part.
//! An append ages only while the Writer commits appends and its store works. A change of leader or a
//! lapsed lease does not reset the age.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::ensure;
use pyramid_state::State;
use pyramid_storage::MemoryStore;
use tokio::time::Instant;

use super::machine::SimMachine;
use super::objects;
use super::plan::Fault;
use super::replicas::SimReplicaSet;

/// The sum of the Writer's timers that can pass one after another before an append is archived:
///
/// - 10 s for a request that the store has left hanging,
/// - 20 s for one wait for the claim after a restart of all replicas,
/// - 5 s each for the archiver's backoff before and after that wait,
/// - 2 s for the archive interval, and
/// - 3 s for elections.
const RECOVERY_POINT_MAX: Duration = Duration::from_secs(10 + 20 + 2 * 5 + 2 + 3);

/// A Writer that has committed no append for this long is idle or unavailable.
const APPEND_GAP_MAX: Duration = Duration::from_secs(5);

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Compares the committed appends with the bucket at regular intervals.
pub(super) struct RecoveryPointChecker {
    next_sample_at: Instant,
    /// The highest next log index and number of records that any replica has had at a sample.
    committed: (u64, u64),
    /// For each sample that found new appends, its time and the lowest index that they can have.
    unarchived: VecDeque<(Instant, u64)>,
    last_append_at: Instant,
    /// The store's count of injected faults at the last sample.
    store_faults: u64,
    /// No append ages before this time.
    exempt_until: Instant,
    /// The highest recovery point so far.
    pub(super) highest: Duration,
}

impl RecoveryPointChecker {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            next_sample_at: now,
            committed: (0, 0),
            unarchived: VecDeque::new(),
            last_append_at: now,
            store_faults: 0,
            exempt_until: now,
            highest: Duration::ZERO,
        }
    }

    /// Forgets the appends of a Writer whose volumes are lost.
    pub(super) fn reset(&mut self) {
        *self = Self {
            highest: self.highest,
            ..Self::new()
        };
    }

    pub(super) fn next_sample_at(&self) -> Instant {
        self.next_sample_at
    }

    /// Takes a sample, and fails if the recovery point exceeds [`RECOVERY_POINT_MAX`].
    pub(super) fn sample(&mut self, writer: &SimReplicaSet) -> anyhow::Result<()> {
        let now = Instant::now();
        self.next_sample_at = now + SAMPLE_INTERVAL;
        self.record_appends(writer, now);
        self.record_exemptions(writer, now);
        let end = archive_end(&writer.store)?;
        self.unarchived.retain(|(_, index)| *index >= end);
        let Some(&(appended_at, index)) = self.unarchived.front() else {
            return Ok(());
        };
        let age = now - appended_at.max(self.exempt_until);
        self.highest = self.highest.max(age);
        ensure!(
            age <= RECOVERY_POINT_MAX,
            "the recovery point is {age:?}: the bucket lacks entry {index} and ends before {end}{}",
            writer.describe()
        );
        Ok(())
    }

    fn record_appends(&mut self, writer: &SimReplicaSet, now: Instant) {
        let members = writer.iter().filter_map(SimMachine::member);
        let applied = members.map(|member| member.view.read(|state, _| progress(state)));
        let committed = applied.fold(self.committed, Ord::max);
        if committed.1 > self.committed.1 {
            self.unarchived.push_back((now, self.committed.0));
            self.last_append_at = now;
        }
        self.committed = committed;
    }

    fn record_exemptions(&mut self, writer: &SimReplicaSet, now: Instant) {
        let store_faults = writer.store.faults_injected();
        let lacks_store =
            |it: &SimMachine| matches!(it.defect(), Some(Fault::NoStore | Fault::OtherStore));
        if store_faults > self.store_faults
            || writer.iter().any(lacks_store)
            || now - self.last_append_at > APPEND_GAP_MAX
        {
            self.exempt_until = now;
        }
        self.store_faults = store_faults;
        // A process cannot know how long its predecessor has waited for the claim.
        if let Some(started_at) = writer.leader().and_then(|index| writer[index].started_at()) {
            self.exempt_until = self.exempt_until.max(started_at);
        }
    }
}

/// Returns the next log index, and the number of records that were ever appended.
fn progress(state: &State) -> (u64, u64) {
    (
        state.next_index(),
        state.streams().map(|stream| stream.next.get()).sum(),
    )
}

/// Returns the first log index that neither the newest snapshot nor the archive after it has.
pub(super) fn archive_end(store: &MemoryStore) -> anyhow::Result<u64> {
    let names = objects::names()?;
    let objects = store.objects();
    let snapshot = objects
        .iter()
        .filter_map(|(key, _)| names.parse_snapshot(key))
        .max();
    let (epoch, start) = snapshot.map_or((0, 0), |it| (it.epoch, it.index + 1));
    // The keys of one epoch are in the order of their first entries.
    let archives = objects
        .iter()
        .filter_map(|(key, _)| names.parse_archive(key));
    Ok(archives
        .filter(|it| it.epoch >= epoch)
        .fold(start, |end, it| {
            if it.first <= end {
                end.max(it.last + 1)
            } else {
                end
            }
        }))
}
