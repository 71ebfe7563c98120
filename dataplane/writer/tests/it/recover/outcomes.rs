//! Tests that the archive stores the outcome of each append, and that a replay compares it.

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use pyramid_protocol::pb::stored::v1::{ArchiveIndex, ArchivedOutcome};
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_runtime::SystemEntropy;
use pyramid_storage::archive_object::{self, Sections};
use pyramid_storage::object_names::ArchiveName;
use pyramid_storage::{Keks, ObjectKey};
use pyramid_writer::recover::{Error, Loss};
use pyramid_writer::task::Task::{Archiver, Checkpointer, Shipper};

use super::end::{export, export_until, plan, plan_until};
use super::losses::refused;
use super::verify::{SAMPLE, verify};
use super::{
    ALLOW_LOSS, DEFAULT, FROM_CHUNKS, LONG_WINDOW_FLAGS, TAKE_OVER, TASKS, all_chunks, archive,
    archived, assert_serves, recover, replacement_machine, snapshot, state, stream_summaries,
    with_copy_of_store,
};
use crate::harness::{Writer, append};
use crate::machine::Machine;
use crate::store::names;

/// Appends to the stream `a` at an offset that it has not reached, which only the log refuses.
async fn append_refused(writer: &mut Writer) {
    let expected_next = Some(writer.position("a", 9).await);
    let request = pb::AppendRequest {
        expected_next,
        ..append("a", &["refused"])
    };
    let refusal = writer.session().await.append(request).await.unwrap_err();
    assert_eq!(refusal.reason(), Reason::WrongOffset);
}

/// Returns the index of an archive object, and the rest of its content.
pub(super) fn open_index(
    machine: &Machine,
    name: &ArchiveName,
    object: &Bytes,
) -> (ArchiveIndex, Bytes) {
    let keks = Keks::load(&machine.dir.path().join("kek")).unwrap();
    let mut rest: Bytes =
        archive_object::open("", object, names().cluster_id(), name, &keks).unwrap();
    let len = rest.get_u32_le() as usize;
    (ArchiveIndex::decode(rest.split_to(len)).unwrap(), rest)
}

/// Stores the archive again as if its first append without effect had been written. Returns the
/// object and the log index of that append.
fn flip_refusal(machine: &Machine) -> (ObjectKey, u64) {
    let keks = Keks::load(&machine.dir.path().join("kek")).unwrap();
    let cluster_id = names().cluster_id();
    let no_effect = i32::from(ArchivedOutcome::NoEffect);
    let flipped = machine
        .store
        .objects()
        .into_iter()
        .find_map(|(key, bytes)| {
            let name = names().parse_archive(&key)?;
            let (mut index, rest) = open_index(machine, &name, &bytes);
            let (log_index, entry) = (name.first..)
                .zip(&mut index.entries)
                .find(|(_, it)| it.stream_ids.len() == 1 && it.outcomes == [no_effect])?;
            entry.outcomes = vec![ArchivedOutcome::TookEffect.into()];
            let mut sections = Sections::default();
            let index = index.encode_to_vec();
            sections.write(&u32::try_from(index.len()).unwrap().to_le_bytes());
            sections.write(&index);
            sections.write(&rest);
            let encrypted = sections
                .encrypt(cluster_id, &name, &keks, &SystemEntropy)
                .unwrap();
            machine.store.tamper(&key, encrypted);
            Some((key, log_index))
        });
    flipped.expect("the archive has the refusal")
}

#[tokio::test(start_paused = true)]
async fn outcomes_from_before_a_restart_are_archived() {
    let (mut machine, mut writer) = Machine::with_stream_a(&[Checkpointer], &[]).await;
    let session = writer.init_producer("a", "p", None).await.unwrap();
    let producer = Some(pb::Producer {
        id: session.id,
        instance: session.instance,
        sequence: 0,
    });
    for duplicate in [false, true] {
        let request = pb::AppendRequest {
            producer,
            ..append("a", &["0"])
        };
        assert_eq!(
            writer
                .session()
                .await
                .append(request)
                .await
                .unwrap()
                .duplicate,
            duplicate
        );
    }
    append_refused(&mut writer).await;
    writer.append("a", &["1"]).await;
    writer.stop().await;
    let checkpointed: Vec<_> = state(&machine).streams().map(|it| it.next.get()).collect();
    assert_eq!((checkpointed, archive(&machine.store)), (vec![2], vec![]));

    machine.tasks = &[Archiver];
    let mut writer = machine.start(&[]).await;
    writer.append("a", &["2"]).await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    // They are in the first object, so no state precedes a mismatch.
    let flipped = with_copy_of_store(&machine);
    flip_refusal(&flipped);
    let error = recover(&flipped, ALLOW_LOSS).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeMismatch(_)), "{error}");

    let next = replacement_machine(&machine);
    recover(&next, DEFAULT).await.unwrap();
    assert_serves(&next, &["0", "1", "2"]).await;
}

/// A killed Writer whose last archive object has the record `2`, and then an outcome that differs.
struct Mismatch {
    machine: Machine,
    key: ObjectKey,
    /// The start of the text that describes the difference.
    text: String,
    /// The log time of the record `2`.
    time_ms: u64,
}

async fn killed_with_mismatch() -> Mismatch {
    let (mut machine, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    writer.ship("a", "0").await;
    writer.append("a", &["1"]).await;
    archived(&writer, &machine.store).await;
    let time_ms = writer.append("a", &["2"]).await.append_time_ms;
    append_refused(&mut writer).await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    let (key, index) = flip_refusal(&machine);
    let text = format!(
        "append 0 to stream a at log index {index} took effect according to the archive, but this \
         version refuses it (WrongOffset"
    );
    Mismatch {
        machine,
        key,
        text,
        time_ms,
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_ends_before_an_object_with_another_outcome() {
    let Mismatch {
        machine,
        key,
        text,
        time_ms,
    } = killed_with_mismatch().await;
    let next = replacement_machine(&machine);
    let losses = refused(&next, TAKE_OVER).await;
    let [Loss::OutcomeMismatch { key: found, reason }] = &losses[..] else {
        panic!("{losses:?}")
    };
    assert!(*found == key && reason.starts_with(&text), "{losses:?}");
    let later = plan_until(&next, time_ms + 500).await.unwrap();
    assert!(later.losses.contains(&losses[0]), "{later:?}");
    assert_eq!(refused(&next, FROM_CHUNKS).await[0], losses[0]);
    let refusal = export(&next, "a", TAKE_OVER).await;
    assert!(
        matches!(refusal, Err(Error::IncompleteExport(_))),
        "{refusal:?}"
    );

    let earlier = plan_until(&next, time_ms - 1).await.unwrap();
    assert_eq!(stream_summaries(&earlier), [("a", 0, 2, vec![])]);
    assert_eq!((earlier.losses, earlier.tail), (vec![], vec![]));
    assert_eq!(
        export_until(&next, "a", TAKE_OVER, Some(time_ms - 1))
            .await
            .unwrap(),
        [0, 1]
    );

    let report = recover(&next, ALLOW_LOSS).await.unwrap();
    assert!(
        matches!(report.tail[..], [Loss::LeftOut { .. }]),
        "{report:?}"
    );
    assert_serves(&next, &["0", "1"]).await;
}

#[tokio::test(start_paused = true)]
async fn other_outcome_before_the_snapshot_moves_no_end() {
    let Mismatch {
        mut machine,
        text,
        time_ms,
        ..
    } = killed_with_mismatch().await;
    machine.tasks = TASKS;
    let mut writer = machine.start(&LONG_WINDOW_FLAGS).await;
    writer.ship("a", "3").await;
    snapshot(&writer, &machine.store).await;
    machine.kill(writer).await;
    // Only `--until` needs that object.
    let findings = verify(&machine, SAMPLE).await.findings;
    assert!(
        matches!(&findings[..], [it] if it.message.contains(&text)),
        "{findings:?}"
    );
    let losses = plan_until(&machine, time_ms + 500).await.unwrap().losses;
    assert!(
        losses
            .iter()
            .any(|it| matches!(it, Loss::OutcomeMismatch { .. })),
        "{losses:?}"
    );

    // The search for the records of this chunk gives up there.
    machine.store.lose(&all_chunks(&machine.store)[1]);
    let report = plan(&machine, TAKE_OVER).await.unwrap();
    assert!(
        matches!(report.losses[..], [Loss::MissingRecords { .. }]),
        "{report:?}"
    );
    assert_eq!(report.streams[0].next_offset.get(), 4);
}
