//! Lists the snapshots and archive objects near a position in the log.
//!
//! A copy of the bucket that gets no deletions holds millions of older ones, and a store lists only
//! forwards. [`seek`] therefore finds the start of a listing by bisection.
//!
//! Only authentic names are returned as snapshots and archive objects, unless a function says
//! otherwise. A damaged object keeps its name, so it is never mistaken for an absent one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use pyramid_protocol::LogId;
use pyramid_storage::object_names::{ArchiveName, SnapshotName};
use pyramid_storage::object_store::{Error, ListedObject};
use pyramid_storage::{NameKeys, ObjectKey, ObjectNames};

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

/// A listing, divided by what its names prove.
#[derive(Default)]
pub(crate) struct LogObjects {
    /// The snapshots and their lengths.
    pub(crate) snapshots: Vec<(SnapshotName, u64)>,
    pub(crate) archive: Vec<ListedArchive>,
    pub(crate) unauthentic: Vec<UnauthenticObject>,
}

/// A snapshot or an archive object whose name no loaded key has signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnauthenticObject {
    pub(crate) key: ObjectKey,
    pub(crate) len: u64,
    /// The epoch and the last entry that the name claims.
    pub(crate) epoch: u64,
    pub(crate) last: LogId,
}

impl LogObjects {
    pub(crate) fn authenticate(chunks: &ChunkStore, listed: Vec<ListedObject>) -> Self {
        Self::parse(&chunks.names, listed, Some(&chunks.name_keys()))
    }

    fn parse(names: &ObjectNames, listed: Vec<ListedObject>, keys: Option<&NameKeys>) -> Self {
        let mut objects = Self::default();
        for ListedObject { key, len } in listed {
            let (epoch, index, term) = if let Some(name) = names.parse_archive(&key) {
                if keys.is_none_or(|keys| keys.has_signed_archive(name)) {
                    objects.archive.push(ListedArchive { name, len });
                    continue;
                }
                (name.epoch, name.last, name.term)
            } else if let Some(name) = names.parse_snapshot(&key) {
                if keys.is_none_or(|keys| keys.has_signed_snapshot(name)) {
                    objects.snapshots.push((name, len));
                    continue;
                }
                (name.epoch, name.index, name.term)
            } else {
                continue;
            };
            let last = LogId { term, index };
            objects.unauthentic.push(UnauthenticObject {
                key,
                len,
                epoch,
                last,
            });
        }
        objects
    }

    pub(crate) fn has_authentic(&self) -> bool {
        !self.snapshots.is_empty() || !self.archive.is_empty()
    }
}

/// Lists the objects that start in `range`.
pub(crate) async fn objects_in(
    chunks: &ChunkStore,
    directory: Directory,
    range: Range<LogPosition>,
) -> Result<LogObjects, Error> {
    Ok(LogObjects::authenticate(
        chunks,
        list(chunks, directory, range).await?,
    ))
}

/// Like [`objects_in`], but accepts every name, also those of retired keys. The caller may only keep,
/// open or delete these objects.
pub(crate) async fn unchecked_in(
    chunks: &ChunkStore,
    directory: Directory,
    range: Range<LogPosition>,
) -> Result<LogObjects, Error> {
    Ok(LogObjects::parse(
        &chunks.names,
        list(chunks, directory, range).await?,
        None,
    ))
}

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
    Ok(objects_in(chunks, Directory::Snapshots, range)
        .await?
        .snapshots)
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
    Ok(objects_in(chunks, Directory::Archive, range).await?.archive)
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
/// are more. Planted names cannot push all authentic ones out of the result.
pub(crate) async fn newest(
    chunks: &ChunkStore,
    directory: Directory,
    from: LogPosition,
) -> Result<LogObjects, Error> {
    let listed = last_page(chunks, directory, from).await?;
    let is_empty = listed.is_empty();
    let objects = LogObjects::authenticate(chunks, listed);
    if is_empty || objects.has_authentic() {
        return Ok(objects);
    }
    objects_in(chunks, directory, from..(from.0, u64::MAX)).await
}

/// Lists about the last page of one epoch from a position on, without checking the names.
pub(crate) async fn last_page(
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

/// Returns the epochs in the names, without checking those.
pub(crate) async fn unchecked_epochs(
    chunks: &ChunkStore,
    directory: Directory,
) -> Result<BTreeSet<u64>, Error> {
    Ok(first_pages(chunks, directory).await?.into_keys().collect())
}

/// Lists up to one page of each epoch, without checking the names.
pub(crate) async fn first_pages(
    chunks: &ChunkStore,
    directory: Directory,
) -> Result<BTreeMap<u64, Vec<ListedObject>>, Error> {
    let names = &chunks.names;
    let prefix = directory.prefix(names);
    let mut epochs = BTreeMap::<u64, Vec<ListedObject>>::new();
    let mut after = None;
    loop {
        let page = chunks.store.list(&prefix, after.as_ref()).await?;
        let last = page.objects.last().map(|it| it.key.clone());
        for object in page.objects {
            if let Some((epoch, _)) = directory.position(names, &object.key) {
                epochs.entry(epoch).or_default().push(object);
            }
        }
        if !page.more || last.is_none() {
            return Ok(epochs);
        }
        let epoch_end = epochs
            .last_key_value()
            .map(|(epoch, _)| directory.key_before(names, (*epoch, u64::MAX)));
        after = epoch_end.max(last);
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
        let position = match self {
            Self::Snapshots => names.parse_snapshot(key).map(|it| (it.epoch, it.index)),
            Self::Archive => names.parse_archive(key).map(|it| (it.epoch, it.first)),
        };
        position.filter(|it| *it <= END)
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
pub(crate) async fn seek(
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
