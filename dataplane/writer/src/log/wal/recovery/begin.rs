//! Where the scan begins.
//!
//! Without a checkpoint at the oldest segment that is there. With one, at the last segment whose first
//! entry is not behind the first one that the checkpoint lacks: its head repeats what was said before,
//! and the segments before it are only looked at by their first headers. An entry is never written
//! before a segment that began with it or with an earlier one, so none is missed. A segment whose first
//! block is not whole may be where the log was torn; the scan comes to it from the one before.

use crate::log::wal::{
    Base,
    block::Header,
    core::Segment,
    log::{Before, Sample},
    recovery::{OpenError, Scan, quarantined},
};

impl Scan<'_> {
    /// Where the scan begins. Unit: bytes of log.
    pub(super) fn begin(&mut self, base: Option<&Base>) -> Result<u64, OpenError> {
        self.heads = self.first_headers()?;
        let Some((&oldest, _)) = self.heads.first_key_value() else {
            return Err(quarantined(0, "the first segment is missing"));
        };
        let wanted = base.map(|base| base.covers.index.saturating_add(1));
        let mut from = oldest;
        for (&start, head) in self.heads.iter().rev() {
            let first = head.and_then(|head| head.first_index);
            if first.is_some() && first <= wanted && self.block_at(start)?.is_some() {
                from = start;
                break;
            }
        }
        if from != oldest {
            self.before = self.look_before(oldest, from, base)?;
        }
        Ok(from)
    }

    /// What can be read of the segments that are not scanned.
    fn look_before(
        &self,
        oldest: u64,
        from: u64,
        base: Option<&Base>,
    ) -> Result<Before, OpenError> {
        let mut before = Before::default();
        let mut start = oldest;
        while start < from {
            let head = self.heads.get(&start).copied().flatten();
            let head = head.ok_or_else(|| quarantined(start, "a segment has lost its head"))?;
            before.samples.extend(head.first_index.map(|index| Sample { index, lsn: start }));
            start += self.config.segment_bytes;
        }
        before.terms = base.map(|base| base.terms.clone()).unwrap_or_default();
        // The very first block of a log has no entry.
        let first = if oldest == 0 {
            before.terms.first().map(|run| run.index)
        } else {
            before.samples.first().map(|sample| sample.index)
        };
        if let Some(index) = first.filter(|_| oldest == 0) {
            before.samples.insert(0, Sample { index, lsn: 0 });
        }
        before.first = first;
        Ok(before)
    }

    fn first_headers(&self) -> Result<std::collections::BTreeMap<u64, Option<Header>>, OpenError> {
        let starts = self.files.keys();
        let heads = starts.map(|start| {
            let head = self.header_at(*start)?.map(|checked| checked.header);
            Ok((*start, head.filter(Header::is_first)))
        });
        heads.collect()
    }

    /// The oldest segment may be missing only when all before the next one was purged.
    pub(super) fn check_oldest(&self) -> Result<(), OpenError> {
        let oldest = self.heads.keys().next().copied().unwrap_or(0);
        let first = self.heads.values().flatten().find_map(|head| head.first_index);
        let next = self.log.purged.map(|purged| purged.upto.index.saturating_add(1));
        if oldest == 0 || next.is_some_and(|next| first.is_some_and(|first| first <= next)) {
            return Ok(());
        }
        Err(quarantined(0, "the first segment is missing"))
    }

    /// The segments in use, oldest first. `position` is where the log ends.
    pub(super) fn segments(&self, position: u64) -> Vec<Segment> {
        let files = self.files.keys();
        files
            .map(|&start_lsn| {
                let head = self.heads.get(&start_lsn).copied().flatten();
                let head = head.filter(|_| start_lsn < position);
                Segment { start_lsn, first_index: head.and_then(|head| head.first_index) }
            })
            .collect()
    }
}
