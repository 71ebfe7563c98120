//! Tests of concurrent uploads to the archive, and of the gaps and late objects that they leave.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pyramid_protocol::Offset;
use pyramid_protocol::pb::v1::DrainState;
use pyramid_runtime::{Entropy as _, SystemEntropy};
use pyramid_storage::object_names::ArchiveName;
use pyramid_storage::object_store::{Error, StoreLayer, StoreOperation, StoreRequest};
use pyramid_storage::{MemoryStore, ObjectStore};
use pyramid_writer::recover::Loss;
use pyramid_writer::task::Task::{self, Archiver};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::archive::{LONG_INTERVAL, set_drained};
use super::end::{export, plan};
use super::verify::{SAMPLE, verify};
use super::{
    RecoveryFaults, TAKE_OVER, TASKS, archive, archived, open, recover, replacement_machine,
    snapshots, stream_summaries, with_copy_of_store,
};
use crate::erase::erase_keys;
use crate::harness::{CLUSTER, POLL_INTERVAL, Writer, wait_until};
use crate::machine::Machine;
use crate::ops::scrape;
use crate::store::{name_keys, names};

/// With this much memory, the first object of a round holds four [`record`]s, and each part one.
const MEMORY_BYTES: u64 = 10_000;

/// The link between a Writer and its store.
#[derive(Debug, Default)]
struct Link {
    store: Arc<MemoryStore>,
    /// The duration of each request, and the time that each of its bytes adds.
    latency: Duration,
    byte_time: Duration,
    /// The archive uploads that wait until they are removed from here, numbered from 0.
    held: watch::Sender<Vec<usize>>,
    uploads: Mutex<UploadCounts>,
}

#[derive(Debug, Default)]
struct UploadCounts {
    started: usize,
    running: usize,
    running_max: usize,
}

impl StoreLayer for Link {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        let is_upload = request.operation == StoreOperation::Put && request.key.ends_with(".pya");
        let len = if is_upload {
            u32::try_from(request.len).unwrap()
        } else {
            0
        };
        if is_upload {
            let number = self.start_upload();
            let mut held = self.held.subscribe();
            held.wait_for(|held| !held.contains(&number))
                .await
                .map(drop)
                .unwrap();
        }
        sleep(self.latency + self.byte_time * len).await;
        self.uploads.lock().running -= usize::from(is_upload);
        forward().await
    }
}

impl Link {
    fn start_upload(&self) -> usize {
        let mut uploads = self.uploads.lock();
        uploads.running += 1;
        uploads.running_max = uploads.running_max.max(uploads.running);
        uploads.started += 1;
        uploads.started - 1
    }
}

pub(super) fn record(number: u64) -> String {
    format!("{number:1900}")
}

async fn wait_until_drained(writer: &Writer) {
    wait_until("the drain", async || {
        writer.get_info().await.drain_state() == DrainState::Drained
    })
    .await;
}

/// Returns a Writer with the archived, empty stream `a`. Its next round waits for a drain.
async fn start(link: Link, memory_bytes: u64) -> (Machine, Writer, Arc<Link>) {
    start_with(link, memory_bytes, &[Archiver], &[]).await
}

async fn start_with(
    link: Link,
    memory_bytes: u64,
    tasks: &'static [Task],
    flags: &[&str],
) -> (Machine, Writer, Arc<Link>) {
    let machine = Machine::with_store(tasks, &link.store);
    let link = Arc::new(link);
    let mut config = machine.dir.config(&[&LONG_INTERVAL[..], flags].concat());
    config.chunks.archive_bytes_max = memory_bytes;
    let store = Arc::clone(&link);
    let mut writer = machine
        .start_with(config, |environment| environment.store = store)
        .await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    start_interval(&mut writer, &link).await;
    (machine, writer, link)
}

/// Archives the whole log, which restarts the archive interval, and resets the counts.
async fn start_interval(writer: &mut Writer, link: &Link) {
    set_drained(writer, true).await;
    wait_until_drained(writer).await;
    set_drained(writer, false).await;
    *link.uploads.lock() = UploadCounts::default();
}

/// Appends 40 records, and runs a round as far as it gets without the `held` uploads.
async fn run_round(held: Vec<usize>) -> (Machine, Writer, Arc<Link>) {
    let (machine, mut writer, link) = start(Link::default(), MEMORY_BYTES).await;
    for number in 0..40 {
        writer.append("a", &[&record(number)]).await;
        sleep(Duration::from_millis(10)).await;
    }
    link.held.send_replace(held);
    set_drained(&mut writer, true).await;
    sleep(Duration::from_secs(2)).await;
    (machine, writer, link)
}

/// Returns a Writer whose archive lacks the record at offset 4, and has the 15 after it.
pub(super) async fn with_gap() -> (Machine, Writer) {
    let (machine, writer, _) = run_round(vec![1]).await;
    (machine, writer)
}

/// The memory and the rates are a hundredth of those of a Writer with 1 GiB on S3.
#[tokio::test(start_paused = true)]
async fn archive_takes_250_mb_per_second_on_a_slow_store() {
    let latency = Duration::from_millis(30);
    let byte_time = Duration::from_secs(1) / 900_000;
    let link = Link {
        latency,
        byte_time,
        ..Link::default()
    };
    let (_machine, mut writer, link) = start(link, (30 << 20) / 100).await;
    // These 8 MB compress to about half.
    for _ in 0..800 {
        let value: String = (0..625)
            .map(|_| format!("{:016x}", SystemEntropy.u64()))
            .collect();
        writer.append("a", &[&value]).await;
    }
    let started = Instant::now();
    set_drained(&mut writer, true).await;
    while writer.get_info().await.drain_state() != DrainState::Drained {
        let time = started.elapsed();
        assert!(
            time < Duration::from_millis(3_200),
            "below 2.5 MB/s after {time:?}"
        );
        sleep(POLL_INTERVAL).await;
    }
    assert_eq!(link.uploads.lock().running_max, 4);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn large_entries_reduce_the_number_of_concurrent_uploads() {
    for (value_bytes, expected) in [(1_900, 4), (2_900, 3), (4_000, 2), (20_000, 1)] {
        let link = Link {
            latency: Duration::from_millis(30),
            ..Link::default()
        };
        let (_machine, mut writer, link) = start(link, MEMORY_BYTES).await;
        for _ in 0..12 {
            writer.append("a", &[&"x".repeat(value_bytes)]).await;
        }
        set_drained(&mut writer, true).await;
        wait_until_drained(&writer).await;
        assert_eq!(
            link.uploads.lock().running_max,
            expected,
            "{value_bytes} bytes"
        );
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn parts_do_not_repeat_each_others_reads() {
    let machine = Machine::new(&[Archiver]);
    let mut config = machine.dir.config(&LONG_INTERVAL[..]);
    config.cache_bytes_max = 16 << 10;
    config.chunks.archive_bytes_max = 200_000;
    let mut writer = machine.start_with(config, |_| {}).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    set_drained(&mut writer, true).await;
    wait_until_drained(&writer).await;
    set_drained(&mut writer, false).await;
    for _ in 0..100 {
        writer.append("a", &[&"x".repeat(10_000)]).await;
    }
    machine.disk.take_reads();
    set_drained(&mut writer, true).await;
    wait_until_drained(&writer).await;
    // A part holds four entries. The first of them is read again for the recovery point.
    let bytes = machine.disk.take_reads().bytes;
    assert!((1_000_000..1_400_000).contains(&bytes), "{bytes}");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_the_archive_before_a_gap_counts() {
    let (machine, mut writer, link) = run_round(vec![1]).await;
    assert_eq!(link.uploads.lock().started, 1 + 16);
    assert_eq!(writer.get_info().await.drain_state(), DrainState::Draining);
    let report = plan(&machine, TAKE_OVER).await.unwrap();
    let point_ms = writer.info("a").await.recovery_point_ms;
    assert!(
        (report.time_ms..report.newest_ms).contains(&point_ms),
        "{point_ms}: {report:?}"
    );

    link.held.send_replace(Vec::new());
    wait_until_drained(&writer).await;
    assert_eq!(writer.info("a").await.recovery_point_ms, 0);
    assert_eq!(writer.values("a", 0).await.len(), 40);
    writer.stop().await;
}

/// Returns whether the log is purged up to `index`.
async fn is_purged(writer: &Writer, index: u64) -> bool {
    let index = f64::from(u32::try_from(index).unwrap());
    scrape(writer)
        .await
        .get("purged_index")
        .is_some_and(|purged| *purged >= index)
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_and_no_purge_passes_a_gap() {
    let flags = ["--chunk-age", "1s"];
    let (machine, mut writer, link) =
        start_with(Link::default(), MEMORY_BYTES, TASKS, &flags).await;
    link.held.send_replace(vec![1]);
    for number in 0..5 {
        writer.append("a", &[&record(number)]).await;
    }
    let gap = writer.get_info().await.applied_index;
    // The records are shipped, so a snapshot waits only for the archive.
    sleep(Duration::from_secs(3)).await;
    assert_eq!(writer.info("a").await.shipped_offset, 5);
    let shipped_at = writer.get_info().await.applied_index;
    for number in 5..10 {
        writer.append("a", &[&record(number)]).await;
    }
    set_drained(&mut writer, true).await;
    sleep(Duration::from_secs(5)).await;
    let newest = names()
        .parse_archive(&archive(&machine.store).pop().unwrap())
        .unwrap();
    assert!(
        newest.last > shipped_at,
        "the objects after the gap are stored"
    );
    let published = snapshots(&machine.store);
    assert!(
        published.iter().all(|(_, it)| it.index < gap),
        "{published:?}"
    );
    assert!(!is_purged(&writer, gap).await);

    link.held.send_replace(Vec::new());
    wait_until_drained(&writer).await;
    set_drained(&mut writer, false).await;
    wait_until("a snapshot after the gap", async || {
        snapshots(&machine.store)
            .iter()
            .any(|(_, it)| it.index >= gap)
    })
    .await;
    // A purge needs two checkpoints that know the snapshot, and each needs a change.
    wait_until("the purge", async || {
        writer.append("a", &["x"]).await;
        is_purged(&writer, gap).await
    })
    .await;
    writer.stop().await;
}

/// No object shows that the upload has finished, although the erasure was acknowledged.
#[tokio::test(start_paused = true)]
async fn erasure_after_a_seemingly_unfinished_upload_warns() {
    let (mut machine, mut writer, link) = start(Link::default(), MEMORY_BYTES).await;
    let earlier_count = archive(&machine.store).len();
    // A held round lets the second erasure get into the middle of the next one.
    link.held.send_replace(vec![0, 2]);
    for (key, numbers) in [("ann", 0..6), ("bob", 6..10)] {
        let erasing = timeout(Duration::from_millis(500), erase_keys(&writer, &[key])).await;
        assert!(erasing.is_err());
        for number in numbers {
            writer.append("a", &[&record(number)]).await;
        }
    }
    set_drained(&mut writer, true).await;
    for held in [vec![2], vec![]] {
        link.held.send_replace(held);
        sleep(Duration::from_secs(1)).await;
    }
    machine.kill(writer).await;
    // Only the last object of the round shows that the delayed one was stored.
    let objects = archive(&machine.store);
    machine.store.lose(&objects[earlier_count + 2]);
    machine.store.lose(objects.last().unwrap());
    let report = plan(&machine, TAKE_OVER).await.unwrap();
    let message = "an unfinished upload may undo erasures: repeat those since the recovered time";
    assert!(
        matches!(&report.warnings[..], [only] if only.message == message),
        "{report:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn unfinished_upload_is_no_missing_object() {
    let (mut machine, writer) = with_gap().await;
    machine.kill(writer).await;
    assert!(plan(&machine, TAKE_OVER).await.unwrap().warnings.is_empty());
    let verified = verify(&machine, SAMPLE).await;
    assert_eq!((verified.findings, verified.notes.len()), (vec![], 2));
    assert_eq!(
        export(&machine, "a", TAKE_OVER).await.unwrap(),
        [0, 1, 2, 3]
    );
    let report = recover(&replacement_machine(&machine), TAKE_OVER)
        .await
        .unwrap();
    assert_eq!(stream_summaries(&report), [("a", 0, 4, vec![])]);
    let is_reported = matches!(
        report.tail[..],
        [Loss::UnfinishedUpload { .. }, Loss::LeftOut { .. }]
    );
    assert!(is_reported, "{report:?}");
}

#[tokio::test(start_paused = true)]
async fn export_reports_an_unfinished_upload() {
    let (mut machine, writer) = with_gap().await;
    machine.kill(writer).await;
    let left_out = Loss::LeftOut {
        stream: "a".to_owned(),
        from: Offset::new(4),
    };
    for (name, expected) in [("a", vec![left_out]), ("other", vec![])] {
        let recovery = super::end::open_export(&machine, name, TAKE_OVER, None).await;
        let report = recovery.unwrap().report().clone();
        assert!(
            matches!(report.tail[0], Loss::UnfinishedUpload { .. }),
            "{report:?}"
        );
        assert_eq!(report.tail[1..], expected);
        assert_eq!(report.losses, []);
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_upload_needs_a_flag_after_a_minute() {
    // The limit is a minute more than the archive interval of 600 s.
    for (seconds, needs_flag) in [(659, false), (661, true)] {
        let (mut machine, mut writer, link) = start(Link::default(), MEMORY_BYTES).await;
        sleep(Duration::from_secs(300)).await;
        start_interval(&mut writer, &link).await;
        link.held.send_replace(vec![1]);
        for number in 0..12 {
            writer.append("a", &[&record(number)]).await;
            if number == 4 {
                // Log time follows the wall clock 600 s after the start, before the next round.
                machine.set_clock_ahead(Duration::from_secs(seconds - 301));
                sleep(Duration::from_secs(301)).await;
            }
        }
        set_drained(&mut writer, true).await;
        sleep(Duration::from_secs(2)).await;
        machine.kill(writer).await;
        let report = plan(&machine, TAKE_OVER).await.unwrap();
        assert!(
            matches!(report.tail[0], Loss::UnfinishedUpload { .. }),
            "{report:?}"
        );
        assert_eq!(report.has_no_known_loss(), !needs_flag, "{report:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn gap_in_a_finished_round_is_a_missing_object() {
    let (mut lost, writer, _) = run_round(Vec::new()).await;
    assert_eq!(writer.get_info().await.drain_state(), DrainState::Drained);
    lost.kill(writer).await;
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
        verify(&machine, SAMPLE).await.findings[0].message,
        gap.to_string()
    );

    // The first three listings of the archive find its epochs and objects. An object arrives after them, which
    // fills the gap only if it has its first entry.
    let unfinished = Loss::UnfinishedUpload {
        entries: name.first..name.last + 1,
    };
    let before = name.first - 1;
    for (first, last, expected) in [
        (name.first, name.last, &unfinished),
        (before, name.first, &unfinished),
        (before, before, &gap),
    ] {
        let late = ArchiveName {
            first,
            last,
            ..name
        };
        let late = names().archive(&name_keys(&machine.dir).sign_archive(late));
        machine.store.tamper(&late, Bytes::new());
        let store = RecoveryFaults {
            store: Arc::clone(&machine.store),
            calls_left: u64::MAX.into(),
            unlisted: vec![late.clone()],
            stale_listings: 3_u32.into(),
            ..RecoveryFaults::default()
        };
        let recovery = open(&machine, Arc::new(store), TAKE_OVER).await.unwrap();
        assert_eq!(recovery.report().tail.first(), Some(expected));
        machine.store.lose(&late);
    }
}

#[tokio::test(start_paused = true)]
async fn next_leader_closes_the_gap() {
    let (mut machine, writer) = with_gap().await;
    machine.kill(writer).await;
    let writer = machine.start(&[]).await;
    wait_until_drained(&writer).await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    assert_eq!(verify(&machine, SAMPLE).await.findings, []);
    assert_eq!(
        export(&machine, "a", TAKE_OVER).await.unwrap(),
        Vec::from_iter(0..40_u64)
    );
    assert_eq!(plan(&machine, TAKE_OVER).await.unwrap().tail, []);
}

#[tokio::test(start_paused = true)]
async fn late_objects_need_a_choice_only_if_one_is_confirmed() {
    for (held, is_confirmed) in [(vec![1], false), (Vec::new(), true)] {
        let (mut machine, writer, _) = run_round(held).await;
        machine.kill(writer).await;
        // The last 15 objects arrive after the recovery.
        let keys = archive(&machine.store);
        let mut late = machine.store.objects();
        late.retain(|(key, _)| keys[keys.len() - 15..].contains(key));
        late.iter().for_each(|(key, _)| machine.store.lose(key));
        let first = recover(&replacement_machine(&machine), TAKE_OVER)
            .await
            .unwrap();
        late.into_iter()
            .for_each(|(key, bytes)| machine.store.tamper(&key, bytes));
        let report = plan(&machine, TAKE_OVER).await.unwrap();
        assert_eq!(stream_summaries(&report), stream_summaries(&first));
        let loss = Loss::ContinuedAncestor {
            ancestor: 0,
            epoch: first.epoch,
        };
        assert_eq!(report.losses, Vec::from_iter(is_confirmed.then_some(loss)));
        assert_eq!(report.abandoned.len(), 1, "{report:?}");
    }
}
