//! Verifies the server's certificate.
//!
//! rustls trusts a CA without looking at its dates or limits, and ignores a key's usage. libpq checks
//! them, so this module adds these checks.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::X509Version;

/// What is checked in the server's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verification {
    Nothing,
    Issuer,
    IssuerAndName,
}

/// Why a certificate is refused, where rustls has no error or a misleading one. Each text is the
/// subject of a certificate.
#[derive(Debug, thiserror::Error)]
pub(super) enum Defect {
    #[error(
        "the server's certificate has X.509 version 1, which the pusher cannot verify: issue it again with the extension subjectAltName"
    )]
    Version1,
    #[error(
        "the server's certificate is marked as a CA: issue it again with basicConstraints=CA:FALSE"
    )]
    MarkedAsCa,
    #[error(
        "the certificate {0:?} has an RSA key of an unsupported size: replace it with a key of 2048 to 8192 bits"
    )]
    KeySize(String),
    #[error(
        "the keyUsage or extendedKeyUsage of the certificate {0:?} does not allow TLS servers: issue it again"
    )]
    Purpose(String),
    #[error("the CA {0:?} has expired, or is not valid yet: renew it, or correct the clock")]
    CaOutOfDate(String),
    #[error(
        "the basicConstraints or keyUsage of the certificate {0:?} do not allow it to sign the server's chain: use another CA"
    )]
    MayNotSign(String),
    #[error("the file of sslrootcert lacks the root CA above {0:?}: add that CA to the file")]
    RootMissing(String),
}

impl From<Defect> for Error {
    fn from(defect: Defect) -> Self {
        CertificateError::Other(OtherError(Arc::new(defect))).into()
    }
}

/// Applies a [`Verification`]. The server must always prove that it has the key of its certificate,
/// because SCRAM's channel binding relies on that.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) verification: Verification,
    /// The certificates of the user's CA file, or of the system.
    pub(super) trusted: Vec<CertificateDer<'static>>,
    /// Whether `trusted` must have the chain up to a self-signed certificate.
    pub(super) needs_root: bool,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn verify_issuer(
        &self,
        der: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let leaf = parse(der)?;
        if leaf.version() == X509Version::V1 {
            return Err(Defect::Version1.into());
        }
        let parsed = ParsedCertificate::try_from(der)?;
        let is_ca = |it: &&CertificateDer<'_>| parse(it).is_ok_and(|it| it.is_ca());
        let sent: Vec<_> = sent.iter().filter(is_ca).cloned().collect();

        // Without any CA, rustls checks the certificate itself, starting with its dates.
        let mut error = match self.verify_path(&parsed, &[], None, now) {
            // A certificate from `openssl req -x509` is its own CA, which rustls refuses.
            Err(Error::InvalidCertificate(CertificateError::Other(_))) if leaf.is_ca() => {
                return match self.trusted.iter().any(|it| it.as_ref() == der.as_ref()) {
                    true => ensure_server_usage(&leaf).and(self.verify_parents(&leaf, 0, now)),
                    false if is_self_issued(&leaf) => Err(CertificateError::UnknownIssuer.into()),
                    false => Err(Defect::MarkedAsCa.into()),
                };
            }
            Ok(()) | Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                Error::from(CertificateError::UnknownIssuer)
            }
            Err(error) => return Err(error),
        };
        ensure_server_usage(&leaf)?;
        // A file can have several CAs with one name, such as an expired CA and its renewal.
        for anchor in &self.trusted {
            match self.verify_with(&parsed, der, &sent, anchor, now) {
                Ok(()) => return Ok(()),
                Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {}
                Err(Error::InvalidCertificate(CertificateError::BadSignature))
                    if error != Error::from(CertificateError::UnknownIssuer) => {}
                Err(other) => error = other,
            }
        }
        Err(error)
    }

    /// Verifies the chain from the server's certificate to one trusted certificate.
    fn verify_with(
        &self,
        leaf: &ParsedCertificate<'_>,
        leaf_der: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        anchor: &CertificateDer<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        if let Err(error) = self.verify_path(leaf, sent, Some(anchor), now) {
            if error == Error::from(CertificateError::BadSignature) {
                for signer in sent.iter().chain([anchor]) {
                    ensure_key_size(&parse(signer)?)?;
                }
            }
            return Err(error);
        }
        if anchor.as_ref() == leaf_der.as_ref() {
            return Ok(());
        }
        // rustls does not return the chain. A server sends it in order, so it is the shortest
        // prefix that suffices.
        let mut prefixes = (0..sent.len()).filter_map(|len| sent.get(..len));
        let chain = prefixes.find(|it| self.verify_path(leaf, it, Some(anchor), now).is_ok());
        let chain = chain.unwrap_or(sent);
        for intermediate in chain {
            ensure_may_sign(&parse(intermediate)?, 0)?;
        }
        self.verify_trusted(&parse(anchor)?, chain.len(), now)
    }

    fn verify_path(
        &self,
        leaf: &ParsedCertificate<'_>,
        intermediates: &[CertificateDer<'_>],
        anchor: Option<&CertificateDer<'_>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(anchor.cloned());
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(leaf, &roots, intermediates, now, algorithms)
    }

    /// Checks a trusted CA that has `depth` other CAs between itself and the server's certificate.
    fn verify_trusted(
        &self,
        ca: &X509Certificate<'_>,
        depth: usize,
        now: UnixTime,
    ) -> Result<(), Error> {
        let validity = ca.validity().not_before.timestamp()..=ca.validity().not_after.timestamp();
        if !i64::try_from(now.as_secs()).is_ok_and(|it| validity.contains(&it)) {
            return Err(Defect::CaOutOfDate(ca.subject().to_string()).into());
        }
        ensure_may_sign(ca, depth)?;
        self.verify_parents(ca, depth + 1, now)
    }

    /// Checks the trusted CAs above a trusted certificate.
    fn verify_parents(
        &self,
        child: &X509Certificate<'_>,
        depth: usize,
        now: UnixTime,
    ) -> Result<(), Error> {
        /// Two CAs can have signed each other.
        const DEPTH_MAX: usize = 8;

        if is_self_issued(child) {
            return Ok(());
        }
        let mut result = match self.needs_root {
            true => Err(Defect::RootMissing(child.subject().to_string()).into()),
            false => Ok(()),
        };
        for parent in self.trusted.iter().filter_map(|it| parse(it).ok()) {
            if depth < DEPTH_MAX && parent.subject().as_raw() == child.issuer().as_raw() {
                result = self.verify_trusted(&parent, depth, now);
                if result.is_ok() {
                    break;
                }
            }
        }
        result
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Ok(leaf) = parse(end_entity) {
            ensure_key_size(&leaf)?;
        }
        if self.verification != Verification::Nothing {
            self.verify_issuer(end_entity, intermediates, now)?;
        }
        if self.verification == Verification::IssuerAndName {
            verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            let algorithms = &self.algorithms;
            return crypto::verify_tls12_signature(message, certificate, signature, algorithms);
        }
        // rustls cannot parse X.509 version 1, which the commands in PostgreSQL's manual create.
        let certificate = parse(certificate)?;
        let key = &certificate.public_key().subject_public_key.data;
        let schemes = self.algorithms.mapping.iter();
        let is_valid = schemes
            .filter(|(scheme, _)| *scheme == signature.scheme)
            .flat_map(|(_, algorithms)| *algorithms)
            .any(|it| (it.verify_signature(key, message, signature.signature())).is_ok());
        match is_valid {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(certificate)?;
        let key = certificate.public_key().raw.into();
        crypto::verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    match x509_parser::parse_x509_certificate(der) {
        Ok((_, certificate)) => Ok(certificate),
        Err(_) => Err(CertificateError::BadEncoding.into()),
    }
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

/// rustls reports each signature of such a key as bad.
fn ensure_key_size(certificate: &X509Certificate<'_>) -> Result<(), Defect> {
    if let Ok(PublicKey::RSA(key)) = certificate.public_key().parsed() {
        let len_bytes = key.modulus.iter().skip_while(|it| **it == 0).count();
        if !(2048..=8192).contains(&(len_bytes * 8)) {
            return Err(Defect::KeySize(certificate.subject().to_string()));
        }
    }
    Ok(())
}

fn allows_servers(certificate: &X509Certificate<'_>) -> bool {
    let usage = certificate.extended_key_usage();
    usage.is_ok_and(|it| it.is_none_or(|it| it.value.server_auth))
}

fn ensure_server_usage(leaf: &X509Certificate<'_>) -> Result<(), Error> {
    let allows_tls = leaf.key_usage().is_ok_and(|usage| {
        let usage = usage.map(|it| it.value);
        usage.is_none_or(|it| it.digital_signature() || it.key_encipherment() || it.key_agreement())
    });
    if allows_tls && allows_servers(leaf) {
        return Ok(());
    }
    Err(Defect::Purpose(leaf.subject().to_string()).into())
}

/// Applies OpenSSL's rules for a CA that has `depth` other CAs below itself.
fn ensure_may_sign(ca: &X509Certificate<'_>, depth: usize) -> Result<(), Defect> {
    let may_sign = match (ca.basic_constraints(), ca.key_usage()) {
        (Err(_), _) | (_, Err(_)) => false,
        (_, Ok(Some(usage))) if !usage.value.key_cert_sign() => false,
        (Ok(Some(constraints)), _) => {
            let depth_max = constraints.value.path_len_constraint;
            constraints.value.ca && depth_max.is_none_or(|it| depth as u64 <= u64::from(it))
        }
        (Ok(None), Ok(usage)) => {
            is_self_issued(ca) && (usage.is_some() || ca.version() == X509Version::V1)
        }
    };
    if !may_sign {
        return Err(Defect::MayNotSign(ca.subject().to_string()));
    }
    if !allows_servers(ca) {
        return Err(Defect::Purpose(ca.subject().to_string()));
    }
    Ok(())
}
