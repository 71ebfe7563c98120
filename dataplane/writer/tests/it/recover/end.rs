//! Tests of where a recovery ends, and of how much of the bucket it reads to find out.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset, StreamId};
use pyramid_runtime::SystemEntropy;
use pyramid_storage::Keks;
use pyramid_storage::object_names::{ArchiveName, ChunkName, SnapshotName};
use pyramid_writer::recover::{
    Error, ExportTarget, Loss, Options, Recovery, RecoveryReport, UndoneChange,
};
use pyramid_writer::task::Task::{Archiver, Compactor, KeyRotation, Shipper};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::losses::{damage, refused};
use super::{
    ALLOW_LOSS, FLAGS, FROM_CHUNKS, LONG_WINDOW_FLAGS, TAKE_OVER, TASKS, abandoned_ranges,
    all_chunks, archive, archived, assert_serves, killed_after_snapshot, open, recover,
    replacement_machine, snapshot, snapshots, stream_summaries, with_copy_of_store,
};
use crate::harness::{Writer, wait_until};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::store::{chunk_bases, name_keys, names};

pub(super) async fn plan(machine: &Machine, options: Options) -> Result<RecoveryReport, Error> {
    Ok(open(machine, Arc::clone(&machine.store) as _, options)
        .await?
        .report()
        .clone())
}

pub(super) async fn open_export(
    machine: &Machine,
    name: &str,
    options: Options,
    until_ms: Option<u64>,
) -> Result<Recovery, Error> {
    let source = super::source(machine, Arc::clone(&machine.store) as _);
    let target = Some(ExportTarget { name, until_ms });
    Recovery::open_stream(source, options, target, watch::Sender::default()).await
}

/// Returns the report of an export of the stream `a` at an earlier time.
pub(super) async fn plan_until(machine: &Machine, time_ms: u64) -> Result<RecoveryReport, Error> {
    let recovery = open_export(machine, "a", TAKE_OVER, Some(time_ms)).await?;
    Ok(recovery.report().clone())
}

/// Returns the base offsets of the exported batches.
pub(super) async fn export(
    machine: &Machine,
    name: &str,
    options: Options,
) -> Result<Vec<u64>, Error> {
    export_until(machine, name, options, None).await
}

pub(super) async fn export_until(
    machine: &Machine,
    name: &str,
    options: Options,
    until_ms: Option<u64>,
) -> Result<Vec<u64>, Error> {
    let changes = machine.store.changes();
    let mut bases = Vec::new();
    let recovery = open_export(machine, name, options, until_ms).await?;
    let visit = |batch: &Batch| {
        bases.push(batch.base_offset.get());
        Ok::<_, Error>(())
    };
    Box::pin(recovery.export(name, visit)).await?;
    assert_eq!(machine.store.changes(), changes);
    Ok(bases)
}

/// Ships a record of the new stream `late`, and loses its chunk. The archive omits the record, so a
/// recovery ends before it, and leaves out all that follows.
pub(super) async fn lose_new_chunk(machine: &Machine, writer: &mut Writer) {
    writer.put_stream("late").await;
    archived(writer, &machine.store).await;
    let older = all_chunks(&machine.store);
    writer.ship("late", "0").await;
    archived(writer, &machine.store).await;
    let mut chunks = all_chunks(&machine.store).into_iter();
    let key = chunks.find(|key| !older.contains(key)).unwrap();
    machine.store.lose(&key);
}

/// Appends a record to the stream `a`, waits until it is archived, and returns its time.
async fn archive_record(machine: &Machine, writer: &mut Writer, value: &str) -> u64 {
    let time_ms = writer.append("a", &[value]).await.append_time_ms;
    archived(writer, &machine.store).await;
    time_ms
}

#[tokio::test(start_paused = true)]
async fn missing_chunk_is_rebuilt_from_the_archive() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    for value in ["0", "1"] {
        archive_record(&lost, &mut writer, value).await;
        snapshot(&writer, &lost.store).await;
    }
    archive_record(&lost, &mut writer, "2").await;
    writer.seal("a").await;
    archived(&writer, &lost.store).await;
    lost.kill(writer).await;
    // The records of chunk 1 are older than the newest snapshot.
    for (at, is_damaged) in [(1, false), (2, false), (2, true)] {
        let machine = with_copy_of_store(&lost);
        let key = all_chunks(&machine.store).remove(at);
        if is_damaged {
            damage(&machine, &key, 100);
        } else {
            machine.store.lose(&key);
        }
        assert_eq!(export(&machine, "a", TAKE_OVER).await.unwrap(), [0, 1, 2]);
        let report = recover(&machine, TAKE_OVER).await.unwrap();
        assert_eq!((report.rebuilt_objects, report.tail), (vec![key], vec![]));
        assert_serves(&machine, &["0", "1", "2"]).await;
        let rebuilt = plan(&machine, FROM_CHUNKS).await.unwrap();
        assert_eq!(stream_summaries(&rebuilt), [("a", 0, 3, vec![])]);
    }
}

#[tokio::test(start_paused = true)]
async fn late_chunk_ends_the_recovery_before_it() {
    for (seconds, needs_flag) in [(61, false), (63, true)] {
        let (mut lost, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
        archive_record(&lost, &mut writer, "0").await;
        // The next archive object omits this record, because it also has the commit of its chunk.
        let shipped_at = Instant::now();
        writer.ship("a", "1").await;
        sleep_until(shipped_at + Duration::from_secs(seconds)).await;
        archive_record(&lost, &mut writer, "2").await;
        lost.kill(writer).await;
        let machine = with_copy_of_store(&lost);
        let key = all_chunks(&machine.store).remove(0);
        let late = machine
            .store
            .objects()
            .into_iter()
            .find(|it| it.0 == key)
            .unwrap();
        machine.store.lose(&key);
        if needs_flag {
            let losses = refused(&machine, TAKE_OVER).await;
            assert!(matches!(losses[..], [Loss::EndsEarly { .. }]), "{losses:?}");
        }
        let options = if needs_flag { ALLOW_LOSS } else { TAKE_OVER };
        let report = recover(&machine, options).await.unwrap();
        assert_eq!(stream_summaries(&report), [("a", 0, 1, vec![])]);
        assert_eq!(abandoned_ranges(&report.abandoned), [(0, "a", 1, 3)]);
        assert_eq!(report.tail, [Loss::MissingObject { key }]);

        machine.store.tamper(&late.0, late.1);
        assert_serves(&machine, &["0"]).await;
        let again = replacement_machine(&machine);
        recover(&again, TAKE_OVER).await.unwrap();
        assert_serves(&again, &["0"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rewritten_chunk_is_late_however_old_its_records_are() {
    for (seconds, is_late) in [(280, true), (310, false)] {
        let (mut machine, mut writer) =
            Machine::with_stream_a(&[Archiver, Shipper, Compactor], &[]).await;
        for _ in 0..16 {
            writer.ship("a", "old").await;
        }
        wait_for_metric(&writer, "chunks_merged_total", 16.0).await;
        sleep(Duration::from_secs(400)).await;
        let mut sources = all_chunks(&machine.store);
        sources.sort_by_key(|key| names().parse_chunk(key).unwrap().intent);
        sources[..16].iter().for_each(|key| machine.store.lose(key));
        writer.trim("a", 5).await.unwrap();
        wait_until("the rewrite", async || {
            chunk_bases(&machine.store) == [0, 5]
        })
        .await;
        sleep(Duration::from_secs(seconds)).await;
        writer.put_stream("b").await;
        archived(&writer, &machine.store).await;
        machine.kill(writer).await;
        let key = all_chunks(&machine.store).remove(1);
        machine.store.lose(&key);
        let report = plan(&machine, TAKE_OVER).await.unwrap();
        assert_eq!(report.streams[0].missing.is_empty(), is_late, "{report:?}");
        assert_eq!(
            report.tail,
            Vec::from_iter(is_late.then_some(Loss::MissingObject { key }))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn gap_in_the_archive_needs_a_flag_after_a_minute() {
    for (seconds, needs_flag) in [(61, false), (63, true)] {
        let (mut machine, mut writer) = Machine::with_stream_a(&[Archiver], &[]).await;
        let first_at = Instant::now();
        archive_record(&machine, &mut writer, "0").await;
        archive_record(&machine, &mut writer, "1").await;
        let late = archive(&machine.store).pop().unwrap();
        sleep_until(first_at + Duration::from_secs(seconds)).await;
        archive_record(&machine, &mut writer, "2").await;
        machine.kill(writer).await;
        machine.store.lose(&late);
        let report = plan(&machine, TAKE_OVER).await.unwrap();
        assert_eq!(stream_summaries(&report), [("a", 0, 1, vec![])]);
        assert_eq!(report.has_no_known_loss(), !needs_flag, "{report:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn until_starts_from_a_snapshot_before_that_time() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    let mut times = Vec::new();
    for value in ["0", "1", "2"] {
        times.push(archive_record(&lost, &mut writer, value).await);
        snapshot(&writer, &lost.store).await;
    }
    lost.kill(writer).await;
    // An object ends at most one archive interval after its first entry.
    let second = times[1] + 3_000;
    let third = times[2] + 3_000;
    for (time_ms, next) in [(times[1] - 1, 1), (second, 2), (third, 3), (u64::MAX, 3)] {
        let report = plan_until(&lost, time_ms).await.unwrap();
        assert_eq!(stream_summaries(&report), [("a", 0, next, vec![])]);
        let is_whole = report.has_no_known_loss();
        assert!(
            is_whole && report.tail.is_empty() && report.warnings.is_empty(),
            "{report:?}"
        );
    }
    let refusal = plan_until(&lost, 1).await;
    let Err(Error::BeforeWindow { earliest_ms }) = refusal else {
        panic!("{refusal:?}")
    };
    plan_until(&lost, earliest_ms).await.unwrap();
    plan_until(&lost, earliest_ms - 1).await.unwrap_err();
    let exported = export_until(&lost, "a", TAKE_OVER, Some(second)).await;
    assert_eq!(exported.unwrap(), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn until_reaches_back_exactly_to_the_oldest_snapshot() {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    writer.ship("a", "0").await;
    snapshot(&writer, &machine.store).await;
    machine.kill(writer).await;
    super::keep_only_newest_snapshot(&machine.store);
    let later = archive(&machine.store);
    let base = with_copy_of_store(&machine);
    later.iter().for_each(|key| base.store.lose(key));
    let base_ms = plan(&base, TAKE_OVER).await.unwrap().time_ms;
    let report = plan_until(&machine, base_ms).await.unwrap();
    assert_eq!(stream_summaries(&report), [("a", 0, 1, vec![])]);
    let refusal = plan_until(&base, base_ms - 1).await;
    let Err(Error::BeforeWindow { earliest_ms }) = refusal else {
        panic!("{refusal:?}")
    };
    assert_eq!(earliest_ms, base_ms);
}

#[tokio::test(start_paused = true)]
async fn until_reaches_back_exactly_to_a_rebuild_from_chunks() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    writer.ship("a", "0").await;
    snapshot(&writer, &lost.store).await;
    sleep(Duration::from_secs(5)).await;
    let last_ms = archive_record(&lost, &mut writer, "1").await;
    writer.seal("a").await;
    lost.kill(writer).await;
    // The old log stays in the bucket, but is not part of the new history.
    let machine = replacement_machine(&lost);
    recover(&machine, FROM_CHUNKS).await.unwrap();
    for time_ms in [1, last_ms - 1] {
        let refusal = plan_until(&machine, time_ms).await;
        let Err(Error::BeforeWindow { earliest_ms }) = refusal else {
            panic!("{refusal:?}")
        };
        assert_eq!(earliest_ms, last_ms);
    }
    let report = plan_until(&machine, last_ms).await.unwrap();
    assert_eq!(stream_summaries(&report), [("a", 0, 2, vec![])]);
}

#[tokio::test(start_paused = true)]
async fn export_is_stopped_only_by_chunks_of_its_own_stream() {
    let (mut machine, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    writer.put_stream("b").await;
    archive_record(&machine, &mut writer, "0").await;
    // The archive omits this record, so its chunk cannot be rebuilt.
    writer.ship("b", "0").await;
    archive_record(&machine, &mut writer, "1").await;
    machine.kill(writer).await;
    let key = all_chunks(&machine.store).remove(0);
    machine.store.lose(&key);
    assert_eq!(export(&machine, "a", TAKE_OVER).await.unwrap(), [0, 1]);
    let refusal = export(&machine, "b", TAKE_OVER).await;
    let Err(Error::IncompleteExport(report)) = refusal else {
        panic!("{refusal:?}")
    };
    let records = Loss::MissingRecords {
        stream: "b".to_owned(),
        offsets: Offset::START..Offset::new(1),
    };
    assert_eq!(report.losses, [Loss::MissingObject { key }, records]);
}

#[tokio::test(start_paused = true)]
async fn export_names_a_gap_in_the_archive() {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    archive_record(&machine, &mut writer, "0").await;
    let time_ms = archive_record(&machine, &mut writer, "1").await + 3_000;
    let late = archive(&machine.store).pop().unwrap();
    sleep(Duration::from_secs(4)).await;
    archive_record(&machine, &mut writer, "2").await;
    // Only with the snapshot does the newest state lie beyond the gap.
    let without_snapshot = with_copy_of_store(&machine);
    snapshot(&writer, &machine.store).await;
    machine.kill(writer).await;
    for machine in [&without_snapshot, &machine] {
        machine.store.lose(&late);
        let refusal = export_until(machine, "a", TAKE_OVER, Some(time_ms)).await;
        let Err(Error::IncompleteExport(report)) = refusal else {
            panic!("{refusal:?}")
        };
        assert!(
            matches!(report.losses[..], [Loss::ArchiveGap { .. }]),
            "{report:?}"
        );
        let exported = export_until(machine, "a", ALLOW_LOSS, Some(time_ms)).await;
        assert_eq!(exported.unwrap(), [0]);
    }
}

fn undone(stream: Option<&str>, message: &str) -> UndoneChange {
    UndoneChange {
        concerns_erasures: message.contains("may undo erasures"),
        stream: stream.map(str::to_owned),
        message: message.to_owned(),
    }
}

#[tokio::test(start_paused = true)]
async fn export_has_the_retained_records_of_a_deleted_stream() {
    let (machine, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    writer.append("a", &["trimmed", "1"]).await;
    writer.ship("a", "2").await;
    writer.trim("a", 1).await.unwrap();
    let time_ms = archive_record(&machine, &mut writer, "3").await + 5_000;
    sleep(Duration::from_secs(10)).await;
    writer.delete_stream("a").await;
    writer.stop().await;
    assert_eq!(
        export_until(&machine, "a", TAKE_OVER, Some(time_ms))
            .await
            .unwrap(),
        [1, 2, 3]
    );
    let message =
        "the deletion of stream a is undone, and any records from offset 4 on are left out";
    let erasures = "going back before the deletion of stream a may undo erasures: repeat those since \
                    the recovered time";
    assert_eq!(
        plan_until(&machine, time_ms).await.unwrap().warnings,
        [undone(Some("a"), message), undone(Some("a"), erasures)]
    );
    let refusal = export(&machine, "a", TAKE_OVER).await;
    assert!(
        matches!(refusal, Err(Error::NoStream { .. })),
        "{refusal:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn earlier_end_warns_of_an_undone_rotation_and_revocation() {
    let (machine, mut writer) = Machine::with_stream_a(&[Archiver, KeyRotation], &[]).await;
    let readers = vec!["spiffe://td/ns/n/sa/s".to_owned()];
    writer
        .put_permissions(
            "a",
            pb::StreamPermissions {
                readers,
                ..Default::default()
            },
        )
        .await;
    let time_ms = archive_record(&machine, &mut writer, "0").await + 5_000;
    sleep(Duration::from_secs(10)).await;
    writer
        .put_permissions("a", pb::StreamPermissions::default())
        .await;
    let path = machine.dir.path().join("kek");
    let new = Keks::generate("kek-2", &SystemEntropy);
    let old = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, format!("{old}\n{}", *new)).unwrap();
    wait_until("the rotation", async || {
        writer.streams_per_kek().await == [0, 1]
    })
    .await;
    writer.stop().await;
    assert_eq!(
        plan_until(&machine, time_ms).await.unwrap().warnings,
        [
            undone(
                None,
                "a key rotation is undone: keep the old key, and watch `pyramid keys status`"
            ),
            undone(Some("a"), "a revocation on stream a is undone: repeat it"),
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn until_never_replays_what_a_recovery_left_out() {
    let (mut lost, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    archive_record(&lost, &mut writer, "0").await;
    lose_new_chunk(&lost, &mut writer).await;
    sleep(Duration::from_secs(10)).await;
    let left_out_ms = archive_record(&lost, &mut writer, "left out").await;
    lost.kill(writer).await;
    let mut machine = replacement_machine(&lost);
    recover(&machine, TAKE_OVER).await.unwrap();
    let (first, _) = snapshots(&machine.store).remove(0);
    sleep(Duration::from_secs(30)).await;
    machine.tasks = TASKS;
    let mut writer = machine.start(&FLAGS).await;
    writer.append("a", &["new"]).await;
    snapshot(&writer, &machine.store).await;
    writer.stop().await;
    // The hold keeps the old epoch for longer than the window keeps this snapshot.
    machine.store.lose(&first);
    let report = plan_until(&machine, left_out_ms + 5_000).await.unwrap();
    assert_eq!(
        stream_summaries(&report),
        [("a", 0, 1, vec![]), ("late", 0, 0, vec![])]
    );
}

#[tokio::test(start_paused = true)]
async fn chunk_is_never_rebuilt_from_what_a_recovery_left_out() {
    let (mut lost, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    archive_record(&lost, &mut writer, "0").await;
    writer.seal("a").await;
    lose_new_chunk(&lost, &mut writer).await;
    archive_record(&lost, &mut writer, "left out").await;
    writer.seal("a").await;
    archived(&writer, &lost.store).await;
    lost.kill(writer).await;
    let mut machine = replacement_machine(&lost);
    recover(&machine, TAKE_OVER).await.unwrap();
    let mut writer = machine.start(&[]).await;
    writer.put_stream("b").await;
    archived(&writer, &machine.store).await;
    // This chunk has the same offsets, and the archive omits its record.
    writer.ship("a", "new").await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    let key = all_chunks(&machine.store).pop().unwrap();
    machine.store.lose(&key);
    let report = plan(&machine, TAKE_OVER).await.unwrap();
    assert_eq!(
        stream_summaries(&report),
        [
            ("a", 0, 1, vec![]),
            ("b", 0, 0, vec![]),
            ("late", 0, 0, vec![])
        ]
    );
    assert_eq!(
        (report.rebuilt_objects, report.tail),
        (vec![], vec![Loss::MissingObject { key }])
    );
}

#[tokio::test(start_paused = true)]
async fn objects_that_were_never_deleted_are_not_listed() {
    let machine = replacement_machine(&killed_after_snapshot().await);
    let epoch = recover(&machine, TAKE_OVER).await.unwrap().epoch;
    let count_calls = async || {
        let before = machine.store.calls();
        let report = plan(&machine, TAKE_OVER).await.unwrap();
        assert_eq!(stream_summaries(&report), [("a", 0, 4, vec![])]);
        assert_eq!(report.losses, []);
        machine.store.calls() - before
    };
    let calls = count_calls().await;
    // These would fill 300 pages. The log of the epoch starts far beyond them.
    let names = names();
    let stream_id = StreamId::new(1).unwrap();
    let keys = name_keys(&machine.dir);
    for index in 1..=100_000 {
        let chunk = ChunkName {
            stream_id,
            base_offset: Offset::new(index),
            intent: 1,
            r: 1,
            long_suffix: true,
        };
        let object = ArchiveName {
            epoch,
            first: index,
            last: index,
            term: 1,
            r: 1,
        };
        let image = SnapshotName {
            epoch,
            index,
            term: 1,
            r: 1,
        };
        for key in [
            names.chunk(&chunk),
            names.archive(&keys.sign_archive(object)),
            names.snapshot(epoch, index, 1, keys.sign_snapshot(image).r),
        ] {
            machine.store.tamper(&key, Bytes::new());
        }
    }
    let more = count_calls().await - calls;
    assert!(more < 70, "{more} more requests");
}

#[tokio::test(start_paused = true)]
async fn copy_without_deletions_has_no_longer_window() {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    snapshot(&writer, &machine.store).await;
    let copy = with_copy_of_store(&machine);
    writer.ship("a", "0").await;
    sleep(Duration::from_secs(3_700)).await;
    for stream in ["b", "c", "d", "e"] {
        writer.put_stream(stream).await;
        snapshot(&writer, &machine.store).await;
        sleep(Duration::from_secs(5)).await;
    }
    machine.kill(writer).await;
    super::copy_objects(&machine.store, &copy.store);
    assert_eq!(plan(&copy, TAKE_OVER).await.unwrap().unchecked_chunks, 1);
}

#[tokio::test(start_paused = true)]
async fn chunks_before_the_window_are_not_checked() {
    for (seconds, unchecked_chunks) in [(3_500, 0), (3_700, 1)] {
        let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
        writer.ship("a", "0").await;
        sleep(Duration::from_secs(seconds)).await;
        writer.put_stream("b").await;
        snapshot(&writer, &machine.store).await;
        machine.kill(writer).await;
        super::keep_only_newest_snapshot(&machine.store);
        machine.store.lose(&all_chunks(&machine.store)[0]);
        let report = plan(&machine, TAKE_OVER).await.unwrap();
        assert_eq!(report.unchecked_chunks, unchecked_chunks);
        assert_eq!(
            report.has_no_known_loss(),
            unchecked_chunks == 1,
            "{report:?}"
        );
    }
}
