//! Network code that the stores and the fetcher share: connection error diagnosis, CA loading, the
//! address blocklist and `Content-Range` parsing.

pub(crate) mod client;

use std::{
    error::Error,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::Range,
    path::Path,
    str::FromStr,
    sync::Arc,
};

use hyper_rustls::ConfigBuilderExt;
use pyramid_runtime::input;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier,
    crypto::ring,
    pki_types::{CertificateDer, pem::PemObject},
};

/// The maximum number of characters of remote text that an error message quotes.
const TEXT_LEN_MAX: usize = 200;

/// The cause of a connection failure. Each variant has its own advice for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FailureCause {
    /// The DNS lookup failed.
    DnsFailure,
    /// No server is listening on the port.
    ConnectRefused,
    /// The host is unreachable.
    Unreachable,
    /// The server did not respond in time.
    Timeout,
    /// The server closed the connection before the response was complete.
    Closed,
    /// The server's certificate is signed by an untrusted CA.
    UntrustedIssuer,
    /// The server's certificate does not match the host name.
    HostnameMismatch,
    /// The server's certificate has expired or is not yet valid.
    OutsideValidity,
    /// The server does not speak TLS.
    NotTls,
    /// The server does not speak HTTP, or requires TLS.
    NotHttp,
    /// The host has an address that no object store may have.
    Blocked(BlockedAddress),
    /// The proxy could not be reached, or did not open a connection to the server.
    Proxy(String),
    /// The handshake failed for another reason.
    Tls(String),
    Other(String),
}

impl FailureCause {
    /// Returns whether retries will keep failing until a setting, certificate or clock is changed.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            Self::UntrustedIssuer
            | Self::HostnameMismatch
            | Self::OutsideValidity
            | Self::NotTls
            | Self::NotHttp
            | Self::Blocked(_)
            | Self::Tls(_) => true,
            Self::DnsFailure
            | Self::ConnectRefused
            | Self::Unreachable
            | Self::Timeout
            | Self::Closed
            | Self::Proxy(_)
            | Self::Other(_) => false,
        }
    }

    /// Describes the failure and how to fix it. `ca_setting` is the flag that sets the CA for
    /// `server`.
    pub(crate) fn text(&self, server: &str, ca_setting: &str) -> String {
        match self {
            Self::DnsFailure => format!("cannot resolve {server}; check the host name"),
            Self::ConnectRefused => {
                format!(
                    "connection refused by {server}; check the address and that the server is \
                     running"
                )
            }
            Self::Unreachable => format!("no route to {server}"),
            Self::Timeout => format!("{server} did not respond in time"),
            Self::Closed => {
                format!("{server} closed the connection before the response was complete")
            }
            Self::UntrustedIssuer => format!(
                "the certificate of {server} is signed by an untrusted CA; set the correct CA \
                 with {ca_setting}"
            ),
            Self::HostnameMismatch => format!(
                "the certificate of {server} does not match the host name; use a name that the \
                 certificate lists, or reissue the certificate for this host name"
            ),
            Self::OutsideValidity => format!(
                "the certificate of {server} has expired or is not yet valid; renew it or \
                 correct the local clock"
            ),
            Self::NotTls => format!("{server} does not speak TLS; use http:// or another port"),
            Self::NotHttp => {
                format!("{server} does not speak plain HTTP; use https:// if the server has TLS")
            }
            Self::Blocked(blocked) => blocked.to_string(),
            Self::Proxy(text) => format!(
                "cannot reach {server} through the proxy ({text}); check HTTPS_PROXY and \
                 HTTP_PROXY, or add the host to NO_PROXY"
            ),
            Self::Tls(text) => format!("the TLS handshake with {server} failed: {text}"),
            Self::Other(text) => format!("{server}: {text}"),
        }
    }
}

/// A URL resolves to a blocked address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the address {0} is blocked because it is reserved or may be a cloud metadata service")]
pub(crate) struct BlockedAddress(IpAddr);

/// The connection to a proxy failed.
#[derive(Debug, thiserror::Error)]
#[error("connect to the proxy")]
struct ProxyError(#[source] Box<dyn Error + Send + Sync>);

/// Classifies a connection error by walking its source chain.
pub(crate) fn cause(error: &(dyn Error + 'static)) -> FailureCause {
    if let Some(blocked) = sources(error).find_map(|it| it.downcast_ref::<BlockedAddress>()) {
        return FailureCause::Blocked(*blocked);
    }
    // The tunnel's error type is private, so match on its message.
    if sources(error).any(|it| it.is::<ProxyError>() || it.to_string().starts_with("tunnel error"))
    {
        let last = sources(error).last().unwrap_or(error);
        return FailureCause::Proxy(sanitize(&last.to_string()));
    }
    let mut fallback = None;
    let mut last = error;
    for error in sources(error) {
        if let Some(cause) = tls_cause(error) {
            return cause;
        }
        // Prefer the innermost error that can be classified.
        fallback = socket_cause(error).or(fallback);
        last = error;
    }
    fallback.unwrap_or_else(|| FailureCause::Other(sanitize(&last.to_string())))
}

/// Iterates over an error and its sources. Unlike `Error::source`, it includes the error that an
/// [`io::Error`] wraps.
pub(crate) fn sources<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| {
        match error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref)
        {
            Some(inner) => Some(inner as &(dyn Error + 'static)),
            None => error.source(),
        }
    })
}

fn tls_cause(error: &(dyn Error + 'static)) -> Option<FailureCause> {
    let error = error.downcast_ref::<rustls::Error>()?;
    if let rustls::Error::InvalidCertificate(error) = error {
        // A CA with the right name but a different key results in a bad signature.
        if matches!(
            error,
            CertificateError::UnknownIssuer | CertificateError::BadSignature
        ) {
            return Some(FailureCause::UntrustedIssuer);
        }
        if matches!(
            error,
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        ) {
            return Some(FailureCause::HostnameMismatch);
        }
        if matches!(
            error,
            CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. }
        ) {
            return Some(FailureCause::OutsideValidity);
        }
    }
    if matches!(error, rustls::Error::InvalidMessage(_)) {
        return Some(FailureCause::NotTls);
    }
    Some(FailureCause::Tls(sanitize(&error.to_string())))
}

fn socket_cause(error: &(dyn Error + 'static)) -> Option<FailureCause> {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        let kind = error.kind();
        if kind == ErrorKind::ConnectionRefused {
            return Some(FailureCause::ConnectRefused);
        }
        if matches!(
            kind,
            ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable
        ) {
            return Some(FailureCause::Unreachable);
        }
        if kind == ErrorKind::TimedOut {
            return Some(FailureCause::Timeout);
        }
        if matches!(
            kind,
            ErrorKind::ConnectionReset
                | ErrorKind::ConnectionAborted
                | ErrorKind::BrokenPipe
                | ErrorKind::UnexpectedEof
        ) {
            return Some(FailureCause::Closed);
        }
        return None;
    }
    if let Some(error) = error.downcast_ref::<hyper::Error>() {
        if error.is_parse() {
            return Some(FailureCause::NotHttp);
        }
        if error.is_timeout() {
            return Some(FailureCause::Timeout);
        }
        if error.is_incomplete_message() || error.is_closed() || error.is_canceled() {
            return Some(FailureCause::Closed);
        }
        return None;
    }
    // The connector's error type is private, so match on its message.
    error
        .to_string()
        .starts_with("dns error")
        .then_some(FailureCause::DnsFailure)
}

/// Truncates remote text and puts it on one line.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(TEXT_LEN_MAX)
        .collect()
}

/// The maximum size of a CA file in bytes. Debian's bundle is 220 kB.
const CA_FILE_LEN_MAX: u64 = 4 << 20;

/// An error from loading the trusted CA certificates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// The configured CA file is unreadable or invalid.
    #[error("{path}: {reason}; provide a PEM file with the object store's CA certificate")]
    File { path: String, reason: String },
    /// The system has no CA bundle.
    #[error(
        "no system CA bundle found; install ca-certificates or provide a file with the object \
         store's CA certificate"
    )]
    NoNativeRoots,
}

/// Reads and validates a CA file, and returns its PEM text.
pub(crate) fn read_ca_file(path: &Path) -> Result<Vec<u8>, TrustError> {
    let failed = |reason: String| TrustError::File {
        path: path.display().to_string(),
        reason,
    };
    let text =
        input::read_file(path, CA_FILE_LEN_MAX).map_err(|error| failed(error.to_string()))?;
    let pem = text.into_bytes();
    roots(&pem).map_err(failed)?;
    Ok(pem)
}

/// Parses PEM text that must contain at least one CA certificate.
fn roots(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        let certificate = certificate.map_err(|error| format!("invalid PEM: {error}"))?;
        roots
            .add(certificate)
            .map_err(|error| format!("invalid certificate: {error}"))?;
    }
    if roots.is_empty() {
        return Err("the file contains no certificate".to_owned());
    }
    Ok(roots)
}

/// Builds a TLS client configuration that trusts the CAs in `pem`, or the system's CAs if `pem` is
/// `None`.
pub(crate) fn client_config(pem: Option<&[u8]>) -> Result<ClientConfig, TrustError> {
    let builder = match pem {
        Some(pem) => {
            let roots = roots(pem).map_err(|reason| TrustError::File {
                path: "the CA file".to_owned(),
                reason,
            })?;
            builder().with_root_certificates(roots)
        }
        None => builder()
            .with_native_roots()
            .map_err(|_| TrustError::NoNativeRoots)?,
    };
    Ok(builder.with_no_client_auth())
}

/// Builds a TLS client configuration that trusts no CA.
fn empty_trust_config() -> ClientConfig {
    builder()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth()
}

/// Selects the crypto provider explicitly, so that the process-wide default does not matter.
fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default TLS versions")
}

/// The addresses of metadata services outside the link-local ranges.
const METADATA_V4: [Ipv4Addr; 3] = [
    Ipv4Addr::new(100, 100, 100, 200),
    Ipv4Addr::new(168, 63, 129, 16),
    Ipv4Addr::new(192, 0, 0, 192),
];
const METADATA_V6: [Ipv6Addr; 2] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
];

/// Returns whether an object store may have this address. Loopback and private addresses are
/// allowed.
///
/// Cloud metadata services return the machine's credentials to any local caller. Blocking their
/// addresses prevents a Writer from using a reader for server-side request forgery.
pub(crate) fn is_allowed_address(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => is_allowed_v4(address),
        IpAddr::V6(address) => {
            let is_special = address.is_unspecified()
                || address.is_multicast()
                || address.is_unicast_link_local()
                || METADATA_V6.contains(&address);
            !is_special && embedded_ipv4(address).is_none_or(is_allowed_v4)
        }
    }
}

fn is_allowed_v4(address: Ipv4Addr) -> bool {
    let is_this_network = address.octets().first() == Some(&0);
    !(is_this_network
        || address.is_link_local()
        || address.is_multicast()
        || address.is_broadcast()
        || METADATA_V4.contains(&address))
}

/// Returns the IPv4 address embedded in a mapped, NAT64, 6to4 or IPv4-compatible address.
fn embedded_ipv4(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let of = |high: u16, low: u16| {
        let [a, b] = high.to_be_bytes();
        let [c, d] = low.to_be_bytes();
        Ipv4Addr::new(a, b, c, d)
    };
    match address.segments() {
        [0, 0, 0, 0, 0, 0xffff, high, low]
        | [0x64, 0xff9b, 0, 0, 0, 0, high, low]
        | [0x2002, high, low, ..] => Some(of(high, low)),
        // The guard excludes `::1`, which has the same form.
        [0, 0, 0, 0, 0, 0, high, low] if high != 0 => Some(of(high, low)),
        _ => None,
    }
}

/// A parsed `Content-Range` header, such as `bytes 3-9/20`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContentRange {
    /// A non-empty byte range within the object.
    pub(crate) range: Range<u64>,
    /// The length of the whole object in bytes.
    pub(crate) total_len: u64,
}

/// The header is malformed or does not state the total length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InvalidContentRange;

impl FromStr for ContentRange {
    type Err = InvalidContentRange;

    fn from_str(text: &str) -> Result<Self, InvalidContentRange> {
        let parsed = || {
            let (range, total) = text.strip_prefix("bytes ")?.split_once('/')?;
            let (first, last) = range.split_once('-')?;
            let first: u64 = first.parse().ok()?;
            let last: u64 = last.parse().ok()?;
            let end = last.checked_add(1)?;
            let total_len = total.parse().ok()?;
            (first < end && end <= total_len).then_some(Self {
                range: first..end,
                total_len,
            })
        };
        parsed().ok_or(InvalidContentRange)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_and_link_local_addresses_are_blocked() {
        for (address, allowed) in [
            ("169.254.169.254", false),
            ("169.254.0.0", false),
            ("169.254.255.255", false),
            ("169.253.255.255", true),
            ("169.255.0.0", true),
            ("0.0.0.0", false),
            ("0.255.255.255", false),
            ("1.0.0.0", true),
            ("100.100.100.200", false),
            ("100.100.100.201", true),
            ("168.63.129.16", false),
            ("168.63.129.17", true),
            ("192.0.0.192", false),
            ("192.0.0.191", true),
            ("223.255.255.255", true),
            ("224.0.0.1", false),
            ("255.255.255.255", false),
            ("127.0.0.1", true),
            ("10.0.0.1", true),
            ("192.168.1.1", true),
            ("::1", true),
            ("::", false),
            ("fe80::1", false),
            ("febf:ffff::1", false),
            ("fec0::1", true),
            ("fe7f::1", true),
            ("ff02::1", false),
            ("fd00:ec2::254", false),
            ("fd00:ec2::255", true),
            ("fd20:ce::254", false),
            ("fd00::1", true),
            ("::ffff:169.254.169.254", false),
            ("::ffff:127.0.0.1", true),
            ("::169.254.169.254", false),
            ("64:ff9b::a9fe:a9fe", false),
            ("64:ff9b::7f00:1", true),
            ("2002:a9fe:a9fe::1", false),
            ("2002:a9fd:a9fe::1", true),
            ("2001:db8::1", true),
        ] {
            assert_eq!(
                is_allowed_address(address.parse().unwrap()),
                allowed,
                "{address}"
            );
        }
    }

    #[test]
    fn content_range_must_be_within_the_object() {
        for (text, range, total_len) in [
            ("bytes 3-9/20", 3..10, 20),
            ("bytes 0-0/1", 0..1, 1),
            ("bytes 19-19/20", 19..20, 20),
        ] {
            assert_eq!(
                text.parse(),
                Ok(ContentRange { range, total_len }),
                "{text}"
            );
        }
        for text in [
            "",
            "3-9/20",
            "bytes */20",
            "bytes 3-9/*",
            "bytes 9-3/20",
            "bytes 3-20/20",
            "bytes 3-9",
            "bytes -9/20",
            "bytes 3-18446744073709551615/18446744073709551615",
            "items 3-9/20",
        ] {
            assert_eq!(
                text.parse::<ContentRange>(),
                Err(InvalidContentRange),
                "{text}"
            );
        }
    }
}
