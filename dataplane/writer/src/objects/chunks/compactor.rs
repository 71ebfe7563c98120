//! The compactor merges small chunks, and moves references to chunks into index pages.
//!
//! Both store new objects, and then commit one `ChunksReplaced`. A crash in between leaves only
//! orphans. State refuses the command if the stream was trimmed or changed in the meantime, and the
//! cleaner deletes the replaced objects once no snapshot and no reader needs them.
//!
//! A merged chunk can span weeks, so it is rewritten without its trimmed records.
//!
//! A stream's oldest references move into a page when they fill one. While all streams together
//! exceed their memory, those with the most references move theirs early, and extend their last
//! page later.

mod merges;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use pyramid_protocol::pb::stored::v1::{ChunkRef, ChunksReplaced};
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::Priority;
use pyramid_runtime::text::error_chain;
use pyramid_state::{ControlRefusal, Extent, Stream, StreamScan};
use pyramid_storage::{chunk, object_store};
use tokio::time::{Instant, sleep};

use self::merges::MergeRule;
use crate::objects::chunks::shipper::upload::ChunkUploader;
use crate::objects::context::chunk_memory::ChunkContent;
use crate::objects::context::error::Error;
use crate::objects::store::index::{self, Section, sections};
use crate::objects::store::retry::LogLimiter;

/// The pause between two rounds, and its maximum after failures.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The number of streams that are compacted concurrently, and of concurrent reads for each.
const CONCURRENT_STREAMS: usize = 4;
const CONCURRENT_READS: usize = 8;

/// The maximum number of changes per stream and round, so that a backlog starves no other stream.
const STEPS_PER_ROUND_MAX: usize = 100;

/// How long a chunk that could not be read, or needed no rewrite, is left alone.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

struct Compactor {
    uploader: Arc<ChunkUploader>,
    /// The object keys of the chunks that could not be read recently. Merges leave them out.
    unreadable: Mutex<BTreeSet<String>>,
    /// The first offset of each stream whose oldest chunk was checked recently for trimmed records.
    checked: Mutex<BTreeMap<StreamId, Offset>>,
}

/// The next change to the index of one stream.
struct Step {
    stream: Arc<Stream>,
    /// The oldest chunks that are in no page.
    chunks: Vec<ChunkRef>,
    /// The ones to merge, or `None` to move them into a page.
    merge: Option<Range<usize>>,
    /// Whether merges have fallen so far behind that references must leave the memory first.
    is_urgent: bool,
}

/// Compacts during one term. Never returns.
pub(crate) async fn run(uploader: Arc<ChunkUploader>) {
    let handle = uploader.handle.clone();
    let compactor = Compactor {
        uploader,
        unreadable: Mutex::default(),
        checked: Mutex::default(),
    };
    let mut scan = StreamScan::default();
    let mut wait = ROUND_INTERVAL;
    let mut log_limiter = LogLimiter::new();
    let mut cleared_at = Instant::now();
    loop {
        sleep(wait).await;
        if cleared_at.elapsed() >= RETRY_INTERVAL {
            compactor.unreadable.lock().clear();
            compactor.checked.lock().clear();
            cleared_at = Instant::now();
        }
        let streams = handle.view.read(|state, _| state.next_streams(&mut scan));
        let mut ids: Vec<_> = streams
            .into_iter()
            .filter(|it| it.chunk_count() > 0)
            .map(|it| it.id)
            .collect();
        // A stream that ends the round with a failure must not always come before the same others.
        let start = compactor
            .uploader
            .entropy
            .u64()
            .checked_rem(ids.len() as u64)
            .unwrap_or(0);
        ids.rotate_left(usize::try_from(start).unwrap_or(0));
        let mut results = stream::iter(ids)
            .map(|id| compactor.compact(id))
            .buffer_unordered(CONCURRENT_STREAMS);
        let backoff = (wait * 2).min(BACKOFF_MAX);
        wait = ROUND_INTERVAL;
        while let Some(result) = results.next().await {
            let Err((stream_id, error)) = result else {
                continue;
            };
            if log_limiter.admit(()) {
                tracing::warn!(
                    stream = %stream_id,
                    error = error_chain(&error),
                    "merging chunks or storing an index page failed; retrying (logged once a minute)"
                );
            }
            if error.affects_all() || error.is_permanent() {
                wait = backoff.max(error.retry_after());
            }
            if error.affects_all() {
                break;
            }
        }
    }
}

impl Compactor {
    async fn compact(&self, stream_id: StreamId) -> Result<(), (StreamId, Error)> {
        let ChunkUploader { handle, wal, .. } = &*self.uploader;
        for _ in 0..STEPS_PER_ROUND_MAX {
            let found = handle.view.read(|state, _| {
                // A drained Writer stores no new objects, so that a copy of them is complete.
                let stream = state
                    .stream(stream_id)
                    .filter(|_| state.drained_index().is_none())?;
                let unpaged = state.unpaged_chunk_count();
                let is_over = unpaged > handle.defaults.index.unpaged_chunks_max;
                Some((
                    Arc::clone(stream),
                    unpaged,
                    is_over.then(|| unpaged / state.stream_count()),
                ))
            });
            let Some((stream, unpaged, average)) = found else {
                break;
            };
            let step = self.next_step(&stream, unpaged, average);
            // The commands use log space and free none.
            if (step.is_none() && !self.may_have_trimmed_records(&stream))
                || handle.usage(wal).refuses_appends()
            {
                break;
            }
            let done = match step {
                Some(step) => Box::pin(self.take(step)).await,
                None => Box::pin(self.drop_trimmed_records(&stream)).await,
            };
            match done {
                Ok(()) => {}
                Err(Error::Refused(ControlRefusal::IndexChanged | ControlRefusal::NotFound)) => {
                    break;
                }
                Err(error) => return Err((stream_id, error)),
            }
        }
        Ok(())
    }

    /// All streams have `unpaged` references in memory. If that is too many, those with at least the
    /// `average` move theirs into a page.
    fn next_step(
        &self,
        stream: &Arc<Stream>,
        unpaged: usize,
        average: Option<usize>,
    ) -> Option<Step> {
        let limits = self.uploader.handle.defaults.index;
        let chunks: Vec<_> = stream
            .chunks
            .iter()
            .take(limits.page_chunks_max)
            .cloned()
            .collect();
        let needs_page = chunks.len()
            >= average
                .unwrap_or(usize::MAX)
                .clamp(1, limits.page_chunks_max);
        let is_urgent =
            needs_page && unpaged > 2 * limits.unpaged_chunks_max + limits.page_chunks_max;
        let merge = self.next_merge(stream, &chunks).filter(|_| !is_urgent);
        (merge.is_some() || needs_page).then(|| Step {
            stream: Arc::clone(stream),
            chunks,
            merge,
            is_urgent,
        })
    }

    /// Returns whether the oldest chunk may be a merged one that is partly trimmed. While earlier
    /// trims await deletion it is left alone, so that frequent trims cause few rewrites.
    fn may_have_trimmed_records(&self, stream: &Stream) -> bool {
        let is_partly_trimmed = match stream.pages.first() {
            Some(page) => {
                page.base_offset < stream.first.get()
                    && stream.first.get() < page.oldest_next_offset
            }
            None => stream
                .chunks
                .first()
                .is_some_and(|it| it.generation > 0 && it.base_offset < stream.first.get()),
        };
        is_partly_trimmed
            && !stream.garbage.iter().any(|range| range.trimmed)
            && self.checked.lock().get(&stream.id) != Some(&stream.first)
    }

    /// Replaces the oldest chunk with one that starts at the batch with the first retained record.
    async fn drop_trimmed_records(&self, stream: &Stream) -> Result<(), Error> {
        let store = &self.uploader.chunks;
        self.checked.lock().insert(stream.id, stream.first);
        let first = stream.first.get();
        let Some(section) = sections(stream, first..first + 1).next() else {
            return Ok(());
        };
        let mut chunks = store.read_section(stream, &section).await?;
        let Some(oldest) = chunks.first().filter(|it| it.generation > 0).cloned() else {
            return Ok(());
        };
        let Some(rest) = self.merge(stream, vec![oldest.clone()]).await? else {
            return Ok(());
        };
        // The placeholder is trimmed at once, which makes the old object garbage.
        let trimmed = ChunkRef {
            next_offset: rest.base_offset,
            plain_bytes: 0,
            version: 0,
            total_len: 0,
            r: !oldest.r,
            ..oldest
        };
        let intent = rest.intent;
        let is_page = matches!(section, Section::Page(_));
        chunks.splice(..1, [trimmed, rest]);
        let command = self.uploader.replacement(stream, (chunks, is_page), intent);
        self.uploader.commit_replacement(command.await?).await
    }

    fn next_merge(&self, stream: &Stream, chunks: &[ChunkRef]) -> Option<Range<usize>> {
        let ChunkUploader {
            handle,
            chunks: store,
            ..
        } = &*self.uploader;
        let unreadable = self.unreadable.lock();
        MergeRule::new(&stream.settings, handle.defaults).next_merge(chunks, |chunk| {
            chunk.base_offset >= stream.first.get()
                && !stream.has_loss(&chunk.offsets())
                && (unreadable.is_empty()
                    || !unreadable.contains(store.names.chunk_of(stream.id, chunk).as_str()))
        })
    }

    async fn take(
        &self,
        Step {
            stream,
            mut chunks,
            mut merge,
            is_urgent,
        }: Step,
    ) -> Result<(), Error> {
        self.uploader
            .period
            .ownership
            .claim()
            .await
            .map_err(Error::Ownership)?;
        let is_page = merge.is_none();
        if is_page {
            chunks = self.with_last_page(&stream, chunks).await?;
            merge = self.next_merge(&stream, &chunks).filter(|_| !is_urgent);
        }
        let merged_count = merge.as_ref().map_or(0, Range::len);
        let mut merged = None;
        if let Some(sources) = merge {
            merged = self
                .merge(&stream, chunks.drain(sources.clone()).collect())
                .await?;
            chunks.splice(sources.start..sources.start, merged.clone());
        }
        let intent = merged
            .as_ref()
            .map_or_else(|| self.uploader.applied_index(), |chunk| chunk.intent);
        let chunks = if is_page {
            chunks
        } else {
            merged.iter().cloned().collect()
        };
        let command = self
            .uploader
            .replacement(&stream, (chunks, is_page), intent)
            .await?;
        let ChunkRef {
            base_offset,
            next_offset,
            ..
        } = merged.unwrap_or_default();
        let command = ChunksReplaced {
            merged_base_offset: base_offset,
            merged_next_offset: next_offset,
            ..command
        };
        self.uploader.commit_replacement(command).await?;
        self.uploader
            .metrics
            .chunks_merged
            .inc_by(merged_count as u64);
        Ok(())
    }

    /// Returns the content of the next page: that of the last one if it has room, and then `chunks`.
    async fn with_last_page(
        &self,
        stream: &Stream,
        chunks: Vec<ChunkRef>,
    ) -> Result<Vec<ChunkRef>, Error> {
        let len_max = self.uploader.handle.defaults.index.page_chunks_max;
        let last = stream
            .pages
            .last()
            .filter(|page| (page.chunk_count as usize) < len_max);
        let Some(last) = last else { return Ok(chunks) };
        match self.uploader.chunks.read_page(stream, last).await {
            Err(index::Error::LostPage { .. }) => Ok(chunks),
            read => Ok(read?.into_iter().chain(chunks).take(len_max).collect()),
        }
    }

    /// Stores one chunk with the retained batches of `sources`, and returns its reference. Returns
    /// `None` if it would only be a copy of a single source.
    async fn merge(
        &self,
        stream: &Stream,
        sources: Vec<ChunkRef>,
    ) -> Result<Option<ChunkRef>, Error> {
        let ChunkUploader {
            chunks: store,
            memory,
            entropy,
            ..
        } = &*self.uploader;
        let stream_key = store.stream_key(stream).map_err(Error::Key)?;
        let sealed_running_ms = sources.last().map_or(0, |newest| newest.sealed_running_ms);
        let _memory = memory.acquire(ChunkContent::of(&sources)).await;
        let stream_id = stream.id;
        let first = stream.first;
        let offsets = sources.first().map(Extent::offsets);
        let reads = stream::iter(sources).map(|source| async move {
            let key = store.names.chunk_of(stream_id, &source);
            let read = store
                .get_existing(&key, source.total_len)
                .await
                .map_err(Error::from);
            let is_missing = matches!(
                read,
                Err(Error::Store(object_store::Error::NotFound { .. }))
            );
            if is_missing {
                store
                    .pages
                    .suspect(stream_id, Offset::new(source.base_offset));
            }
            if is_missing || read.as_ref().is_err_and(Error::is_permanent) {
                self.unreadable.lock().insert(key.to_string());
            }
            read.map(|bytes| (source, bytes))
        });
        let sources = reads.buffered(CONCURRENT_READS).try_collect().await?;
        let names = self.uploader.handle.current_chunks().names;
        let entropy = Arc::clone(entropy);
        let intent = self.uploader.applied_index();
        // With a low priority, the merge could keep its memory from the uploads for long.
        let merging = store.threads.spawn_background(Priority::Normal, move || {
            chunk::merge(
                &names,
                stream_id,
                intent,
                &stream_key,
                (sources, first),
                &*entropy,
            )
        });
        let encrypted = merging
            .await
            .expect("merging does not panic")
            .map_err(|damaged| {
                let name = damaged
                    .object
                    .parse()
                    .ok()
                    .and_then(|key| store.names.parse_chunk(&key));
                store.pages.suspect(
                    stream_id,
                    name.map_or(Offset::START, |name| name.base_offset),
                );
                self.unreadable.lock().insert(damaged.object.clone());
                Error::Damaged(damaged)
            })?;
        if Some(encrypted.chunk_ref().offsets()) == offsets {
            return Ok(None);
        }
        self.uploader.put_replacement(&encrypted).await?;
        Ok(Some(ChunkRef {
            sealed_running_ms,
            ..encrypted.chunk_ref().clone()
        }))
    }
}
