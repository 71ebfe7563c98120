//! A snapshot object stores an image of the Writer's whole state, encrypted under a KEK.
//!
//! A recovery starts from the newest one and applies the archive. The Writer defines the content of
//! the image.

use bytes::Bytes;
use pyramid_runtime::Entropy;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::{
    cluster_id::ClusterId,
    encrypted_object::{self, EncryptedObject, ObjectIdentity, ObjectKind},
    key_object::OpenError,
    keys::Keks,
};

/// Identifies the last log entry that a snapshot includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotId {
    pub index: u64,
    pub term: u64,
}

/// Encrypts a state image. Returns `None` if the image is empty or larger than 4 GiB.
#[must_use]
pub fn encrypt(
    cluster_id: ClusterId,
    id: SnapshotId,
    image: &[u8],
    keks: &Keks,
    entropy: &dyn Entropy,
) -> Option<Bytes> {
    encrypted_object::encrypt(&identity(cluster_id, id), image, keks, entropy)
}

/// Works like [`encrypt`] on an image of `len` bytes that is not in memory. `read` fills a buffer
/// with its next bytes.
#[must_use]
pub fn encrypt_from(
    cluster_id: ClusterId,
    id: SnapshotId,
    len: usize,
    read: impl FnMut(&mut [u8]),
    keks: &Keks,
    entropy: &dyn Entropy,
) -> Option<Bytes> {
    encrypted_object::encrypt_from(&identity(cluster_id, id), len, read, keks, entropy)
}

/// Opens the snapshot `id`. `object` is its object key, for error messages.
///
/// # Errors
///
/// Fails if the KEK is missing or wrong, or if the object is damaged or belongs to another log
/// entry or cluster.
pub fn open(
    object: &str,
    bytes: &[u8],
    cluster_id: ClusterId,
    id: SnapshotId,
    keks: &Keks,
) -> Result<Zeroizing<Vec<u8>>, OpenError> {
    encrypted_object::open(&identity(cluster_id, id), bytes, keks)
        .map_err(|error| OpenError::of(object, error))
}

/// Returns the SHA-256 of what [`open`] would return, with one frame in memory at a time.
///
/// # Errors
///
/// Fails like [`open`].
pub fn image_sha256(
    object: &str,
    bytes: &[u8],
    cluster_id: ClusterId,
    id: SnapshotId,
    keks: &Keks,
) -> Result<[u8; 32], OpenError> {
    let mut hash = Sha256::new();
    EncryptedObject::open(&identity(cluster_id, id), bytes, keks)
        .and_then(|encrypted| encrypted.for_each_frame(bytes, |frame| hash.update(frame)))
        .map_err(|error| OpenError::of(object, error))?;
    Ok(hash.finalize().into())
}

fn identity(cluster_id: ClusterId, id: SnapshotId) -> ObjectIdentity {
    ObjectIdentity {
        kind: ObjectKind::Snapshot,
        cluster_id,
        ident: [id.index, id.term],
    }
}

#[cfg(test)]
mod tests {
    use pyramid_runtime::SystemEntropy;

    use super::*;

    #[test]
    fn snapshot_is_bound_to_cluster_and_log_entry() {
        let keks = Keks::parse(&Keks::generate("kek-1", &SystemEntropy)).unwrap();
        let cluster_id = ClusterId::new([1; 16]);
        let id = SnapshotId { index: 7, term: 2 };
        let image = vec![9; 600_000];
        let bytes = encrypt(cluster_id, id, &image, &keks, &SystemEntropy).unwrap();
        let opened = |cluster_id, id, bytes: &[u8]| {
            open("s/1", bytes, cluster_id, id, &keks).map(|image| image.to_vec())
        };
        assert_eq!(opened(cluster_id, id, &bytes), Ok(image.clone()));
        let fill = |frame: &mut [u8]| frame.fill(9);
        let streamed =
            encrypt_from(cluster_id, id, image.len(), fill, &keks, &SystemEntropy).unwrap();
        let sha256 = image_sha256("s/1", &streamed, cluster_id, id, &keks);
        assert_eq!(sha256, Ok(Sha256::digest(&image).into()));
        let damaged = |result| matches!(result, Err(OpenError::Damaged(_)));
        assert!(damaged(opened(ClusterId::new([2; 16]), id, &bytes)));
        assert!(damaged(opened(
            cluster_id,
            SnapshotId { index: 8, ..id },
            &bytes
        )));
        assert!(damaged(opened(cluster_id, id, &bytes[..bytes.len() - 1])));
        assert_eq!(encrypt(cluster_id, id, &[], &keks, &SystemEntropy), None);
    }
}
