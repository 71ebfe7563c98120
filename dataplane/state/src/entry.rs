//! The binary format of Raft log entry payloads.
//!
//! All integers are little endian.
//!
//! ```text
//! every payload      0 2 kind    2 2 version (1)    4 4 zero
//! 1 BATCH            8 8 term   16 8 number   24 8 time_ms   32 8 running_ms
//!                   40 4 op_count   44 4 data_len
//!                   48 op_count ops of 64 bytes, then the record bytes of each op, in order
//! 2 CONTROL          8 8 term   16 8 number   24 8 time_ms   32 8 running_ms
//!                   40 protobuf stored.v1.Command
//! 3 BLANK            nothing
//! 4 MEMBERSHIP       8 protobuf stored.v1.Membership
//!
//! op   0 8 stream_id        8 4 stream_revision  12 4 expected_epoch
//!     16 8 expected_offset (all ones: none)
//!     24 8 producer_id (0: none)  32 4 producer_epoch  36 4 zero  40 8 first_sequence
//!     48 4 record_count    52 4 records_crc32c   56 4 data_pos (from the start of data)  60 4 data_len
//! ```
//!
//! Every payload has exactly one encoding: the records of the ops are contiguous in `data`, unused
//! fields are zero, and a protobuf part is exactly what prost writes. Any other encoding is invalid
//! or comes from a newer version, and stops the replica. A payload has no checksum of its own,
//! because the enclosing WAL frame has one.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use pyramid_protocol::checksum::crc32c;
use pyramid_protocol::limits::ID_MAX;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::{Offset, Records, StreamId};

/// The only format version that this program reads and writes.
pub const VERSION: u16 = 1;

/// The newest feature level that this program can apply.
pub const FEATURE_LEVEL_MAX: u32 = 1;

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

/// The maximum size of an entry with several appends. A larger append gets an entry of its own.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;

/// The maximum number of appends in one entry.
pub const OPS_MAX: usize = 4096;

const HEADER_LEN: usize = 8;

/// The number of bytes of a batch before its first op.
pub const BATCH_HEADER_LEN: usize = 48;

/// The number of bytes of one op.
pub const OP_LEN: usize = 64;

const KIND_BATCH: u16 = 1;
const KIND_CONTROL: u16 = 2;
const KIND_BLANK: u16 = 3;
const KIND_MEMBERSHIP: u16 = 4;

/// Encodes "no expectation" in an op. No stream ever ends at this offset.
const NO_OFFSET: u64 = u64::MAX;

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
#[expect(clippy::large_enum_variant, reason = "entries are decoded and applied one at a time")]
pub enum Entry {
    /// An ordered list of appends.
    Batch {
        /// The appender's stamp.
        stamp: Stamp,
        /// The appends. There is at least one.
        ops: Vec<Op>,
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
    /// The number of records, which is at least 1.
    pub record_count: u32,
    /// The CRC-32C of the record bytes.
    pub records_crc32c: u32,
    /// The byte position of the records within the entry's data.
    pub data_pos: u32,
    /// The length of the records in bytes.
    pub data_len: u32,
}

/// The end of the stream that a conditional append expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expectation {
    epoch: u32,
    offset: Offset,
}

impl Expectation {
    /// Expects the stream to end at `offset`, as read in `epoch`. Returns `None` for `u64::MAX`,
    /// which encodes "no expectation" and is refused on admission.
    #[must_use]
    pub fn new(epoch: u32, offset: Offset) -> Option<Self> {
        (offset.get() != NO_OFFSET).then_some(Self { epoch, offset })
    }

    /// Returns the epoch in which the offset was read.
    #[must_use]
    pub fn epoch(self) -> u32 {
        self.epoch
    }

    /// Returns the expected next offset.
    #[must_use]
    pub fn offset(self) -> Offset {
        self.offset
    }
}

/// The producer id, epoch and sequence of an idempotent append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    id: u64,
    epoch: u32,
    first_sequence: u64,
}

impl Producer {
    /// Returns `None` unless the id is between 1 and 2^53 - 1. Other ids are refused on admission.
    #[must_use]
    pub fn new(id: u64, epoch: u32, first_sequence: u64) -> Option<Self> {
        (1..=ID_MAX).contains(&id).then_some(Self { id, epoch, first_sequence })
    }

    /// Returns the id that `InitProducer` assigned.
    #[must_use]
    pub fn id(self) -> u64 {
        self.id
    }

    /// Returns the producer epoch, which each `InitProducer` increments.
    #[must_use]
    pub fn epoch(self) -> u32 {
        self.epoch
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
    /// A newer version wrote the entry: its message has an unknown variant or field.
    #[error(
        "log entry has a {what} field that this Writer does not support; install a newer version"
    )]
    UnknownPart {
        /// The name of the protobuf message.
        what: &'static str,
    },
    /// The payload is malformed. The frame checksum was valid, so this is a bug, not corruption.
    #[error("entry is malformed: {what}")]
    Malformed {
        /// The invalid part of the entry.
        what: &'static str,
    },
}

/// One append as it is stored in an entry.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredAppend {
    /// The metadata of the append.
    pub op: Op,
    /// The record bytes, as a slice of the payload.
    pub records: Bytes,
}

impl Op {
    /// Returns the op's record bytes from the entry's data.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Malformed`] if they are not within `data`.
    pub fn records(&self, data: &Bytes) -> Result<Bytes, Error> {
        slice(data, self.data_pos, self.data_len)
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
        let expected_epoch = u32_le(row)?;
        let expected_offset = u64_le(row)?;
        let expectation = match (expected_offset, expected_epoch) {
            (NO_OFFSET, 0) => None,
            (NO_OFFSET, _) => {
                return Err(malformed("an append has an expected epoch but no expected offset"));
            }
            (offset, epoch) => Some(Expectation { epoch, offset: Offset::new(offset) }),
        };
        let id = u64_le(row)?;
        let epoch = u32_le(row)?;
        if u32_le(row)? != 0 {
            return Err(malformed("reserved bytes are not zero"));
        }
        let first_sequence = u64_le(row)?;
        let producer = match (id, epoch, first_sequence) {
            (0, 0, 0) => None,
            (0, _, _) => return Err(malformed("an append has a sequence but no producer id")),
            _ => Some(
                Producer::new(id, epoch, first_sequence)
                    .ok_or(malformed("producer id out of range"))?,
            ),
        };
        let op = Self {
            stream_id,
            stream_revision,
            expectation,
            producer,
            record_count: u32_le(row)?,
            records_crc32c: u32_le(row)?,
            data_pos: u32_le(row)?,
            data_len: u32_le(row)?,
        };
        if op.record_count == 0 {
            return Err(malformed("an append has no records"));
        }
        Ok(op)
    }

    /// Appends the [`OP_LEN`] bytes of this op.
    pub fn encode(&self, bytes: &mut impl BufMut) {
        bytes.put_u64_le(self.stream_id.get());
        bytes.put_u32_le(self.stream_revision);
        let Expectation { epoch, offset } =
            self.expectation.unwrap_or(Expectation { epoch: 0, offset: Offset::new(NO_OFFSET) });
        bytes.put_u32_le(epoch);
        bytes.put_u64_le(offset.get());
        let Producer { id, epoch, first_sequence } =
            self.producer.unwrap_or(Producer { id: 0, epoch: 0, first_sequence: 0 });
        bytes.put_u64_le(id);
        bytes.put_u32_le(epoch);
        bytes.put_u32_le(0);
        bytes.put_u64_le(first_sequence);
        bytes.put_u32_le(self.record_count);
        bytes.put_u32_le(self.records_crc32c);
        bytes.put_u32_le(self.data_pos);
        bytes.put_u32_le(self.data_len);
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
                    data_pos = data_pos.checked_add(op.data_len).ok_or(malformed("data length"))?;
                    ops.push(op);
                }
                if to_usize(data_pos)? != rest.len() {
                    return Err(malformed(
                        "the appends do not cover all of the entry's record data",
                    ));
                }
                Ok(Self::Batch { stamp: batch.stamp, ops, data: rest })
            }
            KIND_CONTROL => {
                let stamp = stamp(&mut rest)?;
                let command: stored::Command = canonical("stored.v1.Command", &rest)?;
                let command =
                    command.command.ok_or(Error::UnknownPart { what: "stored.v1.Command" })?;
                if let stored::command::Command::SetFeatureLevel(set) = &command
                    && set.level > known
                {
                    return Err(Error::Unknown { what: "feature level", found: set.level, known });
                }
                Ok(Self::Control { stamp, command })
            }
            KIND_BLANK if rest.is_empty() => Ok(Self::Blank),
            KIND_BLANK => Err(malformed("a blank entry has a payload")),
            KIND_MEMBERSHIP => Ok(Self::Membership(canonical("stored.v1.Membership", &rest)?)),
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
            Self::Batch { stamp, ops, data } => {
                bytes.reserve_exact(BATCH_HEADER_LEN + ops.len() * OP_LEN + data.len());
                encode_batch(&mut bytes, *stamp, ops, data.len());
                bytes.put_slice(data);
            }
            Self::Control { stamp, command } => {
                put_kind(&mut bytes, KIND_CONTROL);
                put_stamp(&mut bytes, *stamp);
                let command = stored::Command { command: Some(command.clone()) };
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
    let row = rows.chunks_exact(OP_LEN).nth(to_usize(op)?).ok_or(malformed("no such append"))?;
    let op = Op::decode(row)?;
    Ok(StoredAppend { op, records: op.records(&rest)? })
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
    let ops = rows.chunks_exact(OP_LEN).map(Op::decode).collect::<Result<Vec<_>, _>>().ok()?;
    let data_len: usize = ops.iter().map(|op| op.data_len as usize).sum();
    let mut data = read_before(payload_len, data_start + ops.first()?.data_pos as usize, data_len)?;
    let verify = |op: Op| {
        let records = data.split_to(op.data_len as usize);
        (crc32c(&records) == op.records_crc32c).then_some(StoredAppend { op, records })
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
        let (found, known) = (version.into(), VERSION.into());
        return Err(Error::Unknown { what: "version", found, known });
    }
    if rest.get_u32_le() != 0 {
        return Err(malformed("reserved bytes are not zero"));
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

/// Decodes a message, and accepts it only if re-encoding yields the same bytes. Prost skips unknown
/// fields, and an entry must never be applied partially.
fn canonical<M: Message + Default>(what: &'static str, bytes: &Bytes) -> Result<M, Error> {
    // Decode from a slice, so that State does not pin the WAL block in memory.
    let message = M::decode(bytes.as_ref())
        .map_err(|_| malformed("the payload is not a valid protobuf message"))?;
    if message.encode_to_vec() == *bytes { Ok(message) } else { Err(Error::UnknownPart { what }) }
}

fn slice(data: &Bytes, pos: u32, len: u32) -> Result<Bytes, Error> {
    let (pos, len) = (to_usize(pos)?, to_usize(len)?);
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
    /// The records to write.
    pub records: Records,
}

/// Returns the payload length of `op_count` appends that have `data_len` bytes of records in total.
#[must_use]
pub fn batch_len(op_count: usize, data_len: usize) -> usize {
    BATCH_HEADER_LEN + op_count * OP_LEN + data_len
}

/// Returns whether one entry may hold `op_count` appends that have `data_len` bytes of records in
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
    let (mut ops, mut data_len) = (Vec::with_capacity(appends.len()), 0);
    for &Append { stream_id, stream_revision, expectation, producer, ref records } in &appends {
        ops.push(Op {
            stream_id,
            stream_revision,
            expectation,
            producer,
            record_count: records.count(),
            records_crc32c: records.crc32c(),
            data_pos: to_u32(data_len),
            data_len: to_u32(records.bytes().len()),
        });
        data_len += records.bytes().len();
    }
    let mut bytes = Vec::with_capacity(batch_len(ops.len(), data_len));
    encode_batch(&mut bytes, stamp, &ops, data_len);
    for append in appends {
        bytes.put_slice(append.records.bytes());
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
mod tests {
    use proptest::prelude::*;
    use pyramid_protocol::Records;
    use pyramid_protocol::limits::APPEND_BYTES_MAX;
    use stored::command::Command;

    use super::*;

    const STAMP: Stamp =
        Stamp { term: 7, number: 3, time_ms: 1_700_000_000_123, running_ms: 3_600_456 };

    fn id(id: u64) -> StreamId {
        StreamId::new(id).unwrap()
    }

    fn records(values: &[&[u8]]) -> Records {
        Records::from_values(values).unwrap()
    }

    fn append(records: Records) -> Append {
        Append { stream_id: id(1), stream_revision: 1, expectation: None, producer: None, records }
    }

    /// Returns the batch that the golden file contains.
    fn batch() -> Bytes {
        let (one, two) = (records(&[b"one"]), records(&[b"two", b"three"]));
        let len = batch_len(2, one.bytes().len() + two.bytes().len());
        let (expectation, producer) =
            (Expectation::new(2, Offset::new(99)), Producer::new(77, 5, 1000));
        let one = Append { stream_id: id(0x11_2233_4455), stream_revision: 4, ..append(one) };
        let two = Append { stream_id: id(ID_MAX), expectation, producer, ..append(two) };
        let payload = encode_appends(STAMP, vec![one, two]);
        assert_eq!(payload.len(), len);
        payload
    }

    fn control() -> Entry {
        Entry::Control {
            stamp: Stamp { number: 4, time_ms: 1_700_000_000_124, running_ms: 3_600_457, ..STAMP },
            command: Command::SetClosed(stored::SetClosed {
                stream_id: 5,
                closed: true,
                for_good: false,
            }),
        }
    }

    fn membership() -> Entry {
        let disk_id = Bytes::from_iter(0..16);
        Entry::Membership(stored::Membership {
            configurations: vec![stored::Voters { node_ids: vec![1] }],
            nodes: vec![stored::Node {
                id: 1,
                raft_address: "host".into(),
                disk_id,
                ..Default::default()
            }],
        })
    }

    fn samples() -> [Bytes; 4] {
        [batch(), control().encode(), Entry::Blank.encode(), membership().encode()]
    }

    /// An independent program generated the files from the layout in the module documentation.
    #[test]
    fn encoding_matches_golden_files() {
        let golden: [&[u8]; 4] = [
            include_bytes!("../tests/golden/entry_batch_v1.bin"),
            include_bytes!("../tests/golden/entry_control_v1.bin"),
            include_bytes!("../tests/golden/entry_blank_v1.bin"),
            include_bytes!("../tests/golden/entry_membership_v1.bin"),
        ];
        for (entry, golden) in samples().iter().zip(golden) {
            assert_eq!(entry, golden);
        }
    }

    #[test]
    fn entries_round_trip() {
        for payload in samples() {
            assert_eq!(Entry::decode(&payload).unwrap().encode(), payload);
        }
        assert_eq!(Entry::decode(&control().encode()), Ok(control()));
        assert_eq!(Entry::decode(&membership().encode()), Ok(membership()));
        assert_eq!(Entry::decode(&Entry::Blank.encode()), Ok(Entry::Blank));
    }

    #[test]
    fn records_are_slices_of_the_payload() {
        let payload = batch();
        let Entry::Batch { stamp, ops, data } = Entry::decode(&payload).unwrap() else {
            panic!("not a batch");
        };
        assert_eq!(stamp, STAMP);
        let expected = [records(&[b"one"]), records(&[b"two", b"three"])];
        for ((place, op), expected) in (0..).zip(&ops).zip(&expected) {
            assert_eq!(op.records(&data).unwrap(), expected.bytes());
            let stored = stored_append(&payload, place).unwrap();
            assert_eq!(stored, StoredAppend { op: *op, records: expected.bytes().clone() });
            assert_eq!(op.records_crc32c, crc32c(&stored.records));
            assert!(payload.as_ptr_range().contains(&stored.records.as_ptr()), "copied");
        }
        assert_eq!(stored_append(&payload, 2), Err(malformed("no such append")));
        assert_eq!(
            stored_append(&Entry::Blank.encode(), 0),
            Err(malformed("the entry is not a batch of appends"))
        );
    }

    #[test]
    fn appends_are_read_in_parts() {
        let payload = batch();
        let read = |ops| {
            let header = payload.slice(..BATCH_HEADER_LEN);
            read_appends(&header, payload.len(), ops, |range| Some(payload.slice(range)))
        };
        for ops in [0..1, 1..2, 0..2] {
            let expected = ops.clone().map(|op| stored_append(&payload, op).unwrap());
            assert_eq!(read(ops), Some(expected.collect()));
        }
        assert_eq!([1..3, 2..3].map(read), [None, None]);
    }

    #[test]
    fn truncated_entry_never_decodes_as_the_original() {
        for payload in samples() {
            for len in 0..payload.len() {
                let decoded = Entry::decode(&payload.slice(..len));
                // A protobuf list may end early. The frame's length and checksum catch that.
                if let Ok(decoded) = decoded {
                    assert_ne!(decoded, Entry::decode(&payload).unwrap(), "cut at {len}");
                    assert_eq!(decoded.encode(), payload.slice(..len), "cut at {len}");
                }
            }
            for len in 0..payload.len() {
                if stored_append(&payload.slice(..len), 0).is_ok() {
                    panic!("decoded an append from an entry truncated at {len}");
                }
            }
        }
    }

    #[test]
    fn flipped_bit_never_decodes_as_the_original() {
        for payload in samples() {
            let whole = Entry::decode(&payload).unwrap();
            for pos in 0..payload.len() {
                for bit in 0..8 {
                    let mut bytes = payload.to_vec();
                    bytes[pos] ^= 1 << bit;
                    if let Ok(decoded) = Entry::decode(&bytes.into()) {
                        assert_ne!(decoded, whole, "bit {bit} of byte {pos}");
                    }
                }
            }
        }
    }

    #[test]
    fn unknown_kind_version_or_field_is_rejected() {
        let change = |payload: &Bytes, pos: usize, to: u8| {
            let mut bytes = payload.to_vec();
            bytes[pos] = to;
            Entry::decode(&bytes.into())
        };
        for payload in samples() {
            for kind in [0, 5, 255] {
                let found = kind.into();
                assert_eq!(
                    change(&payload, 0, kind),
                    Err(Error::Unknown { what: "kind", found, known: 4 })
                );
            }
            for version in [0, 2] {
                let found = version.into();
                assert_eq!(
                    change(&payload, 2, version),
                    Err(Error::Unknown { what: "version", found, known: 1 })
                );
            }
            assert_eq!(change(&payload, 4, 1), Err(malformed("reserved bytes are not zero")));
        }
        let unknown = Err(Error::UnknownPart { what: "stored.v1.Command" });
        let encoded = control().encode();
        // Change oneof field 4 to the unassigned field 31, then remove the field entirely.
        let mut later = encoded.to_vec();
        later.splice(40..41, [0xfa, 0x01]);
        assert_eq!(Entry::decode(&later.into()), unknown);
        assert_eq!(Entry::decode(&encoded.slice(..40)), unknown);
        // Add field 4, which SetClosed does not have.
        assert_eq!(change(&encoded, 44, 0x20), unknown);
    }

    #[test]
    fn unknown_feature_level_is_rejected() {
        let entry = |level| Entry::Control {
            stamp: STAMP,
            command: Command::SetFeatureLevel(stored::SetFeatureLevel { level }),
        };
        let known = entry(FEATURE_LEVEL_MAX);
        assert_eq!(Entry::decode(&known.encode()), Ok(known));
        let next = FEATURE_LEVEL_MAX + 1;
        assert_eq!(
            Entry::decode(&entry(next).encode()),
            Err(Error::Unknown { what: "feature level", found: next, known: FEATURE_LEVEL_MAX })
        );
    }

    #[test]
    fn inconsistent_ops_are_rejected() {
        let payload = batch();
        let first = BATCH_HEADER_LEN;
        let cases: [(usize, u8, &'static str); 9] = [
            (40, 0, "number of appends"),
            (40, 1, "length"),
            (first + 8 - 1, 0xff, "stream id out of range"),
            (first + 12, 1, "an append has an expected epoch but no expected offset"),
            (first + 32, 1, "an append has a sequence but no producer id"),
            (first + 36, 1, "reserved bytes are not zero"),
            (first + 48, 0, "an append has no records"),
            (first + OP_LEN + 56, 1, "the records of two appends are not contiguous"),
            (first + OP_LEN + 60, 1, "the appends do not cover all of the entry's record data"),
        ];
        for (pos, to, what) in cases {
            let mut bytes = payload.to_vec();
            bytes[pos] = to;
            assert_eq!(Entry::decode(&bytes.into()), Err(malformed(what)), "byte {pos}");
        }
    }

    #[test]
    fn entry_holds_exactly_1_mib() {
        let capacity = ENTRY_BYTES_MAX - BATCH_HEADER_LEN - 2 * OP_LEN;
        assert_eq!(batch_len(2, capacity), 1 << 20);
        assert_eq!([capacity, capacity + 1].map(|len| fits_one_entry(2, len)), [true, false]);
    }

    #[test]
    fn oversized_append_gets_its_own_entry() {
        let half = vec![0; 1024 * 1024 - 64];
        let large = records(&[&half, &half]);
        let len = large.bytes().len();
        assert!(len > ENTRY_BYTES_MAX && len <= APPEND_BYTES_MAX);
        assert_eq!([1, 2].map(|op_count| fits_one_entry(op_count, len)), [true, false]);
        let payload = encode_appends(STAMP, vec![append(large.clone())]);
        assert_eq!(stored_append(&payload, 0).unwrap().records, large.bytes());
    }

    #[test]
    fn entry_holds_4096_appends() {
        let small = records(&[b"x"]);
        let fits = |op_count| fits_one_entry(op_count, op_count * small.bytes().len());
        assert_eq!([4096, 4097].map(fits), [true, false]);
        let payload = encode_appends(STAMP, vec![append(small.clone()); 4096]);
        assert_eq!(stored_append(&payload, 4095).unwrap().records, small.bytes());
        assert_eq!(Entry::decode(&payload).unwrap().encode(), payload);
    }

    #[test]
    fn sentinel_values_are_not_constructible() {
        assert_eq!(Expectation::new(0, Offset::new(u64::MAX)), None);
        assert!(Expectation::new(u32::MAX, Offset::new(u64::MAX - 1)).is_some());
        assert_eq!(Producer::new(0, 0, 0), None);
        assert_eq!(Producer::new(ID_MAX + 1, 0, 0), None);
        assert!(Producer::new(1, 0, 0).is_some() && Producer::new(ID_MAX, 0, 0).is_some());
    }

    proptest! {
        #[test]
        fn appends_round_trip(
            appends in prop::collection::vec(
                (
                    1..=ID_MAX,
                    any::<u32>(),
                    prop::option::of((any::<u32>(), 0..u64::MAX)),
                    prop::option::of((1..=ID_MAX, any::<u32>(), any::<u64>())),
                    prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..5),
                ),
                1..20,
            ),
        ) {
            let mut expected = Vec::new();
            for (stream_id, stream_revision, expectation, producer, values) in appends {
                let values: Vec<&[u8]> = values.iter().map(Vec::as_slice).collect();
                let records = records(&values);
                let expectation = expectation
                    .and_then(|(epoch, offset)| Expectation::new(epoch, Offset::new(offset)));
                let producer = producer.and_then(|(id, epoch, first)| Producer::new(id, epoch, first));
                let stream_id = id(stream_id);
                expected.push(Append { stream_id, stream_revision, expectation, producer, records });
            }
            let payload = encode_appends(STAMP, expected.clone());
            let Entry::Batch { ops, data, .. } = Entry::decode(&payload).unwrap() else {
                panic!("not a batch");
            };
            prop_assert_eq!(ops.len(), expected.len());
            for (op, append) in ops.iter().zip(expected) {
                let Append { stream_id, stream_revision, expectation, producer, records } = append;
                prop_assert_eq!(op.stream_id, stream_id);
                prop_assert_eq!(op.stream_revision, stream_revision);
                prop_assert_eq!(op.expectation, expectation);
                prop_assert_eq!(op.producer, producer);
                prop_assert_eq!(op.record_count, records.count());
                prop_assert_eq!(op.records_crc32c, records.crc32c());
                prop_assert_eq!(&op.records(&data).unwrap(), records.bytes());
            }
        }

        #[test]
        fn decoder_never_panics(mut bytes: Vec<u8>, kind in 1..=4_u8) {
            if bytes.len() >= 8 {
                bytes[..8].copy_from_slice(&[kind, 0, 1, 0, 0, 0, 0, 0]);
            }
            let payload = Bytes::from(bytes);
            if let Ok(entry) = Entry::decode(&payload) {
                prop_assert_eq!(entry.encode(), payload.clone());
            }
            if let Ok(stored) = stored_append(&payload, 0) {
                prop_assert!(stored.records.len() <= payload.len());
            }
        }
    }

    #[test]
    fn only_appender_entries_have_a_stamp() {
        let stamp = Stamp { term: 3, number: 7, time_ms: 9, running_ms: 5 };
        let command = Command::SetTime(stored::SetTime::default());
        let control = Entry::Control { stamp, command }.encode();
        assert_eq!(
            (EntryKind::of(&control), stamp_of(&control)),
            (Ok(EntryKind::Control), Some(stamp))
        );
        let blank = Entry::Blank.encode();
        assert_eq!((EntryKind::of(&blank), stamp_of(&blank)), (Ok(EntryKind::Blank), None));
        assert!(EntryKind::of(&Bytes::from_static(b"short")).is_err());
    }
}
