//! Deterministic simulation of the whole system. Each seed has its own faults.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "all of this is test code"
)]

#[path = "../common/markers.rs"]
mod markers;
mod simulation;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Once};
use std::thread;
use std::time::Duration;

use pyramid_e2e::process::log_line;
use pyramid_telemetry::logs::{self, LogFormat};

use self::simulation::{
    ConditionEvent, Fault, IncidentCounts, RegionEvent, RunReport, Scenario, ShardEvent,
    at_least_once, churn, cold_stream, conditions, endpoint_rate, erasure, failover, handovers,
    idle_hour, regions, shards, simulate, simulate_with, stalls,
};

/// The default number of seeds with a single replica.
const SEEDS: u64 = 40;

/// The default number of seeds with several replicas. Every fourth has five, the others three.
const REPLICATED_SEEDS: u64 = 16;

/// The totals so far are printed after this many seeds.
const PROGRESS_SEEDS: u64 = 50;

/// The default number of seeds with a lost volume.
const VOLUME_LOSS_SEEDS: u64 = 6;

/// The default number of seeds with a replicated bucket.
const FAILOVER_SEEDS: u64 = 2;

/// The default number of seeds with two regions. Any two in a row have every kind of incident.
const REGION_SEEDS: u64 = 2;

/// The default number of seeds with shards. Any four in a row have every variant of the run.
const SHARD_SEEDS: u64 = 4;

/// The default number of seeds with conditions. Any four in a row have every variant of the run.
const CONDITION_SEEDS: u64 = 4;

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var_os(name)?.into_string().unwrap();
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
    )
}

/// The totals over all runs.
#[derive(Debug, Default)]
struct RunTotals {
    runs: u64,
    acknowledged: u64,
    pushed: u64,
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
    failed: Vec<u64>,
}

impl RunTotals {
    fn add(&mut self, run: &RunReport) {
        self.runs += 1;
        self.acknowledged += run.report.counts.acknowledged;
        self.pushed += run.report.counts.pushed;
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

/// Runs `SEEDS` seeds from `FROM`, each with the number of replicas that `replicas_of` returns.
fn run_seeds(seeds_default: u64, replicas_of: impl Fn(u64) -> u64 + Sync) -> RunTotals {
    let from = env_number("FROM").unwrap_or(1);
    let seeds = env_number("SEEDS").unwrap_or(seeds_default);
    if seeds == 1 {
        print_logs();
    }
    let next = AtomicU64::new(from);
    let total = Mutex::new(RunTotals::default());
    let run_seed = |seed| {
        let replicas = replicas_of(seed);
        let run = simulate(seed, usize::try_from(replicas).unwrap());
        let mut total = total.lock().unwrap();
        match run {
            Ok(run) => total.add(&run),
            Err(error) => {
                let command = format!("make sim SEEDS=1 FROM={seed} REPLICAS={replicas}");
                log_line(&format!("{error:#}\nreproduce with: {command}"));
                total.failed.push(seed);
            }
        }
        let done = total.runs + total.failed.len() as u64;
        if done.is_multiple_of(PROGRESS_SEEDS) && done < seeds {
            log_line(&format!("{done} of {seeds} seeds: {total:?}"));
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                let claimed = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                claimed
                    .take_while(|seed| *seed < from + seeds)
                    .for_each(run_seed);
            });
        }
    });
    let total = total.into_inner().unwrap();
    log_line(&format!("simulation: {total:#?}"));
    assert!(
        total.failed.is_empty(),
        "{} of {seeds} seeds failed",
        total.failed.len()
    );
    total
}

fn print_logs() {
    static LOG_INIT: Once = Once::new();
    LOG_INIT.call_once(|| {
        let filter = std::env::var_os("PYRAMID_LOG").map(|text| text.into_string().unwrap());
        logs::init(
            filter.as_deref().unwrap_or("info,openraft=warn"),
            LogFormat::Text,
        )
        .unwrap();
    });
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
fn every_seed_upholds_all_guarantees() {
    if env_number("REPLICAS").is_some_and(|replicas| replicas != 1) {
        return;
    }
    let total = run_seeds(SEEDS, |_| 1);
    if total.runs >= SEEDS {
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

#[test]
fn every_seed_upholds_all_guarantees_with_replicas() {
    let replicas = env_number("REPLICAS");
    if replicas == Some(1) {
        return;
    }
    let by_seed = |seed: u64| if seed.is_multiple_of(4) { 5 } else { 3 };
    let total = run_seeds(REPLICATED_SEEDS, |seed| {
        replicas.unwrap_or_else(|| by_seed(seed))
    });
    if total.runs >= REPLICATED_SEEDS {
        // A few seeds do not draw every one of so many faults.
        let is_long = total.runs >= PROGRESS_SEEDS;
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

/// `LOSSES` sets the number of seeds. Odd ones have three replicas.
#[test]
fn lost_volumes_are_recovered_to_a_prefix_of_the_log() {
    let from = env_number("FROM").unwrap_or(1);
    let seeds = env_number("LOSSES").unwrap_or(VOLUME_LOSS_SEEDS);
    if seeds == 1 {
        print_logs();
    }
    let mut total = RunTotals::default();
    let mut gone = 0;
    for seed in from..from + seeds {
        let replicas = if seed.is_multiple_of(2) { 1 } else { 3 };
        match simulate_with(seed, replicas, Some(Scenario::LostVolume)) {
            Ok(run) => {
                gone += run.report.counts.unknown_not_found;
                total.add(&run);
            }
            Err(error) => {
                log_line(&format!(
                    "{error:#}\nreproduce with: make sim LOSSES=1 FROM={seed}"
                ));
                total.failed.push(seed);
            }
        }
    }
    log_line(&format!(
        "lost volumes: {gone} records were lost, {total:?}"
    ));
    assert_eq!(total.failed, [0_u64; 0]);
    let is_lively = gone > 0 && total.disasters as u64 >= seeds && !total.copies.contains(&0);
    assert!(is_lively || seeds < VOLUME_LOSS_SEEDS, "too quiet");
    assert!(
        total.unfinished_uploads > 0 || seeds < VOLUME_LOSS_SEEDS,
        "too quiet"
    );
}

/// `FAILOVERS` sets the number of seeds.
#[test]
fn lagging_copies_and_earlier_times_leave_no_hole() {
    let from = env_number("FROM").unwrap_or(1);
    let seeds = env_number("FAILOVERS").unwrap_or(FAILOVER_SEEDS);
    if seeds == 1 {
        print_logs();
    }
    let mut early_ends = 0;
    let mut rebuilt_objects = 0;
    for seed in from..from + seeds {
        let stats = failover(seed).unwrap();
        log_line(&format!("failover, seed {seed}: {stats:?}"));
        assert!(
            stats.deleted_objects > 50 && stats.records > 1_000,
            "too quiet"
        );
        early_ends += stats.early_ends;
        rebuilt_objects += stats.rebuilt_objects;
    }
    assert!(
        early_ends.min(rebuilt_objects) > 0 || seeds < FAILOVER_SEEDS,
        "too quiet"
    );
}

/// `REGIONS` sets the number of seeds. Even ones share a bucket, and odd ones replicate it.
#[test]
fn consumers_are_exact_or_halted_across_regions() {
    let from = env_number("FROM").unwrap_or(1);
    let seeds = env_number("REGIONS").unwrap_or(REGION_SEEDS);
    if seeds == 1 {
        print_logs();
    }
    let mut missing = RegionEvent::ALL.to_vec();
    for seed in from..from + seeds {
        let events = regions(seed).unwrap();
        log_line(&format!("regions, seed {seed}: {events:?}"));
        missing.retain(|event| !events.contains(event));
    }
    assert!(
        missing.is_empty() || seeds < REGION_SEEDS,
        "too quiet: no {missing:?}"
    );
}

/// `ROTATIONS` sets the number of seeds. Odd ones have three replicas.
#[test]
fn leaked_keys_open_nothing_after_rotations_under_load() {
    let from = env_number("FROM").unwrap_or(1);
    let mut total = RunTotals::default();
    for seed in from..from + env_number("ROTATIONS").unwrap_or(2) {
        let replicas = if seed.is_multiple_of(2) { 1 } else { 3 };
        total.add(&simulate_with(seed, replicas, Some(Scenario::Rotations)).unwrap());
    }
    log_line(&format!("rotations: {total:?}"));
    assert!(
        total.protected_chunks as u64 >= 10 * total.runs,
        "too quiet: {total:?}"
    );
}

/// `STALLS` sets the number of seeds.
#[test]
fn stalled_consumers_and_readers_delay_nothing_else() {
    let from = env_number("FROM").unwrap_or(1);
    for seed in from..from + env_number("STALLS").unwrap_or(1) {
        let stats = stalls(seed).unwrap().stats;
        log_line(&format!("stalls, seed {seed}: {stats:?}"));
        // The backlog exceeds the pusher's read-ahead by more than a connection's window.
        assert!(stats.unshipped_bytes > 48 << 20, "too quiet");
        assert!(
            stats.stopped_readers >= 20 && stats.unread_bytes > 64 << 20,
            "too quiet"
        );
        assert!(
            stats.handler_appends >= 20 && stats.probes >= 10,
            "too quiet"
        );
    }
}

/// `HANDOVERS` sets the number of seeds. Odd ones kill a pod, and even ones stop it gracefully.
#[test]
fn leases_follow_health_and_load() {
    let from = env_number("FROM").unwrap_or(1);
    let seeds = env_number("HANDOVERS").unwrap_or(2);
    if seeds == 1 {
        print_logs();
    }
    for seed in from..from + seeds {
        let report = handovers(seed).unwrap();
        log_line(&format!(
            "handovers, seed {seed}: the longest pauses are {:.1?}",
            report.pauses
        ));
        assert!(report.moves >= 8, "too quiet: {} moves", report.moves);
    }
}

/// `SPLITS` sets the number of seeds. Odd ones are Broadcast, and even ones Exclusive.
#[test]
fn shards_apply_each_key_once_and_in_order() {
    let from = env_number("FROM").unwrap_or(1);
    let seeds = env_number("SPLITS").unwrap_or(SHARD_SEEDS);
    if seeds == 1 {
        print_logs();
    }
    let mut missing = ShardEvent::ALL.to_vec();
    for seed in from..from + seeds {
        let events = shards(seed).unwrap().events;
        log_line(&format!("shards, seed {seed}: {events:?}"));
        missing.retain(|event| events.get(event).is_none_or(|count| *count == 0));
    }
    assert!(
        missing.is_empty() || seeds < SHARD_SEEDS,
        "too quiet: no {missing:?}"
    );
}

/// `ENDPOINTS` sets the number of seeds. Odd ones have three replicas.
#[test]
fn endpoint_gets_every_record_in_order_per_key() {
    let from = env_number("FROM").unwrap_or(1);
    let seeds = env_number("ENDPOINTS").unwrap_or(2);
    if seeds == 1 {
        print_logs();
    }
    let mut repeating = 0;
    for seed in from..from + seeds {
        let repeats = at_least_once(seed).unwrap().repeats;
        log_line(&format!("at least once, seed {seed}: {repeats:?}"));
        repeating += repeats.iter().filter(|(_, count)| *count > 0).count() as u64;
    }
    // The replay and both recoveries repeat records even if they interrupt no push.
    assert!(repeating > 3 * seeds || seeds < 2, "too quiet");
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

/// `CONDITIONS` sets the number of seeds. Odd ones have three replicas.
#[test]
fn conditions_hold_across_failovers_and_recoveries() {
    let from = env_number("FROM").unwrap_or(1);
    let seeds = env_number("CONDITIONS").unwrap_or(CONDITION_SEEDS);
    if seeds == 1 {
        print_logs();
    }
    let mut missing = ConditionEvent::ALL.to_vec();
    for seed in from..from + seeds {
        let events = conditions(seed).unwrap();
        log_line(&format!("conditions, seed {seed}: {events:?}"));
        missing.retain(|event| !events.contains_key(event));
    }
    assert!(
        missing.is_empty() || seeds < CONDITION_SEEDS,
        "too quiet: no {missing:?}"
    );
}

/// `ERASURES` sets the number of seeds. Odd ones have three replicas.
#[test]
fn erased_records_stay_erased_and_leave_no_byte() {
    let from = env_number("FROM").unwrap_or(1);
    let seeds = env_number("ERASURES").unwrap_or(2);
    if seeds == 1 {
        print_logs();
    }
    for seed in from..from + seeds {
        let stats = erasure(seed).unwrap();
        log_line(&format!("erasure, seed {seed}: {stats:?}"));
        assert!(
            stats.merges > 0 && stats.pages_max > 0 && stats.key_generation > 1,
            "too quiet"
        );
        assert!(
            stats.located_reads > 0 && stats.erased_markers >= 20,
            "too quiet"
        );
    }
}

/// Returns the seeds of the tests that simulate hours. `HOURS` sets their number, 1 by default.
fn long_run_seeds() -> Range<u64> {
    let from = env_number("FROM").unwrap_or(1);
    from..from + env_number("HOURS").unwrap_or(1)
}

#[test]
fn object_store_has_exactly_the_referenced_objects() {
    for seed in long_run_seeds() {
        let stats = churn(seed).unwrap();
        log_line(&format!("churn, seed {seed}: {stats:?}"));
        assert!(
            stats.deleted_objects > 20
                && stats.remaining_objects > 5
                && stats.crashes > 2
                && stats.pages > 0,
            "too quiet"
        );
    }
}

#[test]
fn idle_writer_only_archives_heartbeats() {
    for seed in long_run_seeds() {
        let calls = idle_hour(seed).unwrap();
        // The Writer scans for orphans, lost snapshots and lost archive objects hourly, and reads
        // the owner file every 5 s. It lists the owner files every minute.
        // Each sweep also reads the index pages, of which each stream has at most one here.
        // A heartbeat is uploaded and read back, and then the owner file is read.
        let most = 2 * (6 + 2) + (12 + 1) * 73 + 3 * 18;
        assert!(
            calls <= most,
            "seed {seed}: {calls} calls of the object store"
        );
    }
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
