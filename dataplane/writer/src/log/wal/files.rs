//! The files of the log: segments in use, those that are not needed any more, and spares. All of them
//! together stay within the budget.
//!
//! A segment that is not needed any more becomes a spare, as long as there are not too many: to use a
//! file again costs one write of each byte, a new one is filled with zeros first.

use std::collections::VecDeque;
use std::time::Duration;

use crate::log::wal::{Config, Fatal, RESERVE_SEGMENTS, Room};

/// The first wait after there was no room.
const RETRY_MIN: Duration = Duration::from_millis(100);

/// Waits double up to this one.
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Spares are kept up to this part of the budget.
const SPARES_PART: u64 = 8;

/// This part of the last segment is kept from appends while there is no spare.
const KEPT_PART: u64 = 16;

/// A segment in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Where it begins. Unit: bytes of log.
    pub start_lsn: u64,
    /// Index of the first entry in its first block, if there is one.
    pub first_index: Option<u64>,
}

/// What is to be done to a file, besides the writes. The answer is
/// [`Input::Spare`](crate::log::wal::core::Input::Spare) with the number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileWork {
    /// Of this piece of work, and of the spare that it makes.
    pub number: u64,
    /// What it is.
    pub kind: FileWorkKind,
}

/// What is to be done to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileWorkKind {
    /// Make a spare of zeros.
    Fill,
    /// Make a spare of the segment that begins here.
    Recycle(u64),
    /// Remove the segment that begins here.
    Remove(u64),
    /// Remove the spare with the number of this piece of work.
    Discard,
}

/// What became of a spare, or of another piece of work.
#[derive(Debug)]
pub enum SpareResult {
    /// It can be used; the work is done.
    Ready,
    /// The disk is full.
    NoRoom,
    /// The disk refused.
    Failed(Fatal),
}

impl FileWorkKind {
    /// The segment that is not needed any more.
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
    /// It may hold old blocks.
    is_used: bool,
}

/// The files. One piece of work is done at a time.
#[derive(Debug)]
pub struct Files {
    /// Oldest first.
    segments: VecDeque<Segment>,
    /// Not needed any more, oldest first, and still under their names.
    freed: VecDeque<u64>,
    ready: VecDeque<Spare>,
    working: Option<FileWork>,
    next_number: u64,
    /// The wait after the last attempt, which found no room.
    wait: Option<Duration>,
    retry_at: Option<Duration>,
    /// The oldest file that is to be given up, if there was no room for that. Part of the work may be done,
    /// so it is repeated under its number. Those after it wait: a start must find no gap.
    repeated: Option<FileWork>,
    /// When it is repeated.
    free_at: Option<Duration>,
    /// The disk had no room for a write to a file that has its full length, as happens where a file system
    /// never writes in place. Until there is room for another file, none is used again: that would not
    /// give back what it takes.
    is_tight: bool,
    /// A block that cannot be refused needs a spare, also one beyond the budget.
    is_waited_for: bool,
    /// Another file needs room on the volume, and a spare is removed for it.
    gives_room: bool,
    /// Whether there may be more room since that was asked for.
    has_given: bool,
}

impl Files {
    /// What an open found. `segments` are not empty, oldest first.
    #[must_use]
    pub fn new(segments: impl IntoIterator<Item = Segment>, spares: &[u64]) -> Self {
        Self {
            segments: segments.into_iter().collect(),
            freed: VecDeque::new(),
            // Nobody knows what they held.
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

    /// Where the log begins. Unit: bytes of log.
    pub(super) fn start_lsn(&self) -> u64 {
        self.segments.front().map_or(0, |first| first.start_lsn)
    }

    /// Whether another segment would exceed the budget and its reserve.
    pub(super) fn are_used_up(&self, config: &Config) -> bool {
        len_of(self.segments.len()) >= config.files_max() + RESERVE_SEGMENTS
    }

    /// A block needs the next spare and cannot be refused.
    pub(super) fn wait_for_spare(&mut self) {
        self.is_waited_for = true;
    }

    /// Whether another file is within the budget, or in its reserve for a block that waits.
    fn may_fill(&self, config: &Config) -> bool {
        let files = len_of(self.segments.len() + self.freed.len() + self.ready.len())
            + u64::from(self.repeated.is_some());
        let reserve = if self.is_waited_for { RESERVE_SEGMENTS } else { 0 };
        files < config.files_max() + reserve
    }

    /// Takes a spare for the segment that begins at `start_lsn`; whether it may hold old blocks.
    pub(super) fn begin_segment(&mut self, start_lsn: u64) -> Option<(u64, bool)> {
        let spare = self.ready.pop_front()?;
        self.is_waited_for = false;
        self.segments.push_back(Segment { start_lsn, first_index: None });
        Some((spare.number, spare.is_used))
    }

    /// Says what the first block of the newest segment holds.
    pub(super) fn began_with(&mut self, first_index: Option<u64>) {
        if let Some(last) = self.segments.back_mut() {
            last.first_index = first_index;
        }
    }

    /// Gives up what lies before the entry behind `purged`. The segment that begins at or before
    /// that entry stays: a start must find one.
    pub(super) fn free(&mut self, purged: u64) {
        let begins_before =
            |segment: &Segment| segment.first_index.is_some_and(|first| first <= purged + 1);
        if let Some(keep_from) = self.segments.iter().rposition(begins_before) {
            self.freed.extend(self.segments.drain(..keep_from).map(|segment| segment.start_lsn));
        }
    }

    /// The next piece of work, if there is one.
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
        // As after a start with a smaller budget.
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

    /// The disk had no room for a write. Returns when it is tried again, unless a file goes before.
    pub(super) fn write_refused(&mut self, now: Duration) -> Duration {
        self.is_tight = true;
        let at = now + self.next_wait();
        self.retry_at = Some(at);
        at
    }

    /// Another file found no room on the volume. A spare is removed for it, and for a while none takes its
    /// place.
    pub(super) fn give_room(&mut self, now: Duration) {
        self.gives_room = true;
        self.has_given = false;
        self.is_tight = true;
        self.wait = Some(RETRY_MAX);
        self.retry_at = Some(now + RETRY_MAX);
    }

    /// Whether that has given room. `None`: it is still being done.
    pub(super) fn has_given_room(&self) -> Option<bool> {
        (!self.gives_room).then_some(self.has_given)
    }

    /// Gives up a file for a write that was refused, a spare if need be: without the write nothing that
    /// frees space gets into the log.
    pub(super) fn make_room(&mut self, config: &Config, now: Duration) -> Option<FileWork> {
        let work = self.next_work(config, now);
        if self.working.is_none() { self.discard_spare() } else { work }
    }

    /// Begins to remove a spare, if there is one.
    fn discard_spare(&mut self) -> Option<FileWork> {
        let Spare { number, .. } = self.ready.pop_back()?;
        self.working = Some(FileWork { number, kind: FileWorkKind::Discard });
        self.working
    }

    /// The wait after another attempt that found no room.
    fn next_wait(&mut self) -> Duration {
        let wait = self.wait.map_or(RETRY_MIN, |wait| (wait * 2).min(RETRY_MAX));
        self.wait = Some(wait);
        wait
    }

    /// Takes what became of the piece of work with this number.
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
                // A spare that could not be removed is found by the next start.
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
                    // What was filled of it is removed.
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

    /// What appends may still write, with `left_bytes` after the last block of the newest segment. `None`: the
    /// budget allows another file. Unit: bytes.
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

    /// What may be written, with `left_bytes` behind the last block of the newest segment.
    pub(super) fn room(&self, left_bytes: u64, config: &Config) -> Room {
        let (segments, spares) = (len_of(self.segments.len()), len_of(self.ready.len()));
        // What is left before a spare may stay empty.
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
