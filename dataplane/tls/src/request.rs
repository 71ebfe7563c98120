//! Generates a private key and a certificate signing request (CSR) for it.

use std::fmt;

use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};

use crate::directory::IssuedCertificate;

/// `rcgen` could not generate the key or sign the CSR. No caller input causes this.
#[derive(Debug, thiserror::Error)]
#[error("generate a key and a certificate request")]
pub struct Error(#[source] rcgen::Error);

/// A new ECDSA P-256 key and its CSR. The `Debug` output omits the key.
///
/// The CSR contains no names, because the CA determines the identity.
pub struct CertificateRequest {
    key_pem: String,
    csr_pem: String,
}

impl fmt::Debug for CertificateRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateRequest")
            .field("csr_pem", &self.csr_pem)
            .finish_non_exhaustive()
    }
}

impl CertificateRequest {
    /// Generates a key and its CSR.
    ///
    /// # Errors
    ///
    /// Fails if key generation or signing fails.
    pub fn generate() -> Result<Self, Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(Error)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let csr = params.serialize_request(&key).map_err(Error)?;
        Ok(Self {
            key_pem: key.serialize_pem(),
            csr_pem: csr.pem().map_err(Error)?,
        })
    }

    /// Returns the CSR in PKCS#10 PEM.
    #[must_use]
    pub fn csr_pem(&self) -> &str {
        &self.csr_pem
    }

    /// Combines the key with the certificate that the CA issued for it.
    #[must_use]
    pub fn into_issued(self, chain_pem: String, not_after_ms: u64) -> IssuedCertificate {
        IssuedCertificate {
            key_pem: self.key_pem,
            chain_pem,
            not_after_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pyramid_protocol::SpiffeId;
    use pyramid_runtime::SystemClock;

    use super::*;
    use crate::authority::{LeafUsage, Request};
    use crate::{Authority, Tls, write_checked_directory};

    #[test]
    fn issued_certificate_matches_only_its_own_key() {
        let clock = SystemClock;
        let lifetime = Duration::from_secs(86_400);
        let authority = Authority::generate("test.local", lifetime, &clock).unwrap();
        let identity = SpiffeId::service_account("test.local", "shop", "projector").unwrap();
        let wanted = Request {
            identity: identity.clone(),
            usage: LeafUsage::Client,
            dns_names: vec![],
            ip_addresses: vec![],
            lifetime: lifetime / 2,
        };
        let request = CertificateRequest::generate().unwrap();
        let other = CertificateRequest::generate().unwrap();
        let issued = authority
            .issue_csr(request.csr_pem(), &wanted, &clock)
            .unwrap();
        let temp_dir = tempfile::tempdir().unwrap();
        let write = |request: CertificateRequest| {
            let issued = request.into_issued(issued.chain_pem.clone(), issued.not_after_ms);
            write_checked_directory(temp_dir.path(), &issued, authority.bundle_pem(), &clock)
        };
        assert!(matches!(
            write(other),
            Err(crate::Error::KeyMismatch { .. })
        ));
        assert_eq!(write(request).unwrap(), identity);
        let tls = Tls::open(temp_dir.path(), std::sync::Arc::new(clock)).unwrap();
        assert_eq!(*tls.identity(), identity);
    }
}
