//! The state machine that decides what the log writes next.
//!
//! Its inputs are queued requests, write results and the time. Its outputs are the next disk
//! operations and the requests that have become durable. It performs no I/O, so production,
//! simulation and crash tests run the same logic.
//!
//! One block is in flight at a time, and requests that arrive during the write form the next block.
//! [`QueuedFrame`]s are written in request order. Commit marks never trigger a write; they are
//! piggybacked on the next block.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use pyramid_protocol::LogId;

use crate::block::{self, BlockPlacement, CheckedHeader};
use crate::files::{FileOperation, FileOperationResult, FillMode, SegmentFiles};
use crate::frame::{self, Frame, SegmentHead};
use crate::log::ScanStart;
use crate::types::{AvailableSpace, Config, FatalError, PurgeMark, Vote, WalIdentity};

/// Blocks are large if their average exceeds the target size divided by this number, which gives
/// 128 KiB. Writing that many zeros takes a cloud disk about as long as one more sync.
const LARGE_BLOCK_DIVISOR: u64 = 8;

/// The weight of the newest block in the moving average of their lengths is one over this number.
const AVERAGE_DIVISOR: u64 = 16;

/// One frame in the queue.
#[derive(Clone, Debug)]
pub(crate) struct QueuedFrame {
    /// The frame to write. `None` is a barrier that only waits for earlier items.
    pub frame: Option<Frame>,
    /// The request that is durable once this item is, or `None` if the request has more items.
    pub completes: Option<u64>,
}

/// An event for the state machine.
#[derive(Debug)]
pub(crate) enum CoreInput {
    /// New requests arrived. The list is empty if only time has passed.
    Queue(Vec<QueuedFrame>),
    /// The last write finished.
    Written {
        /// Whether the block is durable.
        result: Result<(), FatalError>,
        /// The block's buffer, for reuse.
        buffer: Vec<u8>,
    },
    /// The last write failed because the disk is full. It may be partially written, and is not
    /// durable.
    DiskFull(BlockWrite),
    /// A file operation finished.
    FileOperationDone {
        /// The [`FileOperation::number`] of the operation.
        number: u64,
        result: FileOperationResult,
    },
    /// Another file on the volume needs space, so a spare should be removed. See
    /// [`WalCore::has_released_space`].
    ReleaseSpace,
    /// The index up to which no entry may remain in a file has changed.
    Scrub(Option<u64>),
    /// No more requests will be queued.
    Stop,
}

/// The actions that the driver must take.
#[derive(Debug, Default)]
pub(crate) struct CoreOutput {
    /// The next write. Its result is reported with [`CoreInput::Written`] or
    /// [`CoreInput::DiskFull`].
    pub write: Option<BlockWrite>,
    /// A background file operation. Its result is reported with [`CoreInput::FileOperationDone`].
    pub file_operation: Option<FileOperation>,
    /// The progress of durability since the last step.
    pub flushed: Option<FlushResult>,
    /// The time, relative to the open, at which to step again if no event occurs.
    pub wake_at: Option<Duration>,
    /// The error that has stopped the log. Nothing more becomes durable.
    pub fatal: Option<FatalError>,
    /// Whether all possible work is finished after [`CoreInput::Stop`].
    pub stopped: bool,
}

/// A block write. The driver renames the spare and syncs the directory if needed, writes the block,
/// and syncs the segment. The sequence is safe to retry after a failed sync, because the whole
/// block is rewritten.
#[derive(Debug)]
pub(crate) struct BlockWrite {
    /// The start LSN of the segment.
    pub start_lsn: u64,
    /// The spare that must be renamed to the segment first.
    pub spare: Option<u64>,
    /// The byte offset within the segment.
    pub at: u64,
    /// The encoded block, which may be followed by zeros.
    pub block: Vec<u8>,
}

/// The requests and entries that a write has made durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FlushResult {
    /// The sequence number up to which all requests are durable.
    pub sequence: Option<u64>,
    /// The last durable entry.
    pub last: Option<LogId>,
    /// The index of the first entry in the block, and the LSN of the block.
    pub first_entry: Option<(u64, u64)>,
    /// The LSN below which the log is durable.
    pub end_lsn: u64,
    /// The last purged index, if the block contains a purge mark.
    pub purged: Option<u64>,
}

impl FlushResult {
    pub(crate) fn sample(&self) -> Option<ScanStart> {
        self.first_entry
            .map(|(index, lsn)| ScanStart { index, lsn })
    }
}

/// The state at the end of the log, from which writing continues.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogTail {
    /// The LSN of the next block.
    pub position: u64,
    /// The LSN at which the last segment ends.
    pub end: u64,
    /// The last valid block that was found when the log was opened.
    pub last_block: CheckedHeader,
    /// The number of times that the log has been opened, including this time.
    pub open_count: u32,
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last commit mark.
    pub committed: Option<LogId>,
    /// The last purge mark.
    pub purged: Option<PurgeMark>,
    /// The last entry.
    pub last: Option<LogId>,
    /// The last index at the first open since the last verification; see
    /// [`SegmentHead::opened_at`].
    pub opened_at: Option<u64>,
}

/// The state machine of the log.
#[derive(Debug)]
pub(crate) struct WalCore {
    config: Config,
    identity: WalIdentity,
    seed: u32,
    queue: VecDeque<QueuedFrame>,
    /// The number of queued frames, excluding commit marks.
    queued_frames: usize,
    in_flight: Option<InFlight>,
    /// The retry time and the write, if the in-flight write found the disk full.
    retry: Option<(Duration, BlockWrite)>,
    tail: LogTail,
    /// The LSN at which the last block ends. The next block may start after a gap.
    end_lsn: u64,
    prev_header_crc: u32,
    /// Whether the next block needs a segment head even if it does not start a segment.
    head_is_due: bool,
    /// When an idle block should follow the last data block.
    idle_at: Option<Duration>,
    /// The moving average of the length of data blocks.
    average_block_bytes: u64,
    /// The LSNs after the last write that may be only allocated; see [`FillMode::Allocate`]. They are
    /// forgotten at a restart, which only makes syncs slower.
    unfilled: Range<u64>,
    files: SegmentFiles,
    buffer: Vec<u8>,
    is_stopping: bool,
    fatal: Option<FatalError>,
}

#[derive(Debug)]
struct InFlight {
    flushed: FlushResult,
    is_idle: bool,
}

/// The contents of the next block.
struct BlockPlan {
    /// The number of items to take from the front of the queue.
    items: usize,
    is_idle: bool,
    /// The encoded length of the frames.
    body_len: usize,
}

impl WalCore {
    /// Creates the state machine for a log that was just opened.
    #[must_use]
    pub(crate) fn new(
        config: Config,
        identity: WalIdentity,
        start: LogTail,
        mut files: SegmentFiles,
    ) -> Self {
        // The previous process may have exited before it freed the purged segments.
        if let Some(purged) = start.purged {
            files.free(purged.upto.index);
        }
        // If the previous process wrote a data block last, the idle block is still due.
        let idle_at = (!start.last_block.header.is_idle()).then_some(config.idle_after);
        Self {
            seed: block::seed(&identity.wal_id),
            files,
            prev_header_crc: start.last_block.header_crc,
            config,
            identity,
            queue: VecDeque::new(),
            queued_frames: 0,
            in_flight: None,
            retry: None,
            tail: start,
            end_lsn: start.last_block.header.lsn + start.last_block.header.block_len(),
            head_is_due: true,
            idle_at,
            average_block_bytes: 0,
            unfilled: 0..0,
            buffer: Vec::new(),
            is_stopping: false,
            fatal: None,
        }
    }

    /// Returns the size of the log from `needed_from` to the end of the last block built. Purged
    /// data in the same segment is excluded; otherwise a budget below one segment would always be
    /// full.
    #[must_use]
    pub(crate) fn log_bytes(&self, needed_from: u64) -> u64 {
        self.files.log_bytes(needed_from..self.tail.position)
    }

    /// Returns the index below which no file holds a byte of an entry.
    #[must_use]
    pub(crate) fn oldest_stored_index(&self) -> u64 {
        self.files.scrub.oldest_index()
    }

    /// Returns how much of the budget is used, which is at least [`Self::log_bytes`].
    ///
    /// Once the budget allows no more files, all space that appends cannot use counts as used. The
    /// log thus comes under pressure, which triggers a purge, before appends run out of space.
    #[must_use]
    pub(crate) fn used_bytes(&self, needed_from: u64) -> u64 {
        let needed = self.log_bytes(needed_from);
        let left = self
            .files
            .append_bytes_remaining(self.tail.end - self.tail.position, &self.config);
        let unusable = left.map(|left| self.config.append_bytes_max().saturating_sub(left));
        needed.max(unusable.unwrap_or_default())
    }

    /// Returns the LSN at which the last block ends.
    #[must_use]
    pub(crate) fn end_lsn(&self) -> u64 {
        self.end_lsn
    }

    /// Returns whether the last spare or the last write found the disk full.
    #[must_use]
    pub(crate) fn is_disk_full(&self) -> bool {
        self.retry.is_some() || self.files.is_disk_full()
    }

    /// Returns whether the disk is full, or no new file has been created since it was.
    #[must_use]
    pub(crate) fn lacks_space(&self) -> bool {
        self.is_disk_full() || self.files.probe_at().is_some()
    }

    /// Returns whether the last [`CoreInput::ReleaseSpace`] freed space, or `None` while it is in
    /// progress.
    #[must_use]
    pub(crate) fn has_released_space(&self) -> Option<bool> {
        self.files.has_released_space()
    }

    /// Returns the free space in the existing files.
    #[must_use]
    pub(crate) fn space(&self) -> AvailableSpace {
        self.files
            .space(self.tail.end - self.tail.position, &self.config)
    }

    /// Returns how the spare that is being created should be filled.
    #[must_use]
    pub(crate) fn fill_mode(&self) -> FillMode {
        // After the disk was full, appends are refused until a new spare is complete.
        if self.is_disk_full() {
            FillMode::Urgent
        } else if !self.waits_for_files() {
            FillMode::Throttled
        } else if self.has_large_blocks() {
            FillMode::Allocate
        } else {
            FillMode::Urgent
        }
    }

    fn has_large_blocks(&self) -> bool {
        self.average_block_bytes > self.config.block_bytes_max / LARGE_BLOCK_DIVISOR
    }

    /// Returns whether the current file operation is blocking other work, or soon will.
    fn waits_for_files(&self) -> bool {
        let left = self.tail.end - self.tail.position;
        let is_filling = left <= self.config.segment_bytes / 4 * 3;
        let is_releasing = self.files.has_released_space().is_none();
        self.is_stopping || is_releasing || (!self.files.has_spare() && is_filling)
    }

    /// Processes one event and returns the resulting actions. `now` is the time since the open.
    pub(crate) fn step(&mut self, input: CoreInput, now: Duration) -> CoreOutput {
        let mut output = CoreOutput::default();
        match input {
            CoreInput::Queue(items) => items.into_iter().for_each(|item| self.enqueue(item)),
            CoreInput::Written { result, buffer } => {
                self.buffer = buffer;
                match (result, self.in_flight.take()) {
                    (Ok(()), Some(done)) => {
                        self.idle_at = (!done.is_idle).then(|| now + self.config.idle_after);
                        if let Some(purged) = done.flushed.purged {
                            self.files.free(purged);
                        }
                        output.flushed = Some(done.flushed);
                    }
                    (Ok(()), None) => {}
                    (Err(fatal), _) => self.fatal = Some(fatal),
                }
            }
            CoreInput::DiskFull(write) => self.retry = Some((self.files.on_disk_full(now), write)),
            CoreInput::FileOperationDone { number, result } => {
                if let (FileOperationResult::Ready, Some((at, _))) = (&result, &mut self.retry) {
                    // The operation may have freed space, so retry immediately.
                    *at = now;
                }
                if let Err(fatal) = self.files.complete_work(number, result, now) {
                    self.fatal = Some(fatal);
                }
            }
            CoreInput::ReleaseSpace => self.files.release_space(now),
            CoreInput::Scrub(target) => self.files.scrub.target = target,
            CoreInput::Stop => self.is_stopping = true,
        }
        if self.fatal.is_none() && self.in_flight.is_none() {
            self.next_block(now, &mut output);
        }
        if self.fatal.is_some() {
            output.fatal.clone_from(&self.fatal);
            return output;
        }
        if let Some((_, write)) = self.retry.take_if(|(at, _)| *at <= now) {
            // The retried write takes precedence over new files.
            output.write = Some(write);
            return output;
        }
        let left_bytes = self.tail.end - self.tail.position;
        if self.retry.is_some() {
            output.file_operation = self.files.make_space(left_bytes, &self.config, now);
            output.stopped = self.is_stopping && !self.files.is_working();
        } else if !self.is_stopping || self.queued_frames > 0 {
            // During shutdown, do not create spares that only later appends would need.
            output.file_operation = self.files.next_work(left_bytes, &self.config, now);
        }
        let idle_at = self.idle_at.filter(|_| self.in_flight.is_none());
        let retry_at = self.retry.as_ref().map(|(at, _)| *at);
        // Overdue work is waiting for an event, so it needs no timer.
        let wakes = [
            idle_at,
            retry_at,
            self.files.retry_at(),
            self.files.probe_at(),
        ];
        output.wake_at = wakes.into_iter().flatten().filter(|at| *at > now).min();
        output
    }

    fn enqueue(&mut self, item: QueuedFrame) {
        let is_mark = is_commit_mark(&item);
        if !is_mark {
            self.queued_frames += usize::from(item.frame.is_some());
        } else if self.queue.back().is_some_and(is_commit_mark) {
            // The new commit mark supersedes the previous one.
            self.queue.pop_back();
        }
        self.queue.push_back(item);
    }

    /// Builds the next block if there is something to write and space for it.
    fn next_block(&mut self, now: Duration, output: &mut CoreOutput) {
        if self.queued_frames == 0 {
            let waiting = self.queue.iter().filter_map(|item| item.completes).max();
            if let Some(sequence) = waiting {
                self.queue.retain(is_commit_mark);
                self.queue.iter_mut().for_each(|item| item.completes = None);
                let before = output.flushed;
                output.flushed = Some(FlushResult {
                    sequence: Some(sequence),
                    last: self.tail.last,
                    first_entry: before.and_then(|flushed| flushed.first_entry),
                    end_lsn: self.end_lsn,
                    purged: before.and_then(|flushed| flushed.purged),
                });
            }
        }
        let plan = if self.queued_frames > 0 {
            self.plan_data()
        } else if self.idle_at.is_some_and(|at| self.is_stopping || at <= now) {
            self.plan_idle()
        } else {
            output.stopped = self.is_stopping;
            return;
        };
        match self.advance(&plan) {
            Some(spare) => output.write = Some(self.build(&plan, spare)),
            // Do not delay shutdown for a spare, which may never be created on a full disk.
            None => output.stopped = self.is_stopping && !self.files.is_working(),
        }
    }

    fn plan_data(&self) -> BlockPlan {
        let mut plan = BlockPlan {
            items: 0,
            is_idle: false,
            body_len: 0,
        };
        let len_max = usize::try_from(self.config.block_bytes_max).unwrap_or(usize::MAX);
        // A commit mark never forms a block on its own, so it joins even an oversized frame.
        let mut has_data = false;
        for item in &self.queue {
            let len = item.frame.as_ref().map_or(0, Frame::encoded_len);
            if has_data && plan.body_len + len > len_max {
                break;
            }
            plan.items += 1;
            plan.body_len += len;
            has_data |= item.frame.is_some() && !is_commit_mark(item);
        }
        plan
    }

    /// Plans an idle block. The queue contains only commit marks at this point.
    fn plan_idle(&self) -> BlockPlan {
        let marks = self.queue.iter().filter_map(|item| item.frame.as_ref());
        let marks_len: usize = marks.map(Frame::encoded_len).sum();
        BlockPlan {
            items: self.queue.len(),
            is_idle: true,
            body_len: Frame::Idle.encoded_len() + marks_len,
        }
    }

    /// Advances to a position where the block fits. Returns `None` if a spare is needed and none is
    /// ready. Otherwise returns the spare that must become the next segment, if any, and whether it
    /// was recycled.
    fn advance(&mut self, plan: &BlockPlan) -> Option<Option<(u64, bool)>> {
        let head_len = SegmentHead::LEN + frame::HEADER_LEN;
        let has_head = self.head_is_due || self.is_at_start();
        let body_len = plan.body_len + if has_head { head_len } else { 0 };
        let body_len = u64::try_from(body_len).unwrap_or(u64::MAX);
        let LogTail { position, end, .. } = self.tail;
        let first_uncommitted = self.head().first_uncommitted();
        let fits = position + block::block_len(body_len) <= end;
        if fits
            && !self
                .files
                .close_early(position..end, first_uncommitted, &self.config)
        {
            return Some(None);
        }
        let Some(spare) = self.files.start_segment(end, first_uncommitted) else {
            // An idle block must neither exceed the budget nor stop the log.
            if !plan.is_idle {
                self.files.wait_for_spare();
                if self.files.is_exhausted(&self.config) {
                    let wal_bytes_max = self.config.wal_bytes_max;
                    self.fatal = Some(FatalError::BudgetExhausted { wal_bytes_max });
                }
            }
            return None;
        };
        self.tail.position = self.tail.end;
        self.tail.end += self.config.segment_bytes;
        Some(Some(spare))
    }

    fn build(&mut self, plan: &BlockPlan, spare: Option<(u64, bool)>) -> BlockWrite {
        let is_first = self.is_at_start();
        let mut frames = Vec::with_capacity(plan.items + 2);
        if std::mem::take(&mut self.head_is_due) || is_first {
            frames.push(Frame::SegmentHead(self.head()));
        }
        if plan.is_idle {
            frames.push(Frame::Idle);
        }
        let mut sequence = None;
        for item in self.queue.drain(..plan.items) {
            self.queued_frames -= usize::from(item.frame.is_some() && !is_commit_mark(&item));
            sequence = item.completes.or(sequence);
            frames.extend(item.frame);
        }
        for frame in &frames {
            self.tail.apply(frame);
        }
        let lsn = self.tail.position;
        let placement = BlockPlacement {
            lsn,
            prev_header_crc: self.prev_header_crc,
            open_count: self.tail.open_count,
            term: self.tail.vote.map_or(0, |vote| vote.term),
            is_first,
            // An empty segment left by the previous process may be a recycled file.
            is_used: is_first && spare.is_none_or(|(_, is_used)| is_used),
            is_idle: plan.is_idle,
        };
        let mut bytes = std::mem::take(&mut self.buffer);
        let checked = block::encode(placement, self.seed, frames.iter(), &mut bytes);
        let first_entry = checked.header.first_index.map(|index| (index, lsn));
        self.files.set_first_index(checked.header.first_index);
        self.prev_header_crc = checked.header_crc;
        self.tail.position += checked.header.block_len();
        self.end_lsn = self.tail.position;
        if !plan.is_idle {
            let others = self.average_block_bytes * (AVERAGE_DIVISOR - 1);
            self.average_block_bytes = (others + checked.header.block_len()) / AVERAGE_DIVISOR;
        }
        let purged = frames.iter().rev().find_map(|frame| {
            if let Frame::Purged(purged) = frame {
                Some(purged.upto.index)
            } else {
                None
            }
        });
        let last = self.tail.last;
        let end_lsn = self.end_lsn;
        let flushed = FlushResult {
            sequence,
            last,
            first_entry,
            end_lsn,
            purged,
        };
        self.in_flight = Some(InFlight {
            flushed,
            is_idle: plan.is_idle,
        });
        let start_lsn = self.tail.end - self.config.segment_bytes;
        let spare = spare.map(|(number, _)| number);
        self.fill_ahead(&mut bytes);
        BlockWrite {
            start_lsn,
            spare,
            at: lsn - start_lsn,
            block: bytes,
        }
    }

    /// Adds zeros after the block that was just built, if small blocks have reached space that is
    /// only allocated. The syncs of the next blocks then need no update of metadata.
    fn fill_ahead(&mut self, block: &mut Vec<u8>) {
        let LogTail { position, end, .. } = self.tail;
        if self.fill_mode() == FillMode::Allocate {
            let start = if self.unfilled.end < end {
                end
            } else {
                self.unfilled.start
            };
            self.unfilled = start..end + self.config.segment_bytes;
        } else if self.unfilled.contains(&(position - 1))
            && !self.has_large_blocks()
            // On a copy-on-write file system, the zeros would need space.
            && !self.lacks_space()
        {
            self.unfilled.start = end.min(position + self.config.block_bytes_max);
            let zeros = usize::try_from(self.unfilled.start - position).unwrap_or_default();
            block.resize(block.len() + zeros, 0);
        }
    }

    fn head(&self) -> SegmentHead {
        SegmentHead {
            identity: self.identity,
            vote: self.tail.vote,
            committed: self.tail.committed,
            purged: self.tail.purged,
            opened_at: self.tail.opened_at,
            open_count: self.tail.open_count,
        }
    }

    /// Returns whether the next block is the first of the current segment.
    fn is_at_start(&self) -> bool {
        self.tail.position + self.config.segment_bytes == self.tail.end
    }
}

impl LogTail {
    /// Updates the state with a frame that is being written.
    fn apply(&mut self, frame: &Frame) {
        match frame {
            Frame::Entry(entry) => self.last = Some(entry.id),
            Frame::Vote(vote) => self.vote = Some(*vote),
            Frame::Committed(id) => self.committed = Some(*id),
            Frame::TruncateAfter(after) => {
                let purged = self.purged.map(|purged| purged.upto);
                let is_truncated = match (self.last, after) {
                    (Some(last), Some(after)) => after.index < last.index,
                    (Some(_), None) => true,
                    (None, _) => false,
                };
                if is_truncated {
                    self.last = after.or(purged);
                }
            }
            Frame::Purged(purged) => {
                self.purged = Some(*purged);
                if self.last.is_none_or(|last| last.index < purged.upto.index) {
                    self.last = Some(purged.upto);
                }
            }
            Frame::SegmentHead(head) => self.opened_at = head.opened_at,
            Frame::Idle => {}
        }
    }
}

fn is_commit_mark(item: &QueuedFrame) -> bool {
    matches!(item.frame, Some(Frame::Committed(_)))
}

#[cfg(test)]
mod tests;
