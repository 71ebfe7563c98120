use std::ops::Range;

use pyramid_protocol::Offset;
use pyramid_protocol::limits::{
    CURSOR_NAME_BYTES_MAX, CURSOR_OTHERS_MAX, CURSOR_VALUE_BYTES_MAX, CURSORS_PER_STREAM_MAX,
};
use pyramid_protocol::pb::stored::v1 as stored;
use stored::change_cursors::Change;
use stored::command::Command;
use stored::{CursorMove, CursorValue};

use crate::fixture::*;
use crate::size::CURSOR_BYTES;
use crate::{
    AppendOutcome, AppendPosition, AppendRefusal, ControlOutcome, ControlRefusal, CursorRefusal,
    IDENTITY_BYTES_MAX, ProducerCursor, State, Tenant,
};

const APP: &str = "spiffe://td/ns/shop/sa/app";
const GUEST: &str = "spiffe://td/ns/guest/sa/app";

fn update(name: &str, base: &str, next: &str) -> CursorMove {
    let name = name.into();
    let base = base.into();
    let next = next.into();
    CursorMove {
        identity: APP.into(),
        name,
        base,
        next,
        others: Vec::new(),
    }
}

fn by(identity: &str, update: CursorMove) -> CursorMove {
    CursorMove {
        identity: identity.into(),
        ..update
    }
}

/// Adds other cursors with these numbers as their names.
fn with_others(update: CursorMove, numbers: Range<usize>) -> CursorMove {
    let other = |number: usize| CursorValue {
        name: format!("{number:04}"),
        value: "1".into(),
    };
    CursorMove {
        others: numbers.map(other).collect(),
        ..update
    }
}

/// Appends to `orders` with a cursor, and asserts that a refusal changes nothing.
fn append(log: &mut TestLog, records: u32, update: CursorMove) -> Result<(), CursorRefusal> {
    let before = log.orders().clone();
    match log
        .batch_with_cursors(vec![(op(ORDERS, records), update)])
        .outcomes[0]
    {
        AppendOutcome::Appended(_) => Ok(()),
        AppendOutcome::Refused(AppendRefusal::Cursor(refused)) => {
            assert_eq!(*log.orders(), before);
            Err(refused)
        }
        other @ (AppendOutcome::Duplicate(_) | AppendOutcome::Refused(_)) => panic!("{other:?}"),
    }
}

fn change(change: Change) -> Command {
    Command::ChangeCursors(stored::ChangeCursors {
        stream_id: ORDERS,
        change: Some(change),
    })
}

fn put(name: &str, value: Option<&str>, owner: Option<&str>) -> Command {
    let value = value.map(str::to_owned);
    let owner = owner.map(str::to_owned);
    change(Change::Put(stored::PutCursor {
        name: name.into(),
        value,
        owner,
    }))
}

fn changed(count: u64) -> ControlOutcome {
    ControlOutcome::CursorsChanged { count }
}

fn names(log: &TestLog) -> Vec<&str> {
    log.orders()
        .cursors
        .after("")
        .map(|(name, _)| name)
        .collect()
}

/// Returns a log whose stream has `count` cursors, with the names of [`with_others`].
fn with_cursors(count: usize) -> TestLog {
    let cursor = |number: usize| stored::CursorState {
        name: format!("{number:04}"),
        value: "1".into(),
        ..stored::CursorState::default()
    };
    let cursors = (0..count).map(cursor).collect();
    TestLog::with_orders(0).recovered(|image| image.streams[0].cursors = cursors)
}

#[test]
fn records_are_written_only_with_the_expected_value() {
    let mut log = TestLog::with_orders(0);
    let wrong = Err(CursorRefusal::WrongValue);
    for (base, next, expected) in [
        ("1", "2", wrong),
        ("", "1", Ok(())),
        ("", "1", wrong),
        ("1", "2", Ok(())),
        ("1", "3", wrong),
    ] {
        assert_eq!(
            append(&mut log, 1, update("c", base, next)),
            expected,
            "{base} to {next}"
        );
    }
    let cursor = ProducerCursor {
        value: "2".into(),
        owner: APP.into(),
        time_ms: START_MS,
        epoch: 0,
    };
    assert_eq!(
        (log.orders().cursors.get("c"), log.offsets(ORDERS)),
        (Some(&cursor), (0, 0, 2))
    );
}

#[test]
fn append_without_records_moves_only_the_cursor() {
    let mut log = TestLog::with_orders(3);
    let live = log.live.clone();
    log.time_ms += 5;
    let applied = log.batch_with_cursors(vec![(op(ORDERS, 0), update("c", "", "1"))]);
    let end = Offset::new(3);
    let position = AppendPosition {
        first: end,
        next: end,
        epoch: 0,
        time_ms: START_MS + 5,
    };
    assert_eq!(applied.outcomes, [AppendOutcome::Appended(position)]);
    assert_eq!((applied.written, applied.grown), (vec![], vec![]));
    assert_eq!(log.live, live);
    assert_eq!(
        (log.orders().cursors.value("c"), log.orders().last_time_ms),
        ("1", START_MS)
    );
}

#[test]
fn cursor_outlasts_a_trim_and_closing_for_good() {
    let mut log = TestLog::with_orders(0);
    append(&mut log, 2, update("c", "", "1")).unwrap();
    log.command(trim(ORDERS, 2));
    let close = stored::SetClosed {
        stream_id: ORDERS,
        closed: true,
        for_good: true,
    };
    log.command(Command::SetClosed(close));
    let op = crate::entry::Op {
        stream_revision: 2,
        ..op(ORDERS, 0)
    };
    let outcomes = log
        .batch_with_cursors(vec![(op, update("c", "1", "2"))])
        .outcomes;
    assert_eq!(outcomes, [AppendOutcome::Refused(AppendRefusal::Closed)]);
    assert_eq!(log.orders().cursors.value("c"), "1");
}

#[test]
fn only_the_owner_checks_or_moves_a_cursor() {
    let mut log = with_cursors(1);
    append(&mut log, 0, update("0000", "1", "2")).unwrap();
    let denied = Err(CursorRefusal::OtherOwner);
    let split = by(GUEST, with_others(update("c", "", "1"), 0..2));
    let foreign = log.orders().cursors.first_foreign(&split, 0);
    assert_eq!(
        foreign.map(|(name, it)| (name, it.owner.as_str())),
        Some(("0000", APP))
    );
    assert_eq!(append(&mut log, 0, split), denied);
    assert_eq!(
        log.orders()
            .cursors
            .check(&by(GUEST, update("0000", "", "")), 0),
        denied
    );
    assert_eq!(log.command(put("0000", None, Some(GUEST))), changed(1));
    assert_eq!(append(&mut log, 1, update("0000", "2", "3")), denied);
    assert_eq!(
        append(&mut log, 1, by(GUEST, update("0000", "2", "3"))),
        Ok(())
    );
}

#[test]
fn only_a_recovery_lets_an_owner_change_its_trust_domain() {
    let mut log = TestLog::with_orders(0);
    append(&mut log, 0, update("c", "", "1")).unwrap();
    let moved = "spiffe://new/ns/shop/sa/app";
    let denied = Err(CursorRefusal::OtherOwner);
    assert_eq!(
        append(&mut log, 0, by(moved, update("c", "1", "2"))),
        denied
    );
    let mut log = log.recovered(|image| image.epoch = 1);
    assert_eq!(
        append(&mut log, 0, by(GUEST, update("c", "1", "2"))),
        denied
    );
    assert_eq!(
        append(&mut log, 0, by(moved, update("c", "1", "2"))),
        Ok(())
    );
    assert_eq!(append(&mut log, 0, update("c", "2", "3")), denied);
}

#[test]
fn each_limit_of_a_move_holds_at_its_edge() {
    for (excess, expected) in [(0, Ok(())), (1, Err(CursorRefusal::Invalid))] {
        let name = "n".repeat(CURSOR_NAME_BYTES_MAX + excess);
        let value = "v".repeat(CURSOR_VALUE_BYTES_MAX + excess);
        let owner = "o".repeat(IDENTITY_BYTES_MAX + excess);
        for update in [
            update(&name, "", "1"),
            update("c", "", &value),
            by(&owner, update("c", "", "1")),
            with_others(update("c", "", "1"), 0..CURSOR_OTHERS_MAX + excess),
        ] {
            assert_eq!(append(&mut TestLog::with_orders(0), 0, update), expected);
        }
        for put in [
            put(&name, Some("1"), None),
            put("c", Some(&value), None),
            put("c", Some("1"), Some(&owner)),
        ] {
            assert_eq!(
                TestLog::with_orders(0)
                    .control(put)
                    .command_result()
                    .is_ok(),
                excess == 0
            );
        }
    }
}

#[test]
fn malformed_move_is_refused() {
    let mut log = with_cursors(1);
    let mut unsorted = with_others(update("c", "", "1"), 1..3);
    unsorted.others.reverse();
    for update in [
        update("", "", "1"),
        update("c\n", "", "1"),
        update("0000", "1", ""),
        update("0000", "1", "1"),
        by("", update("c", "", "1")),
        with_others(update("0000", "1", "2"), 0..1),
        unsorted,
    ] {
        assert_eq!(append(&mut log, 1, update), Err(CursorRefusal::Invalid));
    }
    log.producer("p", 70);
    let ops = [
        from_producer(op(ORDERS, 0), 70, 1, 0),
        with_expectation(op(ORDERS, 0), 0, 0),
    ];
    let applied = log.batch_with_cursors(ops.map(|op| (op, update("c", "", "1"))).into());
    let invalid = AppendOutcome::Refused(AppendRefusal::Cursor(CursorRefusal::Invalid));
    assert_eq!(applied.outcomes, [invalid; 2]);
}

#[test]
fn split_at_the_limit_is_complete_or_has_no_effect() {
    let count = CURSORS_PER_STREAM_MAX - 2;
    let mut log = with_cursors(count);
    let split = |numbers| with_others(update("0000", "1", "marker"), numbers);
    assert_eq!(
        append(&mut log, 0, split(count..count + 3)),
        Err(CursorRefusal::TooMany)
    );
    // A cursor that exists is replaced, and needs no room.
    assert_eq!(append(&mut log, 0, split(count - 1..count + 2)), Ok(()));
    assert_eq!(log.orders().cursors.len(), CURSORS_PER_STREAM_MAX);
    assert_eq!(
        append(&mut log, 1, update("c", "", "1")),
        Err(CursorRefusal::TooMany)
    );
    assert_eq!(
        log.apply_refused(put("c", Some("1"), None)),
        ControlRefusal::TooManyCursors
    );
    assert_eq!(log.orders().cursors.check(&update("c", "", ""), 0), Ok(()));
    assert_eq!(append(&mut log, 1, update("0001", "1", "2")), Ok(()));
    assert_eq!(log.command(put("0001", Some("3"), None)), changed(1));
    log.command(change(Change::Remove("0001".into())));
    assert_eq!(log.command(put("c", Some("1"), None)), changed(1));
}

#[test]
fn lost_cursors_are_created_only_by_an_administrator() {
    let mut log = with_cursors(0).recovered(|image| image.streams[0].has_lost_cursors = true);
    assert_eq!(log.orders().cursors.check(&update("c", "", ""), 0), Ok(()));
    assert_eq!(
        append(&mut log, 1, update("c", "", "1")),
        Err(CursorRefusal::Lost)
    );
    log.command(put("c", Some("1"), None));
    assert_eq!(append(&mut log, 1, update("c", "1", "2")), Ok(()));
    assert_eq!(
        append(&mut log, 0, with_others(update("c", "2", "marker"), 0..2)),
        Ok(())
    );
    log.state = State::decode(&log.state.encode()).unwrap();
    assert_eq!(
        append(&mut log, 1, update("d", "", "1")),
        Err(CursorRefusal::Lost)
    );
    assert_eq!(
        log.command(change(Change::AllowNew(stored::AllowNewCursors {}))),
        changed(0)
    );
    assert_eq!(append(&mut log, 1, update("d", "", "1")), Ok(()));
}

#[test]
fn removal_includes_the_shards_and_nothing_else() {
    let mut log = TestLog::with_orders(0);
    for name in ["c", "c#0/2", "c#1/2", "c#10/16", "c#x/2", "c2", "c2#0/2"] {
        log.command(put(name, Some("1"), None));
    }
    for (name, count) in [("c#1/2", 1), ("c", 3), ("c", 0)] {
        assert_eq!(
            log.command(change(Change::Remove(name.into()))),
            changed(count),
            "{name}"
        );
    }
    assert_eq!(names(&log), ["c#x/2", "c2", "c2#0/2"]);
    assert_eq!(
        log.apply_refused(put("c", None, Some(APP))),
        ControlRefusal::NoCursor
    );
}

#[test]
fn cursor_is_charged_to_its_owner_or_else_to_the_stream() {
    let mut log = TestLog::with_orders(0);
    let before = log.state.tenants();
    let one = CURSOR_BYTES + 4;
    let charged = |log: &TestLog| {
        assert_eq!(State::decode(&log.state.encode()).as_ref(), Ok(&log.state));
        assert_eq!(log.state.memory_bytes(), log.state.tenants().total());
        [
            Tenant::local(),
            Tenant::named("shop"),
            Tenant::named("guest"),
        ]
        .map(|tenant| log.state.tenant_bytes(&tenant) - before.get(&tenant))
    };
    let create = put("root", Some("1"), None);
    let growth = (
        log.state.growth_tenant(&create),
        log.state.growth_bytes(&create),
    );
    assert_eq!(growth, (Some(Tenant::local()), one));
    log.command(create.clone());
    assert_eq!(
        (charged(&log), log.state.growth_bytes(&create)),
        ([one, 0, 0], 0)
    );
    let split = with_others(update("root", "1", "2"), 0..2);
    let step = update("root", "2", "33");
    let check = update("new", "", "");
    let growth = [&split, &step, &check].map(|it| log.orders().cursors.growth_bytes(it));
    assert_eq!(growth, [2 * one, 0, 0]);
    for update in [split, step] {
        append(&mut log, 0, update).unwrap();
        assert_eq!(charged(&log), [0, 3 * one, 0]);
    }
    log.command(put("0000", None, Some(GUEST)));
    log.command(change(Change::Remove("root".into())));
    assert_eq!(charged(&log), [0, one, one]);
    log.command(delete(ORDERS));
    assert_eq!(log.state.tenants().total(), 0);
}

#[test]
fn image_with_invalid_cursors_is_refused() {
    let full = with_cursors(CURSORS_PER_STREAM_MAX).state.to_image();
    let breaks: [fn(&mut Vec<stored::CursorState>); 4] = [
        |cursors| cursors.swap(0, 1),
        |cursors| cursors[0].name.clear(),
        |cursors| cursors[0].value.clear(),
        |cursors| {
            let one_more = stored::CursorState {
                name: "z".into(),
                ..cursors[0].clone()
            };
            cursors.push(one_more);
        },
    ];
    for (number, breaks) in breaks.iter().enumerate() {
        let mut image = full.clone();
        breaks(&mut image.streams[0].cursors);
        assert!(
            State::from_image(image).is_err(),
            "violation {number} was not detected"
        );
    }
}
