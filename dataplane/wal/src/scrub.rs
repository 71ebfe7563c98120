//! Tracks which files may still hold bytes of old entries, so that an erasure can remove them.
//!
//! A purge alone removes no bytes from the newest segment, from a spare, or from the tail of a
//! recycled segment. While a target index is set, a file that may hold an entry up to it is *stale*.
//! A stale segment is removed after its purge instead of being recycled, a stale spare is replaced,
//! and the newest segment is closed early if it is stale.
//!
//! A file is dated by the first uncommitted index at its first write, not by its first entry. A
//! deposed leader may have stored a copy of a record at any higher index, and truncated it since.

use std::collections::BTreeMap;
use std::ops::Range;

/// A file that may hold entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LogFile {
    /// The segment with this start LSN.
    Segment(u64),
    /// The spare with this number.
    Spare(u64),
}

/// The ages of the log's files, and the target of the scrub. It performs no I/O.
#[derive(Debug, Default)]
pub(crate) struct Scrub {
    /// The index up to which no entry may remain in a file.
    pub(crate) target: Option<u64>,
    /// The unused LSNs of the last segment that was closed early.
    pub(crate) skipped: Range<u64>,
    /// The lowest index that each file may hold, or 0 if that is unknown. A file is listed from its
    /// first write until its removal is durable.
    files: BTreeMap<LogFile, u64>,
    /// The files that were removed since the last sync of the directory.
    removed: Vec<LogFile>,
    /// The minimum of `files`.
    oldest_index: u64,
}

impl Scrub {
    /// Records the lowest index that each of these existing files may hold.
    pub(crate) fn date(&mut self, files: impl IntoIterator<Item = (LogFile, u64)>) {
        self.files.extend(files);
        self.update_oldest();
    }

    fn update_oldest(&mut self) {
        self.oldest_index = self.files.values().copied().min().unwrap_or(0);
    }

    /// Returns the index below which no file holds a byte of an entry.
    pub(crate) fn oldest_index(&self) -> u64 {
        self.oldest_index
    }

    /// Returns whether any file is stale.
    pub(crate) fn is_pending(&self) -> bool {
        Some(self.oldest_index) <= self.target
    }

    pub(crate) fn is_stale(&self, file: LogFile) -> bool {
        self.files
            .get(&file)
            .is_some_and(|oldest| Some(*oldest) <= self.target)
    }

    /// Returns the number of a stale spare, which may have been discarded without a sync.
    pub(crate) fn stale_spare(&self) -> Option<u64> {
        let mut spares = self.files.range(LogFile::Spare(0)..);
        match spares.find(|(_, oldest)| Some(**oldest) <= self.target)?.0 {
            LogFile::Spare(number) => Some(*number),
            LogFile::Segment(_) => None,
        }
    }

    /// Records that a spare becomes the segment at `start_lsn`.
    pub(crate) fn start_segment(&mut self, spare: u64, start_lsn: u64, first_uncommitted: u64) {
        let inherited = self.files.remove(&LogFile::Spare(spare));
        self.date([(
            LogFile::Segment(start_lsn),
            inherited.unwrap_or(first_uncommitted),
        )]);
    }

    /// Records that the segment at `start_lsn` has become a spare.
    pub(crate) fn recycle(&mut self, start_lsn: u64, spare: u64) {
        let oldest = self.files.remove(&LogFile::Segment(start_lsn));
        self.files
            .insert(LogFile::Spare(spare), oldest.unwrap_or(0));
    }

    /// Records that a file was removed. A power cut can bring it back until [`Self::on_dir_synced`].
    pub(crate) fn remove(&mut self, file: LogFile) {
        self.removed.push(file);
    }

    /// Records that all removals are durable.
    pub(crate) fn on_dir_synced(&mut self) {
        for file in self.removed.drain(..) {
            self.files.remove(&file);
        }
        self.update_oldest();
    }
}
