use super::*;
use crate::check::Violation;

/// Three records with the same key, and one with another.
const A1: u64 = 1;
const A2: u64 = 18;
const A3: u64 = 35;
const B1: u64 = 2;

fn sent(append: Append, outcomes: &[Outcome]) -> Append {
    let attempt = |it: &Outcome| Attempt {
        sent_at: 0,
        ended_at: 0,
        outcome: it.clone(),
    };
    Append {
        attempts: outcomes.iter().map(attempt).collect(),
        ..append
    }
}

fn plain(record: u64, offset: u64) -> Append {
    sent(
        Append {
            records: vec![record],
            ..Append::default()
        },
        &[Outcome::Appended(offset)],
    )
}

/// Returns an append with a position in epoch 0.
fn since(offset: u64, records: &[u64], outcomes: &[Outcome]) -> Append {
    let unchanged_since = Some(Position {
        stream_id: 1,
        epoch: 0,
        offset,
    });
    sent(
        Append {
            records: records.to_vec(),
            unchanged_since,
            ..Append::default()
        },
        outcomes,
    )
}

/// Returns an append that checks or moves the cursor `c`.
fn update(base: &str, next: &str, records: &[u64], outcomes: &[Outcome]) -> Append {
    let name = "c".to_owned();
    let base = base.to_owned();
    let next = next.to_owned();
    let cursor = Some(CursorUpdate {
        name,
        base,
        next,
        others: BTreeMap::new(),
    });
    sent(
        Append {
            records: records.to_vec(),
            cursor,
            ..Append::default()
        },
        outcomes,
    )
}

fn wrong(value: &str) -> Outcome {
    Outcome::WrongCursor(value.to_owned())
}

fn contents(log: &[u64], cursors: &[(&str, &str)]) -> StreamContents {
    let cursors = cursors
        .iter()
        .map(|&(name, value)| (name.to_owned(), value.to_owned()));
    StreamContents {
        log: log.to_vec(),
        cursors: cursors.collect(),
    }
}

/// Returns epoch 0, in which each attempt ends before the next one starts.
fn epoch(mut appends: Vec<Append>, end: StreamContents) -> Epoch {
    for (attempt, turn) in appends
        .iter_mut()
        .flat_map(|it| &mut it.attempts)
        .zip(0_u64..)
    {
        attempt.sent_at = 10 * turn + 1;
        attempt.ended_at = 10 * turn + 2;
    }
    Epoch {
        number: 0,
        start: StreamContents::default(),
        appends,
        end,
    }
}

/// Returns epoch 1 without appends.
fn recovered(start: StreamContents) -> Epoch {
    Epoch {
        number: 1,
        end: start.clone(),
        start,
        appends: Vec::new(),
    }
}

#[track_caller]
fn assert_violates(epochs: &[Epoch], rules: &[Rule]) {
    let report = check("s", epochs);
    assert_eq!(
        report.violation_counts.keys().copied().collect::<Vec<_>>(),
        rules,
        "{report}"
    );
}

#[track_caller]
fn assert_reports(history: Epoch, text: &str) {
    let report = check("s", &[history]);
    let is_it = |it: &Violation| it.rule == Rule::Cursor && it.detail.contains(text);
    assert!(report.violations.iter().any(is_it), "{report}");
}

#[test]
fn conflict_starts_exactly_at_the_position() {
    for outcome in [Outcome::Appended(2), Outcome::Unknown] {
        let outcomes = [outcome];
        let history = |position| {
            let appends = vec![
                plain(A1, 0),
                plain(B1, 1),
                since(position, &[A2], &outcomes),
            ];
            [epoch(appends, contents(&[A1, B1, A2], &[]))]
        };
        assert_violates(&history(1), &[]);
        assert_violates(&history(0), &[Rule::Condition]);
        assert_violates(&history(3), &[Rule::Condition]);
    }
}

#[test]
fn conflict_on_a_later_key_counts_even_if_it_is_lost() {
    let appends = vec![plain(A1, 0), since(0, &[B1, A2], &[Outcome::Appended(1)])];
    let first = epoch(appends, contents(&[A1, B1, A2], &[]));
    assert_violates(
        &[first, recovered(contents(&[A1], &[]))],
        &[Rule::Condition],
    );
}

#[test]
fn position_must_be_from_the_same_history() {
    let history = |position_epoch| {
        let mut append = since(0, &[A1], &[Outcome::Appended(0)]);
        append.unchanged_since.as_mut().unwrap().epoch = position_epoch;
        let second = Epoch {
            number: 5,
            ..epoch(vec![append], contents(&[A1], &[]))
        };
        [Epoch::default(), second]
    };
    assert_violates(&history(5), &[]);
    assert_violates(&history(4), &[Rule::Condition]);
    assert_violates(&history(6), &[Rule::Condition]);
}

#[test]
fn position_must_survive_the_recovery() {
    let history = |position| {
        let first = epoch(vec![plain(A1, 0), plain(A2, 1)], contents(&[A1, A2], &[]));
        let appends = vec![
            plain(B1, 1),
            since(position, &[A3], &[Outcome::Appended(2)]),
        ];
        let end = contents(&[A1, B1, A3], &[]);
        [
            first,
            Epoch {
                appends,
                end,
                ..recovered(contents(&[A1], &[]))
            },
        ]
    };
    assert_violates(&history(1), &[]);
    assert_violates(&history(2), &[Rule::Condition]);
}

#[test]
fn refused_append_is_written_only_by_an_unknown_attempt() {
    let history = |first| {
        let appends = vec![since(0, &[A1], &[first, Outcome::KeyChanged(1)])];
        [epoch(appends, contents(&[A1], &[]))]
    };
    assert_violates(&history(Outcome::Unknown), &[]);
    assert_violates(&history(Outcome::Refused), &[Rule::NoExtraRecords]);
}

#[test]
fn resend_must_not_be_written_twice() {
    let appends = vec![since(0, &[A1], &[Outcome::Unknown, Outcome::Appended(1)])];
    let rules = [Rule::Acknowledged, Rule::Condition];
    assert_violates(&[epoch(appends, contents(&[A1, A1], &[]))], &rules);
}

#[test]
fn wait_for_is_above_the_position_and_within_the_log() {
    let history = |wait_for| {
        let refused = since(1, &[A2], &[Outcome::KeyChanged(wait_for)]);
        [epoch(
            vec![plain(A1, 0), plain(B1, 1), refused],
            contents(&[A1, B1], &[]),
        )]
    };
    assert_violates(&history(1), &[Rule::Condition]);
    assert_violates(&history(2), &[]);
    assert_violates(&history(3), &[Rule::Condition]);
}

#[test]
fn cursor_and_records_are_stored_together() {
    let history = |end| {
        [epoch(
            vec![update("", "1", &[A1], &[Outcome::Unknown])],
            end,
        )]
    };
    assert_violates(&history(contents(&[], &[])), &[]);
    assert_violates(&history(contents(&[A1], &[("c", "1")])), &[]);
    assert_violates(&history(contents(&[A1], &[])), &[Rule::Cursor]);
    assert_violates(&history(contents(&[], &[("c", "1")])), &[Rule::Cursor]);
    assert_violates(
        &history(contents(&[], &[("c", "invented")])),
        &[Rule::Cursor],
    );
}

#[test]
fn move_without_records_matches_its_outcome() {
    let history = |outcome, end| [epoch(vec![update("", "1", &[], &[outcome])], end)];
    let moved = contents(&[], &[("c", "1")]);
    let unmoved = contents(&[], &[]);
    assert_violates(&history(Outcome::Appended(0), moved.clone()), &[]);
    assert_violates(&history(Outcome::Appended(0), unmoved), &[Rule::Cursor]);
    assert_violates(&history(Outcome::Refused, moved), &[Rule::Cursor]);
}

#[test]
fn cursor_goes_back_exactly_with_its_records() {
    let history = |log: &[u64], value: &str| {
        let appends = vec![
            update("", "1", &[A1], &[Outcome::Appended(0)]),
            update("1", "2", &[], &[Outcome::Appended(1)]),
            plain(B1, 1),
            update("2", "3", &[A2], &[Outcome::Appended(2)]),
        ];
        let first = epoch(appends, contents(&[A1, B1, A2], &[("c", "3")]));
        [first, recovered(contents(log, &[("c", value)]))]
    };
    assert_violates(&history(&[A1], "1"), &[]);
    assert_violates(&history(&[A1], "2"), &[]);
    assert_violates(&history(&[A1], "3"), &[Rule::Cursor]);
    assert_violates(&history(&[A1, B1], "1"), &[Rule::Cursor]);
    assert_violates(&history(&[A1, B1, A2], "2"), &[Rule::Cursor]);
}

#[test]
fn cursor_is_moved_once_from_each_value() {
    let appends = vec![
        update("", "1", &[A1], &[Outcome::Unknown]),
        update("", "2", &[A2], &[Outcome::Appended(1)]),
    ];
    assert_reports(
        epoch(appends, contents(&[A1, A2], &[("c", "2")])),
        "moved 2 times",
    );
    let resent = vec![update(
        "",
        "1",
        &[],
        &[Outcome::Appended(0), Outcome::Appended(0)],
    )];
    assert_reports(epoch(resent, contents(&[], &[("c", "1")])), "moved 2 times");
}

#[test]
fn split_is_stored_completely_or_not_at_all() {
    let all = [("c", "1"), ("c#0/2", "x"), ("c#1/2", "y")];
    let history = |stored: &[(&str, &str)]| {
        let mut split = update("", "1", &[], &[Outcome::Unknown]);
        split.cursor.as_mut().unwrap().others = contents(&[], &all[1..]).cursors;
        [epoch(vec![split], contents(&[], stored))]
    };
    assert_violates(&history(&all), &[]);
    assert_violates(&history(&[]), &[]);
    assert_violates(&history(&all[..2]), &[Rule::Cursor]);
    assert_violates(&history(&all[1..]), &[Rule::Cursor]);
}

#[test]
fn check_shows_a_value_from_the_time_of_its_request() {
    let moved = || update("", "1", &[], &[Outcome::Appended(0)]);
    let checked = |base: &str, outcome| update(base, base, &[], &[outcome]);
    let history = |appends| epoch(appends, contents(&[], &[("c", "1")]));
    assert_violates(&[history(vec![moved(), checked("", wrong("1"))])], &[]);
    assert_reports(history(vec![moved(), checked("1", wrong(""))]), "is stale");
    assert_reports(
        history(vec![moved(), checked("1", wrong("1"))]),
        "has the right base",
    );
    assert_reports(
        history(vec![checked("", wrong("1")), moved()]),
        "was not stored",
    );

    let mut stale = history(vec![moved(), checked("", Outcome::Appended(0))]);
    assert_reports(stale.clone(), "is stale");
    // The move is still on its way during the check.
    stale.appends[0].attempts[0].ended_at = 20;
    assert_violates(&[stale], &[]);
}
