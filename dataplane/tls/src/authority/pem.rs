//! Converts a CA to and from the PEM strings in a Kubernetes Secret.

use std::path::Path;

use pyramid_protocol::{Clock, SpiffeId};
use rcgen::KeyPair;

use super::Authority;
use crate::directory::{Content, Material, Purpose};

/// The PEM strings do not form a valid CA. Restore them from a backup, because a new CA would lock
/// out every certificate holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the CA is damaged: {reason}; restore it from a backup")]
pub struct Damaged {
    /// A description of the damage.
    pub reason: &'static str,
}

/// A currently valid leaf that this CA has signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recognized {
    /// The identity of the holder.
    pub identity: SpiffeId,
    /// The DNS names, in certificate order.
    pub dns_names: Vec<String>,
    /// The start of validity in milliseconds since the Unix epoch.
    pub not_before_ms: u64,
    /// The expiry in milliseconds since the Unix epoch.
    pub not_after_ms: u64,
}

impl Authority {
    /// Parses a root certificate and its key from PEM.
    ///
    /// # Errors
    ///
    /// Fails if either is invalid or if they do not match.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, Damaged> {
        let key = KeyPair::from_pem(key_pem)
            .map_err(|_damaged| Damaged { reason: "its key is not PKCS#8 PEM" })?;
        Self::new(certificate_pem, key).map_err(|reason| Damaged { reason })
    }

    /// Returns the root's private key in PKCS#8 PEM; [`Authority::bundle_pem`] returns the
    /// certificate. The key can impersonate any identity, so it must only be stored with the CA.
    #[must_use]
    pub fn to_key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Verifies a leaf and its key. Returns `None` unless they match, this root signed the leaf,
    /// and the leaf is currently valid.
    #[must_use]
    pub fn recognize(
        &self,
        key_pem: &[u8],
        chain_pem: &[u8],
        clock: &dyn Clock,
    ) -> Option<Recognized> {
        let content = Content::new(key_pem, chain_pem, self.certificate_pem.as_bytes());
        // The error is dropped because the caller reissues the leaf in every case.
        let checked = Material::check(&content, Purpose::Client, Path::new(""), clock).ok()?;
        let leaf = checked.leaf;
        Some(Recognized {
            identity: leaf.identity,
            dns_names: leaf.dns_names,
            not_before_ms: leaf.validity.not_before_ms,
            not_after_ms: leaf.validity.not_after_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::authority::{BACKDATED, Request, Usage};

    const DAY: Duration = Duration::from_secs(86_400);
    /// 2026-08-01T00:00:00Z.
    const NOW_MS: u64 = 1_785_542_400_000;

    struct At(u64);

    impl Clock for At {
        fn wall_ms(&self) -> u64 {
            self.0
        }
    }

    const NOW: At = At(NOW_MS);

    fn authority() -> Authority {
        Authority::generate("test.local", 100 * DAY, &NOW).unwrap()
    }

    fn writer() -> Request {
        Request {
            identity: SpiffeId::writer("test.local", "shop", "main").unwrap(),
            usage: Usage::ServerAndClient,
            dns_names: vec!["*.peers.svc".to_owned(), "main.svc".to_owned()],
            ip_addresses: Vec::new(),
            life: DAY,
        }
    }

    #[test]
    fn ca_round_trips_through_pem() {
        let old = authority();
        let new = Authority::from_pem(old.bundle_pem(), &old.to_key_pem()).unwrap();
        assert_eq!(new.trust_domain(), "test.local");
        assert_eq!(new.bundle_pem(), old.bundle_pem());
        let issued = new.issue(&writer(), &NOW).unwrap();
        let recognized = Recognized {
            identity: writer().identity,
            dns_names: writer().dns_names,
            not_before_ms: NOW_MS - 300_000,
            not_after_ms: NOW_MS + 86_400_000,
        };
        assert_eq!(BACKDATED, Duration::from_secs(300));
        let (key, chain) = (issued.key_pem.as_bytes(), issued.chain_pem.as_bytes());
        assert_eq!(old.recognize(key, chain, &NOW), Some(recognized));
    }

    #[test]
    fn mismatched_pem_is_rejected() {
        let (one, other) = (authority(), authority());
        let reason = |certificate: &str, key: &str| {
            Authority::from_pem(certificate, key).err().map(|Damaged { reason }| reason)
        };
        assert_eq!(reason(one.bundle_pem(), &one.to_key_pem()), None);
        let mismatch = Some("its key does not match its certificate");
        assert_eq!(reason(one.bundle_pem(), &other.to_key_pem()), mismatch);
        assert_eq!(reason(one.bundle_pem(), ""), Some("its key is not PKCS#8 PEM"));
        assert_eq!(reason("", &one.to_key_pem()), Some("its certificate is not PEM"));
    }

    #[test]
    fn only_a_valid_leaf_of_this_root_is_recognized() {
        let (one, other) = (authority(), authority());
        let leaf = one.issue(&writer(), &NOW).unwrap();
        let again = one.issue(&writer(), &NOW).unwrap();
        let recognizes = |authority: &Authority, key: &str, chain: &str, at_ms: u64| {
            authority.recognize(key.as_bytes(), chain.as_bytes(), &At(at_ms)).is_some()
        };
        let last_ms = NOW_MS + 86_400_000;
        assert!(recognizes(&one, &leaf.key_pem, &leaf.chain_pem, NOW_MS));
        assert!(recognizes(&one, &leaf.key_pem, &leaf.chain_pem, last_ms));
        assert!(!recognizes(&one, &leaf.key_pem, &leaf.chain_pem, last_ms + 1000));
        assert!(!recognizes(&other, &leaf.key_pem, &leaf.chain_pem, NOW_MS));
        assert!(!recognizes(&one, &again.key_pem, &leaf.chain_pem, NOW_MS));
        assert!(!recognizes(&one, &leaf.key_pem, "", NOW_MS));
    }
}
