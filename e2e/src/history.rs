//! The history of a run: requests, responses and faults in a single order.
//!
//! A history is a file with one JSON [`HistoryLine`] per event, ordered by a monotonic clock. An
//! operation is a [`HistoryEvent::Invoke`] followed by at most one completion:
//! [`HistoryEvent::Ok`], [`HistoryEvent::Fail`] (nothing was or will be written) or
//! [`HistoryEvent::Unknown`] (anything else, such as a broken connection). An operation without a
//! completion counts as unknown and may take effect at any later time. A fault has a start, a
//! confirmation that it really happened, and an end.
//!
//! Appends and tail queries are recorded before they are sent and after their response arrives. If
//! one operation completed before another was invoked, it therefore also took effect first.
//!
//! Each record carries a unique number (see [`numbered_record`]), so its content identifies the append.
//! A retried append consists of several operations with the same records.

use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::Path;
use std::sync::LazyLock;

use anyhow::Context;
use bytes::Bytes;
use parking_lot::Mutex;
use pyramid_protocol::pb::v1::Record;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryLine {
    /// The nanoseconds since the start of the history. The value never decreases.
    pub t_ns: u64,
    /// The name of the actor, such as `appender-3`.
    pub process: String,
    #[serde(flatten)]
    pub event: HistoryEvent,
}

/// The event that a line records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum HistoryEvent {
    /// The operation is invoked.
    Invoke { op: u64, call: Invocation },
    /// The operation succeeded with this result.
    Ok { op: u64, result: OperationResult },
    /// The operation was definitely refused and will never take effect.
    Fail {
        op: u64,
        reason: String,
        /// The stream's next offset, if a conditional append was refused because of it.
        next: Option<u64>,
    },
    /// The operation may or may not take effect.
    Unknown { op: u64, reason: String },
    /// One phase of a fault. The three phases of one fault share `id`.
    Fault {
        id: u64,
        fault: Fault,
        phase: FaultPhase,
    },
}

/// The request of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Invocation {
    /// Appends records to a stream. No other append uses the same record numbers.
    Append {
        stream: String,
        session: u64,
        records: Vec<u64>,
        /// The next offset that the stream must have for the append to be written.
        expected: Option<u64>,
        producer: Option<Producer>,
    },
    /// Reads from an offset. Each item of a following read is recorded as its own operation.
    Read {
        stream: String,
        session: u64,
        from: u64,
        path: ReadPath,
        /// Whether this is a full read after all faults have ended, which defines the final log.
        complete: bool,
    },
    /// Queries the next offset of a stream.
    Tail { stream: String, session: u64 },
    /// Creates or takes over a producer.
    InitProducer { stream: String, name: String },
    /// Delivers records to an application.
    Push {
        subscription: String,
        stream: String,
        base: Option<u64>,
        next: u64,
        records: Vec<u64>,
    },
    /// Reads what an application has stored for a stream.
    Effects {
        application: String,
        stream: String,
        /// Whether all faults have ended and all records have been delivered.
        complete: bool,
    },
    /// Counts the chunks of a stream in the object store.
    Chunks { stream: String },
}

/// The producer of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Producer {
    pub id: u64,
    pub instance: u32,
    /// The sequence number of the append's first record, counted per producer.
    pub sequence: u64,
}

/// The path by which records reached a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadPath {
    /// The Writer sent all records.
    Writer,
    /// The reader fetched and opened chunks itself.
    Chunks,
    /// The records came through the pusher's local service.
    Pusher,
}

/// The result of a successful operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationResult {
    /// The offsets are as the Writer returned them. A missing one is a violation.
    Appended {
        first: Option<u64>,
        next: Option<u64>,
        duplicate: bool,
    },
    /// The records in the order of their arrival.
    Read {
        pieces: Vec<RecordRun>,
        /// The offset at which the Writer reported that the read had caught up.
        caught_up: Option<u64>,
    },
    Tail {
        next: u64,
    },
    InitProducer {
        id: u64,
        instance: u32,
        next_sequence: u64,
    },
    /// The application stored this position. A push that was not accepted is a failed operation.
    Accepted {
        next: u64,
    },
    /// The offset and record number of each stored row, sorted by offset, and the stored position.
    Effects {
        rows: Vec<(u64, u64)>,
        position: Option<u64>,
    },
    Chunks {
        count: u64,
    },
}

/// Consecutive records that arrived together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordRun {
    /// The offset of the first record.
    pub first: u64,
    pub records: Vec<u64>,
}

/// A fault that a test injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// The Writer is killed with SIGKILL.
    KillWriter,
    /// The pusher is killed with SIGKILL.
    KillPusher,
    /// The application is killed with SIGKILL.
    KillApplication,
    /// The Writer is killed while it writes a checkpoint.
    KillInCheckpoint,
    /// The Writer is killed while it uploads an object.
    KillInUpload,
    /// The Writer is killed while it purges WAL segments.
    KillInPurge,
    /// The Writer's disk loses power, and with it all unsynced data.
    PowerLoss,
    /// The Writer's disk is completely full.
    FullDisk,
    /// Appends far exceed the Writer's capacity while readers and the application are stalled.
    Overload,
    /// The leader receives SIGTERM and transfers its leadership.
    StopLeader,
    /// The leader is paused with SIGSTOP.
    PauseLeader,
    /// The leader's network link is down.
    LinkDown,
    /// Packets between replicas are lost in one direction.
    OneWayLoss,
    /// All replicas lose power at once.
    PowerLossOfAll,
    /// A follower's disk is completely full.
    FullFollowerDisk,
    /// The object store refuses connections.
    StoreOutage,
    /// Two of three replicas are killed.
    MajorityLost,
    /// A replica's log is overwritten.
    DamagedReplica,
}

impl Fault {
    /// The faults that kill each of the three programs.
    pub const KILLS: [Self; 3] = [Self::KillWriter, Self::KillPusher, Self::KillApplication];
}

/// The phase of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultPhase {
    Begin,
    /// The effect of the fault was observed, for example the exit of the killed process.
    Confirmed,
    /// The affected component has recovered.
    End,
}

/// The length of the record number at the start of each value.
const NUMBER_BYTES: usize = 8;

/// The maximum length of a record's value.
const VALUE_BYTES_MAX: usize = 64 << 10;

/// A filler starts at one of `2^PLACE_BITS` offsets in [`NOISE`].
const NOISE_OFFSET_BITS: u32 = 22;

/// 2^64 divided by the golden ratio, whose multiples are evenly distributed.
const GOLDEN_RATIO_64: u64 = 0x9E37_79B9_7F4A_7C15;

/// The incompressible bytes that all fillers are sliced from. They are generated once, because a
/// debug build is slow at generating bytes but fast at comparing them.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let noise_bytes = (1_usize << NOISE_OFFSET_BITS) + VALUE_BYTES_MAX;
    let mut noise = Vec::with_capacity(noise_bytes);
    let mut state = 0_u64;
    while noise.len() < noise_bytes {
        // This is one step of SplitMix64.
        state = state.wrapping_add(GOLDEN_RATIO_64);
        let mut word = state;
        word = (word ^ (word >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        noise.extend_from_slice(&(word ^ (word >> 31)).to_le_bytes());
    }
    noise
});

/// Returns the filler of a record, or `None` if it would be too long. Similar numbers map to
/// distant offsets.
fn filler(number: u64, filler_bytes: usize) -> Option<&'static [u8]> {
    let index = number.wrapping_mul(GOLDEN_RATIO_64) >> (u64::BITS - NOISE_OFFSET_BITS);
    NOISE
        .get(usize::try_from(index).ok()?..)?
        .get(..filler_bytes)
}

/// The keys of numbered records. The empty one is the same as none.
pub const RECORD_KEYS: [&str; 17] = [
    "", "a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p",
];

/// Returns the key of the record with this number.
#[must_use]
pub fn record_key(number: u64) -> &'static str {
    let index = usize::try_from(number % RECORD_KEYS.len() as u64).unwrap_or_default();
    RECORD_KEYS.get(index).copied().unwrap_or_default()
}

/// Builds the record with this number, from [`record_key`] and [`record_body`].
#[must_use]
pub fn numbered_record(number: u64, value_bytes: usize) -> Record {
    let key = Bytes::from_static(record_key(number).as_bytes());
    Record {
        key,
        value: record_body(number, value_bytes).into(),
        headers: Vec::new(),
        erased: false,
    }
}

/// Builds the value of a record: its number in little-endian order, followed by filler.
///
/// The filler depends on the number, so [`record_number`] detects records whose tails were swapped.
///
/// # Panics
/// Panics if the value is longer than 64 KiB.
#[must_use]
pub fn record_body(number: u64, value_bytes: usize) -> Vec<u8> {
    assert!(
        value_bytes <= VALUE_BYTES_MAX,
        "a value has at most {VALUE_BYTES_MAX} bytes"
    );
    let filler = filler(number, value_bytes.saturating_sub(NUMBER_BYTES));
    [
        &number.to_le_bytes()[..],
        filler.expect("the noise is long enough"),
    ]
    .concat()
}

/// Returns the number of a record, or `None` if [`record_body`] cannot have produced this value.
#[must_use]
pub fn record_number(value: &[u8]) -> Option<u64> {
    let (number, rest) = value.split_first_chunk::<NUMBER_BYTES>()?;
    let number = u64::from_le_bytes(*number);
    (filler(number, rest.len())? == rest).then_some(number)
}

/// Records a history from many concurrent tasks.
///
/// Lines are timestamped under one lock, so their order is the order of the clock.
#[derive(Debug)]
pub struct HistoryRecorder {
    started: Instant,
    inner: Mutex<RecorderState>,
}

#[derive(Debug)]
struct RecorderState {
    next_op: u64,
    next_fault: u64,
    last_ns: u64,
    lines: Vec<HistoryLine>,
}

impl HistoryRecorder {
    /// Starts an empty history. It is kept in memory, so a busy disk does not delay the callers.
    #[must_use]
    pub fn start() -> Self {
        let inner = RecorderState {
            next_op: 0,
            next_fault: 0,
            last_ns: 0,
            lines: Vec::new(),
        };
        Self {
            started: Instant::now(),
            inner: Mutex::new(inner),
        }
    }

    /// Records the invocation of an operation and returns its id.
    pub fn invoke(&self, process: &str, call: Invocation) -> u64 {
        self.record(process, |inner| {
            let op = inner.next_op;
            inner.next_op += 1;
            (HistoryEvent::Invoke { op, call }, op)
        })
    }

    /// Records the success of an operation.
    pub fn ok(&self, process: &str, op: u64, result: OperationResult) {
        self.record(process, |_| (HistoryEvent::Ok { op, result }, ()));
    }

    /// Records the definite failure of an operation.
    pub fn fail(&self, process: &str, op: u64, reason: impl Into<String>) {
        self.fail_append(process, op, reason, None);
    }

    /// Records the definite failure of an append, with the next offset if that was the reason.
    pub fn fail_append(
        &self,
        process: &str,
        op: u64,
        reason: impl Into<String>,
        next: Option<u64>,
    ) {
        self.record(process, |_| {
            (
                HistoryEvent::Fail {
                    op,
                    reason: reason.into(),
                    next,
                },
                (),
            )
        });
    }

    /// Records that the effect of an operation cannot be known.
    pub fn unknown(&self, process: &str, op: u64, reason: impl Into<String>) {
        self.record(process, |_| {
            (
                HistoryEvent::Unknown {
                    op,
                    reason: reason.into(),
                },
                (),
            )
        });
    }

    /// Records the start of a fault and returns its id.
    pub fn fault_start(&self, fault: Fault) -> u64 {
        self.record("faults", |inner| {
            let id = inner.next_fault;
            inner.next_fault += 1;
            (
                HistoryEvent::Fault {
                    id,
                    fault,
                    phase: FaultPhase::Begin,
                },
                id,
            )
        })
    }

    /// Records that the effect of a fault was observed.
    pub fn fault_confirmed(&self, id: u64, fault: Fault) {
        self.record("faults", |_| {
            (
                HistoryEvent::Fault {
                    id,
                    fault,
                    phase: FaultPhase::Confirmed,
                },
                (),
            )
        });
    }

    /// Records that the system has recovered from a fault.
    pub fn fault_end(&self, id: u64, fault: Fault) {
        self.record("faults", |_| {
            (
                HistoryEvent::Fault {
                    id,
                    fault,
                    phase: FaultPhase::End,
                },
                (),
            )
        });
    }

    /// Returns all lines recorded so far.
    #[must_use]
    pub fn lines(&self) -> Vec<HistoryLine> {
        self.inner.lock().lines.clone()
    }

    /// Writes all lines to a file that [`read`] can load.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let write = || {
            let mut file = BufWriter::new(File::create(path)?);
            for line in self.lines() {
                writeln!(file, "{}", serde_json::to_string(&line)?)?;
            }
            file.flush()
        };
        write().with_context(|| format!("write the history to {}", path.display()))
    }

    fn record<T>(
        &self,
        process: &str,
        event: impl FnOnce(&mut RecorderState) -> (HistoryEvent, T),
    ) -> T {
        let mut inner = self.inner.lock();
        let elapsed = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        inner.last_ns = inner.last_ns.max(elapsed);
        let (event, result) = event(&mut inner);
        let line = HistoryLine {
            t_ns: inner.last_ns,
            process: process.to_owned(),
            event,
        };
        inner.lines.push(line);
        result
    }
}

/// Reads a history that [`HistoryRecorder::write`] wrote.
pub fn read(path: &Path) -> anyhow::Result<Vec<HistoryLine>> {
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    let mut lines = Vec::new();
    for (number, text) in BufReader::new(file).lines().enumerate() {
        let text = text.with_context(|| format!("read {}", path.display()))?;
        let line = serde_json::from_str(&text)
            .with_context(|| format!("line {} of {}", number + 1, path.display()))?;
        lines.push(line);
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_number_round_trips_at_every_length() {
        for length in [8, 9, 15, 16, 17, 1024, VALUE_BYTES_MAX] {
            let body = record_body(7, length);
            assert_eq!((record_number(&body), body.len()), (Some(7), length));
        }
    }

    #[test]
    fn record_with_swapped_filler_is_rejected() {
        let [mut one, other] = [7, 8].map(|number| record_body(number, 64));
        one[NUMBER_BYTES..].copy_from_slice(&other[NUMBER_BYTES..]);
        assert_eq!(record_number(&one), None);
    }

    #[test]
    fn corrupted_or_truncated_record_is_rejected() {
        let body = record_body(7, 64);
        for index in 0..body.len() {
            let mut flipped = body.clone();
            flipped[index] ^= 1;
            assert_eq!(record_number(&flipped), None, "byte {index}");
        }
        assert_eq!(record_number(&body[..7]), None);
    }

    #[test]
    fn history_round_trips_through_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let recorder = HistoryRecorder::start();
        let producer = Some(Producer {
            id: 1 << 52,
            instance: 2,
            sequence: 9,
        });
        let op = recorder.invoke(
            "appender-1",
            Invocation::Append {
                stream: "orders".into(),
                session: 1,
                records: vec![u64::MAX, 0],
                expected: Some(5),
                producer,
            },
        );
        let tail = recorder.invoke(
            "reader",
            Invocation::Tail {
                stream: "orders".into(),
                session: 2,
            },
        );
        let appended = OperationResult::Appended {
            first: Some(5),
            next: Some(7),
            duplicate: false,
        };
        recorder.ok("appender-1", op, appended);
        recorder.unknown("reader", tail, "the connection broke");
        let fault = recorder.fault_start(Fault::KillWriter);
        recorder.fault_confirmed(fault, Fault::KillWriter);
        recorder.fault_end(fault, Fault::KillWriter);
        recorder.write(&path).unwrap();

        assert_eq!(read(&path).unwrap(), recorder.lines());
        assert_eq!(recorder.lines().len(), 7);
        assert_ne!(op, tail);
    }

    #[test]
    fn invalid_line_is_reported_by_number() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        std::fs::write(&path, "{}\n").unwrap();
        let error = read(&path).unwrap_err();
        assert!(error.to_string().starts_with("line 1 of "), "{error}");
    }
}
