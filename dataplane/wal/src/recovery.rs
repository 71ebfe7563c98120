//! Scans, validates and repairs the log at startup.
//!
//! The log is read block by block, starting at the position chosen by [`RecoveryScan::find_start`].
//! Let X be the first position without a valid block:
//!
//! | found after X | verdict |
//! |---|---|
//! | the next segment starts with a header that chains to the last valid block | a legitimate gap; continue there |
//! | a valid header, at its own LSN, that was written after X was flushed | acknowledged data is damaged: [`OpenError::Quarantined`], and nothing is written |
//! | a checkpoint records that the log was flushed beyond X | the same |
//! | only zeros, or in a recycled file no header at its own LSN | a clean end |
//! | anything else | a torn tail, which was never acknowledged and is truncated |
//!
//! Segments are preallocated, so a short segment is damaged. A log without its first block is
//! damaged too, because that block was durable before the identity, unless everything before the
//! oldest segment was purged.
//!
//! A usable log is repaired before Raft starts. Segments after X are removed, the torn tail is
//! zeroed, and the last valid block is rewritten and synced. The rewrite is needed because the
//! block may be only in the page cache after a kill, and the kernel may consider it clean after a
//! failed sync. The repair can be interrupted and repeated at any point. It needs free space only
//! on copy-on-write file systems, where spares are removed to provide it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::block::{self, BlockHeader, CheckedHeader};
use crate::disk::{self, Disk, File};
use crate::files::Segment;
use crate::frame::{self, Frame, SegmentHead};
use crate::log::{LogicalLog, ScanStart, SkippedSegments};
use crate::scrub::LogFile;
use crate::segment::{self, WalFileName};
use crate::types::{CheckpointBase, Config, WalIdentity};

/// The size of one read during the scan.
const READ_BYTES: u64 = 1 << 20;

/// The reason why a log cannot be opened. Nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A disk operation failed. Fix the volume and restart.
    #[error("{action} {path}")]
    Io {
        action: &'static str,
        path: String,
        source: io::Error,
    },

    /// Acknowledged data is damaged. The replica must not join its cluster, and its files are left
    /// untouched.
    #[error(
        "acknowledged data is damaged at byte {at_lsn} of the log: {what}; the files were left \
         untouched; if the Writer has other replicas, move this directory away and run `pyramid \
         replica replace`; otherwise restore \
         the volume, or run `pyramid recover` with a new data directory"
    )]
    Quarantined {
        /// The position of the first damage.
        at_lsn: u64,
        /// A description of the damage.
        what: String,
    },

    /// The log was created with a different segment size.
    #[error(
        "the log has segments of {found} bytes, but {configured} are configured; set \
         --segment-bytes back to {found}"
    )]
    SegmentBytes { found: u64, configured: u64 },

    /// The log belongs to another replica, so the wrong volume is mounted.
    #[error("{path} belongs to another replica; mount this replica's volume")]
    OtherReplica { path: String },

    /// The log was written by a newer version.
    #[error("byte {at_lsn} of the log was written by a newer version; run that version")]
    Unsupported { at_lsn: u64 },
}

/// Statistics of a recovery scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanReport {
    /// The number of segments in the log.
    pub segments: u64,
    /// The number of valid blocks that were scanned.
    pub blocks: u64,
    /// The number of entries in those blocks, including truncated and purged ones.
    pub entries: u64,
    /// The torn tail, or `None` if the log ended cleanly.
    pub torn: Option<TornTail>,
}

/// A torn tail that was truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The LSN at which the log continues.
    pub at_lsn: u64,
    /// The distance from `at_lsn` to the last non-zero byte.
    pub truncated_bytes: u64,
}

/// A recovered log that is ready for writing.
#[derive(Debug)]
pub(crate) struct RecoveredLog {
    pub(crate) log: LogicalLog,
    pub(crate) files: BTreeMap<u64, Arc<dyn File>>,
    /// The segments in `files`, oldest first.
    pub(crate) segments: Vec<Segment>,
    pub(crate) spares: Vec<u64>,
    /// The lowest index that a file may hold, where that is known.
    pub(crate) oldest_indexes: Vec<(LogFile, u64)>,
    /// The unused LSNs of a segment that a scrub has closed early, if they matter for the budget.
    pub(crate) skipped: Range<u64>,
    /// The LSN of the next block.
    pub(crate) position: u64,
    pub(crate) last_block: CheckedHeader,
    /// The number of times that the log has been opened, including this time.
    pub(crate) open_count: u32,
    pub(crate) report: ScanReport,
}

/// Scans the log and prepares it for writing.
pub(crate) fn recover(
    disk: &dyn Disk,
    config: &Config,
    identity: &WalIdentity,
    base: Option<&CheckpointBase>,
) -> Result<RecoveredLog, OpenError> {
    let mut scan = RecoveryScan::start(disk, config, identity)?;
    scan.check_files()?;
    let from = scan.find_start(base)?;
    let position = scan.replay_blocks(from)?;
    let Some(last) = scan.last.take() else {
        return Err(quarantine_error(from, "the first block is not valid"));
    };
    scan.check_oldest()?;
    if let Some(base) = base.filter(|base| base.flushed_lsn > position) {
        let flushed_lsn = base.flushed_lsn;
        return Err(quarantine_error(
            position,
            format!("a checkpoint records that the log was flushed up to byte {flushed_lsn}"),
        ));
    }
    let torn_end = scan.inspect_tail(position)?;
    let torn = torn_end.map(|end| TornTail {
        at_lsn: position,
        truncated_bytes: end - position,
    });
    scan.repair(position, &last, torn)?;
    let in_use = scan.segments(position);
    let oldest_indexes = scan
        .oldest_indexes
        .range(..position)
        .map(|(start, index)| (LogFile::Segment(*start), *index))
        .collect();
    let skipped = scan
        .skipped_lsns(&in_use)
        .filter(|it| it.end <= position)
        .unwrap_or_default();
    let mut log = scan.log;
    log.opened_at = log.opened_at.or(log.last().map(|last| last.index));
    let segments = scan.files.len() as u64;
    Ok(RecoveredLog {
        log,
        segments: in_use,
        files: scan.files,
        spares: scan.spares,
        oldest_indexes,
        skipped,
        position,
        open_count: last.checked.header.open_count.saturating_add(1),
        last_block: last.checked,
        report: ScanReport {
            segments,
            torn,
            ..scan.report
        },
    })
}

/// A valid block.
#[derive(Debug)]
struct ScannedBlock {
    checked: CheckedHeader,
    /// The raw bytes of the block, without padding.
    bytes: Bytes,
}

struct RecoveryScan<'a> {
    disk: &'a dyn Disk,
    config: &'a Config,
    identity: &'a WalIdentity,
    seed: u32,
    files: BTreeMap<u64, Arc<dyn File>>,
    /// The first header of each segment, if it is valid.
    heads: BTreeMap<u64, Option<BlockHeader>>,
    /// The first block with entries of each segment that has one, except the log's first segment.
    first_entries: BTreeMap<u64, ScanStart>,
    /// The lowest index that each segment may hold, unless its file was recycled.
    oldest_indexes: BTreeMap<u64, u64>,
    before: SkippedSegments,
    spares: Vec<u64>,
    /// The segments that contain a valid header, at its own LSN, after the last valid block.
    written_after_end: BTreeSet<u64>,
    unfinished_files: Vec<String>,
    log: LogicalLog,
    last: Option<ScannedBlock>,
    report: ScanReport,
    window: RefCell<ReadWindow>,
}

impl<'a> RecoveryScan<'a> {
    fn start(
        disk: &'a dyn Disk,
        config: &'a Config,
        identity: &'a WalIdentity,
    ) -> Result<Self, OpenError> {
        let names = disk.list(segment::DIR).map_err(|error| {
            if error.kind() == io::ErrorKind::NotFound {
                return quarantine_error(0, "the log directory is missing");
            }
            io_error("list", segment::DIR)(error)
        })?;
        let mut scan = Self {
            disk,
            config,
            identity,
            seed: block::seed(&identity.wal_id),
            files: BTreeMap::new(),
            heads: BTreeMap::new(),
            first_entries: BTreeMap::new(),
            oldest_indexes: BTreeMap::new(),
            before: SkippedSegments::default(),
            spares: Vec::new(),
            written_after_end: BTreeSet::new(),
            unfinished_files: Vec::new(),
            log: LogicalLog::new(config.cache_bytes_max),
            last: None,
            report: ScanReport::default(),
            window: RefCell::default(),
        };
        for name in names {
            match WalFileName::parse(&name) {
                Some(WalFileName::Segment(lsn)) => {
                    let path = segment::segment_path(lsn);
                    let file = disk.open(&path).map_err(io_error("open", &path))?;
                    scan.files.insert(lsn, file);
                }
                Some(WalFileName::Spare(number)) => scan.spares.push(number),
                Some(WalFileName::Unfinished) => {
                    scan.unfinished_files
                        .push(format!("{}/{name}", segment::DIR));
                }
                // Ignore unrelated files such as `lost+found`.
                None => {}
            }
        }
        scan.spares.sort_unstable();
        Ok(scan)
    }

    /// Checks that all segments belong to this replica and have their full length.
    fn check_files(&mut self) -> Result<(), OpenError> {
        self.check_size()?;
        let starts: Vec<u64> = self.files.keys().copied().collect();
        for start in starts {
            if self.is_foreign(start)? {
                return Err(OpenError::OtherReplica {
                    path: segment::segment_path(start),
                });
            }
            let path = segment::segment_path(start);
            let file = self.file(start)?;
            let len = file.len().map_err(io_error("measure", &path))?;
            if len != self.config.segment_bytes || start % self.config.segment_bytes != 0 {
                return Err(quarantine_error(
                    start,
                    // A single truncated segment cannot be distinguished from a changed setting.
                    format!(
                        "{path} has {len} bytes, not {}; if --segment-bytes was changed, set it \
                         back",
                        self.config.segment_bytes
                    ),
                ));
            }
        }
        Ok(())
    }

    /// Detects a changed segment size. If all files have the same unexpected size, the setting is
    /// wrong and the log is not damaged.
    fn check_size(&self) -> Result<(), OpenError> {
        let segments = self.files.iter().map(|(start, file)| {
            let path = segment::segment_path(*start);
            file.len().map_err(io_error("measure", &path))
        });
        let spares = self.spares.iter().map(|number| {
            let path = segment::spare_path(*number);
            self.disk
                .open(&path)
                .and_then(|file| file.len())
                .map_err(io_error("measure", &path))
        });
        let mut sizes = segments.chain(spares);
        let configured = self.config.segment_bytes;
        let found = sizes.next().transpose()?.unwrap_or(configured);
        if found == configured {
            return Ok(());
        }
        let others = sizes.collect::<Result<Vec<_>, _>>()?;
        // A single file may have been truncated, but then a new log has lost nothing.
        let is_setting = if others.is_empty() {
            found > block::ALIGN_LSN && self.is_new()?
        } else {
            others.iter().all(|other| *other == found)
        };
        if is_setting {
            Err(OpenError::SegmentBytes { found, configured })
        } else {
            Ok(())
        }
    }

    /// Returns whether the log has only its first block, as after `pyramid recover`.
    fn is_new(&self) -> Result<bool, OpenError> {
        let names = self
            .disk
            .list(segment::DIR)
            .map_err(io_error("list", segment::DIR))?;
        Ok(!segment::is_used(self.disk, &names).map_err(io_error("read", segment::DIR))?)
    }

    /// Returns the head in the first frame of a segment, if it is intact.
    fn segment_head(&self, start: u64) -> Result<Option<SegmentHead>, OpenError> {
        let head_len = block::HEADER_LEN + frame::HEADER_LEN + SegmentHead::LEN;
        let bytes = self.read(start, head_len as u64)?;
        let Some(mut head) = bytes.get(block::HEADER_LEN..).map(Bytes::copy_from_slice) else {
            return Ok(None);
        };
        let Ok(Frame::SegmentHead(head)) = Frame::decode(&mut head) else {
            return Ok(None);
        };
        Ok(Some(head))
    }

    /// Returns whether a segment starts with a valid block that carries a different identity.
    fn is_foreign(&self, start: u64) -> Result<bool, OpenError> {
        let Some(head) = self.segment_head(start)? else {
            return Ok(false);
        };
        let bytes = self.read(start, block::HEADER_LEN as u64)?;
        let own_seed = block::seed(&head.identity.wal_id);
        let is_valid = BlockHeader::decode(&bytes, own_seed, start).is_some();
        Ok(is_valid && head.identity != *self.identity)
    }

    /// Replays all valid blocks, and returns the first position without one.
    fn replay_blocks(&mut self, from: u64) -> Result<u64, OpenError> {
        let mut at = from;
        loop {
            if let Some((block, frames)) = self.block_at(at)? {
                at += block.checked.header.block_len();
                self.replay_block(block, frames)?;
                continue;
            }
            let next = self.segment_start(at) + self.config.segment_bytes;
            if at == self.segment_start(at) || !self.segment_continues_chain(next)? {
                return Ok(at);
            }
            at = next;
        }
    }

    /// Returns whether a segment starts with a valid header that continues the chain.
    fn segment_continues_chain(&self, start: u64) -> Result<bool, OpenError> {
        if !self.files.contains_key(&start) {
            return Ok(false);
        }
        Ok(self
            .header_at(start)?
            .is_some_and(|checked| self.header_continues_chain(&checked)))
    }

    fn header_continues_chain(&self, checked: &CheckedHeader) -> bool {
        let header = &checked.header;
        let follows = match &self.last {
            Some(ScannedBlock { checked: last, .. }) => {
                header.prev_header_crc == last.header_crc
                    && header.open_count >= last.header.open_count
            }
            // Only the very first block of a log is known to have no predecessor.
            None => header.lsn != 0 || header.prev_header_crc == 0,
        };
        let start = self.segment_start(header.lsn);
        follows
            && header.durable_lsn <= header.lsn
            && header.is_first() == (header.lsn == start)
            && header.lsn + header.block_len() <= start + self.config.segment_bytes
    }

    fn header_at(&self, at: u64) -> Result<Option<CheckedHeader>, OpenError> {
        let bytes = self.read(at, block::HEADER_LEN as u64)?;
        Ok(BlockHeader::decode(&bytes, self.seed, at))
    }

    /// Returns the valid block at a position, if there is one.
    fn block_at(&self, at: u64) -> Result<Option<(ScannedBlock, Vec<Frame>)>, OpenError> {
        if !self.files.contains_key(&self.segment_start(at)) {
            return Ok(None);
        }
        let Some(checked) = self
            .header_at(at)?
            .filter(|checked| self.header_continues_chain(checked))
        else {
            return Ok(None);
        };
        if checked.header.has_unknown_flags() {
            return Err(OpenError::Unsupported { at_lsn: at });
        }
        let len = block::HEADER_LEN as u64 + u64::from(checked.header.body_len);
        let bytes = self.read(at, len)?;
        let body = bytes.slice(block::HEADER_LEN.min(bytes.len())..);
        match block::decode_body(&checked.header, body) {
            Ok(frames) => Ok(Some((ScannedBlock { checked, bytes }, frames))),
            Err(frame::DecodeError::Incomplete | frame::DecodeError::Damaged) => Ok(None),
            Err(frame::DecodeError::Unknown { .. }) => Err(OpenError::Unsupported { at_lsn: at }),
        }
    }

    fn replay_block(&mut self, block: ScannedBlock, frames: Vec<Frame>) -> Result<(), OpenError> {
        let header = block.checked.header;
        let starts_with_head = matches!(frames.first(), Some(Frame::SegmentHead(_)));
        if header.is_first() && !starts_with_head {
            return Err(quarantine_error(
                header.lsn,
                "a segment does not start with a segment head",
            ));
        }
        for (position, frame) in frames.into_iter().enumerate() {
            if let Frame::SegmentHead(head) = &frame
                && head.identity != *self.identity
            {
                let path = segment::segment_path(self.segment_start(header.lsn));
                return Err(OpenError::OtherReplica { path });
            }
            // Only a segment head in the first frame counts, because `mark_verified` can add
            // another one to any block.
            if let Frame::SegmentHead(head) = &frame
                && position == 0
                && self.last.is_none()
                && header.lsn != 0
            {
                let next = self.first_entries.range(header.lsn..).next();
                self.log
                    .start_at(head, next.map(|(_, first)| first.index), &self.before);
            }
            self.report.entries += u64::from(matches!(frame, Frame::Entry(_)));
            self.log.replay(frame).map_err(|_| {
                quarantine_error(header.lsn, "the block contradicts earlier blocks")
            })?;
        }
        if let Some(index) = header.first_index {
            self.log.index_block(
                ScanStart {
                    index,
                    lsn: header.lsn,
                },
                self.config.segment_bytes,
            );
        }
        self.report.blocks += 1;
        self.last = Some(block);
        Ok(())
    }

    fn segment_start(&self, lsn: u64) -> u64 {
        lsn - lsn % self.config.segment_bytes
    }

    fn file(&self, start: u64) -> Result<&Arc<dyn File>, OpenError> {
        self.files
            .get(&start)
            .ok_or_else(|| quarantine_error(start, "a segment is missing"))
    }

    /// Reads `len` bytes, or fewer at the end of the file.
    fn read(&self, at: u64, len: u64) -> Result<Bytes, OpenError> {
        let mut window = self.window.borrow_mut();
        if let Some(bytes) = window.slice(at, len) {
            return Ok(bytes);
        }
        let start = self.segment_start(at);
        let file = self.file(start)?;
        let path = segment::segment_path(start);
        let ahead = READ_BYTES
            .min(start + self.config.segment_bytes - at)
            .max(len);
        let mut bytes = vec![0; usize::try_from(ahead).unwrap_or(usize::MAX)];
        let read = file
            .read_at(&mut bytes, at - start)
            .map_err(io_error("read", &path))?;
        bytes.truncate(read);
        *window = ReadWindow {
            at,
            bytes: bytes.into(),
        };
        let len = usize::try_from(len)
            .unwrap_or(usize::MAX)
            .min(window.bytes.len());
        Ok(window.bytes.slice(..len))
    }

    /// Returns the LSN at which the scan starts.
    ///
    /// Without a checkpoint, this is the oldest segment. With one, it is the last segment that
    /// starts at or before the first entry that the checkpoint lacks. Its head repeats the earlier
    /// state, so earlier segments are read only up to their first entry. No entry is missed, because
    /// an entry is never written before a segment that starts with the same or an earlier index. A
    /// segment with an incomplete first block may be the torn tail, so the scan starts one segment
    /// earlier.
    fn find_start(&mut self, base: Option<&CheckpointBase>) -> Result<u64, OpenError> {
        self.read_heads()?;
        let Some((&oldest, _)) = self.heads.first_key_value() else {
            return Err(quarantine_error(0, "the first segment is missing"));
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
            self.before = self.summarize_skipped(oldest, from, base)?;
        }
        Ok(from)
    }

    /// Summarizes the segments that the scan skips.
    fn summarize_skipped(
        &self,
        oldest: u64,
        from: u64,
        base: Option<&CheckpointBase>,
    ) -> Result<SkippedSegments, OpenError> {
        let mut before = SkippedSegments::default();
        let mut start = oldest;
        while start < from {
            if self.heads.get(&start).copied().flatten().is_none() {
                return Err(quarantine_error(
                    start,
                    "a segment has no valid first header",
                ));
            }
            if let Some(&first) = self.first_entries.get(&start) {
                // After a truncation, a segment can start at a lower index than earlier ones.
                let kept = before
                    .samples
                    .partition_point(|sample| sample.index < first.index);
                before.samples.truncate(kept);
                before.samples.push(first);
            }
            start += self.config.segment_bytes;
        }
        before.terms = base.map(|base| base.terms.clone()).unwrap_or_default();
        // The very first block of a log contains no entry.
        let first = if oldest == 0 {
            before.terms.first().map(|run| run.index)
        } else {
            before.samples.first().map(|sample| sample.index)
        };
        if let Some(index) = first.filter(|_| oldest == 0) {
            before.samples.insert(0, ScanStart { index, lsn: 0 });
        }
        before.first = first;
        Ok(before)
    }

    /// Reads the headers of each segment up to its first entry.
    fn read_heads(&mut self) -> Result<(), OpenError> {
        for &start in self.files.keys() {
            let head = self.header_at(start)?.map(|checked| checked.header);
            self.heads.insert(start, head.filter(BlockHeader::is_first));
            if head.is_some_and(|head| !head.is_used())
                && let Some(head) = self.segment_head(start)?
            {
                self.oldest_indexes.insert(start, head.first_uncommitted());
            }
            // Nothing precedes the first segment, so its first entry decides nothing.
            if start != 0
                && let Some(first) = self.first_entry(start)?
            {
                self.first_entries.insert(start, first);
            }
        }
        Ok(())
    }

    /// Returns the first block with entries in a segment, judging by the headers alone.
    fn first_entry(&self, start: u64) -> Result<Option<ScanStart>, OpenError> {
        let mut lsn = start;
        while lsn < start + self.config.segment_bytes
            && let Some(checked) = self.header_at(lsn)?
        {
            if let Some(index) = checked.header.first_index {
                return Ok(Some(ScanStart { index, lsn }));
            }
            lsn += checked.header.block_len();
        }
        Ok(None)
    }

    /// Returns the unused LSNs of the older of two segments, if a scrub has closed it early. They
    /// alone could fill a small budget. A longer log is not searched, which would slow its start.
    ///
    /// The start may not need that segment, so damage in it is not an error here.
    fn skipped_lsns(&self, segments: &[Segment]) -> Option<Range<u64>> {
        let [older, newer] = segments else {
            return None;
        };
        let next = self.heads.get(&newer.start_lsn).copied().flatten()?;
        let mut lsn = older.start_lsn;
        // A segment that had no space for the next block was not closed early.
        let has_space = |lsn: u64| lsn + next.block_len() <= next.lsn;
        while has_space(lsn) {
            let checked = self.header_at(lsn).ok()??;
            lsn += checked.header.block_len();
            if checked.header_crc == next.prev_header_crc {
                break;
            }
        }
        has_space(lsn).then_some(lsn..next.lsn)
    }

    /// Checks that leading segments are missing only if all of their entries were purged.
    fn check_oldest(&self) -> Result<(), OpenError> {
        let oldest = self.heads.keys().next().copied().unwrap_or(0);
        let first = self.first_entries.values().map(|first| first.index).min();
        let next = self
            .log
            .purged
            .map(|purged| purged.upto.index.saturating_add(1));
        if oldest == 0 || next.is_some_and(|next| first.is_some_and(|first| first <= next)) {
            return Ok(());
        }
        Err(quarantine_error(0, "the first segment is missing"))
    }

    /// Returns the active segments, oldest first, for a log that ends at `position`.
    fn segments(&self, position: u64) -> Vec<Segment> {
        let files = self.files.keys();
        files
            .map(|&start_lsn| {
                let first = self
                    .first_entries
                    .get(&start_lsn)
                    .filter(|first| first.lsn < position);
                Segment {
                    start_lsn,
                    first_index: first.map(|first| first.index),
                }
            })
            .collect()
    }

    /// Inspects everything after the last valid block. Returns the end of a torn tail if there is
    /// one, and fails if acknowledged data is damaged.
    fn inspect_tail(&mut self, x: u64) -> Result<Option<u64>, OpenError> {
        let mut end = None;
        let starts: Vec<u64> = self.files.keys().copied().collect();
        for start in starts {
            let segment_end = start + self.config.segment_bytes;
            let is_recycled = self.is_recycled(start)?;
            let mut at = start.max(x);
            while at < segment_end {
                let bytes = self.read(at, READ_BYTES.min(segment_end - at))?;
                let headers_end = self.find_later_blocks(&bytes, at, x)?;
                if headers_end.is_some() {
                    self.written_after_end.insert(start);
                }
                // A recycled file contains stale data, so only valid headers are evidence.
                let written_end = if is_recycled {
                    headers_end
                } else {
                    len_without_zeros(&bytes).map(|len| at + len)
                };
                end = written_end.or(end);
                at += READ_BYTES;
            }
        }
        Ok(end)
    }

    /// Returns whether the file was recycled. Its first header records this. If the crash preceded
    /// the first block, the file still starts with a header of the old segment.
    fn is_recycled(&self, start: u64) -> Result<bool, OpenError> {
        if let Some(head) = self.heads.get(&start).copied().flatten() {
            return Ok(head.is_used());
        }
        let bytes = self.read(start, block::HEADER_LEN as u64)?;
        Ok(BlockHeader::decode_anywhere(&bytes, self.seed).is_some())
    }

    /// Returns the end of the last page in `bytes` that starts with a header for its own LSN.
    fn find_later_blocks(&self, bytes: &Bytes, at: u64, x: u64) -> Result<Option<u64>, OpenError> {
        let mut lsn = at;
        let mut end = None;
        for head in bytes.chunks(block::ALIGN) {
            match BlockHeader::decode(head, self.seed, lsn) {
                Some(later) if later.header.durable_lsn > x => {
                    return Err(quarantine_error(
                        x,
                        format!(
                            "the later block at byte {lsn} shows that the damaged data had been \
                             flushed"
                        ),
                    ));
                }
                Some(_) => end = Some(lsn + block::ALIGN_LSN),
                None => {}
            }
            lsn += block::ALIGN_LSN;
        }
        Ok(end)
    }

    /// Prepares the log for writing at `position`. The changes are durable on return.
    fn repair(
        &mut self,
        position: u64,
        last: &ScannedBlock,
        torn: Option<TornTail>,
    ) -> Result<(), OpenError> {
        // Remove the leftovers first, because that can yield spares, which the loop may remove to
        // free space.
        self.remove_leftovers(position)?;
        loop {
            let torn_end = torn.map_or(position, |torn| position + torn.truncated_bytes);
            let written = self
                .zero_range(position, torn_end)
                .and_then(|()| self.rewrite(last));
            // Overwrites need free space on copy-on-write file systems.
            let is_full =
                matches!(&written, Err(OpenError::Io { source, .. }) if disk::is_full(source));
            let Some(number) = self.spares.pop_if(|_| is_full) else {
                return written;
            };
            let path = segment::spare_path(number);
            self.disk.remove(&path).map_err(io_error("remove", &path))?;
            // The removal is not synced, so the age of the files is unknown until a later one is.
            self.oldest_indexes.clear();
        }
    }

    /// Makes the last valid block durable.
    fn rewrite(&self, last: &ScannedBlock) -> Result<(), OpenError> {
        let start = self.segment_start(last.checked.header.lsn);
        let path = segment::segment_path(start);
        let file = self.file(start)?;
        file.write_at(&last.bytes, last.checked.header.lsn - start)
            .map_err(io_error("write", &path))?;
        file.sync().map_err(io_error("sync", &path))
    }

    /// Zeroes the torn tail within its segment, so that its headers become invalid and the next
    /// startup finds a clean end.
    fn zero_range(&self, from: u64, to: u64) -> Result<(), OpenError> {
        if from == to {
            return Ok(());
        }
        let start = self.segment_start(from);
        // A position at the very end of the last segment has no file yet.
        let Some(file) = self.files.get(&start) else {
            return Ok(());
        };
        let path = segment::segment_path(start);
        let end = to.min(start + self.config.segment_bytes);
        let mut at = from;
        while at < end {
            let len = usize::try_from(READ_BYTES.min(end - at)).unwrap_or(0);
            file.write_at(&vec![0; len], at - start)
                .map_err(io_error("write", &path))?;
            at += READ_BYTES;
        }
        file.sync().map_err(io_error("sync", &path))
    }

    /// Removes unfinished files, and segments after `position` that contain part of a block.
    ///
    /// An empty segment becomes a spare again, because a full disk might have no space for a new
    /// one. For the same reason, a segment at exactly `position` is kept if it contains a block.
    fn remove_leftovers(&mut self, position: u64) -> Result<(), OpenError> {
        let has_block = self.written_after_end.contains(&position);
        let later = self.files.split_off(&(position + u64::from(has_block)));
        for start in later.into_keys() {
            let path = segment::segment_path(start);
            if self.written_after_end.contains(&start) {
                self.unfinished_files.push(path);
                continue;
            }
            let number = self.spares.last().map_or(0, |last| last + 1);
            let spare = segment::spare_path(number);
            self.disk
                .rename(&path, &spare)
                .map_err(io_error("rename", &path))?;
            self.spares.push(number);
        }
        for path in std::mem::take(&mut self.unfinished_files) {
            self.disk.remove(&path).map_err(io_error("remove", &path))?;
        }
        // The sync covers these removals, and any changes that the previous process left pending.
        self.disk
            .sync_dir(segment::DIR)
            .map_err(io_error("sync", segment::DIR))
    }
}

/// Returns the length up to the last non-zero byte, or `None` if all bytes are zero.
fn len_without_zeros(bytes: &[u8]) -> Option<u64> {
    // Check whole pages first, because most of a segment is zeros. Compare 16 bytes at a time,
    // because musl's `memcmp` works byte by byte.
    let is_zero = |piece: &[u8]| {
        let (words, end) = piece.as_chunks::<16>();
        words.iter().all(|word| *word == [0; 16]) && end.iter().all(|byte| *byte == 0)
    };
    let last = bytes
        .chunks(block::ALIGN)
        .rposition(|piece| !is_zero(piece))?
        * block::ALIGN;
    let within = bytes
        .get(last..)?
        .iter()
        .take(block::ALIGN)
        .rposition(|byte| *byte != 0)?;
    u64::try_from(last + within + 1).ok()
}

/// A read-ahead buffer, which avoids one system call for each of many small blocks.
#[derive(Debug, Default)]
struct ReadWindow {
    at: u64,
    bytes: Bytes,
}

impl ReadWindow {
    fn slice(&self, at: u64, len: u64) -> Option<Bytes> {
        let from = usize::try_from(at.checked_sub(self.at)?).ok()?;
        let to = from.checked_add(usize::try_from(len).ok()?)?;
        (to <= self.bytes.len()).then(|| self.bytes.slice(from..to))
    }
}

fn quarantine_error(at_lsn: u64, what: impl Into<String>) -> OpenError {
    OpenError::Quarantined {
        at_lsn,
        what: what.into(),
    }
}

fn io_error(action: &'static str, path: &str) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_owned();
    move |source| OpenError::Io {
        action,
        path,
        source,
    }
}
