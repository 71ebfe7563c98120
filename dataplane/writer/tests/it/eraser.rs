//! Tests of removing erased records from the object store: what a pass reads, rewrites and waits for.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pyramid_protocol::Records;
use pyramid_protocol::pb::v1 as pb;
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::object_store::{Error, Listing, StoreLayer, StoreOperation, StoreRequest};
use pyramid_storage::{MemoryStore, ObjectKey, ObjectStore};
use pyramid_writer::task::Task::{self, Archiver, Checkpointer, Compactor, Shipper, StoreMonitor};
use tokio::time::sleep;

use crate::authorization::{TENANT_A, permissions};
use crate::harness::{CLUSTER, Writer, eventually, wait_until};
use crate::history::{chunk, records, without_log};
use crate::machine::Machine;
use crate::ops::{scrape, wait_for_metric};
use crate::store::{STORE_DOWN, chunk_bases, names};

/// Without the cleaner, only the eraser deletes chunks.
const TASKS: &[Task] = &[StoreMonitor, Archiver, Shipper, Compactor, Checkpointer];

/// Flags for a short wait, and for chunks that are never merged.
const FLAGS: [&str; 4] = ["--chunk-url-lifetime", "5s", "--chunk-bytes", "1"];

/// A store that counts the reads of chunks, and lists only three of them per page.
#[derive(Debug)]
struct ChunkReads(Arc<MemoryStore>, AtomicUsize);

impl StoreLayer for ChunkReads {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.0
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        let is_read = request.operation == StoreOperation::Get && request.key.ends_with(".chunk");
        self.1.fetch_add(is_read.into(), Relaxed);
        forward().await
    }

    fn after_list(&self, listing: &mut Listing) {
        if listing
            .objects
            .iter()
            .any(|it| names().parse_chunk(&it.key).is_some())
        {
            listing.more |= listing.objects.len() > 3;
            listing.objects.truncate(3);
        }
    }
}

/// Starts a Writer with pages of four chunks.
async fn start(machine: &Machine) -> (Writer, Arc<ChunkReads>) {
    let reads = Arc::new(ChunkReads(Arc::clone(&machine.store), AtomicUsize::new(0)));
    let mut config = machine.dir.config(&FLAGS);
    config.chunks.index.page_chunks_max = 4;
    let store = Arc::clone(&reads);
    (
        machine.start_with(config, |it| it.store = store).await,
        reads,
    )
}

/// Starts a Writer whose stream `a` has ten chunks of one record, eight of them in two pages. The key
/// and the value of each record are its offset.
async fn with_ten_chunks(machine: &Machine) -> (Writer, Arc<ChunkReads>) {
    let (mut writer, reads) = start(machine).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    for (_, value) in records(0..10) {
        let record = pb::Record {
            key: value.clone().into(),
            value: value.into(),
            ..Default::default()
        };
        let request = Records::encode(&[record]).unwrap().request("a");
        writer.session().await.append(request).await.unwrap();
        writer.seal("a").await;
    }
    wait_for_metric(&writer, "index_pages_stored_total", 2.0).await;
    reads.1.store(0, Relaxed);
    (writer, reads)
}

/// Erases keys and offsets of the stream `a`.
pub(crate) async fn erase(writer: &Writer, keys: &[&str], offsets: &[u64]) {
    erase_in(writer, "a", keys, offsets).await;
}

pub(crate) async fn erase_in(writer: &Writer, stream: &str, keys: &[&str], offsets: &[u64]) {
    let end = writer.info(stream).await.next_offset;
    let range = |&base_offset: &u64| pb::OffsetRange {
        base_offset,
        next_offset: base_offset + 1,
    };
    let request = pb::EraseRequest {
        stream: stream.into(),
        end: Some(writer.position(stream, end).await),
        keys: keys.iter().map(|key| (*key).to_owned().into()).collect(),
        ranges: offsets.iter().map(range).collect(),
        reason: "test".into(),
        includes_deletion_events: false,
    };
    writer.calls.clone().erase(request).await.unwrap();
}

/// Waits until the status of the erasure contains `text`. It must not complete before that.
pub(crate) async fn wait_for_status(writer: &Writer, text: &str) -> pb::ErasureProgress {
    eventually(text, async || {
        let progress = writer.info("a").await.erasure.expect("the erasure waits");
        progress.message.contains(text).then_some(progress)
    })
    .await
}

pub(crate) async fn wait_for_completion(writer: &Writer) {
    wait_until("the erasure", async || {
        writer.info("a").await.erasure.is_none()
    })
    .await;
}

async fn receipts(writer: &Writer) -> Vec<pb::Erasure> {
    let request = pb::ListErasuresRequest {
        stream: "a".into(),
        after_id: 0,
    };
    let listed = writer.calls.clone().list_erasures(request).await;
    listed.unwrap().into_inner().erasures
}

fn chunk_keys(store: &MemoryStore) -> Vec<ObjectKey> {
    let keys = store.objects().into_iter().map(|(key, _)| key);
    keys.filter(|key| names().parse_chunk(key).is_some())
        .collect()
}

/// Returns the base offsets of those of `keys` that the store no longer has.
fn deleted(store: &MemoryStore, keys: &[ObjectKey]) -> Vec<u64> {
    let stored = chunk_keys(store);
    let gone = keys.iter().filter(|key| !stored.contains(key));
    gone.map(|key| names().parse_chunk(key).unwrap().base_offset.get())
        .collect()
}

fn file_name(key: &ObjectKey) -> &str {
    key.as_str().rsplit('/').next().unwrap()
}

#[tokio::test(start_paused = true)]
async fn thousand_requests_share_one_pass() {
    let mut machine = Machine::new(TASKS);
    with_ten_chunks(&machine).await.0.stop().await;
    let before = chunk_keys(&machine.store);
    machine.tasks = &[Archiver];
    let (writer, _) = start(&machine).await;
    let keys: Vec<_> = (1..=1_000).map(|it| (it * 3).to_string()).collect();
    for burst in keys.chunks(20) {
        let requests = burst
            .iter()
            .map(async |key| erase(&writer, &[key.as_str()], &[]).await);
        futures::future::join_all(requests).await;
    }
    writer.stop().await;

    machine.tasks = TASKS;
    let (mut writer, reads) = start(&machine).await;
    let progress = wait_for_status(&writer, "recovery window").await;
    assert_eq!(
        (
            progress.pending_count,
            progress.unscanned_records,
            progress.overdue
        ),
        (1_000, 0, false)
    );
    assert_eq!(reads.1.swap(0, Relaxed), 10 + 3, "each copy is read back");
    assert_eq!(chunk_keys(&machine.store).len(), 10 + 3);
    wait_for_completion(&writer).await;
    assert_eq!(reads.1.load(Relaxed), 3 * 3);
    assert_eq!(deleted(&machine.store, &before), [3, 6, 9]);
    let mut expected = records(0..10);
    for offset in [3, 6, 9] {
        expected[offset].1.clear();
    }
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn erasing_offsets_reads_only_their_chunks() {
    let machine = Machine::new(TASKS);
    let (writer, reads) = with_ten_chunks(&machine).await;
    let before = chunk_keys(&machine.store);
    erase(&writer, &[], &[4, 7]).await;
    wait_for_status(&writer, "recovery window").await;
    assert_eq!(reads.1.load(Relaxed), 2 + 2);
    wait_for_completion(&writer).await;
    assert_eq!(deleted(&machine.store, &before), [4, 7]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn scan_waits_at_a_lost_chunk_and_survives_a_restart() {
    let machine = Machine::new(TASKS);
    let (writer, _) = with_ten_chunks(&machine).await;
    let (key, bytes) = chunk(&machine.store, 6);
    machine.store.lose(&key);
    erase(&writer, &["1"], &[]).await;
    let progress = wait_for_status(&writer, "offset 6 is lost").await;
    assert_eq!(progress.unscanned_records, 4);
    writer.stop().await;
    machine.store.tamper(&key, bytes);
    let (writer, reads) = start(&machine).await;
    wait_for_status(&writer, "recovery window").await;
    assert_eq!(reads.1.load(Relaxed), 4);
    wait_for_completion(&writer).await;
    assert_eq!(receipts(&writer).await[0].erased_records, Some(1));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn next_scan_does_not_wait_for_the_previous_pass() {
    let machine = Machine::new(TASKS);
    let (writer, _) = with_ten_chunks(&machine).await;
    // The first pass cannot complete.
    machine.store.lock(&chunk(&machine.store, 1).0);
    erase(&writer, &["1", "2"], &[]).await;
    wait_for_status(&writer, "object store refuses").await;
    erase(&writer, &["2", "3", "nobody"], &[]).await;
    wait_until("the second scan", async || {
        let progress = writer.info("a").await.erasure.unwrap();
        (progress.pending_count, progress.unscanned_records) == (2, 0)
    })
    .await;
    machine.store.clear_faults();
    wait_for_completion(&writer).await;
    let counts = receipts(&writer)
        .await
        .into_iter()
        .map(|it| it.erased_records);
    assert_eq!(counts.collect::<Vec<_>>(), [Some(2), Some(1)]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn receipt_survives_a_restart_and_only_readers_see_its_count() {
    let machine = Machine::new(TASKS);
    let (mut writer, _) = machine
        .bootstrap_with_tenants(machine.dir.config(&FLAGS))
        .await;
    writer.put_stream("a").await;
    writer.ship("a", "0").await;
    erase(&writer, &[], &[0]).await;
    let pending = &receipts(&writer).await[0];
    assert_eq!(
        (pending.erased_records, pending.bucket_keeps_versions),
        (None, false)
    );
    machine.store.report_versions();
    wait_for_completion(&writer).await;
    machine.store.clear_faults();
    writer.stop().await;

    let (writer, served, tenants) = machine.spawn_with(machine.dir.config(&FLAGS), |_| {});
    let mut writer = writer.wait_until_started(served).await.unwrap();
    let mut calls = tenants.tenant(TENANT_A).calls;
    for (readers, erased_records) in [(&[][..], None), (&[TENANT_A][..], Some(1))] {
        let granted = pb::StreamPermissions {
            erasers: vec![TENANT_A.into()],
            ..permissions(&[], readers, &[])
        };
        writer.put_permissions("a", granted).await;
        let request = pb::ListErasuresRequest {
            stream: "a".into(),
            after_id: 0,
        };
        let listed = calls.list_erasures(request).await.unwrap().into_inner();
        let receipt = &listed.erasures[0];
        assert_eq!(
            (
                &*receipt.requester,
                receipt.erased_records,
                receipt.bucket_keeps_versions
            ),
            ("local", erased_records, true)
        );
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn trim_frees_the_rules_without_another_erasure() {
    let flags = [&FLAGS[..2], &["--chunk-age", "3s"]].concat();
    let (_machine, mut writer) = Machine::with_stream_a(Task::ALL, &flags).await;
    writer.ship("a", "0").await;
    let keys: Vec<_> = (0..1_000).map(|it| it.to_string()).collect();
    erase(
        &writer,
        &Vec::from_iter(keys.iter().map(String::as_str)),
        &[],
    )
    .await;
    wait_for_completion(&writer).await;
    let memory_bytes = async |writer: &Writer| scrape(writer).await["metadata_memory_bytes"];
    assert!(memory_bytes(&writer).await > 64_000.0);
    writer.trim("a", 1).await.unwrap();
    wait_until("the rules are dropped", async || {
        memory_bytes(&writer).await < 10_000.0
    })
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn trimmed_and_unshipped_records_are_erased() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS[..2]).await;
    writer.ship("a", "0").await;
    writer.append("a", &["1", "2"]).await;
    writer.seal("a").await;
    writer.append("a", &["3"]).await;
    writer.trim("a", 2).await.unwrap();
    let before = chunk_keys(&machine.store);
    erase(&writer, &[], &[0, 1, 3]).await;
    wait_for_status(&writer, "recovery window").await;
    assert_eq!(chunk_bases(&machine.store), [0, 1, 1, 3, 3]);
    wait_for_completion(&writer).await;
    assert_eq!(chunk_bases(&machine.store), [1, 3]);
    assert_eq!(deleted(&machine.store, &before), [0, 1]);
    assert_eq!(
        writer.values("a", 2).await,
        [(2, "2".to_owned()), (3, String::new())]
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn affected_and_damaged_orphans_must_be_deleted() {
    let machine = Machine::new(TASKS);
    let store = &machine.store;
    let (writer, _) = with_ten_chunks(&machine).await;
    let orphans = [(1, 0), (2, 1), (5, 0)].map(|(base, cut_bytes)| {
        let (key, bytes) = chunk(store, base);
        let name = names().parse_chunk(&key).unwrap();
        let orphan = names().chunk(&ChunkName { r: !name.r, ..name });
        store.tamper(&orphan, bytes.slice(..bytes.len() - cut_bytes));
        orphan
    });
    store.lock(&orphans[2]);
    erase(&writer, &["5"], &[]).await;
    let progress = wait_for_status(&writer, "object store refuses").await;
    assert!(progress.message.contains(file_name(&orphans[2])));
    store.clear_faults();
    wait_for_completion(&writer).await;
    assert_eq!(deleted(store, &orphans), [2, 5]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn status_names_an_unreachable_store() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    writer.ship("a", "0").await;
    erase(&writer, &[], &[0]).await;
    wait_for_status(&writer, "recovery window").await;
    machine.store.fail_at_random(STORE_DOWN, 1);
    wait_for_status(&writer, "object store").await;
    machine.store.clear_faults();
    wait_for_completion(&writer).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn blocked_erasure_becomes_overdue() {
    const OVERDUE: &str = r#"deletions_overdue{kind="erasure"}"#;

    let flags = [&FLAGS[..], &["--recovery-window", "10s"]].concat();
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
    writer.ship("a", "0").await;
    machine.store.lose(&chunk(&machine.store, 0).0);
    erase(&writer, &[], &[0]).await;
    assert!(!wait_for_status(&writer, "is lost").await.overdue);
    wait_for_metric(&writer, OVERDUE, 0.0).await;
    // Two passes may take 86 s, and the grace is 30 min.
    sleep(Duration::from_mins(32)).await;
    wait_for_metric(&writer, OVERDUE, 1.0).await;
    assert!(wait_for_status(&writer, "is lost").await.overdue);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn append_does_not_wait_for_a_rewrite() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS[..2]).await;
    writer.ship("a", "0").await;
    machine
        .store
        .slow_down_puts(".chunk", Duration::from_secs(8));
    erase(&writer, &[], &[0]).await;
    wait_for_status(&writer, "scanning").await;
    sleep(Duration::from_secs(1)).await;
    writer.append("a", &["1"]).await;
    assert_eq!(writer.info("a").await.erasure.unwrap().unscanned_records, 1);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn damaged_chunk_of_an_accepted_loss_blocks_completion() {
    let mut machine = Machine::new(&[Archiver, Shipper]);
    without_log(&mut machine, &[]).await.stop().await;
    machine.tasks = Task::ALL;
    let mut writer = machine
        .start(&[&FLAGS[..], &["--orphan-age", "1s"]].concat())
        .await;
    let (key, bytes) = chunk(&machine.store, 5);
    machine.store.tamper(&key, bytes.slice(..bytes.len() - 1));
    erase(&writer, &[], &[5]).await;
    wait_for_status(&writer, "offset 5 is lost").await;
    wait_until("the loss", async || {
        writer.info("a").await.lost_records == 1
    })
    .await;
    let request = pb::AcceptLossRequest {
        stream: "a".into(),
        stream_id: None,
        lost_records: 1,
    };
    writer.calls.accept_loss(request).await.unwrap();
    wait_for_status(&writer, file_name(&key)).await;
    machine.store.lose(&key);
    wait_for_completion(&writer).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn listing_continues_after_a_full_step() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &FLAGS).await;
    writer.ship("a", "0").await;
    let (key, bytes) = chunk(&machine.store, 0);
    let name = names().parse_chunk(&key).unwrap();
    // With the original, these are one more than a step reads.
    for r in 0..64 {
        let orphan = names().chunk(&ChunkName { r, ..name });
        machine.store.tamper(&orphan, bytes.clone());
    }
    erase(&writer, &[], &[0]).await;
    wait_for_completion(&writer).await;
    assert_eq!(chunk_bases(&machine.store), [0]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn scan_shortens_its_steps_until_no_snapshot_overtakes_them() {
    let flags = [&FLAGS[..], &["--recovery-window", "3s"]].concat();
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
    let store = &machine.store;
    // An erasure that cannot complete causes a snapshot in every window.
    writer.put_stream("b").await;
    writer.ship("b", "0").await;
    store.lock(&chunk(store, 0).0);
    erase_in(&writer, "b", &[], &[0]).await;
    wait_until("the rewrite", async || chunk_keys(store).len() > 1).await;
    for (_, value) in records(0..6) {
        writer.ship("a", &value).await;
    }
    let before = chunk_keys(store).len();
    store.slow_down_puts(".chunk", Duration::from_secs(1));
    erase(&writer, &[], &[0, 1, 2, 3, 4, 5]).await;
    wait_for_status(&writer, "recovery window").await;
    assert!(chunk_keys(store).len() > before + 6, "no step was refused");
    wait_for_completion(&writer).await;
    let expected: Vec<_> = (0..6).map(|offset| (offset, String::new())).collect();
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}
