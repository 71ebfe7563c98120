//! Builds the initial State of a recovered Writer from the bucket's contents, without I/O.
//!
//! The State is that of the snapshot, with each stream extended by the chunks shipped since.
//! Everything that existed only on the old volume is dropped: unshipped records, open seals and
//! producers. The epoch rises, and each stream records where it was cut, so that a reader that is
//! ahead can detect the loss.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use pyramid_protocol::limits::STREAM_NAME_BYTES_MAX;
use pyramid_protocol::pb::RECOVERED_UID;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::{Entropy, Offset, StreamId};
use pyramid_storage::verify::{ExpectedStream, ReferencedChunk, WriterView};
use pyramid_storage::{Keks, ObjectKey, chunk};
use stored::{ChunkRef, MarkedChunk, SafeOffset};

use super::chain::{self, ChainEnd};
use super::scan::{ScannedStreamKey, SkippedObject, StreamObjects};
use crate::log::data_dir::WalIdentity;
use crate::objects::keks;
use crate::state::entry::LogId;
use crate::state::{FIRST_DIGEST, FIRST_REVISION, INCARNATION_LEN, ImageError, State, Stream};

/// How far the new log starts after the highest index in the bucket. The old log had more entries.
const INDEX_GAP: u64 = 1 << 32;

/// The inputs of the plan that do not come from the objects of streams.
pub(super) struct PlanInputs<'a> {
    pub(super) epoch: u32,
    pub(super) incarnation: [u8; INCARNATION_LEN],
    pub(super) identity: WalIdentity,
    /// The highest term and the highest index of all snapshots.
    pub(super) newest: LogId,
    pub(super) keks: &'a Keks,
    pub(super) entropy: &'a dyn Entropy,
    /// Whether to detach the streams from their objects; see [`super::Options::release_streams`].
    pub(super) release_streams: bool,
}

/// The result of planning.
pub(super) struct RecoveryPlan {
    pub(super) state: State,
    /// The only member of `state`.
    pub(super) identity: WalIdentity,
    /// The recovered streams, sorted by name.
    pub(super) streams: Vec<RecoveredStream>,
    /// The unrecoverable streams, sorted by id.
    pub(super) lost_streams: Vec<LostStream>,
}

/// The context that is shared by all streams.
struct RecoveryPlanner<'a> {
    inputs: &'a PlanInputs<'a>,
    /// The entry after which the new log starts.
    at: LogId,
    epoch: u32,
    /// The epoch and the index of the snapshot.
    epoch_before: u32,
    index_before: Option<u64>,
    running_ms: u64,
}

/// A stream after it was extended by the chunks found.
struct ExtendedStream {
    id: StreamId,
    stream: stored::Stream,
    missing: Vec<Range<Offset>>,
    known_offset: u64,
    /// Whether the snapshot lacks the stream although it is from after the stream's creation. The
    /// stream then belongs to a log that was abandoned.
    is_leftover: bool,
    /// The latest epoch in which the stream is known to have existed.
    last_epoch: u32,
    /// The name of a stream that was set aside.
    former_name: Option<String>,
}

/// Builds the recovered State.
///
/// # Errors
///
/// Fails if authentic objects violate an invariant of State, which means that a newer version wrote
/// them.
pub(super) fn plan(
    snapshot: Option<&State>,
    streams: &BTreeMap<StreamId, StreamObjects>,
    inputs: &PlanInputs<'_>,
) -> Result<RecoveryPlan, ImageError> {
    let mut image = snapshot.cloned().unwrap_or_default().to_image();
    let planner = RecoveryPlanner::new(&image, streams, inputs);
    let known = std::mem::take(&mut image.streams).into_iter();
    let mut known: BTreeMap<u64, stored::Stream> =
        known.map(|stream| (stream.id, stream)).collect();
    let (mut by_name, mut lost_streams) = (BTreeMap::<String, ExtendedStream>::new(), Vec::new());
    let mut displaced = Vec::new();
    for (id, objects) in streams.iter().filter(|(_, objects)| !objects.is_retired()) {
        let known = known.remove(&id.get());
        let Some(key) = &objects.key else {
            lost_streams.push(LostStream { stream_id: *id, name: known.map(|stream| stream.name) });
            continue;
        };
        let extended = planner.extend_stream(*id, known, key, objects);
        match by_name.entry(extended.stream.name.clone()) {
            _ if extended.is_leftover => displaced.push(extended.set_aside()),
            Entry::Vacant(free) => {
                free.insert(extended);
            }
            Entry::Occupied(mut taken) => {
                let is_newest = extended.rank() > taken.get().rank();
                let older = if is_newest { taken.insert(extended) } else { extended };
                displaced.push(older.set_aside());
            }
        }
    }
    by_name.extend(displaced.into_iter().map(|it| (it.stream.name.clone(), it)));
    let recovered = by_name.values().map(ExtendedStream::report).collect();
    image.streams = by_name.into_values().map(|extended| extended.stream).collect();
    planner.activate_kek(&mut image, snapshot);
    planner.finish(&mut image);
    Ok(RecoveryPlan {
        state: State::from_image(image)?,
        identity: inputs.identity,
        streams: recovered,
        lost_streams,
    })
}

impl<'a> RecoveryPlanner<'a> {
    fn new(
        image: &stored::State,
        streams: &BTreeMap<StreamId, StreamObjects>,
        inputs: &'a PlanInputs<'a>,
    ) -> Self {
        let intents = streams.values().flat_map(|objects| &objects.chunks);
        let index = intents.map(|(_, intent, _)| *intent).max().max(Some(inputs.newest.index));
        // Without cluster.json, the chunks may be the only record of the newest epoch.
        let epoch = streams.values().filter_map(StreamObjects::newest_epoch).max().unwrap_or(0);
        Self {
            inputs,
            at: LogId {
                term: inputs.newest.term.saturating_add(1),
                index: index.unwrap_or(0).saturating_add(INDEX_GAP),
            },
            epoch: epoch.saturating_add(1).max(inputs.epoch),
            epoch_before: image.epoch,
            index_before: Some(image.applied_index).filter(|index| *index != u64::MAX),
            running_ms: image.running_ms,
        }
    }

    fn extend_stream(
        &self,
        id: StreamId,
        known: Option<stored::Stream>,
        key: &ScannedStreamKey,
        objects: &StreamObjects,
    ) -> ExtendedStream {
        let is_new = known.is_none();
        let mut stream = known.unwrap_or_else(|| undeclared_stream(id));
        if let Some(object) = &key.object {
            // The key stays under the KEK of its object, so that the Writer rotates it if that is old.
            stream.wrapped_key = Some(self.inputs.keks.with_newest(&object.kek_id).wrap(&key.key));
            let others = stream.replaced_key_r.iter().chain(&objects.opened_key_objects);
            stream.replaced_key_r =
                others.chain(&stream.key_object_r).copied().find(|r| *r != object.r);
            stream.key_object_r = Some(object.r);
            if is_new {
                stream.name.clone_from(&object.name);
                stream.settings = object.settings;
                stream.created_epoch = object.origin.created_epoch;
                stream.created_index = object.origin.created_index;
            }
        }
        let epochs = [
            Some(self.epoch_before).filter(|_| !is_new),
            key.object.as_ref().map(|object| object.origin.stored_epoch),
            objects.newest_epoch(),
        ];
        let known_offset = stream.next_offset;
        let mut missing = Vec::new();
        for chunk in &stream.chunks {
            if !objects.chunks.contains(&(chunk.base_offset, chunk.intent, chunk.r)) {
                add(&mut missing, chunk.base_offset..chunk.next_offset);
            }
        }
        let mut end = ChainEnd {
            next: stream.shipped_offset,
            digest: digest(&stream.last_digest),
            time_ms: stream.chunks.last().map_or(0, |chunk| chunk.last_time_ms),
            epoch: if is_new { stream.created_epoch } else { self.epoch_before },
            key_generation: 0,
        };
        for link in chain::follow(end, objects.links()) {
            let (next_end, chunk) = (ChainEnd::of(&link), link.chunk);
            if is_new && stream.chunks.is_empty() {
                // Earlier records may have been trimmed, but the bucket does not record that.
                (stream.first_offset, end.next) = (chunk.base_offset, chunk.base_offset);
            }
            if end.next < chunk.base_offset {
                let lost = end.next..chunk.base_offset;
                stream.chunks.push(self.lost_chunk(&lost, &end, key));
                add(&mut missing, lost);
            }
            if end.epoch < chunk.epoch {
                // An earlier recovery cut the stream here, and its snapshot is unreadable.
                let (epoch, offset) = (chunk.epoch, end.next);
                stream.safe_offsets.push(SafeOffset { epoch, offset });
            }
            end = next_end;
            stream.chunks.push(ChunkRef { sealed_running_ms: self.running_ms, ..chunk });
        }
        self.cut(&mut stream, &end);
        if self.inputs.release_streams {
            stream.object = Some(placeholder_object());
        }
        let last_epoch = epochs.into_iter().flatten().max().unwrap_or(0);
        let created = (stream.created_epoch, Some(stream.created_index));
        let is_leftover = is_new && created <= (self.epoch_before, self.index_before);
        ExtendedStream {
            id,
            stream,
            missing,
            known_offset,
            is_leftover,
            last_epoch,
            former_name: None,
        }
    }

    fn lost_chunk(&self, lost: &Range<u64>, end: &ChainEnd, key: &ScannedStreamKey) -> ChunkRef {
        let range = Offset::new(lost.start)..Offset::new(lost.end);
        let lost = chunk::lost(&range, end.epoch, end.time_ms, &key.key, self.inputs.entropy);
        ChunkRef { sealed_running_ms: self.running_ms, ..lost }
    }

    /// Truncates a stream at the end of its chunks.
    fn cut(&self, stream: &mut stored::Stream, end: &ChainEnd) {
        (stream.next_offset, stream.shipped_offset) = (end.next, end.next);
        // The stream may have been trimmed beyond the shipped records.
        stream.first_offset = stream.first_offset.min(end.next);
        stream.last_digest = end.digest.to_vec().into();
        if let Some(last) = stream.chunks.last() {
            stream.last_time_ms = last.last_time_ms;
        }
        stream.safe_offsets.push(SafeOffset { epoch: self.epoch, offset: end.next });
        stream.open_seals.clear();
        stream.producers.clear();
        // Mark the chunks that were trimmed before they were shipped.
        let first = stream.first_offset;
        let trimmed = stream.chunks.partition_point(|chunk| chunk.next_offset <= first);
        let trimmed = stream.chunks.drain(..trimmed).map(|chunk| MarkedChunk {
            base_offset: chunk.base_offset,
            intent: chunk.intent,
            r: chunk.r,
            index: self.at.index,
            marked_ms: self.running_ms,
        });
        stream.marked_chunks.extend(trimmed);
    }

    /// Activates the last key of the key file that no rotation has replaced, because a replaced one
    /// may have leaked. A rotation after the snapshot shows in the keys of the streams.
    fn activate_kek(&self, image: &mut stored::State, snapshot: Option<&State>) {
        let replaced = image.streams.iter().filter_map(|stream| {
            let before = &snapshot?.stream(StreamId::new(stream.id)?)?.wrapped_key;
            (stream.wrapped_key.as_ref()?.wrapped.len() > before.wrapped.len())
                .then(|| before.kek_id.clone())
        });
        let mut retired: BTreeSet<String> = replaced.chain(image.retired_kek_ids.clone()).collect();
        let keks = self.inputs.keks;
        let active =
            keks.ids().filter(|id| !retired.contains(*id)).last().unwrap_or(keks.newest_id());
        retired.remove(active);
        (image.kek_id, image.kek_fingerprint) =
            (active.to_owned(), keks::fingerprint(keks, active));
        image.retired_kek_ids = retired.into_iter().collect();
    }

    /// Fills in the cluster-wide fields.
    fn finish(&self, image: &mut stored::State) {
        let (LogId { term, index }, WalIdentity { cluster_id, node_id, disk_id, .. }) =
            (self.at, self.inputs.identity);
        let times = image.streams.iter().map(|stream| stream.last_time_ms);
        image.time_ms = times.max().unwrap_or(0).max(image.time_ms);
        image.streams.sort_unstable_by_key(|stream| stream.id);
        image.used_stream_ids.sort_unstable();
        image.deleting_streams.sort_unstable_by_key(|item| item.stream_id);
        image.cluster_id = cluster_id.to_vec().into();
        image.epoch = self.epoch;
        (image.entry_term, image.entry_number) = (term, 0);
        (image.applied_term, image.applied_index) = (term, index);
        (image.membership_term, image.membership_index) = (term, index);
        let node =
            stored::Node { id: node_id, disk_id: disk_id.to_vec().into(), ..Default::default() };
        let configurations = vec![stored::Voters { node_ids: vec![node_id] }];
        let membership = stored::Membership { configurations, nodes: vec![node] };
        let before = image.membership.replace(membership).unwrap_or_default();
        image.removed_node_ids.extend(before.nodes.iter().map(|node| node.id));
        image.removed_node_ids.sort_unstable();
        image.removed_node_ids.dedup();
        // The snapshot descriptor belongs to the lost log.
        image.snapshot = None;
        image.incarnation = self.inputs.incarnation.to_vec().into();
        image.incarnation_before.clear();
        image.keys_changed_index = index;
    }
}

impl ExtendedStream {
    /// Orders streams with the same name. A fenced Writer may have created one late, so the order of
    /// creation counts last.
    fn rank(&self) -> (u32, u32, u64) {
        (self.last_epoch, self.stream.created_epoch, self.stream.created_index)
    }

    /// Closes the stream under a name that no Kubernetes object can have. It was deleted or abandoned,
    /// but its records may be the only copy.
    fn set_aside(mut self) -> Self {
        let (name, suffix) = (std::mem::take(&mut self.stream.name), format!("~{}", self.id));
        let (kept, _) =
            name.split_at(name.floor_char_boundary(STREAM_NAME_BYTES_MAX - suffix.len()));
        self.stream.name = format!("{kept}{suffix}");
        (self.stream.closed, self.stream.permissions) = (true, None);
        Self { former_name: Some(name), ..self }
    }

    fn report(&self) -> RecoveredStream {
        let Self { id, stream, missing, known_offset, .. } = self;
        RecoveredStream {
            stream_id: *id,
            name: stream.name.clone(),
            former_name: self.former_name.clone(),
            first_offset: Offset::new(stream.first_offset),
            next_offset: Offset::new(stream.next_offset),
            newest_ms: Some(stream.last_time_ms).filter(|ms| *ms > 0),
            missing: missing.clone(),
            known_offset: Offset::new(stream.next_offset.max(*known_offset)),
        }
    }
}

/// Returns an empty stream that is known only from its key object.
fn undeclared_stream(id: StreamId) -> stored::Stream {
    stored::Stream {
        id: id.get(),
        object: Some(placeholder_object()),
        revision: FIRST_REVISION,
        last_digest: FIRST_DIGEST.to_vec().into(),
        ..stored::Stream::default()
    }
}

/// Returns a placeholder for a Kubernetes object that is unknown or gone.
fn placeholder_object() -> stored::ObjectRef {
    stored::ObjectRef { uid: RECOVERED_UID.to_owned(), ..stored::ObjectRef::default() }
}

fn digest(bytes: &[u8]) -> chain::Digest {
    bytes.try_into().unwrap_or(FIRST_DIGEST)
}

/// Appends a range, merging it with the last one if they are adjacent.
fn add(missing: &mut Vec<Range<Offset>>, range: Range<u64>) {
    let range = Offset::new(range.start)..Offset::new(range.end);
    if let Some(last) = missing.last_mut().filter(|last| last.end == range.start) {
        last.end = range.end;
    } else {
        missing.push(range);
    }
}

/// The result of a recovery. Records that had not been shipped are lost with the volume, and the
/// bucket does not show how many there were.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The epoch of the recovered Writer. It signals to readers that records may have been lost.
    pub epoch: u32,
    /// The snapshot that the recovery started from, or `None` if no snapshot is readable.
    pub snapshot: Option<ObjectKey>,
    /// Newer snapshots that could not be read.
    pub unreadable_snapshots: Vec<SkippedObject>,
    /// Chunks that failed a check, and key objects that the key file cannot open.
    pub ignored_objects: Vec<SkippedObject>,
    /// The recovered streams, sorted by name.
    pub streams: Vec<RecoveredStream>,
    /// The streams that are entirely unreadable, sorted by id.
    pub lost_streams: Vec<LostStream>,
}

impl RecoveryReport {
    /// Returns whether no shipped data is known to be missing from the bucket.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        is_complete(&self.streams, &self.lost_streams)
            && !self.ignored_objects.iter().any(|it| it.is_loss)
    }
}

pub(super) fn is_complete(streams: &[RecoveredStream], lost_streams: &[LostStream]) -> bool {
    lost_streams.is_empty() && streams.iter().all(|stream| stream.missing.is_empty())
}

/// A stream that was recovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredStream {
    /// The id of the stream, which is unchanged.
    pub stream_id: StreamId,
    /// The name of the stream.
    pub name: String,
    /// The original name, if a newer stream has it or a fenced Writer had created this one. Such a
    /// stream is closed.
    pub former_name: Option<String>,
    /// The offset of the oldest record.
    pub first_offset: Offset,
    /// The offset that the next record will get.
    pub next_offset: Offset,
    /// The log time of the newest record, if any, in milliseconds since the Unix epoch.
    pub newest_ms: Option<u64>,
    /// The sorted offset ranges whose chunks are missing or damaged. Reading them fails.
    pub missing: Vec<Range<Offset>>,
    /// The stream reached at least this offset when the snapshot was taken. The records after
    /// `next_offset` had not been shipped.
    pub known_offset: Offset,
}

impl RecoveredStream {
    /// Describes the known losses, with one message per offset range, and one for a lost name.
    #[must_use]
    pub fn losses(&self) -> Vec<String> {
        let Self { next_offset, known_offset, missing, .. } = self;
        let missing = missing.iter().map(|Range { start, end }| {
            format!(
                "offsets {start} to {end} (exclusive) are missing: restore their chunks from a \
                 copy of the bucket"
            )
        });
        let unshipped = (known_offset > next_offset).then(|| {
            format!(
                "at least offsets {next_offset} to {known_offset} (exclusive) had not been shipped"
            )
        });
        let renamed = self.former_name.iter().map(|name| {
            format!(
                "it was renamed from {name:?} and closed, because it had been deleted or belongs to \
                 a fenced Writer: delete it unless you need its records"
            )
        });
        renamed.chain(missing).chain(unshipped).collect()
    }
}

/// A stream that could not be recovered. Its objects are left in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostStream {
    /// The id of the stream.
    pub stream_id: StreamId,
    /// The name of the stream, if the snapshot has it.
    pub name: Option<String>,
}

/// Returns the chunks that the Writer will refer to, for verification.
pub(super) fn expected(state: &State) -> WriterView {
    let streams: BTreeMap<_, _> =
        state.streams().map(|stream| (stream.id, expected_stream(stream))).collect();
    WriterView { streams }
}

fn expected_stream(stream: &Stream) -> ExpectedStream {
    let heads = stream.chunks.iter().map(|chunk| ReferencedChunk {
        base_offset: Offset::new(chunk.base_offset),
        next_offset: Offset::new(chunk.next_offset),
        head_sha256: <[u8; 32]>::try_from(chunk.head_sha256.as_ref()).unwrap_or_default(),
    });
    ExpectedStream {
        name: stream.name.to_string(),
        first_offset: stream.first,
        shipped_offset: stream.shipped,
        heads: heads.collect(),
    }
}
