//! Deterministic simulation of the whole system. Each seed has its own faults.

#![allow(clippy::unwrap_used, clippy::panic, reason = "all of this is test code")]

mod simulation;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use pyramid_e2e::process::log_line;
use pyramid_telemetry::logs::{self, LogFormat};

use self::simulation::{
    Fault, RunReport, Scenario, churn, cold_stream, idle_hour, simulate, simulate_with,
};

/// The default number of seeds.
const SEEDS: u64 = 40;

/// The number of seeds that run concurrently.
const THREADS: usize = 2;

/// The default number of seeds with a lost volume.
const LOSSES: u64 = 8;

fn setting(name: &str) -> Option<u64> {
    let text = std::env::var_os(name)?.into_string().unwrap();
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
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
    takeovers: u64,
    simulated: Duration,
    faults: BTreeMap<Fault, u64>,
    scenarios: BTreeMap<Scenario, u64>,
    failed: Vec<(u64, String)>,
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
        self.takeovers += run.takeovers;
        self.simulated += run.trace.time();
        for (fault, count) in &run.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
        *self.scenarios.entry(run.scenario).or_default() += 1;
    }
}

#[test]
fn every_seed_upholds_all_guarantees() {
    let (from, seeds) = (setting("FROM").unwrap_or(1), setting("SEEDS").unwrap_or(SEEDS));
    if seeds == 1 {
        let filter = std::env::var_os("PYRAMID_LOG").map(|text| text.into_string().unwrap());
        let filter = filter.as_deref().unwrap_or("info,openraft=warn");
        logs::init(filter, LogFormat::Text).unwrap();
    }
    let (next, total) = (AtomicU64::new(from), Mutex::new(RunTotals::default()));
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + seeds {
                        return;
                    }
                    let run = simulate(seed);
                    let mut total = total.lock().unwrap();
                    match run {
                        Ok(run) => total.add(&run),
                        Err(error) => {
                            let text = format!("{error:#}");
                            log_line(&format!(
                                "{text}\nreproduce with: make sim SEEDS=1 FROM={seed}"
                            ));
                            total.failed.push((seed, text));
                        }
                    }
                }
            });
        }
    });
    let total = total.into_inner().unwrap();
    log_line(&format!("simulation: {total:#?}"));
    assert!(total.failed.is_empty(), "{} of {seeds} seeds failed", total.failed.len());
    if seeds >= SEEDS {
        for fault in Fault::ALL {
            let count = total.faults.get(&fault).copied().unwrap_or(0);
            assert!(count >= seeds / 20, "too quiet: {fault:?} occurred {count} times");
        }
        for scenario in Scenario::ALL {
            let count = total.scenarios.get(&scenario).copied().unwrap_or(0);
            assert!(count >= seeds / 20, "too quiet: {scenario:?} occurred {count} times");
        }
        assert!(total.acknowledged >= 100 * seeds, "too quiet: {total:?}");
        assert!(total.chunks >= seeds, "too quiet: {total:?}");
        let minimum = usize::try_from(seeds / 2).unwrap();
        assert!(total.checkpoints >= minimum, "too quiet: {total:?}");
        assert!(total.freed_files > 0, "too quiet: {total:?}");
        assert!(total.snapshots >= minimum, "too quiet: {total:?}");
        assert!(total.takeovers >= seeds / 5, "too quiet: {total:?}");
    }
}

#[test]
fn lost_volume_loses_only_unshipped_records() {
    let from = setting("FROM").unwrap_or(1);
    let (mut total, mut gone) = (RunTotals::default(), 0);
    for seed in from..from + setting("LOSSES").unwrap_or(LOSSES) {
        let run = simulate_with(seed, Some(Scenario::LostVolume)).unwrap();
        gone += run.report.counts.unknown_not_found;
        total.add(&run);
    }
    log_line(&format!("lost volumes: {gone} records were lost, {total:#?}"));
    assert!(gone > 0, "too quiet: everything was shipped");
}

/// Returns the seeds of the tests that simulate hours. `HOURS` sets their number, 1 by default.
fn seeds_of_hours() -> Range<u64> {
    let from = setting("FROM").unwrap_or(1);
    from..from + setting("HOURS").unwrap_or(1)
}

#[test]
fn object_store_has_exactly_the_referenced_objects() {
    for seed in seeds_of_hours() {
        let stats = churn(seed).unwrap();
        log_line(&format!("churn, seed {seed}: {stats:?}"));
        assert!(stats.gone > 20 && stats.left > 5 && stats.crashes > 2, "too quiet");
    }
}

#[test]
fn idle_writer_only_appends_the_time() {
    for seed in seeds_of_hours() {
        let calls = idle_hour(seed).unwrap();
        // The Writer scans for orphans and lost snapshots hourly, and reads cluster.json every 5 s.
        let most = 2 * 4 + 12 * 73;
        assert!(calls <= most, "seed {seed}: {calls} calls of the object store");
    }
}

#[test]
fn cold_stream_does_not_block_snapshots() {
    let used = cold_stream(1).unwrap();
    assert!(used >= 25, "the cold stream blocked nothing: {used} % of the WAL budget");
    assert!(used < 70, "{used} % of the WAL budget was used before a snapshot was published");
}

#[test]
fn same_seed_gives_the_same_trace() {
    let [one, other] = [1, 2].map(|seed| {
        let [first, second] = [simulate(seed), simulate(seed)].map(|run| run.unwrap().trace);
        let differs = first.history.iter().zip(&second.history).find(|(a, b)| a != b);
        assert_eq!(differs, None, "seed {seed}");
        assert!(first == second, "seed {seed}: the disk or the object store differs");
        first
    });
    assert!(one != other, "different seeds give the same trace");
}
