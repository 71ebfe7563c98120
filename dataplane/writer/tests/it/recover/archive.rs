//! Tests of what the archiver uploads, and when the archive is deleted.

use std::time::Duration;

use pyramid_protocol::pb::stored::v1::SetTime;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::v1::{self as pb, DrainState, Reason};
use pyramid_runtime::{Entropy as _, SystemEntropy};
use pyramid_storage::{Keks, MemoryStore, archive_object};
use pyramid_writer::member::MemberPhase;
use pyramid_writer::task::Task::{self, Archiver, Shipper};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{
    DEFAULT, FLAGS, TASKS, archive, archived, assert_serves, recover, replacement_machine,
    snapshot, snapshots,
};
use crate::harness::{CLUSTER, Writer, append, wait_until};
use crate::machine::Machine;
use crate::store::{STORE_DOWN, names};

/// An interval that no test waits for.
pub(super) const LONG_INTERVAL: [&str; 2] = ["--archive-interval", "10m"];

/// Returns whether any archive object has this text, as someone with the key file sees it.
pub(super) fn is_in_archive(machine: &Machine, text: &str) -> bool {
    let keks = Keks::load(&machine.dir.path().join("kek")).unwrap();
    machine.store.objects().into_iter().any(|(key, bytes)| {
        let Some(name) = names().parse_archive(&key) else {
            return false;
        };
        let content = archive_object::open("", &bytes, names().cluster_id(), &name, &keks).unwrap();
        content
            .windows(text.len())
            .any(|window| window == text.as_bytes())
    })
}

pub(super) async fn set_drained(writer: &mut Writer, drained: bool) {
    let request = pb::SetDrainedRequest {
        cluster_id: CLUSTER.to_vec().into(),
        drained,
    };
    writer.admin.set_drained(request).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn requests_depend_on_time_and_not_on_streams() {
    let machine = Machine::new(Task::ALL);
    let mut writer = machine.bootstrap(&[]).await;
    let streams: Vec<_> = (0..50).map(|number| format!("s{number}")).collect();
    writer.put_streams(&streams).await;
    archived(&writer, &machine.store).await;
    let before = machine.store.changes();
    let started = tokio::time::Instant::now();
    for stream in streams.iter().cycle().take(200) {
        writer.append(stream, &["record"]).await;
        sleep(Duration::from_millis(100)).await;
    }
    archived(&writer, &machine.store).await;
    let uploads = machine.store.changes() - before;
    let intervals = started.elapsed().as_secs() / 2;
    assert!(
        (intervals - 1..=intervals + 1).contains(&uploads),
        "{uploads} in {intervals}"
    );
    sleep(Duration::from_secs(60)).await;
    assert_eq!(
        machine.store.changes() - before,
        uploads,
        "no heartbeat is due yet"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn idle_writer_archives_a_heartbeat_every_four_minutes() {
    for flags in [&[][..], &LONG_INTERVAL] {
        let (machine, writer) = Machine::with_stream_a(&[Archiver], flags).await;
        // A stop archives the stream whatever the interval, and a start archives its claim.
        writer.stop().await;
        let mut writer = machine.start(flags).await;
        set_drained(&mut writer, true).await;
        archived(&writer, &machine.store).await;
        let before = archive(&machine.store).len();
        for (seconds, heartbeats) in [(235, 0), (10, 1), (230, 1), (10, 2)] {
            sleep(Duration::from_secs(seconds)).await;
            assert_eq!(
                archive(&machine.store).len() - before,
                heartbeats,
                "{flags:?}"
            );
            assert_eq!(writer.get_info().await.drain_state(), DrainState::Drained);
        }
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn heartbeat_does_not_shorten_the_archive_interval() {
    let (machine, mut writer) = Machine::with_stream_a(&[Archiver], &LONG_INTERVAL).await;
    sleep(Duration::from_secs(10)).await;
    writer.append("a", &["waits for the interval"]).await;
    sleep(Duration::from_secs(300)).await;
    assert!(!is_in_archive(&machine, "waits for the interval"));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn heartbeats_alone_lead_to_a_snapshot() {
    let (machine, writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    writer.stop().await;
    let (phase, phases) = watch::channel(MemberPhase::default());
    let config = machine.dir.config(&FLAGS);
    let writer = machine
        .start_with(config, |environment| environment.phase = phase)
        .await;
    sleep(Duration::from_secs(60)).await;
    let MemberPhase::Serving(member) = phases.borrow().clone() else {
        panic!("not serving")
    };
    let published = || member.view.snapshot().unwrap().index;
    let before = published();
    for (entries, expected) in [(63, before), (64, before + 64)] {
        while writer.get_info().await.applied_index < before + entries {
            member
                .appender
                .command(Command::SetTime(SetTime {}))
                .await
                .unwrap();
        }
        sleep(Duration::from_secs(30)).await;
        assert_eq!(published(), expected, "after {entries} entries");
    }
    drop((member, phases));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn recovery_point_lasts_until_the_records_are_archived() {
    let (machine, mut writer) = Machine::with_stream_a(&[Archiver], &[]).await;
    writer.put_stream("idle").await;
    archived(&writer, &machine.store).await;
    machine.store.fail_at_random(STORE_DOWN, 1);
    sleep(Duration::from_secs(100)).await;
    let first_ms = writer.append("a", &["0"]).await.append_time_ms;
    sleep(Duration::from_secs(100)).await;
    writer.append("a", &["1"]).await;
    assert_eq!(writer.info("a").await.recovery_point_ms, first_ms);
    assert_eq!(writer.info("idle").await.recovery_point_ms, 0);
    machine.store.clear_faults();
    wait_until("the archive", async || {
        writer.info("a").await.recovery_point_ms == 0
    })
    .await;
    assert_eq!(writer.info("a").await.shipped_offset, 0);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stop_archives_only_the_records_that_no_chunk_has() {
    let (machine, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &LONG_INTERVAL).await;
    wait_until("the first round", async || {
        !archive(&machine.store).is_empty()
    })
    .await;
    writer.ship("a", "in a chunk").await;
    writer.append("a", &["only in the log"]).await;
    writer.stop().await;
    let found = ["in a chunk", "only in the log"].map(|text| is_in_archive(&machine, text));
    assert_eq!(found, [false, true]);
    let next = replacement_machine(&machine);
    recover(&next, DEFAULT).await.unwrap();
    assert_serves(&next, &["in a chunk", "only in the log"]).await;
}

#[tokio::test(start_paused = true)]
async fn drain_stops_appends_and_archives_the_rest() {
    let (mut machine, mut writer) = Machine::with_stream_a(&[Archiver], &LONG_INTERVAL).await;
    set_drained(&mut writer, true).await;
    set_drained(&mut writer, false).await;
    sleep(Duration::from_secs(1)).await;
    writer.append("a", &["0"]).await;
    assert_eq!(writer.get_info().await.append_refusal, "");
    machine.store.fail_at_random(STORE_DOWN, 1);
    set_drained(&mut writer, true).await;
    assert!(
        writer
            .get_info()
            .await
            .append_refusal
            .starts_with("the Writer is drained")
    );
    sleep(Duration::from_secs(30)).await;
    assert_eq!(writer.get_info().await.drain_state(), DrainState::Draining);
    assert_eq!(writer.get_info().await.drain_token, "");
    machine.store.clear_faults();
    wait_until("the drain", async || {
        writer.get_info().await.drain_state() == DrainState::Drained
    })
    .await;
    let refusal = writer
        .session()
        .await
        .append(append("a", &["1"]))
        .await
        .unwrap_err();
    assert_eq!(
        (refusal.reason(), refusal.retry),
        (Reason::Unavailable, true)
    );
    machine.kill(writer).await;

    let next = replacement_machine(&machine);
    recover(&next, DEFAULT).await.unwrap();
    let mut writer = next.start(&[]).await;
    assert_eq!(writer.append("a", &["1"]).await.first_offset, Some(1));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_waits_for_the_archive() {
    let flags = [&FLAGS[..], &["--archive-interval", "1m"]].concat();
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
    writer.append("a", &["0"]).await;
    wait_until("a snapshot", async || !snapshots(&machine.store).is_empty()).await;
    let newest = names()
        .parse_archive(&archive(&machine.store).pop().unwrap())
        .unwrap();
    assert!(newest.last >= snapshots(&machine.store)[0].1.index);
    writer.stop().await;
}

/// Returns the total size of the archive objects and the size of the largest.
fn archive_bytes(store: &MemoryStore) -> (usize, usize) {
    let objects = store
        .objects()
        .into_iter()
        .filter(|(key, _)| names().parse_archive(key).is_some());
    objects.fold((0, 0), |(total, max), (_, bytes)| {
        (total + bytes.len(), max.max(bytes.len()))
    })
}

#[tokio::test(start_paused = true)]
async fn backlog_is_archived_in_objects_of_bounded_size() {
    let machine = Machine::new(&[Archiver]);
    let mut config = machine.dir.config(&[]);
    config.chunks.archive_bytes_max = 10_000;
    let (mut writer, _) = machine.bootstrap_with_tenants(config).await;
    writer.put_stream("a").await;
    machine.store.fail_at_random(STORE_DOWN, 1);
    for _ in 0..100 {
        let value: String = (0..50).map(|_| SystemEntropy.u64().to_string()).collect();
        writer.append("a", &[&value]).await;
    }
    machine.store.clear_faults();
    archived(&writer, &machine.store).await;
    let (total, largest) = archive_bytes(&machine.store);
    assert!(
        total > 40_000 && largest < 10_000,
        "{total} and {largest} bytes"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn archive_is_deleted_with_the_snapshots_that_need_it() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    for _ in 0..5 {
        writer.append("a", &["kept"]).await;
        snapshot(&writer, &machine.store).await;
    }
    wait_until("the cleanup", async || {
        let first = names().parse_archive(&archive(&machine.store)[0]).unwrap();
        first.first > 0
            && (first.first..=first.last).contains(&snapshots(&machine.store)[0].1.index)
    })
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn deleted_stream_is_erased_from_the_archive() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    writer.append("a", &["a secret"]).await;
    archived(&writer, &machine.store).await;
    assert!(is_in_archive(&machine, "a secret"));
    let stream_id = writer.info("a").await.stream_id;
    let request = pb::DeleteStreamRequest {
        cluster_id: CLUSTER.to_vec().into(),
        name: "a".into(),
        stream_id,
    };
    wait_until("the deletion", async || {
        writer
            .admin
            .delete_stream(request.clone())
            .await
            .unwrap()
            .into_inner()
            .objects_left
            == 0
    })
    .await;
    assert!(!is_in_archive(&machine, "a secret"));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_archive_object_is_uploaded_again() {
    let (mut machine, mut writer) =
        Machine::with_stream_a(&[Archiver], &["--orphan-age", "4m"]).await;
    writer.append("a", &["only once"]).await;
    archived(&writer, &machine.store).await;
    machine.store.lose(&archive(&machine.store).pop().unwrap());
    wait_until("the repair", async || is_in_archive(&machine, "only once")).await;
    machine.kill(writer).await;
    let next = replacement_machine(&machine);
    recover(&next, DEFAULT).await.unwrap();
    assert_serves(&next, &["only once"]).await;
}
