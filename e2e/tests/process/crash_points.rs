//! Kills the Writer at critical points: during an upload, a checkpoint or a WAL purge.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, bail};
use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::fanotify::{
    EventFFlags, Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags,
    Response,
};
use pyramid_e2e::check::MinActivity;
use pyramid_e2e::fault_proxy::{HoldPoint, S3Operation};
use pyramid_e2e::history::Fault;
use pyramid_e2e::load::PROGRESS_TIMEOUT;
use pyramid_e2e::process::wait_until;
use rand::RngExt;
use tokio::io::unix::AsyncFd;

use crate::run::{ORDERS, SuiteConfig, TestRun, count_from_env};
use crate::test_env::{TestEnv, TestEnvOptions};

/// The default number of kills per run.
const DEFAULT_KILLS: u32 = 5;
const KILLS_VARIABLE: &str = "PYRAMID_KILLS";

/// The crash points that the run cycles through, killing alternately before and after each one. A
/// purge comes late, because a segment must fill up first.
const CRASH_POINTS: [Fault; 5] = [
    Fault::KillInUpload,
    Fault::KillInCheckpoint,
    Fault::KillInPurge,
    Fault::KillInUpload,
    Fault::KillInCheckpoint,
];

/// The range from which the index of the held put is drawn.
const HELD_PUT_RANGE: RangeInclusive<u64> = 1..=5;

/// The checkpoint directory and the extension of an unfinished checkpoint.
const CHECKPOINT_DIR: &str = "checkpoint";
const TEMP_EXTENSION: &str = ".tmp";

/// The name prefix of empty spare segments.
const SPARE_PREFIX: &str = "spare";

/// The chunk age, which also determines how soon checkpoints and snapshots are due.
const CHUNK_AGE: &str = "1s";

/// Large chunks need few uploads, so the WAL can be purged soon.
const CHUNK_BYTES: u64 = 2 << 20;

/// Large values fill segments quickly.
const VALUE_BYTES: Range<usize> = 4 << 10..24 << 10;

/// The number of records per round of appends, and the maximum backlog of unshipped records.
const RECORDS_PER_ROUND: usize = 400;
const UNSHIPPED_MAX: u64 = 800;

/// The maximum number of rounds before the crash point must be reached: a few gigabytes.
const ROUNDS_MAX: usize = 500;

/// The number of extra streams, which give checkpoints some content.
const EXTRA_STREAMS: usize = 1_000;

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_records_survive_every_crash_point() {
    let kills = usize::try_from(count_from_env(KILLS_VARIABLE, DEFAULT_KILLS)).unwrap();
    let crash_points = || CRASH_POINTS.into_iter().cycle().take(kills);
    let mut faults = BTreeMap::new();
    for crash_point in crash_points() {
        *faults.entry(crash_point).or_default() += 1;
    }
    // This many records alone fill more than five chunks.
    let minimum = MinActivity {
        acknowledged_records: 1_000,
        sealed_chunks: 5,
        faults,
    };
    let mut suite = SuiteConfig::new("crash points", minimum);
    let flags = vec![
        ("--chunk-age", CHUNK_AGE.to_owned()),
        ("--chunk-bytes", CHUNK_BYTES.to_string()),
    ];
    suite.options = TestEnvOptions {
        has_bucket: true,
        flags,
        ..TestEnvOptions::default()
    };
    suite.value_bytes = VALUE_BYTES;
    let kill_all = async |run: &mut TestRun| {
        run.env
            .api
            .put_streams((0..EXTRA_STREAMS).map(|number| format!("other-{number}")))
            .await?;
        for (number, crash_point) in crash_points().enumerate() {
            let side = if number.is_multiple_of(2) {
                HoldPoint::Before
            } else {
                HoldPoint::After
            };
            let killed = kill_at(run, crash_point, side).await;
            killed.with_context(|| format!("kill {number}, {crash_point:?}, {side:?}"))?;
            run.check_tasks()?;
        }
        Ok(())
    };
    suite.run_and_check(kill_all).await;
}

/// Kills the Writer while the proxy or the kernel holds it at this crash point.
async fn kill_at(run: &mut TestRun, crash_point: Fault, side: HoldPoint) -> anyhow::Result<()> {
    let proxy = run.env.proxy.as_ref().context("the run has no bucket")?;
    if crash_point == Fault::KillInUpload {
        proxy.hold_call_at(S3Operation::Put, run.rng.random_range(HELD_PUT_RANGE), side);
    }
    let gate = tokio::select! {
        biased;
        reached = wait_for_crash_point(&run.env, crash_point, side) => reached?,
        ended = keep_appending(run) => { ended?; bail!("the crash point was not reached") }
    };
    let writer = run
        .env
        .running
        .writer
        .take()
        .context("the Writer is not running")?;
    let fault = run.recorder.fault_start(crash_point);
    writer.kill().await?;
    drop(gate);
    run.recorder.fault_confirmed(fault, crash_point);
    proxy.release();
    run.env.start_writer().await?;
    run.recorder.fault_end(fault, crash_point);
    Ok(())
}

/// Appends at the pace of the uploads, because unshipped records keep the WAL from being purged.
/// Returns once any crash point should have been reached.
async fn keep_appending(run: &TestRun) -> anyhow::Result<()> {
    for _ in 0..ROUNDS_MAX {
        run.load.record_permits.add_permits(RECORDS_PER_ROUND);
        run.load
            .wait_acknowledged(RECORDS_PER_ROUND as u64 / 2)
            .await?;
        wait_until("chunks are uploaded", PROGRESS_TIMEOUT, async || {
            let stream = run.env.api.stream(ORDERS).await;
            Ok(stream.is_ok_and(|info| info.next_offset - info.shipped_offset < UNSHIPPED_MAX))
        })
        .await?;
    }
    Ok(())
}

/// Waits until the Writer is held at the crash point. Returns the gate, unless the proxy holds it.
async fn wait_for_crash_point(
    env: &TestEnv,
    crash_point: Fault,
    side: HoldPoint,
) -> anyhow::Result<Option<FileOpenBarrier>> {
    if crash_point == Fault::KillInUpload {
        env.proxy
            .as_ref()
            .context("the run has no bucket")?
            .wait_until_held()
            .await;
        return Ok(None);
    }
    if crash_point == Fault::KillInPurge {
        return Ok(Some(hold_at_purge(&env.data().join("wal")).await?));
    }
    Ok(Some(
        hold_at_checkpoint(&env.data().join(CHECKPOINT_DIR), side).await?,
    ))
}

/// Holds the Writer before it writes a new checkpoint file, or between the rename and the directory
/// sync, for which it opens the directory.
async fn hold_at_checkpoint(dir: &Path, side: HoldPoint) -> anyhow::Result<FileOpenBarrier> {
    // The directory is created with the first checkpoint.
    wait_until("a checkpoint is written", PROGRESS_TIMEOUT, async || {
        Ok(dir.exists())
    })
    .await?;
    let gate = FileOpenBarrier::new(dir)?;
    let has_started = Cell::new(false);
    gate.hold(|name| {
        let starts = name.ends_with(TEMP_EXTENSION);
        has_started.set(has_started.get() || starts);
        if side == HoldPoint::Before {
            starts
        } else {
            has_started.get() && name == CHECKPOINT_DIR
        }
    })
    .await?;
    Ok(gate)
}

/// Holds the Writer between purging its oldest segment and the directory sync, for which it opens
/// the directory.
async fn hold_at_purge(log: &Path) -> anyhow::Result<FileOpenBarrier> {
    loop {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(log)? {
            files.push(entry?.file_name());
        }
        files.retain(|name| !name.to_string_lossy().starts_with(SPARE_PREFIX));
        let oldest = log.join(files.iter().min().context("the WAL has no segment")?);
        let gate = FileOpenBarrier::new(log)?;
        // Start over if the segment was purged before the gate was in place.
        if oldest.exists() {
            gate.hold(|_| !oldest.exists()).await?;
            return Ok(gate);
        }
    }
}

/// Blocks `open` calls with fanotify permission events. Dropping the barrier releases them.
pub(crate) struct FileOpenBarrier {
    fanotify: Fanotify,
    /// Becomes readable when an event is pending.
    ready: AsyncFd<OwnedFd>,
}

impl FileOpenBarrier {
    /// Watches a directory and its entries. This process must not open them, or it blocks itself.
    pub(crate) fn new(dir: &Path) -> anyhow::Result<Self> {
        let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK;
        let event_flags = EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC;
        let fanotify = Fanotify::init(flags, event_flags).context("fanotify, which needs root")?;
        let opens = MaskFlags::FAN_OPEN_PERM | MaskFlags::FAN_EVENT_ON_CHILD | MaskFlags::FAN_ONDIR;
        fanotify.mark(MarkFlags::FAN_MARK_ADD, opens, AT_FDCWD, Some(dir))?;
        #[expect(
            deprecated,
            reason = "the replacement is unsafe, and an `OwnedFd` satisfies its requirement"
        )]
        let ready = AsyncFd::new(fanotify.as_fd().try_clone_to_owned()?)?;
        Ok(Self { fanotify, ready })
    }

    /// Waits until a file whose name matches is opened, and blocks that call. Other calls proceed.
    pub(crate) async fn hold(&self, matches: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        loop {
            let mut ready = self.ready.readable().await?;
            let events = match self.fanotify.read_events() {
                Ok(events) => events,
                Err(Errno::EAGAIN) => {
                    ready.clear_ready();
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            let mut is_held = false;
            for event in &events {
                if matches(&name(event)?) {
                    is_held = true;
                } else if let Some(file) = event.fd() {
                    let pass = FanotifyResponse::new(file, Response::FAN_ALLOW);
                    self.fanotify.write_response(pass)?;
                }
            }
            if is_held {
                return Ok(());
            }
        }
    }
}

/// Returns the name of the file that is being opened.
fn name(event: &FanotifyEvent) -> anyhow::Result<String> {
    let file = event.fd().context("the fanotify queue overflowed")?;
    let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    Ok(path
        .file_name()
        .context("the path has no file name")?
        .to_string_lossy()
        .into_owned())
}
