//! Tests what the shards of a stream cost the Writer and the object store, and that a hung one
//! does not stop the others.

use std::time::Duration;

use pyramid_client::fake_writer::FakeWriter;
use pyramid_protocol::limits::SHARDS_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{KeyHash, Records, Shard};
use pyramid_pusher::config::DEFAULT_PUSHES_MAX;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::{LONG_TIMEOUT, TestPusher, config};

/// The time after which reads have merged and given up their windows.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// Returns a batch with one record of `bytes` for each of `count` shards, in the order of their
/// indexes.
fn one_record_per_shard(count: u32, bytes: usize) -> Records {
    let record = |index| {
        let shard = Shard::new(index, count).unwrap();
        let mut keys = (0..u32::MAX).map(|number| number.to_string());
        let key = keys
            .find(|key| shard.contains(KeyHash::of(key.as_bytes())))
            .unwrap();
        pb::Record {
            key: key.into(),
            value: vec![b'x'; bytes].into(),
            ..pb::Record::default()
        }
    };
    Records::encode(&(0..count).map(record).collect::<Vec<_>>()).unwrap()
}

fn append(writer: &FakeWriter, records: &Records) {
    writer.change(|state| state.streams.get_mut("a").unwrap().append(records));
}

/// Starts a pusher with the default push slots for `count` shards of stream `a`.
async fn start(writer: &FakeWriter, application: &FakeApplication, count: u32) -> TestPusher {
    writer.assign_shards("s", &["a"], count);
    let mut config = config(writer, &[("s", application)]);
    config.pushes_max = DEFAULT_PUSHES_MAX;
    config.timing.idle_check = LONG_TIMEOUT;
    TestPusher::start_with(writer, config).await
}

async fn wait_for_records(application: &FakeApplication, count: usize) {
    let what = format!("{count} records");
    application
        .wait_for(&what, |it| {
            it.database.tables.get("a").map(Vec::len) == Some(count)
        })
        .await;
}

/// Checks that all records were applied once, and those of each of `count` shards in order.
fn check_applied(writer: &FakeWriter, application: &FakeApplication, count: u32) {
    let mut applied: Vec<u64> =
        application.inspect(|state| state.database.tables["a"].iter().map(|row| row.0).collect());
    let mut expected: Vec<u64> = (0..writer.inspect(|state| state.streams["a"].next())).collect();
    for offsets in [&mut applied, &mut expected] {
        offsets.sort_by_key(|offset| offset % u64::from(count));
    }
    assert_eq!(applied, expected);
    application.check();
}

/// Appends batches after `applied` records, and checks that the Writer sends the last one once, in
/// a call that was already open.
async fn check_one_live_read(
    writer: &FakeWriter,
    application: &FakeApplication,
    count: u32,
    applied: usize,
) {
    // The first batch after a chunk needs a new call.
    let records = one_record_per_shard(count, 10);
    append(writer, &records);
    sleep(SETTLE_TIME).await;
    let (reads, sent_bytes) = writer.inspect(|state| (state.reads, state.sent_bytes));
    append(writer, &records);
    wait_for_records(application, applied + 2 * count as usize).await;
    writer.inspect(|state| {
        let batch_bytes = state.streams["a"].batches.last().unwrap().encoded_len();
        assert_eq!(
            (state.reads, state.sent_bytes),
            (reads, sent_bytes + batch_bytes)
        );
    });
}

#[tokio::test(start_paused = true)]
async fn shards_fetch_each_chunk_once_and_share_the_live_read() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let application = FakeApplication::start().await;
    let records = one_record_per_shard(SHARDS_MAX, 100);
    for _ in 0..4 {
        append(&writer, &records);
        writer.ship("a").await;
    }
    let store_calls = writer.store.calls();
    let _pusher = start(&writer, &application, SHARDS_MAX).await;
    wait_for_records(&application, 4 * 64).await;
    assert_eq!(
        writer.inspect(|state| (state.reads, state.locations)),
        (1, 4)
    );
    assert_eq!(writer.store.calls() - store_calls, 4);
    check_one_live_read(&writer, &application, SHARDS_MAX, 4 * 64).await;
    check_applied(&writer, &application, SHARDS_MAX);
}

#[tokio::test(start_paused = true)]
async fn hung_shard_stops_no_other_and_rejoins_the_live_read() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let application = FakeApplication::start().await;
    let records = one_record_per_shard(4, 250_000);
    for _ in 0..4 {
        (0..4).for_each(|_| append(&writer, &records));
        writer.ship("a").await;
    }
    let gate = CancellationToken::new();
    application.set_fault("a#1/4", Some(ApplicationFault::Gate(gate.clone())));
    let _pusher = start(&writer, &application, 4).await;
    wait_for_records(&application, 3 * 16).await;
    assert_eq!(writer.inspect(|state| state.locations), 4);
    gate.cancel();
    wait_for_records(&application, 4 * 16).await;
    // The shard has kept its records of the first 10 batches.
    assert_eq!(writer.inspect(|state| state.locations), 4 + 2);
    check_one_live_read(&writer, &application, 4, 4 * 16).await;
    check_applied(&writer, &application, 4);
}

#[tokio::test(start_paused = true)]
async fn all_shards_of_a_stream_are_pushed_at_once() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let application = FakeApplication::start().await;
    append(&writer, &one_record_per_shard(SHARDS_MAX, 30_000));
    let gate = CancellationToken::new();
    for index in 0..SHARDS_MAX {
        let fault = ApplicationFault::Gate(gate.clone());
        application.set_fault(&format!("a#{index}/{SHARDS_MAX}"), Some(fault));
    }
    let _pusher = start(&writer, &application, SHARDS_MAX).await;
    application
        .wait_for("a push of each shard", |state| state.pushes.len() == 64)
        .await;
    gate.cancel();
    wait_for_records(&application, 64).await;
    check_applied(&writer, &application, SHARDS_MAX);
}
