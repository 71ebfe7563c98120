//! Performs the I/O that the [`WalCore`] requests.
//!
//! The same [`WalDriver`] runs on a thread in production, as a task in simulations ([`WalDriver::run`]),
//! and step by step in tests ([`WalDriver::turn`]). In production, a second thread creates, recycles
//! and removes files; otherwise the driver does that inline.

use std::collections::BTreeMap;
use std::io;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, RwLock};
use pyramid_protocol::LogId;
use pyramid_telemetry::health::{HEARTBEAT_INTERVAL, HeartbeatCounter};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

use crate::core::{CoreInput, FlushResult, QueuedFrame, WalCore};
use crate::disk::{self, Disk, File};
use crate::files::{FileOperation, FileOperationKind, FileOperationResult, FillMode};
use crate::log::LogicalLog;
use crate::segment::{self, io_error};
use crate::types::{AvailableSpace, Callback, Config, FatalError};

/// The state that the handle and the driver share.
#[derive(Debug)]
pub(crate) struct WalShared {
    pub(crate) config: Config,
    pub(crate) seed: u32,
    pub(crate) inner: Mutex<WalState>,
    /// Wakes a driver that runs on a thread.
    wake: Condvar,
    /// Wakes a driver that runs as a task.
    notify: Notify,
    pub(crate) files: RwLock<BTreeMap<u64, Arc<dyn File>>>,
    pub(crate) flushed: watch::Sender<Option<LogId>>,
    /// The LSN below which the log is durable.
    pub(crate) flushed_lsn: AtomicU64,
    pub(crate) fatal: watch::Sender<Option<FatalError>>,
    pub(crate) log_bytes: AtomicU64,
    pub(crate) used_bytes: AtomicU64,
    pub(crate) oldest_stored_index: AtomicU64,
    pub(crate) is_disk_full: AtomicBool,
    pub(crate) lacks_space: AtomicBool,
    /// The free space in the log. Watchers are notified only when it grows or its exhaustion
    /// changes.
    pub(crate) space: watch::Sender<AvailableSpace>,
    /// Throttles the thread that fills spares.
    throttle: FillThrottle,
    /// The heartbeat of the WAL thread, which also beats while idle.
    pub(crate) heartbeat: HeartbeatCounter,
}

/// The log and its queue, under one lock so that both have the same order.
///
/// The queue is unbounded. Its entries are shared with the cache, and the proposer limits the bytes
/// in flight.
pub(crate) struct WalState {
    pub(crate) log: LogicalLog,
    pub(crate) items: Vec<QueuedFrame>,
    /// The callbacks of requests that are not durable yet, oldest first.
    pub(crate) callbacks: Vec<(u64, Callback)>,
    pub(crate) sequence: u64,
    /// The pending calls of [`Wal::release_space`](crate::Wal::release_space).
    pub(crate) space_requests: Vec<oneshot::Sender<bool>>,
    /// The target of [`Wal::scrub`](crate::Wal::scrub).
    pub(crate) scrub_target: Option<u64>,
    /// The target that was last passed to the core.
    scrub_delivered: Option<u64>,
    file_result: Option<(u64, FileOperationResult)>,
    pub(crate) is_stopping: bool,
    /// Whether [`CoreInput::Stop`] has been passed to the core.
    stop_delivered: bool,
    /// The time, relative to the open, at which the WAL thread wakes up on its own.
    wakes_at: Duration,
    /// Whether the driver has exited, so that requests must be rejected.
    pub(crate) is_closed: bool,
}

impl std::fmt::Debug for WalState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WalState")
            .field("log", &self.log)
            .field("items", &self.items.len())
            .finish()
    }
}

impl WalShared {
    /// Publishes the size of the log from the LSN `needed_from` on.
    pub(crate) fn set_usage(&self, core: &WalCore, needed_from: u64) {
        self.log_bytes
            .store(core.log_bytes(needed_from), Ordering::Relaxed);
        self.used_bytes
            .store(core.used_bytes(needed_from), Ordering::Relaxed);
    }

    pub(crate) fn new(
        config: Config,
        seed: u32,
        log: LogicalLog,
        files: BTreeMap<u64, Arc<dyn File>>,
    ) -> Self {
        let last = log.last();
        Self {
            config,
            seed,
            inner: Mutex::new(WalState {
                log,
                items: Vec::new(),
                callbacks: Vec::new(),
                sequence: 0,
                space_requests: Vec::new(),
                scrub_target: None,
                scrub_delivered: None,
                file_result: None,
                is_stopping: false,
                stop_delivered: false,
                wakes_at: Duration::ZERO,
                is_closed: false,
            }),
            wake: Condvar::new(),
            notify: Notify::new(),
            files: RwLock::new(files),
            flushed: watch::Sender::new(last),
            flushed_lsn: AtomicU64::new(0),
            fatal: watch::Sender::new(None),
            log_bytes: AtomicU64::new(0),
            used_bytes: AtomicU64::new(0),
            oldest_stored_index: AtomicU64::new(0),
            is_disk_full: AtomicBool::new(false),
            lacks_space: AtomicBool::new(false),
            space: watch::Sender::default(),
            throttle: FillThrottle::default(),
            heartbeat: HeartbeatCounter::default(),
        }
    }

    pub(crate) fn wake(&self) {
        self.wake.notify_one();
        self.notify.notify_one();
    }

    /// Makes a sleeping WAL thread wake up no later than `at`, after a turn on another thread.
    fn wake_by(&self, at: Option<Duration>) {
        let mut inner = self.inner.lock();
        if let Some(at) = at.filter(|at| *at < inner.wakes_at) {
            inner.wakes_at = at;
            drop(inner);
            self.wake();
        }
    }

    pub(crate) fn file(&self, start_lsn: u64) -> Option<Arc<dyn File>> {
        self.files.read().get(&start_lsn).cloned()
    }
}

/// The state of the driver after a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnOutcome {
    /// The driver is idle until the next request, or until this time since the open.
    Idle(Option<Duration>),
    /// The log has stopped or failed, and there are no more turns.
    Stopped,
}

/// Where file operations run.
#[derive(Debug)]
pub(crate) enum FileWorker {
    /// The driver runs them during its turn.
    Inline,
    /// The driver sends them to a dedicated thread.
    Thread(SyncSender<FileOperation>),
}

/// Writes the log's blocks and completes its requests.
#[derive(Debug)]
pub struct WalDriver {
    core: WalCore,
    shared: Arc<WalShared>,
    disk: Arc<dyn Disk>,
    file_worker: FileWorker,
    /// The requests to release space that were passed to the core.
    space_requests: Vec<oneshot::Sender<bool>>,
    opened_at: Instant,
    is_closed: bool,
}

impl WalDriver {
    pub(crate) fn new(core: WalCore, shared: Arc<WalShared>, disk: Arc<dyn Disk>) -> Self {
        Self {
            core,
            shared,
            disk,
            file_worker: FileWorker::Inline,
            space_requests: Vec::new(),
            opened_at: Instant::now(),
            is_closed: false,
        }
    }

    /// Returns the time since the open.
    fn now(&self) -> Duration {
        self.opened_at.elapsed()
    }

    /// Takes a turn on the runtime's clock.
    pub(crate) fn turn_now(&mut self) -> TurnOutcome {
        let opened_at = self.opened_at;
        self.turn_with_clock(|| opened_at.elapsed())
    }

    /// Takes a turn during which the time since the open stays at `now`.
    pub fn turn(&mut self, now: Duration) -> TurnOutcome {
        self.turn_with_clock(|| now)
    }

    /// Writes and syncs blocks, and runs the callbacks of their requests, until no work remains.
    /// `clock` returns the time since the open. It is read for every step, because a sync can take
    /// longer than the delays that start at its end.
    pub fn turn_with_clock(&mut self, clock: impl Fn() -> Duration) -> TurnOutcome {
        if self.is_closed {
            return TurnOutcome::Stopped;
        }
        self.shared.heartbeat.beat();
        let mut input = self.next_input();
        loop {
            let output = self.core.step(input, clock());
            self.report_space();
            self.shared
                .oldest_stored_index
                .store(self.core.oldest_stored_index(), Ordering::Release);
            if let Some(flushed) = output.flushed {
                for (_, on_flushed) in self.mark_durable(flushed) {
                    on_flushed(Ok(()));
                }
            }
            if let Some(fatal) = &output.fatal {
                return self.close(Some(fatal));
            }
            if let Some(work) = output.file_operation {
                self.start_file_operation(work);
            }
            let Some(write) = output.write else {
                if output.stopped {
                    return self.close(None);
                }
                input = self.next_input();
                if matches!(&input, CoreInput::Queue(items) if items.is_empty()) {
                    self.shared.wake_by(output.wake_at);
                    return TurnOutcome::Idle(output.wake_at);
                }
                continue;
            };
            let path = segment::segment_path(write.start_lsn);
            let result = self
                .open_segment(&path, write.start_lsn, write.spare)
                .and_then(|file| {
                    file.write_at(&write.block, write.at)
                        .map_err(io_error("write", &path))?;
                    file.sync().map_err(io_error("sync", &path))
                });
            // Under sustained load, a turn never returns.
            self.shared.heartbeat.beat();
            // Queue the requests that arrived during the flush before the next block is built.
            let queued = self.next_input();
            let during_write = self.core.step(queued, clock());
            if let Some(fatal) = &during_write.fatal {
                return self.close(Some(fatal));
            }
            if let Some(work) = during_write.file_operation {
                self.start_file_operation(work);
            }
            input = if is_disk_full(&result) {
                CoreInput::DiskFull(write)
            } else {
                CoreInput::Written {
                    result,
                    buffer: write.block,
                }
            };
        }
    }

    /// Runs the driver as a task until the log stops or fails. This is meant for simulations,
    /// because it blocks on the disk.
    ///
    /// Disk operations take no time on a paused clock, so the driver sleeps for `flush_time` before
    /// each turn. Requests that arrive during the sleep share a block.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped between two turns, queued requests are not written.
    pub async fn run(mut self, flush_time: Duration) {
        loop {
            if !flush_time.is_zero() {
                tokio::time::sleep(flush_time).await;
            }
            self.disk.resumed().await;
            let shared = Arc::clone(&self.shared);
            match self.turn_now() {
                TurnOutcome::Stopped => return,
                TurnOutcome::Idle(None) => shared.notify.notified().await,
                TurnOutcome::Idle(Some(at)) => {
                    let wake =
                        tokio::time::timeout_at(self.opened_at + at, shared.notify.notified());
                    // Either a request or the timeout starts the next turn.
                    wake.await.ok();
                }
            }
        }
    }

    /// Takes the next pending event.
    fn next_input(&mut self) -> CoreInput {
        let mut inner = self.shared.inner.lock();
        if let Some((number, result)) = inner.file_result.take() {
            return CoreInput::FileOperationDone { number, result };
        }
        if !inner.space_requests.is_empty() {
            self.space_requests.append(&mut inner.space_requests);
            return CoreInput::ReleaseSpace;
        }
        if inner.scrub_delivered != inner.scrub_target {
            inner.scrub_delivered = inner.scrub_target;
            return CoreInput::Scrub(inner.scrub_target);
        }
        let items = mem::take(&mut inner.items);
        if items.is_empty() && inner.is_stopping && !inner.stop_delivered {
            inner.stop_delivered = true;
            return CoreInput::Stop;
        }
        CoreInput::Queue(items)
    }

    /// Publishes the free space, and answers the requests to release some.
    fn report_space(&mut self) {
        let is_disk_full = self.core.is_disk_full();
        self.shared
            .is_disk_full
            .store(is_disk_full, Ordering::Relaxed);
        self.shared
            .lacks_space
            .store(self.core.lacks_space(), Ordering::Relaxed);
        self.shared.throttle.set_mode(self.core.fill_mode());
        self.shared.space.send_if_modified(|space| {
            let before = mem::replace(space, self.core.space());
            space.bytes > before.bytes
                || space.append_bytes > before.append_bytes
                || space.is_exhausted != before.is_exhausted
        });
        if let Some(released) = self.core.has_released_space() {
            for request in self.space_requests.drain(..) {
                // The caller may have stopped waiting.
                request.send(released).ok();
            }
        }
    }

    /// Advances the durable end of the log, and returns the callbacks that are now due.
    fn mark_durable(&self, flushed: FlushResult) -> Vec<(u64, Callback)> {
        let mut durable = Vec::new();
        {
            let mut inner = self.shared.inner.lock();
            if let Some(sample) = flushed.sample() {
                inner
                    .log
                    .index_block(sample, self.shared.config.segment_bytes);
            }
            if let Some(purged) = flushed.purged {
                inner.log.prune_terms(purged.saturating_add(1));
            }
            if let Some(sequence) = flushed.sequence {
                inner.log.flushed(sequence);
                let count = inner.callbacks.partition_point(|(at, _)| *at <= sequence);
                durable.extend(inner.callbacks.drain(..count));
            }
            self.shared.set_usage(&self.core, inner.log.needed_from());
        }
        self.shared
            .flushed_lsn
            .store(flushed.end_lsn, Ordering::Release);
        self.shared
            .flushed
            .send_if_modified(|last| mem::replace(last, flushed.last) != flushed.last);
        durable
    }

    /// Returns the file of a segment. If the segment is new, `spare` is renamed to it first.
    fn open_segment(
        &self,
        path: &str,
        start_lsn: u64,
        spare: Option<u64>,
    ) -> Result<Arc<dyn File>, FatalError> {
        if let Some(spare) = spare {
            segment::activate(self.disk.as_ref(), spare, start_lsn)?;
            let file = self.disk.open(path).map_err(io_error("open", path))?;
            self.shared.files.write().insert(start_lsn, file);
        }
        let missing = || io_error("open", path)(io::ErrorKind::NotFound.into());
        self.shared.file(start_lsn).ok_or_else(missing)
    }

    fn start_file_operation(&self, work: FileOperation) {
        if let Some(start_lsn) = work.kind.segment() {
            // Concurrent readers detect the reuse of the file from the block headers.
            self.shared.files.write().remove(&start_lsn);
        }
        match &self.file_worker {
            FileWorker::Inline => {
                let result = run_file_operation(&self.disk, &self.shared.config, work, &mut || {
                    FillMode::Urgent
                });
                self.shared.inner.lock().file_result = Some((work.number, result));
            }
            FileWorker::Thread(sender) => {
                // The mode may still be that of the previous spare.
                self.shared.throttle.set_mode(self.core.fill_mode());
                // The core requests one operation at a time, so the channel has capacity. The
                // thread exits early only by panicking, which terminates the process.
                sender.try_send(work).ok();
            }
        }
    }

    /// Stops the log and its threads, and fails all outstanding requests.
    fn close(&mut self, fatal: Option<&FatalError>) -> TurnOutcome {
        self.is_closed = true;
        // Shutdown waits for the file thread, so stop throttling it. It exits with its channel.
        self.shared.throttle.set_mode(FillMode::Urgent);
        self.file_worker = FileWorker::Inline;
        let mut inner = self.shared.inner.lock();
        inner.is_closed = true;
        inner.items.clear();
        inner.space_requests.clear();
        let callbacks = mem::take(&mut inner.callbacks);
        drop(inner);
        self.space_requests.clear();
        if let Some(fatal) = fatal {
            self.shared.fatal.send_replace(Some(fatal.clone()));
        }
        for (_, callback) in callbacks {
            let stopped = || io::Error::other("the write-ahead log has stopped");
            callback(Err(fatal.map_or_else(stopped, |fatal| fatal.clone().into())));
        }
        self.shared.wake();
        TurnOutcome::Stopped
    }
}

impl Drop for WalDriver {
    fn drop(&mut self) {
        self.close(None);
    }
}

/// Returns whether a write failed on a full disk and may be retried.
fn is_disk_full(result: &Result<(), FatalError>) -> bool {
    let Err(FatalError::Io {
        action,
        path,
        source,
    }) = result
    else {
        return false;
    };
    let is_full = disk::is_full(source);
    if is_full {
        tracing::warn!(
            action,
            path,
            "no disk space for the write-ahead log; refusing appends"
        );
    }
    is_full
}

pub(crate) fn run_file_operation(
    disk: &Arc<dyn Disk>,
    config: &Config,
    work: FileOperation,
    pause: &mut dyn FnMut() -> FillMode,
) -> FileOperationResult {
    let FileOperation { number, kind } = work;
    let done = match kind {
        FileOperationKind::Fill => {
            segment::create_spare(disk.as_ref(), number, config.segment_bytes, pause)
        }
        FileOperationKind::Recycle(start_lsn) => segment::recycle(disk.as_ref(), start_lsn, number),
        FileOperationKind::Remove(start_lsn) => {
            segment::remove(disk.as_ref(), &segment::segment_path(start_lsn))
        }
        FileOperationKind::RemoveSpare => {
            segment::remove(disk.as_ref(), &segment::spare_path(number))
        }
        FileOperationKind::Discard => segment::discard(disk.as_ref(), number),
    };
    match done {
        Ok(()) => FileOperationResult::Ready,
        Err(FatalError::Io {
            action,
            path,
            source,
        }) if disk::is_full(&source) => {
            tracing::warn!(action, path, "no disk space for the next log segment");
            FileOperationResult::DiskFull
        }
        Err(fatal) => FileOperationResult::Failed(fatal),
    }
}

/// A driver that the WAL thread shares with appending threads. The lock holder runs the driver.
///
/// A small append is faster on the caller's thread, because the round trip to the WAL thread takes
/// longer than the disk write.
pub(crate) type SharedDriver = Arc<Mutex<WalDriver>>;

/// Starts the WAL thread and the file thread. They exit when the log stops or fails.
pub(crate) fn start(mut driver: WalDriver) -> io::Result<(SharedDriver, Vec<JoinHandle<()>>)> {
    let (sender, receiver) = mpsc::sync_channel(1);
    driver.file_worker = FileWorker::Thread(sender);
    let shared = Arc::clone(&driver.shared);
    let disk = Arc::clone(&driver.disk);
    let files = std::thread::Builder::new()
        .name("wal-files".to_owned())
        .spawn(move || {
            while let Ok(work) = receiver.recv() {
                let mut started = Instant::now();
                let result = run_file_operation(&disk, &shared.config, work, &mut || {
                    let mode = shared.throttle.pause(started.elapsed());
                    started = Instant::now();
                    mode
                });
                shared.inner.lock().file_result = Some((work.number, result));
                shared.wake();
            }
        })?;
    let shared = Arc::clone(&driver.shared);
    let driver = Arc::new(Mutex::new(driver));
    let clone = Arc::clone(&driver);
    let run = move || run_wal_thread(&clone, &shared);
    let writer = std::thread::Builder::new()
        .name("wal".to_owned())
        .spawn(run)?;
    Ok((driver, vec![writer, files]))
}

/// Takes a turn whenever there is work, until the log stops or fails.
fn run_wal_thread(driver: &Mutex<WalDriver>, shared: &WalShared) {
    loop {
        let mut driver = driver.lock();
        let TurnOutcome::Idle(wake_at) = driver.turn_now() else {
            return;
        };
        // An idle thread still wakes up periodically for its heartbeat.
        let now = driver.now();
        let wait = wake_at.map_or(HEARTBEAT_INTERVAL, |at| {
            at.saturating_sub(now).min(HEARTBEAT_INTERVAL)
        });
        let mut inner = shared.inner.lock();
        inner.wakes_at = now + wait;
        // Unlock only now, so that the next lock holder can move the wake-up time forward.
        drop(driver);
        let is_quiet = |inner: &mut WalState| {
            inner.items.is_empty()
                && inner.space_requests.is_empty()
                && inner.file_result.is_none()
                && inner.scrub_delivered == inner.scrub_target
                && (!inner.is_stopping || inner.stop_delivered)
                && inner.wakes_at == now + wait
                && !inner.is_closed
        };
        shared.wake.wait_while_for(&mut inner, is_quiet, wait);
    }
}

/// After each piece, the file thread pauses for this multiple of the time that the piece took.
const PAUSE_FACTOR: u32 = 16;

/// Limits how fast spares are filled. Unthrottled filling saturates the disk, which made appends
/// ten times slower in measurements.
#[derive(Debug, Default)]
struct FillThrottle {
    mode: Mutex<FillMode>,
    changed: Condvar,
}

impl FillThrottle {
    fn set_mode(&self, mode: FillMode) {
        if mem::replace(&mut *self.mode.lock(), mode) != mode {
            self.changed.notify_all();
        }
    }

    /// Pauses after a piece that needed `took`, while filling is throttled. Returns the mode.
    fn pause(&self, took: Duration) -> FillMode {
        let mut mode = self.mode.lock();
        let is_throttled = |mode: &mut FillMode| *mode == FillMode::Throttled;
        self.changed
            .wait_while_for(&mut mode, is_throttled, took * PAUSE_FACTOR);
        *mode
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_ends_when_the_file_becomes_urgent() {
        let throttle = FillThrottle::default();
        std::thread::scope(|scope| {
            let paused = scope.spawn(|| throttle.pause(Duration::from_secs(3600)));
            throttle.set_mode(FillMode::Urgent);
            assert_eq!(paused.join().unwrap(), FillMode::Urgent);
        });
        throttle.set_mode(FillMode::Allocate);
        assert_eq!(
            throttle.pause(Duration::from_secs(3600)),
            FillMode::Allocate
        );
        throttle.set_mode(FillMode::Throttled);
        assert_eq!(throttle.pause(Duration::ZERO), FillMode::Throttled);
    }
}
