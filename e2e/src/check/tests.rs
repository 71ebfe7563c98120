//! Hand-written histories that violate each rule, next to the closest ones that do not.
//!
//! This file covers C1 to C5, the verdict and recovery with loss.

mod delivery;
mod ordering;
mod random;

use std::collections::BTreeMap;

use super::{MinActivity, Report, Rule, check};
use crate::check::{AllowedLoss, MalformedHistory};
use crate::history::{
    Fault, FaultPhase, HistoryEvent, HistoryLine, Invocation, OperationResult, Producer, ReadPath,
    RecordRun,
};

const STREAM: &str = "orders";

/// Builds a history. The methods that take `self` add an operation that completes before the next
/// one starts.
#[derive(Clone, Default)]
struct HistoryBuilder {
    lines: Vec<HistoryLine>,
    next_op: u64,
}

impl HistoryBuilder {
    fn line(&mut self, process: &str, event: HistoryEvent) {
        let t_ns = self.lines.len() as u64;
        self.lines.push(HistoryLine {
            t_ns,
            process: process.to_owned(),
            event,
        });
    }

    fn invoke(&mut self, process: &str, call: Invocation) -> u64 {
        let op = self.next_op;
        self.next_op += 1;
        self.line(process, HistoryEvent::Invoke { op, call });
        op
    }

    fn succeed(&mut self, op: u64, result: OperationResult) {
        self.line("client", HistoryEvent::Ok { op, result });
    }

    fn operation(mut self, process: &str, call: Invocation, result: OperationResult) -> Self {
        let op = self.invoke(process, call);
        self.succeed(op, result);
        self
    }

    /// Adds an append that is acknowledged at offset `first`.
    fn append(self, records: &[u64], first: u64) -> Self {
        self.operation("producer", append(records), append_result(records, first))
    }

    /// Adds an append that is definitely refused.
    fn refused_append(mut self, records: &[u64]) -> Self {
        let op = self.invoke("producer", append(records));
        self.line(
            "producer",
            HistoryEvent::Fail {
                op,
                reason: "PRODUCER_FENCED".into(),
                next: None,
            },
        );
        self
    }

    /// Adds an append whose outcome is unknown.
    fn unknown_append(mut self, records: &[u64]) -> Self {
        let op = self.invoke("producer", append(records));
        self.line(
            "producer",
            HistoryEvent::Unknown {
                op,
                reason: "cut off".into(),
            },
        );
        self
    }

    /// Adds a read in the middle of the run.
    fn read(self, from: u64, records: &[u64]) -> Self {
        let pieces = vec![RecordRun {
            first: from,
            records: records.to_vec(),
        }];
        self.operation(
            "reader",
            read(from, false),
            OperationResult::Read {
                pieces,
                caught_up: None,
            },
        )
    }

    /// Adds the complete read at the end of the run.
    fn final_read(self, records: &[u64]) -> Self {
        self.final_read_by(ReadPath::Writer, records)
    }

    /// Adds a complete read. Each read path has its own session.
    fn final_read_by(self, path: ReadPath, records: &[u64]) -> Self {
        let session = 1 + path as u64;
        let call = Invocation::Read {
            stream: STREAM.into(),
            session,
            from: 0,
            path,
            complete: true,
        };
        let pieces = vec![RecordRun {
            first: 0,
            records: records.to_vec(),
        }];
        let caught_up = Some(records.len() as u64);
        self.operation("checker", call, OperationResult::Read { pieces, caught_up })
    }

    fn report(&self) -> Report {
        let faults = BTreeMap::new();
        let minimum = MinActivity {
            acknowledged_records: 0,
            sealed_chunks: 0,
            faults,
        };
        check(&self.lines, &minimum).unwrap()
    }

    /// Returns the number of violations per rule.
    fn violation_counts(&self) -> BTreeMap<Rule, u64> {
        self.report().violation_counts
    }
}

fn append(records: &[u64]) -> Invocation {
    append_with(records, None)
}

fn append_with(records: &[u64], producer: Option<Producer>) -> Invocation {
    let records = records.to_vec();
    Invocation::Append {
        stream: STREAM.into(),
        session: 0,
        records,
        expected: None,
        producer,
    }
}

fn append_result(records: &[u64], first: u64) -> OperationResult {
    let next = Some(first + records.len() as u64);
    OperationResult::Appended {
        first: Some(first),
        next,
        duplicate: false,
    }
}

fn read(from: u64, complete: bool) -> Invocation {
    let path = ReadPath::Writer;
    Invocation::Read {
        stream: STREAM.into(),
        session: 0,
        from,
        path,
        complete,
    }
}

/// Expects exactly one violation of `rule` and none of any other.
fn single_violation(rule: Rule) -> BTreeMap<Rule, u64> {
    BTreeMap::from([(rule, 1)])
}

fn no_violations() -> BTreeMap<Rule, u64> {
    BTreeMap::new()
}

/// Builds two acknowledged appends of two records each.
fn two_appends() -> HistoryBuilder {
    HistoryBuilder::default()
        .append(&[10, 11], 0)
        .append(&[12, 13], 2)
}

#[test]
fn acknowledged_appends_at_their_offsets_pass() {
    let report = two_appends().final_read(&[10, 11, 12, 13]).report();
    assert_eq!(report.violation_counts, no_violations());
    assert_eq!((report.counts.acknowledged, report.counts.logged), (4, 4));
    assert_eq!(
        (
            report.counts.lost,
            report.counts.duplicated,
            report.counts.reordered
        ),
        (0, 0, 0)
    );
}

#[test]
fn lost_and_reordered_records_are_detected() {
    use Rule::{Acknowledged, Batch, RealTime};
    for (log, violated, lost, reordered) in [
        (&[10, 11][..], &[(Acknowledged, 2)][..], 2, 0),
        // Two records are lost, and two others moved into their offsets.
        (&[12, 13], &[(Acknowledged, 4)], 2, 2),
        (&[10, 11, 12], &[(Acknowledged, 1), (Batch, 1)], 1, 0),
        // The first append was acknowledged before the second one was sent.
        (&[12, 13, 10, 11], &[(Acknowledged, 4), (RealTime, 1)], 0, 4),
    ] {
        let report = two_appends().final_read(log).report();
        assert_eq!(Vec::from_iter(report.violation_counts), violated, "{log:?}");
        assert_eq!(
            (report.counts.lost, report.counts.reordered),
            (lost, reordered),
            "{log:?}"
        );
    }
}

#[test]
fn acknowledgement_of_wrong_length_is_detected() {
    let outcome = OperationResult::Appended {
        first: Some(0),
        next: Some(1),
        duplicate: false,
    };
    let history = HistoryBuilder::default().operation("producer", append(&[10, 11]), outcome);
    assert_eq!(
        history.final_read(&[10, 11]).violation_counts(),
        single_violation(Rule::Acknowledged)
    );
}

#[test]
fn acknowledgement_without_offsets_is_detected() {
    for duplicate in [true, false] {
        let outcome = OperationResult::Appended {
            first: None,
            next: None,
            duplicate,
        };
        let history = HistoryBuilder::default().operation("producer", append(&[10]), outcome);
        assert_eq!(
            history.final_read(&[10]).violation_counts(),
            single_violation(Rule::Acknowledged),
            "duplicate: {duplicate}"
        );
    }
}

#[test]
fn lost_duplicate_is_detected() {
    let outcome = OperationResult::Appended {
        first: Some(0),
        next: Some(1),
        duplicate: true,
    };
    let history = HistoryBuilder::default().operation("producer", append(&[10]), outcome);
    assert_eq!(
        history.final_read(&[]).violation_counts(),
        single_violation(Rule::Acknowledged)
    );
}

#[test]
fn duplicated_append_is_detected() {
    let report = two_appends().final_read(&[10, 11, 12, 13, 12, 13]).report();
    assert_eq!(
        report.violation_counts,
        BTreeMap::from([(Rule::NoExtraRecords, 2)])
    );
    assert_eq!(report.counts.duplicated, 2);
}

#[test]
fn record_that_was_never_sent_is_detected() {
    let report = two_appends().final_read(&[10, 11, 12, 13, 99]).report();
    assert_eq!(
        report.violation_counts,
        single_violation(Rule::NoExtraRecords)
    );
    assert_eq!(report.counts.phantom, 1);
}

#[test]
fn record_of_another_stream_is_detected() {
    let call = Invocation::Append {
        stream: "others".into(),
        session: 0,
        records: vec![99],
        expected: None,
        producer: None,
    };
    let path = ReadPath::Writer;
    let others = Invocation::Read {
        stream: "others".into(),
        session: 0,
        from: 0,
        path,
        complete: true,
    };
    let all = OperationResult::Read {
        pieces: vec![RecordRun {
            first: 0,
            records: vec![99],
        }],
        caught_up: Some(1),
    };
    let history = two_appends()
        .operation("producer", call, append_result(&[99], 0))
        .operation("checker", others, all);
    assert_eq!(
        history
            .clone()
            .final_read(&[10, 11, 12, 13])
            .violation_counts(),
        no_violations()
    );
    assert_eq!(
        history.final_read(&[10, 11, 12, 13, 99]).violation_counts(),
        single_violation(Rule::NoExtraRecords)
    );
}

#[test]
fn refused_append_must_not_be_in_the_log() {
    let history = HistoryBuilder::default()
        .append(&[10], 0)
        .refused_append(&[11]);
    let report = history.clone().final_read(&[10]).report();
    assert_eq!(
        (report.violation_counts, report.counts.refused),
        (no_violations(), 1)
    );
    let report = history.final_read(&[10, 11]).report();
    assert_eq!(
        report.violation_counts,
        single_violation(Rule::NoExtraRecords)
    );
    assert_eq!(report.counts.phantom, 1);
}

#[test]
fn append_without_response_appears_at_most_once() {
    let history = HistoryBuilder::default()
        .append(&[10], 0)
        .unknown_append(&[11]);
    let report = history.clone().final_read(&[10]).report();
    assert_eq!(
        (report.violation_counts, report.counts.unknown_not_found),
        (no_violations(), 1)
    );
    let report = history.clone().final_read(&[10, 11]).report();
    assert_eq!(
        (report.violation_counts, report.counts.unknown_found),
        (no_violations(), 1)
    );
    let report = history.final_read(&[10, 11, 11]).report();
    assert_eq!(
        (report.violation_counts, report.counts.duplicated),
        (single_violation(Rule::NoExtraRecords), 1)
    );
}

#[test]
fn pending_append_has_unknown_outcome() {
    let mut history = HistoryBuilder::default().append(&[10], 0);
    history.invoke("producer", append(&[11]));
    for log in [&[10][..], &[10, 11]] {
        assert_eq!(
            history.clone().final_read(log).violation_counts(),
            no_violations(),
            "{log:?}"
        );
    }
}

#[test]
fn refused_retry_leaves_first_attempt_unknown() {
    let history = HistoryBuilder::default()
        .unknown_append(&[10])
        .refused_append(&[10]);
    for log in [&[10][..], &[]] {
        let report = history.clone().final_read(log).report();
        assert_eq!(
            (report.violation_counts, report.counts.retried),
            (no_violations(), 1),
            "{log:?}"
        );
    }
}

#[test]
fn partially_written_append_is_detected() {
    let history = HistoryBuilder::default()
        .append(&[9], 0)
        .unknown_append(&[10, 11, 12]);
    assert_eq!(
        history
            .clone()
            .final_read(&[9, 10, 11, 12])
            .violation_counts(),
        no_violations()
    );
    for torn in [&[9, 10, 11][..], &[9, 11, 12], &[9, 10, 12]] {
        assert_eq!(
            history.clone().final_read(torn).violation_counts(),
            single_violation(Rule::Batch),
            "{torn:?}"
        );
    }
}

#[test]
fn interleaved_appends_are_detected() {
    let history = HistoryBuilder::default()
        .unknown_append(&[10, 11])
        .unknown_append(&[12, 13]);
    assert_eq!(
        history
            .clone()
            .final_read(&[12, 13, 10, 11])
            .violation_counts(),
        no_violations()
    );
    let mixed = history.final_read(&[10, 12, 11, 13]);
    assert_eq!(mixed.violation_counts(), BTreeMap::from([(Rule::Batch, 2)]));
}

#[test]
fn reordering_within_an_append_is_detected() {
    let history = HistoryBuilder::default().unknown_append(&[10, 11]);
    assert_eq!(
        history.final_read(&[11, 10]).violation_counts(),
        single_violation(Rule::Batch)
    );
}

#[test]
fn malformed_history_is_rejected() {
    let minimum = &MinActivity {
        acknowledged_records: 0,
        sealed_chunks: 0,
        faults: BTreeMap::new(),
    };
    let mut twice = HistoryBuilder::default();
    twice.line(
        "a",
        HistoryEvent::Invoke {
            op: 1,
            call: append(&[1]),
        },
    );
    twice.line(
        "a",
        HistoryEvent::Invoke {
            op: 1,
            call: append(&[2]),
        },
    );
    assert_eq!(
        check(&twice.lines, minimum),
        Err(MalformedHistory::DuplicateInvoke { line: 1, op: 1 })
    );

    let mut unmatched = HistoryBuilder::default();
    unmatched.succeed(7, append_result(&[1], 0));
    assert_eq!(
        check(&unmatched.lines, minimum),
        Err(MalformedHistory::UnmatchedCompletion { line: 0, op: 7 })
    );

    let wrong =
        HistoryBuilder::default().operation("a", append(&[1]), OperationResult::Tail { next: 1 });
    assert_eq!(
        check(&wrong.lines, minimum),
        Err(MalformedHistory::WrongResult { line: 1, op: 0 })
    );

    let empty = HistoryBuilder::default().append(&[], 0);
    assert_eq!(
        check(&empty.lines, minimum),
        Err(MalformedHistory::EmptyAppend { line: 0 })
    );

    let shared = HistoryBuilder::default()
        .append(&[1, 2], 0)
        .append(&[2, 3], 2);
    assert_eq!(
        check(&shared.lines, minimum),
        Err(MalformedHistory::RecordOfTwoAppends { record: 2 })
    );
    let shared = HistoryBuilder::default()
        .append(&[1, 2], 0)
        .append(&[3, 2], 2);
    assert_eq!(
        check(&shared.lines, minimum),
        Err(MalformedHistory::RecordOfTwoAppends { record: 2 })
    );

    let mut back = HistoryBuilder::default().append(&[1], 0);
    back.lines[0].t_ns = 2;
    assert_eq!(
        check(&back.lines, minimum),
        Err(MalformedHistory::ClockWentBack { line: 1 })
    );
}

fn three_records() -> HistoryBuilder {
    HistoryBuilder::default()
        .append(&[10, 11], 0)
        .append(&[12], 2)
}

const FINAL_LOG: [u64; 3] = [10, 11, 12];

fn complete_read(
    pieces: &[(u64, &[u64])],
    caught_up: Option<u64>,
) -> (Invocation, OperationResult) {
    let pieces = pieces
        .iter()
        .map(|(first, records)| RecordRun {
            first: *first,
            records: records.to_vec(),
        })
        .collect();
    (read(0, true), OperationResult::Read { pieces, caught_up })
}

#[test]
fn complete_read_in_pieces_passes() {
    let (call, whole) = complete_read(&[(0, &[10, 11]), (2, &[12])], Some(3));
    assert_eq!(
        three_records()
            .operation("checker", call, whole)
            .violation_counts(),
        no_violations()
    );
}

#[test]
fn all_read_paths_must_return_the_same_log() {
    let history = three_records().final_read(&FINAL_LOG);
    for path in [ReadPath::Chunks, ReadPath::Pusher] {
        assert_eq!(
            history
                .clone()
                .final_read_by(path, &FINAL_LOG)
                .violation_counts(),
            no_violations(),
            "{path:?}"
        );
        // A different record also violates C4, because a complete read is a read too.
        let other = history.clone().final_read_by(path, &[10, 11, 13]);
        let both = BTreeMap::from([(Rule::Complete, 1), (Rule::Prefix, 1)]);
        assert_eq!(other.violation_counts(), both, "{path:?}");
        let short = history.clone().final_read_by(path, &FINAL_LOG[..2]);
        assert_eq!(
            short.violation_counts(),
            single_violation(Rule::Complete),
            "{path:?}"
        );
    }
}

#[test]
fn gap_in_complete_read_is_detected() {
    let (call, gap) = complete_read(&[(0, &[10]), (2, &[12])], Some(3));
    let violated = three_records()
        .final_read(&FINAL_LOG)
        .operation("checker", call, gap)
        .violation_counts();
    // C1 reports the gap, the inconsistent end and the differing logs. C4 reports the gap.
    assert_eq!(
        violated,
        BTreeMap::from([(Rule::Complete, 3), (Rule::Prefix, 1)])
    );
}

#[test]
fn incomplete_final_read_is_detected() {
    for (caught_up, prefix) in [
        (None, no_violations()),
        (Some(4), single_violation(Rule::Prefix)),
    ] {
        let (call, outcome) = complete_read(&[(0, &FINAL_LOG)], caught_up);
        let mut expected = prefix;
        expected.insert(Rule::Complete, 1);
        assert_eq!(
            three_records()
                .operation("checker", call, outcome)
                .violation_counts(),
            expected
        );
    }
}

#[test]
fn stream_without_complete_read_is_detected() {
    let report = HistoryBuilder::default().unknown_append(&[10]).report();
    assert_eq!(report.violation_counts, single_violation(Rule::Complete));
}

#[test]
fn slices_of_the_log_pass() {
    for (from, to) in [(0, 0), (0, 1), (0, 3), (1, 3), (2, 3), (3, 3)] {
        let records = &FINAL_LOG[from..to];
        let report = three_records()
            .read(from as u64, records)
            .final_read(&FINAL_LOG)
            .report();
        assert_eq!(report.violation_counts, no_violations(), "{from} to {to}");
        assert_eq!(report.counts.read, (to - from) as u64 + 3);
    }
}

#[test]
fn read_that_diverges_from_the_log_is_detected() {
    // The reads have a wrong order, a wrong record, an extra record and a missing record.
    for stale in [&[11, 10][..], &[10, 99], &[10, 11, 12, 13], &[10, 12]] {
        let violated = three_records()
            .unknown_append(&[13])
            .read(0, stale)
            .final_read(&FINAL_LOG)
            .violation_counts();
        assert_eq!(violated, single_violation(Rule::Prefix), "{stale:?}");
    }
}

#[test]
fn read_that_skips_or_repeats_offsets_is_detected() {
    let pieces = |first: u64, second: u64| {
        vec![
            RecordRun {
                first,
                records: vec![10 + first],
            },
            RecordRun {
                first: second,
                records: vec![10 + second],
            },
        ]
    };
    for (first, second, expected) in [
        (0, 1, no_violations()),
        (0, 2, single_violation(Rule::Prefix)),
        (1, 2, single_violation(Rule::Prefix)),
        (0, 0, single_violation(Rule::Prefix)),
    ] {
        let outcome = OperationResult::Read {
            pieces: pieces(first, second),
            caught_up: None,
        };
        let history = three_records()
            .operation("reader", read(0, false), outcome)
            .final_read(&FINAL_LOG);
        assert_eq!(history.violation_counts(), expected, "{first}, {second}");
    }
}

#[test]
fn record_read_before_it_was_sent_is_detected() {
    let history = HistoryBuilder::default()
        .read(0, &[10])
        .append(&[10], 0)
        .final_read(&[10]);
    assert_eq!(history.violation_counts(), single_violation(Rule::Prefix));

    // A read may observe an append that is still in flight.
    let mut history = HistoryBuilder::default();
    let op = history.invoke("producer", append(&[10]));
    let mut history = history.read(0, &[10]);
    history.succeed(op, append_result(&[10], 0));
    assert_eq!(
        history.final_read(&[10]).violation_counts(),
        no_violations()
    );
}

#[test]
fn read_that_reports_wrong_end_is_detected() {
    for (caught_up, expected) in [
        (3, no_violations()),
        (2, single_violation(Rule::Prefix)),
        (4, single_violation(Rule::Prefix)),
    ] {
        let outcome = OperationResult::Read {
            pieces: vec![RecordRun {
                first: 1,
                records: vec![11, 12],
            }],
            caught_up: Some(caught_up),
        };
        let history = three_records()
            .operation("reader", read(1, false), outcome)
            .final_read(&FINAL_LOG);
        assert_eq!(
            history.violation_counts(),
            expected,
            "caught up at {caught_up}"
        );
    }
}

/// Builds a correct history with the given amount of activity.
fn active_history(records: u64, chunks: u64, faults: &[Fault]) -> HistoryBuilder {
    let log: Vec<u64> = (0..records).collect();
    let mut history = HistoryBuilder::default();
    for (id, fault) in (0_u64..).zip(faults) {
        for phase in [FaultPhase::Begin, FaultPhase::Confirmed, FaultPhase::End] {
            history.line(
                "faults",
                HistoryEvent::Fault {
                    id,
                    fault: *fault,
                    phase,
                },
            );
        }
    }
    let call = Invocation::Chunks {
        stream: STREAM.into(),
    };
    history.append(&log, 0).final_read(&log).operation(
        "checker",
        call,
        OperationResult::Chunks { count: chunks },
    )
}

fn verdict(history: &HistoryBuilder) -> Result<Report, Box<Report>> {
    let faults = Fault::KILLS.map(|fault| (fault, 1)).into();
    let minimum = MinActivity {
        acknowledged_records: 10_000,
        sealed_chunks: 10,
        faults,
    };
    check(&history.lines, &minimum).unwrap().verdict()
}

#[test]
fn run_with_minimum_activity_passes() {
    let report = verdict(&active_history(10_000, 10, &Fault::KILLS)).unwrap();
    assert_eq!(report.counts.acknowledged, 10_000);
    assert_eq!(report.counts.sealed_chunks, 10);
    assert_eq!(
        report.counts.faults,
        Fault::KILLS.map(|fault| (fault, 1)).into()
    );
}

#[test]
fn run_below_minimum_activity_fails() {
    let without = |missing: usize| {
        let mut faults = Fault::KILLS.to_vec();
        faults.remove(missing);
        faults
    };
    let runs = [
        (
            active_history(9_999, 10, &Fault::KILLS),
            "9999 acknowledged records, expected at least 10000",
        ),
        (
            active_history(10_000, 9, &Fault::KILLS),
            "9 sealed chunks, expected at least 10",
        ),
        (
            active_history(10_000, 10, &without(0)),
            "0 confirmed faults KillWriter, expected at least 1",
        ),
        (
            active_history(10_000, 10, &without(1)),
            "0 confirmed faults KillPusher, expected at least 1",
        ),
        (
            active_history(10_000, 10, &without(2)),
            "0 confirmed faults KillApplication, expected at least 1",
        ),
    ];
    for (history, quiet) in runs {
        let report = verdict(&history).unwrap_err();
        assert_eq!(
            (report.activity_shortfalls, report.violation_counts),
            (vec![quiet.to_owned()], no_violations())
        );
    }
}

#[test]
fn unconfirmed_fault_does_not_count() {
    let mut history = active_history(10_000, 10, &Fault::KILLS);
    for line in &mut history.lines {
        if let HistoryEvent::Fault {
            fault: Fault::KillPusher,
            phase,
            ..
        } = &mut line.event
        {
            *phase = FaultPhase::Begin;
        }
    }
    assert_eq!(verdict(&history).unwrap_err().activity_shortfalls.len(), 1);
}

#[test]
fn fault_confirmed_twice_counts_once() {
    let mut history = active_history(1, 0, &[Fault::KillWriter]);
    let phase = FaultPhase::Confirmed;
    history.line(
        "faults",
        HistoryEvent::Fault {
            id: 0,
            fault: Fault::KillWriter,
            phase,
        },
    );
    assert_eq!(
        history.report().counts.faults,
        BTreeMap::from([(Fault::KillWriter, 1)])
    );
}

#[test]
fn latest_chunk_count_is_used() {
    let call = Invocation::Chunks {
        stream: STREAM.into(),
    };
    let history =
        active_history(1, 3, &[]).operation("checker", call, OperationResult::Chunks { count: 5 });
    assert_eq!(history.report().counts.sealed_chunks, 5);
}

#[test]
fn active_run_with_violation_fails() {
    let history = active_history(10_000, 10, &Fault::KILLS).read(0, &[1]);
    let report = verdict(&history).unwrap_err();
    assert_eq!(
        (report.activity_shortfalls.len(), report.violation_counts),
        (0, single_violation(Rule::Prefix))
    );
}

#[test]
fn report_names_the_violated_rule() {
    let text = active_history(3, 0, &[]).read(0, &[2]).report().to_string();
    assert!(text.contains("VIOLATED: C4 prefix, 1 times"), "{text}");
    assert!(
        text.contains("  C4 prefix, stream orders: operation 3: "),
        "{text}"
    );
}

#[test]
fn only_first_violations_are_reported_in_full() {
    let log: Vec<u64> = (0..100).collect();
    let report = HistoryBuilder::default()
        .append(&log, 0)
        .final_read(&[])
        .report();
    assert_eq!(
        report.violation_counts,
        BTreeMap::from([(Rule::Acknowledged, 100)])
    );
    assert_eq!((report.violations.len(), report.counts.lost), (10, 100));
}

fn push(history: HistoryBuilder, base: u64, records: &[u64]) -> HistoryBuilder {
    let next = base + records.len() as u64;
    let subscription = "till".to_owned();
    let stream = STREAM.to_owned();
    let call = Invocation::Push {
        subscription,
        stream,
        base: Some(base),
        next,
        records: records.into(),
    };
    history.operation("application", call, OperationResult::Accepted { next })
}

/// Adds the initial push to an application that has no position yet.
fn first_push(history: HistoryBuilder) -> HistoryBuilder {
    let subscription = "till".to_owned();
    let stream = STREAM.to_owned();
    let call = Invocation::Push {
        subscription,
        stream,
        base: None,
        next: 0,
        records: Vec::new(),
    };
    history.operation("application", call, OperationResult::Accepted { next: 0 })
}

/// Builds three appends that are read and pushed, and a recovery that truncates at `cut`.
fn recovered_history(cut: u64) -> (HistoryBuilder, AllowedLoss) {
    let history = HistoryBuilder::default()
        .append(&[1, 2], 0)
        .append(&[3], 2)
        .append(&[4], 3);
    let history = first_push(history.read(0, &[1, 2, 3]).read(3, &[4]));
    let history = push(push(history, 0, &[1, 2]), 2, &[3, 4]);
    let loss = AllowedLoss {
        lines: history.lines.len(),
        truncation_offsets: BTreeMap::from([(STREAM.to_owned(), cut)]),
    };
    (history, loss)
}

fn apply_loss(history: &HistoryBuilder, loss: &AllowedLoss) -> HistoryBuilder {
    HistoryBuilder {
        lines: loss.remove_lost_records(&history.lines),
        ..*history
    }
}

#[test]
fn records_after_the_cut_may_be_lost() {
    let (history, loss) = recovered_history(2);
    let history = push(history.append(&[5], 2), 2, &[5])
        .read(0, &[1, 2, 5])
        .final_read(&[1, 2, 5]);
    assert_ne!(history.violation_counts(), no_violations());
    assert_eq!(
        apply_loss(&history, &loss).violation_counts(),
        no_violations()
    );
}

#[test]
fn records_before_the_cut_must_survive() {
    let (history, loss) = recovered_history(3);
    let history = apply_loss(&history.final_read(&[1, 2]), &loss);
    assert!(
        history.violation_counts().contains_key(&Rule::Acknowledged),
        "{:?}",
        history.violation_counts()
    );
}

#[test]
fn records_appended_after_recovery_must_survive() {
    let (history, loss) = recovered_history(2);
    let history = apply_loss(&history.append(&[5], 2).final_read(&[1, 2]), &loss);
    assert_eq!(
        history.violation_counts(),
        single_violation(Rule::Acknowledged)
    );
}
