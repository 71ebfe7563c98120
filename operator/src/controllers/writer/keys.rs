//! Compares the keys of a Writer with their confirmed backups, and with the keys of another Secret.

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use pyramid_crds::{Writer, annotation};
use pyramid_protocol::pb::v1 as pb;
use sha2::{Digest, Sha256};

use super::children::KEK_BYTES;

/// The number of hexadecimal digits in a fingerprint.
const FINGERPRINT_DIGITS: usize = 32;

/// The number of keys that a Writer loads at most.
const KEYS_MAX: usize = 1_000;

/// Identifies a key-encryption key without revealing it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyIdentity {
    /// The number of the key in its Secret.
    pub(crate) id: String,
    /// The start of the key's SHA-256 in hexadecimal. The Writer computes the same value.
    pub(crate) fingerprint: String,
}

impl From<&pb::KekInfo> for KeyIdentity {
    fn from(kek: &pb::KekInfo) -> Self {
        Self {
            id: kek.id.clone(),
            fingerprint: hex::encode(&kek.fingerprint),
        }
    }
}

/// Returns the numbered entries of the Secret that have the length of a key.
pub(crate) fn in_secret(secret: Option<&Secret>) -> Vec<KeyIdentity> {
    let entries = secret
        .and_then(|secret| secret.data.as_ref())
        .into_iter()
        .flatten();
    let keys = entries.filter(|(id, key)| is_key_number(id) && key.0.len() == KEK_BYTES);
    let identities = keys.map(|(id, key)| {
        let mut fingerprint = hex::encode(Sha256::digest(&key.0));
        fingerprint.truncate(FINGERPRINT_DIGITS);
        KeyIdentity {
            id: id.clone(),
            fingerprint,
        }
    });
    identities.collect()
}

fn is_key_number(name: &str) -> bool {
    name.parse::<u32>()
        .is_ok_and(|number| number > 0 && number.to_string() == name)
}

/// Returns why a starting Writer would refuse the entries of the Secret. These are the rules of
/// its key directory, in which hidden files are ignored.
pub(crate) fn defect(secret: Option<&Secret>) -> Option<String> {
    let entries = secret?
        .data
        .as_ref()?
        .iter()
        .filter(|(name, _)| !name.starts_with('.'));
    entries.enumerate().find_map(|(index, (name, key))| {
        if !is_key_number(name) {
            Some(format!(
                "the name {name:?} is not a positive integer without leading zeros"
            ))
        } else if key.0.len() != KEK_BYTES {
            Some(format!(
                "key {name:?} is not exactly {KEK_BYTES} bytes long"
            ))
        } else if index >= KEYS_MAX {
            Some(format!("it has more than {KEYS_MAX} keys"))
        } else {
            None
        }
    })
}

/// Returns the fingerprints of the keys whose backup the user has confirmed.
pub(crate) fn backed_up(writer: &Writer) -> Vec<String> {
    let list = writer
        .annotations()
        .get(annotation::BACKED_UP_KEYS)
        .map_or("", String::as_str);
    let entries = list.split(|c: char| c == ',' || c.is_whitespace());
    entries
        .filter(|entry| !entry.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Returns the keys that a Writer would lose by switching from the Secret `old` to `new`. The
/// leader's keys count if there is a leader, because `old` may have been overwritten or deleted.
pub(crate) fn lost_by_switch(
    leader: Option<&pb::GetInfoResponse>,
    old: Option<&Secret>,
    new: Option<&Secret>,
) -> Vec<KeyIdentity> {
    let mut needed: Vec<KeyIdentity> = match leader {
        Some(info) => info
            .keks
            .iter()
            .filter(|kek| !kek.unused)
            .map(KeyIdentity::from)
            .collect(),
        None => in_secret(old),
    };
    // A Writer loads no key from a malformed Secret.
    let kept = in_secret(new.filter(|_| defect(new).is_none()));
    needed.retain(|key| !kept.contains(key));
    needed
}
