//! Compares the replayed State with the chunks in the bucket, in both directions.
//!
//! Every committed chunk must exist. The heads of those that are newer than the snapshot are read,
//! and the lengths of the others are taken from the listing. Chunks that the State does not know are
//! normal just after the end of the archive, because both are uploaded independently.

use std::collections::BTreeMap;
use std::ops::Range;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use pyramid_protocol::pb::stored::v1::{ChunkRef, ChunkRestored};
use pyramid_protocol::{Offset, StreamId};
use pyramid_storage::object_names::ChunkName;

use super::replay::Replay;
use super::report::{Loss, RecoveryReport, SkippedObject};
use super::scan::{BucketListing, BucketScanner, GETS_MAX, StreamObjects};
use super::types::{Error, RecoveryPhase};
use crate::objects::gaps;
use crate::state::{State, Stream};

/// How much longer than the archive interval the chunks may continue after the archive, in
/// milliseconds. It covers the upload of an archive object, with some retries.
const ARCHIVE_DELAY_MS_MAX: u64 = 30_000;

/// What the objects of one stream show.
#[derive(Default)]
struct StreamAudit {
    missing: Vec<Range<u64>>,
    restored: Vec<ChunkRestored>,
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
) -> Result<(Replay, RecoveryReport), Error> {
    remove_undecryptable(scanner, &mut replay, &mut report)?;
    let (state, empty) = (&replay.state, StreamObjects::default());
    let unknown = listing.streams.keys().copied().filter(|id| !state.is_id_used(*id));
    let ids: Vec<StreamId> = state.streams().map(|stream| stream.id).chain(unknown).collect();
    scanner.start(RecoveryPhase::Checking, ids.len());
    let audits = ids
        .into_iter()
        .map(|id| audit_stream(scanner, &replay, id, listing.streams.get(&id).unwrap_or(&empty)));
    let mut audits: BTreeMap<StreamId, StreamAudit> =
        stream::iter(audits).buffer_unordered(GETS_MAX).try_collect().await?;

    let ends_early = ends_early(&replay, listing, audits.values().flat_map(|it| &it.later));
    for stream in &mut report.streams {
        let Some(audit) = audits.get_mut(&stream.stream_id) else { continue };
        audit.missing.drain(..).for_each(|range| stream.add_missing(range));
        let known = audit.later.iter().map(|chunk| Offset::new(chunk.next_offset));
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
        for restored in audit.restored {
            replay.state.chunk_restored(&restored).expect("the chunk was found for this State");
        }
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

async fn audit_stream(
    scanner: &BucketScanner,
    replay: &Replay,
    id: StreamId,
    objects: &StreamObjects,
) -> Result<(StreamId, StreamAudit), Error> {
    let mut audit = StreamAudit::default();
    if let Some(stream) = replay.state.stream(id) {
        audit.check_committed(scanner, stream, objects, replay.first_index).await?;
    }
    audit.check_unknown(scanner, &replay.state, id, objects).await?;
    scanner.count_step();
    Ok((id, audit))
}

impl StreamAudit {
    async fn check_committed(
        &mut self,
        scanner: &BucketScanner,
        stream: &Stream,
        objects: &StreamObjects,
        first_index: u64,
    ) -> Result<(), Error> {
        let is_listed = |chunk: &ChunkRef| {
            let name = (chunk.base_offset, chunk.intent, chunk.r, chunk.total_len);
            let listed =
                |(it, len): &(ChunkName, u64)| (it.base_offset.get(), it.intent, it.r, *len);
            objects.chunks.binary_search_by_key(&name, listed).is_ok()
        };
        let doubtful = stream.chunks.iter().filter(|it| it.intent >= first_index || !is_listed(it));
        let doubtful: Vec<ChunkRef> = doubtful.cloned().collect();
        let checks = doubtful.into_iter().map(|chunk| async move {
            Ok::<_, Error>((!scanner.is_stored(stream.id, &chunk).await?).then_some(chunk))
        });
        let lost: Vec<_> = stream::iter(checks).buffered(GETS_MAX).try_collect().await?;
        let listed: Vec<ChunkName> = objects.chunks.iter().map(|(name, _)| *name).collect();
        for lost in lost.into_iter().flatten() {
            let found = gaps::find_replacements(&scanner.chunks, stream, &lost, &listed).await;
            let found = found.map_err(Error::Store)?;
            let earliest = found.last().and_then(|it| it.chunk.as_ref());
            let end = earliest.map_or(lost.next_offset, |chunk| chunk.base_offset);
            self.missing.push(lost.base_offset.max(stream.first.get())..end);
            // The replacements after the first offset cover all that is still retained.
            let is_retained = |it: &ChunkRestored| {
                it.chunk.as_ref().is_some_and(|it| it.next_offset > stream.first.get())
            };
            self.restored.extend(found.into_iter().filter(is_retained));
        }
        Ok(())
    }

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
        for (name @ ChunkName { base_offset, intent, r, .. }, _) in &objects.chunks {
            if stream.is_some_and(|stream| stream.has_chunk(*base_offset, *intent, *r)) {
                continue;
            }
            match start.filter(|start| *intent < start.index) {
                Some(start) => {
                    let is_known = stream.is_some_and(|it| it.refers_to(*base_offset, *intent, *r));
                    let is_late = stream.is_none() || *intent > start.previous_index;
                    self.late_objects += usize::from(is_late && !is_known);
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
