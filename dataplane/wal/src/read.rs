//! Reads entries from the cache, or from the segments if they were evicted.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::Mutex;
use pyramid_protocol::LogId;

use crate::block::{self, BlockHeader, CheckedHeader, HEADER_LEN};
use crate::driver::WalShared;
use crate::frame::Frame;
use crate::log::LogicalLog;
use crate::segment;
use crate::types::LogEntry;

/// The maximum number of entries that a size-limited read takes from segments.
const LIMITED_ENTRIES_MAX: usize = 4096;

/// The reason why an entry cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The entry was truncated, or was purged during the read. The caller may retry.
    #[error("entry {index} was removed from the log")]
    Moved { index: u64 },

    /// The block that contains the entry, or one that leads to it, is damaged.
    #[error("the block at byte {lsn} of the log is damaged")]
    Damaged { lsn: u64 },

    /// A disk read failed.
    #[error("read {path}")]
    Io { path: String, source: io::Error },
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> Self {
        let kind = match &error {
            ReadError::Moved { .. } => io::ErrorKind::NotFound,
            ReadError::Damaged { .. } => io::ErrorKind::InvalidData,
            ReadError::Io { source, .. } => source.kind(),
        };
        Self::new(kind, error)
    }
}

/// The position at which the last read ended, so that a sequential read can continue there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResumePoint {
    /// The index of the next entry.
    index: u64,
    /// The LSN of a block at or before that entry and all later ones.
    lsn: u64,
}

/// The information that a read collects while it holds the log's lock.
struct ReadPlan {
    /// The entries to read from segments, starting at `start_lsn`.
    stored: Vec<LogId>,
    start_lsn: u64,
    /// The cached entries that follow them.
    cached: Vec<LogEntry>,
}

pub(crate) fn entries(
    shared: &WalShared,
    resume_point: &Mutex<Option<ResumePoint>>,
    range: Range<u64>,
    max_bytes: Option<u64>,
) -> Result<Vec<LogEntry>, ReadError> {
    let at = *resume_point.lock();
    let plan = plan(&shared.inner.lock().log, at, range, max_bytes);
    let max_bytes = max_bytes.unwrap_or(u64::MAX);
    let mut scan = BlockScan {
        shared,
        lsn: plan.start_lsn,
        max_bytes,
        read_bytes: 0,
    };
    let mut entries = scan.entries(&plan.stored)?;
    if entries.len() < plan.stored.len() {
        // The size limit was reached.
        save_resume_point(resume_point, &entries, scan.lsn);
        return Ok(entries);
    }
    if !entries.is_empty() {
        save_resume_point(resume_point, &entries, scan.lsn);
    }
    for entry in plan.cached {
        scan.read_bytes = scan.read_bytes.saturating_add(entry.payload_bytes());
        if scan.read_bytes > max_bytes && !entries.is_empty() {
            break;
        }
        entries.push(entry);
    }
    Ok(entries)
}

fn save_resume_point(resume_point: &Mutex<Option<ResumePoint>>, entries: &[LogEntry], lsn: u64) {
    if let Some(last) = entries.last() {
        let next = ResumePoint {
            index: last.id.index + 1,
            lsn,
        };
        *resume_point.lock() = Some(next);
    }
}

fn plan(
    log: &LogicalLog,
    resume_point: Option<ResumePoint>,
    range: Range<u64>,
    max_bytes: Option<u64>,
) -> ReadPlan {
    let available = log.indexes();
    let range = range.start.max(available.start)..range.end.min(available.end);
    let mut plan = ReadPlan {
        stored: Vec::new(),
        start_lsn: 0,
        cached: Vec::new(),
    };
    let mut bytes = 0u64;
    for index in range.clone() {
        let Some(entry) = log.cached(index) else {
            if max_bytes.is_some() && plan.stored.len() == LIMITED_ENTRIES_MAX {
                break;
            }
            plan.stored.extend(log.id_at(index));
            continue;
        };
        if max_bytes.is_some_and(|max| bytes > max) {
            break;
        }
        bytes = bytes.saturating_add(entry.payload_bytes());
        plan.cached.push(entry.clone());
    }
    let sample = log
        .sample_before(range.start)
        .map_or(0, |sample| sample.lsn);
    let resume_point = resume_point
        .filter(|resume_point| resume_point.index <= range.start)
        .map_or(0, |at| at.lsn);
    plan.start_lsn = sample.max(resume_point);
    plan
}

/// Scans the segments block by block.
struct BlockScan<'a> {
    shared: &'a WalShared,
    /// The LSN of the last block whose header was read.
    lsn: u64,
    max_bytes: u64,
    read_bytes: u64,
}

impl BlockScan<'_> {
    /// Reads the wanted entries, or a prefix of them that fits the size limit.
    fn entries(&mut self, wanted: &[LogId]) -> Result<Vec<LogEntry>, ReadError> {
        let mut found = Vec::with_capacity(wanted.len());
        let mut at = self.lsn;
        // An invalid header looks like the end of a segment, until an entry turns out to be missing.
        let mut invalid_at = None;
        while let Some(missing) = wanted.get(found.len()) {
            let moved = ReadError::Moved {
                index: missing.index,
            };
            let checked = self.shared.header_at(at)?;
            if self.shared.is_purged(at) {
                return Err(moved);
            }
            let Some(checked) = checked else {
                let lsn = *invalid_at.get_or_insert(at);
                at = match self.next_segment(at) {
                    Some(next) => next,
                    None if self.shared.is_purged(at) || self.is_truncated(*missing) => {
                        return Err(moved);
                    }
                    None => return Err(ReadError::Damaged { lsn }),
                };
                continue;
            };
            self.lsn = at;
            let next = at + checked.header.block_len();
            if checked.header.first_index.is_some()
                && !self.starts_at_or_before(next, missing.index)?
            {
                // If only a part of the block were returned, the next read would repeat it.
                let read_bytes = self
                    .read_bytes
                    .saturating_add(u64::from(checked.header.body_len));
                if read_bytes > self.max_bytes && !found.is_empty() {
                    return Ok(found);
                }
                let frames = match self.frames(&checked) {
                    Err(_) if self.shared.is_purged(at) => return Err(moved),
                    frames => frames?,
                };
                for frame in frames {
                    let Frame::Entry(entry) = frame else { continue };
                    if wanted.get(found.len()) != Some(&entry.id) {
                        continue;
                    }
                    self.read_bytes = self.read_bytes.saturating_add(entry.payload_bytes());
                    if self.read_bytes > self.max_bytes && !found.is_empty() {
                        return Ok(found);
                    }
                    found.push(entry);
                    invalid_at = None;
                }
            }
            at = next;
        }
        Ok(found)
    }

    /// Returns whether the block at `at` starts at or before `index`, so that earlier blocks can be
    /// skipped.
    fn starts_at_or_before(&self, at: u64, index: u64) -> Result<bool, ReadError> {
        let first_index = self
            .shared
            .header_at(at)?
            .and_then(|checked| checked.header.first_index);
        Ok(first_index.is_some_and(|first_index| first_index <= index))
    }

    /// Returns the start of the segment after the one that contains `at`, if it exists.
    fn next_segment(&self, at: u64) -> Option<u64> {
        let next = self.shared.segment_start(at) + self.shared.config.segment_bytes;
        // A missing block at the start of a segment is not a legitimate gap.
        (at != self.shared.segment_start(at) && self.shared.file(next).is_some()).then_some(next)
    }

    /// Returns whether the entry was truncated after the read was planned. The scan then skips its
    /// block in favour of the one that replaces it.
    fn is_truncated(&self, id: LogId) -> bool {
        self.shared.inner.lock().log.id_at(id.index) != Some(id)
    }

    fn frames(&self, checked: &CheckedHeader) -> Result<Vec<Frame>, ReadError> {
        let lsn = checked.header.lsn;
        let body_len = usize::try_from(checked.header.body_len).unwrap_or(usize::MAX);
        let mut bytes = self.shared.read(lsn, HEADER_LEN + body_len)?;
        let body = bytes.split_off(HEADER_LEN.min(bytes.len()));
        block::decode_body(&checked.header, body).map_err(|_| ReadError::Damaged { lsn })
    }
}

impl WalShared {
    /// Returns whether the segment was purged, in which case its file may have been recycled.
    pub(crate) fn is_purged(&self, lsn: u64) -> bool {
        self.file(self.segment_start(lsn)).is_none()
    }

    fn segment_start(&self, lsn: u64) -> u64 {
        lsn - lsn % self.config.segment_bytes
    }

    pub(crate) fn header_at(&self, at: u64) -> Result<Option<CheckedHeader>, ReadError> {
        let bytes = self.read(at, HEADER_LEN)?;
        Ok(BlockHeader::decode(&bytes, self.seed, at))
    }

    /// Reads `len` bytes, or fewer at the end of the file.
    pub(crate) fn read(&self, at: u64, len: usize) -> Result<Bytes, ReadError> {
        let start = self.segment_start(at);
        let Some(file) = self.file(start) else {
            return Ok(Bytes::new());
        };
        let mut bytes = vec![0; len];
        let read = file
            .read_at(&mut bytes, at - start)
            .map_err(|source| ReadError::Io {
                path: segment::segment_path(start),
                source,
            })?;
        bytes.truncate(read);
        Ok(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::Config;
    use crate::disk::Disk;
    use crate::disk::sim::SimDisk;

    #[test]
    fn missing_entry_is_damage_unless_it_was_truncated() {
        let mut log = LogicalLog::new(0);
        log.push(
            LogEntry {
                id: LogId { term: 2, index: 1 },
                payload: Bytes::new(),
            },
            1,
        );
        let files = BTreeMap::from([(0, SimDisk::new().create("segment").unwrap())]);
        let shared = WalShared::new(Config::new(1 << 20, 0), 0, log, files);
        let scan = |term| {
            let mut scan = BlockScan {
                shared: &shared,
                lsn: 0,
                max_bytes: 1,
                read_bytes: 0,
            };
            scan.entries(&[LogId { term, index: 1 }]).unwrap_err()
        };
        assert!(matches!(scan(2), ReadError::Damaged { lsn: 0 }));
        assert!(matches!(scan(1), ReadError::Moved { index: 1 }));
    }

    #[test]
    fn read_continues_from_the_resume_point() {
        let mut log = LogicalLog::new(0);
        for index in 1..=9 {
            let id = LogId { term: 1, index };
            log.push(
                LogEntry {
                    id,
                    payload: Bytes::from_static(b"x"),
                },
                index,
            );
        }
        log.flushed(9);
        let start_lsn = |index| {
            let resume_point = ResumePoint { index, lsn: 4096 };
            plan(&log, Some(resume_point), 7..8, None).start_lsn
        };
        assert_eq!([2, 7, 8].map(start_lsn), [4096, 4096, 0]);
    }
}
