//! [`Wal`], the cloneable handle through which the log is written and read.

use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use pyramid_protocol::LogId;
use pyramid_runtime::Threads;
use pyramid_telemetry::health::HeartbeatCounter;
use tokio::sync::{oneshot, watch};

use crate::block;
use crate::core::{LogTail, QueuedFrame, WalCore};
use crate::disk::Disk;
use crate::driver::{self, SharedDriver, WalDriver, WalShared, WalState};
use crate::files::SegmentFiles;
use crate::frame::{Frame, SegmentHead};
use crate::log::LogicalLog;
use crate::partial::PartialEntry;
use crate::read::{self, ReadError, ResumePoint};
use crate::recovery::{self, OpenError, ScanReport};
use crate::types::{
    AvailableSpace, Callback, CheckpointBase, Config, Error, FatalError, LogEntry, PurgeMark, Vote,
    WalIdentity, WalUsage,
};

/// The state of a log at the time it was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialState {
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last commit mark, which never exceeds the last entry.
    pub committed: Option<LogId>,
    /// The last purge mark.
    pub purged: Option<PurgeMark>,
    /// The last entry, or the last purged entry if the log is empty.
    pub last: Option<LogId>,
    /// The index of the first readable entry, if any.
    pub first_index: Option<u64>,
    /// The last index at the first open since this volume was last verified against the bucket, or
    /// `None` if the log was empty then.
    pub opened_at: Option<u64>,
    /// Statistics of the recovery scan, for logging.
    pub report: ScanReport,
}

/// The thread that writes a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteThread {
    /// The WAL thread writes, and the call returns immediately.
    WalThread,
    /// The calling thread writes and blocks on the disk, unless the WAL thread is already writing.
    /// This saves two wake-ups for a caller that would wait anyway.
    Caller,
}

/// The current state of the log, including unflushed changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogState {
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last commit mark.
    pub committed: Option<LogId>,
    /// The last purge mark.
    pub purged: Option<PurgeMark>,
    /// The last entry, or the last purged entry if the log is empty.
    pub last: Option<LogId>,
    /// The index of the first readable entry, if any.
    pub first_index: Option<u64>,
}

/// A handle to the log. Clones share the log, but each has its own resume point.
pub struct Wal {
    log: Arc<OpenLog>,
    resume_point: Mutex<Option<ResumePoint>>,
}

#[derive(Debug)]
struct OpenLog {
    shared: Arc<WalShared>,
    identity: WalIdentity,
    open_count: u32,
    /// The threads on which disk reads may block.
    reads: Threads,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// The driver of the WAL thread. It is unset if the caller runs the driver.
    driver: OnceLock<SharedDriver>,
    /// The LSN of a damaged block that a read has found.
    damaged_lsn: watch::Sender<Option<u64>>,
}

impl Drop for OpenLog {
    fn drop(&mut self) {
        self.shared.inner.lock().is_stopping = true;
        self.shared.wake();
    }
}

impl Clone for Wal {
    fn clone(&self) -> Self {
        Self {
            log: Arc::clone(&self.log),
            resume_point: Mutex::new(None),
        }
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.log.shared.fmt(f)
    }
}

impl Wal {
    /// Recovers the log and starts its threads. The caller must hold the directory lock. `base`
    /// comes from the newest checkpoint.
    ///
    /// # Errors
    ///
    /// See [`OpenError`].
    ///
    /// # Panics
    ///
    /// Panics if the largest block does not fit in a segment.
    pub fn open(
        disk: Arc<dyn Disk>,
        config: Config,
        identity: &WalIdentity,
        base: Option<&CheckpointBase>,
    ) -> Result<(Self, InitialState), OpenError> {
        let (wal, opened, driver) =
            Self::recover(disk, config, identity, base, Threads::Dedicated)?;
        let (shared_driver, threads) = driver::start(driver).map_err(|source| OpenError::Io {
            action: "start a thread for",
            path: "wal".to_owned(),
            source,
        })?;
        *wal.log.threads.lock() = threads;
        wal.log.driver.get_or_init(|| shared_driver);
        Ok((wal, opened))
    }

    /// Recovers the log like [`Wal::open`], but returns the driver for the caller to run.
    ///
    /// # Errors
    ///
    /// See [`OpenError`].
    ///
    /// # Panics
    ///
    /// Panics if the largest block does not fit in a segment.
    pub fn open_driven(
        disk: Arc<dyn Disk>,
        config: Config,
        identity: &WalIdentity,
        base: Option<&CheckpointBase>,
    ) -> Result<(Self, InitialState, WalDriver), OpenError> {
        Self::recover(disk, config, identity, base, Threads::Inline)
    }

    fn recover(
        disk: Arc<dyn Disk>,
        config: Config,
        identity: &WalIdentity,
        base: Option<&CheckpointBase>,
        reads: Threads,
    ) -> Result<(Self, InitialState, WalDriver), OpenError> {
        block::check_config(&config);
        let recovered = recovery::recover(disk.as_ref(), &config, identity, base)?;
        let log = recovered.log;
        let state = state_of(&log);
        let opened = InitialState {
            vote: state.vote,
            committed: state.committed,
            purged: state.purged,
            last: state.last,
            first_index: state.first_index,
            opened_at: log.opened_at,
            report: recovered.report,
        };
        let last_start = recovered.files.keys().next_back().copied().unwrap_or(0);
        let start = LogTail {
            position: recovered.position,
            end: last_start + config.segment_bytes,
            last_block: recovered.last_block,
            open_count: recovered.open_count,
            vote: log.vote,
            committed: log.committed,
            purged: log.purged,
            last: state.last,
            opened_at: log.opened_at,
        };
        let mut files = SegmentFiles::new(recovered.segments, &recovered.spares);
        files.scrub.date(recovered.oldest_indexes);
        files.scrub.skipped = recovered.skipped;
        let core = WalCore::new(config, *identity, start, files);
        let needed_from = log.needed_from();
        let seed = block::seed(&identity.wal_id);
        let shared = Arc::new(WalShared::new(config, seed, log, recovered.files));
        shared.set_usage(&core, needed_from);
        shared.space.send_replace(core.space());
        shared.flushed_lsn.store(core.end_lsn(), Ordering::Relaxed);
        let driver = WalDriver::new(core, Arc::clone(&shared), disk);
        let identity = *identity;
        let open_count = start.open_count;
        let log = OpenLog {
            shared,
            identity,
            open_count,
            reads,
            threads: Mutex::default(),
            driver: OnceLock::new(),
            damaged_lsn: watch::Sender::default(),
        };
        Ok((
            Self {
                log: Arc::new(log),
                resume_point: Mutex::new(None),
            },
            opened,
            driver,
        ))
    }

    /// Appends entries and wakes the WAL thread. The entries are readable immediately. Callbacks
    /// are called in request order once the entries are durable.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Gap`], [`Error::TooLarge`] or [`Error::Stopped`], and drops `on_flushed`.
    pub fn append(&self, entries: Vec<LogEntry>, on_flushed: Callback) -> Result<(), Error> {
        self.append_on(WriteThread::WalThread, entries, on_flushed)
    }

    /// Appends entries like [`Wal::append`], with a choice of the writing thread.
    ///
    /// # Errors
    ///
    /// Fails like [`Wal::append`].
    pub fn append_on(
        &self,
        write_on: WriteThread,
        entries: Vec<LogEntry>,
        on_flushed: Callback,
    ) -> Result<(), Error> {
        let len_bytes_max = self.log.shared.config.entry_bytes_max;
        for entry in &entries {
            let len_bytes = entry.payload_bytes();
            if len_bytes > len_bytes_max {
                return Err(Error::TooLarge {
                    index: entry.id.index,
                    len_bytes,
                    len_bytes_max,
                });
            }
        }
        self.enqueue(Some((write_on, on_flushed)), |inner, sequence| {
            inner.log.check_append(&entries)?;
            for entry in entries {
                inner.log.push(entry.clone(), sequence);
                inner.items.push(QueuedFrame {
                    frame: Some(Frame::Entry(entry)),
                    completes: None,
                });
            }
            Ok(())
        })
    }

    /// Saves a vote. It takes effect once `on_flushed` is called.
    ///
    /// # Errors
    ///
    /// Returns [`Error::StaleVote`] or [`Error::Stopped`].
    pub fn save_vote(&self, vote: Vote, on_flushed: Callback) -> Result<(), Error> {
        self.enqueue(Some((WriteThread::WalThread, on_flushed)), |inner, _| {
            if let Some(last) = inner.log.vote.filter(|last| last.term > vote.term) {
                return Err(Error::StaleVote {
                    term: vote.term,
                    last_term: last.term,
                });
            }
            inner.log.vote = Some(vote);
            inner.items.push(QueuedFrame {
                frame: Some(Frame::Vote(vote)),
                completes: None,
            });
            Ok(())
        })
    }

    /// Saves the commit mark. It is piggybacked on the next block and may be lost until then. A
    /// mark that does not advance is ignored.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Stopped`] if the log has stopped.
    pub fn save_committed(&self, committed: LogId) -> Result<(), Error> {
        // A commit mark does not trigger a write, so the driver is not woken.
        self.enqueue(None, |inner, _| {
            let is_new = inner
                .log
                .committed
                .is_none_or(|last| last.index < committed.index);
            if is_new {
                inner.log.commit(committed);
                let frame = Some(Frame::Committed(committed));
                inner.items.push(QueuedFrame {
                    frame,
                    completes: None,
                });
            }
            Ok(())
        })
    }

    /// Removes the entries after `after`, or all entries for `None`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TruncatesCommitted`] or [`Error::Stopped`].
    pub fn truncate_after(&self, after: Option<LogId>, on_flushed: Callback) -> Result<(), Error> {
        self.enqueue(Some((WriteThread::WalThread, on_flushed)), |inner, _| {
            inner.log.check_truncate(after)?;
            // A replay that skips segments would apply the truncation of a new log to the entries
            // that follow it.
            if !inner.log.is_new() {
                inner.log.truncate_after(after);
                let frame = Some(Frame::TruncateAfter(after));
                inner.items.push(QueuedFrame {
                    frame,
                    completes: None,
                });
            }
            Ok(())
        })
    }

    /// Purges the entries up to `purged.upto`. A mark that does not advance is ignored.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Stopped`] if the log has stopped.
    pub fn purge(&self, purged: PurgeMark, on_flushed: Callback) -> Result<(), Error> {
        self.enqueue(Some((WriteThread::WalThread, on_flushed)), |inner, _| {
            let last = inner.log.purged;
            if last.is_none_or(|last| last.upto.index < purged.upto.index) {
                inner.log.purge(purged);
                let frame = Some(Frame::Purged(purged));
                inner.items.push(QueuedFrame {
                    frame,
                    completes: None,
                });
            }
            Ok(())
        })
    }

    /// Sets the index up to which no byte of an entry may remain in a file, or ends the scrub. The
    /// target is forgotten at a restart.
    ///
    /// The newest segment is closed at the first write after a commit mark has reached the target.
    /// The caller must keep appending and purging until [`Wal::oldest_stored_index`] exceeds it. A
    /// scrub pauses while the log [lacks space](Wal::lacks_space).
    pub fn scrub(&self, target: Option<u64>) {
        let shared = &self.log.shared;
        let before = std::mem::replace(&mut shared.inner.lock().scrub_target, target);
        if before != target {
            shared.wake();
        }
    }

    /// Returns the index below which no file holds a byte of an entry, even after a power cut.
    /// Truncated entries count as the first index of their truncation. It is 0 if that is unknown,
    /// as for the spares and recycled segments that a restart finds.
    #[must_use]
    pub fn oldest_stored_index(&self) -> u64 {
        self.log.shared.oldest_stored_index.load(Ordering::Acquire)
    }

    /// Records that this volume was verified against the bucket and has not been rolled back. The
    /// next verification starts from the log's state at the next open; see
    /// [`InitialState::opened_at`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::Stopped`] if the log has stopped.
    pub fn mark_verified(&self, on_flushed: Callback) -> Result<(), Error> {
        let identity = self.log.identity;
        let open_count = self.log.open_count;
        self.enqueue(Some((WriteThread::WalThread, on_flushed)), |inner, _| {
            let log = &mut inner.log;
            if log.opened_at.take().is_some() {
                let head = SegmentHead {
                    identity,
                    vote: log.vote,
                    committed: log.committed,
                    purged: log.purged,
                    opened_at: None,
                    open_count,
                };
                inner.items.push(QueuedFrame {
                    frame: Some(Frame::SegmentHead(head)),
                    completes: None,
                });
            }
            Ok(())
        })
    }

    /// Returns the contiguous entries that the log holds in `range`. With `max_bytes`, returns at
    /// least one entry and then as many as fit, but reads another block only if all of it fits.
    ///
    /// # Errors
    ///
    /// See [`ReadError`].
    pub fn entries(
        &self,
        range: Range<u64>,
        max_bytes: Option<u64>,
    ) -> Result<Vec<LogEntry>, ReadError> {
        let entries = read::entries(&self.log.shared, &self.resume_point, range, max_bytes);
        if let Err(ReadError::Damaged { lsn }) = &entries {
            self.log.damaged_lsn.send_replace(Some(*lsn));
        }
        entries
    }

    /// Returns the entry with this id.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError::Moved`] if the log does not contain the entry, or another
    /// [`ReadError`].
    pub fn entry(&self, id: LogId) -> Result<LogEntry, ReadError> {
        let end = id.index.saturating_add(1);
        let entry = self.entries(id.index..end, None)?.pop();
        entry
            .filter(|entry| entry.id == id)
            .ok_or(ReadError::Moved { index: id.index })
    }

    /// Finds the entry at `index` in its segment, and reads the first `head_len` bytes of its
    /// payload. If this or a later read returns `None`, or the bytes fail the caller's checks, call
    /// [`Wal::entries`], which returns the entry or reports the cause.
    #[must_use]
    pub fn partial_entry(&self, index: u64, head_len: usize) -> Option<PartialEntry<'_>> {
        PartialEntry::find(&self.log.shared, index, head_len)
    }

    /// Returns the entry at `index` if it is cached.
    #[must_use]
    pub fn cached(&self, index: u64) -> Option<LogEntry> {
        self.log.shared.inner.lock().log.cached(index).cloned()
    }

    /// Returns the last entry of each term in `range`, in ascending order. The log must contain the
    /// whole range.
    #[must_use]
    pub fn last_of_terms(&self, range: RangeInclusive<u64>) -> Vec<LogId> {
        self.log.shared.inner.lock().log.last_of_terms(range)
    }

    /// Returns the current state of the log, including unflushed changes.
    #[must_use]
    pub fn log_state(&self) -> LogState {
        state_of(&self.log.shared.inner.lock().log)
    }

    /// Watches the last locally durable entry. It moves backwards when the log is truncated.
    #[must_use]
    pub fn flushed(&self) -> watch::Receiver<Option<LogId>> {
        self.log.shared.flushed.subscribe()
    }

    /// Returns the log state to record in a checkpoint up to the entry `covers`, which must be
    /// flushed.
    #[must_use]
    pub fn base(&self, covers: LogId) -> CheckpointBase {
        let flushed_lsn = self.flushed_lsn();
        let inner = self.log.shared.inner.lock();
        let terms = inner
            .log
            .terms()
            .take_while(|run| run.index <= covers.index)
            .collect();
        CheckpointBase {
            covers,
            flushed_lsn,
            terms,
        }
    }

    /// Returns the LSN below which the log is durable.
    #[must_use]
    pub fn flushed_lsn(&self) -> u64 {
        self.log.shared.flushed_lsn.load(Ordering::Acquire)
    }

    /// Returns the usage of the budget.
    #[must_use]
    pub fn usage(&self) -> WalUsage {
        let shared = &self.log.shared;
        WalUsage {
            used_bytes: shared.used_bytes.load(Ordering::Relaxed),
            max_bytes: shared.config.append_bytes_max(),
            is_disk_full: shared.is_disk_full.load(Ordering::Relaxed),
            is_lowered: false,
        }
    }

    /// Returns the log's usage of a smaller budget. If `max_bytes` is not below the log's own
    /// budget, the result is [`Wal::usage`]. A smaller budget is not charged for unusable space in
    /// the files, which no purge could free.
    #[must_use]
    pub fn usage_within(&self, max_bytes: u64) -> WalUsage {
        let own = self.usage();
        let used_bytes = self.log.shared.log_bytes.load(Ordering::Relaxed);
        if max_bytes < own.max_bytes {
            WalUsage {
                used_bytes,
                max_bytes,
                ..own
            }
        } else {
            own
        }
    }

    /// Returns the part of the configured budget that appends may not use.
    #[must_use]
    pub fn reserved_bytes(&self) -> u64 {
        let config = &self.log.shared.config;
        config
            .wal_bytes_max
            .saturating_sub(config.append_bytes_max())
    }

    /// Returns the size of a segment.
    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        self.log.shared.config.segment_bytes
    }

    /// Returns whether the disk is full, or no new file has been created since it was. Appends may
    /// still succeed for a while, in recycled segments.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        self.log.shared.lacks_space.load(Ordering::Relaxed)
    }

    /// Returns roughly the usage after a purge of the entries before `index`.
    #[must_use]
    pub fn usage_from(&self, index: u64) -> WalUsage {
        let usage = self.usage();
        let start = self.log.shared.inner.lock().log.sample_before(index);
        let needed_bytes = start.map_or(u64::MAX, |start| {
            self.flushed_lsn().saturating_sub(start.lsn)
        });
        WalUsage {
            used_bytes: needed_bytes.min(usage.used_bytes),
            ..usage
        }
    }

    /// Watches the free space in the existing files.
    #[must_use]
    pub fn space(&self) -> watch::Receiver<AvailableSpace> {
        self.log.shared.space.subscribe()
    }

    /// Removes a spare because another file on the volume needs space. For several seconds, no new
    /// spare is created and appends are refused. The last spare is kept if the newest segment has no
    /// room for the votes of the next startup. Returns whether space may have been freed.
    pub async fn release_space(&self) -> bool {
        let (reply, released) = oneshot::channel();
        {
            let mut inner = self.log.shared.inner.lock();
            if inner.is_closed {
                return false;
            }
            inner.space_requests.push(reply);
        }
        self.log.shared.wake();
        // The log may stop before it replies.
        released.await.unwrap_or(false)
    }

    /// Returns the heartbeat of the WAL thread, which also beats while idle.
    #[must_use]
    pub fn heartbeat(&self) -> HeartbeatCounter {
        self.log.shared.heartbeat.clone()
    }

    /// Waits until the log fails, and returns the error.
    ///
    /// # Panics
    ///
    /// Never panics, because this handle keeps the sender alive.
    pub async fn fatal(&self) -> FatalError {
        let mut fatal = self.log.shared.fatal.subscribe();
        let failed = fatal.wait_for(Option::is_some).await;
        failed
            .ok()
            .and_then(|fatal| fatal.clone())
            .expect("the handle keeps the sender alive")
    }

    /// Waits until a read finds a damaged block, and returns its LSN. The log keeps running.
    ///
    /// # Panics
    ///
    /// Never panics, because this handle keeps the sender alive.
    pub async fn damaged(&self) -> u64 {
        let mut damaged = self.log.damaged_lsn.subscribe();
        let found = damaged.wait_for(Option::is_some).await;
        found
            .ok()
            .and_then(|lsn| *lsn)
            .expect("the handle keeps the sender alive")
    }

    /// Returns the threads on which blocking reads should run.
    #[must_use]
    pub fn threads(&self) -> Threads {
        self.log.reads
    }

    /// Rejects further requests. Requests that are already queued are still written.
    pub fn stop(&self) {
        self.log.shared.inner.lock().is_stopping = true;
        self.log.shared.wake();
    }

    /// Stops the log and blocks until its threads have written the queued requests and exited.
    ///
    /// # Errors
    ///
    /// Returns the error that stopped the log, now or earlier.
    pub fn close(&self) -> Result<(), FatalError> {
        self.stop();
        let mut threads = self.log.threads.lock();
        for thread in threads.drain(..) {
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic);
            }
        }
        drop(threads);
        self.log.shared.fatal.borrow().clone().map_or(Ok(()), Err)
    }

    /// Queues a request. Without `flush`, it triggers no write and waits for the next block.
    fn enqueue(
        &self,
        flush: Option<(WriteThread, Callback)>,
        request: impl FnOnce(&mut WalState, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let shared = &self.log.shared;
        let mut inner = shared.inner.lock();
        if inner.is_closed || inner.is_stopping {
            return Err(Error::Stopped);
        }
        let sequence = inner.sequence + 1;
        let queued = inner.items.len();
        request(&mut inner, sequence)?;
        inner.sequence = sequence;
        let Some((write_on, callback)) = flush else {
            return Ok(());
        };
        inner.callbacks.push((sequence, callback));
        if inner.items.len() == queued {
            inner.items.push(QueuedFrame {
                frame: None,
                completes: None,
            });
        }
        if let Some(last) = inner.items.last_mut() {
            last.completes = Some(sequence);
        }
        drop(inner);
        let driver = self
            .log
            .driver
            .get()
            .filter(|_| write_on == WriteThread::Caller);
        if let Some(mut driver) = driver.and_then(|driver| driver.try_lock()) {
            driver.turn_now();
        } else {
            shared.wake();
        }
        Ok(())
    }
}

fn state_of(log: &LogicalLog) -> LogState {
    let indexes = log.indexes();
    LogState {
        vote: log.vote,
        committed: log.committed,
        purged: log.purged,
        last: log.last(),
        first_index: (!indexes.is_empty()).then_some(indexes.start),
    }
}
