//! Tells apart the snapshots and archive objects whose names no loaded key has signed.
//!
//! Such an object was planted, or its KEK is missing from the key file. Only the header hints at
//! which, and it can be forged too. So it may lead to a refusal that names the object, but never to
//! an epoch, a log position or a lasting fence.

use futures::future::try_join_all;
use pyramid_state::State;
use pyramid_storage::key_object::{self, HEADER_BYTES, OpenError};
use pyramid_storage::object_store::Error;

use super::log_listing::UnauthenticObject;
use crate::objects::store::ChunkStore;
use crate::objects::store::retry::get_confirmed;

/// The maximum number of concurrent reads.
const GETS_MAX: usize = 64;

/// Why the name of an object does not authenticate.
pub(crate) enum NameFailure {
    /// No Writer has stored it under this name.
    Planted,
    /// A Writer with another key file may have stored it.
    MissingKey(OpenError),
    /// A rotation has retired its key, or it was deleted since the listing.
    Obsolete,
}

/// Reads the headers of `objects`, and returns the results in their order.
pub(crate) async fn classify(
    chunks: &ChunkStore,
    state: &State,
    objects: &[UnauthenticObject],
) -> Result<Vec<NameFailure>, Error> {
    let mut failures = Vec::new();
    for batch in objects.chunks(GETS_MAX) {
        let mut reads = Vec::new();
        for object in batch {
            reads.push(classify_one(chunks, state, object));
        }
        failures.extend(try_join_all(reads).await?);
    }
    Ok(failures)
}

/// Returns the last of `objects` that may be genuine, and the key that it needs.
pub(crate) async fn find_missing_key(
    chunks: &ChunkStore,
    state: &State,
    objects: &[UnauthenticObject],
) -> Result<Option<(UnauthenticObject, OpenError)>, Error> {
    for batch in objects.rchunks(GETS_MAX) {
        let failures = classify(chunks, state, batch).await?;
        for (object, failure) in batch.iter().zip(failures).rev() {
            if let NameFailure::MissingKey(error) = failure {
                return Ok(Some((object.clone(), error)));
            }
        }
    }
    Ok(None)
}

async fn classify_one(
    chunks: &ChunkStore,
    state: &State,
    object: &UnauthenticObject,
) -> Result<NameFailure, Error> {
    if object.len < HEADER_BYTES {
        return Ok(NameFailure::Planted);
    }
    let Some(header) = get_confirmed(&*chunks.store, &object.key, HEADER_BYTES).await? else {
        return Ok(NameFailure::Obsolete);
    };
    let error =
        key_object::peek_key_error(object.key.as_str(), &header.bytes, &chunks.keks.loaded());
    Ok(match error {
        Some(OpenError::UnknownKek { kek_id, .. }) if state.is_kek_retired(&kek_id) => {
            NameFailure::Obsolete
        }
        Some(error) => NameFailure::MissingKey(error),
        None => NameFailure::Planted,
    })
}
