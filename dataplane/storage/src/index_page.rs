//! An index page stores the references to a range of a stream's chunks, so that the Writer need not
//! keep them in memory.
//!
//! A page never changes, and the log pins its hash. It is encrypted under the stream key, so a key
//! rotation rewrites no page, and the deletion of the stream erases it.

use bytes::Bytes;
use prost::Message as _;
use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::{ChunkRef, IndexPage, PageRef};
use pyramid_protocol::stored::decode;
use pyramid_runtime::Entropy;
use sha2::{Digest as _, Sha256};

use crate::{
    chunk::DamagedError,
    cluster_id::ClusterId,
    encrypted_object::{self, ObjectIdentity, ObjectKind},
    key_object::OpenError,
    keys::StreamKey,
    object_names::ObjectNames,
};

/// Encrypts consecutive `chunks`, and returns the object and its reference. Returns `None` if there
/// are no chunks, if they exceed 4 MiB, or if `stream_key` lacks the generation of the last one.
#[must_use]
pub fn encrypt(
    names: &ObjectNames,
    stream_id: StreamId,
    intent: u64,
    chunks: &[ChunkRef],
    stream_key: &StreamKey,
    entropy: &dyn Entropy,
) -> Option<(Bytes, PageRef)> {
    // A newer generation may not be in a key object yet.
    let keys = stream_key
        .at_generation(chunks.last()?.key_generation)?
        .index_keys();
    let content = IndexPage {
        chunks: chunks.to_vec(),
    }
    .encode_to_vec();
    let r = entropy.u64();
    let bytes = encrypted_object::encrypt(
        &identity(names.cluster_id(), stream_id, r),
        &content,
        &keys,
        entropy,
    )?;
    let size = u32::try_from(bytes.len()).ok()?;
    let sha256 = Sha256::digest(&bytes).to_vec().into();
    let page = PageRef {
        intent,
        r,
        size,
        sha256,
        // This lets the reference show which feature level the content of the page needs.
        long_suffix: names.uses_long_suffix() || chunks.iter().any(|it| it.long_suffix),
        ..PageRef::default()
    }
    .with_chunks(chunks)?;
    Some((bytes, page))
}

/// Returns the chunks of `page` that are not trimmed. `bytes` is its whole object.
///
/// # Errors
///
/// Fails if the object is not the one that the reference describes, or is from a newer version.
pub fn open(
    names: &ObjectNames,
    stream_id: StreamId,
    page: &PageRef,
    stream_key: &StreamKey,
    bytes: &[u8],
) -> Result<Vec<ChunkRef>, OpenError> {
    let object = names.page_of(stream_id, page);
    let damaged = || {
        OpenError::Damaged(DamagedError {
            object: object.to_string(),
        })
    };
    if Sha256::digest(bytes).as_slice() != page.sha256 {
        return Err(damaged());
    }
    let identity = identity(names.cluster_id(), stream_id, page.r);
    let content = match encrypted_object::open(&identity, bytes, &stream_key.index_keys()) {
        Ok(content) => content,
        // The hash in the reference has authenticated it.
        Err(encrypted_object::OpenError::Unsupported) => {
            return Err(OpenError::Unsupported {
                object: object.to_string(),
                is_authentic: true,
            });
        }
        Err(_) => return Err(damaged()),
    };
    let IndexPage { mut chunks } =
        decode(&content).map_err(|error| OpenError::of_content(object.as_str(), &error))?;
    chunks.retain(|chunk| chunk.base_offset >= page.base_offset);
    if page.with_chunks(&chunks).as_ref() == Some(page) {
        Ok(chunks)
    } else {
        Err(damaged())
    }
}

fn identity(cluster_id: ClusterId, stream_id: StreamId, r: u64) -> ObjectIdentity {
    ObjectIdentity {
        kind: ObjectKind::IndexPage,
        cluster_id,
        ident: [stream_id.get(), r],
    }
}

#[cfg(test)]
mod tests {
    use pyramid_runtime::SeededEntropy;

    use super::*;

    #[test]
    fn page_opens_only_as_what_the_log_describes() {
        let entropy = SeededEntropy::new(1);
        let id = StreamId::new(7).unwrap();
        let names = ObjectNames::new("", ClusterId::new([1; 16])).unwrap();
        let key = StreamKey::random(&entropy);
        let chunk = |base_offset| ChunkRef {
            base_offset,
            next_offset: base_offset + 1,
            key_generation: 1,
            ..ChunkRef::default()
        };
        let chunks = [5, 6, 7].map(chunk);
        let rotated = key.clone().rotate(&entropy).unwrap();
        let encrypt = |chunks| encrypt(&names, id, 9, chunks, &rotated, &entropy);
        let (bytes, page) = encrypt(&chunks).unwrap();
        let name = names.parse_page(&names.page_of(id, &page)).unwrap();
        assert_eq!(
            (name.last_offset.get(), name.intent, name.r),
            (7, 9, page.r)
        );
        for key in [&key, &rotated] {
            assert_eq!(open(&names, id, &page, key, &bytes).unwrap(), chunks);
        }
        let trimmed = page.with_chunks(&chunks[1..]).unwrap();
        assert_eq!(
            open(&names, id, &trimmed, &key, &bytes).unwrap(),
            chunks[1..]
        );

        let (other, _) = encrypt(&chunks).unwrap();
        assert!(open(&names, id, &page, &key, &other).is_err());
        assert!(open(&names, id, &page, &key, &bytes[1..]).is_err());
        assert!(open(&names, id, &page, &StreamKey::random(&entropy), &bytes).is_err());
        assert!(open(&names, StreamId::new(8).unwrap(), &page, &key, &bytes).is_err());
        assert!(
            open(
                &names,
                id,
                &PageRef {
                    chunk_count: 2,
                    ..page
                },
                &key,
                &bytes
            )
            .is_err()
        );
        assert_eq!(encrypt(&[]), None);
    }
}
