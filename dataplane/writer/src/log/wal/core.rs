//! What to write next: the step machine of the log.
//!
//! It gets what is queued, what became of its last write and the time, and
//! answers with the next disk operations and what is durable now. It does no
//! I/O, so production, simulation and the crash tests run the same decisions.
//!
//! One block is in flight. While it is, requests queue and become the next
//! block. [`Item`]s stay in the order of the requests, also commit marks; those
//! only wait for company.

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
    /// `None` waits for all before it and writes nothing.
    pub frame: Option<Frame>,
    /// The request is durable when this item is. `None`: more of it follows.
    pub completes: Option<u64>,
}

/// What happened.
#[derive(Debug)]
pub enum Input {
    /// Requests came, or only time passed.
    Queue(Vec<Item>),
    /// The last write ended.
    Written {
        /// Whether it is durable.
        result: Result<(), Fatal>,
        /// Its memory, to be used again.
        buffer: Vec<u8>,
    },
    /// The disk had no room for the last write. Part of it may be done, and nothing of it is durable.
    Refused(Write),
    /// A spare is ready, or there was no room for it, or another piece of work is done.
    Spare {
        /// See [`FileWork::number`].
        number: u64,
        /// How it went.
        result: SpareResult,
    },
    /// Another file found no room on the volume: a spare is removed for it. See [`Core::has_given_room`].
    GiveRoom,
    /// Nothing more will be queued.
    Stop,
}

/// What to do now.
#[derive(Debug, Default)]
pub struct Output {
    /// The next write. The answer is [`Input::Written`] or [`Input::Refused`].
    pub write: Option<Write>,
    /// What to do to a file, besides. The answer is [`Input::Spare`].
    pub file_work: Option<FileWork>,
    /// What is durable now.
    pub flushed: Option<Flushed>,
    /// When to come again if nothing happens before. Unit: time since the open.
    pub wake_at: Option<Duration>,
    /// The end: nothing more is durable and nothing more is to be done.
    pub fatal: Option<Fatal>,
    /// All that can be done is done, after [`Input::Stop`].
    pub stopped: bool,
}

/// Disk operations, in this order: rename a spare and sync the directory, write
/// the block, sync the segment. All of them can be repeated: the whole block is
/// written again then, so a sync that failed before does not matter.
#[derive(Debug)]
pub struct Write {
    /// The segment. Unit: bytes of log.
    pub start_lsn: u64,
    /// The spare that becomes the segment first.
    pub spare: Option<u64>,
    /// Where in the segment. Unit: bytes.
    pub at: u64,
    /// The block.
    pub block: Vec<u8>,
}

/// What one write made durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flushed {
    /// All requests up to this one.
    pub sequence: Option<u64>,
    /// The last entry that is durable.
    pub last: Option<LogId>,
    /// Index of the first entry in the block, and where the block lies.
    pub first_entry: Option<(u64, u64)>,
    /// All below is durable. Unit: bytes of log.
    pub end_lsn: u64,
}

impl Flushed {
    pub(crate) fn sample(&self) -> Option<Sample> {
        self.first_entry.map(|(index, lsn)| Sample { index, lsn })
    }
}

/// Where a log goes on.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    /// Where the next block goes.
    pub position: u64,
    /// Where the last segment ends.
    pub end: u64,
    /// The block before.
    pub last_block: Checked,
    /// That of this open.
    pub open_count: u32,
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last commit mark.
    pub committed: Option<LogId>,
    /// What was purged.
    pub purged: Option<Purged>,
    /// The last entry.
    pub last: Option<LogId>,
    /// See [`SegmentHead::opened_at`].
    pub opened_at: Option<u64>,
}

/// The step machine.
#[derive(Debug)]
pub struct Core {
    config: Config,
    identity: Identity,
    seed: u32,
    queue: VecDeque<Item>,
    /// Items in the queue that do not just ride along.
    queued_frames: usize,
    in_flight: Option<InFlight>,
    /// The write in flight, if the disk had no room for it, and when it is tried again.
    refused: Option<(Duration, Write)>,
    at: Start,
    /// Where the last block ends. The next one may begin later, behind a gap. Unit: bytes of log.
    end_lsn: u64,
    prev_header_crc: u32,
    /// The next block begins with a head although no segment does.
    head_is_due: bool,
    /// When the last data block is to be followed by an idle one.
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
    /// A mark in the block: what it frees may go when the block is durable.
    purged: Option<u64>,
}

/// What a block is to hold.
struct Plan {
    /// Items from the front of the queue.
    items: usize,
    is_idle: bool,
    /// Unit: bytes of frames.
    body_len: usize,
}

impl Core {
    /// A log that was just opened.
    #[must_use]
    pub fn new(config: Config, identity: Identity, start: Start, mut files: Files) -> Self {
        // An earlier process may have ended before it gave them up.
        if let Some(purged) = start.purged {
            files.free(purged.upto.index);
        }
        // A data block that was the last one of an earlier process is owed its
        // idle block as well.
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

    /// Bytes of log to the end of the block that was built last, from `needed_from` on: what lies before
    /// it in the same segment goes with that, and a budget of less than a segment would never be free.
    ///
    /// Once the budget allows no other file, all counts that appends cannot use any more. So the log is under
    /// pressure before they find no room, and something makes it shorter.
    #[must_use]
    pub fn used_bytes(&self, needed_from: u64) -> u64 {
        let needed = self.at.position.saturating_sub(needed_from.max(self.files.start_lsn()));
        let left = self.files.left_for_appends(self.at.end - self.at.position, &self.config);
        let gone = left.map(|left| self.config.append_bytes_max().saturating_sub(left));
        needed.max(gone.unwrap_or_default())
    }

    /// Where the last block ends. Unit: bytes of log.
    #[must_use]
    pub fn end_lsn(&self) -> u64 {
        self.end_lsn
    }

    /// Whether the disk had no room for the last spare or the last write.
    #[must_use]
    pub fn is_short_of_room(&self) -> bool {
        self.refused.is_some() || self.files.is_short_of_room()
    }

    /// Whether the last [`Input::GiveRoom`] has given room. `None`: it is still being done.
    #[must_use]
    pub fn has_given_room(&self) -> Option<bool> {
        self.files.has_given_room()
    }

    /// What may be written to the files that are there.
    #[must_use]
    pub fn room(&self) -> Room {
        self.files.room(self.at.end - self.at.position, &self.config)
    }

    /// Whether something waits for the file that is made now, or soon will.
    #[must_use]
    pub fn waits_for_files(&self) -> bool {
        let left = self.at.end - self.at.position;
        let is_begun = left <= self.config.segment_bytes / 4 * 3;
        let is_waited_for = self.files.has_given_room().is_none();
        self.is_stopping || is_waited_for || (!self.files.has_spare() && is_begun)
    }

    /// Takes what happened and says what to do. `now` is the time since the open.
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
                    // There may be room now.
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
            // No file gets the room before it.
            output.write = Some(write);
            return output;
        }
        if self.refused.is_some() {
            output.file_work = self.files.make_room(&self.config, now);
            output.stopped = self.is_stopping && !self.files.is_working();
        } else if !self.is_stopping || self.queued_frames > 0 {
            // A stop does not wait for what only a later append needs.
            output.file_work = self.files.next_work(&self.config, now);
        }
        let idle_at = self.idle_at.filter(|_| self.in_flight.is_none());
        let refused_at = self.refused.as_ref().map(|(at, _)| *at);
        // What was due and is not done waits for something else than time.
        let wakes = [idle_at, refused_at, self.files.retry_at()].into_iter().flatten();
        output.wake_at = wakes.filter(|at| *at > now).min();
        output
    }

    fn enqueue(&mut self, item: Item) {
        let rides = is_rider(&item);
        if !rides {
            self.queued_frames += usize::from(item.frame.is_some());
        } else if self.queue.back().is_some_and(is_rider) {
            // The later mark says all that the earlier one does.
            self.queue.pop_back();
        }
        self.queue.push_back(item);
    }

    /// Builds the next block, if there is something to write and room for it.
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
            // With a full disk there may never be a spare.
            None => output.stopped = self.is_stopping && !self.files.is_working(),
        }
    }

    fn plan_data(&self) -> Plan {
        let mut plan = Plan { items: 0, is_idle: false, body_len: 0 };
        let len_max = usize::try_from(self.config.block_bytes_max).unwrap_or(usize::MAX);
        // A commit mark never makes a block, so a large frame takes it along.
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

    /// All that is queued then are commit marks.
    fn plan_idle(&self) -> Plan {
        let riders = self.queue.iter().filter_map(|item| item.frame.as_ref());
        let riders_len: usize = riders.map(Frame::encoded_len).sum();
        Plan {
            items: self.queue.len(),
            is_idle: true,
            body_len: Frame::Idle.encoded_len() + riders_len,
        }
    }

    /// Moves to where the block fits. The inner answer is the spare that must
    /// become a segment first, and whether it was used before; the outer one is
    /// `None` if there is none yet.
    fn place(&mut self, plan: &Plan) -> Option<Option<(u64, bool)>> {
        let head_len = SegmentHead::LEN + crate::log::wal::frame::HEADER_LEN;
        let has_head = self.head_is_due || self.is_at_start();
        let body_len = plan.body_len + if has_head { head_len } else { 0 };
        let body_len = u64::try_from(body_len).unwrap_or(u64::MAX);
        if self.at.position + block::block_len(body_len) <= self.at.end {
            return Some(None);
        }
        let Some(spare) = self.files.begin_segment(self.at.end) else {
            // An idle block is worth neither a file beyond the budget nor the end of the process.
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
            // A segment that was only begun before the open may have been a used file.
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

    /// Whether the next block begins a segment that has its file.
    fn is_at_start(&self) -> bool {
        self.at.position + self.config.segment_bytes == self.at.end
    }
}

impl Start {
    /// Keeps up with a frame that is written.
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

    /// A core behind an idle block at 4096, with one spare.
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

    /// A request of one frame.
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

    /// The frames of the block that is to be written, without a head.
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
        // Each takes 4,096 bytes: two fill a block exactly.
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
        // 8 KiB are left: with head and headers the first fits exactly.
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
