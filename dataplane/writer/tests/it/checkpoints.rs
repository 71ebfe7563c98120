//! A replica that lasts: what it reads back at a start, and what its log forgets.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::SystemEntropy;
use pyramid_protocol::pb::stored::v1::SnapshotDescriptor;
use pyramid_storage::snapshot_object::{self, SnapshotPlace};
use pyramid_storage::{ClusterId, Keks, MemoryStore, ObjectKey, ObjectNames, ObjectStore};
use pyramid_writer::config::Config;
use pyramid_writer::log::data_dir::{Contents, DataDir};
use pyramid_writer::log::disk::{Disk, RealDisk};
use pyramid_writer::log::wal::{self, LogEntry, Purged, Wal};
use pyramid_writer::objects::checkpoint::{self, Checkpoint};
use pyramid_writer::replica;
use pyramid_writer::state::State;
use pyramid_writer::state::view::Image;
use tokio::time::{sleep, timeout};

use crate::machine::Machine;
use crate::writer::{CLUSTER, DEADLINE, Folder, Writer, append, eventually, offsets};

/// Value of a record: eight of them fill a file of the log. Unit: bytes.
const VALUE_BYTES: usize = 250_000;

/// Streams are cut at once, checkpoints are due after little log.
fn config(folder: &Folder) -> Config {
    let mut config = folder.config(&["--chunk-age-ms", "1"]);
    config.checkpoint_bytes = 256 << 10;
    config
}

async fn start(folder: &Folder, store: &Arc<MemoryStore>) -> Writer {
    let store = Arc::clone(store);
    let started = folder.try_start_with(config(folder), |parts| parts.store = store).await;
    started.expect("the replica starts")
}

fn files(folder: &Folder, dir: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder.path().join("data").join(dir)).unwrap();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// The oldest segment of the log.
fn oldest_segment(folder: &Folder) -> PathBuf {
    let segments = files(folder, "wal").into_iter();
    segments.filter(|path| !name(path).starts_with("spare")).min().unwrap()
}

fn name(path: &Path) -> String {
    path.file_name().unwrap().to_str().unwrap().to_owned()
}

/// Appends records, numbered from `from`.
async fn fill(writer: &mut Writer, stream: &str, from: u64, count: u64) {
    let mut session = writer.session().await;
    for number in from..from + count {
        let value = format!("{number} {}", "x".repeat(VALUE_BYTES));
        session.send(append(stream, &[&value])).await;
        assert_eq!(offsets(session.answer().await), (number, number + 1));
    }
}

/// Ends it without a stop. As after the end of a process, nothing of it works on its disk any more.
async fn kill(writer: Writer, disk: &Weak<dyn Disk>) {
    writer.running.abort();
    drop(writer);
    eventually("leaving the disk", || async { (disk.strong_count() == 0).then_some(()) }).await;
}

/// Numbers of all records.
async fn numbers(writer: &mut Writer, stream: &str) -> Vec<u64> {
    let values = writer.values(stream, 0).await;
    let number = |value: &str| value.split(' ').next().unwrap().parse::<u64>().unwrap();
    values
        .iter()
        .map(|(offset, value)| (*offset == number(value)).then_some(*offset).unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_forgets_what_is_published_and_a_start_reads_the_rest() {
    let (folder, store) = (Folder::new(), Arc::new(MemoryStore::new()));
    let mut disk = None;
    let started = folder.try_start_with(config(&folder), |parts| {
        parts.store = Arc::clone(&store) as Arc<dyn ObjectStore>;
        disk = Some(Arc::downgrade(&parts.disk));
    });
    let mut writer = started.await.expect("the replica starts");
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    let (mut written, first) = (10, oldest_segment(&folder));
    fill(&mut writer, "a", 0, written).await;
    let purging = async {
        while oldest_segment(&folder) == first {
            fill(&mut writer, "a", written, 1).await;
            written += 1;
            // Else only their speeds would say how much comes before the first purge.
            writer.shipped("a").await;
        }
    };
    timeout(DEADLINE, purging).await.expect("the log is purged");
    assert!(files(&folder, "checkpoint").len() <= 4, "two, the candidate, and one being written");
    // A process that ends in the middle of it all; then one that stops cleanly.
    kill(writer, &disk.unwrap()).await;
    for damages in [false, true] {
        let mut writer = start(&folder, &store).await;
        assert_eq!(numbers(&mut writer, "a").await, (0..written).collect::<Vec<_>>());
        fill(&mut writer, "a", written, 1).await;
        written += 1;
        writer.stop().await;
        if damages {
            let newest = files(&folder, "checkpoint").pop().unwrap();
            let mut bytes = std::fs::read(&newest).unwrap();
            bytes[200] ^= 1;
            std::fs::write(&newest, bytes).unwrap();
        }
    }
    let mut writer = start(&folder, &store).await;
    assert_eq!(numbers(&mut writer, "a").await, (0..written).collect::<Vec<_>>());
    writer.stop().await;
}

/// The directory of a new replica: the newest snapshot, and the log behind it.
async fn replicate(from: &Folder, to: &Folder, store: &MemoryStore) -> SnapshotDescriptor {
    let open = |folder: &Folder| {
        DataDir::open(Arc::new(RealDisk::open(folder.path().join("data")).unwrap())).unwrap()
    };
    let source = open(from);
    let config = replica::wal_config(&config(from), &**source.disk());
    let Contents::Member(identity) = source.contents() else { panic!("the first replica") };
    let held = checkpoint::find(&**source.disk(), &CLUSTER).unwrap().newest.unwrap();
    let snapshot = held.image.state.snapshot().expect("a published one").clone();
    let base = Some(&held.base);
    let (log, opened) = Wal::open(source.disk().clone(), config, &identity, base).unwrap();

    let names = ObjectNames::new("", ClusterId::new(CLUSTER)).unwrap();
    let SnapshotDescriptor { epoch, index, term, r, size, .. } = *snapshot;
    let key = names.snapshot(epoch, index, term, r);
    let object = store.get(&key, 0..size).await.unwrap();
    let keks = Keks::load(&from.path().join("kek")).unwrap();
    let place = SnapshotPlace { index, term };
    let image =
        snapshot_object::open(key.as_str(), &object.bytes, names.cluster_id(), place, &keks);
    let state = State::decode(&image.unwrap().to_vec().into()).unwrap();

    std::fs::copy(from.path().join("kek"), to.path().join("kek")).unwrap();
    std::fs::create_dir(to.path().join("data")).unwrap();
    let mut target = open(to);
    let identity = target.found(CLUSTER, 1, &SystemEntropy, &config).unwrap();
    let covers = state.applied().unwrap();
    assert_eq!((covers.term, covers.index), (term, index));
    let image = Image { state, snapshot: Some(snapshot.clone()), ..Image::default() };
    let base = wal::Base { covers, flushed_lsn: 0, terms: Vec::new() };
    Checkpoint { image, base }.write(&**target.disk(), &CLUSTER).unwrap();
    let (copy, _) = Wal::open(target.disk().clone(), config, &identity, None).unwrap();
    let done = || Box::new(|result: std::io::Result<()>| result.unwrap());
    copy.save_vote(opened.vote.unwrap(), done()).unwrap();
    copy.purge(Purged { upto: covers, complete_at: snapshot.complete_at }, done()).unwrap();
    let entries: Vec<LogEntry> = log.entries(index + 1..u64::MAX, None).unwrap();
    assert!(entries.first().is_some_and(|entry| entry.id.index == index + 1));
    copy.append(entries, done()).unwrap();
    copy.save_committed(opened.committed.unwrap()).unwrap();
    copy.close().unwrap();
    log.close().unwrap();
    (*snapshot).clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_begins_with_a_snapshot_and_the_log_behind_it() {
    let (folder, store) = (Folder::new(), Arc::new(MemoryStore::new()));
    let mut writer = start(&folder, &store).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    for stream in ["a", "b"] {
        writer.put_stream(stream).await;
        fill(&mut writer, stream, 0, 3).await;
    }
    writer.init_producer("a", "p", None).await.unwrap();
    eventually("publishing a snapshot", || async {
        store.objects().iter().any(|(key, _)| key.as_str().contains("/s/")).then_some(())
    })
    .await;
    fill(&mut writer, "a", 3, 2).await;
    let expected = (writer.info("a").await, writer.info("b").await);
    writer.stop().await;

    let other = Folder::new();
    let snapshot = replicate(&folder, &other, &store).await;
    assert!(snapshot.index <= snapshot.complete_at);
    let mut writer = start(&other, &store).await;
    assert_eq!(numbers(&mut writer, "a").await, [0, 1, 2, 3, 4]);
    assert_eq!(numbers(&mut writer, "b").await, [0, 1, 2]);
    let (a, b) = (writer.info("a").await, writer.info("b").await);
    assert_eq!((a.next_offset, a.stream_id), (expected.0.next_offset, expected.0.stream_id));
    assert_eq!((b.next_offset, b.stream_id), (expected.1.next_offset, expected.1.stream_id));
    assert!(writer.init_producer("a", "p", None).await.unwrap().known);
    writer.stop().await;
}

/// Keys of all snapshots in the store, oldest first.
fn snapshots(store: &MemoryStore) -> Vec<ObjectKey> {
    let names = ObjectNames::new("", ClusterId::new(CLUSTER)).unwrap();
    let keys = store.objects().into_iter().map(|(key, _)| key);
    keys.filter(|key| names.parse_snapshot(key).is_some()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_late_snapshot_of_a_writer_that_was_replaced_does_not_end_the_next_start() {
    let machine = Machine::new();
    let flags = ["--chunk-age-ms", "1", "--orphan-age-seconds", "1"];
    let mut writer = machine.found(&flags).await;
    writer.put_stream("a").await;
    writer.append("a", &["x"]).await;
    let names = ObjectNames::new("", ClusterId::new(CLUSTER)).unwrap();
    let late = names.snapshot(0, 1_000_000, 1, 7);
    machine.store.tamper(&late, Bytes::from_static(b"a snapshot"));
    eventually("deleting the late snapshot", || async {
        (!snapshots(&machine.store).contains(&late)).then_some(())
    })
    .await;
    writer.stop().await;
    let mut writer = machine.start(&flags).await;
    assert_eq!(writer.values("a", 0).await.len(), 1);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_writer_replaces_the_newest_snapshot_if_the_store_loses_it() {
    let machine = Machine::new();
    let flags = ["--chunk-age-ms", "1", "--orphan-age-seconds", "1"];
    let mut writer = machine.found(&flags).await;
    writer.put_stream("a").await;
    writer.append("a", &["x"]).await;
    // The clock is paused: all that follows from the append is done by then.
    sleep(Duration::from_secs(60)).await;
    let before = snapshots(&machine.store);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(snapshots(&machine.store), before, "an idle Writer publishes nothing");
    machine.store.lose(before.last().expect("a snapshot is published"));
    eventually("publishing another snapshot", || async {
        snapshots(&machine.store).pop().filter(|newest| !before.contains(newest))
    })
    .await;
    writer.stop().await;
}
