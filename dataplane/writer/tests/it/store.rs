//! Helpers that inspect the object store and make it fail.

use pyramid_storage::object_store::FaultRates;
use pyramid_storage::{ClusterId, Keks, MemoryStore, NameKeys, ObjectNames};

use crate::harness::{CLUSTER, TestDir};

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

/// Returns the keys with which a Writer in `dir` signs its names.
pub(crate) fn name_keys(dir: &TestDir) -> NameKeys {
    let keks = Keks::load(&dir.path().join("kek")).unwrap();
    NameKeys::new(&keks, names().cluster_id())
}

/// Returns the base offsets of the chunks in the store, in key order.
pub(crate) fn chunk_bases(store: &MemoryStore) -> Vec<u64> {
    let names = names();
    let chunks = store
        .objects()
        .into_iter()
        .filter_map(|(key, _)| names.parse_chunk(&key));
    chunks.map(|chunk| chunk.base_offset.get()).collect()
}
