//! Builds lost chunks again from the records that the WAL or the archive still has.
//!
//! A [`ChunkSearch`] replays the log for the one stream. The entries of each chunk that it finds are
//! then read again, so that the records of only one chunk are in memory.
//!
//! Each chunk is stored like a repeated upload, and nothing is committed here. The
//! [check of its section](super::gaps) decides by the digests whether it replaces the lost object.

use std::collections::VecDeque;
use std::ops::Range;

use pyramid_protocol::pb::stored::v1::ChunkCommitted;
use pyramid_runtime::Priority;
use pyramid_state::{ImageError, State, Stream};
use pyramid_storage::DamagedError;
use pyramid_storage::key_object::OpenError;
use pyramid_storage::object_names::{ArchiveName, SnapshotName};
use pyramid_storage::object_store::Condition;
use pyramid_storage::snapshot_object::{self, SnapshotId};

use super::lost_chunks::{self, ChunkSearch, LoggedChunk, LostRecords};
use crate::objects::archive::log_listing::{self, LogPosition, START};
use crate::objects::archive::replay::{Replay, TrustedEntries};
use crate::objects::archive::{self, Archive, ListedArchive, ReplayEntry};
use crate::objects::context::chunk_memory::ChunkContent;
use crate::objects::context::error::{Error, within_timeout};
use crate::objects::context::handle::ShipperHandle;
use crate::objects::store::ChunkStore;
use crate::objects::store::index::{READS_MAX, Section};

/// The maximum bytes of entries that are read from the WAL at a time.
const READ_BYTES_MAX: u64 = 1 << 20;

/// A replay lets other tasks run after this many entries.
const ENTRIES_PER_YIELD: usize = 256;

/// Stores new objects for those chunks with `lost` offsets whose records are in the log, and returns
/// the commits of the original chunks. The ranges are sorted, and belong to `section`.
pub(super) async fn run(
    handle: &ShipperHandle,
    stream: &Stream,
    section: &Section,
    lost: &[Range<u64>],
) -> Result<Vec<ChunkCommitted>, Error> {
    if lost.is_empty() {
        return Ok(Vec::new());
    }
    let chunks = &handle.parts.chunks;
    let newest = handle.view.read(|state, _| state.clone());
    let end = (newest.epoch(), u64::MAX);
    let mut rebuilder = Rebuilder {
        handle,
        chunks,
        stream,
        needed: START..end,
        archive: None,
    };
    // All records of a chunk or a page precede its intent.
    let intent = match section {
        Section::Page(page) => page.intent,
        Section::Chunks(chunks) => chunks.iter().map(|chunk| chunk.intent).max().unwrap_or(0),
    };
    // One page has all snapshots of the recovery window. Older ones are about to be deleted.
    let listing = within_timeout(0, log_listing::snapshots_before(chunks, end));
    let (mut snapshots, listed_from) = listing.await?.map_err(Error::Store)?;
    snapshots.retain(|(name, _)| newest.descends_from(name.epoch));
    let has_log_start = listed_from == START && rebuilder.has_log_start().await?;
    // Most losses are older than every snapshot, which the oldest one shows without the others.
    let oldest = match snapshots.first() {
        Some(&(name, len)) => rebuilder.read_snapshot(name, len).await?,
        None => None,
    };
    let oldest_next = oldest
        .and_then(|it| Some(it.stream(stream.id)?.next.get()))
        .unwrap_or(0);
    let (_, recent) = lost.split_at(lost.partition_point(|it| it.end <= oldest_next));
    let lost = if has_log_start { lost } else { recent };
    let lost = lost.iter().map(|offsets| LostRecords {
        stream_id: stream.id,
        offsets: offsets.clone(),
        intent,
    });
    let mut search = ChunkSearch::new(newest, lost.collect());
    let later = snapshots.split_off(snapshots.partition_point(|(name, _)| name.index < intent));
    // A snapshot waits for the commits of all earlier records, which the next ones therefore follow.
    let committed_by = later
        .get(2)
        .map_or(end, |(name, _)| (name.epoch, name.index));
    if recent.is_empty() {
        snapshots.clear();
    }
    let mut rebuilt = Vec::new();
    let mut has_older_start = true;
    // Each start covers the chunks that no later one does. The oldest is the start of the log.
    while search.needs(&(0..u64::MAX)) && has_older_start {
        let snapshot = snapshots.pop();
        has_older_start = snapshot.is_some();
        let start = match snapshot {
            Some((name, len)) => rebuilder.read_snapshot(name, len).await?,
            None => has_log_start.then(State::default),
        };
        let Some(start) = start else { continue };
        rebuilder.needed = (start.epoch(), start.next_index())..committed_by;
        rebuilder.archive = None;
        search.restart(Replay::new(start).only(stream.id));
        while let Some(found) = rebuilder.advance(&mut search).await? {
            let mut entries = VecDeque::new();
            for logged in found {
                if logged.is_complete() && rebuilder.store(&logged, &mut entries).await? {
                    rebuilt.push(logged.commit);
                }
            }
        }
    }
    Ok(rebuilt)
}

/// Applies entries without blocking the thread for long.
async fn apply(search: &mut ChunkSearch, entries: TrustedEntries<'_>) -> Vec<LoggedChunk> {
    let mut found = Vec::new();
    for part in entries.chunks(ENTRIES_PER_YIELD) {
        found.extend(search.apply(part));
        tokio::task::yield_now().await;
    }
    found
}

/// Reads the log, and stores the chunks of one stream.
struct Rebuilder<'a> {
    handle: &'a ShipperHandle,
    chunks: &'a ChunkStore,
    stream: &'a Stream,
    /// The part of the log that the current replays may read.
    needed: Range<LogPosition>,
    /// The archive objects of that part, once an entry was needed that the WAL lacks.
    archive: Option<Vec<ListedArchive>>,
}

impl Rebuilder<'_> {
    /// Returns whether the WAL or the archive still has the first entry of the log.
    async fn has_log_start(&self) -> Result<bool, Error> {
        if self.handle.parts.wal.log_state().first_index == Some(0) {
            return Ok(true);
        }
        let listing = log_listing::archive_in(self.chunks, START..(0, 1));
        Ok(!within_timeout(0, listing)
            .await?
            .map_err(Error::Store)?
            .is_empty())
    }

    /// Applies the next entries, and returns the lost chunks that they commit. Returns `None` at the
    /// end of the replay. The WAL comes first, because the archive omits quickly shipped records.
    async fn advance(
        &mut self,
        search: &mut ChunkSearch,
    ) -> Result<Option<Vec<LoggedChunk>>, Error> {
        let end = self.handle.view.read(|state, _| state.next_index());
        let Some(index) = search.next_index().filter(|index| *index < end) else {
            return Ok(None);
        };
        let entries = self.read_wal(index..end).await?;
        if !entries.is_empty() {
            return Ok(Some(apply(search, TrustedEntries::of_wal(&entries)).await));
        }
        while let Some(archive) = self.read_archive(index).await? {
            if let Some(entries) = search.check(&archive) {
                return Ok(Some(apply(search, entries).await));
            }
            self.exclude(archive.name);
        }
        Ok(None)
    }

    /// Stores a chunk, and returns whether the log still had its records. `entries` holds what was
    /// read beyond the previous chunk.
    async fn store(
        &mut self,
        logged: &LoggedChunk,
        entries: &mut VecDeque<ReplayEntry>,
    ) -> Result<bool, Error> {
        let content = ChunkContent {
            record_bytes: logged.chunk.plain_bytes,
            batches_max: logged.batches.len() as u64,
        };
        let _memory = self.handle.memory.acquire(content).await;
        let mut batches = Vec::new();
        for live in &logged.batches {
            if entries.back().is_none_or(|it| it.id.index < live.index) {
                *entries = self.read_wal(live.index..logged.commit_index).await?.into();
            }
            if entries.is_empty()
                && let Some(archive) = self.read_archive(live.index).await?
            {
                *entries = archive.entries.into();
            }
            entries.drain(..entries.partition_point(|it| it.id.index < live.index));
            let Some(batch) = entries.front().and_then(|it| it.batch(*live)) else {
                return Ok(false);
            };
            batches.push(batch);
        }
        let entropy = &self.handle.parts.entropy;
        let chunks = self.handle.current_chunks();
        let chunk =
            lost_chunks::encrypt(&chunks, entropy, self.stream, logged.place(), batches).await?;
        if !logged.ends_with(&chunk.digest_after()) {
            let object = chunk.key().to_string();
            return Err(Error::Damaged(DamagedError { object }));
        }
        // The name is new, so a condition could only refuse a retry of this put.
        let store = &self.chunks.store;
        let put = store.put(chunk.key(), chunk.bytes().clone(), Condition::None);
        let stored = within_timeout(chunk.chunk_ref().total_len, put).await?;
        stored.map(|_| true).map_err(Error::Store)
    }

    /// Returns the first entries of `range`, or none if they are purged.
    async fn read_wal(&self, range: Range<u64>) -> Result<Vec<ReplayEntry>, Error> {
        let wal = self.handle.parts.wal.clone();
        let first = wal.log_state().first_index;
        if first.is_none_or(|first| first > range.start) {
            return Ok(Vec::new());
        }
        let read = move || {
            let entries = wal.entries(range, Some(READ_BYTES_MAX));
            let entries = entries.map_err(Error::Entries)?;
            let decoded: Result<_, _> = entries.iter().map(ReplayEntry::of_wal).collect();
            decoded.map_err(Error::Entry)
        };
        let reading = self.chunks.threads.spawn_background(Priority::Normal, read);
        reading.await.expect("reading the WAL does not panic")
    }

    /// Returns the first object with the entry at `index` that can be opened.
    async fn read_archive(&mut self, index: u64) -> Result<Option<Archive>, Error> {
        let chunks = self.chunks;
        if self.archive.is_none() {
            let listing = log_listing::archive_around(chunks, self.needed.clone());
            let mut listed = within_timeout(0, listing).await?.map_err(Error::Store)?;
            let view = &self.handle.view;
            view.read(|state, _| listed.retain(|it| state.descends_from(it.name.epoch)));
            self.archive = Some(archive::objects_to_replay(&listed, 0..u64::MAX, 0));
        }
        while let Some(ListedArchive { name, len }) = self.holder(index) {
            let key = chunks.names.archive(&name);
            for _ in 0..READS_MAX {
                match archive::open(chunks, name, chunks.get_bytes(&key, len).await?).await {
                    Ok(archive) => return Ok(Some(archive)),
                    Err(OpenError::Unsupported { .. }) => return Err(Error::Unsupported { key }),
                    Err(_) => {}
                }
            }
            self.exclude(name);
        }
        Ok(None)
    }

    fn holder(&self, index: u64) -> Option<ListedArchive> {
        let mut objects = self.archive.iter().flatten().copied();
        objects.find(|it| (it.name.first..=it.name.last).contains(&index))
    }

    fn exclude(&mut self, name: ArchiveName) {
        if let Some(objects) = &mut self.archive {
            objects.retain(|it| it.name != name);
        }
    }

    /// Returns the State of a snapshot with only this stream, unless it is gone or cannot be opened.
    async fn read_snapshot(&self, name: SnapshotName, len: u64) -> Result<Option<State>, Error> {
        for _ in 0..READS_MAX {
            if let Some(state) = self.read_snapshot_once(name, len).await? {
                return Ok(Some(state));
            }
        }
        Ok(None)
    }

    async fn read_snapshot_once(
        &self,
        name: SnapshotName,
        len: u64,
    ) -> Result<Option<State>, Error> {
        let key = self
            .chunks
            .names
            .snapshot(name.epoch, name.index, name.term, name.r);
        // The image is about as large as the current State.
        let image_bytes = self.handle.view.read(|state, _| state.memory_bytes()) as u64;
        let _memory = self
            .handle
            .memory
            .acquire_bytes(len.saturating_add(image_bytes))
            .await;
        let bytes = self.chunks.get_bytes(&key, len).await?;
        let cluster_id = self.chunks.names.cluster_id();
        let keks = self.chunks.keks.loaded();
        let id = SnapshotId {
            index: name.index,
            term: name.term,
        };
        let wanted = self.stream.id.get();
        let opening = self
            .chunks
            .threads
            .spawn_background(Priority::Normal, move || {
                let image = snapshot_object::open(key.as_str(), &bytes, cluster_id, id, &keks);
                drop(bytes);
                let image = match image {
                    Ok(image) => image,
                    Err(OpenError::Unsupported { .. }) => return Err(Error::Unsupported { key }),
                    Err(_) => return Ok(None),
                };
                match State::decode_streams(&image, |stream_id| stream_id == wanted) {
                    Err(ImageError::Unsupported { .. }) => Err(Error::Unsupported { key }),
                    decoded => Ok(decoded.ok()),
                }
            });
        opening.await.expect("opening a snapshot does not panic")
    }
}
