//! Encrypted chunks, key management and object store access.
//!
//! On the write path, [`chunk::encrypt`] compresses, encrypts and authenticates batches under a new
//! key. The Writer verifies the resulting [`EncryptedChunk`] and uploads it to an [`ObjectStore`]
//! under a key from [`ObjectNames`].
//!
//! On the read path, [`chunk::location`] gives a reader a URL, the keys of that one chunk and the
//! SHA-256 of its head. [`ChunkReader`] downloads the chunk through a [`Fetcher`], verifies the
//! head and each frame before decrypting, and returns batches.
//!
//! [`keys`] defines the key hierarchy, [`key_object`] stores stream keys, [`snapshot_object`]
//! stores images of the Writer's state, [`archive_object`] stores its log, [`index_page`] stores
//! references to old chunks, and [`owner_file`] records which history a bucket holds.
//! [`probe`] tests that a bucket has the properties on which Pyramid relies.
//!
//! This crate deliberately contains no policy, such as what to seal or when to delete. Retries are
//! left to the caller; jobs that scan a whole bucket can use [`object_store::RetryingStore`].
//! Everything is stored encrypted except the owner files, which hold no secret.

pub mod archive_object;
pub mod chunk;
mod cluster_id;
pub mod clusters;
mod encrypted_object;
mod fetcher;
mod file_url;
mod frame;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod index_page;
mod key_digester;
pub mod key_object;
pub mod keys;
mod name_keys;
pub mod object_names;
pub mod object_store;
pub mod owner_file;
pub mod probe;
#[cfg(feature = "testing")]
pub mod reencrypt;
pub mod snapshot_object;
#[cfg(test)]
mod test_server;
mod transport;

pub use chunk::{Chunk, ChunkReader, DamagedError, EncryptedChunk};
pub use cluster_id::{ClusterId, ParseClusterIdError};
pub use fetcher::{Body, Fetcher, HttpSettings};
pub use key_digester::KeyDigester;
pub use keys::{Keks, StreamKey};
pub use name_keys::NameKeys;
pub use object_names::ObjectNames;
#[cfg(feature = "testing")]
pub use object_store::MemoryStore;
pub use object_store::{DirectoryStore, ObjectKey, ObjectStore};
pub use transport::TrustError;
