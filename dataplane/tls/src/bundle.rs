//! Trust bundles: the trusted root certificates, usually one and several during a rotation.
//!
//! A bundle is PEM text. Its digest depends only on the set of roots, not on their order or on
//! comments, so the operator can compare the digests that replicas report.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The maximum number of roots in a bundle.
pub const ROOTS_MAX: usize = 16;

/// The length of a base64 line in PEM, per RFC 7468.
const PEM_LINE_CHARS: usize = 64;

/// The text is not a valid trust bundle. Fetch the cluster's `ca.crt` again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The text is not valid PEM.
    #[error("is not valid PEM; expected certificates between BEGIN and END lines")]
    NotPem,
    /// The text contains no certificate.
    #[error("contains no certificate")]
    Empty,
    /// The text contains more than [`ROOTS_MAX`] certificates.
    #[error("contains more than {ROOTS_MAX} certificates; remove old ones")]
    TooMany,
    /// One certificate is not a CA certificate; it is most likely a leaf.
    #[error("contains a certificate that is not a CA; use the root certificate, not a leaf")]
    NotAuthority,
}

/// Returns the distinct roots in `pem` in their original order. There is at least one.
///
/// # Errors
///
/// See [`Error`].
pub(crate) fn parse(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let mut roots: Vec<CertificateDer<'static>> = Vec::new();
    for root in CertificateDer::pem_slice_iter(pem) {
        let root = root.map_err(|_damaged| Error::NotPem)?;
        if roots.contains(&root) {
            continue;
        }
        if roots.len() == ROOTS_MAX {
            return Err(Error::TooMany);
        }
        if !is_authority(&root)? {
            return Err(Error::NotAuthority);
        }
        roots.push(root);
    }
    if roots.is_empty() {
        Err(Error::Empty)
    } else {
        Ok(roots)
    }
}

fn is_authority(certificate: &CertificateDer<'_>) -> Result<bool, Error> {
    let (_rest, parsed) =
        X509Certificate::from_der(certificate).map_err(|_damaged| Error::NotPem)?;
    Ok(parsed.is_ca())
}

/// Merges bundles and removes duplicate roots.
///
/// # Errors
///
/// Fails if a bundle is invalid or the result has too many roots.
pub fn join(bundles: &[&str]) -> Result<String, Error> {
    Ok(parse(bundles.join("\n").as_bytes())?
        .iter()
        .map(|root| certificate_pem(root))
        .collect())
}

/// Returns the SHA-256 of each root, in bundle order.
///
/// # Errors
///
/// Fails if the bundle is invalid.
pub fn fingerprints(bundle_pem: &str) -> Result<Vec<[u8; 32]>, Error> {
    Ok(fingerprints_of(&parse(bundle_pem.as_bytes())?))
}

/// Returns the digest that identifies a bundle: the SHA-256 of its sorted fingerprints.
///
/// # Errors
///
/// Fails if the bundle is invalid.
pub fn digest(bundle_pem: &str) -> Result<[u8; 32], Error> {
    Ok(digest_of(&parse(bundle_pem.as_bytes())?))
}

fn fingerprints_of(roots: &[CertificateDer<'_>]) -> Vec<[u8; 32]> {
    roots
        .iter()
        .map(|root| Sha256::digest(root).into())
        .collect()
}

pub(crate) fn digest_of(roots: &[CertificateDer<'_>]) -> [u8; 32] {
    let mut fingerprints = fingerprints_of(roots);
    fingerprints.sort_unstable();
    Sha256::digest(fingerprints.concat()).into()
}

/// Formats a digest in lowercase hexadecimal, as it appears in logs and metrics.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Encodes a DER certificate as PEM.
pub(crate) fn certificate_pem(certificate: &[u8]) -> String {
    let mut pem = String::from("-----BEGIN CERTIFICATE-----\n");
    for (at, character) in STANDARD.encode(certificate).chars().enumerate() {
        if at > 0 && at % PEM_LINE_CHARS == 0 {
            pem.push('\n');
        }
        pem.push(character);
    }
    pem.push_str("\n-----END CERTIFICATE-----\n");
    pem
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pyramid_runtime::SystemClock;

    use super::*;
    use crate::Authority;

    fn root() -> String {
        let lifetime = Duration::from_secs(86_400);
        Authority::generate("test.local", lifetime, &SystemClock)
            .unwrap()
            .bundle_pem()
            .to_owned()
    }

    #[test]
    fn join_removes_duplicate_roots() {
        let a = root();
        let b = root();
        let both = join(&[&a, &b]).unwrap();
        assert_eq!(join(&[&both, &a, &b, &b]), Ok(both.clone()));
        let fingerprint = |pem: &str| fingerprints(pem).unwrap();
        assert_eq!(
            fingerprints(&both),
            Ok([fingerprint(&a), fingerprint(&b)].concat())
        );
        assert_eq!(join(&[]), Err(Error::Empty));
    }

    #[test]
    fn digest_depends_only_on_the_set_of_roots() {
        let a = root();
        let b = root();
        let ab = format!("{a}{b}");
        let ba = format!("# roots\n\n{b}\n# old\n{a}");
        assert_eq!(digest(&ab), digest(&ba));
        assert_ne!(digest(&ab), digest(&a));
        assert_ne!(digest(&a), digest(&b));
    }

    #[test]
    fn bundle_has_at_most_16_roots() {
        let roots: Vec<String> = (0..=ROOTS_MAX).map(|_| root()).collect();
        assert_eq!(
            parse(roots[..ROOTS_MAX].concat().as_bytes()).unwrap().len(),
            ROOTS_MAX
        );
        assert_eq!(parse(roots.concat().as_bytes()), Err(Error::TooMany));
    }

    #[test]
    fn pem_encoding_round_trips() {
        for len in [0, 1, 47, 48, 49, 700] {
            let content = vec![0xa5; len];
            let pem = certificate_pem(&content);
            assert!(
                pem.lines().all(|line| line.len() <= PEM_LINE_CHARS),
                "{len}"
            );
            let read = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
            assert_eq!(&*read, content);
        }
    }
}
