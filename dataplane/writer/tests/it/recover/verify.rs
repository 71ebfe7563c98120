//! Tests of the check of a backup.

use std::sync::Arc;
use std::time::Duration;

use pyramid_runtime::SystemEntropy;
use pyramid_storage::{Keks, ObjectKey, reencrypt};
use pyramid_writer::recover::{Verification, VerifyOptions};
use pyramid_writer::task::Task::{self, Archiver, Checkpointer, Cleaner, Compactor, Shipper};
use tokio::time::sleep;

use super::end::plan_until;
use super::losses::damage;
use super::{
    FLAGS, LONG_WINDOW_FLAGS, TAKE_OVER, TASKS, all_chunks, archive, archived, copy_objects, open,
    snapshot, snapshots, with_copy_of_store,
};
use crate::harness::wait_until;
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::store::names;

pub(super) const SAMPLE: VerifyOptions = VerifyOptions {
    reads_all: false,
    end_ms_min: None,
};

pub(super) async fn verify(machine: &Machine, options: VerifyOptions) -> Verification {
    let recovery = open(machine, Arc::clone(&machine.store) as _, TAKE_OVER)
        .await
        .unwrap();
    recovery.verify(options).await.unwrap()
}

fn objects(verified: Verification) -> Vec<Option<ObjectKey>> {
    verified.findings.into_iter().map(|it| it.object).collect()
}

#[tokio::test(start_paused = true)]
async fn damage_to_each_kind_of_object_is_a_finding() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    for value in ["0", "1", "2"] {
        writer.ship("a", value).await;
        snapshot(&writer, &lost.store).await;
    }
    lost.kill(writer).await;
    assert_eq!(objects(verify(&lost, SAMPLE).await), []);
    let mut keys = lost.store.objects().into_iter().map(|(key, _)| key);
    let key_object = keys
        .find(|key| names().parse_key_object(key).is_some())
        .unwrap();
    // A recovery reads none of these bytes.
    let older_snapshot = snapshots(&lost.store).remove(0).0;
    let chunk = all_chunks(&lost.store).remove(0);
    let older_archive = archive(&lost.store).remove(0);
    let base = names().parse_snapshot(&older_snapshot).unwrap().index;
    let mut later = archive(&lost.store).into_iter();
    let after_base = later
        .find(|key| names().parse_archive(key).unwrap().first > base)
        .unwrap();
    for (key, text) in [
        (&older_snapshot, "the snapshot of"),
        (&after_base, "the archive lacks"),
    ] {
        let machine = with_copy_of_store(&lost);
        machine.store.lose(key);
        let findings = verify(&machine, SAMPLE).await.findings;
        assert!(
            matches!(&findings[..], [it] if it.message.starts_with(text)),
            "{findings:?}"
        );
        // A lagging copy may still get the object, or the rest of a deletion.
        let lagging = verify(
            &machine,
            VerifyOptions {
                end_ms_min: Some(0),
                ..SAMPLE
            },
        )
        .await;
        assert_eq!((lagging.findings, lagging.notes), (vec![], findings));
    }
    for key in [key_object, older_snapshot, chunk, older_archive] {
        let machine = with_copy_of_store(&lost);
        damage(&machine, &key, -1);
        assert_eq!(objects(verify(&machine, SAMPLE).await), [Some(key)]);
    }
    lost.store.lose(&names().owner_file(0));
    assert_eq!(
        objects(verify(&lost, SAMPLE).await),
        [Some(names().owner_file(0))]
    );
}

/// Adds the field 1,000 to the message in `content`. That of an archive object has a length prefix.
fn with_unknown_field(content: &[u8], is_archive: bool) -> Vec<u8> {
    const FIELD: &[u8] = &[0xc0, 0x3e, 0x01];
    if !is_archive {
        return [content, FIELD].concat();
    }
    let (len, rest) = content.split_first_chunk::<4>().unwrap();
    [
        (u32::from_le_bytes(*len) + 3).to_le_bytes().as_slice(),
        FIELD,
        rest,
    ]
    .concat()
}

#[tokio::test(start_paused = true)]
async fn only_an_unauthenticated_object_may_be_moved_away() {
    let (mut lost, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    writer.ship("a", "0").await;
    snapshot(&writer, &lost.store).await;
    writer.append("a", &["1"]).await;
    archived(&writer, &lost.store).await;
    lost.kill(writer).await;
    let keks = Keks::load(&lost.dir.path().join("kek")).unwrap();
    let stored = lost.store.objects();
    let key_object = stored
        .iter()
        .find(|(key, _)| names().parse_key_object(key).is_some());
    for (key, is_archive) in [
        (key_object.unwrap().0.clone(), false),
        (snapshots(&lost.store).pop().unwrap().0, false),
        (archive(&lost.store).pop().unwrap(), true),
    ] {
        let (_, bytes) = stored.iter().find(|(found, _)| *found == key).unwrap();
        let change = |content: &[u8]| with_unknown_field(content, is_archive);
        let authentic = reencrypt::with_keks(bytes, &keks, &SystemEntropy, change).unwrap();
        // The header names version 2, and the head is not authentic as version 1 either.
        let mut unknown = bytes.to_vec();
        unknown[8] = 2;
        unknown[224] ^= 1;
        for (object, verb, advice) in [
            (authentic, "read", "; recover with a newer version"),
            (
                unknown.into(),
                "authenticate",
                "the object is damaged: move it away",
            ),
        ] {
            let machine = with_copy_of_store(&lost);
            machine.store.tamper(&key, object);
            let error = match open(&machine, Arc::clone(&machine.store) as _, TAKE_OVER).await {
                Ok(recovery) => recovery.verify(SAMPLE).await.unwrap_err().to_string(),
                Err(error) => error.to_string(),
            };
            let start = format!("this version cannot {verb} {key}: ");
            assert!(
                error.starts_with(&start) && error.ends_with(advice),
                "{error}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn window_is_what_the_log_retains() {
    for (window, is_retained) in [("1d", true), ("100s", false)] {
        let flags = [FLAGS[0], FLAGS[1], "--recovery-window", window];
        let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
        // This copy gets no deletions.
        let copy = with_copy_of_store(&machine);
        for pause_seconds in [0, 0, 200, 3_700, 0, 0] {
            writer.ship("a", "x").await;
            snapshot(&writer, &machine.store).await;
            copy_objects(&machine.store, &copy.store);
            sleep(Duration::from_secs(pause_seconds)).await;
        }
        machine.kill(writer).await;
        let recovery = open(&copy, Arc::clone(&copy.store) as _, TAKE_OVER)
            .await
            .unwrap();
        let retained = &recovery.state().recovery_window().snapshots;
        let first = snapshots(&copy.store).remove(0);
        assert_eq!(retained[0].index == first.1.index, is_retained);
        damage(&copy, &first.0, -1);
        let expected = Vec::from_iter(is_retained.then_some(Some(first.0)));
        assert_eq!(objects(verify(&copy, SAMPLE).await), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn window_that_the_writer_has_not_shortened_is_a_finding() {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &LONG_WINDOW_FLAGS).await;
    for value in ["0", "1", "2", "3"] {
        writer.ship("a", value).await;
        snapshot(&writer, &machine.store).await;
    }
    writer.put_stream("b").await;
    archived(&writer, &machine.store).await;
    writer.stop().await;
    let expired = with_copy_of_store(&machine);

    // An idle Writer with a shorter window deletes the same objects, and publishes nothing.
    let writer = machine.start(&["--recovery-window", "1s"]).await;
    sleep(Duration::from_secs(5)).await;
    machine.kill(writer).await;
    assert_eq!(snapshots(&machine.store).len(), 2);
    assert_eq!(verify(&machine, SAMPLE).await.findings, []);

    let kept = machine.store.objects();
    for (key, _) in expired.store.objects() {
        if kept.iter().all(|it| it.0 != key) {
            expired.store.lose(&key);
        }
    }
    let findings = verify(&expired, SAMPLE).await.findings;
    let gap = "the archive lacks the log entries 0 to";
    assert!(
        findings.iter().any(|it| it.message.starts_with(gap)),
        "{findings:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn chunk_that_only_until_needs_is_a_finding() {
    let tasks: &'static [Task] = &[Archiver, Shipper, Compactor];
    let (mut lost, mut writer) = Machine::with_stream_a(tasks, &LONG_WINDOW_FLAGS).await;
    for stream in ["deleted", "trimmed"] {
        writer.put_stream(stream).await;
        writer.ship(stream, "0").await;
    }
    for _ in 0..15 {
        writer.ship("a", "x").await;
    }
    archived(&writer, &lost.store).await;
    let chunks = all_chunks(&lost.store);
    writer.delete_stream("deleted").await;
    writer.trim("trimmed", 1).await.unwrap();
    writer.ship("a", "x").await;
    wait_for_metric(&writer, "chunks_merged_total", 16.0).await;
    archived(&writer, &lost.store).await;
    lost.kill(writer).await;
    let intact = verify(&lost, SAMPLE).await;
    assert_eq!((intact.findings, chunks.len()), (vec![], 17));
    for (before_ms, is_reached) in [(0, true), (1, false)] {
        let planned = plan_until(&lost, intact.earliest_ms - before_ms).await;
        assert_eq!(planned.is_ok(), is_reached);
    }
    for key in chunks {
        let machine = with_copy_of_store(&lost);
        machine.store.lose(&key);
        // A lagging copy may get a deletion early.
        let lagging = verify(
            &machine,
            VerifyOptions {
                end_ms_min: Some(0),
                ..SAMPLE
            },
        )
        .await;
        assert_eq!((lagging.findings, lagging.notes.len()), (vec![], 1));
        assert_eq!(objects(verify(&machine, SAMPLE).await), [Some(key)]);
    }
}

#[tokio::test(start_paused = true)]
async fn erasure_by_a_running_writer_is_no_finding() {
    let tasks: &'static [Task] = &[Archiver, Shipper, Checkpointer, Cleaner];
    let waits = ["--chunk-url-lifetime", "1s", "--recovery-window", "20s"];
    let (machine, mut writer) =
        Machine::with_stream_a(tasks, &[FLAGS.as_slice(), &waits].concat()).await;
    writer.ship("a", "0").await;
    archived(&writer, &machine.store).await;
    writer.delete_stream("a").await;
    archived(&writer, &machine.store).await;
    let recovery = open(&machine, Arc::clone(&machine.store) as _, TAKE_OVER)
        .await
        .unwrap();
    wait_until("the erasure", async || {
        assert_eq!(recovery.verify(SAMPLE).await.unwrap().findings, []);
        assert_eq!(verify(&machine, SAMPLE).await.findings, []);
        all_chunks(&machine.store).is_empty()
    })
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn max_age_tolerates_late_objects_but_no_stale_copy() {
    let (mut machine, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    writer.append("a", &["0"]).await;
    archived(&writer, &machine.store).await;
    writer.seal("a").await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    let key = all_chunks(&machine.store).remove(0);
    machine.store.lose(&key);
    assert_eq!(objects(verify(&machine, SAMPLE).await), [Some(key)]);

    let recovery = open(&machine, Arc::clone(&machine.store) as _, TAKE_OVER)
        .await
        .unwrap();
    let end_ms = recovery.report().time_ms;
    for (end_ms_min, findings) in [(end_ms, vec![]), (end_ms + 1, vec![None])] {
        let options = VerifyOptions {
            end_ms_min: Some(end_ms_min),
            ..SAMPLE
        };
        let verified = recovery.verify(options).await.unwrap();
        assert_eq!((verified.notes.len(), objects(verified)), (1, findings));
    }
}

#[tokio::test(start_paused = true)]
async fn older_chunks_are_sampled_unless_all_are_requested() {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    for _ in 0..202 {
        writer.ship("a", "old").await;
    }
    for stream in ["b", "c"] {
        writer.put_stream(stream).await;
        snapshot(&writer, &machine.store).await;
    }
    sleep(Duration::from_secs(3_700)).await;
    writer.put_stream("d").await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    let sampled = verify(&machine, SAMPLE).await;
    assert_eq!(
        (
            sampled.chunks_read,
            sampled.chunks_skipped,
            sampled.findings
        ),
        (101, 101, vec![])
    );
    let key = all_chunks(&machine.store).remove(7);
    machine.store.lose(&key);
    let all = verify(
        &machine,
        VerifyOptions {
            reads_all: true,
            ..SAMPLE
        },
    )
    .await;
    assert_eq!((all.chunks_read, all.chunks_skipped), (202, 0));
    assert_eq!(objects(all), [Some(key)]);
}

#[tokio::test(start_paused = true)]
async fn chunk_that_is_trimmed_during_the_check_is_no_finding() {
    let (machine, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    for value in ["0", "1"] {
        writer.ship("a", value).await;
    }
    archived(&writer, &machine.store).await;
    let recovery = open(&machine, Arc::clone(&machine.store) as _, TAKE_OVER)
        .await
        .unwrap();
    writer.trim("a", 1).await.unwrap();
    writer.stop().await;
    let chunks = all_chunks(&machine.store);
    chunks.iter().for_each(|key| machine.store.lose(key));
    assert_eq!(
        objects(recovery.verify(SAMPLE).await.unwrap()),
        [Some(chunks[1].clone())]
    );
}
