//! Tests of bucket ownership: conflicts with other Writers, copied volumes and wrong stores.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1::{DataState, Reason};
use pyramid_runtime::SystemEntropy;
use pyramid_runtime::text::error_chain;
use pyramid_storage::object_names::{ArchiveName, SnapshotName};
use pyramid_storage::object_store::{Fault, FaultRates, StoreOperation};
use pyramid_storage::{MemoryStore, owner_file};
use pyramid_wal::disk::Disk as _;
use pyramid_writer::log::data_dir::DataDir;
use pyramid_writer::replica;
use pyramid_writer::task::Task::{self, Archiver, Checkpointer, Cleaner, Shipper, StoreMonitor};
use tokio::time::{Instant, sleep};

use crate::harness::{CLUSTER, Writer, wait_until};
use crate::machine::Machine;
use crate::store::{STORE_DOWN, name_keys, names};

/// The store monitor responds to challenges, and the shipper shows that a Writer owns the objects.
const TASKS: &[Task] = &[StoreMonitor, Shipper];

/// [`TASKS`] and the archiver, whose objects a claim compares with the volume.
const ARCHIVING_TASKS: &[Task] = &[StoreMonitor, Archiver, Shipper];

/// The maximum duration of a start that does not wait for a challenge to time out.
const FAST_START_MAX: Duration = Duration::from_secs(5);

/// Flags that make unreferenced objects eligible for deletion within seconds.
const SHORT_AGES: [&str; 4] = ["--chunk-url-lifetime", "1s", "--orphan-age", "1s"];

const RESTORE: [&str; 1] = ["--restore-owner-file"];

/// How the message of each refused volume ends.
const ADVICE: &str = "run `pyramid recover` into a new directory, and keep this volume: --read-only \
    serves the records that only it has";

fn owner_file_of(store: &MemoryStore) -> Bytes {
    let key = names().owner_file(0);
    let found = store.objects().into_iter().find(|(found, _)| *found == key);
    found.expect("the owner file").1
}

async fn incarnation(store: &MemoryStore) -> String {
    let (file, _) = owner_file::read(store, &names(), 0).await.unwrap();
    format!("{:032x}", u128::from_be_bytes(file.incarnation))
}

async fn try_start(machine: &Machine) -> Result<(), replica::Error> {
    try_start_with(machine, &[]).await
}

async fn try_start_with(machine: &Machine, flags: &[&str]) -> Result<(), replica::Error> {
    machine.try_start(machine.dir.config(flags)).await.map(drop)
}

/// Bootstraps a cluster with one record in the stream `a`.
async fn bootstrap_with_record(machine: &Machine) -> Writer {
    let mut writer = machine.bootstrap(&[]).await;
    writer.put_stream("a").await;
    writer.append("a", &["0"]).await;
    writer
}

/// Bootstraps a cluster on a new machine, and ships one record of the stream `a`.
async fn with_shipped_record(tasks: &'static [Task]) -> (Machine, Writer) {
    let (machine, mut writer) = Machine::with_stream_a(tasks, &[]).await;
    writer.ship("a", "0").await;
    (machine, writer)
}

/// Returns a machine to which the volume of a killed Writer with one record was moved.
async fn moved_after_kill(tasks: &'static [Task]) -> Machine {
    let mut machine = Machine::new(tasks);
    let writer = bootstrap_with_record(&machine).await;
    machine.kill(writer).await;
    machine.disk = machine.disk.copy(1);
    machine
}

/// Returns the exit code and the message that the binary would print.
fn failure(ended: Result<(), replica::Error>) -> (u8, String) {
    let error = ended.expect_err("the replica fails");
    (error.exit_code(), error_chain(&error))
}

/// Returns the failure of a Writer whose objects another running Writer uses.
fn in_use_failure() -> (u8, String) {
    let text = format!(
        "use the object store: another Writer uses these objects, according to {}, or this volume \
         was restored from a backup, so it is refused from now on; use that Writer if there is \
         one, or stop it permanently and {ADVICE}",
        names().owner_file(0)
    );
    (83, text)
}

/// Returns the failure of a Writer whose objects another, now stopped Writer has used.
fn superseded_failure() -> (u8, String) {
    let text = format!(
        "use the object store: another Writer has used these objects since this volume did, \
         according to {}, so the volume lacks the newer data; restore the newer volume, or \
         {ADVICE}",
        names().owner_file(0)
    );
    (83, text)
}

/// Gives an empty volume the identity of the first replica, as a bootstrap does that has found the
/// prefix unused.
fn write_identity(machine: &Machine) {
    let wal = replica::wal_config(&machine.dir.config(&[]), &machine.disk);
    let mut directory = DataDir::open(Arc::new(machine.disk.clone())).unwrap();
    directory
        .bootstrap(CLUSTER, 1, &SystemEntropy, &wal)
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn bootstrap_refuses_a_prefix_that_holds_a_cluster() {
    let (machine, mut writer) = with_shipped_record(TASKS).await;
    assert_eq!(
        writer.bootstrap(CLUSTER).await,
        Ok(1),
        "a founded cluster may repeat it"
    );
    writer.stop().await;
    let empty = Machine::with_store(TASKS, &machine.store);
    let mut other = empty.start(&[]).await;
    let start = format!(
        "the object store already holds cluster {}",
        names().cluster_id()
    );
    for cluster_id in [CLUSTER, [8; 16]] {
        let refusal = other.bootstrap(cluster_id).await.unwrap_err();
        assert_eq!(
            (refusal.reason(), refusal.retry),
            (Reason::AlreadyExists, false)
        );
        assert!(refusal.message.starts_with(&start), "{refusal:?}");
        // The chunks alone count too.
        machine.store.lose(&names().owner_file(0));
    }
    assert_eq!(other.get_info().await.data_state(), DataState::Empty);
    other.stop().await;

    // Neither a cluster below another prefix nor an unrelated object is an obstacle.
    machine
        .store
        .tamper(&"afresh/notes/a".parse().unwrap(), Bytes::new());
    empty
        .bootstrap(&["--store-prefix", "afresh"])
        .await
        .stop()
        .await;
}

#[tokio::test(start_paused = true)]
async fn bootstrap_waits_until_the_prefix_can_be_listed() {
    let machine = Machine::new(TASKS);
    let mut writer = machine.start(&[]).await;
    machine.store.fail_at_random(STORE_DOWN, 1);
    let failed = writer.bootstrap(CLUSTER).await.unwrap_err();
    machine.store.clear_faults();
    machine.store.fail_next(
        StoreOperation::List,
        Fault::Delay(Duration::from_millis(4_001)),
    );
    let late = writer.bootstrap(CLUSTER).await.unwrap_err();
    for (refusal, cause) in [
        (failed, "injected failure"),
        (late, "did not respond in time"),
    ] {
        assert_eq!(
            (refusal.reason(), refusal.retry),
            (Reason::Unavailable, true)
        );
        assert!(refusal.message.contains(cause), "{refusal:?}");
    }
    assert_eq!(writer.get_info().await.data_state(), DataState::Empty);

    machine.store.fail_next(
        StoreOperation::List,
        Fault::Delay(Duration::from_millis(3_900)),
    );
    assert_eq!(writer.bootstrap(CLUSTER).await, Ok(1));
    machine.store.fail_at_random(STORE_DOWN, 1);
    assert_eq!(
        writer.bootstrap(CLUSTER).await,
        Ok(1),
        "a repetition needs no store"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn single_replica_is_bootstrapped_without_a_raft_port() {
    let machine = Machine::new(TASKS);
    let writer = machine.start(&[]).await;
    let listed = [pyramid_membership::NewReplica {
        admin: writer.admin.clone().into(),
        raft_address: "writer:7401".to_owned(),
        writer_address: "writer:7400".to_owned(),
    }];
    for _ in 0..2 {
        let leader = pyramid_membership::bootstrap(CLUSTER, &listed, |_| {})
            .await
            .unwrap();
        assert_eq!(leader.voters, [1]);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_bootstrap_loses_to_the_running_writer() {
    let store = Arc::new(MemoryStore::new());
    let first = Machine::with_store(TASKS, &store);
    let second = Machine::with_store(TASKS, &store);
    let mut writer = bootstrap_with_record(&first).await;
    let file = owner_file_of(&store);
    // Bootstrap the same cluster again, while the store holds only the owner file.
    write_identity(&second);
    assert_eq!(failure(try_start(&second).await), in_use_failure());
    assert_eq!(owner_file_of(&store), file);
    writer.seal("a").await;
    assert_eq!(writer.values("a", 0).await, [(0, "0".to_owned())]);
    writer.stop().await;
    assert_eq!(failure(try_start(&second).await), superseded_failure());
}

#[tokio::test(start_paused = true)]
async fn copy_of_running_writer_is_refused_and_deletes_nothing() {
    let machine = Machine::new(Task::ALL);
    let mut writer = machine.bootstrap(&SHORT_AGES).await;
    for stream in ["a", "b"] {
        writer.put_stream(stream).await;
        writer.ship(stream, "before").await;
    }
    let copy = machine.copy();
    assert_eq!(
        failure(try_start_with(&copy, &SHORT_AGES).await),
        in_use_failure()
    );
    // The copy does not know this chunk, and would consider it an orphan.
    writer.ship("a", "after").await;
    assert_eq!(
        failure(try_start_with(&copy, &SHORT_AGES).await),
        in_use_failure()
    );
    // A deletion triggers snapshots, and only objects older than a snapshot can be orphans.
    writer.delete_stream("b").await;
    sleep(Duration::from_secs(60)).await;
    let expected = [(0, "before".to_owned()), (1, "after".to_owned())];
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn refused_copy_stays_refused_after_original_stops() {
    for (is_killed, refusal) in [(false, superseded_failure()), (true, in_use_failure())] {
        let (mut machine, writer) = with_shipped_record(TASKS).await;
        let mut copy = machine.copy();
        copy.tasks = Task::ALL;
        assert_eq!(failure(try_start(&copy).await), in_use_failure());
        if is_killed {
            machine.kill(writer).await;
        } else {
            writer.stop().await;
        }
        let objects = machine.store.objects();
        for _ in 0..2 {
            assert_eq!(
                failure(try_start(&copy).await),
                refusal,
                "killed: {is_killed}"
            );
        }
        assert_eq!(machine.store.objects(), objects);
        let mut writer = machine.start(&[]).await;
        writer.ship("a", "1").await;
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn challenge_gets_a_response_over_a_slow_network() {
    let machine = Machine::new(TASKS);
    let mut writer = bootstrap_with_record(&machine).await;
    let copy = machine.copy();
    for call in [StoreOperation::Get, StoreOperation::Put] {
        for _ in 0..1_000 {
            machine
                .store
                .fail_next(call, Fault::Delay(Duration::from_millis(1_500)));
        }
    }
    assert_eq!(failure(try_start(&copy).await), in_use_failure());
    machine.store.clear_faults();
    writer.seal("a").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn challenge_gets_a_response_while_the_log_is_slow() {
    let (machine, mut writer) = with_shipped_record(TASKS).await;
    // The store monitor reads the owner file every 5 s.
    let calls = machine.store.calls();
    wait_until("a read of the owner file", async || {
        machine.store.calls() > calls
    })
    .await;
    let copy = machine.copy();
    machine.disk.set_stalled(true);
    // The entry that the Writer appends at its next check takes over 10 s, as do all later ones.
    let slow_log = async {
        sleep(Duration::from_millis(15_500)).await;
        machine.disk.set_stalled(false);
        sleep(Duration::from_millis(100)).await;
        machine.disk.set_stalled(true);
    };
    let (started, ()) = tokio::join!(try_start(&copy), slow_log);
    assert_eq!(failure(started), in_use_failure());
    machine.disk.set_stalled(false);
    writer.ship("a", "1").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn writer_that_lost_its_volume_yields_its_objects() {
    let (machine, writer) = with_shipped_record(TASKS).await;
    // Wait until the log has finished its background writes.
    sleep(Duration::from_secs(1)).await;
    // The volume is attached to another machine, and this one still reaches the object store.
    let next = machine.copy();
    machine.disk.crash_at(machine.disk.operations());
    let started = Instant::now();
    let mut next_writer = next.start(&[]).await;
    let took = started.elapsed().as_secs();
    assert!(took < 25, "{took} s");
    let ended = writer.wait_for_exit().await;
    assert!(matches!(ended, Err(replica::Error::Log(_))), "{ended:?}");
    next_writer.ship("a", "1").await;
    assert_eq!(next_writer.values("a", 0).await.len(), 2);
    next_writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn challenge_timer_restarts_after_store_outage() {
    let machine = moved_after_kill(&[StoreMonitor]).await;
    let before = incarnation(&machine.store).await;
    let started = Instant::now();
    let outage = async {
        sleep(Duration::from_secs(15)).await;
        machine.store.fail_at_random(STORE_DOWN, 1);
        sleep(Duration::from_secs(10)).await;
        machine.store.clear_faults();
    };
    // The Writer serves during the outage.
    let (writer, ()) = tokio::join!(machine.start(&[]), outage);
    wait_until("taking the objects over", async || {
        incarnation(&machine.store).await != before
    })
    .await;
    let took = started.elapsed().as_secs();
    assert!((45..60).contains(&took), "{took} s");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn sporadic_read_failures_do_not_restart_challenge_timer() {
    let machine = moved_after_kill(TASKS).await;
    machine.store.fail_at_random(
        FaultRates {
            fail_before: 200,
            ..STORE_DOWN
        },
        1,
    );
    let started = Instant::now();
    let mut writer = machine.start(&[]).await;
    let took = started.elapsed().as_secs();
    assert!((20..30).contains(&took), "{took} s");
    machine.store.clear_faults();
    writer.seal("a").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn first_to_start_of_stopped_writer_and_copy_wins() {
    let (machine, writer) = with_shipped_record(TASKS).await;
    writer.stop().await;
    let copy = machine.copy();
    let started = Instant::now();
    let mut writer = copy.start(&[]).await;
    assert!(
        started.elapsed() < FAST_START_MAX,
        "{:?}",
        started.elapsed()
    );
    assert_eq!(failure(try_start(&machine).await), in_use_failure());
    writer.ship("a", "1").await;
    writer.stop().await;
    // The original is refused even after the copy stops, because the copy has newer records.
    assert_eq!(failure(try_start(&machine).await), superseded_failure());
    let mut writer = copy.start(&[]).await;
    assert_eq!(writer.values("a", 0).await.len(), 2);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn killed_writer_waits_only_when_moved_to_another_machine() {
    let mut machine = Machine::new(TASKS);
    let writer = bootstrap_with_record(&machine).await;
    machine.kill(writer).await;
    let started = Instant::now();
    let writer = machine.start(&[]).await;
    assert!(
        started.elapsed() < FAST_START_MAX,
        "{:?}",
        started.elapsed()
    );
    machine.kill(writer).await;

    // The machine is lost, and its volume is attached to another one.
    machine.disk = machine.disk.copy(1);
    let started = Instant::now();
    let mut writer = machine.start(&[]).await;
    let took = started.elapsed().as_secs();
    assert!((20..25).contains(&took), "{took} s");
    writer.seal("a").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_response_to_owner_file_write_is_tolerated() {
    // The three writes are the challenge, the new incarnation, and the release on shutdown.
    for changes_before in 0..3 {
        let machine = moved_after_kill(TASKS).await;
        for _ in 0..changes_before {
            machine
                .store
                .fail_next(StoreOperation::Put, Fault::Delay(Duration::ZERO));
        }
        machine
            .store
            .fail_next(StoreOperation::Put, Fault::TimeoutAfter);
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
async fn lost_challenge_responses_do_not_change_the_holder() {
    let machine = Machine::new(TASKS);
    let mut writer = bootstrap_with_record(&machine).await;
    let copy = machine.copy();
    for _ in 0..2 {
        machine
            .store
            .fail_next(StoreOperation::Put, Fault::TimeoutAfter);
    }
    assert_eq!(failure(try_start(&copy).await), in_use_failure());
    assert_eq!(machine.store.faults_injected(), 2);
    writer.seal("a").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_owner_file_is_restored_only_on_request() {
    let (machine, mut writer) = with_shipped_record(ARCHIVING_TASKS).await;
    writer.append("a", &["1"]).await;
    writer.stop().await;
    machine.store.lose(&names().owner_file(0));
    let writer = machine.start(&[]).await;
    wait_for_error(
        &writer,
        "start every replica once with --restore-owner-file",
    )
    .await;
    writer.stop().await;

    for (flags, value) in [(&RESTORE[..], "2"), (&[][..], "3")] {
        let mut writer = machine.start(flags).await;
        writer.ship("a", value).await;
        assert_eq!(writer.get_info().await.epoch, 0);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn outdated_owner_file_must_be_deleted_to_be_restored() {
    let (machine, writer) = with_shipped_record(ARCHIVING_TASKS).await;
    writer.stop().await;
    let key = names().owner_file(0);
    let outdated = owner_file_of(&machine.store);
    machine.start(&[]).await.stop().await;
    machine.store.tamper(&key, outdated.clone());
    let writer = machine.start(&RESTORE).await;
    wait_for_error(&writer, "move any older one away").await;
    writer.stop().await;
    assert_eq!(owner_file_of(&machine.store), outdated);

    machine.store.lose(&key);
    let mut writer = machine.start(&RESTORE).await;
    writer.ship("a", "1").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn restoring_the_owner_file_never_shortens_the_history() {
    let (mut machine, mut writer) = with_shipped_record(ARCHIVING_TASKS).await;
    let backup = machine.disk.after_kill();
    let copy = machine.copy();
    assert_eq!(
        failure(try_start_with(&copy, &RESTORE).await),
        in_use_failure()
    );
    writer.append("a", &["1"]).await;
    writer.stop().await;

    machine.disk = backup;
    for is_file_lost in [false, true] {
        if is_file_lost {
            machine.store.lose(&names().owner_file(0));
        }
        let objects = machine.store.objects();
        let (code, text) = failure(try_start_with(&machine, &RESTORE).await);
        assert!(
            code == 83 && text.contains("the volume was rolled back"),
            "{code}: {text}"
        );
        assert_eq!(machine.store.objects(), objects);
    }
}

#[tokio::test(start_paused = true)]
async fn missing_or_outdated_owner_file_hides_no_rollback() {
    for is_outdated in [false, true] {
        let (mut machine, writer) = with_shipped_record(ARCHIVING_TASKS).await;
        writer.stop().await;
        let key = names().owner_file(0);
        let outdated = owner_file_of(&machine.store);
        let mut writer = machine.start(&[]).await;
        let backup = machine.disk.after_kill();
        writer.append("a", &["1"]).await;
        publish_snapshot(&mut writer, &machine).await;
        writer.stop().await;

        machine.disk = backup;
        let current = owner_file_of(&machine.store);
        machine.store.lose(&key);
        if is_outdated {
            machine.store.tamper(&key, outdated);
        }
        for _ in 0..2 {
            let objects = machine.store.objects();
            let (code, text) = failure(try_start(&machine).await);
            assert!(
                code == 83 && text.contains("the volume was rolled back"),
                "{code}: {text}"
            );
            assert_eq!(machine.store.objects(), objects);
            // The return of the file does not help.
            machine.store.tamper(&key, current.clone());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lost_owner_file_hides_no_other_history() {
    for flags in [&[][..], &RESTORE[..]] {
        let (mut machine, mut writer) = with_shipped_record(ARCHIVING_TASKS).await;
        sleep(Duration::from_secs(5)).await;
        let copy = machine.copy();
        // The log grows beyond every object that the copy will store.
        machine.store.fail_at_random(STORE_DOWN, 1);
        for _ in 0..50 {
            writer.append("a", &["own"]).await;
        }
        machine.kill(writer).await;
        machine.store.clear_faults();
        let mut writer = copy.start(&[]).await;
        writer.append("a", &["other"]).await;
        sleep(Duration::from_secs(5)).await;
        writer.append("a", &["damaged"]).await;
        writer.stop().await;
        machine.store.lose(&names().owner_file(0));

        // Damage neither hides the other history nor refuses the volume that has written it.
        let keys = machine.store.objects().into_iter().map(|(key, _)| key);
        let newest = keys
            .filter(|key| names().parse_archive(key).is_some())
            .max()
            .unwrap();
        machine
            .store
            .tamper(&newest, Bytes::from_static(b"damaged"));
        let objects = machine.store.objects();
        let (code, text) = failure(try_start_with(&machine, flags).await);
        assert!(
            code == 83 && text.contains("holds other entries"),
            "{code}: {text}"
        );
        assert_eq!(machine.store.objects(), objects);
        let mut writer = copy.start(&RESTORE).await;
        writer.ship("a", "more").await;
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn unreadable_owner_file_hides_no_rollback() {
    for fault in [None, Some(Fault::FailBefore), Some(Fault::Hang)] {
        let (mut machine, mut writer) = with_shipped_record(ARCHIVING_TASKS).await;
        let backup = machine.disk.after_kill();
        writer.append("a", &["1"]).await;
        writer.stop().await;

        machine.disk = backup;
        if let Some(fault) = &fault {
            for _ in 0..1_000 {
                machine
                    .store
                    .fail_next(StoreOperation::Get, Fault::clone(fault));
            }
        } else {
            machine
                .store
                .tamper(&names().owner_file(0), Bytes::from_static(b"{"));
        }
        let (code, text) = failure(try_start(&machine).await);
        assert!(
            code == 83 && text.contains("the volume was rolled back"),
            "{fault:?}: {text}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn restoring_the_owner_file_evicts_no_running_writer() {
    let (machine, mut writer) = with_shipped_record(ARCHIVING_TASKS).await;
    sleep(Duration::from_secs(5)).await;
    let copy = machine.copy();
    machine.store.lose(&names().owner_file(0));
    assert_eq!(
        failure(try_start_with(&copy, &RESTORE).await),
        in_use_failure()
    );
    writer.ship("a", "1").await;
    writer.stop().await;

    machine.store.lose(&names().owner_file(0));
    assert_eq!(
        failure(try_start_with(&copy, &RESTORE).await),
        in_use_failure()
    );
    let started = Instant::now();
    let writer = machine.start(&RESTORE).await;
    let took = started.elapsed().as_secs();
    assert!((20..25).contains(&took), "{took} s");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn right_store_ends_the_fence_from_a_wrong_one() {
    let (mut machine, writer) = with_shipped_record(ARCHIVING_TASKS).await;
    writer.stop().await;
    let right = std::mem::replace(&mut machine.store, Arc::new(MemoryStore::new()));
    store_snapshot(&machine, 1_000, 1);
    assert_eq!(failure(try_start(&machine).await).0, 83);

    machine.store = right;
    let mut writer = machine.start(&[]).await;
    writer.ship("a", "1").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn new_volume_does_not_adopt_objects_of_missing_volume() {
    let store = Arc::new(MemoryStore::new());
    let first = Machine::with_store(TASKS, &store);
    let second = Machine::with_store(Task::ALL, &store);
    let mut writer = bootstrap_with_record(&first).await;
    writer.seal("a").await;
    let objects = store.objects();

    write_identity(&second);
    let (code, text) = failure(try_start(&second).await);
    let prefix = "use the object store: the log on this volume has no record of ";
    let end =
        "the original volume is missing; restore it, or recover the Writer from the object store";
    assert!(
        code == 83 && text.starts_with(prefix) && text.ends_with(end),
        "{code}: {text}"
    );
    assert_eq!(failure(try_start(&second).await), (code, text));

    assert_eq!(store.objects(), objects);
    writer.ship("a", "1").await;
    writer.stop().await;
}

/// Simulates publishing a snapshot of everything that the Writer has applied.
async fn publish_snapshot(writer: &mut Writer, machine: &Machine) -> String {
    let info = writer.get_info().await;
    store_snapshot(machine, info.applied_index, info.term)
}

/// Stores a damaged snapshot under an authentic name.
fn store_snapshot(machine: &Machine, index: u64, term: u64) -> String {
    let name = SnapshotName {
        epoch: 0,
        index,
        term,
        r: 0,
    };
    let r = name_keys(&machine.dir).sign_snapshot(name).r;
    let key = names().snapshot(0, index, term, r);
    machine
        .store
        .tamper(&key, Bytes::from_static(b"a snapshot"));
    key.to_string()
}

#[tokio::test(start_paused = true)]
async fn newer_snapshot_stops_only_a_rolled_back_volume() {
    let (mut machine, writer) = with_shipped_record(ARCHIVING_TASKS).await;
    writer.stop().await;

    // Every snapshot that a Writer publishes is newer than its log was at startup.
    let mut key = String::new();
    let mut backup = machine.disk.after_kill();
    for value in ["1", "2", "3"] {
        let mut writer = machine.start(&[]).await;
        // An older backup would not know the incarnation of the last start.
        backup = machine.disk.after_kill();
        writer.append("a", &[value]).await;
        key = publish_snapshot(&mut writer, &machine).await;
        writer.stop().await;
    }
    let objects = machine.store.objects();
    machine.disk = backup;
    machine.tasks = Task::ALL;
    let (code, text) = failure(try_start(&machine).await);
    let prefix = format!(
        "use the object store: the volume was rolled back: the object store holds {key}, which is \
         newer than the log on this volume was at startup (the log ended at entry "
    );
    let end = format!(" of epoch 0); restore the newer volume, or {ADVICE}");
    assert!(
        code == 83 && text.starts_with(&prefix) && text.ends_with(&end),
        "{code}: {text}"
    );
    assert_eq!(machine.store.objects(), objects);
}

#[tokio::test(start_paused = true)]
async fn rollback_check_is_deferred_while_store_is_down() {
    let (mut machine, mut writer) = with_shipped_record(Task::ALL).await;
    let backup = machine.disk.after_kill();
    writer.append("a", &["1"]).await;
    publish_snapshot(&mut writer, &machine).await;
    writer.stop().await;

    machine.disk = backup;
    machine.store.fail_at_random(STORE_DOWN, 1);
    let started = Instant::now();
    let mut writer = machine.start(&[]).await;
    assert!(started.elapsed().as_secs() >= 5, "{:?}", started.elapsed());
    // The Writer cannot detect the rollback while the store is down.
    for value in ["x", "y", "z"] {
        writer.append("a", &[value]).await;
    }
    writer.seal_only("a").await;
    let objects = machine.store.objects();
    writer.stop().await;

    // The entries written since then do not hide the rollback.
    let mut writer = machine.start(&[]).await;
    assert_eq!(writer.values("a", 1).await.len(), 3);
    machine.store.clear_faults();
    let (code, text) = failure(writer.wait_for_exit().await);
    assert!(
        code == 83 && text.contains("the volume was rolled back"),
        "{code}: {text}"
    );
    assert_eq!(machine.store.objects(), objects);
}

#[tokio::test(start_paused = true)]
async fn restored_volume_is_refused_without_a_challenge() {
    let (mut machine, mut writer) = with_shipped_record(ARCHIVING_TASKS).await;
    let backup = machine.disk.copy(1);
    writer.append("a", &["lost"]).await;
    sleep(Duration::from_secs(5)).await;
    machine.kill(writer).await;

    machine.disk = backup;
    let objects = machine.store.objects();
    for _ in 0..2 {
        let started = Instant::now();
        let (code, text) = failure(try_start(&machine).await);
        assert!(
            code == 83 && text.contains("the volume was rolled back"),
            "{code}: {text}"
        );
        assert!(
            started.elapsed() < FAST_START_MAX,
            "{:?}",
            started.elapsed()
        );
    }
    assert_eq!(machine.store.objects(), objects);
}

#[tokio::test(start_paused = true)]
async fn start_lists_no_object_before_its_snapshot() {
    let tasks = &[StoreMonitor, Archiver, Shipper, Checkpointer];
    let (mut machine, mut writer) = Machine::with_stream_a(tasks, &["--chunk-age", "1s"]).await;
    writer.ship("a", "0").await;
    sleep(Duration::from_secs(10)).await;
    writer.stop().await;

    machine.tasks = &[];
    let mut calls = Vec::new();
    for old_objects in [0, 3_000] {
        for r in 0..old_objects {
            let key = names().archive(&ArchiveName {
                epoch: 0,
                first: 0,
                last: 0,
                term: 0,
                r,
            });
            machine.store.tamper(&key, Bytes::new());
        }
        let before = machine.store.calls();
        machine.start(&[]).await.stop().await;
        calls.push(machine.store.calls() - before);
    }
    assert_eq!(calls[0], calls[1]);
}

#[tokio::test(start_paused = true)]
async fn start_without_a_snapshot_lists_only_the_newest_objects() {
    let (mut machine, mut writer) = with_shipped_record(ARCHIVING_TASKS).await;
    sleep(Duration::from_secs(5)).await;
    let backup = machine.disk.copy(1);
    writer.append("a", &["lost"]).await;
    sleep(Duration::from_secs(5)).await;
    machine.kill(writer).await;
    // Thirty pages precede the object that shows the rollback.
    for r in 0..30_000 {
        let key = names().archive(&ArchiveName {
            epoch: 0,
            first: 0,
            last: 0,
            term: 0,
            r,
        });
        machine.store.tamper(&key, Bytes::new());
    }

    machine.disk = backup;
    let before = machine.store.calls();
    let (code, text) = failure(try_start(&machine).await);
    assert!(
        code == 83 && text.contains("the volume was rolled back"),
        "{code}: {text}"
    );
    let calls = machine.store.calls() - before;
    assert!(calls < 30, "the start took {calls} requests");
}

async fn wait_for_error(writer: &Writer, of: &str) {
    wait_until(of, async || {
        writer.get_info().await.shipping_error.contains(of)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn pending_challenge_is_not_reported_as_store_error() {
    let machine = moved_after_kill(ARCHIVING_TASKS).await;
    let before = incarnation(&machine.store).await;
    machine.store.fail_at_random(STORE_DOWN, 1);
    let writer = machine.start(&[]).await;
    wait_for_error(&writer, "injected failure").await;
    machine.store.clear_faults();
    for _ in 0..60 {
        let error = writer.get_info().await.shipping_error;
        assert!(!error.contains("wait for a response"), "{error}");
        sleep(Duration::from_secs(1)).await;
    }
    assert_ne!(
        incarnation(&machine.store).await,
        before,
        "the Writer has taken over"
    );
    assert_eq!(writer.get_info().await.shipping_error, "");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn missing_owner_file_is_reported_until_restored() {
    let (machine, mut writer) = with_shipped_record(TASKS).await;
    let key = names().owner_file(0);
    let file = owner_file_of(&machine.store);
    machine.store.lose(&key);
    let missing = "the object store has no owner file";
    wait_for_error(&writer, missing).await;
    // Chunks are still shipped.
    writer.ship("a", "1").await;
    let error = writer.get_info().await.shipping_error;
    assert!(error.contains(missing), "{error}");
    machine.store.tamper(&key, file);
    wait_until("clearing the error", async || {
        writer.get_info().await.shipping_error.is_empty()
    })
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn long_deletion_stops_when_owner_file_is_gone() {
    const CHUNKS: usize = 50;
    let (machine, mut writer) = Machine::with_stream_a(
        &[StoreMonitor, Archiver, Shipper, Cleaner, Checkpointer],
        &SHORT_AGES,
    )
    .await;
    for _ in 0..CHUNKS {
        writer.ship("a", "x").await;
    }
    let left = || {
        let keys = machine.store.objects().into_iter();
        keys.filter(|(key, _)| names().parse_chunk(key).is_some())
            .count()
    };
    assert_eq!(left(), CHUNKS);
    // Slow down the DELETEs. Only a few run concurrently.
    for _ in 0..1_000 {
        machine.store.fail_next(
            StoreOperation::Delete,
            Fault::Delay(Duration::from_secs(10)),
        );
    }
    writer.delete_stream("a").await;
    wait_until("the first deletions", async || left() < CHUNKS).await;
    let key = names().owner_file(0);
    let file = owner_file_of(&machine.store);
    machine.store.lose(&key);
    sleep(Duration::from_secs(100)).await;
    assert!(left() > 0, "the chunks may belong to another Writer");
    machine.store.tamper(&key, file);
    machine.store.clear_faults();
    wait_until("the other deletions", async || left() == 0).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn invalid_owner_file_is_untouched_and_blocks_shipping() {
    let (machine, writer) = with_shipped_record(Task::ALL).await;
    writer.stop().await;
    let key = names().owner_file(0);
    let cluster_id = names().cluster_id().to_string();
    let other_id = "0a".repeat(16);
    let changes = [
        ("\"format\":1}", "\"format\":2"),
        (&*cluster_id, &*other_id),
    ];
    for (next, (own, other)) in (1..).zip(changes) {
        let good = owner_file_of(&machine.store);
        let text = std::str::from_utf8(&good).unwrap();
        let bad = text.replace(own, other);
        assert_ne!(bad, text);
        machine.store.tamper(&key, bad.into());
        let objects = machine.store.objects();
        let mut writer = machine.start(&[]).await;
        writer.append("a", &["x"]).await;
        writer.seal_only("a").await;
        wait_for_error(&writer, "is not a format 1 owner file for this cluster").await;
        assert_eq!(machine.store.objects(), objects);
        assert_eq!(writer.info("a").await.shipped_offset, next);
        machine.store.tamper(&key, good.clone());
        writer.wait_until_shipped("a").await;
        writer.stop().await;
    }
}

/// What a newer version may write in place of `"format":1`.
const NEWER_FORMATS: [&str; 2] = ["\"format\":2", "\"more\":1,\"format\":1"];

/// Rewrites the owner file as a newer version would, and returns the previous content.
pub(crate) fn write_newer_file(store: &MemoryStore, format: &str) -> Bytes {
    let own = owner_file_of(store);
    let newer = std::str::from_utf8(&own)
        .unwrap()
        .replace("\"format\":1", format);
    store.tamper(&names().owner_file(0), newer.into());
    own
}

/// Returns the failure of a Writer whose owner file a newer version has written.
pub(crate) fn newer_version_failure() -> (u8, String) {
    let text = format!(
        "use the object store: {} was written by a newer version, which may have assigned these \
         objects to a new Writer; use that Writer if there is one, or start the newer version on \
         this volume",
        names().owner_file(0)
    );
    (84, text)
}

#[tokio::test(start_paused = true)]
async fn newer_owner_file_refuses_a_start() {
    for format in NEWER_FORMATS {
        let (machine, writer) = with_shipped_record(ARCHIVING_TASKS).await;
        writer.stop().await;
        write_newer_file(&machine.store, format);
        let objects = machine.store.objects();
        for _ in 0..2 {
            assert_eq!(
                failure(try_start(&machine).await),
                newer_version_failure(),
                "{format}"
            );
        }
        assert_eq!(machine.store.objects(), objects);
    }
}

#[tokio::test(start_paused = true)]
async fn newer_owner_file_fences_until_it_can_be_read() {
    for format in NEWER_FORMATS {
        let (machine, writer) = with_shipped_record(TASKS).await;
        let own = write_newer_file(&machine.store, format);
        assert_eq!(
            failure(writer.wait_for_exit().await),
            newer_version_failure(),
            "{format}"
        );
        assert!(
            machine
                .disk
                .list("")
                .unwrap()
                .iter()
                .any(|name| name == "fence")
        );

        // This is what an upgraded Writer finds if the objects are still its own.
        machine.store.tamper(&names().owner_file(0), own);
        let mut writer = machine.start(&[]).await;
        writer.ship("a", "1").await;
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn bit_flips_in_transit_are_not_mistaken_for_a_newer_version() {
    let machine = Machine::new(TASKS);
    bootstrap_with_record(&machine).await.stop().await;
    // The flips turn the format 1 into 3 and 5.
    let format_bit = u64::try_from((owner_file_of(&machine.store).len() - 2) * 8).unwrap();
    for bit in [format_bit + 1, format_bit + 2] {
        machine
            .store
            .fail_next(StoreOperation::Get, Fault::FlipBit { bit });
    }
    let mut writer = machine.start(&[]).await;
    assert_eq!(machine.store.faults_injected(), 2);
    writer.seal("a").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn wrong_empty_bucket_stays_empty() {
    let (mut machine, writer) = with_shipped_record(Task::ALL).await;
    writer.stop().await;
    let right = std::mem::replace(&mut machine.store, Arc::new(MemoryStore::new()));
    let mut writer = machine.start(&[]).await;
    wait_for_error(&writer, "the object store has no owner file").await;
    writer.append("a", &["1"]).await;
    writer.seal_only("a").await;
    writer.stop().await;
    assert_eq!(machine.store.objects(), []);

    machine.store = right;
    let mut writer = machine.start(&[]).await;
    writer.wait_until_shipped("a").await;
    assert_eq!(writer.values("a", 0).await.len(), 2);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn wrong_bucket_is_not_adopted_before_the_first_chunk() {
    let mut machine = Machine::new(ARCHIVING_TASKS);
    bootstrap_with_record(&machine).await.stop().await;
    let right = std::mem::replace(&mut machine.store, Arc::new(MemoryStore::new()));
    let mut writer = machine.start(&[]).await;
    writer.append("a", &["1"]).await;
    wait_for_error(&writer, "the object store has no owner file").await;
    writer.stop().await;
    assert_eq!(machine.store.objects(), []);

    machine.store = right;
    let mut writer = machine.start(&[]).await;
    writer.ship("a", "2").await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn bit_flip_in_transit_is_not_mistaken_for_another_writer() {
    let machine = Machine::new(TASKS);
    bootstrap_with_record(&machine).await.stop().await;
    let file = owner_file_of(&machine.store);
    let own = incarnation(&machine.store).await;
    let start = file
        .windows(32)
        .position(|part| part == own.as_bytes())
        .unwrap();
    // Flipping the lowest bit of a decimal digit yields another valid digit.
    let digit = own
        .bytes()
        .position(|digit| digit.is_ascii_digit())
        .expect("a decimal digit");
    let bit = u64::try_from((start + digit) * 8).unwrap();
    machine
        .store
        .fail_next(StoreOperation::Get, Fault::FlipBit { bit });
    let mut writer = machine.start(&[]).await;
    assert_eq!(machine.store.faults_injected(), 1);
    writer.seal("a").await;
    writer.stop().await;
}
