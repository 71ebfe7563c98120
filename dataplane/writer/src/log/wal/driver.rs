//! Performs the I/O that the [`Core`] requests.
//!
//! The same [`Driver`] runs on a thread in production, as a task in simulations ([`Driver::run`]),
//! and step by step in tests ([`Driver::turn`]). In production, a second thread creates, recycles
//! and removes files; otherwise the driver does that inline.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock, TryLockError};
use std::thread::JoinHandle;
use std::time::Duration;

use pyramid_telemetry::health::{HEARTBEAT_INTERVAL, Pulse};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

use crate::log::disk::{self, Disk, File};
use crate::log::wal::core::{Core, Flushed, Input, Item, Write};
use crate::log::wal::files::{FileWork, FileWorkKind, SpareResult};
use crate::log::wal::log::Log;
use crate::log::wal::{Callback, Config, Fatal, LogId, Room, segment};

/// The state that the handle and the driver share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) seed: u32,
    inner: Mutex<Inner>,
    /// Wakes a driver that runs on a thread.
    wake: Condvar,
    /// Wakes a driver that runs as a task.
    notify: Notify,
    pub(crate) files: RwLock<BTreeMap<u64, Arc<dyn File>>>,
    pub(crate) flushed: watch::Sender<Option<LogId>>,
    /// The LSN below which the log is durable.
    pub(crate) flushed_lsn: AtomicU64,
    pub(crate) fatal: watch::Sender<Option<Fatal>>,
    pub(crate) used_bytes: AtomicU64,
    pub(crate) is_short_of_room: AtomicBool,
    /// Notifies only when the space grows or its exhaustion changes.
    pub(crate) room: watch::Sender<Room>,
    /// Throttles the thread that fills spares.
    pace: Pace,
    /// The heartbeat of the WAL thread, which also beats while idle.
    pub(crate) pulse: Pulse,
}

/// The log and its queue, under one lock so that both have the same order.
///
/// The queue is unbounded. Its entries are shared with the cache, and the proposer limits the bytes
/// in flight.
pub(crate) struct Inner {
    pub(crate) log: Log,
    pub(crate) items: Vec<Item>,
    pub(crate) callbacks: Vec<(u64, Callback)>,
    pub(crate) sequence: u64,
    /// The pending calls of [`Wal::release_space`](crate::log::wal::Wal::release_space).
    pub(crate) room_requests: Vec<oneshot::Sender<bool>>,
    spare: Option<(u64, SpareResult)>,
    pub(crate) is_stopping: bool,
    /// Whether [`Input::Stop`] has been passed to the core.
    stop_was_told: bool,
    /// The time, relative to the open, at which the WAL thread wakes up on its own.
    looks_at: Duration,
    /// Whether the driver has exited, so that requests must be rejected.
    pub(crate) is_closed: bool,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner").field("log", &self.log).field("items", &self.items.len()).finish()
    }
}

impl Shared {
    pub(crate) fn new(
        config: Config,
        seed: u32,
        log: Log,
        files: BTreeMap<u64, Arc<dyn File>>,
    ) -> Self {
        let last = log.last();
        Self {
            config,
            seed,
            inner: Mutex::new(Inner {
                log,
                items: Vec::new(),
                callbacks: Vec::new(),
                sequence: 0,
                room_requests: Vec::new(),
                spare: None,
                is_stopping: false,
                stop_was_told: false,
                looks_at: Duration::ZERO,
                is_closed: false,
            }),
            wake: Condvar::new(),
            notify: Notify::new(),
            files: RwLock::new(files),
            flushed: watch::Sender::new(last),
            flushed_lsn: AtomicU64::new(0),
            fatal: watch::Sender::new(None),
            used_bytes: AtomicU64::new(0),
            is_short_of_room: AtomicBool::new(false),
            room: watch::Sender::default(),
            pace: Pace::default(),
            pulse: Pulse::default(),
        }
    }

    pub(crate) fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn wake(&self) {
        self.wake.notify_one();
        self.notify.notify_one();
    }

    pub(crate) fn file(&self, start_lsn: u64) -> Option<Arc<dyn File>> {
        self.files.read().unwrap_or_else(PoisonError::into_inner).get(&start_lsn).cloned()
    }
}

/// The state of the driver after a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// The driver is idle until the next request, or until this time since the open.
    Idle(Option<Duration>),
    /// The log has stopped or failed, and there are no more turns.
    Stopped,
}

/// Where file operations run.
#[derive(Debug)]
pub(crate) enum FileWorker {
    /// The driver runs them during its turn.
    Here,
    /// The driver sends them to a dedicated thread.
    Thread(SyncSender<FileWork>),
}

/// Writes the log's blocks and completes its requests.
#[derive(Debug)]
pub struct Driver {
    core: Core,
    shared: Arc<Shared>,
    disk: Arc<dyn Disk>,
    file_worker: FileWorker,
    callbacks: Callbacks,
    /// The requests to release space that were passed to the core.
    room_requests: Vec<oneshot::Sender<bool>>,
    opened_at: Instant,
}

/// The callbacks of requests that are not durable yet, oldest first.
#[derive(Default)]
struct Callbacks(VecDeque<(u64, Callback)>);

impl std::fmt::Debug for Callbacks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} callbacks", self.0.len())
    }
}

impl Driver {
    pub(crate) fn new(core: Core, shared: Arc<Shared>, disk: Arc<dyn Disk>) -> Self {
        Self {
            core,
            shared,
            disk,
            file_worker: FileWorker::Here,
            callbacks: Callbacks::default(),
            room_requests: Vec::new(),
            opened_at: Instant::now(),
        }
    }

    /// Writes until no work remains at `now`, the time since the open.
    pub fn turn(&mut self, now: Duration) -> Turn {
        self.shared.pulse.beat();
        let mut input = self.queued();
        loop {
            let output = self.core.step(input, now);
            self.publish(output.flushed);
            if let Some(fatal) = output.fatal {
                self.fail(&fatal);
                return Turn::Stopped;
            }
            if let Some(work) = output.file_work {
                self.begin_work(work);
            }
            if let Some(write) = output.write {
                let result = self.write(&write);
                // Under sustained load, a turn never returns.
                self.shared.pulse.beat();
                // Queue the requests that arrived during the flush before the next block is built.
                let queued = self.queued();
                let taken = self.core.step(queued, now);
                if let Some(fatal) = taken.fatal {
                    self.fail(&fatal);
                    return Turn::Stopped;
                }
                if let Some(work) = taken.file_work {
                    self.begin_work(work);
                }
                input = if found_no_room(&result) {
                    Input::Refused(write)
                } else {
                    Input::Written { result, buffer: write.block }
                };
            } else if output.stopped {
                self.close();
                return Turn::Stopped;
            } else {
                input = self.queued();
                if matches!(&input, Input::Queue(items) if items.is_empty()) {
                    return Turn::Idle(output.wake_at);
                }
            }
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
    pub async fn run(mut self, flush_takes: Duration) {
        loop {
            if !flush_takes.is_zero() {
                tokio::time::sleep(flush_takes).await;
            }
            self.disk.resumed().await;
            let notified = Arc::clone(&self.shared);
            match self.turn(self.opened_at.elapsed()) {
                Turn::Stopped => return,
                Turn::Idle(None) => notified.notify.notified().await,
                Turn::Idle(Some(at)) => {
                    let wake =
                        tokio::time::timeout_at(self.opened_at + at, notified.notify.notified());
                    // Either a request or the timeout starts the next turn.
                    wake.await.ok();
                }
            }
        }
    }

    /// Takes the next pending event.
    fn queued(&mut self) -> Input {
        let mut inner = self.shared.inner();
        if let Some((number, result)) = inner.spare.take() {
            return Input::Spare { number, result };
        }
        if !inner.room_requests.is_empty() {
            self.room_requests.append(&mut inner.room_requests);
            return Input::GiveRoom;
        }
        let callbacks = std::mem::take(&mut inner.callbacks);
        self.callbacks.0.extend(callbacks);
        let items = std::mem::take(&mut inner.items);
        if items.is_empty() && inner.is_stopping && !inner.stop_was_told {
            inner.stop_was_told = true;
            return Input::Stop;
        }
        Input::Queue(items)
    }

    fn publish(&mut self, flushed: Option<Flushed>) {
        self.shared.is_short_of_room.store(self.core.is_short_of_room(), Ordering::Relaxed);
        self.shared.pace.hurry(self.core.waits_for_files());
        self.shared.room.send_if_modified(|room| {
            let before = std::mem::replace(room, self.core.room());
            room.bytes > before.bytes
                || room.append_bytes > before.append_bytes
                || room.is_last != before.is_last
        });
        if let Some(has_given) = self.core.has_given_room() {
            for request in self.room_requests.drain(..) {
                // The caller may have stopped waiting.
                request.send(has_given).ok();
            }
        }
        let Some(flushed) = flushed else { return };
        {
            let mut inner = self.shared.inner();
            match flushed.sample() {
                Some(head) if head.lsn.is_multiple_of(self.shared.config.segment_bytes) => {
                    inner.log.sample_head(head);
                }
                Some(sample) => inner.log.sample(sample),
                None => {}
            }
            if let Some(sequence) = flushed.sequence {
                inner.log.flushed(sequence);
            }
            let used_bytes = self.core.used_bytes(inner.log.needed_from());
            self.shared.used_bytes.store(used_bytes, Ordering::Relaxed);
        }
        self.shared.flushed_lsn.store(flushed.end_lsn, Ordering::Release);
        self.shared.flushed.send_if_modified(|last| {
            let is_new = *last != flushed.last;
            *last = flushed.last;
            is_new
        });
        let Some(sequence) = flushed.sequence else { return };
        while self.callbacks.0.front().is_some_and(|(waiting, _)| *waiting <= sequence) {
            if let Some((_, callback)) = self.callbacks.0.pop_front() {
                callback(Ok(()));
            }
        }
    }

    fn write(&self, write: &Write) -> Result<(), Fatal> {
        let path = segment::segment_path(write.start_lsn);
        let failed = |action, path: &str| {
            let path = path.to_owned();
            move |source: io::Error| Fatal::Io { action, path, source: Arc::new(source) }
        };
        if let Some(spare) = write.spare {
            segment::begin(self.disk.as_ref(), spare, write.start_lsn)?;
            let file = self.disk.open(&path).map_err(failed("open", &path))?;
            let mut files = self.shared.files.write().unwrap_or_else(PoisonError::into_inner);
            files.insert(write.start_lsn, file);
        }
        let file = self
            .shared
            .file(write.start_lsn)
            .ok_or_else(|| failed("open", &path)(io::Error::from(io::ErrorKind::NotFound)))?;
        file.write_at(&write.block, write.at).map_err(failed("write", &path))?;
        file.sync().map_err(failed("sync", &path))
    }

    fn begin_work(&self, work: FileWork) {
        if let Some(start_lsn) = work.kind.segment() {
            // Concurrent readers detect the reuse of the file from the block headers.
            self.shared.files.write().unwrap_or_else(PoisonError::into_inner).remove(&start_lsn);
        }
        match &self.file_worker {
            FileWorker::Here => {
                let result = do_work(&self.disk, &self.shared.config, work, &mut || true);
                self.shared.inner().spare = Some((work.number, result));
            }
            FileWorker::Thread(works) => {
                // The core requests one operation at a time, so the channel has capacity. The
                // thread exits early only by panicking, which terminates the process.
                works.try_send(work).ok();
            }
        }
    }

    /// Stops the log and fails all outstanding requests.
    fn fail(&mut self, fatal: &Fatal) {
        self.close();
        self.shared.fatal.send_replace(Some(fatal.clone()));
        for (_, callback) in std::mem::take(&mut self.callbacks.0) {
            callback(Err(fatal.clone().into()));
        }
    }

    fn close(&mut self) {
        // Shutdown waits for the file thread, so stop throttling it.
        self.shared.pace.hurry(true);
        let mut inner = self.shared.inner();
        inner.is_closed = true;
        inner.items.clear();
        inner.room_requests.clear();
        let late = std::mem::take(&mut inner.callbacks);
        drop(inner);
        self.callbacks.0.extend(late);
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.close();
        for (_, callback) in std::mem::take(&mut self.callbacks.0) {
            callback(Err(io::Error::other("the log has stopped")));
        }
    }
}

/// Returns whether a write failed on a full disk and may be retried.
fn found_no_room(result: &Result<(), Fatal>) -> bool {
    let Err(Fatal::Io { action, path, source }) = result else { return false };
    let is_full = disk::is_full(source);
    if is_full {
        tracing::warn!(action, path, "no room to write the log; appends are refused");
    }
    is_full
}

pub(crate) fn do_work(
    disk: &Arc<dyn Disk>,
    config: &Config,
    work: FileWork,
    rest: &mut dyn FnMut() -> bool,
) -> SpareResult {
    let FileWork { number, kind } = work;
    let done = match kind {
        FileWorkKind::Fill => {
            segment::make_spare(disk.as_ref(), number, config.segment_bytes, rest)
        }
        FileWorkKind::Recycle(start_lsn) => segment::recycle(disk.as_ref(), start_lsn, number),
        FileWorkKind::Remove(start_lsn) => segment::remove(disk.as_ref(), start_lsn),
        FileWorkKind::Discard => segment::discard(disk.as_ref(), number),
    };
    match done {
        Ok(()) => SpareResult::Ready,
        Err(Fatal::Io { action, path, source }) if disk::is_full(&source) => {
            tracing::warn!(action, path, "no room for the next segment; appends are refused");
            SpareResult::NoRoom
        }
        Err(fatal) => SpareResult::Failed(fatal),
    }
}


/// A driver that the WAL thread shares with appending threads. The lock holder runs the driver, and
/// removes it once the log has stopped or failed.
///
/// A small append is faster on the caller's thread, because the round trip to the WAL thread takes
/// longer than the disk write.
#[derive(Clone, Debug)]
pub(crate) struct Seat(Arc<Mutex<Option<Driver>>>);

/// Starts the WAL thread and the file thread. They exit when the log stops or fails.
pub(crate) fn start(mut driver: Driver) -> io::Result<(Seat, Vec<JoinHandle<()>>)> {
    let (works, wanted) = mpsc::sync_channel(1);
    driver.file_worker = FileWorker::Thread(works);
    let (shared, disk) = (Arc::clone(&driver.shared), Arc::clone(&driver.disk));
    let files = std::thread::Builder::new().name("wal-files".to_owned()).spawn(move || {
        while let Ok(work) = wanted.recv() {
            let mut began = Instant::now();
            let result = do_work(&disk, &shared.config, work, &mut || {
                let is_waited_for = shared.pace.rest(began.elapsed());
                began = Instant::now();
                is_waited_for
            });
            shared.inner().spare = Some((work.number, result));
            shared.wake();
        }
    })?;
    let (shared, opened_at) = (Arc::clone(&driver.shared), driver.opened_at);
    let seat = Seat(Arc::new(Mutex::new(Some(driver))));
    let own = seat.clone();
    let run = move || own.run(&shared, opened_at);
    let writer = std::thread::Builder::new().name("wal".to_owned()).spawn(run)?;
    Ok((seat, vec![writer, files]))
}

impl Seat {
    fn run(&self, shared: &Shared, opened_at: Instant) {
        loop {
            let mut driver = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let Turn::Idle(wake_at) = drive(&mut driver) else { return };
            // An idle thread still wakes up periodically for its heartbeat.
            let now = opened_at.elapsed();
            let wait = wake_at
                .map_or(HEARTBEAT_INTERVAL, |at| at.saturating_sub(now).min(HEARTBEAT_INTERVAL));
            let mut inner = shared.inner();
            inner.looks_at = now + wait;
            // Unlock only now, so that the next lock holder can move the wake-up time forward.
            drop(driver);
            let is_quiet = |inner: &mut Inner| {
                inner.items.is_empty()
                    && inner.room_requests.is_empty()
                    && inner.spare.is_none()
                    && (!inner.is_stopping || inner.stop_was_told)
                    && inner.looks_at == now + wait
                    && !inner.is_closed
            };
            drop(
                shared
                    .wake
                    .wait_timeout_while(inner, wait, is_quiet)
                    .unwrap_or_else(PoisonError::into_inner),
            );
        }
    }

    /// Writes the queued requests on the calling thread. Returns `false` if another thread is
    /// writing or the log has stopped.
    pub(crate) fn turn(&self, shared: &Shared) -> bool {
        let mut driver = match self.0.try_lock() {
            Ok(driver) => driver,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return false,
        };
        match drive(&mut driver) {
            Turn::Stopped => false,
            Turn::Idle(wake_at) => {
                let mut inner = shared.inner();
                if let Some(at) = wake_at.filter(|at| *at < inner.looks_at) {
                    inner.looks_at = at;
                    drop(inner);
                    shared.wake();
                }
                true
            }
        }
    }
}

fn drive(seat: &mut Option<Driver>) -> Turn {
    let Some(driver) = seat else { return Turn::Stopped };
    let now: Duration = driver.opened_at.elapsed();
    let turn = driver.turn(now);
    if turn == Turn::Stopped {
        *seat = None;
    }
    turn
}


/// After each piece, the file thread pauses for this multiple of the time that the piece took.
const REST: u32 = 16;

#[derive(Debug, Default)]
struct Pace {
    hurries: Mutex<bool>,
    changed: Condvar,
}

impl Pace {
    /// Sets whether other work is waiting for the file that is being filled.
    fn hurry(&self, hurries: bool) {
        let mut now = self.hurries.lock().unwrap_or_else(PoisonError::into_inner);
        if *now != hurries {
            *now = hurries;
            self.changed.notify_all();
        }
    }

    /// Pauses after a piece that needed `took`, unless the file is urgent. Returns whether it is
    /// urgent.
    fn rest(&self, took: Duration) -> bool {
        let now = self.hurries.lock().unwrap_or_else(PoisonError::into_inner);
        let rest = self.changed.wait_timeout_while(now, took * REST, |hurries| !*hurries);
        *rest.unwrap_or_else(PoisonError::into_inner).0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rest_ends_when_somebody_waits_for_the_file() {
        let pace = Pace::default();
        std::thread::scope(|scope| {
            let resting = scope.spawn(|| pace.rest(Duration::from_secs(3600)));
            pace.hurry(true);
            assert!(resting.join().unwrap());
        });
        assert!(pace.rest(Duration::from_secs(3600)));
        pace.hurry(false);
        assert!(!pace.rest(Duration::ZERO));
    }
}
