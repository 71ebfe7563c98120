//! A whole system on one thread, that can be repeated.
//!
//! The real Writer on a simulated disk, the real pusher, and an application with transactions run
//! as tasks of one runtime, whose clock stands still until all of them wait. They are connected in
//! memory, and chunks go to an object store in memory. All randomness comes from one seed, so the
//! same seed gives the same run, down to the bytes of every chunk.
//!
//! The seed also draws what goes wrong (`plan`), and when. While it does, nobody may do what they
//! never may; once everything is mended, all must be done in time (`world`); and then the
//! [`check`](pyramid_e2e::check) of the history judges. Besides, each run has one scenario, such as a
//! copied volume (`world::scenarios`).

mod admin;
mod application;
mod churn;
mod idle;
mod machine;
mod network;
mod objects;
mod plan;
mod pusher;
mod retention;
mod world;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use pyramid_storage::ObjectKey;
use pyramid_writer::log::disk::{Operation, OperationKind};
use tokio::runtime::{Builder, RngSeed};

pub(crate) use self::churn::Churned;
pub(crate) use self::plan::{Fault, Scenario};
use self::world::World;
use pyramid_e2e::check::Report;
use pyramid_e2e::history::Line;

/// Everything that can be seen of a run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Trace {
    /// What was asked and answered.
    pub(crate) history: Vec<Line>,
    /// What the Writer did to its disk.
    pub(crate) disk: Vec<Operation>,
    /// What is in the object store at the end.
    pub(crate) objects: Vec<(ObjectKey, Bytes)>,
}

impl Trace {
    /// How long the run took on its own clock.
    #[must_use]
    pub(crate) fn time(&self) -> Duration {
        Duration::from_nanos(self.history.last().map_or(0, |line| line.t_ns))
    }

    /// How many checkpoints were written.
    #[must_use]
    pub(crate) fn checkpoints(&self) -> usize {
        self.operations(OperationKind::Rename, "checkpoint/")
    }

    /// How many files of the log were given back: used again, or removed.
    #[must_use]
    pub(crate) fn freed_files(&self) -> usize {
        // A spare is a new file, or one that held what is purged.
        let made = self.operations(OperationKind::Create, "wal/spare-");
        let reused = self.operations(OperationKind::Rename, "wal/spare-").saturating_sub(made);
        reused + self.operations(OperationKind::Remove, "wal/0")
    }

    /// How many snapshots are kept.
    #[must_use]
    pub(crate) fn snapshots(&self) -> usize {
        self.objects.iter().filter(|(key, _)| key.as_str().ends_with(".pys")).count()
    }

    fn operations(&self, kind: OperationKind, path: &str) -> usize {
        self.disk.iter().filter(|one| one.kind == kind && one.path.starts_with(path)).count()
    }
}

/// A run that kept all promises.
#[derive(Debug)]
pub(crate) struct Run {
    /// The verdict on its history.
    pub(crate) report: Report,
    /// How often each kind of fault came.
    pub(crate) faults: BTreeMap<Fault, u64>,
    /// What it tried besides.
    pub(crate) scenario: Scenario,
    /// How often another pod has gone on with an Exclusive stream.
    pub(crate) takeovers: u64,
    /// What happened.
    pub(crate) trace: Trace,
}

/// Runs the simulation of this seed.
///
/// # Errors
///
/// A promise that was not kept.
pub(crate) fn simulate(seed: u64) -> anyhow::Result<Run> {
    simulate_with(seed, None)
}

/// The same with a scenario that was not drawn.
///
/// # Errors
///
/// As those of [`simulate`].
pub(crate) fn simulate_with(seed: u64, scenario: Option<Scenario>) -> anyhow::Result<Run> {
    on_own_clock(seed, async {
        let mut world = World::new(seed, scenario)?;
        let report = world.through().await?;
        let report = report.verdict().map_err(|report| anyhow!("\n{report}"))?;
        let (faults, takeovers) = (world.faults().clone(), world.takeovers());
        Ok(Run { report, faults, scenario: world.scenario(), takeovers, trace: world.trace() })
    })
}

/// Runs the hours of [`churn`] of this seed.
///
/// # Errors
///
/// What should have been deleted, or should not.
pub(crate) fn churn(seed: u64) -> anyhow::Result<Churned> {
    on_own_clock(seed, churn::churn(seed))
}

/// How often an idle Writer of this seed calls the object store in 72 minutes.
///
/// # Errors
///
/// It does more than that and an entry with the time.
pub(crate) fn idle_hour(seed: u64) -> anyhow::Result<u64> {
    on_own_clock(seed, idle::idle_hour(seed))
}

/// How much of its budget the log uses before a snapshot is published, although the record of a cold
/// stream is in no chunk. Unit: percent.
///
/// # Errors
///
/// None is published.
pub(crate) fn cold_stream(seed: u64) -> anyhow::Result<u64> {
    on_own_clock(seed, idle::cold_stream(seed))
}

thread_local! {
    /// The text of the last panic on this thread.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// A runtime whose clock stands still while somebody has something to do.
fn on_own_clock<T>(seed: u64, run: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    remember_panics();
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()?;
    let run = async {
        tokio::select! {
            biased;
            text = task_panic() => Err(anyhow!(text)),
            ended = run => ended,
        }
    };
    let ended = catch_unwind(AssertUnwindSafe(|| runtime.block_on(run)));
    let ended = ended.unwrap_or_else(|_| Err(anyhow!(PANIC.take().unwrap_or_default())));
    ended.with_context(|| format!("seed {seed}"))
}

/// Keeps the text of each panic in [`PANIC`], and forgets the panics of earlier runs.
fn remember_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            PANIC.set(Some(info.to_string()));
            print(info);
        }));
    });
    PANIC.set(None);
}

/// Waits until a task panics, which may belong to a library: the runtime continues without it. Tokio
/// can shut the runtime down instead, but then the tasks that it drops may panic as well, which aborts
/// the process.
async fn task_panic() -> String {
    poll_fn(|_| PANIC.take().map_or(Poll::Pending, Poll::Ready)).await
}
