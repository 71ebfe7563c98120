//! Manages the files of the log within its budget: active segments, purged segments and spares.
//!
//! A purged segment is recycled as a spare unless there are enough spares already. Recycling halves
//! the write volume, because a new file must be zero-filled first.

use std::collections::VecDeque;
use std::time::Duration;

use crate::log::wal::{Config, Fatal, RESERVE_SEGMENTS, Room};

/// The initial retry delay when the disk is full.
const RETRY_MIN: Duration = Duration::from_millis(100);

/// The maximum retry delay. The delay doubles after each failure.
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Spares may take up the budget divided by this number.
const SPARES_PART: u64 = 8;

/// The segment size divided by this number is reserved from appends while there is no spare.
const KEPT_PART: u64 = 16;

/// An active segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The LSN of the segment's first byte.
    pub start_lsn: u64,
    /// The index of the first entry in the segment's first block, if any.
    pub first_index: Option<u64>,
}

/// A background file operation. The driver reports its result with the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileWork {
    /// Identifies the operation, and the spare that it creates or removes.
    pub number: u64,
    pub kind: FileWorkKind,
}

/// The kinds of file operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileWorkKind {
    /// Creates a zero-filled spare.
    Fill,
    /// Turns the segment that starts at this LSN into a spare.
    Recycle(u64),
    /// Removes the segment that starts at this LSN.
    Remove(u64),
    /// Removes the spare that has the number of this operation.
    Discard,
}

/// The result of a file operation.
#[derive(Debug)]
pub enum SpareResult {
    /// The operation succeeded, and any spare that it created is ready.
    Ready,
    /// The disk is full.
    NoRoom,
    /// The operation failed with a disk error.
    Failed(Fatal),
}

impl FileWorkKind {
    /// Returns the segment that this operation retires, if any.
    #[must_use]
    pub fn segment(self) -> Option<u64> {
        match self {
            Self::Fill | Self::Discard => None,
            Self::Recycle(start_lsn) | Self::Remove(start_lsn) => Some(start_lsn),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Spare {
    number: u64,
    /// Whether the file may contain stale blocks.
    is_used: bool,
}

/// The files of the log. At most one file operation is in progress at a time.
#[derive(Debug)]
pub struct Files {
    /// The active segments, oldest first.
    segments: VecDeque<Segment>,
    /// The purged segments that have not been recycled or removed yet, oldest first.
    freed: VecDeque<u64>,
    ready: VecDeque<Spare>,
    working: Option<FileWork>,
    next_number: u64,
    /// The current retry delay, if the last attempt found the disk full.
    wait: Option<Duration>,
    retry_at: Option<Duration>,
    /// A recycle or remove operation that found the disk full. It may be partially done, so it is
    /// retried under the same number. Later segments wait for it, because recovery must not find a
    /// gap.
    repeated: Option<FileWork>,
    /// When to retry the operation in `retry_work`.
    free_at: Option<Duration>,
    /// Set when a write to a preallocated file found the disk full, as happens on copy-on-write
    /// file systems. Segments are then removed instead of recycled until a new file can be created,
    /// because recycling would not free their space.
    is_tight: bool,
    /// Whether a block that cannot be refused is waiting for a spare, even one beyond the budget.
    is_waited_for: bool,
    /// Whether a spare is being removed because another file on the volume needs space.
    gives_room: bool,
    /// Whether space may have been freed since the last such request.
    has_given: bool,
}

impl Files {
    /// Creates the file set that recovery found. `segments` must be non-empty and oldest first.
    #[must_use]
    pub fn new(segments: impl IntoIterator<Item = Segment>, spares: &[u64]) -> Self {
        Self {
            segments: segments.into_iter().collect(),
            freed: VecDeque::new(),
            // The history of these spares is unknown, so treat them as recycled.
            ready: spares.iter().map(|number| Spare { number: *number, is_used: true }).collect(),
            working: None,
            next_number: spares.iter().max().map_or(0, |last| last + 1),
            wait: None,
            retry_at: None,
            repeated: None,
            free_at: None,
            is_tight: false,
            is_waited_for: false,
            gives_room: false,
            has_given: false,
        }
    }

    /// Returns the LSN at which the oldest active segment starts.
    pub(super) fn start_lsn(&self) -> u64 {
        self.segments.front().map_or(0, |first| first.start_lsn)
    }

    /// Returns whether another segment would exceed both the budget and its reserve.
    pub(super) fn are_used_up(&self, config: &Config) -> bool {
        len_of(self.segments.len()) >= config.files_max() + RESERVE_SEGMENTS
    }

    /// Records that a block that cannot be refused is waiting for a spare.
    pub(super) fn wait_for_spare(&mut self) {
        self.is_waited_for = true;
    }

    /// Returns whether another file fits in the budget, including the reserve if a block is
    /// waiting.
    fn may_fill(&self, config: &Config) -> bool {
        let files = len_of(self.segments.len() + self.freed.len() + self.ready.len())
            + u64::from(self.repeated.is_some());
        let reserve = if self.is_waited_for { RESERVE_SEGMENTS } else { 0 };
        files < config.files_max() + reserve
    }

    /// Takes a spare for the segment at `start_lsn`. Returns its number and whether it may contain
    /// stale blocks.
    pub(super) fn begin_segment(&mut self, start_lsn: u64) -> Option<(u64, bool)> {
        let spare = self.ready.pop_front()?;
        self.is_waited_for = false;
        self.segments.push_back(Segment { start_lsn, first_index: None });
        Some((spare.number, spare.is_used))
    }

    /// Records the first entry index in the first block of the newest segment.
    pub(super) fn began_with(&mut self, first_index: Option<u64>) {
        if let Some(last) = self.segments.back_mut() {
            last.first_index = first_index;
        }
    }

    /// Frees the segments that contain only entries up to `purged`. The last segment that starts at
    /// or before the next entry is kept, because recovery needs it.
    pub(super) fn free(&mut self, purged: u64) {
        let begins_before =
            |segment: &Segment| segment.first_index.is_some_and(|first| first <= purged + 1);
        if let Some(keep_from) = self.segments.iter().rposition(begins_before) {
            self.freed.extend(self.segments.drain(..keep_from).map(|segment| segment.start_lsn));
        }
    }

    /// Starts and returns the next file operation, if one is needed.
    pub(super) fn next_work(&mut self, config: &Config, now: Duration) -> Option<FileWork> {
        if self.working.is_some() {
            return None;
        }
        if self.gives_room
            && !self.has_given
            && let Some(work) = self.discard_spare()
        {
            return Some(work);
        }
        self.gives_room = false;
        // The files can exceed the budget after a restart with a smaller one.
        let is_over = len_of(self.segments.len() + self.ready.len()) > config.files_max();
        if is_over
            && !self.is_waited_for
            && let Some(work) = self.discard_spare()
        {
            return Some(work);
        }
        let ready = len_of(self.ready.len());
        let spares_min = len_of(config.spares_min);
        let may_free = self.free_at.is_none_or(|at| at <= now);
        if let Some(work) = self.repeated.take_if(|_| may_free) {
            self.free_at = None;
            self.working = Some(work);
            return self.working;
        }
        let kind = if let Some(start_lsn) = self.freed.pop_front_if(|_| may_free) {
            let spares_max =
                spares_min.max(config.wal_bytes_max / config.segment_bytes / SPARES_PART);
            let is_within_budget = len_of(self.segments.len()) + ready < config.files_max();
            if ready < spares_max && is_within_budget && !self.is_tight {
                FileWorkKind::Recycle(start_lsn)
            } else {
                FileWorkKind::Remove(start_lsn)
            }
        } else if (ready < spares_min || self.is_tight)
            && self.may_fill(config)
            && self.retry_at.is_none_or(|at| at <= now)
        {
            FileWorkKind::Fill
        } else {
            return None;
        };
        if kind == FileWorkKind::Fill {
            self.retry_at = None;
        }
        self.working = Some(FileWork { number: self.next_number, kind });
        self.next_number += 1;
        self.working
    }

    /// Handles a write that found the disk full. Returns when to retry it, unless a file is removed
    /// earlier.
    pub(super) fn write_refused(&mut self, now: Duration) -> Duration {
        self.is_tight = true;
        let at = now + self.next_wait();
        self.retry_at = Some(at);
        at
    }

    /// Schedules the removal of a spare because another file on the volume needs space. The spare
    /// is not replaced for a while.
    pub(super) fn give_room(&mut self, now: Duration) {
        self.gives_room = true;
        self.has_given = false;
        self.is_tight = true;
        self.wait = Some(RETRY_MAX);
        self.retry_at = Some(now + RETRY_MAX);
    }

    /// Returns whether the last release freed space, or `None` while it is in progress.
    pub(super) fn has_given_room(&self) -> Option<bool> {
        (!self.gives_room).then_some(self.has_given)
    }

    /// Frees a file, or if necessary a spare, for a write that found the disk full. Until that
    /// write succeeds, no entry that frees space can be written.
    pub(super) fn make_room(&mut self, config: &Config, now: Duration) -> Option<FileWork> {
        let work = self.next_work(config, now);
        if self.working.is_none() { self.discard_spare() } else { work }
    }

    /// Starts removing a spare, if there is one.
    fn discard_spare(&mut self) -> Option<FileWork> {
        let Spare { number, .. } = self.ready.pop_back()?;
        self.working = Some(FileWork { number, kind: FileWorkKind::Discard });
        self.working
    }

    /// Doubles and returns the retry delay.
    fn next_wait(&mut self) -> Duration {
        let wait = self.wait.map_or(RETRY_MIN, |wait| (wait * 2).min(RETRY_MAX));
        self.wait = Some(wait);
        wait
    }

    /// Handles the result of the file operation with this number.
    pub(super) fn done(
        &mut self,
        number: u64,
        result: SpareResult,
        now: Duration,
    ) -> Result<(), Fatal> {
        let Some(work) = self.working.take_if(|work| work.number == number) else {
            return Ok(());
        };
        match result {
            SpareResult::Ready | SpareResult::NoRoom if work.kind == FileWorkKind::Discard => {
                // If the spare could not be removed, the next startup finds it.
                self.has_given = true;
                Ok(())
            }
            SpareResult::Ready => {
                match work.kind {
                    FileWorkKind::Fill => {
                        self.ready.push_back(Spare { number, is_used: false });
                        self.is_tight = false;
                    }
                    FileWorkKind::Recycle(_) => {
                        self.ready.push_back(Spare { number, is_used: true });
                    }
                    FileWorkKind::Remove(_) | FileWorkKind::Discard => {}
                }
                self.wait = None;
                Ok(())
            }
            SpareResult::NoRoom => {
                let wait = self.next_wait();
                if work.kind == FileWorkKind::Fill {
                    // The partially filled file has been removed.
                    self.has_given = true;
                    self.retry_at = Some(now + wait);
                } else {
                    self.repeated = Some(work);
                    self.free_at = Some(now + wait);
                }
                Ok(())
            }
            SpareResult::Failed(fatal) => Err(fatal),
        }
    }

    pub(super) fn is_working(&self) -> bool {
        self.working.is_some()
    }

    pub(super) fn has_spare(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns how many bytes appends may still write, given `left_bytes` of free space in the
    /// newest segment. Returns `None` if the budget allows another file.
    pub(super) fn left_for_appends(&self, left_bytes: u64, config: &Config) -> Option<u64> {
        let (segments, spares) = (len_of(self.segments.len()), len_of(self.ready.len()));
        let reserved = config.spares_reserved();
        if segments + spares < config.files_max() {
            return None;
        }
        if segments + reserved > config.files_max() {
            return Some(0);
        }
        let spare_bytes = spares.saturating_sub(reserved) * config.segment_bytes;
        Some((left_bytes + spare_bytes).saturating_sub(config.segment_bytes / KEPT_PART))
    }

    /// Returns the writable space, given `left_bytes` of free space in the newest segment.
    pub(super) fn room(&self, left_bytes: u64, config: &Config) -> Room {
        let (segments, spares) = (len_of(self.segments.len()), len_of(self.ready.len()));
        // The rest of the current segment may be skipped, so it does not add to the spares.
        let with = |spares: u64| left_bytes.max(spares * config.segment_bytes);
        let is_last = self.is_short_of_room() || segments + spares >= config.files_max();
        let reserved = if is_last { config.spares_reserved() } else { 0 };
        let append_bytes = if segments + reserved > config.files_max() {
            // The newest segment was the reserved spare.
            0
        } else {
            with(spares.saturating_sub(reserved))
        };
        Room {
            bytes: with(spares),
            append_bytes,
            kept_bytes: config.segment_bytes / KEPT_PART,
            is_last,
        }
    }

    pub(super) fn is_short_of_room(&self) -> bool {
        self.wait.is_some()
    }

    pub(super) fn retry_at(&self) -> Option<Duration> {
        [self.retry_at, self.free_at].into_iter().flatten().min()
    }
}

fn len_of(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}
