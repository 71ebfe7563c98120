//! C9.
//!
//! C10.

use super::*;

fn push(base: Option<u64>, next: u64, records: &[u64]) -> Call {
    let (subscription, stream, records) = ("dev-orders".into(), STREAM.into(), records.to_vec());
    Call::Push { subscription, stream, base, next, records }
}

impl Story {
    fn pushed(self, base: Option<u64>, next: u64, records: &[u64], accepted: u64) -> Self {
        self.done("application", push(base, next, records), Outcome::Accepted { next: accepted })
    }
}

const LOG: [u64; 3] = [10, 11, 12];

fn at_start() -> Story {
    Story::default().append(&LOG, 0).pushed(None, 0, &[], 0)
}

fn violated(story: Story) -> BTreeMap<Rule, u64> {
    story.complete(&LOG).violated()
}

#[test]
fn pushes_that_follow_each_other_pass() {
    let story = at_start().pushed(Some(0), 2, &LOG[..2], 2).pushed(Some(2), 3, &LOG[2..], 3);
    let report = story.complete(&LOG).report();
    assert_eq!((report.violated, report.counts.pushed), (none(), 3));
}

#[test]
fn a_push_that_was_accepted_in_part_goes_on_there() {
    let story = at_start().pushed(Some(0), 3, &LOG, 1);
    assert_eq!(violated(story.clone().pushed(Some(1), 3, &LOG[1..], 3)), none());
    assert_eq!(violated(story.pushed(Some(3), 3, &[], 3)), only(Rule::Push));
}

#[test]
fn a_skipped_record_is_found() {
    let story = at_start().pushed(Some(0), 1, &LOG[..1], 1).pushed(Some(2), 3, &LOG[2..], 3);
    assert_eq!(violated(story), only(Rule::Push));
}

#[test]
fn a_repeated_record_is_found() {
    let story = at_start().pushed(Some(0), 1, &LOG[..1], 1).pushed(Some(0), 2, &LOG[..2], 2);
    assert_eq!(violated(story), only(Rule::Push));
}

#[test]
fn a_push_that_was_given_up_counts_where_it_was_accepted() {
    // The repeated push is accepted before it, with this many records.
    for (accepted, expected) in [(0, none()), (1, only(Rule::Push))] {
        let mut story = at_start();
        let slow = story.begin("application", push(Some(0), 3, &LOG));
        let mut story = story.pushed(Some(0), 3, &LOG, accepted);
        story.end(slow, Outcome::Accepted { next: 3 });
        assert_eq!(violated(story), expected, "{accepted} records");
    }
}

#[test]
fn a_lost_database_begins_a_new_chain() {
    let story = at_start().pushed(Some(0), 3, &LOG, 3).pushed(None, 0, &[], 0);
    assert_eq!(violated(story.pushed(Some(0), 3, &LOG, 3)), none());
}

#[test]
fn records_that_are_not_those_of_the_log_are_found() {
    for records in [&[11][..], &[99]] {
        assert_eq!(violated(at_start().pushed(Some(0), 1, records, 1)), only(Rule::Push));
    }
}

#[test]
fn a_push_of_the_wrong_length_is_found() {
    for next in [0, 2] {
        let story = at_start().pushed(Some(0), next, &LOG[..1], next.min(1));
        assert_eq!(violated(story), only(Rule::Push), "next {next}");
    }
}

#[test]
fn an_acceptance_outside_of_the_push_is_found() {
    let story = at_start().pushed(Some(0), 1, &LOG[..1], 1);
    for (accepted, expected) in
        [(0, only(Rule::Push)), (1, none()), (2, none()), (3, only(Rule::Push))]
    {
        let story = story.clone().pushed(Some(1), 2, &LOG[1..2], accepted);
        assert_eq!(violated(story), expected, "accepted {accepted}");
    }
}

const RECORDS: [u64; 3] = [10, 11, 12];

fn effects(rows: &[(u64, u64)], position: Option<u64>, complete: bool) -> Report {
    let call = Call::Effects { application: "till".into(), stream: STREAM.into(), complete };
    Story::default()
        .append(&RECORDS, 0)
        .done("judge", call, Outcome::Effects { rows: rows.to_vec(), position })
        .complete(&RECORDS)
        .report()
}

const ROWS: [(u64, u64); 3] = [(0, 10), (1, 11), (2, 12)];

#[test]
fn a_table_that_equals_the_log_passes() {
    let report = effects(&ROWS, Some(3), true);
    assert_eq!((report.violated, report.counts.effects), (none(), 3));
}

#[test]
fn a_table_behind_the_log_passes_only_before_the_end() {
    for rows in 0..3 {
        let position = Some(rows as u64);
        assert_eq!(effects(&ROWS[..rows], position, false).violated, none(), "{rows} rows");
        assert_eq!(effects(&ROWS[..rows], position, true).violated, only(Rule::Effects), "{rows}");
    }
    assert_eq!(effects(&[], None, false).violated, none());
    assert_eq!(effects(&[], None, true).violated, only(Rule::Effects));
}

#[test]
fn a_missing_row_is_found() {
    for missing in 0..3 {
        let mut rows = ROWS.to_vec();
        rows.remove(missing);
        let report = effects(&rows, Some(3), true);
        assert_eq!(report.violated, only(Rule::Effects), "row {missing}");
        assert_eq!(report.counts.effects_lost, 1);
    }
}

#[test]
fn a_second_row_of_a_record_is_found() {
    let report = effects(&[(0, 10), (1, 10), (2, 12)], Some(3), true);
    // The copy, and the record that it stands in place of.
    assert_eq!(report.violated, BTreeMap::from([(Rule::Effects, 2)]));
    assert_eq!((report.counts.effects_duplicated, report.counts.effects_lost), (1, 1));
}

#[test]
fn rows_that_changed_places_are_found() {
    let report = effects(&[(0, 11), (1, 10), (2, 12)], Some(3), true);
    assert_eq!(report.violated, BTreeMap::from([(Rule::Effects, 2)]));
    assert_eq!(report.counts.effects_reordered, 2);
}

#[test]
fn a_row_at_or_above_the_position_is_found() {
    assert_eq!(effects(&ROWS, Some(2), false).violated, only(Rule::Effects));
    assert_eq!(effects(&ROWS[..1], None, false).violated, only(Rule::Effects));
}

#[test]
fn a_position_behind_the_end_of_the_log_is_found() {
    assert_eq!(effects(&ROWS, Some(4), false).violated, only(Rule::Effects));
}

#[test]
fn a_row_that_nobody_sent_is_found() {
    let report = effects(&[(0, 10), (1, 99)], Some(2), false);
    // The foreign row, and the record in place of which it stands.
    assert_eq!(report.violated, BTreeMap::from([(Rule::Effects, 2)]));
    assert_eq!((report.counts.effects_reordered, report.counts.effects_lost), (1, 1));
}
