//! Helpers that inspect the object store and intercept its requests.

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_storage::object_store::{Condition, Error, FaultRates, Listing, Object, Version};
use pyramid_storage::{ClusterId, MemoryStore, ObjectKey, ObjectNames, ObjectStore};

use crate::harness::CLUSTER;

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

/// Intercepts the requests of a [`HookedStore`]. By default every hook does nothing.
pub(crate) trait Hooks: Debug + Send + Sync + 'static {
    /// Runs before each put, and may fail it.
    fn before_put(&self, _key: &ObjectKey) -> Result<(), Error> {
        Ok(())
    }

    /// May modify a listing before it is returned.
    fn after_list(&self, _listing: &mut Listing) {}

    /// Wraps every request.
    fn around<T: Send>(
        &self,
        request: impl Future<Output = T> + Send,
    ) -> impl Future<Output = T> + Send {
        request
    }
}

/// An object store that forwards all requests to another one, through [`Hooks`].
#[derive(Debug)]
pub(crate) struct HookedStore<H> {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) hooks: H,
}

#[async_trait::async_trait]
impl<H: Hooks> ObjectStore for HookedStore<H> {
    async fn put(&self, key: &ObjectKey, bytes: Bytes, on: Condition) -> Result<Version, Error> {
        self.hooks.before_put(key)?;
        self.hooks.around(self.store.put(key, bytes, on)).await
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        self.hooks.around(self.store.get(key, range)).await
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        let mut listing = self.hooks.around(self.store.list(prefix, after)).await?;
        self.hooks.after_list(&mut listing);
        Ok(listing)
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        self.hooks.around(self.store.delete(key)).await
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        life: Duration,
    ) -> Result<String, Error> {
        self.hooks.around(self.store.locate(key, range, life)).await
    }
}
