//! C6. Everybody acts once and in a session of their own, which C7 has nothing to say about.
//!
//! C7. An end that was asked for and goes back in a session goes back in time as well: C6.
//!
//! C8.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;

impl Story {
    fn ask(&mut self, call: Call) -> u64 {
        let client = format!("client-{}", self.next_op);
        self.begin(&client, call)
    }

    fn appended(mut self, record: u64, first: u64) -> Self {
        let op = self.ask(append(&[record]));
        self.end(op, appended(&[record], first));
        self
    }

    fn told(mut self, next: u64) -> Self {
        let op = self.ask(tail());
        self.end(op, Outcome::Tail { next });
        self
    }

    /// Refused, since the stream ended elsewhere.
    fn refused_at(mut self, next: u64, expected: u64) -> Self {
        let op = self.ask(only_at(expected, &[99]));
        self.refuse(op, next);
        self
    }

    fn refuse(&mut self, op: u64, next: u64) {
        let reason = "WRONG_OFFSET".to_owned();
        self.line("anybody", Event::Fail { op, reason, next: Some(next) });
    }
}

fn tail() -> Call {
    Call::Tail { stream: STREAM.into(), session: 0 }
}

fn only_at(expected: u64, records: &[u64]) -> Call {
    let (records, expected) = (records.to_vec(), Some(expected));
    Call::Append { stream: STREAM.into(), session: 0, records, expected, producer: None }
}

#[test]
fn an_append_stands_behind_those_that_were_answered_before() {
    let story = Story::default().appended(10, 1).appended(11, 0);
    assert_eq!(story.complete(&[11, 10]).violated(), only(Rule::RealTime));
    let story = Story::default().appended(10, 0).appended(11, 1);
    assert_eq!(story.complete(&[10, 11]).violated(), none());
}

#[test]
fn appends_that_overlap_stand_in_any_order() {
    for log in [[10, 11], [11, 10]] {
        let mut story = Story::default();
        let ops = [10, 11].map(|record| (story.ask(append(&[record])), record));
        for (op, record) in ops {
            let first = log.iter().position(|there| *there == record).unwrap() as u64;
            story.end(op, appended(&[record], first));
        }
        assert_eq!(story.complete(&log).violated(), none(), "{log:?}");
    }
}

#[test]
fn an_end_lies_above_what_was_answered_and_below_what_was_not_sent() {
    for (next, expected) in
        [(0, only(Rule::RealTime)), (1, none()), (2, none()), (3, only(Rule::RealTime))]
    {
        // Of three appends, one was answered before and one is on its way.
        let mut story = Story::default().appended(10, 0);
        let late = story.ask(append(&[11]));
        let mut asked = story.clone().told(next);
        asked.end(late, appended(&[11], 1));
        let asked = asked.appended(12, 2).complete(&[10, 11, 12]);
        assert_eq!(asked.violated(), expected, "an end of {next}");

        let mut refused = story.refused_at(next, 7);
        refused.end(late, appended(&[11], 1));
        let refused = refused.appended(12, 2).complete(&[10, 11, 12]);
        assert_eq!(refused.violated(), expected, "refused at {next}");
    }
}

#[test]
fn an_end_that_there_never_was_is_found() {
    for (next, expected) in
        [(0, none()), (1, only(Rule::RealTime)), (2, none()), (3, only(Rule::RealTime))]
    {
        let mut story = Story::default();
        let op = story.ask(append(&[10, 11]));
        let mut story = story.told(next);
        story.end(op, appended(&[10, 11], 0));
        assert_eq!(story.complete(&[10, 11]).violated(), expected, "an end of {next}");
    }
}

#[test]
fn ends_do_not_go_back() {
    // The append has no answer: only the first who was told of it knows that it is there.
    let story = Story::default().unanswered(&[10]);
    for (first, second, expected) in [(0, 1, none()), (1, 1, none()), (1, 0, only(Rule::RealTime))]
    {
        let asked = story.clone().told(first).told(second);
        let refused = story.clone().refused_at(first, 7).refused_at(second, 7);
        for story in [asked, refused] {
            assert_eq!(story.complete(&[10]).violated(), expected, "{first}, then {second}");
        }
    }
    // Two who ask at once may hear of it in any order.
    let mut story = story;
    let ops = [story.ask(tail()), story.ask(tail())];
    for (op, next) in ops.into_iter().zip([1, 0]) {
        story.end(op, Outcome::Tail { next });
    }
    assert_eq!(story.complete(&[10]).violated(), none());
}

#[test]
fn a_conditional_append_is_refused_only_at_another_end() {
    let story = Story::default().appended(10, 0);
    assert_eq!(story.clone().refused_at(1, 0).complete(&[10]).violated(), none());
    let refused = story.refused_at(1, 1).complete(&[10]);
    assert_eq!(refused.violated(), only(Rule::RealTime));
}

#[test]
fn a_conditional_append_is_written_only_where_it_was_expected() {
    for (expected, violated) in [(1, none()), (0, only(Rule::RealTime))] {
        let mut story = Story::default().appended(10, 0);
        let op = story.ask(only_at(expected, &[11]));
        // With and without an answer.
        assert_eq!(story.clone().complete(&[10, 11]).violated(), violated, "at {expected}");
        story.end(op, appended(&[11], 1));
        assert_eq!(story.complete(&[10, 11]).violated(), violated, "at {expected}");
    }
}

#[test]
fn an_append_without_an_answer_may_be_written_at_any_later_time() {
    let story = Story::default().appended(10, 0).unanswered(&[11]).told(1);
    assert_eq!(story.clone().complete(&[10]).violated(), none());
    assert_eq!(story.clone().complete(&[10, 11]).violated(), none());
    // Long after, behind appends of others.
    let late = story.clone().appended(12, 1).told(2).complete(&[10, 12, 11]);
    assert_eq!(late.violated(), none());
    // But not before it was sent.
    let early = Story::default().appended(10, 1).unanswered(&[11]).complete(&[11, 10]);
    assert_eq!(early.violated(), only(Rule::RealTime));
}

#[test]
fn a_question_without_an_answer_says_nothing() {
    let mut story = Story::default().appended(10, 0);
    story.ask(tail());
    let op = story.ask(tail());
    story.line("anybody", Event::Unknown { op, reason: "cut off".into() });
    assert_eq!(story.appended(11, 1).complete(&[10, 11]).violated(), none());
}

#[test]
fn an_append_that_is_tried_again_was_written_by_one_of_its_attempts() {
    let written = |duplicate| Outcome::Appended { first: Some(0), next: Some(1), duplicate };
    let again = |first_attempt: Story, outcome| {
        let mut story = first_attempt.appended(11, 1);
        let op = story.ask(append(&[10]));
        story.end(op, outcome);
        story.complete(&[10, 11]).violated()
    };
    // It stands before an append that was answered before the second attempt was sent.
    assert_eq!(again(Story::default().unanswered(&[10]), written(true)), none());
    assert_eq!(again(Story::default().unanswered(&[10]), written(false)), only(Rule::RealTime));
    assert_eq!(again(Story::default().refused(&[10]), written(true)), only(Rule::RealTime));
}

#[test]
fn whoever_is_told_of_a_duplicate_knows_that_it_is_there() {
    let mut story = Story::default().unanswered(&[10]);
    let op = story.ask(append(&[10]));
    story.end(op, Outcome::Appended { first: None, next: None, duplicate: true });
    assert_eq!(story.clone().told(1).complete(&[10]).violated(), none());
    assert_eq!(story.told(0).complete(&[10]).violated(), only(Rule::RealTime));
}

/// Small histories that are judged by this rule and by a search.
const HISTORIES: u64 = 20_000;
const OPERATIONS: usize = 5;

/// One operation of a small history.
#[derive(Clone, Copy, Debug)]
struct Drawn {
    begun: usize,
    /// `usize::MAX` without an answer.
    ended: usize,
    /// It is done only if the stream ends here; one that is told an end only if not.
    expected: Option<u64>,
    /// Where it stands in the log and how long it is, or the end that it was told and 0.
    at: u64,
    len: u64,
}

/// Operations that overlap by chance, with answers by chance, and the final log.
fn draw(rng: &mut StdRng) -> (Vec<Drawn>, Vec<u64>) {
    let mut lines: Vec<usize> = (0..2 * OPERATIONS).collect();
    lines.shuffle(rng);
    let mut times: Vec<_> =
        lines.chunks(2).map(|pair| (pair[0].min(pair[1]), pair[0].max(pair[1]))).collect();
    if rng.random() {
        // Else few histories are possible.
        times.sort_unstable();
    }
    let (mut log, mut drawn) = (Vec::new(), Vec::new());
    for (number, (begun, ended)) in (0_u64..).zip(times) {
        let len = rng.random_range(0..=2);
        let at = log.len() as u64;
        log.extend((0..len).map(|record| 10 * number + record));
        let has_answer = len == 0 || rng.random_range(0..4) > 0;
        let ended = if has_answer { ended } else { usize::MAX };
        drawn.push(Drawn { begun, ended, expected: None, at, len });
    }
    let end = log.len() as u64;
    for one in &mut drawn {
        if one.len == 0 {
            // The place at which it was drawn, or any.
            one.at = if rng.random() { one.at } else { rng.random_range(0..=end) };
        }
        if rng.random_range(0..4) == 0 {
            one.expected = Some(if rng.random() { one.at } else { rng.random_range(0..=end) });
        }
    }
    (drawn, log)
}

/// Whether all that is left can be done one after the other from this end on.
fn can_be_done(left: &[Drawn], end: u64) -> bool {
    left.is_empty()
        || (0..left.len()).any(|next| {
            let mut others = left.to_vec();
            let one = others.remove(next);
            let is_in_time = others.iter().all(|other| one.begun < other.ended);
            let meets = one.expected.is_none_or(|expected| (expected == end) == (one.len > 0));
            is_in_time && meets && one.at == end && can_be_done(&others, end + one.len)
        })
}

fn told_as_story(drawn: &[Drawn], log: &[u64]) -> Story {
    let mut lines = BTreeMap::new();
    for (op, one) in (0_u64..).zip(drawn) {
        let from = usize::try_from(one.at).unwrap();
        let records = &log[from..from + usize::try_from(one.len).unwrap()];
        let call = match (one.len, one.expected) {
            (0, None) => tail(),
            (0, Some(expected)) => only_at(expected, &[1_000 + op]),
            (_, None) => append(records),
            (_, Some(expected)) => only_at(expected, records),
        };
        lines.insert(one.begun, Event::Invoke { op, call });
        let next = one.at;
        let end = match (one.len, one.expected) {
            (0, None) => Event::Ok { op, result: Outcome::Tail { next } },
            (0, Some(_)) => Event::Fail { op, reason: "WRONG_OFFSET".into(), next: Some(next) },
            _ => Event::Ok { op, result: appended(records, next) },
        };
        lines.insert(one.ended, end);
    }
    // Of those without an answer.
    lines.remove(&usize::MAX);
    let mut story = Story { next_op: drawn.len() as u64, ..Story::default() };
    for (line, event) in lines {
        story.line(&line.to_string(), event);
    }
    story.complete(log)
}

#[test]
fn the_verdict_is_that_of_a_search_through_all_orders() {
    let mut rng = StdRng::seed_from_u64(6);
    let mut possible = 0;
    for number in 0..HISTORIES {
        let (drawn, log) = draw(&mut rng);
        let can = can_be_done(&drawn, 0);
        let violated = told_as_story(&drawn, &log).violated().contains_key(&Rule::RealTime);
        assert_eq!(!violated, can, "history {number}: {drawn:?}");
        possible += u64::from(can);
    }
    let both = HISTORIES / 20..HISTORIES * 19 / 20;
    assert!(both.contains(&possible), "{possible} of {HISTORIES} are possible");
}

fn session_tail() -> Call {
    tail_of(0)
}

fn tail_of(session: u64) -> Call {
    Call::Tail { stream: STREAM.into(), session }
}

fn next(next: u64) -> Outcome {
    Outcome::Tail { next }
}

const LOG: [u64; 2] = [10, 11];

fn two_records() -> Story {
    Story::default().append(&LOG[..1], 0).append(&LOG[1..], 1)
}

/// One violation of C7, and one of C6.
fn both() -> BTreeMap<Rule, u64> {
    BTreeMap::from([(Rule::RealTime, 1), (Rule::Session, 1)])
}

#[test]
fn an_end_that_goes_back_in_a_session_is_found() {
    for (second, expected) in [(2, none()), (3, only(Rule::RealTime)), (1, both())] {
        let story = two_records().done("a", session_tail(), next(2)).done(
            "a",
            session_tail(),
            next(second),
        );
        assert_eq!(story.complete(&LOG).violated(), expected, "2, then {second}");
    }
}

#[test]
fn sessions_do_not_bind_each_other() {
    let story = two_records().done("a", tail_of(1), next(2)).done("a", tail_of(2), next(1));
    assert_eq!(story.complete(&LOG).violated(), only(Rule::RealTime));
    let story = two_records().done("a", session_tail(), next(2)).done("b", session_tail(), next(1));
    assert_eq!(story.complete(&LOG).violated(), only(Rule::RealTime));
}

#[test]
fn own_appends_are_seen() {
    for (seen, expected) in [(2, none()), (1, both())] {
        let story = two_records().done("producer", session_tail(), next(seen)).complete(&LOG);
        assert_eq!(story.violated(), expected, "an end of {seen}");
    }
}

#[test]
fn own_appends_are_seen_by_reads_that_catch_up() {
    for (records, expected) in [(&LOG[..], none()), (&LOG[..1], only(Rule::Session))] {
        let pieces = vec![Piece { first: 0, records: records.to_vec() }];
        let outcome = Outcome::Read { pieces, caught_up: Some(records.len() as u64) };
        let story = two_records().done("producer", read(0, false), outcome).complete(&LOG);
        assert_eq!(story.violated(), expected, "{records:?}");
    }
}

#[test]
fn what_was_read_is_not_unseen() {
    for (seen, expected) in [(2, none()), (1, both())] {
        let story =
            two_records().read(0, &LOG).done("reader", session_tail(), next(seen)).complete(&LOG);
        assert_eq!(story.violated(), expected, "an end of {seen}");
    }
}

#[test]
fn an_append_below_an_own_append_is_found() {
    // The log agrees with both acknowledgements: only the order in time is wrong.
    let story = Story::default().append(&[11], 1).append(&[10], 0).complete(&[10, 11]);
    assert_eq!(story.violated(), both());
    let story = Story::default().append(&[10], 0).append(&[11], 1).complete(&[10, 11]);
    assert_eq!(story.violated(), none());
}

#[test]
fn a_duplicate_tells_an_old_place() {
    let old = Outcome::Appended { first: Some(0), next: Some(1), duplicate: true };
    let story =
        Story::default().append(&[10], 0).append(&[11], 1).done("producer", append(&[10]), old);
    assert_eq!(story.complete(&[10, 11]).violated(), none());
}

#[test]
fn only_what_was_asked_afterwards_is_bound() {
    let mut story = Story::default().append(&LOG[..1], 0);
    let early = story.begin("a", session_tail());
    let mut story = story.append(&LOG[1..], 1).done("a", session_tail(), next(2));
    story.end(early, next(1));
    assert_eq!(story.complete(&LOG).violated(), none());
}

const ID: u64 = 7;

fn send(sequence: u64, epoch: u32, records: &[u64]) -> Call {
    append_with(records, Some(Producer { id: ID, epoch, sequence }))
}

fn again(records: &[u64], first: u64) -> Outcome {
    let next = Some(first + records.len() as u64);
    Outcome::Appended { first: Some(first), next, duplicate: true }
}

impl Story {
    fn sent(self, sequence: u64, epoch: u32, records: &[u64], first: u64) -> Self {
        self.done("producer", send(sequence, epoch, records), appended(records, first))
    }

    fn lost_answer(mut self, sequence: u64, epoch: u32, records: &[u64]) -> Self {
        let op = self.begin("producer", send(sequence, epoch, records));
        self.line("producer", Event::Unknown { op, reason: "cut off".into() });
        self
    }

    fn init(self, epoch: u32, next_sequence: u64) -> Self {
        let call = Call::InitProducer { stream: STREAM.into(), name: "till".into() };
        self.done("till", call, Outcome::InitProducer { id: ID, epoch, next_sequence })
    }
}

#[test]
fn sequences_in_order_pass() {
    let story = Story::default().sent(0, 1, &[10, 11], 0).append(&[90], 2).sent(2, 1, &[12], 3);
    assert_eq!(story.complete(&[10, 11, 90, 12]).violated(), none());
}

#[test]
fn a_retry_returns_the_first_offsets() {
    for (first, expected) in [(0, none()), (1, Rule::Producer.with_acknowledged())] {
        let story = Story::default().sent(0, 1, &[10], 0).done(
            "producer",
            send(0, 1, &[10]),
            again(&[10], first),
        );
        assert_eq!(story.complete(&[10]).violated(), expected, "retried at {first}");
    }
}

impl Rule {
    /// A wrong offset breaks C2 as well.
    fn with_acknowledged(self) -> BTreeMap<Rule, u64> {
        BTreeMap::from([(self, 1), (Rule::Acknowledged, 1)])
    }
}

#[test]
fn a_gap_below_an_acknowledged_sequence_is_found() {
    let story = Story::default().lost_answer(0, 1, &[10]).sent(1, 1, &[11], 0);
    assert_eq!(story.complete(&[11]).violated(), only(Rule::Producer));
    let story = Story::default().lost_answer(0, 1, &[10]).sent(1, 1, &[11], 1);
    assert_eq!(story.complete(&[10, 11]).violated(), none());
}

#[test]
fn a_gap_in_the_middle_is_found() {
    let story = Story::default().sent(0, 1, &[10], 0).lost_answer(1, 1, &[11]).sent(2, 1, &[12], 1);
    assert_eq!(story.complete(&[10, 12]).violated(), only(Rule::Producer));
}

#[test]
fn the_end_of_a_producer_may_be_missing() {
    let story = Story::default().sent(0, 1, &[10], 0).lost_answer(1, 1, &[11]);
    assert_eq!(story.clone().complete(&[10]).violated(), none());
    assert_eq!(story.complete(&[10, 11]).violated(), none());
}

#[test]
fn sequences_against_the_order_of_offsets_are_found() {
    let mut story = Story::default();
    let zero = story.begin("producer", send(0, 1, &[10]));
    let one = story.begin("producer", send(1, 1, &[11]));
    let mut right = story.clone();
    story.end(zero, appended(&[10], 1));
    story.end(one, appended(&[11], 0));
    assert_eq!(story.complete(&[11, 10]).violated(), only(Rule::Producer));
    right.end(zero, appended(&[10], 0));
    right.end(one, appended(&[11], 1));
    assert_eq!(right.complete(&[10, 11]).violated(), none());
}

#[test]
fn an_older_epoch_writes_nothing_after_a_newer_one_is_known() {
    let story = Story::default().sent(0, 1, &[10], 0).init(2, 1).sent(1, 1, &[11], 1);
    assert_eq!(story.complete(&[10, 11]).violated(), only(Rule::Producer));
    // Sent before the newer epoch was known, it may still arrive.
    let mut story = Story::default().sent(0, 1, &[10], 0);
    let late = story.begin("producer", send(1, 1, &[11]));
    let mut story = story.init(2, 2);
    story.end(late, appended(&[11], 1));
    assert_eq!(story.complete(&[10, 11]).violated(), none());
}

#[test]
fn an_append_of_a_newer_epoch_makes_it_known() {
    let story = Story::default().sent(0, 1, &[10], 0).sent(1, 3, &[11], 1).sent(2, 2, &[12], 2);
    // Sent too late, and in the log behind the newer epoch.
    assert_eq!(story.complete(&[10, 11, 12]).violated(), BTreeMap::from([(Rule::Producer, 2)]));
}

#[test]
fn an_older_epoch_may_be_told_that_it_wrote_before() {
    let story = Story::default().sent(0, 1, &[10], 0).init(2, 1).done(
        "producer",
        send(0, 1, &[10]),
        again(&[10], 0),
    );
    assert_eq!(story.complete(&[10]).violated(), none());
}

#[test]
fn epochs_are_in_order_in_the_log() {
    // No answer came, so only the log tells that epoch 1 wrote behind epoch 2.
    let story = Story::default().lost_answer(0, 2, &[10]).lost_answer(1, 1, &[11]);
    assert_eq!(story.complete(&[10, 11]).violated(), only(Rule::Producer));
    let story = Story::default().lost_answer(0, 1, &[10]).lost_answer(1, 2, &[11]);
    assert_eq!(story.complete(&[10, 11]).violated(), none());
}

#[test]
fn a_retry_in_a_newer_epoch_is_the_same_append() {
    let story = Story::default().lost_answer(0, 1, &[10]).init(2, 0).sent(0, 2, &[10], 0).sent(
        1,
        2,
        &[11],
        1,
    );
    assert_eq!(story.complete(&[10, 11]).violated(), none());
}

#[test]
fn one_append_has_one_sequence() {
    let story = Story::default().lost_answer(0, 1, &[10]).sent(1, 1, &[10], 0);
    assert_eq!(story.complete(&[10]).violated(), only(Rule::Producer));
}
