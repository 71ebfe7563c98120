//! Tests of objects that a client without the key has added to the bucket.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::Offset;
use pyramid_protocol::epoch::{EPOCHS_PER_NUMBER, number};
use pyramid_runtime::text::error_chain;
use pyramid_storage::ObjectKey;
use pyramid_storage::object_names::{ArchiveName, ChunkName};
use pyramid_writer::recover::{Loss, Options, VerifyOptions};
use pyramid_writer::task::Task::{Archiver, Shipper, StoreMonitor};
use tokio::time::sleep;

use super::keys::{ROTATION_TASKS, rotate};
use super::losses::refused;
use super::verify::{SAMPLE, verify};
use super::{
    ALLOW_LOSS, ARCHIVED, FLAGS, FROM_CHUNKS, TAKE_OVER, TASKS, archive, archived, assert_serves,
    killed_after_snapshot, recover, snapshot, state, with_copy_of_store,
};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::store::names;

/// An epoch that can have no successor.
const LAST_EPOCH: u64 = 9_006 * EPOCHS_PER_NUMBER;
const LAST_INDEX: u64 = u64::MAX - 1;

fn content(machine: &Machine, key: &ObjectKey) -> Bytes {
    let mut objects = machine.store.objects().into_iter();
    objects.find(|it| it.0 == *key).unwrap().1
}

fn archive_key(epoch: u64, first: u64, last: u64) -> ObjectKey {
    names().archive(&ArchiveName {
        epoch,
        first,
        last,
        term: 1,
        r: 1,
    })
}

/// Returns an owner file in which [`LAST_EPOCH`] succeeds epoch 0, without a valid tag.
fn unsigned_successor(machine: &Machine) -> String {
    let own = content(machine, &names().owner_file(0));
    let line = format!("{LAST_EPOCH},\"predecessors\":[0]");
    let text = String::from_utf8_lossy(&own).replace("0,\"predecessors\":[]", &line);
    assert!(text.contains(&line));
    text
}

/// Stores `bytes` under names that claim the end of the log and of the epochs.
pub(super) fn plant(machine: &Machine, bytes: &Bytes) -> BTreeSet<ObjectKey> {
    let mut keys = BTreeSet::new();
    for epoch in [0, LAST_EPOCH] {
        keys.extend([1, LAST_INDEX].map(|first| archive_key(epoch, first, LAST_INDEX)));
        keys.insert(names().snapshot(epoch, LAST_INDEX, u64::MAX, 1));
    }
    keys.insert(names().owner_file(LAST_EPOCH));
    for key in &keys {
        machine.store.tamper(key, bytes.clone());
    }
    keys
}

#[tokio::test(start_paused = true)]
async fn planted_objects_decide_nothing_and_are_findings() {
    for kind in ["empty", "copied", "owner file", "unknown key"] {
        let mut machine = killed_after_snapshot().await;
        let mut bytes = content(&machine, &archive(&machine.store).pop().unwrap()).to_vec();
        match kind {
            "empty" => bytes.clear(),
            "owner file" => bytes = unsigned_successor(&machine).into(),
            "unknown key" => bytes[72] = b'x',
            _ => {}
        }
        let planted = plant(&machine, &bytes.into());
        for reads_all in [false, true] {
            let findings = verify(
                &machine,
                VerifyOptions {
                    reads_all,
                    ..SAMPLE
                },
            )
            .await
            .findings;
            let found: BTreeSet<_> = findings.into_iter().filter_map(|it| it.object).collect();
            assert_eq!(found, planted, "{kind}");
        }

        // The Writer starts, and archives the record that the planted names claim to have.
        machine.tasks = &[Archiver, Shipper];
        let mut writer = machine.start(&FLAGS).await;
        writer.append("a", &["new"]).await;
        writer.stop().await;

        let next = with_copy_of_store(&machine);
        let mut options = TAKE_OVER;
        if kind == "unknown key" {
            let losses = refused(&next, options).await;
            assert!(
                matches!(&losses[..], [Loss::Unusable(it)] if planted.contains(&it.key)),
                "{losses:?}"
            );
            assert!(losses[0].to_string().contains("move this object away"));
            let cleaned = with_copy_of_store(&machine);
            for key in &planted {
                cleaned.store.lose(key);
            }
            recover(&cleaned, options).await.unwrap();
            options = ALLOW_LOSS;
        }
        assert_eq!(number(recover(&next, options).await.unwrap().epoch), 1);
        assert_serves(&next, &["0", "1", "2", "3", "lost", "new"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn planted_chunk_does_not_move_the_new_log() {
    let machine = killed_after_snapshot().await;
    let mut objects = machine.store.objects().into_iter();
    let genuine = objects.find_map(|it| names().parse_chunk(&it.0)).unwrap();
    let name = ChunkName {
        base_offset: Offset::new(9),
        intent: LAST_INDEX,
        ..genuine
    };
    machine.store.tamper(
        &names().chunk(&name),
        content(&machine, &names().chunk(&genuine)),
    );
    let from_chunks = Options {
        allow_loss: true,
        ..FROM_CHUNKS
    };
    for (options, count) in [(TAKE_OVER, 4), (from_chunks, 3)] {
        let next = with_copy_of_store(&machine);
        recover(&next, options).await.unwrap();
        assert_eq!(state(&next).next_index() >> 32, 1);
        assert_serves(&next, &ARCHIVED[..count]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn planted_object_does_not_outlast_the_window() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    let planted = archive_key(0, 0, LAST_INDEX);
    machine.store.tamper(&planted, Bytes::new());
    for _ in 0..3 {
        writer.append("a", &["x"]).await;
        snapshot(&writer, &machine.store).await;
        sleep(Duration::from_secs(5)).await;
    }
    assert!(!archive(&machine.store).contains(&planted));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn planted_format_stops_only_a_recovery_from_chunks() {
    let machine = killed_after_snapshot().await;
    let mut objects = machine.store.objects().into_iter();
    let (stream_id, mut bytes) = objects
        .find_map(|(key, bytes)| Some((names().parse_key_object(&key)?, bytes.to_vec())))
        .unwrap();
    // The header names version 2, and the head is not authentic as version 1 either.
    bytes[8] = 2;
    bytes[224] ^= 1;
    let planted = names().key_object(stream_id, 1);
    machine.store.tamper(&planted, bytes.into());
    // A recovery reads key objects only for a chunk that the log does not know.
    let chunk = names().chunk(&ChunkName {
        stream_id,
        base_offset: Offset::new(9),
        intent: LAST_INDEX,
        r: 1,
        long_suffix: true,
    });
    machine.store.tamper(&chunk, Bytes::new());

    let next = with_copy_of_store(&machine);
    let report = recover(&next, TAKE_OVER).await.unwrap();
    let ignored: Vec<_> = report.ignored_objects.iter().map(|it| &it.key).collect();
    assert_eq!(ignored, [&planted, &chunk]);
    assert_serves(&next, &ARCHIVED).await;

    let next = with_copy_of_store(&machine);
    let options = Options {
        allow_loss: true,
        ..FROM_CHUNKS
    };
    let error = recover(&next, options).await.unwrap_err().to_string();
    assert!(
        error.contains(planted.as_str()) && error.ends_with("move it away"),
        "{error}"
    );
    next.store.lose(&planted);
    recover(&next, options).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn unsigned_successor_is_counted_until_it_is_deleted() {
    let (machine, mut writer) = Machine::with_stream_a(&[Archiver, StoreMonitor], &[]).await;
    archived(&writer, &machine.store).await;
    let key = names().owner_file(LAST_EPOCH);
    machine
        .store
        .tamper(&key, unsigned_successor(&machine).into());
    sleep(Duration::from_mins(1)).await;
    wait_for_metric(&writer, "unauthentic_owner_files", 1.0).await;
    writer.append("a", &["not fenced"]).await;
    machine.store.lose(&key);
    sleep(Duration::from_mins(1)).await;
    wait_for_metric(&writer, "unauthentic_owner_files", 0.0).await;
    writer.stop().await;
}

async fn refusal(machine: &Machine) -> String {
    let started = machine.try_start(machine.dir.config(&[])).await.map(drop);
    error_chain(&started.expect_err("the volume is refused"))
}

#[tokio::test(start_paused = true)]
async fn pages_of_planted_names_hide_no_rollback() {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    archived(&writer, &machine.store).await;
    let backup = machine.copy();
    writer.append("a", &["later"]).await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    for index in 1_000..3_500 {
        machine
            .store
            .tamper(&archive_key(0, index, index), Bytes::new());
    }
    let text = refusal(&backup).await;
    assert!(text.contains("the volume was rolled back"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn key_file_from_the_same_backup_hides_no_rollback() {
    let (mut machine, mut writer) = Machine::with_stream_a(ROTATION_TASKS, &[]).await;
    archived(&writer, &machine.store).await;
    let backup = machine.copy();
    rotate(&machine, &writer).await;
    writer.append("a", &["later"]).await;
    sleep(Duration::from_secs(5)).await;
    machine.kill(writer).await;
    let text = refusal(&backup).await;
    assert!(text.contains("\"kek-2\", which is missing"), "{text}");

    let [from, to] = [&machine, &backup].map(|it| it.dir.path().join("kek"));
    fs::copy(from, to).unwrap();
    let text = refusal(&backup).await;
    assert!(text.contains("the volume was rolled back"), "{text}");
}
