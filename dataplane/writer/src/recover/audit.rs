//! Compares the replayed State with the chunks in the bucket, in both directions.
//!
//! Every committed chunk must exist, which is checked page by page. The heads of those that are
//! newer than the snapshot are read, and the lengths of the others are taken from a listing.
//! Chunks that the State does not know are
//! normal just after the end of the archive, because both are uploaded independently.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::Entropy;
use pyramid_state::{State, Stream};
use pyramid_storage::object_names::ChunkName;

use super::replay::{Repair, Replay};
use super::report::{Loss, RecoveryReport, SkippedObject};
use super::scan::{BucketListing, BucketScanner, GETS_MAX, StreamObjects};
use super::types::{Error, RecoveryPhase};
use crate::objects::gaps::SectionChecker;
use crate::objects::index::{Section, sections};

/// How much longer than the archive interval the chunks may continue after the archive, in
/// milliseconds. It covers the upload of an archive object, with some retries.
const ARCHIVE_DELAY_MS_MAX: u64 = 30_000;

/// What the objects of one stream show.
#[derive(Default)]
struct StreamAudit {
    /// The authentic chunks with records after the end of the stream.
    later: Vec<ChunkRef>,
    /// The name in the key object, if one was read.
    name: Option<String>,
    ignored: Vec<SkippedObject>,
    late_objects: usize,
}

/// Completes the report of a replay. Streams whose key is lost are removed from its State.
pub(super) async fn run(
    scanner: &BucketScanner,
    listing: &BucketListing,
    mut replay: Replay,
    mut report: RecoveryReport,
    entropy: &dyn Entropy,
) -> Result<(Replay, RecoveryReport), Error> {
    remove_undecryptable(scanner, &mut replay, &mut report)?;
    let mut missing = check_committed(scanner, &mut replay, &mut report, entropy).await?;
    let state = &replay.state;
    let ids = listing.streams.keys().copied();
    let ids: Vec<StreamId> =
        ids.filter(|id| state.stream(*id).is_some() || !state.is_id_used(*id)).collect();
    let audits = ids.into_iter().map(|id| audit_stream(scanner, state, id, listing));
    let audits: BTreeMap<StreamId, StreamAudit> =
        stream::iter(audits).buffer_unordered(GETS_MAX).try_collect().await?;

    let ends_early = ends_early(&replay, listing, audits.values().flat_map(|it| &it.later));
    for stream in &mut report.streams {
        let ranges = missing.remove(&stream.stream_id).unwrap_or_default();
        ranges.into_iter().for_each(|range| stream.add_missing(range));
        let later = audits.get(&stream.stream_id).into_iter().flat_map(|audit| &audit.later);
        let known = later.map(|chunk| Offset::new(chunk.next_offset));
        stream.known_offset = known.fold(stream.next_offset, Offset::max);
        report.losses.extend(stream.losses());
    }
    report.losses.extend(ends_early.then_some(Loss::ArchiveEndsEarly));
    for (id, audit) in audits {
        if ends_early && !audit.later.is_empty() {
            let known = replay.state.stream(id).map(|it| (it.name.to_string(), it.next));
            let (stream, from) = known.unwrap_or((audit.name.unwrap_or_default(), Offset::START));
            let loss = Loss::LeftOut { stream, from };
            if !report.losses.contains(&loss) {
                report.losses.push(loss);
            }
        }
        report.later_chunks += audit.later.len();
        report.late_objects += audit.late_objects;
        report.ignored_objects.extend(audit.ignored);
    }
    Ok((replay, report))
}

/// A Writer does not start with a stream key that it cannot unwrap.
fn remove_undecryptable(
    scanner: &BucketScanner,
    replay: &mut Replay,
    report: &mut RecoveryReport,
) -> Result<(), Error> {
    let has_key = |id| replay.state.stream(id).map(|it| scanner.chunks.stream_key(it).map(drop));
    let mut lost = Vec::new();
    for stream in &report.streams {
        if let Some(Err(error)) = has_key(stream.stream_id) {
            lost.push(stream.stream_id.get());
            let (stream, reason) = (stream.name.clone(), error.to_string());
            report.losses.push(Loss::LostStream { stream, reason });
        }
    }
    if !lost.is_empty() {
        lost.sort_unstable();
        let mut image = replay.state.to_image();
        image.streams.retain(|stream| lost.binary_search(&stream.id).is_err());
        replay.state = State::from_image(image).map_err(Error::Image)?;
        report.describe(&replay.state);
    }
    Ok(())
}

/// Returns whether the `later` chunks show that the end of the archive is missing.
fn ends_early<'a>(
    replay: &Replay,
    listing: &BucketListing,
    later: impl Iterator<Item = &'a ChunkRef> + Clone,
) -> bool {
    let state = &replay.state;
    let Some(first_ms) = later.clone().map(|chunk| chunk.first_time_ms).min() else { return false };
    // A snapshot is published after the archive has reached it, unless it starts an epoch.
    let next = state.next_index();
    let has_archive = state.epoch_starts().last().is_some_and(|start| start.index == next)
        || listing.archive.iter().any(|it| it.name.last + 1 == next);
    // The Writer may have been idle between the end of the archive and the first later record.
    let end_ms =
        first_ms.max(state.time_ms()).saturating_add(replay.interval_ms + ARCHIVE_DELAY_MS_MAX);
    !has_archive || later.into_iter().any(|it| it.last_time_ms > end_ms || it.epoch > state.epoch())
}

/// Checks all sections of all indexes. Records the repairs in `replay`, and returns the offsets that
/// stay missing.
async fn check_committed(
    scanner: &BucketScanner,
    replay: &mut Replay,
    report: &mut RecoveryReport,
    entropy: &dyn Entropy,
) -> Result<BTreeMap<StreamId, Vec<Range<u64>>>, Error> {
    let (BucketScanner { chunks, gets, .. }, first_index) = (scanner, replay.first_index);
    let mut all = Vec::new();
    for stream in replay.state.streams() {
        all.extend(sections(stream, 0..u64::MAX).map(|section| (Arc::clone(stream), section)));
    }
    scanner.start(RecoveryPhase::Checking, all.len());
    let checks = stream::iter(all).map(|(stream, section)| async move {
        let checker = SectionChecker { chunks, stream: &stream, entropy, gets };
        let checked = checker.check(&section, first_index).await?;
        scanner.count_step();
        Ok::<_, Error>((stream.id, matches!(section, Section::Page(_)), checked))
    });
    let (mut checks, mut missing) = (checks.buffered(GETS_MAX), BTreeMap::<_, Vec<_>>::new());
    replay.repairs.clear();
    while let Some((stream_id, is_page, checked)) = checks.try_next().await? {
        missing.entry(stream_id).or_default().extend(checked.lost.into_iter().map(|it| it.1));
        if !checked.repaired.is_empty() {
            let reason = "it is missing or damaged, and is rebuilt from intact chunks";
            let repaired = checked.repaired.into_iter();
            report
                .ignored_objects
                .extend(repaired.map(|key| SkippedObject { key, reason: reason.to_owned() }));
            replay.repairs.push(Repair { stream_id, chunks: checked.chunks, is_page });
        }
    }
    Ok(missing)
}

async fn audit_stream(
    scanner: &BucketScanner,
    state: &State,
    id: StreamId,
    listing: &BucketListing,
) -> Result<(StreamId, StreamAudit), Error> {
    let mut audit = StreamAudit::default();
    if let Some(objects) = listing.streams.get(&id) {
        audit.check_unknown(scanner, state, id, objects).await?;
    }
    Ok((id, audit))
}

/// Returns whether the stream refers to a chunk, or may do so in a page or as garbage.
fn may_refer_to(stream: &Stream, name: &ChunkName) -> bool {
    let offset = name.base_offset;
    stream.chunks.at(offset).is_some_and(|chunk| chunk.r == name.r)
        || stream.pages.at(offset).is_some()
        || stream.garbage_index(offset).is_some()
}

impl StreamAudit {
    /// Reads the heads of the chunks that State does not refer to and that may have later records.
    async fn check_unknown(
        &mut self,
        scanner: &BucketScanner,
        state: &State,
        id: StreamId,
        objects: &StreamObjects,
    ) -> Result<(), Error> {
        let (stream, start) = (state.stream(id), state.epoch_starts().last());
        let mut unknown = Vec::new();
        for name @ ChunkName { base_offset, intent, .. } in &objects.chunks {
            if stream.is_some_and(|stream| may_refer_to(stream, name)) {
                continue;
            }
            match start.filter(|start| *intent < start.index) {
                Some(start) => {
                    self.late_objects +=
                        usize::from(stream.is_none() || *intent > start.previous_index);
                }
                None if stream.is_none_or(|it| *base_offset >= it.shipped) => unknown.push(*name),
                None => {}
            }
        }
        if unknown.is_empty() {
            return Ok(());
        }
        // A key object has the generations that were added after the end of the archive.
        let own = stream.and_then(|stream| scanner.chunks.stream_key(stream).ok());
        let found = scanner.stream_key(id, objects).await?.ok();
        let found = found.filter(|it| !state.is_kek_retired(&it.kek_id)).map(|it| it.object);
        self.name = found.as_ref().map(|object| object.name.clone());
        let newer =
            found.map(|it| it.key).filter(|it| own.as_ref().is_none_or(|own| it.extends(own)));
        let Some(key) = newer.or(own) else {
            let reason = "no readable key object belongs to its stream";
            let keys = unknown.iter().map(|name| scanner.chunks.names.chunk(name));
            self.ignored.extend(keys.map(|key| SkippedObject { key, reason: reason.to_owned() }));
            return Ok(());
        };
        let key = &key;
        let heads = unknown.into_iter().map(|name| async move {
            Ok::<_, Error>((scanner.chunks.names.chunk(&name), scanner.head(&name, key).await?))
        });
        let heads: Vec<_> = stream::iter(heads).buffered(GETS_MAX).try_collect().await?;
        let (next, generation) = stream.map_or((0, 0), |it| (it.next.get(), it.key_generation()));
        for (key, head) in heads {
            match head.map(|link| link.chunk) {
                Err(error) => self.ignored.push(SkippedObject { key, reason: error.to_string() }),
                Ok(chunk) if chunk.epoch < state.epoch() => self.late_objects += 1,
                Ok(chunk) if chunk.next_offset <= next => {}
                // The log accepts no older generation, but a leaked one can forge a chunk.
                Ok(chunk) if chunk.key_generation < generation => {
                    let reason = "a rotation had already replaced its key".to_owned();
                    self.ignored.push(SkippedObject { key, reason });
                }
                Ok(chunk) => self.later.push(chunk),
            }
        }
        Ok(())
    }
}
