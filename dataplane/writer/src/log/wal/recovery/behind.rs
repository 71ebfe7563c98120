//! What lies behind the last good block: nothing, a torn tail, or a sign that acknowledged data is
//! damaged.

use bytes::Bytes;
use pyramid_protocol::Canary;

use crate::log::wal::{
    block::{self, Header},
    recovery::{LOOK_BYTES, OpenError, Scan, quarantined},
};

impl Scan<'_> {
    /// Looks at everything behind X. The answer is the end of what a write that
    /// was never acknowledged left there.
    pub(super) fn look_behind(&mut self, x: u64) -> Result<Option<u64>, OpenError> {
        let mut end = None;
        let starts: Vec<u64> = self.files.keys().copied().collect();
        for start in starts {
            let segment_end = start + self.config.segment_bytes;
            let was_used = self.was_used(start)?;
            let mut at = start.max(x);
            while at < segment_end {
                let bytes = self.read(at, LOOK_BYTES.min(segment_end - at))?;
                let headers_end = self.look_for_later_blocks(&bytes, at, x)?;
                if headers_end.is_some() {
                    self.written_behind.insert(start);
                }
                // In a file that was used before, old blocks are no sign of anything.
                let written_end = if was_used {
                    headers_end
                } else {
                    len_without_zeros(&bytes).map(|len| at + len)
                };
                end = written_end.or(end);
                at += LOOK_BYTES;
            }
        }
        Ok(end)
    }

    /// Whether the file held an older segment. Its own head says so. If the crash came before its first
    /// block, it still begins with that of the older one.
    fn was_used(&self, start: u64) -> Result<bool, OpenError> {
        if let Some(head) = self.heads.get(&start).copied().flatten() {
            return Ok(head.is_used());
        }
        let bytes = self.read(start, u64::try_from(block::HEADER_LEN).unwrap_or(u64::MAX))?;
        Ok(Header::decode_anywhere(&bytes, self.seed).is_some())
    }

    /// The end of the last page that begins with a header at its right place.
    fn look_for_later_blocks(
        &self,
        bytes: &Bytes,
        at: u64,
        x: u64,
    ) -> Result<Option<u64>, OpenError> {
        let (mut lsn, mut end) = (at, None);
        for head in bytes.chunks(block::ALIGN) {
            match Header::decode(head, self.seed, lsn) {
                Some(later)
                    if later.header.durable_lsn > x && !Canary::CutsDamagedData.is_planted() =>
                {
                    return Err(quarantined(
                        x,
                        format!("a block at byte {lsn} says that it was flushed"),
                    ));
                }
                Some(_) => end = Some(lsn + block::ALIGN_LSN),
                None => {}
            }
            lsn += block::ALIGN_LSN;
        }
        Ok(end)
    }
}

/// The length up to the last byte that is not zero; `None` if all are.
fn len_without_zeros(bytes: &[u8]) -> Option<u64> {
    // Whole pieces first: nearly all of a segment is zeros. In words, because a comparison of slices
    // goes byte by byte where the C library is musl.
    let is_zero = |piece: &[u8]| {
        let (words, end) = piece.as_chunks::<16>();
        words.iter().all(|word| *word == [0; 16]) && end.iter().all(|byte| *byte == 0)
    };
    let last = bytes.chunks(block::ALIGN).rposition(|piece| !is_zero(piece))? * block::ALIGN;
    let within = bytes.get(last..)?.iter().take(block::ALIGN).rposition(|byte| *byte != 0)?;
    u64::try_from(last + within + 1).ok()
}
