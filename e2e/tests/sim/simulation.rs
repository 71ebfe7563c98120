//! A reproducible simulation of the whole system on one thread.
//!
//! The real Writer on a simulated disk, the real pusher and a transactional application run as
//! tasks of one runtime, whose clock advances only when all of them are waiting. The network and
//! the object store are in memory. All randomness comes from one seed, so a seed reproduces a run
//! down to the bytes of every chunk.
//!
//! The seed also selects the faults and their timing (`plan`). Safety must hold during the faults,
//! and all work must finish in time once they are healed (`sim_env`). The
//! [`check`](pyramid_e2e::check) of the history gives the verdict. Each run also has one
//! [`Scenario`], such as a copied volume. In every run, no offset may have two `contents` in one
//! epoch, and the `recovery_point` must stay below a bound.
//!
//! The Writer has one, three or five replicas (`replicas`), each on its own `machine`. With
//! several, the `observer` checks Raft's invariants, and `scripted` runs sequences of faults that
//! random seeds rarely produce.
//!
//! Two smaller simulations check the time limits of a healthy system: `stalls` has consumers and
//! readers that stop with much unread data, and `handovers` has pods that come, go and fail. A third,
//! `failover`, recovers from copies of the bucket that lag, and a fourth splits a stream into
//! `shards` while everything around them fails. In a fifth, clients compete with `conditions` and
//! cursors. The sixth moves a Writer between two `regions`, the seventh checks `erasure`, the
//! eighth delivers `at_least_once`, and the ninth has `releases` whose handlers fail or lie.

mod admin;
mod application;
mod at_least_once;
mod churn;
mod conditions;
mod contents;
mod database;
mod erasure;
mod failover;
mod handovers;
mod idle;
mod late_archive;
mod late_pods;
mod leaks;
mod local_reader;
mod machine;
mod network;
mod objects;
mod observer;
mod plan;
mod pusher;
mod reconciler;
mod recovery_point;
mod regions;
mod releases;
mod replicas;
mod requests;
mod retention;
mod scripted;
mod shards;
mod sim_env;
mod stalls;
mod webhook;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::os::unix::process::CommandExt as _;
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::sync::Once;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use pyramid_e2e::check::Report;
use pyramid_e2e::history::HistoryLine;
use pyramid_storage::ObjectKey;
use pyramid_wal::disk::sim::{Operation, OperationKind};
use tokio::runtime::{Builder, RngSeed};

use self::at_least_once::{EndpointRate, EndpointReport};
pub(crate) use self::churn::ChurnStats;
pub(crate) use self::conditions::ConditionEvent;
use self::conditions::ConditionEvents;
use self::erasure::ErasureStats;
use self::failover::FailoverStats;
use self::handovers::HandoverReport;
pub(crate) use self::plan::{Fault, Scenario};
pub(crate) use self::regions::RegionEvent;
use self::regions::RegionEvents;
use self::releases::ReleaseReport;
pub(crate) use self::shards::ShardEvent;
use self::shards::ShardReport;
pub(crate) use self::sim_env::IncidentCounts;
use self::sim_env::SimEnv;
use self::stalls::StallReport;

/// Everything that is observable about a run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RunTrace {
    /// The requests and responses.
    pub(crate) history: Vec<HistoryLine>,
    /// The disk operations of each replica in turn.
    pub(crate) disk: Vec<Operation>,
    /// The final contents of the object store.
    pub(crate) objects: Vec<(ObjectKey, Bytes)>,
}

impl RunTrace {
    /// Returns the simulated duration of the run.
    #[must_use]
    pub(crate) fn time(&self) -> Duration {
        Duration::from_nanos(self.history.last().map_or(0, |line| line.t_ns))
    }

    /// Returns the number of checkpoints that were written.
    #[must_use]
    pub(crate) fn checkpoints(&self) -> usize {
        self.operations(OperationKind::Rename, "checkpoint/")
    }

    /// Returns the number of snapshots that replicas have fetched to install them.
    #[must_use]
    pub(crate) fn installs(&self) -> usize {
        self.operations(OperationKind::Create, "checkpoint/snapshot.tmp")
    }

    /// Returns the number of WAL segments that were recycled or removed.
    #[must_use]
    pub(crate) fn freed_files(&self) -> usize {
        // A spare is either a new file or a recycled segment.
        let created = self.operations(OperationKind::Create, "wal/spare-");
        let reused = self
            .operations(OperationKind::Rename, "wal/spare-")
            .saturating_sub(created);
        reused + self.operations(OperationKind::Remove, "wal/0")
    }

    /// Returns the numbers of index pages and of merged chunks that remain.
    #[must_use]
    pub(crate) fn compacted(&self) -> [usize; 2] {
        let pages = self
            .objects
            .iter()
            .filter(|(key, _)| key.as_str().ends_with(".page"));
        let heads = self
            .objects
            .iter()
            .filter_map(|(_, bytes)| pyramid_storage::chunk::outline("", bytes).ok());
        [
            pages.count(),
            heads.filter(|head| head.header.generation > 0).count(),
        ]
    }

    /// Returns the number of retained snapshots.
    #[must_use]
    pub(crate) fn snapshots(&self) -> usize {
        self.objects
            .iter()
            .filter(|(key, _)| key.as_str().ends_with(".pys"))
            .count()
    }

    fn operations(&self, kind: OperationKind, path: &str) -> usize {
        self.disk
            .iter()
            .filter(|one| one.kind == kind && one.path.starts_with(path))
            .count()
    }
}

/// A run that upheld all guarantees.
#[derive(Debug)]
pub(crate) struct RunReport {
    /// The checker's report on the history.
    pub(crate) report: Report,
    /// How often each kind of fault was injected.
    pub(crate) faults: BTreeMap<Fault, u64>,
    pub(crate) scenario: Scenario,
    /// How often another pod took over an Exclusive stream.
    pub(crate) takeovers: u64,
    /// Whether another pod took over from a dead application whose pusher was running.
    pub(crate) has_dead_application: bool,
    /// How often the local reader stopped reading.
    pub(crate) reader_stalls: usize,
    /// The number of appends that were sent as a zstd frame.
    pub(crate) compressed_appends: u64,
    /// How often another replica became the leader.
    pub(crate) leader_changes: usize,
    /// How often a leaked key was tried on a chunk from after its rotation.
    pub(crate) protected_chunks: usize,
    /// How often all volumes were lost.
    pub(crate) disasters: usize,
    /// How many incomplete copies of the bucket were recovered without a loss, and with one.
    pub(crate) copies: [usize; 2],
    /// How many recoveries ended before an unfinished upload.
    pub(crate) unfinished_uploads: usize,
    pub(crate) incidents: IncidentCounts,
    /// How often the content of an offset was compared with an earlier observation.
    pub(crate) compared_offsets: u64,
    /// The highest recovery point while appends were committed and the store worked.
    pub(crate) recovery_point: Duration,
    pub(crate) trace: RunTrace,
}

/// Runs the simulation for this seed and number of replicas. An error describes the violated
/// guarantee.
pub(crate) fn simulate(seed: u64, replicas: usize) -> anyhow::Result<RunReport> {
    simulate_with(seed, replicas, None)
}

/// Runs the simulation, optionally overriding the scenario that the seed selects.
pub(crate) fn simulate_with(
    seed: u64,
    replicas: usize,
    scenario: Option<Scenario>,
) -> anyhow::Result<RunReport> {
    run_simulated(seed, async {
        let mut env = SimEnv::new(seed, replicas, scenario)?;
        let report = env.run().await?;
        let compared_offsets = env.check_contents()?;
        let report = report.verdict().map_err(|report| anyhow!("\n{report}"))?;
        let faults = env.faults().clone();
        let takeovers = env.takeovers();
        Ok(RunReport {
            report,
            faults,
            scenario: env.scenario(),
            takeovers,
            has_dead_application: env.pod_faults.has_dead_application,
            compressed_appends: env.load.compressed_appends.load(Ordering::Relaxed),
            reader_stalls: env.pod_faults.reader_stalls(),
            leader_changes: env.leader_changes(),
            protected_chunks: env.leaked.protected_chunks,
            disasters: env.disasters.count(),
            copies: env.disasters.copies,
            unfinished_uploads: env.disasters.unfinished_uploads,
            incidents: env.incidents,
            compared_offsets,
            recovery_point: env.recovery_point.highest,
            trace: env.trace(),
        })
    })
}

/// Runs the [`mod@at_least_once`] simulation for this seed.
pub(crate) fn at_least_once(seed: u64) -> anyhow::Result<EndpointReport> {
    run_simulated(seed, Box::pin(at_least_once::incidents(seed)))
}

/// Measures the delivery of a backlog to an endpoint, in simulated time.
pub(crate) fn endpoint_rate(seed: u64) -> anyhow::Result<EndpointRate> {
    run_simulated(seed, Box::pin(at_least_once::rate(seed)))
}

/// Runs the [`mod@churn`] simulation for this seed.
pub(crate) fn churn(seed: u64) -> anyhow::Result<ChurnStats> {
    run_simulated(seed, churn::churn(seed))
}

/// Runs the [`mod@conditions`] simulation for this seed.
pub(crate) fn conditions(seed: u64) -> anyhow::Result<ConditionEvents> {
    run_simulated(seed, Box::pin(conditions::conditions(seed)))
}

/// Runs the [`mod@erasure`] simulation for this seed.
pub(crate) fn erasure(seed: u64) -> anyhow::Result<ErasureStats> {
    run_simulated(seed, Box::pin(erasure::erasure(seed)))
}

/// Runs the [`mod@failover`] simulation for this seed.
pub(crate) fn failover(seed: u64) -> anyhow::Result<FailoverStats> {
    run_simulated(seed, Box::pin(failover::failover(seed)))
}

/// Runs the [`mod@regions`] simulation for this seed.
pub(crate) fn regions(seed: u64) -> anyhow::Result<RegionEvents> {
    run_simulated(seed, Box::pin(regions::regions(seed)))
}

/// Runs the [`mod@stalls`] simulation for this seed.
pub(crate) fn stalls(seed: u64) -> anyhow::Result<StallReport> {
    run_simulated(seed, Box::pin(stalls::stalls(seed)))
}

/// Runs the [`mod@releases`] simulation for this seed.
pub(crate) fn releases(seed: u64) -> anyhow::Result<ReleaseReport> {
    run_simulated(seed, Box::pin(releases::releases(seed)))
}

/// Runs the [`mod@handovers`] simulation for this seed.
pub(crate) fn handovers(seed: u64) -> anyhow::Result<HandoverReport> {
    run_simulated(seed, Box::pin(handovers::handovers(seed)))
}

/// Runs the [`mod@shards`] simulation for this seed.
pub(crate) fn shards(seed: u64) -> anyhow::Result<ShardReport> {
    run_simulated(seed, Box::pin(shards::shards(seed)))
}

/// Checks that a subscription with `Latest` gets the records from before its first Pod.
pub(crate) fn late_pod(seed: u64) -> anyhow::Result<()> {
    run_simulated(seed, Box::pin(late_pods::late_pod(seed)))
}

/// Returns how often an idle Writer calls the object store in 72 minutes.
pub(crate) fn idle_hour(seed: u64) -> anyhow::Result<u64> {
    run_simulated(seed, idle::idle_hour(seed))
}

/// Returns the percentage of the WAL budget that is used before a snapshot is published, while the
/// record of a cold stream is not yet in a chunk.
pub(crate) fn cold_stream(seed: u64) -> anyhow::Result<u64> {
    run_simulated(seed, idle::cold_stream(seed))
}

thread_local! {
    /// The text of the last panic on this thread.
    static LAST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs a future on a seeded runtime whose clock advances only when all tasks are waiting.
fn run_simulated<T>(seed: u64, run: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    stop_real_clock()?;
    install_panic_hook();
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()?;
    let run = async {
        tokio::select! {
            biased;
            text = wait_for_task_panic() => Err(anyhow!(text)),
            ended = run => ended,
        }
    };
    let ended = catch_unwind(AssertUnwindSafe(|| runtime.block_on(run)));
    let ended = ended.unwrap_or_else(|_| Err(anyhow!(LAST_PANIC.take().unwrap_or_default())));
    ended.with_context(|| format!("seed {seed}"))
}

/// Restarts the test program under `faketime`, unless it already runs there.
///
/// h2 forgets a reset stream after one second of real time, and then responds to its late frames.
/// With a running clock, the order of events would depend on the speed of the machine.
pub(crate) fn stop_real_clock() -> anyhow::Result<()> {
    if std::env::var_os("FAKETIME").is_some() {
        return Ok(());
    }
    let error = Command::new("faketime")
        .args(["-m", "-f", "2027-01-01 00:00:00"])
        .args(std::env::args_os())
        .exec();
    Err(error).context("start faketime (on Debian: apt-get install faketime)")
}

/// Installs a hook that stores each panic in [`LAST_PANIC`], and clears panics of earlier runs.
fn install_panic_hook() {
    static HOOK_INIT: Once = Once::new();
    HOOK_INIT.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            LAST_PANIC.set(Some(info.to_string()));
            print(info);
        }));
    });
    LAST_PANIC.set(None);
}

/// Waits until any task panics, including a library's task that the runtime would silently drop.
/// Tokio could shut the runtime down instead, but the tasks that it then drops may panic too, which
/// aborts the process.
async fn wait_for_task_panic() -> String {
    poll_fn(|_| LAST_PANIC.take().map_or(Poll::Pending, Poll::Ready)).await
}
