//! Generated workloads, run against a log and a reference model.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::LogId;
use pyramid_wal::disk::sim::SimDisk;
use pyramid_wal::{
    self as wal, Callback, Config, InitialState, LogEntry, PurgeMark, TurnOutcome, Vote, Wal,
    WalDriver, WalIdentity,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

pub(crate) const IDENTITY: WalIdentity = WalIdentity {
    cluster_id: [1; 16],
    node_id: 5,
    disk_id: [2; 16],
    wal_id: [3; 16],
};

/// Returns a small configuration, so that a few appends fill a segment.
pub(crate) fn config() -> Config {
    Config {
        segment_bytes: 24 << 10,
        block_bytes_max: 6 << 10,
        entry_bytes_max: 10 << 10,
        idle_after: Duration::from_millis(2),
        spares_min: 1,
        ..Config::new(1 << 20, 4 << 10)
    }
}

#[derive(Clone, Debug)]
pub(crate) enum WorkloadStep {
    /// Appends entries with payloads of these lengths.
    Append(Vec<usize>),
    Vote,
    Commit,
    Truncate,
    Purge,
    /// Starts to remove the bytes of all committed entries.
    Scrub,
    /// The volume was compared with the bucket.
    Compare,
    /// Everything queued is written.
    Turn,
    /// Time passes, so that an idle block is due.
    Wait,
    /// The process is killed and started again.
    Kill,
    /// The process stops and is started again.
    Stop,
}

pub(crate) fn generate(seed: u64, steps: usize) -> Vec<WorkloadStep> {
    let mut random = StdRng::seed_from_u64(seed);
    (0..steps)
        .map(|_| match random.random_range(0..100) {
            0..30 => WorkloadStep::Append(
                (0..random.random_range(1..4))
                    .map(|_| len(&mut random))
                    .collect(),
            ),
            30..36 => WorkloadStep::Vote,
            36..44 => WorkloadStep::Commit,
            44..50 => WorkloadStep::Truncate,
            50..53 => WorkloadStep::Purge,
            53..84 => WorkloadStep::Turn,
            84..86 => WorkloadStep::Compare,
            86..94 => WorkloadStep::Wait,
            94..98 => WorkloadStep::Kill,
            _ => WorkloadStep::Stop,
        })
        .collect()
}

/// Generates a workload that fills and purges segments, so that they are recycled.
pub(crate) fn generate_purging(seed: u64, steps: usize) -> Vec<WorkloadStep> {
    let mut random = StdRng::seed_from_u64(seed);
    (0..steps)
        .map(|_| match random.random_range(0..100) {
            0..45 => WorkloadStep::Append(vec![random.random_range(2000..9_000)]),
            45..60 => WorkloadStep::Commit,
            60..75 => WorkloadStep::Purge,
            75..91 => WorkloadStep::Turn,
            91..93 => WorkloadStep::Compare,
            93..95 => WorkloadStep::Truncate,
            95..97 => WorkloadStep::Wait,
            97..99 => WorkloadStep::Kill,
            _ => WorkloadStep::Stop,
        })
        .collect()
}

/// Returns a payload length. Most are small, so that all subsets of their sectors can be tried, and
/// some exceed a block.
fn len(random: &mut StdRng) -> usize {
    match random.random_range(0..20) {
        0 => random.random_range(7000..10_000),
        1 => random.random_range(500..1500),
        2..5 => 0,
        _ => random.random_range(1..200),
    }
}

/// A log on a simulated disk, with the model of what it must contain.
pub(crate) struct WalHarness {
    pub(crate) disk: SimDisk,
    pub(crate) config: Config,
    pub(crate) model: WalModel,
    pub(crate) running: Option<(Wal, WalDriver)>,
    term: u64,
    now: Duration,
    random: StdRng,
    pub(crate) fatal: bool,
}

pub(crate) fn open(disk: &SimDisk) -> Result<(Wal, InitialState, WalDriver), wal::OpenError> {
    open_with(disk, config())
}

pub(crate) fn open_with(
    disk: &SimDisk,
    config: Config,
) -> Result<(Wal, InitialState, WalDriver), wal::OpenError> {
    Wal::open_driven(Arc::new(disk.clone()), config, &IDENTITY, None)
}

/// Returns a disk with the log of a new replica.
pub(crate) fn new_disk() -> SimDisk {
    let disk = SimDisk::new();
    wal::create(&disk, &config(), &IDENTITY).unwrap();
    disk.after_kill()
}

impl WalHarness {
    pub(crate) fn new(disk: SimDisk, seed: u64) -> Self {
        Self {
            disk,
            config: config(),
            model: WalModel::default(),
            running: None,
            term: 1,
            now: Duration::ZERO,
            random: StdRng::seed_from_u64(seed),
            fatal: false,
        }
    }

    /// Runs the steps until the disk fails.
    pub(crate) fn run(&mut self, steps: &[WorkloadStep]) {
        self.start();
        for step in steps {
            if self.running.is_none() {
                return;
            }
            self.step(step);
        }
        self.turn();
    }

    /// Opens the log, unless the disk has crashed, and compares it with the model.
    pub(crate) fn start(&mut self) {
        let Ok((wal, opened, driver)) = open_with(&self.disk, self.config) else {
            assert!(
                self.disk.crashed() || self.disk.failures_hit() > 0,
                "failed on a healthy disk"
            );
            self.fatal = true;
            return;
        };
        let found = ExpectedLog::read(&wal, &opened);
        // Never reuse a term, even if its entries were truncated or lost.
        self.term = self.term.max(self.model.last_term());
        self.model.reset_after_restart(found, "reopened");
        self.running = Some((wal, driver));
        self.now = Duration::ZERO;
    }

    pub(crate) fn step(&mut self, step: &WorkloadStep) {
        let committed = self.model.now.committed;
        let last = self.model.now.last();
        match step {
            WorkloadStep::Append(lens) => self.append(lens),
            WorkloadStep::Vote => self.vote(),
            WorkloadStep::Commit => {
                let Some(last) = last.filter(|last| committed.is_none_or(|c| c.index < last.index))
                else {
                    return;
                };
                let from = committed.map_or(last.index, |committed| committed.index + 1);
                let index = self.random.random_range(from..=last.index);
                let id = self.id_at(index);
                self.model.push(AtomicWrite::Committed(id));
                self.wal().save_committed(id).unwrap();
            }
            WorkloadStep::Truncate => self.truncate(),
            WorkloadStep::Purge => {
                let purged = self.model.now.purged.map(|purged| purged.upto.index);
                let Some(upto) = committed.filter(|id| purged.is_none_or(|p| p < id.index)) else {
                    return;
                };
                let purged = PurgeMark {
                    upto,
                    complete_at: upto.index + 7,
                };
                self.model.push(AtomicWrite::Purged(purged));
                let callback = self.model.callback();
                self.wal().purge(purged, callback).unwrap();
            }
            WorkloadStep::Scrub => self.wal().scrub(committed.map(|id| id.index)),
            // A comparison changes nothing that the model tracks.
            WorkloadStep::Compare => self.wal().mark_verified(Box::new(|_| ())).unwrap(),
            WorkloadStep::Turn => self.turn(),
            WorkloadStep::Wait => {
                self.now += Duration::from_millis(3);
                self.turn();
            }
            WorkloadStep::Kill => {
                self.running = None;
                self.start();
            }
            WorkloadStep::Stop => {
                self.stop();
                if !self.fatal {
                    self.start();
                }
            }
        }
    }

    pub(crate) fn append(&mut self, lens: &[usize]) {
        let mut entries = Vec::new();
        for len in lens {
            let index = self.model.now.last().map_or(1, |last| last.index + 1);
            let id = LogId {
                term: self.term,
                index,
            };
            let entry = LogEntry {
                id,
                payload: payload(self.model.atoms.len(), *len),
            };
            self.model.push(AtomicWrite::Entry(entry.clone()));
            entries.push(entry);
        }
        let callback = self.model.callback();
        self.wal().append(entries.clone(), callback).unwrap();
        for entry in entries {
            assert_eq!(
                self.wal().entry(entry.id).unwrap(),
                entry,
                "readable immediately"
            );
        }
    }

    pub(crate) fn vote(&mut self) {
        self.term += 1;
        let committed = self.random.random();
        let vote = Vote {
            term: self.term,
            node_id: self.random.random_range(0..3),
            committed,
        };
        self.model.push(AtomicWrite::Vote(vote));
        let callback = self.model.callback();
        self.wal().save_vote(vote, callback).unwrap();
    }

    fn truncate(&mut self) {
        let now = &self.model.now;
        let Some(last) = now.last() else { return };
        let first = now.entries.keys().next().map_or(last.index, |first| *first);
        let keep = now.committed.map_or(first, |id| id.index.max(first));
        let index = self.random.random_range(keep..=last.index.max(keep));
        if index > last.index {
            return;
        }
        let id = self.id_at(index);
        self.term += 1;
        self.model.push(AtomicWrite::TruncateAfter(Some(id)));
        let callback = self.model.callback();
        self.wal().truncate_after(Some(id), callback).unwrap();
    }

    fn id_at(&self, index: u64) -> LogId {
        let now = &self.model.now;
        let entry = now.entries.get(&index).map(|entry| entry.id);
        entry.or(now.purged.map(|purged| purged.upto)).unwrap()
    }

    pub(crate) fn wal(&self) -> &Wal {
        &self.running.as_ref().unwrap().0
    }

    pub(crate) fn turn(&mut self) {
        let Some((wal, driver)) = &mut self.running else {
            return;
        };
        if driver.turn(self.now) == TurnOutcome::Stopped {
            assert!(
                self.disk.crashed() || self.disk.failures_hit() > 0,
                "failed on a healthy disk"
            );
            let refused = wal.append(Vec::new(), Box::new(|_| ()));
            assert!(matches!(refused, Err(wal::Error::Stopped)), "{refused:?}");
            self.fatal = true;
            self.running = None;
            return;
        }
        let issued = self.model.atoms.len();
        let deferred = self
            .model
            .atoms
            .iter()
            .rev()
            .take_while(|a| matches!(a, AtomicWrite::Committed(_)));
        let acknowledged = self.model.acknowledged();
        assert!(
            acknowledged >= issued - deferred.count(),
            "{acknowledged} of {issued} flushed"
        );
        let found = wal.entries(0..u64::MAX, None).unwrap();
        assert!(
            found.iter().eq(self.model.now.entries.values()),
            "{:?} not {:?}",
            found
                .iter()
                .map(|e| (e.id, e.payload.len()))
                .collect::<Vec<_>>(),
            self.model
                .now
                .entries
                .values()
                .map(|e| (e.id, e.payload.len()))
                .collect::<Vec<_>>()
        );
        assert_eq!(*wal.flushed().borrow(), self.model.now.last());
    }

    /// Stops the log cleanly.
    pub(crate) fn stop(&mut self) {
        let Some((wal, mut driver)) = self.running.take() else {
            return;
        };
        drop(wal);
        assert_eq!(driver.turn(self.now), TurnOutcome::Stopped);
        self.fatal = self.disk.crashed() || self.disk.failures_hit() > 0;
    }
}

/// Returns a payload without zeros, so that a lost sector never matches by accident.
fn payload(number: usize, len: usize) -> Bytes {
    let seed = u8::try_from(number % 200).unwrap();
    (0..len)
        .map(|at| 1 + seed.wrapping_add(u8::try_from(at % 50).unwrap()) % 255)
        .collect()
}

// This section is the reference model of the log.
//
// Requests are split into an ordered list of atoms, one per frame. After any crash the log must
// equal some prefix of the atoms, and that prefix must include everything that was acknowledged.

#[derive(Clone, Debug)]
pub(crate) enum AtomicWrite {
    Entry(LogEntry),
    Vote(Vote),
    Committed(LogId),
    TruncateAfter(Option<LogId>),
    Purged(PurgeMark),
}

/// The contents of the log after a prefix of the atoms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExpectedLog {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<PurgeMark>,
    pub(crate) entries: BTreeMap<u64, LogEntry>,
}

impl ExpectedLog {
    pub(crate) fn apply(&mut self, atom: &AtomicWrite) {
        match atom {
            AtomicWrite::Entry(entry) => {
                self.entries.insert(entry.id.index, entry.clone());
            }
            AtomicWrite::Vote(vote) => self.vote = Some(*vote),
            AtomicWrite::Committed(id) => self.committed = Some(*id),
            AtomicWrite::TruncateAfter(after) => {
                let end = after.map_or(0, |after| after.index + 1);
                self.entries.retain(|index, _| *index < end);
            }
            AtomicWrite::Purged(purged) => {
                self.purged = Some(*purged);
                self.entries.retain(|index, _| *index > purged.upto.index);
            }
        }
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        let last = self.entries.values().next_back().map(|entry| entry.id);
        last.or(self.purged.map(|purged| purged.upto))
    }

    /// Reads back the whole contents of an opened log.
    pub(crate) fn read(wal: &Wal, opened: &InitialState) -> Self {
        let entries = wal.entries(0..u64::MAX, None).unwrap();
        let found = Self {
            vote: opened.vote,
            committed: opened.committed,
            purged: opened.purged,
            entries: entries
                .into_iter()
                .map(|entry| (entry.id.index, entry))
                .collect(),
        };
        assert_eq!(opened.last, found.last());
        assert_eq!(opened.first_index, found.entries.keys().next().copied());
        found
    }
}

/// All requested atoms, and how many of them were acknowledged.
#[derive(Clone, Debug, Default)]
pub(crate) struct WalModel {
    pub(crate) atoms: Vec<AtomicWrite>,
    pub(crate) now: ExpectedLog,
    acknowledged: Arc<AtomicUsize>,
}

impl WalModel {
    pub(crate) fn push(&mut self, atom: AtomicWrite) {
        self.now.apply(&atom);
        self.atoms.push(atom);
    }

    /// Returns the highest term that was ever used.
    pub(crate) fn last_term(&self) -> u64 {
        let terms = self.atoms.iter().map(|atom| match atom {
            AtomicWrite::Entry(entry) => entry.id.term,
            AtomicWrite::Vote(vote) => vote.term,
            AtomicWrite::Committed(_) | AtomicWrite::TruncateAfter(_) | AtomicWrite::Purged(_) => 0,
        });
        terms.max().unwrap_or(0)
    }

    /// Returns a callback that marks all atoms so far as acknowledged.
    pub(crate) fn callback(&self) -> Callback {
        let acknowledged = Arc::clone(&self.acknowledged);
        let atoms = self.atoms.len();
        Box::new(move |result| {
            if result.is_ok() {
                let before = acknowledged.swap(atoms, Ordering::Relaxed);
                assert!(before < atoms, "acknowledged {atoms} after {before}");
            }
        })
    }

    pub(crate) fn acknowledged(&self) -> usize {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Returns the number of atoms that the log holds.
    ///
    /// Panics if an acknowledged atom is lost or changed, or if the log holds anything that was
    /// never requested.
    pub(crate) fn check(&self, found: &ExpectedLog, context: &str) -> usize {
        let acknowledged = self.acknowledged();
        let mut expected = ExpectedLog::default();
        for atom in &self.atoms[..acknowledged] {
            expected.apply(atom);
        }
        // Take the longest matching prefix, because some atoms change nothing.
        let mut fits = (expected == *found).then_some(acknowledged);
        for (at, atom) in self.atoms.iter().enumerate().skip(acknowledged) {
            expected.apply(atom);
            if expected == *found {
                fits = Some(at + 1);
            }
        }
        fits.unwrap_or_else(|| {
            panic!(
                "{context}: no prefix of at least {acknowledged} of {} atoms matches\n{:?} {:?} \
                 {:?} {:?}\natoms {:?}",
                self.atoms.len(),
                found.vote,
                found.committed,
                found.purged,
                found
                    .entries
                    .values()
                    .map(|entry| entry.id)
                    .collect::<Vec<_>>(),
                self.atoms.iter().map(describe_atom).collect::<Vec<_>>(),
            )
        })
    }

    /// Resets the model to what the log holds after a restart.
    pub(crate) fn reset_after_restart(&mut self, found: ExpectedLog, context: &str) {
        let held = self.check(&found, context);
        self.atoms.truncate(held);
        self.now = found;
        // Ignore callbacks from the previous process.
        self.acknowledged = Arc::new(AtomicUsize::new(held));
    }
}

fn describe_atom(atom: &AtomicWrite) -> String {
    match atom {
        AtomicWrite::Entry(entry) => format!("{} ({})", entry.id, entry.payload.len()),
        AtomicWrite::Vote(_)
        | AtomicWrite::Committed(_)
        | AtomicWrite::TruncateAfter(_)
        | AtomicWrite::Purged(_) => {
            format!("{atom:?}")
        }
    }
}
