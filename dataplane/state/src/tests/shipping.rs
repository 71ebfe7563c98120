use pyramid_protocol::Offset;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::StreamSettings;
use stored::command::Command;

use crate::fixture::*;
use crate::{ControlOutcome, ControlRefusal, State, StateChange};

fn intent(outcome: &ControlOutcome) -> u64 {
    let ControlOutcome::Sealed { intent } = outcome else {
        panic!("not sealed: {outcome:?}")
    };
    *intent
}

/// Returns a stream with 5 single-record batches, a stored key, and the seals [0, 2) and [2, 4).
fn log_with_two_seals() -> (TestLog, [u64; 2]) {
    let mut log = TestLog::with_orders(1);
    for _ in 1..5 {
        log.appended(op(ORDERS, 1));
    }
    log.command(key_stored(ORDERS, 3));
    let first = intent(&log.command(seal(ORDERS, 0, 2)));
    let second = intent(&log.command(seal(ORDERS, 2, 4)));
    (log, [first, second])
}

fn commit_command(commit: stored::ChunkCommitted) -> Command {
    Command::ChunkCommitted(commit)
}

#[test]
fn seals_must_be_contiguous_and_within_the_stream() {
    let mut log = TestLog::with_orders(1);
    log.appended(op(ORDERS, 1));
    log.appended(op(ORDERS, 1));
    let not_contiguous = |sealed| ControlRefusal::NotContiguous {
        sealed: Offset::new(sealed),
    };
    assert_eq!(log.apply_refused(seal(ORDERS, 1, 2)), not_contiguous(0));
    assert!(matches!(
        log.apply_refused(seal(ORDERS, 0, 0)),
        ControlRefusal::Invalid { .. }
    ));
    assert!(matches!(
        log.apply_refused(seal(ORDERS, 2, 1)),
        ControlRefusal::Invalid { .. }
    ));
    let beyond = ControlRefusal::BeyondNext {
        next: Offset::new(3),
    };
    assert_eq!(log.apply_refused(seal(ORDERS, 0, 4)), beyond);
    let at = log.next_id();
    let applied = log.control(seal(ORDERS, 0, 2));
    assert_eq!(
        applied.control,
        Some(ControlOutcome::Sealed { intent: at.index })
    );
    let stream_id = id(ORDERS);
    let intent = at.index;
    let next = Offset::new(2);
    assert_eq!(
        applied.change,
        Some(StateChange::Sealed {
            stream_id,
            intent,
            next
        })
    );
    for base in [0, 1, 3] {
        assert_eq!(log.apply_refused(seal(ORDERS, base, 4)), not_contiguous(2));
    }
    assert_eq!(log.apply_refused(seal(ORDERS, 2, 4)), beyond);
    log.command(seal(ORDERS, 2, 3));
    assert_eq!(log.apply_refused(seal(99, 0, 1)), ControlRefusal::NotFound);
    let stream = log.orders();
    assert_eq!(
        (stream.sealed(), stream.shipped),
        (Offset::new(3), Offset::START)
    );
    assert_eq!(
        (stream.open_seals.len(), log.state.open_seal_count()),
        (2, 2)
    );
    assert_eq!(stream.open_seal(intent).unwrap().next_offset, 2);
}

#[test]
fn stream_is_listed_while_it_has_open_seals() {
    let mut log = TestLog::with_orders(1);
    log.appended(op(ORDERS, 1));
    log.command(key_stored(ORDERS, 3));
    let first = log.next_id().index;
    for (command, expected) in [
        (seal(ORDERS, 0, 1), 1),
        (commit_command(commit(first, 0, 1, (0, 1))), 0),
        (trim(ORDERS, 1), 0),
        (seal(ORDERS, 1, 2), 1),
        (delete(ORDERS), 0),
    ] {
        log.command(command.clone());
        assert_eq!(
            log.state.streams_with_open_seals().count(),
            expected,
            "{command:?}"
        );
        assert_eq!(
            State::decode(&log.state.encode()).unwrap(),
            log.state,
            "{command:?}"
        );
    }
}

#[test]
fn chunks_commit_in_offset_order_with_chained_digests() {
    let (mut log, [first, second]) = log_with_two_seals();
    let above = ControlRefusal::PreviousChunkMissing {
        shipped: Offset::START,
    };
    assert_eq!(
        log.apply_refused(commit_command(commit(second, 2, 4, (0, 2)))),
        above
    );
    let other_digest = log.apply_refused(commit_command(commit(first, 0, 2, (1, 2))));
    assert_eq!(other_digest, ControlRefusal::DigestMismatch);
    let applied = log.control(commit_command(commit(first, 0, 2, (0, 1))));
    assert_eq!(applied.control, Some(ControlOutcome::Committed));
    let stream_id = id(ORDERS);
    let next = Offset::new(2);
    assert_eq!(
        applied.change,
        Some(StateChange::Shipped { stream_id, next })
    );
    assert_eq!(
        (log.offsets(ORDERS), log.live.live_bytes(id(ORDERS))),
        ((0, 2, 5), 30)
    );
    // A committed intent is closed, even for an identical command.
    let again = log.apply_refused(commit_command(commit(first, 0, 2, (0, 1))));
    assert_eq!(again, ControlRefusal::IntentClosed);
    let stale = log.apply_refused(commit_command(commit(second, 2, 4, (0, 2))));
    assert_eq!(stale, ControlRefusal::DigestMismatch);
    log.command(commit_command(commit(second, 2, 4, (1, 2))));
    let stream = log.orders();
    assert_eq!(
        (stream.last_digest, stream.sealed()),
        ([2; 32], Offset::new(4))
    );
    let chunks: Vec<_> = stream.chunks.iter().cloned().collect();
    let expected = [commit(first, 0, 2, (0, 1)), commit(second, 2, 4, (1, 2))];
    assert_eq!(chunks, expected.map(|commit| commit.chunk.unwrap()));
    assert_eq!(stream.chunks.total_len(), 200);
    log.command(seal(ORDERS, 4, 5));
    assert_eq!(log.state.open_seal_count(), 1);
}

#[test]
fn chunk_must_match_its_seal_even_after_a_trim() {
    let (mut log, [first, second]) = log_with_two_seals();
    for (base, next) in [(0, 1), (0, 3), (1, 2), (0, 4)] {
        let refused = log.apply_refused(commit_command(commit(first, base, next, (0, 1))));
        assert_eq!(refused, ControlRefusal::RangeMismatch, "[{base}, {next})");
    }
    let mut of_other = commit(first, 0, 2, (0, 1));
    of_other.chunk.as_mut().unwrap().intent = second;
    assert_eq!(
        log.apply_refused(commit_command(of_other)),
        ControlRefusal::RangeMismatch
    );
    // A trimmed range of an existing stream is shipped like any other.
    log.command(trim(ORDERS, 5));
    assert_eq!(
        log.command(commit_command(commit(first, 0, 2, (0, 1)))),
        ControlOutcome::Committed
    );
    assert_eq!(
        log.command(commit_command(commit(second, 2, 4, (1, 2)))),
        ControlOutcome::Committed
    );
    assert_eq!(log.offsets(ORDERS), (5, 4, 5));
}

#[test]
fn only_an_open_intent_can_be_committed() {
    let (mut log, [first, _]) = log_with_two_seals();
    for intent in [0, first - 1, first + 7, u64::MAX] {
        let refused = log.apply_refused(commit_command(commit(intent, 0, 2, (0, 1))));
        assert_eq!(refused, ControlRefusal::IntentClosed, "intent {intent}");
    }
    log.command(delete(ORDERS));
    let deleted = log.apply_refused(commit_command(commit(first, 0, 2, (0, 1))));
    assert_eq!(deleted, ControlRefusal::NotFound);
}

#[test]
fn chunk_commit_requires_the_key_object() {
    let mut log = TestLog::with_orders(1);
    let intent = intent(&log.command(seal(ORDERS, 0, 1)));
    let refused = log.apply_refused(commit_command(commit(intent, 0, 1, (0, 1))));
    assert_eq!(refused, ControlRefusal::KeyNotStored);
    let applied = log.control(key_stored(ORDERS, 3));
    assert_eq!(applied.control, Some(ControlOutcome::KeyStored { r: 3 }));
    assert_eq!(
        applied.change,
        Some(StateChange::KeyStored {
            stream_id: id(ORDERS)
        })
    );
    // The first key object wins.
    let again = log.control(key_stored(ORDERS, 4));
    assert_eq!(
        (again.control, again.change),
        (Some(ControlOutcome::KeyStored { r: 3 }), None)
    );
    assert_eq!(
        log.apply_refused(key_stored(99, 3)),
        ControlRefusal::NotFound
    );
    assert_eq!(
        log.command(commit_command(commit(intent, 0, 1, (0, 1)))),
        ControlOutcome::Committed
    );
}

#[test]
fn invalid_chunk_is_refused() {
    let (mut log, [first, _]) = log_with_two_seals();
    let bad: [fn(&mut stored::ChunkCommitted); 7] = [
        |commit| commit.chunk = None,
        |commit| commit.digest_before = vec![0; 31].into(),
        |commit| commit.digest_after = vec![0; 33].into(),
        |commit| commit.chunk.as_mut().unwrap().head_sha256 = vec![0; 31].into(),
        |commit| commit.chunk.as_mut().unwrap().wrapped_key = vec![0; 39].into(),
        |commit| commit.chunk.as_mut().unwrap().wrapped_key = vec![0; 41].into(),
        |commit| commit.chunk.as_mut().unwrap().version = 0,
    ];
    for bad in bad {
        let mut commit = commit(first, 0, 2, (0, 1));
        bad(&mut commit);
        let refused = log.apply_refused(commit_command(commit));
        assert!(
            matches!(refused, ControlRefusal::Invalid { .. }),
            "{refused:?}"
        );
    }
}

#[test]
fn deleted_stream_has_no_open_seals() {
    let (mut log, _) = log_with_two_seals();
    log.command(delete(ORDERS));
    assert_eq!(log.state.open_seal_count(), 0);
}

const HOUR_MS: u64 = 3_600_000;

/// Returns `orders` with records 0 to 3 in 100-byte chunks of one record each, sealed an hour
/// apart. Record 4 is live.
fn log_with_hourly_chunks(settings: StreamSettings) -> TestLog {
    let mut log = TestLog::with_orders(0);
    log.command(Command::PutStream(stored::PutStream {
        object: object(2),
        stream_id: ORDERS,
        settings: Some(settings),
        ..stored::PutStream::default()
    }));
    log.command(key_stored(ORDERS, 3));
    for number in 0..4 {
        log.running_ms += HOUR_MS;
        log.appended(op(ORDERS, 1));
        ship(&mut log, number);
    }
    log.appended(op(ORDERS, 1));
    log
}

/// Ships record `number` as its own chunk.
fn ship(log: &mut TestLog, number: u8) {
    let base = u64::from(number);
    let ControlOutcome::Sealed { intent } = log.command(seal(ORDERS, base, base + 1)) else {
        panic!("not sealed");
    };
    let commit = commit(intent, base, base + 1, (number, number + 1));
    assert_eq!(
        log.command(Command::ChunkCommitted(commit)),
        ControlOutcome::Committed
    );
}

fn retain() -> Command {
    Command::Retain(stored::Retain { stream_id: ORDERS })
}

fn trimmed_outcome(first: u64) -> ControlOutcome {
    ControlOutcome::Trimmed {
        first: Offset::new(first),
    }
}

/// Returns the offsets in the garbage ranges, and the base offsets of the remaining chunks.
fn base_offsets(log: &TestLog) -> (Vec<u64>, Vec<u64>) {
    let stream = log.orders();
    let marked = stream
        .garbage
        .iter()
        .flat_map(|it| it.base_offset..it.next_offset)
        .collect();
    (
        marked,
        stream.chunks.iter().map(|item| item.base_offset).collect(),
    )
}

#[test]
fn chunks_expire_by_time_since_their_seal() {
    let mut log = log_with_hourly_chunks(StreamSettings {
        retention_ms: 2 * HOUR_MS,
        ..Default::default()
    });
    // Chunks 0 and 1 are 3 and 2 hours old.
    let applied = log.control(retain());
    assert_eq!(applied.control, Some(trimmed_outcome(2)));
    assert_eq!(
        applied.change,
        Some(StateChange::Trimmed {
            stream_id: id(ORDERS)
        })
    );
    assert_eq!(base_offsets(&log), (vec![0, 1], vec![2, 3]));
    let again = log.control(retain());
    assert_eq!(
        (again.control, again.change),
        (Some(trimmed_outcome(2)), None)
    );
    log.running_ms += HOUR_MS - 1;
    assert_eq!(log.command(retain()), trimmed_outcome(2));
    log.running_ms += 1;
    assert_eq!(log.command(retain()), trimmed_outcome(3));
    // A live record is retained regardless of its age, because it is not shipped yet.
    log.running_ms += 9 * HOUR_MS;
    assert_eq!(log.command(retain()), trimmed_outcome(4));
    assert_eq!(log.offsets(ORDERS), (4, 4, 5));
    assert_eq!(base_offsets(&log), (vec![0, 1, 2, 3], vec![]));
}

#[test]
fn closed_stream_retains_everything_until_reopened() {
    let mut log = log_with_hourly_chunks(StreamSettings {
        retention_ms: 2 * HOUR_MS,
        ..Default::default()
    });
    log.command(set_closed(ORDERS, true));
    assert_eq!(log.command(retain()), trimmed_outcome(0));
    log.command(set_closed(ORDERS, false));
    assert_eq!(log.command(retain()), trimmed_outcome(2));
}

#[test]
fn size_limit_drops_oldest_chunks_first() {
    for (retention_bytes, first) in [(0, 0), (1, 3), (100, 3), (101, 2), (300, 1), (301, 0)] {
        let mut log = log_with_hourly_chunks(StreamSettings {
            retention_bytes,
            ..Default::default()
        });
        assert_eq!(
            log.command(retain()),
            trimmed_outcome(first),
            "{retention_bytes} bytes"
        );
    }
}

#[test]
fn trim_marks_chunks_entirely_below_first_offset() {
    let mut log = log_with_hourly_chunks(StreamSettings::default());
    assert_eq!(log.command(retain()), trimmed_outcome(0));
    log.command(trim(ORDERS, 2));
    assert_eq!(base_offsets(&log), (vec![0, 1], vec![2, 3]));
    let marked_at = (log.state.applied().unwrap().index, log.running_ms);
    let stream = log.orders();
    assert_eq!(
        (stream.garbage[0].index, stream.garbage[0].marked_ms),
        marked_at
    );
    assert_eq!(stream.chunks.total_len(), 200);
    // A chunk that is shipped after the trim is marked too.
    log.command(trim(ORDERS, 5));
    assert_eq!(base_offsets(&log), (vec![0, 1, 2, 3], vec![]));
    ship(&mut log, 4);
    assert_eq!(base_offsets(&log), (vec![0, 1, 2, 3, 4], vec![]));
    assert_eq!(log.offsets(ORDERS), (5, 5, 5));
    assert_eq!(State::decode(&log.state.encode()).unwrap(), log.state);
}

#[test]
fn wall_clock_jump_expires_no_record() {
    let mut log = log_with_hourly_chunks(StreamSettings {
        retention_ms: 4 * HOUR_MS,
        ..Default::default()
    });
    for ahead_ms in [8 * HOUR_MS, 20 * 365 * 24 * HOUR_MS] {
        log.time_ms += ahead_ms;
        assert_eq!(log.command(retain()), trimmed_outcome(0), "within a term");
        log.term += 1;
        log.time_ms += ahead_ms;
        assert_eq!(
            log.command(retain()),
            trimmed_outcome(0),
            "at the start of a term"
        );
    }
    // Chunk 0 is 3 hours old.
    log.running_ms += HOUR_MS - 1;
    assert_eq!(log.command(retain()), trimmed_outcome(0));
    log.running_ms += 1;
    assert_eq!(log.command(retain()), trimmed_outcome(1));
}

/// Returns `orders` of [`log_with_hourly_chunks`] with its first three chunks in a page.
fn log_with_page(settings: StreamSettings) -> (TestLog, Vec<stored::ChunkRef>) {
    let mut log = log_with_hourly_chunks(settings);
    let chunks: Vec<_> = log.orders().chunks.iter().cloned().collect();
    assert_eq!(
        log.command(replace(&log, page(&chunks[..3]), 0..0)),
        ControlOutcome::Committed
    );
    (log, chunks)
}

fn page(chunks: &[stored::ChunkRef]) -> Option<stored::PageRef> {
    stored::PageRef::default().with_chunks(chunks)
}

/// Returns the command that stores `page`, or else a chunk with the `merged` offsets.
fn replace(log: &TestLog, page: Option<stored::PageRef>, merged: std::ops::Range<u64>) -> Command {
    let base_offset = merged.start;
    let next_offset = merged.end;
    let chunk = stored::ChunkRef {
        base_offset,
        next_offset,
        ..Default::default()
    };
    Command::ChunksReplaced(stored::ChunksReplaced {
        stream_id: ORDERS,
        index_revision: log.orders().index_revision,
        intent: log.state.applied().unwrap().index,
        chunks: page.is_none().then_some(chunk).into_iter().collect(),
        page,
        merged_base_offset: base_offset,
        merged_next_offset: next_offset,
        ..Default::default()
    })
}

fn garbage(log: &TestLog) -> Vec<(u64, u64, bool)> {
    log.orders()
        .garbage
        .iter()
        .map(|it| (it.base_offset, it.next_offset, it.trimmed))
        .collect()
}

#[test]
fn page_replaces_references_and_then_an_older_page() {
    let (mut log, chunks) = log_with_page(StreamSettings::default());
    let sizes = |log: &TestLog| {
        let stream = log.orders();
        (
            stream.chunk_count(),
            stream.chunk_bytes(),
            log.state.unpaged_chunk_count(),
        )
    };
    assert_eq!((sizes(&log), garbage(&log)), ((4, 400, 1), vec![]));
    for (page, merged) in [
        (page(&chunks[1..]), 0..0),
        (page(&chunks[..2]), 0..0),
        (None, 0..4),
    ] {
        assert_eq!(
            log.apply_refused(replace(&log, page, merged)),
            ControlRefusal::IndexChanged
        );
    }
    log.command(replace(&log, page(&chunks), 0..0));
    assert_eq!(
        (sizes(&log), garbage(&log)),
        ((4, 400, 0), vec![(2, 3, false)])
    );
    assert_eq!(State::decode(&log.state.encode()).unwrap(), log.state);
}

#[test]
fn merge_is_refused_after_a_trim_or_another_change() {
    let before = log_with_hourly_chunks(StreamSettings::default());
    let merge = replace(&before, None, 1..3);
    let index = before.state.applied().unwrap().index;
    let snapshot = stored::SnapshotDescriptor {
        index,
        complete_at: index,
        sha256: vec![0; 32].into(),
        membership: Some(stored::Membership::default()),
        ..Default::default()
    };
    let published = Command::SnapshotPublished(stored::SnapshotPublished {
        snapshot: Some(snapshot),
        released_indexes: Vec::new(),
    });
    for first in [trim(ORDERS, 2), replace(&before, None, 1..3), published] {
        let mut log = before.clone();
        assert_eq!(log.control(first).command_result(), Ok(()));
        assert_eq!(
            log.apply_refused(merge.clone()),
            ControlRefusal::IndexChanged
        );
    }
    let mut log = before;
    log.command(trim(ORDERS, 1));
    assert_eq!(log.command(merge), ControlOutcome::Committed);
    assert_eq!(garbage(&log), [(0, 1, true), (1, 3, false)]);
    // The merged chunk stays, but a part of it is trimmed now.
    log.command(trim(ORDERS, 2));
    assert_eq!(
        log.apply_refused(replace(&log, None, 1..4)),
        ControlRefusal::IndexChanged
    );
}

#[test]
fn part_of_a_page_is_trimmed_only_if_it_has_expired() {
    let settings = StreamSettings {
        retention_ms: 3 * HOUR_MS,
        ..Default::default()
    };
    let (mut log, chunks) = log_with_page(settings);
    let cut = |at: usize| {
        let page = page(&chunks[at..3]);
        let sealed_running_ms = chunks[at - 1].sealed_running_ms;
        Command::PageTrimmed(stored::PageTrimmed {
            stream_id: ORDERS,
            page,
            sealed_running_ms,
        })
    };
    let is_due = |log: &TestLog| log.orders().page_to_trim(log.running_ms).is_some();
    assert_eq!(
        (log.command(retain()), is_due(&log)),
        (trimmed_outcome(0), true)
    );
    assert_eq!(log.apply_refused(cut(2)), ControlRefusal::IndexChanged);
    assert_eq!(
        (log.command(cut(1)), is_due(&log)),
        (trimmed_outcome(1), false)
    );
    assert_eq!(log.apply_refused(cut(1)), ControlRefusal::IndexChanged);
    log.command(trim(ORDERS, 2));
    assert!(is_due(&log));
    assert_eq!(
        (log.command(cut(2)), log.orders().chunk_bytes()),
        (trimmed_outcome(2), 200)
    );
    log.running_ms += 2 * HOUR_MS;
    assert_eq!(
        (log.command(retain()), log.orders().pages.len()),
        (trimmed_outcome(3), 0)
    );
    assert_eq!(garbage(&log), [(0, 1, true), (1, 3, true)]);
}

#[test]
fn deletion_advances_only_the_range_that_it_names() {
    let mut log = log_with_hourly_chunks(StreamSettings::default());
    log.command(trim(ORDERS, 2));
    log.command(trim(ORDERS, 3));
    let [older, newer] = [0, 1].map(|at| log.orders().garbage[at].index);
    let deleted = |index, next_offset| {
        let stream_id = ORDERS;
        Command::GarbageDeleted(stored::GarbageDeleted {
            stream_id,
            trimmed: true,
            index,
            next_offset,
        })
    };
    log.command(trim(ORDERS, 4));
    assert_eq!(
        log.control(deleted(newer, 3)).change,
        None,
        "the range has grown since"
    );
    log.command(deleted(older, 1));
    assert_eq!(garbage(&log), [(1, 2, true), (2, 4, true)]);
    log.command(deleted(older, 2));
    assert_eq!(garbage(&log), [(2, 4, true)]);
}
