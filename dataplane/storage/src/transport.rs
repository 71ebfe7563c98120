//! Why a server gave no answer at all: one reading of the errors of sockets, TLS and HTTP, for the
//! S3 store and for the fetcher.
//!
//! Addresses that no URL may lead to.
//!
//! A machine in a cloud hands its credentials to everybody who asks a certain address from inside.
//! A Writer that told a pusher to fetch from there would have the pusher's network for its own.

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
use rustls::{
    CertificateError, ClientConfig, RootCertStore,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, pem::PemObject},
};

/// Longest text of somebody else in our errors. Unit: characters.
const TEXT_LEN_MAX: usize = 200;

/// What was in the way. Each variant is another thing to do for whoever reads the text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The name has no address.
    NameUnknown,
    /// Nothing listens there.
    ConnectRefused,
    /// No way leads there.
    Unreachable,
    /// No answer in time.
    Timeout,
    /// The other side ended the connection before its answer was complete.
    Closed,
    /// The server's certificate is signed by nobody who is trusted here.
    UntrustedIssuer,
    /// The server's certificate is for another name.
    WrongName,
    /// The server's certificate is past its end, or before its beginning.
    NotValidNow,
    /// The server does not speak TLS.
    NotTls,
    /// The server does not speak HTTP, or only inside of TLS.
    NotHttp,
    /// The handshake failed for another reason.
    Tls(String),
    /// Something else.
    Other(String),
}

impl Cause {
    /// Trying again fails again until somebody changes a setting, a certificate or a clock.
    pub(crate) fn is_lasting(&self) -> bool {
        match self {
            Self::UntrustedIssuer
            | Self::WrongName
            | Self::NotValidNow
            | Self::NotTls
            | Self::NotHttp
            | Self::Tls(_) => true,
            Self::NameUnknown
            | Self::ConnectRefused
            | Self::Unreachable
            | Self::Timeout
            | Self::Closed
            | Self::Other(_) => false,
        }
    }

    /// What happened with `server` and what to do. `ca_setting` names the setting that holds the
    /// certificate authority of that server.
    pub(crate) fn text(&self, server: &str, ca_setting: &str) -> String {
        match self {
            Self::NameUnknown => format!("the name of {server} has no address; is it right?"),
            Self::ConnectRefused => {
                format!("nothing listens at {server}; is the address right and the server running?")
            }
            Self::Unreachable => format!("no network route leads to {server}"),
            Self::Timeout => format!("{server} did not answer in time"),
            Self::Closed => format!("{server} ended the connection before its answer was complete"),
            Self::UntrustedIssuer => format!(
                "the certificate of {server} is signed by an authority that is not trusted here; \
                 give the right one with {ca_setting}"
            ),
            Self::WrongName => format!(
                "the certificate of {server} is for another name; use a name that stands in it, \
                 or give the server a certificate for this one"
            ),
            Self::NotValidNow => format!(
                "the certificate of {server} is not valid at this time; renew it, or set the clock \
                 of this machine"
            ),
            Self::NotTls => format!("{server} does not speak TLS; use http:// or another port"),
            Self::NotHttp => {
                format!("{server} does not speak plain HTTP; use https:// if it has TLS")
            }
            Self::Tls(text) => format!("the TLS handshake with {server} failed: {text}"),
            Self::Other(text) => format!("{server}: {text}"),
        }
    }
}

/// Looks through an error and all that it was made from.
pub(crate) fn cause(error: &(dyn Error + 'static)) -> Cause {
    let mut current = Some(error);
    let mut fallback = None;
    let mut last = error;
    while let Some(error) = current {
        if let Some(cause) = of_tls(error) {
            return cause;
        }
        // Deeper errors say it better, unless there are none.
        fallback = of_socket(error).or(fallback);
        last = error;
        let inside = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        current = match inside {
            Some(inside) => Some(inside),
            None => error.source(),
        };
    }
    fallback.unwrap_or_else(|| Cause::Other(shortened(&last.to_string())))
}

fn of_tls(error: &(dyn Error + 'static)) -> Option<Cause> {
    let error = error.downcast_ref::<rustls::Error>()?;
    if let rustls::Error::InvalidCertificate(error) = error {
        // An authority of the same name with another key shows as a bad signature.
        if matches!(error, CertificateError::UnknownIssuer | CertificateError::BadSignature) {
            return Some(Cause::UntrustedIssuer);
        }
        if matches!(
            error,
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        ) {
            return Some(Cause::WrongName);
        }
        if matches!(
            error,
            CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. }
        ) {
            return Some(Cause::NotValidNow);
        }
    }
    if matches!(error, rustls::Error::InvalidMessage(_)) {
        return Some(Cause::NotTls);
    }
    Some(Cause::Tls(shortened(&error.to_string())))
}

fn of_socket(error: &(dyn Error + 'static)) -> Option<Cause> {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        let kind = error.kind();
        if kind == ErrorKind::ConnectionRefused {
            return Some(Cause::ConnectRefused);
        }
        if matches!(kind, ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable) {
            return Some(Cause::Unreachable);
        }
        if kind == ErrorKind::TimedOut {
            return Some(Cause::Timeout);
        }
        if matches!(
            kind,
            ErrorKind::ConnectionReset
                | ErrorKind::ConnectionAborted
                | ErrorKind::BrokenPipe
                | ErrorKind::UnexpectedEof
        ) {
            return Some(Cause::Closed);
        }
        return None;
    }
    if let Some(error) = error.downcast_ref::<hyper::Error>() {
        if error.is_parse() {
            return Some(Cause::NotHttp);
        }
        if error.is_timeout() {
            return Some(Cause::Timeout);
        }
        if error.is_incomplete_message() || error.is_closed() || error.is_canceled() {
            return Some(Cause::Closed);
        }
        return None;
    }
    // The connector's own type is private; its text is not likely to change.
    error.to_string().starts_with("dns error").then_some(Cause::NameUnknown)
}

/// Text of somebody else, in one line of a bearable length.
pub(crate) fn shortened(text: &str) -> String {
    text.chars().map(|one| if one.is_control() { ' ' } else { one }).take(TEXT_LEN_MAX).collect()
}

/// Longest file with certificate authorities. Unit: bytes. Debian's bundle has 220 kB.
const CA_FILE_LEN_MAX: u64 = 4 << 20;

/// Why there is nobody to believe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// The file of the settings cannot be used.
    #[error("{path}: {reason}; give a PEM file with the certificate authority of the object store")]
    File {
        /// The file.
        path: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The machine has none of its own.
    #[error(
        "this machine has no bundle of certificate authorities; install ca-certificates or name a \
         file with the authority of the object store"
    )]
    NoNativeRoots,
}

/// The text of a file of certificate authorities that was seen to be right.
pub(crate) fn read_ca_file(path: &Path) -> Result<Vec<u8>, TrustError> {
    let failed = |reason: String| TrustError::File { path: path.display().to_string(), reason };
    let len = std::fs::metadata(path).map_err(|error| failed(error.to_string()))?.len();
    if len > CA_FILE_LEN_MAX {
        return Err(failed(format!("it has {len} bytes, at most {CA_FILE_LEN_MAX} are read")));
    }
    let pem = std::fs::read(path).map_err(|error| failed(error.to_string()))?;
    roots(&pem).map_err(failed)?;
    Ok(pem)
}

/// The authorities of a PEM text; at least one.
fn roots(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        let certificate = certificate.map_err(|error| format!("it is not PEM: {error}"))?;
        roots.add(certificate).map_err(|error| format!("a certificate in it is bad: {error}"))?;
    }
    if roots.is_empty() {
        return Err("no certificate is in it".to_owned());
    }
    Ok(roots)
}

/// A client that believes the authorities of a PEM text that [`read_ca_file`] has seen, else those of the
/// machine.
pub(crate) fn client_config(pem: Option<&[u8]>) -> Result<ClientConfig, TrustError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring has cipher suites for the default versions of TLS");
    let builder = match pem {
        Some(pem) => {
            let roots = roots(pem).map_err(|reason| TrustError::File {
                path: "the file with certificate authorities".to_owned(),
                reason,
            })?;
            builder.with_root_certificates(roots)
        }
        None => builder.with_native_roots().map_err(|_| TrustError::NoNativeRoots)?,
    };
    Ok(builder.with_no_client_auth())
}

/// A client that believes nobody.
pub(crate) fn trusting_nobody() -> ClientConfig {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring has cipher suites for the default versions of TLS")
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth()
}

/// Handed in everywhere, so that nothing depends on a default that some program has set.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Metadata services outside of the link-local ranges.
const METADATA_V4: [Ipv4Addr; 3] = [
    Ipv4Addr::new(100, 100, 100, 200),
    Ipv4Addr::new(168, 63, 129, 16),
    Ipv4Addr::new(192, 0, 0, 192),
];
const METADATA_V6: [Ipv6Addr; 2] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
];

/// Whether an object store can be at this address. Loopback and private networks can have one.
pub(crate) fn is_allowed_address(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => is_allowed_v4(address),
        IpAddr::V6(address) => {
            let is_special = address.is_unspecified()
                || address.is_multicast()
                || address.is_unicast_link_local()
                || METADATA_V6.contains(&address);
            !is_special && embedded(address).is_none_or(is_allowed_v4)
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

/// The IPv4 address that a mapped, a translated, a 6to4 or a compatible one leads to.
fn embedded(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let of = |high: u16, low: u16| {
        let ([a, b], [c, d]) = (high.to_be_bytes(), low.to_be_bytes());
        Ipv4Addr::new(a, b, c, d)
    };
    match address.segments() {
        [0, 0, 0, 0, 0, 0xffff, high, low]
        | [0x64, 0xff9b, 0, 0, 0, 0, high, low]
        | [0x2002, high, low, ..] => Some(of(high, low)),
        // Loopback has this form too.
        [0, 0, 0, 0, 0, 0, high, low] if high != 0 => Some(of(high, low)),
        _ => None,
    }
}

/// Which part of an object an answer holds, such as `bytes 3-9/20`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContentRange {
    /// Not empty, and within the object. Unit: bytes from its front.
    pub(crate) range: Range<u64>,
    /// Length of the whole object. Unit: bytes.
    pub(crate) total_len: u64,
}

/// The header says something else, for instance that the length is not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InvalidContentRange;

impl FromStr for ContentRange {
    type Err = InvalidContentRange;

    fn from_str(text: &str) -> Result<Self, InvalidContentRange> {
        let parsed = || {
            let (range, total) = text.strip_prefix("bytes ")?.split_once('/')?;
            let (first, last) = range.split_once('-')?;
            let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
            let (end, total_len) = (last.checked_add(1)?, total.parse().ok()?);
            (first < end && end <= total_len).then_some(Self { range: first..end, total_len })
        };
        parsed().ok_or(InvalidContentRange)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_services_and_links_are_not_allowed_and_their_neighbours_are() {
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
            assert_eq!(is_allowed_address(address.parse().unwrap()), allowed, "{address}");
        }
    }

    #[test]
    fn a_range_lies_within_its_object_or_is_none() {
        for (text, range, total_len) in
            [("bytes 3-9/20", 3..10, 20), ("bytes 0-0/1", 0..1, 1), ("bytes 19-19/20", 19..20, 20)]
        {
            assert_eq!(text.parse(), Ok(ContentRange { range, total_len }), "{text}");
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
            assert_eq!(text.parse::<ContentRange>(), Err(InvalidContentRange), "{text}");
        }
    }
}
