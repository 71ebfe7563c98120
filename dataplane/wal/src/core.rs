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
        self.tail
            .position
            .saturating_sub(needed_from.max(self.files.start_lsn()))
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
        if self.tail.position + block::block_len(body_len) <= self.tail.end {
            return Some(None);
        }
        let Some(spare) = self.files.start_segment(self.tail.end) else {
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
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::LogEntry;
    use crate::block::BlockHeader;
    use crate::files::{FileOperationKind, Segment};

    const IDENTITY: WalIdentity = WalIdentity {
        cluster_id: [1; 16],
        node_id: 5,
        disk_id: [2; 16],
        wal_id: [3; 16],
    };

    const MS: Duration = Duration::from_millis(1);

    fn config() -> Config {
        Config {
            segment_bytes: 64 << 10,
            block_bytes_max: 8 << 10,
            entry_bytes_max: 30 << 10,
            ..Config::new(1 << 20, 1 << 20)
        }
    }

    /// Returns a core with two spares, whose log ends with an idle block before `position`.
    fn core_at(position: u64) -> WalCore {
        let header = BlockHeader {
            lsn: position - 4096,
            durable_lsn: position - 4096,
            body_len: 32,
            frame_count: 1,
            prev_header_crc: 0,
            open_count: 1,
            first_index: None,
            term: 0,
            flags: block::FLAG_IDLE,
            frames_crc: 0,
        };
        let start = LogTail {
            position,
            end: position.next_multiple_of(64 << 10),
            last_block: CheckedHeader {
                header,
                header_crc: 99,
            },
            open_count: 2,
            vote: None,
            committed: None,
            purged: None,
            last: None,
            opened_at: None,
        };
        let segment = Segment {
            start_lsn: start.end - (64 << 10),
            first_index: None,
        };
        WalCore::new(
            config(),
            IDENTITY,
            start,
            SegmentFiles::new([segment], &[4, 5]),
        )
    }

    fn entry(index: u64, len: usize) -> Frame {
        let id = LogId { term: 1, index };
        Frame::Entry(LogEntry {
            id,
            payload: Bytes::from(vec![1; len]),
        })
    }

    fn committed(index: u64) -> QueuedFrame {
        QueuedFrame {
            frame: Some(Frame::Committed(LogId { term: 1, index })),
            completes: None,
        }
    }

    /// Returns a request that consists of one frame.
    fn item(frame: Frame, sequence: u64) -> QueuedFrame {
        QueuedFrame {
            frame: Some(frame),
            completes: Some(sequence),
        }
    }

    fn frames(write: &BlockWrite) -> Vec<Frame> {
        let seed = block::seed(&IDENTITY.wal_id);
        let lsn = write.start_lsn + write.at;
        let header = BlockHeader::decode(&write.block, seed, lsn)
            .expect("the header must be valid")
            .header;
        let end = block::HEADER_LEN + usize::try_from(header.body_len).unwrap();
        let body = Bytes::copy_from_slice(&write.block[block::HEADER_LEN..end]);
        block::decode_body(&header, body).unwrap()
    }

    /// Returns the frames of the pending write, without any segment head.
    fn data(output: &CoreOutput) -> Vec<Frame> {
        let mut frames = frames(output.write.as_ref().expect("there must be a write"));
        frames.retain(|frame| !matches!(frame, Frame::SegmentHead(_)));
        frames
    }

    /// Queues one entry as a request whose sequence number equals its index.
    fn append(core: &mut WalCore, index: u64, len: usize) -> CoreOutput {
        core.step(CoreInput::Queue(vec![item(entry(index, len), index)]), MS)
    }

    fn write_completed() -> CoreInput {
        CoreInput::Written {
            result: Ok(()),
            buffer: Vec::new(),
        }
    }

    #[test]
    fn requests_during_a_flush_form_the_next_block() {
        let mut core = core_at(8192);
        let first = append(&mut core, 1, 10);
        assert_eq!(data(&first), [entry(1, 10)]);
        for sequence in 2..=4 {
            let output = append(&mut core, sequence, 10);
            assert!(
                output.write.is_none() && output.flushed.is_none(),
                "only one block may be in flight"
            );
        }
        let second = core.step(write_completed(), MS);
        let flushed = FlushResult {
            sequence: Some(1),
            last: Some(LogId { term: 1, index: 1 }),
            first_entry: Some((1, 8192)),
            purged: None,
            end_lsn: 12288,
        };
        assert_eq!(second.flushed, Some(flushed));
        assert_eq!(data(&second), [entry(2, 10), entry(3, 10), entry(4, 10)]);
        let after = core.step(write_completed(), MS);
        assert_eq!(after.flushed.and_then(|flushed| flushed.sequence), Some(4));
    }

    #[test]
    fn first_block_after_open_repeats_the_head() {
        let mut core = core_at(8192);
        let first = append(&mut core, 1, 10);
        assert!(
            matches!(frames(&first.write.unwrap())[0], Frame::SegmentHead(head)
        if head.open_count == 2 && head.identity == IDENTITY)
        );
        core.step(write_completed(), MS);
        let second = append(&mut core, 2, 10);
        assert_eq!(frames(&second.write.unwrap()), [entry(2, 10)]);
    }

    #[test]
    fn oversized_frame_gets_its_own_block() {
        let mut core = core_at(8192);
        // Each frame takes 4,096 bytes, so two fill a block exactly.
        let full = [entry(1, 4064), entry(2, 4064)];
        let larger = entry(4, 20_000);
        let queue = [
            full[0].clone(),
            full[1].clone(),
            entry(3, 1),
            larger.clone(),
            entry(5, 1),
        ];
        let queue = queue
            .into_iter()
            .zip(1..)
            .map(|(frame, sequence)| item(frame, sequence));
        let output = core.step(CoreInput::Queue(queue.collect()), MS);
        assert_eq!(data(&output), full);
        for expected in [entry(3, 1), larger, entry(5, 1)] {
            assert_eq!(data(&core.step(write_completed(), MS)), [expected]);
        }
    }

    #[test]
    fn request_is_durable_with_its_last_frame() {
        let mut core = core_at(8192);
        let request = vec![
            QueuedFrame {
                frame: Some(entry(1, 7000)),
                completes: None,
            },
            item(entry(2, 7000), 1),
        ];
        core.step(CoreInput::Queue(request), MS);
        let half = core.step(write_completed(), MS);
        assert_eq!(half.flushed.unwrap().sequence, None);
        assert_eq!(
            half.flushed.unwrap().last,
            Some(LogId { term: 1, index: 1 })
        );
        assert_eq!(
            core.step(write_completed(), MS).flushed.unwrap().sequence,
            Some(1)
        );
    }

    #[test]
    fn commit_marks_keep_order_and_trigger_no_write() {
        let mut core = core_at(8192);
        let output = core.step(CoreInput::Queue(vec![committed(1), committed(2)]), 100 * MS);
        assert!(output.write.is_none() && output.wake_at.is_none());
        let queue = vec![
            item(entry(3, 1), 1),
            committed(3),
            item(entry(4, 1), 2),
            committed(4),
        ];
        let output = core.step(CoreInput::Queue(queue), 100 * MS);
        let mark = |index| Frame::Committed(LogId { term: 1, index });
        assert_eq!(
            data(&output),
            [mark(2), entry(3, 1), mark(3), entry(4, 1), mark(4)]
        );
    }

    #[test]
    fn commit_mark_joins_an_oversized_frame() {
        let mut core = core_at(8192);
        let larger = entry(1, 20_000);
        let queue = vec![
            committed(0),
            item(larger.clone(), 1),
            committed(1),
            item(entry(2, 1), 2),
        ];
        let output = core.step(CoreInput::Queue(queue), MS);
        let mark = |index| Frame::Committed(LogId { term: 1, index });
        assert_eq!(data(&output), [mark(0), larger]);
        assert_eq!(
            data(&core.step(write_completed(), MS)),
            [mark(1), entry(2, 1)]
        );
    }

    #[test]
    fn idle_block_follows_data_and_carries_the_commit_mark() {
        let mut core = core_at(8192);
        core.step(CoreInput::Queue(vec![item(entry(1, 1), 1)]), 10 * MS);
        assert_eq!(
            core.step(write_completed(), 11 * MS).wake_at,
            Some(111 * MS)
        );
        let output = core.step(CoreInput::Queue(vec![committed(1)]), 110 * MS);
        assert!(output.write.is_none());
        let output = core.step(CoreInput::Queue(Vec::new()), 111 * MS);
        assert_eq!(
            data(&output),
            [Frame::Idle, Frame::Committed(LogId { term: 1, index: 1 })]
        );
        assert_eq!(core.step(write_completed(), 112 * MS).wake_at, None);
        assert!(
            core.step(CoreInput::Queue(Vec::new()), 1000 * MS)
                .write
                .is_none()
        );
    }

    #[test]
    fn empty_request_is_a_barrier_and_writes_nothing() {
        let mut core = core_at(8192);
        let empty = |sequence| QueuedFrame {
            frame: None,
            completes: Some(sequence),
        };
        let output = core.step(CoreInput::Queue(vec![empty(1)]), MS);
        assert!(output.write.is_none());
        assert_eq!(output.flushed.unwrap().sequence, Some(1));
        core.step(CoreInput::Queue(vec![item(entry(1, 1), 2)]), MS);
        assert!(
            core.step(CoreInput::Queue(vec![empty(3)]), MS)
                .flushed
                .is_none()
        );
        let output = core.step(write_completed(), MS);
        assert!(output.write.is_none());
        assert_eq!(output.flushed.unwrap().sequence, Some(3));
        assert_eq!(
            output.flushed.unwrap().first_entry,
            Some((1, 8192)),
            "the block must be reported too"
        );
    }

    #[test]
    fn block_that_does_not_fit_starts_the_next_segment() {
        // 8 KiB remain. The first entry fits exactly, including the segment head and headers.
        for (len, spare, lsn) in [(7928, None, 57344), (7929, Some(4), 65536)] {
            let mut core = core_at(57344);
            let output = append(&mut core, 1, len);
            let write = output.write.unwrap();
            assert_eq!(
                (write.spare, write.start_lsn + write.at),
                (spare, lsn),
                "{len} bytes"
            );
            assert!(matches!(frames(&write)[0], Frame::SegmentHead(_)));
        }
    }

    #[test]
    fn queue_waits_for_a_spare() {
        let mut core = core_at(65536);
        append(&mut core, 1, 30_000);
        core.step(write_completed(), MS);
        append(&mut core, 2, 30_000);
        core.step(write_completed(), MS);
        let output = append(&mut core, 3, 30_000);
        assert_eq!(output.write.unwrap().spare, Some(5));
        core.step(write_completed(), MS);
        append(&mut core, 4, 30_000);
        core.step(write_completed(), MS);
        let output = append(&mut core, 5, 30_000);
        assert!(output.write.is_none() && output.fatal.is_none());
        let output = core.step(
            CoreInput::FileOperationDone {
                number: 6,
                result: FileOperationResult::Ready,
            },
            MS,
        );
        assert_eq!(output.write.unwrap().spare, Some(6));
    }

    #[test]
    fn nothing_is_written_after_a_fatal_error() {
        let mut core = core_at(8192);
        core.step(
            CoreInput::Queue(vec![item(entry(1, 1), 1), item(entry(2, 9000), 2)]),
            MS,
        );
        let fatal = FatalError::BudgetExhausted { wal_bytes_max: 1 };
        let result = Err(fatal);
        let output = core.step(
            CoreInput::Written {
                result,
                buffer: Vec::new(),
            },
            MS,
        );
        assert!(output.fatal.is_some() && output.flushed.is_none() && output.write.is_none());
        for input in [
            CoreInput::Queue(vec![item(entry(3, 1), 3)]),
            write_completed(),
            CoreInput::Stop,
        ] {
            let output = core.step(input, 100 * MS);
            assert!(output.fatal.is_some() && output.flushed.is_none() && output.write.is_none());
        }
    }

    #[test]
    fn stop_drains_the_queue_and_writes_an_idle_block() {
        let mut core = core_at(8192);
        append(&mut core, 1, 1);
        append(&mut core, 2, 1);
        assert!(!core.step(CoreInput::Stop, MS).stopped);
        assert_eq!(data(&core.step(write_completed(), MS)), [entry(2, 1)]);
        assert_eq!(data(&core.step(write_completed(), MS)), [Frame::Idle]);
        assert!(core.step(write_completed(), MS).stopped);
    }

    /// Returns a core without spares, with segments of 4 MiB, whose blocks are large above 8 KiB.
    fn core_without_spares() -> WalCore {
        let config = Config {
            segment_bytes: 4 << 20,
            wal_bytes_max: 1 << 30,
            ..config()
        };
        let config = Config {
            block_bytes_max: 64 << 10,
            ..config
        };
        let mut core = WalCore {
            config,
            ..core_at(8192)
        };
        core.tail.end = config.segment_bytes;
        core.files = SegmentFiles::new(
            [Segment {
                start_lsn: 0,
                first_index: None,
            }],
            &[],
        );
        core
    }

    #[test]
    fn small_blocks_fill_an_allocated_segment_ahead() {
        let mut core = core_without_spares();
        let mut padded = Vec::new();
        for index in 1.. {
            let write = append(&mut core, index, if index <= 100 { 12_000 } else { 10 }).write;
            let BlockWrite {
                start_lsn,
                at,
                block,
                ..
            } = write.unwrap();
            let start = start_lsn + at;
            let end = start_lsn + at + block.len() as u64;
            if end > core.end_lsn() {
                assert!(block[4096..].iter().all(|byte| *byte == 0));
                padded.push(start..end);
            }
            core.step(write_completed(), MS);
            if index == 100 {
                assert_eq!(core.fill_mode(), FillMode::Allocate);
                let segment = Segment {
                    start_lsn: 0,
                    first_index: None,
                };
                core.files = SegmentFiles::new([segment], &[1, 2]);
            }
            if start > 9 << 20 {
                break;
            }
        }
        // Each write has a block of 4 KiB and 64 KiB of zeros, and together they cover the spare.
        let starts = (4 << 20..8 << 20).step_by(68 << 10);
        let expected = starts.map(|start: u64| start..(start + (68 << 10)).min(8 << 20));
        assert_eq!(padded, expected.collect::<Vec<_>>());
    }

    #[test]
    fn spare_is_allocated_only_while_large_blocks_need_it() {
        let mut core = core_without_spares();
        let mut indexes = 1..;
        let mut mode_after = |core: &mut WalCore, blocks, len| {
            for index in indexes.by_ref().take(blocks) {
                assert!(append(core, index, len).write.is_some());
                core.step(write_completed(), MS);
            }
            core.fill_mode()
        };
        assert_eq!(mode_after(&mut core, 50, 12_000), FillMode::Throttled);
        assert_eq!(mode_after(&mut core, 50, 12_000), FillMode::Allocate);
        assert_eq!(mode_after(&mut core, 1, 10), FillMode::Allocate);
        assert_eq!(mode_after(&mut core, 150, 8_000), FillMode::Urgent);
        assert_eq!(mode_after(&mut core, 50, 12_000), FillMode::Allocate);
        core.files.on_disk_full(MS);
        assert_eq!(core.fill_mode(), FillMode::Urgent);
    }

    #[test]
    fn failed_recycle_is_retried_before_later_segments() {
        let segments = [(0, 1), (64 << 10, 5), (128 << 10, 9)].map(|(start_lsn, first)| Segment {
            start_lsn,
            first_index: Some(first),
        });
        let mut files = SegmentFiles::new(segments, &[4, 5]);
        files.free(10);
        let mut retired = Vec::new();
        for (now, result) in [
            (MS, FileOperationResult::DiskFull),
            (2 * MS, FileOperationResult::Ready),
            (101 * MS, FileOperationResult::Ready),
            (101 * MS, FileOperationResult::Ready),
        ] {
            let work = files.next_work(0, &config(), now);
            retired.push(work.and_then(|work| work.kind.segment()));
            if let Some(work) = work {
                files.complete_work(work.number, result, now).unwrap();
            }
        }
        assert_eq!(retired, [Some(0), None, Some(0), Some(64 << 10)]);
    }

    #[test]
    fn space_is_lacking_after_recycling_until_a_file_is_created() {
        let segments = [(0, 1), (64 << 10, 5), (128 << 10, 9)].map(|(start_lsn, first)| Segment {
            start_lsn,
            first_index: Some(first),
        });
        let mut core = core_at(136 << 10);
        core.files = SegmentFiles::new(segments, &[]);
        let nothing = || CoreInput::Queue(Vec::new());
        let FileOperation { number, kind } = core.step(nothing(), MS).file_operation.unwrap();
        assert_eq!(kind, FileOperationKind::Fill);
        let output = core.step(
            CoreInput::FileOperationDone {
                number,
                result: FileOperationResult::DiskFull,
            },
            MS,
        );
        assert_eq!(output.wake_at, Some(101 * MS));
        core.files.free(10);
        let mut output = core.step(nothing(), 2 * MS);
        while let Some(FileOperation { number, .. }) = output.file_operation {
            output = core.step(
                CoreInput::FileOperationDone {
                    number,
                    result: FileOperationResult::Ready,
                },
                2 * MS,
            );
        }
        // The retry timer is gone, and only the probe is left.
        assert_eq!(core.step(nothing(), 200 * MS).wake_at, Some(10_001 * MS));
        for (now, result, wake_at) in [
            (
                10_001 * MS,
                FileOperationResult::DiskFull,
                Some(20_001 * MS),
            ),
            (20_001 * MS, FileOperationResult::Ready, None),
        ] {
            assert_eq!((core.is_disk_full(), core.lacks_space()), (false, true));
            let FileOperation { number, kind } = core.step(nothing(), now).file_operation.unwrap();
            let output = core.step(CoreInput::FileOperationDone { number, result }, now);
            assert_eq!((kind, output.wake_at), (FileOperationKind::Fill, wake_at));
        }
        assert!(!core.lacks_space());
    }
}
