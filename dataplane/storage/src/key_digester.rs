//! [`KeyDigester`] hashes the keys of records, so that an erasure need not store them.

use pyramid_protocol::erasure::KeyDigest;

use crate::frame::Mac;
use crate::keys::StreamKey;

/// Computes the first 16 bytes of `BLAKE3(erasure key, record key)` for one stream.
#[derive(Clone, Debug)]
pub struct KeyDigester(Mac);

impl KeyDigester {
    /// Creates the digester of the stream with this key.
    #[must_use]
    pub fn new(stream_key: &StreamKey) -> Self {
        Self(Mac::new(stream_key.erasure_key().as_bytes()))
    }

    /// Returns the digest of a record's key.
    pub fn digest(&mut self, key: &[u8]) -> KeyDigest {
        self.0.update(key);
        let mut digest = KeyDigest::default();
        for (byte, hashed) in digest.iter_mut().zip(self.0.finish()) {
            *byte = hashed;
        }
        digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_depends_on_the_stream_but_not_on_rotations() {
        let digester = |generations: &[[u8; 32]]| {
            KeyDigester::new(&StreamKey::from_slice(generations.as_flattened()).unwrap())
        };
        let mut own = digester(&[[1; 32]]);
        let ann = own.digest(b"ann");
        assert_ne!(own.digest(b"bob"), ann);
        assert_eq!(own.digest(b"ann"), ann);
        assert_eq!(digester(&[[1; 32], [2; 32]]).digest(b"ann"), ann);
        assert_ne!(digester(&[[2; 32]]).digest(b"ann"), ann);
    }
}
