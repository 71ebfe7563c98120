//! Tests of buckets that lack objects or hold too many, and of what a recovery leaves untouched.

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::Offset;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{Reason, StreamSettings};
use pyramid_storage::ObjectKey;
use pyramid_storage::object_store::{Fault, StoreOperation};
use pyramid_writer::recover::{Error, Loss, Options};
use pyramid_writer::task::Task::{self, Archiver, Shipper};
use tokio::time::sleep;

use super::{
    ALLOW_LOSS, ARCHIVED, FLAGS, FROM_CHUNKS, TAKE_OVER, TASKS, abandoned_ranges, all_chunks,
    archive, archived, assert_serves, keep_only_newest_snapshot, killed_after_snapshot,
    lose_snapshots_if, open, recover, replacement_machine, ship_past_snapshot, snapshot, snapshots,
    stream_summaries, values, with_copy_of_store,
};
use crate::harness::{read, wait_until};
use crate::machine::Machine;
use crate::store::{chunk_bases, names};

/// The orphan age is also the time for which a recovered Writer deletes nothing.
const SHORT_HOLD: [&str; 4] = ["--chunk-age", "3s", "--orphan-age", "24s"];

/// Returns the losses for which the drill and the recovery both stop, without changing anything.
pub(super) async fn refused(machine: &Machine, options: Options) -> Vec<Loss> {
    let changes = machine.store.changes();
    let drill = open(machine, Arc::clone(&machine.store) as _, options)
        .await
        .unwrap()
        .check();
    let (Err(Error::Loss(drill)), Err(Error::Loss(real))) =
        (drill, recover(machine, options).await)
    else {
        panic!("the recovery was not refused")
    };
    assert_eq!((&drill, machine.store.changes()), (&real, changes));
    real.losses
}

fn missing(from: u64, to: u64) -> Loss {
    Loss::MissingRecords {
        stream: "a".to_owned(),
        offsets: Offset::new(from)..Offset::new(to),
    }
}

fn left_out(stream: &str, from: u64) -> Loss {
    Loss::LeftOut {
        stream: stream.to_owned(),
        from: Offset::new(from),
    }
}

/// Flips a bit of an object, counting from its start or from its end.
pub(super) fn damage(machine: &Machine, key: &ObjectKey, at: isize) {
    let objects = machine.store.objects();
    let mut bytes = objects
        .iter()
        .find(|(found, _)| found == key)
        .unwrap()
        .1
        .to_vec();
    let at = at.rem_euclid(bytes.len().cast_signed()).cast_unsigned();
    bytes[at] ^= 1;
    machine.store.tamper(key, bytes.into());
}

#[tokio::test(start_paused = true)]
async fn older_snapshot_replaces_one_that_is_damaged_or_lost() {
    let mut lost = Machine::new(TASKS);
    let writer = ship_past_snapshot(&lost).await;
    snapshot(&writer, &lost.store).await;
    lost.kill(writer).await;
    let stored = snapshots(&lost.store);
    let [.., (older, _), (newest, _)] = &stored[..] else {
        panic!("{stored:?}")
    };
    // A damaged header looks like a wrong key.
    for at in [Some(110), Some(-1), None] {
        let machine = with_copy_of_store(&lost);
        at.map_or_else(
            || machine.store.lose(newest),
            |at| damage(&machine, newest, at),
        );
        let report = recover(&machine, TAKE_OVER).await.unwrap();
        assert_eq!(report.snapshot.as_ref(), Some(older));
        assert_eq!(report.ignored_objects.len(), usize::from(at.is_some()));
        assert_serves(&machine, &ARCHIVED).await;
    }
}

#[tokio::test(start_paused = true)]
async fn old_missing_chunk_needs_a_flag_and_can_be_restored() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    for value in ["0", "1", "2"] {
        writer.ship("a", value).await;
    }
    sleep(Duration::from_secs(310)).await;
    writer.put_stream("b").await;
    snapshot(&writer, &lost.store).await;
    writer.append("a", &["3"]).await;
    archived(&writer, &lost.store).await;
    lost.kill(writer).await;
    keep_only_newest_snapshot(&lost.store);
    for (at, options) in [
        (0, TAKE_OVER),
        (2, TAKE_OVER),
        (0, FROM_CHUNKS),
        (1, FROM_CHUNKS),
    ] {
        let mut machine = with_copy_of_store(&lost);
        let key = all_chunks(&machine.store).remove(at);
        let object = machine
            .store
            .objects()
            .into_iter()
            .find(|it| it.0 == key)
            .unwrap();
        machine.store.lose(&key);
        let at = u64::try_from(at).unwrap();
        let unshipped = options.from_chunks.then(|| left_out("a", 3));
        let expected: Vec<_> = [missing(at, at + 1)].into_iter().chain(unshipped).collect();
        assert_eq!(refused(&machine, options).await, expected);

        recover(
            &machine,
            Options {
                allow_loss: true,
                ..options
            },
        )
        .await
        .unwrap();
        machine.tasks = Task::ALL;
        let mut writer = machine.start(&SHORT_HOLD).await;
        let items = writer.read(read("a", at)).await;
        let [.., Item::Refused(refusal)] = &items[..] else {
            panic!("{items:?}")
        };
        assert_eq!(refusal.reason(), Reason::Damaged);
        assert_eq!(
            refusal.detail,
            Some(Detail::NextOffset(at + 1)),
            "the loss is known"
        );
        machine.store.tamper(&key, object.1);
        let drill = open(&machine, Arc::clone(&machine.store) as _, TAKE_OVER)
            .await
            .unwrap();
        assert_eq!(drill.report().losses, []);
        writer.append("a", &["new"]).await;
        sleep(Duration::from_secs(90)).await;
        assert_eq!(writer.values("a", 0).await[..3], values(&["0", "1", "2"]));
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn overtaken_chunk_is_a_gap_only_without_the_log() {
    let (mut lost, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    writer.ship("a", "0").await;
    lost.store.fail_next(StoreOperation::Put, Fault::Hang);
    for value in ["1", "2"] {
        writer.append("a", &[value]).await;
        writer.seal_only("a").await;
    }
    wait_until("the later chunk", async || {
        chunk_bases(&lost.store) == [0, 2]
    })
    .await;
    writer.stop().await;
    lost.tasks = &[Archiver];
    let mut writer = lost.start(&[]).await;
    writer.append("a", &["3"]).await;
    archived(&writer, &lost.store).await;
    lost.kill(writer).await;

    let machine = replacement_machine(&lost);
    assert_eq!(
        refused(&machine, FROM_CHUNKS).await,
        [missing(1, 2), left_out("a", 3)]
    );
    recover(&machine, TAKE_OVER).await.unwrap();
    assert_serves(&machine, &["0", "1", "2", "3"]).await;
}

#[tokio::test(start_paused = true)]
async fn damaged_newest_chunk_stops_a_rebuild_from_chunks() {
    let machine = replacement_machine(&killed_after_snapshot().await);
    let key = all_chunks(&machine.store).pop().unwrap();
    damage(&machine, &key, 100);
    let losses = refused(&machine, FROM_CHUNKS).await;
    assert!(
        matches!(&losses[..], [Loss::Unusable(it), Loss::LeftOut { .. }] if it.key == key),
        "{losses:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn recovery_ends_before_a_gap_in_the_archive() {
    let lost = killed_after_snapshot().await;
    let objects = archive(&lost.store);
    let [.., middle, newest] = &objects[..] else {
        panic!("{objects:?}")
    };

    let machine = with_copy_of_store(&lost);
    machine.store.lose(middle);
    let name = names().parse_archive(middle).unwrap();
    let gap = Loss::ArchiveGap {
        entries: name.first..name.last + 1,
        next: newest.clone(),
    };
    assert_eq!(
        recover(&machine, TAKE_OVER).await.unwrap().tail,
        [gap, left_out("a", 2)]
    );
    assert_serves(&machine, &["0", "1"]).await;
    // What was left out is no second history.
    recover(&replacement_machine(&machine), TAKE_OVER)
        .await
        .unwrap();

    let machine = with_copy_of_store(&lost);
    damage(&machine, newest, -1);
    let losses = refused(&machine, TAKE_OVER).await;
    assert!(
        matches!(&losses[..], [Loss::Unusable(it)] if it.key == *newest),
        "{losses:?}"
    );

    // An object that is present leaves no gap.
    let machine = with_copy_of_store(&lost);
    damage(&machine, middle, -1);
    let drill = open(&machine, Arc::clone(&machine.store) as _, TAKE_OVER)
        .await
        .unwrap();
    assert!(matches!(&drill.report().losses[0], Loss::Unusable(it) if it.key == *middle));
    assert_eq!(drill.report().tail, [left_out("a", 2)]);

    let machine = with_copy_of_store(&lost);
    objects.iter().for_each(|key| machine.store.lose(key));
    assert_eq!(
        refused(&machine, TAKE_OVER).await,
        [Loss::ArchiveEndsEarly, left_out("a", 1)]
    );
    lose_snapshots_if(&machine.store, |_, _| true);
    let without_log = recover(&machine, ALLOW_LOSS).await;
    assert!(
        matches!(without_log, Err(Error::NoLog { .. })),
        "{without_log:?}"
    );
    recover(&machine, FROM_CHUNKS).await.unwrap();
    assert_serves(&machine, &["0", "1", "2"]).await;
}

#[tokio::test(start_paused = true)]
async fn chunks_may_continue_only_briefly_after_the_archive() {
    for (seconds, is_normal) in [(61, true), (63, false)] {
        let (mut machine, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
        archived(&writer, &machine.store).await;
        let kept = archive(&machine.store);
        sleep(Duration::from_secs(100)).await;
        writer.ship("a", "0").await;
        sleep(Duration::from_secs(seconds)).await;
        writer.ship("a", "1").await;
        machine.kill(writer).await;
        archive(&machine.store)
            .iter()
            .filter(|it| !kept.contains(it))
            .for_each(|it| machine.store.lose(it));
        let machine = replacement_machine(&machine);
        if is_normal {
            let report = recover(&machine, TAKE_OVER).await.unwrap();
            assert_eq!(abandoned_ranges(&report.abandoned), [(0, "a", 0, 2)]);
        } else {
            assert_eq!(
                refused(&machine, TAKE_OVER).await,
                [Loss::ArchiveEndsEarly, left_out("a", 0)]
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_of_the_old_writer_is_reported_and_kept() {
    let mut machine = Machine::new(TASKS);
    let mut writer = ship_past_snapshot(&machine).await;
    let mut next = with_copy_of_store(&machine);
    for stream in ["a", "b"] {
        writer.put_stream(stream).await;
        writer.ship(stream, "late").await;
        archived(&writer, &machine.store).await;
    }
    machine.kill(writer).await;
    let epoch = recover(&next, TAKE_OVER).await.unwrap().epoch;
    next.tasks = Task::ALL;
    let mut writer = next.start(&SHORT_HOLD).await;
    writer.put_stream("b").await;
    writer.append("b", &["new"]).await;
    let backlog = machine.store.objects();
    backlog
        .iter()
        .for_each(|(key, bytes)| next.store.tamper(key, bytes.clone()));
    snapshot(&writer, &next.store).await;

    let again = with_copy_of_store(&next);
    let loss = Loss::ContinuedAncestor { ancestor: 0, epoch };
    assert_eq!(refused(&again, TAKE_OVER).await, [loss]);
    let epoch = Some(epoch);
    let report = recover(&again, Options { epoch, ..TAKE_OVER })
        .await
        .unwrap();
    assert_eq!(
        stream_summaries(&report),
        [("a", 0, 4, vec![]), ("b", 0, 1, vec![])]
    );
    assert_eq!(
        abandoned_ranges(&report.abandoned),
        [(0, "a", 4, 5), (0, "b", 0, 1)]
    );
    assert_serves(&again, &ARCHIVED).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn epoch_without_objects_is_a_loss() {
    let machine = replacement_machine(&killed_after_snapshot().await);
    let behind = with_copy_of_store(&machine);
    let epoch = recover(&machine, TAKE_OVER).await.unwrap().epoch;
    machine.start(&FLAGS).await.stop().await;
    let file = machine
        .store
        .objects()
        .into_iter()
        .find(|it| it.0 == names().owner_file(epoch))
        .unwrap();
    behind.store.tamper(&file.0, file.1);
    assert_eq!(
        refused(&behind, TAKE_OVER).await,
        [Loss::MissingEpoch { epoch }]
    );
}

#[tokio::test(start_paused = true)]
async fn newer_epoch_after_a_gap_is_a_loss_however_short() {
    let machine = replacement_machine(&killed_after_snapshot().await);
    let behind = with_copy_of_store(&machine);
    recover(&machine, TAKE_OVER).await.unwrap();
    let mut writer = machine.start(&[]).await;
    writer.append("a", &["new"]).await;
    writer.stop().await;
    // Only the archive of the new epoch has arrived.
    let mut objects = machine.store.objects();
    objects.retain(|(key, _)| names().parse_archive(key).is_some());
    objects
        .into_iter()
        .for_each(|(key, bytes)| behind.store.tamper(&key, bytes));
    let losses = refused(&behind, TAKE_OVER).await;
    assert!(matches!(losses[0], Loss::ArchiveGap { .. }), "{losses:?}");
}

#[tokio::test(start_paused = true)]
async fn recovered_writer_trims_and_deletes_nothing_for_the_orphan_age() {
    let waits = ["--chunk-url-lifetime", "1s", "--orphan-age", "100s"];
    let flags = [&FLAGS[..], &waits].concat();
    let mut machine = Machine::new(TASKS);
    let mut writer = ship_past_snapshot(&machine).await;
    writer.put_stream("b").await;
    writer.ship("b", "0").await;
    writer
        .put_stream_with(
            "a",
            StreamSettings {
                retention_ms: 60_000,
                ..Default::default()
            },
        )
        .await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    let mut machine = replacement_machine(&machine);
    recover(&machine, TAKE_OVER).await.unwrap();
    let mut kept: Vec<ObjectKey> = machine
        .store
        .objects()
        .into_iter()
        .map(|(key, _)| key)
        .collect();
    kept.retain(|key| {
        names()
            .parse_snapshot(key)
            .is_none_or(|name| name.epoch == 0)
    });
    let remaining = || {
        machine
            .store
            .objects()
            .iter()
            .filter(|(key, _)| kept.contains(key))
            .count()
    };

    machine.tasks = Task::ALL;
    let mut writer = machine.start(&flags).await;
    writer.delete_stream("b").await;
    for _ in 0..9 {
        writer.append("a", &["new"]).await;
        sleep(Duration::from_secs(10)).await;
    }
    assert_eq!(
        (writer.info("a").await.first_offset, remaining()),
        (0, kept.len())
    );
    // Only the two owner files and the key object of `a` are still needed.
    wait_until("the end of the hold", async || remaining() == 3).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn left_out_stream_is_kept_until_it_is_discarded() {
    let (mut lost, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    writer.ship("a", "0").await;
    archived(&writer, &lost.store).await;
    let before = lost.store.objects();
    writer.put_stream("b").await;
    writer.ship("b", "0").await;
    lost.kill(writer).await;
    let mut later = lost.store.objects();
    later.retain(|it| !before.contains(it));
    let is_key_object = |key: &ObjectKey| names().parse_key_object(key).is_some();
    later.retain(|(key, _)| is_key_object(key) || names().parse_chunk(key).is_some());
    assert_eq!(later.len(), 2);
    for is_key_missing in [false, true] {
        let mut machine = with_copy_of_store(&lost);
        machine.store = Arc::default();
        before
            .iter()
            .for_each(|(key, bytes)| machine.store.tamper(key, bytes.clone()));
        // The chunk of `b` is there without its key object, or both arrive after the recovery.
        for (key, bytes) in later
            .iter()
            .filter(|it| is_key_missing && !is_key_object(&it.0))
        {
            machine.store.tamper(key, bytes.clone());
        }
        recover(
            &machine,
            Options {
                from_chunks: is_key_missing,
                ..ALLOW_LOSS
            },
        )
        .await
        .unwrap();
        later
            .iter()
            .for_each(|(key, bytes)| machine.store.tamper(key, bytes.clone()));
        machine.tasks = Task::ALL;
        let mut writer = machine.start(&SHORT_HOLD).await;
        writer.append("a", &["1"]).await;
        let remaining = || {
            machine
                .store
                .objects()
                .iter()
                .filter(|it| later.contains(it))
                .count()
        };
        sleep(Duration::from_secs(120)).await;
        assert_eq!(remaining(), 2);
        super::abandoned::discard(&mut writer, 0).await.unwrap();
        wait_until("the deletion", async || remaining() == 0).await;
        writer.stop().await;
    }
}
