//! Fuzz targets for the decoders of untrusted input. Each one panics if it finds a bug.
//!
//! `make fuzz` searches for such input. The test in this module replays `tests/corpus` as a
//! regression test.

use std::io;
use std::sync::{Arc, LazyLock};

use bytes::{BufMut, Bytes};
use prost::Message;
use pyramid_protocol::checksum::{crc32c, crc32c_append};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{Offset, StreamId};
use sha2::{Digest, Sha256};

use crate::log::data_dir::WalIdentity;
use crate::log::disk::Disk;
use crate::log::disk::sim::SimDisk;
use crate::log::wal::block::{self, BlockHeader, BlockPlacement};
use crate::log::wal::frame::{self, Frame, SegmentHead};
use crate::log::wal::{self, Config, LogEntry, PurgeMark, Vote, Wal};
use crate::objects::checkpoint::{self, Checkpoint};
use crate::state::entry::{self, Entry, EntryKind, LogId, Op, Stamp};
use crate::state::live_index::LiveIndex;
use crate::state::{ControlOutcome, State};

/// A fuzz target, which accepts any bytes and panics if they expose a bug.
pub type FuzzTarget = fn(&[u8]);

/// The fuzz targets of this crate, with the names of their corpus directories.
pub const TARGETS: [(&str, FuzzTarget); 5] = [
    ("entry", entry),
    ("checkpoint", checkpoint),
    ("wal", fuzz_wal),
    ("frames", frames),
    ("identity", identity),
];

/// Fuzzes the identity file of a data directory, with a valid checksum.
fn identity(bytes: &[u8]) {
    let file = [bytes, &crc32c(bytes).to_le_bytes()].concat();
    if let Ok(identity) = WalIdentity::decode(&file) {
        assert_eq!(identity.encode(), file);
    }
}

// The WAL fuzz targets use blocks with valid checksums and arbitrary content.

const IDENTITY: WalIdentity =
    WalIdentity { cluster_id: [1; 16], node_id: 5, disk_id: [2; 16], wal_id: [3; 16] };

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
    let (seed, mut block) = (block::seed(&IDENTITY.wal_id), Vec::new());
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
        let Some(payload) = tail.get(..len) else { break };
        head[24..28].fill(0);
        let crc = crc32c_append(crc32c(head), payload);
        head[24..28].copy_from_slice(&crc.to_le_bytes());
        rest = tail.get_mut(len.next_multiple_of(frame::ALIGN)..).unwrap_or_default();
    }
    bytes.into()
}

/// Fuzzes a log whose blocks the input chooses. Opening it must either fail, or yield the same log
/// as the next open.
fn fuzz_wal(bytes: &[u8]) {
    let disk = Arc::new(SimDisk::new());
    wal::create(&*disk, &CONFIG, &IDENTITY).expect("the disk is empty and has space");
    BlockWriter::new(&disk, bytes).write_blocks();
    let open = |base| Wal::open_driven(Arc::clone(&disk) as Arc<dyn Disk>, CONFIG, &IDENTITY, base);
    let Ok((wal, opened, _driver)) = open(None) else { return };
    let (state, entries) = read(&wal);
    // Also reopen from a checkpoint that matches the log.
    let base = opened.last.filter(|_| !entries.is_empty()).map(|last| wal.base(last));
    drop(wal);
    for base in [None, base.as_ref()] {
        let (wal, _, _driver) = open(base).expect("a log that opened once opens again");
        assert_eq!(read(&wal).0, state, "the reopened log differs");
    }
}

fn read(wal: &Wal) -> (wal::LogState, Vec<LogEntry>) {
    let state = wal.log_state();
    let (Some(first), Some(last)) = (state.first_index, state.last) else {
        return (state, Vec::new());
    };
    let range = first..last.index.saturating_add(1);
    let entries = wal.entries(range, Some(READ_BYTES_MAX)).unwrap_or_default();
    for (index, entry) in (first..).zip(&entries) {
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
        let mut writing =
            Self { disk, input, position: 0, prev_header_crc: 0, open_count: 0, head, last };
        // Rewrite the existing first block.
        writing.block(&[Frame::SegmentHead(head)], 0);
        writing
    }

    /// Returns the next input byte, or 0 at the end.
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.input.split_first() else { return 0 };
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
        LogId { term: self.number(), index: self.number() }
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
            4 => {
                // Never truncate beyond the end of the log.
                let LogId { term, index } = self.log_id();
                self.last = LogId { term, index: index.min(self.last.index) };
                Frame::TruncateAfter(Some(self.last))
            }
            5 => Frame::TruncateAfter(None),
            6 => {
                let purged = PurgeMark { upto: self.log_id(), complete_at: self.number() };
                self.head.purged = Some(purged);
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
            8 => Frame::SegmentHead(SegmentHead { opened_at: Some(self.number()), ..self.head }),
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
        let (term, node_id) = (self.number(), self.number());
        let vote = Vote { term, node_id, committed: self.byte() == 0 };
        self.head.vote = Some(vote);
        Frame::Vote(vote)
    }

    fn next_entry(&mut self) -> Frame {
        self.last.index = self.last.index.saturating_add(1);
        self.entry()
    }

    fn entry(&mut self) -> Frame {
        let payload = vec![7; usize::from(self.byte())].into();
        Frame::Entry(LogEntry { id: self.last, payload })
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
        let path = format!("{}/{start:016x}.wal", wal::DIR);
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

// The entry and checkpoint fuzz targets check that any decoded input can be applied, and that the
// result can be decoded again.

const CLUSTER: [u8; 16] = [7; 16];
const ORDERS: u64 = 11;
/// The maximum number of batches checked per stream.
const BATCHES_MAX: usize = 1_000;

/// Fuzzes entry payloads. A valid entry has one encoding, and leads to a State with a valid image.
fn entry(bytes: &[u8]) {
    let payload = Bytes::copy_from_slice(bytes);
    if let Ok(append) = entry::stored_append(&payload, 0) {
        assert_eq!(u32::try_from(append.records.len()), Ok(append.op.data_len));
    }
    let kind = EntryKind::of(&payload);
    let Ok(entry) = Entry::decode(&payload) else { return };
    assert!(kind.is_ok() && entry.encode() == payload, "an entry has two encodings");
    assert_eq!(
        entry::stamp_of(&payload).is_some(),
        matches!(kind, Ok(EntryKind::Batch | EntryKind::Control))
    );
    // Fix the stamp, because the entry would otherwise be voided.
    let entry = match entry {
        Entry::Batch { stamp, ops, data } => {
            Entry::Batch { stamp: next_stamp(&INITIAL_STATE, stamp), ops, data }
        }
        Entry::Control { stamp, command } => {
            Entry::Control { stamp: next_stamp(&INITIAL_STATE, stamp), command }
        }
        other @ (Entry::Blank | Entry::Membership(_)) => other,
    };
    let mut state = INITIAL_STATE.clone();
    state.apply(next_id(&state), &entry);
    assert_eq!(
        State::decode(&state.encode()),
        Ok(state),
        "the entry leads to a State without a valid image"
    );
}

/// A bootstrapped cluster with a stream that has a producer, and shipped, sealed and live ranges.
static INITIAL_STATE: LazyLock<State> = LazyLock::new(|| {
    let mut state = State::default();
    let cluster_id = Bytes::from_static(&CLUSTER);
    command(&mut state, Command::Bootstrap(stored::Bootstrap { cluster_id }));
    let wrapped = stored::WrappedKey { kek_id: "k1".into(), wrapped: vec![9; 40].into() };
    let create = stored::CreateStream {
        object: Some(stored::ObjectRef { uid: "uid".into(), generation: 1, ..Default::default() }),
        name: "orders".into(),
        stream_id: ORDERS,
        wrapped_key: Some(wrapped),
        ..stored::CreateStream::default()
    };
    command(&mut state, Command::CreateStream(create));
    let stored = stored::StreamKeyStored { stream_id: ORDERS, r: 1, key_generation: 1 };
    command(&mut state, Command::StreamKeyStored(stored));
    let init = stored::InitProducer {
        stream_id: ORDERS,
        identity: "local".into(),
        name: "p".into(),
        resume_sequence: None,
        new_id: 5,
    };
    command(&mut state, Command::InitProducer(init));
    let stamp = next_stamp(&state, Stamp { time_ms: 1_000, ..Stamp::default() });
    let ops = vec![append(30)];
    state.apply(next_id(&state), &Entry::Batch { stamp, ops, data: Bytes::new() });
    let intent = next_id(&state).index;
    for base_offset in [0, 10] {
        let next_offset = base_offset + 10;
        let seal = stored::Seal { stream_id: ORDERS, base_offset, next_offset, uploader: 1 };
        command(&mut state, Command::Seal(seal));
    }
    let chunk = stored::ChunkRef {
        next_offset: 10,
        intent,
        head_sha256: vec![1; 32].into(),
        wrapped_key: vec![2; 40].into(),
        key_generation: 1,
        ..stored::ChunkRef::default()
    };
    let committed = stored::ChunkCommitted {
        stream_id: ORDERS,
        intent,
        chunk: Some(chunk),
        digest_before: vec![0; 32].into(),
        digest_after: vec![1; 32].into(),
    };
    command(&mut state, Command::ChunkCommitted(committed));
    state
});

fn command(state: &mut State, command: Command) {
    let stamp = next_stamp(state, Stamp::default());
    let applied = state.apply(next_id(state), &Entry::Control { stamp, command });
    let refused = matches!(applied.control, Some(ControlOutcome::Refused(_)) | None);
    assert!(!refused, "{:?}", applied.control);
}

fn next_id(state: &State) -> LogId {
    state
        .applied()
        .map_or(LogId { term: 1, index: 1 }, |last| LogId { index: last.index + 1, ..last })
}

fn next_stamp(state: &State, stamp: Stamp) -> Stamp {
    let term = next_id(state).term;
    Stamp { term, number: state.last_number(term) + 1, ..stamp }
}

fn append(record_count: u32) -> Op {
    Op {
        stream_id: StreamId::new(ORDERS).expect("11 is a valid stream id"),
        stream_revision: 1,
        expectation: None,
        producer: None,
        record_count,
        records_crc32c: 0,
        data_pos: 0,
        data_len: 0,
    }
}

/// Fuzzes checkpoint bodies under a valid header and hash. An accepted one must be usable.
fn checkpoint(bytes: &[u8]) {
    let applied = stored::Checkpoint::decode(bytes).ok().and_then(|body| body.state);
    let (term, index) = applied.map_or((1, 1), |state| (state.applied_term, state.applied_index));
    let mut file = Vec::new();
    file.put_slice(b"PYRCKPT1");
    file.put_u64_le(1);
    file.put_slice(&CLUSTER);
    file.put_u64_le(term);
    file.put_u64_le(index);
    file.put_u64_le(4096);
    file.put_u64_le(u64::MAX);
    file.put_u64_le(u64::try_from(bytes.len()).expect("an input is short"));
    file.put_slice(bytes);
    let hash = Sha256::digest(&file);
    file.put_slice(&hash);
    let disk = SimDisk::new();
    disk.create_dir("checkpoint").expect("the disk is empty");
    let created = disk.create(&format!("checkpoint/{index:016x}.ckpt"));
    created.and_then(|created| created.write_at(&file, 0)).expect("the disk has space");
    let found = checkpoint::find(&disk, &CLUSTER).expect("the header has the current version");
    if let Some(found) = found.newest {
        check_checkpoint(found);
    }
}

fn check_checkpoint(found: Checkpoint) {
    let (mut state, mut live) = (found.image.state, found.image.live);
    let ids: Vec<StreamId> = state.streams().map(|stream| stream.id).collect();
    for id in &ids {
        assert_contiguous(&state, &live, *id);
    }
    // Skip log indexes and entry numbers near overflow, which are never reached in practice.
    let term = state.applied().map_or(1, |last| last.term);
    if state.applied().is_some_and(|last| last.index > u64::MAX - 9)
        || state.last_number(term) == u64::MAX
    {
        return;
    }
    let ops = ids.iter().take(entry::OPS_MAX);
    let ops = ops.filter_map(|id| {
        let stream_revision = state.stream(*id)?.revision;
        Some(Op { stream_id: *id, stream_revision, ..append(1) })
    });
    let (ops, stamp) = (ops.collect(), next_stamp(&state, Stamp::default()));
    let applied = state.apply(next_id(&state), &Entry::Batch { stamp, ops, data: Bytes::new() });
    live.apply(&applied);
    for id in &ids {
        assert_contiguous(&state, &live, *id);
    }
    let again = State::from_image(state.to_image());
    assert_eq!(again.as_ref(), Ok(&state), "the next image cannot be read");
    assert!(
        LiveIndex::from_image(live.images().collect::<Vec<_>>(), &state).is_ok(),
        "the next live index image cannot be read"
    );
}

/// Asserts that the live batches are contiguous up to the end of the stream.
fn assert_contiguous(state: &State, live: &LiveIndex, id: StreamId) {
    let stream = state.stream(id).expect("the stream was listed");
    // A replica that started from a snapshot does not know the batches before it.
    let mut next = live.live_from(id).unwrap_or(stream.next);
    assert!(next >= stream.shipped, "a batch is live and shipped");
    let mut count = 0;
    for batch in live.batches(id, Offset::START).take(BATCHES_MAX) {
        assert_eq!(batch.base, next, "a gap between two batches");
        next = batch.next();
        count += 1;
    }
    assert!(
        next == stream.next || count == BATCHES_MAX,
        "live batches do not end at the next offset"
    );
    if let Some(unsealed) = live.unsealed(id) {
        assert!(unsealed.base >= stream.sealed() && unsealed.next == stream.next);
        let range = live.seal_range(id, 1_000).expect("there is something to seal");
        assert!(
            range.base == unsealed.base && range.base < range.next && range.next <= stream.next
        );
        assert_eq!(live.is_boundary(id, range.next), Some(true), "a seal cuts a batch");
    }
}

pyramid_protocol::fuzz_corpus_test!();
