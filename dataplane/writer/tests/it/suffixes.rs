//! Tests of feature level 2, from which chunks and index pages have long suffixes. A stream that
//! existed before it has both kinds of name.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use pyramid_protocol::ExitCode;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::stored::LONG_SUFFIX_LEVEL;
use pyramid_storage::object_names::{ChunkName, PageName};
use pyramid_storage::{MemoryStore, ObjectKey};
use pyramid_writer::config::Config;
use pyramid_writer::task::Task::{self, Archiver, Checkpointer, Compactor, Shipper, StoreMonitor};
use tokio::time::sleep;

use crate::eraser::{erase, wait_for_completion};
use crate::harness::{CLUSTER, Writer, wait_until};
use crate::history::{chunk, findings, records, recover, ship};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::recover::{archived, lose_snapshots_if};
use crate::store::{chunk_bases, names};

const WITHOUT_CLEANER: &[Task] = &[StoreMonitor, Archiver, Shipper, Compactor, Checkpointer];

/// Returns the settings of a version that supports this level. It has pages of four chunks, and
/// deletes garbage and orphans within seconds.
fn version(machine: &Machine, feature_level_max: u32) -> Config {
    let flags = "--chunk-url-lifetime 2s --chunk-age 3s --orphan-age 1s";
    let mut config = machine.dir.config(&Vec::from_iter(flags.split(' ')));
    config.chunks.index.page_chunks_max = 4;
    config.chunks.index.merge_chunks = 4;
    config.feature_level_max = feature_level_max;
    config
}

async fn start(machine: &Machine, feature_level_max: u32) -> Writer {
    let config = version(machine, feature_level_max);
    machine.start_with(config, |_| {}).await
}

/// Creates the stream `a`, or changes the size up to which its chunks are merged.
async fn set_chunk_bytes(writer: &mut Writer, chunk_bytes: u64) {
    let settings = pb::StreamSettings {
        chunk_bytes,
        ..Default::default()
    };
    writer.put_stream_with("a", settings).await;
}

/// Starts a new version on a Writer at level 1, whose stream `a` has a chunk for each offset.
async fn upgraded(machine: &Machine, offsets: Range<u64>) -> Writer {
    let (mut writer, _) = machine.bootstrap_with_tenants(version(machine, 1)).await;
    set_chunk_bytes(&mut writer, 1).await;
    ship(&mut writer, "a", offsets).await;
    writer.stop().await;
    start(machine, LONG_SUFFIX_LEVEL).await
}

async fn raise(writer: &mut Writer) {
    let request = pb::SetFeatureLevelRequest {
        cluster_id: CLUSTER.to_vec().into(),
        level: LONG_SUFFIX_LEVEL,
    };
    writer.admin.set_feature_level(request).await.unwrap();
}

/// Starts a Writer with ten chunks: `.pyc` for the offsets 0 to 5, and `.chunk` for the others. A
/// `.pyi` has the first four, and a `.page` the next four.
async fn with_both_kinds(machine: &Machine) -> Writer {
    let mut writer = upgraded(machine, 0..6).await;
    wait_for_counts(&machine.store, &[("pyc", 6), ("pyi", 1)]).await;
    raise(&mut writer).await;
    ship(&mut writer, "a", 6..10).await;
    wait_for_counts(&machine.store, &BOTH_KINDS).await;
    writer
}

const BOTH_KINDS: [(&str, usize); 4] = [("chunk", 4), ("page", 1), ("pyc", 6), ("pyi", 1)];

/// Returns the keys of all chunks and pages.
fn keys(store: &MemoryStore) -> Vec<ObjectKey> {
    let prefix = names().all_chunks_prefix();
    let keys = store.objects().into_iter().map(|(key, _)| key);
    keys.filter(|it| it.as_str().starts_with(&prefix)).collect()
}

fn suffix(key: &ObjectKey) -> &str {
    key.as_str().rsplit_once('.').unwrap().1
}

/// Waits until the store has exactly this many chunks and pages with each suffix.
async fn wait_for_counts(store: &MemoryStore, expected: &[(&str, usize)]) {
    wait_until(&format!("{expected:?}"), async || {
        let keys = keys(store);
        let mut counts = BTreeMap::new();
        for key in &keys {
            *counts.entry(suffix(key)).or_default() += 1;
        }
        Vec::from_iter(counts) == expected
    })
    .await;
}

/// Stores a copy of a chunk under the same name with the other suffix.
fn copy_to_other_suffix(store: &MemoryStore, base: u64) -> ObjectKey {
    let (key, bytes) = chunk(store, base);
    let mut name = names().parse_chunk(&key).unwrap();
    name.long_suffix = !name.long_suffix;
    store.tamper(&names().chunk(&name), bytes);
    key
}

#[tokio::test(start_paused = true)]
async fn new_writer_starts_with_long_suffixes() {
    let machine = Machine::new(Task::ALL);
    let mut config = machine.dir.config(&[]);
    config.chunks.index.page_chunks_max = 4;
    let (mut writer, _) = machine.bootstrap_with_tenants(config).await;
    set_chunk_bytes(&mut writer, 1).await;
    ship(&mut writer, "a", 0..6).await;
    wait_for_counts(&machine.store, &[("chunk", 6), ("page", 1)]).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rollback_works_until_the_level_is_raised() {
    let machine = Machine::new(Task::ALL);
    let mut writer = upgraded(&machine, 0..2).await;
    // Shipping, paging, a repair, an erasure and a merge each create objects.
    ship(&mut writer, "a", 2..6).await;
    machine.store.lose(&chunk(&machine.store, 5).0);
    writer.values("a", 5).await;
    wait_for_metric(&writer, "object_repairs_total", 1.0).await;
    erase(&writer, &[], &[0]).await;
    wait_for_completion(&writer).await;
    set_chunk_bytes(&mut writer, 1 << 20).await;
    ship(&mut writer, "a", 6..8).await;
    wait_for_counts(&machine.store, &[("pyc", 5), ("pyi", 1)]).await;
    writer.stop().await;

    let mut writer = start(&machine, 1).await;
    assert_eq!(writer.values("a", 1).await, records(1..8));
    writer.stop().await;

    let mut writer = start(&machine, LONG_SUFFIX_LEVEL).await;
    raise(&mut writer).await;
    writer.stop().await;
    let error = machine.try_start(version(&machine, 1)).await.err().unwrap();
    assert_eq!(error.exit_code(), ExitCode::Unsupported as u8, "{error}");
}

#[tokio::test(start_paused = true)]
async fn recovery_reads_both_kinds_and_keeps_the_level() {
    for from_chunks in [false, true] {
        let mut machine = Machine::new(WITHOUT_CLEANER);
        let mut writer = with_both_kinds(&machine).await;
        assert_eq!(writer.values("a", 0).await, records(0..10));
        assert_eq!(findings(&machine).await, []);
        writer.stop().await;
        let mut writer = recover(&mut machine, from_chunks).await;
        assert_eq!(writer.get_info().await.feature_level, LONG_SUFFIX_LEVEL);
        assert_eq!(writer.values("a", 0).await, records(0..10));
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_names_its_chunks_by_the_recovered_level() {
    for (level, expected) in [(1, "pyc"), (LONG_SUFFIX_LEVEL, "chunk")] {
        let mut machine = Machine::new(&[Archiver]);
        let config = version(&machine, level);
        let (mut writer, _) = machine.bootstrap_with_tenants(config).await;
        writer.put_stream("a").await;
        writer.append("a", &["0"]).await;
        archived(&writer, &machine.store).await;
        writer.stop().await;
        let writer = recover(&mut machine, false).await;
        assert_eq!(writer.get_info().await.feature_level, level);
        assert_eq!(
            Vec::from_iter(keys(&machine.store).iter().map(suffix)),
            [expected]
        );
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_that_uses_a_long_suffix_raises_the_level() {
    let mut machine = Machine::new(&[Archiver, Shipper]);
    upgraded(&machine, 0..2).await.stop().await;
    lose_snapshots_if(&machine.store, |_, _| true);
    machine.store.lose(&copy_to_other_suffix(&machine.store, 0));
    let mut writer = recover(&mut machine, false).await;
    assert_eq!(writer.get_info().await.feature_level, LONG_SUFFIX_LEVEL);
    assert_eq!(writer.values("a", 0).await, records(0..2));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn sweep_deletes_only_the_orphans_of_both_kinds() {
    let machine = Machine::new(Task::ALL);
    let store = &machine.store;
    let mut writer = with_both_kinds(&machine).await;
    let live = keys(store);
    for key in &live {
        for long_suffix in [false, true] {
            for flipped_bits in [0, 1] {
                let page = names().parse_page(key).map(|it| {
                    let r = it.r ^ flipped_bits;
                    names().page(&PageName {
                        r,
                        long_suffix,
                        ..it
                    })
                });
                let orphan = page.unwrap_or_else(|| {
                    let it = names().parse_chunk(key).unwrap();
                    let r = it.r ^ flipped_bits;
                    names().chunk(&ChunkName {
                        r,
                        long_suffix,
                        ..it
                    })
                });
                if orphan != *key {
                    store.tamper(&orphan, "orphan".into());
                }
            }
        }
    }
    assert_eq!(keys(store).len(), 4 * live.len());
    wait_until("the sweep", async || keys(store) == live).await;
    assert_eq!(writer.values("a", 0).await, records(0..10));
    writer.delete_stream("a").await;
    wait_for_counts(store, &[]).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn erasure_leaves_no_copy_of_either_kind() {
    let machine = Machine::new(WITHOUT_CLEANER);
    let store = &machine.store;
    let mut writer = with_both_kinds(&machine).await;
    let erased = [1, 5, 6, 9];
    for base in erased {
        copy_to_other_suffix(store, base);
    }
    let before = keys(store);
    erase(&writer, &[], &erased).await;
    wait_for_completion(&writer).await;
    assert_eq!(chunk_bases(store), Vec::from_iter(0..10));
    let mut expected = records(0..10);
    for base in erased {
        let (key, _) = chunk(store, base);
        assert!(!before.contains(&key) && suffix(&key) == "chunk", "{key}");
        expected[base as usize].1.clear();
    }
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn chunks_of_both_kinds_are_merged_into_a_long_name() {
    let machine = Machine::new(Task::ALL);
    let mut writer = upgraded(&machine, 0..2).await;
    raise(&mut writer).await;
    set_chunk_bytes(&mut writer, 1 << 20).await;
    ship(&mut writer, "a", 2..4).await;
    wait_for_counts(&machine.store, &[("chunk", 1)]).await;
    assert_eq!(writer.values("a", 0).await, records(0..4));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_old_page_is_rebuilt_with_a_long_name() {
    let machine = Machine::new(Task::ALL);
    let store = &machine.store;
    with_both_kinds(&machine).await.stop().await;
    store.lose(keys(store).iter().find(|it| suffix(it) == "pyi").unwrap());
    let mut writer = start(&machine, LONG_SUFFIX_LEVEL).await;
    writer.values("a", 0).await;
    wait_for_counts(store, &[("chunk", 4), ("page", 2), ("pyc", 6)]).await;
    wait_for_metric(&writer, "object_repairs_total", 1.0).await;
    assert_eq!(writer.values("a", 0).await, records(0..10));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn renamed_chunks_are_kept_and_used_after_the_raise() {
    let machine = Machine::new(Task::ALL);
    let store = &machine.store;
    let mut writer = upgraded(&machine, 0..6).await;
    wait_for_counts(store, &[("pyc", 6), ("pyi", 1)]).await;
    for base in 0..6 {
        store.lose(&copy_to_other_suffix(store, base));
    }
    writer.values("a", 0).await;
    // This is long enough for several sweeps.
    sleep(Duration::from_secs(600)).await;
    assert_eq!(writer.get_info().await.feature_level, 1);
    raise(&mut writer).await;
    wait_until("the repair", async || {
        writer.values("a", 0).await == records(0..6)
    })
    .await;
    wait_for_counts(store, &[("chunk", 6), ("page", 1)]).await;
    writer.stop().await;
}
