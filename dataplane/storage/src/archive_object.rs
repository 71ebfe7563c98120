//! An archive object stores a range of log entries, encrypted under a KEK.
//!
//! It mixes the records of all tenants, so its content is divided into sections that share no frame.
//! The compressed length of one section therefore reveals nothing about another. The Writer defines
//! what the sections contain.

use bytes::Bytes;
use pyramid_runtime::Entropy;

use crate::{
    cluster_id::ClusterId,
    encrypted_object::{self, ObjectIdentity, ObjectKind},
    frame::TARGET_LEN,
    key_object::OpenError,
    keys::Keks,
    object_names::ArchiveName,
};

/// An upper bound on the length of an archive object in bytes.
pub const OBJECT_BYTES_MAX: u64 = 256 << 20;

/// The content of an archive object while it is written.
#[derive(Debug, Default)]
pub struct Sections {
    frames: Vec<Vec<u8>>,
    /// Whether the last frame belongs to the current section.
    is_open: bool,
}

impl Sections {
    /// Appends to the current section.
    pub fn write(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let open = self
                .frames
                .last_mut()
                .filter(|it| self.is_open && it.len() < TARGET_LEN);
            if let Some(frame) = open {
                let (part, rest) = bytes.split_at(bytes.len().min(TARGET_LEN - frame.len()));
                frame.extend_from_slice(part);
                bytes = rest;
            } else {
                self.frames.push(Vec::new());
                self.is_open = true;
            }
        }
    }

    /// Starts a new section.
    pub fn end_section(&mut self) {
        self.is_open = false;
    }

    /// Encrypts the content. Returns `None` if it is empty or larger than 128 MiB, or if its
    /// sections average less than 64 bytes.
    #[must_use]
    pub fn encrypt(
        self,
        cluster_id: ClusterId,
        name: &ArchiveName,
        keks: &Keks,
        entropy: &dyn Entropy,
    ) -> Option<Bytes> {
        encrypted_object::encrypt_frames(&identity(cluster_id, name), self.frames, keks, entropy)
    }
}

/// Returns the concatenated sections of an object. `object` is its object key, for error messages.
///
/// # Errors
///
/// Fails if the KEK is missing or wrong, or if the object is damaged or belongs to another range or
/// cluster.
pub fn open(
    object: &str,
    bytes: &[u8],
    cluster_id: ClusterId,
    name: &ArchiveName,
    keks: &Keks,
) -> Result<Bytes, OpenError> {
    let content = encrypted_object::open(&identity(cluster_id, name), bytes, keks);
    // Records are not erased from memory anywhere else either, and the keys in it are wrapped.
    Ok(std::mem::take(&mut *content.map_err(|error| OpenError::of(object, error))?).into())
}

fn identity(cluster_id: ClusterId, name: &ArchiveName) -> ObjectIdentity {
    ObjectIdentity {
        kind: ObjectKind::Archive,
        cluster_id,
        ident: [name.first, name.last],
    }
}

#[cfg(test)]
mod tests {
    use pyramid_runtime::SeededEntropy;

    use super::*;

    const NAME: ArchiveName = ArchiveName {
        epoch: 0,
        first: 3,
        last: 9,
        term: 1,
        r: 0,
    };
    const CLUSTER: ClusterId = ClusterId::new([7; ClusterId::LEN]);

    fn keks() -> Keks {
        Keks::parse(&Keks::generate("kek", &SeededEntropy::new(1))).unwrap()
    }

    fn encrypt(parts: &[&[u8]]) -> Bytes {
        let mut sections = Sections::default();
        for part in parts {
            sections.write(part);
            sections.end_section();
        }
        sections
            .encrypt(CLUSTER, &NAME, &keks(), &SeededEntropy::new(2))
            .unwrap()
    }

    #[test]
    fn sections_open_only_under_their_own_name() {
        let parts: [&[u8]; 3] = [&[1; 64], &vec![2; 2 * TARGET_LEN + 1], &[3; 64]];
        let encrypted = encrypt(&parts);
        assert_eq!(
            open("a", &encrypted, CLUSTER, &NAME, &keks()).unwrap(),
            parts.concat()
        );
        for other in [
            ArchiveName { first: 4, ..NAME },
            ArchiveName { last: 10, ..NAME },
        ] {
            open("a", &encrypted, CLUSTER, &other, &keks()).unwrap_err();
        }
    }

    #[test]
    fn length_does_not_confirm_a_guess_in_another_section() {
        let mut secret = [0; 500];
        let mut wrong = [0; 500];
        let entropy = SeededEntropy::new(3);
        entropy.fill(&mut secret);
        entropy.fill(&mut wrong);
        assert_eq!(
            encrypt(&[&secret, &secret]).len(),
            encrypt(&[&secret, &wrong]).len()
        );
    }
}
