//! Searches the chunks of the index, and replaces those that have erased records.
//!
//! A step commits its replacements before its progress. A crash therefore leaves only orphans, and
//! chunks that are searched twice. The counts are a part of the replacement, so each is added once.

use std::collections::BTreeMap;
use std::ops::Range;
use std::slice;
use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{ChunkRef, ChunksReplaced, ErasedCount, ErasureScanned};
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::Priority;
use pyramid_state::{ControlRefusal, Erasures, Extent as _, Stream};
use pyramid_storage::KeyDigester;
use pyramid_storage::chunk::{self, EncryptedChunk, ErasureOrigin};

use super::plan::StepBudget;
use super::{Eraser, StepError};
use crate::objects::chunks::shipper::upload::ChunkUploader;
use crate::objects::context::chunk_memory::{ChunkContent, ChunkPermit};
use crate::objects::context::erasure_status::ErasureStatus;
use crate::objects::context::error::Error;
use crate::objects::store::index::{self, READS_MAX, Section, sections};

/// The number of erased records by the number of their request.
type Counts = BTreeMap<u64, u64>;

/// The result of searching one chunk.
pub(super) enum SearchOutcome {
    Clean,
    /// It has erased records. This is a copy without them, which is not stored yet.
    Affected(Box<EncryptedChunk>, Counts, ChunkPermit),
    /// It is missing or damaged.
    Lost,
}

impl Eraser {
    /// Searches up to `chunks_max` chunks of the first section at these offsets.
    pub(super) async fn scan(
        &self,
        stream: &Stream,
        erasures: &Erasures,
        offsets: Range<u64>,
        chunks_max: usize,
    ) -> Result<(), StepError> {
        let section = sections(stream, offsets.clone()).next();
        let mut next_offset = offsets.end;
        let mut chunks = Vec::new();
        if let Some(section) = section {
            next_offset = section.offsets().end;
            match self.uploader.chunks.read_section(stream, &section).await {
                Err(index::Error::LostPage { offsets, .. }) => self.skip_lost(stream, &offsets)?,
                read => chunks = read?,
            }
        }
        if let Some(scan) = &erasures.scan {
            chunks.retain(|it| scan.unscanned_within(&it.offsets()).is_some());
        }
        let mut rewritten = Vec::new();
        let mut counts = Counts::new();
        let mut budget = StepBudget::new(chunks_max);
        let mut result = Ok(());
        for (count, source) in chunks.into_iter().enumerate() {
            if !budget.admit(source.total_len) {
                next_offset = source.base_offset;
                break;
            }
            match Box::pin(self.rewrite(stream, erasures, &source, &mut counts)).await {
                Ok(copy) => rewritten.extend(copy.map(|copy| (source, copy))),
                Err(error) if count == 0 => return Err(error),
                // The progress is kept, or an unreliable store would never let a step finish.
                Err(error) => {
                    next_offset = source.base_offset;
                    if !error.retry_after().is_zero() {
                        result = Err(error);
                    }
                    break;
                }
            }
        }
        Box::pin(self.replace(stream.id, rewritten, counts)).await?;
        let scanned = ErasureScanned {
            stream_id: stream.id.get(),
            revision: erasures.revision,
            next_offset,
        };
        self.uploader
            .command(Command::ErasureScanned(scanned))
            .await?;
        result
    }

    /// Stores a copy of a chunk without its erased records, if it has any, and adds them to `counts`.
    async fn rewrite(
        &self,
        stream: &Stream,
        erasures: &Erasures,
        source: &ChunkRef,
        counts: &mut Counts,
    ) -> Result<Option<ChunkRef>, StepError> {
        match self.search(stream, erasures, u64::MAX, source).await? {
            SearchOutcome::Clean => Ok(None),
            SearchOutcome::Lost => self.skip_lost(stream, &source.offsets()).map(|()| None),
            SearchOutcome::Affected(copy, erased, _memory) => {
                self.uploader.put_replacement(&copy).await?;
                for (request, records) in erased {
                    *counts.entry(request).or_default() += records;
                }
                Ok(Some(ChunkRef {
                    sealed_running_ms: source.sealed_running_ms,
                    ..copy.chunk_ref().clone()
                }))
            }
        }
    }

    /// Fails unless the records of a lost object are trimmed or their loss is accepted. Otherwise the
    /// object could be restored, with its erased records, without a change of State.
    fn skip_lost(&self, stream: &Stream, offsets: &Range<u64>) -> Result<(), StepError> {
        let retained = offsets.start.max(stream.first.get())..offsets.end;
        if retained.is_empty() || stream.is_loss_accepted(&retained) {
            return Ok(());
        }
        self.uploader
            .chunks
            .pages
            .suspect(stream.id, Offset::new(retained.start));
        Err(StepError::Blocked(ErasureStatus::Lost(offsets.start)))
    }

    /// Reads a chunk, and applies the rules of the first `request_count` requests to it.
    pub(super) async fn search(
        &self,
        stream: &Stream,
        erasures: &Erasures,
        request_count: u64,
        source: &ChunkRef,
    ) -> Result<SearchOutcome, Error> {
        if chunk::is_placeholder(source) {
            return Ok(SearchOutcome::Lost);
        }
        let ChunkUploader {
            chunks: store,
            memory,
            entropy,
            ..
        } = &*self.uploader;
        let id = stream.id;
        let key = store.names.chunk_of(id, source);
        let epoch = self.uploader.handle.view.read(|state, _| state.epoch());
        // The id of an adopted request is no index of this epoch, which has had it from its start.
        let newest = erasures.newest().filter(|it| it.epoch == epoch);
        let index = newest.map_or(0, |it| it.id);
        let origin = ErasureOrigin { epoch, index };
        let permit = memory
            .acquire(ChunkContent::of(slice::from_ref(source)))
            .await;
        for _ in 0..READS_MAX {
            let stream_key = store.stream_key(stream).map_err(Error::Key)?;
            let bytes = store.get_bytes(&key, source.total_len).await?;
            let names = self.uploader.handle.current_chunks().names;
            let source = source.clone();
            let rules = erasures.rules.clone();
            let entropy = Arc::clone(entropy);
            let intent = self.uploader.applied_index();
            // With a low priority, the search could keep its memory from the uploads for long.
            let erasing = store.threads.spawn_background(Priority::Normal, move || {
                let mut digester = KeyDigester::new(&stream_key);
                let mut search = rules.search(&source.offsets(), request_count);
                let copy = chunk::erase(
                    &names,
                    id,
                    (intent, origin),
                    &stream_key,
                    (&source, &bytes),
                    |batch| search.erase(batch, |key| digester.digest(key)),
                    &*entropy,
                );
                (copy, search.into_counts())
            });
            match erasing.await.expect("erasing does not panic") {
                (Ok(Some(copy)), counts) => {
                    return Ok(SearchOutcome::Affected(Box::new(copy), counts, permit));
                }
                (Ok(None), _) => return Ok(SearchOutcome::Clean),
                (Err(_), _) => {}
            }
        }
        Ok(SearchOutcome::Lost)
    }

    /// Commits each copy in place of its source. The command is built from the current index, so that
    /// a merge of other chunks since the start of the step does not void it.
    async fn replace(
        &self,
        id: StreamId,
        rewritten: Vec<(ChunkRef, ChunkRef)>,
        counts: Counts,
    ) -> Result<(), Error> {
        let Some(((_, first), (_, last))) = rewritten.first().zip(rewritten.last()) else {
            return Ok(());
        };
        let offsets = first.base_offset..last.next_offset;
        // A snapshot after the oldest intent lets the cleaner delete that copy, so State must know it.
        let intent = first.intent;
        let store = &self.uploader.chunks;
        let changed = || Error::Refused(ControlRefusal::IndexChanged);
        let stream = self.current(id).ok_or_else(changed)?;
        let section = sections(&stream, offsets.clone())
            .next()
            .ok_or_else(changed)?;
        let mut chunks = store.read_section(&stream, &section).await?;
        for (source, copy) in rewritten {
            let current = chunks.iter_mut().find(|it| **it == source);
            *current.ok_or_else(changed)? = copy;
        }
        let content = (chunks, matches!(section, Section::Page(_)));
        let command = self.uploader.replacement(&stream, content, intent).await?;
        self.uploader
            .commit_replacement(ChunksReplaced {
                merged_base_offset: offsets.start,
                merged_next_offset: offsets.end,
                is_erasure: true,
                erased: counts
                    .into_iter()
                    .map(|(request, records)| ErasedCount { request, records })
                    .collect(),
                ..command
            })
            .await
    }
}
