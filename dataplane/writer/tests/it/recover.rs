//! Tests of recovering a Writer from its bucket.

mod keys;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use bytes::Bytes;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{DataState, Reason};
use pyramid_protocol::pb::{RECOVERED_UID, v1 as pb};
use pyramid_protocol::text::error_chain;
use pyramid_protocol::{Batch, Offset, Records, SeededEntropy, StreamId, SystemEntropy, Threads};
use pyramid_storage::chunk::{self, ChunkIdentity, DIGEST_START};
use pyramid_storage::key_object::{KeyObject, Origin};
use pyramid_storage::object_names::SnapshotName;
use pyramid_storage::object_store::{
    Error as StoreError, FaultRates, Listing, StoreLayer, StoreRequest,
};
use pyramid_storage::{Keks, MemoryStore, ObjectKey, ObjectStore, StreamKey};
use pyramid_writer::log::data_dir::DataDir;
use pyramid_writer::log::disk::sim::SimDisk;
use pyramid_writer::objects::checkpoint;
use pyramid_writer::objects::recover::{
    Error, Options, RecoveredStream, Recovery, RecoveryProgress, RecoveryReport, RecoverySource,
};
use pyramid_writer::replica;
use pyramid_writer::state::State;
use tokio::sync::{Notify, watch};

use crate::harness::{CLUSTER, Writer, eventually, read, subscription, wait_until};
use crate::machine::Machine;
use crate::read::expect_refusal;
use crate::store::names;

/// The chunk age also sets how soon a change triggers a snapshot.
const FLAGS: [&str; 2] = ["--chunk-age-ms", "10000"];

const TAKE_OVER: Options =
    Options { take_over: true, allow_lost_keys: false, release_streams: false };

/// Returns another machine with the same key and object store, and an empty volume.
fn replacement_machine(machine: &Machine) -> Machine {
    let mut next = machine.copy();
    next.disk = SimDisk::new();
    next
}

async fn open(
    machine: &Machine,
    store: Arc<dyn ObjectStore>,
    options: Options,
) -> Result<Recovery, Error> {
    let source = RecoverySource {
        store,
        names: names(),
        keks: Keks::load(&machine.dir.path().join("kek")).unwrap(),
        entropy: Arc::new(SystemEntropy),
        threads: Threads::Inline,
    };
    Recovery::open(source, options, watch::Sender::new(RecoveryProgress::default())).await
}

async fn recover_from(
    machine: &Machine,
    store: Arc<dyn ObjectStore>,
    options: Options,
) -> Result<RecoveryReport, Error> {
    let mut directory = DataDir::open(Arc::new(machine.disk.clone())).unwrap();
    let wal = replica::wal_config(&machine.dir.config(&[]), &machine.disk);
    open(machine, store, options).await?.run(&mut directory, &wal).await
}

async fn recover(machine: &Machine, options: Options) -> Result<RecoveryReport, Error> {
    recover_from(machine, Arc::clone(&machine.store) as _, options).await
}

/// Returns the State that a Writer on this machine would start with.
fn state(machine: &Machine) -> State {
    checkpoint::find(&machine.disk, &CLUSTER).unwrap().newest.unwrap().image.state
}

#[track_caller]
fn stream<'a>(report: &'a RecoveryReport, name: &str) -> &'a RecoveredStream {
    report.streams.iter().find(|stream| stream.name == name).expect("the stream is recovered")
}

/// A stream's name, first offset, next offset, and missing ranges.
type StreamSummary<'a> = (&'a str, u64, u64, Vec<(u64, u64)>);

fn stream_summaries(report: &RecoveryReport) -> Vec<StreamSummary<'_>> {
    let streams = report.streams.iter().map(|stream| {
        let missing = stream.missing.iter().map(|range| (range.start.get(), range.end.get()));
        let (first, next) = (stream.first_offset.get(), stream.next_offset.get());
        (stream.name.as_str(), first, next, missing.collect())
    });
    streams.collect()
}

/// Returns all snapshots, oldest first.
fn snapshots(store: &MemoryStore) -> Vec<(ObjectKey, SnapshotName)> {
    let keys = store.objects().into_iter().map(|(key, _)| key);
    keys.filter_map(|key| names().parse_snapshot(&key).map(|name| (key, name))).collect()
}

fn lose_snapshots_if(store: &MemoryStore, is_lost: impl Fn(&ObjectKey, &SnapshotName) -> bool) {
    for (key, name) in snapshots(store) {
        if is_lost(&key, &name) {
            store.lose(&key);
        }
    }
}

/// Waits for a snapshot of the current state. Something must have changed since the last snapshot.
async fn snapshot(writer: &Writer, store: &MemoryStore) {
    let info = writer.get_info().await;
    let applied = (info.epoch, info.applied_index);
    wait_until("a snapshot", async || {
        let newest = snapshots(store).pop().map(|(_, name)| (name.epoch, name.index));
        newest >= Some(applied)
    })
    .await;
}

/// Creates a stream with three chunks, two of them newer than the snapshot, and an unshipped
/// record.
async fn ship_past_snapshot(machine: &Machine) -> Writer {
    let mut writer = machine.bootstrap(&FLAGS).await;
    writer.put_stream("a").await;
    writer.ship("a", "0").await;
    snapshot(&writer, &machine.store).await;
    writer.ship("a", "1").await;
    writer.ship("a", "2").await;
    writer.append("a", &["3"]).await;
    writer
}

/// Returns a machine whose Writer was killed in the state of [`ship_past_snapshot`].
async fn killed_after_snapshot() -> Machine {
    let mut machine = Machine::new();
    let writer = ship_past_snapshot(&machine).await;
    machine.kill(writer).await;
    machine
}

fn values(values: &[&str]) -> Vec<(u64, String)> {
    (0..).zip(values).map(|(offset, value)| (offset, (*value).to_owned())).collect()
}

/// Starts a Writer on the machine and asserts that the stream `a` holds these values.
async fn assert_serves(machine: &Machine, expected: &[&str]) {
    let mut writer = machine.start(&FLAGS).await;
    assert_eq!(writer.values("a", 0).await, values(expected));
    writer.stop().await;
}

/// Returns the safe offset if a read at this position is refused, or `None` if the position is
/// valid.
async fn safe_offset(writer: &mut Writer, epoch: u32, offset: u64) -> Option<u64> {
    let position = pb::ReadRequest { epoch: Some(epoch), ..read("a", offset) };
    let items = writer.read(position).await;
    if !matches!(items.as_slice(), [Item::Refused(_)]) {
        return None;
    }
    let refusal = expect_refusal(&items);
    match (refusal.reason(), &refusal.detail) {
        (Reason::EpochChanged, Some(Detail::SafeOffset(safe))) => Some(*safe),
        _ => panic!("{refusal:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn shipped_data_is_recovered_and_readers_detect_the_loss() {
    let mut machine = Machine::new();
    let mut writer = machine.bootstrap(&FLAGS).await;
    let permissions = pb::StreamPermissions {
        readers: vec!["spiffe://td/ns/n/sa/s".to_owned()],
        ..pb::StreamPermissions::default()
    };
    let stream_id = writer.put_permissions("a", permissions.clone()).await.stream_id;
    writer.put_stream("idle").await;
    writer.put_subscription(subscription("s", 1, &["a"])).await.unwrap();
    writer.append("a", &["0", "1"]).await;
    writer.seal("a").await;
    snapshot(&writer, &machine.store).await;
    writer.ship("a", "2").await;
    writer.append("a", &["3"]).await;
    writer.append("idle", &["0"]).await;
    machine.kill(writer).await;

    let machine = replacement_machine(&machine);
    let report = recover(&machine, Options::default()).await.unwrap();
    assert_eq!(stream_summaries(&report), [("a", 0, 3, vec![]), ("idle", 0, 0, vec![])]);
    assert_eq!((report.epoch, report.is_complete(), report.snapshot.is_some()), (1, true, true));
    assert_eq!(stream(&report, "a").stream_id.get(), stream_id);
    let state = state(&machine);
    let id = stream(&report, "a").stream_id;
    assert_eq!(*state.stream(id).unwrap().permissions, permissions);
    assert!(state.subscription("s").is_some());

    let mut writer = machine.start(&FLAGS).await;
    assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2"]));
    assert_eq!(safe_offset(&mut writer, 0, 3).await, None);
    assert_eq!(safe_offset(&mut writer, 0, 4).await, Some(3));
    assert_eq!(writer.info("a").await.epoch, 1);
    // A bootstrap returns the existing member, whose id no earlier log has used.
    assert_ne!(writer.bootstrap(CLUSTER).await.unwrap(), 1);
    writer.ship("a", "new").await;
    snapshot(&writer, &machine.store).await;
    writer.stop().await;
    assert_serves(&machine, &["0", "1", "2", "new"]).await;
}

#[tokio::test(start_paused = true)]
async fn recovered_writer_can_be_recovered_again() {
    for lose_snapshots in [false, true] {
        let machine = killed_after_snapshot().await;
        let mut machine = replacement_machine(&machine);
        recover(&machine, Options::default()).await.unwrap();
        let mut writer = machine.start(&FLAGS).await;
        writer.ship("a", "other").await;
        writer.ship("a", "others").await;
        machine.kill(writer).await;
        if lose_snapshots {
            lose_snapshots_if(&machine.store, |_, _| true);
        }
        let machine = replacement_machine(&machine);
        let report = recover(&machine, Options::default()).await.unwrap();
        assert_eq!((report.epoch, stream_summaries(&report)), (2, vec![("a", 0, 5, vec![])]));
        let mut writer = machine.start(&FLAGS).await;
        assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2", "other", "others"]));
        // The record that was lost with the first volume was at offset 3.
        assert_eq!(safe_offset(&mut writer, 0, 4).await, Some(3));
        assert_eq!(safe_offset(&mut writer, 1, 5).await, None);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn failed_recovery_changes_no_object() {
    let (machine, mut writer) = Machine::with_stream_a(&FLAGS).await;
    writer.ship("a", "0").await;
    let refusal = async |machine: &Machine, options: Options| {
        let objects = machine.store.objects();
        let refusal = recover(machine, options).await.unwrap_err();
        assert_eq!(machine.store.objects(), objects);
        error_chain(&refusal)
    };
    // Use the wrong key file, with and without a snapshot.
    for has_snapshot in [false, true] {
        if has_snapshot {
            snapshot(&writer, &machine.store).await;
        }
        let stranger = replacement_machine(&machine);
        let other = Keks::generate("kek-1", &SystemEntropy);
        std::fs::write(stranger.dir.path().join("kek"), other.as_bytes()).unwrap();
        let text = refusal(&stranger, TAKE_OVER).await;
        assert!(text.contains("key \"kek-1\" in the key file cannot decrypt"), "{text}");
    }
    let empty = Machine::new();
    let text = refusal(&empty, TAKE_OVER).await;
    assert!(text.starts_with("nothing was shipped below 0707"), "{text}");
    writer.stop().await;
    let text = refusal(&machine, TAKE_OVER).await;
    assert!(text.contains("the data directory already belongs to node 1"), "{text}");
    machine.store.lose(&names().cluster_file());
    let next = replacement_machine(&machine);
    let text = refusal(&next, Options::default()).await;
    assert!(text.contains("cluster.json is missing"), "{text}");
    recover(&next, TAKE_OVER).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn running_writer_is_fenced_only_with_takeover() {
    let machine = Machine::new();
    let mut writer = ship_past_snapshot(&machine).await;
    let next = replacement_machine(&machine);
    let refused = recover(&next, Options::default()).await;
    assert!(matches!(refused, Err(Error::InUse { .. })), "{refused:?}");
    writer.ship("a", "4").await;

    let (report, ended) = tokio::join!(recover(&next, TAKE_OVER), writer.wait_for_exit());
    let ended = ended.expect_err("the old Writer stops");
    let text = error_chain(&ended);
    assert_eq!(ended.exit_code(), 77, "{text}");
    assert!(text.contains("a recovery has assigned these objects to a new Writer"), "{text}");
    assert_eq!(stream_summaries(&report.unwrap()), [("a", 0, 5, vec![])]);
    // The old epoch is over, so even --take-over is refused.
    let config = machine.dir.config(&["--take-over"]);
    let refused = machine.try_start(config).await.map(drop).expect_err("the old Writer is refused");
    assert_eq!(error_chain(&refused), text);
    assert_serves(&next, &["0", "1", "2", "3", "4"]).await;
}

/// The recovery may have listed the objects before the chunk was stored.
#[tokio::test(start_paused = true)]
async fn fenced_writer_commits_no_more_chunks() {
    let machine = Machine::new();
    let mut writer = ship_past_snapshot(&machine).await;
    let shipped = writer.seal("a").await.shipped_offset;
    writer.append("a", &["late"]).await;
    let file = names().cluster_file();
    let found = machine.store.objects().into_iter().find(|(key, _)| *key == file).unwrap().1;
    let text = String::from_utf8(found.to_vec()).unwrap().replace("\"epoch\":0", "\"epoch\":1");
    let (before, after) = text.split_once("\"incarnation\":\"").unwrap();
    let other = format!("{before}\"incarnation\":\"{}{}", "7".repeat(32), &after[32..]);
    machine.store.tamper(&file, Bytes::from(other));
    writer.seal_only("a").await;
    let request = pb::GetStreamRequest { stream: "a".to_owned(), min_next_offset: None };
    while let Ok(info) = writer.calls.get_stream(request.clone()).await {
        assert_eq!(info.into_inner().shipped_offset, shipped);
        tokio::time::sleep(crate::harness::POLL_INTERVAL).await;
    }
    assert_eq!(writer.wait_for_exit().await.unwrap_err().exit_code(), 77);
}

#[tokio::test(start_paused = true)]
async fn only_one_of_two_concurrent_recoveries_wins() {
    let machine = killed_after_snapshot().await;
    let (first, second) = (replacement_machine(&machine), replacement_machine(&machine));
    let recovered =
        tokio::join!(recover(&first, Options::default()), recover(&second, Options::default()));
    let winner = match recovered {
        (Ok(_), Err(Error::Superseded { .. })) => first,
        (Err(Error::Superseded { .. }), Ok(_)) => second,
        other => panic!("{other:?}"),
    };
    assert_serves(&winner, &["0", "1", "2"]).await;
}

#[tokio::test(start_paused = true)]
async fn later_recovery_overtakes_one_that_has_fenced() {
    let machine = killed_after_snapshot().await;
    let (first, second) = (replacement_machine(&machine), replacement_machine(&machine));
    let has_fenced = async || {
        let file = names().cluster_file();
        let found = machine.store.objects().into_iter().find(|(key, _)| *key == file).unwrap().1;
        String::from_utf8_lossy(&found).contains("\"epoch\":1")
    };
    let mut suspended = Box::pin(recover(&first, TAKE_OVER));
    tokio::select! {
        biased;
        () = wait_until("the first claim", has_fenced) => {}
        report = &mut suspended => panic!("the first recovery finished early: {report:?}"),
    }
    assert_eq!(recover(&second, Options::default()).await.unwrap().epoch, 2);
    let objects = machine.store.objects();
    let overtaken = suspended.await;
    assert!(matches!(overtaken, Err(Error::Superseded { .. })), "{overtaken:?}");
    assert_eq!(machine.store.objects(), objects);
    assert_serves(&second, &["0", "1", "2"]).await;
}

#[tokio::test(start_paused = true)]
async fn recovery_point_is_reported_until_records_are_shipped() {
    let (_machine, mut writer) = Machine::with_stream_a(&[]).await;
    assert_eq!(writer.info("a").await.unshipped_since_ms, 0);
    writer.append("a", &["0"]).await;
    let since_ms = writer.info("a").await.unshipped_since_ms;
    assert!(since_ms > 0);
    writer.append("a", &["1"]).await;
    assert_eq!(writer.info("a").await.unshipped_since_ms, since_ms);
    assert_eq!(writer.seal("a").await.unshipped_since_ms, 0);
    writer.stop().await;
}

/// Requests a recovery through the Admin API, and waits until it has finished in this data state.
async fn recover_via_admin(writer: &Writer, cluster_id: [u8; 16], data: DataState) -> pb::Recovery {
    let cluster_id = cluster_id.to_vec().into();
    let request = pb::RecoverRequest { cluster_id, release_streams: true };
    writer.admin.clone().recover(request).await.unwrap();
    eventually("the end of the recovery", async || {
        let info = writer.get_info().await;
        let has_state = info.data_state() == data;
        info.recovery.filter(|recovery| has_state && recovery.step.is_empty())
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn empty_replica_recovers_on_operator_request() {
    let machine = killed_after_snapshot().await;
    let machine = replacement_machine(&machine);
    let mut writer = machine.start(&FLAGS).await;
    let refused = recover_via_admin(&writer, [8; 16], DataState::Empty).await;
    assert!(refused.error.starts_with("nothing was shipped below 0808"), "{}", refused.error);

    let recovery = recover_via_admin(&writer, CLUSTER, DataState::Member).await;
    let newest_ms = recovery.streams[0].newest_ms;
    assert!(newest_ms > 0);
    let stream = pb::RecoveredStream {
        name: "a".to_owned(),
        next_offset: 3,
        newest_ms,
        ..pb::RecoveredStream::default()
    };
    let expected =
        pb::Recovery { stream_count: 1, streams: vec![stream], ..pb::Recovery::default() };
    assert_eq!(recovery, expected);
    assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2"]));
    // Any object may declare the stream next.
    let request = pb::GetStreamConfigRequest { name: "a".to_owned() };
    let config = writer.admin.get_stream_config(request).await.unwrap().into_inner();
    assert_eq!(config.object.unwrap().uid, RECOVERED_UID);
    assert_eq!(recover_via_admin(&writer, CLUSTER, DataState::Member).await, expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn plan_matches_recovery_and_changes_nothing() {
    let mut machine = Machine::new();
    let writer = ship_past_snapshot(&machine).await;
    let recovery = open(&machine, Arc::clone(&machine.store) as _, Options::default()).await;
    let changes = machine.store.changes();
    let (planned, expected) = recovery.unwrap().plan().await.unwrap();
    assert_eq!(machine.store.changes(), changes);
    let heads = &expected.streams[&stream(&planned, "a").stream_id].heads;
    assert_eq!(
        heads.iter().map(|head| head.next_offset).collect::<Vec<_>>(),
        [1, 2, 3].map(Offset::new)
    );
    machine.kill(writer).await;
    assert_eq!(recover(&replacement_machine(&machine), Options::default()).await.unwrap(), planned);
}

// The following tests recover from buckets with missing objects, and from faulty stores.

/// Returns the chunks of a stream in offset order.
fn chunks(store: &MemoryStore, stream_id: StreamId) -> Vec<ObjectKey> {
    let prefix = names().chunks_prefix(stream_id);
    let keys = store.objects().into_iter().map(|(key, _)| key);
    keys.filter(|key| key.as_str().starts_with(&prefix)).collect()
}

async fn id(writer: &mut Writer, stream: &str) -> StreamId {
    StreamId::new(writer.info(stream).await.stream_id).unwrap()
}

#[tokio::test(start_paused = true)]
async fn recovery_works_with_older_or_no_snapshot() {
    let mut machine = Machine::new();
    let mut writer = ship_past_snapshot(&machine).await;
    snapshot(&writer, &machine.store).await;
    writer.ship("a", "4").await;
    machine.kill(writer).await;
    let expected = values(&["0", "1", "2", "3", "4"]);
    let mut stored = snapshots(&machine.store);
    let (newest, older) = (stored.pop().unwrap().0, stored.pop().unwrap().0);

    let bytes = machine.store.objects().into_iter().find(|(key, _)| *key == newest).unwrap().1;
    // Corrupt the header, which looks like a wrong key, and then the last frame.
    for at in [110, bytes.len() - 1] {
        let mut damaged = bytes.to_vec();
        damaged[at] ^= 1;
        machine.store.tamper(&newest, damaged.into());
        let machine = replacement_machine(&machine);
        let report = recover(&machine, TAKE_OVER).await.unwrap();
        assert_eq!(report.snapshot.as_ref(), Some(&older));
        assert_eq!(report.unreadable_snapshots.len(), 1);
        assert_eq!(stream_summaries(&report), [("a", 0, 5, vec![])]);
        // Remove the snapshot that this recovery stored.
        lose_snapshots_if(&machine.store, |key, _| ![&older, &newest].contains(&key));
    }
    for lost in [&newest, &older] {
        machine.store.lose(lost);
        let machine = replacement_machine(&machine);
        let report = recover(&machine, TAKE_OVER).await.unwrap();
        assert_eq!(report.snapshot, (lost == &newest).then(|| older.clone()));
        assert_eq!(stream_summaries(&report), [("a", 0, 5, vec![])]);
        let mut writer = machine.start(&FLAGS).await;
        assert_eq!(writer.values("a", 0).await, expected);
        writer.stop().await;
        lose_snapshots_if(&machine.store, |key, _| *key != older);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_chunk_loses_only_its_own_range() {
    // Chunk 0 is in the snapshot, and chunk 1 is newer.
    for (lost, with_snapshot) in [(0, true), (1, true), (1, false)] {
        let mut machine = Machine::new();
        let mut writer = ship_past_snapshot(&machine).await;
        writer.put_stream("b").await;
        writer.ship("b", "0").await;
        let id = id(&mut writer, "a").await;
        machine.kill(writer).await;
        machine.store.lose(&chunks(&machine.store, id)[lost]);
        if !with_snapshot {
            lose_snapshots_if(&machine.store, |_, _| true);
        }
        let machine = replacement_machine(&machine);
        let report = recover(&machine, Options::default()).await.unwrap();
        let at = u64::try_from(lost).unwrap();
        assert_eq!(
            stream_summaries(&report),
            [("a", 0, 3, vec![(at, at + 1)]), ("b", 0, 1, vec![])]
        );
        let mut writer = machine.start(&FLAGS).await;
        let items = writer.read(read("a", at)).await;
        let [.., Item::Refused(refusal)] = &items[..] else { panic!("{items:?}") };
        assert_eq!(refusal.reason(), Reason::Damaged);
        assert_eq!(writer.values("a", at + 1).await, values(&["0", "1", "2"])[lost + 1..]);
        assert_eq!(writer.values("b", 0).await, values(&["0"]));
        writer.ship("a", "new").await;
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_key_object_matters_only_without_snapshot() {
    for with_snapshot in [true, false] {
        let mut machine = Machine::new();
        let mut writer = ship_past_snapshot(&machine).await;
        writer.put_stream("b").await;
        writer.ship("b", "0").await;
        snapshot(&writer, &machine.store).await;
        let id = id(&mut writer, "b").await;
        machine.kill(writer).await;
        let keys = machine.store.objects().into_iter().map(|(key, _)| key);
        keys.filter(|key| names().parse_key_object(key) == Some(id))
            .for_each(|key| machine.store.lose(&key));
        if !with_snapshot {
            lose_snapshots_if(&machine.store, |_, _| true);
        }
        let machine = replacement_machine(&machine);
        let report = recover(&machine, Options::default()).await.unwrap();
        let lost: Vec<StreamId> = report.lost_streams.iter().map(|lost| lost.stream_id).collect();
        let names: Vec<&str> = report.streams.iter().map(|one| one.name.as_str()).collect();
        if with_snapshot {
            assert_eq!((names, lost), (vec!["a", "b"], vec![]));
        } else {
            assert_eq!((names, lost), (vec!["a"], vec![id]));
        }
        machine.start(&FLAGS).await.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn streams_revert_to_snapshot_unless_name_was_reused() {
    let mut machine = Machine::new();
    let mut writer = machine.bootstrap(&FLAGS).await;
    for stream in ["again", "deleted", "trimmed"] {
        writer.put_stream(stream).await;
        writer.ship(stream, "0").await;
        writer.ship(stream, "1").await;
    }
    snapshot(&writer, &machine.store).await;
    writer.trim("trimmed", 2).await.unwrap();
    writer.delete_stream("deleted").await;
    let renamed = format!("again~{}", id(&mut writer, "again").await);
    writer.delete_stream("again").await;
    writer.put_stream("again").await;
    writer.ship("again", "new").await;
    machine.kill(writer).await;
    let machine = replacement_machine(&machine);
    let report = recover(&machine, Options::default()).await.unwrap();
    let expected = [
        ("again", 0, 1, vec![]),
        (&renamed, 0, 2, vec![]),
        ("deleted", 0, 2, vec![]),
        ("trimmed", 0, 2, vec![]),
    ];
    assert_eq!(stream_summaries(&report), expected);
    let mut writer = machine.start(&[]).await;
    assert_eq!(writer.values("again", 0).await, values(&["new"]));
    assert!(writer.info(&renamed).await.closed);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn newest_kek_suffices_after_a_rotation() {
    let mut machine = Machine::new();
    let mut writer = ship_past_snapshot(&machine).await;
    let path = machine.dir.path().join("kek");
    let old = std::fs::read_to_string(&path).unwrap();
    let new = Keks::generate("kek-2", &SystemEntropy);
    std::fs::write(&path, format!("{old}\n{}\n", new.lines().last().unwrap())).unwrap();
    let first = snapshots(&machine.store).remove(0).0;
    wait_until("the rotation", async || writer.streams_per_kek().await == [0, 1]).await;
    writer.append("a", &["4"]).await;
    snapshot(&writer, &machine.store).await;
    writer.ship("a", "5").await;
    machine.kill(writer).await;

    let only_new = replacement_machine(&machine);
    std::fs::write(only_new.dir.path().join("kek"), new.as_bytes()).unwrap();
    assert_eq!(
        stream_summaries(&recover(&only_new, TAKE_OVER).await.unwrap()),
        [("a", 0, 6, vec![])]
    );
    let mut writer = only_new.start(&FLAGS).await;
    assert_eq!(writer.values("a", 0).await.len(), 6);
    writer.stop().await;

    // Without the snapshots under the new key, the recovery needs the missing old key.
    lose_snapshots_if(&machine.store, |key, _| *key != first);
    let only_new = replacement_machine(&only_new);
    let refused = recover(&only_new, Options::default()).await;
    assert!(matches!(refused, Err(Error::Key(_))), "{refused:?}");
    let lost_keys = Options { allow_lost_keys: true, ..TAKE_OVER };
    assert_eq!(
        stream_summaries(&recover(&only_new, lost_keys).await.unwrap()),
        [("a", 0, 6, vec![])]
    );
    only_new.start(&FLAGS).await.stop().await;
}

#[tokio::test(start_paused = true)]
async fn recovery_tolerates_a_third_of_requests_failing() {
    let machine = killed_after_snapshot().await;
    let rates =
        FaultRates { fail_before: 150, timeout_after: 150, delay: 100, ..FaultRates::default() };
    for seed in 0..10 {
        machine.store.fail_at_random(rates, seed);
        let next = replacement_machine(&machine);
        let report = recover(&next, TAKE_OVER).await.unwrap();
        assert_eq!(stream_summaries(&report), [("a", 0, 3, vec![])], "seed {seed}");
        machine.store.clear_faults();
    }
    assert!(machine.store.faults_injected() > 50);
}

/// Faults that one recovery encounters: a kill during a request, and stale listings.
#[derive(Debug, Default)]
struct RecoveryFaults {
    store: Arc<MemoryStore>,
    /// The number of requests that complete before the process is killed.
    calls_left: AtomicU64,
    /// Whether the request during which the process is killed takes effect.
    last_call_applies: bool,
    killed: Notify,
    /// The number of stale listings, which omit the objects in `unlisted`.
    stale_listings: AtomicU32,
    unlisted: Vec<ObjectKey>,
}

impl StoreLayer for RecoveryFaults {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    fn after_list(&self, listing: &mut Listing) {
        if self.stale_listings.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok() {
            listing.objects.retain(|object| !self.unlisted.contains(&object.key));
        }
    }

    async fn call<T: Send, F: Future<Output = Result<T, StoreError>> + Send>(
        &self,
        _request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, StoreError> {
        if self.calls_left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok() {
            return forward().await;
        }
        if self.last_call_applies {
            drop(forward().await);
        }
        self.killed.notify_one();
        std::future::pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_killed_at_any_request_can_be_rerun() {
    let machine = killed_after_snapshot().await;
    for last_call_applies in [false, true] {
        let mut calls = 0;
        loop {
            let mut machine = replacement_machine(&machine);
            let calls_left = AtomicU64::new(calls);
            let store = Arc::clone(&machine.store);
            let store = Arc::new(RecoveryFaults {
                store,
                calls_left,
                last_call_applies,
                ..RecoveryFaults::default()
            });
            let is_done = tokio::select! {
                biased;
                () = store.killed.notified() => false,
                report = recover_from(&machine, Arc::clone(&store) as _, TAKE_OVER) => {
                    assert_eq!(stream_summaries(&report.unwrap()), [("a", 0, 3, vec![])], "call {calls}");
                    true
                }
            };
            if !is_done {
                machine.disk = machine.disk.after_kill();
                let report = recover(&machine, TAKE_OVER).await.unwrap();
                assert_eq!(stream_summaries(&report), [("a", 0, 3, vec![])], "call {calls}");
            }
            if is_done || calls % 8 == 0 {
                assert_serves(&machine, &["0", "1", "2"]).await;
            }
            if is_done {
                break;
            }
            calls += 1;
        }
        assert!(calls > 15, "only {calls} calls");
    }
}

#[tokio::test(start_paused = true)]
async fn stale_listing_is_repeated() {
    let mut machine = Machine::new();
    let mut writer = ship_past_snapshot(&machine).await;
    let id = id(&mut writer, "a").await;
    machine.kill(writer).await;
    let chunks = chunks(&machine.store, id);
    // A chunk that the snapshot refers to is found by name, however stale the listings are. The
    // absence of chunk 1 leaves a gap, but a listing without the newest chunk looks complete.
    for (unlisted, stale_listings) in [(0, u32::MAX), (1, 5), (2, 5)] {
        let (unlisted, stale_listings) = (vec![chunks[unlisted].clone()], stale_listings.into());
        let (store, calls_left) = (Arc::clone(&machine.store), u64::MAX.into());
        let store = RecoveryFaults {
            store,
            calls_left,
            unlisted,
            stale_listings,
            ..RecoveryFaults::default()
        };
        let machine = replacement_machine(&machine);
        let report = recover_from(&machine, Arc::new(store), TAKE_OVER).await.unwrap();
        assert_eq!(stream_summaries(&report), [("a", 0, 3, vec![])]);
        // Make the next round start from the first snapshot again.
        lose_snapshots_if(&machine.store, |_, name| name.epoch > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn recovered_directory_is_durable() {
    let machine = killed_after_snapshot().await;
    let mut machine = replacement_machine(&machine);
    recover(&machine, Options::default()).await.unwrap();
    machine.disk = machine.disk.after_power_cut(|_| false);
    assert_serves(&machine, &["0", "1", "2"]).await;
}

// The following test uses a bucket with many streams and no snapshot.

const STREAMS: u64 = 1_000;
const CHUNKS: u64 = 10;

/// Stores the key object and the chunks of a stream. Each chunk has one record.
fn store_stream(store: &MemoryStore, keks: &Keks, number: u64) {
    let (names, entropy) = (names(), SeededEntropy::new(number));
    let stream_id = StreamId::new(number).unwrap();
    let key = StreamKey::random(&entropy);
    let name = format!("stream-{number:04}");
    let object =
        KeyObject { stream_id, name, key: key.clone(), settings: None, origin: Origin::default() };
    store.tamper(&names.key_object(stream_id, 1), object.seal(names.cluster_id(), keks, &entropy));
    let mut digest_before = DIGEST_START;
    for intent in 0..CHUNKS {
        let identity = ChunkIdentity {
            names: &names,
            epoch: 0,
            stream_id,
            intent,
            generation: 0,
            stream_key: &key,
            digest_before,
        };
        let record = pb::Record { value: intent.to_string().into(), headers: Vec::new() };
        let records = Records::encode(&[record]).unwrap();
        let batches = [Batch::new(Offset::new(intent), 1_000 + intent, &records)];
        let sealed = chunk::seal(&identity, &batches, &entropy).unwrap();
        store.tamper(sealed.key(), sealed.bytes().clone());
        digest_before = sealed.digest_after();
    }
}

#[tokio::test(start_paused = true)]
async fn thousand_streams_are_recovered_without_snapshot() {
    let machine = Machine::new();
    let keks = Keks::load(&machine.dir.path().join("kek")).unwrap();
    (1..=STREAMS).for_each(|number| store_stream(&machine.store, &keks, number));
    let before = machine.store.calls();
    let report = recover(&machine, TAKE_OVER).await.unwrap();
    let calls = machine.store.calls() - before;
    assert_eq!(report.streams.len(), 1_000);
    assert!(report.is_complete());
    assert!(report.streams.iter().all(|stream| stream.next_offset == Offset::new(CHUNKS)));
    // Expect one request per object, plus a few for listings and the key check.
    assert!(calls < STREAMS * (CHUNKS + 1) + 200, "{calls} calls");
    let mut writer = machine.start(&[]).await;
    let expected: Vec<String> = (0..CHUNKS).map(|number| number.to_string()).collect();
    let expected: Vec<&str> = expected.iter().map(String::as_str).collect();
    assert_eq!(writer.values("stream-0500", 0).await, values(&expected));
    writer.stop().await;
}
