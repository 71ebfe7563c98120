//! The client side of TLS connections.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::SpiffeId;
use pyramid_runtime::Clock;
use pyramid_runtime::net::{BoxIo, Connect};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::{AlertDescription, CertificateError, ClientConfig, RootCertStore};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::bundle;
use crate::leaf::Timestamp;
use crate::tls::{self, Tls};
use crate::verifier::PeerRefusal;

/// The timeout for the handshake. It is shorter than the callers' 5 s call timeout, so that they
/// see this more specific error.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The size of the buffer for the server's first HTTP/2 bytes. Larger reads bypass it.
const FIRST_READ_BYTES: usize = 64;
/// The maximum number of server names listed in an error.
const NAMES_LISTED_MAX: usize = 8;

/// Wraps a [`Connect`] with TLS. The server must be a Writer in the client's trust domain, and its
/// certificate must match the host of the address.
///
/// In TLS 1.3, the server rejects a client certificate only after the client considers the
/// handshake complete. [`Connect::connect`] therefore waits for the server's first bytes, which
/// HTTP/2 sends unprompted, so that it can report a rejection.
#[derive(Clone)]
pub struct TlsConnect {
    credentials: ClientCredentials,
    inner: Arc<dyn Connect>,
    expected: Option<SpiffeId>,
}

/// The certificate that a client presents and the roots that it trusts.
#[derive(Clone)]
enum ClientCredentials {
    /// The client uses the certificate and the bundle from a TLS directory.
    Directory(Tls),
    /// The client presents no certificate; see [`connect_without_identity`].
    Anonymous {
        config: Arc<ClientConfig>,
        bundle: Arc<Path>,
    },
}

impl fmt::Debug for ClientCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(tls) => tls.fmt(f),
            Self::Anonymous { bundle, .. } => write!(f, "only {}", bundle.display()),
        }
    }
}

impl fmt::Debug for TlsConnect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsConnect")
            .field("proof", &self.credentials)
            .field("expected", &self.expected)
            .finish_non_exhaustive()
    }
}

/// Wraps `inner` with TLS for a client that has no certificate yet. The server must have the
/// identity `server`, chain to `bundle_pem` and match the host of the address. `bundle_path` names
/// the source of the bundle in error messages.
///
/// # Errors
///
/// Fails if the bundle is invalid.
pub fn connect_without_identity(
    bundle_pem: &str,
    bundle_path: &Path,
    server: SpiffeId,
    clock: &Arc<dyn Clock>,
    inner: Arc<dyn Connect>,
) -> Result<TlsConnect, bundle::Error> {
    let mut roots = RootCertStore::empty();
    for root in bundle::parse(bundle_pem.as_bytes())? {
        roots.add(root).map_err(|_damaged| bundle::Error::NotPem)?;
    }
    let config = tls::anonymous_config(Arc::new(roots), server, clock);
    let credentials = ClientCredentials::Anonymous {
        config: Arc::new(config),
        bundle: bundle_path.into(),
    };
    Ok(TlsConnect {
        credentials,
        inner,
        expected: None,
    })
}

/// The reason why a connection failed. [`Connect::connect`] wraps it in an [`io::Error`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is not of the form `host:port`.
    #[error("{address:?} is not host:port")]
    Address {
        /// The invalid address.
        address: String,
    },
    /// The port belongs to another program, or the server runs without TLS.
    #[error(
        "the server does not speak TLS; check the port and that the server was started with a TLS \
         directory"
    )]
    NotTls,
    /// The server does not support TLS 1.3 with HTTP/2.
    #[error("the server does not support TLS 1.3 with HTTP/2; check the port")]
    Incompatible,
    /// The server's certificate is from an untrusted CA.
    #[error(
        "the server's certificate is not signed by a CA in {}; use the ca.crt of the server's \
         cluster",
        .bundle.display()
    )]
    Untrusted {
        /// The path of the client's trust bundle.
        bundle: PathBuf,
    },
    /// The address belongs to another server, or the certificate lacks this name.
    #[error("the server's certificate is not valid for {expected}{}", format_presented_names(.presented))]
    Name {
        /// The host in the address.
        expected: String,
        /// The first few DNS names and IP addresses in the certificate.
        presented: Vec<String>,
    },
    /// The server's certificate has expired according to the local clock.
    #[error(
        "the server's certificate expired at {not_after} and the local time is {now}; renew it or \
         check this machine's clock"
    )]
    Expired {
        /// The expiry of the certificate.
        not_after: Timestamp,
        /// The local time.
        now: Timestamp,
    },
    /// The server's certificate is not valid yet according to the local clock.
    #[error(
        "the server's certificate is not valid before {not_before} and the local time is {now}; \
         check this machine's clock"
    )]
    NotYetValid {
        /// The start of the certificate's validity.
        not_before: Timestamp,
        /// The local time.
        now: Timestamp,
    },
    /// The server presented a client certificate.
    #[error(
        "the server's certificate is not valid for servers; check that the server was not started \
         with a client's TLS directory"
    )]
    Purpose,
    /// The server's identity is not acceptable.
    #[error("the server is not trusted: {source}")]
    Refused {
        /// The check that failed.
        source: PeerRefusal,
    },
    /// The server does not trust the client's CA.
    #[error(
        "the server refused the certificate of {identity}: it does not trust the issuing CA; get \
         tls.crt from that cluster's CA"
    )]
    ClientCertUntrusted {
        /// The client's identity.
        identity: SpiffeId,
    },
    /// The client's certificate is not valid according to the server's clock.
    #[error(
        "the server refused the certificate of {identity}: the certificate is not valid by the \
         server's clock and expires at {not_after}; renew it or check both clocks"
    )]
    ClientCertExpired {
        /// The client's identity.
        identity: SpiffeId,
        /// The expiry of the client's certificate.
        not_after: Timestamp,
    },
    /// The client's certificate lacks client usage or an identity in the server's trust domain.
    #[error(
        "the server refused the certificate of {identity}: not a client of the server's trust \
         domain; use the TLS directory of that cluster"
    )]
    ClientCertRefused {
        /// The client's identity.
        identity: SpiffeId,
    },
    /// The server requires a client certificate and received none.
    #[error("the server requires a client certificate and did not receive one")]
    ClientCertMissing,
    /// The connection was closed without a TLS alert.
    #[error(
        "the server closed the connection during the handshake; check that it is running, has not \
         reached its open file limit, uses TLS and trusts the client certificate"
    )]
    Closed,
    /// The kernel accepted the connection, but the process did not respond. This does not point to
    /// TLS: a server without it rejects the handshake at once.
    #[error(
        "the server accepted the connection but did not respond within {0:?}; it may be paused, \
         overloaded or still starting"
    )]
    Timeout(Duration),
    /// The handshake failed with another TLS error.
    #[error("TLS: {0}")]
    Tls(rustls::Error),
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = match error {
            Error::Address { .. } => io::ErrorKind::InvalidInput,
            Error::NotTls
            | Error::Incompatible
            | Error::Untrusted { .. }
            | Error::Name { .. }
            | Error::Expired { .. }
            | Error::NotYetValid { .. }
            | Error::Purpose
            | Error::Refused { .. }
            | Error::Tls(_) => io::ErrorKind::InvalidData,
            Error::ClientCertUntrusted { .. }
            | Error::ClientCertExpired { .. }
            | Error::ClientCertRefused { .. }
            | Error::ClientCertMissing => io::ErrorKind::PermissionDenied,
            Error::Closed => io::ErrorKind::ConnectionAborted,
            Error::Timeout(_) => io::ErrorKind::TimedOut,
        };
        Self::new(kind, error)
    }
}

impl Tls {
    /// Wraps `inner` with mutual TLS for outgoing connections.
    #[must_use]
    pub fn connect(&self, inner: Arc<dyn Connect>) -> TlsConnect {
        TlsConnect {
            credentials: ClientCredentials::Directory(self.clone()),
            inner,
            expected: None,
        }
    }
}

impl TlsConnect {
    /// Restricts connections to a server with exactly this identity.
    #[must_use]
    pub fn expecting(self, identity: SpiffeId) -> Self {
        Self {
            expected: Some(identity),
            ..self
        }
    }

    async fn handshake(&self, name: ServerName<'static>, io: BoxIo) -> Result<BoxIo, Error> {
        let config = match &self.credentials {
            ClientCredentials::Directory(tls) => tls.client_config(self.expected.clone()),
            ClientCredentials::Anonymous { config, .. } => Arc::clone(config),
        };
        let connector = TlsConnector::from(config);
        let stream = connector
            .connect(name, io)
            .await
            .map_err(|error| self.classify_error(&error))?;
        if stream.get_ref().1.alpn_protocol() != Some(tls::ALPN) {
            return Err(Error::Incompatible);
        }
        if matches!(self.credentials, ClientCredentials::Anonymous { .. }) {
            // Without a client certificate, the server cannot reject the client late.
            return Ok(Box::new(stream));
        }
        let mut stream = BufReader::with_capacity(FIRST_READ_BYTES, stream);
        let is_closed = stream
            .fill_buf()
            .await
            .map_err(|error| self.classify_error(&error))?
            .is_empty();
        if is_closed {
            Err(Error::Closed)
        } else {
            Ok(Box::new(stream))
        }
    }

    /// Translates a handshake error into an actionable [`Error`].
    fn classify_error(&self, error: &io::Error) -> Error {
        let inner = error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<rustls::Error>());
        let Some(error) = inner else {
            return Error::Closed;
        };
        if let rustls::Error::InvalidCertificate(error) = error {
            return self.classify_certificate_error(error);
        }
        if let rustls::Error::AlertReceived(alert) = error {
            return self.classify_alert(*alert);
        }
        if matches!(error, rustls::Error::InvalidMessage(_)) {
            return Error::NotTls;
        }
        if matches!(error, rustls::Error::PeerIncompatible(_)) {
            return Error::Incompatible;
        }
        Error::Tls(error.clone())
    }

    fn classify_certificate_error(&self, error: &CertificateError) -> Error {
        if let Some(refused) = PeerRefusal::in_rustls(error) {
            return Error::Refused {
                source: refused.clone(),
            };
        }
        if let CertificateError::ExpiredContext { time, not_after } = error {
            return Error::Expired {
                not_after: timestamp(*not_after),
                now: timestamp(*time),
            };
        }
        if let CertificateError::NotValidYetContext { time, not_before } = error {
            return Error::NotYetValid {
                not_before: timestamp(*not_before),
                now: timestamp(*time),
            };
        }
        if let CertificateError::NotValidForNameContext {
            expected,
            presented,
        } = error
        {
            let expected = expected.to_str().into_owned();
            let hosts = presented.iter().filter_map(|name| host_name(name));
            return Error::Name {
                expected,
                presented: hosts.take(NAMES_LISTED_MAX).collect(),
            };
        }
        if matches!(error, CertificateError::InvalidPurposeContext { .. }) {
            return Error::Purpose;
        }
        if matches!(
            error,
            CertificateError::UnknownIssuer | CertificateError::BadSignature
        ) {
            return Error::Untrusted {
                bundle: match &self.credentials {
                    ClientCredentials::Directory(tls) => {
                        tls.directory().join(crate::directory::BUNDLE_FILE)
                    }
                    ClientCredentials::Anonymous { bundle, .. } => bundle.to_path_buf(),
                },
            };
        }
        Error::Tls(rustls::Error::InvalidCertificate(error.clone()))
    }

    fn classify_alert(&self, alert: AlertDescription) -> Error {
        use AlertDescription as A;
        // Alerts about the client certificate only make sense if one was presented.
        if let ClientCredentials::Directory(tls) = &self.credentials
            && let Some(error) = classify_client_cert_alert(tls, alert)
        {
            return error;
        }
        if matches!(alert, A::CertificateRequired) {
            return Error::ClientCertMissing;
        }
        if matches!(
            alert,
            A::ProtocolVersion | A::NoApplicationProtocol | A::HandshakeFailure
        ) {
            return Error::Incompatible;
        }
        Error::Tls(rustls::Error::AlertReceived(alert))
    }
}

/// Translates an alert if it concerns the client's certificate.
fn classify_client_cert_alert(tls: &Tls, alert: AlertDescription) -> Option<Error> {
    use AlertDescription as A;
    let identity = tls.identity().clone();
    if matches!(alert, A::UnknownCA | A::DecryptError) {
        return Some(Error::ClientCertUntrusted { identity });
    }
    if matches!(alert, A::CertificateExpired) {
        let not_after = Timestamp {
            ms: tls.status().not_after_ms,
        };
        return Some(Error::ClientCertExpired {
            identity,
            not_after,
        });
    }
    let is_refusal = matches!(
        alert,
        A::BadCertificate | A::UnsupportedCertificate | A::CertificateUnknown | A::AccessDenied
    );
    is_refusal.then_some(Error::ClientCertRefused { identity })
}

#[async_trait::async_trait]
impl Connect for TlsConnect {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        let name = server_name(address).ok_or_else(|| Error::Address {
            address: address.to_owned(),
        })?;
        let io = self.inner.connect(address).await?;
        match timeout(CONNECT_TIMEOUT, Box::pin(self.handshake(name, io))).await {
            Ok(done) => Ok(done?),
            Err(_elapsed) => Err(Error::Timeout(CONNECT_TIMEOUT).into()),
        }
    }
}

/// Extracts the DNS name or IP address from `host:port`. IPv6 addresses are in brackets.
fn server_name(address: &str) -> Option<ServerName<'static>> {
    let (host, _port) = address.rsplit_once(':')?;
    let host = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    ServerName::try_from(host.to_owned()).ok()
}

/// Extracts a DNS name or IP address from an alternative name, which rustls provides only in its
/// `Debug` format. Returns `None` for other kinds, such as the URI with the identity.
fn host_name(name: &str) -> Option<String> {
    if let Some(address) = name.strip_prefix("IpAddress(") {
        let address: IpAddr = address.strip_suffix(')')?.parse().ok()?;
        return Some(address.to_string());
    }
    name.strip_prefix("DnsName(\"")?
        .strip_suffix("\")")
        .map(str::to_owned)
}

/// Returns the end of the message of [`Error::Name`].
fn format_presented_names(hosts: &[String]) -> String {
    if hosts.is_empty() {
        return " or any other host; reissue it with this name".to_owned();
    }
    format!(", only for {}; use one of these names", hosts.join(", "))
}

fn timestamp(time: UnixTime) -> Timestamp {
    Timestamp {
        ms: time.as_secs().saturating_mul(1000),
    }
}
