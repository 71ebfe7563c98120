//! Tests of what leaked keys, forged chunks and leftover key objects can and cannot do.

use std::collections::BTreeSet;
use std::fs;

use prost::Message as _;
use pyramid_protocol::pb::stored::v1::{ArchiveIndex, ArchivedEntry};
use pyramid_protocol::{Batch, Offset, StreamId};
use pyramid_runtime::SystemEntropy;
use pyramid_state::entry::Entry;
use pyramid_storage::archive_object::Sections;
use pyramid_storage::chunk::{self, ChunkIdentity, outline};
use pyramid_storage::key_object::{KeyObject, Origin, peek_kek_id};
use pyramid_storage::object_names::ArchiveName;
use pyramid_storage::{Chunk, Keks, NameKeys, ObjectKey, StreamKey};
use pyramid_writer::recover::RecoveryReport;
use pyramid_writer::task::Task::{self, Archiver, Checkpointer, Cleaner, KeyRotation, Shipper};

use super::archive::LONG_INTERVAL;
use super::losses::refused;
use super::{
    FLAGS, FROM_CHUNKS, TAKE_OVER, TASKS, abandoned_ranges, archived, assert_serves, recover,
    replacement_machine, ship_past_snapshot, snapshot, stream_summaries, values,
    with_copy_of_store,
};
use crate::harness::{Writer, records, wait_until};
use crate::machine::Machine;
use crate::store::{STORE_DOWN, names};

/// The tasks that rotate the keys, and replace all objects that need the old KEK.
pub(super) const ROTATION_TASKS: &[Task] = &[Archiver, Shipper, KeyRotation, Cleaner, Checkpointer];

/// Returns the key objects that the machine's key file opens.
fn key_objects(machine: &Machine) -> Vec<(ObjectKey, KeyObject)> {
    let keks = Keks::load(&machine.dir.path().join("kek")).unwrap();
    let opened = machine
        .store
        .objects()
        .into_iter()
        .filter_map(|(key, bytes)| {
            let stream_id = names().parse_key_object(&key)?;
            Some((
                key,
                KeyObject::open("", &bytes, names().cluster_id(), stream_id, &keks).ok()?,
            ))
        });
    opened.collect()
}

/// Returns the chunks in offset order.
fn chunks(machine: &Machine) -> Vec<bytes::Bytes> {
    let objects = machine.store.objects().into_iter();
    objects
        .filter(|(key, _)| names().parse_chunk(key).is_some())
        .map(|(_, bytes)| bytes)
        .collect()
}

/// Adds a KEK, and waits until the only stream has a new key generation.
pub(super) async fn rotate(machine: &Machine, writer: &Writer) {
    let path = machine.dir.path().join("kek");
    let new = Keks::generate("kek-2", &SystemEntropy);
    fs::write(
        &path,
        format!("{}\n{}", fs::read_to_string(&path).unwrap(), *new),
    )
    .unwrap();
    wait_until("the rotation", async || {
        writer.streams_per_kek().await == [0, 1]
    })
    .await;
}

/// Stores a chunk with one record at `offset`, and returns its key.
fn plant_chunk(
    machine: &Machine,
    object: &KeyObject,
    offset: u64,
    digest_before: [u8; 32],
) -> ObjectKey {
    let identity = ChunkIdentity {
        names: &names(),
        epoch: 0,
        stream_id: object.stream_id,
        intent: 1_000,
        generation: 0,
        stream_key: &object.key,
        digest_before,
    };
    let batch = Batch::new(Offset::new(offset), 1 << 42, &records(&["forged"]));
    let encrypted = chunk::encrypt(&identity, &[batch], &SystemEntropy).unwrap();
    machine
        .store
        .tamper(encrypted.key(), encrypted.bytes().clone());
    encrypted.key().clone()
}

fn ignored(report: &RecoveryReport) -> BTreeSet<&ObjectKey> {
    report
        .ignored_objects
        .iter()
        .map(|object| &object.key)
        .collect()
}

/// This test covers invariant I11 of `docs/internals/security.md`.
#[tokio::test(start_paused = true)]
async fn leaked_keys_open_no_chunk_after_a_rotation() {
    let flags = ["--chunk-url-lifetime", "1s"];
    let (machine, mut writer) = Machine::with_stream_a(ROTATION_TASKS, &flags).await;
    writer.ship("a", "0").await;
    let (_, leaked) = key_objects(&machine).remove(0);

    // This chunk is built with the old generation, but cannot be uploaded before the rotation.
    machine.store.fail_at_random(STORE_DOWN, 1);
    writer.append("a", &["1"]).await;
    writer.seal_only("a").await;
    rotate(&machine, &writer).await;
    machine.store.clear_faults();
    writer.wait_until_shipped("a").await;
    writer.ship("a", "2").await;
    let opens = |bytes: &bytes::Bytes| Chunk::open("", &leaked.key, bytes).is_ok();
    assert_eq!(
        chunks(&machine).iter().map(opens).collect::<Vec<_>>(),
        [true, false, false]
    );
    assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2"]));

    wait_until("the old KEK is unused", async || {
        writer.get_info().await.keks[0].unused
    })
    .await;
    let encrypted = machine
        .store
        .objects()
        .into_iter()
        .filter_map(|(_, it)| peek_kek_id(&it));
    assert_eq!(
        encrypted.collect::<BTreeSet<_>>(),
        BTreeSet::from(["kek-2".to_owned()])
    );
    let generations = key_objects(&machine)
        .into_iter()
        .map(|(_, it)| it.key.generation());
    assert_eq!(generations.collect::<Vec<_>>(), [2]);
    writer.delete_stream("a").await;
    wait_until("all generations are erased", async || {
        key_objects(&machine).is_empty()
    })
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn recovery_needs_the_keys_of_its_snapshot_and_archive() {
    let mut machine = Machine::new(ROTATION_TASKS);
    let mut writer = ship_past_snapshot(&machine).await;
    let path = machine.dir.path().join("kek");
    let old_file = fs::read_to_string(&path).unwrap();
    let before = machine.store.objects();
    rotate(&machine, &writer).await;
    writer.ship("a", "4").await;
    wait_until("the old KEK is unused", async || {
        writer.get_info().await.keks[0].unused
    })
    .await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    let new_file = fs::read_to_string(&path).unwrap().replace(&old_file, "");
    let with_keys = |text: &str| {
        let next = with_copy_of_store(&machine);
        fs::write(next.dir.path().join("kek"), text).unwrap();
        next
    };

    // A backup still has the objects that the old key opens.
    let outdated = with_keys(&old_file);
    for (key, bytes) in before
        .into_iter()
        .filter(|(key, _)| *key != names().owner_file(0))
    {
        outdated.store.tamper(&key, bytes);
    }
    let losses = refused(&outdated, TAKE_OVER).await;
    assert!(
        losses[0]
            .to_string()
            .contains("\"kek-2\", which is missing"),
        "{losses:?}"
    );

    // The replaced key is not used again, even if it comes last.
    for text in [new_file.clone(), format!("{new_file}\n{old_file}")] {
        let next = with_keys(&text);
        recover(&next, TAKE_OVER).await.unwrap();
        assert_eq!(super::state(&next).kek_id(), "kek-2");
        assert_serves(&next, &["0", "1", "2", "3", "4"]).await;
    }
}

/// This test covers invariant I11 of `docs/internals/security.md`.
#[tokio::test(start_paused = true)]
async fn recovery_ignores_forged_chunks() {
    let (mut machine, mut writer) = Machine::with_stream_a(ROTATION_TASKS, &FLAGS).await;
    writer.ship("a", "0").await;
    let (_, leaked) = key_objects(&machine).remove(0);
    rotate(&machine, &writer).await;
    wait_until("the old KEK is unused", async || {
        writer.get_info().await.keks[0].unused
    })
    .await;
    machine.kill(writer).await;

    let header = outline("", &chunks(&machine)[0]).unwrap().header;
    let digest = header.digests(&leaked.key).unwrap().after;
    let stranger = KeyObject {
        key: StreamKey::random(&SystemEntropy),
        ..leaked.clone()
    };
    let [first, second] =
        [&leaked, &stranger].map(|object| plant_chunk(&machine, object, 1, digest));
    // The leaked KEK is still in the key file, and encrypts a newer stream with the same name.
    let origin = Origin {
        created_index: 9_000,
        ..Origin::default()
    };
    let twin = KeyObject {
        stream_id: StreamId::new(1).unwrap(),
        origin,
        ..stranger
    };
    let keks = Keks::load(&machine.dir.path().join("kek"))
        .unwrap()
        .with_newest("kek-1");
    let key = names().key_object(twin.stream_id, 1);
    machine.store.tamper(
        &key,
        twin.encrypt(names().cluster_id(), &keks, &SystemEntropy),
    );
    let third = plant_chunk(&machine, &twin, 0, chunk::DIGEST_START);
    // It also encrypts the next archive object.
    let newest = names()
        .parse_archive(&super::archive(&machine.store).pop().unwrap())
        .unwrap();
    let name = ArchiveName {
        first: newest.last + 1,
        last: newest.last + 1,
        ..newest
    };
    let entries = vec![ArchivedEntry {
        term: name.term,
        head: Entry::Blank.encode(),
        ..Default::default()
    }];
    let index = ArchiveIndex {
        entries,
        ..ArchiveIndex::default()
    }
    .encode_to_vec();
    let mut sections = Sections::default();
    sections.write(
        &[
            &u32::try_from(index.len()).unwrap().to_le_bytes()[..],
            &index,
        ]
        .concat(),
    );
    let name = NameKeys::new(&keks, names().cluster_id()).sign_archive(name);
    let fourth = names().archive(&name);
    machine.store.tamper(
        &fourth,
        sections
            .encrypt(names().cluster_id(), &name, &keks, &SystemEntropy)
            .unwrap(),
    );

    let next = replacement_machine(&machine);
    let report = recover(&next, TAKE_OVER).await.unwrap();
    assert_eq!(
        ignored(&report),
        BTreeSet::from([&first, &second, &third, &fourth])
    );
    assert_serves(&next, &["0"]).await;
}

#[tokio::test(start_paused = true)]
async fn leftover_of_a_fenced_writer_never_replaces_a_stream() {
    let mut machine = Machine::new(TASKS);
    let writer = ship_past_snapshot(&machine).await;
    machine.kill(writer).await;
    let mut second = replacement_machine(&machine);
    let epoch = recover(&second, TAKE_OVER).await.unwrap().epoch;
    let mut writer = second.start(&FLAGS).await;
    writer.put_stream("b").await;
    writer.ship("b", "0").await;
    snapshot(&writer, &second.store).await;
    second.kill(writer).await;
    let mut origins: Vec<_> = key_objects(&second)
        .into_iter()
        .map(|(_, it)| (it.name, it.origin))
        .collect();
    origins.sort_by(|a, b| a.0.cmp(&b.0));
    assert_eq!(
        [origins[0].1.created_epoch, origins[1].1.created_epoch],
        [0, epoch]
    );
    assert!(
        0 < origins[0].1.created_index && origins[0].1.created_index < origins[1].1.created_index
    );

    // The first Writer had created both names again, and its uploads arrive now.
    let keks = Keks::load(&machine.dir.path().join("kek")).unwrap();
    for (id, name) in [(1, "a"), (2, "b")] {
        let object = KeyObject {
            stream_id: StreamId::new(id).unwrap(),
            name: name.to_owned(),
            key: StreamKey::random(&SystemEntropy),
            settings: None,
            origin: Origin {
                created_index: 900 + id,
                ..Origin::default()
            },
        };
        let key = names().key_object(object.stream_id, 1);
        machine.store.tamper(
            &key,
            object.encrypt(names().cluster_id(), &keks, &SystemEntropy),
        );
        plant_chunk(&machine, &object, 0, chunk::DIGEST_START);
    }
    let third = with_copy_of_store(&second);
    let report = recover(&third, TAKE_OVER).await.unwrap();
    assert_eq!(
        stream_summaries(&report),
        [("a", 0, 4, vec![]), ("b", 0, 1, vec![])]
    );
    assert_eq!(
        abandoned_ranges(&report.abandoned),
        [(0, "a", 0, 1), (0, "b", 0, 1)]
    );
    let third = with_copy_of_store(&second);
    let report = recover(&third, FROM_CHUNKS).await.unwrap();
    let expected = [("a", 4), ("a~1", 1), ("b", 1), ("b~2", 1)];
    assert_eq!(
        stream_summaries(&report),
        expected.map(|(name, next)| (name, 0, next, vec![]))
    );
    assert_eq!(super::state(&third).all_deleting().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn all_streams_are_rotated_while_the_store_is_down() {
    let machine = Machine::new(ROTATION_TASKS);
    let mut writer = machine.bootstrap(&FLAGS).await;
    writer
        .put_streams(
            &(0..300)
                .map(|number| format!("s{number}"))
                .collect::<Vec<_>>(),
        )
        .await;
    writer.ship("s0", "0").await;
    machine.store.fail_at_random(STORE_DOWN, 1);
    let path = machine.dir.path().join("kek");
    let new = Keks::generate("kek-2", &SystemEntropy);
    fs::write(
        &path,
        format!("{}\n{}", fs::read_to_string(&path).unwrap(), *new),
    )
    .unwrap();
    wait_until("the rotation", async || {
        writer.streams_per_kek().await == [0, 300]
    })
    .await;

    // The key object still needs the old key, so the Writer keeps it loaded.
    fs::write(&path, new.as_bytes()).unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(11)).await;
    assert_eq!(writer.streams_per_kek().await, [0, 300]);
    machine.store.clear_faults();
    wait_until("the old key is dropped", async || {
        writer.streams_per_kek().await == [300]
    })
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn same_key_under_a_new_id_is_not_activated() {
    let (machine, writer) = Machine::with_stream_a(&[KeyRotation], &[]).await;
    let path = machine.dir.path().join("kek");
    let old = fs::read_to_string(&path).unwrap();
    fs::write(&path, format!("{old}\n{}", old.replace("kek-1", "again"))).unwrap();
    wait_until("the refusal", async || {
        let keks = writer.get_info().await.keks;
        keks.get(1)
            .is_some_and(|kek| kek.waiting.contains("an older key under a new id"))
    })
    .await;
    assert_eq!(writer.streams_per_kek().await, [1, 0]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_archives_nothing_under_an_unannounced_key() {
    for rotates in [false, true] {
        // Without the store monitor, only the next round would add the key to the owner file.
        let (machine, mut writer) =
            Machine::with_stream_a(&[Archiver, KeyRotation], &LONG_INTERVAL).await;
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        let before = super::archive(&machine.store);
        if rotates {
            rotate(&machine, &writer).await;
        }
        writer.append("a", &["0"]).await;
        assert_eq!(super::archive(&machine.store), before);
        writer.stop().await;
        assert_eq!(super::archive(&machine.store) == before, rotates);

        // The next start announces the key, and archives the record.
        let writer = machine.start(&[]).await;
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        writer.stop().await;
        let next = replacement_machine(&machine);
        recover(&next, TAKE_OVER).await.unwrap();
        assert_serves(&next, &["0"]).await;
    }
}
