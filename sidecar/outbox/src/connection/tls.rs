//! Whether a connection uses TLS, and what its errors mean.
//!
//! No `sslmode` is weaker than in libpq. The default is stronger: libpq verifies nothing.

use std::error::Error as _;
use std::io;
use std::sync::Arc;

use pyramid_runtime::text::error_chain;
use rustls::crypto::ring;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::version::{TLS12, TLS13};
use rustls::{AlertDescription, CertificateError, ClientConfig, RootCertStore};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::certificate::{Defect, Verification, Verifier};
use super::settings::{CA_ADVICE, Settings};
use super::url::{RootCertificates, Server, TlsMode, Url};

const ALGORITHMS_ADVICE: &str = "the pusher supports RSA keys of 2048 to 8192 bits, P-256, P-384 and Ed25519, with SHA-256 or stronger, but not P-521, Ed448 or SHA-1; check the keys and signatures of the server's certificates, and the server's ssl_ciphers and ssl_ecdh_curve";

/// How to connect to one host.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Policy {
    /// The driver's modes, in the order in which to try them.
    pub(super) attempts: &'static [SslMode],
    pub(super) verification: Verification,
}

impl Policy {
    pub(super) fn new(url: &Url, server: &Server, has_ca: bool) -> Result<Self, String> {
        let wants_system_roots = url.roots == Some(RootCertificates::System);
        let wants_tls = has_ca || wants_system_roots || url.wants_direct_tls;
        let mode = match url.tls_mode {
            _ if server.is_socket() => TlsMode::Disable,
            Some(mode) if wants_system_roots && mode != TlsMode::VerifyFull => {
                return Err("sslrootcert=system needs sslmode=verify-full".to_owned());
            }
            Some(TlsMode::Disable | TlsMode::Allow | TlsMode::Prefer) if url.wants_direct_tls => {
                return Err("sslnegotiation=direct needs sslmode=require or stronger".to_owned());
            }
            Some(mode) => mode,
            None if server.is_loopback() && !wants_tls => TlsMode::Prefer,
            None => TlsMode::VerifyFull,
        };
        let attempts: &[SslMode] = match mode {
            TlsMode::Disable => &[SslMode::Disable],
            TlsMode::Allow => &[SslMode::Disable, SslMode::Prefer],
            TlsMode::Prefer => &[SslMode::Prefer, SslMode::Disable],
            TlsMode::Require | TlsMode::VerifyCa | TlsMode::VerifyFull => &[SslMode::Require],
        };
        let verification = match (mode, has_ca) {
            (TlsMode::VerifyFull, _) => Verification::IssuerAndName,
            // A public CA signs certificates for anyone, so its signature alone proves nothing.
            (TlsMode::VerifyCa, false) => {
                return Err(format!("sslmode=verify-ca needs a CA: {CA_ADVICE}"));
            }
            (TlsMode::Disable, _) | (_, false) => Verification::Nothing,
            (_, true) => Verification::Issuer,
        };
        Ok(Self {
            attempts,
            verification,
        })
    }
}

/// Returns a connector that trusts the user's CA file, or else the system's certificates.
pub(super) async fn connector(
    verification: Verification,
    settings: &Settings,
) -> Result<MakeRustlsConnect, String> {
    let trusted = match &settings.ca {
        _ if verification == Verification::Nothing => Vec::new(),
        Some(ca) => {
            let trusted: Vec<_> = CertificateDer::pem_slice_iter(&ca.pem).flatten().collect();
            let (count, _) = RootCertStore::empty().add_parsable_certificates(trusted.clone());
            if count == 0 {
                return Err(format!(
                    "the CA file has no certificate in PEM format: {CA_ADVICE}"
                ));
            }
            trusted
        }
        None => {
            let system = tokio::task::spawn_blocking(rustls_native_certs::load_native_certs).await;
            system.map_err(|it| it.to_string())?.certs
        }
    };
    let provider = ring::default_provider();
    let verifier = Verifier {
        verification,
        trusted,
        needs_root: (settings.ca.as_ref()).map_or(settings.url.roots.is_some(), |it| it.needs_root),
        algorithms: provider.signature_verification_algorithms,
    };
    let versions = [(2, &TLS12), (3, &TLS13)].into_iter();
    let allowed = versions.filter(|(minor, _)| settings.url.allows_tls_version(*minor));
    let allowed: Vec<_> = allowed.map(|(_, version)| version).collect();
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&allowed)
        .map_err(|_| "ssl_min_protocol_version and ssl_max_protocol_version must allow TLSv1.2 or TLSv1.3")?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.enable_sni = !settings.url.omits_sni;
    Ok(MakeRustlsConnect::new(config))
}

/// Returns the error of a failed handshake.
fn cause(error: &tokio_postgres::Error) -> Option<&rustls::Error> {
    let error: &io::Error = error.source()?.downcast_ref()?;
    error.get_ref()?.downcast_ref()
}

/// Returns whether `sslmode=prefer` may continue without TLS. That needs an error that libpq would
/// have too. After other errors, such as an unsupported key, libpq may well have used TLS.
pub(super) fn allows_plain_text(error: &tokio_postgres::Error) -> bool {
    matches!(
        cause(error),
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYetContext { .. }
                | CertificateError::InvalidPurposeContext { .. }
        ))
    )
}

/// Describes an error of TLS with its remedy. Returns `None` if the error needs no remedy, or has none.
pub(super) fn explain(error: &tokio_postgres::Error) -> Option<String> {
    let text = error_chain(error);
    let advice = match cause(error) {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(other))) => {
            return other.0.downcast_ref().map(Defect::to_string);
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext {
            ..
        })) => {
            "use a host that the certificate names in its subjectAltName, because the common name does not count, or add sslmode=verify-ca to the URL"
        }
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => CA_ADVICE,
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        )) => {
            return Some(format!(
                "a certificate of the server has an unsupported signature: {ALGORITHMS_ADVICE}"
            ));
        }
        Some(rustls::Error::AlertReceived(AlertDescription::HandshakeFailure)) => ALGORITHMS_ADVICE,
        Some(rustls::Error::AlertReceived(AlertDescription::ProtocolVersion)) => {
            "the server and the URL must both allow TLSv1.2 or both allow TLSv1.3; check their ssl_min_protocol_version and ssl_max_protocol_version"
        }
        // The driver has no type for this error.
        None if text.ends_with("server does not support TLS") => {
            "enable TLS in the database, or set sslmode=disable in the URL if the network is trusted"
        }
        _ => return None,
    };
    Some(format!("{text}: {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(address: &str, has_ca: bool) -> String {
        let url = Url::parse(&format!("postgres://{address}")).unwrap();
        match Policy::new(&url, &url.servers[0], has_ca) {
            Ok(it) => format!("{:?} {:?}", it.attempts, it.verification),
            Err(error) => error.split(':').next().unwrap().to_owned(),
        }
    }

    #[test]
    fn default_verifies_every_host_but_a_local_one() {
        for address in [
            "db",
            "10.0.0.1",
            "localhost.example.com",
            "localhost?sslrootcert=system",
            "localhost?sslnegotiation=direct",
        ] {
            assert_eq!(policy(address, false), "[Require] IssuerAndName");
        }
        for address in ["localhost", "127.0.0.1", "[::1]"] {
            assert_eq!(policy(address, false), "[Prefer, Disable] Nothing");
            assert_eq!(policy(address, true), "[Require] IssuerAndName");
        }
        assert_eq!(policy("%2Frun?sslmode=require", true), "[Disable] Nothing");
    }

    #[test]
    fn explicit_modes_mean_the_same_as_in_libpq() {
        let weak = "sslrootcert=system needs sslmode=verify-full";
        let direct = "sslnegotiation=direct needs sslmode=require or stronger";
        for (mode, without_ca, with_ca) in [
            ("disable", "[Disable] Nothing", "[Disable] Nothing"),
            (
                "allow",
                "[Disable, Prefer] Nothing",
                "[Disable, Prefer] Issuer",
            ),
            (
                "prefer",
                "[Prefer, Disable] Nothing",
                "[Prefer, Disable] Issuer",
            ),
            ("require", "[Require] Nothing", "[Require] Issuer"),
            (
                "verify-ca",
                "sslmode=verify-ca needs a CA",
                "[Require] Issuer",
            ),
            (
                "verify-full",
                "[Require] IssuerAndName",
                "[Require] IssuerAndName",
            ),
            ("require&sslrootcert=system", weak, weak),
            ("prefer&sslnegotiation=direct", direct, direct),
            (
                "require&sslnegotiation=direct",
                "[Require] Nothing",
                "[Require] Issuer",
            ),
        ] {
            let address = format!("db?sslmode={mode}");
            assert_eq!(policy(&address, false), without_ca, "{mode}");
            assert_eq!(policy(&address, true), with_ca, "{mode}");
        }
    }
}
