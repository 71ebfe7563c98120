//! [`SharedVolume`] wraps an object store that may share a volume with the WAL, as in `pyramid
//! dev`.
//!
//! Only chunks and snapshots allow the log to be purged and trimmed objects to be deleted. So when
//! the volume is full, the WAL releases its spare files to free space for them.

use std::sync::Arc;

use pyramid_runtime::Threads;
use pyramid_storage::ObjectStore;
use pyramid_storage::object_store::{Error, StoreLayer, StoreOperation, StoreRequest};
use pyramid_wal::Wal;
use pyramid_wal::disk::Disk;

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

impl StoreLayer for SharedVolume {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        loop {
            let result = forward().await;
            let is_full = request.operation == StoreOperation::Put
                && matches!(result, Err(Error::StorageFull { .. }));
            if !is_full || !self.free_space(request.len).await {
                return result;
            }
        }
    }
}
