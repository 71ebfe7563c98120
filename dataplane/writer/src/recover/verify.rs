//! Checks a backup: plans a recovery, and then reads the objects that it would rely on.
//!
//! The log has a hash of each chunk's head, so a chunk that differs from the committed chunk
//! becomes a finding. Objects that the log does not refer to are ignored, unless they are
//! [`abandoned`] or [`planted`].

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::future::try_join_all;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::Offset;
use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_state::{State, Stream};
use pyramid_storage::ObjectKey;
use pyramid_storage::key_object::OpenError;
use pyramid_telemetry::commands::Command;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::audit::{CheckedWindow, chunk_count};
use super::earlier::{ChunkRemoval, WindowReplay};
use super::limit::ReplayLimit;
use super::listing::BucketListing;
use super::replay;
use super::report::{AbandonedEpoch, Loss, SkippedObject};
use super::scan::{ArchiveReader, GETS_MAX};
use super::types::{Error, RecoveryPhase};
use super::window_log::{MissingLog, WindowLog};
use super::{Recovery, SURVEY_RETRY_DELAY, SURVEYS_MAX, abandoned, planted};
use crate::objects::cleanup::gaps::is_intact;
use crate::objects::store::index::{self, sections};

/// The maximum number of chunks before the recovery window that are read by default.
const SAMPLE_CHUNKS_MAX: u64 = 200;

/// The maximum number of whole chunks in memory.
const CHUNK_READS_MAX: usize = 8;

/// The choices for [`Recovery::verify`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerifyOptions {
    /// Read every chunk, and not only the recovery window and a sample.
    pub reads_all: bool,
    /// Fail if a recovery would end before this time, in milliseconds since the Unix epoch. Setting
    /// it declares that the bucket is a copy that may lag. A missing object that a recovery can do
    /// without is then only a note, and not a finding.
    pub end_ms_min: Option<u64>,
}

/// The result of [`Recovery::verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verification {
    /// What is wrong with the backup.
    pub findings: Vec<Finding>,
    /// What needs no action.
    pub notes: Vec<Finding>,
    /// What other epochs have stored beyond this history.
    pub abandoned: Vec<AbandonedEpoch>,
    /// The number of chunks that were read.
    pub chunks_read: u64,
    /// Their total size.
    pub bytes_read: u64,
    /// The number of older chunks that were not in the sample.
    pub chunks_skipped: u64,
    /// The earliest log time at which an export can end, as far as it was checked.
    pub earliest_ms: u64,
}

impl Verification {
    /// Counts the chunks of a section, and returns the objects that could not be read.
    fn add(&mut self, read: ReadSection) -> Vec<FailedObject> {
        self.chunks_read += read.chunks_read;
        self.bytes_read += read.bytes_read;
        self.chunks_skipped += read.chunks_skipped;
        read.failed
    }
}

/// A problem with a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The object, if the problem concerns one.
    pub object: Option<ObjectKey>,
    /// What is wrong, and what to do. It names the object.
    pub message: String,
}

impl Finding {
    fn of(key: &ObjectKey, problem: &str) -> Self {
        Self {
            object: Some(key.clone()),
            message: format!("{key} {problem}"),
        }
    }

    /// Describes a lost chunk. The advice includes a read of the stream, because the Writer may not
    /// know of the loss yet, and only a known loss can be accepted.
    fn lost(key: Option<&ObjectKey>, stream: &str, from: u64, to: u64) -> Self {
        let object = key.map_or("a chunk", ObjectKey::as_str);
        let read = Command::new("stream read", stream).option("--from", from);
        let accept = Command::new("stream accept-loss", stream);
        let stream = pyramid_telemetry::terminal::shell_quote(stream);
        let message = format!(
            "{object} is missing or damaged, so offsets {from} to {to} (exclusive) of {stream} \
             cannot be read: restore it, or run {read} so that the Writer notices, and then \
             {accept}"
        );
        Self {
            object: key.cloned(),
            message,
        }
    }

    fn general(message: String) -> Self {
        Self {
            object: None,
            message,
        }
    }
}

/// Every `stride`th chunk of all streams, starting at a random chunk.
#[derive(Clone, Copy)]
struct Sample {
    stride: u64,
    /// The number of the next chunk.
    number: u64,
}

impl Sample {
    const ALL: Self = Self {
        stride: 1,
        number: 0,
    };
    const NONE: Self = Self {
        stride: u64::MAX,
        number: 1,
    };

    fn new(chunk_count: u64, random: u64) -> Self {
        let stride = chunk_count.div_ceil(SAMPLE_CHUNKS_MAX).max(1);
        Self {
            stride,
            number: random % stride,
        }
    }

    /// Returns whether one of the next `count` chunks is in the sample, and moves past them.
    fn advance(&mut self, count: u64) -> bool {
        let first = self.number;
        self.number += count;
        first.next_multiple_of(self.stride) < self.number
    }
}

/// A chunk or a page that could not be read.
struct FailedObject {
    stream: Arc<Stream>,
    key: ObjectKey,
    from: u64,
    to: u64,
}

#[derive(Default)]
struct ReadSection {
    failed: Vec<FailedObject>,
    chunks_read: u64,
    bytes_read: u64,
    chunks_skipped: u64,
}

impl Recovery {
    /// Reads all objects of the recovery window, and a sample of the older chunks, or all of them
    /// with [`VerifyOptions::reads_all`]. Changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if the object store does.
    pub fn verify(&self, options: VerifyOptions) -> BoxFuture<'_, Result<Verification, Error>> {
        Box::pin(async move {
            let report = self.report();
            let mut result = Verification::default();
            let losses = report
                .losses
                .iter()
                .filter(|it| !matches!(it, Loss::MissingRecords { .. }));
            result
                .findings
                .extend(losses.map(|it| Finding::general(it.to_string())));
            for stream in &report.streams {
                let name = &stream.name;
                result
                    .findings
                    .extend(stream.missing_objects.iter().map(|(offsets, key)| {
                        Finding::lost(key.as_ref(), name, offsets.start.get(), offsets.end.get())
                    }));
                let notes = stream.accepted_notes();
                result
                    .notes
                    .extend(notes.map(|note| Finding::general(format!("{name}: {note}"))));
            }
            if self.history.owners.is_file_lost(self.history.epoch) {
                let key = self.scanner.chunks.names.owner_file(self.history.epoch);
                let problem = "is missing, and a Writer archives nothing without it: start every replica \
                           once with --restore-owner-file";
                result.findings.push(Finding::of(&key, problem));
            }
            if let Some(behind_ms) = options
                .end_ms_min
                .map(|min| min.saturating_sub(report.time_ms))
                && behind_ms > 0
            {
                result.findings.push(Finding::general(format!(
                "the backup is {} s older than --max-staleness allows: check that the Writer runs, \
                 and that its bucket is replicated",
                behind_ms.div_ceil(1_000)
            )));
            }
            let mut late = Vec::new();
            let is_uploading = report.has_unfinished_upload();
            for loss in &report.tail {
                let is_normal = is_uploading && !matches!(loss, Loss::MissingObject { .. });
                let list = if is_normal {
                    &mut result.notes
                } else {
                    &mut late
                };
                list.push(Finding::general(loss.to_string()));
            }
            let problem = "is missing or damaged, but a recovery can still rebuild it";
            late.extend(
                report
                    .rebuilt_objects
                    .iter()
                    .map(|key| Finding::of(key, problem)),
            );
            late.extend(self.verify_key_objects().await?);
            let log =
                WindowLog::list(&self.scanner.chunks, &self.survey.listing, self.state()).await?;
            let (missing, is_confirmed) =
                Box::pin(self.confirm_missing(log.missing.clone())).await?;
            let list = if is_confirmed {
                &mut late
            } else {
                &mut result.notes
            };
            list.extend(missing.iter().map(|it| Finding::general(it.to_string())));
            late.extend(Box::pin(self.verify_log(log, options.reads_all, &mut result)).await?);
            if options.end_ms_min.is_some() {
                result.notes.extend(late);
            } else {
                result.findings.extend(late);
            }
            Box::pin(self.verify_names(options.reads_all, &mut result)).await?;
            let failed = Box::pin(self.verify_chunks(options.reads_all, &mut result)).await?;
            result
                .findings
                .extend(Box::pin(self.confirm_failures(failed)).await?);
            result.abandoned = Box::pin(abandoned::find_all(&self.scanner, self.state())).await?;
            Ok(result)
        })
    }

    /// Adds a finding for each planted object, and a note for each other object that a recovery
    /// ignores.
    async fn verify_names(&self, lists_all: bool, result: &mut Verification) -> Result<(), Error> {
        let listing = &self.survey.listing;
        let found = planted::find(&self.scanner.chunks, listing, self.state(), lists_all).await?;
        let keys: BTreeSet<_> = found.iter().map(|it| &it.key).collect();
        let describe =
            |it: &SkippedObject| Finding::of(&it.key, &format!("is ignored: {}", it.reason));
        // The check of the window has already reported the planted objects as damaged. Those
        // findings are replaced.
        result
            .findings
            .retain(|it| it.object.as_ref().is_none_or(|key| !keys.contains(key)));
        result.findings.extend(found.iter().map(describe));
        let ignored = self.report().ignored_objects.iter();
        result
            .notes
            .extend(ignored.filter(|it| !keys.contains(&it.key)).map(describe));
        Ok(())
    }

    /// Reports the key objects that are missing or damaged. Only a rebuild from chunks needs them.
    async fn verify_key_objects(&self) -> Result<Vec<Finding>, Error> {
        let scanner = &self.scanner;
        let stored: Vec<_> = self
            .state()
            .streams()
            .filter_map(|it| Some((it.id, it.key_object_r?)))
            .collect();
        scanner.start_phase(RecoveryPhase::Checking, stored.len());
        let reads = stream::iter(stored).map(|(id, r)| async move {
            let is_lost = scanner.stream_key(id, &[r]).await?.is_err();
            scanner.count_step();
            Ok::<_, Error>(is_lost.then(|| scanner.chunks.names.key_object(id, r)))
        });
        let lost: Vec<Option<ObjectKey>> = reads.buffered(GETS_MAX).try_collect().await?;
        let problem = "is missing or damaged: restore it, or let the running Writer store it again";
        Ok(lost
            .iter()
            .flatten()
            .map(|key| Finding::of(key, problem))
            .collect())
    }

    /// Lists the window again until two listings lack the same objects, because the pruner may be
    /// deleting objects during a listing. Returns the missing objects, and whether two listings
    /// have agreed.
    async fn confirm_missing(
        &self,
        mut missing: Vec<MissingLog>,
    ) -> Result<(Vec<MissingLog>, bool), Error> {
        let scanner = &self.scanner;
        for _ in 1..SURVEYS_MAX {
            if missing.is_empty() {
                break;
            }
            sleep(SURVEY_RETRY_DELAY).await;
            let mut listing = BucketListing::new(&scanner.chunks, &self.history).await?;
            let newest = replay::up_to(scanner, &mut listing, &ReplayLimit::NONE).await?;
            let state = newest
                .as_ref()
                .map_or(self.state(), |replay| replay.state());
            let again = WindowLog::list(&scanner.chunks, &listing, state)
                .await?
                .missing;
            if again == missing {
                return Ok((missing, true));
            }
            missing = again;
        }
        Ok((missing, false))
    }

    /// Reads the snapshots and archive objects of the window. A copy of the bucket may still have
    /// objects that only a retired key opens, which are no finding. Returns the findings for the
    /// chunks that only `--until` needs.
    async fn verify_log(
        &self,
        log: WindowLog,
        reads_all: bool,
        result: &mut Verification,
    ) -> Result<Vec<Finding>, Error> {
        let scanner = &self.scanner;
        let state = self.state();
        let mut failed = Vec::new();
        let WindowLog {
            mut snapshots,
            archive: mut objects,
            ..
        } = log;
        objects.retain(|it| it.name.first < state.next_index());
        let mut starts = Vec::new();
        while let Some((name, len)) = snapshots.pop() {
            let Err(error) = scanner.snapshot(&name, len).await? else {
                starts.push((name, len));
                continue;
            };
            if needs_retired_key(&error, state) {
                objects.retain(|it| it.name.last >= name.index);
                break;
            }
            failed.push((scanner.snapshot_key(&name), error));
        }
        scanner.start_phase(RecoveryPhase::Checking, objects.len());
        let mut reader = ArchiveReader::new(scanner, objects);
        let mut replay = WindowReplay::new(scanner, starts);
        let mut removals = Vec::new();
        let mut findings = Vec::new();
        while let Some(read) = reader.next().await? {
            match read.opened {
                Ok(opened) => removals.extend(replay.apply(&opened).await?),
                // The recovery's replay has read this object too, and has already reported it.
                Err(_) if read.listed.name.first >= self.survey.replay.first_index => {}
                Err(error) => failed.push((read.key, error)),
            }
            if removals.len() >= GETS_MAX || reader.peek().is_none() {
                findings.extend(Box::pin(self.verify_removed(&removals, reads_all, result)).await?);
                removals.clear();
            }
        }
        result.earliest_ms = replay.earliest_ms.unwrap_or(state.time_ms());
        for (key, mismatch) in replay.mismatches {
            let problem = format!(
                "cannot be replayed by this version: {mismatch}; for `export --until`, use the version of \
                 Pyramid that wrote the archive"
            );
            result.findings.push(Finding::of(&key, &problem));
        }
        for (key, error) in failed {
            // A running Writer may have deleted the object since it was listed.
            if !needs_retired_key(&error, state) && scanner.chunks.get(&key, 1).await?.is_some() {
                result.findings.push(Finding {
                    object: Some(key),
                    message: error.to_string(),
                });
            }
        }
        Ok(findings)
    }

    /// Reads the chunks that were removed from the index within the window.
    async fn verify_removed(
        &self,
        removals: &[ChunkRemoval],
        reads_all: bool,
        result: &mut Verification,
    ) -> Result<Vec<Finding>, Error> {
        let store = &self.scanner.chunks;
        let permits = &Semaphore::new(CHUNK_READS_MAX);
        let window = CheckedWindow::new(&self.survey.listing, self.state());
        let sample = if reads_all { Sample::ALL } else { Sample::NONE };
        let mut reads = Vec::new();
        let mut findings = Vec::new();
        for removal in removals {
            for section in removal.sections() {
                reads.push(async move {
                    let stream = &removal.before;
                    let chunks = removal.chunks(store, &section).await;
                    let mut read = self
                        .verify_section(stream, chunks, (window, sample), permits)
                        .await?;
                    // If the archive object is gone too, a running Writer has moved its window past
                    // these chunks, and they are not missing.
                    if !read.failed.is_empty() && store.get(&removal.archive, 1).await?.is_none() {
                        read.failed.clear();
                    }
                    Ok::<_, Error>(read)
                });
            }
        }
        let mut reads = stream::iter(reads).buffered(GETS_MAX);
        while let Some(read) = reads.try_next().await? {
            for FailedObject {
                stream,
                key,
                from,
                to,
            } in result.add(read)
            {
                let problem = format!(
                    "is missing or damaged, and `export --until` needs it for offsets {from} to {to} \
                     (exclusive) of {}: restore it",
                    stream.name
                );
                findings.push(Finding::of(&key, &problem));
            }
        }
        Ok(findings)
    }

    async fn verify_chunks(
        &self,
        reads_all: bool,
        result: &mut Verification,
    ) -> Result<Vec<FailedObject>, Error> {
        let window = CheckedWindow::new(&self.survey.listing, self.state());
        let total: u64 = self.state().streams().map(|it| it.chunk_count()).sum();
        let mut sample = if reads_all {
            Sample::ALL
        } else {
            Sample::new(total, self.fencer.entropy.u64())
        };
        let mut selected = Vec::new();
        for stream in self.state().streams() {
            for section in sections(stream, 0..u64::MAX) {
                let start = sample;
                let count = chunk_count(&section);
                if sample.advance(count) || window.has_part_of(&section) {
                    selected.push((Arc::clone(stream), section, start));
                } else {
                    result.chunks_skipped += count;
                }
            }
        }
        self.scanner
            .start_phase(RecoveryPhase::Checking, selected.len());
        let permits = &Semaphore::new(CHUNK_READS_MAX);
        let mut failed = Vec::new();
        let reads = stream::iter(selected).map(|(stream, section, sample)| async move {
            let chunks = self.chunks_of(&stream, &section).await;
            self.verify_section(&stream, chunks, (window, sample), permits)
                .await
        });
        let mut reads = reads.buffered(GETS_MAX);
        while let Some(read) = reads.try_next().await? {
            self.scanner.count_step();
            failed.extend(result.add(read));
        }
        Ok(failed)
    }

    async fn verify_section(
        &self,
        stream: &Arc<Stream>,
        chunks: Result<Vec<ChunkRef>, index::Error>,
        (window, mut sample): (CheckedWindow, Sample),
        permits: &Semaphore,
    ) -> Result<ReadSection, Error> {
        let store = &self.scanner.chunks;
        let mut read = ReadSection::default();
        let failure = |key, from, to| FailedObject {
            stream: Arc::clone(stream),
            key,
            from,
            to,
        };
        let mut chunks = match chunks {
            Err(index::Error::LostPage { key, offsets }) => {
                read.failed.push(failure(key, offsets.start, offsets.end));
                return Ok(read);
            }
            chunks => chunks?,
        };
        // Skip the chunks that the recovery has already reported as lost, or whose loss is
        // accepted.
        chunks.retain(|it| {
            !self
                .survey
                .replay
                .lost_objects
                .contains(&store.names.chunk_of(stream.id, it))
        });
        let count = chunks.len();
        chunks.retain(|it| sample.advance(1) || window.has_chunk(it));
        read.chunks_read = chunks.len() as u64;
        read.chunks_skipped = (count - chunks.len()) as u64;
        read.bytes_read = chunks.iter().map(|it| it.total_len).sum();
        let mut checks = Vec::new();
        for chunk in &chunks {
            checks.push(async move {
                // The semaphore is never closed.
                let _permit = permits.acquire().await.ok();
                is_intact(store, stream, chunk).await
            });
        }
        let are_intact = try_join_all(checks).await?;
        for (chunk, _) in chunks
            .iter()
            .zip(are_intact)
            .filter(|(_, is_intact)| !is_intact)
        {
            let key = store.names.chunk_of(stream.id, chunk);
            read.failed
                .push(failure(key, chunk.base_offset, chunk.next_offset));
        }
        Ok(read)
    }

    /// Returns a finding for each `failed` object that the newest State still refers to. During a
    /// long check, a running Writer may have trimmed, merged or deleted the other objects.
    async fn confirm_failures(&self, failed: Vec<FailedObject>) -> Result<Vec<Finding>, Error> {
        let scanner = &self.scanner;
        let mut findings = Vec::new();
        if failed.is_empty() {
            return Ok(findings);
        }
        let mut listing = BucketListing::new(&scanner.chunks, &self.history).await?;
        let newest = replay::up_to(scanner, &mut listing, &ReplayLimit::NONE).await?;
        let state = newest
            .as_ref()
            .map_or(self.state(), |replay| replay.state());
        for object in failed {
            if self.is_referenced(state, &object).await? {
                let FailedObject {
                    stream,
                    key,
                    from,
                    to,
                } = object;
                findings.push(Finding::lost(Some(&key), stream.name.as_str(), from, to));
            }
        }
        Ok(findings)
    }

    async fn is_referenced(&self, state: &State, object: &FailedObject) -> Result<bool, Error> {
        let store = &self.scanner.chunks;
        let id = object.stream.id;
        let stream = state
            .stream(id)
            .filter(|it| it.first < Offset::new(object.to));
        let Some(stream) = stream else {
            return Ok(false);
        };
        if stream.index_revision == object.stream.index_revision {
            return Ok(true);
        }
        let Some(section) = sections(stream, object.from..object.to).next() else {
            return Ok(false);
        };
        let is_meant = |chunk: &ChunkRef| store.names.chunk_of(id, chunk) == object.key;
        match store.read_section(stream, &section).await {
            Err(index::Error::LostPage { .. }) => Ok(true),
            chunks => Ok(chunks?.iter().any(is_meant)),
        }
    }
}

fn needs_retired_key(error: &OpenError, state: &State) -> bool {
    matches!(error, OpenError::UnknownKek { kek_id, .. } if state.is_kek_retired(kek_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_has_at_most_200_chunks() {
        let len = |(count, random): (u64, u64)| {
            let mut sample = Sample::new(count, random);
            (0..count).filter(|_| sample.advance(1)).count()
        };
        assert_eq!(
            [(200, 1), (201, 0), (201, 1), (400, 1)].map(len),
            [200, 101, 100, 200]
        );
    }

    #[test]
    fn sample_has_every_chunk_for_exactly_one_start() {
        let picks = |number| {
            let mut sample = Sample { stride: 3, number };
            [1, 1, 1, 0, 3].map(|count| sample.advance(count))
        };
        assert_eq!(picks(0), [true, false, false, false, true]);
        assert_eq!(picks(1), [false, false, true, false, true]);
        assert_eq!(picks(2), [false, true, false, false, true]);
    }
}
