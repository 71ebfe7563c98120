//! Whose the objects are: other Writers, other volumes, other buckets.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::text::error_chain;
use pyramid_storage::object_store::{Call, Fault, FaultRates};
use pyramid_storage::{ClusterId, MemoryStore, ObjectNames, cluster_file};
use pyramid_writer::replica;
use tokio::time::{Instant, sleep};

use crate::harness::{CLUSTER, Writer, eventually};
use crate::machine::Machine;

/// A start that need not wait for another Writer takes less, and one that does takes more.
const AT_ONCE: Duration = Duration::from_secs(5);

/// The object store does not answer.
const AWAY: FaultRates = FaultRates {
    fail_before: 1_000,
    timeout_after: 0,
    not_found: 0,
    cut_body: 0,
    wrong_bit: 0,
    delay: 0,
};

/// Objects that no record needs go within seconds.
const SHORT_AGES: [&str; 4] = ["--url-life-seconds", "1", "--orphan-age-seconds", "1"];

fn names() -> ObjectNames {
    ObjectNames::new("", ClusterId::new(CLUSTER)).unwrap()
}

fn cluster_file_of(store: &MemoryStore) -> Bytes {
    let key = names().cluster_file();
    let found = store.objects().into_iter().find(|(found, _)| *found == key);
    found.expect("cluster.json").1
}

async fn incarnation(store: &MemoryStore) -> String {
    let (file, _) = cluster_file::read(store, &names()).await.unwrap();
    format!("{:032x}", u128::from_be_bytes(file.incarnation))
}

async fn try_start(machine: &Machine) -> Result<(), replica::Error> {
    try_start_with(machine, &[]).await
}

async fn try_start_with(machine: &Machine, flags: &[&str]) -> Result<(), replica::Error> {
    machine.try_start(machine.folder.config(flags)).await.map(drop)
}

/// A new cluster with a record in the stream `a`.
async fn found(machine: &Machine) -> Writer {
    let mut writer = machine.found(&[]).await;
    writer.put_stream("a").await;
    writer.append("a", &["0"]).await;
    writer
}

/// Exit code and what the program would print.
fn told(ended: Result<(), replica::Error>) -> (u8, String) {
    let error = ended.expect_err("it ends with an error");
    (error.exit_code(), error_chain(&error))
}

/// What a Writer says that must not use the objects.
fn in_use() -> (u8, String) {
    let text = format!(
        "use the object store: another Writer uses these objects, as {} says; copy the objects to \
         another --object-prefix, or stop that Writer for good; then start this one with \
         --take-over: without it each start is refused from now on, also while the other Writer is \
         stopped",
        names().cluster_file()
    );
    (76, text)
}

/// The same while the Writer that has used them is stopped.
fn superseded() -> (u8, String) {
    let text = format!(
        "use the object store: another Writer has used these objects since this volume did, as {} \
         says, so the volume lacks what was written since; bring back the newer volume, or copy \
         the objects to another --object-prefix if this is a copy; a start with --take-over gives \
         up what the volume lacks",
        names().cluster_file()
    );
    (75, text)
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_is_founded_twice_belongs_to_the_writer_that_runs() {
    let store = Arc::new(MemoryStore::new());
    let (first, second) = (Machine::with_store(&store), Machine::with_store(&store));
    let mut writer = found(&first).await;
    let file = cluster_file_of(&store);
    // The same cluster once more, before anything but cluster.json is stored.
    let mut other = second.start(&[]).await;
    other.bootstrap(CLUSTER).await.unwrap_err();
    assert_eq!(told(other.ended().await), in_use());
    assert_eq!(cluster_file_of(&store), file);
    writer.seal("a").await;
    assert_eq!(writer.values("a", 0).await, [(0, "0".to_owned())]);
    writer.stop().await;
    assert_eq!(told(try_start(&second).await), superseded());
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_running_writer_refuses_to_start_and_deletes_nothing() {
    let machine = Machine::new();
    let mut writer = machine.found(&SHORT_AGES).await;
    for stream in ["a", "b"] {
        writer.put_stream(stream).await;
        writer.append(stream, &["before"]).await;
        writer.seal(stream).await;
    }
    let copy = machine.copy();
    assert_eq!(told(try_start_with(&copy, &SHORT_AGES).await), in_use());
    // The copy was asked for nothing, and does not know this chunk.
    writer.append("a", &["after"]).await;
    writer.seal("a").await;
    assert_eq!(told(try_start_with(&copy, &SHORT_AGES).await), in_use());
    // A deletion makes snapshots, and only what is older than a snapshot can be an orphan.
    writer.delete_stream("b").await;
    sleep(Duration::from_secs(60)).await;
    let expected = [(0, "before".to_owned()), (1, "after".to_owned())];
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_copy_stays_refused_while_the_other_writer_is_stopped_or_killed() {
    for (is_killed, refusal) in [(false, superseded()), (true, in_use())] {
        let mut machine = Machine::new();
        let mut writer = found(&machine).await;
        writer.seal("a").await;
        let copy = machine.copy();
        assert_eq!(told(try_start(&copy).await), in_use());
        if is_killed {
            machine.kill(writer).await;
        } else {
            writer.stop().await;
        }
        let objects = machine.store.objects();
        for _ in 0..2 {
            assert_eq!(told(try_start(&copy).await), refusal, "killed: {is_killed}");
        }
        assert_eq!(machine.store.objects(), objects);
        let mut writer = machine.start(&[]).await;
        writer.append("a", &["1"]).await;
        writer.seal("a").await;
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_writer_answers_a_copy_over_a_slow_line() {
    let machine = Machine::new();
    let mut writer = found(&machine).await;
    let copy = machine.copy();
    for call in [Call::Get, Call::Put] {
        for _ in 0..1_000 {
            machine.store.fail_next(call, Fault::Delay(Duration::from_millis(1_500)));
        }
    }
    assert_eq!(told(try_start(&copy).await), in_use());
    machine.store.clear_faults();
    writer.seal("a").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_running_writer_answers_a_copy_while_its_log_is_slow() {
    let machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    // An idle Writer only reads cluster.json, every 5 s.
    sleep(Duration::from_secs(100)).await;
    let calls = machine.store.calls();
    eventually("a read of cluster.json", || async {
        (machine.store.calls() > calls).then_some(())
    })
    .await;
    let copy = machine.copy();
    machine.disk.set_stalled(true);
    // The entry that the Writer appends at its next read takes more than 10 s, and so does each later one.
    let slow_log = async {
        sleep(Duration::from_millis(15_500)).await;
        machine.disk.set_stalled(false);
        sleep(Duration::from_millis(100)).await;
        machine.disk.set_stalled(true);
    };
    let (started, ()) = tokio::join!(try_start(&copy), slow_log);
    assert_eq!(told(started), in_use());
    machine.disk.set_stalled(false);
    writer.append("a", &["1"]).await;
    writer.seal("a").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_has_lost_its_volume_leaves_its_objects_to_the_next_one() {
    let machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    // Until the log has written all that it writes by itself.
    sleep(Duration::from_secs(1)).await;
    // The volume is attached to another machine, and this one still reaches the object store.
    let next = machine.copy();
    machine.disk.crash_at(machine.disk.operations());
    let began = Instant::now();
    let mut next_writer = next.start(&[]).await;
    let took = began.elapsed().as_secs();
    assert!(took < 25, "{took} s");
    let ended = writer.ended().await;
    assert!(matches!(ended, Err(replica::Error::Log(_))), "{ended:?}");
    next_writer.append("a", &["1"]).await;
    next_writer.seal("a").await;
    assert_eq!(next_writer.values("a", 0).await.len(), 2);
    next_writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_an_answer_starts_again_after_an_outage_of_the_object_store() {
    let mut machine = Machine::new();
    let writer = found(&machine).await;
    let before = incarnation(&machine.store).await;
    machine.kill(writer).await;
    machine.disk = machine.disk.copy(1);
    let began = Instant::now();
    let outage = async {
        sleep(Duration::from_secs(15)).await;
        machine.store.fail_at_random(AWAY, 1);
        sleep(Duration::from_secs(10)).await;
        machine.store.clear_faults();
    };
    // The Writer serves during the outage.
    let (writer, ()) = tokio::join!(machine.start(&[]), outage);
    eventually("taking the objects over", || async {
        (incarnation(&machine.store).await != before).then_some(())
    })
    .await;
    let took = began.elapsed().as_secs();
    assert!((45..60).contains(&took), "{took} s");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn single_reads_that_fail_do_not_prolong_the_wait_for_an_answer() {
    let mut machine = Machine::new();
    let writer = found(&machine).await;
    machine.kill(writer).await;
    machine.disk = machine.disk.copy(1);
    machine.store.fail_at_random(FaultRates { fail_before: 200, ..AWAY }, 1);
    let began = Instant::now();
    let mut writer = machine.start(&[]).await;
    let took = began.elapsed().as_secs();
    assert!((20..30).contains(&took), "{took} s");
    machine.store.clear_faults();
    writer.seal("a").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn of_a_stopped_writer_and_its_copy_the_first_one_to_start_gets_the_objects() {
    let machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    writer.stop().await;
    let copy = machine.copy();
    let began = Instant::now();
    let mut writer = copy.start(&[]).await;
    assert!(began.elapsed() < AT_ONCE, "{:?}", began.elapsed());
    assert_eq!(told(try_start(&machine).await), in_use());
    writer.append("a", &["1"]).await;
    writer.seal("a").await;
    writer.stop().await;
    // Also when the other one has stopped: its log has records that this one lacks.
    assert_eq!(told(try_start(&machine).await), superseded());
    let mut writer = copy.start(&[]).await;
    assert_eq!(writer.values("a", 0).await.len(), 2);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_killed_writer_starts_again_at_once_and_waits_on_another_machine() {
    let mut machine = Machine::new();
    let writer = found(&machine).await;
    machine.kill(writer).await;
    let began = Instant::now();
    let writer = machine.start(&[]).await;
    assert!(began.elapsed() < AT_ONCE, "{:?}", began.elapsed());
    machine.kill(writer).await;

    // The machine is lost, and its volume gets to another one.
    machine.disk = machine.disk.copy(1);
    let began = Instant::now();
    let mut writer = machine.start(&[]).await;
    let took = began.elapsed().as_secs();
    assert!((20..25).contains(&took), "{took} s");
    writer.seal("a").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_to_any_change_of_cluster_json_is_made_up_for() {
    // The challenge, the next incarnation, and the end of the Writer.
    for changes_before in 0..3 {
        let mut machine = Machine::new();
        let writer = found(&machine).await;
        machine.kill(writer).await;
        machine.disk = machine.disk.copy(1);
        for _ in 0..changes_before {
            machine.store.fail_next(Call::Put, Fault::Delay(Duration::ZERO));
        }
        machine.store.fail_next(Call::Put, Fault::TimeoutAfter);
        let mut writer = machine.start(&[]).await;
        writer.append("a", &["1"]).await;
        writer.stop().await;
        assert_eq!(machine.store.faults_injected(), changes_before + 1);
        let mut writer = machine.start(&[]).await;
        writer.seal("a").await;
        assert_eq!(writer.values("a", 0).await.len(), 2);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_to_a_challenge_and_to_its_removal_changes_no_holder() {
    let machine = Machine::new();
    let mut writer = found(&machine).await;
    let copy = machine.copy();
    for _ in 0..2 {
        machine.store.fail_next(Call::Put, Fault::TimeoutAfter);
    }
    assert_eq!(told(try_start(&copy).await), in_use());
    assert_eq!(machine.store.faults_injected(), 2);
    writer.seal("a").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_take_over_stops_the_writer_that_runs() {
    let machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    let copy = machine.copy();
    assert_eq!(told(try_start(&copy).await), in_use());
    let mut other = copy.start(&["--take-over"]).await;
    assert_eq!(told(writer.ended().await), in_use());
    assert_eq!(told(try_start(&machine).await), in_use());
    other.append("a", &["1"]).await;
    other.seal("a").await;
    assert_eq!(other.values("a", 0).await.len(), 2);
    other.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_writer_gets_its_objects_back_from_a_copy_that_has_used_them() {
    let machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    let copy = machine.copy();
    writer.stop().await;
    let mut other = copy.start(&[]).await;
    for value in ["x", "y", "z"] {
        other.append("a", &[value]).await;
        other.seal("a").await;
    }
    publish_snapshot(&mut other, &machine.store).await;
    other.stop().await;

    assert_eq!(told(try_start(&machine).await), superseded());
    let mut writer = machine.start(&["--take-over"]).await;
    for value in ["1", "2"] {
        writer.append("a", &[value]).await;
        writer.seal("a").await;
        writer.stop().await;
        // Once is enough.
        writer = machine.start(&[]).await;
    }
    let values = [(0, "0".to_owned()), (1, "1".to_owned()), (2, "2".to_owned())];
    assert_eq!(writer.values("a", 0).await, values);
    writer.stop().await;
    assert_eq!(told(try_start(&copy).await), superseded());
}

#[tokio::test(start_paused = true)]
async fn a_copy_with_objects_of_its_own_starts_with_take_over() {
    let machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    let mut copy = machine.copy();
    // The objects are copied later.
    writer.append("a", &["original"]).await;
    publish_snapshot(&mut writer, &machine.store).await;
    copy.store = Arc::new(MemoryStore::new());
    for (key, bytes) in machine.store.objects() {
        copy.store.tamper(&key, bytes);
    }
    let mut other = copy.start(&["--take-over"]).await;
    for value in ["1", "2"] {
        writer.append("a", &["original"]).await;
        other.append("a", &[value]).await;
        writer.seal("a").await;
        other.seal("a").await;
        other.stop().await;
        // Once is enough.
        other = copy.start(&[]).await;
    }
    let values = [(0, "0".to_owned()), (1, "1".to_owned()), (2, "2".to_owned())];
    assert_eq!(other.values("a", 0).await, values);
    assert_eq!(writer.values("a", 0).await.len(), 4);
    other.stop().await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_volume_does_not_take_over_the_objects_of_one_that_is_missing() {
    let store = Arc::new(MemoryStore::new());
    let (first, second) = (Machine::with_store(&store), Machine::with_store(&store));
    let mut writer = found(&first).await;
    writer.seal("a").await;
    let objects = store.objects();

    let mut other = second.start(&[]).await;
    other.bootstrap(CLUSTER).await.unwrap_err();
    let (code, text) = told(other.ended().await);
    let begin = "use the object store: the log on this volume knows nothing of ";
    let end =
        "the volume that belongs to it is missing; bring it back, or recover what was shipped";
    assert!(code == 75 && text.starts_with(begin) && text.ends_with(end), "{code}: {text}");
    assert_eq!(told(try_start(&second).await), (code, text));

    assert_eq!(store.objects(), objects);
    writer.append("a", &["1"]).await;
    writer.seal("a").await;
    writer.stop().await;
}

/// As the Writer does that publishes a snapshot of all that it has applied.
async fn publish_snapshot(writer: &mut Writer, store: &MemoryStore) -> String {
    let info = writer.admin.get_info(pb::GetInfoRequest {}).await.unwrap().into_inner();
    let key = names().snapshot(info.epoch, info.applied_index, info.term, 7);
    store.tamper(&key, Bytes::from_static(b"a snapshot"));
    key.to_string()
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_was_set_back_stops_its_writer_and_a_newer_snapshot_of_its_own_does_not() {
    let mut machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    writer.stop().await;

    // All that it publishes is newer than what its log held when it was opened.
    let (mut key, mut backup) = (String::new(), machine.disk.after_kill());
    for value in ["1", "2", "3"] {
        let mut writer = machine.start(&[]).await;
        // An older one would not know the last start.
        backup = machine.disk.after_kill();
        writer.append("a", &[value]).await;
        key = publish_snapshot(&mut writer, &machine.store).await;
        writer.stop().await;
    }
    let objects = machine.store.objects();
    machine.disk = backup;
    let (code, text) = told(try_start(&machine).await);
    let begin = format!(
        "use the object store: the volume was set back: the object store holds {key}, which is newer \
         than the log on this volume was when it was opened (it ended at entry "
    );
    let then = " of epoch 0); bring back the newer volume, or copy the objects ";
    assert!(code == 75 && text.starts_with(&begin) && text.contains(then), "{code}: {text}");
    assert_eq!(machine.store.objects(), objects);

    // An operator gives up what is missing.
    machine.start(&["--take-over"]).await.stop().await;
    let mut writer = machine.start(&[]).await;
    assert_eq!(writer.values("a", 0).await.len(), 3);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn without_its_object_store_a_writer_serves_and_looks_before_its_first_upload() {
    let mut machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    let backup = machine.disk.after_kill();
    writer.append("a", &["1"]).await;
    publish_snapshot(&mut writer, &machine.store).await;
    writer.stop().await;

    machine.disk = backup;
    machine.store.fail_at_random(AWAY, 1);
    let began = Instant::now();
    let mut writer = machine.start(&[]).await;
    assert!(began.elapsed().as_secs() >= 5, "{:?}", began.elapsed());
    // It may have been set back before the last snapshot, which nobody can see now.
    for value in ["x", "y", "z"] {
        writer.append("a", &[value]).await;
    }
    writer.seal_only("a").await;
    let objects = machine.store.objects();
    writer.stop().await;

    // What it has written since does not hide it.
    let mut writer = machine.start(&[]).await;
    assert_eq!(writer.values("a", 1).await.len(), 3);
    machine.store.clear_faults();
    let (code, text) = told(writer.ended().await);
    assert!(code == 75 && text.contains("the volume was set back"), "{code}: {text}");
    assert_eq!(machine.store.objects(), objects);
}

/// What the Writer says is in the way of shipping.
async fn shipping_error(writer: &Writer) -> String {
    let info = writer.admin.clone().get_info(pb::GetInfoRequest {}).await.unwrap();
    info.into_inner().shipping_error
}

async fn complains(writer: &Writer, of: &str) {
    eventually(of, || async { shipping_error(writer).await.contains(of).then_some(()) }).await;
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_another_writer_is_not_reported_as_trouble_of_the_object_store() {
    let mut machine = Machine::new();
    let writer = found(&machine).await;
    let before = incarnation(&machine.store).await;
    machine.kill(writer).await;
    machine.disk = machine.disk.copy(1);
    machine.store.fail_at_random(AWAY, 1);
    let writer = machine.start(&[]).await;
    complains(&writer, "injected failure").await;
    machine.store.clear_faults();
    for _ in 0..60 {
        let error = shipping_error(&writer).await;
        assert!(!error.contains("wait for an answer"), "{error}");
        sleep(Duration::from_secs(1)).await;
    }
    assert_ne!(incarnation(&machine.store).await, before, "it has the objects");
    assert_eq!(shipping_error(&writer).await, "");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_running_writer_reports_that_cluster_json_is_missing_until_it_is_back() {
    let machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    let (key, file) = (names().cluster_file(), cluster_file_of(&machine.store));
    machine.store.lose(&key);
    let missing = "the object store has no cluster.json";
    complains(&writer, missing).await;
    // Chunks are stored all the same.
    writer.append("a", &["1"]).await;
    writer.seal("a").await;
    let error = shipping_error(&writer).await;
    assert!(error.contains(missing), "{error}");
    machine.store.tamper(&key, file);
    eventually("the end of the trouble", || async {
        shipping_error(&writer).await.is_empty().then_some(())
    })
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_long_deletion_ends_when_cluster_json_is_gone() {
    const CHUNKS: usize = 50;
    let machine = Machine::new();
    let mut writer = machine.found(&SHORT_AGES).await;
    writer.put_stream("a").await;
    for _ in 0..CHUNKS {
        writer.append("a", &["x"]).await;
        writer.seal("a").await;
    }
    let left = || {
        let keys = machine.store.objects().into_iter();
        keys.filter(|(key, _)| names().parse_chunk(key).is_some()).count()
    };
    assert_eq!(left(), CHUNKS);
    // A few are deleted at once.
    for _ in 0..1_000 {
        machine.store.fail_next(Call::Delete, Fault::Delay(Duration::from_secs(10)));
    }
    writer.delete_stream("a").await;
    eventually("the first deletions", || async { (left() < CHUNKS).then_some(()) }).await;
    let (key, file) = (names().cluster_file(), cluster_file_of(&machine.store));
    machine.store.lose(&key);
    sleep(Duration::from_secs(100)).await;
    assert!(left() > 0, "they may belong to another Writer");
    machine.store.tamper(&key, file);
    machine.store.clear_faults();
    eventually("the other deletions", || async { (left() == 0).then_some(()) }).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn what_is_no_cluster_file_of_this_cluster_is_left_alone_and_records_wait() {
    let machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    writer.stop().await;
    let (key, cluster_id) = (names().cluster_file(), names().cluster_id().to_string());
    let other_id = "0a".repeat(16);
    let changes = [("\"format\":2", "\"format\":1"), (&*cluster_id, &*other_id)];
    for (next, (own, other)) in (1..).zip(changes) {
        let good = cluster_file_of(&machine.store);
        let text = std::str::from_utf8(&good).unwrap();
        let bad = text.replace(own, other);
        assert_ne!(bad, text);
        machine.store.tamper(&key, bad.into());
        let objects = machine.store.objects();
        let mut writer = machine.start(&[]).await;
        writer.append("a", &["x"]).await;
        writer.seal_only("a").await;
        complains(&writer, "is not a format 2 cluster file for this cluster").await;
        assert_eq!(machine.store.objects(), objects);
        assert_eq!(writer.info("a").await.shipped_offset, next);
        machine.store.tamper(&key, good.clone());
        writer.shipped("a").await;
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_bucket_in_place_of_the_one_with_the_chunks_stays_empty() {
    let mut machine = Machine::new();
    let mut writer = found(&machine).await;
    writer.seal("a").await;
    writer.stop().await;
    let right = std::mem::replace(&mut machine.store, Arc::new(MemoryStore::new()));
    let mut writer = machine.start(&[]).await;
    complains(&writer, "the object store has no cluster.json although chunks were shipped").await;
    writer.append("a", &["1"]).await;
    writer.seal_only("a").await;
    writer.stop().await;
    assert_eq!(machine.store.objects(), []);

    machine.store = right;
    let mut writer = machine.start(&[]).await;
    writer.shipped("a").await;
    assert_eq!(writer.values("a", 0).await.len(), 2);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_bit_that_changes_on_its_way_does_not_look_like_another_writer() {
    let machine = Machine::new();
    found(&machine).await.stop().await;
    let file = cluster_file_of(&machine.store);
    let own = incarnation(&machine.store).await;
    let start = file.windows(32).position(|part| part == own.as_bytes()).unwrap();
    // The lowest bit of such a digit gives another digit.
    let digit = own.bytes().position(|digit| digit.is_ascii_digit()).expect("a decimal digit");
    let bit = u64::try_from((start + digit) * 8).unwrap();
    machine.store.fail_next(Call::Get, Fault::WrongBit { bit });
    let mut writer = machine.start(&[]).await;
    assert_eq!(machine.store.faults_injected(), 1);
    writer.seal("a").await;
    writer.stop().await;
}
