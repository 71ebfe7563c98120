//! Chooses the seeds of each simulation, and runs them on all cores.
//!
//! `FROM` is the first seed, 1 by default. If the command line selects a test by its name, `SEEDS` is
//! the number of its seeds. Otherwise, it is that of the ordinary simulation with one replica, and the
//! others grow in proportion. Only the ordinary simulations can have fewer seeds than by default.

use std::ops::Range;
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use parking_lot::Mutex;
use pyramid_e2e::process::log_line;
use pyramid_telemetry::logs::{self, LogFormat};

use crate::simulation::stop_real_clock;

/// The default number of ordinary seeds with a single replica.
pub(crate) const ORDINARY_SEEDS: u64 = 40;

/// The progress is printed after this many seeds.
const PROGRESS_SEEDS: u64 = 50;

/// The seeds of one test.
pub(crate) struct SeedSearch {
    test: String,
    seeds: Range<u64>,
    default_count: u64,
    is_selected: bool,
}

impl SeedSearch {
    /// Returns the seeds of the current test, which has `default_count` of them without `SEEDS`.
    pub(crate) fn new(default_count: u64) -> Self {
        Self::with_minimum(default_count, default_count)
    }

    /// Works like [`Self::new`] for an ordinary simulation, which a low `SEEDS` shortens.
    pub(crate) fn ordinary(default_count: u64) -> Self {
        Self::with_minimum(default_count, 1)
    }

    fn with_minimum(default_count: u64, minimum: u64) -> Self {
        // This restarts the program, which must not happen while it spawns threads.
        stop_real_clock().unwrap();
        // The test harness names each thread after its test.
        let test = thread::current().name().unwrap().to_owned();
        let is_selected = std::env::args().skip(1).any(|word| test.contains(&word));
        let count = match env_number("SEEDS") {
            None => default_count,
            Some(count) if is_selected => count,
            Some(count) => (count * default_count / ORDINARY_SEEDS).max(minimum),
        };
        assert!(count > 0, "SEEDS must be at least 1");
        let from = env_number("FROM").unwrap_or(1);
        Self {
            test,
            seeds: from..from + count,
            default_count,
            is_selected,
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.seeds.end - self.seeds.start
    }

    /// Returns whether there are too few seeds to expect every kind of event.
    pub(crate) fn is_short(&self) -> bool {
        self.count() < self.default_count
    }

    /// Runs all seeds, and returns their results in any order. It prints each failure at once, and
    /// panics at the end if there was one.
    pub(crate) fn run<T: Send>(&self, run: impl Fn(u64) -> anyhow::Result<T> + Sync) -> Vec<T> {
        let Self { test, seeds, .. } = self;
        let count = self.count();
        if self.is_selected && count == 1 && env_number("SEEDS").is_some() {
            print_logs();
        }
        log_line(&format!("{test}: {count} seeds from {}", seeds.start));
        let results = Mutex::new((Vec::new(), Vec::new()));
        let run_seed = |seed: u64| {
            let result = run(seed);
            let (passed, failed) = &mut *results.lock();
            match result {
                Ok(value) => passed.push(value),
                Err(error) => {
                    let command = format!("make sim TESTS={test} SEEDS=1 FROM={seed}");
                    log_line(&format!("{error:#}\nreproduce with: {command}"));
                    failed.push(command);
                }
            }
            let done = (passed.len() + failed.len()) as u64;
            if done.is_multiple_of(PROGRESS_SEEDS) {
                let failures = failed.len();
                log_line(&format!(
                    "{test}: {done} of {count} seeds, {failures} failed"
                ));
            }
        };
        let next = AtomicU64::new(seeds.start);
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().unwrap().get() {
                scope.spawn(|| {
                    let claimed = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                    claimed
                        .take_while(|seed| seeds.contains(seed))
                        .for_each(run_seed);
                });
            }
        });
        let (passed, failed) = results.into_inner();
        assert!(
            failed.is_empty(),
            "{} of {count} seeds failed:\n{}",
            failed.len(),
            failed.join("\n")
        );
        passed
    }
}

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var_os(name)?.into_string().unwrap();
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
    )
}

/// Prints the logs of all components from now on. `PYRAMID_LOG` filters them.
pub(crate) fn print_logs() {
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
