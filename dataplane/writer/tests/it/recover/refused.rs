//! Tests of the new epoch with which a single replica continues after it was refused.

use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::{Offset, StreamId, epoch};
use pyramid_storage::object_names::ChunkName;
use pyramid_writer::task::Task::{self, Archiver, Shipper, StoreMonitor};
use tokio::time::sleep;

use super::archive::set_drained;
use super::planted::plant;
use super::uploads::{record, with_gap};
use super::{DEFAULT, archived, assert_serves, recover, replacement_machine, safe_offset, values};
use crate::harness::{CLUSTER, Writer, eventually, refusal};
use crate::machine::Machine;
use crate::store::{STORE_DOWN, names};

const TASKS: &[Task] = &[StoreMonitor, Archiver, Shipper];

fn request(allow_loss: bool) -> pb::ContinueFromSurvivorRequest {
    pb::ContinueFromSurvivorRequest {
        cluster_id: CLUSTER.to_vec().into(),
        epoch: 0,
        allow_loss,
    }
}

pub(crate) async fn continue_from(writer: &Writer, allow_loss: bool) -> pb::Recovery {
    writer
        .admin
        .clone()
        .continue_from_survivor(request(allow_loss))
        .await
        .unwrap();
    eventually("the result", async || {
        let info = writer.get_info().await;
        info.recovery
            .filter(|it| it.step.is_empty() && !info.starting)
    })
    .await
}

/// Asserts that the replica on this machine is refused, and starts it as the message advises.
async fn start_refused(machine: &Machine) -> Writer {
    let started = machine.try_start(machine.dir.config(&[])).await.map(drop);
    assert_eq!(started.expect_err("the replica is refused").exit_code(), 83);
    machine.start(&["--read-only"]).await
}

/// Returns a machine whose Writer has archived the record `0`, and was killed before it could archive
/// the record `own`. The other machine has a copy of its volume from between the two.
async fn original_and_copy() -> (Machine, Machine) {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    writer.append("a", &["0"]).await;
    archived(&writer, &machine.store).await;
    let copy = machine.copy();
    machine.store.fail_at_random(STORE_DOWN, 1);
    writer.append("a", &["own"]).await;
    machine.kill(writer).await;
    machine.store.clear_faults();
    (machine, copy)
}

/// Checks the new epoch, and that a later recovery yields the same history.
async fn assert_continues(machine: &Machine, expected: &[&str], safe: u64) {
    let mut writer = machine.start(&[]).await;
    assert_eq!(epoch::number(writer.get_info().await.epoch), 1);
    assert_eq!(writer.values("a", 0).await, values(expected));
    assert_eq!(safe_offset(&mut writer, 0, safe).await, None);
    assert_eq!(safe_offset(&mut writer, 0, safe + 1).await, Some(safe));
    writer.append("a", &["new"]).await;
    writer.stop().await;
    let next = replacement_machine(machine);
    recover(&next, DEFAULT).await.unwrap();
    assert_serves(&next, &[expected, &["new"][..]].concat()).await;
}

#[tokio::test(start_paused = true)]
async fn single_replica_that_was_not_refused_keeps_its_epoch() {
    let (machine, writer) = Machine::with_stream_a(TASKS, &[]).await;
    writer.stop().await;
    for flags in [&[][..], &["--read-only"][..]] {
        let mut writer = machine.start(flags).await;
        let refused = writer
            .admin
            .continue_from_survivor(request(true))
            .await
            .unwrap_err();
        assert_eq!(refusal(refused).reason(), Reason::Invalid);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn unarchived_records_survive_a_copy_that_stored_nothing() {
    let (machine, mut copy) = original_and_copy().await;
    copy.tasks = &[StoreMonitor];
    copy.start(&[]).await.stop().await;

    let writer = start_refused(&machine).await;
    let summary = continue_from(&writer, false).await;
    let loss = "offsets 1 to 2 (exclusive) are kept, but another Writer may have used them for other \
        records";
    assert_eq!((&*summary.error, &*summary.streams[0].loss), ("", loss));
    continue_from(&writer, false).await;
    writer.stop().await;
    assert_continues(&machine, &["0", "own"], 1).await;
}

#[tokio::test(start_paused = true)]
async fn planted_objects_are_no_other_history() {
    let (machine, mut copy) = original_and_copy().await;
    copy.tasks = &[StoreMonitor];
    copy.start(&[]).await.stop().await;
    plant(&machine, &Bytes::new());
    let chunk = ChunkName {
        stream_id: StreamId::new(1).unwrap(),
        base_offset: Offset::START,
        intent: u64::MAX,
        r: 1,
    };
    machine.store.tamper(&names().chunk(&chunk), Bytes::new());

    let writer = start_refused(&machine).await;
    assert_eq!(continue_from(&writer, false).await.error, "");
    writer.stop().await;
    assert_continues(&machine, &["0", "own"], 1).await;
}

#[tokio::test(start_paused = true)]
async fn own_objects_after_a_gap_are_no_other_history() {
    let (mut machine, mut writer) = with_gap().await;
    set_drained(&mut writer, false).await;
    machine.kill(writer).await;
    machine.tasks = &[StoreMonitor];
    machine.copy().start(&[]).await.stop().await;

    machine.tasks = TASKS;
    let writer = start_refused(&machine).await;
    assert_eq!(continue_from(&writer, false).await.error, "");
    writer.stop().await;
    let records: Vec<_> = (0..40).map(record).collect();
    let records: Vec<_> = records.iter().map(String::as_str).collect();
    // The newest object ends with the twentieth record.
    assert_continues(&machine, &records, 20).await;
}

#[tokio::test(start_paused = true)]
async fn other_history_is_given_up_only_on_request() {
    // With padding, the log has an entry with the index and the term of each object of the copy.
    for padding in [0, 20] {
        let (machine, copy) = original_and_copy().await;
        machine.store.fail_at_random(STORE_DOWN, 1);
        let mut writer = machine.start(&[]).await;
        for number in 0..padding {
            writer.put_stream(&format!("padding-{number}")).await;
        }
        writer.stop().await;
        machine.store.clear_faults();
        let mut other = copy.start(&[]).await;
        other.append("a", &["other", "other"]).await;
        archived(&other, &machine.store).await;
        let info = other.get_info().await;
        let snapshot = names().snapshot(0, info.applied_index, info.term, 7);
        other.stop().await;

        let writer = start_refused(&machine).await;
        let objects = machine.store.objects();
        let error = continue_from(&writer, false).await.error;
        assert!(
            error.starts_with("the object store holds changes that this volume"),
            "{error}"
        );
        assert_eq!(machine.store.objects(), objects);

        machine
            .store
            .tamper(&snapshot, Bytes::from_static(b"a snapshot of the copy"));
        assert_eq!(continue_from(&writer, true).await.error, "");
        let left = machine.store.objects();
        assert!(left.iter().all(|(key, _)| *key != snapshot));
        let mut archive = objects
            .iter()
            .filter(|(key, _)| names().parse_archive(key).is_some());
        assert!(
            archive.all(|object| left.contains(object)),
            "no record is deleted"
        );
        writer.stop().await;
        assert_continues(&machine, &["0", "own"], 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rolled_back_volume_reuses_offsets_only_in_a_new_epoch() {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    writer.append("a", &["0"]).await;
    // The log records what is committed with its next write, or once it is idle.
    writer.put_stream("b").await;
    sleep(Duration::from_secs(5)).await;
    let backup = machine.disk.after_kill();
    writer.append("a", &["lost", "lost"]).await;
    writer.stop().await;
    machine.disk = backup;

    let writer = start_refused(&machine).await;
    assert_ne!(continue_from(&writer, false).await.error, "");
    let summary = continue_from(&writer, true).await;
    let loss = "--allow-loss may undo erasures: repeat those that this volume has missed";
    assert_eq!((&*summary.error, &*summary.streams[0].loss), ("", loss));
    writer.stop().await;
    assert_continues(&machine, &["0"], 1).await;
}

#[tokio::test(start_paused = true)]
async fn refused_copy_does_not_stop_the_running_original() {
    let (machine, mut original) = Machine::with_stream_a(TASKS, &[]).await;
    original.ship("a", "0").await;
    let copy = machine.copy();
    let writer = start_refused(&copy).await;
    let error = continue_from(&writer, true).await.error;
    assert!(
        error.starts_with("another replica still leads this Writer"),
        "{error}"
    );
    original.ship("a", "1").await;
    writer.stop().await;
    original.stop().await;
}
