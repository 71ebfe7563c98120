//! The archive is a copy of the log in the object store. This module defines the content of its
//! objects, and which of them count. The [archiver](crate::objects::archiver) uploads them.
//!
//! ```text
//! content  = index section │ one section for each stream of the index, in its order
//! index    = length (4, little endian) │ stored.v1.ArchiveIndex
//! stream   = for each append, in log order: op (76, as in a BATCH entry) │ its cursor, if any │
//!            its records or its frame, unless omitted
//! ```
//!
//! An object omits only those records that are in a committed chunk, or deleted, as of its own last
//! entry. The end of every object is therefore a complete state. A cursor is never omitted, because
//! the outcome of its append depends on it. Objects may overlap, because each leader continues where
//! its own listing ends.
//!
//! The index has the [`outcomes`] of each entry, which the [`replay`] compares with its own.
//!
//! Several objects are uploaded at a time, so the archive may have a gap near its end. Only the part
//! before the first gap counts.
//!
//! [`log_listing`] finds the objects near a position in the log, and the recovery [`window`]
//! decides how long they are kept.

pub(crate) mod log_listing;
pub(super) mod offsets;
pub(crate) mod outcomes;
pub(crate) mod replay;
pub(crate) mod unauthentic;
pub(super) mod window;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{
    ArchiveIndex, ArchivedEntry, ArchivedStream, CursorMove, Erase,
};
use pyramid_protocol::{LogId, Offset, StoredBatch, StoredRecords, StreamId};
use pyramid_runtime::Threads;
use pyramid_state::entry::{self, BATCH_HEADER_LEN, Entry, EntryKind, OP_LEN, Op};
use pyramid_state::live_index::LiveBatch;
use pyramid_state::view::ChunkCommit;
use pyramid_storage::DamagedError;
use pyramid_storage::archive_object::{self, Sections};
use pyramid_storage::key_object::{self, OpenError};
use pyramid_storage::object_names::ArchiveName;
use pyramid_wal::LogEntry;
use sha2::{Digest as _, Sha256};

use self::offsets::NextOffsets;
use crate::objects::store::ChunkStore;

/// The maximum size of an object, in bytes of memory before compression.
pub const OBJECT_BYTES_MAX: u64 = 64 << 20;

/// The memory that an entry or an append takes besides its bytes while an object is built.
const ITEM_BYTES: usize = 160;

/// An append of this size fills most of its entry, so copying it would save little memory.
const SHARED_BYTES_MIN: usize = entry::ENTRY_BYTES_MAX / 4 * 3;

/// Identifies an entry within its history: its stamp has the leader's clocks in milliseconds.
pub(crate) type EntryDigest = [u8; 32];

const MALFORMED: entry::Error = entry::Error::Malformed {
    what: "the archive object is invalid",
};

/// The zstd level of an [`Outline`].
const OUTLINE_LEVEL: i32 = 1;

/// Collects consecutive entries for one object.
#[derive(Default)]
pub(crate) struct ArchiveBuilder {
    entries: Vec<ArchivedEntry>,
    streams: BTreeMap<StreamId, StreamAppends>,
    last: Option<LogId>,
    len_bytes: usize,
}

#[derive(Default)]
struct StreamAppends {
    first_offset: u64,
    /// The number of records in the appends that took effect.
    record_count: u64,
    omitted: Vec<AppendHead>,
    /// The later appends, each with its log index and its position within the entry.
    kept: VecDeque<((u64, u32), AppendHead, Bytes)>,
}

/// An append without its records, which is all that `State::apply` needs.
struct AppendHead {
    op: Op,
    /// The encoded cursor, which is empty if the append has none.
    cursor: Box<[u8]>,
}

impl ArchiveBuilder {
    /// Adds the next entry, which this replica has applied. Returns `false` instead if the object would
    /// then exceed `bytes_max`. The first entry is always added. `without_effect` is as in
    /// [`pyramid_state::ApplyResult::without_effect`].
    pub(crate) fn push(
        &mut self,
        LogEntry { id, payload }: &LogEntry,
        without_effect: &[usize],
        bytes_max: u64,
    ) -> Result<bool, entry::Error> {
        let head = Bytes::copy_from_slice(head(payload));
        let decoded = Entry::decode_up_to(payload, u32::MAX)?;
        let outcomes = outcomes::encode(&decoded, without_effect);
        let (ops, cursors, data) = if let Entry::Batch {
            ops, cursors, data, ..
        } = decoded
        {
            (ops, cursors, data)
        } else {
            (Vec::new(), Vec::new(), Bytes::new())
        };
        let op_bytes = |op: &Op| ITEM_BYTES + op.cursor_len as usize + op.stored_len() as usize;
        let ops_bytes: usize = ops.iter().map(op_bytes).sum();
        let len_bytes = self.len_bytes + ITEM_BYTES + head.len() + ops_bytes;
        if self.last.is_some() && len_bytes as u64 > bytes_max {
            return Ok(false);
        }
        let mut stream_ids = Vec::new();
        for (position, (&op, cursor)) in (0_u32..).zip(entry::with_cursors(&ops, &cursors)) {
            // A slice keeps the whole entry in memory, even after its other appends are omitted.
            let mut records = op.records(&data)?.bytes().clone();
            if records.len() < SHARED_BYTES_MIN {
                records = Bytes::copy_from_slice(&records);
            }
            let stream = self.streams.entry(op.stream_id).or_default();
            if without_effect.binary_search(&(position as usize)).is_err() {
                stream.record_count += u64::from(op.record_count);
            }
            let cursor = cursor
                .map(CursorMove::encode_to_vec)
                .unwrap_or_default()
                .into();
            stream
                .kept
                .push_back(((id.index, position), AppendHead { op, cursor }, records));
            stream_ids.push(op.stream_id.get());
        }
        self.entries.push(ArchivedEntry {
            term: id.term,
            head,
            stream_ids,
            outcomes,
        });
        self.last = Some(*id);
        self.len_bytes = len_bytes;
        Ok(true)
    }

    /// Omits the records that an entry of this object has committed.
    pub(super) fn omit(
        &mut self,
        ChunkCommit {
            stream_id,
            live_from,
        }: ChunkCommit,
    ) {
        let Some(stream) = self.streams.get_mut(&stream_id) else {
            return;
        };
        let is_shipped = |position| live_from.is_none_or(|live_from| position < live_from);
        while let Some((_, head, records)) = stream.kept.pop_front_if(|it| is_shipped(it.0)) {
            self.len_bytes -= records.len();
            stream.omitted.push(head);
        }
    }

    /// Takes the first offset of each stream from `offsets`, and moves those past this object.
    pub(super) fn assign_offsets(&mut self, offsets: &mut NextOffsets) {
        for (id, stream) in &mut self.streams {
            stream.first_offset = offsets.advance(*id, stream.record_count);
        }
        offsets.index += self.entries.len() as u64;
    }

    pub(super) fn stream_ids(&self) -> Vec<StreamId> {
        self.streams.keys().copied().collect()
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.last
    }

    pub(super) fn last_digest(&self) -> Option<EntryDigest> {
        self.entries
            .last()
            .map(|entry| digest(entry.term, &entry.head))
    }

    /// Returns the memory in use, which exceeds the length of the content.
    pub(crate) fn len_bytes(&self) -> u64 {
        self.len_bytes as u64
    }

    /// Encodes the content. `index` provides the fields that do not come from the entries.
    pub(super) fn finish(self, index: ArchiveIndex) -> Sections {
        let count = |len: usize| u32::try_from(len).expect("an object is far below 4 GiB");
        let streams = self.streams.iter().map(|(id, it)| ArchivedStream {
            stream_id: id.get(),
            append_count: count(it.omitted.len() + it.kept.len()),
            omitted_count: count(it.omitted.len()),
            first_offset: it.first_offset,
        });
        let index = ArchiveIndex {
            entries: self.entries,
            streams: streams.collect(),
            ..index
        };
        let mut sections = Sections::default();
        let index = index.encode_to_vec();
        sections.write(&count(index.len()).to_le_bytes());
        sections.write(&index);
        for StreamAppends { omitted, kept, .. } in self.streams.into_values() {
            sections.end_section();
            let omitted = omitted.into_iter().map(|head| (head, Bytes::new()));
            for (head, records) in omitted.chain(kept.into_iter().map(|it| (it.1, it.2))) {
                let mut row = [0; OP_LEN];
                head.op.encode(&mut row.as_mut_slice());
                sections.write(&row);
                sections.write(&head.cursor);
                sections.write(&records);
            }
        }
        sections
    }
}

/// Returns the part of a payload that the index holds.
fn head(payload: &Bytes) -> &[u8] {
    let is_batch = EntryKind::of(payload) == Ok(EntryKind::Batch);
    payload
        .get(..BATCH_HEADER_LEN)
        .filter(|_| is_batch)
        .unwrap_or(payload)
}

/// Returns the digest of an entry. `payload` may be only its head.
pub(crate) fn digest(term: u64, payload: &Bytes) -> EntryDigest {
    Sha256::new()
        .chain_update(term.to_le_bytes())
        .chain_update(head(payload))
        .finalize()
        .into()
}

/// Authenticates and decodes a stored object. All readers of the archive use this.
///
/// # Errors
///
/// An object that is [`OpenError::Unsupported`] is from a newer version, and must not be skipped.
pub(crate) async fn open(
    chunks: &ChunkStore,
    name: ArchiveName,
    bytes: Bytes,
) -> Result<Archive, OpenError> {
    let object = chunks.names.archive(&name).to_string();
    let cluster_id = chunks.names.cluster_id();
    let keks = chunks.keks.loaded();
    let opening = chunks.threads.spawn_blocking(move || {
        let content = archive_object::open(&object, &bytes, cluster_id, &name, &keks)?;
        let kek_id = key_object::peek_kek_id(&bytes).unwrap_or_default();
        match Archive::decode(&name, content) {
            Ok(Some(archive)) => Ok(Archive { kek_id, ..archive }),
            Err(error) if error.is_from_newer_version() => Err(OpenError::Unsupported {
                object,
                is_authentic: true,
            }),
            Ok(None) | Err(_) => Err(DamagedError { object }.into()),
        }
    });
    opening.await.expect("opening an object does not panic")
}

/// The compressed content of an object without its records, which is all that a replay needs.
#[derive(Clone)]
pub(crate) struct Outline {
    name: ArchiveName,
    kek_id: String,
    compressed: Bytes,
}

impl Outline {
    pub(crate) fn len_bytes(&self) -> u64 {
        self.compressed.len() as u64
    }

    /// Returns the object without any records.
    pub(crate) async fn expand(self, threads: Threads) -> Archive {
        let expanding = threads.spawn_blocking(move || {
            let content = zstd::decode_all(&*self.compressed).ok()?;
            let archive = Archive::decode_sections(&self.name, content.into(), None).ok()??;
            Some(Archive {
                kek_id: self.kek_id,
                outline: self.compressed,
                ..archive
            })
        });
        let expanded = expanding.await.ok().flatten();
        expanded.expect("an outline is made from a valid object")
    }
}

/// The decoded content of an object.
pub(crate) struct Archive {
    pub(crate) name: ArchiveName,
    /// The KEK that has encrypted the object.
    pub(crate) kek_id: String,
    outline: Bytes,
    pub(crate) entries: Vec<ReplayEntry>,
    /// The next offset before this object, by the id of each stream that has appends in it.
    pub(crate) first_offsets: BTreeMap<u64, u64>,
    pub(crate) previous_digest: Option<EntryDigest>,
    pub(crate) interval_ms: u64,
    /// The first entry that was not known to be archived when the upload began.
    pub(crate) unconfirmed_index: u64,
    /// The last term in the log of a replica that has handed these entries in without knowing them to
    /// be committed.
    pub(crate) uncommitted_term: Option<u64>,
}

/// An entry of an object.
pub(crate) struct ReplayEntry {
    pub(crate) id: LogId,
    pub(crate) head: Bytes,
    /// The entry for `State::apply`. A batch has no data.
    pub(crate) entry: Entry,
    /// The records of each append in a batch, unless they are omitted or this is an [`Outline`].
    pub(crate) records: Vec<Option<StoredRecords>>,
    /// The positions of the appends whose records the stored object omits, in ascending order.
    pub(crate) omitted: Vec<usize>,
    /// Whether each append, or the command, took effect when the Writer applied it.
    pub(crate) outcomes: Vec<bool>,
}

impl ReplayEntry {
    /// Decodes an entry of the WAL, which has all records but no outcomes.
    pub(crate) fn of_wal(LogEntry { id, payload }: &LogEntry) -> Result<Self, entry::Error> {
        let entry = Entry::decode_up_to(payload, u32::MAX)?;
        let mut records = Vec::new();
        if let Entry::Batch { ops, data, .. } = &entry {
            records.extend(ops.iter().map(|op| op.records(data).ok()));
        }
        Ok(Self {
            id: *id,
            head: payload.slice_ref(head(payload)),
            entry,
            records,
            omitted: Vec::new(),
            outcomes: Vec::new(),
        })
    }

    /// Returns a copy of the records of `live`, if this entry has them.
    pub(crate) fn batch(&self, live: LiveBatch) -> Option<StoredBatch> {
        let Entry::Batch { ops, .. } = &self.entry else {
            return None;
        };
        let position = (self.id.index == live.index).then_some(live.op as usize)?;
        let op = ops.get(position)?;
        let mut records = self.records.get(position)?.clone()?;
        records.detach();
        Some(StoredBatch {
            base_offset: live.base,
            append_time_ms: live.time_ms,
            record_count: op.record_count,
            records_crc32c: op.records_crc32c,
            records,
        })
    }
}

/// An append that has written records.
pub(crate) struct ArchivedBatch<'a> {
    pub(crate) stream_id: StreamId,
    pub(crate) entry: &'a ReplayEntry,
    pub(crate) live: LiveBatch,
    pub(crate) has_cursor: bool,
    pub(crate) is_omitted: bool,
}

impl ArchivedBatch<'_> {
    pub(crate) fn offsets(&self) -> Range<Offset> {
        let base = self.live.base;
        base..Offset::new(base.get().saturating_add(self.live.record_count.into()))
    }
}

impl Archive {
    /// Returns the batches in log order. Their offsets need neither a State nor another object.
    pub(crate) fn batches(&self) -> impl Iterator<Item = ArchivedBatch<'_>> + Send {
        let mut offsets = self.first_offsets.clone();
        let mut batches = Vec::new();
        for entry in &self.entries {
            let Entry::Batch { stamp, ops, .. } = &entry.entry else {
                continue;
            };
            for ((position, op), took_effect) in (0_u32..).zip(ops).zip(&entry.outcomes) {
                if !took_effect || op.record_count == 0 {
                    continue;
                }
                let next = offsets.entry(op.stream_id.get()).or_default();
                batches.push(ArchivedBatch {
                    stream_id: op.stream_id,
                    entry,
                    live: LiveBatch {
                        base: Offset::new(*next),
                        record_count: op.record_count,
                        index: entry.id.index,
                        op: position,
                        time_ms: stamp.time_ms,
                        len_bytes: op.records_len,
                    },
                    has_cursor: op.cursor_len > 0,
                    is_omitted: entry.omitted.binary_search(&(position as usize)).is_ok(),
                });
                *next = next.saturating_add(op.record_count.into());
            }
        }
        batches.into_iter()
    }

    /// Returns the ids and names of the streams that these entries create.
    pub(crate) fn created_streams(&self) -> impl Iterator<Item = (StreamId, &str)> {
        self.entries.iter().filter_map(|it| {
            let Entry::Control {
                command: Command::CreateStream(create),
                ..
            } = &it.entry
            else {
                return None;
            };
            let id = StreamId::new(create.stream_id).filter(|_| it.outcomes == [true])?;
            Some((id, create.name.as_str()))
        })
    }

    /// Returns the erasures that have taken effect, each with its log index.
    pub(crate) fn erasures(&self) -> impl Iterator<Item = (u64, &Erase)> {
        self.entries.iter().filter_map(|it| {
            let Entry::Control {
                command: Command::Erase(erase),
                ..
            } = &it.entry
            else {
                return None;
            };
            (it.outcomes == [true]).then_some((it.id.index, erase))
        })
    }

    pub(crate) fn into_outline(self) -> Outline {
        Outline {
            name: self.name,
            kek_id: self.kek_id,
            compressed: self.outline,
        }
    }

    /// Decodes authenticated content. Returns `None` if it belongs under another name.
    ///
    /// # Errors
    ///
    /// Fails if the content is invalid or from a newer version.
    pub(crate) fn decode(name: &ArchiveName, content: Bytes) -> Result<Option<Self>, entry::Error> {
        let mut outline = Vec::new();
        let archive = Self::decode_sections(name, content, Some(&mut outline))?;
        let outline = zstd::bulk::compress(&outline, OUTLINE_LEVEL).expect("the level is valid");
        // The copy frees the spare capacity, which is as large as the input.
        let outline = Bytes::copy_from_slice(&outline);
        Ok(archive.map(|archive| Self { outline, ..archive }))
    }

    /// Copies all but the records to `outline`. Without that, `content` is itself such a copy.
    fn decode_sections(
        name: &ArchiveName,
        mut content: Bytes,
        mut outline: Option<&mut Vec<u8>>,
    ) -> Result<Option<Self>, entry::Error> {
        let mut uncopied = content.clone();
        let len = content.try_get_u32_le().map_err(|_| MALFORMED)?;
        let index = take(&mut content, len as usize)?;
        let ArchiveIndex {
            epoch,
            previous_digest,
            entries,
            streams,
            interval_ms,
            unconfirmed_index,
            uncommitted_term,
        } = entry::decode_part("stored.v1.ArchiveIndex", &index)?;
        if (epoch, entries.last().map(|it| it.term)) != (name.epoch, Some(name.term)) {
            return Ok(None);
        }
        let mut first_offsets = BTreeMap::new();
        let mut appends = BTreeMap::<u64, VecDeque<_>>::new();
        for ArchivedStream {
            stream_id,
            append_count,
            omitted_count,
            first_offset,
        } in streams
        {
            first_offsets.insert(stream_id, first_offset);
            for number in 0..append_count {
                let op = Op::decode(&take(&mut content, OP_LEN)?)?;
                let cursor = op.take_cursor(&mut content)?;
                let is_omitted = number < omitted_count;
                let mut records = None;
                if let Some(outline) = outline.as_mut().filter(|_| !is_omitted) {
                    outline.extend_from_slice(&uncopied.slice(..uncopied.len() - content.len()));
                    records = Some(
                        op.take_verified_records(&mut content)
                            .map_err(|_| MALFORMED)?,
                    );
                    uncopied = content.clone();
                }
                appends
                    .entry(stream_id)
                    .or_default()
                    .push_back((op, cursor, records, is_omitted));
            }
        }
        if let Some(outline) = outline {
            outline.extend_from_slice(&uncopied);
        }
        if !content.is_empty()
            || entries.len() as u64 != name.last - name.first + 1
            || !entries.is_sorted_by_key(|it| it.term)
        {
            return Err(MALFORMED);
        }
        let entries = (name.first..=name.last)
            .zip(entries)
            .map(|(index, archived)| {
                let ArchivedEntry {
                    term,
                    head,
                    stream_ids,
                    outcomes,
                } = archived;
                let mut ops = Vec::new();
                let mut cursors = Vec::new();
                let mut records = Vec::new();
                let mut omitted = Vec::new();
                for id in &stream_ids {
                    let append = appends.get_mut(id).and_then(VecDeque::pop_front);
                    let (op, cursor, kept, is_omitted) = append.ok_or(MALFORMED)?;
                    omitted.extend(is_omitted.then_some(ops.len()));
                    ops.push(op);
                    cursors.extend(cursor);
                    records.push(kept);
                }
                let entry = if EntryKind::of(&head)? == EntryKind::Batch {
                    let stamp = entry::stamp_of(&head).ok_or(MALFORMED)?;
                    Entry::Batch {
                        stamp,
                        ops,
                        cursors,
                        data: Bytes::new(),
                    }
                } else {
                    Entry::decode_up_to(&head, u32::MAX)?
                };
                let outcomes = outcomes::decode(&entry, &outcomes).ok_or(MALFORMED)?;
                Ok(ReplayEntry {
                    id: LogId { term, index },
                    head,
                    entry,
                    records,
                    omitted,
                    outcomes,
                })
            });
        let entries = entries.collect::<Result<_, _>>()?;
        let previous_digest = previous_digest.as_ref().try_into().ok();
        Ok(Some(Self {
            name: *name,
            kek_id: String::new(),
            outline: Bytes::new(),
            entries,
            first_offsets,
            previous_digest,
            interval_ms,
            unconfirmed_index,
            uncommitted_term,
        }))
    }
}

fn take(content: &mut Bytes, len: usize) -> Result<Bytes, entry::Error> {
    if len <= content.len() {
        Ok(content.split_to(len))
    } else {
        Err(MALFORMED)
    }
}

/// An object in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ListedArchive {
    pub(crate) name: ArchiveName,
    pub(crate) len: u64,
}

/// Returns the objects of these epochs that have an entry at `next` or later, in the order in which
/// they are applied. An epoch ends where the first object of a later one starts, which excludes the
/// late uploads of the replicas that a survivor has fenced.
pub(crate) fn objects_to_replay(
    listed: &[ListedArchive],
    epochs: Range<u64>,
    next: u64,
) -> Vec<ListedArchive> {
    let listed: Vec<_> = listed
        .iter()
        .filter(|it| epochs.contains(&it.name.epoch))
        .collect();
    let mut found = Vec::new();
    let mut end = u64::MAX;
    for epoch in listed.chunk_by(|a, b| a.name.epoch == b.name.epoch).rev() {
        found.extend(
            epoch
                .iter()
                .copied()
                .filter(|it| (next..end).contains(&it.name.last)),
        );
        end = epoch.iter().map(|it| it.name.first).fold(end, u64::min);
    }
    found.sort_by_key(|it: &ListedArchive| (it.name.first, it.name.last));
    found
}

/// Returns the first index from `next` on that the objects of these epochs do not have.
pub(crate) fn first_missing(listed: &[ListedArchive], epochs: Range<u64>, next: u64) -> u64 {
    let names = objects_to_replay(listed, epochs, next)
        .into_iter()
        .map(|it| it.name);
    names.fold(next, |next, it| {
        if it.first <= next {
            next.max(it.last + 1)
        } else {
            next
        }
    })
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::Records;
    use pyramid_runtime::SeededEntropy;
    use pyramid_state::entry::{Append, Stamp};
    use pyramid_storage::{ClusterId, Keks};

    use super::*;

    fn listed(ranges: &[(u64, u64, u64)]) -> Vec<ListedArchive> {
        let name = |&(epoch, first, last)| ArchiveName {
            epoch,
            first,
            last,
            term: 1,
            r: 0,
        };
        ranges
            .iter()
            .map(|range| ListedArchive {
                name: name(range),
                len: 1,
            })
            .collect()
    }

    #[test]
    fn archive_ends_at_its_first_gap() {
        let objects = listed(&[(0, 0, 4), (0, 5, 7), (0, 5, 9), (0, 8, 8), (0, 11, 12)]);
        let missing = [0, 6, 10, 11, 13].map(|next| first_missing(&objects, 0..1, next));
        assert_eq!(missing, [10, 10, 10, 13, 13]);
    }

    #[test]
    fn late_upload_of_an_earlier_epoch_does_not_count() {
        let objects = listed(&[(0, 0, 4), (0, 5, 20), (1, 5, 9)]);
        assert_eq!(
            objects_to_replay(&objects, 0..2, 0),
            listed(&[(0, 0, 4), (1, 5, 9)])
        );
        assert_eq!(first_missing(&objects, 0..2, 0), 10);
    }

    fn batch(index: u64, appends: &[(u64, &str)]) -> LogEntry {
        let appends = appends.iter().map(|(id, value)| Append {
            stream_id: StreamId::new(*id).unwrap(),
            stream_revision: 1,
            expectation: None,
            producer: None,
            records: Some(Records::from_values(&[*value]).unwrap()),
            cursor: (*id == 1).then(|| {
                CursorMove {
                    next: (*value).to_owned(),
                    ..CursorMove::default()
                }
                .into()
            }),
        });
        let stamp = Stamp {
            term: 1,
            number: index,
            ..Stamp::default()
        };
        let payload = entry::encode_appends(stamp, appends.collect());
        LogEntry {
            id: LogId { term: 1, index },
            payload,
        }
    }

    #[test]
    fn only_the_first_entry_may_exceed_the_limit() {
        let mut builder = ArchiveBuilder::default();
        assert!(
            builder
                .push(&batch(4, &[(1, "a"), (2, "b")]), &[], 0)
                .unwrap()
        );
        let next = batch(5, &[(1, "c"), (2, "d")]);
        let len = builder.len_bytes();
        let results = [2 * len - 1, 2 * len].map(|bytes_max| {
            let is_added = builder.push(&next, &[], bytes_max).unwrap();
            (is_added, builder.last().unwrap().index, builder.len_bytes())
        });
        assert_eq!(results, [(false, 4, len), (true, 5, 2 * len)]);
    }

    #[test]
    fn entries_come_back_without_their_shipped_records() {
        let log = [
            batch(4, &[(1, "a"), (2, "b")]),
            batch(5, &[(1, "c"), (1, "d")]),
        ];
        let mut builder = ArchiveBuilder::default();
        log.iter()
            .for_each(|entry| assert!(builder.push(entry, &[1], u64::MAX).unwrap()));
        builder.omit(ChunkCommit {
            stream_id: StreamId::new(1).unwrap(),
            live_from: Some((5, 1)),
        });

        let entropy = SeededEntropy::new(1);
        let cluster_id = ClusterId::new([7; 16]);
        let keks = Keks::parse(&Keks::generate("kek", &entropy)).unwrap();
        let name = ArchiveName {
            epoch: 0,
            first: 4,
            last: 5,
            term: 1,
            r: 0,
        };
        let sections = builder.finish(ArchiveIndex::default());
        let encrypted = sections
            .encrypt(cluster_id, &name, &keks, &entropy)
            .unwrap();
        let content = archive_object::open("", &encrypted, cluster_id, &name, &keks).unwrap();
        let decode = |name, content| Archive::decode(&name, content);

        let archive = decode(name, content.clone()).unwrap().unwrap();
        let mut kept = Vec::new();
        for (found, original) in archive.entries.iter().zip(&log) {
            let Ok(Entry::Batch {
                stamp,
                ops,
                cursors,
                ..
            }) = Entry::decode(&original.payload)
            else {
                unreachable!()
            };
            assert_eq!(
                found.entry,
                Entry::Batch {
                    stamp,
                    ops,
                    cursors,
                    data: Bytes::new()
                }
            );
            assert_eq!(found.outcomes, [true, false]);
            assert_eq!(digest(1, &found.head), digest(1, &original.payload));
            kept.extend(
                found
                    .records
                    .iter()
                    .map(|it| it.as_ref()?.bytes().last().copied()),
            );
        }
        assert_eq!(kept, [None, Some(b'b'), None, Some(b'd')]);
        assert!(
            decode(ArchiveName { epoch: 1, ..name }, content.clone())
                .unwrap()
                .is_none()
        );
        for len in 0..content.len() {
            assert!(decode(name, content.slice(..len)).is_err(), "{len} bytes");
        }
    }
}
