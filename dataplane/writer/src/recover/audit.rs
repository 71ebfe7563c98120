//! Compares the replayed State with the chunks in the bucket, in both directions.
//!
//! First, the recent chunks that State refers to must exist, which is checked section by section.
//! If a chunk is newer than the snapshot, its head is read. For an older chunk, a listing provides
//! the length. History before the [`CheckedWindow`] is left to the sweep and to `verify`, so that a
//! recovery does not take longer as the history grows. A planned move checks the whole history.
//!
//! Second, the bucket may have chunks that State does not know. That is normal just after the end
//! of the archive, because chunks and archive objects are uploaded independently.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::Entropy;
use pyramid_state::{State, Stream};
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::{ObjectKey, ObjectNames, chunk};

use super::archived::ChunkId;
use super::history::History;
use super::listing::BucketListing;
use super::replay::{RecoveredLog, Repair};
use super::report::{LEFT_OUT_MS_MAX, Loss, RecoveryReport, SkippedObject};
use super::scan::{BucketScanner, GETS_MAX};
use super::types::{Error, RecoveryPhase};
use crate::objects::cleanup::gaps::SectionChecker;
use crate::objects::store::index::{Section, chunk_at, sections};
use crate::objects::store::retry::ListPaginator;

/// The default recovery window, in milliseconds of running time. At least this much is checked.
const CHECKED_MS_MIN: u64 = 3_600_000;

/// The maximum number of streams whose ends are listed concurrently.
const LISTINGS_MAX: usize = 256;

/// The number of listed pages of key objects that are searched for streams that the log does not
/// know. Such a stream only shows that the archive ends early, so a sample is enough.
const KEY_OBJECT_PAGES_MAX: usize = 20;

/// The recent part of a history, whose chunks are checked: everything after the oldest retained
/// snapshot, and at least the last hour. The retained snapshots are taken from State, because a
/// copy of the bucket that gets no deletions also lists snapshots that the log has released.
#[derive(Clone, Copy)]
pub(super) struct CheckedWindow {
    index: u64,
    running_ms: u64,
}

impl CheckedWindow {
    pub(super) fn new(listing: &BucketListing, state: &State) -> Self {
        let retained = state.recovery_window().snapshots.first();
        let oldest = retained.map_or((state.epoch(), 0), |it| (it.epoch, it.index));
        // State may still retain a snapshot that the pruner has deleted, because only the next
        // publication releases that snapshot. The window then starts at the oldest listed snapshot.
        let mut listed = listing.snapshots.iter().map(|(it, _)| (it.epoch, it.index));
        let stored = listed
            .find(|it| *it >= oldest)
            .filter(|_| listing.has_snapshots_from(oldest));
        let running_ms = state.running_ms().saturating_sub(CHECKED_MS_MIN);
        Self {
            index: stored.unwrap_or(oldest).1,
            running_ms,
        }
    }

    pub(super) fn has_chunk(self, chunk: &ChunkRef) -> bool {
        chunk.intent > self.index || chunk.sealed_running_ms >= self.running_ms
    }

    pub(super) fn has_part_of(self, section: &Section) -> bool {
        match section {
            Section::Page(it) => it.intent > self.index || it.sealed_running_ms >= self.running_ms,
            Section::Chunks(chunks) => chunks.iter().any(|chunk| self.has_chunk(chunk)),
        }
    }
}

pub(super) fn chunk_count(section: &Section) -> u64 {
    match section {
        Section::Page(page) => page.chunk_count.into(),
        Section::Chunks(chunks) => chunks.len() as u64,
    }
}

/// The result of checking the chunks in the window.
#[derive(Default)]
pub(super) struct CheckedChunks {
    /// The sections that have lost objects.
    pub(super) repairs: Vec<Repair>,
    /// The lost objects that other chunks replace.
    pub(super) repaired: Vec<ObjectKey>,
    /// The other lost objects, in offset order within each stream.
    pub(super) lost: Vec<LostObject>,
    /// The objects that `lost` leaves out, because their loss is accepted.
    pub(super) accepted: Vec<ObjectKey>,
    /// The number of chunks before the window.
    pub(super) unchecked_count: u64,
}

/// A chunk or a page that is missing or damaged.
pub(super) struct LostObject {
    pub(super) stream_id: StreamId,
    pub(super) key: ObjectKey,
    /// The offsets that cannot be read.
    pub(super) offsets: Range<u64>,
    /// The reference to the object, if it is a chunk.
    pub(super) chunk: Option<ChunkRef>,
    /// The object's intent, or `None` for a placeholder.
    pub(super) intent: Option<u64>,
}

impl LostObject {
    /// `repair` has the chunks of `section` as they were checked.
    fn new(
        names: &ObjectNames,
        (section, repair): (&Section, &Repair),
        (key, offsets): (ObjectKey, Range<u64>),
    ) -> Self {
        let stream_id = repair.stream_id;
        let found = chunk_at(&repair.chunks, Offset::new(offsets.start));
        let found = found.filter(|it| !chunk::is_placeholder(it)).cloned();
        let intent = if let Section::Page(page) = section
            && names.page_of(stream_id, page) == key
        {
            Some(page.intent)
        } else {
            found.as_ref().map(|it| it.intent)
        };
        Self {
            stream_id,
            key,
            offsets,
            chunk: found,
            intent,
        }
    }

    pub(super) fn chunk_id(&self) -> Option<ChunkId> {
        self.chunk
            .as_ref()
            .map(|chunk| (self.stream_id, chunk.base_offset))
    }
}

/// What the listed objects of one stream show.
#[derive(Default)]
struct StreamAudit {
    /// The authentic chunks with records after the end of the stream.
    later: Vec<ChunkRef>,
    /// The name in the key object, if one was read.
    name: Option<String>,
    ignored: Vec<SkippedObject>,
    /// The names of the `later` chunks, and of the chunks from other epochs.
    unused: Vec<ChunkName>,
    /// The highest log index in an authentic chunk that State does not refer to.
    intent_max: u64,
}

/// Returns the stream with the name `only`, or else all streams.
fn streams<'a>(state: &'a State, only: Option<&str>) -> Vec<&'a Arc<Stream>> {
    state
        .streams()
        .filter(|it| only.is_none_or(|name| name == it.name.as_str()))
        .collect()
}

/// Reports the chunks after the end of a replay.
pub(super) async fn report_later_chunks(
    scanner: &BucketScanner,
    listing: &mut BucketListing,
    replay: &RecoveredLog,
    only: Option<&str>,
    report: &mut RecoveryReport,
) -> Result<(), Error> {
    let state = replay.state();
    let mut ids: BTreeSet<_> = streams(state, only)
        .iter()
        .map(|stream| stream.id)
        .collect();
    if only.is_none() || ids.is_empty() {
        ids.extend(unknown_streams(scanner, state).await?);
    }
    scanner.start_phase(RecoveryPhase::Listing, ids.len());
    let history = &listing.history;
    let audits = ids
        .into_iter()
        .map(|id| audit_stream(scanner, history, state, id));
    let audits: BTreeMap<StreamId, StreamAudit> = stream::iter(audits)
        .buffer_unordered(LISTINGS_MAX)
        .try_collect()
        .await?;

    let has_later = audits.values().any(|it| !it.later.is_empty());
    // If the archive has grown since it was listed, a running Writer has shipped these chunks in
    // that time. They then do not show that the archive lacks anything.
    let is_final = has_later && !listing.has_archive_grown(&scanner.chunks).await?;
    let ends_early =
        is_final && ends_early(replay, listing, audits.values().flat_map(|it| &it.later));
    report
        .losses
        .extend(ends_early.then_some(Loss::ArchiveEndsEarly));
    for (id, audit) in audits {
        if ends_early && !audit.later.is_empty() {
            let known = state.stream(id).map(|it| (it.name.to_string(), it.next));
            let (stream, from) = known.unwrap_or((audit.name.unwrap_or_default(), Offset::START));
            report.losses.push(Loss::LeftOut { stream, from });
        }
        if is_final {
            let times = audit.later.iter().map(|chunk| chunk.last_time_ms);
            report.newest_ms = times.fold(report.newest_ms, u64::max);
        }
        listing.unused_chunks.extend(audit.unused);
        report.ignored_objects.extend(audit.ignored);
        listing.intent_max = listing.intent_max.max(audit.intent_max);
    }
    Ok(())
}

/// Returns streams that have a key object, although `state` has never had them.
async fn unknown_streams(
    scanner: &BucketScanner,
    state: &State,
) -> Result<BTreeSet<StreamId>, Error> {
    let names = &scanner.chunks.names;
    let mut ids = BTreeSet::new();
    let prefix = names.all_key_objects_prefix();
    let mut pages = ListPaginator::new(&*scanner.chunks.store, &prefix);
    for _ in 0..KEY_OBJECT_PAGES_MAX {
        let Some(page) = pages.next().await.map_err(Error::Store)? else {
            break;
        };
        let listed = page.iter().filter_map(|it| names.parse_key_object(&it.key));
        ids.extend(listed.filter(|id| !state.is_id_used(*id)));
    }
    Ok(ids)
}

/// Removes the streams whose keys cannot be unwrapped, and reports each as a loss. A Writer would
/// not start with such a stream.
pub(super) fn remove_undecryptable(
    scanner: &BucketScanner,
    replay: &mut RecoveredLog,
    report: &mut RecoveryReport,
) -> Result<(), Error> {
    let mut lost = Vec::new();
    for stream in replay.state().streams_by_name("", None) {
        if let Err(error) = scanner.chunks.stream_key(stream) {
            lost.push(stream.id.get());
            let stream = stream.name.to_string();
            let reason = error.to_string();
            report.losses.push(Loss::LostStream { stream, reason });
        }
    }
    if !lost.is_empty() {
        lost.sort_unstable();
        let mut image = replay.state().to_image();
        image
            .streams
            .retain(|stream| lost.binary_search(&stream.id).is_err());
        *replay.state_mut() = State::from_image(image).map_err(Error::Image)?;
    }
    Ok(())
}

/// Returns whether the `later` chunks show that the end of the archive is missing.
fn ends_early<'a>(
    replay: &RecoveredLog,
    listing: &BucketListing,
    later: impl Iterator<Item = &'a ChunkRef> + Clone,
) -> bool {
    let state = replay.state();
    let Some(first_ms) = later.clone().map(|chunk| chunk.first_time_ms).min() else {
        return false;
    };
    // The archive of an epoch is never empty, except right after a recovery.
    let next = state.next_index();
    let has_archive = state
        .epoch_starts()
        .last()
        .is_some_and(|start| start.index == next)
        || listing
            .archive
            .iter()
            .any(|it| it.name.epoch == state.epoch());
    // The Writer may have been idle between the end of the archive and the first later record.
    let end_ms = first_ms
        .max(state.time_ms())
        .saturating_add(replay.interval_ms + LEFT_OUT_MS_MAX);
    !has_archive
        || later
            .into_iter()
            .any(|it| it.last_time_ms > end_ms || it.epoch > state.epoch())
}

/// Checks the sections that reach into the window, and the sections with a gap or a known loss.
pub(super) async fn check_chunks(
    scanner: &BucketScanner,
    listing: &BucketListing,
    replay: &RecoveredLog,
    only: Option<&str>,
    entropy: &dyn Entropy,
) -> Result<CheckedChunks, Error> {
    let BucketScanner { chunks, gets, .. } = scanner;
    let first_index = replay.first_index;
    let window = CheckedWindow::new(listing, replay.state());
    let mut result = CheckedChunks::default();
    let mut recent = Vec::new();
    for stream in streams(replay.state(), only)
        .into_iter()
        .filter(|it| chunks.stream_key(it).is_ok())
    {
        for section in sections(stream, 0..u64::MAX) {
            let has_gap =
                matches!(&section, Section::Chunks(it) if it.iter().any(chunk::is_placeholder));
            let is_wanted = scanner.checks_all_chunks || window.has_part_of(&section);
            if is_wanted || has_gap || stream.has_loss(&section.offsets()) {
                recent.push((Arc::clone(stream), section));
            } else {
                result.unchecked_count += chunk_count(&section);
            }
        }
    }
    scanner.start_phase(RecoveryPhase::Checking, recent.len());
    let checks = stream::iter(recent).map(|(stream, section)| async move {
        let checker = SectionChecker {
            chunks,
            state: replay.state(),
            stream: &stream,
            entropy,
            gets,
        };
        let checked = checker.check(&section, first_index).await?;
        scanner.count_step();
        Ok::<_, Error>((stream.id, section, checked))
    });
    let mut checks = checks.buffered(GETS_MAX);
    while let Some((stream_id, section, checked)) = checks.try_next().await? {
        let is_page = matches!(section, Section::Page(_));
        let has_replacements = !checked.repaired.is_empty();
        result
            .accepted
            .extend(checked.accepted.into_iter().map(|(key, _)| key));
        if has_replacements || !checked.lost.is_empty() {
            let repair = Repair {
                stream_id,
                chunks: checked.chunks,
                is_page,
                has_replacements,
            };
            for lost in checked.lost {
                result
                    .lost
                    .push(LostObject::new(&chunks.names, (&section, &repair), lost));
            }
            result.repaired.extend(checked.repaired);
            result.repairs.push(repair);
        }
    }
    Ok(result)
}

/// Lists one page of a stream's chunks, starting with the last chunk that `state` has.
async fn audit_stream(
    scanner: &BucketScanner,
    history: &History,
    state: &State,
    id: StreamId,
) -> Result<(StreamId, StreamAudit), Error> {
    let names = &scanner.chunks.names;
    let mut audit = StreamAudit::default();
    let from = state.stream(id).map_or(Offset::START, |stream| {
        stream
            .chunks
            .last()
            .map_or(stream.shipped, |last| Offset::new(last.base_offset))
    });
    let prefix = names.chunks_prefix(id);
    let after = names.before_offset(id, from);
    let page = scanner
        .chunks
        .store
        .list(&prefix, Some(&after))
        .await
        .map_err(Error::Store)?;
    let listed: Vec<_> = page
        .objects
        .iter()
        .filter_map(|it| names.parse_chunk(&it.key))
        .collect();
    audit
        .check_unknown(scanner, history, state, id, &listed)
        .await?;
    scanner.count_step();
    Ok((id, audit))
}

/// Returns whether the stream refers to a chunk directly, or may refer to it in a page or as
/// garbage.
fn may_refer_to(stream: &Stream, name: &ChunkName) -> bool {
    let offset = name.base_offset;
    stream
        .chunks
        .at(offset)
        .is_some_and(|chunk| ChunkName::of(stream.id, chunk) == *name)
        || stream.pages.at(offset).is_some()
        || stream.garbage_index(offset).is_some()
}

impl StreamAudit {
    /// Reads the heads of the chunks that State does not refer to and that may have later records.
    async fn check_unknown(
        &mut self,
        scanner: &BucketScanner,
        history: &History,
        state: &State,
        id: StreamId,
        listed: &[ChunkName],
    ) -> Result<(), Error> {
        let stream = state.stream(id);
        let start = state.epoch_starts().last();
        let mut unknown = Vec::new();
        for name @ ChunkName {
            base_offset,
            intent,
            ..
        } in listed
        {
            if stream.is_some_and(|stream| may_refer_to(stream, name)) {
                continue;
            }
            match start.filter(|start| *intent < start.index) {
                Some(_) => self.unused.push(*name),
                None if stream.is_none_or(|it| *base_offset >= it.shipped) => unknown.push(*name),
                None => {}
            }
        }
        if unknown.is_empty() {
            return Ok(());
        }
        // Read the key objects too, because they have the key generations that were added after the
        // end of the archive.
        let own = stream.and_then(|stream| scanner.chunks.stream_key(stream).ok());
        let names = &scanner.chunks.names;
        let key_objects = scanner.key_objects(id).await?;
        // The log has the keys of all recovered records, so a key object with an unknown format,
        // which may be planted, does not stop the recovery.
        let mut skipped = Vec::new();
        let found = scanner.readable_key(id, &key_objects, &mut skipped).await?;
        for key in skipped {
            let reason = "it has an unknown format, and cannot be authenticated".to_owned();
            self.ignored.push(SkippedObject { key, reason });
        }
        let found = found
            .ok()
            .filter(|it| !state.is_kek_retired(&it.kek_id))
            .map(|it| it.object);
        self.name = found.as_ref().map(|object| object.name.clone());
        let newer = found
            .map(|it| it.key)
            .filter(|it| own.as_ref().is_none_or(|own| it.extends(own)));
        let Some(key) = newer.or(own) else {
            let reason = "no readable key object belongs to its stream";
            let keys = unknown.iter().map(|name| scanner.chunks.names.chunk(name));
            self.ignored.extend(keys.map(|key| SkippedObject {
                key,
                reason: reason.to_owned(),
            }));
            return Ok(());
        };
        let key = &key;
        let heads = unknown
            .into_iter()
            .map(|name| async move { Ok::<_, Error>((name, scanner.head(&name, key).await?)) });
        let heads: Vec<_> = stream::iter(heads).buffered(GETS_MAX).try_collect().await?;
        let (next, generation) = stream.map_or((0, 0), |it| (it.next.get(), it.key_generation()));
        for (name, head) in heads {
            let key = names.chunk(&name);
            if head.is_ok() {
                self.intent_max = self.intent_max.max(name.intent);
            }
            match head.map(|link| link.chunk) {
                Err(error) => self.ignored.push(SkippedObject {
                    key,
                    reason: error.to_string(),
                }),
                Ok(chunk) if chunk.epoch < state.epoch() || history.is_foreign(chunk.epoch) => {
                    self.unused.push(name);
                }
                Ok(chunk) if chunk.next_offset <= next => {}
                // The chunk has an older key generation than the stream. The log would not have
                // accepted such a chunk, so it may be forged with a leaked key.
                Ok(chunk) if chunk.key_generation < generation => {
                    let reason = "a rotation had already replaced its key".to_owned();
                    self.ignored.push(SkippedObject { key, reason });
                }
                Ok(chunk) => {
                    self.later.push(chunk);
                    self.unused.push(name);
                }
            }
        }
        Ok(())
    }
}
