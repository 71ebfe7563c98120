//! [`Batch`]: one append with its offset, time and checksum.
//!
//! ```text
//! ┌──────────────────────────── 28 bytes ────────────────────────────┬──────────────────┐
//! │ 09 base_offset │ 11 append_time_ms │ 1d record_count │ 25 crc32c │ 2a len Record …  │
//! │    8 LE        │    8 LE           │    4 LE         │    4 LE   │                  │
//! └──────────────────────────────────────────────────────────────────┴──────────────────┘
//! ```
//!
//! This is the protobuf encoding of `RecordBatch`, with the four fixed fields always written and
//! in the order of their numbers. A [`StoredBatch`] may have `32 len frame` instead of the records.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::checksum::crc32c;
use crate::compression::{Frame, StoredRecords};
use crate::offset::Offset;
use crate::pb::v1 as pb;
use crate::records::{self, Records};

/// The length of the fixed fields in bytes.
pub const FIXED_LEN: usize = 28;

const BASE_OFFSET_TAG: u8 = 1 << 3 | 1;
const APPEND_TIME_TAG: u8 = 2 << 3 | 1;
const RECORD_COUNT_TAG: u8 = 3 << 3 | 5;
const RECORDS_CRC_TAG: u8 = 4 << 3 | 5;
const COMPRESSED_RECORDS_TAG: u8 = 6 << 3 | 2;

/// The records of exactly one append. Readers and applications may receive a partial batch; see
/// [`Batch::skip_to`] and [`Batch::keep_before`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The offset of the first record.
    pub base_offset: Offset,
    /// The log time of the append, in milliseconds since the Unix epoch.
    pub append_time_ms: u64,
    /// The number of records, at least 1.
    pub record_count: u32,
    /// The CRC-32C of `records`.
    pub records_crc32c: u32,
    /// The encoded records, tags included.
    pub records: Bytes,
}

/// A batch is corrupt or was used incorrectly. None of its content may be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The fixed fields are missing, or the record count is zero.
    #[error("malformed batch")]
    Malformed,
    /// The records do not match their checksum.
    #[error("checksum mismatch in the batch at offset {base_offset}")]
    Damaged {
        /// The base offset that the batch claims.
        base_offset: u64,
    },
    /// The requested offset is outside the batch.
    #[error("offset {offset} is not within the batch at offset {base_offset}")]
    OutOfRange {
        /// The requested offset.
        offset: u64,
        /// The offset of the batch's first record.
        base_offset: u64,
    },
}

impl Batch {
    /// Creates a batch of `records` at the given offset and time.
    #[must_use]
    pub fn new(base_offset: Offset, append_time_ms: u64, records: &Records) -> Self {
        Self {
            base_offset,
            append_time_ms,
            record_count: records.count(),
            records_crc32c: records.crc32c(),
            records: records.bytes().clone(),
        }
    }

    /// Decodes the fixed fields. The records are neither verified nor copied.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Malformed`] if the fixed fields are invalid.
    pub fn decode(mut bytes: Bytes) -> Result<Self, Error> {
        let batch = (|| {
            let base_offset = tagged_u64(&mut bytes, BASE_OFFSET_TAG)?;
            let append_time_ms = tagged_u64(&mut bytes, APPEND_TIME_TAG)?;
            let record_count = tagged_u32(&mut bytes, RECORD_COUNT_TAG)?;
            let records_crc32c = tagged_u32(&mut bytes, RECORDS_CRC_TAG)?;
            base_offset.checked_add(u64::from(record_count))?;
            (record_count > 0).then_some(Self {
                base_offset: Offset::new(base_offset),
                append_time_ms,
                record_count,
                records_crc32c,
                records: bytes,
            })
        })();
        batch.ok_or(Error::Malformed)
    }

    /// Verifies the checksum of the records.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Damaged`] on a mismatch.
    pub fn verify(&self) -> Result<(), Error> {
        if crc32c(&self.records) == self.records_crc32c {
            Ok(())
        } else {
            Err(Error::Damaged {
                base_offset: self.base_offset.get(),
            })
        }
    }

    /// Encodes the batch, copying the records.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.encoded_len());
        self.encode_to(&mut bytes);
        bytes.freeze()
    }

    /// Appends the encoded batch to `bytes`.
    pub fn encode_to(&self, bytes: &mut impl BufMut) {
        bytes.put_slice(&self.encode_fixed());
        bytes.put_slice(&self.records);
    }

    /// Encodes only the fixed fields.
    #[must_use]
    pub fn encode_fixed(&self) -> [u8; FIXED_LEN] {
        let mut fixed = [0; FIXED_LEN];
        let mut rest: &mut [u8] = &mut fixed;
        rest.put_u8(BASE_OFFSET_TAG);
        rest.put_u64_le(self.base_offset.get());
        rest.put_u8(APPEND_TIME_TAG);
        rest.put_u64_le(self.append_time_ms);
        rest.put_u8(RECORD_COUNT_TAG);
        rest.put_u32_le(self.record_count);
        rest.put_u8(RECORDS_CRC_TAG);
        rest.put_u32_le(self.records_crc32c);
        fixed
    }

    /// Returns the encoded length in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        FIXED_LEN + self.records.len()
    }

    /// Returns the offset after the last record.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        Offset::new(
            self.base_offset
                .get()
                .saturating_add(u64::from(self.record_count)),
        )
    }

    /// Returns the batch without the records before `offset`.
    ///
    /// The old checksum is verified before the new one is computed. The append time is preserved.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfRange`] unless `base_offset <= offset < next_offset`, and
    /// [`Error::Damaged`] on a checksum mismatch.
    pub fn skip_to(&self, offset: Offset) -> Result<Self, Error> {
        let out_of_range = Error::OutOfRange {
            offset: offset.get(),
            base_offset: self.base_offset.get(),
        };
        if offset < self.base_offset || offset >= self.next_offset() {
            return Err(out_of_range);
        }
        self.verify()?;
        let skipped = offset.get() - self.base_offset.get();
        let mut rest = records::Iter::new(self.records.clone());
        for _ in 0..skipped {
            rest.skip_one().ok_or(Error::Malformed)?;
        }
        let records = rest.into_rest();
        let skipped = u32::try_from(skipped).map_err(|_| out_of_range)?;
        Ok(Self {
            base_offset: offset,
            append_time_ms: self.append_time_ms,
            record_count: self.record_count - skipped,
            records_crc32c: crc32c(&records),
            records,
        })
    }

    /// Returns the batch without the records from `offset` on, for pushing part of an append.
    ///
    /// The old checksum is verified before the new one is computed. The append time is preserved.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfRange`] unless `base_offset < offset < next_offset`, and
    /// [`Error::Damaged`] on a checksum mismatch.
    pub fn keep_before(&self, offset: Offset) -> Result<Self, Error> {
        let rest = self.skip_to(offset)?;
        if rest.record_count == self.record_count {
            let base_offset = self.base_offset.get();
            return Err(Error::OutOfRange {
                offset: offset.get(),
                base_offset,
            });
        }
        let records = self
            .records
            .slice(..self.records.len() - rest.records.len());
        Ok(Self {
            base_offset: self.base_offset,
            append_time_ms: self.append_time_ms,
            record_count: self.record_count - rest.record_count,
            records_crc32c: crc32c(&records),
            records,
        })
    }

    /// Decodes the records with their offsets. This is for applications and the CLI; the data path
    /// never decodes records.
    pub fn iter(
        &self,
    ) -> impl Iterator<Item = Result<(Offset, pb::Record), prost::DecodeError>> + use<> {
        let offsets = (self.base_offset.get()..=u64::MAX).map(Offset::new);
        records::Iter::new(self.records.clone())
            .zip(offsets)
            .map(|(record, offset)| Ok((offset, record?)))
    }

    /// Returns the offset and the key of each record, without copying or allocating. A record
    /// without a key has the empty one. No item after an [`Error::Malformed`] may be used.
    pub fn keys(&self) -> impl Iterator<Item = Result<(Offset, &[u8]), Error>> {
        let mut rest: &[u8] = &self.records;
        (self.base_offset.get()..self.next_offset().get()).map(move |offset| {
            let key = records::take_key(&mut rest).ok_or(Error::Malformed)?;
            Ok((Offset::new(offset), key))
        })
    }
}

/// A whole batch in the form in which the log holds it. Applications only get a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredBatch {
    /// The offset of the first record.
    pub base_offset: Offset,
    /// The log time of the append, in milliseconds since the Unix epoch.
    pub append_time_ms: u64,
    /// The number of records, at least 1.
    pub record_count: u32,
    /// The CRC-32C of the plain records.
    pub records_crc32c: u32,
    /// The encoded records, which may be compressed.
    pub records: StoredRecords,
}

impl StoredBatch {
    /// Decodes a batch from a read with `accept_compressed`. The records are neither verified nor
    /// copied.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Malformed`] if the fixed fields or the structure of the frame are invalid.
    pub fn decode(bytes: Bytes) -> Result<Self, Error> {
        let batch = Batch::decode(bytes)?;
        let mut rest: &[u8] = &batch.records;
        let Some(frame) = records::take_field(&mut rest, COMPRESSED_RECORDS_TAG) else {
            return Ok(batch.into());
        };
        let frame = Frame::parse(batch.records.slice_ref(frame))
            .ok()
            .filter(|_| rest.is_empty());
        let records = StoredRecords::Compressed(frame.ok_or(Error::Malformed)?);
        Ok(Self {
            records,
            ..batch.into()
        })
    }

    /// Encodes the batch for a read with `accept_compressed`, copying the records.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let records = self.records.bytes();
        let mut bytes = Vec::with_capacity(FIXED_LEN + records.len() + size_of::<u64>());
        bytes.put_slice(&self.encode_fixed());
        if self.is_compressed() {
            bytes.put_u8(COMPRESSED_RECORDS_TAG);
            prost::encoding::encode_varint(records.len() as u64, &mut bytes);
        }
        bytes.put_slice(records);
        bytes.into()
    }

    /// Encodes only the fixed fields.
    #[must_use]
    pub fn encode_fixed(&self) -> [u8; FIXED_LEN] {
        self.with_records(Bytes::new()).encode_fixed()
    }

    /// Returns the batch with plain records. Their checksum is not verified.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Damaged`] if the frame cannot be decompressed.
    pub fn to_plain(&self) -> Result<Batch, Error> {
        let records = match &self.records {
            StoredRecords::Plain(records) => Ok(records.clone()),
            StoredRecords::Compressed(frame) => frame.decompress(),
        };
        let damaged = |_| Error::Damaged {
            base_offset: self.base_offset.get(),
        };
        Ok(self.with_records(records.map_err(damaged)?))
    }

    /// Returns whether the records are a frame.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        matches!(self.records, StoredRecords::Compressed(_))
    }

    /// Returns the encoded length of the batch with plain records, in bytes.
    #[must_use]
    pub fn plain_len(&self) -> usize {
        FIXED_LEN + self.records.plain_len()
    }

    /// Returns the offset after the last record.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        Offset::new(
            self.base_offset
                .get()
                .saturating_add(u64::from(self.record_count)),
        )
    }

    fn with_records(&self, records: Bytes) -> Batch {
        let Self {
            base_offset,
            append_time_ms,
            record_count,
            records_crc32c,
            ..
        } = *self;
        Batch {
            base_offset,
            append_time_ms,
            record_count,
            records_crc32c,
            records,
        }
    }
}

impl From<Batch> for StoredBatch {
    fn from(batch: Batch) -> Self {
        let Batch {
            base_offset,
            append_time_ms,
            record_count,
            records_crc32c,
            records,
        } = batch;
        let records = StoredRecords::Plain(records);
        Self {
            base_offset,
            append_time_ms,
            record_count,
            records_crc32c,
            records,
        }
    }
}

impl From<&Batch> for StoredBatch {
    fn from(batch: &Batch) -> Self {
        batch.clone().into()
    }
}

fn tagged_u64(bytes: &mut Bytes, tag: u8) -> Option<u64> {
    (bytes.try_get_u8().ok()? == tag).then(|| bytes.try_get_u64_le().ok())?
}

fn tagged_u32(bytes: &mut Bytes, tag: u8) -> Option<u32> {
    (bytes.try_get_u8().ok()? == tag).then(|| bytes.try_get_u32_le().ok())?
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    /// The messages as other clients compile them, without opaque fields.
    mod unmodified {
        #![allow(warnings, clippy::all, clippy::pedantic, reason = "generated")]
        include!(concat!(env!("OUT_DIR"), "/unmodified/pyramid.v1.rs"));
    }

    fn records(values: &[&str]) -> Records {
        Records::from_values(values).unwrap()
    }

    fn batch() -> Batch {
        Batch::new(Offset::new(7), 1_234, &records(&["a", "bb", "ccc"]))
    }

    fn values(batch: &Batch) -> Vec<(u64, String)> {
        batch
            .iter()
            .map(Result::unwrap)
            .map(|(offset, record)| {
                (
                    offset.get(),
                    String::from_utf8(record.value.into()).unwrap(),
                )
            })
            .collect()
    }

    #[test]
    fn batch_round_trips() {
        assert_eq!(Batch::decode(batch().encode()), Ok(batch()));
        assert_eq!(batch().verify(), Ok(()));
        assert_eq!(batch().next_offset(), Offset::new(10));
    }

    #[test]
    fn keys_are_found_in_any_order_of_fields() {
        let encoded = b"\x2a\x06\x0a\x01v\x1a\x01a\x2a\x00\x2a\x06\x1a\x01b\x0a\x01v";
        let records = Records::check(Bytes::from_static(encoded)).unwrap();
        let batch = Batch::new(Offset::new(7), 0, &records);
        let expected = [(7, "a"), (8, ""), (9, "b")];
        let expected =
            expected.map(|(offset, key)| Ok::<_, Error>((Offset::new(offset), key.as_bytes())));
        assert_eq!(batch.keys().collect::<Vec<_>>(), expected);
        let truncated = Batch {
            records: batch.records.slice(..11),
            ..batch.clone()
        };
        assert_eq!(truncated.keys().nth(2), Some(Err(Error::Malformed)));
    }

    #[test]
    fn zero_fixed_fields_are_encoded() {
        let first = Batch::new(Offset::START, 0, &records(&["a"]));
        assert_eq!(first.encode().len(), FIXED_LEN + 5);
        assert_eq!(Batch::decode(first.encode()), Ok(first));
    }

    #[test]
    fn standard_clients_decode_responses() {
        let ours = pb::ReadResponse {
            item: Some(pb::read_response::Item::Batches(pb::ReadBatches {
                batches: vec![batch().encode()],
            })),
        };
        let theirs = unmodified::ReadResponse::decode(&*ours.encode_to_vec()).unwrap();
        let Some(unmodified::read_response::Item::Batches(batches)) = theirs.item else {
            panic!("unexpected item: {theirs:?}");
        };
        let record = |value: &str| unmodified::Record {
            value: value.into(),
            ..unmodified::Record::default()
        };
        assert_eq!(
            batches.batches,
            [unmodified::RecordBatch {
                base_offset: 7,
                append_time_ms: 1_234,
                record_count: 3,
                records_crc32c: batch().records_crc32c,
                records: vec![record("a"), record("bb"), record("ccc")],
                compressed_records: Vec::new(),
            }]
        );
    }

    #[test]
    fn standard_client_appends_pass_validation() {
        let record = |value: &str| unmodified::Record {
            value: value.into(),
            ..unmodified::Record::default()
        };
        let theirs = unmodified::AppendRequest {
            stream: "orders".into(),
            records: Some(unmodified::Records {
                records: vec![record("a"), record("bb")],
            }),
            ..Default::default()
        };
        let ours = pb::AppendRequest::decode(&*theirs.encode_to_vec()).unwrap();
        let checked = Records::check(ours.records);
        assert_eq!(checked, Ok(records(&["a", "bb"])));
    }

    #[test]
    fn skip_to_drops_leading_records() {
        let shortened = batch().skip_to(Offset::new(8)).unwrap();
        assert_eq!(
            shortened,
            Batch::new(Offset::new(8), 1_234, &records(&["bb", "ccc"]))
        );
        assert_eq!(
            values(&shortened),
            [(8, "bb".to_owned()), (9, "ccc".to_owned())]
        );
        assert_eq!(batch().skip_to(Offset::new(7)), Ok(batch()));
        for outside in [6, 10, u64::MAX] {
            assert_eq!(
                batch().skip_to(Offset::new(outside)),
                Err(Error::OutOfRange {
                    offset: outside,
                    base_offset: 7
                })
            );
        }
    }

    #[test]
    fn keep_before_drops_trailing_records() {
        let shortened = batch().keep_before(Offset::new(9)).unwrap();
        assert_eq!(
            shortened,
            Batch::new(Offset::new(7), 1_234, &records(&["a", "bb"]))
        );
        for outside in [6, 7, 10, u64::MAX] {
            assert_eq!(
                batch().keep_before(Offset::new(outside)),
                Err(Error::OutOfRange {
                    offset: outside,
                    base_offset: 7
                })
            );
        }
    }

    #[test]
    fn corrupt_batch_cannot_be_split() {
        let mut damaged = batch();
        damaged.records_crc32c ^= 1;
        assert_eq!(
            damaged.skip_to(Offset::new(8)),
            Err(Error::Damaged { base_offset: 7 })
        );
        assert_eq!(
            damaged.keep_before(Offset::new(8)),
            Err(Error::Damaged { base_offset: 7 })
        );
    }

    #[test]
    fn empty_or_overflowing_batch_is_malformed() {
        let empty = Batch {
            record_count: 0,
            ..batch()
        };
        assert_eq!(Batch::decode(empty.encode()), Err(Error::Malformed));
        let last = Batch {
            base_offset: Offset::new(u64::MAX - 3),
            ..batch()
        };
        assert_eq!(Batch::decode(last.encode()), Ok(last.clone()));
        let past = Batch {
            base_offset: Offset::new(u64::MAX - 2),
            ..batch()
        };
        assert_eq!(Batch::decode(past.encode()), Err(Error::Malformed));
    }

    proptest! {
        #[test]
        fn truncation_is_detected(cut in any::<prop::sample::Index>()) {
            let whole = batch().encode();
            let cut = whole.slice(..cut.index(whole.len()));
            let good = Batch::decode(cut).is_ok_and(|batch| batch.verify().is_ok());
            prop_assert!(!good);
        }

        #[test]
        fn bit_flip_in_records_is_detected(bit in any::<prop::sample::Index>()) {
            let mut bytes = batch().encode().to_vec();
            let bit = FIXED_LEN * 8 + bit.index((bytes.len() - FIXED_LEN) * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            let decoded = Batch::decode(bytes.into()).unwrap();
            prop_assert_eq!(decoded.verify(), Err(Error::Damaged { base_offset: 7 }));
        }
    }
}
