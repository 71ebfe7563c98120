//! Tests delivery with shards: splits, faulty handlers, restores, recoveries, skips and parking.

use std::time::Duration;

use bytes::Bytes;
use pyramid_client::fake_writer::FakeWriter;
use pyramid_protocol::pb::v1::{self as pb, PushState};
use pyramid_protocol::{KeyHash, Records, ShardCount};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::fake_application::{
    ApplicationFault, ApplicationState, FakeApplication, FakeDatabase, HandlerMistake,
};
use crate::halts::{position, store_position};
use crate::ops::{wait_for_response, wait_for_value};
use crate::skips::{add_skip, omitted, values_without};
use crate::{LONG_TIMEOUT, TestPusher, config, wait_for_report, wait_for_state};

const SHARDS: [&str; 4] = ["a#0/4", "a#1/4", "a#2/4", "a#3/4"];
const LONG_LEASE_MS: u32 = 3_600_000;

/// Returns a key that belongs to shard `index % N` of N.
fn key(index: u32) -> Bytes {
    let shard = |key: &String| {
        ShardCount::new(64)
            .unwrap()
            .shard_of(KeyHash::of(key.as_bytes()))
    };
    (0..10_000)
        .map(|n| format!("k{n}"))
        .find(|key| shard(key).index() == index)
        .unwrap()
        .into()
}

/// Appends one batch with these keys to stream `a`. Each value is `KEY:OFFSET`.
fn append_keys(writer: &FakeWriter, keys: &[u32]) {
    writer.change(|state| {
        let stream = state.streams.get_mut("a").unwrap();
        let record = |(offset, index): (u64, &u32)| pb::Record {
            value: format!("{index}:{offset}").into(),
            key: key(*index),
            ..pb::Record::default()
        };
        let records: Vec<_> = (stream.next()..).zip(keys).map(record).collect();
        stream.append(&Records::encode(&records).unwrap());
    });
}

/// Appends batches of eight keys, so that offset `o` belongs to shard `o % N` of up to eight.
fn append(writer: &FakeWriter, batches: usize) {
    for _ in 0..batches {
        append_keys(writer, &[0, 1, 2, 3, 4, 5, 6, 7]);
    }
}

/// Starts a Writer whose stream `a` has this many shards and batches, and an application.
async fn start(shards: u32, batches: usize) -> (FakeWriter, FakeApplication) {
    let writer = FakeWriter::with_streams(&["a"]).await;
    writer.assign_shards("s", &["a"], shards);
    append(&writer, batches);
    (writer, FakeApplication::start().await)
}

fn marker(writer: &FakeWriter, shards: u32) -> pb::Position {
    ShardCount::new(shards)
        .unwrap()
        .split_marker(position(writer, 1, 0).try_into().unwrap())
        .into()
}

/// Stores a split into four shards at these offsets.
fn store_shards(writer: &FakeWriter, application: &FakeApplication, offsets: [u64; 4]) {
    let shards = SHARDS
        .into_iter()
        .zip(offsets.map(|offset| position(writer, 1, offset)));
    let rows = shards
        .chain([("a", marker(writer, 4))])
        .map(|(name, at)| (name.to_owned(), at));
    application.change(|state| state.database.positions = rows.collect());
}

fn database(application: &FakeApplication) -> FakeDatabase {
    application.inspect(|state| state.database.clone())
}

async fn wait_for_count(application: &FakeApplication, records: usize) {
    let what = format!("{records} records");
    application
        .wait_for(&what, |state| state.values("a").len() >= records)
        .await;
}

/// Waits until all records except these were applied, once and in order per key.
async fn wait_for_all_except(writer: &FakeWriter, application: &FakeApplication, offsets: &[u64]) {
    let by_key = |mut values: Vec<String>| {
        values.sort_by_key(|value| value.split(':').next().map(str::to_owned));
        values
    };
    let expected = by_key(values_without(writer, offsets));
    wait_for_count(application, expected.len()).await;
    // A duplicate would follow soon.
    sleep(Duration::from_secs(1)).await;
    assert_eq!(by_key(application.values("a")), expected);
}

async fn wait_for_all(writer: &FakeWriter, application: &FakeApplication) {
    wait_for_all_except(writer, application, &[]).await;
    application.check();
}

async fn wait_for_halt(writer: &FakeWriter, cursor: &str, state: PushState, text: &str) {
    let is_reported = |it: &pb::StreamReport| it.state() == state && it.message.contains(text);
    wait_for_report(writer, cursor, text, is_reported).await;
}

/// Records a move for all shards that are halted in the first epoch, up to `through`.
fn add_move(writer: &FakeWriter, through: u64, to: pb::Position) {
    let at = Some(position(writer, 1, 0));
    let skip = pb::Skip {
        at,
        to_offset: through + 1,
        resume_at: Some(to),
        ..pb::Skip::default()
    };
    writer.change_assignment("s", |assignment| assignment.streams[0].skips.push(skip));
}

#[tokio::test(start_paused = true)]
async fn latest_is_decided_once_for_all_shards() {
    let (writer, application) = start(4, 1).await;
    let lease = |cursors: &[&str]| {
        writer.lease("s", cursors, LONG_LEASE_MS);
        writer.change(|state| {
            state
                .assignments
                .get_mut("s")
                .unwrap()
                .set_start_from(pb::StartFrom::Latest);
        });
    };
    lease(&["a#1/4"]);
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a#1/4", PushState::Waiting).await;
    append(&writer, 1);
    application
        .wait_for_values("a", &["1:9".to_owned(), "5:13".to_owned()])
        .await;
    wait_for_state(&writer, "a#0/4", PushState::Standby).await;

    lease(&SHARDS);
    wait_for_all_except(&writer, &application, &[0, 1, 2, 3, 4, 5, 6, 7]).await;
    assert_eq!(database(&application).positions["a"], marker(&writer, 4));
    assert_eq!(application.inspect(|state| state.splits), 1);
    application.check();
}

#[tokio::test(start_paused = true)]
async fn slow_shard_lags_alone_and_delays_readiness() {
    let (writer, application) = start(4, 3).await;
    let opened = CancellationToken::new();
    application.set_fault("a#2/4", Some(ApplicationFault::Gate(opened.clone())));
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_count(&application, 18).await;
    for (cursor, offset) in SHARDS.into_iter().zip([24, 24, 2, 24]) {
        let accepted = Some(position(&writer, 1, offset));
        wait_for_report(&writer, cursor, "its position", |it| {
            it.accepted == accepted
        })
        .await;
    }
    let lag = r#"stream_lag_records{subscription="s",stream="a"}"#;
    let all = wait_for_value(&pusher, lag, 22.0).await;
    assert_eq!(
        all.keys()
            .filter(|name| name.starts_with("stream_lag_records"))
            .count(),
        1
    );
    wait_for_response(
        &pusher,
        "/readyz",
        (503, "no: 1 of 1 streams have not caught up\n"),
    )
    .await;
    opened.cancel();
    wait_for_all(&writer, &application).await;
    wait_for_response(&pusher, "/readyz", (200, "ok\n")).await;
}

#[tokio::test(start_paused = true)]
async fn number_is_raised_under_a_backlog_and_with_two_pushers() {
    let (writer, mut application) = start(1, 40).await;
    for cursor in ["a", "a#0/2", "a#1/2"] {
        application.set_fault(cursor, Some(ApplicationFault::Partial(1)));
    }
    let _first = TestPusher::start(&writer, &application).await;
    wait_for_count(&application, 10).await;
    writer.assign_shards("s", &["a"], 2);
    let _second = TestPusher::start(&writer, &application).await;
    wait_for_count(&application, 40).await;
    application.stop().await;
    writer.assign_shards("s", &["a"], 8);
    wait_for_state(&writer, "a#7/8", PushState::Retrying).await;
    application.restart().await;
    wait_for_all(&writer, &application).await;
    let positions = database(&application).positions;
    let markers = [positions["a"], positions["a#0/2"], positions["a#1/2"]];
    assert_eq!(
        (markers, positions.len()),
        ([2, 8, 8].map(|count| marker(&writer, count)), 11)
    );
}

#[tokio::test(start_paused = true)]
async fn hung_parent_delays_only_its_own_children() {
    let (writer, application) = start(2, 1).await;
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_all(&writer, &application).await;
    let unlocked = CancellationToken::new();
    application.set_fault("a#0/2", Some(ApplicationFault::Locked(unlocked.clone())));
    writer.assign_shards("s", &["a"], 8);
    for cursor in ["a#0/8", "a#2/8", "a#4/8", "a#6/8"] {
        let is_waiting = |it: &pb::StreamReport| it.message.contains("the split of a#0/2");
        let report = wait_for_report(&writer, cursor, "the split", is_waiting).await;
        assert_eq!(report.accepted, Some(position(&writer, 1, 8)));
    }
    append(&writer, 1);
    wait_for_all_except(&writer, &application, &[8, 10, 12, 14]).await;
    unlocked.cancel();
    wait_for_all(&writer, &application).await;
}

#[tokio::test(start_paused = true)]
async fn handler_without_shards_halts_until_it_is_fixed() {
    for (mistake, text) in [
        (HandlerMistake::IgnoresCursor, "one position for all shards"),
        (HandlerMistake::IgnoresPositions, "did not store it"),
    ] {
        let (writer, application) = start(1, 1).await;
        application.change(|state| state.mistake = Some(mistake));
        let _pusher = TestPusher::start(&writer, &application).await;
        wait_for_all(&writer, &application).await;
        let before = database(&application);
        writer.assign_shards("s", &["a"], 4);
        for cursor in SHARDS {
            wait_for_halt(&writer, cursor, PushState::HaltedShardMismatch, text).await;
        }
        append(&writer, 1);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(database(&application), before);
        application.change(|state| state.mistake = None);
        wait_for_all(&writer, &application).await;
    }
}

#[tokio::test(start_paused = true)]
async fn too_few_shards_halt_and_name_the_number() {
    for (shards, cursor) in [(1, "a"), (2, "a#1/2")] {
        let (writer, application) = start(shards, 1).await;
        store_shards(&writer, &application, [0; 4]);
        let _pusher = TestPusher::start(&writer, &application).await;
        wait_for_halt(
            &writer,
            cursor,
            PushState::HaltedShardMismatch,
            "run `pyramid sub scale s --shards 4`",
        )
        .await;
        writer.assign_shards("s", &["a"], 4);
        wait_for_all(&writer, &application).await;
    }
}

#[tokio::test(start_paused = true)]
async fn missing_position_halts_and_is_never_created() {
    let (writer, application) = start(4, 1).await;
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_all(&writer, &application).await;
    let lost = application
        .change(|state| state.database.positions.remove("a#1/4"))
        .unwrap();
    wait_for_halt(
        &writer,
        "a#1/4",
        PushState::HaltedShardMismatch,
        "none for shard 1/4",
    )
    .await;
    append(&writer, 1);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(application.inspect(|state| state.offset("a#1/4")), None);
    application.change(|state| state.database.positions.insert("a#1/4".to_owned(), lost));
    wait_for_all(&writer, &application).await;
}

#[tokio::test(start_paused = true)]
async fn restore_and_replay_split_again() {
    let (writer, application) = start(1, 1).await;
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_all(&writer, &application).await;
    let unsplit = database(&application);
    writer.assign_shards("s", &["a"], 4);
    wait_for_state(&writer, "a#3/4", PushState::Waiting).await;
    append(&writer, 2);
    wait_for_all(&writer, &application).await;

    // The handler is rolled back with its database.
    application.change(|state| {
        state.database = unsplit.clone();
        state.mistake = Some(HandlerMistake::IgnoresCursor);
    });
    for cursor in SHARDS {
        wait_for_state(&writer, cursor, PushState::HaltedShardMismatch).await;
    }
    assert_eq!(database(&application), unsplit);
    application.change(|state| state.mistake = None);
    wait_for_all(&writer, &application).await;

    application.change(|state| state.database = FakeDatabase::default());
    wait_for_all(&writer, &application).await;
    assert_eq!(application.inspect(|state| state.splits), 3);
}

#[tokio::test(start_paused = true)]
async fn shard_without_records_has_no_lag_and_outlives_retention() {
    let (writer, application) = start(2, 0).await;
    let mut config = config(&writer, &[("s", &application)]);
    config.timing.idle_check = LONG_TIMEOUT;
    let pusher = TestPusher::start_with(&writer, config).await;
    wait_for_state(&writer, "a#1/2", PushState::Waiting).await;
    let stores = || application.inspect(|state| state.position_checks.get("a#1/2").copied());
    for offset in 1..=4 {
        append_keys(&writer, &[0]);
        let accepted = Some(position(&writer, 1, offset));
        wait_for_report(&writer, "a#1/2", "no lag", |it| it.accepted == accepted).await;
    }
    assert_eq!(stores(), None);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(
        (stores(), application.inspect(|state| state.offset("a#1/2"))),
        (Some(1), Some(4))
    );

    pusher.stop().await;
    writer.trim("a", 4);
    append_keys(&writer, &[1]);
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_all(&writer, &application).await;
}

#[tokio::test(start_paused = true)]
async fn many_shards_start_cheaply_and_share_the_position_checks() {
    let (writer, application) = start(64, 0).await;
    let mut config = config(&writer, &[("s", &application)]);
    config.timing.check_gap = Duration::from_millis(500);
    config.timing.idle_check = Duration::from_secs(20);
    let _pusher = TestPusher::start_with(&writer, config).await;
    for index in 0..64 {
        wait_for_state(&writer, &format!("a#{index}/64"), PushState::Waiting).await;
    }
    // Five queries surround the split. Each shard is then queried by itself and by the gate.
    assert_eq!(application.inspect(|state| state.probes), 5 + 2 * 64);
    sleep(Duration::from_secs(20)).await;
    let checks = |state: &ApplicationState| state.position_checks.values().sum::<usize>();
    let before = application.inspect(checks);
    sleep(Duration::from_secs(10)).await;
    let checks = application.inspect(checks) - before;
    assert!((19..=21).contains(&checks), "{checks}");
}

#[tokio::test(start_paused = true)]
async fn rejected_record_halts_only_its_shard() {
    let (writer, application) = start(4, 3).await;
    application.set_fault("a#1/4", Some(ApplicationFault::RejectAt(13)));
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_halt(
        &writer,
        "a#1/4",
        PushState::HaltedRejected,
        "--stream a --offset 13",
    )
    .await;
    let advice = format!("; add --key {} to limit", String::from_utf8_lossy(&key(5)));
    wait_for_halt(&writer, "a#1/4", PushState::HaltedRejected, &advice).await;
    wait_for_all_except(&writer, &application, &[13, 17, 21]).await;
    add_skip(&writer, position(&writer, 1, 13), None);
    wait_for_all_except(&writer, &application, &[13]).await;
    let expected = [omitted(&writer, pb::OmissionCause::Skipped, 13)];
    assert_eq!(application.inspect(|state| state.omitted.clone()), expected);
    application.check_moves(&[(13, 14)]);
}

#[tokio::test(start_paused = true)]
async fn skip_leaves_out_its_range_or_only_its_key() {
    let all: Vec<u64> = (4..20).collect();
    for shards in [1, 4] {
        for (key, skipped) in [(key(3), &[11, 19][..]), (Bytes::new(), &all[..])] {
            let (writer, application) = start(shards, 4).await;
            let at = Some(position(&writer, 1, 4));
            let skip = pb::Skip {
                at,
                to_offset: 20,
                key,
                ..pb::Skip::default()
            };
            writer.change_assignment("s", |assignment| assignment.streams[0].skips.push(skip));
            let pusher = TestPusher::start(&writer, &application).await;
            wait_for_all_except(&writer, &application, skipped).await;
            let count = u32::try_from(skipped.len()).unwrap();
            wait_for_value(&pusher, "skipped_records_total", count.into()).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_shard_counts_its_own_parked_records() {
    let (writer, application) = start(4, 2).await;
    writer.create("p");
    let parking = pb::Parking {
        stream: "p".to_owned(),
        max_in_a_row: 2,
        after_ms: 0,
    };
    writer.change_assignment("s", |assignment| assignment.parking = Some(parking));
    application.set_fault("a#1/4", Some(ApplicationFault::RejectEach(vec![1, 5, 9])));
    application.set_fault("a#2/4", Some(ApplicationFault::RejectEach(vec![2, 6])));
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_halt(&writer, "a#1/4", PushState::HaltedRejected, "consecutive").await;
    wait_for_all_except(&writer, &application, &[1, 5, 9, 13, 2, 6]).await;

    // The next pusher continues the count, although the shard has passed records of others.
    pusher.stop().await;
    let _pusher = TestPusher::start(&writer, &application).await;
    sleep(Duration::from_secs(1)).await;
    let mut parked = writer.values("p");
    parked.sort();
    assert_eq!(parked, ["1:1", "2:2", "5:5", "6:6"]);
}

#[tokio::test(start_paused = true)]
async fn no_shard_enters_the_new_epoch_until_all_are_moved() {
    let (writer, application) = start(4, 3).await;
    application.set_fault("a#0/4", Some(ApplicationFault::RejectAt(8)));
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_all_except(&writer, &application, &[8, 12, 16, 20]).await;
    pusher.stop().await;
    application.set_fault("a#0/4", None);
    writer.simulate_data_loss("a", 16);
    append(&writer, 2);
    let before = database(&application);
    let _pusher = TestPusher::start(&writer, &application).await;
    let advice = "affected shards: 1, 2, 3; these offsets now hold other records, so undo the lost \
                  records from your own data, or else replay the stream or restore a backup (follow \
                  docs/guides/change-a-database.md), then run `pyramid sub move s \
                  --stream a --from 1:1:24 --through 24 --to 1:2:16`";
    for cursor in SHARDS {
        wait_for_halt(&writer, cursor, PushState::HaltedEpochChanged, advice).await;
    }
    assert_eq!(database(&application), before);

    application.change(|state| {
        state
            .database
            .tables
            .get_mut("a")
            .unwrap()
            .retain(|(offset, _)| *offset < 16);
    });
    // The range also has the position of shard 0, which must not be moved.
    add_move(&writer, 24, position(&writer, 2, 16));
    wait_for_all_except(&writer, &application, &[]).await;
    application.check_moves(&[(24, 16)]);
}

#[tokio::test(start_paused = true)]
async fn shard_in_another_history_holds_all_until_it_is_moved() {
    for sibling in [4, 6] {
        let (writer, application) = start(4, 1).await;
        store_shards(&writer, &application, [0; 4]);
        writer.simulate_data_loss("a", 8);
        writer.switch_history("a", 5);
        let foreign = position(&writer, sibling, 1);
        application.change(|state| state.database.positions.insert("a#2/4".to_owned(), foreign));
        let before = database(&application);
        let _pusher = TestPusher::start(&writer, &application).await;
        let advice = format!("--from 1:{sibling}:1 --through 1 --to 1:5:OFFSET`");
        for cursor in SHARDS {
            wait_for_halt(&writer, cursor, PushState::HaltedEpochChanged, &advice).await;
        }
        assert_eq!(database(&application), before);
        let moved = pb::Skip {
            at: Some(foreign),
            resume_at: Some(position(&writer, 5, 0)),
            ..pb::Skip::default()
        };
        writer.change_assignment("s", |assignment| assignment.streams[0].skips.push(moved));
        wait_for_all_except(&writer, &application, &[]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn gate_also_covers_the_shards_of_other_pods_and_a_restore() {
    let (writer, application) = start(4, 1).await;
    writer.lease("s", &["a#1/4"], LONG_LEASE_MS);
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_count(&application, 2).await;
    let mut restored = database(&application);
    writer.simulate_data_loss("a", 8);
    append(&writer, 1);
    wait_for_count(&application, 4).await;
    // A late push of the old epoch no longer finds its base.
    let positions = database(&application).positions;
    let expected = [0, 16, 0, 0].map(|offset| position(&writer, 2, offset));
    assert_eq!(SHARDS.map(|cursor| positions[cursor]), expected);

    restored
        .positions
        .insert("a#2/4".to_owned(), position(&writer, 1, 9));
    application.change(|state| state.database = restored.clone());
    wait_for_halt(
        &writer,
        "a#1/4",
        PushState::HaltedEpochChanged,
        "affected shards: 2;",
    )
    .await;
    assert_eq!(database(&application), restored);
    application.check();
}

#[tokio::test(start_paused = true)]
async fn one_move_ends_the_halts_of_all_trimmed_shards() {
    let (writer, application) = start(4, 2).await;
    store_shards(&writer, &application, [2, 3, 6, 12]);
    writer.trim("a", 8);
    let _pusher = TestPusher::start(&writer, &application).await;
    for cursor in &SHARDS[..3] {
        let flags = "--from 1:1:2 --through 6 --to 1:1:8`";
        wait_for_halt(&writer, cursor, PushState::HaltedTrimmed, flags).await;
    }
    add_move(&writer, 6, position(&writer, 1, 8));
    wait_for_all_except(&writer, &application, &[0, 1, 2, 3, 4, 5, 6, 7, 11]).await;
    assert_eq!(database(&application).positions["a"], marker(&writer, 4));
}

#[tokio::test(start_paused = true)]
async fn shard_without_records_halts_where_a_loss_starts() {
    let (writer, application) = start(2, 0).await;
    for _ in 0..2 {
        append_keys(&writer, &[0; 8]);
        writer.ship("a").await;
    }
    writer.change(|state| state.streams.get_mut("a").unwrap().lost = 8..16);
    let _pusher = TestPusher::start(&writer, &application).await;
    let flags = "--from 1:1:8 --through 8 --to 1:1:16`";
    wait_for_halt(&writer, "a#1/2", PushState::HaltedRecordsLost, flags).await;
}

#[tokio::test(start_paused = true)]
async fn halt_before_a_split_has_the_position_and_the_latest_error() {
    let (writer, application) = start(4, 1).await;
    let stored = position(&writer, 1, 8);
    store_position(&application, stored);
    application.change(|state| state.mistake = Some(HandlerMistake::IgnoresCursor));
    let _pusher = TestPusher::start(&writer, &application).await;
    for cursor in SHARDS {
        let is_halted = |it: &pb::StreamReport| it.state() == PushState::HaltedShardMismatch;
        let report = wait_for_report(&writer, cursor, "a halt", is_halted).await;
        assert_eq!(report.accepted, Some(stored));
    }
    application.set_fault("a", Some(ApplicationFault::FailAlways));
    wait_for_halt(&writer, "a#3/4", PushState::HaltedShardMismatch, "injected").await;
}

#[tokio::test(start_paused = true)]
async fn move_covers_a_shard_that_has_rejected_a_lost_record() {
    let (writer, application) = start(4, 3).await;
    application.set_fault("a#0/4", Some(ApplicationFault::RejectAt(20)));
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_all_except(&writer, &application, &[20]).await;
    wait_for_state(&writer, "a#0/4", PushState::HaltedRejected).await;
    application.set_fault("a#0/4", None);
    writer.simulate_data_loss("a", 16);
    append(&writer, 2);
    wait_for_halt(
        &writer,
        "a#1/4",
        PushState::HaltedEpochChanged,
        "1:1:20 --through 24",
    )
    .await;
    application.change(|state| {
        state
            .database
            .tables
            .get_mut("a")
            .unwrap()
            .retain(|(offset, _)| *offset < 16);
    });
    add_move(&writer, 24, position(&writer, 2, 16));
    wait_for_all_except(&writer, &application, &[]).await;
}

#[tokio::test(start_paused = true)]
async fn shard_that_is_stuck_on_a_record_outlives_a_trim_before_it() {
    for fault in [ApplicationFault::RejectAt(8), ApplicationFault::FailAt(8)] {
        let (writer, application) = start(2, 0).await;
        append_keys(&writer, &[1; 8]);
        append_keys(&writer, &[0]);
        application.set_fault("a#0/2", Some(fault));
        let pusher = TestPusher::start(&writer, &application).await;
        application
            .wait_for("the store", |state| state.offset("a#0/2") == Some(8))
            .await;
        wait_for_count(&application, 8).await;
        pusher.stop().await;
        writer.trim("a", 8);
        application.set_fault("a#0/2", None);
        let _pusher = TestPusher::start(&writer, &application).await;
        wait_for_all(&writer, &application).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stopping_shard_stores_the_position_that_it_has_reported() {
    let (writer, application) = start(2, 0).await;
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a#1/2", PushState::Waiting).await;
    append_keys(&writer, &[0]);
    let accepted = Some(position(&writer, 1, 1));
    wait_for_report(&writer, "a#1/2", "no lag", |it| it.accepted == accepted).await;
    assert_eq!(application.inspect(|state| state.offset("a#1/2")), Some(0));
    pusher.stop().await;
    assert_eq!(application.inspect(|state| state.offset("a#1/2")), Some(1));
}

#[tokio::test(start_paused = true)]
async fn deleted_marker_halts_until_all_positions_are_deleted() {
    let (writer, application) = start(4, 1).await;
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_all(&writer, &application).await;
    application.change(|state| state.database.positions.remove("a"));
    let before = database(&application);
    wait_for_halt(
        &writer,
        "a#0/4",
        PushState::HaltedShardMismatch,
        "none of the whole stream",
    )
    .await;
    assert_eq!(database(&application), before);
    application.change(|state| state.database = FakeDatabase::default());
    wait_for_all(&writer, &application).await;
}

#[tokio::test(start_paused = true)]
async fn gate_needs_all_shards_at_each_start_after_a_recovery() {
    let (writer, application) = start(4, 1).await;
    store_shards(&writer, &application, [4; 4]);
    application.change(|state| state.database.positions.remove("a#1/4"));
    let _pusher = TestPusher::start(&writer, &application).await;
    for cursor in SHARDS {
        wait_for_halt(
            &writer,
            cursor,
            PushState::HaltedShardMismatch,
            "none for shard 1/4",
        )
        .await;
    }
    assert_eq!(application.values("a"), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn partial_split_names_the_position_to_insert() {
    let (writer, application) = start(4, 2).await;
    store_position(&application, position(&writer, 1, 3));
    application.change(|state| state.mistake = Some(HandlerMistake::NeverInserts));
    let _pusher = TestPusher::start(&writer, &application).await;
    for cursor in SHARDS {
        wait_for_halt(
            &writer,
            cursor,
            PushState::HaltedShardMismatch,
            "insert the position 1:1:3 ",
        )
        .await;
    }
    application.change(|state| state.mistake = None);
    store_shards(&writer, &application, [3; 4]);
    wait_for_all_except(&writer, &application, &[0, 1, 2]).await;
}
