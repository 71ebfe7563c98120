//! The frame format. Frames are the contents of a block.
//!
//! ```text
//! 0  1 type    1  1 flags, zero    2  2 zero
//! 4  4 len     payload bytes
//! 8  8 term    of an entry, else zero
//! 16 8 index   of an entry, else all ones
//! 24 4 crc32c  over these 32 bytes with this field zero, then the payload
//! 28 4 zero
//! 32 payload, then zeros up to the next multiple of 8
//! ```
//!
//! ```text
//! type              payload
//! 1 ENTRY           the entry
//! 2 VOTE            term 8, node id 8, committed 1, zero 7
//! 3 COMMITTED       term 8, index 8
//! 4 TRUNCATE_AFTER  term 8, index 8
//! 5 PURGED          term 8, index 8, complete_at 8
//! 6 SEGMENT_HEAD    WAL id 16, cluster id 16, node id 8, disk id 16, last vote 24, committed 16,
//!                   purged 24, opened_at 8, open_count 4, zero 4
//! 7 IDLE            none
//! ```
//!
//! All ones means "none" in an index, in the node id of a vote, and in `opened_at`.
//!
//! A segment head is the first frame of each segment. It is also the first frame written after an
//! open, so that `opened_at` is durable before any new entry. Another head, without `opened_at`, is
//! written once the volume has been verified against the bucket.

use bytes::{Buf as _, BufMut as _, Bytes};
use pyramid_protocol::LogId;
use pyramid_protocol::checksum::{crc32c, crc32c_append};

use crate::types::{LogEntry, PurgeMark, Vote, WalIdentity};

/// The length of a frame header in bytes.
pub(crate) const HEADER_LEN: usize = 32;

/// The alignment of frames in bytes.
pub(crate) const ALIGN: usize = 8;

/// Encodes "none" in an index or in the node id of a vote.
const NONE: u64 = u64::MAX;

/// The position of the checksum in the header.
const CRC_OFFSET: std::ops::Range<usize> = 24..28;

const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const COMMITTED: u8 = 3;
const TRUNCATE_AFTER: u8 = 4;
const PURGED: u8 = 5;
const SEGMENT_HEAD: u8 = 6;
const IDLE: u8 = 7;

/// An entry or mark in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// A Raft entry.
    Entry(LogEntry),
    /// A new vote.
    Vote(Vote),
    /// Marks the entries up to this one as committed.
    Committed(LogId),
    /// Removes the entries after this one, or all entries for `None`.
    TruncateAfter(Option<LogId>),
    /// Marks the entries up to this one as purged.
    Purged(PurgeMark),
    /// Identifies the log and repeats the state from earlier segments.
    SegmentHead(SegmentHead),
    /// Confirms that the previous block was flushed.
    Idle,
}

/// The first frame of a segment. It repeats all state that is needed to delete earlier segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHead {
    /// The replica that owns the log.
    pub identity: WalIdentity,
    /// The last vote before this frame.
    pub vote: Option<Vote>,
    /// The last commit mark before this frame.
    pub committed: Option<LogId>,
    /// The last purge mark before this frame.
    pub purged: Option<PurgeMark>,
    /// The last index at the first open since the last verification; see
    /// [`crate::InitialState::opened_at`].
    pub opened_at: Option<u64>,
    /// The number of times that the log has been opened.
    pub open_count: u32,
}

/// The reason why a frame cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DecodeError {
    /// The input ends in the middle of the frame.
    Incomplete,
    /// The checksum does not match.
    Damaged,
    /// The checksum matches, but the frame was written by a newer version and is not understood.
    Unknown {
        /// The type of the frame.
        kind: u8,
    },
}

/// The header of a frame, which is not verified without its payload or its block's header.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameHeader {
    /// The id of the entry, or `None` for any other frame.
    pub entry: Option<LogId>,
    /// The length of the payload in bytes, without padding.
    pub payload_len: u32,
}

impl FrameHeader {
    /// Decodes the header at the start of `bytes`. Returns `None` if it is incomplete.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = bytes.get(..HEADER_LEN)?;
        // The three bytes after the type are zero.
        let is_entry = fields.try_get_u32_le().ok()? == u32::from(ENTRY);
        let payload_len = fields.try_get_u32_le().ok()?;
        Some(Self {
            entry: get_log_id(&mut fields)?.filter(|_| is_entry),
            payload_len,
        })
    }

    /// Returns the distance to the next frame in bytes.
    pub(crate) fn frame_len(&self) -> u64 {
        HEADER_LEN as u64 + u64::from(self.payload_len).next_multiple_of(ALIGN as u64)
    }
}

impl Frame {
    /// Returns the encoded length of the frame, including padding.
    #[must_use]
    pub(crate) fn encoded_len(&self) -> usize {
        let payload_len = match self {
            Self::Entry(entry) => entry.payload.len(),
            Self::Vote(_) | Self::Purged(_) => 24,
            Self::Committed(_) | Self::TruncateAfter(_) => 16,
            Self::SegmentHead(_) => SegmentHead::LEN,
            Self::Idle => 0,
        };
        HEADER_LEN + payload_len.next_multiple_of(ALIGN)
    }

    /// Appends the frame to `out`, whose length must be a multiple of [`ALIGN`].
    ///
    /// # Panics
    ///
    /// Panics if the payload is 4 GiB or larger.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut mark = Vec::new();
        let (kind, ()) = match self {
            Self::Entry(_) => (ENTRY, ()),
            Self::Vote(vote) => (VOTE, put_vote(&mut mark, Some(*vote))),
            Self::Committed(id) => (COMMITTED, put_log_id(&mut mark, Some(*id))),
            Self::TruncateAfter(id) => (TRUNCATE_AFTER, put_log_id(&mut mark, *id)),
            Self::Purged(purged) => (PURGED, put_purged(&mut mark, Some(*purged))),
            Self::SegmentHead(head) => (SEGMENT_HEAD, head.encode(&mut mark)),
            Self::Idle => (IDLE, ()),
        };
        let (id, payload) = if let Self::Entry(entry) = self {
            (Some(entry.id), entry.payload.as_ref())
        } else {
            (None, mark.as_slice())
        };
        let mut header = Vec::with_capacity(HEADER_LEN);
        header.put_u8(kind);
        header.put_bytes(0, 3);
        header.put_u32_le(u32::try_from(payload.len()).expect("a payload is smaller than 4 GiB"));
        put_log_id(&mut header, id);
        header.put_u64_le(0);
        let crc = crc32c_append(crc32c(&header), payload);
        if let Some(field) = header.get_mut(CRC_OFFSET) {
            field.copy_from_slice(&crc.to_le_bytes());
        }
        out.extend_from_slice(&header);
        out.extend_from_slice(payload);
        out.resize(out.len().next_multiple_of(ALIGN), 0);
    }

    /// Decodes and consumes the frame at the start of `bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the frame is incomplete, damaged or unknown. `bytes` must not be used afterwards.
    pub(crate) fn decode(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let header = bytes.get(..HEADER_LEN).ok_or(DecodeError::Incomplete)?;
        let mut fields = header;
        let kind = fields.try_get_u8().map_err(|_| DecodeError::Incomplete)?;
        let rest = fields
            .try_get_uint_le(3)
            .map_err(|_| DecodeError::Incomplete)?;
        let len = fields
            .try_get_u32_le()
            .map_err(|_| DecodeError::Incomplete)?;
        let id = get_log_id(&mut fields).ok_or(DecodeError::Incomplete)?;
        let crc = fields
            .try_get_u32_le()
            .map_err(|_| DecodeError::Incomplete)?;
        let reserved = fields
            .try_get_u32_le()
            .map_err(|_| DecodeError::Incomplete)?;
        let len = usize::try_from(len).map_err(|_| DecodeError::Incomplete)?;
        let padded = len
            .checked_next_multiple_of(ALIGN)
            .ok_or(DecodeError::Incomplete)?;
        if bytes.len() - HEADER_LEN < padded {
            return Err(DecodeError::Incomplete);
        }
        let mut blank = header.to_vec();
        if let Some(field) = blank.get_mut(CRC_OFFSET) {
            field.fill(0);
        }
        let mut payload = bytes.split_to(HEADER_LEN + padded);
        payload.advance(HEADER_LEN);
        payload.truncate(len);
        if crc32c_append(crc32c(&blank), &payload) != crc {
            return Err(DecodeError::Damaged);
        }
        // Unknown flags must not be ignored.
        let unknown = DecodeError::Unknown { kind };
        if rest != 0 || reserved != 0 {
            return Err(unknown);
        }
        Self::from_parts(kind, id, payload).ok_or(unknown)
    }

    fn from_parts(kind: u8, id: Option<LogId>, mut payload: Bytes) -> Option<Self> {
        let frame = match kind {
            ENTRY => return Some(Self::Entry(LogEntry { id: id?, payload })),
            VOTE => Self::Vote(get_vote(&mut payload)??),
            COMMITTED => Self::Committed(get_log_id(&mut payload)??),
            TRUNCATE_AFTER => Self::TruncateAfter(get_log_id(&mut payload)?),
            PURGED => Self::Purged(get_purged(&mut payload)??),
            SEGMENT_HEAD => Self::SegmentHead(SegmentHead::decode(&mut payload)?),
            IDLE => Self::Idle,
            _ => return None,
        };
        payload.is_empty().then_some(frame)
    }
}

impl SegmentHead {
    /// The encoded length in bytes.
    pub(crate) const LEN: usize = 136;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_slice(&self.identity.wal_id);
        out.put_slice(&self.identity.cluster_id);
        out.put_u64_le(self.identity.node_id);
        out.put_slice(&self.identity.disk_id);
        put_vote(out, self.vote);
        put_log_id(out, self.committed);
        put_purged(out, self.purged);
        out.put_u64_le(self.opened_at.unwrap_or(NONE));
        out.put_u32_le(self.open_count);
        out.put_u32_le(0);
    }

    fn decode(payload: &mut Bytes) -> Option<Self> {
        let mut id = || -> Option<[u8; 16]> {
            let mut id = [0; 16];
            payload.try_copy_to_slice(&mut id).ok()?;
            Some(id)
        };
        let wal_id = id()?;
        let cluster_id = id()?;
        let node_id = payload.try_get_u64_le().ok()?;
        let mut disk_id = [0; 16];
        payload.try_copy_to_slice(&mut disk_id).ok()?;
        let head = Self {
            identity: WalIdentity {
                cluster_id,
                node_id,
                disk_id,
                wal_id,
            },
            vote: get_vote(payload)?,
            committed: get_log_id(payload)?,
            purged: get_purged(payload)?,
            opened_at: Some(payload.try_get_u64_le().ok()?).filter(|index| *index != NONE),
            open_count: payload.try_get_u32_le().ok()?,
        };
        (payload.try_get_u32_le().ok()? == 0).then_some(head)
    }

    /// Returns the lowest index that can be written or truncated after this head.
    pub(crate) fn first_uncommitted(&self) -> u64 {
        let committed = self.committed.map(|id| id.index);
        let purged = self.purged.map(|mark| mark.upto.index);
        committed
            .max(purged)
            .map_or(0, |index| index.saturating_add(1))
    }
}

fn put_log_id(out: &mut Vec<u8>, id: Option<LogId>) {
    out.put_u64_le(id.map_or(0, |id| id.term));
    out.put_u64_le(id.map_or(NONE, |id| id.index));
}

/// Returns `None` if the input is too short, and `Some(None)` if it encodes "none".
fn get_log_id(bytes: &mut impl bytes::Buf) -> Option<Option<LogId>> {
    let term = bytes.try_get_u64_le().ok()?;
    let index = bytes.try_get_u64_le().ok()?;
    Some((index != NONE).then_some(LogId { term, index }))
}

fn put_vote(out: &mut Vec<u8>, vote: Option<Vote>) {
    out.put_u64_le(vote.map_or(0, |vote| vote.term));
    out.put_u64_le(vote.map_or(NONE, |vote| vote.node_id));
    out.put_u64_le(u64::from(vote.is_some_and(|vote| vote.committed)));
}

fn get_vote(bytes: &mut Bytes) -> Option<Option<Vote>> {
    let term = bytes.try_get_u64_le().ok()?;
    let node_id = bytes.try_get_u64_le().ok()?;
    let committed = match bytes.try_get_u64_le().ok()? {
        0 => false,
        1 => true,
        _ => return None,
    };
    Some((node_id != NONE).then_some(Vote {
        term,
        node_id,
        committed,
    }))
}

fn put_purged(out: &mut Vec<u8>, purged: Option<PurgeMark>) {
    put_log_id(out, purged.map(|purged| purged.upto));
    out.put_u64_le(purged.map_or(0, |purged| purged.complete_at));
}

fn get_purged(bytes: &mut Bytes) -> Option<Option<PurgeMark>> {
    let upto = get_log_id(bytes)?;
    let complete_at = bytes.try_get_u64_le().ok()?;
    Some(upto.map(|upto| PurgeMark { upto, complete_at }))
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::{prelude::*, sample::Index};

    use super::*;

    fn arbitrary_log_id() -> impl Strategy<Value = LogId> {
        (any::<u64>(), 0..u64::MAX).prop_map(|(term, index)| LogId { term, index })
    }

    fn arbitrary_vote() -> impl Strategy<Value = Vote> {
        (any::<u64>(), 0..u64::MAX, any::<bool>()).prop_map(|(term, node_id, committed)| Vote {
            term,
            node_id,
            committed,
        })
    }

    fn arbitrary_purge_mark() -> impl Strategy<Value = PurgeMark> {
        (arbitrary_log_id(), any::<u64>())
            .prop_map(|(upto, complete_at)| PurgeMark { upto, complete_at })
    }

    fn arbitrary_segment_head() -> impl Strategy<Value = SegmentHead> {
        let identity = any::<([u8; 16], u64, [u8; 16], [u8; 16])>();
        let marks = (
            prop::option::of(arbitrary_vote()),
            prop::option::of(arbitrary_log_id()),
            prop::option::of(arbitrary_purge_mark()),
            prop::option::of(0..u64::MAX),
        );
        (identity, marks, any::<u32>()).prop_map(|(identity, marks, open_count)| {
            let (cluster_id, node_id, disk_id, wal_id) = identity;
            let (vote, committed, purged, opened_at) = marks;
            let identity = WalIdentity {
                cluster_id,
                node_id,
                disk_id,
                wal_id,
            };
            SegmentHead {
                identity,
                vote,
                committed,
                purged,
                opened_at,
                open_count,
            }
        })
    }

    pub(crate) fn frames() -> impl Strategy<Value = Frame> {
        prop_oneof![
            4 => (arbitrary_log_id(), prop::collection::vec(any::<u8>(), 0..300))
                .prop_map(|(id, payload)| Frame::Entry(LogEntry { id, payload: payload.into() })),
            1 => arbitrary_vote().prop_map(Frame::Vote),
            1 => arbitrary_log_id().prop_map(Frame::Committed),
            1 => prop::option::of(arbitrary_log_id()).prop_map(Frame::TruncateAfter),
            1 => arbitrary_purge_mark().prop_map(Frame::Purged),
            1 => arbitrary_segment_head().prop_map(Frame::SegmentHead),
            1 => Just(Frame::Idle),
        ]
    }

    fn encode_frame(frame: &Frame) -> Vec<u8> {
        let mut bytes = Vec::new();
        frame.encode(&mut bytes);
        bytes
    }

    /// Returns the length of header and payload, without padding.
    fn checked_len(bytes: &[u8]) -> usize {
        HEADER_LEN + usize::try_from(u32::from_le_bytes(bytes[4..8].try_into().unwrap())).unwrap()
    }

    proptest! {
        #[test]
        fn frames_round_trip(frame in frames(), rest: Vec<u8>) {
            let mut bytes = encode_frame(&frame);
            prop_assert_eq!(bytes.len(), frame.encoded_len());
            bytes.extend_from_slice(&rest);
            let mut bytes = Bytes::from(bytes);
            prop_assert_eq!(Frame::decode(&mut bytes), Ok(frame));
            prop_assert_eq!(bytes.as_ref(), rest.as_slice());
        }

        #[test]
        fn truncated_frame_is_detected(frame in frames(), cut: Index) {
            let bytes = encode_frame(&frame);
            let mut cut = Bytes::copy_from_slice(&bytes[..cut.index(bytes.len())]);
            prop_assert_eq!(Frame::decode(&mut cut), Err(DecodeError::Incomplete));
        }

        #[test]
        fn flipped_bit_is_detected(frame in frames(), bit: Index) {
            let mut bytes = encode_frame(&frame);
            let bit = bit.index(checked_len(&bytes) * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            let decoded = Frame::decode(&mut bytes.into());
            let is_bad = matches!(decoded, Err(DecodeError::Incomplete | DecodeError::Damaged));
            prop_assert!(is_bad, "{:?}", decoded);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let decoded = Frame::decode(&mut bytes.into());
            prop_assert!(decoded.is_err());
        }
    }

    #[test]
    fn unknown_type_or_flag_is_not_reported_as_damage() {
        for (at, value) in [(0, 0), (0, 8), (1, 1), (2, 1), (3, 1), (28, 1), (31, 1)] {
            let mut bytes = encode_frame(&Frame::Idle);
            bytes[at] = value;
            bytes[CRC_OFFSET].fill(0);
            let crc = crc32c(&bytes);
            bytes[CRC_OFFSET].copy_from_slice(&crc.to_le_bytes());
            let kind = bytes[0];
            assert_eq!(
                Frame::decode(&mut bytes.into()),
                Err(DecodeError::Unknown { kind }),
                "byte {at}"
            );
        }
    }

    #[test]
    fn log_id_zero_is_distinct_from_none() {
        let first = LogId { term: 0, index: 0 };
        for frame in [
            Frame::Entry(LogEntry {
                id: first,
                payload: Bytes::new(),
            }),
            Frame::TruncateAfter(Some(first)),
            Frame::Committed(first),
        ] {
            assert_eq!(Frame::decode(&mut encode_frame(&frame).into()), Ok(frame));
        }
    }
}
