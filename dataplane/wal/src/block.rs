//! The block format. A block is the unit that is written and synced.
//!
//! A block starts at a multiple of 4 KiB. It consists of a header, frames, and zero padding up to
//! the next multiple.
//!
//! ```text
//! 0  4 magic "PWB1"        4  4 header_crc   crc32c of 8..64, seeded with crc32c of the WAL id
//! 8  8 lsn                 16 8 durable_lsn  all below is flushed
//! 24 4 body_len            28 4 frame_count
//! 32 4 prev_header_crc     36 4 open_count   +1 at every open of this log
//! 40 8 first_index         48 8 term
//! 56 4 flags  bit0 first block of a segment, bit1 idle, bit2 the segment's file was used before
//! 60 4 frames_crc          crc32c over the 32-byte headers of all frames
//! ```
//!
//! `body_len` is the length of the frames without the padding. `first_index` is the index of the
//! first entry in the block, or all ones if there is none. `term` is the term of the last vote, and
//! is only a debugging aid. `prev_header_crc` is zero in the first block of a log.
//!
//! Because only one block is in flight, `durable_lsn` equals the block's own `lsn`.
//!
//! The last block of a segment is followed by zeros or, in a recycled file, by stale blocks. Stale
//! blocks are never accepted, because every header contains its LSN.

use bytes::{Buf as _, BufMut as _, Bytes};
use pyramid_protocol::checksum::{crc32c, crc32c_append};

use crate::frame::{self, Frame};
use crate::types::Config;

/// The alignment of blocks in bytes.
pub(crate) const ALIGN: usize = 4096;

/// The value of [`ALIGN`] as a `u64`, for LSN arithmetic.
pub(crate) const ALIGN_LSN: u64 = 4096;

/// The length of a block header in bytes.
pub(crate) const HEADER_LEN: usize = 64;

const MAGIC: &[u8; 4] = b"PWB1";

/// The block is the first of its segment.
pub(crate) const FLAG_FIRST: u32 = 1;

/// The block only confirms that the previous block is flushed.
pub(crate) const FLAG_IDLE: u32 = 2;

/// The segment's file was recycled. This flag is only set together with [`FLAG_FIRST`].
pub(crate) const FLAG_RECYCLED: u32 = 4;

/// The header of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockHeader {
    /// The position of the block in the log.
    pub lsn: u64,
    /// The LSN below which the log was flushed when this block was written.
    pub durable_lsn: u64,
    /// The length of the frames in bytes.
    pub body_len: u32,
    /// The number of frames in the body.
    pub frame_count: u32,
    /// The `header_crc` of the previous block.
    pub prev_header_crc: u32,
    /// The number of times that the log had been opened.
    pub open_count: u32,
    /// The index of the first entry in the block.
    pub first_index: Option<u64>,
    /// The term of the last vote.
    pub term: u64,
    /// A combination of [`FLAG_FIRST`], [`FLAG_IDLE`] and [`FLAG_RECYCLED`].
    pub flags: u32,
    /// The checksum of all frame headers.
    pub frames_crc: u32,
}

/// A header with its checksum, which the next block repeats to form a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CheckedHeader {
    pub header: BlockHeader,
    pub header_crc: u32,
}

/// Returns the seed of a log's header checksums, which makes blocks of other logs invalid.
#[must_use]
pub(crate) fn seed(wal_id: &[u8; 16]) -> u32 {
    crc32c(wal_id)
}

impl BlockHeader {
    /// Returns whether this is the first block of a segment.
    #[must_use]
    pub(crate) fn is_first(&self) -> bool {
        self.flags & FLAG_FIRST != 0
    }

    /// Returns whether this is an idle block.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.flags & FLAG_IDLE != 0
    }

    /// Returns whether the rest of the segment may contain stale blocks.
    #[must_use]
    pub(crate) fn is_used(&self) -> bool {
        self.flags & FLAG_RECYCLED != 0
    }

    /// Returns whether a newer version has set flags that this version does not understand.
    #[must_use]
    pub(crate) fn has_unknown_flags(&self) -> bool {
        self.flags & !(FLAG_FIRST | FLAG_IDLE | FLAG_RECYCLED) != 0
    }

    /// Returns the length of the block, including padding.
    #[must_use]
    pub(crate) fn block_len(&self) -> u64 {
        block_len(u64::from(self.body_len))
    }

    /// Returns the encoded header and its checksum.
    fn encode(&self, seed: u32) -> (Vec<u8>, u32) {
        let mut fields = Vec::with_capacity(HEADER_LEN);
        fields.put_u64_le(self.lsn);
        fields.put_u64_le(self.durable_lsn);
        fields.put_u32_le(self.body_len);
        fields.put_u32_le(self.frame_count);
        fields.put_u32_le(self.prev_header_crc);
        fields.put_u32_le(self.open_count);
        fields.put_u64_le(self.first_index.unwrap_or(u64::MAX));
        fields.put_u64_le(self.term);
        fields.put_u32_le(self.flags);
        fields.put_u32_le(self.frames_crc);
        let header_crc = crc32c_append(seed, &fields);
        let mut bytes = Vec::with_capacity(HEADER_LEN);
        bytes.put_slice(MAGIC);
        bytes.put_u32_le(header_crc);
        bytes.put_slice(&fields);
        (bytes, header_crc)
    }

    /// Decodes the header at the start of `bytes`. Returns `None` unless it is valid and was
    /// written for `lsn`.
    #[must_use]
    pub(crate) fn decode(bytes: &[u8], seed: u32, lsn: u64) -> Option<CheckedHeader> {
        Self::decode_anywhere(bytes, seed).filter(|checked| checked.header.lsn == lsn)
    }

    /// Decodes the header at the start of `bytes` regardless of its LSN. A recycled file still
    /// contains the headers of its previous segment.
    #[must_use]
    pub(crate) fn decode_anywhere(bytes: &[u8], seed: u32) -> Option<CheckedHeader> {
        let mut fields = bytes.get(..HEADER_LEN)?.strip_prefix(MAGIC.as_slice())?;
        let header_crc = fields.try_get_u32_le().ok()?;
        if crc32c_append(seed, fields) != header_crc {
            return None;
        }
        let header = Self {
            lsn: fields.try_get_u64_le().ok()?,
            durable_lsn: fields.try_get_u64_le().ok()?,
            body_len: fields.try_get_u32_le().ok()?,
            frame_count: fields.try_get_u32_le().ok()?,
            prev_header_crc: fields.try_get_u32_le().ok()?,
            open_count: fields.try_get_u32_le().ok()?,
            first_index: Some(fields.try_get_u64_le().ok()?).filter(|index| *index != u64::MAX),
            term: fields.try_get_u64_le().ok()?,
            flags: fields.try_get_u32_le().ok()?,
            frames_crc: fields.try_get_u32_le().ok()?,
        };
        Some(CheckedHeader { header, header_crc })
    }
}

/// Returns the padded length of a block with a body of `body_len` bytes.
#[must_use]
pub(crate) fn block_len(body_len: u64) -> u64 {
    // This cannot overflow, because the length of a body fits in a `u32`.
    (body_len + 64).next_multiple_of(ALIGN_LSN)
}

/// The header fields that cannot be derived from a block's frames.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockPlacement {
    /// The position of the block. Everything before it must be flushed.
    pub lsn: u64,
    /// The `header_crc` of the previous block.
    pub prev_header_crc: u32,
    /// The number of times that the log has been opened.
    pub open_count: u32,
    /// The term of the last vote.
    pub term: u64,
    /// Whether the block is the first of its segment.
    pub is_first: bool,
    /// Whether the block is the first of a segment in a recycled file.
    pub is_used: bool,
    /// Whether the block only confirms that the previous block is flushed.
    pub is_idle: bool,
}

/// Encodes a block into `out`, replacing its contents.
///
/// # Panics
///
/// Panics if the frames total 4 GiB or more.
pub(crate) fn encode<'a>(
    placement: BlockPlacement,
    seed: u32,
    frames: impl Iterator<Item = &'a Frame>,
    out: &mut Vec<u8>,
) -> CheckedHeader {
    out.clear();
    out.resize(HEADER_LEN, 0);
    let mut frame_count = 0;
    let mut frames_crc = 0;
    let mut first_index = None;
    for frame in frames {
        let at = out.len();
        frame.encode(out);
        let header = out.get(at..at + frame::HEADER_LEN).unwrap_or_default();
        frames_crc = crc32c_append(frames_crc, header);
        frame_count += 1;
        if let (Frame::Entry(entry), None) = (frame, first_index) {
            first_index = Some(entry.id.index);
        }
    }
    let header = BlockHeader {
        lsn: placement.lsn,
        durable_lsn: placement.lsn,
        body_len: u32::try_from(out.len() - HEADER_LEN).expect("a block is smaller than 4 GiB"),
        frame_count,
        prev_header_crc: placement.prev_header_crc,
        open_count: placement.open_count,
        first_index,
        term: placement.term,
        flags: if placement.is_first { FLAG_FIRST } else { 0 }
            | if placement.is_idle { FLAG_IDLE } else { 0 }
            | if placement.is_used { FLAG_RECYCLED } else { 0 },
        frames_crc,
    };
    let (bytes, header_crc) = header.encode(seed);
    if let Some(head) = out.get_mut(..HEADER_LEN) {
        head.copy_from_slice(&bytes);
    }
    out.resize(out.len().next_multiple_of(ALIGN), 0);
    CheckedHeader { header, header_crc }
}

/// Decodes all frames of a block.
///
/// # Errors
///
/// Fails if a frame is invalid or the frames do not match the header.
pub(crate) fn decode_body(
    header: &BlockHeader,
    mut body: Bytes,
) -> Result<Vec<Frame>, frame::DecodeError> {
    let mut frames = Vec::new();
    let mut frames_crc = 0;
    for _ in 0..header.frame_count {
        let head = body
            .get(..frame::HEADER_LEN)
            .ok_or(frame::DecodeError::Incomplete)?;
        frames_crc = crc32c_append(frames_crc, head);
        frames.push(Frame::decode(&mut body)?);
    }
    if frames_crc != header.frames_crc || !body.is_empty() {
        return Err(frame::DecodeError::Damaged);
    }
    Ok(frames)
}

/// Panics if the largest block does not fit in a segment, or the segment size is unaligned.
pub(super) fn check_config(config: &Config) {
    let frames = config.block_bytes_max.max(config.entry_bytes_max + 32);
    // A block may also contain a 168-byte segment head and a 48-byte commit mark.
    let largest = block_len(frames + 216);
    let segment_bytes = config.segment_bytes;
    assert!(
        largest <= segment_bytes && segment_bytes.is_multiple_of(ALIGN_LSN),
        "a block of {largest} bytes must fit in an aligned segment of {segment_bytes} bytes"
    );
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::Index};

    use super::*;
    use crate::frame::tests::frames;

    const SEED: u32 = 0xfeed;

    fn placement(lsn: u64) -> BlockPlacement {
        BlockPlacement {
            lsn,
            prev_header_crc: 77,
            open_count: 3,
            term: 9,
            is_first: true,
            is_used: false,
            is_idle: false,
        }
    }

    fn encode_block(frames: &[Frame]) -> (Vec<u8>, CheckedHeader) {
        let mut bytes = vec![9; 10_000];
        let checked = encode(placement(8192), SEED, frames.iter(), &mut bytes);
        (bytes, checked)
    }

    fn body(bytes: &[u8], header: &BlockHeader) -> Bytes {
        let end = HEADER_LEN + usize::try_from(header.body_len).unwrap();
        Bytes::copy_from_slice(&bytes[HEADER_LEN..end])
    }

    proptest! {
        #[test]
        fn blocks_round_trip(frames in prop::collection::vec(frames(), 0..20)) {
            let (bytes, checked) = encode_block(&frames);
            prop_assert_eq!(bytes.len() % ALIGN, 0);
            prop_assert_eq!(u64::try_from(bytes.len()).unwrap(), checked.header.block_len());
            prop_assert_eq!(BlockHeader::decode(&bytes, SEED, 8192), Some(checked));
            prop_assert_eq!(decode_body(&checked.header, body(&bytes, &checked.header)), Ok(frames));
        }

        #[test]
        fn flipped_header_bit_is_detected(bit in 0..HEADER_LEN * 8) {
            let (mut bytes, _) = encode_block(&[Frame::Idle]);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(BlockHeader::decode(&bytes, SEED, 8192), None);
        }

        #[test]
        fn frames_of_another_block_are_detected(
            frames in prop::collection::vec(frames(), 1..5),
            others in prop::collection::vec(frames(), 1..5),
        ) {
            prop_assume!(frames != others);
            let (_, checked) = encode_block(&frames);
            let (bytes, other) = encode_block(&others);
            prop_assert!(decode_body(&checked.header, body(&bytes, &other.header)).is_err());
        }

        #[test]
        fn truncated_body_is_detected(frames in prop::collection::vec(frames(), 1..5), cut: Index) {
            let (bytes, checked) = encode_block(&frames);
            let body = body(&bytes, &checked.header);
            let cut = body.slice(..cut.index(body.len()));
            prop_assert!(decode_body(&checked.header, cut).is_err());
        }
    }

    #[test]
    fn header_is_valid_only_at_its_lsn_and_in_its_log() {
        let (bytes, checked) = encode_block(&[Frame::Idle]);
        assert_eq!(BlockHeader::decode(&bytes, SEED, 8192), Some(checked));
        assert_eq!(BlockHeader::decode(&bytes, SEED, 4096), None);
        assert_eq!(BlockHeader::decode(&bytes, SEED + 1, 8192), None);
        assert_eq!(BlockHeader::decode(&bytes[..63], SEED, 8192), None);
    }

    #[test]
    fn block_length_grows_by_whole_pages() {
        for (body_len, expected) in [(0, 4096), (4032, 4096), (4033, 8192), (8128, 8192)] {
            assert_eq!(block_len(body_len), expected, "body of {body_len}");
        }
    }
}
