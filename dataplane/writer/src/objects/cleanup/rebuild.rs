//! Builds lost chunks again from the records that the WAL or the archive still has.
//!
//! An entry does not show the offsets of its appends, and in the WAL not even their outcomes. So the log
//! is replayed for the one stream, from a snapshot that precedes the records. The first replay finds the
//! commits of the lost chunks. The second collects their batches, one chunk at a time.
//!
//! Each chunk is stored like a repeated upload, and nothing is committed here. The
//! [check of its section](super::gaps) decides by the digests whether it replaces the lost object.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{ChunkCommitted, ChunkRef, SetTime};
use pyramid_protocol::{LogId, StoredBatch, StoredRecords, StreamId, batch};
use pyramid_runtime::Priority;
use pyramid_state::entry::Entry;
use pyramid_state::{ImageError, State, StateChange, Stream};
use pyramid_storage::archive_object;
use pyramid_storage::chunk::{self, ChunkIdentity, DIGEST_LEN};
use pyramid_storage::key_object::OpenError;
use pyramid_storage::object_names::SnapshotName;
use pyramid_storage::object_store::Condition;
use pyramid_storage::snapshot_object::{self, SnapshotId};
use pyramid_wal::{LogEntry, Wal};

use crate::objects::archive::log_listing::{self, END, LogPosition, START};
use crate::objects::archive::outcomes;
use crate::objects::archive::{self, Archive, History, ListedArchive};
use crate::objects::context::chunk_memory::ChunkContent;
use crate::objects::context::error::{Error, within_timeout};
use crate::objects::context::handle::ShipperHandle;
use crate::objects::store::ChunkStore;
use crate::objects::store::index::Section;

/// The maximum bytes of entries that are read from the WAL at a time.
const READ_BYTES_MAX: u64 = 1 << 20;

/// A replay lets other tasks run after this many entries.
const ENTRIES_PER_YIELD: u64 = 256;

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
    let mut rebuilder = Rebuilder {
        handle,
        chunks,
        stream,
        needed: START..END,
        archive: None,
    };
    // All records of a chunk or a page precede its intent.
    let intent = match section {
        Section::Page(page) => page.intent,
        Section::Chunks(chunks) => chunks.iter().map(|chunk| chunk.intent).max().unwrap_or(0),
    };
    // One page has all snapshots of the recovery window. Older ones are about to be deleted.
    let listing = within_timeout(0, log_listing::snapshots_before(chunks, END));
    let (mut snapshots, listed_from) = listing.await?.map_err(Error::Store)?;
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
    let Some((first, last)) = lost.first().zip(lost.last()) else {
        return Ok(Vec::new());
    };
    let later = snapshots.split_off(snapshots.partition_point(|(name, _)| name.index < intent));
    // A snapshot waits for the commits of all earlier records, which the next ones therefore follow.
    let committed_by = later
        .get(2)
        .map_or(END, |(name, _)| (name.epoch, name.index));
    if recent.is_empty() {
        snapshots.clear();
    }
    let mut rebuilt = Vec::new();
    let mut end = last.end;
    let mut has_older_start = true;
    // Each start covers the chunks that no later one does. The oldest is the start of the log.
    while first.start < end && has_older_start {
        let snapshot = snapshots.pop();
        has_older_start = snapshot.is_some();
        let start = match snapshot {
            Some((name, len)) => rebuilder.read_snapshot(name, len).await?,
            None => has_log_start.then(State::default),
        };
        let Some(start) = start else { continue };
        let from = start.stream(stream.id).map_or(0, |it| it.next.get());
        if from < end {
            rebuilder.needed = (start.epoch(), start.next_index())..committed_by;
            rebuilder.archive = None;
            let commits = rebuilder
                .find_commits(start.clone(), from..end, lost)
                .await?;
            rebuilt.extend(rebuilder.store_chunks(start, commits).await?);
            end = from;
        }
    }
    Ok(rebuilt)
}

/// An entry of the WAL or the archive.
struct LoggedEntry {
    at: LogId,
    entry: Entry,
    /// The records of each append, unless they are omitted.
    records: Vec<Option<StoredRecords>>,
    /// Whether each append took effect. Only the archive has that.
    archived: Option<Vec<bool>>,
}

/// A State with only one stream, and the entries that were read ahead.
struct StreamReplay {
    id: StreamId,
    state: State,
    entries: VecDeque<LoggedEntry>,
}

/// What one entry has added to the stream.
#[derive(Default)]
struct EntryEffects {
    /// The written batches whose records the entry has.
    batches: Vec<StoredBatch>,
    commit: Option<ChunkCommitted>,
}

impl StreamReplay {
    fn new(id: StreamId, state: State) -> Self {
        Self {
            id,
            state,
            entries: VecDeque::new(),
        }
    }

    /// Returns the shipped offset and the next offset.
    fn ends(&self) -> (u64, u64) {
        self.state
            .stream(self.id)
            .map_or((0, 0), |it| (it.shipped.get(), it.next.get()))
    }

    /// Applies the next entry. Returns `None` if there is none that continues this log, or if its
    /// outcomes differ from the archived ones. The replay must then end.
    fn apply_next(&mut self) -> Option<EntryEffects> {
        let LoggedEntry {
            at,
            mut entry,
            records,
            archived,
        } = self.entries.pop_front()?;
        if at.index != self.state.next_index()
            || self.state.applied().is_some_and(|last| at.term < last.term)
        {
            return None;
        }
        // Other streams would only take memory. Without them, their commands and appends are refused.
        if let Entry::Control { command, .. } = &mut entry
            && matches!(&*command, Command::CreateStream(it) if it.stream_id != self.id.get())
        {
            *command = Command::SetTime(SetTime {});
        }
        let applied = self.state.apply(at, &entry);
        let mut addition = EntryEffects::default();
        if let Some(archived) = archived
            && let Err(error) = outcomes::compare(
                (&entry, archived.as_slice()),
                (&self.state, &applied),
                Some(self.id),
            )
        {
            tracing::warn!(%error, "a lost chunk cannot be rebuilt from the archive; restore it");
            return None;
        }
        if let Entry::Batch { ops, .. } = &entry {
            addition
                .batches
                .extend(applied.written.iter().filter_map(|written| {
                    let position = written.op as usize;
                    Some(StoredBatch {
                        base_offset: written.base,
                        append_time_ms: written.time_ms,
                        record_count: written.record_count,
                        records_crc32c: ops.get(position)?.records_crc32c,
                        records: records.get(position)?.clone()?,
                    })
                }));
        }
        if let Entry::Control {
            command: Command::ChunkCommitted(commit),
            ..
        } = entry
            && matches!(applied.change, Some(StateChange::Shipped { .. }))
        {
            addition.commit = Some(commit);
        }
        Some(addition)
    }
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

    /// Returns the commits of the chunks that start at `offsets` and have `lost` records.
    async fn find_commits(
        &mut self,
        start: State,
        offsets: Range<u64>,
        lost: &[Range<u64>],
    ) -> Result<Vec<ChunkCommitted>, Error> {
        let is_wanted = |chunk: &ChunkRef| {
            offsets.contains(&chunk.base_offset)
                && lost
                    .iter()
                    .any(|it| it.start < chunk.next_offset && chunk.base_offset < it.end)
        };
        let mut replay = StreamReplay::new(self.stream.id, start);
        let mut commits = Vec::new();
        while replay.ends().0 < offsets.end {
            let Some(EntryEffects { commit, .. }) = self.advance(&mut replay).await? else {
                break;
            };
            commits.extend(commit.filter(|it| it.chunk.as_ref().is_some_and(is_wanted)));
        }
        Ok(commits)
    }

    /// Stores the chunks of `commits` whose records are all there, and returns their commits.
    async fn store_chunks(
        &mut self,
        start: State,
        commits: Vec<ChunkCommitted>,
    ) -> Result<Vec<ChunkCommitted>, Error> {
        let mut replay = StreamReplay::new(self.stream.id, start);
        let mut batches = Vec::<StoredBatch>::new();
        let mut stored = Vec::new();
        for commit in commits {
            let Some(chunk) = commit.chunk.clone() else {
                continue;
            };
            let base = chunk.base_offset;
            let next = chunk.next_offset;
            let batches_max = (next - base).min(chunk.plain_bytes / batch::FIXED_LEN as u64);
            let content = ChunkContent {
                record_bytes: chunk.plain_bytes,
                batches_max,
            };
            let _memory = self.handle.memory.acquire(content).await;
            batches.retain(|it| it.base_offset.get() >= base);
            while replay.ends().1 < next {
                let Some(addition) = self.advance(&mut replay).await? else {
                    return Ok(stored);
                };
                let added = addition
                    .batches
                    .into_iter()
                    .filter(|it| it.base_offset.get() >= base);
                for mut batch in added {
                    batch.records.detach();
                    batches.push(batch);
                }
            }
            let count = batches.partition_point(|it| it.base_offset.get() < next);
            let own: Vec<_> = batches.drain(..count).collect();
            let records: u64 = own.iter().map(|it| u64::from(it.record_count)).sum();
            if records == next - base {
                self.store_chunk(&commit, chunk, own).await?;
                stored.push(commit);
            }
        }
        Ok(stored)
    }

    /// Encrypts `batches` as `chunk` was encrypted, verifies that they lead to its digest, and
    /// stores them.
    async fn store_chunk(
        &self,
        commit: &ChunkCommitted,
        chunk: ChunkRef,
        batches: Vec<StoredBatch>,
    ) -> Result<(), Error> {
        let key = self.chunks.stream_key(self.stream).map_err(Error::Key)?;
        let key = key.at_generation(chunk.key_generation).unwrap_or(key);
        let [digest_before, digest_after] = [&commit.digest_before, &commit.digest_after]
            .map(|digest| <[u8; DIGEST_LEN]>::try_from(&digest[..]).unwrap_or_default());
        let names = self.chunks.names.clone();
        let stream_id = self.stream.id;
        let entropy = Arc::clone(&self.handle.parts.entropy);
        let encrypting = self
            .chunks
            .threads
            .spawn_background(Priority::Normal, move || {
                let identity = ChunkIdentity {
                    names: &names,
                    epoch: chunk.epoch,
                    stream_id,
                    intent: chunk.intent,
                    generation: 0,
                    stream_key: &key,
                    digest_before,
                };
                let encrypted =
                    chunk::encrypt_with_digest(&identity, &batches, digest_after, &*entropy);
                let encrypted = encrypted.map_err(Error::Encrypt)?;
                drop(batches);
                encrypted
                    .verify(&identity)
                    .map_err(Error::Damaged)
                    .map(|()| encrypted)
            });
        let encrypted = encrypting.await.expect("encrypting does not panic")?;
        // The name is new, so a condition could only refuse a retry of this put.
        let put =
            self.chunks
                .store
                .put(encrypted.key(), encrypted.bytes().clone(), Condition::None);
        within_timeout(encrypted.chunk_ref().total_len, put)
            .await?
            .map(drop)
            .map_err(Error::Store)
    }

    /// Applies the next entry, or returns `None` if neither the WAL nor the archive has it.
    async fn advance(&mut self, replay: &mut StreamReplay) -> Result<Option<EntryEffects>, Error> {
        let index = replay.state.next_index();
        if replay.entries.is_empty() {
            replay.entries = self.read_entries(index).await?.into();
        } else if index.is_multiple_of(ENTRIES_PER_YIELD) {
            tokio::task::yield_now().await;
        }
        Ok(replay.apply_next())
    }

    /// Returns some committed entries from `index` on. The WAL comes first, because the archive omits
    /// the records that were shipped quickly.
    async fn read_entries(&mut self, index: u64) -> Result<Vec<LoggedEntry>, Error> {
        let chunks = self.chunks;
        let wal = self.handle.parts.wal.clone();
        let (epoch, end) = self
            .handle
            .view
            .read(|state, _| (state.epoch(), state.next_index()));
        if index >= end {
            return Ok(Vec::new());
        }
        if wal
            .log_state()
            .first_index
            .is_some_and(|first| first <= index)
        {
            let read = move || read_wal(&wal, index..end);
            let reading = chunks.threads.spawn_background(Priority::Normal, read);
            return reading.await.expect("reading the WAL does not panic");
        }
        if self.archive.is_none() {
            let listing = log_listing::archive_around(chunks, self.needed.clone());
            let listed = within_timeout(0, listing).await?.map_err(Error::Store)?;
            self.archive = Some(archive::objects_to_replay(
                &listed,
                0..epoch.saturating_add(1),
                0,
            ));
        }
        let mut objects = Vec::new();
        for object in self.archive.iter().flatten() {
            if (object.name.first..=object.name.last).contains(&index) {
                objects.push(*object);
            }
        }
        for object in objects {
            if let Some(archive) = self.read_archive(object).await? {
                let entries = archive
                    .entries
                    .into_iter()
                    .filter(|it| it.id.index >= index);
                let entries = entries.map(|it| LoggedEntry {
                    at: it.id,
                    entry: it.entry,
                    records: it.records,
                    archived: Some(it.outcomes),
                });
                return Ok(entries.collect());
            }
        }
        Ok(Vec::new())
    }

    /// Returns the content of an archive object, unless it is gone, cannot be opened, or is from
    /// another history.
    async fn read_archive(&self, object: ListedArchive) -> Result<Option<Archive>, Error> {
        let name = object.name;
        let key = self.chunks.names.archive(&object.name);
        let bytes = self.chunks.get_bytes(&key, object.len).await?;
        let cluster_id = self.chunks.names.cluster_id();
        let keks = self.chunks.keks.loaded();
        let opening = self
            .chunks
            .threads
            .spawn_background(Priority::Normal, move || {
                let content = archive_object::open(key.as_str(), &bytes, cluster_id, &name, &keks);
                let content = match content {
                    Ok(content) => content,
                    Err(OpenError::Unsupported { .. }) => return Err(Error::Unsupported { key }),
                    Err(_) => return Ok(None),
                };
                match Archive::decode(&name, content) {
                    Err(error) if error.is_from_newer_version() => Err(Error::Unsupported { key }),
                    decoded => Ok(decoded.ok().flatten()),
                }
            });
        let archive = opening
            .await
            .expect("opening an archive object does not panic")?;
        Ok(archive.filter(|it| self.is_own(it.history)))
    }

    /// Returns the State of a snapshot with only this stream, unless it is gone, cannot be opened, or
    /// is from another history.
    async fn read_snapshot(&self, name: SnapshotName, len: u64) -> Result<Option<State>, Error> {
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
        let state = opening.await.expect("opening a snapshot does not panic")?;
        Ok(state.filter(|it| self.is_own(History::of(it))))
    }

    fn is_own(&self, history: History) -> bool {
        self.handle
            .view
            .read(|state, _| !history.contradicts(state))
    }
}

/// Reads and decodes the first entries of `range`. This call blocks.
fn read_wal(wal: &Wal, range: Range<u64>) -> Result<Vec<LoggedEntry>, Error> {
    let mut decoded = Vec::new();
    for LogEntry { id, payload } in wal
        .entries(range, Some(READ_BYTES_MAX))
        .map_err(Error::Entries)?
    {
        let entry = Entry::decode_up_to(&payload, u32::MAX).map_err(Error::Entry)?;
        let mut records = Vec::new();
        if let Entry::Batch { ops, data, .. } = &entry {
            records.extend(ops.iter().map(|op| op.records(data).ok()));
        }
        decoded.push(LoggedEntry {
            at: id,
            entry,
            records,
            archived: None,
        });
    }
    Ok(decoded)
}
