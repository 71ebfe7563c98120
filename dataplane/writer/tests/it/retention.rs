//! Tests of object deletion: trimmed chunks, orphans, and the objects of deleted streams.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::{Offset, Records, StreamId};
use pyramid_runtime::{Entropy, SeededEntropy, SystemEntropy};
use pyramid_state::State;
use pyramid_storage::object_names::{ChunkName, SnapshotName};
use pyramid_storage::object_store::{
    Condition, Error as StoreError, Fault, StoreLayer, StoreOperation, StoreRequest,
};
use pyramid_storage::snapshot_object::{self, SnapshotId};
use pyramid_storage::{Keks, MemoryStore, ObjectKey, ObjectStore};
use pyramid_writer::task::Task::{self, Archiver, Checkpointer, Cleaner, KeyRotation, Shipper};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{CLUSTER, DEADLINE, Writer, append, offsets, read, wait_until};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::store::{STORE_DOWN, chunk_bases, names};

/// The tasks that delete objects, and those that publish the snapshots that a deletion waits for.
const TASKS: &[Task] = &[Archiver, Shipper, Cleaner, Checkpointer];

/// Flags for short deletion delays, which the paused clock skips.
const FLAGS: [&str; 6] = [
    "--chunk-url-lifetime",
    "2s",
    "--chunk-age",
    "3s",
    "--orphan-age",
    "1s",
];

async fn wait_for_bases(store: &MemoryStore, expected: &[u64]) {
    wait_until("deleting the trimmed chunks", async || {
        chunk_bases(store) == expected
    })
    .await;
}

async fn wait_until_trimmed(writer: &Writer, stream: &str, first_offset: u64) {
    wait_until("the trim", async || {
        writer.info(stream).await.first_offset == first_offset
    })
    .await;
}

/// Ships three chunks with one record each.
async fn ship_three_chunks(writer: &mut Writer) {
    for value in ["x", "y", "z"] {
        writer.ship("a", value).await;
    }
}

#[tokio::test(start_paused = true)]
async fn trimmed_chunks_are_deleted_despite_store_faults() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    let store = &machine.store;
    ship_three_chunks(&mut writer).await;
    assert_eq!(writer.trim("a", 2).await, Ok(2));
    let info = writer.info("a").await;
    assert_eq!((info.first_offset, info.chunk_count), (2, 1));
    assert_eq!(
        chunk_bases(store),
        [0, 1, 2],
        "a reader may still use its URL"
    );
    writer.stop().await;

    let mut writer = machine.start(&FLAGS).await;
    store.fail_next(StoreOperation::Delete, Fault::Refuse);
    store.fail_next(StoreOperation::Delete, Fault::TimeoutAfter);
    wait_for_bases(store, &[2]).await;
    assert_eq!(writer.values("a", 2).await, [(2, "z".to_owned())]);
    writer.stop().await;
}

/// A store that takes 10 s to delete a chunk.
#[derive(Debug)]
struct SlowDeletes(Arc<MemoryStore>);

impl StoreLayer for SlowDeletes {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.0
    }

    async fn call<T: Send, F: Future<Output = Result<T, StoreError>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, StoreError> {
        if request.operation == StoreOperation::Delete && request.key.ends_with(".chunk") {
            sleep(Duration::from_secs(10)).await;
        }
        forward().await
    }
}

#[tokio::test(start_paused = true)]
async fn garbage_of_many_streams_is_deleted_concurrently() {
    let machine = Machine::new(TASKS);
    let slow = Arc::new(SlowDeletes(Arc::clone(&machine.store)));
    let mut writer = machine
        .start_with(machine.dir.config(&FLAGS), |it| it.store = slow)
        .await;
    writer.bootstrap(CLUSTER).await.unwrap();
    // One after another, these would take longer than the deadline.
    let streams: Vec<_> = (0..32).map(|number| format!("s{number}")).collect();
    writer.put_streams(&streams).await;
    for stream in &streams {
        writer.ship(stream, "x").await;
    }
    for stream in &streams {
        assert_eq!(writer.trim(stream, 1).await, Ok(1));
    }
    wait_for_bases(&machine.store, &[]).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn large_trim_does_not_wait_for_visits_to_other_streams() {
    const CHUNKS: usize = 3_500;
    let flags = [&FLAGS[..2], &["--chunk-age", "3s"]].concat();
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
    // A visit to all streams takes three rounds, and the garbage needs four listings.
    for part in 0..30 {
        writer
            .put_streams(
                &(0..100)
                    .map(|it| format!("s{part}-{it}"))
                    .collect::<Vec<_>>(),
            )
            .await;
    }
    writer.append("a", &["x"].repeat(CHUNKS)).await;
    let stream_id = id(writer.seal("a").await.stream_id);
    for base in 1..CHUNKS as u64 {
        let chunk = ChunkName {
            stream_id,
            base_offset: Offset::new(base),
            intent: 1,
            r: 9,
            long_suffix: true,
        };
        machine
            .store
            .tamper(&names().chunk(&chunk), Bytes::from_static(b"trimmed"));
    }
    assert_eq!(writer.trim("a", CHUNKS as u64).await, Ok(CHUNKS as u64));
    wait_until("the first deletion", async || {
        chunk_bases(&machine.store).len() < CHUNKS
    })
    .await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(chunk_bases(&machine.store).len(), 0);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retention_settings_trim_the_stream() {
    let machine = Machine::new(TASKS);
    let store = &machine.store;
    let mut writer = machine.bootstrap(&FLAGS).await;
    let settings = pb::StreamSettings {
        retention_bytes: 1,
        ..Default::default()
    };
    writer.put_stream_with("a", settings).await;
    ship_three_chunks(&mut writer).await;
    wait_for_bases(store, &[2]).await;
    assert_eq!(writer.info("a").await.first_offset, 2);
    let settings = pb::StreamSettings {
        retention_ms: 1,
        ..Default::default()
    };
    writer.put_stream_with("b", settings).await;
    writer.ship("b", "x").await;
    wait_until_trimmed(&writer, "b", 1).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn wall_clock_skew_does_not_affect_retention() {
    const AGE: Duration = Duration::from_secs(8);
    const HOUR: Duration = Duration::from_secs(3_600);
    for ahead in [8 * HOUR, 72 * HOUR] {
        let machine = Machine::new(&[Shipper, Cleaner, Checkpointer]);
        let mut writer = machine.bootstrap(&FLAGS[..2]).await;
        let retention_ms = u64::try_from(AGE.as_millis()).unwrap();
        let settings = pb::StreamSettings {
            retention_ms,
            ..Default::default()
        };
        writer.put_stream_with("a", settings).await;
        let started = Instant::now();
        ship_three_chunks(&mut writer).await;
        for (clock_is_ahead, next_offset) in [(ahead, 4), (Duration::ZERO, 5)] {
            writer.stop().await;
            machine.set_clock_ahead(clock_is_ahead);
            writer = machine.start(&FLAGS[..2]).await;
            // This append moves the log time to the skewed clock.
            assert_eq!(
                writer.append("a", &["late"]).await.next_offset,
                Some(next_offset)
            );
            sleep(Duration::from_secs(2)).await;
            let info = writer.info("a").await;
            assert_eq!(
                (info.first_offset, info.chunk_count),
                (0, 3),
                "{ahead:?} ahead"
            );
        }
        wait_until_trimmed(&writer, "a", 3).await;
        assert!(started.elapsed() >= AGE, "{:?}", started.elapsed());
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn idle_running_time_survives_a_restart() {
    let machine = Machine::new(&[Shipper, Cleaner, Checkpointer]);
    let mut writer = machine.bootstrap(&FLAGS).await;
    let settings = pb::StreamSettings {
        retention_ms: 100_000,
        ..Default::default()
    };
    writer.put_stream_with("a", settings).await;
    ship_three_chunks(&mut writer).await;
    let sealed = Instant::now();
    sleep(Duration::from_secs(90)).await;
    writer.stop().await;
    let writer = machine.start(&FLAGS).await;
    wait_until_trimmed(&writer, "a", 3).await;
    assert!(
        sealed.elapsed() < Duration::from_secs(110),
        "{:?}",
        sealed.elapsed()
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn closed_stream_is_exempt_from_retention() {
    let machine = Machine::new(TASKS);
    let store = &machine.store;
    let mut writer = machine.bootstrap(&FLAGS).await;
    let keeps_one = pb::StreamSettings {
        retention_bytes: 1,
        ..Default::default()
    };
    for name in ["a", "b"] {
        writer.put_stream(name).await;
        for value in ["x", "y"] {
            writer.ship(name, value).await;
        }
    }
    writer.set_closed("a", true).await;
    writer.put_stream_with("a", keeps_one).await;
    writer.put_stream_with("b", keeps_one).await;
    // One round covers all streams, so once b is trimmed, a has been checked too.
    wait_until("the open one is trimmed", async || {
        chunk_bases(store).len() == 3
    })
    .await;
    assert_eq!(
        (
            writer.info("a").await.first_offset,
            writer.info("b").await.first_offset
        ),
        (0, 1)
    );
    writer.stop().await;
}

/// Returns one incompressible record of 512 KiB.
fn incompressible_record() -> Bytes {
    let mut value = vec![0; 512 << 10];
    SeededEntropy::new(1).fill(&mut value);
    Records::from_values([value]).unwrap().bytes().clone()
}

#[tokio::test(start_paused = true)]
async fn stalled_reader_of_deleted_chunk_gets_trimmed() {
    /// This is more data than a connection can buffer.
    const RECORDS: u64 = 32;
    let machine = Machine::new(TASKS);
    let store = &machine.store;
    let flags = [&FLAGS[..], &["--chunk-bytes", "67108864"]].concat();
    let mut writer = machine.bootstrap(&flags).await;
    writer.put_stream("a").await;
    let request = pb::AppendRequest {
        records: incompressible_record(),
        ..append("a", &["x"])
    };
    let mut session = writer.session().await;
    for number in 0..RECORDS {
        assert_eq!(
            offsets(session.append(request.clone()).await),
            (number, number + 1)
        );
    }
    writer.seal("a").await;
    assert_eq!(chunk_bases(store), [0]);
    let mut responses = writer.calls.read(read("a", 0)).await.unwrap().into_inner();
    assert!(matches!(
        responses.message().await.unwrap().unwrap().item,
        Some(Item::Start(_))
    ));
    assert_eq!(writer.trim("a", RECORDS).await, Ok(RECORDS));
    wait_for_bases(store, &[]).await;
    let refusal = loop {
        match responses.message().await.unwrap().unwrap().item {
            Some(Item::Batches(_)) => {}
            Some(Item::Refused(refusal)) => break refusal,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(refusal.reason(), pb::Reason::Trimmed);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn orphaned_objects_are_deleted() {
    let machine = Machine::new(TASKS);
    let store = &machine.store;
    let mut writer = machine.bootstrap(&FLAGS).await;
    let a = StreamId::new(writer.put_stream("a").await.stream_id).unwrap();
    ship_three_chunks(&mut writer).await;
    let dead = StreamId::new(writer.put_stream("b").await.stream_id).unwrap();
    writer.delete_stream("b").await;
    let chunk = |stream_id, intent| {
        names().chunk(&ChunkName {
            stream_id,
            base_offset: Offset::new(1),
            intent,
            r: 9,
            long_suffix: true,
        })
    };
    let never = StreamId::new(a.get() ^ (1 << 40)).unwrap();
    let orphans = [
        chunk(a, 1),
        names().key_object(a, 9),
        names().key_object(dead, 9),
        chunk(dead, 1),
    ];
    // These must be kept: a chunk newer than every snapshot, and objects of an unknown stream.
    let others = [
        chunk(a, u64::MAX),
        chunk(never, 1),
        names().key_object(never, 9),
    ];
    let exists = |key: &ObjectKey| store.objects().iter().any(|(stored, _)| stored == key);
    for key in orphans.iter().chain(&others) {
        store
            .put(key, Bytes::from_static(b"orphan"), Condition::Absent)
            .await
            .unwrap();
    }
    assert_eq!(writer.trim("a", 1).await, Ok(1));
    wait_until("deleting the orphans", async || !orphans.iter().any(exists)).await;
    assert!(others.iter().all(exists));
    let values = writer.values("a", 1).await;
    assert_eq!(values, [(1, "y".to_owned()), (2, "z".to_owned())]);
    writer.stop().await;
}

/// A copy of the bucket that got no deletions has any number of orphans.
#[tokio::test(start_paused = true)]
async fn all_orphans_are_deleted_after_one_orphan_age() {
    const ORPHANS: u64 = 11_000;
    let flags = ["--chunk-age", "3s", "--orphan-age", "1m"];
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
    let stream_id = id(writer.info("a").await.stream_id);
    writer.ship("a", "x").await;
    sleep(Duration::from_secs(45)).await;
    for r in 0..ORPHANS {
        let orphan = ChunkName {
            stream_id,
            base_offset: Offset::new(1),
            intent: 1,
            r,
            long_suffix: true,
        };
        machine
            .store
            .tamper(&names().chunk(&orphan), Bytes::from_static(b"orphan"));
    }
    sleep(Duration::from_secs(10)).await;
    assert_eq!(chunk_bases(&machine.store).len() as u64, ORPHANS + 1);
    sleep(Duration::from_secs(55)).await;
    assert_eq!(chunk_bases(&machine.store), [0]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn orphan_age_continues_across_short_terms() {
    let flags = ["--chunk-age", "3s", "--orphan-age", "1m"];
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
    let orphan = ChunkName {
        stream_id: id(writer.info("a").await.stream_id),
        base_offset: Offset::new(1),
        intent: 1,
        r: 9,
        long_suffix: true,
    };
    writer.ship("a", "x").await;
    let key = names().chunk(&orphan);
    machine.store.tamper(&key, Bytes::from_static(b"orphan"));
    let mut is_kept = Vec::new();
    for _ in 0..5 {
        sleep(Duration::from_secs(25)).await;
        is_kept.push(machine.store.objects().iter().any(|(it, _)| *it == key));
        // The entry records the running time.
        writer.append("a", &["y"]).await;
        machine.kill(writer).await;
        writer = machine.start(&flags).await;
    }
    assert_eq!([is_kept[0], is_kept[1], is_kept[4]], [true, true, false]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn undeletable_object_does_not_block_others() {
    let machine = Machine::new(TASKS);
    let store = &machine.store;
    let mut writer = machine.bootstrap(&FLAGS).await;
    let a = StreamId::new(writer.put_stream("a").await.stream_id).unwrap();
    writer.put_stream("b").await;
    for stream in ["a", "b"] {
        for value in ["x", "y"] {
            writer.ship(stream, value).await;
        }
    }
    let is_first_of_a = |key: &ObjectKey| {
        let chunk = names().parse_chunk(key);
        chunk.is_some_and(|chunk| (chunk.stream_id, chunk.base_offset.get()) == (a, 0))
    };
    let mut keys = store.objects().into_iter().map(|(key, _)| key);
    store.lock(&keys.find(is_first_of_a).expect("the chunk is stored"));
    let orphan = names().key_object(a, 9);
    store
        .put(&orphan, Bytes::from_static(b"orphan"), Condition::Absent)
        .await
        .unwrap();
    for stream in ["a", "b"] {
        assert_eq!(writer.trim(stream, 1).await, Ok(1));
    }
    wait_until("deleting all but the locked object", async || {
        let has_orphan = store.objects().iter().any(|(key, _)| *key == orphan);
        chunk_bases(store).len() == 3 && !has_orphan
    })
    .await;
    wait_for_metric(&writer, r#"deletions_overdue{kind="orphan"}"#, 1.0).await;
    store.clear_faults();
    wait_for_bases(store, &[1, 1]).await;
    wait_for_metric(&writer, r#"deletions_overdue{kind="orphan"}"#, 0.0).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn locked_chunk_does_not_keep_others_marked() {
    let machine = Machine::new(TASKS);
    let store = &machine.store;
    // Keep the default orphan age, so that no sweep deletes anything.
    let mut writer = machine.bootstrap(&FLAGS[..4]).await;
    writer.put_stream("a").await;
    ship_three_chunks(&mut writer).await;
    let is_first = |key: &ObjectKey| {
        names()
            .parse_chunk(key)
            .is_some_and(|chunk| chunk.base_offset.get() == 0)
    };
    let mut keys = store.objects().into_iter().map(|(key, _)| key);
    store.lock(&keys.find(is_first).expect("the chunk is stored"));
    assert_eq!(writer.trim("a", 2).await, Ok(2));
    wait_for_bases(store, &[0, 2]).await;
    sleep(Duration::from_secs(60)).await;
    // The archive grows by its heartbeats.
    let other_changes = || {
        let objects = store.objects().into_iter();
        let archived = objects
            .filter(|(key, _)| names().parse_archive(key).is_some())
            .count();
        store.changes() - archived as u64
    };
    let changes = other_changes();
    sleep(Duration::from_secs(180)).await;
    assert_eq!(
        other_changes(),
        changes,
        "deleted chunks must not be deleted again"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unavailable_store_gets_few_delete_requests() {
    const ORPHANS: u64 = 1_000;
    let machine = Machine::new(&[Shipper, Cleaner]);
    let store = &machine.store;
    let mut writer = machine.bootstrap(&FLAGS).await;
    let a = StreamId::new(writer.put_stream("a").await.stream_id).unwrap();
    writer.ship("a", "x").await;
    let count = || {
        store
            .objects()
            .iter()
            .filter(|(key, _)| names().parse_key_object(key).is_some())
            .count()
    };
    let objects = count();
    for r in 0..ORPHANS {
        store.tamper(&names().key_object(a, r), Bytes::from_static(b"orphan"));
        store.fail_next(StoreOperation::Delete, Fault::FailBefore);
    }
    let met = store.faults_injected();
    sleep(Duration::from_secs(60)).await;
    let calls = store.faults_injected() - met;
    assert!((1..200).contains(&calls), "{calls} calls");
    store.clear_faults();
    wait_until("deleting all orphans", async || count() == objects).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn sweep_builds_a_lost_chunk_again() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper, Cleaner], &FLAGS).await;
    let store = &machine.store;
    ship_three_chunks(&mut writer).await;
    let is_second = |key: &ObjectKey| {
        names()
            .parse_chunk(key)
            .is_some_and(|chunk| chunk.base_offset.get() == 1)
    };
    let found = store.objects().into_iter().find(|(key, _)| is_second(key));
    store.lose(&found.expect("the chunk is stored").0);
    wait_for_metric(&writer, "object_repairs_total", 1.0).await;
    assert_eq!(
        writer.values("a", 1).await,
        [(1, "y".to_owned()), (2, "z".to_owned())]
    );
    writer.stop().await;
}

// The following tests cover the objects of deleted streams.

const DELETION_FLAGS: [&str; 2] = ["--chunk-url-lifetime", "10s"];

/// How long the objects of a deleted stream are kept: twice the URL lifetime.
const DELETE_DELAY: Duration = Duration::from_secs(20);

fn id(stream_id: u64) -> StreamId {
    StreamId::new(stream_id).unwrap()
}

/// Returns the keys of all objects of a stream.
fn objects_of(store: &MemoryStore, stream_id: u64) -> Vec<ObjectKey> {
    let stream_id = id(stream_id);
    let keys = store.objects().into_iter().map(|(key, _)| key);
    keys.filter(|key| {
        names()
            .parse_chunk(key)
            .is_some_and(|chunk| chunk.stream_id == stream_id)
            || names().parse_key_object(key) == Some(stream_id)
    })
    .collect()
}

/// Creates a stream with two shipped chunks, and returns its id.
async fn create_shipped_stream(writer: &mut Writer, name: &str) -> u64 {
    let stream_id = writer.put_stream(name).await.stream_id;
    for value in ["x", "y"] {
        writer.ship(name, value).await;
    }
    stream_id
}

/// Sends the idempotent `DeleteStream` request, and returns the number of remaining objects.
async fn objects_left(writer: &mut Writer, name: &str, stream_id: u64) -> u64 {
    let cluster_id = CLUSTER.to_vec().into();
    let request = pb::DeleteStreamRequest {
        cluster_id,
        name: name.into(),
        stream_id,
    };
    writer
        .admin
        .delete_stream(request)
        .await
        .unwrap()
        .into_inner()
        .objects_left
}

/// Repeats `DeleteStream` until no objects remain.
async fn wait_until_deleted(writer: &mut Writer, name: &str, stream_id: u64) {
    let none_left = async {
        while objects_left(writer, name, stream_id).await > 0 {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(DEADLINE, none_left)
        .await
        .expect("the objects are deleted in time");
}

#[tokio::test(start_paused = true)]
async fn deleted_stream_objects_are_removed_after_urls_expire() {
    let machine = Machine::new(TASKS);
    let store = &machine.store;
    let mut writer = machine.bootstrap(&DELETION_FLAGS).await;
    let a = create_shipped_stream(&mut writer, "a").await;
    let b = create_shipped_stream(&mut writer, "b").await;
    let of_b = objects_of(store, b);
    assert_eq!((objects_of(store, a).len(), of_b.len()), (3, 3));
    // Add orphans from abandoned uploads.
    let orphan = ChunkName {
        stream_id: id(a),
        base_offset: Offset::new(1),
        intent: 5,
        r: 9,
        long_suffix: true,
    };
    for key in [names().chunk(&orphan), names().key_object(id(a), 9)] {
        store
            .put(&key, Bytes::from_static(b"orphan"), Condition::Absent)
            .await
            .unwrap();
    }

    let deleted = Instant::now();
    assert_eq!(
        objects_left(&mut writer, "a", a).await,
        3,
        "only objects known to the log are counted"
    );
    assert_eq!(
        objects_of(store, a).len(),
        5,
        "a reader may still use its URL"
    );
    let recreated = writer.put_stream("a").await.stream_id;
    writer.ship("a", "recreated").await;
    wait_until_deleted(&mut writer, "a", a).await;
    assert!(deleted.elapsed() >= DELETE_DELAY, "{:?}", deleted.elapsed());
    assert_eq!(objects_of(store, a), []);

    assert_eq!(
        objects_left(&mut writer, "a", a).await,
        0,
        "the request is idempotent"
    );
    assert_eq!(
        (objects_of(store, recreated).len(), objects_of(store, b)),
        (2, of_b)
    );
    assert_eq!(writer.values("a", 0).await, [(0, "recreated".to_owned())]);
    assert_eq!(
        writer.values("b", 0).await,
        [(0, "x".to_owned()), (1, "y".to_owned())]
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn deletion_survives_restart_and_store_faults() {
    let machine = Machine::new(&[Archiver, Shipper, Checkpointer]);
    let store = &machine.store;
    let mut writer = machine.bootstrap(&DELETION_FLAGS).await;
    let a = create_shipped_stream(&mut writer, "a").await;
    create_shipped_stream(&mut writer, "b").await;
    let deleted = Instant::now();
    assert_eq!(objects_left(&mut writer, "a", a).await, 3);
    writer.stop().await;
    assert_eq!(objects_of(store, a).len(), 3);
    // Simulate the wrong bucket, then a store that refuses requests or is unavailable.
    let mut writer = machine.start(&DELETION_FLAGS).await;
    let met = store.faults_injected();
    store.fail_next(StoreOperation::Get, Fault::NotFound);
    store.fail_next(StoreOperation::List, Fault::FailBefore);
    store.fail_next(StoreOperation::Delete, Fault::Refuse);
    store.fail_next(StoreOperation::Delete, Fault::TimeoutAfter);
    assert!(objects_left(&mut writer, "a", a).await > 0);
    wait_until_deleted(&mut writer, "a", a).await;
    assert_eq!(store.faults_injected() - met, 4);
    assert!(deleted.elapsed() >= DELETE_DELAY, "{:?}", deleted.elapsed());
    assert_eq!(objects_of(store, a), []);
    writer.stop().await;

    let mut writer = machine.start(&DELETION_FLAGS).await;
    assert_eq!(
        objects_left(&mut writer, "a", a).await,
        0,
        "the log knows that all are gone"
    );
    assert_eq!(writer.values("b", 0).await.len(), 2);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stream_without_records_is_deleted_immediately() {
    let machine = Machine::new(&[Shipper]);
    let mut writer = machine.bootstrap(&[]).await;
    let a = writer.put_stream("a").await.stream_id;
    assert_eq!(objects_left(&mut writer, "a", a).await, 0);
    // A stream with a pending upload may have an object that the log does not know.
    machine.store.fail_at_random(STORE_DOWN, 1);
    let b = writer.put_stream("b").await.stream_id;
    writer.append("b", &["x"]).await;
    writer.seal_only("b").await;
    assert_eq!(objects_left(&mut writer, "b", b).await, 1);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn deleted_streams_do_not_add_up_in_memory() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let names: Vec<_> = (0..20).map(|it| format!("s{it}")).collect();
    let mut ids: Vec<_> = vec![];
    for _ in 0..3 {
        writer.put_streams(&names).await;
        for name in &names {
            ids.push(writer.info(name).await.stream_id);
            writer.delete_stream(name).await;
        }
        // One range of ids remains.
        wait_for_metric(&writer, "metadata_memory_bytes", 32.0).await;
    }
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 60);
    writer.stop().await;
}

/// The attacker has a copy of the chunks, the KEK, and everything that remains in the store.
#[tokio::test(start_paused = true)]
async fn no_remaining_object_decrypts_a_deleted_stream() {
    let machine = Machine::new(&[Archiver, Shipper, Checkpointer]);
    let store = &machine.store;
    let mut writer = machine.bootstrap(&DELETION_FLAGS).await;
    let a = create_shipped_stream(&mut writer, "a").await;
    let b = create_shipped_stream(&mut writer, "b").await;
    wait_until_deleted(&mut writer, "a", a).await;
    writer.stop().await;
    let keks = Keks::load(&machine.dir.path().join("kek")).unwrap();
    let mut snapshots = 0;
    for (key, bytes) in store.objects() {
        assert_ne!(names().parse_key_object(&key), Some(id(a)));
        let Some(SnapshotName { index, term, .. }) = names().parse_snapshot(&key) else {
            continue;
        };
        let place = SnapshotId { index, term };
        let image = snapshot_object::open(key.as_str(), &bytes, names().cluster_id(), place, &keks);
        let state = State::decode(&image.unwrap()).unwrap();
        assert!(state.stream(id(a)).is_none(), "{key} has the stream's key");
        assert!(
            state
                .stream(id(b))
                .is_some_and(|stream| keks.unwrap(&stream.wrapped_key).is_ok())
        );
        snapshots += 1;
    }
    assert!(snapshots > 0);
}

/// Administrators discard a KEK once it is reported as unused, so the report must be accurate.
#[tokio::test(start_paused = true)]
async fn kek_is_unused_only_when_no_object_needs_it() {
    let machine = Machine::new(&[Archiver, Shipper, KeyRotation, Cleaner, Checkpointer]);
    let store = &machine.store;
    // The deletion delay is longer than the key file reload interval.
    let mut writer = machine.bootstrap(&DELETION_FLAGS).await;
    let a = create_shipped_stream(&mut writer, "a").await;
    let b = create_shipped_stream(&mut writer, "b").await;
    // Add a key object of `b` from an upload whose response was lost.
    let leftover = names().key_object(id(b), 9);
    store
        .put(&leftover, Bytes::from_static(b"left"), Condition::Absent)
        .await
        .unwrap();
    assert!(objects_left(&mut writer, "a", a).await > 0);
    let path = machine.dir.path().join("kek");
    let keys = std::fs::read_to_string(&path).unwrap();
    let second = Keks::generate("second", &SystemEntropy);
    std::fs::write(&path, format!("{keys}{}\n", second.lines().last().unwrap())).unwrap();

    sleep(DELETE_DELAY).await;
    wait_until("the first key is unused", async || {
        let keks = writer.get_info().await.keks;
        keks.len() == 2 && keks[0].unused
    })
    .await;
    assert_eq!(objects_of(store, a), []);
    assert!(!objects_of(store, b).contains(&leftover));
    wait_for_metric(&writer, "keks_in_use", 1.0).await;
    wait_for_metric(&writer, "key_rotations_left", 1_022.0).await;
    assert_eq!(writer.values("b", 0).await.len(), 2);
    writer.stop().await;
}
