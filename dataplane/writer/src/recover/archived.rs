//! Finds the records of missing chunks in the archive.
//!
//! The archive does not store offsets, so it is replayed from a snapshot before those records. A
//! snapshot seals all streams, so that is one of the last two before the chunk's seal.

use std::collections::BTreeMap;

use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{StoredBatch, StreamId};
use pyramid_state::entry::Entry;
use pyramid_state::live_index::LiveBatch;
use pyramid_state::{ApplyResult, State, WrittenBatch};

use super::chain::Digest;
use super::limit::Limit;
use super::listing::BucketListing;
use super::scan::{ArchiveReader, BucketScanner};
use super::types::{Error, RecoveryPhase};
use crate::objects::archive::log_listing::{self, LogPosition};
use crate::objects::archive::{self, History, ListedArchive, ReplayEntry};

/// The stream and the base offset of a chunk.
pub(super) type ChunkId = (StreamId, u64);

/// What the archive has of a missing chunk.
pub(super) struct ArchivedChunk {
    pub(super) chunk: ChunkRef,
    /// The log index of the entry that committed the chunk.
    pub(super) commit_index: u64,
    /// The stream digests before and after the chunk, according to that entry.
    pub(super) digests: [Digest; 2],
    /// The batches whose records the archive has, and the objects that hold them.
    pub(super) batches: Vec<LiveBatch>,
    pub(super) objects: Vec<ListedArchive>,
}

impl ArchivedChunk {
    fn new(chunk: ChunkRef) -> Self {
        let digests = Default::default();
        let batches = Vec::new();
        let objects = Vec::new();
        Self {
            chunk,
            commit_index: 0,
            digests,
            batches,
            objects,
        }
    }

    /// Returns whether the chunk can be built again.
    pub(super) fn is_complete(&self) -> bool {
        let count: u64 = self
            .batches
            .iter()
            .map(|it| u64::from(it.record_count))
            .sum();
        count == self.chunk.next_offset - self.chunk.base_offset
    }
}

/// Returns those of the `missing` chunks of `state` whose commit is in the archive.
pub(super) async fn find(
    scanner: &BucketScanner,
    listing: &BucketListing,
    state: &State,
    missing: &BTreeMap<ChunkId, ChunkRef>,
) -> Result<BTreeMap<ChunkId, ArchivedChunk>, Error> {
    let mut search = Search {
        pending: BTreeMap::new(),
        found: BTreeMap::new(),
    };
    let position = |at: usize| {
        listing
            .snapshots
            .get(at)
            .map(|(it, _)| (it.epoch, it.index))
    };
    // Before the first snapshot, the archive starts with the first entry.
    let oldest = usize::from(!listing.has_all_snapshots());
    for count in (oldest..=listing.snapshots.len()).rev() {
        let snapshot = count
            .checked_sub(1)
            .and_then(|at| listing.snapshots.get(at));
        let intents = snapshot.map_or(0, |(it, _)| it.index.saturating_add(1))
            ..=position(count + 1).map_or(u64::MAX, |(_, index)| index);
        for (id, chunk) in missing {
            let is_found = search.found.get(id).is_some_and(ArchivedChunk::is_complete);
            if intents.contains(&chunk.intent) && !is_found {
                search
                    .pending
                    .insert(*id, ArchivedChunk::new(chunk.clone()));
            }
        }
        if search.pending.is_empty() {
            continue;
        }
        let start = match snapshot {
            Some((name, len)) => scanner.snapshot(name, *len).await?.ok(),
            None => Some(State::default()),
        };
        if let Some(start) = start.filter(|it| !History::of(it).contradicts(state)) {
            let end = position(count + 3).unwrap_or(log_listing::END);
            search.replay(scanner, start, end, state).await?;
        }
        search.pending.clear();
    }
    Ok(search.found)
}

struct Search {
    pending: BTreeMap<ChunkId, ArchivedChunk>,
    found: BTreeMap<ChunkId, ArchivedChunk>,
}

impl Search {
    /// Applies the archive to `state` until the pending chunks are committed, or until the point
    /// at which a recovery has ended that epoch. An object under a key that is retired in `recovered`
    /// may be forged, and is not used. Neither is one from another history. An outcome that differs
    /// from the archived one ends the search, and the pending chunks stay missing.
    async fn replay(
        &mut self,
        scanner: &BucketScanner,
        mut state: State,
        end: LogPosition,
        recovered: &State,
    ) -> Result<(), Error> {
        let epoch = state.epoch();
        let next = state.next_index();
        let listed = log_listing::archive_around(&scanner.chunks, (epoch, next)..end)
            .await
            .map_err(Error::Store)?;
        let objects = archive::objects_to_replay(&listed, epoch..u32::MAX, next);
        scanner.start(RecoveryPhase::Replaying, objects.len());
        let mut reader = ArchiveReader::new(scanner, objects);
        let limit = Limit::until(u64::MAX, recovered);
        while !self.pending.is_empty()
            && reader
                .peek()
                .is_some_and(|it| it.name.first <= state.next_index())
            && let Some(read) = reader.next().await?
        {
            let opened = read.opened.ok().filter(|(archive, kek_id)| {
                !recovered.is_kek_retired(kek_id) && !archive.history.contradicts(recovered)
            });
            let Some((archive, _)) = opened else { continue };
            for entry in &archive.entries {
                let follows = entry.id.index == state.next_index()
                    && state
                        .applied()
                        .is_none_or(|last| last.term <= entry.id.term);
                if follows {
                    let applied = state.apply(entry.id, &entry.entry);
                    if !limit.allows_state(&state) {
                        return Ok(());
                    }
                    if let Err(error) = entry.check_outcomes(&state, &applied) {
                        tracing::warn!(
                            key = %read.key,
                            %error,
                            "a missing chunk cannot be rebuilt from the archive; restore it"
                        );
                        return Ok(());
                    }
                    self.add_batches(entry, &applied, read.listed);
                    self.add_commit(entry, &applied);
                }
            }
        }
        Ok(())
    }

    fn add_batches(&mut self, entry: &ReplayEntry, applied: &ApplyResult, object: ListedArchive) {
        for written in &applied.written {
            let WrittenBatch {
                stream_id,
                op,
                base,
                record_count,
                len_bytes,
                time_ms,
            } = *written;
            let candidates = (stream_id, 0)..=(stream_id, base.get());
            if let Some((_, pending)) = self.pending.range_mut(candidates).next_back()
                && base.get() < pending.chunk.next_offset
                && entry.records.get(op as usize).is_some_and(Option::is_some)
            {
                let index = entry.id.index;
                pending.batches.push(LiveBatch {
                    base,
                    record_count,
                    index,
                    op,
                    time_ms,
                    len_bytes,
                });
                if pending.objects.last() != Some(&object) {
                    pending.objects.push(object);
                }
            }
        }
    }

    fn add_commit(&mut self, entry: &ReplayEntry, applied: &ApplyResult) {
        if let Entry::Control { command: Command::ChunkCommitted(commit), .. } = &entry.entry
            && applied.command_result().is_ok()
            && let (Some(id), Some(chunk)) = (StreamId::new(commit.stream_id), &commit.chunk)
            && let Some(pending) = self.pending.remove(&(id, chunk.base_offset))
            // Only one history commits chunks of an epoch, but another may have the same offsets.
            && (pending.chunk.epoch, pending.chunk.next_offset) == (chunk.epoch, chunk.next_offset)
        {
            let digests = [&commit.digest_before, &commit.digest_after]
                .map(|digest| Digest::try_from(&**digest).unwrap_or_default());
            let found = ArchivedChunk {
                commit_index: entry.id.index,
                digests,
                ..pending
            };
            self.found.insert((id, chunk.base_offset), found);
        }
    }
}

/// Returns the records of `live`, if `entry` has them.
pub(super) fn batch(entry: &ReplayEntry, live: LiveBatch) -> Option<StoredBatch> {
    let Entry::Batch { ops, .. } = &entry.entry else {
        return None;
    };
    let op = ops
        .get(live.op as usize)
        .filter(|_| entry.id.index == live.index)?;
    let mut records = entry.records.get(live.op as usize)?.clone()?;
    records.detach();
    Some(StoredBatch {
        base_offset: live.base,
        append_time_ms: live.time_ms,
        record_count: op.record_count,
        records_crc32c: op.records_crc32c,
        records,
    })
}
