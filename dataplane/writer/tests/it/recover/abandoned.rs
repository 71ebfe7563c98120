//! Tests of reporting, keeping, exporting and discarding the records that a recovery leaves out.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset};
use pyramid_runtime::SystemEntropy;
use pyramid_storage::object_store::{
    Error as StoreError, Fault, StoreLayer, StoreOperation, StoreRequest,
};
use pyramid_storage::{Keks, MemoryStore, ObjectKey, ObjectStore};
use pyramid_writer::recover::{AbandonedEpoch, Error, Loss, Options, Salvage, VerifyOptions};
use pyramid_writer::task::Task::{self, Archiver, Shipper};
use tokio::sync::watch;
use tokio::time::sleep;

use super::end::{export, lose_new_chunk, plan};
use super::{
    ALLOW_LOSS, TAKE_OVER, abandoned_ranges, archive, archived, open, recover, replacement_machine,
    snapshots, source, with_copy_of_store,
};
use crate::eraser::{erase, wait_for_completion, wait_for_status};
use crate::harness::{CLUSTER, Writer, append, eventually, wait_until};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::store::names;

const SHORT_WAITS: [&str; 6] = [
    "--chunk-url-lifetime",
    "1s",
    "--chunk-age",
    "3s",
    "--orphan-age",
    "24s",
];
const OVERDUE: &str = r#"deletions_overdue{kind="abandoned"}"#;

pub(super) async fn discard(writer: &mut Writer, epoch: u64) -> Result<(), tonic::Code> {
    let request = pb::DiscardEpochRequest {
        cluster_id: CLUSTER.to_vec().into(),
        epoch: Some(epoch),
    };
    let discarded = writer.admin.discard_epoch(request).await;
    discarded.map(drop).map_err(|status| status.code())
}

/// Returns the salvaged records as `OFFSET=VALUE`.
pub(super) async fn salvage(
    machine: &Machine,
    name: &str,
    epoch: u64,
    from: u64,
) -> Result<Vec<String>, Error> {
    let source = source(machine, Arc::clone(&machine.store) as _);
    let opening = Salvage::open(
        source,
        name,
        epoch,
        Offset::new(from),
        watch::Sender::default(),
    );
    let salvage = Box::pin(opening).await?;
    let mut found = Vec::new();
    let visit = |batch: &Batch| {
        for (offset, record) in batch.iter().map(Result::unwrap) {
            found.push(format!(
                "{offset}={}",
                String::from_utf8_lossy(&record.value)
            ));
        }
        Ok::<_, Error>(())
    };
    Box::pin(salvage.export(false, visit)).await?;
    Ok(found)
}

async fn verified(machine: &Machine, epoch: Option<u64>) -> Vec<AbandonedEpoch> {
    let options = Options { epoch, ..TAKE_OVER };
    let recovery = open(machine, Arc::clone(&machine.store) as _, options)
        .await
        .unwrap();
    recovery
        .verify(VerifyOptions::default())
        .await
        .unwrap()
        .abandoned
}

/// Copies the selected objects that `to` lacks.
fn replicate(from: &Machine, to: &Machine, is_copied: impl Fn(&ObjectKey) -> bool) {
    let present = to.store.objects();
    for (key, bytes) in from.store.objects() {
        if is_copied(&key) && present.iter().all(|it| it.0 != key) {
            to.store.tamper(&key, bytes);
        }
    }
}

/// Returns a Writer with one unshipped record in `a`, and a machine with a copy of its bucket.
async fn two_regions() -> (Machine, Writer, Machine) {
    let (east, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    writer.append("a", &["shared"]).await;
    archived(&writer, &east.store).await;
    let west = with_copy_of_store(&east);
    (east, writer, west)
}

async fn fail_over(machine: &mut Machine) -> (u64, Writer) {
    let epoch = recover(machine, TAKE_OVER).await.unwrap().epoch;
    machine.tasks = Task::ALL;
    (epoch, machine.start(&SHORT_WAITS).await)
}

/// Trims the offsets that the other history has used too, and waits until they are deleted.
async fn outlive_the_shared_past(machine: &Machine, writer: &mut Writer) {
    writer.append("a", &["live"; 5]).await;
    writer.seal("a").await;
    writer.trim("a", 6).await.unwrap();
    sleep(Duration::from_mins(2)).await;
    let oldest = names().parse_archive(&archive(&machine.store)[0]).unwrap();
    assert_ne!(oldest.first, 0);
}

async fn rotate(machine: &Machine, writer: &Writer) {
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

fn chunk_count(machine: &Machine) -> usize {
    let objects = machine.store.objects();
    objects
        .iter()
        .filter(|it| names().parse_chunk(&it.0).is_some())
        .count()
}

#[tokio::test(start_paused = true)]
async fn tail_of_an_ancestor_is_kept_until_it_is_discarded() {
    let (mut east, mut old, mut west) = two_regions().await;
    old.ship("a", "shipped").await;
    old.append("a", &["archived"]).await;
    old.put_stream("b").await;
    old.append("b", &["only here"]).await;
    archived(&old, &east.store).await;
    east.kill(old).await;
    let (epoch, mut writer) = fail_over(&mut west).await;
    replicate(&east, &west, |_| true);
    rotate(&west, &writer).await;
    outlive_the_shared_past(&west, &mut writer).await;

    let found = verified(&west, None).await;
    assert_eq!(abandoned_ranges(&found), [(0, "a", 1, 3), (0, "b", 0, 1)]);
    assert_eq!(plan(&west, TAKE_OVER).await.unwrap().abandoned, found);
    assert_eq!(
        salvage(&west, "a", 0, 1).await.unwrap(),
        ["1=shipped", "2=archived"]
    );
    for name in [
        "b".to_owned(),
        format!("#{}", found[0].streams[1].stream_id),
    ] {
        assert_eq!(salvage(&west, &name, 0, 0).await.unwrap(), ["0=only here"]);
    }
    wait_for_metric(&writer, OVERDUE, 1.0).await;
    let old_key = writer.get_info().await.keks.remove(0);
    assert_eq!((old_key.unused, old_key.needed_until_ms), (false, None));

    for refused in [epoch, 12_345] {
        assert_eq!(
            discard(&mut writer, refused).await,
            Err(tonic::Code::InvalidArgument)
        );
    }
    discard(&mut writer, 0).await.unwrap();
    writer.stop().await;
    let writer = west.start(&SHORT_WAITS).await;
    sleep(Duration::from_mins(1)).await;
    assert_eq!(verified(&west, None).await, []);
    assert_eq!(chunk_count(&west), 0);
    assert!(writer.get_info().await.keks[0].unused);
    wait_for_metric(&writer, OVERDUE, 0.0).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn erasure_waits_until_an_abandoned_tail_is_discarded() {
    let (mut east, mut old, mut west) = two_regions().await;
    old.ship("a", "shipped").await;
    archived(&old, &east.store).await;
    east.kill(old).await;
    let (_, mut writer) = fail_over(&mut west).await;
    replicate(&east, &west, |_| true);
    erase(&writer, &[], &[0]).await;
    wait_for_status(&writer, "hold").await;
    sleep(Duration::from_mins(1)).await;
    wait_for_status(&writer, "abandoned").await;
    discard(&mut writer, 0).await.unwrap();
    wait_for_completion(&writer).await;
    assert_eq!(chunk_count(&west), 1);
    let oldest = names().parse_archive(&archive(&west.store)[0]).unwrap();
    assert_ne!(oldest.epoch, 0);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn sibling_is_kept_with_or_without_its_log() {
    for has_log in [true, false] {
        let (mut east, old, mut west) = two_regions().await;
        east.kill(old).await;
        let mut east = replacement_machine(&east);
        // With its log, the sibling is a line of two epochs.
        let attempt = if has_log {
            Some(
                recover(&replacement_machine(&east), TAKE_OVER)
                    .await
                    .unwrap()
                    .epoch,
            )
        } else {
            None
        };
        let (sibling, mut other) = fail_over(&mut east).await;
        // Only the sibling has the key generation of its chunks.
        rotate(&east, &other).await;
        other.ship("a", "sibling").await;
        other.put_stream("b").await;
        other.ship("b", "only here").await;
        other.stop().await;
        let (epoch, mut writer) = fail_over(&mut west).await;
        fs::copy(east.dir.path().join("kek"), west.dir.path().join("kek")).unwrap();
        replicate(&east, &west, |key| {
            has_log || names().parse_chunk(key).is_some() || names().parse_key_object(key).is_some()
        });
        writer.put_stream("b").await;
        writer.ship("b", "live").await;
        outlive_the_shared_past(&west, &mut writer).await;

        let found = verified(&west, Some(epoch)).await;
        assert_eq!(
            abandoned_ranges(&found),
            [(sibling, "a", 1, 2), (sibling, "b", 0, 1)]
        );
        assert_eq!(
            salvage(&west, "a", sibling, 1).await.unwrap(),
            ["1=sibling"]
        );
        assert_eq!(
            salvage(&west, "b", sibling, 0).await.unwrap(),
            ["0=only here"]
        );

        if let Some(attempt) = attempt {
            discard(&mut writer, attempt).await.unwrap();
        }
        discard(&mut writer, sibling).await.unwrap();
        sleep(Duration::from_mins(1)).await;
        assert_eq!(verified(&west, None).await, []);
        assert_eq!(chunk_count(&west), 1);
        let objects = west.store.objects();
        let files = objects
            .iter()
            .filter_map(|it| names().parse_owner_file(&it.0));
        assert_eq!(files.collect::<Vec<_>>(), [0, epoch]);
        assert_eq!(writer.values("b", 0).await, [(0, "live".to_owned())]);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_without_lost_records_leaves_nothing_to_discard() {
    let (mut east, mut old, mut west) = two_regions().await;
    old.seal("a").await;
    archived(&old, &east.store).await;
    east.kill(old).await;
    // This attempt ends before its snapshot, and leaves a chunk and a key object.
    recover(&replacement_machine(&west), TAKE_OVER)
        .await
        .unwrap();
    super::lose_snapshots_if(&west.store, |_, _| true);
    let (epoch, mut writer) = fail_over(&mut west).await;
    replicate(&east, &west, |_| true);
    assert_eq!(verified(&west, None).await, []);
    outlive_the_shared_past(&west, &mut writer).await;
    let oldest = names().parse_archive(&archive(&west.store)[0]).unwrap();
    assert_eq!(
        [oldest.epoch, snapshots(&west.store)[0].1.epoch],
        [epoch; 2]
    );
    assert_eq!(chunk_count(&west), 0);
    wait_for_metric(&writer, OVERDUE, 0.0).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn deleting_a_stream_erases_its_abandoned_records() {
    let (mut east, mut old, mut west) = two_regions().await;
    old.ship("a", "lost").await;
    archived(&old, &east.store).await;
    east.kill(old).await;
    let (_, mut writer) = fail_over(&mut west).await;
    replicate(&east, &west, |_| true);
    sleep(Duration::from_mins(1)).await;
    wait_for_metric(&writer, OVERDUE, 1.0).await;
    writer.delete_stream("a").await;
    sleep(Duration::from_mins(2)).await;
    let remaining = west.store.objects();
    let mut lost = east.store.objects();
    lost.retain(|it| remaining.contains(it));
    assert_eq!(lost, []);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn records_after_the_end_are_reported_and_salvaged() {
    let (mut machine, mut writer, _) = two_regions().await;
    lose_new_chunk(&machine, &mut writer).await;
    writer.append("a", &["1", "2"]).await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    let machine = replacement_machine(&machine);
    let report = recover(&machine, TAKE_OVER).await.unwrap();
    assert_eq!(
        abandoned_ranges(&report.abandoned),
        [(0, "a", 1, 3), (0, "late", 0, 1)]
    );
    assert_eq!(verified(&machine, None).await, report.abandoned);
    assert_eq!(salvage(&machine, "a", 0, 2).await.unwrap(), ["2=2"]);
    let beyond = salvage(&machine, "a", 0, 3).await;
    assert!(
        matches!(beyond, Err(Error::NothingToSalvage { .. })),
        "{beyond:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn export_beyond_a_gap_proves_whether_its_stream_is_whole() {
    let (mut machine, mut writer, _) = two_regions().await;
    for name in ["holed", "idle", "relayed"] {
        writer.put_stream(name).await;
    }
    archived(&writer, &machine.store).await;
    writer.append("holed", &["0"]).await;
    archived(&writer, &machine.store).await;
    let late = archive(&machine.store).pop().unwrap();
    writer.append("holed", &["1"]).await;
    writer.ship("a", "1").await;
    writer.append("a", &["2"]).await;
    let cursor = pb::CursorUpdate {
        name: "relay".to_owned(),
        next: "1".to_owned(),
        ..Default::default()
    };
    let request = pb::AppendRequest {
        cursor: Some(cursor),
        ..append("relayed", &["0"])
    };
    writer.session().await.append(request).await.unwrap();
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    machine.store.lose(&late);

    assert_eq!(export(&machine, "a", TAKE_OVER).await.unwrap(), [0, 1, 2]);
    assert_eq!(export(&machine, "holed", ALLOW_LOSS).await.unwrap(), [1]);
    let losses = async |name| match export(&machine, name, TAKE_OVER).await {
        Err(Error::IncompleteExport(report)) => report.losses,
        other => panic!("{other:?}"),
    };
    let hole = Loss::MissingRecords {
        stream: "holed".to_owned(),
        offsets: Offset::START..Offset::new(1),
    };
    assert_eq!(losses("holed").await, [hole]);
    assert!(matches!(
        losses("idle").await[..],
        [Loss::ArchiveGap { .. }]
    ));
    assert!(matches!(
        losses("relayed").await[..],
        [Loss::UnknownCursors { .. }]
    ));
    assert!(matches!(
        salvage(&machine, "holed", 0, 0).await,
        Err(Error::IncompleteExport(_))
    ));

    let machine = replacement_machine(&machine);
    let mut writer = machine.start(&[]).await;
    let request = pb::RecoverRequest {
        cluster_id: CLUSTER.to_vec().into(),
        take_over: true,
        ..Default::default()
    };
    writer.admin.recover(request).await.unwrap();
    let status = eventually("the recovery", async || {
        writer
            .get_info()
            .await
            .recovery
            .filter(|it| it.step.is_empty())
    })
    .await;
    let stream = status.streams.iter().find(|it| it.name == "a").unwrap();
    assert_eq!(
        stream.loss,
        "offsets 1 to 3 (exclusive) are left out: `pyramid export a --epoch 0 --from 1`"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn archived_offsets_survive_refusals_restarts_and_retries() {
    let (mut machine, mut writer, _) = two_regions().await;
    let mut expected = vec!["0=shared".to_owned()];
    for offset in 1..=4 {
        machine
            .store
            .fail_next(StoreOperation::Put, Fault::FailBefore);
        let refused = pb::AppendRequest {
            expected_next: Some(writer.position("a", 0).await),
            ..append("a", &["refused"])
        };
        writer.session().await.append(refused).await.unwrap_err();
        writer.append("a", &["v"]).await;
        expected.push(format!("{offset}=v"));
        if offset == 2 {
            machine.kill(writer).await;
            writer = machine.start(&[]).await;
        }
        archived(&writer, &machine.store).await;
    }
    writer.stop().await;
    assert_eq!(salvage(&machine, "a", 0, 0).await.unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn objects_of_a_successor_that_is_not_known_yet_are_kept() {
    let (mut first, old, mut east) = two_regions().await;
    first.kill(old).await;
    let (_, mut writer) = fail_over(&mut east).await;
    sleep(Duration::from_mins(1)).await;
    writer.append("a", &["1"]).await;
    archived(&writer, &east.store).await;
    let west = with_copy_of_store(&east);
    let before = west.store.objects();
    recover(&west, TAKE_OVER).await.unwrap();
    let mut objects = west.store.objects().into_iter();
    let shipped = objects
        .find(|it| names().parse_chunk(&it.0).is_some() && !before.contains(it))
        .unwrap();
    replicate(&west, &east, |key| *key == shipped.0);
    sleep(Duration::from_mins(1)).await;
    assert!(east.store.objects().contains(&shipped));
    writer.stop().await;
}

/// Flips the lowest bit of the next offset in the header of a chunk.
const WRONG_END: Fault = Fault::FlipBit { bit: 56 * 8 };

/// Injects a repeating series of faults into the reads of one object.
#[derive(Debug)]
struct FlakyObjectStore {
    store: Arc<MemoryStore>,
    key: ObjectKey,
    faults: Vec<Option<Fault>>,
    reads: AtomicUsize,
}

impl FlakyObjectStore {
    fn new(machine: &Machine, key: &ObjectKey, faults: Vec<Option<Fault>>) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&machine.store),
            key: key.clone(),
            faults,
            reads: AtomicUsize::new(0),
        })
    }
}

impl StoreLayer for FlakyObjectStore {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, StoreError>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, StoreError> {
        if request.operation == StoreOperation::Get && request.key == self.key.as_str() {
            let read = self.reads.fetch_add(1, Ordering::Relaxed);
            if let Some(fault) = &self.faults[read % self.faults.len()] {
                self.store.fail_next(StoreOperation::Get, fault.clone());
            }
        }
        forward().await
    }
}

/// Returns a machine that has recovered four records, and the only object that has a fifth one.
async fn with_abandoned_chunk() -> (Machine, ObjectKey) {
    let (mut east, mut old, _) = two_regions().await;
    old.append("a", &["shared"; 3]).await;
    archived(&old, &east.store).await;
    let west = with_copy_of_store(&east);
    old.ship("a", "abandoned").await;
    east.kill(old).await;
    recover(&west, TAKE_OVER).await.unwrap();
    let mut keys = east.store.objects().into_iter().map(|(key, _)| key);
    let chunk = keys.rfind(|it| names().parse_chunk(it).is_some()).unwrap();
    replicate(&east, &west, |key| *key == chunk);
    (west, chunk)
}

#[tokio::test(start_paused = true)]
async fn wrong_read_of_a_header_does_not_change_the_report() {
    let (machine, chunk) = with_abandoned_chunk().await;
    let expected = plan(&machine, TAKE_OVER).await.unwrap();
    assert_eq!(abandoned_ranges(&expected.abandoned), [(0, "a", 4, 5)]);
    for faults in [
        vec![Some(WRONG_END), None, None],
        vec![None, Some(WRONG_END), None, None],
        vec![Some(Fault::NotFound), None, None],
    ] {
        let store = FlakyObjectStore::new(&machine, &chunk, faults);
        let recovery = open(&machine, store, TAKE_OVER).await.unwrap();
        assert_eq!(*recovery.report(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_reads_of_a_header_delete_no_abandoned_chunk() {
    let (mut machine, chunk) = with_abandoned_chunk().await;
    // Each of these reads alone would make the chunk an orphan.
    let faults = vec![Some(WRONG_END), Some(Fault::NotFound)];
    let store = FlakyObjectStore::new(&machine, &chunk, faults);
    machine.tasks = Task::ALL;
    let config = machine.dir.config(&SHORT_WAITS);
    let writer = machine
        .start_with(config, |it| it.store = Arc::clone(&store) as _)
        .await;
    sleep(Duration::from_mins(2)).await;
    writer.stop().await;
    assert_ne!(store.reads.load(Ordering::Relaxed), 0);
    assert!(machine.store.objects().iter().any(|it| it.0 == chunk));
}
