//! What the Raft log store holds: the cloneable end of the log.

use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::JoinHandle;

use pyramid_protocol::Threads;
use pyramid_telemetry::health::Pulse;
use tokio::sync::{oneshot, watch};

use crate::log::disk::Disk;
use crate::log::wal::core::{Core, Item, Start};
use crate::log::wal::driver::{self, Driver, Inner, Seat, Shared};
use crate::log::wal::files::Files;
use crate::log::wal::frame::{Frame, SegmentHead};
use crate::log::wal::read::{self, Cursor};
use crate::log::wal::{
    Base, Callback, Config, Error, Fatal, Identity, LogEntry, LogId, OpenError, Opened, Purged,
    ReadError, Room, Usage, Vote, block, recovery,
};

/// What the log holds now, flushed or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogState {
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last commit mark.
    pub committed: Option<LogId>,
    /// What is gone.
    pub purged: Option<Purged>,
    /// The last entry, or what was purged last if no entry is left.
    pub last: Option<LogId>,
    /// The first entry that can be read, if there is one.
    pub first_index: Option<u64>,
}

/// The log. Clones are the same log; each remembers where its last read ended.
pub struct Wal {
    log: Arc<Running>,
    cursor: Mutex<Option<Cursor>>,
}

#[derive(Debug)]
struct Running {
    shared: Arc<Shared>,
    identity: Identity,
    /// That of this open.
    open_count: u32,
    /// Where a read of the disk may block.
    reads: Threads,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Of the thread that writes; nothing if the caller drives.
    seat: OnceLock<Seat>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shared.inner().is_stopping = true;
        self.shared.wake();
    }
}

impl Clone for Wal {
    fn clone(&self) -> Self {
        Self { log: Arc::clone(&self.log), cursor: Mutex::new(None) }
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.log.shared.fmt(f)
    }
}

impl Wal {
    /// Scans the log, makes it ready and starts its threads. The caller holds
    /// the lock of the directory. `base` is what a checkpoint says of the log.
    ///
    /// # Errors
    ///
    /// See [`OpenError`].
    ///
    /// # Panics
    ///
    /// If the largest block does not fit in a segment.
    pub fn open(
        disk: Arc<dyn Disk>,
        config: Config,
        identity: &Identity,
        base: Option<&Base>,
    ) -> Result<(Self, Opened), OpenError> {
        let (wal, opened, driver) = Self::recover(disk, config, identity, base, Threads::Many)?;
        let (seat, threads) = driver::start(driver).map_err(|source| OpenError::Io {
            action: "start a thread for",
            path: "wal".to_owned(),
            source,
        })?;
        *wal.log.threads.lock().unwrap_or_else(PoisonError::into_inner) = threads;
        wal.log.seat.get_or_init(|| seat);
        Ok((wal, opened))
    }

    /// Like [`Wal::open`], but the caller drives.
    ///
    /// # Errors
    ///
    /// See [`OpenError`].
    ///
    /// # Panics
    ///
    /// If the largest block does not fit in a segment.
    pub fn open_driven(
        disk: Arc<dyn Disk>,
        config: Config,
        identity: &Identity,
        base: Option<&Base>,
    ) -> Result<(Self, Opened, Driver), OpenError> {
        Self::recover(disk, config, identity, base, Threads::One)
    }

    fn recover(
        disk: Arc<dyn Disk>,
        config: Config,
        identity: &Identity,
        base: Option<&Base>,
        reads: Threads,
    ) -> Result<(Self, Opened, Driver), OpenError> {
        config.check();
        let recovered = recovery::recover(disk.as_ref(), &config, identity, base)?;
        let log = recovered.log;
        let state = state_of(&log);
        let opened = Opened {
            vote: state.vote,
            committed: state.committed,
            purged: state.purged,
            last: state.last,
            first_index: state.first_index,
            opened_at: log.opened_at,
            report: recovered.report,
        };
        let last_start = recovered.files.keys().next_back().copied().unwrap_or(0);
        let start = Start {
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
        let files = Files::new(recovered.segments, &recovered.spares);
        let core = Core::new(config, *identity, start, files);
        let used_bytes = core.used_bytes(log.needed_from());
        let seed = block::seed(&identity.wal_id);
        let shared = Arc::new(Shared::new(config, seed, log, recovered.files));
        shared.used_bytes.store(used_bytes, Ordering::Relaxed);
        shared.room.send_replace(core.room());
        shared.flushed_lsn.store(core.end_lsn(), Ordering::Relaxed);
        let driver = Driver::new(core, Arc::clone(&shared), disk);
        let (identity, open_count) = (*identity, start.open_count);
        let (threads, seat) = (Mutex::default(), OnceLock::new());
        let log = Arc::new(Running { shared, identity, open_count, reads, threads, seat });
        Ok((Self { log, cursor: Mutex::new(None) }, opened, driver))
    }

    /// Queues entries behind the last one. They can be read at once; `on_flushed` is told, in the
    /// order of the requests, when they are durable.
    ///
    /// # Errors
    ///
    /// [`Error::Gap`], [`Error::TooLarge`], [`Error::Stopped`]; `on_flushed` is
    /// dropped.
    pub fn append(&self, entries: Vec<LogEntry>, on_flushed: Callback) -> Result<(), Error> {
        self.push(entries, on_flushed)?;
        self.log.shared.wake();
        Ok(())
    }

    /// Like [`Wal::append`], but writes on the thread that calls, unless the log's own thread is just
    /// writing: for those who would wait anyway. It blocks as long as the disk does.
    ///
    /// # Errors
    ///
    /// As [`Wal::append`].
    pub fn append_here(&self, entries: Vec<LogEntry>, on_flushed: Callback) -> Result<(), Error> {
        self.push(entries, on_flushed)?;
        let shared = &self.log.shared;
        if !self.log.seat.get().is_some_and(|seat| seat.turn(shared)) {
            shared.wake();
        }
        Ok(())
    }

    fn push(&self, entries: Vec<LogEntry>, on_flushed: Callback) -> Result<(), Error> {
        let len_bytes_max = self.log.shared.config.entry_bytes_max;
        for entry in &entries {
            let len_bytes = u64::try_from(entry.payload.len()).unwrap_or(u64::MAX);
            if len_bytes > len_bytes_max {
                return Err(Error::TooLarge { index: entry.id.index, len_bytes, len_bytes_max });
            }
        }
        self.enqueue(Some(on_flushed), |inner, sequence| {
            inner.log.check_append(&entries)?;
            for entry in entries {
                inner.log.push(entry.clone(), sequence);
                inner.items.push(Item { frame: Some(Frame::Entry(entry)), completes: None });
            }
            Ok(())
        })
    }

    /// Saves a vote; it counts from when `on_flushed` is told.
    ///
    /// # Errors
    ///
    /// [`Error::VoteWentBack`], [`Error::Stopped`].
    pub fn save_vote(&self, vote: Vote, on_flushed: Callback) -> Result<(), Error> {
        self.queue(Some(on_flushed), |inner, _| {
            if let Some(last) = inner.log.vote.filter(|last| last.term > vote.term) {
                return Err(Error::VoteWentBack { term: vote.term, last_term: last.term });
            }
            inner.log.vote = Some(vote);
            inner.items.push(Item { frame: Some(Frame::Vote(vote)), completes: None });
            Ok(())
        })
    }

    /// Saves how far entries are committed. It rides on the next block and may
    /// be lost until then. A mark that is not above the last one is ignored.
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`].
    pub fn save_committed(&self, committed: LogId) -> Result<(), Error> {
        // Nobody is woken for what rides along.
        self.enqueue(None, |inner, _| {
            let is_new = inner.log.committed.is_none_or(|last| last.index < committed.index);
            if is_new {
                inner.log.commit(committed);
                let frame = Some(Frame::Committed(committed));
                inner.items.push(Item { frame, completes: None });
            }
            Ok(())
        })
    }

    /// Cuts the entries behind `after`; `None` cuts all.
    ///
    /// # Errors
    ///
    /// [`Error::CutsCommitted`], [`Error::Stopped`].
    pub fn truncate_after(&self, after: Option<LogId>, on_flushed: Callback) -> Result<(), Error> {
        self.queue(Some(on_flushed), |inner, _| {
            inner.log.check_truncate(after)?;
            inner.log.truncate_after(after);
            let frame = Some(Frame::TruncateAfter(after));
            inner.items.push(Item { frame, completes: None });
            Ok(())
        })
    }

    /// Says that entries up to `purged.upto` are gone. A mark that is not above
    /// the last one changes nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`].
    pub fn purge(&self, purged: Purged, on_flushed: Callback) -> Result<(), Error> {
        self.queue(Some(on_flushed), |inner, _| {
            let last = inner.log.purged;
            if last.is_none_or(|last| last.upto.index < purged.upto.index) {
                inner.log.purge(purged);
                let frame = Some(Frame::Purged(purged));
                inner.items.push(Item { frame, completes: None });
            }
            Ok(())
        })
    }

    /// Says that this volume was compared with the bucket and was not set back: what it holds at the
    /// next open is what the next comparison begins with. See [`Opened::opened_at`].
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`].
    pub fn compared(&self, on_flushed: Callback) -> Result<(), Error> {
        let (identity, open_count) = (self.log.identity, self.log.open_count);
        self.queue(Some(on_flushed), |inner, _| {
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
                inner.items.push(Item { frame: Some(Frame::SegmentHead(head)), completes: None });
            }
            Ok(())
        })
    }

    /// The entries that the log holds in `range`, in order, without a gap. With
    /// `max_bytes` of payload at least one of them, then as many as fit.
    ///
    /// # Errors
    ///
    /// See [`ReadError`].
    pub fn entries(
        &self,
        range: Range<u64>,
        max_bytes: Option<u64>,
    ) -> Result<Vec<LogEntry>, ReadError> {
        read::entries(&self.log.shared, &self.cursor, range, max_bytes)
    }

    /// One entry.
    ///
    /// # Errors
    ///
    /// [`ReadError::Moved`] if the log holds no such entry (any more), else see [`ReadError`].
    pub fn entry(&self, id: LogId) -> Result<LogEntry, ReadError> {
        let end = id.index.saturating_add(1);
        let entry = self.entries(id.index..end, None)?.pop();
        entry.filter(|entry| entry.id == id).ok_or(ReadError::Moved { index: id.index })
    }

    /// One entry, if it is in memory.
    #[must_use]
    pub fn cached(&self, index: u64) -> Option<LogEntry> {
        self.log.shared.inner().log.cached(index).cloned()
    }

    /// The id of the entry at `index`, if the log holds one.
    #[must_use]
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        self.log.shared.inner().log.id_at(index)
    }

    /// The last entry of each term in `range`, rising. The log must hold all of the range.
    #[must_use]
    pub fn last_of_terms(&self, range: RangeInclusive<u64>) -> Vec<LogId> {
        self.log.shared.inner().log.last_of_terms(range)
    }

    /// What the log holds, flushed or not.
    #[must_use]
    pub fn log_state(&self) -> LogState {
        state_of(&self.log.shared.inner().log)
    }

    /// Follows the last entry that is durable here. It goes back when the log is cut.
    #[must_use]
    pub fn flushed(&self) -> watch::Receiver<Option<LogId>> {
        self.log.shared.flushed.subscribe()
    }

    /// What a checkpoint of the state after the entry `covers` says of this log. That entry must be
    /// flushed.
    #[must_use]
    pub fn base(&self, covers: LogId) -> Base {
        let flushed_lsn = self.flushed_lsn();
        let inner = self.log.shared.inner();
        let terms = inner.log.terms().take_while(|run| run.index <= covers.index).collect();
        Base { covers, flushed_lsn, terms }
    }

    /// All below is durable here. Unit: bytes of log.
    #[must_use]
    pub fn flushed_lsn(&self) -> u64 {
        self.log.shared.flushed_lsn.load(Ordering::Acquire)
    }

    /// How much of the budget is used.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let shared = &self.log.shared;
        Usage {
            used_bytes: shared.used_bytes.load(Ordering::Relaxed),
            max_bytes: shared.config.append_bytes_max(),
            is_short_of_room: shared.is_short_of_room.load(Ordering::Relaxed),
        }
    }

    /// Follows what may be written to the files that are there.
    #[must_use]
    pub fn room(&self) -> watch::Receiver<Room> {
        self.log.shared.room.subscribe()
    }

    /// Removes a spare file, because another file found no room on the volume. For some seconds no other
    /// spare is made, and appends are refused. Returns whether there may be more room now.
    pub async fn give_room(&self) -> bool {
        let (answer, given) = oneshot::channel();
        {
            let mut inner = self.log.shared.inner();
            if inner.is_closed {
                return false;
            }
            inner.room_requests.push(answer);
        }
        self.log.shared.wake();
        // The log may stop before it answers.
        given.await.unwrap_or(false)
    }

    /// Of the thread that writes, also while it has nothing to do.
    #[must_use]
    pub fn pulse(&self) -> Pulse {
        self.log.shared.pulse.clone()
    }

    /// Waits until the log has failed. It never returns before.
    ///
    /// # Panics
    ///
    /// Never: the log lives as long as this handle.
    pub async fn fatal(&self) -> Fatal {
        let mut fatal = self.log.shared.fatal.subscribe();
        let failed = fatal.wait_for(Option::is_some).await;
        failed.ok().and_then(|fatal| fatal.clone()).expect("the handle keeps the sender")
    }

    /// Where reads that may block belong.
    #[must_use]
    pub fn threads(&self) -> Threads {
        self.log.reads
    }

    /// Takes nothing more; what is queued is still written.
    pub fn stop(&self) {
        self.log.shared.inner().is_stopping = true;
        self.log.shared.wake();
    }

    /// Writes what is queued, takes nothing more and waits for the threads.
    /// Blocks as long as the disk does.
    ///
    /// # Errors
    ///
    /// Why the log failed, now or earlier.
    pub fn close(&self) -> Result<(), Fatal> {
        self.stop();
        let mut threads = self.log.threads.lock().unwrap_or_else(PoisonError::into_inner);
        for thread in threads.drain(..) {
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic);
            }
        }
        drop(threads);
        self.log.shared.fatal.borrow().clone().map_or(Ok(()), Err)
    }

    fn queue(
        &self,
        callback: Option<Callback>,
        request: impl FnOnce(&mut Inner, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.enqueue(callback, request)?;
        self.log.shared.wake();
        Ok(())
    }

    /// Queues a request and wakes nobody.
    fn enqueue(
        &self,
        callback: Option<Callback>,
        request: impl FnOnce(&mut Inner, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut inner = self.log.shared.inner();
        if inner.is_closed || inner.is_stopping {
            return Err(Error::Stopped);
        }
        let sequence = inner.sequence + 1;
        let queued = inner.items.len();
        request(&mut inner, sequence)?;
        inner.sequence = sequence;
        if let Some(callback) = callback {
            inner.callbacks.push((sequence, callback));
            if inner.items.len() == queued {
                inner.items.push(Item { frame: None, completes: None });
            }
            if let Some(last) = inner.items.last_mut() {
                last.completes = Some(sequence);
            }
        }
        Ok(())
    }
}

fn state_of(log: &crate::log::wal::log::Log) -> LogState {
    let indexes = log.indexes();
    LogState {
        vote: log.vote,
        committed: log.committed,
        purged: log.purged,
        last: log.last(),
        first_index: (!indexes.is_empty()).then_some(indexes.start),
    }
}
