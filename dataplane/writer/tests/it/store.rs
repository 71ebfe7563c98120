//! Helpers that inspect the object store and make it fail.

use std::sync::Arc;

use pyramid_storage::object_store::FaultRates;
use pyramid_storage::{ClusterId, MemoryStore, ObjectNames};

use crate::harness::{CLUSTER, TestDir, Writer};
use crate::ops::wait_for_metric;

/// Fault rates with which every request fails.
pub(crate) const STORE_DOWN: FaultRates = FaultRates {
    fail_before: 1_000,
    timeout_after: 0,
    not_found: 0,
    cut_body: 0,
    wrong_bit: 0,
    delay: 0,
};

/// Returns the object naming scheme of the test cluster.
pub(crate) fn names() -> ObjectNames {
    ObjectNames::new("", ClusterId::new(CLUSTER)).unwrap()
}

/// Returns the base offsets of the chunks in the store, in key order.
pub(crate) fn chunk_bases(store: &MemoryStore) -> Vec<u64> {
    let names = names();
    let chunks = store.objects().into_iter().filter_map(|(key, _)| names.parse_chunk(&key));
    chunks.map(|chunk| chunk.base_offset.get()).collect()
}

/// Starts a Writer with the stream `a` that uploads nothing more until a seal.
pub(crate) async fn without_uploads(dir: &TestDir, store: &Arc<MemoryStore>) -> Writer {
    let flags = ["--chunk-age-ms", "3600000", "--archive-interval-ms", "600000"];
    let mut writer = dir.bootstrap_on(store, &flags).await;
    wait_for_metric(&writer, "archive_objects_total", 1.0).await;
    writer.put_stream("a").await;
    writer
}
