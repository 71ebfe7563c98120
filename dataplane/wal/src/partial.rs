//! Reads parts of an entry without the rest of its block.
//!
//! An entry holds the appends of many streams, and a reader of one stream needs only a few of them.
//! The checksums of the log cover whole frames, so the caller must verify what it reads. Nothing
//! here reports an error: after any failure, the caller reads the whole entry, which finds the
//! cause.
//!
//! The first read after a sample of the index walks the headers up to the next sample, and the log
//! remembers where the entries are. Such a position is always the start of a frame, never a place
//! inside a payload that a client has chosen. It may be outdated, so each use checks the frame's id.

use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use pyramid_protocol::LogId;
use pyramid_protocol::checksum::crc32c_append;

use crate::block::{self, BlockHeader};
use crate::driver::WalShared;
use crate::frame::{self, FrameHeader};

/// An entry in a segment, whose payload can be read in parts. **The bytes are not verified.**
#[derive(Debug)]
pub struct PartialEntry<'a> {
    shared: &'a WalShared,
    /// The LSN of the frame.
    lsn: u64,
    /// The length of the whole payload in bytes.
    pub payload_len: usize,
    /// The start of the payload, which was read together with the frame's header.
    pub head: Bytes,
}

impl<'a> PartialEntry<'a> {
    pub(crate) fn find(shared: &'a WalShared, index: u64, head_len: usize) -> Option<Self> {
        let inner = shared.inner.lock();
        let id = inner.log.id_at(index)?;
        let position = inner.log.position(index);
        drop(inner);
        let open = |lsn| Self::open(shared, id, lsn, head_len);
        position
            .and_then(open)
            .or_else(|| locate(shared, index).and_then(open))
    }

    /// Returns the frame at `lsn` if it is the entry `id`.
    fn open(shared: &'a WalShared, id: LogId, lsn: u64, head_len: usize) -> Option<Self> {
        let bytes = shared.read(lsn, frame::HEADER_LEN + head_len).ok()?;
        let header = FrameHeader::decode(&bytes).filter(|header| header.entry == Some(id))?;
        let payload_len = usize::try_from(header.payload_len).ok()?;
        let mut head = bytes.slice(frame::HEADER_LEN..);
        head.truncate(payload_len);
        Some(Self {
            shared,
            lsn,
            payload_len,
            head,
        })
    }

    /// Reads a range of the payload. Returns `None` if the range is outside the payload, the disk
    /// fails, or the entry's segment was purged.
    #[must_use]
    pub fn read(&self, range: Range<usize>) -> Option<Bytes> {
        if range.end > self.payload_len {
            return None;
        }
        let at = self.lsn + (frame::HEADER_LEN + range.start) as u64;
        let bytes = self.shared.read(at, range.len()).ok()?;
        // The file of a purged segment may have received other entries during the read.
        (bytes.len() == range.len() && !self.shared.is_purged(self.lsn)).then_some(bytes)
    }
}

/// Finds the positions of all entries that share a sample with the one at `index`, and returns the
/// LSN of that one's frame. The walk ends early at a damaged header.
fn locate(shared: &WalShared, index: u64) -> Option<u64> {
    let inner = shared.inner.lock();
    let start = inner.log.sample_before(index)?;
    let next = inner.log.sample_after(index);
    drop(inner);
    let end_lsn = next.map_or_else(
        || shared.flushed_lsn.load(Ordering::Acquire),
        |next| next.lsn,
    );
    let mut at = start.lsn;
    let mut offsets = Vec::new();
    while at < end_lsn
        && let Ok(Some(checked)) = shared.header_at(at)
        && let Some(entries) = block_entries(shared, &checked.header)
    {
        for (id, lsn) in entries {
            let slot = start.slot(id.index);
            // After a truncation, an entry replaces those from its index on.
            offsets.truncate(slot.unwrap_or(0));
            if slot == Some(offsets.len()) {
                offsets.push(u32::try_from(lsn - start.lsn).ok()?);
            }
        }
        at += checked.header.block_len();
    }
    let position = start.position(&offsets, index);
    shared
        .inner
        .lock()
        .log
        .remember_positions(start, offsets.into());
    position
}

/// Returns the id and LSN of each entry in a block, or `None` unless all frame headers are intact.
fn block_entries(shared: &WalShared, header: &BlockHeader) -> Option<Vec<(LogId, u64)>> {
    let mut entries = Vec::new();
    let mut frames_crc = 0;
    let mut at = header.lsn + block::HEADER_LEN as u64;
    for _ in 0..header.frame_count {
        let bytes = shared.read(at, frame::HEADER_LEN).ok()?;
        frames_crc = crc32c_append(frames_crc, &bytes);
        let frame = FrameHeader::decode(&bytes)?;
        entries.extend(frame.entry.map(|id| (id, at)));
        at += frame.frame_len();
    }
    (frames_crc == header.frames_crc).then_some(entries)
}
