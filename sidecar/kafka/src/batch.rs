//! Decodes a Kafka record batch one record at a time, and divides it into appends.
//!
//! The layout is at <https://kafka.apache.org/documentation/#recordbatch>. Records get the same form
//! as from `docs/examples/recipes/kafka_import.py`.
//!
//! The appends depend only on the batch, because the Writer compares a resent append with the
//! original. A change of the form or the division would refuse the retries during an upgrade.

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use pyramid_protocol::Records;
use pyramid_protocol::checksum::{crc32c, crc32c_append};
use pyramid_protocol::limits::{
    APPEND_BYTES_MAX, APPEND_RECORDS_MAX, HEADER_NAMES_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX,
    RECORD_BYTES_MAX, RESERVED_HEADER_PREFIX,
};
use pyramid_protocol::pb::v1::{Header, Record};
use sha2::{Digest as _, Sha256};

use crate::compression::Compression;
use crate::failure::{ErrorCode, Failure};

/// The size of a batch without its records.
pub(crate) const HEADER_BYTES: usize = 61;

const MAGIC: u8 = 2;
const COMPRESSION_MASK: u16 = 0x07;
/// The attributes of a transactional batch and of a control batch.
const TRANSACTION_MASK: u16 = 0x30;

/// Header names with these prefixes are escaped, so that a producer cannot forge their meaning.
const RESERVED_PREFIXES: [&str; 3] = ["kafka-", "parked-", RESERVED_HEADER_PREFIX];

pub(crate) struct BatchHeader {
    pub(crate) compression: Option<Compression>,
    pub(crate) producer: Option<BatchProducer>,
    base_time_ms: i64,
    record_count: u32,
    expected_crc32c: u32,
    /// The checksum of the fields that precede the records.
    fields_crc32c: u32,
}

/// The idempotent producer of a batch.
#[derive(Clone, Copy)]
pub(crate) struct BatchProducer {
    pub(crate) id: u64,
    pub(crate) epoch: u16,
    /// The sequence of the first record, modulo 2^31.
    pub(crate) sequence: u32,
}

impl BatchHeader {
    /// Parses a header that is followed by `records_len` bytes. They must all belong to this batch.
    pub(crate) fn parse(bytes: &[u8; HEADER_BYTES], records_len: usize) -> Result<Self, Failure> {
        let mut rest = bytes.as_slice();
        let _base_offset = rest.get_i64();
        let len = rest.get_u32() as usize;
        let is_whole = len == rest.len() + records_len;
        let _leader_epoch = rest.get_i32();
        let magic = rest.get_u8();
        let expected_crc32c = rest.get_u32();
        let fields_crc32c = crc32c(rest);
        let attributes = rest.get_u16();
        let _last_offset_delta = rest.get_i32();
        let base_time_ms = rest.get_i64();
        let _max_time_ms = rest.get_i64();
        let producer_id = rest.get_i64();
        let epoch = rest.get_u16();
        let sequence = rest.get_i32();
        let record_count = rest.get_u32();
        if !is_whole || magic != MAGIC || record_count == 0 {
            return Err(malformed());
        }
        if attributes & TRANSACTION_MASK != 0 {
            return Err(Failure::transaction());
        }
        let compression = match attributes & COMPRESSION_MASK {
            0 => None,
            1 => Some(Compression::Gzip),
            2 => Some(Compression::Snappy),
            3 => Some(Compression::Lz4),
            4 => Some(Compression::Zstd),
            _ => return Err(malformed()),
        };
        let producer = match (u64::try_from(producer_id), u32::try_from(sequence)) {
            (Ok(id), Ok(sequence)) => Some(BatchProducer {
                id,
                epoch,
                sequence,
            }),
            (Ok(_), Err(_)) => return Err(malformed()),
            (Err(_), _) => None,
        };
        Ok(Self {
            compression,
            producer,
            base_time_ms,
            record_count,
            expected_crc32c,
            fields_crc32c,
        })
    }

    /// Verifies the checksum, given the records as they were received.
    pub(crate) fn verify(&self, records: &[u8]) -> Result<(), Failure> {
        if crc32c_append(self.fields_crc32c, records) != self.expected_crc32c {
            let reason = "the batch has a wrong checksum; send it again";
            return Err(Failure::new(ErrorCode::CorruptMessage, reason));
        }
        Ok(())
    }

    /// Returns a reader of the decompressed records.
    pub(crate) fn reader(&self, records: Bytes) -> RecordReader {
        RecordReader {
            rest: records,
            remaining_count: self.record_count,
            base_time_ms: self.base_time_ms,
        }
    }
}

/// The size of one append of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PartSize {
    pub(crate) record_count: u32,
    pub(crate) len_bytes: usize,
}

/// A position in the records of a batch. A clone measures all parts before the first is encoded, so
/// that an invalid batch writes nothing, and each part is charged before it exists.
#[derive(Clone)]
pub(crate) struct RecordReader {
    rest: Bytes,
    remaining_count: u32,
    base_time_ms: i64,
}

impl RecordReader {
    pub(crate) fn is_finished(&self) -> bool {
        self.remaining_count == 0
    }

    /// Validates and skips as many records as fit one append.
    pub(crate) fn measure_part(&mut self) -> Result<PartSize, Failure> {
        let mut size = PartSize::default();
        while !self.is_finished() && size.record_count < APPEND_RECORDS_MAX {
            let mut advanced = self.clone();
            let len = advanced.read_record()?.encoded_len();
            if len > RECORD_BYTES_MAX {
                let reason = format!(
                    "a record is {len} bytes with its key and headers, but the limit is \
                     {RECORD_BYTES_MAX} bytes; split it, or send a reference to its content"
                );
                return Err(Failure::new(ErrorCode::MessageTooLarge, reason));
            }
            let field_len = 1 + prost::length_delimiter_len(len) + len;
            if size.len_bytes + field_len > APPEND_BYTES_MAX {
                break;
            }
            size.len_bytes += field_len;
            size.record_count += 1;
            *self = advanced;
        }
        Ok(size)
    }

    /// Encodes the records that were measured at this position.
    pub(crate) fn encode_part(&mut self, size: PartSize) -> Result<Bytes, Failure> {
        let mut bytes = Vec::with_capacity(size.len_bytes);
        for _ in 0..size.record_count {
            Records::encode_into(&self.read_record()?, &mut bytes);
        }
        Ok(bytes.into())
    }

    /// Converts the next record. What it has no field for is kept in headers.
    fn read_record(&mut self) -> Result<Record, Failure> {
        let mut fields = take_bytes(&mut self.rest)?.ok_or_else(malformed)?;
        self.remaining_count -= 1;
        let _attributes = fields.try_get_u8().map_err(|_| malformed())?;
        let time_ms = self.base_time_ms.wrapping_add(take_varint(&mut fields)?);
        let _offset_delta = take_varint(&mut fields)?;
        let mut key = take_bytes(&mut fields)?;
        let value = take_bytes(&mut fields)?;

        let mut headers = Headers::default();
        headers.push("kafka-", "time-ms", time_ms.to_string().into())?;
        if value.is_none() {
            headers.push("kafka-", "tombstone", Bytes::new())?;
        }
        if let Some(original) = key.take_if(|it| it.is_empty() || it.len() > KEY_BYTES_MAX) {
            if !original.is_empty() {
                let digest: [u8; 32] = Sha256::digest(&original).into();
                key = Some(hex::encode(digest).into());
            }
            headers.push("kafka-", "key", original)?;
        }
        for _ in 0..take_varint(&mut fields)? {
            let name = take_bytes(&mut fields)?.ok_or_else(malformed)?;
            headers.push_escaped(&name, take_bytes(&mut fields)?)?;
        }
        if !fields.is_empty() || self.is_finished() != self.rest.is_empty() {
            return Err(malformed());
        }
        Ok(Record {
            value: value.unwrap_or_default(),
            headers: headers.list,
            key: key.unwrap_or_default(),
            erased: false,
        })
    }
}

/// The headers of one record, within their limits.
#[derive(Default)]
struct Headers {
    list: Vec<Header>,
    names_bytes: usize,
}

impl Headers {
    fn push(&mut self, prefix: &str, name: &str, value: Bytes) -> Result<(), Failure> {
        self.names_bytes += prefix.len() + name.len();
        if self.list.len() == HEADERS_MAX || self.names_bytes > HEADER_NAMES_BYTES_MAX {
            let reason = format!(
                "a record has more than {HEADERS_MAX} headers or {HEADER_NAMES_BYTES_MAX} bytes of \
                 header names, including those that Pyramid adds; move some into the value"
            );
            return Err(Failure::new(ErrorCode::InvalidRecord, reason));
        }
        let name = [prefix, name].concat();
        self.list.push(Header { name, value });
        Ok(())
    }

    /// Adds one of the producer's own headers.
    fn push_escaped(&mut self, name: &[u8], value: Option<Bytes>) -> Result<(), Failure> {
        let name = str::from_utf8(name).map_err(|_| {
            Failure::new(
                ErrorCode::InvalidRecord,
                "a header name is not UTF-8; rename it",
            )
        })?;
        let is_reserved =
            name.is_empty() || RESERVED_PREFIXES.iter().any(|it| name.starts_with(it));
        match value {
            None => self.push("kafka-null-", name, Bytes::new()),
            Some(value) if is_reserved => self.push("kafka-header-", name, value),
            Some(value) => self.push("", name, value),
        }
    }
}

/// Consumes a number in the zigzag encoding of Protocol Buffers.
fn take_varint(rest: &mut Bytes) -> Result<i64, Failure> {
    let zigzag = prost::encoding::decode_varint(rest).map_err(|_| malformed())?;
    Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

/// Consumes a length and that many bytes. A negative length is null.
fn take_bytes(rest: &mut Bytes) -> Result<Option<Bytes>, Failure> {
    match usize::try_from(take_varint(rest)?) {
        Ok(len) if len <= rest.len() => Ok(Some(rest.split_to(len))),
        Ok(_) => Err(malformed()),
        Err(_) => Ok(None),
    }
}

pub(crate) fn malformed() -> Failure {
    Failure::new(
        ErrorCode::InvalidRecord,
        "the records are malformed; send one batch per partition, in the format of Kafka 0.11 or later",
    )
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::records::Iter;

    use super::*;
    use crate::testing::{TestBatch, record};

    /// Returns the appends of a batch, which the Writer's validation must accept.
    fn convert(batch: &[u8]) -> Result<Vec<Records>, ErrorCode> {
        let convert = || -> Result<_, Failure> {
            let (header, records) = batch.split_first_chunk().unwrap();
            let header = BatchHeader::parse(header, records.len())?;
            header.verify(records)?;
            let mut reader = header.reader(Bytes::copy_from_slice(records));
            let mut parts = Vec::new();
            while !reader.is_finished() {
                let size = reader.clone().measure_part()?;
                parts.push(Records::check(reader.encode_part(size)?).unwrap());
            }
            Ok(parts)
        };
        convert().map_err(|it| it.code)
    }

    fn part_counts(records: &[Vec<u8>]) -> Result<Vec<u32>, ErrorCode> {
        let parts = convert(&TestBatch::new(records).encode())?;
        Ok(parts.iter().map(Records::count).collect())
    }

    /// Returns a record that is stored as `len` bytes, which must be above 16 KiB.
    fn record_of_len(len: usize) -> Vec<u8> {
        // The tag and the length of the value take 4 bytes, and the time 22.
        record(None, Some(&"v".repeat(len - 26)), &[])
    }

    #[test]
    fn nothing_of_a_record_is_lost() {
        let stored = |key: &str, value: &str, headers: &[(&str, &str)]| Record {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            headers: [("kafka-time-ms", "999")]
                .iter()
                .chain(headers)
                .map(|&(name, value)| Header {
                    name: name.into(),
                    value: value.to_owned().into(),
                })
                .collect(),
            erased: false,
        };
        let longest = "k".repeat(KEY_BYTES_MAX);
        let too_long = "k".repeat(KEY_BYTES_MAX + 1);
        let digest = "3ac28ae2bc2808173954b0bab25a48e86e1da8683844b311826d8725c9de5411";
        let own = [
            ("a", Some("1")),
            ("a", Some("")),
            ("a", None),
            ("", Some("2")),
            ("kafka-tombstone", Some("3")),
            ("parked-a", Some("4")),
            ("pyramid.a", Some("5")),
        ];
        let escaped = [
            ("a", "1"),
            ("a", ""),
            ("kafka-null-a", ""),
            ("kafka-header-", "2"),
            ("kafka-header-kafka-tombstone", "3"),
            ("kafka-header-parked-a", "4"),
            ("kafka-header-pyramid.a", "5"),
        ];
        for (sent, expected) in [
            (record(None, Some(""), &[]), stored("", "", &[])),
            (
                record(Some(""), None, &[]),
                stored("", "", &[("kafka-tombstone", ""), ("kafka-key", "")]),
            ),
            (
                record(Some(&longest), Some("v"), &own),
                stored(&longest, "v", &escaped),
            ),
            (
                record(Some(&too_long), Some("v"), &[]),
                stored(digest, "v", &[("kafka-key", too_long.as_str())]),
            ),
        ] {
            let parts = convert(&TestBatch::new(&[sent]).encode()).unwrap();
            let records: Vec<_> = Iter::new(parts[0].bytes().clone())
                .map(Result::unwrap)
                .collect();
            assert_eq!(records, [expected]);
        }
    }

    #[test]
    fn limits_of_a_record_include_the_added_headers() {
        let with_headers = |count: usize| record(None, Some(""), &vec![("a", Some("")); count]);
        let with_name =
            |len: usize| record(None, Some(""), &[("a".repeat(len).as_str(), Some(""))]);
        let name_len = HEADER_NAMES_BYTES_MAX - "kafka-time-ms".len();
        for (largest, too_large, code) in [
            (
                record_of_len(RECORD_BYTES_MAX),
                record_of_len(RECORD_BYTES_MAX + 1),
                ErrorCode::MessageTooLarge,
            ),
            (
                with_headers(HEADERS_MAX - 1),
                with_headers(HEADERS_MAX),
                ErrorCode::InvalidRecord,
            ),
            (
                with_name(name_len),
                with_name(name_len + 1),
                ErrorCode::InvalidRecord,
            ),
        ] {
            assert_eq!(part_counts(&[largest]), Ok(vec![1]));
            assert_eq!(part_counts(&[too_large]), Err(code));
        }
    }

    #[test]
    fn batch_is_split_at_the_limits_of_an_append() {
        let small = vec![record(None, None, &[]); APPEND_RECORDS_MAX as usize + 1];
        assert_eq!(part_counts(&small), Ok(vec![APPEND_RECORDS_MAX, 1]));
        let half = APPEND_BYTES_MAX / 2 - 4;
        assert_eq!(part_counts(&[half, half].map(record_of_len)), Ok(vec![2]));
        assert_eq!(
            part_counts(&[half, half + 1].map(record_of_len)),
            Ok(vec![1, 1])
        );
    }

    #[test]
    fn malformed_and_transactional_batches_are_refused() {
        let changed = |change: fn(&mut TestBatch)| {
            let mut batch = TestBatch::of(&["a", "b"]);
            change(&mut batch);
            batch.encode()
        };
        let mut bad_name = record(None, None, &[("a", None)]);
        *bad_name.iter_mut().nth_back(1).unwrap() = 0xff;
        for batch in [
            changed(|it| it.count = 0),
            changed(|it| it.count = 1),
            changed(|it| it.count = usize::from(u16::MAX)),
            changed(|it| it.records.truncate(12)),
            changed(|it| it.attributes = 5),
            changed(|it| it.producer_id = 7),
            changed(|_| ()).repeat(2),
            TestBatch::new(&[bad_name]).encode(),
        ] {
            assert_eq!(convert(&batch), Err(ErrorCode::InvalidRecord), "{batch:?}");
        }
        let transactional = convert(&changed(|it| it.attributes = 0x10));
        assert_eq!(
            transactional,
            Err(ErrorCode::TransactionalIdAuthorizationFailed)
        );
        let mut damaged = changed(|_| ());
        damaged[HEADER_BYTES + 6] ^= 1;
        assert_eq!(convert(&damaged), Err(ErrorCode::CorruptMessage));
    }
}
