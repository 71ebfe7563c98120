//! Stores the key objects of streams, and restores those that the object store has lost.
//!
//! The Writer itself needs no key objects, because State holds all stream keys. A recovery
//! that has lost the snapshots or the archive does. So each key object is
//! read back after it is written, and older ones are deleted only after [`verify`] has found the
//! current one intact.

use bytes::Bytes;
use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::StreamKeyStored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_runtime::Entropy;
use pyramid_state::Stream;
use pyramid_storage::key_object::{KEY_OBJECT_BYTES_MAX, KeyObject, OpenError, Origin};
use pyramid_storage::object_store::{self, Condition, Object};
use pyramid_storage::{DamagedError, ObjectKey};

use crate::objects::context::error::{Error, within_timeout};
use crate::objects::ownership::BucketParts;
use crate::objects::store::ChunkStore;

/// Stores a new key object. Returns the command that records it.
pub(crate) async fn store(parts: &BucketParts, stream: &Stream) -> Result<Command, Error> {
    let r = parts.entropy.u64();
    let epoch = parts.view.read(|state, _| state.epoch());
    put(
        &parts.chunks,
        &*parts.entropy,
        epoch,
        stream,
        r,
        Condition::Absent,
    )
    .await?;
    let stream_id = stream.id.get();
    let key_generation = stream.key_generation();
    Ok(Command::StreamKeyStored(StreamKeyStored {
        stream_id,
        r,
        key_generation,
    }))
}

/// Checks that the key object `r` of a stream exists and is readable. If not, returns the condition
/// under which to [`put`] it again. An object of a newer version is an error.
pub(crate) async fn verify(
    chunks: &ChunkStore,
    stream_id: StreamId,
    r: u64,
) -> Result<Option<Condition>, Error> {
    let name = chunks.names.key_object(stream_id, r);
    let keks = chunks.keks.loaded();
    let cluster_id = chunks.names.cluster_id();
    match read(chunks, &name).await {
        Ok(found) => {
            match KeyObject::open(name.as_str(), &found.bytes, cluster_id, stream_id, &keks) {
                Ok(_) => return Ok(None),
                Err(OpenError::Unsupported { .. }) => {
                    return Err(Error::Unsupported { key: name.clone() });
                }
                Err(_) => {}
            }
            // If a bit was flipped in transit, the stored object is intact.
            let again = read(chunks, &name).await.map_err(Error::Store)?;
            if again.bytes != found.bytes {
                return Err(damaged_error(&name));
            }
            Ok(Some(
                again.version.map_or(Condition::None, Condition::Unchanged),
            ))
        }
        Err(object_store::Error::NotFound { .. }) => Ok(Some(Condition::Absent)),
        Err(error) => Err(Error::Store(error)),
    }
}

/// Stores the key object `r` of a stream, and reads it back.
pub(crate) async fn put(
    chunks: &ChunkStore,
    entropy: &dyn Entropy,
    epoch: u64,
    stream: &Stream,
    r: u64,
    condition: Condition,
) -> Result<(), Error> {
    let bytes = encrypt(chunks, entropy, epoch, stream)?;
    let name = chunks.names.key_object(stream.id, r);
    let stored = async {
        chunks.store.put(&name, bytes.clone(), condition).await?;
        read(chunks, &name).await
    };
    let stored = within_timeout(0, stored).await?.map_err(Error::Store)?;
    if stored.bytes == bytes {
        Ok(())
    } else {
        Err(damaged_error(&name))
    }
}

/// Uses the KEK that wraps the stream key, even if a newer one is active. A rebuild from chunks then
/// knows that the key still needs its rotation.
fn encrypt(
    chunks: &ChunkStore,
    entropy: &dyn Entropy,
    stored_epoch: u64,
    stream: &Stream,
) -> Result<Bytes, Error> {
    let Stream {
        id,
        created_epoch,
        created_index,
        ..
    } = *stream;
    let keks = chunks.keks.loaded().with_newest(&stream.wrapped_key.kek_id);
    let object = KeyObject {
        stream_id: id,
        name: stream.name.to_string(),
        key: keks.unwrap(&stream.wrapped_key).map_err(Error::Key)?,
        settings: Some(stream.settings),
        origin: Origin {
            created_epoch,
            created_index,
            stored_epoch,
        },
    };
    Ok(object.encrypt(chunks.names.cluster_id(), &keks, entropy))
}

async fn read(chunks: &ChunkStore, name: &ObjectKey) -> Result<Object, object_store::Error> {
    // Read one byte more than the maximum length to detect an oversized object.
    chunks.store.get(name, 0..KEY_OBJECT_BYTES_MAX + 1).await
}

fn damaged_error(name: &ObjectKey) -> Error {
    Error::Damaged(DamagedError {
        object: name.to_string(),
    })
}
