//! Key objects: a stream's key, name and settings, sealed under a KEK.
//!
//! With the key file and these objects the bucket alone gives back every shipped record. One is
//! stored before the first chunk of its stream; deleting all of a stream's erases the stream.

use bytes::Bytes;
use prost::Message;
use pyramid_protocol::{
    Entropy, StreamId,
    pb::{stored::v1 as stored, v1 as pb},
};
use zeroize::{Zeroize, Zeroizing};

use crate::{
    chunk::Damaged,
    cluster_id::ClusterId,
    keys::{Keks, StreamKey},
    sealed_object::{self, Kind, Name},
};

/// Longest key object. Unit: bytes. Ask the store for one more, so that a longer one is noticed.
pub const KEY_OBJECT_BYTES_MAX: u64 = 128 << 10;

/// What a key object holds.
#[derive(Clone, Debug)]
pub struct KeyObject {
    /// Whose key.
    pub stream_id: StreamId,
    /// The stream's name, for recovery.
    pub name: String,
    /// Wraps the stream's chunk keys.
    pub key: StreamKey,
    /// The stream's settings, for recovery.
    pub settings: Option<pb::StreamSettings>,
}

/// Why a key object does not open.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The key file lacks a key: add it.
    #[error("the key file has no key {kek_id:?}, which {object} was sealed with; add it")]
    UnknownKek {
        /// The object's key.
        object: String,
        /// What its header names.
        kek_id: String,
    },
    /// The key file holds another key under this id: restore the right key file. That part of the
    /// object is not authenticated yet, so it may also be damage.
    #[error(
        "the key {kek_id:?} of the key file does not open {object}; restore the key file that \
         sealed it, or the object, if other objects open under this key"
    )]
    WrongKek {
        /// The object's key.
        object: String,
        /// What its header names.
        kek_id: String,
    },
    /// It is not what was stored, or belongs to another stream or cluster. If the stream has
    /// several key objects, try the others.
    #[error(transparent)]
    Damaged(#[from] Damaged),
}

impl OpenError {
    /// Says which object it was.
    pub(crate) fn of(object: &str, error: sealed_object::OpenError) -> Self {
        let object = object.to_owned();
        match error {
            sealed_object::OpenError::UnknownKek { kek_id } => Self::UnknownKek { object, kek_id },
            sealed_object::OpenError::WrongKek { kek_id } => Self::WrongKek { object, kek_id },
            sealed_object::OpenError::Damaged => Self::Damaged(Damaged { object }),
        }
    }
}

impl KeyObject {
    /// The bytes of the object.
    ///
    /// # Panics
    ///
    /// If name and settings have more than 60 KiB; names have at most 512 bytes.
    #[must_use]
    pub fn seal(&self, cluster_id: ClusterId, keks: &Keks, entropy: &dyn Entropy) -> Bytes {
        let mut message = stored::StreamKey {
            stream_id: self.stream_id.get(),
            name: self.name.clone(),
            key: Bytes::copy_from_slice(self.key.as_bytes()),
            settings: self.settings,
        };
        let content = Zeroizing::new(message.encode_to_vec());
        wipe(&mut message.key);
        sealed_object::seal(&name(cluster_id, self.stream_id), &content, keks, entropy)
            .expect("a name and a key are below the limit of a key object")
    }

    /// Opens the key object of `stream_id` whose key in the store is `object`.
    ///
    /// # Errors
    ///
    /// It does not open, or is another stream's.
    pub fn open(
        object: &str,
        bytes: &[u8],
        cluster_id: ClusterId,
        stream_id: StreamId,
        keks: &Keks,
    ) -> Result<Self, OpenError> {
        let damaged = || Damaged { object: object.to_owned() };
        let content = sealed_object::open(&name(cluster_id, stream_id), bytes, keks);
        let content = content.map_err(|error| OpenError::of(object, error))?;
        // From a slice, so that the message has a copy of the key which can be wiped.
        let message = stored::StreamKey::decode(content.as_slice()).map_err(|_| damaged())?;
        let stored::StreamKey { stream_id: found, name, key: mut bytes, settings } = message;
        let key = StreamKey::from_slice(&bytes).ok_or_else(damaged);
        wipe(&mut bytes);
        if found != stream_id.get() {
            return Err(damaged().into());
        }
        Ok(Self { stream_id, name, key: key?, settings })
    }
}

/// Which KEK has sealed the key object with these bytes. It is authentic only if they open. `None`: they are
/// no key object.
#[must_use]
pub fn sealing_kek_id(bytes: &[u8]) -> Option<String> {
    sealed_object::claims(bytes).map(|(_, kek_id)| kek_id)
}

fn name(cluster_id: ClusterId, stream_id: StreamId) -> Name {
    Name { kind: Kind::StreamKey, cluster_id, ident: [stream_id.get(), 0] }
}

/// Wipes bytes that nobody else holds.
fn wipe(bytes: &mut Bytes) {
    match std::mem::take(bytes).try_into_mut() {
        Ok(mut own) => own.as_mut().zeroize(),
        // Somebody shares them: only a change of the code above could do that.
        Err(shared) => debug_assert!(shared.is_empty(), "a key is shared and cannot be wiped"),
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::SeededEntropy;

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
            settings: Some(pb::StreamSettings {
                chunk_bytes: 5,
                chunk_age_ms: 6,
                ..Default::default()
            }),
        }
    }

    fn sealed(id: u64) -> Bytes {
        key_object(id).seal(CLUSTER, &keks(1), &SeededEntropy::new(2))
    }

    fn open(bytes: &[u8], id: u64, keks: &Keks) -> Result<KeyObject, OpenError> {
        KeyObject::open("k/1.pyk", bytes, CLUSTER, stream_id(id), keks)
    }

    fn damaged() -> OpenError {
        OpenError::Damaged(Damaged { object: "k/1.pyk".to_owned() })
    }

    #[test]
    fn a_key_object_gives_back_key_name_and_settings() {
        let opened = open(&sealed(7), 7, &keks(1)).unwrap();
        let expected = key_object(7);
        assert_eq!(opened.key.as_bytes(), expected.key.as_bytes());
        assert_eq!(
            (opened.stream_id, opened.name, opened.settings),
            (expected.stream_id, expected.name, expected.settings)
        );
        assert_eq!(sealing_kek_id(&sealed(7)).as_deref(), Some("k1"));
    }

    #[test]
    fn the_longest_key_object_is_within_its_limit() {
        let longest = KeyObject { name: "n".repeat(60 << 10), ..key_object(7) };
        let bytes = longest.seal(CLUSTER, &keks(1), &SeededEntropy::new(2));
        assert!(u64::try_from(bytes.len()).unwrap() <= KEY_OBJECT_BYTES_MAX);
    }

    /// I6.
    #[test]
    fn a_key_object_of_another_stream_or_key_file_is_refused() {
        assert_eq!(open(&sealed(7), 8, &keks(1)).unwrap_err(), damaged());
        let wrong = OpenError::WrongKek { object: "k/1.pyk".to_owned(), kek_id: "k1".to_owned() };
        assert_eq!(open(&sealed(7), 7, &keks(2)).unwrap_err(), wrong);
        let other = Keks::parse(&Keks::generate("k2", &SeededEntropy::new(1))).unwrap();
        let unknown =
            OpenError::UnknownKek { object: "k/1.pyk".to_owned(), kek_id: "k1".to_owned() };
        assert_eq!(open(&sealed(7), 7, &other).unwrap_err(), unknown);
    }

    /// I1, I2.
    #[test]
    fn each_flipped_bit_and_each_cut_is_noticed() {
        let (object, keks) = (sealed(7), keks(1));
        for bit in 0..object.len() * 8 {
            let mut changed = object.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(open(&changed, 7, &keks).is_err(), "bit {bit}");
        }
        for len in 0..object.len() {
            assert_eq!(open(&object[..len], 7, &keks).unwrap_err(), damaged(), "cut to {len}");
        }
    }

    /// I6: each wrong key has an error of its own that says what to do, and the right one opens.
    #[test]
    fn each_wrong_kek_says_what_to_do() {
        let line = |id: &str, seed| {
            let file = Keks::generate(id, &SeededEntropy::new(seed));
            file.lines().last().unwrap().to_owned()
        };
        let file = |lines: &[String]| Keks::parse(&lines.join("\n")).unwrap();
        let message =
            |id, lines: &[String]| open(&sealed(7), id, &file(lines)).unwrap_err().to_string();
        let (right, other, newer) = (line("k1", 1), line("k1", 5), line("k2", 5));
        // Also behind a newer key: all keys of the file unwrap.
        for lines in [&[right.clone()][..], &[right.clone(), newer.clone()]] {
            assert!(open(&sealed(7), 7, &file(lines)).is_ok());
        }
        assert_eq!(
            message(7, &[other]),
            "the key \"k1\" of the key file does not open k/1.pyk; restore the key file that sealed \
             it, or the object, if other objects open under this key"
        );
        // The old key was taken out of the file too early.
        assert_eq!(
            message(7, &[newer]),
            "the key file has no key \"k1\", which k/1.pyk was sealed with; add it"
        );
        // The right key, and the key object of another stream.
        assert_eq!(
            message(8, &[right]),
            "k/1.pyk is damaged: it is not what was stored, and nothing of it is used"
        );
    }
}
