//! A key object stores a stream's key, name and settings, encrypted under a KEK.
//!
//! The key file and the bucket are therefore enough to restore every shipped record. A key object
//! is stored before the first chunk of each key generation, and holds all generations so far.
//! Deleting all key objects of a stream makes its chunks unreadable.

use bytes::Bytes;
use prost::Message;
use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::stored::{DecodeError, decode};
use pyramid_runtime::Entropy;
use zeroize::{Zeroize, Zeroizing};

use crate::{
    chunk::DamagedError,
    cluster_id::ClusterId,
    encrypted_object::{self, ObjectIdentity, ObjectKind},
    keys::{Keks, StreamKey},
};

/// The maximum size of a key object in bytes. Request one extra byte to detect an oversized object.
pub const KEY_OBJECT_BYTES_MAX: u64 = 128 << 10;

/// The length of the header of every encrypted object, in bytes.
pub const HEADER_BYTES: u64 = encrypted_object::HEADER_LEN as u64;

/// The content of a key object.
#[derive(Clone, Debug)]
pub struct KeyObject {
    pub stream_id: StreamId,
    /// The stream's name, for recovery.
    pub name: String,
    /// The stream key, which wraps the stream's chunk keys.
    pub key: StreamKey,
    /// The stream's settings, for recovery.
    pub settings: Option<stored::StreamSettings>,
    pub origin: Origin,
}

/// Where a key object comes from. A recovery needs it to distinguish the leftovers of a fenced
/// Writer from newer streams and keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The epoch in which the stream was created.
    pub created_epoch: u64,
    /// The log index of the entry that created the stream.
    pub created_index: u64,
    /// The epoch in which the key object was stored.
    pub stored_epoch: u64,
}

/// An error from opening an encrypted object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The required KEK must be added to the key file.
    #[error(
        "{object} was encrypted with key {kek_id:?}, which is missing; add that key to the key file"
    )]
    UnknownKek { object: String, kek_id: String },
    /// The key file has a different key under this id, so the correct file must be restored. The
    /// header is not yet authenticated at this point, so the object may also be damaged.
    #[error(
        "key {kek_id:?} in the key file cannot decrypt {object}; restore the original key file, \
         or restore the object if this key decrypts other objects"
    )]
    WrongKek { object: String, kek_id: String },
    /// The object is corrupt, or belongs to another stream or cluster. If the stream has other key
    /// objects, the caller should try them.
    #[error(transparent)]
    Damaged(#[from] DamagedError),
    /// The object has an unknown version, codec, cipher or field. It must not be replaced, skipped or
    /// deleted.
    #[error("{object} was written by a newer version; upgrade to that version")]
    Unsupported {
        object: String,
        /// Whether the object was authenticated. If not, it may also be damaged.
        is_authentic: bool,
    },
}

impl OpenError {
    /// Converts the error from decoding the authentic content of `object`.
    pub(crate) fn of_content(object: &str, error: &DecodeError) -> Self {
        let object = object.to_owned();
        match error {
            DecodeError::Malformed(_) => Self::Damaged(DamagedError { object }),
            DecodeError::Unknown => Self::Unsupported {
                object,
                is_authentic: true,
            },
        }
    }

    /// Adds the object key to the error.
    pub(crate) fn of(object: &str, error: encrypted_object::OpenError) -> Self {
        let object = object.to_owned();
        match error {
            encrypted_object::OpenError::UnknownKek { kek_id } => {
                Self::UnknownKek { object, kek_id }
            }
            encrypted_object::OpenError::WrongKek { kek_id } => Self::WrongKek { object, kek_id },
            encrypted_object::OpenError::Unsupported => Self::Unsupported {
                object,
                is_authentic: false,
            },
            encrypted_object::OpenError::Damaged => Self::Damaged(DamagedError { object }),
        }
    }
}

impl KeyObject {
    /// Encrypts the key object under the newest KEK.
    ///
    /// # Panics
    ///
    /// Panics if the name and settings exceed 30 KiB. Valid names have at most 512 bytes.
    #[must_use]
    pub fn encrypt(&self, cluster_id: ClusterId, keks: &Keks, entropy: &dyn Entropy) -> Bytes {
        let Origin {
            created_epoch,
            created_index,
            stored_epoch,
        } = self.origin;
        let mut message = stored::StreamKey {
            stream_id: self.stream_id.get(),
            name: self.name.clone(),
            key: Bytes::copy_from_slice(&self.key.to_bytes()),
            settings: self.settings,
            created_epoch,
            created_index,
            stored_epoch,
        };
        let content = Zeroizing::new(message.encode_to_vec());
        wipe(&mut message.key);
        encrypted_object::encrypt(&name(cluster_id, self.stream_id), &content, keks, entropy)
            .expect("a stream name and key fit in a key object")
    }

    /// Opens a key object of `stream_id`. `object` is its object key, for error messages.
    ///
    /// # Errors
    ///
    /// Fails if the KEK is missing or wrong, or if the object is damaged, belongs to another stream
    /// or is from a newer version.
    pub fn open(
        object: &str,
        bytes: &[u8],
        cluster_id: ClusterId,
        stream_id: StreamId,
        keks: &Keks,
    ) -> Result<Self, OpenError> {
        let damaged = || DamagedError {
            object: object.to_owned(),
        };
        let content = encrypted_object::open(&name(cluster_id, stream_id), bytes, keks);
        let content = content.map_err(|error| OpenError::of(object, error))?;
        // The message has its own copy of the key, which can be wiped.
        let message: stored::StreamKey =
            decode(&content).map_err(|error| OpenError::of_content(object, &error))?;
        let stored::StreamKey {
            stream_id: found,
            name,
            key: mut bytes,
            settings,
            ..
        } = message;
        let stored::StreamKey {
            created_epoch,
            created_index,
            stored_epoch,
            ..
        } = message;
        let origin = Origin {
            created_epoch,
            created_index,
            stored_epoch,
        };
        let key = StreamKey::from_slice(&bytes).ok_or_else(damaged);
        wipe(&mut bytes);
        if found != stream_id.get() {
            return Err(damaged().into());
        }
        Ok(Self {
            stream_id,
            name,
            key: key?,
            settings,
            origin,
        })
    }
}

/// Returns the id of the KEK that encrypted a key object, or `None` if the header is invalid. The
/// id is unauthenticated until the object has been opened.
#[must_use]
pub fn peek_kek_id(bytes: &[u8]) -> Option<String> {
    encrypted_object::peek_header(bytes).map(|(_, kek_id)| kek_id)
}

/// Returns the error for an encrypted object whose header asks for a KEK that `keks` lacks.
#[must_use]
pub fn peek_key_error(object: &str, header: &[u8], keks: &Keks) -> Option<OpenError> {
    encrypted_object::peek_key_error(header, keks).map(|error| OpenError::of(object, error))
}

fn name(cluster_id: ClusterId, stream_id: StreamId) -> ObjectIdentity {
    ObjectIdentity {
        kind: ObjectKind::StreamKey,
        cluster_id,
        ident: [stream_id.get(), 0],
    }
}

/// Zeroes a buffer that is not shared.
fn wipe(bytes: &mut Bytes) {
    match std::mem::take(bytes).try_into_mut() {
        Ok(mut own) => own.as_mut().zeroize(),
        // The callers in this module never share the buffer.
        Err(shared) => debug_assert!(shared.is_empty(), "a key is shared and cannot be wiped"),
    }
}

#[cfg(test)]
mod tests {
    use pyramid_runtime::SeededEntropy;

    use super::*;

    const CLUSTER: ClusterId = ClusterId::new([0xc1; 16]);

    fn stream_id(id: u64) -> StreamId {
        StreamId::new(id).unwrap()
    }

    fn keks(seed: u64) -> Keks {
        Keks::parse(&Keks::generate("k1", &SeededEntropy::new(seed))).unwrap()
    }

    fn key_object(id: u64) -> KeyObject {
        KeyObject {
            stream_id: stream_id(id),
            name: "orders/eu".to_owned(),
            key: StreamKey::random(&SeededEntropy::new(id)),
            settings: Some(stored::StreamSettings {
                chunk_bytes: 5,
                chunk_age_ms: 6,
                ..Default::default()
            }),
            origin: Origin {
                created_epoch: 1,
                created_index: 2,
                stored_epoch: 3,
            },
        }
    }

    fn encrypted_key_object(id: u64) -> Bytes {
        key_object(id).encrypt(CLUSTER, &keks(1), &SeededEntropy::new(2))
    }

    fn open(bytes: &[u8], id: u64, keks: &Keks) -> Result<KeyObject, OpenError> {
        KeyObject::open("k/1.pyk", bytes, CLUSTER, stream_id(id), keks)
    }

    fn damaged() -> OpenError {
        OpenError::Damaged(DamagedError {
            object: "k/1.pyk".to_owned(),
        })
    }

    #[test]
    fn key_object_round_trips() {
        let opened = open(&encrypted_key_object(7), 7, &keks(1)).unwrap();
        let expected = key_object(7);
        assert_eq!((opened.key, opened.origin), (expected.key, expected.origin));
        assert_eq!(
            (opened.stream_id, opened.name, opened.settings),
            (expected.stream_id, expected.name, expected.settings)
        );
        assert_eq!(peek_kek_id(&encrypted_key_object(7)).as_deref(), Some("k1"));
    }

    #[test]
    fn largest_key_object_is_within_the_limit() {
        let mut keys = vec![0; crate::keys::KEY_GENERATIONS_MAX * 32];
        SeededEntropy::new(1).fill(&mut keys);
        let key = StreamKey::from_slice(&keys).unwrap();
        let longest = KeyObject {
            name: "n".repeat(30 << 10),
            key,
            ..key_object(7)
        };
        let bytes = longest.encrypt(CLUSTER, &keks(1), &SeededEntropy::new(2));
        assert!(u64::try_from(bytes.len()).unwrap() <= KEY_OBJECT_BYTES_MAX);
    }

    /// This test covers invariants I1 and I2 of `docs/internals/security.md`.
    #[test]
    fn flipped_bits_and_truncation_are_detected() {
        let object = encrypted_key_object(7);
        let keks = keks(1);
        for bit in 0..object.len() * 8 {
            let mut changed = object.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(open(&changed, 7, &keks).is_err(), "bit {bit}");
        }
        for len in 0..object.len() {
            assert_eq!(
                open(&object[..len], 7, &keks).unwrap_err(),
                damaged(),
                "cut to {len}"
            );
        }
    }

    /// This test covers invariant I6 of `docs/internals/security.md`.
    #[test]
    fn each_kek_error_suggests_a_fix() {
        let line = |id: &str, seed| {
            let file = Keks::generate(id, &SeededEntropy::new(seed));
            file.lines().last().unwrap().to_owned()
        };
        let file = |lines: &[String]| Keks::parse(&lines.join("\n")).unwrap();
        let message = |id, lines: &[String]| {
            open(&encrypted_key_object(7), id, &file(lines))
                .unwrap_err()
                .to_string()
        };
        let right = line("k1", 1);
        let other = line("k1", 5);
        let newer = line("k2", 5);
        // An older key still unwraps after a newer one was added.
        for lines in [&[right.clone()][..], &[right.clone(), newer.clone()]] {
            assert!(open(&encrypted_key_object(7), 7, &file(lines)).is_ok());
        }
        assert_eq!(
            message(7, &[other]),
            "key \"k1\" in the key file cannot decrypt k/1.pyk; restore the original key file, \
             or restore the object if this key decrypts other objects"
        );
        // The old key was removed from the file too early.
        assert_eq!(
            message(7, &[newer]),
            "k/1.pyk was encrypted with key \"k1\", which is missing; add that key to the key file"
        );
        // The KEK is correct, but the key object belongs to another stream.
        assert_eq!(
            message(8, &[right]),
            "k/1.pyk is damaged: it failed verification, so its content is not used"
        );
    }
}
