//! The in-memory view of the log: entry ids, the entry cache, and a sparse index of the segments.
//!
//! An entry is readable as soon as it is queued. It stays cached at least until it is flushed, and
//! can be read from its segment afterwards.
//!
//! The index has one [`ScanStart`] per [`SAMPLE_BYTES`] of log, plus one at the first entry of each
//! segment so that it stays valid when earlier segments are deleted. Samples ascend in both index
//! and LSN. An entry is always stored at or after the last sample whose index does not exceed its
//! own, because entries that are rewritten after a truncation get higher LSNs.
//!
//! A sample also has the positions of its entries, once a partial read has looked for one of them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};

use pyramid_protocol::LogId;

use crate::frame::{Frame, SegmentHead};
use crate::types::{Error, LogEntry, PurgeMark, Vote};

/// The distance between samples, which bounds the scan for a single entry.
const SAMPLE_BYTES: u64 = 256 << 10;

/// The memory of a cached entry in addition to its payload: its place in a queue that may be half
/// empty, the header and spare capacity of its buffer, and what the allocator adds. This is measured.
const CACHED_ENTRY_BYTES: u64 = 350;

/// The memory of a sample's positions in addition to their offsets: a place in a map whose nodes may
/// be half empty, and what the allocator adds.
const POSITIONS_OVERHEAD_BYTES: u64 = 64;

/// The logical log. It performs no I/O.
#[derive(Debug)]
pub(crate) struct LogicalLog {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<PurgeMark>,
    pub(crate) opened_at: Option<u64>,
    /// The index of the first entry. It is below `next` unless the log is empty.
    first: u64,
    /// The index that the next entry must have, or `None` if the log has never had an entry.
    next: Option<u64>,
    /// The first entry of each term, in ascending order. Purged terms remain until the purge mark
    /// is flushed; see [`LogicalLog::prune_terms`].
    terms: VecDeque<LogId>,
    /// A contiguous suffix of the log.
    cache: VecDeque<CachedEntry>,
    cache_bytes: u64,
    cache_bytes_max: u64,
    /// The sequence number up to which all requests are flushed.
    flushed_sequence: u64,
    samples: VecDeque<ScanStart>,
    /// The distances from a sample to the frames of its entries, keyed by the sample's LSN.
    positions: BTreeMap<u64, Box<[u32]>>,
    /// The memory of `positions`, which counts against the limit of the cache.
    positions_bytes: u64,
}

#[derive(Debug)]
struct CachedEntry {
    entry: LogEntry,
    /// The request that appended the entry. The entry may be evicted once that request is flushed.
    sequence: u64,
}

fn cached_bytes(entry: &LogEntry) -> u64 {
    entry.payload_bytes() + CACHED_ENTRY_BYTES
}

fn positions_bytes(offsets: &[u32]) -> u64 {
    size_of_val(offsets) as u64 + POSITIONS_OVERHEAD_BYTES
}

/// A block from which a scan can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScanStart {
    /// The index of the first entry in the block.
    pub(crate) index: u64,
    /// The LSN of the block.
    pub(crate) lsn: u64,
}

impl ScanStart {
    /// Returns the place of the entry at `index` among the entries from this block on.
    pub(crate) fn slot(self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.index)?).ok()
    }

    /// Returns the LSN of the entry at `index`, given the offsets of the entries from this block on.
    pub(crate) fn position(self, offsets: &[u32], index: u64) -> Option<u64> {
        offsets
            .get(self.slot(index)?)
            .map(|offset| self.lsn + u64::from(*offset))
    }
}

/// A summary of the segments that recovery skips.
#[derive(Clone, Debug, Default)]
pub(crate) struct SkippedSegments {
    /// The first readable entry, or `None` if the skipped segments contain none.
    pub(crate) first: Option<u64>,
    /// The first entry of each term, in ascending order.
    pub(crate) terms: Vec<LogId>,
    /// The first entry of each segment, in ascending order.
    pub(crate) samples: Vec<ScanStart>,
}

/// The replayed frames could not have been written in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplayError;

impl LogicalLog {
    pub(crate) fn new(cache_bytes_max: u64) -> Self {
        Self {
            vote: None,
            committed: None,
            purged: None,
            opened_at: None,
            first: 0,
            next: None,
            terms: VecDeque::new(),
            cache: VecDeque::new(),
            cache_bytes: 0,
            cache_bytes_max,
            flushed_sequence: 0,
            samples: VecDeque::new(),
            positions: BTreeMap::new(),
            positions_bytes: 0,
        }
    }

    /// Initializes the log for a replay that starts at a later segment. `head` is that segment's
    /// head, and `next` is the first entry that the replay will find, if any.
    pub(crate) fn start_at(
        &mut self,
        head: &SegmentHead,
        next: Option<u64>,
        before: &SkippedSegments,
    ) {
        self.vote = head.vote;
        self.committed = head.committed;
        self.purged = head.purged;
        self.opened_at = head.opened_at;
        self.next = next;
        let purged = head.purged.map_or(0, |purged| purged.upto.index + 1);
        self.first = before
            .first
            .or(next)
            .map_or(purged, |first| first.max(purged));
        let earlier = before
            .terms
            .iter()
            .filter(|run| next.is_some_and(|next| run.index < next));
        self.terms = earlier.copied().collect();
        self.samples = before.samples.iter().copied().collect();
        self.prune_terms(self.first);
        self.prune_samples();
    }

    /// Returns whether the log has had neither an entry nor a purge, and so may start at any index.
    pub(crate) fn is_new(&self) -> bool {
        self.next.is_none()
    }

    /// Returns the range of readable indexes.
    pub(crate) fn indexes(&self) -> Range<u64> {
        self.first..self.next.unwrap_or(self.first)
    }

    /// Returns the last entry, or the last purged entry if the log is empty.
    pub(crate) fn last(&self) -> Option<LogId> {
        let indexes = self.indexes();
        if indexes.is_empty() {
            return self.purged.map(|purged| purged.upto);
        }
        self.id_at(indexes.end - 1)
    }

    /// Returns the id of the entry at `index`.
    pub(crate) fn id_at(&self, index: u64) -> Option<LogId> {
        if !self.indexes().contains(&index) {
            return None;
        }
        let run = self
            .terms
            .partition_point(|start| start.index <= index)
            .checked_sub(1)?;
        self.terms.get(run).map(|start| LogId {
            term: start.term,
            index,
        })
    }

    pub(crate) fn check_append(&self, entries: &[LogEntry]) -> Result<(), Error> {
        let mut expected = self.next;
        for entry in entries {
            let actual = entry.id.index;
            let wanted = expected.unwrap_or(actual);
            // `u64::MAX` is reserved to encode "none" on disk.
            if actual != wanted || actual == u64::MAX {
                return Err(Error::Gap {
                    expected: wanted,
                    actual,
                });
            }
            expected = Some(actual + 1);
        }
        Ok(())
    }

    /// Appends an entry that has passed [`LogicalLog::check_append`].
    pub(crate) fn push(&mut self, entry: LogEntry, sequence: u64) {
        let index = entry.id.index;
        if self.indexes().is_empty() {
            self.first = index;
            self.terms.clear();
        }
        if self
            .terms
            .back()
            .is_none_or(|run| run.term != entry.id.term)
        {
            self.terms.push_back(entry.id);
        }
        self.next = Some(index + 1);
        self.cache_bytes += cached_bytes(&entry);
        self.cache.push_back(CachedEntry { entry, sequence });
    }

    /// Records that all requests up to `sequence` are flushed, and evicts entries over the cache
    /// limit.
    pub(crate) fn flushed(&mut self, sequence: u64) {
        self.flushed_sequence = sequence;
        while self.cache_bytes + self.positions_bytes > self.cache_bytes_max
            && self
                .cache
                .front()
                .is_some_and(|cached| cached.sequence <= sequence)
        {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        if let Some(cached) = self.cache.pop_front() {
            self.cache_bytes -= cached_bytes(&cached.entry);
        }
    }

    pub(crate) fn check_truncate(&self, after: Option<LogId>) -> Result<(), Error> {
        // Purged entries were committed, even if no commit mark covers them.
        let purged = self.purged.map(|purged| purged.upto);
        let committed = self
            .committed
            .into_iter()
            .chain(purged)
            .max_by_key(|last| last.index);
        match committed {
            Some(committed) if after.is_none_or(|after| after.index < committed.index) => {
                Err(Error::TruncatesCommitted { after, committed })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Removes the entries after `after`.
    pub(crate) fn truncate_after(&mut self, after: Option<LogId>) {
        let indexes = self.indexes();
        let end = after.map_or(indexes.start, |after| after.index + 1);
        if end >= indexes.end {
            return;
        }
        self.next = Some(end);
        // A partial replay may have started after the truncation point.
        self.first = self.first.min(end);
        while self.terms.back().is_some_and(|run| run.index >= end) {
            self.terms.pop_back();
        }
        let mut cut = None;
        while let Some(sample) = self.samples.pop_back_if(|sample| sample.index >= end) {
            cut = cut.or(Some(sample));
        }
        // New entries are written after the removed sample. Keep its LSN, because the previous
        // sample may be in a segment that gets deleted.
        self.samples
            .extend(cut.map(|cut| ScanStart { index: end, ..cut }));
        while let Some(cached) = self
            .cache
            .pop_back_if(|cached| cached.entry.id.index >= end)
        {
            self.cache_bytes -= cached_bytes(&cached.entry);
        }
    }

    /// Drops the entries up to `purged`. An older mark has no effect.
    pub(crate) fn purge(&mut self, purged: PurgeMark) {
        if self
            .purged
            .is_some_and(|last| last.upto.index >= purged.upto.index)
        {
            return;
        }
        self.purged = Some(purged);
        let indexes = self.indexes();
        let first = purged.upto.index.saturating_add(1);
        self.first = first.max(indexes.start);
        self.next = Some(self.next.unwrap_or(first).max(first));
        self.prune_samples();
        while self
            .cache
            .front()
            .is_some_and(|cached| cached.entry.id.index < first)
        {
            self.evict_oldest();
        }
    }

    /// Drops the terms that end before `first`, once the purge mark is durable.
    ///
    /// A checkpoint records the terms for the segments that a restart skips. If it were written
    /// without them and the mark were then lost, the log would have entries without a term.
    pub(crate) fn prune_terms(&mut self, first: u64) {
        while self.terms.get(1).is_some_and(|run| run.index <= first) {
            self.terms.pop_front();
        }
    }

    fn prune_samples(&mut self) {
        while self
            .samples
            .get(1)
            .is_some_and(|sample| sample.index <= self.first)
        {
            self.samples.pop_front();
        }
        let first_lsn = self.samples.front().map_or(u64::MAX, |sample| sample.lsn);
        while let Some(oldest) = self
            .positions
            .first_entry()
            .filter(|it| *it.key() < first_lsn)
        {
            self.positions_bytes -= positions_bytes(&oldest.remove());
        }
    }

    /// Advances the commit mark. It never moves backwards.
    pub(crate) fn commit(&mut self, id: LogId) {
        if self
            .committed
            .is_none_or(|committed| committed.index < id.index)
        {
            self.committed = Some(id);
        }
    }

    /// Replays a frame that was read from disk.
    pub(crate) fn replay(&mut self, frame: Frame) -> Result<(), ReplayError> {
        match frame {
            Frame::Entry(entry) => {
                self.check_append(std::slice::from_ref(&entry))
                    .map_err(|_| ReplayError)?;
                self.push(entry, 0);
                self.flushed(0);
            }
            Frame::Vote(vote) => self.vote = Some(vote),
            Frame::Committed(id) => self.commit(id),
            Frame::TruncateAfter(after) => {
                self.check_truncate(after).map_err(|_| ReplayError)?;
                self.truncate_after(after);
            }
            Frame::Purged(purged) => {
                self.purge(purged);
                self.prune_terms(self.first);
            }
            Frame::SegmentHead(head) => self.replay_head(&head)?,
            Frame::Idle => {}
        }
        Ok(())
    }

    /// Checks that a segment head agrees with the state replayed from earlier segments.
    fn replay_head(&mut self, head: &SegmentHead) -> Result<(), ReplayError> {
        if (head.vote, head.committed, head.purged) != (self.vote, self.committed, self.purged) {
            return Err(ReplayError);
        }
        self.opened_at = head.opened_at;
        Ok(())
    }

    /// Returns the first entry of each term that a restart may find, in ascending order.
    pub(crate) fn terms(&self) -> impl Iterator<Item = LogId> + '_ {
        self.terms.iter().copied()
    }

    /// Returns the last entry of each term in `range`, in ascending order.
    pub(crate) fn last_of_terms(&self, range: RangeInclusive<u64>) -> Vec<LogId> {
        let (first, last) = range.into_inner();
        let ends = self
            .terms
            .iter()
            .skip(1)
            .map(|next| next.index - 1)
            .chain([last]);
        let lasts = self
            .terms
            .iter()
            .zip(ends)
            .map(|(run, end)| (run, end.min(last)));
        let lasts = lasts.filter(|(run, end)| run.index <= last && *end >= first);
        lasts
            .map(|(run, index)| LogId {
                term: run.term,
                index,
            })
            .collect()
    }

    /// Indexes a flushed block if a sample is due, or if its segment has none yet.
    pub(crate) fn index_block(&mut self, sample: ScanStart, segment_bytes: u64) {
        self.sample(sample);
        let start_lsn = sample.lsn - sample.lsn % segment_bytes;
        if self.samples.back().is_none_or(|last| last.lsn < start_lsn) {
            self.samples.push_back(sample);
        }
    }

    /// Indexes a flushed block if a sample is due.
    fn sample(&mut self, sample: ScanStart) {
        let mut replaces = false;
        while self
            .samples
            .back()
            .is_some_and(|last| last.index >= sample.index)
        {
            self.samples.pop_back();
            replaces = true;
        }
        let is_due = self
            .samples
            .back()
            .is_none_or(|last| sample.lsn >= last.lsn + SAMPLE_BYTES);
        if replaces || is_due {
            self.samples.push_back(sample);
        }
    }

    /// Returns an LSN at or slightly before the first unpurged entry.
    pub(crate) fn needed_from(&self) -> u64 {
        let first = self.samples.front().filter(|_| self.purged.is_some());
        first.map_or(0, |sample| sample.lsn)
    }

    /// Returns the sample from which to scan for the entry at `index`.
    pub(crate) fn sample_before(&self, index: u64) -> Option<ScanStart> {
        let after = self.samples.partition_point(|sample| sample.index <= index);
        self.samples.get(after.checked_sub(1)?).copied()
    }

    /// Returns the sample that follows [`LogicalLog::sample_before`].
    pub(crate) fn sample_after(&self, index: u64) -> Option<ScanStart> {
        self.samples
            .get(self.samples.partition_point(|sample| sample.index <= index))
            .copied()
    }

    /// Returns the LSN of the frame of the entry at `index`, if it is remembered. After a
    /// truncation, this may be the frame of another entry.
    pub(crate) fn position(&self, index: u64) -> Option<u64> {
        let sample = self.sample_before(index)?;
        sample.position(self.positions.get(&sample.lsn)?, index)
    }

    /// Caches the positions of a sample's entries. Positions may fill half of the cache, and new
    /// ones are dropped beyond that limit. Evicting old positions would not help: every stream
    /// scans the log from the start, so each position would be evicted just before it is needed.
    pub(crate) fn remember_positions(&mut self, sample: ScanStart, offsets: Box<[u32]>) {
        if let Some(outdated) = self.positions.remove(&sample.lsn) {
            self.positions_bytes -= positions_bytes(&outdated);
        }
        let bytes = self.positions_bytes + positions_bytes(&offsets);
        if bytes <= self.cache_bytes_max / 2 {
            self.positions.insert(sample.lsn, offsets);
            self.positions_bytes = bytes;
            self.flushed(self.flushed_sequence);
        }
    }

    /// Returns the entry at `index` if it is cached.
    pub(crate) fn cached(&self, index: u64) -> Option<&LogEntry> {
        let first = self.cache.front()?.entry.id.index;
        let at = usize::try_from(index.checked_sub(first)?).ok()?;
        self.cache.get(at).map(|cached| &cached.entry)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn entry(term: u64, index: u64) -> LogEntry {
        LogEntry {
            id: LogId { term, index },
            payload: Bytes::from_static(b"0123456789"),
        }
    }

    /// Returns a log with the entries `first..=last` in term 1 and a cache for five. Each entry's
    /// request sequence equals its index.
    fn log_with(first: u64, last: u64) -> LogicalLog {
        let mut log = LogicalLog::new(5 * (10 + CACHED_ENTRY_BYTES));
        for index in first..=last {
            log.push(entry(1, index), index);
        }
        log
    }

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, index }
    }

    fn accepts(log: &LogicalLog, index: u64) -> bool {
        log.check_append(&[entry(9, index)]).is_ok()
    }

    #[test]
    fn new_log_accepts_any_first_index_and_then_no_gaps() {
        let log = LogicalLog::new(50);
        for index in [0, 1, 7, u64::MAX - 1] {
            assert!(accepts(&log, index), "index {index}");
        }
        assert!(!accepts(&log, u64::MAX), "u64::MAX is reserved");
        assert!(log.check_append(&[entry(1, 3), entry(1, 5)]).is_err());
        let log = log_with(3, 4);
        assert_eq!(
            [3, 4, 5, 6].map(|index| accepts(&log, index)),
            [false, false, true, false]
        );
    }

    #[test]
    fn empty_log_reports_the_purged_id_as_last() {
        let mut log = log_with(3, 4);
        log.purge(PurgeMark {
            upto: id(1, 9),
            complete_at: 0,
        });
        assert_eq!((log.last(), log.indexes()), (Some(id(1, 9)), 10..10));
        assert_eq!(
            [9, 10, 11].map(|index| accepts(&log, index)),
            [false, true, false]
        );
        log.purge(PurgeMark {
            upto: id(1, 5),
            complete_at: 0,
        });
        assert_eq!(
            log.last(),
            Some(id(1, 9)),
            "an older mark must have no effect"
        );
        log.push(entry(2, 10), 10);
        assert_eq!(
            (log.last(), log.id_at(10)),
            (Some(id(2, 10)), Some(id(2, 10)))
        );
    }

    #[test]
    fn truncated_log_continues_at_the_truncation_point() {
        let mut log = log_with(3, 9);
        log.truncate_after(Some(id(1, 6)));
        assert_eq!((log.last(), log.indexes()), (Some(id(1, 6)), 3..7));
        assert_eq!(log.cached(7), None);
        log.push(entry(2, 7), 10);
        assert_eq!(
            (log.id_at(6), log.id_at(7)),
            (Some(id(1, 6)), Some(id(2, 7)))
        );
        log.truncate_after(Some(id(2, 8)));
        assert_eq!(
            log.last(),
            Some(id(2, 7)),
            "truncating past the end must have no effect"
        );
        log.truncate_after(None);
        assert_eq!((log.last(), log.indexes()), (None, 3..3));
        assert_eq!(
            [0, 3, 4].map(|index| accepts(&log, index)),
            [false, true, false]
        );
    }

    #[test]
    fn truncation_below_the_commit_mark_is_refused() {
        let mut log = log_with(3, 9);
        log.commit(id(1, 6));
        log.commit(id(1, 5));
        assert_eq!(
            log.committed,
            Some(id(1, 6)),
            "the commit mark must not move backwards"
        );
        assert!(log.check_truncate(Some(id(1, 6))).is_ok());
        for after in [Some(id(1, 5)), None] {
            assert!(log.check_truncate(after).is_err(), "{after:?}");
        }
        log.purge(PurgeMark {
            upto: id(1, 8),
            complete_at: 0,
        });
        assert!(log.check_truncate(Some(id(1, 8))).is_ok());
        assert!(
            log.check_truncate(Some(id(1, 7))).is_err(),
            "purged entries count as committed"
        );
    }

    #[test]
    fn only_flushed_entries_are_evicted() {
        let mut log = log_with(1, 9);
        log.flushed(2);
        assert_eq!(
            [1, 2, 3, 9].map(|index| log.cached(index).is_some()),
            [false, false, true, true]
        );
        log.flushed(9);
        assert_eq!(
            [4, 5, 9].map(|index| log.cached(index).is_some()),
            [false, true, true]
        );
        assert_eq!(log.indexes(), 1..10, "evicted entries must stay readable");
    }

    /// The flush of a truncated entry must not evict the entry that replaced it.
    #[test]
    fn rewritten_entry_stays_cached() {
        let mut log = log_with(1, 9);
        log.truncate_after(Some(id(1, 4)));
        for index in 5..=9 {
            log.push(entry(2, index), index + 10);
        }
        log.flushed(9);
        assert_eq!(log.cached(4), None);
        assert_eq!(log.cached(5), Some(&entry(2, 5)));
    }

    #[test]
    fn samples_are_sparse_and_follow_truncation() {
        let mut log = log_with(1, 99);
        for index in 1..=90 {
            log.sample(ScanStart {
                index,
                lsn: index * 4096,
            });
        }
        let at = |log: &LogicalLog, index| log.sample_before(index).map(|sample| sample.index);
        assert_eq!(
            [0, 1, 64, 65, 99].map(|index| at(&log, index)),
            [None, Some(1), Some(1), Some(65), Some(65)]
        );
        // Rewrite the entries from 60 on while a block with the old ones is in flight.
        log.truncate_after(Some(id(1, 59)));
        assert_eq!([59, 90].map(|index| at(&log, index)), [Some(1), Some(60)]);
        log.sample(ScanStart {
            index: 91,
            lsn: 1 << 20,
        });
        log.sample(ScanStart {
            index: 60,
            lsn: 2 << 20,
        });
        assert_eq!(
            [59, 60, 91].map(|index| at(&log, index)),
            [Some(1), Some(60), Some(60)]
        );
        log.purge(PurgeMark {
            upto: id(1, 70),
            complete_at: 0,
        });
        assert_eq!(
            at(&log, 71),
            Some(60),
            "the entry may follow the older sample"
        );
    }

    #[test]
    fn positions_take_up_to_half_of_the_cache_until_a_purge() {
        let mut log = log_with(1, 9);
        log.flushed(9);
        let [first, second] = [1, 5].map(|index| ScanStart {
            index,
            lsn: index << 20,
        });
        log.sample(first);
        log.sample(second);
        let cached = |log: &LogicalLog| (1..=9).filter_map(|index| log.cached(index)).count();
        // Half of the cache is 900 bytes, which is the overhead and 209 offsets.
        log.remember_positions(first, vec![64; 210].into());
        assert_eq!((log.position(1), cached(&log)), (None, 5));
        for _ in 0..2 {
            log.remember_positions(first, vec![64; 209].into());
            assert_eq!((log.position(1), cached(&log)), (Some(first.lsn + 64), 2));
        }
        log.remember_positions(second, vec![64, 128].into());
        assert_eq!(log.position(6), None);
        log.purge(PurgeMark {
            upto: id(1, 4),
            complete_at: 0,
        });
        log.remember_positions(second, vec![64, 128].into());
        assert_eq!(
            [6, 7].map(|index| log.position(index)),
            [Some(second.lsn + 128), None]
        );
    }

    #[test]
    fn last_of_terms_returns_the_end_of_each_term() {
        let mut log = log_with(1, 4);
        (5..=7).for_each(|index| log.push(entry(3, index), index));
        log.push(entry(4, 8), 8);
        assert_eq!(log.last_of_terms(1..=8), [id(1, 4), id(3, 7), id(4, 8)]);
        assert_eq!(log.last_of_terms(4..=5), [id(1, 4), id(3, 5)]);
        assert_eq!(log.last_of_terms(5..=6), [id(3, 6)]);
    }

    #[test]
    fn partial_replay_can_be_truncated_before_its_start() {
        let mut log = log_with(7, 9);
        log.truncate_after(Some(id(1, 4)));
        assert_eq!(log.indexes(), 5..5);
        assert!(accepts(&log, 5) && !accepts(&log, 7));
        log.push(entry(2, 5), 10);
        assert_eq!((log.last(), log.indexes()), (Some(id(2, 5)), 5..6));
    }
}
