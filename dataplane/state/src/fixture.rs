//! A test log that is applied entry by entry, and constructors for its entries.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    reason = "tests fail loudly"
)]

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use pyramid_protocol::epoch::EPOCHS_PER_NUMBER;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::{LogId, Offset, StreamId};
use stored::command::Command;

use crate::entry::{Entry, Expectation, Op, Producer, Stamp};
use crate::live_index::LiveIndex;
use crate::{
    AppendOutcome, ApplyResult, ControlOutcome, ControlRefusal, ProducerInstance, State, Stream,
};

/// The log time of the first entry.
pub const START_MS: u64 = 1_700_000_000_000;

/// The id of the stream that most tests use.
pub const ORDERS: u64 = 11;

/// Returns an epoch with this number. Its neighbours have the same number, except for epoch 0.
pub const fn epoch(number: u64) -> u64 {
    number * (EPOCHS_PER_NUMBER + 4_711)
}

/// Makes `image` the result of recoveries that have started `epochs`, in ascending order.
pub fn set_epochs(image: &mut stored::State, epochs: &[u64]) {
    let start = |epoch: &u64| stored::EpochStart {
        epoch: *epoch,
        ..Default::default()
    };
    image.epoch = *epochs.last().unwrap();
    image.epoch_starts = epochs.iter().map(start).collect();
}

/// A State and a live index, driven by a correctly stamped log.
#[derive(Clone, Debug, PartialEq)]
pub struct TestLog {
    pub state: State,
    pub live: LiveIndex,
    pub term: u64,
    pub time_ms: u64,
    pub running_ms: u64,
}

impl TestLog {
    pub fn empty() -> Self {
        let state = State::default();
        let live = LiveIndex::default();
        Self {
            state,
            live,
            term: 1,
            time_ms: START_MS,
            running_ms: 0,
        }
    }

    pub fn bootstrapped() -> Self {
        let mut log = Self::empty();
        assert_eq!(log.command(bootstrap(7)), ControlOutcome::Bootstrapped);
        log
    }

    /// Returns a bootstrapped log with the stream `orders`, which holds `records` records.
    pub fn with_orders(records: u32) -> Self {
        let mut log = Self::bootstrapped();
        assert_eq!(
            log.command(create("orders", ORDERS)),
            ControlOutcome::Created
        );
        if records > 0 {
            log.appended(op(ORDERS, records));
        }
        log
    }

    /// Starts an epoch that keeps all records.
    pub fn start_epoch(&mut self, epoch: u64) {
        let start = Command::StartEpoch(stored::StartEpoch {
            epoch,
            incarnation: vec![1; 16].into(),
            streams: Vec::new(),
        });
        assert_eq!(self.command(start), ControlOutcome::EpochStarted);
    }

    /// Returns the id of the next entry.
    pub fn next_id(&self) -> LogId {
        let index = self.state.applied().map_or(1, |last| last.index + 1);
        LogId {
            term: self.term,
            index,
        }
    }

    /// Returns the stamp that the appender would give the next entry.
    pub fn next_stamp(&self) -> Stamp {
        let number = self.state.last_number(self.term) + 1;
        Stamp {
            term: self.term,
            number,
            time_ms: self.time_ms,
            running_ms: self.running_ms,
        }
    }

    pub fn apply(&mut self, entry: &Entry) -> ApplyResult {
        let applied = self.state.apply(self.next_id(), entry);
        self.live.apply(&applied);
        applied
    }

    pub fn batch(&mut self, ops: &[Op]) -> ApplyResult {
        let stamp = self.next_stamp();
        let ops = ops.to_vec();
        self.apply(&Entry::Batch {
            stamp,
            ops,
            cursors: Vec::new(),
            data: Bytes::new(),
        })
    }

    pub fn batch_with_cursors(&mut self, appends: Vec<(Op, stored::CursorMove)>) -> ApplyResult {
        let (ops, cursors) = appends
            .into_iter()
            .map(|(op, it)| (with_cursor(op, &it), it))
            .unzip();
        self.apply(&Entry::Batch {
            stamp: self.next_stamp(),
            ops,
            cursors,
            data: Bytes::new(),
        })
    }

    pub fn append(&mut self, op: Op) -> AppendOutcome {
        let applied = self.batch(&[op]);
        assert_eq!(applied.outcomes.len(), 1);
        applied.outcomes[0]
    }

    /// Appends, and returns the offset of the first record.
    pub fn appended(&mut self, op: Op) -> u64 {
        let outcome = self.append(op);
        let AppendOutcome::Appended(appended) = outcome else {
            panic!("not appended: {outcome:?}")
        };
        appended.first.get()
    }

    pub fn control(&mut self, command: Command) -> ApplyResult {
        let entry = Entry::Control {
            stamp: self.next_stamp(),
            command,
        };
        self.apply(&entry)
    }

    pub fn command(&mut self, command: Command) -> ControlOutcome {
        self.control(command).control.unwrap()
    }

    /// Initializes a producer of `orders`.
    pub fn producer(&mut self, name: &str, new_id: u64) -> ProducerInstance {
        let outcome = self.command(init_producer(ORDERS, name, new_id, None));
        let ControlOutcome::ProducerReady(ready) = outcome else {
            panic!("no producer: {outcome:?}");
        };
        ready
    }

    /// Applies a command that must be refused, and asserts that it has no effect beyond a no-op
    /// entry.
    pub fn apply_refused(&mut self, command: Command) -> ControlRefusal {
        let noop = self.after_noop();
        let applied = self.control(command);
        assert_eq!(*self, noop, "the refusal changed something");
        assert_eq!(applied.change, None);
        let Some(ControlOutcome::Refused(refused)) = applied.control else {
            panic!("not refused: {:?}", applied.control);
        };
        refused
    }

    /// Applies an append that must not be written, and asserts that it has no effect beyond a no-op
    /// entry.
    pub fn assert_not_written(&mut self, op: Op) -> AppendOutcome {
        let noop = self.after_noop();
        let applied = self.batch(&[op]);
        assert_eq!(*self, noop, "the unwritten append changed something");
        assert_eq!(
            (applied.written, applied.grown, applied.change),
            (vec![], vec![], None)
        );
        applied.outcomes[0]
    }

    /// Returns a copy of this log after an entry that only advances the index and the clocks.
    fn after_noop(&self) -> Self {
        let mut log = self.clone();
        if log.state.cluster_id().is_some() {
            let time = log.command(Command::SetTime(stored::SetTime::default()));
            assert_eq!(
                time,
                ControlOutcome::TimeSet {
                    time_ms: log.state.time_ms()
                }
            );
        } else {
            let refused = log.command(Command::SetTime(stored::SetTime::default()));
            assert_eq!(
                refused,
                ControlOutcome::Refused(ControlRefusal::NotBootstrapped)
            );
        }
        log
    }

    /// Returns this log with a modified image, as only a recovery can produce it.
    pub fn recovered(&self, change: impl FnOnce(&mut stored::State)) -> Self {
        let mut image = self.state.to_image();
        change(&mut image);
        Self {
            state: State::from_image(image).unwrap(),
            ..self.clone()
        }
    }

    pub fn orders(&self) -> &Arc<Stream> {
        self.state.stream(id(ORDERS)).unwrap()
    }

    /// Returns the first, shipped and next offsets of a stream.
    pub fn offsets(&self, stream: u64) -> (u64, u64, u64) {
        let stream = self.state.stream(id(stream)).unwrap();
        (stream.first.get(), stream.shipped.get(), stream.next.get())
    }
}

pub fn id(id: u64) -> StreamId {
    StreamId::new(id).unwrap()
}

pub fn op(stream: u64, record_count: u32) -> Op {
    Op {
        stream_id: id(stream),
        stream_revision: 1,
        expectation: None,
        producer: None,
        cursor_len: 0,
        record_count,
        records_crc32c: 0,
        data_pos: 0,
        records_len: record_count * 10,
        frame: None,
    }
}

pub fn with_expectation(op: Op, epoch: u64, offset: u64) -> Op {
    Op {
        expectation: Expectation::new(epoch, Offset::new(offset)),
        ..op
    }
}

pub fn with_cursor(op: Op, cursor: &stored::CursorMove) -> Op {
    Op {
        cursor_len: cursor.encoded_len().try_into().unwrap(),
        ..op
    }
}

pub fn from_producer(op: Op, id: u64, instance: u32, first_sequence: u64) -> Op {
    Op {
        producer: Some(Producer::new(id, instance, first_sequence).unwrap()),
        ..op
    }
}

pub fn object(generation: u64) -> Option<stored::ObjectRef> {
    Some(stored::ObjectRef {
        uid: "uid".into(),
        generation,
        ..Default::default()
    })
}

pub fn bootstrap(byte: u8) -> Command {
    Command::Bootstrap(stored::Bootstrap {
        cluster_id: vec![byte; 16].into(),
        feature_level: 0,
    })
}

pub fn wrapped_key(len: usize) -> Option<stored::WrappedKey> {
    Some(stored::WrappedKey {
        kek_id: "kek".into(),
        wrapped: vec![9; len].into(),
    })
}

pub fn create(name: &str, stream_id: u64) -> Command {
    Command::CreateStream(stored::CreateStream {
        object: object(1),
        name: name.into(),
        stream_id,
        settings: None,
        permissions: None,
        wrapped_key: wrapped_key(40),
    })
}

pub fn delete(stream_id: u64) -> Command {
    Command::DeleteStream(stored::DeleteStream { stream_id })
}

pub fn set_closed(stream_id: u64, closed: bool) -> Command {
    Command::SetClosed(stored::SetClosed {
        stream_id,
        closed,
        for_good: false,
    })
}

pub fn trim(stream_id: u64, first_offset: u64) -> Command {
    Command::Trim(stored::Trim {
        stream_id,
        first_offset,
    })
}

pub fn seal(stream_id: u64, base_offset: u64, next_offset: u64) -> Command {
    Command::Seal(stored::Seal {
        stream_id,
        base_offset,
        next_offset,
    })
}

pub fn key_stored(stream_id: u64, r: u64) -> Command {
    Command::StreamKeyStored(stored::StreamKeyStored {
        stream_id,
        r,
        key_generation: 1,
    })
}

pub fn init_producer(stream_id: u64, name: &str, new_id: u64, resume_id: Option<u64>) -> Command {
    let identity = "local".into();
    let name = name.into();
    Command::InitProducer(stored::InitProducer {
        stream_id,
        identity,
        name,
        resume_id,
        new_id,
        allow_restart: false,
    })
}

/// Builds the command from incarnations that are one repeated byte.
pub fn set_incarnation(current: u8, before: Option<u8>) -> Command {
    let bytes = |byte: u8| Bytes::from(vec![byte; 16]);
    let incarnation = bytes(current);
    let before = before.map(bytes).unwrap_or_default();
    Command::SetIncarnation(stored::SetIncarnation {
        incarnation,
        before,
        force: false,
    })
}

/// Builds the commit of one chunk of `orders`. Each digest is one repeated byte.
pub fn commit(intent: u64, base: u64, next: u64, digests: (u8, u8)) -> stored::ChunkCommitted {
    stored::ChunkCommitted {
        stream_id: ORDERS,
        intent,
        chunk: Some(stored::ChunkRef {
            base_offset: base,
            next_offset: next,
            intent,
            r: 5,
            total_len: 100,
            head_sha256: vec![1; 32].into(),
            wrapped_key: vec![2; 40].into(),
            key_generation: 1,
            version: 1,
            ..stored::ChunkRef::default()
        }),
        digest_before: vec![digests.0; 32].into(),
        digest_after: vec![digests.1; 32].into(),
    }
}
