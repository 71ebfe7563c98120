//! Tests of shipping: sealing and uploading chunks, key files and key objects, checkpoints and
//! snapshots.

use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::SnapshotDescriptor;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::SystemEntropy;
use pyramid_state::State;
use pyramid_state::view::StateImage;
use pyramid_storage::key_object::KeyObject;
use pyramid_storage::object_store::{
    Error, Fault, FaultRates, StoreLayer, StoreOperation, StoreRequest,
};
use pyramid_storage::snapshot_object::{self, SnapshotId};
use pyramid_storage::{
    ClusterId, Keks, MemoryStore, ObjectKey, ObjectNames, ObjectStore, owner_file,
};
use pyramid_wal::disk::Disk;
use pyramid_wal::disk::sim::SimDisk;
use pyramid_wal::{self as wal, LogEntry, PurgeMark, Wal};
use pyramid_writer::config::Config;
use pyramid_writer::log::data_dir::{DataDir, DataDirState};
use pyramid_writer::objects::checkpoint::{self, Checkpoint};
use pyramid_writer::replica;
use pyramid_writer::task::Task::{
    self, Archiver, Checkpointer, Cleaner, KeyRotation, Shipper, StoreMonitor,
};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{CLUSTER, DEADLINE, Writer, append, eventually, offsets, wait_until};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::store::{chunk_bases, names};

#[tokio::test(start_paused = true)]
async fn full_chunk_is_sealed_and_rest_stays_live() {
    let machine = Machine::new(&[Shipper]);
    let mut writer = machine.bootstrap(&[]).await;
    let settings = pb::StreamSettings {
        chunk_bytes: 1_000,
        chunk_age_ms: 0,
        ..Default::default()
    };
    writer.put_stream_with("a", settings).await;
    let large = "x".repeat(450);
    let mut session = writer.session().await;
    for _ in 0..5 {
        session.send(append("a", &[&large])).await;
    }
    for number in 0..5 {
        assert_eq!(offsets(session.response().await), (number, number + 1));
    }
    wait_until("sealing by size", async || {
        writer.info("a").await.shipped_offset == 4
    })
    .await;
    let info = writer.info("a").await;
    assert_eq!((info.next_offset, info.chunk_count), (5, 2));
    assert_eq!(chunk_bases(&machine.store), [0, 2]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn old_record_is_sealed_into_a_small_chunk() {
    let (_machine, mut writer) = Machine::with_stream_a(&[Shipper], &["--chunk-age", "1ms"]).await;
    writer.append("a", &["x"]).await;
    let info = writer.wait_until_shipped("a").await;
    assert_eq!(
        (info.shipped_offset, info.chunk_count, info.unshipped_bytes),
        (1, 1, 0)
    );
    writer.stop().await;
}

/// Records the keys of all puts, in order.
#[derive(Debug, Default)]
struct PutRecorder {
    store: MemoryStore,
    puts: Mutex<Vec<String>>,
}

impl StoreLayer for PutRecorder {
    fn inner(&self) -> &dyn ObjectStore {
        &self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        if request.operation == StoreOperation::Put {
            self.puts.lock().unwrap().push(request.key.to_owned());
        }
        forward().await
    }
}

#[tokio::test(start_paused = true)]
async fn owner_file_then_key_object_then_chunks_are_stored() {
    let machine = Machine::new(&[Archiver, Shipper]);
    let store = Arc::new(PutRecorder::default());
    let of_replica = Arc::clone(&store);
    let config = machine.dir.config(&["--store-prefix", "some/where"]);
    let mut writer = machine
        .start_with(config, |parts| parts.store = of_replica)
        .await;
    writer.bootstrap(CLUSTER).await.unwrap();
    let stream_id = writer.put_stream("a").await.stream_id;
    for _ in 0..3 {
        writer.append("a", &["x", "y"]).await;
        assert_eq!(writer.seal("a").await.unshipped_bytes, 0);
    }
    let names = ObjectNames::new("some/where", ClusterId::new(CLUSTER)).unwrap();
    let mut puts = store.puts.lock().unwrap().clone();
    assert_eq!(puts[0], names.owner_file(0).to_string());
    puts.retain(|key| !key.starts_with(&names.archive_prefix()));
    assert_eq!(puts.len(), 5, "{puts:?}");
    let id = StreamId::new(stream_id).unwrap();
    assert!(
        puts[1].starts_with(&names.key_objects_prefix(id)),
        "{puts:?}"
    );
    let chunks: Vec<_> = puts[2..]
        .iter()
        .map(|key| names.parse_chunk(&key.parse().unwrap()).unwrap())
        .map(|chunk| (chunk.stream_id, chunk.base_offset.get()))
        .collect();
    assert_eq!(chunks, [(id, 0), (id, 2), (id, 4)]);
    let file = owner_file::read(&store.store, &names, 0).await.unwrap();
    assert_eq!(file.0.cluster_id, names.cluster_id());
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn store_faults_only_delay_shipping() {
    const COUNT: u64 = 60;
    let machine = Machine::new(&[StoreMonitor, Shipper]);
    let store = &*machine.store;
    let mut writer = machine.bootstrap(&[]).await;
    for stream in ["a", "b", "c"] {
        let settings = pb::StreamSettings {
            chunk_bytes: 400,
            chunk_age_ms: 1,
            ..Default::default()
        };
        writer.put_stream_with(stream, settings).await;
    }
    let rates = FaultRates {
        fail_before: 60,
        timeout_after: 60,
        not_found: 60,
        cut_body: 60,
        wrong_bit: 60,
        delay: 0,
    };
    store.fail_at_random(rates, 7);
    for fault in [Fault::FailBefore, Fault::Refuse, Fault::TimeoutAfter] {
        store.fail_next(StoreOperation::Put, fault);
    }
    let expected: Vec<_> = (0..COUNT).map(|n| (n, n.to_string())).collect();
    for (_, value) in &expected {
        for stream in ["a", "b", "c"] {
            assert!(writer.append(stream, &[value]).await.first_offset.is_some());
        }
        // Spread the records over several checks of the shipper.
        sleep(Duration::from_millis(10)).await;
    }
    for stream in ["a", "b", "c"] {
        let info = writer.wait_until_shipped(stream).await;
        assert!(info.chunk_count > 1, "too few chunks: {info:?}");
    }
    assert!(
        store.faults_injected() >= 5,
        "too few faults: {}",
        store.faults_injected()
    );
    store.clear_faults();
    for stream in ["a", "b", "c"] {
        assert_eq!(writer.values(stream, 0).await, expected);
    }
    assert_eq!(writer.get_info().await.open_seals, 0);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retry_delay_requested_by_store_is_honored() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    writer.append("a", &["0"]).await;
    // This is ten times the shipper's own initial backoff.
    let wait = Duration::from_secs(1);
    machine
        .store
        .fail_next(StoreOperation::Put, Fault::Busy(wait));
    let started = Instant::now();
    writer.seal("a").await;
    assert_eq!(machine.store.faults_injected(), 1);
    assert!(started.elapsed() >= wait, "{:?}", started.elapsed());
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn uploads_are_serialized_on_a_slow_link() {
    let machine = Machine::new(&[Shipper]);
    let mut writer = machine.bootstrap(&[]).await;
    // This exceeds the maximum backoff, so plain retries would always overlap.
    machine
        .store
        .slow_down_puts(".chunk", Duration::from_secs(11));
    let streams = ["a", "b", "c", "d"];
    for stream in streams {
        writer.put_stream(stream).await;
        writer.append(stream, &["x"]).await;
    }
    for stream in streams {
        writer.seal_only(stream).await;
    }
    for stream in streams {
        assert_eq!(writer.wait_until_shipped(stream).await.chunk_count, 1);
    }
    assert!(
        machine.store.faults_injected() >= 4,
        "all four uploads started concurrently"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn one_stream_wastes_little_of_a_slow_link() {
    let (mut machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    for _ in 0..40 {
        writer.append("a", &["x"]).await;
        writer.seal_only("a").await;
    }
    writer.stop().await;

    machine
        .store
        .slow_down_puts(".chunk", Duration::from_secs(1));
    machine.tasks = &[Shipper];
    let mut writer = machine.start(&[]).await;
    let started = Instant::now();
    assert_eq!(writer.wait_until_shipped("a").await.chunk_count, 40);
    // If uploads overlapped again after each success, this would take 80 s.
    assert!(
        started.elapsed() < Duration::from_secs(65),
        "{:?}",
        started.elapsed()
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stalled_log_does_not_cause_a_second_upload() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    writer.ship("a", "0").await;
    writer.append("a", &["1"]).await;
    machine
        .store
        .fail_next(StoreOperation::Put, Fault::Delay(Duration::from_secs(1)));
    writer.seal_only("a").await;
    wait_until("the upload", async || machine.store.faults_injected() == 1).await;
    machine.disk.set_stalled(true);
    // This exceeds the timeout of any object store request.
    sleep(Duration::from_secs(400)).await;
    machine.disk.set_stalled(false);
    assert_eq!(writer.wait_until_shipped("a").await.chunk_count, 2);
    assert_eq!(chunk_bases(&machine.store), [0, 1]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn chunks_overtake_a_slow_upload_but_not_its_commit() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    writer.ship("a", "0").await;
    machine
        .store
        .fail_next(StoreOperation::Put, Fault::Delay(Duration::from_secs(10)));
    for _ in 1..=40 {
        writer.append("a", &["x"]).await;
        writer.seal_only("a").await;
    }
    sleep(Duration::from_secs(5)).await;
    // A stream has up to 32 chunks in flight.
    assert_eq!(
        chunk_bases(&machine.store),
        Vec::from_iter([0].into_iter().chain(2..=32))
    );
    assert_eq!(writer.info("a").await.shipped_offset, 1);

    assert_eq!(writer.wait_until_shipped("a").await.chunk_count, 41);
    assert_eq!(chunk_bases(&machine.store), Vec::from_iter(0..=40));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failed_upload_repeats_only_the_chunks_from_there_on() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    writer.ship("a", "0").await;
    machine
        .store
        .fail_next(StoreOperation::Put, Fault::Delay(Duration::from_secs(10)));
    machine
        .store
        .fail_next(StoreOperation::Put, Fault::FailBefore);
    for value in ["1", "2", "3"] {
        writer.append("a", &[value]).await;
        writer.seal_only("a").await;
    }
    assert_eq!(writer.wait_until_shipped("a").await.chunk_count, 4);
    assert_eq!(chunk_bases(&machine.store), [0, 1, 2, 3, 3]);
    wait_for_metric(&writer, "upload_failures_total{reason=\"store\"}", 1.0).await;
    let expected: Vec<_> = (0..4).map(|n: u64| (n, n.to_string())).collect();
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn upload_interrupted_by_shutdown_is_resumed() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper, Checkpointer], &[]).await;
    let store = &*machine.store;
    writer.ship("a", "0").await;
    store.fail_next(StoreOperation::Put, Fault::Hang);
    writer.append("a", &["1", "2"]).await;
    assert_eq!(writer.seal_only("a").await, 3);
    writer.append("a", &["3"]).await;
    assert_eq!(writer.seal_only("a").await, 4);
    wait_until("the put after the hanging one", async || {
        chunk_bases(store) == [0, 3]
    })
    .await;
    assert_eq!(
        (writer.get_info().await.open_seals, store.faults_injected()),
        (2, 1)
    );
    assert!(
        writer.append("a", &["4"]).await.first_offset.is_some(),
        "appends are still accepted"
    );
    writer.stop().await;

    let mut writer = machine.start(&[]).await;
    wait_until("the uploads", async || {
        writer.get_info().await.open_seals == 0
    })
    .await;
    assert_eq!(chunk_bases(store), [0, 1, 3, 3]);
    let expected: Vec<_> = (0..5).map(|n: u64| (n, n.to_string())).collect();
    assert_eq!(writer.values("a", 0).await, expected);
    assert_eq!(writer.info("a").await.shipped_offset, 4);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn deletion_does_not_wait_for_an_upload() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    writer.append("a", &["0"]).await;
    machine
        .store
        .fail_next(StoreOperation::Put, Fault::FailBefore);
    writer.seal_only("a").await;
    writer.delete_stream("a").await;
    assert_eq!(writer.get_info().await.open_seals, 0);
    writer.put_stream("a").await;
    writer.ship("a", "recreated").await;
    assert_eq!(writer.values("a", 0).await, [(0, "recreated".to_owned())]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn damaged_chunk_is_reported_and_returns_no_records() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    let store = &*machine.store;
    writer.append("a", &["0", "1"]).await;
    writer.seal("a").await;
    let objects = store.objects();
    let (key, bytes) = objects
        .iter()
        .find(|(key, _)| key.as_str().ends_with(".chunk"))
        .unwrap();
    let mut damaged = bytes.to_vec();
    *damaged.last_mut().unwrap() ^= 1;
    store.tamper(key, damaged.into());
    let items = writer.read(crate::harness::read("a", 0)).await;
    match &items[1..] {
        [pb::read_response::Item::Refused(refusal)] => {
            assert_eq!(
                (refusal.reason(), refusal.retry),
                (pb::Reason::Damaged, false)
            );
            assert!(
                refusal.message.contains(key.as_str()),
                "{}",
                refusal.message
            );
        }
        other => panic!("{other:?}"),
    }
    store.tamper(key, bytes.clone());
    let expected = [(0, "0".to_owned()), (1, "1".to_owned())];
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}

// The following tests change the key file while a replica is running.

/// The reload interval of the key file.
const KEY_RELOAD_INTERVAL: Duration = Duration::from_secs(5);

#[tokio::test(start_paused = true)]
async fn missing_kek_is_reported_and_does_not_stop_reads() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    writer.ship("a", "x").await;
    let path = machine.dir.path().join("kek");
    let key = fs::read(&path).unwrap();
    let other = Keks::generate("other", &SystemEntropy);
    let keks = Keks::load(&path).unwrap();
    let hazard = format!(
        "its keys exist only in memory, because it has rejected the key file: the active KEK {:?} \
         is missing from the key file",
        keks.newest_id()
    );
    for (content, refused, hazard) in [(other.as_bytes(), 1.0, hazard.as_str()), (&key, 0.0, "")] {
        fs::write(&path, content).unwrap();
        sleep(KEY_RELOAD_INTERVAL).await;
        wait_for_metric(&writer, "key_file_refused", refused).await;
        let info = writer.get_info().await;
        assert_eq!(info.restart_hazard, hazard);
        let active = info.keks.iter().find(|kek| kek.active).unwrap();
        assert_eq!(
            active.fingerprint[..],
            keks.fingerprint(keks.newest_id()).unwrap()[..]
        );
        assert_eq!(writer.values("a", 0).await, [(0, "x".to_owned())]);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn active_kek_cannot_be_removed_even_if_unused() {
    let (machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    // Creating the stream has recorded the active KEK in the log.
    writer.delete_stream("a").await;
    let other = Keks::generate("other", &SystemEntropy);
    fs::write(machine.dir.path().join("kek"), other.as_bytes()).unwrap();
    sleep(KEY_RELOAD_INTERVAL).await;
    wait_for_metric(&writer, "key_file_refused", 1.0).await;
    writer.put_stream("b").await;
    assert_eq!(writer.streams_per_kek().await, [1]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retired_kek_stays_retired_when_the_file_is_reordered() {
    let (machine, mut writer) = Machine::with_stream_a(&[KeyRotation], &[]).await;
    let path = machine.dir.path().join("kek");
    let old = fs::read(&path).unwrap();
    let new = Keks::generate("new", &SystemEntropy);
    fs::write(&path, [&old, new.as_bytes()].concat()).unwrap();
    wait_until("the rotation", async || {
        writer.streams_per_kek().await == [0, 1]
    })
    .await;
    fs::write(&path, [new.as_bytes(), &old].concat()).unwrap();
    wait_until("the reload", async || {
        writer.get_info().await.keks[0].id == "new"
    })
    .await;
    writer.put_stream("b").await;
    assert_eq!(writer.streams_per_kek().await, [2, 0]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn added_kek_rotates_all_streams() {
    let machine = Machine::new(&[KeyRotation]);
    let directory = machine.dir.path().join("kek");
    fs::remove_file(&directory).unwrap();
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("1"), [1; 32]).unwrap();
    let mut writer = machine.bootstrap(&[]).await;
    writer.put_stream("a").await;
    assert_eq!(writer.streams_per_kek().await, [1]);

    fs::write(directory.join("2"), [2; 32]).unwrap();
    sleep(KEY_RELOAD_INTERVAL).await;
    wait_until("the rotation", async || {
        writer.streams_per_kek().await == [0, 1]
    })
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn added_kek_waits_for_its_confirmation() {
    let machine = Machine::new(&[KeyRotation]);
    let directory = machine.dir.path().join("kek");
    fs::remove_file(&directory).unwrap();
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("1"), [1; 32]).unwrap();
    let mut writer = machine.bootstrap(&["--confirm-new-keys"]).await;
    wait_until("the first key is active", async || {
        writer.get_info().await.keks[0].active
    })
    .await;
    fs::write(directory.join("2"), [2; 32]).unwrap();
    sleep(2 * KEY_RELOAD_INTERVAL).await;
    let keks = writer.get_info().await.keks;
    // This is the start of what `sha256sum` prints for the file.
    assert_eq!(
        format!("{:x}", keks[1].fingerprint),
        "75877bb41d393b5fb8455ce60ecd8dda"
    );
    assert_eq!([keks[0].unconfirmed, keks[1].unconfirmed], [false, true]);
    assert!(keks[1].waiting.contains("not confirmed"), "{keks:?}");
    writer.put_stream("a").await;

    for (kek, streams) in keks.into_iter().zip([[1, 0], [0, 1]]) {
        let cluster_id = CLUSTER.to_vec().into();
        let request = pb::ConfirmKekRequest {
            cluster_id,
            fingerprint: kek.fingerprint,
        };
        writer.admin.confirm_kek(request).await.unwrap();
        sleep(KEY_RELOAD_INTERVAL).await;
        assert_eq!(
            writer.streams_per_kek().await,
            streams,
            "key {} is confirmed",
            kek.id
        );
    }
    assert!(
        writer
            .get_info()
            .await
            .keks
            .iter()
            .all(|kek| !kek.unconfirmed)
    );
    writer.stop().await;
}

fn key_objects(store: &MemoryStore) -> Vec<(ObjectKey, Bytes)> {
    let names = names();
    let objects = store.objects().into_iter();
    objects
        .filter(|(key, _)| names.parse_key_object(key).is_some())
        .collect()
}

fn has_key_object(store: &MemoryStore, key: &ObjectKey) -> bool {
    key_objects(store).iter().any(|(stored, _)| stored == key)
}

/// Creates a stream with one chunk, and returns its id.
async fn create_stream_with_chunk(writer: &mut Writer) -> StreamId {
    let stream_id = writer.put_stream("a").await.stream_id;
    writer.ship("a", "x").await;
    StreamId::new(stream_id).unwrap()
}

#[tokio::test(start_paused = true)]
async fn nothing_is_shipped_until_its_objects_are_read_back() {
    for suffix in [".pyk", ".chunk"] {
        let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
        let store = &*machine.store;
        store.lose_puts(suffix);
        writer.append("a", &["x"]).await;
        writer.seal_only("a").await;
        wait_until("a second attempt", async || {
            assert_eq!(
                writer.info("a").await.shipped_offset,
                0,
                "a lost {suffix} went unnoticed"
            );
            store.faults_injected() >= 2
        })
        .await;
        let error = writer.get_info().await.shipping_error;
        assert!(error.contains(suffix), "{error}");
        store.clear_faults();
        writer.wait_until_shipped("a").await;
        assert_eq!((key_objects(store).len(), chunk_bases(store)), (1, vec![0]));
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_key_object_is_restored() {
    let machine = Machine::new(&[Shipper, Cleaner]);
    // The store is swept 24 times per orphan age, so every 10 s.
    let mut writer = machine.bootstrap(&["--orphan-age", "4m"]).await;
    create_stream_with_chunk(&mut writer).await;
    let (key, _) = key_objects(&machine.store).remove(0);
    machine.store.lose(&key);
    wait_for_metric(&writer, "key_objects_restored_total", 1.0).await;
    assert!(has_key_object(&machine.store, &key));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_key_object_is_restored_soon_after_startup() {
    let machine = Machine::new(&[Shipper, Cleaner]);
    // By default there is an hour between two sweeps.
    let mut writer = machine.bootstrap(&[]).await;
    create_stream_with_chunk(&mut writer).await;
    writer.stop().await;
    let (key, _) = key_objects(&machine.store).remove(0);
    machine.store.lose(&key);
    let writer = machine.start(&[]).await;
    wait_for_metric(&writer, "key_objects_restored_total", 1.0).await;
    assert!(has_key_object(&machine.store, &key));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn orphaned_key_object_is_kept_while_current_one_is_lost() {
    let machine = Machine::new(&[Shipper, Cleaner]);
    let store = &*machine.store;
    // An orphan is old enough at the second sweep that lists it.
    let mut writer = machine.bootstrap(&["--orphan-age", "1s"]).await;
    let stream_id = create_stream_with_chunk(&mut writer).await;
    let (current, bytes) = key_objects(store).remove(0);
    let orphan = names().key_object(stream_id, 9);
    store.tamper(&orphan, bytes);
    for sweep in 0..3 {
        store.lose(&current);
        wait_until("the current key object is stored again", async || {
            has_key_object(store, &current)
        })
        .await;
        assert!(
            has_key_object(store, &orphan),
            "sweep {sweep} deleted the last readable one"
        );
    }
    wait_until("the orphan is deleted", async || {
        !has_key_object(store, &orphan)
    })
    .await;
    assert!(has_key_object(store, &current));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn last_readable_key_object_is_never_deleted() {
    let damaged = Bytes::from_static(b"damaged");
    for is_lost in [true, false] {
        let machine = Machine::new(&[Archiver, Shipper, Checkpointer, KeyRotation, Cleaner]);
        let store = &*machine.store;
        let directory = machine.dir.path().join("kek");
        fs::remove_file(&directory).unwrap();
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("1"), [1; 32]).unwrap();
        let mut writer = machine.bootstrap(&[]).await;
        let stream_id = create_stream_with_chunk(&mut writer).await;
        let (first, _) = key_objects(store).remove(0);

        // A new KEK causes a new key object to replace this one after the recovery window.
        fs::write(directory.join("2"), [2; 32]).unwrap();
        // The store loses or damages the new object after each read-back.
        for _ in 0..3 {
            let (newest, _) = eventually("the second key object is stored", async || {
                let mut objects = key_objects(store).into_iter();
                objects.find(|(key, bytes)| *key != first && *bytes != damaged)
            })
            .await;
            assert!(
                has_key_object(store, &first),
                "the last readable key object was deleted"
            );
            if is_lost {
                store.lose(&newest);
            } else {
                store.tamper(&newest, damaged.clone());
            }
        }
        wait_until("the first key object is deleted", async || {
            !has_key_object(store, &first)
        })
        .await;

        let keks = Keks::load(&directory).unwrap();
        let objects = key_objects(store);
        let (key, bytes) = objects.first().expect("the second key object is there");
        let cluster_id = ClusterId::new(CLUSTER);
        let opened = KeyObject::open(key.as_str(), bytes, cluster_id, stream_id, &keks);
        assert_eq!(opened.unwrap().name, "a");
        writer.stop().await;
    }
}

// The following tests cover checkpoints and snapshots: what a replica reads at startup, and what it
// purges from its log.

/// The tasks that together publish a snapshot.
const SNAPSHOT_TASKS: &[Task] = &[Archiver, Shipper, Checkpointer];

/// The size of a record value. Eight records fill a WAL segment.
const VALUE_BYTES: usize = 250_000;

/// Returns a configuration that seals immediately and writes checkpoints frequently.
fn config(machine: &Machine) -> Config {
    let mut config = machine.dir.config(&["--chunk-age", "1ms"]);
    config.checkpoint_bytes = 256 << 10;
    config
}

async fn start(machine: &Machine) -> Writer {
    machine
        .try_start(config(machine))
        .await
        .expect("the replica starts")
        .0
}

/// Returns the names of the checkpoint files, oldest first.
fn checkpoints(machine: &Machine) -> Vec<String> {
    let mut names = machine.disk.list("checkpoint").unwrap();
    names.sort();
    names
}

/// Returns the name of the oldest WAL segment.
fn oldest_segment(machine: &Machine) -> String {
    let names = machine.disk.list("wal").unwrap().into_iter();
    names
        .filter(|name| !name.starts_with("spare"))
        .min()
        .unwrap()
}

/// Appends records, numbered from `from`.
async fn fill(writer: &mut Writer, stream: &str, from: u64, count: u64) {
    let mut session = writer.session().await;
    for number in from..from + count {
        let value = format!("{number} {}", "x".repeat(VALUE_BYTES));
        session.send(append(stream, &[&value])).await;
        assert_eq!(offsets(session.response().await), (number, number + 1));
    }
}

/// Returns the numbers of all records, after checking that each equals its offset.
async fn numbers(writer: &mut Writer, stream: &str) -> Vec<u64> {
    let values = writer.values(stream, 0).await;
    let number = |value: &str| value.split(' ').next().unwrap().parse::<u64>().unwrap();
    values
        .iter()
        .map(|(offset, value)| (*offset == number(value)).then_some(*offset).unwrap())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn log_is_purged_and_restart_loses_nothing() {
    let mut machine = Machine::new(SNAPSHOT_TASKS);
    let mut writer = start(&machine).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    let mut written = 10;
    let first = oldest_segment(&machine);
    fill(&mut writer, "a", 0, written).await;
    let purging = async {
        while oldest_segment(&machine) == first {
            fill(&mut writer, "a", written, 1).await;
            written += 1;
            // Wait for shipping, so the amount written before the first purge is not a race.
            writer.wait_until_shipped("a").await;
        }
    };
    timeout(DEADLINE, purging).await.expect("the log is purged");
    assert!(
        checkpoints(&machine).len() <= 4,
        "two, the candidate, and one being written"
    );
    // Restart once after a crash, and then after clean shutdowns.
    machine.kill(writer).await;
    for damages in [false, true] {
        let mut writer = start(&machine).await;
        assert_eq!(
            numbers(&mut writer, "a").await,
            (0..written).collect::<Vec<_>>()
        );
        fill(&mut writer, "a", written, 1).await;
        written += 1;
        writer.stop().await;
        if damages {
            let newest = checkpoints(&machine).pop().unwrap();
            machine
                .disk
                .damage(&format!("checkpoint/{newest}"), |bytes| bytes[200] ^= 1)
                .unwrap();
        }
    }
    let mut writer = start(&machine).await;
    assert_eq!(
        numbers(&mut writer, "a").await,
        (0..written).collect::<Vec<_>>()
    );
    writer.stop().await;
}

/// Builds the disk of a new replica from the newest snapshot and the log after it.
async fn replicate(from: &Machine, to: &Machine) -> SnapshotDescriptor {
    let open = |machine: &Machine| DataDir::open(Arc::new(machine.disk.clone())).unwrap();
    let source = open(from);
    let config = replica::wal_config(&config(from), &**source.disk());
    let DataDirState::Member(identity) = source.contents() else {
        panic!("the first replica")
    };
    let held = checkpoint::find(&**source.disk(), &CLUSTER)
        .unwrap()
        .newest
        .unwrap();
    let snapshot = held
        .image
        .state
        .snapshot()
        .expect("a snapshot was published")
        .clone();
    let base = Some(&held.base);
    let (log, opened, _driver) =
        Wal::open_driven(source.disk().clone(), config, &identity, base).unwrap();

    let names = names();
    let SnapshotDescriptor {
        epoch,
        index,
        term,
        r,
        size,
        ..
    } = *snapshot;
    let key = names.snapshot(epoch, index, term, r);
    let object = from.store.get(&key, 0..size).await.unwrap();
    let keks = Keks::load(&from.dir.path().join("kek")).unwrap();
    let place = SnapshotId { index, term };
    let image = snapshot_object::open(
        key.as_str(),
        &object.bytes,
        names.cluster_id(),
        place,
        &keks,
    );
    let state = State::decode(&image.unwrap()).unwrap();

    let mut target = open(to);
    let identity = target
        .bootstrap(CLUSTER, 1, &SystemEntropy, &config)
        .unwrap();
    let covers = state.applied().unwrap();
    assert_eq!((covers.term, covers.index), (term, index));
    let image = StateImage {
        state,
        snapshot: Some(snapshot.clone()),
        ..StateImage::default()
    };
    let base = wal::CheckpointBase {
        covers,
        flushed_lsn: 0,
        terms: Vec::new(),
    };
    Checkpoint { image, base }
        .write(&**target.disk(), &CLUSTER)
        .unwrap();
    let (copy, _, driver) =
        Wal::open_driven(target.disk().clone(), config, &identity, None).unwrap();
    let done = || Box::new(|result: std::io::Result<()>| result.unwrap());
    copy.save_vote(opened.vote.unwrap(), done()).unwrap();
    copy.purge(
        PurgeMark {
            upto: covers,
            complete_at: snapshot.complete_at,
        },
        done(),
    )
    .unwrap();
    let entries: Vec<LogEntry> = log.entries(index + 1..u64::MAX, None).unwrap();
    assert!(
        entries
            .first()
            .is_some_and(|entry| entry.id.index == index + 1)
    );
    copy.append(entries, done()).unwrap();
    copy.save_committed(opened.committed.unwrap()).unwrap();
    copy.stop();
    driver.run(Duration::ZERO).await;
    copy.close().unwrap();
    log.close().unwrap();
    (*snapshot).clone()
}

#[tokio::test(start_paused = true)]
async fn new_replica_starts_from_snapshot_and_later_log() {
    let machine = Machine::new(SNAPSHOT_TASKS);
    let mut writer = start(&machine).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    for stream in ["a", "b"] {
        writer.put_stream(stream).await;
        fill(&mut writer, stream, 0, 3).await;
    }
    writer.init_producer("a", "p", None).await.unwrap();
    wait_until("publishing a snapshot", async || {
        machine
            .store
            .objects()
            .iter()
            .any(|(key, _)| key.as_str().contains("/s/"))
    })
    .await;
    fill(&mut writer, "a", 3, 2).await;
    let expected = (writer.info("a").await, writer.info("b").await);
    writer.stop().await;

    let mut other = machine.copy();
    other.disk = SimDisk::new();
    let snapshot = replicate(&machine, &other).await;
    assert!(snapshot.index <= snapshot.complete_at);
    let mut writer = start(&other).await;
    assert_eq!(numbers(&mut writer, "a").await, [0, 1, 2, 3, 4]);
    assert_eq!(numbers(&mut writer, "b").await, [0, 1, 2]);
    let a = writer.info("a").await;
    let b = writer.info("b").await;
    assert_eq!(
        (a.next_offset, a.stream_id),
        (expected.0.next_offset, expected.0.stream_id)
    );
    assert_eq!(
        (b.next_offset, b.stream_id),
        (expected.1.next_offset, expected.1.stream_id)
    );
    assert!(writer.init_producer("a", "p", None).await.unwrap().existed);
    writer.stop().await;
}

/// Returns the keys of all snapshots in the store, oldest first.
fn snapshots(store: &MemoryStore) -> Vec<ObjectKey> {
    let names = names();
    let keys = store.objects().into_iter().map(|(key, _)| key);
    keys.filter(|key| names.parse_snapshot(key).is_some())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn late_snapshot_of_fenced_writer_does_not_block_startup() {
    let machine = Machine::new(SNAPSHOT_TASKS);
    let flags = ["--chunk-age", "1ms", "--orphan-age", "1s"];
    let mut writer = machine.bootstrap(&flags).await;
    writer.put_stream("a").await;
    writer.append("a", &["x"]).await;
    let names = names();
    let late = names.snapshot(0, 1_000_000, 1, 7);
    machine
        .store
        .tamper(&late, Bytes::from_static(b"a snapshot"));
    wait_until("deleting the late snapshot", async || {
        !snapshots(&machine.store).contains(&late)
    })
    .await;
    writer.stop().await;
    let mut writer = machine.start(&flags).await;
    assert_eq!(writer.values("a", 0).await.len(), 1);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn idle_writer_replaces_a_lost_snapshot() {
    // Any task could write an entry that causes a snapshot.
    let machine = Machine::new(Task::ALL);
    let flags = ["--chunk-age", "1ms", "--orphan-age", "1s"];
    let mut writer = machine.bootstrap(&flags).await;
    writer.put_stream("a").await;
    writer.append("a", &["x"]).await;
    // The clock is paused, so all work caused by the append is done after this sleep.
    sleep(Duration::from_secs(60)).await;
    let before = snapshots(&machine.store);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(
        snapshots(&machine.store),
        before,
        "an idle Writer publishes nothing"
    );
    machine
        .store
        .lose(before.last().expect("a snapshot is published"));
    eventually("publishing another snapshot", async || {
        snapshots(&machine.store)
            .pop()
            .filter(|newest| !before.contains(newest))
    })
    .await;
    writer.stop().await;
}
