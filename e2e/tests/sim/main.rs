//! Deterministic simulation of the whole system. Each seed has its own faults, and [`search`] chooses
//! the seeds.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "all of this is test code"
)]

#[path = "../common/markers.rs"]
mod markers;
mod search;
mod simulation;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use parking_lot::Mutex;
use pyramid_e2e::process::log_line;

use self::search::{ORDINARY_SEEDS, SeedSearch};
use self::simulation::{
    ConditionEvent, Fault, IncidentCounts, RegionEvent, RunReport, Scenario, ShardEvent,
    at_least_once, churn, cold_stream, conditions, endpoint_rate, erasure, failover, handovers,
    idle_hour, late_pod, regions, releases, shards, simulate, simulate_with, stalls,
};

/// This many seeds with several replicas draw every kind of fault.
const ALL_FAULTS_SEEDS: u64 = 50;

/// The totals over all runs.
#[derive(Debug, Default)]
struct RunTotals {
    runs: u64,
    acknowledged: u64,
    pushed: u64,
    lost_records: u64,
    chunks: u64,
    checkpoints: usize,
    freed_files: usize,
    snapshots: usize,
    pages: usize,
    merged_chunks: usize,
    installs: usize,
    takeovers: u64,
    dead_applications: u64,
    reader_stalls: usize,
    compressed_appends: u64,
    leader_changes: usize,
    protected_chunks: usize,
    disasters: usize,
    copies: [usize; 2],
    unfinished_uploads: usize,
    incidents: IncidentCounts,
    compared_offsets: u64,
    recovery_point_max: Duration,
    simulated: Duration,
    faults: BTreeMap<Fault, u64>,
    scenarios: BTreeMap<Scenario, u64>,
}

impl RunTotals {
    fn add(&mut self, run: &RunReport) {
        self.runs += 1;
        self.acknowledged += run.report.counts.acknowledged;
        self.pushed += run.report.counts.pushed;
        self.lost_records += run.report.counts.unknown_not_found;
        self.chunks += run.report.counts.sealed_chunks;
        self.checkpoints += run.trace.checkpoints();
        self.freed_files += run.trace.freed_files();
        self.snapshots += run.trace.snapshots();
        let [pages, merged_chunks] = run.trace.compacted();
        self.pages += pages;
        self.merged_chunks += merged_chunks;
        self.installs += run.trace.installs();
        self.takeovers += run.takeovers;
        self.dead_applications += u64::from(run.has_dead_application);
        self.reader_stalls += run.reader_stalls;
        self.compressed_appends += run.compressed_appends;
        self.leader_changes += run.leader_changes;
        self.protected_chunks += run.protected_chunks;
        self.disasters += run.disasters;
        self.copies = [0, 1].map(|kind| self.copies[kind] + run.copies[kind]);
        self.unfinished_uploads += run.unfinished_uploads;
        self.incidents += run.incidents;
        self.compared_offsets += run.compared_offsets;
        self.recovery_point_max = self.recovery_point_max.max(run.recovery_point);
        self.simulated += run.trace.time();
        for (fault, count) in &run.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
        *self.scenarios.entry(run.scenario).or_default() += 1;
    }
}

/// Runs the seeds and adds up their reports. Fails if nothing has happened in them.
fn run_totals(
    search: &SeedSearch,
    run: impl Fn(u64) -> anyhow::Result<RunReport> + Sync,
) -> RunTotals {
    let total = Mutex::new(RunTotals::default());
    search.run(|seed| run(seed).map(|report| total.lock().add(&report)));
    let total = total.into_inner();
    log_line(&format!("simulation: {total:?}"));
    let counts = [
        total.acknowledged,
        total.pushed,
        total.chunks,
        total.compared_offsets,
        total.faults.values().sum(),
    ];
    assert!(!counts.contains(&0), "too quiet: {total:?}");
    total
}

/// Returns three replicas for an odd seed, and one for an even seed.
fn one_or_three(seed: u64) -> usize {
    if seed.is_multiple_of(2) { 1 } else { 3 }
}

/// Checks that the runs had enough of these faults and of the Writer's background work.
fn assert_coverage(total: &RunTotals, faults: &[Fault]) {
    let seeds = total.runs;
    for fault in faults {
        let count = total.faults.get(fault).copied().unwrap_or(0);
        assert!(
            count >= (seeds / 20).max(1),
            "too quiet: {fault:?} occurred {count} times"
        );
    }
    assert!(total.acknowledged >= 100 * seeds, "too quiet: {total:?}");
    assert!(total.compressed_appends >= seeds, "too quiet: {total:?}");
    assert!(total.chunks >= seeds, "too quiet: {total:?}");
    let minimum = usize::try_from(seeds / 2).unwrap();
    assert!(total.checkpoints >= minimum, "too quiet: {total:?}");
    assert!(
        total.pages.min(total.merged_chunks) >= minimum,
        "too quiet: {total:?}"
    );
    assert!(total.reader_stalls >= minimum / 2, "too quiet: {total:?}");
    assert!(total.freed_files > 0, "too quiet: {total:?}");
    assert!(total.snapshots >= minimum, "too quiet: {total:?}");
    assert!(
        total.compared_offsets >= total.acknowledged,
        "too quiet: {total:?}"
    );
    // Appends wait for the archive interval of 2 s, so a lower value means that none was tracked.
    assert!(
        total.recovery_point_max >= Duration::from_secs(1),
        "too quiet: {total:?}"
    );
    assert!(total.incidents.refused_volumes > 0, "too quiet: {total:?}");
}

#[test]
fn every_seed_upholds_all_guarantees_with_one_replica() {
    let search = SeedSearch::ordinary(ORDINARY_SEEDS);
    let total = run_totals(&search, |seed| simulate(seed, 1));
    if !search.is_short() {
        assert_coverage(&total, &Fault::SINGLE_REPLICA);
        for scenario in Scenario::SINGLE_REPLICA {
            let count = total.scenarios.get(&scenario).copied().unwrap_or(0);
            assert!(
                count >= total.runs / 20,
                "too quiet: {scenario:?} occurred {count} times"
            );
        }
        assert!(total.takeovers >= total.runs / 5, "too quiet: {total:?}");
        assert!(
            total.dead_applications >= total.runs / 20,
            "too quiet: {total:?}"
        );
    }
}

/// Every fourth seed has five replicas, and the others have three.
#[test]
fn every_seed_upholds_all_guarantees_with_replicas() {
    let search = SeedSearch::ordinary(16);
    let replicas = |seed: u64| if seed.is_multiple_of(4) { 5 } else { 3 };
    let total = run_totals(&search, |seed| simulate(seed, replicas(seed)));
    if !search.is_short() {
        let is_long = total.runs >= ALL_FAULTS_SEEDS;
        assert_coverage(
            &total,
            if is_long {
                &Fault::REPLICATED
            } else {
                &[Fault::Resize, Fault::LostDisk]
            },
        );
        assert!(
            total.faults.len() >= Fault::REPLICATED.len() * 3 / 4,
            "too quiet: {total:?}"
        );
        assert!(
            total.installs as u64 >= total.runs / 4,
            "too quiet: {total:?}"
        );
        let runs_of = |scenario: Scenario| total.scenarios.get(&scenario).copied().unwrap_or(0);
        assert!(
            Scenario::REPLICATED.into_iter().all(|it| runs_of(it) > 0),
            "too quiet: {total:?}"
        );
        let IncidentCounts {
            short_pauses,
            small_log_purges,
            called_drills,
            ..
        } = total.incidents;
        assert!(
            short_pauses >= 2 * runs_of(Scenario::ShortPauses),
            "too quiet: {total:?}"
        );
        assert_eq!(
            small_log_purges,
            runs_of(Scenario::SmallBudget),
            "too quiet: {total:?}"
        );
        assert_eq!(
            called_drills,
            runs_of(Scenario::RestoreDrill),
            "too quiet: {total:?}"
        );
    }
}

#[test]
fn lost_volumes_are_recovered_to_a_prefix_of_the_log() {
    let search = SeedSearch::new(6);
    let total = run_totals(&search, |seed| {
        simulate_with(seed, one_or_three(seed), Some(Scenario::LostVolume))
    });
    let is_lively = total.lost_records > 0
        && total.disasters as u64 >= total.runs
        && !total.copies.contains(&0)
        && total.unfinished_uploads > 0;
    assert!(is_lively || search.is_short(), "too quiet: {total:?}");
}

#[test]
fn lagging_copies_and_earlier_times_leave_no_hole() {
    let search = SeedSearch::new(2);
    let runs = search.run(|seed| {
        let stats = failover(seed)?;
        log_line(&format!("failover, seed {seed}: {stats:?}"));
        ensure!(
            stats.deleted_objects > 50 && stats.records > 1_000,
            "too quiet"
        );
        Ok(stats)
    });
    let is_lively =
        runs.iter().any(|it| it.early_ends > 0) && runs.iter().any(|it| it.rebuilt_objects > 0);
    assert!(is_lively || search.is_short(), "too quiet");
}

/// Even seeds share a bucket, and odd ones replicate it.
#[test]
fn consumers_are_exact_or_halted_across_regions() {
    let search = SeedSearch::new(4);
    let runs = search.run(|seed| {
        let events = regions(seed)?;
        log_line(&format!("regions, seed {seed}: {events:?}"));
        Ok(events)
    });
    let mut missing = RegionEvent::ALL.to_vec();
    missing.retain(|event| !runs.iter().any(|it| it.contains(event)));
    assert!(
        missing.is_empty() || search.is_short(),
        "too quiet: no {missing:?}"
    );
}

#[test]
fn leaked_keys_open_nothing_after_rotations_under_load() {
    let total = run_totals(&SeedSearch::new(2), |seed| {
        simulate_with(seed, one_or_three(seed), Some(Scenario::Rotations))
    });
    assert!(
        total.protected_chunks as u64 >= 10 * total.runs,
        "too quiet: {total:?}"
    );
}

#[test]
fn stalled_consumers_and_readers_delay_nothing_else() {
    SeedSearch::new(1).run(|seed| {
        let stats = stalls(seed)?.stats;
        log_line(&format!("stalls, seed {seed}: {stats:?}"));
        // The backlog exceeds the pusher's read-ahead by more than a connection's window.
        ensure!(stats.unshipped_bytes > 48 << 20, "too quiet");
        ensure!(
            stats.stopped_readers >= 20 && stats.unread_bytes > 64 << 20,
            "too quiet"
        );
        ensure!(
            stats.handler_appends >= 20 && stats.probes >= 10,
            "too quiet"
        );
        Ok(())
    });
}

/// Odd seeds kill a pod, and even ones stop it gracefully. Seeds 2 and 3 of every four have shards.
#[test]
fn leases_follow_health_and_load() {
    SeedSearch::new(2).run(|seed| {
        let report = handovers(seed)?;
        log_line(&format!(
            "handovers, seed {seed}: the longest pauses are {:.1?}",
            report.pauses
        ));
        ensure!(report.moves >= 8, "too quiet: {} moves", report.moves);
        Ok(())
    });
}

/// Any four seeds in a row have both guarantees, with and without shards.
#[test]
fn work_leaves_handlers_that_fail_or_lie() {
    SeedSearch::new(4).run(|seed| {
        let report = releases(seed)?;
        log_line(&format!(
            "releases, seed {seed}: records waited {:.1?} for a bad release, and {:.1?} for a later failure",
            report.bad_release, report.later_failure
        ));
        Ok(())
    });
}

/// Odd seeds are Broadcast, and even ones Exclusive. Any four in a row have every variant of the run.
#[test]
fn shards_apply_each_key_once_and_in_order() {
    let search = SeedSearch::new(4);
    let runs = search.run(|seed| {
        let events = shards(seed)?.events;
        log_line(&format!("shards, seed {seed}: {events:?}"));
        Ok(events)
    });
    let mut missing = ShardEvent::ALL.to_vec();
    for events in runs {
        missing.retain(|event| events.get(event).is_none_or(|count| *count == 0));
    }
    assert!(
        missing.is_empty() || search.is_short(),
        "too quiet: no {missing:?}"
    );
}

/// Odd seeds have three replicas, and two of every four have batches.
#[test]
fn endpoint_gets_every_record_in_order_per_key() {
    let search = SeedSearch::new(2);
    let runs = search.run(|seed| {
        let repeats = at_least_once(seed)?.repeats;
        log_line(&format!("at least once, seed {seed}: {repeats:?}"));
        Ok(repeats.iter().filter(|(_, count)| *count > 0).count() as u64)
    });
    let repeating: u64 = runs.iter().sum();
    // The replay and both recoveries repeat records even if they interrupt no push.
    assert!(
        repeating > 3 * search.count() || search.is_short(),
        "too quiet"
    );
}

#[test]
fn endpoint_reaches_80_percent_of_its_shards_rate() {
    let rate = endpoint_rate(1).unwrap();
    log_line(&format!("at least once: {rate:?}"));
    // Eight shards with a handler of 20 ms allow 400 records per second.
    assert!(rate.records_per_second >= 320, "{rate:?}");
    assert!(rate.records_per_store >= 10, "{rate:?}");
    // The Writer has a few entries of its own. An idle store in each shard would add eight.
    assert!(rate.idle_entries < 8, "{rate:?}");
}

/// Odd seeds have three replicas. Any four in a row have every variant of the run.
#[test]
fn conditions_hold_across_failovers_and_recoveries() {
    let search = SeedSearch::new(4);
    let runs = search.run(|seed| {
        let events = conditions(seed)?;
        log_line(&format!("conditions, seed {seed}: {events:?}"));
        Ok(events)
    });
    let mut missing = ConditionEvent::ALL.to_vec();
    missing.retain(|event| !runs.iter().any(|it| it.contains_key(event)));
    assert!(
        missing.is_empty() || search.is_short(),
        "too quiet: no {missing:?}"
    );
}

/// Odd seeds have three replicas.
#[test]
fn erased_records_stay_erased_and_leave_no_byte() {
    SeedSearch::new(2).run(|seed| {
        let stats = erasure(seed)?;
        log_line(&format!("erasure, seed {seed}: {stats:?}"));
        ensure!(
            stats.merges > 0 && stats.pages_max > 0 && stats.key_generation > 1,
            "too quiet"
        );
        ensure!(
            stats.located_reads > 0 && stats.erased_markers >= 20 && stats.counted_records > 0,
            "too quiet"
        );
        Ok(())
    });
}

#[test]
fn object_store_has_exactly_the_referenced_objects() {
    SeedSearch::new(1).run(|seed| {
        let stats = churn(seed)?;
        log_line(&format!("churn, seed {seed}: {stats:?}"));
        ensure!(
            stats.deleted_objects > 20
                && stats.remaining_objects > 5
                && stats.crashes > 2
                && stats.pages > 0,
            "too quiet"
        );
        Ok(())
    });
}

/// Any four seeds in a row are with and without shards, and with and without `archivedOnly`.
#[test]
fn latest_starts_where_the_stream_ended_before_a_late_pod() {
    SeedSearch::new(4).run(late_pod);
}

#[test]
fn idle_writer_only_archives_heartbeats() {
    SeedSearch::new(1).run(|seed| {
        let calls = idle_hour(seed)?;
        // The Writer scans for orphans, lost snapshots and lost archive objects hourly, and reads
        // the owner file every 5 s. It lists the owner files every minute.
        // Each sweep also reads the index pages, of which each stream has at most one here.
        // A heartbeat is uploaded and read back, and then the owner file is read.
        let most = 2 * (6 + 2) + (12 + 1) * 73 + 3 * 18;
        ensure!(calls <= most, "{calls} calls of the object store");
        Ok(())
    });
}

#[test]
fn cold_stream_does_not_block_snapshots() {
    let used = cold_stream(1).unwrap();
    assert!(
        used >= 25,
        "the cold stream blocked nothing: {used} % of the WAL budget"
    );
    assert!(
        used < 70,
        "{used} % of the WAL budget was used before a snapshot was published"
    );
}

#[test]
fn same_seed_gives_the_same_trace() {
    let [one, other, _] = [(1, 1), (2, 1), (3, 3)].map(|(seed, replicas)| {
        let [first, second] = [(); 2].map(|()| simulate(seed, replicas).unwrap().trace);
        let differs = first
            .history
            .iter()
            .zip(&second.history)
            .find(|(a, b)| a != b);
        assert_eq!(differs, None, "seed {seed}");
        assert!(
            first == second,
            "seed {seed}: the disk or the object store differs"
        );
        first
    });
    assert!(one != other, "different seeds give the same trace");
    assert!(
        stalls(2).unwrap() == stalls(2).unwrap(),
        "the runs with stalls differ"
    );
    assert!(
        handovers(3).unwrap() == handovers(3).unwrap(),
        "the runs with handovers differ"
    );
    assert!(
        shards(4).unwrap() == shards(4).unwrap(),
        "the runs with shards differ"
    );
    assert_eq!(erasure(4).unwrap(), erasure(4).unwrap());
    assert!(
        at_least_once(4).unwrap() == at_least_once(4).unwrap(),
        "the runs with an endpoint differ"
    );
}
