//! Finds the batches of lost chunks in the log, and encrypts them again. The leader's
//! [repair](super::rebuild) and a recovery share this, and do their own I/O.
//!
//! Only a replay shows which appends a chunk had. A [`ChunkSearch`] starts one at each snapshot,
//! newest first, until it has reached back to the first lost record.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{ChunkCommitted, ChunkRef};
use pyramid_protocol::{Offset, StoredBatch, StreamId};
use pyramid_runtime::{Entropy, Priority};
use pyramid_state::entry::Entry;
use pyramid_state::live_index::{LiveBatch, LiveIndex};
use pyramid_state::{ApplyResult, Extent as _, State, StateChange, Stream};
use pyramid_storage::chunk::{self, ChunkIdentity, DIGEST_LEN, EncryptedChunk};

use crate::objects::archive::replay::{Replay, TrustedEntries};
use crate::objects::archive::{Archive, ReplayEntry};
use crate::objects::context::error::Error;
use crate::objects::store::ChunkStore;

/// Records whose chunks are lost.
pub(crate) struct LostRecords {
    pub(crate) stream_id: StreamId,
    pub(crate) offsets: Range<u64>,
    /// The intent of the lost chunk or page, which all of its records precede.
    pub(crate) intent: u64,
}

/// What the log has of a lost chunk.
pub(crate) struct LoggedChunk {
    pub(crate) stream_id: StreamId,
    pub(crate) chunk: ChunkRef,
    pub(crate) commit: ChunkCommitted,
    pub(crate) commit_index: u64,
    /// All batches of the chunk, or none if the log lacks the records of any.
    pub(crate) batches: Vec<LiveBatch>,
}

impl LoggedChunk {
    /// Returns whether the chunk can be built again.
    pub(crate) fn is_complete(&self) -> bool {
        !self.batches.is_empty()
    }

    /// Returns the place of the original, because epochs and key generations never decrease along a
    /// stream.
    pub(crate) fn place(&self) -> ChunkPlace {
        ChunkPlace {
            epoch: self.chunk.epoch,
            intent: self.chunk.intent,
            key_generation: self.chunk.key_generation,
            digest_before: (*self.commit.digest_before).try_into().unwrap_or_default(),
        }
    }

    /// Returns whether records that lead to this digest are the committed ones.
    pub(crate) fn ends_with(&self, digest: &[u8; DIGEST_LEN]) -> bool {
        *self.commit.digest_after == *digest
    }
}

/// A search for the commits and the batches of lost chunks.
pub(crate) struct ChunkSearch {
    /// The State that has lost the chunks.
    newest: State,
    /// The records that precede all replays so far.
    remaining: Vec<LostRecords>,
    replay: Replay,
    /// The streams in which the replay has yet to reach a commit.
    streams: BTreeMap<StreamId, StreamSearch>,
}

#[derive(Default)]
struct StreamSearch {
    lost: Vec<Range<u64>>,
    /// The uncommitted offsets whose records the replay has not seen.
    unseen: Vec<Range<u64>>,
}

impl ChunkSearch {
    pub(crate) fn new(newest: State, lost: Vec<LostRecords>) -> Self {
        Self {
            newest,
            remaining: lost,
            replay: Replay::default(),
            streams: BTreeMap::new(),
        }
    }

    /// Returns whether records with an intent in this range still need an earlier replay.
    pub(crate) fn needs(&self, intents: &Range<u64>) -> bool {
        self.remaining.iter().any(|it| intents.contains(&it.intent))
    }

    /// Continues with a replay that starts before all previous ones.
    pub(crate) fn restart(&mut self, replay: Replay) {
        self.streams.clear();
        let start = &replay.state;
        for lost in &mut self.remaining {
            let stream = start.stream(lost.stream_id);
            let unshipped = stream.map_or(0..0, |it| it.shipped.get()..it.next.get());
            if start.next_index() <= lost.intent && unshipped.start < lost.offsets.end {
                let search = self.streams.entry(lost.stream_id).or_default();
                search.lost.push(lost.offsets.clone());
                lost.offsets.end = lost.offsets.end.min(unshipped.end);
                search.unseen = Vec::from([unshipped]);
            }
        }
        self.remaining.retain(|it| !it.offsets.is_empty());
        self.replay = replay;
    }

    /// Returns the log index of the entry that the replay needs next, or `None` if it is done.
    pub(crate) fn next_index(&self) -> Option<u64> {
        (!self.streams.is_empty()).then(|| self.replay.state.next_index())
    }

    /// Returns the entries of an object that continues the replay. A key that was retired later may
    /// have leaked, and could forge a commit along with its records.
    pub(crate) fn check<'a>(&self, archive: &'a Archive) -> Option<TrustedEntries<'a>> {
        let entries = self.replay.check(archive).ok()?;
        (!self.newest.is_kek_retired(&archive.kek_id)).then_some(entries)
    }

    /// Returns the lost chunks that these entries commit. A divergence ends the replay.
    pub(crate) fn apply(&mut self, entries: TrustedEntries<'_>) -> Vec<LoggedChunk> {
        let mut found = Vec::new();
        let streams = &mut self.streams;
        if streams.is_empty() {
            return found;
        }
        let replayed = self
            .replay
            .apply_and_visit(entries, |entry, applied, live| {
                for written in &applied.written {
                    if let Some(search) = streams.get_mut(&written.stream_id)
                        && entry.omitted.binary_search(&(written.op as usize)).is_ok()
                    {
                        let base = written.base.get();
                        search.add_unseen(base..base + u64::from(written.record_count));
                    }
                }
                if let Some(StateChange::Shipped { stream_id, .. }) = applied.change
                    && let Some(search) = streams.get_mut(&stream_id)
                {
                    found.extend(search.commit(stream_id, entry, applied, live));
                }
            });
        streams.retain(|_, it| !it.lost.is_empty());
        if let Err(error) = replayed {
            tracing::warn!(%error, "a lost chunk cannot be rebuilt from the archive; restore it");
            streams.clear();
        }
        found
    }
}

impl StreamSearch {
    fn add_unseen(&mut self, offsets: Range<u64>) {
        match self.unseen.last_mut() {
            Some(last) if last.end == offsets.start => last.end = offsets.end,
            Some(_) | None => self.unseen.push(offsets),
        }
    }

    /// Moves past the chunk that `entry` has committed, and returns it if it is lost.
    fn commit(
        &mut self,
        stream_id: StreamId,
        entry: &ReplayEntry,
        applied: &ApplyResult,
        live: &LiveIndex,
    ) -> Option<LoggedChunk> {
        let Entry::Control {
            command: Command::ChunkCommitted(commit),
            ..
        } = &entry.entry
        else {
            return None;
        };
        let chunk = commit.chunk.as_ref()?;
        let Range { start, end } = chunk.offsets();
        let overlaps = |it: &Range<u64>| it.start < end && start < it.end;
        let is_lost = self.lost.iter().any(overlaps);
        let is_complete = !self.unseen.iter().any(overlaps);
        self.lost.retain(|it| it.end > end);
        self.unseen.retain(|it| it.end > end);
        is_lost.then(|| LoggedChunk {
            stream_id,
            chunk: chunk.clone(),
            commit: commit.clone(),
            commit_index: applied.at.index,
            batches: live
                .batches(stream_id, Offset::new(start))
                .take_while(|it| is_complete && it.base.get() < end)
                .collect(),
        })
    }
}

/// Where a chunk belongs in the history of its stream.
#[derive(Clone, Copy)]
pub(crate) struct ChunkPlace {
    pub(crate) epoch: u64,
    pub(crate) intent: u64,
    pub(crate) key_generation: u32,
    pub(crate) digest_before: [u8; DIGEST_LEN],
}

/// Encrypts batches from the log as a chunk, and verifies the result.
pub(crate) async fn encrypt(
    chunks: &ChunkStore,
    entropy: &Arc<dyn Entropy>,
    stream: &Stream,
    place: ChunkPlace,
    batches: Vec<StoredBatch>,
) -> Result<EncryptedChunk, Error> {
    let key = chunks.stream_key(stream).map_err(Error::Key)?;
    let key = key.at_generation(place.key_generation).unwrap_or(key);
    let names = chunks.names.clone();
    let stream_id = stream.id;
    let entropy = Arc::clone(entropy);
    let encrypting = chunks.threads.spawn_background(Priority::Normal, move || {
        let identity = ChunkIdentity {
            names: &names,
            epoch: place.epoch,
            stream_id,
            intent: place.intent,
            generation: 0,
            stream_key: &key,
            digest_before: place.digest_before,
        };
        let encrypted = chunk::encrypt(&identity, batches, &*entropy).map_err(Error::Encrypt)?;
        encrypted.verify(&identity).map_err(Error::Damaged)?;
        Ok(encrypted)
    });
    encrypting.await.expect("encrypting does not panic")
}
