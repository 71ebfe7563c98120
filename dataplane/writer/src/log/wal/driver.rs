//! Carries out what the core decides.
//!
//! The same [`Driver`] runs on a thread in production, as a task in a
//! simulation ([`Driver::run`]) and step by step in tests ([`Driver::turn`]).
//! Files are made, recycled and removed on a thread of their own in production, else in the turn.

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

/// What the handle and the driver share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) seed: u32,
    inner: Mutex<Inner>,
    /// Wakes a driver that is a thread.
    wake: Condvar,
    /// Wakes a driver that is a task.
    notify: Notify,
    pub(crate) files: RwLock<BTreeMap<u64, Arc<dyn File>>>,
    pub(crate) flushed: watch::Sender<Option<LogId>>,
    /// All below is durable. Unit: bytes of log.
    pub(crate) flushed_lsn: AtomicU64,
    pub(crate) fatal: watch::Sender<Option<Fatal>>,
    pub(crate) used_bytes: AtomicU64,
    pub(crate) is_short_of_room: AtomicBool,
    /// Tells only when there is more of it, or no more will come.
    pub(crate) room: watch::Sender<Room>,
    /// Of the thread that fills files.
    pace: Pace,
    /// Of the thread that writes: beats when it is idle as well.
    pub(crate) pulse: Pulse,
}

/// Under one lock, so that the queue has the order of the log.
///
/// The queue has no bound of its own: its entries are the ones in the live
/// cache, and whoever proposes bounds the bytes in flight.
pub(crate) struct Inner {
    pub(crate) log: Log,
    pub(crate) items: Vec<Item>,
    pub(crate) callbacks: Vec<(u64, Callback)>,
    pub(crate) sequence: u64,
    /// Who waits for room on the volume, see [`Wal::give_room`](crate::log::wal::Wal::give_room).
    pub(crate) room_requests: Vec<oneshot::Sender<bool>>,
    spare: Option<(u64, SpareResult)>,
    pub(crate) is_stopping: bool,
    /// The driver knows that it is to stop.
    stop_was_told: bool,
    /// When the thread that drives looks again by itself. Unit: time since the open.
    looks_at: Duration,
    /// Nothing is taken any more.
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
        // A panic while it is held ends the process.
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

/// What a turn left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// Nothing to do until a request comes, or until this time since the open.
    Idle(Option<Duration>),
    /// The log has stopped or failed; there will be no more turns.
    Stopped,
}

/// Where files are made, recycled and removed.
#[derive(Debug)]
pub(crate) enum FileWorker {
    /// In the turn.
    Here,
    /// On the thread that takes these pieces of work.
    Thread(SyncSender<FileWork>),
}

/// The one that writes.
#[derive(Debug)]
pub struct Driver {
    core: Core,
    shared: Arc<Shared>,
    disk: Arc<dyn Disk>,
    file_worker: FileWorker,
    callbacks: Callbacks,
    /// Those that the core knows of.
    room_requests: Vec<oneshot::Sender<bool>>,
    opened_at: Instant,
}

/// Of requests that are not durable yet, oldest first.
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

    /// Writes until nothing is left to do at `now`, the time since the open.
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
                // Under load a turn has no end.
                self.shared.pulse.beat();
                // What came during the flush is in the queue before the next
                // block is built.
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

    /// Turns until the log stops or fails. For a simulation: it blocks while
    /// the disk does.
    ///
    /// On a clock that is stopped no time passes in the disk, so `flush_takes`
    /// passes before each turn: what comes meanwhile is written together.
    ///
    /// # Cancel safety
    ///
    /// Dropped between two turns, it leaves what is queued without an answer.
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
                    // Both a request and the end of the wait are a reason to go on.
                    wake.await.ok();
                }
            }
        }
    }

    /// Takes one thing that happened since the last look.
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
                // Who asked may have given up.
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
            // Whoever reads from it now finds out by its headers.
            self.shared.files.write().unwrap_or_else(PoisonError::into_inner).remove(&start_lsn);
        }
        match &self.file_worker {
            FileWorker::Here => {
                let result = do_work(&self.disk, &self.shared.config, work, &mut || true);
                self.shared.inner().spare = Some((work.number, result));
            }
            FileWorker::Thread(works) => {
                // The core asks for one at a time, so there is room. A thread
                // that is gone has panicked, which ends the process.
                works.try_send(work).ok();
            }
        }
    }

    /// Nothing after this is acknowledged.
    fn fail(&mut self, fatal: &Fatal) {
        self.close();
        self.shared.fatal.send_replace(Some(fatal.clone()));
        for (_, callback) in std::mem::take(&mut self.callbacks.0) {
            callback(Err(fatal.clone().into()));
        }
    }

    fn close(&mut self) {
        // Whoever ends waits for the thread that makes files.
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

/// Whether a write may be tried again.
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

// The driver on a thread of its own, and another one that makes, recycles and removes files.
//
// Whoever appends little may drive in the place of the thread ([`Seat::turn`]): waking the thread and
// being woken by it takes longer than the disk.

/// Who sits here drives. Empty once the log has stopped or failed.
#[derive(Clone, Debug)]
pub(crate) struct Seat(Arc<Mutex<Option<Driver>>>);

/// Starts both threads. They end when the log stops or fails.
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
            // Also an idle thread shows now and then that it lives.
            let now = opened_at.elapsed();
            let wait = wake_at
                .map_or(HEARTBEAT_INTERVAL, |at| at.saturating_sub(now).min(HEARTBEAT_INTERVAL));
            let mut inner = shared.inner();
            inner.looks_at = now + wait;
            // Not before: whoever drives next may have to be looked after earlier.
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

    /// Writes what is queued, on the thread that calls. `false`: somebody else does so now, or nobody
    /// can any more.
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

// How fast files are filled ahead of their use.
//
// Filling takes all that the disk gives, and each flush of the log would wait for it: appends took
// ten times as long meanwhile.

/// Between two pieces the disk is left to the log for so many times what the last piece took.
const REST: u32 = 16;

#[derive(Debug, Default)]
struct Pace {
    hurries: Mutex<bool>,
    changed: Condvar,
}

impl Pace {
    /// Whether somebody waits for the file that is filled.
    fn hurry(&self, hurries: bool) {
        let mut now = self.hurries.lock().unwrap_or_else(PoisonError::into_inner);
        if *now != hurries {
            *now = hurries;
            self.changed.notify_all();
        }
    }

    /// Waits behind a piece that took so long, unless somebody waits for the file. Returns whether
    /// somebody does.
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
