use bytes::Bytes;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::{StreamPermissions, StreamSettings};
use pyramid_protocol::{Offset, StreamName};
use stored::command::Command;

use crate::entry::{TEST_FEATURE_LEVEL, TEST_RESERVED_NAME};
use crate::fixture::*;
use crate::{
    AppendOutcome, AppendRefusal, ControlOutcome, ControlRefusal, DeletingStream, FIRST_DIGEST,
    Incarnation, State, StateChange,
};

fn assert_invalid(log: &mut TestLog, command: Command) {
    let shown = format!("{command:?}");
    let refused = log.apply_refused(command);
    assert!(
        matches!(refused, ControlRefusal::Invalid { .. }),
        "{shown}: {refused:?}"
    );
}

fn name(name: &str) -> StreamName {
    name.parse().unwrap()
}

#[test]
fn commands_before_bootstrap_are_refused() {
    let mut log = TestLog::empty();
    assert_eq!(
        log.apply_refused(create("orders", ORDERS)),
        ControlRefusal::NotBootstrapped
    );
    for len in [0, 15, 17] {
        let cluster_id = vec![7; len].into();
        assert_invalid(
            &mut log,
            Command::Bootstrap(stored::Bootstrap {
                cluster_id,
                feature_level: 0,
            }),
        );
    }
    let applied = log.control(bootstrap(7));
    assert_eq!(applied.control, Some(ControlOutcome::Bootstrapped));
    assert_eq!(applied.change, Some(StateChange::Cluster));
    assert_eq!(log.state.cluster_id(), Some([7; 16]));
    let again = log.control(bootstrap(7));
    assert_eq!(
        (again.control, again.change),
        (Some(ControlOutcome::Bootstrapped), None)
    );
    assert_eq!(
        log.apply_refused(bootstrap(8)),
        ControlRefusal::ClusterMismatch
    );
    assert_eq!((log.state.epoch(), log.state.feature_level()), (0, 1));
}

#[test]
fn new_stream_is_empty_and_open() {
    let mut log = TestLog::bootstrapped();
    let command = Command::CreateStream(stored::CreateStream {
        object: object(3),
        name: "orders".into(),
        stream_id: ORDERS,
        settings: Some(StreamSettings {
            chunk_bytes: 5,
            chunk_age_ms: 6,
            ..Default::default()
        }),
        permissions: Some(StreamPermissions {
            appenders: vec!["a".into()],
            ..StreamPermissions::default()
        }),
        wrapped_key: wrapped_key(40),
    });
    let applied = log.control(command);
    assert_eq!(applied.control, Some(ControlOutcome::Created));
    let stream_id = id(ORDERS);
    let stream_name = name("orders");
    let created = StateChange::StreamCreated {
        stream_id,
        name: stream_name.clone(),
    };
    assert_eq!(applied.change, Some(created));
    let stream = log.state.stream_by_name(&stream_name).unwrap();
    assert_eq!(stream, log.state.stream(stream_id).unwrap());
    assert_eq!(
        (stream.id, &stream.name, stream.closed, stream.revision),
        (stream_id, &stream_name, false, 1)
    );
    assert_eq!(log.offsets(ORDERS), (0, 0, 0));
    assert_eq!(stream.object, object(3).unwrap());
    assert_eq!(
        stream.settings,
        StreamSettings {
            chunk_bytes: 5,
            chunk_age_ms: 6,
            ..Default::default()
        }
    );
    assert_eq!(stream.permissions.appenders, ["a"]);
    assert_eq!(
        (stream.key_object_r, stream.last_digest),
        (None, FIRST_DIGEST)
    );
}

#[test]
fn names_are_unique_and_ids_are_never_reused() {
    let mut log = TestLog::with_orders(1);
    let taken = ControlRefusal::NameTaken {
        stream_id: id(ORDERS),
    };
    assert_eq!(log.apply_refused(create("orders", 12)), taken);
    assert_eq!(
        log.apply_refused(create("second", ORDERS)),
        ControlRefusal::IdUsed
    );
    assert!(!log.state.is_id_used(id(12)));
    let applied = log.control(delete(ORDERS));
    let deleted = StateChange::StreamDeleted {
        stream_id: id(ORDERS),
        name: name("orders"),
    };
    assert_eq!(
        (applied.control, applied.change),
        (Some(ControlOutcome::Deleted), Some(deleted))
    );
    assert_eq!(log.apply_refused(delete(ORDERS)), ControlRefusal::NotFound);
    assert_eq!(log.state.stream_by_name(&name("orders")), None);
    assert!(log.state.is_id_used(id(ORDERS)));
    // The name can be reused, but the id cannot.
    assert_eq!(
        log.apply_refused(create("orders", ORDERS)),
        ControlRefusal::IdUsed
    );
    assert_eq!(log.command(create("orders", 12)), ControlOutcome::Created);
    assert_eq!((log.state.stream_count(), log.offsets(12)), (1, (0, 0, 0)));
}

#[test]
fn deletion_keeps_only_id_and_pending_objects() {
    let mut log = TestLog::with_orders(3);
    log.command(key_stored(ORDERS, 1));
    let intent = log.next_id().index;
    log.command(seal(ORDERS, 0, 3));
    log.command(Command::ChunkCommitted(commit(intent, 0, 3, (0, 1))));
    log.producer("p", 70);
    let at = log.next_id();
    let deleted_ms = 5_000;
    log.running_ms = deleted_ms;
    log.command(delete(ORDERS));
    let left = DeletingStream {
        index: at.index,
        deleted_ms,
        object_count: 2,
        had_uploads: true,
        next_offset: 3,
    };
    let image = log.state.to_image();
    let ids = stored::IdRange {
        first: ORDERS,
        last: ORDERS,
    };
    assert_eq!(
        (image.streams, image.deleted_stream_ids),
        (vec![], vec![ids])
    );
    assert_eq!(
        log.state.all_deleting().collect::<Vec<_>>(),
        [(id(ORDERS), &left)]
    );
    assert_eq!((log.live.len_bytes(), log.live.memory_bytes()), (0, 0));
}

#[test]
fn deletion_records_whether_uploads_started() {
    let deleted_after = |command: Option<Command>| {
        let mut log = TestLog::with_orders(3);
        command.map(|command| log.command(command));
        log.command(delete(ORDERS));
        let left = log.state.deleting(id(ORDERS)).unwrap();
        (left.object_count, left.had_uploads)
    };
    assert_eq!(deleted_after(None), (0, false));
    assert_eq!(deleted_after(Some(seal(ORDERS, 0, 3))), (0, true));
    assert_eq!(deleted_after(Some(key_stored(ORDERS, 1))), (1, true));
}

#[test]
fn recording_object_deletion_is_idempotent() {
    let done =
        |stream_id| Command::StreamObjectsDeleted(stored::StreamObjectsDeleted { stream_id });
    let mut log = TestLog::with_orders(1);
    log.command(create("second", 12));
    log.command(delete(12));
    assert_eq!(
        log.apply_refused(done(ORDERS)),
        ControlRefusal::StreamExists
    );
    for unknown in [0, 13] {
        assert_eq!(log.apply_refused(done(unknown)), ControlRefusal::NotFound);
    }
    assert!(
        log.state.deleting(id(12)).is_some(),
        "a refusal changes nothing"
    );
    let applied = log.control(done(12));
    let change = StateChange::ObjectsDeleted { stream_id: id(12) };
    assert_eq!(applied.change, Some(change));
    assert_eq!(log.state.deleting(id(12)), None);
    let again = log.control(done(12));
    assert_eq!(
        (again.control, again.change),
        (Some(ControlOutcome::ObjectsDeleted), None)
    );
    assert!(log.state.is_id_used(id(12)), "an id is never used again");
}

#[test]
fn invalid_stream_is_refused() {
    let mut log = TestLog::bootstrapped();
    for bad in [String::new(), "n".repeat(513), "a\nb".into()] {
        assert_invalid(&mut log, create(&bad, ORDERS));
    }
    for bad in [0, 1 << 53, u64::MAX] {
        assert_invalid(&mut log, create("orders", bad));
    }
    let with = |change: fn(&mut stored::CreateStream)| {
        let Command::CreateStream(mut command) = create("orders", ORDERS) else {
            panic!()
        };
        change(&mut command);
        Command::CreateStream(command)
    };
    assert_invalid(&mut log, with(|create| create.object = None));
    assert_invalid(
        &mut log,
        with(|create| create.object.as_mut().unwrap().uid = String::new()),
    );
    assert_invalid(
        &mut log,
        with(|create| create.object.as_mut().unwrap().uid = "u".repeat(257)),
    );
    assert_invalid(&mut log, with(|create| create.wrapped_key = None));
    assert_invalid(
        &mut log,
        with(|create| create.wrapped_key = wrapped_key(39)),
    );
    assert_invalid(
        &mut log,
        with(|create| create.wrapped_key = wrapped_key(41)),
    );
    log.command(create(&"n".repeat(512), (1 << 53) - 1));
    log.command(with(|create| {
        create.object.as_mut().unwrap().uid = "u".repeat(256);
    }));
    assert_eq!(log.state.stream_count(), 2);
}

fn put(uid: &str, generation: u64, chunk_bytes: u64) -> Command {
    Command::PutStream(stored::PutStream {
        object: Some(stored::ObjectRef {
            uid: uid.into(),
            generation,
            ..Default::default()
        }),
        stream_id: ORDERS,
        settings: Some(StreamSettings {
            chunk_bytes,
            chunk_age_ms: 0,
            ..Default::default()
        }),
        permissions: None,
        expected: None,
        opens_for_another: false,
    })
}

#[test]
fn conditional_put_refuses_changed_declaration() {
    let mut log = TestLog::with_orders(0);
    log.command(put("uid", 4, 44));
    let put_if = |uid: &str, generation, of_uid: &str, of_generation| {
        let Command::PutStream(mut command) = put(uid, generation, 0) else {
            panic!()
        };
        let expected = stored::ObjectRef {
            uid: of_uid.into(),
            generation: of_generation,
            ..Default::default()
        };
        command.expected = Some(expected);
        Command::PutStream(command)
    };
    for (uid, generation) in [("uid", 3), ("uid", 5), ("other", 4)] {
        let refused = log.apply_refused(put_if("uid", 5, uid, generation));
        assert_eq!(
            refused,
            ControlRefusal::DeclarationChanged,
            "{uid} {generation}"
        );
    }
    assert_eq!(log.orders().settings.chunk_bytes, 44);
    log.command(put_if("uid", 5, "uid", 4));
    // A second client that read the same declaration loses the race.
    assert_eq!(
        log.apply_refused(put_if("uid", 5, "uid", 4)),
        ControlRefusal::DeclarationChanged
    );
    assert_eq!(
        log.apply_refused(put_if("uid", 4, "uid", 5)),
        ControlRefusal::StaleGeneration { generation: 5 }
    );
}

#[test]
fn older_generation_of_same_object_is_refused() {
    let mut log = TestLog::with_orders(0);
    let chunk_bytes = |log: &TestLog| log.orders().settings.chunk_bytes;
    let applied = log.control(put("uid", 4, 44));
    let changed = StateChange::StreamChanged {
        stream_id: id(ORDERS),
    };
    assert_eq!(
        (applied.control, applied.change),
        (Some(ControlOutcome::StreamPut), Some(changed))
    );
    for generation in [0, 3] {
        let older = ControlRefusal::StaleGeneration { generation: 4 };
        assert_eq!(log.apply_refused(put("uid", generation, 33)), older);
    }
    assert_eq!(chunk_bytes(&log), 44);
    let same = log.control(put("uid", 4, 44));
    assert_eq!(
        (same.control, same.change),
        (Some(ControlOutcome::StreamPut), None)
    );
    log.command(put("uid", 5, 55));
    assert_eq!(chunk_bytes(&log), 55);
    // A different object has its own generations.
    log.command(put("other", 1, 11));
    assert_eq!(chunk_bytes(&log), 11);
    log.command(delete(ORDERS));
    assert_eq!(
        log.apply_refused(put("other", 2, 22)),
        ControlRefusal::NotFound
    );
}

#[test]
fn new_object_reopens_closed_stream() {
    let put = |uid: &str, generation, opens_for_another| {
        let Command::PutStream(put) = put(uid, generation, 5) else {
            panic!()
        };
        Command::PutStream(stored::PutStream {
            opens_for_another,
            ..put
        })
    };
    let mut log = TestLog::with_orders(1);
    let close = set_closed(ORDERS, true);
    let observed = |log: &TestLog| {
        let stream = log.orders();
        (stream.closed, stream.revision)
    };
    log.command(put("old", 1, true));
    assert_eq!(observed(&log), (false, 1), "the stream was already open");
    log.command(close);
    log.command(put("old", 2, true));
    log.command(put("another", 1, false));
    assert_eq!(observed(&log), (true, 2));
    log.command(put("third", 1, true));
    assert_eq!(observed(&log), (false, 3));
    log.command(put("fourth", 1, true));
    assert_eq!(observed(&log), (false, 3));
}

#[test]
fn revision_rises_on_close_and_on_reopen() {
    let mut log = TestLog::with_orders(0);
    for (closed, revision, changes) in [
        (false, 1, false),
        (true, 2, true),
        (true, 2, false),
        (false, 3, true),
    ] {
        let applied = log.control(set_closed(ORDERS, closed));
        assert_eq!(
            applied.control,
            Some(ControlOutcome::ClosedSet { revision })
        );
        assert_eq!(applied.change.is_some(), changes, "{revision}");
        assert_eq!(log.orders().closed, closed);
    }
    assert_eq!(
        log.apply_refused(set_closed(99, true)),
        ControlRefusal::NotFound
    );
    let mut log = log.recovered(|image| image.streams[0].revision = u32::MAX);
    assert_eq!(
        log.apply_refused(set_closed(ORDERS, true)),
        ControlRefusal::Overflow
    );
    assert_eq!(log.control(set_closed(ORDERS, false)).change, None);
}

#[test]
fn trim_never_moves_back_or_past_the_end() {
    let mut log = TestLog::with_orders(5);
    let trimmed = |first| ControlOutcome::Trimmed {
        first: Offset::new(first),
    };
    for (to, first) in [(0, 0), (3, 3), (3, 3), (2, 3), (0, 3), (5, 5)] {
        let moves = to > log.offsets(ORDERS).0;
        let applied = log.control(trim(ORDERS, to));
        assert_eq!(applied.control, Some(trimmed(first)), "trim to {to}");
        assert_eq!(applied.change.is_some(), moves, "trim to {to}");
    }
    let beyond = ControlRefusal::BeyondNext {
        next: Offset::new(5),
    };
    assert_eq!(log.apply_refused(trim(ORDERS, 6)), beyond);
    assert_eq!(log.apply_refused(trim(99, 0)), ControlRefusal::NotFound);
    assert_eq!(log.offsets(ORDERS), (5, 0, 5));
    // A trimmed record does not count as shipped.
    assert_eq!(log.live.live_bytes(id(ORDERS)), 50);
    assert_eq!(log.appended(op(ORDERS, 1)), 5);
}

#[test]
fn wal_budgets_are_kept_until_the_next_epoch() {
    let budgets = vec![stored::VoterBudget {
        node_id: 3,
        bytes: 100,
        lowered: true,
    }];
    let mut log = TestLog::bootstrapped();
    let set = Command::SetWalBudgets(stored::SetWalBudgets {
        budgets: budgets.clone(),
    });
    assert_eq!(log.command(set), ControlOutcome::WalBudgetsSet);
    assert_eq!(
        State::decode(&log.state.encode()).unwrap().wal_budgets(),
        budgets
    );
    log.start_epoch(epoch(1));
    assert!(log.state.wal_budgets().is_empty());
}

#[test]
fn feature_level_only_rises() {
    let level = |level| Command::SetFeatureLevel(stored::SetFeatureLevel { level });
    let mut log = TestLog::bootstrapped();
    let same = log.control(level(1));
    assert_eq!(
        (same.control, same.change),
        (Some(ControlOutcome::FeatureLevelSet), None)
    );
    assert_eq!(
        log.apply_refused(level(0)),
        ControlRefusal::FeatureLevelDowngrade { level: 1 }
    );
    let raised = log.control(level(2));
    let done = (
        Some(ControlOutcome::FeatureLevelSet),
        Some(StateChange::Cluster),
    );
    assert_eq!((raised.control, raised.change), done);
    assert_eq!(
        log.apply_refused(level(1)),
        ControlRefusal::FeatureLevelDowngrade { level: 2 }
    );
    assert_eq!(log.state.feature_level(), 2);
}

#[test]
fn new_rule_applies_only_from_its_level_on() {
    let reserved = || create(TEST_RESERVED_NAME, ORDERS);
    assert_eq!(
        TestLog::bootstrapped().command(reserved()),
        ControlOutcome::Created
    );
    let mut log = TestLog::bootstrapped();
    log.command(Command::SetFeatureLevel(stored::SetFeatureLevel {
        level: TEST_FEATURE_LEVEL,
    }));
    assert_invalid(&mut log, reserved());
}

fn subscription(name: &str, generation: u64) -> stored::Subscription {
    stored::Subscription {
        object: object(generation),
        name: name.into(),
        streams: vec!["a".into(), "b".into()],
        start_from: stored::StartFrom::Earliest.into(),
        mode: stored::DeliveryMode::Broadcast.into(),
        service_accounts: vec!["x".into(), "y".into()],
        ..stored::Subscription::default()
    }
}

fn put_subscription(subscription: stored::Subscription) -> Command {
    let subscription = Some(subscription);
    Command::PutSubscription(stored::PutSubscription {
        archived_ends: Vec::new(),
        subscription,
        expected: None,
    })
}

#[test]
fn subscriptions_are_put_by_generation_and_removed_by_name() {
    let mut log = TestLog::bootstrapped();
    let remove =
        |name: &str| Command::DeleteSubscription(stored::DeleteSubscription { name: name.into() });
    assert_eq!(log.apply_refused(remove("s")), ControlRefusal::NotFound);
    let changed = Some(StateChange::Subscription { name: "s".into() });
    let applied = log.control(put_subscription(subscription("s", 2)));
    let done = Some(ControlOutcome::SubscriptionPut);
    assert_eq!((&applied.control, &applied.change), (&done, &changed));
    let same = log.control(put_subscription(subscription("s", 2)));
    assert_eq!((&same.control, same.change), (&done, None));
    let older = ControlRefusal::StaleGeneration { generation: 2 };
    assert_eq!(
        log.apply_refused(put_subscription(subscription("s", 1))),
        older
    );
    let newer = stored::Subscription {
        paused: true,
        ..subscription("s", 3)
    };
    log.command(put_subscription(newer.clone()));
    assert_eq!(**log.state.subscription("s").unwrap(), newer);
    log.command(put_subscription(subscription("r", 1)));
    let names = |after| -> Vec<_> {
        log.state
            .subscriptions(after)
            .map(|item| item.name.as_str())
            .collect()
    };
    assert_eq!(
        (names(""), names("r"), names("s")),
        (vec!["r", "s"], vec!["s"], vec![])
    );
    let applied = log.control(remove("s"));
    assert_eq!(applied.control, Some(ControlOutcome::SubscriptionDeleted));
    assert_eq!(applied.change, changed);
    // Deleting a subscription also resets its generation.
    log.command(put_subscription(subscription("s", 1)));
}

#[test]
fn invalid_subscription_is_refused() {
    let mut log = TestLog::bootstrapped();
    assert_invalid(
        &mut log,
        Command::PutSubscription(stored::PutSubscription::default()),
    );
    let many = |count: usize| (0..count).map(|number| format!("{number:04}")).collect();
    let bad: [fn(&mut stored::Subscription); 13] = [
        |item| item.object = None,
        |item| item.name = String::new(),
        |item| item.name = "n".repeat(257),
        |item| item.streams = vec![],
        |item| item.streams = (0..1025).map(|number| format!("{number:04}")).collect(),
        |item| item.streams = vec!["b".into(), "a".into()],
        |item| item.streams = vec!["a".into(), "a".into()],
        |item| item.streams = vec![String::new()],
        |item| item.service_accounts = vec!["y".into(), "x".into()],
        |item| item.start_from = 0,
        |item| item.mode = 0,
        |item| item.mode = 3,
        |item| item.retry_token = "t".repeat(65),
    ];
    for bad in bad {
        let mut subscription = subscription("s", 1);
        bad(&mut subscription);
        assert_invalid(&mut log, put_subscription(subscription));
    }
    let largest = stored::Subscription {
        streams: many(1024),
        ..subscription(&"n".repeat(256), 1)
    };
    assert_eq!(
        log.command(put_subscription(largest)),
        ControlOutcome::SubscriptionPut
    );
}

#[test]
fn streams_are_listed_by_name() {
    let mut log = TestLog::bootstrapped();
    let mut names: Vec<String> = (0..700).map(|number| format!("s{number}")).collect();
    names.extend(["a", "ab", "b", "é", "s"].map(String::from));
    for (number, name) in (1..).zip(&names) {
        assert_eq!(
            log.command(create(name, number * 7919)),
            ControlOutcome::Created
        );
    }
    names.sort();
    for prefix in ["", "s", "s1", "s123", "ab", "z", "\n"] {
        for after in [
            None,
            Some("a"),
            Some("s"),
            Some("s1"),
            Some("s999"),
            Some("zz"),
            Some("b"),
        ] {
            let after = after.map(name);
            let listed: Vec<_> = log
                .state
                .streams_by_name(prefix, after.as_ref())
                .map(|stream| stream.name.as_str())
                .collect();
            let expected: Vec<_> = names
                .iter()
                .map(String::as_str)
                .filter(|name| name.starts_with(prefix))
                .filter(|name| after.as_ref().is_none_or(|after| *name > after.as_str()))
                .collect();
            assert_eq!(listed, expected, "{prefix:?} after {after:?}");
        }
    }
    assert_eq!(log.state.stream_count(), names.len());
    assert_eq!(log.state.streams().count(), names.len());
}

#[test]
fn clone_is_unaffected_by_later_entries() {
    let mut log = TestLog::with_orders(2);
    let image = log.state.clone();
    let held = log.orders().clone();
    log.appended(op(ORDERS, 1));
    log.command(create("second", 12));
    assert_eq!((image.stream_count(), held.next), (1, Offset::new(2)));
    assert_eq!(image.stream(id(ORDERS)).unwrap(), &held);
    assert_ne!(image, log.state);
    log.command(delete(ORDERS));
    assert_eq!(
        log.assert_not_written(op(ORDERS, 1)),
        AppendOutcome::Refused(AppendRefusal::NoStream)
    );
    assert_eq!(image.stream(id(ORDERS)).unwrap(), &held);
}

fn use_kek(kek_id: &str) -> Command {
    Command::UseKek(stored::UseKek {
        kek_id: kek_id.into(),
        ..Default::default()
    })
}

fn rotate(kek_id: &str, generation: usize) -> Command {
    let wrapped = vec![8; 8 + 32 * generation].into();
    let wrapped_key = Some(stored::WrappedKey {
        kek_id: kek_id.into(),
        wrapped,
    });
    Command::RotateStreamKey(stored::RotateStreamKey {
        stream_id: ORDERS,
        wrapped_key,
    })
}

fn key_object_deleted() -> Command {
    Command::KeyObjectDeleted(stored::KeyObjectDeleted {
        stream_id: ORDERS,
        key_generation: 2,
    })
}

#[test]
fn active_kek_and_its_change_index_are_recorded() {
    let mut log = TestLog::bootstrapped();
    assert!(matches!(
        log.apply_refused(use_kek("")),
        ControlRefusal::Invalid { .. }
    ));
    let at = log.next_id().index;
    assert_eq!(log.command(use_kek("a")), ControlOutcome::KekActivated);
    assert_eq!(log.command(use_kek("a")), ControlOutcome::KekActivated);
    assert_eq!(
        (log.state.kek_id(), log.state.keys_changed_index()),
        ("a", at)
    );
    assert_eq!(State::decode(&log.state.encode()).unwrap(), log.state);
}

#[test]
fn stream_is_created_only_with_the_active_kek() {
    let mut log = TestLog::bootstrapped();
    log.command(use_kek("new"));
    assert_eq!(
        log.apply_refused(create("orders", ORDERS)),
        ControlRefusal::KekMismatch
    );
    log.command(use_kek("kek"));
    assert_eq!(
        log.command(create("orders", ORDERS)),
        ControlOutcome::Created
    );
}

#[test]
fn rotation_completes_when_old_key_object_is_deleted() {
    let mut log = TestLog::with_orders(1);
    let uses_only_kek = |log: &TestLog, kek: &str| log.orders().uses_only_kek(kek);
    let stored = |r, key_generation| {
        Command::StreamKeyStored(stored::StreamKeyStored {
            stream_id: ORDERS,
            r,
            key_generation,
        })
    };
    log.command(stored(3, 1));
    log.command(use_kek("new"));
    assert_eq!(
        log.apply_refused(rotate("kek", 2)),
        ControlRefusal::KekMismatch
    );
    for generation in [1, 3] {
        assert_eq!(
            log.apply_refused(rotate("new", generation)),
            ControlRefusal::KeyGenerationMismatch
        );
    }
    let at = log.next_id().index;
    let memory_bytes = log.state.memory_bytes();
    assert_eq!(log.command(rotate("new", 2)), ControlOutcome::KeyRotated);
    assert_eq!(
        (log.state.keys_changed_index(), log.state.memory_bytes()),
        (at, memory_bytes + 32)
    );
    assert_eq!(State::decode(&log.state.encode()).unwrap(), log.state);

    // The old key object stays until there is one with the new generation.
    assert_eq!(log.control(key_object_deleted()).change, None);
    assert_eq!(
        log.apply_refused(stored(4, 1)),
        ControlRefusal::KeyGenerationMismatch
    );
    log.command(stored(4, 2));
    let stream = log.orders();
    assert_eq!(
        (stream.key_object_r, stream.replaced_key_r),
        (Some(4), Some(3))
    );
    assert!(!uses_only_kek(&log, "new"));
    let applied = log.control(key_object_deleted());
    assert_eq!(
        applied.change,
        Some(StateChange::ObjectsDeleted {
            stream_id: id(ORDERS)
        })
    );
    assert_eq!(log.control(key_object_deleted()).change, None);
    assert!(uses_only_kek(&log, "new"));
}

#[test]
fn deleted_stream_may_still_need_an_older_kek() {
    for (kek_id, is_older) in [("kek", false), ("new", true)] {
        let mut log = TestLog::with_orders(1);
        let before = log.next_id().index;
        log.command(use_kek(kek_id));
        let at = log.next_id().index;
        log.command(delete(ORDERS));
        assert_eq!(
            log.state.keys_changed_index(),
            if is_older { at } else { before }
        );
    }
}

fn incarnation(log: &TestLog) -> Option<(u8, Option<u8>)> {
    let Incarnation { current, before } = log.state.incarnation()?;
    Some((current[0], before.map(|before| before[0])))
}

#[test]
fn incarnation_change_keeps_both_values_until_confirmed() {
    let mut log = TestLog::bootstrapped();
    assert_eq!(incarnation(&log), None);
    for (current, before) in [
        (1, None),
        (1, None),
        // Incarnation 1 is confirmed, so it may be replaced.
        (2, Some(1)),
        (2, Some(1)),
        (2, None),
        (3, Some(2)),
    ] {
        let outcome = log.command(set_incarnation(current, before));
        assert_eq!(
            outcome,
            ControlOutcome::IncarnationSet,
            "{current} {before:?}"
        );
        assert_eq!(incarnation(&log), Some((current, before)));
    }
    // The object store may hold 2 or 3, so neither may be skipped.
    for (current, before) in [
        (4, Some(3)),
        (4, Some(2)),
        (2, None),
        (3, Some(1)),
        (4, None),
    ] {
        let refused = log.apply_refused(set_incarnation(current, before));
        assert_eq!(
            refused,
            ControlRefusal::IncarnationMismatch,
            "{current} {before:?}"
        );
    }
    assert_eq!(
        log.command(set_incarnation(3, None)),
        ControlOutcome::IncarnationSet
    );
    assert_eq!(incarnation(&log), Some((3, None)));
    assert_eq!(
        log.apply_refused(set_incarnation(1, None)),
        ControlRefusal::IncarnationMismatch
    );
}

#[test]
fn first_incarnation_may_replace_an_unknown_one() {
    let mut log = TestLog::bootstrapped();
    assert_eq!(
        log.command(set_incarnation(2, Some(1))),
        ControlOutcome::IncarnationSet
    );
    assert_eq!(incarnation(&log), Some((2, Some(1))));
}

#[test]
fn invalid_incarnation_is_refused() {
    let mut log = TestLog::bootstrapped();
    for (current, before) in [(0, 0), (15, 0), (17, 0), (16, 1), (16, 16)] {
        let bytes = |len: usize| Bytes::from(vec![1; len]);
        let incarnation = bytes(current);
        let before = bytes(before);
        for force in [false, true] {
            let incarnation = incarnation.clone();
            let before = before.clone();
            let set = stored::SetIncarnation {
                incarnation,
                before,
                force,
            };
            let refused = log.apply_refused(Command::SetIncarnation(set));
            assert!(matches!(refused, ControlRefusal::Invalid { .. }));
        }
    }
}

#[test]
fn forced_incarnation_replaces_any_other() {
    let mut log = TestLog::bootstrapped();
    log.command(set_incarnation(2, Some(1)));
    for (current, before) in [(4, Some(3)), (5, None)] {
        let Command::SetIncarnation(set) = set_incarnation(current, before) else {
            unreachable!("the fixture returns this variant")
        };
        let set = Command::SetIncarnation(stored::SetIncarnation { force: true, ..set });
        assert_eq!(log.command(set), ControlOutcome::IncarnationSet);
        assert_eq!(incarnation(&log), Some((current, before)));
    }
}

#[test]
fn log_has_objects_until_the_last_ones_are_deleted() {
    let mut log = TestLog::with_orders(1);
    let mut observed = vec![log.state.has_objects()];
    let deleted = stored::StreamObjectsDeleted { stream_id: ORDERS };
    for command in [
        key_stored(ORDERS, 3),
        delete(ORDERS),
        Command::StreamObjectsDeleted(deleted),
    ] {
        log.command(command);
        observed.push(log.state.has_objects());
    }
    assert_eq!(observed, [false, true, true, false]);
}

fn snapshot_descriptor(index: u64, complete_at: u64) -> stored::SnapshotDescriptor {
    stored::SnapshotDescriptor {
        term: 1,
        index,
        sha256: vec![4; 32].into(),
        complete_at,
        membership: Some(stored::Membership::default()),
        ..stored::SnapshotDescriptor::default()
    }
}

fn publish(snapshot: stored::SnapshotDescriptor) -> Command {
    Command::SnapshotPublished(stored::SnapshotPublished {
        snapshot: Some(snapshot),
        released_indexes: Vec::new(),
    })
}

#[test]
fn newest_snapshot_is_recorded_and_older_is_refused() {
    let mut log = TestLog::with_orders(1);
    log.appended(op(ORDERS, 1));
    assert_eq!(log.state.snapshot(), None);
    assert_eq!(
        log.command(publish(snapshot_descriptor(2, 3))),
        ControlOutcome::SnapshotPublished
    );
    for index in [1, 2] {
        let refused = log.apply_refused(publish(snapshot_descriptor(index, 4)));
        assert_eq!(refused, ControlRefusal::StaleSnapshot { newest: 2 });
    }
    assert_eq!(
        log.command(publish(snapshot_descriptor(3, 4))),
        ControlOutcome::SnapshotPublished
    );
    let restored = State::decode(&log.state.encode()).unwrap();
    assert_eq!(
        restored.snapshot().map(|newest| (**newest).clone()),
        Some(snapshot_descriptor(3, 4))
    );
}

#[test]
fn snapshot_is_retained_until_a_later_one_releases_it() {
    let mut log = TestLog::with_orders(1);
    log.appended(op(ORDERS, 1));
    for (index, released_indexes) in [(1, vec![]), (2, vec![]), (3, vec![2])] {
        let snapshot = Some(snapshot_descriptor(index, 3));
        let published = stored::SnapshotPublished {
            snapshot,
            released_indexes,
        };
        log.command(Command::SnapshotPublished(published));
    }
    let restored = State::decode(&log.state.encode()).unwrap();
    let snapshots = &restored.recovery_window().snapshots;
    assert_eq!(
        snapshots.iter().map(|it| it.index).collect::<Vec<_>>(),
        [1, 3]
    );
    assert_eq!(snapshots[1].running_ms, log.state.running_ms());
}

#[test]
fn end_of_the_window_covers_only_the_running_rotation() {
    let mut log = TestLog::with_orders(1);
    let stored = |r, key_generation| {
        Command::StreamKeyStored(stored::StreamKeyStored {
            stream_id: ORDERS,
            r,
            key_generation,
        })
    };
    log.command(stored(3, 1));
    log.command(use_kek("second"));
    log.command(Command::EndRecoveryWindow(stored::EndRecoveryWindow {}));
    log.command(rotate("second", 2));
    let replaced = log.next_id().index;
    log.command(stored(4, 2));
    log.command(use_kek("third"));
    log.command(rotate("third", 3));
    let replaced_again = log.next_id().index;
    log.command(stored(5, 3));
    let window = log.state.recovery_window();
    assert_eq!(window.ended_index, Some(replaced));
    assert_eq!(window.key_object_replaced_index, replaced_again);
}

#[test]
fn invalid_snapshot_descriptor_is_refused() {
    let mut log = TestLog::with_orders(1);
    let next = log.next_id().index;
    let invalid = |refused| matches!(refused, ControlRefusal::Invalid { .. });
    assert!(invalid(
        log.apply_refused(publish(snapshot_descriptor(1, next)))
    ));
    assert!(invalid(
        log.apply_refused(publish(snapshot_descriptor(3, 2)))
    ));
    let later_epoch = stored::SnapshotDescriptor {
        epoch: 1,
        ..snapshot_descriptor(1, 2)
    };
    assert!(invalid(log.apply_refused(publish(later_epoch))));
    assert!(invalid(log.apply_refused(publish(
        stored::SnapshotDescriptor {
            sha256: vec![4; 31].into(),
            ..snapshot_descriptor(1, 2)
        }
    ))));
    assert_eq!(log.state.snapshot(), None);
}
