//! Tests of C6 (linearizability), C7 (sessions) and C8 (producers).
//!
//! In the tests of C6, each client makes one call in its own session, so C7 does not apply. In the
//! tests of C7, a tail that moves backwards within a session also violates C6.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;

impl HistoryBuilder {
    fn invoke_as_new_client(&mut self, call: Invocation) -> u64 {
        let client = format!("client-{}", self.next_op);
        self.invoke(&client, call)
    }

    fn acknowledged_append(mut self, record: u64, first: u64) -> Self {
        let op = self.invoke_as_new_client(append(&[record]));
        self.succeed(op, append_result(&[record], first));
        self
    }

    fn tail_returns(mut self, next: u64) -> Self {
        let op = self.invoke_as_new_client(tail());
        self.succeed(op, OperationResult::Tail { next });
        self
    }

    /// Adds a conditional append that is refused because the stream ends at `next`.
    fn refused_conditional(mut self, next: u64, expected: u64) -> Self {
        let op = self.invoke_as_new_client(conditional_append(expected, &[99]));
        self.refuse(op, next);
        self
    }

    fn refuse(&mut self, op: u64, next: u64) {
        let reason = "WRONG_OFFSET".to_owned();
        self.line(
            "client",
            HistoryEvent::Fail {
                op,
                reason,
                next: Some(next),
            },
        );
    }
}

fn tail() -> Invocation {
    tail_in_session(0)
}

fn conditional_append(expected: u64, records: &[u64]) -> Invocation {
    let records = records.to_vec();
    let expected = Some(expected);
    Invocation::Append {
        stream: STREAM.into(),
        session: 0,
        records,
        expected,
        producer: None,
    }
}

#[test]
fn append_is_ordered_after_acknowledged_appends() {
    let history = HistoryBuilder::default()
        .acknowledged_append(10, 1)
        .acknowledged_append(11, 0);
    assert_eq!(
        history.final_read(&[11, 10]).violation_counts(),
        single_violation(Rule::RealTime)
    );
    let history = HistoryBuilder::default()
        .acknowledged_append(10, 0)
        .acknowledged_append(11, 1);
    assert_eq!(
        history.final_read(&[10, 11]).violation_counts(),
        no_violations()
    );
}

#[test]
fn concurrent_appends_may_have_any_order() {
    for log in [[10, 11], [11, 10]] {
        let mut history = HistoryBuilder::default();
        let ops = [10, 11].map(|record| (history.invoke_as_new_client(append(&[record])), record));
        for (op, record) in ops {
            let first = log.iter().position(|actual| *actual == record).unwrap() as u64;
            history.succeed(op, append_result(&[record], first));
        }
        assert_eq!(
            history.final_read(&log).violation_counts(),
            no_violations(),
            "{log:?}"
        );
    }
}

#[test]
fn tail_is_between_acknowledged_and_unsent_appends() {
    for (next, expected) in [
        (0, single_violation(Rule::RealTime)),
        (1, no_violations()),
        (2, no_violations()),
        (3, single_violation(Rule::RealTime)),
    ] {
        // One of three appends is already acknowledged, one is in flight and one is not sent yet.
        let mut history = HistoryBuilder::default().acknowledged_append(10, 0);
        let late = history.invoke_as_new_client(append(&[11]));
        let mut queried = history.clone().tail_returns(next);
        queried.succeed(late, append_result(&[11], 1));
        let queried = queried.acknowledged_append(12, 2).final_read(&[10, 11, 12]);
        assert_eq!(queried.violation_counts(), expected, "tail {next}");

        let mut refused = history.refused_conditional(next, 7);
        refused.succeed(late, append_result(&[11], 1));
        let refused = refused.acknowledged_append(12, 2).final_read(&[10, 11, 12]);
        assert_eq!(refused.violation_counts(), expected, "refused at {next}");
    }
}

#[test]
fn tail_that_never_existed_is_detected() {
    for (next, expected) in [
        (0, no_violations()),
        (1, single_violation(Rule::RealTime)),
        (2, no_violations()),
        (3, single_violation(Rule::RealTime)),
    ] {
        let mut history = HistoryBuilder::default();
        let op = history.invoke_as_new_client(append(&[10, 11]));
        let mut history = history.tail_returns(next);
        history.succeed(op, append_result(&[10, 11], 0));
        assert_eq!(
            history.final_read(&[10, 11]).violation_counts(),
            expected,
            "tail {next}"
        );
    }
}

#[test]
fn tail_never_moves_backwards() {
    // The append has no response, so only a tail query shows that it was written.
    let history = HistoryBuilder::default().unknown_append(&[10]);
    for (first, second, expected) in [
        (0, 1, no_violations()),
        (1, 1, no_violations()),
        (1, 0, single_violation(Rule::RealTime)),
    ] {
        let queried = history.clone().tail_returns(first).tail_returns(second);
        let refused = history
            .clone()
            .refused_conditional(first, 7)
            .refused_conditional(second, 7);
        for history in [queried, refused] {
            assert_eq!(
                history.final_read(&[10]).violation_counts(),
                expected,
                "{first}, then {second}"
            );
        }
    }
    // Two concurrent queries may observe the append in either order.
    let mut history = history;
    let ops = [
        history.invoke_as_new_client(tail()),
        history.invoke_as_new_client(tail()),
    ];
    for (op, next) in ops.into_iter().zip([1, 0]) {
        history.succeed(op, OperationResult::Tail { next });
    }
    assert_eq!(
        history.final_read(&[10]).violation_counts(),
        no_violations()
    );
}

#[test]
fn conditional_append_is_refused_only_on_mismatch() {
    let history = HistoryBuilder::default().acknowledged_append(10, 0);
    assert_eq!(
        history
            .clone()
            .refused_conditional(1, 0)
            .final_read(&[10])
            .violation_counts(),
        no_violations()
    );
    let refused = history.refused_conditional(1, 1).final_read(&[10]);
    assert_eq!(refused.violation_counts(), single_violation(Rule::RealTime));
}

#[test]
fn conditional_append_is_written_at_expected_offset() {
    for (expected, violated) in [(1, no_violations()), (0, single_violation(Rule::RealTime))] {
        let mut history = HistoryBuilder::default().acknowledged_append(10, 0);
        let op = history.invoke_as_new_client(conditional_append(expected, &[11]));
        // The rule applies with and without a response.
        assert_eq!(
            history.clone().final_read(&[10, 11]).violation_counts(),
            violated,
            "at {expected}"
        );
        history.succeed(op, append_result(&[11], 1));
        assert_eq!(
            history.final_read(&[10, 11]).violation_counts(),
            violated,
            "at {expected}"
        );
    }
}

#[test]
fn append_without_response_may_be_written_later() {
    let history = HistoryBuilder::default()
        .acknowledged_append(10, 0)
        .unknown_append(&[11])
        .tail_returns(1);
    assert_eq!(
        history.clone().final_read(&[10]).violation_counts(),
        no_violations()
    );
    assert_eq!(
        history.clone().final_read(&[10, 11]).violation_counts(),
        no_violations()
    );
    // The append may be written after later appends of other clients.
    let late = history
        .clone()
        .acknowledged_append(12, 1)
        .tail_returns(2)
        .final_read(&[10, 12, 11]);
    assert_eq!(late.violation_counts(), no_violations());
    // The append cannot be written before it was sent.
    let early = HistoryBuilder::default()
        .acknowledged_append(10, 1)
        .unknown_append(&[11])
        .final_read(&[11, 10]);
    assert_eq!(early.violation_counts(), single_violation(Rule::RealTime));
}

#[test]
fn tail_query_without_response_constrains_nothing() {
    let mut history = HistoryBuilder::default().acknowledged_append(10, 0);
    history.invoke_as_new_client(tail());
    let op = history.invoke_as_new_client(tail());
    history.line(
        "client",
        HistoryEvent::Unknown {
            op,
            reason: "cut off".into(),
        },
    );
    assert_eq!(
        history
            .acknowledged_append(11, 1)
            .final_read(&[10, 11])
            .violation_counts(),
        no_violations()
    );
}

#[test]
fn retried_append_is_written_by_one_of_its_attempts() {
    let written = |duplicate| OperationResult::Appended {
        first: Some(0),
        next: Some(1),
        duplicate,
    };
    let again = |first_attempt: HistoryBuilder, outcome| {
        let mut history = first_attempt.acknowledged_append(11, 1);
        let op = history.invoke_as_new_client(append(&[10]));
        history.succeed(op, outcome);
        history.final_read(&[10, 11]).violation_counts()
    };
    // The record precedes an append that was acknowledged before the second attempt was sent.
    assert_eq!(
        again(
            HistoryBuilder::default().unknown_append(&[10]),
            written(true)
        ),
        no_violations()
    );
    assert_eq!(
        again(
            HistoryBuilder::default().unknown_append(&[10]),
            written(false)
        ),
        single_violation(Rule::RealTime)
    );
    assert_eq!(
        again(
            HistoryBuilder::default().refused_append(&[10]),
            written(true)
        ),
        single_violation(Rule::RealTime)
    );
}

#[test]
fn duplicate_response_proves_the_append_was_written() {
    let mut history = HistoryBuilder::default().unknown_append(&[10]);
    let op = history.invoke_as_new_client(append(&[10]));
    history.succeed(
        op,
        OperationResult::Appended {
            first: Some(0),
            next: Some(1),
            duplicate: true,
        },
    );
    assert_eq!(
        history
            .clone()
            .tail_returns(1)
            .final_read(&[10])
            .violation_counts(),
        no_violations()
    );
    assert_eq!(
        history.tail_returns(0).final_read(&[10]).violation_counts(),
        single_violation(Rule::RealTime)
    );
}

/// The number of small histories on which C6 is compared with an exhaustive search.
const HISTORY_COUNT: u64 = 20_000;
const OPERATION_COUNT: usize = 5;

/// One operation of a small history.
#[derive(Clone, Copy, Debug)]
struct RandomOperation {
    invoked_at: usize,
    /// The line of the response, or `usize::MAX` if there is none.
    completed_at: usize,
    /// The expected tail. An append succeeds only if it matches, and is refused only if not.
    expected: Option<u64>,
    /// The first offset of an append, or the observed tail if `len` is 0.
    offset: u64,
    len: u64,
}

/// Generates randomly overlapping operations with random responses, and the final log.
fn random_operations(rng: &mut StdRng) -> (Vec<RandomOperation>, Vec<u64>) {
    let mut lines: Vec<usize> = (0..2 * OPERATION_COUNT).collect();
    lines.shuffle(rng);
    let mut times: Vec<_> = lines
        .chunks(2)
        .map(|pair| (pair[0].min(pair[1]), pair[0].max(pair[1])))
        .collect();
    if rng.random() {
        // Without sorting, few histories would be linearizable.
        times.sort_unstable();
    }
    let mut log = Vec::new();
    let mut drawn = Vec::new();
    for (number, (invoked, ended)) in (0_u64..).zip(times) {
        let len = rng.random_range(0..=2);
        let at = log.len() as u64;
        log.extend((0..len).map(|record| 10 * number + record));
        let has_response = len == 0 || rng.random_range(0..4) > 0;
        let ended = if has_response { ended } else { usize::MAX };
        drawn.push(RandomOperation {
            invoked_at: invoked,
            completed_at: ended,
            expected: None,
            offset: at,
            len,
        });
    }
    let end = log.len() as u64;
    for one in &mut drawn {
        if one.len == 0 {
            // Use either the true tail or a random one.
            one.offset = if rng.random() {
                one.offset
            } else {
                rng.random_range(0..=end)
            };
        }
        if rng.random_range(0..4) == 0 {
            one.expected = Some(if rng.random() {
                one.offset
            } else {
                rng.random_range(0..=end)
            });
        }
    }
    (drawn, log)
}

/// Returns whether the remaining operations can be linearized, starting at tail `end`.
fn is_linearizable(left: &[RandomOperation], end: u64) -> bool {
    left.is_empty()
        || (0..left.len()).any(|next| {
            let mut others = left.to_vec();
            let one = others.remove(next);
            let is_in_time = others
                .iter()
                .all(|other| one.invoked_at < other.completed_at);
            let meets = one
                .expected
                .is_none_or(|expected| (expected == end) == (one.len > 0));
            is_in_time && meets && one.offset == end && is_linearizable(&others, end + one.len)
        })
}

fn to_history(drawn: &[RandomOperation], log: &[u64]) -> HistoryBuilder {
    let mut lines = BTreeMap::new();
    for (op, one) in (0_u64..).zip(drawn) {
        let from = usize::try_from(one.offset).unwrap();
        let records = &log[from..from + usize::try_from(one.len).unwrap()];
        let call = match (one.len, one.expected) {
            (0, None) => tail(),
            (0, Some(expected)) => conditional_append(expected, &[1_000 + op]),
            (_, None) => append(records),
            (_, Some(expected)) => conditional_append(expected, records),
        };
        lines.insert(one.invoked_at, HistoryEvent::Invoke { op, call });
        let next = one.offset;
        let end = match (one.len, one.expected) {
            (0, None) => HistoryEvent::Ok {
                op,
                result: OperationResult::Tail { next },
            },
            (0, Some(_)) => HistoryEvent::Fail {
                op,
                reason: "WRONG_OFFSET".into(),
                next: Some(next),
            },
            _ => HistoryEvent::Ok {
                op,
                result: append_result(records, next),
            },
        };
        lines.insert(one.completed_at, end);
    }
    // Operations without a response have no completion line.
    lines.remove(&usize::MAX);
    let mut history = HistoryBuilder {
        next_op: drawn.len() as u64,
        ..HistoryBuilder::default()
    };
    for (line, event) in lines {
        history.line(&line.to_string(), event);
    }
    history.final_read(log)
}

#[test]
fn verdict_matches_exhaustive_search() {
    let mut rng = StdRng::seed_from_u64(6);
    let mut possible = 0;
    for number in 0..HISTORY_COUNT {
        let (drawn, log) = random_operations(&mut rng);
        let can = is_linearizable(&drawn, 0);
        let violated = to_history(&drawn, &log)
            .violation_counts()
            .contains_key(&Rule::RealTime);
        assert_eq!(!violated, can, "history {number}: {drawn:?}");
        possible += u64::from(can);
    }
    let both = HISTORY_COUNT / 20..HISTORY_COUNT * 19 / 20;
    assert!(
        both.contains(&possible),
        "{possible} of {HISTORY_COUNT} histories are linearizable"
    );
}

fn tail_in_session(session: u64) -> Invocation {
    Invocation::Tail {
        stream: STREAM.into(),
        session,
    }
}

fn next(next: u64) -> OperationResult {
    OperationResult::Tail { next }
}

const FINAL_LOG: [u64; 2] = [10, 11];

fn two_records() -> HistoryBuilder {
    HistoryBuilder::default()
        .append(&FINAL_LOG[..1], 0)
        .append(&FINAL_LOG[1..], 1)
}

/// Expects one violation of C6 and one of C7.
fn c6_and_c7_violations() -> BTreeMap<Rule, u64> {
    BTreeMap::from([(Rule::RealTime, 1), (Rule::Session, 1)])
}

#[test]
fn tail_moving_backwards_in_a_session_is_detected() {
    for (second, expected) in [
        (2, no_violations()),
        (3, single_violation(Rule::RealTime)),
        (1, c6_and_c7_violations()),
    ] {
        let history =
            two_records()
                .operation("a", tail(), next(2))
                .operation("a", tail(), next(second));
        assert_eq!(
            history.final_read(&FINAL_LOG).violation_counts(),
            expected,
            "2, then {second}"
        );
    }
}

#[test]
fn sessions_do_not_constrain_each_other() {
    let history = two_records()
        .operation("a", tail_in_session(1), next(2))
        .operation("a", tail_in_session(2), next(1));
    assert_eq!(
        history.final_read(&FINAL_LOG).violation_counts(),
        single_violation(Rule::RealTime)
    );
    let history = two_records()
        .operation("a", tail(), next(2))
        .operation("b", tail(), next(1));
    assert_eq!(
        history.final_read(&FINAL_LOG).violation_counts(),
        single_violation(Rule::RealTime)
    );
}

#[test]
fn tail_query_observes_own_appends() {
    for (seen, expected) in [(2, no_violations()), (1, c6_and_c7_violations())] {
        let history = two_records()
            .operation("producer", tail(), next(seen))
            .final_read(&FINAL_LOG);
        assert_eq!(history.violation_counts(), expected, "tail {seen}");
    }
}

#[test]
fn caught_up_read_observes_own_appends() {
    for (records, expected) in [
        (&FINAL_LOG[..], no_violations()),
        (&FINAL_LOG[..1], single_violation(Rule::Session)),
    ] {
        let pieces = vec![RecordRun {
            first: 0,
            records: records.to_vec(),
        }];
        let outcome = OperationResult::Read {
            pieces,
            caught_up: Some(records.len() as u64),
        };
        let history = two_records()
            .operation("producer", read(0, false), outcome)
            .final_read(&FINAL_LOG);
        assert_eq!(history.violation_counts(), expected, "{records:?}");
    }
}

#[test]
fn tail_query_observes_earlier_reads() {
    for (seen, expected) in [(2, no_violations()), (1, c6_and_c7_violations())] {
        let history = two_records()
            .read(0, &FINAL_LOG)
            .operation("reader", tail(), next(seen))
            .final_read(&FINAL_LOG);
        assert_eq!(history.violation_counts(), expected, "tail {seen}");
    }
}

#[test]
fn append_below_own_earlier_append_is_detected() {
    // The log agrees with both acknowledgements, and only the real-time order is wrong.
    let history = HistoryBuilder::default()
        .append(&[11], 1)
        .append(&[10], 0)
        .final_read(&[10, 11]);
    assert_eq!(history.violation_counts(), c6_and_c7_violations());
    let history = HistoryBuilder::default()
        .append(&[10], 0)
        .append(&[11], 1)
        .final_read(&[10, 11]);
    assert_eq!(history.violation_counts(), no_violations());
}

#[test]
fn duplicate_may_report_an_old_offset() {
    let old = OperationResult::Appended {
        first: Some(0),
        next: Some(1),
        duplicate: true,
    };
    let history = HistoryBuilder::default()
        .append(&[10], 0)
        .append(&[11], 1)
        .operation("producer", append(&[10]), old);
    assert_eq!(
        history.final_read(&[10, 11]).violation_counts(),
        no_violations()
    );
}

#[test]
fn bound_applies_only_to_later_invocations() {
    let mut history = HistoryBuilder::default().append(&FINAL_LOG[..1], 0);
    let early = history.invoke("a", tail());
    let mut history = history
        .append(&FINAL_LOG[1..], 1)
        .operation("a", tail(), next(2));
    history.succeed(early, next(1));
    assert_eq!(
        history.final_read(&FINAL_LOG).violation_counts(),
        no_violations()
    );
}

const PRODUCER_ID: u64 = 7;

fn send(sequence: u64, instance: u32, records: &[u64]) -> Invocation {
    append_with(
        records,
        Some(Producer {
            id: PRODUCER_ID,
            instance,
            sequence,
        }),
    )
}

fn duplicate_outcome(records: &[u64], first: u64) -> OperationResult {
    let next = Some(first + records.len() as u64);
    OperationResult::Appended {
        first: Some(first),
        next,
        duplicate: true,
    }
}

impl HistoryBuilder {
    fn producer_append(self, sequence: u64, instance: u32, records: &[u64], first: u64) -> Self {
        self.operation(
            "producer",
            send(sequence, instance, records),
            append_result(records, first),
        )
    }

    fn unknown_producer_append(mut self, sequence: u64, instance: u32, records: &[u64]) -> Self {
        let op = self.invoke("producer", send(sequence, instance, records));
        self.line(
            "producer",
            HistoryEvent::Unknown {
                op,
                reason: "cut off".into(),
            },
        );
        self
    }

    fn init(self, instance: u32, next_sequence: u64) -> Self {
        let call = Invocation::InitProducer {
            stream: STREAM.into(),
            name: "till".into(),
        };
        self.operation(
            "till",
            call,
            OperationResult::InitProducer {
                id: PRODUCER_ID,
                instance,
                next_sequence,
            },
        )
    }
}

#[test]
fn sequences_in_order_pass() {
    let history = HistoryBuilder::default()
        .producer_append(0, 1, &[10, 11], 0)
        .append(&[90], 2)
        .producer_append(2, 1, &[12], 3);
    assert_eq!(
        history.final_read(&[10, 11, 90, 12]).violation_counts(),
        no_violations()
    );
}

#[test]
fn retry_returns_the_original_offsets() {
    // A wrong offset also violates C2.
    let both = BTreeMap::from([(Rule::Producer, 1), (Rule::Acknowledged, 1)]);
    for (first, expected) in [(0, no_violations()), (1, both)] {
        let history = HistoryBuilder::default()
            .producer_append(0, 1, &[10], 0)
            .operation(
                "producer",
                send(0, 1, &[10]),
                duplicate_outcome(&[10], first),
            );
        assert_eq!(
            history.final_read(&[10]).violation_counts(),
            expected,
            "retried at {first}"
        );
    }
}

#[test]
fn gap_below_acknowledged_sequence_is_detected() {
    let history = HistoryBuilder::default()
        .unknown_producer_append(0, 1, &[10])
        .producer_append(1, 1, &[11], 0);
    assert_eq!(
        history.final_read(&[11]).violation_counts(),
        single_violation(Rule::Producer)
    );
    let history = HistoryBuilder::default()
        .unknown_producer_append(0, 1, &[10])
        .producer_append(1, 1, &[11], 1);
    assert_eq!(
        history.final_read(&[10, 11]).violation_counts(),
        no_violations()
    );
}

#[test]
fn gap_between_sequences_is_detected() {
    let history = HistoryBuilder::default()
        .producer_append(0, 1, &[10], 0)
        .unknown_producer_append(1, 1, &[11])
        .producer_append(2, 1, &[12], 1);
    assert_eq!(
        history.final_read(&[10, 12]).violation_counts(),
        single_violation(Rule::Producer)
    );
}

#[test]
fn unacknowledged_last_sequence_may_be_missing() {
    let history = HistoryBuilder::default()
        .producer_append(0, 1, &[10], 0)
        .unknown_producer_append(1, 1, &[11]);
    assert_eq!(
        history.clone().final_read(&[10]).violation_counts(),
        no_violations()
    );
    assert_eq!(
        history.final_read(&[10, 11]).violation_counts(),
        no_violations()
    );
}

#[test]
fn sequences_out_of_offset_order_are_detected() {
    let mut history = HistoryBuilder::default();
    let zero = history.invoke("producer", send(0, 1, &[10]));
    let one = history.invoke("producer", send(1, 1, &[11]));
    let mut right = history.clone();
    history.succeed(zero, append_result(&[10], 1));
    history.succeed(one, append_result(&[11], 0));
    assert_eq!(
        history.final_read(&[11, 10]).violation_counts(),
        single_violation(Rule::Producer)
    );
    right.succeed(zero, append_result(&[10], 0));
    right.succeed(one, append_result(&[11], 1));
    assert_eq!(
        right.final_read(&[10, 11]).violation_counts(),
        no_violations()
    );
}

#[test]
fn old_instance_is_fenced_once_new_instance_is_known() {
    let history = HistoryBuilder::default()
        .producer_append(0, 1, &[10], 0)
        .init(2, 1)
        .producer_append(1, 1, &[11], 1);
    assert_eq!(
        history.final_read(&[10, 11]).violation_counts(),
        single_violation(Rule::Producer)
    );
    // An append that was sent before the newer instance was known may still be written.
    let mut history = HistoryBuilder::default().producer_append(0, 1, &[10], 0);
    let late = history.invoke("producer", send(1, 1, &[11]));
    let mut history = history.init(2, 2);
    history.succeed(late, append_result(&[11], 1));
    assert_eq!(
        history.final_read(&[10, 11]).violation_counts(),
        no_violations()
    );
}

#[test]
fn append_in_new_instance_fences_older_instances() {
    let history = HistoryBuilder::default()
        .producer_append(0, 1, &[10], 0)
        .producer_append(1, 3, &[11], 1)
        .producer_append(2, 2, &[12], 2);
    // The last append was sent after fencing, and it follows the newer instance in the log.
    assert_eq!(
        history.final_read(&[10, 11, 12]).violation_counts(),
        BTreeMap::from([(Rule::Producer, 2)])
    );
}

#[test]
fn fenced_instance_may_receive_a_duplicate_response() {
    let history = HistoryBuilder::default()
        .producer_append(0, 1, &[10], 0)
        .init(2, 1)
        .operation("producer", send(0, 1, &[10]), duplicate_outcome(&[10], 0));
    assert_eq!(
        history.final_read(&[10]).violation_counts(),
        no_violations()
    );
}

#[test]
fn instances_are_in_order_in_the_log() {
    // There are no responses, so only the log shows that instance 1 wrote after instance 2.
    let history = HistoryBuilder::default()
        .unknown_producer_append(0, 2, &[10])
        .unknown_producer_append(1, 1, &[11]);
    assert_eq!(
        history.final_read(&[10, 11]).violation_counts(),
        single_violation(Rule::Producer)
    );
    let history = HistoryBuilder::default()
        .unknown_producer_append(0, 1, &[10])
        .unknown_producer_append(1, 2, &[11]);
    assert_eq!(
        history.final_read(&[10, 11]).violation_counts(),
        no_violations()
    );
}

#[test]
fn retry_in_new_instance_is_the_same_append() {
    let history = HistoryBuilder::default()
        .unknown_producer_append(0, 1, &[10])
        .init(2, 0);
    let history = history
        .producer_append(0, 2, &[10], 0)
        .producer_append(1, 2, &[11], 1);
    assert_eq!(
        history.final_read(&[10, 11]).violation_counts(),
        no_violations()
    );
}

#[test]
fn one_append_has_one_sequence() {
    let history = HistoryBuilder::default()
        .unknown_producer_append(0, 1, &[10])
        .producer_append(1, 1, &[10], 0);
    assert_eq!(
        history.final_read(&[10]).violation_counts(),
        single_violation(Rule::Producer)
    );
}
