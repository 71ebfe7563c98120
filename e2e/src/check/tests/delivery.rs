//! Tests of C9 (pushes) and C10 (effects).

use super::*;

fn push(base: Option<u64>, next: u64, records: &[u64]) -> Invocation {
    let (subscription, stream, records) = ("dev-orders".into(), STREAM.into(), records.to_vec());
    Invocation::Push { subscription, stream, base, next, records }
}

impl History {
    fn pushed(self, base: Option<u64>, next: u64, records: &[u64], accepted: u64) -> Self {
        self.operation(
            "application",
            push(base, next, records),
            OperationResult::Accepted { next: accepted },
        )
    }
}

fn at_start() -> History {
    History::default().append(&LOG, 0).pushed(None, 0, &[], 0)
}

fn violated(history: History) -> BTreeMap<Rule, u64> {
    history.complete(&LOG).violated()
}

#[test]
fn consecutive_pushes_pass() {
    let history = at_start().pushed(Some(0), 2, &LOG[..2], 2).pushed(Some(2), 3, &LOG[2..], 3);
    let report = history.complete(&LOG).report();
    assert_eq!((report.violated, report.counts.pushed), (none(), 3));
}

#[test]
fn partly_accepted_push_resumes_at_accepted_offset() {
    let history = at_start().pushed(Some(0), 3, &LOG, 1);
    assert_eq!(violated(history.clone().pushed(Some(1), 3, &LOG[1..], 3)), none());
    assert_eq!(violated(history.pushed(Some(3), 3, &[], 3)), only(Rule::Push));
}

#[test]
fn skipped_record_is_detected() {
    let history = at_start().pushed(Some(0), 1, &LOG[..1], 1).pushed(Some(2), 3, &LOG[2..], 3);
    assert_eq!(violated(history), only(Rule::Push));
}

#[test]
fn repeated_record_is_detected() {
    let history = at_start().pushed(Some(0), 1, &LOG[..1], 1).pushed(Some(0), 2, &LOG[..2], 2);
    assert_eq!(violated(history), only(Rule::Push));
}

#[test]
fn abandoned_push_is_ordered_by_its_acceptance() {
    // The repeated push is accepted first, with `accepted` records.
    for (accepted, expected) in [(0, none()), (1, only(Rule::Push))] {
        let mut history = at_start();
        let slow = history.invoke("application", push(Some(0), 3, &LOG));
        let mut history = history.pushed(Some(0), 3, &LOG, accepted);
        history.succeed(slow, OperationResult::Accepted { next: 3 });
        assert_eq!(violated(history), expected, "{accepted} records");
    }
}

#[test]
fn lost_database_starts_a_new_chain() {
    let history = at_start().pushed(Some(0), 3, &LOG, 3).pushed(None, 0, &[], 0);
    assert_eq!(violated(history.pushed(Some(0), 3, &LOG, 3)), none());
}

#[test]
fn pushed_records_must_match_the_log() {
    for records in [&[11][..], &[99]] {
        assert_eq!(violated(at_start().pushed(Some(0), 1, records, 1)), only(Rule::Push));
    }
}

#[test]
fn push_of_wrong_length_is_detected() {
    for next in [0, 2] {
        let history = at_start().pushed(Some(0), next, &LOG[..1], next.min(1));
        assert_eq!(violated(history), only(Rule::Push), "next {next}");
    }
}

#[test]
fn accepted_offset_outside_the_push_is_detected() {
    let history = at_start().pushed(Some(0), 1, &LOG[..1], 1);
    for (accepted, expected) in
        [(0, only(Rule::Push)), (1, none()), (2, none()), (3, only(Rule::Push))]
    {
        let history = history.clone().pushed(Some(1), 2, &LOG[1..2], accepted);
        assert_eq!(violated(history), expected, "accepted {accepted}");
    }
}

fn effects(rows: &[(u64, u64)], position: Option<u64>, complete: bool) -> Report {
    let call = Invocation::Effects { application: "till".into(), stream: STREAM.into(), complete };
    History::default()
        .append(&LOG, 0)
        .operation("checker", call, OperationResult::Effects { rows: rows.to_vec(), position })
        .complete(&LOG)
        .report()
}

const ROWS: [(u64, u64); 3] = [(0, 10), (1, 11), (2, 12)];

#[test]
fn table_that_equals_the_log_passes() {
    let report = effects(&ROWS, Some(3), true);
    assert_eq!((report.violated, report.counts.effects), (none(), 3));
}

#[test]
fn lagging_table_passes_only_before_the_end() {
    for rows in 0..3 {
        let position = Some(rows as u64);
        assert_eq!(effects(&ROWS[..rows], position, false).violated, none(), "{rows} rows");
        assert_eq!(effects(&ROWS[..rows], position, true).violated, only(Rule::Effects), "{rows}");
    }
    assert_eq!(effects(&[], None, false).violated, none());
    assert_eq!(effects(&[], None, true).violated, only(Rule::Effects));
}

#[test]
fn missing_row_is_detected() {
    for missing in 0..3 {
        let mut rows = ROWS.to_vec();
        rows.remove(missing);
        let report = effects(&rows, Some(3), true);
        assert_eq!(report.violated, only(Rule::Effects), "row {missing}");
        assert_eq!(report.counts.effects_lost, 1);
    }
}

#[test]
fn duplicate_row_is_detected() {
    let report = effects(&[(0, 10), (1, 10), (2, 12)], Some(3), true);
    // Both the duplicate and the record that it replaced are reported.
    assert_eq!(report.violated, BTreeMap::from([(Rule::Effects, 2)]));
    assert_eq!((report.counts.effects_duplicated, report.counts.effects_lost), (1, 1));
}

#[test]
fn swapped_rows_are_detected() {
    let report = effects(&[(0, 11), (1, 10), (2, 12)], Some(3), true);
    assert_eq!(report.violated, BTreeMap::from([(Rule::Effects, 2)]));
    assert_eq!(report.counts.effects_reordered, 2);
}

#[test]
fn row_at_or_above_the_position_is_detected() {
    assert_eq!(effects(&ROWS, Some(2), false).violated, only(Rule::Effects));
    assert_eq!(effects(&ROWS[..1], None, false).violated, only(Rule::Effects));
}

#[test]
fn position_beyond_the_log_is_detected() {
    assert_eq!(effects(&ROWS, Some(4), false).violated, only(Rule::Effects));
}

#[test]
fn row_that_was_never_sent_is_detected() {
    let report = effects(&[(0, 10), (1, 99)], Some(2), false);
    // Both the unknown row and the record that it replaced are reported.
    assert_eq!(report.violated, BTreeMap::from([(Rule::Effects, 2)]));
    assert_eq!((report.counts.effects_reordered, report.counts.effects_lost), (1, 1));
}
