//! Tests of long histories: index pages, merged chunks and lost objects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::{SystemEntropy, Threads};
use pyramid_storage::chunk::READABLE_VERSIONS;
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::object_store::{
    Error as StoreError, Fault, StoreLayer, StoreOperation, StoreRequest,
};
use pyramid_storage::{Keks, MemoryStore, ObjectKey, ObjectStore};
use pyramid_wal::disk::sim::SimDisk;
use pyramid_writer::config::Config;
use pyramid_writer::log::data_dir::DataDir;
use pyramid_writer::objects::settings::{IndexLimits, PAGE_CHUNKS_MAX};
use pyramid_writer::recover::{Options, Recovery, RecoverySource, VerifyOptions};
use pyramid_writer::replica::wal_config;
use pyramid_writer::task::Task::{self, Archiver, Checkpointer, Cleaner, Compactor, Shipper};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::harness::{CLUSTER, Writer, append, read, values, wait_until};
use crate::machine::Machine;
use crate::ops::{scrape, wait_for_metric};
use crate::store::{chunk_bases, names};

/// The tasks that merge and page chunks, and delete what no snapshot needs any more.
const CLEANUP_TASKS: &[Task] = &[Archiver, Shipper, Compactor, Cleaner, Checkpointer];

/// Flags with which garbage and orphans are deleted within seconds.
const SHORT_WAITS: [&str; 6] = [
    "--chunk-url-lifetime",
    "2s",
    "--chunk-age",
    "3s",
    "--orphan-age",
    "1s",
];

/// A flag with which no chunk is small enough to be merged.
const NO_MERGES: [&str; 2] = ["--chunk-bytes", "1"];

/// Returns a configuration with pages of four chunks.
fn small_pages(machine: &Machine, flags: &[&str]) -> Config {
    let mut config = machine.dir.config(flags);
    config.chunks.index = IndexLimits {
        page_chunks_max: 4,
        ..config.chunks.index
    };
    config
}

/// Starts a Writer whose stream `a` has ten chunks of one record, eight of them in two pages.
async fn with_two_pages(machine: &Machine, flags: &[&str]) -> Writer {
    let config = small_pages(machine, &[flags, &NO_MERGES].concat());
    let (mut writer, _) = machine.bootstrap_with_tenants(config).await;
    writer.put_stream("a").await;
    ship(&mut writer, "a", 0..10).await;
    wait_for_metric(&writer, "index_pages_stored_total", 2.0).await;
    writer
}

/// Ships one chunk for each offset, whose record is that offset.
pub(crate) async fn ship(writer: &mut Writer, stream: &str, offsets: std::ops::Range<u64>) {
    for offset in offsets {
        writer.ship(stream, &offset.to_string()).await;
    }
}

pub(crate) fn records(offsets: std::ops::Range<u64>) -> Vec<(u64, String)> {
    offsets.map(|offset| (offset, offset.to_string())).collect()
}

fn pages(store: &MemoryStore) -> Vec<ObjectKey> {
    let keys = store.objects().into_iter().map(|(key, _)| key);
    keys.filter(|key| names().parse_page(key).is_some())
        .collect()
}

/// Returns the first chunk with this base offset.
pub(crate) fn chunk(store: &MemoryStore, base: u64) -> (ObjectKey, Bytes) {
    let is_wanted = |key| {
        names()
            .parse_chunk(key)
            .is_some_and(|it| it.base_offset.get() == base)
    };
    store
        .objects()
        .iter()
        .find(|(key, _)| is_wanted(key))
        .unwrap()
        .clone()
}

fn keks(machine: &Machine) -> Keks {
    Keks::load(&machine.dir.path().join("kek")).unwrap()
}

/// Waits for the archive, and returns the object of each finding of a verification.
pub(crate) async fn findings(machine: &Machine) -> Vec<Option<ObjectKey>> {
    sleep(Duration::from_secs(3)).await;
    let options = VerifyOptions {
        reads_all: true,
        end_ms_min: None,
    };
    let verified = open_recovery(machine, false)
        .await
        .verify(options)
        .await
        .unwrap();
    verified.findings.into_iter().map(|it| it.object).collect()
}

async fn open_recovery(machine: &Machine, from_chunks: bool) -> Recovery {
    let source = RecoverySource {
        store: Arc::clone(&machine.store) as _,
        names: names(),
        keks: keks(machine),
        entropy: Arc::new(SystemEntropy),
        threads: Threads::Inline,
        buffer_bytes: 1 << 20,
    };
    let options = Options {
        from_chunks,
        ..Options::default()
    };
    Recovery::open(source, options, watch::Sender::default())
        .await
        .unwrap()
}

/// Loses the volume, and starts a Writer that is recovered without a loss.
pub(crate) async fn recover(machine: &mut Machine, from_chunks: bool) -> Writer {
    let recovery = open_recovery(machine, from_chunks).await;
    assert_eq!(recovery.report().losses, []);
    machine.disk = SimDisk::new();
    let mut directory = DataDir::open(Arc::new(machine.disk.clone())).unwrap();
    let wal = wal_config(&machine.dir.config(&[]), &machine.disk);
    recovery.run(&mut directory, &wal).await.unwrap();
    drop(directory);
    machine.start(&[]).await
}

/// Starts a Writer whose stream `a` has ten chunks of one record, which no log has any more.
pub(crate) async fn without_log(machine: &mut Machine, flags: &[&str]) -> Writer {
    let mut writer = machine.bootstrap(&[]).await;
    writer.put_stream("a").await;
    ship(&mut writer, "a", 0..10).await;
    writer.stop().await;
    let keys = machine.store.objects().into_iter().map(|(key, _)| key);
    keys.filter(|key| names().parse_archive(key).is_some())
        .for_each(|key| machine.store.lose(&key));
    recover(machine, true).await.stop().await;
    machine
        .try_start(small_pages(machine, &[flags, &NO_MERGES].concat()))
        .await
        .unwrap()
        .0
}

/// Flips the last bit of the first chunk with this base offset, which leaves its head intact.
fn damage(store: &MemoryStore, base: u64) {
    let (key, bytes) = chunk(store, base);
    let mut bytes = bytes.to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    store.tamper(&key, bytes.into());
}

/// Reports a chunk of `a` like a reader that has failed to fetch it.
async fn report_failure(writer: &mut Writer, offset: u64) {
    writer
        .read(pb::ReadRequest {
            chunk_versions: READABLE_VERSIONS.to_vec(),
            chunk_failed: true,
            ..read("a", offset)
        })
        .await;
}

/// Reads `a` with locations. Returns the offset after the known loss that ends the read, if one does.
async fn loss_end(writer: &mut Writer, from: u64) -> Option<u64> {
    let items = writer
        .read(pb::ReadRequest {
            chunk_versions: READABLE_VERSIONS.to_vec(),
            ..read("a", from)
        })
        .await;
    let Some(Item::Refused(refusal)) = items.last() else {
        return None;
    };
    let Some(pb::refusal::Detail::NextOffset(end)) = refusal.detail else {
        return None;
    };
    (refusal.reason() == Reason::Damaged).then_some(end)
}

#[tokio::test(start_paused = true)]
async fn history_never_stops_appends_and_its_memory_levels_off() {
    let machine = Machine::new(CLEANUP_TASKS);
    // Two streams fill the share, and there is memory for six references.
    let mut config = machine.dir.config(&[&SHORT_WAITS[..], &NO_MERGES].concat());
    config.memory.state = 6_700;
    config.chunks.index = IndexLimits::new(1_800);
    let (mut writer, _) = machine.bootstrap_with_tenants(config).await;
    for stream in ["a", "b"] {
        writer.put_stream(stream).await;
    }
    for round in 0..6 {
        for stream in ["a", "b"] {
            ship(&mut writer, stream, round * 10..round * 10 + 10).await;
        }
        // Each stream keeps one page, which it extends.
        wait_for_metric(&writer, "metadata_memory_bytes", 6_600.0).await;
    }
    wait_until("deleting the replaced pages", async || {
        pages(&machine.store).len() == 2
    })
    .await;
    assert_eq!(writer.info("a").await.chunk_count, 60);
    assert_eq!(writer.values("b", 7).await, records(7..60));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reads_by_offset_and_by_time_go_through_pages() {
    let machine = Machine::new(&[Archiver, Shipper, Compactor]);
    let (mut writer, _) = machine
        .bootstrap_with_tenants(small_pages(&machine, &NO_MERGES))
        .await;
    writer.put_stream("a").await;
    let mut times = Vec::new();
    for offset in 0..10 {
        ship(&mut writer, "a", offset..offset + 1).await;
        times.push(writer.info("a").await.last_time_ms);
        sleep(Duration::from_secs(1)).await;
    }
    wait_for_metric(&writer, "index_pages_stored_total", 2.0).await;
    writer.stop().await;
    let mut writer = machine.start(&[]).await;
    assert_eq!(writer.trim("a", 2).await, Ok(2));
    for (offset, time_ms) in (0..).zip(times) {
        let items = writer
            .read(pb::ReadRequest {
                start: Some(Start::TimeMs(time_ms)),
                ..read("a", 0)
            })
            .await;
        let Item::Start(start) = &items[0] else {
            panic!("{items:?}")
        };
        let first = offset.max(2);
        assert_eq!(start.position.unwrap().offset, first);
        assert_eq!(writer.values("a", first).await, records(first..10));
    }
    assert_eq!(findings(&machine).await, []);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn read_fetches_small_chunks_in_parallel() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    ship(&mut writer, "a", 0..100).await;
    let calls = machine.store.calls();
    let items = writer
        .read(pb::ReadRequest {
            max_records: 2,
            ..read("a", 0)
        })
        .await;
    assert_eq!(
        (items.len(), machine.store.calls() - calls),
        (3, 2),
        "nothing is fetched in vain"
    );

    let latency = Duration::from_millis(100);
    let start = Instant::now();
    (0..200).for_each(|_| {
        machine
            .store
            .fail_next(StoreOperation::Get, Fault::Delay(latency));
    });
    assert_eq!(writer.values("a", 0).await, records(0..100));
    assert_eq!(
        start.elapsed().div_duration_f32(latency).floor(),
        4.0,
        "32 are fetched at a time"
    );

    machine.store.clear_faults();
    let lost = chunk(&machine.store, 50).0;
    machine.store.lose(&lost);
    let items = writer.read(read("a", 0)).await;
    assert_eq!(
        items.iter().flat_map(values).collect::<Vec<_>>(),
        records(0..50)
    );
    assert!(matches!(items.last(), Some(Item::Refused(it)) if it.reason() == Reason::Damaged));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn trims_and_retention_delete_exactly_their_chunks_in_pages() {
    let machine = Machine::new(CLEANUP_TASKS);
    let mut writer = with_two_pages(&machine, &SHORT_WAITS).await;
    let store = &machine.store;
    let wait_for = async |first, page_count| {
        let expected = (Vec::from_iter(first..10), page_count);
        wait_until("the deletions", async || {
            (chunk_bases(store), pages(store).len()) == expected
        })
        .await;
    };
    assert_eq!(writer.trim("a", 3).await, Ok(3));
    wait_for(3, 2).await;
    let retention_bytes = 4 * chunk(store, 9).1.len() as u64;
    writer
        .put_stream_with(
            "a",
            pb::StreamSettings {
                retention_bytes,
                ..Default::default()
            },
        )
        .await;
    wait_for(6, 1).await;
    assert_eq!(writer.values("a", 6).await, records(6..10));
    writer.delete_stream("a").await;
    wait_for(10, 0).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn trim_seals_no_other_stream_before_the_chunk_age() {
    let machine = Machine::new(CLEANUP_TASKS);
    let flags = ["--chunk-url-lifetime", "2s", "--chunk-age", "100s"];
    let mut writer = with_two_pages(&machine, &flags).await;
    let settings = pb::StreamSettings {
        chunk_bytes: 1 << 20,
        ..Default::default()
    };
    writer.put_stream_with("slow", settings).await;
    writer.append("slow", &["x"]).await;
    assert_eq!(writer.trim("a", 10).await, Ok(10));
    sleep(Duration::from_secs(90)).await;
    assert_eq!(writer.info("slow").await.chunk_count, 0);
    // The deletions wait for up to four snapshots, which are a chunk age apart.
    sleep(Duration::from_secs(300)).await;
    wait_until("the deletions", async || chunk_bases(&machine.store) == [0]).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn new_chunk_age_applies_to_an_idle_stream() {
    let (_machine, mut writer) = Machine::with_stream_a(&[Shipper], &[]).await;
    writer.append("a", &["x"]).await;
    sleep(Duration::from_secs(10)).await;
    let settings = pb::StreamSettings {
        chunk_age_ms: 20_000,
        ..Default::default()
    };
    writer.put_stream_with("a", settings).await;
    for (seconds, chunk_count) in [(9, 0), (2, 1)] {
        sleep(Duration::from_secs(seconds)).await;
        assert_eq!(writer.info("a").await.chunk_count, chunk_count);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn slow_snapshot_upload_does_not_delay_chunks() {
    let machine = Machine::new(&[Archiver, Shipper, Checkpointer]);
    let mut config = machine.dir.config(&SHORT_WAITS);
    // The snapshot needs all of this while it is encrypted, and a chunk needs 2 MiB.
    config.chunks.chunk_memory_bytes_max = (2 << 20) + (50 << 10);
    let (mut writer, _) = machine.bootstrap_with_tenants(config).await;
    for number in 0..100 {
        writer
            .put_stream(&format!("{number}{}", "x".repeat(200)))
            .await;
    }
    writer.put_stream("a").await;
    machine
        .store
        .slow_down_puts(".pys", Duration::from_secs(25));
    writer.append("a", &["x"]).await;
    sleep(Duration::from_secs(10)).await;
    let start = Instant::now();
    writer.ship("a", "y").await;
    assert!(
        start.elapsed() < Duration::from_secs(1),
        "{:?}",
        start.elapsed()
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn deleted_streams_cause_one_snapshot_per_window() {
    // Each snapshot seals the stream `a`.
    let flags = ["--recovery-window", "100s"];
    let (_machine, mut writer) =
        Machine::with_stream_a(&[Archiver, Shipper, Checkpointer], &flags).await;
    for _ in 0..30 {
        writer.put_stream("short").await;
        for stream in ["a", "short"] {
            writer.append(stream, &["x"]).await;
        }
        writer.delete_stream("short").await;
        sleep(Duration::from_secs(5)).await;
    }
    assert_eq!(writer.info("a").await.chunk_count, 1);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_page_fails_only_its_range_and_is_rebuilt() {
    let machine = Machine::new(&[Archiver, Shipper, Compactor, Cleaner]);
    let mut writer = with_two_pages(&machine, &[]).await;
    let store = &machine.store;
    let lost = pages(store);
    store.lose(&lost[0]);
    assert_eq!(writer.values("a", 4).await, records(4..10));
    let items = writer.read(read("a", 1)).await;
    let Some(Item::Refused(refusal)) = items.last() else {
        panic!("{items:?}")
    };
    let expected = format!(
        "the index page {} for offsets 0 to 4 is missing or damaged",
        lost[0]
    );
    assert!(
        refusal.reason() == Reason::Unavailable && refusal.message.starts_with(&expected),
        "{refusal:?}"
    );
    assert_eq!(refusal.detail, Some(pb::refusal::Detail::NextOffset(4)));
    wait_for_metric(&writer, "object_repairs_total", 1.0).await;
    assert_eq!(writer.values("a", 0).await, records(0..10));

    store.tamper(&lost[1], Bytes::from_static(b"damaged"));
    assert_eq!(findings(&machine).await, [Some(lost[1].clone())]);
    // No reader notices this one, because the page is cached.
    wait_for_metric(&writer, "object_repairs_total", 2.0).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn nothing_is_deleted_under_a_page_that_cannot_be_rebuilt() {
    let mut machine = Machine::new(CLEANUP_TASKS);
    let mut writer = without_log(&mut machine, &SHORT_WAITS).await;
    wait_for_metric(&writer, "index_pages_stored_total", 2.0).await;
    let store = &machine.store;
    let (key, bytes) = chunk(store, 3);
    store.lose(&key);
    store.lose(&pages(store)[0]);
    wait_for_metric(&writer, "known_losses", 1.0).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(chunk_bases(store), [0, 1, 2, 4, 5, 6, 7, 8, 9]);
    assert_eq!(loss_end(&mut writer, 1).await, Some(4));
    store.tamper(&key, bytes);
    wait_for_metric(&writer, "known_losses", 0.0).await;
    assert_eq!(writer.values("a", 0).await, records(0..10));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_chunks_are_built_again_from_the_wal() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper, Cleaner], &[]).await;
    writer.put_stream("b").await;
    for offset in 0..4 {
        // These appends are in the log too, but must not get into the chunks.
        writer.append("b", &["other"]).await;
        let expected_next = Some(writer.position("a", 99).await);
        let refused = pb::AppendRequest {
            expected_next,
            ..append("a", &["no"])
        };
        writer.session().await.append(refused).await.unwrap_err();
        ship(&mut writer, "a", offset..offset + 1).await;
    }
    damage(&machine.store, 0);
    (1..4).for_each(|base| machine.store.lose(&chunk(&machine.store, base).0));
    report_failure(&mut writer, 0).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(writer.values("a", 0).await, records(0..4));
    wait_for_metric(&writer, "known_losses", 0.0).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_merged_chunk_is_built_again_from_the_wal() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper, Compactor, Cleaner], &[]).await;
    ship(&mut writer, "a", 0..16).await;
    wait_for_metric(&writer, "chunks_merged_total", 16.0).await;
    let keys = machine.store.objects().into_iter().map(|(key, _)| key);
    keys.filter(|key| names().parse_chunk(key).is_some())
        .for_each(|key| machine.store.lose(&key));
    assert_eq!(writer.values("a", 0).await, []);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(writer.values("a", 0).await, records(0..16));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_chunk_is_built_again_from_the_archive() {
    let (mut machine, mut writer) =
        Machine::with_stream_a(&[Archiver, Shipper, Cleaner], &[]).await;
    writer.append("a", &["0"]).await;
    // The archive omits only the records that are shipped within its interval.
    sleep(Duration::from_secs(5)).await;
    writer.seal("a").await;
    writer.stop().await;
    let mut writer = recover(&mut machine, false).await;
    machine.store.lose(&chunk(&machine.store, 0).0);
    assert_eq!(writer.values("a", 0).await, []);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(writer.values("a", 0).await, records(0..1));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rebuild_starts_at_a_snapshot() {
    let mut machine = Machine::new(&[Shipper, Cleaner]);
    let mut writer = without_log(&mut machine, &[]).await;
    ship(&mut writer, "a", 10..11).await;
    (9..11).for_each(|base| machine.store.lose(&chunk(&machine.store, base).0));
    report_failure(&mut writer, 9).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(loss_end(&mut writer, 9).await, Some(10));
    assert_eq!(writer.values("a", 10).await, records(10..11));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn loss_before_all_snapshots_reads_only_the_oldest() {
    let mut machine = Machine::new(&[Shipper]);
    without_log(&mut machine, &[]).await.stop().await;
    machine.tasks = &[Archiver, Shipper, Checkpointer];
    let mut writer = machine.start(&["--chunk-age", "1s"]).await;
    for offset in 10..16 {
        writer.ship("a", &offset.to_string()).await;
        sleep(Duration::from_secs(10)).await;
    }
    writer.stop().await;
    let keys = machine.store.objects().into_iter().map(|(key, _)| key);
    assert!(
        keys.filter(|key| names().parse_snapshot(key).is_some())
            .count()
            > 2
    );

    machine.store.lose(&chunk(&machine.store, 3).0);
    machine.tasks = &[Shipper, Cleaner];
    let store = WatchedStore::new(&machine, StoreOperation::Get, names().snapshots_prefix());
    let config = machine.dir.config(&[]);
    let writer = machine
        .start_with(config, |it| it.store = Arc::clone(&store) as _)
        .await;
    wait_for_metric(&writer, "known_losses", 1.0).await;
    assert_eq!(store.count.load(Relaxed), 1);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn loss_is_known_across_restarts_until_it_is_restored() {
    let mut machine = Machine::new(&[Shipper, Cleaner]);
    let mut writer = without_log(&mut machine, &[]).await;
    let originals = [3, 4].map(|base| chunk(&machine.store, base));
    damage(&machine.store, 3);
    machine.store.lose(&originals[1].0);
    assert_eq!(
        loss_end(&mut writer, 0).await,
        None,
        "no read has failed yet"
    );
    report_failure(&mut writer, 3).await;
    sleep(Duration::from_secs(5)).await;
    writer.stop().await;

    let mut writer = machine.start(&SHORT_WAITS).await;
    // The sweep must not take the damaged chunk for intact because it is listed.
    sleep(Duration::from_secs(10)).await;
    wait_for_metric(&writer, "known_losses", 1.0).await;
    assert_eq!(loss_end(&mut writer, 0).await, Some(5));
    assert_eq!(writer.values("a", 5).await, records(5..10));
    originals
        .into_iter()
        .for_each(|(key, bytes)| machine.store.tamper(&key, bytes));
    assert_eq!(writer.values("a", 0).await, records(0..10));
    wait_for_metric(&writer, "known_losses", 0.0).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn loss_fails_a_drain_and_a_recovery_until_it_is_accepted() {
    let mut machine = Machine::new(&[Archiver, Shipper, Cleaner]);
    let mut writer = without_log(&mut machine, &[]).await;
    damage(&machine.store, 3);
    assert_eq!(writer.values("a", 0).await, records(0..3));
    wait_for_metric(&writer, "known_losses", 1.0).await;
    let info = writer.info("a").await;
    assert_eq!((info.lost_records, info.first_lost_offset), (1, 3));
    let request = pb::SetDrainedRequest {
        cluster_id: CLUSTER.to_vec().into(),
        drained: true,
    };
    writer.admin.set_drained(request).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let info = writer.get_info().await;
    assert_eq!(info.drain_state(), pb::DrainState::RecordsLost);
    assert!(
        info.drain_error
            .ends_with("offsets 3 to 4 (exclusive) of a"),
        "{}",
        info.drain_error
    );
    assert_eq!(
        open_recovery(&machine, false).await.report().losses.len(),
        1
    );

    for (lost_records, remaining) in [(2, 1), (1, 0)] {
        let request = pb::AcceptLossRequest {
            stream: "a".into(),
            stream_id: None,
            lost_records,
        };
        let response = writer
            .calls
            .accept_loss(request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(response.lost_records, remaining);
    }
    wait_for_metric(&writer, "known_losses", 0.0).await;
    assert_eq!(
        writer.get_info().await.drain_state(),
        pb::DrainState::Drained
    );
    assert_eq!(findings(&machine).await, []);
    writer.stop().await;
    let mut writer = recover(&mut machine, false).await;
    assert_eq!(loss_end(&mut writer, 0).await, Some(4));
    sleep(Duration::from_secs(90)).await;
    assert_eq!(
        writer.info("a").await.lost_records,
        0,
        "later checks keep the acceptance"
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn damage_that_the_compactor_meets_is_repaired() {
    for is_missing in [false, true] {
        let (machine, mut writer) =
            Machine::with_stream_a(&[Shipper, Compactor, Cleaner], &[]).await;
        ship(&mut writer, "a", 0..4).await;
        if is_missing {
            machine.store.lose(&chunk(&machine.store, 3).0);
        } else {
            damage(&machine.store, 3);
        }
        ship(&mut writer, "a", 4..16).await;
        wait_for_metric(&writer, "object_repairs_total", 1.0).await;
        assert_eq!(writer.values("a", 0).await, records(0..16));
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn failed_request_is_never_a_loss() {
    let mut machine = Machine::new(&[Shipper, Cleaner]);
    let mut writer = without_log(&mut machine, &[]).await;
    // Each of the four requests that hang times out after 300 s.
    for (fault, step_seconds) in [
        (Fault::Refuse, 1),
        (Fault::FailBefore, 1),
        (Fault::Hang, 32),
    ] {
        // The first requests may be for the owner file.
        for offset in 0..3 {
            let passing = (0..offset).map(|_| Fault::Delay(Duration::ZERO));
            let faults = passing.chain(std::iter::repeat_n(fault.clone(), 4));
            faults.for_each(|fault| machine.store.fail_next(StoreOperation::Get, fault));
            report_failure(&mut writer, offset).await;
            for _ in 0..40 {
                sleep(Duration::from_secs(step_seconds)).await;
                assert_eq!(scrape(&writer).await["known_losses"], 0.0);
            }
            machine.store.clear_faults();
        }
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn recovery_rebuilds_lost_pages_and_reports_lost_chunks() {
    let mut machine = Machine::new(&[Archiver, Shipper, Compactor]);
    // The archive omits the records, and the chunk is too old to be late.
    let mut writer = with_two_pages(&machine, &["--archive-interval", "10m"]).await;
    sleep(Duration::from_secs(310)).await;
    writer.put_stream("b").await;
    writer.stop().await;
    let (key, bytes) = chunk(&machine.store, 5);
    machine.store.lose(&key);
    let report = open_recovery(&machine, false).await.report().clone();
    assert_eq!(
        report.streams[0].missing,
        [Offset::new(5)..Offset::new(6)].to_vec()
    );
    let notes: Vec<_> = report.streams[0].notes().collect();
    assert_eq!(notes, [format!("offsets 5 to 6 (exclusive) need {key}")]);
    assert_eq!(findings(&machine).await, [Some(key.clone())]);
    machine.store.tamper(&key, bytes);

    pages(&machine.store)
        .iter()
        .for_each(|page| machine.store.lose(page));
    let mut writer = recover(&mut machine, false).await;
    assert_eq!(findings(&machine).await, []);
    assert_eq!(writer.values("a", 0).await, records(0..10));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn recovery_from_many_chunks_stores_pages() {
    let mut machine = Machine::new(&[Archiver, Shipper]);
    let count = PAGE_CHUNKS_MAX as u64 + 1;
    let (mut writer, _) = machine
        .bootstrap_with_tenants(machine.dir.config(&NO_MERGES))
        .await;
    writer.put_stream("a").await;
    let mut session = writer.session().await;
    for offset in 0..count {
        session
            .append(append("a", &[&offset.to_string()]))
            .await
            .unwrap();
    }
    drop(session);
    assert_eq!(writer.seal("a").await.chunk_count, count);
    writer.stop().await;
    let mut writer = recover(&mut machine, true).await;
    assert_eq!(pages(&machine.store).len(), 2);
    // The stream, two pages, and the safe offset of the recovery.
    wait_for_metric(&writer, "metadata_memory_bytes", 3_632.0).await;
    assert_eq!(writer.values("a", 0).await, records(0..count));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn merge_keeps_the_records_and_then_deletes_the_sources() {
    let (machine, mut writer) = Machine::with_stream_a(CLEANUP_TASKS, &SHORT_WAITS).await;
    ship(&mut writer, "a", 0..15).await;
    let batches = async |writer: &mut Writer| -> Vec<Bytes> {
        let items = writer
            .read(pb::ReadRequest {
                max_records: 15,
                ..read("a", 0)
            })
            .await
            .into_iter();
        items
            .flat_map(|item| {
                if let Item::Batches(it) = item {
                    it.batches
                } else {
                    Vec::new()
                }
            })
            .collect()
    };
    let before = batches(&mut writer).await;
    ship(&mut writer, "a", 15..16).await;
    wait_for_metric(&writer, "chunks_merged_total", 16.0).await;
    assert_eq!(
        chunk_bases(&machine.store).len(),
        17,
        "a reader may still use its URL"
    );
    assert_eq!(findings(&machine).await, []);
    ship(&mut writer, "a", 16..17).await;
    wait_until("deleting the sources", async || {
        chunk_bases(&machine.store) == [0, 16]
    })
    .await;
    assert_eq!(batches(&mut writer).await, before);
    assert_eq!(findings(&machine).await, []);
    writer.stop().await;
}

/// A store that counts the requests of one kind, and delays each by 5 s.
#[derive(Debug)]
struct WatchedStore {
    store: Arc<MemoryStore>,
    operation: StoreOperation,
    /// The requests for keys and prefixes below this one are counted.
    prefix: String,
    count: AtomicU64,
}

impl WatchedStore {
    fn new(machine: &Machine, operation: StoreOperation, prefix: String) -> Arc<Self> {
        let store = Arc::clone(&machine.store);
        let count = AtomicU64::new(0);
        Arc::new(Self {
            store,
            operation,
            prefix,
            count,
        })
    }
}

impl StoreLayer for WatchedStore {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, StoreError>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, StoreError> {
        let is_below = request
            .key
            .strip_prefix(&self.prefix)
            .is_some_and(|it| !it.is_empty());
        if request.operation == self.operation && is_below {
            self.count.fetch_add(1, Relaxed);
            sleep(Duration::from_secs(5)).await;
        }
        forward().await
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_or_trim_during_a_cleanup_keeps_the_merged_chunk() {
    for is_deleted in [true, false] {
        let machine = Machine::new(CLEANUP_TASKS);
        let store = WatchedStore::new(&machine, StoreOperation::List, names().all_chunks_prefix());
        let flags = [&SHORT_WAITS[..], &["--recovery-window", "20s"]].concat();
        let config = machine.dir.config(&flags);
        let mut writer = machine
            .start_with(config, |it| it.store = Arc::clone(&store) as _)
            .await;
        writer.bootstrap(CLUSTER).await.unwrap();
        writer.put_stream("a").await;
        ship(&mut writer, "a", 0..16).await;
        wait_for_metric(&writer, "chunks_merged_total", 16.0).await;
        wait_until("listing the garbage", async || {
            store.count.load(Relaxed) > 0
        })
        .await;
        if is_deleted {
            writer.delete_stream("a").await;
        } else {
            assert_eq!(writer.trim("a", 16).await, Ok(16));
        }
        sleep(Duration::from_secs(15)).await;
        assert_eq!(
            chunk_bases(&machine.store).len(),
            17,
            "deleted: {is_deleted}"
        );
        wait_until("the erasure", async || {
            chunk_bases(&machine.store).is_empty()
        })
        .await;
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn trimmed_records_are_erased_from_a_merged_chunk() {
    for unpaged_bytes_max in [1 << 20, 0] {
        let (machine, mut writer) = Machine::with_stream_a(CLEANUP_TASKS, &SHORT_WAITS).await;
        ship(&mut writer, "a", 0..16).await;
        wait_for_metric(&writer, "chunks_merged_total", 16.0).await;
        writer.stop().await;
        let mut config = machine.dir.config(&SHORT_WAITS);
        config.chunks.index = IndexLimits::new(unpaged_bytes_max);
        let (mut writer, _) = machine.try_start(config).await.unwrap();
        for first in [5, 11] {
            assert_eq!(writer.trim("a", first).await, Ok(first));
            wait_until("the erasure", async || {
                chunk_bases(&machine.store) == [first]
            })
            .await;
            assert_eq!(writer.values("a", first).await, records(first..16));
        }
        assert_eq!(pages(&machine.store).is_empty(), unpaged_bytes_max > 0);
        assert_eq!(findings(&machine).await, []);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn sources_of_a_damaged_merged_chunk_replace_it() {
    let (machine, mut writer) = Machine::with_stream_a(CLEANUP_TASKS, &SHORT_WAITS).await;
    ship(&mut writer, "a", 0..16).await;
    wait_for_metric(&writer, "chunks_merged_total", 16.0).await;
    let chunks = machine
        .store
        .objects()
        .into_iter()
        .filter(|(key, _)| names().parse_chunk(key).is_some());
    let (merged, bytes) = chunks
        .max_by_key(|(key, _)| names().parse_chunk(key).unwrap().intent)
        .unwrap();
    let mut bytes = bytes.to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    machine.store.tamper(&merged, bytes.into());
    // The sources are merged again, and deleted only then.
    wait_for_metric(&writer, "chunks_merged_total", 32.0).await;
    wait_until("the deletions", async || chunk_bases(&machine.store) == [0]).await;
    assert_eq!(writer.values("a", 0).await, records(0..16));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn merged_chunk_and_its_sources_stand_in_for_each_other() {
    for from_chunks in [false, true] {
        let (mut machine, mut writer) =
            Machine::with_stream_a(&[Archiver, Shipper, Compactor], &[]).await;
        ship(&mut writer, "a", 0..16).await;
        let sources: BTreeSet<_> = machine
            .store
            .objects()
            .into_iter()
            .map(|(key, _)| key)
            .collect();
        wait_for_metric(&writer, "chunks_merged_total", 16.0).await;
        writer.stop().await;
        let mut keys = machine.store.objects().into_iter().map(|(key, _)| key);
        let merged = keys.find(|key| names().parse_chunk(key).is_some() && !sources.contains(key));
        machine.store.lose(&if from_chunks {
            chunk(&machine.store, 3).0
        } else {
            merged.unwrap()
        });
        let mut writer = recover(&mut machine, from_chunks).await;
        assert_eq!(writer.values("a", 0).await, records(0..16));
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn sweep_takes_steps_and_resumes_after_a_restart() {
    let (machine, mut writer) =
        Machine::with_stream_a(&[Archiver, Shipper, Cleaner, Checkpointer], &SHORT_WAITS).await;
    let stream_id = StreamId::new(writer.info("a").await.stream_id).unwrap();
    ship(&mut writer, "a", 0..1).await;
    wait_until("a snapshot", async || {
        machine
            .store
            .objects()
            .iter()
            .any(|(key, _)| names().parse_snapshot(key).is_some())
    })
    .await;
    writer.stop().await;
    // Ten listings cover these objects, which the sweep keeps because they seem to be new.
    let name = |base, intent| {
        names().chunk(&ChunkName {
            stream_id,
            base_offset: Offset::new(base),
            intent,
            r: 9,
            long_suffix: true,
        })
    };
    (1..10_000).for_each(|base| machine.store.tamper(&name(base, u64::MAX), Bytes::new()));
    let writer = machine.start(&SHORT_WAITS).await;
    sleep(Duration::from_millis(7_500)).await;
    writer.stop().await;

    let early = name(10, 1);
    let late = name(8_000, 1);
    [&early, &late]
        .into_iter()
        .for_each(|key| machine.store.tamper(key, Bytes::new()));
    let writer = machine.start(&SHORT_WAITS).await;
    let mut deleted = Vec::new();
    while deleted.len() < 2 {
        sleep(Duration::from_secs(1)).await;
        let keys: BTreeSet<_> = machine
            .store
            .objects()
            .into_iter()
            .map(|(key, _)| key)
            .collect();
        let gone = [&early, &late]
            .into_iter()
            .filter(|key| !keys.contains(key));
        deleted.extend(
            gone.filter(|key| !deleted.contains(key))
                .collect::<Vec<_>>(),
        );
    }
    assert_eq!(deleted, [&late, &early]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn sweep_restores_a_key_object_beyond_the_first_listing() {
    let (machine, mut writer) = Machine::with_stream_a(&[Shipper, Cleaner], &SHORT_WAITS).await;
    ship(&mut writer, "a", 0..1).await;
    let key_objects = || {
        let keys = machine.store.objects().into_iter().map(|(key, _)| key);
        keys.filter(|key| names().parse_key_object(key).is_some())
            .collect::<Vec<_>>()
    };
    let own = key_objects().remove(0);
    // These belong to no known stream, so they stay.
    for id in (1..=2_500).filter_map(StreamId::new) {
        machine
            .store
            .tamper(&names().key_object(id, 1), Bytes::new());
    }
    sleep(Duration::from_secs(5)).await;
    machine.store.lose(&own);
    wait_until("restoring the key object", async || {
        key_objects().len() == 2_501
    })
    .await;
    writer.stop().await;
}
