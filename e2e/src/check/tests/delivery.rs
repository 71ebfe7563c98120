//! Tests of C9 (pushes) and C10 (effects).

use super::*;

fn push(base: Option<u64>, next: u64, records: &[u64]) -> Invocation {
    let subscription = "dev-orders".into();
    let stream = STREAM.into();
    let records = records.to_vec();
    Invocation::Push {
        subscription,
        stream,
        base,
        next,
        records,
    }
}

impl HistoryBuilder {
    fn accepted_push(self, base: Option<u64>, next: u64, records: &[u64], accepted: u64) -> Self {
        self.operation(
            "application",
            push(base, next, records),
            OperationResult::Accepted { next: accepted },
        )
    }
}

fn initial_history() -> HistoryBuilder {
    HistoryBuilder::default()
        .append(&FINAL_LOG, 0)
        .accepted_push(None, 0, &[], 0)
}

fn violation_counts(history: HistoryBuilder) -> BTreeMap<Rule, u64> {
    history.final_read(&FINAL_LOG).violation_counts()
}

#[test]
fn consecutive_pushes_pass() {
    let history = initial_history()
        .accepted_push(Some(0), 2, &FINAL_LOG[..2], 2)
        .accepted_push(Some(2), 3, &FINAL_LOG[2..], 3);
    let report = history.final_read(&FINAL_LOG).report();
    assert_eq!(
        (report.violation_counts, report.counts.pushed),
        (no_violations(), 3)
    );
}

#[test]
fn partly_accepted_push_resumes_at_accepted_offset() {
    let history = initial_history().accepted_push(Some(0), 3, &FINAL_LOG, 1);
    assert_eq!(
        violation_counts(
            history
                .clone()
                .accepted_push(Some(1), 3, &FINAL_LOG[1..], 3)
        ),
        no_violations()
    );
    assert_eq!(
        violation_counts(history.accepted_push(Some(3), 3, &[], 3)),
        single_violation(Rule::Push)
    );
}

#[test]
fn skipped_record_is_detected() {
    let history = initial_history()
        .accepted_push(Some(0), 1, &FINAL_LOG[..1], 1)
        .accepted_push(Some(2), 3, &FINAL_LOG[2..], 3);
    assert_eq!(violation_counts(history), single_violation(Rule::Push));
}

#[test]
fn repeated_record_is_detected() {
    let history = initial_history()
        .accepted_push(Some(0), 1, &FINAL_LOG[..1], 1)
        .accepted_push(Some(0), 2, &FINAL_LOG[..2], 2);
    assert_eq!(violation_counts(history), single_violation(Rule::Push));
}

#[test]
fn abandoned_push_is_ordered_by_its_acceptance() {
    // The repeated push is accepted first, with `accepted` records.
    for (accepted, expected) in [(0, no_violations()), (1, single_violation(Rule::Push))] {
        let mut history = initial_history();
        let slow = history.invoke("application", push(Some(0), 3, &FINAL_LOG));
        let mut history = history.accepted_push(Some(0), 3, &FINAL_LOG, accepted);
        history.succeed(slow, OperationResult::Accepted { next: 3 });
        assert_eq!(violation_counts(history), expected, "{accepted} records");
    }
}

#[test]
fn lost_database_starts_a_new_chain() {
    let history = initial_history()
        .accepted_push(Some(0), 3, &FINAL_LOG, 3)
        .accepted_push(None, 0, &[], 0);
    assert_eq!(
        violation_counts(history.accepted_push(Some(0), 3, &FINAL_LOG, 3)),
        no_violations()
    );
}

#[test]
fn pushed_records_must_match_the_log() {
    for records in [&[11][..], &[99]] {
        assert_eq!(
            violation_counts(initial_history().accepted_push(Some(0), 1, records, 1)),
            single_violation(Rule::Push)
        );
    }
}

#[test]
fn push_of_wrong_length_is_detected() {
    for next in [0, 2] {
        let history = initial_history().accepted_push(Some(0), next, &FINAL_LOG[..1], next.min(1));
        assert_eq!(
            violation_counts(history),
            single_violation(Rule::Push),
            "next {next}"
        );
    }
}

#[test]
fn accepted_offset_outside_the_push_is_detected() {
    let history = initial_history().accepted_push(Some(0), 1, &FINAL_LOG[..1], 1);
    for (accepted, expected) in [
        (0, single_violation(Rule::Push)),
        (1, no_violations()),
        (2, no_violations()),
        (3, single_violation(Rule::Push)),
    ] {
        let history = history
            .clone()
            .accepted_push(Some(1), 2, &FINAL_LOG[1..2], accepted);
        assert_eq!(violation_counts(history), expected, "accepted {accepted}");
    }
}

fn effects(rows: &[(u64, u64)], position: Option<u64>, complete: bool) -> Report {
    let call = Invocation::Effects {
        application: "till".into(),
        stream: STREAM.into(),
        complete,
    };
    HistoryBuilder::default()
        .append(&FINAL_LOG, 0)
        .operation(
            "checker",
            call,
            OperationResult::Effects {
                rows: rows.to_vec(),
                position,
            },
        )
        .final_read(&FINAL_LOG)
        .report()
}

const ROWS: [(u64, u64); 3] = [(0, 10), (1, 11), (2, 12)];

#[test]
fn table_that_equals_the_log_passes() {
    let report = effects(&ROWS, Some(3), true);
    assert_eq!(
        (report.violation_counts, report.counts.effects),
        (no_violations(), 3)
    );
}

#[test]
fn lagging_table_passes_only_before_the_end() {
    for rows in 0..3 {
        let position = Some(rows as u64);
        assert_eq!(
            effects(&ROWS[..rows], position, false).violation_counts,
            no_violations(),
            "{rows} rows"
        );
        assert_eq!(
            effects(&ROWS[..rows], position, true).violation_counts,
            single_violation(Rule::Effects),
            "{rows}"
        );
    }
    assert_eq!(effects(&[], None, false).violation_counts, no_violations());
    assert_eq!(
        effects(&[], None, true).violation_counts,
        single_violation(Rule::Effects)
    );
}

#[test]
fn missing_row_is_detected() {
    for missing in 0..3 {
        let mut rows = ROWS.to_vec();
        rows.remove(missing);
        let report = effects(&rows, Some(3), true);
        assert_eq!(
            report.violation_counts,
            single_violation(Rule::Effects),
            "row {missing}"
        );
        assert_eq!(report.counts.effects_lost, 1);
    }
}

#[test]
fn duplicate_row_is_detected() {
    let report = effects(&[(0, 10), (1, 10), (2, 12)], Some(3), true);
    // Both the duplicate and the record that it replaced are reported.
    assert_eq!(
        report.violation_counts,
        BTreeMap::from([(Rule::Effects, 2)])
    );
    assert_eq!(
        (report.counts.effects_duplicated, report.counts.effects_lost),
        (1, 1)
    );
}

#[test]
fn swapped_rows_are_detected() {
    let report = effects(&[(0, 11), (1, 10), (2, 12)], Some(3), true);
    assert_eq!(
        report.violation_counts,
        BTreeMap::from([(Rule::Effects, 2)])
    );
    assert_eq!(report.counts.effects_reordered, 2);
}

#[test]
fn row_at_or_above_the_position_is_detected() {
    assert_eq!(
        effects(&ROWS, Some(2), false).violation_counts,
        single_violation(Rule::Effects)
    );
    assert_eq!(
        effects(&ROWS[..1], None, false).violation_counts,
        single_violation(Rule::Effects)
    );
}

#[test]
fn position_beyond_the_log_is_detected() {
    assert_eq!(
        effects(&ROWS, Some(4), false).violation_counts,
        single_violation(Rule::Effects)
    );
}

#[test]
fn row_that_was_never_sent_is_detected() {
    let report = effects(&[(0, 10), (1, 99)], Some(2), false);
    // Both the unknown row and the record that it replaced are reported.
    assert_eq!(
        report.violation_counts,
        BTreeMap::from([(Rule::Effects, 2)])
    );
    assert_eq!(
        (report.counts.effects_reordered, report.counts.effects_lost),
        (1, 1)
    );
}
