//! Manages the files of the log within its budget: active segments, purged segments and spares.
//!
//! A purged segment is recycled as a spare unless there are enough spares already. Recycling halves
//! the write volume, because a new file is normally filled with zeros first.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use crate::scrub::{LogFile, Scrub};
use crate::types::{AvailableSpace, Config, FatalError, RESERVE_SEGMENTS};

/// The initial retry delay when the disk is full.
const RETRY_MIN: Duration = Duration::from_millis(100);

/// The maximum retry delay. The delay doubles after each failure.
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Spares may take up the budget divided by this number.
const SPARES_DIVISOR: u64 = 8;

/// The segment size divided by this number is reserved from appends while no spare exists.
const RESERVE_DIVISOR: u64 = 16;

/// The segment size divided by this number is the part of the reserve that only votes and purge
/// marks may use. A replica cannot start without it.
const STARTUP_DIVISOR: u64 = 4 * RESERVE_DIVISOR;

/// An active segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    /// The LSN of the segment's first byte.
    pub start_lsn: u64,
    /// The index of the segment's first entry, if any. Blocks without entries may precede it.
    pub first_index: Option<u64>,
}

/// A background file operation. The driver reports its result with the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileOperation {
    /// Identifies the operation, and the spare that it creates or removes.
    pub number: u64,
    pub kind: FileOperationKind,
}

/// The kinds of file operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileOperationKind {
    /// Creates a spare that reads as zeros; see [`FillMode`].
    Fill,
    /// Turns the segment that starts at this LSN into a spare.
    Recycle(u64),
    /// Removes the segment that starts at this LSN.
    Remove(u64),
    /// Removes the spare that has the number of this operation.
    Discard,
    /// Does the same durably, and is retried if the disk is full.
    RemoveSpare,
}

/// How a new spare is filled. The mode can change while it is being filled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FillMode {
    /// Zeros are written in small pieces with pauses, so that appends hardly notice.
    #[default]
    Throttled,
    /// Zeros are written as fast as possible, because other work waits for the file.
    Urgent,
    /// The rest of the file is only allocated. This halves the writes to the disk, but every sync of
    /// a block in that part must also update the metadata of the file system.
    Allocate,
}

/// The result of a file operation.
#[derive(Debug)]
pub(crate) enum FileOperationResult {
    /// The operation succeeded, and any spare that it created is ready.
    Ready,
    /// The disk is full.
    DiskFull,
    /// The operation failed with a disk error.
    Failed(FatalError),
}

impl FileOperationKind {
    /// Returns the segment that this operation retires, if any.
    #[must_use]
    pub(crate) fn segment(self) -> Option<u64> {
        match self {
            Self::Fill | Self::Discard | Self::RemoveSpare => None,
            Self::Recycle(start_lsn) | Self::Remove(start_lsn) => Some(start_lsn),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct SpareSegment {
    number: u64,
    /// Whether the file may contain stale blocks.
    is_recycled: bool,
}

/// The files of the log. At most one file operation is in progress at a time.
#[derive(Debug)]
pub(crate) struct SegmentFiles {
    /// The active segments, oldest first.
    segments: VecDeque<Segment>,
    /// The fewest active segments since the log was opened. They may exceed a budget that was lowered.
    segments_min: usize,
    /// The purged segments that have not been recycled or removed yet, oldest first.
    purged_segments: VecDeque<u64>,
    ready: VecDeque<SpareSegment>,
    in_progress: Option<FileOperation>,
    next_number: u64,
    /// The current retry delay, if the last attempt found the disk full.
    retry_delay: Option<Duration>,
    retry_at: Option<Duration>,
    /// A recycle or remove operation that found the disk full. It may be partially done, so it is
    /// retried under the same number. Later segments wait for it, because recovery must not find a
    /// gap.
    retry_work: Option<FileOperation>,
    /// When to retry the operation in `retry_work`.
    retry_work_at: Option<Duration>,
    /// This is set when a write to a preallocated file found the disk full, as happens on
    /// copy-on-write file systems. Segments are then removed instead of recycled until a new file
    /// can be created, because recycling would not free their space.
    skips_recycling: bool,
    /// Whether a block that cannot be refused is waiting for a spare, even one beyond the budget.
    is_spare_needed: bool,
    /// Whether a spare is being removed because another file on the volume needs space.
    is_releasing: bool,
    /// Whether space may have been freed since the last such request.
    has_released: bool,
    /// When to create a file that the log does not need, to find out whether the disk is still full.
    /// It is set from a full disk until a new file exists. Recycling proves nothing about the space.
    probe_at: Option<Duration>,
    /// Whether the last fill was such a probe, whose failure refuses no appends.
    is_probing: bool,
    pub(crate) scrub: Scrub,
}

impl SegmentFiles {
    /// Creates the file set that recovery found. `segments` must be non-empty and oldest first.
    #[must_use]
    pub(crate) fn new(segments: impl IntoIterator<Item = Segment>, spares: &[u64]) -> Self {
        let segments: VecDeque<_> = segments.into_iter().collect();
        let mut scrub = Scrub::default();
        scrub.date(
            segments
                .iter()
                .map(|it| (LogFile::Segment(it.start_lsn), 0)),
        );
        scrub.date(spares.iter().map(|number| (LogFile::Spare(*number), 0)));
        Self {
            segments_min: segments.len(),
            segments,
            purged_segments: VecDeque::new(),
            // It is unknown whether these spares were used before, so treat them as recycled.
            ready: spares
                .iter()
                .map(|number| SpareSegment {
                    number: *number,
                    is_recycled: true,
                })
                .collect(),
            in_progress: None,
            next_number: spares.iter().max().map_or(0, |last| last + 1),
            retry_delay: None,
            retry_at: None,
            retry_work: None,
            retry_work_at: None,
            skips_recycling: false,
            is_spare_needed: false,
            is_releasing: false,
            has_released: false,
            probe_at: None,
            is_probing: false,
            scrub,
        }
    }

    /// Returns the LSN at which the oldest active segment starts.
    pub(super) fn start_lsn(&self) -> u64 {
        self.segments.front().map_or(0, |first| first.start_lsn)
    }

    /// Returns whether another segment would exceed both the budget and its reserve.
    pub(super) fn is_exhausted(&self, config: &Config) -> bool {
        to_u64(self.segments.len()) >= self.files_max_with_reserve(config)
    }

    /// A log that was opened beyond its budget keeps its reserve, because even a purge needs a block.
    fn files_max_with_reserve(&self, config: &Config) -> u64 {
        config.files_max().max(to_u64(self.segments_min)) + RESERVE_SEGMENTS
    }

    /// Records that a block that cannot be refused is waiting for a spare.
    pub(super) fn wait_for_spare(&mut self) {
        self.is_spare_needed = true;
    }

    /// Returns whether another file fits in the budget, including the reserve if a block is
    /// waiting.
    fn may_fill(&self, config: &Config) -> bool {
        let files = to_u64(self.segments.len() + self.purged_segments.len() + self.ready.len())
            + u64::from(self.retry_work.is_some());
        files
            < if self.is_spare_needed {
                self.files_max_with_reserve(config)
            } else {
                config.files_max()
            }
    }

    /// Takes a spare for the segment at `start_lsn`. Returns its number and whether it may contain
    /// stale blocks.
    pub(super) fn start_segment(
        &mut self,
        start_lsn: u64,
        first_uncommitted: u64,
    ) -> Option<(u64, bool)> {
        let at = self.clean_spare().unwrap_or(0);
        let spare = self.ready.remove(at)?;
        self.scrub
            .start_segment(spare.number, start_lsn, first_uncommitted);
        self.is_spare_needed = false;
        self.segments.push_back(Segment {
            start_lsn,
            first_index: None,
        });
        Some((spare.number, spare.is_recycled))
    }

    /// Returns the position of the first spare that no scrub needs to remove.
    fn clean_spare(&self) -> Option<usize> {
        self.ready
            .iter()
            .position(|it| !self.scrub.is_stale(LogFile::Spare(it.number)))
    }

    /// Returns whether stale files should be removed now. On a full disk, the log might not get
    /// their space back.
    fn is_scrubbing(&self) -> bool {
        self.scrub.is_pending()
            && !self.is_disk_full()
            && self.probe_at.is_none()
            && self.retry_work.is_none()
    }

    /// Gives up the `unused` LSNs of the newest segment, if it is stale and its successor would not
    /// be. Returns whether it did. A spare is then ready.
    ///
    /// Only one such segment awaits its purge, and the closed segments take at most half of the files
    /// that appends may use. A scrub therefore never puts the log under pressure.
    pub(super) fn close_early(
        &mut self,
        unused: Range<u64>,
        first_uncommitted: u64,
        config: &Config,
    ) -> bool {
        let start_lsn = unused.end - config.segment_bytes;
        let is_due = self.is_scrubbing()
            && self.scrub.is_stale(LogFile::Segment(start_lsn))
            && Some(first_uncommitted) > self.scrub.target
            && self.clean_spare().is_some()
            // Recovery takes a segment without a block for the end of the log.
            && unused.start > start_lsn
            && self.scrub.skipped.end <= self.start_lsn()
            && 2 * to_u64(self.segments.len()) <= config.files_max() - config.spares_reserved();
        if is_due {
            self.scrub.skipped = unused;
        }
        is_due
    }

    /// Returns the size of the log within `lsns`, without what [`Self::close_early`] has skipped.
    pub(super) fn log_bytes(&self, lsns: Range<u64>) -> u64 {
        let start = lsns.start.max(self.start_lsn());
        let skipped = &self.scrub.skipped;
        let skipped_bytes = skipped.end.saturating_sub(skipped.start.max(start));
        lsns.end.saturating_sub(start + skipped_bytes)
    }

    /// Records the first entry of a block in the newest segment, unless the segment has one.
    pub(super) fn set_first_index(&mut self, first_index: Option<u64>) {
        if let Some(last) = self.segments.back_mut() {
            last.first_index = last.first_index.or(first_index);
        }
    }

    /// Frees the segments that contain only entries up to `purged`. The last segment that starts at
    /// or before the next entry is kept, because recovery needs it.
    pub(super) fn free(&mut self, purged: u64) {
        let starts_before =
            |segment: &Segment| segment.first_index.is_some_and(|first| first <= purged + 1);
        if let Some(keep_from) = self.segments.iter().rposition(starts_before) {
            self.purged_segments.extend(
                self.segments
                    .drain(..keep_from)
                    .map(|segment| segment.start_lsn),
            );
            self.segments_min = self.segments_min.min(self.segments.len());
        }
    }

    /// Starts and returns the next file operation, if one is needed. `left_bytes` is the free space
    /// in the newest segment.
    pub(super) fn next_work(
        &mut self,
        left_bytes: u64,
        config: &Config,
        now: Duration,
    ) -> Option<FileOperation> {
        if self.in_progress.is_some() {
            return None;
        }
        // While a spare exists, entries may fill the newest segment to its end.
        let can_start =
            self.ready.len() > 1 || left_bytes >= config.segment_bytes / STARTUP_DIVISOR;
        if self.is_releasing
            && !self.has_released
            && can_start
            && let Some(work) = self.discard_spare()
        {
            return Some(work);
        }
        self.is_releasing = false;
        // The files can exceed the budget after a restart with a smaller one.
        let is_over = to_u64(self.segments.len() + self.ready.len()) > config.files_max();
        if is_over
            && !self.is_spare_needed
            && let Some(work) = self.discard_spare()
        {
            return Some(work);
        }
        let ready = to_u64(self.ready.len());
        let spares_min = to_u64(config.spares_min);
        let needs_spare = ready < spares_min || self.skips_recycling;
        // A log that has all the files of its budget needs no more space.
        self.probe_at = self.probe_at.filter(|_| self.may_fill(config));
        let is_fill_due = if needs_spare {
            self.retry_at.is_none_or(|at| at <= now)
        } else {
            self.probe_at.is_some_and(|at| at <= now)
        };
        let may_free = self.retry_work_at.is_none_or(|at| at <= now);
        if let Some(work) = self.retry_work.take_if(|_| may_free) {
            self.retry_work_at = None;
            self.in_progress = Some(work);
            return self.in_progress;
        }
        let kind = if let Some(start_lsn) = self.purged_segments.pop_front_if(|_| may_free) {
            let spares_max =
                spares_min.max(config.wal_bytes_max / config.segment_bytes / SPARES_DIVISOR);
            let is_within_budget = to_u64(self.segments.len()) + ready < config.files_max();
            let is_stale = self.is_scrubbing() && self.scrub.is_stale(LogFile::Segment(start_lsn));
            if ready < spares_max && is_within_budget && !self.skips_recycling && !is_stale {
                FileOperationKind::Recycle(start_lsn)
            } else {
                FileOperationKind::Remove(start_lsn)
            }
        } else if is_fill_due && self.may_fill(config) {
            FileOperationKind::Fill
        } else {
            // This comes last, so a spare is replaced before the next one is removed.
            return self.remove_stale_spare(config);
        };
        if kind == FileOperationKind::Fill {
            self.retry_at = None;
            self.is_probing = !needs_spare;
        }
        self.in_progress = Some(FileOperation {
            number: self.next_number,
            kind,
        });
        self.next_number += 1;
        self.in_progress
    }

    /// Handles a write that found the disk full. Returns when to retry it, unless a file is removed
    /// earlier.
    pub(super) fn on_disk_full(&mut self, now: Duration) -> Duration {
        self.skips_recycling = true;
        self.probe_at = Some(now + RETRY_MAX);
        let at = now + self.next_retry_delay();
        self.retry_at = Some(at);
        at
    }

    /// Schedules the removal of a spare because another file on the volume needs space. The spare
    /// is not replaced for a while. The last spare is kept if the next startup would need it.
    pub(super) fn release_space(&mut self, now: Duration) {
        self.is_releasing = true;
        self.has_released = false;
        self.skips_recycling = true;
        self.retry_delay = Some(RETRY_MAX);
        self.retry_at = Some(now + RETRY_MAX);
    }

    /// Returns whether the last release freed space, or `None` while it is in progress.
    pub(super) fn has_released_space(&self) -> Option<bool> {
        (!self.is_releasing).then_some(self.has_released)
    }

    /// Frees a file, or if necessary a spare, for a write that found the disk full. Until that
    /// write succeeds, no entry that frees space can be written.
    pub(super) fn make_space(
        &mut self,
        left_bytes: u64,
        config: &Config,
        now: Duration,
    ) -> Option<FileOperation> {
        let work = self.next_work(left_bytes, config, now);
        if self.in_progress.is_none() {
            self.discard_spare()
        } else {
            work
        }
    }

    /// Starts removing a spare, if there is one.
    fn discard_spare(&mut self) -> Option<FileOperation> {
        let SpareSegment { number, .. } = self.ready.pop_back()?;
        self.in_progress = Some(FileOperation {
            number,
            kind: FileOperationKind::Discard,
        });
        self.in_progress
    }

    /// Starts removing a stale spare, unless only the reserved spare is left.
    fn remove_stale_spare(&mut self, config: &Config) -> Option<FileOperation> {
        if !self.is_scrubbing() || to_u64(self.ready.len()) <= config.spares_reserved() {
            return None;
        }
        let number = self.scrub.stale_spare()?;
        self.ready.retain(|spare| spare.number != number);
        self.in_progress = Some(FileOperation {
            number,
            kind: FileOperationKind::RemoveSpare,
        });
        self.in_progress
    }

    /// Doubles and returns the retry delay.
    fn next_retry_delay(&mut self) -> Duration {
        let retry_delay = self
            .retry_delay
            .map_or(RETRY_MIN, |retry_delay| (retry_delay * 2).min(RETRY_MAX));
        self.retry_delay = Some(retry_delay);
        retry_delay
    }

    /// Handles the result of the file operation with this number.
    pub(super) fn complete_work(
        &mut self,
        number: u64,
        result: FileOperationResult,
        now: Duration,
    ) -> Result<(), FatalError> {
        let Some(work) = self.in_progress.take_if(|work| work.number == number) else {
            return Ok(());
        };
        match result {
            FileOperationResult::Ready | FileOperationResult::DiskFull
                if work.kind == FileOperationKind::Discard =>
            {
                // If the spare could not be removed, the next startup or scrub finds it.
                if matches!(result, FileOperationResult::Ready) {
                    self.scrub.remove(LogFile::Spare(number));
                }
                self.has_released = true;
                Ok(())
            }
            FileOperationResult::Ready => {
                match work.kind {
                    FileOperationKind::Fill => {
                        self.ready.push_back(SpareSegment {
                            number,
                            is_recycled: false,
                        });
                        self.skips_recycling = false;
                        self.probe_at = None;
                    }
                    FileOperationKind::Recycle(start_lsn) => {
                        self.scrub.recycle(start_lsn, number);
                        self.ready.push_back(SpareSegment {
                            number,
                            is_recycled: true,
                        });
                    }
                    FileOperationKind::Remove(start_lsn) => {
                        self.scrub.remove(LogFile::Segment(start_lsn));
                    }
                    FileOperationKind::RemoveSpare | FileOperationKind::Discard => {
                        self.scrub.remove(LogFile::Spare(number));
                    }
                }
                self.scrub.on_dir_synced();
                self.retry_delay = None;
                Ok(())
            }
            FileOperationResult::DiskFull if work.kind == FileOperationKind::Fill => {
                // The partially filled file has been removed.
                self.has_released = true;
                self.probe_at = Some(now + RETRY_MAX);
                if !self.is_probing {
                    self.retry_at = Some(now + self.next_retry_delay());
                }
                Ok(())
            }
            FileOperationResult::DiskFull => {
                self.retry_work = Some(work);
                self.retry_work_at = Some(now + self.next_retry_delay());
                Ok(())
            }
            FileOperationResult::Failed(fatal) => Err(fatal),
        }
    }

    pub(super) fn is_working(&self) -> bool {
        self.in_progress.is_some()
    }

    pub(super) fn has_spare(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns how many bytes appends may still write, given `left_bytes` of free space in the
    /// newest segment. Returns `None` if the budget allows another file.
    pub(super) fn append_bytes_remaining(&self, left_bytes: u64, config: &Config) -> Option<u64> {
        let segments = to_u64(self.segments.len());
        let spares = to_u64(self.ready.len());
        let reserved = config.spares_reserved();
        if segments + spares < config.files_max() {
            return None;
        }
        if segments + reserved > config.files_max() {
            return Some(0);
        }
        let spare_bytes = spares.saturating_sub(reserved) * config.segment_bytes;
        Some((left_bytes + spare_bytes).saturating_sub(config.segment_bytes / RESERVE_DIVISOR))
    }

    /// Returns the writable space, given `left_bytes` of free space in the newest segment.
    pub(super) fn space(&self, left_bytes: u64, config: &Config) -> AvailableSpace {
        let segments = to_u64(self.segments.len());
        let spares = to_u64(self.ready.len());
        // The rest of the current segment may be skipped, so it does not add to the spares.
        let with = |spares: u64| left_bytes.max(spares * config.segment_bytes);
        let is_exhausted = self.is_disk_full() || segments + spares >= config.files_max();
        let reserved = if is_exhausted {
            config.spares_reserved()
        } else {
            0
        };
        let append_bytes = if segments + reserved > config.files_max() {
            // The newest segment was the reserved spare.
            0
        } else {
            with(spares.saturating_sub(reserved))
        };
        AvailableSpace {
            bytes: with(spares),
            append_bytes,
            reserve_bytes: config.segment_bytes / RESERVE_DIVISOR,
            is_exhausted,
        }
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.retry_delay.is_some()
    }

    pub(super) fn probe_at(&self) -> Option<Duration> {
        self.probe_at
    }

    pub(super) fn retry_at(&self) -> Option<Duration> {
        [self.retry_at, self.retry_work_at]
            .into_iter()
            .flatten()
            .min()
    }
}

fn to_u64(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}
