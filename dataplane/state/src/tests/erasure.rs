//! Tests of erasures. The records of `orders` have the key `[offset % 10]`, in chunks of ten.

use pyramid_protocol::limits::{
    COMPLETED_ERASURES_MAX, ERASURE_REASON_BYTES_MAX, ERASURE_SELECTORS_MAX, PENDING_ERASURES_MAX,
};
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{self as stored, OffsetRange};
use pyramid_protocol::pb::v1::Record;
use pyramid_protocol::{Batch, Offset, Records};

use crate::fixture::{
    ORDERS, START_MS, TestLog, commit, delete, epoch, id, key_stored, op, seal, trim,
};
use crate::shared_tree::VISITS;
use crate::size::ERASURE_RULE_BYTES;
use crate::{ControlOutcome, ControlRefusal, Erasures, State};

/// Applies a command that must succeed, and checks that the result survives a snapshot.
#[track_caller]
fn accept(log: &mut TestLog, command: Command) {
    log.control(command).command_result().unwrap();
    let decoded = State::decode(&log.state.encode()).unwrap();
    assert_eq!(
        decoded.stream(id(ORDERS)).unwrap().erasures,
        log.orders().erasures
    );
    assert!(decoded.erasing_streams().eq(log.state.erasing_streams()));
    assert_eq!(decoded.scrub_index(), log.state.scrub_index());
    assert_eq!(decoded.memory_bytes(), log.state.memory_bytes());
}

#[track_caller]
fn assert_invalid(log: &mut TestLog, command: Command) {
    let refusal = log.apply_refused(command);
    assert!(
        matches!(refusal, ControlRefusal::Invalid { .. }),
        "{refusal:?}"
    );
}

fn three_chunks() -> TestLog {
    let mut log = TestLog::with_orders(0);
    accept(&mut log, key_stored(ORDERS, 1));
    for base in [0, 10, 20] {
        log.appended(op(ORDERS, 10));
        let intent = log.next_id().index;
        accept(&mut log, seal(ORDERS, base, base + 10));
        accept(
            &mut log,
            Command::ChunkCommitted(commit(intent, base, base + 10, (0, 0))),
        );
    }
    log
}

fn request(next_offset: u64, keys: &[u8], ranges: &[(u64, u64)]) -> stored::Erase {
    let range = |&(base_offset, next_offset): &(u64, u64)| OffsetRange {
        base_offset,
        next_offset,
    };
    stored::Erase {
        stream_id: ORDERS,
        next_offset,
        key_digests: keys.iter().map(|key| vec![*key; 16].into()).collect(),
        ranges: ranges.iter().map(range).collect(),
        ..Default::default()
    }
}

fn erase(next_offset: u64, keys: &[u8], ranges: &[(u64, u64)]) -> Command {
    Command::Erase(request(next_offset, keys, ranges))
}

fn start() -> Command {
    Command::StartErasurePass(stored::StartErasurePass { stream_id: ORDERS })
}

fn scanned(revision: u64, next_offset: u64) -> Command {
    Command::ErasureScanned(stored::ErasureScanned {
        stream_id: ORDERS,
        revision,
        next_offset,
    })
}

fn completed(revision: u64) -> Command {
    Command::ErasureCompleted(stored::ErasureCompleted {
        stream_id: ORDERS,
        revision,
        bucket_keeps_versions: false,
    })
}

fn drop_rules() -> Command {
    Command::DropErasureRules(stored::DropErasureRules { stream_id: ORDERS })
}

/// Reports that the oldest garbage is deleted.
fn garbage_deleted(log: &TestLog) -> Command {
    let range = log.orders().garbage[0];
    Command::GarbageDeleted(stored::GarbageDeleted {
        stream_id: ORDERS,
        trimmed: range.trimmed,
        index: range.index,
        next_offset: range.next_offset,
    })
}

fn run_pass(log: &mut TestLog) {
    accept(log, start());
    let revision = erasures(log).revision;
    accept(log, scanned(revision, 30));
    accept(log, completed(revision));
}

/// Replaces the second chunk.
fn replacement(log: &TestLog) -> stored::ChunksReplaced {
    stored::ChunksReplaced {
        stream_id: ORDERS,
        index_revision: log.orders().index_revision,
        chunks: commit(1, 10, 20, (0, 0)).chunk.into_iter().collect(),
        ..Default::default()
    }
}

fn repair(log: &mut TestLog) {
    let command = stored::ChunksReplaced {
        is_repair: true,
        ..replacement(log)
    };
    accept(log, Command::ChunksReplaced(command));
}

fn erasures(log: &TestLog) -> &Erasures {
    log.orders().erasures.as_deref().unwrap()
}

fn first_50_records() -> Batch {
    let record = |at: u8| Record {
        key: vec![at % 10].into(),
        value: "v".into(),
        ..Record::default()
    };
    let records: Vec<_> = (0..50).map(record).collect();
    Batch::new(Offset::START, 0, &Records::encode(&records).unwrap())
}

/// Returns the number of records that a search for the first requests counts for each of them.
fn counts(log: &TestLog, request_count: u64) -> Vec<(u64, u64)> {
    let mut search = erasures(log).rules.search(&(0..50), request_count);
    let batch = first_50_records();
    search.erase(&batch, |key| [key[0]; 16]).unwrap();
    search.into_counts().into_iter().collect()
}

/// Commits a rewrite that has erased this many records of each request.
fn rewrite(log: &mut TestLog, counts: &[(u64, u64)]) {
    let count = |&(request, records): &(u64, u64)| stored::ErasedCount { request, records };
    let command = stored::ChunksReplaced {
        is_erasure: true,
        erased: counts.iter().map(count).collect(),
        ..replacement(log)
    };
    accept(log, Command::ChunksReplaced(command));
}

fn erased_records(log: &TestLog) -> Vec<Option<u64>> {
    let receipts = erasures(log).receipts();
    receipts.map(|it| it.erased_records).collect()
}

/// Returns which of the first 50 offsets the rules select.
fn erased(log: &TestLog) -> Vec<u64> {
    let batch = first_50_records();
    let rules = &erasures(log).rules;
    let after = rules.erase(&batch, |key| [key[0]; 16]).unwrap();
    let records = after.unwrap_or(batch).iter().map(Result::unwrap);
    records
        .filter(|(_, it)| it.erased)
        .map(|(at, _)| at.get())
        .collect()
}

fn hidden(log: &TestLog) -> [bool; 3] {
    [0..10, 10..20, 20..30].map(|chunk| log.orders().has_hidden_records(&chunk))
}

#[test]
fn each_key_is_erased_only_below_its_own_end() {
    let mut log = three_chunks();
    accept(&mut log, erase(22, &[1, 2], &[(5, 7)]));
    accept(&mut log, start());
    accept(&mut log, erase(30, &[9], &[(6, 8)]));
    accept(&mut log, erase(10, &[9], &[]));
    assert_eq!(erased(&log), [1, 2, 5, 6, 7, 9, 11, 12, 19, 21, 29]);
}

#[test]
fn pass_completes_only_the_requests_before_its_start() {
    let mut log = three_chunks();
    assert_eq!(log.apply_refused(start()), ControlRefusal::IndexChanged);
    accept(&mut log, erase(30, &[], &[(9, 10), (20, 21)]));
    assert_eq!(hidden(&log), [true, false, true]);
    accept(&mut log, erase(30, &[1], &[]));
    accept(&mut log, start());
    accept(&mut log, scanned(1, 20));
    accept(&mut log, erase(30, &[], &[(3, 4)]));
    assert_eq!(hidden(&log), [true, false, true]);
    assert_eq!(log.apply_refused(start()), ControlRefusal::IndexChanged);
    assert_eq!(
        log.apply_refused(completed(1)),
        ControlRefusal::IndexChanged
    );
    assert_invalid(&mut log, scanned(1, 31));

    let index = log.next_id().index;
    accept(&mut log, scanned(1, 30));
    assert_eq!(log.state.scrub_index(), Some(index));
    accept(&mut log, completed(1));
    let times: Vec<_> = erasures(&log)
        .receipts()
        .map(|it| it.completed_time_ms)
        .collect();
    assert_eq!(times, [Some(START_MS), Some(START_MS), None]);
    assert_eq!(hidden(&log), [true, false, false]);
    run_pass(&mut log);
    assert_eq!(log.state.erasing_streams().count(), 0);
}

#[test]
fn repair_has_its_offsets_searched_again() {
    let mut log = three_chunks();
    accept(&mut log, erase(30, &[1], &[]));
    accept(&mut log, start());
    accept(&mut log, scanned(1, 30));
    repair(&mut log);
    assert_eq!(log.state.scrub_index(), None);
    for stale in [scanned(1, 30), completed(1)] {
        assert_eq!(log.apply_refused(stale), ControlRefusal::IndexChanged);
    }
    assert_eq!(hidden(&log), [false, true, false]);
    accept(&mut log, start());
    accept(&mut log, scanned(2, 20));
    accept(&mut log, completed(2));
    assert_eq!(hidden(&log), [false; 3]);

    repair(&mut log);
    assert_eq!(hidden(&log), [false, true, false]);
    assert_eq!(log.state.erasing_streams().count(), 1);
}

#[test]
fn scan_with_a_repair_completes_no_request() {
    let mut log = three_chunks();
    accept(&mut log, erase(30, &[1], &[]));
    accept(&mut log, start());
    accept(&mut log, scanned(1, 20));
    repair(&mut log);
    accept(&mut log, scanned(1, 30));
    assert_eq!(hidden(&log), [false, true, false]);
    assert_eq!(
        log.apply_refused(completed(1)),
        ControlRefusal::IndexChanged
    );
    run_pass(&mut log);
    assert!(!log.orders().is_erasing());
}

#[test]
fn later_scans_neither_wait_for_the_oldest_pass_nor_delay_it() {
    let mut log = three_chunks();
    let mut oldest_index = None;
    for key in 1..=4 {
        accept(&mut log, erase(30, &[key], &[]));
        accept(&mut log, start());
        oldest_index.get_or_insert(log.next_id().index);
        accept(&mut log, scanned(key.into(), 30));
        assert_eq!(hidden(&log), [false; 3]);
        assert_eq!(log.state.scrub_index(), oldest_index);
    }
    assert_eq!(
        log.apply_refused(completed(4)),
        ControlRefusal::IndexChanged
    );
    for (revision, pending_count) in [(1, 3), (4, 0)] {
        accept(&mut log, completed(revision));
        assert_eq!(erasures(&log).pending_count(), pending_count);
    }
}

#[test]
fn record_counts_for_the_oldest_request_that_selects_it() {
    let mut log = three_chunks();
    accept(&mut log, erase(12, &[1], &[(4, 6)]));
    accept(&mut log, erase(30, &[1, 5], &[]));
    accept(&mut log, erase(30, &[], &[(0, 16), (10, 18)]));
    accept(&mut log, erase(30, &[1], &[(2, 3)]));
    assert_eq!(counts(&log, 2), [(1, 4), (2, 3)]);
    assert_eq!(counts(&log, u64::MAX), [(1, 4), (2, 3), (3, 13)]);
    assert_eq!(erased(&log).len(), 4 + 3 + 13);
}

#[test]
fn count_is_the_sum_of_the_rewrites_unless_a_repair_voids_it() {
    let mut log = three_chunks();
    accept(&mut log, erase(30, &[1], &[]));
    accept(&mut log, erase(30, &[2], &[]));
    rewrite(&mut log, &[(1, 2)]);
    rewrite(&mut log, &[(1, 3)]);
    run_pass(&mut log);
    accept(&mut log, erase(30, &[3], &[]));
    repair(&mut log);
    accept(&mut log, erase(30, &[4], &[]));
    rewrite(&mut log, &[(1, 1), (3, 1), (4, 7)]);
    run_pass(&mut log);
    assert_eq!(erased_records(&log), [Some(5), Some(0), None, Some(7)]);
}

#[test]
fn only_the_same_request_is_a_repetition() {
    let mut log = three_chunks();
    accept(&mut log, erase(30, &[1], &[]));
    let id = log.next_id().index;
    accept(&mut log, erase(30, &[2], &[]));
    let of_another = stored::Erase {
        requester: "another".into(),
        ..request(30, &[2], &[])
    };
    let commands = [request(30, &[2], &[]), request(30, &[1], &[]), of_another];
    let repeated = commands.map(|it| erasures(&log).repeated_by(&it));
    assert_eq!(repeated, [Some(id), None, None]);
    assert_eq!(erasures(&log).newest_id(), id);
}

/// Returns a stream with this many pending requests, each for 100 keys and 100 ranges of its own.
fn with_requests(count: u64) -> TestLog {
    let mut log = TestLog::with_orders(0);
    for number in 0..count {
        log.appended(op(ORDERS, 200));
        let base = number * 200;
        let ranges: Vec<_> = (0..100)
            .map(|it| (base + 2 * it, base + 2 * it + 1))
            .collect();
        let digest = |it: u64| u128::from(base + it).to_le_bytes().to_vec().into();
        let erase = stored::Erase {
            key_digests: (0..100).map(digest).collect(),
            ..request(base + 200, &[], &ranges)
        };
        log.control(Command::Erase(erase)).command_result().unwrap();
    }
    log
}

#[test]
fn work_grows_at_most_with_the_logarithm_of_the_rules() {
    let visits = |request_count| {
        let mut log = with_requests(request_count);
        let end = request_count * 200;
        let before = VISITS.get();
        // The range covers all earlier ones.
        let command = request(end, &[1, 100, 200], &[(0, end)]);
        assert_eq!(erasures(&log).repeated_by(&command), None);
        assert!(erasures(&log).unscanned_count() > 0);
        for command in [Command::Erase(command), start(), scanned(1, 0)] {
            log.control(command).command_result().unwrap();
        }
        assert!(log.orders().has_hidden_records(&(end - 1..end)));
        assert_eq!(erased(&log).len(), 50);
        VISITS.get() - before
    };
    // A visit to all keys or ranges of the larger stream would add 320 or more.
    let [small, large] = [2, 100].map(visits);
    assert!(large <= 2 * small && small < 250, "{small}, {large}");
}

#[test]
fn restored_chunk_of_an_accepted_loss_is_searched() {
    let checked = |lost| {
        Command::LossesChecked(stored::LossesChecked {
            stream_id: ORDERS,
            base_offset: 0,
            next_offset: 30,
            lost,
        })
    };
    let loss = stored::LostRange {
        base_offset: 10,
        next_offset: 20,
        accepted: false,
    };
    let mut log = three_chunks();
    accept(&mut log, checked(vec![loss]));
    accept(
        &mut log,
        Command::AcceptLoss(stored::AcceptLoss {
            stream_id: ORDERS,
            lost_records: 10,
        }),
    );
    accept(&mut log, erase(30, &[1], &[]));
    run_pass(&mut log);
    for (lost, is_erasing) in [(vec![loss], false), (Vec::new(), true)] {
        accept(&mut log, checked(lost));
        assert_eq!(hidden(&log), [false, true, false]);
        assert_eq!(log.orders().is_erasing(), is_erasing);
    }
}

#[test]
fn partly_trimmed_chunk_is_hidden_and_can_be_rewritten() {
    let mut log = three_chunks();
    accept(&mut log, trim(ORDERS, 10));
    assert_eq!(hidden(&log), [true, false, false]);
    accept(&mut log, trim(ORDERS, 11));
    assert_eq!(hidden(&log), [true, true, false]);
    let [merge, rewrite] = [false, true].map(|is_erasure| {
        Command::ChunksReplaced(stored::ChunksReplaced {
            merged_base_offset: 10,
            merged_next_offset: 20,
            is_erasure,
            ..replacement(&log)
        })
    });
    assert_eq!(log.apply_refused(merge), ControlRefusal::IndexChanged);
    accept(&mut log, rewrite);
    assert!(log.orders().garbage_index(Offset::new(10)).is_some());
}

#[test]
fn rules_go_once_their_chunks_are_deleted() {
    let mut log = three_chunks();
    accept(&mut log, erase(10, &[1], &[(3, 10)]));
    accept(&mut log, erase(11, &[2], &[(9, 11)]));
    accept(&mut log, trim(ORDERS, 15));
    run_pass(&mut log);
    assert_eq!(
        log.apply_refused(drop_rules()),
        ControlRefusal::IndexChanged
    );
    let deleted = garbage_deleted(&log);
    accept(&mut log, deleted);
    assert_eq!(log.state.erasing_streams().count(), 1);
    let bytes = log.state.memory_bytes();
    assert!(!erasures(&log).has_forgotten_rules());
    accept(&mut log, drop_rules());
    assert!(erasures(&log).has_forgotten_rules());
    assert_eq!(erased(&log), [2, 9, 10]);
    assert_eq!(log.state.memory_bytes(), bytes - 2 * ERASURE_RULE_BYTES);
    assert_eq!(log.state.erasing_streams().count(), 0);
}

#[test]
fn rule_that_ends_at_zero_is_forgotten_once_complete() {
    let mut log = three_chunks();
    accept(&mut log, erase(0, &[1], &[]));
    assert!(!erasures(&log).has_forgotten_rules());
    run_pass(&mut log);
    accept(&mut log, drop_rules());
    assert!(erasures(&log).has_forgotten_rules());
}

#[test]
fn rules_outlast_their_request_and_go_in_bounded_steps() {
    let mut log = three_chunks();
    accept(&mut log, trim(ORDERS, 30));
    let deleted = garbage_deleted(&log);
    accept(&mut log, deleted);
    let digest = |it: usize| (it as u128).to_le_bytes().to_vec().into();
    let full = stored::Erase {
        key_digests: (0..ERASURE_SELECTORS_MAX).map(digest).collect(),
        ..request(30, &[], &[])
    };
    accept(&mut log, Command::Erase(full));
    accept(&mut log, erase(30, &[], &[(29, 30)]));
    assert_eq!(
        log.apply_refused(drop_rules()),
        ControlRefusal::IndexChanged
    );
    run_pass(&mut log);
    for left in [1, 0] {
        accept(&mut log, drop_rules());
        assert_eq!(erasures(&log).rules.count(), left);
    }
}

#[test]
fn adopted_receipt_keeps_its_fields_and_invents_no_count() {
    let mut log = three_chunks();
    let mut newest = log.clone();
    let first = stored::Erase {
        requester: "privacy".into(),
        bucket_keeps_versions: true,
        ..request(30, &[1], &[])
    };
    accept(&mut newest, Command::Erase(first));
    rewrite(&mut newest, &[(1, 3)]);
    run_pass(&mut newest);
    accept(&mut newest, erase(30, &[2], &[]));
    log.state.adopt_erasures(&newest.state);
    rewrite(&mut log, &[(2, 6)]);
    run_pass(&mut log);
    assert_eq!(erased_records(&log), [Some(3), None]);
    let first = erasures(&log).receipts().next().unwrap();
    assert!(first.requester == "privacy" && first.bucket_keeps_versions);
}

#[test]
fn recovery_adopts_erasures_only_for_shared_records() {
    let earlier = three_chunks();
    let mut newest = earlier.clone();
    newest.appended(op(ORDERS, 20));
    accept(&mut newest, erase(50, &[1], &[(29, 35)]));
    let mut successor = earlier.clone();
    successor.start_epoch(epoch(1));
    successor.appended(op(ORDERS, 20));
    assert_invalid(&mut successor, erase(50, &[1], &[]));
    for mut log in [earlier, successor] {
        assert_eq!(log.state.adopt_erasures(&newest.state), [id(ORDERS)]);
        assert!(log.state.adopt_erasures(&newest.state).is_empty());
        assert_eq!(erased(&log), [1, 11, 21, 29]);
        assert_eq!(hidden(&log), [true; 3]);
        assert_eq!(erasures(&log).pending_count(), 1);
        assert_eq!(erasures(&log).newest_id(), erasures(&newest).newest_id());
    }
}

#[test]
fn request_is_checked_at_each_limit() {
    let mut log = three_chunks();
    let with_reason = |len| {
        Command::Erase(stored::Erase {
            reason: "r".repeat(len),
            ..request(30, &[1], &[])
        })
    };
    accept(&mut log, with_reason(ERASURE_REASON_BYTES_MAX));
    accept(&mut log, erase(30, &[1; ERASURE_SELECTORS_MAX], &[]));
    accept(&mut log, erase(30, &[], &[(29, 30)]));
    for command in [
        with_reason(ERASURE_REASON_BYTES_MAX + 1),
        erase(30, &[1; ERASURE_SELECTORS_MAX], &[(0, 1)]),
        erase(30, &[], &[]),
        erase(29, &[], &[(29, 30)]),
        erase(30, &[], &[(5, 5)]),
    ] {
        assert_invalid(&mut log, command);
    }
    let next = Offset::new(30);
    assert_eq!(
        log.apply_refused(erase(31, &[1], &[])),
        ControlRefusal::BeyondNext { next }
    );
}

#[test]
fn receipts_are_limited_but_their_rules_stay() {
    let mut log = three_chunks();
    accept(&mut log, erase(10, &[2], &[]));
    for _ in 1..PENDING_ERASURES_MAX {
        let id = log.next_id().index;
        assert_eq!(
            log.command(erase(10, &[1], &[])),
            ControlOutcome::Erased { id }
        );
    }
    assert_eq!(
        log.apply_refused(erase(10, &[1], &[])),
        ControlRefusal::TooManyErasures
    );
    run_pass(&mut log);
    assert_eq!(erasures(&log).receipts().count(), COMPLETED_ERASURES_MAX);
    assert_eq!(erased(&log), [1, 2]);
}

#[test]
fn erasures_are_charged_until_their_stream_is_deleted() {
    let mut log = three_chunks();
    let command = Command::Erase(stored::Erase {
        requester: "privacy".into(),
        ..request(30, &[1, 2], &[(3, 4)])
    });
    let tenant = log.state.growth_tenant(&command).unwrap();
    let expected = log.state.tenant_bytes(&tenant) + log.state.growth_bytes(&command);
    accept(&mut log, command);
    assert_eq!(log.state.tenant_bytes(&tenant), expected);
    log.command(delete(ORDERS));
    assert_eq!(log.state.tenant_bytes(&tenant), 0);
}

#[test]
fn image_with_inconsistent_erasures_is_refused() {
    let mut log = three_chunks();
    accept(&mut log, erase(30, &[1], &[(3, 4), (6, 7)]));
    accept(&mut log, start());
    let damages: [fn(&mut stored::Erasures); 3] = [
        |it| it.receipts.push(it.receipts[0].clone()),
        |it| it.keys.truncate(31),
        |it| it.ranges = [&it.ranges[24..], &it.ranges[..24]].concat().into(),
    ];
    for damage in damages {
        let mut image = log.state.to_image();
        damage(image.streams[0].erasures.as_mut().unwrap());
        assert!(State::from_image(image).is_err());
    }
}

#[test]
fn repetition_with_the_same_end_names_its_key_again() {
    let mut log = three_chunks();
    let first = request(30, &[1], &[]);
    let digest = first.key_digests[0].as_ref().try_into().unwrap();
    let rules = |log: &TestLog| log.orders().erasures.as_ref().unwrap().rules.clone();
    accept(&mut log, Command::Erase(first.clone()));
    let mut previous = digest;
    for number in 1..4 {
        assert!(rules(&log).has_key_after(digest, number - 1));
        assert!(!rules(&log).has_key_after(digest, number));
        let (next, last) = rules(&log).next_and_last_digest(digest, 30);
        assert_eq!(last, previous);
        previous = next;
        let repetition = stored::Erase {
            key_digests: vec![next.to_vec().into()],
            ..first.clone()
        };
        accept(&mut log, Command::Erase(repetition));
    }
    assert_eq!(rules(&log).next_and_last_digest(digest, 31).0, digest);
    assert!(!rules(&log).has_range_after(0));
}
