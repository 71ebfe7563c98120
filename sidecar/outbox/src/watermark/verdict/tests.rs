use std::collections::BTreeSet;

use proptest::prelude::*;
use pyramid_protocol::shard::Shard;
use pyramid_sql::cause::Link;

use super::*;
use crate::cause::tests::cause;

/// Returns the watermarks after the database `identity` has sent these rows.
fn after(mut watermarks: Watermarks, identity: &str, causes: &[Cause]) -> Watermarks {
    let causes: Vec<_> = causes.iter().cloned().map(Some).collect();
    match watermarks.judge(identity, &causes) {
        Judgement::Send(raised) => watermarks.extend(raised),
        Judgement::Withhold(it) => panic!("{it:?}"),
    }
    watermarks
}

fn sent(causes: &[Cause]) -> Watermarks {
    after(Watermarks::default(), "a", causes)
}

fn not_last(cause: Cause) -> Cause {
    Cause {
        is_last: false,
        ..cause
    }
}

#[test]
fn push_is_new_above_the_watermark_and_a_repeat_below() {
    let watermarks = sent(&[cause(1, 0, 100), not_last(cause(2, 100, 110))]);
    for (cause, verdict) in [
        (cause(3, 40, 100), Verdict::Repeat),
        (cause(3, 40, 101), Verdict::Unsure),
        (cause(3, 100, 110), Verdict::Unsure),
        (cause(3, 109, 120), Verdict::Unsure),
        (cause(3, 110, 120), Verdict::New),
        (cause(2, 100, 104), Verdict::New),
    ] {
        assert_eq!(watermarks.verdict("rebuilt", &cause), verdict, "{cause:?}");
    }
    let watermarks = after(watermarks, "a", &[cause(2, 100, 104)]);
    assert_eq!(watermarks.verdict("a", &cause(3, 104, 110)), Verdict::New);
}

#[test]
fn batch_loses_its_repeats_and_ends_at_a_doubt() {
    let causes = [(2, 0, 50), (3, 100, 105), (4, 90, 106), (5, 0, 1)];
    let mut causes = causes
        .map(|(push, start, end)| Some(cause(push, start, end)))
        .to_vec();
    causes.insert(1, None);
    let expected = Withholding {
        repeats: vec![0],
        first_left: Some(3),
        is_unsure: true,
    };
    let judgement = sent(&[cause(1, 0, 100)]).judge("a", &causes);
    assert_eq!(judgement, Judgement::Withhold(expected));
}

#[test]
fn batch_ends_when_the_append_has_no_room_for_a_watermark() {
    let of_stream = |index: usize| {
        let mut cause = cause(1, 0, 1);
        cause.span.input = format!("billing:orders-{index}");
        Some(cause)
    };
    let causes: Vec<_> = (0..=CURSOR_OTHERS_MAX).map(of_stream).collect();
    let watermarks = Watermarks::default();
    let expected = Withholding {
        first_left: Some(CURSOR_OTHERS_MAX),
        ..Withholding::default()
    };
    assert_eq!(
        watermarks.judge("a", &causes),
        Judgement::Withhold(expected)
    );
    assert!(matches!(
        watermarks.judge("a", &causes[1..]),
        Judgement::Send(_)
    ));
}

#[test]
fn other_lineage_without_a_link_is_never_a_repeat() {
    let watermarks = sent(&[cause(1, 0, 100)]);
    for (stream_id, epoch, start, verdict) in [
        (7, 5, 90, Verdict::Unsure),
        (7, 5, 100, Verdict::New),
        (8, 0, 100, Verdict::Unsure),
    ] {
        let mut cause = cause(2, start, start + 1);
        cause.span.lineage = Lineage { stream_id, epoch };
        assert_eq!(watermarks.verdict("a", &cause), verdict);
        cause.released = Some(Reason::Unsure);
        let released = after(watermarks.clone(), "a", &[cause.clone()]);
        cause.push = 3;
        cause.released = None;
        cause.span.start = start + 1;
        cause.span.end = start + 2;
        assert_eq!(released.verdict("a", &cause), Verdict::New);
    }
}

#[test]
fn former_name_counts_in_the_original_but_not_in_a_copy() {
    let watermarks = sent(&[cause(1, 0, 100)]);
    let mut renamed = cause(2, 90, 100);
    renamed.former_inputs = vec![std::mem::replace(
        &mut renamed.span.input,
        "half:orders".to_owned(),
    )];
    assert_eq!(watermarks.verdict("rebuilt", &renamed), Verdict::Repeat);
    renamed.is_detached = true;
    renamed.span.start = 100;
    renamed.span.end = 110;
    let under_old_name = cause(3, 100, 110);
    for (identity, verdict) in [("a", Verdict::Repeat), ("copy", Verdict::New)] {
        let raised = after(watermarks.clone(), identity, &[renamed.clone()]);
        assert_eq!(raised.verdict("a", &under_old_name), verdict);
    }
}

#[test]
fn new_database_of_a_broadcast_needs_an_answer() {
    let broadcast = |push, start, end| Cause {
        scope: Scope::Broadcast,
        ..cause(push, start, end)
    };
    let watermarks = sent(&[broadcast(1, 0, 100)]);
    let overlapping = broadcast(2, 0, 50);
    let verdict = |watermarks: &Watermarks| watermarks.verdict("b", &overlapping);
    assert_eq!(watermarks.verdict("a", &overlapping), Verdict::Repeat);
    assert_eq!(verdict(&watermarks), Verdict::OtherDatabase);
    assert_eq!(
        watermarks.verdict("b", &broadcast(2, 100, 101)),
        Verdict::New
    );

    let mut of_shard = broadcast(3, 100, 101);
    of_shard.span.shard = Shard::new(1, 2).unwrap();
    let partly_sent = after(watermarks.clone(), "b", &[of_shard.clone()]);
    of_shard.span.shard = Shard::new(0, 2).unwrap();
    of_shard.span.start = 0;
    assert_eq!(partly_sent.verdict("b", &of_shard), Verdict::OtherDatabase);

    let mut rebuilt = watermarks.clone();
    rebuilt.extend([watermarks.inherit("b", &overlapping)]);
    assert_eq!(verdict(&rebuilt), Verdict::Repeat);
    let mut several = watermarks.clone();
    several.extend([(several_cursor_name("billing"), "yes".to_owned())]);
    assert_eq!(verdict(&several), Verdict::New);
    let upgraded = Cause {
        scope: Scope::OneOfSeveral,
        ..overlapping.clone()
    };
    assert_eq!(watermarks.verdict("b", &upgraded), Verdict::New);
}

/// The number of keys, and so the highest number of shards, in the model.
const KEYS: u32 = 4;

#[derive(Clone, Debug)]
enum Step {
    Append {
        key: u32,
        outputs: u8,
    },
    Push {
        shard: u32,
        size: usize,
        accepted: usize,
    },
    Send(usize),
    Backup,
    Restore,
    Replay,
    Delete,
    Rename,
    Split,
    /// The input's Writer loses its last records.
    Recover(usize),
    /// The input is restored into a new stream, without its first records.
    Copy(usize),
}

/// An output: the unique id of its input record, and its number among that record's outputs.
type Output = (usize, u8);

#[derive(Clone, Default)]
struct Database {
    identity: u32,
    positions: [u64; KEYS as usize],
    names: Vec<String>,
    rows: Vec<(u32, Cause, Output)>,
}

/// A handler, its database and its output stream. The chain of batches is taken as given.
#[derive(Default)]
struct Model {
    input: Vec<(usize, u32, u8)>,
    lineage: Lineage,
    /// Each earlier lineage, with the step that led to the next one.
    earlier: Vec<Link>,
    shard_bits: u32,
    names: Vec<String>,
    database: Database,
    backup: Option<(Database, Lineage)>,
    watermarks: Watermarks,
    sent_rows: BTreeSet<u32>,
    sent: Vec<Output>,
    withheld: Vec<Output>,
    published: BTreeSet<Output>,
    has_gone_back: bool,
    /// Whether a batch has ended within a push, or rows were unsent, when the database went back.
    may_stop: bool,
    is_stopped: bool,
    counter: u32,
}

impl Model {
    fn draw(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    fn push(&mut self, shard: u32, size: usize, accepted: usize) {
        let count = 1 << self.shard_bits;
        let shard = Shard::new(shard % count, count).unwrap();
        let base = self.database.positions[shard.index() as usize];
        let watermarks = self
            .watermarks
            .iter()
            .map(|(_, it)| it.translate(self.lineage, &self.earlier));
        let cuts: Vec<u64> = watermarks
            .flat_map(|it| it.cuts(shard).collect::<Vec<_>>())
            .collect();
        let own = (0..)
            .zip(self.input.clone())
            .filter(|(at, it)| *at >= base && it.1 % count == shard.index());
        let mut records: Vec<_> = own.take(size).collect();
        let Some(&(start, _)) = records.first() else {
            return;
        };
        let cut = cuts.into_iter().filter(|it| *it > start).min();
        records.retain(|(at, _)| cut.is_none_or(|cut| *at < cut));
        let end = records.last().unwrap().0 + 1;
        let next = records.get(accepted).map_or(end, |it| it.0);
        records.truncate(accepted);

        let mut planned = not_last(cause(self.draw(), start, end));
        planned.span.shard = shard;
        planned.span.lineage = self.lineage;
        planned.former_inputs.clone_from(&self.database.names);
        planned.span.input = planned.former_inputs.pop().unwrap();
        planned.links.clone_from(&self.earlier);
        let outputs = records
            .iter()
            .flat_map(|(_, (id, _, count))| (0..*count).map(|it| (*id, it)));
        let outputs: Vec<_> = outputs.collect();
        for output in &outputs {
            let mut cause = planned.clone();
            if Some(output) == outputs.last() {
                cause.is_last = true;
                cause.span.end = next;
            }
            let id = self.draw();
            self.database.rows.push((id, cause, *output));
        }
        of_shard(&mut self.database.positions, shard).for_each(|it| *it = next);
    }

    fn send(&mut self, size: usize) {
        self.database
            .rows
            .retain(|it| !self.sent_rows.contains(&it.0));
        let rows = &mut self.database.rows;
        let size = size.min(rows.len());
        let causes: Vec<_> = rows[..size].iter().map(|it| Some(it.1.clone())).collect();
        match self
            .watermarks
            .judge(&self.database.identity.to_string(), &causes)
        {
            Judgement::Send(raised) => {
                self.watermarks.extend(raised);
                for (id, _, output) in rows.drain(..size) {
                    self.sent_rows.insert(id);
                    self.sent.push(output);
                }
            }
            Judgement::Withhold(it) => {
                self.is_stopped = it.is_unsure;
                for index in it.repeats.into_iter().rev() {
                    self.withheld.push(rows.remove(index).2);
                }
            }
        }
    }

    fn drain(&mut self) {
        while !self.database.rows.is_empty() && !self.is_stopped {
            self.send(100);
        }
    }

    fn go_back(&mut self, database: Database) {
        self.has_gone_back = true;
        self.may_stop |= !self.database.rows.is_empty() || !database.rows.is_empty();
        self.database = Database {
            names: self.names.clone(),
            ..database
        };
    }

    /// Starts a lineage that shares `count` records with the current one. The positions are moved.
    fn change_lineage(&mut self, first_offset: usize, count: usize, stream_id: u64) {
        self.drain();
        let link = Link {
            stream_id: self.lineage.stream_id,
            epoch: self.lineage.epoch,
            first_offset: first_offset as u64,
            count: count as u64,
        };
        for earlier in &mut self.earlier {
            earlier.count = link.translate(earlier.count);
            earlier.first_offset += link.first_offset;
        }
        self.earlier.push(link);
        self.input = self.input[first_offset..first_offset + count].to_vec();
        self.database.positions = self.database.positions.map(|it| link.translate(it));
        let epoch = self.draw().into();
        self.lineage = Lineage { stream_id, epoch };
    }

    fn step(&mut self, step: &Step) {
        let len = self.input.len();
        match *step {
            Step::Append { key, outputs } => {
                let id = self.draw() as usize;
                self.input.push((id, key, outputs));
            }
            Step::Push {
                shard,
                size,
                accepted,
            } => self.push(shard, size, accepted),
            Step::Send(size) => self.send(size),
            Step::Backup => self.backup = Some((self.database.clone(), self.lineage)),
            Step::Restore => {
                if let Some((backup, _)) = self.backup.clone().filter(|it| it.1 == self.lineage) {
                    self.go_back(backup);
                }
            }
            Step::Replay => {
                let positions = Default::default();
                self.go_back(Database {
                    positions,
                    ..self.database.clone()
                });
            }
            // A database that is deleted around a rename looks like a new projection.
            Step::Delete if self.names.len() > 1 => {}
            Step::Delete => {
                self.backup = None;
                let identity = self.draw();
                self.go_back(Database {
                    identity,
                    ..Database::default()
                });
            }
            Step::Rename if self.database.identity == 0 => {
                let name = format!("billing-{}:orders", self.draw());
                self.names.push(name);
                self.database.names.clone_from(&self.names);
            }
            Step::Rename => {}
            Step::Split => self.shard_bits = (self.shard_bits + 1).min(KEYS.ilog2()),
            Step::Recover(lost) => {
                self.change_lineage(0, len.saturating_sub(lost), self.lineage.stream_id);
            }
            Step::Copy(first) => self.change_lineage(
                first.min(len),
                len - first.min(len),
                self.lineage.stream_id + 1,
            ),
        }
    }

    fn finish(&mut self) {
        for _ in 0..self.input.len() {
            (0..KEYS).for_each(|shard| self.push(shard, 8, 8));
            self.drain();
        }
        let outputs = self
            .input
            .iter()
            .flat_map(|(id, _, count)| (0..*count).map(|it| (*id, it)));
        self.published = outputs.collect();
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        24 => (0..KEYS, 0..3_u8).prop_map(|(key, outputs)| Step::Append { key, outputs }),
        30 => (0..KEYS, 1..8_usize, 1..12_usize).prop_map(|(shard, size, accepted)| Step::Push { shard, size, accepted }),
        24 => prop_oneof![1 => 1..3_usize, 3 => Just(100)].prop_map(Step::Send),
        4 => Just(Step::Backup),
        2 => Just(Step::Restore),
        1 => Just(Step::Replay),
        1 => Just(Step::Delete),
        1 => Just(Step::Rename),
        1 => Just(Step::Split),
        1 => (0..4_usize).prop_map(Step::Recover),
        1 => (0..4_usize).prop_map(Step::Copy),
    ]
}

proptest! {
    #[test]
    fn no_output_is_sent_twice_or_lost_unseen(steps in prop::collection::vec(step(), 0..120)) {
        let mut model = Model { names: vec!["billing:orders".to_owned()], ..Model::default() };
        model.database.names.clone_from(&model.names);
        for step in &steps {
            if !model.is_stopped {
                model.step(step);
            }
        }
        model.finish();

        let distinct: BTreeSet<_> = model.sent.iter().copied().collect();
        prop_assert_eq!(distinct.len(), model.sent.len());
        prop_assert!(model.may_stop || !model.is_stopped);
        prop_assert!(model.has_gone_back || model.withheld.is_empty());
        // The handler is deterministic, so each withheld row is a true repeat.
        if !model.is_stopped {
            prop_assert!(model.published.is_subset(&distinct));
        }
    }
}
