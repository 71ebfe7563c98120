//! A reference model of State. It keeps the whole history and answers every query by scanning it.
//!
//! It shares the command and outcome types with State, but no code. `random` runs both side by
//! side.

mod acknowledged;
mod cursors;
mod random;

use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::{LogId, Offset, StreamId};
use stored::command::Command;

use self::acknowledged::ModelAcknowledged;
use self::cursors::ModelCursors;
use crate::entry::{Entry, Op, Stamp};
use crate::{
    AppendOutcome, AppendPosition, AppendRefusal, ControlOutcome, ControlRefusal, DeletingStream,
    ProducerInstance,
};

/// The complete history of a log.
#[derive(Clone, Default)]
pub(super) struct StateModel {
    pub(super) is_bootstrapped: bool,
    pub(super) epoch: u64,
    pub(super) level: u32,
    pub(super) is_drained: bool,
    /// The stamps of the accepted entries, each with the resulting log time.
    pub(super) accepted_stamps: Vec<(Stamp, u64)>,
    /// All streams, including deleted ones.
    pub(super) streams: Vec<ModelStream>,
    pub(super) subscriptions: Vec<stored::Subscription>,
    acknowledged: ModelAcknowledged,
    /// The epoch and index of the newest snapshot.
    pub(super) snapshot: Option<(u64, u64)>,
    /// The accepted `SetIncarnation` commands.
    pub(super) incarnations: Vec<stored::SetIncarnation>,
    pub(super) kek_id: String,
    pub(super) keys_changed_index: u64,
}

#[derive(Clone)]
pub(super) struct ModelStream {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) created_index: u64,
    pub(super) is_alive: bool,
    pub(super) object: stored::ObjectRef,
    /// How often the stream was closed or reopened. An odd number means that it is closed.
    pub(super) close_toggles: u32,
    pub(super) first: u64,
    pub(super) batches: Vec<ModelBatch>,
    pub(super) seals: Vec<ModelSeal>,
    /// Each generation of the stream key, oldest first, with its KEK and the random name suffix
    /// (`r`) of its key object.
    pub(super) keys: Vec<(String, Option<u64>)>,
    /// The number of generations whose key objects are deleted.
    pub(super) deleted_keys: usize,
    pub(super) producers: Vec<ModelProducer>,
    /// The number of producers ever created. It identifies a batch's producer even if ids are
    /// reused.
    pub(super) producers_created: usize,
    /// The owners of the removed producers that have not started again, oldest first.
    pub(super) removed: Vec<(String, String)>,
    pub(super) cursors: ModelCursors,
    /// The safe offsets, as (epoch, offset).
    pub(super) safe: Vec<(u64, u64)>,
    pub(super) last_time_ms: u64,
    /// The retention time and size, where 0 means unlimited.
    pub(super) retention: (u64, u64),
    /// The index and running time of the deletion, until the objects are deleted too.
    pub(super) deleting: Option<(u64, u64)>,
}

#[derive(Clone, Debug)]
pub(super) struct ModelBatch {
    pub(super) base: u64,
    pub(super) count: u64,
    pub(super) time_ms: u64,
    pub(super) index: u64,
    pub(super) op: u32,
    pub(super) len: u32,
    pub(super) crc32c: u32,
    /// The producer's number, its instance, and the first sequence.
    pub(super) producer: Option<(usize, u32, u64)>,
}

#[derive(Clone)]
pub(super) struct ModelSeal {
    pub(super) base: u64,
    pub(super) next: u64,
    pub(super) intent: u64,
    /// The running time of the seal.
    pub(super) sealed_ms: u64,
    /// The digest after the chunk, once it is committed.
    pub(super) committed: Option<Vec<u8>>,
    /// The length of the chunk, once it is committed.
    pub(super) len: u64,
    /// The index and running time of the entry that marked the chunk.
    pub(super) marked: Option<(u64, u64)>,
}

#[derive(Clone)]
pub(super) struct ModelProducer {
    pub(super) id: u64,
    pub(super) number: usize,
    pub(super) owner: (String, String),
    pub(super) instance: u32,
    pub(super) used_ms: u64,
}

impl ModelProducer {
    /// Returns the number of appends that can be compared.
    fn window(&self) -> usize {
        if is_temporary(&self.owner.1) { 80 } else { 16 }
    }

    fn is_idle(&self, running_ms: u64) -> bool {
        let idle_ms = running_ms - self.used_ms;
        idle_ms >= DAY_MS || (is_temporary(&self.owner.1) && idle_ms >= 15 * 60_000)
    }
}

fn is_temporary(name: &str) -> bool {
    name.starts_with("pyramid.temporary/")
}

/// The model's result for one entry.
#[derive(Debug, PartialEq)]
pub(super) enum EntryResult {
    Appends(Vec<AppendOutcome>),
    Control(ControlOutcome),
    Nothing,
}

impl StateModel {
    pub(super) fn time_ms(&self) -> u64 {
        self.accepted_stamps
            .iter()
            .map(|(_, time)| *time)
            .max()
            .unwrap_or(0)
    }

    pub(super) fn running_ms(&self) -> u64 {
        self.accepted_stamps
            .iter()
            .map(|(stamp, _)| stamp.running_ms)
            .max()
            .unwrap_or(0)
    }

    pub(super) fn apply(&mut self, at: LogId, entry: &Entry) -> EntryResult {
        match entry {
            Entry::Batch {
                stamp,
                ops,
                cursors,
                ..
            } => {
                if !self.accept_entry(at, *stamp) {
                    return EntryResult::Appends(vec![
                        AppendOutcome::Refused(AppendRefusal::Voided);
                        ops.len()
                    ]);
                }
                let mut outcomes = Vec::new();
                for (place, op) in ops.iter().enumerate() {
                    let earlier = ops[..place].iter().filter(|op| op.cursor_len > 0).count();
                    let cursor = (op.cursor_len > 0).then(|| &cursors[earlier]);
                    outcomes.push(self.append(at.index, place, op, cursor));
                }
                EntryResult::Appends(outcomes)
            }
            Entry::Control { stamp, command } => {
                let outcome = if self.accept_entry(at, *stamp) {
                    self.command(at.index, command)
                } else {
                    Err(ControlRefusal::Voided)
                };
                self.adapt_positions();
                EntryResult::Control(outcome.unwrap_or_else(ControlOutcome::Refused))
            }
            Entry::Blank | Entry::Membership(_) => EntryResult::Nothing,
        }
    }

    fn accept_entry(&mut self, at: LogId, stamp: Stamp) -> bool {
        let of_term = self
            .accepted_stamps
            .iter()
            .filter(|(stamp, _)| stamp.term == at.term)
            .count() as u64;
        let right = stamp.term == at.term && stamp.number == of_term + 1;
        if right {
            let time = stamp.time_ms.max(self.time_ms());
            self.accepted_stamps.push((stamp, time));
            self.adapt_positions();
        }
        right
    }

    fn append(
        &mut self,
        index: u64,
        place: usize,
        op: &Op,
        cursor: Option<&stored::CursorMove>,
    ) -> AppendOutcome {
        let epoch = self.epoch;
        let time_ms = self.time_ms();
        let running_ms = self.running_ms();
        let is_alive =
            |stream: &&mut ModelStream| stream.is_alive && stream.id == op.stream_id.get();
        let Some(stream) = self.streams.iter_mut().find(is_alive) else {
            return AppendOutcome::Refused(AppendRefusal::NoStream);
        };
        if let Some(duplicate) = stream.duplicate(op, epoch) {
            return duplicate;
        }
        if self.is_drained {
            return AppendOutcome::Refused(AppendRefusal::Drained);
        }
        if let Some(refused) = stream.refusal(op, epoch) {
            return AppendOutcome::Refused(refused);
        }
        if let Some(Err(refused)) = cursor.map(|it| stream.cursors.apply_move(it, time_ms, epoch)) {
            return AppendOutcome::Refused(AppendRefusal::Cursor(refused));
        }
        let base = stream.next();
        let mut producer = None;
        if let Some(by) = op.producer {
            let held = stream
                .producers
                .iter_mut()
                .find(|held| held.id == by.id())
                .unwrap();
            held.used_ms = running_ms;
            producer = Some((held.number, by.instance(), by.first_sequence()));
        }
        let count = u64::from(op.record_count);
        let op_number = u32::try_from(place).unwrap();
        let batch = ModelBatch {
            base,
            count,
            time_ms,
            index,
            op: op_number,
            len: op.records_len,
            crc32c: op.records_crc32c,
            producer,
        };
        let outcome = AppendOutcome::Appended(batch.append_position(epoch));
        if count > 0 {
            stream.batches.push(batch);
            stream.last_time_ms = time_ms;
        }
        outcome
    }
}

impl ModelBatch {
    fn append_position(&self, epoch: u64) -> AppendPosition {
        AppendPosition {
            first: Offset::new(self.base),
            next: Offset::new(self.base + self.count),
            epoch,
            time_ms: self.time_ms,
        }
    }
}

impl ModelStream {
    pub(super) fn next(&self) -> u64 {
        self.batches.iter().map(|batch| batch.count).sum()
    }

    pub(super) fn shipped(&self) -> u64 {
        let committed = self.seals.iter().filter(|seal| seal.committed.is_some());
        committed.map(|seal| seal.next).max().unwrap_or(0)
    }

    pub(super) fn sealed(&self) -> u64 {
        self.seals.iter().map(|seal| seal.next).max().unwrap_or(0)
    }

    pub(super) fn digest(&self) -> Vec<u8> {
        let digests = self
            .seals
            .iter()
            .filter_map(|seal| Some((seal.next, seal.committed.clone()?)));
        digests
            .max_by_key(|(next, _)| *next)
            .map_or(vec![0; 32], |(_, digest)| digest)
    }

    /// Returns the id and the pending object deletion of a deleted stream.
    pub(super) fn deleting(&self) -> Option<(u64, DeletingStream)> {
        let (index, deleted_ms) = self.deleting?;
        let committed = self
            .seals
            .iter()
            .filter(|seal| seal.committed.is_some() && seal.marked.is_none());
        let has_key = self.keys.iter().any(|(_, r)| r.is_some());
        let object_count = (committed.count() + usize::from(has_key)) as u64;
        let had_uploads = !self.seals.is_empty() || has_key;
        let next_offset = self.next();
        Some((
            self.id,
            DeletingStream {
                index,
                deleted_ms,
                object_count,
                had_uploads,
                next_offset,
            },
        ))
    }

    pub(super) fn key_r(&self) -> Option<u64> {
        self.keys.last().unwrap().1
    }

    pub(super) fn kek_id(&self) -> &str {
        &self.keys.last().unwrap().0
    }

    pub(super) fn key_generation(&self) -> u32 {
        self.keys.len().try_into().unwrap()
    }

    /// Returns the previous key object, unless it is deleted.
    pub(super) fn replaced_key_r(&self) -> Option<u64> {
        self.keys[self.deleted_keys..]
            .iter()
            .rev()
            .skip(1)
            .find_map(|(_, r)| *r)
    }

    /// Advances the first offset, and marks the chunks that are entirely below it.
    pub(super) fn trim(&mut self, first: u64, index: u64, running_ms: u64) {
        self.first = self.first.max(first);
        for seal in &mut self.seals {
            if seal.committed.is_some() && seal.marked.is_none() && seal.next <= self.first {
                seal.marked = Some((index, running_ms));
            }
        }
    }

    /// Returns the first offset after applying the retention settings.
    pub(super) fn retained_from(&self, running_ms: u64) -> u64 {
        if self.is_closed() {
            return self.first;
        }
        let kept: Vec<&ModelSeal> = self
            .seals
            .iter()
            .filter(|seal| seal.committed.is_some() && seal.marked.is_none())
            .collect();
        let (age_ms, bytes) = self.retention;
        let goes = |place: usize| {
            let newer_bytes: u64 = kept[place + 1..].iter().map(|seal| seal.len).sum();
            let is_old = age_ms > 0 && running_ms - kept[place].sealed_ms >= age_ms;
            is_old || (bytes > 0 && newer_bytes >= bytes)
        };
        let gone = (0..kept.len()).take_while(|place| goes(*place)).last();
        gone.map_or(self.first, |last| kept[last].next.max(self.first))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.close_toggles % 2 == 1
    }

    /// Returns all batches that a producer has written, oldest first.
    pub(super) fn written_by(&self, producer: &ModelProducer) -> Vec<&ModelBatch> {
        let its =
            |batch: &&ModelBatch| batch.producer.is_some_and(|(by, ..)| by == producer.number);
        self.batches.iter().filter(its).collect()
    }

    fn remove_producer(&mut self, place: usize) {
        let owner = self.producers.remove(place).owner;
        if !is_temporary(&owner.1) {
            self.removed.push(owner);
        }
        if self.removed.len() > 1024 {
            self.removed.remove(0);
        }
    }

    pub(super) fn next_sequence(&self, producer: &ModelProducer) -> u64 {
        self.written_by(producer)
            .iter()
            .map(|batch| batch.count)
            .sum()
    }

    fn duplicate(&self, op: &Op, epoch: u64) -> Option<AppendOutcome> {
        let by = op.producer?;
        let producer = self.producers.iter().find(|held| held.id == by.id())?;
        let written = self.written_by(producer);
        let (forgotten, remembered) =
            written.split_at(written.len().saturating_sub(producer.window()));
        for batch in remembered {
            let (_, instance_then, sequence) = batch.producer.unwrap();
            let is_same = batch.crc32c == op.records_crc32c;
            let may_resend = by.instance() == instance_then || by.instance() == producer.instance;
            let requested = (by.first_sequence(), u64::from(op.record_count));
            if may_resend && is_same && (sequence, batch.count) == requested {
                return Some(AppendOutcome::Duplicate(batch.append_position(epoch)));
            }
        }
        let forgotten: u64 = forgotten.iter().map(|batch| batch.count).sum();
        let end = u128::from(by.first_sequence()) + u128::from(op.record_count);
        let long_ago = by.instance() == producer.instance && end <= u128::from(forgotten);
        let expected = self.next_sequence(producer);
        long_ago.then_some(AppendOutcome::Refused(AppendRefusal::TooOld { expected }))
    }

    fn refusal(&self, op: &Op, epoch: u64) -> Option<AppendRefusal> {
        if op.stream_revision != 1 + self.close_toggles {
            return Some(AppendRefusal::StaleRevision {
                revision: 1 + self.close_toggles,
            });
        }
        if self.is_closed() {
            return Some(AppendRefusal::Closed);
        }
        if let Some(by) = op.producer {
            if epoch > 0 && by.id() / ID_SPAN != epoch / ID_SPAN {
                return Some(AppendRefusal::Recovered);
            }
            let Some(producer) = self.producers.iter().find(|held| held.id == by.id()) else {
                return Some(AppendRefusal::UnknownProducer);
            };
            let expected = self.next_sequence(producer);
            match by.instance().cmp(&producer.instance) {
                std::cmp::Ordering::Less => {
                    return Some(AppendRefusal::Fenced {
                        instance: producer.instance,
                    });
                }
                std::cmp::Ordering::Greater => return Some(AppendRefusal::UnknownProducer),
                std::cmp::Ordering::Equal if by.first_sequence() != expected => {
                    let requested = (by.first_sequence(), u64::from(op.record_count));
                    let mut remembered = self
                        .written_by(producer)
                        .into_iter()
                        .rev()
                        .take(producer.window());
                    let is_used = remembered.any(|batch| {
                        batch
                            .producer
                            .is_some_and(|(.., sequence)| (sequence, batch.count) == requested)
                    });
                    return Some(if is_used {
                        AppendRefusal::RecordsMismatch { expected }
                    } else {
                        AppendRefusal::OutOfOrder { expected }
                    });
                }
                std::cmp::Ordering::Equal => {}
            }
        }
        let expectation = op.expectation?;
        let offset = expectation.offset().get();
        if !lineage(epoch).any(|it| it == expectation.epoch()) {
            return Some(AppendRefusal::EpochUnknown {
                epoch,
                expected: expectation.epoch(),
            });
        }
        // The expected offset must have survived every recovery since its epoch.
        let since = lineage(epoch).filter(|it| *it > expectation.epoch());
        let safe = since.filter_map(|epoch| {
            self.safe
                .iter()
                .find(|(since, _)| *since == epoch)
                .map(|(_, safe)| *safe)
        });
        if let Some(safe) = safe.min().filter(|safe| offset > *safe) {
            return Some(AppendRefusal::EpochChanged {
                safe: Offset::new(safe),
            });
        }
        let next = self.next();
        (offset != next).then_some(AppendRefusal::WrongOffset {
            next: Offset::new(next),
        })
    }
}

const DAY_MS: u64 = 86_400_000;

/// The number of producer ids in each epoch of the Writer.
const ID_SPAN: u64 = 1_000_000_000_000;

/// The distance between the epochs of the modelled history. All others are from other histories.
const EPOCH_STEP: u64 = crate::fixture::epoch(1);

/// Returns the epochs of the modelled history up to `epoch`.
fn lineage(epoch: u64) -> impl Iterator<Item = u64> {
    (0..=epoch / EPOCH_STEP).map(|number| number * EPOCH_STEP)
}

type Result = std::result::Result<ControlOutcome, ControlRefusal>;

impl StateModel {
    fn existing_stream(
        &mut self,
        id: u64,
    ) -> std::result::Result<&mut ModelStream, ControlRefusal> {
        let found = self
            .streams
            .iter_mut()
            .find(|stream| stream.is_alive && stream.id == id);
        found.ok_or(ControlRefusal::NotFound)
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
    pub(super) fn command(&mut self, index: u64, command: &Command) -> Result {
        if !self.is_bootstrapped && !matches!(command, Command::Bootstrap(_)) {
            return Err(ControlRefusal::NotBootstrapped);
        }
        let running_ms = self.running_ms();
        match command {
            Command::Bootstrap(bootstrap)
                if self.is_bootstrapped && bootstrap.cluster_id[0] != 7 =>
            {
                Err(ControlRefusal::ClusterMismatch)
            }
            Command::Bootstrap(bootstrap) => {
                if !self.is_bootstrapped {
                    self.level = bootstrap.feature_level.max(1);
                }
                self.is_bootstrapped = true;
                Ok(ControlOutcome::Bootstrapped)
            }
            Command::CreateStream(create) => self.create(index, create),
            Command::PutStream(put) => {
                let put_object = put.object.clone().unwrap();
                let stream = self.existing_stream(put.stream_id)?;
                if put
                    .expected
                    .as_ref()
                    .is_some_and(|expected| *expected != stream.object)
                {
                    return Err(ControlRefusal::DeclarationChanged);
                }
                check_generation(&stream.object, &put_object)?;
                let is_another = stream.object.uid != put_object.uid;
                stream.close_toggles +=
                    u32::from(put.opens_for_another && is_another && stream.is_closed());
                stream.object = put_object;
                let settings = put.settings.unwrap_or_default();
                stream.retention = (settings.retention_ms, settings.retention_bytes);
                Ok(ControlOutcome::StreamPut)
            }
            Command::DeleteStream(delete) => {
                let kek_id = self.kek_id.clone();
                let stream = self.existing_stream(delete.stream_id)?;
                stream.is_alive = false;
                stream.deleting = Some((index, running_ms));
                if stream.kek_id() != kek_id || stream.replaced_key_r().is_some() {
                    self.keys_changed_index = index;
                }
                Ok(ControlOutcome::Deleted)
            }
            Command::SetClosed(set) => {
                let stream = self.existing_stream(set.stream_id)?;
                stream.close_toggles += u32::from(stream.is_closed() != set.closed);
                if set.closed && set.for_good {
                    stream.producers.sort_by_key(|producer| producer.id);
                    while !stream.producers.is_empty() {
                        stream.remove_producer(0);
                    }
                }
                Ok(ControlOutcome::ClosedSet {
                    revision: 1 + stream.close_toggles,
                })
            }
            Command::Trim(trim) => {
                let stream = self.existing_stream(trim.stream_id)?;
                let next = stream.next();
                if trim.first_offset > next {
                    return Err(ControlRefusal::BeyondNext {
                        next: Offset::new(next),
                    });
                }
                stream.trim(trim.first_offset, index, running_ms);
                Ok(ControlOutcome::Trimmed {
                    first: Offset::new(stream.first),
                })
            }
            Command::Retain(retain) => {
                let stream = self.existing_stream(retain.stream_id)?;
                stream.trim(stream.retained_from(running_ms), index, running_ms);
                Ok(ControlOutcome::Trimmed {
                    first: Offset::new(stream.first),
                })
            }
            Command::Seal(seal) => self.seal(index, seal),
            Command::ChunkCommitted(commit) => self.commit(index, commit),
            Command::StreamObjectsDeleted(deleted) => {
                let mut same = self
                    .streams
                    .iter_mut()
                    .filter(|item| item.id == deleted.stream_id);
                match same.next_back() {
                    Some(stream) if stream.is_alive => Err(ControlRefusal::StreamExists),
                    Some(stream) => {
                        stream.deleting = None;
                        Ok(ControlOutcome::ObjectsDeleted)
                    }
                    None => Err(ControlRefusal::NotFound),
                }
            }
            Command::SnapshotPublished(published) => {
                let snapshot = published.snapshot.as_ref().unwrap();
                if snapshot.complete_at >= index {
                    let what = "snapshot is ahead of the applied state";
                    return Err(ControlRefusal::Invalid { what });
                }
                let place = (snapshot.epoch, snapshot.index);
                if let Some(newest) = self.snapshot.filter(|newest| place <= *newest) {
                    return Err(ControlRefusal::StaleSnapshot { newest: newest.1 });
                }
                self.snapshot = Some(place);
                Ok(ControlOutcome::SnapshotPublished)
            }
            Command::StreamKeyStored(stored) => {
                let stream = self.existing_stream(stored.stream_id)?;
                if stored.key_generation != stream.key_generation() {
                    return Err(ControlRefusal::KeyGenerationMismatch);
                }
                if let Some(r) = stream.key_r() {
                    return Ok(ControlOutcome::KeyStored { r });
                }
                stream.keys.last_mut().unwrap().1 = Some(stored.r);
                Ok(ControlOutcome::KeyStored { r: stored.r })
            }
            Command::UseKek(kek) => {
                if self.kek_id != kek.kek_id {
                    self.kek_id = kek.kek_id.clone();
                    self.keys_changed_index = index;
                }
                Ok(ControlOutcome::KekActivated)
            }
            Command::RotateStreamKey(rotate) => {
                let key = rotate.wrapped_key.clone().unwrap();
                let active = self.kek_id.clone();
                let stream = self.existing_stream(rotate.stream_id)?;
                if key.wrapped.len() != 40 + 32 * stream.keys.len() {
                    return Err(ControlRefusal::KeyGenerationMismatch);
                }
                if !active.is_empty() && key.kek_id != active {
                    return Err(ControlRefusal::KekMismatch);
                }
                stream.keys.push((key.kek_id, None));
                self.keys_changed_index = index;
                Ok(ControlOutcome::KeyRotated)
            }
            Command::KeyObjectDeleted(deleted) => {
                let stream = self.existing_stream(deleted.stream_id)?;
                if deleted.key_generation != stream.key_generation() {
                    return Err(ControlRefusal::KeyGenerationMismatch);
                }
                if stream.key_r().is_some() {
                    stream.deleted_keys = stream.keys.len() - 1;
                }
                Ok(ControlOutcome::ObjectsDeleted)
            }
            Command::InitProducer(init) => self.init(init),
            Command::RemoveProducers(remove) => Ok(self.remove_producers(remove)),
            Command::ChangeCursors(command) => {
                let time_ms = self.time_ms();
                let epoch = self.epoch;
                let stream = self.existing_stream(command.stream_id)?;
                stream
                    .cursors
                    .change(command.change.as_ref().unwrap(), time_ms, epoch)
            }
            Command::PutSubscription(put) => self.put_subscription(index, put),
            Command::DeleteSubscription(delete) => self.delete_subscription(&delete.name),
            Command::SetFeatureLevel(set) if set.level < self.level => {
                Err(ControlRefusal::FeatureLevelDowngrade { level: self.level })
            }
            Command::SetFeatureLevel(set) => {
                self.level = set.level;
                Ok(ControlOutcome::FeatureLevelSet)
            }
            Command::SetIncarnation(set) => self.set_incarnation(set),
            Command::DiscardEpoch(_) => Ok(ControlOutcome::EpochDiscarded),
            Command::EndRecoveryWindow(_) => Ok(ControlOutcome::WindowEnded),
            Command::SetWindowBase(_) => Ok(ControlOutcome::WindowBaseSet),
            Command::SetTime(_) => Ok(ControlOutcome::TimeSet {
                time_ms: self.time_ms(),
            }),
            Command::StartEpoch(start) => self.start_epoch(start),
            Command::SetDrained(set) => {
                self.is_drained = set.drained;
                Ok(ControlOutcome::DrainedSet)
            }
            Command::SetWalBudgets(_) => unreachable!("the tests of commands cover this"),
            Command::StorePosition(store) => self.store_position(store),
            Command::Replay(replay) => self.replay(index, replay),
            Command::RememberPositions(_) => unreachable!("the tests of positions cover this"),
            Command::Erase(_)
            | Command::StartErasurePass(_)
            | Command::ErasureScanned(_)
            | Command::DropErasureRules(_)
            | Command::ErasureCompleted(_) => unreachable!("the tests of erasure cover these"),
            Command::LossesChecked(_) | Command::AcceptLoss(_) => {
                unreachable!("the tests of losses cover these")
            }
            Command::ChunksReplaced(_)
            | Command::PageTrimmed(_)
            | Command::GarbageDeleted(_)
            | Command::SweepAdvanced(_) => unreachable!("the tests of the index cover these"),
        }
    }

    fn start_epoch(&mut self, start: &stored::StartEpoch) -> Result {
        if start.epoch / ID_SPAN <= self.epoch / ID_SPAN {
            return Err(ControlRefusal::Invalid {
                what: "the epoch does not rise",
            });
        }
        self.epoch = start.epoch;
        let incarnation = start.incarnation.clone();
        self.incarnations.push(stored::SetIncarnation {
            incarnation,
            ..Default::default()
        });
        for stream in self.streams.iter_mut().filter(|stream| stream.is_alive) {
            let uncertain = start.streams.iter().find(|it| it.stream_id == stream.id);
            let safe = uncertain.map_or(stream.next(), |it| it.safe_offset.min(stream.next()));
            stream.safe.push((start.epoch, safe));
        }
        Ok(ControlOutcome::EpochStarted)
    }

    fn create(&mut self, index: u64, create: &stored::CreateStream) -> Result {
        let Some(key) = &create.wrapped_key else {
            return Err(ControlRefusal::Invalid {
                what: "no wrapped key",
            });
        };
        assert_eq!(key.wrapped.len(), 40);
        if let Some(existing) = self
            .streams
            .iter()
            .find(|item| item.is_alive && item.name == create.name)
        {
            let stream_id = StreamId::new(existing.id).unwrap();
            return Err(ControlRefusal::NameTaken { stream_id });
        }
        if self
            .streams
            .iter()
            .any(|stream| stream.id == create.stream_id)
        {
            return Err(ControlRefusal::IdUsed);
        }
        if ![key.kek_id.as_str(), ""].contains(&self.kek_id.as_str()) {
            return Err(ControlRefusal::KekMismatch);
        }
        self.streams.push(ModelStream {
            id: create.stream_id,
            name: create.name.clone(),
            created_index: index,
            is_alive: true,
            object: create.object.clone().unwrap(),
            close_toggles: 0,
            first: 0,
            batches: vec![],
            seals: vec![],
            keys: vec![(key.kek_id.clone(), None)],
            deleted_keys: 0,
            producers: vec![],
            producers_created: 0,
            removed: vec![],
            cursors: ModelCursors::default(),
            safe: vec![],
            last_time_ms: 0,
            retention: (0, 0),
            deleting: None,
        });
        Ok(ControlOutcome::Created)
    }

    fn seal(&mut self, index: u64, seal: &stored::Seal) -> Result {
        let sealed_ms = self.running_ms();
        let stream = self.existing_stream(seal.stream_id)?;
        if seal.next_offset <= seal.base_offset {
            return Err(ControlRefusal::Invalid {
                what: "an empty range",
            });
        }
        if seal.base_offset != stream.sealed() {
            let sealed = Offset::new(stream.sealed());
            return Err(ControlRefusal::NotContiguous { sealed });
        }
        if seal.next_offset > stream.next() {
            return Err(ControlRefusal::BeyondNext {
                next: Offset::new(stream.next()),
            });
        }
        let base = seal.base_offset;
        let next = seal.next_offset;
        stream.seals.push(ModelSeal {
            base,
            next,
            intent: index,
            sealed_ms,
            committed: None,
            len: 0,
            marked: None,
        });
        Ok(ControlOutcome::Sealed { intent: index })
    }

    fn commit(&mut self, index: u64, commit: &stored::ChunkCommitted) -> Result {
        let running_ms = self.running_ms();
        let stream = self.existing_stream(commit.stream_id)?;
        let chunk = commit.chunk.as_ref().unwrap();
        if chunk.key_generation != stream.key_generation() {
            return Err(ControlRefusal::KeyGenerationMismatch);
        }
        if stream.key_r().is_none() {
            return Err(ControlRefusal::KeyNotStored);
        }
        let shipped = stream.shipped();
        let digest = stream.digest();
        let Some(seal) = stream
            .seals
            .iter_mut()
            .find(|seal| seal.intent == commit.intent)
        else {
            return Err(ControlRefusal::IntentClosed);
        };
        if seal.committed.is_some() {
            return Err(ControlRefusal::IntentClosed);
        }
        if chunk.base_offset != seal.base
            || chunk.next_offset != seal.next
            || chunk.intent != seal.intent
        {
            return Err(ControlRefusal::RangeMismatch);
        }
        if seal.base > shipped {
            return Err(ControlRefusal::PreviousChunkMissing {
                shipped: Offset::new(shipped),
            });
        }
        if commit.digest_before != digest {
            return Err(ControlRefusal::DigestMismatch);
        }
        seal.committed = Some(commit.digest_after.to_vec());
        seal.len = chunk.total_len;
        stream.trim(0, index, running_ms);
        Ok(ControlOutcome::Committed)
    }

    fn init(&mut self, init: &stored::InitProducer) -> Result {
        let running_ms = self.running_ms();
        let writer_epoch = self.epoch;
        let stream = self.existing_stream(init.stream_id)?;
        let owner = (init.identity.clone(), init.name.clone());
        for place in 0..stream.producers.len() {
            if stream.producers[place].owner == owner {
                let serial = stream.producers[place].id % EPOCH_STEP;
                if init
                    .resume_id
                    .is_some_and(|id| lineage(writer_epoch).all(|it| it + serial != id))
                {
                    return Err(ControlRefusal::UnknownProducer);
                }
                stream.producers[place].id = writer_epoch + serial;
                let producer = &mut stream.producers[place];
                producer.instance += 1;
                producer.used_ms = running_ms;
                let id = producer.id;
                let instance = producer.instance;
                let next_sequence = stream.next_sequence(&stream.producers[place]);
                let written = stream.written_by(&stream.producers[place]);
                let written_crc32c = written.iter().fold(0, |before, batch| {
                    crc32c::crc32c_combine(
                        before,
                        batch.crc32c,
                        usize::try_from(batch.len).unwrap(),
                    )
                });
                let ready = ProducerInstance {
                    id,
                    instance,
                    next_sequence,
                    known: true,
                    written_crc32c,
                };
                return Ok(ControlOutcome::ProducerReady(ready));
            }
        }
        if init.resume_id.is_some() || (stream.removed.contains(&owner) && !init.allow_restart) {
            return Err(ControlRefusal::UnknownProducer);
        }
        if stream
            .producers
            .iter()
            .any(|producer| producer.id % EPOCH_STEP == init.new_id % EPOCH_STEP)
        {
            return Err(ControlRefusal::IdUsed);
        }
        let in_pool = |it: &ModelProducer| is_temporary(&it.owner.1) == is_temporary(&init.name);
        let generation = |name: &str| {
            let number = name.strip_prefix("pyramid.temporary/p#")?;
            number.parse::<u8>().ok()
        };
        let wanted = generation(&init.name);
        let other = stream.producers.iter().position(|it| {
            it.owner.0 == init.identity && wanted.is_some() && generation(&it.owner.1).is_some()
        });
        if let Some(place) = other {
            if generation(&stream.producers[place].owner.1) > wanted {
                return Err(ControlRefusal::ProducerReplaced);
            }
            stream.remove_producer(place);
        }
        if stream.producers.iter().filter(|it| in_pool(it)).count() == 1024 {
            stream
                .producers
                .sort_by_key(|it| (!in_pool(it), it.used_ms, it.id));
            if !stream.producers[0].is_idle(running_ms) {
                return Err(ControlRefusal::TooManyProducers);
            }
            stream.remove_producer(0);
        }
        stream.removed.retain(|removed| *removed != owner);
        let number = stream.producers_created;
        let id = init.new_id;
        stream.producers_created += 1;
        stream.producers.push(ModelProducer {
            id,
            number,
            owner,
            instance: 1,
            used_ms: running_ms,
        });
        let ready = ProducerInstance {
            id,
            instance: 1,
            next_sequence: 0,
            known: false,
            written_crc32c: 0,
        };
        Ok(ControlOutcome::ProducerReady(ready))
    }

    fn remove_producers(&mut self, remove: &stored::RemoveProducers) -> ControlOutcome {
        let running_ms = self.running_ms();
        let mut count = 0;
        for wanted in &remove.producers {
            let Ok(stream) = self.existing_stream(wanted.stream_id) else {
                continue;
            };
            let place = stream.producers.iter().position(|producer| {
                producer.id == wanted.id && (!remove.only_idle || producer.is_idle(running_ms))
            });
            if let Some(place) = place {
                stream.remove_producer(place);
                count += 1;
            }
        }
        ControlOutcome::ProducersRemoved { count }
    }

    /// Returns the idle temporary producers, or else the other idle ones, the longest idle first.
    pub(super) fn idle_producers(&self) -> Vec<stored::ProducerRef> {
        let running_ms = self.running_ms();
        let mut all = Vec::new();
        for stream in self.streams.iter().filter(|stream| stream.is_alive) {
            let idle = stream.producers.iter().filter(|it| it.is_idle(running_ms));
            all.extend(idle.map(|it| (is_temporary(&it.owner.1), it.used_ms, stream.id, it.id)));
        }
        let has_temporary = all.iter().any(|it| it.0);
        all.retain(|it| it.0 == has_temporary);
        all.sort_unstable();
        all.into_iter()
            .map(|(.., stream_id, id)| stored::ProducerRef { stream_id, id })
            .collect()
    }

    fn set_incarnation(&mut self, set: &stored::SetIncarnation) -> Result {
        if set.incarnation == set.before {
            return Err(ControlRefusal::Invalid {
                what: "the incarnation id is malformed",
            });
        }
        let force = set.force;
        let set = stored::SetIncarnation {
            force: false,
            ..set.clone()
        };
        if let Some(last) = self.incarnations.last().filter(|_| !force) {
            let is_again = set == *last;
            let is_read_back = set.before.is_empty() && set.incarnation == last.incarnation;
            let is_next = last.before.is_empty() && set.before == last.incarnation;
            if !is_again && !is_read_back && !is_next {
                return Err(ControlRefusal::IncarnationMismatch);
            }
        }
        self.incarnations.push(set);
        Ok(ControlOutcome::IncarnationSet)
    }

    fn delete_subscription(&mut self, name: &str) -> Result {
        self.store_starts(name);
        let count = self.subscriptions.len();
        self.subscriptions.retain(|item| item.name != name);
        if self.subscriptions.len() == count {
            return Err(ControlRefusal::NotFound);
        }
        Ok(ControlOutcome::SubscriptionDeleted)
    }

    fn put_subscription(&mut self, index: u64, put: &stored::PutSubscription) -> Result {
        let mut subscription = put.subscription.clone().unwrap();
        let present = self
            .subscriptions
            .iter()
            .find(|present| present.name == subscription.name);
        match (&put.expected, present) {
            (Some(_), Some(present)) if present.object != put.expected => {
                return Err(ControlRefusal::DeclarationChanged);
            }
            (Some(expected), None) if !expected.uid.is_empty() => {
                return Err(ControlRefusal::NotFound);
            }
            _ => {}
        }
        self.set_starts(index, &mut subscription, present);
        if let Some(present) = self
            .subscriptions
            .iter_mut()
            .find(|present| present.name == subscription.name)
        {
            check_generation(
                present.object.as_ref().unwrap(),
                subscription.object.as_ref().unwrap(),
            )?;
            acknowledged::check_change(present, &subscription)?;
            *present = subscription;
        } else {
            self.subscriptions.push(subscription);
        }
        Ok(ControlOutcome::SubscriptionPut)
    }
}

fn check_generation(
    present: &stored::ObjectRef,
    put: &stored::ObjectRef,
) -> std::result::Result<(), ControlRefusal> {
    let generation = present.generation;
    if present.uid == put.uid && put.generation < generation {
        Err(ControlRefusal::StaleGeneration { generation })
    } else {
        Ok(())
    }
}
