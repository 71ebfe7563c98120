//! A Writer comes back from its bucket.

mod faults;
mod many;

use std::sync::Arc;

use bytes::Bytes;
use pyramid_protocol::pb::RECOVERED_UID;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, DataState, Reason};
use pyramid_protocol::text::error_chain;
use pyramid_protocol::{Offset, SystemEntropy, Threads};
use pyramid_storage::object_names::SnapshotName;
use pyramid_storage::{ClusterId, Keks, MemoryStore, ObjectKey, ObjectNames, ObjectStore};
use pyramid_writer::log::data_dir::DataDir;
use pyramid_writer::log::disk::SimDisk;
use pyramid_writer::objects::checkpoint;
use pyramid_writer::objects::recover::{
    Error, Options, Progress, RecoveredStream, Recovery, Report, Source,
};
use pyramid_writer::replica;
use pyramid_writer::state::State;
use tokio::sync::watch;

use crate::machine::Machine;
use crate::read::refused;
use crate::writer::{CLUSTER, Writer, eventually, read, subscription};

/// Snapshots are due at this age of what is not in one.
const FLAGS: [&str; 2] = ["--chunk-age-ms", "10000"];

const TAKE_OVER: Options =
    Options { take_over: true, allow_lost_keys: false, release_streams: false };

fn names() -> ObjectNames {
    ObjectNames::new("", ClusterId::new(CLUSTER)).unwrap()
}

/// Another machine with the same key and object store, and an empty volume.
fn next(machine: &Machine) -> Machine {
    let mut next = machine.copy();
    next.disk = SimDisk::new();
    next
}

async fn open(
    machine: &Machine,
    store: Arc<dyn ObjectStore>,
    options: Options,
) -> Result<Recovery, Error> {
    let source = Source {
        store,
        names: names(),
        keks: Keks::load(&machine.folder.path().join("kek")).unwrap(),
        entropy: Arc::new(SystemEntropy),
        threads: Threads::One,
    };
    Recovery::open(source, options, watch::Sender::new(Progress::default())).await
}

async fn recover_from(
    machine: &Machine,
    store: Arc<dyn ObjectStore>,
    options: Options,
) -> Result<Report, Error> {
    let mut directory = DataDir::open(Arc::new(machine.disk.clone())).unwrap();
    let wal = replica::wal_config(&machine.folder.config(&[]), &machine.disk);
    open(machine, store, options).await?.run(&mut directory, &wal).await
}

async fn recover(machine: &Machine, options: Options) -> Result<Report, Error> {
    recover_from(machine, Arc::clone(&machine.store) as _, options).await
}

/// The State that a Writer on this machine begins with.
fn state(machine: &Machine) -> State {
    checkpoint::find(&machine.disk, &CLUSTER).unwrap().newest.unwrap().image.state
}

#[track_caller]
fn stream<'a>(report: &'a Report, name: &str) -> &'a RecoveredStream {
    report.streams.iter().find(|stream| stream.name == name).expect("the stream is recovered")
}

/// The name of a stream, its first and its next offset, and what is missing between them.
type Recovered<'a> = (&'a str, u64, u64, Vec<(u64, u64)>);

/// Of each stream its name, where it begins and ends, and what is missing.
fn ranges(report: &Report) -> Vec<Recovered<'_>> {
    let streams = report.streams.iter().map(|stream| {
        let missing = stream.missing.iter().map(|range| (range.start.get(), range.end.get()));
        let (first, next) = (stream.first_offset.get(), stream.next_offset.get());
        (stream.name.as_str(), first, next, missing.collect())
    });
    streams.collect()
}

/// All snapshots, oldest first.
fn snapshots(store: &MemoryStore) -> Vec<(ObjectKey, SnapshotName)> {
    let keys = store.objects().into_iter().map(|(key, _)| key);
    keys.filter_map(|key| names().parse_snapshot(&key).map(|name| (key, name))).collect()
}

/// Waits for a snapshot of all that is applied now. Something must have changed since the last one.
async fn snapshot(writer: &Writer, store: &MemoryStore) {
    let info = writer.admin.clone().get_info(pb::GetInfoRequest {}).await.unwrap().into_inner();
    let applied = (info.epoch, info.applied_index);
    eventually("a snapshot", || async {
        let newest = snapshots(store).pop().map(|(_, name)| (name.epoch, name.index));
        (newest >= Some(applied)).then_some(())
    })
    .await;
}

/// Appends one record, and ships all of the stream.
async fn ship(writer: &mut Writer, stream: &str, value: &str) {
    writer.append(stream, &[value]).await;
    writer.seal(stream).await;
}

/// A stream with three chunks, the last two newer than the only snapshot, and a record that is not shipped.
async fn ahead_of_its_snapshot(machine: &Machine) -> Writer {
    let mut writer = machine.found(&FLAGS).await;
    writer.put_stream("a").await;
    ship(&mut writer, "a", "0").await;
    snapshot(&writer, &machine.store).await;
    ship(&mut writer, "a", "1").await;
    ship(&mut writer, "a", "2").await;
    writer.append("a", &["3"]).await;
    writer
}

fn values(values: &[&str]) -> Vec<(u64, String)> {
    (0..).zip(values).map(|(offset, value)| (offset, (*value).to_owned())).collect()
}

/// Up to which offset a position of this epoch is good. `None`: this one is.
async fn safe_offset(writer: &mut Writer, epoch: u32, offset: u64) -> Option<u64> {
    let position = pb::ReadRequest { epoch: Some(epoch), ..read("a", offset) };
    let items = writer.read(position).await;
    if !matches!(items.as_slice(), [pb::read_response::Item::Refused(_)]) {
        return None;
    }
    let refusal = refused(&items);
    match (refusal.reason(), &refusal.detail) {
        (Reason::EpochChanged, Some(Detail::SafeOffset(safe))) => Some(*safe),
        _ => panic!("{refusal:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn all_that_was_shipped_comes_back_and_readers_that_are_ahead_learn_it() {
    let mut machine = Machine::new();
    let mut writer = machine.found(&FLAGS).await;
    let rights = pb::StreamRights {
        readers: vec!["spiffe://td/ns/n/sa/s".to_owned()],
        ..pb::StreamRights::default()
    };
    let stream_id = writer.put_rights("a", rights.clone()).await.stream_id;
    writer.put_stream("idle").await;
    writer.put_subscription(subscription("s", 1, &["a"])).await.unwrap();
    writer.append("a", &["0", "1"]).await;
    writer.seal("a").await;
    snapshot(&writer, &machine.store).await;
    ship(&mut writer, "a", "2").await;
    writer.append("a", &["3"]).await;
    writer.append("idle", &["0"]).await;
    machine.kill(writer).await;

    let machine = next(&machine);
    let report = recover(&machine, Options::default()).await.unwrap();
    assert_eq!(ranges(&report), [("a", 0, 3, vec![]), ("idle", 0, 0, vec![])]);
    assert_eq!((report.epoch, report.is_whole(), report.snapshot.is_some()), (1, true, true));
    assert_eq!(stream(&report, "a").stream_id.get(), stream_id);
    let state = state(&machine);
    let id = stream(&report, "a").stream_id;
    assert_eq!(*state.stream(id).unwrap().rights, rights);
    assert!(state.subscription("s").is_some());

    let mut writer = machine.start(&FLAGS).await;
    assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2"]));
    assert_eq!(safe_offset(&mut writer, 0, 3).await, None);
    assert_eq!(safe_offset(&mut writer, 0, 4).await, Some(3));
    assert_eq!(writer.info("a").await.epoch, 1);
    // Whatever founds it finds the member that is there, which no earlier log has had.
    assert_ne!(writer.bootstrap(CLUSTER).await.unwrap(), 1);
    ship(&mut writer, "a", "new").await;
    snapshot(&writer, &machine.store).await;
    writer.stop().await;
    let mut writer = machine.start(&FLAGS).await;
    assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2", "new"]));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_recovered_writer_is_recovered_again() {
    for lose_snapshots in [false, true] {
        let mut machine = Machine::new();
        let writer = ahead_of_its_snapshot(&machine).await;
        machine.kill(writer).await;
        let mut machine = next(&machine);
        recover(&machine, Options::default()).await.unwrap();
        let mut writer = machine.start(&FLAGS).await;
        ship(&mut writer, "a", "other").await;
        ship(&mut writer, "a", "others").await;
        machine.kill(writer).await;
        if lose_snapshots {
            snapshots(&machine.store).iter().for_each(|(key, _)| machine.store.lose(key));
        }
        let machine = next(&machine);
        let report = recover(&machine, Options::default()).await.unwrap();
        assert_eq!((report.epoch, ranges(&report)), (2, vec![("a", 0, 5, vec![])]));
        let mut writer = machine.start(&FLAGS).await;
        assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2", "other", "others"]));
        // The record that the first volume has taken with it was at offset 3.
        assert_eq!(safe_offset(&mut writer, 0, 4).await, Some(3));
        assert_eq!(safe_offset(&mut writer, 1, 5).await, None);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn what_cannot_be_recovered_changes_no_object() {
    let machine = Machine::new();
    let mut writer = machine.found(&FLAGS).await;
    writer.put_stream("a").await;
    ship(&mut writer, "a", "0").await;
    let refusal = async |machine: &Machine, options: Options| {
        let objects = machine.store.objects();
        let refusal = recover(machine, options).await.unwrap_err();
        assert_eq!(machine.store.objects(), objects);
        error_chain(&refusal)
    };
    // Another key file, with and without a snapshot.
    for has_snapshot in [false, true] {
        if has_snapshot {
            snapshot(&writer, &machine.store).await;
        }
        let stranger = next(&machine);
        let other = Keks::generate("kek-1", &SystemEntropy);
        std::fs::write(stranger.folder.path().join("kek"), other.as_bytes()).unwrap();
        let text = refusal(&stranger, TAKE_OVER).await;
        assert!(text.contains("the key \"kek-1\" of the key file does not open"), "{text}");
    }
    let empty = Machine::new();
    let text = refusal(&empty, TAKE_OVER).await;
    assert!(text.starts_with("nothing was shipped below 0707"), "{text}");
    writer.stop().await;
    let text = refusal(&machine, TAKE_OVER).await;
    assert!(text.contains("the data directory already belongs to node 1"), "{text}");
    machine.store.lose(&names().cluster_file());
    let next = next(&machine);
    let text = refusal(&next, Options::default()).await;
    assert!(text.contains("cluster.json is missing"), "{text}");
    recover(&next, TAKE_OVER).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_runs_keeps_its_objects_until_an_operator_says_otherwise() {
    let machine = Machine::new();
    let mut writer = ahead_of_its_snapshot(&machine).await;
    let next = next(&machine);
    let refused = recover(&next, Options::default()).await;
    assert!(matches!(refused, Err(Error::InUse { .. })), "{refused:?}");
    ship(&mut writer, "a", "4").await;

    let (report, ended) = tokio::join!(recover(&next, TAKE_OVER), writer.ended());
    let ended = ended.expect_err("it stops");
    let text = error_chain(&ended);
    assert_eq!(ended.exit_code(), 75, "{text}");
    assert!(text.contains("a recovery has given these objects to a new Writer"), "{text}");
    assert_eq!(ranges(&report.unwrap()), [("a", 0, 5, vec![])]);
    // Its epoch is over, whatever the operator says.
    let config = machine.folder.config(&["--take-over"]);
    let refused = machine.try_start(config).await.map(drop).expect_err("it does not start");
    assert_eq!(error_chain(&refused), text);
    let mut writer = next.start(&FLAGS).await;
    assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2", "3", "4"]));
    writer.stop().await;
}

/// The recovery may have listed the objects before the chunk was stored.
#[tokio::test(start_paused = true)]
async fn a_writer_that_has_lost_its_objects_commits_no_chunk_any_more() {
    let machine = Machine::new();
    let mut writer = ahead_of_its_snapshot(&machine).await;
    let shipped = writer.seal("a").await.shipped_offset;
    writer.append("a", &["late"]).await;
    let file = names().cluster_file();
    let found = machine.store.objects().into_iter().find(|(key, _)| *key == file).unwrap().1;
    let text = String::from_utf8(found.to_vec()).unwrap().replace("\"epoch\":0", "\"epoch\":1");
    let (before, behind) = text.split_once("\"incarnation\":\"").unwrap();
    let other = format!("{before}\"incarnation\":\"{}{}", "7".repeat(32), &behind[32..]);
    machine.store.tamper(&file, Bytes::from(other));
    writer.seal_only("a").await;
    let request = pb::GetStreamRequest { stream: "a".to_owned(), min_next_offset: None };
    while let Ok(info) = writer.calls.get_stream(request.clone()).await {
        assert_eq!(info.into_inner().shipped_offset, shipped);
        tokio::time::sleep(crate::writer::POLL_INTERVAL).await;
    }
    assert_eq!(writer.ended().await.unwrap_err().exit_code(), 75);
}

#[tokio::test(start_paused = true)]
async fn of_two_recoveries_at_once_one_wins_and_the_other_says_so() {
    let mut machine = Machine::new();
    let writer = ahead_of_its_snapshot(&machine).await;
    machine.kill(writer).await;
    let (first, second) = (next(&machine), next(&machine));
    let recovered =
        tokio::join!(recover(&first, Options::default()), recover(&second, Options::default()));
    let winner = match recovered {
        (Ok(_), Err(Error::Overtaken { .. })) => first,
        (Err(Error::Overtaken { .. }), Ok(_)) => second,
        other => panic!("{other:?}"),
    };
    let mut writer = winner.start(&FLAGS).await;
    assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2"]));
    writer.stop().await;
}

/// Asks an empty replica to recover this cluster, and waits until it has ended with these data.
async fn recovered_by_call(writer: &Writer, cluster_id: [u8; 16], data: DataState) -> pb::Recovery {
    let cluster_id = cluster_id.to_vec().into();
    let request = pb::RecoverRequest { cluster_id, release_streams: true };
    writer.admin.clone().recover(request).await.unwrap();
    eventually("the end of the recovery", || async {
        let info = writer.admin.clone().get_info(pb::GetInfoRequest {}).await.unwrap().into_inner();
        let is_there = info.data_state() == data;
        info.recovery.filter(|recovery| is_there && recovery.step.is_empty())
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn an_empty_replica_recovers_when_the_operator_asks_for_it() {
    let mut machine = Machine::new();
    let writer = ahead_of_its_snapshot(&machine).await;
    machine.kill(writer).await;
    let machine = next(&machine);
    let mut writer = machine.start(&FLAGS).await;
    let refused = recovered_by_call(&writer, [8; 16], DataState::Empty).await;
    assert!(refused.error.starts_with("nothing was shipped below 0808"), "{}", refused.error);

    let recovery = recovered_by_call(&writer, CLUSTER, DataState::Member).await;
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
    assert_eq!(recovered_by_call(&writer, CLUSTER, DataState::Member).await, expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_plan_says_the_same_and_changes_nothing() {
    let mut machine = Machine::new();
    let writer = ahead_of_its_snapshot(&machine).await;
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
    assert_eq!(recover(&next(&machine), Options::default()).await.unwrap(), planned);
}
