use std::collections::HashSet;

use pyramid_protocol::pb::v1::Header;

use super::*;
use crate::cause::tests::cause;
use crate::review::plan::{Choice, Choices, Settler, Step};
use crate::watermark::Judgement;

/// The rows or records of one push: its offsets, and each output as `KEY=VALUE`.
type Push = (u64, u64, &'static str);

fn outputs(pushes: &[Push]) -> impl Iterator<Item = (Cause, &'static str, &'static str)> {
    (1..)
        .zip(pushes)
        .flat_map(|(number, (start, end, outputs))| {
            let outputs = outputs.split(' ').map(|it| it.split_once('=').unwrap());
            outputs.map(move |(key, value)| (cause(number + 100, *start, *end), key, value))
        })
}

/// Compares the `withheld` pushes with a stream that has the `sent` ones. A push from 0 to 0 has no
/// cause, and the key `erased` stands for an erased record.
fn compare(sent: &[Push], withheld: &[Push], reason: Reason) -> Plan {
    let mut watermarks = Watermarks::default();
    let end = sent.iter().map(|it| it.1).max().unwrap();
    if let Judgement::Send(raised) = watermarks.judge("a", &[Some(cause(1, 0, end))]) {
        watermarks.extend(raised);
    }
    let mut comparison = Comparison::new(&watermarks, "a", None);
    let rows: Vec<_> = (1..).zip(outputs(withheld)).collect();
    for (id, (cause, key, value)) in rows.into_iter().rev() {
        comparison.add_row(&WithheldRow {
            id,
            mark: id.into(),
            reason,
            cause: Some(cause).filter(|it| it.span.end > 0),
            note: None,
            time_ms: 0,
            key: Default::default(),
            may_be_erased: false,
            key_hash: Sha256::digest(key).into(),
            value_hash: Sha256::digest(value).into(),
            headers: [("traceparent".to_owned(), id.to_string())].into(),
        });
    }
    for (offset, (cause, key, value)) in (0..).zip(outputs(sent)) {
        let header = |name: &str, value: String| Header {
            name: name.to_owned(),
            value: value.into(),
        };
        let cause = (cause.span.end > 0).then(|| header("outbox-cause", cause.span.to_string()));
        let record = Record {
            key: key.into(),
            value: value.into(),
            headers: cause
                .into_iter()
                .chain([header("outbox-time-ms", "0".to_owned())])
                .collect(),
            erased: key == "erased",
        };
        comparison.add_record(offset, &record);
    }
    comparison.finish(100).unwrap()
}

/// Returns the first letter of each row's finding, in upper case if the row is overtaken.
fn findings(sent: &[Push], withheld: &[Push], reason: Reason) -> String {
    let letter = |row: PlannedRow| {
        let letter = format!("{:?}", row.finding).remove(0);
        if row.is_overtaken {
            letter
        } else {
            letter.to_ascii_lowercase()
        }
    };
    let mut plan = compare(sent, withheld, reason);
    plan.rows().unwrap().map(|it| letter(it.unwrap())).collect()
}

#[test]
fn repeats_are_paired_however_the_pushes_were_cut() {
    let sent = [(0, 2, "a=1 b=1"), (2, 4, "a=1 c=7")];
    for (withheld, expected) in [
        (&[(0, 4, "a=1 b=1 a=1 c=7")][..], "iiii"),
        (&[(0, 1, "a=1"), (1, 4, "b=1 a=1 c=8")], "iiid"),
        (&[(0, 4, "a=1 b=1 a=1 a=1 c=7 d=1")], "iiinin"),
        (&[(2, 4, "a=1 a=1 c=7")], "ini"),
        (&[(2, 4, "a=1 c=6 c=8")], "iuu"),
        (&[(0, 4, "a=1 b=2"), (0, 2, "a=1 b=3")], "ssid"),
    ] {
        assert_eq!(
            findings(&sent, withheld, Reason::Repeat),
            expected,
            "{withheld:?}"
        );
    }
}

#[test]
fn row_is_overtaken_by_each_kind_of_newer_record() {
    let withheld = [(1, 3, "a=2 a=3 b=2 =2")];
    for (sent, expected) in [
        (&[(0, 1, "a=0 b=0"), (1, 3, "a=8 a=9 b=9 =9")][..], "dddd"),
        (&[(1, 3, "a=8 a=3 b=9 =9")], "Didd"),
        (&[(1, 3, "a=8 a=9 b=8 b=9 =9")], "ddDd"),
        (&[(1, 3, "a=8 a=9 b=9 =9"), (3, 4, "b=0 =0")], "ddDd"),
        (&[(1, 3, "a=8 a=9 b=9 =9"), (0, 0, "a=0")], "DDdd"),
    ] {
        assert_eq!(
            findings(sent, &withheld, Reason::Repeat),
            expected,
            "{sent:?}"
        );
    }
}

#[test]
fn equal_record_of_another_input_record_takes_no_new_row() {
    let withheld = [(1, 4, "a=1 a=1 b=5 a=1")];
    for (sent, expected) in [
        (&[(0, 1, "a=1"), (1, 3, "a=1 a=1 b=5")][..], "iiin"),
        (&[(0, 2, "a=1 a=1 b=5"), (2, 3, "a=1")], "iUiU"),
    ] {
        assert_eq!(
            findings(sent, &withheld, Reason::Unsure),
            expected,
            "{sent:?}"
        );
    }
}

#[test]
fn records_without_a_cause_count_only_before_the_first_cause() {
    let withheld = [(0, 3, "a=1 b=1 c=1")];
    let sent = [(0, 0, "a=1"), (1, 3, "b=1"), (0, 0, "c=1")];
    assert_eq!(findings(&sent, &withheld, Reason::Repeat), "iiN");
}

#[test]
fn erased_record_makes_a_missing_one_unknown() {
    let sent = [(0, 2, "a=1 erased=")];
    assert_eq!(findings(&sent, &[(0, 2, "a=1 b=1")], Reason::Repeat), "iu");
}

#[test]
fn rows_behind_an_undecided_row_stay() {
    let withheld = [(0, 3, "a=1 b=2 c=1"), (0, 0, "d=1"), (3, 4, "e=1")];
    let mut plan = compare(&[(0, 2, "a=1 b=1")], &withheld, Reason::Unsure);
    let mut steps = |by_finding: &[(Finding, Choice)], newer_key: &'static str| {
        let choices = Choices {
            by_finding: by_finding.iter().copied().collect(),
            ..Choices::default()
        };
        let newer_keys = HashSet::from([key_id(&Sha256::digest(newer_key).into())]);
        let mut settler = Settler::new(&choices, &newer_keys);
        let steps: Vec<_> = plan
            .rows()
            .unwrap()
            .map(|it| settler.settle(&it.unwrap()))
            .collect();
        (steps, settler.outcome.is_stopped)
    };
    let drop = (Finding::Different, Choice::Drop);
    let release = (Finding::New, Choice::Release);
    use Step::{Drop, Keep, Release, Resume};
    assert_eq!(
        steps(&[release], "x"),
        (vec![Drop, Keep, Keep, Keep, Keep], true)
    );
    assert_eq!(
        steps(&[drop, release], "c"),
        (vec![Drop, Drop, Keep, Keep, Keep], true)
    );
    assert_eq!(
        steps(&[drop, release], "x"),
        (vec![Drop, Drop, Release, Resume, Resume], false)
    );
}
