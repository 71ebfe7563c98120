//! These tests crash at every operation of many workloads, with every subset of the unsynced
//! writes, and also while the log is being reopened.

use std::sync::Arc;

use pyramid_wal::disk::sim::{OperationKind, SimDisk};
use pyramid_wal::{self as wal, Config, Wal};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::cases;
use super::workload::{
    ExpectedLog, IDENTITY, WalHarness, WorkloadStep, config, generate, generate_purging, new_disk,
    open, open_with,
};
use crate::print_stats;

const STEPS: usize = 16;

/// All subsets are tried up to this many unsynced pieces. Above it, random subsets are sampled.
const ALL_SUBSETS_PENDING_MAX: usize = 12;
const RANDOM_SUBSETS: usize = 64;

/// Crashes during reopening are tried on one in this many states.
const REOPEN_PERIOD: usize = 40;

#[derive(Debug, Default)]
struct CrashStats {
    crash_points: usize,
    states: usize,
    states_with_a_torn_tail: usize,
    states_with_lost_writes: usize,
    crashes_while_opening: usize,
    acknowledged: usize,
    segment_rolls: usize,
}

#[test]
fn crash_at_any_point_loses_no_acknowledged_entry() {
    let workloads = cases(50, 500);
    let mut counts = CrashStats::default();
    for seed in 0..workloads {
        let steps = generate(seed, STEPS);
        let mut whole = WalHarness::new(new_disk(), seed);
        whole.run(&steps);
        assert!(!whole.fatal);
        counts.acknowledged += whole.model.acknowledged();
        let rolls = whole.disk.trace().into_iter().filter(|operation| {
            operation.kind == OperationKind::Rename && operation.path.starts_with("wal/0")
        });
        counts.segment_rolls += rolls.count();
        for at in 0..whole.disk.operations() {
            crash_at(at, seed, &steps, &mut counts);
        }
    }
    print_stats(&format!(
        "crash points of the log in {workloads} workloads: {counts:?}"
    ));
    let workloads = usize::try_from(workloads).unwrap();
    assert!(
        counts.crash_points > 10 * workloads,
        "too little coverage: {counts:?}"
    );
    assert!(
        counts.states > 50 * workloads,
        "too little coverage: {counts:?}"
    );
    assert!(
        counts.states_with_a_torn_tail > 5 * workloads,
        "too little coverage: {counts:?}"
    );
    assert!(
        counts.states_with_lost_writes > 5 * workloads,
        "too little coverage: {counts:?}"
    );
    assert!(
        counts.crashes_while_opening > 5 * workloads,
        "too little coverage: {counts:?}"
    );
    assert!(
        counts.acknowledged > 2 * workloads,
        "too little coverage: {counts:?}"
    );
    assert!(
        counts.segment_rolls > workloads / 10,
        "too little coverage: {counts:?}"
    );
}

/// Returns the number of segments that were recycled as spares.
fn recycled_count(disk: &SimDisk) -> usize {
    let trace = disk.trace();
    let spares = |kind| {
        let of_kind = trace.iter().filter(|one| one.kind == kind);
        of_kind
            .filter(|one| one.path.starts_with("wal/spare"))
            .count()
    };
    // Newly created spares are renamed too, so subtract them.
    spares(OperationKind::Rename) - spares(OperationKind::Create)
}

#[test]
fn crash_during_recycling_loses_no_acknowledged_entry() {
    // These workloads fill whole segments, so they are slower.
    let workloads = usize::try_from(cases(2, 6)).unwrap();
    let recycling = (0..).filter_map(|seed| {
        let steps = generate_purging(seed, 25);
        let mut whole = WalHarness::new(new_disk(), seed);
        whole.run(&steps);
        assert!(!whole.fatal);
        (recycled_count(&whole.disk) > 0).then_some((seed, steps, whole))
    });
    let mut counts = CrashStats::default();
    for (seed, steps, whole) in recycling.take(workloads) {
        counts.acknowledged += whole.model.acknowledged();
        for at in (0..whole.disk.operations()).step_by(4) {
            crash_at(at, seed, &steps, &mut counts);
        }
    }
    print_stats(&format!(
        "crash points during recycling in {workloads} workloads: {counts:?}"
    ));
    assert!(
        counts.states > 100 * workloads,
        "too little coverage: {counts:?}"
    );
}

#[test]
fn crash_during_a_scrub_loses_no_acknowledged_entry() {
    use WorkloadStep::{Append, Commit, Kill, Purge, Scrub, Turn};
    // The restart makes the spare stale.
    let steps = [
        Append(vec![100]),
        Commit,
        Turn,
        Kill,
        Scrub,
        Turn,
        Append(vec![100]),
        Turn,
        Purge,
        Turn,
    ];
    let mut whole = WalHarness::new(new_disk(), 0);
    whole.run(&steps);
    assert_eq!(whole.wal().oldest_stored_index(), 2);
    let mut counts = CrashStats::default();
    for at in 0..whole.disk.operations() {
        crash_at(at, 0, &steps, &mut counts);
    }
}

/// After a burst, a small block is written together with the zeros that follow it. Here, the zeros
/// replace the stale blocks of a recycled segment, so that a power cut leaves a mix of both.
#[test]
fn crash_in_a_padded_write_loses_no_acknowledged_entry() {
    use WorkloadStep::{Append, Commit, Purge, Turn};
    const SMALL_BLOCK_SECTORS: usize = 8;
    let config = Config {
        segment_bytes: 128 << 10,
        block_bytes_max: 48 << 10,
        entry_bytes_max: 40 << 10,
        // The burst then finds no spare.
        wal_bytes_max: 256 << 10,
        ..config()
    };
    let appends = |count, len| (0..count).flat_map(move |_| [Append(vec![len]), Turn]);
    let steps: Vec<_> = appends(3, 40 << 10)
        .chain([Commit, Purge, Turn])
        .chain(appends(36, 100))
        .collect();
    let run = |crash_at| {
        let disk = SimDisk::new();
        wal::create(&disk, &config, &IDENTITY).unwrap();
        let mut harness = WalHarness::new(disk.after_kill(), 0);
        harness.config = config;
        harness.disk.crash_at(crash_at);
        harness.run(&steps);
        harness
    };
    let trace = run(usize::MAX).disk.trace();
    let last_segment = &trace
        .iter()
        .rfind(|it| it.kind == OperationKind::Write)
        .unwrap()
        .path;
    let mut counts = CrashStats::default();
    for (at, _) in trace
        .iter()
        .enumerate()
        .filter(|(_, it)| it.path == *last_segment)
    {
        let harness = run(at);
        if harness.disk.pending() > SMALL_BLOCK_SECTORS {
            check_crash(
                &harness,
                at as u64,
                &format!("crash at operation {at}"),
                &mut counts,
            );
        }
    }
    assert_eq!(
        counts.crash_points, 2,
        "each crash point is a padded write: {counts:?}"
    );
}

/// Starting from a checkpoint may save work, but must not change the result.
#[test]
fn start_from_checkpoint_matches_full_scan() {
    let seeds = cases(60, 300);
    let mut skipped = 0;
    let mut compared = 0;
    for seed in 0..seeds {
        let mut harness = WalHarness::new(new_disk(), seed);
        harness.run(&generate_purging(seed, 40));
        let Some(covers) = harness.model.now.committed else {
            continue;
        };
        let base = harness.wal().base(covers);
        for more in [0, 10] {
            let steps = generate_purging(seed + 1000, more);
            steps
                .iter()
                .filter(|step| !matches!(step, WorkloadStep::Purge))
                .for_each(|one| harness.step(one));
            harness.turn();
            let disk = harness.disk.after_kill();
            let (wal, opened, _driver) = open(&disk).unwrap();
            let whole = (opened.report.blocks, ExpectedLog::read(&wal, &opened));
            let disk = Arc::new(harness.disk.after_kill());
            let opening = Wal::open_driven(disk, config(), &IDENTITY, Some(&base));
            let (wal, opened, _driver) = opening.unwrap();
            assert_eq!(ExpectedLog::read(&wal, &opened), whole.1, "seed {seed}");
            skipped += u64::from(opened.report.blocks < whole.0);
            compared += 1;
        }
    }
    assert!(
        compared > seeds && skipped > seeds / 10,
        "too little coverage: {skipped} of {compared}"
    );
}

fn crash_at(at: usize, seed: u64, steps: &[WorkloadStep], counts: &mut CrashStats) {
    let disk = new_disk();
    disk.crash_at(at);
    let mut harness = WalHarness::new(disk, seed);
    harness.run(steps);
    assert!(harness.disk.crashed(), "workload {seed}, operation {at}");
    harness.running = None;
    let context = format!("workload {seed}, crash at operation {at}");
    check_crash(&harness, seed << 32 | at as u64, &context, counts);
}

/// Checks the log after a kill, and after power cuts that keep subsets of the unsynced writes.
fn check_crash(harness: &WalHarness, seed: u64, context: &str, counts: &mut CrashStats) {
    counts.crash_points += 1;
    check(harness, &harness.disk.after_kill(), context, counts);
    let mut random = StdRng::seed_from_u64(seed);
    for subset in subsets(harness.disk.pending(), &mut random) {
        let disk = harness.disk.after_power_cut(|piece| subset[piece]);
        if counts.states.is_multiple_of(REOPEN_PERIOD) {
            crash_while_opening(harness, &disk, &mut random, counts);
        }
        check(harness, &disk, context, counts);
    }
}

fn subsets(pending: usize, random: &mut StdRng) -> Vec<Vec<bool>> {
    if pending <= ALL_SUBSETS_PENDING_MAX {
        return (0..1usize << pending)
            .map(|mask| (0..pending).map(|piece| mask >> piece & 1 == 1).collect())
            .collect();
    }
    (0..RANDOM_SUBSETS)
        .map(|_| {
            let kept = random.random_range(0.0..=1.0);
            (0..pending).map(|_| random.random_bool(kept)).collect()
        })
        .collect()
}

/// Opens the log and compares it with the model. In some cases it then appends more and reopens.
fn check(harness: &WalHarness, disk: &SimDisk, context: &str, counts: &mut CrashStats) {
    let open =
        |disk| open_with(disk, harness.config).unwrap_or_else(|error| panic!("{context}: {error}"));
    let (wal, opened, driver) = open(disk);
    let found = ExpectedLog::read(&wal, &opened);
    let held = harness.model.check(&found, context);
    counts.states += 1;
    counts.states_with_a_torn_tail += usize::from(opened.report.torn.is_some());
    counts.states_with_lost_writes += usize::from(held < harness.model.atoms.len());
    assert_eq!(
        disk.pending(),
        0,
        "{context}: the recovered log must be durable"
    );
    if !counts.states.is_multiple_of(4) {
        return;
    }
    drop((wal, driver));
    let mut next = WalHarness::new(disk.clone(), 0);
    next.config = harness.config;
    next.model = harness.model.clone();
    next.start();
    next.continue_writing();
    let disk = next.disk.after_power_cut(|_| false);
    let (wal, opened, _driver) = open(&disk);
    assert_eq!(
        ExpectedLog::read(&wal, &opened),
        next.model.now,
        "{context}, after more appends"
    );
}

impl WalHarness {
    /// Writes and flushes a vote and a few entries.
    fn continue_writing(&mut self) {
        self.vote();
        self.append(&[100, 0, 5000]);
        self.turn();
        self.append(&[3000]);
        self.turn();
    }
}

fn crash_while_opening(
    harness: &WalHarness,
    disk: &SimDisk,
    random: &mut StdRng,
    counts: &mut CrashStats,
) {
    let whole = disk.after_kill();
    drop(open_with(&whole, harness.config).unwrap());
    for at in 0..whole.operations() {
        let disk = disk.after_kill();
        disk.crash_at(at);
        open_with(&disk, harness.config).unwrap_err();
        let context = format!("crash at operation {at} while opening");
        for _ in 0..4 {
            let disk = disk.after_power_cut(|_| random.random());
            check(harness, &disk, &context, counts);
            counts.crashes_while_opening += 1;
        }
    }
}

#[test]
fn failed_sync_stops_log_and_loses_no_acknowledged_entry() {
    let workloads = cases(10, 60);
    let mut counts = CrashStats::default();
    let mut failed = 0;
    for seed in 0..workloads {
        let steps = generate(seed, STEPS);
        let whole = &mut WalHarness::new(new_disk(), seed);
        whole.run(&steps);
        let syncs = whole
            .disk
            .trace()
            .into_iter()
            .enumerate()
            .filter(|(_, operation)| {
                matches!(operation.kind, OperationKind::Sync | OperationKind::SyncDir)
            });
        for (at, operation) in syncs {
            let disk = new_disk();
            disk.fail_at(at, std::io::ErrorKind::Other);
            let mut harness = WalHarness::new(disk, seed);
            harness.run(&steps);
            assert!(harness.fatal, "workload {seed}, {operation:?}");
            assert_eq!(harness.disk.failures_hit(), 1);
            failed += 1;
            harness.running = None;
            let context = format!("workload {seed}, failed {operation:?}");
            check(
                &harness,
                &harness.disk.after_power_cut(|_| true),
                &context,
                &mut counts,
            );
            check(&harness, &harness.disk.after_kill(), &context, &mut counts);
            // After a failed sync, the page cache holds unwritten data and marks it clean.
            assert_recovered_log_is_durable(&harness.disk.after_kill(), &context);
            fail_while_opening(&harness, &harness.disk, &context);
        }
    }
    print_stats(&format!(
        "failing syncs of the log: {failed} failed syncs, {counts:?}"
    ));
    assert!(failed > 4 * workloads, "too little coverage: {failed}");
}

/// Asserts that everything that an opened log returns survives a power cut.
fn assert_recovered_log_is_durable(disk: &SimDisk, context: &str) {
    let (wal, opened, _driver) = open(disk).unwrap();
    let shown = ExpectedLog::read(&wal, &opened);
    let (wal, opened, _driver) = open(&disk.after_power_cut(|_| false)).unwrap();
    assert_eq!(ExpectedLog::read(&wal, &opened), shown, "{context}");
}

/// Fails each operation of an open once, and checks that the next open recovers.
fn fail_while_opening(harness: &WalHarness, disk: &SimDisk, context: &str) {
    let whole = disk.after_kill();
    drop(open(&whole).unwrap());
    for at in 0..whole.operations() {
        let disk = disk.after_kill();
        disk.fail_at(at, std::io::ErrorKind::Other);
        open(&disk).unwrap_err();
        let disk = disk.after_kill();
        assert_recovered_log_is_durable(&disk, context);
        check(harness, &disk, context, &mut CrashStats::default());
    }
}

#[test]
fn failed_write_or_rename_stops_the_log() {
    let workloads = cases(6, 30);
    let mut failed = 0;
    for seed in 0..workloads {
        let steps = generate(seed, STEPS);
        let whole = &mut WalHarness::new(new_disk(), seed);
        whole.run(&steps);
        for (at, operation) in whole.disk.trace().into_iter().enumerate() {
            if !matches!(operation.kind, OperationKind::Write | OperationKind::Rename) {
                continue;
            }
            let disk = new_disk();
            disk.fail_at(at, std::io::ErrorKind::Other);
            let mut harness = WalHarness::new(disk, seed);
            harness.run(&steps);
            assert!(harness.fatal, "workload {seed}, {operation:?}");
            failed += 1;
            let context = format!("workload {seed}, failed {operation:?}");
            check(
                &harness,
                &harness.disk.after_kill(),
                &context,
                &mut CrashStats::default(),
            );
        }
    }
    print_stats(&format!(
        "failing calls of the log: {failed} failed writes and renames"
    ));
    assert!(failed > 3 * workloads, "too little coverage: {failed}");
}
