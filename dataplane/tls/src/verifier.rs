//! Peer verification and the classification of handshake failures.
//!
//! rustls checks the chain, the key usage and the validity period, and this module then checks the
//! identity. All of it happens during the handshake, so that a refused peer receives an alert
//! rather than just a closed connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use pyramid_protocol::SpiffeId;
use pyramid_runtime::Clock;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, InvalidMessage, OtherError,
    RootCertStore, SignatureScheme,
};

use crate::leaf;

/// The reason why a peer is refused although its certificate chain is trusted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerRefusal {
    /// The certificate has no usable identity.
    #[error(transparent)]
    Leaf(#[from] leaf::Error),
    /// The certificate lacks the required extended key usage.
    #[error("the certificate of {identity} is not valid for {purpose}")]
    Purpose {
        /// The identity of the peer.
        identity: SpiffeId,
        /// The required usage, which is either `servers` or `clients`.
        purpose: &'static str,
    },
    /// The peer is from another trust domain whose root is in the bundle.
    #[error("{identity} does not belong to trust domain {trust_domain}")]
    TrustDomain {
        /// The identity of the peer.
        identity: SpiffeId,
        /// The local trust domain.
        trust_domain: String,
    },
    /// The server's identity is not that of a Writer.
    #[error("{identity} is not a Writer")]
    NotWriter {
        /// The identity of the peer.
        identity: SpiffeId,
    },
    /// The server is not the one that the client expects.
    #[error("the peer's identity is {identity}, expected {expected}")]
    Unexpected {
        /// The identity of the peer.
        identity: SpiffeId,
        /// The expected identity.
        expected: SpiffeId,
    },
}

impl PeerRefusal {
    /// Wraps the error so that it can pass through rustls.
    fn into_rustls(self) -> rustls::Error {
        CertificateError::Other(OtherError(Arc::new(self))).into()
    }

    /// Extracts an error that [`PeerRefusal::into_rustls`] has wrapped.
    pub(crate) fn in_rustls(error: &CertificateError) -> Option<&Self> {
        if let CertificateError::Other(OtherError(inner)) = error {
            inner.downcast_ref()
        } else {
            None
        }
    }
}

pub(crate) fn provider() -> CryptoProvider {
    ring::default_provider()
}

/// Builds the rustls verifiers, which check the chain, the key usage and the validity period.
///
/// # Panics
///
/// Panics if `roots` is empty.
pub(crate) fn of(
    roots: Arc<RootCertStore>,
) -> (Arc<dyn ClientCertVerifier>, Arc<dyn ServerCertVerifier>) {
    let provider = Arc::new(provider());
    let clients =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
            .build()
            .expect("a bundle has a root");
    let servers = WebPkiServerVerifier::builder_with_provider(roots, provider)
        .build()
        .expect("a bundle has a root");
    (clients, servers)
}

pub(crate) fn unix_time(clock: &dyn Clock) -> UnixTime {
    UnixTime::since_unix_epoch(std::time::Duration::from_millis(clock.wall_ms()))
}

pub(crate) fn is_expired(error: &CertificateError) -> bool {
    matches!(
        error,
        CertificateError::Expired | CertificateError::ExpiredContext { .. }
    )
}

pub(crate) fn is_not_yet_valid(error: &CertificateError) -> bool {
    matches!(
        error,
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. }
    )
}

/// Adapts a [`Clock`] for rustls.
pub(crate) struct ClockAdapter(pub(crate) Arc<dyn Clock>);

impl fmt::Debug for ClockAdapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClockAdapter")
    }
}

impl TimeProvider for ClockAdapter {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(&*self.0))
    }
}

/// Implements the signature checks, which both rustls verifier traits share, with `self.chain`.
macro_rules! delegate_signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            self.chain.verify_tls12_signature(message, cert, dss)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            self.chain.verify_tls13_signature(message, cert, dss)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.chain.supported_verify_schemes()
        }
    };
}

/// Accepts any client in the trust domain.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) chain: Arc<dyn ClientCertVerifier>,
    pub(crate) trust_domain: String,
}

/// Returns the peer's identity if its key usage and trust domain are acceptable.
fn identity(
    end_entity: &CertificateDer<'_>,
    trust_domain: &str,
    purpose: &'static str,
    is_for: impl Fn(&leaf::Leaf) -> bool,
) -> Result<SpiffeId, PeerRefusal> {
    let leaf = leaf::read(end_entity)?;
    let is_for = is_for(&leaf);
    let identity = leaf.identity;
    if !is_for {
        return Err(PeerRefusal::Purpose { identity, purpose });
    }
    if identity.trust_domain() != trust_domain {
        return Err(PeerRefusal::TrustDomain {
            identity,
            trust_domain: trust_domain.to_owned(),
        });
    }
    Ok(identity)
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        leaf::check_size(end_entity, intermediates)
            .map_err(|error| PeerRefusal::Leaf(error).into_rustls())?;
        let verified = self
            .chain
            .verify_client_cert(end_entity, intermediates, now)?;
        // rustls accepts a certificate that has no extended key usage at all.
        identity(end_entity, &self.trust_domain, "clients", |leaf| {
            leaf.is_for_clients
        })
        .map_err(PeerRefusal::into_rustls)?;
        Ok(verified)
    }

    delegate_signature_checks!();
}

/// Accepts any Writer in the trust domain, or one specific server.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    pub(crate) chain: Arc<dyn ServerCertVerifier>,
    pub(crate) trust_domain: String,
    /// The required identity, or `None` for any Writer.
    pub(crate) expected: Option<SpiffeId>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        leaf::check_size(end_entity, intermediates)
            .map_err(|error| PeerRefusal::Leaf(error).into_rustls())?;
        let verified = self.chain.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        )?;
        let identity = identity(end_entity, &self.trust_domain, "servers", |leaf| {
            leaf.is_for_servers
        })
        .map_err(PeerRefusal::into_rustls)?;
        let refused = match &self.expected {
            Some(expected) if *expected == identity => return Ok(verified),
            Some(expected) => PeerRefusal::Unexpected {
                identity,
                expected: expected.clone(),
            },
            None if identity.is_writer() => return Ok(verified),
            None => PeerRefusal::NotWriter { identity },
        };
        Err(refused.into_rustls())
    }

    delegate_signature_checks!();
}

/// The reason why a server refused a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RefusalReason {
    /// The client does not speak TLS, most likely because it has no TLS directory configured.
    NotTls,
    /// The client supports no compatible TLS version or algorithm.
    Incompatible,
    /// The client did not negotiate HTTP/2.
    Protocol,
    /// The client sent no certificate.
    NoCertificate,
    /// The certificate is from an untrusted CA or has a bad signature.
    Untrusted,
    /// The certificate has expired according to the server's clock.
    Expired,
    /// The certificate is not valid yet according to the server's clock.
    NotYetValid,
    /// The certificate is not valid for clients.
    Purpose,
    /// The certificate does not have exactly one identity, or exceeds a size limit.
    Identity,
    /// The client is from another trust domain.
    TrustDomain,
    /// The client refused the server's certificate or disconnected.
    PeerAborted,
    /// The client did not complete the handshake in time.
    Timeout,
    /// The handshake was evicted, or never started, because too many were in progress.
    Overloaded,
}

impl RefusalReason {
    /// All reasons, in declaration order.
    pub const ALL: [Self; 13] = [
        Self::NotTls,
        Self::Incompatible,
        Self::Protocol,
        Self::NoCertificate,
        Self::Untrusted,
        Self::Expired,
        Self::NotYetValid,
        Self::Purpose,
        Self::Identity,
        Self::TrustDomain,
        Self::PeerAborted,
        Self::Timeout,
        Self::Overloaded,
    ];

    /// Returns the value of the metric label.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotTls => "not_tls",
            Self::Incompatible => "incompatible",
            Self::Protocol => "protocol",
            Self::NoCertificate => "no_certificate",
            Self::Untrusted => "untrusted",
            Self::Expired => "expired",
            Self::NotYetValid => "not_yet_valid",
            Self::Purpose => "purpose",
            Self::Identity => "identity",
            Self::TrustDomain => "trust_domain",
            Self::PeerAborted => "peer_aborted",
            Self::Timeout => "timeout",
            Self::Overloaded => "overloaded",
        }
    }

    /// Returns whether the client was refused for its certificate. Port checks and lost connections
    /// are not.
    pub(crate) fn is_denial(self) -> bool {
        match self {
            Self::NoCertificate
            | Self::Untrusted
            | Self::Expired
            | Self::NotYetValid
            | Self::Purpose
            | Self::Identity
            | Self::TrustDomain => true,
            Self::NotTls
            | Self::Incompatible
            | Self::Protocol
            | Self::PeerAborted
            | Self::Timeout
            | Self::Overloaded => false,
        }
    }

    /// Classifies the error of a failed handshake.
    pub(crate) fn of(error: &io::Error) -> Self {
        error
            .get_ref()
            .and_then(|inner| inner.downcast_ref())
            .map_or(Self::PeerAborted, Self::of_rustls)
    }

    fn of_rustls(error: &rustls::Error) -> Self {
        use rustls::Error as E;
        if let E::InvalidCertificate(error) = error {
            return Self::of_certificate(error);
        }
        if matches!(error, E::NoCertificatesPresented) {
            return Self::NoCertificate;
        }
        if matches!(error, E::NoApplicationProtocol) {
            return Self::Protocol;
        }
        if matches!(error, E::AlertReceived(_)) {
            return Self::PeerAborted;
        }
        let is_too_large = matches!(
            error,
            E::InvalidMessage(
                InvalidMessage::HandshakePayloadTooLarge
                    | InvalidMessage::CertificatePayloadTooLarge
            )
        );
        if is_too_large {
            return Self::Identity;
        }
        let is_other_protocol = matches!(
            error,
            E::InvalidMessage(_)
                | E::InappropriateMessage { .. }
                | E::InappropriateHandshakeMessage { .. }
                | E::PeerSentOversizedRecord
        );
        if is_other_protocol {
            Self::NotTls
        } else {
            Self::Incompatible
        }
    }

    fn of_certificate(error: &CertificateError) -> Self {
        if is_expired(error) {
            return Self::Expired;
        }
        if is_not_yet_valid(error) {
            return Self::NotYetValid;
        }
        let is_purpose = matches!(
            error,
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. }
        );
        if is_purpose {
            return Self::Purpose;
        }
        match PeerRefusal::in_rustls(error) {
            None => Self::Untrusted,
            Some(PeerRefusal::Purpose { .. }) => Self::Purpose,
            Some(PeerRefusal::TrustDomain { .. }) => Self::TrustDomain,
            Some(
                PeerRefusal::Leaf(_)
                | PeerRefusal::NotWriter { .. }
                | PeerRefusal::Unexpected { .. },
            ) => Self::Identity,
        }
    }
}

/// A counter for each [`RefusalReason`].
#[derive(Debug, Default)]
pub(crate) struct RefusalCounters {
    counts: [AtomicU64; RefusalReason::ALL.len()],
}

impl RefusalCounters {
    pub(crate) fn count(&self, reason: RefusalReason) {
        let all = RefusalReason::ALL.iter().zip(&self.counts);
        for (_, count) in all.filter(|(counted, _)| **counted == reason) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn counts(&self) -> Vec<(RefusalReason, u64)> {
        let counts = self
            .counts
            .iter()
            .map(|count| count.load(Ordering::Relaxed));
        RefusalReason::ALL.into_iter().zip(counts).collect()
    }
}
