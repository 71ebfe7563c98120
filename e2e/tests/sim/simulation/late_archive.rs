//! Delivers archive uploads late and out of order.
//!
//! Each upload has a delay of its own. One that its process gives up, because of a crash, an error or
//! the end of its term, still arrives: just before the next upload of any replica. The next leader has
//! listed the archive by then, and a recovery has ended.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use pyramid_runtime::{Entropy as _, SeededEntropy};
use pyramid_storage::object_store::{Condition, Error, Listing, Object, Version};
use pyramid_storage::{MemoryStore, ObjectKey, ObjectStore};
use tokio::sync::watch;
use tokio::time::sleep;

/// The longest delay of most uploads, and of one in [`UPLOADS_PER_SLOW_ONE`], in milliseconds.
const DELAY_MS_MAX: u64 = 100;
const SLOW_DELAY_MS_MAX: u64 = 1_000;
const UPLOADS_PER_SLOW_ONE: u64 = 8;

/// The path from all replicas to their object store.
#[derive(Debug)]
pub(super) struct LateArchive {
    store: Arc<MemoryStore>,
    entropy: SeededEntropy,
    /// The uploads that have not arrived. Only a process that still waits has another reference.
    uploads: Mutex<BTreeMap<ObjectKey, Arc<Bytes>>>,
    is_held: watch::Sender<bool>,
}

impl LateArchive {
    pub(super) fn new(store: Arc<MemoryStore>, seed: u64) -> Self {
        Self {
            store,
            entropy: SeededEntropy::new(seed),
            uploads: Mutex::default(),
            is_held: watch::Sender::new(false),
        }
    }

    /// Lets no upload arrive until [`Self::release`].
    pub(super) fn hold(&self) {
        self.is_held.send_replace(true);
    }

    pub(super) fn release(&self) {
        self.is_held.send_replace(false);
        self.deliver_abandoned();
    }

    pub(super) fn has_uploads(&self) -> bool {
        !self.uploads.lock().is_empty()
    }

    fn deliver_abandoned(&self) {
        if *self.is_held.borrow() {
            return;
        }
        self.uploads.lock().retain(|key, bytes| {
            let is_awaited = Arc::strong_count(bytes) > 1;
            if !is_awaited {
                self.store.tamper(key, Bytes::clone(bytes));
            }
            is_awaited
        });
    }
}

#[async_trait]
impl ObjectStore for LateArchive {
    async fn put(&self, key: &ObjectKey, bytes: Bytes, on: Condition) -> Result<Version, Error> {
        if key.as_str().ends_with(".pya") {
            self.deliver_abandoned();
            let awaited = Arc::new(bytes.clone());
            self.uploads
                .lock()
                .insert(key.clone(), Arc::clone(&awaited));
            let is_slow = self.entropy.u64().is_multiple_of(UPLOADS_PER_SLOW_ONE);
            let delay_ms_max = if is_slow {
                SLOW_DELAY_MS_MAX
            } else {
                DELAY_MS_MAX
            };
            sleep(Duration::from_millis(self.entropy.u64() % delay_ms_max)).await;
            if *self.is_held.borrow() {
                self.is_held.subscribe().wait_for(|it| !it).await.unwrap();
            }
            self.uploads.lock().remove(key);
            drop(awaited);
        }
        self.store.put(key, bytes, on).await
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        self.store.get(key, range).await
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        self.store.list(prefix, after).await
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        self.store.delete(key).await
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        lifetime: Duration,
    ) -> Result<String, Error> {
        self.store.locate(key, range, lifetime).await
    }
}
