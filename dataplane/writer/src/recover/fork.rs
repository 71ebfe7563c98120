//! Finds where the log of a refused single replica leaves the history in the bucket.
//!
//! Two copies of a volume count the same terms, so the name of an object does not show which of them
//! wrote it. The entries are compared instead. The search starts at the replica's newest snapshot,
//! which every later owner has too, because it would have been refused without it.
//!
//! Another Writer may have given the offsets after the fork to other records, whether or not it has
//! archived them. Only the records before the fork are therefore safe.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use pyramid_protocol::StreamId;
use pyramid_state::entry::Entry;
use pyramid_storage::ObjectKey;
use pyramid_wal::{LogEntry, Wal};
use tokio::sync::watch;

use super::scan::{ArchiveReader, BucketScanner, ReadArchive};
use super::types::{self, RecoveryProgress};
use crate::objects::archive::log_listing::{self, Directory};
use crate::objects::archive::{self, EntryDigest};
use crate::objects::store::ChunkStore;

/// The maximum bytes of entries that are read at a time.
pub(super) const READ_BYTES_MAX: u64 = 8 << 20;

/// The side of the comparison that could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Log(#[from] io::Error),
    #[error(transparent)]
    Bucket(#[from] types::Error),
}

/// The end of what a log shares with the bucket.
pub(super) struct Fork {
    /// The log index from which the new epoch must archive the log. A recovery then ignores the
    /// objects of the other history.
    pub(super) archive_from: u64,
    /// The number of records of each stream after the fork, including those of refused appends.
    pub(super) later_records: BTreeMap<StreamId, u64>,
    /// The first archive object that is not a part of the log.
    pub(super) other_archive: Option<ObjectKey>,
    /// The snapshots of the other history.
    pub(super) other_snapshots: Vec<ObjectKey>,
    /// The later snapshots whose names do not authenticate. Another key file may accept them.
    pub(super) unauthentic_snapshots: Vec<ObjectKey>,
}

impl Fork {
    /// Compares the entries `indexes` of the log with the archive of `epochs`, which ends with the
    /// epoch of the log.
    pub(super) async fn find(
        chunks: &ChunkStore,
        wal: &Wal,
        epochs: &[u64],
        indexes: Range<u64>,
    ) -> Result<Self, Error> {
        let listed = log_listing::archive_of(chunks, epochs, log_listing::START)
            .await
            .map_err(types::Error::Store)?;
        let objects = archive::objects_to_replay(&listed, 0..u64::MAX, indexes.start);
        let progress = watch::Sender::new(RecoveryProgress::default());
        let scanner = BucketScanner::new(chunks.clone(), progress);
        let mut reader = ArchiveReader::new(&scanner, objects);
        let mut shared_end = indexes.start;
        let mut gap = None;
        let mut other = None;
        while let Some(ReadArchive {
            listed,
            key,
            opened,
        }) = reader.next().await?
        {
            let first = listed.name.first.max(indexes.start);
            let end = listed.name.last + 1;
            // An unfinished upload leaves a gap. Histories never join again, so a matching object
            // after it shows that the entries in between are shared too.
            let is_after_gap = first > shared_end;
            gap = gap.or(is_after_gap.then_some(shared_end));
            let entries = opened.map(|archive| archive.entries).unwrap_or_default();
            let archived: Vec<_> = entries
                .into_iter()
                .filter(|entry| entry.id.index >= first)
                .map(|entry| archive::digest(entry.id.term, &entry.head))
                .collect();
            let wal = wal.clone();
            let range = first..end.min(indexes.end);
            let own = chunks.threads.spawn_blocking(move || digests(&wal, range));
            let own = own.await.map_err(io::Error::other)??;
            let same = archived
                .iter()
                .zip(&own)
                .take_while(|(a, b)| a == b)
                .count() as u64;
            if first + same < end {
                shared_end = if is_after_gap {
                    shared_end
                } else {
                    first + same
                };
                other = Some((first, key));
                break;
            }
            shared_end = shared_end.max(end);
        }
        let (other_from, other_archive) = other.unzip();
        let archive_from = gap.or(other_from).unwrap_or(shared_end);
        let wal = wal.clone();
        let range = shared_end..indexes.end;
        let counting = chunks
            .threads
            .spawn_blocking(move || count_records(&wal, range));
        let later_records = counting.await.map_err(io::Error::other)??;
        let epoch = epochs.last().copied().unwrap_or(0);
        let range = (epoch, archive_from)..(epoch, u64::MAX);
        let later = log_listing::objects_in(chunks, Directory::Snapshots, range);
        let later = later.await.map_err(types::Error::Store)?;
        let other_snapshots = later
            .snapshots
            .iter()
            .map(|(name, _)| scanner.snapshot_key(name))
            .collect();
        Ok(Self {
            archive_from,
            later_records,
            other_archive,
            other_snapshots,
            unauthentic_snapshots: later.unauthentic.into_iter().map(|it| it.key).collect(),
        })
    }
}

fn digests(wal: &Wal, range: Range<u64>) -> io::Result<Vec<EntryDigest>> {
    let mut digests = Vec::new();
    visit(wal, range, |entry| {
        digests.push(archive::digest(entry.id.term, &entry.payload));
        Ok(())
    })?;
    Ok(digests)
}

fn count_records(wal: &Wal, range: Range<u64>) -> io::Result<BTreeMap<StreamId, u64>> {
    let mut counts = BTreeMap::<StreamId, u64>::new();
    visit(wal, range, |entry| {
        let entry = Entry::decode_up_to(&entry.payload, u32::MAX).map_err(io::Error::other)?;
        if let Entry::Batch { ops, .. } = entry {
            for op in ops {
                *counts.entry(op.stream_id).or_default() += u64::from(op.record_count);
            }
        }
        Ok(())
    })?;
    Ok(counts)
}

/// Passes each entry of `range` to `visitor`. This call blocks.
pub(super) fn visit(
    wal: &Wal,
    mut range: Range<u64>,
    mut visitor: impl FnMut(&LogEntry) -> io::Result<()>,
) -> io::Result<()> {
    while !range.is_empty() {
        let entries = wal.entries(range.clone(), Some(READ_BYTES_MAX))?;
        let Some(last) = entries.last() else {
            return Err(io::Error::other(format!(
                "log index {} is missing",
                range.start
            )));
        };
        range.start = last.id.index + 1;
        entries.iter().try_for_each(&mut visitor)?;
    }
    Ok(())
}
