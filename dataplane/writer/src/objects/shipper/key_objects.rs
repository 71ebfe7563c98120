//! Stores the key objects of streams, and stores one again that the object store has lost.
//!
//! The Writer itself needs no key object, because State has the keys of all streams. A recovery from the
//! bucket does: without a key object that opens, the chunks of its stream are lost. So each one is read
//! back after it was written, and no other one is deleted before [`ensure`] has found it intact.

use bytes::Bytes;
use pyramid_protocol::Entropy;
use pyramid_storage::key_object::{KEY_OBJECT_BYTES_MAX, KeyObject};
use pyramid_storage::keys::UnwrapError;
use pyramid_storage::object_store::{self, Condition, Object};
use pyramid_storage::{Damaged, Keks, ObjectKey, StreamKey};

use crate::objects::chunks::Chunks;
use crate::state::Stream;

/// Why a key object was not stored, or could not be checked. Callers retry.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("open the stream's key")]
    Key(#[source] UnwrapError),
    #[error("store a key object")]
    Store(#[source] object_store::Error),
    #[error("read a key object back")]
    Damaged(#[source] Damaged),
}

/// Stores the key of a stream under a name that was never used. Returns the `r` of that name.
pub(super) async fn store(
    chunks: &Chunks,
    entropy: &dyn Entropy,
    stream: &Stream,
    key: StreamKey,
    keks: &Keks,
) -> Result<u64, Error> {
    let r = entropy.u64();
    let name = chunks.names.key_object(stream.id, r);
    put(chunks, &name, seal(chunks, entropy, stream, key, keks), Condition::Absent).await?;
    Ok(r)
}

/// Ensures that the key object `r` of a stream is in the object store and opens. Returns whether it had to
/// be stored again.
pub(super) async fn ensure(
    chunks: &Chunks,
    entropy: &dyn Entropy,
    stream: &Stream,
    r: u64,
) -> Result<bool, Error> {
    let name = chunks.names.key_object(stream.id, r);
    let (keks, cluster_id) = (chunks.keks.now(), chunks.names.cluster_id());
    let condition = match read(chunks, &name).await {
        Ok(found) => {
            let opened = KeyObject::open(name.as_str(), &found.bytes, cluster_id, stream.id, &keks);
            if opened.is_ok() {
                return Ok(false);
            }
            // A bit may have changed on the way from the store; then the object itself is intact.
            let again = read(chunks, &name).await.map_err(Error::Store)?;
            if again.bytes != found.bytes {
                return Err(damaged(&name));
            }
            again.version.map_or(Condition::None, Condition::Unchanged)
        }
        Err(object_store::Error::NotFound { .. }) => Condition::Absent,
        Err(error) => return Err(Error::Store(error)),
    };
    let key = keks.unwrap(&stream.wrapped_key).map_err(Error::Key)?;
    put(chunks, &name, seal(chunks, entropy, stream, key, &keks), condition).await?;
    Ok(true)
}

fn seal(
    chunks: &Chunks,
    entropy: &dyn Entropy,
    stream: &Stream,
    key: StreamKey,
    keks: &Keks,
) -> Bytes {
    let name = stream.name.to_string();
    let object = KeyObject { stream_id: stream.id, name, key, settings: Some(stream.settings) };
    object.seal(chunks.names.cluster_id(), keks, entropy)
}

async fn put(
    chunks: &Chunks,
    name: &ObjectKey,
    bytes: Bytes,
    condition: Condition,
) -> Result<(), Error> {
    chunks.store.put(name, bytes.clone(), condition).await.map_err(Error::Store)?;
    let stored = read(chunks, name).await.map_err(Error::Store)?;
    if stored.bytes == bytes { Ok(()) } else { Err(damaged(name)) }
}

async fn read(chunks: &Chunks, name: &ObjectKey) -> Result<Object, object_store::Error> {
    // One byte more than the longest key object, so that a longer one is noticed.
    chunks.store.get(name, 0..KEY_OBJECT_BYTES_MAX + 1).await
}

fn damaged(name: &ObjectKey) -> Error {
    Error::Damaged(Damaged { object: name.to_string() })
}
