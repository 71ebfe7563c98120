//! kill -9 of the Writer at moments that matter: while it puts an object, writes a checkpoint, or
//! gives files of its log back.
//!
//! Holds whoever opens a folder or a file of it, at that very moment.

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
use pyramid_e2e::check::Least;
use pyramid_e2e::fault_proxy::{Call, Side};
use pyramid_e2e::history::Fault;
use pyramid_e2e::load::PROGRESS_TIMEOUT;
use pyramid_e2e::process::wait_until;
use rand::RngExt;
use tokio::io::unix::AsyncFd;

use crate::run::{ORDERS, Run, Suite, count_of};
use crate::world::{Ground, World};

/// Kills of a run, unless the variable says otherwise.
const KILLS: u32 = 5;
const KILLS_VARIABLE: &str = "PYRAMID_KILLS";

/// The moments, in turns, and both sides of each in turns. A file of the log is given back only after
/// it was written full.
const MOMENTS: [Fault; 5] = [
    Fault::KillInUpload,
    Fault::KillInCheckpoint,
    Fault::KillInPurge,
    Fault::KillInUpload,
    Fault::KillInCheckpoint,
];

/// Of the next so many puts one is held.
const PUTS: RangeInclusive<u64> = 1..=5;

/// The folder of checkpoints, and the extension of an unfinished one.
const CHECKPOINTS: &str = "checkpoint";
const UNFINISHED: &str = ".tmp";

/// How the names of files of the log begin that hold nothing.
const SPARE: &str = "spare";

/// Checkpoints and snapshots are due after so long. Unit: milliseconds.
const CHUNK_AGE_MS: u64 = 1_000;

/// Few chunks, so that the log can soon be given back. Unit: bytes.
const CHUNK_BYTES: u64 = 2 << 20;

/// Large, so that files of the log are soon written full. Unit: bytes.
const VALUE_BYTES: Range<usize> = 4 << 10..24 << 10;

/// Records that may be sent at a time, and of the stream that may wait to be put.
const RECORDS: usize = 400;
const UNSHIPPED_MAX: u64 = 800;

/// So often as many are appended until the Writer is killed, at most: some gigabytes.
const PARTS_MAX: usize = 500;

/// Streams besides, so that there is something in a checkpoint.
const STREAMS: usize = 1_000;

#[tokio::test(flavor = "multi_thread")]
async fn nothing_acknowledged_is_lost_by_a_kill_at_the_worst_moments() {
    let kills = usize::try_from(count_of(KILLS_VARIABLE, KILLS)).unwrap();
    let moments = || MOMENTS.into_iter().cycle().take(kills);
    let mut faults = BTreeMap::new();
    for moment in moments() {
        *faults.entry(moment).or_default() += 1;
    }
    // So many records alone fill more chunks.
    let least = Least { acknowledged_records: 1_000, sealed_chunks: 5, faults };
    let mut suite = Suite::new("kills at chosen moments", least);
    let flags = vec![("--chunk-age-ms", CHUNK_AGE_MS), ("--chunk-bytes", CHUNK_BYTES)];
    suite.ground = Ground { has_bucket: true, flags, ..Ground::default() };
    suite.value_bytes = VALUE_BYTES;
    let kill_all = async |run: &mut Run| {
        run.world.put_streams((0..STREAMS).map(|number| format!("other-{number}"))).await?;
        for (number, moment) in moments().enumerate() {
            let side = if number.is_multiple_of(2) { Side::Before } else { Side::After };
            let killed = kill_at(run, moment, side).await;
            killed.with_context(|| format!("kill {number}, {moment:?}, {side:?}"))?;
            run.nobody_gave_up()?;
        }
        Ok(())
    };
    suite.judge(kill_all).await;
}

/// Kills the Writer at this moment, in which it stands still: the proxy or the kernel holds it.
async fn kill_at(run: &mut Run, moment: Fault, side: Side) -> anyhow::Result<()> {
    let proxy = &run.world.bucket.as_ref().context("objects lie in a bucket")?.proxy;
    if moment == Fault::KillInUpload {
        proxy.hold_call_at(Call::Put, run.rng.random_range(PUTS), side);
    }
    let gate = tokio::select! {
        biased;
        came = comes(&run.world, moment, side) => came?,
        ended = append_on(run) => { ended?; bail!("the moment did not come") }
    };
    let writer = run.world.running.writer.take().context("the Writer runs")?;
    let fault = run.recorder.fault_begin(moment);
    writer.kill().await?;
    drop(gate);
    run.recorder.fault_confirmed(fault, moment);
    proxy.release();
    run.world.start_writer().await?;
    run.recorder.fault_end(fault, moment);
    Ok(())
}

/// Appends go on, no faster than chunks are put: what is in none keeps the log. Ends when no moment
/// needs more.
async fn append_on(run: &Run) -> anyhow::Result<()> {
    for _ in 0..PARTS_MAX {
        run.load.allowance.add_permits(RECORDS);
        run.load.acknowledges(RECORDS as u64 / 2).await?;
        wait_until("chunks are put", PROGRESS_TIMEOUT, async || {
            let stream = run.world.stream(ORDERS).await;
            Ok(stream.is_ok_and(|info| info.next_offset - info.shipped_offset < UNSHIPPED_MAX))
        })
        .await?;
    }
    Ok(())
}

/// Returns as soon as the Writer is there; with what holds it there, if that is not the proxy.
async fn comes(world: &World, moment: Fault, side: Side) -> anyhow::Result<Option<Gate>> {
    if moment == Fault::KillInUpload {
        world.bucket.as_ref().context("objects lie in a bucket")?.proxy.held().await;
        return Ok(None);
    }
    if moment == Fault::KillInPurge {
        return Ok(Some(gives_back(&world.data().join("wal")).await?));
    }
    Ok(Some(writes_checkpoint(&world.data().join(CHECKPOINTS), side).await?))
}

/// Holds the Writer before it writes to the new file of a checkpoint, or after it has renamed the
/// file and before that is synced: it opens the folder for the sync.
async fn writes_checkpoint(folder: &Path, side: Side) -> anyhow::Result<Gate> {
    // It comes with the first checkpoint.
    wait_until("a checkpoint is written", PROGRESS_TIMEOUT, async || Ok(folder.exists())).await?;
    let gate = Gate::new(folder)?;
    let has_begun = Cell::new(false);
    gate.holds(|name| {
        let begins = name.ends_with(UNFINISHED);
        has_begun.set(has_begun.get() || begins);
        if side == Side::Before { begins } else { has_begun.get() && name == CHECKPOINTS }
    })
    .await?;
    Ok(gate)
}

/// Holds the Writer between giving back the oldest file of its log and syncing that: it opens the
/// folder for the sync.
async fn gives_back(log: &Path) -> anyhow::Result<Gate> {
    loop {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(log)? {
            files.push(entry?.file_name());
        }
        files.retain(|name| !name.to_string_lossy().starts_with(SPARE));
        let oldest = log.join(files.iter().min().context("the log has a file")?);
        let gate = Gate::new(log)?;
        // Else it has gone before anybody was asked.
        if oldest.exists() {
            gate.holds(|_| !oldest.exists()).await?;
            return Ok(gate);
        }
    }
}

/// Asked by the kernel before something is opened. When it goes, whoever it holds goes on.
pub(crate) struct Gate {
    fanotify: Fanotify,
    /// Tells when there is a question.
    ready: AsyncFd<OwnedFd>,
}

impl Gate {
    /// For the folder and all that is in it, from now on. Also this process is asked about: it must
    /// not open any of it.
    pub(crate) fn new(folder: &Path) -> anyhow::Result<Self> {
        let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK;
        let event_flags = EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC;
        let fanotify = Fanotify::init(flags, event_flags).context("fanotify, which needs root")?;
        let opens = MaskFlags::FAN_OPEN_PERM | MaskFlags::FAN_EVENT_ON_CHILD | MaskFlags::FAN_ONDIR;
        fanotify.mark(MarkFlags::FAN_MARK_ADD, opens, AT_FDCWD, Some(folder))?;
        #[expect(
            deprecated,
            reason = "its successor is unsafe, and an `OwnedFd` keeps the promise that it asks for"
        )]
        let ready = AsyncFd::new(fanotify.as_fd().try_clone_to_owned()?)?;
        Ok(Self { fanotify, ready })
    }

    /// Returns once somebody opens what has a name that is meant, and holds them. All others pass.
    pub(crate) async fn holds(&self, is_meant: impl Fn(&str) -> bool) -> anyhow::Result<()> {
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
                if is_meant(&name(event)?) {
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

/// The name of what is to be opened.
fn name(event: &FanotifyEvent) -> anyhow::Result<String> {
    let file = event.fd().context("more questions than the kernel keeps")?;
    let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    Ok(path.file_name().context("it has a name")?.to_string_lossy().into_owned())
}
