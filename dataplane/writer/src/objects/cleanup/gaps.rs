//! Checks that the objects of an index exist, and finds others that can replace the lost ones.
//!
//! A lost chunk may have a repeated upload, be [rebuilt](super::rebuild) from the log, or still have
//! the sources from which it was merged. An administrator may restore the chunks of a gap that a
//! recovery has left. A lost page is such a gap whose chunks are all there.
//!
//! The log pins the chunk after a gap, whose head has the digest of all earlier records. An object
//! is accepted only if its content leads to that digest, so not even a leaked key can forge one.
//! If that chunk is lost too, the digest is taken from the log entry that committed the lost one.
//!
//! The content of a chunk with erasures does not lead to its digest, so only the history that has
//! made those erasures accepts one. A replacement may also predate an erasure, which `ChunksReplaced::is_repair` repeats.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use futures::future::try_join_all;
use pyramid_protocol::pb::stored::v1::{ChunkCommitted, ChunkRef, PageRef};
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::Entropy;
use pyramid_state::{DIGEST_LEN, Extent as _, State, Stream};
use pyramid_storage::chunk::{self, Chunk, Digests, ErasureOrigin};
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::object_store::ListedObject;
use pyramid_storage::{ObjectKey, StreamKey};
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use crate::objects::store::ChunkStore;
use crate::objects::store::index::{Error, READS_MAX, Section, sections};

/// This many bytes cover the head of any chunk that a Writer builds.
pub(crate) const HEAD_BYTES_MAX: u64 = 64 << 10;

/// The maximum number of objects that are tried for one gap. The next check continues there.
const CANDIDATES_MAX: usize = 4_000;

/// A section is not repaired any further once it has this many chunks, so that it fits in an entry.
const SECTION_CHUNKS_MAX: usize = 2_000;

/// The length in bytes of each listed object.
type ListedLengths = BTreeMap<ObjectKey, u64>;

/// What the object store has of one section of an index.
pub(crate) struct CheckedSection {
    /// The chunks, with replacements for the lost ones and placeholders for what remains of gaps.
    pub(crate) chunks: Vec<ChunkRef>,
    /// The lost objects that have replacements. If there are any, `chunks` should replace the section.
    pub(crate) repaired: Vec<ObjectKey>,
    /// The objects that could not be replaced, each with the retained offsets that are lost.
    pub(crate) lost: Vec<(ObjectKey, Range<u64>)>,
    /// The objects that `lost` leaves out, because an administrator has accepted their loss.
    pub(crate) accepted: Vec<(ObjectKey, Range<u64>)>,
}

/// What the leader knows about a section, beyond State and the listing.
#[derive(Default)]
pub(super) struct Hints {
    /// The offsets at which a read has failed. Their chunks are read in full.
    pub(super) suspects: Vec<u64>,
    /// The log entries that committed lost chunks.
    pub(super) commits: Vec<ChunkCommitted>,
}

impl Hints {
    /// Returns the digest after a chunk, according to the commit of the same head.
    fn digest_after(&self, chunk: &ChunkRef) -> Option<[u8; DIGEST_LEN]> {
        let is_same = |it: &ChunkRef| it.head_sha256 == chunk.head_sha256;
        let commit = self
            .commits
            .iter()
            .find(|it| it.chunk.as_ref().is_some_and(is_same))?;
        <[u8; DIGEST_LEN]>::try_from(&commit.digest_after[..]).ok()
    }
}

/// Checks the sections of one stream.
pub(crate) struct SectionChecker<'a> {
    pub(crate) chunks: &'a ChunkStore,
    /// A State that is at least as new as `stream`.
    pub(crate) state: &'a State,
    pub(crate) stream: &'a Stream,
    pub(crate) entropy: &'a dyn Entropy,
    /// Limits the number of concurrent reads of heads.
    pub(crate) gets: &'a Semaphore,
}

impl SectionChecker<'_> {
    /// Compares a section with a listing. The heads of the chunks from the log index `first_intent`
    /// on are verified too, and chunks that are known to be lost are read in full.
    pub(crate) async fn check(
        &self,
        section: &Section,
        first_intent: u64,
    ) -> Result<CheckedSection, Error> {
        self.check_with(section, first_intent, &Hints::default())
            .await
    }

    pub(super) async fn check_with(
        &self,
        section: &Section,
        first_intent: u64,
        hints: &Hints,
    ) -> Result<CheckedSection, Error> {
        let Self {
            chunks: store,
            stream,
            ..
        } = self;
        let offsets = section.offsets();
        let stream_key = store.stream_key(stream).map_err(Error::Key)?;
        let (mut chunks, lost_page) = match (store.read_section(stream, section).await, section) {
            (Err(Error::LostPage { key, .. }), Section::Page(page)) => {
                (vec![self.gap_of(page, &stream_key)], Some(key))
            }
            (chunks, _) => (chunks?, None),
        };
        let listed = self.list(offsets.clone()).await?;
        let checks = chunks
            .iter()
            .map(|chunk| self.is_stored(chunk, &listed, first_intent, hints));
        let are_stored = try_join_all(checks.collect::<Vec<_>>()).await?;
        let mut lost = Vec::new();
        let mut accepted = Vec::new();
        let mut repaired = Vec::new();
        // Each repair may provide the digest for the one before it.
        for (at, _) in are_stored
            .into_iter()
            .enumerate()
            .rev()
            .filter(|(_, is_stored)| !is_stored)
        {
            let Some(gap) = chunks.get(at).cloned() else {
                continue;
            };
            let key = lost_page
                .clone()
                .unwrap_or(store.names.chunk_of(stream.id, &gap));
            let first = gap.base_offset.max(stream.first.get());
            // A lost object may still be restored, so it is replaced only as a whole.
            let is_divisible = chunk::is_placeholder(&gap) && lost_page.is_none();
            let mut parts = Vec::new();
            if chunks.len() < SECTION_CHUNKS_MAX {
                let needed = (&gap, if is_divisible { gap.next_offset } else { first });
                let next = chunks.get(at + 1);
                parts = self
                    .find_parts(needed, next, &listed, &stream_key, hints)
                    .await?;
            }
            let missing = first
                ..parts
                    .first()
                    .map_or(gap.next_offset, |part| part.base_offset);
            if !missing.is_empty() {
                if stream.is_loss_accepted(&missing) {
                    accepted.push((key.clone(), missing));
                } else {
                    lost.push((key.clone(), missing));
                }
            }
            if !parts.is_empty() {
                repaired.push(key);
                chunks.splice(at..=at, rest_of(gap, &parts).into_iter().chain(parts));
            }
        }
        lost.reverse();
        Ok(CheckedSection {
            chunks,
            repaired,
            lost,
            accepted,
        })
    }

    /// Returns the placeholder for the chunks of a lost page.
    fn gap_of(&self, page: &PageRef, stream_key: &StreamKey) -> ChunkRef {
        let offsets = Offset::new(page.base_offset)..Offset::new(page.next_offset);
        ChunkRef {
            sealed_running_ms: page.sealed_running_ms,
            head_sha256: page.head_sha256.clone(),
            ..chunk::lost(&offsets, 0, page.last_time_ms, stream_key, self.entropy)
        }
    }

    /// Returns the length of each of the stream's objects at these offsets.
    async fn list(&self, offsets: Range<u64>) -> Result<ListedLengths, Error> {
        let names = &self.chunks.names;
        let id = self.stream.id;
        let mut listed = BTreeMap::new();
        let [mut after, end] =
            [offsets.start, offsets.end].map(|offset| names.before_offset(id, Offset::new(offset)));
        loop {
            let listing = self.chunks.list_after(id, &after).await?;
            let last = listing.objects.last().map(|object| object.key.clone());
            let objects = listing
                .objects
                .into_iter()
                .filter(|object| object.key < end);
            listed.extend(objects.map(|ListedObject { key, len }| (key, len)));
            match last.filter(|last| listing.more && *last < end) {
                Some(last) => after = last,
                None => return Ok(listed),
            }
        }
    }

    async fn is_stored(
        &self,
        chunk: &ChunkRef,
        listed: &ListedLengths,
        first_intent: u64,
        hints: &Hints,
    ) -> Result<bool, Error> {
        let Self { chunks, stream, .. } = self;
        let is_merged = chunk.generation > 0;
        // Damage inside a merged chunk can be repaired only as long as its sources exist.
        let has_sources = is_merged && self.chunks_within(chunk, listed).next().is_some();
        let len = listed.get(&chunks.names.chunk_of(stream.id, chunk));
        let is_known_loss = stream.has_loss(&chunk.offsets());
        if is_known_loss && len.is_none() {
            return Ok(false);
        }
        let is_suspect = hints
            .suspects
            .iter()
            .any(|offset| chunk.offsets().contains(offset));
        let reads_all = has_sources || is_known_loss || is_suspect;
        if len == Some(&chunk.total_len) && chunk.intent < first_intent && !reads_all {
            return Ok(true);
        }
        // The semaphore is never closed.
        let _permit = self.gets.acquire().await.ok();
        if reads_all {
            is_intact(chunks, stream, chunk).await
        } else {
            is_stored(chunks, stream.id, chunk).await
        }
    }

    /// Returns the other `listed` chunks that start at the offsets of `chunk`, newest first.
    fn chunks_within<'a>(
        &'a self,
        chunk: &'a ChunkRef,
        listed: &'a ListedLengths,
    ) -> impl Iterator<Item = ChunkName> {
        let names = &self.chunks.names;
        let id = self.stream.id;
        let [start, end] = [chunk.base_offset, chunk.next_offset]
            .map(|it| names.before_offset(id, Offset::new(it)));
        let inside = listed
            .range(start..end)
            .rev()
            .filter_map(|(key, _)| names.parse_chunk(key));
        inside.filter(move |name| *name != ChunkName::of(id, chunk))
    }

    /// Returns the `listed` chunks that have the last records of `gap`, in offset order. Returns none
    /// unless they reach back to the offset `needed_from`.
    async fn find_parts(
        &self,
        (gap, needed_from): (&ChunkRef, u64),
        next: Option<&ChunkRef>,
        listed: &ListedLengths,
        stream_key: &StreamKey,
        hints: &Hints,
    ) -> Result<Vec<ChunkRef>, Error> {
        let inside = self.chunks_within(gap, listed).take(CANDIDATES_MAX);
        let heads: Vec<_> = inside
            .map(|name| self.head(name, gap, stream_key))
            .collect();
        let mut heads: Vec<_> = try_join_all(heads).await?.into_iter().flatten().collect();
        if heads.is_empty() {
            return Ok(Vec::new());
        }
        let digest = match heads
            .iter()
            .find(|(chunk, _)| chunk.head_sha256 == gap.head_sha256)
        {
            Some((_, pinned)) => Some(pinned.after),
            None => {
                self.digest_before(gap.next_offset, next, stream_key)
                    .await?
            }
        };
        let Some(digest) = digest.or_else(|| hints.digest_after(gap)) else {
            return Ok(Vec::new());
        };
        // A merged chunk is tried before its sources, some of which may be deleted already. So is a
        // chunk with erasures.
        heads.sort_by_key(|(it, _)| {
            (
                Reverse(it.next_offset),
                it.base_offset,
                Reverse(it.generation),
            )
        });
        // The records are read only once the heads promise success, because there may be gigabytes.
        let mut parts = Vec::new();
        for verifies in [false, true] {
            let mut end = (gap.next_offset, digest);
            parts.clear();
            for (chunk, digests) in &heads {
                if (chunk.next_offset, digests.after) == end
                    && (!verifies || is_intact(self.chunks, self.stream, chunk).await?)
                {
                    end = (chunk.base_offset, digests.before);
                    parts.push(ChunkRef {
                        sealed_running_ms: gap.sealed_running_ms,
                        ..chunk.clone()
                    });
                }
            }
            if end.0 > needed_from {
                return Ok(Vec::new());
            }
        }
        parts.reverse();
        Ok(parts)
    }

    /// Returns the reference to a chunk and its digests, if its head is authentic and it may replace a
    /// part of `gap`.
    async fn head(
        &self,
        name: ChunkName,
        gap: &ChunkRef,
        stream_key: &StreamKey,
    ) -> Result<Option<(ChunkRef, Digests)>, Error> {
        let names = &self.chunks.names;
        let _permit = self.gets.acquire().await.ok();
        let key = names.chunk(&name);
        for _ in 0..READS_MAX {
            let head = self.chunks.get_bytes(&key, HEAD_BYTES_MAX).await?;
            if let Ok(chunk) = Chunk::open("", stream_key, &head) {
                let header = chunk.header();
                // Merges and erasures keep the key generation, so an older, leaked one forges nothing.
                let has_same_origin = chunk::is_placeholder(gap)
                    || (header.epoch, header.key_generation) == (gap.epoch, gap.key_generation);
                if let Some(ErasureOrigin { epoch, index }) = header.erased_by
                    && !(has_same_origin
                        && self.state.includes_erasure(name.stream_id, epoch, index))
                {
                    return Ok(None);
                }
                let found = chunk
                    .to_ref(&head, &name)
                    .zip(chunk.header().digests(stream_key));
                return Ok(found.filter(|(chunk, _)| names.chunk_of(name.stream_id, chunk) == key));
            }
        }
        Ok(None)
    }

    /// Returns the stream's digest at `offset`, unless the chunk that starts there is lost too. That
    /// chunk is `next`, or else the first one of the next section.
    async fn digest_before(
        &self,
        offset: u64,
        next: Option<&ChunkRef>,
        stream_key: &StreamKey,
    ) -> Result<Option<[u8; DIGEST_LEN]>, Error> {
        let Self { chunks, stream, .. } = self;
        let section = next.map(|next| Section::Chunks(vec![next.clone()]));
        let section = section.or_else(|| sections(stream, offset..offset.saturating_add(1)).next());
        let Some(section) = section else {
            return Ok(Some(stream.last_digest));
        };
        let next = match chunks.read_section(stream, &section).await {
            Err(Error::LostPage { .. }) => None,
            read => read?.into_iter().next(),
        };
        let Some(next) = next else { return Ok(None) };
        let key = chunks.names.chunk_of(stream.id, &next);
        for _ in 0..READS_MAX {
            let head = chunks.get_bytes(&key, next.head_len.into()).await?;
            if let Ok(chunk) = Chunk::open_ref(&chunks.names, stream.id, &next, stream_key, &head) {
                return Ok(chunk.header().digests(stream_key).map(|it| it.before));
            }
        }
        Ok(None)
    }
}

/// Returns the placeholder for the offsets of `gap` before `parts`, if there are any.
fn rest_of(gap: ChunkRef, parts: &[ChunkRef]) -> Option<ChunkRef> {
    let next = parts
        .first()
        .filter(|next| next.offsets().start > gap.base_offset)?;
    let time_ms = gap.last_time_ms.min(next.first_time_ms);
    Some(ChunkRef {
        next_offset: next.base_offset,
        first_time_ms: time_ms,
        last_time_ms: time_ms,
        plain_bytes: 0,
        version: 0,
        head_sha256: vec![0; gap.head_sha256.len()].into(),
        ..gap
    })
}

/// Returns whether the object of a chunk has the length and the head that the log pins.
async fn is_stored(chunks: &ChunkStore, id: StreamId, chunk: &ChunkRef) -> Result<bool, Error> {
    let key = chunks.names.chunk_of(id, chunk);
    for _ in 0..reads_max(chunk) {
        if let Some(found) = chunks.get(&key, chunk.head_len.into()).await?
            && found.total_len == chunk.total_len
            && Sha256::digest(&found.bytes).as_slice() == chunk.head_sha256
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether the whole object of a chunk is the one that the reference describes, and passes
/// [`Chunk::verify_content`].
pub(crate) async fn is_intact(
    chunks: &ChunkStore,
    stream: &Stream,
    chunk: &ChunkRef,
) -> Result<bool, Error> {
    let ChunkStore { names, threads, .. } = chunks;
    let id = stream.id;
    let stream_key = chunks.stream_key(stream).map_err(Error::Key)?;
    for _ in 0..reads_max(chunk) {
        let bytes = chunks
            .get_bytes(&names.chunk_of(id, chunk), chunk.total_len)
            .await?;
        let names = names.clone();
        let chunk = chunk.clone();
        let key = stream_key.clone();
        let verifying = threads.spawn_blocking(move || {
            Chunk::open_ref(&names, id, &chunk, &key, &bytes)
                .ok()?
                .verify_content(&key, &bytes)
        });
        if let Ok(Some(_)) = verifying.await {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns how often to read a chunk before it counts as lost.
fn reads_max(chunk: &ChunkRef) -> u32 {
    if chunk::is_placeholder(chunk) {
        0
    } else {
        READS_MAX
    }
}
