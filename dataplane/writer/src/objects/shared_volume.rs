//! [`SharedVolume`] wraps an object store that may share a volume with the WAL, as in `pyramid
//! dev`.
//!
//! Only chunks and snapshots allow the log to be purged and trimmed objects to be deleted. So when
//! the volume is full, the WAL releases its spare files to free space for them.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::Threads;
use pyramid_storage::object_store::{Condition, Error, Listing, Object, Version};
use pyramid_storage::{ObjectKey, ObjectStore};

use crate::log::disk::Disk;
use crate::log::wal::Wal;

/// The free space that a put needs in addition to the object, for file system metadata.
const MARGIN_BYTES: u64 = 1 << 20;

/// An object store that may share a volume with the WAL.
#[derive(Debug)]
pub(crate) struct SharedVolume {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) wal: Wal,
    pub(crate) threads: Threads,
}

impl SharedVolume {
    /// Tries to free space for an object that did not fit. Returns whether a retry may succeed.
    async fn free_space(&self, object_bytes: u64) -> bool {
        let disk = Arc::clone(&self.disk);
        let queried = self.threads.spawn_blocking(move || disk.volume()).await;
        let free_bytes = match queried {
            Ok(Ok(volume)) => volume.free_bytes,
            Ok(Err(_)) | Err(_) => 0,
        };
        // If the WAL's volume has enough space, the store is on another volume.
        free_bytes < object_bytes.saturating_add(MARGIN_BYTES) && self.wal.release_space().await
    }
}

#[tonic::async_trait]
impl ObjectStore for SharedVolume {
    async fn put(
        &self,
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, Error> {
        let len = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        loop {
            let put = self.store.put(key, bytes.clone(), condition.clone()).await;
            let is_full = matches!(put, Err(Error::StorageFull { .. }));
            if !is_full || !self.free_space(len).await {
                return put;
            }
        }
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
        life: Duration,
    ) -> Result<String, Error> {
        self.store.locate(key, range, life).await
    }
}
