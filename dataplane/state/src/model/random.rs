//! Applies random logs to State and to the model, and compares the results.

mod acknowledged;
mod cursors;

use std::collections::BTreeMap;
use std::io::Write as _;

use bytes::Bytes;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::StreamSettings;
use pyramid_protocol::{LogId, Offset, StreamId};
use pyramid_runtime::{Entropy, SeededEntropy};
use stored::command::Command;

use super::{EPOCH_STEP, EntryResult, ModelStream, StateModel, lineage};
use crate::entry::{Entry, Expectation, Op, Producer, Stamp};
use crate::fixture::set_epochs;
use crate::live_index::LiveIndex;
use crate::{ApplyResult, Incarnation, Producers, State, id_in_epoch};

/// The default number of histories. `PYRAMID_HISTORIES` overrides it.
const HISTORIES: u64 = 200;
const ENTRIES_PER_CASE: u64 = 60;
/// The number of further entries, most of which use cursors.
const CURSOR_ENTRIES_PER_CASE: u64 = 16;
/// The interval, in histories, at which a stream reaches the producer limit and the commands of
/// [`EntryGenerator::rare_commands`] follow.
const PRODUCER_LIMIT_PERIOD: u64 = 100;

/// The outcomes that a run must cover.
const OUTCOME_KINDS: [&str; 75] = [
    "Appended",
    "Duplicate",
    "Refused(TooOld",
    "Refused(Voided",
    "Refused(NoStream",
    "Refused(StaleRevision",
    "Refused(Closed",
    "Refused(UnknownProducer",
    "Refused(Fenced",
    "Refused(OutOfOrder",
    "Refused(RecordsMismatch",
    "Refused(Drained",
    "Refused(Recovered",
    "Refused(EpochUnknown",
    "Refused(EpochChanged",
    "Refused(WrongOffset",
    "Refused(Cursor",
    "control Bootstrapped",
    "control Created",
    "control StreamPut",
    "control Deleted",
    "control ClosedSet",
    "control Trimmed",
    "control Sealed",
    "control Committed",
    "control KeyStored",
    "control ObjectsDeleted",
    "control KekActivated",
    "control KeyRotated",
    "control SnapshotPublished",
    "control ProducerReady",
    "control ProducersRemoved",
    "control CursorsChanged",
    "control SubscriptionPut",
    "control SubscriptionDeleted",
    "control PositionStored",
    "control Replayed",
    "control FeatureLevelSet",
    "control EpochStarted",
    "control IncarnationSet",
    "control TimeSet",
    "control DrainedSet",
    "control Refused(Voided",
    "control Refused(Invalid",
    "control Refused(NotBootstrapped",
    "control Refused(ClusterMismatch",
    "control Refused(NotFound",
    "control Refused(NameTaken",
    "control Refused(IdUsed",
    "control Refused(KekMismatch",
    "control Refused(StaleGeneration",
    "control Refused(DeclarationChanged",
    "control Refused(BeyondNext",
    "control Refused(NotContiguous",
    "control Refused(KeyNotStored",
    "control Refused(KeyGenerationMismatch",
    "control Refused(IntentClosed",
    "control Refused(RangeMismatch",
    "control Refused(PreviousChunkMissing",
    "control Refused(DigestMismatch",
    "control Refused(StreamExists",
    "control Refused(UnknownProducer",
    "control Refused(ProducerReplaced",
    "control Refused(TooManyProducers",
    "control Refused(NoCursor",
    "control Refused(WrongPosition",
    "control Refused(PositionsLost",
    "control Refused(Drained",
    "control Refused(StaleSnapshot",
    "control Refused(FeatureLevelDowngrade",
    "control Refused(IncarnationMismatch",
    "step dropped entry",
    "step image restored",
    "step new term",
    "step recovery",
];

/// One random log.
struct TestCase {
    generator: EntryGenerator,
    model: StateModel,
    state: State,
    live: LiveIndex,
    /// A second State that applies the same entries but is never restored from an image.
    unrestored_state: State,
    at: LogId,
    counts: BTreeMap<String, u64>,
}

fn histories() -> u64 {
    let Some(text) = std::env::var_os("PYRAMID_HISTORIES") else {
        return HISTORIES;
    };
    let number = text.to_str().and_then(|text| text.parse().ok());
    number.expect("PYRAMID_HISTORIES is a number")
}

#[test]
fn state_matches_the_model() {
    let histories = histories();
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for seed in 0..histories {
        let mut case = TestCase::new(seed);
        let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| case.run(seed)));
        assert!(ran.is_ok(), "seed {seed} failed, see above");
        for (kind, count) in case.counts {
            *counts.entry(kind).or_default() += count;
        }
    }
    // Print the counts even if the test passes. Standard error may be closed.
    drop(writeln!(
        std::io::stderr(),
        "State and its model, {histories} histories: {counts:?}"
    ));
    for kind in OUTCOME_KINDS {
        assert!(
            counts.contains_key(kind),
            "too little coverage: {kind} never occurred"
        );
    }
    // `Overflow` needs counters at their maximum, which the unit tests cover.
    let unknown: Vec<_> = counts
        .keys()
        .filter(|kind| !OUTCOME_KINDS.contains(&kind.as_str()))
        .collect();
    assert_eq!(
        unknown,
        Vec::<&String>::new(),
        "outcomes that KINDS does not name"
    );
}

impl TestCase {
    fn new(seed: u64) -> Self {
        Self {
            generator: EntryGenerator::new(SeededEntropy::new(seed), seed.is_multiple_of(2)),
            model: StateModel::default(),
            state: State::default(),
            live: LiveIndex::default(),
            unrestored_state: State::default(),
            at: LogId { term: 1, index: 0 },
            counts: BTreeMap::new(),
        }
    }

    fn run(&mut self, seed: u64) {
        if seed % PRODUCER_LIMIT_PERIOD == 1 {
            self.apply_all(
                EntryGenerator::producer_limit_commands().chain(EntryGenerator::rare_commands()),
            );
        } else if seed % 4 != 3 {
            self.apply_all(EntryGenerator::start());
        }
        for step in 0..ENTRIES_PER_CASE + CURSOR_ENTRIES_PER_CASE {
            if step == ENTRIES_PER_CASE + CURSOR_ENTRIES_PER_CASE / 2 && seed.is_multiple_of(3) {
                self.recover();
                if seed.is_multiple_of(2) {
                    self.lose_cursors();
                }
            }
            match self.generator.random_below(100) {
                0..=2 => {
                    self.count("step image restored");
                    self.state = State::decode(&self.state.encode()).unwrap();
                    let live =
                        LiveIndex::from_image(self.live.images().collect::<Vec<_>>(), &self.state)
                            .unwrap();
                    assert_eq!(
                        live.images().collect::<Vec<_>>(),
                        self.live.images().collect::<Vec<_>>()
                    );
                    self.live = live;
                }
                3..=5 => {
                    self.count("step new term");
                    self.at.term += 1 + self.generator.random_below(2);
                    self.apply(&Entry::Blank);
                }
                6 if !self.generator.is_fault_free => self.recover(),
                _ => {}
            }
            let right = self.next_stamp();
            let stamp = self.generator.stamp(right);
            if stamp.number > right.number {
                self.count("step dropped entry");
            }
            let entry = if step < ENTRIES_PER_CASE || self.generator.one_in(4) {
                self.generator.entry(stamp, &self.model)
            } else {
                self.generator.cursor_entry(stamp, &self.model)
            };
            self.apply(&entry);
            if step % 10 == 0 {
                self.compare();
            }
        }
        self.compare();
        self.run_positions();
        assert_eq!(self.state.hash(), self.unrestored_state.hash());
    }

    fn apply_all(&mut self, commands: impl Iterator<Item = Command>) {
        for command in commands {
            let stamp = self.next_stamp();
            self.apply(&Entry::Control { stamp, command });
        }
    }

    fn next_stamp(&self) -> Stamp {
        let number = self.state.last_number(self.at.term) + 1;
        let EntryGenerator {
            time_ms,
            running_ms,
            ..
        } = self.generator;
        Stamp {
            term: self.at.term,
            number,
            time_ms,
            running_ms,
        }
    }

    fn apply(&mut self, entry: &Entry) {
        self.at.index += 1;
        let decoded = Entry::decode(&entry.encode()).unwrap();
        let applied = self.state.apply(self.at, &decoded);
        let result = match (applied.control.clone(), entry) {
            (Some(outcome), _) => EntryResult::Control(outcome),
            (None, Entry::Batch { .. }) => EntryResult::Appends(applied.outcomes.clone()),
            (None, _) => EntryResult::Nothing,
        };
        assert_eq!(
            result,
            self.model.apply(self.at, entry),
            "{:?}: {entry:?}",
            self.at
        );
        assert_eq!(self.unrestored_state.apply(self.at, entry), applied);
        self.live.apply(&applied);
        self.count_outcomes(&applied);
    }

    /// Simulates a recovery from the bucket: each stream ends with its last chunk, producers and
    /// open seals are dropped, and the new log starts far after the old one.
    fn recover(&mut self) {
        self.count("step recovery");
        self.at = LogId {
            term: self.at.term + 2,
            index: self.at.index + (1 << 32),
        };
        let mut image = self.state.to_image();
        image.epoch += EPOCH_STEP;
        let epochs: Vec<u64> = lineage(image.epoch).skip(1).collect();
        set_epochs(&mut image, &epochs);
        image.applied_term = self.at.term - 1;
        image.applied_index = self.at.index;
        image.entry_term = self.at.term - 1;
        image.entry_number = 0;
        for stream in &mut image.streams {
            stream.next_offset = stream.shipped_offset;
            stream.first_offset = stream.first_offset.min(stream.next_offset);
            stream.open_seals.clear();
            stream.producers.clear();
            let safe = stored::SafeOffset {
                epoch: image.epoch,
                offset: stream.next_offset,
            };
            stream.safe_offsets.push(safe);
        }
        self.state = State::from_image(image).unwrap();
        self.unrestored_state = self.state.clone();
        self.live = LiveIndex::default();

        self.model.epoch += EPOCH_STEP;
        for stream in self
            .model
            .streams
            .iter_mut()
            .filter(|stream| stream.is_alive)
        {
            let next = stream.shipped();
            stream.batches.retain(|batch| batch.base < next);
            stream.seals.retain(|seal| seal.committed.is_some());
            stream.producers.clear();
            stream.first = stream.first.min(next);
            stream.safe.push((self.model.epoch, next));
        }
    }

    fn count(&mut self, kind: &str) {
        *self.counts.entry(kind.into()).or_default() += 1;
    }

    fn count_outcomes(&mut self, applied: &ApplyResult) {
        for outcome in &applied.outcomes {
            self.count(&kind(&format!("{outcome:?}")));
        }
        if let Some(outcome) = &applied.control {
            self.count(&format!("control {}", kind(&format!("{outcome:?}"))));
        }
    }

    /// Compares every query on State and the live index with the model.
    fn compare(&self) {
        let state = &self.state;
        let model = &self.model;
        assert_eq!(*state, self.unrestored_state);
        assert_eq!(state.time_ms(), model.time_ms());
        assert_eq!(state.running_ms(), model.running_ms());
        assert_eq!(state.cluster_id().is_some(), model.is_bootstrapped);
        assert_eq!(state.epoch(), model.epoch);
        assert_eq!(state.feature_level(), model.level.max(1));
        assert_eq!(
            state.applied().map(|at| at.index),
            (self.at.index > 0).then_some(self.at.index)
        );
        let keys = (state.kek_id(), state.keys_changed_index());
        assert_eq!(keys, (model.kek_id.as_str(), model.keys_changed_index));
        let held = state.incarnation().map(Incarnation::to_bytes);
        let last = model.incarnations.last().cloned();
        assert_eq!(held, last.map(|last| (last.incarnation, last.before)));
        let mut names: Vec<_> = model
            .streams
            .iter()
            .filter(|item| item.is_alive)
            .map(|item| &item.name)
            .collect();
        names.sort();
        let listed = state
            .streams_by_name("", None)
            .map(|stream| stream.name.to_string());
        assert!(listed.eq(names.into_iter().cloned()));
        let mut subscriptions = model.subscriptions.clone();
        subscriptions.sort_by(|a, b| a.name.cmp(&b.name));
        assert!(
            state
                .subscriptions("")
                .map(|item| &**item)
                .eq(&subscriptions)
        );
        for stream in &model.streams {
            self.compare_stream(stream);
        }
        let idle: Vec<_> = model.idle_producers().into_iter().take(3).collect();
        assert_eq!(state.idle_producers(None, 3).producers, idle);
        let mut deleting: Vec<_> = state
            .all_deleting()
            .map(|(id, item)| (id.get(), *item))
            .collect();
        deleting.sort_by_key(|(id, _)| *id);
        let mut expected: Vec<_> = model
            .streams
            .iter()
            .filter_map(ModelStream::deleting)
            .collect();
        expected.sort_by_key(|(id, _)| *id);
        assert_eq!(deleting, expected);
        let live = model.streams.iter().filter(|stream| stream.is_alive);
        let live = live.flat_map(|item| {
            item.batches
                .iter()
                .filter(|batch| batch.base >= item.shipped())
        });
        assert_eq!(
            self.live.len_bytes(),
            live.clone().map(|batch| u64::from(batch.len)).sum::<u64>()
        );
        assert_eq!(
            self.live.oldest_index(),
            live.map(|batch| batch.index).min()
        );
    }

    fn compare_stream(&self, model: &ModelStream) {
        let id = StreamId::new(model.id).unwrap();
        assert!(self.state.is_id_used(id));
        let Some(stream) = self.state.stream(id) else {
            assert!(!model.is_alive);
            assert_eq!(
                (self.live.live_from(id), self.live.live_bytes(id)),
                (None, 0)
            );
            return;
        };
        assert!(model.is_alive);
        let offset = Offset::new;
        assert_eq!(stream.name.as_str(), model.name);
        assert_eq!(stream.object, model.object);
        assert_eq!(
            (stream.closed, stream.revision),
            (model.is_closed(), 1 + model.close_toggles)
        );
        assert_eq!(
            (stream.first, stream.next),
            (offset(model.first), offset(model.next()))
        );
        assert_eq!(stream.shipped, offset(model.shipped()));
        assert_eq!(stream.sealed(), offset(model.sealed()));
        assert_eq!(stream.last_time_ms, model.last_time_ms);
        assert_eq!(
            (stream.key_object_r, stream.last_digest.to_vec()),
            (model.key_r(), model.digest())
        );
        assert_eq!(stream.replaced_key_r, model.replaced_key_r());
        assert_eq!(stream.wrapped_key.kek_id, model.kek_id());
        assert_eq!(stream.key_generation(), model.key_generation());
        let (marked, left): (Vec<_>, Vec<_>) =
            model.seals.iter().partition(|seal| seal.marked.is_some());
        // The first trim has its own range, and a second range has all later ones.
        let (oldest, later): (Vec<_>, Vec<_>) = marked
            .iter()
            .copied()
            .partition(|seal| seal.marked == marked[0].marked);
        let expected = [oldest, later].into_iter().filter_map(|seals| {
            let (first, last) = seals.first().zip(seals.last())?;
            Some((first.base..last.next, last.marked))
        });
        let actual = stream.garbage.iter();
        let actual = actual.map(|it| {
            (
                it.base_offset..it.next_offset,
                Some((it.index, it.marked_ms)),
            )
        });
        assert!(actual.eq(expected));
        let (done, open): (Vec<_>, Vec<_>) =
            left.into_iter().partition(|seal| seal.committed.is_some());
        let chunks = stream
            .chunks
            .iter()
            .map(|item| (item.base_offset, item.next_offset, item.intent));
        assert!(chunks.eq(done.iter().map(|seal| (seal.base, seal.next, seal.intent))));
        let sealed = stream.chunks.iter().map(|item| item.sealed_running_ms);
        assert!(sealed.eq(done.iter().map(|seal| seal.sealed_ms)));
        let seals = stream
            .open_seals
            .iter()
            .map(|item| (item.base_offset, item.next_offset, item.intent));
        assert!(seals.eq(open.iter().map(|seal| (seal.base, seal.next, seal.intent))));
        compare_producers(&stream.producers, model);
        cursors::compare(&stream.cursors, model);
        self.compare_live(id, model);
    }

    fn compare_live(&self, id: StreamId, model: &ModelStream) {
        let live: Vec<_> = model
            .batches
            .iter()
            .filter(|batch| batch.base >= model.shipped())
            .collect();
        let actual: Vec<_> = self.live.batches(id, Offset::START).collect();
        assert_eq!(actual.len(), live.len());
        for (actual, batch) in actual.iter().zip(&live) {
            let actual_position = (actual.index, actual.op, actual.time_ms, actual.len_bytes);
            assert_eq!(
                actual_position,
                (batch.index, batch.op, batch.time_ms, batch.len)
            );
            assert_eq!(
                (actual.base.get(), u64::from(actual.record_count)),
                (batch.base, batch.count)
            );
        }
        let unsealed: Vec<_> = live
            .iter()
            .filter(|batch| batch.base >= model.sealed())
            .collect();
        let actual = self.live.unsealed(id);
        assert_eq!(actual.is_some(), !unsealed.is_empty());
        if let Some(actual) = actual {
            assert_eq!(
                (actual.base.get(), actual.next.get()),
                (model.sealed(), model.next())
            );
            assert_eq!(
                actual.len_bytes,
                unsealed
                    .iter()
                    .map(|batch| u64::from(batch.len))
                    .sum::<u64>()
            );
            assert_eq!(actual.oldest_ms, unsealed[0].time_ms);
        }
    }
}

fn compare_producers(producers: &Producers, model: &ModelStream) {
    assert_eq!(producers.len(), model.producers.len());
    for producer in &model.producers {
        let held = producers.by_id(producer.id).unwrap();
        assert_eq!(
            (&held.identity, &held.name),
            (&producer.owner.0, &producer.owner.1)
        );
        assert_eq!(
            (held.instance, held.last_used_ms),
            (producer.instance, producer.used_ms)
        );
        assert_eq!(held.next_sequence, model.next_sequence(producer));
        assert_eq!(held.batches.len(), model.written_by(producer).len().min(16));
    }
    assert_eq!(producers.tombstones.len(), model.removed.len());
    assert!(
        model
            .removed
            .iter()
            .all(|(identity, name)| producers.was_removed(identity, name))
    );
}

/// Returns the variant name of an outcome, including its nested refusal.
fn kind(shown: &str) -> String {
    let nested = shown.starts_with("Refused(");
    let mut parts = shown.split(['(', ' ', ')']);
    let first = parts.next().unwrap();
    if nested {
        format!("{first}({}", parts.next().unwrap())
    } else {
        first.into()
    }
}

// The entry generator mostly produces what a correct appender and shipper would, plus all kinds of
// near misses.

const NAMES: [&str; 3] = ["a", "b", "c"];
const DAY_MS: u64 = 86_400_000;

pub(super) struct EntryGenerator {
    entropy: SeededEntropy,
    pub(super) time_ms: u64,
    pub(super) running_ms: u64,
    /// Whether nothing is deleted, closed or lost, so that streams and producers live long.
    pub(super) is_fault_free: bool,
}

impl EntryGenerator {
    pub(super) fn new(entropy: SeededEntropy, is_fault_free: bool) -> Self {
        Self {
            entropy,
            time_ms: 1_700_000_000_000,
            running_ms: 0,
            is_fault_free,
        }
    }

    fn random_level(&self) -> u32 {
        let count = u64::from(crate::entry::FEATURE_LEVEL_MAX) + 1;
        u32::try_from(self.random_below(count)).unwrap()
    }

    /// Returns commands that bootstrap the cluster and create a shippable stream with a producer.
    pub(super) fn start() -> impl Iterator<Item = Command> {
        let found = Command::Bootstrap(stored::Bootstrap {
            cluster_id: vec![7; 16].into(),
            feature_level: 0,
        });
        let key = Command::StreamKeyStored(stored::StreamKeyStored {
            stream_id: 1,
            r: 1,
            key_generation: 1,
        });
        [
            found,
            create("a", 1, 1),
            key,
            init(1, "p0".into(), 1, None, false),
        ]
        .into_iter()
    }

    /// Returns the same commands, plus 1,023 more producers to reach the limit.
    pub(super) fn producer_limit_commands() -> impl Iterator<Item = Command> {
        Self::start().chain((1000..2023).map(|id| init(1, format!("crowd{id}"), id, None, false)))
    }

    /// Returns the commands that follow [`Self::producer_limit_commands`]. Random commands produce their outcomes so
    /// rarely that a short run could miss them.
    pub(super) fn rare_commands() -> impl Iterator<Item = Command> {
        [
            // Exceed the producer limit.
            init(1, "one more".into(), 3000, None, false),
            // Publish a snapshot, then an older one.
            snapshot(6, 6, 0),
            snapshot(5, 5, 0),
            // Set an incarnation, then one that does not follow it.
            incarnation(1, None, false),
            incarnation(2, Some(3), false),
            // Delete a stream.
            create("b", 2, 1),
            Command::DeleteStream(stored::DeleteStream { stream_id: 2 }),
            // Create a stream whose key is wrapped by an older KEK.
            Command::UseKek(stored::UseKek {
                kek_id: "k0".into(),
                ..Default::default()
            }),
            create("c", 3, 1),
        ]
        .into_iter()
    }

    pub(super) fn random_below(&self, end: u64) -> u64 {
        self.entropy.u64() % end
    }

    fn random_index(&self, len: u64) -> usize {
        usize::try_from(self.random_below(len)).unwrap()
    }

    fn one_in(&self, many: u64) -> bool {
        self.random_below(many) == 0
    }

    fn pick<'a, T>(&self, list: &'a [T]) -> Option<&'a T> {
        let len = u64::try_from(list.len()).unwrap();
        (len > 0).then(|| &list[usize::try_from(self.random_below(len)).unwrap()])
    }

    /// Returns `number` or a value near it.
    fn random_near(&self, number: u64) -> u64 {
        match self.random_below(4) {
            0 => number.saturating_sub(1 + self.random_below(3)),
            1 => number + 1 + self.random_below(3),
            _ => number,
        }
    }

    /// Returns the stamp of the next entry: the correct one, or one that follows dropped entries.
    pub(super) fn stamp(&mut self, right: Stamp) -> Stamp {
        let passed_ms = match self.random_below(40) {
            0 => DAY_MS + 3_600_000,
            1..=20 => self.random_below(2000),
            21 => 15 * 60_000,
            _ => 0,
        };
        self.running_ms += passed_ms;
        // The wall clock may jump.
        self.time_ms += if self.one_in(40) {
            1_000 * DAY_MS
        } else {
            passed_ms
        };
        let behind_ms = if self.one_in(10) { 700 } else { 0 };
        let time_ms = self.time_ms - behind_ms;
        let running_ms = self.running_ms.saturating_sub(behind_ms);
        let stamp = Stamp {
            time_ms,
            running_ms,
            ..right
        };
        match self.random_below(30) {
            0 => Stamp {
                number: right.number + 1 + self.random_below(3),
                ..stamp
            },
            1 => Stamp {
                number: right.number - 1,
                ..stamp
            },
            2 => Stamp {
                term: right.term - 1,
                ..stamp
            },
            3 => Stamp {
                term: right.term + 1,
                number: 1,
                ..stamp
            },
            _ => stamp,
        }
    }

    pub(super) fn entry(&self, stamp: Stamp, model: &StateModel) -> Entry {
        if self.random_below(100) < 50 {
            let mut data_pos = 0;
            let ops: Vec<Op> = (0..1 + self.random_below(5))
                .map(|_| {
                    let op = Op {
                        data_pos,
                        ..self.op(model)
                    };
                    data_pos += op.records_len;
                    op
                })
                .collect();
            let data = Bytes::from(vec![0; usize::try_from(data_pos).unwrap()]);
            Entry::Batch {
                stamp,
                ops,
                cursors: Vec::new(),
                data,
            }
        } else {
            Entry::Control {
                stamp,
                command: self.command(model),
            }
        }
    }

    fn stream<'a>(&self, model: &'a StateModel) -> Option<&'a ModelStream> {
        let is_alive: Vec<_> = model
            .streams
            .iter()
            .filter(|stream| stream.is_alive)
            .collect();
        if self.one_in(15) {
            self.pick(&model.streams)
        } else {
            self.pick(&is_alive).copied()
        }
    }

    fn op(&self, model: &StateModel) -> Op {
        let record_count = u32::try_from(1 + self.random_below(3)).unwrap();
        let mut op = Op {
            stream_id: StreamId::new(1 + self.random_below(1000)).unwrap(),
            stream_revision: 1,
            expectation: None,
            producer: None,
            cursor_len: 0,
            record_count,
            records_crc32c: u32::try_from(self.random_below(1 << 32)).unwrap(),
            data_pos: 0,
            records_len: record_count * u32::try_from(1 + self.random_below(50)).unwrap(),
            frame: None,
        };
        let Some(stream) = self.stream(model) else {
            return op;
        };
        op.stream_id = StreamId::new(stream.id).unwrap();
        let stale = u32::from(self.one_in(15));
        op.stream_revision = (1 + stream.close_toggles).saturating_sub(stale);
        if self.one_in(3) {
            let epoch = self.random_epoch(model);
            let offset = Offset::new(self.random_near(stream.next()));
            op.expectation = Expectation::new(epoch, offset);
        }
        if self.is_fault_free || self.one_in(2) {
            op = self.with_producer(op, stream);
        }
        op
    }

    /// Assigns the op to one of the stream's producers.
    fn with_producer(&self, mut op: Op, stream: &ModelStream) -> Op {
        let Some(producer) = self.pick(&stream.producers) else {
            op.producer = Producer::new(1 + self.random_below(5), 1, self.random_below(3));
            return op;
        };
        let written = stream.written_by(producer);
        let next = stream.next_sequence(producer);
        let mut instance = producer.instance;
        let mut sequence = next;
        match self.random_below(10) {
            // Resend an earlier append, in its original instance or in the current one.
            again @ (0 | 1) => {
                if let Some(batch) = self.pick(&written) {
                    let (_, instance_then, sequence_then) = batch.producer.unwrap();
                    if again == 0 {
                        instance = instance_then;
                    }
                    sequence = sequence_then;
                    op.record_count = u32::try_from(batch.count).unwrap();
                    // Usually resend the same records.
                    if !op.records_crc32c.is_multiple_of(4) {
                        op.records_crc32c = batch.crc32c;
                    }
                }
            }
            // Resend the oldest append, which may be forgotten by now.
            2 => sequence = 0,
            3 => sequence = self.random_near(next),
            4 => instance = u32::try_from(self.random_near(instance.into())).unwrap(),
            _ => {}
        }
        op.producer = Producer::new(producer.id, instance, sequence);
        op
    }

    fn command(&self, model: &StateModel) -> Command {
        let Some(stream) = self.stream(model) else {
            return self.cluster_command(model);
        };
        let stream_id = if self.one_in(30) {
            1 + self.random_below(1000)
        } else {
            stream.id
        };
        match self.random_below(100) {
            0..=19 => self.cluster_command(model),
            20..=23 => {
                let object = Some(self.object());
                let expected = self.one_in(3).then(|| match self.one_in(3) {
                    true => self.object(),
                    false => stream.object.clone(),
                });
                let settings = StreamSettings {
                    retention_ms: [0, 0, DAY_MS, 3_000][self.random_index(4)],
                    retention_bytes: [0, 0, 500, 2_000][self.random_index(4)],
                    ..StreamSettings::default()
                };
                let settings = Some(settings);
                let permissions = None;
                let opens_for_another = self.one_in(2);
                Command::PutStream(stored::PutStream {
                    object,
                    stream_id,
                    settings,
                    permissions,
                    expected,
                    opens_for_another,
                })
            }
            24 | 25 if !self.is_fault_free => {
                Command::DeleteStream(stored::DeleteStream { stream_id })
            }
            26..=33 => {
                let closed = self.one_in(3) && !self.is_fault_free;
                let for_good = self.one_in(3);
                Command::SetClosed(stored::SetClosed {
                    stream_id,
                    closed,
                    for_good,
                })
            }
            34..=38 => {
                let first_offset = self.random_below(stream.next() + 2);
                Command::Trim(stored::Trim {
                    stream_id,
                    first_offset,
                })
            }
            39..=42 => Command::Retain(stored::Retain { stream_id }),
            43..=56 => Command::Seal(self.seal(stream, stream_id)),
            57..=78 => Command::ChunkCommitted(self.commit(stream, stream_id)),
            79 | 80 => {
                let stream_id = self
                    .pick(&model.streams)
                    .map_or(stream_id, |stream| stream.id);
                Command::StreamObjectsDeleted(stored::StreamObjectsDeleted { stream_id })
            }
            81..=83 => self.key_command(stream, stream_id),
            84..=86 => {
                let r = self.random_below(100);
                let key_generation = self.key_generation(stream);
                Command::StreamKeyStored(stored::StreamKeyStored {
                    stream_id,
                    r,
                    key_generation,
                })
            }
            87..=89 if !self.is_fault_free => self.remove_producers(model),
            _ => self.init_producer(model, stream, stream_id),
        }
    }

    /// Returns an epoch of the model's history, or sometimes a sibling of one.
    fn random_epoch(&self, model: &StateModel) -> u64 {
        self.random_below(model.epoch / EPOCH_STEP + 1) * EPOCH_STEP + u64::from(self.one_in(8))
    }

    fn init_producer(&self, model: &StateModel, stream: &ModelStream, stream_id: u64) -> Command {
        // Resume with the id of any producer, as it was in any epoch.
        let any_id = self
            .pick(&stream.producers)
            .map_or(1, |producer| producer.id);
        let epoch = self.random_epoch(model);
        let resume = self
            .one_in(4)
            .then(|| id_in_epoch(epoch, any_id % EPOCH_STEP));
        let names = if self.is_fault_free { 1 } else { 4 };
        let name = match self.random_below(names) {
            3 => format!("pyramid.temporary/p#{}", model.accepted_stamps.len() % 2),
            number => format!("p{number}"),
        };
        let new_id = id_in_epoch(model.epoch, 1 + self.random_below(50));
        init(stream_id, name, new_id, resume, self.one_in(2))
    }

    /// Returns a removal of up to one producer of each stream, which may be deleted.
    fn remove_producers(&self, model: &StateModel) -> Command {
        let producers = model
            .streams
            .iter()
            .filter(|_| !self.one_in(3))
            .map(|stream| {
                let id = self
                    .pick(&stream.producers)
                    .map_or(1, |producer| producer.id);
                stored::ProducerRef {
                    stream_id: stream.id,
                    id,
                }
            });
        let producers = producers.collect();
        let only_idle = self.one_in(2);
        Command::RemoveProducers(stored::RemoveProducers {
            producers,
            only_idle,
        })
    }

    fn kek(&self) -> String {
        format!("k{}", self.random_below(3))
    }

    /// Returns the newest generation of a stream's key, or sometimes the one before.
    fn key_generation(&self, stream: &ModelStream) -> u32 {
        stream.key_generation() - u32::from(self.one_in(10))
    }

    /// Returns a KEK rotation command for one stream or for the cluster.
    fn key_command(&self, stream: &ModelStream, stream_id: u64) -> Command {
        match self.random_below(4) {
            0 => Command::UseKek(stored::UseKek {
                kek_id: self.kek(),
                ..Default::default()
            }),
            1 => Command::KeyObjectDeleted(stored::KeyObjectDeleted {
                stream_id,
                key_generation: self.key_generation(stream),
            }),
            _ => {
                let wrapped = vec![4; 40 + 32 * self.key_generation(stream) as usize].into();
                Command::RotateStreamKey(stored::RotateStreamKey {
                    stream_id,
                    wrapped_key: Some(stored::WrappedKey {
                        kek_id: self.kek(),
                        wrapped,
                    }),
                })
            }
        }
    }

    fn cluster_command(&self, model: &StateModel) -> Command {
        let bootstrap_weight = if model.is_bootstrapped { 1 } else { 30 };
        match self.random_below(21 + bootstrap_weight) {
            0..=7 => {
                let name = self.pick(&NAMES).copied().unwrap_or_default();
                let mut create = create(name, 1 + self.random_below(40), self.random_below(4));
                if let Command::CreateStream(create) = &mut create {
                    match (self.random_below(20), &mut create.wrapped_key) {
                        (0, key) => *key = None,
                        (2.., Some(key)) if !model.kek_id.is_empty() => {
                            key.kek_id.clone_from(&model.kek_id);
                        }
                        _ => {}
                    }
                }
                create
            }
            8..=12 => self.put_subscription(model),
            13..=15 => {
                let name = format!("s{}", self.random_below(3));
                Command::DeleteSubscription(stored::DeleteSubscription { name })
            }
            16 | 17 => {
                let level = self.random_level();
                Command::SetFeatureLevel(stored::SetFeatureLevel { level })
            }
            18 if self.one_in(4) => {
                let uncertain = |stream_id| stored::UncertainStream {
                    stream_id,
                    safe_offset: self.random_below(20),
                };
                Command::StartEpoch(stored::StartEpoch {
                    epoch: model.epoch + if self.one_in(4) { 1 } else { EPOCH_STEP },
                    incarnation: vec![1; 16].into(),
                    streams: (1..=40).filter(|_| self.one_in(2)).map(uncertain).collect(),
                })
            }
            _ if model.is_drained || self.one_in(60) => Command::SetDrained(stored::SetDrained {
                drained: !model.is_drained,
            }),
            18 => Command::SetTime(stored::SetTime {}),
            19 => {
                let index = self.random_below(400);
                snapshot(index, index + self.random_below(3), model.epoch)
            }
            20 => {
                let drawn = || u8::try_from(self.random_below(3)).unwrap();
                let before = self.one_in(2).then(drawn);
                incarnation(drawn(), before, self.one_in(8))
            }
            _ => {
                let byte = if self.one_in(3) && model.is_bootstrapped {
                    8
                } else {
                    7
                };
                Command::Bootstrap(stored::Bootstrap {
                    cluster_id: vec![byte; 16].into(),
                    feature_level: self.random_level(),
                })
            }
        }
    }

    fn put_subscription(&self, model: &StateModel) -> Command {
        let subscription = stored::Subscription {
            object: Some(self.object()),
            name: format!("s{}", self.random_below(3)),
            streams: vec!["a".into()],
            start_from: 1,
            mode: 1,
            retry_token: self.random_below(2).to_string(),
            ..stored::Subscription::default()
        };
        let present = model
            .subscriptions
            .iter()
            .find(|it| it.name == subscription.name);
        let expected = self.one_in(3).then(|| match self.one_in(3) {
            true => self.object(),
            false => present.and_then(|it| it.object.clone()).unwrap_or_default(),
        });
        let subscription = Some(subscription);
        Command::PutSubscription(stored::PutSubscription {
            archived_ends: Vec::new(),
            subscription,
            expected,
        })
    }

    fn object(&self) -> stored::ObjectRef {
        let uid = format!("uid{}", self.random_below(3) / 2);
        stored::ObjectRef {
            uid,
            generation: self.random_below(5),
            ..Default::default()
        }
    }

    /// Returns a seal that ends at a batch boundary or beyond the stream, as the proposer
    /// guarantees.
    fn seal(&self, stream: &ModelStream, stream_id: u64) -> stored::Seal {
        let sealed = stream.sealed();
        let ends: Vec<u64> = stream
            .batches
            .iter()
            .map(|batch| batch.base + batch.count)
            .filter(|end| *end >= sealed)
            .collect();
        let mut next_offset = self.pick(&ends).copied().unwrap_or(sealed);
        if self.one_in(10) {
            next_offset = stream.next() + 1;
        }
        let base_offset = if self.one_in(8) {
            self.random_near(sealed)
        } else {
            sealed
        };
        stored::Seal {
            stream_id,
            base_offset,
            next_offset,
        }
    }

    fn commit(&self, stream: &ModelStream, stream_id: u64) -> stored::ChunkCommitted {
        let open: Vec<_> = stream
            .seals
            .iter()
            .filter(|seal| seal.committed.is_none())
            .collect();
        let seal = match self.random_below(6) {
            0 => self.pick(&stream.seals),
            1 => open.last().copied(),
            _ => open.first().copied(),
        };
        let (mut base, mut next, intent) = seal.map_or((0, 1, self.random_below(20)), |seal| {
            (seal.base, seal.next, seal.intent)
        });
        if self.one_in(12) {
            base = self.random_near(base);
            next = self.random_near(next);
        }
        let other = vec![u8::try_from(self.random_below(200)).unwrap(); 32];
        let digest_before = if self.one_in(10) {
            other.clone()
        } else {
            stream.digest()
        };
        stored::ChunkCommitted {
            stream_id,
            intent,
            chunk: Some(stored::ChunkRef {
                base_offset: base,
                next_offset: next,
                intent,
                r: self.random_below(1000),
                total_len: self.random_below(1000),
                last_time_ms: stream.last_time_ms,
                head_sha256: vec![1; 32].into(),
                wrapped_key: vec![2; 40].into(),
                key_generation: self.key_generation(stream),
                version: 1,
                ..stored::ChunkRef::default()
            }),
            digest_before: digest_before.into(),
            digest_after: other.into(),
        }
    }
}

fn create(name: &str, stream_id: u64, generation: u64) -> Command {
    Command::CreateStream(stored::CreateStream {
        object: Some(stored::ObjectRef {
            uid: "uid0".into(),
            generation,
            ..Default::default()
        }),
        name: name.into(),
        stream_id,
        settings: None,
        permissions: None,
        wrapped_key: Some(stored::WrappedKey {
            kek_id: "k".into(),
            wrapped: vec![3; 40].into(),
        }),
    })
}

fn snapshot(index: u64, complete_at: u64, epoch: u64) -> Command {
    Command::SnapshotPublished(stored::SnapshotPublished {
        released_indexes: Vec::new(),
        snapshot: Some(stored::SnapshotDescriptor {
            term: 1,
            index,
            sha256: vec![4; 32].into(),
            complete_at,
            epoch,
            membership: Some(stored::Membership::default()),
            ..stored::SnapshotDescriptor::default()
        }),
    })
}

/// Builds the command from incarnations that are one repeated byte.
fn incarnation(current: u8, before: Option<u8>, force: bool) -> Command {
    let bytes = |byte: u8| Bytes::from(vec![byte; 16]);
    let before = before.map_or_else(Bytes::new, bytes);
    let incarnation = bytes(current);
    Command::SetIncarnation(stored::SetIncarnation {
        incarnation,
        before,
        force,
    })
}

fn init(
    stream_id: u64,
    name: String,
    new_id: u64,
    resume_id: Option<u64>,
    allow_restart: bool,
) -> Command {
    let identity = "local".into();
    Command::InitProducer(stored::InitProducer {
        stream_id,
        identity,
        name,
        resume_id,
        new_id,
        allow_restart,
    })
}
