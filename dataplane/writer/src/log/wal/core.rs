//! The state machine that decides what the log writes next.
//!
//! Its inputs are queued requests, write results and the time. Its outputs are the next disk
//! operations and the requests that have become durable. It performs no I/O, so production,
//! simulation and crash tests run the same logic.
//!
//! One block is in flight at a time, and requests that arrive during the write form the next block.
//! [`Item`]s are written in request order. Commit marks never trigger a write; they are piggybacked
//! on the next block.

use std::collections::VecDeque;
use std::time::Duration;

use crate::log::wal::block::{self, Checked, Place};
use crate::log::wal::files::{FileWork, Files, SpareResult};
use crate::log::wal::frame::{Frame, SegmentHead};
use crate::log::wal::log::Sample;
use crate::log::wal::{Config, Fatal, Identity, LogId, Purged, Room, Vote};

/// One frame in the queue.
#[derive(Clone, Debug)]
pub struct Item {
    /// The frame to write. `None` is a barrier that only waits for earlier items.
    pub frame: Option<Frame>,
    /// The request that is durable once this item is, or `None` if the request has more items.
    pub completes: Option<u64>,
}

/// An event for the state machine.
#[derive(Debug)]
pub enum Input {
    /// New requests arrived. The list is empty if only time has passed.
    Queue(Vec<Item>),
    /// The last write finished.
    Written {
        /// Whether the block is durable.
        result: Result<(), Fatal>,
        /// The block's buffer, for reuse.
        buffer: Vec<u8>,
    },
    /// The last write failed because the disk is full. It may be partially written, and is not
    /// durable.
    Refused(Write),
    /// A file operation finished.
    Spare {
        /// The [`FileWork::number`] of the operation.
        number: u64,
        result: SpareResult,
    },
    /// Another file on the volume needs space, so a spare should be removed. See
    /// [`Core::has_released_space`].
    GiveRoom,
    /// No more requests will be queued.
    Stop,
}

/// The actions that the driver must take.
#[derive(Debug, Default)]
pub struct Output {
    /// The next write. Its result is reported with [`Input::Written`] or [`Input::DiskFull`].
    pub write: Option<Write>,
    /// A background file operation. Its result is reported with [`Input::FileWorkDone`].
    pub file_work: Option<FileWork>,
    /// The progress of durability since the last step.
    pub flushed: Option<Flushed>,
    /// The time, relative to the open, at which to step again if no event occurs.
    pub wake_at: Option<Duration>,
    /// The error that has stopped the log. Nothing more becomes durable.
    pub fatal: Option<Fatal>,
    /// Whether all possible work is finished after [`Input::Stop`].
    pub stopped: bool,
}

/// A block write. The driver renames the spare and syncs the directory if needed, writes the block,
/// and syncs the segment. The sequence is safe to retry after a failed sync, because the whole
/// block is rewritten.
#[derive(Debug)]
pub struct Write {
    /// The start LSN of the segment.
    pub start_lsn: u64,
    /// The spare that must be renamed to the segment first.
    pub spare: Option<u64>,
    /// The byte offset within the segment.
    pub at: u64,
    /// The encoded block.
    pub block: Vec<u8>,
}

/// The requests and entries that a write has made durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flushed {
    /// The sequence number up to which all requests are durable.
    pub sequence: Option<u64>,
    /// The last durable entry.
    pub last: Option<LogId>,
    /// The index of the first entry in the block, and the LSN of the block.
    pub first_entry: Option<(u64, u64)>,
    /// The LSN below which the log is durable.
    pub end_lsn: u64,
}

impl Flushed {
    pub(crate) fn sample(&self) -> Option<Sample> {
        self.first_entry.map(|(index, lsn)| Sample { index, lsn })
    }
}

/// The state at the end of the log, from which writing continues.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    /// The LSN of the next block.
    pub position: u64,
    /// The LSN at which the last segment ends.
    pub end: u64,
    /// The last valid block that was found when the log was opened.
    pub last_block: Checked,
    /// The number of times that the log has been opened, including this time.
    pub open_count: u32,
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last commit mark.
    pub committed: Option<LogId>,
    /// The last purge mark.
    pub purged: Option<Purged>,
    /// The last entry.
    pub last: Option<LogId>,
    /// See [`SegmentHead::opened_at`].
    pub opened_at: Option<u64>,
}

/// The state machine of the log.
#[derive(Debug)]
pub struct Core {
    config: Config,
    identity: Identity,
    seed: u32,
    queue: VecDeque<Item>,
    /// The number of queued frames, excluding commit marks.
    queued_frames: usize,
    in_flight: Option<InFlight>,
    /// The retry time and the write, if the in-flight write found the disk full.
    refused: Option<(Duration, Write)>,
    at: Start,
    /// The LSN at which the last block ends. The next block may start after a gap.
    end_lsn: u64,
    prev_header_crc: u32,
    /// Whether the next block needs a segment head even if it does not start a segment.
    head_is_due: bool,
    /// When an idle block should follow the last data block.
    idle_at: Option<Duration>,
    files: Files,
    buffer: Vec<u8>,
    is_stopping: bool,
    fatal: Option<Fatal>,
}

#[derive(Debug)]
struct InFlight {
    flushed: Flushed,
    is_idle: bool,
    /// The index of a purge mark in the block. Its segments are freed once the block is durable.
    purged: Option<u64>,
}

/// The contents of the next block.
struct Plan {
    /// The number of items to take from the front of the queue.
    items: usize,
    is_idle: bool,
    /// The encoded length of the frames.
    body_len: usize,
}

impl Core {
    /// Creates the state machine for a log that was just opened.
    #[must_use]
    pub fn new(config: Config, identity: Identity, start: Start, mut files: Files) -> Self {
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
            refused: None,
            at: start,
            end_lsn: start.last_block.header.lsn + start.last_block.header.block_len(),
            head_is_due: true,
            idle_at,
            buffer: Vec::new(),
            is_stopping: false,
            fatal: None,
        }
    }

    /// Returns the size of the log from `needed_from` to the end of the last block built. Purged
    /// data in the same segment is excluded; otherwise a budget below one segment would always be
    /// full.
    ///
    /// Once the budget allows no more files, all space that appends cannot use counts as used. The
    /// log thus comes under pressure, which triggers a purge, before appends run out of space.
    #[must_use]
    pub fn used_bytes(&self, needed_from: u64) -> u64 {
        let needed = self.at.position.saturating_sub(needed_from.max(self.files.start_lsn()));
        let left = self.files.left_for_appends(self.at.end - self.at.position, &self.config);
        let gone = left.map(|left| self.config.append_bytes_max().saturating_sub(left));
        needed.max(gone.unwrap_or_default())
    }

    /// Returns the LSN at which the last block ends.
    #[must_use]
    pub fn end_lsn(&self) -> u64 {
        self.end_lsn
    }

    /// Returns whether the last spare or the last write found the disk full.
    #[must_use]
    pub fn is_short_of_room(&self) -> bool {
        self.refused.is_some() || self.files.is_short_of_room()
    }

    /// Returns whether the last [`Input::ReleaseSpace`] freed space, or `None` while it is in
    /// progress.
    #[must_use]
    pub fn has_given_room(&self) -> Option<bool> {
        self.files.has_given_room()
    }

    /// Returns the free space in the existing files.
    #[must_use]
    pub fn room(&self) -> Room {
        self.files.room(self.at.end - self.at.position, &self.config)
    }

    /// Returns whether the current file operation is blocking other work, or soon will.
    #[must_use]
    pub fn waits_for_files(&self) -> bool {
        let left = self.at.end - self.at.position;
        let is_begun = left <= self.config.segment_bytes / 4 * 3;
        let is_waited_for = self.files.has_given_room().is_none();
        self.is_stopping || is_waited_for || (!self.files.has_spare() && is_begun)
    }

    /// Processes one event and returns the resulting actions. `now` is the time since the open.
    pub fn step(&mut self, input: Input, now: Duration) -> Output {
        let mut output = Output::default();
        match input {
            Input::Queue(items) => items.into_iter().for_each(|item| self.enqueue(item)),
            Input::Written { result, buffer } => {
                self.buffer = buffer;
                match (result, self.in_flight.take()) {
                    (Ok(()), Some(done)) => {
                        self.idle_at = (!done.is_idle).then(|| now + self.config.idle_after);
                        if let Some(purged) = done.purged {
                            self.files.free(purged);
                        }
                        output.flushed = Some(done.flushed);
                    }
                    (Ok(()), None) => {}
                    (Err(fatal), _) => self.fatal = Some(fatal),
                }
            }
            Input::Refused(write) => self.refused = Some((self.files.write_refused(now), write)),
            Input::Spare { number, result } => {
                if let (SpareResult::Ready, Some((at, _))) = (&result, &mut self.refused) {
                    // The operation may have freed space, so retry immediately.
                    *at = now;
                }
                if let Err(fatal) = self.files.done(number, result, now) {
                    self.fatal = Some(fatal);
                }
            }
            Input::GiveRoom => self.files.give_room(now),
            Input::Stop => self.is_stopping = true,
        }
        if self.fatal.is_none() && self.in_flight.is_none() {
            self.go_on(now, &mut output);
        }
        if self.fatal.is_some() {
            output.fatal.clone_from(&self.fatal);
            return output;
        }
        if let Some((_, write)) = self.refused.take_if(|(at, _)| *at <= now) {
            // The retried write takes precedence over new files.
            output.write = Some(write);
            return output;
        }
        if self.refused.is_some() {
            output.file_work = self.files.make_room(&self.config, now);
            output.stopped = self.is_stopping && !self.files.is_working();
        } else if !self.is_stopping || self.queued_frames > 0 {
            // During shutdown, do not create spares that only later appends would need.
            output.file_work = self.files.next_work(&self.config, now);
        }
        let idle_at = self.idle_at.filter(|_| self.in_flight.is_none());
        let refused_at = self.refused.as_ref().map(|(at, _)| *at);
        // Work that is overdue is waiting for an event, so it needs no timer.
        let wakes = [idle_at, refused_at, self.files.retry_at()].into_iter().flatten();
        output.wake_at = wakes.filter(|at| *at > now).min();
        output
    }

    fn enqueue(&mut self, item: Item) {
        let rides = is_rider(&item);
        if !rides {
            self.queued_frames += usize::from(item.frame.is_some());
        } else if self.queue.back().is_some_and(is_rider) {
            // The new commit mark supersedes the previous one.
            self.queue.pop_back();
        }
        self.queue.push_back(item);
    }

    /// Builds the next block if there is something to write and space for it.
    fn go_on(&mut self, now: Duration, output: &mut Output) {
        if self.queued_frames == 0 {
            let waiting = self.queue.iter().filter_map(|item| item.completes).max();
            if let Some(sequence) = waiting {
                self.queue.retain(is_rider);
                self.queue.iter_mut().for_each(|item| item.completes = None);
                let before = output.flushed.map(|flushed| flushed.first_entry);
                output.flushed = Some(Flushed {
                    sequence: Some(sequence),
                    last: self.at.last,
                    first_entry: before.flatten(),
                    end_lsn: self.end_lsn,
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
        match self.place(&plan) {
            Some(spare) => output.write = Some(self.build(&plan, spare)),
            // Do not delay shutdown for a spare, which may never be created on a full disk.
            None => output.stopped = self.is_stopping && !self.files.is_working(),
        }
    }

    fn plan_data(&self) -> Plan {
        let mut plan = Plan { items: 0, is_idle: false, body_len: 0 };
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
            has_data |= item.frame.is_some() && !is_rider(item);
        }
        plan
    }

    /// Plans an idle block. The queue contains only commit marks at this point.
    fn plan_idle(&self) -> Plan {
        let riders = self.queue.iter().filter_map(|item| item.frame.as_ref());
        let riders_len: usize = riders.map(Frame::encoded_len).sum();
        Plan {
            items: self.queue.len(),
            is_idle: true,
            body_len: Frame::Idle.encoded_len() + riders_len,
        }
    }

    /// Advances to a position where the block fits. Returns `None` if a spare is needed and none is
    /// ready. Otherwise returns the spare that must become the next segment, if any, and whether it
    /// was recycled.
    fn place(&mut self, plan: &Plan) -> Option<Option<(u64, bool)>> {
        let head_len = SegmentHead::LEN + crate::log::wal::frame::HEADER_LEN;
        let has_head = self.head_is_due || self.is_at_start();
        let body_len = plan.body_len + if has_head { head_len } else { 0 };
        let body_len = u64::try_from(body_len).unwrap_or(u64::MAX);
        if self.at.position + block::block_len(body_len) <= self.at.end {
            return Some(None);
        }
        let Some(spare) = self.files.begin_segment(self.at.end) else {
            // An idle block must neither exceed the budget nor stop the log.
            if !plan.is_idle {
                self.files.wait_for_spare();
                if self.files.are_used_up(&self.config) {
                    let wal_bytes_max = self.config.wal_bytes_max;
                    self.fatal = Some(Fatal::BudgetUsedUp { wal_bytes_max });
                }
            }
            return None;
        };
        self.at.position = self.at.end;
        self.at.end += self.config.segment_bytes;
        Some(Some(spare))
    }

    fn build(&mut self, plan: &Plan, spare: Option<(u64, bool)>) -> Write {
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
            self.queued_frames -= usize::from(item.frame.is_some() && !is_rider(&item));
            sequence = item.completes.or(sequence);
            frames.extend(item.frame);
        }
        for frame in &frames {
            self.at.note(frame);
        }
        let lsn = self.at.position;
        let place = Place {
            lsn,
            prev_header_crc: self.prev_header_crc,
            open_count: self.at.open_count,
            term: self.at.vote.map_or(0, |vote| vote.term),
            is_first,
            // An empty segment left by the previous process may be a recycled file.
            is_used: is_first && spare.is_none_or(|(_, is_used)| is_used),
            is_idle: plan.is_idle,
        };
        let mut bytes = std::mem::take(&mut self.buffer);
        let checked = block::encode(place, self.seed, frames.iter(), &mut bytes);
        let first_entry = checked.header.first_index.map(|index| (index, lsn));
        if is_first {
            self.files.began_with(checked.header.first_index);
        }
        self.prev_header_crc = checked.header_crc;
        self.at.position += checked.header.block_len();
        self.end_lsn = self.at.position;
        let flushed = Flushed { sequence, last: self.at.last, first_entry, end_lsn: self.end_lsn };
        let purged = frames.iter().rev().find_map(|frame| match frame {
            Frame::Purged(purged) => Some(purged.upto.index),
            Frame::Entry(_)
            | Frame::Vote(_)
            | Frame::Committed(_)
            | Frame::TruncateAfter(_)
            | Frame::SegmentHead(_)
            | Frame::Idle => None,
        });
        self.in_flight = Some(InFlight { flushed, is_idle: plan.is_idle, purged });
        let start_lsn = self.at.end - self.config.segment_bytes;
        let spare = spare.map(|(number, _)| number);
        Write { start_lsn, spare, at: lsn - start_lsn, block: bytes }
    }

    fn head(&self) -> SegmentHead {
        SegmentHead {
            identity: self.identity,
            vote: self.at.vote,
            committed: self.at.committed,
            purged: self.at.purged,
            opened_at: self.at.opened_at,
            open_count: self.at.open_count,
        }
    }

    /// Returns whether the next block is the first of the current segment.
    fn is_at_start(&self) -> bool {
        self.at.position + self.config.segment_bytes == self.at.end
    }
}

impl Start {
    /// Updates the state with a frame that is being written.
    fn note(&mut self, frame: &Frame) {
        match frame {
            Frame::Entry(entry) => self.last = Some(entry.id),
            Frame::Vote(vote) => self.vote = Some(*vote),
            Frame::Committed(id) => self.committed = Some(*id),
            Frame::TruncateAfter(after) => {
                let purged = self.purged.map(|purged| purged.upto);
                let is_cut = match (self.last, after) {
                    (Some(last), Some(after)) => after.index < last.index,
                    (Some(_), None) => true,
                    (None, _) => false,
                };
                if is_cut {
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

fn is_rider(item: &Item) -> bool {
    matches!(item.frame, Some(Frame::Committed(_)))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::log::wal::LogEntry;
    use crate::log::wal::block::Header;
    use crate::log::wal::files::{FileWorkKind, Segment};

    const IDENTITY: Identity =
        Identity { cluster_id: [1; 16], node_id: 5, disk_id: [2; 16], wal_id: [3; 16] };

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
    fn core_at(position: u64) -> Core {
        let header = Header {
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
        let start = Start {
            position,
            end: position.next_multiple_of(64 << 10),
            last_block: Checked { header, header_crc: 99 },
            open_count: 2,
            vote: None,
            committed: None,
            purged: None,
            last: None,
            opened_at: None,
        };
        let segment = Segment { start_lsn: start.end - (64 << 10), first_index: None };
        Core::new(config(), IDENTITY, start, Files::new([segment], &[4, 5]))
    }

    fn entry(index: u64, len: usize) -> Frame {
        let id = LogId { term: 1, index };
        Frame::Entry(LogEntry { id, payload: Bytes::from(vec![1; len]) })
    }

    fn committed(index: u64) -> Item {
        Item { frame: Some(Frame::Committed(LogId { term: 1, index })), completes: None }
    }

    /// Returns a request that consists of one frame.
    fn item(frame: Frame, sequence: u64) -> Item {
        Item { frame: Some(frame), completes: Some(sequence) }
    }

    fn frames(write: &Write) -> Vec<Frame> {
        let seed = block::seed(&IDENTITY.wal_id);
        let lsn = write.start_lsn + write.at;
        let header = Header::decode(&write.block, seed, lsn).expect("a valid header").header;
        let end = block::HEADER_LEN + usize::try_from(header.body_len).unwrap();
        let body = Bytes::copy_from_slice(&write.block[block::HEADER_LEN..end]);
        block::decode_body(&header, body).unwrap()
    }

    /// Returns the frames of the pending write, without any segment head.
    fn data(output: &Output) -> Vec<Frame> {
        let mut frames = frames(output.write.as_ref().expect("a write"));
        frames.retain(|frame| !matches!(frame, Frame::SegmentHead(_)));
        frames
    }

    fn written() -> Input {
        Input::Written { result: Ok(()), buffer: Vec::new() }
    }

    #[test]
    fn what_queues_during_a_flush_is_the_next_block() {
        let mut core = core_at(8192);
        let first = core.step(Input::Queue(vec![item(entry(1, 10), 1)]), MS);
        assert_eq!(data(&first), [entry(1, 10)]);
        for sequence in 2..=4 {
            let output = core.step(Input::Queue(vec![item(entry(sequence, 10), sequence)]), MS);
            assert!(output.write.is_none() && output.flushed.is_none(), "one block in flight");
        }
        let second = core.step(written(), MS);
        let flushed = Flushed {
            sequence: Some(1),
            last: Some(LogId { term: 1, index: 1 }),
            first_entry: Some((1, 8192)),
            end_lsn: 12288,
        };
        assert_eq!(second.flushed, Some(flushed));
        assert_eq!(data(&second), [entry(2, 10), entry(3, 10), entry(4, 10)]);
        let after = core.step(written(), MS);
        assert_eq!(after.flushed.and_then(|flushed| flushed.sequence), Some(4));
    }

    #[test]
    fn the_first_block_after_an_open_repeats_the_head() {
        let mut core = core_at(8192);
        let first = core.step(Input::Queue(vec![item(entry(1, 10), 1)]), MS);
        assert!(matches!(frames(&first.write.unwrap())[0], Frame::SegmentHead(head)
        if head.open_count == 2 && head.identity == IDENTITY));
        core.step(written(), MS);
        let second = core.step(Input::Queue(vec![item(entry(2, 10), 2)]), MS);
        assert_eq!(frames(&second.write.unwrap()), [entry(2, 10)]);
    }

    #[test]
    fn a_block_is_full_at_its_limit_and_a_larger_frame_goes_alone() {
        let mut core = core_at(8192);
        // Each frame takes 4,096 bytes, so two fill a block exactly.
        let full = [entry(1, 4064), entry(2, 4064)];
        let larger = entry(4, 20_000);
        let queue = [full[0].clone(), full[1].clone(), entry(3, 1), larger.clone(), entry(5, 1)];
        let queue = queue.into_iter().zip(1..).map(|(frame, sequence)| item(frame, sequence));
        let output = core.step(Input::Queue(queue.collect()), MS);
        assert_eq!(data(&output), full);
        for expected in [entry(3, 1), larger, entry(5, 1)] {
            assert_eq!(data(&core.step(written(), MS)), [expected]);
        }
    }

    #[test]
    fn a_request_is_durable_with_its_last_frame() {
        let mut core = core_at(8192);
        let request =
            vec![Item { frame: Some(entry(1, 7000)), completes: None }, item(entry(2, 7000), 1)];
        core.step(Input::Queue(request), MS);
        let half = core.step(written(), MS);
        assert_eq!(half.flushed.unwrap().sequence, None);
        assert_eq!(half.flushed.unwrap().last, Some(LogId { term: 1, index: 1 }));
        assert_eq!(core.step(written(), MS).flushed.unwrap().sequence, Some(1));
    }

    #[test]
    fn a_commit_mark_rides_in_its_order_and_makes_no_block() {
        let mut core = core_at(8192);
        let output = core.step(Input::Queue(vec![committed(1), committed(2)]), 100 * MS);
        assert!(output.write.is_none() && output.wake_at.is_none());
        let queue = vec![item(entry(3, 1), 1), committed(3), item(entry(4, 1), 2), committed(4)];
        let output = core.step(Input::Queue(queue), 100 * MS);
        let mark = |index| Frame::Committed(LogId { term: 1, index });
        assert_eq!(data(&output), [mark(2), entry(3, 1), mark(3), entry(4, 1), mark(4)]);
    }

    #[test]
    fn a_frame_above_the_limit_takes_the_mark_before_it_along() {
        let mut core = core_at(8192);
        let larger = entry(1, 20_000);
        let queue = vec![committed(0), item(larger.clone(), 1), committed(1), item(entry(2, 1), 2)];
        let output = core.step(Input::Queue(queue), MS);
        let mark = |index| Frame::Committed(LogId { term: 1, index });
        assert_eq!(data(&output), [mark(0), larger]);
        assert_eq!(data(&core.step(written(), MS)), [mark(1), entry(2, 1)]);
    }

    #[test]
    fn one_idle_block_follows_the_last_data_block_and_takes_the_mark_along() {
        let mut core = core_at(8192);
        core.step(Input::Queue(vec![item(entry(1, 1), 1)]), 10 * MS);
        assert_eq!(core.step(written(), 11 * MS).wake_at, Some(13 * MS));
        let output = core.step(Input::Queue(vec![committed(1)]), 12 * MS);
        assert!(output.write.is_none());
        let output = core.step(Input::Queue(Vec::new()), 13 * MS);
        assert_eq!(data(&output), [Frame::Idle, Frame::Committed(LogId { term: 1, index: 1 })]);
        assert_eq!(core.step(written(), 14 * MS).wake_at, None);
        assert!(core.step(Input::Queue(Vec::new()), 100 * MS).write.is_none());
    }

    #[test]
    fn an_empty_request_waits_for_those_before_it_and_writes_nothing() {
        let mut core = core_at(8192);
        let empty = |sequence| Item { frame: None, completes: Some(sequence) };
        let output = core.step(Input::Queue(vec![empty(1)]), MS);
        assert!(output.write.is_none());
        assert_eq!(output.flushed.unwrap().sequence, Some(1));
        core.step(Input::Queue(vec![item(entry(1, 1), 2)]), MS);
        assert!(core.step(Input::Queue(vec![empty(3)]), MS).flushed.is_none());
        let output = core.step(written(), MS);
        assert!(output.write.is_none());
        assert_eq!(output.flushed.unwrap().sequence, Some(3));
        assert_eq!(output.flushed.unwrap().first_entry, Some((1, 8192)), "both are told");
    }

    #[test]
    fn a_block_that_does_not_fit_begins_the_next_segment() {
        // 8 KiB remain. The first entry fits exactly, including the segment head and headers.
        for (len, spare, lsn) in [(7928, None, 57344), (7929, Some(4), 65536)] {
            let mut core = core_at(57344);
            let output = core.step(Input::Queue(vec![item(entry(1, len), 1)]), MS);
            let write = output.write.unwrap();
            assert_eq!((write.spare, write.start_lsn + write.at), (spare, lsn), "{len} bytes");
            assert!(matches!(frames(&write)[0], Frame::SegmentHead(_)));
        }
    }

    #[test]
    fn without_a_spare_the_queue_waits() {
        let mut core = core_at(65536);
        core.step(Input::Queue(vec![item(entry(1, 30_000), 1)]), MS);
        core.step(written(), MS);
        core.step(Input::Queue(vec![item(entry(2, 30_000), 2)]), MS);
        core.step(written(), MS);
        let output = core.step(Input::Queue(vec![item(entry(3, 30_000), 3)]), MS);
        assert_eq!(output.write.unwrap().spare, Some(5));
        core.step(written(), MS);
        core.step(Input::Queue(vec![item(entry(4, 30_000), 4)]), MS);
        core.step(written(), MS);
        let output = core.step(Input::Queue(vec![item(entry(5, 30_000), 5)]), MS);
        assert!(output.write.is_none() && output.fatal.is_none());
        let output = core.step(Input::Spare { number: 6, result: SpareResult::Ready }, MS);
        assert_eq!(output.write.unwrap().spare, Some(6));
    }

    #[test]
    fn nothing_is_done_after_an_error() {
        let mut core = core_at(8192);
        core.step(Input::Queue(vec![item(entry(1, 1), 1), item(entry(2, 9000), 2)]), MS);
        let fatal = Fatal::BudgetUsedUp { wal_bytes_max: 1 };
        let result = Err(fatal);
        let output = core.step(Input::Written { result, buffer: Vec::new() }, MS);
        assert!(output.fatal.is_some() && output.flushed.is_none() && output.write.is_none());
        for input in [Input::Queue(vec![item(entry(3, 1), 3)]), written(), Input::Stop] {
            let output = core.step(input, 100 * MS);
            assert!(output.fatal.is_some() && output.flushed.is_none() && output.write.is_none());
        }
    }

    #[test]
    fn a_stop_writes_what_is_queued_and_the_idle_block() {
        let mut core = core_at(8192);
        core.step(Input::Queue(vec![item(entry(1, 1), 1)]), MS);
        core.step(Input::Queue(vec![item(entry(2, 1), 2)]), MS);
        assert!(!core.step(Input::Stop, MS).stopped);
        assert_eq!(data(&core.step(written(), MS)), [entry(2, 1)]);
        assert_eq!(data(&core.step(written(), MS)), [Frame::Idle]);
        assert!(core.step(written(), MS).stopped);
    }

    #[test]
    fn a_file_that_cannot_be_given_up_is_tried_again_before_those_behind_it() {
        let segments = [(0, 1), (64 << 10, 5), (128 << 10, 9)]
            .map(|(start_lsn, first)| Segment { start_lsn, first_index: Some(first) });
        let mut files = Files::new(segments, &[4, 5]);
        files.free(10);
        let mut given_up = Vec::new();
        for (now, result) in [
            (MS, SpareResult::NoRoom),
            (2 * MS, SpareResult::Ready),
            (101 * MS, SpareResult::Ready),
            (101 * MS, SpareResult::Ready),
        ] {
            let work = files.next_work(&config(), now);
            given_up.push(work.and_then(|work| work.kind.segment()));
            if let Some(work) = work {
                files.done(work.number, result, now).unwrap();
            }
        }
        assert_eq!(given_up, [Some(0), None, Some(0), Some(64 << 10)]);
    }

    #[test]
    fn a_file_there_was_no_room_for_wakes_nobody_once_others_were_given_up() {
        let segments = [(0, 1), (64 << 10, 5), (128 << 10, 9)]
            .map(|(start_lsn, first)| Segment { start_lsn, first_index: Some(first) });
        let mut core = core_at(136 << 10);
        core.files = Files::new(segments, &[]);
        let nothing = || Input::Queue(Vec::new());
        let FileWork { number, kind } = core.step(nothing(), MS).file_work.unwrap();
        assert_eq!(kind, FileWorkKind::Fill);
        let output = core.step(Input::Spare { number, result: SpareResult::NoRoom }, MS);
        assert_eq!(output.wake_at, Some(101 * MS));
        core.files.free(10);
        let mut output = core.step(nothing(), 2 * MS);
        while let Some(FileWork { number, .. }) = output.file_work {
            output = core.step(Input::Spare { number, result: SpareResult::Ready }, 2 * MS);
        }
        assert_eq!(core.step(nothing(), 200 * MS).wake_at, None);
    }
}
