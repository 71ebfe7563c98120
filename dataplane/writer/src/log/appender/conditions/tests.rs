use std::collections::VecDeque;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::table::{RECENT_KEYS_MAX, WATCHED_KEYS_MAX};
use super::*;

fn position(stream: u64, offset: usize) -> Position {
    let stream_id = StreamId::new(stream).unwrap();
    Position {
        stream_id,
        epoch: 0,
        offset: Offset::new(offset as u64),
    }
}

fn condition(stream: u64, keys: &[usize], since: usize) -> Condition {
    let keys: Vec<String> = keys.iter().map(usize::to_string).collect();
    Condition::new(position(stream, since), keys.iter().map(String::as_bytes))
}

fn changed(offset: usize) -> Verdict {
    Verdict::Refused {
        wait_for: position(1, offset),
        is_certain: true,
    }
}

fn unknown(offset: usize) -> Verdict {
    Verdict::Refused {
        wait_for: position(1, offset),
        is_certain: false,
    }
}

/// An append in flight.
struct ModelAppend {
    proposed: ProposedAppend,
    stream: u64,
    keys: Vec<usize>,
    /// The position of the condition that it has passed.
    since: Option<usize>,
}

/// A log that remembers the key of every record. Keys are numbers.
struct Model {
    conditions: Conditions,
    history: BTreeMap<u64, Vec<usize>>,
    unapplied: VecDeque<ModelAppend>,
    /// The appends that State has applied, and whose outcomes the appender has not seen yet.
    applied: VecDeque<(ProposedAppend, Option<Range<Offset>>)>,
    now: Instant,
}

impl Model {
    fn new() -> Self {
        Self {
            conditions: Conditions::new(),
            history: BTreeMap::new(),
            unapplied: VecDeque::new(),
            applied: VecDeque::new(),
            now: Instant::now(),
        }
    }

    /// Returns a model in which stream 1 is empty and has a table.
    fn with_table() -> Self {
        let mut model = Self::new();
        assert_eq!(model.check(1, &[0], 0), Verdict::Passed);
        model
    }

    fn end(&self, stream: u64) -> usize {
        self.history.get(&stream).map_or(0, Vec::len)
    }

    fn conflicts(&self, stream: u64, keys: &[usize], since: usize) -> bool {
        self.history
            .get(&stream)
            .is_some_and(|all| all[since..].iter().any(|it| keys.contains(it)))
    }

    /// Checks a condition. Stream 1 has a tenant of its own.
    fn check(&mut self, stream: u64, keys: &[usize], since: usize) -> Verdict {
        let tenant = Tenant::named(if stream == 1 { "first" } else { "other" });
        let end = position(stream, self.end(stream)).offset;
        self.conditions
            .check(&mut condition(stream, keys, since), &tenant, end, self.now)
    }

    fn propose(&mut self, stream: u64, keys: Vec<usize>, since: Option<usize>) {
        let texts: Vec<String> = keys.iter().map(usize::to_string).collect();
        let stream_id = StreamId::new(stream).unwrap();
        let proposed = self
            .conditions
            .propose(stream_id, texts.iter().map(String::as_bytes));
        self.unapplied.push_back(ModelAppend {
            proposed,
            stream,
            keys,
            since,
        });
    }

    /// Applies the oldest append, and asserts that its condition holds at its place in the log.
    fn apply(&mut self, is_written: bool) {
        let Some(append) = self.unapplied.pop_front() else {
            return;
        };
        let ModelAppend {
            proposed,
            stream,
            keys,
            since,
        } = append;
        assert!(
            since.is_none_or(|since| !self.conflicts(stream, &keys, since)),
            "missed conflict"
        );
        let first = position(stream, self.end(stream)).offset;
        if is_written {
            self.history.entry(stream).or_default().extend(keys);
        }
        let next = position(stream, self.end(stream)).offset;
        self.applied
            .push_back((proposed, is_written.then_some(first..next)));
    }

    fn complete(&mut self) {
        if let Some((proposed, written)) = self.applied.pop_front() {
            self.conditions.complete(proposed, written);
        }
    }

    fn finish(&mut self, is_written: bool) {
        self.apply(is_written);
        self.complete();
    }

    fn write(&mut self, stream: u64, keys: impl IntoIterator<Item = usize>) {
        self.propose(stream, keys.into_iter().collect(), None);
        self.finish(true);
    }

    fn key_count(&self, stream: u64) -> Option<usize> {
        self.conditions
            .tables
            .get(&StreamId::new(stream).unwrap())
            .map(|it| it.keys.key_count())
    }
}

#[test]
fn stream_without_conditions_has_its_keys_unread() {
    let mut model = Model::with_table();
    let keys = std::iter::from_fn(|| -> Option<&'static [u8]> { panic!("a key was read") });
    model.conditions.propose(StreamId::new(2).unwrap(), keys);
    assert_eq!(model.key_count(2), None);
}

#[test]
fn table_knows_4096_recent_keys_and_no_more() {
    let mut model = Model::with_table();
    model.write(1, 1..=RECENT_KEYS_MAX);
    assert_eq!(model.check(1, &[0], 0), Verdict::Passed);
    model.write(1, [RECENT_KEYS_MAX + 1]);
    assert_eq!(model.check(1, &[0], 0), unknown(1));
    assert_eq!(model.check(1, &[2], 1), changed(2));
    assert_eq!(model.check(1, &[2], 2), Verdict::Passed);
}

#[test]
fn table_watches_1024_refused_keys_and_no_more() {
    let mut model = Model::new();
    model.write(1, [0]);
    for key in 1..=WATCHED_KEYS_MAX {
        assert_eq!(model.check(1, &[key], 0), unknown(1));
    }
    model.write(1, [2].into_iter().chain(10_000..10_000 + RECENT_KEYS_MAX));
    assert_eq!(model.check(1, &[1], 1), Verdict::Passed);
    assert_eq!(model.check(1, &[0], 1), unknown(2));
    // That refusal has displaced key 1, and the next one displaces key 2, which has changed.
    assert_eq!(model.check(1, &[1], 1), unknown(2));
    assert_eq!(model.check(1, &[2], 1), unknown(2));
}

#[test]
fn append_in_flight_decides_only_when_it_is_complete() {
    for (is_written, verdict) in [(true, changed(1)), (false, Verdict::Passed)] {
        let mut model = Model::with_table();
        model.propose(1, vec![7], None);
        assert_eq!(model.check(1, &[8], 0), Verdict::Passed);
        assert_eq!(model.check(1, &[7, 8], 0), Verdict::Wait { number: 1 });
        model.finish(is_written);
        assert_eq!(model.check(1, &[7, 8], 0), verdict);
    }
}

#[test]
fn known_change_refuses_while_the_key_stays_in_flight() {
    let mut model = Model::with_table();
    model.write(1, [7]);
    model.propose(1, vec![7], None);
    assert_eq!(model.check(1, &[7], 0), changed(1));
}

#[test]
fn append_before_the_table_changes_every_key() {
    let mut model = Model::new();
    model.propose(1, vec![7], None);
    assert_eq!(model.check(1, &[8], 0), Verdict::Wait { number: 1 });
    model.finish(true);
    assert_eq!(model.check(1, &[8], 0), unknown(1));
    assert_eq!(model.check(1, &[8], 1), Verdict::Passed);
}

#[test]
fn append_waits_16_times_and_no_more() {
    let mut model = Model::with_table();
    let mut waiting = condition(1, &[7], 0);
    let tenant = Tenant::named("first");
    for number in 1..=u64::from(WAITS_MAX) + 1 {
        model.propose(1, vec![7], None);
        let verdict = model
            .conditions
            .check(&mut waiting, &tenant, Offset::START, model.now);
        assert_eq!(
            verdict,
            if number <= 16 {
                Verdict::Wait { number }
            } else {
                Verdict::Undecided
            }
        );
        model.finish(false);
    }
}

#[test]
fn table_is_dropped_after_ten_idle_minutes() {
    let mut model = Model::with_table();
    model
        .conditions
        .expire(model.now + TABLE_IDLE - EXPIRY_INTERVAL);
    assert_eq!(model.key_count(1), Some(0));
    model.conditions.expire(model.now + TABLE_IDLE);
    assert_eq!((model.key_count(1), model.conditions.bytes), (None, 0));
}

#[test]
fn many_streams_do_not_take_the_table_of_another_tenant() {
    let mut model = Model::with_table();
    model.write(1, 0..RECENT_KEYS_MAX);
    let last = (TABLES_BYTES_MAX / TABLE_BYTES_MIN) as u64 + 1;
    for stream in 2..=last {
        model.now += Duration::from_millis(1);
        model.check(stream, &[0], 0);
    }
    let counts = [1, 2, last].map(|stream| model.key_count(stream));
    assert_eq!(counts, [Some(RECENT_KEYS_MAX), None, Some(0)]);
    assert_eq!(
        (TABLES_BYTES_MAX - model.conditions.bytes) / TABLE_BYTES_MIN,
        0
    );
}

/// Checks a random condition, and proposes its append if it passes.
fn random_condition(model: &mut Model, rng: &mut StdRng, stream: u64) -> Verdict {
    let keys: Vec<usize> = (0..rng.random_range(1..4_u8))
        .map(|_| rng.random_range(0..200_usize))
        .collect();
    let lag_max = [2_usize, 20, 200][rng.random_range(0..3_usize)];
    let since = model
        .end(stream)
        .saturating_sub(rng.random_range(0..lag_max));
    let verdict = model.check(stream, &keys, since);
    match verdict {
        Verdict::Passed => model.propose(stream, keys, Some(since)),
        Verdict::Refused {
            wait_for,
            is_certain,
        } => {
            let wait_for = usize::try_from(wait_for.offset.get()).unwrap();
            assert!(since < wait_for && wait_for <= model.end(stream));
            if is_certain {
                assert!(model.conflicts(stream, &keys, since));
            } else {
                // No earlier attempt of the append is, or will be, at or after `wait_for`.
                let in_flight = model.unapplied.iter().filter(|it| it.stream == stream);
                assert!(
                    !in_flight
                        .flat_map(|it| &it.keys)
                        .any(|key| keys.contains(key))
                );
                assert!(!model.conflicts(stream, &keys, wait_for));
            }
        }
        Verdict::Wait { number } => {
            let applied = model.applied.iter().map(|(proposed, _)| *proposed);
            let mut in_flight = applied.chain(model.unapplied.iter().map(|it| it.proposed));
            assert!(
                in_flight.any(|it| it.number == number),
                "the wait would never end"
            );
        }
        Verdict::Undecided => panic!("a new condition is undecided"),
    }
    verdict
}

#[test]
fn no_conflict_is_missed_in_random_histories() {
    let mut passed = 0;
    let mut refused = 0;
    for seed in 0..60 {
        let mut model = Model::new();
        let mut rng = StdRng::seed_from_u64(seed);
        // These budgets drop whole tables, single keys, and nothing.
        let budgets = [
            2 * TABLE_BYTES_MIN + 1_000,
            5 * TABLE_BYTES_MIN,
            TABLES_BYTES_MAX,
        ];
        model.conditions.bytes_max = budgets[rng.random_range(0..3_usize)];
        for _ in 0..1_000 {
            let stream = rng.random_range(1..4_u64);
            model.now += Duration::from_millis(1);
            match rng.random_range(0..200_u8) {
                0 => {
                    while !model.unapplied.is_empty() {
                        model.apply(rng.random_bool(0.5));
                    }
                    model.applied.clear();
                    model.conditions.clear();
                }
                1 => model.conditions.remove(StreamId::new(stream).unwrap()),
                2..20 => {
                    let count = rng.random_range(0..40_u8);
                    let keys = (0..count).map(|_| rng.random_range(0..200_usize)).collect();
                    model.propose(stream, keys, None);
                }
                20..80 => {
                    let verdict = random_condition(&mut model, &mut rng, stream);
                    passed += usize::from(verdict == Verdict::Passed);
                    refused += usize::from(matches!(verdict, Verdict::Refused { .. }));
                }
                80..140 => model.apply(rng.random_bool(0.8)),
                _ => model.complete(),
            }
            let Conditions {
                tables,
                bytes,
                bytes_max,
                ..
            } = &model.conditions;
            assert_eq!(
                *bytes,
                tables
                    .iter()
                    .map(|(id, table)| table.rank(*id).0)
                    .sum::<usize>()
            );
            assert!(bytes <= bytes_max);
        }
    }
    assert!(
        passed > 1_000 && refused > 1_000,
        "{passed} passed, {refused} refused"
    );
}
