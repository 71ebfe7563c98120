//! Fuzz targets for the decoders of untrusted input. Each one panics if it finds a bug.
//!
//! `make fuzz` searches for such input. The test in this module replays `tests/corpus` as a
//! regression test.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use pyramid_protocol::LogId;
use pyramid_protocol::checksum::{crc32c, crc32c_append};

use crate::block::{self, BlockHeader, BlockPlacement};
use crate::disk::Disk;
use crate::disk::sim::SimDisk;
use crate::frame::{self, Frame, SegmentHead};
use crate::{Config, DIR, LogEntry, LogState, PurgeMark, Vote, Wal, WalIdentity, create};

/// A fuzz target, which accepts any bytes and panics if they expose a bug.
pub type FuzzTarget = fn(&[u8]);

/// The fuzz targets of this crate, with the names of their corpus directories.
pub const TARGETS: [(&str, FuzzTarget); 2] = [("wal", fuzz_wal), ("frames", frames)];

// The WAL fuzz targets use blocks with valid checksums and arbitrary content.

const IDENTITY: WalIdentity = WalIdentity {
    cluster_id: [1; 16],
    node_id: 5,
    disk_id: [2; 16],
    wal_id: [3; 16],
};

/// The segment size, which is six pages.
const SEGMENT_BYTES: u64 = 24 << 10;
static ZEROS: [u8; 24 << 10] = [0; 24 << 10];
const CONFIG: Config = Config {
    segment_bytes: SEGMENT_BYTES,
    block_bytes_max: 6 << 10,
    entry_bytes_max: 6 << 10,
    ..Config::new(1 << 20, 0)
};

/// The maximum number of entry bytes that are read back.
const READ_BYTES_MAX: u64 = 1 << 20;

/// Fuzzes frames with valid checksums. Decoded frames must survive a round trip through a block.
fn frames(bytes: &[u8]) {
    let mut rest = with_checksums(bytes);
    let mut frames = Vec::new();
    while let Ok(frame) = Frame::decode(&mut rest) {
        frames.push(frame);
    }
    let place = BlockPlacement {
        lsn: 0,
        prev_header_crc: 0,
        open_count: 0,
        term: 0,
        is_first: true,
        is_used: false,
        is_idle: false,
    };
    let seed = block::seed(&IDENTITY.wal_id);
    let mut block = Vec::new();
    let checked = block::encode(place, seed, frames.iter(), &mut block);
    assert_eq!(BlockHeader::decode(&block, seed, 0), Some(checked));
    let end =
        block::HEADER_LEN + usize::try_from(checked.header.body_len).expect("the block is short");
    let body = Bytes::from(block).slice(block::HEADER_LEN..end);
    assert_eq!(block::decode_body(&checked.header, body), Ok(frames));
}

fn with_checksums(bytes: &[u8]) -> Bytes {
    let mut bytes = bytes.to_vec();
    let mut rest = bytes.as_mut_slice();
    while let Some((head, tail)) = rest.split_first_chunk_mut::<{ frame::HEADER_LEN }>() {
        let len = u32::from_le_bytes([head[4], head[5], head[6], head[7]]);
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        let Some(payload) = tail.get(..len) else {
            break;
        };
        head[24..28].fill(0);
        let crc = crc32c_append(crc32c(head), payload);
        head[24..28].copy_from_slice(&crc.to_le_bytes());
        rest = tail
            .get_mut(len.next_multiple_of(frame::ALIGN)..)
            .unwrap_or_default();
    }
    bytes.into()
}

/// Fuzzes a log whose blocks the input chooses. Opening it must either fail, or yield the same log
/// as the next open.
fn fuzz_wal(bytes: &[u8]) {
    let disk = Arc::new(SimDisk::new());
    create(&*disk, &CONFIG, &IDENTITY).expect("the disk is empty and has space");
    BlockWriter::new(&disk, bytes).write_blocks();
    let open = |base| Wal::open_driven(Arc::clone(&disk) as Arc<dyn Disk>, CONFIG, &IDENTITY, base);
    let Ok((wal, opened, _driver)) = open(None) else {
        return;
    };
    let (state, entries) = read(&wal);
    // Also reopen from a checkpoint that matches the log.
    let base = opened
        .last
        .filter(|_| !entries.is_empty())
        .map(|last| wal.base(last));
    drop(wal);
    for base in [None, base.as_ref()] {
        let (wal, _, _driver) = open(base).expect("a log that opened once opens again");
        assert_eq!(read(&wal).0, state, "the reopened log differs");
    }
}

fn read(wal: &Wal) -> (LogState, Vec<LogEntry>) {
    let state = wal.log_state();
    let (Some(first), Some(last)) = (state.first_index, state.last) else {
        return (state, Vec::new());
    };
    let range = first..last.index.saturating_add(1);
    let entries = wal.entries(range, Some(READ_BYTES_MAX)).unwrap_or_default();
    for (entry, index) in entries.iter().zip(first..) {
        assert_eq!(entry.id.index, index, "the entry has the wrong index");
    }
    (state, entries)
}

/// Writes the blocks that the input describes. Everything else is written as a correct WAL would.
struct BlockWriter<'a> {
    disk: &'a SimDisk,
    input: &'a [u8],
    position: u64,
    prev_header_crc: u32,
    open_count: u32,
    /// The state that the head of the next segment repeats.
    head: SegmentHead,
    last: LogId,
    /// Whether the log has had neither an entry nor a purge.
    is_new: bool,
}

impl<'a> BlockWriter<'a> {
    fn new(disk: &'a SimDisk, input: &'a [u8]) -> Self {
        let head = SegmentHead {
            identity: IDENTITY,
            vote: None,
            committed: None,
            purged: None,
            opened_at: None,
            open_count: 0,
        };
        let last = LogId { term: 1, index: 0 };
        let mut writing = Self {
            disk,
            input,
            position: 0,
            prev_header_crc: 0,
            open_count: 0,
            head,
            last,
            is_new: true,
        };
        // Rewrite the existing first block.
        writing.block(&[Frame::SegmentHead(head)], 0);
        writing
    }

    /// Returns the next input byte, or 0 at the end.
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.input.split_first() else {
            return 0;
        };
        self.input = rest;
        *first
    }

    /// Returns a number that is usually small, and otherwise an edge value.
    fn number(&mut self) -> u64 {
        match self.byte() {
            255 => u64::MAX,
            254 => u64::MAX - 1,
            253 => u64::MAX - 2,
            252 => 1 << 63,
            251 => u64::from(u32::MAX),
            small => small.into(),
        }
    }

    fn log_id(&mut self) -> LogId {
        LogId {
            term: self.number(),
            index: self.number(),
        }
    }

    fn write_blocks(&mut self) {
        while !self.input.is_empty() && self.position < 4 * SEGMENT_BYTES {
            let form = self.byte();
            if form & 1 != 0 {
                self.position = self.position.next_multiple_of(SEGMENT_BYTES);
            }
            let is_first = self.position.is_multiple_of(SEGMENT_BYTES);
            let mut frames = Vec::new();
            if is_first && form & 128 == 0 {
                frames.push(Frame::SegmentHead(self.head));
            }
            for _ in 0..form >> 4 & 7 {
                frames.push(self.frame());
            }
            self.block(&frames, form);
        }
    }

    fn frame(&mut self) -> Frame {
        match self.byte() % 16 {
            1 => self.vote(),
            2 => {
                self.head.committed = Some(self.last);
                Frame::Committed(self.last)
            }
            3 => Frame::Committed(self.log_id()),
            // A WAL writes no truncation of a new log.
            4 | 5 if self.is_new => Frame::Idle,
            4 => {
                // Never truncate beyond the end of the log.
                let LogId { term, index } = self.log_id();
                self.last = LogId {
                    term,
                    index: index.min(self.last.index),
                };
                Frame::TruncateAfter(Some(self.last))
            }
            5 => Frame::TruncateAfter(None),
            6 => {
                let purged = PurgeMark {
                    upto: self.log_id(),
                    complete_at: self.number(),
                };
                self.head.purged = Some(purged);
                self.is_new = false;
                Frame::Purged(purged)
            }
            7 => Frame::SegmentHead(SegmentHead {
                vote: self.head.vote.filter(|_| self.byte() == 0),
                committed: Some(self.log_id()),
                purged: self.head.purged,
                opened_at: Some(self.number()),
                open_count: 1,
                ..self.head
            }),
            8 => Frame::SegmentHead(SegmentHead {
                opened_at: Some(self.number()),
                ..self.head
            }),
            9 => Frame::Idle,
            10 => {
                self.last = self.log_id();
                self.entry()
            }
            11 => {
                self.last.term = self.last.term.saturating_add(1);
                self.next_entry()
            }
            _ => self.next_entry(),
        }
    }

    fn vote(&mut self) -> Frame {
        let term = self.number();
        let node_id = self.number();
        let vote = Vote {
            term,
            node_id,
            committed: self.byte() == 0,
        };
        self.head.vote = Some(vote);
        Frame::Vote(vote)
    }

    fn next_entry(&mut self) -> Frame {
        self.last.index = self.last.index.saturating_add(1);
        self.entry()
    }

    fn entry(&mut self) -> Frame {
        self.is_new = false;
        let payload = vec![7; usize::from(self.byte())].into();
        Frame::Entry(LogEntry {
            id: self.last,
            payload,
        })
    }

    fn block(&mut self, frames: &[Frame], form: u8) {
        let place = BlockPlacement {
            lsn: self.position,
            prev_header_crc: self.prev_header_crc,
            open_count: self.open_count,
            term: self.head.vote.map_or(0, |vote| vote.term),
            is_first: self.position.is_multiple_of(SEGMENT_BYTES),
            is_used: form & 2 != 0,
            is_idle: form & 4 != 0,
        };
        let mut block = Vec::new();
        let seed = block::seed(&IDENTITY.wal_id);
        let checked = block::encode(place, seed, frames.iter(), &mut block);
        let start = self.position - self.position % SEGMENT_BYTES;
        let path = format!("{}/{start:016x}.wal", DIR);
        let file = self.disk.open(&path).or_else(|_missing| {
            let file = self.disk.create(&path)?;
            file.write_at(&ZEROS, 0)?;
            Ok::<_, io::Error>(file)
        });
        // The entries are few and short, so the block is one page.
        assert_eq!(block.len(), ZEROS.len() / 6);
        file.and_then(|file| file.write_at(&block, self.position - start))
            .expect("the disk has space");
        self.position += u64::try_from(block.len()).expect("a block is short");
        // Simulate a block that a crash cut off, followed by the blocks of the next start.
        if form & 8 == 0 {
            self.prev_header_crc = checked.header_crc;
        }
        self.open_count += u32::from(form & 8 != 0);
    }
}

pyramid_protocol::fuzz_corpus_test!();
