//! Tests of removing producers, and of what their clients get afterwards.

use pyramid_protocol::limits::{
    PRODUCER_IDLE_MS, PRODUCER_TOMBSTONES_MAX, PRODUCERS_PER_STREAM_MAX,
    TEMPORARY_PRODUCER_IDLE_MS, TEMPORARY_PRODUCER_PREFIX,
};
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{self as stored, ProducerRef};

use crate::fixture::{
    ORDERS, TestLog, create, epoch, from_producer, init_producer, op, set_closed,
};
use crate::size::{PRODUCER_BYTES, STREAM_BYTES, TEMPORARY_PRODUCER_BYTES, TOMBSTONE_BYTES};
use crate::{
    AppendOutcome, AppendRefusal, ControlOutcome, ControlRefusal, IdleProducers, State, Tenant,
    id_in_epoch,
};

fn refs(producers: &[(u64, u64)]) -> Vec<ProducerRef> {
    producers
        .iter()
        .map(|&(stream_id, id)| ProducerRef { stream_id, id })
        .collect()
}

fn remove(producers: &[(u64, u64)], only_idle: bool) -> Command {
    Command::RemoveProducers(stored::RemoveProducers {
        producers: refs(producers),
        only_idle,
    })
}

fn removed(count: u64) -> ControlOutcome {
    ControlOutcome::ProducersRemoved { count }
}

fn close(closed: bool, for_good: bool) -> Command {
    Command::SetClosed(stored::SetClosed {
        stream_id: ORDERS,
        closed,
        for_good,
    })
}

/// Builds the `InitProducer` of the name `p` of `orders`.
fn init(identity: &str, new_id: u64, resume_id: Option<u64>, allow_restart: bool) -> Command {
    let stream_id = ORDERS;
    let identity = identity.into();
    let name = "p".into();
    let init = stored::InitProducer {
        stream_id,
        identity,
        name,
        resume_id,
        new_id,
        allow_restart,
    };
    Command::InitProducer(init)
}

/// Applies an `InitProducer`, and returns the id and the next sequence.
#[track_caller]
fn start(log: &mut TestLog, command: Command) -> (u64, u64) {
    let outcome = log.command(command);
    let ControlOutcome::ProducerReady(ready) = outcome else {
        panic!("no producer: {outcome:?}")
    };
    (ready.id, ready.next_sequence)
}

#[track_caller]
fn assert_unknown(log: &mut TestLog, command: Command) {
    assert_eq!(log.apply_refused(command), ControlRefusal::UnknownProducer);
}

#[test]
fn removed_producer_is_refused_however_it_returns() {
    for removal in [
        remove(&[(ORDERS, 7)], false),
        remove(&[(ORDERS, 7)], true),
        close(true, true),
    ] {
        let mut log = TestLog::with_orders(0);
        log.producer("p", 7);
        log.appended(from_producer(op(ORDERS, 2), 7, 1, 0));
        log.running_ms += PRODUCER_IDLE_MS;
        log.command(removal);
        log.command(set_closed(ORDERS, false));
        log.state = State::decode(&log.state.encode()).unwrap();
        assert_eq!(log.state.memory_bytes(), STREAM_BYTES + TOMBSTONE_BYTES);
        let by_name = init("local", 8, None, false);
        assert_eq!(
            log.state.growth_bytes(&by_name),
            0,
            "a full State gives the same refusal"
        );
        assert_unknown(&mut log, by_name);
        assert_unknown(&mut log, init("local", 8, Some(7), true));

        // Another client starts the name again, and reaches the same sequence.
        assert_eq!(start(&mut log, init("local", 8, None, true)), (8, 0));
        assert_eq!(log.state.memory_bytes(), STREAM_BYTES + PRODUCER_BYTES);
        let mut append = op(ORDERS, 2);
        append.stream_revision = log.orders().revision;
        log.appended(from_producer(append, 8, 1, 0));
        for sequence in [0, 2] {
            let outcome = log.assert_not_written(from_producer(append, 7, 1, sequence));
            assert_eq!(
                outcome,
                AppendOutcome::Refused(AppendRefusal::UnknownProducer)
            );
        }
        for number in 0..3 {
            assert_unknown(&mut log, init("local", 9, Some(7), false));
            let resumed = start(&mut log, init("local", 9, Some(8), false));
            assert_eq!(resumed, (id_in_epoch(epoch(number), 8), 2));
            log.start_epoch(epoch(number + 1));
        }
    }
}

#[test]
fn inherited_producer_cannot_cross_between_histories() {
    let history = |epochs: &[u64]| {
        let mut log = TestLog::with_orders(0);
        log.producer("p", 7);
        for epoch in epochs {
            log.start_epoch(*epoch);
        }
        let (id, _) = start(&mut log, init("local", 9, Some(7), false));
        (log, id)
    };
    let (mut log, own_id) = history(&[epoch(1), epoch(3)]);
    for (sibling, refusal) in [
        (epoch(1) + 1, AppendRefusal::Recovered),
        (epoch(2), AppendRefusal::Recovered),
        (epoch(3) - 1, AppendRefusal::UnknownProducer),
        (epoch(3) + 1, AppendRefusal::UnknownProducer),
        (epoch(4), AppendRefusal::Recovered),
    ] {
        // The instance and the sequence are the same in both histories.
        let (_, id) = history(&[sibling]);
        let outcome = log.assert_not_written(from_producer(op(ORDERS, 1), id, 2, 0));
        assert_eq!(outcome, AppendOutcome::Refused(refusal), "{sibling}");
        assert_unknown(&mut log, init("local", 9, Some(id), false));
    }
    log.appended(from_producer(op(ORDERS, 1), own_id, 2, 0));
    let (_, ancestor_id) = history(&[epoch(1)]);
    let resumed = start(&mut log, init("local", 9, Some(ancestor_id), false));
    assert_eq!(resumed, (own_id, 1));
}

#[test]
fn tombstone_is_per_identity_and_survives_a_move() {
    let mut log = TestLog::with_orders(0);
    start(
        &mut log,
        init("spiffe://old/ns/shop/sa/app", 7, None, false),
    );
    assert_eq!(log.command(remove(&[(ORDERS, 7)], false)), removed(1));
    log.start_epoch(epoch(1));
    let id = id_in_epoch(epoch(1), 8);
    assert_unknown(
        &mut log,
        init("spiffe://new/ns/shop/sa/app", id, None, false),
    );
    assert_eq!(
        start(
            &mut log,
            init("spiffe://new/ns/shop/sa/web", id, None, false)
        ),
        (id, 0)
    );
}

#[test]
fn new_id_must_differ_from_those_of_earlier_epochs() {
    let mut log = TestLog::with_orders(0);
    log.producer("p", 7);
    log.start_epoch(epoch(1));
    let refused = log.apply_refused(init_producer(ORDERS, "q", id_in_epoch(epoch(1), 7), None));
    assert_eq!(refused, ControlRefusal::IdUsed);
}

#[test]
fn stream_remembers_a_limited_number_of_removed_names() {
    let mut log = TestLog::with_orders(0);
    let add_and_remove = |log: &mut TestLog, id: u64| {
        log.producer(&id.to_string(), id);
        assert_eq!(log.command(remove(&[(ORDERS, id)], false)), removed(1));
    };
    for id in 1..=PRODUCER_TOMBSTONES_MAX as u64 {
        add_and_remove(&mut log, id);
    }
    assert_unknown(&mut log, init_producer(ORDERS, "1", 9_000, None));
    assert!(!log.orders().producers.has_forgotten());
    add_and_remove(&mut log, 5_000);
    assert!(log.orders().producers.has_forgotten());
    assert_eq!(
        log.state.memory_bytes(),
        STREAM_BYTES + PRODUCER_TOMBSTONES_MAX * TOMBSTONE_BYTES
    );
    assert_unknown(&mut log, init_producer(ORDERS, "2", 9_000, None));
    assert_unknown(&mut log, init_producer(ORDERS, "1", 9_000, Some(1)));
    assert!(!log.producer("1", 9_000).known);

    let mut image = log.state.to_image();
    assert!(State::from_image(image.clone()).is_ok());
    image.streams[0].producer_tombstones.push(1);
    assert!(
        State::from_image(image)
            .unwrap_err()
            .to_string()
            .ends_with("too many tombstones")
    );

    // A restart makes room among the tombstones, but the forgotten name does not come back.
    start(&mut log, init("local", 9_001, None, false));
    log.command(remove(&[(ORDERS, 9_001)], false));
    start(&mut log, init("local", 9_002, None, true));
    log.state = State::decode(&log.state.encode()).unwrap();
    assert!(log.orders().producers.has_forgotten());
}

#[test]
fn only_closing_for_good_removes_producers() {
    let mut log = TestLog::with_orders(0);
    log.producer("p", 7);
    log.producer("q", 8);
    for (closed, for_good, left) in [(false, true, 2), (true, false, 2), (true, true, 0)] {
        log.command(close(closed, for_good));
        assert_eq!(
            (log.orders().closed, log.orders().producers.len()),
            (closed, left)
        );
    }
    assert_eq!(log.state.memory_bytes(), STREAM_BYTES + 2 * TOMBSTONE_BYTES);
}

#[test]
fn eviction_spares_producers_that_were_used_within_a_day() {
    let mut log = TestLog::with_orders(0);
    log.producer("idle", 7);
    log.producer("overtakes", 8);
    let evict = remove(&[(99, 7), (ORDERS, 6), (ORDERS, 7), (ORDERS, 8)], true);
    log.running_ms = PRODUCER_IDLE_MS - 1;
    assert_eq!(log.command(evict.clone()), removed(0));
    log.running_ms += 1;
    log.appended(from_producer(op(ORDERS, 1), 8, 1, 0));
    let applied = log.control(evict);
    // Without a change, no watcher wakes up and no snapshot becomes due.
    assert_eq!((applied.control, applied.change), (Some(removed(1)), None));
    assert_eq!(
        log.orders()
            .producers
            .iter()
            .map(|(id, _)| id)
            .collect::<Vec<_>>(),
        [8]
    );
}

#[test]
fn idle_producers_are_found_across_streams_oldest_first() {
    let mut log = TestLog::with_orders(0);
    log.command(create("shop/a", 12));
    for (running_ms, stream_id, id) in [(10, 12, 3), (20, ORDERS, 2), (30, 12, 1), (31, 12, 4)] {
        log.running_ms = running_ms;
        start(
            &mut log,
            init_producer(stream_id, &id.to_string(), id, None),
        );
    }
    log.running_ms = PRODUCER_IDLE_MS + 30;
    log.appended(op(ORDERS, 1));
    for (owner, len_max, found, next_ms) in [
        (None, 9, &[(12, 3), (ORDERS, 2), (12, 1)][..], 31),
        (None, 2, &[(12, 3), (ORDERS, 2)][..], 30),
        (
            Some(Tenant::local()),
            9,
            &[(12, 3), (ORDERS, 2), (12, 1)][..],
            31,
        ),
        (
            Some(Tenant::named("shop")),
            9,
            &[][..],
            30 + TEMPORARY_PRODUCER_IDLE_MS,
        ),
    ] {
        let expected = IdleProducers {
            producers: refs(found),
            next_idle_ms: next_ms + PRODUCER_IDLE_MS,
        };
        assert_eq!(
            log.state.idle_producers(owner.as_ref(), len_max),
            expected,
            "{owner:?} {len_max}"
        );
    }
}

fn init_temporary(id: u64) -> Command {
    init_producer(
        ORDERS,
        &format!("{TEMPORARY_PRODUCER_PREFIX}{id}"),
        id,
        None,
    )
}

#[test]
fn temporary_producers_replace_only_each_other() {
    let mut log = TestLog::with_orders(0);
    log.producer("weekly", 9_000);
    log.running_ms = PRODUCER_IDLE_MS;
    for id in 1..=PRODUCERS_PER_STREAM_MAX as u64 {
        start(&mut log, init_temporary(id));
    }
    log.running_ms += TEMPORARY_PRODUCER_IDLE_MS - 1;
    let native = init_producer(ORDERS, "new", 9_001, None);
    assert_eq!(log.state.growth_bytes(&native), PRODUCER_BYTES);
    start(&mut log, native);
    assert_eq!(log.state.growth_bytes(&init_temporary(5_000)), 0);
    assert_eq!(
        log.apply_refused(init_temporary(5_000)),
        ControlRefusal::TooManyProducers
    );

    log.running_ms += 1;
    start(&mut log, init_temporary(5_000));
    log.state = State::decode(&log.state.encode()).unwrap();
    let exists = [1, 2, 9_000].map(|id| log.orders().producers.by_id(id).is_some());
    assert_eq!(exists, [false, true, true]);
    assert_eq!(
        log.state.memory_bytes(),
        STREAM_BYTES + PRODUCERS_PER_STREAM_MAX * TEMPORARY_PRODUCER_BYTES + 2 * PRODUCER_BYTES,
        "no tombstone is left"
    );

    let mut image = log.state.to_image();
    image.streams[0].producers.last_mut().unwrap().name = TEMPORARY_PRODUCER_PREFIX.into();
    let error = State::from_image(image).unwrap_err().to_string();
    assert!(error.ends_with("too many producers"), "{error}");
}

#[test]
fn higher_generation_replaces_its_predecessor() {
    let mut log = TestLog::with_orders(0);
    let init = |name: &str, id| init_producer(ORDERS, name, id, None);
    // Only a temporary name has a generation.
    start(&mut log, init("p#1", 9_000));
    start(&mut log, init("p#2", 9_001));
    let first = init("pyramid.temporary/p#9", 9_002);
    assert_eq!(log.state.growth_bytes(&first), TEMPORARY_PRODUCER_BYTES);
    start(&mut log, first);
    log.appended(from_producer(op(ORDERS, 1), 9_002, 1, 0));
    let second = init("pyramid.temporary/p#10", 9_003);
    assert_eq!(log.state.growth_bytes(&second), 0);
    assert_eq!(start(&mut log, second), (9_003, 0));
    assert_eq!(
        log.apply_refused(init("pyramid.temporary/p#9", 9_004)),
        ControlRefusal::ProducerReplaced
    );
    assert_eq!(
        log.assert_not_written(from_producer(op(ORDERS, 1), 9_002, 1, 1)),
        AppendOutcome::Refused(AppendRefusal::UnknownProducer)
    );

    // Another identity has its own generations.
    let mut other = init("pyramid.temporary/p#11", 9_005);
    if let Command::InitProducer(command) = &mut other {
        command.identity = "other".into();
    }
    start(&mut log, other);
    // A successor needs no free place.
    for id in 3..=PRODUCERS_PER_STREAM_MAX as u64 {
        start(&mut log, init_temporary(id));
    }
    start(&mut log, init("pyramid.temporary/p#12", 9_006));
    let ids = log.orders().producers.iter().map(|(id, _)| id);
    let ids: Vec<_> = ids.filter(|id| *id >= 9_000).collect();
    assert_eq!(ids, [9_000, 9_001, 9_005, 9_006]);
}

#[test]
fn idle_temporary_producers_are_evicted_first() {
    let mut log = TestLog::with_orders(0);
    log.producer("weekly", 7);
    log.running_ms = 6 * PRODUCER_IDLE_MS;
    start(&mut log, init_temporary(8));
    log.running_ms += TEMPORARY_PRODUCER_IDLE_MS;
    start(&mut log, init_temporary(9));
    for (id, next_idle_ms) in [
        (8, PRODUCER_IDLE_MS),
        (7, log.running_ms + TEMPORARY_PRODUCER_IDLE_MS),
    ] {
        let expected = IdleProducers {
            producers: refs(&[(ORDERS, id)]),
            next_idle_ms,
        };
        for len_max in [1, 9] {
            assert_eq!(log.state.idle_producers(None, len_max), expected);
        }
        assert_eq!(log.command(remove(&[(ORDERS, id)], true)), removed(1));
    }
}
