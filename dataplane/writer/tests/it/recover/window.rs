//! Tests of the recovery window: what it keeps, and how long erasure takes.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::SystemEntropy;
use pyramid_storage::key_object::peek_kek_id;
use pyramid_storage::object_names::ArchiveName;
use pyramid_storage::{Keks, MemoryStore, ObjectKey};
use pyramid_writer::task::Task::{self, Archiver, Checkpointer, Cleaner, KeyRotation, Shipper};
use tokio::time::sleep;

use super::verify::{SAMPLE, verify};
use super::{TAKE_OVER, archive, assert_serves, recover, snapshot, snapshots, with_copy_of_store};
use crate::harness::{CLUSTER, Writer, wait_until};
use crate::machine::Machine;
use crate::ops::{scrape, wait_for_metric};
use crate::store::{chunk_bases, names};

/// All tasks that delete objects, and those that a deletion waits for.
const TASKS: &[Task] = &[Archiver, Shipper, KeyRotation, Cleaner, Checkpointer];

const SECOND: Duration = Duration::from_secs(1);
const WINDOW: Duration = Duration::from_secs(100);

/// The documented bound of 3.1 windows, and time to archive and to prune.
const ERASURE_TIME_MAX: Duration = Duration::from_secs(320);

/// Returns flags with which only the window delays a deletion.
fn flags(chunk_age: &'static str) -> Vec<&'static str> {
    let waits = ["--chunk-url-lifetime", "1s", "--orphan-age", "1s"];
    [
        &waits[..],
        &["--recovery-window", "100s", "--chunk-age", chunk_age],
    ]
    .concat()
}

fn keys(store: &MemoryStore) -> BTreeSet<ObjectKey> {
    store.objects().into_iter().map(|(key, _)| key).collect()
}

/// Returns the ids of the KEKs that the stored objects need.
fn needed_keks(store: &MemoryStore) -> Vec<String> {
    let ids = store
        .objects()
        .into_iter()
        .filter_map(|(_, bytes)| peek_kek_id(&bytes));
    ids.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Adds a KEK, and waits until it wraps the keys of all streams.
async fn rotate(machine: &Machine, writer: &Writer, id: &str) {
    let path = machine.dir.path().join("kek");
    let new = Keks::generate(id, &SystemEntropy);
    fs::write(
        &path,
        format!("{}\n{}", fs::read_to_string(&path).unwrap(), *new),
    )
    .unwrap();
    wait_until("the rotation", async || {
        let keks = writer.get_info().await.keks;
        keks.iter()
            .all(|kek| (kek.id == id) == (kek.stream_count > 0))
    })
    .await;
}

/// Appends to a stream every second.
async fn keep_busy(writer: &mut Writer, stream: &str, time: Duration) {
    for _ in 0..time.as_secs() {
        writer.append(stream, &["x"]).await;
        sleep(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn copy_that_gets_only_the_deletions_of_a_window_recovers() {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &flags("1s")).await;
    writer
        .put_streams(&["busy".to_owned(), "trimmed".to_owned()])
        .await;
    writer.ship("a", "0").await;
    writer.ship("trimmed", "0").await;
    keep_busy(&mut writer, "busy", 2 * WINDOW).await;
    let copy = with_copy_of_store(&machine);

    writer.delete_stream("a").await;
    writer.trim("trimmed", 1).await.unwrap();
    rotate(&machine, &writer, "kek-2").await;
    keep_busy(&mut writer, "busy", WINDOW - 30 * SECOND).await;
    // The window moves on in the running time of the next process.
    machine.kill(writer).await;
    machine.set_clock_ahead(100 * WINDOW);
    let mut writer = machine.start(&flags("1s")).await;
    keep_busy(&mut writer, "busy", 3 * SECOND).await;
    writer.stop().await;
    let count = snapshots(&machine.store).len();
    assert!((10..=24).contains(&count), "{count} snapshots");

    let deleted: Vec<_> = keys(&copy.store)
        .difference(&keys(&machine.store))
        .cloned()
        .collect();
    assert!(
        deleted
            .iter()
            .any(|key| names().parse_archive(key).is_some())
    );
    assert!(
        deleted
            .iter()
            .all(|key| names().parse_key_object(key).is_none())
    );
    deleted.iter().for_each(|key| copy.store.lose(key));
    // The copy has only the old key.
    recover(&copy, TAKE_OVER).await.unwrap();
    assert_serves(&copy, &["0"]).await;
}

#[tokio::test(start_paused = true)]
async fn longer_window_keeps_what_the_old_one_still_had() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags("1s")).await;
    writer
        .put_streams(&["busy".to_owned(), "trimmed".to_owned()])
        .await;
    writer.ship("a", "0").await;
    writer.ship("trimmed", "0").await;
    let mut kept = keys(&machine.store);
    kept.retain(|key| {
        names().parse_key_object(key).is_some() || names().parse_chunk(key).is_some()
    });
    keep_busy(&mut writer, "busy", 40 * SECOND).await;
    writer.delete_stream("a").await;
    writer.trim("trimmed", 1).await.unwrap();
    keep_busy(&mut writer, "busy", WINDOW - 20 * SECOND).await;
    writer.stop().await;
    kept.extend(archive(&machine.store));
    kept.insert(snapshots(&machine.store).remove(0).0);

    let longer = flags("1s")
        .into_iter()
        .map(|it| if it == "100s" { "1h" } else { it });
    let mut writer = machine.start(&longer.collect::<Vec<_>>()).await;
    keep_busy(&mut writer, "busy", WINDOW).await;
    assert_eq!(kept.difference(&keys(&machine.store)).next(), None);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn erasure_and_retirement_are_bounded_whatever_the_chunk_age() {
    for (chunk_age, is_busy) in [("1d", true), ("1d", false), ("1s", true)] {
        let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags(chunk_age)).await;
        let settings = pb::StreamSettings {
            chunk_age_ms: 86_400_000,
            ..Default::default()
        };
        writer.put_stream_with("slow", settings).await;
        writer.ship("slow", "0").await;
        writer.ship("a", "0").await;
        let mut stored = keys(&machine.store);
        stored.retain(|key| {
            names().parse_key_object(key).is_some() || names().parse_chunk(key).is_some()
        });
        let start_ms = writer.append("slow", &["1"]).await.append_time_ms;
        writer.delete_stream("a").await;
        rotate(&machine, &writer, "kek-2").await;
        sleep(WINDOW - 10 * SECOND).await;
        assert!(stored.is_subset(&keys(&machine.store)));
        let info = writer.get_info().await;
        let until_ms = info.keks[0].needed_until_ms.expect("the old key is needed");
        let needed = Duration::from_millis(until_ms - start_ms);
        assert!((WINDOW..ERASURE_TIME_MAX).contains(&needed), "{needed:?}");
        assert_eq!(info.keks[1].needed_until_ms, None);

        let rest = ERASURE_TIME_MAX - WINDOW;
        if is_busy {
            keep_busy(&mut writer, "slow", rest).await;
        } else {
            sleep(rest).await;
        }
        // Only the chunk of the slow stream remains.
        assert_eq!(stored.intersection(&keys(&machine.store)).count(), 1);
        assert_eq!(needed_keks(&machine.store), ["kek-2"]);
        let old = writer.get_info().await.keks.remove(0);
        assert_eq!((old.unused, old.needed_until_ms), (true, None));
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_during_a_retirement_starts_its_wait_again() {
    for chunk_age in ["1s", "1d"] {
        let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags(chunk_age)).await;
        writer.ship("a", "0").await;
        rotate(&machine, &writer, "kek-2").await;
        sleep(WINDOW - 10 * SECOND).await;
        writer.delete_stream("a").await;
        sleep(WINDOW - 10 * SECOND).await;
        assert_eq!(needed_keks(&machine.store), ["kek-1", "kek-2"]);
        assert!(!writer.get_info().await.keks[0].unused);
        sleep(ERASURE_TIME_MAX - WINDOW + 10 * SECOND).await;
        assert_eq!(needed_keks(&machine.store), ["kek-2"]);
        assert!(writer.get_info().await.keks[0].unused);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn trimmed_chunk_does_not_wait_for_a_slow_stream() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags("50s")).await;
    let settings = pb::StreamSettings {
        chunk_age_ms: 86_400_000,
        ..Default::default()
    };
    writer.put_stream_with("slow", settings).await;
    writer.ship("a", "0").await;
    writer.ship("a", "1").await;
    writer.ship("a", "2").await;
    writer.append("slow", &["0"]).await;
    writer.trim("a", 2).await.unwrap();
    sleep(WINDOW - SECOND).await;
    assert!(chunk_bases(&machine.store).contains(&1));
    // The documented bound is two chunk ages and 1.1 windows.
    sleep(WINDOW + 20 * SECOND).await;
    assert!(!chunk_bases(&machine.store).contains(&1));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn ending_the_window_retires_a_key_at_once_and_only_once() {
    let flags = ["--recovery-window", "1h"];
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
    writer.ship("a", "0").await;
    writer.append("a", &["1"]).await;
    rotate(&machine, &writer, "kek-2").await;
    let request = pb::EndRecoveryWindowRequest {
        cluster_id: CLUSTER.to_vec().into(),
        expected_ended_index: Some(0),
    };
    writer
        .admin
        .end_recovery_window(request.clone())
        .await
        .unwrap();
    assert_ne!(writer.get_info().await.window_ended_index, 0);
    sleep(15 * SECOND).await;
    assert!(writer.get_info().await.keks[0].unused);
    assert_eq!(needed_keks(&machine.store), ["kek-2"]);

    rotate(&machine, &writer, "kek-3").await;
    writer.admin.end_recovery_window(request).await.unwrap();
    writer.stop().await;
    let writer = machine.start(&flags).await;
    sleep(60 * SECOND).await;
    assert_eq!(needed_keks(&machine.store), ["kek-2", "kek-3"]);
    assert!(!writer.get_info().await.keks[1].unused);
    writer.stop().await;

    let copy = with_copy_of_store(&machine);
    recover(&copy, TAKE_OVER).await.unwrap();
    assert_eq!(super::state(&copy).recovery_window().ended_index, None);
}

#[tokio::test(start_paused = true)]
async fn ended_window_keeps_a_key_only_until_the_end_of_the_hold() {
    let flags = ["--orphan-age", "200s"];
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
    writer.ship("a", "0").await;
    writer.stop().await;
    let mut copy = with_copy_of_store(&machine);
    copy.tasks = TASKS;
    recover(&copy, TAKE_OVER).await.unwrap();
    let mut writer = copy.start(&flags).await;
    let start_ms = writer.append("a", &["1"]).await.append_time_ms;
    rotate(&copy, &writer, "kek-2").await;
    let request = pb::EndRecoveryWindowRequest {
        cluster_id: CLUSTER.to_vec().into(),
        expected_ended_index: None,
    };
    writer.admin.end_recovery_window(request).await.unwrap();
    let until_ms = writer.get_info().await.keks[0]
        .needed_until_ms
        .expect("the hold keeps it");
    let needed = Duration::from_millis(until_ms - start_ms);
    assert!(
        (150 * SECOND..=201 * SECOND).contains(&needed),
        "{needed:?}"
    );
    sleep(needed + 30 * SECOND).await;
    assert!(writer.get_info().await.keks[0].unused);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn copy_without_deletions_is_clean_without_the_old_key() {
    let flags = ["--chunk-age", "10s", "--recovery-window", "1h"];
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
    let path = machine.dir.path().join("kek");
    let old = fs::read_to_string(&path).unwrap();
    writer.ship("a", "0").await;
    snapshot(&writer, &machine.store).await;
    rotate(&machine, &writer, "kek-2").await;
    for value in ["1", "2"] {
        writer.ship("a", value).await;
        snapshot(&writer, &machine.store).await;
    }
    machine.kill(writer).await;
    fs::write(&path, fs::read_to_string(&path).unwrap().replace(&old, "")).unwrap();
    assert_eq!(needed_keks(&machine.store), ["kek-1", "kek-2"]);
    assert_eq!(verify(&machine, SAMPLE).await.findings, []);
}

#[tokio::test(start_paused = true)]
async fn old_archive_that_cannot_be_deleted_delays_nothing() {
    let flags = ["--chunk-age", "1s"];
    let tasks: &'static [Task] = &[Archiver, Shipper, Checkpointer];
    let (mut machine, mut writer) = Machine::with_stream_a(tasks, &flags).await;
    for _ in 0..3 {
        writer.append("a", &["x"]).await;
        snapshot(&writer, &machine.store).await;
        sleep(5 * SECOND).await;
    }
    writer.stop().await;
    // A bucket without deletions has collected 30 pages of old objects.
    let old = |r| {
        names().archive(&ArchiveName {
            epoch: 0,
            first: 0,
            last: 0,
            term: 1,
            r,
        })
    };
    (0..30_000).for_each(|r| machine.store.tamper(&old(r), Bytes::new()));

    machine.tasks = &[Archiver];
    let mut writer = machine.start(&flags).await;
    writer.append("a", &["x"]).await;
    let calls = machine.store.calls();
    writer.stop().await;
    let calls = machine.store.calls() - calls;
    assert!(
        (1..30).contains(&calls),
        "the last upload took {calls} requests"
    );

    machine.tasks = tasks;
    machine.store.lock(&old(0));
    let mut writer = machine.start(&flags).await;
    keep_busy(&mut writer, "a", 40 * SECOND).await;
    let newest = snapshots(&machine.store).pop().unwrap().1.index;
    let applied = writer.get_info().await.applied_index;
    assert!(
        applied - newest < 40,
        "the newest snapshot is at {newest} of {applied}"
    );
    let overdue = r#"deletions_overdue{kind="archive"}"#;
    sleep(29 * 60 * SECOND).await;
    assert_eq!(scrape(&writer).await[overdue], 0.0);
    wait_for_metric(&writer, overdue, 1.0).await;
    // The base moves past the heartbeats of that time.
    keep_busy(&mut writer, "a", 10 * SECOND).await;
    machine.store.clear_faults();
    sleep(70 * SECOND).await;
    assert_eq!(scrape(&writer).await[overdue], 0.0);
    assert!(archive(&machine.store).len() < 10);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn thinned_snapshot_that_cannot_be_deleted_delays_nothing() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags("1s")).await;
    keep_busy(&mut writer, "a", WINDOW + 20 * SECOND).await;
    let newest = snapshots(&machine.store).pop().unwrap().1;
    let locked = names().snapshot(newest.epoch, newest.index - 1, newest.term, 7);
    machine.store.lock(&locked);
    machine.store.tamper(&locked, Bytes::new());
    keep_busy(&mut writer, "a", 10 * SECOND).await;
    let oldest = archive(&machine.store).remove(0);
    keep_busy(&mut writer, "a", 70 * SECOND).await;
    let stored = keys(&machine.store);
    assert_eq!(
        [&locked, &oldest].map(|key| stored.contains(key)),
        [true, false]
    );
    writer.stop().await;
}
