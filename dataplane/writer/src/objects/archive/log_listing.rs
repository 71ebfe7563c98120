//! Lists the snapshots and archive objects near a position in the log.
//!
//! A copy of the bucket that gets no deletions holds millions of older ones, and a store lists only
//! forwards. [`seek`] therefore finds the start of a listing by bisection.

use std::collections::BTreeSet;
use std::ops::Range;

use pyramid_storage::object_names::{ArchiveName, SnapshotName};
use pyramid_storage::object_store::{Error, ListedObject};
use pyramid_storage::{ObjectKey, ObjectNames};

use crate::objects::archive::ListedArchive;
use crate::objects::store::ChunkStore;
use crate::objects::store::retry::ListPaginator;

/// An epoch and a log index, by which snapshots and archive objects are sorted.
pub(crate) type LogPosition = (u64, u64);

pub(crate) const START: LogPosition = (0, 0);
/// The highest position whose name sorts correctly: an epoch has 16 digits.
pub(crate) const END: LogPosition = (9_999_999_999_999_999, u64::MAX);

/// A listing starts at least this many objects before the position that it is for. An archive object
/// is named after its first entry, and a snapshot may be unusable.
pub(crate) const LOOKBACK_OBJECTS_MIN: usize = 100;

/// Lists about one page of the snapshots before `end`, oldest first and with their lengths. Also
/// returns the position from which the list is complete.
pub(crate) async fn snapshots_before(
    chunks: &ChunkStore,
    end: LogPosition,
) -> Result<(Vec<(SnapshotName, u64)>, LogPosition), Error> {
    let from = seek(chunks, Directory::Snapshots, end).await?;
    Ok((snapshots_in(chunks, from..end).await?, from))
}

/// Lists the snapshots in `range`, oldest first and with their lengths.
pub(crate) async fn snapshots_in(
    chunks: &ChunkStore,
    range: Range<LogPosition>,
) -> Result<Vec<(SnapshotName, u64)>, Error> {
    let listed = list(chunks, Directory::Snapshots, range).await?;
    let parse = |it: &ListedObject| Some((chunks.names.parse_snapshot(&it.key)?, it.len));
    Ok(listed.iter().filter_map(parse).collect())
}

/// Returns a position from which a listing of the archive has the entry at `position`.
pub(crate) async fn archive_start(
    chunks: &ChunkStore,
    position: LogPosition,
) -> Result<LogPosition, Error> {
    seek(chunks, Directory::Archive, position).await
}

/// Lists the archive objects that start in `range`.
pub(crate) async fn archive_in(
    chunks: &ChunkStore,
    range: Range<LogPosition>,
) -> Result<Vec<ListedArchive>, Error> {
    let listed = list(chunks, Directory::Archive, range).await?.into_iter();
    let parse = |ListedObject { key, len }| {
        Some(ListedArchive {
            name: chunks.names.parse_archive(&key)?,
            len,
        })
    };
    Ok(listed.filter_map(parse).collect())
}

/// Lists the archive objects that have entries in `range`, and some earlier ones.
pub(crate) async fn archive_around(
    chunks: &ChunkStore,
    range: Range<LogPosition>,
) -> Result<Vec<ListedArchive>, Error> {
    let from = archive_start(chunks, range.start).await?;
    archive_in(chunks, from..range.end).await
}

/// Lists the archive objects of `epochs` that start at `from` or later.
pub(crate) async fn archive_of(
    chunks: &ChunkStore,
    epochs: &[u64],
    from: LogPosition,
) -> Result<Vec<ListedArchive>, Error> {
    let mut listed = Vec::new();
    for &epoch in epochs {
        if epoch >= from.0 {
            listed.extend(archive_in(chunks, from.max((epoch, 0))..(epoch, u64::MAX)).await?);
        }
    }
    Ok(listed)
}

/// Lists the objects of one epoch from a position on, or only about the last page of them if there
/// are more.
pub(crate) async fn newest(
    chunks: &ChunkStore,
    directory: Directory,
    from: LogPosition,
) -> Result<Vec<ListedObject>, Error> {
    let end = (from.0, u64::MAX);
    let [after, end_key] = [from, end].map(|it| directory.key_before(&chunks.names, it));
    let prefix = directory.prefix(&chunks.names);
    let mut page = chunks.store.list(&prefix, Some(&after)).await?;
    if !page.more || page.objects.last().is_some_and(|it| it.key >= end_key) {
        page.objects.retain(|it| it.key < end_key);
        return Ok(page.objects);
    }
    let last_page = seek(chunks, directory, end).await?;
    list(chunks, directory, from.max(last_page)..end).await
}

/// Returns the epochs that have objects. It lists at most one page of each.
pub(crate) async fn epochs(
    chunks: &ChunkStore,
    directory: Directory,
) -> Result<BTreeSet<u64>, Error> {
    let names = &chunks.names;
    let prefix = directory.prefix(names);
    let mut epochs = BTreeSet::new();
    let mut after = None;
    loop {
        let mut page = chunks.store.list(&prefix, after.as_ref()).await?;
        let positions = page
            .objects
            .iter()
            .filter_map(|it| directory.position(names, &it.key));
        epochs.extend(positions.map(|(epoch, _)| epoch));
        let Some(last) = page.objects.pop().filter(|_| page.more) else {
            return Ok(epochs);
        };
        let epoch_end = epochs
            .last()
            .map(|epoch| directory.key_before(names, (*epoch, u64::MAX)));
        after = epoch_end.max(Some(last.key));
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Directory {
    Snapshots,
    Archive,
}

impl Directory {
    fn prefix(self, names: &ObjectNames) -> String {
        match self {
            Self::Snapshots => names.snapshots_prefix(),
            Self::Archive => names.archive_prefix(),
        }
    }

    /// Returns the key after which the objects at a position are listed.
    fn key_before(self, names: &ObjectNames, (epoch, index): LogPosition) -> ObjectKey {
        match self {
            Self::Snapshots => names.snapshot(epoch, index, 0, 0),
            Self::Archive => names.archive(&ArchiveName {
                epoch,
                first: index,
                last: 0,
                term: 0,
                r: 0,
            }),
        }
    }

    fn position(self, names: &ObjectNames, key: &ObjectKey) -> Option<LogPosition> {
        match self {
            Self::Snapshots => names.parse_snapshot(key).map(|it| (it.epoch, it.index)),
            Self::Archive => names.parse_archive(key).map(|it| (it.epoch, it.first)),
        }
    }
}

async fn list(
    chunks: &ChunkStore,
    directory: Directory,
    range: Range<LogPosition>,
) -> Result<Vec<ListedObject>, Error> {
    let prefix = directory.prefix(&chunks.names);
    let mut found = Vec::new();
    let [start, end] = [range.start, range.end].map(|it| directory.key_before(&chunks.names, it));
    let mut pages = ListPaginator::new(&*chunks.store, &prefix).starting_after(Some(start));
    while let Some(page) = pages.next().await? {
        let is_last = page.last().is_some_and(|it| it.key >= end);
        found.extend(page.into_iter().filter(|it| it.key < end));
        if is_last {
            break;
        }
    }
    Ok(found)
}

/// Returns a position from which about one page of a listing reaches `end`. The steps double until
/// one goes too far, so their number grows with the logarithm of the number of objects.
async fn seek(
    chunks: &ChunkStore,
    directory: Directory,
    end: LogPosition,
) -> Result<LogPosition, Error> {
    let names = &chunks.names;
    let prefix = directory.prefix(names);
    let end_key = directory.key_before(names, end);
    let mut low = 0_u128;
    let mut high = to_number(end);
    let mut step = 1_u128;
    let mut at = 0_u128;
    loop {
        let after = directory.key_before(names, from_number(at));
        let page = chunks.store.list(&prefix, Some(&after)).await?;
        let count = page.objects.partition_point(|it| it.key < end_key);
        if count < page.objects.len() || !page.more {
            if at == 0 || count >= LOOKBACK_OBJECTS_MIN {
                return Ok(from_number(at));
            }
            high = at;
        } else {
            let listed: Vec<LogPosition> = page
                .objects
                .iter()
                .filter_map(|it| directory.position(names, &it.key))
                .collect();
            let span = listed
                .last()
                .and_then(|last| Some(last.1 - listed.iter().find(|it| it.0 == last.0)?.1));
            low = listed.first().map_or(at, |first| to_number(*first));
            step = step.saturating_mul(2).max(u128::from(span.unwrap_or(0)));
        }
        if high.saturating_sub(low) <= 1 {
            return Ok(from_number(if high == to_number(end) { low } else { high }));
        }
        at = low + step.min((high - low) / 2);
    }
}

fn to_number((epoch, index): LogPosition) -> u128 {
    (u128::from(epoch) << 64) | u128::from(index)
}

fn from_number(number: u128) -> LogPosition {
    let epoch = number >> 64;
    let index = number & u128::from(u64::MAX);
    (
        u64::try_from(epoch).unwrap_or(u64::MAX),
        u64::try_from(index).unwrap_or(u64::MAX),
    )
}
