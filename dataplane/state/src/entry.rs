//! The binary format of Raft log entry payloads.
//!
//! All integers are little endian.
//!
//! ```text
//! every payload      0 2 kind    2 2 version (1)    4 4 zero
//! 1 BATCH            8 8 term   16 8 number   24 8 time_ms   32 8 running_ms
//!                   40 4 op_count   44 4 data_len
//!                   48 op_count ops of 76 bytes, then data: the records or the frame of each op in order,
//!                      then the protobuf stored.v1.CursorMove of each op that has one, in order
//! 2 CONTROL          8 8 term   16 8 number   24 8 time_ms   32 8 running_ms
//!                   40 protobuf stored.v1.Command
//! 3 BLANK            nothing
//! 4 MEMBERSHIP       8 protobuf stored.v1.Membership
//!
//! op   0 8 stream_id        8 4 stream_revision  12 8 expected_epoch
//!     20 8 expected_offset (all ones: none)
//!     28 8 producer_id (0: none)  36 4 producer_instance  40 4 cursor_len (0: none)
//!     44 8 first_sequence
//!     52 4 record_count    56 4 records_crc32c   60 4 data_pos (from the start of data)  64 4 records_len
//!     68 4 frame_len (0: not compressed)   72 4 frame_crc32c (of the plain records, then the frame)
//! ```
//!
//! The records of the ops are contiguous in `data`, unused fields are zero, and a protobuf part has
//! no unknown field. Any other payload is invalid or comes from a newer version, and stops the
//! replica. A payload has no checksum of its own, because the enclosing WAL frame has one.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use pyramid_protocol::checksum::{crc32c, crc32c_append};
use pyramid_protocol::compression::Frame;
use pyramid_protocol::limits::ID_MAX;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::stored::{DecodeError, StoredMessage, decode};
use pyramid_protocol::{Offset, Records, StoredRecords, StreamId};

/// The only format version that this program reads and writes.
pub const VERSION: u16 = 1;

/// The newest feature level that this program can apply.
pub const FEATURE_LEVEL_MAX: u32 = 2;

/// A feature level with which tests exercise upgrades and rollbacks. Its only rule is that no
/// stream can be created with the name [`TEST_RESERVED_NAME`].
#[cfg(feature = "testing")]
pub const TEST_FEATURE_LEVEL: u32 = 1_000;

/// The stream name that is reserved from [`TEST_FEATURE_LEVEL`] on.
#[cfg(feature = "testing")]
pub const TEST_RESERVED_NAME: &str = "reserved-by-test-level";

/// Returns whether this program can decode data of this feature level.
#[must_use]
pub fn is_known_feature_level(level: u32) -> bool {
    #[cfg(feature = "testing")]
    if level == TEST_FEATURE_LEVEL {
        return true;
    }
    (1..=FEATURE_LEVEL_MAX).contains(&level)
}

/// The maximum size of an entry with several appends, without compression. A larger append gets an
/// entry of its own.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;

/// The maximum number of appends in one entry.
pub const OPS_MAX: usize = 4096;

const HEADER_LEN: usize = 8;

/// The number of bytes of a batch before its first op.
pub const BATCH_HEADER_LEN: usize = 48;

/// The number of bytes of one op.
pub const OP_LEN: usize = 76;

const KIND_BATCH: u16 = 1;
const KIND_CONTROL: u16 = 2;
const KIND_BLANK: u16 = 3;
const KIND_MEMBERSHIP: u16 = 4;

/// Encodes "no expectation" in an op. No stream ever ends at this offset.
const NO_OFFSET: u64 = u64::MAX;

/// Encodes "not compressed" in an op.
const NO_FRAME: FrameInfo = FrameInfo { len: 0, crc32c: 0 };

/// The ordering and time information that the appender adds to each of its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// The term in which the appender created the entry.
    pub term: u64,
    /// The sequence number of the entry within that term, starting at 1.
    pub number: u64,
    /// The log time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The running time, which is the total time for which leaders have run.
    pub running_ms: u64,
}

/// A decoded log entry.
#[derive(Clone, Debug, PartialEq)]
#[expect(
    clippy::large_enum_variant,
    reason = "entries are decoded and applied one at a time"
)]
pub enum Entry {
    /// An ordered list of appends.
    Batch {
        /// The appender's stamp.
        stamp: Stamp,
        /// The appends. There is at least one.
        ops: Vec<Op>,
        /// The cursor of each op that has a `cursor_len`, in order.
        cursors: Vec<stored::CursorMove>,
        /// The record bytes of all appends, as a slice of the payload.
        data: Bytes,
    },
    /// A single command.
    Control {
        /// The appender's stamp.
        stamp: Stamp,
        /// The command to apply.
        command: stored::command::Command,
    },
    /// A new leader's first entry.
    Blank,
    /// A change of the Raft membership.
    Membership(stored::Membership),
}

/// One append. Its record bytes are stored in the entry's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Op {
    /// The stream, as resolved on admission.
    pub stream_id: StreamId,
    /// The revision that the session saw at its first append to the stream.
    pub stream_revision: u32,
    /// If set, the append is written only if the stream ends at this position.
    pub expectation: Option<Expectation>,
    /// If set, the append is deduplicated.
    pub producer: Option<Producer>,
    /// The length of its encoded cursor in bytes, or 0 if it has none.
    pub cursor_len: u32,
    /// The number of records. Only an append with a cursor may have none.
    pub record_count: u32,
    /// The CRC-32C of the plain records.
    pub records_crc32c: u32,
    /// The byte position of the records within the entry's data.
    pub data_pos: u32,
    /// The length of the plain records in bytes.
    pub records_len: u32,
    /// If set, the entry's data has this zstd frame in place of the records.
    pub frame: Option<FrameInfo>,
}

/// Describes the frame of a compressed append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameInfo {
    /// The length of the frame in bytes, which is less than that of the records.
    pub len: u32,
    /// The CRC-32C of the plain records followed by the frame. It covers the frame and the op's
    /// checksum of the records, and can be verified without decompression.
    pub crc32c: u32,
}

/// The end of the stream that a conditional append expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expectation {
    epoch: u64,
    offset: Offset,
}

impl Expectation {
    /// Expects the stream to end at `offset`, as read in `epoch`. Returns `None` for `u64::MAX`,
    /// which encodes "no expectation" and is refused on admission.
    #[must_use]
    pub fn new(epoch: u64, offset: Offset) -> Option<Self> {
        (offset.get() != NO_OFFSET).then_some(Self { epoch, offset })
    }

    /// Returns the epoch in which the offset was read.
    #[must_use]
    pub fn epoch(self) -> u64 {
        self.epoch
    }

    /// Returns the expected next offset.
    #[must_use]
    pub fn offset(self) -> Offset {
        self.offset
    }
}

/// The producer id, instance and sequence of an idempotent append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    id: u64,
    instance: u32,
    first_sequence: u64,
}

impl Producer {
    /// Returns `None` unless the id is between 1 and 2^53 - 1. Other ids are refused on admission.
    #[must_use]
    pub fn new(id: u64, instance: u32, first_sequence: u64) -> Option<Self> {
        (1..=ID_MAX).contains(&id).then_some(Self {
            id,
            instance,
            first_sequence,
        })
    }

    /// Returns the id that `InitProducer` assigned.
    #[must_use]
    pub fn id(self) -> u64 {
        self.id
    }

    /// Returns the producer instance, which each `InitProducer` increments.
    #[must_use]
    pub fn instance(self) -> u32 {
        self.instance
    }

    /// Returns the sequence number of the append's first record, counted per producer.
    #[must_use]
    pub fn first_sequence(self) -> u64 {
        self.first_sequence
    }
}

/// A payload that this version cannot apply. The replica must stop, because skipping the entry
/// would make it diverge from the others.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A newer version wrote the entry.
    #[error(
        "log entry has {what} {found}, but this Writer supports at most {known}; install a newer \
         version"
    )]
    Unknown {
        /// The field that has an unsupported value.
        what: &'static str,
        /// The value in the entry.
        found: u32,
        /// The highest supported value.
        known: u32,
    },
    /// A newer version wrote the entry: it has an unknown field or value.
    #[error(
        "log entry has a {what} field that this Writer does not support; install a newer version"
    )]
    UnknownPart {
        /// The name of the protobuf message, or "header".
        what: &'static str,
    },
    /// The payload is malformed. The frame checksum was valid, so this is a bug, not corruption.
    #[error("entry is malformed: {what}")]
    Malformed {
        /// The invalid part of the entry.
        what: &'static str,
    },
}

impl Error {
    /// Returns whether a newer version wrote the entry, so that it must not count as damaged.
    #[must_use]
    pub fn is_from_newer_version(&self) -> bool {
        match self {
            Self::Unknown { .. } | Self::UnknownPart { .. } => true,
            Self::Malformed { .. } => false,
        }
    }
}

/// One append as it is stored in an entry.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredAppend {
    /// The metadata of the append.
    pub op: Op,
    /// The records, as a slice of the payload.
    pub records: StoredRecords,
}

impl Op {
    /// Returns the number of bytes that the records take in the entry's data.
    #[must_use]
    pub fn stored_len(&self) -> u32 {
        self.frame.map_or(self.records_len, |frame| frame.len)
    }

    /// Returns the op's records from the entry's data.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Malformed`] if they are not within `data`, or if a frame is damaged.
    pub fn records(&self, data: &Bytes) -> Result<StoredRecords, Error> {
        self.parse_records(slice(data, self.data_pos, self.stored_len())?)
    }

    /// Takes the op's records from the start of `rest`, and verifies their checksum.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Malformed`] if they are cut off or damaged.
    pub fn take_verified_records(&self, rest: &mut Bytes) -> Result<StoredRecords, Error> {
        let bytes = slice(rest, 0, self.stored_len())?;
        rest.advance(bytes.len());
        if self.frame.is_none() && crc32c(&bytes) != self.records_crc32c {
            return Err(malformed("the records do not match their checksum"));
        }
        self.parse_records(bytes)
    }

    /// A frame is always verified here, because later steps may pass it on without decompressing it.
    fn parse_records(&self, bytes: Bytes) -> Result<StoredRecords, Error> {
        let Some(info) = self.frame else {
            return Ok(StoredRecords::Plain(bytes));
        };
        let is_intact = crc32c_append(self.records_crc32c, &bytes) == info.crc32c;
        let records_len = to_usize(self.records_len)?;
        let frame = Frame::parse(bytes)
            .ok()
            .filter(|it| is_intact && it.content_len() == records_len);
        frame
            .map(StoredRecords::Compressed)
            .ok_or(malformed("the frame does not match its op"))
    }

    /// Takes the op's cursor from the start of `rest`, if it has one.
    ///
    /// # Errors
    ///
    /// Fails if the cursor is cut off, malformed or from a newer version.
    pub fn take_cursor(&self, rest: &mut Bytes) -> Result<Option<stored::CursorMove>, Error> {
        match to_usize(self.cursor_len)? {
            0 => Ok(None),
            len if len > rest.len() => {
                Err(malformed("a cursor extends beyond the end of the data"))
            }
            len => decode_part("stored.v1.CursorMove", &rest.split_to(len)).map(Some),
        }
    }

    /// Decodes the [`OP_LEN`] bytes of one op.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Malformed`] if the row is short, or is not what [`Self::encode`] writes.
    pub fn decode(mut row: &[u8]) -> Result<Self, Error> {
        let row = &mut row;
        let stream_id = StreamId::new(u64_le(row)?).ok_or(malformed("stream id out of range"))?;
        let stream_revision = u32_le(row)?;
        let expected_epoch = u64_le(row)?;
        let expected_offset = u64_le(row)?;
        let expectation = match (expected_offset, expected_epoch) {
            (NO_OFFSET, 0) => None,
            (NO_OFFSET, _) => {
                return Err(malformed(
                    "an append has an expected epoch but no expected offset",
                ));
            }
            (offset, epoch) => Some(Expectation {
                epoch,
                offset: Offset::new(offset),
            }),
        };
        let id = u64_le(row)?;
        let instance = u32_le(row)?;
        let cursor_len = u32_le(row)?;
        let first_sequence = u64_le(row)?;
        let producer = match (id, instance, first_sequence) {
            (0, 0, 0) => None,
            (0, _, _) => return Err(malformed("an append has a sequence but no producer id")),
            _ => Some(
                Producer::new(id, instance, first_sequence)
                    .ok_or(malformed("producer id out of range"))?,
            ),
        };
        let op = Self {
            stream_id,
            stream_revision,
            expectation,
            producer,
            cursor_len,
            record_count: u32_le(row)?,
            records_crc32c: u32_le(row)?,
            data_pos: u32_le(row)?,
            records_len: u32_le(row)?,
            frame: Some(FrameInfo {
                len: u32_le(row)?,
                crc32c: u32_le(row)?,
            })
            .filter(|frame| *frame != NO_FRAME),
        };
        let is_empty = op.records_len == 0 && op.records_crc32c == 0;
        if op.record_count == 0 && (cursor_len == 0 || !is_empty) {
            return Err(malformed("an append has no records"));
        }
        if op
            .frame
            .is_some_and(|frame| !(1..op.records_len).contains(&frame.len))
        {
            return Err(malformed("the length of a frame"));
        }
        Ok(op)
    }

    /// Appends the [`OP_LEN`] bytes of this op.
    pub fn encode(&self, bytes: &mut impl BufMut) {
        bytes.put_u64_le(self.stream_id.get());
        bytes.put_u32_le(self.stream_revision);
        let Expectation { epoch, offset } = self.expectation.unwrap_or(Expectation {
            epoch: 0,
            offset: Offset::new(NO_OFFSET),
        });
        bytes.put_u64_le(epoch);
        bytes.put_u64_le(offset.get());
        let Producer {
            id,
            instance,
            first_sequence,
        } = self.producer.unwrap_or(Producer {
            id: 0,
            instance: 0,
            first_sequence: 0,
        });
        bytes.put_u64_le(id);
        bytes.put_u32_le(instance);
        bytes.put_u32_le(self.cursor_len);
        bytes.put_u64_le(first_sequence);
        bytes.put_u32_le(self.record_count);
        bytes.put_u32_le(self.records_crc32c);
        bytes.put_u32_le(self.data_pos);
        bytes.put_u32_le(self.records_len);
        let frame = self.frame.unwrap_or(NO_FRAME);
        bytes.put_u32_le(frame.len);
        bytes.put_u32_le(frame.crc32c);
    }
}

impl Entry {
    /// Decodes a payload without copying the record bytes.
    ///
    /// # Errors
    ///
    /// Fails if the payload is malformed or from a newer version. The replica must then stop.
    pub fn decode(payload: &Bytes) -> Result<Self, Error> {
        Self::decode_up_to(payload, FEATURE_LEVEL_MAX)
    }

    /// Decodes an entry for a program whose newest feature level is `known`.
    ///
    /// # Errors
    ///
    /// Fails like [`Entry::decode`].
    pub fn decode_up_to(payload: &Bytes, known: u32) -> Result<Self, Error> {
        let mut rest = payload.clone();
        match kind(&mut rest)? {
            KIND_BATCH => {
                let batch = BatchHeader::decode(&mut rest, payload.len())?;
                let rows = rest.split_to(batch.ops_len);
                let mut ops = Vec::with_capacity(batch.ops_len / OP_LEN);
                let mut data_pos = 0_u32;
                for row in rows.chunks_exact(OP_LEN) {
                    let op = Op::decode(row)?;
                    if op.data_pos != data_pos {
                        return Err(malformed("the records of two appends are not contiguous"));
                    }
                    data_pos = data_pos
                        .checked_add(op.stored_len())
                        .ok_or(malformed("data length"))?;
                    ops.push(op);
                }
                let data = slice(&rest, 0, data_pos)?;
                rest.advance(data.len());
                let mut cursors = Vec::new();
                for op in &ops {
                    cursors.extend(op.take_cursor(&mut rest)?);
                }
                if !rest.is_empty() {
                    return Err(malformed(
                        "the appends do not cover all of the entry's record data",
                    ));
                }
                Ok(Self::Batch {
                    stamp: batch.stamp,
                    ops,
                    cursors,
                    data,
                })
            }
            KIND_CONTROL => {
                let stamp = stamp(&mut rest)?;
                let command: stored::Command = decode_part("stored.v1.Command", &rest)?;
                let command = command.command.ok_or(Error::UnknownPart {
                    what: "stored.v1.Command",
                })?;
                if let stored::command::Command::Bootstrap(stored::Bootstrap {
                    feature_level: level,
                    ..
                })
                | stored::command::Command::SetFeatureLevel(stored::SetFeatureLevel { level }) =
                    command
                    && level > known
                {
                    return Err(Error::Unknown {
                        what: "feature level",
                        found: level,
                        known,
                    });
                }
                Ok(Self::Control { stamp, command })
            }
            KIND_BLANK if rest.is_empty() => Ok(Self::Blank),
            KIND_BLANK => Err(malformed("a blank entry has a payload")),
            KIND_MEMBERSHIP => Ok(Self::Membership(decode_part(
                "stored.v1.Membership",
                &rest,
            )?)),
            found => Err(Error::Unknown {
                what: "kind",
                found: found.into(),
                known: KIND_MEMBERSHIP.into(),
            }),
        }
    }

    /// Encodes the entry as a payload.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::new();
        match self {
            Self::Batch {
                stamp,
                ops,
                cursors,
                data,
            } => {
                let cursors: Vec<u8> = cursors.iter().flat_map(Message::encode_to_vec).collect();
                let data_len = data.len() + cursors.len();
                bytes.reserve_exact(batch_len(ops.len(), data_len));
                encode_batch(&mut bytes, *stamp, ops, data_len);
                bytes.put_slice(data);
                bytes.put_slice(&cursors);
            }
            Self::Control { stamp, command } => {
                put_kind(&mut bytes, KIND_CONTROL);
                put_stamp(&mut bytes, *stamp);
                let command = stored::Command {
                    command: Some(command.clone()),
                };
                bytes.put_slice(&command.encode_to_vec());
            }
            Self::Blank => put_kind(&mut bytes, KIND_BLANK),
            Self::Membership(membership) => {
                put_kind(&mut bytes, KIND_MEMBERSHIP);
                bytes.put_slice(&membership.encode_to_vec());
            }
        }
        bytes.into()
    }
}

/// Pairs the ops of a batch with their cursors.
pub fn with_cursors<'a>(
    ops: &'a [Op],
    cursors: &'a [stored::CursorMove],
) -> impl Iterator<Item = (&'a Op, Option<&'a stored::CursorMove>)> {
    let mut cursors = cursors.iter();
    ops.iter().map(move |op| {
        (
            op,
            if op.cursor_len > 0 {
                cursors.next()
            } else {
                None
            },
        )
    })
}

/// Extracts one append from a batch payload, without decoding the others or copying.
///
/// # Errors
///
/// Returns [`Error::Malformed`] if the payload is not a batch or has no such op.
pub fn stored_append(payload: &Bytes, op: u32) -> Result<StoredAppend, Error> {
    let mut rest = payload.clone();
    if kind(&mut rest)? != KIND_BATCH {
        return Err(malformed("the entry is not a batch of appends"));
    }
    let batch = BatchHeader::decode(&mut rest, payload.len())?;
    let rows = rest.split_to(batch.ops_len);
    let row = rows
        .chunks_exact(OP_LEN)
        .nth(to_usize(op)?)
        .ok_or(malformed("no such append"))?;
    let op = Op::decode(row)?;
    Ok(StoredAppend {
        op,
        records: op.records(&rest)?,
    })
}

/// Reads consecutive appends from a batch payload that is not in memory and may be damaged.
///
/// `header` is the first [`BATCH_HEADER_LEN`] bytes of the payload. `read` returns a range of the
/// payload, and is called once for the ops and once for their records.
///
/// Returns `None` if a read fails, or if any records do not match the checksum in their op. An op
/// has no checksum, so the caller must compare the other fields that it uses with what it expects.
pub fn read_appends(
    header: &Bytes,
    payload_len: usize,
    ops: Range<u32>,
    read: impl Fn(Range<usize>) -> Option<Bytes>,
) -> Option<Vec<StoredAppend>> {
    let mut rest = header.clone();
    if kind(&mut rest).ok()? != KIND_BATCH {
        return None;
    }
    let data_start = BATCH_HEADER_LEN + BatchHeader::decode(&mut rest, payload_len).ok()?.ops_len;
    let read_before = |end_max: usize, start: usize, len: usize| {
        let end = start.checked_add(len).filter(|end| *end <= end_max)?;
        read(start..end).filter(|bytes| bytes.len() == len)
    };
    let rows_start = BATCH_HEADER_LEN + ops.start as usize * OP_LEN;
    let rows = read_before(data_start, rows_start, ops.len() * OP_LEN)?;
    let ops = rows
        .chunks_exact(OP_LEN)
        .map(Op::decode)
        .collect::<Result<Vec<_>, _>>()
        .ok()?;
    let data_len: usize = ops.iter().map(|op| op.stored_len() as usize).sum();
    let mut data = read_before(
        payload_len,
        data_start + ops.first()?.data_pos as usize,
        data_len,
    )?;
    let verify = |op: Op| {
        Some(StoredAppend {
            op,
            records: op.take_verified_records(&mut data).ok()?,
        })
    };
    ops.into_iter().map(verify).collect()
}

struct BatchHeader {
    stamp: Stamp,
    ops_len: usize,
}

impl BatchHeader {
    /// Decodes the header, and checks that the ops and data have the announced length.
    fn decode(rest: &mut Bytes, payload_len: usize) -> Result<Self, Error> {
        let stamp = stamp(rest)?;
        let op_count = to_usize(u32_le(rest)?)?;
        let data_len = to_usize(u32_le(rest)?)?;
        if op_count == 0 || op_count > OPS_MAX {
            return Err(malformed("number of appends"));
        }
        let ops_len = op_count * OP_LEN;
        if data_len.checked_add(BATCH_HEADER_LEN + ops_len) != Some(payload_len) {
            return Err(malformed("length"));
        }
        Ok(Self { stamp, ops_len })
    }
}

fn encode_batch(bytes: &mut Vec<u8>, stamp: Stamp, ops: &[Op], data_len: usize) {
    put_kind(bytes, KIND_BATCH);
    put_stamp(bytes, stamp);
    bytes.put_u32_le(u32::try_from(ops.len()).expect("an entry has at most OPS_MAX appends"));
    bytes.put_u32_le(u32::try_from(data_len).expect("an entry has less than 4 GiB"));
    for op in ops {
        op.encode(bytes);
    }
}

fn put_kind(bytes: &mut Vec<u8>, kind: u16) {
    bytes.put_u16_le(kind);
    bytes.put_u16_le(VERSION);
    bytes.put_u32_le(0);
}

fn put_stamp(bytes: &mut Vec<u8>, stamp: Stamp) {
    bytes.put_u64_le(stamp.term);
    bytes.put_u64_le(stamp.number);
    bytes.put_u64_le(stamp.time_ms);
    bytes.put_u64_le(stamp.running_ms);
}

fn kind(rest: &mut Bytes) -> Result<u16, Error> {
    if rest.len() < HEADER_LEN {
        return Err(malformed("the entry is shorter than its header"));
    }
    let kind = rest.get_u16_le();
    let version = rest.get_u16_le();
    if version != VERSION {
        let found = version.into();
        let known = VERSION.into();
        return Err(Error::Unknown {
            what: "version",
            found,
            known,
        });
    }
    if rest.get_u32_le() != 0 {
        return Err(Error::UnknownPart { what: "header" });
    }
    Ok(kind)
}

fn stamp(rest: &mut Bytes) -> Result<Stamp, Error> {
    Ok(Stamp {
        term: u64_le(rest)?,
        number: u64_le(rest)?,
        time_ms: u64_le(rest)?,
        running_ms: u64_le(rest)?,
    })
}

/// Decodes the protobuf message with the name `what`, which is a part of an entry or of an archive
/// object.
///
/// # Errors
///
/// Fails if the message is malformed or from a newer version.
pub fn decode_part<M: StoredMessage>(what: &'static str, bytes: &[u8]) -> Result<M, Error> {
    decode(bytes).map_err(|error| match error {
        DecodeError::Malformed(_) => malformed("the payload is not a valid protobuf message"),
        DecodeError::Unknown => Error::UnknownPart { what },
    })
}

fn slice(data: &Bytes, pos: u32, len: u32) -> Result<Bytes, Error> {
    let pos = to_usize(pos)?;
    let len = to_usize(len)?;
    match pos.checked_add(len) {
        Some(end) if end <= data.len() => Ok(data.slice(pos..end)),
        Some(_) | None => Err(malformed("the records extend beyond the end of the entry")),
    }
}

fn u32_le(rest: &mut impl Buf) -> Result<u32, Error> {
    rest.try_get_u32_le().map_err(|_| malformed("truncated"))
}

fn u64_le(rest: &mut impl Buf) -> Result<u64, Error> {
    rest.try_get_u64_le().map_err(|_| malformed("truncated"))
}

fn to_usize(number: u32) -> Result<usize, Error> {
    usize::try_from(number)
        .map_err(|_| malformed("a length or position exceeds this machine's address space"))
}

const fn malformed(what: &'static str) -> Error {
    Error::Malformed { what }
}

/// An append that has passed validation and is not part of an entry yet.
#[derive(Clone, Debug)]
pub struct Append {
    /// The target stream.
    pub stream_id: StreamId,
    /// The stream revision that the session saw at its first append to the stream.
    pub stream_revision: u32,
    /// If set, the append is written only if the stream ends at this position.
    pub expectation: Option<Expectation>,
    /// If set, the append is deduplicated by its producer sequence.
    pub producer: Option<Producer>,
    /// The records to write. Only an append with a cursor may have none.
    pub records: Option<Records>,
    /// If set, the append is written only if the cursor has the expected value, and moves it.
    pub cursor: Option<Arc<stored::CursorMove>>,
}

impl Append {
    /// Returns the bytes of the plain records and the cursor, which all limits count. A compressed
    /// append takes less in an entry.
    #[must_use]
    pub fn plain_len(&self) -> usize {
        self.records
            .as_ref()
            .map_or(0, |records| records.bytes().len())
            + self.cursor_len()
    }

    fn cursor_len(&self) -> usize {
        self.cursor.as_deref().map_or(0, Message::encoded_len)
    }
}

/// Returns the payload length of `op_count` appends that have `data_len` bytes of data in total.
#[must_use]
pub fn batch_len(op_count: usize, data_len: usize) -> usize {
    BATCH_HEADER_LEN + op_count * OP_LEN + data_len
}

/// Returns whether one entry may hold `op_count` appends that have `data_len` bytes of data in
/// total. A single append always fits.
#[must_use]
pub fn fits_one_entry(op_count: usize, data_len: usize) -> bool {
    op_count == 1 || (op_count <= OPS_MAX && batch_len(op_count, data_len) <= ENTRY_BYTES_MAX)
}

/// Encodes at least one append as a payload. The record bytes are copied once, into the buffer that
/// the write-ahead log writes and that readers are served from.
///
/// # Panics
///
/// Panics if the records have 4 GiB or more, which [`fits_one_entry`] rules out.
#[must_use]
pub fn encode_appends(stamp: Stamp, appends: Vec<Append>) -> Bytes {
    let to_u32 = |len: usize| u32::try_from(len).expect("an entry has less than 4 GiB");
    let mut ops = Vec::with_capacity(appends.len());
    let mut data = Vec::with_capacity(appends.len());
    let mut data_pos = 0;
    for append in &appends {
        let &Append {
            stream_id,
            stream_revision,
            expectation,
            producer,
            ref records,
            ..
        } = append;
        let records_crc32c = records.as_ref().map_or(0, Records::crc32c);
        let stored = records
            .as_ref()
            .map_or(StoredRecords::Plain(Bytes::new()), Records::to_stored);
        let len = to_u32(stored.bytes().len());
        ops.push(Op {
            stream_id,
            stream_revision,
            expectation,
            producer,
            cursor_len: to_u32(append.cursor_len()),
            record_count: records.as_ref().map_or(0, Records::count),
            records_crc32c,
            data_pos: to_u32(data_pos),
            records_len: to_u32(stored.plain_len()),
            frame: matches!(stored, StoredRecords::Compressed(_)).then(|| FrameInfo {
                len,
                crc32c: crc32c_append(records_crc32c, stored.bytes()),
            }),
        });
        data_pos += stored.bytes().len();
        data.push(stored);
    }
    let data_len = data_pos + appends.iter().map(Append::cursor_len).sum::<usize>();
    let mut bytes = Vec::with_capacity(batch_len(ops.len(), data_len));
    encode_batch(&mut bytes, stamp, &ops, data_len);
    for stored in data {
        bytes.put_slice(stored.bytes());
    }
    for cursor in appends.into_iter().filter_map(|append| append.cursor) {
        bytes.put_slice(&cursor.encode_to_vec());
    }
    bytes.into()
}

/// The kind of an entry, which can be read without decoding the whole payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A list of appends.
    Batch,
    /// A single command.
    Control,
    /// A new leader's first entry.
    Blank,
    /// A change of the Raft membership.
    Membership,
}

impl EntryKind {
    /// Returns the kind of a payload.
    ///
    /// # Errors
    ///
    /// Fails if the header is malformed or from a newer version.
    pub fn of(payload: &Bytes) -> Result<Self, Error> {
        match kind(&mut payload.clone())? {
            KIND_BATCH => Ok(Self::Batch),
            KIND_CONTROL => Ok(Self::Control),
            KIND_BLANK => Ok(Self::Blank),
            KIND_MEMBERSHIP => Ok(Self::Membership),
            found => Err(Error::Unknown {
                what: "kind",
                found: found.into(),
                known: KIND_MEMBERSHIP.into(),
            }),
        }
    }
}

/// Returns the stamp of a payload, or `None` for the entries that Raft creates itself.
#[must_use]
pub fn stamp_of(payload: &Bytes) -> Option<Stamp> {
    match EntryKind::of(payload).ok()? {
        EntryKind::Batch | EntryKind::Control => {
            let mut rest = payload.clone();
            kind(&mut rest).ok()?;
            stamp(&mut rest).ok()
        }
        EntryKind::Blank | EntryKind::Membership => None,
    }
}

#[cfg(test)]
mod tests;
