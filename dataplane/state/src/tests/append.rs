use bytes::Bytes;
use pyramid_protocol::limits::{PRODUCER_IDLE_MS, PRODUCERS_PER_STREAM_MAX};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::{LogId, Offset};
use stored::command::Command;

use crate::entry::{Entry, Op, Stamp};
use crate::fixture::*;
use crate::{
    AppendOutcome, AppendPosition, AppendRefusal, ControlOutcome, ControlRefusal,
    IDENTITY_BYTES_MAX, ProducerInstance, State, StreamEndUpdate, WrittenBatch,
};

fn append_position(first: u64, next: u64, epoch: u64, time_ms: u64) -> AppendPosition {
    AppendPosition {
        first: Offset::new(first),
        next: Offset::new(next),
        epoch,
        time_ms,
    }
}

#[test]
fn offsets_are_contiguous_and_batches_are_reported() {
    let mut log = TestLog::with_orders(0);
    assert!(matches!(
        log.command(create("second", 12)),
        ControlOutcome::Created
    ));
    log.time_ms += 5;
    let at = log.next_id();
    let applied = log.batch(&[op(ORDERS, 3), op(12, 1), op(99, 1), op(ORDERS, 2)]);
    let time_ms = START_MS + 5;
    assert_eq!(
        applied.outcomes,
        [
            AppendOutcome::Appended(append_position(0, 3, 0, time_ms)),
            AppendOutcome::Appended(append_position(0, 1, 0, time_ms)),
            AppendOutcome::Refused(AppendRefusal::NoStream),
            AppendOutcome::Appended(append_position(3, 5, 0, time_ms)),
        ]
    );
    let written = |stream, op, base, record_count| WrittenBatch {
        stream_id: id(stream),
        op,
        base: Offset::new(base),
        record_count,
        len_bytes: record_count * 10,
        time_ms,
    };
    assert_eq!(
        applied.written,
        [
            written(ORDERS, 0, 0, 3),
            written(12, 1, 0, 1),
            written(ORDERS, 3, 3, 2)
        ]
    );
    let grown = |stream, next| StreamEndUpdate {
        stream_id: id(stream),
        next: Offset::new(next),
    };
    assert_eq!(applied.grown, [grown(ORDERS, 5), grown(12, 1)]);
    assert_eq!(
        (applied.at, applied.voided, applied.control),
        (at, false, None)
    );
    assert_eq!(log.offsets(ORDERS), (0, 0, 5));
    assert_eq!(log.orders().last_time_ms, time_ms);
}

#[test]
fn append_to_deleted_or_unknown_stream_is_refused() {
    let mut log = TestLog::with_orders(1);
    assert_eq!(
        log.assert_not_written(op(12, 1)),
        AppendOutcome::Refused(AppendRefusal::NoStream)
    );
    log.command(delete(ORDERS));
    log.command(create("orders", 12));
    assert_eq!(
        log.assert_not_written(op(ORDERS, 1)),
        AppendOutcome::Refused(AppendRefusal::NoStream)
    );
    assert_eq!(log.appended(op(12, 1)), 0);
}

#[test]
fn append_is_written_only_at_the_expected_offset() {
    let mut log = TestLog::with_orders(3);
    for wrong in [0, 2, 4] {
        let outcome = log.assert_not_written(with_expectation(op(ORDERS, 1), 0, wrong));
        assert_eq!(
            outcome,
            AppendOutcome::Refused(AppendRefusal::WrongOffset {
                next: Offset::new(3)
            })
        );
    }
    assert_eq!(log.appended(with_expectation(op(ORDERS, 2), 0, 3)), 3);
    assert_eq!(log.appended(with_expectation(op(ORDERS, 1), 0, 5)), 5);
}

/// Returns a log that recoveries cut at offset 3 (epoch 2) and at offset 2 (epoch 4).
fn log_with_two_recoveries(next: u64) -> TestLog {
    let mut log = TestLog::with_orders(2);
    log = log.recovered(|image| {
        set_epochs(image, &[2, 4]);
        image.streams[0].safe_offsets = vec![
            stored::SafeOffset {
                epoch: 2,
                offset: 3,
            },
            stored::SafeOffset {
                epoch: 4,
                offset: 2,
            },
        ];
    });
    while log.offsets(ORDERS).2 < next {
        log.appended(op(ORDERS, 1));
    }
    log
}

#[test]
fn old_epoch_expectation_is_valid_up_to_safe_offset() {
    let changed = |safe| {
        AppendOutcome::Refused(AppendRefusal::EpochChanged {
            safe: Offset::new(safe),
        })
    };
    let wrong = |next| {
        AppendOutcome::Refused(AppendRefusal::WrongOffset {
            next: Offset::new(next),
        })
    };
    for epoch in [0, 2] {
        let mut log = log_with_two_recoveries(2);
        assert_eq!(
            log.assert_not_written(with_expectation(op(ORDERS, 1), epoch, 3)),
            changed(2)
        );
        assert_eq!(
            log.assert_not_written(with_expectation(op(ORDERS, 1), epoch, 1)),
            wrong(2)
        );
        assert_eq!(
            log.appended(with_expectation(op(ORDERS, 1), epoch, 2)),
            2,
            "epoch {epoch}"
        );
        assert_eq!(
            log.assert_not_written(with_expectation(op(ORDERS, 1), epoch, 3)),
            changed(2)
        );
        assert_eq!(
            log.assert_not_written(with_expectation(op(ORDERS, 1), epoch, 2)),
            wrong(3)
        );
    }
    let mut log = log_with_two_recoveries(3);
    assert_eq!(
        log.assert_not_written(with_expectation(op(ORDERS, 1), 4, 2)),
        wrong(3)
    );
    let epoch = log.append(with_expectation(op(ORDERS, 1), 4, 3));
    assert_eq!(
        epoch,
        AppendOutcome::Appended(append_position(3, 4, 4, START_MS))
    );
}

#[test]
fn only_safe_offsets_of_later_epochs_apply() {
    let log = log_with_two_recoveries(2);
    let stream = log.orders();
    for (epoch, safe) in [
        (0, Some(2)),
        (1, Some(2)),
        (3, Some(2)),
        (4, None),
        (5, None),
    ] {
        assert_eq!(
            stream.safe_since(epoch),
            safe.map(Offset::new),
            "epoch {epoch}"
        );
    }
}

#[test]
fn expectation_from_another_history_is_refused() {
    let mut log = log_with_two_recoveries(2);
    for expected in [1, 3, 5] {
        assert_eq!(
            log.assert_not_written(with_expectation(op(ORDERS, 1), expected, 2)),
            AppendOutcome::Refused(AppendRefusal::EpochUnknown { epoch: 4, expected })
        );
    }
}

#[test]
fn closed_stream_refuses_appends_until_reopened() {
    let mut log = TestLog::with_orders(1);
    log.command(set_closed(ORDERS, true));
    let of_revision = |stream_revision| Op {
        stream_revision,
        ..op(ORDERS, 1)
    };
    let stale = |revision| AppendOutcome::Refused(AppendRefusal::StaleRevision { revision });
    assert_eq!(log.assert_not_written(of_revision(1)), stale(2));
    assert_eq!(
        log.assert_not_written(of_revision(2)),
        AppendOutcome::Refused(AppendRefusal::Closed)
    );
    log.command(set_closed(ORDERS, false));
    for old in [1, 2] {
        assert_eq!(log.assert_not_written(of_revision(old)), stale(3));
    }
    assert_eq!(log.assert_not_written(of_revision(4)), stale(3));
    assert_eq!(log.appended(of_revision(3)), 1);
}

#[test]
fn checks_run_in_the_documented_order() {
    let mut log = TestLog::with_orders(5);
    let producer = log.producer("p", 70);
    let from = |op, instance, sequence| from_producer(op, producer.id, instance, sequence);
    log.appended(from(op(ORDERS, 2), 1, 0));
    log.command(set_closed(ORDERS, true));
    // The duplicate check comes first, even if every other check would fail.
    let again = with_expectation(from(op(ORDERS, 2), 1, 0), 9, 0);
    let duplicate = AppendOutcome::Duplicate(append_position(5, 7, 0, START_MS));
    assert_eq!(log.assert_not_written(again), duplicate);
    // The revision is checked before the closed flag, the producer and the expectation.
    let wrong = with_expectation(from(op(ORDERS, 2), 0, 0), 9, 0);
    let stale = AppendOutcome::Refused(AppendRefusal::StaleRevision { revision: 2 });
    assert_eq!(log.assert_not_written(wrong), stale);
    // The closed flag is checked before the producer and the expectation.
    let wrong = Op {
        stream_revision: 2,
        ..wrong
    };
    assert_eq!(
        log.assert_not_written(wrong),
        AppendOutcome::Refused(AppendRefusal::Closed)
    );
    // The producer is checked before the expectation.
    log.command(set_closed(ORDERS, false));
    let wrong = Op {
        stream_revision: 3,
        ..wrong
    };
    assert_eq!(
        log.assert_not_written(wrong),
        AppendOutcome::Refused(AppendRefusal::Fenced { instance: 1 })
    );
    let wrong = Op {
        stream_revision: 3,
        ..with_expectation(from(wrong, 1, 2), 9, 0)
    };
    assert_eq!(
        log.assert_not_written(wrong),
        AppendOutcome::Refused(AppendRefusal::EpochUnknown {
            epoch: 0,
            expected: 9
        })
    );
    let right = Op {
        expectation: None,
        ..wrong
    };
    assert_eq!(log.appended(right), 7);
}

#[test]
fn offset_overflow_is_refused() {
    let log = TestLog::with_orders(0);
    let mut log = log.recovered(|image| {
        let stream = &mut image.streams[0];
        stream.next_offset = u64::MAX - 3;
        stream.shipped_offset = u64::MAX - 3;
    });
    assert_eq!(
        log.assert_not_written(op(ORDERS, 4)),
        AppendOutcome::Refused(AppendRefusal::Overflow)
    );
    assert_eq!(log.appended(op(ORDERS, 3)), u64::MAX - 3);
}

fn batch(stamp: Stamp) -> Entry {
    Entry::Batch {
        stamp,
        ops: vec![op(ORDERS, 1), op(99, 1)],
        cursors: Vec::new(),
        data: Bytes::new(),
    }
}

/// Asserts that entries with this stamp are voided, and have the same effect as a blank entry.
fn assert_voided(log: &TestLog, stamp: Stamp) {
    let mut voided = log.clone();
    let applied = voided.apply(&batch(stamp));
    assert!(applied.voided, "{stamp:?} was accepted");
    assert_eq!(
        applied.outcomes,
        [AppendOutcome::Refused(AppendRefusal::Voided); 2]
    );
    assert_eq!(
        (applied.written, applied.grown, applied.change),
        (vec![], vec![], None)
    );
    let mut blank = log.clone();
    blank.apply(&Entry::Blank);
    assert_eq!(voided, blank, "{stamp:?} had an effect");

    let mut voided = log.clone();
    let command = create("other", 12);
    let applied = voided.apply(&Entry::Control { stamp, command });
    assert!(applied.voided);
    assert_eq!(
        applied.control,
        Some(ControlOutcome::Refused(ControlRefusal::Voided))
    );
    assert_eq!(applied.change, None);
    assert_eq!(voided, blank, "{stamp:?} had an effect");
}

#[test]
fn entry_after_a_dropped_one_is_voided() {
    let mut log = TestLog::with_orders(1);
    let next = log.next_stamp();
    for number in [0, 1, next.number - 1, next.number + 1, u64::MAX] {
        assert_voided(
            &log,
            Stamp {
                number,
                time_ms: u64::MAX,
                running_ms: u64::MAX,
                ..next
            },
        );
    }
    // The appender resumes from the number in State, which closes the gap.
    log.apply(&batch(Stamp {
        number: next.number + 1,
        ..next
    }));
    assert!(!log.apply(&batch(next)).voided);
    assert_eq!(log.offsets(ORDERS).2, 2);
}

#[test]
fn entry_stamped_with_another_term_is_voided() {
    let mut log = TestLog::with_orders(1);
    log.term = 3;
    for (term, number) in [(1, 4), (2, 1), (2, 4), (4, 1)] {
        assert_voided(
            &log,
            Stamp {
                term,
                number,
                time_ms: START_MS,
                running_ms: 0,
            },
        );
    }
    assert!(
        !log.apply(&batch(Stamp {
            term: 3,
            number: 1,
            time_ms: START_MS,
            running_ms: 0
        }))
        .voided
    );
}

#[test]
fn entry_numbers_restart_in_a_new_term() {
    let mut log = TestLog::with_orders(1);
    assert_eq!(log.state.last_number(1), 3);
    log.term = 2;
    assert_eq!(log.state.last_number(2), 0);
    for number in [0, 2, 4] {
        assert_voided(
            &log,
            Stamp {
                term: 2,
                number,
                time_ms: START_MS,
                running_ms: 0,
            },
        );
    }
    log.apply(&Entry::Blank);
    assert!(
        !log.apply(&batch(Stamp {
            term: 2,
            number: 1,
            time_ms: START_MS,
            running_ms: 0
        }))
        .voided
    );
    assert!(
        !log.apply(&batch(Stamp {
            term: 2,
            number: 2,
            time_ms: START_MS,
            running_ms: 0
        }))
        .voided
    );
    assert_eq!((log.state.last_number(2), log.state.last_number(1)), (2, 0));
}

#[test]
fn log_time_never_decreases() {
    let mut log = TestLog::with_orders(1);
    log.time_ms = START_MS - 1;
    log.appended(op(ORDERS, 1));
    assert_eq!(log.state.time_ms(), START_MS);
    assert_eq!(log.orders().last_time_ms, START_MS);
    log.time_ms = START_MS + 1;
    let set = log.command(Command::SetTime(stored::SetTime::default()));
    assert_eq!(
        set,
        ControlOutcome::TimeSet {
            time_ms: START_MS + 1
        }
    );
    assert_eq!(log.state.time_ms(), START_MS + 1);
    // `SetTime` advances the log time, but the stream keeps the time of its newest append.
    assert_eq!(log.orders().last_time_ms, START_MS);
}

#[test]
fn running_time_is_monotonic_and_independent_of_log_time() {
    let mut log = TestLog::with_orders(0);
    for (running_ms, expected_ms) in [(100, 100), (40, 100), (101, 101)] {
        log.running_ms = running_ms;
        log.time_ms += 1_000_000;
        log.term += 1;
        log.appended(op(ORDERS, 1));
        assert_eq!(log.state.running_ms(), expected_ms);
    }
}

#[test]
fn membership_and_removed_nodes_are_recorded() {
    let membership = |ids: &[u64]| stored::Membership {
        configurations: vec![stored::Voters {
            node_ids: ids.to_vec(),
        }],
        nodes: ids
            .iter()
            .map(|id| stored::Node {
                id: *id,
                ..stored::Node::default()
            })
            .collect(),
    };
    let mut state = State::default();
    assert_eq!(state.membership(), None);
    let mut at = LogId { term: 0, index: 0 };
    for (ids, removed) in [
        (&[1, 2, 3][..], &[][..]),
        (&[2, 3], &[1]),
        (&[2, 4], &[1, 3]),
        (&[2, 4], &[1, 3]),
    ] {
        state.apply(at, &Entry::Membership(membership(ids)));
        let (entry, present) = state.membership().unwrap();
        assert_eq!((entry, &**present), (at, &membership(ids)));
        assert!(state.removed_node_ids().iter().eq(removed));
        assert_eq!(state.applied(), Some(at));
        at.index += 1;
    }
}

#[test]
fn out_of_order_entry_panics() {
    let log = TestLog::with_orders(1);
    let last = log.state.applied().unwrap();
    for (term, index) in [(1, last.index), (1, last.index + 2), (0, last.index + 1)] {
        let mut state = log.state.clone();
        let applied =
            std::panic::catch_unwind(move || state.apply(LogId { term, index }, &Entry::Blank));
        assert!(
            applied.is_err(),
            "accepted ({term}, {index}) after {last:?}"
        );
    }
}

const PRODUCER_ID: u64 = 70;

fn from(count: u32, instance: u32, sequence: u64) -> Op {
    from_producer(op(ORDERS, count), PRODUCER_ID, instance, sequence)
}

fn duplicate_at(first: u64, next: u64) -> AppendOutcome {
    let first = Offset::new(first);
    let next = Offset::new(next);
    AppendOutcome::Duplicate(AppendPosition {
        first,
        next,
        epoch: 0,
        time_ms: START_MS,
    })
}

fn too_old(expected: u64) -> AppendOutcome {
    AppendOutcome::Refused(AppendRefusal::TooOld { expected })
}

fn out_of_order(expected: u64) -> AppendOutcome {
    AppendOutcome::Refused(AppendRefusal::OutOfOrder { expected })
}

/// Returns the state of a new producer. All records in these tests have the checksum 0.
fn producer_instance(id: u64, instance: u32, next_sequence: u64) -> ProducerInstance {
    ProducerInstance {
        id,
        instance,
        next_sequence,
        known: false,
        written_crc32c: 0,
    }
}

#[test]
fn sequences_count_records() {
    let mut log = TestLog::with_orders(4);
    let new = producer_instance(PRODUCER_ID, 1, 0);
    assert_eq!(log.producer("p", PRODUCER_ID), new);
    assert_eq!(log.appended(from(3, 1, 0)), 4);
    for gap_or_old in [1, 2, 4, 100, u64::MAX] {
        assert_eq!(
            log.assert_not_written(from(1, 1, gap_or_old)),
            out_of_order(3)
        );
    }
    assert_eq!(log.appended(from(1, 1, 3)), 7);
}

#[test]
fn resent_batch_gets_its_original_offsets() {
    let mut log = TestLog::with_orders(4);
    log.producer("p", PRODUCER_ID);
    log.appended(from(3, 1, 0));
    log.appended(op(ORDERS, 1));
    log.time_ms += 1000;
    log.appended(from(2, 1, 3));
    assert_eq!(log.assert_not_written(from(3, 1, 0)), duplicate_at(4, 7));
    // A different record count makes it a different append, which was never written.
    for count in [1, 2, 4] {
        assert_eq!(log.assert_not_written(from(count, 1, 0)), out_of_order(5));
    }
}

#[test]
fn append_before_the_remembered_ones_is_refused() {
    for (name, max) in [("p", 16), ("pyramid.temporary/p", 80)] {
        let mut log = TestLog::with_orders(0);
        log.producer(name, PRODUCER_ID);
        for sequence in 0..max {
            log.appended(from(1, 1, sequence));
        }
        log.state = State::decode(&log.state.encode()).unwrap();
        assert_eq!(log.assert_not_written(from(1, 1, 0)), duplicate_at(0, 1));
        log.appended(from(1, 1, max));
        assert_eq!(log.assert_not_written(from(1, 1, 0)), too_old(max + 1));
        assert_eq!(log.assert_not_written(from(1, 1, 1)), duplicate_at(1, 2));
        // An append that overlaps the remembered batches cannot be one of the forgotten ones.
        assert_eq!(log.assert_not_written(from(2, 1, 0)), out_of_order(max + 1));
        log.appended(from(2, 1, max + 1));
        assert_eq!(log.assert_not_written(from(2, 1, 0)), too_old(max + 3));
    }
}

#[test]
fn new_instance_fences_old_one_and_continues_the_sequence() {
    let mut log = TestLog::with_orders(0);
    log.producer("p", PRODUCER_ID);
    log.appended(from(2, 1, 0));
    assert_eq!(
        log.producer("p", 71),
        ProducerInstance {
            known: true,
            ..producer_instance(PRODUCER_ID, 2, 2)
        }
    );
    let fenced = AppendOutcome::Refused(AppendRefusal::Fenced { instance: 2 });
    // The old instance's own appends are still duplicates. All its other appends are fenced.
    assert_eq!(log.assert_not_written(from(2, 1, 0)), duplicate_at(0, 2));
    for sequence in [0, 2] {
        assert_eq!(log.assert_not_written(from(1, 1, sequence)), fenced);
    }
    // The new instance may resend that append, but nothing else below its next sequence.
    assert_eq!(log.assert_not_written(from(2, 2, 0)), duplicate_at(0, 2));
    assert_eq!(log.assert_not_written(from(1, 2, 0)), out_of_order(2));
    assert_eq!(
        log.assert_not_written(from(2, 3, 0)),
        AppendOutcome::Refused(AppendRefusal::UnknownProducer)
    );
    assert_eq!(log.appended(from(1, 2, 2)), 2);
    // Once its batch is forgotten, the old instance is fenced instead of getting a duplicate.
    for sequence in 3..20 {
        log.appended(from(1, 2, sequence));
    }
    assert_eq!(log.assert_not_written(from(2, 1, 0)), fenced);
    assert_eq!(log.assert_not_written(from(2, 2, 0)), too_old(20));
}

#[test]
fn different_records_with_used_sequence_are_refused() {
    let mut log = TestLog::with_orders(0);
    log.producer("p", PRODUCER_ID);
    let with = |op: Op, records_crc32c| Op {
        records_crc32c,
        ..op
    };
    log.appended(with(from(2, 1, 0), 7));
    let other = AppendOutcome::Refused(AppendRefusal::RecordsMismatch { expected: 2 });
    assert_eq!(
        log.assert_not_written(with(from(2, 1, 0), 7)),
        duplicate_at(0, 2)
    );
    assert_eq!(log.assert_not_written(with(from(2, 1, 0), 8)), other);
    log.producer("p", 71);
    assert_eq!(
        log.assert_not_written(with(from(2, 2, 0), 7)),
        duplicate_at(0, 2)
    );
    assert_eq!(log.assert_not_written(with(from(2, 2, 0), 8)), other);
    // An older instance is matched only against its own appends.
    assert_eq!(
        log.assert_not_written(with(from(2, 1, 0), 7)),
        duplicate_at(0, 2)
    );
    let fenced = AppendOutcome::Refused(AppendRefusal::Fenced { instance: 2 });
    assert_eq!(log.assert_not_written(with(from(2, 1, 0), 8)), fenced);
}

#[test]
fn unknown_producer_is_refused_at_every_sequence() {
    let mut log = TestLog::with_orders(0);
    log.producer("p", PRODUCER_ID);
    log.command(create("second", 12));
    let unknown = AppendOutcome::Refused(AppendRefusal::UnknownProducer);
    for sequence in [0, 1, u64::MAX] {
        let append = from_producer(op(ORDERS, 1), 71, 1, sequence);
        assert_eq!(log.assert_not_written(append), unknown);
        // Producers belong to one stream.
        assert_eq!(
            log.assert_not_written(from_producer(op(12, 1), PRODUCER_ID, 1, sequence)),
            unknown
        );
        // This instance was never issued.
        assert_eq!(log.assert_not_written(from(1, 2, sequence)), unknown);
    }
}

#[test]
fn duplicate_is_detected_on_a_closed_stream() {
    let mut log = TestLog::with_orders(0);
    log.producer("p", PRODUCER_ID);
    log.appended(from(1, 1, 0));
    log.command(set_closed(ORDERS, true));
    for stream_revision in [1, 2] {
        let again = Op {
            stream_revision,
            ..from(1, 1, 0)
        };
        assert_eq!(log.assert_not_written(again), duplicate_at(0, 1));
    }
}

#[test]
fn duplicate_is_detected_within_one_entry() {
    let mut log = TestLog::with_orders(0);
    log.producer("p", PRODUCER_ID);
    let applied = log.batch(&[from(1, 1, 0), from(1, 1, 0), from(1, 1, 1)]);
    assert!(matches!(applied.outcomes[0], AppendOutcome::Appended(_)));
    assert_eq!(applied.outcomes[1], duplicate_at(0, 1));
    assert!(matches!(applied.outcomes[2], AppendOutcome::Appended(_)));
    assert_eq!(applied.written.len(), 2);
}

#[test]
fn resuming_an_unknown_producer_name_is_refused() {
    let mut log = TestLog::with_orders(0);
    for resume in [0, PRODUCER_ID] {
        let refused = log.apply_refused(init_producer(ORDERS, "p", PRODUCER_ID, Some(resume)));
        assert_eq!(refused, ControlRefusal::UnknownProducer);
    }
    log.producer("p", PRODUCER_ID);
    let of_another = log.apply_refused(init_producer(ORDERS, "p", 71, Some(PRODUCER_ID + 1)));
    assert_eq!(of_another, ControlRefusal::UnknownProducer);
    for instance in [2, 3] {
        let outcome = log.command(init_producer(ORDERS, "p", 71, Some(PRODUCER_ID)));
        let known = ProducerInstance {
            known: true,
            ..producer_instance(PRODUCER_ID, instance, 0)
        };
        assert_eq!(outcome, ControlOutcome::ProducerReady(known));
    }
}

#[test]
fn producer_names_are_scoped_by_identity() {
    let mut log = TestLog::with_orders(0);
    log.producer("p", PRODUCER_ID);
    let mut other = init_producer(ORDERS, "p", 71, None);
    if let Command::InitProducer(init) = &mut other {
        init.identity = "spiffe://other/identity".into();
    }
    assert_eq!(
        log.command(other),
        ControlOutcome::ProducerReady(producer_instance(71, 1, 0))
    );
}

#[test]
fn producer_id_collision_is_refused() {
    let mut log = TestLog::with_orders(0);
    log.producer("p", PRODUCER_ID);
    assert_eq!(
        log.apply_refused(init_producer(ORDERS, "q", PRODUCER_ID, None)),
        ControlRefusal::IdUsed
    );
    assert!(!log.producer("q", 71).known);
}

#[test]
fn producer_names_and_ids_are_validated() {
    let mut log = TestLog::with_orders(0);
    for (name, new_id) in [
        (String::new(), 1),
        ("n".repeat(257), 1),
        ("n".into(), 0),
        ("n".into(), 1 << 53),
    ] {
        let refused = log.apply_refused(init_producer(ORDERS, &name, new_id, None));
        assert!(
            matches!(refused, ControlRefusal::Invalid { .. }),
            "{name} {new_id}: {refused:?}"
        );
    }
    log.producer(&"n".repeat(256), (1 << 53) - 1);
    log.producer("n", 1);
    for (len, good) in [
        (0, false),
        (IDENTITY_BYTES_MAX, true),
        (IDENTITY_BYTES_MAX + 1, false),
    ] {
        let mut command = init_producer(ORDERS, "who", 2, None);
        if let Command::InitProducer(init) = &mut command {
            init.identity = "i".repeat(len);
        }
        let outcome = log.command(command);
        assert_eq!(
            matches!(outcome, ControlOutcome::ProducerReady(_)),
            good,
            "identity of {len}"
        );
    }
    let refused = log.apply_refused(init_producer(99, "n", 3, None));
    assert_eq!(refused, ControlRefusal::NotFound);
}

#[test]
fn producer_limit_evicts_only_after_a_day_idle() {
    let mut log = TestLog::with_orders(0);
    let max = PRODUCERS_PER_STREAM_MAX as u64;
    for number in 1..=max {
        log.producer(&format!("p{number}"), number);
    }
    let one_more = |log: &mut TestLog| log.command(init_producer(ORDERS, "more", 5000, None));
    let full = ControlOutcome::Refused(ControlRefusal::TooManyProducers);
    // Producer 1 appends again, so producer 2 becomes the longest idle.
    log.running_ms = 1;
    log.appended(from_producer(op(ORDERS, 1), 1, 1, 0));
    log.running_ms = PRODUCER_IDLE_MS - 1;
    assert_eq!(one_more(&mut log), full);
    let refused = log.apply_refused(init_producer(ORDERS, "more", 5000, None));
    assert_eq!(refused, ControlRefusal::TooManyProducers);
    // A jump of the wall clock is not idle time.
    log.time_ms += 100 * PRODUCER_IDLE_MS;
    assert_eq!(one_more(&mut log), full);
    // A command that is refused for another reason evicts no producer.
    log.running_ms += 1;
    assert_eq!(
        log.apply_refused(init_producer(ORDERS, "more", 7, None)),
        ControlRefusal::IdUsed
    );
    let resumed = log.apply_refused(init_producer(ORDERS, "more", 5000, Some(0)));
    assert_eq!(resumed, ControlRefusal::UnknownProducer);
    assert!(matches!(
        one_more(&mut log),
        ControlOutcome::ProducerReady(_)
    ));
    let producers = &log.orders().producers;
    assert_eq!(producers.len(), PRODUCERS_PER_STREAM_MAX);
    assert!(producers.by_id(1).is_some() && producers.by_id(2).is_none());
    let dropped = log.assert_not_written(from_producer(op(ORDERS, 1), 2, 1, 0));
    assert_eq!(
        dropped,
        AppendOutcome::Refused(AppendRefusal::UnknownProducer)
    );
    let by_name = log.apply_refused(init_producer(ORDERS, "p2", 5001, None));
    assert_eq!(by_name, ControlRefusal::UnknownProducer);
}

#[test]
fn sequence_and_instance_overflow_are_refused() {
    let mut log = TestLog::with_orders(0);
    log.producer("p", PRODUCER_ID);
    log.appended(from(1, 1, 0));
    let mut log = log.recovered(|image| {
        let producer = &mut image.streams[0].producers[0];
        producer.instance = u32::MAX;
        producer.next_sequence = u64::MAX - 2;
        producer.batches[0].first_sequence = u64::MAX - 3;
    });
    let instance = u32::MAX;
    let sequence = u64::MAX - 2;
    assert_eq!(
        log.apply_refused(init_producer(ORDERS, "p", 71, None)),
        ControlRefusal::Overflow
    );
    assert_eq!(
        log.assert_not_written(from(3, instance, sequence)),
        AppendOutcome::Refused(AppendRefusal::Overflow)
    );
    assert_eq!(log.appended(from(2, instance, sequence)), 1);
}
