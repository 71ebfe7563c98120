//! [`Chunks`]: the Writer's side of the object store.

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::Threads;
use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::pb::v1 as pb;
use pyramid_storage::chunk::{ChunkReader, LocateError, Start, location};
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::{ObjectNames, ObjectStore, StreamKey};

use crate::objects::keks::HeldKeks;
use crate::state::Stream;

/// The longest wait for a call of the object store that carries no bytes.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The slowest transfer that is waited for. Unit: bytes a second.
const TRANSFER_RATE_MIN: u64 = 4 << 10;

/// The longest wait for a call of the object store that carries `len` bytes. It only ends calls that
/// would never return: a store behind a network ends a stalled transfer much earlier, and lets a slow one
/// continue.
pub(crate) fn call_timeout(len: u64) -> Duration {
    CALL_TIMEOUT + Duration::from_secs(len / TRANSFER_RATE_MIN)
}

/// Store, names and keys of one cluster.
#[derive(Clone)]
pub struct Chunks {
    /// Where objects lie.
    pub store: Arc<dyn ObjectStore>,
    /// How they are named.
    pub names: ObjectNames,
    /// What wraps and unwraps stream keys.
    pub keks: HeldKeks,
    /// How long a URL given to a reader works.
    pub url_life: Duration,
    /// Where chunks are built and opened.
    pub threads: Threads,
}

/// Why a reader gets no location.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The KEK that wraps the stream's key is not in the file.
    #[error("open the stream's key")]
    Key(#[source] UnwrapError),
    /// The store gives none.
    #[error("locate a chunk")]
    Locate(#[source] LocateError),
}

impl Chunks {
    /// The stream's key in clear.
    ///
    /// # Errors
    ///
    /// No KEK opens it: the KEK file is not the one of this cluster.
    pub fn stream_key(&self, stream: &Stream) -> Result<StreamKey, UnwrapError> {
        self.keks.now().unwrap(&stream.wrapped_key)
    }

    /// Where a reader finds a chunk by itself, with the keys of this chunk alone.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn locate(
        &self,
        stream: &Stream,
        chunk: &ChunkRef,
    ) -> Result<pb::ChunkLocation, Error> {
        let key = self.stream_key(stream).map_err(Error::Key)?;
        location(&*self.store, &self.names, stream.id, chunk, &key, self.url_life)
            .await
            .map_err(Error::Locate)
    }

    /// Reads a chunk for a reader that cannot do so itself.
    ///
    /// # Errors
    ///
    /// [`Error::Key`].
    pub fn read(
        &self,
        stream: &Stream,
        chunk: ChunkRef,
        start: Start,
    ) -> Result<ChunkReader, Error> {
        let key = self.stream_key(stream).map_err(Error::Key)?;
        let (store, threads) = (Arc::clone(&self.store), self.threads);
        Ok(ChunkReader::stored(store, &self.names, stream.id, chunk, &key, start, threads))
    }
}
