//! [`ChunkStore`] is the Writer's handle to the object store.
//!
//! It has the [KEKs](keks) that open the objects, and reads the [`index`] of a stream through the
//! [`page_cache`]. [`retry`] has the timeouts and delays of all requests.

pub mod index;
pub mod keks;
pub mod page_cache;
pub(crate) mod retry;
pub(crate) mod shared_volume;

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::Threads;
use pyramid_state::Stream;
use pyramid_storage::chunk::{ChunkReader, FrameThreads, LocateError, StartPosition, location};
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::{NameKeys, ObjectNames, ObjectStore, StreamKey};
use tokio::sync::Semaphore;

use self::keks::SharedKeks;
use self::page_cache::PageCache;

/// The object store, the object names and the keys of one cluster.
#[derive(Clone)]
pub struct ChunkStore {
    /// The store that holds the objects.
    pub store: Arc<dyn ObjectStore>,
    /// The naming scheme of the objects.
    pub names: ObjectNames,
    /// The KEKs that wrap and unwrap stream keys.
    pub keks: SharedKeks,
    /// How long a presigned URL stays valid.
    pub url_lifetime: Duration,
    /// The threads on which chunks are built and decrypted.
    pub threads: Threads,
    /// The index pages that readers have used last.
    pub pages: Arc<PageCache>,
}

/// An error from locating or reading a chunk.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The key file lacks the KEK that wraps the stream key.
    #[error("unwrap the stream key")]
    Key(#[source] UnwrapError),
    /// The object store failed to provide a location.
    #[error("locate a chunk")]
    Locate(#[source] LocateError),
}

impl ChunkStore {
    /// Returns the store that names new chunks and pages as this feature level does.
    pub(crate) fn at_level(&self, feature_level: u32) -> Self {
        Self {
            names: self.names.at_level(feature_level),
            ..self.clone()
        }
    }

    /// Returns the keys that authenticate names and owner files.
    pub(crate) fn name_keys(&self) -> NameKeys {
        NameKeys::new(&self.keks.loaded(), self.names.cluster_id())
    }

    /// Returns the unwrapped stream key.
    ///
    /// # Errors
    ///
    /// Fails if no KEK unwraps the key, which means that the key file belongs to another cluster.
    pub fn stream_key(&self, stream: &Stream) -> Result<StreamKey, UnwrapError> {
        self.keks.loaded().unwrap(&stream.wrapped_key)
    }

    /// Returns the location from which a reader can fetch a chunk, with the keys of only that
    /// chunk.
    ///
    /// # Errors
    ///
    /// Fails if the stream key cannot be unwrapped or the store provides no location.
    pub async fn locate(
        &self,
        stream: &Stream,
        chunk: &ChunkRef,
    ) -> Result<pb::ChunkLocation, Error> {
        let key = self.stream_key(stream).map_err(Error::Key)?;
        location(
            &*self.store,
            &self.names,
            stream.id,
            chunk,
            &key,
            self.url_lifetime,
        )
        .await
        .map_err(Error::Locate)
    }

    /// Reads a chunk on behalf of a reader that cannot fetch it itself, in the `turns` of its tenant.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Key`] if the stream key cannot be unwrapped.
    pub fn read(
        &self,
        stream: &Stream,
        chunk: ChunkRef,
        start: StartPosition,
        turns: Arc<Semaphore>,
    ) -> Result<ChunkReader, Error> {
        let key = self.stream_key(stream).map_err(Error::Key)?;
        let store = Arc::clone(&self.store);
        let threads = FrameThreads {
            threads: self.threads,
            turns: Some(turns),
        };
        Ok(ChunkReader::stored(
            store,
            &self.names,
            stream.id,
            chunk,
            &key,
            start,
            threads,
        ))
    }
}
